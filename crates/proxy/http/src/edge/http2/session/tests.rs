//! Tests of the session's reaction to valid and invalid frames.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http_body::Frame;
use proptest::prelude::*;

use super::*;
use crate::body::client::RequestEnded;
use crate::edge::http1::request::TOO_LARGE;
use crate::http2::frame::{HEAD_BYTES, PAYLOAD_BYTES_MAX};

const LIMITS: Http2Limits = Http2Limits {
    streams_max: 3,
    head: HeadBounds { bytes_max: 1 << 10, fields_max: 10 },
    websockets: true,
    isolates_streams: false,
};

/// Encodes a frame.
fn frame(kind: u8, flags: u8, stream: StreamId, payload: &[u8]) -> Vec<u8> {
    [&FrameHeader { length: payload.len(), kind, flags, stream }.bytes(), payload].concat()
}

/// Encodes the field block of a request with this method.
fn request(method: &str, fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = OutputBuffer::none();
    let pseudo_headers = [(":method", method), (":scheme", "http"), (":path", "/"), (":authority", "h")];
    for (name, value) in pseudo_headers.iter().chain(fields) {
        hpack::put_field(&mut block, name.as_bytes(), value.as_bytes());
    }
    block.to_vec()
}

/// HEADERS of a request without a body.
fn get(stream: StreamId) -> Vec<u8> {
    frame(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, stream, &request("GET", &[]))
}

/// HEADERS of a request whose body follows.
fn put(stream: StreamId, fields: &[(&str, &str)]) -> Vec<u8> {
    frame(kind::HEADERS, flag::END_HEADERS, stream, &request("PUT", fields))
}

fn data(stream: StreamId, bytes: usize, ends_stream: bool) -> Vec<u8> {
    frame(kind::DATA, u8::from(ends_stream), stream, &vec![b'x'; bytes])
}

struct Talk {
    session: Http2Session,
    input: PooledBuffer,
}

impl Talk {
    /// A connection before the client's first byte.
    fn new(limits: Http2Limits) -> Self {
        Self { session: Http2Session::new(limits), input: PooledBuffer::none() }
    }

    /// A connection after the prefaces of both sides. The server's preface is already taken off.
    fn after_prefaces() -> Self {
        let mut talk = Self::new(LIMITS);
        assert!(talk.say(&[PREFACE, &frame(kind::SETTINGS, 0, 0, &[])[..]].concat()).unwrap().is_empty());
        talk.sent_frames();
        talk
    }

    /// Passes bytes from the client to the session.
    fn say(&mut self, bytes: &[u8]) -> Result<Vec<RequestEvent>, ConnectionFault> {
        self.input.ensure(bytes.len());
        self.input.extend_from_slice(bytes);
        let mut events = Vec::new();
        while let Some(event) = self.session.next_event(&mut self.input, &InspectedHeaders::ALL)? {
            events.push(event);
        }
        Ok(events)
    }

    /// Takes the frames that were sent to the client: kind, flags, stream and payload.
    fn sent_frames(&mut self) -> Vec<(u8, u8, StreamId, Vec<u8>)> {
        let mut frames = Vec::new();
        while let Some(head) = self.session.out.first_chunk().map(FrameHeader::read) {
            let payload = self.session.out[HEAD_BYTES..HEAD_BYTES + head.length].to_vec();
            self.session.out.advance(HEAD_BYTES + head.length);
            frames.push((head.kind, head.flags, head.stream, payload));
        }
        frames
    }

    fn read(&mut self, stream: StreamId) -> Poll<Option<Result<Frame<Bytes>, RequestEnded>>> {
        self.session.poll_upload(stream, &Context::from_waker(Waker::noop()))
    }
}

fn reset(stream: StreamId, code: Http2ErrorCode) -> (u8, u8, StreamId, Vec<u8>) {
    (kind::RST_STREAM, 0, stream, (code as u32).to_be_bytes().to_vec())
}

fn window_update(stream: StreamId, bytes: u32) -> (u8, u8, StreamId, Vec<u8>) {
    (kind::WINDOW_UPDATE, 0, stream, bytes.to_be_bytes().to_vec())
}

#[test]
fn http2_preface_is_accepted_at_every_split_of_its_bytes() {
    let hello = [PREFACE, &frame(kind::SETTINGS, 0, 0, &[0, 3, 0, 0, 0, 1])[..], &get(1)].concat();
    for split in 1..hello.len() {
        let mut talk = Talk::new(LIMITS);
        let mut events = talk.say(&hello[..split]).unwrap();
        events.extend(talk.say(&hello[split..]).unwrap());
        assert!(matches!(events[..], [RequestEvent::Request(1, _)]), "{split}");
        let frames = talk.sent_frames();
        let settings =
            [[0, 3, 0, 0, 0, 3], [0, 4, 0, 4, 0, 0], [0, 6, 0, 0, 4, 0], [0, 8, 0, 0, 0, 1]].concat();
        let increment = CONNECTION_WINDOW_BYTES - WINDOW_BYTES;
        let acknowledged = (kind::SETTINGS, flag::ACK, 0, Vec::new());
        assert_eq!(frames, [(kind::SETTINGS, 0, 0, settings), window_update(0, increment), acknowledged]);
    }
    for (bytes, why) in [
        (&b"PRI * HTTP/2.1"[..], "another protocol"),
        (&[PREFACE, &get(1)[..]].concat(), "a request before the settings"),
        (&[PREFACE, &frame(kind::SETTINGS, flag::ACK, 0, &[])[..]].concat(), "the answer to settings first"),
    ] {
        assert_eq!(Talk::new(LIMITS).say(bytes).unwrap_err().code, Http2ErrorCode::Protocol, "{why}");
    }
}

/// Errors that end the connection (RFC 9113 §4 to §6).
#[test]
fn http2_connection_errors_end_the_connection_with_goaway() {
    let block = request("GET", &[]);
    let setting =
        |id: u8, value: u32| frame(kind::SETTINGS, 0, 0, &[&[0, id][..], &value.to_be_bytes()].concat());
    for (why, bytes, code) in [
        ("a frame over the bound", vec![0, 0x40, 1, 0, 0, 0, 0, 0, 1], Http2ErrorCode::FrameSize),
        ("DATA of the connection", data(0, 1, true), Http2ErrorCode::Protocol),
        ("DATA on an idle stream", data(1, 1, true), Http2ErrorCode::Protocol),
        ("a request of the connection", frame(kind::HEADERS, 5, 0, &block), Http2ErrorCode::Protocol),
        ("a request on a server's stream", frame(kind::HEADERS, 5, 2, &block), Http2ErrorCode::Protocol),
        (
            "padding over the payload",
            frame(kind::HEADERS, 5 | flag::PADDED, 1, &[9, 0x82]),
            Http2ErrorCode::Protocol,
        ),
        ("no padding's length", frame(kind::HEADERS, 5 | flag::PADDED, 1, &[]), Http2ErrorCode::Protocol),
        ("half a priority", frame(kind::HEADERS, 5 | flag::PRIORITY, 1, &[0, 0]), Http2ErrorCode::FrameSize),
        (
            "a field that is not in the table",
            frame(kind::HEADERS, 5, 1, &[0xff, 0]),
            Http2ErrorCode::Compression,
        ),
        ("a closed stream used again", [get(3), get(1)].concat(), Http2ErrorCode::StreamClosed),
        ("PRIORITY of the connection", frame(kind::PRIORITY, 0, 0, &[0; 5]), Http2ErrorCode::Protocol),
        ("a short PRIORITY", frame(kind::PRIORITY, 0, 1, &[0; 4]), Http2ErrorCode::FrameSize),
        ("a reset of the connection", frame(kind::RST_STREAM, 0, 0, &[0; 4]), Http2ErrorCode::Protocol),
        ("a reset of an idle stream", frame(kind::RST_STREAM, 0, 1, &[0; 4]), Http2ErrorCode::Protocol),
        (
            "a short reset",
            [get(1), frame(kind::RST_STREAM, 0, 1, &[0; 3])].concat(),
            Http2ErrorCode::FrameSize,
        ),
        ("settings of a stream", frame(kind::SETTINGS, 0, 1, &[]), Http2ErrorCode::Protocol),
        ("half a setting", frame(kind::SETTINGS, 0, 0, &[0; 3]), Http2ErrorCode::FrameSize),
        (
            "settings that answer settings",
            frame(kind::SETTINGS, flag::ACK, 0, &[0; 6]),
            Http2ErrorCode::FrameSize,
        ),
        ("ENABLE_PUSH 2", setting(2, 2), Http2ErrorCode::Protocol),
        ("a window over the bound", setting(4, 1 << 31), Http2ErrorCode::FlowControl),
        ("small frames only", setting(5, 16_383), Http2ErrorCode::Protocol),
        ("too large frames", setting(5, 1 << 24), Http2ErrorCode::Protocol),
        ("a push", frame(kind::PUSH_PROMISE, 4, 1, &[0; 4]), Http2ErrorCode::Protocol),
        ("a PING on a stream", frame(kind::PING, 0, 1, &[0; 8]), Http2ErrorCode::Protocol),
        ("a short PING", frame(kind::PING, 0, 0, &[0; 7]), Http2ErrorCode::FrameSize),
        ("GOAWAY on a stream", frame(kind::GOAWAY, 0, 1, &[0; 8]), Http2ErrorCode::Protocol),
        ("a short GOAWAY", frame(kind::GOAWAY, 0, 0, &[0; 7]), Http2ErrorCode::FrameSize),
        (
            "a window that grows by nothing",
            frame(kind::WINDOW_UPDATE, 0, 0, &[0; 4]),
            Http2ErrorCode::Protocol,
        ),
        (
            "a window that grows too far",
            frame(kind::WINDOW_UPDATE, 0, 0, &[0x7f, 255, 255, 255]),
            Http2ErrorCode::FlowControl,
        ),
        ("a short WINDOW_UPDATE", frame(kind::WINDOW_UPDATE, 0, 0, &[0; 3]), Http2ErrorCode::FrameSize),
        (
            "a window of an idle stream",
            frame(kind::WINDOW_UPDATE, 0, 1, &[0, 0, 0, 1]),
            Http2ErrorCode::Protocol,
        ),
        ("CONTINUATION of nothing", frame(kind::CONTINUATION, 4, 1, &block), Http2ErrorCode::Protocol),
        (
            "a field block that breaks off",
            [frame(kind::HEADERS, 0, 1, &block), get(3)].concat(),
            Http2ErrorCode::Protocol,
        ),
        (
            "one that another stream continues",
            [frame(kind::HEADERS, 0, 1, &block), frame(kind::CONTINUATION, 4, 3, &[])].concat(),
            Http2ErrorCode::Protocol,
        ),
        (
            "a field block without an end",
            [frame(kind::HEADERS, 0, 1, &[]), frame(kind::CONTINUATION, 0, 1, &[]).repeat(65)].concat(),
            Http2ErrorCode::EnhanceYourCalm,
        ),
        (
            "a field block over the bound",
            [frame(kind::HEADERS, 0, 1, &[0; 600]), frame(kind::CONTINUATION, 0, 1, &[0; 600])].concat(),
            Http2ErrorCode::EnhanceYourCalm,
        ),
        (
            "DATA without data",
            [put(1, &[]), data(1, 0, false).repeat(257)].concat(),
            Http2ErrorCode::EnhanceYourCalm,
        ),
    ] {
        let mut talk = Talk::after_prefaces();
        let fault = talk.say(&bytes).expect_err(why);
        assert_eq!(fault.code, code, "{why}: {fault}");
        talk.session.fail(fault);
        let frames = talk.sent_frames();
        assert_eq!(
            frames.last().map(|(kind, _, _, payload)| (*kind, payload[7])),
            Some((kind::GOAWAY, code as u8))
        );
        assert!(talk.session.streams.is_empty(), "{why}");
    }
}

#[test]
fn unknown_http2_frames_and_settings_are_ignored() {
    let mut talk = Talk::after_prefaces();
    let nothing = [
        frame(0xfa, 0xff, 7, b"whatever"),
        frame(kind::PRIORITY, 0, 9, &[0; 5]),
        frame(kind::SETTINGS, 0, 0, &[0, 0xfa, 1, 2, 3, 4]),
        frame(kind::PING, flag::ACK, 0, &[7; 8]),
    ];
    assert!(talk.say(&nothing.concat()).unwrap().is_empty());
    assert_eq!(talk.sent_frames(), [(kind::SETTINGS, flag::ACK, 0, Vec::new())]);
    talk.say(&frame(kind::PING, 0, 0, b"12345678")).unwrap();
    assert_eq!(talk.sent_frames(), [(kind::PING, flag::ACK, 0, b"12345678".to_vec())]);
}

/// Errors that end only one stream.
#[test]
fn http2_stream_errors_reset_only_their_stream() {
    let sized = || put(1, &[("content-length", "5")]);
    let update = |bytes: u32| frame(kind::WINDOW_UPDATE, 0, 1, &bytes.to_be_bytes());
    for (why, bytes, code) in [
        ("DATA behind a request's end", [get(1), data(1, 1, true)].concat(), Http2ErrorCode::StreamClosed),
        ("a body that is too long", [sized(), data(1, 6, false)].concat(), Http2ErrorCode::Protocol),
        ("and one that is too short", [sized(), data(1, 4, true)].concat(), Http2ErrorCode::Protocol),
        ("trailers that come too soon", [sized(), get(1)].concat(), Http2ErrorCode::Protocol),
        ("trailers that end nothing", [put(1, &[]), put(1, &[])].concat(), Http2ErrorCode::Protocol),
        ("trailers that begin a request", [put(1, &[]), get(1)].concat(), Http2ErrorCode::Protocol),
        ("trailers behind the end", [get(1), get(1)].concat(), Http2ErrorCode::StreamClosed),
        ("a window that grows by nothing", [get(1), update(0)].concat(), Http2ErrorCode::Protocol),
        (
            "a window that grows too far",
            [get(1), update((1 << 31) - 1)].concat(),
            Http2ErrorCode::FlowControl,
        ),
    ] {
        let mut talk = Talk::after_prefaces();
        talk.say(&bytes).unwrap();
        assert_eq!(talk.sent_frames(), [reset(1, code)], "{why}");
        assert!(talk.session.streams.is_empty());
        // The client may not know of the reset yet.
        assert!(talk.say(&[data(1, 1, false), get(1)].concat()).unwrap().is_empty(), "{why}");
        assert!(matches!(talk.say(&get(3)).unwrap()[..], [RequestEvent::Request(3, _)]), "{why}");
        assert!(talk.sent_frames().is_empty());
    }
}

#[test]
fn malformed_http2_request_gets_an_error_response() {
    for (block, expected) in [
        (
            request("GET", &[("connection", "close")]),
            "HTTP/2 forbids a connection-specific field of HTTP/1.1",
        ),
        (request("GET", &[("a", &"x".repeat(2_000))]), TOO_LARGE.detail),
        (request("GET", &[("content-length", "1")]), "`Content-Length` announces a body that is missing"),
    ] {
        let mut talk = Talk::after_prefaces();
        let bytes = frame(kind::HEADERS, 5, 1, &block);
        match &talk.say(&bytes).unwrap()[..] {
            [RequestEvent::Refused(1, refused)] => assert_eq!(refused.refusal.detail, expected),
            other => panic!("{other:?}"),
        }
        assert!(talk.session.put_fields(1, b"\x8c", true));
        talk.session.finish(1);
        assert_eq!(talk.sent_frames(), [(kind::HEADERS, 5, 1, b"\x20\x8c".to_vec())]);
    }
}

#[test]
fn http2_stream_over_the_concurrency_limit_is_refused() {
    let mut talk = Talk::after_prefaces();
    assert_eq!(talk.say(&[get(1), get(3), get(5), get(7)].concat()).unwrap().len(), 3);
    assert_eq!(talk.sent_frames(), [reset(7, Http2ErrorCode::RefusedStream)]);
}

#[test]
fn http2_connection_with_too_many_stream_resets_or_errors_is_closed() {
    let cancel = |stream| frame(kind::RST_STREAM, 0, stream, &8u32.to_be_bytes());
    // Cancelling streams whose tasks have begun is allowed without limit.
    let mut busy = Talk::after_prefaces();
    busy.say(&[get(1), get(3), get(5)].concat()).unwrap();
    for turn in 0..30 {
        let first = 1 + turn * 6;
        for stream in [first, first + 2, first + 4] {
            busy.session.streams.get_mut(stream).unwrap().task = Some(Waker::noop().clone());
            busy.say(&[cancel(stream), get(stream + 6)].concat()).unwrap();
        }
    }
    let rapidly = |talk: &mut Talk, first: StreamId, count: StreamId| {
        let streams = (0..count).flat_map(|at| [get(first + at * 2), cancel(first + at * 2)].concat());
        talk.say(&streams.collect::<Vec<_>>()).map(drop)
    };
    let mut talk = Talk::after_prefaces();
    for turn in 0..10 {
        talk.session.begin_turn(false);
        rapidly(&mut talk, 9 + turn * 40, 20).unwrap();
    }
    assert_eq!(rapidly(&mut talk, 501, 1).unwrap_err().code, Http2ErrorCode::EnhanceYourCalm);

    // A worker without CPU time finds many expired calls at once. The limit holds again when it is on time.
    let mut talk = Talk::after_prefaces();
    talk.session.begin_turn(true);
    rapidly(&mut talk, 1, 600).unwrap();
    assert!(talk.session.has_too_many_resets(), "the turn must end");
    talk.session.begin_turn(false);
    assert_eq!(rapidly(&mut talk, 1_201, 21).unwrap_err().code, Http2ErrorCode::EnhanceYourCalm);

    // Errors that make this side reset streams count towards a limit.
    let mut talk = Talk::after_prefaces();
    let wrong = |stream| [get(stream), data(stream, 1, true)].concat();
    for at in 0..256 {
        talk.say(&wrong(1 + at * 2)).unwrap();
    }
    assert_eq!(talk.say(&wrong(513)).unwrap_err().code, Http2ErrorCode::EnhanceYourCalm);
}

#[test]
fn http2_window_update_is_sent_as_the_request_body_is_read() {
    let mut talk = Talk::after_prefaces();
    talk.say(&[put(1, &[]), data(1, 3, false)].concat()).unwrap();
    let padded = frame(kind::DATA, flag::PADDED, 1, &[&[2][..], b"abc", &[0; 2]].concat());
    talk.say(&[padded, data(1, 0, false)].concat()).unwrap();
    match talk.read(1) {
        Poll::Ready(Some(Ok(frame))) => assert_eq!(frame.into_data().unwrap(), "xxxabc"),
        other => panic!("{other:?}"),
    }
    assert!(talk.read(1).is_pending());
    let trailers = frame(kind::HEADERS, 5, 1, b"\0\x05x-sum\x017");
    talk.say(&trailers).unwrap();
    assert!(talk.session.upload_size(1).is_some());
    assert_eq!(
        talk.read(1).map(|frame| frame.unwrap().unwrap().into_trailers().unwrap().len()),
        Poll::Ready(1)
    );
    assert!(talk.session.upload_size(1).is_none() && matches!(talk.read(1), Poll::Ready(None)));
    assert!(talk.sent_frames().is_empty(), "so little is worth no frame");

    // The window is given back after half of it was read, and never for unread data.
    talk.say(&put(3, &[])).unwrap();
    let pieces = (STREAM_WINDOW_BYTES / 2) as usize / PAYLOAD_BYTES_MAX;
    for _ in 0..pieces * 2 {
        talk.say(&data(3, PAYLOAD_BYTES_MAX, false)).unwrap();
    }
    assert!(talk.sent_frames().is_empty());
    for _ in 0..pieces {
        assert!(talk.read(3).is_ready());
    }
    assert_eq!(talk.sent_frames(), [window_update(3, STREAM_WINDOW_BYTES / 2)]);
    for _ in 0..pieces {
        talk.say(&data(3, PAYLOAD_BYTES_MAX, false)).unwrap();
    }
    talk.say(&data(3, 1, false)).unwrap();
    assert_eq!(talk.sent_frames(), [reset(3, Http2ErrorCode::FlowControl)]);
    assert!(matches!(talk.read(3), Poll::Ready(Some(Err(RequestEnded)))));
}

#[test]
fn http2_connection_window_is_restored_after_resets_and_unread_uploads() {
    let mut talk = Talk::after_prefaces();
    let window = CONNECTION_WINDOW_BYTES as usize / PAYLOAD_BYTES_MAX;
    // Unread, dropped and late data: the connection gets its window back each time.
    for (stream, end) in [(1, "reset"), (3, "abandoned"), (5, "answered"), (7, "closed")] {
        talk.say(&put(stream, &[])).unwrap();
        if end == "abandoned" {
            talk.session.abandon_upload(stream);
        }
        if end == "closed" {
            talk.session.put_fields(stream, b"\x88", true);
            talk.session.finish(stream);
        }
        for _ in 0..window / 4 {
            talk.say(&data(stream, PAYLOAD_BYTES_MAX, false)).unwrap();
        }
        match end {
            "reset" => drop(talk.say(&frame(kind::RST_STREAM, 0, stream, &[0; 4])).unwrap()),
            _ => drop(talk.session.finish(stream)),
        }
    }
    let updates = talk
        .sent_frames()
        .into_iter()
        .filter(|(kind, _, stream, _)| (*kind, *stream) == (kind::WINDOW_UPDATE, 0));
    let given: u32 = updates.map(|(.., payload)| u32::from_be_bytes(payload.try_into().unwrap())).sum();
    assert_eq!(given, CONNECTION_WINDOW_BYTES * 3 / 2, "half of the window, and as much again as it had");

    // As many bytes as the client may still send, in streams of a quarter of the first window.
    for streams in [[9, 11, 13], [15, 17, 19]] {
        talk.session.streams.clear();
        for stream in streams {
            talk.say(&put(stream, &[])).unwrap();
            for _ in 0..window / 4 {
                talk.say(&data(stream, PAYLOAD_BYTES_MAX, false)).unwrap();
            }
        }
    }
    assert_eq!(talk.say(&data(19, 1, false)).unwrap_err().code, Http2ErrorCode::FlowControl);
}

#[test]
fn http2_receive_window_grows_while_the_body_reader_keeps_up() {
    let mut window = ReceiveWindow::new(1_000, 3_000);
    let mut receive_and_read = |bytes: usize| {
        assert!(window.consume(bytes));
        window.release(bytes)
    };
    assert_eq!(receive_and_read(499), None);
    assert_eq!(receive_and_read(1), Some(500 + 1_000));
    assert_eq!(receive_and_read(1_000), Some(1_000 + 1_000), "up to the maximum");
    assert_eq!(receive_and_read(1_500), Some(1_500));
    assert!(window.consume(3_000) && !window.consume(1));

    let mut window = ReceiveWindow::new(1_000, 3_000);
    assert!(window.consume(1_000));
    assert_eq!(window.release(500), Some(500), "500 bytes wait for a slow reader");
}

#[test]
fn joined_pieces_of_an_upload_keep_their_order_and_widen_no_window_of_a_slow_reader() {
    let mut talk = Talk::after_prefaces();
    talk.say(&put(1, &[])).unwrap();
    let sent: Vec<u8> = (0..STREAM_WINDOW_BYTES).map(|at| (at % 251) as u8).collect();
    for piece in sent.chunks(PAYLOAD_BYTES_MAX) {
        talk.say(&frame(kind::DATA, 0, 1, piece)).unwrap();
    }
    for expected in sent.chunks(64 << 10).take(2) {
        talk.session.join_upload(1);
        let Poll::Ready(Some(Ok(piece))) = talk.read(1) else { panic!("no piece") };
        assert!(piece.into_data().unwrap() == expected);
    }
    assert_eq!(talk.sent_frames(), [window_update(1, STREAM_WINDOW_BYTES / 2)]);
}

proptest! {
    #[test]
    fn long_response_respects_the_frame_size_the_windows_and_the_output_limit(
        length in 1usize..200_000,
        grants in prop::collection::vec(1_000u32..150_000, 1..4),
    ) {
        let mut talk = Talk::after_prefaces();
        talk.say(&get(1)).unwrap();
        let whole: Bytes = (0..length).map(|at| (at % 251) as u8).collect();
        let mut rest = whole.clone();
        let mut received = Vec::new();
        let mut granted = WINDOW_BYTES as usize;
        for grant in grants.iter().cycle() {
            let outcome = talk.session.put_data(1, &mut rest, true);
            prop_assert!(talk.session.out.len() <= LONG_OUT_BYTES_MAX);
            for (_, flags, _, payload) in talk.sent_frames() {
                prop_assert!((1..=PAYLOAD_BYTES_MAX).contains(&payload.len()));
                received.extend(payload);
                prop_assert_eq!(flags == flag::END_STREAM, received.len() == length);
            }
            prop_assert!(received.len() <= granted);
            if outcome == DataOutcome::Whole {
                break;
            }
            for stream in [0, 1] {
                talk.say(&frame(kind::WINDOW_UPDATE, 0, stream, &grant.to_be_bytes())).unwrap();
            }
            granted += *grant as usize;
        }
        prop_assert!(received == whole);
    }
}

#[test]
fn http2_100_continue_is_sent_once_when_the_body_is_read() {
    let mut talk = Talk::after_prefaces();
    let expects = [("expect", "100-continue")];
    talk.say(&[put(1, &expects), put(3, &expects), put(5, &expects)].concat()).unwrap();
    assert!(talk.sent_frames().is_empty(), "nobody wants the body");
    assert!(talk.read(1).is_pending() && talk.read(1).is_pending());
    assert_eq!(talk.sent_frames(), [(kind::HEADERS, flag::END_HEADERS, 1, b"\x20\x08\x03100".to_vec())]);
    talk.say(&data(3, 1, false)).unwrap();
    assert!(talk.read(3).is_ready());
    talk.session.put_fields(5, b"\x88", false);
    talk.sent_frames();
    assert!(talk.read(5).is_pending());
    assert!(talk.sent_frames().is_empty(), "the answer has begun");
}

#[test]
fn http2_responses_respect_the_client_windows_and_frame_size() {
    let mut talk = Talk::after_prefaces();
    let window = |bytes: u32| frame(kind::SETTINGS, 0, 0, &[&[0, 4][..], &bytes.to_be_bytes()].concat());
    talk.say(&[window(10), get(1)].concat()).unwrap();
    talk.sent_frames();
    let mut body = Bytes::from(vec![b'a'; 40_000]);
    assert_eq!(talk.session.put_data(1, &mut body, true), DataOutcome::Part);
    assert_eq!(talk.session.put_data(1, &mut body, true), DataOutcome::Nothing);
    assert_eq!(talk.sent_frames(), [(kind::DATA, 0, 1, vec![b'a'; 10])]);
    // The client shrinks its initial window and widens it again. The sent bytes still count.
    talk.say(&window(4)).unwrap();
    assert!(!talk.session.take_window_grown());
    talk.say(&frame(kind::WINDOW_UPDATE, 0, 1, &[0, 0, 0, 6])).unwrap();
    assert!(talk.session.take_window_grown() && !talk.session.take_window_grown());
    assert_eq!(talk.session.put_data(1, &mut body, true), DataOutcome::Nothing);
    talk.say(&window(1 << 20)).unwrap();
    talk.sent_frames();
    assert_eq!(talk.session.put_data(1, &mut body.split_to(20_000), false), DataOutcome::Whole);
    assert_eq!(talk.session.put_data(1, &mut body, true), DataOutcome::Nothing, "so much waits to be sent");
    assert!(!talk.session.accepts_input());
    assert_eq!(talk.sent_frames()[0].3.len(), PAYLOAD_BYTES_MAX);
    let rest = body.len() - PAYLOAD_BYTES_MAX;
    assert_eq!(talk.session.put_data(1, &mut body, true), DataOutcome::Whole);
    assert_eq!(talk.sent_frames()[1], (kind::DATA, flag::END_STREAM, 1, vec![b'a'; rest]));
    talk.session.finish(1);
    assert_eq!(talk.session.put_data(1, &mut body, true), DataOutcome::Gone);

    // The initial window of the connection is 65,535 bytes.
    talk.say(&get(3)).unwrap();
    let mut body = Bytes::from(vec![b'a'; 40_000]);
    while talk.session.put_data(3, &mut body, true) == DataOutcome::Part {
        talk.sent_frames();
    }
    assert_eq!(body.len(), 40_000 - (65_535 - 40_000));
    talk.say(&frame(kind::WINDOW_UPDATE, 0, 0, &[0, 1, 0, 0])).unwrap();
    assert_eq!(talk.session.put_data(3, &mut body, true), DataOutcome::Whole);
}

#[test]
fn long_http2_response_head_is_split_into_continuation_frames() {
    let mut talk = Talk::after_prefaces();
    talk.say(&get(1)).unwrap();
    let block: Vec<u8> = (0..40_000).map(|at| at as u8).collect();
    assert!(talk.session.put_fields(1, &block, true));
    let frames = talk.sent_frames();
    let shape: Vec<_> =
        frames.iter().map(|(kind, flags, _, payload)| (*kind, *flags, payload.len())).collect();
    let (first, next) = ((kind::HEADERS, flag::END_STREAM, 16_384), (kind::CONTINUATION, 0, 16_384));
    assert_eq!(shape, [first, next, (kind::CONTINUATION, flag::END_HEADERS, 40_001 - 32_768)]);
    let whole: Vec<u8> = frames.into_iter().flat_map(|(.., payload)| payload).collect();
    assert!(whole[0] == 0x20 && whole[1..] == block[..]);
}

#[test]
fn incomplete_http2_response_resets_its_stream() {
    for (whole_request, told) in [(true, Http2ErrorCode::Internal), (false, Http2ErrorCode::Internal)] {
        let mut talk = Talk::after_prefaces();
        talk.say(&if whole_request { get(1) } else { put(1, &[]) }).unwrap();
        talk.session.put_fields(1, b"\x88", false);
        talk.sent_frames();
        assert!(!talk.session.finish(1));
        assert_eq!(talk.sent_frames(), [reset(1, told)]);
        assert!(talk.session.streams.is_empty());
    }
}

#[test]
fn http2_client_may_continue_its_upload_after_an_early_response() {
    let responded = || {
        let mut talk = Talk::after_prefaces();
        talk.say(&[put(1, &[]), data(1, 9, false)].concat()).unwrap();
        talk.session.put_fields(1, b"\x88", true);
        talk.sent_frames();
        assert!(talk.session.finish(1) && !talk.session.streams.is_empty());
        talk.say(&data(1, 9, false)).unwrap();
        assert!(talk.sent_frames().is_empty(), "it is told nothing");
        talk
    };
    for end in [data(1, 1, true), frame(kind::HEADERS, 5, 1, b"\0\x01a\x01b")] {
        let mut talk = responded();
        talk.say(&end).unwrap();
        assert!(
            talk.session.streams.is_empty() && talk.sent_frames().is_empty(),
            "the client came to its end"
        );
        talk.session.reset_upload(1);
        assert!(talk.sent_frames().is_empty());
    }
    let mut talk = responded();
    talk.session.reset_upload(1);
    assert!(talk.session.streams.is_empty() && talk.sent_frames() == [reset(1, Http2ErrorCode::NoError)]);
}

#[test]
fn http2_data_after_extended_connect_belongs_to_the_tunnel() {
    let mut talk = Talk::after_prefaces();
    let connect = request("CONNECT", &[(":protocol", "websocket"), ("content-length", "1")]);
    let events = talk.say(&frame(kind::HEADERS, flag::END_HEADERS, 1, &connect)).unwrap();
    assert!(matches!(events[..], [RequestEvent::Connect(1, _)]), "{events:?}");
    talk.say(&data(1, 9, false)).unwrap();
    assert!(talk.sent_frames().is_empty() && talk.read(1).is_ready(), "no length is too short for it");
    talk.session.cancel(1);
    talk.session.cancel(1);
    assert_eq!(talk.sent_frames(), [reset(1, Http2ErrorCode::Cancel)]);
}

#[test]
fn http2_drain_accepts_streams_opened_before_goaway_arrived() {
    let mut talk = Talk::after_prefaces();
    talk.say(&get(1)).unwrap();
    talk.session.begin_shutdown();
    talk.session.begin_shutdown();
    let [(kind::GOAWAY, 0, 0, goaway), (kind::PING, 0, 0, ping)] = &talk.sent_frames()[..] else { panic!() };
    assert_eq!(goaway[..4], [0x7f, 255, 255, 255]);
    assert_eq!(talk.say(&get(3)).unwrap().len(), 1, "it did not know");
    talk.say(&frame(kind::PING, flag::ACK, 0, ping)).unwrap();
    assert_eq!(talk.sent_frames(), [(kind::GOAWAY, 0, 0, vec![0, 0, 0, 3, 0, 0, 0, 0])]);
    assert!(talk.say(&[put(5, &[]), data(5, 1, true)].concat()).unwrap().is_empty(), "now it did");
    talk.session.fail(fault(Http2ErrorCode::Internal, ""));
    assert_eq!(
        talk.sent_frames(),
        [(kind::GOAWAY, 0, 0, vec![0, 0, 0, 3, 0, 0, 0, 2])],
        "no more than it was told"
    );

    let mut talk = Talk::after_prefaces();
    talk.say(&[get(1), get(3)].concat()).unwrap();
    talk.session.begin_shutdown();
    talk.say(&frame(kind::PING, flag::ACK, 0, ping)).unwrap();
    for stream in [1, 3] {
        assert!(!talk.session.is_over());
        talk.session.put_fields(stream, b"\x88", true);
        talk.session.finish(stream);
    }
    assert!(talk.session.is_over());

    let mut talk = Talk::after_prefaces();
    talk.say(&[get(1), frame(kind::GOAWAY, 0, 0, &[0; 8])].concat()).unwrap();
    assert!(!talk.session.is_over(), "the client leaves when it has its answer");
    talk.session.finish(1);
    assert!(talk.session.is_over());
}

/// Small pieces are joined, because each piece takes more memory than one byte of data.
#[test]
fn tiny_http2_data_frames_are_joined_to_save_memory() {
    let mut talk = Talk::after_prefaces();
    talk.say(&put(1, &[])).unwrap();
    for _ in 0..10 {
        talk.say(&data(1, 1, false).repeat(1_000)).unwrap();
    }
    let upload = talk.session.streams.get(1).unwrap().upload.as_ref().unwrap();
    assert!(upload.buffered_bytes == 10_000 && upload.pieces.len() < 100, "{}", upload.pieces.len());
    let mut read = 0;
    while let Poll::Ready(Some(Ok(frame))) = talk.read(1) {
        read += frame.into_data().unwrap().len();
    }
    assert_eq!(read, 10_000);
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let payload = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..20),
        Just(request("GET", &[])),
        Just(request("PUT", &[("content-length", "3")])),
    ];
    (0..11u8, any::<u8>(), 0..8u32, payload)
        .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload))
}

proptest! {
    /// No sequence of frames and responses panics or breaks the limits.
    #[test]
    fn arbitrary_http2_frames_do_not_panic(frames in proptest::collection::vec((any_frame(), 0..8u32, 0..5u8), 1..60)) {
        let mut talk = Talk::after_prefaces();
        for (bytes, stream, act) in frames {
            match act {
                0 => drop(talk.session.put_fields(stream, b"\x88", false)),
                1 => drop(talk.session.put_data(stream, &mut Bytes::from_static(b"abc"), stream % 2 == 0)),
                2 => drop(talk.session.finish(stream)),
                3 => drop(talk.read(stream)),
                _ => talk.session.abandon_upload(stream),
            }
            if let Err(fault) = talk.say(&bytes) {
                talk.session.fail(fault);
                break;
            }
            prop_assert!(talk.session.streams.len() <= LIMITS.streams_max as usize);
        }
        let frames = talk.sent_frames();
        prop_assert!(talk.session.out.is_empty(), "whole frames only: {frames:?}");
    }
}

#[test]
fn calls_that_have_expired_on_their_way_end_the_connection_only_beyond_a_bound() {
    for (isolates_streams, bound) in [(false, 20), (true, 500)] {
        let mut talk = Talk::after_prefaces();
        talk.session.limits.isolates_streams = isolates_streams;
        let expired =
            |id| [put(id, &[]), data(id, 5, true), frame(kind::RST_STREAM, 0, id, &[0, 0, 0, 8])].concat();
        assert_eq!((1..2_000).step_by(2).position(|id| talk.say(&expired(id)).is_err()), Some(bound));
    }
}

#[test]
fn unread_uploads_of_isolated_streams_share_one_bound_and_free_it_when_they_end() {
    let mut talk = Talk::after_prefaces();
    talk.session.limits = Http2Limits { streams_max: 1_024, isolates_streams: true, ..LIMITS };
    let mut window = CONNECTION_WINDOW_BYTES as usize;
    for first in [1, 4_001] {
        let (ids, mut sent) = ((first..).step_by(2).take(1_024), 0);
        ids.clone().for_each(|id| _ = talk.say(&put(id, &[])).unwrap());
        for id in ids.clone().cycle().take(4_096) {
            let updates =
                talk.sent_frames().into_iter().filter(|it| (it.0, it.2) == (kind::WINDOW_UPDATE, 0));
            window += updates.map(|it| first_number(&it.3) as usize).sum::<usize>();
            let Some(left) = window.checked_sub(PAYLOAD_BYTES_MAX) else { break };
            talk.say(&data(id, PAYLOAD_BYTES_MAX, false)).unwrap();
            (window, sent) = (left, sent + PAYLOAD_BYTES_MAX);
        }
        assert!((34 << 20..=40 << 20).contains(&sent), "{sent} bytes");
        ids.for_each(|id| talk.session.put_reset(id, Http2ErrorCode::Cancel));
    }
}

fn stream_limit(streams: u8) -> (u8, u8, StreamId, Vec<u8>) {
    (kind::SETTINGS, 0, 0, vec![0, 3, 0, 0, 0, streams])
}

#[test]
fn lowered_stream_limit_leaves_room_beside_begun_streams_and_is_sent_only_on_a_change() {
    let mut talk = Talk::after_prefaces();
    talk.say(&[get(1), get(3)].concat()).unwrap();
    for (waiting, share, expected) in [(2, 1, Some(1)), (2, 1, None), (1, 1, Some(2)), (0, 9, Some(3))] {
        talk.session.lower_stream_limit(waiting, share);
        assert_eq!(talk.sent_frames(), Vec::from_iter(expected.map(stream_limit)), "{waiting} {share}");
    }
    talk.session.lower_stream_limit(2, 1);
    talk.session.restore_stream_limit();
    assert_eq!(talk.sent_frames(), [stream_limit(1), stream_limit(3)]);
}

#[test]
fn streams_that_cross_a_lowered_limit_are_accepted() {
    let mut talk = Talk::after_prefaces();
    talk.session.lower_stream_limit(0, 1);
    assert_eq!(talk.say(&[get(1), get(3), get(5), get(7)].concat()).unwrap().len(), 3);
    assert_eq!(talk.sent_frames(), [stream_limit(1), reset(7, Http2ErrorCode::RefusedStream)]);
}
