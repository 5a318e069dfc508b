//! The rules that no membership run may violate. The checkers know which members have a fault, because such a member
//! may be declared dead.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use ringway_gossip::KeyId;

use super::member::{Evidence, MemberIndex, Note};

texts! {
    /// A rule that a run can violate.
    pub enum MembershipRule, about {
        FalseDeath = "a healthy member is declared dead",
        Untold = "a healthy member still considers a crashed member alive after the time limit",
        Disagreement = "the members disagree on which are alive, or on the state, too long after the last fault",
        Overflow = "a queue passed its maximum, or a bound inside a member was hit",
        Backwards = "a member's evidence about another member decreased",
        Keys = "a member does not have the latest keys when the time limit for agreement has passed",
    }
}

/// A violated rule, with time and description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipViolation {
    /// The rule.
    pub rule: MembershipRule,
    /// When, in world time.
    pub at: Duration,
    /// What happened.
    pub what: String,
}

impl fmt::Display for MembershipViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:.3} s: {}", self.rule, self.at.as_secs_f64(), self.what)
    }
}

/// After a member has recovered, an earlier verdict that it is dead may still arrive for this long.
const GRACE: Duration = Duration::from_secs(5);
/// After a member has recovered, another member may still declare it dead for this long.
const VERDICT_GRACE: Duration = Duration::from_secs(2);

/// The health of a member, as the world knows it.
#[derive(Debug, Clone, Copy)]
struct MemberHealth {
    /// Number of current reasons for which it may be declared dead: down, slow, paused, cut off.
    fault_count: u32,
    healthy_since: Duration,
    /// Start of the last time with a fault.
    faulty_since: Duration,
    /// Until when the member is cut off, or affected by a cut. Its reports about others are not checked until then.
    cut_off_until: Duration,
}

impl MemberHealth {
    /// Whether this member may still spread an outdated verdict on `subject`. This is so if two conditions hold: this
    /// member recovered less than `grace` ago, and its fault began before all members knew that `subject` had
    /// recovered.
    fn reports_late(&self, at: Duration, subject: Self, grace: Duration) -> bool {
        self.fault_count == 0
            && at < self.healthy_since + grace
            && subject.healthy_since + grace > self.faulty_since
    }
}

/// Everything that was observed in one run.
#[derive(Debug)]
pub struct MembershipCheckers {
    health: Vec<MemberHealth>,
    /// Additional time that may pass until all members know of a recovery.
    recovery_delay: Duration,
    evidence: BTreeMap<(MemberIndex, MemberIndex), Evidence>,
    first: Option<MembershipViolation>,
    counts: BTreeMap<MembershipRule, u64>,
}

impl MembershipCheckers {
    /// Creates the checkers of a group in which no process runs yet.
    #[must_use]
    pub fn new(members_max: usize) -> Self {
        let zero = Duration::ZERO;
        let not_started =
            MemberHealth { fault_count: 1, healthy_since: zero, faulty_since: zero, cut_off_until: zero };
        Self {
            health: vec![not_started; members_max],
            recovery_delay: Duration::ZERO,
            evidence: BTreeMap::new(),
            first: None,
            counts: BTreeMap::new(),
        }
    }

    /// Allows more time than a healthy network needs until all members know of a recovery.
    pub(crate) fn allow_recovery_delay(&mut self, by: Duration) {
        self.recovery_delay = by;
    }

    /// The first violation.
    #[must_use]
    pub fn first(&self) -> Option<&MembershipViolation> {
        self.first.as_ref()
    }

    /// Number of violations of a rule.
    #[must_use]
    pub fn count(&self, rule: MembershipRule) -> u64 {
        self.counts.get(&rule).copied().unwrap_or(0)
    }

    /// Records that a fault of a member begins.
    pub(crate) fn fault_began(&mut self, at: Duration, index: MemberIndex) {
        let health = &mut self.health[index as usize];
        if health.fault_count == 0 {
            health.faulty_since = at;
        }
        health.fault_count += 1;
    }

    /// Records that a fault of a member ends.
    pub(crate) fn fault_ended(&mut self, at: Duration, index: MemberIndex) {
        let health = &mut self.health[index as usize];
        health.fault_count -= 1;
        health.healthy_since = at;
    }

    /// Records that a member is cut off. That is a fault, and the member's reports about others are not checked.
    pub fn cut_off(&mut self, at: Duration, index: MemberIndex) {
        self.fault_began(at, index);
        self.health[index as usize].cut_off_until = Duration::MAX;
    }

    /// Records that the cut of a member ends.
    pub(crate) fn reconnected(&mut self, at: Duration, index: MemberIndex) {
        self.fault_ended(at, index);
        self.health[index as usize].cut_off_until = at + GRACE;
    }

    /// Whether a member has no fault.
    #[must_use]
    pub fn is_healthy(&self, index: MemberIndex) -> bool {
        self.health[index as usize].fault_count == 0
    }

    /// Checks a report of a member. *Rule*: [`MembershipRule::FalseDeath`].
    pub(crate) fn on_note(&mut self, at: Duration, observer: MemberIndex, note: Note) {
        let (subject, grace) = match note {
            Note::Dead(subject) => (subject, GRACE),
            Note::Expired(subject) => (subject, VERDICT_GRACE),
            _ => return,
        };
        let health = self.health[subject as usize];
        let is_judged = at >= self.health[observer as usize].cut_off_until;
        let grace = grace + self.recovery_delay;
        let new = |checkers: &Self| {
            let heard = matches!(note, Note::Dead(_));
            !(heard && checkers.health.iter().any(|other| other.reports_late(at, health, grace)))
        };
        if is_judged && health.fault_count == 0 && at >= health.healthy_since + grace && new(self) {
            let since = health.healthy_since.as_secs_f64();
            let what = format!("n{observer} reports n{subject} dead, healthy since {since:.3} s");
            self.violated(MembershipRule::FalseDeath, at, what);
        }
    }

    /// Checks what an observer believes about a member that died with the restart count `generation`. Must be called
    /// once the time limit for learning of the death has passed. *Rule*: [`MembershipRule::Untold`].
    pub(crate) fn check_crash_known(
        &mut self,
        at: Duration,
        observer: MemberIndex,
        subject: MemberIndex,
        generation: u64,
        believed: Option<Evidence>,
    ) {
        if self.is_healthy(observer)
            && let Some(evidence) = believed.filter(|it| it.is_live() && it.generation <= generation)
        {
            self.violated(
                MembershipRule::Untold,
                at,
                format!("n{observer} still believes {evidence:?} of n{subject}"),
            );
        }
    }

    /// Checks a finished run in which no running member may be declared dead, with or without a fault. `declared`
    /// counts how often that happened. *Rule*: [`MembershipRule::FalseDeath`].
    pub(crate) fn check_spared(&mut self, at: Duration, declared: f64) {
        if declared > 0.0 {
            let what = format!("running members were considered dead {declared} times, which is forbidden");
            self.violated(MembershipRule::FalseDeath, at, what);
        }
    }

    /// Checks whether the members agree. Must be called once the time limit for agreement has passed. `wrong` has the
    /// numbers of wrong pairs, and `states` is the number of different states among running members. *Rule*:
    /// [`MembershipRule::Disagreement`].
    pub(crate) fn agreement(&mut self, at: Duration, wrong: (u64, u64), states: usize) {
        if wrong != (0, 0) || states > 1 {
            let (missing, ghosts) = wrong;
            let what = format!(
                "{missing} times a running member is not considered alive, {ghosts} times a stopped one is; {states} \
                 different states"
            );
            self.violated(MembershipRule::Disagreement, at, what);
        }
    }

    /// Checks a size against its maximum. *Rule*: [`MembershipRule::Overflow`].
    pub(crate) fn check_bound(
        &mut self,
        at: Duration,
        index: MemberIndex,
        what: &str,
        size: usize,
        max: usize,
    ) {
        if size > max {
            self.violated(MembershipRule::Overflow, at, format!("n{index}: {what}: {size} of at most {max}"));
        }
    }

    /// Checks the current evidence of an observer about another member. *Rule*: [`MembershipRule::Backwards`].
    pub(crate) fn check_evidence(
        &mut self,
        at: Duration,
        observer: MemberIndex,
        subject: MemberIndex,
        now: Evidence,
    ) {
        let before = self.evidence.insert((observer, subject), now);
        if let Some(before) = before.filter(|before| *before > now) {
            let what = format!("n{observer} believed {before:?} of n{subject} and now {now:?}");
            self.violated(MembershipRule::Backwards, at, what);
        }
    }

    /// Compares a member's encryption keys with the keys that were distributed last. *Rule*: [`MembershipRule::Keys`].
    pub fn keys(&mut self, at: Duration, index: MemberIndex, has: &[KeyId], given: &[KeyId]) {
        if has != given {
            self.violated(
                MembershipRule::Keys,
                at,
                format!("n{index} has the keys {has:?}, and {given:?} were given"),
            );
        }
    }

    /// Records that an observer's process ended, so its evidence may start again from zero.
    pub(crate) fn forget_observer(&mut self, observer: MemberIndex) {
        self.evidence.retain(|(by, _), _| *by != observer);
    }

    fn violated(&mut self, rule: MembershipRule, at: Duration, what: String) {
        *self.counts.entry(rule).or_default() += 1;
        self.first.get_or_insert(MembershipViolation { rule, at, what });
    }
}

#[cfg(test)]
mod tests {
    use ringway_gossip::State;

    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn all_healthy() -> MembershipCheckers {
        let mut checkers = MembershipCheckers::new(3);
        (0..3).for_each(|index| checkers.fault_ended(S(0), index));
        checkers
    }

    fn fired(checkers: &MembershipCheckers) -> Option<MembershipRule> {
        checkers.first().map(|violation| violation.rule)
    }

    fn evidence(generation: u64, incarnation: u64, state: State) -> Evidence {
        Evidence { generation, incarnation, state }
    }

    #[test]
    fn declaring_a_long_healthy_member_dead_is_a_violation() {
        let mut checkers = all_healthy();
        checkers.fault_began(S(99), 1);
        checkers.on_note(S(100), 0, Note::Dead(1));
        checkers.fault_ended(S(101), 1);
        checkers.on_note(S(103), 0, Note::Dead(1));
        checkers.on_note(S(200), 0, Note::Suspect(2));
        checkers.cut_off(S(200), 2);
        checkers.on_note(S(200), 2, Note::Dead(0));
        checkers.reconnected(S(200), 2);
        assert_eq!(fired(&checkers), None);
        checkers.on_note(S(103), 0, Note::Expired(1));
        checkers.on_note(S(206), 2, Note::Dead(0));
        assert_eq!(
            (fired(&checkers), checkers.count(MembershipRule::FalseDeath)),
            (Some(MembershipRule::FalseDeath), 2)
        );
    }

    #[test]
    fn declaring_a_running_member_dead_is_a_violation_if_a_scenario_forbids_it() {
        let mut checkers = all_healthy();
        checkers.cut_off(S(10), 1);
        checkers.on_note(S(11), 0, Note::Expired(1));
        checkers.check_spared(S(60), 0.0);
        assert_eq!(fired(&checkers), None);
        checkers.check_spared(S(60), 1.0);
        assert_eq!(
            (fired(&checkers), checkers.count(MembershipRule::FalseDeath)),
            (Some(MembershipRule::FalseDeath), 1)
        );
    }

    #[test]
    fn recovered_member_may_relay_an_old_death_report_but_not_declare_a_new_one() {
        let still_stuck = || {
            let mut checkers = all_healthy();
            checkers.fault_began(S(100), 1);
            checkers.fault_began(S(104), 0);
            checkers.fault_ended(S(110), 1);
            checkers
        };
        let stuck = || {
            let mut checkers = still_stuck();
            checkers.fault_ended(S(120), 0);
            checkers
        };
        let rule_after = |at, observer, note| {
            let mut checkers = stuck();
            checkers.on_note(S(at), observer, note);
            fired(&checkers)
        };
        assert_eq!(rule_after(121, 0, Note::Dead(1)), None, "an old verdict, received after a fault");
        assert_eq!(rule_after(121, 2, Note::Dead(1)), None, "member 0 may have passed it on");
        let mut early = still_stuck();
        early.on_note(S(119), 2, Note::Dead(1));
        assert_eq!(fired(&early), Some(MembershipRule::FalseDeath), "no recovered member can pass it on");
        let rule = rule_after(126, 0, Note::Dead(1));
        assert_eq!(rule, Some(MembershipRule::FalseDeath), "the time for old verdicts is over");
        let mut slow = stuck();
        slow.allow_recovery_delay(S(7));
        slow.on_note(S(126), 0, Note::Dead(1));
        slow.on_note(S(118), 2, Note::Expired(1));
        assert_eq!(fired(&slow), None, "with an additional delay");
        let rule = rule_after(118, 2, Note::Expired(1));
        assert_eq!(rule, Some(MembershipRule::FalseDeath), "without an additional delay");
        assert_eq!(rule_after(121, 0, Note::Expired(1)), Some(MembershipRule::FalseDeath), "a new verdict");
        let rule = rule_after(121, 0, Note::Dead(2));
        assert_eq!(rule, Some(MembershipRule::FalseDeath), "member 2 had no fault");
    }

    #[test]
    fn healthy_member_unaware_of_a_crash_is_a_violation() {
        let mut checkers = all_healthy();
        checkers.check_crash_known(S(30), 0, 1, 4, Some(evidence(4, 9, State::Dead)));
        checkers.check_crash_known(S(30), 0, 1, 4, Some(evidence(5, 0, State::Alive)));
        checkers.check_crash_known(S(30), 0, 1, 4, None);
        checkers.fault_began(S(29), 2);
        checkers.check_crash_known(S(30), 2, 1, 4, Some(evidence(4, 9, State::Suspect)));
        assert_eq!(fired(&checkers), None);
        checkers.check_crash_known(S(30), 0, 1, 4, Some(evidence(4, 9, State::Suspect)));
        assert_eq!(fired(&checkers), Some(MembershipRule::Untold));
    }

    #[test]
    fn disagreement_of_members_on_membership_or_gossip_state_is_a_violation() {
        for (wrong, states) in [((1, 0), 1), ((0, 1), 1), ((0, 0), 2)] {
            let mut checkers = all_healthy();
            checkers.agreement(S(1), (0, 0), 1);
            assert_eq!(fired(&checkers), None);
            checkers.agreement(S(1), wrong, states);
            assert_eq!(fired(&checkers), Some(MembershipRule::Disagreement));
        }
    }

    #[test]
    fn inbox_above_its_limit_is_a_violation() {
        let mut checkers = all_healthy();
        checkers.check_bound(S(1), 0, "inbox", 8, 8);
        assert_eq!(fired(&checkers), None);
        checkers.check_bound(S(1), 0, "inbox", 9, 8);
        assert_eq!(fired(&checkers), Some(MembershipRule::Overflow));
    }

    #[test]
    fn missing_or_reordered_gossip_keys_are_a_violation() {
        let [old, new] = [KeyId(1), KeyId(2)];
        for has in [vec![], vec![old], vec![new, old]] {
            let mut checkers = all_healthy();
            checkers.keys(S(1), 0, &[old, new], &[old, new]);
            assert_eq!(fired(&checkers), None);
            checkers.keys(S(1), 0, &has, &[old, new]);
            assert_eq!(fired(&checkers), Some(MembershipRule::Keys));
        }
    }

    #[test]
    fn member_state_going_back_to_an_older_version_is_a_violation() {
        let mut checkers = all_healthy();
        checkers.check_evidence(S(1), 0, 1, evidence(2, 3, State::Dead));
        checkers.check_evidence(S(2), 0, 1, evidence(2, 4, State::Alive));
        checkers.forget_observer(0);
        checkers.check_evidence(S(3), 0, 1, evidence(1, 0, State::Alive));
        assert_eq!(fired(&checkers), None);
        checkers.check_evidence(S(4), 0, 1, evidence(0, 9, State::Left));
        assert_eq!(fired(&checkers), Some(MembershipRule::Backwards));
    }
}
