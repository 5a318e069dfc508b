//! The fourteen invariants. They judge a history, and know nothing of the proxy's inner state.
//!
//! `requests` has invariants 1 to 4, `values` has 5, `service` has 6 and 7, `bounds` has 8, and `queues` 9 and 10.
//! `store` has 11 and 12, and 6 and 7 for storage nodes. `verdicts` has 13.
//! `owners` has 14, and 7 for backends with their own values.

mod bounds;
mod owners;
mod queues;
mod requests;
mod service;
mod store;
mod values;
mod verdicts;

use std::collections::BTreeSet;
use std::fmt;

use crate::history::{History, NEVER, Record};
use crate::plan::{Millis, Routing, Setup};

/// Number of events that a report shows before its violation.
const SHOWN_EVENTS: usize = 80;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Invariant {
    End = 1,
    Integrity,
    AtMostOnce,
    NoLateSend,
    NoLoss,
    Isolation,
    Recovery,
    Bounds,
    QueueLimit,
    Fairness,
    Linearizability,
    Persistence,
    OneVerdict,
    OneCopy,
}

/// The known cases in which an invariant does not hold. docs/reference/limits.md has a line for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exception {
    UploadInProgress,
    InterruptedRead,
    CloseBehindUnreadBody,
    SharedConnection,
    ConnectionLimit,
    QueuedRequest,
    StaleConnection,
}

#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) violations: Vec<Violation>,
    /// The exceptions without which the run would have a violation.
    pub(crate) exceptions: BTreeSet<Exception>,
}

pub(crate) struct Violation {
    pub(crate) invariant: Invariant,
    at: Millis,
    text: String,
}

pub(crate) fn check(history: &History) -> Findings {
    let mut checker = Checker { history, setup: history.plan.setup, findings: Findings::default() };
    for panic in &history.panics {
        checker.violate(Invariant::End, NEVER, format!("a task {panic}"));
    }
    for record in &history.records {
        checker.check_end(record);
        checker.check_integrity(record);
        checker.check_at_most_once(record);
        checker.check_sends(record);
        if checker.setup.routing == Routing::Store {
            checker.check_store_service(record);
            checker.check_persistence(record);
            continue;
        }
        if checker.setup.routing == Routing::Owner {
            checker.check_one_copy(record);
            checker.check_calm_read(record);
            continue;
        }
        checker.check_read(record);
        checker.check_service(record);
        checker.check_placement(record);
        checker.check_failover(record);
        checker.check_return(record);
        checker.check_room(record);
        checker.check_retries(record);
        checker.check_queue_limit(record);
        checker.check_turns(record);
        checker.check_refusal(record);
    }
    checker.check_arrivals();
    checker.check_moves();
    checker.check_linearizability();
    // A killed process leaves its counters unfinished, and each new process has new limits.
    if checker.setup.routing != Routing::Owner {
        checker.check_sockets();
        checker.check_holds();
        checker.check_metrics();
    }
    checker.findings
}

struct Checker<'h> {
    history: &'h History,
    setup: Setup,
    findings: Findings,
}

impl Checker<'_> {
    fn violate(&mut self, invariant: Invariant, at: Millis, text: String) {
        self.findings.violations.push(Violation { invariant, at, text });
    }

    /// Reports a request, unless one of the exceptions applies.
    fn blame(&mut self, invariant: Invariant, record: &Record, text: &str, exceptions: &[(Exception, bool)]) {
        if let Some((exception, _)) = exceptions.iter().find(|(_, applies)| *applies) {
            self.findings.exceptions.insert(*exception);
        } else {
            let times = record.sends.iter().map(|send| send.at).chain(record.applied.iter().copied());
            let text = format!("request {} ({:?}) {text}", record.id, record.request.operation);
            self.violate(invariant, times.fold(record.ended, Millis::max), text);
        }
    }
}

impl Violation {
    /// The setup, and the last events before the violation.
    pub(crate) fn context(&self, history: &History) -> String {
        let end = history.events.partition_point(|(at, _)| *at <= self.at);
        format!("{:?}\n{}", history.plan.setup, history.show(end.saturating_sub(SHOWN_EVENTS)..end))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invariant {} ({:?}): {}", self.invariant as u8, self.invariant, self.text)
    }
}
