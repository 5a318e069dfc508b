//! The response of `/v1/stores`.

use serde::{Deserialize, Serialize};

use super::StoreState;
use crate::api::NodePhase;

/// A pool whose companions move the values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoresView {
    /// Every partition is at its desired owner, and nowhere else.
    pub is_settled: bool,
    /// An operator has paused the moves.
    pub is_paused: bool,
    /// The stores that are not gone, ascending by name.
    pub stores: Vec<StoreView>,
}

/// One store, by the last report of its companion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreView {
    /// The announced name.
    pub name: String,
    /// Whether the store takes requests.
    pub state: StoreState,
    /// Whether the store is meant to own partitions.
    pub phase: NodePhase,
    /// The weight in the placement.
    pub weight: u32,
    /// The partitions that it owns.
    pub partitions: u64,
    /// Those of them that other stores are to get.
    pub partitions_to_move: u64,
    /// The partitions that it has values of, and does not own: arriving ones, and those that it has given away.
    pub partitions_to_clean: u64,
    /// The listed values that it has yet to copy or delete.
    pub values_left: u64,
    /// The values that it has copied to other stores since its companion's start.
    pub values_copied: u64,
    /// The bytes of these values.
    pub bytes_copied: u64,
    /// It owns nothing and has no leftovers, under the present placement.
    pub is_empty: bool,
    /// It has set values of an evicted store aside, which may be their last copies.
    pub has_evicted_values: bool,
    /// What keeps it from serving, or one of its moves from going on.
    pub problem: Option<String>,
}

impl StoresView {
    /// What is left of the moves, and what is done, as a clause.
    #[must_use]
    pub fn progress(&self) -> String {
        let sum = |count: fn(&StoreView) -> u64| self.stores.iter().map(count).sum::<u64>();
        let left = match (sum(|it| it.partitions_to_move), sum(|it| it.partitions_to_clean)) {
            (0, 0) => return "the stores have yet to report".to_owned(),
            (0, to_clean) => format!("the old values of {to_clean} partitions are yet to be deleted"),
            (to_move, _) => format!("{to_move} partitions to go"),
        };
        let bytes = crate::text::bytes(sum(|it| it.bytes_copied));
        let values = match self.values_left() {
            Some(count) => format!("{count} listed values left"),
            None => "their values are not listed yet".to_owned(),
        };
        format!("{left}, {values}, {} values and {bytes} copied", sum(|it| it.values_copied))
    }

    /// The listed values that have yet to be copied or deleted. `None` while partitions wait to move and no value is
    /// listed.
    #[must_use]
    pub fn values_left(&self) -> Option<u64> {
        let listed: u64 = self.stores.iter().map(|store| store.values_left).sum();
        let is_unlisted = listed == 0 && self.stores.iter().any(|store| store.partitions_to_move > 0);
        (!is_unlisted).then_some(listed)
    }
}

impl StoreView {
    /// What an operator must save before this store is switched off.
    #[must_use]
    pub fn warning_before_stop(&self) -> Option<&'static str> {
        self.has_evicted_values.then_some(
            "first save /ringway-marker/evicted, which may have the last copies of an evicted store's values",
        )
    }
}
