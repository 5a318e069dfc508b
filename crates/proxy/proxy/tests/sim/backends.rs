//! The model backends: small key-value stores that speak HTTP/1.1 or HTTP/2, and suffer the plan's faults.
//!
//! Like most real servers, a backend applies a complete request even if its connection has ended meanwhile.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Response, StatusCode};
use ringway_net::random;
use ringway_net::sim::{self, Listener};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout_at;

use crate::faults::{Fault, FaultKind};
use crate::history::Event;
use crate::nodes::NodeRequest;
use crate::plan::{
    BackendId, Host, KEYS, Key, Millis, Operation, Protocol, Request, RequestId, Routing, SMALL_BYTES, Setup,
};
use crate::wire::{self, Duplex, EVENT_STREAM, Fields, Http1, RESET_STREAM_MEMORY, Result};
use crate::world::{World, sleep};

const BACKLOG: usize = 511;
/// The pause of an overloaded backend after each accepted connection.
const OVERLOAD_PAUSE: Millis = 300;
const SLOWDOWN_MAX: Millis = 700;
/// Number of events in an event stream.
const EVENTS: usize = 4;

/// Runs one backend through its faults. The backend's process advances only while this function polls it.
pub(crate) async fn run(world: Rc<World>, id: BackendId) {
    let host = Host::Backend(id).ip();
    let (mut backend, mut process) = Backend::start(&world, id);
    for &fault in world.plan.faults.iter().filter(|fault| fault.backend == id) {
        let _ = timeout_at(world.instant(fault.at), &mut process).await;
        world.record(Event::FaultBegan(fault));
        backend.fault.set(Some(fault));
        world.cluster.set_fault(id, Some(fault.kind));
        match fault.kind {
            FaultKind::Restart => {
                drop((backend, process));
                sleep(fault.length).await;
                (backend, process) = Backend::start(&world, id);
            }
            FaultKind::Pause => sleep(fault.length).await,
            FaultKind::Overload => backend.listener.set_backlog(0),
            FaultKind::CloseIdle => backend.closing.notify_waiters(),
            FaultKind::Cut => sim::set_cut(host, true),
            FaultKind::CutInput => sim::set_input_cut(host, true),
            FaultKind::CutOutput => sim::set_output_cut(host, true),
            FaultKind::LoseSyns(count) => sim::lose_syns(host, count),
            // The handlers act on the other faults.
            _ => {}
        }
        let _ = timeout_at(world.instant(fault.end()), &mut process).await;
        world.record(Event::FaultEnded { backend: id });
        backend.fault.set(None);
        world.cluster.set_fault(id, None);
        backend.listener.set_backlog(BACKLOG);
        sim::set_cut(host, false);
        sim::lose_syns(host, 0);
    }
    process.await;
}

struct Backend {
    world: Rc<World>,
    id: BackendId,
    listener: Listener,
    fault: Cell<Option<Fault>>,
    closing: Notify,
}

impl Backend {
    fn start(world: &Rc<World>, id: BackendId) -> (Rc<Self>, LocalSet) {
        let listener = Listener::bind(Host::Backend(id).address(world.plan.setup.backend_protocol), BACKLOG);
        let backend = Rc::new(Self {
            world: Rc::clone(world),
            id,
            listener,
            fault: Cell::new(None),
            closing: Notify::new(),
        });
        let process = LocalSet::new();
        process.spawn_local(Rc::clone(&backend).accept());
        (backend, process)
    }

    async fn accept(self: Rc<Self>) {
        loop {
            let socket = self.listener.accept().await;
            match self.world.plan.setup.backend_protocol {
                Protocol::Http1 if self.world.plan.setup.multiplexes => {
                    spawn_local(Rc::clone(&self).serve_either(Http1::new(socket)))
                }
                Protocol::Http1 => spawn_local(Rc::clone(&self).serve_http1(Http1::new(socket))),
                Protocol::Http2 => spawn_local(Rc::clone(&self).serve_http2(socket)),
            };
            if self.suffers(FaultKind::Overload) {
                sleep(OVERLOAD_PAUSE).await;
            }
        }
    }

    async fn serve_either(self: Rc<Self>, mut connection: Http1) -> Result<()> {
        let has_preface = tokio::select! {
            biased;
            () = self.closing.notified() => return Ok(()),
            has_preface = connection.has_preface() => has_preface?,
        };
        if has_preface {
            self.serve_http2(connection.into_stream()).await
        } else {
            self.serve_http1(connection).await
        }
    }

    async fn serve_http1(self: Rc<Self>, mut connection: Http1) -> Result<()> {
        loop {
            let ([method, target], headers) = tokio::select! {
                biased;
                () = self.closing.notified() => return Ok(()),
                head = connection.read_head() => head?,
            };
            let (id, body) = (wire::id_of(&target), connection.read_body(&headers).await?);
            let (status, mut fields) = self.handle(id, &method, &headers, &body).await?;
            if let Some(key) = wire::field(&headers, "sec-websocket-key").filter(|_| status.is_success()) {
                fields.extend([("connection", "upgrade".into()), ("upgrade", "websocket".into())]);
                fields.push(("sec-websocket-accept", ringway_http::websocket::accept_of(key)));
                connection.write_head("HTTP/1.1 101 Switching Protocols", &fields).await?;
                return echo(Duplex::Http1(connection)).await;
            }
            if status == StatusCode::NO_CONTENT {
                connection.write_head(&format!("HTTP/1.1 {status}"), &fields).await?;
                continue;
            }
            let bytes = self.world.plan.requests[id].bytes;
            let event_pause = self.event_pause(id, status);
            let is_chunked = id % 3 == 0 || event_pause.is_some();
            fields.push(if is_chunked {
                ("transfer-encoding", "chunked".into())
            } else {
                ("content-length", bytes.to_string())
            });
            connection.write_head(&format!("HTTP/1.1 {status}"), &fields).await?;
            let body = self.response_body(id);
            if let Some(pause) = event_pause {
                for event in body.chunks(bytes / EVENTS) {
                    sleep(pause).await;
                    connection.write_chunk(event).await?;
                }
            } else if is_chunked {
                connection.write_chunk(&body).await?;
            } else {
                connection.write(&body).await?;
            }
            if body.len() < bytes {
                return Ok(());
            } else if is_chunked {
                connection.write_chunk(&[]).await?;
            }
        }
    }

    async fn serve_http2(self: Rc<Self>, socket: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
        let mut connection = h2::server::Builder::new()
            .reset_stream_duration(RESET_STREAM_MEMORY)
            .max_pending_accept_reset_streams(usize::MAX)
            .handshake(socket)
            .await?;
        let mut closing = pin!(self.closing.notified());
        loop {
            tokio::select! {
                biased;
                () = &mut closing => {
                    connection.graceful_shutdown();
                    closing.set(self.closing.notified());
                }
                stream = connection.accept() => {
                    let (request, respond) = stream.ok_or("the connection has ended")??;
                    spawn_local(Rc::clone(&self).serve_stream(request, respond));
                }
            }
        }
    }

    async fn serve_stream(
        self: Rc<Self>,
        request: http::Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) -> Result<()> {
        let (head, mut input) = request.into_parts();
        let id = wire::id_of(head.uri.path_and_query().unwrap().as_str());
        let request = self.world.plan.requests[id];
        let body = if request.is_stream() { Vec::new() } else { wire::read_http2_body(&mut input).await? };
        let (status, mut fields) = self.handle(id, head.method.as_str(), &head.headers, &body).await?;
        let is_grpc = request.is_grpc(&self.world.plan.setup) && status.is_success();
        fields.extend(is_grpc.then(|| ("content-type", "application/grpc".into())));
        let is_empty = status == StatusCode::NO_CONTENT;
        if self.world.plan.setup.multiplexes && !is_empty && self.event_pause(id, status).is_none() {
            fields.push(("content-length", request.bytes.to_string()));
        }
        let mut response = Response::new(());
        (*response.status_mut(), *response.headers_mut()) = (status, wire::header_map(&fields));
        let mut output = respond.send_response(response, is_empty)?;
        if is_empty {
            return Ok(());
        }
        if is_grpc && request.is_stream() {
            return echo(Duplex::Http2(output, input)).await;
        }
        let mut body = self.response_body(id);
        let is_whole = body.len() == request.bytes;
        if let Some(pause) = self.event_pause(id, status) {
            while !body.is_empty() {
                sleep(pause).await;
                output.send_data(body.split_to(request.bytes / EVENTS), false)?;
            }
        }
        output.send_data(body, is_whole && !is_grpc)?;
        if !is_whole {
            // The reset would discard the frames that h2 has not written yet.
            sleep(1).await;
            output.send_reset(h2::Reason::INTERNAL_ERROR);
        } else if is_grpc {
            output.send_trailers(wire::header_map(&vec![("grpc-status", "0".into())]))?;
        }
        Ok(())
    }

    /// Applies a complete request, and returns the head of its response.
    async fn handle(
        &self,
        id: RequestId,
        method: &str,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<(StatusCode, Fields)> {
        let (world, backend, request) = (&self.world, self.id, self.world.plan.requests[id]);
        let is_intact = !request.has_body()
            || matches!(method, "GET" | "DELETE")
            || body == wire::request_body(id, &world.plan);
        world.record(Event::Received { id, backend, is_intact });
        let mut fields = vec![("x-id", id.to_string()), ("x-backend", backend.to_string())];
        match self.fault.get().map(|fault| (fault.kind, fault.end())) {
            Some((FaultKind::Errors, _)) => return Ok((StatusCode::SERVICE_UNAVAILABLE, fields)),
            Some((FaultKind::Hang, end)) => world.sleep_until(end).await,
            Some((FaultKind::Slow, _)) => sleep(random::word() % SLOWDOWN_MAX).await,
            _ => {}
        }
        let (status, more_fields) = match world.plan.setup.routing {
            Routing::Store => self.apply_as_node(id, method, headers).await,
            _ => self.apply(id, method).await,
        };
        if self.suffers(FaultKind::CrashAfterApply) {
            return Err("the handler has crashed".into());
        }
        fields.extend(more_fields);
        if self.event_pause(id, status).is_some() {
            fields.push(("content-type", EVENT_STREAM.into()));
        }
        Ok((status, fields))
    }

    async fn apply_as_node(&self, id: RequestId, method: &str, headers: &HeaderMap) -> (StatusCode, Fields) {
        let Request { key, work, .. } = self.world.plan.requests[id];
        let on_apply = &|backend, has_effect| self.world.record(Event::Applied { id, backend, has_effect });
        let request = NodeRequest { method, headers, key, value: id, work, on_apply };
        let (status, fields) = self.world.cluster.respond(self.id, request).await;
        self.world.record(Event::NodeResponded { id, backend: self.id, status: status.as_u16() });
        (status, fields)
    }

    async fn apply(&self, id: RequestId, method: &str) -> (StatusCode, Fields) {
        let world = &self.world;
        let backend = self.id;
        let request = world.plan.requests[id];
        sleep(request.work).await;
        let mut fields = Fields::new();
        let is_found = world.stores.with_value(backend, request.key, |value| match method {
            "GET" if !request.is_stream() => {
                value.inspect(|it| fields.push(("x-value", it.to_string()))).is_some()
            }
            "DELETE" => value.take().is_some(),
            "PUT" => {
                *value = Some(id);
                true
            }
            _ => true,
        });
        if request.is_write() && method != "GET" {
            world.record(Event::Applied { id, backend, has_effect: is_found });
        }
        (if is_found { StatusCode::OK } else { StatusCode::NOT_FOUND }, fields)
    }

    /// The pause before each event, if the response is an event stream.
    fn event_pause(&self, id: RequestId, status: StatusCode) -> Option<Millis> {
        match self.world.plan.requests[id].operation {
            Operation::Events { length, .. } if status.is_success() => Some(length / EVENTS as Millis),
            _ => None,
        }
    }

    fn response_body(&self, id: RequestId) -> Bytes {
        let body = wire::body(id, self.world.plan.requests[id].bytes);
        if self.suffers(FaultKind::Truncate) { body.slice(..body.len() / 2) } else { body }
    }

    fn suffers(&self, kind: FaultKind) -> bool {
        self.fault.get().is_some_and(|fault| fault.kind == kind)
    }
}

async fn echo(mut stream: Duplex) -> Result<()> {
    loop {
        let message = stream.receive(SMALL_BYTES).await?;
        stream.send(message.into()).await?;
    }
}

/// The values of all backends.
pub(crate) struct Stores {
    setup: Setup,
    values: RefCell<Vec<[Option<RequestId>; KEYS]>>,
}

impl Stores {
    pub(crate) fn new(setup: Setup) -> Self {
        Self { setup, values: vec![[None; KEYS]; setup.backends + 1].into() }
    }

    /// Moves a value between the two pools of a table.
    pub(crate) fn move_value(&self, key: Key, is_to_spare: bool) {
        let (from, to) = if is_to_spare { (0, self.setup.spare()) } else { (self.setup.spare(), 0) };
        let moved = self.with_value(from, key, Option::take);
        self.with_value(to, key, |value| *value = moved);
    }

    fn with_value<T>(
        &self,
        backend: BackendId,
        key: Key,
        action: impl FnOnce(&mut Option<RequestId>) -> T,
    ) -> T {
        let is_shared = self.setup.routing == Routing::Table && backend != self.setup.spare();
        action(&mut self.values.borrow_mut()[if is_shared { 0 } else { backend }][key])
    }
}
