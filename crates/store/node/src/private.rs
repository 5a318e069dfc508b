//! File modes of a data directory: only the user that runs the node may read the data.

use std::fs::{self, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The permissions of other users.
const OTHERS: u32 = 0o077;

/// Options for files of a data directory: a file that is created by them has mode 600.
#[must_use]
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Takes the permissions of other users from an existing data directory and its files. Earlier versions left them.
///
/// This is best effort: the file system may have no modes. What belongs to another user stays as it is, because this
/// process may itself be one of the other users.
pub(crate) fn restrict(dir: &Path) {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let files =
        files.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file())).map(|entry| entry.path());
    for path in files.chain([dir.to_owned()]) {
        if let Err(error) = restrict_one(&path) {
            let path = path.display();
            tracing::warn!(%path, %error, "other users may read this data: the file mode cannot be changed");
        }
    }
}

fn restrict_one(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
    if !is_own || metadata.mode() & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !OTHERS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn existing_data_directory_and_files_are_made_inaccessible_to_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kv.redb");
        fs::write(&file, "data").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        restrict(dir.path());
        assert_eq!((mode(dir.path()), mode(&file)), (0o700, 0o600));
        restrict(&dir.path().join("missing"));
    }

    #[test]
    fn new_private_file_has_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("new");
        private_file().write(true).create(true).truncate(true).open(&file).unwrap();
        assert_eq!(mode(&file), 0o600);
    }
}
