//! Copy and catch up: lists the store once, and copies each listed or written path until the target has it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringway_topology::Partition;

use super::Route;
use super::backlog::{Backlog, NextCopy};
use crate::context::Context;
use crate::io::Lister;
use crate::message::{CopyHeader, Problem};
use crate::mover::Progress;
use crate::open_requests::Access;
use crate::pace::Pace;
use crate::task::{Listing, Path, Scope, Task, TaskId, TaskResult};

/// A further page is listed only while the backlog is below this part of its limit. The rest is for the clients' writes.
const LISTED_SHARE_DIVISOR: usize = 8;

#[derive(Debug)]
pub(super) struct Copier {
    route: Route,
    pub(super) backlog: Backlog,
    /// The listing of all partitions, and later that of one key.
    lister: Option<Lister>,
    copies: BTreeMap<TaskId, (Partition, Path)>,
    pace: Pace,
    /// Each path that a client adds to the backlog allows a copy beyond the pace. So a move that yields still gains ground.
    extra_copies: usize,
}

impl Copier {
    pub(super) fn new(route: Route, partitions: &BTreeSet<Partition>) -> Self {
        let scope = Scope::Partitions(Arc::new(partitions.clone()));
        let lister = Lister::new(Listing { journal: None, scope, cursor: None });
        Self {
            route,
            backlog: Backlog::new(partitions),
            lister: Some(lister),
            copies: BTreeMap::new(),
            pace: Pace::default(),
            extra_copies: 0,
        }
    }

    /// Notes a write that has ended. A copy that has begun before its end may lack it.
    pub(super) fn note(&mut self, partition: Partition, access: Access) {
        let count_before = self.backlog.path_count();
        match access {
            Access::Read => {}
            Access::WriteValue(path) => self.backlog.add_path(partition, path),
            Access::WriteValues(paths) => {
                paths.into_iter().for_each(|path| self.backlog.add_path(partition, path))
            }
            Access::WriteKey(key) => self.backlog.add_key(partition, key),
            Access::Rename(from, to) => {
                self.backlog.add_key(partition, from);
                self.backlog.add_key(partition, to);
            }
        }
        self.extra_copies += self.backlog.path_count() - count_before;
    }

    pub(super) fn has_listed_store(&self) -> bool {
        !matches!(self.scope(), Some(Scope::Partitions(_)))
    }

    /// Whether the target has all that the ended writes of a partition have left.
    pub(super) fn has_caught_up(&self, partition: Partition) -> bool {
        self.has_listed(partition) && !self.backlog.has_path_in(partition)
    }

    /// Whether no listing of a partition is open or due.
    pub(super) fn has_listed(&self, partition: Partition) -> bool {
        let is_being_listed = match self.scope() {
            Some(Scope::Partitions(_)) => true,
            Some(Scope::Key(of_key, _)) => *of_key == partition,
            None => false,
        };
        !is_being_listed && !self.backlog.has_key_in(partition)
    }

    /// Takes the result of a listing or a copy, and begins the next listing.
    ///
    /// *Errors*: that result is a failure. The task will be repeated.
    pub(super) fn take_results(
        &mut self,
        context: &mut Context,
        progress: &mut Progress,
    ) -> Result<(), Problem> {
        self.take_copy(context, progress)?;
        self.list(context)
    }

    /// Begins copies. A held range has a limit of its own, because requests wait for it.
    pub(super) fn begin_copies(&mut self, context: &mut Context, held: Option<&BTreeSet<Partition>>) {
        if let Some(held) = held {
            let open = self.copies.values().filter(|(partition, _)| held.contains(partition)).count();
            self.begin_some(context, context.options.concurrency_max.saturating_sub(open), Some(held));
        }
        let room = self.pace.room(context, self.copies.len());
        self.begin_some(context, room, None);
        let extra = self.extra_copies.min(context.options.concurrency_max.saturating_sub(self.copies.len()));
        self.extra_copies -= extra;
        self.begin_some(context, extra, None);
    }

    fn begin_some(&mut self, context: &mut Context, count: usize, only: Option<&BTreeSet<Partition>>) {
        for _ in 0..count {
            let Some(NextCopy { partition, path, fence }) = self.backlog.begin_copy(&mut context.io, only)
            else {
                return;
            };
            let Route { target, move_id, ticket } = self.route;
            let header = CopyHeader { ticket, partition, fence };
            let task = context.io.start(Task::Copy { target, journal: move_id, header, path: path.clone() });
            self.copies.insert(task, (partition, path));
        }
    }

    fn scope(&self) -> Option<&Scope> {
        self.lister.as_ref().map(|lister| &lister.listing.scope)
    }

    fn take_copy(&mut self, context: &mut Context, progress: &mut Progress) -> Result<(), Problem> {
        let Some((task, result)) = self.copies.keys().find_map(|task| Some((*task, context.io.take(*task)?)))
        else {
            return Ok(());
        };
        let (partition, path) = self.copies.remove(&task).expect("the task is a copy");
        self.backlog.finish_copy(partition, &path);
        self.pace.note_end(context);
        match result {
            Ok(TaskResult::Copied { bytes: Some(bytes) }) => {
                progress.values_copied += 1;
                progress.bytes_copied += bytes;
            }
            Ok(_) => {}
            Err(problem) => {
                self.backlog.repeat_copy(partition, path, context.io.retry_at());
                return Err(problem);
            }
        }
        Ok(())
    }

    /// A key has two listings. The journal has the paths that the target may have, and the store those that it needs.
    fn list(&mut self, context: &mut Context) -> Result<(), Problem> {
        if self.lister.is_none()
            && let Some((partition, key)) = self.backlog.next_key()
        {
            let journal = Some(self.route.move_id);
            self.lister =
                Some(Lister::new(Listing { journal, scope: Scope::Key(partition, key), cursor: None }));
        }
        let Some(lister) = &mut self.lister else { return Ok(()) };
        let has_room = self.backlog.path_count() < context.options.backlog_max / LISTED_SHARE_DIVISOR;
        let Some(page) = lister.poll(&mut context.io, has_room).transpose()? else { return Ok(()) };
        for (partition, path) in page.paths {
            self.backlog.add_path(partition, path);
        }
        if page.next.is_none() {
            let was_journal = lister.listing.journal.take().is_some();
            if !was_journal {
                self.lister = None;
            }
        }
        Ok(())
    }
}
