//! HTTP/2 between its frames and the service.

use std::future::poll_fn;

use h2::client::SendRequest;
use tokio::net::TcpSocket;
use tokio::time::Instant;

use super::*;
use crate::edge::request::LEFTOVER_TIME;

fn bed() -> Bed {
    Bed::start(|_| {})
}

/// A client that also reports trailers and resets.
async fn client(bed: &Bed) -> SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(bed.connect().await).await.unwrap();
    tokio::spawn(connection);
    client.ready().await.unwrap()
}

fn request(method: &str, path: &str) -> Request<()> {
    Request::builder().method(method).uri(format!("http://x{path}")).body(()).unwrap()
}

#[tokio::test]
async fn http2_response_has_one_date_and_no_connection_specific_fields() {
    let bed = bed();
    let mut client = client(&bed).await;
    for (method, path, fields, body) in [
        ("GET", "/a", &[("content-length", "6")][..], "GET /a"),
        ("HEAD", "/a", &[("content-length", "7")], ""),
        ("GET", "/dated", &[("date", "then"), ("content-length", "5")], "12345"),
        // For the next two paths the service sets connection-specific fields of HTTP/1.1. The edge must omit them,
        // because HTTP/2 forbids them.
        ("GET", "/last", &[("content-length", "5")], "12345"),
        ("GET", "/framed", &[("content-length", "5")], "12345"),
        // An empty body has the length 0. A response that never has a body has no length. For a response to `HEAD`,
        // the length is unknown.
        ("GET", "/status?200", &[("content-length", "0")], ""),
        ("HEAD", "/status?200", &[], ""),
        ("GET", "/status?204", &[], ""),
        ("GET", "/status?304", &[], ""),
    ] {
        let (response, _) = client.send_request(request(method, path), true).unwrap();
        let response = soon(response).await.unwrap().unwrap();
        for (name, value) in fields {
            let values: Vec<_> = response.headers().get_all(*name).iter().collect();
            assert_eq!(values, [value], "{name} of {method} {path}");
        }
        assert_eq!(response.headers().get_all("date").iter().count(), 1, "{path}");
        assert_eq!(response.headers().len(), 1 + fields.iter().filter(|(name, _)| *name != "date").count());
        let mut stream = response.into_body();
        let mut bytes = Vec::new();
        while let Some(data) = soon(stream.data()).await.unwrap() {
            bytes.extend_from_slice(&data.unwrap());
        }
        assert_eq!(String::from_utf8(bytes).unwrap(), body, "{method} {path}");
    }
    assert_eq!(bed.metric("requests_in_flight"), 0);
}

/// The echoed body is three times as large as the connection's receive window, and is still arriving when the
/// response begins. The second response has trailers.
#[tokio::test]
async fn http2_bodies_and_trailers_are_transferred_unchanged() {
    let bed = bed();
    let mut client = client(&bed).await;
    let sent: Vec<u8> = (0..3 << 20).map(|at: u32| (at % 251) as u8).collect();
    let (response, mut upload) = client.send_request(request("POST", "/echo"), false).unwrap();
    let (head, tail) = sent.split_at(100_000);
    upload.send_data(Bytes::copy_from_slice(head), false).unwrap();
    let mut stream = soon(response).await.unwrap().unwrap().into_body();
    upload.send_data(Bytes::copy_from_slice(tail), true).unwrap();
    let mut received = Vec::new();
    while let Some(data) = soon(stream.data()).await.unwrap() {
        let data = data.unwrap();
        stream.flow_control().release_capacity(data.len()).unwrap();
        received.extend_from_slice(&data);
    }
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());

    let (response, _) = client.send_request(request("GET", "/pieces"), true).unwrap();
    let mut stream = soon(response).await.unwrap().unwrap().into_body();
    let mut bytes = 0;
    while let Some(data) = soon(stream.data()).await.unwrap() {
        bytes += data.unwrap().len();
    }
    assert_eq!(bytes, 32 << 10);
    assert_eq!(soon(stream.trailers()).await.unwrap().unwrap().unwrap()["x-sum"], "7");
}

#[tokio::test]
async fn http2_stream_reset_cancels_only_its_own_request() {
    let bed = Bed::start(|options| options.body_idle_timeout = SOON * 60);
    let mut client = client(&bed).await;
    let (waiting, _) = client.send_request(request("GET", "/gate"), true).unwrap();
    let (response, mut given_up) = client.send_request(request("GET", "/never"), false).unwrap();
    // One response waits for the client to read, the other for the service.
    let (flood, _) = client.send_request(request("GET", "/flood"), true).unwrap();
    let (stall, _) = client.send_request(request("GET", "/stall"), true).unwrap();
    let (flood, stall) = soon(async { (flood.await.unwrap(), stall.await.unwrap()) }).await.unwrap();
    bed.until("requests_in_flight", 4).await;
    given_up.send_reset(h2::Reason::CANCEL);
    bed.until("requests_in_flight", 3).await;
    drop((response, flood));
    bed.until("requests_in_flight", 2).await;
    drop(stall);
    bed.until("requests_in_flight", 1).await;
    bed.gate.send_replace(true);
    assert_eq!(soon(waiting).await.unwrap().unwrap().status(), StatusCode::OK);
}

#[tokio::test]
async fn failed_or_stalled_http2_response_body_resets_its_stream() {
    let bed = Bed::start(|options| options.body_idle_timeout = Duration::from_millis(50));
    let mut client = client(&bed).await;
    for path in ["/fail", "/stall"] {
        let (response, _) = client.send_request(request("GET", path), true).unwrap();
        let read = async {
            let mut stream = response.await?.into_body();
            while let Some(data) = stream.data().await {
                data?;
            }
            Ok(())
        };
        let error: h2::Error = soon(read).await.unwrap().unwrap_err();
        assert_eq!(error.reason(), Some(h2::Reason::INTERNAL_ERROR), "{path}");
    }
    assert_eq!(bed.metric("body_stalls_total{body=\"response\"}"), 1);
    let (response, upload) = client.send_request(request("POST", "/read"), false).unwrap();
    assert_eq!(soon(response).await.unwrap().unwrap().status(), StatusCode::REQUEST_TIMEOUT);
    drop(upload);
    assert_eq!(bed.metric("body_stalls_total{body=\"request\"}"), 1);
}

/// A client that continues its upload after the response gets a reset after a while.
#[tokio::test]
async fn http2_upload_that_continues_after_the_response_is_reset_after_a_timeout() {
    let bed = bed();
    let mut client = client(&bed).await;
    let (response, mut upload) = client.send_request(request("POST", "/x"), false).unwrap();
    let response = soon(response).await.unwrap().unwrap();
    let answered = Instant::now();
    assert_eq!(response.status(), StatusCode::OK);
    let reason = soon(poll_fn(|cx| upload.poll_reset(cx))).await.unwrap().unwrap();
    assert_eq!(reason, h2::Reason::NO_ERROR);
    assert!(answered.elapsed() >= LEFTOVER_TIME / 2, "its answer was to be read first");
}

/// Three endless responses share one connection. The client receives about as much of each.
#[tokio::test]
async fn concurrent_http2_responses_share_the_connection_fairly() {
    let bed = bed();
    let mut client = client(&bed).await;
    let mut streams = Vec::new();
    for _ in 0..3 {
        let (response, _) = client.send_request(request("GET", "/flood"), true).unwrap();
        streams.push(soon(response).await.unwrap().unwrap().into_body());
    }
    let mut received = [0; 3];
    while received.iter().sum::<usize>() < 8 << 20 {
        for (stream, got) in streams.iter_mut().zip(&mut received) {
            // Reads only the data that has already arrived.
            while let Some(Some(data)) = futures_util::FutureExt::now_or_never(stream.data()) {
                let data = data.unwrap();
                stream.flow_control().release_capacity(data.len()).unwrap();
                *got += data.len();
            }
        }
        tokio::task::yield_now().await;
    }
    let (least, most) = (received.iter().min().unwrap(), received.iter().max().unwrap());
    assert!(least * 2 > *most, "{received:?}");
}

/// The connection is asked to end while a slow client still reads. The client gets the whole response.
#[tokio::test]
async fn http2_drain_sends_the_last_response_completely() {
    const BYTES: usize = 3 << 20;
    let bed = bed();
    // Most of the response is still on the server's side when its last part is written.
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(8 << 10).unwrap();
    let (mut client, connection) = h2::client::Builder::new()
        .initial_window_size(BYTES as u32 / 4)
        .initial_connection_window_size(BYTES as u32 / 4)
        .handshake::<_, Bytes>(socket.connect(bed.addr()).await.unwrap())
        .await
        .unwrap();
    let connection = tokio::spawn(connection);
    let (response, mut upload) = client.send_request(request("POST", "/echo"), false).unwrap();
    upload.send_data(Bytes::from(vec![b'x'; BYTES]), true).unwrap();
    let mut stream = soon(response).await.unwrap().unwrap().into_body();
    let drained = tokio::spawn(bed.edge.shutdown(SOON));
    let mut read = 0;
    while let Some(data) = soon(stream.data()).await.unwrap() {
        let length = data.unwrap().len();
        read += length;
        // Tells the server that the window has grown, even when the server has nothing more to send.
        stream.flow_control().release_capacity(length).unwrap();
        tokio::time::sleep(Duration::from_micros(100)).await;
    }
    assert_eq!(read, BYTES);
    drop((client, stream));
    assert_eq!(soon(drained).await.unwrap().unwrap(), DrainOutcome { finished: 1, aborted: 0 });
    connection.abort();
}
