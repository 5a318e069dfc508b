//! A listing in an unnamed file. So it needs no memory for millions of paths, and no store waits for a slow move.

use std::io;
use std::path::Path;

use bytes::BytesMut;
use tokio::task::spawn_blocking;

use crate::error::StoreError;
use crate::path::StorePath;
use crate::path_file::PathFile;
use crate::store::MARKER_DIRECTORY;

/// The paths of a complete listing. A collection or bucket comes before what it contains.
#[derive(Debug)]
pub struct Listing {
    file: PathFile,
    /// Where `buffer` ends in the file.
    offset: u64,
    buffer: BytesMut,
}

/// A listing that is being made. The file is also the queue of the paths whose contents are yet to be listed.
#[derive(Debug)]
pub struct Spool {
    queue: Listing,
}

impl Listing {
    /// The paths in a file.
    #[must_use]
    pub fn of_file(file: PathFile) -> Self {
        Self { file, offset: 0, buffer: BytesMut::new() }
    }

    /// The next path, or `None` after the last. A line that a crash has cut is no path.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn next(&mut self) -> Result<Option<StorePath>, StoreError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                return Ok(Some(StorePath::from_encoded(&String::from_utf8_lossy(&line[..end]))));
            }
            let offset = self.offset;
            let block = self.with_file(move |file| file.read(offset)).await?;
            if block.is_empty() {
                return Ok(None);
            }
            self.offset += block.len() as u64;
            self.buffer.extend_from_slice(&block);
        }
    }

    async fn with_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(PathFile) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let file = self.file.clone();
        let result = spawn_blocking(|| work(file)).await.map_err(StoreError::of_listing)?;
        result.map_err(|error| {
            StoreError::Listing(format!("the companion's directory does not take the listing: {error}"))
        })
    }
}

impl Spool {
    /// An empty listing, with its file in this directory.
    #[must_use]
    pub fn new(directory: &Path) -> Self {
        Self { queue: Listing::of_file(PathFile::unnamed(directory)) }
    }

    /// Adds a path, unless it belongs to the marker.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn push(&mut self, path: &StorePath) -> Result<(), StoreError> {
        if path.segments().next() == Some(MARKER_DIRECTORY.as_bytes()) {
            return Ok(());
        }
        self.queue.file.push(path);
        if self.queue.file.is_flush_due() {
            self.queue.with_file(|file| file.flush()).await?;
        }
        Ok(())
    }

    /// The next added path that is a container. Each is returned once.
    pub(crate) async fn next_container(
        &mut self,
        is_container: fn(&StorePath) -> bool,
    ) -> Result<Option<StorePath>, StoreError> {
        while let Some(path) = self.queue.next().await? {
            if is_container(&path) {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// The added paths, in their order.
    #[must_use]
    pub fn finish(self) -> Listing {
        Listing::of_file(self.queue.file)
    }
}
