//! Tests of the edge over real sockets on loopback. Waits are bounded by [`SOON`], far above the time that any of them
//! takes.

mod backlog;
mod hostile;
mod http;
mod http1;
mod http2;
mod limits;
mod listeners;
mod oracle;
mod proxy_protocol;
#[path = "../../../net/src/tls/self_signed.rs"]
mod self_signed;
mod shutdown;

use std::future::pending;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Mutex;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ::http::{Request, Response, StatusCode};
use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use ringway_net::edge::DrainSignal;
use ringway_net::edge::tasks::Tasks;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use super::connection::serve_opened;
use super::memory::AlwaysReadable;
use super::*;
use crate::body::BoxError;
use crate::counters::{
    BodyStall, ConnectionEnd, ConnectionPhase, EdgeCounters, EdgeRejection, Gauge, HandshakeFailure, Label,
    WorkerReservation,
};

/// How long a test waits for an event that must happen.
const SOON: Duration = Duration::from_secs(60);

/// How late the service answers requests for `/late`. Only tests whose time is paused can wait for it.
pub(super) const LATE: Duration = Duration::from_secs(240);

/// A timeout that a test waits for.
const SHORT: Duration = Duration::from_millis(100);

/// A listener whose service behaves as the request's path says.
struct Bed {
    edge: Edge,
    metrics: TestMetrics,
    /// Opening it lets requests for `/gate` finish.
    gate: watch::Sender<bool>,
    /// Ends a request for `/block`, which blocks its worker's whole thread.
    unblock: std::sync::mpsc::Sender<()>,
}

impl Bed {
    /// Starts a listener with one worker, unless `change` sets another number.
    fn start(change: impl FnOnce(&mut EdgeOptions)) -> Self {
        let mut options = EdgeOptions { workers: 1, ..EdgeOptions::default() };
        change(&mut options);
        let metrics = TestMetrics::default();
        let (gate, gated) = watch::channel(false);
        let (unblock, blocked) = std::sync::mpsc::channel();
        let blocked = Arc::new(Mutex::new(blocked));
        let make = move |worker| Puppet { worker, gate: gated.clone(), blocked: Arc::clone(&blocked) };
        Self { edge: Edge::start(options, &metrics, make).unwrap(), metrics, gate, unblock }
    }

    fn addr(&self) -> SocketAddr {
        self.edge.addr()
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.addr()).await.unwrap()
    }

    /// Sends `bytes` on a new connection and reads until the server closes it.
    async fn exchange(&self, bytes: impl AsRef<[u8]>) -> String {
        let mut stream = self.connect().await;
        stream.write_all(bytes.as_ref()).await.unwrap();
        read_to_end(&mut stream).await
    }

    /// An HTTP/2 client with prior knowledge.
    async fn http2(&self) -> hyper::client::conn::http2::SendRequest<Outgoing> {
        http2_client(self.connect().await).await
    }

    /// The value of one series, e.g. `connections{phase="http1"}`; 0 if it is absent.
    fn metric(&self, series: &str) -> u64 {
        metric(&self.metrics, series)
    }

    /// Waits until a series has this value.
    async fn until(&self, series: &str, value: u64) {
        until(&self.metrics, series, value).await;
    }
}

/// The counters of a listener's workers. Tests read them by the names that a scrape gives them.
#[derive(Debug, Default)]
struct TestMetrics(Mutex<Vec<Arc<EdgeCounters>>>);

impl EdgeMetrics for TestMetrics {
    fn reserve_worker(&self) -> (WorkerReservation, Arc<EdgeCounters>) {
        let mut workers = self.0.lock().unwrap();
        let counters = Arc::<EdgeCounters>::default();
        let reservation = WorkerReservation::new(WorkerId(workers.len()), &counters.worker).unwrap();
        workers.push(Arc::clone(&counters));
        (reservation, counters)
    }
}

fn metric(metrics: &TestMetrics, series: &str) -> u64 {
    metrics.0.lock().unwrap().iter().map(|counters| value_of(counters, series)).sum()
}

/// One worker's part of a series.
fn value_of(counters: &EdgeCounters, series: &str) -> u64 {
    fn at<L: Label>(text: &str) -> usize {
        L::ALL.iter().position(|value| value.text() == text).unwrap()
    }
    let gauge = |gauge: &Gauge| u64::try_from(gauge.value()).unwrap();
    let (name, label) = series.split_once("=\"").unwrap_or((series, ""));
    let label = label.trim_end_matches("\"}");
    let counter = match name {
        "workers" => return gauge(&counters.worker.running),
        "requests_in_flight" => return gauge(&counters.requests_in_flight),
        "connections{phase" => return gauge(&counters.connections[at::<ConnectionPhase>(label)]),
        "connections_accepted_total" => &counters.worker.connections_accepted,
        "connections_ended_total{cause" => &counters.worker.connections_ended[at::<ConnectionEnd>(label)],
        "edge_rejections_total{reason" => &counters.worker.rejections[at::<EdgeRejection>(label)],
        "tls_handshake_failures_total{reason" => {
            &counters.worker.handshake_failures[at::<HandshakeFailure>(label)]
        }
        "body_stalls_total{body" => &counters.body_stalls[at::<BodyStall>(label)],
        "backlog_departures_total" => &counters.worker.backlog_departures,
        "panics_total" => &counters.worker.panics,
        _ => panic!("no test reads {series}"),
    };
    counter.value()
}

async fn until(metrics: &TestMetrics, series: &str, value: u64) {
    ringway_testkit::wait::until(&format!("{series} is {value}"), async || metric(metrics, series) == value)
        .await;
}

/// `None` after [`SOON`].
async fn soon<T>(future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(SOON, future).await.ok()
}

/// Reads until the server closes or resets the connection.
async fn read_to_end(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> String {
    let mut bytes = Vec::new();
    let _ = soon(stream.read_to_end(&mut bytes)).await.expect("the server closes the connection");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Reads one HTTP/1.1 response with a Content-Length: head and body.
async fn read_response(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> (String, String) {
    let mut bytes = Vec::new();
    let read = async {
        loop {
            let text = String::from_utf8_lossy(&bytes).into_owned();
            if let Some((head, body)) = text.split_once("\r\n\r\n") {
                let length = head
                    .to_lowercase()
                    .lines()
                    .find_map(|l| l.strip_prefix("content-length: ")?.parse().ok());
                if body.len() == length.unwrap_or(0usize) {
                    return (head.to_owned(), body.to_owned());
                }
            }
            let mut byte = [0];
            assert_eq!(stream.read(&mut byte).await.unwrap(), 1, "closed after {text:?}");
            bytes.extend(byte);
        }
    };
    soon(read).await.expect("a response")
}

/// Serves a client until its connection ends. No timeout for idle connections or bodies applies.
pub(super) async fn serve_stream(
    stream: DuplexStream,
    http2: bool,
    drain: Rc<DrainSignal>,
) -> (ConnectionEnd, Duration) {
    let hour = Duration::from_secs(3_600);
    let options = EdgeOptions {
        abort_on_close: false,
        idle_timeout: hour,
        header_timeout: hour,
        body_idle_timeout: hour,
        ..EdgeOptions::default()
    };
    serve_stream_with(stream, http2, drain, options).await
}

pub(super) async fn serve_stream_with(
    stream: DuplexStream,
    http2: bool,
    drain: Rc<DrainSignal>,
    options: EdgeOptions,
) -> (ConnectionEnd, Duration) {
    serve_counted_stream(stream, http2, drain, options, Arc::default()).await
}

pub(super) async fn serve_counted_stream(
    stream: DuplexStream,
    http2: bool,
    drain: Rc<DrainSignal>,
    options: EdgeOptions,
    counters: Arc<EdgeCounters>,
) -> (ConnectionEnd, Duration) {
    let service = Rc::new(Puppet::new(WorkerId(0)));
    let gate = gate(Rc::clone(&service), 9);
    let handle = WorkerHandle { id: WorkerId(0), tasks: Tasks::counted(&counters.worker), drain };
    let worker = Rc::new(ConnectionContext::new(Arc::new(options), counters, &handle, service));
    let (tasks, stream, watch) = (handle.tasks, AlwaysReadable(stream), handle.drain.watch());
    let info = ConnectionInfo { http2, ..ConnectionInfo::without_network() };
    let started = Instant::now();
    let end = tokio::select! {
        end = serve_opened(stream, &[], info, worker, gate, watch) => end,
        never = tasks.run() => match never {},
    };
    (end, started.elapsed())
}

type Outgoing = http_body_util::Full<Bytes>;

async fn http2_client<T>(stream: T) -> hyper::client::conn::http2::SendRequest<Outgoing>
where
    T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let io = hyper_util::rt::TokioIo::new(stream);
    let executor = hyper_util::rt::TokioExecutor::new();
    let (sender, connection) = hyper::client::conn::http2::handshake(executor, io).await.unwrap();
    tokio::spawn(connection);
    sender
}

fn get(path: &str) -> Request<Outgoing> {
    Request::get(format!("http://ringway.test{path}")).body(Outgoing::default()).unwrap()
}

async fn text<B>(response: Response<B>) -> String
where
    B: http_body::Body<Data = Bytes>,
    B::Error: std::fmt::Debug,
{
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
}

thread_local! {
    /// The only frame of the endless response to `/quiet`.
    pub(super) static QUIET_FRAME: Bytes = Bytes::from(b"message".to_vec());
}

/// A service that behaves as the request's path says.
pub(super) struct Puppet {
    worker: WorkerId,
    gate: watch::Receiver<bool>,
    blocked: Arc<Mutex<std::sync::mpsc::Receiver<()>>>,
}

impl Puppet {
    pub(super) fn new(worker: WorkerId) -> Self {
        Self {
            worker,
            gate: watch::channel(false).1,
            blocked: Arc::new(Mutex::new(std::sync::mpsc::channel().1)),
        }
    }
}

impl WorkerService for Puppet {
    async fn call(self: Rc<Self>, request: Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        match request.uri().path() {
            "/echo" => Response::new(request.into_body()),
            "/worker" => Response::new(self.worker.0.to_string().into()),
            "/connection" => {
                let protocol = if connection.http2 { "http2" } else { "http1" };
                let security = if connection.tls { "tls" } else { "clear" };
                Response::new(format!("{protocol} {security} {}", connection.peer).into())
            }
            "/gate" => {
                self.gate.clone().wait_for(|open| *open).await.unwrap();
                Response::new("through".into())
            }
            "/block" => {
                self.blocked.lock().unwrap().recv().unwrap();
                Response::new("unblocked".into())
            }
            "/framing" => {
                let headers = request.headers();
                let all = |name| headers.get_all(name).iter().collect::<Vec<_>>();
                let (length, coding) = (all(header::CONTENT_LENGTH), all(header::TRANSFER_ENCODING));
                let hosts = all(header::HOST).len();
                Response::new(format!("length {length:?} coding {coding:?} hosts {hosts}").into())
            }
            "/bytes" => Response::new("x".repeat(request.uri().query().unwrap().parse().unwrap()).into()),
            "/quiet" => {
                let mut frame = Some(Ok::<_, BoxError>(Frame::data(QUIET_FRAME.with(Bytes::clone))));
                let next =
                    move |_: &mut Context<'_>| frame.take().map_or(Poll::Pending, |it| Some(it).into());
                Response::new(Body::boxed(http_body_util::StreamBody::new(futures_util::stream::poll_fn(
                    next,
                ))))
            }
            "/never" => pending().await,
            "/late" => {
                sleep(LATE).await;
                Response::new("late".into())
            }
            "/events" => {
                Response::new(Body::boxed(Chunks { left: 1, then: After::Event(Box::pin(sleep(LATE))) }))
            }
            "/panic" => panic!("asked to"),
            "/stall" => Response::new(Body::boxed(Chunks { left: 1, then: After::Wait })),
            "/flood" => Response::new(Body::boxed(Chunks { left: usize::MAX, then: After::Wait })),
            "/fail" => Response::new(Body::boxed(Chunks { left: 1, then: After::Fail })),
            "/pieces" => Response::new(Body::boxed(Chunks { left: 2, then: After::Trailers })),
            "/short" => answer_of(&[("content-length", "10")]),
            "/long" => answer_of(&[("content-length", "3")]),
            "/dated" => answer_of(&[("date", "then")]),
            "/last" => answer_of(&[("connection", "x, Close")]),
            "/framed" => answer_of(&[("transfer-encoding", "chunked"), ("content-length", "5")]),
            "/status" => {
                let mut response = Response::new(Body::empty());
                let status = request.uri().query().unwrap_or_default();
                *response.status_mut() = StatusCode::from_bytes(status.as_bytes()).unwrap();
                response
            }
            "/upload" => {
                let body = request.into_body();
                let size =
                    tokio::task::spawn_local(async move { body.collect().await.unwrap().to_bytes().len() });
                let size = size.await.unwrap();
                self.gate.clone().wait_for(|open| *open).await.unwrap();
                Response::new(size.to_string().into())
            }
            "/aside" => {
                tokio::task::spawn_local(request.into_body().collect());
                pending().await
            }
            "/read" => match request.into_body().collect().await {
                Ok(body) => Response::new(body.to_bytes().len().to_string().into()),
                Err(error) => {
                    let status = if error.is::<BodyIdle>() { 408 } else { 400 };
                    let mut response = Response::new(error.to_string().into());
                    *response.status_mut() = StatusCode::from_u16(status).unwrap();
                    response
                }
            },
            other => Response::new(format!("{} {other}", request.method()).into()),
        }
    }
}

/// A response with a body of five bytes and these fields.
fn answer_of(fields: &[(&'static str, &'static str)]) -> Response<Body> {
    let mut response = Response::new("12345".into());
    for (name, value) in fields {
        response.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    response
}

/// A body of equal chunks, then the given end.
struct Chunks {
    left: usize,
    then: After,
}

enum After {
    Wait,
    Fail,
    Trailers,
    /// One more chunk at this time.
    Event(Pin<Box<Sleep>>),
    End,
}

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        const CHUNK: &[u8] = &[b'x'; 16 * 1_024];
        if self.left > 0 {
            self.left -= 1;
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(CHUNK)))));
        }
        match &mut self.then {
            After::Event(time) => {
                ready!(time.as_mut().poll(cx));
                self.then = After::End;
                Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"event")))))
            }
            After::Wait => Poll::Pending,
            After::Fail => Poll::Ready(Some(Err("out of chunks".into()))),
            After::Trailers => {
                self.then = After::End;
                let sum = [(header::HeaderName::from_static("x-sum"), HeaderValue::from_static("7"))];
                Poll::Ready(Some(Ok(Frame::trailers(sum.into_iter().collect()))))
            }
            After::End => Poll::Ready(None),
        }
    }
}
