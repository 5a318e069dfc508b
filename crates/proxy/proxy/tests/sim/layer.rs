//! A user's layer that wraps both bodies.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::Limited;
use ringway_proxy::layer::{Body, BoxError, LayerFactory, Next};
use tower::layer::layer_fn;
use tower::{ServiceExt as _, service_fn};

use crate::plan::Millis;
use crate::world::sleep;

/// The crate `h2` ends a connection with many unread frames below half of this size.
const SPLIT_BYTES_MIN: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Layer {
    /// The wrappers tell neither the size nor the end of their bodies, like a stream.
    pub(crate) hides_size: bool,
    /// The layer builds new heads, which have no extensions.
    pub(crate) drops_extensions: bool,
    /// The time that the layer keeps each request.
    pub(crate) delay: Millis,
    pub(crate) failure: Option<UploadFailure>,
}

/// How the layer's wrapper of an upload fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadFailure {
    /// `Limited` with this size, which it reports as the exact size of a longer body.
    Limit(usize),
    /// An error in place of the end, as after a wrong checksum.
    AtEnd,
}

impl Layer {
    /// The seed's plan uses its remainders by 3, 4, 5 and 7.
    pub(crate) fn of_seed(seed: u64) -> Self {
        Self { hides_size: seed % 11 < 6, drops_extensions: seed % 13 < 3, delay: 0, failure: None }
    }

    pub(crate) fn factory(self) -> LayerFactory {
        LayerFactory::new(move || {
            layer_fn(move |next: Next| service_fn(move |request| self.respond(request, next.clone())))
        })
    }

    async fn respond(self, request: Request<Body>, next: Next) -> Result<Response<Wrapper>, Infallible> {
        let mut request = request.map(|body| match self.failure {
            Some(UploadFailure::Limit(bytes)) => Body::new(Limited::new(self.wrap(body), bytes)),
            Some(UploadFailure::AtEnd) => Body::new(Wrapper { fails_at_end: true, ..self.wrap(body) }),
            None => Body::new(self.wrap(body)),
        });
        if self.drops_extensions {
            request.extensions_mut().clear();
        }
        sleep(self.delay).await;
        Ok(next.oneshot(request).await?.map(|body| self.wrap(body)))
    }

    fn wrap(self, body: Body) -> Wrapper {
        Wrapper { body, rest: Bytes::new(), hides_size: self.hides_size, fails_at_end: false }
    }
}

/// Passes frames on in two halves.
struct Wrapper {
    body: Body,
    rest: Bytes,
    hides_size: bool,
    fails_at_end: bool,
}

impl http_body::Body for Wrapper {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if !self.rest.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.rest)))));
        }
        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &mut frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_mut()
                    && data.len() >= SPLIT_BYTES_MIN
                {
                    self.rest = data.split_off(data.len().div_ceil(2));
                }
            }
            // The proxy must not depend on the type of an error.
            Some(Err(error)) => *error = error.to_string().into(),
            None if self.fails_at_end => frame = Some(Err("the checksum is wrong".into())),
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        !self.hides_size && !self.fails_at_end && self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.body.size_hint().exact() {
            Some(length) if !self.hides_size => SizeHint::with_exact(length + self.rest.len() as u64),
            _ => SizeHint::default(),
        }
    }
}
