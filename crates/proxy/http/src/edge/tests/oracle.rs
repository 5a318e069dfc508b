//! The crate hyper as a server of HTTP/1.1, with which tests and fuzzers compare our own server.
//!
//! The fuzzers compile this file, too. So it takes the types of the listener from the module above it.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio::time::{Sleep, sleep, timeout};

use super::{Body, BoxError, ConnectionInfo, WorkerService};

/// Longest life of a connection: longer than all other timers together.
const LIFE_MAX: Duration = Duration::from_secs(60);
/// Longest pause of a client inside a body.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Limits for reading the rest of an unwanted body, in bytes and in time. Our own server has the same limits.
const LEFTOVER_BYTES_MAX: u64 = 64 << 10;
const LEFTOVER_TIME: Duration = Duration::from_secs(1);

/// Serves a connection until it ends. Returns `error` if it ended because of what the client sent.
pub(super) async fn serve<S: WorkerService>(
    stream: DuplexStream,
    headers_max: usize,
    service: S,
) -> &'static str {
    let service = Rc::new(service);
    let answer = service_fn(move |request| answer(Rc::clone(&service), request));
    let mut builder = http1::Builder::new();
    builder.half_close(true).title_case_headers(true).header_read_timeout(None);
    builder.max_buf_size(64 << 10).max_headers(headers_max);
    match timeout(LIFE_MAX, builder.serve_connection(TokioIo::new(stream), answer)).await {
        Ok(Err(_)) => "error",
        Ok(Ok(())) | Err(_) => "finished",
    }
}

/// Answers a request. The connection cannot continue before the rest of the request's body is read.
async fn answer<S: WorkerService>(
    service: Rc<S>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let info = ConnectionInfo { peer: local, local, tls: false, http2: false };
    let awaits_continue = request.headers().contains_key(header::EXPECT);
    let (head, incoming) = request.into_parts();
    if incoming.is_end_stream() {
        return Ok(service.call(Request::from_parts(head, Body::empty()), info).await);
    }
    let upload = Rc::new(Upload { incoming: RefCell::new(incoming), ended: Cell::new(false) });
    let body = Body::boxed(UploadBody { upload: Rc::clone(&upload), pause: None });
    let mut response = service.call(Request::from_parts(head, body), info).await;
    // Reading on would send `100 Continue` and so ask the client for a body that no one wants.
    if !upload.ended.get() && (awaits_continue || !drop_rest(upload).await) {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Reads and drops the rest of a body if it is small. `false` when a part of the body stays unread.
async fn drop_rest(upload: Rc<Upload>) -> bool {
    // The response may still read the body.
    let Some(Upload { incoming, .. }) = Rc::into_inner(upload) else { return false };
    let rest = incoming.into_inner();
    let is_small = rest.size_hint().upper().is_some_and(|upper| upper <= LEFTOVER_BYTES_MAX);
    is_small && matches!(timeout(LEFTOVER_TIME, rest.collect()).await, Ok(Ok(_)))
}

/// A request's body, shared between the service and its connection.
struct Upload {
    incoming: RefCell<Incoming>,
    ended: Cell<bool>,
}

/// The body as the service reads it. Fails when the client stops sending.
struct UploadBody {
    upload: Rc<Upload>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl http_body::Body for UploadBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        let mut incoming = this.upload.incoming.borrow_mut();
        if let Poll::Ready(frame) = Pin::new(&mut *incoming).poll_frame(cx) {
            this.pause = None;
            this.upload.ended.set(frame.is_none() || incoming.is_end_stream());
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        ready!(this.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE_MAX))).as_mut().poll(cx));
        Poll::Ready(Some(Err("the client has stopped sending".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.upload.incoming.borrow().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.upload.incoming.borrow().size_hint()
    }
}
