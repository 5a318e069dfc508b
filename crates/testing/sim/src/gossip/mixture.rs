//! Random timelines of faults, and descriptions of actions for the timeline of a run.

use std::time::Duration;

use super::links::{FAIR, LinkConditions};
use super::member::MemberIndex;
use super::scenario::{MembershipAction, MembershipTarget};
use crate::rng::Rng;
use crate::story::names;

/// Maximum number of joins in one mixture.
pub const JOINS_MAX: usize = 6;
/// Maximum number of permanent crashes, so that enough members are left to detect them.
const CRASHES_MAX: usize = 6;
/// Maximum number of members that leave.
const LEAVES_MAX: usize = 3;
/// Longest time between two actions.
const GAP_MAX: Duration = Duration::from_secs(5);
/// Longest time for which a member is slow or paused.
const BLOCKED_MAX: Duration = Duration::from_secs(16);
/// Longest time for which links are cut.
const CUT_MAX: Duration = Duration::from_secs(12);
/// Longest downtime of a restarted member.
const DOWN_MAX: Duration = Duration::from_secs(8);
/// Maximum share of members that one fault affects, in percent.
const PERCENT_MAX: u64 = 12;

/// Draws the actions for this duration. At its end all links work and the network is healthy.
#[must_use]
pub fn timeline(rng: &mut Rng, duration: Duration) -> Vec<(Duration, MembershipAction)> {
    let mut timeline = Vec::new();
    let (mut at, mut cut_until) = (Duration::ZERO, Duration::ZERO);
    let mut remaining = [CRASHES_MAX, LEAVES_MAX, JOINS_MAX];
    while at < duration {
        let who = MembershipTarget::Percent(rng.between(1, PERCENT_MAX) as usize);
        match rng.below(12) {
            0 => limited(
                &mut remaining[0],
                &mut timeline,
                at,
                MembershipAction::Crash(MembershipTarget::Some(1)),
            ),
            1 => limited(
                &mut remaining[1],
                &mut timeline,
                at,
                MembershipAction::Leave(MembershipTarget::Some(1)),
            ),
            2 => limited(&mut remaining[2], &mut timeline, at, MembershipAction::Join(1)),
            3 | 4 => {
                let down = rng.time(Duration::from_millis(100), DOWN_MAX);
                timeline.push((at, MembershipAction::Restart { who, down, disk: rng.chance(700_000) }));
            }
            5 | 6 => timeline.push((at, MembershipAction::Slow(who, rng.time(Duration::ZERO, BLOCKED_MAX)))),
            7 | 8 => timeline.push((at, MembershipAction::Pause(who, rng.time(Duration::ZERO, BLOCKED_MAX)))),
            9 if at >= cut_until => {
                let time = rng.time(Duration::ZERO, CUT_MAX.min(duration - at));
                let cut = if rng.chance(300_000) {
                    MembershipAction::CutLink
                } else {
                    MembershipAction::Cut { who, one_way: rng.chance(400_000) }
                };
                timeline.push((at, cut));
                timeline.push((at + time, MembershipAction::Mend));
                cut_until = at + time;
            }
            10 => timeline.push((at, MembershipAction::Record(200))),
            _ => timeline.push((at, MembershipAction::Weather(draw_conditions(rng)))),
        }
        at += rng.time(Duration::ZERO, GAP_MAX);
    }
    timeline.push((duration, MembershipAction::Weather(FAIR)));
    timeline.sort_by_key(|(at, _)| *at);
    timeline
}

/// Adds an action unless its maximum is reached.
fn limited(
    remaining: &mut usize,
    timeline: &mut Vec<(Duration, MembershipAction)>,
    at: Duration,
    action: MembershipAction,
) {
    if *remaining > 0 {
        *remaining -= 1;
        timeline.push((at, action));
    }
}

fn draw_conditions(rng: &mut Rng) -> LinkConditions {
    LinkConditions {
        loss_ppm: [0, 50_000, 200_000][rng.below(3)],
        double_ppm: [0, 100_000][rng.below(2)],
        late_ppm: [0, 100_000][rng.below(2)],
        late_max: Duration::from_millis(400),
        ..FAIR
    }
}

/// An action in words, with the affected members. `None` for joins, which the timeline lists by name, and for idle
/// times, key changes and mixtures, which it does not mention.
#[must_use]
pub fn describe(action: &MembershipAction, members: &[MemberIndex]) -> Option<String> {
    let names = names(members);
    Some(match action {
        MembershipAction::Crash(_) => format!("crash for good: {names}"),
        MembershipAction::Restart { down, disk, .. } => {
            let disk_note = if *disk { "" } else { " with an empty disk" };
            format!("restart, back after {down:?}{disk_note}: {names}")
        }
        MembershipAction::Slow(_, time) => format!("neither receives nor sends for {time:?}: {names}"),
        MembershipAction::Pause(_, time) => format!("stands still for {time:?}: {names}"),
        MembershipAction::Cut { one_way: true, .. } => format!("not heard by the others: {names}"),
        MembershipAction::Cut { one_way: false, .. } => format!("cut off from the others: {names}"),
        MembershipAction::CutLink => format!("cannot reach each other: {names}"),
        MembershipAction::Mend => "every link is whole again".to_owned(),
        MembershipAction::Leave(_) => format!("leave the group: {names}"),
        MembershipAction::Record(bytes) => format!("a record of {bytes} bytes is set: {names}"),
        MembershipAction::Claims(count) => format!("{count} claims are set: {names}"),
        MembershipAction::Weather(conditions) => {
            let percent = |ppm: u32| f64::from(ppm) / 10_000.0;
            format!(
                "from here on {} % of all datagrams is lost, {} % doubled, {} % late",
                percent(conditions.loss_ppm),
                percent(conditions.double_ppm),
                percent(conditions.late_ppm)
            )
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LASTS: Duration = Duration::from_secs(120);

    #[test]
    fn random_timeline_is_sorted_and_every_network_cut_ends() {
        for seed in 0..200 {
            let timeline = timeline(&mut Rng::new(seed), LASTS);
            assert!(timeline.is_sorted_by_key(|(at, _)| *at));
            let mut cut = false;
            for (at, action) in &timeline {
                assert!(*at <= LASTS);
                match action {
                    MembershipAction::Cut { .. } | MembershipAction::CutLink => {
                        assert!(!cut, "seed {seed}: a cut within a cut");
                        cut = true;
                    }
                    MembershipAction::Mend => cut = false,
                    _ => {}
                }
            }
            assert!(!cut, "seed {seed}: a cut that nobody mends");
            let joins =
                timeline.iter().filter(|(_, action)| matches!(action, MembershipAction::Join(_))).count();
            assert!(joins <= JOINS_MAX);
        }
    }

    #[test]
    fn different_seeds_give_different_timelines() {
        let drawn = |seed| format!("{:?}", timeline(&mut Rng::new(seed), LASTS));
        assert_eq!(drawn(1), drawn(1));
        assert_ne!(drawn(1), drawn(2));
    }
}
