//! What a node serves while its store is compacted. The store completes no batch and no read meanwhile.

/// The stage of a compaction, as [`OwnerHandle::set_compaction`](super::OwnerHandle::set_compaction) takes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CompactionStage {
    /// There is no compaction.
    #[default]
    Idle,
    /// The node hands its partitions over, and sends `any` reads to other owners. It still stores entries.
    HandingOver,
    /// The store is compacted while the other owners serve all partitions. The node refuses entries as on a full disk,
    /// because they would wait in memory.
    Replaced,
    /// The store is compacted although some partitions depend on this node. Their requests wait.
    Blocking,
}

impl CompactionStage {
    /// Whether the store does no other work, which is then no fault of the disk.
    pub(crate) fn occupies_store(self) -> bool {
        matches!(self, Self::Replaced | Self::Blocking)
    }
}
