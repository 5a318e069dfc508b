//! Keeps log entries that this node cannot read away from the store, which could not apply them.
//!
//! Entries of peers are checked when they arrive, before they are stored or acknowledged. The log of an older version
//! may contain unreadable entries all the same, because that version checked entries only when it applied them. Then
//! this node applies nothing more in the partition of such an entry, and serves its other partitions.

use ringway_ownership::{Entry, Message, Op, Recovered};
use ringway_topology::Partition;

use crate::peer::refusal::PeerRefusal;
use crate::replica::{DecodeError, WriteOp};

/// Refuses messages with an entry that the store could not apply.
pub(crate) fn check_entries(messages: &[Message]) -> Result<(), PeerRefusal> {
    for message in messages {
        let (partition, entries) = match message {
            Message::Append { claim, entries, .. } => (claim.partition, entries),
            Message::Fetched { partition, entries: Some((_, entries)), .. } => (*partition, entries),
            _ => continue,
        };
        for entry in entries {
            check(entry).map_err(|why| {
                let seq = entry.position.seq;
                PeerRefusal::Malformed(format!("entry {seq} of partition {partition}: {why}"))
            })?;
        }
    }
    Ok(())
}

/// The first entry of each partition that is not applied yet and that the store cannot read. Logs each.
pub(super) fn find_unreadable(recovered: &Recovered) -> Vec<(Partition, u64)> {
    let mut found = Vec::new();
    for partition in &recovered.partitions {
        let unapplied = partition.log.iter().filter(|entry| entry.position.seq > partition.applied.seq);
        let unreadable = unapplied.filter_map(|entry| Some((entry, check(entry).err()?))).next();
        if let Some((entry, why)) = unreadable {
            log_unreadable(partition.partition, entry, why);
            found.push((partition.partition, entry.position.seq));
        }
    }
    found
}

fn check(entry: &Entry) -> Result<(), DecodeError> {
    match &entry.op {
        Op::Empty => Ok(()),
        Op::Write { payload, .. } => WriteOp::check(payload),
    }
}

fn log_unreadable(partition: Partition, entry: &Entry, why: DecodeError) {
    tracing::error!(
        %partition, entry = entry.position.seq, bytes = entry.bytes(), %why,
        "this node cannot read an entry in the log of a partition: it serves its other partitions only. If a newer \
         version wrote the entry, run that version here. Otherwise delete the value at the node that accepted it, and \
         then start this node with an empty data_dir"
    );
}
