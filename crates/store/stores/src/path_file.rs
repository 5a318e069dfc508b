//! Paths in a file, percent-encoded, one on each line.
//!
//! Lines wait in memory until the disk takes them. So a store that has filled the disk can still be listed and drained.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Buf as _, BytesMut};

use crate::path::StorePath;

/// The size of one write or read.
const BLOCK_BYTES: usize = 64 << 10;
/// Largest size of the lines that wait for a full disk.
const WAITING_BYTES_MAX: usize = 256 << 20;

/// A file that only grows. Clones share it. It is created when its first lines are written.
#[derive(Debug, Clone)]
pub struct PathFile(Arc<Mutex<Content>>);

#[derive(Debug)]
struct Content {
    place: Place,
    file: Option<Arc<File>>,
    file_bytes: u64,
    /// The bytes that follow those in the file.
    waiting: BytesMut,
    bytes_since_flush: usize,
}

#[derive(Debug)]
enum Place {
    /// The file has no name in this directory.
    Within(PathBuf),
    At(PathBuf),
}

impl PathFile {
    pub(crate) fn unnamed(directory: &Path) -> Self {
        Self::empty(Place::Within(directory.to_owned()))
    }

    /// An empty file that outlasts the process.
    #[must_use]
    pub fn named(path: PathBuf) -> Self {
        Self::empty(Place::At(path))
    }

    /// The file of an earlier process, for reading.
    ///
    /// # Errors
    /// It cannot be opened.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let file = File::open(&path)?;
        let opened = Self::named(path);
        opened.content().file_bytes = file.metadata()?.len();
        opened.content().file = Some(Arc::new(file));
        Ok(opened)
    }

    fn empty(place: Place) -> Self {
        let waiting = BytesMut::new();
        Self(Arc::new(Mutex::new(Content {
            place,
            file: None,
            file_bytes: 0,
            waiting,
            bytes_since_flush: 0,
        })))
    }

    /// Adds a line in memory.
    pub fn push(&self, path: &StorePath) {
        let line = format!("{path}\n");
        let mut content = self.content();
        content.waiting.extend_from_slice(line.as_bytes());
        content.bytes_since_flush += line.len();
    }

    /// Whether the caller of [`Self::push`] must call [`Self::flush`].
    #[must_use]
    pub fn is_flush_due(&self) -> bool {
        self.content().bytes_since_flush >= BLOCK_BYTES
    }

    /// Writes the lines that the disk has space for. Blocks.
    ///
    /// # Errors
    /// The disk has failed, or too many lines wait for space.
    pub fn flush(&self) -> io::Result<()> {
        let mut content = self.content();
        match content.write() {
            Err(error) if is_disk_full(&error) && content.waiting.len() <= WAITING_BYTES_MAX => {}
            result => result?,
        }
        content.bytes_since_flush = 0;
        Ok(())
    }

    /// Like [`Self::flush`], and the written lines outlast a loss of power.
    ///
    /// # Errors
    /// Like [`Self::flush`].
    pub fn sync(&self) -> io::Result<()> {
        self.flush()?;
        let file = self.content().file.clone();
        file.map_or(Ok(()), |file| file.sync_data())
    }

    /// Some bytes from this offset on, or none at the end. Blocks.
    pub(crate) fn read(&self, offset: u64) -> io::Result<Vec<u8>> {
        let content = self.content();
        if let Some(file) = &content.file
            && offset < content.file_bytes
        {
            let mut block = vec![0; BLOCK_BYTES.min((content.file_bytes - offset) as usize)];
            file.read_exact_at(&mut block, offset)?;
            return Ok(block);
        }
        let rest = &content.waiting[(offset - content.file_bytes) as usize..];
        Ok(rest[..rest.len().min(BLOCK_BYTES)].to_vec())
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Content {
    fn write(&mut self) -> io::Result<()> {
        while !self.waiting.is_empty() {
            let written = self.file()?.write_at(&self.waiting, self.file_bytes)?;
            self.waiting.advance(written);
            self.file_bytes += written as u64;
        }
        Ok(())
    }

    fn file(&mut self) -> io::Result<Arc<File>> {
        if let Some(file) = &self.file {
            return Ok(Arc::clone(file));
        }
        let file = match &self.place {
            Place::Within(directory) => tempfile::tempfile_in(directory)?,
            Place::At(path) => {
                File::options().read(true).write(true).create(true).truncate(true).open(path)?
            }
        };
        Ok(Arc::clone(self.file.insert(Arc::new(file))))
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::Listing;

    fn numbered(count: usize) -> Vec<StorePath> {
        (0..count).map(|number| StorePath::new(format!("/a b\n{number}").as_bytes())).collect()
    }

    async fn paths_of(file: PathFile) -> Vec<StorePath> {
        let mut listing = Listing::of_file(file);
        let mut paths = Vec::new();
        while let Some(path) = listing.next().await.unwrap() {
            paths.push(path);
        }
        paths
    }

    #[tokio::test]
    async fn paths_are_read_in_order_from_a_disk_with_and_without_space() {
        let directory = tempfile::tempdir().unwrap();
        for count in [0, 1, 5_000, 20_000] {
            for file in [PathFile::unnamed(directory.path()), PathFile::named("/dev/full".into())] {
                for path in numbered(count) {
                    file.push(&path);
                    if file.is_flush_due() {
                        file.flush().unwrap();
                    }
                }
                assert_eq!(paths_of(file).await, numbered(count));
            }
        }
    }

    #[test]
    fn other_failure_than_a_full_disk_is_an_error() {
        let file = PathFile::unnamed(Path::new("/no/such/directory"));
        file.push(&StorePath::root());
        assert_eq!(file.flush().unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn line_that_a_crash_has_cut_is_no_path() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "/a\n/b").unwrap();
        assert_eq!(paths_of(PathFile::open(file.path().into()).unwrap()).await, [StorePath::new(b"/a")]);
    }
}
