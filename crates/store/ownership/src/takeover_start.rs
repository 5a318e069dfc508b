//! When an owner becomes a candidate. `takeover` has the election itself.
//!
//! ```text
//! timer ──▶ is an election needed? ──▶ is another owner at it? ──▶ wait for a slot ──▶ both questions again ──▶ candidate
//! ```

use std::time::Duration;

use crate::election_window::Urgency;
use crate::node::Node;
use crate::replica::Replica;
use crate::timers::Timer;
use crate::types::Claim;

/// How many times the random part of a takeover's delay may double.
const ATTEMPT_DOUBLINGS_MAX: u32 = 8;

/// For how many leases a voter waits for a candidate that replies, but makes no progress in any election. Such a
/// candidate may lack a quorum that the voter has.
const STALLED_CANDIDATE_LEASES: u32 = 2;

impl Replica {
    /// Schedules the next check whether the primary is gone. The check comes after the takeover delay, plus:
    ///
    /// - half a lease, if this owner is sealed;
    /// - nothing, if it is not sealed and is itself the primary of the claim, which lost its leadership;
    /// - a whole lease otherwise. After a restart this lease counts from the end of those that an earlier process may
    ///   have granted.
    pub(crate) fn arm_takeover(&mut self, node: &mut Node) {
        let timer = Timer::Takeover(self.partition);
        if self.role.candidate().is_none() {
            node.elections.leave(self.partition);
        }
        if self.role.is_leader() || !self.is_owner(node) {
            return node.timers.cancel(&timer);
        }
        let Some(claim) = self.claim().cloned() else { return };
        let delay = self.takeover_delay(node, &claim);
        let lease = node.timing().lease;
        let sealed = self.acceptor.is_sealed();
        let at = if claim.primary() == Some(node.me()) && !sealed {
            node.now + delay
        } else if sealed {
            // The candidate that sealed the partition gets time to finish.
            node.now + lease / 2 + delay
        } else {
            // A new primary needs time to get its first lease. From then on, `handle_lease_expiry` sets this timer.
            node.now.max(node.earlier_grants_end()) + lease + delay
        };
        node.timers.set(timer, at);
    }

    /// The delay before a takeover: by rank among the owners, plus a random part, so that two candidates do not
    /// compete.
    ///
    /// An impaired owner comes last, and waits for one more lease. So healthy owners come first even if this owner is the
    /// primary that the claim names: its earlier process may have leases from them that have not expired.
    fn takeover_delay(&self, node: &mut Node, claim: &Claim) -> Duration {
        let (rank, more) = if node.is_impaired() {
            (claim.owners.len(), node.timing().lease)
        } else {
            (self.rank(node).saturating_sub(1), Duration::ZERO)
        };
        let rank = u32::try_from(rank).unwrap_or(u32::MAX);
        let jitter_max = node.timing().takeover_jitter * 2_u32.pow(self.attempts.min(ATTEMPT_DOUBLINGS_MAX));
        node.timing().takeover_rank_delay * rank + node.random(jitter_max) + more
    }

    /// Processes the expiry of the lease to the primary. A takeover starts after a delay, unless the primary requests a
    /// lease before.
    pub(crate) fn handle_lease_expiry(&mut self, node: &mut Node) {
        if self.acceptor.is_sealed() || !self.role.is_follower() {
            return;
        }
        self.attempts = 0; // The primary had returned in between, so earlier failures do not count.
        let Some(claim) = self.claim().cloned() else { return };
        let at = node.now + self.takeover_delay(node, &claim);
        node.timers.set(Timer::Takeover(self.partition), at);
    }

    /// Starts a takeover if the primary is still gone or the partition is sealed.
    pub(crate) fn consider_takeover(&mut self, node: &mut Node) {
        if !self.role.is_follower() || !self.is_owner(node) {
            return;
        }
        if node.desired.stopping || self.log.unreadable().is_some() {
            return self.arm_takeover(node); // Another owner should lead.
        }
        if !self.acceptor.is_sealed() && !self.is_primary_gone(node) {
            return; // The expiry of the lease triggers the next check.
        }
        if self.awaits_candidate(node) || self.awaits_healthy_owner(node) {
            return self.arm_takeover(node);
        }
        self.start_takeover(node);
    }

    /// Uses the slot for which the election has waited, or frees it if the election is no longer needed.
    pub(crate) fn use_election_slot(&mut self, node: &mut Node) {
        if self.role.candidate().is_some() {
            return self.repeat_candidacy(node);
        }
        let is_former_primary = self.rank(node) == 0 && self.serving_since.is_some();
        if is_former_primary && !self.acceptor.is_sealed() {
            // Only its ballot frees the other owners from their leases, so even a stopping primary sends one.
            self.start_takeover(node);
        } else {
            self.consider_takeover(node);
        }
        if self.role.candidate().is_none() {
            node.elections.leave(self.partition);
        }
    }

    /// Records that a request waits for this partition, so that its election comes first.
    pub(crate) fn record_waiting_request(&self, node: &mut Node) {
        node.requested_at.insert(self.partition, node.now);
        if node.elections.is_waiting(self.partition) {
            node.elections.enter(self.partition, Urgency::Requested);
        }
    }

    /// Takes a slot for the election, or queues it for [`Self::use_election_slot`].
    pub(crate) fn request_election_slot(&self, node: &mut Node) {
        // A router repeats a waiting request within a second.
        let is_recent = |at: &Duration| node.now < *at + node.timing().lease;
        let urgency = if node.requested_at.get(&self.partition).is_some_and(is_recent) {
            Urgency::Requested
        } else if self.role.candidate().is_some() {
            Urgency::Repeat
        } else {
            Urgency::Rank(self.rank(node))
        };
        node.elections.enter(self.partition, urgency);
    }

    /// Whether this owner has voted for another candidate that is still at work. The time counts from the candidate's
    /// last progress in any partition, because the next message for this one may wait behind others.
    fn awaits_candidate(&self, node: &Node) -> bool {
        let Some(&voted_at) = node.voted_at.get(&self.partition) else { return false };
        let Some(ballot) = self.acceptor.sealed_at() else { return false };
        let candidate = &ballot.proposer;
        if candidate == node.me() || node.is_silent(candidate) {
            return false;
        }
        let last_step = node.peers.last_election_step(candidate);
        // An impaired candidate may be cut off, so only its progress counts.
        let is_impaired = node.desired.impaired.contains(candidate);
        let at_work = if is_impaired { last_step } else { last_step.max(Some(voted_at)) };
        at_work.is_some_and(|at| node.now < at + node.timing().lease * STALLED_CANDIDATE_LEASES)
    }

    /// Whether this node is impaired, and a healthy owner is working through its elections.
    fn awaits_healthy_owner(&self, node: &Node) -> bool {
        // No other owner can take over from a primary that requests leases for other partitions.
        let blocks_others = self.rank(node) == 0 && !node.led.is_empty();
        if !node.is_impaired() || blocks_others {
            return false;
        }
        let Some(claim) = self.claim() else { return false };
        let healthy = claim.owners.iter().filter(|owner| !node.desired.impaired.contains(owner));
        let last_step = healthy.filter_map(|owner| node.peers.last_election_step(owner)).max();
        last_step.is_some_and(|at| node.now < at + node.timing().lease)
    }

    /// The position of this node among the owners; 0 is the primary.
    fn rank(&self, node: &Node) -> usize {
        self.claim().and_then(|claim| claim.owners.iter().position(|owner| owner == node.me())).unwrap_or(0)
    }

    /// Whether the primary is gone: it holds no valid lease that this owner granted. If this node itself was the
    /// primary, the result is always true, because no node grants itself a lease.
    pub(crate) fn is_primary_gone(&self, node: &Node) -> bool {
        let primary = self.claim().and_then(|claim| claim.primary());
        primary.is_none_or(|primary| !node.leases.is_granted(node.now, primary))
    }
}
