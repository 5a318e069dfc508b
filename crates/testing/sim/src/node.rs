//! One node of a simulated cluster: a process that starts and stops, with a disk and a clock that outlive the process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::early_crashes::must_start_impaired;
use ringway_ownership::{
    Admission, Claim, CopyProgress, CopyTag, Envelope, ImportOrder, Ownership, OwnershipOptions, Position,
    ReadPermit, Timing, Token, Wishes,
};
use ringway_topology::{Epoch, NodeId, Owner, Partition, StoreId};

use crate::clock::Clock;
use crate::disk::Disk;
use crate::network::ProcessIndex;
use crate::plane::{Packet, RetainedState, RunningPlane};
use crate::router::{Answer, Ask};
use crate::store::{Aside, Cell};
use crate::world::LimitedCpu;

/// An event for a node's process.
#[derive(Debug, Clone)]
pub enum Input {
    /// A message of the ownership protocol arrives.
    Message(Envelope),
    /// The disk has finished this many of the oldest batches.
    Written(usize),
    /// A timer is due, or fires early.
    Timer,
    /// Gossip delivers a claim.
    Claim(Arc<Claim>),
    /// A desired placement with its version. A node ignores versions older than the last one.
    Wishes(u64, Arc<Wishes>),
    /// The disk is full (`true`), or has free space again.
    DiskFull(bool),
    /// The process has run for so long that earlier crashes of the node do not count any more.
    Steady,
    /// Progress of a copy that this node downloads.
    Copy {
        /// The order for the copy.
        order: ImportOrder,
        /// How far the copy is.
        progress: CopyProgress,
        /// The data, once the copy is complete.
        aside: Option<Aside>,
    },
    /// A gossip packet arrives.
    Packet {
        /// The sender.
        from: ProcessIndex,
        /// The packet.
        packet: Packet,
    },
    /// A router sends a request.
    Ask(Ask),
    /// A slow read has read its value and is about to reply.
    SlowRead {
        /// The request.
        ask: Ask,
        /// The value that was read.
        found: Option<Cell>,
    },
}

impl Input {
    /// Whether this input arrives over the network.
    #[must_use]
    pub(crate) fn is_from_network(&self) -> bool {
        matches!(self, Self::Message(_) | Self::Packet { .. } | Self::Ask(_))
    }
}

/// Something that a slow node wants to send and holds back.
#[derive(Debug, Clone)]
pub enum Outgoing {
    /// A message to another node's engine.
    Message(ProcessIndex, Envelope),
    /// A gossip packet to another member.
    Packet(ProcessIndex, Packet),
    /// A reply to a router.
    Answer(Box<Ask>, Answer),
}

/// How processes are started.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Timers and limits of the protocol.
    pub timing: Timing,
}

/// One node.
#[derive(Debug)]
pub struct Node {
    /// Index of this process.
    pub index: ProcessIndex,
    /// Node name and store id.
    pub owner: Owner,
    /// Number of starts of the process.
    pub generation: u64,
    /// The node's disk.
    pub disk: Disk,
    /// Number of disks that this node has lost.
    disks_lost: u64,
    /// Number of the last processes, without a gap, that crashed soon after their start. It is kept on the disk.
    pub early_crashes: u32,
    /// World time of the last start.
    pub started_at: Duration,
    /// The node's clock.
    pub clock: Clock,
    /// The ownership engine; `None` while the process is down.
    pub engine: Option<Ownership>,
    /// The control plane; `None` in a world without control planes, or while the process is down.
    pub member: Option<RunningPlane>,
    /// What the control plane has stored in the data directory.
    pub retained_state: RetainedState,
    /// Number of restarts at another address.
    pub address_changes: u8,
    /// Whether the node was drained, and so does not come back.
    pub has_left: bool,
    /// Whether the process is paused: it handles nothing, as after SIGSTOP.
    pub paused: bool,
    /// World time since which the whole machine is frozen, clock included: a virtual machine during a snapshot or a
    /// live migration.
    pub frozen_since: Option<Duration>,
    /// Total time for which the machine was frozen.
    pub time_missed: Duration,
    /// Until this world time, the node may consider a lease valid that all other nodes consider expired.
    pub lease_in_doubt_until: Duration,
    /// Whether the node is slow: it neither receives nor sends, while its timers run.
    pub slow: bool,
    /// Inputs that wait while the node is paused or slow.
    pub backlog: VecDeque<Input>,
    /// Messages that a slow node holds back.
    pub outbox: VecDeque<Outgoing>,
    /// Copies that this node downloads.
    pub imports: BTreeSet<(Partition, CopyTag)>,
    /// Accepted writes without a reply.
    pub open_writes: BTreeMap<Token, Ask>,
    /// Reads that wait for confirmation by a majority, each with the value that was read and the log position of that
    /// value.
    pub unconfirmed_reads: BTreeMap<Token, (Ask, Option<Cell>, Position)>,
    tokens: u64,
    /// Until when the node may serve reads of each partition, as published by the engine.
    pub permits: BTreeMap<Partition, ReadPermit>,
    /// Newest claim of each partition that gossip has delivered.
    pub known_claims: BTreeMap<Partition, Arc<Claim>>,
    /// Version of the last desired placement received.
    pub desired_version: u64,
    /// Whether the disk is full.
    pub disk_full: bool,
    /// World time at which the disk became full. Valid only while the disk is full.
    pub full_since: Duration,
    /// Whether a completion of the disk is scheduled.
    pub disk_busy: bool,
    /// The next timeout of the engine and the control plane, by the node's clock and in world time.
    pub timer: Option<(Duration, Duration)>,
    /// `None`: work takes no time.
    pub(crate) cpu: Option<LimitedCpu>,
    /// The number of elections of the node's processes that have ended.
    past_elections: u64,
}

impl Node {
    /// A node that has not started yet.
    #[must_use]
    pub fn new(index: ProcessIndex, clock: Clock) -> Self {
        let owner = Owner { node: node_name(index), store: store_id(index, 0) };
        Self {
            index,
            disk: Disk::new(owner.store),
            owner,
            generation: 0,
            disks_lost: 0,
            early_crashes: 0,
            started_at: Duration::ZERO,
            clock,
            engine: None,
            member: None,
            retained_state: RetainedState::default(),
            address_changes: 0,
            has_left: false,
            paused: false,
            frozen_since: None,
            time_missed: Duration::ZERO,
            lease_in_doubt_until: Duration::ZERO,
            slow: false,
            backlog: VecDeque::new(),
            outbox: VecDeque::new(),
            imports: BTreeSet::new(),
            open_writes: BTreeMap::new(),
            unconfirmed_reads: BTreeMap::new(),
            tokens: 0,
            permits: BTreeMap::new(),
            known_claims: BTreeMap::new(),
            desired_version: 0,
            disk_full: false,
            full_since: Duration::ZERO,
            disk_busy: false,
            timer: None,
            cpu: None,
            past_elections: 0,
        }
    }

    /// Starts the process on the current state of the disk.
    pub fn start(&mut self, now: Duration, seed: u64, options: &NodeOptions) {
        self.generation += 1;
        self.started_at = now;
        let ownership_options = OwnershipOptions {
            me: self.owner.clone(),
            generation: self.generation,
            seed,
            timing: options.timing.clone(),
            is_impaired: must_start_impaired(self.early_crashes),
        };
        let engine = Ownership::new(ownership_options, self.disk.recovered(), self.clock.at(now));
        self.engine = Some(engine);
    }

    /// Whether the node may serve a read now; `None` while the process is down. Production code checks permits, because
    /// the engine runs on another thread, and asks the engine if there is no permit. This function asserts that a permit is
    /// never wrong.
    #[must_use]
    pub fn admit_read(&self, now: Duration, partition: Partition, epoch: Epoch) -> Option<Admission> {
        let admission = self.engine.as_ref()?.admit_read(now, partition, epoch);
        let permit = self.permits.get(&partition);
        let permitted = permit.is_some_and(|permit| permit.epoch == epoch && now < permit.until);
        assert!(!permitted || admission == Admission::Serve, "at {now:?}, {permit:?}: {admission:?}");
        Some(admission)
    }

    /// Takes the engine's changed read permits.
    pub(crate) fn take_permits(&mut self) {
        while let Some(permit) = self.engine.as_mut().and_then(Ownership::poll_permit) {
            self.permits.insert(permit.partition, permit);
        }
    }

    /// The number of ballots for which the node's processes have sealed themselves as candidates.
    #[must_use]
    pub fn elections(&self) -> u64 {
        self.past_elections + self.engine.as_ref().map_or(0, |engine| engine.stats().takeovers)
    }

    /// Ends the process and clears everything it had in memory. The caller decides what the disk loses.
    pub fn kill(&mut self) {
        self.past_elections = self.elections();
        if let Some(cpu) = &mut self.cpu {
            cpu.clear();
        }
        self.engine = None;
        self.member = None;
        self.paused = false;
        self.frozen_since = None;
        self.slow = false;
        self.backlog.clear();
        self.outbox.clear();
        self.imports.clear();
        self.open_writes.clear();
        self.unconfirmed_reads.clear();
        self.permits.clear();
        self.known_claims.clear();
        self.disk_full = false;
        self.disk_busy = false;
        self.timer = None;
    }

    /// Replaces the disk by an empty one.
    pub(crate) fn replace_disk(&mut self) {
        self.disks_lost += 1;
        self.early_crashes = 0;
        self.owner.store = store_id(self.index, self.disks_lost);
        self.disk = Disk::new(self.owner.store);
        self.retained_state = RetainedState::default();
    }

    /// Whether an input must wait: a paused process handles nothing, a slow one nothing from the network.
    #[must_use]
    pub(crate) fn must_defer(&self, input: &Input) -> bool {
        self.paused || self.slow && input.is_from_network()
    }

    /// Queues an input for later. Returns `false` when the inbox is full. Timers are not queued, because they are
    /// checked again anyway.
    pub(crate) fn defer(&mut self, input: Input, max: usize) -> bool {
        let is_full = input.is_from_network() && self.backlog.len() >= max;
        if !is_full && !matches!(input, Input::Timer) {
            self.backlog.push_back(input);
        }
        !is_full
    }

    /// Number of queued inputs from the network.
    #[must_use]
    pub(crate) fn backlog_size(&self) -> usize {
        self.backlog.iter().filter(|input| input.is_from_network()).count()
    }

    /// Whether the process runs and is not paused.
    #[must_use]
    pub(crate) fn is_awake(&self) -> bool {
        self.engine.is_some() && !self.paused
    }

    /// A new token, for a write or a confirmed read.
    pub fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }
}

/// `n0`, `n1`, …
#[must_use]
pub fn node_name(index: ProcessIndex) -> NodeId {
    #[expect(clippy::expect_used, reason = "a letter and digits are a name")]
    NodeId::new(&format!("n{index}")).expect("a name")
}

/// The process index in the name of a node, as [`node_name`] builds it.
#[must_use]
pub fn place_of(name: &NodeId) -> Option<ProcessIndex> {
    name.as_str().strip_prefix('n')?.parse().ok()
}

fn store_id(index: ProcessIndex, disks_lost: u64) -> StoreId {
    StoreId(u128::from(disks_lost) << 64 | index as u128)
}
