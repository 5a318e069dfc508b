//! Holding a request until its partition can be served.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ringway_choice::{Reason, hold, verdict};
use ringway_dispatch::hold::{HeldRequest, PartitionView, WakeReason, wait_for_change};
use ringway_dispatch::{Dispatcher, Node, Pool};
use ringway_topology::{Health, Ownership, Partition};
use tokio::time::Instant;

use crate::attempts::choose::AttemptTarget;
use crate::request::RoutedRequest;
use crate::request::retry_facts::is_target_outdated;

/// Holds the request until another attempt is worthwhile.
///
/// *Errors*: the reason for the client, if the request cannot be held, or its hold or its deadline expires.
#[cold]
pub(crate) async fn hold_request(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    bytes: usize,
    target: Option<&AttemptTarget>,
    cause: Reason,
) -> Result<(), Reason> {
    let pool = request.pool;
    pool.source.want_map();
    let held = match request.held.take() {
        Some(held) => held,
        // The router that sent the request holds it.
        None if dispatcher.hold.time.is_zero() || request.progress.is_forwarded => return Err(cause),
        None => HeldRequest::enter(dispatcher, pool.hold_share(request.partition), bytes)?,
    };
    let held = request.held.insert(held);
    request.progress.held_since = Some(held.since);
    let claimed = pool.with_map(|map| map.settings().ownership == Ownership::Claimed);
    // The last attempts decide the error, so the end of a hold has the usual pauses.
    let has_time = Instant::now() + hold::FAILOVER_PAUSE_MAX * 2 < held.until;
    let has_asked_replica = claimed && target.is_some_and(|target| target.is_detour);
    let lost_primary =
        if has_asked_replica && has_time { refusing_primary(pool, request.partition) } else { None };
    let pause = match cause {
        _ if lost_primary.is_some() => hold::failover_pause(dispatcher.random_word()),
        Reason::Misdirected if !claimed => {
            verdict::misdirected_pause(request.misdirected_count, dispatcher.random_word())
        }
        _ => hold::backoff(held.pauses, dispatcher.random_word()),
    };
    held.pauses += 1;
    let until = held.until;
    let partition = request.partition;
    // After a hold, newer claims are counted from 0 again.
    if claimed {
        request.misdirected_count = 0;
    }

    if target.is_some_and(|target| is_target_outdated(request, target)) {
        return Ok(());
    }
    let view = || pool.with_map(|map| PartitionView::of(map, partition));
    let awaited = lost_primary.as_ref().or(target.map(|target| &target.node));
    let recovery_notify = awaited.map(|node| node.pool.recovered());
    let map_changes = pool.map_changes.clone();
    let wake_reason =
        wait_for_change(map_changes, view, recovery_notify, pause, until.min(request.deadline())).await;
    match wake_reason {
        WakeReason::Changed | WakeReason::Recovered | WakeReason::Paused => Ok(()),
        WakeReason::Expired if request.deadline() < until => Err(Reason::Deadline),
        WakeReason::Expired => {
            let owner = target.and_then(|target| pool.health_of(&target.node)).unwrap_or(Health::Unknown);
            Err(hold::expired_hold_reason(cause, owner, claimed))
        }
    }
}

/// The primary of a partition, if it takes no connections.
fn refusing_primary(pool: &Pool, partition: Partition) -> Option<Rc<Node>> {
    let primary = pool.with_map(|map| pool.nodes.at(map.owners(partition).primary()?))?;
    primary.pool.outage().is_some().then_some(primary)
}

/// Whether the request comes from a hold, and has not had its turn. A request that a node of the store has made wait
/// finds the end of its hold by attempts, which have their own pauses. A queue sets the pace itself.
#[inline]
pub(crate) fn needs_turn(request: &RoutedRequest<'_>) -> bool {
    request.progress.held_since.is_some()
        && request.release.is_none()
        && !request.pool.has_queue
        && (request.pool.is_plain || request.held.is_none())
}

/// Waits until the server may get the request. The owner must be chosen again afterwards.
#[cold]
pub(crate) async fn wait_for_turn(request: &mut RoutedRequest<'_>, server: SocketAddr) {
    let held = request.progress.held_since.map_or(Duration::ZERO, |since| since.elapsed());
    let release = request.pool.wait_for_turn(server, held, request.deadline()).await;
    request.release = Some(Box::new(release));
}
