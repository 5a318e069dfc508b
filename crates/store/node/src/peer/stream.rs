//! Streams of batches: many batches travel in the body of one long request.
//!
//! One request carries all batches of one second ([`STREAM_DURATION`]). Its response confirms that they arrived. So a
//! batch costs only one write and one read. Lost batches, and changes of the peer's address or key, are noticed
//! about once a second.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::time::{Instant, Sleep, timeout_at};

use super::MESSAGES_PATH;
use super::client::{PeerConnection, PeerError, response_error};
use super::refusal::PeerRefusal;

/// How long one request accepts batches. Well below the receiver's limit ([`super::listener::READ_TIMEOUT`]).
pub(crate) const STREAM_DURATION: Duration = Duration::from_secs(1);
/// Longest time for a peer to accept a batch, and to respond after the end of a request. The time that the bytes of
/// the request may take comes on top.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The slowest link that a stream waits for: 1 Mbit/s. The kernel ends a connection sooner if no packet arrives at all.
const BYTES_PER_SECOND_MIN: f64 = 125_000.0;
/// The maximum number of batches of a request that wait for the network.
const FRAMES_WAITING_MAX: usize = 1;
/// Size of the length before each batch, in bytes.
pub(crate) const LENGTH_BYTES: usize = 4;

/// Longest time that so many bytes may take on the link.
fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN)
}

/// A body that lasts until its sender is dropped.
#[derive(Debug)]
pub(crate) struct FrameBody(mpsc::Receiver<Bytes>);

impl FrameBody {
    /// A body and its sender. At most `waiting` frames wait for the network.
    pub(crate) fn channel(waiting: usize) -> (mpsc::Sender<Bytes>, Self) {
        let (frames, body) = mpsc::channel(waiting);
        (frames, Self(body))
    }
}

impl http_body::Body for FrameBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }
}

type ResponseResult = Result<Response<Incoming>, PeerError>;

/// A request in flight that accepts batches. Dropping it aborts the request.
pub(crate) struct MessageStream {
    connection: PeerConnection<FrameBody>,
    frames: mpsc::Sender<Bytes>,
    response: Pin<Box<dyn Future<Output = ResponseResult> + Send>>,
    deadline: Pin<Box<Sleep>>,
    /// When the slowest link has carried all batches so far.
    sent_by: Instant,
}

impl MessageStream {
    /// Starts a request.
    pub(crate) async fn begin(mut connection: PeerConnection<FrameBody>) -> Result<Self, PeerError> {
        let (frames, body) = FrameBody::channel(FRAMES_WAITING_MAX);
        let response = Box::pin(connection.send(MESSAGES_PATH, body).await?);
        let deadline = Box::pin(tokio::time::sleep_until(Instant::now() + STREAM_DURATION));
        Ok(Self { connection, frames, response, deadline, sent_by: Instant::now() })
    }

    /// Sends a batch. The caller has put its length in front. Success does not mean that the peer received the batch;
    /// only [`Self::end`] confirms that.
    ///
    /// *Errors*: the peer has refused an earlier batch, accepts nothing, or is gone. The request cannot be used any
    /// more.
    pub(crate) async fn send(&mut self, batch: Bytes) -> Result<(), PeerError> {
        let (addr, now) = (self.connection.addr, Instant::now());
        let timeout = PEER_TIMEOUT + self.sent_by.saturating_duration_since(now);
        self.sent_by = self.sent_by.max(now) + transfer_time_max(batch.len());
        tokio::select! {
            biased;
            response = &mut self.response => Err(early_response_error(&self.connection, response).await),
            sent = self.frames.send_timeout(batch, timeout) => match sent {
                Ok(()) => Ok(()),
                Err(SendTimeoutError::Timeout(_)) => Err(PeerError::Timeout(addr)),
                Err(SendTimeoutError::Closed(_)) => {
                    Err(PeerError::Unreachable { addr, why: "the connection broke".to_owned() })
                }
            },
        }
    }

    /// Waits until the request should end: `Ok` after [`STREAM_DURATION`], an error when the peer has ended it.
    /// Cancel safe.
    pub(crate) async fn until_end(&mut self) -> Result<(), PeerError> {
        tokio::select! {
            biased;
            response = &mut self.response => Err(early_response_error(&self.connection, response).await),
            () = &mut self.deadline => Ok(()),
        }
    }

    /// Ends the request and waits for the response. Returns the connection for further requests, and the header of the
    /// response.
    ///
    /// *Errors*: the peer did not confirm the batches. Some or all of them may be lost.
    pub(crate) async fn end(self) -> Result<(PeerConnection<FrameBody>, HeaderMap), PeerError> {
        let Self { connection, frames, response, sent_by, .. } = self;
        let addr = connection.addr;
        drop(frames);
        let response = timeout_at(sent_by.max(Instant::now()) + PEER_TIMEOUT, response).await;
        let response = response.map_err(|_| PeerError::Timeout(addr))??;
        if response.status() != StatusCode::NO_CONTENT {
            return Err(response_error(addr, response, PEER_TIMEOUT).await);
        }
        let (head, body) = response.into_parts();
        // The response must be read to its end before the connection can be reused.
        let _ = body.collect().await;
        Ok((connection, head.headers))
    }
}

/// The error for a response before the end of the request. Whatever its status, the peer reads no further batches.
async fn early_response_error(connection: &PeerConnection<FrameBody>, response: ResponseResult) -> PeerError {
    let addr = connection.addr;
    match response {
        Ok(response) if response.status() == StatusCode::NO_CONTENT => {
            PeerError::Unreachable { addr, why: "the peer ended the request early".to_owned() }
        }
        Ok(response) => response_error(addr, response, PEER_TIMEOUT).await,
        Err(error) => error,
    }
}

/// Reads the batches of a request. The bytes are untrusted.
#[derive(Debug)]
pub(crate) struct BatchReader<'a> {
    body: &'a mut Incoming,
    buffer: BytesMut,
    /// When the request must have ended. Each byte that arrives moves this time.
    deadline: Instant,
}

impl<'a> BatchReader<'a> {
    pub(crate) fn new(body: &'a mut Incoming, timeout: Duration) -> Self {
        Self { body, buffer: BytesMut::new(), deadline: Instant::now() + timeout }
    }

    /// The length of the next batch; `None` at the end.
    pub(crate) async fn next_length(&mut self) -> Result<Option<usize>, PeerRefusal> {
        if self.buffer.is_empty() && !self.read().await? {
            return Ok(None);
        }
        self.fill(LENGTH_BYTES).await?;
        Ok(Some(self.buffer.get_u32() as usize))
    }

    /// The batch whose length [`Self::next_length`] has returned.
    pub(crate) async fn take(&mut self, length: usize) -> Result<Bytes, PeerRefusal> {
        self.fill(length).await?;
        Ok(self.buffer.split_to(length).freeze())
    }

    /// Reads until the buffer has at least this many bytes.
    async fn fill(&mut self, bytes: usize) -> Result<(), PeerRefusal> {
        while self.buffer.len() < bytes {
            if !self.read().await? {
                return Err(PeerRefusal::Body);
            }
        }
        Ok(())
    }

    /// Reads more bytes into the buffer; false at the end of the body.
    async fn read(&mut self) -> Result<bool, PeerRefusal> {
        while let Some(frame) =
            timeout_at(self.deadline, self.body.frame()).await.map_err(|_| PeerRefusal::Body)?
        {
            // Trailers are not part of a batch.
            let data = frame.map_err(|_| PeerRefusal::Body)?.into_data().unwrap_or_default();
            if !data.is_empty() {
                self.deadline += transfer_time_max(data.len());
                self.buffer.extend_from_slice(&data);
                return Ok(true);
            }
        }
        Ok(false)
    }
}
