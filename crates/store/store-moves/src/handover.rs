//! Tells targets of the partitions that this store has given them, until they have stored that.

use std::collections::{BTreeMap, BTreeSet};

use ringway_topology::{Partition, StoreId};

use crate::context::Context;
use crate::departure::Route;
use crate::io::{Output, Repeated};
use crate::ledger::{Claim, Transit};
use crate::message::{MoveId, Problem, Request};
use crate::task::Task;

#[derive(Debug, Default)]
pub(crate) struct Handovers(BTreeMap<Route, Handover>);

#[derive(Debug, Default)]
struct Handover {
    range: BTreeSet<Partition>,
    call: Repeated,
    problem: Option<Problem>,
}

impl Handovers {
    pub(crate) fn add(&mut self, route: Route, partition: Partition) {
        let handover = self.0.entry(route).or_default();
        assert!(!handover.call.is_open(), "a response must be about the whole range");
        handover.range.insert(partition);
    }

    pub(crate) fn has_move(&self, move_id: MoveId) -> bool {
        self.0.keys().any(|route| route.move_id == move_id)
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = (StoreId, &Problem)> {
        self.0.iter().filter_map(|(route, handover)| Some((route.target, handover.problem.as_ref()?)))
    }

    pub(crate) fn advance(&mut self, context: &mut Context) {
        for (route, handover) in &mut self.0 {
            handover.advance(context, *route);
        }
        self.0.retain(|_, handover| !handover.range.is_empty());
    }
}

impl Handover {
    fn advance(&mut self, context: &mut Context, route: Route) {
        // Gossip may have brought the target's claims already.
        self.range.retain(|partition| {
            matches!(context.ledger.transits.get(partition), Some(Transit::Given { ticket, .. }) if *ticket == route.ticket)
        });
        if self.range.is_empty() {
            return;
        }
        let claims = self.claims(context, route.target);
        if context.is_gone(route.target) {
            // The heir of these partitions must learn whose they are.
            context.learn(&claims);
            context.io.push(Output::Publish(claims));
            self.range.clear();
            return;
        }
        let request = || Task::Call(route.target, Request::Take(route.ticket, claims.clone()));
        match self.call.poll(&mut context.io, request) {
            Some(Ok(_)) => {
                context.learn(&claims);
                self.range.clear();
            }
            Some(Err(problem)) => self.problem = Some(problem),
            None => {}
        }
    }

    fn claims(&self, context: &Context, target: StoreId) -> Vec<(Partition, Claim)> {
        self.range
            .iter()
            .map(|partition| (*partition, context.ledger.claims[partition].passed_to(target)))
            .collect()
    }
}
