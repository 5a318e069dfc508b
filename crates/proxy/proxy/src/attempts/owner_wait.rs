//! Holding a request until its key's owner is back, in a pool without failover.
//!
//! The request makes no attempts meanwhile. Health checks and the redials of the connection pool show the return.

use std::rc::Rc;

use ringway_choice::{Reason, hold};
use ringway_dispatch::hold::{HeldRequest, PartitionView, wait_for_change};
use ringway_dispatch::{Dispatcher, Node};
use tokio::time::Instant;

use crate::request::RoutedRequest;

/// Holds a request whose buffered body has this many `bytes`, until another attempt is worthwhile.
///
/// *Errors*: [`Reason::OwnerDown`] when the time is up, [`Reason::HoldFull`], and [`Reason::Deadline`] for a deadline that
/// the client has set.
#[cold]
pub(crate) async fn await_owner(
    dispatcher: &Dispatcher,
    request: &mut RoutedRequest<'_>,
    bytes: usize,
) -> Result<(), Reason> {
    let pool = request.pool;
    let partition = request.partition;
    loop {
        let owner = owner_of(request).ok_or(Reason::OwnerDown)?;
        request.progress.node = Some(Rc::clone(&owner));
        let now = dispatcher.now();
        let patience = owner.shared.change(|health| health.await_return(now, dispatcher.hold.time));
        if patience.is_zero() {
            return Err(Reason::OwnerDown);
        }
        let deadline = request.deadline();
        let held = match request.held.take() {
            Some(held) => held,
            None => HeldRequest::enter(dispatcher, pool.hold_share(partition), bytes)?,
        };
        let held = request.held.insert(held);
        request.progress.held_since = Some(held.since);
        let until = held.until.min(deadline).min(Instant::now() + patience);
        let pause = hold::backoff(held.pauses, dispatcher.random_word());
        held.pauses += 1;

        let view = || pool.with_map(|map| PartitionView::of(map, partition));
        wait_for_change(pool.map_changes.clone(), view, Some(owner.pool.recovered()), pause, until).await;
        if request.client_deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(Reason::Deadline);
        }
        if until <= Instant::now() {
            return Err(Reason::OwnerDown);
        }
        if is_owner_available(request) {
            return Ok(());
        }
    }
}

fn owner_of(request: &RoutedRequest<'_>) -> Option<Rc<Node>> {
    let pool = request.pool;
    pool.with_map(|map| pool.nodes.at(map.owners(request.partition).primary()?))
}

/// Whether the owner counts as alive, and takes connections. The question keeps the redials going.
fn is_owner_available(request: &RoutedRequest<'_>) -> bool {
    let is_alive = request.pool.with_map_and_health(|map, _, health| {
        map.owners(request.partition).primary().is_some_and(|owner| health.admits(map, owner))
    });
    is_alive && owner_of(request).is_some_and(|owner| owner.pool.outage().is_none())
}
