//! Limits on time, size and number.

use super::*;

#[tokio::test]
async fn client_with_a_slow_request_head_is_disconnected() {
    let bed = Bed::start(|options| options.header_timeout = SHORT);
    for (count, begin) in ["", "GET /x HT", "PRI * HTTP"].into_iter().enumerate() {
        assert_eq!(bed.exchange(begin).await, "", "{begin:?}");
        bed.until("connections_ended_total{cause=\"header_timeout\"}", count as u64 + 1).await;
    }
    // The second request of a connection has the same timeout as the first.
    let mut stream = bed.connect().await;
    stream.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    read_response(&mut stream).await;
    stream.write_all(b"GET /x HTTP/1.1\r\n").await.unwrap();
    assert_eq!(read_to_end(&mut stream).await, "");
    bed.until("connections_ended_total{cause=\"header_timeout\"}", 4).await;
}

#[tokio::test]
async fn idle_connection_is_closed_cleanly_after_its_timeout() {
    let bed = Bed::start(|options| options.idle_timeout = SHORT);
    let mut stream = bed.connect().await;
    stream.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    read_response(&mut stream).await;
    assert_eq!(read_to_end(&mut stream).await, "");
    bed.until("connections_ended_total{cause=\"idle_timeout\"}", 1).await;

    let mut client = bed.http2().await;
    text(soon(client.send_request(get("/x"))).await.unwrap().unwrap()).await;
    soon(async {
        while client.ready().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("a GOAWAY");
    bed.until("connections_ended_total{cause=\"idle_timeout\"}", 2).await;
}

#[tokio::test]
async fn idle_timeout_does_not_apply_during_a_request() {
    let bed = Bed::start(|options| {
        options.idle_timeout = SHORT;
        options.header_timeout = SHORT;
        options.body_idle_timeout = SHORT;
    });
    let mut stream = bed.connect().await;
    stream.write_all(b"GET /gate HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    tokio::time::sleep(SHORT * 4).await;
    bed.gate.send_replace(true);
    assert_eq!(read_response(&mut stream).await.1, "through");
}

#[tokio::test]
async fn oversized_request_head_gets_431() {
    let bed = Bed::start(|options| options.header_bytes_max = HEADER_BYTES_MAX_FLOOR);
    let long = format!("GET /x HTTP/1.1\r\nhost: x\r\nlong: {}\r\n\r\n", "x".repeat(HEADER_BYTES_MAX_FLOOR));
    let many = format!("GET /x HTTP/1.1\r\nhost: x\r\n{}\r\n", "a: b\r\n".repeat(200));
    for request in [long, many] {
        let response = bed.exchange(request).await;
        assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
    }
    bed.until("connections_ended_total{cause=\"protocol\"}", 2).await;

    let mut client = bed.http2().await;
    let mut request = get("/x");
    request.headers_mut().insert("long", "x".repeat(HEADER_BYTES_MAX_FLOOR).parse().unwrap());
    let response = soon(client.send_request(request)).await.unwrap().unwrap();
    assert_eq!(response.status(), StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
}

#[tokio::test]
async fn headers_max_limits_the_number_of_header_fields() {
    let bed = Bed::start(|options| options.headers_max = 3);
    let request = |fields: usize| {
        format!("GET /x HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{}\r\n", "a: b\r\n".repeat(fields))
    };
    assert!(bed.exchange(request(1)).await.starts_with("HTTP/1.1 200 "));
    assert!(bed.exchange(request(2)).await.starts_with("HTTP/1.1 431 "));

    // Over HTTP/2 the pseudo-header fields do not count.
    let mut client = bed.http2().await;
    for (fields, status) in
        [(3, StatusCode::OK), (4, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE), (3, StatusCode::OK)]
    {
        let mut request = get("/x");
        request.headers_mut().clear();
        for _ in 0..fields {
            request.headers_mut().append("a", "b".parse().unwrap());
        }
        let response = soon(client.send_request(request)).await.unwrap().unwrap();
        assert_eq!(response.status(), status, "{fields}");
    }
}

#[tokio::test]
async fn connections_over_connections_max_are_closed_immediately() {
    let bed = Bed::start(|options| options.connections_max = 2);
    let (mut first, second) = (bed.connect().await, bed.connect().await);
    bed.until("connections_accepted_total", 2).await;
    assert_eq!(read_to_end(&mut bed.connect().await).await, "");
    assert_eq!(bed.metric("edge_rejections_total{reason=\"connections_max\"}"), 1);

    first.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert_eq!(read_response(&mut first).await.1, "GET /x", "those within the bound are served");
    drop(second);
    bed.until("connections_ended_total{cause=\"finished\"}", 1).await;
    assert!(
        bed.exchange("GET /x HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.ends_with("GET /x")
    );
}

#[tokio::test]
async fn requests_over_concurrency_max_get_503_immediately() {
    let bed = Bed::start(|options| options.concurrency_max = 1);
    let mut first = bed.connect().await;
    first.write_all(b"GET /gate HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;

    let response = bed.exchange("GET /x HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    assert!(
        response.contains("application/problem+json") && response.contains(r#""reason":"overloaded""#),
        "{response}"
    );
    assert!(response.to_lowercase().contains("retry-after: "), "{response}");
    assert_eq!(bed.metric("edge_rejections_total{reason=\"overloaded\"}"), 1);

    bed.gate.send_replace(true);
    assert_eq!(read_response(&mut first).await.1, "through");
    assert!(
        bed.exchange("GET /x HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.ends_with("GET /x")
    );
}

#[tokio::test]
async fn stalled_request_body_gets_408() {
    let bed = Bed::start(|options| options.body_idle_timeout = SHORT);
    let response = bed.exchange("POST /read HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\nabc").await;
    assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    bed.until("body_stalls_total{body=\"request\"}", 1).await;
}

#[tokio::test]
async fn stalled_response_body_truncates_the_response() {
    let bed = Bed::start(|options| options.body_idle_timeout = SHORT);
    let response = bed.exchange("GET /stall HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200 ") && !response.ends_with("0\r\n\r\n"), "cut, not ended");
    bed.until("body_stalls_total{body=\"response\"}", 1).await;
    bed.until("connections_ended_total{cause=\"broken\"}", 1).await;
    assert_eq!(bed.metric("requests_in_flight"), 0);
}

#[tokio::test]
async fn response_with_a_failed_body_ends_without_the_last_chunk() {
    let bed = Bed::start(|_| {});
    let response = bed.exchange("GET /fail HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(!response.ends_with("0\r\n\r\n"), "cut, not ended");
    bed.until("connections_ended_total{cause=\"broken\"}", 1).await;
}

#[tokio::test]
async fn client_that_does_not_read_its_response_is_disconnected() {
    let bed = Bed::start(|options| options.body_idle_timeout = SHORT);
    let mut http1 = bed.connect().await;
    http1.write_all(b"GET /flood HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("connections_ended_total{cause=\"write_timeout\"}", 1).await;

    // An HTTP/2 client reads its socket all the time. Here only the window of one stream stays closed.
    let mut client = bed.http2().await;
    let unread = soon(client.send_request(get("/flood"))).await.unwrap().unwrap();
    bed.until("body_stalls_total{body=\"unread\"}", 1).await;
    let after = soon(client.send_request(get("/x"))).await.unwrap().unwrap();
    assert_eq!(text(after).await, "GET /x");
    drop((http1, unread));
    assert_eq!(bed.metric("requests_in_flight"), 0);
    assert_eq!(bed.metric("connections_ended_total{cause=\"write_timeout\"}"), 1);
}

/// A client that closes its sending side may still wait for the response or may have gone. Only the listener's owner
/// knows which.
#[tokio::test]
async fn abort_on_close_cancels_the_request_of_a_half_closed_client() {
    for abort_on_close in [false, true] {
        let bed = Bed::start(|options| options.abort_on_close = abort_on_close);
        let mut client = bed.connect().await;
        client.write_all(b"GET /gate HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        bed.until("requests_in_flight", 1).await;
        client.shutdown().await.unwrap();
        if abort_on_close {
            bed.until("requests_in_flight", 0).await;
            assert_eq!(read_to_end(&mut client).await, "");
        } else {
            bed.gate.send_replace(true);
            assert!(read_to_end(&mut client).await.ends_with("through"));
        }
    }
}

#[tokio::test]
async fn health_check_path_is_answered_on_the_data_port() {
    let bed = Bed::start(|options| {
        options.health_path = Some("/readyz".to_owned());
        options.concurrency_max = 1;
    });
    let mut busy = bed.connect().await;
    busy.write_all(b"GET /gate HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;
    for ask in [
        "GET /readyz HTTP/1.0\r\n\r\n",
        "OPTIONS /readyz HTTP/1.0\r\n\r\n",
        "GET /readyz?x=1 HTTP/1.1\r\nhost: 10.0.0.7\r\nconnection: close\r\n\r\n",
        "HEAD /readyz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
    ] {
        let response = bed.exchange(ask).await;
        assert!(response.starts_with("HTTP/1.") && response[8..].starts_with(" 200 "), "{ask}: {response}");
    }
    let response = soon(bed.http2().await.send_request(get("/readyz"))).await.unwrap().unwrap();
    assert_eq!((response.status(), text(response).await.as_str()), (StatusCode::OK, "ready\n"));
    assert_eq!(bed.metric("edge_rejections_total{reason=\"overloaded\"}"), 0, "a full worker is well");
    // All other paths reach the service.
    bed.gate.send_replace(true);
    read_response(&mut busy).await;
    assert!(
        bed.exchange("GET /readyz/x HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
            .await
            .ends_with("/readyz/x")
    );
}

#[tokio::test]
async fn panic_in_a_request_ends_only_its_connection_or_stream() {
    let bed = Bed::start(|_| {});
    assert_eq!(bed.exchange("GET /panic HTTP/1.1\r\nhost: x\r\n\r\n").await, "");
    bed.until("panics_total", 1).await;
    bed.until("connections_ended_total{cause=\"panicked\"}", 1).await;

    let mut client = bed.http2().await;
    soon(client.send_request(get("/panic"))).await.unwrap().unwrap_err();
    bed.until("panics_total", 2).await;
    let after = soon(client.send_request(get("/x"))).await.unwrap().unwrap();
    assert_eq!(text(after).await, "GET /x");
    assert_eq!(bed.metric("requests_in_flight"), 0);
    assert_eq!(*bed.edge.failure().borrow(), None);
}

/// Each stream that is opened and reset costs the client almost nothing and the server a request (CVE-2023-44487).
#[tokio::test]
async fn http2_rapid_reset_flood_ends_the_connection() {
    const GOAWAY: u8 = 7;
    const ENHANCE_YOUR_CALM: [u8; 4] = [0, 0, 0, 0xb];
    let bed = Bed::start(|_| {});
    let mut flood = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    flood.extend([0, 0, 0, 4, 0, 0, 0, 0, 0]);
    for stream in (1..2_001u32).step_by(2) {
        // HEADERS with END_STREAM and END_HEADERS: GET, http, `/`, authority `x`; then RST_STREAM with CANCEL.
        flood.extend(
            [0, 0, 6, 1, 5].into_iter().chain(stream.to_be_bytes()).chain([0x82, 0x86, 0x84, 0x41, 1, b'x']),
        );
        flood.extend([0, 0, 4, 3, 0].into_iter().chain(stream.to_be_bytes()).chain([0, 0, 0, 8]));
    }
    let mut client = bed.connect().await;
    let _ = client.write_all(&flood).await;
    let goaway = async {
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(head[1]) * 256 + usize::from(head[2])];
            client.read_exact(&mut payload).await.unwrap();
            if head[3] == GOAWAY && payload[4..8] == ENHANCE_YOUR_CALM {
                return;
            }
        }
    };
    soon(goaway).await.expect("a GOAWAY");
    read_to_end(&mut client).await;
    // The server lingers until the client closes its side.
    drop(client);
    bed.until("connections{phase=\"http2\"}", 0).await;
    bed.until("requests_in_flight", 0).await;
}
