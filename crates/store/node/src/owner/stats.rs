//! The metrics of claimed ownership.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use ringway_ownership::{AppendResult, Event, Message, MovePhase, Role, Stats};
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};

use crate::peer::refusal::PeerRefusal;

/// A number that only grows.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Why messages were not delivered to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnsentReason {
    /// The peer's queue was full, so its oldest messages were dropped.
    QueueFull,
    /// The map has no such node and store, or no peer listener for it.
    UnknownPeer,
    /// The connection failed.
    Unreachable,
    /// The peer did not respond in time.
    Timeout,
    /// The peer refused the messages.
    Refused,
}

impl UnsentReason {
    const LABELS: [&str; 5] = ["queue_full", "unknown_peer", "unreachable", "timeout", "refused"];
}

/// How an import or an export of a partition ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyOutcome {
    Done,
    Failed,
    Cancelled,
}

impl CopyOutcome {
    const LABELS: [&str; 3] = ["done", "failed", "cancelled"];
}

/// All counters of claimed ownership.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) sent_messages: Counter,
    pub(crate) sent_batches: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) received_messages: Counter,
    pub(crate) received_batches: Counter,
    pub(crate) received_bytes: Counter,
    unsent: [Counter; UnsentReason::LABELS.len()],
    refused: [Counter; PeerRefusal::LABELS.len()],
    pub(crate) connections_refused: Counter,
    append_gaps: Counter,
    append_full: Counter,
    appends_received: Counter,
    entries_received: Counter,
    pub(crate) dropped_appends: Counter,
    pub(crate) disk_batches: Counter,
    pub(crate) handoff_bytes: Counter,
    imports: [Counter; CopyOutcome::LABELS.len()],
    exports: [Counter; CopyOutcome::LABELS.len()],
    takeovers: Counter,
    moves_committed: Counter,
    moves_aborted: Counter,
    alarms: Counter,
    forced: Counter,
    pub(crate) requests_refused: Counter,
    pub(crate) writes_unknown: Counter,
    pub(crate) uploads_refused: Counter,
    /// The number of client requests that failed because the store failed.
    pub(crate) store_failures: Counter,
    gauges: Mutex<Gauges>,
}

/// A snapshot of the engine's state, at most a second old. With thousands of partitions, their counts may be a few seconds
/// old.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Gauges {
    /// The number of partitions this node leads.
    pub led: u64,
    /// The number of partitions this node leads without a lease: their reads wait.
    pub led_without_lease: u64,
    /// Whether the disk is full, slow or failing.
    pub is_disk_impaired: bool,
    /// The number of copies at other owners that lack committed entries. Only partitions that this node leads count.
    pub copies_behind: u64,
    /// Partitions by this node's role, in the order of [`Gauges::ROLES`].
    pub roles: [u64; 6],
    /// Moves in progress with this node as their source, in the order of [`Gauges::PHASES`].
    pub phases: [u64; 4],
    /// The number of elections that this node runs.
    pub elections_running: u64,
    /// The number of elections that wait until others have ended.
    pub elections_waiting: u64,
    /// The number of writes that wait for their outcome.
    pub writes_waiting: u64,
    /// The number of messages queued for peers.
    pub messages_queued: u64,
    /// The number of batches that the store has not completed.
    pub batches_under_way: u64,
    /// The protocol's own counters.
    pub protocol: Stats,
}

impl Gauges {
    /// Label values of [`Self::roles`].
    pub const ROLES: [&'static str; 6] =
        ["primary", "taking_office", "replica", "sealed", "joiner", "former"];
    /// Label values of [`Self::phases`].
    pub const PHASES: [&'static str; 4] = ["preparing", "copying", "fenced", "proposed"];

    pub(crate) fn count_role(&mut self, role: Role) {
        let at = match role {
            Role::Primary => 0,
            Role::TakingOffice => 1,
            Role::Replica => 2,
            Role::Sealed => 3,
            Role::Joiner => 4,
            Role::Former => 5,
        };
        self.roles[at] += 1;
    }

    pub(crate) fn count_move(&mut self, phase: MovePhase) {
        let at = match phase {
            MovePhase::Preparing => 0,
            MovePhase::Copying => 1,
            MovePhase::Fenced => 2,
            MovePhase::Proposed => 3,
            MovePhase::Committed | MovePhase::Aborted => return,
        };
        self.phases[at] += 1;
    }
}

/// Figures for operators about claimed ownership at this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OwnerStats {
    /// The present state.
    pub gauges: Gauges,
    /// The number of takeovers that this node has started.
    pub takeovers: u64,
    /// The number of committed moves with this node as their source.
    pub moves_committed: u64,
    /// The number of aborted moves with this node as their source.
    pub moves_aborted: u64,
    /// Bytes of keys and values that this node received in copies.
    pub handoff_bytes: u64,
    /// The number of messages that were not delivered to their peer.
    pub messages_unsent: u64,
    /// The number of requests of peers that this node refused.
    pub peers_refused: u64,
    /// The number of pairs of decided claims that contradict each other. Any value but 0 means a bug, or that
    /// somebody has changed the content of a disk.
    pub alarms: u64,
}

impl Counters {
    pub(crate) fn unsent(&self, why: UnsentReason, messages: usize) {
        self.unsent[why as usize].add(messages);
    }

    pub(crate) fn refused(&self, refusal: &PeerRefusal) {
        self.refused[refusal.index()].add(1);
    }

    pub(crate) fn import(&self, outcome: CopyOutcome) {
        self.imports[outcome as usize].add(1);
    }

    pub(crate) fn export(&self, outcome: CopyOutcome) {
        self.exports[outcome as usize].add(1);
    }

    /// Counts a received message if it is about replication.
    pub(crate) fn received(&self, message: &Message) {
        match message {
            Message::Append { entries, .. } => {
                self.appends_received.add(1);
                self.entries_received.add(entries.len());
            }
            Message::AppendReply { result: AppendResult::Gap { .. }, .. } => self.append_gaps.add(1),
            Message::AppendReply { result: AppendResult::Full, .. } => self.append_full.add(1),
            _ => {}
        }
    }

    pub(crate) fn event(&self, event: &Event) {
        match event {
            Event::Takeover { .. } => self.takeovers.add(1),
            Event::Move(progress) if progress.phase == MovePhase::Committed => self.moves_committed.add(1),
            Event::Move(progress) if progress.phase == MovePhase::Aborted => self.moves_aborted.add(1),
            Event::Alarm { .. } => self.alarms.add(1),
            Event::Forced(_) => self.forced.add(1),
            _ => {}
        }
    }

    pub(crate) fn set_gauges(&self, gauges: Gauges) {
        *self.gauges.lock().unwrap_or_else(PoisonError::into_inner) = gauges;
    }

    fn gauges(&self) -> Gauges {
        self.gauges.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn stats(&self) -> OwnerStats {
        let sum = |counters: &[Counter]| counters.iter().map(Counter::get).sum();
        OwnerStats {
            gauges: self.gauges(),
            takeovers: self.takeovers.get(),
            moves_committed: self.moves_committed.get(),
            moves_aborted: self.moves_aborted.get(),
            handoff_bytes: self.handoff_bytes.get(),
            messages_unsent: sum(&self.unsent),
            peers_refused: sum(&self.refused),
            alarms: self.alarms.get(),
        }
    }

    /// Registers the metric families of claimed ownership.
    pub(crate) fn observe(self: &Arc<Self>, metrics: &Metrics) -> Result<(), RegisterError> {
        let counters = Arc::clone(self);
        metrics.declare(METRICS, move || (Arc::clone(&counters), counters.gauges()))
    }
}

const METRICS: &[Metric<(Arc<Counters>, Gauges)>] = &[
    Metric::gauge("owner_partitions", "Partitions by this node's role.", |(_, gauges)| {
        labelled("role", Gauges::ROLES, gauges.roles)
    }),
    Metric::gauge("owner_led", "Partitions this node leads.", |(_, gauges)| Series::single(gauges.led)),
    Metric::gauge(
        "owner_led_without_lease",
        "Partitions this node leads without a lease: reads wait.",
        |(_, gauges)| Series::single(gauges.led_without_lease),
    ),
    Metric::gauge(
        "copies_behind",
        "Copies at other owners, of partitions led here, that lack committed entries.",
        |(_, gauges)| Series::single(gauges.copies_behind),
    ),
    Metric::gauge(
        "disk_impaired",
        "Whether other owners should lead, because of this node's disk or another fault: 1 or 0.",
        |(_, gauges)| Series::single(gauges.is_disk_impaired.into()),
    ),
    Metric::gauge("handoffs", "Moves in progress with this node as source, by phase.", |(_, gauges)| {
        labelled("phase", Gauges::PHASES, gauges.phases)
    }),
    Metric::counter(
        "handoffs_ended_total",
        "Moves from this node that ended, by outcome.",
        |(counters, _)| {
            labelled(
                "outcome",
                ["committed", "aborted"],
                [counters.moves_committed.get(), counters.moves_aborted.get()],
            )
        },
    ),
    Metric::counter(
        "handoff_bytes_total",
        "Bytes of keys and values received in copies.",
        |(counters, _)| Series::single(counters.handoff_bytes.get()),
    ),
    Metric::counter("imports_total", "Copies pulled by this node, by outcome.", |(counters, _)| {
        labelled("outcome", CopyOutcome::LABELS, counters.imports.each_ref().map(Counter::get))
    }),
    Metric::counter("exports_total", "Copies sent by this node, by outcome.", |(counters, _)| {
        labelled("outcome", CopyOutcome::LABELS, counters.exports.each_ref().map(Counter::get))
    }),
    Metric::gauge("owner_elections", "Elections of this node, by state.", |(_, gauges)| {
        labelled("state", ["running", "waiting"], [gauges.elections_running, gauges.elections_waiting])
    }),
    Metric::counter("takeovers_total", "Takeovers started by this node.", |(counters, _)| {
        Series::single(counters.takeovers.get())
    }),
    Metric::counter(
        "claim_alarms_total",
        "Decided claims of one epoch that contradict each other.",
        |(counters, _)| Series::single(counters.alarms.get()),
    ),
    Metric::counter(
        "claims_forced_total",
        "Claims an operator forced at this node without a quorum.",
        |(counters, _)| Series::single(counters.forced.get()),
    ),
    Metric::counter("peer_messages_total", "Messages of the ownership protocol.", |(counters, _)| {
        labelled(
            "direction",
            ["sent", "received"],
            [counters.sent_messages.get(), counters.received_messages.get()],
        )
    }),
    Metric::counter("peer_batches_total", "Batches of messages.", |(counters, _)| {
        labelled(
            "direction",
            ["sent", "received"],
            [counters.sent_batches.get(), counters.received_batches.get()],
        )
    }),
    Metric::counter(
        "peer_bytes_total",
        "Bytes of batches and copies between peer listeners.",
        |(counters, _)| {
            labelled(
                "direction",
                ["sent", "received"],
                [counters.sent_bytes.get(), counters.received_bytes.get()],
            )
        },
    ),
    Metric::counter(
        "peer_unsent_total",
        "Messages that were not delivered to their peer, by reason.",
        |(counters, _)| {
            labelled("reason", UnsentReason::LABELS, counters.unsent.each_ref().map(Counter::get))
        },
    ),
    Metric::counter(
        "peer_refused_total",
        "Requests of peers that were refused, by reason.",
        |(counters, _)| {
            labelled("reason", PeerRefusal::LABELS, counters.refused.each_ref().map(Counter::get))
        },
    ),
    Metric::counter(
        "peer_connections_refused_total",
        "Connections refused because the peer listener had too many.",
        |(counters, _)| Series::single(counters.connections_refused.get()),
    ),
    Metric::gauge("peer_queued_messages", "Messages queued for peers.", |(_, gauges)| {
        Series::single(gauges.messages_queued)
    }),
    Metric::counter("replication_appends_total", "Appends received.", |(counters, _)| {
        Series::single(counters.appends_received.get())
    }),
    Metric::counter("replication_entries_total", "Log entries received.", |(counters, _)| {
        Series::single(counters.entries_received.get())
    }),
    Metric::counter(
        "replication_nacks_total",
        "Appends of this node that were not stored.",
        |(counters, _)| {
            labelled("reason", ["gap", "disk_full"], [counters.append_gaps.get(), counters.append_full.get()])
        },
    ),
    Metric::counter(
        "appends_dropped_total",
        "Appends that this node has dropped, because 64 MiB of entries waited for its disk. The primary repeats them.",
        |(counters, _)| Series::single(counters.dropped_appends.get()),
    ),
    Metric::counter("disk_batches_total", "Batches handed to the store.", |(counters, _)| {
        Series::single(counters.disk_batches.get())
    }),
    Metric::gauge("disk_batches_under_way", "Batches that the store has not completed.", |(_, gauges)| {
        Series::single(gauges.batches_under_way)
    }),
    Metric::gauge("writes_waiting", "Writes that wait for their outcome.", |(_, gauges)| {
        Series::single(gauges.writes_waiting)
    }),
    Metric::counter(
        "writes_unknown_total",
        "Writes whose response reports an unknown outcome.",
        |(counters, _)| Series::single(counters.writes_unknown.get()),
    ),
    Metric::counter(
        "uploads_refused_total",
        "Writes refused because the log had no capacity in time.",
        |(counters, _)| Series::single(counters.uploads_refused.get()),
    ),
    Metric::counter(
        "owner_requests_refused_total",
        "Requests refused because the owner's queue was full.",
        |(counters, _)| Series::single(counters.requests_refused.get()),
    ),
    Metric::counter("ownership_events_total", "Events of the ownership protocol, by kind.", |(_, gauges)| {
        protocol(&gauges.protocol)
    }),
];

/// The protocol's own counters, labelled by name.
fn protocol(stats: &Stats) -> Vec<Series> {
    // The pattern names every field, so a new counter cannot be forgotten.
    macro_rules! labelled_by_name {
        ($($name:ident)*) => {{
            let Stats { $($name),* } = *stats;
            labelled("event", [$(stringify!($name)),*], [$($name),*])
        }};
    }
    labelled_by_name! {
        takeovers takeovers_failed takeovers_yielded decided forced
        moves_begun moves_committed moves_aborted moves_healing
        copies_begun copies_aborted copies_adopted
        appends_nacked appends_sealed appends_repeated
        writes_busy writes_disk_full writes_unknown writes_joined
        promises_busy drops alarms malformed
    }
}

fn labelled<const N: usize>(name: &'static str, labels: [&str; N], values: [u64; N]) -> Vec<Series> {
    Series::by_label(name, labels.into_iter().zip(values))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_label_refusals_by_reason_exports_by_outcome_and_handoffs_by_phase() {
        let counters = Arc::new(Counters::default());
        counters.refused(&PeerRefusal::Busy);
        counters.unsent(UnsentReason::Refused, 7);
        counters.export(CopyOutcome::Cancelled);
        let metrics = Metrics::new("test", vec![]).unwrap();
        counters.observe(&metrics).unwrap();
        let text = metrics.encode().unwrap();
        for line in [
            "ringway_peer_refused_total{reason=\"peer_busy\"} 1",
            "ringway_peer_unsent_total{reason=\"refused\"} 7",
            "ringway_exports_total{outcome=\"cancelled\"} 1",
            "ringway_handoffs{phase=\"fenced\"} 0",
        ] {
            assert!(text.contains(line), "{line} is missing in\n{text}");
        }
        for (name, kind) in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
            assert_eq!(kind == "counter", name.ends_with("_total"), "{name}");
        }
    }
}
