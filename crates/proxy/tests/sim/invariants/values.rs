//! Invariant 5: with `misses` or a move, acknowledged values stay readable, and deleted values stay deleted.

use super::Checker;
use super::Exception::{ConnectionLimit, CrossedDelete, FailingFormerOwner, MissedList, UnfinishedWrite};
use super::Invariant::NoLoss;
use super::service::FORMER_OWNER_WAIT;
use crate::history::{Event, Head, NEVER, Record};
use crate::plan::{EJECTION_MAX, KEYS, Millis, Operation, REPLAY_BYTES, Routing};

impl Checker<'_> {
    /// A read returns the result of a write that no acknowledged write has followed.
    pub(super) fn check_read(&mut self, read: &Record) {
        let Some(Head::Backend { status: 200 | 404, value, .. }) = read.head else { return };
        if read.request.operation != Operation::Get
            || !matches!(self.setup.routing, Routing::Misses | Routing::Table)
        {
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
        if self.setup.routing == Routing::Table {
            return self.blame(NoLoss, read, &text, &[]);
        }
        let is_disturbed = |write: &&Record| self.may_miss_backend(write, write.began);
        // Only a read skips an ejected backend.
        let is_read_disturbed = self.may_miss_backend(read, read.began.saturating_sub(EJECTION_MAX));
        let exceptions = [
            (FailingFormerOwner, is_read_disturbed || current().any(is_disturbed)),
            (UnfinishedWrite, current().any(|write| write.served_by().is_none())),
            (
                CrossedDelete,
                value.is_none() && current().any(|write| self.has_unrepaired_delete(write, read)),
            ),
            (MissedList, self.has_missed_list(read.began)),
            (ConnectionLimit, self.is_crowded(read) && read.responded >= read.began + FORMER_OWNER_WAIT),
        ];
        self.blame(NoLoss, read, &text, &exceptions);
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

    /// Whether a backend may have failed or been too slow, from `since` until the request's end.
    pub(super) fn may_miss_backend(&self, record: &Record, since: Millis) -> bool {
        let mut records = self.history.records.iter();
        self.history.faults_between(since, record.ended).next().is_some()
            || records
                .any(|other| other.began <= record.ended && since <= other.ended && !self.has_time(other, 0))
    }

    /// Whether a `PUT` has deleted a value at the key's new owner, and cannot have written its own there before the read.
    fn has_unrepaired_delete(&self, write: &Record, read: &Record) -> bool {
        let changes =
            Vec::from_iter(self.history.list_changes().filter(|at| (write.began..=write.ended).contains(at)));
        let owner_after =
            |at: &Millis| self.setup.owners(write.request.key, &self.history.list_before(at + 1))[0];
        let owners = Vec::from_iter(changes.iter().map(owner_after));
        write.sends.iter().any(|send| send.is_delete && owners.contains(&send.link.backend))
            && (read.began <= write.responded || write.request.bytes > REPLAY_BYTES)
    }

    /// Whether a proxy had no request under one of the lists before `end`.
    fn has_missed_list(&self, end: Millis) -> bool {
        let changes = Vec::from_iter(self.history.list_changes().filter(|at| *at <= end));
        let has_request = |proxy, times: &[Millis]| {
            let mut records =
                self.history.records.iter().filter(|it| self.setup.proxy_of(it.request.worker) == proxy);
            records.any(|it| times[0] < it.began && it.sends.first().is_some_and(|send| send.at < times[1]))
        };
        changes.windows(2).any(|times| (0..self.setup.proxies).any(|proxy| !has_request(proxy, times)))
    }
}

/// The time after which a write has no further effect.
fn settled_at(write: &Record) -> Millis {
    let responded = if write.responded == NEVER { write.ended } else { write.responded };
    write.applied.iter().copied().fold(responded, Millis::max)
}
