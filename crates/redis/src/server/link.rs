//! A link to a server: a queue of commands, and a task that connects when there are commands, writes them, and passes
//! the replies on.
//!
//! A command wakes the task, which runs after all clients that are ready. So the commands of one turn of the worker's loop
//! leave in one write.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Buf as _;
use ringway_dispatch::Node;
use ringway_net::buffers::PooledBuffer;
use ringway_net::clock;
use ringway_net::counters::ConnectionEnd;
use ringway_net::upstream::ConnectionLease;
use ringway_resp::reply::{Reply, ReplyScanner};
use ringway_resp::{Version, write};
use ringway_route::Reason;
use tokio::io::AsyncWrite as _;
use tokio::time::{Instant, sleep};

use super::greeting::{self, Unusable};
use super::queue::{CommandQueue, Sending, Waiter};
use crate::client::gather::Recipient;
use crate::client::{Client, status_of};
use crate::scripts::{SCRIPTS_MAX, ScriptDigest};
use crate::view::View;
use crate::worker::Worker;

/// Pause between two attempts to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// After this many reads in a row, other tasks run first.
const READS_PER_POLL_MAX: usize = 4;

/// The state that a connection gets at its start, and keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dialect {
    pub(crate) database: u8,
    pub(crate) version: Version,
}

/// What a link is for.
pub(crate) enum Purpose {
    Commands,
    /// `SCRIPT KILL`: the server is busy, and would not answer the usual first commands.
    Rescue,
    /// The subscriptions of a client, which speaks this version. The link speaks RESP3, in which messages and replies
    /// differ.
    Messages(Rc<Client>, Cell<Version>),
}

/// The commands for one connection to a server. The connection is opened again after it has ended, unless it had state.
pub(crate) struct Link {
    pub(crate) dialect: Dialect,
    pub(crate) purpose: Purpose,
    /// The server keeps something for this connection: watched keys or subscriptions. The link ends with the connection.
    pub(crate) has_state: Cell<bool>,
    node: Rc<RefCell<Rc<Node>>>,
    queue: RefCell<CommandQueue>,
    /// The scripts that this connection has loaded.
    scripts: RefCell<BTreeSet<ScriptDigest>>,
    waker: RefCell<Option<Waker>>,
    /// While a connection is open: when the server last took or sent bytes of the first command.
    progress_at: Cell<Option<Instant>>,
    /// Why the connection must end.
    interruption: Cell<Option<Reason>>,
    is_retired: Cell<bool>,
    is_closed: Cell<bool>,
}

impl Link {
    pub(super) fn start(
        worker: &Rc<Worker>,
        node: Rc<RefCell<Rc<Node>>>,
        dialect: Dialect,
        purpose: Purpose,
    ) -> Rc<Self> {
        let link = Rc::new(Self {
            dialect,
            has_state: Cell::new(matches!(purpose, Purpose::Messages(..))),
            purpose,
            node,
            queue: RefCell::default(),
            scripts: RefCell::default(),
            waker: RefCell::default(),
            progress_at: Cell::new(None),
            interruption: Cell::new(None),
            is_retired: Cell::new(false),
            is_closed: Cell::new(false),
        });
        let (own, own_worker) = (Rc::clone(&link), Rc::clone(worker));
        worker.tasks.spawn(async move {
            poll_fn(|cx| Poll::Ready(own.waker.replace(Some(cx.waker().clone())))).await;
            let mut run = pin!(own.run(&own_worker));
            poll_fn(|cx| if own.is_closed() { Poll::Ready(()) } else { run.as_mut().poll(cx) }).await;
        });
        link
    }

    /// Queues a command. The link must not be closed.
    #[inline]
    pub(crate) fn send(&self, command: &[u8], sending: Sending, recipient: Recipient) {
        let mut queue = self.queue.borrow_mut();
        if queue.unwritten().is_empty() {
            self.wake();
        }
        queue.push(command, sending, recipient);
    }

    /// Queues the command that loads a script, unless this connection has loaded the script.
    pub(crate) fn load_script(&self, name: ScriptDigest, load: &[u8], started: Instant) {
        let mut scripts = self.scripts.borrow_mut();
        if scripts.len() >= SCRIPTS_MAX {
            scripts.clear();
        }
        if scripts.insert(name) {
            let sending = Sending { started, is_read: true, is_blocking: false, dropped_replies: 0 };
            self.send(load, sending, Recipient::Nobody);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.is_closed() && (self.progress_at.get().is_some() || self.queue.borrow().first().is_some())
    }

    /// Ends the link. Its commands get no replies.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.wake();
    }

    /// Ends the connection. Commands that were not sent go to the next one.
    pub(super) fn interrupt(&self, reason: Reason) {
        self.interruption.set(Some(reason));
        self.wake();
    }

    /// Ends the connection to a server that has left the map, and fails the commands that wait for one.
    pub(super) fn retire(&self) {
        self.is_retired.set(true);
        self.interrupt(Reason::Superseded);
    }

    /// Since when the server owes a reply, and has neither taken nor sent a byte of that command.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        let sending = self.queue.borrow().first()?.sending;
        self.progress_at.get().filter(|_| !sending.is_blocking).map(|at| at.max(sending.started))
    }

    #[inline]
    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }

    async fn run(&self, worker: &Rc<Worker>) {
        let mut unusable_since = None;
        loop {
            poll_fn(|_| if self.queue.borrow().first().is_some() { Poll::Ready(()) } else { Poll::Pending })
                .await;
            self.interruption.set(None);
            self.is_retired.set(false);
            let (view, node, started) = (worker.view(), Rc::clone(&self.node.borrow()), Instant::now());
            let is_checked = !matches!(self.purpose, Purpose::Rescue);
            // Boxed, so that an open connection does not keep the memory of this future.
            let connected = Box::pin(greeting::connect(&view, &node, self.dialect, is_checked)).await;
            drop(view);
            match connected {
                // The leader has changed meanwhile.
                Ok(_) if self.node.borrow().addr != node.addr => {}
                Ok(lease) => {
                    if unusable_since.take().is_some() {
                        self.drop_commands_of_clients_that_left(&worker.view(), &node);
                    }
                    self.interruption.set(None);
                    self.progress_at.set(Some(Instant::now()));
                    let (input, scanner) = Default::default();
                    let mut connection = Connection { link: self, node: &node, lease, input, scanner };
                    let reason = poll_fn(|cx| connection.poll(cx)).await;
                    drop(connection);
                    self.end_connection(worker, &node, reason);
                }
                Err(unusable) => {
                    worker.shared.inspection_wanted.notify_one();
                    self.give_up(&worker.view(), &node, *unusable_since.get_or_insert(started), &unusable);
                    sleep(CONNECT_PAUSE).await;
                }
            }
        }
    }

    /// A write of a client that has given up must not take effect seconds later.
    fn drop_commands_of_clients_that_left(&self, view: &View, node: &Node) {
        let left = self.queue.borrow_mut().remove(|waiter| waiter.recipient.has_left());
        fail(view, node, left, Reason::NoLiveOwner, &format!("{} was not usable in time", node.id));
    }

    /// Fails the commands that must not wait for the next attempt to connect. After the time of a hold, none waits.
    fn give_up(&self, view: &View, node: &Node, since: Instant, unusable: &Unusable) {
        let is_over = since.elapsed() >= view.options.hold_time
            || self.is_retired.get()
            || !matches!(self.purpose, Purpose::Commands);
        let given_up = self.queue.borrow_mut().remove(|waiter| is_over || waiter.recipient.has_left());
        if self.has_state.get() && self.queue.borrow().first().is_none() {
            self.close();
        }
        let text = format!("{} at {} cannot be used: {}", node.id, node.addr, unusable.problem);
        fail(view, node, given_up, unusable.reason, &text);
    }

    fn end_connection(&self, worker: &Rc<Worker>, node: &Node, reason: Reason) {
        self.progress_at.set(None);
        self.scripts.borrow_mut().clear();
        let mut lost = self.queue.borrow_mut().restart();
        if self.has_state.get() {
            lost.extend(self.queue.borrow_mut().remove(|_| true));
            self.close();
        }
        if let Purpose::Messages(client, _) = &self.purpose {
            // Messages may be lost. Clients subscribe again on their next connection.
            client.entry.close(ConnectionEnd::Broken);
        }
        let event = match reason {
            Reason::UpstreamTimeout => format!("{} did not answer in time", node.id),
            Reason::Superseded => format!("{} has another address or has left the list", node.id),
            _ => format!("the connection to {} broke", node.id),
        };
        fail(&worker.view(), node, lost, reason, &format!("{event}, the command may have been done"));
    }
}

fn fail(view: &View, node: &Node, waiters: Vec<Waiter>, reason: Reason, text: &str) {
    for Waiter { recipient, sending, .. } in waiters {
        node.count_failure(sending.started.elapsed());
        recipient.deliver(&view.failure(reason, Some(node.pool.name()), text));
    }
}

/// The open connection of a link.
struct Connection<'l> {
    link: &'l Link,
    node: &'l Node,
    lease: ConnectionLease,
    input: PooledBuffer,
    scanner: ReplyScanner,
}

impl Connection<'_> {
    /// Writes commands and delivers replies. Ready with the reason when the connection must end.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Reason> {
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
        let (link, mut done) = (self.link, 0);
        while let Some(length) = self.scanner.scan(&self.input[done..]).ok()? {
            let bytes = &mut self.input[done..done + length];
            done += length;
            if let (b'>', Purpose::Messages(client, version)) = (bytes[0], &link.purpose) {
                // The session confirms subscriptions itself.
                if Reply(bytes).items().next()?.text()?.ends_with(b"message") {
                    bytes[0] = write::push_type(version.get());
                    client.push(bytes);
                }
                continue;
            }
            let reply = Reply(bytes);
            let answered = link.queue.borrow_mut().answer(reply, !link.has_state.get()).ok()?;
            let Some(Waiter { recipient, sending, .. }) = answered else { continue };
            if reply.is_error() && reply.0.starts_with(b"-NOSCRIPT") {
                link.scripts.borrow_mut().clear();
            }
            let elapsed = if sending.is_blocking {
                Duration::ZERO
            } else {
                now.saturating_duration_since(sending.started)
            };
            self.node.count_answer(status_of(reply), elapsed);
            recipient.deliver(reply.0);
        }
        self.input.advance(done);
        Some(())
    }
}
