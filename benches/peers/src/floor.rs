//! The floor: a proxy that does nothing but forward, which shows the lowest possible cost.
//!
//! It has one thread and one epoll instance. It hashes the path of a request, writes the request to a connection of the
//! backend that the hash selects, and passes the answer back. It keeps connections open. Of HTTP it knows only where a
//! head ends, and how long an answer is. It has no timeouts, checks, metrics, health checks or retries. The
//! difference between a real proxy's cost and this floor is the price of these features.

use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result};

use crate::arguments::Arguments;
use crate::http;
use crate::poll::{self, Poll, Slab};

/// Bytes that one read may return.
const CHUNK: usize = 64 << 10;
const LISTENER: usize = usize::MAX;

struct Connection {
    stream: TcpStream,
    side: Side,
    /// The token of the connection at the other end of this exchange.
    partner: Option<usize>,
    /// The beginning of a head that is not complete yet.
    head: Vec<u8>,
    /// Bytes that the socket has not accepted yet.
    output: Vec<u8>,
}

#[derive(Clone, Copy)]
enum Side {
    Client,
    /// The backend's number, and how many bytes of the current answer are missing. `None` before an answer's head is
    /// complete.
    Backend(usize, Option<usize>),
}

struct Floor {
    poll: Poll,
    connections: Slab<Connection>,
    backends: Vec<SocketAddr>,
    /// The tokens of idle connections, for each backend.
    idle: Vec<Vec<usize>>,
}

/// `bench-peer floor --listen A --backends A,B,C`
pub(crate) fn run(words: &[&str]) -> Result<()> {
    let arguments = Arguments::read(words, &["listen", "backends"])?;
    let listen: SocketAddr = arguments.required("listen")?;
    let backends: Vec<SocketAddr> = arguments.list("backends")?;
    let listener = poll::listen(listen).with_context(|| format!("listening on {listen}"))?;
    let idle = vec![Vec::new(); backends.len()];
    let mut floor = Floor { poll: Poll::new()?, connections: Slab::new(), backends, idle };
    floor.poll.add(&listener, LISTENER)?;
    let mut ready = Vec::new();
    let mut chunk = vec![0; CHUNK];
    loop {
        floor.poll.wait(None, &mut ready)?;
        for &token in &ready {
            if token == LISTENER {
                while let Some(stream) = poll::accept(&listener)? {
                    floor.watch(stream, Side::Client)?;
                }
            } else {
                floor.turn(token, &mut chunk)?;
            }
        }
    }
}

impl Floor {
    fn watch(&mut self, stream: TcpStream, side: Side) -> Result<usize> {
        let connection = Connection { stream, side, partner: None, head: Vec::new(), output: Vec::new() };
        let at = self.connections.insert(connection);
        if let Some(connection) = self.connections.get_mut(at) {
            self.poll.add(&connection.stream, at)?;
        }
        Ok(at)
    }

    fn turn(&mut self, token: usize, chunk: &mut [u8]) -> Result<()> {
        let Some(connection) = self.connections.get_mut(token) else { return Ok(()) };
        if !connection.output.is_empty() {
            return self.send(token, &[]);
        }
        let Some(length) = poll::read(&connection.stream, chunk) else { return Ok(()) };
        if length == 0 {
            self.close(token);
            return Ok(());
        }
        match connection.side {
            Side::Client => self.request(token, &chunk[..length]),
            Side::Backend(backend, left) => self.answer(token, backend, left, &chunk[..length]),
        }
    }

    fn request(&mut self, token: usize, bytes: &[u8]) -> Result<()> {
        let Some(client) = self.connections.get_mut(token) else { return Ok(()) };
        if !bytes.ends_with(b"\r\n\r\n") || !client.head.is_empty() {
            client.head.extend_from_slice(bytes);
            if !client.head.ends_with(b"\r\n\r\n") {
                return Ok(());
            }
        }
        let whole = std::mem::take(&mut client.head);
        let request = if whole.is_empty() { bytes } else { &whole };
        let backend = hash(http::path(request)) as usize % self.backends.len();
        let partner = match self.idle[backend].pop() {
            Some(partner) => partner,
            None => {
                let stream = poll::connect(self.backends[backend]).context("connecting to a backend")?;
                self.watch(stream, Side::Backend(backend, None))?
            }
        };
        self.partner(token, partner);
        self.partner(partner, token);
        self.send(partner, request)
    }

    fn answer(&mut self, token: usize, backend: usize, left: Option<usize>, bytes: &[u8]) -> Result<()> {
        let Some(connection) = self.connections.get_mut(token) else { return Ok(()) };
        let Some(client) = connection.partner else {
            self.close(token);
            return Ok(());
        };
        let whole;
        let mut bytes = bytes;
        let total = match left {
            Some(left) => left,
            None => {
                if !connection.head.is_empty() {
                    connection.head.extend_from_slice(bytes);
                    whole = std::mem::take(&mut connection.head);
                    bytes = &whole;
                }
                let Some(head) = http::head_length(bytes) else {
                    connection.head = bytes.to_vec();
                    return Ok(());
                };
                head + http::content_length(&bytes[..head]).context("an answer without a length")?
            }
        };
        let left = total.saturating_sub(bytes.len());
        let is_over = left == 0;
        connection.side = Side::Backend(backend, (!is_over).then_some(left));
        if is_over {
            connection.partner = None;
            self.idle[backend].push(token);
            if let Some(client) = self.connections.get_mut(client) {
                client.partner = None;
            }
        }
        self.send(client, bytes)
    }

    fn partner(&mut self, of: usize, is: usize) {
        if let Some(connection) = self.connections.get_mut(of) {
            connection.partner = Some(is);
        }
    }

    /// Writes the bytes, after those that the socket has not accepted yet.
    fn send(&mut self, token: usize, bytes: &[u8]) -> Result<()> {
        let Some(connection) = self.connections.get_mut(token) else { return Ok(()) };
        let waited = !connection.output.is_empty();
        let mut rest = bytes;
        if waited {
            connection.output.extend_from_slice(bytes);
            rest = &connection.output;
        }
        let Ok(done) = poll::write(&connection.stream, rest) else {
            self.close(token);
            return Ok(());
        };
        let waits = done < rest.len();
        if waited {
            connection.output.drain(..done);
        } else if waits {
            connection.output.extend_from_slice(&bytes[done..]);
        }
        if waits != waited {
            self.poll.wants_room(&connection.stream, token, waits)?;
        }
        Ok(())
    }

    /// Closes a connection, and the one at the other end of its exchange.
    fn close(&mut self, token: usize) {
        let Some(connection) = self.connections.remove(token) else { return };
        if let Side::Backend(backend, _) = connection.side {
            self.idle[backend].retain(|idle| *idle != token);
        }
        if let Some(partner) = connection.partner {
            self.connections.remove(partner);
        }
    }
}

/// FNV-1a.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}
