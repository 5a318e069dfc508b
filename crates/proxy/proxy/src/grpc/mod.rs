//! What the proxy knows of gRPC: deadlines, statuses and the bounds of messages. It reads no message.
//!
//! `deadline`, `status` and `messages` are pure. `response` passes a response on, and `tally` counts its end. `stream` ends a
//! stream whose key has moved.

mod deadline;
mod messages;
mod response;
mod status;
mod stream;
mod tally;

use http::{HeaderName, header, request};
use ringway_http::http1::unparsed_head::{FieldLines, values};
use tokio::time::Instant;

pub(crate) use self::deadline::Deadline;
pub(crate) use self::response::follow;
pub(crate) use self::status::Code;

pub(crate) const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub(crate) const STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// Marks the trailers of a call that the proxy has ended. Backends cannot send this field.
pub(crate) const ENDED_BY_PROXY: HeaderName = HeaderName::from_static("ringway-ended");
/// The message of a stream that the proxy ends because its key has another backend.
pub(crate) const MOVED: &str = "moved";
pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// A request that is a gRPC call.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) deadline: Option<Deadline>,
}

impl Call {
    /// `None` for gRPC-Web, which has its status in the body.
    #[cold]
    pub(crate) fn of(
        parts: &request::Parts,
        lines: Option<&FieldLines>,
        arrived: Instant,
    ) -> Option<Box<Self>> {
        let suffix = parts.headers.get(header::CONTENT_TYPE)?.as_bytes().strip_prefix(b"application/grpc")?;
        let deadline =
            values(&parts.headers, lines, TIMEOUT).next().and_then(|it| Deadline::parse(it, arrived));
        matches!(suffix, [] | [b'+' | b';', ..]).then(|| Box::new(Self { deadline }))
    }
}
