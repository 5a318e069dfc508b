//! One attempt at one node: the only await on an upstream.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use http::{Response, StatusCode};
use ringway_dispatch::{Node, NodeRefusal, Pool};
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::out_of_line;
use ringway_http::upstream::{
    OutstandingGuard, PreparedRequest, UpstreamBody, UpstreamCall, UpstreamCallError, UpstreamPools,
    UpstreamResponseError,
};
use ringway_route::Reason;

use crate::claim::Claim;
use crate::forward_http2::forward_http2;
use crate::grpc::Deadline;
use crate::headers::{AttemptRequest, RINGWAY_CLAIM, RINGWAY_OUTCOME};
use crate::table::{OpenRequest, watched_head};

/// Largest body of a node's refusal that is read to its end, so that its connection can be reused.
const REFUSAL_BODY_BYTES_MAX: u64 = 4_096;
/// How long reading such a body may delay the next attempt. Most bodies arrive with their head, and a new connection
/// costs less than a longer wait.
const REFUSAL_BODY_TIME: Duration = Duration::from_millis(50);

/// The result of an attempt.
pub(crate) enum ForwardOutcome {
    /// The node sent a response for the client.
    Answered,
    /// The node sent a response for the router. The client never sees it.
    Refused(StatusCode, NodeRefusal),
    /// The request provably did not reach the node.
    NotSent(Reason),
    /// The request may have been processed, and its response is lost.
    Lost(Reason),
    /// [`AttemptFailure::Blameless`](ringway_dispatch::AttemptFailure::Blameless).
    Blameless(Reason),
    /// As `Lost`, on a reused connection that had ended or held the rest of an earlier response. Most likely the node
    /// closed the connection before it saw the request.
    Stale(Reason),
    /// The client's body broke off or paused for too long, or the request's head must not be sent.
    RequestBody(Reason),
}

/// Recognises a refusal by the head of the response. Only nodes of `claimed` ownership keep to the whole node contract.
/// From other nodes only a 421 is a refusal, and from an ordinary backend not even that. All other responses go to the
/// client.
///
/// | response | refusal |
/// |---|---|
/// | 421, with `Ringway-Claim` if the node knows the claim | [`NodeRefusal::Misdirected`] |
/// | 425 | [`NodeRefusal::Behind`] |
/// | 503 with `Ringway-Outcome: unknown` | [`NodeRefusal::Unknown`] |
/// | 409 with `Ringway-Outcome: forgotten` | [`NodeRefusal::Forgotten`] |
#[inline]
fn refusal_of(
    response: &Response<UpstreamBody>,
    AttemptState { pool, claimed, .. }: &AttemptState<'_>,
) -> Option<NodeRefusal> {
    let claimed = *claimed;
    let outcome = || response.headers().get(RINGWAY_OUTCOME).map_or(&b""[..], |value| value.as_bytes());
    match response.status() {
        StatusCode::MISDIRECTED_REQUEST if !pool.is_plain => {
            let claim = response.headers().get(RINGWAY_CLAIM).and_then(Claim::parse);
            Some(NodeRefusal::Misdirected(claim.map(Into::into)))
        }
        StatusCode::TOO_EARLY if claimed => Some(NodeRefusal::Behind),
        StatusCode::SERVICE_UNAVAILABLE if claimed && outcome() == b"unknown" => Some(NodeRefusal::Unknown),
        StatusCode::CONFLICT if claimed && outcome() == b"forgotten" => Some(NodeRefusal::Forgotten),
        _ => None,
    }
}

/// What an attempt needs to know about its request and its node. Through the cells the attempt reports to its caller,
/// even if the caller drops the attempt before it ends.
pub(crate) struct AttemptState<'a> {
    /// The request's body.
    pub(crate) request_body: &'a ReplayableBody,
    /// The node keeps to the contract of `claimed` ownership.
    pub(crate) claimed: bool,
    /// The pool of the node.
    pub(crate) pool: &'a Pool,
    /// The client's own deadline.
    pub(crate) deadline: Option<&'a Deadline>,
    /// At least a part of the request was, or may have been, sent.
    pub(crate) sent: &'a Cell<bool>,
    /// What was wrong with the node's response.
    pub(crate) response_fault: &'a Cell<Option<UpstreamResponseError>>,
    /// The request is a write for a key that can be moved.
    pub(crate) open_write: Option<&'a OpenRequest>,
}

/// Sends a request to a node and waits for the head of its response. `response_slot` is filled exactly when the result
/// is [`ForwardOutcome::Answered`].
///
/// If a pooled connection turns out to be closed before anything was sent on it, another connection replaces it. This
/// does not count as a further attempt. Dropping the future cancels the request by closing its connection, or by
/// resetting its stream.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub(crate) fn forward(
    connections: &Rc<UpstreamPools>,
    node: &Rc<Node>,
    outstanding: OutstandingGuard,
    attempt_request: AttemptRequest<'_>,
    attempt: &AttemptState<'_>,
    response_slot: &mut Option<Response<UpstreamBody>>,
) -> impl Future<Output = ForwardOutcome> {
    async move {
        if node.pool.is_multiplexed() {
            let result = out_of_line(forward_http2(connections, node, attempt_request, attempt)).await;
            return result
                .map(|response| *response_slot = Some(response))
                .err()
                .unwrap_or(ForwardOutcome::Answered);
        }
        let mut lease = match connections.lease(&node.pool).await {
            Ok(lease) => lease,
            Err(reason) => return ForwardOutcome::NotSent(reason),
        };
        // The request is prepared only after the lease. So a request that waits for a connection takes no buffer and reads
        // nothing from its client.
        let mut request = match PreparedRequest::new(attempt_request) {
            Ok(request) => request,
            Err(error) => return classify_failure(node, attempt, error),
        };
        loop {
            let reused = lease.reused;
            let mut call = UpstreamCall::new(lease, request);
            let head = match attempt.open_write {
                None => call.head(attempt.sent).await,
                Some(open) => {
                    let head;
                    (call, head) = match out_of_line(watched_head(call, open, attempt.sent)).await {
                        Ok(ended) => ended,
                        Err(error) => return classify_failure(node, attempt, error),
                    };
                    head
                }
            };
            let error = match head {
                Ok(head) => match call.begin_response(head, outstanding, response_slot) {
                    Ok(response) => {
                        let Some(refusal) = refusal_of(response, attempt) else {
                            return ForwardOutcome::Answered;
                        };
                        let status = response.status();
                        if let Some(response) = response_slot.take() {
                            out_of_line(drain_refusal(response, attempt.request_body)).await;
                        }
                        return ForwardOutcome::Refused(status, refusal);
                    }
                    Err(error) => error,
                },
                Err(UpstreamCallError::NotSent) if reused => {
                    request = call.into_request();
                    attempt.request_body.stop_waiting();
                    lease = match connections.lease(&node.pool).await {
                        Ok(lease) => lease,
                        Err(reason) => return ForwardOutcome::NotSent(reason),
                    };
                    continue;
                }
                Err(
                    error @ (UpstreamCallError::NoResponse
                    | UpstreamCallError::Protocol(UpstreamResponseError::Beginning)),
                ) if reused => {
                    return match classify_failure(node, attempt, error) {
                        ForwardOutcome::Lost(reason) => ForwardOutcome::Stale(reason),
                        outcome => outcome,
                    };
                }
                Err(error) => error,
            };
            return classify_failure(node, attempt, error);
        }
    }
}

/// The result of an attempt that failed with this error.
#[cold]
fn classify_failure(node: &Node, attempt: &AttemptState<'_>, error: UpstreamCallError) -> ForwardOutcome {
    match (error, attempt.request_body.failure()) {
        (UpstreamCallError::NotSent, _) => ForwardOutcome::NotSent(Reason::UpstreamReset),
        (UpstreamCallError::ClientCertificateRefused, _) => {
            ForwardOutcome::NotSent(node.pool.refused_client())
        }
        (UpstreamCallError::RequestHead, _) => ForwardOutcome::RequestBody(Reason::Internal),
        (_, Some(reason)) => ForwardOutcome::RequestBody(reason),
        (UpstreamCallError::RequestBody, None) => ForwardOutcome::RequestBody(Reason::RequestBody),
        (UpstreamCallError::NoResponse | UpstreamCallError::IncompleteHead, None) => {
            lost_response(node, Reason::UpstreamReset)
        }
        (UpstreamCallError::Protocol(error), None) => {
            attempt.response_fault.set(Some(error));
            lost_response(node, Reason::UpstreamProtocol)
        }
    }
}

#[cold]
fn lost_response(node: &Node, reason: Reason) -> ForwardOutcome {
    node.pool.close_idle();
    ForwardOutcome::Lost(reason)
}

/// Reads a refusal's body to its end if it is small, so that the connection can be reused.
///
/// This is done only if the client's whole body has arrived. Reading a response also continues to send the request. The
/// refusing node could then be sent more of the body than can be buffered for the next node.
#[cold]
async fn drain_refusal(response: Response<UpstreamBody>, request_body: &ReplayableBody) {
    let length = response.body().size_hint().exact();
    if request_body.has_ended() && length.is_some_and(|length| length <= REFUSAL_BODY_BYTES_MAX) {
        let mut body = response.into_body();
        let rest =
            async move { while let Some(Ok(_)) = std::future::poll_fn(|cx| body.poll_frame(cx)).await {} };
        // On a timeout the body is dropped, which closes its connection.
        let _ = tokio::time::timeout(REFUSAL_BODY_TIME, rest).await;
    }
}
