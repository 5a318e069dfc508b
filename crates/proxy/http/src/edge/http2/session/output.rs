//! The frames that this side sends, and the request bodies that the service reads.

use std::ops::Deref;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use ringway_net::edge::tasks::register_waker;

use super::{
    ConnectionFault, GOAWAY_PING, Http2Session, KEEP_ALIVE_PING, LONG_OUT_BYTES_MAX, OUT_BYTES_MAX,
    ShutdownStage, fault,
};
use crate::body::client::RequestEnded;
use crate::edge::http2::streams::{Http2Stream, StreamId};
use crate::http1::output_buffer::OutputBuffer;
use crate::http2::frame::{HEAD_BYTES, Http2ErrorCode, PAYLOAD_BYTES_MAX, flag, kind, setting};
use crate::http2::hpack;

/// Maximum number of streams that this side resets because of a client's errors. One more ends the connection
/// (CVE-2025-8671).
const STREAM_ERRORS_MAX: u32 = 256;

/// Bytes to send as DATA. They are taken off the front.
pub(in crate::edge::http2) trait DataPayload: Buf + Deref<Target = [u8]> {}

impl DataPayload for Bytes {}
impl DataPayload for BytesMut {}

/// How much of the data was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::edge::http2) enum DataOutcome {
    Whole,
    /// The output or a window is full. Other streams may send next.
    Part,
    /// The client accepts no data at the moment, or too much output is queued.
    Nothing,
    /// The stream has ended.
    Gone,
}

/// Sending.
impl Http2Session {
    /// Sends a PING to check whether the client is alive.
    pub(in crate::edge::http2) fn put_ping(&mut self) {
        self.out.put_frame(kind::PING, 0, 0, &KEEP_ALIVE_PING);
    }

    /// Asks the client to keep at most `share` streams in the worker's backlog, where it has `waiting` ones. Streams that
    /// have begun come on top, so that long calls and slow backends keep no request out.
    pub(in crate::edge::http2) fn lower_stream_limit(&mut self, waiting: usize, share: u32) {
        let begun = self.streams.len().saturating_sub(waiting) as u32;
        self.announce_stream_limit(self.limits.streams_max.min(begun + share));
    }

    pub(in crate::edge::http2) fn restore_stream_limit(&mut self) {
        self.announce_stream_limit(self.limits.streams_max);
    }

    fn announce_stream_limit(&mut self, streams_max: u32) {
        if streams_max == self.announced_streams_max {
            return;
        }
        self.announced_streams_max = streams_max;
        let payload =
            [&setting::MAX_CONCURRENT_STREAMS.to_be_bytes()[..], &streams_max.to_be_bytes()].concat();
        self.out.put_frame(kind::SETTINGS, 0, 0, &payload);
    }

    /// Begins a graceful shutdown. Requests that the client sends before it sees the GOAWAY are still answered (§6.8).
    pub(in crate::edge::http2) fn begin_shutdown(&mut self) {
        if self.shutdown == ShutdownStage::No {
            self.shutdown = ShutdownStage::Told;
            self.out.put_goaway(StreamId::MAX >> 1, Http2ErrorCode::NoError, "");
            self.out.put_frame(kind::PING, 0, 0, &GOAWAY_PING);
        }
    }

    /// Sends the final GOAWAY, if a graceful shutdown has begun and it is still due. The client has confirmed the first
    /// one, or has had enough time. Returns whether it was due.
    pub(in crate::edge::http2) fn end_shutdown(&mut self) -> bool {
        let is_due = self.shutdown == ShutdownStage::Told;
        if is_due {
            self.shutdown = ShutdownStage::Last(self.last_stream);
            self.out.put_goaway(self.last_stream, Http2ErrorCode::NoError, "");
        }
        is_due
    }

    /// Whether the connection can be closed: no stream is open, and no new one will come.
    pub(in crate::edge::http2) fn is_over(&self) -> bool {
        (matches!(self.shutdown, ShutdownStage::Last(_)) || self.has_client_goaway) && self.streams.is_empty()
    }

    /// Ends all streams and tells the client why the connection ends.
    pub(in crate::edge::http2) fn fail(&mut self, fault: ConnectionFault) {
        self.streams.clear();
        // The last stream id of a later GOAWAY must not be higher (§6.8).
        let last = if let ShutdownStage::Last(last) = self.shutdown { last } else { self.last_stream };
        self.out.put_goaway(last, fault.code, fault.detail);
    }

    /// Whether more input may be read. A client that does not read its responses gets no further requests processed.
    pub(in crate::edge::http2) fn accepts_input(&self) -> bool {
        self.out.len() < OUT_BYTES_MAX
    }

    /// Whether the client has widened a send window since the last call.
    pub(in crate::edge::http2) fn take_window_grown(&mut self) -> bool {
        std::mem::take(&mut self.has_window_grown)
    }

    /// Sends a response's head or its trailers. `false` when the stream has ended.
    pub(in crate::edge::http2) fn put_fields(
        &mut self,
        id: StreamId,
        block: &[u8],
        ends_stream: bool,
    ) -> bool {
        let Some(stream) = self.streams.get_mut(id) else { return false };
        stream.has_response_head = true;
        stream.is_response_sent = ends_stream;
        self.put_block(id, block, ends_stream);
        true
    }

    /// Sends the head of an interim response, unless the final response has begun or the stream has ended.
    pub(in crate::edge::http2) fn put_interim(&mut self, id: StreamId, block: &[u8]) {
        if self.streams.get(id).is_some_and(|stream| !stream.has_response_head) {
            self.put_block(id, block, false);
        }
    }

    pub(super) fn put_block(&mut self, id: StreamId, block: &[u8], ends_stream: bool) {
        self.out.put_block(id, block, ends_stream, std::mem::take(&mut self.is_first_field_block));
    }

    /// Sends DATA off the front of `data`. `is_last`: `data` is the end of the body.
    pub(in crate::edge::http2) fn put_data(
        &mut self,
        id: StreamId,
        data: &mut impl DataPayload,
        is_last: bool,
    ) -> DataOutcome {
        let Some(stream) = self.streams.get_mut(id) else { return DataOutcome::Gone };
        let window = stream.send_window.min(self.send_window).max(0) as usize;
        let mut length = data.len().min(window);
        if !data.is_empty() && (length == 0 || self.out.len() >= OUT_BYTES_MAX) {
            return DataOutcome::Nothing;
        }
        if length > PAYLOAD_BYTES_MAX {
            let room = LONG_OUT_BYTES_MAX - self.out.len();
            let heads = HEAD_BYTES * room.div_ceil(PAYLOAD_BYTES_MAX);
            length = length.min(room - heads);
            self.out.reserve_long(length + heads);
        }
        let is_whole = length == data.len();
        stream.is_response_sent = is_whole && is_last;
        stream.send_window -= length as i64;
        self.send_window -= length as i64;
        while length > PAYLOAD_BYTES_MAX {
            self.out.put_frame(kind::DATA, 0, id, &data[..PAYLOAD_BYTES_MAX]);
            data.advance(PAYLOAD_BYTES_MAX);
            length -= PAYLOAD_BYTES_MAX;
        }
        let flags = if stream.is_response_sent { flag::END_STREAM } else { 0 };
        self.out.put_frame(kind::DATA, flags, id, &data[..length]);
        data.advance(length);
        if is_whole { DataOutcome::Whole } else { DataOutcome::Part }
    }

    /// Call this when the response has been sent or its task was dropped. An incomplete response resets the stream.
    ///
    /// `true`: the response is complete before the request (§8.1), and the rest of the request is unwanted.
    /// [Reset](Http2Session::reset_upload) the stream after a while. Some clients that get the reset immediately ignore
    /// the response.
    pub(in crate::edge::http2) fn finish(&mut self, id: StreamId) -> bool {
        let Some(stream) = self.streams.get_mut(id) else { return false };
        stream.is_task_done = true;
        match (stream.is_response_sent, stream.is_client_done()) {
            (true, true) => drop(self.end(id)),
            (true, false) => {
                self.abandon_upload(id);
                return true;
            }
            (false, _) => self.put_reset(id, Http2ErrorCode::Internal),
        }
        false
    }

    /// Resets a stream whose client still sends an unwanted body.
    pub(in crate::edge::http2) fn reset_upload(&mut self, id: StreamId) {
        if self.streams.get(id).is_some() {
            self.put_reset(id, Http2ErrorCode::NoError);
        }
    }

    /// Resets a stream that cannot continue, if it still exists.
    pub(in crate::edge::http2) fn cancel(&mut self, id: StreamId) {
        if self.streams.get(id).is_some() {
            self.put_reset(id, Http2ErrorCode::Cancel);
        }
    }

    /// Resets one stream because of a client's error.
    pub(super) fn stream_fault(&mut self, id: StreamId, code: Http2ErrorCode) -> Result<(), ConnectionFault> {
        self.stream_errors += 1;
        if self.stream_errors > STREAM_ERRORS_MAX {
            return Err(fault(Http2ErrorCode::EnhanceYourCalm, "too many streams had errors"));
        }
        self.put_reset(id, code);
        Ok(())
    }

    pub(in crate::edge::http2) fn put_reset(&mut self, id: StreamId, code: Http2ErrorCode) {
        self.end(id);
        self.streams.note_reset(id);
        self.out.put_frame(kind::RST_STREAM, 0, id, &(code as u32).to_be_bytes());
    }

    /// Ends a stream. The unread part of its body is given back to the connection's window.
    pub(super) fn end(&mut self, id: StreamId) -> Option<Http2Stream> {
        let stream = self.streams.remove(id)?;
        if let Some(upload) = &stream.upload {
            self.release_buffered(upload.buffered_bytes);
        }
        Some(stream)
    }
}

/// Receiving request bodies.
impl Http2Session {
    /// The next frame of a request's body.
    pub(in crate::edge::http2) fn poll_upload(
        &mut self,
        id: StreamId,
        cx: &Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestEnded>>> {
        let Some(stream) = self.streams.get_mut(id) else { return Poll::Ready(Some(Err(RequestEnded))) };
        let Some(upload) = &mut stream.upload else { return Poll::Ready(None) };
        if let Some(data) = upload.pieces.pop_front() {
            upload.buffered_bytes -= data.len();
            self.release_buffered(data.len());
            self.release(Some(id), data.len());
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if upload.is_complete {
            return Poll::Ready(upload.trailers.take().map(|trailers| Ok(Frame::trailers(*trailers))));
        }
        register_waker(&mut upload.reader_waker, cx);
        if std::mem::take(&mut upload.awaits_continue) && !stream.has_response_head {
            let mut block = OutputBuffer::take();
            hpack::put_status(&mut block, 100);
            self.put_block(id, &block, false);
        }
        Poll::Pending
    }

    /// [`Http2Upload::join_pieces`](crate::edge::http2::streams::Http2Upload::join_pieces).
    pub(in crate::edge::http2) fn join_upload(&mut self, id: StreamId) {
        if let Some(upload) = self.streams.get_mut(id).and_then(|stream| stream.upload.as_mut()) {
            upload.join_pieces();
        }
    }

    /// Size of the unread part of the body. `None` when the body has been read to its end.
    pub(in crate::edge::http2) fn upload_size(&self, id: StreamId) -> Option<SizeHint> {
        // Without a stream, the body was cut off before its end: a reader that has reached the end does not ask for
        // the size.
        let Some(stream) = self.streams.get(id) else { return Some(SizeHint::default()) };
        let upload = stream.upload.as_ref()?;
        if upload.is_complete && upload.pieces.is_empty() && upload.trailers.is_none() {
            return None;
        }
        let remaining = match upload.is_complete {
            // A body of known length is sent to the node without chunks, and only chunks can have trailers.
            true if upload.trailers.is_some() => None,
            true => Some(0),
            false => upload.remaining,
        };
        Some(remaining.map_or_else(SizeHint::default, |remaining| {
            SizeHint::with_exact(remaining + upload.buffered_bytes as u64)
        }))
    }

    /// Whether the client waits for `100 Continue`.
    pub(in crate::edge::http2) fn upload_awaits_continue(&self, id: StreamId) -> bool {
        let upload = self.streams.get(id).and_then(|stream| stream.upload.as_ref());
        upload.is_some_and(|upload| upload.awaits_continue && upload.pieces.is_empty())
    }

    /// Drops the body, because its reader has gone. The client may send as much as the stream's window still allows.
    pub(in crate::edge::http2) fn abandon_upload(&mut self, id: StreamId) {
        let upload = self.streams.get_mut(id).and_then(|stream| stream.upload.as_mut());
        if let Some(upload) = upload {
            upload.is_abandoned = true;
            upload.pieces.clear();
            let bytes = std::mem::take(&mut upload.buffered_bytes);
            self.release_buffered(bytes);
        }
        // The task of a response that has been sent waits for this.
        if let Some(stream) = self.streams.get(id)
            && stream.is_response_sent
            && !stream.is_task_done
        {
            stream.task.iter().for_each(Waker::wake_by_ref);
        }
    }
}
