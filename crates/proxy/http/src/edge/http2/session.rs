//! The HTTP/2 protocol (RFC 9113) of one connection, without the socket.
//!
//! [`Http2Session::next_event`] reads frames and replies to those that the protocol itself answers.
//! [`Http2Session::out`] holds all output. Where the RFC lets a receiver choose between ending a stream and ending the
//! connection, errors that no sane client makes end the connection.

mod output;

use bytes::Buf as _;
use http::{HeaderMap, Method};

use super::request::{self, HeadRejection, Http2RequestHead};
use super::streams::{Http2Stream, Http2Upload, StreamId, StreamTable};
use crate::edge::http1::request::{HeadBounds, malformed};
use crate::http1::buffers::{self, PooledBuffer};
use crate::http1::output_buffer::OutputBuffer;
use crate::http1::unparsed_head::InspectedHeaders;
use crate::http2::frame::{
    FrameHeader, Http2ErrorCode, PREFACE, WINDOW_BYTES, WINDOW_BYTES_MAX, flag, kind, setting,
};
use crate::http2::hpack;
use crate::http2::input::{ConnectionFault, FrameReader, PeerSettings, fault, first_number, unpadded};
use crate::http2::window::ReceiveWindow;

pub(super) use output::{DataOutcome, DataPayload};

/// First receive window of one stream: the maximum number of unread bytes of a request's body. Enough for 1 Gbit/s at a
/// round trip of 2 ms.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Largest receive window of one stream, after its reader has kept up. Enough for 160 Mbit/s at a round trip of 200 ms.
const STREAM_WINDOW_BYTES_MAX: u32 = 4 << 20;
/// First receive window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// Largest receive window of a connection. Bounds the memory that one client can occupy in a worker. The kernel may hold as
/// much for a connection of HTTP/1.1 (the default of `net.ipv4.tcp_rmem`).
const CONNECTION_WINDOW_BYTES_MAX: u32 = 6 << 20;
/// Maximum number of isolated streams whose windows grow.
const GROWING_STREAMS_MAX: usize = 2;
/// Unread bytes of isolated streams that take nothing from the connection's window. With that window, they bound the memory
/// of a connection to 40 MiB, however many streams it has.
const ISOLATED_BYTES_MAX: usize = 34 << 20;
/// Limit for output that the client has not accepted yet. Above this size no more input is read, and no stream begins to
/// queue DATA.
const OUT_BYTES_MAX: usize = 16 << 10;
/// A long piece of a body fills the output up to this size. With the bytes that TLS adds, it fits into one of the
/// kernel's packets of 64 KiB.
const LONG_OUT_BYTES_MAX: usize = 64_000;
/// Maximum number of streams that a client may open and reset in one turn before their tasks were polled. One more ends
/// the connection (rapid reset, CVE-2023-44487).
const RAPID_RESETS_MAX: u32 = 20;
/// The same for isolated streams, such as gRPC calls. Calls that expire during a stall of the network arrive together
/// with their resets.
const ISOLATED_RAPID_RESETS_MAX: u32 = 500;
/// Maximum number of consecutive DATA frames without data. One more ends the connection (CVE-2019-9518).
const EMPTY_DATA_FRAMES_MAX: u32 = 256;

/// A field block may decode to this many times the largest head, so that an oversized head still gets its response. A
/// larger block ends the connection, because a few encoded bytes can stand for 4 KiB each.
const DECODED_RATIO_MAX: usize = 4;

/// Payload of the PING that follows the first GOAWAY. When the client replies, every request that it sent before it saw
/// the GOAWAY has arrived.
const GOAWAY_PING: [u8; 8] = *b"leaving.";
/// Payload of the PING that checks a silent client.
const KEEP_ALIVE_PING: [u8; 8] = *b"there???";

/// Bounds on a client's requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Http2Limits {
    pub(super) streams_max: u32,
    pub(super) head: HeadBounds,
    /// Whether a stream may become a WebSocket (RFC 8441).
    pub(super) websockets: bool,
    /// [`WorkerService::isolates_streams`](crate::edge::WorkerService::isolates_streams).
    pub(super) isolates_streams: bool,
}

/// A request that needs a response from the service.
#[derive(Debug)]
pub(super) enum RequestEvent {
    Request(StreamId, Http2RequestHead),
    /// An extended CONNECT as the equivalent HTTP/1.1 `GET`. The stream's DATA belongs to the tunnel.
    Connect(StreamId, Http2RequestHead),
    Refused(StreamId, HeadRejection),
}

/// The progress of a graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownStage {
    No,
    /// The first GOAWAY was sent. New requests are still accepted.
    Told,
    /// The final GOAWAY was sent. It names the last accepted stream.
    Last(StreamId),
}

/// The protocol state of one connection.
pub(super) struct Http2Session {
    /// Output that is still to be written to the socket.
    pub(super) out: OutputBuffer,
    pub(super) streams: StreamTable,
    limits: Http2Limits,
    /// The limit of streams that the client was told last. Only that of `limits` is enforced.
    announced_streams_max: u32,
    has_preface: bool,
    shutdown: ShutdownStage,
    has_client_goaway: bool,
    decoder: hpack::HpackDecoder,
    reader: FrameReader,
    /// Highest stream that the client has opened.
    last_stream: StreamId,
    /// `send_window` is that of the connection, `initial_send_window` that of a new stream.
    send_window: i64,
    initial_send_window: i64,
    receive_window: ReceiveWindow,
    /// Unread bytes of isolated streams.
    isolated_bytes: usize,
    /// The client has widened a send window.
    has_window_grown: bool,
    /// No field block has been sent yet.
    is_first_field_block: bool,
    rapid_resets: u32,
    /// [`Self::begin_turn`].
    is_turn_late: bool,
    stream_errors: u32,
    empty_data_frames: u32,
}

impl Http2Session {
    /// The state before the client's first byte. The server's preface is already in `out`.
    pub(super) fn new(limits: Http2Limits) -> Self {
        let mut session = Self {
            out: OutputBuffer::take(),
            streams: StreamTable::new(limits.streams_max),
            limits,
            announced_streams_max: limits.streams_max,
            has_preface: false,
            shutdown: ShutdownStage::No,
            has_client_goaway: false,
            decoder: hpack::HpackDecoder::new(limits.head.bytes_max.saturating_mul(DECODED_RATIO_MAX)),
            reader: FrameReader::new(limits.head.bytes_max),
            last_stream: 0,
            send_window: i64::from(WINDOW_BYTES),
            initial_send_window: i64::from(WINDOW_BYTES),
            receive_window: ReceiveWindow::new(CONNECTION_WINDOW_BYTES, CONNECTION_WINDOW_BYTES_MAX),
            isolated_bytes: 0,
            has_window_grown: false,
            is_first_field_block: true,
            rapid_resets: 0,
            is_turn_late: false,
            stream_errors: 0,
            empty_data_frames: 0,
        };
        let mut settings = vec![
            (setting::MAX_CONCURRENT_STREAMS, limits.streams_max),
            (setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
            (setting::MAX_HEADER_LIST_SIZE, u32::try_from(limits.head.bytes_max).unwrap_or(u32::MAX)),
        ];
        settings.extend(limits.websockets.then_some((setting::ENABLE_CONNECT_PROTOCOL, 1)));
        session.out.put_settings(&settings, CONNECTION_WINDOW_BYTES);
        session
    }

    /// Whether the client must not open another stream.
    pub(super) fn is_full(&self) -> bool {
        self.streams.len() >= self.limits.streams_max as usize
    }

    /// Begins a new turn: the tasks of earlier streams have been polled. `is_late`: the worker lacks CPU time, so calls
    /// that have expired meanwhile arrive together with their resets, in any number. Such a stream reaches no backend.
    pub(super) fn begin_turn(&mut self, is_late: bool) {
        self.rapid_resets = 0;
        self.is_turn_late = is_late;
    }

    /// Whether this turn has had more rapid resets than its limit. A late turn must then end, so that its tasks run.
    #[inline]
    pub(super) fn has_too_many_resets(&self) -> bool {
        let resets_max =
            if self.limits.isolates_streams { ISOLATED_RAPID_RESETS_MAX } else { RAPID_RESETS_MAX };
        self.rapid_resets > resets_max
    }

    /// Takes whole frames off the front of `input`, up to the next request that needs a response from the service.
    ///
    /// *Errors*: [`ConnectionFault`]. [Report it](Http2Session::fail) to the client and end the connection.
    pub(super) fn next_event(
        &mut self,
        input: &mut PooledBuffer,
        inspected: &InspectedHeaders,
    ) -> Result<Option<RequestEvent>, ConnectionFault> {
        while let Some(head) = self.begin_frame(input)? {
            if head.kind == kind::DATA {
                self.data(head, input)?;
                continue;
            }
            let event = self.frame(head, &input[..head.length], inspected)?;
            input.advance(head.length);
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }

    /// Takes a frame's header off once the whole frame has arrived.
    fn begin_frame(&mut self, input: &mut PooledBuffer) -> Result<Option<FrameHeader>, ConnectionFault> {
        if !self.has_preface {
            let start = &input[..input.len().min(PREFACE.len())];
            if !PREFACE.starts_with(start) {
                return Err(fault(Http2ErrorCode::Protocol, "the connection preface is not that of HTTP/2"));
            }
            if start.len() < PREFACE.len() {
                return Ok(None);
            }
            input.advance(PREFACE.len());
            self.has_preface = true;
        }
        self.reader.begin_frame(input)
    }

    fn frame(
        &mut self,
        head: FrameHeader,
        payload: &[u8],
        inspected: &InspectedHeaders,
    ) -> Result<Option<RequestEvent>, ConnectionFault> {
        match head.kind {
            kind::HEADERS | kind::CONTINUATION => {
                if let Some(block) = self.reader.add_fragment(head, payload)? {
                    return self.fields(block.stream, block.ends_stream, &block.bytes, inspected);
                }
            }
            kind::SETTINGS if !head.has(flag::ACK) => {
                if let Some(size) = PeerSettings::read(payload)?.initial_window {
                    self.resize_windows(size)?;
                }
                self.out.put_frame(kind::SETTINGS, flag::ACK, 0, &[]);
            }
            kind::WINDOW_UPDATE => self.window_update(head.stream, first_number(payload).into())?,
            kind::RST_STREAM => self.rst_stream(head.stream)?,
            kind::PING if !head.has(flag::ACK) => self.out.put_frame(kind::PING, flag::ACK, 0, payload),
            kind::PING if *payload == GOAWAY_PING => _ = self.end_shutdown(),
            kind::GOAWAY => self.has_client_goaway = true,
            // Priorities and unknown types are ignored (§5.3.2, §5.5).
            _ => {}
        }
        Ok(None)
    }

    /// Handles a whole field block: a request's head, or the trailers of its body.
    fn fields(
        &mut self,
        id: StreamId,
        ends_stream: bool,
        block: &[u8],
        inspected: &InspectedHeaders,
    ) -> Result<Option<RequestEvent>, ConnectionFault> {
        let bounds = self.limits.head;
        if id <= self.last_stream {
            let trailers = request::read_trailers(&mut self.decoder, block, bounds)?;
            return self.trailers(id, ends_stream, trailers).map(|()| None);
        }
        let mut result = request::read(&mut self.decoder, block, &self.limits, inspected)?;
        self.last_stream = id;
        if matches!(self.shutdown, ShutdownStage::Last(_)) {
            // The final GOAWAY has told the client that this stream is not processed.
            self.streams.note_reset(id);
            return Ok(None);
        }
        if self.is_full() {
            return self.stream_fault(id, Http2ErrorCode::RefusedStream).map(|()| None);
        }
        let upload = match &result {
            _ if ends_stream => None,
            Ok(head) => Some((head.length, head.awaits_continue)),
            Err(_) => Some((None, false)),
        };
        let upload = upload.map(|(length, awaits_continue)| {
            let may_grow = !self.limits.isolates_streams || self.streams.len() < GROWING_STREAMS_MAX;
            let size_max = if may_grow { STREAM_WINDOW_BYTES_MAX } else { STREAM_WINDOW_BYTES };
            let window = ReceiveWindow::new(STREAM_WINDOW_BYTES, size_max);
            Http2Upload::new(length, awaits_continue, window)
        });
        self.streams.insert(id, Http2Stream::new(self.initial_send_window, upload));
        if let Ok(Http2RequestHead { length: Some(1..), parts, .. }) = &result
            && ends_stream
        {
            let head_only = parts.method == Method::HEAD;
            let refusal = malformed("`Content-Length` announces a body that is missing");
            result = Err(HeadRejection { refusal, head_only });
        }
        Ok(Some(match result {
            Ok(head) if head.is_connect => RequestEvent::Connect(id, head),
            Ok(head) => RequestEvent::Request(id, head),
            Err(rejection) => RequestEvent::Refused(id, rejection),
        }))
    }

    fn trailers(
        &mut self,
        id: StreamId,
        ends_stream: bool,
        trailers: Option<HeaderMap>,
    ) -> Result<(), ConnectionFault> {
        let Some(stream) = self.streams.get_mut(id) else {
            let was_reset = self.streams.was_reset(id);
            return if was_reset {
                Ok(())
            } else {
                Err(fault(Http2ErrorCode::StreamClosed, "fields on a closed stream"))
            };
        };
        let Some(upload) = stream.upload.as_mut().filter(|upload| !upload.is_complete) else {
            return self.stream_fault(id, Http2ErrorCode::StreamClosed);
        };
        let Some(trailers) = trailers.filter(|_| ends_stream && upload.remaining.unwrap_or(0) == 0) else {
            return self.stream_fault(id, Http2ErrorCode::Protocol);
        };
        upload.trailers = Some(trailers).filter(|trailers| !trailers.is_empty()).map(Box::new);
        upload.is_complete = true;
        upload.wake_reader();
        self.end_finished_stream(id);
        Ok(())
    }

    /// Ends a stream whose response was complete before its request, once the request is complete too.
    fn end_finished_stream(&mut self, id: StreamId) {
        if self.streams.get(id).is_some_and(|stream| stream.is_task_done && stream.is_client_done()) {
            self.end(id);
        }
    }

    /// Takes a DATA frame of a request's body.
    fn data(&mut self, head: FrameHeader, input: &mut PooledBuffer) -> Result<(), ConnectionFault> {
        let id = head.stream;
        if id > self.last_stream {
            return Err(fault(Http2ErrorCode::Protocol, "DATA on a stream that was not opened"));
        }
        let range = unpadded(head, &input[..head.length])?;
        if !self.receive_window.consume(head.length) {
            return Err(fault(Http2ErrorCode::FlowControl, "DATA beyond the connection's window"));
        }
        let (padding, ends_stream) = (head.length - range.len(), head.has(flag::END_STREAM));
        self.empty_data_frames =
            if range.is_empty() && !ends_stream { self.empty_data_frames + 1 } else { 0 };
        if self.empty_data_frames > EMPTY_DATA_FRAMES_MAX {
            return Err(fault(Http2ErrorCode::EnhanceYourCalm, "too many empty DATA frames"));
        }
        input.advance(range.start);
        let data = buffers::take_front(input, range.len());
        input.advance(head.length - range.end);

        let upload = self.streams.get_mut(id).and_then(|stream| stream.upload.as_mut());
        let Some(upload) = upload.filter(|upload| !upload.is_complete) else {
            self.release(None, head.length);
            // The client may not know of the reset yet.
            let was_reset = self.streams.was_reset(id);
            return if was_reset { Ok(()) } else { self.stream_fault(id, Http2ErrorCode::StreamClosed) };
        };
        let is_within_window = upload.window.consume(head.length);
        let remaining = upload.remaining.map(|left| left.checked_sub(data.len() as u64));
        let is_length_wrong =
            remaining == Some(None) || (ends_stream && !matches!(remaining, None | Some(Some(0))));
        if !is_within_window || is_length_wrong {
            self.release(None, head.length);
            return self.stream_fault(
                id,
                if is_within_window { Http2ErrorCode::Protocol } else { Http2ErrorCode::FlowControl },
            );
        }
        upload.remaining = remaining.flatten();
        upload.is_complete = ends_stream;
        let returned_bytes = if upload.is_abandoned {
            data.len()
        } else if self.limits.isolates_streams {
            let room = ISOLATED_BYTES_MAX.saturating_sub(self.isolated_bytes);
            self.isolated_bytes += data.len();
            data.len().min(room)
        } else {
            0
        };
        if !data.is_empty() && !upload.is_abandoned {
            upload.push(data);
        }
        upload.wake_reader();
        // Unwanted data is given back to the connection's window but not to the stream's. So the client must stop
        // when it has used up the stream's window.
        self.release(None, returned_bytes + padding);
        if padding > 0 {
            self.release(Some(id), padding);
        }
        self.end_finished_stream(id);
        Ok(())
    }

    /// Gives bytes that have left a stream's buffer back to the connection's window, unless it got them on arrival.
    fn release_buffered(&mut self, bytes: usize) {
        if !self.limits.isolates_streams {
            return self.release(None, bytes);
        }
        let withheld = self.isolated_bytes.saturating_sub(ISOLATED_BYTES_MAX);
        self.isolated_bytes -= bytes;
        if withheld > 0 {
            self.release(None, bytes.min(withheld));
        }
    }

    /// Gives bytes back to the receive window of a stream, or of the connection for `None`.
    fn release(&mut self, stream: Option<StreamId>, bytes: usize) {
        let window = match stream {
            None => Some(&mut self.receive_window),
            Some(id) => {
                let upload = self.streams.get_mut(id).and_then(|stream| stream.upload.as_mut());
                upload.filter(|upload| !upload.is_complete).map(|upload| &mut upload.window)
            }
        };
        if let Some(increment) = window.and_then(|window| window.release(bytes)) {
            self.out.put_frame(kind::WINDOW_UPDATE, 0, stream.unwrap_or(0), &increment.to_be_bytes());
        }
    }

    fn resize_windows(&mut self, size: i64) -> Result<(), ConnectionFault> {
        let change = size - self.initial_send_window;
        let mut too_large = false;
        for stream in self.streams.all_mut() {
            stream.send_window += change;
            too_large |= stream.send_window > WINDOW_BYTES_MAX;
        }
        self.initial_send_window = size;
        self.has_window_grown |= change > 0;
        if too_large { Err(fault(Http2ErrorCode::FlowControl, "a window is too large")) } else { Ok(()) }
    }

    fn window_update(&mut self, id: StreamId, increment: i64) -> Result<(), ConnectionFault> {
        if id > self.last_stream {
            return Err(fault(Http2ErrorCode::Protocol, "a WINDOW_UPDATE of a stream that was not opened"));
        }
        let window = match self.streams.get_mut(id) {
            Some(stream) => &mut stream.send_window,
            None if id == 0 => &mut self.send_window,
            // The stream has ended in the meantime.
            None => return Ok(()),
        };
        *window += increment;
        let code = if increment == 0 { Http2ErrorCode::Protocol } else { Http2ErrorCode::FlowControl };
        if increment > 0 && *window <= WINDOW_BYTES_MAX {
            self.has_window_grown = true;
            return Ok(());
        }
        if id == 0 {
            Err(fault(code, "a WINDOW_UPDATE is 0 or exceeds the largest window"))
        } else {
            self.stream_fault(id, code)
        }
    }

    fn rst_stream(&mut self, id: StreamId) -> Result<(), ConnectionFault> {
        if id > self.last_stream {
            return Err(fault(Http2ErrorCode::Protocol, "a reset of a stream that was not opened"));
        }
        if let Some(stream) = self.end(id)
            && stream.task.is_none()
        {
            self.rapid_resets += 1;
            if self.has_too_many_resets() && !self.is_turn_late {
                return Err(fault(Http2ErrorCode::EnhanceYourCalm, "too many streams were opened and reset"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
