//! Requests and connections that wait for a worker without CPU time. A request for `/block` takes that time away.

use std::iter::repeat_n;
use std::task::Waker;

use super::*;
use crate::http1::output_buffer::OutputBuffer;
use crate::http2::frame::{FrameHeader, HEAD_BYTES, PREFACE, kind};
use crate::http2::hpack;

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

/// What a client of HTTP/2 has received, and how its connection has ended.
#[derive(Debug, Default)]
struct Received {
    stream_limits: Vec<u32>,
    responses: usize,
    resets: usize,
    end: Option<ConnectionEnd>,
}

impl Received {
    fn of(mut bytes: &[u8]) -> Self {
        let mut received = Self::default();
        while let Some(head) = bytes.first_chunk().map(FrameHeader::read) {
            let (payload, rest) = bytes[HEAD_BYTES..].split_at(head.length);
            match (head.kind, payload) {
                (kind::SETTINGS, &[0, 3, a, b, c, d, ..]) => {
                    received.stream_limits.push(u32::from_be_bytes([a, b, c, d]));
                }
                (kind::HEADERS, _) => received.responses += 1,
                (kind::RST_STREAM | kind::GOAWAY, _) => received.resets += 1,
                _ => {}
            }
            bytes = rest;
        }
        received
    }
}

const STREAMS_MAX: u32 = 10_000;
const LONG_CALLS: u32 = 30;
const SHORT_CALLS: usize = 3_000;

/// What a client does after its flood.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Silence,
    /// It cancels its long calls and sends GOAWAY, but keeps its socket open.
    Goaway,
}

/// A client opens long calls, and floods a worker that gets a turn every 100 ms. It ignores all limits.
async fn flood_of_streams(concurrency_max: usize, calls_per_turn: usize, ending: Ending) -> Received {
    let (mut client, server) = tokio::io::duplex(1 << 22);
    let service = Rc::new(Puppet::new(WorkerId(0)));
    let gate = gate(Rc::clone(&service), concurrency_max);
    let handle = WorkerHandle { id: WorkerId(0), tasks: Tasks::new(|_| {}), drain: Rc::default() };
    let options = Arc::new(EdgeOptions { streams_max: STREAMS_MAX, ..EdgeOptions::default() });
    let worker = Rc::new(ConnectionContext::new(options, Arc::default(), &handle, service));
    let info = ConnectionInfo { http2: true, ..ConnectionInfo::without_network() };
    let serve = serve_opened(AlwaysReadable(server), &[], info, worker, gate, handle.drain.watch());
    let (ended, mut end) = tokio::sync::oneshot::channel();
    handle.tasks.spawn(async move { _ = ended.send(serve.await) });

    let mut out = OutputBuffer::none();
    out.ensure();
    out.put(PREFACE);
    out.put_settings(&[], 1 << 30);
    let paths = repeat_n("/never", LONG_CALLS as usize).chain(repeat_n("/x", SHORT_CALLS));
    let mut calls = paths.zip((1..).step_by(2));
    let mut turns = handle.tasks.run();
    // The silence ends before the timer of the first ping would wake the connection.
    let turn_count = if ending == Ending::Silence { 100 } else { 400 };
    for turn in 0..turn_count {
        for (path, id) in calls.by_ref().take(calls_per_turn) {
            let mut block = OutputBuffer::none();
            for (name, value) in
                [(":method", "GET"), (":scheme", "http"), (":path", path), (":authority", "h")]
            {
                hpack::put_field(&mut block, name.as_bytes(), value.as_bytes());
            }
            out.put_block(id, &block, true, id == 1);
        }
        if ending == Ending::Goaway && turn == 25 {
            for call in 0..LONG_CALLS {
                out.put_frame(kind::RST_STREAM, 0, 2 * call + 1, &[0; 4]);
            }
            out.put_frame(kind::GOAWAY, 0, 0, &[0; 8]);
        }
        if !out.is_empty() {
            client.write_all(&std::mem::replace(&mut out, OutputBuffer::none())).await.unwrap();
        }
        let _ = Pin::new(&mut turns).poll(&mut Context::from_waker(Waker::noop()));
        sleep(Duration::from_millis(100)).await;
    }
    let mut bytes = Vec::new();
    let _ = tokio::time::timeout(SHORT, client.read_to_end(&mut bytes)).await;
    Received { end: end.try_recv().ok(), ..Received::of(&bytes) }
}

#[tokio::test(start_paused = true)]
async fn flood_lowers_the_stream_limit_and_a_silent_client_gets_it_back() {
    let Received { stream_limits, responses, resets, .. } = flood_of_streams(600, 150, Ending::Silence).await;
    assert!(stream_limits[1] < 300, "the waiting streams must not count: {stream_limits:?}");
    assert!(stream_limits.iter().all(|limit| *limit > LONG_CALLS), "{stream_limits:?}");
    assert_eq!(stream_limits.last(), Some(&STREAMS_MAX));
    assert_eq!((responses, resets), (SHORT_CALLS, 0));
}

#[tokio::test(start_paused = true)]
async fn burst_of_streams_keeps_the_stream_limit() {
    let Received { stream_limits, responses, .. } =
        flood_of_streams(usize::MAX, usize::MAX, Ending::Silence).await;
    assert_eq!((stream_limits, responses), (vec![STREAMS_MAX], SHORT_CALLS));
}

#[tokio::test(start_paused = true)]
async fn connection_that_lingers_with_a_lowered_stream_limit_ends_in_order() {
    let Received { responses, end, .. } = flood_of_streams(600, 150, Ending::Goaway).await;
    assert_eq!((responses, end), (SHORT_CALLS, Some(ConnectionEnd::Finished)));
}
