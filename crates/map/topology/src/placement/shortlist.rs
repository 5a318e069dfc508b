//! The best few nodes of every partition, stored for the next change of membership.
//!
//! Ranking every node for every partition is the main cost of a placement, but `fill` reads only the first few nodes of
//! each ranking. So only these are stored. A change of one node updates only its own entries, and a list that has too
//! few entries left is ranked again.

use std::ops::Range;

use super::PlacementParams;
use super::score::{inverse, node_hash, ring_point, salt, score, weighted_cost};
use super::shares::Shares;
use super::tokens::{self, TokenRing};
use crate::REPLICAS_MAX;
use crate::ids::{Partition, ZoneName};
use crate::membership::{Membership, PlacementNode};
use crate::settings::Algorithm;

/// Largest number of zones for which each zone has a list of its own. With more zones, all zones share one list.
pub(super) const ZONE_GROUPS_MAX: usize = 8;
/// Number of entries that a zone's list has beyond the zone's quota, because nodes at their cap are skipped.
const SPARE_ENTRIES: usize = 5;
/// Number of entries in the list that all zones share.
const DEPTH_SHARED: usize = 24;
/// Number of entries in the longest list.
const DEPTH_MAX: usize = DEPTH_SHARED;
const _: () = assert!(REPLICAS_MAX + SPARE_ENTRIES <= DEPTH_MAX);

/// A node and its cost for a partition. Ordered by cost, and at equal cost by node number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub(super) cost: u64,
    pub(super) node: u16,
}

/// The best nodes of every partition and zone group, in rank order. A group is one zone, or all zones if there are more
/// than [`ZONE_GROUPS_MAX`].
#[derive(Debug, Clone)]
pub(super) struct Shortlists {
    ranker: Ranker,
    log2_partitions: u32,
    groups: Vec<ZoneGroup>,
    /// Whether each zone is a group of its own.
    has_group_per_zone: bool,
    /// Number of entries for one partition in all groups together.
    width: usize,
    costs: Vec<u64>,
    nodes: Vec<u16>,
    lens: Vec<u8>,
    /// The last full ranking that was computed: partition, group, candidates.
    full_ranking: (usize, usize, Vec<Candidate>),
}

#[derive(Debug, Clone)]
struct ZoneGroup {
    /// The zone; `None` for the group that all zones share.
    zone: Option<ZoneName>,
    /// Largest number of entries in a list, and the offset of the list among the entries of its partition.
    depth: usize,
    offset: usize,
    /// The group's nodes, ascending.
    members: Vec<u16>,
}

impl Shortlists {
    /// Ranks every node for every partition.
    pub(super) fn new(params: &PlacementParams, membership: &Membership, shares: &Shares) -> Self {
        let mut groups = zone_groups(shares);
        let has_group_per_zone = groups.iter().all(|group| group.zone.is_some());
        for (node, &zone) in shares.zone_of.iter().enumerate() {
            groups[if has_group_per_zone { usize::from(zone) } else { 0 }].members.push(node as u16);
        }
        let partitions = params.partitions.get() as usize;
        let width = groups.iter().map(|group| group.depth).sum::<usize>();
        let mut lists = Self {
            ranker: Ranker::new(params.algorithm, membership),
            log2_partitions: params.partitions.log2(),
            has_group_per_zone,
            width,
            costs: vec![0; partitions * width],
            nodes: vec![0; partitions * width],
            lens: vec![0; partitions * groups.len()],
            groups,
            full_ranking: (usize::MAX, 0, Vec::new()),
        };
        for group in 0..lists.groups.len() {
            match &lists.ranker {
                Ranker::Scores { .. } => lists.rank_by_score(group),
                Ranker::Tokens { .. } => lists.rank_by_ring(group),
            }
        }
        lists
    }

    /// Whether the lists fit these zones and quotas.
    pub(super) fn fits(&self, shares: &Shares) -> bool {
        let expected = zone_groups(shares);
        expected.len() == self.groups.len()
            && expected
                .iter()
                .zip(&self.groups)
                .all(|(expected, group)| expected.depth == group.depth && expected.zone == group.zone)
    }

    /// Whether each group holds the nodes of one zone only.
    pub(super) fn has_group_per_zone(&self) -> bool {
        self.has_group_per_zone
    }

    pub(super) fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// The candidate at `rank` in a partition's group; `None` after the last node of the group.
    #[inline]
    pub(super) fn candidate(&mut self, partition: usize, group: usize, rank: usize) -> Option<Candidate> {
        let entry = partition * self.width + self.groups[group].offset + rank;
        if rank < usize::from(self.lens[partition * self.groups.len() + group]) {
            return Some(Candidate { cost: self.costs[entry], node: self.nodes[entry] });
        }
        self.candidate_past_list(partition, group, rank)
    }

    /// The cost of a node for a partition.
    pub(super) fn cost(&self, partition: usize, node: u16) -> u64 {
        self.ranker.cost(partition, self.log2_partitions, node)
    }

    /// Removes a node. The number of every later node decreases by one.
    pub(super) fn remove(&mut self, node: u16) {
        self.full_ranking.0 = usize::MAX;
        self.ranker.remove(node);
        for group in 0..self.groups.len() {
            let members = &mut self.groups[group].members;
            let found = members.binary_search(&node);
            if let Ok(index) = found {
                members.remove(index);
            }
            members.iter_mut().for_each(|member| *member -= u16::from(*member > node));
            if found.is_ok() {
                self.remove_from_group(group, node);
            }
        }
        self.nodes.iter_mut().for_each(|entry| *entry -= u16::from(*entry > node));
    }

    fn remove_from_group(&mut self, group: usize, node: u16) {
        for partition in 0..self.lens.len() / self.groups.len() {
            let (entries, len) = self.entries(partition, group);
            let Some(index) = self.nodes[entries.clone()][..len].iter().position(|&entry| entry == node)
            else {
                continue;
            };
            let from = entries.start + index;
            let end = entries.start + len;
            self.nodes.copy_within(from + 1..end, from);
            self.costs.copy_within(from + 1..end, from);
            // Clear the unused entry, so that it is not mistaken for a node when the nodes are renumbered.
            self.nodes[end - 1] = 0;
            self.lens[partition * self.groups.len() + group] -= 1;
        }
    }

    /// Adds a node with the number `node`. Existing nodes with this or a greater number are renumbered: their number
    /// increases by one.
    pub(super) fn insert(&mut self, node: u16, entry: &PlacementNode, zone: u16) {
        self.full_ranking.0 = usize::MAX;
        self.ranker.insert(node, entry);
        self.nodes.iter_mut().for_each(|entry| *entry += u16::from(*entry >= node));
        let node_group = if self.has_group_per_zone { usize::from(zone) } else { 0 };
        for group in &mut self.groups {
            group.members.iter_mut().for_each(|member| *member += u16::from(*member >= node));
        }
        let members = &mut self.groups[node_group].members;
        let size_before = members.len();
        let index = members.partition_point(|&member| member < node);
        members.insert(index, node);

        for partition in 0..self.lens.len() / self.groups.len() {
            let candidate = Candidate { cost: self.ranker.cost(partition, self.log2_partitions, node), node };
            let (entries, len) = self.entries(partition, node_group);
            let last = len.checked_sub(1).map(|last| self.entry(entries.start + last));
            // An incomplete list does not tell which nodes follow its last entry.
            if len == size_before || last.is_some_and(|last| candidate < last) {
                self.insert_ranked(partition, node_group, candidate);
            }
        }
    }

    #[inline]
    fn entries(&self, partition: usize, group: usize) -> (Range<usize>, usize) {
        let ZoneGroup { depth, offset, .. } = self.groups[group];
        let start = partition * self.width + offset;
        (start..start + depth, usize::from(self.lens[partition * self.groups.len() + group]))
    }

    #[inline]
    fn entry(&self, index: usize) -> Candidate {
        Candidate { cost: self.costs[index], node: self.nodes[index] }
    }

    /// Inserts a candidate by rank. A full list drops its last entry.
    #[inline]
    fn insert_ranked(&mut self, partition: usize, group: usize, candidate: Candidate) {
        let (entries, len) = self.entries(partition, group);
        let is_full = len == entries.len();
        if is_full && candidate > self.entry(entries.end - 1) {
            return;
        }
        let mut index = entries.start + if is_full { len - 1 } else { len };
        while index > entries.start && candidate < self.entry(index - 1) {
            self.costs[index] = self.costs[index - 1];
            self.nodes[index] = self.nodes[index - 1];
            index -= 1;
        }
        self.costs[index] = candidate.cost;
        self.nodes[index] = candidate.node;
        self.lens[partition * self.groups.len() + group] += u8::from(!is_full);
    }

    #[cold]
    fn candidate_past_list(&mut self, partition: usize, group: usize, rank: usize) -> Option<Candidate> {
        let members = &self.groups[group].members;
        if rank >= members.len() {
            return None;
        }
        if (self.full_ranking.0, self.full_ranking.1) != (partition, group) {
            let ranking = &mut self.full_ranking.2;
            ranking.clear();
            ranking.extend(members.iter().map(|&node| Candidate {
                cost: self.ranker.cost(partition, self.log2_partitions, node),
                node,
            }));
            ranking.sort_unstable();
            (self.full_ranking.0, self.full_ranking.1) = (partition, group);
            let (entries, _) = self.entries(partition, group);
            let len = entries.len().min(self.full_ranking.2.len());
            for (index, candidate) in entries.zip(&self.full_ranking.2) {
                self.costs[index] = candidate.cost;
                self.nodes[index] = candidate.node;
            }
            self.lens[partition * self.groups.len() + group] = len as u8;
        }
        self.full_ranking.2.get(rank).copied()
    }

    fn rank_by_score(&mut self, group: usize) {
        let Ranker::Scores { hashes, inverses } = &self.ranker else { return };
        // Sort the nodes into classes of equal weight. Within a class, a higher score never costs more.
        let mut members: Vec<(u64, u16, u64)> = self.groups[group]
            .members
            .iter()
            .map(|&node| (inverses[usize::from(node)], node, hashes[usize::from(node)]))
            .collect();
        members.sort_unstable();
        let classes: Vec<(u64, Vec<(u64, u16)>)> = members
            .chunk_by(|a, b| a.0 == b.0)
            .map(|class| (class[0].0, class.iter().map(|&(_, node, hash)| (hash, node)).collect()))
            .collect();
        let depth = self.groups[group].depth;
        let mut best = [(0, 0); DEPTH_MAX + 1];
        for partition in 0..self.lens.len() / self.groups.len() {
            let salt = salt(partition as u64);
            let mut is_tied = false;
            for (inverse, class) in &classes {
                // Find one candidate more than the list holds, to detect a tie for the last place.
                let found = best_scores(class, salt, &mut best[..=depth]);
                for &(score, node) in &best[..found.min(depth)] {
                    self.insert_ranked(
                        partition,
                        group,
                        Candidate { cost: weighted_cost(score, *inverse), node },
                    );
                }
                is_tied |= found > depth
                    && weighted_cost(best[depth - 1].0, *inverse) == weighted_cost(best[depth].0, *inverse);
            }
            if is_tied {
                // In a tie, the node with the smaller number wins, but the scores ignore that number. So leave the list
                // empty: an empty list is ranked by cost when it is read.
                self.lens[partition * self.groups.len() + group] = 0;
            }
        }
    }

    fn rank_by_ring(&mut self, group: usize) {
        let Ranker::Tokens { tokens, .. } = &self.ranker else { return };
        let members = &self.groups[group].members;
        let ring = TokenRing::of(members.iter().map(|&node| (node, tokens[usize::from(node)].as_slice())));
        let count = self.groups[group].depth.min(members.len());
        let mut walker = ring.walker(tokens.len());
        for partition in 0..self.lens.len() / self.groups.len() {
            let point = ring_point(Partition(partition as u32), self.log2_partitions);
            for (node, token) in walker.distinct(point).take(count) {
                self.insert_ranked(
                    partition,
                    group,
                    Candidate { cost: token.wrapping_sub(point), node: node.0 },
                );
            }
        }
    }
}

/// Fills `best` with the highest scores of a class and their nodes, in descending order. Returns the number of scores
/// found.
#[inline]
fn best_scores(class: &[(u64, u16)], salt: u64, best: &mut [(u64, u16)]) -> usize {
    let last = best.len() - 1;
    let mut found = 0;
    let mut lowest = 0;
    for &(hash, node) in class {
        let score = score(hash, salt);
        if found > last && score <= lowest {
            continue;
        }
        let mut index = found.min(last);
        while index > 0 && best[index - 1].0 < score {
            best[index] = best[index - 1];
            index -= 1;
        }
        best[index] = (score, node);
        found = (found + 1).min(best.len());
        lowest = best[last].0;
    }
    found
}

/// The groups for a set of zones, still without member nodes.
fn zone_groups(shares: &Shares) -> Vec<ZoneGroup> {
    let mut groups: Vec<ZoneGroup> = if shares.zones.len() <= ZONE_GROUPS_MAX {
        let zones = shares.zones.iter().zip(&shares.quotas);
        zones.map(|(zone, quota)| ZoneGroup::new(Some(zone.clone()), quota.high + SPARE_ENTRIES)).collect()
    } else {
        vec![ZoneGroup::new(None, DEPTH_SHARED)]
    };
    let mut offset = 0;
    for group in &mut groups {
        group.offset = offset;
        offset += group.depth;
    }
    groups
}

impl ZoneGroup {
    fn new(zone: Option<ZoneName>, depth: usize) -> Self {
        Self { zone, depth, offset: 0, members: Vec::new() }
    }
}

/// Computes the cost of a node for a partition.
#[derive(Debug, Clone)]
enum Ranker {
    /// `balanced`: for each node its hash and the inverse of its weight.
    Scores { hashes: Vec<u64>, inverses: Vec<u64> },
    /// `tokens`: for each node its tokens in ascending order.
    Tokens { per_weight: u16, tokens: Vec<Vec<u64>> },
}

impl Ranker {
    fn new(algorithm: Algorithm, membership: &Membership) -> Self {
        let mut ranker = match algorithm {
            // The ring of another proxy needs no ranking, and no lists are built for it.
            Algorithm::Balanced | Algorithm::Ring(_) => {
                Self::Scores { hashes: Vec::new(), inverses: Vec::new() }
            }
            Algorithm::Tokens(per_weight) => Self::Tokens { per_weight, tokens: Vec::new() },
        };
        for (index, node) in membership.nodes().iter().enumerate() {
            ranker.insert(index as u16, node);
        }
        ranker
    }

    fn insert(&mut self, index: u16, node: &PlacementNode) {
        let index = usize::from(index);
        match self {
            Self::Scores { hashes, inverses } => {
                hashes.insert(index, node_hash(&node.id));
                inverses.insert(index, inverse(node.weight));
            }
            Self::Tokens { per_weight, tokens } => tokens.insert(index, tokens::tokens_of(node, *per_weight)),
        }
    }

    fn remove(&mut self, index: u16) {
        let index = usize::from(index);
        match self {
            Self::Scores { hashes, inverses } => {
                hashes.remove(index);
                inverses.remove(index);
            }
            Self::Tokens { tokens, .. } => {
                tokens.remove(index);
            }
        }
    }

    #[inline]
    fn cost(&self, partition: usize, log2_partitions: u32, node: u16) -> u64 {
        let node = usize::from(node);
        match self {
            Self::Scores { hashes, inverses } => {
                weighted_cost(score(hashes[node], salt(partition as u64)), inverses[node])
            }
            Self::Tokens { tokens, .. } => {
                tokens::distance(&tokens[node], ring_point(Partition(partition as u32), log2_partitions))
            }
        }
    }
}
