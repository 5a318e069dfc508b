use std::collections::VecDeque;

use futures_util::stream;
use futures_util::task::noop_waker_ref;
use http::{HeaderValue, Request, header};
use http_body_util::StreamBody;

use super::*;
use crate::body::replayable::ReplayableBody;
use crate::body::{Body, BoxError};

/// A connection that takes `at_once` bytes per write, is not ready before every write, and may break.
#[derive(Default)]
struct Sink {
    received: Vec<u8>,
    writes: Vec<usize>,
    /// Bytes per write. 0: no limit.
    at_once: usize,
    breaks_after: Option<usize>,
    blocked: bool,
    /// The number of flushes that are still to return `Pending`.
    flushes_left: usize,
}

impl Sink {
    fn take(&mut self, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.breaks_after.is_some_and(|bytes| self.received.len() >= bytes) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if self.at_once > 0 {
            self.blocked = !self.blocked;
            if self.blocked {
                return Poll::Pending;
            }
        }
        let most = if self.at_once > 0 { self.at_once } else { usize::MAX };
        let before = self.received.len();
        self.received.extend(parts.iter().flat_map(|part| part.iter()).take(most));
        self.writes.push(self.received.len() - before);
        Poll::Ready(Ok(self.received.len() - before))
    }
}

impl UploadTarget for Sink {}

impl AsyncWrite for Sink {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().take(&[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().take(parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.flushes_left > 0 {
            self.flushes_left -= 1;
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A body with these frames. `None` makes one poll return `Pending`.
fn body(frames: Vec<Option<Frame<Bytes>>>) -> Body {
    let mut frames = VecDeque::from(frames);
    Body::boxed(StreamBody::new(stream::poll_fn(move |_| match frames.pop_front() {
        Some(Some(frame)) => Poll::Ready(Some(Ok::<_, BoxError>(frame))),
        Some(None) => Poll::Pending,
        None => Poll::Ready(None),
    })))
}

fn data(bytes: impl Into<Bytes>) -> Option<Frame<Bytes>> {
    Some(Frame::data(bytes.into()))
}

fn upload(length: Option<&'static str>, body: Body) -> Result<UpstreamUpload, RequestHeadError> {
    let mut request = Request::put("/k").body(ReplayableBody::new(body, 1 << 20).start_attempt()).unwrap();
    if let Some(length) = length {
        request.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from_static(length));
    }
    request.headers_mut().insert(header::TRAILER, HeaderValue::from_static("x-sum"));
    let (parts, body) = request.into_parts();
    UpstreamUpload::new(UpstreamRequest::plain(&parts, body))
}

/// Polls until the upload is ready.
fn run(upload: &mut UpstreamUpload, sink: &mut Sink) -> Result<(), UploadError> {
    let mut cx = Context::from_waker(noop_waker_ref());
    for _ in 0..1_000_000 {
        if let Poll::Ready(end) = upload.poll(&mut cx, sink) {
            return end;
        }
    }
    panic!("it never ends");
}

fn body_of(sink: &Sink) -> &[u8] {
    let end = sink.received.windows(4).position(|four| four == b"\r\n\r\n").expect("a whole head");
    &sink.received[end + 4..]
}

#[test]
fn request_head_and_small_frames_are_sent_in_one_write() {
    for (length, frames, sent) in [
        (None, vec![], "0\r\n\r\n"),
        (Some("0"), vec![], ""),
        (Some("5"), vec![data("he"), data("llo")], "hello"),
        (None, vec![data("he"), data("llo")], "2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"),
        (None, vec![data(""), data("x"), data("")], "1\r\nx\r\n0\r\n\r\n"),
    ] {
        let mut upload = upload(length, body(frames)).unwrap();
        let mut sink = Sink::default();
        assert!(run(&mut upload, &mut sink).is_ok() && upload.is_done() && upload.has_sent_bytes());
        assert_eq!((body_of(&sink), sink.writes.len()), (sent.as_bytes(), 1), "{sent:?}");
        assert_eq!(upload.out.capacity(), 0, "its buffer went back");
    }
}

#[test]
fn upload_is_sent_unchanged_despite_partial_writes() {
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", HeaderValue::from_static("7"));
    let large = vec![b'v'; 3 * COLLECTED_BYTES_MAX];
    let frames = || {
        vec![
            data("small"),
            None,
            data(large.clone()),
            data("after"),
            data(large.clone()),
            None,
            None,
            data(vec![b'w'; COLLECTED_BYTES_MAX - 10]),
            data(vec![b'x'; COLLECTED_BYTES_MAX]),
        ]
    };
    for chunked in [true, false] {
        let mut expected = Vec::new();
        for frame in frames().into_iter().flatten() {
            let bytes = frame.into_data().unwrap();
            if chunked {
                expected.extend_from_slice(format!("{:x}\r\n", bytes.len()).as_bytes());
            }
            expected.extend_from_slice(&bytes);
            if chunked {
                expected.extend_from_slice(b"\r\n");
            }
        }
        let mut frames = frames();
        if chunked {
            expected.extend_from_slice(b"0\r\nX-Sum: 7\r\n\r\n");
            frames.push(Some(Frame::trailers(trailers.clone())));
        }
        let length = (!chunked).then_some("131072");
        for at_once in [0, 1, 3, 1_000, COLLECTED_BYTES_MAX, 100_000] {
            let frames: Vec<_> = frames.iter().map(|frame| frame.as_ref().map(copy)).collect();
            let total: usize = frames.iter().flatten().filter_map(|f| f.data_ref().map(Bytes::len)).sum();
            assert!(chunked || total == 131_072, "{total}");
            let mut upload = upload(length, body(frames)).unwrap();
            let mut sink = Sink { at_once, ..Sink::default() };
            assert!(run(&mut upload, &mut sink).is_ok());
            assert!(body_of(&sink) == expected, "{at_once} at once, chunked: {chunked}");
        }
    }
}

fn copy(frame: &Frame<Bytes>) -> Frame<Bytes> {
    match (frame.data_ref(), frame.trailers_ref()) {
        (Some(data), _) => Frame::data(data.clone()),
        (None, Some(trailers)) => Frame::trailers(trailers.clone()),
        (None, None) => unreachable!(),
    }
}

#[test]
fn large_upload_frame_is_sent_without_copy() {
    let large = Bytes::from(vec![b'v'; 4 * COLLECTED_BYTES_MAX]);
    let mut upload = upload(Some("65536"), body(vec![data(large.clone())])).unwrap();
    assert!(run(&mut upload, &mut Sink { breaks_after: Some(0), ..Sink::default() }).is_err());
    assert_eq!(upload.frame.as_ptr(), large.as_ptr());
    let mut sink = Sink::default();
    assert!(run(&mut upload, &mut sink).is_ok());
    assert_eq!((sink.writes.len(), body_of(&sink).len()), (1, large.len()), "with its head, in one write");
}

#[test]
fn upload_with_wrong_content_length_is_never_completed() {
    for (length, frames) in [
        ("5", vec![data("four")]),
        ("5", vec![data("fo"), None, data("ur")]),
        ("5", vec![]),
        ("3", vec![data("four")]),
        ("3", vec![data("fou"), data("r")]),
        ("3", vec![data("fou"), None, data("r")]),
        ("0", vec![data("four")]),
    ] {
        let mut upload = match upload(Some(length), body(frames)) {
            Ok(upload) => upload,
            Err(_) => continue,
        };
        let mut sink = Sink::default();
        assert!(matches!(run(&mut upload, &mut sink), Err(UploadError::Body)), "{length}");
        assert!(!upload.is_done());
        let most = length.parse().unwrap();
        assert!(sink.received.is_empty() || body_of(&sink).len() <= most, "no byte over the length is sent");
    }
}

#[test]
fn failed_upload_body_aborts_the_request() {
    let frames = stream::iter([Ok(Frame::data(Bytes::from_static(b"part"))), Err(BoxError::from("gone"))]);
    let mut upload = upload(None, Body::boxed(StreamBody::new(frames))).unwrap();
    let mut sink = Sink::default();
    assert!(matches!(run(&mut upload, &mut sink), Err(UploadError::Body)));
    assert!(!sink.received.ends_with(LAST_CHUNK) && !upload.is_done());
}

#[test]
fn upload_moves_to_a_new_connection_only_if_no_byte_was_sent() {
    let mut upload = upload(None, body(vec![data("value")])).unwrap();
    let mut dead = Sink { breaks_after: Some(0), ..Sink::default() };
    assert!(matches!(run(&mut upload, &mut dead), Err(UploadError::Connection)));
    assert!(!upload.has_sent_bytes() && !upload.is_done());
    let mut sink = Sink::default();
    assert!(run(&mut upload, &mut sink).is_ok());
    assert_eq!(body_of(&sink), b"5\r\nvalue\r\n0\r\n\r\n");

    let mut half = Sink { breaks_after: Some(3), at_once: 3, ..Sink::default() };
    let mut upload = self::upload(None, body(vec![data("value")])).unwrap();
    assert!(matches!(run(&mut upload, &mut half), Err(UploadError::Connection)));
    assert!(upload.has_sent_bytes() && !upload.is_done());
    assert!(run(&mut upload, &mut Sink::default()).is_ok(), "nothing more to do");
    assert!(!upload.is_done());
}

#[test]
fn request_trailers_are_sent_only_with_chunked_encoding() {
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", HeaderValue::from_static("7"));
    trailers.insert("x-other", HeaderValue::from_static("8"));
    for (length, sent) in [(None, "1\r\na\r\n0\r\nX-Sum: 7\r\n\r\n"), (Some("1"), "a")] {
        let frames = vec![data("a"), Some(Frame::trailers(trailers.clone()))];
        let mut upload = upload(length, body(frames)).unwrap();
        let mut sink = Sink::default();
        assert!(run(&mut upload, &mut sink).is_ok());
        assert_eq!(body_of(&sink), sent.as_bytes());
    }
}

/// A TLS connection takes bytes before its socket does.
#[test]
fn upload_is_complete_only_after_the_flush() {
    let mut upload = upload(Some("5"), body(vec![data("hello")])).unwrap();
    let mut sink = Sink { flushes_left: 1, ..Sink::default() };
    let mut cx = Context::from_waker(noop_waker_ref());
    assert!(
        upload.poll(&mut cx, &mut sink).is_pending() && !upload.is_done(),
        "it would be given back too early"
    );
    assert!(run(&mut upload, &mut sink).is_ok() && upload.is_done());
}

#[tokio::test(start_paused = true)]
async fn each_part_of_a_long_frame_that_the_node_takes_extends_the_deadline() {
    let replayable = ReplayableBody::new(vec![0; 100_000].into(), 0);
    let (parts, body) = Request::put("/k").body(replayable.start_attempt()).unwrap().into_parts();
    let mut upload = UpstreamUpload::new(UpstreamRequest::plain(&parts, body)).unwrap();
    let mut sink = Sink { at_once: 10_000, blocked: true, ..Sink::default() };
    while upload.poll(&mut Context::from_waker(noop_waker_ref()), &mut sink).is_pending() {
        assert_eq!(replayable.client_delay_until(), Some(tokio::time::Instant::now()));
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    assert_eq!(sink.writes.len(), 11);
}
