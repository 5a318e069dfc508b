//! A link to a server: the decisions of [`link::Link`], and a task that connects when there are commands, writes them, and
//! passes the replies on.
//!
//! A command wakes the task, which runs after all clients that are ready. So the commands of one turn of the worker's loop
//! leave in one write.

mod connection;

use std::cell::{Cell, RefCell, RefMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use ringway_choice::Reason;
use ringway_dispatch::Node;
use ringway_dispatch::metrics::HoldGuard;
use ringway_net::clock;
use ringway_redis_core::Verdict;
use ringway_redis_core::link::{self, Conditions, Failure, Greeting, Output, Tracking, WatchLoss};
pub(crate) use ringway_redis_core::link::{Dialect, Purpose, Sending, WatchStep};
use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use tokio::time::{Instant, sleep};

use self::connection::Connection;
use super::{Server, Target, greeting};
use crate::client::Client;
use crate::client::gather::{Merge, Recipient};
use crate::counters::{self, status_of};
use crate::view::View;
use crate::worker::Worker;

/// Pause between two attempts to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// Pause between two looks whether a hold has ended.
const HOLD_PAUSE: Duration = Duration::from_millis(5);

/// A replica that has not served a read is left alone for this long.
const AVOID_TIME: Duration = Duration::from_secs(2);

/// The client that gets the messages of a link.
pub(crate) struct Subscriber {
    pub(crate) client: Rc<Client>,
    pub(crate) version: Version,
    /// Another link of the client hears the messages that a Redis Cluster sends to all its nodes.
    pub(crate) hears_only_notifications: bool,
}

/// Where the reply to a command goes, and when the command was read.
pub(crate) struct Ticket {
    pub(crate) recipient: Recipient,
    /// `None` for a blocking command, whose duration says nothing.
    started: Option<Instant>,
}

/// The commands for one connection to a server.
pub(crate) struct Link {
    pub(crate) dialect: Dialect,
    pub(crate) purpose: Purpose,
    pub(crate) subscriber: RefCell<Option<Subscriber>>,
    worker: Weak<Worker>,
    target: Rc<RefCell<Target>>,
    state: RefCell<link::Link<Ticket>>,
    /// One for each held command as of the last decision, the oldest first.
    holds: RefCell<VecDeque<HoldGuard>>,
    waker: RefCell<Option<Waker>>,
    is_closed: Cell<bool>,
}

impl Ticket {
    #[inline(always)]
    pub(crate) fn new(recipient: Recipient, sending: Sending) -> Self {
        Self { recipient, started: (!sending.is_blocking).then(clock::now) }
    }

    /// The duration that counts in the metrics.
    #[inline]
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        self.started.map_or(Duration::ZERO, |started| now.saturating_duration_since(started))
    }

    /// The tickets for `count` parts of this command.
    pub(crate) fn split(self, count: usize, merge: Merge) -> impl Iterator<Item = Self> {
        let started = self.started;
        self.recipient.split(count, merge).map(move |recipient| Self { recipient, started })
    }

    pub(crate) fn fail(self, failure: &counters::Failure) {
        self.recipient.client().note_failure(self.recipient.place(), failure.reason);
        self.deliver(&failure.reply);
    }

    pub(crate) fn deliver(self, reply: &[u8]) {
        let elapsed = self.elapsed(Instant::now());
        self.recipient.deliver(reply, elapsed.into());
    }
}

impl link::Recipient for Ticket {
    fn client(&self) -> u64 {
        self.recipient.client().entry.id
    }

    fn has_left(&self) -> bool {
        self.recipient.client().entry.has_left()
    }

    fn is_dropped(&self) -> bool {
        self.recipient.client().entry.is_ending()
    }
}

impl Link {
    pub(super) fn start(
        worker: &Rc<Worker>,
        target: Rc<RefCell<Target>>,
        dialect: Dialect,
        purpose: Purpose,
    ) -> Rc<Self> {
        let (subscriber, holds, waker, is_closed) = Default::default();
        let state = RefCell::new(link::Link::new(purpose));
        let link = Rc::new(Self {
            dialect,
            purpose,
            subscriber,
            worker: Rc::downgrade(worker),
            target,
            state,
            holds,
            waker,
            is_closed,
        });
        let (own, own_worker) = (Rc::clone(&link), Rc::clone(worker));
        worker.tasks.spawn(async move {
            poll_fn(|cx| Poll::Ready(own.waker.replace(Some(cx.waker().clone())))).await;
            let mut run = pin!(own.run(&own_worker));
            poll_fn(|cx| if own.is_closed() { Poll::Ready(()) } else { run.as_mut().poll(cx) }).await;
        });
        link
    }

    /// Queues a command that names no script. The link must not be closed.
    #[inline(always)]
    pub(crate) fn send(&self, command: &[u8], sending: Sending, ticket: Option<Ticket>) {
        self.wake_for_command().push(command, sending, ticket);
    }

    /// Like [`Self::send`], for a whole command that does not block. The ticket is made last, and so directly in the queue.
    #[inline(always)]
    pub(crate) fn send_simple(
        &self,
        command: &[u8],
        effect: Effect,
        (client, place): (&Rc<Client>, u64),
        started: Instant,
    ) {
        let (state, started) = (&mut *self.wake_for_command(), Some(started));
        let ticket = Ticket { recipient: Recipient::Client(Rc::clone(client), place), started };
        state.push(command, Sending::of(effect), Some(ticket));
    }

    #[inline(always)]
    fn wake_for_command(&self) -> RefMut<'_, link::Link<Ticket>> {
        let state = self.state.borrow_mut();
        if state.unwritten().is_empty() {
            self.wake();
        }
        state
    }

    /// Queues any command or transaction, behind the scripts that the server may lack.
    pub(crate) fn send_any(&self, view: &View, command: &[u8], sending: Sending, ticket: Ticket) {
        if sending.effect == Effect::Script
            || (sending.effect == Effect::Publish && sending.dropped_replies > 0)
        {
            self.wake();
            let bytes = self.state.borrow_mut().load_scripts(command, &view.shared.scripts());
            ticket.recipient.charge(bytes);
        }
        self.send(command, sending, Some(ticket));
    }

    /// Queues a command of the proxy's own, whose reply is dropped.
    pub(crate) fn send_own(&self, command: &[u8]) {
        self.send(command, Sending::of(Effect::Read), None);
    }

    /// Queues a `WATCH`. The link must be its client's own until [`Self::end_watch`].
    pub(crate) fn send_watch(&self, view: &View, command: &[u8], ticket: Ticket) {
        self.wake_for_command().push_watch(command, view.shared.now(), ticket);
    }

    /// Why the keys of [`Self::send_watch`] are not watched any more.
    pub(crate) fn watch_loss(&self) -> Option<WatchLoss> {
        self.state.borrow().watch_loss()
    }

    /// Whether the hold of a move would let this link's transaction go on.
    pub(crate) fn has_young_transaction(&self, view: &View) -> bool {
        self.state.borrow().has_young_transaction(view.shared.now())
    }

    pub(super) fn end_watch(&self) {
        let mut state = self.state.borrow_mut();
        state.end_watch();
        if state.needs_attention() {
            self.wake();
        }
    }

    /// The error that a client gets for a failure of this link.
    pub(crate) fn describe_failure(&self, view: &View, failure: Failure) -> counters::Failure {
        let node = &self.target.borrow().node;
        let (reason, text) = describe(node, failure);
        view.failure(reason, Some(node.pool.name()), &text)
    }

    /// The id that the server has given to the open connection.
    pub(super) fn id_at_server(&self) -> Option<i64> {
        self.state.borrow().connection()?.id
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.is_closed() && (self.state.borrow().connection().is_some() || self.has_commands())
    }

    /// Ends the link. Its commands get no replies.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.holds.take();
        self.wake();
    }

    /// Obeys the view's verdict and the timers.
    pub(super) fn follow(&self, view: &View) {
        self.decide(view, |state, conditions| state.follow(conditions));
    }

    /// Follows a change of the routing. Returns the commands that must be routed again.
    pub(crate) fn take_for_routing(&self, view: &View, server: &Rc<Server>) -> Vec<(Ticket, Sending, Bytes)> {
        let keys = view.keyspace(self.dialect.database).ok();
        let table = keys.map(|keys| &keys.facts.commands.table);
        let is_at_server =
            |key: &[u8]| keys.is_some_and(|keys| Rc::ptr_eq(&view.servers[keys.server(key)], server));
        self.decide(view, |state, conditions| state.take_for_routing(conditions, table, is_at_server))
    }

    /// Lets the state decide under the conditions of a view, and carries its outputs out.
    fn decide<T>(
        &self,
        view: &View,
        decide: impl FnOnce(&mut link::Link<Ticket>, &Conditions<'_>) -> T,
    ) -> T {
        let (target, was_open) = (self.target.borrow(), self.state.borrow().connection().is_some());
        let unwritten = self.state.borrow().unwritten().len();
        let result = decide(&mut self.state.borrow_mut(), &view.conditions(target.facts.as_ref()));
        let has_more_to_write = self.state.borrow().unwritten().len() > unwritten;
        if was_open && (self.state.borrow().connection().is_none() || has_more_to_write) {
            self.wake();
        }
        while let Some(output) = self.next_output() {
            self.carry_out(view, &target.node, output);
        }
        self.count_holds(view);
        result
    }

    fn count_holds(&self, view: &View) {
        let held = if self.is_closed() { 0 } else { self.state.borrow().held() };
        let mut holds = self.holds.borrow_mut();
        let ended = holds.len().saturating_sub(held);
        holds.drain(..ended);
        holds.resize_with(held, || view.dispatcher().metrics.hold(0));
    }

    fn next_output(&self) -> Option<Output<Ticket>> {
        self.state.borrow_mut().poll_output()
    }

    fn carry_out(&self, view: &View, node: &Node, output: Output<Ticket>) {
        match output {
            Output::Abandon(process, kill) => view.shared.abandoned.add(process, kill),
            Output::Reply(ticket, reply) => {
                node.metrics.answer(status_of(Reply(&reply)), ticket.elapsed(Instant::now()));
                ticket.deliver(&reply);
            }
            Output::Fail(ticket, failure) => {
                node.metrics.failure(ticket.elapsed(Instant::now()));
                ticket.fail(&self.describe_failure(view, failure));
            }
            Output::Nil(ticket) => ticket.deliver(&write::null_array(self.dialect.version)),
            Output::Miss(ticket, miss) => {
                node.metrics.failure(ticket.elapsed(Instant::now()));
                if let Some(worker) = self.worker.upgrade() {
                    worker.counters().reads.missed_while_down.increment();
                    // The server may return with the key, and would not tell the client.
                    if self.dialect.is_tracking {
                        worker.caches.borrow_mut().invalidate_all();
                    }
                }
                ticket.deliver(&miss.reply(self.dialect.version));
            }
            Output::Suspect(read) => view.long_replies.suspect(&read),
            Output::Unblock(id) => self.target.borrow().blocked.borrow_mut().push(id),
            Output::LoseState => {
                self.close();
                self.subscriber
                    .borrow()
                    .iter()
                    .for_each(|subscriber| subscriber.client.close_after_replies());
            }
            Output::Skip => self.close(),
            Output::InvalidateAll => {
                if self.state.borrow().connection().is_some_and(|it| it.tracking == Tracking::Missing) {
                    view.shared.untracked_server.send_replace(Some((
                        node.id.clone(),
                        node.addr,
                        view.shared.now(),
                    )));
                }
                self.worker.upgrade().inspect(|worker| worker.caches.borrow_mut().invalidate_all());
            }
            Output::FallBack(ticket, sending, read) => {
                let (target, now) = (self.target.borrow(), view.shared.now());
                let has_lease = target.facts.as_ref().is_some_and(|replica| replica.has_lease(now));
                if has_lease && !target.avoidance.is_active(now) {
                    view.shared.failing_replica.send_replace(Some((node.id.clone(), node.addr, now)));
                }
                target.avoidance.extend_to(now + AVOID_TIME);
                if let Some(worker) = self.worker.upgrade() {
                    view.fall_back(&worker, self.dialect, &read, sending, ticket);
                }
            }
        }
    }

    /// Leaves a replica alone that has redirected a read, without blaming it. Its slots have changed.
    fn note_redirect_of_replica(&self, worker: &Worker) {
        self.target.borrow().avoidance.extend_to(worker.shared.now() + AVOID_TIME);
        worker.shared.doubt.notify_one();
    }

    fn has_commands(&self) -> bool {
        self.state.borrow().waiters().next().is_some()
    }

    #[inline]
    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }

    async fn run(&self, worker: &Rc<Worker>) {
        loop {
            poll_fn(|_| if self.has_commands() { Poll::Ready(()) } else { Poll::Pending }).await;
            // Boxed, so that an open connection does not keep the memory of this future.
            match Box::pin(self.connect(worker)).await {
                Some(mut connection) => {
                    let reason = poll_fn(|cx| connection.poll(cx)).await;
                    self.decide(&worker.view(), |state, _| state.end(reason));
                }
                None if self.has_commands() => sleep(self.connect_pause()).await,
                None => {}
            }
        }
    }

    /// A hold usually ends within milliseconds, and no connection is tried meanwhile.
    fn connect_pause(&self) -> Duration {
        let target = self.target.borrow();
        let is_held =
            target.facts.as_ref().is_some_and(|it| it.held_since.is_some() && it.verdict == Verdict::Usable);
        if is_held { HOLD_PAUSE } else { CONNECT_PAUSE }
    }

    async fn connect<'l>(&'l self, worker: &'l Rc<Worker>) -> Option<Connection<'l>> {
        let (view, node) = (worker.view(), Rc::clone(&self.target.borrow().node));
        let mut greeting = self.decide(&view, |state, conditions| {
            state.follow(conditions);
            // The map follows a new address a moment after the facts.
            let server = conditions
                .server
                .filter(|server| server.address == node.addr && state.may_connect(conditions))?;
            let (login, abandoned) = (view.options.login.as_ref(), &view.shared.abandoned);
            Some(Greeting::new(
                (&node.id, server),
                conditions,
                (self.purpose, self.dialect),
                login,
                abandoned,
            ))
        })?;
        self.state.borrow_mut().add_questions(&mut greeting);
        let take_answers = |greeting: &Greeting, replies: &[Vec<u8>]| {
            self.state.borrow_mut().take_answers(greeting, replies)
        };
        match greeting::connect(&view, &node, greeting, take_answers).await {
            Ok((lease, greeted)) => {
                self.decide(&worker.view(), |state, conditions| {
                    state.open(greeted, conditions, &worker.shared.scripts())
                });
                Some(Connection::new(self, worker, node, lease))
            }
            Err((reason, problem)) => {
                worker.shared.doubt.notify_one();
                let problem = format!("{}: {problem}", node.addr);
                self.decide(&worker.view(), |state, conditions| state.refuse(reason, &problem, conditions));
                None
            }
        }
    }
}

fn describe(Node { id, .. }: &Node, failure: Failure) -> (Reason, String) {
    let (reason, event) = match failure {
        Failure::NotSent(reason, problem) => return (reason, format!("{id} cannot be used: {problem}")),
        Failure::Unwatched(reason) => {
            return (
                reason,
                format!("the connection to {id} ended after WATCH, the transaction was not executed"),
            );
        }
        Failure::Unknown(reason @ Reason::UpstreamTimeout) => (reason, format!("{id} did not reply in time")),
        Failure::Unknown(reason @ Reason::Superseded) => {
            (reason, format!("{id} has another primary or other keys now"))
        }
        Failure::Unknown(reason) => (reason, format!("the connection to {id} broke")),
    };
    (reason, format!("{event}, the command may have been done"))
}
