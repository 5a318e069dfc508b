//! Seeded schedules in which the disk of a node returns to a snapshot, while messages are minutes late.

use std::time::Duration;

use crate::checkers::{Rule, show};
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
