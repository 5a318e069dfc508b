//! The HTTP client for etcd, Consul, Kubernetes and the sources of tables.
//!
//! Every request for a list has its own connection. Requests are rare, and a new connection cannot be stale.
//! [`HttpConnection`] is for frequent requests.

mod connection;
mod lines;
mod tls;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use http::header::LOCATION;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::Full;
use ringway_client::{Connection, Incoming, read};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::reachable::connect;

pub use connection::HttpConnection;
pub(crate) use lines::Lines;
pub use tls::ClientTls;

/// Longest time for opening a connection, and for its TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time for reading a response's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest accepted response, in bytes. A list of 4,096 backends (the maximum) with all their labels takes less.
pub(crate) const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Longest part of an error page that a message quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// The URL of etcd, Consul or Kubernetes: `http://HOST:PORT` or `https://HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    has_tls: bool,
    authority: String,
    /// The program at this URL, for messages; empty in settings.
    system: &'static str,
}

impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let uri: Uri = text.parse().map_err(|_| "it is not a URL")?;
        let has_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err("it does not begin with http:// or https://"),
        };
        let authority =
            uri.authority().filter(|authority| authority.port_u16().is_some_and(|port| port != 0));
        let authority = authority.ok_or("it has no port")?.as_str();
        ringway_member::lookup::refuse_octal(authority)?;
        if authority.contains('@') {
            return Err("it holds a password; there are options for that");
        }
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err("it has a path");
        }
        Ok(Self { has_tls, authority: authority.to_owned(), system: "" })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.system.is_empty() {
            write!(f, "{} at ", self.system)?;
        }
        write!(f, "{}://{}", if self.has_tls { "https" } else { "http" }, self.authority)
    }
}

impl Endpoint {
    /// Whether the endpoint needs [`ClientTls::ca`].
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.has_tls
    }

    /// Whether the host is an IPv6 address.
    pub(crate) fn is_ipv6(&self) -> bool {
        self.authority.starts_with('[')
    }

    /// The endpoint with the name of the program there. Messages then name the program, too.
    pub(crate) fn of(self, system: &'static str) -> Self {
        Self { system, ..self }
    }

    /// Sends a request, and waits for the head of the response up to `response_timeout`. Fails if there is no response.
    /// The message names the endpoint and the cause.
    pub(crate) async fn send(
        &self,
        tls: &ClientTls,
        request: Request<Full<Bytes>>,
        response_timeout: Duration,
    ) -> Result<Response<Incoming>, String> {
        let connection = self.connect(tls).await?;
        let response = async { connection.send_last(request).await.map_err(|error| explain(&error)) };
        self.with_timeout(response_timeout, response).await
    }

    async fn connect(&self, tls: &ClientTls) -> Result<Connection, String> {
        let stream =
            connect(&self.authority, CONNECT_TIMEOUT).await.map_err(|error| format!("{self}: {error}"))?;
        let handshake = async {
            let connection = if self.has_tls {
                let host = self.authority.rsplit_once(':').map_or("", |(host, _)| host);
                Connection::new(tls.connect(host, stream).await?, &self.authority).await
            } else {
                Connection::new(stream, &self.authority).await
            };
            connection.map_err(|error| error_chain(&error))
        };
        self.with_timeout(CONNECT_TIMEOUT, handshake).await
    }

    /// Limits the time of `operation`, and adds the endpoint to its error.
    async fn with_timeout<T>(
        &self,
        limit: Duration,
        operation: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let result = timeout(limit, operation).await;
        result
            .unwrap_or_else(|_| Err(format!("no response within {} s", limit.as_secs())))
            .map_err(|problem| format!("{self}: {problem}"))
    }

    /// Reads the body of a response. Fails if the status is not 200, or the body is incomplete. The message names the
    /// endpoint and the cause.
    pub(crate) async fn body(&self, response: Response<Incoming>) -> Result<Bytes, String> {
        if response.status() != StatusCode::OK {
            return Err(self.error_message(response).await);
        }
        Ok(self.with_timeout(BODY_TIMEOUT, read_whole(response, RESPONSE_BYTES_MAX)).await?.into_body())
    }

    /// Parses the body of a response. An error quotes its beginning: it may be the page of a proxy or of another program.
    pub(crate) fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, String> {
        serde_json::from_slice(body).map_err(|error| {
            let (system, quoted) = (self.system, quoted(body));
            format!(
                "{self} responds with `{quoted}`, which {system} would not: {error}; check the address and port"
            )
        })
    }

    /// Describes a response whose status is not 200.
    pub(crate) async fn error_message(&self, response: Response<Incoming>) -> String {
        let status = response.status();
        if let Some(location) = response.headers().get(LOCATION).filter(|_| status.is_redirection()) {
            let location = quoted(location.as_bytes());
            return format!(
                "{self} responds with {status} and points to `{location}`; write that address in the settings"
            );
        }
        format!("{self} responds with {status}: {}", quoted(&error_body(response).await))
    }
}

/// The body of an error response; empty if it cannot be read.
pub(crate) async fn error_body(response: Response<Incoming>) -> Bytes {
    let response = timeout(BODY_TIMEOUT, read(response, RESPONSE_BYTES_MAX)).await;
    response.ok().and_then(Result::ok).unwrap_or_default().into_body()
}

/// The beginning of a text from another program, for messages.
pub(crate) fn quoted(text: &[u8]) -> String {
    let beginning: String = String::from_utf8_lossy(text).chars().take(QUOTED_CHARS_MAX).collect();
    beginning.trim().escape_debug().to_string()
}

async fn read_whole(response: Response<Incoming>, bytes_max: usize) -> Result<Response<Bytes>, String> {
    read(response, bytes_max).await.map_err(|error| format!("the response breaks off: {error}"))
}

/// Describes why there is no response.
fn explain(error: &ringway_client::Error) -> String {
    let causes = error_chain(error);
    if error.is_parse() {
        format!("the response is not HTTP ({causes}); check the address and port")
    } else if error.is_incomplete_message() {
        "the connection was closed without a response; check the log of the program there".to_owned()
    } else {
        causes
    }
}

/// An error with all its causes, because hyper's own messages say little.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_must_be_an_http_url_with_host_and_port() {
        let read = |text: &str| text.parse::<Endpoint>().map(|endpoint| endpoint.to_string());
        assert_eq!(read("http://127.0.0.1:2379/"), Ok("http://127.0.0.1:2379".to_owned()));
        assert_eq!(read("http://[::1]:8500"), Ok("http://[::1]:8500".to_owned()));
        assert_eq!(read("https://etcd:2379"), Ok("https://etcd:2379".to_owned()));
        assert!(read("http://root:secret@etcd:2379").unwrap_err().contains("password"));
        assert!(read("http://127.0.0.010:2379").unwrap_err().contains("octal"));
        for bad in ["etcd:2379", "http://etcd", "http://etcd:0", "http://etcd:2379/v3", "", "http://"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
