//! The floor for Redis: a proxy that does nothing but forward commands with one key.
//!
//! All clients share one connection to each server. The commands of one turn of the loop leave in one write for each
//! server, and the replies in one write for each client. Of the protocol it knows arrays of strings, and replies that are
//! one string or one line. It has no timeouts, limits, metrics or table of commands.

use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, bail};

use crate::arguments::Arguments;
use crate::floor::hash;
use crate::poll::{self, Poll};

/// Bytes that one read may return.
const CHUNK: usize = 64 << 10;
const LISTENER: usize = usize::MAX;

/// A connection to a client or to a server.
#[derive(Default)]
struct Connection {
    /// `None` after the end. The place is not used again, so a late reply reaches no other client.
    stream: Option<TcpStream>,
    /// The beginning of a command or a reply.
    input: Vec<u8>,
    output: Vec<u8>,
    /// Of a server: the client and the number of each command without a reply.
    waiters: VecDeque<(usize, usize)>,
    /// Of a client: one place for each command from number `first` on, for a reply that comes early.
    early: VecDeque<Option<Vec<u8>>>,
    first: usize,
}

struct Floor {
    /// The servers, and then the clients.
    connections: Vec<Connection>,
    servers: usize,
    /// The connections with output.
    unflushed: Vec<usize>,
}

/// `bench-peer redis-floor --listen A --backends A,B,C`
pub(crate) fn run(words: &[&str]) -> Result<()> {
    let arguments = Arguments::read(words, &["listen", "backends"])?;
    let listen: SocketAddr = arguments.required("listen")?;
    let servers: Vec<SocketAddr> = arguments.list("backends")?;
    let mut poll = Poll::new()?;
    let mut floor = Floor { connections: Vec::new(), servers: servers.len(), unflushed: Vec::new() };
    for server in servers {
        floor.watch(&poll, poll::connect(server).context("connecting to a server")?)?;
    }
    let listener = poll::listen(listen).with_context(|| format!("listening on {listen}"))?;
    poll.add(&listener, LISTENER)?;
    let (mut ready, mut chunk) = (Vec::new(), vec![0; CHUNK]);
    loop {
        poll.wait(None, &mut ready)?;
        for &token in &ready {
            if token == LISTENER {
                while let Some(stream) = poll::accept(&listener)? {
                    floor.watch(&poll, stream)?;
                }
            } else {
                floor.read(token, &mut chunk);
            }
        }
        floor.flush()?;
    }
}

impl Floor {
    fn watch(&mut self, poll: &Poll, stream: TcpStream) -> Result<()> {
        poll.add(&stream, self.connections.len())?;
        self.connections.push(Connection { stream: Some(stream), ..Connection::default() });
        Ok(())
    }

    fn read(&mut self, token: usize, chunk: &mut [u8]) {
        let connection = &mut self.connections[token];
        let Some(length) = connection.stream.as_ref().and_then(|stream| poll::read(stream, chunk)) else {
            return;
        };
        if length == 0 {
            connection.stream = None;
            return;
        }
        let mut begun = std::mem::take(&mut connection.input);
        let mut rest = &chunk[..length];
        if !begun.is_empty() {
            begun.extend_from_slice(rest);
            rest = &begun;
        }
        if token < self.servers {
            while let Some((_, length)) = value(rest) {
                self.deliver(token, &rest[..length]);
                rest = &rest[length..];
            }
        } else {
            while let Some((key, length)) = command(rest) {
                self.forward(token, hash(key) as usize % self.servers, &rest[..length]);
                rest = &rest[length..];
            }
        }
        self.connections[token].input.extend_from_slice(rest);
    }

    fn forward(&mut self, client: usize, server: usize, command: &[u8]) {
        let Connection { early, first, .. } = &mut self.connections[client];
        let number = *first + early.len();
        early.push_back(None);
        self.connections[server].waiters.push_back((client, number));
        self.send(server, command);
    }

    fn deliver(&mut self, server: usize, reply: &[u8]) {
        let Some((token, number)) = self.connections[server].waiters.pop_front() else { return };
        let client = &mut self.connections[token];
        if number > client.first {
            client.early[number - client.first] = Some(reply.to_vec());
            return;
        }
        self.send(token, reply);
        let client = &mut self.connections[token];
        loop {
            client.early.pop_front();
            client.first += 1;
            let Some(Some(early)) = client.early.front() else { break };
            client.output.extend_from_slice(early);
        }
    }

    fn send(&mut self, token: usize, bytes: &[u8]) {
        let output = &mut self.connections[token].output;
        if output.is_empty() {
            self.unflushed.push(token);
        }
        output.extend_from_slice(bytes);
    }

    fn flush(&mut self) -> Result<()> {
        for token in self.unflushed.drain(..) {
            let Connection { stream, output, .. } = &mut self.connections[token];
            if let Some(stream) = stream
                && poll::write(stream, output).is_ok_and(|written| written < output.len())
            {
                bail!("a socket is full; this program is not made for such a load");
            }
            output.clear();
        }
        Ok(())
    }
}

/// The number after the first byte, and the length of this line. A line without a number has -1.
fn line(bytes: &[u8]) -> Option<(isize, usize)> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    let digit = |number, byte: &u8| byte.is_ascii_digit().then(|| number * 10 + isize::from(byte - b'0'));
    Some((bytes.get(1..end - 1)?.iter().try_fold(0, digit).unwrap_or(-1), end + 1))
}

/// The text and the length of a complete string. Other values have no text.
fn value(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let (number, start) = line(bytes)?;
    match usize::try_from(number) {
        Ok(length) if bytes[0] == b'$' => {
            Some((&bytes.get(start..start + length + 2)?[..length], start + length + 2))
        }
        _ => Some((&[], start)),
    }
}

/// The second word and the length of a complete command.
fn command(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let (words, mut end) = line(bytes)?;
    let mut key = &[][..];
    for position in 0..words {
        let (word, length) = value(&bytes[end..])?;
        if position == 1 {
            key = word;
        }
        end += length;
    }
    Some((key, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_replies_are_found_only_when_they_are_complete() {
        let get = b"*2\r\n$3\r\nGET\r\n$2\r\nab\r\n";
        assert!((0..get.len()).all(|end| command(&get[..end]).is_none()));
        assert_eq!(command(get), Some((&b"ab"[..], get.len())));
        assert_eq!([value(b"$-1\r\n+"), value(b":3\r\n+")], [Some((&b""[..], 5)), Some((&b""[..], 4))]);
    }
}
