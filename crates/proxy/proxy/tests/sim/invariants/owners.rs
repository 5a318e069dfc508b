//! Invariant 14, and 7 for backends with their own values: all proxies together behave like one backend.

use super::Checker;
use super::Invariant::{OneCopy, Recovery};
use crate::history::{Head, Record};
use crate::plan::{Millis, Operation, RequestId};

impl Checker<'_> {
    /// A read returns the result of a write that no acknowledged write has followed.
    pub(super) fn check_one_copy(&mut self, read: &Record) {
        let Some(value) = value_seen_by(read) else { return };
        let is_relevant = |write: &&Record| {
            matches!(write.request.operation, Operation::Put | Operation::Delete)
                && write.request.key == read.request.key
                && write.id != read.id
        };
        let writes = Vec::from_iter(self.history.records.iter().filter(is_relevant));
        let acknowledged = writes.iter().filter(|it| it.served_by().is_some() && it.responded < read.began);
        let newest = acknowledged.max_by_key(|write| write.began);
        let explains_value = |write: &&Record| {
            let has_arrived = write.applied.first().is_some_and(|at| *at <= read.responded);
            let may_be_newest = newest.is_none_or(|newest| settled_at(write) >= newest.began);
            result_of(write) == value && has_arrived && may_be_newest
        };
        if (newest.is_none() && value.is_none()) || writes.iter().any(explains_value) {
            return;
        }
        let newest = newest.map(|write| write.id);
        let text = match value {
            Some(value) => format!("reads the value {value} after the acknowledged write {newest:?}"),
            None => format!("gets 404 after the acknowledged write {newest:?}"),
        };
        self.blame(OneCopy, read, &text, &[]);
    }

    /// The calm phase reads every key at every proxy, so a lost write cannot hide behind errors.
    pub(super) fn check_calm_read(&mut self, read: &Record) {
        if read.request.is_calm && !read.has_succeeded() {
            self.blame(Recovery, read, &format!("fails with {:?}, {:?}", read.head, read.outcome), &[]);
        }
    }
}

/// The content of the key that a response shows. The inner `None` is a 404.
fn value_seen_by(record: &Record) -> Option<Option<RequestId>> {
    let Some(Head::Backend { status, value, .. }) = record.head else { return None };
    match (record.request.operation, status) {
        (Operation::Get, 200 | 404) => Some(value),
        // A repeated `DELETE` can get 404 because of its own first copy.
        (Operation::Delete, 404) if !record.has_effect => Some(None),
        _ => None,
    }
}

fn result_of(write: &Record) -> Option<RequestId> {
    (write.request.operation == Operation::Put).then_some(write.id)
}

/// The time after which a write must have no effect. A write without an acknowledgement may take effect at any time.
fn settled_at(write: &Record) -> Millis {
    if write.served_by().is_some() { write.responded } else { write.applied.last().copied().unwrap_or(0) }
}
