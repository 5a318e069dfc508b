//! Invariants 11 and 12, and 6 and 7 for storage nodes: what clients read, and when the proxy may give up.

use ringway_linearizability::{Action, Content, KeyState, Op, UNANSWERED};
use ringway_proxy::Reason;

use super::Checker;
use super::Invariant::{Isolation, Linearizability, Persistence, Recovery};
use crate::faults::{Change, Fault, FaultKind, Listing, Takeover};
use crate::history::{Event, Head, NEVER, Outcome, Record};
use crate::plan::{BackendId, Conduct, KEYS, Millis, Operation, RequestId, Routing, STORE_HOLD_TIME, Setup};

/// A request succeeds if its partition has a known primary this long after the request began.
const HIDDEN_OUTAGE_MAX: Millis = STORE_HOLD_TIME / 2;
/// Admission refuses nothing below this number of open requests.
const OVERLOAD_REQUESTS_MIN: usize = 16;

impl Checker<'_> {
    /// The writes and the primary reads of each key have one order, which respects real time.
    pub(super) fn check_linearizability(&mut self) {
        if self.setup.routing != Routing::Store {
            return;
        }
        for key in 0..KEYS {
            let records = self.history.records.iter().filter(|record| record.request.key == key);
            let mut operations = Vec::from_iter(records.filter_map(operation_of));
            let mut result = KeyState::holding(Content::Absent).judge(&operations, false);
            if result.undecided && result.offences.is_empty() {
                // Deletes need a search, which hundreds of open writes exhaust. The values alone need none.
                operations.retain(|it| !matches!(it.action, Action::Delete | Action::Read(Content::Absent)));
                result = KeyState::holding(Content::Absent).judge(&operations, false);
            }
            if let Some(offence) = result.offences.first() {
                self.violate(Linearizability, NEVER, format!("key {key}: {offence}"));
            } else if result.undecided {
                self.violate(Linearizability, NEVER, format!("key {key}: the check has given up"));
            }
        }
    }

    /// The proxy repeats a write with an unknown outcome for as long as it may hold the write.
    pub(super) fn check_persistence(&mut self, record: &Record) {
        let earliest_end = record.began + STORE_HOLD_TIME.min(self.setup.total_timeout);
        if record.head == Some(Head::Proxy(Reason::OutcomeUnknown))
            && record.responded < earliest_end
            && !self.may_not_wait(record)
        {
            let text = format!("is given up with an unknown outcome before {earliest_end}");
            self.blame(Persistence, record, &text, &[]);
        }
    }

    /// With the default timeouts, takeovers, late maps and one fault cost only time.
    pub(super) fn check_store_service(&mut self, record: &Record) {
        let has_default_timeouts = self.setup.head_timeout == Setup::default().head_timeout;
        let is_excused = record.outcome == Outcome::Left
            || self.may_not_wait(record)
            || self.is_refused_in_overload(record);
        if record.has_succeeded() || is_excused || !has_default_timeouts {
            return;
        }
        let must_succeed = match Vec::from_iter(self.history.faults_between(record.began, record.ended))[..] {
            [] => true,
            [fault] => self.is_hidden(fault, record),
            _ => false,
        };
        if must_succeed {
            let invariant = if record.request.is_calm { Recovery } else { Isolation };
            self.blame(
                invariant,
                record,
                &format!("fails with {:?}, {:?}", record.head, record.outcome),
                &[],
            );
        }
    }

    /// Whether the proxy must hide this fault from the request's client.
    fn is_hidden(&self, fault: &Fault, record: &Record) -> bool {
        let due = record.began + HIDDEN_OUTAGE_MAX;
        let has_begun_response = record.served_by().is_some();
        match fault.kind {
            _ if has_begun_response => false,
            FaultKind::Errors | FaultKind::Truncate => false,
            // Such a read takes no detour, and its retries need the budget.
            _ if record.request.operation == Operation::GetAny => false,
            kind if kind.separates_peers() => {
                fault.forgotten_at() <= due || !self.may_be_primary(fault.backend, record, due)
            }
            // A detour passes all other faults.
            _ => self.has_no_other_dead_node(fault.backend, record),
        }
    }

    /// Whether a node is the primary of the request's key, in truth or in a map, between `since` and the request's end.
    fn may_be_primary(&self, node: BackendId, record: &Record, since: Millis) -> bool {
        let key = record.request.key;
        let mut primaries = vec![key % self.setup.backends];
        for (at, change) in self.history.changes.iter().filter(|(at, _)| *at <= record.ended) {
            if let Change::Takeover(takeover @ Takeover { primary, .. }) = *change
                && takeover.key == key
            {
                if at + takeover.length() <= since {
                    primaries.clear();
                }
                primaries.push(primary);
            }
        }
        primaries.contains(&node)
    }

    /// A node that looks dead forwards no request.
    fn has_no_other_dead_node(&self, node: BackendId, record: &Record) -> bool {
        let changes = self.history.list_changes().filter(|at| (record.began..=record.ended).contains(at));
        changes.chain([record.ended]).all(|at| {
            let list = self.history.list_before(at);
            list.iter().enumerate().all(|(other, listing)| other == node || *listing == Listing::Active)
        })
    }

    /// Whether the request may have found no place in the hold, or its client counts as gone.
    fn may_not_wait(&self, record: &Record) -> bool {
        record.request.conduct == Conduct::HalfCloses
            || self.neighbours(record).count() > self.setup.held_requests_max / 2
    }

    fn is_refused_in_overload(&self, record: &Record) -> bool {
        let is_busy = |(_, event): &(Millis, Event)| match *event {
            Event::NodeResponded { id, status, .. } => id == record.id && status == 503,
            _ => false,
        };
        let is_refused = match record.head {
            Some(Head::Proxy(reason)) => reason == Reason::NodeOverloaded,
            Some(Head::Backend { status: 503, .. }) => self.history.events.iter().any(is_busy),
            _ => false,
        };
        is_refused && self.neighbours(record).count() > OVERLOAD_REQUESTS_MIN
    }
}

/// A request as its client has seen it. `None`: it says nothing about the value.
fn operation_of(record: &Record) -> Option<Op> {
    // The checker counts values from 1, and times in nanoseconds from 1.
    let number = |id: RequestId| id as u32 + 1;
    let invoked = record.began * 1_000_000 + 1;
    let answered = if record.served_by().is_some() { record.responded * 1_000_000 + 2 } else { UNANSWERED };
    let (status, value) = match record.head {
        Some(Head::Backend { status, value, .. }) => (Some(status), value),
        Some(Head::Proxy(reason)) => (Some(reason.status()), None),
        None => (None, None),
    };
    let action = match (record.request.operation, status) {
        (Operation::Get, Some(200)) => Action::Read(Content::Value(number(value?))),
        (Operation::Get | Operation::Delete, Some(404)) => Action::Read(Content::Absent),
        (Operation::Put, Some(503)) => Action::Refused(number(record.id)),
        (Operation::Put, _) => Action::Write { value: number(record.id), expects: None },
        (Operation::Delete, Some(503)) => return None,
        (Operation::Delete, _) => Action::Delete,
        _ => return None,
    };
    Some(Op { action, invoked, answered })
}
