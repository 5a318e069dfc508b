//! One worker's shared connections to a storage node or a companion, beside its pool of other connections.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use ringway_choice::multiplexing::{self, Lane, LaneFacts, ResponseSizes};
use ringway_net::upstream::NodePool;

/// The lanes of one backend. Only the backend's ordinary pool decides whether the backend is down.
#[derive(Debug, Default)]
pub struct Lanes {
    /// [`NodeEntry::multiplexes`](ringway_topology::NodeEntry::multiplexes) in the current map.
    pub(crate) are_offered: Cell<bool>,
    responses: Cell<ResponseSizes>,
    reads: OnceCell<Rc<NodePool>>,
    writes: OnceCell<Rc<NodePool>>,
}

impl Lanes {
    /// Whether the backend has invited routers to multiplex.
    #[inline]
    pub fn are_offered(&self) -> bool {
        self.are_offered.get()
    }

    /// [`multiplexing::lane`] at this backend.
    #[inline]
    pub fn choose(&self, facts: LaneFacts) -> Option<Lane> {
        multiplexing::lane(facts, self.responses.get())
    }

    /// The connections of a lane. `add` makes their pool at its first use.
    #[inline]
    pub fn pool(&self, lane: Lane, add: impl FnOnce() -> Rc<NodePool>) -> &Rc<NodePool> {
        match lane {
            Lane::Reads => self.reads.get_or_init(add),
            Lane::Writes => self.writes.get_or_init(add),
        }
    }

    /// Records the length of a response to a read, by any connection.
    #[inline]
    pub fn record_response(&self, bytes: Option<u64>) {
        self.responses.update(|sizes| sizes.with(bytes));
    }
}
