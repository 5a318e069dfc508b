//! The client that `ringway kv restore` and `ringway demo` write values with. Each client has one connection, and
//! retries while the cluster is busy.

use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderName, IF_MATCH, IF_NONE_MATCH};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use ringway_admin::percent_encode;
use ringway_backends::ClientTls;
use ringway_client::{Connection, read};
use ringway_load::Target;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::dumps::{Entry, checksum};

/// Longest time that a value is retried while the cluster is busy or unreachable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Longest wait for a response. It must exceed the proxy's own timeout, which is 15 s by default.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Smallest value, in bytes, for which a `HEAD` request first checks whether the cluster already has the value.
const LARGE_BYTES: usize = 64 << 10;
/// Largest response body. Only refusals have one.
const PROBLEM_BYTES_MAX: usize = 64 << 10;
/// Largest number of attempts for a key that other clients write at the same time.
const ATTEMPTS_MAX: usize = 100;

/// What to do with a key for which the cluster has another value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Keep the cluster's value.
    Keep,
    /// Write the dump's value.
    Overwrite,
    /// Write nothing at all, not even missing keys.
    Compare,
}

/// The result for one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The key was missing, and the value was written.
    Written,
    /// The cluster has the same value.
    Same,
    /// The value replaced another one.
    Replaced,
    /// The cluster has another value and keeps it.
    Differs,
    /// The key is missing, and the mode is [`Mode::Compare`].
    Missing,
}

/// A connection to the cluster through a proxy or any node.
pub(super) struct RestoreClient {
    target: Target,
    tls: Option<ClientTls>,
    mode: Mode,
    connection: Option<Connection>,
}

/// The value that the cluster currently has for a key.
enum Stored {
    Nothing,
    /// The value's entity tag.
    Tag(String),
}

impl RestoreClient {
    pub(super) fn new(target: Target, tls: Option<ClientTls>, mode: Mode) -> Self {
        Self { target, tls, mode, connection: None }
    }

    /// Writes a value according to the mode. The write is conditional, so that no concurrent write of the key is lost.
    pub(super) async fn restore(&mut self, entry: &Entry) -> anyhow::Result<Outcome> {
        let mut stored = Stored::Nothing;
        if self.mode == Mode::Compare || entry.value.len() >= LARGE_BYTES {
            stored = self.fetch_stored(entry).await?;
        }
        for _ in 0..ATTEMPTS_MAX {
            let condition = match (&stored, self.mode) {
                (Stored::Tag(tag), _) if checksum(tag) == Some(entry.checksum.as_str()) => {
                    return Ok(Outcome::Same);
                }
                (Stored::Tag(_), Mode::Keep | Mode::Compare) => return Ok(Outcome::Differs),
                (Stored::Nothing, Mode::Compare) => return Ok(Outcome::Missing),
                (Stored::Tag(tag), Mode::Overwrite) => (IF_MATCH, tag.clone()),
                (Stored::Nothing, _) => (IF_NONE_MATCH, "*".to_owned()),
            };
            let is_new = matches!(stored, Stored::Nothing);
            let answer = self.send_with_retries(Method::PUT, entry, Some(condition)).await?;
            stored = match (answer.status(), tag_of(&answer)) {
                (StatusCode::PRECONDITION_FAILED, Some(tag)) => Stored::Tag(tag),
                (StatusCode::PRECONDITION_FAILED, None) => Stored::Nothing,
                (_, Some(tag)) if checksum(&tag) == Some(entry.checksum.as_str()) => {
                    return Ok(if is_new { Outcome::Written } else { Outcome::Replaced });
                }
                (status, _) => return Err(self.no_store_error(entry, status)),
            };
        }
        bail!("other clients keep writing {}; stop them, and restore again", name(entry))
    }

    /// Writes a value unless its key exists.
    pub(super) async fn write_missing(&mut self, entry: &Entry) -> anyhow::Result<()> {
        self.send_with_retries(Method::PUT, entry, Some((IF_NONE_MATCH, "*".to_owned()))).await.map(drop)
    }

    async fn fetch_stored(&mut self, entry: &Entry) -> anyhow::Result<Stored> {
        let answer = self.send_with_retries(Method::HEAD, entry, None).await?;
        match (answer.status(), tag_of(&answer)) {
            (StatusCode::NOT_FOUND, _) => Ok(Stored::Nothing),
            (_, Some(tag)) => Ok(Stored::Tag(tag)),
            (status, None) => Err(self.no_store_error(entry, status)),
        }
    }

    /// The error for a response that does not prove that a store has the value.
    fn no_store_error(&self, entry: &Entry, status: StatusCode) -> anyhow::Error {
        anyhow::anyhow!(
            "{} has responded with {status} for {}, but without the ETag of its value\n  next: name a storage node \
             with --target, or a proxy that passes this path to the nodes and changes neither body nor ETag",
            self.target.authority,
            name(entry)
        )
    }

    /// Sends a request, and repeats it after temporary errors.
    ///
    /// *Errors*: the cluster refuses the request, or errors last longer than [`RETRY_TIMEOUT`].
    async fn send_with_retries(
        &mut self,
        method: Method,
        entry: &Entry,
        condition: Option<(HeaderName, String)>,
    ) -> anyhow::Result<Response<Bytes>> {
        let (started_at, mut backoff) = (Instant::now(), BACKOFF_MIN);
        loop {
            let result =
                tokio::time::timeout(RESPONSE_TIMEOUT, self.send(&method, entry, condition.as_ref())).await;
            let failure = match result.map_err(anyhow::Error::from).and_then(|answer| answer) {
                Ok(answer) => match answer.status() {
                    status if status.is_success() || status == StatusCode::PRECONDITION_FAILED => {
                        return Ok(answer);
                    }
                    StatusCode::NOT_FOUND if method == Method::HEAD => return Ok(answer),
                    status if is_temporary(status) => {
                        anyhow::anyhow!("{status}: {}", problem_text(answer.body()))
                    }
                    status => bail!("{} was refused: {status}: {}", name(entry), problem_text(answer.body())),
                },
                Err(error) => error,
            };
            // Close the connection: a late response on it would be mistaken for the response to the next request.
            self.connection = None;
            if started_at.elapsed() >= RETRY_TIMEOUT {
                let authority = &self.target.authority;
                return Err(
                    failure.context(format!("{} could not be stored through {authority}", name(entry)))
                );
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    async fn send(
        &mut self,
        method: &Method,
        entry: &Entry,
        condition: Option<&(HeaderName, String)>,
    ) -> anyhow::Result<Response<Bytes>> {
        let mut request =
            Request::builder().method(method).uri(self.target.path(&percent_encode(&entry.key)));
        if let Some((name, value)) = condition {
            request = request.header(name, value);
        }
        let is_put = *method == Method::PUT;
        if is_put {
            // Set the length explicitly: a node requires it, but hyper omits it for an empty body.
            request = request.header(CONTENT_LENGTH, entry.value.len());
        }
        if is_put && !entry.content_type.is_empty() {
            request = request.header(CONTENT_TYPE, &entry.content_type);
        }
        let body = if is_put { entry.value.clone() } else { Bytes::new() };
        let mut connection = match self.connection.take().filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => connect(&self.target.authority, self.tls.as_ref()).await?,
        };
        let response =
            read(connection.send(request.body(Full::new(body))?).await?, PROBLEM_BYTES_MAX).await?;
        self.connection = Some(connection);
        Ok(response)
    }
}

/// Whether a retry may succeed.
fn is_temporary(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

async fn connect(authority: &str, tls: Option<&ClientTls>) -> anyhow::Result<Connection> {
    let stream = TcpStream::connect(authority).await.with_context(|| {
        format!("no server responds at {authority}; name a proxy or a storage node with --target")
    })?;
    let Some(tls) = tls else { return Ok(Connection::new(stream, authority).await?) };
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    let stream = tls.connect(host, stream).await.map_err(anyhow::Error::msg)?;
    Ok(Connection::new(stream, authority).await?)
}

fn tag_of(answer: &Response<Bytes>) -> Option<String> {
    answer.headers().get(ETAG).and_then(|tag| tag.to_str().ok()).map(str::to_owned)
}

/// The percent-encoded key, for messages.
pub(super) fn name(entry: &Entry) -> String {
    percent_encode(&entry.key)
}

/// The message in the body of a refusal.
fn problem_text(body: &[u8]) -> String {
    let document: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |name: &str| document[name].as_str().map(str::to_owned);
    let problem = text("detail").or_else(|| text("title"));
    problem.unwrap_or_else(|| String::from_utf8_lossy(body).chars().take(200).collect())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Restores a value to a server that responds with 200 and these headers.
    async fn restore_with(mode: Mode, headers: &'static str) -> anyhow::Result<Outcome> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n{headers}\r\n");
            while stream.read(&mut [0; 1_024]).await.is_ok_and(|length| length > 0) {
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let checksum = "0a".to_owned();
        let entry = Entry { key: b"k".into(), value: Bytes::new(), content_type: String::new(), checksum };
        RestoreClient::new(target, None, mode).restore(&entry).await
    }

    #[tokio::test]
    async fn write_counts_only_with_the_etag_of_its_value() {
        assert_eq!(restore_with(Mode::Keep, "etag: \"01-0a\"\r\n").await.unwrap(), Outcome::Written);
        for (mode, headers) in [(Mode::Keep, ""), (Mode::Keep, "etag: \"5f-3c\"\r\n"), (Mode::Compare, "")] {
            let error = restore_with(mode, headers).await.unwrap_err().to_string();
            assert!(error.contains("without the ETag of its value"), "{mode:?}, {headers:?}: {error}");
        }
    }
}
