//! The membership scenarios as data: sizes, network conditions, and a timeline of actions.

use std::time::Duration;

use super::links::{FAIR, LinkConditions};
use super::member::FIRST_KEY;

/// The members that an action affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipTarget {
    /// This many healthy members, at random.
    Some(usize),
    /// This percentage of the healthy members.
    Percent(usize),
    /// The members of the previous action.
    Same,
}

/// An action of a scenario.
#[derive(Debug, Clone, Copy)]
pub enum MembershipAction {
    /// The processes crash and do not come back.
    Crash(MembershipTarget),
    /// The processes crash and restart after a while, with or without their disks.
    Restart {
        /// The affected members.
        who: MembershipTarget,
        /// Time until the restart.
        down: Duration,
        /// Whether the disks survive. Without a disk, a member derives its restart count from the clock.
        disk: bool,
    },
    /// The members neither receive nor send for a while, and their timers run on.
    Slow(MembershipTarget, Duration),
    /// The members are paused for a while.
    Pause(MembershipTarget, Duration),
    /// Packets from these members to the others are lost. Packets to them are lost, too, unless `one_way` is set.
    Cut {
        /// The affected members.
        who: MembershipTarget,
        /// Whether only packets from them are lost.
        one_way: bool,
    },
    /// The link between two members is cut. Both can still reach all others.
    CutLink,
    /// All links work again.
    Mend,
    /// This many new members start.
    Join(usize),
    /// The members leave the group, and their processes end two seconds later.
    Leave(MembershipTarget),
    /// A member sets a record of this many bytes.
    Record(usize),
    /// Several members together set this many claims: see [`super::burst`].
    Claims(usize),
    /// A member distributes these encryption keys, which are given by their numbers. The first key is the one that
    /// encrypts. Only for encrypted groups, which start with [`FIRST_KEY`].
    Keys(&'static [u8]),
    /// The network conditions change.
    Weather(LinkConditions),
    /// A time without any actions starts (`true`) or ends (`false`).
    Idle(bool),
    /// Random actions for this duration: see [`super::mixture`].
    Mixture(Duration),
}

/// A scenario.
#[derive(Debug, Clone)]
pub struct MembershipScenario {
    /// Its name.
    pub name: String,
    /// A short description.
    pub about: &'static str,
    /// Default number of members.
    pub nodes: usize,
    /// Smallest number of members for which the scenario makes sense.
    pub nodes_min: usize,
    /// How many of the members join later. All others know each other from the start.
    pub joiners: usize,
    /// Size of the record that each founder has set, if any.
    pub record_bytes: Option<usize>,
    /// The initial network conditions.
    pub conditions: LinkConditions,
    /// Largest drift of a clock, in parts per million.
    pub drift_ppm: u64,
    /// Maximum number of packets that wait for a member that does not receive.
    pub inbox_max: usize,
    /// Whether packets are encrypted.
    pub sealed: bool,
    /// Actions with their times.
    pub timeline: Vec<(Duration, MembershipAction)>,
    /// Additional time, compared with a healthy network, until all members know of a recovery.
    pub recovery_delay: Duration,
    /// Longest time until all healthy members know of a crash.
    pub crash_known_within: Duration,
    /// In groups of this size or larger, no running member may be declared dead.
    pub deaths_forbidden_from: Option<usize>,
    /// Longest time from the last action until all members agree. The run ends then.
    pub agrees_within: Duration,
}

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// Small datagrams that fit into a socket's buffer (208 KiB, with 768 bytes for each).
const INBOX_MAX: usize = 277;
/// Smallest number of members in any scenario. A suspicion needs other members to confirm it.
pub(crate) const NODES_MIN: usize = 8;
/// Longest suspicion timeout in the smallest group, in seconds. A member that is slow for longer correctly declares the
/// others dead. The timeout grows with the logarithm of the number of members.
const LONG_SLOW_SECONDS: u64 = 24;
/// Smallest number of members in a scenario whose members are slow for more than [`LONG_SLOW_SECONDS`]. In a group of
/// this size, the suspicion timeout exceeds the longest of [`SLOW_SECONDS`].
const LONG_SLOW_NODES_MIN: usize = 32;
/// Smallest group for a mixture. In a smaller one, too few healthy members may be left to detect a crash.
const MIXTURE_NODES_MIN: usize = 24;
/// Numbers of slow members, out of 128.
pub(crate) const SLOW_MEMBERS: [usize; 4] = [1, 4, 13, 32];
/// Durations of the slowness, in seconds.
pub const SLOW_SECONDS: [u64; 3] = [8, 16, 33];
/// Longest time until all members know which ones were in a lost zone.
const THIRD_KNOWN_WITHIN: Duration = Duration::from_secs(30);
/// Smallest group whose suspicion timeout exceeds [`SPLIT_SECONDS`], so that no member on the other side of the cut is
/// declared dead.
const SPLIT_DEATHS_FORBIDDEN_FROM: usize = 1_024;
/// Duration of a cut between two halves, in seconds.
const SPLIT_SECONDS: u64 = 60;
/// Share of lost datagrams in the scenarios about loss, in parts per million.
const LOSS_PPM: u32 = 200_000;

impl MembershipScenario {
    pub(super) fn new(name: &str, about: &'static str) -> Self {
        Self {
            name: name.to_owned(),
            about,
            nodes: 128,
            nodes_min: NODES_MIN,
            joiners: 0,
            record_bytes: None,
            conditions: FAIR,
            drift_ppm: 100,
            inbox_max: INBOX_MAX,
            sealed: false,
            timeline: Vec::new(),
            recovery_delay: Duration::ZERO,
            crash_known_within: S(30),
            deaths_forbidden_from: None,
            agrees_within: S(30),
        }
    }

    pub(super) fn at(mut self, at: Duration, action: MembershipAction) -> Self {
        self.timeline.push((at, action));
        self
    }

    /// The scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        table().into_iter().find(|scenario| scenario.name == name)
    }
}

/// All scenarios.
#[must_use]
pub fn table() -> Vec<MembershipScenario> {
    let mut table = crashes();
    table.extend(slow_members());
    table.extend(bad_networks());
    table.extend(joins_and_restarts());
    table.extend(super::burst::scenarios());
    table.push(key_rotation());
    table.push(mixture());
    table
}

fn crashes() -> Vec<MembershipScenario> {
    let new = MembershipScenario::new;
    let crash = (0..5).fold(new("crash", "five members crash, one after the other"), |scenario, round| {
        scenario.at(S(20 * round), MembershipAction::Crash(MembershipTarget::Some(1)))
    });
    let quarter = new("crash-quarter-slow", "a member crashes while a quarter of the others is slow")
        .at(S(0), MembershipAction::Slow(MembershipTarget::Percent(25), S(16)))
        .at(S(2), MembershipAction::Crash(MembershipTarget::Some(1)));
    let many = new("crash-tenth", "a tenth of all members crashes at once")
        .at(S(0), MembershipAction::Crash(MembershipTarget::Percent(10)));
    let third = new("crash-third", "a third of all members crashes at once: one of three zones")
        .at(S(0), MembershipAction::Crash(MembershipTarget::Percent(33)));
    // A slow member may suspect others for the longest suspicion timeout, which is more than a minute among a thousand
    // members. The other scenarios keep the shorter bound, so that they detect a suspicion that lasts this long.
    let bound =
        |time, scenario| MembershipScenario { crash_known_within: time, agrees_within: time, ..scenario };
    vec![crash, bound(S(90), quarter), bound(S(90), many), bound(THIRD_KNOWN_WITHIN, third)]
}

/// Slow members by number and duration, paused members, and slow members with small inboxes.
fn slow_members() -> Vec<MembershipScenario> {
    let matrix = SLOW_MEMBERS.into_iter().flat_map(|members| SLOW_SECONDS.map(|seconds| (members, seconds)));
    let slow = matrix.map(|(members, seconds)| {
        let scenario = MembershipScenario::new(
            &format!("slow-{members}x{seconds}"),
            "members are slow: the name has their number and the seconds",
        );
        let nodes_min = if seconds > LONG_SLOW_SECONDS { LONG_SLOW_NODES_MIN } else { NODES_MIN };
        let scenario = MembershipScenario { nodes_min, agrees_within: S(100), ..scenario };
        scenario.at(S(5), MembershipAction::Slow(MembershipTarget::Some(members), S(seconds)))
    });
    let waves = (0..40).fold(
        MembershipScenario::new("slow-waves", "every 1.5 s, another tenth of all is slow for 3 s"),
        |scenario, round| {
            scenario.at(MS(1_500 * round), MembershipAction::Slow(MembershipTarget::Percent(10), S(3)))
        },
    );
    let paused = MembershipScenario::new("pause", "a tenth of all members stands still for 16 s")
        .at(S(5), MembershipAction::Pause(MembershipTarget::Percent(10), S(16)));
    let full = MembershipScenario::new("full-inboxes", "slow members that lose nearly all they were sent")
        .at(S(5), MembershipAction::Slow(MembershipTarget::Percent(10), S(16)));
    let full = MembershipScenario { inbox_max: 4, ..full };
    slow.chain([waves, paused, full].map(|scenario| MembershipScenario { agrees_within: S(60), ..scenario }))
        .collect()
}

fn bad_networks() -> Vec<MembershipScenario> {
    let new = MembershipScenario::new;
    let lossy = LinkConditions { loss_ppm: LOSS_PPM, ..FAIR };
    let loss = new("loss", "a fifth of all datagrams is lost; a record is set meanwhile")
        .at(S(0), MembershipAction::Weather(lossy))
        .at(S(20), MembershipAction::Record(200))
        .at(S(120), MembershipAction::Weather(FAIR));
    let storm = LinkConditions {
        loss_ppm: 50_000,
        double_ppm: 100_000,
        late_ppm: 100_000,
        late_max: MS(400),
        ..FAIR
    };
    let storm = new("storm", "datagrams are lost, doubled and overtaken")
        .at(S(0), MembershipAction::Weather(storm))
        .at(S(10), MembershipAction::Record(200))
        .at(S(60), MembershipAction::Weather(FAIR));
    let split = new("split", "half of the members cannot reach the other half for 60 s")
        .at(S(0), MembershipAction::Cut { who: MembershipTarget::Percent(50), one_way: false })
        .at(S(SPLIT_SECONDS), MembershipAction::Mend);
    let split = MembershipScenario { deaths_forbidden_from: Some(SPLIT_DEATHS_FORBIDDEN_FROM), ..split };
    let one_way = new("one-way", "what a twentieth of all members sends is lost for 20 s")
        .at(S(0), MembershipAction::Cut { who: MembershipTarget::Percent(5), one_way: true })
        .at(S(20), MembershipAction::Mend);
    let flapping =
        (0..10).fold(new("flapping", "a member's links fail for 2 s in every 4 s"), |scenario, round| {
            let who = if round == 0 { MembershipTarget::Some(1) } else { MembershipTarget::Same };
            let scenario = scenario.at(S(4 * round), MembershipAction::Cut { who, one_way: false });
            scenario.at(S(4 * round + 2), MembershipAction::Mend)
        });
    let link = new("cut-link", "two members cannot reach each other, but reach all others")
        .at(S(0), MembershipAction::CutLink)
        .at(S(60), MembershipAction::Mend);
    let [split, one_way] =
        [split, one_way].map(|scenario| MembershipScenario { agrees_within: S(60), ..scenario });
    vec![loss, storm, split, one_way, flapping, link]
}

/// Random faults of all kinds.
fn mixture() -> MembershipScenario {
    let mixture = MembershipScenario::new(
        "membership-mixture",
        "two minutes of crashes, restarts, slow and paused members, cuts, bad weather, joins and goodbyes, drawn from the seed",
    );
    let mixture = mixture.at(S(0), MembershipAction::Mixture(S(120)));
    MembershipScenario {
        nodes: 64,
        nodes_min: MIXTURE_NODES_MIN,
        joiners: super::mixture::JOINS_MAX,
        // A fifth of the updates may be lost while members return. The next anti-entropy delivers these updates.
        recovery_delay: S(10),
        crash_known_within: S(90),
        agrees_within: S(90),
        ..mixture
    }
}

fn joins_and_restarts() -> Vec<MembershipScenario> {
    let new = MembershipScenario::new;
    let restart = |name, about, who, down, disk| {
        new(name, about).at(S(0), MembershipAction::Restart { who, down, disk })
    };
    let rolling =
        (0..8).fold(new("rolling-restart", "one member after the other restarts"), |scenario, round| {
            scenario.at(
                S(4 * round),
                MembershipAction::Restart {
                    who: MembershipTarget::Some(1),
                    down: S(1),
                    disk: round % 2 == 0,
                },
            )
        });
    let late = new("late-joiner", "a newcomer to a group in which each member has set a record")
        .at(S(0), MembershipAction::Join(1));
    let storm = (0..57).fold(
        new("join-storm", "57 newcomers come to three members within three seconds"),
        |scenario, at| scenario.at(MS(50 * at), MembershipAction::Join(1)),
    );
    let idle = new("idle", "nothing goes on for a minute")
        .at(S(0), MembershipAction::Idle(true))
        .at(S(60), MembershipAction::Idle(false));
    let quiet = |scenario: MembershipScenario| MembershipScenario { agrees_within: S(1), ..scenario };
    let sealed = MembershipScenario { name: "idle-sealed".to_owned(), sealed: true, ..idle.clone() };
    vec![
        restart("restart", "a member restarts", MembershipTarget::Some(1), S(1), true),
        restart(
            "restart-no-disk",
            "a member restarts with an empty disk",
            MembershipTarget::Some(1),
            S(1),
            false,
        ),
        restart(
            "mass-restart",
            "half of all members restarts at once",
            MembershipTarget::Percent(50),
            S(2),
            true,
        ),
        restart(
            "mass-restart-no-disk",
            "half of all members restarts at once with empty disks",
            MembershipTarget::Percent(50),
            S(2),
            false,
        ),
        rolling,
        MembershipScenario { joiners: 1, record_bytes: Some(100), ..late },
        MembershipScenario { nodes: 60, joiners: 57, record_bytes: Some(100), ..storm },
        new("leave", "an eighth of all members says goodbye")
            .at(S(0), MembershipAction::Leave(MembershipTarget::Percent(12))),
        new("record", "a record of 200 bytes is set")
            .at(S(0), MembershipAction::Record(200))
            .at(S(5), MembershipAction::Record(200)),
        quiet(idle),
        quiet(sealed),
    ]
}

/// A key is installed, then used, and the old key is removed. Two members miss the first two steps: one is cut off, and
/// the other is down and restarts with the old key.
fn key_rotation() -> MembershipScenario {
    let about = "the key is rotated; one member is cut off meanwhile, and one restarts with the old key";
    let scenario = MembershipScenario::new("key-rotation", about)
        .at(S(0), MembershipAction::Cut { who: MembershipTarget::Some(1), one_way: false })
        .at(S(0), MembershipAction::Restart { who: MembershipTarget::Some(1), down: S(40), disk: true })
        .at(S(5), MembershipAction::Keys(&[FIRST_KEY, 8]))
        .at(S(10), MembershipAction::Keys(&[8, FIRST_KEY]))
        .at(S(45), MembershipAction::Mend)
        .at(S(75), MembershipAction::Keys(&[8]));
    MembershipScenario { sealed: true, ..scenario }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_scenarios_have_unique_names_and_sorted_timelines() {
        let table = table();
        for (at, scenario) in table.iter().enumerate() {
            assert!(table[..at].iter().all(|other| other.name != scenario.name), "{}", scenario.name);
            assert!(scenario.timeline.is_sorted_by_key(|(at, _)| *at), "{}", scenario.name);
            assert!(!scenario.timeline.is_empty());
        }
        assert!(MembershipScenario::named("slow-13x33").is_some());
        assert!(MembershipScenario::named("slow-13x34").is_none());
    }
}
