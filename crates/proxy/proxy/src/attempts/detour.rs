//! Requests that another node forwards to the primary, because this router does not reach the primary, or does not know it.
//!
//! | evidence | who takes the detour |
//! |---|---|
//! | connections to the primary keep failing | all requests, until one connects |
//! | an attempt has had no response for [`SILENCE_MAX`], and no backlog explains that | that request, once |
//! | that detour was fast, or a request that cannot be repeated has timed out | all requests, for a [`Bypass`] |
//! | a refusal names a primary that is not in the map | that request, through the node that refused; without gossip, all requests for that node |
//! | a request has been held for long | every second attempt of that request, [through a replica](through_replica) |

use std::rc::Rc;
use std::time::Duration;

use ringway_choice::{Access, AttemptOutcome, Bypass, HealthView, PoolKind, Reason, hold};
use ringway_dispatch::metrics::worker::FailureCause;
use ringway_dispatch::{Dispatcher, Node};
use ringway_topology::{Health, Map, NodeIndex};
use tokio::time::Instant;

use crate::attempts::choose::AttemptTarget;
use crate::request::RoutedRequest;

/// How long a primary may be silent before another node forwards the request. A primary that is down is replaced sooner.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A route that allows an attempt more time expects slow responses.
const SLOW_ROUTE_ATTEMPT: Duration = Duration::from_secs(60);
/// A detour that responds within this time shows that the path is the cause, and not the primary.
const FAST_DETOUR: Duration = Duration::from_secs(1);

/// What earlier attempts of a request have shown about the way to its primary.
#[derive(Debug, Default)]
pub(crate) enum Detour {
    #[default]
    NotNeeded,
    /// This primary was silent.
    AroundSilent(Rc<Node>),
    /// This primary is bypassed for all requests.
    AroundBypassed(Rc<Node>),
    /// The owner by the map has refused the request, and knows a primary that this router does not know.
    ThroughOwner,
    /// The present attempt tells a replica that the request waits.
    ThroughReplica,
    /// A detour has not helped.
    Failed,
}

/// The node that forwards the next attempt to `primary`. `None`: the attempt goes there directly.
#[inline]
pub(crate) fn forwarder(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    kind: PoolKind,
    primary: &Rc<Node>,
    health: HealthView,
) -> Option<Rc<Node>> {
    let has_detours = match kind {
        PoolKind::BackendsWithoutFailover | PoolKind::Backends => false,
        // An owner that is out of reach is dead, unless this router has lost gossip.
        PoolKind::DerivedNodes => {
            health == HealthView::Ignored || matches!(request.detour, Detour::ThroughOwner)
        }
        PoolKind::ClaimedNodes => true,
    };
    if has_detours && may_take_detour(request) { choose(dispatcher, request, primary, health) } else { None }
}

#[inline]
fn choose(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    primary: &Rc<Node>,
    health: HealthView,
) -> Option<Rc<Node>> {
    // A request whose body is not buffered cannot wait for a refusal.
    if health == HealthView::Ignored
        && primary.shared.is(|it| it.knows_other_nodes)
        && matches!(request.detour, Detour::NotNeeded)
    {
        request.detour = Detour::ThroughOwner;
    }
    let is_usual = matches!(request.detour, Detour::NotNeeded)
        && primary.pool.outage().is_none()
        && !is_bypassed(dispatcher, primary);
    if is_usual { None } else { choose_after_failures(dispatcher, request, primary, health) }
}

#[inline]
fn is_bypassed(dispatcher: &Dispatcher, primary: &Node) -> bool {
    primary.shared.is(|health| health.bypass.is_active(|| dispatcher.now()))
}

#[cold]
fn choose_after_failures(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    primary: &Rc<Node>,
    health: HealthView,
) -> Option<Rc<Node>> {
    let other = || request.pool.nodes.detour_to(primary, health, dispatcher.random_word());
    match &request.detour {
        Detour::AroundSilent(node) | Detour::AroundBypassed(node) if !Rc::ptr_eq(node, primary) => {
            request.detour = Detour::NotNeeded;
            choose(dispatcher, request, primary, health)
        }
        _ if primary.is_out_of_reach(|| dispatcher.now()) => other(),
        Detour::ThroughOwner => Some(Rc::clone(primary)),
        Detour::AroundSilent(_) => other(),
        Detour::NotNeeded | Detour::AroundBypassed(_) if is_bypassed(dispatcher, primary) => {
            let other = other()?;
            request.detour = Detour::AroundBypassed(Rc::clone(primary));
            Some(other)
        }
        Detour::NotNeeded | Detour::AroundBypassed(_) | Detour::ThroughReplica | Detour::Failed => None,
    }
}

/// The replica that forwards the next attempt of a held request: see [`hold::forwarding_replica`].
#[cold]
pub(crate) fn through_replica(
    request: &mut RoutedRequest<'_>,
    map: &Map,
    newer_owners: Option<&[NodeIndex]>,
) -> Option<Rc<Node>> {
    let held = request.held.as_ref()?;
    let has_new_primary = request.misdirected_count > 0;
    // The last attempt decides the error, which should name the state of the primary.
    let may_be_last = Instant::now() + hold::BACKOFF_MAX * 2 >= held.until;
    if has_new_primary || may_be_last || !may_take_detour(request) {
        return None;
    }
    let row = map.owners(request.partition);
    let owners = newer_owners.unwrap_or(row.as_slice());
    let is_alive = |index: &&NodeIndex| map.node(**index).is_some_and(|node| node.health == Health::Alive);
    let alive = owners.iter().skip(1).filter(is_alive).filter_map(|index| request.pool.nodes.at(*index));
    let mut replicas = alive.filter(|node| node.pool.outage().is_none());
    let turn = hold::forwarding_replica(held.pauses, replicas.clone().count())?;
    let replica = replicas.nth(turn)?;
    request.detour = Detour::ThroughReplica;
    Some(replica)
}

/// Whether the attempt has been silent for so long that the request should take the other way.
pub(crate) fn is_due(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    target: &AttemptTarget,
    client_delay_end: Option<Instant>,
) -> bool {
    let started = request.progress.attempt_started;
    let silent_since = client_delay_end.map_or(started, |sent| sent.max(started));
    let has_other_way = || match request.detour {
        Detour::NotNeeded => {
            !target.is_detour && request.pool.nodes.detour_to(&target.node, HealthView::Trusted, 0).is_some()
        }
        Detour::AroundBypassed(_) | Detour::ThroughReplica => target.is_detour,
        Detour::AroundSilent(_) | Detour::ThroughOwner | Detour::Failed => false,
    };
    Instant::now() >= silent_since + SILENCE_MAX
        && request.limits.attempt <= SLOW_ROUTE_ATTEMPT
        && may_take_detour(request)
        && !is_backlogged(dispatcher, &target.node)
        && has_other_way()
}

/// A detour around a node that is only slow would add to its load.
fn is_backlogged(dispatcher: &Dispatcher, node: &Node) -> bool {
    node.is_backlogged(dispatcher.now().saturating_sub(SILENCE_MAX))
}

/// Any owner can serve an `any` read, and a forwarded request must not be forwarded again.
#[inline]
pub(crate) fn may_take_detour(request: &RoutedRequest<'_>) -> bool {
    request.access != Access::ReadAny && !request.progress.is_forwarded
}

/// Records that a detour has brought a response.
#[cold]
pub(crate) fn record_answer(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    node: &Node,
    elapsed: Duration,
) {
    node.shared.improve(|health| health.has_failed_detour = false);
    match &request.detour {
        Detour::AroundSilent(primary) if elapsed < FAST_DETOUR => begin_bypass(dispatcher, primary),
        _ => {}
    }
}

/// Records that an attempt has brought no response.
pub(crate) fn record_failure(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    target: &AttemptTarget,
    outcome: AttemptOutcome,
    can_repeat: bool,
) {
    let is_silent = outcome == AttemptOutcome::Lost(Reason::UpstreamTimeout);
    if matches!(request.detour, Detour::ThroughReplica) {
        request.detour = Detour::NotNeeded;
    } else if target.is_detour {
        target.node.shared.change(|health| health.has_failed_detour = true);
        if let (Detour::AroundBypassed(primary), true) = (&request.detour, is_silent) {
            primary.shared.change(|health| health.bypass = Bypass::default());
        }
        request.detour = Detour::Failed;
    } else if is_silent
        && target.claimed
        && may_take_detour(request)
        && !is_backlogged(dispatcher, &target.node)
    {
        match (can_repeat, &request.detour) {
            (true, Detour::NotNeeded) => request.detour = Detour::AroundSilent(Rc::clone(&target.node)),
            (true, _) => {}
            (false, _) => begin_bypass(dispatcher, &target.node),
        }
    }
}

fn begin_bypass(dispatcher: &Dispatcher, primary: &Node) {
    let now = dispatcher.now();
    let is_repeated = primary.shared.change(|health| health.bypass.begin(now));
    if is_repeated {
        primary.metrics.ejection();
        tracing::warn!(
            node = %primary.id,
            "other nodes forward the requests for this node, because they get no response from here: the network may \
             lose large packets; compare the MTU along the path"
        );
    }
    primary.metrics.note_failure(FailureCause::Path);
}
