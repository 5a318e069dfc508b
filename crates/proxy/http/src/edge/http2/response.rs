//! The task of one request, from its head to the last frame of its response.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Response, header};
use http_body::Frame;
use memchr::{memchr, memchr_iter};
use ringway_net::edge::Transport;

use super::session::Http2Session;
use super::streams::StreamId;
use super::tunnel::StreamTunnel;
use super::wire::Http2Wire;
use crate::body::idle::BodyIdleTimer;
use crate::body::{UnparsedHead, UploadContinues};
use crate::clock;
use crate::edge::gate::RequestHandler;
use crate::edge::http1::{DateCache, is_bodiless};
use crate::edge::request::ResponseBody;
use crate::edge::respond::PendingResponse;
use crate::edge::timing::RequestTicket;
use crate::http1::buffers;
use crate::http1::output_buffer::OutputBuffer;
use crate::http2::hpack;
use crate::interim::{self, InterimAnswer};
use crate::upstream::Tunnel;

/// Sends the response to one request. If dropped before the end, it resets the stream.
pub(super) struct ResponseTask<T: Transport, C: RequestHandler> {
    stage: ResponseStage<C>,
    stream: ResponseStream<T>,
    /// The method is `HEAD`: the response has no body.
    head_only: bool,
    date: Rc<DateCache>,
    /// Set if the request may outlast the response ([`UploadContinues`]).
    upload_ticket: Option<RequestTicket>,
}

/// One stream of the connection, as its task uses it.
struct ResponseStream<T: Transport> {
    wire: Rc<Http2Wire<T>>,
    id: StreamId,
}

enum ResponseStage<C: RequestHandler> {
    /// The service works on the request.
    Waiting(PendingResponse<C>),
    /// Boxed: most responses are sent within one poll and never get here.
    Sending(Box<BodySender>),
    Tunnel(Box<StreamTunnel>),
    /// The response is sent, and the backend still takes the request's body.
    Uploading,
}

/// What follows the head of a response.
#[expect(
    clippy::large_enum_variant,
    reason = "most bodies are sent at once, and a box would cost each an allocation"
)]
enum ResponseRemainder {
    Nothing,
    Body(BodySender),
    Tunnel(Box<StreamTunnel>),
}

/// The body of a response whose head has been sent.
struct BodySender {
    body: ResponseBody,
    /// The part of the current frame that the client has not accepted yet.
    piece: Bytes,
    /// `piece` is the end of the body.
    is_last: bool,
    /// Measures how long the client has accepted nothing.
    pause: BodyIdleTimer,
}

impl<T: Transport, C: RequestHandler> ResponseTask<T, C> {
    pub(super) fn new(
        pending_response: PendingResponse<C>,
        wire: &Rc<Http2Wire<T>>,
        id: StreamId,
        head_only: bool,
        date: &Rc<DateCache>,
    ) -> Self {
        let stream = ResponseStream { wire: Rc::clone(wire), id };
        let stage = ResponseStage::Waiting(pending_response);
        Self { stage, stream, head_only, date: Rc::clone(date), upload_ticket: None }
    }

    /// Sends the response's head.
    fn begin(&mut self, response: Response<ResponseBody>) -> ResponseRemainder {
        let (mut parts, mut body) = response.into_parts();
        if parts.extensions.get::<UploadContinues>().is_some() {
            self.upload_ticket = Some(body.keep_connection_busy());
        }
        // curl stops reading at the announced end of a response. Its upload would then miss all window updates.
        let hides_length = self.upload_ticket.is_some() && parts.status.is_success() && !self.head_only;
        if hides_length {
            parts.headers.remove(header::CONTENT_LENGTH);
        }
        let mut block = OutputBuffer::take();
        hpack::put_status(&mut block, parts.status.as_u16());
        let mut is_dated = false;
        match body.take_unparsed_head() {
            Some(UnparsedHead::Answer(opening)) => {
                let (lines, has_date) = opening.into_parts();
                put_lines(&mut block, &lines);
                is_dated = has_date;
            }
            Some(UnparsedHead::Tunnel(node)) => return self.begin_tunnel(block, &parts.headers, node, body),
            Some(UnparsedHead::Request(_)) | None => {}
        }
        let written = put_fields(&mut block, &parts.headers);
        if !is_dated && !written.date {
            self.date.with(clock::now(), |date| hpack::put_field(&mut block, b"date", date.as_bytes()));
        }
        let is_complete = body.is_end_stream();
        if !written.length
            && !hides_length
            && let Some(length) = body.size_hint().exact()
            // The empty body of a response to `HEAD` does not tell the length of the body for `GET`.
            && (length > 0 || !self.head_only && !is_bodiless(&parts.status))
        {
            hpack::put_length_field(&mut block, length);
        }
        buffers::recycle_headers(&mut parts.headers);
        let is_complete = is_complete || self.head_only;
        self.stream
            .wire
            .send_frames_and_wake(|session| session.put_fields(self.stream.id, &block, is_complete));
        if is_complete {
            return ResponseRemainder::Nothing;
        }
        ResponseRemainder::Body(BodySender {
            pause: BodyIdleTimer::new(body.allow_client_pause()),
            body,
            piece: Bytes::new(),
            is_last: false,
        })
    }

    /// Sends the head of a response that turns the stream into a tunnel. `block` holds its status.
    #[cold]
    fn begin_tunnel(
        &self,
        mut block: OutputBuffer,
        headers: &HeaderMap,
        node: Box<Tunnel>,
        body: ResponseBody,
    ) -> ResponseRemainder {
        if !put_fields(&mut block, headers).date {
            self.date.with(clock::now(), |date| hpack::put_field(&mut block, b"date", date.as_bytes()));
        }
        let ResponseStream { wire, id } = &self.stream;
        wire.send_frames_and_wake(|session| session.put_fields(*id, &block, false));
        ResponseRemainder::Tunnel(Box::new(StreamTunnel::new(node, body.into_answered(), wire)))
    }
}

impl<T: Transport, C: RequestHandler> Future for ResponseTask<T, C> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if !this.stream.wire.is_open(this.stream.id, cx) {
            // The client reset the stream, or the connection has ended.
            return Poll::Ready(());
        }
        ready!(this.poll_response(cx));
        if this.upload_ticket.is_some() && this.stream.wire.awaits_upload(this.stream.id) {
            this.stage = ResponseStage::Uploading;
            return Poll::Pending;
        }
        if matches!(this.stage, ResponseStage::Uploading) {
            // curl 7.88 notices the end of a stream that its own upload has closed only when a further frame arrives.
            this.stream.wire.send_frames_and_wake(Http2Session::put_ping);
        }
        Poll::Ready(())
    }
}

impl<T: Transport, C: RequestHandler> ResponseTask<T, C> {
    /// Ready when the response has been sent or has failed.
    #[inline(always)]
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.stage {
            ResponseStage::Uploading => Poll::Ready(()),
            ResponseStage::Waiting(pending_response) => {
                interim::begin_collecting();
                let polled = Pin::new(pending_response).poll(cx);
                interim::take_collected().inspect(|responses| {
                    responses.iter().for_each(|response| self.stream.put_interim(response))
                });
                let response = ready!(polled);
                match self.begin(response) {
                    ResponseRemainder::Nothing => Poll::Ready(()),
                    ResponseRemainder::Body(mut sender) => {
                        let sent = sender.poll_sent(&self.stream, cx);
                        if sent.is_pending() {
                            self.stage = ResponseStage::Sending(Box::new(sender));
                        }
                        sent
                    }
                    ResponseRemainder::Tunnel(mut tunnel) => {
                        let ended = tunnel.poll_end(&self.stream.wire, self.stream.id, cx);
                        self.stage = ResponseStage::Tunnel(tunnel);
                        ended
                    }
                }
            }
            ResponseStage::Sending(sender) => sender.poll_sent(&self.stream, cx),
            ResponseStage::Tunnel(tunnel) => tunnel.poll_end(&self.stream.wire, self.stream.id, cx),
        }
    }
}

impl<T: Transport> ResponseStream<T> {
    #[cold]
    fn put_interim(&self, response: &InterimAnswer) {
        let mut block = OutputBuffer::take();
        hpack::put_status(&mut block, response.status.as_u16());
        put_fields(&mut block, &response.headers);
        self.wire.send_frames_and_wake(|session| session.put_interim(self.id, &block));
    }
}

impl<T: Transport> Drop for ResponseStream<T> {
    fn drop(&mut self) {
        self.wire.finish(self.id);
    }
}

impl BodySender {
    /// Sends the body frame by frame. The next frame is polled when the client has accepted the previous one. Ready
    /// when the body has been sent or has failed.
    fn poll_sent<T: Transport>(&mut self, stream: &ResponseStream<T>, cx: &mut Context<'_>) -> Poll<()> {
        if stream.wire.is_draining() {
            self.body.inner().begin_drain();
        }
        loop {
            if !self.piece.is_empty() || self.is_last {
                let before = self.piece.len();
                let sent = stream.wire.poll_data(stream.id, &mut self.piece, self.is_last);
                if self.piece.len() < before {
                    self.pause.end();
                }
                let Poll::Ready(sent) = sent else {
                    self.body.inner().poll_while_unread(cx);
                    let limit = self.pause.limit();
                    ready!(self.pause.poll_expired_after(cx, || stream.wire.served_at(stream.id, limit)));
                    stream.wire.cancel_unread(stream.id);
                    return Poll::Ready(());
                };
                if self.is_last || sent.is_err() {
                    return Poll::Ready(());
                }
                // An empty slice would keep its buffer alive.
                self.piece = Bytes::new();
            }
            self.pause.end();
            let frame = ready!(self.body.poll_frame(cx, || stream.wire.moved_at(stream.id)));
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => (self.piece, self.is_last) = (data, self.body.is_end_stream()),
                None => self.is_last = true,
                Some(Ok(Err(frame))) => {
                    let mut block = OutputBuffer::take();
                    let mut trailers = frame.into_trailers().unwrap_or_default();
                    put_fields(&mut block, &trailers);
                    buffers::recycle_headers(&mut trailers);
                    stream.wire.send_frames_and_wake(|session| session.put_fields(stream.id, &block, true));
                    return Poll::Ready(());
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "a response was not sent completely");
                    return Poll::Ready(());
                }
            }
        }
    }
}

/// Which fields a response has set.
#[derive(Default)]
struct WrittenFields {
    length: bool,
    date: bool,
}

/// Writes all fields except those that only HTTP/1.1 has (RFC 9113 §8.2.2). The service removes the fields that
/// `Connection` names.
fn put_fields(block: &mut OutputBuffer, headers: &HeaderMap) -> WrittenFields {
    let mut written = WrittenFields::default();
    for (name, value) in headers {
        match name.as_str() {
            "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade" => {
                continue;
            }
            "content-length" => written.length = true,
            "date" => written.date = true,
            _ => {}
        }
        hpack::put_field(block, name.as_str().as_bytes(), value.as_bytes());
    }
    written
}

/// Writes the fields from the lines of an HTTP/1.1 head, without its status line.
fn put_lines(block: &mut OutputBuffer, text: &[u8]) {
    let mut ends = memchr_iter(b'\n', text);
    let mut from = ends.next().map_or(text.len(), |end| end + 1);
    for end in ends {
        let line = &text[from..end];
        if let Some(colon) = memchr(b':', line) {
            hpack::put_field(block, &line[..colon], line[colon + 1..].trim_ascii());
        }
        from = end + 1;
    }
}
