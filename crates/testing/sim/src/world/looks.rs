//! Checks of the whole world: comparisons between members, and sizes with a maximum.

use std::collections::BTreeSet;

use ringway_ownership::{ELECTIONS_MAX, Role};
use ringway_topology::Partition;

use super::World;
use crate::checkers::{EpochSource, Follows, MapObservation};
use crate::network::ProcessIndex;
use crate::node::Node;
use crate::plane::RunningPlane;

impl World {
    /// Checks every engine, map and queue. Only the state of the checkers changes.
    pub fn check(&mut self) {
        self.check_engines();
        self.check_maps();
    }

    fn check_engines(&mut self) {
        let pending_max = self.options.node.timing.pending_entries_max as u64;
        let inbox_max = self.options.inbox_max as u64;
        for node in &self.nodes {
            let (now, index) = (self.now, node.index);
            self.checkers.check_bound(
                now,
                index,
                "messages that wait",
                node.backlog_size() as u64,
                inbox_max,
            );
            let Some(engine) = &node.engine else { continue };
            let elections = engine.elections_running() as u64;
            self.checkers.check_bound(now, index, "running elections", elections, ELECTIONS_MAX as u64);
            let source = EpochSource { index, generation: node.generation, what: Follows::Claim };
            for status in engine.partitions() {
                if let Some(claim) = &status.claim {
                    self.checkers.follows(now, source, status.partition, claim.epoch);
                }
                if status.role == Role::Primary {
                    let pending = status.last.seq.saturating_sub(status.commit.seq);
                    self.checkers.check_bound(
                        now,
                        index,
                        "entries that wait for a majority",
                        pending,
                        pending_max,
                    );
                }
            }
        }
    }

    fn check_maps(&mut self) {
        let mut observed = Vec::new();
        let partitions: Vec<Partition> = self.partitions().collect();
        for (index, generation, member) in self.members() {
            let view = member.plane.view(self.now);
            let gossip = &view.stats;
            let dropped = gossip.transmits_dropped
                + gossip.events_dropped
                + gossip.members_refused
                + gossip.records_refused
                + gossip.dropped_oversized
                + view.plane.events_dropped
                + view.plane.records_over_limit
                + view.plane.hints_over_limit;
            // A hint is a claim that a refusal contained. Each member has its own hints, which expire, so maps with
            // hints cannot be compared.
            let hinted = view.ownership.partitions_hinted > 0 || view.ownership.partitions_held_back > 0;
            let settled = view.readiness.is_ready() && !hinted;
            let state_hash = member.plane.state_hash();
            let epochs = partitions.iter().map(|partition| (*partition, member.map.epoch(*partition)));
            let epochs = if settled { epochs.collect() } else { Vec::new() };
            observed.push((index, generation, dropped, settled, state_hash, member.map.digest().0, epochs));
        }
        let mut settled = Vec::new();
        for (index, generation, dropped, is_settled, state_hash, map, epochs) in observed {
            self.checkers.check_bound(self.now, index, "items that its plane dropped at limits", dropped, 0);
            let source = EpochSource { index, generation, what: Follows::Map };
            for (partition, epoch) in epochs {
                self.checkers.follows(self.now, source, partition, epoch);
            }
            if is_settled {
                settled.push(MapObservation { index, state_hash, map });
            }
        }
        self.checkers.maps(self.now, &settled);
    }

    /// Every running control plane, with its process index and its number of starts.
    pub fn members(&self) -> impl Iterator<Item = (ProcessIndex, u64, &RunningPlane)> {
        let nodes = self.nodes.iter().filter(|node| node.is_awake());
        let nodes = nodes.filter_map(|node| Some((node.index, node.generation, node.member.as_ref()?)));
        let routers = self.routers.iter();
        nodes.chain(
            routers.filter_map(|router| Some((router.index, router.generation, router.member.as_ref()?))),
        )
    }

    /// The partitions that no running node may serve under the newest claim.
    #[must_use]
    pub fn unserved(&self) -> BTreeSet<Partition> {
        let mut unserved: BTreeSet<Partition> = self.partitions().collect();
        for node in self.nodes.iter().filter(|node| node.is_awake() && !node.slow) {
            let now = node.clock.at(self.now);
            for (partition, permit) in &node.permits {
                let newest = self.checkers.claims_of(*partition).next_back();
                if newest.is_some_and(|claim| claim.epoch == permit.epoch) && now < permit.until {
                    unserved.remove(partition);
                }
            }
        }
        unserved
    }

    /// Whether messages pass in both directions between one owner of the partition and a majority of its owners, this
    /// one included. Owners that are down, suspended or slow do not count.
    #[must_use]
    pub(crate) fn can_be_served(&self, partition: Partition) -> bool {
        let Some(newest) = self.checkers.claims_of(partition).next_back() else { return false };
        let is_healthy = |node: &&Node| newest.names(&node.owner) && node.is_awake() && !node.slow;
        let healthy: Vec<ProcessIndex> =
            self.nodes.iter().filter(is_healthy).map(|node| node.index).collect();
        let is_reached = |one, other| !self.network.is_cut(one, other) && !self.network.is_cut(other, one);
        healthy
            .iter()
            .any(|one| healthy.iter().filter(|other| is_reached(*one, **other)).count() >= newest.majority())
    }
}
