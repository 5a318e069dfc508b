//! A backend may go on with a request that the proxy has given up. The request then keeps its place in a `queue`, and a
//! write keeps its row from moving.
//!
//! A backend that has the whole request is not told, because many close the connection and work on. An incomplete
//! request keeps nothing: its connection is reset, because some backends take an orderly end for the end of the body.

use std::pin::pin;

use ringway_http::upstream::{UpstreamCall, UpstreamCallError, UpstreamResponseHead};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use crate::attempts::forward::AttemptState;
use crate::routing::table::keep_open;

/// [`UpstreamCall::head`] for such a request. Returns the call with its result.
///
/// If this future is dropped, a task waits for the backend.
pub(crate) async fn watched_head(
    call: UpstreamCall,
    attempt: &AttemptState<'_>,
) -> Result<(UpstreamCall, Result<UpstreamResponseHead, UpstreamCallError>), UpstreamCallError> {
    let mut watched = WatchedCall { call: None, attempt };
    let head = watched.call.insert(call).head(&attempt.sent).await;
    watched.call.take().map(|call| (call, head)).ok_or(UpstreamCallError::NoResponse)
}

/// A request on its connection, until it has a result.
struct WatchedCall<'a> {
    call: Option<UpstreamCall>,
    attempt: &'a AttemptState<'a>,
}

impl Drop for WatchedCall<'_> {
    fn drop(&mut self) {
        let AttemptState { placed, open_write, .. } = self.attempt;
        let Some(call) = self.call.take().filter(UpstreamCall::is_sent) else { return };
        // A backend that has lost the request must not keep the place for good.
        let until = placed.map_or_else(Instant::now, |it| it.progress.attempt_started + it.limits.attempt);
        let place = placed.filter(|_| Instant::now() < until).and_then(|request| request.place.take());
        if let Some(open) = open_write {
            keep_open(open, async move {
                let mut answer = pin!(call.wait_for_answer());
                if timeout_at(until, answer.as_mut()).await.is_err() {
                    drop(place);
                    answer.await;
                }
            });
        } else if place.is_some() && Handle::try_current().is_ok() {
            tokio::task::spawn_local(async move {
                let _ = timeout_at(until, call.wait_for_answer()).await;
                drop(place);
            });
        }
    }
}
