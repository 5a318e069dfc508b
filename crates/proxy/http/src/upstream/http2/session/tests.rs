//! Drives a session with generated and with broken frames.

use std::sync::{Arc, Mutex};
use std::task::Wake;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::http2::hpack;

const LOST: StreamError = StreamError::ConnectionLost { is_first: false, has_timed_out: false };
const MALFORMED: StreamError = StreamError::Reset(Protocol as u32);
const OK: (&str, &str) = (":status", "200");

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&FrameHeader { length: payload.len(), kind, flags, stream }.bytes(), payload].concat()
}

fn fields(stream: u32, fields: &[(&str, &str)], ends_stream: bool) -> Vec<u8> {
    let (mut block, mut out) = (OutputBuffer::take(), OutputBuffer::take());
    fields.iter().for_each(|(name, value)| hpack::put_field(&mut block, name.as_bytes(), value.as_bytes()));
    out.put_block(stream, &block, ends_stream, false);
    out.to_vec()
}

fn set(id: u16, value: u32) -> Vec<u8> {
    frame(kind::SETTINGS, 0, 0, &[&id.to_be_bytes()[..], &value.to_be_bytes()].concat())
}

fn with_number(kind: u8, stream: u32, number: u32) -> Vec<u8> {
    frame(kind, 0, stream, &number.to_be_bytes())
}

/// A session with the streams 1, 3 and 5, whose heads are sent.
fn session(are_requests_complete: bool) -> ClientSession {
    let mut session = ClientSession::new();
    session.advance_output(PREFACE.len());
    session.feed(&frame(kind::SETTINGS, 0, 0, b""));
    (0..3).for_each(|_| _ = session.open(b"\x82", are_requests_complete, false));
    session.sent();
    session
}

impl ClientSession {
    fn feed(&mut self, bytes: &[u8]) {
        self.receive(&mut bytes.into()).unwrap();
    }

    fn sent(&mut self) -> Vec<(FrameHeader, Bytes)> {
        let mut rest = Bytes::copy_from_slice(self.offer_output());
        self.advance_output(rest.len());
        let next = || {
            let head = FrameHeader::read(rest.first_chunk()?);
            Some((head, rest.split_to(9 + head.length).slice(9..)))
        };
        std::iter::from_fn(next).collect()
    }

    /// Appends the data that has arrived. Ready with whether the response has ended in trailers.
    fn read(&mut self, id: u32, body: &mut Vec<u8>) -> Poll<Result<bool, StreamError>> {
        loop {
            let (frame, is_last) =
                std::task::ready!(self.poll_body(id, &Context::from_waker(Waker::noop())))?;
            body.extend(frame.as_ref().and_then(Frame::data_ref).into_iter().flatten());
            if is_last {
                return Poll::Ready(Ok(frame.is_some_and(|it| it.is_trailers())));
            }
        }
    }

    fn end_of(&mut self, id: u32) -> Poll<Result<bool, StreamError>> {
        self.read(id, &mut Vec::new())
    }
}

proptest! {
    #[test]
    fn interleaved_responses_arrive_unchanged_or_fail(
        pieces in vec((0..3_usize, vec(any::<u8>(), 0..40), 0..9_u8), 0..20),
        (has_length, has_trailers) in any::<(bool, bool)>(),
        (step, lost_bytes) in (1..200_usize, prop_oneof![Just(0), 0..120_usize]),
    ) {
        let id = |at: usize| 2 * at as u32 + 1;
        let bodies = [0, 1, 2].map(|at| Vec::from_iter(pieces.iter().filter(|it| it.0 == at).flat_map(|it| it.1.clone())));
        let mut wire = Vec::new();
        for (at, body) in bodies.iter().enumerate() {
            let length = (if has_length { "content-length" } else { "x" }, &*body.len().to_string());
            wire.extend(fields(id(at), &[OK, length], false));
        }
        for (at, data, padding) in &pieces {
            let payload = [&[*padding][..], data, &vec![0; usize::from(*padding)]].concat();
            wire.extend(frame(kind::DATA, flag::PADDED, id(*at), &payload));
        }
        let ends = [1, 3, 5].map(|id| {
            wire.extend(if has_trailers { fields(id, &[("x", "y")], true) } else { frame(kind::DATA, 1, id, b"") });
            wire.len()
        });
        wire.truncate(wire.len().saturating_sub(lost_bytes));
        let (mut session, mut input, mut read) = (session(true), BytesMut::new(), [(); 3].map(|()| (Vec::new(), Poll::Pending)));
        for chunk in wire.chunks(step) {
            input.extend_from_slice(chunk);
            session.receive(&mut input).unwrap();
            // Only the first stream has a quick reader.
            if let (body, end @ Poll::Pending) = &mut read[0] {
                *end = session.read(1, body);
            }
        }
        session.lose(false);
        for (at, (mut body, end)) in read.into_iter().enumerate() {
            let (end, is_whole) = (if end.is_ready() { end } else { session.read(id(at), &mut body) }, ends[at] <= wire.len());
            prop_assert_eq!(end, Poll::Ready(if is_whole { Ok(has_trailers) } else { Err(LOST) }));
            prop_assert!(bodies[at].starts_with(&body) && (!is_whole || body == bodies[at]));
        }
    }

    #[test]
    fn uploads_fill_the_backends_windows_and_never_exceed_them(changes in vec((0..5_usize, 1..40_000_u32), 0..30)) {
        let (mut session, body) = (session(false), Bytes::from_iter((0..90_000_u32).map(|n| (n % 251) as u8)));
        let (mut rests, mut received) = ([(); 3].map(|()| body.clone()), [(); 3].map(|()| Vec::new()));
        // The three streams, the connection, and new streams.
        let mut windows = [i64::from(WINDOW_BYTES); 5];
        for (at, size) in changes {
            if let Some(id) = [1, 3, 5, 0].get(at) {
                session.feed(&with_number(kind::WINDOW_UPDATE, *id, size));
                windows[at] += i64::from(size);
            } else {
                session.feed(&set(setting::INITIAL_WINDOW_SIZE, size));
                [0, 1, 2, 4].into_iter().for_each(|at| windows[at] += i64::from(size) - windows[4]);
            }
            for at in [0, 0, 1, 1, 2, 2] {
                let _ = rests[at].is_empty() || session.put_data(2 * at as u32 + 1, &mut rests[at], true);
                for (head, data) in session.sent().into_iter().filter(|(head, _)| head.kind == kind::DATA) {
                    [at, 3].into_iter().for_each(|at| windows[at] -= data.len() as i64);
                    received[at].extend_from_slice(&data);
                    prop_assert!(windows[at].min(windows[3]) >= 0 && body.starts_with(&received[at]));
                    prop_assert_eq!(head.has(flag::END_STREAM), received[at] == body);
                }
            }
            prop_assert!((0..3).all(|at| received[at] == body || windows[at].min(windows[3]) <= 0));
        }
    }

    #[test]
    fn any_frames_leave_a_sent_request_unprocessed_only_by_a_refusal(
        frames in vec((0..11_u8, 0..64_u8, 0..7_u32, vec(prop_oneof![Just(0), Just(7), Just(0x88), any::<u8>()], 0..9)), 0..12),
    ) {
        let mut session = session(false);
        for (kind, flags, stream, payload) in &frames {
            let _ = session.receive(&mut frame(*kind, *flags, *stream, payload)[..].into());
        }
        session.lose(false);
        for id in [1, 3, 5] {
            let is_refused = frames.iter().any(|(kind, _, stream, payload)| match *kind {
                kind::GOAWAY => first_number(payload) < id,
                kind::RST_STREAM => (*stream, first_number(payload)) == (id, 7),
                _ => false,
            });
            let end = session.end_of(id);
            prop_assert!(end.is_ready() && (is_refused || end != Poll::Ready(Err(StreamError::Unprocessed))));
        }
    }
}

#[test]
fn request_is_unprocessed_if_it_is_unsent_or_above_a_goaway_without_a_response() {
    let mut session = session(true);
    session.feed(
        &[fields(5, &[(":status", "103")], false), frame(kind::GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0])]
            .concat(),
    );
    assert!(!session.has_room());
    session.open(b"\x82", true, false);
    session.lose(false);
    let errors = [LOST, StreamError::Unprocessed, LOST, StreamError::Unprocessed];
    assert_eq!([1, 3, 5, 7].map(|id| session.end_of(id)), errors.map(|error| Poll::Ready(Err(error))));
}

#[test]
fn refusal_counts_only_before_any_response() {
    let mut session = session(true);
    session.feed(&fields(3, &[(":status", "103")], false));
    session.feed(&[1, 3].map(|id| with_number(kind::RST_STREAM, id, 7)).concat());
    let errors = [StreamError::Unprocessed, StreamError::Reset(7)];
    assert_eq!([1, 3].map(|id| session.end_of(id)), errors.map(|error| Poll::Ready(Err(error))));
}

#[test]
fn malformed_response_resets_only_its_stream() {
    let (head, large) = (|more| fields(1, &[OK, more], false), "x".repeat(2 * HEAD_BYTES_MAX));
    for (what, frames) in [
        ("no status", vec![fields(1, &[("x", "y")], true)]),
        ("two statuses", vec![head(OK)]),
        ("a line end", vec![head(("x", "a\r\nb: c"))]),
        ("a name in capitals", vec![frame(kind::HEADERS, 4, 1, b"\x88\0\x0eContent-Length\x011")]),
        ("101", vec![fields(1, &[(":status", "101")], false)]),
        ("data before the head", vec![frame(kind::DATA, 1, 1, b"x")]),
        ("a long body", vec![head(("content-length", "1")), frame(kind::DATA, 0, 1, b"xy")]),
        ("a short body", vec![head(("content-length", "3")), frame(kind::DATA, 1, 1, b"xy")]),
        ("no body", vec![fields(1, &[OK, ("content-length", "3")], true)]),
        ("trailers without an end", vec![head(("x", "y")), fields(1, &[("x", "y")], false)]),
        ("large trailers", vec![head(("x", "y")), fields(1, &[("x", &large)], true)]),
    ] {
        let mut session = session(true);
        session.feed(&[frames.concat(), fields(3, &[OK], true)].concat());
        assert_eq!(
            [1, 3].map(|id| session.end_of(id)),
            [Err(MALFORMED), Ok(false)].map(Poll::Ready),
            "{what}"
        );
        assert_eq!(session.offer_output(), with_number(kind::RST_STREAM, 1, 1), "{what}");
    }
}

#[test]
fn late_fields_of_a_cancelled_stream_reach_the_decoder() {
    let mut session = session(true);
    session.close(1);
    assert_eq!(session.offer_output(), with_number(kind::RST_STREAM, 1, 8));
    session.feed(
        &[frame(kind::HEADERS, 5, 1, b"\x88\x40\x01x\x01y"), frame(kind::HEADERS, 5, 3, b"\x88\xbe")]
            .concat(),
    );
    assert_eq!(session.streams[&3].response.headers["x"], "y");
}

#[test]
fn window_of_a_response_opens_only_when_it_is_read() {
    let mut session = session(true);
    for id in [1, 3] {
        session
            .feed(&[fields(id, &[OK], false), frame(kind::DATA, 0, id, &[0; 1 << 10]).repeat(256)].concat());
    }
    assert!(!session.has_output() && session.end_of(1).is_pending());
    assert_eq!(session.offer_output(), with_number(kind::WINDOW_UPDATE, 1, STREAM_WINDOW_BYTES));
    session.feed(&[1, 3].map(|id| frame(kind::DATA, 1, id, b"x")).concat());
    assert_eq!([1, 3].map(|id| session.end_of(id)), [Ok(false), Err(StreamError::Reset(3))].map(Poll::Ready));
}

#[test]
fn backend_that_pings_and_does_not_read_loses_its_streams_and_then_its_connection() {
    let (mut session, pings) = (session(true), frame(kind::PING, 0, 0, &[0; 8]).repeat(1 << 17));
    session.feed(&pings);
    assert!(!session.has_room() && session.receive(&mut pings[..].into()).is_err());
}

#[test]
fn streams_are_limited_by_the_backend_and_by_their_ids() {
    let mut session = session(true);
    session.feed(&set(setting::MAX_CONCURRENT_STREAMS, 3));
    assert!(!session.has_room());
    [1, 3].into_iter().for_each(|id| session.close(id));
    session.next_id = STREAM_ID_MAX;
    assert!(session.has_room() && session.open(b"\x82", true, false) == STREAM_ID_MAX && !session.has_room());
}

#[test]
fn only_a_reset_for_too_much_load_retires_the_connection() {
    for code in 0..14 {
        let mut session = session(true);
        session.feed(&with_number(kind::RST_STREAM, 1, code));
        assert_eq!(session.is_retired, code == 11);
    }
}

#[test]
fn uploads_take_turns_at_a_narrow_connection() {
    struct Task(u32, Arc<Mutex<Vec<u32>>>);
    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.1.lock().unwrap().push(self.0);
        }
    }
    let (mut session, woken, mut turns) = (session(false), Arc::new(Mutex::new(vec![1, 3, 5])), Vec::new());
    session.send_window = 10;
    for _ in 0..6 {
        let due = std::mem::take(&mut *woken.lock().unwrap());
        for id in due {
            session.watch(id, &Context::from_waker(&Arc::new(Task(id, Arc::clone(&woken))).into()));
            session.put_data(id, &mut vec![0; 100].into(), false);
        }
        turns.extend(session.sent().into_iter().map(|(head, _)| head.stream));
        assert!(!session.has_room());
        session.feed(&with_number(kind::WINDOW_UPDATE, 0, 10));
    }
    assert_eq!(turns, [1, 3, 5, 1, 3, 5]);
}

#[test]
fn connection_takes_no_new_streams_after_most_were_cancelled() {
    for (one_in, is_retired) in [(1, true), (2, true), (3, false)] {
        let mut session = session(true);
        for number in 0..one_in * 125 {
            let id = session.open(b"\x82", true, false);
            session.sent();
            if number % one_in > 0 {
                session.feed(&fields(id, &[OK], true));
            }
            session.close(id);
        }
        assert_eq!((session.is_retired, session.end_of(1)), (is_retired, Poll::Pending));
    }
}

#[test]
fn probe_is_sent_once_and_counts_the_bytes_that_no_reply_has_confirmed() {
    let (mut session, ack) = (session(false), frame(kind::SETTINGS, flag::ACK, 0, b""));
    session.feed(&ack);
    for (bytes, has_later_response) in [(1_000, false), (20_000, true), (9_000, false), (0, false)] {
        assert!(session.put_data(1, &mut vec![0; bytes].into(), false));
        let later = session.open(b"\x82", true, false);
        session.sent();
        session.feed(&fields(later, &[OK], true).repeat(has_later_response.into()));
        let least = if has_later_response { 0 } else { bytes as u64 };
        (0..3).for_each(|_| assert!((least..least + 200).contains(&session.put_probe())));
        assert_eq!(session.offer_output(), frame(kind::SETTINGS, 0, 0, b""));
        session.sent();
        session.feed(&ack);
    }
}

#[test]
fn cancelled_request_counts_as_unread_until_the_backend_replies_to_something_later() {
    let ack = frame(kind::SETTINGS, flag::ACK, 0, b"");
    for (received, is_unread) in [
        (frame(kind::PING, 0, 0, &[0; 8]), true),
        (fields(1, &[OK], false), true),
        (fields(5, &[OK], false), false),
        (ack.clone(), false),
    ] {
        let mut session = session(true);
        session.feed(&ack);
        assert!(!session.has_abandoned_unread());
        session.close(3);
        session.put_probe();
        session.feed(&received);
        assert_eq!(session.has_abandoned_unread(), is_unread, "{received:?}");
    }
}
