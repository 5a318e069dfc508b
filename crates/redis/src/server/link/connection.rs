//! The open connection of a link: writes the commands, and passes each reply on.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf as _;
use ringway_dispatch::Node;
use ringway_net::buffers::PooledBuffer;
use ringway_net::clock;
use ringway_net::upstream::ConnectionLease;
use ringway_resp::cluster::Redirect;
use ringway_resp::reply::{Reply, ReplyScanner};
use ringway_resp::write;
use ringway_route::Reason;
use tokio::io::AsyncWrite as _;
use tokio::time::Instant;

use super::{Link, Purpose, Subscriber};
use crate::client::{ArrivingReply, status_of};
use crate::server::SHARED_BYTES_MAX;
use crate::server::queue::Waiter;
use crate::session::Redirected;
use crate::worker::Worker;

/// After this many reads in a row, other tasks run first.
const READS_PER_POLL_MAX: usize = 4;

pub(super) struct Connection<'l> {
    link: &'l Link,
    worker: &'l Worker,
    node: &'l Rc<Node>,
    lease: ConnectionLease,
    /// This connection has ended the abandoned connections up to this number.
    killed_through: u64,
    input: PooledBuffer,
    scanner: ReplyScanner,
    /// Set while a long reply arrives.
    long_reply: Option<LongReply>,
    /// The first redirect among the replies to the first command, that reply, and the command.
    redirect: Option<(Redirect, Vec<u8>, Vec<u8>)>,
}

enum LongReply {
    /// Its bytes count for its client.
    Counted(ArrivingReply),
    /// Its client is closed, so its bytes are dropped as they come.
    Skipped { is_message: bool },
}

impl<'l> Connection<'l> {
    pub(super) fn new(
        link: &'l Link,
        worker: &'l Worker,
        node: &'l Rc<Node>,
        lease: ConnectionLease,
        killed_through: u64,
    ) -> Self {
        let (input, scanner, long_reply, redirect) = Default::default();
        Self { link, worker, node, lease, killed_through, input, scanner, long_reply, redirect }
    }

    /// Writes commands and delivers replies. Ready with the reason when the connection must end.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Reason> {
        if let Some(reason) = self.link.interruption.take() {
            return Poll::Ready(reason);
        }
        // Reads come first: a connection that the server has closed gets no further command.
        if let Poll::Ready(reason) = self.read(cx) {
            return Poll::Ready(reason);
        }
        match self.write(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(Reason::UpstreamReset),
            _ if self.link.queue.borrow().needs_leader() => Poll::Ready(Reason::Misdirected),
            _ => Poll::Pending,
        }
    }

    fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.worker.shared.abandoned.last_number() != self.killed_through {
            self.kill_abandoned();
        }
        let mut queue = self.link.queue.borrow_mut();
        while !queue.unwritten().is_empty() {
            let written = match self.lease.write_last(queue.unwritten()) {
                Some(Ok(written @ 1..)) => written,
                _ => ready!(Pin::new(&mut self.lease).poll_write(cx, queue.unwritten()))?,
            };
            if queue.mark_written(written) {
                self.link.progress_at.set(Some(clock::now()));
            }
        }
        queue.shrink();
        Pin::new(&mut self.lease).poll_flush(cx)
    }

    /// Ends the server's abandoned connections ahead of the next command.
    #[cold]
    fn kill_abandoned(&mut self) {
        let mut queue = self.link.queue.borrow_mut();
        if self.link.purpose == Purpose::Commands && queue.has_unsent_command() {
            let kills;
            (kills, self.killed_through) =
                self.worker.shared.abandoned.kills(self.node.addr, self.killed_through);
            kills.iter().for_each(|kill| queue.insert_before_unsent(&kill.0));
        }
    }

    fn read(&mut self, cx: &mut Context<'_>) -> Poll<Reason> {
        for _ in 0..READS_PER_POLL_MAX {
            if !matches!(ready!(self.lease.poll_receive(cx, &mut self.input)), Ok(1..)) {
                return Poll::Ready(Reason::UpstreamReset);
            }
            let now = clock::now();
            self.link.progress_at.set(Some(now));
            if self.deliver_replies(now).is_none() {
                return Poll::Ready(Reason::UpstreamProtocol);
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Passes on all complete replies. `None` if the server does not keep to the protocol.
    fn deliver_replies(&mut self, now: Instant) -> Option<()> {
        if self.long_reply.is_some() && !self.skip_reply()? {
            return Some(());
        }
        let (link, mut done) = (self.link, 0);
        // The commands of a pipeline have the same start.
        let (mut started, mut elapsed) = (now, Duration::ZERO);
        while let Some(length) = self.scanner.scan(&self.input[done..]).ok()? {
            let range = done..done + length;
            done += length;
            let is_usual =
                length <= SHARED_BYTES_MAX && !matches!(self.input[range.start], b'-' | b'!' | b'>');
            if !is_usual && !self.note_unusual(range.clone())? {
                continue;
            }
            let reply = Reply(&self.input[range]);
            let answered = link.queue.borrow_mut().answer(reply, !link.has_state.get()).ok()?;
            let Some(waiter) = answered else {
                self.redirect.take_if(|_| !link.queue.borrow().is_within_command());
                continue;
            };
            if self.redirect.is_some()
                && let Some(redirect) = self.redirect.take().filter(|_| reply.is_error())
            {
                self.follow_redirect(redirect, waiter, now);
                continue;
            }
            if waiter.sending.started != started || waiter.sending.is_blocking {
                elapsed = waiter.sending.elapsed(now);
                started = if waiter.sending.is_blocking { now } else { waiter.sending.started };
            }
            self.node.count_answer(status_of(reply), elapsed);
            waiter.recipient.deliver(reply.0, elapsed);
        }
        self.input.advance(done);
        if self.input.len() > SHARED_BYTES_MAX {
            self.count_long_reply()?;
        }
        Some(())
    }

    /// Looks at a complete error, message or long reply. Returns whether it answers a command.
    #[inline(never)]
    fn note_unusual(&mut self, range: std::ops::Range<usize>) -> Option<bool> {
        let (link, bytes) = (self.link, &mut self.input[range]);
        self.long_reply = None;
        let queue = link.queue.borrow();
        if bytes[0] == b'>' && link.purpose == Purpose::Messages {
            let subscriber = link.subscriber.borrow();
            if let Some(subscriber) = subscriber.as_ref().filter(|own| is_message_for(own, Reply(bytes))) {
                bytes[0] = write::push_type(subscriber.version);
                // A message keeps its place among the changes of subscriptions that this server has not confirmed yet.
                match queue.first_part() {
                    Some(change) => change.add_message(bytes),
                    None => subscriber.client.push(bytes),
                }
            }
            return Some(false);
        }
        if bytes.starts_with(b"-NOSCRIPT") {
            link.scripts.borrow_mut().clear();
        } else if !Reply(bytes).is_error() && queue.first()?.sending.is_read {
            self.worker.long_replies.add(queue.first_command());
        } else if self.redirect.is_none() && self.worker.is_cluster {
            let redirect = Redirect::of(Reply(bytes));
            self.redirect =
                redirect.map(|redirect| (redirect, bytes.to_vec(), queue.first_command().to_vec()));
        }
        Some(true)
    }

    /// Gives a command back to its client, which sends it to another node.
    #[cold]
    fn follow_redirect(
        &self,
        (redirect, reply, command): (Redirect, Vec<u8>, Vec<u8>),
        waiter: Waiter,
        now: Instant,
    ) {
        let Waiter { recipient, sending, .. } = waiter;
        self.worker.shared.inspection_wanted.notify_one();
        if self.link.has_state.get() {
            // No other node watches these keys. So `WATCH` succeeds, and `EXEC` answers that they may have changed.
            let is_exec = sending.dropped_replies > 0;
            let reply =
                if is_exec { write::null_array(self.link.dialect.version) } else { write::OK.to_vec() };
            self.link.close();
            return recipient.deliver(&reply, sending.elapsed(now));
        }
        if let Some(client) = recipient.client().cloned() {
            let from = Rc::clone(self.node);
            client.redirect(Redirected { redirect, reply, from, at: now, command, sending, recipient });
        }
    }

    /// Counts the begin of a long reply for its client. If that closes the client, the rest is skipped.
    #[cold]
    fn count_long_reply(&mut self) -> Option<()> {
        let (client, is_message) = match &*self.link.subscriber.borrow() {
            Some(Subscriber { client, .. }) if self.input[0] == b'>' => (Some(Rc::clone(client)), true),
            _ => (self.link.queue.borrow().first()?.recipient.client().cloned(), false),
        };
        let mut arriving = match self.long_reply.take() {
            Some(LongReply::Counted(arriving)) => Some(arriving),
            _ => client.map(ArrivingReply::new),
        };
        arriving.take_if(|arriving| !arriving.grow_to(self.input.len()));
        self.long_reply = Some(arriving.map_or(LongReply::Skipped { is_message }, LongReply::Counted));
        self.skip_reply().map(drop)
    }

    /// Drops what has arrived of a reply that is skipped. Returns whether the input begins with a reply that is needed.
    #[cold]
    fn skip_reply(&mut self) -> Option<bool> {
        let Some(LongReply::Skipped { is_message }) = self.long_reply else { return Some(true) };
        let (length, is_complete) = self.scanner.skip(&self.input).ok()?;
        // A copy of the rest lets the long buffer go.
        let input = std::mem::take(&mut self.input);
        self.input.ensure(input.len() - length);
        self.input.extend_from_slice(&input[length..]);
        if !is_complete {
            // Only a line without an end stays this long.
            return (self.input.len() <= SHARED_BYTES_MAX).then_some(false);
        }
        self.long_reply = None;
        if !is_message {
            self.link.queue.borrow_mut().answer(Reply(write::OK), false).ok()?;
            self.redirect = None;
        }
        Some(true)
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        if !self.link.queue.borrow().has_sent_write() {
            self.lease.settle();
        }
    }
}

/// Whether a subscriber gets what a server has pushed. The session confirms subscriptions itself.
fn is_message_for(subscriber: &Subscriber, push: Reply<'_>) -> bool {
    let mut words = push.items().map(|word| word.text().unwrap_or_default());
    let kind = words.next().unwrap_or_default();
    // Only the node of a key sends its notifications.
    let is_notification =
        |channel: &[u8]| channel.starts_with(b"__keyspace@") || channel.starts_with(b"__keyevent@");
    kind.ends_with(b"message")
        && (!subscriber.hears_only_notifications
            || words.nth(usize::from(kind == b"pmessage")).is_some_and(is_notification))
}
