//! Turns stored values into the lines of a dump.

use std::collections::BTreeSet;
use std::ops::Bound;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use redb::{ReadTransaction, ReadableTable, TableDefinition, TableHandle};
use ringway_node::Etag;
use ringway_topology::Partition;
use serde_json::{Value, json};

use super::format::{PartitionHead, key_check};
use super::{DumpCounts, READ_BYTES};
use crate::engine::EngineError;
use crate::record::{ValueHead, split_head_key};
use crate::replica::{ChangedValues, PartitionState, REPLICA_HEADS, open_if_exists, read_value};

/// Bytes of the partition at the beginning of a table key in derived ownership.
pub(super) const PARTITION_BYTES: usize = size_of::<u32>();
/// Largest number of damaged keys that a reader remembers.
const DAMAGED_KEYS_MAX: usize = 1_024;

/// Writes the lines of values, and counts them.
#[derive(Debug, Default)]
pub(super) struct ValueLines {
    /// The partitions of derived ownership that are skipped.
    left_out: BTreeSet<Partition>,
    /// The number of those that have values.
    pub(super) skipped_partitions: u64,
    /// The changes of the present partition that only its log has. They replace the stored values.
    pub(super) unapplied: ChangedValues,
    pub(super) counts: DumpCounts,
    /// The keys of the first damaged values.
    pub(super) damaged_keys: Vec<Vec<u8>>,
}

/// The partition and the key of a row. The partition is `None` if the table key is damaged.
type Location<'k> = (Option<Partition>, &'k [u8]);

impl ValueLines {
    pub(super) fn without(left_out: BTreeSet<Partition>) -> Self {
        Self { left_out, ..Self::default() }
    }

    /// Adds the lines of the values after `after` and before `end`. Returns the last key if there may be more.
    pub(super) fn read(
        &mut self,
        txn: &ReadTransaction,
        heads: TableDefinition<'_, &'static [u8], &'static [u8]>,
        after: &[u8],
        end: Option<&[u8]>,
        lines: &mut Vec<u8>,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        let is_replicated = heads.name() == REPLICA_HEADS.name();
        let Some(heads) = open_if_exists(txn, heads)? else { return Ok(None) };
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        for row in heads.range((Bound::Excluded(after), end))? {
            let (head_key, record) = row?;
            let head_key = head_key.value();
            let location =
                if is_replicated { replicated_location(head_key) } else { derived_location(head_key) };
            if !is_replicated && location.0.is_some_and(|partition| self.left_out.contains(&partition)) {
                self.skipped_partitions += 1;
                return Ok(next_partition(head_key));
            }
            let is_replaced = self.unapplied.contains_key(head_key);
            self.put_unapplied(Some(head_key), lines);
            if !is_replaced {
                self.put_stored(txn, location, head_key, record.value(), lines)?;
            }
            if lines.len() >= READ_BYTES {
                return Ok(Some(head_key.to_vec()));
            }
        }
        self.put_unapplied(None, lines);
        Ok(None)
    }

    /// Adds the unapplied values up to and including a table key, or all of them.
    fn put_unapplied(&mut self, through: Option<&[u8]>, lines: &mut Vec<u8>) {
        while let Some(first) = self.unapplied.first_entry()
            && through.is_none_or(|through| first.key().as_slice() <= through)
        {
            let (head_key, Some(value)) = first.remove_entry() else { continue };
            let location = replicated_location(&head_key);
            self.put_value(location, value.etag, value.content_type.as_bytes(), &value.content, lines);
        }
    }

    fn put_stored(
        &mut self,
        txn: &ReadTransaction,
        location: Location<'_>,
        head_key: &[u8],
        record: &[u8],
        lines: &mut Vec<u8>,
    ) -> Result<(), EngineError> {
        let value = match ValueHead::decode(head_key, record) {
            Ok(head) => read_value(txn, &head)?.map(|value| (head, value)),
            Err(why) => Err(why.to_owned()),
        };
        match value {
            Ok((head, value)) => self.put_value(location, head.etag, head.content_type, &value, lines),
            Err(why) => {
                let mut line = key_line(location);
                line["corrupt"] = json!(why);
                put_line(lines, &line);
                self.counts.corrupt += 1;
                if self.damaged_keys.len() < DAMAGED_KEYS_MAX {
                    self.damaged_keys.push(location.1.to_vec());
                }
            }
        }
        Ok(())
    }

    fn put_value(
        &mut self,
        location: Location<'_>,
        etag: Etag,
        content_type: &[u8],
        value: &[u8],
        lines: &mut Vec<u8>,
    ) {
        let content_type = String::from_utf8_lossy(content_type);
        let mut line = key_line(location);
        set_text_or_base64(&mut line, "value", value);
        line["bytes"] = json!(value.len());
        line["etag"] = json!(etag.to_string());
        line["check"] = json!(key_check(location.1, &content_type));
        line["content_type"] = json!(content_type);
        put_line(lines, &line);
        self.counts.values += 1;
    }
}

/// The beginning of the table keys of the partition after the one of `key`. `None` after the last partition.
pub(super) fn next_partition(key: &[u8]) -> Option<Vec<u8>> {
    let partition = u32::from_be_bytes(*key.first_chunk()?);
    Some(partition.checked_add(1)?.to_be_bytes().to_vec())
}

/// The line before the values of a partition, without a claim.
pub(super) fn partition_head(partition: Partition, state: &PartitionState) -> PartitionHead {
    PartitionHead {
        partition: partition.0,
        epoch: state.applied.epoch.0,
        seq: state.applied.seq,
        keys: state.stats.keys,
        value_bytes: state.stats.value_bytes,
        claim: None,
    }
}

pub(super) fn put_line(lines: &mut Vec<u8>, line: &Value) {
    lines.extend_from_slice(line.to_string().as_bytes());
    lines.push(b'\n');
}

fn derived_location(head_key: &[u8]) -> Location<'_> {
    split_head_key(head_key).map_or((None, head_key), |(partition, key)| (Some(partition), key))
}

fn replicated_location(head_key: &[u8]) -> Location<'_> {
    crate::replica::split_head_key(head_key).map_or((None, head_key), |(of, key)| (Some(of.partition), key))
}

fn key_line((partition, key): Location<'_>) -> Value {
    let mut line = json!({});
    if let Some(partition) = partition {
        line["partition"] = json!(partition.0);
    }
    set_text_or_base64(&mut line, "key", key);
    line
}

/// Sets `name` as text, or `name_base64` if the bytes are not UTF-8.
fn set_text_or_base64(line: &mut Value, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => line[name] = json!(text),
        Err(_) => line[format!("{name}_base64")] = json!(BASE64_STANDARD.encode(bytes)),
    }
}
