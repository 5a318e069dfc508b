//! `Expect: 100-continue` and interim answers, from client to node and back.

use super::*;

const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
const PUT: &str = "PUT /kv/a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n";
const HINTED: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\nConnection: X-Hop\r\nX-Hop: 1\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// A node whose connections are served by `serve`.
fn node_doing(serve: impl Fn(&mut TcpStream) + Copy + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || serve(&mut stream));
        }
    });
    addr
}

fn client(proxy: &Proxy) -> TcpStream {
    let stream = TcpStream::connect(proxy.addr()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

fn take_value(stream: &mut TcpStream) {
    let mut value = [0; 5];
    stream.read_exact(&mut value).unwrap();
    assert_eq!(&value, b"value");
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
}

#[test]
fn node_can_refuse_an_expect_100_request_before_its_body() {
    let node = node_doing(|stream| {
        let head = read_head(stream).to_lowercase();
        assert!(head.contains("\r\nexpect: 100-continue\r\n"), "{head}");
        stream.write_all(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n").unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
        assert!(rest.is_empty(), "nobody asked for a body: {rest:?}");
    });
    let (proxy, _version, _) = proxy_on(node, |_| {});
    let mut stream = client(&proxy);
    stream.write_all(PUT.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
}

#[test]
fn client_gets_100_continue_even_if_the_node_sends_none() {
    let asking = node_doing(|stream| {
        let _ = read_head(stream);
        stream.write_all(CONTINUE.as_bytes()).unwrap();
        take_value(stream);
    });
    let silent = node_doing(|stream| {
        let _ = read_head(stream);
        take_value(stream);
    });
    for node in [asking, silent] {
        let (proxy, _version, _) = proxy_on(node, |_| {});
        let mut stream = client(&proxy);
        stream.write_all(PUT.as_bytes()).unwrap();
        assert_eq!(read_head(&mut stream), CONTINUE);
        stream.write_all(b"value").unwrap();
        assert!(read_head(&mut stream).starts_with("HTTP/1.1 200 "));
    }
}

#[test]
fn early_hints_are_forwarded_except_to_http_1_0() {
    let node = node_doing(|stream| {
        let _ = read_head(stream);
        stream.write_all(HINTED.as_bytes()).unwrap();
    });
    let (proxy, _version, _) = proxy_on(node, |_| {});
    let mut stream = client(&proxy);
    stream.write_all(b"GET /kv/a HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let hints = read_head(&mut stream).to_lowercase();
    assert_eq!(hints, "http/1.1 103 early hints\r\nlink: </a.css>; rel=preload\r\n\r\n");
    assert!(read_head(&mut stream).starts_with("HTTP/1.1 200 "));

    let response = converse(&proxy, "GET /kv/a HTTP/1.0\r\nHost: x\r\n\r\n", "ok");
    assert!(response.starts_with("HTTP/1.1 200 "), "HTTP/1.0 knows no interim answers: {response}");
}

#[tokio::test]
async fn early_hints_reach_clients_over_http2() {
    let node = node_doing(|stream| {
        let _ = read_head(stream);
        stream.write_all(HINTED.as_bytes()).unwrap();
    });
    let (proxy, _version, _) = proxy_on(node, |_| {});
    let socket = tokio::net::TcpStream::connect(proxy.addr()).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(socket).await.unwrap();
    let driving = tokio::spawn(connection);
    let request = http::Request::get("http://x/kv/a").body(()).unwrap();
    let (mut response, _) = sender.send_request(request, true).unwrap();
    let hints = std::future::poll_fn(|cx| response.poll_informational(cx)).await.unwrap().unwrap();
    assert_eq!(
        (hints.status().as_u16(), &hints.headers()["link"]),
        (103, &"</a.css>; rel=preload".parse().unwrap())
    );
    assert_eq!(hints.headers().len(), 1, "{hints:?}");
    assert_eq!(response.await.unwrap().status(), 200);
    driving.abort();
}
