//! Proxies in front of Redis servers, replicas and sentinels, through a random schedule of faults.
//!
//! The proxies run the supervisor and the links of `ringway-redis-core`. [`model`] stands in for the servers, and `proxy`
//! for the sockets and sessions of `ringway-redis`. `audit` checks the
//! invariants of docs/internals/redis.md at each command that a server executes and at each reply that a client gets.

mod audit;
mod clients;
mod commits;
mod faults;
#[cfg(test)]
mod homecoming;
mod misses;
pub mod model;
mod moves;
#[cfg(test)]
mod mutants;
mod network;
mod pressure;
mod proxy;
mod readers;
mod transactions;
mod transfers;
mod workers;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;

/// The unit tests run a copy of the core, in which `mutants` can switch off each rule.
#[cfg(test)]
use ringway_mutants::redis as decisions;
#[cfg(not(test))]
use ringway_redis_core as decisions;

pub use self::audit::{Invariant, Violation};
pub use self::world::CONVERGENCE_MAX;
use self::world::Features;
use crate::story::Timeline;
use crate::trace::Trace;

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The first violation.
    pub violation: Option<Violation>,
    /// Equal for two runs exactly when clients got the same replies at the same times.
    pub digest: u64,
    /// Number of events.
    pub steps: u64,
    /// Virtual time that passed.
    pub lasted: Duration,
    /// The faults and the commits.
    pub timeline: Timeline,
    /// Counts of faults and of the results of commands.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Runs the schedule of a seed.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> Outcome {
    world::World::new(seed, Features::default(), trace).run()
}

/// Runs the schedule of a seed in which each commit moves keys.
#[must_use]
pub fn run_with_moves(seed: u64, trace: Trace) -> Outcome {
    world::World::new(seed, Features { has_moves: true, ..Features::default() }, trace).run()
}

/// Runs the schedule of a seed with client-side caches and reads from replicas. The commits of odd seeds move keys.
#[must_use]
pub fn run_with_readers(seed: u64, trace: Trace) -> Outcome {
    world::World::new(
        seed,
        Features { has_moves: seed % 2 == 1, has_readers: true, ..Features::default() },
        trace,
    )
    .run()
}

/// Runs the schedule of a seed in which all servers restart empty while an interrupted commit waits for one of them.
#[must_use]
pub fn run_with_total_loss(seed: u64, trace: Trace) -> Outcome {
    world::World::new(seed, Features { has_total_loss: true, ..Features::default() }, trace).run()
}

/// Runs the schedule of a seed with transactions that have two keys. The commits of odd seeds move keys.
#[must_use]
pub fn run_with_transfers(seed: u64, trace: Trace) -> Outcome {
    let features = Features { has_moves: seed % 2 == 1, has_transfers: true, ..Features::default() };
    world::World::new(seed, features, trace).run()
}
