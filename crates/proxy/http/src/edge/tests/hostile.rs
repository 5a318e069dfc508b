//! Malformed requests (RFC 9112 §2.2, §5, §6.1, §6.3, §11.2).
//!
//! A refusal is a 400, or a 505 for an unsupported version. It closes the connection, so that bytes after a malformed
//! request are never read as a second one.

use super::http::{connector, tls_connect};
use super::*;
use crate::edge::tests::self_signed::certificate;

/// Sent directly after each request. A response to it would show that the connection was still in use.
const NEXT: &str = "GET /next HTTP/1.1\r\nhost: x\r\n\r\n";

/// A POST with these header lines and this body, which the service reads to its end.
fn post(headers: &str, body: &str) -> String {
    format!("POST /read HTTP/1.1\r\nhost: x\r\n{headers}\r\n{body}")
}

fn get_with(headers: &str) -> String {
    format!("GET /a HTTP/1.1\r\nhost: x\r\n{headers}\r\n")
}

#[tokio::test]
async fn malformed_requests_get_400_and_close_the_connection() {
    let dir = tempfile::tempdir().unwrap();
    let files = certificate(dir.path(), "one", &["one.test"]);
    let bed = Bed::start(|_| {});
    let tls_bed = Bed::start(|options| options.tls = Some(TlsOptions::new(vec![files.clone()])));
    let connector = connector(&[&files], &["http/1.1"]);
    let chunked = |body| post("transfer-encoding: chunked\r\n", body);
    let table = [
        ("lengths that differ", post("content-length: 3\r\ncontent-length: 4\r\n", "abc")),
        ("a list of lengths", post("content-length: 3, 3\r\n", "abc")),
        ("a length with a sign", post("content-length: +3\r\n", "abc")),
        ("a negative length", post("content-length: -3\r\n", "abc")),
        ("a hexadecimal length", post("content-length: 0x3\r\n", "abc")),
        ("a length beyond 64 bits", post("content-length: 99999999999999999999999\r\n", "abc")),
        ("an empty length", post("content-length: \r\n", "abc")),
        ("chunked, but not as the last coding", post("transfer-encoding: chunked, gzip\r\n", "0\r\n\r\n")),
        ("a coding that ends like chunked", post("transfer-encoding: xchunked\r\n", "0\r\n\r\n")),
        ("no coding at all", post("transfer-encoding: identity\r\n", "")),
        ("Transfer-Encoding on HTTP/1.0", chunked("0\r\n\r\n").replace("HTTP/1.1", "HTTP/1.0")),
        ("a chunk size that is no number", chunked("xyz\r\n\r\n")),
        ("a chunk size beyond 64 bits", chunked("fffffffffffffffff\r\n\r\n")),
        ("a negative chunk size", chunked("-1\r\nx\r\n0\r\n\r\n")),
        ("a bare LF in a chunk extension", chunked("1;a\nb\r\nx\r\n0\r\n\r\n")),
        ("a bare LF after a chunk size", chunked("1\nx\n0\n\n")),
        ("a chunk longer than its size", chunked("1\r\nxyz0\r\n\r\n")),
        ("space before a colon", get_with("a : b\r\n")),
        ("tab before a colon", get_with("a\t: b\r\n")),
        ("a folded line", get_with("a: b\r\n c\r\n")),
        ("space before the first field", "GET /a HTTP/1.1\r\n host: x\r\n\r\n".into()),
        ("a bare CR in a value", get_with("a: b\rc\r\n")),
        ("a NUL in a value", get_with("a: b\0c\r\n")),
        ("a NUL in a name", get_with("a\0: b\r\n")),
        ("a NUL in the target", "GET /a\0b HTTP/1.1\r\nhost: x\r\n\r\n".into()),
        ("a field without a name", get_with(": b\r\n")),
        ("a field without a colon", get_with("nocolon\r\n")),
        ("a version we do not speak", "GET /a HTTP/3.0\r\nhost: x\r\n\r\n".into()),
        ("no version", "GET /a\r\n\r\n".into()),
        ("two spaces in the request line", "GET  /a HTTP/1.1\r\nhost: x\r\n\r\n".into()),
        ("a space in the target", "GET /a b HTTP/1.1\r\nhost: x\r\n\r\n".into()),
        ("a method with a bad character", "G@T /a HTTP/1.1\r\nhost: x\r\n\r\n".into()),
        ("TLS on a cleartext port", "\x16\x03\x01\x02\0\x01\0\x01\r\n\r\n".into()),
        ("a preface that goes astray", "PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n".into()),
    ];
    for (what, request) in table {
        let text = format!("{request}{NEXT}");
        let in_the_clear = exchange_lossy(bed.connect().await, &text).await;
        let over_tls = exchange_lossy(tls_connect(&tls_bed, &connector, "one.test").await, &text).await;
        let version = matches!(what, "a version we do not speak" | "a preface that goes astray");
        let status = if version { 505 } else { 400 };
        for response in [in_the_clear, over_tls] {
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{what}: {response}");
            assert_eq!(answers(&response), 1, "{what}: {response}");
        }
    }
    assert_eq!([&bed, &tls_bed].map(|bed| bed.metric("requests_in_flight")), [0, 0]);
}

/// The number of responses in a text.
fn answers(text: &str) -> usize {
    let begins = |(at, _): (usize, &str)| text.as_bytes().get(at + 9).is_some_and(u8::is_ascii_digit);
    text.match_indices("HTTP/1.1 ").filter(|found| begins(*found)).count()
}

/// Ignores write errors, because the server may close while the client still writes.
async fn exchange_lossy(
    mut stream: impl tokio::io::AsyncRead + AsyncWriteExt + Unpin,
    request: &str,
) -> String {
    let _ = stream.write_all(request.as_bytes()).await;
    read_to_end(&mut stream).await
}
