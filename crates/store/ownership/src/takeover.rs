//! Takeover of a partition whose primary is gone, or that is sealed.
//!
//! An owner whose primary seems to be gone asks the others for promises first and seals itself last. If the others
//! still hear from the primary, they refuse, and nothing has changed. In the reverse order, an owner that was paused
//! for a moment, or that cannot receive, would cost an epoch in every partition that it follows. Raft's pre-vote has
//! the same purpose (Ongaro 2014, §9.6).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, Owner};

use crate::deciding::Proposal;
use crate::event::Event;
use crate::following::is_continuation;
use crate::message::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, Message};
use crate::node::{DurableAction, Node};
use crate::replica::Replica;
use crate::role::ElectionRole;
use crate::timers::Timer;
use crate::types::{Ballot, Claim, Entry, Position};

/// How many times the pause between two repeats of a candidate may double.
const REPEAT_DOUBLINGS_MAX: u32 = 4;

/// How many times a candidate repeats its messages before it expects no reply. With promises of a quorum it then starts
/// again with a higher ballot.
const CANDIDACY_TRIES_MAX: u32 = 8;

/// The contents of a promise: the owner's last log position, and the claim it has accepted.
pub(crate) type Promise = (Position, Option<(Ballot, Arc<Claim>)>);

/// The state of a candidate: an owner that tries to decide the next claim. The candidate seals itself only after enough
/// other owners have promised.
#[derive(Debug)]
pub(crate) struct Candidacy {
    pub(crate) ballot: Ballot,
    /// Whether the ballot's round is durable and the other owners were asked for promises.
    is_prepare_sent: bool,
    promises: BTreeMap<Owner, Promise>,
    /// The owners whose promises count only if every owner has promised, because they are on probation.
    conditional: BTreeSet<Owner>,
    /// The owners that have refused the ballot for the time being, and have not promised it since.
    pub(crate) refusing: BTreeSet<Owner>,
    /// The owner from which the candidate fetches missing entries, and the last position to fetch.
    fetching: Option<(Owner, Position)>,
    pub(crate) proposal: Option<Proposal>,
    tries: u32,
    /// When the unanswered messages are due again.
    repeat_at: Duration,
}

impl Candidacy {
    /// Whether enough owners may still reply. Otherwise the election frees its slot until its next repeat, so that
    /// partitions without a quorum do not hold up the others.
    fn expects_quorum(&self, node: &Node, claim: &Claim) -> bool {
        let may_vote = |owner: &&Owner| !self.refusing.contains(*owner) && !node.is_silent(owner);
        let voters = claim.owners.iter().filter(may_vote).count();
        let conditional = self.conditional.iter().filter(may_vote).count();
        self.tries <= CANDIDACY_TRIES_MAX && is_quorum(claim, voters, conditional)
    }
}

impl Replica {
    /// Becomes a candidate, and asks the other owners to promise a new ballot. If the partition is sealed already, or
    /// one owner is a majority, the candidate promises first. Without a free slot, the election waits for one.
    pub(crate) fn start_takeover(&mut self, node: &mut Node) {
        let Some(claim) = self.claim().cloned() else { return };
        self.end_leader_term(node, None);
        self.end_candidacy(node);
        let me = node.me().clone();
        if !self.may_promise(node, &me) {
            return self.arm_takeover(node);
        }
        node.timers.cancel(&Timer::Takeover(self.partition));
        self.request_election_slot(node);
        if !node.elections.has_slot(self.partition) {
            return;
        }
        let epoch = claim.next_epoch();
        let ballot = self.own_ballot(node);
        self.role = ElectionRole::Candidate(Box::new(Candidacy {
            ballot: ballot.clone(),
            is_prepare_sent: false,
            promises: BTreeMap::new(),
            conditional: BTreeSet::new(),
            refusing: BTreeSet::new(),
            fetching: None,
            proposal: None,
            tries: 0,
            repeat_at: node.now + node.repeat_pause_of_owners(&claim),
        }));
        if self.acceptor.is_sealed() || claim.majority() == 1 {
            self.seal_for(node, epoch, ballot.clone());
        }
        node.when_durable(node.disk.last(), self.partition, DurableAction::Prepare(ballot));
        node.timers.cancel(&Timer::Takeover(self.partition));
        node.timers.set(Timer::Candidacy(self.partition), node.now + node.timing().retry_period);
    }

    /// Promises the candidate's own ballot, unless the primary is back. The promise seals this owner, which can serve
    /// again only under a new claim.
    fn seal_for(&mut self, node: &mut Node, epoch: Epoch, ballot: Ballot) {
        let me = node.me().clone();
        if !self.may_promise(node, &me) {
            return;
        }
        node.stats.takeovers += 1;
        if self.attempts == 0 || !self.acceptor.is_sealed() {
            node.event(Event::Takeover { partition: self.partition, epoch });
        }
        self.handle_prepare(node, &me, epoch, ballot);
    }

    fn own_ballot(&self, node: &mut Node) -> Ballot {
        if let Some(sealed) = self.sealed_at() {
            node.note_round(sealed.round);
        }
        node.next_ballot()
    }

    /// Asks the owners that have not promised yet.
    pub(crate) fn send_prepares(&mut self, node: &mut Node, ballot: &Ballot) {
        let Some(claim) = self.claim().cloned() else { return };
        let Some(candidacy) = self.role.candidate_at(ballot) else { return };
        candidacy.is_prepare_sent = true;
        let epoch = claim.next_epoch();
        for owner in claim.owners.iter() {
            if owner == node.me() || candidacy.promises.contains_key(owner) {
                continue;
            }
            if candidacy.tries > 0 && claim.epoch > Epoch(1) {
                node.send(owner, Message::Decided { claim: claim.clone() });
            }
            node.send(owner, Message::Prepare { partition: self.partition, epoch, ballot: ballot.clone() });
        }
    }

    /// Processes a promise. When one more promise makes a majority, the candidate adds its own.
    pub(crate) fn handle_promise(
        &mut self,
        node: &mut Node,
        from: &Owner,
        epoch: Epoch,
        ballot: &Ballot,
        promise: Promise,
    ) {
        let Some(claim) = self.claim().cloned() else { return };
        if claim.next_epoch() != epoch || !claim.names(from) {
            return;
        }
        let (ballot, is_conditional) = &self.promised_ballot(node, from, ballot);
        self.forcing.record_promise(node.now, from, ballot, promise.clone(), *is_conditional);
        if self.report_if_set_back(node, from, promise.0) {
            return; // The owner may have forgotten other promises, too.
        }
        let Some(candidacy) = self.role.candidate_at(ballot) else { return };
        candidacy.refusing.remove(from);
        if candidacy.fetching.is_some() || candidacy.proposal.is_some() {
            return; // The claim of this ballot is chosen already.
        }
        if from != node.me() {
            self.request_election_slot(node);
            if !node.elections.has_slot(self.partition) {
                return; // The candidate asks again when it has a slot.
            }
        }
        let Some(candidacy) = self.role.candidate_mut() else { return };
        if candidacy.promises.insert(from.clone(), promise).is_none() {
            candidacy.tries = candidacy.tries.min(REPEAT_DOUBLINGS_MAX); // Further replies are likely.
        }
        if *is_conditional {
            candidacy.conditional.insert(from.clone());
        }
        let (promises, conditional) = (candidacy.promises.len(), candidacy.conditional.len());
        if candidacy.promises.contains_key(node.me()) {
            if is_quorum(&claim, promises, conditional) {
                self.choose_claim(node, &claim);
            }
        } else if promises + 1 >= claim.majority() && self.acceptor.promised.as_ref() != Some(ballot) {
            self.seal_for(node, epoch, ballot.clone());
        }
    }

    /// Chooses the claim to propose, once a majority has promised. An accepted claim is proposed unchanged. Otherwise
    /// the candidate fetches the longest log and proposes itself.
    fn choose_claim(&mut self, node: &mut Node, claim: &Arc<Claim>) {
        let own_last = self.log.last();
        let Some(candidacy) = self.role.candidate_mut() else { return };
        let accepted = candidacy.promises.values().filter_map(|(_, accepted)| accepted.clone());
        let highest = accepted.max_by(|(a, _), (b, _)| a.cmp(b));
        if let Some((_, value)) = highest {
            return self.start_proposal(node, value);
        }
        let longest = candidacy.promises.iter().max_by_key(|(_, (last, _))| *last);
        let longest = longest.map(|(owner, (last, _))| (owner.clone(), *last));
        match longest {
            Some((owner, last)) if last > own_last => {
                candidacy.fetching = Some((owner, last));
                self.fetch(node);
            }
            _ => self.propose_self(node, claim),
        }
    }

    /// Requests the entries of the longest log that this candidate lacks.
    fn fetch(&mut self, node: &mut Node) {
        let Some(candidacy) = self.role.candidate() else { return };
        let Some((owner, _)) = &candidacy.fetching else { return };
        let message = Message::Fetch {
            partition: self.partition,
            epoch: self.next_epoch(),
            ballot: candidacy.ballot.clone(),
            have: self.log.samples(),
        };
        let owner = owner.clone();
        node.send(&owner, message);
    }

    /// Sends the rest of the log to a candidate to which this owner has promised.
    pub(crate) fn handle_fetch(
        &mut self,
        node: &mut Node,
        from: &Owner,
        epoch: Epoch,
        ballot: Ballot,
        have: &[Position],
    ) {
        if self.next_epoch() != epoch {
            if self.epoch() >= epoch {
                self.send_claim(node, from);
            }
            return;
        }
        if self.acceptor.promised.as_ref() != Some(&ballot) || ballot.proposer != *from {
            let promised = self.sealed_at();
            let partition = self.partition;
            return node.send(from, Message::Refused { partition, epoch, ballot, promised });
        }
        let matched = have.iter().copied().find(|position| self.log.contains(*position));
        let entries = matched
            .map(|matched| (matched, self.log.after(matched.seq, APPEND_ENTRIES_MAX, APPEND_BYTES_MAX)));
        if entries.is_none() {
            node.voted_at.remove(&self.partition); // The candidate yields to this owner.
        }
        node.send(from, Message::Fetched { partition: self.partition, epoch, ballot, entries });
    }

    /// Stores fetched entries of the longest log. Once the candidate has all of them, it proposes itself. Its
    /// acceptance of the proposal does not become durable before the entries.
    pub(crate) fn handle_fetched(
        &mut self,
        node: &mut Node,
        from: &Owner,
        ballot: &Ballot,
        entries: Option<(Position, Vec<Arc<Entry>>)>,
    ) {
        let Some(claim) = self.claim().cloned() else { return };
        let Some(candidacy) = self.role.candidate_at(ballot) else { return };
        let Some((_, last_needed)) = candidacy.fetching.clone().filter(|(owner, _)| owner == from) else {
            return;
        };
        let Some((matched, entries)) = entries else { return self.yield_candidacy(node) };
        if !self.log.contains(matched) || !is_continuation(matched, &entries, claim.epoch) {
            node.stats.malformed += 1;
            return;
        }
        if !self.store(node, matched, &entries, false) {
            return self.fail_candidacy(node);
        }
        if self.log.last() >= last_needed {
            self.propose_self(node, &claim);
        } else if !entries.is_empty() {
            self.fetch(node);
        }
    }

    /// Proposes a claim with this node as primary and the other owners after it. The end of this node's log becomes the
    /// end of the epoch.
    fn propose_self(&mut self, node: &mut Node, claim: &Claim) {
        let me = node.me().clone();
        let others = claim.owners.iter().filter(|owner| **owner != me).cloned();
        let owners: Arc<[Owner]> = [me.clone()].into_iter().chain(others).collect();
        let end = self.log.last();
        let epoch = claim.next_epoch();
        self.start_proposal(node, Arc::new(Claim { partition: self.partition, epoch, owners, end }));
    }

    fn start_proposal(&mut self, node: &mut Node, value: Arc<Claim>) {
        let Some(candidacy) = self.role.candidate_mut() else { return };
        let ballot = candidacy.ballot.clone();
        candidacy.fetching = None;
        node.elections.lacks_quorum = false;
        candidacy.tries = 0;
        candidacy.repeat_at = node.now + node.repeat_pause_of_owners(&value);
        candidacy.proposal = Some(Proposal::new(ballot.clone(), value.clone()));
        self.propose(node, &value, &ballot);
        node.timers.cancel(&Timer::Takeover(self.partition));
    }

    /// Frees the slot of an election that finds no quorum, and repeats its messages when they are due.
    pub(crate) fn review_candidacy(&mut self, node: &mut Node) {
        let Some(claim) = self.claim() else { return };
        let Some(candidacy) = self.role.candidate() else { return };
        if node.elections.has_slot(self.partition) && !candidacy.expects_quorum(node, claim) {
            node.elections.leave(self.partition);
            node.elections.lacks_quorum = true;
        }
        // The leases of all owners expire at nearly the same time.
        let was_too_early = candidacy.tries == 0 && !node.elections.has_slot(self.partition);
        if node.now < candidacy.repeat_at && !was_too_early {
            return node.timers.set(Timer::Candidacy(self.partition), candidacy.repeat_at);
        }
        self.request_election_slot(node);
        if node.elections.has_slot(self.partition) {
            self.repeat_candidacy(node);
        }
    }

    /// Repeats unanswered messages. After too many repeats, a candidate with promises of a majority gives up its ballot.
    ///
    /// A candidate without a majority keeps its ballot until it is refused for a higher one. If it raised its ballot by
    /// itself, a node that sends but does not receive would again and again outbid the owners that can decide.
    pub(crate) fn repeat_candidacy(&mut self, node: &mut Node) {
        if !self.acceptor.is_sealed() && !self.is_primary_gone(node) {
            return self.end_candidacy(node); // The expiry of the new lease triggers the next check.
        }
        let Some(pause_min) = self.claim().map(|claim| node.repeat_pause_of_owners(claim)) else { return };
        let Some(candidacy) = self.role.candidate_mut() else { return };
        candidacy.tries = candidacy.tries.saturating_add(1);
        let has_majority = candidacy.fetching.is_some() || candidacy.proposal.is_some();
        if has_majority && candidacy.tries > CANDIDACY_TRIES_MAX {
            return self.fail_candidacy(node);
        }
        let ballot = candidacy.ballot.clone();
        let is_prepare_sent = candidacy.is_prepare_sent;
        let is_proposal_sent = candidacy.proposal.as_ref().map(|proposal| proposal.is_sent);
        let is_fetching = candidacy.fetching.is_some();
        let pause = node.timing().retry_period * 2_u32.pow(candidacy.tries.min(REPEAT_DOUBLINGS_MAX));
        candidacy.repeat_at = node.now + pause.max(pause_min);
        node.timers.set(Timer::Candidacy(self.partition), node.now + node.timing().retry_period);
        match is_proposal_sent {
            Some(true) => self.send_proposal(node, &ballot),
            Some(false) => {}
            None if is_fetching => self.fetch(node),
            None if is_prepare_sent => self.send_prepares(node, &ballot),
            None => {}
        }
    }

    /// Gives up this ballot, and schedules another try with a higher one.
    pub(crate) fn fail_candidacy(&mut self, node: &mut Node) {
        if self.role.candidate().is_none() {
            return;
        }
        node.stats.takeovers_failed += 1;
        self.end_candidacy(node);
        self.attempts = self.attempts.saturating_add(1);
        self.arm_takeover(node);
    }

    /// Leaves the takeover to an owner with a longer log. That log is trimmed, so this node cannot fetch the entries
    /// that it lacks.
    fn yield_candidacy(&mut self, node: &mut Node) {
        node.stats.takeovers_yielded += 1;
        self.attempts = self.attempts.saturating_add(2);
        self.fail_candidacy(node);
    }

    pub(crate) fn end_candidacy(&mut self, node: &mut Node) {
        if self.role.candidate().is_some() {
            self.role = ElectionRole::Follower;
            node.elections.leave(self.partition);
            node.timers.cancel(&Timer::Candidacy(self.partition));
        }
    }
}

/// Whether so many promises, of which some are conditional, allow a proposal.
pub(crate) fn is_quorum(claim: &Claim, promises: usize, conditional: usize) -> bool {
    promises - conditional >= claim.majority() || promises == claim.owners.len()
}
