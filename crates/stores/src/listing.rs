//! A listing in an unnamed file. So it needs no memory for millions of paths, and no store waits for a slow move.

use std::io;
use std::path::Path;

use tokio::fs::File;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, BufWriter, Lines};

use crate::error::StoreError;
use crate::path::StorePath;
use crate::store::MARKER_DIRECTORY;

/// Each read or write of a file takes a turn of another thread.
const BUFFER_BYTES: usize = 64 << 10;

/// The paths of a complete listing. A collection or bucket comes before what it contains.
#[derive(Debug)]
pub struct Listing(Lines<BufReader<File>>);

/// A listing that is being made. The file is also the queue of the paths whose contents are yet to be listed.
#[derive(Debug)]
pub struct Spool {
    writer: BufWriter<File>,
    queue: Listing,
    result: Listing,
}

impl Listing {
    /// The paths in a file that has one on each line, in the form in which they are shown.
    #[must_use]
    pub fn of_file(file: std::fs::File) -> Self {
        Self(BufReader::with_capacity(BUFFER_BYTES, File::from_std(file)).lines())
    }

    /// The next path, or `None` after the last.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn next(&mut self) -> Result<Option<StorePath>, StoreError> {
        let line = self.0.next_line().await.map_err(of_file)?;
        Ok(line.map(|line| StorePath::from_encoded(&line)))
    }
}

impl Spool {
    /// An empty listing, with its file in this directory.
    ///
    /// # Errors
    /// The file cannot be made.
    pub fn new(directory: &Path) -> Result<Self, StoreError> {
        // Each handle has a position of its own. The name goes at the end of this function.
        let file = tempfile::NamedTempFile::new_in(directory).map_err(of_file)?;
        let open = || file.reopen().map_err(of_file);
        let writer = BufWriter::with_capacity(BUFFER_BYTES, File::from_std(open()?));
        Ok(Self { writer, queue: Listing::of_file(open()?), result: Listing::of_file(open()?) })
    }

    /// Adds a path, unless it belongs to the marker.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn push(&mut self, path: &StorePath) -> Result<(), StoreError> {
        if path.segments().next() == Some(MARKER_DIRECTORY.as_bytes()) {
            return Ok(());
        }
        self.writer.write_all(format!("{path}\n").as_bytes()).await.map_err(of_file)
    }

    /// The next added path that is a container. Each is returned once.
    pub(crate) async fn next_container(
        &mut self,
        is_container: fn(&StorePath) -> bool,
    ) -> Result<Option<StorePath>, StoreError> {
        self.writer.flush().await.map_err(of_file)?;
        while let Some(path) = self.queue.next().await? {
            if is_container(&path) {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// The added paths, in their order.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn finish(mut self) -> Result<Listing, StoreError> {
        self.writer.flush().await.map_err(of_file)?;
        Ok(self.result)
    }
}

fn of_file(error: io::Error) -> StoreError {
    StoreError::Listing(format!("the companion's directory does not take the listing: {error}"))
}
