//! The keyring file: the keys that this member starts with. The member replaces it when the cluster's keys
//! change.
//!
//! A write goes to a temporary file in the same directory, which only its owner may read. The temporary file is synced
//! and then renamed. A crash therefore leaves either the old or the new file. It may also leave the temporary file,
//! which this member's next write removes. If the file is a symbolic link, its target is replaced.
//!
//! Several members on one machine may share a file. A member that finds a later version in the file leaves the file
//! unchanged. If a file cannot be written but already holds the keys, the write counts as successful.

use std::fs::{self, File};
use std::io::{self};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringway_durable::{Readers, directory_of};
use ringway_gossip::KeyringFile;
use tokio::task::{JoinError, JoinSet};

use crate::stats::Counters;

/// Shortest time between a failed write and the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The outcome of a write.
pub(crate) type Written = (KeyringFile, Result<(), String>);

/// Replaces the file durably by one with these keys, unless the file has a later version.
///
/// # Errors
/// The error of the system. After a crash, the file may then hold other keys.
fn write_unless_newer(path: &Path, member: &str, new_file: &KeyringFile) -> io::Result<()> {
    // For a symbolic link, replace its target.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let existing = fs::read_to_string(&path).ok().and_then(|text| KeyringFile::parse(&text).ok());
    if existing.as_ref().is_some_and(|existing| existing == new_file || existing.version > new_file.version) {
        return sync_existing(&path);
    }
    match replace(&path, member, new_file.text().as_bytes()) {
        Err(_) if existing.is_some_and(|existing| existing.keyring == new_file.keyring) => Ok(()),
        outcome => outcome,
    }
}

fn replace(path: &Path, member: &str, text: &[u8]) -> io::Result<()> {
    // Members that share the keyring file must use different temporary files.
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(format!(".{member}.tmp"));
    ringway_durable::replace(path, Path::new(&temp_path), text, Readers::Owner)
}

/// Syncs an existing file, because the program that wrote it may not have done so: that could be a member whose sync
/// failed, or an editor. On a read-only file system nothing more can be done, so only I/O errors count.
fn sync_existing(path: &Path) -> io::Result<()> {
    for target in [path, directory_of(path)] {
        match File::open(target).and_then(|place| place.sync_all()) {
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Writes the latest keyring to the file, off the driver's thread, until a write succeeds.
#[derive(Debug)]
pub(crate) struct KeyringFileWriter {
    path: Option<PathBuf>,
    /// This member's id.
    member: String,
    pending: Option<KeyringFile>,
    not_before: Duration,
    /// The running write; there is at most one.
    pub(crate) writes: JoinSet<io::Result<()>>,
    /// The keyring that the running write writes.
    in_progress: Option<KeyringFile>,
}

impl KeyringFileWriter {
    pub(crate) fn new(path: Option<PathBuf>, member: String) -> Self {
        let writes = JoinSet::new();
        Self { path, member, pending: None, not_before: Duration::ZERO, writes, in_progress: None }
    }

    /// Replaces the keyring to write.
    pub(crate) fn set_pending(&mut self, file: KeyringFile) {
        self.pending = Some(file);
        self.not_before = Duration::ZERO;
    }

    /// The time at which to call [`Self::start`]; `None` if there is nothing to write or a write is running.
    pub(crate) fn due(&self) -> Option<Duration> {
        (self.pending.is_some() && self.writes.is_empty()).then_some(self.not_before)
    }

    /// Starts to write the latest keyring.
    pub(crate) fn start(&mut self) {
        let Some(file) = self.pending.take() else { return };
        self.in_progress = Some(file.clone());
        let member = self.member.clone();
        match self.path.clone() {
            Some(path) => self.writes.spawn_blocking(move || write_unless_newer(&path, &member, &file)),
            None => self.writes.spawn(async { Err(io::Error::other("this member has no keyring file")) }),
        };
    }

    /// The outcome of a write. A failed write is repeated, unless there is a newer keyring to write, or no keyring file
    /// is configured.
    pub(crate) fn handle_finished(
        &mut self,
        now: Duration,
        result: Result<io::Result<()>, JoinError>,
        counters: &Counters,
    ) -> Option<Written> {
        let file = self.in_progress.take()?;
        let error = match result {
            Ok(Ok(())) => {
                counters.keyring_file_writes.add_one();
                return Some((file, Ok(())));
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        counters.keyring_file_errors.add_one();
        if self.pending.is_none() && self.path.is_some() {
            self.pending = Some(file.clone());
            self.not_before = now + RETRY_DELAY;
        }
        Some((file, Err(error)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use ringway_gossip::{Key, Keyring};

    use super::*;
    use crate::streams::next_finished;

    fn file(version: u64, keys: &[u8]) -> KeyringFile {
        let mut keyring = Keyring::none();
        keys.iter().for_each(|key| keyring.install(Key::new([*key; 32])).unwrap());
        KeyringFile { keyring, version }
    }

    fn read(path: &Path) -> KeyringFile {
        KeyringFile::parse(&fs::read_to_string(path).unwrap()).unwrap()
    }

    fn names(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn rewritten_keyring_file_is_private_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring");
        fs::write(&path, format!("{} # mine\n", "01".repeat(32))).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        // A temporary file that a crash during a write left behind.
        fs::write(dir.path().join("keyring.n1.tmp"), "half a k").unwrap();
        for new_file in [file(1, &[1, 2]), file(2, &[2, 1]), file(3, &[2])] {
            write_unless_newer(&path, "n1", &new_file).unwrap();
            assert_eq!(read(&path), new_file);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
            assert_eq!(names(dir.path()), ["keyring"], "nothing stays behind");
        }
    }

    #[test]
    fn keyring_write_follows_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("target"), dir.path().join("keyring"));
        symlink("target", &link).unwrap();
        write_unless_newer(&link, "n1", &file(2, &[2])).unwrap();
        // The link's target was missing, so the link itself was replaced. From here on the target exists.
        fs::rename(&link, &path).unwrap();
        symlink("target", &link).unwrap();
        write_unless_newer(&link, "n1", &file(3, &[3])).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(read(&path), file(3, &[3]));
    }

    #[test]
    fn keyring_write_does_not_replace_a_newer_keyring_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring");
        write_unless_newer(&path, "n1", &file(3, &[3])).unwrap();
        write_unless_newer(&path, "n1", &file(2, &[2])).unwrap();
        assert_eq!(read(&path), file(3, &[3]), "another member on this machine has a later version");
        write_unless_newer(&path, "n1", &file(3, &[4])).unwrap();
        assert_eq!(read(&path), file(3, &[4]), "of two keyrings of one version the new one is written");
    }

    #[test]
    fn failed_keyring_write_is_an_error_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("gone/keyring");
        let error = write_unless_newer(&missing, "n1", &file(1, &[1])).unwrap_err().kind();
        assert_eq!(error, io::ErrorKind::NotFound);
        // Simulates a full or read-only file system: the path of the file is taken by a directory.
        let taken = dir.path().join("taken");
        fs::create_dir_all(taken.join("x")).unwrap();
        assert!(write_unless_newer(&taken, "n1", &file(1, &[1])).is_err());
        assert_eq!(names(dir.path()), ["taken"], "no key stays behind");
    }

    #[tokio::test(start_paused = true)]
    async fn failed_keyring_write_is_retried_with_the_latest_keyring() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("later/keyring");
        let (mut writer, counters) =
            (KeyringFileWriter::new(Some(path.clone()), "n1".to_owned()), Counters::default());
        let now = Duration::from_secs(100);
        assert_eq!(writer.due(), None);
        writer.set_pending(file(1, &[1]));
        writer.start();
        let result = next_finished(&mut writer.writes).await;
        let (written, outcome) = writer.handle_finished(now, result, &counters).unwrap();
        assert_eq!((written, outcome.is_err()), (file(1, &[1]), true));
        assert_eq!(writer.due(), Some(now + RETRY_DELAY));
        fs::create_dir(dir.path().join("later")).unwrap();
        writer.set_pending(file(2, &[2]));
        assert_eq!(writer.due(), Some(Duration::ZERO), "a newer keyring does not wait");
        writer.start();
        let result = next_finished(&mut writer.writes).await;
        assert_eq!(writer.handle_finished(now, result, &counters), Some((file(2, &[2]), Ok(()))));
        assert_eq!((writer.due(), read(&path)), (None, file(2, &[2])));
        let stats = counters.snapshot();
        assert_eq!((stats.keyring_file_writes, stats.keyring_file_errors), (1, 1));

        let mut without_file = KeyringFileWriter::new(None, "n1".to_owned());
        without_file.set_pending(file(1, &[1]));
        without_file.start();
        let result = next_finished(&mut without_file.writes).await;
        assert!(without_file.handle_finished(now, result, &counters).unwrap().1.is_err());
        assert_eq!(without_file.due(), None, "without a file there is nothing to repeat");
    }
}
