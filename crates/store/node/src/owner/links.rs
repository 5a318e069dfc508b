//! The engine's links to its peers, and when their queued messages are sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringway_member::clock::Clock;
use ringway_ownership::Envelope;
use ringway_topology::{Owner, SnapshotCell};
use tokio::runtime::Handle;

use super::stats::{Counters, UnsentReason};
use crate::peer::cpu_reports::CpuReports;
use crate::peer::data_port::DataPortReports;
use crate::peer::link::{Link, Outbox};
use crate::peer::seal::Sealer;

/// Longest pause between two releases of the messages queued for peers. The messages that are queued in a pause go to
/// each peer as one batch, and to all peers at the same time.
const RELEASE_PAUSE_MAX: Duration = Duration::from_millis(6);
/// The pause after a release for each of its messages. So a few writers do not wait, and many share their batches.
const PAUSE_PER_MESSAGE: Duration = Duration::from_micros(100);
/// A link is closed after this many ticks without a message.
const IDLE_TICKS_MAX: u32 = 60;

/// The links to the peers, one per owner that this node sends messages to.
pub(crate) struct Links {
    sealer: Sealer,
    snapshot: SnapshotCell,
    counters: Arc<Counters>,
    /// The runtime of the links' tasks.
    runtime: Handle,
    open: BTreeMap<Owner, LinkEntry>,
    /// Whether messages are queued that have not been released.
    has_unreleased_messages: bool,
    /// Earliest time of the next release.
    release_at: Duration,
    /// What the peers say about this node's data port.
    pub(super) data_port: Arc<DataPortReports>,
    pub(super) cpu_reports: Arc<CpuReports>,
}

/// The queues of the links to one peer, and the number of ticks since their last message.
struct LinkEntry {
    outbox: Arc<Outbox>,
    /// The queue of a second connection, which lease messages take while the first one is congested.
    lease_outbox: Arc<Outbox>,
    idle_ticks: u32,
}

impl LinkEntry {
    fn outboxes(&self) -> impl Iterator<Item = &Outbox> {
        [&*self.outbox, &*self.lease_outbox].into_iter()
    }
}

impl Links {
    /// No links yet. `runtime` runs their tasks.
    pub(crate) fn new(
        sealer: Sealer,
        snapshot: SnapshotCell,
        counters: Arc<Counters>,
        runtime: Handle,
    ) -> Self {
        Self {
            sealer,
            snapshot,
            counters,
            runtime,
            open: BTreeMap::new(),
            has_unreleased_messages: false,
            release_at: Duration::ZERO,
            data_port: Arc::default(),
            cpu_reports: Arc::default(),
        }
    }

    pub(super) fn send(&mut self, envelope: Envelope) {
        let Envelope { to, message, .. } = envelope;
        if !self.open.contains_key(&to) {
            let (outbox, lease_outbox) = (self.connect(to.clone()), self.connect(to.clone()));
            self.open.insert(to.clone(), LinkEntry { outbox, lease_outbox, idle_ticks: 0 });
        }
        if let Some(link) = self.open.get_mut(&to) {
            link.idle_ticks = 0;
            self.has_unreleased_messages = true;
            let overtakes = message.is_lease() && link.outbox.is_congested();
            let dropped = if overtakes { &link.lease_outbox } else { &link.outbox }.push(message);
            if dropped > 0 {
                self.counters.unsent(UnsentReason::QueueFull, dropped);
            }
        }
    }

    /// When [`Self::release`] is due, if messages are queued.
    pub(super) fn due(&self) -> Option<Duration> {
        self.has_unreleased_messages.then_some(self.release_at)
    }

    /// Releases all queued messages, unless the pause after the last release is not over.
    pub(super) fn release(&mut self) {
        if !self.has_unreleased_messages {
            return;
        }
        let now = Clock::now();
        if now >= self.release_at {
            let pause = PAUSE_PER_MESSAGE.saturating_mul(u32::try_from(self.queued()).unwrap_or(u32::MAX));
            self.release_at = now + pause.min(RELEASE_PAUSE_MAX);
            self.has_unreleased_messages = false;
            self.open.values().flat_map(LinkEntry::outboxes).for_each(Outbox::release);
        }
    }

    /// Starts a link. It opens its connection for the first message.
    fn connect(&self, to: Owner) -> Arc<Outbox> {
        let outbox = Arc::new(Outbox::default());
        let link = Link {
            to,
            outbox: Arc::clone(&outbox),
            sealer: self.sealer.clone(),
            snapshot: self.snapshot.clone(),
            counters: Arc::clone(&self.counters),
            data_port: Arc::clone(&self.data_port),
            cpu_reports: Arc::clone(&self.cpu_reports),
        };
        self.runtime.spawn(link.run());
        outbox
    }

    /// Closes idle links.
    pub(super) fn close_idle(&mut self) {
        self.open.retain(|_, link| {
            link.idle_ticks += 1;
            let keep = link.idle_ticks <= IDLE_TICKS_MAX;
            if !keep {
                link.outboxes().for_each(Outbox::close);
            }
            keep
        });
    }

    pub(super) fn queued(&self) -> usize {
        self.open.values().flat_map(LinkEntry::outboxes).map(Outbox::len).sum()
    }
}
