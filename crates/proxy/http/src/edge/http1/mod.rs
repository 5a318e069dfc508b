//! HTTP/1.1 (RFC 9112) towards clients.
//!
//! [`Http1Connection::serve`] is the life of a connection, [`Http1Connection::exchange`] that of a request. `wire`
//! reads and writes the connection's bytes. `request` parses heads and refuses ambiguous ones, which two parsers could
//! read differently. `body` is a request's body as the service reads it. `interim_queue` and `response` write
//! responses, and `early_response` those that precede the end of their request. `half_closed` finds out whether a client
//! has left. `tunnel` takes over after a 101. `parking` frees the memory of an idle connection.
//!
//! This implementation is strict where others are lenient; docs/internals/http-parsing.md has the table.

mod body;
mod early_response;
mod half_closed;
mod interim_queue;
mod parking;
pub(super) mod request;
mod response;
mod tunnel;
mod wire;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use http::{Method, Request, Response, header};
use ringway_net::edge::linger::Linger;
use ringway_net::edge::{Transport, silent_grace};
use ringway_net::upstream::LOSS_DELAY;
use ringway_reason::Reason;
use tokio::time::Instant;

use super::admission::{Admission, BacklogWait};
use super::connection::ConnectionContext;
use super::gate::{AdmittedRequest, RequestGate, RequestHandler};
use super::health;
use super::timing::ConnectionClock;
use super::{ConnectionInfo, WorkerService};
use crate::body::client::BodySource as _;
use crate::body::{Body, ClientState, UnparsedHead, UploadContinues};
use crate::clock;
use crate::counters::{ConnectionEnd, EdgeCounters, TunnelEnd};
use crate::interim;
use crate::task_yield;
use half_closed::NextOutput;
use parking::ParkingDelay;
use request::{BodyExtent, HeadBounds, Http1RequestFacts, Http1RequestHead, RequestRefusal};
use response::{ResponseSendError, ResponseWriter};
use wire::{HeadOnly, Http1Wire, NextHead};

pub(super) use parking::ParkableConnection;
pub(super) use response::{DateCache, is_bodiless};

/// One connection that is not parked, with its worker and the gate to its service.
pub(super) struct Http1Connection<T, S, C: RequestHandler> {
    wire: Rc<Http1Wire<T>>,
    info: ConnectionInfo,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<C>,
}

/// The next event of a connection that waits for a request.
enum Http1Step<'a, C: RequestHandler> {
    Answer(DispatchedRequest<'a, C>),
    Refuse(RequestRefusal, HeadOnly),
    Park,
    End(ConnectionEnd),
}

/// A request that was passed to the service. Its parsed head is no longer here, so that the connection reserves no
/// memory for it.
struct DispatchedRequest<'a, C: RequestHandler> {
    facts: Http1RequestFacts,
    has_body: bool,
    admission: Admission<C>,
    _guard: Http1RequestGuard<'a>,
}

impl<T: Transport, S: WorkerService, C: RequestHandler> Http1Connection<T, S, C> {
    /// Serves requests in order until either side ends the connection. `None`: the connection is to be parked.
    pub(super) async fn serve(self) -> Option<ConnectionEnd> {
        let mut delay = ParkingDelay::new(&self.wire.clock);
        let end = loop {
            match poll_fn(|cx| self.poll_step(&mut delay, cx)).await {
                // Pinned in place: a further move would copy the future and store it twice.
                Http1Step::Answer(request) => match pin!(self.exchange(request)).await {
                    Ok(true) => {}
                    Ok(false) => break ConnectionEnd::Finished,
                    Err(end) => return Some(end),
                },
                Http1Step::Refuse(refusal, head_only) => match pin!(self.refuse(refusal, head_only)).await {
                    Ok(_) => break ConnectionEnd::Protocol,
                    Err(end) => return Some(end),
                },
                Http1Step::Park => return None,
                Http1Step::End(end) => break end,
            }
        };
        // After the client's close, dropping the socket does the same with one system call less.
        if self.info.tls || !self.wire.state.borrow().read_closed {
            close(&self.wire).await;
        }
        Some(end)
    }

    /// Refuses the first request, because it came without TLS.
    pub(super) async fn refuse_cleartext(self) -> Option<ConnectionEnd> {
        let next = poll_fn(|cx| self.wire.poll_head(cx, self.head_bounds(), || self.worker.service.wants()));
        let head_only = match next.await {
            NextHead::Head(head) => head.parts.method == Method::HEAD,
            NextHead::Refused(_, head_only) => head_only,
            NextHead::Over(_) => return Some(ConnectionEnd::Handshake),
        };
        let refusal =
            RequestRefusal { reason: Reason::TlsRequired, detail: "use `https://` in place of `http://`" };
        if pin!(self.refuse(refusal, head_only)).await.is_ok() {
            close(&self.wire).await;
        }
        Some(ConnectionEnd::Handshake)
    }

    fn head_bounds(&self) -> HeadBounds {
        let options = &self.worker.options;
        HeadBounds { bytes_max: options.header_bytes_max, fields_max: options.headers_max }
    }

    /// Waits for a request's head and passes the request to the service.
    fn poll_step(&self, delay: &mut ParkingDelay, cx: &mut Context<'_>) -> Poll<Http1Step<'_, C>> {
        Poll::Ready(match self.wire.poll_head(cx, self.head_bounds(), || self.worker.service.wants()) {
            Poll::Ready(NextHead::Head(head)) => Http1Step::Answer(self.dispatch(head)),
            Poll::Ready(NextHead::Refused(refusal, head_only)) => Http1Step::Refuse(refusal, head_only),
            Poll::Ready(NextHead::Over(end)) => Http1Step::End(end),
            Poll::Pending if delay.is_over(cx) && self.wire.can_park() => Http1Step::Park,
            Poll::Pending => return Poll::Pending,
        })
    }

    /// Passes a request to the service, which reads the body itself.
    fn dispatch(&self, head: Http1RequestHead) -> DispatchedRequest<'_, C> {
        let Http1RequestHead { parts, lines, facts, extent, .. } = head;
        let guard = Http1RequestGuard::begin(&self.worker.counters, &self.wire.clock);
        let body = match extent {
            BodyExtent::Nothing if parts.method.is_safe() => Body::empty(),
            // A write reaches its client through its body, so it gets an empty one, too.
            _ => self.wire.hand_out_body().into(),
        };
        let admission = match health::health_response(&self.worker, &parts.uri) {
            Some(response) => Admission::Ready(response),
            None => {
                let request =
                    Request::from_parts(parts, body.with_unparsed_head(lines.map(UnparsedHead::Request)));
                if self.worker.try_begin(&self.gate) {
                    Admission::Begun(self.gate.enter(request, self.info))
                } else {
                    self.worker.admit(&self.gate, request, self.info)
                }
            }
        };
        DispatchedRequest { facts, has_body: extent != BodyExtent::Nothing, admission, _guard: guard }
    }

    /// Waits for the service's response and sends it.
    ///
    /// Returns whether the connection can carry another request.
    ///
    /// *Errors*: the connection broke, or the response's body failed. The service's future is dropped.
    async fn exchange(&self, request: DispatchedRequest<'_, C>) -> Result<bool, ConnectionEnd> {
        let DispatchedRequest { facts, has_body, admission, _guard } = request;
        let begun = match admission {
            Admission::Begun(admitted) => Ok(admitted),
            Admission::Waiting(wait) => wait_in_backlog(&self.wire, wait).await?,
            Admission::Ready(response) => Err(response),
        };
        let mut slot = None;
        match begun {
            Ok(admitted) => while_connected(&self.wire, admitted, &mut slot).await,
            Err(response) => slot = Some(*response),
        }
        let Some(response) = &mut slot else { return Err(ConnectionEnd::Broken) };
        if let Some(UnparsedHead::Tunnel(tunnel)) = response
            .body_mut()
            .unparsed_head_mut()
            .take_if(|unparsed_head| matches!(unparsed_head, UnparsedHead::Tunnel(_)))
        {
            // A tunnel does not count as a request. Boxed, because few connections become tunnels and all would reserve
            // memory for it.
            drop(_guard);
            return match Box::pin(tunnel::run(&self.wire, tunnel, response.headers())).await {
                TunnelEnd::Broken => Err(ConnectionEnd::Broken),
                _ => Ok(false),
            };
        }
        if response.status().is_informational() {
            let detail = "the service returned an interim response as the final one";
            *response = self.refused(&RequestRefusal { reason: Reason::Internal, detail });
            response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
        }
        if has_body
            && (!self.wire.upload_is_over() || response.extensions().get::<UploadContinues>().is_some())
        {
            return Box::pin(early_response::send_early(&self.wire, response, &facts, &self.worker)).await;
        }
        pin!(send(&self.wire, response, &facts, facts.persists, &self.worker)).await
    }

    /// Answers a request whose head was refused. The connection cannot be used afterwards.
    #[cold]
    async fn refuse(&self, refusal: RequestRefusal, head_only: HeadOnly) -> Result<bool, ConnectionEnd> {
        tracing::debug!(reason = %refusal.reason, refusal.detail, "a client sent malformed HTTP");
        send(
            &self.wire,
            &mut self.refused(&refusal),
            &Http1RequestFacts::unknown(head_only),
            false,
            &self.worker,
        )
        .await
    }

    /// The service's response to a refused request.
    #[cold]
    fn refused(&self, refusal: &RequestRefusal) -> Response<Body> {
        self.worker.service.refused(refusal.reason, refusal.detail, self.info)
    }
}

/// Waits until the worker begins or refuses a request. Fails if the client leaves first.
///
/// A client that only closes its sending side looks the same. It is served if its wait is short.
fn wait_in_backlog<T: Transport, C: RequestHandler>(
    wire: &Http1Wire<T>,
    mut wait: BacklogWait<C>,
) -> impl Future<Output = Result<Result<AdmittedRequest<C>, Box<Response<Body>>>, ConnectionEnd>> {
    let since = clock::now();
    poll_fn(move |cx| {
        let is_broken = wire.poll_broken(NextOutput::Head, cx).is_ready();
        if is_broken || (clock::now() >= since + LOSS_DELAY && wire.client_state() != ClientState::Open) {
            return Poll::Ready(Err(ConnectionEnd::Broken));
        }
        wait.as_mut().poll(cx).map(Ok)
    })
}

/// Waits for the service's response, and puts it into `slot`, which avoids copies. The slot stays empty if the client
/// leaves first.
fn while_connected<T: Transport>(
    wire: &Http1Wire<T>,
    mut service: AdmittedRequest<impl RequestHandler>,
    slot: &mut Option<Response<Body>>,
) -> impl Future<Output = ()> {
    poll_fn(move |cx| {
        interim::begin_collecting();
        match Pin::new(&mut service).poll(cx) {
            Poll::Ready(response) => {
                *slot = Some(response);
                interim::take_collected().inspect(|responses| wire.queue_interim(responses));
                Poll::Ready(())
            }
            Poll::Pending => {
                interim::take_collected().inspect(|responses| wire.queue_interim(responses));
                if task_yield::has_yielded() {
                    return Poll::Pending;
                }
                wire.poll_broken(NextOutput::Head, cx)
            }
        }
    })
}

/// Sends a response. Returns whether the connection can be used again.
async fn send<T: Transport, S>(
    wire: &Http1Wire<T>,
    response: &mut Response<Body>,
    facts: &Http1RequestFacts,
    persists: bool,
    worker: &ConnectionContext<S>,
) -> Result<bool, ConnectionEnd> {
    task_yield::yield_to_others().await;
    let started = clock::now();
    // A client that keeps its connection would be cut off when the process ends. But many clients end their upload when
    // they see `Connection: close`.
    let is_last = wire.is_closing() || worker.is_stopping();
    let persists = persists && !(is_last && wire.upload_is_over());
    wire.clock.set_client_pause(response.body().client_pause());
    let pause_max = response.body().idle_max().unwrap_or(worker.options.body_idle_timeout);
    let mut writer = ResponseWriter::new(response, facts, persists, &worker.date, started, pause_max);
    let persists = writer.persists();
    wire.is_last_response.set(!persists && !wire.is_body_held());
    writer.prepend(&wire.end_interim());
    if writer.ends_with_connection() {
        wire.set_open_ended(true);
    }
    let sent = poll_fn(|cx| match writer.poll_send(wire, cx) {
        Poll::Pending => wire.poll_broken(writer.next_output(), cx).map(|()| Err(ResponseSendError::Gone)),
        sent => sent,
    });
    if let Err(error) = sent.await {
        tracing::debug!(%error, "a response was not sent completely");
        return Err(ConnectionEnd::Broken);
    }
    if writer.ends_with_connection() {
        wire.set_open_ended(false);
    }
    // One clock reading serves both `Date` and the idle timeout, unless the response took more than one poll to send.
    wire.clock.response_sent(if writer.has_paused() { Instant::now() } else { started });
    // The client has been told that the connection stays, and may send its next request at once. After a long response,
    // the configuration of a process that drains may be outdated.
    Ok(persists && (!wire.is_closing() || is_last || started.elapsed() < silent_grace()))
}

/// Closes the server's side. Lingers if the client has sent, or may still send, bytes that were not read.
#[cold]
async fn close<T: Transport>(wire: &Http1Wire<T>) {
    let closed = poll_fn(|cx| wire.poll_shutdown(cx)).await;
    if closed.is_ok() && wire.has_unread() {
        wire.revoke_body();
        let mut linger = Linger::new();
        poll_fn(|cx| linger.poll_end(cx, |cx| wire.poll_drop_input(cx))).await;
    }
}

/// Counts a request as in flight until dropped.
struct Http1RequestGuard<'a> {
    counters: &'a EdgeCounters,
    _in_flight: task_yield::InFlightGuard,
}

impl<'a> Http1RequestGuard<'a> {
    fn begin(counters: &'a EdgeCounters, clock: &ConnectionClock) -> Self {
        clock.request_begun();
        counters.requests_in_flight.add(1);
        Self { counters, _in_flight: task_yield::InFlightGuard::begin() }
    }
}

impl Drop for Http1RequestGuard<'_> {
    fn drop(&mut self) {
        self.counters.requests_in_flight.add(-1);
    }
}

#[cfg(test)]
mod tests;
