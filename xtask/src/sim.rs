//! Runs the simulator over many seeds: long runs in the build that ships, short ones in a build that is quicker to
//! make.

use anyhow::{Context, Result, bail};

use crate::profiles::SHIPPED;
use crate::run;

/// Number of seeds for each scenario in `long scenarios`.
pub(crate) const SCENARIO_SEEDS: u64 = 50;
/// Number of sets of broken links between five nodes.
pub(crate) const LINK_SETS: u64 = 9_608;
/// Number of seeds of `mixed-links` and of `narrow-links` in `long links`.
pub(crate) const MIXED_LINKS_SEEDS: u64 = 1_000;
/// Number of seeds of the mixture that continuous integration runs.
const SWEEP_SEEDS: u64 = 256;

/// `cargo xtask sweep [--seeds N]`: runs N seeds of the mixture, on every core. It uses the build of the tests,
/// whose simulator is optimised, because linking the build that ships takes longer than these runs. `long mixture` is
/// for thousands of seeds.
pub(crate) fn sweep(args: &[&str]) -> Result<()> {
    let seeds = match args {
        [] => SWEEP_SEEDS,
        ["--seeds", seeds] => seeds.parse().with_context(|| format!("--seeds {seeds}: not a number"))?,
        _ => bail!("sweep takes --seeds N and nothing else"),
    };
    // The whole workspace has the same features as for the other tests, so nothing is compiled again.
    play("mixture", seeds, &["--workspace"])
}

/// Plays a scenario with many seeds in the build that ships, up to the first violation. The scenario `all` stands for
/// every scenario that has a size.
pub(crate) fn seeds(scenario: &str, count: u64) -> Result<()> {
    play(scenario, count, &SHIPPED_SIMULATOR)
}

/// Arguments of cargo that select the simulator in the build that ships.
const SHIPPED_SIMULATOR: [&str; 4] = ["--profile", SHIPPED, "--package", "ringway-sim"];

fn play(scenario: &str, count: u64, build: &[&str]) -> Result<()> {
    let args = [&["test", "--locked"], build, &["--test", "seeds", "--", "--nocapture"]].concat();
    let mut command = run::command("cargo", &args);
    command.env("RINGWAY_SCENARIO", scenario).env("RINGWAY_SEEDS", format!("0..{count}"));
    run::check_command(command)
}

/// Breaks every set of links between five nodes, with three and five copies. Then come changing links together with other
/// faults, and narrow links.
pub(crate) fn links() -> Result<()> {
    seeds("broken-links", 2 * LINK_SETS)?;
    seeds("mixed-links", MIXED_LINKS_SEEDS)?;
    seeds("narrow-links", MIXED_LINKS_SEEDS)
}

/// Compares runs in the build that ships with the recorded digests. The tests do the same in their own build.
pub(crate) fn digests() -> Result<()> {
    run::check("cargo", &[&["test", "--locked"], &SHIPPED_SIMULATOR[..], &["--test", "digests"]].concat())
}

/// Measures every figure that membership promises, with this many members.
pub(crate) fn gossip(members: usize) -> Result<()> {
    let test = ["--test", "gossip", "--", "--ignored", "--nocapture"];
    let mut command = run::command("cargo", &[&["test", "--locked"], &SHIPPED_SIMULATOR[..], &test].concat());
    command.env("RINGWAY_MEMBERS", members.to_string());
    run::check_command(command)
}
