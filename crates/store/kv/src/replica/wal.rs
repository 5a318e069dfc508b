//! The write-ahead log. It makes groups of batches durable before the engine has them.
//!
//! The log has two files that take turns. Each record has the changes of one or more groups, and records follow each
//! other from the start of a file. When a file is full, or after some time, the other file takes the next records.
//! Each such switch begins a new generation of the log. One transaction then writes the effect of the previous
//! generation to the engine, together with a [`WalCheckpoint`], which names the first generation that the engine
//! lacks. So log and engine cannot disagree.
//!
//! Both files are written in full when they are created. On a file system that writes in place, an append then needs no
//! disk space, and its fsync writes no metadata of the file system. Only a group longer than a file makes the file
//! grow. Before each generation, its file is dropped from the page cache. The kernel would otherwise keep it in the
//! large folios of earlier reads and writes, and dirty a whole folio for each record.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringway_node::private::private_file;
use ringway_topology::StoreId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::record::{RecordDefect, WalCheckpoint};
use crate::disk::Disk;
use crate::disk_file::{drop_from_page_cache, open_uncached, overwrite_in_place};
use crate::engine::OpenError;
use crate::record::RecordDecoder;

/// Names of the log's files in the data directory. Generation `n` is in file `n % 2`.
pub(crate) const WAL_FILES: [&str; 2] = ["replica-0.wal", "replica-1.wal"];
/// Size of a file, in bytes. A larger file makes flushes rarer under load, but takes more memory, and more time to
/// replay after a crash.
#[cfg(not(test))]
pub(super) const WAL_BYTES: u64 = 8 << 20;
/// Small, so that tests fill it.
#[cfg(test)]
pub(super) const WAL_BYTES: u64 = 512 << 10;

/// First bytes of a file: the file type and its version.
const MAGIC: [u8; 8] = *b"ringwal1";
/// Magic, store, number of the file, size at creation, checksum.
const HEADER_BYTES: usize = 8 + 16 + 8 + 8 + 8;
/// Offset of the first record. The page before it has the header, which is written only once.
pub(super) const FIRST_RECORD_OFFSET: u64 = PAGE_BYTES;
/// An append fills its last page with zeros.
const PAGE_BYTES: u64 = 4_096;
/// Checksum, generation, sequence, durable sequence, length.
pub(super) const RECORD_HEADER_BYTES: usize = 8 + 8 + 8 + 8 + 8;
/// Records begin at multiples of this.
const ALIGN: u64 = 8;
/// Largest buffer that is reused for the next record, in bytes. The first group of a new store has several MiB.
const BUFFER_RETAINED_MAX: usize = 1 << 20;
/// Source of the zeros that fill a new file.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A record as read from the log: the changes of one or more groups.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WalRecord {
    pub(super) sequence: u64,
    /// The file that holds the record, and the record's offset.
    pub(super) file: &'static str,
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

/// The open log, owned by the writer.
#[derive(Debug)]
pub(super) struct Wal {
    files: [File; 2],
    disk: Arc<Disk>,
    seed: u64,
    /// The current generation.
    generation: u64,
    /// Sequence of the last record of the previous generation.
    base: u64,
    /// Offset of the next record.
    next_offset: u64,
    /// Sequences of the last record, and of the last record that is known to be durable.
    last_sequence: u64,
    durable_sequence: u64,
    buffer: Vec<u8>,
}

impl Wal {
    /// Creates both files, in full and durably. Replaces existing files, which hold nothing as long as the engine has
    /// no [`WalCheckpoint`].
    pub(super) fn create(
        dir: &Path,
        store: StoreId,
        disk: Arc<Disk>,
        checkpoint: WalCheckpoint,
    ) -> Result<Self, OpenError> {
        let create_file = |number: usize| {
            let path = dir.join(WAL_FILES[number]);
            make_file(&path, &header(store, number)).map_err(|source| OpenError::Io { path, source })
        };
        let files = [create_file(0)?, create_file(1)?];
        let synced = File::open(dir).and_then(|dir| dir.sync_all());
        synced.map_err(|source| OpenError::Io { path: dir.to_owned(), source })?;
        Ok(Self::new(files, store, disk, checkpoint))
    }

    /// Opens the files and reads the records that the engine does not hold.
    pub(super) fn open(
        dir: &Path,
        store: StoreId,
        disk: Arc<Disk>,
        checkpoint: WalCheckpoint,
    ) -> Result<(Self, Vec<WalRecord>), OpenError> {
        let (first, first_content) = open_file(dir, store, 0)?;
        let (second, second_content) = open_file(dir, store, 1)?;
        let mut wal = Self::new([first, second], store, disk, checkpoint);
        let records = wal.read(&[&first_content, &second_content]);
        let records = records.map_err(|(file, offset, why)| damage_error(&dir.join(file), offset, why))?;
        Ok((wal, records))
    }

    fn new(files: [File; 2], store: StoreId, disk: Arc<Disk>, checkpoint: WalCheckpoint) -> Self {
        let seed = xxh3_64_with_seed(&store.0.to_le_bytes(), 0);
        let WalCheckpoint { generation, base } = checkpoint;
        let buffer = Vec::new();
        Self {
            files,
            disk,
            seed,
            generation,
            base,
            next_offset: FIRST_RECORD_OFFSET,
            last_sequence: base,
            durable_sequence: base,
            buffer,
        }
    }

    /// The share of [`WAL_BYTES`] and of the flush period at which this generation is flushed, in 256ths: between
    /// half and three quarters. The share differs between stores and generations. Otherwise stores that started
    /// together under the same load would flush at the same time, again and again.
    pub(super) fn flush_share(&self) -> u64 {
        128 + xxh3_64_with_seed(&self.generation.to_le_bytes(), self.seed) % 64
    }

    /// Whether the log should switch files. The switch is due before the current file is full, so that records still
    /// have space while an earlier flush is in progress.
    pub(super) fn is_flush_due(&self) -> bool {
        self.next_offset >= WAL_BYTES / 256 * self.flush_share()
    }

    /// Whether a group of this many bytes fits after the last record. The first group of a generation always fits,
    /// because the file can grow.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.next_offset == FIRST_RECORD_OFFSET || self.next_offset + record_bytes(bytes) <= WAL_BYTES
    }

    /// Appends a group, without making it durable. After an error the log is unchanged, except for bytes after its end.
    pub(super) fn append(&mut self, group: &[u8]) -> io::Result<()> {
        let sequence = self.last_sequence + 1;
        self.buffer.clear();
        self.buffer.extend_from_slice(&[0; 8]);
        for field in [self.generation, sequence, self.durable_sequence, group.len() as u64] {
            self.buffer.extend_from_slice(&field.to_le_bytes());
        }
        self.buffer.extend_from_slice(group);
        let sum = checksum(self.seed, sequence, &self.buffer[8..]);
        self.buffer[..8].copy_from_slice(&sum.to_le_bytes());
        // The kernel reads a page from the disk before it changes a part of it.
        let end = (self.next_offset + self.buffer.len() as u64).next_multiple_of(PAGE_BYTES);
        self.buffer.resize((end - self.next_offset) as usize, 0);
        #[cfg(test)]
        if self.disk.faults.log_full.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file().write_all_at(&self.buffer, self.next_offset)?;
        if self.buffer.capacity() > BUFFER_RETAINED_MAX {
            self.buffer = Vec::new();
        }
        self.next_offset += record_bytes(group.len());
        self.last_sequence = sequence;
        Ok(())
    }

    /// Makes all records durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.disk.sync_data(self.file())?;
        self.durable_sequence = self.last_sequence;
        Ok(())
    }

    /// Switches to the other file. Returns the checkpoint for the transaction that writes all records so far to the
    /// engine. All records must be durable. This function must not truncate the other file: when a start calls it,
    /// the engine may lack the records in that file.
    pub(super) fn switch_file(&mut self) -> WalCheckpoint {
        debug_assert_eq!(
            self.durable_sequence, self.last_sequence,
            "all records are durable before the next generation begins"
        );
        self.generation += 1;
        self.base = self.last_sequence;
        self.next_offset = FIRST_RECORD_OFFSET;
        drop_from_page_cache(self.file());
        WalCheckpoint { generation: self.generation, base: self.base }
    }

    /// Truncates the current file to its usual size, after a longer group made it grow. Allowed only right after
    /// [`Self::switch_file`], and only when the engine durably holds what was in the file.
    pub(super) fn shrink(&self) {
        let file = self.file();
        let has_grown = file.metadata().is_ok_and(|found| found.len() > WAL_BYTES);
        if has_grown && let Err(error) = file.set_len(WAL_BYTES) {
            tracing::debug!(%error, "a file of the write-ahead log keeps the size it has grown to");
        }
    }

    fn file(&self) -> &File {
        &self.files[usize::from(!self.generation.is_multiple_of(2))]
    }

    /// Reads the records of this generation and the next one, and sets the end of the log after the last record.
    ///
    /// A record that is cut short or damaged ends the log: a crash interrupted its append. But if a later record says
    /// that the damaged record was durable, acknowledged data is lost. In this case the log is refused.
    fn read(&mut self, contents: &[&[u8]; 2]) -> Result<Vec<WalRecord>, (&'static str, u64, RecordDefect)> {
        let mut records = Vec::new();
        let mut end_position = self.read_generation(contents, &mut records);
        // At most two generations count: one that is being flushed, and the current one.
        let next = self.generation + 1;
        let previous = (self.generation, self.base, self.next_offset);
        (self.generation, self.base) = (next, self.last_sequence);
        let record_count = records.len();
        let next_end_position = self.read_generation(contents, &mut records);
        if records.len() > record_count {
            end_position = next_end_position;
        } else {
            (self.generation, self.base, self.next_offset) = previous;
        }
        self.durable_sequence = self.last_sequence;
        for generation in [previous.0, next] {
            let content = contents[usize::from(!generation.is_multiple_of(2))];
            // The generation is the second word of a record.
            let words = content.chunks_exact(ALIGN as usize).enumerate().skip(1);
            for (word, _) in words.filter(|(_, bytes)| **bytes == generation.to_le_bytes()) {
                if let Some((header, _)) = self.record_at(content, (word - 1) * ALIGN as usize, generation)
                    && header.durable_sequence > self.last_sequence
                {
                    let why = "a record that was durable is damaged, and others follow it";
                    return Err((end_position.0, end_position.1, why));
                }
            }
        }
        Ok(records)
    }

    /// Reads the records of the current generation. Returns the file and the offset at which they end.
    fn read_generation(
        &mut self,
        contents: &[&[u8]; 2],
        records: &mut Vec<WalRecord>,
    ) -> (&'static str, u64) {
        let number = usize::from(!self.generation.is_multiple_of(2));
        let (file, content) = (WAL_FILES[number], contents[number]);
        let mut at = 0;
        while let Some((header, bytes)) = self.record_at(content, at, self.generation)
            && header.sequence == self.last_sequence + 1
        {
            let (sequence, offset) = (header.sequence, FIRST_RECORD_OFFSET + at as u64);
            records.push(WalRecord { sequence, file, offset, bytes: bytes.to_vec() });
            self.last_sequence = sequence;
            at += record_bytes(bytes.len()) as usize;
        }
        self.next_offset = FIRST_RECORD_OFFSET + at as u64;
        (file, self.next_offset)
    }

    /// The record of `generation` at an offset. `None` if there is no complete one.
    fn record_at<'a>(
        &self,
        content: &'a [u8],
        at: usize,
        generation: u64,
    ) -> Option<(RecordHeader, &'a [u8])> {
        let bytes = content.get(at..)?;
        let header = RecordHeader::read(bytes.get(..RECORD_HEADER_BYTES)?).ok()?;
        if header.generation != generation {
            return None;
        }
        let len = RECORD_HEADER_BYTES.checked_add(usize::try_from(header.length).ok()?)?;
        let checked_bytes = bytes.get(8..len)?;
        if header.checksum != checksum(self.seed, header.sequence, checked_bytes) {
            return None;
        }
        Some((header, bytes.get(RECORD_HEADER_BYTES..len)?))
    }
}

/// The header of a record.
struct RecordHeader {
    checksum: u64,
    generation: u64,
    sequence: u64,
    /// Sequence of the last durable record when this one was appended.
    durable_sequence: u64,
    length: u64,
}

impl RecordHeader {
    fn read(bytes: &[u8]) -> Result<Self, RecordDefect> {
        let mut rest = RecordDecoder::new(bytes);
        Ok(Self {
            checksum: rest.u64()?,
            generation: rest.u64()?,
            sequence: rest.u64()?,
            durable_sequence: rest.u64()?,
            length: rest.u64()?,
        })
    }
}

fn make_file(path: &Path, header: &[u8]) -> io::Result<File> {
    let mut options = private_file();
    let mut file = options.read(true).write(true).create(true).truncate(true).open(path)?;
    overwrite_in_place(&file);
    let mut remaining = WAL_BYTES as usize;
    while remaining > 0 {
        let length = remaining.min(ZEROS.len());
        file.write_all(&ZEROS[..length])?;
        remaining -= length;
    }
    file.write_all_at(header, 0)?;
    file.sync_all()?;
    drop_from_page_cache(&file);
    Ok(file)
}

/// Opens one of the files, and reads everything behind its header page.
fn open_file(dir: &Path, store: StoreId, number: usize) -> Result<(File, Vec<u8>), OpenError> {
    let path = dir.join(WAL_FILES[number]);
    let io = |source| OpenError::Io { path: path.clone(), source };
    let file = match open_uncached(&path, OpenOptions::new().read(true).write(true)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(damage_error(&path, 0, "the file is missing"));
        }
        Err(source) => return Err(io(source)),
    };
    let bytes = file.metadata().map_err(io)?.len();
    let mut header_bytes = [0; HEADER_BYTES];
    if bytes <= FIRST_RECORD_OFFSET {
        return Err(damage_error(&path, bytes, "the file is cut short"));
    }
    file.read_exact_at(&mut header_bytes, 0).map_err(io)?;
    check_header(&header_bytes, store, number, bytes).map_err(|why| damage_error(&path, 0, why))?;
    let mut content = vec![0; (bytes - FIRST_RECORD_OFFSET) as usize];
    file.read_exact_at(&mut content, FIRST_RECORD_OFFSET).map_err(io)?;
    drop_from_page_cache(&file);
    Ok((file, content))
}

/// Length of a record with a group of this many bytes, in bytes.
fn record_bytes(bytes: usize) -> u64 {
    ((RECORD_HEADER_BYTES + bytes) as u64).next_multiple_of(ALIGN)
}

/// The checksum is seeded with store and sequence, which detects a record of another store or in a wrong place.
fn checksum(seed: u64, sequence: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, xxh3_64_with_seed(&sequence.to_le_bytes(), seed))
}

fn header(store: StoreId, number: usize) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&store.0.to_le_bytes());
    out.extend_from_slice(&(number as u64).to_le_bytes());
    out.extend_from_slice(&WAL_BYTES.to_le_bytes());
    let sum = xxh3_64_with_seed(&out, 0);
    out.extend_from_slice(&sum.to_le_bytes());
    out
}

fn check_header(header_bytes: &[u8], store: StoreId, number: usize, bytes: u64) -> Result<(), RecordDefect> {
    let mut rest = RecordDecoder::new(header_bytes);
    if rest.take(MAGIC.len())? != MAGIC {
        return Err("it does not begin as a log of this version does");
    }
    let (store_id, file_number, length) = (rest.u128()?, rest.u64()?, rest.u64()?);
    if rest.u64()? != xxh3_64_with_seed(&header_bytes[..HEADER_BYTES - 8], 0) {
        return Err("its first bytes do not match their checksum");
    }
    if store_id != store.0 {
        return Err("it is the log of another store");
    }
    if file_number != number as u64 {
        return Err("it is the other file of the log");
    }
    if bytes < length {
        return Err("it is shorter than it was made");
    }
    Ok(())
}

fn damage_error(path: &Path, offset: u64, why: &str) -> OpenError {
    OpenError::Log { path: PathBuf::from(path), offset, why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_buffer_is_freed_after_a_large_write_group() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::new(dir.path(), 0, 0, Arc::new(|_| {})));
        let mut wal =
            Wal::create(dir.path(), StoreId(1), disk, WalCheckpoint { generation: 1, base: 0 }).unwrap();
        wal.append(&vec![0; 2 << 20]).unwrap();
        assert_eq!(wal.buffer.capacity(), 0);
        wal.append(&[0; 64]).unwrap();
        assert!(wal.buffer.capacity() > 0, "the buffer of a short group is kept");
    }
}
