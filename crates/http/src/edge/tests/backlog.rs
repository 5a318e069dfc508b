//! Requests and connections that wait for a worker without CPU time. A request for `/block` takes that time away.

use super::*;

const BLOCK: &[u8] = b"GET /block HTTP/1.1\r\nhost: x\r\n\r\n";
const GET: &[u8] = b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n";

async fn connections(bed: &Bed, count: usize) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..count {
        streams.push(bed.connect().await);
    }
    streams
}

/// Keeps the worker from running until `Bed::unblock`.
async fn block(bed: &Bed) -> TcpStream {
    let mut stream = bed.connect().await;
    stream.write_all(BLOCK).await.unwrap();
    bed.until("requests_in_flight", 1).await;
    stream
}

#[tokio::test]
async fn backlog_is_served_except_for_the_clients_that_have_left() {
    let bed = Bed::start(|_| {});
    let mut streams = connections(&bed, 400).await;
    bed.until("connections_accepted_total", 400).await;
    let _first = block(&bed).await;
    for (at, stream) in streams.iter_mut().enumerate() {
        stream.write_all(if at == 150 { BLOCK } else { GET }).await.unwrap();
    }
    bed.unblock.send(()).unwrap();
    // This request has waited, so the worker has read all others. It then blocks again, two rounds before the last ones.
    read_response(&mut streams.remove(70)).await;
    streams.truncate(streams.len() - 50);
    sleep(ringway_net::upstream::LOSS_DELAY).await;
    bed.unblock.send(()).unwrap();
    for stream in &mut streams {
        let (head, _) = read_response(stream).await;
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    }
    bed.until("backlog_departures_total", 50).await;
    bed.until("requests_in_flight", 0).await;
}

#[tokio::test]
async fn streams_beyond_a_round_are_served() {
    let bed = Bed::start(|_| {});
    let client = bed.http2().await;
    let send = |_| {
        let request = Request::get("http://x/x").body(Outgoing::default()).unwrap();
        client.clone().send_request(request)
    };
    let _first = block(&bed).await;
    let responses: Vec<_> = (0..90).map(send).map(tokio::spawn).collect();
    sleep(SHORT).await;
    bed.unblock.send(()).unwrap();
    for response in responses {
        assert_eq!(soon(response).await.unwrap().unwrap().unwrap().status(), 200);
    }
}

#[tokio::test]
async fn connection_whose_client_has_left_during_a_long_wait_in_the_kernel_is_not_served() {
    let bed = Bed::start(|_| {});
    let _first = block(&bed).await;
    let mut staying = connections(&bed, 48).await;
    staying[8].write_all(BLOCK).await.unwrap();
    for mut leaving in connections(&bed, 20).await {
        leaving.write_all(GET).await.unwrap();
    }
    bed.unblock.send(()).unwrap();
    let has_second_round = async || bed.metric("connections_accepted_total") > 9;
    ringway_testkit::wait::until("a second round has accepted connections", has_second_round).await;
    sleep(Duration::from_secs(1)).await;
    bed.unblock.send(()).unwrap();
    bed.until("backlog_departures_total", 20).await;
    staying[47].write_all(GET).await.unwrap();
    assert_eq!(read_response(&mut staying[47]).await.1, "GET /x");
}
