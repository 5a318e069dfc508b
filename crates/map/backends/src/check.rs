//! Health checks: each opens a connection to a backend, and may send a request. `kept` saves most of these connections.

mod http2;
mod kept;
mod response;

use std::any::Any;
use std::error::Error as _;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::Empty;
use ringway_client::Connection;
use ringway_control::backends::{BackendLoad, CheckOrder, CheckPatience, CheckRules};
use ringway_net::tls::error_of_stream;
use ringway_reason::failure::{BackendError, Failure};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::endpoint::error_chain;
pub use kept::ReuseTerms;
pub(crate) use kept::{Check, Checker};

const USER_AGENT: &str = "ringway-health-check";

/// The settings of health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthOptions {
    /// The interval between checks, and the number of results that change a backend's health.
    pub rules: CheckRules,
    /// Longest time for a check. A check that takes longer has failed, unless its backend is busy
    /// ([`CheckConnector::knowing_loads`]). *Range*: 10 ms – 60 s. *Default*: 1 s.
    pub timeout: Duration,
    /// The port to check. `None`: the port that requests use.
    pub port: Option<u16>,
    /// Whether checks use TLS if requests use it. *Default*: true.
    pub tls: bool,
    /// The kind of check. *Default*: [`Probe::Connect`].
    pub probe: Probe,
}

impl Default for HealthOptions {
    fn default() -> Self {
        Self {
            rules: CheckRules::default(),
            timeout: Duration::from_secs(1),
            port: None,
            tls: true,
            probe: Probe::Connect,
        }
    }
}

/// The condition that a healthy backend meets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    /// The backend accepts a connection, with a TLS handshake if requests use TLS.
    Connect,
    /// The backend answers a request with an expected status.
    Http(HttpProbe),
    /// The same over HTTP/2.
    Http2(HttpProbe),
    /// The backend says `SERVING` to `grpc.health.v1.Health/Check`.
    Grpc {
        /// The service that is asked about. Empty: the whole server.
        service: String,
        /// The `:authority`. `None`: the address of the backend.
        host: Option<HeaderValue>,
    },
}

/// An HTTP request, and the statuses of a healthy backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpProbe {
    /// The request's method. *Default*: `GET`.
    pub method: Method,
    /// Path and query, such as `/healthz`.
    pub path: String,
    /// The `Host` header. `None`: the backend's address.
    pub host: Option<HeaderValue>,
    /// Statuses of a healthy backend. *Default*: 200 – 399.
    pub statuses: Vec<RangeInclusive<u16>>,
}

impl HttpProbe {
    /// A check that sends a `GET` request for a path.
    #[must_use]
    pub fn get(path: &str) -> Self {
        Self { method: Method::GET, path: path.to_owned(), host: None, statuses: vec![200..=399] }
    }
}

/// Starts TLS on the connections of health checks, with the settings that the data plane uses at that moment for
/// requests.
#[derive(Clone)]
pub struct CheckConnector {
    connect: Arc<Connect>,
    refusal: Option<Arc<Refusal>>,
    reuse_terms: Option<Arc<Terms>>,
    load: Option<Arc<Load>>,
}

type Load = dyn Fn(&CheckOrder, Duration) -> Option<BackendLoad> + Send + Sync;
type Terms = dyn Fn(&CheckOrder) -> Option<ReuseTerms> + Send + Sync;
type Refusal = dyn Fn(&CheckOrder) -> Option<BackendError> + Send + Sync;

type Connect = dyn Fn(&CheckOrder, TcpStream) -> ConnectFuture + Send + Sync;

/// The result of starting TLS.
pub type ConnectFuture = Pin<Box<dyn Future<Output = Result<Box<dyn CheckStream>, BackendError>> + Send>>;

/// A connection, encrypted or not.
pub trait CheckStream: AsyncRead + AsyncWrite + Send + Unpin + Any {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + Any> CheckStream for T {}

impl CheckConnector {
    /// `connect` starts TLS on a new connection, or returns it unchanged.
    #[must_use]
    pub fn new(connect: impl Fn(&CheckOrder, TcpStream) -> ConnectFuture + Send + Sync + 'static) -> Self {
        Self { connect: Arc::new(connect), refusal: None, reuse_terms: None, load: None }
    }

    /// Lets a check fail without a connection whenever `refusal` names a problem.
    #[must_use]
    pub fn refusing(
        self,
        refusal: impl Fn(&CheckOrder) -> Option<BackendError> + Send + Sync + 'static,
    ) -> Self {
        Self { refusal: Some(Arc::new(refusal)), ..self }
    }

    /// Lets the checks of a large pool keep their connections whenever `terms` returns some.
    #[must_use]
    pub fn reusing(self, terms: impl Fn(&CheckOrder) -> Option<ReuseTerms> + Send + Sync + 'static) -> Self {
        Self { reuse_terms: Some(Arc::new(terms)), ..self }
    }

    /// Lets a late check wait behind the requests of a busy backend: see [`CheckPatience`]. The second argument of `load`
    /// is the longest time of a fast response.
    #[must_use]
    pub fn knowing_loads(
        self,
        load: impl Fn(&CheckOrder, Duration) -> Option<BackendLoad> + Send + Sync + 'static,
    ) -> Self {
        Self { load: Some(Arc::new(load)), ..self }
    }

    /// Starts TLS on a connection to this backend, if requests use TLS.
    #[must_use]
    pub fn connect(&self, order: &CheckOrder, socket: TcpStream) -> ConnectFuture {
        (self.connect)(order, socket)
    }

    /// A connector that never uses TLS.
    #[must_use]
    pub fn plain() -> Self {
        Self::new(|_, socket| Box::pin(async move { Ok(Box::new(socket) as Box<dyn CheckStream>) }))
    }

    pub(crate) fn reuse_terms(&self, order: &CheckOrder) -> ReuseTerms {
        let no_reuse =
            ReuseTerms { idle_timeout: Duration::ZERO, settings: Weak::<()>::new(), lost_attempts: None };
        self.reuse_terms.as_ref().and_then(|terms| terms(order)).unwrap_or(no_reuse)
    }

    fn load(&self, order: &CheckOrder, fast_time: Duration) -> Option<BackendLoad> {
        self.load.as_ref()?(order, fast_time)
    }

    fn refusal(&self, order: &CheckOrder) -> Option<BackendError> {
        self.refusal.as_ref()?(order)
    }
}

impl fmt::Debug for CheckConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckConnector").finish_non_exhaustive()
    }
}

impl HealthOptions {
    /// Checks a backend on a new connection.
    ///
    /// # Errors
    /// The backend has failed the check. The message says why.
    pub async fn check(&self, order: &CheckOrder, connector: &CheckConnector) -> Result<(), BackendError> {
        self.check_with(order, connector, &mut CheckPatience::default()).await
    }

    /// [`Self::check`] for a backend with earlier checks.
    async fn check_with(
        &self,
        order: &CheckOrder,
        connector: &CheckConnector,
        patience: &mut CheckPatience,
    ) -> Result<(), BackendError> {
        let address = self.address(order);
        if let Some(problem) = connector.refusal(order) {
            return Err(problem);
        }
        let is_connected = AtomicBool::new(false);
        let check = async {
            let socket =
                TcpStream::connect(address).await.map_err(|error| BackendError::from(error).at(address))?;
            is_connected.store(true, Ordering::Relaxed);
            let mut stream =
                self.encrypt(order, connector, socket).await.map_err(|error| error.at(address))?;
            match &self.probe {
                Probe::Connect => {
                    // An orderly shutdown avoids errors in the server's log. The check has already succeeded.
                    let _ = stream.shutdown().await;
                    Ok(())
                }
                Probe::Http(probe) => {
                    probe.send_request(address, stream).await.map_err(|it| probe.locate(it, address))
                }
                Probe::Http2(probe) => {
                    http2::check_status(probe, address, stream).await.map_err(|it| probe.locate(it, address))
                }
                Probe::Grpc { service, host } => {
                    http2::check_service(service, host.as_ref(), address, stream).await
                }
            }
        };
        let mut check = pin!(check);
        let step = self.timeout / 2;
        let mut waited = Duration::ZERO;
        loop {
            if let Ok(result) = timeout(step, &mut check).await {
                return result;
            }
            waited += step;
            let is_connected = is_connected.load(Ordering::Relaxed);
            let is_behind_requests = is_connected && address == order.address;
            let load = if is_behind_requests { connector.load(order, step) } else { None };
            if !patience.may_wait(waited, step * 2, load) {
                let waited_ms = waited.as_millis();
                let error = match is_connected {
                    true => BackendError::new(Failure::Silent, format!("no response within {waited_ms} ms")),
                    false => BackendError::new(
                        Failure::Unreachable,
                        format!("no connection within {waited_ms} ms"),
                    ),
                };
                return Err(error.at(address));
            }
        }
    }

    fn address(&self, order: &CheckOrder) -> SocketAddr {
        SocketAddr::new(order.address.ip(), self.port.unwrap_or(order.address.port()))
    }

    fn encrypt(&self, order: &CheckOrder, connector: &CheckConnector, socket: TcpStream) -> ConnectFuture {
        if self.tls {
            connector.connect(order, socket)
        } else {
            CheckConnector::plain().connect(order, socket)
        }
    }
}

impl HttpProbe {
    async fn send_request(
        &self,
        address: SocketAddr,
        stream: Box<dyn CheckStream>,
    ) -> Result<(), BackendError> {
        let mut request = Request::builder()
            .method(&self.method)
            .uri(&self.path)
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())
            .map_err(|error| BackendError::new(None, error))?;
        request.headers_mut().extend(self.host.clone().map(|host| (header::HOST, host)));
        let mut connection = Connection::new(stream, address).await?;
        let response = connection.start(request).await.map_err(|error| error_of_exchange(&error))?;
        self.judge(response.status())
    }

    /// The same request for a connection that stays open.
    fn request_text(&self, address: SocketAddr) -> Option<String> {
        let (method, target) = (&self.method, self.path.parse::<Uri>().ok()?);
        let host = match &self.host {
            Some(host) => host.to_str().ok()?,
            None => &address.to_string(),
        };
        Some(format!("{method} {target} HTTP/1.1\r\nhost: {host}\r\nuser-agent: {USER_AGENT}\r\n\r\n"))
    }

    fn judge(&self, status: StatusCode) -> Result<(), BackendError> {
        if self.statuses.iter().any(|range| range.contains(&status.as_u16())) {
            return Ok(());
        }
        let failure = match status.as_u16() {
            400 | 415 => Failure::CheckMisread,
            300..=410 => Failure::CheckRejected,
            _ => Failure::Unhealthy,
        };
        Err(BackendError::new(failure, status))
    }

    /// Puts the request before the message of its error.
    fn locate(&self, error: BackendError, address: SocketAddr) -> BackendError {
        error.at(format_args!("{} {} at {address}", self.method, self.path))
    }
}

fn error_of_exchange(error: &ringway_client::Error) -> BackendError {
    if let Some(cause) = error.source().and_then(|cause| cause.downcast_ref()) {
        return error_of_stream(cause);
    }
    let failure = if error.is_parse() { Failure::Invalid } else { Failure::Closes };
    BackendError::new(failure, error_chain(error))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// A server that answers its first connection with `response`. The task returns the received request.
    async fn server_with_response(response: &'static str) -> (SocketAddr, tokio::task::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let received = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = vec![0; 4096];
            let length = stream.read(&mut head).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(head[..length].to_vec()).unwrap()
        });
        (address, received)
    }

    async fn check(health: &HealthOptions, address: SocketAddr) -> Result<(), BackendError> {
        let order = CheckOrder { id: "web-1".parse().unwrap(), address, host: None, round: 1 };
        health.check(&order, &CheckConnector::plain()).await
    }

    fn asking(probe: HttpProbe) -> HealthOptions {
        HealthOptions {
            probe: Probe::Http(probe),
            timeout: Duration::from_secs(30),
            ..HealthOptions::default()
        }
    }

    #[tokio::test]
    async fn http_health_check_passes_only_with_an_expected_status() {
        let (address, received) = server_with_response("HTTP/1.1 204 No Content\r\n\r\n").await;
        let host = Some(HeaderValue::from_static("shop.example"));
        let health = asking(HttpProbe { host, ..HttpProbe::get("/healthz?full=1") });
        assert_eq!(check(&health, address).await, Ok(()));
        let head = received.await.unwrap();
        assert!(head.starts_with("GET /healthz?full=1 HTTP/1.1\r\nhost: shop.example\r\n"), "{head}");

        let (address, _heard) =
            server_with_response("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n").await;
        let problem = check(&asking(HttpProbe::get("/healthz")), address).await.unwrap_err();
        assert_eq!(problem.message, format!("GET /healthz at {address}: 503 Service Unavailable"));
        let (address, _heard) =
            server_with_response("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await;
        let health = asking(HttpProbe { statuses: vec![200..=299, 404..=404], ..HttpProbe::get("/") });
        assert_eq!(check(&health, address).await, Ok(()));
    }

    #[tokio::test]
    async fn missing_and_invalid_answers_fail_the_health_check() {
        let listener = TcpListener::bind(("127.0.0.1", ringway_testkit::ports::free_port())).await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(check(&HealthOptions::default(), address).await, Ok(()), "a connection is enough");
        let silent = HealthOptions { timeout: Duration::from_millis(50), ..asking(HttpProbe::get("/")) };
        let problem = check(&silent, address).await.unwrap_err();
        assert_eq!(
            problem,
            BackendError::new(Failure::Silent, format!("{address}: no response within 50 ms"))
        );
        drop(listener);
        let problem = check(&HealthOptions::default(), address).await.unwrap_err();
        assert_eq!(problem.failure, Some(Failure::Refused), "{problem}");
        let (address, _heard) = server_with_response("SSH-2.0-OpenSSH_9.2\r\n\r\n").await;
        assert!(check(&asking(HttpProbe::get("/")), address).await.is_err());
    }

    #[tokio::test]
    async fn kind_of_a_failed_check_depends_on_the_response_and_not_on_its_words() {
        for (response, failure) in [
            ("HTTP/1.1 400 Bad Request\r\n\r\n", Failure::CheckMisread),
            ("HTTP/1.1 415 Unsupported\r\n\r\n", Failure::CheckMisread),
            ("HTTP/1.1 404 Not Found\r\n\r\n", Failure::CheckRejected),
            ("HTTP/1.1 503 Connection refused\r\n\r\n", Failure::Unhealthy),
            ("SSH-2.0-OpenSSH_9.2\r\n\r\n", Failure::Invalid),
            ("", Failure::Closes),
        ] {
            let (address, _heard) = server_with_response(response).await;
            let error =
                check(&asking(HttpProbe::get("/TLS/password/unreachable")), address).await.unwrap_err();
            assert_eq!(error.failure, Some(failure), "{error}");
        }
    }

    #[tokio::test]
    async fn check_whose_connect_gets_no_reply_is_unreachable() {
        // The kernel drops a SYN while the backlog is full, as a firewall does.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let _queued = TcpStream::connect(address).await.unwrap();
        let health = HealthOptions { timeout: Duration::from_millis(50), ..HealthOptions::default() };
        let error = check(&health, address).await.unwrap_err();
        assert_eq!(error.failure, Some(Failure::Unreachable), "{error}");
    }

    #[tokio::test]
    async fn late_check_waits_only_behind_the_requests_of_a_full_backend() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let health = HealthOptions { timeout: Duration::from_millis(400), ..asking(HttpProbe::get("/")) };
        for (is_full, request_port, waited) in
            [(true, address.port(), 600), (false, address.port(), 400), (true, 1, 400)]
        {
            let request_timeout = Duration::from_millis(600);
            let load = BackendLoad {
                responses: 0,
                fast_responses: 0,
                has_open_requests: true,
                is_full,
                request_timeout,
            };
            let connector = CheckConnector::plain().knowing_loads(move |_, _| Some(load));
            let of_requests = SocketAddr::new(address.ip(), request_port);
            let order =
                CheckOrder { id: "web-1".parse().unwrap(), address: of_requests, host: None, round: 1 };
            let health = HealthOptions { port: Some(address.port()), ..health.clone() };
            let problem = health.check(&order, &connector).await.unwrap_err();
            assert_eq!(problem.message, format!("{address}: no response within {waited} ms"));
        }
    }

    #[tokio::test]
    async fn health_check_uses_its_configured_port() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = Some(listener.local_addr().unwrap().port());
        let elsewhere = SocketAddr::from(([127, 0, 0, 1], 1));
        assert_eq!(check(&HealthOptions { port, ..HealthOptions::default() }, elsewhere).await, Ok(()));
    }
}
