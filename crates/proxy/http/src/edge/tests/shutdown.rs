//! Draining, and workers that die.

use super::*;

/// Shuts the listener down in the background.
fn shutdown(edge: Edge, drain: Duration) -> tokio::task::JoinHandle<DrainOutcome> {
    tokio::spawn(edge.shutdown(drain))
}

/// Waits until nobody listens on `addr`.
async fn until_refused(addr: SocketAddr) {
    ringway_testkit::wait::until("new connections are refused", async || {
        TcpStream::connect(addr).await.is_err()
    })
    .await;
}

#[tokio::test]
async fn drain_refuses_new_connections_and_finishes_requests() {
    let bed = Bed::start(|options| options.workers = 2);
    let addr = bed.addr();
    let mut slow = bed.connect().await;
    slow.write_all(b"GET /gate HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut idle = bed.connect().await;
    idle.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    read_response(&mut idle).await;
    let mut silent = bed.connect().await;
    let mut http2 = bed.http2().await;
    let slow2 = http2.send_request(get("/gate"));
    bed.until("requests_in_flight", 2).await;
    bed.until("connections_accepted_total", 4).await;

    let drained = shutdown(bed.edge, SOON * 2);
    until_refused(addr).await;
    assert_eq!(read_to_end(&mut idle).await, "", "an idle connection is closed");
    assert_eq!(read_to_end(&mut silent).await, "", "a connection without a byte is closed");
    soon(async {
        while http2.send_request(get("/x")).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("HTTP/2 gets a GOAWAY: no new streams");
    assert!(!drained.is_finished(), "requests are under way");

    bed.gate.send_replace(true);
    let (head, body) = read_response(&mut slow).await;
    assert_eq!(body, "through");
    assert!(head.to_lowercase().contains("connection: close"), "{head}");
    assert_eq!(text(soon(slow2).await.unwrap().unwrap()).await, "through");
    let drained = soon(drained).await.unwrap().unwrap();
    assert!(drained.finished >= 4 && drained.aborted == 0, "{drained:?}");
    assert_eq!(metric(&bed.metrics, "workers"), 0);
}

#[tokio::test]
async fn upcoming_shutdown_closes_connections_after_a_response_but_accepts_new_ones() {
    let bed = Bed::start(|_| {});
    let mut client = bed.connect().await;
    client.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert!(!read_response(&mut client).await.0.to_lowercase().contains("connection: close"));
    bed.edge.announce_stop();
    // Each request may still overtake the announcement.
    let closed = async {
        loop {
            client.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
            if read_response(&mut client).await.0.to_lowercase().contains("connection: close") {
                return read_to_end(&mut client).await;
            }
        }
    };
    assert_eq!(soon(closed).await.unwrap(), "");
    let response = bed.exchange("GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(response.ends_with("GET /x"), "new connections are accepted: {response}");
}

#[tokio::test]
async fn drain_aborts_requests_after_its_timeout() {
    let bed = Bed::start(|_| {});
    let mut stuck = bed.connect().await;
    stuck.write_all(b"GET /never HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;
    let drained = soon(bed.edge.shutdown(Duration::from_millis(50))).await.unwrap();
    assert_eq!(drained, DrainOutcome { finished: 0, aborted: 1 });
    assert_eq!(read_to_end(&mut stuck).await, "");
    assert_eq!(metric(&bed.metrics, "connections_ended_total{cause=\"drain_expired\"}"), 1);
    assert_eq!(metric(&bed.metrics, "requests_in_flight"), 0);
}

#[tokio::test]
async fn drain_waits_for_responses_delayed_by_task_yields() {
    const REQUESTS: u64 = 8;
    let bed = Bed::start(|_| {});
    let mut clients = Vec::new();
    for _ in 0..REQUESTS {
        let mut client = bed.connect().await;
        client.write_all(b"GET /gate HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        clients.push(client);
    }
    bed.until("requests_in_flight", REQUESTS).await;
    let drained = shutdown(bed.edge, SOON);
    bed.gate.send_replace(true);
    for client in &mut clients {
        let response = read_to_end(client).await;
        assert!(response.ends_with("through"), "{response}");
    }
    assert_eq!(
        soon(drained).await.unwrap().unwrap(),
        DrainOutcome { finished: REQUESTS as usize, aborted: 0 }
    );
}

#[tokio::test]
async fn drain_answers_requests_sent_just_before_the_shutdown() {
    let bed = Bed::start(|_| {});
    let addr = bed.addr();
    let mut queued = Vec::new();
    for _ in 0..8 {
        let mut stream = bed.connect().await;
        stream.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        queued.push(stream);
    }
    let drained = shutdown(bed.edge, SOON);
    for stream in &mut queued {
        let response = read_to_end(stream).await;
        assert!(response.ends_with("GET /x"), "{response}");
    }
    assert_eq!(soon(drained).await.unwrap().unwrap().aborted, 0);
    until_refused(addr).await;
}

#[tokio::test]
async fn drain_answers_the_next_request_of_a_busy_client_and_tells_it_to_close() {
    const REQUEST: &[u8] = b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n";
    // A machine that stalls makes the client look idle, so one answer in several tries is enough.
    for _ in 0..20 {
        let bed = Bed::start(|_| {});
        let (mut busy, mut silent) = (bed.connect().await, bed.connect().await);
        busy.write_all(REQUEST).await.unwrap();
        read_response(&mut busy).await;
        bed.until("connections_accepted_total", 2).await;
        let _drained = shutdown(bed.edge, SOON);
        assert_eq!(read_to_end(&mut silent).await, "");
        let _ = busy.write_all(REQUEST).await;
        let response = read_to_end(&mut busy).await.to_lowercase();
        if response.ends_with("get /x") {
            return assert!(response.contains("connection: close"), "{response}");
        }
    }
    panic!("the connection was closed each time");
}

#[tokio::test]
async fn dropped_listener_stops_immediately() {
    let bed = Bed::start(|_| {});
    let addr = bed.addr();
    let mut stuck = bed.connect().await;
    stuck.write_all(b"GET /never HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;
    drop(bed.edge);
    assert_eq!(read_to_end(&mut stuck).await, "");
    until_refused(addr).await;
}

#[tokio::test]
async fn listener_start_fails_if_a_worker_panics() {
    let metrics = TestMetrics::default();
    let options = EdgeOptions { workers: 2, ..EdgeOptions::default() };
    let make = |worker: WorkerId| -> Puppet {
        assert_eq!(worker, WorkerId(0), "asked to");
        Puppet::new(worker)
    };
    let error = Edge::start(options, &metrics, make).unwrap_err();
    assert_eq!(error.to_string(), "cannot start worker 1 of the data listener: it died at its start");
    assert_eq!(metric(&metrics, "workers"), 0, "the others are stopped");
}

#[tokio::test]
async fn drain_answers_connections_still_in_the_accept_queue() {
    // The worker is blocked by a request while clients queue and the drain begins. So it accepts the clients only
    // afterwards.
    let bed = Bed::start(|_| {});
    let mut blocker = bed.connect().await;
    blocker.write_all(b"GET /block HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;
    let mut queued = Vec::new();
    for _ in 0..4 {
        let mut stream = bed.connect().await;
        stream.write_all(b"GET /x HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        queued.push(stream);
    }
    let drained = shutdown(bed.edge, SOON);
    tokio::task::yield_now().await;
    bed.unblock.send(()).unwrap();
    for stream in &mut queued {
        let response = read_to_end(stream).await;
        assert!(response.ends_with("GET /x"), "{response}");
    }
    assert_eq!(soon(drained).await.unwrap().unwrap().aborted, 0);
}

#[tokio::test]
async fn drain_does_not_wait_forever_for_a_blocked_worker() {
    let bed = Bed::start(|_| {});
    let mut blocker = bed.connect().await;
    blocker.write_all(b"GET /block HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    bed.until("requests_in_flight", 1).await;
    // Skips the time that the worker has to stop. The worker itself runs on another clock.
    tokio::time::pause();
    let drained = soon(bed.edge.shutdown(Duration::ZERO)).await.expect("it does not wait for the worker");
    tokio::time::resume();
    assert_eq!(drained, DrainOutcome::default());
    bed.unblock.send(()).unwrap();
    until(&bed.metrics, "workers", 0).await;
}
