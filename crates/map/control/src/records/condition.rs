//! The condition of a node's disk, so that other owners lead its partitions when it has a problem.

use ringway_topology::{NodeId, StoreId};

use super::codec::{RecordReader, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of condition records. Such a record has only the first three impairments, because members of
/// versions 0.1 and 0.2 refuse others. [`Impairment::DiskSlow`] stands for the rest.
pub const CONDITION_KEY_PREFIX: &str = "condition/";
/// The prefix of the keys of condition records with the exact impairment.
pub const CAUSE_KEY_PREFIX: &str = "cause/";

/// The reason why a node should lead no partition that another owner can lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Impairment {
    /// The disk is full.
    DiskFull,
    /// The disk has taken long for every write, for a while.
    DiskSlow,
    /// The store has failed requests repeatedly.
    StoreFails,
    /// The process gets too little CPU time.
    CpuStarved,
    /// Other nodes cannot connect to the data port.
    DataPortBlocked,
    /// The node was cut off or suspended again and again.
    LinkFlaps,
    /// The node has crashed again and again soon after its start.
    CrashLoop,
    /// The node compacts its database, or is about to.
    Compacting,
    /// The node does not reach a quorum of the owners of a partition, although they are alive.
    CutOff,
}

impl Impairment {
    /// All values, in the order of their numbers in a record.
    const ALL: [Self; 9] = [
        Self::DiskFull,
        Self::DiskSlow,
        Self::StoreFails,
        Self::CpuStarved,
        Self::DataPortBlocked,
        Self::LinkFlaps,
        Self::CrashLoop,
        Self::Compacting,
        Self::CutOff,
    ];

    /// The stable name, in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::DiskFull => "disk_full",
            Self::DiskSlow => "disk_slow",
            Self::StoreFails => "store_fails",
            Self::CpuStarved => "cpu_starved",
            Self::DataPortBlocked => "data_port_blocked",
            Self::LinkFlaps => "link_flaps",
            Self::CrashLoop => "crash_loop",
            Self::Compacting => "compacting",
            Self::CutOff => "cut_off",
        }
    }

    /// The value with this [name](Self::as_str).
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|impairment| impairment.as_str() == name)
    }

    /// The fault of the node and its remedy, for people.
    #[must_use]
    pub const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::DiskFull => ("its disk is full", "free space on it"),
            Self::DiskSlow => ("its disk is slow", "see its messages, and find what slows the disk down"),
            Self::StoreFails => {
                ("its disk fails", "replace the disk, and start the node with an empty data_dir")
            }
            Self::CpuStarved => {
                ("it gets too little CPU time", "find what takes the CPU time of its machine")
            }
            Self::DataPortBlocked => {
                ("other nodes cannot connect to its data port", "open its `listen.data` in the firewall")
            }
            Self::LinkFlaps => (
                "it was cut off or suspended again and again",
                "check its network; it leads again within 4 minutes after the last fault",
            ),
            Self::CrashLoop => ("it keeps crashing", "find the cause in its messages before each crash"),
            Self::Compacting => ("it compacts its database", "wait, and stop no other node meanwhile"),
            Self::CutOff => (
                "it does not reach a quorum of the other owners",
                "check that `listen.peer` of the other nodes can be reached from it, and the other way",
            ),
        }
    }

    /// The value that stands for this one under [`CONDITION_KEY_PREFIX`].
    pub(crate) fn coarse(self) -> Self {
        if self > Self::StoreFails { Self::DiskSlow } else { self }
    }
}

/// The condition of a node's disk. A node publishes none before its disk has had a problem. The record is valid only
/// for the store and the generation that it names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConditionRecord {
    /// The node; also the key's second half.
    pub node: NodeId,
    /// The store id.
    pub store: StoreId,
    /// The generation of the process that wrote the record.
    pub generation: u64,
    /// The problem, if there is one.
    pub impairment: Option<Impairment>,
}

impl ConditionRecord {
    /// The record's key: `condition/<id>`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{CONDITION_KEY_PREFIX}{}", self.node)
    }
}

impl Record for ConditionRecord {
    const BYTES_MAX: usize = 90;

    fn put(&self, out: &mut Vec<u8>) {
        put_text(out, self.node.as_str());
        out.extend(self.store.0.to_be_bytes());
        out.extend(self.generation.to_be_bytes());
        out.push(self.impairment.map_or(0, |impairment| impairment as u8 + 1));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let (node, store) = (reader.node()?, reader.store()?);
        let generation = u64::from_be_bytes(reader.array()?);
        let impairment = match reader.byte()? {
            0 => None,
            number => Some(
                *Impairment::ALL.get(usize::from(number) - 1).ok_or(RecordProblem::Field("impairment"))?,
            ),
        };
        Ok(Self { node, store, generation, impairment })
    }
}
