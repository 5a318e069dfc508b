//! Operations of clients, and the gossip model for nodes without a control plane.

use std::sync::Arc;
use std::time::Duration;

use ringway_ownership::{Admission, Claim};
use ringway_topology::Partition;

use super::{Happening, World};
use crate::network::ProcessIndex;
use crate::node::{Input, place_of};
use crate::router::{Answer, NextStep};
use crate::store::Value;

impl World {
    /// Stops new operations.
    pub(crate) fn stop_workload(&mut self) {
        self.options.operation_gap_max = Duration::ZERO;
    }

    pub(super) fn begin(&mut self, index: ProcessIndex) {
        if self.options.operation_gap_max.is_zero() {
            return;
        }
        let gap = self.rng.time(Duration::ZERO, self.options.operation_gap_max);
        self.after(gap, Happening::Begin(index));
        if self.routers[index - self.options.nodes].down {
            return;
        }
        let partition = Partition(self.rng.below(self.options.partitions as usize) as u32);
        let keys = self.options.keys;
        let value = self.next_value();
        let router = &mut self.routers[index - self.options.nodes];
        let number = router.begin(self.now, &mut self.rng, &mut self.checkers, partition, keys, value);
        if let Some(number) = number {
            self.attempt(index, number);
        }
    }

    /// A value that has not been written before.
    pub(crate) fn next_value(&mut self) -> Value {
        self.values += 1;
        self.values
    }

    /// Sends the next attempt at an operation.
    pub fn attempt(&mut self, index: ProcessIndex, number: u64) {
        let router = &mut self.routers[index - self.options.nodes];
        let attempt = router.attempt(self.now, &mut self.rng, number);
        let Some((to, ask)) = attempt else {
            let next =
                router.retry_without_owner(self.now, &self.options.timeouts, &mut self.checkers, number);
            return self.schedule_retry(index, number, next);
        };
        let timeout = Happening::AttemptTimeout(index, (number, ask.attempt));
        let Some(to) = place_of(&to) else { return self.after(self.options.timeouts.attempt, timeout) };
        let Some((wait, time_limit)) = self.admit(to, &ask) else { return };
        self.after(time_limit, timeout);
        // Requests use connections: they may be lost or late, but are not duplicated.
        if let Some(delay) = self.network.send(&mut self.rng, index, to)[0] {
            self.after(delay + wait, Happening::Node(to, None, Input::Ask(ask)));
        }
    }

    pub(super) fn answered(&mut self, index: ProcessIndex, attempt: (u64, u32), answer: &Answer) {
        self.end_attempt(index, attempt, Some(answer));
        let router = &mut self.routers[index - self.options.nodes];
        let timeouts = &self.options.timeouts;
        let next = router.answered(self.now, &mut self.rng, timeouts, &mut self.checkers, attempt, answer);
        if matches!(answer, Answer::Refused(Admission::Misdirected(_))) {
            self.tally.count("misdirected");
        }
        self.trace(|_| format!("router {index} receives the reply to operation {}: {answer:?}", attempt.0));
        self.drive_router(index);
        self.schedule_retry(index, attempt.0, next);
    }

    pub(super) fn schedule_retry(&mut self, index: ProcessIndex, number: u64, next: NextStep) {
        if let NextStep::Again(delay) = next {
            self.after(delay, Happening::Attempt(index, number));
        }
    }

    /// A random node sends all claims that it knows to another random node or router.
    pub(super) fn gossip(&mut self) {
        let gap = self.rng.time(Duration::ZERO, self.options.gossip_gap_max);
        self.after(gap, Happening::Gossip);
        let from = self.rng.below(self.nodes.len());
        let to = self.rng.below(self.nodes.len() + self.routers.len());
        if from == to || !self.nodes[from].is_awake() {
            return;
        }
        let claims: Vec<Arc<Claim>> = self.nodes[from].known_claims.values().cloned().collect();
        for claim in claims {
            let Some(delay) = self.network.send(&mut self.rng, from, to)[0] else { continue };
            let happening = if to < self.nodes.len() {
                Happening::Node(to, None, Input::Claim(claim))
            } else {
                Happening::Learn(to, claim)
            };
            self.after(delay, happening);
        }
    }
}
