//! The commands of one connection that have no reply yet, and what becomes of them when the connection ends.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use ringway_net::clock;
use ringway_resp::reply::Reply;
use tokio::time::Instant;

use crate::client::gather::{Gather, Recipient};

/// How often a command is sent again.
const REPEATS_MAX: u8 = 3;
/// An empty queue keeps this much memory.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// How a command is sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sending {
    pub(crate) started: Instant,
    /// The command changes nothing.
    pub(crate) is_read: bool,
    /// The server may take any time to answer.
    pub(crate) is_blocking: bool,
    /// The bytes are several commands. This many replies are dropped, and the next one is delivered.
    pub(crate) dropped_replies: u32,
}

impl Sending {
    /// For a command of the proxy's own.
    pub(crate) fn own(is_read: bool) -> Self {
        Self { started: clock::now(), is_read, is_blocking: false, dropped_replies: 0 }
    }

    /// The duration that counts in the metrics. That of a blocking command says nothing.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        if self.is_blocking { Duration::ZERO } else { now.saturating_duration_since(self.started) }
    }
}

/// A command without a reply.
pub(super) struct Waiter {
    pub(super) recipient: Recipient,
    pub(super) sending: Sending,
    bytes: usize,
    repeats: u8,
    /// The connection has ended, and the command must not be repeated.
    is_lost: bool,
}

impl Waiter {
    #[inline(always)]
    fn new(command: &[u8], sending: Sending, recipient: Recipient) -> Self {
        Self { recipient, sending, bytes: command.len(), repeats: 0, is_lost: false }
    }
}

/// Commands stay in one buffer until they are answered, so a repeat costs nothing in advance.
#[derive(Default)]
pub(super) struct CommandQueue {
    bytes: BytesMut,
    /// How many of the bytes the socket has taken.
    written: usize,
    waiters: VecDeque<Waiter>,
    /// Number of dropped replies to the first command, and whether one was the refusal of a replica.
    dropped: (u32, bool),
    /// Commands that the server has not executed, because it is no longer the leader. They come first on the next
    /// connection.
    refused: Vec<(Waiter, Bytes)>,
    /// Set when the connection is to end: no bytes after this position are written.
    write_end: Option<usize>,
}

/// The server has sent a reply to no command, or to a part of one.
pub(super) struct UnexpectedReply;

impl CommandQueue {
    #[inline(always)]
    pub(super) fn push(&mut self, command: &[u8], sending: Sending, recipient: Recipient) {
        self.bytes.extend_from_slice(command);
        self.waiters.push_back(Waiter::new(command, sending, recipient));
    }

    #[inline]
    pub(super) fn first(&self) -> Option<&Waiter> {
        self.waiters.front()
    }

    /// The first command that is one part of several.
    pub(super) fn first_part(&self) -> Option<&Gather> {
        self.waiters.iter().find_map(|waiter| match &waiter.recipient {
            Recipient::Part(gather, _) => Some(&**gather),
            _ => None,
        })
    }

    /// The bytes to write next.
    #[inline]
    pub(super) fn unwritten(&self) -> &[u8] {
        &self.bytes[self.written..self.write_end.unwrap_or(self.bytes.len())]
    }

    /// The bytes of the first command.
    pub(super) fn first_command(&self) -> &[u8] {
        &self.bytes[..self.first().map_or(0, |first| first.bytes)]
    }

    /// Whether some replies to the first command have arrived, and its last one has not.
    pub(super) fn is_within_command(&self) -> bool {
        self.dropped.0 > 0
    }

    /// Whether the socket has taken bytes of a command that may change something and has no reply.
    pub(super) fn has_sent_write(&self) -> bool {
        self.waiters.range(..self.sent().0).any(|waiter| !waiter.sending.is_read)
    }

    /// Whether this connection is to carry a command of which the socket has taken no byte.
    pub(super) fn has_unsent_command(&self) -> bool {
        self.sent().1 < self.write_end.unwrap_or(self.bytes.len())
    }

    /// Queues a harmless command of the proxy's own ahead of all unsent commands.
    pub(super) fn insert_before_unsent(&mut self, command: &[u8]) {
        let (count, end) = self.sent();
        let unsent = self.bytes.split_off(end);
        self.bytes.extend_from_slice(command);
        self.bytes.extend_from_slice(&unsent);
        self.write_end = self.write_end.map(|end| end + command.len());
        self.waiters.insert(count, Waiter::new(command, Sending::own(true), Recipient::Nobody));
    }

    /// The number of commands of which the socket has taken bytes, and their whole length.
    fn sent(&self) -> (usize, usize) {
        let (mut count, mut end) = (0, 0);
        while end < self.written {
            (count, end) = (count + 1, end + self.waiters[count].bytes);
        }
        (count, end)
    }

    /// Keeps all later commands for the next connection.
    pub(super) fn finish(&mut self) {
        self.write_end.get_or_insert(self.bytes.len());
    }

    /// Returns whether the bytes belonged to the first command.
    #[inline]
    pub(super) fn mark_written(&mut self, count: usize) -> bool {
        let is_first = self.first().is_some_and(|first| self.written < first.bytes);
        self.written += count;
        is_first
    }

    /// Takes the next reply. Returns the command that gets it, if any. `may_repeat`: the connection has no state, so a
    /// command means the same on another one.
    #[inline(always)]
    pub(super) fn answer(
        &mut self,
        reply: Reply<'_>,
        may_repeat: bool,
    ) -> Result<Option<Waiter>, UnexpectedReply> {
        let first = self.waiters.front().ok_or(UnexpectedReply)?;
        let is_refused = reply.is_error()
            && (reply.is_refusal_of_replica() || (self.dropped.1 && reply.0.starts_with(b"-EXECABORT")));
        if self.dropped.0 < first.sending.dropped_replies {
            self.dropped = (self.dropped.0 + 1, self.dropped.1 || is_refused);
            return Ok(None);
        }
        self.written = self.written.checked_sub(first.bytes).ok_or(UnexpectedReply)?;
        self.write_end = self.write_end.map(|end| end.saturating_sub(first.bytes));
        self.dropped = (0, false);
        let waiter = self.waiters.pop_front().ok_or(UnexpectedReply)?;
        // A read after a refused write must see that write.
        let is_outdated = waiter.sending.is_read && !self.refused.is_empty();
        if (is_refused || is_outdated) && may_repeat && waiter.repeats < REPEATS_MAX {
            self.set_aside(waiter);
            return Ok(None);
        }
        self.bytes.advance(waiter.bytes);
        Ok(Some(waiter))
    }

    #[cold]
    fn set_aside(&mut self, mut waiter: Waiter) {
        let command = self.bytes.split_to(waiter.bytes).freeze();
        if self.refused.is_empty() {
            // A command that is written in part is completed, so that its reply says whether it was executed.
            self.write_end = Some(self.sent().1);
        }
        waiter.repeats += 1;
        self.refused.push((waiter, command));
    }

    /// Whether the server is no longer the leader, and has answered all commands that it got.
    #[inline]
    pub(super) fn needs_leader(&self) -> bool {
        self.write_end == Some(0)
    }

    /// Prepares for the next connection. Returns the commands that the server may have executed and that must not be
    /// repeated. Reads are repeated, unless a write of the same client followed them: they would see that write.
    pub(super) fn restart(&mut self) -> Vec<Waiter> {
        let (sent_count, _) = self.sent();
        let mut losing_clients = BTreeSet::new();
        for waiter in self.waiters.range_mut(..sent_count).rev() {
            let client = waiter.recipient.client().map(Rc::as_ptr);
            if !waiter.sending.is_read || waiter.repeats > 0 {
                losing_clients.insert(client);
            }
            waiter.is_lost = losing_clients.contains(&client);
            waiter.repeats += 1;
        }
        let refused = std::mem::take(&mut self.refused);
        let lost = self.remove(|waiter| waiter.is_lost);
        let mut bytes = BytesMut::new();
        refused.iter().for_each(|(_, command)| bytes.extend_from_slice(command));
        bytes.extend_from_slice(&self.bytes);
        let waiters = refused.into_iter().map(|(waiter, _)| waiter).chain(self.waiters.drain(..)).collect();
        *self = Self { bytes, waiters, ..Self::default() };
        lost
    }

    /// Takes out the commands that `is_given_up` selects. No connection may be open.
    pub(super) fn remove(&mut self, is_given_up: impl Fn(&Waiter) -> bool) -> Vec<Waiter> {
        if !self.waiters.iter().any(&is_given_up) {
            return Vec::new();
        }
        let (mut before, mut removed) = (std::mem::take(self), Vec::new());
        for waiter in before.waiters {
            let command = before.bytes.split_to(waiter.bytes);
            if is_given_up(&waiter) {
                removed.push(waiter);
            } else {
                self.bytes.extend_from_slice(&command);
                self.waiters.push_back(waiter);
            }
        }
        removed
    }

    /// Frees the memory that a long command has needed.
    #[inline]
    pub(super) fn shrink(&mut self) {
        if self.bytes.is_empty() && self.bytes.try_reclaim(KEPT_BYTES_MAX) {
            (self.bytes, self.waiters) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READONLY: Reply<'_> = Reply(b"-READONLY You can't write against a read only replica.\r\n");
    const OK: Reply<'_> = Reply(b"+OK\r\n");

    /// A queue of commands with two bytes each. Those that begin with `r` are reads.
    fn queue(commands: &str, written: usize) -> CommandQueue {
        let mut queue = CommandQueue::default();
        for command in commands.split(' ') {
            let (is_read, dropped_replies) = (command.starts_with('r'), u32::from(command.starts_with('m')));
            let sending = Sending { started: Instant::now(), is_read, is_blocking: false, dropped_replies };
            queue.push(command.as_bytes(), sending, Recipient::Nobody);
        }
        queue.mark_written(written);
        queue
    }

    fn is_delivered(queue: &mut CommandQueue, reply: Reply<'_>) -> bool {
        queue.answer(reply, true).ok().unwrap().is_some()
    }

    #[test]
    fn broken_connection_repeats_only_reads_after_the_last_sent_write() {
        let mut queue = queue("r1 w2 r3 w4", 6);
        assert_eq!((queue.restart().len(), queue.unwritten()), (2, &b"r3w4"[..]));
        queue.mark_written(2);
        assert_eq!((queue.restart().len(), queue.unwritten()), (1, &b"w4"[..]), "a read is repeated once");
        queue.mark_written(1);
        assert_eq!((queue.restart().len(), queue.unwritten()), (1, &b""[..]));
    }

    #[test]
    fn inserted_command_follows_a_partly_sent_one_and_precedes_all_unsent_ones() {
        let mut queue = queue("r1 w2 w3", 2);
        assert!(!queue.has_sent_write());
        queue.mark_written(1);
        assert!(queue.has_sent_write() && queue.has_unsent_command());
        queue.finish();
        queue.insert_before_unsent(b"kill");
        assert_eq!(queue.unwritten(), b"2killw3");
        queue.mark_written(7);
        assert!(!queue.has_unsent_command());
        assert!((0..4).all(|_| is_delivered(&mut queue, OK)) && queue.needs_leader());
    }

    #[test]
    fn refused_writes_and_later_reads_go_to_the_next_leader_in_order() {
        let mut queue = queue("w1 w2 r3 p4 w5 w6", 9);
        assert!(is_delivered(&mut queue, OK));
        assert!(!is_delivered(&mut queue, READONLY));
        assert_eq!(queue.unwritten(), b"5", "only the command that has begun is written to its end");
        queue.mark_written(1);
        assert!(!is_delivered(&mut queue, OK), "the read has not seen the refused write");
        assert!(is_delivered(&mut queue, OK), "the server has executed this command");
        assert!(!queue.needs_leader());
        assert!(!is_delivered(&mut queue, READONLY));
        assert!(queue.needs_leader());
        assert_eq!((queue.restart().len(), queue.unwritten()), (0, &b"w2r3w5w6"[..]));
    }

    #[test]
    fn finishing_connection_carries_the_queued_commands_and_no_later_one() {
        let mut queue = queue("w1 w2", 2);
        queue.finish();
        queue.push(b"w3", Sending::own(false), Recipient::Nobody);
        assert_eq!(queue.unwritten(), b"w2");
        queue.mark_written(2);
        assert!(is_delivered(&mut queue, OK) && !queue.needs_leader());
        assert!(is_delivered(&mut queue, OK) && queue.needs_leader());
        assert_eq!((queue.restart().len(), queue.unwritten()), (0, &b"w3"[..]));
    }

    #[test]
    fn transaction_is_repeated_only_if_a_replica_has_aborted_it() {
        let aborted = Reply(b"-EXECABORT Transaction discarded because of previous errors.\r\n");
        let mut queue = queue("m1 m2", 4);
        assert_eq!([Reply(b"-OOM\r\n"), aborted].map(|reply| is_delivered(&mut queue, reply)), [false, true]);
        assert_eq!([READONLY, aborted].map(|reply| is_delivered(&mut queue, reply)), [false, false]);
        assert!(queue.needs_leader());
    }

    #[test]
    fn refusal_reaches_the_client_after_three_repeats_or_with_a_watch() {
        assert!(queue("w1", 2).answer(READONLY, false).ok().unwrap().is_some());
        let mut queue = queue("w1", 2);
        for _ in 0..REPEATS_MAX {
            assert!(!is_delivered(&mut queue, READONLY));
            queue.restart();
            queue.mark_written(2);
        }
        assert!(is_delivered(&mut queue, READONLY));
    }

    #[test]
    fn reply_to_no_command_or_to_half_of_one_is_unexpected() {
        assert!(CommandQueue::default().answer(OK, true).is_err());
        assert!(queue("w1", 1).answer(OK, true).is_err());
    }
}
