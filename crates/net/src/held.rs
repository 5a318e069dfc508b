//! Notices a client that gives up while its request is held, or before a retry. Sent afterwards, that request could
//! overwrite the client's next write.
//!
//! The connection polls its request's future, so a mark in the thread tells it of the hold.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::Ready;
use tokio::time::{Instant, Sleep, sleep};

use crate::clock;

/// A client that closes its sending side and still reads does so at once. One that closes after this time has given up.
/// It is also the pause between two looks at the socket, which wakes no task while it has unread bytes.
const GIVE_UP_TIME: Duration = Duration::from_millis(250);

thread_local! {
    static IS_HELD: Cell<bool> = const { Cell::new(false) };
}

/// Waits for `wait`, and marks the request as held meanwhile.
pub async fn during<T>(wait: impl Future<Output = T>) -> T {
    let mut wait = pin!(wait);
    poll_fn(|cx| {
        let polled = wait.as_mut().poll(cx);
        IS_HELD.set(polled.is_pending());
        polled
    })
    .await
}

/// Holds the request for a moment, in which its connection can drop it.
pub async fn before_retry() {
    let mut has_yielded = false;
    // The runtime's own yield would change the order of requests.
    let moment = poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    during(moment).await;
}

/// Watches the client of one request.
#[derive(Debug, Default)]
pub struct ClientWatch {
    /// Boxed, because few requests are held.
    hold: Option<Box<Hold>>,
    side: SendingSide,
}

/// What reads behind the whole request have shown of the client.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum SendingSide {
    #[default]
    Unknown,
    OpenSince(Instant),
    ClosedAtOnce,
    ClosedLate,
}

#[derive(Debug)]
struct Hold {
    /// The request was held at its last poll.
    lasts: bool,
    /// The client had not closed its side after [`GIVE_UP_TIME`].
    was_open: bool,
    timer: Pin<Box<Sleep>>,
}

impl ClientWatch {
    /// Whether the request must be dropped. Call this before each poll of it. `socket` returns the client's readiness.
    #[inline(always)]
    pub fn has_given_up(&mut self, abort_on_close: bool, socket: impl FnOnce() -> Ready) -> bool {
        IS_HELD.set(false);
        match &mut self.hold {
            Some(hold) if hold.lasts => {
                self.side == SendingSide::ClosedLate || hold.is_given_up(abort_on_close, socket())
            }
            _ => false,
        }
    }

    /// Records a read behind the whole request, which has found nothing or the client's close.
    #[inline(always)]
    pub fn record_read(&mut self, is_closed: bool) {
        self.side = match (self.side, is_closed) {
            (SendingSide::Unknown, false) => SendingSide::OpenSince(clock::now()),
            (SendingSide::OpenSince(at), true) if at.elapsed() >= GIVE_UP_TIME => SendingSide::ClosedLate,
            (SendingSide::OpenSince(_), true) => SendingSide::ClosedAtOnce,
            _ => return,
        };
    }

    /// Call this after each poll that has left the request pending.
    #[inline(always)]
    pub fn follow(&mut self, cx: &mut Context<'_>) {
        if IS_HELD.get() || self.hold.is_some() {
            self.follow_hold(cx);
        }
    }

    #[cold]
    fn follow_hold(&mut self, cx: &mut Context<'_>) {
        let begin = || Box::new(Hold { lasts: true, was_open: false, timer: Box::pin(sleep(GIVE_UP_TIME)) });
        let hold = self.hold.get_or_insert_with(begin);
        hold.lasts = IS_HELD.get();
        if hold.lasts && hold.timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}

impl Hold {
    #[cold]
    fn is_given_up(&mut self, abort_on_close: bool, socket: Ready) -> bool {
        if self.timer.is_elapsed() {
            self.was_open |= !socket.is_read_closed();
            self.timer.as_mut().reset(Instant::now() + GIVE_UP_TIME);
        }
        socket.is_write_closed() || (socket.is_read_closed() && (self.was_open || abort_on_close))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a request is dropped that is held for 900 ms, and then waits for its response.
    async fn is_dropped(close: Ready, after_millis: u64, abort_on_close: bool) -> bool {
        let closed_at = Instant::now() + Duration::from_millis(after_millis);
        let socket = || if Instant::now() >= closed_at { close } else { Ready::READABLE };
        let mut watch = ClientWatch::default();
        let mut request = pin!(async {
            during(sleep(Duration::from_millis(900))).await;
            sleep(Duration::from_secs(9)).await;
        });
        poll_fn(|cx| {
            if watch.has_given_up(abort_on_close, socket) {
                return Poll::Ready(true);
            }
            let polled = request.as_mut().poll(cx);
            watch.follow(cx);
            polled.map(|()| false)
        })
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_dropped_if_its_client_closes_late_in_the_hold_or_resets() {
        for millis in (5..1_500).step_by(10) {
            assert_eq!(is_dropped(Ready::READ_CLOSED, millis, false).await, (250..900).contains(&millis));
            assert_eq!(is_dropped(Ready::READ_CLOSED, millis, true).await, millis < 900);
            assert_eq!(is_dropped(Ready::WRITE_CLOSED, millis, false).await, millis < 900);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_close_drops_a_request_only_at_its_retry() {
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        for millis in (5..600).step_by(10) {
            let mut watch = ClientWatch::default();
            // A slow upload does not count, and neither does the time after the close.
            for (pause, is_closed) in [(900, false), (millis, false), (0, true), (900, true)] {
                sleep(Duration::from_millis(pause)).await;
                watch.record_read(is_closed);
            }
            assert!(!watch.has_given_up(false, || Ready::READ_CLOSED));
            assert!(pin!(before_retry()).poll(cx).is_pending());
            watch.follow(cx);
            assert_eq!(watch.has_given_up(false, || Ready::READ_CLOSED), millis > 250);
        }
    }
}
