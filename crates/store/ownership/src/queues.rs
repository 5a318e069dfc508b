//! The background work of a primary that waits for its turn, and the order of the turns.

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_topology::Partition;

use crate::node::Node;
use crate::timers::Timer;

/// Moves whose copies are complete end together, this often. They then share fsyncs, gossip messages and maps.
const FENCE_PERIOD: Duration = Duration::from_millis(100);

/// The led partitions that wait, by what they wait for.
#[derive(Debug, Default)]
pub(crate) struct WorkQueues {
    /// For a copy to an owner that lags.
    pub(crate) catch_ups: BTreeSet<Partition>,
    /// For the start of a move that only reorders the owners.
    pub(crate) reorder_moves: BTreeSet<Partition>,
    /// For the start of a move with joiners.
    pub(crate) copy_moves: BTreeSet<Partition>,
    /// For the fence of a move whose joiners have their copies.
    pub(crate) fences: BTreeSet<Partition>,
    next_fences_at: Duration,
}

/// Work whose turn has come.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    CatchUp,
    Move,
}

impl Node {
    /// Lets a move whose joiners have their copies wait for the next batch of fences.
    pub(crate) fn queue_fence(&mut self, partition: Partition) {
        let is_new = self.queues.fences.insert(partition);
        if is_new {
            self.timers.set_by(Timer::Moves, self.now);
        }
    }

    /// Takes the moves that may fence their partitions now.
    pub(crate) fn next_fences(&mut self) -> Vec<Partition> {
        let fences_max = self.timing().fences_max;
        let room = fences_max.saturating_sub(self.fenced.len());
        if room == 0 || self.queues.fences.is_empty() {
            return Vec::new();
        }
        if self.now < self.queues.next_fences_at && self.queues.fences.len() < fences_max / 2 {
            self.timers.set_by(Timer::Moves, self.queues.next_fences_at);
            return Vec::new();
        }
        self.queues.next_fences_at = self.now + FENCE_PERIOD;
        std::iter::from_fn(|| self.queues.fences.pop_first()).take(room).collect()
    }

    /// Takes the next work that has capacity and that the pace allows. Work that restores copies comes first.
    pub(crate) fn next_work(&mut self) -> Option<(Work, Partition)> {
        let may_copy = self.copy_slots.has_capacity();
        let may_fence = self.fenced.len() < self.timing().fences_max;
        // A handover serves the requests of a node that stops or is impaired.
        let is_paced = !self.desired.stopping && !self.is_impaired();
        let WorkQueues { catch_ups, reorder_moves, copy_moves, .. } = &mut self.queues;
        let (work, queue) = if may_copy && !catch_ups.is_empty() {
            (Work::CatchUp, catch_ups)
        } else if may_fence && !reorder_moves.is_empty() {
            (Work::Move, reorder_moves)
        } else if may_copy && !copy_moves.is_empty() {
            (Work::Move, copy_moves)
        } else {
            return None;
        };
        if is_paced && let Some(until) = self.pace.delay(self.now) {
            self.timers.set_by(Timer::Moves, until);
            return None;
        }
        Some((work, queue.pop_first()?))
    }
}
