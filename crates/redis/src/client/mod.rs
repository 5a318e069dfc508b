//! A client's replies in the order of its commands, whichever server answers first.

pub(crate) mod connection;
pub(crate) mod gather;
pub(crate) mod registry;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use ringway_dispatch::metrics::{RequestClass, StatusClass};
use ringway_net::buffers::{self, PooledBuffer};
use ringway_net::clock;
use ringway_net::counters::ConnectionEnd;
use ringway_resp::reply::Reply;
use tokio::time::Instant;

use self::registry::{ClientEntry, MEMORY_STEP};
use crate::log_line::{LogLine, push_text};
use crate::service::Shared;
use crate::view::FAILURE_PREFIX;
use crate::worker::Counters;

/// A client's next command waits while this many have no reply.
const OPEN_COMMANDS_MAX: usize = 1_024;
/// The same for the bytes of these commands.
const OPEN_BYTES_MAX: usize = 1 << 20;
/// The label in `ringway_errors_total` of a client that is closed because of its memory.
const CLIENT_MEMORY: &str = "client_memory";

/// The part of a client's connection that the connections to servers share with it.
pub(crate) struct Client {
    pub(crate) entry: Arc<ClientEntry>,
    pub(crate) counters: Rc<Counters>,
    shared: Arc<Shared>,
    replies: RefCell<Replies>,
    waker: RefCell<Option<Waker>>,
    /// The client has closed at least its own side of the connection.
    has_left: Cell<bool>,
    /// Replies at earlier places are dropped, after `CLIENT REPLY`.
    pub(crate) silent_until: Cell<u64>,
    /// Messages must not overtake replies, because one of these confirms their subscription.
    pub(crate) are_messages_queued: Cell<bool>,
    /// Bytes of the client's input and of its open transaction.
    input_bytes: Cell<usize>,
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
    /// Bytes of replies that wait for earlier ones.
    early_bytes: usize,
    /// Bytes of the commands without a reply.
    open_bytes: usize,
}

enum Place {
    Open(OpenCommand, Audience),
    /// `None`: the reply is in the output already.
    Answered(Option<Bytes>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    Client,
    Nobody,
}

/// A command without a reply.
pub(crate) struct OpenCommand {
    pub(crate) started: Instant,
    pub(crate) class: RequestClass,
    /// The command may wait for as long as the client wants, so its duration says nothing.
    pub(crate) is_blocking: bool,
    pub(crate) database: u8,
    pub(crate) bytes: usize,
    /// The texts of its line in the access log.
    pub(crate) log_texts: Option<Vec<u8>>,
}

/// The class under which a reply is counted.
#[inline]
pub(crate) fn status_of(reply: Reply<'_>) -> StatusClass {
    match reply.is_error() {
        false => StatusClass::Success,
        true if reply.is_server_error() || reply.0[1..].starts_with(FAILURE_PREFIX.as_bytes()) => {
            StatusClass::ServerError
        }
        true => StatusClass::ClientError,
    }
}

impl Client {
    fn new(shared: Arc<Shared>, counters: Rc<Counters>, peer: SocketAddr, local: SocketAddr) -> Self {
        Self {
            entry: shared.clients.add(peer, local),
            counters,
            shared,
            replies: RefCell::default(),
            waker: RefCell::default(),
            has_left: Cell::new(false),
            silent_until: Cell::new(0),
            are_messages_queued: Cell::new(false),
            input_bytes: Cell::new(0),
            counted_bytes: Cell::new(0),
        }
    }

    /// Whether all commands have their replies.
    #[inline]
    pub(crate) fn is_answered(&self) -> bool {
        self.replies.borrow().places.is_empty()
    }

    /// Whether a further command may be sent.
    #[inline]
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
    #[inline]
    pub(crate) fn open(&self, command: OpenCommand) -> u64 {
        let place = self.next_place();
        let audience = if place < self.silent_until.get() { Audience::Nobody } else { Audience::Client };
        let mut replies = self.replies.borrow_mut();
        replies.open_bytes += command.bytes;
        replies.places.push_back(Place::Open(command, audience));
        place
    }

    /// Takes the reply for a place.
    #[inline]
    pub(crate) fn deliver(&self, place: u64, reply: &[u8]) {
        let replies = &mut *self.replies.borrow_mut();
        let position = (place - replies.first) as usize;
        // The places of a closed connection are gone.
        let Some(slot) = replies.places.get_mut(position) else { return };
        let Place::Open(command, audience) = std::mem::replace(slot, Place::Answered(None)) else { return };
        replies.open_bytes -= command.bytes;
        self.count(command, Reply(reply));
        let reply = if audience == Audience::Client { reply } else { &[] };
        if !self.may_grow(replies, reply.len()) {
            return;
        }
        if position > 0 {
            replies.early_bytes += reply.len();
            replies.places[position] = Place::Answered(Some(buffers::copy(reply)));
            return;
        }
        replies.write(reply);
        while let Some(Place::Answered(early)) = replies.places.front_mut() {
            if let Some(early) = early.take() {
                replies.early_bytes -= early.len();
                replies.write(&early);
            }
            replies.places.pop_front();
            replies.first += 1;
        }
        self.wake();
    }

    /// Takes a message that belongs to no command.
    pub(crate) fn push(&self, message: &[u8]) {
        let mut replies = self.replies.borrow_mut();
        if !self.may_grow(&replies, message.len()) {
            return;
        }
        if self.are_messages_queued.get() && !replies.places.is_empty() {
            replies.early_bytes += message.len();
            replies.places.push_back(Place::Answered(Some(buffers::copy(message))));
        } else {
            replies.write(message);
            self.wake();
        }
    }

    #[inline]
    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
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
    #[inline]
    fn may_grow(&self, replies: &Replies, more: usize) -> bool {
        let unread = replies.output.len() + replies.early_bytes;
        let bytes = (unread + more + replies.open_bytes + self.input_bytes.get()) / MEMORY_STEP * MEMORY_STEP;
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
        } else if let Some(largest) = self.shared.clients.take_largest(options.clients_bytes_max) {
            (largest, "clients_memory_max")
        } else {
            return;
        };
        if entry.close(ConnectionEnd::WriteTimeout) {
            self.counters.metrics.error(CLIENT_MEMORY);
            tracing::warn!(
                pool = self.shared.pool,
                client = %entry.peer,
                name = entry.details().name,
                "a client was closed, because it needs more memory than `redis.{setting}` allows; let it read its \
                 replies sooner, or raise the setting"
            );
        }
    }

    #[inline]
    fn count(&self, command: OpenCommand, reply: Reply<'_>) {
        let status = status_of(reply);
        let elapsed = match command.is_blocking {
            true => Duration::ZERO,
            false => clock::now().saturating_duration_since(command.started),
        };
        self.counters.metrics.no_route().response(command.class, status, elapsed);
        if let (Some(mut texts), Some(log)) = (command.log_texts, &self.counters.access_log) {
            let error = reply.text().filter(|_| reply.is_error()).unwrap_or_default();
            push_text(&mut texts, error.split(|byte| *byte == b' ').next().unwrap_or_default());
            let status = match status {
                StatusClass::Success => 200,
                StatusClass::ClientError => 400,
                _ => 500,
            };
            log.put(command.started, texts, |times, texts, batch| {
                batch.extend_from_slice(texts);
                LogLine { times, database: command.database, status, reply_bytes: reply.0.len() as u64 }
            });
        }
    }

    /// Frees the memory of a closed connection. Connections to servers may still refer to the client.
    fn end(&self) {
        self.has_left.set(true);
        self.entry.close(ConnectionEnd::Finished);
        let mut replies = self.replies.borrow_mut();
        (replies.output, replies.places) = Default::default();
        self.shared.clients.remove(&self.entry);
    }
}

impl Replies {
    #[inline]
    fn write(&mut self, reply: &[u8]) {
        if !reply.is_empty() {
            self.output.ensure(reply.len());
            self.output.extend_from_slice(reply);
        }
    }
}
