use http_body_util::{BodyExt, StreamBody};

use super::*;
use crate::body::client::{BodySource, ClientBody};

fn frames(parts: &'static [&'static [u8]]) -> Body {
    let frames = parts.iter().map(|part| Ok::<_, BoxError>(Frame::data(Bytes::from_static(part))));
    Body::boxed(StreamBody::new(futures_util::stream::iter(frames.collect::<Vec<_>>())))
}

async fn all(body: AttemptBody) -> Result<Bytes, BoxError> {
    Ok(body.collect().await?.to_bytes())
}

#[tokio::test]
async fn small_request_body_can_be_replayed_for_every_retry() {
    let transfer = ReplayableBody::new(frames(&[b"ab", b"cd"]), 4);
    let mut first = transfer.start_attempt();
    assert_eq!(first.frame().await.unwrap().unwrap().into_data().unwrap(), "ab");
    assert!(!transfer.has_ended());
    let second = transfer.start_attempt();
    assert!(first.frame().await.unwrap().is_err(), "the newer attempt took over");
    assert_eq!(all(second).await.unwrap(), "abcd");
    assert!(transfer.has_ended() && transfer.replayable());
    assert_eq!(all(transfer.start_attempt()).await.unwrap(), "abcd");
    assert_eq!(transfer.client_delay_until(), None, "the client has delayed nothing");
}

#[tokio::test]
async fn request_body_over_the_replay_limit_cannot_be_replayed() {
    let transfer = ReplayableBody::new(frames(&[b"ab", b"cde"]), 4);
    assert_eq!(transfer.held_bytes(), 4);
    assert!(transfer.replayable());
    assert_eq!(all(transfer.start_attempt()).await.unwrap(), "abcde");
    assert!(!transfer.replayable());
}

#[tokio::test]
async fn request_body_of_many_frames_is_merged_and_can_be_replayed() {
    for count in [BUFFERED_FRAMES_MAX, BUFFERED_FRAMES_MAX + 1, 3 * BUFFERED_FRAMES_MAX] {
        let crumbs = (0..count).map(|_| Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"x"))));
        let body = Body::boxed(StreamBody::new(futures_util::stream::iter(crumbs)));
        let transfer = ReplayableBody::new(body, 1 << 20);
        assert_eq!(all(transfer.start_attempt()).await.unwrap().len(), count);
        assert!(transfer.replayable());
        assert!(transfer.shared.as_ref().unwrap().borrow().buffered.len() <= BUFFERED_FRAMES_MAX);
        assert_eq!(all(transfer.start_attempt()).await.unwrap().len(), count);
    }
}

#[tokio::test]
async fn tiny_frames_kept_for_replay_are_copied_to_free_their_buffers() {
    let pages: Vec<_> = [b'a', b'b', b'c'].map(|byte| Bytes::from(vec![byte; 16 << 10])).into();
    let crumbs: Vec<_> = pages.iter().map(|page| Ok::<_, BoxError>(Frame::data(page.slice(..1)))).collect();
    let transfer =
        ReplayableBody::new(Body::boxed(StreamBody::new(futures_util::stream::iter(crumbs))), 1 << 20);
    for _ in 0..2 {
        assert_eq!(all(transfer.start_attempt()).await.unwrap(), "abc");
    }
    let free: Vec<_> = pages.iter().map(Bytes::is_unique).collect();
    assert_eq!(free, [false, true, true], "a body that comes whole is not copied");
}

#[tokio::test]
async fn fully_buffered_request_body_has_a_known_length() {
    let time = Duration::from_secs(60);
    for (keep_max, length, replayable) in
        [(9, Some(6), true), (6, Some(6), true), (5, None, true), (3, None, false), (0, None, false)]
    {
        let transfer = ReplayableBody::new(frames(&[b"ab", b"cd", b"ef"]), keep_max);
        assert!(transfer.is_open_ended());
        transfer.read_ahead(time).await;
        let body = transfer.start_attempt();
        assert_eq!(body.buffered_length(), length, "{keep_max}");
        assert_eq!(all(body).await.unwrap(), "abcdef", "{keep_max}");
        assert_eq!(transfer.replayable(), replayable, "{keep_max}");
    }
    assert!(!ReplayableBody::new(Body::from("abc"), 9).is_open_ended());
}

#[tokio::test]
async fn empty_request_body_can_be_replayed_without_a_buffer() {
    let transfer = ReplayableBody::new(Body::empty(), 0);
    let body = transfer.start_attempt();
    assert!(body.is_end_stream() && transfer.replayable() && transfer.has_ended());
    assert_eq!(body.size_hint().exact(), Some(0));
}

#[tokio::test]
async fn request_trailers_are_replayed_with_the_body() {
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", "7".parse().unwrap());
    let stream = futures_util::stream::iter([
        Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"ab"))),
        Ok(Frame::trailers(trailers.clone())),
    ]);
    let transfer = ReplayableBody::new(Body::boxed(StreamBody::new(stream)), 4);
    for _ in 0..2 {
        let sent = transfer.start_attempt().collect().await.unwrap();
        assert_eq!(sent.trailers(), Some(&trailers));
        assert_eq!(sent.to_bytes(), "ab");
    }
}

#[tokio::test]
async fn failed_request_body_cannot_be_replayed() {
    let stream =
        futures_util::stream::iter([Ok(Frame::data(Bytes::from_static(b"ab"))), Err(BoxError::from("gone"))]);
    let transfer = ReplayableBody::new(Body::boxed(StreamBody::new(stream)), 9);
    assert!(all(transfer.start_attempt()).await.is_err());
    assert!(transfer.failure() == Some(Reason::RequestBody) && !transfer.replayable());
}

#[tokio::test]
async fn end_of_buffering_frees_sent_frames_and_loses_no_others() {
    for (buffered, sent) in (0..=3).flat_map(|buffered| (0..=3).map(move |sent| (buffered, sent))) {
        let body = ReplayableBody::new(frames(&[b"a", b"b", b"c"]), 9);
        let attempt = async |frames| {
            let mut attempt = body.start_attempt();
            for _ in 0..frames {
                attempt.frame().await;
            }
            attempt
        };
        attempt(buffered).await;
        let last = attempt(sent).await;
        body.stop_buffering();
        let is_freed = body.shared.as_ref().unwrap().borrow().buffered.capacity() == 0;
        assert_eq!(is_freed, sent >= buffered, "{sent} of {buffered}");
        assert_eq!(all(last).await.unwrap(), "abc"[sent..]);
    }
}

/// A client with a long body, of which this many bytes always wait in its socket.
struct ArrivedBytes(u64);

impl BodySource for ArrivedBytes {
    fn poll_body(&self, _: u64, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[0; 1_000])))))
    }

    fn splice(&self, _: u64, bytes_min: u64, _: &Context<'_>) -> Option<SplicedBytes> {
        (self.0 >= bytes_min).then(SplicedBytes::default)
    }

    fn remaining_size(&self, _: u64) -> Option<SizeHint> {
        Some(SizeHint::with_exact(1 << 30))
    }

    fn awaits_continue(&self, _: u64) -> bool {
        false
    }

    fn abandon(&self, _: u64) {}

    fn count_stall(&self) {}
}

fn long_upload(arrived: u64, buffered_bytes_max: usize) -> ReplayableBody {
    let client = ClientBody::new(Rc::new(ArrivedBytes(arrived)), 0, Duration::MAX);
    ReplayableBody::new(client.into(), buffered_bytes_max)
}

fn is_spliced(attempt: &mut AttemptBody, is_connection_alive: bool) -> bool {
    attempt.splice(&Context::from_waker(std::task::Waker::noop()), || is_connection_alive).is_some()
}

#[tokio::test]
async fn splice_gives_up_the_retry_only_beyond_the_limit_on_a_live_connection() {
    for (arrived, is_alive, expected) in [(59_000, true, false), (59_001, false, false), (59_001, true, true)]
    {
        let body = long_upload(arrived, 60_000);
        let mut attempt = body.start_attempt();
        attempt.frame().await;
        assert_eq!(is_spliced(&mut attempt, is_alive), expected, "{arrived} {is_alive}");
        assert_eq!(body.replayable(), !expected, "{arrived} {is_alive}");
    }
}

#[tokio::test]
async fn only_the_newest_attempt_splices_and_only_after_the_buffered_frames() {
    let body = long_upload(1 << 20, 60_000);
    let mut first = body.start_attempt();
    first.frame().await;
    let mut second = body.start_attempt();
    assert!(!is_spliced(&mut first, true) && !is_spliced(&mut second, true));
    second.frame().await;
    assert!(is_spliced(&mut second, true));
}
