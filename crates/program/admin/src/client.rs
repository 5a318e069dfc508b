//! The HTTP client for the admin listener of a running process. Commands use it, and so do processes that request
//! reports from each other.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http::request::Builder;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use ringway_backends::ClientTls;
use ringway_client::{Connection, read};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, UnixStream};

use super::handlers::OPERATOR_HEADER;
use super::read_tokens;
use crate::failure::Failure;

/// Longest wait for a connection or a response.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Largest accepted response, in bytes. The largest responses are plans, which list up to 2^20 moves.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The file with the token for requests to admin listeners. One cluster has one operator's token, so it is a setting of
/// the whole process.
static TOKEN_FILE: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Names the file with the token that all later requests of this process carry.
pub fn use_token_file(path: PathBuf) {
    *TOKEN_FILE.lock().unwrap_or_else(PoisonError::into_inner) = Some(path);
}

/// The certificates for `https://` admin listeners, like [`TOKEN_FILE`] a setting of the whole process.
static CERTIFICATES: Mutex<Option<ClientTls>> = Mutex::new(None);

/// Names the certificates for all later connections of this process to `https://` admin listeners.
pub fn use_certificates(tls: ClientTls) {
    *CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner) = Some(tls);
}

/// The pool that all requests are about, like [`TOKEN_FILE`] a setting of the whole process.
static POOL: Mutex<Option<String>> = Mutex::new(None);

/// Names the pool that all later requests of this process are about.
pub fn use_pool(name: String) {
    *POOL.lock().unwrap_or_else(PoisonError::into_inner) = Some(name);
}

/// Whether [`use_pool`] has named a pool.
pub fn names_pool() -> bool {
    POOL.lock().unwrap_or_else(PoisonError::into_inner).is_some()
}

/// The pool that [`use_pool`] has named.
pub fn pool_in_use() -> Option<String> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The path of a page, below that of the pool if there is one.
fn page(path: &str) -> String {
    match &*POOL.lock().unwrap_or_else(PoisonError::into_inner) {
        Some(pool) => format!("/pools/{pool}{path}"),
        None => path.to_owned(),
    }
}

fn client_tls() -> Option<ClientTls> {
    CERTIFICATES.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The URL of another member's admin listener. All members speak TLS there, or none.
pub fn member_url(address: impl fmt::Display) -> String {
    let scheme = if client_tls().is_some() { "https" } else { "http" };
    format!("{scheme}://{address}")
}

/// One connection to an admin listener.
pub struct AdminClient {
    url: String,
    /// The value of `Authorization`; `None` without a token file.
    credentials: Option<String>,
    connection: Connection,
}

/// Where an admin listener is.
#[derive(Debug, PartialEq, Eq)]
enum AdminAddress {
    /// `http://HOST:PORT`
    Tcp(String),
    /// `https://HOST:PORT`
    Tls(String),
    /// `unix:PATH`
    Unix(PathBuf),
}

impl AdminClient {
    /// Connects to an admin URL, `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`.
    ///
    /// # Errors
    /// Exit code 2 for an invalid URL or token file, 4 when no listener answers.
    pub async fn connect(url: &str) -> Result<Self, Failure> {
        let address = AdminAddress::parse(url).map_err(Failure::bad_input)?;
        let token_file = TOKEN_FILE.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let token = token_file.map(|path| read_tokens(&path)).transpose();
        let token = token.map_err(|error| Failure::bad_input(error.to_string()))?;
        let credentials = token.and_then(|tokens| Some(format!("Bearer {}", tokens.first()?)));
        let connection = within(TIMEOUT, address.connect())
            .await
            .with_context(|| {
                format!("no admin listener responds at {url}; name another one with --admin URL (a proxy's or a node's)")
            })
            .map_err(Failure::unreachable)?;
        Ok(Self { url: url.to_owned(), credentials, connection })
    }

    /// Opens a new connection. Call this after a pause, because the listener closes connections that are idle for 10 s.
    ///
    /// # Errors
    /// Like [`AdminClient::connect`].
    pub async fn reconnect(&mut self) -> Result<(), Failure> {
        *self = Self::connect(&self.url).await?;
        Ok(())
    }

    /// Gets a path and reads the JSON response.
    ///
    /// # Errors
    /// Exit code 4 when the listener stops answering or its process is still starting, 5 when it refuses and names a next
    /// step, 1 when it refuses without a next step or the response is invalid.
    pub async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, Failure> {
        self.exchange(Request::get(page(path)), Bytes::new(), TIMEOUT).await
    }

    /// Posts a text body and reads the JSON response.
    ///
    /// # Errors
    /// Like [`AdminClient::get`].
    pub async fn post<T: DeserializeOwned>(&mut self, path: &str, body: String) -> Result<T, Failure> {
        self.exchange(Request::post(page(path)), Bytes::from(body), TIMEOUT).await
    }

    /// Posts a change with [`OPERATOR_HEADER`] and reads the JSON response. `timeout` is the longest wait.
    ///
    /// # Errors
    /// Exit code 5 with the reason and the next step when the change is refused; otherwise like [`AdminClient::get`].
    pub async fn change<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body: String,
        timeout: Duration,
    ) -> Result<T, Failure> {
        let request = Request::post(page(path)).header(OPERATOR_HEADER, "1");
        self.exchange(request.header("content-type", "application/json"), Bytes::from(body), timeout).await
    }

    /// Gets a path and passes its body to `on_chunk` piece by piece. The body may have any length.
    ///
    /// # Errors
    /// Exit code 1 when `on_chunk` fails; otherwise like [`AdminClient::get`].
    pub async fn stream(
        &mut self,
        path: &str,
        on_chunk: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), Failure> {
        self.exchange_streaming(Request::get(page(path)), Bytes::new(), path, on_chunk).await
    }

    /// Posts a text body, and passes the response's body to `on_chunk` piece by piece.
    ///
    /// # Errors
    /// Like [`AdminClient::stream`].
    pub async fn post_streaming(
        &mut self,
        path: &str,
        body: String,
        on_chunk: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), Failure> {
        self.exchange_streaming(Request::post(page(path)), Bytes::from(body), path, on_chunk).await
    }

    async fn exchange_streaming(
        &mut self,
        request: Builder,
        body: Bytes,
        path: &str,
        mut on_chunk: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let request = self.with_credentials(request).body(Full::new(body))?;
        let stopped = |error| stopped_responding(&self.url, path, error);
        let response = within(TIMEOUT, self.connection.send(request)).await.map_err(stopped)?;
        let status = response.status();
        if !status.is_success() {
            return Err(response_failure(
                &self.url,
                status,
                read(response, RESPONSE_BYTES_MAX).await?.body(),
            ));
        }
        let mut body = response.into_body();
        while let Some(frame) =
            within(TIMEOUT, async { body.frame().await.transpose() }).await.map_err(stopped)?
        {
            if let Some(chunk) = frame.data_ref() {
                on_chunk(chunk)?;
            }
        }
        Ok(())
    }

    fn with_credentials(&self, request: Builder) -> Builder {
        match &self.credentials {
            Some(credentials) => request.header("authorization", credentials),
            None => request,
        }
    }

    async fn exchange<T: DeserializeOwned>(
        &mut self,
        request: Builder,
        body: Bytes,
        timeout: Duration,
    ) -> Result<T, Failure> {
        let request = self.with_credentials(request).body(Full::new(body))?;
        let path = request.uri().path().to_owned();
        let exchange =
            async { anyhow::Ok(read(self.connection.send(request).await?, RESPONSE_BYTES_MAX).await?) };
        let response =
            within(timeout, exchange).await.map_err(|error| stopped_responding(&self.url, &path, error))?;
        if !response.status().is_success() {
            return Err(response_failure(&self.url, response.status(), response.body()));
        }
        serde_json::from_slice(response.body()).map_err(|error| unknown_form(&self.url, &path, &error).into())
    }
}

async fn within<T>(
    timeout: Duration,
    operation: impl Future<Output = Result<T, impl Into<anyhow::Error>>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(timeout, operation).await?.map_err(Into::into)
}

fn stopped_responding(url: &str, path: &str, error: anyhow::Error) -> Failure {
    Failure::unreachable(error.context(format!("{url} stopped responding to {path}; its log says why")))
}

/// Where the admin listener is, for people who have named another one.
const ADMIN_ADDRESS: &str = "--admin takes the address in `listen.admin`, by default with port 8081";

/// The error for a successful response that is not the expected one.
fn unknown_form(url: &str, path: &str, error: &serde_json::Error) -> anyhow::Error {
    if error.is_data() {
        return anyhow::anyhow!(
            "{url}{path} responded in an unknown form: {error}. If this is an admin listener, use a `ringway` of the \
             version of that process. {ADMIN_ADDRESS}"
        );
    }
    anyhow::anyhow!("{url} is not an admin listener, but perhaps the one for clients. {ADMIN_ADDRESS}")
}

/// An RFC 9457 problem of the admin listener.
#[derive(Deserialize)]
struct Problem {
    reason: String,
    detail: String,
    #[serde(default)]
    next: String,
}

/// The failure for an unsuccessful response, with the listener's reason and next step.
fn response_failure(url: &str, status: StatusCode, body: &[u8]) -> Failure {
    match serde_json::from_slice(body) {
        Ok(Problem { reason, detail, .. }) if reason == "not_found" => {
            let hint =
                "the process may be of an earlier version than this command: `ringway members` shows it";
            Failure::from(anyhow::anyhow!("{detail} (not_found); {hint}"))
        }
        // Commands that wait must go on, as they do before the listener is open.
        Ok(Problem { reason, detail, next }) if reason == "starting" => {
            Failure::unreachable(anyhow::anyhow!("{detail} ({reason})\n  next: {next}"))
        }
        // A refusal would promise that nothing has changed.
        Ok(Problem { reason, detail, next }) if reason == "commit_incomplete" => {
            Failure::from(anyhow::anyhow!("{detail} ({reason})\n  next: {next}"))
        }
        Ok(Problem { reason, detail, next }) if next.is_empty() => {
            Failure::from(anyhow::anyhow!("{detail} ({reason})"))
        }
        Ok(Problem { reason, detail, next }) => {
            Failure::refused(format!("refused: {detail} ({reason})\n  next: {next}"))
        }
        Err(_) => Failure::from(anyhow::anyhow!(
            "{url} responded with {status}, but not like an admin listener; it may be a data listener. {ADMIN_ADDRESS}"
        )),
    }
}

impl AdminAddress {
    /// Parses an admin URL. Without a scheme, it is `http`.
    ///
    /// # Errors
    /// The URL is invalid. The message shows a valid one.
    fn parse(url: &str) -> Result<Self, String> {
        let refuse = |problem: &str| format!("--admin {url}: {problem}; write http://HOST:PORT or unix:PATH");
        if let Some(path) = url.strip_prefix("unix:") {
            // `unix:///run/a.sock` names the same path as `unix:/run/a.sock`.
            let path = path.strip_prefix("//").unwrap_or(path);
            return if path.is_empty() { Err(refuse("it has no path")) } else { Ok(Self::Unix(path.into())) };
        }
        let with_scheme = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let uri: Uri = with_scheme.parse().map_err(|error| refuse(&format!("{error}")))?;
        match (uri.scheme_str(), uri.authority()) {
            (Some("http" | "https"), Some(authority)) if authority.port_u16().is_none() => {
                Err(refuse("it has no port"))
            }
            (Some("http"), Some(authority)) => Ok(Self::Tcp(authority.to_string())),
            (Some("https"), Some(authority)) => Ok(Self::Tls(authority.to_string())),
            _ => Err(refuse("it is not an http URL")),
        }
    }

    async fn connect(&self) -> io::Result<Connection> {
        match self {
            Self::Tcp(authority) => Connection::new(TcpStream::connect(authority).await?, authority).await,
            Self::Tls(authority) => {
                let tls = client_tls().ok_or_else(|| {
                    io::Error::other(
                        "https needs the authority's certificate: --admin-ca FILE, or RINGWAY_ADMIN_CA",
                    )
                })?;
                let host = authority.rsplit_once(':').map_or("", |(host, _)| host);
                let stream = TcpStream::connect(authority).await?;
                Connection::new(tls.connect(host, stream).await.map_err(io::Error::other)?, authority).await
            }
            Self::Unix(path) => Connection::new(UnixStream::connect(path).await?, "localhost").await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_response_is_reported_as_not_from_an_admin_listener() {
        let error = |body: &str| {
            let error = serde_json::from_str::<Problem>(body).map(drop).unwrap_err();
            unknown_form("http://a:8080", "/v1/members", &error).to_string()
        };
        for page in ["<h1>Welcome</h1>", "", "ok"] {
            let error = error(page);
            assert!(error.contains("is not an admin listener") && error.contains("port 8081"), "{error}");
        }
        let other_json = error("{\"status\": \"up\"}");
        assert!(other_json.contains("of the version") && other_json.contains("port 8081"), "{other_json}");
    }

    #[test]
    fn admin_client_treats_a_starting_process_as_unreachable() {
        let is_unreachable = |reason: &str| {
            let body = format!(r#"{{ "reason": "{reason}", "detail": "d", "next": "ask again" }}"#);
            response_failure("http://a:1", StatusCode::SERVICE_UNAVAILABLE, body.as_bytes()).is_unreachable()
        };
        assert!(is_unreachable("starting") && !is_unreachable("too_few_nodes"));
    }

    #[test]
    fn missing_page_is_told_from_other_refusals() {
        let failure = |reason: &str| {
            let body = format!(r#"{{ "reason": "{reason}", "detail": "no such page: /v1/backup" }}"#);
            response_failure("http://a:1", StatusCode::NOT_FOUND, body.as_bytes())
        };
        assert!(!failure("stores_nothing").message().contains("earlier version"));
        assert!(failure("not_found").message().contains("earlier version"));
    }

    #[test]
    fn admin_address_is_a_url_with_host_and_port_or_a_unix_socket() {
        let tcp = |authority: &str| Ok(AdminAddress::Tcp(authority.to_owned()));
        assert_eq!(AdminAddress::parse("http://127.0.0.1:8081"), tcp("127.0.0.1:8081"));
        assert_eq!(AdminAddress::parse("127.0.0.1:8081"), tcp("127.0.0.1:8081"));
        assert_eq!(AdminAddress::parse("http://[::1]:1/"), tcp("[::1]:1"));
        assert_eq!(AdminAddress::parse("https://a:1"), Ok(AdminAddress::Tls("a:1".to_owned())));
        for url in ["unix:/run/admin.sock", "unix:///run/admin.sock"] {
            assert_eq!(AdminAddress::parse(url), Ok(AdminAddress::Unix("/run/admin.sock".into())), "{url}");
        }
        for bad in ["localhost", "ftp://a:1", "https://a", "http://a", "", "http://", "unix:"] {
            assert!(AdminAddress::parse(bad).unwrap_err().contains("write http://HOST:PORT"), "{bad}");
        }
    }
}
