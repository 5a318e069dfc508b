//! Forced claims: an operator's last resort when a majority of a partition's owners is lost for good. No majority votes
//! for such a claim. docs/internals/replication.md, "Permanent quorum loss", describes the risks.
//!
//! The survivor chooses the owners as a candidate would, from the promises that it has. If one of them reports an
//! accepted claim that ends after the survivor's own log, the owners of that claim are used, provided that its
//! primary and a majority of them are alive. Otherwise the survivor with the longest log leads. Because no majority
//! takes part, writes and decisions of the lost owners may be missing. So a claim is forced only on request, is
//! refused while a majority can be reached, and has an event of its own ([`Event::Forced`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner};
use thiserror::Error;

use crate::disk::DiskOp;
use crate::event::Event;
use crate::node::{DurableAction, Node};
use crate::replica::Replica;
use crate::takeover::{Promise, is_quorum};
use crate::types::{Acceptor, Ballot, Claim, Copy, Position};

/// The gap between the epoch to be decided and the epoch of a forced claim. The survivor's rank among the owners is
/// added. So if claims are forced at two survivors at once, their epochs differ, and the higher one wins.
///
/// Claims that the lost owners decided before they were lost have lower epochs. So the forced claim wins if one of
/// these owners comes back. The exception: the owners were only cut off, and have moved the partition a thousand times
/// meanwhile.
pub const FORCED_EPOCH_GAP: u64 = 1_000;

/// A claim can be forced only after no majority has been in contact for this number of lease durations. By default,
/// that is longer than a process needs to restart, and longer than a candidate's pause between two repeats.
pub const FORCE_AFTER_LEASES: u32 = 4;

/// The reason why a claim is not forced. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ForceRefusal {
    /// The claim does not name this node with its store.
    #[error("this node is not an owner of the partition: it has no data to serve")]
    NotOwner,
    /// The partition is served, or may have been served until less than one lease ago.
    #[error("the partition is not stuck: its owners serve it")]
    Served,
    /// The partition has been unserved for at least one lease, but not yet for `FORCE_AFTER_LEASES` leases.
    #[error("a quorum (a majority of the owners) was in contact recently and may return: try again in {} ms", .wait.as_millis())]
    TooSoon {
        /// The remaining time.
        wait: Duration,
    },
    /// A majority is alive and can decide by itself.
    #[error("a quorum (a majority of the owners) is alive ({}): they can decide without force", names(.there))]
    MajorityThere {
        /// The owners that are alive, this node included.
        there: Vec<Owner>,
    },
    /// An owner is alive and has not reported its log position.
    #[error("{owner} is alive and has not reported yet how much of the data it has")]
    Silent {
        /// The owner.
        owner: Owner,
    },
    /// Another survivor has a longer log.
    #[error("{owner} is alive and has more of the data: its log ends at {}.{}", .last.epoch, .last.seq)]
    LongerLog {
        /// The owner.
        owner: Owner,
        /// The last position of its log.
        last: Position,
    },
}

fn names(owners: &[Owner]) -> String {
    owners.iter().map(|owner| owner.node.as_str()).collect::<Vec<_>>().join(", ")
}

/// The last contact with an owner about deciding the next claim.
#[derive(Debug)]
struct OwnerContact {
    at: Duration,
    /// The ballot of its latest promise.
    promised: Option<Ballot>,
    /// Whether that promise was conditional: the owner is on probation.
    is_conditional: bool,
    /// The last log position in that promise.
    last: Option<Position>,
    accepted: Option<(Ballot, Arc<Claim>)>,
}

/// The contacts with other owners since this replica started to follow its present claim. They show which owners are
/// alive.
#[derive(Debug, Default)]
pub(crate) struct ForceState {
    since: Duration,
    contacts: BTreeMap<Owner, OwnerContact>,
    /// A forced claim that is not durable yet, and the acceptor's record from which it was made. No other node knows
    /// the claim.
    pending: Option<Box<(Arc<Claim>, Acceptor)>>,
}

impl ForceState {
    /// The state without any contact.
    pub(crate) fn new(now: Duration) -> Self {
        Self { since: now, ..Self::default() }
    }

    fn contact(&mut self, now: Duration, from: &Owner) -> &mut OwnerContact {
        let new_contact =
            OwnerContact { at: now, promised: None, is_conditional: false, last: None, accepted: None };
        let contact = self.contacts.entry(from.clone()).or_insert(new_contact);
        contact.at = now;
        contact
    }

    /// Records that an owner is alive.
    pub(crate) fn record_contact(&mut self, now: Duration, from: &Owner) {
        self.contact(now, from);
    }

    /// Records an owner's promise, with its log position and accepted claim, unless a later promise is known. The
    /// ballots that an owner promises and accepts only grow, so they give the order in which the promises were sent.
    pub(crate) fn record_promise(
        &mut self,
        now: Duration,
        from: &Owner,
        ballot: &Ballot,
        (last, accepted): Promise,
        is_conditional: bool,
    ) {
        let contact = self.contact(now, from);
        let known = (contact.promised.as_ref(), contact.accepted.as_ref().map(|(ballot, _)| ballot));
        if (Some(ballot), accepted.as_ref().map(|(ballot, _)| ballot)) >= known {
            (contact.promised, contact.last, contact.accepted) = (Some(ballot.clone()), Some(last), accepted);
            contact.is_conditional = is_conditional;
        }
    }
}

impl Replica {
    /// Forces a claim without a majority. The claim takes effect once it is durable here, and is not sent before.
    pub(crate) fn force(&mut self, node: &mut Node) -> Result<Arc<Claim>, ForceRefusal> {
        let claim = self.claim().cloned().filter(|claim| node.is_named(claim));
        let claim = claim.filter(|_| self.acceptor.copy == Copy::Owned).ok_or(ForceRefusal::NotOwner)?;
        if let Some((pending, _)) = self.forcing.pending.as_deref() {
            return Ok(pending.clone());
        }
        let survivors = self.survivors(node, &claim)?;
        let forced = self.forced_claim(node, &claim, &survivors)?;
        self.end_candidacy(node);
        self.persist_forced(node, forced.clone());
        Ok(forced)
    }

    /// The owners that are alive, this one first. An error when the partition needs no forced claim, or cannot have one
    /// yet.
    fn survivors(&self, node: &Node, claim: &Claim) -> Result<Vec<Owner>, ForceRefusal> {
        let unserved_for = node.now.saturating_sub(self.unserved_since(node, claim));
        let lease = node.timing().lease;
        let is_sole_majority = claim.majority() == 1 && self.role.is_leader();
        if is_sole_majority || unserved_for < lease {
            return Err(ForceRefusal::Served);
        }
        let silence_min = lease * FORCE_AFTER_LEASES;
        if let Some(wait) = silence_min.checked_sub(unserved_for).filter(|wait| !wait.is_zero()) {
            return Err(ForceRefusal::TooSoon { wait });
        }
        let was_in_contact = |owner: &Owner| {
            let contact = self.forcing.contacts.get(owner).map(|contact| contact.at);
            let last_contact = contact.max(node.leases.held_lease_end(owner));
            last_contact.is_some_and(|at| node.now < at + silence_min)
        };
        let me = node.me();
        let others = claim.owners.iter().filter(|owner| *owner != me);
        let others =
            others.filter(|owner| node.desired.eligible.contains(owner) || was_in_contact(owner)).cloned();
        let survivors: Vec<Owner> = [me.clone()].into_iter().chain(others).collect();
        let is_on_probation = |owner: &&Owner| match *owner == me {
            true => self.is_on_probation(node),
            false => self.forcing.contacts.get(*owner).is_some_and(|contact| contact.is_conditional),
        };
        if is_quorum(claim, survivors.len(), survivors.iter().filter(is_on_probation).count()) {
            return Err(ForceRefusal::MajorityThere { there: survivors });
        }
        Ok(survivors)
    }

    /// Since when no majority can have served the partition, as far as this node can tell. At the primary: since its
    /// leases expired. At another owner: since its lease to the primary expired. The result is never earlier than the
    /// moment at which this process started to follow the claim.
    fn unserved_since(&self, node: &Node, claim: &Claim) -> Duration {
        let since = self.forcing.since;
        let others = claim.owners.iter().filter(|owner| *owner != node.me());
        let served_until = if claim.primary() == Some(node.me()) {
            let mut leases: Vec<Duration> = others.filter_map(|o| node.leases.held_lease_end(o)).collect();
            leases.sort_unstable_by(|a, b| b.cmp(a));
            leases.get(claim.majority().saturating_sub(2)).copied()
        } else {
            claim.primary().and_then(|primary| node.leases.granted_lease_end(primary))
        };
        served_until.map_or(since, |until| until.max(since))
    }

    /// The claim to force, at an epoch that no other claim uses. Its owners are those of the claim that
    /// [`Self::accepted_by_survivor`] returns. Without such a claim they are the survivors, led by this node.
    fn forced_claim(
        &self,
        node: &Node,
        claim: &Claim,
        survivors: &[Owner],
    ) -> Result<Arc<Claim>, ForceRefusal> {
        let rank = claim.owners.iter().position(|owner| owner == node.me()).unwrap_or(0) as u64;
        let epoch = Epoch(claim.next_epoch().0.saturating_add(FORCED_EPOCH_GAP + rank));
        let last = self.log.last();
        if let Some(accepted) = self.accepted_by_survivor(node, last) {
            let (owners, end) = (accepted.owners.clone(), accepted.end);
            return Ok(Arc::new(Claim { partition: self.partition, epoch, owners, end }));
        }
        // If this node is the primary, it has every acknowledged write, and the logs of the others do not matter.
        for owner in survivors.iter().filter(|owner| *owner != node.me() && !self.role.is_leader()) {
            let contact = self.forcing.contacts.get(owner).and_then(|contact| contact.last);
            let their_last = contact.ok_or_else(|| ForceRefusal::Silent { owner: owner.clone() })?;
            if their_last > last {
                return Err(ForceRefusal::LongerLog { owner: owner.clone(), last: their_last });
            }
        }
        Ok(Arc::new(Claim { partition: self.partition, epoch, owners: survivors.into(), end: last }))
    }

    /// The claim with the highest ballot that this owner has accepted for the next epoch, or that another owner has
    /// reported in a promise: a move that was almost complete. `None` unless that claim ends at a later position than
    /// `last`, and its primary and a majority of its owners are alive.
    fn accepted_by_survivor(&self, node: &Node, last: Position) -> Option<Arc<Claim>> {
        let reported = self.forcing.contacts.values().filter_map(|contact| contact.accepted.as_ref());
        let (_, claim) = reported.chain(&self.acceptor.accepted).max_by(|(a, _), (b, _)| a.cmp(b))?;
        let is_alive = |owner: &&Owner| *owner == node.me() || node.desired.eligible.contains(*owner);
        let has_live_majority = claim.owners.iter().filter(is_alive).count() >= claim.majority();
        let has_live_primary = claim.primary().is_some_and(|primary| is_alive(&primary));
        (claim.end > last && has_live_majority && has_live_primary).then(|| claim.clone())
    }

    /// Writes the acceptor's record with the forced claim, without following the claim yet.
    fn persist_forced(&mut self, node: &mut Node, claim: Arc<Claim>) {
        let state =
            Acceptor { claim: Some(claim.clone()), promised: None, accepted: None, copy: Copy::Owned };
        let ticket = node.disk.push(DiskOp::Acceptor { partition: self.partition, state });
        self.forcing.pending = Some(Box::new((claim.clone(), self.acceptor.clone())));
        node.when_durable(ticket, self.partition, DurableAction::Forced(claim));
    }

    /// Follows the forced claim, which is durable now, and announces it. If the acceptor's record or the log has
    /// changed meanwhile, the claim is derived again from them. That is safe, because no other node knows the first
    /// claim.
    pub(crate) fn install_forced(&mut self, node: &mut Node, claim: &Arc<Claim>) {
        let pending = self.forcing.pending.take().map(|pending| *pending);
        let Some((_, old_acceptor)) = pending.filter(|(pending, _)| pending == claim) else {
            return; // A higher claim was decided meanwhile.
        };
        let Some(previous) = self.claim().cloned() else { return };
        let is_primary = claim.primary() == Some(node.me());
        if old_acceptor != self.acceptor || (is_primary && claim.end != self.log.last()) {
            let end = if is_primary { self.log.last() } else { claim.end };
            return self.persist_forced(node, Arc::new(Claim { end, ..Claim::clone(claim) }));
        }
        node.stats.forced += 1;
        self.decide(node, &previous, claim);
        node.event(Event::Forced(claim.clone()));
    }
}
