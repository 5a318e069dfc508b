//! The steps that every request on the data listener begins with, in derived and in claimed ownership.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, header};
use ringway_proxy::edge::{ConnectionInfo, WorkerService as _};
use ringway_proxy::key::{RoutingHead, RoutingKey, routing_key};
use ringway_proxy::metrics::{RouteLabel, WorkerMetrics};
use ringway_proxy::{Body, Reason, RouteOptions, Router};
use ringway_topology::{Owner, Partition, SnapshotReader};
use tokio::time::Instant;

use crate::answer::RequestError;
use crate::contract::{OUTCOME_BUSY, RINGWAY_OUTCOME, RouterHeaders};
use crate::problem::{Detail, NodeRefusal};

/// Pause between two checks whether the node is ready.
const READY_PAUSE: Duration = Duration::from_millis(10);
/// The metrics label of a node's only route.
pub(crate) const KEY_ROUTE: RouteLabel = RouteLabel(0);

/// What one worker needs to check, forward and refuse requests.
pub(crate) struct WorkerContext {
    pub(crate) me: Owner,
    pub(crate) map: RefCell<SnapshotReader>,
    pub(crate) routes: Vec<RouteOptions>,
    pub(crate) router: Router,
    pub(crate) ready: Readiness,
    /// The maximum number of header fields of a request that comes directly from a client.
    pub(crate) fields_max: usize,
    pub(crate) metrics: WorkerMetrics,
}

/// Waits until the map is complete enough to serve requests. A complete map stays complete: later it can only be out of
/// date.
pub(crate) struct Readiness {
    pub(crate) check: Arc<dyn Fn() -> bool + Send + Sync>,
    pub(crate) was_ready: Cell<bool>,
    pub(crate) timeout: Duration,
}

impl WorkerContext {
    /// Reads the key exactly as a router does, and the partition and epoch that a router has added.
    pub(crate) fn read_head(
        &self,
        request: &Request<Body>,
    ) -> Result<(RoutingKey<'static>, Option<RouterHeaders>), RequestError> {
        let headers = request.headers();
        let router_headers = RouterHeaders::from_headers(headers)?;
        if router_headers.is_none() && headers.len() > self.fields_max {
            return Err(NodeRefusal::from(Reason::HeaderTooLarge).into());
        }
        let head = RoutingHead { method: request.method(), uri: request.uri(), headers };
        let RoutingKey { route, key, hashed } =
            routing_key(&self.routes, head).map_err(|(reason, route)| RequestError {
                refusal: if reason == Reason::NoRoute { NodeRefusal::NoSuchPath } else { reason.into() },
                text: route.and_then(|at| self.routes[at].key_problem(reason)),
                current: None,
            })?;
        Ok((RoutingKey { route, key: key.into_owned().into(), hashed }, router_headers))
    }

    /// Refuses a request whose head a router would not have forwarded.
    pub(crate) fn refuse_head(&self, reason: Reason, connection: &ConnectionInfo) -> Response<Body> {
        let mut response = self.refuse(NodeRefusal::from(reason).into(), None);
        if reason == Reason::MalformedRequest && !connection.http2 {
            // The end of a malformed message is unknown, so the bytes after it must not be read as another request.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Refuses a request beyond `edge.concurrency_max`.
    pub(crate) fn refuse_as_busy(&self, connection: ConnectionInfo) -> Response<Body> {
        let mut response = self.router.overloaded(connection);
        response.headers_mut().insert(RINGWAY_OUTCOME, OUTCOME_BUSY);
        response
    }

    /// Builds the problem document of a refusal. Counts it as an error unless it is part of normal operation.
    pub(crate) fn refuse(&self, error: RequestError, partition: Option<Partition>) -> Response<Body> {
        let RequestError { refusal, text, current } = error;
        // An absent key, a failed condition and a moved partition are ordinary results, not errors.
        if !matches!(
            refusal,
            NodeRefusal::NoSuchKey
                | NodeRefusal::ConditionFailed
                | NodeRefusal::WrongOwner
                | NodeRefusal::ClaimBehind
        ) {
            self.metrics.error(refusal.label());
        }
        refusal.response(self.me.node.as_str(), &Detail { text: text.as_deref(), partition, current })
    }
}

/// Whether a router has sent this request, and so has admitted it.
pub(crate) fn is_from_router(request: &Request<Body>) -> bool {
    matches!(RouterHeaders::from_headers(request.headers()), Ok(Some(_)))
}

impl Readiness {
    /// Waits until the node is ready; false when that takes longer than the limit.
    ///
    /// Before its first complete map a node knows neither its own partitions nor their other owners. The map
    /// usually arrives within a second, so an early request gets some latency instead of an error.
    pub(crate) async fn wait(&self) -> bool {
        if self.was_ready.get() {
            return true;
        }
        let deadline = Instant::now() + self.timeout;
        loop {
            if (self.check)() {
                self.was_ready.set(true);
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(READY_PAUSE).await;
        }
    }
}
