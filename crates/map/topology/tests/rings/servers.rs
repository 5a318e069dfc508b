//! Servers that answer with their position, and the client that asks for it through a proxy.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use super::proxies::Running;

/// Connections over which the keys are distributed.
const CONNECTIONS: usize = 4;

/// The protocol that the proxy speaks on both sides.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Protocol {
    /// The key is in the header `X-Key`.
    Http,
    /// The key is the argument of a `GET` command.
    Redis,
}

/// Starts servers on loopback, which run until the test ends.
pub(crate) fn start(count: usize, protocol: Protocol) -> Vec<SocketAddr> {
    let server = |position| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            for connection in listener.incoming().map_while(Result::ok) {
                thread::spawn(move || serve(connection, protocol, position));
            }
        });
        address
    };
    (0..count).map(server).collect()
}

/// Answers requests until the proxy closes the connection.
fn serve(connection: TcpStream, protocol: Protocol, position: usize) {
    connection.set_nodelay(true).unwrap();
    let response = match protocol {
        Protocol::Http => format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{position}"),
        Protocol::Redis => format!("$1\r\n{position}\r\n"),
    };
    let mut requests = BufReader::new(connection.try_clone().unwrap());
    let mut connection = connection;
    while match protocol {
        Protocol::Http => skip_head(&mut requests),
        Protocol::Redis => skip_get(&mut requests),
    }
    .is_some()
    {
        if connection.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// Reads up to the empty line that ends a request head.
fn skip_head(stream: &mut impl BufRead) -> Option<()> {
    while line(stream)? != "\r\n" {}
    Some(())
}

/// Reads `*2`, `$3`, `GET`, the key's length, and the key.
fn skip_get(stream: &mut impl BufRead) -> Option<()> {
    let [_, _, _, length] = [line(stream)?, line(stream)?, line(stream)?, line(stream)?];
    let length: usize = length.trim_start_matches('$').trim_end().parse().ok()?;
    stream.read_exact(&mut vec![0; length + 2]).ok()
}

fn line(stream: &mut impl BufRead) -> Option<String> {
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line).ok().filter(|&read| read > 0)?;
    Some(String::from_utf8_lossy(&line).into_owned())
}

/// Returns, for each key, the position of the server that the proxy chooses.
pub(crate) fn choose_servers(proxy: &Running, protocol: Protocol, keys: &[Vec<u8>]) -> Vec<usize> {
    thread::scope(|scope| {
        let shares = keys.chunks(keys.len().div_ceil(CONNECTIONS));
        let connections: Vec<_> =
            shares.map(|share| scope.spawn(move || choose_on_connection(proxy, protocol, share))).collect();
        connections.into_iter().flat_map(|connection| connection.join().unwrap()).collect()
    })
}

/// Sends one request at a time. Envoy closes a connection whose pipelined responses are read too slowly.
fn choose_on_connection(proxy: &Running, protocol: Protocol, keys: &[Vec<u8>]) -> Vec<usize> {
    let mut stream = BufReader::new(proxy.connect());
    let choose = |key: &Vec<u8>| {
        let (before, after) = match protocol {
            Protocol::Http => ("GET / HTTP/1.1\r\nHost: h\r\nX-Key: ".to_owned(), "\r\n\r\n"),
            Protocol::Redis => (format!("*2\r\n$3\r\nGET\r\n${}\r\n", key.len()), "\r\n"),
        };
        stream.get_mut().write_all(&[before.as_bytes(), key, after.as_bytes()].concat()).unwrap();
        position(&mut stream, protocol, key)
    };
    keys.iter().map(choose).collect()
}

/// Reads one answer and returns the digit in it.
fn position(responses: &mut impl BufRead, protocol: Protocol, key: &[u8]) -> usize {
    let key = String::from_utf8_lossy(key);
    let first = line(responses).unwrap_or_else(|| panic!("no answer for {key}"));
    let expected = match protocol {
        Protocol::Http => "HTTP/1.1 200",
        Protocol::Redis => "$1\r\n",
    };
    assert!(first.starts_with(expected), "{key} is answered {first:?}");
    if matches!(protocol, Protocol::Http) {
        skip_head(responses).unwrap();
    }
    let mut digit = [0];
    responses.read_exact(&mut digit).unwrap();
    if matches!(protocol, Protocol::Redis) {
        line(responses).unwrap();
    }
    usize::from(digit[0] - b'0')
}
