//! What the pure chooser is told about a pool's backends.

use std::time::Duration;

use ringway_choice::{BackendStates, NodeLoads};
use ringway_topology::{NodeEntry, NodeIndex, Partition};

use crate::dispatcher::Dispatcher;
use crate::pool::Pool;

/// What one worker knows of a pool's backends.
pub struct WorkerView<'a> {
    /// The worker.
    pub dispatcher: &'a Dispatcher,
    /// The pool.
    pub pool: &'a Pool,
}

impl NodeLoads for WorkerView<'_> {
    #[inline]
    fn outstanding(&self, node: NodeIndex) -> u32 {
        self.pool.nodes.outstanding(node)
    }

    #[inline]
    fn admits(&self, node: NodeIndex, now: Duration) -> bool {
        self.pool.nodes.admits(node, now)
    }

    #[inline(always)]
    fn is_spared(&self, node: NodeIndex, now: Duration) -> bool {
        self.pool.nodes.is_spared(node, now)
    }
}

impl BackendStates for WorkerView<'_> {
    fn open_requests(&self, node: NodeIndex) -> u32 {
        if self.pool.has_queue {
            self.pool.nodes.at(node).map_or(0, |node| self.pool.queue_load(&node))
        } else {
            self.pool.nodes.outstanding_of_all_workers(node)
        }
    }

    fn weight(&self, node: &NodeEntry) -> u64 {
        self.pool.ramp.weight(node)
    }

    fn is_awaited(&self, node: &NodeEntry, partition: Partition) -> bool {
        self.pool.ramp.is_awaited(node, partition)
    }

    fn is_hanging(&self, node: NodeIndex) -> bool {
        self.pool.is_silent(node, None)
    }

    fn may_probe(&self, node: NodeIndex) -> bool {
        self.pool.nodes.at(node).is_some_and(|node| node.may_be_tried_though_dead(self.dispatcher.now()))
    }
}
