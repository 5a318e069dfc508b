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
//! | any other `PUT` that succeeded | deletes the value at these servers, but overwrites it at an owner that the `PUT` has skipped |
//!
//! The last row is the only write that the router makes of its own accord. It deletes a value that was just replaced,
//! and that a later change of the list would bring back.

use std::time::Duration;

use http::{Method, Response, StatusCode};
use ringway_dispatch::metrics::FormerOwner;
use ringway_dispatch::owner_history::EarlierServers;
use ringway_dispatch::{AttemptTarget, debug_log};
use ringway_http::upstream::UpstreamBody;
use ringway_route::AttemptOutcome::{Lost, NotSent, RequestBody};
use ringway_route::{HealthView, Reason, RetryFacts, Step, next_step};
use ringway_topology::{Health, NodeEntry, NodeId, Phase};
use tokio::time::Instant;

use crate::exchange::Exchange;
use crate::router_core::RouterCore;
use crate::send::{Purpose, send};
use crate::trace;

type NodeResponse = Response<UpstreamBody>;

/// Maximum number of servers that one request is also sent to.
const SERVERS_MAX: usize = 16;

/// How long one request may wait for all of these servers together. A server that hangs must not stop the requests for
/// keys of other servers.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(2);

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

/// Does what has to be done at other servers before a write is sent to `owner`. Another server may become the owner
/// meanwhile, so the caller must not choose again. After a response or an error, the owner does not get the write.
#[cold]
pub(crate) async fn prepare_write(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    owner: &AttemptTarget,
) -> Result<Option<NodeResponse>, Reason> {
    let others = |exchange: &Exchange<'_>| servers(core, exchange, Holders::Likely, &owner.node.id);
    match *exchange.method() {
        Method::DELETE => delete_elsewhere(core, others(exchange), exchange).await,
        Method::PUT if exchange.if_none_match().is_some() => {
            create_elsewhere(core, others(exchange), exchange).await
        }
        _ => Ok(None),
    }
}

/// Sends a `DELETE` to the other servers that may have the value, which would be served again otherwise.
async fn delete_elsewhere(
    core: &RouterCore,
    others: Vec<AttemptTarget>,
    exchange: &mut Exchange<'_>,
) -> Result<Option<NodeResponse>, Reason> {
    let until = Instant::now() + WAIT_MAX;
    for target in others {
        match ask(core, exchange, &target, Purpose::Copy, until).await? {
            Ok(response) if response.status().is_success() => {
                count(core, FormerOwner::Removed);
                exchange.routed.record_delivery();
                exchange.former_owner_response = Some(Box::new(response));
            }
            Ok(response) if !is_absent(response.status()) => return Ok(Some(response)),
            Ok(_) | Err(_) => {}
        }
        if !exchange.request_body.replayable() {
            return Err(Reason::OutcomeUnknown); // The owner would get a part of the body.
        }
    }
    Ok(None)
}

/// If another server has the value, refuses a `PUT` that must not replace one, or lets that server compare its tags.
async fn create_elsewhere(
    core: &RouterCore,
    others: Vec<AttemptTarget>,
    exchange: &mut Exchange<'_>,
) -> Result<Option<NodeResponse>, Reason> {
    let (until, read) = (Instant::now() + WAIT_MAX, exchange.derived_request(Method::GET));
    for target in others {
        match ask(core, exchange, &target, Purpose::Derived(&read), until).await? {
            Ok(response) if response.status().is_success() => {
                count(core, FormerOwner::Found);
                if exchange.if_none_match() != Some(b"*") {
                    drop(response);
                    return ask(core, exchange, &target, Purpose::Copy, exchange.routed.deadline())
                        .await?
                        .map(Some);
                }
                // That server may hand the value over before the `PUT` arrives, and would then accept it.
                exchange.routed.begin_attempt(&target);
                let mut refusal = Response::new(UpstreamBody::empty());
                *refusal.status_mut() = StatusCode::PRECONDITION_FAILED;
                return Ok(Some(refusal));
            }
            Ok(response) if is_absent(response.status()) => count(core, FormerOwner::Absent),
            Ok(response) => return Ok(Some(response)),
            Err(_) => {}
        }
    }
    Ok(None)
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
    let Some(response) = response else { return Ok(()) };
    if !exchange.routed.is_safe() {
        follow_write(core, exchange, target.clone(), response).await?;
    }
    let other = match is_absent(response.status()) {
        true if exchange.routed.is_safe() => find_elsewhere(core, exchange, target).await,
        true => exchange.former_owner_response.take().map(|removed| *removed),
        false => None,
    };
    other.into_iter().for_each(|other| *response = other);
    Ok(())
}

/// Repeats a write at each owner that its key has got while it was under way. Reads go there now, and a hand-over may
/// have brought the old value there already.
async fn follow_write(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    mut target: AttemptTarget,
    response: &mut NodeResponse,
) -> Result<(), Reason> {
    let [is_put, is_delete] = [Method::PUT, Method::DELETE].map(|method| method == exchange.method());
    let is_done = |it: &NodeResponse| it.status().is_success() || (is_delete && is_absent(it.status()));
    if !is_done(response) {
        return Ok(());
    }
    for _ in 0..SERVERS_MAX {
        if target.position > 0 && !is_delete {
            exchange.routed.pool.owner_history().record_failure();
        }
        let replaces = is_put && exchange.if_none_match().is_none();
        let again = if replaces { delete_replaced_value(core, exchange, &target).await } else { None };
        // This comes second: a server that has got the key back meanwhile may have deleted the new value.
        target = match if is_put || is_delete { new_owner(exchange, &target)?.or(again) } else { None } {
            Some(owner) if exchange.request_body.replayable() => owner,
            Some(_) => break,
            None => return Ok(()),
        };
        exchange.routed.progress.has_waited = true;
        let repeated = ask(core, exchange, &target, Purpose::Copy, exchange.routed.deadline()).await;
        let repeated = repeated.flatten().ok().filter(is_done).ok_or(Reason::OutcomeUnknown)?;
        if repeated.status().is_success() {
            *response = repeated;
        }
    }
    Err(Reason::OutcomeUnknown)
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
    let until = Instant::now() + WAIT_MAX.min(exchange.routed.time_left());
    let others = servers(core, exchange, Holders::Likely, &owner.node.id);
    // A store that hands its keys over may have moved the value to the owner meanwhile.
    let again = (!others.is_empty()).then_some(owner);
    for target in others.iter().chain(again) {
        if !exchange.request_body.replayable() || Instant::now() >= until {
            break;
        }
        match ask(core, exchange, target, Purpose::Copy, until).await.flatten() {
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

/// Deletes the values that a `PUT` has replaced at the key's earlier owners. An owner ahead of `owner` is only read,
/// because a concurrent `PUT` there deletes the value at `owner`. Returns the server that must get the `PUT` again.
async fn delete_replaced_value(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    owner: &AttemptTarget,
) -> Option<AttemptTarget> {
    let [deletion, read] = [Method::DELETE, Method::GET].map(|method| exchange.derived_request(method));
    for target in servers(core, exchange, Holders::Known, &owner.node.id) {
        // The list may have changed during the last `DELETE`, and the new value may be at this server now.
        if !matches!(new_owner(exchange, owner), Ok(None)) {
            break;
        }
        let is_ahead = target.position < owner.position;
        let purpose = Purpose::Derived(if is_ahead { &read } else { &deletion });
        let failure = match ask(core, exchange, &target, purpose, Instant::now() + WAIT_MAX).await.flatten() {
            Ok(response) if response.status().is_success() && is_ahead => return Some(target),
            Ok(response) if response.status().is_success() => {
                count(core, FormerOwner::Removed);
                match exchange.routed.pool.with_map_and_health(|_, stamp, _| stamp == target.map_stamp) {
                    true => continue,
                    // That server may have owned the key meanwhile, and have had its only value.
                    false => return Some(owner.clone()),
                }
            }
            Ok(response) if is_absent(response.status()) => continue,
            Ok(response) => response.status().to_string(),
            Err(reason) => reason.to_string(),
        };
        count(core, FormerOwner::Failed);
        tracing::warn!(
            node = %target.node.pool.name(),
            failure,
            "cannot delete a replaced value at a key's earlier owner: it will be served again if that backend gets the \
             key back"
        );
    }
    None
}

/// Sends a request to one server, and to no other. The inner error says why the server is unreachable, which counts like
/// a failed health check. The outer error is any other failure.
async fn ask(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    target: &AttemptTarget,
    purpose: Purpose<'_>,
    until: Instant,
) -> Result<Result<NodeResponse, Reason>, Reason> {
    let (request, now, mut response) = (&mut exchange.routed, Instant::now(), None);
    if matches!(purpose, Purpose::Copy) {
        request.begin_attempt(target);
    }
    // Each server has its own time and resends. None of these requests is a retry.
    let kept = (request.attempt_limit, request.retries, request.progress.repeat_cause.take());
    (request.progress.attempt_started, request.attempt_limit) = (now, until - now);
    (request.retries, request.resends) = (0, 0);
    debug_log::wait_for(exchange.facts.id(), "misses");
    let (outcome, is_connection_fault) = loop {
        let method = if let Purpose::Derived(request) = purpose { Some(&request.parts.method) } else { None };
        trace::begin_attempt(exchange, &target.node, method);
        let outcome = send(core, exchange, target, purpose, &mut response).await;
        trace::end_attempt(&mut exchange.facts, outcome, &response);
        let facts =
            exchange.routed.retry_facts(&core.dispatcher, Some(target), exchange.request_body.replayable());
        let Step::Resend(pause) = next_step(outcome, &RetryFacts { is_idempotent: true, ..facts }) else {
            break (outcome, facts.is_connection_fault);
        };
        debug_log::step(exchange.facts.id(), Some(outcome), Step::Resend(pause));
        exchange.routed.begin_resend(outcome);
        tokio::time::sleep(pause).await;
    };
    let request = &mut exchange.routed;
    ((request.attempt_limit, request.retries, request.progress.repeat_cause), request.resends) = (kept, 0);
    match outcome {
        NotSent(reason) if !is_connection_fault => Ok(Err(reason)),
        NotSent(reason) | Lost(reason) | RequestBody(reason) => Err(reason),
        _ => response.map(Ok).ok_or(Reason::UpstreamTimeout),
    }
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
            let node =
                pool.nodes.at(index).filter(|it| needs_all || !it.is_ejected(core.dispatcher.now()))?;
            Some(AttemptTarget {
                node,
                position: owners().position(|it| it.id == *id).map_or(u8::MAX, |at| at as u8),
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
