//! A request that the proxy has given up must not reach its backend later, behind a newer one.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};

use crate::support::plain::{Proxy, with_file};
use crate::support::{Client, addr_of};

/// More than the backend's receive buffer, so the rest waits in the proxy's kernel as lost packets do.
static BODY: [u8; 32 << 10] = [b'x'; 32 << 10];

/// A backend that reads only when the test does, and a proxy in front of it.
fn stalled_backend(dir: &tempfile::TempDir, head_timeout: &str, settings: &str) -> (TcpListener, Proxy) {
    let backend = TcpListener::bind("127.0.0.1:0").expect("a port");
    rustix::net::sockopt::set_socket_recv_buffer_size(&backend, 2_048).expect("a small buffer");
    let text = format!(
        "backends: {{ list: {{ web: '{}' }}, health: {{ check: none }} }}\nroutes: [{{ key: {{ header: x-key }} }}]\n\
         upstream: {{ head_timeout: {head_timeout}, total_timeout: 3m, retries: 0 }}\n{settings}\n",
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
    let (backend, proxy) = stalled_backend(&dir, "1s", "");
    assert_eq!(Client::new().send("POST", &proxy.url, &[("x-key", "a")], &BODY).status, 504);
    assert_request_breaks_off(backend.accept().unwrap().0);
}

#[test]
fn rest_of_a_write_never_reaches_the_backend_after_the_proxy_was_killed() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, mut proxy) = stalled_backend(&dir, "3m", "");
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
    let (backend, proxy) = stalled_backend(&dir, "3m", "");
    std::thread::scope(|scope| {
        let response = scope.spawn(|| Client::new().send("GET", &proxy.url, &[("x-key", "a")], b""));
        let (mut connection, _) = backend.accept().unwrap();
        connection.peek(&mut [0]).unwrap();
        connection.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").unwrap();
        assert_eq!(response.join().unwrap().status, 200);
        connection.read_to_end(&mut Vec::new()).expect("no reset");
    });
}

#[test]
fn write_is_not_resent_after_its_client_has_closed_its_sending_side() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, proxy) = stalled_backend(&dir, "3m", "edge: { abort_on_close: false }");
    for body in
        ["\r\n", "content-length: 1\r\n\r\nv", "transfer-encoding: chunked\r\n\r\n1\r\nv\r\n0\r\n\r\n"]
    {
        let mut client = TcpStream::connect(addr_of(&proxy.url)).unwrap();
        let head = "/ HTTP/1.1\r\nhost: a\r\nx-key: a\r\n";
        write!(client, "GET {head}\r\nPUT {head}{body}").unwrap();
        let (mut connection, _) = backend.accept().unwrap();
        assert_ne!(connection.read(&mut [0; 999]).unwrap(), 0);
        connection.write_all(b"HTTP/1.1 204 OK\r\n\r\n").unwrap();
        connection.peek(&mut [0]).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        drop(connection);
        let mut responses = String::new();
        client.read_to_string(&mut responses).unwrap();
        assert!(responses.contains("HTTP/1.1 504") && responses.contains("outcome_unknown"), "{responses}");
    }
}
