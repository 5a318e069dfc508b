//! The failure detector: direct pings, indirect pings through other members, and what a missing answer means.
//!
//! *Source*: SWIM, section 3.1 (ping, ping-req); Lifeguard, section IV-A (local health, nack).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::KeyMark;
use crate::core::{Gossip, Mode, ReplyKey};
use crate::event::{Event, State};
use crate::members::Slot;
use crate::suspicion::{SuspectShare, Suspicion};
use crate::timers::{Timer, suspects_from};
use crate::wire::Body;

/// Largest number of pings in flight on behalf of other members.
pub(crate) const RELAYS_MAX: usize = 256;
/// Time after which a relay answers with a nack, in percent of the requester's timeout. A relay is a member that pings
/// on behalf of another one.
const NACK_AT_PERCENT: u32 = 80;

/// Largest number of suspects that are warned in one period.
const WARNINGS_MAX: usize = 16;
/// Largest number of suspects that wait for a probe out of turn. By the time that a further one would be probed, other
/// members have probed it.
const SUSPECTS_TO_PROBE_MAX: usize = 16;
/// Largest number of members that may be skipped when the next member in turn is chosen.
const SKIPPED_MAX: usize = 16;

/// A probe in flight. Its target is the member in turn, or a member that others suspect.
#[derive(Debug)]
pub(crate) struct Probe {
    slot: Slot,
    id: Arc<str>,
    seq: u32,
    ack_route: Option<AckRoute>,
    /// Number of relays that were asked to ping the target.
    relays_asked: u32,
    /// Number of relays that answered with a nack. These relays are reachable, but the target has not answered them.
    nacks: u32,
}

/// The route by which the ack of a probe came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AckRoute {
    /// The ack came in a datagram from the target itself.
    Direct,
    /// The ack came through another member, or by stream.
    Indirect,
}

#[cfg(test)]
impl Probe {
    pub(crate) fn slot(&self) -> Slot {
        self.slot
    }

    pub(crate) fn seq(&self) -> u32 {
        self.seq
    }
}

/// A ping that this member sends on behalf of another one, the requester.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RelayedPing {
    requester: SocketAddr,
    requester_seq: u32,
    /// The key with which the request was encrypted, if it is not the key in use.
    key: Option<KeyMark>,
}

impl Gossip {
    /// Ends a probe period: judges its probes and begins the next ones.
    pub(crate) fn on_probe_period(&mut self, now: Duration) {
        self.judge_probes(now);
        if self.takes_part() {
            self.begin_probes(now);
            self.warn_suspects(now);
        }
        let period = self.config.probe_interval * self.timer_factor();
        self.timers.set(Timer::ProbePeriod, now + period);
    }

    fn judge_probes(&mut self, now: Duration) {
        self.timers.cancel(&Timer::ProbeTimeout);
        for probe in std::mem::take(&mut self.probes) {
            let is_listed = self.members.at(probe.slot).is_some_and(|member| *member.id == *probe.id);
            if !is_listed {
                continue;
            }
            if let Some(route) = probe.ack_route {
                self.note_answer(probe.slot, route == AckRoute::Direct);
                if route == AckRoute::Direct {
                    self.pull_if_neighbours_are_unreachable(probe.slot);
                }
                continue;
            }
            self.stats.probes_failed += 1;
            self.note_unanswered(probe.slot);
            // A missing nack suggests that the fault is at this member. Without relays, the location of the fault is
            // unknown.
            let health_penalty =
                if probe.relays_asked == 0 { 1 } else { probe.relays_asked.saturating_sub(probe.nacks) };
            self.worsen_health(health_penalty);
            self.accuse(now, probe.slot);
        }
    }

    /// Probes the next member in turn. If many members are suspect, probes two, to replace the probes that the suspects
    /// would send. In addition, probes one member that others suspect. That probe is an extra one, so that the other
    /// members are still probed, however many are suspect.
    fn begin_probes(&mut self, now: Duration) {
        let probes_in_turn = if self.members.suspect_share() == SuspectShare::Few { 1 } else { 2 };
        for _ in 0..probes_in_turn {
            if let Some(slot) = self.next_in_turn() {
                self.begin_probe(now, slot);
            }
        }
        if let Some(slot) = self.next_suspect_to_probe() {
            self.begin_probe(now, slot);
        }
    }

    /// Begins a probe of a member, unless another probe of that member is in flight.
    fn begin_probe(&mut self, now: Duration, slot: Slot) {
        if self.probes.iter().any(|probe| probe.slot == slot) {
            return;
        }
        let Some(id) = self.members.at(slot).map(|member| Arc::<str>::from(member.id)) else { return };
        let seq = self.rng.bits_u32();
        self.stats.probes += 1;
        self.send_to(slot, &Body::Ping { seq, target: &id });
        self.probes.push(Probe { slot, id, seq, ack_route: None, relays_asked: 0, nacks: 0 });
        self.timers.set(Timer::ProbeTimeout, now + self.config.probe_timeout * self.timer_factor());
    }

    /// Chooses the next member to probe. Suspects with enough accusers are skipped: they are already given time to
    /// refute, and one more accuser changes nothing.
    pub(crate) fn next_in_turn(&mut self) -> Option<Slot> {
        for _ in 0..SKIPPED_MAX {
            let slot = self.members.next_probe(&mut self.rng)?;
            if !self.members.suspicion(slot).is_some_and(Suspicion::has_enough_accusers) {
                return Some(slot);
            }
        }
        self.members.next_probe(&mut self.rng)
    }

    /// Takes the next suspect from the queue. Skips members that are no longer suspect, and suspects for which an
    /// accusation by this member would make no difference.
    pub(crate) fn next_suspect_to_probe(&mut self) -> Option<Slot> {
        while let Some(slot) = self.suspects_to_probe.pop_front() {
            if self.members.suspicion(slot).is_some_and(|suspicion| suspicion.would_count(&self.id)) {
                return Some(slot);
            }
        }
        None
    }

    /// Queues a member that others suspect for a probe out of turn.
    pub(crate) fn queue_probe(&mut self, slot: Slot) {
        if self.suspects_to_probe.len() < SUSPECTS_TO_PROBE_MAX && !self.suspects_to_probe.contains(&slot) {
            self.suspects_to_probe.push_back(slot);
        }
    }

    /// Warns suspects in every period: tells them that they are suspected. A suspect that only this member accuses may
    /// not know of the suspicion, because this member's messages were lost. If the suspect lives, it refutes as soon as
    /// it knows. If it never learned of the suspicion, it would stay suspect for the longest duration of a suspicion,
    /// and then be declared dead.
    ///
    /// After a network split has healed, every remaining suspect is warned. The living ones have all refuted, but some
    /// of so many refutations were lost.
    fn warn_suspects(&mut self, now: Duration) {
        let is_healing = self.is_healing(now);
        let first = self.members.any_slot(&mut self.rng);
        let suspects_to_warn = suspects_from(&self.timers, first).filter(|slot| {
            let suspicion = self.members.suspicion(*slot);
            suspicion.is_some_and(|suspicion| is_healing || suspicion.is_accused_only_by(&self.id))
        });
        for slot in suspects_to_warn.take(WARNINGS_MAX).collect::<Vec<_>>() {
            self.stats.warnings += 1;
            self.send_to(slot, &Body::Gossip);
        }
    }

    /// Whether a network split has just ended. The answer stays `true` for one anti-entropy interval, in which lost
    /// updates are found.
    fn is_healing(&mut self, now: Duration) -> bool {
        let suspect_share = self.members.suspect_share();
        if suspect_share == SuspectShare::TooMany {
            self.split_seen_at = Some(now);
        }
        let healing_end = self.split_seen_at.map(|at| at + self.config.anti_entropy_interval);
        suspect_share <= SuspectShare::Several && healing_end.is_some_and(|healing_end| now < healing_end)
    }

    /// Handles a missing ack: asks other members to ping the target, and repeats the ping by stream.
    pub(crate) fn on_probe_timeout(&mut self, now: Duration) {
        let period_end = self.timers.deadline(&Timer::ProbePeriod).unwrap_or(now);
        let timeout_ms = period_end.saturating_sub(now).as_millis().min(u128::from(u16::MAX)) as u16;
        let mut probes = std::mem::take(&mut self.probes);
        for probe in probes.iter_mut().filter(|probe| probe.ack_route.is_none()) {
            let Some(addr) = self.members.at(probe.slot).map(|member| member.addr) else { continue };
            // Ask suspects last: if they did not answer, that would count as a fault of this member and slow down all
            // its probes.
            let relays = self.members.sample_unsuspected_first(
                self.config.indirect_probes,
                Some(probe.slot),
                &mut self.rng,
            );
            for relay in &relays {
                let body = Body::PingReq { seq: probe.seq, target: &probe.id, addr, timeout_ms };
                self.send_to(*relay, &body);
            }
            probe.relays_asked = relays.len() as u32;
            self.ping_by_stream(probe.slot, probe.seq, &probe.id);
        }
        self.probes = probes;
    }

    pub(crate) fn on_ping(&mut self, from: SocketAddr, sender: &str, seq: u32, target: &str) {
        if *target != *self.id {
            self.stats.pings_misaddressed += 1;
            return;
        }
        let peer = self.members.find(sender);
        self.send_datagram(from, peer, &Body::Ack { seq });
    }

    /// Handles an ack. `by` is the sender of the datagram, or `None` if the ack came by stream.
    pub(crate) fn on_ack(&mut self, by: Option<&str>, seq: u32) {
        if let Some(probe) = self.probes.iter_mut().find(|probe| probe.seq == seq) {
            let is_first = probe.ack_route.is_none();
            if by == Some(&*probe.id) {
                probe.ack_route = Some(AckRoute::Direct);
            } else if is_first {
                probe.ack_route = Some(AckRoute::Indirect);
            }
            if !is_first {
                self.stats.answers_unexpected += 1;
                return;
            }
            if self.probes.iter().all(|probe| probe.ack_route.is_some()) {
                self.timers.cancel(&Timer::ProbeTimeout);
            }
            self.set_health(self.health.saturating_sub(1));
        } else if let Some(relay) = self.relays.remove(&seq) {
            self.timers.cancel(&Timer::RelayNack(seq));
            self.timers.cancel(&Timer::RelayEnd(seq));
            self.reply_to_requester(&relay, &Body::Ack { seq: relay.requester_seq });
        } else {
            self.stats.answers_unexpected += 1;
            by.into_iter().for_each(|by| self.note_late_answer(by));
        }
    }

    pub(crate) fn on_nack(&mut self, seq: u32) {
        match self.probes.iter_mut().find(|probe| probe.seq == seq && probe.nacks < probe.relays_asked) {
            Some(probe) => probe.nacks += 1,
            None => self.stats.answers_unexpected += 1,
        }
    }

    pub(crate) fn on_ping_req(
        &mut self,
        now: Duration,
        from: SocketAddr,
        seq: u32,
        target: (&str, SocketAddr),
        timeout_ms: u16,
    ) {
        let own_seq = self.rng.bits_u32();
        if self.relays.len() >= RELAYS_MAX || self.relays.contains_key(&own_seq) {
            self.stats.relays_refused += 1;
            return;
        }
        let (id, addr) = target;
        let timeout = Duration::from_millis(u64::from(timeout_ms));
        self.stats.relays += 1;
        let key = self.reply_key.map(|reply_key| reply_key.key);
        self.relays.insert(own_seq, RelayedPing { requester: from, requester_seq: seq, key });
        self.timers.set(Timer::RelayNack(own_seq), now + timeout * NACK_AT_PERCENT / 100);
        self.timers.set(Timer::RelayEnd(own_seq), now + timeout);
        let peer = self.members.find(id);
        self.send_datagram(addr, peer, &Body::Ping { seq: own_seq, target: id });
    }

    pub(crate) fn on_relay_nack(&mut self, seq: u32) {
        if let Some(relay) = self.relays.get(&seq).copied() {
            self.reply_to_requester(&relay, &Body::Nack { seq: relay.requester_seq });
        }
    }

    /// Sends an answer to the requester of a ping, encrypted with the key of its request.
    fn reply_to_requester(&mut self, relay: &RelayedPing, body: &Body<'_>) {
        let reply_key = relay.key.map(|key| ReplyKey { key, from: relay.requester, listed_addr: None });
        let previous = std::mem::replace(&mut self.reply_key, reply_key);
        self.send_datagram(relay.requester, None, body);
        self.reply_key = previous;
    }

    /// Tells a sender what this member believes about it, in two cases. If the sender is believed dead, it can then
    /// refute. If a newer generation of the sender is known, the sender learns that another process may have taken its
    /// id while it was cut off.
    pub(crate) fn correct_sender(&mut self, now: Duration, from: SocketAddr, sender: &str, generation: u64) {
        let Some(slot) = self.members.find(sender) else { return };
        let Some(known) = self.members.at(slot) else { return };
        let is_dead = known.state() == State::Dead && known.evidence.generation >= generation;
        let is_replaced = known.is_live() && known.evidence.generation > generation;
        if is_dead || is_replaced {
            self.stats.dead_answered += u64::from(is_dead);
            self.stats.replaced_answered += u64::from(is_replaced);
            self.send_belief_about(slot, from);
        }
        if is_dead {
            self.note_missing_refutation(now, slot);
        }
    }

    /// Handles a pause of this process, which shows because the timers fired far too late. The answers missed meanwhile
    /// say nothing about other members, so the probes in flight are void.
    pub(crate) fn on_pause_noticed(&mut self, now: Duration) {
        self.stats.pauses += 1;
        self.paused_at = Some(now);
        self.timers.cancel(&Timer::ProbeTimeout);
        self.probes.clear();
        self.worsen_health(1);
    }

    /// The factor by which local health multiplies both probe timers.
    pub(crate) fn timer_factor(&self) -> u32 {
        self.health + 1
    }

    pub(crate) fn worsen_health(&mut self, by: u32) {
        self.set_health((self.health + by).min(self.config.health_max));
    }

    fn set_health(&mut self, health: u32) {
        if health != self.health {
            self.health = health;
            self.emit(Event::Health(health));
        }
    }

    /// Whether this member begins probes and exchanges of state. It begins neither once it has left or has lost a
    /// conflict over its id, nor while it is a newcomer whose id is contested.
    pub(crate) fn takes_part(&self) -> bool {
        self.mode == Mode::Active && !self.is_contested_newcomer()
    }
}
