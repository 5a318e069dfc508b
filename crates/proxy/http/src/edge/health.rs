//! Health checks on the port that takes requests. Load balancers send traffic to the port that they check, and many
//! cannot check another one.

use std::fmt;
use std::sync::Arc;

use http::{HeaderValue, Response, StatusCode, Uri, header};

use super::WorkerService;
use super::connection::ConnectionContext;
use crate::body::Body;

/// Returns whether a process can serve requests. Workers call it for each health check, so it must not block.
#[derive(Clone)]
pub struct ReadinessCheck(pub Arc<dyn Fn() -> bool + Send + Sync>);

impl PartialEq for ReadinessCheck {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for ReadinessCheck {}

impl fmt::Debug for ReadinessCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReadinessCheck")
    }
}

/// The response to a request for [`super::EdgeOptions::health_path`], with any method, host and HTTP version. `None`
/// for other paths.
#[inline]
pub(super) fn health_response<S: WorkerService>(
    worker: &ConnectionContext<S>,
    uri: &Uri,
) -> Option<Box<Response<Body>>> {
    let is_health_check = worker.options.health_path.as_deref().is_some_and(|path| uri.path() == path);
    is_health_check.then(|| readiness_response(worker))
}

/// After a restart the port stays open, although this process drains.
fn is_port_closing<S>(worker: &ConnectionContext<S>) -> bool {
    worker.is_stopping() && !super::handover::has_other_owner()
}

#[cold]
fn readiness_response<S: WorkerService>(worker: &ConnectionContext<S>) -> Box<Response<Body>> {
    let of_process = worker.options.readiness.as_ref().map(|check| check.0());
    let is_ready = of_process.unwrap_or_else(|| worker.service.is_ready()) && !is_port_closing(worker);
    let (status, text) =
        if is_ready { (StatusCode::OK, "ready\n") } else { (StatusCode::SERVICE_UNAVAILABLE, "not ready\n") };
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Box::new(response)
}
