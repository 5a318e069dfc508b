//! The messages that clients and backends exchange. The models share no HTTP code with the proxy.

use std::error::Error;
use std::fmt::Write as _;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use ringway_net::sim::Socket;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::plan::{KEYS, Plan, RequestId};
use crate::proxies::KEY_NAMES;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error>>;
pub(crate) type Fields = Vec<(&'static str, String)>;

/// h2 forgets reset streams by the real clock. No run takes this long, so that clock decides nothing.
pub(crate) const RESET_STREAM_MEMORY: Duration = Duration::from_secs(3_600);
pub(crate) const EVENT_STREAM: &str = "text/event-stream";
const ID_MARK: &str = "?id=";
const ID_DIGITS: usize = 4;

/// The target carries the request's id, so that [`RequestScanner`] finds it.
pub(crate) fn target(id: RequestId, plan: &Plan) -> String {
    let request = &plan.requests[id];
    let key = if request.has_key_in_body(&plan.setup) { (request.key + 1) % KEYS } else { request.key };
    format!("/values/{}{ID_MARK}{id:0ID_DIGITS$}", KEY_NAMES[key])
}

pub(crate) fn id_of(target: &str) -> RequestId {
    target.split_once(ID_MARK).unwrap().1.parse().unwrap()
}

pub(crate) fn request_body(id: RequestId, plan: &Plan) -> Bytes {
    let request = &plan.requests[id];
    let message = body(id, request.bytes);
    if !request.has_key_in_body(&plan.setup) {
        return message;
    }
    let start = r#"{"text":""#;
    let end = format!(r#"","key":"{}"}}"#, KEY_NAMES[request.key]);
    [start.as_bytes(), &message[start.len() + end.len()..], end.as_bytes()].concat().into()
}

/// The body of a response, and of most requests: one gRPC message that no other request has.
pub(crate) fn body(id: RequestId, bytes: usize) -> Bytes {
    // No buffer's size is a multiple of this period, so swapped pieces show.
    let text = format!("<{id:05}>").repeat(bytes / 7 + 1);
    [&[0], &(bytes as u32 - 5).to_be_bytes()[..], &text.as_bytes()[..bytes - 5]].concat().into()
}

pub(crate) fn header_map(fields: &Fields) -> HeaderMap {
    fields.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
}

pub(crate) fn field<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name).map(|value| value.to_str().unwrap())
}

/// Finds the requests in the bytes of a connection. The proxy's HPACK encoder writes paths as plain text.
#[derive(Default)]
pub(crate) struct RequestScanner {
    tail: Vec<u8>,
}

impl RequestScanner {
    /// The id of each request whose target ends in `bytes`.
    pub(crate) fn scan(&mut self, bytes: &[u8]) -> Vec<RequestId> {
        let text = [&self.tail, bytes].concat();
        let marks = memchr::memchr_iter(b'?', &text).filter(|at| text[*at..].starts_with(ID_MARK.as_bytes()));
        let ends = marks.map(|at| at + ID_MARK.len() + ID_DIGITS);
        let request = |end: usize| String::from_utf8_lossy(&text[end - ID_DIGITS..end]).parse().unwrap();
        let found =
            ends.filter(|end| (self.tail.len() + 1..=text.len()).contains(end)).map(request).collect();
        self.tail = text[text.len().saturating_sub(ID_MARK.len() + ID_DIGITS)..].to_vec();
        found
    }
}

/// An HTTP/1.1 connection.
pub(crate) struct Http1 {
    pub(crate) socket: Socket,
    input: BytesMut,
}

impl Http1 {
    pub(crate) fn new(socket: Socket) -> Self {
        Self { socket, input: BytesMut::new() }
    }

    /// Whether the connection begins with the preface of HTTP/2. No method of HTTP/1.1 begins with its first letters.
    pub(crate) async fn has_preface(&mut self) -> Result<bool> {
        while self.input.len() < 2 {
            self.fill().await?;
        }
        Ok(self.input.starts_with(b"PR"))
    }

    /// The socket, with the bytes that were read already.
    pub(crate) fn into_stream(self) -> impl AsyncRead + AsyncWrite + Unpin {
        let (reader, writer) = tokio::io::split(self.socket);
        tokio::io::join(tokio::io::AsyncReadExt::chain(std::io::Cursor::new(self.input), reader), writer)
    }

    pub(crate) async fn write_head(&mut self, first_line: &str, fields: &Fields) -> Result<()> {
        let mut head = format!("{first_line}\r\n");
        fields.iter().try_for_each(|(name, value)| write!(head, "{name}: {value}\r\n"))?;
        self.write((head + "\r\n").as_bytes()).await
    }

    /// An empty chunk ends the body.
    pub(crate) async fn write_chunk(&mut self, chunk: &[u8]) -> Result<()> {
        self.write(&[format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat()).await
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.socket.write_all(bytes).await?)
    }

    /// The first two words of a head, and its fields.
    pub(crate) async fn read_head(&mut self) -> Result<([String; 2], HeaderMap)> {
        let line = self.read_line().await?;
        let mut words = line.split(' ').map(str::to_owned);
        loop {
            let mut fields = [httparse::EMPTY_HEADER; 24];
            if let httparse::Status::Complete((length, fields)) =
                httparse::parse_headers(&self.input, &mut fields).unwrap()
            {
                let pair = |it: &httparse::Header<'_>| {
                    (it.name.parse().unwrap(), HeaderValue::from_bytes(it.value).unwrap())
                };
                let headers = fields.iter().map(pair).collect();
                self.input.advance(length);
                return Ok(([(); 2].map(|()| words.next().unwrap()), headers));
            }
            self.fill().await?;
        }
    }

    pub(crate) async fn read_body(&mut self, headers: &HeaderMap) -> Result<Vec<u8>> {
        if !headers.contains_key(header::TRANSFER_ENCODING) {
            return self
                .read_exact(field(headers, "content-length").map_or(0, |it| it.parse().unwrap()))
                .await;
        }
        let mut body = Vec::new();
        loop {
            let size = usize::from_str_radix(&self.read_line().await?, 16).unwrap();
            body.append(&mut self.read_exact(size).await?);
            assert_eq!(self.read_line().await?, "", "a line end follows each chunk");
            if size == 0 {
                return Ok(body);
            }
        }
    }

    async fn read_line(&mut self) -> Result<String> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.input) {
                return Ok(str::from_utf8(&self.input.split_to(end + 1)).unwrap().trim_end().to_owned());
            }
            self.fill().await?;
        }
    }

    async fn read_exact(&mut self, count: usize) -> Result<Vec<u8>> {
        while self.input.len() < count {
            self.fill().await?;
        }
        Ok(self.input.split_to(count).to_vec())
    }

    async fn fill(&mut self) -> Result<()> {
        self.input.reserve(4 << 10);
        match self.socket.read_buf(&mut self.input).await? {
            0 => Err("the connection has ended".into()),
            _ => Ok(()),
        }
    }
}

pub(crate) async fn read_http2_body(stream: &mut RecvStream) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(data) = stream.data().await.transpose()? {
        stream.flow_control().release_capacity(data.len())?;
        body.extend_from_slice(&data);
    }
    Ok(body)
}

/// Both directions of a WebSocket or a gRPC stream.
pub(crate) enum Duplex {
    Http1(Http1),
    Http2(SendStream<Bytes>, RecvStream),
}

impl Duplex {
    pub(crate) async fn send(&mut self, message: Bytes) -> Result<()> {
        match self {
            Self::Http1(connection) => connection.write(&message).await,
            Self::Http2(output, _) => Ok(output.send_data(message, false)?),
        }
    }

    pub(crate) async fn receive(&mut self, bytes: usize) -> Result<Vec<u8>> {
        let input = match self {
            Self::Http1(connection) => return connection.read_exact(bytes).await,
            Self::Http2(_, input) => input,
        };
        let mut message = Vec::new();
        while message.len() < bytes {
            message.extend_from_slice(&input.data().await.ok_or("the stream has ended")??);
        }
        input.flow_control().release_capacity(message.len())?;
        Ok(message)
    }
}
