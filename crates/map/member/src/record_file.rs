//! The record file: node records, operators' orders and other lasting records, stored for the member's next start.
//!
//! A whole cluster may restart while one of its nodes stays down. The partitions of that node must not move just
//! because no member remembers it. So every node stores these records and starts from them. Newer versions from the
//! group replace them as usual.
//!
//! ```text
//! "ringway records 1\n" · cluster: u8 length, bytes · count: u32
//! count × (key: u16 length, bytes · version: u64 · value: u32 length, bytes)
//! FNV-1a over everything before: u64                                   (all numbers big-endian)
//! ```
//!
//! A write goes to a temporary file in the same directory, which is synced and then renamed. A crash therefore leaves
//! either the old or the new file. The next temporary file is made at once, so that a disk that fills up still takes a join
//! or a drain.
//!
//! A missing file counts as empty. A file of another format or cluster is refused at the start and left unchanged: a
//! start without the file could move partitions, and only the operator knows whether that is intended. The bytes of the
//! records are not parsed here, so that records of newer software are stored and spread too.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringway_codec::{BigEndianReader, ReadProblem};
use ringway_control::servers::GROUP_NAME;
use ringway_gossip::{RECORD_KEY_BYTES_MAX, RECORD_VALUE_BYTES_MAX, RECORDS_BYTES_MAX, RECORDS_MAX};
use thiserror::Error;
use tokio::task::{JoinError, JoinSet};

use crate::stats::Counters;
use crate::streams::next_finished;

/// A record with its key and version.
pub(crate) type Record = (String, u64, Vec<u8>);

const MAGIC: &[u8] = b"ringway records 1\n";
/// Largest file that is read, in bytes: all records that gossip can hold, and the framing.
const FILE_BYTES_MAX: u64 = 2 * RECORDS_BYTES_MAX as u64;

/// The space that is reserved for further records.
const GROWTH_BYTES: usize = 16 << 10;

/// Why the record file could not be used. In all these cases, the file was left unchanged.
#[derive(Debug, Error)]
#[error("record file {}: {problem}", path.display())]
pub struct RecordFileError {
    /// The file with the records.
    pub path: PathBuf,
    /// The problem.
    pub problem: RecordFileProblem,
}

/// The problem of a record file.
#[derive(Debug, Error)]
pub enum RecordFileProblem {
    /// The system could not read the file.
    #[error("cannot read it: {0}")]
    Read(io::Error),
    /// The bytes are not a record file.
    #[error("it is corrupt ({0}); restore it, or move it away to start without the stored records")]
    Corrupt(&'static str),
    /// The file belongs to another cluster.
    #[error("it belongs to cluster {found:?}, and this member to {expected:?}")]
    OtherCluster {
        /// The cluster in the file.
        found: String,
        /// This member's cluster.
        expected: String,
    },
}

/// Reads the records. Returns no records if there is no file.
///
/// # Errors
/// [`RecordFileError`]; the file is unchanged.
pub(crate) fn read(path: &Path, cluster: &str) -> Result<Vec<Record>, RecordFileError> {
    let refuse = |problem| RecordFileError { path: path.to_owned(), problem };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(refuse(RecordFileProblem::Read(error))),
    };
    let mut bytes = Vec::new();
    let read = file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| refuse(RecordFileProblem::Read(error)))?;
    decode(&bytes, cluster).map_err(refuse)
}

/// Replaces the file durably by one with these records. After an error, either the old or the new file is there.
pub(crate) fn write(path: &Path, cluster: &str, records: &[Record]) -> io::Result<()> {
    // Append `.tmp` instead of replacing an extension, so that no two record files share a temporary file.
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".tmp");
    let mut file = File::options().write(true).create(true).truncate(false).open(&temp_path)?;
    let bytes = encode(cluster, records);
    file.write_all(&bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    drop(file);
    ringway_durable::rename(Path::new(&temp_path), path)?;
    // The records are stored, whether or not there is space for the next ones.
    let _ = std::fs::write(&temp_path, vec![0; bytes.len() + GROWTH_BYTES]);
    Ok(())
}

/// Shortest time between two writes.
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The same for a companion. Its file is small, and the only store of a list that the proxies use at once.
const COMPANION_WRITE_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Shortest time between a failed write and the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Writes the record file after records have changed, at a bounded rate and not on the driver's thread.
#[derive(Debug)]
pub(crate) struct RecordFileWriter {
    path: PathBuf,
    cluster: String,
    pub(crate) is_stale: bool,
    interval_min: Duration,
    not_before: Duration,
    pub(crate) writes: JoinSet<io::Result<()>>,
}

impl RecordFileWriter {
    pub(crate) fn new(path: PathBuf, cluster: String) -> Self {
        let interval_min =
            if cluster == GROUP_NAME { COMPANION_WRITE_INTERVAL_MIN } else { WRITE_INTERVAL_MIN };
        Self {
            path,
            cluster,
            is_stale: false,
            interval_min,
            not_before: Duration::ZERO,
            writes: JoinSet::new(),
        }
    }

    /// The time at which to call [`Self::start`]; `None` if there is nothing to write or a write is running.
    pub(crate) fn due(&self) -> Option<Duration> {
        (self.is_stale && self.writes.is_empty()).then_some(self.not_before)
    }

    /// Starts to write `records`.
    pub(crate) fn start(&mut self, now: Duration, records: Vec<Record>) {
        self.is_stale = false;
        self.not_before = now + self.interval_min;
        let (path, cluster) = (self.path.clone(), self.cluster.clone());
        self.writes.spawn_blocking(move || write(&path, &cluster, &records));
    }

    /// Counts the outcome of a write. A failed write is repeated. Routing does not depend on the file.
    pub(crate) fn handle_finished(
        &mut self,
        now: Duration,
        result: Result<io::Result<()>, JoinError>,
        counters: &Counters,
    ) {
        let error = match result {
            Ok(Ok(())) => return counters.record_file_writes.add_one(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        counters.record_file_errors.add_one();
        tracing::warn!(path = %self.path.display(), error, "cannot write the record file; it is tried again");
        self.is_stale = true;
        self.not_before = now + RETRY_DELAY;
    }

    /// Waits for the running write to end. If records have changed since that write started, writes the file a last
    /// time.
    pub(crate) async fn finish(&mut self, now: Duration, records: Vec<Record>, counters: &Counters) {
        while let Some(result) = self.writes.join_next().await {
            self.handle_finished(now, result, counters);
        }
        if self.is_stale {
            self.start(now, records);
            let result = next_finished(&mut self.writes).await;
            self.handle_finished(now, result, counters);
        }
    }
}

fn encode(cluster: &str, records: &[Record]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    // These lengths fit: names have at most 63 bytes, keys 128, values 64 KiB, and gossip holds at most 131,072
    // records.
    out.push(cluster.len() as u8);
    out.extend(cluster.as_bytes());
    out.extend((records.len() as u32).to_be_bytes());
    for (key, version, value) in records {
        out.extend((key.len() as u16).to_be_bytes());
        out.extend(key.as_bytes());
        out.extend(version.to_be_bytes());
        out.extend((value.len() as u32).to_be_bytes());
        out.extend(value);
    }
    out.extend(fnv1a(&out).to_be_bytes());
    out
}

fn decode(bytes: &[u8], cluster: &str) -> Result<Vec<Record>, RecordFileProblem> {
    use RecordFileProblem::Corrupt;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(Corrupt("it is larger than all records can be"));
    }
    let rest = bytes.strip_prefix(MAGIC).ok_or(Corrupt("it does not start like a record file"))?;
    let (_, sum) = bytes.split_last_chunk::<8>().ok_or(Corrupt("it is cut short"))?;
    if fnv1a(&bytes[..bytes.len() - sum.len()]) != u64::from_be_bytes(*sum) {
        return Err(Corrupt("its checksum does not match"));
    }
    let body = rest.len().checked_sub(sum.len()).ok_or(Corrupt("it is cut short"))?;
    let mut fields = BigEndianReader::<ReadProblem>::new(&rest[..body]);
    let found = fields.u8().and_then(|len| text(fields.take(len.into())?));
    let found = found.map_err(|_| Corrupt("its cluster name cannot be read"))?;
    if found != cluster {
        return Err(RecordFileProblem::OtherCluster { found, expected: cluster.to_owned() });
    }
    let records = read_records(&mut fields).map_err(|_| Corrupt("one of its records cannot be read"))?;
    fields.end().map_err(|_| Corrupt("it goes on after its last record"))?;
    Ok(records)
}

fn read_records(fields: &mut BigEndianReader<'_, ReadProblem>) -> Result<Vec<Record>, ReadProblem> {
    let count = fields.u32()?;
    if count as usize > RECORDS_MAX {
        return Err(ReadProblem::Malformed("too many records"));
    }
    let record = |_| {
        let key = text(fields.short(RECORD_KEY_BYTES_MAX)?)?;
        Ok((key, fields.u64()?, fields.long(RECORD_VALUE_BYTES_MAX)?.to_vec()))
    };
    (0..count).map(record).collect()
}

fn text(bytes: &[u8]) -> Result<String, ReadProblem> {
    String::from_utf8(bytes.to_vec()).map_err(|_| ReadProblem::Malformed("a text that is not UTF-8"))
}

/// FNV-1a, 64 bits. It detects damage but not forgery: anyone who can write the file can compute it.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<Record> {
        vec![("node/n1".to_owned(), 1 << 20, vec![1, 2, 3]), ("node/n2".to_owned(), u64::MAX, vec![])]
    }

    #[test]
    fn record_file_is_read_back_as_written_and_a_missing_one_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        assert_eq!(read(&path, "shop").unwrap(), vec![]);
        for records in [records(), vec![]] {
            write(&path, "shop", &records).unwrap();
            assert_eq!(read(&path, "shop").unwrap(), records);
        }
        let names: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names.len(), 2, "only the file and its reserve: {names:?}");
    }

    /// Later versions read the file, so its bytes must not change.
    #[test]
    fn record_file_keeps_its_byte_format() {
        let expected = [
            "72696e67776179207265636f72647320310a",
            "0473686f7000000002",
            "00076e6f64652f6e31000000000010000000000003010203",
            "00076e6f64652f6e32ffffffffffffffff00000000",
            "a6e0296a62b1ed61",
        ];
        let bytes = encode("shop", &records());
        assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), expected.concat());
    }

    #[test]
    fn record_file_of_another_cluster_is_an_error_naming_both_clusters() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        write(&path, "shop", &records()).unwrap();
        let error = read(&path, "bank").unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        assert!(error.contains("\"shop\"") && error.contains("\"bank\""), "{error}");
    }

    #[test]
    fn corrupted_truncated_or_extended_record_file_is_refused() {
        let whole = encode("shop", &records());
        assert!(decode(&whole, "shop").is_ok());
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x10;
            assert!(decode(&damaged, "shop").is_err(), "byte {at}");
            assert!(decode(&whole[..at], "shop").is_err(), "cut at {at}");
        }
        let mut longer = whole.clone();
        longer.push(0);
        assert!(decode(&longer, "shop").is_err());
    }

    #[test]
    fn record_files_in_one_directory_do_not_overwrite_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = ["records.tmp", "records.b"].map(|name| dir.path().join(name));
        write(&a, "shop", &records()).unwrap();
        write(&b, "shop", &[]).unwrap();
        assert_eq!(read(&a, "shop").unwrap(), records());
        assert_eq!(read(&b, "shop").unwrap(), []);
    }

    #[test]
    fn corrupt_record_file_is_an_error_naming_its_path_and_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        std::fs::write(&path, b"garbage").unwrap();
        let error = read(&path, "shop").unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()) && error.contains("corrupt"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"garbage");
    }

    #[test]
    fn next_write_uses_the_space_that_the_last_one_has_reserved() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let (path, records) = (dir.path().join("r"), [("k".to_owned(), 1, vec![7; 9_000])]);
        write(&path, "c", &[]).unwrap();
        let reserve = dir.path().join("r.tmp").metadata().unwrap();
        write(&path, "c", &records).unwrap();
        assert!(reserve.len() > 9_000 && reserve.ino() == path.metadata().unwrap().ino());
        assert_eq!(read(&path, "c").unwrap(), records);
    }
}
