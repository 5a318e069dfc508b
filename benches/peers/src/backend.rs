//! The server behind the proxies. It responds with prepared bytes, as cheaply as a process can.
//!
//! It understands only `/kv/` with a key: `GET`, `PUT` and WebSockets. The key's first letter selects the response
//! ([`Kind`]).

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustls::ServerConfig;

use crate::arguments::Arguments;
use crate::http::{self, BLOB, Kind, LARGE, SMALL};
use crate::poll::{self, Poll, Slab};
use crate::stream::{self, Stream};
use crate::websocket;

/// Delay of the answer to [`Kind::Waits`]: longer than it takes to send thousands of such requests.
pub(crate) const WAIT: Duration = Duration::from_secs(8);
/// Bytes that one read may return.
const CHUNK: usize = 256 << 10;
/// Tokens from this one on belong to listeners.
const LISTENERS: usize = usize::MAX >> 1;
/// The first lines of every response.
const HEAD_START: &str = "HTTP/1.1 200 OK\r\nContent-Type: application/octet-stream\r\n";

struct Connection {
    stream: Stream,
    /// The beginning of a request that is not complete yet.
    input: Vec<u8>,
    /// Bytes of answers that the socket has not accepted yet.
    output: Vec<u8>,
    /// Missing bytes of a request's body.
    upload_left: usize,
    /// What answers the messages, if this is a WebSocket.
    websocket: Option<Kind>,
    /// Distinguishes this connection from earlier ones with the same token.
    life: u64,
}

/// What the bytes of a connection begin with.
enum Received {
    Request(Kind),
    /// A part of a request's body.
    Body,
    /// A WebSocket's handshake.
    Handshake(Kind),
    /// A WebSocket's message.
    Message(Kind),
    Unknown,
}

struct Backend {
    poll: Poll,
    /// The settings for listeners with TLS, and the number of the first of them.
    tls: Option<Arc<ServerConfig>>,
    first_with_tls: usize,
    connections: Slab<Connection>,
    lives: u64,
    /// Delayed answers: when they are due, the token and the life of the connection. All delays are equal, so the first
    /// entry is due first.
    waiting: VecDeque<(Instant, usize, u64)>,
    /// Number of answered requests and messages.
    answered: u64,
    small: Vec<u8>,
    large: Vec<u8>,
    object: Vec<u8>,
    blob: Vec<u8>,
    chunked: Vec<u8>,
    closing: Vec<u8>,
    small_message: Vec<u8>,
    large_message: Vec<u8>,
}

/// `bench-peer backend --listen A,B,C [--tls-listen D,E,F --certificate FILE --key FILE]`
pub(crate) fn run(words: &[&str]) -> Result<()> {
    let arguments = Arguments::read(words, &["listen", "tls-listen", "certificate", "key"])?;
    let mut addresses: Vec<SocketAddr> = arguments.list("listen")?;
    let first_with_tls = addresses.len();
    let mut tls = None;
    if arguments.optional::<String>("tls-listen")?.is_some() {
        addresses.extend(arguments.list::<SocketAddr>("tls-listen")?);
        let (certificate, key): (PathBuf, PathBuf) =
            (arguments.required("certificate")?, arguments.required("key")?);
        tls = Some(stream::tls(&certificate, &key)?);
    }
    let mut backend = Backend {
        poll: Poll::new()?,
        tls,
        first_with_tls,
        connections: Slab::new(),
        lives: 0,
        waiting: VecDeque::new(),
        answered: 0,
        small: answer(Kind::Small),
        large: answer(Kind::Large),
        object: answer(Kind::Object),
        blob: answer(Kind::Blob),
        chunked: chunked_response(),
        closing: answer(Kind::Closing),
        small_message: websocket::answer(Kind::Small),
        large_message: websocket::answer(Kind::Large),
    };
    let mut listeners = Vec::new();
    for (at, address) in addresses.into_iter().enumerate() {
        let listener = poll::listen(address).with_context(|| format!("listening on {address}"))?;
        backend.poll.add(&listener, LISTENERS + at)?;
        listeners.push(listener);
    }
    backend.serve(&listeners)
}

fn answer(kind: Kind) -> Vec<u8> {
    let length = kind.body_bytes();
    let close = if kind == Kind::Closing { "Connection: close\r\n" } else { "" };
    let head = format!("{HEAD_START}Content-Length: {length}\r\n{close}\r\n");
    let mut bytes = head.into_bytes();
    bytes.resize(bytes.len() + length, b'x');
    bytes
}

fn chunked_response() -> Vec<u8> {
    let chunk = format!("{LARGE:x}\r\n{}\r\n", "x".repeat(LARGE));
    let chunks = chunk.repeat(BLOB / LARGE);
    format!("{HEAD_START}Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n").into_bytes()
}

impl Connection {
    /// The first request or message of these bytes, and its length; `None` if it is not complete.
    fn first_of(&self, bytes: &[u8]) -> Option<(Received, usize)> {
        if let Some(kind) = self.websocket {
            let is_whole = bytes.len() >= websocket::MESSAGE_BYTES;
            return is_whole.then_some((Received::Message(kind), websocket::MESSAGE_BYTES));
        }
        if self.upload_left > 0 {
            return (!bytes.is_empty()).then_some((Received::Body, bytes.len().min(self.upload_left)));
        }
        let length = http::head_length(bytes)?;
        let received = match Kind::of_request(&bytes[..length]) {
            Some(kind) if websocket::is_handshake(&bytes[..length]) => Received::Handshake(kind),
            Some(kind) => Received::Request(kind),
            None => Received::Unknown,
        };
        Some((received, length))
    }
}

impl Backend {
    fn serve(&mut self, listeners: &[TcpListener]) -> Result<()> {
        let mut ready = Vec::new();
        let mut chunk = vec![0; CHUNK];
        loop {
            let timeout =
                self.waiting.front().map(|(until, ..)| until.saturating_duration_since(Instant::now()));
            self.poll.wait(timeout, &mut ready)?;
            for &token in &ready {
                let listener = token.wrapping_sub(LISTENERS);
                match listeners.get(listener) {
                    Some(socket) => self.accept(socket, listener >= self.first_with_tls)?,
                    None => {
                        if !self.turn(token, &mut chunk) {
                            self.connections.remove(token);
                        }
                    }
                }
            }
            self.end_waits();
        }
    }

    fn accept(&mut self, listener: &TcpListener, with_tls: bool) -> Result<()> {
        while let Some(socket) = poll::accept(listener)? {
            self.lives += 1;
            let connection = Connection {
                stream: Stream::new(socket, self.tls.as_ref().filter(|_| with_tls))?,
                input: Vec::new(),
                output: Vec::new(),
                upload_left: 0,
                websocket: None,
                life: self.lives,
            };
            let at = self.connections.insert(connection);
            if let Some(connection) = self.connections.get_mut(at) {
                self.poll.add(&connection.stream.socket, at)?;
            }
        }
        Ok(())
    }

    /// Reads requests and answers them. False when the connection has ended.
    fn turn(&mut self, token: usize, chunk: &mut [u8]) -> bool {
        let Some(connection) = self.connections.get_mut(token) else { return true };
        if !connection.output.is_empty() {
            return flush(&self.poll, connection, token).is_ok();
        }
        let Some(length) = connection.stream.read(chunk) else { return true };
        if length == 0 {
            return false;
        }
        // Most reads return exactly one whole request.
        let mut carried = std::mem::take(&mut connection.input);
        let mut bytes = &chunk[..length];
        if !carried.is_empty() {
            carried.extend_from_slice(bytes);
            bytes = &carried;
        }
        while let Some((received, length)) = connection.first_of(bytes) {
            bytes = &bytes[length..];
            let done = match received {
                Received::Request(Kind::Small) => send(&self.poll, connection, token, &self.small),
                Received::Request(Kind::Large) => send(&self.poll, connection, token, &self.large),
                Received::Request(Kind::Object) => send(&self.poll, connection, token, &self.object),
                Received::Request(Kind::Blob) => send(&self.poll, connection, token, &self.blob),
                Received::Request(Kind::Chunked) => send(&self.poll, connection, token, &self.chunked),
                Received::Request(Kind::Closing) => {
                    // The connection ends in any case. The load notices a response that is not whole.
                    let _ = send(&self.poll, connection, token, &self.closing);
                    self.answered += 1;
                    return false;
                }
                Received::Request(Kind::Upload) => {
                    connection.upload_left = BLOB;
                    continue;
                }
                Received::Body => {
                    connection.upload_left -= length;
                    if connection.upload_left > 0 {
                        continue;
                    }
                    send(&self.poll, connection, token, &self.small)
                }
                Received::Request(Kind::Waits) => {
                    self.waiting.push_back((Instant::now() + WAIT, token, connection.life));
                    Ok(())
                }
                Received::Request(Kind::Count) => {
                    let mut counted = answer(Kind::Count);
                    let body = counted.len() - SMALL;
                    counted.splice(body.., format!("{:>SMALL$}", self.answered).into_bytes());
                    send(&self.poll, connection, token, &counted)
                }
                Received::Handshake(kind) => {
                    connection.websocket = Some(kind);
                    send(&self.poll, connection, token, websocket::acceptance().as_bytes())
                }
                Received::Message(Kind::Large) => send(&self.poll, connection, token, &self.large_message),
                Received::Message(_) => send(&self.poll, connection, token, &self.small_message),
                Received::Unknown => Err(io::ErrorKind::InvalidData.into()),
            };
            if done.is_err() {
                return false;
            }
            self.answered += 1;
        }
        connection.input = bytes.to_vec();
        true
    }

    /// Sends the delayed answers that are due.
    fn end_waits(&mut self) {
        while let Some((until, token, life)) = self.waiting.front().copied() {
            if until > Instant::now() {
                return;
            }
            self.waiting.pop_front();
            let Some(connection) = self.connections.get_mut(token) else { continue };
            if connection.life == life && send(&self.poll, connection, token, &self.small).is_err() {
                self.connections.remove(token);
            }
        }
    }
}

fn send(poll: &Poll, connection: &mut Connection, token: usize, bytes: &[u8]) -> io::Result<()> {
    if !connection.output.is_empty() {
        connection.output.extend_from_slice(bytes);
        return Ok(());
    }
    let done = connection.stream.write(bytes)?;
    if done < bytes.len() {
        connection.output.extend_from_slice(&bytes[done..]);
        poll.wants_room(&connection.stream.socket, token, true)?;
    }
    Ok(())
}

fn flush(poll: &Poll, connection: &mut Connection, token: usize) -> io::Result<()> {
    let done = poll::write(&connection.stream.socket, &connection.output)?;
    connection.output.drain(..done);
    if connection.output.is_empty() {
        poll.wants_room(&connection.stream.socket, token, false)?;
    }
    Ok(())
}
