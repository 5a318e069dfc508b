//! Consistent hash rings of other proxies. If a service moves from such a proxy to ringway, each of its keys stays on
//! the same server.
//!
//! The points of a server, and the choice of a point for a key, follow the proxy ([`points`] has the formulas
//! and their sources). The other owners are the next distinct servers along the ring. Zones and caps have no
//! effect.
//!
//! A partition is an equal arc of the ring and goes to one server. If a border between two servers crosses the arc, the
//! server at the middle of the arc takes all of it. On average, a quarter of the keys on such an arc then have another
//! owner than the one that the proxy chose: 0.01, 0.03 and 0.2 % of all keys with 3, 10 and 50 servers and Q = 2^20.

mod names;
mod points;

use crate::ids::NodeIndex;
use crate::membership::Membership;
use crate::settings::{PartitionCount, ProxyRing};

pub use names::{RING_NAME_BYTES_MAX, RingNameError};

/// Largest number of points of a ring. If the proxy would place more, the number of points of every server is reduced
/// in proportion. The limit is four times the largest number of partitions, so this reduction hardly ever changes the
/// owner of a partition.
pub const RING_POINTS_MAX: usize = 1 << 22;

/// All points of the servers in a membership, as the proxy places them.
#[derive(Debug, Clone)]
pub struct ServerRing {
    kind: ProxyRing,
    /// Sorted by position, then by node.
    points: Vec<(u64, NodeIndex)>,
    nodes: usize,
}

impl ServerRing {
    /// The ring of a membership.
    ///
    /// *Cost*: one hash per point. [`ProxyRing::Nginx`] has most points: 160 per server and unit of weight.
    #[must_use]
    pub fn new(kind: ProxyRing, membership: &Membership) -> Self {
        let mut points = points::of(kind, membership);
        points.sort_unstable();
        Self { kind, points, nodes: membership.nodes().len() }
    }

    /// The server that the proxy itself chooses for a key hash, as a position in the membership.
    #[must_use]
    pub fn choose(&self, hash: u64) -> Option<NodeIndex> {
        let next = self.points.partition_point(|&(position, _)| position < hash);
        self.points.get(self.point_index(next, hash)).map(|&(_, node)| node)
    }

    /// The index of the point that serves `hash`. `next` is the first point at or after `hash`.
    fn point_index(&self, next: usize, hash: u64) -> usize {
        let count = self.points.len().max(1);
        let next = next % count;
        let previous = (next + count - 1) % count;
        let is_nearer = || {
            let [before, after] =
                [previous, next].map(|index| self.points.get(index).map_or(0, |point| point.0));
            hash.wrapping_sub(before) <= after.wrapping_sub(hash)
        };
        if self.kind == ProxyRing::HaProxy && is_nearer() { previous } else { next }
    }

    /// `copies` distinct owners for every partition. There must be at least `copies` nodes.
    ///
    /// *Cost*: two steps per point and one per partition, each times `copies`.
    pub(super) fn owners(&self, partitions: PartitionCount, copies: usize) -> Vec<NodeIndex> {
        let rows = self.rows(copies);
        let mut owners = Vec::with_capacity(partitions.get() as usize * copies);
        let mut next = 0;
        for partition in 0..partitions.get() {
            let middle = partitions.middle_of(partition);
            while self.points.get(next).is_some_and(|&(position, _)| position < middle) {
                next += 1;
            }
            let row_start = self.point_index(next, middle) * copies;
            owners.extend_from_slice(rows.get(row_start..row_start + copies).unwrap_or_default());
        }
        owners
    }

    /// For every point, the first `copies` distinct servers along the ring, starting at that point.
    ///
    /// The row of a point is the server of that point, followed by the row of the next point without that server. So
    /// one backward walk along the ring derives each row from the row computed before. A first round along the ring
    /// finds the row to start with.
    fn rows(&self, copies: usize) -> Vec<NodeIndex> {
        let mut rows = vec![NodeIndex(0); self.points.len() * copies];
        if copies == 0 {
            return rows;
        }
        // A server whose weight gives it no point comes after all others.
        let mut has_point = vec![false; self.nodes];
        for (_, node) in &self.points {
            has_point[usize::from(node.0)] = true;
        }
        let nodes_without_points = (0..self.nodes).filter(|&node| !has_point[node]);
        let mut row: Vec<NodeIndex> =
            nodes_without_points.take(copies).map(|node| NodeIndex(node as u16)).collect();
        for is_last_round in [false, true] {
            for (index, &(_, node)) in self.points.iter().enumerate().rev() {
                let found = row.iter().position(|&other| other == node);
                let end = found.unwrap_or_else(|| {
                    if row.len() < copies {
                        row.push(node);
                    }
                    row.len() - 1
                });
                row[..=end].rotate_right(1);
                row[0] = node;
                if is_last_round {
                    rows[index * copies..][..copies].copy_from_slice(&row);
                }
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests;
