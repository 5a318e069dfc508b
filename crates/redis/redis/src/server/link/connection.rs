//! The open connection of a link: writes the commands, and passes each reply on.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use ringway_choice::Reason;
use ringway_dispatch::Node;
use ringway_dispatch::metrics::{Observation, StatusClass};
use ringway_net::buffers::{PooledBuffer, discard_front};
use ringway_net::clock;
use ringway_net::upstream::ConnectionLease;
use ringway_redis_core::{durability, record};
use ringway_resp::cluster::Redirect;
use ringway_resp::command::Effect;
use ringway_resp::reply::{Reply, ReplyScanner};
use ringway_resp::whole::scalar_length;
use ringway_resp::write;
use tokio::io::AsyncWrite as _;
use tokio::time::Instant;

use super::{Link, Purpose, Sending, Subscriber, Ticket, WatchStep};
use crate::client::ArrivingReply;
use crate::client::gather::Recipient;
use crate::counters::status_of;
use crate::server::SHARED_BYTES_MAX;
use crate::session::Redirected;
use crate::worker::Worker;

/// After this many reads in a row, other tasks run first.
const READS_PER_POLL_MAX: usize = 4;
const NOTIFICATION_START_BYTES: usize = "__keyspace@".len();

pub(super) struct Connection<'l> {
    link: &'l Link,
    worker: &'l Rc<Worker>,
    node: Rc<Node>,
    lease: ConnectionLease,
    input: PooledBuffer,
    scanner: ReplyScanner,
    /// Set while a long reply arrives.
    long_reply: Option<LongReply>,
    redirect: Option<Box<Refused>>,
    /// The server is a replica, some of whose replies its primary must confirm.
    doubts_missing_keys: bool,
    /// The reads that the primary has got for this reason, until they are counted.
    repeated_reads: u64,
}

/// The first redirect among the replies to the first command.
struct Refused {
    redirect: Redirect,
    reply: Vec<u8>,
    command: Vec<u8>,
    sending: Sending,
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
        worker: &'l Rc<Worker>,
        node: Rc<Node>,
        lease: ConnectionLease,
    ) -> Self {
        let (input, scanner, long_reply, redirect) = Default::default();
        let doubts_missing_keys = link.state.borrow().doubts_missing_keys();
        Self {
            link,
            worker,
            node,
            lease,
            input,
            scanner,
            long_reply,
            redirect,
            doubts_missing_keys,
            repeated_reads: 0,
        }
    }

    /// Writes commands and delivers replies. Ready with the reason when the connection must end.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Reason> {
        if self.link.state.borrow().connection().is_none() {
            return Poll::Ready(Reason::Superseded);
        }
        // Reads come first: a connection that the server has closed gets no further command.
        if let Poll::Ready(reason) = self.read(cx) {
            return Poll::Ready(reason);
        }
        if self.link.state.borrow().needs_attention() {
            self.link.follow(&self.worker.view());
            if self.link.state.borrow().connection().is_none() {
                return Poll::Ready(Reason::Superseded);
            }
        }
        match self.write(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(Reason::UpstreamReset),
            _ => Poll::Pending,
        }
    }

    fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.link.state.borrow_mut();
        state.kill_abandoned(&self.worker.shared.abandoned);
        while !state.unwritten().is_empty() {
            let written = match self.lease.write_last(state.unwritten()) {
                Some(Ok(written @ 1..)) => written,
                _ => ready!(Pin::new(&mut self.lease).poll_write(cx, state.unwritten()))?,
            };
            state.mark_written(written);
        }
        state.shrink();
        Pin::new(&mut self.lease).poll_flush(cx)
    }

    fn read(&mut self, cx: &mut Context<'_>) -> Poll<Reason> {
        for _ in 0..READS_PER_POLL_MAX {
            if !matches!(ready!(self.lease.poll_receive(cx, &mut self.input)), Ok(1..)) {
                return Poll::Ready(Reason::UpstreamReset);
            }
            self.link.state.borrow_mut().mark_read();
            let is_checked = self.link.state.borrow().checks_replies();
            let delivered =
                if is_checked { self.deliver_checked_replies() } else { self.deliver_replies(clock::now()) };
            if delivered.is_none() {
                return Poll::Ready(Reason::UpstreamProtocol);
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Like [`Self::deliver_replies`], if the link still trusts its connection.
    #[inline(never)]
    fn deliver_checked_replies(&mut self) -> Option<()> {
        let link = self.link;
        let view = self.worker.view();
        link.follow(&view);
        link.state.borrow().connection()?;
        let open = || link.state.borrow().waiters().len() as u64;
        let (before, delivered) = (open(), self.deliver_replies(clock::now()));
        if link.purpose == Purpose::ReplicaReads {
            let served = before.saturating_sub(open() + std::mem::take(&mut self.repeated_reads));
            self.worker.counters().reads.from_replicas.add(link.target.borrow().is_local(&view), served);
        }
        delivered
    }

    /// Passes on all complete replies. `None` if the server does not keep to the protocol, or is a replica with a fault.
    fn deliver_replies(&mut self, now: Instant) -> Option<()> {
        if self.long_reply.is_some() && !self.skip_reply()? {
            return Some(());
        }
        let (link, mut done) = (self.link, 0);
        // The commands of a pipeline have the same start.
        let (mut started, mut elapsed) = (None, Observation::default());
        loop {
            if self.redirect.is_none()
                && !self.doubts_missing_keys
                && scalar_length(&self.input[done..]).is_some()
            {
                done += self.deliver_scalars(&self.input[done..], now);
            }
            let rest @ [_, ..] = &self.input[done..] else { break };
            let Some(length) = self.scanner.scan(rest).ok()? else { break };
            let range = done..done + length;
            done += length;
            let is_usual =
                length <= SHARED_BYTES_MAX && !matches!(self.input[range.start], b'-' | b'!' | b'>');
            if !is_usual && !self.note_unusual(range.clone())? {
                continue;
            }
            let reply = Reply(&self.input[range]);
            if self.doubts_missing_keys && link.state.borrow().needs_primary(reply) {
                self.repeated_reads += self.repeat_at_primary(reply)?;
                continue;
            }
            let answered = link.state.borrow_mut().answer(reply).ok()?;
            let Some(ticket) = answered else {
                self.redirect.take_if(|_| !link.state.borrow().is_within_command());
                continue;
            };
            if self.redirect.is_some()
                && let Some(refused) = self.redirect.take().filter(|_| reply.is_error())
            {
                self.follow_redirect(*refused, ticket, now);
                continue;
            }
            if ticket.started != started {
                (started, elapsed) = (ticket.started, ticket.elapsed(now).into());
            }
            self.node.metrics.answer(status_of(reply), elapsed);
            ticket.recipient.deliver(reply.0, elapsed);
        }
        discard_front(&mut self.input, done);
        if self.input.len() > SHARED_BYTES_MAX {
            self.count_long_reply()?;
        }
        Some(())
    }

    /// Drops a replica's reply, and sends its read to the primary. Returns the number of reads that it has sent.
    #[cold]
    fn repeat_at_primary(&self, reply: Reply<'_>) -> Option<u64> {
        let mut state = self.link.state.borrow_mut();
        let sending = state.waiters().next()?.sending;
        let read = state.first_command().to_vec();
        // A reply to a queued command does not end its transaction.
        let Some(ticket) = state.answer(reply).ok()? else { return Some(0) };
        drop(state);
        self.worker.view().fall_back(self.worker, self.link.dialect, &read, sending, ticket);
        Some(1)
    }

    /// The short way of the strings and numbers at the start of `input`. Returns the length of those that it has delivered.
    #[inline(never)]
    fn deliver_scalars(&self, input: &[u8], now: Instant) -> usize {
        let (mut rest, mut started, mut elapsed) = (input, None, Observation::default());
        self.link.state.borrow_mut().answer_while(|ticket| {
            let Recipient::Client(client, place) = &ticket.recipient else { return false };
            let Some(length @ ..=SHARED_BYTES_MAX) = scalar_length(rest) else { return false };
            let reply;
            (reply, rest) = rest.split_at(length);
            if ticket.started != started {
                (started, elapsed) = (ticket.started, ticket.elapsed(now).into());
            }
            self.node.metrics.answer(StatusClass::Success, elapsed);
            client.deliver_inline(*place, reply, false, elapsed);
            true
        });
        input.len() - rest.len()
    }

    /// Looks at a complete error, message or long reply. Returns whether it answers a command.
    #[inline(never)]
    fn note_unusual(&mut self, range: std::ops::Range<usize>) -> Option<bool> {
        let (link, bytes) = (self.link, &mut self.input[range]);
        self.long_reply = None;
        let state = link.state.borrow();
        if bytes[0] == b'>' && link.purpose == Purpose::Messages {
            let subscriber = link.subscriber.borrow();
            if let Some(subscriber) = subscriber.as_ref().filter(|own| is_message_for(own, Reply(bytes))) {
                bytes[0] = write::push_type(subscriber.version);
                // A message keeps its place among the changes of subscriptions that this server has not confirmed yet.
                match state.waiters().find_map(|waiter| Some(&waiter.recipient.as_ref()?.recipient)) {
                    Some(Recipient::Part(change, _)) => change.add_message(bytes),
                    _ => subscriber.client.push(bytes),
                }
            }
            return Some(false);
        }
        if bytes[0] == b'>' && link.dialect.is_tracking {
            self.worker.caches.borrow_mut().take_push(Reply(bytes));
            return Some(false);
        }
        if link.purpose == Purpose::ReplicaReads && Redirect::of(Reply(bytes)).is_some() {
            link.note_redirect_of_replica(self.worker);
        }
        let sending = state.waiters().next().filter(|_| !state.is_fault_of_replica(Reply(bytes)))?.sending;
        if !Reply(bytes).is_error() && sending.effect == Effect::Read {
            self.worker.view().long_replies.add(state.first_command());
        } else if self.redirect.is_none() && self.worker.is_cluster {
            self.redirect = Redirect::of(Reply(bytes)).map(|redirect| {
                Box::new(Refused {
                    redirect,
                    reply: bytes.to_vec(),
                    command: state.first_command().to_vec(),
                    sending,
                })
            });
        }
        Some(true)
    }

    /// Gives a command back to its client, which sends it to another node.
    #[cold]
    fn follow_redirect(
        &self,
        Refused { redirect, reply, command, sending }: Refused,
        ticket: Ticket,
        now: Instant,
    ) {
        self.worker.shared.doubt.notify_one();
        match (sending.watch, &redirect) {
            (WatchStep::None, _) | (WatchStep::Begins, Redirect::Moved(..)) => {}
            (_, Redirect::Later) => return ticket.deliver(&reply),
            (WatchStep::Ends, _) => return ticket.deliver(&write::null_array(self.link.dialect.version)),
            (WatchStep::Begins | WatchStep::Adds, _) => {
                self.link.state.borrow_mut().note_moved_key();
                return ticket.deliver(write::OK);
            }
        }
        let (client, from) = (Rc::clone(ticket.recipient.client()), Rc::clone(&self.node));
        client.redirect(Redirected { redirect, reply, from, at: now, command, sending, ticket });
    }

    /// Counts the begin of a long reply for its client. If that closes the client, the rest is skipped.
    #[cold]
    fn count_long_reply(&mut self) -> Option<()> {
        let (client, is_message) = match &*self.link.subscriber.borrow() {
            Some(Subscriber { client, .. }) if self.input[0] == b'>' => (Some(Rc::clone(client)), true),
            // Only a script can read so long a key on a shared link.
            _ if self.input[0] == b'>' && self.link.dialect.is_tracking => return None,
            _ => {
                let state = self.link.state.borrow();
                let ticket = state.waiters().next()?.recipient.as_ref();
                (ticket.map(|ticket| Rc::clone(ticket.recipient.client())), false)
            }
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
            self.link.state.borrow_mut().skip_reply().ok()?;
            self.redirect = None;
        }
        Some(true)
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        if !self.link.state.borrow().needs_reset() {
            self.lease.settle();
        }
    }
}

/// Whether a subscriber gets what a server has pushed. The session confirms subscriptions itself.
fn is_message_for(subscriber: &Subscriber, push: Reply<'_>) -> bool {
    let mut words = push.items().map(|word| word.text().unwrap_or_default());
    let kind = words.next().unwrap_or_default();
    let channel = words.nth(usize::from(kind == b"pmessage")).unwrap_or_default();
    let key = match channel.split_at_checked(NOTIFICATION_START_BYTES) {
        Some((b"__keyspace@", rest)) => Some(rest.splitn(2, |byte| *byte == b':').last().unwrap_or_default()),
        Some((b"__keyevent@", _)) => words.next(),
        _ => None,
    };
    let is_of_proxy =
        [durability::MARKER, record::KEY].iter().any(|own| own.as_bytes() == key.unwrap_or(channel));
    // Only the node of a key sends its notifications.
    kind.ends_with(b"message") && !is_of_proxy && (!subscriber.hears_only_notifications || key.is_some())
}
