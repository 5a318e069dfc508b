//! The user's service, which all requests of a worker share.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;

use http::{Request, Response};
use tokio::sync::Mutex;
use tower_service::Service;

use super::{Body, BoxError};

pub(super) type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>>>>;

/// A service without its type, so that the router is compiled once.
pub(super) trait AnyService {
    /// No code of the user runs before the future is polled.
    fn respond(self: Rc<Self>, request: Request<Body>) -> ResponseFuture;
}

pub(super) struct SharedService<S, M> {
    /// `poll_ready` wakes only its last caller, and its readiness holds for one call. So requests take turns, in order.
    service: Mutex<S>,
    make: M,
}

impl<S, M: Fn() -> S> SharedService<S, M> {
    pub(super) fn new(make: M) -> Self {
        Self { service: Mutex::new(make()), make }
    }

    async fn call_when_ready(&self, request: Request<Body>) -> Result<S::Future, BoxError>
    where
        S: Service<Request<Body>, Error: Into<BoxError>>,
    {
        let mut service = self.service.lock().await;
        if let Err(error) = poll_fn(|cx| service.poll_ready(cx)).await {
            // By the contract of tower, such a service can take no further request.
            *service = (self.make)();
            return Err(error.into());
        }
        Ok(service.call(request))
    }
}

impl<S, M, B> AnyService for SharedService<S, M>
where
    S: Service<Request<Body>, Response = Response<B>, Error: Into<BoxError>> + 'static,
    M: Fn() -> S + 'static,
    B: http_body::Body<Error: Into<BoxError>> + 'static,
{
    fn respond(self: Rc<Self>, request: Request<Body>) -> ResponseFuture {
        Box::pin(async move {
            let future = self.call_when_ready(request).await?;
            let response = future.await.map_err(Into::into)?;
            Ok(response.map(Body::new))
        })
    }
}
