//! Probation: how a store that was refused as set back takes part again without risk to acknowledged writes.
//!
//! Such a store may be healthy, or may have lost entries and votes. A majority that includes the store need not contain
//! any owner that has an acknowledged write. So its promise is *conditional*: the promise counts only if every owner has
//! promised, and then the candidate sees every log that exists. The probation of a partition ends when the store has
//! every acknowledged write.
//!
//! A conditional promise names its sender as the proposer of the ballot. A candidate that does not know this form finds
//! no ballot of its own in the promise, and does not count it.

use ringway_topology::Owner;

use crate::engine::Ownership;
use crate::node::Node;
use crate::replica::Replica;
use crate::types::Ballot;

impl Ownership {
    /// Puts this store on probation, because it may have lost entries and votes. Must be called before the first message
    /// or timer is processed.
    pub fn begin_probation(&mut self) {
        self.node_mut().is_on_probation = true;
    }

    /// Ends the probation if this store has every acknowledged write of its partitions. Returns whether the probation
    /// is over. Until then, every process of the store must begin on probation.
    ///
    /// *Cost*: one pass over the owned partitions.
    pub fn try_end_probation(&mut self) -> bool {
        let node = self.node();
        let mut owned = node.owned.iter().filter_map(|partition| self.replica(*partition));
        let is_over = !owned.any(|replica| replica.is_on_probation(node));
        self.node_mut().is_on_probation = !is_over;
        is_over
    }
}

impl Replica {
    /// Whether this store may lack acknowledged writes that it has confirmed.
    pub(crate) fn is_on_probation(&self, node: &Node) -> bool {
        let has_caught_up =
            self.fresh_as_of.is_some() || self.role.leader().is_some_and(|term| term.is_serving);
        node.is_on_probation && !has_caught_up
    }

    /// The ballot that this store names in its promise of `ballot`.
    pub(crate) fn ballot_in_promise(&self, node: &Node, ballot: Ballot) -> Ballot {
        if self.is_on_probation(node) { Ballot { proposer: node.me().clone(), ..ballot } } else { ballot }
    }

    /// The ballot that a received promise is for, and whether the promise is conditional.
    pub(crate) fn promised_ballot(&self, node: &Node, from: &Owner, named: &Ballot) -> (Ballot, bool) {
        if from != node.me() && named.proposer == *from {
            (Ballot { round: named.round, proposer: node.me().clone() }, true)
        } else {
            (named.clone(), from == node.me() && self.is_on_probation(node))
        }
    }
}
