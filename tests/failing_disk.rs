//! A disk fails to write, the node restarts, and then the power fails. The page cache may hold data that never reached
//! the disk; an acknowledged write must not depend on it.
//!
//! Needs root, and a kernel with loop devices: `cargo xtask long failing-disk`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Advice, fadvise};

use crate::machine::{STORE_FAILED, ready, start_with};
use crate::support::{Client, Mode, Process, eventually, finish, succeed};

/// A file system on a loop device. The device's file lies on a small tmpfs. Once that tmpfs is full, writes to blocks
/// that were free before fail.
struct FailingDisk {
    dir: PathBuf,
}

impl FailingDisk {
    fn new(dir: &Path) -> Self {
        let disk = Self { dir: dir.to_owned() };
        // Requests of one page each, because the loop device reports a partial write as complete.
        disk.shell(
            "mkdir back mnt
             mount -t tmpfs -o size=240M tmpfs back
             truncate -s 160M back/sparse
             mkfs.ext4 -q -F -b 4096 -m 0 -J size=8 -E lazy_itable_init=0,lazy_journal_init=0,nodiscard back/sparse
             cp --sparse=never back/sparse back/disk
             rm back/sparse
             losetup -f --show back/disk > device
             queue=/sys/block/$(basename $(cat device))/queue
             echo 4 > $queue/max_sectors_kb
             echo 2 > $queue/nomerges
             mount -o nodiscard $(cat device) mnt",
        );
        disk
    }

    fn shell(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.current_dir(&self.dir).args(["-ec", script]);
        succeed(shell);
    }

    /// Makes writes to all currently free blocks fail. Used blocks and the file system's metadata stay writable.
    fn fail(&self) {
        self.shell(
            "cat /dev/zero > mnt/pad 2>/dev/null || true
             sync -f mnt
             filefrag -v mnt/pad | awk '/^ *[0-9]+:/ { gsub(/[.:]/, \" \"); print $4, $5 }' > free
             rm mnt/pad
             sync -f mnt
             while read first last; do
                 fallocate --punch-hole --offset $((first * 4096)) --length $(((last - first + 1) * 4096)) back/disk
             done < free
             cat /dev/zero > back/filler 2>/dev/null || true",
        );
    }

    /// Some kernels refuse to read the blocks of a failed write until the file system is mounted again. A direct read
    /// shows that, and leaves the page cache as it is.
    fn heal(&self) {
        self.shell(
            "rm back/filler
             if ! dd if=mnt/data/kv.redb iflag=direct bs=4096 of=/dev/null status=none; then
                 umount mnt
                 mount -o nodiscard $(cat device) mnt
             fi",
        );
    }

    /// Drops the data directory's cached pages, as a power cut does.
    fn forget_cache(&self) {
        for file in fs::read_dir(self.data_dir()).expect("data directory") {
            let file = fs::File::open(file.expect("entry").path()).expect("file");
            fadvise(&file, 0, None, Advice::DontNeed).expect("fadvise");
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.join("mnt/data")
    }
}

impl Drop for FailingDisk {
    fn drop(&mut self) {
        let mut shell = Command::new("sh");
        let undo = "umount mnt; losetup -d $(cat device); umount -l back";
        shell.current_dir(&self.dir).args(["-c", undo]);
        let _ = finish(shell);
    }
}

/// Writes up to `count` values of `bytes` bytes, and stops at the first that is not acknowledged. Returns the number of
/// acknowledged writes.
fn put(client: &Client, url: &str, name: &str, count: usize, bytes: usize) -> usize {
    let acknowledged = |n: &usize| {
        let answer = client.try_send("PUT", &format!("{url}/kv/{name}{n}"), &[], &vec![*n as u8; bytes]);
        answer.is_ok_and(|answer| answer.status == 201)
    };
    (0..count).take_while(acknowledged).count()
}

fn assert_kept(client: &Client, url: &str, name: &str, count: usize, bytes: usize) {
    for n in 0..count {
        let answer = client.get(&format!("{url}/kv/{name}{n}"));
        assert_eq!((answer.status, answer.body), (200, vec![n as u8; bytes]), "{name}{n}");
    }
}

#[test]
#[ignore = "needs root and a loop device: cargo xtask long failing-disk"]
fn acknowledged_writes_survive_a_failed_fsync_and_a_power_cut() {
    for mode in [Mode::Derived, Mode::Claimed(1)] {
        let dir = tempfile::tempdir().expect("directory");
        let disk = FailingDisk::new(dir.path());
        let start = || -> Process { start_with(dir.path(), ":", mode, &disk.data_dir()) };
        let client = Client::new();

        let mut node = start();
        assert_eq!(put(&client, &ready(&mut node).0, "old", 400, 2_000), 400);
        node.stop();
        let mut node = start();
        let (url, _) = ready(&mut node);
        disk.fail();
        let during = put(&client, &url, "during", 20_000, 4_000);
        assert_eq!(node.wait().code(), Some(STORE_FAILED), "{mode:?}: after {during} writes");
        disk.heal();

        let mut node = start();
        let (url, admin) = ready(&mut node);
        assert_kept(&client, &url, "during", during, 4_000);
        assert_eq!(put(&client, &url, "later", 300, 200), 300);
        if mode != Mode::Derived {
            // Waits until the log is flushed into the database, on top of the existing content.
            eventually("a flush", || {
                let metrics = client.get(&format!("{admin}/metrics")).text();
                let flushes =
                    metrics.lines().find_map(|line| line.strip_prefix("ringway_store_flushes_total "));
                flushes.filter(|count| *count != "0").map(drop)
            });
        }
        node.kill();
        disk.forget_cache();

        let mut node = start();
        let (url, _) = ready(&mut node);
        assert_kept(&client, &url, "old", 400, 2_000);
        assert_kept(&client, &url, "during", during, 4_000);
        assert_kept(&client, &url, "later", 300, 200);
        node.stop();
    }
}
