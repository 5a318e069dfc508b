//! The body type of requests and responses in the data plane.

pub(crate) mod client;
pub mod idle;
pub mod lent;
pub mod replayable;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
pub use ringway_net::splice::SplicedBytes;
use ringway_reason::Reason;

use crate::http1::unparsed_head::{FieldLines, ResponseOpening};
use crate::upstream::{Tunnel, UpstreamBody};
use client::ClientBody;
pub use client::{ClientHandle, ClientState};

/// The part of a message's head that is not in its header map.
#[derive(Debug)]
pub enum UnparsedHead {
    /// The fields of a request that are forwarded unparsed.
    Request(FieldLines),
    /// The beginning of a response, with the fields that are forwarded unparsed.
    Answer(ResponseOpening),
    /// The node has switched protocols (101), and all fields of its response are in the header map. The node's
    /// connection and the client's connection or HTTP/2 stream become a tunnel.
    Tunnel(Box<Tunnel>),
}

/// The error that a body ends with.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error of a request's body that names the reason for the client.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{}", .0.title())]
pub struct BodyFailure(pub Reason);

impl BodyFailure {
    /// The reason for a client whose request's body has failed with this error.
    #[cold]
    pub(crate) fn reason_of(error: &BoxError) -> Reason {
        if let Some(Self(reason)) = error.downcast_ref() {
            *reason
        } else if error.is::<idle::BodyIdle>() {
            Reason::RequestTimeout
        } else if error.is::<http_body_util::LengthLimitError>() {
            Reason::BodyTooLarge
        } else {
            Reason::RequestBody
        }
    }
}

/// The body of a request or response: empty, complete in memory, or a stream.
///
/// It is not `Send` and stays on the worker that created it: a streamed response holds its upstream connection, which
/// returns to that worker's pool after the last frame.
///
/// *Cost*: only [`Body::boxed`] allocates.
pub struct Body {
    inner: BodyKind,
    /// The part of the message's head that is not in its header map. See [`crate::http1::unparsed_head`].
    unparsed_head: Option<UnparsedHead>,
}

enum BodyKind {
    Whole(Option<Bytes>),
    Client(ClientBody),
    Upstream(UpstreamBody),
    Followed(Box<dyn BodyFollower>),
    Boxed(Pin<Box<dyn http_body::Body<Data = Bytes, Error = BoxError>>>),
}

/// How long a client may take nothing of a response, in place of the listener's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientPause {
    /// The limit of the request's route. It governs every timer that the client's silence could start.
    Limit(Duration),
    /// A gRPC call without a limit. Its client buffers megabytes, and so takes nothing for minutes if it reads slowly.
    Buffering,
}

/// An extension of a response: the backend still takes the request's body, also after the end of the response.
#[derive(Debug, Clone, Copy)]
pub struct UploadContinues;

/// Passes a response body on and learns how it ends. The access log does that for each request.
pub trait BodyFollower {
    /// The next frame of the body.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>>;
    /// [`Body::splice_response`]. A follower that must see each frame keeps the default.
    fn splice_response(&mut self) -> Option<SplicedBytes> {
        None
    }
    /// Whether no frame is left.
    fn is_end_stream(&self) -> bool;
    /// The size of the frames that are left.
    fn size_hint(&self) -> SizeHint;
    /// [`Body::idle_max`] of the body that is passed on.
    fn idle_max(&self) -> Option<Duration>;
    /// [`Body::client_pause`].
    fn client_pause(&self) -> Option<ClientPause>;
    /// [`Body::begin_drain`].
    fn begin_drain(&mut self) {}
    /// [`Body::poll_while_unread`].
    fn poll_while_unread(&mut self, cx: &mut Context<'_>);
}

impl Body {
    /// An empty body.
    #[must_use]
    pub const fn empty() -> Self {
        Self::of(BodyKind::Whole(None))
    }

    /// Any other body, boxed.
    pub fn boxed<B>(body: B) -> Self
    where
        B: http_body::Body<Data = Bytes> + 'static,
        B::Error: Into<BoxError>,
    {
        let body = http_body_util::BodyExt::map_err(body, Into::into);
        Self::of(BodyKind::Boxed(Box::pin(body)))
    }

    /// A response body from a node.
    #[must_use]
    pub fn upstream(mut body: UpstreamBody) -> Self {
        let unparsed_head = body.unparsed_head.take();
        Self { inner: BodyKind::Upstream(body), unparsed_head }
    }

    const fn of(inner: BodyKind) -> Self {
        Self { inner, unparsed_head: None }
    }

    /// A body that passes another one on. The edge looks for `unparsed_head` in the outer body, so the inner one must
    /// not have it.
    #[must_use]
    pub fn followed(follower: Box<dyn BodyFollower>, unparsed_head: Option<UnparsedHead>) -> Self {
        Self { inner: BodyKind::Followed(follower), unparsed_head }
    }

    /// Takes the next bytes of a response without a copy, if many have arrived on a backend's socket. `None`: poll for
    /// a frame.
    ///
    /// Only a poll reports the end of the body, also if these bytes were its last.
    pub fn splice_response(&mut self) -> Option<SplicedBytes> {
        match &mut self.inner {
            BodyKind::Upstream(body) => body.splice(),
            BodyKind::Followed(follower) => follower.splice_response(),
            BodyKind::Whole(_) | BodyKind::Client(_) | BodyKind::Boxed(_) => None,
        }
    }

    /// The body, if it is read straight from a client.
    fn as_client_mut(&mut self) -> Option<&mut ClientBody> {
        if let BodyKind::Client(body) = &mut self.inner { Some(body) } else { None }
    }

    /// How long a response body may stall. `None`: the listener's limit holds.
    #[must_use]
    pub fn idle_max(&self) -> Option<Duration> {
        match &self.inner {
            BodyKind::Upstream(body) => body.silence_max(),
            BodyKind::Followed(follower) => follower.idle_max(),
            BodyKind::Whole(_) | BodyKind::Client(_) | BodyKind::Boxed(_) => None,
        }
    }

    /// How long the client may take nothing of a response. `None`: the listener's limit holds.
    #[must_use]
    #[inline]
    pub fn client_pause(&self) -> Option<ClientPause> {
        match &self.inner {
            BodyKind::Upstream(body) => body.client_pause(),
            BodyKind::Followed(follower) => follower.client_pause(),
            BodyKind::Whole(_) | BodyKind::Client(_) | BodyKind::Boxed(_) => None,
        }
    }

    /// Tells a response without an end of its own that its connection is about to close. May be called repeatedly.
    #[cold]
    pub fn begin_drain(&mut self) {
        if let BodyKind::Followed(follower) = &mut self.inner {
            follower.begin_drain();
        }
    }

    /// Lets a response send the rest of its request, or leave its backend, although its client takes no frame at the moment.
    pub fn poll_while_unread(&mut self, cx: &mut Context<'_>) {
        match &mut self.inner {
            BodyKind::Followed(follower) => follower.poll_while_unread(cx),
            BodyKind::Upstream(body) => body.send_request(cx),
            BodyKind::Whole(_) | BodyKind::Client(_) | BodyKind::Boxed(_) => {}
        }
    }

    /// The client of a request. Each request of HTTP/1.1 whose method is not safe has one, also without content.
    #[inline]
    #[must_use]
    pub fn client(&self) -> Option<ClientHandle> {
        if let BodyKind::Client(body) = &self.inner { Some(body.client()) } else { None }
    }

    /// Sets how long the client may pause inside a request body.
    #[cold]
    pub fn set_client_pause_max(&mut self, pause_max: Duration) {
        if let Some(body) = self.as_client_mut() {
            body.set_pause_max(pause_max);
        }
    }

    /// Whether the client sends the body only after `100 Continue`. The edge sends that when the body is first polled.
    pub(crate) fn awaits_continue(&self) -> bool {
        match &self.inner {
            BodyKind::Client(body) => body.awaits_continue(),
            BodyKind::Whole(_) | BodyKind::Upstream(_) | BodyKind::Followed(_) | BodyKind::Boxed(_) => false,
        }
    }

    /// Attaches a part of the message's head. The receiver must look for it with [`Body::unparsed_head_mut`].
    #[must_use]
    pub fn with_unparsed_head(self, unparsed_head: Option<UnparsedHead>) -> Self {
        Self { unparsed_head, ..self }
    }

    pub(crate) fn unparsed_head(&self) -> Option<&UnparsedHead> {
        self.unparsed_head.as_ref()
    }

    /// The part of the message's head that is not in its header map. `None`: the map is complete.
    #[inline]
    pub fn unparsed_head_mut(&mut self) -> &mut Option<UnparsedHead> {
        &mut self.unparsed_head
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::empty()
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self::of(BodyKind::Whole((!bytes.is_empty()).then_some(bytes)))
    }
}

impl From<&'static str> for Body {
    fn from(text: &'static str) -> Self {
        Bytes::from_static(text.as_bytes()).into()
    }
}

impl From<String> for Body {
    fn from(text: String) -> Self {
        Bytes::from(text).into()
    }
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl From<Incoming> for Body {
    fn from(incoming: Incoming) -> Self {
        Self::boxed(incoming)
    }
}

impl From<ClientBody> for Body {
    fn from(body: ClientBody) -> Self {
        Self::of(BodyKind::Client(body))
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match &self.inner {
            BodyKind::Whole(_) => "Whole",
            BodyKind::Client(_) => "Client",
            BodyKind::Upstream(_) => "Upstream",
            BodyKind::Followed(_) => "Followed",
            BodyKind::Boxed(_) => "Boxed",
        };
        write!(f, "Body::{kind}({:?})", http_body::Body::size_hint(self))
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    #[inline]
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut self.inner {
            BodyKind::Whole(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            BodyKind::Client(body) => body.poll_frame(cx),
            BodyKind::Upstream(body) => body.poll_frame(cx),
            BodyKind::Followed(follower) => follower.poll_frame(cx),
            BodyKind::Boxed(body) => body.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.inner {
            BodyKind::Whole(bytes) => bytes.is_none(),
            BodyKind::Client(body) => body.is_end_stream(),
            BodyKind::Upstream(body) => body.is_end_stream(),
            BodyKind::Followed(follower) => follower.is_end_stream(),
            BodyKind::Boxed(body) => body.is_end_stream(),
        }
    }

    #[inline]
    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            BodyKind::Whole(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, |b| b.len() as u64)),
            BodyKind::Client(body) => body.size_hint(),
            BodyKind::Upstream(body) => body.size_hint(),
            BodyKind::Followed(follower) => follower.size_hint(),
            BodyKind::Boxed(body) => body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body::Body as _;
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn body_made_of_bytes_has_a_length_and_ends_after_one_frame() {
        let mut body = Body::from("hello");
        assert_eq!(body.size_hint().exact(), Some(5));
        assert!(!body.is_end_stream());
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "hello");
        assert!(body.is_end_stream());
        assert!(body.frame().await.is_none());
        assert!(Body::from(Bytes::new()).is_end_stream());
    }

    #[tokio::test]
    async fn boxed_body_yields_the_data_of_its_source() {
        let body = Body::boxed(http_body_util::Full::new(Bytes::from_static(b"abc")));
        assert_eq!(body.collect().await.unwrap().to_bytes(), "abc");
    }
}
