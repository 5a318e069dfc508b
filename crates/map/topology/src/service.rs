//! Whether a partition can be served, and how many copies of it exist.
//!
//! Status pages, metrics and commands all use [`Map::service`], so that they never contradict each other.

use crate::ids::Partition;
use crate::map::{Health, Map, MissingOwners};
use crate::settings::Ownership;

/// Whether the keys of a partition can be served, given its owners and their health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ServiceState {
    /// Enough owners are live: one in `derived` ownership, a majority in `claimed` ownership.
    Served,
    /// `claimed` ownership: some owners are live, but no majority. A majority still has its disks.
    NoMajority,
    /// `claimed` ownership: a majority of the owners has lost its disks. Waiting does not help.
    MajorityLost,
    /// No owner is live, but their disks exist.
    NoLiveOwner,
    /// The partition has no owner, or its claim is unknown.
    Unowned,
}

impl ServiceState {
    /// Every state, once.
    pub const ALL: [Self; 5] =
        [Self::Served, Self::NoMajority, Self::MajorityLost, Self::NoLiveOwner, Self::Unowned];

    /// The stable name for JSON and metric labels.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Served => "served",
            Self::NoMajority => "no_majority",
            Self::MajorityLost => "majority_lost",
            Self::NoLiveOwner => "no_live_owner",
            Self::Unowned => "unowned",
        }
    }
}

/// The state of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionService {
    /// Whether the partition can be served.
    pub state: ServiceState,
    /// Number of owners whose disk is not known to be lost, whether the node is live or not. Some of these copies may
    /// lag behind.
    pub copies: u8,
    /// Number of copies that the settings ask for but that do not exist. Always 0 in `derived` ownership, in which
    /// ringway copies no data.
    pub copies_missing: u8,
}

/// The number of partitions in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServiceCounts {
    states: [u64; ServiceState::ALL.len()],
    /// Number of partitions with fewer copies than the settings ask for.
    pub short_of_copies: u64,
}

impl ServiceCounts {
    /// The number of partitions in this state.
    #[must_use]
    pub fn of(&self, state: ServiceState) -> u64 {
        self.states[state as usize]
    }
}

impl Map {
    /// The state of a partition, according to this map. A partition out of range counts as unowned.
    ///
    /// *Cost*: reads the health of each owner.
    #[must_use]
    pub fn service(&self, partition: Partition) -> PartitionService {
        let row = self.owners(partition);
        let MissingOwners { lost, unknown, is_primary_lost } = self.missing_owners(partition);
        let shown = row.as_slice().iter().skip(usize::from(is_primary_lost));
        // A node that has not been seen yet counts as live, because requests are sent to it as well.
        let is_live = |health| matches!(health, Health::Alive | Health::Suspect | Health::Unknown);
        let (mut known, mut live) = (0_u8, 0_u8);
        for node in shown.filter_map(|&index| self.node(index)) {
            known += 1;
            live += u8::from(is_live(node.health));
        }
        let copies = known + unknown;
        let owners = copies + lost;
        let is_claimed = self.settings().ownership == Ownership::Claimed;
        let majority = if is_claimed { owners / 2 + 1 } else { 1 };
        let state = match (owners, live) {
            (0, _) => ServiceState::Unowned,
            _ if copies < majority => ServiceState::MajorityLost,
            (_, 0) => ServiceState::NoLiveOwner,
            _ if live < majority => ServiceState::NoMajority,
            _ => ServiceState::Served,
        };
        let expected = if is_claimed { self.settings().replicas } else { 0 };
        PartitionService { state, copies, copies_missing: expected.saturating_sub(copies) }
    }

    /// Counts the partitions in each state.
    ///
    /// *Cost*: [`Self::service`] of every partition.
    #[must_use]
    pub fn service_counts(&self) -> ServiceCounts {
        let mut counts = ServiceCounts::default();
        for partition in self.partitions() {
            let service = self.service(partition);
            counts.states[service.state as usize] += 1;
            counts.short_of_copies += u64::from(service.copies_missing > 0);
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::ids::{Epoch, NodeIndex, StoreId};
    use crate::map::{NodeEntry, Phase};
    use crate::membership::Weight;
    use crate::settings::{ClusterSettings, PartitionCount};

    /// The state of partition 0 in a cluster of three nodes with this health. The first `owners` nodes own the
    /// partition, which should have three copies.
    fn service(
        ownership: Ownership,
        health: [Health; 3],
        owners: usize,
        missing: MissingOwners,
    ) -> PartitionService {
        let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(4).unwrap());
        let settings = Arc::new(ClusterSettings { replicas: 3, epsilon_ppm: 0, ownership, ..settings });
        let node = |(at, health)| NodeEntry {
            id: format!("n{at}").parse().unwrap(),
            zone: "a".parse().unwrap(),
            weight: Weight::ONE,
            store: StoreId(at),
            data: "127.0.0.1:80".parse().unwrap(),
            peer: None,
            phase: Phase::Active,
            health,
            multiplexes: false,
        };
        let nodes = (0..).zip(health).map(node).collect();
        let empty = Map::empty(Arc::clone(&settings));
        let row = &[0, 1, 2].map(NodeIndex)[..owners];
        let map = Map::new(settings, nodes, Arc::new(empty.claims().clone()));
        let map = map.with_claim(Partition(0), Epoch(2), row).with_missing_owners([(Partition(0), missing)]);
        assert_eq!(map.service_counts().of(ServiceState::Unowned), if owners == 0 { 4 } else { 3 });
        map.service(Partition(0))
    }

    #[test]
    fn partition_with_quorum_based_ownership_needs_a_quorum_of_live_owners() {
        use Health::{Alive, Dead, Left, Suspect};
        use ServiceState::{MajorityLost, NoLiveOwner, NoMajority, Served, Unowned};
        let none = MissingOwners::default();
        let lost = |lost, is_primary_lost| MissingOwners { lost, unknown: 0, is_primary_lost };
        let unknown = MissingOwners { unknown: 1, ..none };
        for (health, owners, missing, state, copies, short) in [
            ([Alive, Alive, Alive], 3, none, Served, 3, 0),
            ([Alive, Dead, Suspect], 3, none, Served, 3, 0),
            ([Alive, Dead, Left], 3, none, NoMajority, 3, 0),
            ([Dead, Dead, Left], 3, none, NoLiveOwner, 3, 0),
            ([Alive, Alive, Alive], 0, none, Unowned, 0, 3),
            // A replica came back with an empty disk, so the row does not name it.
            ([Alive, Alive, Alive], 2, lost(1, false), Served, 2, 1),
            ([Alive, Dead, Alive], 2, lost(1, false), NoMajority, 2, 1),
            // The primary has lost its disk, but the row still names it.
            ([Alive, Alive, Alive], 3, lost(1, true), Served, 2, 1),
            ([Alive, Alive, Alive], 2, lost(2, true), MajorityLost, 1, 2),
            ([Alive, Alive, Alive], 1, lost(2, false), MajorityLost, 1, 2),
            // An owner without a known record is assumed to have its disk.
            ([Alive, Alive, Alive], 2, unknown, Served, 3, 0),
            ([Alive, Dead, Alive], 2, unknown, NoMajority, 3, 0),
        ] {
            let service = service(Ownership::Claimed, health, owners, missing);
            let expected = PartitionService { state, copies, copies_missing: short };
            assert_eq!(service, expected, "{health:?} {owners} {missing:?}");
        }
        let derived = service(Ownership::Derived, [Dead, Dead, Alive], 3, none);
        assert_eq!((derived.state, derived.copies_missing), (Served, 0), "one live owner is enough");
    }
}
