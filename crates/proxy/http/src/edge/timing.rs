//! A connection's timeouts: for a request's head, for the next request, and for a client that does not read.
//!
//! An event only stores *since when* the connection waits. Each connection has one timer. When the timer fires, the
//! connection computes which deadline is due. The timer is moved to an earlier time only when an earlier deadline
//! appears. So a request costs two clock readings and almost never touches the timer.
//!
//! A written byte is not delivered yet. Two kernels hold it on its way:
//!
//! - This kernel holds little ([`ConnectionClock::limit_unsent_bytes`]), so a write succeeds soon after the client reads.
//!   It holds more only for a client that has read much and fast ([`ConnectionClock::adapt_unsent_limit`]).
//! - The client and its kernel may hold megabytes, and nothing shows how fast they are read
//!   ([`ConnectionClock::allow_reading`]). A client that has taken a burst pauses meanwhile. Over HTTP/2, pings and the end
//!   of the connection wait behind those bytes.

use std::cell::Cell;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ringway_net::edge::Transport;
use ringway_net::socket::UnsentLimit;
use tokio::time::Instant;

use super::options::EdgeOptions;
use crate::body::ClientPause;
use crate::clock;
use crate::counters::ConnectionEnd;

/// Time that a slow reader gets for each byte, which is 8 kB/s.
const READING_TIME_PER_BYTE: Duration = Duration::from_micros(125);
/// Most time that a slow reader gets for the bytes in the kernels of both sides. A dead client is noticed this much later.
pub(crate) const READING_TIME_MAX: Duration = Duration::from_secs(300);
/// The time for the 512 KiB that both kernels may take although the client reads nothing.
const UNREAD_BYTES_TIME: Duration = READING_TIME_PER_BYTE.saturating_mul(512 << 10);
/// Most time that a burst adds to the limit for a pause. `curl --limit-rate` reads for up to 100 s in advance.
const BURST_TIME_MAX: Duration = Duration::from_secs(90);
/// A shorter limit for a pause than this, the default, says that the operator wants quick cuts. A burst adds nothing to it.
const PATIENT_LIMIT_MIN: Duration = Duration::from_secs(30);
/// A client for which one write has waited this long is slow.
const SLOW_WRITE_TIME: Duration = Duration::from_millis(100);

/// How long each kind of waiting may last.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionTimeouts {
    head: Duration,
    idle: Duration,
    body: Duration,
}

impl ConnectionTimeouts {
    pub(crate) fn of(options: &EdgeOptions) -> Self {
        Self { head: options.header_timeout, idle: options.idle_timeout, body: options.body_idle_timeout }
    }

    /// The shortest timeout. A timer that sleeps for at most this long misses no deadline of a wait that begins during
    /// the sleep.
    pub(crate) fn shortest(&self) -> Duration {
        self.head.min(self.idle).min(self.body)
    }
}

/// What the connection waits for, as far as its requests are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitState {
    /// For a request's first byte.
    Idle(Instant),
    /// For the rest of a request's head.
    Head(Instant),
    /// Requests are in flight, so no timeout for requests runs.
    Busy,
}

/// What one connection waits for, and since when.
#[derive(Debug)]
pub(crate) struct ConnectionClock {
    http2: bool,
    in_flight: Cell<u32>,
    wait_state: Cell<WaitState>,
    write_blocked_since: Cell<Option<Instant>>,
    /// Bytes have arrived since the last [`ConnectionClock::take_received`].
    has_received: Cell<bool>,
    unsent_limit: Cell<Option<UnsentLimit>>,
    /// A write has waited for [`SLOW_WRITE_TIME`].
    is_slow: Cell<bool>,
    /// When a slow reader has read all that was sent. `None` if the client gets no time for that.
    read_by: Cell<Option<Instant>>,
    /// When a long body last moved, in either direction.
    active_at: Cell<Option<Instant>>,
    /// The longest pause that a current response allows its client.
    client_pause: Cell<Option<ClientPause>>,
}

impl ConnectionClock {
    /// The clock of a connection whose protocol has just been determined.
    pub(crate) fn new(http2: bool) -> Rc<Self> {
        let now = Instant::now();
        Rc::new(Self {
            http2,
            in_flight: Cell::new(0),
            wait_state: Cell::new(if http2 { WaitState::Idle(now) } else { WaitState::Head(now) }),
            write_blocked_since: Cell::new(None),
            has_received: Cell::new(false),
            unsent_limit: Cell::new(None),
            is_slow: Cell::new(false),
            read_by: Cell::new(None),
            active_at: Cell::new(None),
            client_pause: Cell::new(None),
        })
    }

    /// Call this when a request's head is complete. The request is in flight until the guard is dropped.
    pub(crate) fn begin_request(self: &Rc<Self>) -> RequestTicket {
        if self.in_flight.get() == 0 && !self.is_write_blocked() {
            self.client_pause.set(None);
        }
        self.in_flight.set(self.in_flight.get() + 1);
        self.wait_state.set(WaitState::Busy);
        RequestTicket { clock: Rc::clone(self) }
    }

    /// Marks a request of an HTTP/1.1 connection as in flight until [`ConnectionClock::response_sent`].
    pub(crate) fn request_begun(&self) {
        self.wait_state.set(WaitState::Busy);
    }

    /// Call this when an HTTP/1.1 response has been sent: the connection then waits for the next request.
    pub(crate) fn response_sent(&self, now: Instant) {
        self.wait_state.set(WaitState::Idle(now));
    }

    /// Since when the connection waits for the first byte of a further request.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        if let WaitState::Idle(since) = self.wait_state.get() { Some(since) } else { None }
    }

    /// The connection's next deadline, and how the connection ends at it.
    #[inline(always)]
    pub(crate) fn next_timeout(&self, limits: &ConnectionTimeouts) -> Option<(Instant, ConnectionEnd)> {
        let request = match self.wait_state.get() {
            WaitState::Idle(since) => {
                Some((self.idle_start(since) + limits.idle, ConnectionEnd::IdleTimeout))
            }
            WaitState::Head(since) => Some((since + limits.head, ConnectionEnd::HeaderTimeout)),
            WaitState::Busy => None,
        };
        let write = self.write_blocked_since.get();
        let write = write.map(|since| (self.write_deadline(since, limits), ConnectionEnd::WriteTimeout));
        sooner(request, write)
    }

    /// A client that sends its request is alive, although it may read only afterwards.
    #[cold]
    fn write_deadline(&self, blocked_since: Instant, limits: &ConnectionTimeouts) -> Instant {
        let since = self.active_at().map_or(blocked_since, |active_at| active_at.max(blocked_since));
        match self.client_pause.get() {
            None => self.after_burst(since, limits.body) + limits.body,
            Some(ClientPause::Limit(limit)) => self.after_burst(since, limit) + limit,
            Some(ClientPause::Buffering) => self.after_reading(since) + limits.body,
        }
    }

    /// From when a pause with this limit counts. A client that has taken a burst first gets time to consume it.
    pub(crate) fn after_burst(&self, paused_at: Instant, limit: Duration) -> Instant {
        let Some(read_by) = self.read_by.get() else { return paused_at };
        if limit < PATIENT_LIMIT_MIN {
            return paused_at;
        }
        let reading_time = read_by.saturating_duration_since(paused_at);
        paused_at + reading_time.saturating_sub(UNREAD_BYTES_TIME).min(BURST_TIME_MAX)
    }

    /// Sets the pause that the only response of an HTTP/1.1 connection allows.
    #[inline]
    pub(crate) fn set_client_pause(&self, pause: Option<ClientPause>) {
        self.client_pause.set(pause);
    }

    /// Allows the pause of one response of an HTTP/2 connection. It never shortens the pause of another one.
    #[cold]
    pub(crate) fn allow_client_pause(&self, pause: ClientPause, listener_limit: Duration) {
        let length = |pause| match pause {
            None => listener_limit,
            Some(ClientPause::Limit(limit)) => limit,
            Some(ClientPause::Buffering) => READING_TIME_MAX + listener_limit,
        };
        if length(Some(pause)) > length(self.client_pause.get()) {
            self.client_pause.set(Some(pause));
        }
    }

    /// How long a route lets the client leave its socket unread.
    pub(crate) fn allowed_pause(&self) -> Duration {
        if let Some(ClientPause::Limit(limit)) = self.client_pause.get() { limit } else { Duration::ZERO }
    }

    pub(crate) fn is_write_blocked(&self) -> bool {
        self.write_blocked_since.get().is_some()
    }

    /// Makes the connection's writes follow the client's reads. *Cost*: one system call for each connection.
    #[inline]
    pub(crate) fn limit_unsent_bytes(&self, stream: &impl Transport) {
        self.set_unsent_limit(stream, UnsentLimit::Narrow);
    }

    /// [`Self::limit_unsent_bytes`] for a write inside a response, with the limit that suits the client.
    pub(crate) fn adapt_unsent_limit(&self, stream: &impl Transport, listener_limit: Duration) {
        self.set_unsent_limit(stream, self.suitable_unsent_limit(clock::now(), listener_limit));
    }

    /// The wide limit makes the steps longer in which a client's progress shows. So a client gets it only while a pause
    /// would get all of [`BURST_TIME_MAX`], which covers the longest step at 5 kB/s.
    fn suitable_unsent_limit(&self, now: Instant, listener_limit: Duration) -> UnsentLimit {
        let pause_max = match self.client_pause.get() {
            Some(ClientPause::Limit(limit)) => limit,
            Some(ClientPause::Buffering) | None => listener_limit,
        };
        let has_burst_time = self.after_burst(now, pause_max) == now + BURST_TIME_MAX;
        if has_burst_time && !self.is_slow.get() { UnsentLimit::Wide } else { UnsentLimit::Narrow }
    }

    #[inline]
    fn set_unsent_limit(&self, stream: &impl Transport, limit: UnsentLimit) {
        if self.unsent_limit.replace(Some(limit)) != Some(limit) {
            stream.limit_unsent_bytes(limit);
        }
    }

    /// Records that a body has moved.
    pub(crate) fn record_activity(&self) {
        self.active_at.set(Some(clock::now()));
    }

    pub(crate) fn active_at(&self) -> Option<Instant> {
        self.active_at.get()
    }

    /// Gives the client time to read these bytes of a body. Until then, it may be silent.
    pub(crate) fn allow_reading(&self, bytes: usize) {
        let now = clock::now();
        let time = READING_TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        self.read_by.set(Some((self.after_reading(now) + time).min(now + READING_TIME_MAX)));
        self.active_at.set(Some(now));
    }

    /// From when a connection without requests counts as idle. An HTTP/1.1 client gets its bytes after a close, too.
    #[inline(always)]
    pub(crate) fn idle_start(&self, since: Instant) -> Instant {
        if self.http2 { self.after_reading(since) } else { since }
    }

    /// This time, or the end of the client's time for reading if that is later.
    pub(crate) fn after_reading(&self, time: Instant) -> Instant {
        self.read_by.get().map_or(time, |read_by| read_by.max(time))
    }

    /// Whether bytes have arrived since the last call.
    pub(crate) fn take_received(&self) -> bool {
        self.has_received.take()
    }

    /// Records that bytes have arrived. On an idle HTTP/1.1 connection they begin a request's head.
    pub(crate) fn bytes_read(&self) {
        self.has_received.set(true);
        // On HTTP/2 the bytes may be pings or window updates. An unfinished HTTP/2 head is bounded by the idle timeout.
        if !self.http2 && matches!(self.wait_state.get(), WaitState::Idle(_)) {
            self.wait_state.set(WaitState::Head(Instant::now()));
        }
    }

    /// Records the result of a write: a pending one means that the client does not read.
    pub(crate) fn record_write<T>(&self, outcome: &Poll<T>) {
        match (outcome, self.write_blocked_since.get()) {
            (Poll::Pending, None) => self.write_blocked_since.set(Some(Instant::now())),
            (Poll::Ready(_), Some(since)) => self.end_write_wait(since),
            _ => {}
        }
    }

    #[cold]
    fn end_write_wait(&self, since: Instant) {
        self.write_blocked_since.set(None);
        if since.elapsed() >= SLOW_WRITE_TIME {
            self.is_slow.set(true);
        }
    }
}

/// The smaller of two optional values.
pub(crate) fn sooner<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// A request in flight. Dropping it ends the request for the clock.
#[derive(Debug)]
pub(crate) struct RequestTicket {
    clock: Rc<ConnectionClock>,
}

impl RequestTicket {
    pub(crate) fn clock(&self) -> &Rc<ConnectionClock> {
        &self.clock
    }
}

impl Drop for RequestTicket {
    fn drop(&mut self) {
        let clock = &self.clock;
        clock.in_flight.set(clock.in_flight.get() - 1);
        if clock.in_flight.get() == 0 {
            clock.wait_state.set(WaitState::Idle(clock::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ConnectionTimeouts = ConnectionTimeouts {
        head: Duration::from_secs(10),
        idle: Duration::from_secs(75),
        body: Duration::from_secs(30),
    };

    #[tokio::test(start_paused = true)]
    async fn header_and_idle_timeouts_do_not_apply_during_a_request() {
        let start = Instant::now();
        let clock = ConnectionClock::new(false);
        assert_eq!(clock.next_timeout(&LIMITS), Some((start + LIMITS.head, ConnectionEnd::HeaderTimeout)));
        let (first, second) = (clock.begin_request(), clock.begin_request());
        assert_eq!(clock.next_timeout(&LIMITS), None);
        drop(first);
        assert_eq!(clock.next_timeout(&LIMITS), None, "one request is still under way");
        tokio::time::advance(Duration::from_secs(1)).await;
        drop(second);
        let idle = Instant::now();
        assert_eq!(clock.next_timeout(&LIMITS), Some((idle + LIMITS.idle, ConnectionEnd::IdleTimeout)));
        clock.bytes_read();
        assert_eq!(clock.next_timeout(&LIMITS), Some((idle + LIMITS.head, ConnectionEnd::HeaderTimeout)));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_burst_beyond_the_kernels_buffers_lengthens_a_pause_and_only_under_a_patient_limit() {
        for (bytes, limit, expected) in
            [(500_000, 30, 30), (800_000, 30, 64), (9_000_000, 30, 120), (9_000_000, 29, 29)]
        {
            let clock = ConnectionClock::new(false);
            clock.request_begun();
            clock.allow_reading(bytes);
            clock.record_write::<()>(&Poll::Pending);
            let limits = ConnectionTimeouts { body: Duration::from_secs(limit), ..LIMITS };
            let (deadline, _) = clock.next_timeout(&limits).unwrap();
            assert_eq!((deadline - Instant::now()).as_secs(), expected, "{bytes} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wide_unsent_limit_needs_a_burst_and_patient_limits_and_no_slow_write() {
        for (bytes, listener_limit, route_limit, wait_ms, expected) in [
            (2_000_000, 30, None, 99, UnsentLimit::Wide),
            (2_000_000, 5, Some(60), 0, UnsentLimit::Wide),
            (1_000_000, 30, None, 0, UnsentLimit::Narrow),
            (2_000_000, 29, None, 0, UnsentLimit::Narrow),
            (2_000_000, 30, Some(29), 0, UnsentLimit::Narrow),
            (2_000_000, 30, None, 100, UnsentLimit::Narrow),
        ] {
            let clock = ConnectionClock::new(false);
            clock.set_client_pause(route_limit.map(Duration::from_secs).map(ClientPause::Limit));
            clock.allow_reading(bytes);
            clock.record_write::<()>(&Poll::Pending);
            tokio::time::advance(Duration::from_millis(wait_ms)).await;
            clock.record_write(&Poll::Ready(()));
            let limit = clock.suitable_unsent_limit(Instant::now(), Duration::from_secs(listener_limit));
            assert_eq!(limit, expected, "{bytes} bytes, {listener_limit} s, {route_limit:?}, {wait_ms} ms");
        }
    }

    /// The kernel of this model takes whole segments while it is below the limit, and wakes the writer at half of it.
    #[tokio::test(start_paused = true)]
    async fn client_that_slows_down_to_5_kb_per_second_after_any_burst_is_not_cut() {
        const SEGMENT: usize = 64 << 10;
        for burst in (0..4 << 20).step_by(100_000) {
            let clock = ConnectionClock::new(false);
            clock.request_begun();
            let mut unsent = 0;
            let mut read = 0;
            while read < burst + (2 << 20) {
                let limit = clock.suitable_unsent_limit(Instant::now(), LIMITS.body).bytes() as usize;
                if unsent < limit {
                    unsent += SEGMENT;
                    clock.record_write(&Poll::Ready(()));
                    clock.allow_reading(SEGMENT);
                    continue;
                }
                clock.record_write::<()>(&Poll::Pending);
                let (deadline, _) = clock.next_timeout(&LIMITS).unwrap();
                let step = unsent - (limit / 2 - 1);
                let rate = if read < burst { 100e6 } else { 5e3 };
                tokio::time::advance(Duration::from_secs_f64(step as f64 / rate)).await;
                assert!(Instant::now() < deadline, "cut at byte {read} after a burst of {burst}");
                unsent -= step;
                read += step;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn http2_pings_do_not_start_the_header_timeout() {
        let clock = ConnectionClock::new(true);
        clock.bytes_read();
        assert_eq!(clock.next_timeout(&LIMITS).map(|(_, end)| end), Some(ConnectionEnd::IdleTimeout));
    }

    #[tokio::test(start_paused = true)]
    async fn connection_to_a_client_that_does_not_read_times_out_even_during_a_request() {
        let clock = ConnectionClock::new(true);
        let ticket = clock.begin_request();
        let since = Instant::now();
        clock.record_write::<()>(&Poll::Pending);
        assert_eq!(clock.next_timeout(&LIMITS), Some((since + LIMITS.body, ConnectionEnd::WriteTimeout)));
        clock.allow_reading(80_000);
        assert_eq!(clock.next_timeout(&LIMITS).unwrap().0, since + LIMITS.body);
        clock.allow_client_pause(ClientPause::Buffering, LIMITS.body);
        clock.allow_client_pause(ClientPause::Limit(Duration::from_secs(1)), LIMITS.body);
        assert_eq!(clock.next_timeout(&LIMITS).unwrap().0, since + LIMITS.body + Duration::from_secs(10));
        clock.record_write(&Poll::Ready(()));
        assert_eq!(clock.next_timeout(&LIMITS), None);
        drop(ticket);
    }
}
