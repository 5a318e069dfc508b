//! Reads a request's body out of its framing.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use ringway_net::edge::Transport;
use ringway_net::edge::tasks::register_waker;
use thiserror::Error;
use tokio::time::Instant;

use super::wire::{Http1Wire, Http1WireState};
use crate::body::client::{BodySource, ClientState, RequestEnded};
use crate::body::{BoxError, SplicedBytes};
use crate::counters::{self, BodyStall};
use crate::http1::buffers::{self, PooledBuffer};
use crate::http1::chunked::{ChunkError, ChunkedDecoder, DecodedChunk};

/// Why a request's body cannot be read to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum RequestBodyError {
    #[error("the request's body is malformed: {0}")]
    Chunks(#[from] ChunkError),
    #[error("the client stopped sending before the request's body was complete")]
    Incomplete,
    #[error("the connection broke: {0}")]
    Broken(io::ErrorKind),
}

/// How much of the current request's body is still to be read.
#[derive(Debug)]
pub(super) enum Http1Upload {
    /// The whole body was read, or the request has none.
    Over,
    /// Number of bytes still to be read.
    Length(u64),
    Chunked(ChunkedDecoder),
    /// The end of the body cannot be found any more, so no later byte is read as a request.
    Broken(RequestBodyError),
}

impl Http1Upload {
    pub(super) const fn chunked() -> Self {
        Self::Chunked(ChunkedDecoder::new())
    }

    pub(super) fn is_over(&self) -> bool {
        matches!(self, Self::Over)
    }

    /// Takes the next piece of the body off `input`. `None` when more bytes must be read first.
    fn next_chunk(&mut self, input: &mut PooledBuffer) -> Result<Option<DecodedChunk>, RequestBodyError> {
        let chunk = match self {
            Self::Over => DecodedChunk::End(None),
            Self::Broken(error) => return Err(*error),
            Self::Length(_) if input.is_empty() => return Ok(None),
            Self::Length(left) => {
                let count = usize::try_from(*left).map_or(input.len(), |left| left.min(input.len()));
                *left -= count as u64;
                DecodedChunk::Data(buffers::take_front(input, count))
            }
            Self::Chunked(decoder) => match decoder.decode(input)? {
                DecodedChunk::More => return Ok(None),
                chunk => chunk,
            },
        };
        let is_over = match (&chunk, &mut *self) {
            (DecodedChunk::End(_), _) => true,
            (_, Self::Length(left)) => *left == 0,
            (_, Self::Chunked(decoder)) => decoder.try_end(input),
            _ => false,
        };
        if is_over {
            *self = Self::Over;
        }
        Ok(Some(chunk))
    }
}

impl<T: Transport> BodySource for Http1Wire<T> {
    fn poll_body(&self, request: u64, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let state = &mut *self.state.borrow_mut();
        if state.request != request {
            return Poll::Ready(Some(Err(RequestEnded.into())));
        }
        let Poll::Ready(polled) = state.poll_frame(cx) else {
            register_waker(&mut state.reader_waker, cx);
            return Poll::Pending;
        };
        if !state.upload.is_over() {
            self.clock.record_activity();
        }
        state.wake_connection_after_upload(cx);
        Poll::Ready(polled.map(|frame| frame.map_err(Into::into)))
    }

    fn splice(&self, request: u64, bytes_min: u64, cx: &Context<'_>) -> Option<SplicedBytes> {
        let state = &mut *self.state.borrow_mut();
        let Http1Upload::Length(left) = state.upload else { return None };
        if state.request != request || !state.input.is_empty() || state.interim.awaits_continue() {
            return None;
        }
        let spliced = SplicedBytes::take(state.stream.as_ref()?.plain_socket()?, bytes_min..=left)?;
        state.upload = match left - spliced.len() {
            0 => Http1Upload::Over,
            left => Http1Upload::Length(left),
        };
        state.wake_connection_after_upload(cx);
        Some(spliced)
    }

    fn prepare_long_read(&self, request: u64) {
        let state = &mut *self.state.borrow_mut();
        if state.request == request
            && state.input.is_empty()
            && let Some(buffer) = PooledBuffer::take_long()
        {
            state.input = buffer;
        }
    }

    fn remaining_size(&self, request: u64) -> Option<SizeHint> {
        let state = self.state.borrow();
        match state.upload {
            // The body was cut off. Its reader had not reached the end, because it would not ask for the size then.
            _ if state.request != request => Some(SizeHint::default()),
            Http1Upload::Over => None,
            Http1Upload::Length(left) => Some(SizeHint::with_exact(left)),
            Http1Upload::Chunked(_) | Http1Upload::Broken(_) => Some(SizeHint::default()),
        }
    }

    fn awaits_continue(&self, request: u64) -> bool {
        let state = self.state.borrow();
        state.request == request && state.input.is_empty() && state.interim.awaits_continue()
    }

    fn abandon(&self, request: u64) {
        let state = &mut *self.state.borrow_mut();
        if state.request == request {
            state.is_body_held = false;
            if let Some(connection_waker) = state.connection_waker.take() {
                connection_waker.wake();
            }
        }
    }

    fn active_at(&self, _: u64) -> Option<Instant> {
        self.clock.active_at()
    }

    fn record_progress(&self) {
        self.clock.record_activity();
    }

    fn count_stall(&self) {
        counters::count(&self.counters.body_stalls, BodyStall::Request);
    }

    fn closes_behind_body(&self) -> bool {
        true
    }

    fn client_state(&self) -> ClientState {
        let state = self.state.borrow();
        let Some(socket) = state.stream.as_ref().map(T::readiness) else { return ClientState::Gone };
        match state.read_closed || socket.is_read_closed() {
            false => ClientState::Open,
            true if socket.is_write_closed() || self.policy.abort_on_close => ClientState::Gone,
            true => ClientState::HalfClosed,
        }
    }
}

impl<T: Transport> Http1WireState<T> {
    /// The next frame of the current request's body.
    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        loop {
            match self.upload.next_chunk(&mut self.input) {
                Ok(Some(chunk)) => {
                    self.input.release_if_empty();
                    return Poll::Ready(match chunk {
                        DecodedChunk::Data(data) => Some(Ok(Frame::data(data))),
                        DecodedChunk::End(Some(trailers)) => Some(Ok(Frame::trailers(trailers))),
                        DecodedChunk::End(None) | DecodedChunk::More => None,
                    });
                }
                Ok(None) => {}
                Err(error) => return self.fail(error),
            }
            self.poll_continue(cx);
            match ready!(self.poll_fill(cx)) {
                Ok(0) => return self.fail(RequestBodyError::Incomplete),
                Ok(_) => {}
                Err(error) => return self.fail(RequestBodyError::Broken(error.kind())),
            }
        }
    }

    /// After the upload, the connection's task may read from the stream again. It needs no wakeup if it is the task of `cx`.
    fn wake_connection_after_upload(&mut self, cx: &Context<'_>) {
        if self.upload.is_over()
            && let Some(waker) = self.connection_waker.take_if(|waker| !waker.will_wake(cx.waker()))
        {
            waker.wake();
        }
    }

    fn fail(&mut self, error: RequestBodyError) -> Poll<Option<Result<Frame<Bytes>, RequestBodyError>>> {
        self.upload = Http1Upload::Broken(error);
        Poll::Ready(Some(Err(error)))
    }
}
