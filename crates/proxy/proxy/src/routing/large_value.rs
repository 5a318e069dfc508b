//! Reads a value above `upstream.replay_bytes` whole before it is sent, so that it can follow its partition.
//!
//! 1. The first `upstream.replay_bytes` need no reservation. So a client that only announces a value takes no memory.
//! 2. Further bytes count as they arrive, while much memory is free. So slow clients take only what they have sent.
//! 3. In the last part of the memory, an upload reserves all its remaining bytes in one step, and may wait for that.
//!    Uploads that still need memory never fill this part, so they cannot deadlock.
//!
//! A client that falls behind its [`UploadPace`] loses its memory if another upload waits.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use ringway_choice::Reason;
use ringway_choice::upload_pace::UploadPace;
use ringway_dispatch::Pool;
use ringway_topology::Ownership;
use tokio::time::{Instant, timeout};

use crate::debug_log::Wait;
use crate::exchange::Exchange;
use crate::options::KEPT_VALUE_BYTES_MAX;
use crate::router_core::RouterCore;
use crate::routing::body_memory::{BodyMemory, WAITING_STREAMS_MAX};
use crate::{debug_log, trace};

/// Longest wait for memory. The values that have the memory may be held for as long, by default.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(10);
/// Pause between two checks whether another upload needs the memory of a stalled one.
const CONTENTION_CHECK_PAUSE: Duration = Duration::from_millis(250);

/// Whether the pool is a store whose values follow their partitions.
pub(crate) fn is_replicated_store(pool: &Pool) -> bool {
    !pool.is_plain && pool.with_map(|map| map.settings().ownership == Ownership::Claimed)
}

/// Whether the body is a value to [`read`]. A forwarded value is not: the first router keeps it.
#[inline]
pub(crate) fn must_be_kept(core: &RouterCore, exchange: &Exchange<'_>) -> bool {
    exchange.method() == Method::PUT
        && is_replicated_store(exchange.routed.pool)
        && !exchange.routed.progress.is_forwarded
        && exchange.request_body.length_min() <= value_bytes_max(core) as u64
}

/// Reads the value into the request's buffer. If it turns out to be too long, its rest is streamed.
///
/// *Errors*: the reason for the client. Nothing has been sent.
pub(crate) async fn read(core: &Rc<RouterCore>, exchange: &mut Exchange<'_>) -> Result<(), Reason> {
    trace::begin_wait(exchange, Wait::Upload);
    let body = exchange.request_body.clone();
    let length_max = if body.is_open_ended() { value_bytes_max(core) } else { body.length_min() as usize };
    let unreserved_max = core.options.upstream.replay_bytes.min(length_max);
    let mut value = Vec::new();
    let mut next = body.take_data().await?;
    while let Some(data) = next.take_if(|data| value.len() + data.len() <= unreserved_max) {
        value.extend_from_slice(&data);
        next = body.take_data().await?;
    }
    if next.is_some() {
        let mut memory = BodyMemory::new(core);
        let mut started_at = Instant::now();
        let mut pace = UploadPace::default();
        while let Some(data) = next.take_if(|data| value.len() + data.len() <= length_max) {
            let length = value.len() + data.len();
            if length > memory.bytes() {
                let has_grown = memory.try_grow_to(length, growing_memory_max(core));
                if !has_grown {
                    reserve(core, exchange, &mut memory, length_max).await?;
                    // The wait is not the client's fault.
                    started_at = Instant::now();
                    pace = UploadPace::default();
                }
            }
            value.extend_from_slice(&data);
            let now = started_at.elapsed();
            pace.record(data.len(), now);
            next = next_data(core, exchange, pace.time_left(now)).await?;
        }
        value.shrink_to_fit();
        memory.shrink_to(value.len());
        body.set_reservation(Box::new(memory));
    }
    body.restore(value.into());
    if let Some(excess) = next {
        body.restore(excess);
    }
    // The node's time begins here.
    let now = Instant::now();
    exchange.routed.progress.attempt_started = now;
    exchange.routed.extend_deadline(Some(now));
    Ok(())
}

/// Grows the memory of an upload to `bytes`, in the order of arrival.
async fn reserve(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    memory: &mut BodyMemory,
    bytes: usize,
) -> Result<(), Reason> {
    let max = memory_max(core);
    if !core.body_memory.is_contended() {
        let has_grown = memory.try_grow_to(bytes, max);
        if has_grown {
            return Ok(());
        }
    }
    let place = exchange.facts.http2.then(|| core.body_memory.stream_places.try_acquire());
    if let Some(Err(_)) = place {
        let detail =
            format!("{WAITING_STREAMS_MAX} HTTP/2 uploads already wait for `upstream.body_memory_max`");
        exchange.facts.detail = Some(detail.into());
        return Err(Reason::BodyMemoryFull);
    }
    debug_log::wait_for(exchange.facts.id(), "body_memory");
    exchange.routed.progress.has_waited = true;
    let wait_max = MEMORY_WAIT_MAX.min(exchange.routed.limits.total);
    if timeout(wait_max, memory.wait_for(bytes, max)).await.is_err() {
        let detail =
            format!("the value was not sent: `upstream.body_memory_max` allows {max} bytes for all values");
        exchange.facts.detail = Some(detail.into());
        return Err(Reason::BodyMemoryFull);
    }
    Ok(())
}

/// The client's next data. After `patience`, the client is given up as soon as another upload waits for memory.
async fn next_data(
    core: &RouterCore,
    exchange: &mut Exchange<'_>,
    mut patience: Duration,
) -> Result<Option<Bytes>, Reason> {
    loop {
        if let Ok(data) = timeout(patience, exchange.request_body.take_data()).await {
            return data;
        }
        if core.body_memory.is_contended() {
            let detail =
                "the value arrived too slowly while other uploads waited for `upstream.body_memory_max`";
            exchange.facts.detail = Some(detail.into());
            return Err(Reason::RequestTimeout);
        }
        patience = CONTENTION_CHECK_PAUSE;
    }
}

fn value_bytes_max(core: &RouterCore) -> usize {
    KEPT_VALUE_BYTES_MAX.min(memory_max(core))
}

/// Up to this sum, uploads grow as their bytes arrive. The rest has room for a whole value.
fn growing_memory_max(core: &RouterCore) -> usize {
    let max = memory_max(core);
    max - value_bytes_max(core).max(max / 4)
}

/// Values leave half of the memory to other pools, whose bodies with keys do not wait.
fn memory_max(core: &RouterCore) -> usize {
    let max = core.options.upstream.body_memory_max;
    if core.unnamed_pool().is_only { max } else { max / 2 }
}
