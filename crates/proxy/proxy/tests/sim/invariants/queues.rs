//! Invariants 9 and 10: a backend has at most `queue.open_max` requests from one proxy, and waiting keys take turns.

use std::collections::BTreeSet;
use std::ops::Range;

use ringway_proxy::Reason;

use super::Checker;
use super::Invariant::{Fairness, QueueLimit};
use crate::history::{Head, Record};
use crate::plan::{BackendId, KEYS, Millis, Operation, Routing};

impl Checker<'_> {
    pub(super) fn check_queue_limit(&mut self, record: &Record) {
        let Some((queue, (backend, time))) = self.setup.queue.zip(self.surely_open(record)) else { return };
        let others = self.rivals(record).filter_map(|other| self.surely_open(other));
        let open = others.filter(|(at, other)| *at == backend && other.contains(&time.start)).count();
        if open >= queue.open_max as usize {
            self.blame(QueueLimit, record, &format!("joins {open} open requests at backend {backend}"), &[]);
        }
    }

    /// While a request waits, each other key gets one turn for each request of its line.
    pub(super) fn check_turns(&mut self, record: &Record) {
        let queue = self.setup.queue.filter(|_| self.setup.routing != Routing::Sticky);
        let Some((queue, home)) = queue.zip(self.home(record)) else { return };
        let (key, slack) = (record.request.key, self.history.slack);
        let arrived = record.began + record.request.upload_pause + slack;
        let left = record.sends.first().map_or(record.responded.min(record.ended), |send| send.queued_at);
        if self.history.faults_between(0, left).next().is_some() {
            return;
        }
        let is_meanwhile = |at: Millis| arrived < at && at + slack < left;
        let mut turns = [0; KEYS];
        for other in self.rivals(record) {
            let sends = other.sends.iter().filter(|it| it.link.backend == home && is_meanwhile(it.queued_at));
            turns[other.request.key] += sends.count().min(1);
        }
        let ahead = self.rivals(record).filter(|it| it.request.key == key && it.began <= arrived).count();
        // Requests that had their places already may still have been dialling.
        let turns_max = ahead + 1 + if slack > 0 { queue.open_max as usize } else { 0 };
        if turns.iter().any(|count| *count > turns_max) {
            self.blame(
                Fairness,
                record,
                &format!("waits for {turns:?} turns behind {ahead} of its key"),
                &[],
            );
        }
    }

    /// A queue refuses only a request whose time is over, or whose line can be the longest one of a full queue.
    pub(super) fn check_refusal(&mut self, record: &Record) {
        let Some((queue, Head::Proxy(reason))) = self.setup.queue.zip(record.head) else { return };
        let line = || 1 + self.rivals(record).filter(|it| it.request.key == record.request.key).count();
        let is_due = match reason {
            Reason::QueueTimeout => {
                let own = if let Operation::Call { deadline, .. } = record.request.operation {
                    deadline
                } else {
                    Millis::MAX
                };
                record.responded - record.began
                    >= (queue.time.as_millis() as Millis).min(self.setup.total_timeout.min(own) / 2)
            }
            Reason::QueueFull => {
                self.rivals(record).count() >= (queue.open_max + queue.waiting_max) as usize
                    && (line() * KEYS > queue.waiting_max as usize
                        || matches!(self.setup.routing, Routing::Sticky | Routing::Keyless))
            }
            _ => true,
        };
        if !is_due {
            self.blame(Fairness, record, &format!("gets `{reason}` too early"), &[]);
        }
    }

    /// Whether the request may have waited in a queue.
    pub(super) fn may_be_queued(&self, record: &Record) -> bool {
        self.setup.queue.is_some_and(|queue| self.rivals(record).count() >= queue.open_max as usize)
    }

    /// The other requests that may have been open at the same proxy.
    fn rivals(&self, record: &Record) -> impl Iterator<Item = &Record> {
        let proxy = |it: &Record| self.setup.proxy_of(it.request.worker);
        let neighbours: BTreeSet<_> = self.neighbours(record).map(|other| other.id).collect();
        let overlaps = move |other: &Record| {
            let last_send = other.sends.last().filter(|_| !other.has_succeeded());
            let has_kept_place = last_send
                .is_some_and(|it| it.at <= record.ended && record.began <= it.at + self.setup.head_timeout);
            has_kept_place || neighbours.contains(&other.id)
        };
        self.history
            .records
            .iter()
            .filter(move |other| other.id != record.id && proxy(other) == proxy(record) && overlaps(other))
    }

    /// The backend that has served a request, and a time in which the proxy has waited for that response.
    fn surely_open(&self, record: &Record) -> Option<(BackendId, Range<Millis>)> {
        let time = record.sends.last()?.at..record.responded.saturating_sub(self.history.slack);
        record.served_by().zip((!time.is_empty()).then_some(time))
    }
}
