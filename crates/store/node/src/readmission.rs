//! The operator's permission for a data directory to take part again, although a primary has refused it as set back.
//!
//! While the permission is in the directory, the node overrides the refusals of the starts that it names, and its
//! ownership engine is on probation ([`crate::OwnerHandle::begin_probation`]). The permission is a file of its own, so a
//! version that knows no probation still refuses the directory.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ringway_member::Nonce;

use crate::identity::{DirectoryLock, IdentityError, read_owner, read_starts, write_durably};

/// The file with the nonces of the refused starts, one on each line.
pub(crate) const READMISSION_FILE: &str = "readmitted";

/// The number of last starts whose refusals are overridden. The cluster remembers the last announced start or, where
/// gossip was interrupted, one of the few before it.
const REFUSED_STARTS_MAX: usize = 8;

/// The permission in a data directory.
#[derive(Debug, Clone)]
pub struct Readmission {
    path: PathBuf,
    refused_starts: Vec<Nonce>,
}

impl Readmission {
    /// Writes the permission into the directory of a stopped node.
    ///
    /// # Errors
    /// The directory is in use or is no data directory, or the file cannot be written.
    pub fn grant(data_dir: &Path) -> Result<(), IdentityError> {
        // The lock is a file, which a directory of something else must not get.
        read_owner(data_dir)?;
        let _lock = DirectoryLock::take(data_dir)?;
        let starts = read_starts(data_dir)?;
        let lines: String =
            starts.iter().rev().take(REFUSED_STARTS_MAX).map(|nonce| format!("{nonce}\n")).collect();
        write_durably(data_dir, READMISSION_FILE, lines.as_bytes())
            .map_err(|source| IdentityError::Io { path: data_dir.join(READMISSION_FILE), source })
    }

    /// Reads the permission, if the directory has one. A damaged line overrides no refusal, but the probation stays.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = data_dir.join(READMISSION_FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::Io { path, source }),
        };
        let text = String::from_utf8_lossy(&bytes);
        let refused_starts =
            text.lines().filter_map(|line| line.parse().ok()).take(REFUSED_STARTS_MAX).collect();
        Ok(Some(Self { path, refused_starts }))
    }

    /// The nonces that the member must accept beside the starts of the directory.
    pub fn refusals(&self) -> impl Iterator<Item = Nonce> + '_ {
        self.refused_starts.iter().flat_map(|start| start.refusals())
    }

    /// Deletes the permission, because the probation is over. If the file stays, the next process is on probation again.
    pub fn remove(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete this file: the next start is on probation again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;

    fn open(dir: &Path) -> Identity {
        Identity::open(dir, &"shop".parse().unwrap(), &"n1".parse().unwrap()).unwrap()
    }

    #[test]
    fn readmission_overrides_refusals_of_earlier_starts_only() {
        let dir = tempfile::tempdir().unwrap();
        let refused = open(dir.path()).mark_start().unwrap();
        assert!(Readmission::read(dir.path()).unwrap().is_none());
        Readmission::grant(dir.path()).unwrap();
        let later = open(dir.path()).mark_start().unwrap();
        let readmission = Readmission::read(dir.path()).unwrap().unwrap();
        assert!(readmission.refusals().any(|nonce| nonce == refused.refusal()));
        assert!(!readmission.refusals().any(|nonce| nonce == later.refusal()));
        readmission.remove();
        assert!(Readmission::read(dir.path()).unwrap().is_none());
    }

    #[test]
    fn readmission_is_refused_for_a_running_node_and_for_another_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(Readmission::grant(dir.path()), Err(IdentityError::Absent { .. })));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let _running = open(dir.path());
        assert!(matches!(Readmission::grant(dir.path()), Err(IdentityError::Locked { .. })));
    }

    #[test]
    fn damaged_readmission_keeps_the_probation_and_overrides_nothing() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(READMISSION_FILE), b"\xff\0").unwrap();
        assert_eq!(Readmission::read(dir.path()).unwrap().unwrap().refusals().count(), 0);
    }
}
