//! A link to a server: a queue of commands, and a task that connects when there are commands, writes them, and passes
//! the replies on.
//!
//! A command wakes the task, which runs after all clients that are ready. So the commands of one turn of the worker's loop
//! leave in one write.

mod connection;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ringway_dispatch::Node;
use ringway_resp::{Version, write};
use ringway_route::Reason;
use tokio::time::{Instant, sleep};

use self::connection::Connection;
use super::greeting::{self, Greeted, Unusable};
use super::queue::{CommandQueue, Sending, Waiter};
use crate::client::Client;
use crate::client::gather::Recipient;
use crate::scripts::{SCRIPTS_MAX, ScriptDigest};
use crate::view::View;
use crate::worker::Worker;

/// Pause between two attempts to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// A former leader in a Redis Cluster has this long for each reply that it owes.
const FORMER_LEADER_TIME_MAX: Duration = Duration::from_secs(1);

/// The state that a connection gets at its start, and keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dialect {
    pub(crate) database: u8,
    pub(crate) version: Version,
}

/// What a link is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Commands,
    /// `SCRIPT KILL`: the server is busy, and would not answer the usual first commands.
    Rescue,
    /// The subscriptions of one client at a time. The link speaks RESP3, in which messages and replies differ.
    Messages,
}

/// The client that gets the messages of a link.
pub(crate) struct Subscriber {
    pub(crate) client: Rc<Client>,
    pub(crate) version: Version,
    /// Another link of the client hears the messages that a Redis Cluster sends to all its nodes.
    pub(crate) hears_only_notifications: bool,
}

/// The commands for one connection to a server. The connection is opened again after it has ended, unless it had state.
pub(crate) struct Link {
    pub(crate) dialect: Dialect,
    pub(crate) purpose: Purpose,
    /// The server keeps something for this connection: watched keys or subscriptions. The link ends with the connection.
    pub(crate) has_state: Cell<bool>,
    pub(crate) subscriber: RefCell<Option<Subscriber>>,
    /// The id that the server has given to the open connection.
    pub(super) id_at_server: Cell<Option<i64>>,
    node: Rc<RefCell<Rc<Node>>>,
    queue: RefCell<CommandQueue>,
    /// The scripts that this connection has loaded.
    scripts: RefCell<BTreeSet<ScriptDigest>>,
    waker: RefCell<Option<Waker>>,
    /// While a connection is open: when the server last took or sent bytes of the first command.
    progress_at: Cell<Option<Instant>>,
    /// Why the connection must end.
    interruption: Cell<Option<Reason>>,
    /// The open connection leads to a former leader.
    is_finishing: Cell<bool>,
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
            has_state: Cell::new(purpose == Purpose::Messages),
            purpose,
            subscriber: RefCell::default(),
            id_at_server: Cell::new(None),
            node,
            queue: RefCell::default(),
            scripts: RefCell::default(),
            waker: RefCell::default(),
            progress_at: Cell::new(None),
            interruption: Cell::new(None),
            is_finishing: Cell::new(false),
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
    #[inline(always)]
    pub(crate) fn send(&self, command: &[u8], sending: Sending, recipient: Recipient) {
        let mut queue = self.queue.borrow_mut();
        if queue.unwritten().is_empty() {
            self.wake();
        }
        queue.push(command, sending, recipient);
    }

    /// Queues the command that loads a script, unless this connection has loaded the script.
    pub(crate) fn load_script(&self, name: ScriptDigest, load: &[u8]) {
        let mut scripts = self.scripts.borrow_mut();
        if scripts.len() >= SCRIPTS_MAX {
            scripts.clear();
        }
        if scripts.insert(name) {
            self.send(load, Sending::own(true), Recipient::Nobody);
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

    /// Ends the connection to a former leader in a Redis Cluster. Such a node redirects its commands, so none need fail.
    pub(super) fn finish(&self) {
        let is_blocked = self.queue.borrow().first().is_some_and(|first| first.sending.is_blocking);
        if self.progress_at.get().is_none() || is_blocked || self.has_state.get() {
            return self.interrupt(Reason::Superseded);
        }
        self.is_finishing.set(true);
        self.queue.borrow_mut().finish();
        self.wake();
    }

    /// Ends the connection if the server has been silent for too long.
    pub(super) fn check_silence(&self, now: Instant, reply_time_max: Duration) {
        let limit = if self.is_finishing.get() { FORMER_LEADER_TIME_MAX } else { reply_time_max };
        if self.silent_since().is_some_and(|since| now > since + limit) {
            self.interrupt(Reason::UpstreamTimeout);
        }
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
            let is_checked = self.purpose != Purpose::Rescue;
            let abandoned = &worker.shared.abandoned;
            // Boxed, so that an open connection does not keep the memory of this future.
            let connected =
                Box::pin(greeting::connect(&view, &node, self.dialect, is_checked, abandoned)).await;
            drop(view);
            match connected {
                // The leader has changed meanwhile.
                Ok(_) if self.node.borrow().addr != node.addr => {}
                Ok((lease, Greeted { id, kill, killed_through })) => {
                    if unusable_since.take().is_some() {
                        self.drop_commands_of_clients_that_left(&worker.view(), &node);
                    }
                    self.interruption.set(None);
                    self.progress_at.set(Some(Instant::now()));
                    self.id_at_server.set(id);
                    let mut connection = Connection::new(self, worker, &node, lease, killed_through);
                    let reason = poll_fn(|cx| connection.poll(cx)).await;
                    drop(connection);
                    if let Some(kill) = kill.filter(|_| self.queue.borrow().has_sent_write()) {
                        abandoned.add(node.addr, kill);
                    }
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
        // A subscriber does without a server that is down, and subscribes there when it is back.
        let is_node = |server: usize| view.servers[server].node().id == node.id;
        if self.purpose == Purpose::Messages && !view.servers_up().into_iter().any(is_node) {
            self.close();
            let waiters = self.queue.borrow_mut().remove(|_| true);
            return waiters
                .into_iter()
                .for_each(|waiter| waiter.recipient.deliver(write::OK, Duration::ZERO));
        }
        let is_over = since.elapsed() >= view.options.hold_time
            || self.is_retired.get()
            || self.purpose == Purpose::Rescue;
        let given_up = self.queue.borrow_mut().remove(|waiter| is_over || waiter.recipient.has_left());
        if self.has_state.get() && self.queue.borrow().first().is_none() {
            self.lose_state();
        }
        let text = format!("{} at {} cannot be used: {}", node.id, node.addr, unusable.problem);
        fail(view, node, given_up, unusable.reason, &text);
    }

    /// Ends a link whose state the server does not have.
    fn lose_state(&self) {
        self.close();
        if let Some(Subscriber { client, .. }) = &*self.subscriber.borrow() {
            client.lose_messages();
        }
    }

    fn end_connection(&self, worker: &Rc<Worker>, node: &Node, reason: Reason) {
        self.progress_at.set(None);
        self.id_at_server.set(None);
        self.is_finishing.set(false);
        self.scripts.borrow_mut().clear();
        let mut lost = self.queue.borrow_mut().restart();
        if self.has_state.get() {
            lost.extend(self.queue.borrow_mut().remove(|_| true));
            self.lose_state();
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
        let elapsed = sending.elapsed(Instant::now());
        node.count_failure(elapsed);
        recipient.deliver(&view.failure(reason, Some(node.pool.name()), text), elapsed);
    }
}
