//! One connection, from accept to its end.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::Either;
use ringway_net::edge::tasks::Tasks;
use ringway_net::edge::{
    Accepted, ClientStream, Connection, DrainSignal, DrainWatch, Protocol, Transport, WorkerHandle,
    silent_grace,
};
use tokio::io::AsyncReadExt;
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, sleep, sleep_until};

use super::gate::{RequestGate, RequestHandler};
use super::http1::{DateCache, Http1Connection, ParkableConnection};
use super::http2::Http2Connection;
use super::options::EdgeOptions;
use super::timing::{ConnectionClock, ConnectionTimeouts, sooner};
use super::{ConnectionInfo, WorkerService};
use crate::counters::{ConnectionEnd, ConnectionPhase, EdgeCounters, Label as _};
use crate::http1::buffers::PooledBuffer;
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
    pub(super) certificate: Option<ClientCertificate>,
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

    /// Serves a connection in the version of HTTP that ALPN or its first bytes show.
    fn serve_sniffed(
        &self,
        connection: Connection,
        first_bytes: &[u8],
        phase: &mut PhaseGuard,
    ) -> impl Future<Output = ConnectionEnd> + use<S, C> {
        let Connection { stream, peer, local, drain, lacks_tls, .. } = connection;
        let worker = match stream.certificate() {
            Some(certificate) => Rc::new(self.worker.with_certificate(certificate)),
            None => Rc::clone(&self.worker),
        };
        let http2 = stream.alpn() == Some(ALPN_HTTP2) || first_bytes.starts_with(PREFACE);
        let info = ConnectionInfo { peer, local, tls: matches!(stream, ClientStream::Tls(_)), http2 };
        let gate = self.gate.clone();
        if lacks_tls {
            let refusing =
                serve_http1(stream, &[], info, worker, gate, drain, Http1Connection::refuse_cleartext);
            return Either::Right(crate::out_of_line(refusing));
        }
        phase.enter(if http2 { ConnectionPhase::Http2 } else { ConnectionPhase::Http1 });
        Either::Left(serve_opened(stream, first_bytes, info, worker, gate, drain))
    }
}

impl<S: WorkerService, C: RequestHandler> Protocol for Http<S, C> {
    const ALPN: Alpn = &[ALPN_HTTP2, b"http/1.1", b"http/1.0"];

    /// An idle connection keeps this future. So no function here is an `async fn`, which stores its arguments to its end.
    fn serve(self: Rc<Self>, connection: Accepted) -> impl Future<Output = ConnectionEnd> {
        // Every usual method of HTTP begins with a capital letter.
        let opening = Box::pin(connection.open(|first| first.is_ascii_uppercase()));
        async move {
            let mut phase = PhaseGuard::new(self.worker.counters.clone());
            let serving = {
                let mut connection = match opening.await {
                    Ok(connection) => connection,
                    Err(end) => return end,
                };
                match sniff(&mut connection, &self.worker.options).await {
                    Ok(first_bytes) => self.serve_sniffed(connection, &first_bytes, &mut phase),
                    Err(end) => return end,
                }
            };
            serving.await
        }
    }
}

/// Reads from a client of a port without TLS until the bytes differ from the HTTP/2 connection preface or contain all
/// of it. Reads nothing on other ports.
///
/// When the worker drains, a connection without a single byte ends after [`silent_grace`]. Its client has lost no
/// request.
fn sniff(
    connection: &mut Connection,
    options: &EdgeOptions,
) -> impl Future<Output = Result<PooledBuffer, ConnectionEnd>> {
    let (mut input, mut grace, mut timeout) = (PooledBuffer::none(), None, None);
    poll_fn(move |cx| {
        let Connection { stream: ClientStream::Plain(tcp), drain, lacks_tls: false, .. } = connection else {
            return Poll::Ready(Ok(PooledBuffer::none()));
        };
        loop {
            input.ensure(1);
            let Poll::Ready(read) = pin!(tcp.read_buf(&mut *input)).poll(cx) else { break };
            return Poll::Ready(match read {
                Ok(0) if input.is_empty() => Err(ConnectionEnd::Finished),
                Ok(1..) if input.len() < PREFACE.len() && PREFACE.starts_with(&input) => continue,
                // If the client has closed its side after a part of the preface, the HTTP/1.1 parser gets that part.
                Ok(_) => Ok(std::mem::take(&mut input)),
                Err(_) => Err(ConnectionEnd::Broken),
            });
        }
        input.release_if_empty();
        if input.is_empty()
            && drain.is_draining(cx)
            && grace.get_or_insert_with(|| Box::pin(sleep(silent_grace()))).as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(ConnectionEnd::Finished));
        }
        ready!(timeout.get_or_insert_with(|| Box::pin(sleep(options.header_timeout))).as_mut().poll(cx));
        Poll::Ready(Err(ConnectionEnd::HeaderTimeout))
    })
}

/// Serves a connection whose protocol has been determined.
pub(super) fn serve_opened<T: Transport, S: WorkerService, C: RequestHandler>(
    stream: T,
    first_bytes: &[u8],
    info: ConnectionInfo,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<C>,
    drain: DrainWatch,
) -> impl Future<Output = ConnectionEnd> + use<T, S, C> {
    if !info.http2 {
        return Either::Left(serve_http1(
            stream,
            first_bytes,
            info,
            worker,
            gate,
            drain,
            Http1Connection::serve,
        ));
    }
    let clock = ConnectionClock::new(true);
    let connection =
        Http2Connection::new(stream, first_bytes, info, Rc::clone(&clock), Rc::clone(&worker), gate);
    Either::Right(crate::out_of_line(drive(connection, clock, worker, drain)))
}

/// Serves HTTP/1.1. `serve` runs each time the connection wakes.
fn serve_http1<T: Transport, S, C: RequestHandler, F: Future<Output = Option<ConnectionEnd>>>(
    stream: T,
    first_bytes: &[u8],
    info: ConnectionInfo,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<C>,
    drain: DrainWatch,
    serve: fn(Http1Connection<T, S, C>) -> F,
) -> impl Future<Output = ConnectionEnd> + use<T, S, C, F> {
    let clock = ConnectionClock::new(false);
    let connection = ParkableConnection::new(
        stream,
        first_bytes,
        info,
        Rc::clone(&clock),
        Rc::clone(&worker),
        gate,
        serve,
    );
    drive(connection, clock, worker, drain)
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
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd>;
    /// HTTP/1.1: close after the current request. HTTP/2: send GOAWAY and finish the streams.
    fn finish(&mut self);
    /// [`Self::finish`] because the worker stops. Streams without an end of their own are ended, too.
    fn drain(&mut self) {
        self.finish();
    }
}

/// Runs a connection until it ends by itself, a timeout expires, or it has finished because the worker drains.
fn drive<S>(
    mut connection: impl GracefulConnection,
    clock: Rc<ConnectionClock>,
    worker: Rc<ConnectionContext<S>>,
    mut drain: DrainWatch,
) -> impl Future<Output = ConnectionEnd> {
    let mut timer = Box::pin(sleep_until(Instant::now() + worker.limits.shortest()));
    let mut finish_reason: Option<ConnectionEnd> = None;
    let mut idle_timeout_at: Option<Instant> = None;
    // Whether `timer` holds this task's waker. Reading the timer's state costs one load. Polling the timer costs much
    // more, and each request polls this function twice.
    let mut is_armed = false;
    poll_fn(move |cx| {
        let limits = &worker.limits;
        loop {
            task_yield::begin_poll();
            if let Poll::Ready(end) = connection.poll_end(cx) {
                return Poll::Ready(finish_reason.unwrap_or(end));
            }
            if finish_reason != Some(ConnectionEnd::Finished) && drain.is_draining(cx) {
                finish_reason = Some(ConnectionEnd::Finished);
                connection.drain();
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
                idle_timeout_at.and_then(|at| Some(clock.idle_start(at.max(clock.idle_since()?))));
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
                    connection.finish();
                }
                Some((at, end)) if at <= now => return Poll::Ready(end),
                Some((at, _)) => timer.as_mut().reset(at),
                None => timer.as_mut().reset(now + limits.shortest()),
            }
        }
    })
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
        /// The allocator has blocks of this size; the next larger ones have 384 bytes.
        const BYTES_MAX: usize = 320;
        fn size<F: Future>(_: impl FnOnce() -> F) -> usize {
            size_of::<F>()
        }
        fn nothing<T>() -> T {
            unreachable!("only types are asked for")
        }
        let http = || Rc::new(Http::<Puppet, _>::new(nothing(), gate(nothing::<Rc<Puppet>>(), 1)));
        let bytes = size(|| http().serve(nothing()));
        // The task also stores its connection guard and how the connection ended.
        let bytes = bytes + 3 * size_of::<usize>();
        assert!(bytes <= BYTES_MAX, "{bytes}");
    }
}
