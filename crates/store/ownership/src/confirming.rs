//! Confirmed reads: a majority of the owners confirms each read, so these reads do not depend on clocks.
//!
//! A read at the primary of epoch e is confirmed when a majority of the owners, the primary included, confirms it.
//! Each other owner confirms the read by answering a lease request that was sent after the read arrived, without
//! excluding e.
//!
//! This proves that no write was acknowledged at a later epoch before the read arrived. A later epoch needs a
//! majority of the owners of e that have sealed e, and the two majorities share an owner. If that owner had sealed e
//! before the read arrived, its answer would exclude e.

use std::collections::VecDeque;
use std::time::Duration;

use ringway_topology::{Epoch, Partition};

use crate::engine::Ownership;
use crate::request::{Admission, Token};
use crate::timers::Timer;

/// Shortest time between two lease requests on behalf of reads. Reads that arrive in between share the next request.
const REQUEST_GAP: Duration = Duration::from_millis(2);

/// The maximum number of reads that wait for a majority at once. Each lease grant is checked against all of them.
const READS_WAITING_MAX: usize = 8_192;

/// The reads that wait for a majority, and the outcomes to report.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    waiting: VecDeque<WaitingRead>,
    finished: VecDeque<(Token, Admission)>,
    /// The time stamp of the last lease request. Every request has a different one.
    pub(crate) asked_at: Duration,
}

#[derive(Debug)]
struct WaitingRead {
    token: Token,
    partition: Partition,
    epoch: Epoch,
    /// Only answers to requests with this time stamp or a later one count.
    since: Duration,
}

impl Confirmations {
    /// The time stamp for the next lease request: later than that of every request before.
    pub(crate) fn next_request_time(&self, now: Duration) -> Duration {
        now.max(self.asked_at + Duration::from_nanos(1))
    }
}

impl Ownership {
    /// Whether this node leads the partition at `epoch`, as far as it knows: the condition for [`Self::confirm_read`].
    ///
    /// *Cost*: an ordered lookup.
    #[must_use]
    pub fn admit_confirmed_read(&self, partition: Partition, epoch: Epoch) -> Admission {
        self.replica(partition).map_or(Admission::Behind, |replica| replica.admit(self.node(), epoch))
    }

    /// Starts the confirmation of a read. The shell first checks that [`Self::admit_confirmed_read`] returns
    /// [`Admission::Serve`], then reads the value, then calls this. [`Self::poll_confirmed`] returns the outcome
    /// exactly once.
    pub fn confirm_read(&mut self, now: Duration, partition: Partition, epoch: Epoch, token: Token) {
        self.begin(now);
        let since = self.node().confirmations.next_request_time(self.node().now);
        let read = WaitingRead { token, partition, epoch, since };
        let outcome = self.outcome_of(&read);
        let node = self.node_mut();
        let confirmations = &mut node.confirmations;
        match outcome {
            Some(outcome) => confirmations.finished.push_back((token, outcome)),
            None if confirmations.waiting.len() >= READS_WAITING_MAX => {
                confirmations.finished.push_back((token, Admission::Busy));
            }
            None => {
                confirmations.waiting.push_back(read);
                node.timers.set_by(Timer::RequestLeases, node.now.max(confirmations.asked_at + REQUEST_GAP));
            }
        }
    }

    /// The next read with a known outcome: [`Admission::Serve`] when a majority has confirmed the read.
    pub fn poll_confirmed(&mut self) -> Option<(Token, Admission)> {
        self.node_mut().confirmations.finished.pop_front()
    }

    /// Finishes the reads that are confirmed, those that this node can no longer serve, and those that have waited for
    /// the duration of a lease.
    pub(crate) fn review_reads(&mut self) {
        let waiting = std::mem::take(&mut self.node_mut().confirmations.waiting);
        for read in waiting {
            let outcome = self.outcome_of(&read);
            let confirmations = &mut self.node_mut().confirmations;
            match outcome {
                Some(outcome) => confirmations.finished.push_back((read.token, outcome)),
                None => confirmations.waiting.push_back(read),
            }
        }
    }

    fn outcome_of(&self, read: &WaitingRead) -> Option<Admission> {
        let WaitingRead { partition, epoch, since, .. } = *read;
        let node = self.node();
        let claim = match self.admit_confirmed_read(partition, epoch) {
            Admission::Serve => self.claim(partition)?,
            refusal => return Some(refusal),
        };
        if node.leases.is_confirmed(node.me(), claim, since) {
            return Some(Admission::Serve);
        }
        let is_overdue = since + node.timing().lease <= node.now;
        is_overdue.then(|| Admission::Wait(Some(claim.clone())))
    }
}
