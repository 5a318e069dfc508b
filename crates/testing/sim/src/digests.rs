//! Runs whose digests are recorded in `digests.txt`. Every build on every machine must reproduce them.

use std::fmt::Write;

use crate::cluster;
use crate::explorer::{ExploreOptions, Outcome, explore};
use crate::gossip::run::{Options, run};
use crate::gossip::scenario::MembershipScenario;

/// Seeds per kind of run.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=3;
/// The membership scenario: half of all members restart at once with empty disks.
const SCENARIO: &str = "mass-restart-no-disk";
/// Number of members in [`SCENARIO`].
const MEMBERS: usize = 40;

/// The recorded digests, one line per run, in the format of [`digests`].
#[must_use]
pub fn recorded() -> &'static str {
    include_str!("../digests.txt")
}

/// Repeats the runs. Returns a line for each: kind, seed and digest.
#[must_use]
pub fn digests() -> String {
    let mut lines = String::new();
    let mut line = |kind: &str, seed: u64, digest: u64| {
        let _ = writeln!(lines, "{kind} {seed} {digest:016x}");
    };
    for seed in SEEDS {
        line("schedule", seed, digest_of(explore(options(seed))));
    }
    for seed in SEEDS {
        line("cluster", seed, digest_of(cluster::run(options(seed))));
    }
    for seed in SEEDS {
        line("mixture", seed, digest_of(cluster::mixture(options(seed))));
    }
    for seed in SEEDS {
        #[expect(clippy::expect_used, reason = "it is in the table")]
        let scenario = MembershipScenario::named(SCENARIO).expect("a scenario");
        line(SCENARIO, seed, run(&scenario, &Options::new(seed, MEMBERS)).digest);
    }
    lines
}

fn options(seed: u64) -> ExploreOptions {
    ExploreOptions { seed, digest: true, ..ExploreOptions::default() }
}

/// The digest of a run. A run with a violation has one, too.
fn digest_of(outcome: Outcome) -> u64 {
    outcome.digest.unwrap_or_default()
}
