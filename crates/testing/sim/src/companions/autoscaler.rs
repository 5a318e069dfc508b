//! An autoscaler runs two pools of caches with `--evict-after`: they grow, halve, go to zero and return under new names.
//! An operator drains servers, and sometimes follows the advice of `ringway status`.

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_control::servers::{self, AnnouncedServer, Suspension};
use ringway_control::{Command, CompanionCommand, OrderPhase};
use ringway_topology::NodeId;

use super::audit::describe;
use super::group::{COMPANIONS, Group, MEMBERS};
use super::{leave, order};
use crate::play::Report;
use crate::trace::Trace;

/// Longest time in which the lists must settle. A member that loses most of its group at once probes slowly.
pub const SETTLING_MAX: Duration = Duration::from_secs(300);
const STEPS: usize = 12;
const SECOND: Duration = Duration::from_secs(1);
/// The proxy that gets the operator's commands.
const PROXY: usize = COMPANIONS;

/// The group, and what has really happened to it.
struct Autoscaler {
    group: Group,
    /// The companions that run. Even ones are in one pool, and odd ones in the other.
    running: BTreeSet<usize>,
    /// The number in the latest name.
    last_name: usize,
    /// The servers that the operator has drained, and has not activated since.
    drained: BTreeSet<NodeId>,
}

/// Runs the schedule of a seed.
#[must_use]
pub fn run(seed: u64, trace: Trace) -> Report {
    let (group, running, drained) = (Group::new(seed, trace), BTreeSet::new(), BTreeSet::new());
    let mut world = Autoscaler { group, running, last_name: MEMBERS, drained };
    (COMPANIONS..MEMBERS).for_each(|proxy| world.group.start(proxy));
    (0..2).for_each(|pool| world.grow(pool));
    world.settle(true);
    for _ in 0..STEPS {
        world.step();
        match world.group.rng.below(3) {
            0 => world.settle(true),
            _ => world.wait_up_to(5 * SECOND),
        }
    }
    world.grow(0);
    world.settle(true);
    world.evict_vanished();
    world.settle(false);
    world.group.into_report()
}

impl Autoscaler {
    fn step(&mut self) {
        let pool = self.group.rng.below(2);
        let mut members: Vec<usize> = self.running.iter().copied().filter(|at| at % 2 == pool).collect();
        self.group.rng.shuffle(&mut members);
        let Some(&one) = members.first() else {
            self.group.note("return from zero", pool);
            return self.grow(pool);
        };
        match self.group.rng.below(10) {
            0 | 1 => self.grow(pool),
            2 | 3 => self.remove("halve", &members[members.len() / 2..]),
            4 => self.remove("scale to zero", &members),
            5 | 6 if self.group.is_ready(PROXY) => self.drain_or_activate(one),
            7 => {
                leave(&mut self.group, one);
                self.wait_up_to(40 * SECOND);
                self.group.start(one);
            }
            8 => {
                // The operator mistakes a split for a loss.
                let side = self.group.rng.below(1 << MEMBERS);
                self.group.split(side);
                self.wait_up_to(40 * SECOND);
                self.evict_vanished();
                self.group.split(0);
            }
            _ => self.evict_vanished(),
        }
    }

    fn grow(&mut self, pool: usize) {
        let free: Vec<usize> =
            (pool..COMPANIONS).step_by(2).filter(|at| !self.running.contains(at)).collect();
        for at in free.into_iter().take(1 + self.group.rng.below(4)) {
            self.last_name += 1;
            self.group.start_new(at, self.last_name);
            self.running.insert(at);
        }
    }

    fn remove(&mut self, what: &'static str, members: &[usize]) {
        self.group.note(what, members.len());
        let end = [Group::crash, Group::crash, Group::stop, leave][self.group.rng.below(4)];
        for at in members {
            end(&mut self.group, *at);
            self.running.remove(at);
        }
    }

    /// Also drains the last active server of a pool, as two operators can do at the same moment.
    fn drain_or_activate(&mut self, at: usize) {
        let id = self.group.name(at);
        if self.drained.remove(&id) {
            order(&mut self.group, PROXY, at, OrderPhase::Active);
        } else if self.group.servers_at(PROXY).iter().any(|server| *server.id() == id) {
            order(&mut self.group, PROXY, at, OrderPhase::Leaving);
            self.drained.insert(id);
        }
    }

    fn evict_vanished(&mut self) {
        let all = self.group.servers_at(PROXY);
        if all.iter().any(AnnouncedServer::has_companion) {
            let command = CompanionCommand::EvictVanished(all.iter().map(|it| it.id().clone()).collect());
            self.group.command(PROXY, "evict --vanished", Command::Companion(command));
        }
    }

    fn wait_up_to(&mut self, longest: Duration) {
        let time = self.group.rng.time(Duration::ZERO, longest);
        self.wait(time);
    }

    fn wait(&mut self, time: Duration) {
        self.group.run(time);
        let all = self.group.servers_at(PROXY);
        if let Some(it) =
            all.iter().find(|it| it.phase() == OrderPhase::Active && self.drained.contains(it.id()))
        {
            self.group.audit.fail("OrdersHold", self.group.now, format!("a drain has ended: {:?}", it.order));
        }
    }

    /// Waits until the lists are right. Without a seed, a new companion cannot join, so nothing is promised.
    fn settle(&mut self, may_be_suspended: bool) {
        if self.running.first().is_none_or(|first| *first > 1) {
            return self.wait_up_to(40 * SECOND);
        }
        let deadline = self.group.now + SETTLING_MAX;
        while let Some(fault) = self.fault(may_be_suspended) {
            if self.group.now > deadline {
                return self.group.audit.fail("Convergence", self.group.now, fault);
            }
            self.wait(SECOND);
        }
        if self.group.servers_at(PROXY).iter().any(AnnouncedServer::has_vanished) {
            self.group.note("suspension shown", PROXY);
        }
    }

    /// Both proxies must have one list. A running server is active unless the operator has drained it. Any other
    /// server is gone, or has the suspension that `status` shows.
    fn fault(&self, may_be_suspended: bool) -> Option<String> {
        let running: BTreeSet<NodeId> = self.running.iter().map(|at| self.group.name(*at)).collect();
        let views = [PROXY, PROXY + 1].map(|proxy| self.group.servers_at(proxy));
        for all in &views {
            let is_back = |it: &AnnouncedServer| {
                let is_active = it.phase() == OrderPhase::Active;
                it.has_companion() && !it.record.is_stopped && is_active != self.drained.contains(it.id())
            };
            if let Some(id) = running.iter().find(|id| !all.iter().any(|it| it.id() == *id && is_back(it))) {
                return Some(format!("{id} runs, and is not listed as ordered: {}", describe(all)));
            }
            let is_shown = |it: &AnnouncedServer| {
                may_be_suspended && it.has_vanished() && Suspension::of(all, it).is_some()
            };
            if let Some(it) =
                all.iter().find(|it| it.is_listed() && !running.contains(it.id()) && !is_shown(it))
            {
                return Some(format!("{} has vanished, and stays listed: {}", it.id(), describe(all)));
            }
        }
        (servers::list(&views[0]) != servers::list(&views[1])).then(|| "the lists differ".to_owned())
    }
}
