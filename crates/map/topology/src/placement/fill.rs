//! Assigns copies and primaries to nodes within their caps, in ascending order of partition.
//!
//! There are three passes: the copies that every zone must take, the other copies, and one primary among the
//! copies of each partition. Each pass takes the best-ranked node with capacity. This greedy choice can run
//! into a dead end, where all nodes with capacity already hold the partition or are in a zone that has reached its
//! quota. Copies are then exchanged along a shortest chain of nodes that ends at one with capacity.
//!
//! *Source*: bounded loads, Mirrokni, Thorup and Zadimoghaddam 2018, section 2; the chains are augmenting paths of
//! bipartite matching (Hopcroft and Karp 1973).

use super::shares::Shares;
use super::shortlist::{Candidate, Shortlists, ZONE_GROUPS_MAX};
use crate::REPLICAS_MAX;

/// The assigned copies and primaries. Each row is in rank order: by cost, and at equal cost by node number.
pub(super) struct Assignment {
    /// Copies per partition.
    pub(super) copies: usize,
    /// `copies` entries per partition.
    pub(super) rows: Vec<Candidate>,
    /// For each partition, the position of its primary in the row.
    pub(super) primaries: Vec<u8>,
    /// Number of caps that were exceeded.
    pub(super) overflows: u32,
}

/// Assigns every copy and every primary.
pub(super) fn fill(partitions: usize, shares: &Shares, lists: &mut Shortlists) -> Assignment {
    let mut copies = Copies::new(partitions, shares);
    let low: usize = shares.quotas.iter().map(|quota| quota.low).sum();
    if low > 0 {
        let low_of_zone: Vec<usize> = shares.quotas.iter().map(|quota| quota.low).collect();
        copies.assign(lists, low, &low_of_zone);
    }
    if low < shares.copies {
        let high_of_zone: Vec<usize> = shares.quotas.iter().map(|quota| quota.high).collect();
        copies.assign(lists, shares.copies, &high_of_zone);
    }
    let (primaries, overflows) = Primaries::new(&copies).assign();
    Assignment {
        copies: shares.copies,
        primaries,
        overflows: overflows + copies.overflows,
        rows: copies.rows,
    }
}

/// The copies assigned so far.
struct Copies<'a> {
    shares: &'a Shares,
    partitions: usize,
    /// `shares.copies` entries per partition, of which the first `lens` are assigned.
    rows: Vec<Candidate>,
    lens: Vec<u8>,
    loads: Vec<u32>,
    overflows: u32,
}

impl<'a> Copies<'a> {
    fn new(partitions: usize, shares: &'a Shares) -> Self {
        Self {
            shares,
            partitions,
            rows: vec![Candidate { cost: 0, node: 0 }; partitions * shares.copies],
            lens: vec![0; partitions],
            loads: vec![0; shares.zone_of.len()],
            overflows: 0,
        }
    }

    /// Gives every partition `target` copies, at most `limit[zone]` of them in a zone.
    fn assign(&mut self, lists: &mut Shortlists, target: usize, limit: &[usize]) {
        for partition in 0..self.partitions {
            self.take_best(partition, lists, target, limit);
            while self.row(partition).len() < target {
                self.take_by_exchange(partition, lists, limit);
            }
        }
    }

    /// Takes nodes in rank order if they have capacity and their zone is below its limit.
    #[inline]
    fn take_best(&mut self, partition: usize, lists: &mut Shortlists, target: usize, limit: &[usize]) {
        let group_count = lists.group_count();
        let mut heads = [None; ZONE_GROUPS_MAX];
        let mut ranks = [0_usize; ZONE_GROUPS_MAX];
        for (group, head) in heads.iter_mut().enumerate().take(group_count) {
            *head = lists.candidate(partition, group, 0);
        }
        while self.row(partition).len() < target {
            let best = heads[..group_count]
                .iter()
                .enumerate()
                .filter_map(|(group, head)| head.map(|head| (head, group)))
                .min();
            let Some((candidate, group)) = best else { return };
            let zone = usize::from(self.zone(candidate.node));
            let is_zone_open = self.count_in_zone(partition, zone as u16) < limit[zone];
            if is_zone_open && self.has_capacity(candidate.node) && !self.holds(partition, candidate.node) {
                self.add(partition, candidate);
            }
            // A group that is one zone has no candidates left once the zone is at its limit.
            heads[group] = if !is_zone_open && lists.has_group_per_zone() {
                None
            } else {
                ranks[group] += 1;
                lists.candidate(partition, group, ranks[group])
            };
        }
    }

    /// Takes one more copy by a chain of exchanges. If there is no chain, gives the copy to the least loaded node,
    /// which then exceeds its cap.
    ///
    /// The search is breadth first. The search starts with the nodes that the partition may take, best-ranked first. A
    /// node at its cap may hand over a partition `q` that it holds to any node that the rules allow for `q`. The
    /// search tries the values of `q` in descending order, cyclically, starting below `partition`. For each `q`, it
    /// tries the receiving nodes in ascending order.
    #[cold]
    fn take_by_exchange(&mut self, partition: usize, lists: &mut Shortlists, limit: &[usize]) {
        let starts = self.acceptable(partition, lists, limit);
        let nodes = self.loads.len();
        let mut came_from: Vec<Option<(u16, usize)>> = vec![None; nodes];
        let mut visited = vec![false; nodes];
        let mut queue: Vec<u16> = starts.iter().map(|start| start.node).collect();
        for &node in &queue {
            visited[usize::from(node)] = true;
        }
        let mut next = 0;
        while let Some(&giver) = queue.get(next) {
            next += 1;
            for step in 1..self.partitions {
                let other = (partition + self.partitions - step) % self.partitions;
                if !self.holds(other, giver) || on_chain(&came_from, giver, other) {
                    continue;
                }
                for taker in 0..nodes as u16 {
                    if visited[usize::from(taker)] || !self.may_swap(other, giver, taker, limit) {
                        continue;
                    }
                    visited[usize::from(taker)] = true;
                    came_from[usize::from(taker)] = Some((giver, other));
                    if self.has_capacity(taker) {
                        let start = self.exchange_along(&came_from, taker, lists);
                        return self.add_node(partition, start, &starts);
                    }
                    queue.push(taker);
                }
            }
        }
        self.overflows += 1;
        let least_loaded = starts.iter().min_by(|a, b| self.fullness_order(a.node, b.node));
        debug_assert!(least_loaded.is_some(), "quotas leave a node for every copy");
        match least_loaded {
            Some(&candidate) => self.add(partition, candidate),
            // Unreachable, because the quotas are chosen so that this cannot happen. A row that stays short would cause
            // an endless loop.
            None => self.lens[partition] = self.shares.copies as u8,
        }
    }

    /// The nodes that a partition may take, best-ranked first, with or without capacity.
    fn acceptable(&self, partition: usize, lists: &mut Shortlists, limit: &[usize]) -> Vec<Candidate> {
        let mut found = Vec::new();
        for group in 0..lists.group_count() {
            for rank in 0.. {
                let Some(candidate) = lists.candidate(partition, group, rank) else { break };
                let zone = self.zone(candidate.node);
                if self.count_in_zone(partition, zone) < limit[usize::from(zone)]
                    && !self.holds(partition, candidate.node)
                {
                    found.push(candidate);
                }
            }
        }
        found.sort_unstable();
        found
    }

    /// Whether `partition` may hold `taker` in place of `giver`, by the rules for distinct nodes and zones.
    fn may_swap(&self, partition: usize, giver: u16, taker: u16, limit: &[usize]) -> bool {
        let (from, to) = (self.zone(giver), self.zone(taker));
        let zones_allow = from == to
            || (self.count_in_zone(partition, from) > self.shares.quotas[usize::from(from)].low
                && self.count_in_zone(partition, to) < limit[usize::from(to)]);
        zones_allow && !self.holds(partition, taker)
    }

    /// Exchanges copies along the chain that ends at `last`. Returns the first node of the chain, which then
    /// has capacity.
    fn exchange_along(
        &mut self,
        came_from: &[Option<(u16, usize)>],
        last: u16,
        lists: &mut Shortlists,
    ) -> u16 {
        let mut taker = last;
        while let Some((giver, partition)) = came_from[usize::from(taker)] {
            let row = self.row(partition).iter().position(|copy| copy.node == giver);
            if let Some(index) = row {
                self.remove(partition, index);
                let cost = lists.cost(partition, taker);
                self.add(partition, Candidate { cost, node: taker });
            }
            taker = giver;
        }
        taker
    }

    fn add_node(&mut self, partition: usize, node: u16, candidates: &[Candidate]) {
        if let Some(&candidate) = candidates.iter().find(|candidate| candidate.node == node) {
            self.add(partition, candidate);
        }
    }

    /// Orders nodes by load / cap, then by number.
    fn fullness_order(&self, a: u16, b: u16) -> std::cmp::Ordering {
        fullness_order(&self.loads, &self.shares.copies_cap, a, b)
    }

    #[inline]
    fn row(&self, partition: usize) -> &[Candidate] {
        let start = partition * self.shares.copies;
        &self.rows[start..start + usize::from(self.lens[partition])]
    }

    #[inline]
    fn holds(&self, partition: usize, node: u16) -> bool {
        self.row(partition).iter().any(|copy| copy.node == node)
    }

    #[inline]
    fn zone(&self, node: u16) -> u16 {
        self.shares.zone_of[usize::from(node)]
    }

    #[inline]
    fn count_in_zone(&self, partition: usize, zone: u16) -> usize {
        self.row(partition).iter().filter(|copy| self.zone(copy.node) == zone).count()
    }

    #[inline]
    fn has_capacity(&self, node: u16) -> bool {
        self.loads[usize::from(node)] < self.shares.copies_cap[usize::from(node)]
    }

    #[inline]
    fn add(&mut self, partition: usize, candidate: Candidate) {
        let start = partition * self.shares.copies;
        let mut index = start + usize::from(self.lens[partition]);
        while index > start && candidate < self.rows[index - 1] {
            self.rows[index] = self.rows[index - 1];
            index -= 1;
        }
        self.rows[index] = candidate;
        self.lens[partition] += 1;
        self.loads[usize::from(candidate.node)] += 1;
    }

    fn remove(&mut self, partition: usize, index: usize) {
        let start = partition * self.shares.copies;
        let end = start + usize::from(self.lens[partition]);
        self.loads[usize::from(self.rows[start + index].node)] -= 1;
        self.rows.copy_within(start + index + 1..end, start + index);
        self.lens[partition] -= 1;
    }
}

/// The choice of one primary per partition among its copies.
struct Primaries<'a> {
    copies: usize,
    rows: &'a [Candidate],
    caps: &'a [u32],
    loads: Vec<u32>,
    /// For each partition, the position of its primary in the row.
    chosen: Vec<u8>,
    overflows: u32,
}

impl<'a> Primaries<'a> {
    fn new(copies: &'a Copies<'_>) -> Self {
        Self {
            copies: copies.shares.copies,
            rows: &copies.rows,
            caps: &copies.shares.primaries_cap,
            loads: vec![0; copies.loads.len()],
            chosen: Vec::with_capacity(copies.partitions),
            overflows: 0,
        }
    }

    fn assign(mut self) -> (Vec<u8>, u32) {
        let partitions = self.rows.len().checked_div(self.copies).unwrap_or(0);
        for partition in 0..partitions {
            let best = self.row(partition).iter().position(|copy| self.has_capacity(copy.node));
            let index = match best {
                Some(index) => index,
                None => self.free_by_exchange(partition),
            };
            let primary = self.row(partition)[index].node;
            self.loads[usize::from(primary)] += 1;
            self.chosen.push(index as u8);
        }
        (self.chosen, self.overflows)
    }

    /// Frees capacity on one of the partition's nodes by a chain of exchanges. Returns the position of that node in the
    /// row.
    ///
    /// The search is breadth first and starts with the nodes of the row, in rank order. A node at its cap may hand over
    /// the role of primary of a partition `q` to another holder of `q`. The search tries the values of `q` in
    /// descending order, starting below `partition`. For each `q`, it tries the other holders in rank order.
    #[cold]
    fn free_by_exchange(&mut self, partition: usize) -> usize {
        let mut came_from: Vec<Option<(u16, usize)>> = vec![None; self.loads.len()];
        let mut visited = vec![false; self.loads.len()];
        let mut queue: Vec<u16> = self.row(partition).iter().map(|copy| copy.node).collect();
        for &node in &queue {
            visited[usize::from(node)] = true;
        }
        let mut next = 0;
        while let Some(&giver) = queue.get(next) {
            next += 1;
            for other in (0..partition).rev() {
                let row = self.row(other);
                if row[usize::from(self.chosen[other])].node != giver || on_chain(&came_from, giver, other) {
                    continue;
                }
                let mut takers = [None; REPLICAS_MAX];
                for (slot, copy) in takers.iter_mut().zip(row) {
                    *slot = Some(copy.node);
                }
                for taker in takers.into_iter().flatten() {
                    if std::mem::replace(&mut visited[usize::from(taker)], true) {
                        continue;
                    }
                    came_from[usize::from(taker)] = Some((giver, other));
                    if self.has_capacity(taker) {
                        let start = self.exchange_along(&came_from, taker);
                        return self.row(partition).iter().position(|copy| copy.node == start).unwrap_or(0);
                    }
                    queue.push(taker);
                }
            }
        }
        self.overflows += 1;
        let positions = 0..self.copies;
        let row = self.row(partition);
        positions
            .min_by(|&a, &b| fullness_order(&self.loads, self.caps, row[a].node, row[b].node))
            .unwrap_or(0)
    }

    /// Exchanges primaries along the chain that ends at `last`. Returns the first node of the chain, which
    /// then has capacity.
    fn exchange_along(&mut self, came_from: &[Option<(u16, usize)>], last: u16) -> u16 {
        let mut taker = last;
        while let Some((giver, partition)) = came_from[usize::from(taker)] {
            let index = self.row(partition).iter().position(|copy| copy.node == taker);
            self.chosen[partition] = index.unwrap_or(0) as u8;
            self.loads[usize::from(giver)] -= 1;
            self.loads[usize::from(taker)] += 1;
            taker = giver;
        }
        taker
    }

    #[inline]
    fn row(&self, partition: usize) -> &'a [Candidate] {
        let start = partition * self.copies;
        &self.rows[start..start + self.copies]
    }

    #[inline]
    fn has_capacity(&self, node: u16) -> bool {
        self.loads[usize::from(node)] < self.caps[usize::from(node)]
    }
}

/// Whether the chain that leads to `node` already moves `partition`. A partition may move once per chain.
fn on_chain(came_from: &[Option<(u16, usize)>], node: u16, partition: usize) -> bool {
    let mut current = node;
    while let Some((giver, moved)) = came_from[usize::from(current)] {
        if moved == partition {
            return true;
        }
        current = giver;
    }
    false
}

fn fullness_order(loads: &[u32], caps: &[u32], a: u16, b: u16) -> std::cmp::Ordering {
    let load_and_cap = |node: u16| (u64::from(loads[usize::from(node)]), u64::from(caps[usize::from(node)]));
    let ((load_a, cap_a), (load_b, cap_b)) = (load_and_cap(a), load_and_cap(b));
    (load_a * cap_b).cmp(&(load_b * cap_a)).then(a.cmp(&b))
}
