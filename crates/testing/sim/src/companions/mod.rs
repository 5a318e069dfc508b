//! Companions and proxies in one gossip group, through random splits, restarts and orders. The rules are those of
//! [`ringway_control::servers`]: no server leaves a list without an order, and all proxies end with the same lists.

mod audit;
pub mod autoscaler;
mod group;
#[cfg(test)]
mod tests;

use std::time::Duration;

use ringway_control::servers::STORE;
use ringway_control::{Command, CompanionCommand, Order, OrderPhase};
use ringway_topology::Weight;

use self::group::{COMPANIONS, Group, MEMBERS, name};
use crate::play::Report;
use crate::trace::Trace;

/// Longest time in which the lists must agree after the last fault.
pub const CONVERGENCE_MAX: Duration = Duration::from_secs(60);
/// The number of companions that start before the first fault.
const FIRST_COMPANIONS: usize = 4;
const FAULTS: usize = 30;
/// [`Order::by`] of an operator's orders.
const OPERATOR: &str = "operator";
/// [`Order::by`] of the orders that only change a weight.
const WEIGHER: &str = "operator, for a weight";

/// Runs the schedule of a seed.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> Report {
    let mut group = Group::new(seed, trace);
    (0..FIRST_COMPANIONS).chain(COMPANIONS..MEMBERS).for_each(|member| group.start(member));
    group.run(Duration::from_secs(20));
    group.audit.required = FIRST_COMPANIONS;
    for _ in 0..FAULTS {
        inject_fault(&mut group);
        let longest = Duration::from_secs([1, 5, 40][group.rng.below(3)]);
        let pause = group.rng.time(Duration::ZERO, longest);
        group.run(pause);
    }
    group.split(0);
    (0..MEMBERS).for_each(|member| group.start(member));
    group.run(CONVERGENCE_MAX);
    group.finish()
}

fn inject_fault(group: &mut Group) {
    let (member, companion) = (group.rng.below(MEMBERS), group.rng.below(COMPANIONS));
    match group.rng.below(18) {
        0..=3 => (0..MEMBERS).for_each(|member| group.start(member)),
        4 | 5 => group.start(member),
        6 => group.crash(member),
        7 => group.stop(companion),
        8 => leave(group, companion),
        9 | 10 => {
            let side = group.rng.below(1 << MEMBERS);
            group.split(side);
        }
        11 => group.split(0),
        12 => restart_everything(group),
        13 => {
            group.stop(companion);
            group.lose_directory(companion);
            group.start(companion);
        }
        14 => {
            let other = group.rng.below(COMPANIONS);
            group.exchange_addresses([companion, other]);
        }
        15 => pause_during_restart(group, member, companion),
        16 => {
            let weight = 2 + group.rng.below(9) as u32;
            order_weight(group, COMPANIONS + member % 2, companion, weight);
        }
        _ => {
            let phase = [OrderPhase::Active, OrderPhase::Leaving, OrderPhase::Evicted][group.rng.below(3)];
            order(group, COMPANIONS + member % 2, companion, phase);
        }
    }
}

/// Stops a companion that has `--leave`.
fn leave(group: &mut Group, companion: usize) {
    group.audit.has_left[companion] = true;
    group.command(companion, "leave", Command::Companion(CompanionCommand::Leave));
    group.run(Duration::from_secs(1));
    group.stop(companion);
}

/// Gives an operator's order at a proxy.
fn order(group: &mut Group, proxy: usize, companion: usize, phase: OrderPhase) {
    let order =
        Order { node: group.name(companion), store: STORE, phase, weight: None, by: OPERATOR.to_owned() };
    group.audit.is_ordered[companion] |= phase != OrderPhase::Active;
    group.command(proxy, "order", Command::Order(order));
}

/// Commits a weight at a proxy that knows the server.
fn order_weight(group: &mut Group, proxy: usize, companion: usize, weight: u32) {
    let (node, weight, by) = (name(companion), Weight::new(weight), WEIGHER.to_owned());
    if group.servers_at(proxy).iter().any(|server| *server.id() == node) {
        let order = Order { node, store: STORE, phase: OrderPhase::Active, weight, by };
        group.command(proxy, "weight", Command::Order(order));
    }
}

/// A member sees a companion stop, and misses its return.
fn pause_during_restart(group: &mut Group, member: usize, companion: usize) {
    group.stop(companion);
    group.pause(member);
    group.start(companion);
    let time = group.rng.time(Duration::ZERO, 2 * audit::EVICT_AFTER);
    group.run(time);
    group.start(member);
}

/// Kills all members. Most of them start again, in any order.
fn restart_everything(group: &mut Group) {
    group.note("restart of everything", 0);
    let mut members: Vec<usize> = (0..MEMBERS).collect();
    members.iter().for_each(|member| group.crash(*member));
    group.rng.shuffle(&mut members);
    for member in members.into_iter().skip(2) {
        group.start(member);
        let pause = group.rng.time(Duration::ZERO, Duration::from_secs(3));
        group.run(pause);
    }
}
