//! The router as a library: a [`tower_service::Service`] inside a client program.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use ringway_http::body::{Body, BoxError};
use ringway_http::edge::ConnectionInfo;
use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::LocalSet;

use crate::metrics::Metrics;
use crate::options::{RouteError, RoutingOptions};
use crate::router::{ClusterFeed, Router, RouterError, Routers};

/// Maximum number of requests of one embedded router that have no response head yet. Further requests wait.
pub const EMBEDDED_REQUESTS_MAX: usize = 4_096;
/// Maximum number of frames of a response's body that wait for the program to read them.
const BODY_FRAMES_MAX: usize = 8;

/// A router inside a client program: sends each request to the owner of its key, without a proxy in between.
///
/// Clones share one router, which runs on a thread of its own, because the routing core keeps its pools, counters and
/// maps in cells of one thread. The thread costs two hand-overs per request (a few microseconds). In return the program
/// may use any runtime, and the service is `Send` whatever the requests' bodies are.
///
/// Dropping a response's future or body cancels the request at the node. The thread ends when the last clone and the
/// last response are dropped.
#[derive(Clone)]
pub struct EmbeddedRouter {
    requests: mpsc::UnboundedSender<EmbeddedRequest>,
    permits: Arc<Semaphore>,
    routers: Routers,
}

struct EmbeddedRequest {
    request: Request<UnsyncBoxBody<Bytes, BoxError>>,
    reply: oneshot::Sender<Response<EmbeddedBody>>,
}

/// Why an embedded router did not start.
#[derive(Debug, Error)]
pub enum EmbedError {
    /// The routing options cannot be served.
    #[error(transparent)]
    Router(#[from] RouterError),
    /// The operating system gave no thread or no event queue.
    #[error("cannot start the router's thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// The router's thread has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the embedded router has stopped")]
pub struct Stopped;

impl EmbeddedRouter {
    /// Starts a router for the cluster.
    ///
    /// # Errors
    /// [`EmbedError`]; nothing is left running.
    pub fn start(options: RoutingOptions, feed: ClusterFeed, metrics: &Metrics) -> Result<Self, EmbedError> {
        let routers = Routers::new(options, feed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (requests, queue) = mpsc::unbounded_channel();
        let (metrics, worker_routers) = (metrics.clone(), routers.clone());
        let run = move || {
            let (_reservation, metrics) = metrics.reserve_worker();
            let router = worker_routers.make(metrics);
            LocalSet::new().block_on(&runtime, serve_requests(router, queue));
        };
        std::thread::Builder::new().name("ringway-embedded".to_owned()).spawn(run)?;
        Ok(Self { requests, permits: Arc::new(Semaphore::new(EMBEDDED_REQUESTS_MAX)), routers })
    }

    /// Routes new requests by these options ([`Routers::reload`]).
    ///
    /// # Errors
    /// The options cannot be served; nothing has changed.
    pub fn reload(&self, options: RoutingOptions) -> Result<(), RouteError> {
        self.routers.reload(options)
    }
}

async fn serve_requests(router: Router, mut queue: mpsc::UnboundedReceiver<EmbeddedRequest>) {
    let mut tasks = tokio::task::JoinSet::new();
    while let Some(embedded_request) = queue.recv().await {
        tasks.spawn_local(serve_request(router.clone(), embedded_request));
        while tasks.try_join_next().is_some() {}
    }
    while tasks.join_next().await.is_some() {}
}

async fn serve_request(router: Router, embedded_request: EmbeddedRequest) {
    let EmbeddedRequest { mut request, mut reply } = embedded_request;
    if request.uri().authority().is_none() && !request.headers().contains_key(header::HOST) {
        request.headers_mut().insert(header::HOST, HeaderValue::from_static("ringway"));
    }
    let request = request.map(Body::boxed);
    let response = tokio::select! {
        response = router.serve(request, ConnectionInfo::without_network()) => response,
        () = reply.closed() => return,
    };
    let (parts, body) = response.into_parts();
    let (messages, embedded_body) = EmbeddedBody::of(&body);
    if reply.send(Response::from_parts(parts, embedded_body)).is_ok() && !body.is_end_stream() {
        send_body(body, messages).await;
    }
}

/// Sends a body's frames to the program until the body ends or the program drops it.
async fn send_body(mut body: Body, messages: mpsc::Sender<BodyMessage>) {
    loop {
        let message = tokio::select! {
            frame = body.frame() => frame.map_or(BodyMessage::End, BodyMessage::Frame),
            () = messages.closed() => return,
        };
        let is_last = matches!(message, BodyMessage::End);
        if messages.send(message).await.is_err() || is_last {
            return;
        }
    }
}

impl<B> tower_service::Service<Request<B>> for EmbeddedRouter
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<EmbeddedBody>;
    type Error = Stopped;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Stopped>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Stopped>> {
        Poll::Ready(if self.requests.is_closed() { Err(Stopped) } else { Ok(()) })
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (requests, permits) = (self.requests.clone(), Arc::clone(&self.permits));
        let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
        Box::pin(async move {
            let _permit = permits.acquire().await.map_err(|_| Stopped)?;
            let (reply, response) = oneshot::channel();
            requests.send(EmbeddedRequest { request, reply }).map_err(|_| Stopped)?;
            drop(requests);
            response.await.map_err(|_| Stopped)
        })
    }
}

impl fmt::Debug for EmbeddedRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedRouter").finish_non_exhaustive()
    }
}

/// A message from the router's thread about a response's body.
enum BodyMessage {
    Frame(Result<Frame<Bytes>, BoxError>),
    /// The body is complete. An explicit message, because the channel also closes if the router's thread panics.
    End,
}

/// The channel closed before the end of the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the response was cut short: the embedded router failed or has stopped")]
struct TruncatedBody;

/// The body of a response, received frame by frame. A body that breaks off ends with an error.
pub struct EmbeddedBody {
    messages: mpsc::Receiver<BodyMessage>,
    size: SizeHint,
    has_ended: bool,
}

impl EmbeddedBody {
    /// The program's end of `body`, and the sender that feeds it.
    fn of(body: &Body) -> (mpsc::Sender<BodyMessage>, Self) {
        let (sender, messages) = mpsc::channel(BODY_FRAMES_MAX);
        (sender, Self { messages, size: body.size_hint(), has_ended: body.is_end_stream() })
    }
}

impl http_body::Body for EmbeddedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let frame = match std::task::ready!(self.messages.poll_recv(cx)) {
            Some(BodyMessage::Frame(frame)) => Some(frame),
            Some(BodyMessage::End) => None,
            None => Some(Err(TruncatedBody.into())),
        };
        self.size = SizeHint::default();
        self.has_ended = !matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }

    fn size_hint(&self) -> SizeHint {
        self.size
    }
}

impl fmt::Debug for EmbeddedBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedBody").field("size", &self.size).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a program receives of a response whose body yields the results of `next`.
    async fn received(next: impl FnMut() -> Option<&'static str> + Send + 'static) -> Result<Bytes, String> {
        let mut next = next;
        let frames = futures_util::stream::poll_fn(move |_| {
            Poll::Ready(
                next().map(|text| Ok::<_, BoxError>(Frame::data(Bytes::from_static(text.as_bytes())))),
            )
        });
        let body = Body::boxed(http_body_util::StreamBody::new(frames));
        let (messages, embedded_body) = EmbeddedBody::of(&body);
        let handed = tokio::task::spawn_local(send_body(body, messages));
        let collected = embedded_body.collect().await;
        let _ = handed.await;
        collected.map(http_body_util::Collected::to_bytes).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn panic_in_a_response_body_gives_a_truncated_body_error() {
        LocalSet::new()
            .run_until(async {
                let mut left = 2;
                let whole = received(move || {
                    left -= 1;
                    (left > 0).then_some("all of it")
                });
                assert_eq!(whole.await.unwrap(), "all of it");
                let mut left = 2;
                let broken = received(move || {
                    left -= 1;
                    assert!(left > 0, "as it was asked to");
                    Some("half of it")
                });
                assert_eq!(broken.await.unwrap_err(), TruncatedBody.to_string());
            })
            .await;
    }
}
