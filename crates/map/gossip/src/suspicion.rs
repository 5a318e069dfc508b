//! How long a suspicion lasts before the suspect is declared dead.
//!
//! *Source*: Lifeguard (arXiv 1707.00788), section IV-B, "Lifeguard suspicion": the timeout is long at first, and
//! shrinks with every independent accuser. *Addition*: with twice as many accusers as the paper requires, the timeout
//! shrinks to half of the paper's minimum.

use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;

/// From this many suspects on, if they are also more than `EXTRA_PROBES_PERCENT` of all members, the regular probes
/// of each member go to two members per period instead of one. This replaces the probes that the suspects would send.
/// With fewer suspects, the loss of their probes makes no difference.
const EXTRA_PROBES_SUSPECTS_MIN: usize = 8;
const EXTRA_PROBES_PERCENT: usize = 3;
/// With fewer suspects than this, their share says nothing about the network. In a small group a few machines
/// that fail together are half of all members, and their deaths must be reported at once.
const SPLIT_SUSPECTS_MIN: usize = 64;
/// Above this share of suspects, in percent, a verdict waits until it is clear how many more suspects follow. If a
/// quarter of the members is slow or gone, the share stays below this limit. If half of a group of a thousand is
/// unreachable, the share has reached 27 % when the first verdicts are due.
const SPLIT_POSSIBLE_PERCENT: usize = 25;
/// Above `SPLIT_POSSIBLE_PERCENT`, a verdict waits for this time after the start of its suspicion, in percent of the
/// shortest suspicion. By that time, most unreachable members have been probed: if half of a group is
/// unreachable, 39 % of all members are suspect.
const SPLIT_WAIT_PERCENT: u32 = 150;
/// Above this share of suspects, in percent, a network split is likelier than so many deaths. The limit is more than a
/// third, because the loss of one zone out of three does not count as a split.
const SPLIT_LIKELY_PERCENT: usize = 37;

const _: () = assert!(
    EXTRA_PROBES_PERCENT < SPLIT_POSSIBLE_PERCENT
        && EXTRA_PROBES_SUSPECTS_MIN < SPLIT_SUSPECTS_MIN
        && SPLIT_POSSIBLE_PERCENT < SPLIT_LIKELY_PERCENT
        && 3 * SPLIT_LIKELY_PERCENT > 100 + 10
        && 2 * SPLIT_LIKELY_PERCENT < 100
);

/// What the share of suspects among all members says about the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SuspectShare {
    /// The share says nothing about the network.
    Few,
    /// So many members are suspect that their own probes are missing. The other members must probe more.
    Several,
    /// A network split is possible: more suspects may follow.
    Many,
    /// A network split is likely.
    TooMany,
}

impl SuspectShare {
    /// Classifies the share of `suspects` suspects among `members`, the number of members that are not dead. *Cost*:
    /// O(1).
    pub(crate) fn of(suspects: usize, members: usize) -> Self {
        let more_than = |percent: usize| suspects * 100 > members * percent;
        if suspects < EXTRA_PROBES_SUSPECTS_MIN || !more_than(EXTRA_PROBES_PERCENT) {
            Self::Few
        } else if suspects < SPLIT_SUSPECTS_MIN || !more_than(SPLIT_POSSIBLE_PERCENT) {
            Self::Several
        } else if more_than(SPLIT_LIKELY_PERCENT) {
            Self::TooMany
        } else {
            Self::Many
        }
    }
}

/// One suspicion against one member, with its accusers.
#[derive(Debug, Clone)]
pub(crate) struct Suspicion {
    started_at: Duration,
    shortest: Duration,
    longest: Duration,
    /// Number of confirmations, beyond the first accuser, that reduce the suspicion to its shortest duration.
    confirmations_wanted: u32,
    /// The accusers; the first one began the suspicion. There are at most 2 · `confirmations_wanted` + 1.
    accusers: Vec<Arc<str>>,
    /// Whether the suspect was warned: told of the suspicion before the verdict.
    is_warned: bool,
    /// Whether another member has declared the suspect dead.
    has_other_verdict: bool,
}

impl Suspicion {
    /// Begins a suspicion. `members` is the number of members that are not dead, including this member and the suspect.
    pub(crate) fn new(config: &Config, now: Duration, members: usize, by: Arc<str>) -> Self {
        let shortest = shortest(config, members);
        // With fewer than K other members, K confirmations are impossible, so do not wait for them.
        let others = members.saturating_sub(2) as u32;
        let confirmations_wanted =
            if others < config.suspicion_confirmations { 0 } else { config.suspicion_confirmations };
        let longest = longest(config, members);
        Self {
            started_at: now,
            shortest,
            longest,
            confirmations_wanted,
            accusers: vec![by],
            is_warned: false,
            has_other_verdict: false,
        }
    }

    /// Adds an accuser. Returns its shared name if the accuser is independent and still makes a difference.
    pub(crate) fn confirm(&mut self, by: &str) -> Option<Arc<str>> {
        let by: Arc<str> = self.would_count(by).then(|| by.into())?;
        self.accusers.push(by.clone());
        Some(by)
    }

    /// Whether an accusation by the member `by` would still make a difference.
    pub(crate) fn would_count(&self, by: &str) -> bool {
        self.accusers.len() <= 2 * self.confirmations_wanted as usize
            && !self.accusers.iter().any(|it| **it == *by)
    }

    /// Whether further accusers no longer make a difference.
    pub(crate) fn has_enough_accusers(&self) -> bool {
        self.confirmations_wanted > 0 && self.accusers.len() > 2 * self.confirmations_wanted as usize
    }

    /// Whether the member `by` is the only accuser, although others could have confirmed the suspicion. The fault may
    /// then be at `by`.
    pub(crate) fn is_accused_only_by(&self, by: &str) -> bool {
        self.confirmations_wanted > 0 && self.accusers.len() == 1 && *self.accusers[0] == *by
    }

    /// The time at which the suspicion runs out: longest − (longest − shortest)·ln(c + 1)/ln(K + 1) after the start,
    /// for c confirmations. From 2K confirmations on, it is shortest / 2 after the start.
    pub(crate) fn deadline(&self) -> Duration {
        let confirmed = self.accusers.len() as u32 - 1;
        if self.confirmations_wanted > 0 && confirmed >= 2 * self.confirmations_wanted {
            return self.started_at + self.shortest / 2;
        }
        if confirmed >= self.confirmations_wanted {
            return self.started_at + self.shortest;
        }
        let share = f64::from(confirmed + 1).ln() / f64::from(self.confirmations_wanted + 1).ln();
        let after = self.longest - (self.longest - self.shortest).mul_f64(share);
        self.started_at + after.max(self.shortest)
    }

    /// Notes that the suspect is being warned. Returns `false` if it was already warned.
    pub(crate) fn warn(&mut self) -> bool {
        !std::mem::replace(&mut self.is_warned, true)
    }

    /// Notes that the verdict is delayed. The suspect must be warned again before the verdict.
    pub(crate) fn delay_verdict(&mut self) {
        self.is_warned = false;
    }

    /// Notes that another member has declared the suspect dead. After the deadline, the other member's verdict
    /// overrides the delay that this member's bad health causes.
    pub(crate) fn note_other_verdict(&mut self) {
        self.has_other_verdict = true;
    }

    pub(crate) fn has_other_verdict(&self) -> bool {
        self.has_other_verdict
    }

    /// Whether the suspect has been warned since the last delay.
    pub(crate) fn is_warned(&self) -> bool {
        self.is_warned
    }

    /// The latest time to which the expiry gate can delay the verdict.
    pub(crate) fn gate_end(&self) -> Duration {
        self.started_at + self.longest
    }

    /// The earliest time for the verdict, given the share of suspects: at once, unless the network may be
    /// split.
    pub(crate) fn verdict_not_before(&self, suspect_share: SuspectShare) -> Duration {
        match suspect_share {
            SuspectShare::Few | SuspectShare::Several => self.started_at,
            SuspectShare::Many => self.started_at + self.shortest * SPLIT_WAIT_PERCENT / 100,
            SuspectShare::TooMany => self.gate_end(),
        }
    }
}

/// α·max(1, log10 n)·probe interval.
fn shortest(config: &Config, members: usize) -> Duration {
    let scale = (members.max(1) as f64).log10().max(1.0);
    (config.probe_interval * config.suspicion_alpha).mul_f64(scale)
}

fn longest(config: &Config, members: usize) -> Duration {
    shortest(config, members) * config.suspicion_beta
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn suspicion_timeout_shrinks_only_with_independent_accusers() {
        let config = Config::default();
        let mut suspicion = Suspicion::new(&config, S(100), 10, "a".into());
        assert_eq!(suspicion.deadline(), S(124), "β = 12 times α = 2");
        assert!(suspicion.confirm("a").is_none(), "an accuser counts once");
        assert_eq!(suspicion.deadline(), S(124));
        assert!(suspicion.confirm("b").is_some());
        let one = suspicion.deadline();
        assert!(one > S(102) && one < S(124));
        assert!(suspicion.confirm("c").is_some());
        assert_eq!(suspicion.deadline(), S(102));
        assert!(suspicion.confirm("d").is_some());
        assert_eq!(suspicion.deadline(), S(102));
        assert!(suspicion.confirm("e").is_some());
        assert_eq!(suspicion.deadline(), S(101), "2K others agree");
        assert!(suspicion.confirm("f").is_none(), "more are not wanted");
    }

    #[test]
    fn network_split_is_suspected_only_above_a_number_and_a_percentage_of_suspects() {
        use SuspectShare::{Few, Many, Several, TooMany};
        for (suspects, members, expected) in [
            (0, 1, Few),
            (7, 9, Few),
            (8, 9, Several),
            (8, 267, Few),
            (8, 266, Several),
            (63, 64, Several),
            (64, 64, TooMany),
            (250, 1_000, Several),
            (251, 1_000, Many),
            (370, 1_000, Many),
            (371, 1_000, TooMany),
        ] {
            assert_eq!(SuspectShare::of(suspects, members), expected, "{suspects} of {members}");
        }
        assert!(Few < Several && Several < Many && Many < TooMany);
    }

    #[test]
    fn member_is_declared_dead_later_if_many_members_are_suspect() {
        let suspicion = Suspicion::new(&Config::default(), S(100), 1_000, "a".into());
        let (at_once, counted, held) = (S(100), S(100 + 9), S(100 + 72));
        for (suspects, members, expected) in [
            (1, 1_000, at_once),
            (250, 1_000, at_once),
            (251, 1_000, counted),
            (370, 1_000, counted),
            (371, 1_000, held),
            (1_000, 1_000, held),
            // With fewer than 64 suspects, their share is ignored.
            (63, 64, at_once),
            (64, 128, held),
            (2, 3, at_once),
        ] {
            let earliest = suspicion.verdict_not_before(SuspectShare::of(suspects, members));
            assert_eq!(earliest, expected, "{suspects} of {members}");
        }
        assert!(suspicion.gate_end() == held);
    }

    #[test]
    fn suspicion_timeout_grows_with_the_logarithm_of_members() {
        let config = Config::default();
        assert_eq!(Suspicion::new(&config, S(0), 2, "a".into()).deadline(), S(2));
        assert_eq!(Suspicion::new(&config, S(0), 3, "a".into()).deadline(), S(2));
        assert_eq!(Suspicion::new(&config, S(0), 1_000, "a".into()).deadline(), S(72));
    }
}
