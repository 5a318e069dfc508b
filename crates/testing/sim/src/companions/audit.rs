//! Judges the lists of all members by what has really happened.

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_control::backends::ListProblem;
use ringway_control::readiness::FOUNDING_PATIENCE;
use ringway_control::servers::{self, AnnouncedServer, BY_LEAVE};
use ringway_control::{Announcement, Order, OrderPhase};
use ringway_topology::NodeId;

use super::OPERATOR;
use super::group::{COMPANIONS, MEMBERS, name};

pub(super) const EVICT_AFTER: Duration = Duration::from_secs(20);
/// Gossip has noticed a split or a return within this time.
const NOTICED_WITHIN: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Audit {
    /// The rule, the time, and what has happened.
    pub(super) violation: Option<(&'static str, Duration, String)>,
    /// Every list must have this many of the first servers, which all members have known.
    pub(super) required: usize,
    /// Whether an operator has drained or evicted each server, and whether it has stopped with `--leave`.
    pub(super) is_ordered: [bool; COMPANIONS],
    pub(super) has_left: [bool; COMPANIONS],
    /// The servers whose drain or eviction by an operator each process has seen, and those for which one was taken back.
    seen_ordered: [BTreeSet<NodeId>; MEMBERS],
    reactivated: BTreeSet<NodeId>,
    /// Since when each member runs.
    started_at: [Option<Duration>; MEMBERS],
    /// The bits of one side, and since when the network is so.
    split: (usize, Duration),
    /// The last time at which each companion could not be reached by all others.
    absent_at: [Duration; COMPANIONS],
    /// The servers that each process has known.
    known: [BTreeSet<NodeId>; MEMBERS],
    /// The evictions for absence that any member has seen last.
    is_evicted: [bool; COMPANIONS],
}

impl Audit {
    pub(super) fn start(&mut self, now: Duration, member: usize) {
        self.note_absences(now);
        (self.started_at[member], self.known[member]) = (Some(now), BTreeSet::new());
        self.seen_ordered[member].clear();
    }

    pub(super) fn end(&mut self, now: Duration, member: usize) {
        self.started_at[member] = None;
        self.note_absences(now);
    }

    pub(super) fn split(&mut self, now: Duration, side: usize) {
        self.note_absences(now);
        self.split = (side, now);
    }

    pub(super) fn note_order(&mut self, member: usize, order: &Order) {
        if order.by == OPERATOR && order.phase != OrderPhase::Active {
            self.seen_ordered[member].insert(order.node.clone());
        } else if order.by == OPERATOR {
            self.reactivated.insert(order.node.clone());
        }
    }

    pub(super) fn fail(&mut self, rule: &'static str, now: Duration, what: String) {
        self.violation.get_or_insert((rule, now, what));
    }

    /// Checks what a ready member knows.
    pub(super) fn check(&mut self, now: Duration, member: usize, all: &[AnnouncedServer]) {
        self.note_absences(now);
        let names: BTreeSet<NodeId> = all.iter().map(|server| server.id().clone()).collect();
        let lacks_first = (0..self.required).map(name).find(|id| !names.contains(id));
        if lacks_first.is_some() && member == 0 && self.has_founded_alone(now) {
            // The manual names this limit: the founder has lost its directory, and no other seed responds.
            self.required = 0;
        } else if let Some(id) = lacks_first.or_else(|| self.known[member].difference(&names).next().cloned())
        {
            self.fail("NoServerLeaves", now, format!("{} is ready, and lacks {id}", name(member)));
        }
        self.known[member] = names;
        if let Err(problem @ (ListProblem::SameAddress { .. } | ListProblem::SameName(_))) =
            ListProblem::check(&servers::list(all))
        {
            self.fail("UsableList", now, problem.to_string());
        }
        for (at, server) in
            (0..COMPANIONS).filter_map(|at| Some((at, all.iter().find(|it| *it.id() == name(at))?)))
        {
            let has_keys = server.is_listed() && !server.backend().drain;
            if has_keys
                && self.seen_ordered[member].contains(server.id())
                && !self.reactivated.contains(server.id())
            {
                let what = format!("{} has keys again at {}: {}", server.id(), name(member), describe(all));
                self.fail("OrdersHold", now, what);
            }
            let is_justified = match server.order.as_ref().map(|order| order.by.as_str()) {
                _ if has_keys => true,
                None => false,
                Some(OPERATOR) => self.is_ordered[at],
                Some(BY_LEAVE) => self.has_left[at],
                Some(_) => self.is_evicted[at] || self.may_evict(now, member, at, all),
            };
            self.is_evicted[at] |=
                server.phase() == OrderPhase::Evicted && server.order.iter().all(|it| it.by != OPERATOR);
            if !is_justified {
                let what =
                    format!("{} has no keys at {}, which knows {}", server.id(), name(member), describe(all));
                self.fail("NoServerLeaves", now, what);
            }
        }
    }

    /// All proxies must have the same list. It has every running server that no operator has taken out.
    pub(super) fn check_end(
        &mut self,
        now: Duration,
        views: &[Vec<AnnouncedServer>],
        running: &[&Announcement],
    ) {
        let lists: Vec<_> = views.iter().map(|all| servers::list(all)).collect();
        if lists.iter().any(|list| *list != lists[0]) {
            self.fail("Convergence", now, format!("the lists differ: {lists:?}"));
        }
        let is_ordered = |id: &NodeId| (0..COMPANIONS).any(|at| self.is_ordered[at] && name(at) == *id);
        let is_served = |server: &Announcement| {
            lists[0].iter().any(|it| {
                (&it.id, it.address, it.drain, it.stop_reason()) == (&server.id, server.address, false, None)
            })
        };
        if let Some(server) = running.iter().find(|server| !is_ordered(&server.id) && !is_served(server)) {
            self.fail(
                "Convergence",
                now,
                format!("{} runs, and gets no requests: {}", server.id, describe(&views[0])),
            );
        }
    }

    /// Whether the founder has waited, and the other seed may not have responded.
    fn has_founded_alone(&self, now: Duration) -> bool {
        let since = now.saturating_sub(FOUNDING_PATIENCE);
        let is_other_silent = self.absent_at[1] + NOTICED_WITHIN > since;
        self.started_at[0].is_some_and(|at| at <= since) && is_other_silent
    }

    /// Whether the first eviction of a server is right: it was absent. If it runs, the evicting side has a majority.
    fn may_evict(&self, now: Duration, member: usize, at: usize, all: &[AnnouncedServer]) -> bool {
        let (side, since) = self.split;
        let is_expected = |it: &&AnnouncedServer| it.is_listed();
        let is_across = |it: &&AnnouncedServer| {
            (0..COMPANIONS).any(|other| name(other) == *it.id() && (side >> other ^ side >> member) & 1 == 1)
        };
        let expected = || all.iter().filter(is_expected);
        let has_majority =
            now < since + NOTICED_WITHIN || 2 * expected().filter(is_across).count() < expected().count();
        let has_eviction_time =
            all.iter().any(|it| *it.id() == name(at) && it.record.server.evict_after.is_some());
        has_eviction_time
            && now < self.absent_at[at] + NOTICED_WITHIN
            && (has_majority || self.started_at[at].is_none())
    }

    fn note_absences(&mut self, now: Duration) {
        for (at, absent_at) in self.absent_at.iter_mut().enumerate() {
            if self.started_at[at].is_none() || self.split.0 != 0 {
                *absent_at = now;
            }
        }
    }
}

pub(super) fn describe(all: &[AnnouncedServer]) -> String {
    let one = |it: &AnnouncedServer| {
        let (by, stopped) = (
            it.order.as_ref().map_or("", |order| &order.by),
            if it.record.is_stopped { " stopped" } else { "" },
        );
        format!("{} {} {by}{stopped} {:?} {:?}", it.id(), it.phase(), it.companion, it.displaced_by)
    };
    all.iter().map(one).collect::<Vec<_>>().join("; ")
}
