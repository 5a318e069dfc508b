//! Scenarios of whole clusters as data: sizes, network conditions, and a timeline of events.

use std::time::Duration;

use ringway_ownership::Timing;

use crate::network::{NetworkConditions, ProcessIndex};

/// The nodes that an event affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterTarget {
    /// This many healthy nodes, at random.
    Some(usize),
    /// Half of the healthy nodes, rounded down.
    Half,
    /// All healthy nodes.
    All,
    /// The next healthy node in order of process indexes, so that each node gets its turn.
    Next,
    /// The node that joined last.
    Newest,
    /// The nodes of the previous event.
    Same,
}

/// An event of a scenario. Events with a duration end by themselves.
#[derive(Debug, Clone)]
pub enum ClusterAction {
    /// The processes crash and restart after a while.
    Crash {
        /// The affected nodes.
        who: ClusterTarget,
        /// Time until the restart.
        down: Duration,
        /// Whether the disks survive. Otherwise the nodes restart with empty disks.
        disk: bool,
    },
    /// The nodes stop as after SIGTERM: they hand over their partitions, end, and restart within 5 s.
    Stop(ClusterTarget),
    /// All nodes stop at once, leave the gossip group and end. All restart after this time.
    StopAll(Duration),
    /// All processes crash and restart at other addresses after this time.
    Move(Duration),
    /// From now on, the seed list of every member names only this many nodes, the first ones.
    Seeds(usize),
    /// The nodes neither receive nor send for a while. Their timers and disks run on.
    Slow(ClusterTarget, Duration),
    /// The processes are paused for a while, timers included.
    Pause(ClusterTarget, Duration),
    /// The machines are frozen for a while, clocks included.
    Freeze(ClusterTarget, Duration),
    /// The disks are full for a while.
    FillDisk(ClusterTarget, Duration),
    /// Messages from these nodes to all other nodes and routers are lost. Messages to them are lost, too, unless
    /// `one_way` is set.
    Cut {
        /// The affected nodes.
        who: ClusterTarget,
        /// Whether only messages from them are lost.
        one_way: bool,
    },
    /// These links are broken, from one node to another, and all others work.
    Break(Vec<(ProcessIndex, ProcessIndex)>),
    /// All links work again.
    Mend,
    /// The network conditions change.
    Weather(NetworkConditions),
    /// This many new nodes start.
    Join(usize),
    /// An operator drains the nodes.
    Drain(ClusterTarget),
    /// An operator doubles the weight of the nodes.
    Reweigh(ClusterTarget),
    /// Gossip to and from a router is lost (`true`), or works again (`false`). Meanwhile the router uses an outdated
    /// map.
    Deafen(bool),
    /// A router's process crashes and restarts after this time.
    CrashRouter(Duration),
}

/// How many nodes form the cluster. The others join later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founders {
    /// All nodes but this many.
    AllBut(usize),
    /// Exactly this many nodes.
    Exactly(usize),
}

/// A scenario.
#[derive(Debug, Clone)]
pub struct ClusterScenario {
    /// Its name.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// Default number of nodes.
    pub nodes: usize,
    /// Smallest number of nodes for which the scenario makes sense.
    pub nodes_min: usize,
    /// The nodes that form the cluster.
    pub founders: Founders,
    /// Number of copies of every partition.
    pub replicas: usize,
    /// Whether nodes tell the cluster that they are cut off. Other scenarios need nodes that get the lead back at once.
    pub reports_cuts: bool,
    /// The initial network conditions.
    pub conditions: NetworkConditions,
    /// The bandwidth of each node. With a limit, some values are large, and flapping nodes give the lead up.
    pub bytes_per_second: Option<u64>,
    /// Whether every clock drifts as far as is allowed: half of them fast, half of them slow.
    pub clocks_apart: bool,
    /// Maximum number of messages that wait for a node that does not receive.
    pub inbox_max: usize,
    /// Longest time from the order for a copy until the source reads the data. From then until the joining node has
    /// the copy, it takes at most this long again.
    pub import_delay_max: Duration,
    /// Longest time between two operations of one router's clients.
    pub operation_gap_max: Duration,
    /// Number of applied entries that a log retains for owners that lag behind.
    pub log_entries_max: usize,
    /// Events with their times, counted from when the cluster has formed.
    pub timeline: Vec<(Duration, ClusterAction)>,
    /// Longest time in which the cluster must settle after the last fault.
    pub converges_within: Duration,
}

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// Smallest number of nodes in any scenario: the number of copies.
pub(crate) const NODES_MIN: usize = 3;
/// Largest number of nodes in any scenario. Larger clusters take too long per virtual second for interactive use.
pub const NODES_MAX: usize = 64;
/// Messages that a socket buffer holds, roughly.
const INBOX_MAX: usize = 1_024;
/// Longest time in which the cluster must settle. It is long enough for a node to be replaced and then to return, so
/// that its partitions move twice.
pub(crate) const CONVERGES_WITHIN: Duration = Duration::from_secs(60);

/// A healthy LAN.
fn fair() -> NetworkConditions {
    NetworkConditions::fair(MS(2))
}

impl ClusterScenario {
    pub(super) fn new(name: &'static str, about: &'static str) -> Self {
        Self {
            name,
            about,
            nodes: 5,
            nodes_min: NODES_MIN,
            founders: Founders::AllBut(0),
            replicas: 3,
            reports_cuts: false,
            conditions: fair(),
            bytes_per_second: None,
            clocks_apart: false,
            inbox_max: INBOX_MAX,
            import_delay_max: MS(50),
            operation_gap_max: MS(20),
            log_entries_max: Timing::default().log_entries_max,
            timeline: Vec::new(),
            converges_within: CONVERGES_WITHIN,
        }
    }

    pub(super) fn at(mut self, at: Duration, action: ClusterAction) -> Self {
        self.timeline.push((at, action));
        self
    }

    /// Repeats events this many times, with `gap` between the starts.
    fn each(self, times: u64, gap: Duration, action: impl Fn(u64) -> Vec<(Duration, ClusterAction)>) -> Self {
        (0..times).fold(self, |scenario, round| {
            let start = gap * round as u32;
            action(round).into_iter().fold(scenario, |scenario, (at, action)| scenario.at(start + at, action))
        })
    }

    /// Number of nodes that form the cluster.
    #[must_use]
    pub(crate) fn founders_of(&self, nodes: usize) -> usize {
        match self.founders {
            Founders::AllBut(joiners) => nodes - joiners.min(nodes),
            Founders::Exactly(founders) => founders.min(nodes),
        }
    }

    /// The scenario with this name, for a cluster of this size.
    #[must_use]
    pub fn named(name: &str, nodes: usize) -> Option<Self> {
        table(nodes).into_iter().find(|scenario| scenario.name == name)
    }
}

/// All scenarios. Scenarios that affect each node in turn depend on the number of nodes.
#[must_use]
pub fn table(nodes: usize) -> Vec<ClusterScenario> {
    let mut table = crashes(nodes);
    table.extend(lost_members());
    table.extend(bad_networks());
    table.push(late_messages());
    table.extend(rebalances(nodes));
    table
}

fn crashes(nodes: usize) -> Vec<ClusterScenario> {
    let new = ClusterScenario::new;
    let crash = |who, down, disk| ClusterAction::Crash { who, down, disk };
    vec![
        new("cluster-crash", "a node crashes and is back after 20 s, three times")
            .each(3, S(30), |_| vec![(S(0), crash(ClusterTarget::Some(1), S(20), true))]),
        new("cluster-crash-loop", "a node crashes 3 s after each start, ten times").each(10, S(4), |round| {
            let who = if round == 0 { ClusterTarget::Some(1) } else { ClusterTarget::Same };
            vec![(S(0), crash(who, S(1), true))]
        }),
        new("cluster-crash-no-disk", "a node crashes and comes back with an empty disk")
            .at(S(1), crash(ClusterTarget::Some(1), S(5), false)),
        new("cluster-mass-restart", "every node crashes at once, and is back within seconds")
            .at(S(1), crash(ClusterTarget::All, S(3), true)),
        new(
            "cluster-rolling-restart",
            "one node after the other is told to stop, hands over and starts again",
        )
        .each(nodes as u64, S(12), |_| vec![(S(0), ClusterAction::Stop(ClusterTarget::Next))]),
        new("cluster-slow", "a node neither receives nor sends for 8 s while its timers run, three times")
            .each(3, S(20), |_| vec![(S(0), ClusterAction::Slow(ClusterTarget::Some(1), S(8)))]),
        ClusterScenario {
            inbox_max: 16,
            ..new("cluster-full-inboxes", "slow nodes that lose nearly all they were sent").each(
                3,
                S(20),
                |_| vec![(S(0), ClusterAction::Slow(ClusterTarget::Some(1), S(8)))],
            )
        },
        new("cluster-pause", "a node stands still for 8 s, timers and all, three times").each(
            3,
            S(20),
            |_| vec![(S(0), ClusterAction::Pause(ClusterTarget::Some(1), S(8)))],
        ),
        new(
            "cluster-frozen-machine",
            "a virtual machine stands still for 8 s, and its clock with it, five times",
        )
        .each(5, S(20), |_| vec![(S(0), ClusterAction::Freeze(ClusterTarget::Some(1), S(8)))]),
        new("cluster-disk-full", "the disk of a node is full for 15 s, three times")
            .each(3, S(25), |_| vec![(S(0), ClusterAction::FillDisk(ClusterTarget::Some(1), S(15)))]),
        ClusterScenario {
            clocks_apart: true,
            ..new(
                "cluster-clocks",
                "clocks are as far apart as they may be, while nodes crash and stand still",
            )
            .each(3, S(20), |_| {
                let pause = (S(10), ClusterAction::Pause(ClusterTarget::Some(1), S(4)));
                vec![(S(0), crash(ClusterTarget::Some(1), S(4), true)), pause]
            })
        },
    ]
}

/// Scenarios with members that ordinary gossip does not find again. The routers keep running throughout.
fn lost_members() -> Vec<ClusterScenario> {
    let new = ClusterScenario::new;
    let replaced = new(
        "cluster-cold-start",
        "every node that formed the cluster is replaced by another one; then all stop at once and start again",
    );
    let replaced = (0..NODES_MIN as u64)
        .fold(replaced.at(S(1), ClusterAction::Join(NODES_MIN)), |scenario, round| {
            scenario.at(S(20 + 20 * round), ClusterAction::Drain(ClusterTarget::Next))
        });
    vec![
        new(
            "cluster-full-stop",
            "all nodes are told to stop at once, say goodbye and start again after 10 s",
        )
        .at(S(1), ClusterAction::StopAll(S(10))),
        new("cluster-new-addresses", "all nodes crash at once and come back at other addresses")
            .at(S(1), ClusterAction::Move(S(3))),
        ClusterScenario {
            nodes_min: 4,
            ..new(
                "cluster-lost-seeds",
                "the only node that the seeds name is drained; then all others stop at once and start again",
            )
            .at(S(0), ClusterAction::Seeds(1))
            .at(S(1), ClusterAction::Drain(ClusterTarget::Next))
            .at(S(30), ClusterAction::StopAll(S(10)))
        },
        ClusterScenario {
            nodes: 2 * NODES_MIN,
            nodes_min: 2 * NODES_MIN,
            founders: Founders::Exactly(NODES_MIN),
            ..replaced.at(S(90), ClusterAction::StopAll(S(10)))
        },
    ]
}

fn bad_networks() -> Vec<ClusterScenario> {
    let new = ClusterScenario::new;
    let bad = NetworkConditions {
        loss_ppm: 100_000,
        double_ppm: 50_000,
        late_ppm: 50_000,
        delay_max: MS(5),
        late_max: MS(500),
    };
    vec![
        new("cluster-loss", "a tenth of everything is lost for 40 s, and some is doubled and overtaken")
            .at(S(0), ClusterAction::Weather(bad))
            .at(S(40), ClusterAction::Weather(fair())),
        new("cluster-split", "half of the nodes cannot reach the other half or the routers for 30 s")
            .at(S(1), ClusterAction::Cut { who: ClusterTarget::Half, one_way: false })
            .at(S(31), ClusterAction::Mend),
        new("cluster-one-way", "what a node sends is lost for 15 s")
            .at(S(1), ClusterAction::Cut { who: ClusterTarget::Some(1), one_way: true })
            .at(S(16), ClusterAction::Mend),
        new("cluster-flapping", "a node's links fail for 2 s in every 4 s").each(8, S(4), |round| {
            let who = if round == 0 { ClusterTarget::Some(1) } else { ClusterTarget::Same };
            vec![(S(0), ClusterAction::Cut { who, one_way: false }), (S(2), ClusterAction::Mend)]
        }),
        new(
            "router-behind",
            "a router gets no gossip for 5 s while partitions move, but its requests still work; three times",
        )
        .each(3, S(20), |_| {
            vec![
                (S(0), ClusterAction::Deafen(true)),
                (MS(200), ClusterAction::Stop(ClusterTarget::Next)),
                (S(5), ClusterAction::Deafen(false)),
            ]
        }),
        new("router-crash", "a router's process ends and starts again, three times")
            .each(3, S(10), |_| vec![(S(0), ClusterAction::CrashRouter(S(2)))]),
    ]
}

/// A kernel repeats the data of a connection for minutes after its process has closed it, or has ended. So a message
/// reaches whichever process runs by then, also across a cut.
fn late_messages() -> ClusterScenario {
    // Most messages also arrive in time, so that the cluster goes on.
    let late = NetworkConditions { double_ppm: 1_000_000, late_ppm: 250_000, late_max: S(150), ..fair() };
    let crash = |who, down, disk| ClusterAction::Crash { who, down, disk };
    let scenario = ClusterScenario::new(
        "cluster-late-messages",
        "messages arrive up to 150 s late, from closed connections and earlier processes, while nodes fail",
    );
    // With short logs, a node that returns reports gaps and needs copies.
    ClusterScenario { operation_gap_max: MS(100), log_entries_max: 2, ..scenario }
        .at(S(0), ClusterAction::Weather(late))
        .at(S(2), ClusterAction::FillDisk(ClusterTarget::Some(1), S(5)))
        .at(S(10), crash(ClusterTarget::Some(1), S(20), true))
        .at(S(35), ClusterAction::Weather(fair()))
        .at(S(40), crash(ClusterTarget::Same, S(30), true))
        .at(S(80), ClusterAction::Cut { who: ClusterTarget::Same, one_way: false })
        .at(S(110), ClusterAction::Mend)
        .at(S(125), ClusterAction::Pause(ClusterTarget::Some(1), S(10)))
        .at(S(145), ClusterAction::Stop(ClusterTarget::Some(1)))
        .at(S(160), crash(ClusterTarget::Some(1), S(5), false))
        // The last late message has arrived.
        .at(S(185), ClusterAction::Mend)
}

fn rebalances(nodes: usize) -> Vec<ClusterScenario> {
    let new = ClusterScenario::new;
    let crash = |who, down| ClusterAction::Crash { who, down, disk: true };
    let joiners = nodes.saturating_sub(NODES_MIN) as u64;
    let storm = (0..joiners).fold(
        new("cluster-join-storm", "newcomers come to a cluster of three nodes, twenty a second"),
        |scenario, at| scenario.at(MS(50 * at), ClusterAction::Join(1)),
    );
    vec![
        ClusterScenario { nodes: 12, nodes_min: 4, founders: Founders::Exactly(3), ..storm },
        ClusterScenario {
            nodes: 6,
            nodes_min: 5,
            founders: Founders::AllBut(1),
            import_delay_max: S(2),
            ..new(
                "rebalance-crash",
                "a node joins and crashes while partitions are copied to it; then other nodes crash during copies",
            )
            .at(S(1), ClusterAction::Join(1))
            .at(S(4), crash(ClusterTarget::Newest, S(3)))
            .at(S(12), crash(ClusterTarget::Some(1), S(4)))
            .at(S(15), ClusterAction::Reweigh(ClusterTarget::Some(1)))
            .at(S(17), crash(ClusterTarget::Same, S(4)))
        },
        ClusterScenario {
            nodes: 6,
            nodes_min: 5,
            ..new("drain", "a node is told to leave, and then another; everything moves away from them")
                .at(S(1), ClusterAction::Drain(ClusterTarget::Some(1)))
                .at(S(15), ClusterAction::Drain(ClusterTarget::Some(1)))
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_scenarios_have_unique_names_and_sorted_timelines() {
        for nodes in [NODES_MIN, 5, 12] {
            let table = table(nodes);
            for (at, scenario) in table.iter().enumerate() {
                assert!(table[..at].iter().all(|other| other.name != scenario.name), "{}", scenario.name);
                assert!(scenario.timeline.is_sorted_by_key(|(at, _)| *at), "{}", scenario.name);
                assert!((NODES_MIN..=NODES_MAX).contains(&scenario.nodes_min), "{}", scenario.name);
                assert!(scenario.nodes >= scenario.nodes_min, "{}", scenario.name);
            }
        }
        assert!(ClusterScenario::named("drain", 5).is_some());
        assert!(ClusterScenario::named("drains", 5).is_none());
    }

    #[test]
    fn join_storm_starts_with_three_nodes_and_all_others_join() {
        let storm = ClusterScenario::named("cluster-join-storm", 12).expect("it is in the table");
        assert_eq!((storm.timeline.len(), storm.founders_of(12)), (9, 3));
    }
}
