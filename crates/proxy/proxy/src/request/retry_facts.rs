//! What a request remembers of its failed attempts, and the facts that follow from it.

use std::rc::Rc;

use ringway_choice::candidates::{PoolHealth, Repeat, RepeatContext, Setback, repeat};
use ringway_choice::chooser::{FailedBackend, LastAttempt};
use ringway_choice::{AttemptOutcome, Reason, RetryFacts, StatusRule, Step, TriedOwners, VerdictContext};
use ringway_dispatch::{Dispatcher, Node};
use ringway_http::upstream::Fallback;
use ringway_topology::{Health, Map};

use crate::attempts::choose::AttemptTarget;
use crate::request::RoutedRequest;

/// An ordinary backend that has failed a request.
pub(crate) struct FailedServer {
    node: Rc<Node>,
    /// The request has had a connection to the backend.
    is_reached: bool,
    /// The attempt was given up without a response.
    has_timed_out: bool,
}

impl RoutedRequest<'_> {
    /// What the request does if its attempt gets no connection. `has_directory`: [`RetryFacts::has_directory`].
    #[cold]
    pub(crate) fn fallback(&self, dispatcher: &Dispatcher, has_directory: bool) -> Fallback {
        if !self.pool.is_plain {
            return Fallback::OwnRule;
        }
        let has_second =
            || self.with_chooser(dispatcher, |chooser, _| chooser.order().servers().nth(1).is_some());
        let has_other_way = has_directory
            || self.allowed_other_pool(dispatcher) == Some(PoolHealth::Up)
            || (self.pool.retries_max > 0 && has_second());
        if self.needs_primary() && !has_other_way {
            return Fallback::OwnRule;
        }
        self.awaits_redial.update(|awaits| awaits || !has_other_way);
        let time_left = self.time_left().min(self.pool.limits.total);
        match self.awaits_redial.get() {
            true => Fallback::Fail,
            false if self.is_at_session => Fallback::LoseState(time_left),
            false => Fallback::OtherBackend(time_left),
        }
    }

    /// The facts after an attempt at `target`, without those of HTTP. `None`: no node could be chosen.
    #[cold]
    pub(crate) fn retry_facts(
        &self,
        dispatcher: &Dispatcher,
        target: Option<&AttemptTarget>,
        replayable: bool,
    ) -> RetryFacts {
        let (pool, plain, failed) = (self.pool, self.pool.is_plain, &self.failed_servers);
        let (safe, claimed) = (self.is_safe(), target.is_some_and(|it| it.claimed));
        let has_candidate = |state| self.with_chooser(dispatcher, |chooser, _| chooser.has_candidate(state));
        RetryFacts {
            pool: VerdictContext {
                safe,
                replayable,
                // Every write carries an id, and nodes that keep to the node contract remember it.
                request_id: claimed && !safe,
                claimed,
                plain,
                owner: target.and_then(|it| pool.health_of(&it.node)).unwrap_or(Health::Left),
                others_left: target.is_some_and(|it| {
                    if plain { has_candidate(LastAttempt::Untried) } else { it.others_left }
                }),
                map_changed: target.is_some_and(|target| is_target_outdated(self, target)),
                retries: self.retries,
                retries_max: pool.retries_max,
                misdirected: self.misdirected_count,
            },
            verdict: None,
            delivery: self.progress.delivery,
            time_left: self.time_left(),
            status: StatusRule::Final,
            is_idempotent: safe,
            is_connection_fault: self.is_connection_fault && target.is_some(),
            resends: self.resends,
            has_budget: true,
            reach: self.traits().reach(),
            is_at_session: self.is_at_session,
            has_reached_backend: failed.iter().any(|it| it.is_reached) && has_candidate(LastAttempt::Reached),
            may_await_redial: !self.needs_primary()
                && !self.awaits_redial.get()
                && failed.iter().any(FailedServer::may_return),
            may_await_owner: self.needs_primary(),
            other_pool: self.allowed_other_pool(dispatcher),
            has_directory: false,
            has_writer_closed: false,
        }
    }

    /// [`Self::other_pool`], if the request may go there.
    fn allowed_other_pool(&self, dispatcher: &Dispatcher) -> Option<PoolHealth> {
        let health = self.other_pool?;
        let may_leave = self.with_chooser(dispatcher, |chooser, _| chooser.may_leave_pool());
        may_leave.then_some(health)
    }

    /// Counts a resend. An ordinary backend gets no more copies of a write than `upstream.retries` says. A read keeps
    /// its retries, because its backend may be ending.
    pub(crate) fn begin_resend(&mut self, outcome: AttemptOutcome) {
        self.resends += 1;
        if self.pool.is_plain && !self.is_safe() && matches!(outcome, AttemptOutcome::Lost(_)) {
            self.retries += 1;
        }
        self.progress.has_waited = true;
    }

    /// Whether the request has been given up at as many backends as it has retries. A slow read may be the very reason why
    /// the checks of its backend fail, so its last attempt gets all its time.
    pub(crate) fn has_timed_out_too_often(&self, dispatcher: &Dispatcher) -> bool {
        let timeouts = self.failed_servers.iter().filter(|failed| failed.has_timed_out).count();
        timeouts >= self.pool.retries_max.max(1) as usize && !self.may_go_on_in_other_pool(dispatcher)
    }

    /// Whether the route's other pool is up, and would get the request if its last attempt here had no response.
    pub(crate) fn may_go_on_in_other_pool(&self, dispatcher: &Dispatcher) -> bool {
        let context = RepeatContext {
            reach: self.traits().reach(),
            is_idempotent: self.is_safe(),
            is_at_session: self.is_at_session,
            has_untried: false,
            has_retry: false,
            other_pool: self.allowed_other_pool(dispatcher),
        };
        repeat(Setback::NoResponse, &context) == Some(Repeat::OtherPool)
    }

    /// Tells the records of the backends that have failed the request that its key is not the cause.
    #[cold]
    pub(crate) fn clear_key_at_failed_backends(&self) {
        let key = self.progress.key_hash();
        for failed in &self.failed_servers {
            failed.node.shared.improve(|health| health.record_success_elsewhere(key));
        }
    }

    /// Ends the request's resends at a backend, and frees its place there.
    pub(crate) fn leave_backend(&mut self) {
        self.resends = 0;
        self.place.set(None);
    }

    /// Lets the next choice pass the target of an attempt.
    pub(crate) fn mark_tried(&mut self, target: &AttemptTarget, outcome: AttemptOutcome) {
        if self.pool.is_plain {
            let is_reached = self.is_connection_fault || !matches!(outcome, AttemptOutcome::NotSent(_));
            let has_timed_out = outcome == AttemptOutcome::Lost(Reason::UpstreamTimeout);
            self.failed_servers.push(FailedServer {
                node: Rc::clone(&target.node),
                is_reached,
                has_timed_out,
            });
        } else if !self.progress.is_keyless {
            // Without a key, each attempt has another partition.
            self.tried.insert(target.position);
        }
    }

    /// Makes the backends candidates again whose failures this step has settled. No other function does that.
    pub(crate) fn reset_tried(&mut self, step: Step) {
        match step {
            // The partition has other owners, or its owners have had time to recover.
            Step::Follow(_) | Step::Hold(_) => self.tried = TriedOwners::default(),
            // The last attempt says nothing against its backend.
            Step::Resend(_) | Step::UndoSpread => drop(self.failed_servers.pop()),
            // A session stays at its backend.
            Step::Retry(_) if self.is_at_session => drop(self.failed_servers.pop()),
            Step::AwaitRedial(_) => {
                self.failed_servers.retain(|failed| !failed.is_reached && !failed.may_return());
            }
            // In another pool, the request begins anew.
            Step::ChangePool(..) => {}
            Step::AwaitOwner(_) => self.failed_servers.retain(|failed| failed.is_reached),
            Step::Retry(_) | Step::NextOwner(_) | Step::Respond | Step::Fail(_) => {}
        }
    }

    /// The ordinary backends that have failed the request, as far as this map has them at the same address.
    #[inline(always)]
    pub(crate) fn failed_backends(&self, map: &Map) -> Vec<FailedBackend> {
        if self.failed_servers.is_empty() {
            return Vec::new();
        }
        self.failed_servers.iter().filter_map(|failed| failed.in_map(map)).collect()
    }
}

impl FailedServer {
    #[cold]
    fn in_map(&self, map: &Map) -> Option<FailedBackend> {
        let (node, entry) = map.node_by_id(&self.node.id)?;
        (entry.data == self.node.addr).then_some(FailedBackend { node, was_reached: self.is_reached })
    }

    fn may_return(&self) -> bool {
        !self.is_reached && self.node.pool.is_worth_waiting()
    }
}

/// Whether the partition has got a newer claim, or the owner a new address, since the target was chosen.
#[cold]
pub(crate) fn is_target_outdated(request: &RoutedRequest<'_>, target: &AttemptTarget) -> bool {
    request.pool.with_map_and_health(|map, stamp, _| {
        if stamp == target.map_stamp {
            return false;
        }
        let epoch = map.epoch(request.partition);
        if epoch != target.epoch {
            // If the map's epoch is lower, the target's claim came with a refusal, and the map does not have that claim
            // yet.
            return epoch > target.epoch;
        }
        if target.is_detour {
            return false;
        }
        let row = map.owners(request.partition);
        let owner = row.as_slice().get(usize::from(target.position)).and_then(|index| map.node(*index));
        owner.is_none_or(|owner| owner.id != target.node.id || owner.data != target.node.addr)
    })
}
