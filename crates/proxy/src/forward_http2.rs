//! One attempt at a backend of HTTP/2.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use http::Response;
use ringway_dispatch::Node;
use ringway_http::body::Body;
use ringway_http::clock;
use ringway_http::held;
use ringway_http::upstream::{
    ConnectError, Http2Call, Http2Head, StreamError, StreamLease, UpstreamBody, UpstreamPools,
    UpstreamResponseError,
};
use ringway_route::Reason;
use tokio::time::{sleep, timeout_at};

use crate::forward::{AttemptState, ForwardOutcome};
use crate::grpc;
use crate::headers::AttemptRequest;
use crate::table::{OpenRequest, keep_open_until_end};

/// The pause before each copy of a request. A copy follows only if the backend has not processed the one before. So it is no
/// retry, and goes to the same backend.
const PAUSES: [Duration; 4] =
    [Duration::ZERO, Duration::ZERO, Duration::from_millis(5), Duration::from_millis(50)];

/// [`forward`](crate::forward::forward) over HTTP/2. Dropping the future resets the stream.
pub(crate) async fn forward_http2(
    connections: &Rc<UpstreamPools>,
    node: &Node,
    request: AttemptRequest<'_>,
    attempt: &AttemptState<'_>,
) -> Result<Response<UpstreamBody>, ForwardOutcome> {
    let sending = std::pin::pin!(send_until_processed(connections, node, &request, attempt));
    match attempt.deadline {
        Some(deadline) => {
            timeout_at(deadline.at, sending).await.unwrap_or(Err(ForwardOutcome::Blameless(Reason::Deadline)))
        }
        None => sending.await,
    }
}

async fn send_until_processed(
    connections: &Rc<UpstreamPools>,
    node: &Node,
    request: &AttemptRequest<'_>,
    attempt: &AttemptState<'_>,
) -> Result<Response<UpstreamBody>, ForwardOutcome> {
    for (retries, pause) in PAUSES.into_iter().enumerate() {
        let Some(body) = request.body.restart() else { break };
        if !pause.is_zero() {
            sleep(pause).await;
        }
        if retries > 0 && !request.parts.method.is_safe() {
            held::before_retry().await;
        }
        let lease = StreamLease::new(
            connections,
            &node.pool,
            attempt.pool.limits.total,
            attempt.deadline.map(|it| it.at),
        )
        .await;
        let lease = lease.map_err(|error| not_connected(attempt, error))?;
        let call =
            Http2Call::new(lease, head(request, node, attempt).map_err(ForwardOutcome::RequestBody)?, body);
        let mut waiting = WaitingCall { call: Some(call), open_write: attempt.open_write };
        attempt.sent.set(true);
        match poll_fn(|cx| Http2Call::poll_response(&mut waiting.call, cx)).await {
            Err(StreamError::Unprocessed) => attempt.sent.set(false),
            result => return result.map_err(|error| no_response(attempt, error)),
        }
        if attempt.pool.has_withdrawn(node) {
            return Err(ForwardOutcome::NotSent(Reason::NoLiveOwner));
        }
    }
    Err(no_response(attempt, StreamError::Unprocessed))
}

/// The head of a request, with the time that its deadline leaves.
fn head(request: &AttemptRequest<'_>, node: &Node, attempt: &AttemptState<'_>) -> Result<Http2Head, Reason> {
    let left = attempt.deadline.map(|it| it.timeout_at(clock::now()).ok_or(Reason::Deadline)).transpose()?;
    let timeout = match attempt.open_write {
        // The backend's library would end the stream while its handler still writes, and a move would go ahead.
        Some(_) => Some((grpc::TIMEOUT, None)),
        None => left.map(|left| (grpc::TIMEOUT, Some(left))),
    };
    request.http2_head(&node.pool, timeout).ok_or(Reason::Internal)
}

#[cold]
fn not_connected(attempt: &AttemptState<'_>, error: ConnectError) -> ForwardOutcome {
    match error {
        ConnectError::NotHttp2 => {
            attempt.response_fault.set(Some(UpstreamResponseError::NotHttp2));
            ForwardOutcome::NotSent(Reason::UpstreamProtocol)
        }
        // The limit is this proxy's own, so the key stays at its backend.
        ConnectError::Other(Reason::Overloaded) => ForwardOutcome::RequestBody(Reason::Overloaded),
        ConnectError::Other(reason) => ForwardOutcome::NotSent(reason),
    }
}

#[cold]
fn no_response(attempt: &AttemptState<'_>, error: StreamError) -> ForwardOutcome {
    attempt.open_write.inspect(|open| keep_open_until_end(open, std::future::ready(Err(error))));
    match error {
        StreamError::RequestBody => {
            ForwardOutcome::RequestBody(attempt.request_body.failure().unwrap_or(Reason::RequestBody))
        }
        StreamError::ConnectionLost { is_first: true, .. } => ForwardOutcome::Lost(Reason::UpstreamReset),
        StreamError::ConnectionLost { is_first: false, .. } => {
            ForwardOutcome::Blameless(Reason::UpstreamReset)
        }
        StreamError::Reset(_) if attempt.deadline.is_some_and(|deadline| deadline.is_due(clock::now())) => {
            ForwardOutcome::Blameless(Reason::Deadline)
        }
        StreamError::Unprocessed | StreamError::Reset(_) => {
            attempt.response_fault.set(Some(UpstreamResponseError::Stream(error)));
            ForwardOutcome::Blameless(Reason::UpstreamProtocol)
        }
    }
}

/// A request without a response. A write for a key that can move is not cancelled: a move must wait until it has ended.
struct WaitingCall<'a> {
    call: Option<Http2Call>,
    open_write: Option<&'a OpenRequest>,
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        let mut call = self.call.take().filter(Http2Call::is_request_sent);
        if let Some(open) = self.open_write.filter(|_| call.is_some()) {
            keep_open_until_end(
                open,
                poll_fn(move |cx| {
                    Http2Call::poll_response(&mut call, cx).map_ok(|it| Body::upstream(it.into_body()))
                }),
            );
        }
    }
}
