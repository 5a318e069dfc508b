//! A request that the proxy has given up must not reach its backend later, behind a newer one.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use crate::support::plain::{Proxy, with_file};
use crate::support::{Client, addr_of, eventually, wait_for};

/// More than the backend's receive buffer, so the rest waits in the proxy's kernel as lost packets do.
static BODY: [u8; 32 << 10] = [b'x'; 32 << 10];

/// A backend that reads only when the test does, and a proxy in front of it.
fn stalled_backend(dir: &tempfile::TempDir, head_timeout: &str) -> (TcpListener, Proxy) {
    let backend = TcpListener::bind("127.0.0.1:0").expect("a port");
    rustix::net::sockopt::set_socket_recv_buffer_size(&backend, 2_048).expect("a small buffer");
    let text = format!(
        "backends: {{ list: {{ web: '{}' }}, health: {{ check: none }} }}\nroutes: [{{ key: {{ header: x-key }} }}]\n\
         upstream: {{ head_timeout: {head_timeout}, total_timeout: 3m, retries: 0 }}\n",
        backend.local_addr().expect("an address")
    );
    (backend, with_file(dir.path(), &text))
}

#[track_caller]
fn assert_request_breaks_off(mut connection: TcpStream) {
    let mut request = Vec::new();
    let end = connection.read_to_end(&mut request).map_err(|error| error.kind());
    assert!(request.len() < BODY.len(), "the whole request has arrived");
    assert_eq!(end, Err(ErrorKind::ConnectionReset));
}

#[test]
fn rest_of_a_timed_out_write_never_reaches_the_backend() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, proxy) = stalled_backend(&dir, "1s");
    assert_eq!(Client::new().send("POST", &proxy.url, &[("x-key", "a")], &BODY).status, 504);
    assert_request_breaks_off(backend.accept().unwrap().0);
}

#[test]
fn rest_of_a_write_never_reaches_the_backend_after_the_proxy_was_killed() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, mut proxy) = stalled_backend(&dir, "3m");
    let head = format!("POST / HTTP/1.1\r\nhost: a\r\nx-key: a\r\ncontent-length: {}\r\n\r\n", BODY.len());
    let mut client = TcpStream::connect(addr_of(&proxy.url)).unwrap();
    client.write_all(&[head.as_bytes(), &BODY].concat()).unwrap();
    let (connection, _) = backend.accept().unwrap();
    connection.peek(&mut [0]).unwrap();
    proxy.process.kill();
    assert_request_breaks_off(connection);
}

#[test]
fn connection_whose_request_has_a_response_is_closed_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, proxy) = stalled_backend(&dir, "3m");
    std::thread::scope(|scope| {
        let response = scope.spawn(|| Client::new().send("GET", &proxy.url, &[("x-key", "a")], b""));
        let (mut connection, _) = backend.accept().unwrap();
        connection.peek(&mut [0]).unwrap();
        connection.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
        assert_eq!(response.join().unwrap().status, 200);
        connection.read_to_end(&mut Vec::new()).expect("no reset");
    });
}

/// Whether a write is retried whose backend closes a reused connection, after the client has closed its sending side.
fn is_retried(body: &str, close_after: Duration) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let (backend, proxy) = stalled_backend(&dir, "3m");
    let mut client = TcpStream::connect(addr_of(&proxy.url)).expect("a connection");
    let head = "/ HTTP/1.1\r\nhost: a\r\nx-key: a\r\n";
    write!(client, "GET {head}\r\nPUT {head}{body}").expect("two requests");
    let (mut connection, _) = backend.accept().expect("a connection");
    assert_ne!(connection.read(&mut [0; 999]).expect("the read"), 0);
    connection.write_all(b"HTTP/1.1 204 OK\r\n\r\n").expect("a response");
    connection.peek(&mut [0]).expect("the write");
    wait_for(close_after);
    client.shutdown(Shutdown::Write).expect("a close");
    wait_for(Duration::from_millis(400));
    drop(connection);
    client.set_nonblocking(true).and(backend.set_nonblocking(true)).expect("open sockets");
    eventually("a retry or the end", || {
        let has_ended = client.read_to_end(&mut Vec::new()).is_ok();
        backend.accept().map_or(has_ended.then_some(false), |_| Some(true))
    })
    .0
}

#[test]
fn write_is_retried_after_a_prompt_close_of_its_client_but_not_after_a_late_one() {
    for body in
        ["\r\n", "content-length: 1\r\n\r\nv", "transfer-encoding: chunked\r\n\r\n1\r\nv\r\n0\r\n\r\n"]
    {
        // On a busy machine, the proxy can see a close at another time.
        eventually("a retry", || is_retried(body, Duration::ZERO).then_some(()));
        eventually("no retry", || (!is_retried(body, Duration::from_millis(400))).then_some(()));
    }
}
