//! One attempt at a backend of HTTP/2.

use std::future::poll_fn;

use http::Response;
use ringway_choice::Reason;
use ringway_http::body::Body;
use ringway_http::upstream::{
    Http2Call, Http2Head, StreamError, StreamLease, UpstreamBody, UpstreamResponseError,
};
use ringway_http::{clock, out_of_line};
use tokio::time::timeout;

use crate::attempts::forward::AttemptState;
use crate::attempts::headers::AttemptRequest;
use crate::attempts::outcome::AttemptFailure;
use crate::grpc;
use crate::limits::UNLIMITED;
use crate::routing::table::{OpenRequest, keep_open_until_end};

/// [`forward`](crate::attempts::forward::forward) over HTTP/2. Dropping the future resets the stream.
pub(crate) async fn forward_http2(
    request: AttemptRequest<'_>,
    attempt: &AttemptState<'_>,
) -> Result<Response<UpstreamBody>, AttemptFailure> {
    let lease = match StreamLease::pooled(&attempt.node.pool) {
        Some(lease) => lease,
        None => out_of_line(wait_for_lease(attempt)).await?,
    };
    let head = head(&request, attempt).map_err(AttemptFailure::RequestFailed)?;
    let call = Some(Http2Call::new(lease, head, request.body));
    let mut waiting = WaitingCall { call, open_write: attempt.open_write };
    attempt.sent.set(true);
    poll_fn(|cx| Http2Call::poll_response(&mut waiting.call, cx))
        .await
        .map_err(|error| no_response(attempt, error))
}

/// A call may have no time limit, so that of the pool ends its wait.
async fn wait_for_lease(attempt: &AttemptState<'_>) -> Result<StreamLease, AttemptFailure> {
    let connections = &attempt.dispatcher.connections;
    let pool = &attempt.node.pool;
    let time =
        if attempt.deadline.is_none() || pool.is_full() { attempt.pool.limits.total } else { UNLIMITED };
    let (fallback, _) = (attempt.wait_terms)();
    let reason = match timeout(time, StreamLease::wait(connections, pool, fallback)).await {
        Ok(Ok(lease)) => return Ok(lease),
        Ok(Err(reason)) => reason,
        // The limit is this proxy's own, so the key stays at its backend.
        Err(_) if pool.is_full() => return Err(AttemptFailure::RequestFailed(Reason::Overloaded)),
        Err(_) => pool.outage().unwrap_or(Reason::UpstreamConnectTimeout),
    };
    attempt
        .response_fault
        .set((reason == Reason::UpstreamProtocol).then_some(UpstreamResponseError::NotHttp2));
    Err(AttemptFailure::NotSent(reason))
}

/// The head of a request, with the time that its deadline leaves.
fn head(request: &AttemptRequest<'_>, attempt: &AttemptState<'_>) -> Result<Http2Head, Reason> {
    let left = attempt.deadline.map(|it| it.timeout_at(clock::now()).ok_or(Reason::Deadline)).transpose()?;
    let timeout = match attempt.open_write {
        // The backend's library would end the stream while its handler still writes, and a move would go ahead.
        Some(_) => Some((grpc::TIMEOUT, None)),
        None => left.map(|left| (grpc::TIMEOUT, Some(left))),
    };
    request.http2_head(&attempt.node.pool, timeout).ok_or(Reason::Internal)
}

#[cold]
fn no_response(attempt: &AttemptState<'_>, error: StreamError) -> AttemptFailure {
    attempt.sent.set(error != StreamError::Unprocessed);
    if let Some(open) = attempt.open_write.filter(|_| attempt.sent.get()) {
        keep_open_until_end(open, std::future::ready(Err(error)));
    }
    let fault = UpstreamResponseError::Stream(error);
    attempt.response_fault.set(Some(fault));
    attempt.node.pool.note_failure(fault.failure_detail());
    match error {
        StreamError::RequestBody => {
            AttemptFailure::RequestFailed(attempt.request_body.failure().unwrap_or(Reason::RequestBody))
        }
        StreamError::ConnectionLost { is_first: true, .. } => AttemptFailure::Lost(Reason::UpstreamReset),
        StreamError::ConnectionLost { is_first: false, .. } => {
            AttemptFailure::Blameless(Reason::UpstreamReset)
        }
        StreamError::Reset(_) if attempt.deadline.is_some_and(|deadline| deadline.is_due(clock::now())) => {
            AttemptFailure::Blameless(Reason::Deadline)
        }
        StreamError::Reset(_) => AttemptFailure::Blameless(Reason::UpstreamProtocol),
        StreamError::Unprocessed => AttemptFailure::ConnectionFault(Reason::UpstreamProtocol),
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
