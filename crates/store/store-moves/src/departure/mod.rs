//! The source's side of one move. A move that is dropped changes nothing but the ranges that it has switched.

mod backlog;
mod copier;
mod hold;

use std::collections::BTreeSet;
use std::time::Duration;

use ringway_topology::{Partition, StoreId};

use self::copier::Copier;
use self::hold::Holder;
use crate::context::Context;
use crate::handover::Handovers;
use crate::io::Repeated;
use crate::ledger::Transit;
use crate::message::{MoveId, Problem, Request, Response, Ticket};
use crate::mover::Progress;
use crate::open_requests::Access;
use crate::task::{Task, TaskResult};

const FIRST_BUSY_PAUSE: Duration = Duration::from_millis(10);

/// Identifies a prepared move at both of its ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) target: StoreId,
    pub(crate) move_id: MoveId,
    pub(crate) ticket: Ticket,
}

#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) id: MoveId,
    target: StoreId,
    /// The partitions that are not switched yet.
    pub(crate) partitions: BTreeSet<Partition>,
    /// The last failure, until a step succeeds.
    pub(crate) problem: Option<Problem>,
    prepare: Repeated,
    /// A small target is prepared soon, so the first pauses between the requests are short.
    busy_pause: Duration,
    /// `None` until the target is prepared.
    transfer: Option<Transfer>,
}

#[derive(Debug)]
struct Transfer {
    route: Route,
    copier: Copier,
    holder: Holder,
    has_switched: bool,
}

impl Departure {
    pub(crate) fn new(id: MoveId, target: StoreId, partitions: BTreeSet<Partition>) -> Self {
        Self {
            id,
            target,
            partitions,
            problem: None,
            prepare: Repeated::default(),
            busy_pause: FIRST_BUSY_PAUSE,
            transfer: None,
        }
    }

    /// Whether the move has a ticket, without which it switches nothing.
    pub(crate) fn is_prepared(&self) -> bool {
        self.transfer.is_some()
    }

    pub(crate) fn holds(&self, partition: Partition) -> bool {
        self.transfer
            .as_ref()
            .and_then(|it| it.holder.range())
            .is_some_and(|range| range.contains(&partition))
    }

    pub(crate) fn is_about_to_switch(&self, partition: Partition) -> bool {
        let is_kept_back = |transfer: &Transfer| transfer.holder.is_kept_back(&transfer.copier, partition);
        matches!(self.problem, None | Some(Problem::OpenWrites(_)))
            && self.partitions.contains(&partition)
            && self.transfer.as_ref().is_some_and(is_kept_back)
    }

    /// Whether the move has switched partitions, and fails with the rest.
    pub(crate) fn is_stuck(&self) -> bool {
        self.problem.is_some() && self.transfer.as_ref().is_some_and(|transfer| transfer.has_switched)
    }

    pub(crate) fn paths_waiting(&self) -> usize {
        self.transfer.as_ref().map_or(0, |transfer| transfer.copier.backlog.path_count())
    }

    pub(crate) fn note(&mut self, partition: Partition, access: &Access) {
        if let Some(transfer) = &mut self.transfer
            && self.partitions.contains(&partition)
        {
            transfer.copier.note(partition, access.clone());
        }
    }

    /// Leaves out the partitions that are to go elsewhere, or to stay.
    pub(crate) fn follow_view(&mut self, context: &mut Context) {
        let is_wanted = |partition: &Partition| {
            context.owns(*partition) && context.desired_owner(*partition) == Some(self.target)
        };
        let (wanted, unwanted): (BTreeSet<_>, BTreeSet<_>) =
            self.partitions.iter().copied().partition(is_wanted);
        self.partitions = wanted;
        if let Some(transfer) = &mut self.transfer
            && !unwanted.is_empty()
        {
            transfer.holder.release(context);
            unwanted.into_iter().for_each(|partition| transfer.copier.backlog.remove(partition));
        }
    }

    /// *Errors*: the move cannot go on, and must be dropped.
    pub(crate) fn advance(
        &mut self,
        context: &mut Context,
        handovers: &mut Handovers,
        progress: &mut Progress,
    ) -> Result<(), Problem> {
        let copied_before = progress.values_copied;
        let result = self.prepare(context).and_then(|()| self.transfer(context, handovers, progress));
        if progress.values_copied > copied_before {
            self.problem = None;
        }
        match result {
            Err(problem @ (Problem::MoveInterrupted | Problem::TooManyWrites)) => return Err(problem),
            Err(problem) => self.problem = Some(problem),
            Ok(()) => {}
        }
        Ok(())
    }

    fn prepare(&mut self, context: &mut Context) -> Result<(), Problem> {
        if self.transfer.is_some() {
            return Ok(());
        }
        let request = || Task::Call(self.target, Request::Prepare(self.id, self.partitions.clone()));
        let result = self.prepare.poll(&mut context.io, request);
        if result == Some(Err(Problem::Busy)) {
            self.busy_pause = self.busy_pause.saturating_mul(2);
            self.prepare.next_at = self.prepare.next_at.min(context.io.now.saturating_add(self.busy_pause));
        }
        if let Some(TaskResult::Response(Response::Prepared(ticket))) = result.transpose()? {
            let route = Route { target: self.target, move_id: self.id, ticket };
            let copier = Copier::new(route, &self.partitions);
            self.transfer = Some(Transfer { route, copier, holder: Holder::default(), has_switched: false });
            self.problem = None;
        }
        Ok(())
    }

    fn transfer(
        &mut self,
        context: &mut Context,
        handovers: &mut Handovers,
        progress: &mut Progress,
    ) -> Result<(), Problem> {
        let Some(Transfer { route, copier, holder, has_switched }) = &mut self.transfer else {
            return Ok(());
        };
        copier.take_results(context, progress)?;
        if copier.backlog.len() > context.options.backlog_max {
            return Err(Problem::TooManyWrites);
        }
        let range = holder.advance(context, copier, *route)?;
        for &partition in &range {
            assert!(context.owns(partition), "only its owner gives a partition away");
            let Route { target, move_id, ticket } = *route;
            context.set_transit(partition, Transit::Given { target, move_id, ticket });
            handovers.add(*route, partition);
            copier.backlog.remove(partition);
            self.partitions.remove(&partition);
            *has_switched = true;
            self.problem = None;
        }
        if context.view.is_paused {
            return Ok(());
        }
        copier.begin_copies(context, holder.range());
        // The requests of a given range wait for the target, so a dead target must get no further range.
        if handovers.has_move(self.id) {
            return Ok(());
        }
        holder.begin(context, copier, &self.partitions)
    }
}
