//! One request on the data listener in derived ownership, from its head to its response. Read it top-down.

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Method, Request, Response, StatusCode, request};
use http_body_util::BodyExt;
use ringway_proxy::body::wait_for_router;
use ringway_proxy::edge::{ConnectionInfo, WorkerService};
use ringway_proxy::key::RoutingKey;
use ringway_proxy::metrics::{MethodClass, Misdirected};
use ringway_proxy::{Body, Claim, Reason, check_head};
use ringway_topology::Partition;
use ringway_topology::map::Location;
use tokio::time::Instant;

use crate::answer::{
    RequestError, body_error, check_put, check_read, empty_response, put_response, read_precondition,
    value_body, with_value_headers,
};
use crate::contract::{
    RINGWAY_CLAIM, RINGWAY_EPOCH, RINGWAY_FORWARD, RouterHeaders, RoutingDecision, admit, claim,
};
use crate::front::{KEY_ROUTE, WorkerContext, is_from_router};
use crate::problem::NodeRefusal;
use crate::store::{DeleteOutcome, PartitionStore, StoreError, Upload};

/// The request handler of one worker.
pub(crate) struct DerivedService<S> {
    pub(crate) store: Arc<S>,
    pub(crate) context: WorkerContext,
}

/// A request without its body, with its key and partition.
#[derive(Clone, Copy)]
struct RequestTarget<'a> {
    parts: &'a request::Parts,
    key: &'a RoutingKey<'a>,
    partition: Partition,
}

/// The decision about a request by the node's own map.
struct LocatedRequest {
    admission: RoutingDecision,
    located: Location,
    /// The claim to send with a 421.
    claim: Option<Claim>,
}

impl<S: PartitionStore> WorkerService for DerivedService<S> {
    async fn call(self: Rc<Self>, request: Request<Body>, connection: ConnectionInfo) -> Response<Body> {
        let started_at = Instant::now();
        let method = MethodClass::from(request.method());
        let is_routed = is_from_router(&request);
        let (mut response, is_counted) = self.handle_request(request, connection).await;
        if is_routed {
            wait_for_router(&mut response);
        }
        if !is_counted {
            self.context.metrics.request(KEY_ROUTE, method, response.status(), started_at.elapsed());
        }
        response
    }

    fn is_ready(&self) -> bool {
        self.context.router.is_ready()
    }

    fn isolates_streams(&self) -> bool {
        // The streams of a router belong to different clients.
        true
    }

    fn continues_work(&self, request: &Request<Body>) -> bool {
        is_from_router(request)
    }

    fn overloaded(&self, connection: ConnectionInfo) -> Response<Body> {
        self.context.refuse_as_busy(connection)
    }

    fn refused(&self, reason: Reason, detail: &'static str, connection: ConnectionInfo) -> Response<Body> {
        self.context.router.refused(reason, detail, connection)
    }
}

impl<S: PartitionStore> DerivedService<S> {
    /// The response, and whether the router has already counted the request in the metrics.
    async fn handle_request(
        &self,
        request: Request<Body>,
        connection: ConnectionInfo,
    ) -> (Response<Body>, bool) {
        if let Err(reason) = check_head(&request) {
            return (self.context.refuse_head(reason, &connection), false);
        }
        let (key, router_headers) = match self.context.read_head(&request) {
            Ok(read) => read,
            Err(error) => return (self.context.refuse(error, None), false),
        };
        if !self.context.ready.wait().await {
            return (self.context.refuse(NodeRefusal::from(Reason::NotReady).into(), None), false);
        }
        let LocatedRequest { admission, located, claim } =
            match self.admit(&key, request.method(), router_headers) {
                Ok(admitted) => admitted,
                Err(refusal) => return (self.context.refuse(refusal.into(), None), false),
            };
        match admission {
            RoutingDecision::Forward => (self.context.router.serve(request, connection).await, true),
            RoutingDecision::Misdirected if request.headers().contains_key(RINGWAY_FORWARD) => {
                (self.context.router.forward(request, connection).await, true)
            }
            RoutingDecision::Misdirected => {
                self.context.metrics.misdirected(Misdirected::Answered);
                let mut response =
                    self.context.refuse(NodeRefusal::WrongOwner.into(), Some(located.partition));
                response.headers_mut().extend(claim.map(|claim| (RINGWAY_CLAIM, claim.to_header())));
                (response, false)
            }
            RoutingDecision::Serve => {
                self.context.metrics.served(located.hash);
                let mut response = self.serve(request, &key, &located).await;
                if router_headers.is_some() {
                    response.headers_mut().insert(RINGWAY_EPOCH, HeaderValue::from(located.epoch.0));
                }
                (response, false)
            }
        }
    }

    /// Decides by the current map. The map is released before anything is awaited.
    fn admit(
        &self,
        key: &RoutingKey<'_>,
        method: &Method,
        router_headers: Option<RouterHeaders>,
    ) -> Result<LocatedRequest, NodeRefusal> {
        let mut reader = self.context.map.borrow_mut();
        let map = reader.load();
        let located = map.locate(key.hashed());
        let admission = admit(map, &located, &self.context.me, method, router_headers)?;
        let claim = (admission == RoutingDecision::Misdirected).then(|| claim(map, located.partition));
        Ok(LocatedRequest { admission, located, claim })
    }

    /// Serves the request from the store.
    async fn serve(
        &self,
        request: Request<Body>,
        key: &RoutingKey<'_>,
        located: &Location,
    ) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let target = RequestTarget { parts: &parts, key, partition: located.partition };
        let result = match parts.method {
            Method::GET => self.get(target).await,
            Method::HEAD => self.head(target).await,
            Method::PUT => self.put(body, target).await,
            Method::DELETE => self.delete(target).await,
            _ => Err(NodeRefusal::Method.into()),
        };
        result.unwrap_or_else(|error| self.context.refuse(error, Some(located.partition)))
    }

    async fn get(&self, target: RequestTarget<'_>) -> Result<Response<Body>, RequestError> {
        let condition = read_precondition(&target.parts.headers)?;
        let found = self.store.get(target.partition, &target.key.key).await?;
        let (meta, value) = found.ok_or(NodeRefusal::NoSuchKey)?;
        if let Some(unmodified) = check_read(&condition, &meta)? {
            return Ok(unmodified);
        }
        let response = with_value_headers(Response::new(value_body(value).await?), &meta);
        Ok(self.context.in_range(&target.parts.headers, response, target.partition))
    }

    async fn head(&self, target: RequestTarget<'_>) -> Result<Response<Body>, RequestError> {
        let condition = read_precondition(&target.parts.headers)?;
        let found = self.store.head(target.partition, &target.key.key).await?;
        let meta = found.ok_or(NodeRefusal::NoSuchKey)?;
        if let Some(unmodified) = check_read(&condition, &meta)? {
            return Ok(unmodified);
        }
        Ok(with_value_headers(Response::new(Body::empty()), &meta))
    }

    async fn put(&self, mut body: Body, target: RequestTarget<'_>) -> Result<Response<Body>, RequestError> {
        let condition = read_precondition(&target.parts.headers)?;
        let content_type = check_put(target.parts, &body, self.store.value_bytes_max())?;
        let mut upload = self.store.put(target.partition, &target.key.key, content_type);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| body_error(error.as_ref()))?;
            // Trailers are not part of a value.
            if let Ok(bytes) = frame.into_data() {
                upload.write(bytes).await?;
            }
        }
        let put = upload.commit(condition).await?;
        Ok(put_response(&put))
    }

    async fn delete(&self, target: RequestTarget<'_>) -> Result<Response<Body>, RequestError> {
        let condition = read_precondition(&target.parts.headers)?;
        match self.store.delete(target.partition, &target.key.key, condition).await {
            Ok(DeleteOutcome::Deleted) => Ok(empty_response(StatusCode::NO_CONTENT, None)),
            // An absent key is a 404 with or without a condition: conditions are skipped when the request would
            // fail anyway (RFC 9110 §13.2.1).
            Ok(DeleteOutcome::Absent) | Err(StoreError::Unmet { current: None, .. }) => {
                Err(NodeRefusal::NoSuchKey.into())
            }
            Err(error) => Err(error.into()),
        }
    }
}
