//! The body that a layer sees, and the guard around a body that a layer has made.

use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use ringway_http::body::lent::LentBody;
use send_wrapper::SendWrapper;

use super::BoxError;
use super::call::{LayerFault, catch_panic};

type NextFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;
type AnyBody = Pin<Box<dyn http_body::Body<Data = Bytes, Error = BoxError>>>;

/// The body of the requests that a layer gets, and of the responses of [`Next`](super::Next).
///
/// It streams, and has no limit of size: wrap it in `http_body_util::Limited` before you collect it. It must stay on the
/// thread of its worker, unless it was made of bytes.
///
/// A layer may pass on a body of any other type. The proxy takes the length of a message from
/// [`size_hint`](http_body::Body::size_hint), and corrects `Content-Length`. A body without an exact size is streamed.
///
/// ```
/// # use ringway_proxy::layer::Body;
/// let refusal = http::Response::builder().status(403).body(Body::from("not for you"));
/// ```
pub struct Body(pub(super) BodyKind);

pub(super) enum BodyKind {
    Whole(Bytes),
    /// A body of the client or of the router.
    Lent(SendWrapper<LentBody>),
    /// Polling it runs code of the user.
    Foreign(SendWrapper<AnyBody>),
}

impl Body {
    /// A body without bytes.
    #[must_use]
    pub fn empty() -> Self {
        Bytes::new().into()
    }

    /// Converts any body. So a layer can return its own responses and wrapped ones as one type.
    pub fn new<B>(body: B) -> Self
    where
        B: http_body::Body + 'static,
        B::Error: Into<BoxError>,
    {
        let mut slot = Some(body);
        let same = (&mut slot as &mut dyn Any).downcast_mut::<Option<Self>>().and_then(Option::take);
        slot.map(Self::foreign).or(same).unwrap_or_default()
    }

    fn foreign<B: http_body::Body<Error: Into<BoxError>> + 'static>(body: B) -> Self {
        Self(BodyKind::Foreign(SendWrapper::new(Box::pin(InBytes(Box::pin(body.map_err(Into::into)))))))
    }

    pub(super) fn lent(body: LentBody) -> Self {
        Self(BodyKind::Lent(SendWrapper::new(body)))
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        match &mut self.0 {
            BodyKind::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            BodyKind::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            BodyKind::Lent(body) => Pin::new(&mut **body).poll_frame(cx),
            BodyKind::Foreign(body) => body.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Whole(bytes) => bytes.is_empty(),
            BodyKind::Lent(body) => body.is_end_stream(),
            BodyKind::Foreign(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodyKind::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            BodyKind::Lent(body) => body.size_hint(),
            BodyKind::Foreign(body) => body.size_hint(),
        }
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::empty()
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self(BodyKind::Whole(bytes))
    }
}

impl From<&'static str> for Body {
    fn from(text: &'static str) -> Self {
        Bytes::from(text).into()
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

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body").finish_non_exhaustive()
    }
}

/// Converts the data of a body to [`Bytes`]. `BodyExt::map_frame` would lose the body's size.
struct InBytes<B>(Pin<Box<B>>);

impl<B: http_body::Body<Error = BoxError>> http_body::Body for InBytes<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        let in_bytes = |mut data: B::Data| data.copy_to_bytes(data.remaining());
        self.0.as_mut().poll_frame(cx).map_ok(|frame| frame.map_data(in_bytes))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// A body of the user inside the proxy. Its panics become errors, so that they unwind no connection.
pub(super) struct GuardedBody<F> {
    /// `None` after the end or a failure.
    body: Option<AnyBody>,
    /// A result that was polled ahead.
    next: Option<Result<Frame<Bytes>, BoxError>>,
    size: SizeHint,
    /// Counts a fault, and returns the error for the reader.
    on_fault: F,
}

impl<F: Fn(LayerFault) -> BoxError + Unpin> GuardedBody<F> {
    /// `was_empty`: the body that this one probably wraps had no frames. Many wrappers do not pass that on, but a
    /// gRPC status in a head counts only if the head ends the stream. So such a body is polled once.
    pub(super) async fn new(body: AnyBody, was_empty: bool, on_fault: F) -> Self {
        let mut guarded = Self { body: Some(body), next: None, size: SizeHint::default(), on_fault };
        guarded.read_size();
        if was_empty && guarded.body.is_some() {
            let size = guarded.size;
            let polled = poll_fn(|cx| Poll::Ready(Pin::new(&mut guarded).poll_frame(cx))).await;
            if let Poll::Ready(Some(result)) = polled {
                // A panic behind the frame takes its place.
                if guarded.next.get_or_insert(result).is_ok() {
                    guarded.size = size;
                }
            }
        }
        guarded
    }

    /// Asks the body for its size here, where a panic can become its next result.
    fn read_size(&mut self) {
        let Some(body) = &self.body else { return };
        match catch_panic(|| (!body.is_end_stream()).then(|| body.size_hint())) {
            Ok(Some(size)) => self.size = size,
            Ok(None) => self.end(),
            Err(fault) => self.next = Some(Err(self.fail(fault))),
        }
    }

    fn end(&mut self) {
        self.size = SizeHint::with_exact(0);
        // The message is complete or has failed already, so a panic of the destructor changes nothing.
        let _ = catch_panic(|| self.body = None);
    }

    fn fail(&mut self, fault: LayerFault) -> BoxError {
        let error = (self.on_fault)(fault);
        self.end();
        // A reader must not take the body for an empty one.
        self.size = SizeHint::default();
        error
    }
}

impl<F: Fn(LayerFault) -> BoxError + Unpin> http_body::Body for GuardedBody<F> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        if let Some(result) = self.next.take() {
            self.read_size();
            return Poll::Ready(Some(result));
        }
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        Poll::Ready(match catch_panic(|| body.as_mut().poll_frame(cx)) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(Some(Ok(frame)))) => {
                self.read_size();
                Some(Ok(frame))
            }
            Ok(Poll::Ready(None)) => {
                self.end();
                None
            }
            Ok(Poll::Ready(Some(Err(error)))) => Some(Err(self.fail(LayerFault::Error(error)))),
            Err(fault) => Some(Err(self.fail(fault))),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_none() && self.next.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.size
    }
}
