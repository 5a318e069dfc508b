//! `kill -9` of the source, the target and the proxy in every phase of a move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use super::shop::{ChaosCluster, SETTLING_MAX, Scale, rest_after_listing};
use super::traffic::{AuditedLoad, UNTIL_STOPPED};
use crate::support::{Client, now, timed};

/// The phases of a move at its source, each named by the event that begins it.
const PHASES: [&str; 4] = ["move_copying", "move_fenced", "move_proposed", "move_committed"];
/// The phases in which a partition is half-moved. Such a move must complete or be undone.
const HALF_MOVED: [&str; 3] = ["copying", "fenced", "proposed"];

/// Attempts to catch a partition in a phase; each of them moves partitions to the target and back. The last attempt
/// also accepts a partition that has just left the phase, because some phases are shorter than a poll.
const ROUNDS_MAX: usize = 5;
/// How long an attempt waits for a partition to enter the phase.
const MOVES_TAKE_MAX: Duration = Duration::from_secs(20);
/// Limit on the time from a kill until nothing is half-moved, at full scale.
const HALF_MOVED_MAX: Duration = Duration::from_secs(30);

/// The process to kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Source,
    Target,
    Proxy,
}

/// The node whose moves are watched.
const SOURCE: &str = "n1";
/// The node whose weight goes up, so that partitions of all others move to it.
const TARGET: &str = "n5";

/// Each run kills one victim in each phase. The victims take turns, so three runs kill each of them in every phase.
#[test]
#[ignore = "needs minutes: cargo xtask long chaos"]
fn requests_stay_linearizable_if_a_process_dies_during_a_partition_move() {
    let scale = Scale::chosen();
    let mut cluster = ChaosCluster::start();
    let mut load = AuditedLoad::start(&cluster, "phases", scale, UNTIL_STOPPED);
    load.wait_until_sending();
    let mut kills = Vec::new();
    for run in 0..scale.runs {
        let victims = [Victim::Target, Victim::Proxy, Victim::Source].into_iter().cycle().skip(run);
        for (phase, victim) in PHASES.into_iter().zip(victims) {
            kills.push((victim, phase, kill_in(&mut cluster, victim, phase)));
        }
    }
    // Errors are allowed here: a client loses its connection when its proxy is killed.
    load.stop().is_linearizable("every phase of a handoff");
    // The times come last, so that a slow machine still gets its audit.
    for (victim, phase, half_moved) in kills {
        assert!(
            !Scale::is_full() || half_moved <= HALF_MOVED_MAX,
            "{victim:?} killed in {phase}: something stayed half-moved for {half_moved:?}"
        );
    }
}

/// Makes partitions move, kills the victim when one of them enters the phase, and starts the victim again. Waits until
/// nothing is half-moved and every partition is at its desired place, and then moves everything back. Returns for how
/// long after the kill some partition was half-moved.
fn kill_in(cluster: &mut ChaosCluster, victim: Victim, phase: &str) -> Duration {
    let found = (1..=ROUNDS_MAX).find_map(|round| {
        let mut watch = PhaseWatcher::of(&cluster.node(SOURCE).admin);
        cluster.operate(&["plan", "--weight", &format!("{TARGET}=4"), "--commit"]);
        let inside = watch.wait_for(phase, round == ROUNDS_MAX);
        if inside.is_none() {
            move_back(cluster);
        }
        inside.map(|inside| (watch, inside))
    });
    let (mut watch, inside) = found.unwrap_or_else(|| panic!("no partition ever entered {phase}"));
    match victim {
        Victim::Source => cluster.node_mut(SOURCE).process.kill(),
        Victim::Target => cluster.node_mut(TARGET).process.kill(),
        Victim::Proxy => cluster.proxy.process.kill(),
    }
    let (still, half_moved) = timed(|| {
        // A partition may leave the phase between the last poll and the kill. If a partition is still in the phase now,
        // it was also in the phase at the time of the kill.
        let still = (victim != Victim::Source).then(|| watch.count_still_in(phase));
        match victim {
            Victim::Source => cluster.start_again(SOURCE),
            Victim::Target => cluster.start_again(TARGET),
            Victim::Proxy => cluster.start_proxy_again(),
        }
        wait_until_nothing_is_half_moved(cluster, &format!("{victim:?} killed in {phase}"));
        still
    });
    let ((), recovery) = timed(|| cluster.wait_until_whole(&format!("{victim:?} killed in {phase}")));
    let still = still.map_or_else(|| "unknown".to_owned(), |still| still.to_string());
    eprintln!(
        "{victim:?} killed in {phase}: {inside} partitions were in it at the last poll before, {still} after; \
         nothing was half-moved {half_moved:?} after the kill, and all was in place {recovery:?} later"
    );
    move_back(cluster);
    half_moved
}

fn move_back(cluster: &ChaosCluster) {
    cluster.wait_until_whole("moved");
    cluster.operate(&["plan", "--weight", &format!("{TARGET}=1"), "--commit"]);
    cluster.wait_until_whole("moved back");
}

/// Waits until every partition has been at rest once: all members name the same owners and the same epoch, exactly one
/// node serves the partition, and no move of it is under way.
///
/// A partition that was at rest may move again, because the changed weight causes further moves. Such a move is not a
/// consequence of the kill, so this does not wait for it.
fn wait_until_nothing_is_half_moved(cluster: &ChaosCluster, what: &str) {
    let deadline = now() + SETTLING_MAX;
    let mut half_moved: BTreeSet<u64> = (0..u64::from(Scale::partitions())).collect();
    loop {
        let rows_of: Vec<BTreeMap<u64, Value>> = cluster
            .nodes
            .iter()
            .chain([&cluster.proxy])
            .map(|member| cluster.partitions(&member.admin))
            .map(|rows| rows.into_iter().filter_map(|row| Some((row["partition"].as_u64()?, row))).collect())
            .collect();
        half_moved.retain(|partition| {
            let rows: Option<Vec<&Value>> = rows_of.iter().map(|rows| rows.get(partition)).collect();
            !rows.is_some_and(|rows| is_at_rest(&rows))
        });
        if half_moved.is_empty() {
            return;
        }
        assert!(now() < deadline, "not within {SETTLING_MAX:?}: {what}: still half-moved: {half_moved:?}");
        rest_after_listing();
    }
}

/// Whether a partition is at rest, given its row from each member.
fn is_at_rest(rows: &[&Value]) -> bool {
    let claim = |row: &Value| (row["epoch"].clone(), row["owners"].clone());
    let has_equal_claims = rows.iter().all(|row| claim(row) == claim(rows[0]));
    let serving = rows.iter().filter(|row| row["role"] == "primary").count();
    let is_moving = rows.iter().any(|row| {
        let phase = row["move"]["phase"].as_str();
        row["move"]["why"].is_null() && phase.is_some_and(|phase| HALF_MOVED.contains(&phase))
    });
    has_equal_claims && serving == 1 && !is_moving
}

/// Follows the phases of moves in the events of one node.
struct PhaseWatcher {
    client: Client,
    url: String,
    next: u64,
    phase_of: BTreeMap<String, String>,
}

impl PhaseWatcher {
    fn of(admin: &str) -> Self {
        let mut watch = Self {
            client: Client::with_timeout(Duration::from_secs(5)),
            url: format!("{admin}/v1/events"),
            next: 0,
            phase_of: BTreeMap::new(),
        };
        watch.read_moves();
        watch.phase_of.clear();
        watch
    }

    /// Polls once. Returns how many partitions were in the phase before and still are.
    fn count_still_in(&mut self, phase: &str) -> usize {
        let inside = |watch: &Self| -> BTreeSet<String> {
            let now = watch.phase_of.iter().filter(|(_, now)| *now == phase);
            now.map(|(partition, _)| partition.clone()).collect()
        };
        let before = inside(self);
        self.read_moves();
        inside(self).intersection(&before).count()
    }

    /// Polls without a pause until a partition is in the phase. With `passed` it is enough that a partition has entered
    /// the phase since the last poll. Returns how many are in the phase, or `None` after [`MOVES_TAKE_MAX`].
    fn wait_for(&mut self, phase: &str, passed: bool) -> Option<usize> {
        let deadline = now() + MOVES_TAKE_MAX;
        while now() < deadline {
            let entered = self.read_moves().iter().any(|kind| kind == phase);
            let inside = self.phase_of.values().filter(|now| *now == phase).count();
            if inside > 0 || (passed && entered) {
                return Some(inside);
            }
        }
        None
    }

    /// Reads the events since the last poll. Returns the phases that partitions have entered.
    fn read_moves(&mut self) -> Vec<String> {
        let answer = self.client.get(&format!("{}?after={}", self.url, self.next)).json();
        self.next = answer["next"].as_u64().expect("next");
        let text = |event: &Value, name: &str| event[name].as_str().unwrap_or_default().to_owned();
        let events = answer["events"].as_array().into_iter().flatten();
        let moves: Vec<_> = events.filter(|event| text(event, "kind").starts_with("move_")).collect();
        self.phase_of.extend(moves.iter().map(|event| (text(event, "subject"), text(event, "kind"))));
        moves.into_iter().map(|event| text(event, "kind")).collect()
    }
}
