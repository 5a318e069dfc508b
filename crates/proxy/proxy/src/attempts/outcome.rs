//! What the end of an attempt means: for the node, for the metrics, and for the request.

use std::time::Duration;

use ringway_choice::candidates::Side;
use ringway_choice::health::{BackendHealth, Failure};
use ringway_choice::{AttemptOutcome, HealthView, PickReason, Reason};
use ringway_dispatch::metrics::worker::FailureCause;
use ringway_dispatch::metrics::{Diversion, Misdirected, StatusClass};
use ringway_dispatch::{Dispatcher, Node, NodeClaim};
use ringway_http::clock;

use crate::attempts::choose::AttemptTarget;
use crate::attempts::detour::{self, Detour};
use crate::request::RoutedRequest;

/// How an attempt ended that brought no response for the client.
#[derive(Debug)]
pub(crate) enum AttemptFailure {
    /// The node refused the request in a way that is for the router.
    Refused {
        /// The class of the response.
        status: StatusClass,
        /// What the node says.
        refusal: NodeRefusal,
    },
    /// The request provably did not reach the node.
    NotSent(Reason),
    /// The request may have been processed, and its response is lost.
    Lost(Reason),
    /// An old connection has ended, or a stream was refused. The node is not blamed if the request is resent.
    ConnectionFault(Reason),
    /// As `Lost`, but outlier detection ignores it: the client's own deadline has passed, only this request is affected, or
    /// another request has reported the same loss.
    Blameless(Reason),
    /// No fault of the node: the request broke off, has no time left, or must not be sent.
    RequestFailed(Reason),
}

/// What a node tells the router instead of responding to the client.
#[derive(Debug)]
pub(crate) enum NodeRefusal {
    /// The node does not own the partition and processed nothing. It may name the claim that it knows.
    Misdirected(Option<NodeClaim>),
    /// The node processed nothing, because it does not know the request's claim yet.
    Behind,
    /// The node accepted the write and cannot say whether it took effect.
    Unknown,
    /// The node may have forgotten the write's request id.
    Forgotten,
}

/// What the head of a response says about its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    /// The node works, also if the request was wrong.
    Good,
    /// The same, but the body is still to come and may break off.
    GoodSoFar,
    /// An error that the request's route expects.
    ExpectedError,
    /// An error of the node, or of the request's key.
    Error,
}

/// Records that a node sent a response for the client.
#[inline]
pub(crate) fn record_answer(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    target: &AttemptTarget,
    status: StatusClass,
    kind: ResponseKind,
) {
    let elapsed = record_end(dispatcher, request, target, true, true);
    let node = &target.node;
    node.metrics.answer(status, elapsed);
    if target.is_detour && status != StatusClass::ServerError {
        detour::record_answer(dispatcher, request, node, elapsed);
    }
    if !request.failed_servers.is_empty() && matches!(kind, ResponseKind::Good | ResponseKind::GoodSoFar) {
        request.clear_key_at_failed_backends();
    }
    match kind {
        ResponseKind::Good => node.record_success(),
        ResponseKind::GoodSoFar => node.shared.improve(BackendHealth::record_good_head),
        ResponseKind::ExpectedError => {
            node.metrics.expected_error();
            node.record_success();
        }
        ResponseKind::Error => {
            let failure = Failure::ErrorStatus { key: request.progress.key_hash() };
            request.pool.nodes.blame(node, failure);
        }
    }
}

/// Counts a response, if it comes from another backend than the owner of the key.
#[inline]
pub(crate) fn record_diversion(target: &AttemptTarget, side: Side) {
    let diversion = match side {
        Side::Own => target.diversion,
        Side::Backup => Some(Diversion::Backup),
    };
    if let Some(cause) = diversion {
        target.node.metrics.diversion(cause);
    }
}

/// Records that a node has begun a response whose status comes at its end. The caller counts it then.
pub(crate) fn record_open_answer(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    target: &AttemptTarget,
) {
    record_end(dispatcher, request, target, true, true);
}

/// Records that an attempt brought no response for the client, and reduces that to the outcome that the verdict needs.
/// `was_sent`: at least a part of the request was, or may have been, sent.
#[cold]
pub(crate) fn record_failure(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    target: &AttemptTarget,
    was_sent: bool,
    failure: AttemptFailure,
) -> AttemptOutcome {
    request.is_connection_fault = matches!(failure, AttemptFailure::ConnectionFault(_));
    let has_answered = matches!(failure, AttemptFailure::Refused { .. });
    let elapsed = record_end(dispatcher, request, target, was_sent, has_answered);
    let node = &target.node;
    let outcome = match failure {
        AttemptFailure::Refused { status, refusal } => {
            node.metrics.answer(status, elapsed);
            if matches!(refusal, NodeRefusal::Misdirected(_) | NodeRefusal::Behind) {
                node.metrics.turned_away();
            }
            match refusal {
                NodeRefusal::Misdirected(claim) => handle_misdirected(dispatcher, request, target, claim),
                NodeRefusal::Behind => AttemptOutcome::Behind,
                NodeRefusal::Unknown => AttemptOutcome::Unknown,
                NodeRefusal::Forgotten => AttemptOutcome::Forgotten,
            }
        }
        AttemptFailure::RequestFailed(reason) => AttemptOutcome::RequestBody(reason),
        AttemptFailure::ConnectionFault(reason) if was_sent => AttemptOutcome::Lost(reason),
        AttemptFailure::ConnectionFault(reason) => AttemptOutcome::NotSent(reason),
        AttemptFailure::NotSent(reason) => {
            if reason == Reason::UpstreamRefused
                && request.pool.has_slow_start
                && !request.pool.has_withdrawn(node)
            {
                request.pool.ramp.record_refusal(&node.id);
            }
            count_failure(request, node, reason);
            request.pool.nodes.blame(node, Failure::Connection);
            AttemptOutcome::NotSent(reason)
        }
        AttemptFailure::Lost(reason) | AttemptFailure::Blameless(reason) => {
            match failure {
                AttemptFailure::Lost(_) => blame_for_loss(request, node, reason),
                _ => count_failure(request, node, reason),
            }
            request.misdirected_count += u32::from(reason == Reason::Superseded);
            match reason {
                Reason::Deadline => AttemptOutcome::Deadline,
                Reason::Superseded => AttemptOutcome::Superseded,
                reason => AttemptOutcome::Lost(reason),
            }
        }
    };
    if was_sent && outcome.may_be_processed() {
        request.record_delivery();
    }
    outcome
}

/// Records what counts only if the request is not resent: an [`AttemptFailure::ConnectionFault`], and a failed path.
pub(crate) fn record_end_of_resends(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    target: &AttemptTarget,
    outcome: AttemptOutcome,
    can_repeat: bool,
) {
    match (outcome, request.is_connection_fault) {
        (AttemptOutcome::Answered, _) => return,
        (AttemptOutcome::NotSent(reason), true) => count_failure(request, &target.node, reason),
        (AttemptOutcome::Lost(reason), true) => blame_for_loss(request, &target.node, reason),
        _ => {}
    }
    detour::record_failure(dispatcher, request, target, outcome, can_repeat);
}

fn count_failure(request: &RoutedRequest<'_>, node: &Node, reason: Reason) {
    node.metrics.failure(clock::now().saturating_duration_since(request.progress.attempt_started));
    node.metrics.note_failure(FailureCause::Backend(node.pool.detail(reason)));
}

fn blame_for_loss(request: &RoutedRequest<'_>, node: &Node, reason: Reason) {
    count_failure(request, node, reason);
    request.pool.nodes.blame(node, Failure::Silence(request.page));
}

/// Records what the ends of all attempts have in common. Returns the duration of the attempt.
#[inline]
fn record_end(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    target: &AttemptTarget,
    was_sent: bool,
    has_answered: bool,
) -> Duration {
    let progress = &request.progress;
    if let Some(cause) =
        progress.repeat_cause.filter(|_| was_sent && progress.attempts > 1 && request.resends == 0)
    {
        dispatcher.metrics.retry(cause.label());
    }
    if progress.pick_reason == Some(PickReason::LooksDead) {
        let now = dispatcher.now();
        target.node.shared.change(|health| health.record_try_though_dead(now, has_answered));
    }
    clock::now().saturating_duration_since(progress.attempt_started)
}

/// Uses the claim in a refusal: for this request and, through [`ClaimQueue`](ringway_dispatch::ClaimQueue), for later
/// ones.
#[cold]
fn handle_misdirected(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    target: &AttemptTarget,
    claim: Option<NodeClaim>,
) -> AttemptOutcome {
    dispatcher.metrics.misdirected(Misdirected::Received);
    let (pool, partition) = (request.pool, request.partition);
    let map_epoch = pool.with_map(|map| map.epoch(partition));
    let needs_owner = pool.with_map_and_health(|map, _, health| {
        let primary =
            claim.as_ref().filter(|claim| claim.epoch >= map_epoch).and_then(|claim| claim.owners.first());
        primary.is_some_and(|primary| map.node_by_id(&primary.node).is_none())
            || (!target.claimed && health == HealthView::Ignored)
    });
    if needs_owner {
        request.detour = Detour::ThroughOwner;
        target.node.shared.change(|health| health.knows_other_nodes = true);
    }
    // A claim is followed only if its epoch is above that of the attempt and that of the map.
    let newer =
        claim.filter(|claim| claim.partition == partition && claim.epoch > target.epoch.max(map_epoch));
    if let Some(claim) = newer {
        if target.claimed {
            dispatcher.metrics.claim_hint(pool.claims().push(&claim));
        }
        request.remember_claim(claim);
    }
    let followed_epoch = pool.with_map(|map| request.newer_owners(map).map(|(_, epoch)| epoch));
    let newer = followed_epoch.is_some_and(|epoch| epoch > target.epoch);
    let newer = newer || (target.claimed && map_epoch > target.epoch);
    // In `derived` ownership every such refusal counts, because no claim decides whether the router or the node is right.
    request.misdirected_count += u32::from(newer || !target.claimed);
    AttemptOutcome::Misdirected { newer }
}
