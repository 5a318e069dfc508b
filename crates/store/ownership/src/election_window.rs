//! Limits how many elections one node runs at a time, and orders those that wait.
//!
//! A crash leaves thousands of partitions without a primary. If all their elections began together, each reply would wait
//! behind thousands of others, and no partition would be served before the last one. With a window, an election begins
//! when another one ends. So the speed of the nodes sets the pace, and the queues between them stay short.

use std::collections::{BTreeMap, BTreeSet};

use ringway_topology::Partition;

/// The maximum number of elections that one node runs at a time.
pub const ELECTIONS_MAX: usize = 256;

/// An election without a waiting request begins only while fewer than this many run. So a request rarely waits for a slot.
const UNREQUESTED_ELECTIONS_MAX: usize = ELECTIONS_MAX / 2;

/// The same for repeats while elections find no quorum. A node that is cut off in one direction would otherwise send
/// thousands of messages a second to the owners that have to replace it.
const PROBING_ELECTIONS_MAX: usize = 8;

/// The order in which waiting elections get a slot, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// A request waits for the partition.
    Requested,
    /// This node has this rank among the owners. Each owner begins with other partitions, so candidates rarely compete.
    Rank(usize),
    /// The election has had a slot, and has found no quorum.
    Repeat,
}

/// The urgency of a waiting election, and the number of its arrival.
type QueuePosition = (Urgency, u64);

/// The elections of one node. A partition has a slot, waits for one, or neither.
#[derive(Debug, Default)]
pub(crate) struct ElectionWindow {
    running: BTreeSet<Partition>,
    queue: BTreeMap<QueuePosition, Partition>,
    positions: BTreeMap<Partition, QueuePosition>,
    arrivals: u64,
    /// Whether the latest outcome of an election was that it found no quorum.
    pub(crate) lacks_quorum: bool,
}

impl ElectionWindow {
    pub(crate) fn running(&self) -> usize {
        self.running.len()
    }

    pub(crate) fn waiting(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn has_slot(&self, partition: Partition) -> bool {
        self.running.contains(&partition)
    }

    pub(crate) fn is_waiting(&self, partition: Partition) -> bool {
        self.positions.contains_key(&partition)
    }

    /// Gives a slot to the partition if it is its turn, and else queues it. A partition that waits can only move forward.
    pub(crate) fn enter(&mut self, partition: Partition, urgency: Urgency) {
        let keeps_position = self.positions.get(&partition).is_some_and(|(known, _)| *known <= urgency);
        if self.has_slot(partition) || keeps_position {
            return;
        }
        if self.queue.is_empty() && self.has_capacity(urgency) {
            self.running.insert(partition);
            return;
        }
        self.leave(partition);
        self.arrivals += 1;
        self.positions.insert(partition, (urgency, self.arrivals));
        self.queue.insert((urgency, self.arrivals), partition);
    }

    /// Frees the slot of a partition, or its place in the queue.
    pub(crate) fn leave(&mut self, partition: Partition) {
        self.running.remove(&partition);
        if let Some(position) = self.positions.remove(&partition) {
            self.queue.remove(&position);
        }
    }

    /// Gives a free slot to the first partition of the queue.
    pub(crate) fn admit_next(&mut self) -> Option<Partition> {
        let (&(urgency, _), &partition) = self.queue.first_key_value()?;
        if !self.has_capacity(urgency) {
            return None;
        }
        self.leave(partition);
        self.running.insert(partition);
        Some(partition)
    }

    fn has_capacity(&self, urgency: Urgency) -> bool {
        match urgency {
            Urgency::Requested => self.running.len() < ELECTIONS_MAX,
            Urgency::Repeat if self.lacks_quorum => self.running.len() < PROBING_ELECTIONS_MAX,
            Urgency::Rank(_) | Urgency::Repeat => self.running.len() < UNREQUESTED_ELECTIONS_MAX,
        }
    }
}
