//! The classic ring: every node has tokens, and a point belongs to the node of the next token clockwise.

use super::score::{node_hash, salt, score};
use crate::ids::NodeIndex;
use crate::membership::{Membership, PlacementNode};

/// The tokens of a node, ascending: token j is the score of (j, node).
pub(super) fn tokens_of(node: &PlacementNode, per_weight: u16) -> Vec<u64> {
    let hash = node_hash(&node.id);
    let count = u64::from(per_weight.max(1)) * u64::from(node.weight.get());
    let mut tokens: Vec<u64> = (0..count).map(|ordinal| score(hash, salt(ordinal))).collect();
    tokens.sort_unstable();
    tokens
}

/// The clockwise distance from `point` to the nearest token of a node.
pub(super) fn distance(tokens: &[u64], point: u64) -> u64 {
    let index = tokens.partition_point(|&token| token < point);
    tokens.get(index).or(tokens.first()).map_or(u64::MAX, |token| token.wrapping_sub(point))
}

/// All tokens with their nodes, in ring order.
///
/// Without zones, caps and replicas this is the consistent hashing of Karger et al. 1997; the `tokens` placement adds
/// these three. The type is public for comparisons with other rings.
#[derive(Debug, Clone)]
pub struct TokenRing {
    /// Ascending by token, then by node.
    tokens: Vec<(u64, NodeIndex)>,
    nodes: usize,
}

impl TokenRing {
    /// Builds the ring of a membership with `per_weight` tokens per unit of weight, at least one.
    #[must_use]
    pub fn new(membership: &Membership, per_weight: u16) -> Self {
        let tokens: Vec<Vec<u64>> =
            membership.nodes().iter().map(|node| tokens_of(node, per_weight)).collect();
        Self::of(tokens.iter().enumerate().map(|(node, tokens)| (node as u16, tokens.as_slice())))
    }

    pub(super) fn of<'a>(nodes: impl Iterator<Item = (u16, &'a [u64])>) -> Self {
        let mut ring = Self { tokens: Vec::new(), nodes: 0 };
        for (node, tokens) in nodes {
            ring.tokens.extend(tokens.iter().map(|&token| (token, NodeIndex(node))));
            ring.nodes += 1;
        }
        ring.tokens.sort_unstable();
        ring
    }

    /// The tokens clockwise from `point`, once around the ring, with their nodes.
    pub fn walk(&self, point: u64) -> impl Iterator<Item = (NodeIndex, u64)> {
        let (before, from) = self.tokens.split_at(self.tokens.partition_point(|&(token, _)| token < point));
        from.iter().chain(before).map(|&(token, node)| (node, token))
    }

    /// The number of tokens on the ring.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Whether the ring has no token, and so no node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// A walker that returns every node once. `nodes` is greater than every node's number.
    pub(super) fn walker(&self, nodes: usize) -> Walker<'_> {
        Walker { ring: self, last_walks: vec![0; nodes], walk: 0 }
    }
}

/// Walks the ring and skips the later tokens of a node. The state needs no reset between two walks.
pub(super) struct Walker<'a> {
    ring: &'a TokenRing,
    /// For each node, the last walk that reached it.
    last_walks: Vec<u32>,
    walk: u32,
}

impl Walker<'_> {
    pub(super) fn distinct(&mut self, point: u64) -> impl Iterator<Item = (NodeIndex, u64)> {
        self.walk += 1;
        let Self { ring, last_walks, walk } = self;
        ring.walk(point).filter(move |(node, _)| {
            let last = std::mem::replace(&mut last_walks[usize::from(node.0)], *walk);
            last != *walk
        })
    }
}
