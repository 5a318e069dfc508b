//! A response that precedes the end of its request's body.

use std::future::poll_fn;

use http::Response;
use ringway_net::edge::Transport;
use tokio::time::{Instant, timeout, timeout_at};

use super::request::Http1RequestFacts;
use super::send;
use super::wire::Http1Wire;
use crate::body::{Body, UnparsedHead, UploadContinues};
use crate::counters::ConnectionEnd;
use crate::edge::connection::ConnectionContext;
use crate::edge::request::{LEFTOVER_BYTES_MAX, LEFTOVER_TIME};

/// [`send`] for such a response. Returns when the request has ended, too.
pub(super) async fn send_early<T: Transport, S>(
    wire: &Http1Wire<T>,
    response: &mut Response<Body>,
    facts: &Http1RequestFacts,
    worker: &ConnectionContext<S>,
) -> Result<bool, ConnectionEnd> {
    if let Some(UnparsedHead::Answer(opening)) = response.body_mut().unparsed_head_mut() {
        // The client may take long to send the rest of its body. Meanwhile the response must not hold a pooled buffer.
        opening.shrink();
    }
    // A client that was not asked for its body may omit it. The beginning of its next request would then be unknown.
    let may_omit_body = wire.withhold_continue();
    let may_persist = facts.persists && !may_omit_body;
    if response.extensions().get::<UploadContinues>().is_none() {
        let persists = may_persist && discard_upload(wire).await;
        return send(wire, response, facts, persists, worker).await;
    }

    // After an error, `Connection: close` saves the client a long upload.
    let is_success = response.status().is_success();
    let is_wanted = is_success || wire.upload_is_small(LEFTOVER_BYTES_MAX);
    let persists = send(wire, response, facts, may_persist && is_wanted, worker).await?;
    wire.clock.request_begun();
    // A client that closes with an unread `close_notify` resets its connection, and loses the bytes that it has not sent.
    if !persists && !is_success {
        poll_fn(|cx| wire.poll_shutdown(cx)).await.map_err(|_| ConnectionEnd::Broken)?;
    }
    poll_fn(|cx| wire.poll_body_released(cx)).await;
    let persists = persists && discard_promised_upload(wire).await;
    wire.clock.response_sent(Instant::now());
    Ok(persists)
}

/// Reads and drops a small rest of an unwanted body, so that the connection can carry the next request.
///
/// `false` when a part of the body stays unread. The connection must then close after the response.
async fn discard_upload<T: Transport>(wire: &Http1Wire<T>) -> bool {
    if wire.upload_is_over() {
        return true;
    }
    if wire.is_body_held() || !wire.upload_is_small(LEFTOVER_BYTES_MAX) {
        return false;
    }
    timeout(LEFTOVER_TIME, poll_fn(|cx| wire.poll_drop_upload(cx))).await.unwrap_or(false)
}

/// Reads and drops a rest of any size that the backend has not taken. The client was told that it keeps its connection, so
/// its next request follows the body. `false` when the body fails or pauses for too long.
async fn discard_promised_upload<T: Transport>(wire: &Http1Wire<T>) -> bool {
    let began = Instant::now();
    let pause_end = || wire.clock.active_at().unwrap_or(began) + wire.policy.pause_max;
    loop {
        match timeout_at(pause_end(), poll_fn(|cx| wire.poll_drop_upload(cx))).await {
            Ok(is_complete) => return is_complete,
            Err(_) if pause_end() <= Instant::now() => return false,
            Err(_) => {}
        }
    }
}
