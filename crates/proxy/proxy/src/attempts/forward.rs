//! One copy of a request on one connection. Only [`send`](crate::attempts::send::send) calls this.

use std::cell::Cell;
use std::time::Duration;

use http::{Response, StatusCode};
use ringway_choice::Reason;
use ringway_choice::multiplexing::Lane;
use ringway_dispatch::{AdmittedAttempt, Dispatcher, Node, Pool};
use ringway_http::body::replayable::ReplayableBody;
use ringway_http::out_of_line;
use ringway_http::upstream::{
    Fallback, OutstandingGuard, PreparedRequest, Resend, UpstreamBody, UpstreamCall, UpstreamCallError,
    UpstreamResponseError,
};

use crate::attempts::claim::Claim;
use crate::attempts::forward_http2::forward_http2;
use crate::attempts::forward_multiplexed::{forward_multiplexed, lease_stream};
use crate::attempts::given_up::watched_head;
use crate::attempts::headers::AttemptRequest;
use crate::attempts::outcome::{AttemptFailure, NodeRefusal};
use crate::grpc::Deadline;
use crate::request::RoutedRequest;
use crate::routing::table::OpenRequest;
use crate::screening::headers::{RINGWAY_CLAIM, RINGWAY_OUTCOME};

/// Largest body of a node's refusal that is read to its end, so that its connection can be reused.
const REFUSAL_BODY_BYTES_MAX: u64 = 4_096;
/// How long reading such a body may delay the next attempt. Most bodies arrive with their head, and a new connection
/// costs less than a longer wait.
const REFUSAL_BODY_TIME: Duration = Duration::from_millis(50);

/// Recognises a refusal by the head of the response. Only nodes of `claimed` ownership keep to the whole node contract.
/// From other nodes only a 421 is a refusal, and from an ordinary backend not even that. The callers judge all other
/// responses.
///
/// | response | refusal |
/// |---|---|
/// | 421, with `Ringway-Claim` if the node knows the claim | [`NodeRefusal::Misdirected`] |
/// | 425 | [`NodeRefusal::Behind`] |
/// | 503 with `Ringway-Outcome: unknown` | [`NodeRefusal::Unknown`] |
/// | 503 with `Ringway-Outcome: busy`, from a replica that forwards a held request | [`NodeRefusal::Misdirected`] |
/// | 409 with `Ringway-Outcome: forgotten` | [`NodeRefusal::Forgotten`] |
#[inline]
fn refusal_of(
    response: &Response<UpstreamBody>,
    AttemptState { pool, claimed, is_through_replica, .. }: &AttemptState<'_>,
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
        StatusCode::SERVICE_UNAVAILABLE if *is_through_replica && outcome() == b"busy" => {
            Some(NodeRefusal::Misdirected(None))
        }
        StatusCode::CONFLICT if claimed && outcome() == b"forgotten" => Some(NodeRefusal::Forgotten),
        _ => None,
    }
}

/// What an attempt needs to know about its request and its node. Through the cells the attempt reports to its caller,
/// even if the caller drops the attempt before it ends.
pub(crate) struct AttemptState<'a> {
    pub(crate) dispatcher: &'a Dispatcher,
    pub(crate) node: &'a Node,
    pub(crate) request_body: &'a ReplayableBody,
    /// The node keeps to the contract of `claimed` ownership.
    pub(crate) claimed: bool,
    /// The attempt only tells a replica that the request waits. The primary may have room although that replica is busy.
    pub(crate) is_through_replica: bool,
    /// The pool of the node.
    pub(crate) pool: &'a Pool,
    /// The request, if it has a place in the queue of this node.
    pub(crate) placed: Option<&'a RoutedRequest<'a>>,
    /// The client's own deadline.
    pub(crate) deadline: Option<&'a Deadline>,
    /// The fallback, and the time that the attempt has left. Asked if the pool has no connection at hand.
    pub(crate) wait_terms: &'a dyn Fn() -> (Fallback, Duration),
    /// Whether the request may take a connection that its backend may be about to close.
    pub(crate) resend: Resend,
    /// The shared connection that the request takes, if that has room.
    pub(crate) lane: Option<Lane>,
    /// `None` if admission does not apply.
    pub(crate) admitted: Option<&'a AdmittedAttempt<'a>>,
    /// At least a part of the request was, or may have been, sent.
    pub(crate) sent: Cell<bool>,
    /// What was wrong with the node's response.
    pub(crate) response_fault: &'a Cell<Option<UpstreamResponseError>>,
    /// The request is a write for a key that can be moved.
    pub(crate) open_write: Option<&'a OpenRequest>,
}

/// Sends a request to a node and waits for the head of its response. `response_slot` is filled exactly on success.
///
/// Dropping the future cancels the request by closing its connection, or by resetting its stream.
#[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice, as passed and as used")]
pub(crate) fn forward(
    outstanding: OutstandingGuard,
    attempt_request: AttemptRequest<'_>,
    attempt: &AttemptState<'_>,
    response_slot: &mut Option<Response<UpstreamBody>>,
) -> impl Future<Output = Result<(), AttemptFailure>> {
    async move {
        if attempt.node.pool.is_multiplexed() {
            *response_slot = Some(out_of_line(forward_http2(attempt_request, attempt)).await?);
            return Ok(());
        }
        let _permit = match attempt.admitted.and_then(|it| Some(it.window?.try_acquire().or(Err(it)))) {
            Some(Ok(permit)) => Some(permit),
            Some(Err(admitted)) => {
                out_of_line(admitted.wait_for_permit()).await.map_err(AttemptFailure::RequestFailed)?
            }
            None => None,
        };
        if let Some(lease) = attempt.lane.and_then(|lane| lease_stream(attempt, lane)) {
            let response = out_of_line(forward_multiplexed(lease, attempt_request, attempt)).await?;
            if let Some(refusal) = refusal_of(&response, attempt) {
                return Err(AttemptFailure::Refused { status: response.status().into(), refusal });
            }
            *response_slot = Some(response);
            return Ok(());
        }
        let wait = |(fallback, time_left)| {
            attempt.dispatcher.connections.lease(&attempt.node.pool, fallback, time_left, attempt.resend)
        };
        let lease = match attempt.dispatcher.connections.pooled(&attempt.node.pool, attempt.resend) {
            Some(lease) => lease,
            None => out_of_line(wait((attempt.wait_terms)())).await.map_err(AttemptFailure::NotSent)?,
        };
        let is_reused = lease.reused;
        // Prepared after the lease, so a request that waits takes no buffer and reads nothing from its client.
        let failure = move |error| classify_failure(attempt, is_reused, error);
        let mut call = UpstreamCall::new(lease, PreparedRequest::new(attempt_request).map_err(failure)?);
        let head;
        if attempt.open_write.is_some() || attempt.placed.is_some() {
            (call, head) = out_of_line(watched_head(call, attempt)).await.map_err(failure)?;
        } else {
            head = call.head(&attempt.sent).await;
        }
        let response =
            call.begin_response(head.map_err(failure)?, outstanding, response_slot).map_err(failure)?;
        let Some(refusal) = refusal_of(response, attempt) else { return Ok(()) };
        let status = response.status().into();
        if let Some(response) = response_slot.take() {
            out_of_line(drain_refusal(response, attempt.request_body)).await;
        }
        Err(AttemptFailure::Refused { status, refusal })
    }
}

#[cold]
fn classify_failure(attempt: &AttemptState<'_>, is_reused: bool, error: UpstreamCallError) -> AttemptFailure {
    use UpstreamCallError as Error;
    let node = attempt.node;
    let reason = match (&error, attempt.request_body.failure()) {
        (Error::NotSent, _) if !is_reused => return AttemptFailure::NotSent(Reason::UpstreamReset),
        (Error::ClientCertificateRefused, _) => return AttemptFailure::NotSent(node.pool.refused_client()),
        (Error::RequestHead, _) => return AttemptFailure::RequestFailed(Reason::Internal),
        (_, Some(reason)) => return AttemptFailure::RequestFailed(reason),
        (Error::RequestBody, None) => return AttemptFailure::RequestFailed(Reason::RequestBody),
        (Error::NotSent | Error::NoResponse | Error::IncompleteHead, None) => Reason::UpstreamReset,
        (Error::Protocol(error), None) => {
            attempt.response_fault.set(Some(*error));
            node.pool.note_failure(error.failure_detail())
        }
    };
    node.pool.close_idle();
    // The node has most likely closed the connection before it saw the request, or has sent more than its last response.
    let is_stale = matches!(
        error,
        Error::NotSent | Error::NoResponse | Error::Protocol(UpstreamResponseError::Beginning)
    );
    if is_reused && is_stale { AttemptFailure::ConnectionFault(reason) } else { AttemptFailure::Lost(reason) }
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
