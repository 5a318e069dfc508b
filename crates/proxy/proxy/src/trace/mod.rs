//! Distributed tracing: the spans of sampled requests, for an OpenTelemetry collector.
//!
//! `context` reads and writes the headers, `spans` follows a request, and [`otlp`] encodes. A finished span goes to a
//! bounded [`SpanQueue`]. The program that owns the other end of the queue sends the spans to a collector.

mod context;
mod options;
pub mod otlp;
mod spans;

use std::ops::Range;

use http::{HeaderMap, HeaderValue, request};
use ringway_http::client::{self, Client};
use ringway_http::edge::ConnectionInfo;
use ringway_http::http1::output_buffer::OutputBuffer;
use ringway_http::http1::unparsed_head::{self, FieldLines};
use tokio::time::Instant;

use self::context::{SpanContext, TraceParent};
use self::spans::{RequestSpans, Sender};
use crate::exchange::RequestFacts;
use crate::router_core::RouterCore;

pub(crate) use self::context::TraceHeaders;
pub use self::options::{QUEUED_SPANS_MAX, SpanQueue, TracingOptions};
pub(crate) use self::spans::{abandon, begin_attempt, begin_wait, end_attempt, follow};

/// The trace of a request whose `traceparent` the router writes.
#[derive(Debug)]
pub(crate) enum Trace {
    /// A new trace, as the seed of its ids. Without its header, each backend would sample the request again.
    Unsampled(u64),
    Sampled(Box<RequestSpans>),
}

impl Trace {
    /// Writes `traceparent` for the current attempt.
    #[inline(never)]
    pub(crate) fn put_header(&self, out: &mut OutputBuffer) {
        // Not `self.context()`: in its own branch, the compiler converts the equal ids of an unsampled trace once.
        match self {
            Self::Unsampled(seed) => out.put(&SpanContext::unsampled(*seed).header_line()),
            Self::Sampled(spans) => out.put(&spans.step_context().header_line()),
        }
    }

    /// The id of the trace, in hex.
    #[inline]
    pub(crate) fn id_digits(&self) -> [u8; 32] {
        self.context().trace_id_digits()
    }

    #[inline]
    fn context(&self) -> SpanContext {
        match self {
            Self::Unsampled(seed) => SpanContext::unsampled(*seed),
            Self::Sampled(spans) => spans.step_context(),
        }
    }
}

/// Continues the caller's trace or begins one, if tracing is on. An unsampled caller's headers pass unchanged.
/// `upload_time` begins with the arrival of the head, and is empty unless the body has been read for its key.
///
/// *Cost*: an unsampled request allocates nothing, and its headers stay unparsed.
#[inline(never)]
pub(crate) fn begin(
    core: &RouterCore,
    (parts, lines): (&mut request::Parts, &mut Option<FieldLines>),
    facts: &mut RequestFacts,
    (connection, client): (&ConnectionInfo, &Client),
    upload_time: Range<Instant>,
) {
    let Some(options) = &core.options.tracing else { return };
    let found = TraceHeaders::find(&parts.headers, lines.as_ref());
    let caller = match found.parent() {
        Some(_) if !is_trusted(core, facts, context::TRACEPARENT) => None,
        Some(parent) if !options.follows_caller => match parent.decode() {
            Some(caller) if caller.is_among(options.sample) => Some(caller.with_decision(true)),
            Some(caller) => {
                return context::replace_parent(&mut parts.headers, lines, caller.with_decision(false));
            }
            None => None,
        },
        Some(parent) if !parent.is_sampled() => return,
        parent => parent.and_then(TraceParent::decode),
    };
    if !found.is_empty() {
        context::remove_headers(&mut parts.headers, lines, caller.is_some());
    }
    let seed = core.dispatcher.random_word();
    let is_drawn = f64::from(seed as u32) < options.sample * (f64::from(u32::MAX) + 1.0);
    let trace = if caller.is_some() || is_drawn {
        let sender =
            describe_sender(core, (&parts.headers, lines.as_ref()), facts, (connection, client), caller);
        Trace::Sampled(RequestSpans::begin(core, options.queue.clone(), sender, (parts, facts), upload_time))
    } else {
        Trace::Unsampled(seed)
    };
    if let Some(line) = &mut facts.log_line {
        line.set_trace_id(trace.id_digits());
    }
    facts.trace = Some(trace);
}

/// Whether the front door lets this header pass. The headers of a refused request have not been changed.
#[inline]
fn is_trusted(core: &RouterCore, facts: &RequestFacts, name: &str) -> bool {
    core.front_door(facts.route).is_none_or(|door| !door.removes(name))
}

#[cold]
fn describe_sender(
    core: &RouterCore,
    (headers, lines): (&HeaderMap, Option<&FieldLines>),
    facts: &RequestFacts,
    (connection, client): (&ConnectionInfo, &Client),
    caller: Option<SpanContext>,
) -> Sender {
    let has_state = caller.is_some() && is_trusted(core, facts, context::TRACESTATE);
    let trace_state = if has_state { context::state(headers, lines) } else { String::new() };
    let mut client = *client;
    // Only spans need the client then, so unsampled requests are spared the parsing of its headers.
    if !core.needs_named_client && !core.options.trusted.is_empty() {
        let mut parsed = HeaderMap::new();
        for name in client::FIELDS.into_iter().chain([client::X_FORWARDED_PROTO]) {
            for value in unparsed_head::values(headers, lines, name.clone()).flat_map(HeaderValue::from_bytes)
            {
                // A map that is full has more than a balancer sends.
                let _ = parsed.try_append(&name, value);
            }
        }
        client = core.options.client(&parsed, connection.peer.ip());
    }
    Sender { caller, trace_state, uses_tls: client.reported_tls.unwrap_or(connection.tls) }
}

#[cfg(test)]
mod tests;
