//! The target's side of moves: it reserves empty partitions, admits their copies, and takes them at the source's word.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Partition, StoreId};

use crate::context::Context;
use crate::io::{Lister, Repeated};
use crate::ledger::{Claim, Transit};
use crate::message::{CopyHeader, MoveId, Problem, Request, Response, Ticket};
use crate::task::{Listing, Scope, Task};

#[derive(Debug, Default)]
pub(crate) struct Arrivals(BTreeMap<Ticket, Arrival>);

#[derive(Debug)]
struct Arrival {
    source: StoreId,
    move_id: MoveId,
    /// The partitions that are not taken yet, each with the highest fence of its copies.
    fences: BTreeMap<Partition, u64>,
    phase: Phase,
    /// Asks the source whether the move has ended. Until it has, the source may have switched any partition.
    inquiry: Repeated,
}

#[derive(Debug)]
enum Phase {
    /// The partitions are only reserved, and not in the ledger.
    Preparing(EmptinessCheck),
    Receiving,
    /// The fences or the copies may be lost. Only the ranges that the source has switched already can be taken.
    Interrupted,
}

/// Lists the store until it has no value in some partitions.
#[derive(Debug)]
pub(crate) struct EmptinessCheck {
    lister: Lister,
    /// The listing begins at this time.
    next_at: Duration,
    pub(crate) problem: Option<Problem>,
}

impl Arrivals {
    /// Adds a partition that an earlier process has left [`Transit::Arriving`].
    pub(crate) fn restore(&mut self, partition: Partition, source: StoreId, move_id: MoveId, ticket: Ticket) {
        let restored = || Arrival::new(source, move_id, Phase::Interrupted);
        self.0.entry(ticket).or_insert_with(restored).fences.insert(partition, 0);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has_source(&self, store: StoreId) -> bool {
        self.0.values().any(|arrival| arrival.source == store)
    }

    /// Whether a partition can be prepared: the store has no known value of it, and will get none.
    pub(crate) fn is_vacant(&self, context: &Context, partition: Partition) -> bool {
        !context.owns(partition)
            && !context.ledger.transits.contains_key(&partition)
            && !context.open.has_request_in(partition)
            && !self.0.values().any(|arrival| arrival.fences.contains_key(&partition))
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.0.values().filter_map(|arrival| match &arrival.phase {
            Phase::Preparing(check) => check.problem.as_ref(),
            Phase::Receiving | Phase::Interrupted => None,
        })
    }

    /// [`Request::Prepare`]. The source repeats it while the store is listed.
    pub(crate) fn prepare(
        &mut self,
        context: &mut Context,
        source: StoreId,
        move_id: MoveId,
        partitions: BTreeSet<Partition>,
    ) -> Result<Response, Problem> {
        if let Some((ticket, arrival)) = self.0.iter().find(|(_, arrival)| arrival.move_id == move_id) {
            return match &arrival.phase {
                Phase::Preparing(check) => Err(check.problem.clone().unwrap_or(Problem::Busy)),
                // A late request of the same move may have had more partitions, but never fewer.
                Phase::Receiving => Ok(Response::Prepared(*ticket)),
                Phase::Interrupted => Err(Problem::MoveInterrupted),
            };
        }
        let is_welcome = |partition: &Partition| {
            context.desired_owner(*partition) == Some(context.me) && self.is_vacant(context, *partition)
        };
        if partitions.iter().all(is_welcome) {
            let fences = partitions.iter().map(|partition| (*partition, 0)).collect();
            let phase = Phase::Preparing(EmptinessCheck::new(partitions));
            self.0.insert(
                Ticket(context.io.rng.bits()),
                Arrival { fences, ..Arrival::new(source, move_id, phase) },
            );
        }
        Err(Problem::Busy)
    }

    pub(crate) fn check_receiving(&self, ticket: Ticket) -> Result<(), Problem> {
        match self.0.get(&ticket).map(|arrival| &arrival.phase) {
            Some(Phase::Receiving) => Ok(()),
            _ => Err(Problem::MoveInterrupted),
        }
    }

    /// A higher fence passes only when the store can apply no copy behind a lower one.
    pub(crate) fn admit_copy(&mut self, context: &Context, header: CopyHeader) -> Result<(), Problem> {
        self.check_receiving(header.ticket)?;
        let fence =
            self.0.get_mut(&header.ticket).and_then(|arrival| arrival.fences.get_mut(&header.partition));
        let fence = fence.ok_or(Problem::Busy)?;
        if header.fence < *fence {
            return Err(Problem::Busy);
        }
        if header.fence > *fence && context.open.has_request_in(header.partition) {
            return Err(Problem::Busy);
        }
        *fence = header.fence;
        Ok(())
    }

    /// [`Request::Take`]. A repeat succeeds.
    pub(crate) fn take(
        &mut self,
        context: &mut Context,
        ticket: Ticket,
        mut claims: Vec<(Partition, Claim)>,
    ) -> Result<Response, Problem> {
        claims.retain(|(partition, claim)| {
            context.ledger.claims.get(partition).is_none_or(|it| it.epoch < claim.epoch)
        });
        if claims.is_empty() {
            return Ok(Response::Done);
        }
        let arrival = self.0.get_mut(&ticket).ok_or(Problem::MoveInterrupted)?;
        for (partition, _) in &claims {
            assert!(arrival.fences.remove(partition).is_some(), "a source gives only prepared partitions");
        }
        context.take_partitions(claims);
        Ok(Response::Done)
    }

    /// Stops all copies, because the store is not the one that has got the earlier ones.
    pub(crate) fn interrupt(&mut self) {
        self.0.retain(|_, arrival| !matches!(arrival.phase, Phase::Preparing(_)));
        self.0.values_mut().for_each(|arrival| arrival.phase = Phase::Interrupted);
    }

    pub(crate) fn advance(&mut self, context: &mut Context) {
        for (ticket, arrival) in &mut self.0 {
            arrival.advance(context, *ticket);
        }
        self.0.retain(|_, arrival| !arrival.fences.is_empty());
    }
}

impl Arrival {
    fn new(source: StoreId, move_id: MoveId, phase: Phase) -> Self {
        Self { source, move_id, fences: BTreeMap::new(), phase, inquiry: Repeated::default() }
    }

    fn advance(&mut self, context: &mut Context, ticket: Ticket) {
        let Self { source, move_id, .. } = *self;
        let response = self.inquiry.poll(&mut context.io, || Task::Call(source, Request::HasEnded(move_id)));
        if matches!(response, Some(Ok(_))) || context.is_gone(source) {
            self.abandon(context);
        } else if let Phase::Preparing(check) = &mut self.phase
            && check.has_passed(context)
        {
            self.phase = Phase::Receiving;
            for partition in self.fences.keys() {
                context.set_transit(*partition, Transit::Arriving { source, move_id, ticket });
            }
        }
    }

    fn abandon(&mut self, context: &mut Context) {
        let partitions = std::mem::take(&mut self.fences).into_keys();
        if !matches!(self.phase, Phase::Preparing(_)) {
            partitions.for_each(|partition| context.set_transit(partition, Transit::Abandoned));
        }
    }
}

impl EmptinessCheck {
    pub(crate) fn new(partitions: BTreeSet<Partition>) -> Self {
        let listing = Listing { journal: None, scope: Scope::Partitions(Arc::new(partitions)), cursor: None };
        Self { lister: Lister::new(listing), next_at: Duration::ZERO, problem: None }
    }

    pub(crate) fn has_passed(&mut self, context: &mut Context) -> bool {
        let may_list = context.may_list() && context.io.is_due(self.next_at);
        let page = match self.lister.poll(&mut context.io, may_list) {
            Some(Ok(page)) => page,
            Some(Err(problem)) => {
                self.problem = Some(problem);
                return false;
            }
            None => return false,
        };
        if let Some((_, path)) = page.paths.into_iter().next() {
            self.problem = Some(Problem::StrayValue(path));
            self.lister.listing.cursor = None;
            self.next_at = context.io.now + context.options.stray_pause;
            return false;
        }
        page.next.is_none()
    }
}
