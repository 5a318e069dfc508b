//! A minimal client connection for HTTP/1.1 and RESP, so that one core can drive tens of thousands of requests per
//! second.
//!
//! *Deviation* from a general client: no pipelining, redirects or upgrades. Interim responses and trailers are skipped.

use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;

use ringway_net::tls::HandshakeError;
use ringway_resp::reply::{Reply as RedisReply, ReplyScanner};

use crate::transport::{Dialer, Stream};

/// Largest body of a response, in bytes.
pub(crate) const BODY_BYTES_MAX: usize = 128 << 20;
/// Largest head of a response, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum number of header fields of a response.
const FIELDS_MAX: usize = 512;
/// Initial capacity of a connection's buffer. Capacity beyond [`BUFFER_RETAINED_MAX`] is released before the next
/// request.
const BUFFER_INITIAL: usize = 4 << 10;
const BUFFER_RETAINED_MAX: usize = 256 << 10;

/// Why a request got no response.
#[derive(Debug)]
pub(crate) enum ExchangeError {
    /// The connection could not be opened, so nothing was sent.
    Connect(io::Error),
    /// The TLS handshake failed, so nothing was sent.
    Tls(Box<HandshakeError>),
    /// The server said several times that it has not processed the request.
    Unprocessed,
    /// The connection failed after it was opened.
    Broken(io::Error),
    /// The response is not valid HTTP, or exceeds a limit.
    Protocol(&'static str),
    /// The reply is not valid RESP, or exceeds a limit.
    NoRedis,
}

/// The head of a response. Its body is in [`Connection::body`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) etag: Option<String>,
    /// Whether the body is a problem document.
    pub(crate) problem: bool,
    /// Whether the response has `Ringway-Outcome: unknown`.
    pub(crate) outcome_unknown: bool,
    /// `Ringway-Staleness`, in milliseconds.
    pub(crate) staleness_ms: Option<u64>,
    /// `Ringway-Session`.
    pub(crate) session: Option<String>,
    /// The value of [`WantedFields::server`].
    pub(crate) server: Option<String>,
    /// The values of `Set-Cookie`, if they are wanted.
    pub(crate) cookies: Vec<String>,
}

/// The fields of a response that are read only on request.
#[derive(Debug, Default)]
pub(crate) struct WantedFields {
    /// The name of the field that names the server.
    pub(crate) server: Option<String>,
    pub(crate) cookies: bool,
}

impl Reply {
    /// Keeps what a field says about the response. The fields about its framing are the connection's.
    pub(crate) fn read_field(&mut self, name: &str, value: &[u8], wanted: &WantedFields) {
        let text = || String::from_utf8_lossy(value).into_owned();
        let is = |other: &str| name.eq_ignore_ascii_case(other);
        if is("etag") {
            self.etag = Some(text());
        } else if is("content-type") {
            self.problem = value.starts_with(b"application/problem+json");
        } else if is("ringway-outcome") {
            self.outcome_unknown = value == b"unknown";
        } else if is("ringway-staleness") {
            self.staleness_ms = text().parse().ok();
        } else if is("ringway-session") {
            self.session = Some(text());
        } else if wanted.cookies && is("set-cookie") {
            self.cookies.push(text());
        } else if wanted.server.as_deref().is_some_and(is) {
            self.server = Some(text());
        }
    }
}

/// How the end of the body is determined.
#[derive(Debug, PartialEq, Eq)]
enum Framing {
    Length(usize),
    Chunked,
    Close,
}

/// A connection to a server.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: Stream,
    buffer: Vec<u8>,
    /// Position of the body in the buffer.
    body: std::ops::Range<usize>,
    /// Whether the connection can carry another request.
    is_reusable: bool,
}

impl Connection {
    pub(crate) async fn connect(dialer: &Dialer) -> Result<Self, ExchangeError> {
        // The state of a handshake is large, and would be a part of every request's future.
        let stream = Box::pin(dialer.connect()).await?;
        Ok(Self { stream, buffer: Vec::with_capacity(BUFFER_INITIAL), body: 0..0, is_reusable: true })
    }

    /// Whether the connection can carry a request: it is open, and no unexpected data has arrived.
    pub(crate) fn is_usable(&mut self) -> bool {
        self.is_reusable && self.stream.is_idle()
    }

    /// Whether the last exchange succeeded and the server keeps the connection open.
    pub(crate) fn is_open(&self) -> bool {
        self.is_reusable
    }

    /// Sends a request and reads the response. `sent` is set before the first byte is sent.
    pub(crate) async fn exchange(
        &mut self,
        request: &[u8],
        wanted: &WantedFields,
        sent: &Cell<bool>,
    ) -> Result<Reply, ExchangeError> {
        self.send(request, sent).await?;
        let (reply, framing, head, keep_alive) = loop {
            match parse_head(&self.buffer, wanted)? {
                // An interim response; the final one follows.
                Some((reply, _, head, _)) if reply.status < 200 => drop(self.buffer.drain(..head)),
                Some(found) => break found,
                None if self.buffer.len() > HEAD_BYTES_MAX => {
                    return Err(ExchangeError::Protocol("head too long"));
                }
                None => self.fill().await?,
            }
        };
        let end = match framing {
            Framing::Length(length) => {
                if length > BODY_BYTES_MAX {
                    return Err(ExchangeError::Protocol("body too long"));
                }
                self.buffer.reserve((head + length).saturating_sub(self.buffer.len()));
                while self.buffer.len() < head + length {
                    self.fill().await?;
                }
                head + length
            }
            Framing::Chunked => self.unchunk(head).await?,
            Framing::Close => self.read_to_close().await?,
        };
        self.body = head..end;
        self.is_reusable = keep_alive && framing != Framing::Close && self.buffer.len() == end;
        Ok(reply)
    }

    /// Sends a command of Redis and reads the reply. The text of a string is then the body.
    pub(crate) async fn call(
        &mut self,
        command: &[u8],
        sent: &Cell<bool>,
    ) -> Result<RedisReply<'_>, ExchangeError> {
        self.send(command, sent).await?;
        let mut scanner = ReplyScanner::default();
        let end = loop {
            match scanner.scan(&self.buffer) {
                Ok(Some(end)) => break end,
                Ok(None) if self.buffer.len() <= BODY_BYTES_MAX => self.fill().await?,
                _ => return Err(ExchangeError::NoRedis),
            }
        };
        let reply = RedisReply(&self.buffer[..end]);
        // A text ends before the last line break.
        self.body = reply.text().map_or(0..0, |text| end - 2 - text.len()..end - 2);
        self.is_reusable = self.buffer.len() == end;
        Ok(reply)
    }

    async fn send(&mut self, request: &[u8], sent: &Cell<bool>) -> Result<(), ExchangeError> {
        (self.is_reusable, self.body) = (false, 0..0);
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_RETAINED_MAX);
        sent.set(true);
        self.stream.write(request).await.map_err(ExchangeError::Broken)
    }

    /// The body of the last response.
    pub(crate) fn body(&self) -> &[u8] {
        &self.buffer[self.body.clone()]
    }

    async fn fill(&mut self) -> Result<(), ExchangeError> {
        if self.buffer.capacity() - self.buffer.len() < BUFFER_INITIAL / 2 {
            self.buffer.reserve(self.buffer.len().max(BUFFER_INITIAL));
        }
        match self.stream.read(&mut self.buffer).await.map_err(ExchangeError::Broken)? {
            0 => Err(ExchangeError::Broken(io::ErrorKind::UnexpectedEof.into())),
            _ => Ok(()),
        }
    }

    async fn read_to_close(&mut self) -> Result<usize, ExchangeError> {
        while self.stream.read(&mut self.buffer).await.map_err(ExchangeError::Broken)? > 0 {
            if self.buffer.len() > BODY_BYTES_MAX {
                return Err(ExchangeError::Protocol("body too long"));
            }
        }
        Ok(self.buffer.len())
    }

    /// Removes the framing of the chunks in place. Returns the end of the body.
    async fn unchunk(&mut self, head: usize) -> Result<usize, ExchangeError> {
        let mut end = head;
        let mut at = head;
        loop {
            let (size, line) = loop {
                match httparse::parse_chunk_size(&self.buffer[at..]) {
                    Ok(httparse::Status::Complete((line, size))) => break (size, line),
                    Ok(httparse::Status::Partial) => self.fill().await?,
                    Err(_) => return Err(ExchangeError::Protocol("malformed chunk")),
                }
            };
            let size = usize::try_from(size).unwrap_or(usize::MAX);
            if size > BODY_BYTES_MAX || end - head > BODY_BYTES_MAX - size {
                return Err(ExchangeError::Protocol("body too long"));
            }
            at += line;
            if size == 0 {
                let rest = self.skip_trailers(at).await?;
                // Data after the response makes the connection unusable. One byte of it stays in the buffer to show
                // that.
                self.buffer.truncate(end + usize::from(rest > 0));
                return Ok(end);
            }
            while self.buffer.len() < at + size + 2 {
                self.fill().await?;
            }
            if &self.buffer[at + size..at + size + 2] != b"\r\n" {
                return Err(ExchangeError::Protocol("malformed chunk"));
            }
            self.buffer.copy_within(at..at + size, end);
            end += size;
            at += size + 2;
        }
    }

    /// Reads until the empty line after the last chunk, whose line ends at `at`. Returns the number of bytes after it.
    async fn skip_trailers(&mut self, at: usize) -> Result<usize, ExchangeError> {
        loop {
            let trailers = &self.buffer[at - 2..];
            match trailers.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                Some(found) => return Ok(trailers.len() - found - 4),
                None if trailers.len() > HEAD_BYTES_MAX => {
                    return Err(ExchangeError::Protocol("trailers too long"));
                }
                None => self.fill().await?,
            }
        }
    }
}

/// Parses the head of a response; `None` while it is incomplete. Also returns its length, and whether the connection
/// stays open.
fn parse_head(
    bytes: &[u8],
    wanted: &WantedFields,
) -> Result<Option<(Reply, Framing, usize, bool)>, ExchangeError> {
    let (mut fields, parser) =
        ([const { MaybeUninit::uninit() }; FIELDS_MAX], httparse::ParserConfig::default());
    let mut response = httparse::Response::new(&mut []);
    let head = match parser.parse_response_with_uninit_headers(&mut response, bytes, &mut fields) {
        Ok(httparse::Status::Complete(head)) => head,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(httparse::Error::TooManyHeaders) => {
            return Err(ExchangeError::Protocol("too many header fields"));
        }
        Err(_) => return Err(ExchangeError::Protocol("malformed head")),
    };
    let mut reply = Reply { status: response.code.unwrap_or(0), ..Reply::default() };
    let (mut length, mut chunked) = (None, false);
    let mut keep_alive = response.version == Some(1);
    for field in response.headers.iter() {
        let value = || String::from_utf8_lossy(field.value);
        let is = |name: &str| field.name.eq_ignore_ascii_case(name);
        if is("content-length") {
            length = Some(value().parse().map_err(|_| ExchangeError::Protocol("malformed content-length"))?);
        } else if is("transfer-encoding") {
            chunked = true;
        } else if is("connection") {
            keep_alive &= !value().to_ascii_lowercase().contains("close");
        } else {
            reply.read_field(field.name, field.value, wanted);
        }
    }
    let framing = match (reply.status, chunked, length) {
        (204 | 304, _, _) | (100..=199, _, _) => Framing::Length(0),
        (_, true, _) => Framing::Chunked,
        (_, false, Some(length)) => Framing::Length(length),
        (_, false, None) => Framing::Close,
    };
    Ok(Some((reply, framing, head, keep_alive)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    async fn answer(parts: &[&'static [u8]]) -> Result<(Reply, Vec<u8>, bool), ExchangeError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let parts = parts.to_vec();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 4];
            stream.read_exact(&mut request).await.unwrap();
            for part in parts {
                stream.write_all(part).await.unwrap();
                tokio::task::yield_now().await;
            }
        });
        let dialer = Dialer::new(&format!("http://{address}").parse().unwrap(), "").await.unwrap();
        let mut connection = Connection::connect(&dialer).await?;
        let sent = Cell::new(false);
        let reply = connection.exchange(b"ask!", &WantedFields::default(), &sent).await;
        server.await.unwrap();
        assert!(sent.get());
        Ok((reply?, connection.body().to_vec(), connection.is_reusable))
    }

    #[tokio::test]
    async fn response_body_ends_at_its_content_length_last_chunk_or_connection_close() {
        let (reply, body, open) =
            answer(&[b"HTTP/1.1 200 OK\r\nETag: \"a\"\r\ncontent-le", b"ngth: 5\r\n\r\nhe", b"llo"])
                .await
                .unwrap();
        let expected = (200, Some("\"a\""), &b"hello"[..], true);
        assert_eq!((reply.status, reply.etag.as_deref(), body.as_slice(), open), expected);
        let (_, body, open) = answer(&[
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nhel\r\n",
            b"2\r\nlo\r",
            b"\n0\r\nDigest: 7\r",
            b"\n\r\n",
        ])
        .await
        .unwrap();
        assert_eq!((body.as_slice(), open), (&b"hello"[..], true));
        let (_, body, open) = answer(&[b"HTTP/1.1 200 OK\r\n\r\nhel", b"lo"]).await.unwrap();
        assert_eq!((body.as_slice(), open), (&b"hello"[..], false));
        let (reply, _, open) =
            answer(&[b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 No\r\nConnection: close\r\nContent-Length: 0\r\nRingway-Outcome: unknown\r\nContent-Type: application/problem+json\r\n\r\n"])
                .await
                .unwrap();
        assert_eq!((reply.status, reply.outcome_unknown, reply.problem, open), (503, true, true, false));
    }

    #[tokio::test]
    async fn invalid_http_response_of_the_server_is_an_error() {
        for parts in [
            &[&b"nonsense\r\n\r\n"[..]],
            &[&b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n"[..]],
            &[&b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999999\r\n\r\n"[..]],
            &[&b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n"[..]],
            &[&b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nfffffffffffffff\r\n"[..]],
        ] {
            assert!(matches!(answer(parts).await, Err(ExchangeError::Protocol(_))), "{parts:?}");
        }
        for parts in [&[&b""[..]], &[&b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhe"[..]]] {
            assert!(matches!(answer(parts).await, Err(ExchangeError::Broken(_))), "{parts:?}");
        }
    }
}
