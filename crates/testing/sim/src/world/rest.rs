//! Checks whether a world has settled, and what is missing.

use ringway_ownership::Role;
use ringway_topology::{Owner, Partition};

use super::World;
use crate::checkers::{Rule, show, show_claim};

impl World {
    /// Compares the owners of a partition with the desired ones.
    #[must_use]
    pub(crate) fn ownership_mismatch(&self, partition: Partition, desired: &[Owner]) -> Option<String> {
        let newest = self.checkers.claims_of(partition).next_back()?;
        let wanted = || desired.iter().map(show).collect::<Vec<_>>().join(" ");
        (*newest.owners != *desired).then(|| format!("{} in place of [{}]", show_claim(newest), wanted()))
    }

    /// Checks whether all nodes have the role that the newest claim of a partition gives them. Reports moves in
    /// progress, and owners that are down or have lost their disk.
    #[must_use]
    pub fn unsettled(&self, partition: Partition) -> Option<String> {
        let newest = self.checkers.claims_of(partition).next_back()?;
        let is_running =
            |owner: &&Owner| self.nodes.iter().any(|node| node.owner == **owner && node.engine.is_some());
        if let Some(missing) = newest.owners.iter().find(|owner| !is_running(owner)) {
            return Some(format!("{} does not run, under {}", show(missing), show_claim(newest)));
        }
        for node in self.nodes.iter() {
            let Some(engine) = &node.engine else { continue };
            let name = show(&node.owner);
            let status = engine.partition(partition);
            let role = status.as_ref().map(|status| status.role);
            let rank = newest.owners.iter().position(|owner| *owner == node.owner);
            let expected = match rank {
                Some(0) => role == Some(Role::Primary),
                Some(_) => role == Some(Role::Replica),
                None => !node.disk.store().has_data(partition),
            };
            if !expected {
                return Some(format!("{name} is {role:?} under {}", show_claim(newest)));
            }
            if rank.is_some() && engine.claim(partition) != Some(newest) {
                return Some(format!("{name} does not know {}", show_claim(newest)));
            }
            if let Some(moving) = status.and_then(|status| status.moving) {
                return Some(format!("{name} still has a move in progress: {moving:?}"));
            }
        }
        None
    }

    /// Checks whether every router has had a write acknowledged since its count was reset.
    #[must_use]
    pub(crate) fn router_without_write(&self) -> Option<String> {
        let router = self.routers.iter().find(|router| router.acknowledged == 0)?;
        Some(format!("no write of router {} was acknowledged", router.index))
    }

    /// The first operation or write that is still open.
    #[must_use]
    pub(crate) fn open_operation(&self) -> Option<(Rule, String)> {
        if let Some(router) = self.routers.iter().find(|router| !router.is_idle()) {
            return Some((Rule::Convergence, format!("router {} waits for answers", router.index)));
        }
        let node = self.nodes.iter().find(|node| !node.open_writes.is_empty())?;
        let what = format!("{} has not answered {} writes", show(&node.owner), node.open_writes.len());
        Some((Rule::EveryWriteAnswered, what))
    }
}
