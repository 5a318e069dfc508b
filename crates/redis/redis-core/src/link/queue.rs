//! The commands of one connection that have no reply yet, and what becomes of them when the connection ends.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use ringway_resp::command::{Effect, with_shorter_wait};
use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::stream_ends::{last_id, with_ids};
use super::watch::WatchStep;
use crate::login::is_primary;
use crate::probe::is_forbidden;
use crate::push_in_place;

/// How often a command is sent again.
const REPEATS_MAX: u8 = 3;
/// An empty queue keeps this much memory.
const KEPT_BYTES_MAX: usize = 256 << 10;
/// Further commands are not written while this many bytes await their replies. Written bytes cannot be freed.
const SENT_BYTES_MAX: usize = 4 << 20;
/// A server that refuses `MULTI` executes the commands behind it one by one.
const WITHOUT_TRANSACTION: &str =
    "ERR ringway: the server refuses MULTI to the proxy's user, the commands may have been done";
/// A replica's replies are not needed, so only a script that invents a refusal lets a client see this.
const REPLY_NOT_KEPT: &str = "ERR ringway: the reply was dropped while the server's role was in doubt";
const READONLY: &str = "READONLY You can't write against a read only replica.";

/// Where the reply to a command goes.
pub trait Recipient {
    /// Tells the clients of a link apart.
    fn client(&self) -> u64;
    /// Whether the client has closed its connection, or at least its own side.
    fn has_left(&self) -> bool;
    /// Whether the proxy has given the client up, and no longer charges it for its commands.
    fn is_dropped(&self) -> bool;
}

/// How a command is sent.
#[derive(Debug, Clone, Copy)]
pub struct Sending {
    /// What the command may change.
    pub effect: Effect,
    /// The server may take any time to answer.
    pub is_blocking: bool,
    /// The command waits for stream entries after its arrival. It can be repeated only if the dropped replies have told
    /// [the ends of its streams](super::with_stream_ends).
    pub reads_from_end: bool,
    /// The bytes are several commands. This many replies are dropped, and the next one is delivered.
    pub dropped_replies: u32,
    /// What the command has to do with watched keys.
    pub watch: WatchStep,
}

/// A command without a reply.
#[derive(Debug)]
pub struct Waiter<R> {
    /// `None` for a command of the proxy's own.
    pub recipient: Option<R>,
    /// How it is sent.
    pub sending: Sending,
    bytes: usize,
    repeats: u8,
    role: Role,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Command,
    /// The command prepares its connection, and is dropped with it.
    Preparation,
    /// The command asks whether the server is a replica.
    Proof,
    /// The link asks for itself, and keeps the reply.
    Question,
}

/// The server has sent a reply to no command, or to a part of one.
#[derive(Debug)]
pub struct UnexpectedReply;

/// Commands stay in one buffer until they are answered, so a repeat costs nothing in advance.
pub(super) struct CommandQueue<R> {
    bytes: BytesMut,
    /// How many of the bytes the socket has taken.
    written: usize,
    waiters: VecDeque<Waiter<R>>,
    /// The replies to the first command that were dropped.
    dropped: Dropped,
    /// The command that a replica seems to have refused, and all behind it, until the server has told its role.
    doubted: Vec<Doubted<R>>,
    /// The length of their replies.
    doubted_bytes: usize,
    /// Commands that a replica has not executed. They come first on the next connection.
    refused: Vec<(Waiter<R>, Bytes)>,
    /// Replies that were kept back, and are to be delivered.
    pub(super) released: VecDeque<(R, Vec<u8>)>,
    /// The server has answered `NOSCRIPT`, so what the connection has loaded is void.
    pub(super) has_lost_script: bool,
    /// The proxy ends the first command's wait for a hold, after it has waited for this long.
    pub(super) unblocked_after: Option<Duration>,
    /// Set when the connection is to end: no bytes after this position are written.
    write_end: Option<usize>,
    /// The replies to the last [`Self::ask_alone`].
    own_replies: Vec<Vec<u8>>,
}

#[derive(Default)]
struct Dropped {
    count: u32,
    has_refusal: bool,
    /// The first error, if the command's own reply means nothing after one.
    error: Option<Vec<u8>>,
    stream_ends: Vec<Vec<u8>>,
}

struct Doubted<R> {
    waiter: Waiter<R>,
    command: Bytes,
    reply: Vec<u8>,
    /// The server itself has refused the command. A script can invent the same words.
    is_refused: bool,
}

impl Sending {
    /// For a command with one reply, which comes at once.
    #[inline]
    #[must_use]
    pub fn of(effect: Effect) -> Self {
        Self { effect, is_blocking: false, reads_from_end: false, dropped_replies: 0, watch: WatchStep::None }
    }
}

impl<R> Waiter<R> {
    fn own(command: &[u8], role: Role) -> Self {
        Self { recipient: None, sending: Sending::of(Effect::Read), bytes: command.len(), repeats: 0, role }
    }

    /// Whether any reply but an error ends the command, and says nothing about the connection.
    #[inline(always)]
    fn ends_with_success(&self) -> bool {
        self.sending.dropped_replies == 0 && self.sending.effect != Effect::Script
    }

    fn is_read(&self) -> bool {
        self.sending.effect == Effect::Read
    }
}

impl<R> Default for CommandQueue<R> {
    fn default() -> Self {
        let (bytes, waiters, dropped, doubted, refused, released) = Default::default();
        Self {
            bytes,
            written: 0,
            waiters,
            dropped,
            doubted,
            doubted_bytes: 0,
            refused,
            released,
            has_lost_script: false,
            unblocked_after: None,
            write_end: None,
            own_replies: Vec::new(),
        }
    }
}

impl<R: Recipient> CommandQueue<R> {
    #[inline(always)]
    pub(super) fn push(&mut self, command: &[u8], sending: Sending, recipient: Option<R>) {
        self.put_back(
            Waiter { recipient, sending, bytes: command.len(), repeats: 0, role: Role::Command },
            command,
        );
    }

    #[inline(always)]
    pub(super) fn put_back(&mut self, waiter: Waiter<R>, command: &[u8]) {
        push_in_place(&mut self.waiters, Waiter { bytes: command.len(), ..waiter });
        self.bytes.extend_from_slice(command);
    }

    /// Queues a harmless command that only the open connection needs.
    pub(super) fn push_for_connection(&mut self, command: &[u8]) {
        self.put_back(Waiter::own(command, Role::Preparation), command);
    }

    /// Like [`Self::push_for_connection`], but ahead of all unsent commands.
    pub(super) fn insert_before_unsent(&mut self, command: &[u8]) {
        self.insert(command, Role::Preparation);
    }

    fn insert(&mut self, command: &[u8], role: Role) {
        let (count, end) = self.sent();
        let unsent = self.bytes.split_off(end);
        self.bytes.extend_from_slice(command);
        self.bytes.extend_from_slice(&unsent);
        self.write_end = self.write_end.map(|end| end + command.len());
        self.waiters.insert(count, Waiter::own(command, role));
    }

    /// Sends these commands, and none of the queued ones until [`Self::reopen`]. The server must owe no reply.
    pub(super) fn ask_alone(&mut self, commands: &[Vec<u8>]) {
        assert_eq!(self.written, 0, "a question would follow a command of a client");
        self.write_end = Some(0);
        self.own_replies.clear();
        for command in commands.iter().rev() {
            self.insert(command, Role::Question);
        }
    }

    pub(super) fn own_replies(&self) -> &[Vec<u8>] {
        &self.own_replies
    }

    /// Lets the connection carry all queued commands again.
    pub(super) fn reopen(&mut self) {
        self.write_end = None;
        self.own_replies = Vec::new();
    }

    /// Whether commands that this connection has sent may have to be repeated.
    pub(super) fn needs_next_connection(&self) -> bool {
        !self.refused.is_empty() || !self.doubted.is_empty()
    }

    /// Whether the socket has taken bytes of a command without a reply.
    pub(super) fn awaits_reply(&self) -> bool {
        self.written > 0
    }

    /// The commands of which the socket has taken no byte.
    pub(super) fn unsent(&self) -> impl Iterator<Item = &Waiter<R>> {
        self.waiters.range(self.sent().0..)
    }

    #[inline]
    pub(super) fn waiters(&self) -> impl ExactSizeIterator<Item = &Waiter<R>> {
        self.waiters.iter()
    }

    #[inline]
    pub(super) fn unwritten(&self) -> &[u8] {
        let mut end = self.write_end.unwrap_or(self.bytes.len());
        if end > SENT_BYTES_MAX {
            end = SENT_BYTES_MAX.max(self.first_command().len()).max(self.written).min(end);
        }
        &self.bytes[self.written..end]
    }

    pub(super) fn first_command(&self) -> &[u8] {
        &self.bytes[..self.waiters.front().map_or(0, |first| first.bytes)]
    }

    pub(super) fn is_within_command(&self) -> bool {
        self.dropped.count > 0
    }

    /// Whether the socket has taken bytes of a command that may change something and has no reply.
    pub(super) fn has_sent_write(&self) -> bool {
        self.waiters.range(..self.sent().0).any(|waiter| !waiter.is_read())
    }

    /// The clients' reads of which the socket has taken bytes.
    pub(super) fn sent_reads(&self) -> impl Iterator<Item = Bytes> {
        let sent = self.waiters.range(..self.sent().0).scan(0, |end, waiter| {
            *end += waiter.bytes;
            Some((waiter, &self.bytes[*end - waiter.bytes..*end]))
        });
        sent.filter(|(waiter, _)| waiter.is_read() && waiter.recipient.is_some())
            .map(|(_, bytes)| Bytes::copy_from_slice(bytes))
    }

    /// Whether this connection is to carry a command of which the socket has taken no byte.
    pub(super) fn has_unsent_command(&self) -> bool {
        self.sent().1 < self.write_end.unwrap_or(self.bytes.len())
    }

    /// The number of commands of which the socket has taken bytes, and their whole length.
    fn sent(&self) -> (usize, usize) {
        let (mut count, mut end) = (0, 0);
        while end < self.written {
            (count, end) = (count + 1, end + self.waiters[count].bytes);
        }
        (count, end)
    }

    /// Keeps all unsent commands for the next connection. A command that is written in part is completed, so that its reply
    /// says whether it was executed.
    pub(super) fn close_after_sent(&mut self) {
        if self.doubted.is_empty() {
            self.write_end = Some(self.sent().1);
        }
    }

    /// Keeps all later commands for the next connection.
    pub(super) fn close_after_queued(&mut self) {
        self.write_end.get_or_insert(self.bytes.len());
    }

    #[inline]
    pub(super) fn is_closing(&self) -> bool {
        self.write_end.is_some()
    }

    /// Whether the connection is to end, and has all its replies.
    pub(super) fn is_closed(&self) -> bool {
        self.write_end == Some(0)
    }

    /// Returns whether the bytes belonged to the first command.
    #[inline]
    pub(super) fn mark_written(&mut self, count: usize) -> bool {
        let is_first = self.waiters.front().is_some_and(|first| self.written < first.bytes);
        self.written += count;
        is_first
    }

    /// Takes the next reply. `may_repeat`: the connection has no subscriptions, so a command means the same on another one.
    #[inline(always)]
    pub(super) fn answer(
        &mut self,
        reply: Reply<'_>,
        may_repeat: bool,
    ) -> Result<Option<R>, UnexpectedReply> {
        let first = self.waiters.front().ok_or(UnexpectedReply)?;
        if reply.is_error() || !first.ends_with_success() || self.write_end.is_some() {
            return self.answer_unusual(reply, may_repeat);
        }
        self.written = self.written.checked_sub(first.bytes).ok_or(UnexpectedReply)?;
        self.bytes.advance(first.bytes);
        Ok(self.waiters.pop_front().and_then(|waiter| waiter.recipient))
    }

    #[inline(always)]
    pub(super) fn answer_while(&mut self, mut deliver_success: impl FnMut(&R) -> bool) {
        if self.is_closing() {
            return;
        }
        let (mut count, mut bytes) = (0, 0);
        for waiter in &self.waiters {
            let is_due = waiter.ends_with_success() && bytes + waiter.bytes <= self.written;
            match &waiter.recipient {
                Some(recipient) if is_due && deliver_success(recipient) => {}
                _ => break,
            }
            (count, bytes) = (count + 1, bytes + waiter.bytes);
        }
        self.written -= bytes;
        if count == self.waiters.len() {
            // An emptied queue uses the same memory again, which is still in the CPU's cache.
            self.waiters.clear();
            self.bytes.clear();
        } else {
            self.waiters.drain(..count);
            self.bytes.advance(bytes);
        }
    }

    #[inline(never)]
    fn answer_unusual(&mut self, reply: Reply<'_>, may_repeat: bool) -> Result<Option<R>, UnexpectedReply> {
        let Waiter { sending: Sending { effect, reads_from_end, dropped_replies, .. }, bytes, .. } =
            *self.waiters.front().ok_or(UnexpectedReply)?;
        if self.dropped.count < dropped_replies {
            self.dropped.count += 1;
            self.dropped.has_refusal |= reply.is_refusal_of_replica();
            if reads_from_end {
                self.dropped.stream_ends.extend(last_id(reply));
            } else if effect == Effect::Wait && reply.is_error() {
                self.dropped.error.get_or_insert_with(|| reply.0.to_vec());
            } else if self.dropped.count == 1 && is_forbidden(reply) {
                self.dropped.error = Some(write::error(WITHOUT_TRANSACTION));
            }
            return Ok(None);
        }
        self.written = self.written.checked_sub(bytes).ok_or(UnexpectedReply)?;
        self.write_end = self.write_end.map(|end| end.saturating_sub(bytes));
        let Dropped { has_refusal, error, stream_ends, .. } = std::mem::take(&mut self.dropped);
        let mut waiter = self.waiters.pop_front().ok_or(UnexpectedReply)?;
        let knows_ends = dropped_replies > 0 && stream_ends.len() == dropped_replies as usize;
        let may_repeat =
            may_repeat && (knows_ends || !reads_from_end) && waiter.sending.watch != WatchStep::Ends;
        if knows_ends {
            waiter.sending = waiter.sending.with_known_ids();
        }
        let take_command = |all: &mut BytesMut| match all.split_to(bytes).freeze() {
            command if knows_ends => with_ids(&command, &stream_ends).into(),
            command => command,
        };
        if let Some(waited) =
            self.unblocked_after.take().filter(|_| may_repeat && reply.0.starts_with(b"-UNBLOCKED"))
        {
            self.refused.push((waiter, with_shorter_wait(&take_command(&mut self.bytes), waited).into()));
            return Ok(None);
        }
        let is_transaction = dropped_replies > 0 && !reads_from_end;
        let results = || [reply].into_iter().chain(reply.items().take_while(|_| is_transaction));
        self.has_lost_script |=
            effect >= Effect::Script && results().any(|result| result.0.starts_with(b"-NOSCRIPT"));
        let has_refusal =
            reply.is_refusal_of_replica() || (has_refusal && reply.0.starts_with(b"-EXECABORT"));
        let has_refused_script = effect == Effect::Script && results().any(Reply::is_refusal_of_replica);
        let is_doubted = has_refusal || has_refused_script || !self.doubted.is_empty();
        if waiter.role == Role::Command && is_doubted && may_repeat && error.is_none() {
            let is_refused = has_refusal && (effect != Effect::Script || is_transaction);
            let command = take_command(&mut self.bytes);
            self.doubt(Doubted { waiter, command, reply: reply.0.to_vec(), is_refused });
            return Ok(None);
        }
        self.bytes.advance(bytes);
        // The next connection kills and loads again.
        if waiter.role == Role::Preparation && reply.0.starts_with(b"-BUSY") {
            self.close_after_sent();
        }
        if waiter.role == Role::Question {
            self.own_replies.push(reply.0.to_vec());
        }
        if waiter.role == Role::Proof {
            self.resolve_doubt(!reply.is_error() && !is_primary(reply));
        }
        // `EXECABORT` does not name its cause.
        let error =
            error.or_else(|| (has_refusal && is_transaction && !may_repeat).then(|| write::error(READONLY)));
        let Some(error) = error else { return Ok(waiter.recipient) };
        self.released.extend(waiter.recipient.map(|recipient| (recipient, error)));
        self.close_after_sent();
        Ok(None)
    }

    /// Keeps a reply back. The first one ends the writing, and asks for the server's role behind all sent commands.
    fn doubt(&mut self, mut doubted: Doubted<R>) {
        if self.doubted.is_empty() {
            self.doubted_bytes = 0;
            self.close_after_sent();
            // Unlike `ROLE`, no user can be forbidden to send this.
            self.insert(&write::command(["HELLO"]), Role::Proof);
        }
        self.doubted_bytes += doubted.reply.len();
        if self.doubted_bytes > SENT_BYTES_MAX && doubted.waiter.is_read() {
            doubted.reply = write::error(REPLY_NOT_KEPT);
        }
        self.doubted.push(doubted);
    }

    /// A replica has changed nothing, whatever it has answered. But its subscribers have heard what was published.
    fn resolve_doubt(&mut self, is_replica: bool) {
        let has_written =
            |one: &Doubted<R>| one.waiter.sending.effect == Effect::Write && !Reply(&one.reply).is_error();
        let has_changed_nothing = is_replica && !self.doubted.iter().any(has_written);
        for Doubted { mut waiter, command, reply, is_refused } in std::mem::take(&mut self.doubted) {
            let is_published = waiter.sending.effect == Effect::Publish && !is_refused;
            if has_changed_nothing && !is_published && waiter.repeats < REPEATS_MAX {
                waiter.repeats += 1;
                self.refused.push((waiter, command));
            } else {
                self.released.extend(waiter.recipient.map(|recipient| (recipient, reply)));
            }
        }
    }

    /// Prepares for the next connection. Returns the commands that the server may have executed and that must not be
    /// repeated. A harmless command is repeated, unless a write of the same client has followed it.
    pub(super) fn restart(&mut self) -> Vec<(R, Bytes)> {
        let (sent_count, _) = self.sent();
        let (refused, doubted) = (std::mem::take(&mut self.refused), std::mem::take(&mut self.doubted));
        let mut unsent = self.take_all();
        let is_harmless = |waiter: &Waiter<R>| waiter.is_read() && waiter.repeats == 0;
        let doubted = doubted.into_iter().map(|Doubted { waiter, command, is_refused, .. }| {
            ((is_refused && waiter.repeats < REPEATS_MAX) || is_harmless(&waiter), waiter, command)
        });
        let sent =
            unsent.drain(..sent_count).map(|(waiter, command)| (is_harmless(&waiter), waiter, command));
        let (mut losing_clients, mut lost, mut repeated) = (BTreeSet::new(), Vec::new(), Vec::new());
        for (is_harmless, mut waiter, command) in doubted.chain(sent).rev() {
            let Some(client) = waiter.recipient.as_ref().map(R::client) else { continue };
            if is_harmless && !losing_clients.contains(&client) {
                waiter.repeats += 1;
                repeated.push((waiter, command));
            } else {
                losing_clients.insert(client);
                lost.extend(waiter.recipient.map(|recipient| (recipient, command)));
            }
        }
        let kept = refused.into_iter().chain(repeated.into_iter().rev()).chain(unsent);
        kept.filter(|(waiter, _)| waiter.role == Role::Command)
            .for_each(|(waiter, command)| self.put_back(waiter, &command));
        lost.reverse();
        lost
    }

    /// Empties the queue, and forgets its connection.
    pub(super) fn take_all(&mut self) -> Vec<(Waiter<R>, Bytes)> {
        let mut bytes = std::mem::take(&mut self.bytes).freeze();
        (self.written, self.dropped, self.write_end, self.unblocked_after) = Default::default();
        let take = |waiter: Waiter<R>| {
            let command = bytes.split_to(waiter.bytes);
            (waiter, command)
        };
        self.waiters.drain(..).map(take).collect()
    }

    /// Passes the clients' unsent commands that `is_chosen` selects to `take`. The others move up within the buffer.
    pub(super) fn remove_unsent(
        &mut self,
        is_chosen: impl Fn(&Waiter<R>, &[u8]) -> bool,
        mut take: impl FnMut(R, Sending, &[u8]),
    ) {
        let (count, mut end) = self.sent();
        let is_chosen =
            |waiter: &Waiter<R>, command: &[u8]| waiter.recipient.is_some() && is_chosen(waiter, command);
        let mut rest = &self.bytes[end..];
        let has_chosen = self.waiters.range(count..).any(|waiter| {
            let command;
            (command, rest) = rest.split_at(waiter.bytes);
            is_chosen(waiter, command)
        });
        if !has_chosen {
            return;
        }
        let mut start = end;
        let write_end = self.write_end;
        for waiter in self.waiters.split_off(count) {
            let (range, length) = (start..start + waiter.bytes, waiter.bytes);
            start = range.end;
            if is_chosen(&waiter, &self.bytes[range.clone()]) {
                let is_carried = write_end.is_some_and(|write_end| range.start < write_end);
                self.write_end = self.write_end.map(|write_end| write_end - length * usize::from(is_carried));
                if let Some(recipient) = waiter.recipient {
                    take(recipient, waiter.sending, &self.bytes[range]);
                }
            } else {
                self.bytes.copy_within(range, end);
                end += length;
                self.waiters.push_back(waiter);
            }
        }
        self.bytes.truncate(end);
        self.shrink();
    }

    #[inline]
    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() && self.bytes.try_reclaim(KEPT_BYTES_MAX) {
            (self.bytes, self.waiters) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests;
