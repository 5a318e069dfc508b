//! The link to one peer: a queue and a connection.
//!
//! Messages may be lost, because the protocol repeats what it still needs:
//!
//! - an append without a reply: after `retry_period` (100 ms), and then at growing intervals; a large one only when the peer
//!   reports that it is missing;
//! - a lease request every `ask_period`;
//! - messages of candidates, moves and copies by their own timers.
//!
//! So a full queue drops its oldest messages, and the batches of a failed request are not sent again. When a crashed
//! peer returns, the next messages for this peer do not wait behind a backlog.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use ringway_member::KEYS_MAX;
use ringway_member::clock::Clock;
use ringway_ownership::wire::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, put_message};
use ringway_ownership::{Entry, Message};
use ringway_topology::{Owner, SnapshotCell};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::client::{PeerConnection, PeerError, address};
use super::cpu_reports::CpuReports;
use super::data_port::DataPortReports;
use super::seal::{Purpose, Sealer};
use super::stream::{FrameBody, MessageStream};
use crate::owner::stats::{Counters, UnsentReason};

/// The maximum number of messages queued for one peer.
pub(crate) const OUTBOX_MESSAGES_MAX: usize = 32_768;
/// The maximum number of lease messages queued for one peer, in addition.
const URGENT_MESSAGES_MAX: usize = 64;
/// The maximum total size, in bytes, of the messages queued for one peer. A single message may be larger.
pub(crate) const OUTBOX_BYTES_MAX: usize = 64 << 20;
/// A link with more unconfirmed bytes than this is congested. They take half a second at 1 Mbit/s.
const CONGESTED_BYTES_MIN: usize = 64 << 10;
/// First pause after a failure; doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// After a peer could not decrypt a message, messages to this peer are encrypted with another key of the keyring for
/// this long. The peer learns missing keys by gossip within seconds.
const OTHER_KEY_TIME: Duration = Duration::from_secs(5);

/// The queue of messages for one peer. The messages wait until [`Self::release`] is called, so that batches to all
/// peers are sent at the same time.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    /// Lease messages, which are sent first. The protocol accepts messages in any order.
    urgent: VecDeque<Message>,
    messages: VecDeque<Message>,
    bytes: usize,
    /// Bytes that were sent, and that the peer has not confirmed.
    unconfirmed_bytes: usize,
    /// Whether the last request has failed.
    is_failing: bool,
    /// Whether the queued messages may be sent.
    is_released: bool,
    is_closed: bool,
}

impl Outbox {
    /// Queues a message. Returns how many older messages were dropped because of it.
    pub(crate) fn push(&self, message: Message) -> usize {
        let mut queue = self.queue();
        queue.bytes += bytes(&message);
        let mut dropped = 0;
        if message.is_lease() {
            queue.urgent.push_back(message);
            if queue.urgent.len() > URGENT_MESSAGES_MAX {
                queue.pop();
                dropped += 1;
            }
        } else {
            queue.messages.push_back(message);
        }
        while queue.messages.len() > OUTBOX_MESSAGES_MAX
            || (queue.bytes > OUTBOX_BYTES_MAX && queue.messages.len() > 1)
        {
            queue.pop_oldest();
            dropped += 1;
        }
        dropped
    }

    /// Allows the queued messages to be sent.
    pub(crate) fn release(&self) {
        let mut queue = self.queue();
        if queue.len() > 0 && !std::mem::replace(&mut queue.is_released, true) {
            drop(queue);
            self.notify.notify_one();
        }
    }

    /// Whether a further message would wait behind many bytes on a link that works. Leases must not go around a link that
    /// fails: the primary would keep partitions whose writes it cannot replicate.
    pub(crate) fn is_congested(&self) -> bool {
        let queue = self.queue();
        queue.bytes + queue.unconfirmed_bytes > CONGESTED_BYTES_MIN && !queue.is_failing
    }

    /// Records the end of a request. Returns whether the one before has failed.
    fn end_request(&self, has_failed: bool) -> bool {
        let mut queue = self.queue();
        queue.unconfirmed_bytes = 0;
        std::mem::replace(&mut queue.is_failing, has_failed)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn len(&self) -> usize {
        self.queue().len()
    }

    /// Ends the link after one attempt to send the queued messages.
    pub(crate) fn close(&self) {
        self.queue().is_closed = true;
        self.notify.notify_one();
    }

    /// Waits until messages may be sent, and takes up to one batch; `None` when the link should end. Cancel safe:
    /// dropping the future loses no message.
    async fn next_batch(&self) -> Option<Vec<Message>> {
        while self.is_idle() {
            self.notify.notified().await;
        }
        let batch = self.take_batch();
        (!batch.is_empty()).then_some(batch)
    }

    /// Whether the link has nothing to send and stays open.
    fn is_idle(&self) -> bool {
        let queue = self.queue();
        !queue.is_released && !queue.is_closed
    }

    fn take_batch(&self) -> Vec<Message> {
        let mut queue = self.queue();
        let (mut batch, mut total) = (Vec::new(), 0);
        while batch.len() < BATCH_MESSAGES_MAX {
            let Some(next) = queue.urgent.front().or_else(|| queue.messages.front()) else { break };
            let bytes = bytes(next);
            total += bytes;
            if total > BATCH_BYTES_MAX && !batch.is_empty() {
                break;
            }
            queue.unconfirmed_bytes += bytes - MESSAGE_BYTES_MAX;
            batch.extend(queue.pop());
        }
        queue.is_released = queue.len() > 0;
        batch
    }
}

impl Queue {
    fn len(&self) -> usize {
        self.urgent.len() + self.messages.len()
    }

    /// Removes the next message to send.
    fn pop(&mut self) -> Option<Message> {
        let message = self.urgent.pop_front().or_else(|| self.messages.pop_front());
        self.subtract_bytes(message)
    }

    /// Removes the oldest message that is not about leases.
    fn pop_oldest(&mut self) -> Option<Message> {
        let message = self.messages.pop_front();
        self.subtract_bytes(message)
    }

    fn subtract_bytes(&mut self, message: Option<Message>) -> Option<Message> {
        self.bytes -= message.as_ref().map_or(0, bytes);
        message
    }
}

/// Size of a message without its lists: claims, ballots and tags have at most 15 owners of 80 bytes each.
const MESSAGE_BYTES_MAX: usize = 1_536;

/// Upper limit of a message's size on the wire, and roughly its size in memory, in bytes.
fn bytes(message: &Message) -> usize {
    let entries = |entries: &[Arc<Entry>]| entries.iter().map(|entry| entry.bytes()).sum();
    MESSAGE_BYTES_MAX
        + match message {
            Message::Append { entries: sent, .. } | Message::Fetched { entries: Some((_, sent)), .. } => {
                entries(sent)
            }
            Message::LeaseGrant { excluded, .. } => 15 * excluded.len(),
            Message::Fetch { have, .. } => 20 * have.len(),
            _ => 0,
        }
}

/// The task that sends the messages of one outbox.
pub(crate) struct Link {
    pub(crate) to: Owner,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) sealer: Sealer,
    pub(crate) snapshot: SnapshotCell,
    pub(crate) counters: Arc<Counters>,
    /// What the peers say about this node's data port.
    pub(crate) data_port: Arc<DataPortReports>,
    pub(crate) cpu_reports: Arc<CpuReports>,
}

/// The state of the connection to the peer.
#[derive(Default)]
enum LinkConnection {
    /// There is no connection. The next batch opens one.
    #[default]
    None,
    /// The connection is open and has no request in flight.
    Idle(PeerConnection<FrameBody>),
    /// A request is in flight and accepts further batches.
    Open(MessageStream),
}

/// The state of a link between two events.
struct LinkState {
    connection: LinkConnection,
    /// Batches and messages sent in the current request. The peer has not confirmed them yet.
    batches: usize,
    messages: usize,
    backoff: Duration,
    /// The key that encrypts the messages, as an offset in the keyring from the key in use, and until when the offset
    /// may differ from 0.
    key_offset: usize,
    key_offset_until: Instant,
}

/// What the link has to do next.
enum LinkAction {
    /// Send a batch.
    Send(Vec<Message>),
    /// End the current request, which has reached its maximum duration.
    End,
    /// Handle the failure of the current request.
    Broken(PeerError),
    /// End the current request and then the link.
    Close,
}

impl Link {
    /// Runs until the outbox is closed.
    pub(crate) async fn run(self) {
        let mut state = LinkState {
            connection: LinkConnection::None,
            batches: 0,
            messages: 0,
            backoff: BACKOFF_MIN,
            key_offset: 0,
            key_offset_until: Instant::now(),
        };
        loop {
            let action = self.next_action(&mut state).await;
            let is_closing = matches!(action, LinkAction::Close);
            let outcome = match action {
                LinkAction::Send(batch) => self.send_batch(&mut state, batch).await,
                LinkAction::End | LinkAction::Close => self.end_request(&mut state).await,
                LinkAction::Broken(error) => Err(error),
            };
            if let Err(error) = outcome {
                self.fail(&mut state, &error);
                tokio::time::sleep(state.backoff).await;
                state.backoff = (state.backoff * 2).min(BACKOFF_MAX);
            }
            if is_closing {
                return;
            }
        }
    }

    async fn next_action(&self, state: &mut LinkState) -> LinkAction {
        let batch = self.outbox.next_batch();
        let batch = match &mut state.connection {
            LinkConnection::Open(stream) => tokio::select! {
                biased;
                result = stream.until_end() => return result.map_or_else(LinkAction::Broken, |()| LinkAction::End),
                batch = batch => batch,
            },
            LinkConnection::None | LinkConnection::Idle(_) => batch.await,
        };
        batch.map_or(LinkAction::Close, LinkAction::Send)
    }

    /// Sends a batch in the current request, or starts a new one.
    async fn send_batch(&self, state: &mut LinkState, batch: Vec<Message>) -> Result<(), PeerError> {
        state.batches += 1;
        state.messages += batch.len();
        let addr = address(&self.snapshot, &self.to)?;
        if state.key_offset > 0 && state.key_offset_until <= Instant::now() {
            state.key_offset = 0;
        }
        let frame = frame(&self.sealer, &self.to, state.key_offset, &batch);
        let frame = frame.map_err(|why| PeerError::Unreachable { addr, why })?;
        drop(batch);
        self.counters.sent_bytes.add(frame.len());
        let mut stream = match std::mem::take(&mut state.connection) {
            LinkConnection::Open(stream) => stream,
            LinkConnection::Idle(connection) if connection.addr == addr && !connection.is_closed() => {
                MessageStream::begin(connection).await?
            }
            LinkConnection::Idle(_) | LinkConnection::None => {
                MessageStream::begin(PeerConnection::open(addr).await?).await?
            }
        };
        stream.send(frame).await?;
        state.connection = LinkConnection::Open(stream);
        Ok(())
    }

    /// Ends the current request, if there is one. A successful response confirms that all its batches arrived.
    async fn end_request(&self, state: &mut LinkState) -> Result<(), PeerError> {
        let LinkConnection::Open(stream) = std::mem::take(&mut state.connection) else { return Ok(()) };
        let (connection, headers) = stream.end().await?;
        state.connection = LinkConnection::Idle(connection);
        self.data_port.read(&self.to, &headers, Clock::now());
        self.cpu_reports.read(&self.to, &headers, Clock::now());
        self.counters.sent_batches.add(std::mem::take(&mut state.batches));
        self.counters.sent_messages.add(std::mem::take(&mut state.messages));
        state.backoff = BACKOFF_MIN;
        if self.outbox.end_request(false) {
            tracing::info!(peer = %self.to, "the peer is reachable again");
        }
        Ok(())
    }

    /// Gives up the unconfirmed messages and counts them as undelivered.
    fn fail(&self, state: &mut LinkState, error: &PeerError) {
        state.connection = LinkConnection::None;
        state.batches = 0;
        // The peer may have missed a change of keys, and may still have an older key of this node's keyring.
        if let PeerError::Refused { status: StatusCode::UNAUTHORIZED, .. } = error {
            state.key_offset = (state.key_offset + 1) % KEYS_MAX;
            state.key_offset_until = Instant::now() + OTHER_KEY_TIME;
        }
        self.counters.unsent(unsent_reason(error), std::mem::take(&mut state.messages));
        if !self.outbox.end_request(true) {
            tracing::warn!(peer = %self.to, %error, "cannot deliver messages to the peer; retrying");
        }
    }
}

/// An encrypted batch with its length in front.
fn frame(sealer: &Sealer, to: &Owner, key_offset: usize, batch: &[Message]) -> Result<Bytes, String> {
    let mut plaintext = Vec::new();
    batch.iter().for_each(|message| put_message(&mut plaintext, message));
    let sealed =
        sealer.request(Purpose::Messages, to, key_offset, &plaintext).map_err(|error| error.to_string())?;
    let length = u32::try_from(sealed.len()).map_err(|error| error.to_string())?;
    Ok([&length.to_be_bytes(), sealed.as_slice()].concat().into())
}

fn unsent_reason(error: &PeerError) -> UnsentReason {
    match error {
        PeerError::Unknown(_) => UnsentReason::UnknownPeer,
        PeerError::Unreachable { .. } => UnsentReason::Unreachable,
        PeerError::Timeout(_) => UnsentReason::Timeout,
        PeerError::Refused { .. } => UnsentReason::Refused,
    }
}

#[cfg(test)]
mod tests {
    use ringway_member::Keyring;
    use ringway_ownership::wire::read_messages;
    use ringway_topology::{Epoch, Partition, StoreId};

    use super::*;
    use ringway_testkit::document::{NODE_CONTRACT, hex};

    fn message(partition: u32) -> Message {
        Message::MayDrop { partition: Partition(partition), epoch: Epoch(1) }
    }

    #[test]
    fn peer_batch_is_length_prefixed_as_documented() {
        let owner =
            |text: &str, store: u128| Owner { node: text.parse().unwrap(), store: StoreId(store << 112) };
        let sealer = Sealer::new("shop".parse().unwrap(), owner("n1", 0x3f9c), &Keyring::none());
        let frame = frame(&sealer, &owner("n4", 0x09aa), 0, &[]).unwrap();
        NODE_CONTRACT.shows("stream", &[("stream", hex(&frame))]);
    }

    #[test]
    fn link_is_congested_until_its_bytes_are_confirmed_unless_it_fails() {
        let outbox = Outbox::default();
        let have = vec![ringway_ownership::Position::ZERO; CONGESTED_BYTES_MIN];
        let proposer = Owner { node: "n1".parse().unwrap(), store: StoreId(1) };
        let ballot = ringway_ownership::Ballot { round: 1, proposer };
        let large = Message::Fetch { partition: Partition(0), epoch: Epoch(1), ballot, have };
        outbox.push(large.clone());
        assert!(outbox.is_congested() && outbox.take_batch().len() == 1 && outbox.is_congested());
        outbox.end_request(true);
        outbox.push(large);
        assert!(!outbox.is_congested(), "leases must share the fate of the appends");
        outbox.take_batch();
        outbox.end_request(false);
        assert!(!outbox.is_congested());
    }

    #[tokio::test]
    async fn queued_peer_messages_are_sent_in_batches_and_the_oldest_dropped_beyond_a_limit() {
        let outbox = Outbox::default();
        for partition in 0..3 {
            assert_eq!(outbox.push(message(partition)), 0);
        }
        let waits = tokio::time::timeout(Duration::from_millis(20), outbox.next_batch()).await;
        assert!(waits.is_err(), "the messages were not released");
        outbox.release();
        let batch: Vec<_> = (0..3).map(message).collect();
        assert_eq!(outbox.next_batch().await.unwrap(), batch);

        let beyond = OUTBOX_MESSAGES_MAX as u32 + 5;
        let dropped: usize = (0..beyond).map(|partition| outbox.push(message(partition))).sum();
        assert_eq!(dropped, 5);
        outbox.release();
        assert_eq!(outbox.next_batch().await.unwrap()[0], message(5), "the oldest messages were dropped");
        let lease_request =
            |seen| Message::LeaseAsk { asked_at: Duration::ZERO, generation: 1, grantor_generation: 1, seen };
        let dropped: usize = (0..70).map(|seen| outbox.push(lease_request(seen))).sum();
        assert_eq!(dropped, 70 - URGENT_MESSAGES_MAX);
        let batch = outbox.next_batch().await.unwrap();
        assert_eq!(batch[0], lease_request(6), "leases do not wait behind the rest");
        outbox.close();
        while let Some(batch) = outbox.next_batch().await {
            let mut plaintext = Vec::new();
            batch.iter().for_each(|message| put_message(&mut plaintext, message));
            assert!(plaintext.len() <= BATCH_BYTES_MAX && batch.len() <= BATCH_MESSAGES_MAX);
            assert_eq!(read_messages(&plaintext), Ok(batch));
        }
        assert_eq!((outbox.len(), outbox.queue.lock().unwrap().bytes), (0, 0));
    }
}
