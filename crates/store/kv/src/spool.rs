//! A temporary file for blocks of bytes that wait for a slow reader.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringway_node::private::private_file;
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::Disk;

/// A file without a name: the file system frees its space when the last block is dropped, also after a crash.
#[derive(Debug)]
pub(crate) struct Spool {
    disk: Arc<Disk>,
    file: Option<Arc<File>>,
    length: u64,
}

/// A block in a [`Spool`].
#[derive(Debug)]
pub(crate) struct SpooledBlock {
    file: Arc<File>,
    offset: u64,
    length: usize,
    checksum: u64,
}

impl Spool {
    /// An empty spool. The file is created with the first block.
    pub(crate) fn new(disk: Arc<Disk>) -> Self {
        Self { disk, file: None, length: 0 }
    }

    /// Appends a block.
    ///
    /// # Errors
    /// The disk has too little space, or fails.
    pub(crate) fn write(&mut self, block: &[u8]) -> io::Result<SpooledBlock> {
        if !self.disk.has_spare(block.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &self.file {
            Some(file) => Arc::clone(file),
            None => Arc::clone(self.file.insert(Arc::new(create(&self.disk)?))),
        };
        let offset = self.length;
        file.write_all_at(block, offset)?;
        self.length += block.len() as u64;
        Ok(SpooledBlock { file, offset, length: block.len(), checksum: xxh3_64(block) })
    }
}

impl SpooledBlock {
    /// Reads the block.
    ///
    /// # Errors
    /// The disk fails, or has changed the block.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut block = vec![0; self.length];
        self.file.read_exact_at(&mut block, self.offset)?;
        match xxh3_64(&block) == self.checksum {
            true => Ok(block),
            false => Err(io::Error::new(io::ErrorKind::InvalidData, "the disk has changed a temporary file")),
        }
    }
}

/// Creates a file in the data directory, and removes its name.
fn create(disk: &Disk) -> io::Result<File> {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let number = CREATED.fetch_add(1, Ordering::Relaxed);
    let path = disk.dir().join(format!("spool-{number}.tmp"));
    let file = private_file().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}
