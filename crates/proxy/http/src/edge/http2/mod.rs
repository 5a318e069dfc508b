//! HTTP/2 (RFC 9113) towards clients.
//!
//! [`Http2Connection`] ties the modules together. `wire` owns the socket. `session` is the protocol without a socket,
//! and `streams` its open streams. `request` reads a head into the same form as an HTTP/1.1 head. `response` is the
//! task of one request, and `tunnel` a stream that has become a WebSocket. `stream_limit` holds back a flood.
//!
//! The crate `h2` could do the same. It serves both sides of a connection on any number of threads, which costs some
//! 20,000 instructions per request. This implementation takes some 9,000.

mod request;
mod response;
mod session;
mod stream_limit;
mod streams;
mod tunnel;
mod wire;

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Method, Request};
use ringway_net::edge::{Transport, intake};
use tokio::time::{Instant, Sleep, sleep_until};

use super::connection::{ConnectionContext, GracefulConnection};
use super::gate::{RequestGate, RequestHandler};
use super::http1::request::HeadBounds;
use super::respond::PendingResponse;
use super::timing::ConnectionClock;
use super::{ConnectionInfo, WorkerService};
use crate::body::client::{BodySource, ClientBody};
use crate::body::{Body, UnparsedHead};
use crate::counters::ConnectionEnd;
use crate::http1::unparsed_head::MayTunnel;
use request::Http2RequestHead;
use response::ResponseTask;
use session::{Http2Limits, Http2Session, RequestEvent};
use stream_limit::StreamLimit;
use streams::StreamId;
use wire::Http2Wire;

/// A client that has sent nothing for this long is pinged, and must send something within the same time.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How long a client may take to confirm the first GOAWAY. Then the final GOAWAY follows without the confirmation (RFC
/// 9113 §6.8 asks for at least one round trip), and a connection without open streams can end.
const GOAWAY_CONFIRMATION_TIME: Duration = Duration::from_secs(1);

/// One connection, which [`super::connection`] drives.
pub(super) struct Http2Connection<T: Transport, S, C: RequestHandler> {
    wire: Rc<Http2Wire<T>>,
    keep_alive: KeepAlive,
    stream_limit: StreamLimit,
    info: ConnectionInfo,
    clock: Rc<ConnectionClock>,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<C>,
    /// Set when the socket is closed.
    end: Option<ConnectionEnd>,
}

impl<T: Transport, S: WorkerService, C: RequestHandler> Http2Connection<T, S, C> {
    /// A connection whose first bytes have already been read.
    pub(super) fn new(
        stream: T,
        first_bytes: &[u8],
        info: ConnectionInfo,
        clock: Rc<ConnectionClock>,
        worker: Rc<ConnectionContext<S>>,
        gate: RequestGate<C>,
    ) -> Self {
        let options = &worker.options;
        let head = HeadBounds { bytes_max: options.header_bytes_max, fields_max: options.headers_max };
        let websockets = worker.service.opens_websockets();
        let limits = Http2Limits {
            streams_max: options.streams_max,
            head,
            websockets,
            isolates_streams: worker.service.isolates_streams(),
        };
        let wire = Http2Wire::new(stream, first_bytes, limits, Rc::clone(&clock), worker.counters.clone());
        Self {
            wire,
            keep_alive: KeepAlive::new(),
            stream_limit: StreamLimit::default(),
            info,
            clock,
            worker,
            gate,
            end: None,
        }
    }

    /// Exchanges frames with the client until the connection ends.
    #[inline(always)]
    fn poll_frames(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd> {
        if self.keep_alive.poll_lost(&self.clock, &self.wire, cx).is_ready() {
            tracing::debug!("a client did not respond to a ping");
            return Poll::Ready(ConnectionEnd::Broken);
        }
        let is_late = intake::delays_arrivals();
        self.wire.begin_turn(is_late);
        if is_late || self.stream_limit.is_lowered() {
            self.stream_limit.review(self.worker.tasks.intake(), &self.wire, cx);
        }
        loop {
            match ready!(self.wire.poll_event(cx, &self.worker.service.wants())) {
                Ok(event) => self.begin(event),
                Err(end) => return Poll::Ready(end),
            }
            if self.wire.has_too_many_resets() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Answers an event of the session in a task of its own.
    fn begin(&self, event: RequestEvent) {
        let (worker, info) = (&self.worker, self.info);
        let waiting_streams = &self.stream_limit.waiting_streams;
        let (id, head_only, pending_response) = match event {
            RequestEvent::Request(id, head) => {
                let head_only = head.parts.method == Method::HEAD;
                let request = self.request(id, head);
                (
                    id,
                    head_only,
                    PendingResponse::new(request, info, worker, &self.clock, &self.gate, waiting_streams),
                )
            }
            RequestEvent::Connect(id, mut head) => {
                head.parts.extensions.insert(MayTunnel::Stream);
                let request = Request::from_parts(head.parts, Body::empty());
                (
                    id,
                    false,
                    PendingResponse::new(request, info, worker, &self.clock, &self.gate, waiting_streams),
                )
            }
            RequestEvent::Refused(id, rejection) => {
                tracing::debug!(reason = %rejection.refusal.reason, rejection.refusal.detail, "a request was refused");
                let response =
                    worker.service.refused(rejection.refusal.reason, rejection.refusal.detail, info);
                (id, rejection.head_only, PendingResponse::refused(response, worker, &self.clock))
            }
        };
        worker.tasks.spawn(ResponseTask::new(pending_response, &self.wire, id, head_only, &worker.date));
    }

    fn request(&self, id: StreamId, head: Http2RequestHead) -> Request<Body> {
        let body = if self.wire.remaining_size(id.into()).is_none() {
            Body::empty()
        } else {
            let source = Rc::clone(&self.wire) as Rc<dyn BodySource>;
            ClientBody::new(source, id.into(), self.worker.options.body_idle_timeout).into()
        };
        Request::from_parts(head.parts, body.with_unparsed_head(head.lines.map(UnparsedHead::Request)))
    }
}

impl<T: Transport, S: WorkerService, C: RequestHandler> GracefulConnection for Http2Connection<T, S, C> {
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd> {
        let end = match self.end {
            Some(end) => end,
            None => {
                let end = ready!(self.poll_frames(cx));
                self.wire.hang_up();
                *self.end.insert(end)
            }
        };
        self.wire.poll_uploads_read(cx).map(|()| end)
    }

    /// Tells the client that the connection ends, and finishes the open streams.
    fn finish(&mut self) {
        self.wire.send_frames(Http2Session::begin_shutdown);
        self.keep_alive.check_after(GOAWAY_CONFIRMATION_TIME);
    }

    fn drain(&mut self) {
        self.wire.begin_drain();
        self.finish();
    }
}

impl<T: Transport, S, C: RequestHandler> Drop for Http2Connection<T, S, C> {
    fn drop(&mut self) {
        self.keep_alive.set_full(false, &self.wire);
        self.wire.hang_up();
    }
}

/// Pings a silent client with open streams. A client that sends anything counts as alive, because its reply to the ping
/// may be queued behind other data.
struct KeepAlive {
    /// The time of a ping after which the client has sent nothing.
    pinged_at: Option<Instant>,
    /// The time of the last ping that the client has replied to. The client has read all that preceded it.
    confirmed_at: Option<Instant>,
    /// Fires when the client must be checked next.
    timer: Pin<Box<Sleep>>,
    /// Whether the timer holds the connection's waker. Reading the timer's state costs one load. Polling the timer
    /// costs much more.
    is_armed: bool,
    /// The connection counts as one at its limit of streams. The timer checks that, so that requests pay nothing.
    is_full: bool,
}

impl KeepAlive {
    fn new() -> Self {
        Self {
            pinged_at: None,
            confirmed_at: None,
            timer: Box::pin(sleep_until(Instant::now() + PING_INTERVAL)),
            is_armed: false,
            is_full: false,
        }
    }

    fn set_full<T>(&mut self, is_full: bool, wire: &Http2Wire<T>) {
        wire.counters.full_connections.add(i64::from(is_full) - i64::from(self.is_full));
        self.is_full = is_full;
    }

    /// Checks the client after this time.
    fn check_after(&mut self, time: Duration) {
        self.timer.as_mut().reset(Instant::now() + time);
        self.is_armed = false;
    }

    /// Ready when a pinged client has stayed silent beyond its time for reading. Also ends the wait for the confirmation
    /// of a GOAWAY.
    fn poll_lost<T: Transport>(
        &mut self,
        clock: &ConnectionClock,
        wire: &Http2Wire<T>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        loop {
            if self.is_armed && !self.timer.is_elapsed() {
                return Poll::Pending;
            }
            self.is_armed = tokio::task::coop::has_budget_remaining();
            ready!(self.timer.as_mut().poll(cx));
            self.check_after(PING_INTERVAL);
            self.set_full(wire.send_frames(|session| session.is_full()), wire);
            if wire.is_lingering() || wire.send_frames(Http2Session::end_shutdown) {
                continue;
            }
            let now = Instant::now();
            // Many clients do not read between two requests. The idle timeout ends their connections in order.
            if clock.take_received() || wire.send_frames(|session| session.streams.is_empty()) {
                self.confirmed_at = self.pinged_at.take().or(self.confirmed_at);
            } else if let Some(pinged_at) = self.pinged_at {
                if self.is_reply_overdue(clock, pinged_at, now) {
                    return Poll::Ready(());
                }
            } else {
                self.pinged_at = Some(now);
                wire.send_frames(Http2Session::put_ping);
            }
        }
    }

    /// A ping waits behind the DATA that the client has not read.
    fn is_reply_overdue(&self, clock: &ConnectionClock, pinged_at: Instant, now: Instant) -> bool {
        let follows_data = clock.active_at() > self.confirmed_at;
        let pause = if follows_data { clock.allowed_pause() } else { Duration::ZERO };
        // The timeout for writes judges a client whose socket is full.
        !clock.is_write_blocked() && now >= clock.after_reading(pinged_at + pause)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::edge::EdgeOptions;
    use crate::edge::tests::{QUIET_FRAME, serve_counted_stream, serve_stream, serve_stream_with};
    use crate::http1::output_buffer::OutputBuffer;
    use crate::http2::frame::{PREFACE, setting};
    use crate::http2::hpack;
    use ringway_net::edge::DrainSignal;
    use ringway_net::edge::linger::Linger;

    async fn serve(stream: DuplexStream) -> (ConnectionEnd, Duration) {
        serve_stream(stream, true, Rc::default()).await
    }

    #[tokio::test(start_paused = true)]
    async fn http2_connection_without_ping_ack_is_closed() {
        let (mut client, server) = duplex(1 << 16);
        client.write_all(&preface_and_request("/never").concat()).await.unwrap();
        let (end, lasted) = serve(server).await;
        // The client sent its preface in the first interval, was silent in the second, and was pinged in the third.
        assert_eq!((end, lasted), (ConnectionEnd::Broken, PING_INTERVAL * 3));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(
            received.windows(5).filter(|head| *head == [0, 0, 8, 6, 0]).count(),
            1,
            "one ping in {received:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_client_without_streams_keeps_its_connection_until_the_idle_timeout() {
        for seconds in [45, 75, 600] {
            let options =
                EdgeOptions { idle_timeout: Duration::from_secs(seconds), ..EdgeOptions::default() };
            let lasted = silent_reader(10, false, options, Rc::default()).await;
            assert!((seconds..seconds + 10).contains(&lasted), "{seconds}: {lasted}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_counts_as_full_while_it_is_at_its_limit_of_streams() {
        for (streams_max, expected) in [(1, 1), (2, 0)] {
            let (mut client, server) = duplex(1 << 16);
            client.write_all(&preface_and_request("/never").concat()).await.unwrap();
            let counters = std::sync::Arc::new(crate::counters::EdgeCounters::default());
            let options = EdgeOptions { streams_max, ..EdgeOptions::default() };
            let meanwhile = async {
                tokio::time::sleep(PING_INTERVAL * 5 / 2).await;
                counters.full_connections.value()
            };
            let (_, full) = tokio::join!(
                serve_counted_stream(server, true, Rc::default(), options, counters.clone()),
                meanwhile
            );
            assert_eq!((full, counters.full_connections.value()), (expected, 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_stream_holds_no_memory_of_its_sent_frames() {
        let (mut client, server) = duplex(1 << 16);
        client.write_all(&preface_and_request("/quiet").concat()).await.unwrap();
        let check = async {
            let mut received = Vec::new();
            let _ = tokio::time::timeout(PING_INTERVAL / 2, client.read_to_end(&mut received)).await;
            QUIET_FRAME.with(|frame| assert!(received.ends_with(frame) && frame.is_unique(), "{received:?}"));
        };
        tokio::join!(serve(server), check);
    }

    /// The reply to a ping may be late when a client uploads slowly: it is queued behind the upload.
    #[tokio::test(start_paused = true)]
    async fn http2_connection_with_incoming_frames_stays_open_without_ping_ack() {
        let (mut client, server) = duplex(1 << 16);
        let sending = async {
            client.write_all(&preface_and_request("/never").concat()).await.unwrap();
            for _ in 0..10 {
                tokio::time::sleep(PING_INTERVAL).await;
                // WINDOW_UPDATE of one byte.
                client.write_all(b"\0\0\x04\x08\0\0\0\0\0\0\0\0\x01").await.unwrap();
            }
        };
        let ((end, lasted), ()) = tokio::join!(serve(server), sending);
        assert_eq!(end, ConnectionEnd::Broken);
        assert!(lasted >= PING_INTERVAL * 11, "{lasted:?}");
    }

    /// A client's preface with wide windows, and a request.
    fn preface_and_request(path: &str) -> [Vec<u8>; 2] {
        let mut settings = OutputBuffer::none();
        settings.put_settings(&[(setting::INITIAL_WINDOW_SIZE, 1 << 30)], 1 << 30);
        [[PREFACE, &settings[..]].concat(), request(1, path)]
    }

    fn request(id: StreamId, path: &str) -> Vec<u8> {
        let [mut block, mut request] = [(); 2].map(|()| OutputBuffer::none());
        for (name, value) in [(":method", "GET"), (":scheme", "http"), (":path", path), (":authority", "h")] {
            hpack::put_field(&mut block, name.as_bytes(), value.as_bytes());
        }
        request.put_block(id, &block, true, id == 1);
        request.to_vec()
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_crosses_the_goaway_of_an_idle_timeout_is_served_to_its_end() {
        for delay in [1, 200, 900].map(Duration::from_millis) {
            let ((mut client, server), [preface, request]) = (duplex(1 << 16), preface_and_request("/never"));
            let idle_timeout = Duration::from_secs(2);
            let send = async {
                client.write_all(&preface).await.unwrap();
                tokio::time::sleep(idle_timeout + delay).await;
                client.write_all(&request).await.unwrap();
            };
            let options = EdgeOptions { idle_timeout, ..EdgeOptions::default() };
            let ((_, lasted), ()) =
                tokio::join!(serve_stream_with(server, true, Rc::default(), options), send);
            assert!(lasted > PING_INTERVAL * 2, "only the unanswered ping ends it: {lasted:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_timeout_begins_after_the_time_for_reading_and_pings_do_not_delay_it() {
        let (client, server) = duplex(1 << 16);
        let call = async {
            let (mut client, mut connection) = h2::client::handshake(client).await.unwrap();
            let _open =
                client.send_request(Request::get("http://h/bytes?40000").body(()).unwrap(), true).unwrap();
            let give_up = Instant::now() + Duration::from_secs(1_000);
            let mut pings = connection.ping_pong().unwrap();
            while tokio::time::timeout(Duration::from_secs(19), &mut connection).await.is_err()
                && Instant::now() < give_up
            {
                let _ = pings.poll_pong(&mut Context::from_waker(std::task::Waker::noop()));
                pings.send_ping(h2::Ping::opaque()).unwrap();
            }
        };
        let options = EdgeOptions { body_idle_timeout: Duration::from_secs(3_600), ..EdgeOptions::default() };
        let expected = options.idle_timeout + Duration::from_secs(5);
        let (end, ()) = tokio::join!(serve_stream_with(server, true, Rc::default(), options), call);
        assert_eq!(end, (ConnectionEnd::IdleTimeout, expected));
    }

    /// Seconds for which a silent client keeps its connection, if its kernel takes a whole response of this size.
    async fn silent_reader(
        bytes: usize,
        has_open_stream: bool,
        options: EdgeOptions,
        drain: Rc<DrainSignal>,
    ) -> u64 {
        let (mut client, server) = duplex(bytes + 4_096);
        client.write_all(&preface_and_request(&format!("/bytes?{bytes}")).concat()).await.unwrap();
        if has_open_stream {
            client.write_all(&request(3, "/never")).await.unwrap();
        }
        serve_stream_with(server, true, drain, options).await.1.as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_gets_time_by_the_size_of_its_response_also_in_a_stop() {
        for (bytes, seconds) in [(800_000, 100), (1_600_000, 200), (4_000_000, 300)] {
            for (idle_seconds, has_open_stream, is_stopping) in
                [(3_600, true, false), (10, false, false), (3_600, false, true)]
            {
                let drain = Rc::<DrainSignal>::default();
                if is_stopping {
                    drain.begin();
                }
                let [idle_timeout, body_idle_timeout] = [idle_seconds, 3_600].map(Duration::from_secs);
                let options = EdgeOptions { idle_timeout, body_idle_timeout, ..EdgeOptions::default() };
                let lasted = silent_reader(bytes, has_open_stream, options, drain).await;
                assert!(
                    (seconds..=seconds + 20).contains(&lasted),
                    "{bytes} {idle_seconds} {is_stopping}: {lasted}"
                );
            }
        }
        for (bytes, seconds) in [(10, 60), (4_000_000, 300)] {
            assert_eq!(silent_reader(bytes, true, EdgeOptions::default(), Rc::default()).await, seconds);
        }
    }

    /// Between two requests, many clients do not read from their connection.
    #[tokio::test(start_paused = true)]
    async fn drain_closes_idle_http2_connection_without_ping_ack_after_goaway() {
        let (mut client, server) = duplex(1 << 16);
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let drain = Rc::<DrainSignal>::default();
        drain.begin();
        let (end, lasted) = serve_stream(server, true, drain).await;
        assert_eq!((end, lasted), (ConnectionEnd::Finished, GOAWAY_CONFIRMATION_TIME + Linger::PAUSE_MAX));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        let last_streams: Vec<_> = received
            .windows(13)
            .filter(|frame| frame[..9] == [0, 0, 8, 7, 0, 0, 0, 0, 0])
            .map(|frame| &frame[9..])
            .collect();
        assert_eq!(last_streams, [&[0x7f, 0xff, 0xff, 0xff], &[0; 4]], "last streams of the two GOAWAYs");
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_http2_connection_with_ping_acks_stays_open() {
        let (client, server) = duplex(1 << 16);
        let quiet = async {
            let (mut client, connection) = h2::client::handshake(client).await.unwrap();
            let _open = client.send_request(Request::get("http://h/never").body(()).unwrap(), true).unwrap();
            let _ = tokio::time::timeout(PING_INTERVAL * 20, connection).await;
            drop(client);
        };
        let ((_, lasted), ()) = tokio::join!(serve(server), quiet);
        assert_eq!(lasted, PING_INTERVAL * 20, "until it went");
    }
}
