//! `--ready-file`: tells scripts that a process is ready, and which addresses it uses.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use ringway_proxy::edge::handover;
use serde::Serialize;

/// A file that exists from the time when the process is first ready until the process stops. It outlasts a restart.
#[derive(Debug)]
pub(crate) struct ReadyFile {
    path: PathBuf,
}

impl ReadyFile {
    /// Removes the file of an earlier process, so that no script reads old addresses. Call this before the process
    /// starts, so that an unusable path is reported at once.
    ///
    /// # Errors
    /// The file cannot be removed, or its directory does not exist.
    pub(crate) fn claim(path: &Path) -> anyhow::Result<Self> {
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(directory) = directory.filter(|directory| !directory.is_dir()) {
            bail!("cannot write the ready file {}: {} is no directory", path.display(), directory.display());
        }
        match remove(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot replace the ready file {}", path.display()))
            }
            _ => Ok(Self { path: path.to_owned() }),
        }
    }

    /// Writes the addresses to a temporary file and renames it, so that a reader never sees an incomplete file.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn write<T: Serialize>(&self, addresses: &T) -> anyhow::Result<()> {
        let mut name = self.path.as_os_str().to_owned();
        name.push(".tmp");
        let written = serde_json::to_vec(addresses)
            .map_err(anyhow::Error::from)
            .and_then(|json| Ok(fs::write(&name, json)?))
            .and_then(|()| Ok(fs::rename(&name, &self.path)?));
        written.with_context(|| format!("cannot write the ready file {}", self.path.display()))
    }
}

impl Drop for ReadyFile {
    fn drop(&mut self) {
        // Ignore the error: the file may already have been removed.
        let _ = remove(&self.path);
    }
}

fn remove(path: &Path) -> std::io::Result<()> {
    if handover::has_other_owner() { Ok(()) } else { fs::remove_file(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_file_in_a_missing_directory_is_refused_before_start() {
        let dir = tempfile::tempdir().unwrap();
        let refused = ReadyFile::claim(&dir.path().join("missing/ready.json")).unwrap_err();
        assert!(refused.to_string().contains("missing is no directory"), "{refused}");
        assert!(ReadyFile::claim(Path::new("ready.json")).is_ok(), "the working directory");

        let path = dir.path().join("ready.json");
        fs::write(&path, "old").unwrap();
        let file = ReadyFile::claim(&path).unwrap();
        assert!(!path.exists(), "old addresses are gone before the new ones are known");
        file.write(&"new").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "\"new\"");
        drop(file);
        assert!(!path.exists());
    }
}
