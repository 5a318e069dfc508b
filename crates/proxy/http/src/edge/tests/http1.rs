//! HTTP/1.1: framing, persistence, interim responses, bodies, and refused requests.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use tokio::io::DuplexStream;

use super::http::{connector, tls_connect};
use super::*;
use crate::edge::tests::self_signed::certificate;
use crate::task_yield::{self, InFlightGuard};

fn own() -> Bed {
    Bed::start(|_| {})
}

/// Sends pieces of this size, each in its own packet, and reads to the end.
async fn send_in_pieces<T>(mut stream: T, bytes: &[u8], piece: usize) -> String
where
    T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    for piece in bytes.chunks(piece) {
        // The server may have responded and closed.
        if stream.write_all(piece).await.is_err() || stream.flush().await.is_err() {
            break;
        }
        tokio::task::yield_now().await;
    }
    read_to_end(&mut stream).await
}

#[tokio::test(start_paused = true)]
async fn request_with_expect_and_an_empty_body_gets_its_100() {
    for length in ["", "content-length: 0\r\n"] {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let request = format!(
            "PUT /late HTTP/1.1\r\nhost: h\r\nexpect: 100-continue\r\n{length}connection: close\r\n\r\n"
        );
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let _ = tokio::join!(
            client.read_to_string(&mut response),
            serve_stream(server, false, Default::default())
        );
        assert!(response.starts_with("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK"), "{response}");
    }
}

/// A response without its `Date`, which changes.
fn undated(response: &str) -> String {
    response.split_inclusive("\r\n").filter(|line| !line.starts_with("Date: ")).collect()
}

#[tokio::test]
async fn http1_requests_may_be_split_at_every_byte_with_and_without_tls() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path(), "one", &["one.test"]);
    let plain = own();
    let tls = Bed::start(|options| options.tls = Some(TlsOptions::new(vec![files.clone()])));
    let connector = connector(&[&files], &["http/1.1"]);
    let pipeline = "\r\nPOST /read HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n\
        3;a=b\r\nabc\r\n1f\r\n0123456789012345678901234567890\r\n0\r\nx-trailer: y\r\n\r\n\
        PUT /echo HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n\
        POST /read HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nhello\
        HEAD /a HTTP/1.1\r\nhost: x\r\n\r\n\
        GET /pieces HTTP/1.1\r\nhost: x\r\nte: trailers\r\n\r\n\
        GET /b HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let expected = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n34\
         HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n\
         HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n5\
         HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n\
         HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
         4000\r\n{0}\r\n4000\r\n{0}\r\n0\r\nX-Sum: 7\r\n\r\n\
         HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\nGET /b",
        "x".repeat(16 << 10)
    );
    for piece in [1, 2, 3, 7, 50, 10_000] {
        let stream = plain.connect().await;
        stream.set_nodelay(true).unwrap();
        let response = undated(&send_in_pieces(stream, pipeline.as_bytes(), piece).await);
        assert_eq!(response, expected, "pieces of {piece}");
        let stream = tls_connect(&tls, &connector, "one.test").await;
        stream.get_ref().0.set_nodelay(true).unwrap();
        let response = undated(&send_in_pieces(stream, pipeline.as_bytes(), piece).await);
        assert_eq!(response, expected, "pieces of {piece} over TLS");
    }
    plain.until("connections_ended_total{cause=\"finished\"}", 6).await;
    tls.until("connections_ended_total{cause=\"finished\"}", 6).await;
}

#[tokio::test]
async fn ambiguous_http1_requests_get_400_with_a_reason() {
    const NEXT: &str = "GET /next HTTP/1.1\r\nhost: x\r\n\r\n";
    let bed = own();
    let post = |fields: &str, body: &str| format!("POST /read HTTP/1.1\r\nhost: x\r\n{fields}\r\n{body}");
    let table = [
        (post("content-length: 5\r\ntransfer-encoding: chunked\r\n", "0\r\n\r\n"), "beside"),
        (post("transfer-encoding: chunked\r\ncontent-length: 5\r\n", "0\r\n\r\n"), "beside"),
        (post("content-length: 3\r\ncontent-length: 3\r\n", "abc"), "given once"),
        (post("transfer-encoding: gzip, chunked\r\n", "0\r\n\r\n"), "exactly one `chunked`"),
        (post("transfer-encoding: chunked, chunked\r\n", "0\r\n\r\n"), "exactly one `chunked`"),
        (
            post("transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n", "0\r\n\r\n"),
            "exactly one `chunked`",
        ),
        ("GET /a HTTP/1.1\nhost: x\n\n".into(), "end in CRLF"),
        ("GET /a HTTP/1.1\r\nhost: x\n\r\n".into(), "end in CRLF"),
        ("GET /a HTTP/1.1\r\n\r\n".into(), "exactly one `Host`"),
        ("GET http://x/a HTTP/1.1\r\n\r\n".into(), "exactly one `Host`"),
        ("GET /a HTTP/1.1\r\nhost: x\r\nHost: x\r\n\r\n".into(), "exactly one `Host`"),
        ("\r\n\r\nGET /a HTTP/1.1\r\nhost: x\r\n\r\n".into(), "empty line"),
        ("\nGET /a HTTP/1.1\r\nhost: x\r\n\r\n".into(), "empty line"),
        ("GET /a#b HTTP/1.1\r\nhost: x\r\n\r\n".into(), "holds a `#`"),
        ("GET * HTTP/1.1\r\nhost: x\r\n\r\n".into(), "form"),
    ];
    let count = table.len();
    for (request, detail) in table {
        for piece in [1, 10_000] {
            let bytes = format!("{request}{NEXT}");
            let response = send_in_pieces(bed.connect().await, bytes.as_bytes(), piece).await;
            assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{request:?}: {response}");
            assert!(response.contains("\r\nContent-Type: application/problem+json\r\n"), "{response}");
            assert!(response.contains("\r\nConnection: close\r\n"), "{response}");
            assert!(
                response.contains(r#""reason":"malformed_request""#) && response.contains(detail),
                "{response}"
            );
            assert!(response.ends_with('}'), "one answer, and the end: {response}");
        }
    }
    bed.until("connections_ended_total{cause=\"protocol\"}", 2 * count as u64).await;
    let head = bed.exchange("HEAD /a HTTP/1.1\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 400 ") && head.ends_with("\r\n\r\n"), "no body: {head}");
}

#[tokio::test]
async fn http1_request_with_too_long_target_or_header_or_unknown_version_is_refused() {
    let bed = own();
    let long = "a".repeat(70_000);
    for (request, status, reason) in [
        (format!("GET /{long} HTTP/1.1\r\nhost: x\r\n\r\n"), "414 URI Too Long", "target_too_long"),
        (
            format!("GET /a HTTP/1.1\r\nhost: x\r\na: {long}\r\n\r\n"),
            "431 Request Header Fields Too Large",
            "header_too_large",
        ),
        (
            "GET /a HTTP/2.0\r\nhost: x\r\n\r\n".into(),
            "505 HTTP Version Not Supported",
            "version_unsupported",
        ),
    ] {
        let mut stream = bed.connect().await;
        let _ = stream.write_all(request.as_bytes()).await;
        let response = read_to_end(&mut stream).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{response}");
        assert!(response.contains(&format!(r#""reason":"{reason}""#)), "{response}");
    }
}

#[tokio::test]
async fn last_response_on_a_connection_is_not_lost_to_a_tcp_reset() {
    let bed = own();
    for request in [
        format!("GET /a HTTP/1.1\r\n\r\n{}", "x".repeat(60_000)),
        format!("PUT /connection HTTP/1.1\r\nhost: x\r\ncontent-length: 80000\r\n\r\n{}", "x".repeat(60_000)),
    ] {
        let mut stream = bed.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        soon(stream.read_to_string(&mut response)).await.unwrap().expect("an end in order, and no reset");
        assert!(response.contains("Connection: close"), "{response}");
    }
}

#[tokio::test]
async fn http_1_0_client_gets_an_unchunked_response() {
    let bed = own();
    let response = undated(&bed.exchange("GET /a HTTP/1.0\r\n\r\n").await);
    assert_eq!(response, "HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\nGET /a");

    let mut stream = bed.connect().await;
    for _ in 0..2 {
        stream.write_all(b"GET /a HTTP/1.0\r\nconnection: keep-alive\r\n\r\n").await.unwrap();
        let (head, _) = read_response(&mut stream).await;
        assert!(head.contains("\r\nConnection: keep-alive"), "{head}");
    }
    // HTTP/1.0 has no chunks: the body ends with the connection, even if the client asked to keep it open.
    let response =
        bed.exchange("GET /pieces HTTP/1.0\r\nconnection: keep-alive\r\nte: trailers\r\n\r\n").await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("\r\nConnection: close") && !head.contains("Transfer-Encoding"), "{head}");
    assert_eq!(body.len(), 2 * (16 << 10));
    let response =
        bed.exchange("PUT /read HTTP/1.0\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\nab").await;
    assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("\r\n\r\n2"), "{response}");
}

#[tokio::test]
async fn truncated_http_1_0_response_of_unknown_length_ends_in_a_tcp_reset() {
    let bed = Bed::start(|options| options.body_idle_timeout = Duration::from_millis(100));
    for (path, length) in [("/fail", "unknown"), ("/stall", "unknown"), ("/short", "known")] {
        let mut stream = bed.connect().await;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = Vec::new();
        let end = soon(stream.read_to_end(&mut response)).await.unwrap();
        // A client that knows the length notices the missing bytes itself.
        assert_eq!(end.is_err(), length == "unknown", "{path}: {end:?}");
    }
}

#[tokio::test]
async fn status_100_is_sent_when_the_service_reads_the_body() {
    const CONTINUE: &str = "HTTP/1.1 100 Continue";
    let bed = Bed::start(|_| {});
    let head = |path: &str| {
        format!("PUT {path} HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 3\r\n\r\n")
    };
    let mut stream = bed.connect().await;
    for _ in 0..2 {
        stream.write_all(head("/read").as_bytes()).await.unwrap();
        assert_eq!(read_response(&mut stream).await.0, CONTINUE);
        stream.write_all(b"abc").await.unwrap();
        let (response, body) = read_response(&mut stream).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && body == "3", "{response}");
    }
    // A client that already sends its body needs no `100 Continue`.
    stream.write_all(format!("{}abc", head("/read")).as_bytes()).await.unwrap();
    let (response, body) = read_response(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 200 ") && body == "3", "{response}");
    // The service does not read the body: no `100 Continue`, and the connection ends.
    let response = bed.exchange(head("/connection")).await;
    assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("Connection: close"), "{response}");
    assert!(!response.contains(CONTINUE), "{response}");
}

#[tokio::test]
async fn status_100_is_never_sent_after_the_response_head() {
    let bed = own();
    // The response's body is the request's body, which is first read after the response's head was made.
    let mut stream = bed.connect().await;
    let head = "PUT /echo HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    bed.until("requests_in_flight", 1).await;
    stream.write_all(b"3\r\nabc\r\n0\r\n\r\n").await.unwrap();
    let response = read_to_end(&mut stream).await;
    assert!(
        response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("abc\r\n0\r\n\r\n"),
        "{response}"
    );
    assert!(!response.contains("100 Continue"), "{response}");
}

#[tokio::test]
async fn responses_to_head_and_204_and_304_have_no_body() {
    let bed = Bed::start(|_| {});
    let mut stream = bed.connect().await;
    let requests = ["HEAD /pieces", "GET /status?204", "GET /status?304", "HEAD /a", "GET /last"]
        .map(|line| format!("{line} HTTP/1.1\r\nhost: x\r\n\r\n"));
    stream.write_all(requests.concat().as_bytes()).await.unwrap();
    let responses = read_to_end(&mut stream).await;
    let heads: Vec<&str> = responses.split("\r\n\r\n").collect();
    assert_eq!(heads.len(), 6, "five heads and one body: {responses}");
    assert!(!heads[0].contains("Content-Length"), "{responses}");
    assert!(
        heads[1].starts_with("HTTP/1.1 204 No Content") && !heads[1].contains("Content-Length"),
        "{responses}"
    );
    assert!(heads[2].starts_with("HTTP/1.1 304 Not Modified"), "{responses}");
    assert!(heads[3].contains("Content-Length: 7"), "{responses}");
    assert_eq!(heads[5], "12345");
}

#[tokio::test]
async fn response_with_wrong_content_length_ends_the_connection() {
    let bed = own();
    let request =
        |path| format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\nGET /next HTTP/1.1\r\nhost: x\r\n\r\n");
    let response = bed.exchange(request("/short")).await;
    assert!(response.contains("Content-Length: 10\r\n") && response.ends_with("\r\n\r\n12345"), "{response}");
    let response = bed.exchange(request("/long")).await;
    assert!(response.contains("Content-Length: 3\r\n") && response.ends_with("\r\n\r\n"), "{response}");
    bed.until("connections_ended_total{cause=\"broken\"}", 2).await;
    // The fields of the connection are written by the connection itself.
    let response = bed.exchange("GET /framed HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert_eq!(response.matches("Content-Length: 5").count(), 1, "{response}");
    assert!(!response.contains("Transfer-Encoding") && response.ends_with("\r\n\r\n12345"), "{response}");
    let response = bed.exchange("GET /last HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert_eq!(response.matches("Connection: close").count(), 1, "{response}");
    let response = bed.exchange("GET /status?103 HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 500 ") && response.contains("Connection: close"), "{response}");
}

#[tokio::test]
async fn response_has_exactly_one_date_header() {
    let bed = own();
    let response = bed.exchange("GET /a HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    let date = response.lines().find_map(|line| line.strip_prefix("Date: ")).unwrap();
    assert!(date.len() == 29 && date.ends_with(" GMT"), "{date:?}");
    let response = bed.exchange("GET /dated HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert_eq!(response.matches("Date: ").count(), 1, "{response}");
    assert!(response.contains("\r\nDate: then\r\n"), "{response}");
}

#[tokio::test]
async fn response_trailers_need_te_trailers_in_the_request() {
    let bed = own();
    for (te, end) in [("", "\r\n0\r\n\r\n"), ("te: gzip, trailers\r\n", "\r\n0\r\nX-Sum: 7\r\n\r\n")] {
        let response =
            bed.exchange(format!("GET /pieces HTTP/1.1\r\nhost: x\r\n{te}connection: close\r\n\r\n")).await;
        assert!(response.ends_with(&format!("x{end}")), "{te:?}");
    }
}

#[tokio::test]
async fn connection_reset_cancels_its_request() {
    let bed = own();
    for body in ["content-length: 0\r\n\r\n", "content-length: 3\r\n\r\nabc"] {
        let path = if body.ends_with("abc") { "/upload" } else { "/never" };
        let mut stream = bed.connect().await;
        stream.write_all(format!("PUT {path} HTTP/1.1\r\nhost: x\r\n{body}").as_bytes()).await.unwrap();
        bed.until("requests_in_flight", 1).await;
        // Closes the connection with a reset.
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
        drop(stream);
        bed.until("requests_in_flight", 0).await;
    }
    bed.until("connections_ended_total{cause=\"broken\"}", 2).await;
}

/// Another task reads the body to its end, and the service never responds. The connection must then watch the client
/// again.
#[tokio::test]
async fn connection_reset_cancels_a_request_whose_body_was_already_read() {
    const LONG: Duration = Duration::from_secs(3_600);
    let bed = Bed::start(|options| {
        options.header_timeout = LONG;
        options.idle_timeout = LONG;
        options.body_idle_timeout = LONG;
    });
    let mut stream = bed.connect().await;
    stream.write_all(b"PUT /aside HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;
    stream.write_all(b"abc").await.unwrap();
    // The reset must be noticed whether or not the body has been read by then.
    tokio::time::sleep(Duration::from_millis(20)).await;
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
    bed.until("requests_in_flight", 0).await;
}

/// Another task reads the body to its end and wakes the connection's task, which may then read again.
#[tokio::test]
async fn connection_is_reused_after_a_separate_task_has_read_the_request_body() {
    let bed = Bed::start(|_| {});
    let mut stream = bed.connect().await;
    stream.set_nodelay(true).unwrap();
    stream.write_all(b"PUT /upload HTTP/1.1\r\nhost: x\r\ncontent-length: 6\r\n\r\n").await.unwrap();
    for piece in [b"ab", b"cd", b"ef"] {
        tokio::time::sleep(Duration::from_millis(5)).await;
        stream.write_all(piece).await.unwrap();
    }
    stream.write_all(b"GET /a HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.gate.send_replace(true);
    assert_eq!(read_response(&mut stream).await.1, "6");
    assert_eq!(read_response(&mut stream).await.1, "GET /a");
}

/// The socket is empty while records that were read ahead still wait.
#[tokio::test]
async fn burst_of_tls_records_is_read_to_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path(), "one", &["one.test"]);
    let bed = Bed::start(|options| options.tls = Some(TlsOptions::new(vec![files.clone()])));
    let mut stream = tls_connect(&bed, &connector(&[&files], &["http/1.1"]), "one.test").await;
    stream.get_ref().0.set_nodelay(true).unwrap();
    stream.get_mut().1.set_buffer_limit(None);
    for record_bytes in [1, 2, 3, 17].map(|parts| ringway_net::buffers::BUFFER_BYTES / parts) {
        for length in [40_000, 60_000, 300_000] {
            let body = "x".repeat(length);
            let request = format!("PUT /read HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}");
            for record in request.as_bytes().chunks(record_bytes) {
                std::io::Write::write_all(&mut stream.get_mut().1.writer(), record).unwrap();
            }
            stream.flush().await.unwrap();
            assert_eq!(read_response(&mut stream).await.1, length.to_string());
        }
    }
}

#[tokio::test]
async fn large_bodies_are_echoed_unchanged_with_and_without_tls() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path(), "one", &["one.test"]);
    let plain = Bed::start(|_| {});
    let tls = Bed::start(|options| options.tls = Some(TlsOptions::new(vec![files.clone()])));
    let connector = connector(&[&files], &["http/1.1"]);
    let body: Arc<Vec<u8>> = Arc::new((0..3_000_000u32).map(|at| (at % 251) as u8).collect());
    let echoed = async |stream| {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let sent = Arc::clone(&body);
        let sender = tokio::spawn(async move {
            let head = format!("PUT /echo HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", sent.len());
            writer.write_all(head.as_bytes()).await.unwrap();
            writer.write_all(&sent).await.unwrap();
            writer.flush().await.unwrap();
            writer
        });
        let mut response = Vec::new();
        let _ = soon(reader.read_to_end(&mut response)).await.expect("an end");
        sender.await.unwrap();
        let at = response.windows(4).position(|four| four == b"\r\n\r\n").unwrap() + 4;
        assert!(response[at..] == body[..], "{} bytes came back", response.len() - at);
    };
    echoed(Box::new(plain.connect().await) as Box<dyn Both>).await;
    echoed(Box::new(tls_connect(&tls, &connector, "one.test").await) as Box<dyn Both>).await;
}

trait Both: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send> Both for T {}

#[tokio::test]
async fn drain_closes_a_tls_connection_without_requests_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path(), "one", &["one.test"]);
    let bed = Bed::start(|options| options.tls = Some(TlsOptions::new(vec![files.clone()])));
    let mut stream = tls_connect(&bed, &connector(&[&files], &["http/1.1"]), "one.test").await;
    bed.until("connections{phase=\"http1\"}", 1).await;
    let drained = tokio::spawn(bed.edge.shutdown(SOON));
    assert_eq!(read_to_end(&mut stream).await, "");
    assert_eq!(soon(drained).await.unwrap().unwrap(), DrainOutcome { finished: 1, aborted: 0 });
}

#[tokio::test]
async fn connection_over_an_in_memory_stream_is_served() {
    let (mut client, server) = tokio::io::duplex(100);
    let local = tokio::task::LocalSet::new();
    let served = local.run_until(serve_own(server));
    let talk = async {
        client
            .write_all(b"GET /a HTTP/1.1\r\nhost: x\r\n\r\nGET /b HTTP/1.1\r\nhost: x\r\n\r\n")
            .await
            .unwrap();
        client.shutdown().await.unwrap();
        read_to_end(&mut client).await
    };
    let (end, answers) = tokio::join!(served, talk);
    assert_eq!((end, answers.matches("HTTP/1.1 200 OK").count()), ("finished", 2), "{answers}");
}

/// A connection lets other tasks run before it sends its response. It must not then wait for a client that has gone.
#[tokio::test]
async fn response_delayed_by_a_task_yield_is_still_sent() {
    for client_stays in [true, false] {
        let (mut client, server) = tokio::io::duplex(1_000);
        client.write_all(b"GET /a HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let metrics = Arc::<EdgeCounters>::default();
        let serving = async {
            let _others = [InFlightGuard::begin(), InFlightGuard::begin()];
            let puppet = Puppet::new(WorkerId(0));
            let mut served = pin!(serve_in_memory(server, false, EdgeOptions::default(), metrics, puppet));
            assert!(poll_fn(|cx| Poll::Ready(served.as_mut().poll(cx).is_pending())).await);
            let mut response = [0; 1_000];
            let nothing = poll_fn(|cx| Poll::Ready(pin!(client.read(&mut response)).poll(cx).is_pending()));
            assert!(nothing.await, "it lets the others past");
            if client_stays {
                client.shutdown().await.unwrap();
            } else {
                drop(client);
                return (served.await, String::new());
            }
            let (end, response) = tokio::join!(served, read_to_end(&mut client));
            (end, response)
        };
        let (end, response) = soon(tokio::task::LocalSet::new().run_until(serving)).await.unwrap();
        assert_eq!(end, if client_stays { "finished" } else { "broken" });
        assert_eq!(response.ends_with("GET /a"), client_stays, "{response}");
        assert_eq!(task_yield::requests_in_flight(), 0);
    }
}

/// On a corrupted pipeline, our server serves the same requests as hyper, but may stop earlier.
#[tokio::test(start_paused = true)]
async fn corrupted_pipelined_requests_are_accepted_only_if_hyper_accepts_them() {
    const PIPELINE: &[u8] = b"POST /read HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello\
        POST /read HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n1;a\r\n!\r\n0\r\na: b\r\n\r\n\
        GET /a?b HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\n\r\nOPTIONS * HTTP/1.1\r\nhost: x\r\n\r\n\
        GET http://x/c HTTP/1.0\r\nconnection: keep-alive\r\n\r\nGET /d HTTP/1.1\r\nhost: x\r\n\r\n";
    const SPOILERS: &[u8] = b"\r\n\0 \t:;,0a1/#*\x7f\xff";
    let mut random = 1u64;
    let mut below = |bound: usize| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random as usize % bound
    };
    let mut served = 0;
    for round in 0..1_500 {
        let mut bytes = PIPELINE.to_vec();
        for _ in 0..=below(2) {
            let at = below(bytes.len());
            match below(3) {
                0 => bytes[at] = SPOILERS[below(SPOILERS.len())],
                1 => bytes.insert(at, SPOILERS[below(SPOILERS.len())]),
                _ => drop(bytes.remove(at)),
            }
        }
        let (own, hyper) =
            (served_in_memory(&bytes, serve_own).await, served_in_memory(&bytes, serve_with_hyper).await);
        let text = String::from_utf8_lossy(&bytes);
        assert!(hyper.starts_with(&own), "round {round}: {text:?}\nown {own:#?}\nhyper {hyper:#?}");
        served += own.len();
    }
    assert!(served > 3_000, "most requests are not spoiled: {served}");
}

async fn serve_own(stream: DuplexStream) -> &'static str {
    let metrics = Arc::<EdgeCounters>::default();
    let options = EdgeOptions { abort_on_close: false, ..EdgeOptions::default() };
    serve_in_memory(stream, false, options, metrics, Puppet::new(WorkerId(0))).await
}

async fn serve_with_hyper(stream: DuplexStream) -> &'static str {
    oracle::serve(stream, EdgeOptions::default().headers_max, Puppet::new(WorkerId(0))).await
}

/// The bodies of the responses before the first refusal.
async fn served_in_memory<F>(bytes: &[u8], serve: impl FnOnce(DuplexStream) -> F) -> Vec<String>
where
    F: Future<Output = &'static str>,
{
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(bytes).await.unwrap();
    client.shutdown().await.unwrap();
    let local = tokio::task::LocalSet::new();
    let (_, answers) = tokio::join!(local.run_until(serve(server)), read_to_end(&mut client));
    let responses = answers.replace("HTTP/1.1 100 Continue\r\n\r\n", "").replace("HTTP/1.0 ", "HTTP/1.1 ");
    let good = responses.split("HTTP/1.1 ").skip(1).take_while(|response| response.starts_with("200"));
    good.map(|response| response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned()).collect()
}
