//! The owners of all partitions as a compact table: `/v1/owners`, and what changes in the table from second to second.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringway_topology::{Map, NodeId, NodeIndex, Placement};

use crate::api::OwnersView;

/// The number in the table for an owner that does not exist.
const NONE: u16 = u16::MAX;
/// A response lists changes only if at most one eighth of the partitions have changed. Otherwise the response has the
/// whole table, which is smaller than a long list of changes.
const WHOLE_FROM_SHARE: usize = 8;

/// Partitions that changed hands between two updates of the table, by the node that gained them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct OwnerChanges {
    /// Another owner became the primary, but it is not the desired primary. The old primary was down, or handed the
    /// partition over.
    pub(super) takeovers: BTreeMap<NodeId, u64>,
    /// The owners changed towards the desired ones.
    pub(super) moves: BTreeMap<NodeId, u64>,
    /// Partitions that now have their desired owners, and did not before.
    pub(super) arrived: u64,
}

/// The owners and the desired owners of all partitions.
#[derive(Debug, Default)]
pub(super) struct OwnersTable {
    /// The start of the process, so that a digest from before a restart is not mistaken for a present one.
    life: u64,
    /// Grows with each change.
    version: u32,
    /// The first version with the present `nodes` and `copies`. Changes since an earlier version cannot be listed.
    base: u32,
    nodes: Vec<NodeId>,
    copies: usize,
    owners: Vec<u16>,
    wanted: Vec<u16>,
    /// The version of each partition's last change.
    changed_at: Vec<u32>,
}

impl OwnersTable {
    pub(super) fn new(life: u64) -> Self {
        Self { life, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed_at.is_empty()
    }

    pub(super) fn digest(&self) -> String {
        format!("{:x}-{}", self.life, self.version)
    }

    /// Reads the map and the desired placement, and returns what has changed. `placement` is `None` in `derived`
    /// ownership.
    ///
    /// *Cost*: grows with the number of partitions and copies; some milliseconds for 65,536 partitions.
    pub(super) fn update(&mut self, map: &Map, placement: Option<&Arc<Placement>>) -> OwnerChanges {
        let rows = || map.partitions().map(|partition| map.owners(partition));
        let desired_copies = placement.map_or(0, |placement| usize::from(placement.params().replicas));
        let copies = rows().map(|row| row.as_slice().len()).max().unwrap_or(0).max(desired_copies).max(1);
        let count = map.partitions().count();
        self.renumber(map, copies, count);

        let position = |id: &NodeId| map.node_by_id(id).map_or(NONE, |(NodeIndex(index), _)| index);
        let placed: Vec<u16> = placement
            .map(|placement| placement.membership().nodes().iter().map(|node| position(&node.id)).collect())
            .unwrap_or_default();
        let mut changes = OwnerChanges::default();
        let next_version = self.version + 1;
        let mut has_changed = false;
        let (mut row, mut desired) = (vec![NONE; copies], vec![NONE; copies]);
        for (partition, owners) in map.partitions().zip(rows()) {
            fill(&mut row, owners.as_slice().iter().map(|index| index.0));
            match placement {
                Some(placement) => {
                    let target = placement.owners(partition).iter();
                    fill(&mut desired, target.map(|index| placed[usize::from(index.0)]));
                    // A different order of the replicas needs no move.
                    if row[0] == desired[0] && has_same_nodes(&row, &desired) {
                        desired.copy_from_slice(&row);
                    }
                }
                None => desired.copy_from_slice(&row),
            }
            let number = partition.0 as usize;
            let at = number * copies..(number + 1) * copies;
            let (old_row, old_desired) = (&mut self.owners[at.clone()], &mut self.wanted[at]);
            if *old_row == *row && *old_desired == *desired {
                continue;
            }
            if *old_row != *row && old_row[0] != NONE {
                changes.arrived += u64::from(row == desired && *old_row != *old_desired);
                changes.count(&self.nodes, old_row, &row, &desired);
            }
            old_row.copy_from_slice(&row);
            old_desired.copy_from_slice(&desired);
            self.changed_at[number] = next_version;
            has_changed = true;
        }
        if has_changed {
            self.version = next_version;
        }
        changes
    }

    /// Adapts the table to the nodes of the map. Numbers in the table are positions in the list of nodes.
    fn renumber(&mut self, map: &Map, copies: usize, partitions: usize) {
        let is_same = self.nodes.len() == map.nodes().len()
            && self.nodes.iter().zip(map.nodes()).all(|(id, node)| *id == node.id);
        if is_same && self.copies == copies && self.changed_at.len() == partitions {
            return;
        }
        let new_position = |old: u16| {
            let id = self.nodes.get(usize::from(old));
            id.and_then(|id| map.node_by_id(id)).map_or(NONE, |(NodeIndex(index), _)| index)
        };
        let positions: Vec<u16> = (0..self.nodes.len() as u16).map(new_position).collect();
        let old_copies = self.copies.max(1);
        let renumbered = |table: &[u16]| {
            let mut rows = table.chunks(old_copies);
            let mut new = Vec::with_capacity(partitions * copies);
            for _ in 0..partitions {
                let old = rows.next().unwrap_or_default().iter();
                let known = old.map(|old| positions.get(usize::from(*old)).copied().unwrap_or(NONE));
                new.extend(known.chain(std::iter::repeat(NONE)).take(copies));
            }
            new
        };
        (self.owners, self.wanted) = (renumbered(&self.owners), renumbered(&self.wanted));
        self.nodes = map.nodes().iter().map(|node| node.id.clone()).collect();
        self.copies = copies;
        self.version += 1;
        self.base = self.version;
        self.changed_at = vec![self.version; partitions];
    }

    /// The changes since the digest `since`. Returns the whole table if the changes are unknown or too many.
    pub(super) fn view(&self, since: Option<&str>) -> OwnersView {
        let (digest, copies) = (self.digest(), self.copies);
        let changes = since.and_then(|since| self.changes_since(since));
        let mut view = OwnersView {
            digest,
            partitions: self.changed_at.len(),
            copies,
            nodes: None,
            owners: None,
            wanted: None,
            changes,
        };
        if view.changes.is_none() {
            view.nodes = Some(self.nodes.iter().map(ToString::to_string).collect());
            view.owners = Some(encode(&self.owners));
            view.wanted = Some(encode(&self.wanted));
        }
        view
    }

    fn changes_since(&self, digest: &str) -> Option<Vec<Vec<u32>>> {
        let (life, version) = digest.split_once('-')?;
        let version: u32 = version.parse().ok()?;
        let is_known = u64::from_str_radix(life, 16) == Ok(self.life) && version <= self.version;
        if !is_known || version < self.base {
            return None;
        }
        let changed = || self.changed_at.iter().enumerate().filter(|(_, changed_at)| **changed_at > version);
        if changed().count() * WHOLE_FROM_SHARE > self.changed_at.len() {
            return None;
        }
        let row = |table: &[u16], partition: usize| {
            let row = &table[partition * self.copies..(partition + 1) * self.copies];
            row.iter().copied().map(u32::from).collect::<Vec<u32>>()
        };
        let change = |(partition, _): (usize, &u32)| {
            [vec![partition as u32], row(&self.owners, partition), row(&self.wanted, partition)].concat()
        };
        Some(changed().map(change).collect())
    }
}

impl OwnerChanges {
    /// Counts a partition whose owners changed.
    fn count(&mut self, nodes: &[NodeId], old: &[u16], new: &[u16], desired: &[u16]) {
        let is_takeover = has_same_nodes(old, new) && old[0] != new[0] && new[0] != desired[0];
        let joiner = new.iter().find(|owner| !old.contains(owner));
        // If no node got a copy, the partition only has another primary.
        let gained = if is_takeover { new[0] } else { joiner.copied().unwrap_or(new[0]) };
        let Some(id) = nodes.get(usize::from(gained)) else { return };
        let counts = if is_takeover { &mut self.takeovers } else { &mut self.moves };
        *counts.entry(id.clone()).or_default() += 1;
    }
}

/// Whether two rows name the same nodes, in any order.
fn has_same_nodes(a: &[u16], b: &[u16]) -> bool {
    let is_subset = |a: &[u16], b: &[u16]| a.iter().all(|node| b.contains(node));
    is_subset(a, b) && is_subset(b, a)
}

/// Fills a row with these numbers, and the rest of the row with [`NONE`].
fn fill(row: &mut [u16], numbers: impl Iterator<Item = u16>) {
    row.iter_mut().zip(numbers.chain(std::iter::repeat(NONE))).for_each(|(slot, number)| *slot = number);
}

fn encode(table: &[u16]) -> String {
    let bytes: Vec<u8> = table.iter().flat_map(|number| number.to_le_bytes()).collect();
    STANDARD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use ringway_topology::{
        Algorithm, ClusterSettings, Epoch, Health, Membership, NodeEntry, Ownership, Partition,
        PartitionCount, Phase, PlacementParams, StoreId, Weight,
    };

    use super::*;

    const PARTITIONS: u32 = 64;

    fn entry(n: u32) -> NodeEntry {
        NodeEntry {
            id: format!("n{n}").parse().unwrap(),
            zone: "a".parse().unwrap(),
            weight: Weight::ONE,
            store: StoreId(u128::from(n)),
            data: ([127, 0, 0, 1], 1_000 + n as u16).into(),
            peer: None,
            phase: Phase::Active,
            health: Health::Alive,
            multiplexes: false,
        }
    }

    fn placement(nodes: &[u32]) -> Arc<Placement> {
        let nodes: Vec<NodeEntry> = nodes.iter().copied().map(entry).collect();
        let weighted = nodes.iter().map(|node| (node, node.weight));
        let membership = Membership::of_entries(Algorithm::Balanced, &Default::default(), weighted);
        let params = PlacementParams {
            partitions: PartitionCount::new(PARTITIONS).unwrap(),
            replicas: 2,
            epsilon_ppm: 50_000,
            algorithm: Algorithm::Balanced,
        };
        Arc::new(Placement::whole(params, &membership))
    }

    fn map(nodes: &[u32], placement: &Placement) -> Map {
        let settings = ClusterSettings {
            name: "shop".parse().unwrap(),
            partitions: PartitionCount::new(PARTITIONS).unwrap(),
            replicas: 2,
            hash_seed: 0,
            epsilon_ppm: 50_000,
            algorithm: Algorithm::Balanced,
            ownership: Ownership::Claimed,
        };
        Map::derived(Arc::new(settings), nodes.iter().copied().map(entry).collect(), placement)
    }

    fn numbers(text: Option<&String>) -> Vec<u16> {
        let bytes = STANDARD.decode(text.unwrap()).unwrap();
        bytes.chunks(2).map(|pair| u16::from_le_bytes([pair[0], pair[1]])).collect()
    }

    /// The number of partitions that do not have their desired owners.
    fn to_move(table: &OwnersTable) -> usize {
        let rows = table.owners.chunks(table.copies).zip(table.wanted.chunks(table.copies));
        rows.filter(|(owners, wanted)| owners != wanted).count()
    }

    #[test]
    fn client_that_knows_the_owner_table_gets_only_the_changes() {
        let placed = placement(&[1, 2, 3]);
        let first = map(&[1, 2, 3], &placed);
        let mut table = OwnersTable::new(7);
        assert_eq!(
            table.update(&first, Some(&placed)),
            OwnerChanges::default(),
            "the first map moves nothing"
        );
        let whole = table.view(None);
        assert_eq!((whole.copies, whole.nodes.as_ref().unwrap().len(), &whole.changes), (2, 3, &None));
        let owners = numbers(whole.owners.as_ref());
        assert_eq!(owners.len(), 2 * PARTITIONS as usize);
        assert_eq!(owners, numbers(whole.wanted.as_ref()));
        assert_eq!(table.view(Some(&whole.digest)).changes, Some(Vec::new()));

        // The other owner of partition 5 becomes its primary.
        let mut row = first.owners(Partition(5)).as_slice().to_vec();
        row.swap(0, 1);
        let taken_over = first.with_claim(Partition(5), Epoch(2), &row);
        let changes = table.update(&taken_over, Some(&placed));
        let successor = taken_over.node(row[0]).unwrap().id.clone();
        assert_eq!((changes.takeovers, changes.arrived), ([(successor, 1)].into(), 0));
        assert_eq!(to_move(&table), 1);
        let change = &table.view(Some(&whole.digest)).changes.unwrap()[0];
        let [a, b] = [u32::from(row[0].0), u32::from(row[1].0)];
        assert_eq!(*change, [5, a, b, b, a], "the desired owners have not changed");

        let returned = table.update(&first, Some(&placed));
        assert_eq!((returned.moves.values().sum::<u64>(), returned.arrived, to_move(&table)), (1, 1, 0));
        for unknown in ["7-900", "8-1", "x", ""] {
            assert!(table.view(Some(unknown)).nodes.is_some(), "{unknown}");
        }
    }

    #[test]
    fn new_node_without_partitions_changes_only_node_numbers_in_the_owner_table() {
        let placed = placement(&[2, 3]);
        let mut table = OwnersTable::new(7);
        table.update(&map(&[2, 3], &placed), Some(&placed));
        let before = table.view(None);
        let joined = map(&[1, 2, 3], &placed);
        assert_eq!(table.update(&joined, Some(&placed)), OwnerChanges::default());
        let after = table.view(Some(&before.digest));
        assert_eq!(after.nodes.as_deref().unwrap(), ["n1", "n2", "n3"], "the whole table");
        let shifted: Vec<u16> = numbers(before.owners.as_ref()).iter().map(|number| number + 1).collect();
        assert_eq!(numbers(after.owners.as_ref()), shifted);

        let wanted = placement(&[1, 2, 3]);
        table.update(&joined, Some(&wanted));
        assert!(to_move(&table) > 0);
        let moved = table.update(&map(&[1, 2, 3], &wanted), Some(&wanted));
        assert_eq!((moved.arrived > 0, to_move(&table), moved.takeovers.len()), (true, 0, 0));
        assert!(moved.moves.contains_key(&"n1".parse::<NodeId>().unwrap()), "{moved:?}");
    }
}
