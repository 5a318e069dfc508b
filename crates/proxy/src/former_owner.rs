//! Requests to the other servers that may have a key's value, for ordinary servers that keep values
//! ([`crate::RoutingOptions::ask_former_owner`]). docs/guide/rebalancing.md says what clients can rely on.
//!
//! [`ringway_dispatch::owner_history`] knows which servers these are.
//!
//! | request | what the router does |
//! |---|---|
//! | a read that gets 404 or 410 | sends it to these servers, one after the other, and then to the owner again |
//! | a `DELETE` | sends it to these servers first |
//! | a `PUT` with `If-None-Match` | reads the value at these servers first; if one has it, `*` gets 412, and that server any other |
//! | a `PUT` or `DELETE` whose key has got another owner meanwhile | sends it there, too |
//! | any other `PUT` that succeeded | deletes the value at these servers, but never at the one that took the `PUT` |
//!
//! The last row is the only write that the router makes of its own accord. It deletes a value that was just replaced,
//! and that a later change of the list would bring back.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use http::{Method, Response, StatusCode};
use ringway_dispatch::AttemptTarget;
use ringway_dispatch::metrics::FormerOwner;
use ringway_dispatch::owner_history::EarlierServers;
use ringway_http::held;
use ringway_http::upstream::UpstreamBody;
use ringway_route::{HealthView, NodeLoads, Reason};
use ringway_topology::{Health, NodeEntry, NodeId, Phase};
use tokio::time::Instant;

use crate::exchange::{Exchange, is_node_failure};
use crate::forward::{AttemptState, ForwardOutcome, forward};
use crate::headers::AttemptRequest;
use crate::router_core::RouterCore;

type NodeResponse = Response<UpstreamBody>;

/// Maximum number of servers that one request is also sent to.
const SERVERS_MAX: usize = 16;

/// How long one request may wait for all of these servers together. A server that hangs must not stop the requests for
/// keys of other servers.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Whether the owner of the request's key may lack a value that another server has.
pub(crate) fn is_relevant(exchange: &Exchange<'_>) -> bool {
    let pool = exchange.routed.pool;
    pool.ask_former_owner.is_some_and(|time| pool.owner_history().has_recent_change(time))
        && !exchange.routed.progress.is_keyless
        && exchange.facts.sticky_session.is_none()
}

/// Whether [`follow_up`] may have something to do after the response of `target`.
#[inline(always)]
pub(crate) fn has_follow_up(exchange: &Exchange<'_>, target: &AttemptTarget) -> bool {
    let pool = exchange.routed.pool;
    pool.ask_former_owner.is_some() && {
        // The history learns of a change only when a worker reads the map.
        pool.with_map(|_| ());
        is_relevant(exchange) || (target.position > 0 && exchange.facts.sticky_session.is_none())
    }
}

/// Why a write ends before it is sent to the owner.
pub(crate) enum WriteEnd {
    /// The client gets the response of another server.
    Answered(Box<NodeResponse>),
    /// Another server did not respond.
    Unanswered(Reason),
}

/// Does what has to be done at other servers before a write is sent to `owner`. Another server may become the owner
/// meanwhile, so the caller must not choose again.
///
/// *Errors*: [`WriteEnd`]. The request has not been sent to the owner.
#[cold]
pub(crate) async fn prepare_write(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    owner: &AttemptTarget,
) -> Result<(), WriteEnd> {
    match *exchange.method() {
        Method::DELETE => delete_elsewhere(core, exchange, owner).await,
        Method::PUT if exchange.if_none_match().is_some() => create_elsewhere(core, exchange, owner).await,
        _ => Ok(()),
    }
}

/// Sends a `DELETE` to the other servers that may have the value, which would be served again otherwise.
async fn delete_elsewhere(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    owner: &AttemptTarget,
) -> Result<(), WriteEnd> {
    let until = wait_end(exchange);
    for target in servers(core, exchange, Holders::Likely, &owner.node.id) {
        exchange.routed.begin_attempt(&target);
        let attempt_request = exchange.attempt_request(core, &target);
        match send(core, exchange, &target, attempt_request, until).await {
            Ok(response) if response.status().is_success() => {
                count(core, FormerOwner::Removed);
                exchange.former_owner_response = Some(Box::new(response));
            }
            Ok(response) if is_absent(response.status()) => {}
            Ok(response) => return Err(WriteEnd::Answered(Box::new(response))),
            Err(SendFailure::Unreachable(_)) => {}
            Err(SendFailure::Lost(reason)) => return Err(WriteEnd::Unanswered(reason)),
        }
        if !exchange.request_body.replayable() {
            return Err(WriteEnd::Unanswered(Reason::OutcomeUnknown)); // The owner would get a part of the body.
        }
    }
    Ok(())
}

/// If another server has the value, refuses a `PUT` that must not replace one, or lets that server compare its tags.
async fn create_elsewhere(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    owner: &AttemptTarget,
) -> Result<(), WriteEnd> {
    let until = wait_end(exchange);
    let read = exchange.derived_request(Method::GET);
    for target in servers(core, exchange, Holders::Likely, &owner.node.id) {
        let attempt_request = exchange.derived_attempt(core, &target, &read);
        match send(core, exchange, &target, attempt_request, until).await {
            Ok(response) if response.status().is_success() => {
                count(core, FormerOwner::Found);
                exchange.routed.begin_attempt(&target);
                // That server may hand the value over before the `PUT` arrives, and would then accept it.
                if exchange.if_none_match() == Some(b"*") {
                    let mut refusal = Response::new(UpstreamBody::empty());
                    *refusal.status_mut() = StatusCode::PRECONDITION_FAILED;
                    return Err(WriteEnd::Answered(Box::new(refusal)));
                }
                let attempt_request = exchange.attempt_request(core, &target);
                let answer = send(core, exchange, &target, attempt_request, exchange.routed.deadline()).await;
                return Err(match answer {
                    Ok(answer) => WriteEnd::Answered(Box::new(answer)),
                    Err(failure) => WriteEnd::Unanswered(failure.reason()),
                });
            }
            Ok(response) if is_absent(response.status()) => count(core, FormerOwner::Absent),
            Ok(response) => return Err(WriteEnd::Answered(Box::new(response))),
            Err(SendFailure::Unreachable(_)) => {}
            Err(SendFailure::Lost(reason)) => return Err(WriteEnd::Unanswered(reason)),
        }
    }
    Ok(())
}

/// Does what has to be done at other servers after the response to a request. `response` may be replaced with that of
/// another server. `target` is the server that responded.
///
/// *Errors*: a write has reached only a server that has lost its key meanwhile.
#[cold]
pub(crate) async fn follow_up(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    target: &AttemptTarget,
    response: &mut Option<NodeResponse>,
) -> Result<(), Reason> {
    let mut successor = None;
    if matches!(*exchange.method(), Method::PUT | Method::DELETE) {
        successor = follow_key(core, exchange, target, response).await.inspect_err(|_| *response = None)?;
    }
    let target = successor.as_ref().unwrap_or(target);
    let Some(status) = response.as_ref().map(Response::status) else { return Ok(()) };
    if exchange.routed.is_safe() {
        if is_absent(status)
            && let Some(found) = find_elsewhere(core, exchange, target).await
        {
            *response = Some(found);
        }
    } else if *exchange.method() == Method::DELETE {
        if is_absent(status)
            && let Some(removed) = exchange.former_owner_response.take()
        {
            *response = Some(*removed);
        }
    } else if status.is_success() {
        if target.position > 0 {
            exchange.routed.pool.owner_history().record_failure();
        }
        if *exchange.method() == Method::PUT && exchange.if_none_match().is_none() {
            delete_replaced_value(core, exchange, target).await;
            // A server that has got the key back meanwhile may have deleted the new value.
            if !matches!(new_owner(exchange, target), Ok(None)) {
                return Box::pin(follow_up(core, exchange, target, response)).await;
            }
        }
    }
    Ok(())
}

/// Repeats a write at each owner that its key has got while it was under way, and returns the last one. Reads go there
/// now, and a hand-over may have brought the old value there already.
async fn follow_key(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    first: &AttemptTarget,
    response: &mut Option<NodeResponse>,
) -> Result<Option<AttemptTarget>, Reason> {
    let is_delete = *exchange.method() == Method::DELETE;
    let is_done = |response: &NodeResponse| {
        response.status().is_success() || (is_delete && is_absent(response.status()))
    };
    let mut last = None;
    while response.as_ref().is_some_and(is_done)
        && let Some(owner) = new_owner(exchange, last.as_ref().unwrap_or(first))?
    {
        if !exchange.request_body.replayable() {
            return Err(Reason::OutcomeUnknown);
        }
        held::before_retry().await;
        exchange.routed.begin_attempt(&owner);
        let attempt_request = exchange.attempt_request(core, &owner);
        let repeated = send(core, exchange, &owner, attempt_request, exchange.routed.deadline()).await;
        let repeated = repeated.ok().filter(is_done).ok_or(Reason::OutcomeUnknown)?;
        if repeated.status().is_success() {
            *response = Some(repeated);
        }
        last = Some(owner);
    }
    Ok(last)
}

/// The server that has taken the place of `target` since that was chosen. *Errors*: no owner is up.
fn new_owner(exchange: &Exchange<'_>, target: &AttemptTarget) -> Result<Option<AttemptTarget>, Reason> {
    let pool = exchange.routed.pool;
    pool.with_map_and_health(|map, map_stamp, health| {
        let owners = map.owners(exchange.routed.partition);
        let mut owners = (0..)
            .zip(owners.as_slice())
            .filter_map(|(position, index)| Some((position, *index, map.node(*index)?)));
        let has_its_place =
            owners.clone().any(|(position, _, it)| position <= target.position && it.id == target.node.id);
        if map_stamp == target.map_stamp || has_its_place {
            return Ok(None);
        }
        let (position, index, _) = owners.find(|(.., it)| is_up(it, health)).ok_or(Reason::OutcomeUnknown)?;
        let node = pool.nodes.at(index).ok_or(Reason::OutcomeUnknown)?;
        Ok((node.id != target.node.id).then_some(AttemptTarget { node, position, map_stamp, ..*target }))
    })
}

fn is_up(node: &NodeEntry, view: HealthView) -> bool {
    match node.health {
        Health::Alive | Health::Suspect | Health::Unknown => true,
        Health::Dead => view == HealthView::Ignored,
        Health::Left => false,
    }
}

/// The response of another server to a read, if it has the value.
async fn find_elsewhere(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    owner: &AttemptTarget,
) -> Option<NodeResponse> {
    let until = wait_end(exchange);
    let others = servers(core, exchange, Holders::Likely, &owner.node.id);
    // A store that hands its keys over may have moved the value to the owner meanwhile.
    let again = (!others.is_empty()).then_some(owner);
    for target in others.iter().chain(again) {
        if !exchange.request_body.replayable() || Instant::now() >= until {
            break;
        }
        exchange.routed.begin_attempt(target);
        let attempt_request = exchange.attempt_request(core, target);
        let outcome = send(core, exchange, target, attempt_request, until).await;
        match outcome {
            Ok(response) if shows_value(response.status()) => {
                count(core, FormerOwner::Found);
                return Some(response);
            }
            _ if std::ptr::eq(target, owner) => {}
            Ok(response) if is_absent(response.status()) => count(core, FormerOwner::Absent),
            _ => count(core, FormerOwner::Failed),
        }
    }
    // The client gets the owner's response.
    exchange.routed.progress.node = Some(owner.node.clone());
    None
}

/// Deletes the values that a `PUT` has replaced at the key's earlier owners.
async fn delete_replaced_value(core: &RouterCore, exchange: &Exchange<'_>, owner: &AttemptTarget) {
    let deletion = exchange.derived_request(Method::DELETE);
    for target in servers(core, exchange, Holders::Known, &owner.node.id) {
        // The list may have changed during the last `DELETE`, and the new value may be at this server now.
        if !matches!(new_owner(exchange, owner), Ok(None)) {
            return;
        }
        let attempt_request = exchange.derived_attempt(core, &target, &deletion);
        let failure = match send(core, exchange, &target, attempt_request, wait_end(exchange)).await {
            Ok(response) if response.status().is_success() => {
                count(core, FormerOwner::Removed);
                continue;
            }
            Ok(response) if is_absent(response.status()) => continue,
            Ok(response) => response.status().to_string(),
            Err(failure) => failure.reason().to_string(),
        };
        count(core, FormerOwner::Failed);
        tracing::warn!(
            node = %target.node.pool.name(),
            failure,
            "cannot delete a replaced value at a key's earlier owner: it will be served again if that server gets the \
             key back"
        );
    }
}

fn wait_end(exchange: &Exchange<'_>) -> Instant {
    exchange.routed.deadline().min(Instant::now() + WAIT_MAX)
}

/// Why a server gave no response.
enum SendFailure {
    /// The request was not sent: the server is down, and treated like one that fails its health checks.
    Unreachable(Reason),
    /// The server may have received the request.
    Lost(Reason),
}

impl SendFailure {
    fn reason(self) -> Reason {
        match self {
            Self::Unreachable(reason) | Self::Lost(reason) => reason,
        }
    }
}

async fn send(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    target: &AttemptTarget,
    attempt_request: AttemptRequest<'_>,
    until: Instant,
) -> Result<NodeResponse, SendFailure> {
    let (sent, response_fault) = (Cell::new(false), Cell::new(None));
    let request_body = exchange.request_body.clone();
    let attempt = AttemptState {
        request_body: &request_body,
        claimed: false,
        pool: exchange.routed.pool,
        deadline: None,
        sent: &sent,
        response_fault: &response_fault,
        open_write: exchange.facts.open_request.as_ref().filter(|_| !exchange.routed.is_safe()),
    };
    let mut response = None;
    let outstanding = target.node.begin_attempt(|| core.dispatcher.now());
    let outcome = {
        let (connections, node) = (&core.dispatcher.connections, &target.node);
        let mut forwarding =
            pin!(forward(connections, node, outstanding, attempt_request, &attempt, &mut response));
        let unless_withdrawn = poll_fn(|cx| match !sent.get() && exchange.routed.pool.has_withdrawn(node) {
            true => Poll::Ready(ForwardOutcome::NotSent(Reason::NoLiveOwner)),
            false => forwarding.as_mut().poll(cx),
        });
        tokio::time::timeout_at(until, unless_withdrawn).await
    };
    let result = match outcome {
        Ok(ForwardOutcome::Answered) => response.ok_or(Reason::Internal),
        Ok(
            ForwardOutcome::NotSent(reason)
            | ForwardOutcome::Lost(reason)
            | ForwardOutcome::Stale(reason)
            | ForwardOutcome::Blameless(reason),
        ) => Err(reason),
        // The client's fault, so it does not count against the server.
        Ok(ForwardOutcome::RequestBody(reason)) => return Err(SendFailure::Lost(reason)),
        Ok(ForwardOutcome::Refused(..)) => Err(Reason::Internal),
        Err(_) => Err(Reason::UpstreamTimeout),
    };
    let has_succeeded = result.as_ref().is_ok_and(|response| !is_node_failure(response.status()));
    exchange.routed.pool.nodes.report(&target.node, || core.dispatcher.now(), has_succeeded);
    result.map_err(if sent.get() { SendFailure::Lost } else { SendFailure::Unreachable })
}

/// Servers that may have a key's value besides its owner.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holders {
    /// Those that took requests for the key before, and while the lists before the start matter, the drained ones.
    Known,
    /// These, and while the lists before the start matter, all others. The key's next owner and the servers that give
    /// their keys away come first, because they most likely took the requests then.
    Likely,
}

/// These servers without `owner`, which gets the request itself. Servers that are down are left out. A read also skips
/// those that keep failing, so that it does not wait for them. A value that a write has skipped would come back.
fn servers(
    core: &RouterCore,
    exchange: &Exchange<'_>,
    holders: Holders,
    owner: &NodeId,
) -> Vec<AttemptTarget> {
    let (pool, partition) = (exchange.routed.pool, exchange.routed.partition);
    let time = pool.ask_former_owner.unwrap_or_default();
    pool.with_map_and_health(|map, stamp, health| {
        let owners = map.owners(partition);
        let owners = || owners.as_slice().iter().filter_map(|index| map.node(*index));
        let EarlierServers { mut ids, is_incomplete } = pool.owner_history().earlier_servers(partition, time);
        if is_incomplete {
            let (owners_max, others_max) =
                if holders == Holders::Likely { (2, SERVERS_MAX + 1) } else { (0, 0) };
            let leaving = map.nodes().iter().filter(|node| node.phase == Phase::Leaving);
            for node in owners().take(owners_max).chain(leaving).chain(map.nodes().iter().take(others_max)) {
                if !ids.contains(&node.id) {
                    ids.push(node.id.clone());
                }
            }
        }
        let epoch = map.epoch(partition);
        let needs_all = !exchange.routed.is_safe();
        let target = |id: &NodeId| {
            let (index, _) = map.node_by_id(id).filter(|(_, node)| is_up(node, health))?;
            let node = (needs_all || pool.nodes.admits(index, core.dispatcher.now()))
                .then(|| pool.nodes.at(index))
                .flatten()?;
            Some(AttemptTarget {
                node,
                position: 0,
                epoch,
                map_epoch: epoch,
                map_stamp: stamp,
                claimed: false,
                others_left: false,
                is_detour: false,
            })
        };
        ids.iter().filter(|id| *id != owner).filter_map(target).take(SERVERS_MAX).collect()
    })
}

/// Whether a server has the value. It checks conditions and ranges only then (RFC 9110 §13.2.1).
fn shows_value(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200..300 | 304 | 412 | 416)
}

fn is_absent(status: StatusCode) -> bool {
    matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE)
}

fn count(core: &RouterCore, outcome: FormerOwner) {
    core.dispatcher.metrics.former_owner(outcome);
}
