//! One connection, from accept to its end.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::Either;
use http::{Request, Response};
use ringway_net::edge::tasks::Tasks;
use ringway_net::edge::{
    Accepted, ClientStream, Connection, DrainSignal, DrainWatch, Protocol, Transport, WorkerHandle,
    silent_grace,
};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::gate::{AdmittedRequest, RequestGate, RequestHandler};
use super::http1::{self, ClientPolicy, DateCache, Http1Wire};
use super::http2;
use super::options::EdgeOptions;
use super::timing::{ConnectionClock, ConnectionTimeouts, SniffedBytes, sooner};
use super::{ConnectionInfo, WorkerService};
use crate::body::Body;
use crate::counters::{self, ConnectionEnd, ConnectionPhase, EdgeCounters, EdgeRejection, Label as _};
use crate::http2::frame::PREFACE;
use crate::task_yield;
use crate::tls::{Alpn, ClientCertificate};

/// HTTP/2 over TLS (RFC 9113 §3.2).
const ALPN_HTTP2: &[u8] = b"h2";

/// What all HTTP connections of one worker share. A connection with a client certificate has its own copy.
pub(super) struct ConnectionContext<S> {
    pub(super) options: Arc<EdgeOptions>,
    limits: ConnectionTimeouts,
    pub(super) counters: Arc<EdgeCounters>,
    drain: Rc<DrainSignal>,
    pub(super) service: Rc<S>,
    pub(super) date: Rc<DateCache>,
    /// The worker's tasks: one per connection, and one more per HTTP/2 stream.
    pub(super) tasks: Tasks,
    certificate: Option<ClientCertificate>,
}

impl<S> ConnectionContext<S> {
    pub(super) fn new(
        options: Arc<EdgeOptions>,
        counters: Arc<EdgeCounters>,
        worker: &WorkerHandle,
        service: Rc<S>,
    ) -> Self {
        let (limits, date) = (ConnectionTimeouts::of(&options), Rc::default());
        let (drain, tasks) = (Rc::clone(&worker.drain), worker.tasks.clone());
        Self { limits, options, counters, drain, service, date, tasks, certificate: None }
    }

    #[cold]
    fn with_certificate(&self, certificate: ClientCertificate) -> Self {
        Self {
            options: Arc::clone(&self.options),
            limits: ConnectionTimeouts::of(&self.options),
            counters: Arc::clone(&self.counters),
            drain: Rc::clone(&self.drain),
            service: Rc::clone(&self.service),
            date: Rc::clone(&self.date),
            tasks: self.tasks.clone(),
            certificate: Some(certificate),
        }
    }

    /// Whether the process stops, or will stop soon.
    pub(super) fn is_stopping(&self) -> bool {
        self.drain.is_announced()
    }
}

impl<S: WorkerService> ConnectionContext<S> {
    /// Admits or refuses a request at a gate that is not [open](RequestGate::is_open).
    #[cold]
    pub(super) fn admit<C: RequestHandler>(
        &self,
        gate: &RequestGate<C>,
        mut request: Request<Body>,
        info: ConnectionInfo,
    ) -> Result<AdmittedRequest<C>, Box<Response<Body>>> {
        if let Some(certificate) = &self.certificate {
            request.extensions_mut().insert(certificate.clone());
        } else if self.options.client_tls.as_ref().is_some_and(|clients| clients.is_required) {
            return Err(Box::new(self.service.unauthenticated(&request, info)));
        }
        if gate.is_full() {
            counters::count(&self.counters.worker.rejections, EdgeRejection::Concurrency);
            return Err(Box::new(self.service.overloaded_by(&request, info)));
        }
        Ok(gate.enter(request, info))
    }
}

/// HTTP/1.1 and HTTP/2 on one worker's connections.
pub(super) struct Http<S, C: RequestHandler> {
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<C>,
}

impl<S: WorkerService, C: RequestHandler> Http<S, C> {
    pub(super) fn new(worker: ConnectionContext<S>, gate: RequestGate<C>) -> Self {
        if worker.options.client_tls.is_some() {
            gate.check_every_request();
        }
        Self { worker: Rc::new(worker), gate }
    }
}

impl<S: WorkerService, C: RequestHandler> Protocol for Http<S, C> {
    const ALPN: Alpn = &[ALPN_HTTP2, b"http/1.1", b"http/1.0"];

    fn serve(self: Rc<Self>, connection: Accepted) -> impl Future<Output = ConnectionEnd> {
        serve(connection, Rc::clone(&self.worker), self.gate.clone())
    }
}

/// Serves one connection until it ends. Returns why it ended.
async fn serve<S: WorkerService>(
    connection: Accepted,
    mut worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<impl RequestHandler>,
) -> ConnectionEnd {
    let mut phase = PhaseGuard::new(worker.counters.clone());
    let OpenedConnection { stream, sniffed, info, drain, lacks_tls } =
        match open(connection, &mut worker).await {
            Ok(opened) => opened,
            Err(end) => return end,
        };
    if lacks_tls {
        return Box::pin(refuse_cleartext(stream, info, worker, gate, drain)).await;
    }
    phase.enter(if info.http2 { ConnectionPhase::Http2 } else { ConnectionPhase::Http1 });
    serve_opened(stream, sniffed, info, worker, gate, drain).await
}

/// A connection whose version of HTTP is known.
struct OpenedConnection {
    stream: ClientStream,
    sniffed: SniffedBytes,
    info: ConnectionInfo,
    drain: DrainWatch,
    /// See [`Connection::lacks_tls`].
    lacks_tls: bool,
}

/// Opens a connection and determines the version of HTTP: by ALPN, or by the first bytes of a cleartext connection.
///
/// A function of its own, because the future of [`serve`] would store all values that are borrowed here.
async fn open<S>(
    connection: Accepted,
    worker: &mut Rc<ConnectionContext<S>>,
) -> Result<OpenedConnection, ConnectionEnd> {
    // Every usual method of HTTP begins with a capital letter.
    let connection = connection.open(|first| first.is_ascii_uppercase()).await?;
    let Connection { mut stream, peer, local, mut drain, lacks_tls, .. } = connection;
    if let Some(certificate) = stream.certificate() {
        *worker = Rc::new(worker.with_certificate(certificate));
    }
    let (tls, (http2, sniffed)) = match &mut stream {
        ClientStream::Plain(tcp) if !lacks_tls => {
            let sniffing = timeout(worker.options.header_timeout, sniff(tcp, &mut drain));
            (false, sniffing.await.map_err(|_| ConnectionEnd::HeaderTimeout)??)
        }
        ClientStream::Tls(_) => (true, (stream.alpn() == Some(ALPN_HTTP2), SniffedBytes::default())),
        _ => (false, (false, SniffedBytes::default())),
    };
    Ok(OpenedConnection {
        stream,
        sniffed,
        info: ConnectionInfo { peer, local, tls, http2 },
        drain,
        lacks_tls,
    })
}

/// Serves a connection whose protocol has been determined.
pub(super) fn serve_opened<T: Transport, S: WorkerService>(
    stream: T,
    sniffed: SniffedBytes,
    info: ConnectionInfo,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<impl RequestHandler>,
    mut drain: DrainWatch,
) -> impl Future<Output = ConnectionEnd> {
    if !info.http2 {
        return Either::Left(serve_http1(stream, sniffed, info, worker, gate, drain));
    }
    // The future of an HTTP/2 connection is larger, and would enlarge that of HTTP/1.1 connections.
    Either::Right(crate::out_of_line(async move {
        let clock = ConnectionClock::new(true);
        let (first, worked) = (sniffed.read(), Rc::clone(&worker));
        let connection = http2::Http2Connection::new(stream, first, info, Rc::clone(&clock), worked, gate);
        drive(pin!(connection), &clock, &worker.limits, &mut drain).await
    }))
}

/// Serves HTTP/1.1.
fn serve_http1<T: Transport, S: WorkerService>(
    stream: T,
    sniffed: SniffedBytes,
    info: ConnectionInfo,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<impl RequestHandler>,
    mut drain: DrainWatch,
) -> impl Future<Output = ConnectionEnd> {
    let (clock, counters) = (ConnectionClock::new(false), worker.counters.clone());
    let client_policy = ClientPolicy::of(&worker.options);
    let wire = Rc::new(Http1Wire::new(stream, sniffed.read(), clock, counters, client_policy));
    let connection = http1::Http1Connection { wire, info, worker, gate };
    // Not an `async fn`: its future would store the arguments as well as the values made from them.
    async move {
        let http1::Http1Connection { wire, worker, .. } = &connection;
        let serving = pin!(connection.serve());
        drive(
            pin!(http1::Http1ConnectionFuture::new(serving, wire)),
            wire.clock(),
            &worker.limits,
            &mut drain,
        )
        .await
    }
}

/// Answers the first request of a client that does not speak TLS on a port that does, and closes the connection.
async fn refuse_cleartext<S: WorkerService>(
    stream: ClientStream,
    info: ConnectionInfo,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<impl RequestHandler>,
    mut drain: DrainWatch,
) -> ConnectionEnd {
    let (clock, counters) = (ConnectionClock::new(false), worker.counters.clone());
    let wire = Rc::new(Http1Wire::new(stream, &[], clock, counters, ClientPolicy::of(&worker.options)));
    let connection = http1::Http1Connection { wire, info, worker, gate };
    let http1::Http1Connection { wire, worker, .. } = &connection;
    let refusing = pin!(connection.refuse_cleartext());
    drive(pin!(http1::Http1ConnectionFuture::new(refusing, wire)), wire.clock(), &worker.limits, &mut drain)
        .await
}

/// Finds out whether a client without TLS speaks HTTP/2. Reads until the bytes differ from the HTTP/2 connection preface
/// or are all of it.
///
/// When the worker drains, a connection without a single byte ends after [`silent_grace`]. Its client has lost no
/// request.
async fn sniff(tcp: &mut TcpStream, drain: &mut DrainWatch) -> Result<(bool, SniffedBytes), ConnectionEnd> {
    let mut sniffed = SniffedBytes::default();
    let mut grace = None;
    while sniffed.len < SniffedBytes::LEN_MAX {
        let is_empty = sniffed.len == 0;
        let read = {
            let mut read = pin!(tcp.read(&mut sniffed.bytes[sniffed.len..]));
            poll_fn(|cx| match read.as_mut().poll(cx) {
                Poll::Pending if is_empty && drain.is_draining(cx) => {
                    let grace = grace.get_or_insert_with(|| Box::pin(sleep(silent_grace())));
                    grace.as_mut().poll(cx).map(|()| Ok(0))
                }
                outcome => outcome,
            })
            .await
        };
        match read {
            Ok(0) if is_empty => return Err(ConnectionEnd::Finished),
            // The client closed its sending side after a part of the preface. These bytes may also begin an HTTP/1.1
            // request, so the HTTP/1.1 parser handles them.
            Ok(0) => return Ok((false, sniffed)),
            Ok(len) => sniffed.len += len,
            Err(_) => return Err(ConnectionEnd::Broken),
        }
        if !PREFACE.starts_with(&sniffed.bytes[..sniffed.len]) {
            return Ok((false, sniffed));
        }
    }
    Ok((true, sniffed))
}

/// Counts a request as in flight until its response is sent or given up.
#[derive(Debug)]
pub(super) struct InFlightCount {
    pub(super) counters: Arc<EdgeCounters>,
    _in_flight: task_yield::InFlightGuard,
}

impl InFlightCount {
    pub(super) fn new(counters: Arc<EdgeCounters>) -> Self {
        counters.requests_in_flight.add(1);
        Self { counters, _in_flight: task_yield::InFlightGuard::begin() }
    }
}

impl Drop for InFlightCount {
    fn drop(&mut self) {
        self.counters.requests_in_flight.add(-1);
    }
}

/// A connection that can be asked to finish.
pub(super) trait GracefulConnection {
    /// Serves the connection. Ready when it has ended by itself.
    fn poll_end(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<ConnectionEnd>;
    /// HTTP/1.1: close after the current request. HTTP/2: send GOAWAY and finish the streams.
    fn finish(self: Pin<&mut Self>);
    /// [`Self::finish`] because the worker stops. Streams without an end of their own are ended, too.
    fn drain(self: Pin<&mut Self>) {
        self.finish();
    }
}

/// Runs a connection until it ends by itself, a timeout expires, or it has finished because the worker drains.
async fn drive<C: GracefulConnection>(
    mut connection: Pin<&mut C>,
    clock: &ConnectionClock,
    limits: &ConnectionTimeouts,
    drain: &mut DrainWatch,
) -> ConnectionEnd {
    let mut timer = pin!(sleep_until(Instant::now() + limits.shortest()));
    let mut finish_reason: Option<ConnectionEnd> = None;
    let mut idle_timeout_at: Option<Instant> = None;
    // Whether `timer` holds this task's waker. Reading the timer's state costs one load. Polling the timer costs much
    // more, and each request polls this function twice.
    let mut is_armed = false;
    poll_fn(|cx| {
        loop {
            task_yield::begin_poll();
            if let Poll::Ready(end) = connection.as_mut().poll_end(cx) {
                return Poll::Ready(finish_reason.unwrap_or(end));
            }
            if finish_reason != Some(ConnectionEnd::Finished) && drain.is_draining(cx) {
                finish_reason = Some(ConnectionEnd::Finished);
                connection.as_mut().drain();
                continue;
            }
            if finish_reason.is_none() && task_yield::has_yielded() {
                // A task that has yielded is polled again in the same turn, and the timeouts are checked then.
                return Poll::Pending;
            }
            let due = clock
                .next_timeout(limits)
                .filter(|(_, end)| finish_reason.is_none() || *end != ConnectionEnd::IdleTimeout);
            // A request may have crossed the notice of an idle timeout. It is served to its end.
            let idle_since =
                idle_timeout_at.and_then(|at| Some(clock.after_reading(at.max(clock.idle_since()?))));
            let due =
                sooner(due, idle_since.map(|since| (since + limits.shortest(), ConnectionEnd::IdleTimeout)));
            if let Some((at, _)) = due
                && at < timer.deadline()
            {
                timer.as_mut().reset(at);
                is_armed = false;
            }
            if is_armed && !timer.is_elapsed() {
                return Poll::Pending;
            }
            // If the task has used up the runtime's budget, the timer does not store the waker. The runtime polls such
            // a task again anyway.
            is_armed = has_budget_remaining();
            if timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            is_armed = false;
            let now = Instant::now();
            match due {
                Some((at, ConnectionEnd::IdleTimeout)) if at <= now && finish_reason.is_none() => {
                    finish_reason = Some(ConnectionEnd::IdleTimeout);
                    idle_timeout_at = Some(now);
                    connection.as_mut().finish();
                }
                Some((at, end)) if at <= now => return Poll::Ready(end),
                Some((at, _)) => timer.as_mut().reset(at),
                None => timer.as_mut().reset(now + limits.shortest()),
            }
        }
    })
    .await
}

/// Counts a connection under its current phase until dropped.
struct PhaseGuard {
    counters: Arc<EdgeCounters>,
    phase: ConnectionPhase,
}

impl PhaseGuard {
    fn new(counters: Arc<EdgeCounters>) -> Self {
        let phase = ConnectionPhase::Opening;
        counters.connections[phase.index()].add(1);
        Self { counters, phase }
    }

    fn enter(&mut self, phase: ConnectionPhase) {
        self.counters.connections[self.phase.index()].add(-1);
        self.counters.connections[phase.index()].add(1);
        self.phase = phase;
    }
}

impl Drop for PhaseGuard {
    fn drop(&mut self) {
        self.counters.connections[self.phase.index()].add(-1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::gate::gate;
    use crate::edge::tests::Puppet;

    /// A worker may hold tens of thousands of idle connections.
    #[test]
    fn task_of_an_idle_connection_stays_within_its_memory_limit() {
        /// The allocator has blocks of this size; the next larger ones have 1,792 bytes.
        const BYTES_MAX: usize = 1_536;
        fn size<F: Future>(_: impl FnOnce() -> F) -> usize {
            size_of::<F>()
        }
        fn nothing<T>() -> T {
            unreachable!("only types are asked for")
        }
        let worker = || nothing::<Rc<ConnectionContext<Puppet>>>();
        let bytes = size(|| serve(nothing(), worker(), gate(nothing::<Rc<Puppet>>(), 1)));
        // The task also stores its connection guard and how the connection ended.
        let bytes = bytes + 3 * size_of::<usize>();
        assert!(bytes <= BYTES_MAX, "{bytes}");
    }
}
