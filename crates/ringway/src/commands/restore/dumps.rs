//! The files of a restore. Files are read twice: first to check the set and to find the newest copy of each partition.
//! Standard input and pipes can be read only once, so they are checked after they were restored.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;

use anyhow::{Context, bail};
use bytes::Bytes;

use super::coverage::{CopyPlace, SetVerdict};
use super::reader::{ItemSink, read_file};

/// Size of the buffer for reading, in bytes.
const BUFFER_BYTES: usize = 256 << 10;

/// A value to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: Vec<u8>,
    pub(super) value: Bytes,
    pub(super) content_type: String,
    /// The value's checksum from its entity tag. The checksum depends only on the value, so checksums from different
    /// clusters can be compared.
    pub(super) checksum: String,
}

/// The next item of a dump.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DumpItem {
    Value(Entry),
    /// A description of data that cannot be restored.
    Damaged(String),
}

/// A stream has the dump of a node. Its values would be written before a newer copy or the lack of a quorum is known.
#[derive(Debug, thiserror::Error)]
#[error(
    "the dump of a single node may lack acknowledged writes, and cannot be checked on standard input or a pipe\n  \
     next: write the dumps of all nodes to files, and name them; or use `ringway kv backup`"
)]
pub(super) struct ReplicaInStream;

/// What a restore does with a set of dumps that it cannot prove complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Gaps {
    Refused,
    Allowed,
}

/// The files with the dumps.
pub(super) struct Dumps {
    files: Vec<PathBuf>,
    /// Total size of all files in bytes; `None` for standard input or a pipe.
    pub(super) bytes: Option<u64>,
    /// Bytes read so far, for the progress.
    pub(super) read: AtomicU64,
}

impl Dumps {
    /// Finds the files.
    ///
    /// *Errors*: a file does not exist, or a pipe is one of several files.
    pub(super) fn open(files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut bytes = Some(0);
        for file in files {
            let name = file.display();
            let mut length = None;
            if file.as_os_str() != "-" {
                let metadata = fs::metadata(file).with_context(|| format!("{name} cannot be read"))?;
                if metadata.is_dir() {
                    bail!("{name} is a directory: name the dumps in it");
                }
                if metadata.is_file() {
                    File::open(file).with_context(|| format!("{name} cannot be read"))?;
                    length = Some(metadata.len());
                }
            }
            if length.is_none() && files.len() > 1 {
                bail!(
                    "`{name}` cannot be combined with files, which are read twice: write it to a file first"
                );
            }
            bytes = bytes.zip(length).map(|(sum, length)| sum + length);
        }
        Ok(Self { files: files.to_vec(), bytes, read: AtomicU64::new(0) })
    }

    /// Reads the files without restoring anything. `None` if they can be read only once.
    ///
    /// *Errors*: a file cannot be read, or is no dump.
    pub(super) fn check(&self) -> anyhow::Result<Option<SetVerdict>> {
        if self.bytes.is_none() {
            return Ok(None);
        }
        self.read_all(&mut NoItems).map(Some)
    }

    /// Passes every item to `on_item`, in the order of the files, except for those of `superseded` copies.
    pub(super) fn read(
        &self,
        superseded: &BTreeSet<CopyPlace>,
        gaps: Gaps,
        on_item: impl FnMut(DumpItem) -> anyhow::Result<()>,
    ) -> anyhow::Result<SetVerdict> {
        let is_stream = self.bytes.is_none();
        let takes_replicas = !is_stream || gaps == Gaps::Allowed;
        let mut verdict = self.read_all(&mut NewestItems { superseded, takes_replicas, on_item })?;
        verdict.has_read_all_copies = is_stream;
        Ok(verdict)
    }

    fn read_all(&self, sink: &mut impl ItemSink) -> anyhow::Result<SetVerdict> {
        let mut dumps = Vec::new();
        for (index, file) in self.files.iter().enumerate() {
            let mut name = file.display().to_string();
            let input: Box<dyn BufRead> = if name == "-" {
                name = "standard input".to_owned();
                Box::new(BufReader::with_capacity(BUFFER_BYTES, io::stdin()))
            } else {
                let file = File::open(file).with_context(|| format!("{name} cannot be read"))?;
                Box::new(BufReader::with_capacity(BUFFER_BYTES, file))
            };
            dumps.extend(read_file(&name, index, input, &self.read, sink)?);
        }
        Ok(SetVerdict::of(&dumps))
    }
}

struct NoItems;

impl ItemSink for NoItems {
    fn wants(&self, _: Option<CopyPlace>) -> bool {
        false
    }

    fn take(&mut self, _: DumpItem) -> anyhow::Result<()> {
        Ok(())
    }

    fn admit_replica(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

struct NewestItems<'s, F> {
    superseded: &'s BTreeSet<CopyPlace>,
    takes_replicas: bool,
    on_item: F,
}

impl<F: FnMut(DumpItem) -> anyhow::Result<()>> ItemSink for NewestItems<'_, F> {
    fn wants(&self, copy: Option<CopyPlace>) -> bool {
        copy.is_none_or(|place| !self.superseded.contains(&place))
    }

    fn take(&mut self, item: DumpItem) -> anyhow::Result<()> {
        (self.on_item)(item)
    }

    fn admit_replica(&self) -> anyhow::Result<()> {
        if self.takes_replicas { Ok(()) } else { Err(ReplicaInStream.into()) }
    }
}

/// The value's checksum, which is the second part of an entity tag. The first part counts writes.
pub(super) fn checksum(etag: &str) -> Option<&str> {
    etag.trim_matches('"').split_once('-').map(|(_, checksum)| checksum)
}

#[cfg(test)]
#[path = "dumps_tests.rs"]
mod tests;
