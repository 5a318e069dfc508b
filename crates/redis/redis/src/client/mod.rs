//! A client's replies in the order of its commands, whichever server answers first.

pub(crate) mod cache;
pub(crate) mod connection;
pub(crate) mod gather;
pub(crate) mod pipelines;
pub(crate) mod registry;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_dispatch::metrics::{Observation, RequestClass, StatusClass};
use ringway_net::buffers::PooledBuffer;
use ringway_net::counters::ConnectionEnd;
use ringway_reason::Reason;
use ringway_redis_core::durability::Writes;
use ringway_redis_core::push_in_place;
use ringway_redis_core::tracking::Repeats;
use ringway_resp::command::Command;
use ringway_resp::label::CommandLabel;
use ringway_resp::reply::Reply;
use tokio::time::Instant;

use self::pipelines::{HeldPipelines, Pipeline};
use self::registry::{ClientEntry, MEMORY_STEP};
use crate::counters::{Counters, Origin};
use crate::log_line::{LogLine, push_text};
use crate::service::Shared;
use crate::session::Redirected;
use crate::worker::Worker;

/// A client's next command waits while this many have no reply.
const OPEN_COMMANDS_MAX: usize = 1_024;
/// The same for the bytes of these commands.
const OPEN_BYTES_MAX: usize = 1 << 20;
/// Early replies share one buffer up to this length.
const EARLY_BUFFER_BYTES_MAX: usize = 4 << 10;
/// A client that has closed its connection has given up on a reply that takes this long.
const LATE_REPLY_TIME: Duration = Duration::from_secs(1);

/// The part of a client's connection that the connections to servers share with it.
pub(crate) struct Client {
    pub(crate) entry: Arc<ClientEntry>,
    pub(crate) counters: Rc<Counters>,
    shared: Arc<Shared>,
    held_pipelines: Rc<HeldPipelines>,
    replies: RefCell<Replies>,
    /// The replies to the parts of split commands, by place.
    parts: RefCell<gather::PartReplies>,
    /// Commands that a node of a Redis Cluster has sent back.
    redirected: RefCell<VecDeque<Redirected>>,
    /// The servers that the client has written to.
    pub(crate) writes: RefCell<Writes>,
    /// A server lacks the client's subscriptions, or may lack its writes.
    must_close: Cell<bool>,
    /// The proxy ends the blocking command, so the error about that is not for the client.
    pub(crate) is_interrupted: Cell<bool>,
    /// Replies at earlier places are dropped, after `CLIENT REPLY`.
    pub(crate) silent_until: Cell<u64>,
    /// Bytes of the client's input and of its open transaction.
    input_bytes: Cell<usize>,
    /// Bytes of long replies that are not complete yet.
    arriving_bytes: Cell<usize>,
    /// The bytes that the registry knows of.
    counted_bytes: Cell<usize>,
}

#[derive(Default)]
struct Replies {
    /// Whole replies that are not written yet.
    output: PooledBuffer,
    /// One for each command from the oldest one without a reply.
    places: VecDeque<Place>,
    /// The number of the first of `places`.
    first: u64,
    /// Short replies that wait for earlier ones. It is emptied when none is left.
    early: PooledBuffer,
    /// Bytes of all replies that wait for earlier ones.
    early_bytes: usize,
    /// Bytes of the commands without a reply.
    open_bytes: usize,
    /// The place after the last confirmation of a subscription or the last message. No message overtakes these.
    pushes_end: u64,
    repeats: Repeats,
    pipeline: Pipeline,
    /// A reply has woken the client's task, which has not run since.
    is_task_woken: bool,
}

enum Place {
    Open(OpenCommand),
    /// The reply has these bytes of [`Replies::early`].
    Early(Range<u32>),
    /// An early reply for which that buffer has no room.
    Apart(Box<[u8]>),
}

/// A command without a reply.
pub(crate) struct OpenCommand {
    class: RequestClass,
    label: CommandLabel,
    origin: Origin,
    /// The reply is dropped.
    is_silent: bool,
    bytes: u32,
    logged: Option<Box<LoggedCommand>>,
}

/// What the access log needs of a command.
pub(crate) struct LoggedCommand {
    pub(crate) started: Instant,
    pub(crate) database: u8,
    pub(crate) texts: Vec<u8>,
}

/// The begin of a long reply. It counts as memory of its client until it is dropped.
pub(crate) struct ArrivingReply {
    client: Rc<Client>,
    bytes: usize,
}

impl OpenCommand {
    /// A command that servers get.
    #[inline]
    pub(crate) fn new(command: &Command, bytes: usize, logged: Option<Box<LoggedCommand>>) -> Self {
        let class = if command.is_read { RequestClass::Read } else { RequestClass::Write };
        Self {
            class,
            label: command.label,
            origin: Origin::Server,
            is_silent: false,
            bytes: bytes as u32,
            logged,
        }
    }

    /// A command that the proxy answers.
    pub(crate) fn own(command: Option<&Command>, origin: Origin, logged: Option<Box<LoggedCommand>>) -> Self {
        let label = command.map_or(CommandLabel::OTHER, |command| command.label);
        Self { class: RequestClass::Other, label, origin, is_silent: false, bytes: 0, logged }
    }
}

impl ArrivingReply {
    pub(crate) fn new(client: Rc<Client>) -> Self {
        Self { client, bytes: 0 }
    }

    /// Counts the reply with this length. `false` if the client's connection is ending, perhaps for this reason.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        let client = &self.client;
        client.arriving_bytes.set(client.arriving_bytes.get() - self.bytes + bytes);
        self.bytes = bytes;
        client.may_grow(&client.replies.borrow(), 0)
    }
}

impl Drop for ArrivingReply {
    fn drop(&mut self) {
        self.grow_to(0);
    }
}

impl Client {
    fn new(worker: &Rc<Worker>, peer: SocketAddr, local: SocketAddr) -> Self {
        Self {
            entry: worker.shared.clients.add(peer, local),
            counters: worker.counters(),
            shared: Arc::clone(&worker.shared),
            held_pipelines: Rc::clone(&worker.held_pipelines),
            replies: RefCell::default(),
            parts: RefCell::default(),
            redirected: RefCell::default(),
            writes: RefCell::default(),
            must_close: Cell::new(false),
            is_interrupted: Cell::new(false),
            silent_until: Cell::new(0),
            input_bytes: Cell::new(0),
            arriving_bytes: Cell::new(0),
            counted_bytes: Cell::new(0),
        }
    }

    /// Whether all commands have their replies.
    #[inline]
    pub(crate) fn is_answered(&self) -> bool {
        self.replies.borrow().places.is_empty()
    }

    /// Whether a further command may be sent.
    #[inline(always)]
    pub(crate) fn has_room(&self) -> bool {
        let replies = self.replies.borrow();
        replies.places.len() < OPEN_COMMANDS_MAX && replies.open_bytes < OPEN_BYTES_MAX
    }

    /// The place that the next command gets.
    #[inline]
    pub(crate) fn next_place(&self) -> u64 {
        let replies = self.replies.borrow();
        replies.first + replies.places.len() as u64
    }

    /// Reserves the place for a command's reply.
    #[inline(always)]
    pub(crate) fn open(&self, command: OpenCommand) -> u64 {
        let OpenCommand { class, label, origin, bytes, logged, .. } = command;
        let replies = &mut *self.replies.borrow_mut();
        let place = replies.first + replies.places.len() as u64;
        let is_silent = place < self.silent_until.get();
        replies.open_bytes += bytes as usize;
        push_in_place(
            &mut replies.places,
            Place::Open(OpenCommand { class, label, origin, is_silent, bytes, logged }),
        );
        place
    }

    fn charge(&self, place: u64, bytes: usize) {
        let replies = &mut *self.replies.borrow_mut();
        if let Some(Place::Open(command)) = replies.places.get_mut((place - replies.first) as usize) {
            let before = command.bytes;
            command.bytes = before.saturating_add(bytes as u32);
            replies.open_bytes += (command.bytes - before) as usize;
            self.may_grow(replies, 0);
        }
    }

    /// Notes that the command at a place, or one of its parts, has failed.
    #[cold]
    pub(crate) fn note_failure(&self, place: u64, reason: Reason) {
        let replies = &mut *self.replies.borrow_mut();
        if let Some(Place::Open(command)) = replies.places.get_mut((place - replies.first) as usize) {
            command.origin = Origin::Failure(reason);
        }
    }

    /// Takes the reply for a place. `elapsed` is the duration of its command.
    pub(crate) fn deliver(self: &Rc<Self>, place: u64, reply: &[u8], elapsed: Observation) {
        self.deliver_inline(place, reply, Reply(reply).is_error(), elapsed);
    }

    /// [`Self::deliver`] for a loop that knows whether its replies are errors.
    #[inline(always)]
    pub(crate) fn deliver_inline(
        self: &Rc<Self>,
        place: u64,
        reply: &[u8],
        is_error: bool,
        elapsed: Observation,
    ) {
        let replies = &mut *self.replies.borrow_mut();
        let position = (place - replies.first) as usize;
        // The places of a closed connection are gone.
        let Some(Place::Open(command)) = replies.places.get_mut(position) else { return };
        replies.open_bytes -= std::mem::take(&mut command.bytes) as usize;
        if is_error || elapsed.reaches(LATE_REPLY_TIME) || command.logged.is_some() {
            self.record_unusual(command, reply, elapsed);
        } else {
            self.counters.count(command.class, command.label, StatusClass::Success, elapsed);
        }
        let reply = if command.is_silent { &[] } else { reply };
        if !self.may_grow(replies, reply.len()) {
            return;
        }
        if position > 0 {
            return replies.keep_early(position, reply);
        }
        replies.write(reply);
        replies.pop_first();
        if !self.holds_output(replies) {
            self.wake_for(replies);
        }
    }

    /// Counts and logs a reply that is an error, is late, or belongs in the access log.
    #[inline(never)]
    fn record_unusual(&self, command: &mut OpenCommand, reply: &[u8], elapsed: Observation) {
        let status = if elapsed.reaches(LATE_REPLY_TIME) && self.is_given_up(command, Reply(reply)) {
            self.counters.abandoned(1);
            StatusClass::Success
        } else {
            self.counters.reply((command.class, command.label, command.origin), Reply(reply), elapsed)
        };
        if status != StatusClass::Success && self.is_interrupted.get() && reply.starts_with(b"-UNBLOCKED") {
            command.is_silent = true;
            self.must_close.set(true);
        }
        if let Some(logged) = command.logged.take() {
            self.log(*logged, status, Reply(reply));
        }
    }

    /// Whether a late reply comes too late. A client that has closed its connection looks like one that has only ended its
    /// input and still reads, so its commands go on.
    #[cold]
    fn is_given_up(&self, command: &OpenCommand, reply: Reply<'_>) -> bool {
        self.entry.has_left() && !self.entry.is_blocked() && !command.is_silent && !reply.is_error()
    }

    /// Marks the last command as a change of subscriptions. As at a server, `CLIENT REPLY` does not drop its reply.
    pub(crate) fn expect_confirmation(&self) {
        let replies = &mut *self.replies.borrow_mut();
        replies.pushes_end = replies.first + replies.places.len() as u64;
        if let Some(Place::Open(command)) = replies.places.back_mut() {
            command.is_silent = false;
        }
    }

    /// Takes a message that belongs to no command.
    pub(crate) fn push(&self, message: &[u8]) {
        let mut replies = self.replies.borrow_mut();
        if !self.may_grow(&replies, message.len()) {
            return;
        }
        if replies.first < replies.pushes_end {
            let position = replies.places.len();
            replies.places.push_back(Place::Early(0..0));
            replies.keep_early(position, message);
            replies.pushes_end = replies.first + replies.places.len() as u64;
        } else {
            replies.write(message);
            self.entry.wake();
        }
    }

    /// Ends the connection after the open replies. Clients subscribe again on their next connection.
    pub(crate) fn close_after_replies(&self) {
        self.must_close.set(true);
        self.entry.wake();
    }

    pub(crate) fn must_close(&self) -> bool {
        self.must_close.get()
    }

    /// Takes a command that must go to another node.
    pub(crate) fn redirect(&self, redirected: Redirected) {
        if self.entry.end.get().is_none() {
            self.redirected.borrow_mut().push_back(redirected);
            self.entry.wake();
        }
    }

    #[inline]
    pub(crate) fn has_redirected(&self) -> bool {
        !self.redirected.borrow().is_empty()
    }

    pub(crate) fn take_redirected(&self) -> Option<Redirected> {
        self.redirected.borrow_mut().pop_front()
    }

    /// Undoes [`Self::take_redirected`].
    pub(crate) fn put_back(&self, redirected: Redirected) {
        self.redirected.borrow_mut().push_front(redirected);
    }

    /// Wakes the client's task, unless it has been woken since it last ran.
    #[inline]
    fn wake_for(&self, replies: &mut Replies) {
        if !std::mem::replace(&mut replies.is_task_woken, true) {
            self.entry.wake();
        }
    }

    /// Counts the bytes of a reply that waits for the other parts of its command. `false`: drop the reply.
    fn keep(&self, bytes: usize) -> bool {
        let mut replies = self.replies.borrow_mut();
        let is_kept = self.may_grow(&replies, bytes);
        replies.early_bytes += if is_kept { bytes } else { 0 };
        is_kept
    }

    fn release(&self, bytes: usize) {
        self.replies.borrow_mut().early_bytes -= bytes;
    }

    /// Counts the client's memory with `more` bytes. `false` if the connection is ending, perhaps for this reason.
    #[inline(always)]
    fn may_grow(&self, replies: &Replies, more: usize) -> bool {
        let unread = replies.output.len() + replies.early_bytes + replies.repeats.bytes();
        let other = replies.open_bytes + self.input_bytes.get() + self.arriving_bytes.get();
        let bytes = (unread + more + other) / MEMORY_STEP * MEMORY_STEP;
        if bytes != self.counted_bytes.get() && self.entry.end.get().is_none() {
            self.count_memory(unread, bytes);
        }
        self.entry.end.get().is_none()
    }

    #[cold]
    fn count_memory(&self, unread: usize, bytes: usize) {
        self.counted_bytes.set(bytes);
        self.shared.clients.set_bytes(&self.entry, bytes);
        let options = Arc::clone(&self.shared.options.borrow());
        let (entry, setting) = if unread > options.unread_bytes_max {
            (Arc::clone(&self.entry), "unread_max")
        } else if let Some(victim) = self.shared.clients.take_victim(options.clients_bytes_max) {
            (victim, "clients_memory_max")
        } else {
            return;
        };
        if entry.close(ConnectionEnd::WriteTimeout) {
            self.counters.client_memory(setting);
            tracing::warn!(
                pool = self.shared.pool,
                client = %entry.peer,
                name = entry.details().name,
                "a client was closed, because it needs more memory than `redis.{setting}` allows; raise the \
                 setting, or let the client ask for less at once and read its replies sooner"
            );
        }
    }

    #[inline(never)]
    fn log(&self, command: LoggedCommand, status: StatusClass, reply: Reply<'_>) {
        let (LoggedCommand { started, database, mut texts }, Some(log)) =
            (command, &self.counters.access_log)
        else {
            return;
        };
        let error = reply.text().filter(|_| reply.is_error()).unwrap_or_default();
        push_text(&mut texts, error.split(|byte| *byte == b' ').next().unwrap_or_default());
        let status = match status {
            StatusClass::Success => 200,
            StatusClass::ClientError => 400,
            _ => 500,
        };
        log.put(started, texts, |times, texts, batch| {
            batch.extend_from_slice(texts);
            LogLine { times, database, status, reply_bytes: reply.0.len() as u64 }
        });
    }

    /// Frees the memory of a closed connection. Connections to servers may still refer to the client.
    fn end(&self) {
        self.entry.set_has_left();
        let was_closed_by_proxy = !self.entry.close(ConnectionEnd::Finished);
        self.redirected.take();
        self.parts.take();
        let mut replies = self.replies.borrow_mut();
        // Clients end blocking commands by leaving.
        if !self.entry.is_blocked() && !was_closed_by_proxy {
            let is_awaited = |place: &&Place| matches!(place, Place::Open(command) if !command.is_silent);
            self.counters.abandoned(replies.places.iter().filter(is_awaited).count());
        }
        (replies.output, replies.early, replies.places, replies.repeats) = Default::default();
        self.shared.clients.remove(&self.entry);
    }
}

impl Replies {
    #[inline(always)]
    fn write(&mut self, reply: &[u8]) {
        append(&mut self.output, reply);
    }

    /// Stores a reply that must wait for earlier ones.
    #[inline(always)]
    fn keep_early(&mut self, position: usize, reply: &[u8]) {
        let place = &mut self.places[position];
        self.early_bytes += reply.len();
        let (start, end) = (self.early.len(), self.early.len() + reply.len());
        if end > EARLY_BUFFER_BYTES_MAX {
            *place = Place::Apart(reply.into());
            return;
        }
        append(&mut self.early, reply);
        // An empty reply must not refer to the buffer, which may be emptied before its turn.
        *place = Place::Early(if reply.is_empty() { 0..0 } else { start as u32..end as u32 });
    }

    /// Ends the first place, and writes the early replies that follow it.
    #[inline(always)]
    fn pop_first(&mut self) {
        loop {
            self.places.pop_front();
            self.first += 1;
            let early = match self.places.front() {
                Some(Place::Early(range)) => &self.early[range.start as usize..range.end as usize],
                Some(Place::Apart(reply)) => reply,
                Some(Place::Open(_)) | None => break,
            };
            self.early_bytes -= early.len();
            append(&mut self.output, early);
        }
        if self.early_bytes == 0 {
            self.early.clear();
        }
    }
}

#[inline(always)]
fn append(buffer: &mut PooledBuffer, bytes: &[u8]) {
    if buffer.capacity() - buffer.len() < bytes.len() {
        buffer.ensure(bytes.len());
    }
    buffer.extend_from_slice(bytes);
}
