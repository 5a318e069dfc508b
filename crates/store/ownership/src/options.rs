//! Options of the ownership protocol.

use std::time::Duration;

use ringway_topology::Owner;

/// Identity and options of one node.
#[derive(Debug, Clone)]
pub struct OwnershipOptions {
    /// This node and its store.
    pub me: Owner,
    /// The generation of this process: greater than that of every earlier process of the node.
    pub generation: u64,
    /// Seed of the random delays.
    pub seed: u64,
    /// Timers and bounds.
    pub timing: Timing,
    /// Whether other owners should lead this node's partitions from the start on, until
    /// [`Ownership::handle_disk_sick`](crate::Ownership::handle_disk_sick) says that they need not.
    pub is_impaired: bool,
}

impl OwnershipOptions {
    /// The options of a healthy node.
    #[must_use]
    pub fn new(me: Owner, generation: u64, seed: u64, timing: Timing) -> Self {
        Self { me, generation, seed, timing, is_impaired: false }
    }
}

/// Timers and bounds of the protocol. [`Default`] is what the configuration reference documents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// How long a grant keeps its grantor from promising a ballot to any node but the lease holder. Must be the same on
    /// every node. Range 200 ms – 60 s, default 2 s.
    pub lease: Duration,
    /// The bound on clock drift between nodes, in parts per million. Default 10,000 (1 %).
    pub drift_ppm: u32,
    /// Pause between two lease requests. At most a third of `lease`; default 500 ms.
    pub ask_period: Duration,
    /// Pause between two repeats of an unanswered message. Default 100 ms.
    pub retry_period: Duration,
    /// Longest pause between two heartbeats to an owner of an idle partition. An `any` read at that owner may report up
    /// to twice this staleness. Default 5 s.
    pub heartbeat_max: Duration,
    /// How long a new commit position waits for an append that carries it, before it is sent alone. The commit of
    /// large entries does not wait. Default 100 ms.
    pub commit_tell_delay: Duration,
    /// Delay of a takeover per rank among the owners, so that owners do not compete. Default 100 ms.
    pub takeover_rank_delay: Duration,
    /// Largest random part of a takeover's delay. It doubles with each failed attempt, up to 256 times the value.
    /// Default 100 ms.
    pub takeover_jitter: Duration,
    /// Longest time for which a move fences its partition. Then the move is aborted, unless it was proposed. A move
    /// that copies nothing may wait for as long before its fence. The time doubles with each failed attempt, up to 4
    /// times the value. Default 1 s.
    pub fence_timeout: Duration,
    /// A copy without progress for this long is given up. Default 10 s.
    pub copy_timeout: Duration,
    /// Pause before a failed move is tried again; it doubles with each failure, up to 16 times the value. Also the
    /// pause between the election of a new primary and the next move of its partition. Default 1 s.
    pub move_retry: Duration,
    /// The maximum number of partitions that may be copied at once from this node; up to 16 times as many while the
    /// copies are small. Moves that copy nothing are not counted. Default 8.
    pub copies_max: usize,
    /// The maximum number of partitions that may be fenced at once on this node. Default 64.
    pub fences_max: usize,
    /// How long the data of a partition that moved away stays after the new primary serves. Default 2 s.
    pub drop_grace: Duration,
    /// The maximum number of applied log entries retained per partition, for owners that lag behind. Default 1,024.
    pub log_entries_max: usize,
    /// The maximum number of bytes of applied log entries retained per partition. Default 1 MiB.
    pub log_bytes_max: usize,
    /// The maximum number of bytes of log entries retained in all partitions of a node together. Default 256 MiB.
    ///
    /// One eighth of it is for entries that every owner has. Beyond a limit, each partition retains an equal share.
    pub log_memory_max: usize,
    /// The maximum number of uncommitted log entries per partition; further writes are refused. Default 1,024.
    pub pending_entries_max: usize,
    /// The maximum number of bytes of uncommitted log entries per partition; further writes are refused. Default 16
    /// MiB.
    pub pending_bytes_max: usize,
}

impl Default for Timing {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self {
            lease: ms(2_000),
            drift_ppm: 10_000,
            ask_period: ms(500),
            retry_period: ms(100),
            heartbeat_max: ms(5_000),
            commit_tell_delay: ms(100),
            takeover_rank_delay: ms(100),
            takeover_jitter: ms(100),
            fence_timeout: ms(1_000),
            copy_timeout: ms(10_000),
            move_retry: ms(1_000),
            copies_max: 8,
            fences_max: 64,
            drop_grace: ms(2_000),
            log_entries_max: 1_024,
            log_bytes_max: 1 << 20,
            log_memory_max: 256 << 20,
            pending_entries_max: 1_024,
            pending_bytes_max: 16 << 20,
        }
    }
}
