//! Joining, leaving, and the check whether another process uses this member's id.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::core::{Gossip, Mode};
use crate::event::{Event, State, Transmit, Via};
use crate::members::{Evidence, SELF};
use crate::merge::EvidenceSource;
use crate::timers::Timer;
use crate::wire::{Ask, Body, Message, News, Update};

/// Largest number of joins in flight.
pub(crate) const JOINS_MAX: usize = 64;
/// Time after which a join is given up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of members that this member directly informs of its departure. The others learn it by gossip.
const LEAVE_FANOUT: usize = 16;
/// Number of questions to another process with this member's id before that process counts as gone.
const CONTEST_TRIES: u32 = 3;
/// Time that must pass before the same address is asked again.
const CONTEST_PAUSE: Duration = Duration::from_secs(10);
/// Largest number of addresses remembered as asked, and of conflicts remembered as reported.
const CONTESTS_MAX: usize = 16;

/// One rank counts as this much uptime: 50 days.
const RANK_MS: u64 = 1 << 32;

/// The check whether a process at another address uses this member's id.
#[derive(Debug)]
struct IdCheck {
    other_addr: SocketAddr,
    /// The generation that other members know for that process; 0 if none.
    generation: u64,
    seq: u64,
    tries: u32,
}

/// Whether this member is the rightful owner of its id, as far as it knows.
#[derive(Debug, Default)]
pub(crate) struct IdStatus {
    check: Option<IdCheck>,
    /// See [`Gossip::set_rank`].
    rank: u32,
    /// Whether another member accepted this member's join or joined through this member, or a check found no other
    /// process with this member's id. Until then this member is a *newcomer*.
    is_established: bool,
    /// The member that accepted this member's join while the check was running.
    deferred_sync: Option<Arc<str>>,
    recent_checks: VecDeque<(SocketAddr, Duration)>,
    /// Conflicts that were reported, by address and generation of the other process. Each causes one event.
    reported_conflicts: VecDeque<(SocketAddr, u64)>,
}

impl Gossip {
    /// Asks these addresses to accept this member into the group. The caller must repeat the call until
    /// [`Event::Synced`].
    ///
    /// Joins beyond 64 in flight are dropped and counted. This member's own address is skipped. A newcomer sends no
    /// joins while its id is contested ([`contested_at`](Self::contested_at)).
    pub fn join(&mut self, now: Duration, seeds: &[SocketAddr]) {
        if !self.takes_part() && !self.is_standby() {
            return;
        }
        self.joins.retain(|_, expires_at| *expires_at > now);
        let own_addr = self.addr;
        for to in seeds.iter().copied().filter(|to| *to != own_addr) {
            if self.joins.len() >= JOINS_MAX {
                self.stats.joins_dropped += 1;
                continue;
            }
            let nonce = self.rng.bits();
            self.joins.insert(nonce, now + JOIN_TIMEOUT);
            let (cluster, terms) = (self.cluster.clone(), self.terms.clone());
            let updates = if self.is_standby() { News::default() } else { self.full_state() };
            let payload = self.payload(&Body::Join { nonce, cluster: &cluster, terms: &terms }, &updates);
            let bytes = self.seal_for(to, &payload);
            self.transmit_in_any_mode(Transmit { to, via: Via::Stream, bytes });
        }
    }

    /// Answers a join with this member's whole state, or with a refusal and this member's terms if the terms or the
    /// cluster differ.
    pub(crate) fn on_join(&mut self, now: Duration, message: &Message<'_>) -> Option<Vec<u8>> {
        let Body::Join { nonce, cluster, terms } = message.body else { return None };
        // Ignore this member's own join, which arrives here if a seed's address is another address of this member.
        if self.joins.contains_key(&nonce) || self.mode != Mode::Active {
            return None;
        }
        let own_terms = self.terms.clone();
        if *cluster != *self.cluster || *terms != *own_terms {
            self.stats.joins_refused += 1;
            return Some(self.payload(&Body::Refuse { nonce, terms: &own_terms }, &News::default()));
        }
        let has_own_id = *message.sender == *self.id;
        let joiner = message.members.iter().find(|update| *update.id == *message.sender);
        let is_other_group = self.is_from_other_group(message, false);
        if is_other_group {
            // Do not merge the message. The reply shows the joiner that it belongs to another group.
        } else if has_own_id {
            if let Some(joiner) = joiner {
                self.check_namesake(now, joiner.addr, joiner.generation);
            }
        } else if !joiner.is_some_and(|joiner| self.is_elsewhere(joiner)) {
            // Merge only if no live member has the joiner's id at another address. Otherwise the joiner's updates
            // would override those of the live member everywhere. The joiner sends its updates when its check has
            // ended (`send_withheld_state`).
            self.merge_state(now, message, true);
        }
        // While this member checks whether another process owns its id, it must not reveal its state. The updates in
        // this join may have started the check. The joiner will repeat its join.
        if !has_own_id && self.is_contested_newcomer() {
            return None;
        }
        self.stats.joins_accepted += u64::from(!is_other_group);
        self.id_status.is_established |= !has_own_id && !is_other_group;
        let state = self.full_state();
        Some(self.payload(&Body::Welcome { nonce, terms: &own_terms }, &state))
    }

    /// Whether a live member has this id at another address. If so, the newcomer must first check whether the process
    /// at that address still lives.
    fn is_elsewhere(&self, update: &Update<'_>) -> bool {
        self.members
            .find(update.id)
            .filter(|slot| *slot != SELF)
            .and_then(|slot| self.members.at(slot))
            .is_some_and(|known| known.is_live() && known.addr != update.addr)
    }

    /// Whether a live or suspect member with this member's id is at another address.
    pub(crate) fn is_own_id_elsewhere(&self, update: &Update<'_>) -> bool {
        let is_live = matches!(update.state, State::Alive | State::Suspect);
        is_live && *update.id == *self.id && update.addr != self.addr
    }

    /// Handles the acceptance of this member's join.
    pub(crate) fn on_welcome(&mut self, now: Duration, from: SocketAddr, message: &Message<'_>) {
        let Body::Welcome { nonce, terms } = message.body else { return };
        if !self.end_join(now, nonce) {
            return;
        }
        if *terms != *self.terms {
            self.report_refusal(from, terms);
            return;
        }
        if self.is_from_other_group(message, true) {
            return;
        }
        if let Some(other) = message.members.iter().find(|update| self.is_own_id_elsewhere(update)) {
            // Check even a process with a lower generation than this one: it may still live at that address.
            self.check_id_at(now, other.addr, other.generation);
        }
        self.merge_state(now, message, false);
        let with: Arc<str> = message.sender.into();
        if self.id_status.check.is_some() {
            self.id_status.deferred_sync = Some(with);
        } else {
            self.id_status.is_established = true;
            self.emit(Event::Synced { with });
        }
    }

    fn merge_state(&mut self, now: Duration, message: &Message<'_>, spread: bool) {
        for update in &message.members {
            self.merge_update(now, update, EvidenceSource::Exchange { spread });
        }
        for record in &message.records {
            self.merge_record(now, record, spread);
        }
    }

    /// Handles the refusal of this member's join.
    pub(crate) fn on_refuse(&mut self, now: Duration, from: SocketAddr, nonce: u64, terms: &[u8]) {
        if self.end_join(now, nonce) {
            self.report_refusal(from, terms);
        }
    }

    fn report_refusal(&mut self, by: SocketAddr, terms: &[u8]) {
        self.stats.joins_refused_by_peer += 1;
        self.emit(Event::Refused { by, terms: terms.to_vec() });
    }

    fn end_join(&mut self, now: Duration, nonce: u64) -> bool {
        let is_expected = self.joins.remove(&nonce).is_some_and(|expires_at| expires_at > now);
        self.stats.joins_unexpected += u64::from(!is_expected);
        is_expected
    }

    /// Informs some members directly that this member leaves, and the others by gossip. This member then stops probing.
    /// The caller must keep driving this member for a few gossip intervals, so that the departure becomes known.
    pub fn leave(&mut self, now: Duration) {
        if self.mode != Mode::Active {
            return;
        }
        self.mode = Mode::Leaving;
        self.leave_tree(now);
        let Some(me) = self.members.at(SELF) else { return };
        let evidence = Evidence { state: State::Left, ..me.evidence };
        self.announce_self(now, evidence);
        for slot in self.members.sample(LEAVE_FANOUT, None, &mut self.rng) {
            self.send_to(slot, &Body::Leave);
        }
    }

    /// Asks the process at `other_addr` whether it uses this member's id. `generation` is what the group knows of
    /// this id at that address, or 0. If no answer arrives, this member had that address at an earlier start. Its
    /// generation must then be above `generation`, and is raised if necessary.
    pub(crate) fn check_id_at(&mut self, now: Duration, other_addr: SocketAddr, generation: u64) {
        let id_status = &mut self.id_status;
        if let Some(check) = id_status.check.as_mut().filter(|check| check.other_addr == other_addr) {
            check.generation = check.generation.max(generation);
        }
        id_status.recent_checks.retain(|(_, at)| now < *at + CONTEST_PAUSE);
        let is_busy = id_status.check.is_some() || id_status.recent_checks.len() >= CONTESTS_MAX;
        if self.mode != Mode::Active
            || other_addr == self.addr
            || is_busy
            || id_status.recent_checks.iter().any(|(addr, _)| *addr == other_addr)
        {
            return;
        }
        id_status.recent_checks.push_back((other_addr, now));
        let seq = self.rng.bits();
        id_status.check = Some(IdCheck { other_addr, generation, seq, tries: 0 });
        self.on_contest_due(now);
    }

    /// Repeats the question, or concludes that no process answers.
    pub(crate) fn on_contest_due(&mut self, now: Duration) {
        let Some(check) = self.id_status.check.as_mut() else { return };
        if check.tries < CONTEST_TRIES {
            check.tries += 1;
            let (other_addr, seq) = (check.other_addr, check.seq);
            let body = Body::WhoIs { seq, uptime_ms: self.uptime_ms(now), addr: self.addr };
            self.send_bare(other_addr, &body);
            self.timers.set(Timer::Contest, now + self.config.probe_timeout);
            return;
        }
        let generation = check.generation;
        self.id_status.check = None;
        self.schedule_relink(now);
        let was_newcomer = !std::mem::replace(&mut self.id_status.is_established, true);
        if self.generation() <= generation {
            self.exceed_generation(now, generation);
        } else {
            self.spread_member(now, SELF);
        }
        if let Some(with) = self.id_status.deferred_sync.take() {
            if was_newcomer {
                self.send_withheld_state(&with);
            }
            self.emit(Event::Synced { with });
        }
    }

    /// Sends this member's state to `with`, the member that accepted this member's join without merging the state in
    /// the join. `with` merges the state now and spreads it. If the message is lost, anti-entropy repairs the loss.
    fn send_withheld_state(&mut self, with: &str) {
        let slot = self.members.find(with).filter(|slot| *slot != SELF);
        let Some(to) = slot.and_then(|slot| self.members.at(slot)).map(|member| member.addr) else { return };
        let payload = self.payload(&Body::Delta(Ask::Nothing), &self.full_state());
        self.send_stream(to, &payload);
    }

    /// Handles the question of another process that uses the same id as this member. Answers it, and asks that
    /// process in return. Believes that the process lives only after its answer.
    pub(crate) fn on_who_is(&mut self, now: Duration, message: &Message<'_>, from: SocketAddr) {
        let Body::WhoIs { seq, addr, .. } = message.body else { return };
        if *message.sender != *self.id || addr == self.addr {
            return;
        }
        // Send the question before the answer: if the other process is the younger one, its program stops once it has
        // the answer.
        self.check_namesake(now, addr, message.generation);
        let body = Body::IAm { seq, uptime_ms: self.uptime_ms(now) };
        self.send_bare(from, &body);
    }

    /// Checks a process that uses this member's id, unless the conflict with that process has already been reported.
    fn check_namesake(&mut self, now: Duration, other_addr: SocketAddr, generation: u64) {
        if !self.id_status.reported_conflicts.contains(&(other_addr, generation)) {
            // No other member knows that process, so there is no generation to exceed.
            self.check_id_at(now, other_addr, 0);
        }
    }

    /// Handles the answer of another living process with this member's id. The younger of the two processes must not
    /// serve, and falls silent at once.
    pub(crate) fn on_i_am(&mut self, now: Duration, message: &Message<'_>, seq: u64, uptime_ms: u64) {
        let Some(check) = self.id_status.check.take_if(|check| check.seq == seq) else {
            self.stats.answers_unexpected += 1;
            return;
        };
        self.timers.cancel(&Timer::Contest);
        self.id_status.deferred_sync = None;
        self.schedule_relink(now);
        let other_addr = check.other_addr;
        let newcomer = (self.uptime_ms(now), self.addr) < (uptime_ms, other_addr);
        if newcomer {
            self.mode = Mode::Muted;
        }
        let conflict = (other_addr, message.generation);
        if self.id_status.reported_conflicts.contains(&conflict) {
            return;
        }
        if self.id_status.reported_conflicts.len() >= CONTESTS_MAX {
            self.id_status.reported_conflicts.pop_front();
        }
        self.id_status.reported_conflicts.push_back(conflict);
        self.stats.conflicts += 1;
        self.emit(Event::Conflict { id: self.id.clone(), here: self.addr, there: other_addr, newcomer });
    }

    /// The address of another process with this member's id, while this member checks whether that process lives;
    /// `None` otherwise. The check lasts three probe timeouts at most, and ends in [`Event::Conflict`] if the process
    /// answers.
    ///
    /// A program that does not serve yet must neither begin to serve nor publish its records while this is `Some`.
    #[must_use]
    pub fn contested_at(&self) -> Option<SocketAddr> {
        self.id_status.check.as_ref().map(|check| check.other_addr)
    }

    /// Of two processes with one id, the one with the higher rank keeps the id. The uptime decides between equal ranks.
    /// *Default*: 0.
    pub fn set_rank(&mut self, rank: u32) {
        self.id_status.rank = rank;
    }

    /// Whether this member is no longer a newcomer.
    pub(crate) fn is_established(&self) -> bool {
        self.id_status.is_established
    }

    /// Whether this member is a newcomer whose id may belong to a living process. It then sends no updates.
    pub(crate) fn is_contested_newcomer(&self) -> bool {
        self.id_status.check.is_some() && !self.id_status.is_established
    }

    fn uptime_ms(&self, now: Duration) -> u64 {
        let uptime = u64::try_from(now.saturating_sub(self.started_at).as_millis()).unwrap_or(u64::MAX);
        match self.id_status.rank {
            0 => uptime,
            rank => u64::from(rank) * RANK_MS + uptime.min(RANK_MS - 1),
        }
    }

    /// Sends a datagram without updates. A contested newcomer must not send updates. At an address that may be vacant,
    /// updates would be lost.
    pub(crate) fn send_bare(&mut self, to: SocketAddr, body: &Body<'_>) {
        let payload = self.payload(body, &News::default());
        let bytes = self.seal_for(to, &payload);
        self.transmit(Transmit { to, via: Via::Datagram, bytes });
    }
}

/// Joins in flight: the nonce of each join, and the time until which a reply is accepted.
pub(crate) type Joins = BTreeMap<u64, Duration>;
