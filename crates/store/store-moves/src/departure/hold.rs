//! Hold and switch: lets the requests of a range of partitions wait until the target has all its values, and gives it away.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_topology::Partition;

use super::Route;
use super::copier::Copier;
use crate::context::Context;
use crate::io::{Checks, Output};
use crate::message::{Problem, Request};
use crate::task::Task;

/// Largest number of waiting paths in a range at the beginning of its hold. Requests wait for their copies.
const HELD_PATHS_MAX: usize = 8;
/// The pause after a search that has found no full range is this part of a hold's step. Each switch costs two syncs.
const SEARCH_PAUSE_DIVISOR: u32 = 8;
/// Stores that are always slow must still switch, at the cost of longer holds.
const MARKER_DOUBLINGS_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Holder {
    hold: Option<Hold>,
    /// No hold begins before this time.
    next_at: Duration,
    /// The number of paths that waited at the last search for a range.
    paths_at_last_search: usize,
    /// How often the time for the markers has doubled, because slow stores have missed it.
    marker_doublings: u32,
    /// The partitions that open writes have kept back, with the time for their next hold.
    postponed: BTreeMap<Partition, Duration>,
}

#[derive(Debug)]
struct Hold {
    range: BTreeSet<Partition>,
    /// When the present step fails.
    until: Duration,
    /// The checks of both markers. `None` while open writes end, and the last paths are copied.
    markers: Option<Checks>,
}

fn has_little_to_copy(copier: &Copier, partition: Partition) -> bool {
    copier.has_listed(partition) && copier.backlog.paths_waiting_in(partition) <= HELD_PATHS_MAX
}

impl Holder {
    pub(super) fn range(&self) -> Option<&BTreeSet<Partition>> {
        self.hold.as_ref().map(|hold| &hold.range)
    }

    /// Whether writes have kept a partition back that is otherwise ready.
    pub(super) fn is_kept_back(&self, copier: &Copier, partition: Partition) -> bool {
        self.postponed.contains_key(&partition) && has_little_to_copy(copier, partition)
    }

    /// Holds the next partitions that have nothing to list, little to copy, and no long write.
    ///
    /// *Errors*: only long writes keep the move from a hold.
    pub(super) fn begin(
        &mut self,
        context: &mut Context,
        copier: &Copier,
        partitions: &BTreeSet<Partition>,
    ) -> Result<(), Problem> {
        if self.hold.is_some() || !copier.has_listed_store() || !context.io.is_due(self.next_at) {
            return Ok(());
        }
        let now = context.io.now;
        let step_time = context.options.hold_step_time;
        let has_long_write = |partition: &&Partition| {
            context.open.oldest_write_in(**partition).is_some_and(|at| at + step_time < now)
        };
        let is_ready = |partition: &&Partition| {
            has_little_to_copy(copier, **partition)
                && self.postponed.get(partition).is_none_or(|until| *until <= now)
                && !has_long_write(partition)
        };
        let mut range = BTreeSet::new();
        let mut path_count = 0;
        for partition in partitions.iter().filter(is_ready) {
            let paths = copier.backlog.paths_waiting_in(*partition);
            if path_count + paths <= HELD_PATHS_MAX {
                range.insert(*partition);
                path_count += paths;
            }
            if range.len() == context.options.range_max {
                break;
            }
        }
        let paths_left = copier.backlog.path_count();
        let is_gaining = paths_left > 0 && paths_left < self.paths_at_last_search;
        self.paths_at_last_search = paths_left;
        if range.len() < context.options.range_max {
            self.next_at = now + step_time / SEARCH_PAUSE_DIVISOR;
            context.io.is_due(self.next_at);
            // The range will grow, and then needs fewer switches.
            if is_gaining {
                return Ok(());
            }
        }
        if range.is_empty() {
            let kept_back = Vec::from_iter(partitions.iter().filter(has_long_write).copied());
            for partition in &kept_back {
                self.postponed.entry(*partition).or_insert(now);
            }
            return kept_back.first().map_or(Ok(()), |it| Err(Problem::OpenWrites(*it)));
        }
        self.hold = Some(Hold { range, until: now + step_time, markers: None });
        Ok(())
    }

    /// Returns the partitions that can be switched now. Their hold has ended, so the caller must switch them at once.
    ///
    /// *Errors*: the hold has ended, and nothing is switched.
    pub(super) fn advance(
        &mut self,
        context: &mut Context,
        copier: &Copier,
        route: Route,
    ) -> Result<BTreeSet<Partition>, Problem> {
        let Some(hold) = &mut self.hold else { return Ok(BTreeSet::new()) };
        let is_overdue = context.io.is_due(hold.until);
        let Some(markers) = &mut hold.markers else {
            self.await_last_copies(context, copier, route, is_overdue);
            return Ok(BTreeSet::new());
        };
        let verdict = match markers.poll(&mut context.io) {
            Some(verdict) => verdict,
            None if is_overdue => {
                self.marker_doublings = MARKER_DOUBLINGS_MAX.min(self.marker_doublings + 1);
                Err(Problem::Failed("a marker was not read in time".to_owned()))
            }
            None => return Ok(BTreeSet::new()),
        };
        let range = self.release(context);
        if verdict.is_err() {
            self.next_at = context.io.retry_at();
        }
        verdict.map(|()| range)
    }

    /// Ends the hold, and returns its range.
    pub(super) fn release(&mut self, context: &mut Context) -> BTreeSet<Partition> {
        let Some(hold) = self.hold.take() else { return BTreeSet::new() };
        context.io.push(Output::Wake);
        hold.range
    }

    /// At the end of this step, the range goes on without the partitions that are not ready.
    fn await_last_copies(&mut self, context: &mut Context, copier: &Copier, route: Route, is_overdue: bool) {
        let Some(hold) = &mut self.hold else { return };
        let is_ready = |partition: &Partition| {
            context.open.oldest_write_in(*partition).is_none() && copier.has_caught_up(*partition)
        };
        if !is_overdue && !hold.range.iter().all(is_ready) {
            return;
        }
        let (ready, late): (BTreeSet<_>, BTreeSet<_>) = hold.range.iter().copied().partition(is_ready);
        for partition in late {
            self.postponed.insert(partition, context.io.retry_at());
            context.io.push(Output::Wake);
        }
        if ready.is_empty() {
            self.hold = None;
            return;
        }
        let checks = [Task::CheckMarker, Task::Call(route.target, Request::Verify(Some(route.ticket)))];
        hold.range = ready;
        hold.until = context.io.now + context.options.hold_step_time * (1 << self.marker_doublings);
        hold.markers = Some(Checks::start(&mut context.io, checks));
    }
}
