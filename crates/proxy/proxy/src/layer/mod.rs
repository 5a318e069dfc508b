//! A user's [tower](https://docs.rs/tower) layer around the router.
//!
//! ```text
//! client ─▶ TLS, HTTP, limits ─▶ the layer ─▶ Next: route, access rules, key, retries ─▶ backend
//! ```
//!
//! The layer gets an [`http::Request`] with a [`Body`] and a [`ClientInfo`]. Its inner service is [`Next`]. A
//! [`RoutingKey`] in the request's extensions chooses the backend.
//!
//! # What a layer may be
//!
//! Any [`Layer<Next>`](Layer) whose service takes a `Request<Body>`, and returns a `Response` with any
//! [`http_body::Body`]. Errors must convert into [`BoxError`]. Nothing has to be `Send`, `Sync` or `Clone`.
//!
//! # Threads
//!
//! Each worker is one thread with a tokio runtime, and has a layer of its own. A layer must not block that thread.
//! `tokio::spawn` and `tokio::task::spawn_local` both start a task on it.
//!
//! [`Body`], [`Next`] and [`NextFuture`] are `Send`, so that layers with this bound fit. But they belong to
//! their worker: **using or dropping one on another thread panics.** Collect a body into bytes before it goes to
//! `spawn_blocking`, or to an HTTP client that all workers share.
//!
//! # Failures
//!
//! | the layer | the client gets |
//! |---|---|
//! | returns an error | 500 `layer_failed`. The error's text goes to the log, and not to the client. |
//! | returns an error from `poll_ready` | the same; the worker builds its layer again |
//! | panics | 500 `layer_panicked`. Other requests go on, unless the program is built with `panic = "abort"`. |
//! | fails or panics in the response's body | a response that is visibly broken off |
//!
//! The router does not limit the layer's own time. Give each wait a timeout.

mod body;
mod call;
mod heads;
mod next;
mod request;
mod routing_key;
mod service;
mod worker;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use http::{HeaderValue, Request, Response};
use ringway_http::client::Client;
use ringway_http::edge::ConnectionInfo;

use self::service::{AnyService, SharedService};
use crate::router_core::RouterWorker;

pub use ringway_http::body::BoxError;
pub use ringway_http::tls::{CertificateName, ClientCertificate};
pub use tower_layer::Layer;
pub use tower_service::Service;

pub use self::body::Body;
pub(crate) use self::call::{CallEnd, CallReport, LayerCall};
pub use self::next::NextFuture;
pub(crate) use self::request::serve_in_layer;
pub use self::routing_key::RoutingKey;
pub use self::worker::Next;
pub(crate) use self::worker::WorkerLayer;

/// The extension that each request has when it reaches the layer. Access rules judge this client, whatever the layer
/// does to the headers. Clones are cheap, and may go to any thread.
///
/// ```
/// # use ringway_proxy::layer::{Body, ClientInfo};
/// fn is_local(request: &http::Request<Body>) -> bool {
///     let client = request.extensions().get::<ClientInfo>();
///     client.and_then(ClientInfo::address).is_some_and(|address| address.is_loopback())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct ClientInfo(Arc<ClientFacts>);

#[derive(Debug)]
struct ClientFacts {
    client: Client,
    connection: ConnectionInfo,
    certificate: Option<ClientCertificate>,
    host: Option<HeaderValue>,
}

impl ClientInfo {
    /// The client's address. Behind a proxy that is listed in `trusted`, it is the address that this proxy reports.
    /// `None`: that proxy has reported no valid address.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.0.client.is_known.then_some(self.0.client.address)
    }

    /// The other end of the connection, or the address in its PROXY header.
    #[must_use]
    pub fn peer(&self) -> SocketAddr {
        self.0.connection.peer
    }

    /// The address to which the peer has connected.
    #[must_use]
    pub fn local(&self) -> SocketAddr {
        self.0.connection.local
    }

    /// Whether the client uses TLS, to this proxy or to a trusted one in front.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.0.client.reported_tls.unwrap_or(self.0.connection.tls)
    }

    /// The names in the client's certificate, which `edge.client_tls` has verified. The request also has them as an
    /// extension of their own.
    #[must_use]
    pub fn certificate(&self) -> Option<&ClientCertificate> {
        self.0.certificate.as_ref()
    }

    /// Identifies the request for as long as any clone exists.
    fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

/// Builds the layer of each worker, for [`ProxyAdditions`](crate::ProxyAdditions).
#[derive(Clone)]
pub struct LayerFactory(Arc<dyn Fn(Next) -> Rc<dyn AnyService> + Send + Sync>);

impl LayerFactory {
    /// Each worker calls `make` in its own thread and runtime, before it accepts connections. A reload keeps the layer.
    pub fn new<L, B>(make: impl Fn() -> L + Send + Sync + 'static) -> Self
    where
        L: Layer<Next>,
        L::Service: Service<Request<Body>, Response = Response<B>> + 'static,
        <L::Service as Service<Request<Body>>>::Error: Into<BoxError>,
        B: http_body::Body + 'static,
        B::Error: Into<BoxError>,
    {
        let make = Arc::new(make);
        Self(Arc::new(move |next| {
            let make = Arc::clone(&make);
            Rc::new(SharedService::new(move || make().layer(next.clone())))
        }))
    }

    pub(crate) fn build(&self, worker: Weak<RouterWorker>) -> Rc<WorkerLayer> {
        WorkerLayer::new(worker, &*self.0)
    }
}

impl fmt::Debug for LayerFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LayerFactory").finish_non_exhaustive()
    }
}
