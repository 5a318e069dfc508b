//! The line of a request in flight, and the record that its worker keeps of it until it is written.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode, Version, request};
use http_body::{Body as _, Frame, SizeHint};
use ringway_choice::{PickReason, Reason};
use ringway_dispatch::access_log::{AccessLogFormat, LineTimes, LogRecord, WorkerAccessLog};
use ringway_http::body::{Body, BodyFollower, BoxError, ClientPause, SplicedBytes};
use ringway_http::http1::unparsed_head::FieldLines;
use ringway_http::upstream::NodePool;
use ringway_topology::{Epoch, Partition};
use tokio::time::Instant;

use super::METHOD_BYTES_MAX;
use super::client_texts::{ClientTextLengths, ClientTexts};
use super::format::{self, RecordTexts};
use crate::grpc::{Code, ENDED_BY_PROXY};
use crate::request::RequestProgress;
use crate::screening::ids::TraceId;
use crate::trace::TraceHeaders;

/// Longer names of routes are cut.
const ROUTE_BYTES_MAX: usize = 1_024;
/// The status of a request whose client was gone before the response began (nginx's number).
pub(super) const STATUS_CLIENT_GONE: u16 = 499;

/// How a response ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResponseEnd {
    /// The client's connection took the whole body.
    Complete,
    /// The client's connection ended or was closed before the end of the body.
    ClientGone,
    /// The node's response broke off.
    Broken,
}

/// One request in a batch. Its texts are in the text buffer of the batch, in the order of `lengths`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LineRecord {
    /// The line begins when the request's head has been read.
    pub(super) times: LineTimes,
    /// The other end of the client's connection.
    pub(super) peer: SocketAddr,
    pub(super) version: Version,
    pub(super) status: u16,
    pub(super) grpc_status: Option<Code>,
    pub(super) bytes: u64,
    pub(super) partition: Option<Partition>,
    pub(super) epoch: Option<Epoch>,
    pub(super) attempts: u32,
    pub(super) queued_micros: u32,
    pub(super) pick_reason: Option<PickReason>,
    pub(super) reason: Option<Reason>,
    pub(super) end: ResponseEnd,
    /// Length of the target before it was cut.
    pub(super) target_bytes: u32,
    pub(super) lengths: TextLengths,
}

/// Length of each text of a record.
#[derive(Debug, Clone, Copy)]
pub(super) struct TextLengths {
    pub(super) method: u16,
    pub(super) client_texts: ClientTextLengths,
    pub(super) route: u16,
    pub(super) node: u16,
    pub(super) request_id: u16,
    pub(super) trace_id: u16,
}

impl LogRecord for LineRecord {
    fn write(&self, texts: &mut &[u8], format: AccessLogFormat, out: &mut Vec<u8>) {
        let texts = RecordTexts::take(self, texts);
        match format {
            AccessLogFormat::Json => format::json(out, self, &texts),
            AccessLogFormat::Common => format::common(out, self, &texts, false),
            AccessLogFormat::Combined => format::common(out, self, &texts, true),
        }
    }
}

/// One worker's handle on the access log for requests of HTTP.
pub(crate) type HttpAccessLog = WorkerAccessLog<LineRecord>;

/// The log line of a request in flight. Dropping the line writes it to the log.
///
/// The request owns the line first, then the response body does. So the line is dropped when the whole body was sent or
/// the client is gone.
pub(crate) struct AccessLogLine {
    worker_log: Rc<HttpAccessLog>,
    started: Instant,
    peer: SocketAddr,
    method: Option<Method>,
    version: Version,
    client_texts: ClientTexts,
    status: u16,
    grpc_status: Option<Code>,
    bytes: u64,
    route: Option<Rc<str>>,
    partition: Option<Partition>,
    epoch: Option<Epoch>,
    attempts: u32,
    queued_micros: u32,
    pick_reason: Option<PickReason>,
    node: Option<Rc<NodePool>>,
    reason: Option<Reason>,
    request_id: Option<TraceId>,
    /// The id of the distributed trace, in hex.
    trace_id: Option<[u8; 32]>,
    /// The response body. `None` until there is a response.
    body: Option<Body>,
    end: ResponseEnd,
    is_discarded: bool,
}

impl AccessLogLine {
    /// Ends the line without writing it.
    pub(crate) fn discard(mut self: Box<Self>) {
        self.is_discarded = true;
    }

    /// Opens the line of a request whose head was just read. Needs a context in which local tasks can be spawned.
    ///
    /// `client`: the client's address, if `peer` is a trusted proxy that named it.
    ///
    /// *Cost*: one allocation, copies of the target and of three fields, and a search for these fields in `lines`.
    pub(crate) fn open(
        worker_log: &Rc<HttpAccessLog>,
        parts: &request::Parts,
        lines: Option<&FieldLines>,
        peer: SocketAddr,
        client: Option<IpAddr>,
        started: Instant,
    ) -> Box<Self> {
        let mut line = Self::open_unread(worker_log, peer, started);
        line.method = Some(parts.method.clone());
        line.version = parts.version;
        line.client_texts.read(parts, lines, client);
        line.trace_id = TraceHeaders::find(&parts.headers, lines).parent().map(|parent| *parent.trace_id);
        line
    }

    /// Opens the line of a request that was rejected before its head was read. Only its peer is known.
    pub(crate) fn open_unread(
        worker_log: &Rc<HttpAccessLog>,
        peer: SocketAddr,
        started: Instant,
    ) -> Box<Self> {
        Box::new(Self {
            worker_log: Rc::clone(worker_log),
            is_discarded: false,
            started,
            peer,
            method: None,
            version: Version::HTTP_11,
            client_texts: ClientTexts::with_buffer(worker_log.text_buffer()),
            status: STATUS_CLIENT_GONE,
            grpc_status: None,
            bytes: 0,
            route: None,
            partition: None,
            epoch: None,
            attempts: 0,
            queued_micros: 0,
            pick_reason: None,
            node: None,
            reason: None,
            request_id: None,
            trace_id: None,
            body: None,
            end: ResponseEnd::ClientGone,
        })
    }

    /// Records the name of the request's route.
    pub(crate) fn set_route(&mut self, name: Option<Rc<str>>) {
        self.route = name;
    }

    /// Records the trace that the router has begun or continued.
    pub(crate) fn set_trace_id(&mut self, digits: [u8; 32]) {
        self.trace_id = Some(digits);
    }

    /// Records the status of a gRPC call that has ended with its head.
    pub(crate) fn set_grpc_status(&mut self, code: Option<Code>) {
        self.grpc_status = code;
    }

    /// Records how the request went so far.
    pub(crate) fn record_progress(&mut self, progress: &RequestProgress, request_id: Option<&TraceId>) {
        (self.partition, self.epoch) = (progress.partition, progress.sent_epoch());
        self.attempts = progress.attempts;
        (self.queued_micros, self.pick_reason) = (progress.queued_micros, progress.pick_reason);
        (self.node, self.request_id) =
            (progress.node.as_ref().map(|node| Rc::clone(&node.pool)), request_id.cloned());
    }

    /// Follows the response body to its end. `reason`: why the router itself created the response.
    pub(crate) fn follow(mut self: Box<Self>, response: &mut Response<Body>, reason: Option<Reason>) {
        let status = response.status();
        self.status = status.as_u16();
        self.reason = reason;
        let has_no_body = status.is_informational()
            || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
            || self.method.as_ref().is_some_and(|method| method == Method::HEAD);
        if has_no_body {
            // This response has no body, so it is complete even if its body is never polled.
            self.end = ResponseEnd::Complete;
        }
        let mut body = std::mem::take(response.body_mut());
        let unparsed_head = body.unparsed_head_mut().take();
        self.body = Some(body);
        *response.body_mut() = Body::followed(self, unparsed_head);
    }
}

impl AccessLogLine {
    /// The record of this line, whose texts are appended to `text`.
    fn record(&self, times: LineTimes, client_texts: &[u8], text: &mut Vec<u8>) -> LineRecord {
        let mut put = |bytes: &[u8], max: usize| {
            let bytes = &bytes[..bytes.len().min(max)];
            text.extend_from_slice(bytes);
            bytes.len() as u16
        };
        let name_bytes_max = usize::from(u8::MAX) + 1;
        let method = self.method.as_ref().map_or(b"".as_slice(), |method| method.as_str().as_bytes());
        let lengths = TextLengths {
            method: put(method, METHOD_BYTES_MAX),
            client_texts: {
                put(client_texts, usize::MAX);
                self.client_texts.lengths
            },
            route: put(self.route.as_deref().unwrap_or_default().as_bytes(), ROUTE_BYTES_MAX),
            node: put(self.node.as_ref().map_or(b"", |node| node.name().as_bytes()), name_bytes_max),
            request_id: put(self.request_id.as_ref().map_or(b"", TraceId::as_bytes), name_bytes_max),
            trace_id: put(self.trace_id.as_slice().as_flattened(), name_bytes_max),
        };
        LineRecord {
            times,
            peer: self.peer,
            version: self.version,
            status: self.status,
            grpc_status: self.grpc_status,
            bytes: self.bytes,
            partition: self.partition,
            epoch: self.epoch,
            attempts: self.attempts,
            queued_micros: self.queued_micros,
            pick_reason: self.pick_reason,
            reason: self.reason,
            end: self.end,
            target_bytes: self.client_texts.target_bytes,
            lengths,
        }
    }
}

impl BodyFollower for AccessLogLine {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => match frame.data_ref() {
                Some(data) => self.bytes += data.len() as u64,
                None => {
                    self.grpc_status = frame.trailers_ref().and_then(Code::in_fields);
                    if frame.trailers_ref().is_some_and(|trailers| trailers.contains_key(ENDED_BY_PROXY)) {
                        self.end = ResponseEnd::Broken;
                    }
                }
            },
            Some(Err(_)) => self.end = ResponseEnd::Broken,
            None => self.end = ResponseEnd::Complete,
        }
        Poll::Ready(frame)
    }

    fn splice_response(&mut self) -> Option<SplicedBytes> {
        self.body.as_mut()?.splice_response().inspect(|spliced| self.bytes += spliced.len())
    }

    fn idle_max(&self) -> Option<Duration> {
        self.body.as_ref().and_then(Body::idle_max)
    }

    fn client_pause(&self) -> Option<ClientPause> {
        self.body.as_ref().and_then(Body::client_pause)
    }

    fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        self.body.iter_mut().for_each(|body| body.poll_while_unread(cx));
    }

    fn begin_drain(&mut self) {
        self.body.iter_mut().for_each(Body::begin_drain);
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for AccessLogLine {
    fn drop(&mut self) {
        if self.is_discarded {
            return;
        }
        if self.end == ResponseEnd::ClientGone && self.body.as_ref().is_some_and(Body::is_end_stream) {
            // The server does not poll a body after its last frame.
            self.end = ResponseEnd::Complete;
        }
        let client_texts = self.client_texts.take_buffer();
        self.worker_log.put(self.started, client_texts, |times, client_texts, text| {
            self.record(times, client_texts, text)
        });
    }
}
