//! Whether a request begins at once, waits for its worker, or is refused before the service sees it.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Request, Response, header};
use ringway_net::edge::intake::{self, Verdict};

use super::connection::ConnectionContext;
use super::gate::{AdmittedRequest, RequestGate, RequestHandler};
use super::{ConnectionInfo, WorkerService};
use crate::body::Body;
use crate::counters::{self, EdgeCounters, EdgeRejection};

/// Where the response to a request comes from.
pub(super) enum Admission<C: RequestHandler> {
    /// The service works on the request.
    Begun(AdmittedRequest<C>),
    /// The request is in its worker's backlog.
    Waiting(BacklogWait<C>),
    /// The response is ready without the service.
    Ready(Box<Response<Body>>),
}

/// Ends with the request's beginning or its refusal. Dropping it says that the client has left.
pub(super) type BacklogWait<C> =
    Pin<Box<dyn Future<Output = Result<AdmittedRequest<C>, Box<Response<Body>>>>>>;

impl<S: WorkerService> ConnectionContext<S> {
    /// Whether a request may enter the gate without [`Self::admit`]. It then counts for this round.
    #[inline]
    pub(super) fn try_begin<C: RequestHandler>(&self, gate: &RequestGate<C>) -> bool {
        gate.is_open() && self.tasks.intake().try_begin()
    }

    /// Admits a request after [`Self::try_begin`] has failed.
    #[inline(never)]
    pub(super) fn admit<C: RequestHandler>(
        &self,
        gate: &RequestGate<C>,
        mut request: Request<Body>,
        info: ConnectionInfo,
    ) -> Admission<C> {
        if let Some(certificate) = &self.certificate {
            request.extensions_mut().insert(certificate.clone());
        } else if self.options.client_tls.as_ref().is_some_and(|clients| clients.is_required) {
            return Admission::Ready(Box::new(self.service.unauthenticated(&request, info)));
        }
        let intake = self.tasks.intake();
        if gate.is_full() {
            intake.record_overflow(gate.requests_max());
            return Admission::Ready(refuse(&*self.service, &self.counters, &request, info));
        }
        if intake.try_begin() || self.service.continues_work(&request) {
            return Admission::Begun(gate.enter(request, info));
        }
        let place = if info.http2 { intake.wait_as_stream() } else { intake.wait() };
        let reservation = gate.reserve();
        let gate = gate.clone();
        let service = Rc::clone(&self.service);
        let counters = Arc::clone(&self.counters);
        Admission::Waiting(Box::pin(async move {
            let verdict = place.await;
            drop(reservation);
            match verdict {
                Verdict::Begin => Ok(gate.enter(request, info)),
                Verdict::Refuse => Err(refuse(&*service, &counters, &request, info)),
            }
        }))
    }
}

/// The response to a request that the worker cannot serve.
#[cold]
fn refuse(
    service: &impl WorkerService,
    counters: &EdgeCounters,
    request: &Request<Body>,
    info: ConnectionInfo,
) -> Box<Response<Body>> {
    counters::count(&counters.worker.rejections, EdgeRejection::Concurrency);
    let mut response = service.overloaded_by(request, info);
    // A refusal costs half as much as a served request. The client's next request waits in the kernel, for free.
    if intake::is_saturated() && !info.http2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Box::new(response)
}
