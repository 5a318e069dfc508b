//! Connections that begin with a PROXY header, in cleartext and before a TLS handshake.

use super::*;

fn bed(ranges: &[&str]) -> Bed {
    let ranges: Vec<_> = ranges.iter().map(|range| range.parse().unwrap()).collect();
    Bed::start(|options| options.proxy_protocol = ranges)
}

const ASK: &str = "GET /connection HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";

#[tokio::test]
async fn client_address_comes_from_the_proxy_protocol_header() {
    let bed = bed(&["127.0.0.0/8"]);
    let response = bed.exchange(format!("PROXY TCP4 203.0.113.7 10.0.0.1 51000 80\r\n{ASK}")).await;
    assert!(response.ends_with("http1 clear 203.0.113.7:51000"), "{response}");
    // A health check of the balancer itself.
    let response = bed.exchange(format!("PROXY UNKNOWN\r\n{ASK}")).await;
    assert!(response.contains("http1 clear 127.0.0.1:"), "{response}");
    let mut http2 = bed.connect().await;
    http2.write_all(b"PROXY TCP6 2001:db8::7 ::1 9 80\r\n").await.unwrap();
    let response = soon(http2_client(http2).await.send_request(get("/connection"))).await.unwrap().unwrap();
    assert_eq!(text(response).await, "http2 clear [2001:db8::7]:9");
}

#[tokio::test]
async fn proxy_protocol_header_is_required_and_must_come_from_a_trusted_address() {
    let named = bed(&["127.0.0.0/8"]);
    assert_eq!(named.exchange(ASK).await, "");
    named.until("connections_ended_total{cause=\"proxy_protocol\"}", 1).await;
    let elsewhere = bed(&["10.0.0.0/8", "::1/128"]);
    for begin in ["", "PROXY TCP4 203.0.113.7 10.0.0.1 51000 80\r\n"] {
        assert_eq!(elsewhere.exchange(format!("{begin}{ASK}")).await, "");
    }
    elsewhere.until("connections_ended_total{cause=\"proxy_protocol\"}", 2).await;
    let unasked = bed(&[]);
    let response = unasked.exchange(format!("PROXY TCP4 203.0.113.7 10.0.0.1 51000 80\r\n{ASK}")).await;
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

/// A balancer may open a connection only to check whether the port is open.
#[tokio::test]
async fn tcp_health_check_without_proxy_protocol_header_is_not_counted_as_an_error() {
    let bed = bed(&["127.0.0.0/8"]);
    drop(bed.connect().await);
    bed.until("connections_ended_total{cause=\"finished\"}", 1).await;
}
