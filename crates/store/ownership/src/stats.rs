//! Counters of the protocol at one node, since its start.

/// Counters that only grow. Several counters tell how often a bound of [`crate::Timing`] was reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of candidacies for which this owner sealed itself.
    pub takeovers: u64,
    /// The number of candidacies given up: overtaken by a higher ballot, unanswered, or without the longest log.
    pub takeovers_failed: u64,
    /// The number of candidacies given up in favour of an owner whose longer log was trimmed.
    pub takeovers_yielded: u64,
    /// The number of claims this node decided, including forced ones.
    pub decided: u64,
    /// The number of claims that an operator forced at this node.
    pub forced: u64,
    /// The number of planned moves started.
    pub moves_begun: u64,
    /// The number of planned moves decided.
    pub moves_committed: u64,
    /// The number of planned moves that were given up, or that were not decided when this node lost its leadership.
    pub moves_aborted: u64,
    /// The number of moves to the same owners, started to unseal an owner whose candidacy had failed.
    pub moves_healing: u64,
    /// The number of copies that joiners, or owners that needed more than the log holds, were ordered to download.
    pub copies_begun: u64,
    /// The number of copies given up by their source: no progress, a failure, or too much log retained for them.
    pub copies_aborted: u64,
    /// The number of copies installed at this node.
    pub copies_adopted: u64,
    /// The number of appends of this primary that an owner refused because its log lacked the previous entry.
    pub appends_nacked: u64,
    /// The number of appends that this node refused because it was sealed.
    pub appends_sealed: u64,
    /// The number of appends repeated because no reply came.
    pub appends_repeated: u64,
    /// The number of writes refused because too many were pending.
    pub writes_busy: u64,
    /// The number of writes refused because the disk was full.
    pub writes_disk_full: u64,
    /// The number of writes whose outcome became unknown because this node lost its leadership.
    pub writes_unknown: u64,
    /// The number of repeated writes that wait for the log entry with their request id.
    pub writes_joined: u64,
    /// The number of promises refused because of a lease.
    pub promises_busy: u64,
    /// The number of partitions whose data was dropped.
    pub drops: u64,
    /// The number of pairs of different decided claims of one epoch. Must stay 0.
    pub alarms: u64,
    /// The number of messages dropped because they violate the protocol.
    pub malformed: u64,
}
