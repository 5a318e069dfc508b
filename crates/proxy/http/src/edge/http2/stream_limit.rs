//! Lowers a connection's limit of streams while its worker is flooded, and restores it afterwards.

use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use ringway_net::edge::Transport;
use ringway_net::edge::intake::Intake;
use tokio::time::{Instant, Sleep, sleep_until};

use super::wire::Http2Wire;
use crate::clock;

/// A busy connection changes its limit at most this often.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// A quiet connection with a lowered limit is woken this often. Its client may be waiting for a higher limit.
const QUIET_REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one connection.
#[derive(Default)]
pub(super) struct StreamLimit {
    /// Each stream in the worker's backlog has a clone.
    pub(super) waiting_streams: Rc<()>,
    lowered: Option<Lowered>,
}

struct Lowered {
    reviewed_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl StreamLimit {
    #[inline]
    pub(super) fn is_lowered(&self) -> bool {
        self.lowered.is_some()
    }

    /// Tells the client its limit, if that has changed. The connection's task is woken for the next review.
    #[cold]
    pub(super) fn review<T: Transport>(
        &mut self,
        intake: &Intake,
        wire: &Http2Wire<T>,
        cx: &mut Context<'_>,
    ) {
        // A write to the closed side would fail, and end the client's time to read.
        if wire.is_lingering() {
            return;
        }
        let now = clock::now();
        if self.lowered.as_ref().is_some_and(|lowered| now < lowered.reviewed_at + REVIEW_INTERVAL) {
            return;
        }
        let Some(share) = intake.waiting_streams_max() else {
            if self.lowered.take().is_some() {
                wire.send_frames(|session| session.restore_stream_limit());
            }
            return;
        };
        let waiting = Rc::strong_count(&self.waiting_streams) - 1;
        wire.send_frames(|session| session.lower_stream_limit(waiting, share));
        let timer = Box::pin(sleep_until(now + QUIET_REVIEW_INTERVAL));
        let lowered = self.lowered.insert(Lowered { reviewed_at: now, timer });
        // Without budget, the timer would not keep the waker.
        let _ = std::pin::pin!(tokio::task::coop::unconstrained(lowered.timer.as_mut())).poll(cx);
    }
}
