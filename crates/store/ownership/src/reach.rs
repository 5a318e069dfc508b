//! Whether this node could serve its partitions, as far as the links to the other owners go.
//!
//! With five copies, a node can reach the primary and still lack a quorum. That primary cannot know it, and would hand
//! the partition over again and again. So the node itself tells the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner};

use crate::engine::Ownership;
use crate::message::Message;
use crate::types::{Ballot, Claim};

impl Ownership {
    /// Whether this node lacks the quorum of a partition because owners are silent, although gossip says that they are
    /// alive. No partition should be handed to this node then. The shell must call this about once a second, because the
    /// call also probes these owners.
    ///
    /// *Cost*: one pass over the partitions while such an owner is silent.
    pub fn check_cut_off(&mut self, now: Duration) -> bool {
        self.begin(now);
        let node = self.node();
        let mut silent = node.desired.eligible.clone();
        silent.retain(|owner| node.is_silent(owner));
        if silent.is_empty() {
            return false;
        }
        let is_cut_off = self.owned_claims().any(|claim| self.lacks_quorum_for(claim, &silent));
        if is_cut_off {
            // Gossip suspects such owners now and then. Without probes, they would stop counting as silent.
            silent.extend(self.node().peers.silent(now).cloned());
        }
        for owner in &silent {
            self.probe(owner);
        }
        is_cut_off
    }

    fn owned_claims(&self) -> impl Iterator<Item = &Arc<Claim>> {
        self.node().owned.iter().filter_map(|partition| self.claim(*partition))
    }

    fn lacks_quorum_for(&self, claim: &Claim, silent: &BTreeSet<Owner>) -> bool {
        let node = self.node();
        let is_alive = |owner: &&Owner| *owner == node.me() || node.desired.eligible.contains(owner);
        let alive_count = claim.owners.iter().filter(is_alive).count();
        let silent_count = claim.owners.iter().filter(|owner| silent.contains(owner)).count();
        alive_count >= claim.majority() && alive_count - silent_count < claim.majority()
    }

    /// Sends a request that an owner refuses without any effect. A request for a lease would delay takeovers.
    fn probe(&mut self, owner: &Owner) {
        let Some(claim) = self.owned_claims().find(|claim| claim.names(owner)).cloned() else { return };
        let fetch = Message::Fetch {
            partition: claim.partition,
            epoch: claim.next_epoch(),
            ballot: Ballot { round: 0, proposer: owner.clone() },
            have: vec![claim.end],
        };
        // An owner with an earlier claim would not reply.
        if claim.epoch > Epoch(1) {
            self.node_mut().send(owner, Message::Decided { claim });
        }
        self.node_mut().send(owner, fetch);
    }
}
