//! Replaces small files so that a crash leaves the old or the new content: state files, keyrings, identities, ledgers.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The read permissions of a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    /// Only the user of this process.
    Owner,
    /// All users that the umask allows.
    ByUmask,
}

/// Gives a file new content, by way of a `temporary` file in the same directory. No other writer may use that name.
///
/// # Errors
/// The file is unchanged, unless only the sync of the directory has failed. No temporary file is left.
pub fn replace(path: &Path, temporary: &Path, bytes: &[u8], readers: Readers) -> io::Result<()> {
    let result = create(temporary, bytes, readers).and_then(|()| rename(temporary, path));
    if result.is_err() {
        // The first error says more than one of this cleanup.
        let _ = fs::remove_file(temporary);
    }
    result
}

/// Renames a synced file within its directory, and syncs that directory.
///
/// # Errors
/// One of the two steps has failed.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(directory_of(to))
}

/// Makes the names in a directory durable.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// The directory that has this file.
#[must_use]
pub fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn create(path: &Path, bytes: &[u8], readers: Readers) -> io::Result<()> {
    // A crash may have left the file, and it may have other permissions.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mode = match readers {
        Readers::Owner => 0o600,
        Readers::ByUmask => 0o666,
    };
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn secret_does_not_inherit_the_permissions_of_a_leftover_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary] = ["key", "key.tmp"].map(|name| dir.path().join(name));
        fs::write(&temporary, "a longer text").unwrap();
        fs::set_permissions(&temporary, fs::Permissions::from_mode(0o644)).unwrap();
        replace(&path, &temporary, b"new", Readers::Owner).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn failed_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary] = ["key", "key.tmp"].map(|name| dir.path().join(name));
        fs::create_dir(&path).unwrap();
        replace(&path, &temporary, b"new", Readers::Owner).unwrap_err();
        assert!(!temporary.exists());
    }
}
