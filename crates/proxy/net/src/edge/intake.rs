//! How much new work a worker takes. It finishes accepted work first.
//!
//! A worker that starts every request at once finishes all of them after their clients have left. So it works in *rounds*.
//! A round begins few requests and accepts fewer connections, and ends when the worker has done all that is ready. Further
//! requests wait here in their order, and further connections wait in the kernel. Neither costs CPU time, and a client that
//! leaves meanwhile has caused no dial and no handshake.
//!
//! An idle worker begins the next round at once, so nothing waits here unless the worker lacks CPU time.

mod accept_queues;
mod patience;
mod share;
mod stream_share;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use self::accept_queues::{AcceptQueues, Departure};
use self::patience::Patience;
use self::share::Share;
use self::stream_share::{StreamShare, WaitingStreams};
use super::tasks::register_waker;
use crate::clock;
use crate::counters::WorkerCounters;

/// A backlog that lasts this long is no burst.
const SATURATION_TIME: Duration = Duration::from_millis(100);
/// For this long, the clients that a saturated worker has held back still arrive, and [`super::CpuUse`] may be older.
const AFTERMATH_TIME: Duration = Duration::from_secs(2);

thread_local! {
    static IS_SATURATED: Cell<bool> = const { Cell::new(false) };
    static SATURATED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Whether work has been waiting for the CPU time of this thread for a while.
#[must_use]
pub fn is_saturated() -> bool {
    IS_SATURATED.get()
}

/// Whether a request that begins now may have waited for this thread, so that the time of its arrival is unknown.
#[must_use]
pub fn delays_arrivals() -> bool {
    SATURATED_AT.get().is_some_and(|at| clock::now() < at + AFTERMATH_TIME)
}

pub(crate) fn note_saturation(at: Instant) {
    SATURATED_AT.set(Some(at));
}

/// How a round has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundEnd {
    /// No task is ready.
    AllDone,
    /// Tasks are still ready after a full turn.
    WorkLeft,
}

/// One worker's requests and connections that have not begun.
#[derive(Debug)]
pub struct Intake {
    requests_left: Cell<u32>,
    connections_left: Cell<u32>,
    /// Requests or the acceptor wait for the next round.
    has_waiters: Cell<bool>,
    /// The share of the round that begins when the runtime has looked for events.
    next_share: Cell<Option<Share>>,
    backlog: RefCell<Backlog>,
    counters: Arc<WorkerCounters>,
}

#[derive(Debug, Default)]
struct Backlog {
    requests: VecDeque<WaitingRequest>,
    /// The number of the first one of `requests`.
    first_number: u64,
    /// The numbers of the requests that the last round has refused.
    refused: Range<u64>,
    patience: Patience,
    /// The number of streams among `requests`.
    streams: u32,
    stream_share: StreamShare,
    /// Since the last round, a request has found no room in the worker because of the waiting streams.
    have_streams_overflowed: bool,
    acceptor: Option<Waker>,
    accept_queues: AcceptQueues,
    /// From the first to the last one of the rounds in a row that began with a backlog.
    time: Option<Range<Instant>>,
    /// The CPU time of this thread at the end of `time`.
    cpu_time: Duration,
    /// Wakes the loop that ends the rounds.
    task_loop: Option<Waker>,
}

#[derive(Debug)]
struct WaitingRequest {
    since: Instant,
    waker: Option<Waker>,
    has_left: bool,
    is_stream: bool,
}

/// What becomes of a request that has waited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The worker serves it now.
    Begin,
    /// Its response would come too late.
    Refuse,
}

/// A request's place in the backlog. Dropping it before it has returned its verdict says that the client has left.
#[derive(Debug)]
#[must_use]
pub struct BacklogPlace {
    intake: Rc<Intake>,
    number: u64,
    since: Instant,
    has_verdict: bool,
}

impl Intake {
    pub(super) fn new(counters: Arc<WorkerCounters>) -> Self {
        Self {
            requests_left: Cell::new(Share::WHOLE.requests),
            connections_left: Cell::new(Share::WHOLE.connections),
            has_waiters: Cell::new(false),
            next_share: Cell::new(None),
            backlog: RefCell::default(),
            counters,
        }
    }

    /// Counts a request for this round, if it may begin now. Otherwise it must [wait](Self::wait).
    ///
    /// *Cost*: a load and a store.
    #[inline]
    #[must_use]
    pub fn try_begin(&self) -> bool {
        let Some(left) = self.requests_left.get().checked_sub(1) else { return false };
        self.requests_left.set(left);
        true
    }

    /// Puts a request at the end of the backlog.
    pub fn wait(self: &Rc<Self>) -> BacklogPlace {
        self.append(false)
    }

    /// [`Self::wait`] for a stream: a request that shares its connection with others.
    pub fn wait_as_stream(self: &Rc<Self>) -> BacklogPlace {
        self.append(true)
    }

    /// Records that a request was refused because the worker holds `requests_max` requests.
    pub fn record_overflow(&self, requests_max: usize) {
        let backlog = &mut *self.backlog.borrow_mut();
        // Requests at a slow backend fill a worker, too. Their clients should get their refusals at once.
        if is_saturated() && backlog.streams as usize > requests_max / 2 {
            backlog.have_streams_overflowed = true;
        }
    }

    /// In a flood, the number of streams that each connection should have in the backlog at most.
    #[must_use]
    pub fn waiting_streams_max(&self) -> Option<u32> {
        self.backlog.borrow().stream_share.streams(clock::now())
    }

    fn append(self: &Rc<Self>, is_stream: bool) -> BacklogPlace {
        let backlog = &mut *self.backlog.borrow_mut();
        let number = backlog.first_number + backlog.requests.len() as u64;
        let since = clock::now();
        backlog.requests.push_back(WaitingRequest { since, waker: None, has_left: false, is_stream });
        backlog.streams += u32::from(is_stream);
        self.ask_for_round(backlog);
        BacklogPlace { intake: Rc::clone(self), number, since, has_verdict: false }
    }

    /// Polls `accept` if this round may take a further connection.
    pub(super) fn poll_accept<T>(
        &self,
        cx: &mut Context<'_>,
        accept: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let Some(left) = self.connections_left.get().checked_sub(1) else {
            let backlog = &mut *self.backlog.borrow_mut();
            backlog.accept_queues.record_waiting(clock::now());
            register_waker(&mut backlog.acceptor, cx);
            self.ask_for_round(backlog);
            return Poll::Pending;
        };
        let accepted = accept(cx);
        let queues = &mut self.backlog.borrow_mut().accept_queues;
        if accepted.is_ready() {
            self.connections_left.set(left);
            queues.record_accepted();
        } else {
            queues.record_empty();
        }
        accepted
    }

    /// Whether the client of an accepted connection has left during a long wait in the kernel.
    pub(super) fn has_client_left(&self, has_closed: impl FnOnce() -> bool) -> bool {
        let queues = &mut self.backlog.borrow_mut().accept_queues;
        let has_left = queues.has_waiting() && queues.is_stale(clock::now()) && has_closed();
        if has_left {
            if queues.record_departure() == Departure::OfSurplus {
                self.connections_left.update(|left| left + 1);
            }
            self.counters.backlog_departures.increment();
        }
        has_left
    }

    /// The number of connections that each accept queue may hold.
    pub(super) fn accept_queue_length(&self) -> i32 {
        self.backlog.borrow_mut().accept_queues.length(clock::now)
    }

    pub(super) fn set_task_loop(&self, waker: &Waker) {
        self.backlog.borrow_mut().task_loop = Some(waker.clone());
    }

    fn ask_for_round(&self, backlog: &Backlog) {
        if !self.has_waiters.replace(true)
            && let Some(task_loop) = &backlog.task_loop
        {
            task_loop.wake_by_ref();
        }
    }

    /// Ends a round. `true`: new or accepted work waits, so call [`Self::begin_round`] when the runtime has looked for events.
    #[inline]
    pub(super) fn end_round(&self, end: RoundEnd) -> bool {
        let share = if end == RoundEnd::AllDone { Share::WHOLE } else { Share::SMALL };
        if self.has_waiters.get() || end == RoundEnd::WorkLeft {
            self.next_share.set(Some(share));
            return true;
        }
        self.requests_left.update(|left| left.max(share.requests));
        self.connections_left.update(|left| left.max(share.connections));
        let backlog = &mut *self.backlog.borrow_mut();
        if !backlog.accept_queues.has_waiting() {
            backlog.time = None;
            IS_SATURATED.set(false);
        }
        false
    }

    /// Wakes the work of the next round, if some waits. The tasks of accepted work are in the run queue before it.
    #[inline]
    pub(super) fn begin_round(&self) {
        if let Some(share) = self.next_share.take() {
            self.release(share);
        }
    }

    #[inline(never)]
    fn release(&self, share: Share) {
        let now = clock::now();
        let backlog = &mut *self.backlog.borrow_mut();
        let mut share = share.after_round_of(backlog.cpu_time_of_round(now));
        let wait_max = backlog.patience.wait_max(now);
        backlog.adapt_stream_share(now);
        if backlog.is_flooded(now) {
            share = share.in_flood();
        }
        self.count_saturation(backlog, now);
        backlog.refuse_late_requests(wait_max, now);
        let mut begun = 0;
        while begun < share.requests
            && let Some(request) = backlog.wake_first()
        {
            begun += u32::from(!request.has_left);
        }
        backlog.patience.record_begun(begun);
        self.requests_left.set(share.requests - begun);
        self.connections_left.set(share.connections);
        if let Some(acceptor) = backlog.acceptor.take() {
            acceptor.wake();
        }
        self.has_waiters.set(!backlog.requests.is_empty());
    }

    fn count_saturation(&self, backlog: &mut Backlog, now: Instant) {
        let time = backlog.time.get_or_insert(now..now);
        let is_saturated = now >= time.start + SATURATION_TIME;
        if is_saturated {
            self.counters.saturated_micros.add((now - time.end).as_micros() as u64);
            note_saturation(now);
        }
        time.end = now;
        IS_SATURATED.set(is_saturated);
    }
}

impl Backlog {
    /// The CPU time of the round that has just ended. It is zero if that round began without a backlog.
    fn cpu_time_of_round(&mut self, now: Instant) -> Duration {
        let cpu_time = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let used = cpu_time.saturating_sub(self.cpu_time);
        self.cpu_time = cpu_time;
        // The clock of a simulation stands still meanwhile, and its rounds must not depend on the machine.
        self.time.as_ref().map_or(Duration::ZERO, |time| used.min(now - time.end))
    }

    fn adapt_stream_share(&mut self, now: Instant) {
        let wait = self.requests.front().map_or(Duration::ZERO, |oldest| now - oldest.since);
        // Streams must not give way to a flood of other requests, so only their part of the wait counts.
        let work = wait * self.streams / self.requests.len().max(1) as u32;
        let waiting = WaitingStreams {
            count: self.streams,
            work,
            have_overflowed: std::mem::take(&mut self.have_streams_overflowed),
            do_clients_leave: self.patience.do_clients_leave(now),
        };
        self.stream_share.record_round(waiting, now);
    }

    fn is_flooded(&self, now: Instant) -> bool {
        self.accept_queues.is_flooded(now)
            || self.patience.do_clients_leave(now)
            || self.stream_share.streams(now).is_some()
    }

    fn refuse_late_requests(&mut self, wait_max: Duration, now: Instant) {
        let first_refused = self.first_number;
        while self.requests.front().is_some_and(|request| now > request.since + wait_max) {
            self.wake_first();
        }
        self.refused = first_refused..self.first_number;
    }

    fn wake_first(&mut self) -> Option<WaitingRequest> {
        let mut request = self.requests.pop_front()?;
        self.first_number += 1;
        self.streams -= u32::from(request.is_stream);
        if let Some(waker) = request.waker.take() {
            waker.wake();
        }
        Some(request)
    }

    /// `None` if a round has woken the request with this number.
    fn request(&mut self, number: u64) -> Option<&mut WaitingRequest> {
        let position = number.checked_sub(self.first_number)?;
        self.requests.get_mut(position as usize)
    }
}

impl Future for BacklogPlace {
    type Output = Verdict;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Verdict> {
        let Self { intake, number, has_verdict, .. } = self.get_mut();
        let backlog = &mut *intake.backlog.borrow_mut();
        if let Some(request) = backlog.request(*number) {
            register_waker(&mut request.waker, cx);
            return Poll::Pending;
        }
        *has_verdict = true;
        Poll::Ready(if backlog.refused.contains(number) { Verdict::Refuse } else { Verdict::Begin })
    }
}

impl Drop for BacklogPlace {
    fn drop(&mut self) {
        if self.has_verdict {
            return;
        }
        let backlog = &mut *self.intake.backlog.borrow_mut();
        // A close behind an unread body is noticed only when the request is woken.
        if let Some(request) = backlog.request(self.number) {
            request.has_left = true;
            request.waker = None;
        }
        backlog.patience.record_departure(clock::now() - self.since);
        self.intake.counters.backlog_departures.increment();
    }
}

#[cfg(test)]
mod tests;
