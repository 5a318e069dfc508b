//! How evidence changes this member's beliefs about the members of the group, and how records are merged.
//!
//! *Source*: SWIM, section 4.2 (suspicion, incarnations). *Additions*: the generation before the incarnation, refutable
//! deaths and the expiry gate (see `docs/internals/gossip.md`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::core::{Gossip, Mode};
use crate::event::{DeadCause, Event, State};
use crate::members::{Belief, Evidence, SELF, Slot};
use crate::records::RecordMergeOutcome;
use crate::suspicion::Suspicion;
use crate::timers::Timer;
use crate::wire::{Body, LIFE_MAX, RecordEntry, Update};

/// Expected number of members that probe a suspect out of turn. Each member that learns of the suspicion decides at
/// random whether it does so.
const EXTRA_PROBERS: usize = 8;

/// How evidence reached this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EvidenceSource {
    /// Evidence in an update that spreads by gossip.
    Gossip,
    /// Evidence that may be old: from a join or from anti-entropy, or from a sender that is believed dead. If it says
    /// that a member is dead, that counts only as a suspicion.
    Exchange {
        /// Whether evidence that is new here is passed on, because other members probably lack it, too.
        spread: bool,
    },
}

/// The outcome of merging evidence about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergeOutcome {
    /// The evidence changed what this member believes.
    Newer,
    /// This member had the same evidence, or ignored the evidence.
    Known,
    /// This member has newer evidence.
    Older,
    /// The evidence wrongly accused this member. Its sender must receive the refutation.
    Refuted,
}

impl Gossip {
    /// Merges evidence about a member. The greater evidence wins. A death from an [`EvidenceSource::Exchange`] counts
    /// only as a suspicion if the member was believed alive or suspect.
    pub(crate) fn merge_update(
        &mut self,
        now: Duration,
        update: &Update<'_>,
        source: EvidenceSource,
    ) -> MergeOutcome {
        if *update.id == *self.id {
            return self.merge_update_about_self(now, update);
        }
        let Some(slot) = self.members.find(update.id) else {
            return self.add_member(now, update, source);
        };
        let Some(member) = self.members.at(slot) else { return MergeOutcome::Known };
        let (known, is_live, addr) = (member.evidence, member.is_live(), member.addr);
        let mut evidence = Evidence::from(update);
        let is_old_verdict =
            evidence.state == State::Dead && is_live && source != EvidenceSource::Gossip && evidence > known;
        if is_old_verdict {
            // The verdict may be old, and the member is believed alive. Suspect the member, so that it can refute.
            evidence.state = State::Suspect;
        }
        let outcome = if evidence > known {
            let spread = source != (EvidenceSource::Exchange { spread: false });
            self.apply_evidence(now, slot, evidence, update, spread);
            MergeOutcome::Newer
        } else if evidence == known {
            self.stats.members_address_conflicts += u64::from(addr != update.addr);
            if evidence.state == State::Suspect {
                self.confirm(now, slot, update.by);
            }
            if is_old_verdict {
                self.note_other_verdict(now, slot);
            }
            MergeOutcome::Known
        } else {
            MergeOutcome::Older
        };
        if is_old_verdict {
            self.send_to(slot, &Body::Gossip);
        }
        outcome
    }

    fn add_member(&mut self, now: Duration, update: &Update<'_>, source: EvidenceSource) -> MergeOutcome {
        if self.members.is_outdated(update.id, update.into()) {
            return MergeOutcome::Known;
        }
        let Some(slot) = self.members.insert(update, now, &mut self.rng, &mut self.sums) else {
            self.stats.members_refused += 1;
            return MergeOutcome::Known;
        };
        if matches!(update.state, State::Alive | State::Suspect) {
            self.announce_up(slot);
        }
        self.enter_state(now, slot, State::Left, update);
        if source != (EvidenceSource::Exchange { spread: false }) {
            self.spread_member(now, slot);
        }
        MergeOutcome::Newer
    }

    /// Replaces this member's belief about a member, and emits the events that follow from the change.
    fn apply_evidence(
        &mut self,
        now: Duration,
        slot: Slot,
        evidence: Evidence,
        update: &Update<'_>,
        spread: bool,
    ) {
        let Some(member) = self.members.at(slot) else { return };
        let (previous, addr) = (member.evidence, member.addr);
        self.timers.cancel(&Timer::Suspicion(slot));
        self.timers.cancel(&Timer::Forget(slot));
        let by = (!update.by.is_empty()).then(|| Arc::from(update.by));
        let belief = Belief { evidence, addr: update.addr, by };
        self.members.set(slot, belief, now, &mut self.rng, &mut self.sums);
        let is_live = matches!(evidence.state, State::Alive | State::Suspect);
        let was_live = matches!(previous.state, State::Alive | State::Suspect);
        let has_restarted_or_moved = previous.generation != evidence.generation || addr != update.addr;
        if is_live != was_live || has_restarted_or_moved {
            self.forget_path(slot);
        } else if (previous.state, evidence.state) == (State::Suspect, State::Alive) {
            self.note_refutation(slot);
        }
        if is_live && (!was_live || has_restarted_or_moved)
            || evidence.state == State::Alive && previous.state != State::Alive
        {
            self.announce_up(slot);
        }
        self.enter_state(now, slot, previous.state, update);
        if spread {
            self.spread_member(now, slot);
        }
    }

    /// Sets the timers and emits the events for the state that a member has entered.
    fn enter_state(&mut self, now: Duration, slot: Slot, previous: State, update: &Update<'_>) {
        self.schedule_relink(now);
        let members = self.members.live_count();
        let Some(member) = self.members.at(slot) else { return };
        let (id, by): (Arc<str>, Arc<str>) = (member.id.into(), member.by.into());
        let was_live = matches!(previous, State::Alive | State::Suspect);
        match member.evidence.state {
            State::Alive => {}
            State::Suspect => {
                let is_second_hand = *by != *self.id;
                let suspicion = Suspicion::new(&self.config, now, members, by);
                self.timers.set(Timer::Suspicion(slot), suspicion.deadline());
                self.members.suspect(slot, suspicion);
                self.stats.suspicions += 1;
                if is_second_hand && self.rng.index(members) < EXTRA_PROBERS {
                    self.queue_probe(slot);
                }
                if previous != State::Suspect {
                    self.emit(Event::Suspect { id });
                }
            }
            State::Dead => {
                self.timers.set(Timer::Forget(slot), now + self.config.forget_after);
                if was_live {
                    let is_own_verdict = *update.by == *self.id;
                    let cause = if is_own_verdict { DeadCause::Expired } else { DeadCause::Told { by } };
                    self.emit(Event::Dead { id, cause });
                }
            }
            State::Left => {
                self.timers.set(Timer::Forget(slot), now + self.config.forget_after);
                if previous != State::Left {
                    self.emit(Event::Left { id });
                }
            }
        }
    }

    fn announce_up(&mut self, slot: Slot) {
        if let Some(member) = self.members.at(slot) {
            let (id, addr, generation) = (member.id.into(), member.addr, member.evidence.generation);
            self.emit(Event::Up { id, addr, generation });
        }
    }

    /// Counts another accuser of a suspect. A further accuser shortens the suspicion, and is named to other members.
    fn confirm(&mut self, now: Duration, slot: Slot, by: &str) {
        let Some(suspicion) = self.members.suspicion_mut(slot) else { return };
        let Some(by) = suspicion.confirm(by) else { return };
        let (deadline, is_warned) = (suspicion.deadline(), suspicion.is_warned());
        self.members.set_accuser(slot, by);
        // A suspect that was warned of the suspicion must have its full time to refute, however many members accuse it
        // meanwhile.
        if !is_warned {
            self.timers.set(Timer::Suspicion(slot), deadline.max(now));
        }
        self.spread_member(now, slot);
    }

    /// Notes that another member has declared a suspect of this member dead. That verdict may be old, so it is not
    /// adopted. But once this member's own suspicion has run out, bad local health no longer delays its verdict.
    fn note_other_verdict(&mut self, now: Duration, slot: Slot) {
        let Some(suspicion) = self.members.suspicion_mut(slot) else { return };
        suspicion.note_other_verdict();
        let is_expired = suspicion.deadline() <= now && !suspicion.is_warned();
        if is_expired {
            self.timers.set(Timer::Suspicion(slot), now);
        }
    }

    /// Accuses a member after a failed probe: begins a suspicion, or confirms one.
    pub(crate) fn accuse(&mut self, now: Duration, slot: Slot) {
        let me = self.id.clone();
        let Some(member) = self.members.at(slot) else { return };
        let (id, evidence, addr) = (member.id.to_owned(), member.evidence, member.addr);
        match evidence.state {
            State::Suspect => self.confirm(now, slot, &me),
            State::Alive => {
                let evidence = Evidence { state: State::Suspect, ..evidence };
                let update = update_with(&id, evidence, addr, &me);
                self.apply_evidence(now, slot, evidence, &update, true);
            }
            State::Dead | State::Left => {}
        }
    }

    /// Handles a suspicion that has run out: declares the suspect dead, or delays the verdict. The expiry gate delays
    /// the verdict in two cases: while this member is slow or cut off, because it may have missed the refutation, and
    /// while so many members are suspect that the network may be split.
    pub(crate) fn on_suspicion_expired(&mut self, now: Duration, slot: Slot) {
        let Some(suspicion) = self.members.suspicion(slot) else { return };
        let (gate_end, has_other_verdict) = (suspicion.gate_end(), suspicion.has_other_verdict());
        let is_gated = self.may_have_missed_refutation(now) || self.health > 0 && !has_other_verdict;
        // If the network may be split, verdicts of other members do not count, because those members see no more of the
        // network than this one.
        let is_held = now < suspicion.verdict_not_before(self.members.suspect_share());
        if self.config.expiry_gate && now < gate_end && (is_gated || is_held) {
            self.stats.expiries_gated += u64::from(is_gated);
            self.stats.expiries_held += u64::from(is_held);
            let next_attempt = (now + self.config.probe_interval).min(gate_end);
            self.timers.set(Timer::Suspicion(slot), next_attempt);
            // The suspect is warned again before the verdict, because its refutation after the last warning may have
            // been lost.
            if let Some(suspicion) = self.members.suspicion_mut(slot) {
                suspicion.delay_verdict();
            }
            // While the network seems split, no member declares others dead, so there is no verdict to ask for.
            if !is_held {
                self.request_verdicts(now);
            }
            return;
        }
        // The suspect may have refuted long ago, and the refutation may have been lost. Give the suspect one more
        // chance to refute.
        if self.members.suspicion_mut(slot).is_some_and(Suspicion::warn) {
            self.stats.warnings += 1;
            self.send_to(slot, &Body::Gossip);
            self.timers.set(Timer::Suspicion(slot), now + self.config.probe_timeout);
            return;
        }
        let Some(member) = self.members.at(slot) else { return };
        let (id, addr, me) = (member.id.to_owned(), member.addr, self.id.clone());
        let evidence = Evidence { state: State::Dead, ..member.evidence };
        self.stats.expiries += 1;
        self.apply_evidence(now, slot, evidence, &update_with(&id, evidence, addr, &me), true);
    }

    fn may_have_missed_refutation(&self, now: Duration) -> bool {
        let has_no_contact = now.saturating_sub(self.last_contact) > self.config.probe_interval;
        let has_just_resumed = self.paused_at.is_some_and(|at| now < at + self.config.probe_interval);
        has_no_contact || has_just_resumed
    }

    /// Stops listing a dead or departed member. Its records stay.
    pub(crate) fn on_forget_due(&mut self, slot: Slot) {
        self.broadcasts.forget_member(slot);
        self.timers.cancel(&Timer::Suspicion(slot));
        self.forget_path(slot);
        if let Some(id) = self.members.forget(slot, &mut self.sums) {
            self.stats.members_forgotten += 1;
            self.emit(Event::Forgotten { id });
        }
    }

    /// Merges evidence about this member, and refutes what is wrong.
    fn merge_update_about_self(&mut self, now: Duration, update: &Update<'_>) -> MergeOutcome {
        let Some(me) = self.members.at(SELF) else { return MergeOutcome::Known };
        let own_evidence = me.evidence;
        if self.mode != Mode::Active {
            return MergeOutcome::Known;
        }
        let is_elsewhere = self.is_own_id_elsewhere(update);
        if is_elsewhere && !self.is_established() {
            // Check even a process with a lower generation than this one: it may still live at that address.
            self.check_id_at(now, update.addr, update.generation);
        }
        if self.is_contested_newcomer() {
            return MergeOutcome::Known;
        }
        if (update.generation, update.incarnation) < (own_evidence.generation, own_evidence.incarnation) {
            // This member refuted the accusation long ago. The member that repeats it has missed the refutation, so
            // send it again.
            let is_accused = update.state != State::Alive;
            return if is_accused { MergeOutcome::Refuted } else { MergeOutcome::Older };
        }
        if is_elsewhere {
            // Either another process with this member's id is at that address, or this member had that address at an
            // earlier start. Ask there.
            self.check_id_at(now, update.addr, update.generation);
            return MergeOutcome::Known;
        }
        if update.generation > own_evidence.generation {
            // This member had a higher generation at an earlier start. Continue with a generation above that.
            self.exceed_generation(now, update.generation);
            return MergeOutcome::Refuted;
        }
        match update.state {
            State::Alive if update.incarnation == own_evidence.incarnation => return MergeOutcome::Known,
            State::Alive | State::Left => {}
            State::Suspect | State::Dead => self.worsen_health(1),
        }
        self.stats.refutations += 1;
        let incarnation = (update.incarnation + 1).min(LIFE_MAX);
        self.announce_self(now, Evidence { incarnation, ..own_evidence });
        MergeOutcome::Refuted
    }

    /// Changes this member's generation to a value above `generation`, which this member had at an earlier start.
    pub(crate) fn exceed_generation(&mut self, now: Duration, generation: u64) {
        let generation = (generation + 1).min(LIFE_MAX);
        self.announce_self(now, Evidence { generation, incarnation: 0, state: State::Alive });
    }

    /// Changes the address at which other members reach this one.
    pub fn set_address(&mut self, now: Duration, addr: SocketAddr) {
        let Some(me) = self.members.at(SELF).filter(|me| me.addr != addr && self.mode == Mode::Active) else {
            return;
        };
        // Other members accept a new address only with newer evidence.
        let evidence = Evidence { incarnation: (me.evidence.incarnation + 1).min(LIFE_MAX), ..me.evidence };
        self.addr = addr;
        self.members.set(SELF, Belief { evidence, addr, by: None }, now, &mut self.rng, &mut self.sums);
        self.spread_member(now, SELF);
    }

    pub(crate) fn announce_self(&mut self, now: Duration, evidence: Evidence) {
        let Some(me) = self.members.at(SELF) else { return };
        let belief = Belief { evidence, addr: me.addr, by: None };
        self.members.set(SELF, belief, now, &mut self.rng, &mut self.sums);
        self.spread_member(now, SELF);
    }

    /// Merges a record, and spreads it if it is new here.
    pub(crate) fn merge_record(
        &mut self,
        now: Duration,
        entry: &RecordEntry<'_>,
        spread: bool,
    ) -> RecordMergeOutcome {
        let outcome = self.records.merge(entry, &mut self.sums);
        let (changed, ours_wins, first) = match outcome {
            RecordMergeOutcome::Same | RecordMergeOutcome::Older => (false, false, false),
            RecordMergeOutcome::Newer => (true, false, false),
            RecordMergeOutcome::ConflictLost { first } => (true, false, first),
            RecordMergeOutcome::ConflictWon { first } => (false, true, first),
            RecordMergeOutcome::Full => {
                self.stats.records_refused += 1;
                (false, false, false)
            }
        };
        let Some(key) = self.records.key(entry.key) else { return outcome };
        if matches!(outcome, RecordMergeOutcome::ConflictLost { .. } | RecordMergeOutcome::ConflictWon { .. })
        {
            self.stats.records_conflicted += 1;
        }
        if first {
            self.emit(Event::RecordConflict { key: key.clone(), version: entry.version });
        }
        // Take the bytes from the record table, so that the event shares them.
        if changed && let Some(value) = self.records.find(&key).map(|record| record.value.clone()) {
            self.emit(Event::Record { key: key.clone(), version: entry.version, value });
        }
        // Members with the losing value must receive the winning one. Spreading it once is enough; anti-entropy reaches
        // the remaining members.
        if changed && spread || ours_wins && first {
            self.spread_record(now, key);
        }
        outcome
    }
}

fn update_with<'a>(id: &'a str, evidence: Evidence, addr: SocketAddr, by: &'a str) -> Update<'a> {
    let Evidence { generation, incarnation, state } = evidence;
    Update { id, generation, incarnation, state, addr, by }
}
