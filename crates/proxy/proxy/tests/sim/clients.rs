//! The model clients. Each request has a task, and the requests of a worker share their connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, Method};
use ringway_net::sim::Socket;
use ringway_proxy::Reason;
use tokio::io::{AsyncRead, AsyncWriteExt as _, ReadBuf, ReadHalf};
use tokio::task::{spawn_local, yield_now};
use tokio::time::timeout;

use crate::history::{Event, Head, Outcome};
use crate::plan::{
    BackendId, Conduct, Host, Key, Millis, Operation, Protocol, Request, RequestId, SMALL_BYTES, WorkerId,
};
use crate::wire::{self, Duplex, EVENT_STREAM, Fields, Http1, RESET_STREAM_MEMORY, Result, field};
use crate::world::{World, sleep};

/// A request that lasts this long hangs.
const PATIENCE: Millis = 400_000;
/// Number of pauses between the messages of a stream.
const STREAM_PAUSES: u64 = 4;

/// What clients keep between their requests.
#[derive(Default)]
pub(crate) struct Clients {
    idle_http1: RefCell<BTreeMap<WorkerId, Vec<Http1>>>,
    http2: RefCell<BTreeMap<WorkerId, Http2>>,
    /// Each user's sticky cookie, with the backend whose response has brought it.
    cookies: RefCell<BTreeMap<Key, (String, BackendId)>>,
}

impl Clients {
    pub(crate) fn disconnect(&self) {
        drop((self.idle_http1.take(), self.http2.take()));
    }
}

/// Makes one request of the plan.
pub(crate) async fn run(world: Rc<World>, id: RequestId) {
    let request = world.plan.requests[id];
    sleep(request.at).await;
    let (cookie, session) = world.clients.cookies.borrow().get(&request.key).cloned().unzip();
    world.record(Event::Began { id, session });
    let (patience, without_end) = match request.conduct {
        Conduct::ClosesAfter(time) | Conduct::ResetsAfter(time) => (time, Outcome::Left),
        _ => (PATIENCE, Outcome::Hung),
    };
    let mut client = Client { world: &world, id, request, cookie, may_reconnect: false };
    let outcome = timeout(Duration::from_millis(patience), client.call()).await.unwrap_or(without_end);
    world.record(Event::Ended { id, outcome });
}

struct Client<'w> {
    world: &'w World,
    id: RequestId,
    request: Request,
    cookie: Option<String>,
    /// The connection is reused and has brought no response, so the proxy may have closed it as idle.
    may_reconnect: bool,
}

impl Client<'_> {
    async fn call(&mut self) -> Outcome {
        let began = self.world.now();
        let mut result = self.exchange(true).await;
        // Only the failure of a dead connection comes within a few round trips.
        let is_prompt =
            self.world.now() <= began + self.request.upload_pause + 4 * self.world.plan.setup.delay_max;
        if result.is_err() && self.may_reconnect && is_prompt && !self.world.was_sent(self.id) {
            self.world.record(Event::Reconnected { id: self.id });
            result = self.exchange(false).await;
        }
        result.unwrap_or_else(|error| Outcome::Broken(error.to_string()))
    }

    async fn exchange(&mut self, may_reuse: bool) -> Result<Outcome> {
        match self.request.protocol {
            Protocol::Http1 => self.exchange_http1(may_reuse).await,
            Protocol::Http2 => self.exchange_http2(may_reuse).await,
        }
    }

    async fn exchange_http1(&mut self, may_reuse: bool) -> Result<Outcome> {
        let (Request { worker, conduct, .. }, idle) = (self.request, &self.world.clients.idle_http1);
        let reused = idle.borrow_mut().entry(worker).or_default().pop_if(|_| may_reuse);
        self.may_reconnect = reused.is_some();
        let mut connection = match reused {
            Some(connection) => connection,
            None => Http1::new(self.connect().await?),
        };
        self.world.record(Event::UsesPort { id: self.id, port: connection.socket.flow().local.port() });
        connection.socket.set_zero_linger(matches!(conduct, Conduct::ResetsAfter(_)));
        // A response can be waiting although the upload has failed.
        let upload = self.upload_http1(&mut connection).await;
        let ([_, status], headers) = connection.read_head().await?;
        let head = self.receive_head(status.parse().unwrap(), &headers).await;
        if status == "101" {
            return self.converse(Duplex::Http1(connection)).await;
        }
        let body = connection.read_body(&headers).await?;
        if upload.is_ok() && conduct != Conduct::HalfCloses && field(&headers, "connection") != Some("close")
        {
            idle.borrow_mut().entry(worker).or_default().push(connection);
        }
        Ok(self.judge_body(head, &body))
    }

    async fn upload_http1(&self, connection: &mut Http1) -> Result<()> {
        let (request, mut fields) = (self.request, self.fields());
        fields.push(("host", "sim".into()));
        if request.is_duplex() {
            fields.extend([("connection", "upgrade".into()), ("upgrade", "websocket".into())]);
            fields.push(("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==".into()));
        } else if request.upload_pause > 0 {
            fields.push(("transfer-encoding", "chunked".into()));
        }
        let (method, target) =
            (request.method(&self.world.plan.setup), wire::target(self.id, &self.world.plan));
        connection.write_head(&format!("{method} {target} HTTP/1.1"), &fields).await?;
        let mut body = wire::request_body(self.id, &self.world.plan);
        if request.upload_pause > 0 {
            connection.write_chunk(&body.split_to(request.bytes / 2)).await?;
            sleep(request.upload_pause).await;
            connection.write_chunk(&body).await?;
            connection.write_chunk(&[]).await?;
        } else if request.has_body() {
            connection.write(&body).await?;
        }
        if request.conduct == Conduct::HalfCloses {
            connection.socket.shutdown().await?;
        }
        Ok(())
    }

    async fn exchange_http2(&mut self, may_reuse: bool) -> Result<Outcome> {
        let (request, shared) = (self.request, &self.world.clients.http2);
        let reused = shared.borrow().get(&request.worker).filter(|_| may_reuse).cloned();
        self.may_reconnect = reused.is_some();
        let mut connection = match reused {
            Some(connection) => connection,
            None => Http2::open(self.connect().await?).await?,
        };
        shared.borrow_mut().insert(request.worker, connection.clone());
        let is_complete = !request.has_body() && !request.is_duplex();
        let (response, mut output) = connection.sender.send_request(self.http2_head(), is_complete)?;
        let _reading = connection.readers.enter().await;
        if request.has_body() {
            // A response can be waiting although the upload has failed.
            let mut body = wire::request_body(self.id, &self.world.plan);
            let _ = output.send_data(body.split_to(request.bytes / 2), false);
            sleep(request.upload_pause).await;
            let _ = output.send_data(body, true);
        }
        let (parts, mut input) = response.await?.into_parts();
        let head = self.receive_head(parts.status.as_u16(), &parts.headers).await;
        if request.is_duplex() && head.is_success() {
            return self.converse(Duplex::Http2(output, input)).await;
        }
        let body = wire::read_http2_body(&mut input).await?;
        if request.is_grpc(&self.world.plan.setup) && head.is_success() {
            let trailers = input.trailers().await?.unwrap_or_default();
            if field(&trailers, "grpc-status") != Some("0") {
                return Err(format!("the call has ended with {trailers:?}").into());
            }
        }
        Ok(self.judge_body(head, &body))
    }

    fn http2_head(&self) -> http::Request<()> {
        let (mut head, setup) = (http::Request::new(()), &self.world.plan.setup);
        *head.method_mut() = self.request.method(setup);
        *head.uri_mut() = format!("http://sim{}", wire::target(self.id, &self.world.plan)).parse().unwrap();
        *head.headers_mut() = wire::header_map(&self.fields());
        if self.request.is_duplex() && !self.request.is_grpc(setup) {
            *head.method_mut() = Method::CONNECT;
            head.extensions_mut().insert(h2::ext::Protocol::from_static("websocket"));
        }
        head
    }

    async fn connect(&self) -> io::Result<Socket> {
        Socket::connect(Host::Worker(self.request.worker).address(self.request.protocol)).await
    }

    /// The fields that both versions of HTTP have.
    fn fields(&self) -> Fields {
        let mut fields = Fields::from_iter(self.cookie.clone().map(|cookie| ("cookie", cookie)));
        if self.request.is_grpc(&self.world.plan.setup) {
            fields.extend([("content-type", "application/grpc".into()), ("te", "trailers".into())]);
        } else if self.request.is_duplex() {
            fields.push(("sec-websocket-version", "13".into()));
        } else if self.request.has_body() && self.request.upload_pause == 0 {
            fields.push(("content-length", self.request.bytes.to_string()));
        }
        match self.request.operation {
            Operation::Call { deadline } => fields.push(("grpc-timeout", format!("{deadline}m"))),
            Operation::GetAny => fields.push(("ringway-reads", "any".into())),
            Operation::Events { is_announced: true, .. } => fields.push(("accept", EVENT_STREAM.into())),
            _ => {}
        }
        fields.push(("x-request-id", self.id.to_string()));
        fields
    }

    async fn receive_head(&mut self, status: u16, headers: &HeaderMap) -> Head {
        self.may_reconnect = false;
        let number = |name| field(headers, name).map(|text| text.parse::<usize>().unwrap());
        let head = if let Some(backend) = number("x-backend") {
            if let Some(cookie) = field(headers, "set-cookie").and_then(|text| text.split(';').next()) {
                self.world
                    .clients
                    .cookies
                    .borrow_mut()
                    .insert(self.request.key, (cookie.to_owned(), backend));
            }
            Head::Backend { backend, status, made_for: number("x-id").unwrap(), value: number("x-value") }
        } else {
            let label = field(headers, "proxy-status").and_then(|text| text.split('"').nth(1));
            let reason = Reason::ALL.iter().find(|reason| Some(reason.label()) == label);
            Head::Proxy(
                *reason.unwrap_or_else(|| panic!("a response without an author: {status} {headers:?}")),
            )
        };
        self.world.record(Event::Responded { id: self.id, head });
        if let Conduct::StopsReading(time) = self.request.conduct {
            sleep(time).await;
        }
        head
    }

    fn judge_body(&self, head: Head, body: &[u8]) -> Outcome {
        let expected = match head {
            Head::Proxy(_) => return Outcome::Complete,
            Head::Backend { status: 204, .. } => Bytes::new(),
            Head::Backend { .. } => wire::body(self.id, self.request.bytes),
        };
        if body == expected {
            Outcome::Complete
        } else if self.request.is_stream() && expected.starts_with(body) {
            // A client of events connects again after any end.
            Outcome::Broken("the events have ended early".into())
        } else {
            Outcome::Corrupt
        }
    }

    /// Sends messages over the length of the stream, and expects the echo of each.
    async fn converse(&self, mut stream: Duplex) -> Result<Outcome> {
        let Operation::Stream { length } = self.request.operation else { return Ok(Outcome::Corrupt) };
        let (message, pause) =
            (wire::body(self.id, SMALL_BYTES), Duration::from_millis(length / STREAM_PAUSES));
        for _ in 0..STREAM_PAUSES {
            if let Ok(unasked) = timeout(pause, stream.receive(1)).await {
                return unasked.map(|_| Outcome::Corrupt);
            }
            stream.send(message.clone()).await?;
            if stream.receive(SMALL_BYTES).await? != message {
                return Ok(Outcome::Corrupt);
            }
        }
        Ok(Outcome::Complete)
    }
}

/// An HTTP/2 connection. Like many gRPC clients, it reads only while it has a request. So a request can cross a GOAWAY.
#[derive(Clone)]
struct Http2 {
    sender: SendRequest<Bytes>,
    readers: Rc<Readers>,
}

impl Http2 {
    async fn open(socket: Socket) -> Result<Self> {
        let ((input, output), readers) = (tokio::io::split(socket), Rc::<Readers>::default());
        let (sender, connection) = h2::client::Builder::new()
            .reset_stream_duration(RESET_STREAM_MEMORY)
            .initial_window_size(16 << 10)
            // A stream that stops reading must not stall the others.
            .initial_connection_window_size(1 << 30)
            .handshake(tokio::io::join(LazyInput(input, Rc::clone(&readers)), output))
            .await?;
        spawn_local(connection);
        Ok(Self { sender, readers })
    }
}

/// The requests that wait for input on a connection.
#[derive(Default)]
struct Readers {
    /// Each request has a clone.
    token: Rc<()>,
    connection: Cell<Option<Waker>>,
}

impl Readers {
    /// Lets the connection write first, and then read until the result is dropped.
    async fn enter(&self) -> Rc<()> {
        yield_now().await;
        self.connection.take().into_iter().for_each(Waker::wake);
        Rc::clone(&self.token)
    }
}

struct LazyInput(ReadHalf<Socket>, Rc<Readers>);

impl AsyncRead for LazyInput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if Rc::strong_count(&self.1.token) == 1 {
            self.1.connection.set(Some(cx.waker().clone()));
            return Poll::Pending;
        }
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}
