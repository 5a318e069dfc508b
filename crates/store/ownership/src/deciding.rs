//! Decides claim e+1 among the owners of e: single-decree Paxos, one instance per partition and epoch.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringway_topology::{Epoch, Owner};

use crate::message::{Envelope, Message};
use crate::node::{DurableAction, Node};
use crate::replica::{ClaimSource, Replica};
use crate::timers::Timer;
use crate::types::{Ballot, Claim};

/// After so many repeats of a decided claim, its primary is no longer expected to start soon.
const CLAIM_REPEATS_MAX: u32 = 8;

/// A proposed claim, and the votes for and against it.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) ballot: Ballot,
    pub(crate) claim: Arc<Claim>,
    pub(crate) accepted: BTreeSet<Owner>,
    pub(crate) refused: BTreeSet<Owner>,
    /// Whether the proposer's own acceptance is durable and the proposal was sent to the others.
    pub(crate) is_sent: bool,
}

impl Proposal {
    pub(crate) fn new(ballot: Ballot, claim: Arc<Claim>) -> Self {
        Self { ballot, claim, accepted: BTreeSet::new(), refused: BTreeSet::new(), is_sent: false }
    }
}

impl Replica {
    /// Whether a message about deciding `epoch` comes from an owner and concerns the next claim of this store. If
    /// `epoch` is decided already, the reply is the present claim.
    fn is_about_next_claim(&mut self, node: &mut Node, from: &Owner, epoch: Epoch) -> bool {
        let Some(claim) = self.claim().cloned() else { return false };
        if claim.epoch >= epoch {
            self.send_claim(node, from);
            return false;
        }
        claim.next_epoch() == epoch && node.is_named(&claim) && claim.names(from)
    }

    /// Processes a candidate's request for a promise.
    pub(crate) fn handle_prepare(&mut self, node: &mut Node, from: &Owner, epoch: Epoch, ballot: Ballot) {
        if ballot.proposer != *from || ballot.round == 0 {
            node.stats.malformed += 1;
            return;
        }
        if !self.is_about_next_claim(node, from, epoch) {
            return;
        }
        node.note_round(ballot.round);
        self.forcing.record_contact(node.now, from);
        if let Some(sealed) = self.sealed_at().filter(|sealed| *sealed > ballot) {
            return self.refuse(node, from, epoch, ballot, Some(sealed));
        }
        let is_repeated = self.acceptor.promised.as_ref() == Some(&ballot);
        if !is_repeated && (!self.may_promise(node, from) || self.would_only_disrupt(node, from)) {
            node.stats.promises_busy += 1;
            return self.refuse(node, from, epoch, ballot, None);
        }
        self.promise(node, from, epoch, ballot);
    }

    /// Whether leases allow this owner to promise a ballot to `candidate`. The claim's own primary may always have a
    /// promise, because it no longer leads when it asks.
    pub(crate) fn may_promise(&self, node: &Node, candidate: &Owner) -> bool {
        let Some(primary) = self.claim().and_then(|claim| claim.primary()) else { return false };
        if self.acceptor.promised.is_some() {
            return true;
        }
        if candidate == primary {
            return true;
        }
        // A primary that still serves under leases promises nothing to a candidate that merely lost contact with it.
        let is_serving_primary = self
            .role
            .leader()
            .is_some_and(|term| term.is_serving && node.leases.is_held(node.now, node.me(), &term.claim));
        let has_waited = node.now >= node.earlier_grants_end();
        has_waited && !is_serving_primary && !node.leases.is_granted(node.now, primary)
    }

    /// Whether a promise would end an epoch for nothing: the candidate does not hear this node, or this node is a primary
    /// whose leases are only late. The ballot of the claim's primary is exempt, because it frees the owners from their
    /// leases.
    fn would_only_disrupt(&self, node: &Node, candidate: &Owner) -> bool {
        if self.claim().and_then(|claim| claim.primary()) == Some(candidate) {
            return false;
        }
        let is_deaf = node.silent_grantors.contains(candidate) && node.is_silent(candidate);
        is_deaf || self.role.leader().is_some_and(|term| term.has_replying_quorum(node))
    }

    /// Promises a ballot, which seals this owner. The promise is sent once it is durable.
    fn promise(&mut self, node: &mut Node, to: &Owner, epoch: Epoch, ballot: Ballot) {
        self.end_leader_term(node, None);
        if self.role.candidate().is_some_and(|candidacy| candidacy.ballot < ballot) {
            self.end_candidacy(node);
        }
        let changed = self.acceptor.promised.as_ref() != Some(&ballot);
        self.acceptor.promised = Some(ballot.clone());
        let accepted = self.acceptor.accepted.clone();
        let ballot = self.ballot_in_promise(node, ballot);
        let message =
            Message::Promise { partition: self.partition, epoch, ballot, last: self.log.last(), accepted };
        if changed {
            self.persist_acceptor(node);
            node.voted_at.insert(self.partition, node.now);
            self.arm_takeover(node);
        }
        self.send_when_durable(node, to, message);
    }

    /// Sends a message that depends on all changes handed to the disk so far, once they are durable.
    fn send_when_durable(&self, node: &mut Node, to: &Owner, message: Message) {
        let envelope = Envelope { from: node.me().clone(), to: to.clone(), message };
        node.when_durable(node.disk.last(), self.partition, DurableAction::Send(Box::new(envelope)));
    }

    fn refuse(&self, node: &mut Node, to: &Owner, epoch: Epoch, ballot: Ballot, promised: Option<Ballot>) {
        node.send(to, Message::Refused { partition: self.partition, epoch, ballot, promised });
    }

    /// Processes a request to accept a claim.
    pub(crate) fn handle_accept(
        &mut self,
        node: &mut Node,
        from: &Owner,
        claim: &Arc<Claim>,
        ballot: Ballot,
    ) {
        let epoch = claim.epoch;
        if ballot.proposer != *from || claim.owners.is_empty() {
            node.stats.malformed += 1;
            return;
        }
        if !self.is_about_next_claim(node, from, epoch) {
            return;
        }
        node.note_round(ballot.round);
        if let Some(sealed) = self.sealed_at().filter(|sealed| *sealed > ballot) {
            return self.refuse(node, from, epoch, ballot, Some(sealed));
        }
        let is_from_primary = self.claim().and_then(|known| known.primary()) == Some(from);
        if ballot.round == 0 && !is_from_primary {
            node.stats.malformed += 1;
            return;
        }
        if self.is_on_probation(node) && self.acceptor.promised.as_ref() != Some(&ballot) {
            return; // This store may have forgotten its promise of a higher ballot.
        }
        if from != node.me() {
            self.end_leader_term(node, None);
            self.end_candidacy(node);
        }
        self.accept(node, from, claim, ballot);
    }

    /// Accepts a claim, and sends the acceptance once it is durable.
    pub(crate) fn accept(&mut self, node: &mut Node, to: &Owner, claim: &Arc<Claim>, ballot: Ballot) {
        let accepted = Some((ballot.clone(), claim.clone()));
        let changed = self.acceptor.accepted != accepted;
        self.acceptor.accepted = accepted;
        if changed {
            node.voted_at.insert(self.partition, node.now);
            node.record_election_step(&ballot);
        }
        let message = Message::Accepted { partition: self.partition, epoch: claim.epoch, ballot };
        if changed {
            self.persist_acceptor(node);
        }
        self.send_when_durable(node, to, message);
        self.arm_takeover(node);
    }

    /// Accepts this node's own proposal, and sends it to the other owners once the acceptance is durable.
    pub(crate) fn propose(&mut self, node: &mut Node, claim: &Arc<Claim>, ballot: &Ballot) {
        let me = node.me().clone();
        self.accept(node, &me, claim, ballot.clone());
        node.when_durable(node.disk.last(), self.partition, DurableAction::Propose(ballot.clone()));
    }

    /// Sends the proposal to every owner that has not accepted it.
    pub(crate) fn send_proposal(&mut self, node: &mut Node, ballot: &Ballot) {
        let Some(owners) = self.claim().map(|claim| claim.owners.clone()) else { return };
        let Some(proposal) = self.role.proposal_at(ballot) else { return };
        proposal.is_sent = true;
        for owner in owners.iter() {
            if owner != node.me() && !proposal.accepted.contains(owner) {
                let (claim, ballot) = (proposal.claim.clone(), ballot.clone());
                node.send(owner, Message::Accept { claim, ballot });
            }
        }
    }

    /// Processes an acceptance. A majority decides the claim.
    pub(crate) fn handle_accepted(&mut self, node: &mut Node, from: &Owner, epoch: Epoch, ballot: &Ballot) {
        let Some(known) = self.claim().cloned() else { return };
        if known.next_epoch() != epoch || !known.names(from) {
            return;
        }
        let Some(proposal) = self.role.proposal_at(ballot) else { return };
        proposal.accepted.insert(from.clone());
        proposal.refused.remove(from);
        if proposal.accepted.len() >= known.majority() {
            let claim = proposal.claim.clone();
            self.decide(node, &known, &claim);
        }
    }

    /// Sends the decided claim to its owners and to the previous ones, and installs it here.
    pub(crate) fn decide(&mut self, node: &mut Node, previous: &Claim, claim: &Arc<Claim>) {
        node.stats.decided += 1;
        let recipients: BTreeSet<&Owner> = previous.owners.iter().chain(claim.owners.iter()).collect();
        for owner in recipients {
            if owner != node.me() {
                node.send(owner, Message::Decided { claim: claim.clone() });
            }
        }
        self.learn(node, claim, ClaimSource::Decision);
    }

    /// Processes a refusal: because of a higher ballot, or (`None`) because of a valid lease.
    pub(crate) fn handle_refused(
        &mut self,
        node: &mut Node,
        from: &Owner,
        epoch: Epoch,
        ballot: &Ballot,
        promised: Option<Ballot>,
    ) {
        let Some(known) = self.claim().cloned() else { return };
        if known.next_epoch() != epoch || !known.names(from) {
            return;
        }
        self.forcing.record_contact(node.now, from);
        let Some(higher) = promised else {
            // The candidate repeats its request later.
            if let Some(candidacy) = self.role.candidate_at(ballot) {
                candidacy.refusing.insert(from.clone());
            }
            return;
        };
        node.note_round(higher.round);
        if let Some(candidacy) = self.role.candidate_at(ballot) {
            if node.may_reach_quorum(&known) {
                return self.fail_candidacy(node);
            }
            // A higher ballot could not win, and would only outbid an owner that reaches a quorum.
            candidacy.refusing.insert(from.clone());
            return;
        }
        let Some(proposal) = self.role.proposal_at(ballot) else { return };
        proposal.refused.insert(from.clone());
        if known.owners.len() - proposal.refused.len() < known.majority() {
            self.start_takeover(node);
        }
    }

    /// Schedules sending the decided claim to its primary again, because the primary may not know the claim.
    pub(crate) fn schedule_claim_repeat(&mut self, node: &mut Node) {
        let primary = self.claim().and_then(|claim| claim.primary());
        if let Some(primary) = primary
            && primary != node.me()
            && self.epoch() > Epoch(1)
        {
            let pause = node.timing().retry_period * 2_u32.pow(self.claim_repeats.min(8));
            let at = node.now + pause.max(node.repeat_pause(primary)).min(node.timing().heartbeat_max);
            node.timers.set(Timer::RepeatClaim(self.partition), at);
        } else {
            node.timers.cancel(&Timer::RepeatClaim(self.partition));
        }
    }

    /// Sends the claim to its primary again. This is necessary while the primary has sent nothing at this epoch,
    /// because it may not know the claim. A former owner stops after [`CLAIM_REPEATS_MAX`] and leaves the rest to
    /// [`Timer::Cleanup`].
    pub(crate) fn repeat_claim(&mut self, node: &mut Node) {
        let Some(claim) = self.claim().cloned() else { return };
        let Some(primary) = claim.primary().filter(|primary| *primary != node.me()) else { return };
        self.claim_repeats += 1;
        if node.is_silent(primary) || self.claim_repeats >= CLAIM_REPEATS_MAX {
            node.release_fence(self.partition);
        }
        node.send(primary, Message::Decided { claim: claim.clone() });
        if self.claim_repeats < CLAIM_REPEATS_MAX || node.is_named(&claim) {
            self.schedule_claim_repeat(node);
        }
    }
}
