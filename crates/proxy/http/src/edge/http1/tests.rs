//! Tests of what cannot be observed from outside: which connections hold a buffer, and which tasks are woken.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::timeout;

use super::wire::ClientPolicy;
use super::*;
use crate::edge::memory::AlwaysReadable;
use crate::http1::head::FIELDS_MAX;
use crate::http1::unparsed_head::InspectedHeaders;

const HABITS: ClientPolicy = ClientPolicy { pause_max: Duration::from_secs(30), abort_on_close: false };
const BOUNDS: HeadBounds = HeadBounds { bytes_max: 64 << 10, fields_max: FIELDS_MAX };

fn wire() -> (DuplexStream, Rc<Http1Wire<AlwaysReadable<DuplexStream>>>) {
    let (client, server) = duplex(1 << 20);
    let counters = Arc::<EdgeCounters>::default();
    let wire = Http1Wire::new(AlwaysReadable(server), b"", ConnectionClock::new(false), counters, HABITS);
    (client, Rc::new(wire))
}

/// The next head, if it has arrived.
async fn head(wire: &Http1Wire<AlwaysReadable<DuplexStream>>) -> Option<NextHead> {
    poll_fn(|cx| {
        Poll::Ready(match wire.poll_head(cx, BOUNDS, || InspectedHeaders::ALL) {
            Poll::Ready(next) => Some(next),
            Poll::Pending => None,
        })
    })
    .await
}

fn holds_a_buffer(wire: &Http1Wire<AlwaysReadable<DuplexStream>>) -> bool {
    wire.state.borrow().input.capacity() > 0
}

#[tokio::test]
async fn connection_holds_a_read_buffer_only_while_it_has_unread_bytes() {
    let (mut client, wire) = wire();
    assert!(head(&wire).await.is_none() && !holds_a_buffer(&wire), "idle");
    client.write_all(b"PUT /a HTTP/1.1\r\nhost: x\r\n").await.unwrap();
    assert!(head(&wire).await.is_none() && holds_a_buffer(&wire), "half a head");
    client.write_all(b"content-length: 6\r\n\r\nab").await.unwrap();
    assert!(
        matches!(head(&wire).await, Some(NextHead::Head(_))) && holds_a_buffer(&wire),
        "a piece of a body"
    );

    let mut body = Body::from(wire.hand_out_body());
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "ab");
    assert!(!holds_a_buffer(&wire), "the rest of the body is not here");
    client.write_all(b"cdefGET /b").await.unwrap();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "cdef");
    assert!(body.frame().await.is_none() && holds_a_buffer(&wire), "the next request has begun");
    client.write_all(b" HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert!(matches!(head(&wire).await, Some(NextHead::Head(_))) && !holds_a_buffer(&wire), "under way");
}

#[tokio::test]
async fn body_handle_of_a_finished_request_cannot_read_the_next_request() {
    let (mut client, wire) = wire();
    let request = b"PUT /a HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nab";
    client.write_all(&request.repeat(2)).await.unwrap();
    assert!(head(&wire).await.is_some());
    let mut first = Body::from(wire.hand_out_body());
    assert_eq!(first.frame().await.unwrap().unwrap().into_data().unwrap(), "ab");
    assert!(head(&wire).await.is_some());
    let mut second = Body::from(wire.hand_out_body());
    assert!(http_body::Body::is_end_stream(&first));
    assert!(first.frame().await.is_none(), "the buffered bytes belong to the next request");
    drop(first);
    assert!(wire.state.borrow().is_body_held, "dropping the first body does not release the second");
    assert_eq!(second.frame().await.unwrap().unwrap().into_data().unwrap(), "ab");
}

#[tokio::test]
async fn connection_closes_even_if_the_service_still_holds_a_request_body() {
    let (mut client, wire) = wire();
    client.write_all(b"PUT /a HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\na").await.unwrap();
    assert!(head(&wire).await.is_some());
    let _body = wire.hand_out_body();
    wire.hang_up();
    let mut byte = [0];
    let closed = timeout(Duration::from_secs(10), client.read(&mut byte)).await.expect("it is closed");
    assert_eq!(closed.unwrap(), 0);
}

/// While a connection closes, received bytes are dropped. If the body continued after them, it would have a gap and
/// still look complete.
#[tokio::test]
async fn request_body_fails_when_its_connection_closes() {
    let (mut client, wire) = wire();
    client.write_all(b"PUT /a HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\n\r\nab").await.unwrap();
    assert!(head(&wire).await.is_some());
    let mut body = Body::from(wire.hand_out_body());
    let mut closing = pin!(close(&wire));
    assert!(
        poll_fn(|cx| Poll::Ready(closing.as_mut().poll(cx))).await.is_pending(),
        "the client is still there"
    );
    client.write_all(b"cdef").await.unwrap();
    assert!(body.frame().await.unwrap().is_err());
    drop(client);
    timeout(Duration::from_secs(10), closing).await.expect("the client has closed");
}

#[tokio::test]
async fn reader_of_a_request_body_is_woken_when_the_connection_ends() {
    let first = b"PUT /a HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\n";
    let counters = Arc::<EdgeCounters>::default();
    let clock = ConnectionClock::new(false);
    let wire = Rc::new(Http1Wire::new(Slow { flushes: 0 }, first, clock, counters, HABITS));
    assert!(poll_fn(|cx| Poll::Ready(wire.poll_head(cx, BOUNDS, || InspectedHeaders::ALL).is_ready())).await);
    let mut body = Body::from(wire.hand_out_body());
    let reader = tokio::task::LocalSet::new();
    let reading = reader.spawn_local(async move {
        let cut = body.frame().await.unwrap().is_err();
        cut && body.frame().await.is_none()
    });
    let is_notified = reader.run_until(async {
        while wire.state.borrow().reader_waker.is_none() {
            tokio::task::yield_now().await;
        }
        wire.hang_up();
        reading.await.unwrap()
    });
    assert!(timeout(Duration::from_secs(10), is_notified).await.expect("it is woken"));
}

/// TLS has taken the response and the socket has not. The connection is idle only after the flush.
#[tokio::test]
async fn response_is_recorded_as_delayed_if_the_socket_flush_has_to_wait() {
    for (flushes, paused) in [(0, false), (1, true)] {
        let counters = Arc::<EdgeCounters>::default();
        let clock = ConnectionClock::new(false);
        let wire = Http1Wire::new(Slow { flushes }, b"", clock, counters, HABITS);
        let (mut response, facts) = (Response::new(Body::from("ok")), Http1RequestFacts::unknown(false));
        let mut answer = ResponseWriter::new(
            &mut response,
            &facts,
            true,
            &DateCache::default(),
            Instant::now(),
            HABITS.pause_max,
        );
        poll_fn(|cx| answer.poll_send(&wire, cx)).await.unwrap();
        assert_eq!(answer.has_paused(), paused);
    }
}

/// A stream that accepts all writes, never becomes readable and never wakes a reader. Its flush is pending `flushes`
/// times.
struct Slow {
    flushes: u32,
}

impl Transport for Slow {
    fn poll_readable(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Pending
    }
}

impl tokio::io::AsyncRead for Slow {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Poll::Pending
    }
}

impl tokio::io::AsyncWrite for Slow {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        if self.flushes == 0 {
            return Poll::Ready(Ok(()));
        }
        self.flushes -= 1;
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn truncated_request_body_does_not_report_end_of_stream() {
    let (mut client, wire) = wire();
    client.write_all(b"PUT /a HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\na").await.unwrap();
    assert!(head(&wire).await.is_some());
    let mut body = Body::from(wire.hand_out_body());
    wire.hang_up();
    assert!(!http_body::Body::is_end_stream(&body));
    assert!(body.frame().await.unwrap().is_err());
}

#[tokio::test]
async fn pipelined_input_is_read_ahead_up_to_one_buffer() {
    let (mut client, wire) = wire();
    client.write_all(b"GET /a HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert!(head(&wire).await.is_some());
    client.write_all(&vec![b'x'; 200_000]).await.unwrap();
    for _ in 0..5 {
        assert!(poll_fn(|cx| Poll::Ready(wire.poll_broken(NextOutput::Head, cx))).await.is_pending());
    }
    let held = wire.state.borrow().input.len();
    assert!((1..=64 << 10).contains(&held), "{held} bytes");
}

#[tokio::test]
async fn connection_is_not_parked_while_a_request_watches_its_client_or_while_it_finishes() {
    let (_client, wire) = wire();
    let (_of_future, body) = (Rc::clone(&wire), wire.hand_out_body());
    assert!(!wire.can_park());
    drop(body);
    assert!(wire.can_park());
    wire.finish();
    assert!(!wire.can_park());
}
