//! The wait of a request for a place at a backend with a `queue`.

use std::rc::Rc;
use std::time::Duration;

use ringway_choice::Reason;
use ringway_dispatch::queue::{self, Arrival, Turn, Waiter};
use ringway_dispatch::{Dispatcher, Node};
use tokio::time::Instant;

use crate::request::{RequestProgress, RoutedRequest};

/// Adds a wait to its request when it is dropped, so that the access log also has the wait of a client that has left.
struct TimedWait<'p> {
    progress: &'p mut RequestProgress,
    since: Instant,
}

impl Drop for TimedWait<'_> {
    fn drop(&mut self) {
        let total = &mut self.progress.queued_micros;
        *total = total.saturating_add(self.since.elapsed().as_micros().try_into().unwrap_or(u32::MAX));
    }
}

/// Takes a place at a backend, unless the request has one from its wait or from a resent copy. `false`: the backend is
/// full.
#[inline(never)]
pub(crate) fn try_open(request: &mut RoutedRequest<'_>, node: &Node) -> bool {
    let place = request.place.get_mut();
    if place.is_none() {
        *place = queue::try_open(request.pool, node);
    }
    place.is_some()
}

/// Puts a request into the line of its key. `has_new_key`: the proxy has made the key up.
#[cold]
pub(crate) fn arrive(
    dispatcher: &Dispatcher,
    request: &RoutedRequest<'_>,
    node: &Rc<Node>,
    has_new_key: bool,
) -> Arrival {
    let key = if has_new_key { None } else { request.progress.key_hash() };
    let waited = Duration::from_micros(request.progress.queued_micros.into());
    queue::arrive(dispatcher, (request.pool, node), key, (waited, request.time_left()))
}

/// [`Waiter::wait`], with its time in the request's progress.
pub(crate) async fn wait(waiter: &mut Waiter, progress: &mut RequestProgress) -> Result<Turn, Reason> {
    progress.has_waited = true;
    let timed = TimedWait { progress, since: Instant::now() };
    let turn = waiter.wait().await;
    timed.progress.attempt_started = Instant::now();
    turn
}
