//! What a companion keeps in its directory.

use std::collections::BTreeMap;

use ringway_topology::{Epoch, Partition, StoreId};

use crate::message::{MoveId, Ticket};

/// Says which store owns a partition. Only its owner makes a claim known, and only after storing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// Grows by 1 with each move, and by more with an inheritance.
    pub epoch: Epoch,
    /// The owner. The id stands in the store's marker, so it outlasts a companion's directory, but not the store's disk.
    pub owner: StoreId,
}

/// Why a store has values of a partition that it does not own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transit {
    /// The values are copies of a move that may still be switched.
    Arriving {
        /// The owner.
        source: StoreId,
        /// The move.
        move_id: MoveId,
        /// The preparation.
        ticket: Ticket,
    },
    /// The values are copies of a move that has ended without a switch. The partition was empty before, so all can go.
    Abandoned,
    /// The partition is given away, and the target may not know that yet. Its claim still names this store.
    Given {
        /// The next owner.
        target: StoreId,
        /// The move.
        move_id: MoveId,
        /// The preparation.
        ticket: Ticket,
    },
    /// The target has taken the partition. The paths in the move's journal can go.
    Taken {
        /// The store that has the copies.
        target: StoreId,
        /// The move.
        move_id: MoveId,
    },
}

/// The stored state of a companion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The newest known claim of each partition.
    pub claims: BTreeMap<Partition, Claim>,
    /// The partitions on their way to or from the own store.
    pub transits: BTreeMap<Partition, Transit>,
}

impl Claim {
    /// The claim that follows this one.
    #[must_use]
    pub(crate) fn passed_to(self, owner: StoreId) -> Self {
        Self { epoch: Epoch(self.epoch.0 + 1), owner }
    }
}

impl Ledger {
    /// The ledger of each founder of a pool. `owners` has the first owner of each partition.
    pub fn founded(owners: &[StoreId]) -> Self {
        let claims = owners.iter().map(|&owner| Claim { epoch: Epoch(1), owner });
        Self { claims: (0..).map(Partition).zip(claims).collect(), transits: BTreeMap::new() }
    }

    /// Whether the store of this ledger owns a partition.
    #[must_use]
    pub fn owns(&self, store: StoreId, partition: Partition) -> bool {
        let is_claimed = self.claims.get(&partition).is_some_and(|claim| claim.owner == store);
        is_claimed && !self.transits.contains_key(&partition)
    }

    /// The claims that the target of this store's switches has yet to take.
    pub(crate) fn claims_given_to(&self, store: StoreId) -> Vec<(Partition, Claim)> {
        let mut given = Vec::new();
        for (partition, transit) in &self.transits {
            if matches!(transit, Transit::Given { target, .. } if *target == store) {
                given.push((*partition, self.claims[partition].passed_to(store)));
            }
        }
        given
    }
}
