//! Deletes what moves have left in the own store: the copied values at a source, and an aborted move's copies at a target.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::Partition;

use crate::context::Context;
use crate::io::{Checks, Lister};
use crate::ledger::Transit;
use crate::message::{Problem, Request};
use crate::open_requests::{Access, RequestId};
use crate::pace::Pace;
use crate::task::{Listing, Path, Scope, Task, TaskId};

#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    batch: Option<Batch>,
    /// The open deletions. They outlast a batch that fails.
    deletions: BTreeMap<TaskId, RequestId>,
    pace: Pace,
    /// The last failure, until a batch succeeds after `repeat_at`.
    pub(crate) problem: Option<Problem>,
    /// The last failed deletion is not repeated before this time. The success of other batches says nothing about it.
    repeat_at: Duration,
}

/// Partitions with the same [`Transit`].
#[derive(Debug)]
struct Batch {
    partitions: Arc<BTreeSet<Partition>>,
    /// `None` once the markers are checked.
    markers: Option<Checks>,
    /// `None` after the last page.
    lister: Option<Lister>,
    listed: Vec<(Partition, Path)>,
    /// The target is gone, and may have taken all other copies with it.
    has_last_copies: bool,
}

impl Cleanup {
    pub(crate) fn advance(&mut self, context: &mut Context) {
        if let Err(problem) = self.take_deletion(context).and_then(|()| self.advance_batch(context)) {
            self.problem = Some(problem);
            if let Some(batch) = self.batch.take() {
                let retry_at = context.io.retry_at();
                context.leftovers.extend(batch.partitions.iter().map(|partition| (retry_at, *partition)));
            }
        }
        if self.batch.is_none() && self.deletions.is_empty() && context.may_list() {
            self.batch = Batch::begin(context);
        }
    }

    fn take_deletion(&mut self, context: &mut Context) -> Result<(), Problem> {
        let Some((task, result)) =
            self.deletions.keys().find_map(|task| Some((*task, context.io.take(*task)?)))
        else {
            return Ok(());
        };
        let request = self.deletions.remove(&task).expect("the task is a deletion");
        self.pace.note_end(context);
        if result.is_ok() {
            context.open.end(request);
        } else {
            self.repeat_at = context.io.now + context.options.late_write_time;
            context.open.keep_open(request, self.repeat_at);
        }
        result.map(drop)
    }

    fn advance_batch(&mut self, context: &mut Context) -> Result<(), Problem> {
        let Some(batch) = &mut self.batch else { return Ok(()) };
        context.marker.clone()?;
        if let Some(markers) = &mut batch.markers {
            let Some(verdict) = markers.poll(&mut context.io) else { return Ok(()) };
            verdict?;
            batch.markers = None;
        }
        batch.list(context)?;
        for _ in 0..self.pace.room(context, self.deletions.len()) {
            let Some((partition, path)) = batch.listed.pop() else { break };
            let request = context.open.begin(context.io.now, partition, Access::WriteValue(path.clone()));
            let task = if batch.has_last_copies { Task::SetAside(path) } else { Task::Delete(path) };
            self.deletions.insert(context.io.start(task), request);
        }
        if batch.lister.is_none() && batch.listed.is_empty() && self.deletions.is_empty() {
            batch.partitions.iter().for_each(|partition| context.end_transit(*partition));
            self.batch = None;
            if self.repeat_at <= context.io.now {
                self.problem = None;
            }
        }
        Ok(())
    }
}

impl Batch {
    /// Takes the due partitions that are like the first one. A partition with an open request waits: a download must not
    /// break, and a late copy must not come after the listing.
    fn begin(context: &mut Context) -> Option<Self> {
        let mut transit = None;
        let mut partitions = BTreeSet::new();
        let mut others = Vec::new();
        while let Some(&(at, partition)) = context.leftovers.first()
            && context.io.is_due(at)
        {
            context.leftovers.pop_first();
            let own_transit = context.ledger.transits[&partition];
            if context.open.has_request_in(partition) {
                others.push((context.io.retry_at(), partition));
            } else if *transit.get_or_insert(own_transit) == own_transit {
                partitions.insert(partition);
            } else {
                others.push((at, partition));
            }
        }
        context.leftovers.extend(others);
        let mut checks = vec![Task::CheckMarker];
        let mut journal = None;
        let mut has_last_copies = false;
        if let Transit::Taken { target, move_id } = transit? {
            journal = Some(move_id);
            has_last_copies = context.is_gone(target);
            if !has_last_copies {
                checks.push(Task::Call(target, Request::Verify(None)));
            }
        }
        let partitions = Arc::new(partitions);
        let listing = Listing { journal, scope: Scope::Partitions(Arc::clone(&partitions)), cursor: None };
        let markers = Checks::start(&mut context.io, checks);
        Some(Self {
            partitions,
            markers: Some(markers),
            lister: Some(Lister::new(listing)),
            listed: Vec::new(),
            has_last_copies,
        })
    }

    fn list(&mut self, context: &mut Context) -> Result<(), Problem> {
        let Some(lister) = &mut self.lister else { return Ok(()) };
        if let Some(page) = lister.poll(&mut context.io, self.listed.is_empty()).transpose()? {
            self.listed = page.paths;
            if page.next.is_none() {
                self.lister = None;
            }
        }
        Ok(())
    }
}
