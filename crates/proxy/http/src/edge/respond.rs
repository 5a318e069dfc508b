//! One request over HTTP/2, from its head to the head of its response.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use http::{Request, Response};

use super::admission::{Admission, BacklogWait};
use super::connection::{ConnectionContext, InFlightCount};
use super::gate::{AdmittedRequest, RequestGate, RequestHandler};
use super::health;
use super::request::ResponseBody;
use super::timing::{ConnectionClock, RequestTicket};
use super::{ConnectionInfo, WorkerService};
use crate::body::Body;
use crate::http1::unparsed_head::MayTunnel;

/// The future of a response.
///
/// It is small and no async block, because it is moved several times before it is polled, and a connection has one per
/// stream. The large part of a request is in the slot of the gate.
pub(super) struct PendingResponse<C: RequestHandler> {
    source: ResponseSource<C>,
    /// Moved into the response's body.
    in_flight_request: Option<InFlightRequest>,
}

enum ResponseSource<C: RequestHandler> {
    /// `_count` counts the request among the waiting streams of its connection.
    Waiting {
        wait: BacklogWait<C>,
        _count: Rc<()>,
    },
    Running(AdmittedRequest<C>),
    /// The response is ready without the service. Taken when it is returned.
    Refused(Option<Box<Response<Body>>>),
}

/// What a request holds until its response has been sent.
struct InFlightRequest {
    idle: std::time::Duration,
    ticket: RequestTicket,
    in_flight: InFlightCount,
}

impl<C: RequestHandler> PendingResponse<C> {
    /// Starts a request: health checks are answered directly, all others pass the gate.
    pub(super) fn new<S: WorkerService>(
        request: Request<Body>,
        info: ConnectionInfo,
        worker: &ConnectionContext<S>,
        clock: &Rc<ConnectionClock>,
        gate: &RequestGate<C>,
        waiting_streams: &Rc<()>,
    ) -> Self {
        let in_flight_request = InFlightRequest::begin(worker, clock);
        let health = health::health_response(worker, request.uri())
            // The client of an extended CONNECT would mistake the health check's 200 for an open tunnel.
            .filter(|_| !MayTunnel::is_stream(request.extensions()));
        let source = if let Some(health) = health {
            ResponseSource::Refused(Some(health))
        } else if worker.try_begin(gate) {
            ResponseSource::Running(gate.enter(request, info))
        } else {
            match worker.admit(gate, request, info) {
                Admission::Begun(admitted) => ResponseSource::Running(admitted),
                Admission::Waiting(wait) => {
                    ResponseSource::Waiting { wait, _count: Rc::clone(waiting_streams) }
                }
                Admission::Ready(response) => ResponseSource::Refused(Some(response)),
            }
        };
        Self { source, in_flight_request: Some(in_flight_request) }
    }

    /// The response to a request whose head was refused.
    pub(super) fn refused<S>(
        response: Response<Body>,
        worker: &ConnectionContext<S>,
        clock: &Rc<ConnectionClock>,
    ) -> Self {
        let source = ResponseSource::Refused(Some(Box::new(response)));
        Self { source, in_flight_request: Some(InFlightRequest::begin(worker, clock)) }
    }
}

impl InFlightRequest {
    fn begin<S>(worker: &ConnectionContext<S>, clock: &Rc<ConnectionClock>) -> Self {
        let in_flight = InFlightCount::new(worker.counters.clone());
        Self { idle: worker.options.body_idle_timeout, ticket: clock.begin_request(), in_flight }
    }
}

impl<C: RequestHandler> Future for PendingResponse<C> {
    type Output = Response<ResponseBody>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let ResponseSource::Waiting { wait, .. } = &mut self.source {
            self.source = match ready!(wait.as_mut().poll(cx)) {
                Ok(admitted) => ResponseSource::Running(admitted),
                Err(response) => ResponseSource::Refused(Some(response)),
            };
        }
        let response = match &mut self.source {
            ResponseSource::Waiting { .. } => None,
            ResponseSource::Running(running) => Some(ready!(Pin::new(running).poll(cx))),
            ResponseSource::Refused(response) => response.take().map(|response| *response),
        };
        let (Some(response), Some(InFlightRequest { idle, ticket, in_flight })) =
            (response, self.in_flight_request.take())
        else {
            return Poll::Pending;
        };
        Poll::Ready(response.map(|body| ResponseBody::new(body, idle, ticket, in_flight)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::gate::gate;
    use crate::edge::tests::Puppet;

    /// Each stream of each connection has one of these futures.
    #[test]
    fn rust_future_of_a_pending_response_stays_within_its_memory_limit() {
        const BYTES_MAX: usize = 96;
        fn size<C: RequestHandler>(_: impl FnOnce() -> RequestGate<C>) -> usize {
            size_of::<PendingResponse<C>>()
        }
        fn nobody() -> Rc<Puppet> {
            unreachable!("only its type is asked for")
        }
        let bytes = size(|| gate(nobody(), 1));
        assert!(bytes <= BYTES_MAX, "{bytes}");
    }
}
