//! Companions that move the values of unchanged stores, under load and faults. docs/internals/store-moves.md describes a run.

mod audit;
mod clients;
mod driver;
mod faults;
mod mutants;
mod operator;
mod store;
mod world;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringway_mutants::store_moves as decisions;

use self::audit::{Audit, Invariant};
use self::world::World;
use crate::sweep::for_each_seed;

/// Number of seeds, unless `RINGWAY_STORE_SEEDS` names another one.
const SEEDS: u64 = 300;
/// One of this many seeds has only planned changes.
const CALM_EVERY: u64 = 5;
const FAULT_TIME: Duration = Duration::from_secs(20);
const SETTLE_TIME_MAX: Duration = Duration::from_secs(120);
/// By then, every late message and late write has arrived, and what follows from it has ended.
const AFTERMATH: Duration = Duration::from_secs(10);

fn run(seed: u64) -> Audit {
    let mut world = World::new(seed);
    let is_calm = seed.is_multiple_of(CALM_EVERY);
    let mut gossip_pause_max = Duration::from_millis(50);
    world.slow_rate = 0.05 * world.rng.fraction();
    if !is_calm {
        world.choose_faults();
        world.fault_rate = 0.15 * world.rng.fraction();
        world.strike_rate = 0.001 + 0.08 * world.rng.fraction();
        gossip_pause_max *= 1 << world.rng.below(7);
    }
    world.found_pool();
    world.repeat(Duration::from_millis(60), World::send_request);
    world.repeat(Duration::from_millis(500), World::tend);
    world.repeat(Duration::from_secs(6), World::strike_any);
    world.repeat(gossip_pause_max, World::gossip);
    for _ in 0..3 + world.rng.below(16) {
        world.within(FAULT_TIME, World::change_pool);
    }
    world.run_for(FAULT_TIME);

    world.fault_rate = 0.0;
    world.strike_rate = 0.0;
    world.slow_rate = 0.0;
    settle(&mut world);
    world.run_for(AFTERMATH);
    settle(&mut world);
    world.check_histories();
    world.check_values();
    if let Some(sent_at) = world.audit.open_requests.values().next().copied()
        && is_calm
        && sent_at + Duration::from_secs(1) < world.now
    {
        world.violate(Invariant::NoError, format!("the request of {sent_at:?} has no response"));
    }
    world.audit
}

fn settle(world: &mut World) {
    let deadline = world.now + SETTLE_TIME_MAX;
    while !world.is_settled() && world.audit.violation.is_none() {
        world.run_for(Duration::from_secs(1));
        if world.now > deadline {
            let processes = world.machines.iter().filter_map(|machine| machine.process.as_ref());
            let problems =
                Vec::from_iter(processes.map(|process| (process.id.machine, process.mover.problems())));
            world.violate(Invariant::Settles, format!("moves go on, with these problems: {problems:?}"));
        }
    }
}

fn jobs() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[test]
fn store_moves_keep_every_invariant() {
    let seeds = std::env::var("RINGWAY_STORE_SEEDS").map_or(SEEDS, |text| text.parse().expect("a number"));
    let [switched, inherited, forgotten] = [0; 3].map(AtomicUsize::new);
    for_each_seed(0..seeds, jobs(), |seed| {
        let audit = run(seed);
        assert_eq!(audit.violation, None, "seed {seed}");
        switched.fetch_add(audit.taken_at.len(), Ordering::Relaxed);
        inherited.fetch_add(audit.inherited_count, Ordering::Relaxed);
        forgotten.fetch_add(audit.forgotten.len(), Ordering::Relaxed);
        true
    });
    let [switched, inherited, forgotten] = [switched, inherited, forgotten].map(AtomicUsize::into_inner);
    println!(
        "{seeds} seeds: {switched} partitions were switched, {inherited} inherited after an eviction, and {forgotten} in \
         transit when a directory was lost"
    );
    assert!(switched > inherited && inherited > 0 && forgotten > 0, "the schedules miss a kind of change");
}
