//! Counts the crashes of a node in its data directory, so that a node that crashes again and again starts impaired
//! ([`ringway_control::early_crashes`] has the rule).
//!
//! A process counts itself as crashed when it begins to take part, and takes that back when it is steady or stops in an
//! orderly way. So the count needs no clock that survives a restart. It also needs no fsync: a machine that loses the
//! file with its page cache has been away for longer than a crashed process.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use crate::private::private_file;

/// The file with the count, as text. There is none while the count is zero.
pub(crate) const EARLY_CRASHES_FILE: &str = "early_crashes";

/// The count of consecutive early crashes in a data directory. Failures to write the file are logged and change nothing
/// else: a full disk must not keep a node from starting.
#[derive(Debug, Clone)]
pub struct EarlyCrashes {
    path: PathBuf,
    count: u32,
}

impl EarlyCrashes {
    /// Reads the count that earlier processes have left. A damaged file counts as none.
    #[must_use]
    pub fn read(data_dir: &Path) -> Self {
        let path = data_dir.join(EARLY_CRASHES_FILE);
        let text = fs::read_to_string(&path).unwrap_or_default();
        Self { count: text.trim().parse().unwrap_or(0), path }
    }

    /// Number of the last processes, without a gap, that crashed before they were steady.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Counts this process as an early crash, until [`Self::forget`] takes that back.
    pub fn assume_crash(&self) {
        let mut options = private_file();
        let file = options.write(true).create(true).truncate(true).open(&self.path);
        let written = file.and_then(|mut file| writeln!(file, "{}", self.count.saturating_add(1)));
        if let Err(error) = written {
            tracing::debug!(path = %self.path.display(), %error, "cannot count the crashes of this node");
        }
    }

    /// Sets the count to zero, because this process is steady or stops in an orderly way.
    pub fn forget(&self) {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(
                    path = %self.path.display(), %error,
                    "cannot delete the count of crashes: after its next start, this node may lead no partitions for \
                     half a minute"
                );
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crashes_soon_after_start_are_counted_until_a_process_stays_up() {
        let dir = tempfile::tempdir().unwrap();
        let count = || EarlyCrashes::read(dir.path()).count();
        for crashes in 0..3 {
            assert_eq!(count(), crashes);
            EarlyCrashes::read(dir.path()).assume_crash();
        }
        EarlyCrashes::read(dir.path()).forget();
        assert_eq!(count(), 0);
        EarlyCrashes::read(dir.path()).forget();
    }

    #[test]
    fn damaged_crash_counter_counts_as_zero() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "\0\0", "-1", "99999999999"] {
            fs::write(dir.path().join(EARLY_CRASHES_FILE), text).unwrap();
            assert_eq!(EarlyCrashes::read(dir.path()).count(), 0, "{text:?}");
        }
    }
}
