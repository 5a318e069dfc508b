//! Finds the newest claims when an owner cannot say what it has given away: its directory is lost, or its store is evicted.
//!
//! The companion asks *every* member. A member responds only when it has no open move with the store in question, so no
//! late switch can follow its response. A member that is asking refuses, so two heirs never take the same partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_topology::{Epoch, Partition, StoreId};

use crate::arrival::EmptinessCheck;
use crate::context::Context;
use crate::io::Output;
use crate::ledger::Claim;
use crate::message::{Problem, Request, Response};
use crate::task::{Task, TaskId, TaskResult};

/// More than the moves of any partition between two losses of a store.
const EPOCHS_PER_GONE_STORE: u64 = 1 << 20;

/// Asks all other members for their claims, until they all respond in one round.
#[derive(Debug)]
pub(crate) struct Canvass {
    /// The stores in question.
    stores: BTreeSet<StoreId>,
    /// The call to each member in the present round. `None` for a member that has responded.
    round: Option<BTreeMap<StoreId, Option<TaskId>>>,
    next_at: Duration,
    /// The member that has ended the last round, and why.
    pub(crate) problem: Option<(StoreId, Problem)>,
}

/// Takes partitions of evicted stores, without their values.
#[derive(Debug)]
pub(crate) struct Inheritance {
    pub(crate) partitions: BTreeSet<Partition>,
    /// `None` once it has passed. An old value must not return with its partition.
    pub(crate) check: Option<EmptinessCheck>,
    pub(crate) canvass: Canvass,
}

impl Canvass {
    pub(crate) fn new(stores: BTreeSet<StoreId>) -> Self {
        Self { stores, round: None, next_at: Duration::ZERO, problem: None }
    }

    pub(crate) fn is_asking(&self) -> bool {
        self.round.is_some()
    }

    /// Whether the ledger has the newest claims now. The caller must act on them at once.
    pub(crate) fn is_complete(&mut self, context: &mut Context) -> bool {
        if self.round.is_none() && !context.io.is_due(self.next_at) {
            return false;
        }
        let round = self.round.get_or_insert_default();
        let mut is_complete = true;
        for member in context.view.members.clone() {
            if member == context.me {
                continue;
            }
            let request = || Task::Call(member, Request::Claims(self.stores.clone()));
            let call = round.entry(member).or_insert_with(|| Some(context.io.start(request())));
            let Some(task) = *call else { continue };
            match context.io.take(task) {
                Some(Ok(TaskResult::Response(Response::Claims(claims)))) => {
                    context.learn(&claims);
                    *call = None;
                }
                Some(Err(problem)) => {
                    self.problem = Some((member, problem));
                    self.next_at = context.io.retry_at();
                    self.round = None;
                    return false;
                }
                Some(Ok(other)) => unreachable!("the question about claims has ended with {other:?}"),
                None => is_complete = false,
            }
        }
        is_complete
    }
}

/// Stores and publishes the claims of a companion that has had no ledger.
pub(crate) fn restore_ledger(context: &mut Context) {
    let claims = Vec::from_iter(context.ledger.claims.iter().map(|(partition, claim)| (*partition, *claim)));
    // The ledger is also stored if it owns nothing, or the next start would find no directory again.
    claims.iter().for_each(|(partition, _)| context.io.note_change(*partition));
    context.io.push(Output::Publish(claims));
}

impl Inheritance {
    /// `None` if this store is to get no vacant partition of a gone one.
    pub(crate) fn begin(context: &Context, is_vacant: impl Fn(Partition) -> bool) -> Option<Self> {
        let partitions = context.ledger.claims.keys().copied();
        let partitions: BTreeSet<_> =
            partitions.filter(|it| is_heir(context, *it) && is_vacant(*it)).collect();
        if partitions.is_empty() {
            return None;
        }
        let check = Some(EmptinessCheck::new(partitions.clone()));
        Some(Self { partitions, check, canvass: Canvass::new(context.view.gone.clone()) })
    }

    /// Whether a partition has found another owner or heir, so that the inheritance must begin anew.
    pub(crate) fn is_outdated(&self, context: &Context) -> bool {
        self.canvass.stores != context.view.gone || !self.partitions.iter().all(|it| is_heir(context, *it))
    }

    /// Returns whether the inheritance has ended.
    pub(crate) fn advance(&mut self, context: &mut Context) -> bool {
        if self.check.as_mut().is_some_and(|check| !check.has_passed(context)) {
            return false;
        }
        self.check = None;
        if !self.canvass.is_complete(context) {
            return false;
        }
        let orphans = self.partitions.iter().filter(|partition| is_heir(context, **partition));
        // Gone stores may have made claims that no member knows yet. Such a late claim must not outrank the heir's.
        let epoch_min = Epoch(context.view.gone.len() as u64 * EPOCHS_PER_GONE_STORE);
        let claims = orphans.map(|partition| {
            let next = context.ledger.claims[partition].passed_to(context.me);
            (*partition, Claim { epoch: next.epoch.max(epoch_min), ..next })
        });
        context.take_partitions(claims.collect());
        true
    }
}

fn is_heir(context: &Context, partition: Partition) -> bool {
    context.is_gone(context.ledger.claims[&partition].owner)
        && context.desired_owner(partition) == Some(context.me)
}
