//! Ends a stream when its key moves or the proxy stops. A stream is a call whose request is open, or one that only reads.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use ringway_http::edge::handover::{self, Role};
use ringway_http::upstream::Withdrawal;
use tokio::time::{Instant, Sleep, sleep};

use super::messages::MessageCursor;
use crate::exchange::Exchange;
use crate::response::respond::DEAD_NODE_SILENCE_MAX;
use crate::response::rooms::{self, LongConnection, MOVE_SPREAD};
use crate::router_core::RouterCore;
use crate::routing::table::OpenRequest;

/// How long a move waits for the end of a message, and for the end of a response that has just begun.
const GRACE: Duration = Duration::from_millis(500);

pub(super) struct Stream {
    /// `None` for a call without a key.
    connection: Option<Rc<LongConnection>>,
    /// Ends a stream with a key that has no room, when its backend leaves.
    withdrawal: Option<Withdrawal>,
    has_received: Rc<Cell<bool>>,
    /// The streams of a proxy that stops end after different delays, so that their clients do not return all at once.
    drain_delay: Duration,
    drain: Option<Pin<Box<Sleep>>>,
    /// The route has `follow_key: false`.
    outlasts_restart: bool,
    /// Set once the stream must end.
    grace: Option<Pin<Box<Sleep>>>,
    /// Before this time, the stream may be a short call that ends by itself.
    is_long_at: Instant,
    cursor: MessageCursor,
}

impl Stream {
    pub(super) fn new(core: &RouterCore, exchange: &Exchange<'_>) -> Box<Self> {
        let (request, has_received) = (&exchange.routed, Rc::default());
        let connection = if request.progress.is_keyless { None } else { rooms::join(core, exchange) };
        let withdrawal = connection.as_ref().filter(|it| !it.has_room()).map(|_| {
            request.pool.withdrawal(
                None,
                request.progress.node.as_deref(),
                Rc::clone(&has_received),
                DEAD_NODE_SILENCE_MAX,
                exchange.limits.keeps_streams,
            )
        });
        Box::new(Self {
            connection,
            withdrawal,
            has_received,
            drain_delay: MOVE_SPREAD * (core.dispatcher.random_word() % 1_000) as u32 / 1_000,
            drain: None,
            outlasts_restart: exchange.limits.keeps_streams,
            grace: None,
            is_long_at: Instant::now() + GRACE,
            cursor: MessageCursor::default(),
        })
    }

    pub(super) fn begin_drain(&mut self) {
        if self.outlasts_restart && handover::role() == Role::Replaced {
            return;
        }
        self.drain.get_or_insert_with(|| Box::pin(sleep(self.drain_delay)));
    }

    /// Ready when the stream must end now. `open`: its place in a table whose rows can move.
    pub(super) fn poll_end(&mut self, open: Option<&OpenRequest>, cx: &mut Context<'_>) -> Poll<()> {
        let must_end = self.grace.is_some()
            || open.is_some_and(|open| open.poll_held(cx).is_ready())
            || self.connection.as_ref().is_some_and(|it| it.poll_end(cx).is_ready())
            || self.withdrawal.as_mut().is_some_and(|it| it.as_mut().poll(cx).is_ready())
            || self.drain.as_mut().is_some_and(|it| it.as_mut().poll(cx).is_ready());
        if !must_end {
            return Poll::Pending;
        }
        // Clients report a part of a message as `INTERNAL`.
        if self.cursor.is_between_messages() && Instant::now() >= self.is_long_at {
            return Poll::Ready(());
        }
        self.grace.get_or_insert_with(|| Box::pin(sleep(GRACE))).as_mut().poll(cx)
    }

    /// Follows the messages in a frame. Returns `true` if it has cut the frame, so that the stream must end after it.
    pub(super) fn pass(&mut self, data: &mut Bytes) -> bool {
        self.has_received.set(true);
        if self.grace.is_none() || Instant::now() < self.is_long_at {
            self.cursor.pass(data);
            return false;
        }
        let length = self.cursor.pass_one(data);
        !data.split_off(length).is_empty()
    }
}
