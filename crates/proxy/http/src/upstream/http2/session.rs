//! The client's side of the HTTP/2 protocol (RFC 9113) on one connection, without a socket or a clock.
//!
//! *Invariant.* A stream fails as [`StreamError::Unprocessed`] only if the backend has said so, or if the socket was offered
//! none of its bytes.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body::Frame;
use ringway_net::edge::tasks::register_waker;

use super::call::StreamError;
use super::response::{Fields, IncomingResponse};
use crate::http1::buffers;
use crate::http1::head::HEAD_BYTES_MAX;
use crate::http1::output_buffer::OutputBuffer;
use crate::http2::frame::Http2ErrorCode::{self, FlowControl, Protocol};
use crate::http2::frame::{
    FrameHeader, PAYLOAD_BYTES_MAX, PREFACE, WINDOW_BYTES, WINDOW_BYTES_MAX, flag, kind, setting,
};
use crate::http2::hpack::HpackDecoder;
use crate::http2::input::{
    ConnectionFault, FieldBlock, FrameReader, PeerSettings, fault, first_number, unpadded,
};
use crate::http2::window::ReceiveWindow;
use crate::upstream::response_body::FrameAndEnd;

/// Maximum number of streams on one connection. The backend may allow fewer.
const STREAMS_MAX: usize = 1_000;
const STREAM_ID_MAX: u32 = u32::MAX >> 1;
/// Maximum number of bytes of a response that its client has not read.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The connection's window gets its bytes back on arrival, so unread streams stall no other.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// Oversized fields fail only their stream up to this size.
const BLOCK_BYTES_MAX: usize = 16 * HEAD_BYTES_MAX;
/// Sizes of unsent output: from the first one DATA waits, from the second one no stream opens, and from the third one a frame
/// that needs a reply ends the connection.
const OUT_BYTES_FOR_DATA: usize = 64 << 10;
const OUT_BYTES_FOR_STREAMS: usize = 1 << 20;
const OUT_BYTES_MAX: usize = 4 << 20;
/// A connection is retired after this many cancelled requests, if they are two fifths of its streams. Envoy takes 250 and
/// one half for an attack, and ends the connection with the streams of all clients.
const CANCELLATIONS_MAX: u64 = 100;

/// The protocol state of one connection.
#[derive(Debug)]
pub(super) struct ClientSession {
    out: OutputBuffer,
    reader: FrameReader,
    decoder: HpackDecoder,
    scratch: Vec<u8>,
    /// A stream stays until its owner [closes](Self::close) it.
    streams: BTreeMap<u32, Box<Stream>>,
    streams_max: usize,
    next_id: u32,
    /// Number of streams that have ended, and of those that were cancelled before their response.
    closed: u64,
    cancelled: u64,
    /// The socket has not seen the streams from this one on.
    first_unsent_id: u32,
    /// The streams whose DATA waits for the connection, in the order of their turns.
    waiting: VecDeque<u32>,
    /// `send_window` is that of the connection, `initial_send_window` that of a new stream.
    send_window: i64,
    initial_send_window: i64,
    receive_window: ReceiveWindow,
    /// The connection takes no new streams.
    pub(super) is_retired: bool,
    /// Number of bytes that the socket has taken, and of those that the backend is known to have read.
    written: u64,
    pub(super) confirmed: u64,
    /// The position of the last request that was cancelled before its response.
    pub(super) abandoned: u64,
    /// The position in the output of the SETTINGS that the backend has not acknowledged yet.
    probe: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) response: IncomingResponse,
    /// The stream has ended by a reset, or with its connection. A complete response stays valid.
    pub(super) error: Option<StreamError>,
    /// The position of its head in the output.
    position: u64,
    send_window: i64,
    receive_window: ReceiveWindow,
    is_request_complete: bool,
    /// The stream is in [`ClientSession::waiting`].
    is_waiting: bool,
    /// The stream has sent DATA since its last wait.
    has_had_turn: bool,
    task: Option<Waker>,
}

impl Stream {
    fn wake(&self) {
        self.task.iter().for_each(Waker::wake_by_ref);
    }

    fn is_open(&self) -> bool {
        self.error.is_none() && !(self.is_request_complete && self.response.is_complete)
    }

    fn fail(&mut self, error: StreamError) {
        self.error.get_or_insert(error);
        self.wake();
    }

    fn reset(&mut self, id: u32, code: Http2ErrorCode, out: &mut OutputBuffer) {
        if self.is_open() {
            out.put_frame(kind::RST_STREAM, 0, id, &(code as u32).to_be_bytes());
            self.error = Some(StreamError::Reset(code as u32));
        }
    }

    /// Gives bytes back to the stream's window.
    fn release(&mut self, id: u32, bytes: usize, out: &mut OutputBuffer) {
        if let Some(increment) = self.receive_window.release(bytes).filter(|_| self.is_open()) {
            out.put_frame(kind::WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
        }
    }
}

/// For the owners of streams.
impl ClientSession {
    /// Whether another stream may be opened. Some backends let one unread upload close the window of the whole connection.
    pub(super) fn has_room(&self) -> bool {
        !self.is_retired
            && self.reader.has_settings()
            && self.streams.len() < self.streams_max
            && self.out.len() < OUT_BYTES_FOR_STREAMS
            && self.send_window > 0
    }

    /// Sends the head of a request, and returns its stream. The session must [have room](Self::has_room).
    pub(super) fn open(&mut self, block: &[u8], ends_stream: bool, is_head_request: bool) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        self.is_retired |= self.next_id > STREAM_ID_MAX;
        self.out.put_block(id, block, ends_stream, id == 1);
        let stream = Stream {
            response: IncomingResponse::new(is_head_request),
            error: None,
            position: self.position(),
            send_window: self.initial_send_window,
            receive_window: ReceiveWindow::new(STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES),
            is_request_complete: ends_stream,
            is_waiting: false,
            has_had_turn: false,
            task: None,
        };
        self.streams.insert(id, Box::new(stream));
        id
    }

    /// A stream that is not closed. The task is woken when the stream changes, or may send again.
    pub(super) fn watch(&mut self, id: u32, cx: &Context<'_>) -> &mut Stream {
        let stream = owned(&mut self.streams, id);
        register_waker(&mut stream.task, cx);
        stream
    }

    /// Sends DATA off the front of `data`. Returns whether all of it was sent. A failed stream takes nothing.
    pub(super) fn put_data(&mut self, id: u32, data: &mut Bytes, is_last: bool) -> bool {
        let stream = owned(&mut self.streams, id);
        while stream.error.is_none() {
            let window = stream.send_window.min(self.send_window).clamp(0, PAYLOAD_BYTES_MAX as i64);
            let length = data.len().min(window as usize);
            if !data.is_empty() && (length == 0 || self.out.len() >= OUT_BYTES_FOR_DATA) {
                if stream.send_window > 0 && !std::mem::replace(&mut stream.is_waiting, true) {
                    self.waiting.push_back(id);
                }
                break;
            }
            (stream.is_request_complete, stream.has_had_turn) = (is_last && length == data.len(), true);
            stream.send_window -= length as i64;
            self.send_window -= length as i64;
            let flags = if stream.is_request_complete { flag::END_STREAM } else { 0 };
            self.out.put_frame(kind::DATA, flags, id, &data[..length]);
            data.advance(length);
            if data.is_empty() {
                return true;
            }
        }
        false
    }

    pub(super) fn put_trailers(&mut self, id: u32, block: &[u8]) {
        let stream = owned(&mut self.streams, id);
        if stream.error.is_none() {
            stream.is_request_complete = true;
            self.out.put_block(id, block, true, false);
        }
    }

    /// The next frame of a response's body.
    pub(super) fn poll_body(&mut self, id: u32, cx: &Context<'_>) -> Poll<Result<FrameAndEnd, StreamError>> {
        let stream = owned(&mut self.streams, id);
        let response = &mut stream.response;
        let data = response.take_data();
        if !data.is_empty() {
            let is_last = response.is_complete && response.trailers.is_none() && response.length() == Some(0);
            stream.release(id, data.len(), &mut self.out);
            return Poll::Ready(Ok((Some(Frame::data(data)), is_last)));
        }
        if response.is_complete {
            return Poll::Ready(Ok((response.trailers.take().map(Frame::trailers), true)));
        }
        register_waker(&mut stream.task, cx);
        stream.error.map_or(Poll::Pending, |error| Poll::Ready(Err(error)))
    }

    /// [`IncomingResponse::take_whole`].
    pub(super) fn take_whole_body(&mut self, id: u32) -> Option<Bytes> {
        owned(&mut self.streams, id).response.take_whole()
    }

    /// Forgets a stream, and cancels it if it is still open.
    pub(super) fn close(&mut self, id: u32) {
        let Some(mut stream) = self.streams.remove(&id) else { return };
        self.closed += 1;
        if stream.is_open() && !stream.response.has_begun() {
            self.cancelled += 1;
            self.abandoned = self.abandoned.max(stream.position);
            self.is_retired |= self.cancelled >= CANCELLATIONS_MAX && 5 * self.cancelled >= 2 * self.closed;
        }
        stream.reset(id, Http2ErrorCode::Cancel, &mut self.out);
        if stream.is_waiting {
            self.waiting.retain(|other| *other != id);
        }
    }
}

fn owned(streams: &mut BTreeMap<u32, Box<Stream>>, id: u32) -> &mut Stream {
    streams.get_mut(&id).expect("only its owner closes a stream")
}

/// For the connection's task.
impl ClientSession {
    /// The state before the backend's first byte. The client's preface is already in the output.
    pub(super) fn new() -> Self {
        let mut out = OutputBuffer::take();
        out.put(PREFACE);
        let settings = [
            (setting::ENABLE_PUSH, 0),
            (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
            (setting::MAX_HEADER_LIST_SIZE, HEAD_BYTES_MAX as u32),
        ];
        out.put_settings(&settings, CONNECTION_WINDOW_BYTES);
        Self {
            out,
            reader: FrameReader::new(BLOCK_BYTES_MAX),
            decoder: HpackDecoder::new(BLOCK_BYTES_MAX),
            scratch: Vec::new(),
            streams: BTreeMap::new(),
            streams_max: STREAMS_MAX,
            next_id: 1,
            closed: 0,
            cancelled: 0,
            first_unsent_id: 1,
            waiting: VecDeque::new(),
            send_window: WINDOW_BYTES.into(),
            initial_send_window: WINDOW_BYTES.into(),
            receive_window: ReceiveWindow::new(CONNECTION_WINDOW_BYTES, CONNECTION_WINDOW_BYTES),
            is_retired: false,
            written: 0,
            confirmed: 0,
            abandoned: 0,
            probe: Some(0),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.streams.is_empty()
    }

    /// Whether the connection has no stream, and gets none.
    pub(super) fn is_over(&self) -> bool {
        self.is_retired && self.is_idle()
    }

    pub(super) fn has_output(&self) -> bool {
        !self.out.is_empty()
    }

    /// The bytes for the socket. From now on, their streams may have reached the backend.
    pub(super) fn offer_output(&mut self) -> &[u8] {
        self.first_unsent_id = self.next_id;
        &self.out
    }

    /// Removes the bytes that the socket has taken.
    pub(super) fn advance_output(&mut self, bytes: usize) {
        self.written += bytes as u64;
        self.out.advance(bytes);
        self.out.release_if_empty();
        self.wake_waiting();
    }

    fn position(&self) -> u64 {
        self.written + self.out.len() as u64
    }

    /// Asks for a sign of life. Returns the number of bytes that the backend may have to read first.
    ///
    /// The probe is an empty SETTINGS frame, because gRPC servers close a connection after a few pings.
    pub(super) fn put_probe(&mut self) -> u64 {
        if self.probe.is_none() {
            self.probe = Some(self.position());
            self.out.put_frame(kind::SETTINGS, 0, 0, &[]);
        }
        self.position().saturating_sub(self.confirmed)
    }

    /// Whether a cancelled request may still be on its way. Bytes from the backend alone do not rule that out.
    pub(super) fn has_abandoned_unread(&self) -> bool {
        self.abandoned > self.confirmed
    }

    pub(super) fn is_probe_unread(&self) -> bool {
        self.probe.is_some_and(|position| position >= self.confirmed)
    }

    /// Fails all streams, because the connection has ended. Nothing more may be written.
    pub(super) fn lose(&mut self, has_timed_out: bool) {
        (self.is_retired, self.out) = (true, OutputBuffer::none());
        for (id, stream) in &mut self.streams {
            let lost = StreamError::ConnectionLost { is_first: false, has_timed_out };
            stream.fail(if *id < self.first_unsent_id { lost } else { StreamError::Unprocessed });
        }
    }

    /// Tells the backend why this side ends the connection, unless requests would have to be written first.
    pub(super) fn put_goaway(&mut self, code: Http2ErrorCode, detail: &str) {
        if self.has_output() && !self.is_idle() {
            return self.lose(false);
        }
        self.out.put_goaway(0, code, detail);
    }

    /// Takes all whole frames off the front of `input`.
    pub(super) fn receive(&mut self, input: &mut BytesMut) -> Result<(), ConnectionFault> {
        while let Some(head) = self.reader.begin_frame(input)? {
            let needs_stream =
                matches!(head.kind, kind::DATA | kind::HEADERS | kind::RST_STREAM | kind::WINDOW_UPDATE);
            if needs_stream
                && head.stream != 0
                && (head.stream >= self.first_unsent_id || head.stream.is_multiple_of(2))
            {
                return Err(fault(Protocol, "a frame on a stream that was not opened"));
            }
            if head.kind == kind::DATA {
                self.data(head, input)?;
            } else {
                self.frame(head, &input[..head.length])?;
                input.advance(head.length);
            }
        }
        self.wake_waiting();
        Ok(())
    }

    fn frame(&mut self, head: FrameHeader, payload: &[u8]) -> Result<(), ConnectionFault> {
        match head.kind {
            kind::HEADERS | kind::CONTINUATION => {
                if let Some(block) = self.reader.add_fragment(head, payload)? {
                    self.fields(&block)?;
                }
            }
            kind::SETTINGS if head.has(flag::ACK) => {
                self.confirmed = self.confirmed.max(self.probe.take().unwrap_or(0))
            }
            kind::PING if head.has(flag::ACK) => {}
            kind::SETTINGS | kind::PING if self.out.len() >= OUT_BYTES_MAX => {
                return Err(fault(Http2ErrorCode::EnhanceYourCalm, "the backend does not read its replies"));
            }
            kind::SETTINGS => self.settings(&PeerSettings::read(payload)?)?,
            kind::PING => self.out.put_frame(kind::PING, flag::ACK, 0, payload),
            kind::WINDOW_UPDATE => self.window_update(head.stream, first_number(payload).into())?,
            kind::RST_STREAM => {
                let (code, Some(stream)) = (first_number(payload), self.streams.get_mut(&head.stream)) else {
                    return Ok(());
                };
                // Node.js resets all further streams of a connection that has used up its memory.
                self.is_retired |= code == Http2ErrorCode::EnhanceYourCalm as u32;
                let is_refused = code == Http2ErrorCode::RefusedStream as u32 && !stream.response.has_begun();
                stream.fail(if is_refused { StreamError::Unprocessed } else { StreamError::Reset(code) });
            }
            kind::GOAWAY => {
                self.is_retired = true;
                let excluded = self.streams.range_mut(first_number(payload) + 1..).map(|(_, stream)| stream);
                excluded
                    .filter(|it| !it.response.has_begun())
                    .for_each(|it| it.fail(StreamError::Unprocessed));
            }
            // Priorities and unknown types are ignored (§5.3.2, §5.5).
            _ => {}
        }
        Ok(())
    }

    fn fields(&mut self, block: &FieldBlock<'_>) -> Result<(), ConnectionFault> {
        // The late fields of a cancelled stream change the decoder's table, too.
        let fields = Fields::decode(&mut self.decoder, &block.bytes, &mut self.scratch)?;
        self.scratch.clear();
        self.scratch.shrink_to(PAYLOAD_BYTES_MAX);
        self.deliver(block.stream, |stream, _| stream.response.add_fields(fields, block.ends_stream));
        Ok(())
    }

    fn data(&mut self, head: FrameHeader, input: &mut BytesMut) -> Result<(), ConnectionFault> {
        let range = unpadded(head, &input[..head.length])?;
        // At least half of this window is always open.
        self.receive_window.consume(head.length);
        if let Some(increment) = self.receive_window.release(head.length) {
            self.out.put_frame(kind::WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
        }
        input.advance(range.start);
        let data = buffers::take_front(input, range.len());
        input.advance(head.length - range.end);
        self.deliver(head.stream, |stream, out| {
            if !stream.receive_window.consume(head.length) {
                return Err(FlowControl);
            }
            stream.release(head.stream, head.length - range.len(), out);
            stream.response.add_data(data, head.has(flag::END_STREAM))
        });
        Ok(())
    }

    /// Adds a frame to its response, unless that has ended. An error of `add` resets the stream.
    fn deliver(
        &mut self,
        id: u32,
        add: impl FnOnce(&mut Stream, &mut OutputBuffer) -> Result<(), Http2ErrorCode>,
    ) {
        if let Some(stream) =
            self.streams.get_mut(&id).filter(|it| it.error.is_none() && !it.response.is_complete)
        {
            self.confirmed = self.confirmed.max(stream.position);
            if let Err(code) = add(stream, &mut self.out) {
                stream.reset(id, code, &mut self.out);
            }
            stream.wake();
        }
    }

    fn settings(&mut self, settings: &PeerSettings) -> Result<(), ConnectionFault> {
        self.streams_max = settings.streams_max.unwrap_or(self.streams_max).min(STREAMS_MAX);
        if let Some(size) = settings.initial_window {
            let change = size - std::mem::replace(&mut self.initial_send_window, size);
            for stream in self.streams.values_mut().filter(|it| it.is_open() && !it.is_request_complete) {
                stream.send_window += change;
                stream.wake();
                if stream.send_window > WINDOW_BYTES_MAX {
                    return Err(fault(FlowControl, "a window is too large"));
                }
            }
        }
        self.out.put_frame(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    fn window_update(&mut self, id: u32, increment: i64) -> Result<(), ConnectionFault> {
        let widen = |window: &mut i64| {
            *window += increment;
            if increment == 0 {
                Err(Protocol)
            } else {
                (*window <= WINDOW_BYTES_MAX).then_some(()).ok_or(FlowControl)
            }
        };
        if id == 0 {
            return widen(&mut self.send_window)
                .map_err(|code| fault(code, "a WINDOW_UPDATE is 0 or exceeds the largest window"));
        }
        if let Some(stream) = self.streams.get_mut(&id).filter(|it| it.is_open() && !it.is_request_complete) {
            if let Err(code) = widen(&mut stream.send_window) {
                stream.reset(id, code, &mut self.out);
            }
            stream.wake();
        }
        Ok(())
    }

    /// Wakes the waiting streams if the connection takes DATA. Those that have just sent some come last. Otherwise one upload
    /// would use up every turn.
    fn wake_waiting(&mut self) {
        while self.send_window > 0
            && self.out.len() < OUT_BYTES_FOR_DATA
            && let Some(id) = self.waiting.pop_front()
        {
            let stream = owned(&mut self.streams, id);
            if std::mem::take(&mut stream.has_had_turn) {
                self.waiting.push_back(id);
            } else {
                stream.is_waiting = false;
                stream.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests;
