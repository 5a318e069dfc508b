//! Seeded schedules in which the disk of a node returns to a snapshot, while messages are minutes late.

use std::time::Duration;

use crate::checkers::{Rule, Violation, show};
use crate::disk::Disk;
use crate::network::{NetworkConditions, ProcessIndex};
use crate::rng::Rng;
use crate::script::{SETTLED, Script};

/// Number of schedules of each kind.
const SEEDS: u64 = 20;
/// Longest delay of a late message.
const LATE_MAX: Duration = Duration::from_secs(120);

/// Three owners on a network that delivers some messages minutes late.
fn with_late_messages(seed: u64) -> Script {
    let mut script = Script::new(3, 3);
    script.world.rng = Rng::new(seed);
    let fair = script.world.network.conditions.clone();
    script.world.network.conditions =
        NetworkConditions { double_ppm: 50_000, late_ppm: 50_000, late_max: LATE_MAX, ..fair };
    script
}

fn write_some(script: &mut Script) {
    for _ in 0..=script.world.rng.below(8) {
        script.write(0, 0);
        assert!(script.await_acknowledged(2 * SETTLED), "the write is not acknowledged");
    }
}

/// Ends a node's process, and replaces its disk by the snapshot.
fn set_back(script: &mut Script, index: ProcessIndex, mut snapshot: Disk) {
    script.crash(index, usize::MAX);
    snapshot.crash_keeping(0).expect("nothing is written");
    script.world.nodes[index].disk = snapshot;
}

/// The world counts every report as a violation, so the violation shows which disk was reported first.
#[test]
fn set_back_disk_is_reported_despite_late_messages() {
    for seed in 0..SEEDS {
        let mut script = with_late_messages(seed);
        let index = 1 + script.world.rng.below(2);
        write_some(&mut script);
        let snapshot = script.world.nodes[index].disk.clone();
        write_some(&mut script);
        script.run(SETTLED);
        set_back(&mut script, index, snapshot);
        script.start(index);
        script.run(2 * LATE_MAX);
        let owner = show(&script.world.nodes[index].owner);
        let violation = script.end().unwrap_or_else(|| panic!("seed {seed}: {owner} is not reported"));
        let is_report =
            violation.rule == Rule::Alarm && violation.what.starts_with(&format!("{owner} is said"));
        assert!(is_report, "seed {seed}: expected a report of {owner}, got {violation}");
    }
}

fn readmit(script: &mut Script, index: ProcessIndex) {
    script.start(index);
    script.world.nodes[index].engine.as_mut().expect("it has started").begin_probation();
}

/// Only nodes 0 and 2 have the last writes, and the disk of node 2 loses them. Node 2 is readmitted all the same, and
/// is alone with node 1 for a while. The seed decides whether the other nodes are on probation, too.
pub(crate) fn readmitted_after_a_set_back(seed: u64) -> Option<Violation> {
    let mut script = with_late_messages(seed);
    write_some(&mut script);
    let snapshot = script.world.nodes[2].disk.clone();
    script.crash(1, usize::MAX);
    write_some(&mut script);
    script.crash(0, usize::MAX);
    set_back(&mut script, 2, snapshot);
    readmit(&mut script, 2);
    for index in [1, 0] {
        if seed >> index & 1 == 1 {
            readmit(&mut script, index)
        } else {
            script.start(index)
        }
        script.run(3 * SETTLED);
    }
    script.run(3 * SETTLED);
    script.update_router(0);
    script.write(0, 0);
    if !script.await_acknowledged(2 * SETTLED) {
        let now = script.world.now;
        script.world.checkers.violated(
            now,
            Rule::Convergence,
            "no write is acknowledged after all owners returned",
        );
    }
    script.end()
}

#[test]
fn readmitted_set_back_disk_loses_no_acknowledged_write() {
    for seed in 0..5 * SEEDS {
        if let Some(violation) = readmitted_after_a_set_back(seed) {
            panic!("seed {seed}: {violation}");
        }
    }
}
