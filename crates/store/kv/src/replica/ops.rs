//! Encoding of a group's changes for the write-ahead log.
//!
//! A version comes first. Each change then has its kind, its partition and its fields, with records encoded as in the
//! tables. Only a ballot round has no partition, because it belongs to the whole store. Tickets are left out, because
//! no caller waits after a restart. For applied entries, only the seq of the last one is encoded, because the
//! partition's log holds the entries.

use std::sync::Arc;

use ringway_codec::put_long;
use ringway_node::ownership::{Acceptor, Entry, Position};
use ringway_topology::Partition;

use super::record::{
    PartitionState, RecordDefect, decode_acceptor, decode_entry, encode_acceptor, encode_entry, position,
    put_position, put_u64,
};
use crate::record::RecordDecoder;

/// Version of the encoding.
const VERSION: u8 = 1;

const ACCEPTOR: u8 = 1;
const ROUND: u8 = 2;
const LOG: u8 = 3;
const APPLY: u8 = 4;
const TRIM: u8 = 5;
const ADOPT: u8 = 6;
const DROP: u8 = 7;

/// A change as read from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LoggedChange {
    Acceptor {
        partition: Partition,
        state: Acceptor,
    },
    Round(u64),
    Log {
        partition: Partition,
        keep_through: u64,
        entries: Vec<Arc<Entry>>,
    },
    /// Applies the entries of the partition's log after the last applied one, up to `through`.
    Apply {
        partition: Partition,
        through: u64,
    },
    Trim {
        partition: Partition,
        through: Position,
    },
    /// Makes a staged copy the partition's data. The rows of the copy are durable in the engine.
    Adopt {
        partition: Partition,
        copy: PartitionState,
    },
    Drop {
        partition: Partition,
    },
}

/// The encoded changes of a group.
#[derive(Debug)]
pub(super) struct WalPayload(Vec<u8>);

impl Default for WalPayload {
    fn default() -> Self {
        Self(vec![VERSION])
    }
}

impl WalPayload {
    /// Whether there is no change.
    pub(super) fn is_empty(&self) -> bool {
        self.0.len() == 1
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Appends the changes of `other`.
    pub(super) fn append(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0[1..]);
    }

    pub(super) fn acceptor(&mut self, partition: Partition, state: &Acceptor) {
        self.begin_change(ACCEPTOR, partition);
        put_long(&mut self.0, &encode_acceptor(partition, state));
    }

    pub(super) fn round(&mut self, round: u64) {
        self.0.push(ROUND);
        put_u64(&mut self.0, round);
    }

    pub(super) fn log(&mut self, partition: Partition, keep_through: u64, entries: &[Arc<Entry>]) {
        self.begin_change(LOG, partition);
        put_u64(&mut self.0, keep_through);
        self.0.extend_from_slice(&(entries.len() as u32).to_le_bytes());
        for entry in entries {
            put_long(&mut self.0, &encode_entry(entry));
        }
    }

    pub(super) fn apply(&mut self, partition: Partition, through: u64) {
        self.begin_change(APPLY, partition);
        put_u64(&mut self.0, through);
    }

    pub(super) fn trim(&mut self, partition: Partition, through: Position) {
        self.begin_change(TRIM, partition);
        put_position(&mut self.0, through);
    }

    pub(super) fn adopt(&mut self, partition: Partition, copy: &PartitionState) {
        self.begin_change(ADOPT, partition);
        put_long(&mut self.0, &copy.encode(partition));
    }

    pub(super) fn drop_data(&mut self, partition: Partition) {
        self.begin_change(DROP, partition);
    }

    fn begin_change(&mut self, kind: u8, partition: Partition) {
        self.0.push(kind);
        self.0.extend_from_slice(&partition.0.to_le_bytes());
    }
}

/// Decodes the changes of a [`WalPayload`].
pub(super) fn read_changes(bytes: &[u8]) -> Result<Vec<LoggedChange>, RecordDefect> {
    let mut fields = RecordDecoder::new(bytes);
    if fields.u8()? != VERSION {
        return Err("a group of another version");
    }
    let mut changes = Vec::new();
    while !fields.rest.is_empty() {
        changes.push(decode_change(&mut fields)?);
    }
    Ok(changes)
}

fn decode_change(rest: &mut RecordDecoder<'_>) -> Result<LoggedChange, RecordDefect> {
    let kind = rest.u8()?;
    if kind == ROUND {
        return Ok(LoggedChange::Round(rest.u64()?));
    }
    let partition = Partition(rest.u32()?);
    Ok(match kind {
        ACCEPTOR => {
            LoggedChange::Acceptor { partition, state: decode_acceptor(partition, rest.long(usize::MAX)?)? }
        }
        LOG => LoggedChange::Log { partition, keep_through: rest.u64()?, entries: decode_entries(rest)? },
        APPLY => LoggedChange::Apply { partition, through: rest.u64()? },
        TRIM => LoggedChange::Trim { partition, through: position(rest)? },
        ADOPT => LoggedChange::Adopt {
            partition,
            copy: PartitionState::decode(partition, rest.long(usize::MAX)?)?,
        },
        DROP => LoggedChange::Drop { partition },
        _ => return Err("a change of an unknown kind"),
    })
}

fn decode_entries(rest: &mut RecordDecoder<'_>) -> Result<Vec<Arc<Entry>>, RecordDefect> {
    // No capacity is reserved for a count that may be wrong. Decoding fails at the end of the bytes.
    (0..rest.u32()?).map(|_| Ok(Arc::new(decode_entry(rest.long(usize::MAX)?)?))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::replica::record::tests::{acceptor, entry, position};

    fn any_change() -> impl Strategy<Value = LoggedChange> {
        let partition = || any::<u32>().prop_map(Partition);
        let entries = || vec(entry().prop_map(Arc::new), 0..5);
        prop_oneof![
            any::<u64>().prop_map(LoggedChange::Round),
            acceptor().prop_map(|state| LoggedChange::Acceptor { partition: Partition(7), state }),
            (partition(), any::<u64>(), entries()).prop_map(|(partition, keep_through, entries)| {
                LoggedChange::Log { partition, keep_through, entries }
            }),
            (partition(), any::<u64>())
                .prop_map(|(partition, through)| LoggedChange::Apply { partition, through }),
            (partition(), position())
                .prop_map(|(partition, through)| LoggedChange::Trim { partition, through }),
            (partition(), any::<u64>()).prop_map(|(partition, number)| LoggedChange::Adopt {
                partition,
                copy: PartitionState::new(number)
            }),
            partition().prop_map(|partition| LoggedChange::Drop { partition }),
        ]
    }

    fn put(payload: &mut WalPayload, change: &LoggedChange) {
        match change {
            LoggedChange::Acceptor { partition, state } => payload.acceptor(*partition, state),
            LoggedChange::Round(round) => payload.round(*round),
            LoggedChange::Log { partition, keep_through, entries } => {
                payload.log(*partition, *keep_through, entries)
            }
            LoggedChange::Apply { partition, through } => payload.apply(*partition, *through),
            LoggedChange::Trim { partition, through } => payload.trim(*partition, *through),
            LoggedChange::Adopt { partition, copy } => payload.adopt(*partition, copy),
            LoggedChange::Drop { partition } => payload.drop_data(*partition),
        }
    }

    proptest! {
        #[test]
        fn wal_write_groups_survive_an_encoding_round_trip(changes in vec(any_change(), 0..8), split: usize, cut: usize) {
            let (mut text, mut rest) = (WalPayload::default(), WalPayload::default());
            let (first, second) = changes.split_at(split % (changes.len() + 1));
            first.iter().for_each(|change| put(&mut text, change));
            second.iter().for_each(|change| put(&mut rest, change));
            text.append(&rest);
            prop_assert_eq!(text.is_empty(), changes.is_empty());
            let part = read_changes(&text.bytes()[..cut % text.bytes().len()]);
            // A cut between two changes leaves the first ones. Any other cut is an error.
            prop_assert!(part.is_err() || changes.starts_with(&part.unwrap()));
            prop_assert_eq!(read_changes(text.bytes()), Ok(changes));
        }

        #[test]
        fn arbitrary_wal_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..300)) {
            let mut known = vec![VERSION];
            known.extend_from_slice(&bytes);
            let _ = (read_changes(&bytes), read_changes(&known));
        }
    }

    #[test]
    fn wal_write_group_of_an_unknown_version_is_refused() {
        assert!(read_changes(&[2]).is_err());
        assert!(read_changes(&[]).is_err());
    }
}
