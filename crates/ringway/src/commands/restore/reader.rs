//! Reads the JSON lines of one file, which may have several dumps. Only one line at a time is in memory.

use std::io::BufRead;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringway_admin::percent_encode;
use ringway_kv::dump_format::{DumpClaim, DumpCluster, PartitionHead, key_check, value_check};
use ringway_topology::PartitionCount;
use serde::Deserialize;

use super::coverage::{CopyPlace, Coverage, DumpOrigin, DumpSummary, PartitionCopy};
use super::dumps::{DumpItem, Entry, checksum};

/// Editors on Windows put these bytes before UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// The first bytes of files that hold a dump in another form, with the form and a command that prints the dump.
const OTHER_FORMS: [(&[u8], &str, &str); 6] = [
    (b"\x1f\x8b", "compressed with gzip", "gzip -dc"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (b"\xfd7zXZ", "compressed with xz", "xz -dc"),
    (b"BZh", "compressed with bzip2", "bzip2 -dc"),
    (b"\xff\xfe", "encoded as UTF-16", "iconv -f UTF-16 -t UTF-8"),
    (b"\xfe\xff", "encoded as UTF-16", "iconv -f UTF-16 -t UTF-8"),
];

#[derive(Deserialize)]
struct Line {
    partition: Option<u32>,
    epoch: Option<u64>,
    seq: Option<u64>,
    keys: Option<u64>,
    value_bytes: Option<u64>,
    claim: Option<DumpClaim>,
    /// The checksum of a partition's line, or of a value's key and content type. Dumps of 0.4.0 have none.
    check: Option<String>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    bytes: Option<u64>,
    etag: Option<String>,
    #[serde(default)]
    content_type: String,
    corrupt: Option<String>,
    /// In the first line: the dump has an end line. Dumps of earlier versions have none.
    #[serde(default)]
    has_end: bool,
    /// The line before the end line has this field and the next five.
    covers: Option<Vec<[u32; 2]>>,
    cluster: Option<String>,
    cluster_id: Option<String>,
    partitions: Option<u32>,
    store: Option<String>,
    #[serde(default)]
    backup: bool,
    /// This is the end line. `values` is the number of lines with a key.
    #[serde(default)]
    end: bool,
    values: Option<u64>,
}

/// Receives the values and the damages of a file.
pub(super) trait ItemSink {
    /// Whether the items of a copy are needed. `None` stands for items outside the copies of claimed ownership.
    fn wants(&self, copy: Option<CopyPlace>) -> bool;

    fn take(&mut self, item: DumpItem) -> anyhow::Result<()>;

    /// Is called before the values of a copy that has only one of several owners behind it.
    fn admit_replica(&self) -> anyhow::Result<()>;
}

/// Reads a file to its end, and returns what its dumps contain. `file` is its index, and `read` counts the bytes.
///
/// *Errors*: the file cannot be read or is no dump, or `sink` fails.
pub(super) fn read_file(
    name: &str,
    file: usize,
    mut input: impl BufRead,
    read: &AtomicU64,
    sink: &mut impl ItemSink,
) -> anyhow::Result<Vec<DumpSummary>> {
    let unreadable = || format!("{name} cannot be read");
    let beginning = input.fill_buf().with_context(unreadable)?;
    if let Some((_, form, command)) = OTHER_FORMS.iter().find(|(magic, ..)| beginning.starts_with(magic)) {
        bail!(
            "{name} is {form}\n  next: convert it with `{command} FILE > NEW_FILE`, and restore the new file"
        );
    }
    let mut reader =
        FileReader { name, sink, place: CopyPlace { file, line: 0 }, dump: None, ended: Vec::new() };
    let mut text = Vec::new();
    loop {
        text.clear();
        let length = input.read_until(b'\n', &mut text).with_context(unreadable)?;
        if length == 0 {
            return reader.finish();
        }
        read.fetch_add(length as u64, Ordering::Relaxed);
        reader.read_line(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&text))?;
    }
}

struct FileReader<'r, S> {
    name: &'r str,
    sink: &'r mut S,
    /// The line that is being read.
    place: CopyPlace,
    dump: Option<OpenDump>,
    ended: Vec<DumpSummary>,
}

/// A dump whose end has not been read.
#[derive(Default)]
struct OpenDump {
    summary: DumpSummary,
    promises_end: bool,
    /// The number of lines with a key.
    values: u64,
    copy: Option<OpenCopy>,
}

/// A copy whose values are being read.
struct OpenCopy {
    copy: PartitionCopy,
    announced_keys: u64,
    received_keys: u64,
    has_damaged_value: bool,
}

impl<S: ItemSink> FileReader<'_, S> {
    fn read_line(&mut self, text: &[u8]) -> anyhow::Result<()> {
        self.place.line += 1;
        if text.trim_ascii().is_empty() {
            return Ok(());
        }
        let line: Line = match serde_json::from_slice(text) {
            Ok(line) => line,
            Err(_) if self.place.line > 1 && !text.ends_with(b"\n") => {
                self.open_dump().summary.is_cut = true;
                return Ok(());
            }
            Err(error) => bail!(
                "{} is no complete line of a dump: the dump was cut off, or the file is no dump: {error}",
                self.location()
            ),
        };
        if line.has_end {
            self.break_off_dump()?;
            self.open_dump().promises_end = true;
        }
        if line.key.is_some() || line.key_base64.is_some() {
            return self.read_value(line);
        }
        self.end_copy()?;
        if line.end {
            return self.read_end(&line);
        }
        if line.covers.is_some() {
            let coverage =
                coverage(line).with_context(|| format!("{} is no line of a dump", self.location()))?;
            self.open_dump().summary.coverage = Some(coverage);
            return Ok(());
        }
        self.read_partition(line)
    }

    fn read_value(&mut self, line: Line) -> anyhow::Result<()> {
        let partition = line.partition;
        let has_check = line.check.is_some();
        let entry = verified_entry(line);
        let dump = self.open_dump();
        dump.summary.has_checks |= has_check;
        dump.values += 1;
        let mut place = None;
        if let Some(open) = &mut dump.copy
            && partition.is_none_or(|partition| partition == open.copy.partition)
        {
            open.received_keys += 1;
            open.has_damaged_value |= entry.is_err();
            place = Some(open.copy.place);
        } else {
            dump.summary.derived_partitions.extend(partition);
        }
        if !self.sink.wants(place) {
            return Ok(());
        }
        match entry {
            Ok(entry) => self.sink.take(DumpItem::Value(entry)),
            Err(why) => self.sink.take(DumpItem::Damaged(format!("{}: {why}", self.location()))),
        }
    }

    fn read_partition(&mut self, line: Line) -> anyhow::Result<()> {
        let place = self.place;
        let position = (line.epoch.unwrap_or(0), line.seq.unwrap_or(0));
        let copy = |partition| PartitionCopy { place, partition, position, is_whole: false, claim: None };
        match line {
            // A partition whose state is damaged has no values.
            Line { partition: Some(partition), corrupt: Some(why), .. } => {
                self.open_dump().summary.copies.push(copy(partition));
                let location = self.location();
                self.report(
                    Some(place),
                    format!("{location}: the partition was damaged when it was dumped: {why}"),
                )
            }
            Line { partition: Some(partition), keys: Some(keys), value_bytes, claim, check, .. } => {
                let (epoch, seq) = position;
                let value_bytes = value_bytes.unwrap_or(0);
                let head = PartitionHead { partition, epoch, seq, keys, value_bytes, claim };
                if check.is_some_and(|check| check != head.check()) {
                    let location = self.location();
                    self.open_dump().summary.damaged_line.get_or_insert(location);
                    return Ok(());
                }
                if head.claim.as_ref().is_some_and(|claim| claim.owners.len() > 1) {
                    self.sink.admit_replica()?;
                }
                self.open_dump().copy = Some(OpenCopy {
                    copy: PartitionCopy { claim: head.claim, ..copy(partition) },
                    announced_keys: keys,
                    received_keys: 0,
                    has_damaged_value: false,
                });
                Ok(())
            }
            _ => bail!("{} is no line of a dump", self.location()),
        }
    }

    fn read_end(&mut self, line: &Line) -> anyhow::Result<()> {
        let OpenDump { mut summary, promises_end, values, .. } = std::mem::take(self.open_dump());
        self.dump = None;
        // The last piece of a split file has an end, and no beginning.
        summary.is_cut = !promises_end;
        let announced = line.values.unwrap_or(values);
        if announced != values {
            self.report(
                None,
                format!("{}: {announced} keys were to be listed, and {values} are", summary.name),
            )?;
        }
        self.ended.push(summary);
        Ok(())
    }

    fn end_copy(&mut self) -> anyhow::Result<()> {
        let dump = self.open_dump();
        let Some(OpenCopy { mut copy, announced_keys, received_keys, has_damaged_value }) = dump.copy.take()
        else {
            return Ok(());
        };
        copy.is_whole = received_keys == announced_keys && !has_damaged_value;
        let PartitionCopy { partition, place, .. } = copy;
        dump.summary.copies.push(copy);
        if received_keys == announced_keys {
            return Ok(());
        }
        let damage =
            format!("partition {partition}: {announced_keys} keys were to follow, and {received_keys} did");
        self.report(Some(place), damage)
    }

    /// Ends a dump that has had no end line. Only dumps of earlier versions are whole without one.
    fn break_off_dump(&mut self) -> anyhow::Result<()> {
        if self.dump.is_some() {
            self.end_copy()?;
        }
        if let Some(OpenDump { mut summary, promises_end, .. }) = self.dump.take() {
            summary.is_cut |= promises_end;
            self.ended.push(summary);
        }
        Ok(())
    }

    fn finish(mut self) -> anyhow::Result<Vec<DumpSummary>> {
        if self.ended.is_empty() && self.dump.is_none() {
            // An empty file lacks the end line, too.
            self.open_dump().summary.is_cut = true;
        }
        self.break_off_dump()?;
        Ok(self.ended)
    }

    /// The dump that the line belongs to. After an end line, that is a new one.
    fn open_dump(&mut self) -> &mut OpenDump {
        self.dump.get_or_insert_with(|| {
            let name = match self.ended.is_empty() {
                true => self.name.to_owned(),
                false => format!("{} from line {}", self.name, self.place.line),
            };
            OpenDump { summary: DumpSummary { name, ..DumpSummary::default() }, ..OpenDump::default() }
        })
    }

    fn report(&mut self, copy: Option<CopyPlace>, damage: String) -> anyhow::Result<()> {
        if self.sink.wants(copy) { self.sink.take(DumpItem::Damaged(damage)) } else { Ok(()) }
    }

    fn location(&self) -> String {
        format!("{}, line {}", self.name, self.place.line)
    }
}

/// Parses the line that says what a dump covers. `None` if the line contradicts itself.
fn coverage(line: Line) -> Option<Coverage> {
    let partitions = PartitionCount::new(line.partitions?)?.get();
    let ranges = line.covers?;
    if !ranges.iter().all(|[first, last]| first <= last && *last < partitions) {
        return None;
    }
    let origin = match line.store {
        Some(store) => DumpOrigin::Node { store },
        None if line.backup => DumpOrigin::Backup,
        None => DumpOrigin::Unknown,
    };
    let cluster = DumpCluster { name: line.cluster?, id: line.cluster_id, partitions };
    Some(Coverage { cluster, origin, ranges })
}

/// Parses a value's line, and verifies its checksums.
///
/// *Errors*: the value cannot be restored; the message says why.
fn verified_entry(line: Line) -> Result<Entry, String> {
    if let Some(why) = line.corrupt {
        return Err(format!("the value was damaged when it was dumped: {why}"));
    }
    let bytes = |text: Option<String>, base64: Option<String>| match (text, base64) {
        (Some(text), None) => Some(text.into_bytes()),
        (None, Some(base64)) => STANDARD.decode(base64).ok(),
        _ => None,
    };
    let key = bytes(line.key, line.key_base64).ok_or("the line has no key")?;
    let value = bytes(line.value, line.value_base64).ok_or("the line has no value")?;
    if line.bytes != Some(value.len() as u64) {
        return Err("the value's length differs from `bytes`".to_owned());
    }
    let checksum = line.etag.as_deref().and_then(checksum).ok_or("the line has no entity tag")?.to_owned();
    if checksum != value_check(&value) {
        return Err(format!("the value of {} does not match its checksum", percent_encode(&key)));
    }
    if line.check.is_some_and(|check| check != key_check(&key, &line.content_type)) {
        return Err(format!("the key {} or its content type does not match `check`", percent_encode(&key)));
    }
    Ok(Entry { key, value: value.into(), content_type: line.content_type, checksum })
}
