//! A large backup under load, during a join and a crash: `cargo xtask long backup`.

#![expect(clippy::print_stdout, reason = "the figures are the result of the run")]

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::{
    Client, Cluster, Finally, eventually, finish_with, peak_memory_kib, ringway, run_ok, timed,
};

/// The variable with the size of all values, in megabytes.
const SIZE_VARIABLE: &str = "RINGWAY_BACKUP_MEGABYTES";
const MEGABYTES_DEFAULT: usize = 1_000;
const VALUE_BYTES: usize = 20_000;
const CLIENTS: usize = 4;
/// The peak memory of the backup command, whatever the size of the data.
const MEMORY_KIB_MAX: u64 = 128 << 10;
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3_600);

#[test]
#[ignore = "takes minutes, and measures memory: cargo xtask long backup"]
fn backup_during_a_join_and_a_crash_has_every_acknowledged_write() {
    let megabytes = std::env::var(SIZE_VARIABLE).map_or(MEGABYTES_DEFAULT, |text| text.parse().unwrap());
    let bytes = megabytes * 1_000_000;
    let versions: Vec<AtomicU64> = (0..bytes / VALUE_BYTES).map(|_| AtomicU64::new(0)).collect();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup.jsonl");

    let mut cluster = Cluster::claimed(3);
    let url = cluster.proxy.url.clone();
    let ((), took) =
        timed(|| for_each_key(versions.len(), |client, key| write(client, &url, key, &versions[key])));
    println!("{} values of {VALUE_BYTES} bytes are written after {took:.1?}", versions.len());
    run_ok(&["pause", "--admin", &cluster.proxy.admin]);
    cluster.join("n4");

    let is_stopped = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let _stop = Finally(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                for_each_key(versions.len(), |client, key| {
                    if !is_stopped.load(Ordering::Relaxed) {
                        write(client, &url, key, &versions[key]);
                    }
                });
            }
        });
        eventually("the load has begun", || {
            (versions[versions.len().min(200) - 1].load(Ordering::SeqCst) > 1).then_some(())
        });
        let acknowledged: Vec<u64> = versions.iter().map(|version| version.load(Ordering::SeqCst)).collect();
        back_up_with_faults(&mut cluster, &path, bytes as u64);
        acknowledged
    });
    let written_meanwhile: u64 =
        versions.iter().zip(&acknowledged).map(|(now, before)| now.load(Ordering::SeqCst) - before).sum();
    println!("{written_meanwhile} writes were acknowledged during the backup");
    drop(cluster);

    let restored = Cluster::claimed(3);
    let mut restore = ringway();
    restore.args(["kv", "restore", "--target", &restored.proxy.url]).arg(&path);
    let (output, took) = timed(|| finish_with(restore, RESTORE_TIMEOUT, b""));
    let (code, printed) = super::outcome(&output);
    assert_eq!(code, Some(0), "{printed}");
    println!("restored in {took:.1?}: {}", String::from_utf8_lossy(&output.stdout).trim_end());
    let url = &restored.proxy.url;
    for_each_key(acknowledged.len(), |client, key| {
        let response = client.get(&format!("{url}/kv/{key}"));
        assert_eq!(response.status, 200, "key {key}");
        let version: u64 = response.text().split(' ').next().unwrap().parse().unwrap();
        assert!(version >= acknowledged[key], "key {key} has version {version}, not {}", acknowledged[key]);
        assert!(response.body == value(key, version), "key {key} has another value");
    });
    println!("all {} keys have their acknowledged version or a later one", acknowledged.len());
}

/// Takes a backup through a pipe. The backup waits for its reader, so the faults fall into it on any machine.
fn back_up_with_faults(cluster: &mut Cluster, path: &Path, bytes: u64) {
    let admin = cluster.proxy.admin.clone();
    let to_move =
        || Client::new().get(&format!("{admin}/v1/map")).json()["claims"]["to_move"].as_u64().unwrap();
    let (planned, _) = eventually("moves are planned", || Some(to_move()).filter(|count| *count > 0));

    let mut command = ringway();
    command.args(["kv", "backup", "-", "--admin", &admin]).stdout(Stdio::piped());
    let mut backup = command.spawn().unwrap();
    let process = backup.id();
    let mut pipe = backup.stdout.take().unwrap();
    let mut file = File::create(path).unwrap();
    let mut copy = |limit: u64| io::copy(&mut (&mut pipe).take(limit), &mut file).unwrap();
    let (memory, took) = timed(|| {
        copy(bytes / 20);
        run_ok(&["resume", "--admin", &admin]);
        eventually("a partition has moved", || (to_move() < planned).then_some(()));
        // The first third of the backup comes from n1.
        copy(bytes / 20);
        cluster.node("n1").process.kill();
        println!("n1 is killed while {} of {planned} partitions have yet to move", to_move());
        let mut memory = vec![peak_memory_kib(process).expect("the backup still runs")];
        while copy(bytes / 100) > 0 {
            memory.extend(peak_memory_kib(process));
        }
        memory
    });
    assert!(backup.wait().unwrap().success(), "the backup has failed");
    let (early, last) = (memory[0], memory[memory.len() - 1]);
    println!("backed up in {took:.1?}; peak memory: {early} KiB after a tenth, {last} KiB at the end");
    assert!(last <= MEMORY_KIB_MAX, "the backup took {last} KiB");
}

/// Runs `action` for the keys below `count`, with several clients.
fn for_each_key(count: usize, action: impl Fn(&Client, usize) + Sync) {
    thread::scope(|scope| {
        for first in 0..CLIENTS {
            let action = &action;
            scope.spawn(move || {
                let client = Client::new();
                for key in (first..count).step_by(CLIENTS) {
                    action(&client, key);
                }
            });
        }
    });
}

/// Writes the next version of a key, and records it once it is acknowledged.
fn write(client: &Client, url: &str, key: usize, acknowledged: &AtomicU64) {
    let version = acknowledged.load(Ordering::SeqCst) + 1;
    eventually("a write is acknowledged", || {
        let response = client.try_send("PUT", &format!("{url}/kv/{key}"), &[], &value(key, version)).ok()?;
        matches!(response.status, 201 | 204).then_some(())
    });
    acknowledged.store(version, Ordering::SeqCst);
}

fn value(key: usize, version: u64) -> Vec<u8> {
    let pattern = format!("{version} of {key} ");
    let mut value = pattern.repeat(VALUE_BYTES.div_ceil(pattern.len())).into_bytes();
    value.truncate(VALUE_BYTES);
    value
}
