//! Invariant 5: in a move, acknowledged values stay readable, and deleted values stay deleted.

use super::Checker;
use super::Invariant::NoLoss;
use crate::history::{Event, Head, NEVER, Record};
use crate::plan::{KEYS, Millis, Operation, Routing};

impl Checker<'_> {
    /// A read returns the result of a write that no acknowledged write has followed.
    pub(super) fn check_read(&mut self, read: &Record) {
        let Some(Head::Backend { status: 200 | 404, value, .. }) = read.head else { return };
        if read.request.operation != Operation::Get || self.setup.routing != Routing::Table {
            return;
        }
        let writes = Vec::from_iter(self.history.records.iter().filter(|write| {
            matches!(write.request.operation, Operation::Put | Operation::Delete)
                && write.request.key == read.request.key
                && write.began <= read.responded
                && !write.applied.is_empty()
        }));
        let acknowledged =
            writes.iter().filter(|write| write.served_by().is_some() && write.responded < read.began);
        let newest = acknowledged.max_by_key(|write| write.began);
        let current =
            || writes.iter().filter(|write| newest.is_none_or(|newest| settled_at(write) >= newest.began));
        let result = |write: &Record| (write.request.operation == Operation::Put).then_some(write.id);
        if (newest.is_none() && value.is_none()) || current().any(|write| result(write) == value) {
            return;
        }
        let text = format!("reads {value:?} after the acknowledged write {:?}", newest.map(|write| write.id));
        self.blame(NoLoss, read, &text, &[]);
    }

    /// After a move has reported quiet, only the key's new pool applies a write, and only after the hold.
    pub(super) fn check_moves(&mut self) {
        if self.setup.routing != Routing::Table {
            return;
        }
        let (history, mut writable_pool_is_spare) = (self.history, [Some(false); KEYS]);
        for (at, event) in &history.events {
            match *event {
                Event::Quiet { key } => writable_pool_is_spare[key] = None,
                Event::Released { key, is_at_spare } => writable_pool_is_spare[key] = Some(is_at_spare),
                Event::Applied { id, backend, .. } => {
                    let record = &history.records[id];
                    if writable_pool_is_spare[record.request.key] != Some(backend == self.setup.spare()) {
                        self.blame(
                            NoLoss,
                            record,
                            &format!("is applied at {at} by a pool that was reported quiet"),
                            &[],
                        );
                    }
                }
                _ => {}
            }
        }
    }
}

/// The time after which a write has no further effect.
fn settled_at(write: &Record) -> Millis {
    let responded = if write.responded == NEVER { write.ended } else { write.responded };
    write.applied.iter().copied().fold(responded, Millis::max)
}
