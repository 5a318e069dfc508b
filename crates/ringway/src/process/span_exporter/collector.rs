//! One export over OTLP/HTTP (<https://opentelemetry.io/docs/specs/otlp/#otlphttp>).
//!
//! No message has the URL's path, a header or a text of the collector, because each may have credentials.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::anyhow;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use ringway_client::Connection;
use ringway_config::TracingSettings;
use ringway_proxy::tls::HTTP1;
use ringway_proxy::trace::otlp;
use tokio::time::{Instant, timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A new connection looks the name up again, and reads the certificates again.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

pub(super) const SEE_LOG: &str = "see the collector's log";
const CHECK_ENDPOINT: &str =
    "check that a collector takes OTLP over HTTP at `tracing.endpoint`, usually on port 4318";

/// The connection to the collector, with its settings and the time at which it was opened.
#[derive(Default)]
pub(super) struct Collector(Option<(Connection, Arc<TracingSettings>, Instant)>);

/// Why the collector has taken no span of a batch.
pub(super) struct ExportError {
    pub(super) cause: String,
    pub(super) remedy: &'static str,
    /// The shortest pause before a retry. `None`: the batch must not be sent again.
    pub(super) retry_after: Option<Duration>,
}

impl Collector {
    /// Sends a batch once. Returns the number of spans that the collector has rejected.
    pub(super) async fn post(
        &mut self,
        settings: Arc<TracingSettings>,
        body: Bytes,
    ) -> Result<u64, ExportError> {
        let host = settings.url.authority().map_or("", |authority| authority.as_str());
        let response = timeout(EXPORT_TIMEOUT, self.exchange(&settings, host, body)).await;
        match response.unwrap_or_else(|_| Err(anyhow!("no response within {} s", EXPORT_TIMEOUT.as_secs()))) {
            Ok(response) => judge(host, &response),
            Err(error) => Err(ExportError {
                cause: format!("the export to {host} fails: {error:#}"),
                remedy: CHECK_ENDPOINT,
                retry_after: Some(Duration::ZERO),
            }),
        }
    }

    async fn exchange(
        &mut self,
        settings: &Arc<TracingSettings>,
        host: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Bytes>> {
        let usable = self.0.take().filter(|(connection, own, opened)| {
            !connection.is_closed() && Arc::ptr_eq(own, settings) && opened.elapsed() < CONNECTION_AGE_MAX
        });
        let mut open = match usable {
            Some(open) => open,
            None => (connect(settings, host).await?, Arc::clone(settings), Instant::now()),
        };
        let mut request =
            Request::post(settings.url.path_and_query().map_or("/".to_owned(), ToString::to_string))
                .header(USER_AGENT, concat!("ringway/", env!("CARGO_PKG_VERSION")))
                .body(Full::new(body))?;
        request.headers_mut().extend(settings.headers.clone());
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        let response = ringway_client::read(open.0.send(request).await?, RESPONSE_BYTES_MAX).await?;
        self.0 = Some(open).filter(|_| response.status().is_success());
        Ok(response)
    }
}

async fn connect(
    TracingSettings { url, tls, .. }: &TracingSettings,
    host: &str,
) -> anyhow::Result<Connection> {
    let (name, port) =
        (url.host().unwrap_or_default(), url.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 }));
    let socket = ringway_backends::connect(&format!("{name}:{port}"), CONNECT_TIMEOUT).await?;
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Connection::new(socket, host).await?) };
    let name = name.trim_matches(['[', ']']);
    let tls = tls.read_again()?.to_node(name, Some(name), socket.peer_addr()?.ip()).speaking(HTTP1);
    // The messages of a handshake are written for backends.
    let stream = tls.connect(socket).await.map_err(|error| {
        anyhow!(
            "{}",
            error.to_string().replace("upstream.tls", "tracing.tls").replace("the backend", "the collector")
        )
    })?;
    Ok(Connection::new(stream, host).await?)
}

/// The number of spans that a response rejects, or why it accepts none.
#[expect(clippy::disallowed_methods, reason = "`Retry-After` may be a date")]
pub(super) fn judge(host: &str, response: &Response<Bytes>) -> Result<u64, ExportError> {
    let header = |name| response.headers().get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
    let status = response.status();
    let (what, remedy) = match status.as_u16() {
        // The web UI of a tracing system responds so to every path.
        200..300
            if header(CONTENT_TYPE).starts_with("text/html")
                && response.body().trim_ascii().starts_with(b"<") =>
        {
            ("a web page".to_owned(), CHECK_ENDPOINT)
        }
        200..300 => return Ok(otlp::rejected_spans(response.body())),
        401 | 403 => (status.to_string(), "check the credentials in OTEL_EXPORTER_OTLP_HEADERS"),
        300..=399 | 404 | 405 | 415 => (status.to_string(), CHECK_ENDPOINT),
        429 => (status.to_string(), "lower `tracing.sample`, or raise the collector's limits"),
        _ => (status.to_string(), SEE_LOG),
    };
    let retry_after = matches!(status.as_u16(), 429 | 502..=504).then(|| {
        let text = header(RETRY_AFTER);
        let until_date = || httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok();
        text.parse()
            .ok()
            .map(Duration::from_secs)
            .or_else(until_date)
            .unwrap_or_default()
            .min(RETRY_AFTER_MAX)
    });
    Err(ExportError { cause: format!("the collector at {host} responds with {what}"), remedy, retry_after })
}
