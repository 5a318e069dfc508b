//! Which keys change their server between two layouts, and where each one is during the move.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use ringway_resp::keys::KeyRules;

use super::state::{Kind, Move, Progress, Stage};
use crate::layout::Layout;
use crate::placement::Placement;

/// Two servers, as their positions among the servers of both layouts.
pub(crate) type Pair = [u16; 2];

/// The servers of all keys in two layouts. A partition is always one of the second layout.
#[derive(Debug)]
pub(crate) struct Plan {
    kind: Kind,
    pub(crate) placements: [Arc<Placement>; 2],
    /// The servers of both layouts, in order.
    names: Vec<String>,
    /// The position in `names` of each layout's servers.
    positions: [Vec<u16>; 2],
    /// All keys of a partition have the same pair.
    pub(crate) is_by_partition: bool,
    pairs: BTreeSet<Pair>,
}

impl Plan {
    pub(crate) fn new(kind: Kind, placements: [Arc<Placement>; 2]) -> Self {
        let [former, next] = placements.each_ref().map(|placement| &placement.layout);
        let names: BTreeSet<&String> = former.servers.keys().chain(next.servers.keys()).collect();
        let names: Vec<String> = names.into_iter().cloned().collect();
        let positions =
            [former, next].map(|layout| layout.servers.keys().map(|name| position(&names, name)).collect());
        let is_by_partition = kind != Kind::MovingIn && former.has_rules_of(next);
        let mut plan = Self { kind, placements, names, positions, is_by_partition, pairs: BTreeSet::new() };
        let ([sources, targets], is_move) = (&plan.positions, |[from, to]: &Pair| from != to);
        let all = sources.iter().flat_map(|from| targets.iter().map(|to| [*from, *to]));
        plan.pairs = match kind {
            Kind::Sweep => all.filter(|pair| !is_move(pair)).collect(),
            _ if is_by_partition => {
                plan.all_partitions().map(|it| plan.owners([it; 2])).filter(is_move).collect()
            }
            _ => all.filter(is_move).collect(),
        };
        plan
    }

    pub(crate) fn is_for(&self, kind: Kind, layouts: [&Layout; 2]) -> bool {
        self.kind == kind && self.placements.each_ref().map(|placement| &placement.layout) == layouts
    }

    /// Whether one server takes the place of the only one. Its clients may use any keys together, so all switch at once.
    pub(crate) fn replaces_only_server(&self) -> bool {
        self.kind == Kind::Layouts && self.positions.iter().all(|servers| servers.len() == 1)
    }

    /// Whether the target joins the pool, and has got no keys so far.
    pub(super) fn is_target_new(&self, state: &Move) -> bool {
        let pair = self.pair_of(state);
        !state.is_reversed
            && state.boundary == 0
            && !self.positions[0].contains(&pair[1])
            && self.pairs.range(..pair).all(|earlier| earlier[1] != pair[1])
    }

    /// The state at the start. `None` if no key changes its server.
    pub(crate) fn start(&self) -> Option<Move> {
        Some(Move::new(self.kind, self.placements[0].layout.clone(), self.pairs().next()?.map(str::to_owned)))
    }

    /// The state after the source of a pair is clean.
    pub(super) fn after(&self, state: &Move) -> Move {
        let own = self.pair_of(state);
        let next = match state.is_reversed {
            true => self.pairs.range(..own).next_back(),
            false => self.pairs.range(own..).nth(1),
        };
        let progress = Progress { problem: None, failures: 0, scanned_percent: 0, ..state.progress };
        let released =
            Move { progress, is_compared: false, copied_in: 0, accepted_loss: None, ..state.released() };
        let origin = if state.is_reversed { self.all_partitions().end } else { 0 };
        match next {
            Some(pair) => Move {
                pair: self.names_of(*pair).map(str::to_owned),
                boundary: origin,
                origin,
                stage: Stage::Copying,
                ..released
            },
            None => Move { stage: Stage::Done, ..released },
        }
    }

    /// The partition of a key in each layout.
    #[inline]
    pub(crate) fn partitions_of(&self, database: u8, key: &[u8]) -> [u32; 2] {
        let next = self.placements[1].partition_of(database, key);
        [if self.is_by_partition { next } else { self.placements[0].partition_of(database, key) }, next]
    }

    /// The server that has a key when the move has reached a pair and a boundary.
    #[inline]
    pub(crate) fn owner(&self, partitions: [u32; 2], reached: (Pair, u32)) -> u16 {
        let pair = self.owners(partitions);
        pair[usize::from((pair, partitions[1]) < reached)]
    }

    /// The servers between which a key would move that `server` stores.
    pub(crate) fn route_of(&self, server: &str, database: u8, key: &[u8]) -> [&str; 2] {
        let [former, next] = self.owners(self.partitions_of(database, key));
        self.names_of([
            if self.kind == Kind::MovingIn { position(&self.names, server) } else { former },
            next,
        ])
    }

    /// The partition of a key, unless the former layout has the key at another server than the pair's.
    pub(super) fn partition_in(&self, [former, _]: Pair, database: u8, key: &[u8]) -> Option<u32> {
        let partitions = self.partitions_of(database, key);
        (self.kind != Kind::Layouts || self.owners(partitions)[0] == former).then_some(partitions[1])
    }

    /// The partitions that can have keys of the pair, in the order in which they move.
    pub(super) fn partitions(&self, state: &Move) -> Vec<u32> {
        let pair = self.pair_of(state);
        let is_own = |partition: &u32| match self.kind {
            Kind::Sweep => self.owners([*partition; 2]) != pair,
            _ if self.is_by_partition => self.owners([*partition; 2]) == pair,
            _ => self.owners([0, *partition])[1] == pair[1],
        };
        let mut partitions: Vec<u32> = self.all_partitions().filter(is_own).collect();
        if state.is_reversed {
            partitions.reverse();
        }
        partitions
    }

    /// Those of [`Self::partitions`] that the source still owns.
    pub(super) fn pending(&self, state: &Move) -> Vec<u32> {
        let mut partitions = if self.kind == Kind::Sweep { Vec::new() } else { self.partitions(state) };
        partitions.retain(|partition| (*partition < state.boundary) == state.is_reversed);
        partitions
    }

    /// The number of partitions that have yet to switch, of all pairs. If partitions do not decide the pair, each one may
    /// have keys of the last pair, so all count until the end.
    pub(crate) fn partitions_left(&self, state: &Move) -> u32 {
        if !self.is_by_partition || self.kind == Kind::Sweep {
            return self.all_partitions().end;
        }
        let reached = (self.pair_of(state), state.boundary);
        let is_left = |partition: &u32| {
            let pair = self.owners([*partition; 2]);
            pair[0] != pair[1] && ((pair, *partition) < reached) == state.is_reversed
        };
        self.all_partitions().filter(is_left).count() as u32
    }

    /// The range next to the boundary that has this many pending partitions, or all. `None` if none is pending.
    pub(super) fn next_range(&self, state: &Move, count: usize) -> Option<Range<u32>> {
        let last = *self.pending(state).iter().take(count).next_back()?;
        Some(if state.is_reversed { last..state.boundary } else { state.boundary..last + 1 })
    }

    /// Whether a database can have keys in these partitions.
    pub(super) fn may_have(&self, database: u8, partitions: &BTreeSet<u32>) -> bool {
        let next = &self.placements[1];
        next.rules.is_spread(database) || partitions.contains(&next.partition_of(database, b""))
    }

    /// The rules that hold at every step: keys are together only if both layouts say so.
    pub(crate) fn common_rules(&self) -> KeyRules {
        let (former, mut rules) = (&self.placements[0].rules, self.placements[1].rules.clone());
        rules.together.retain(|group| former.together.contains(group));
        rules
            .spread
            .iter_mut()
            .zip(former.spread)
            .for_each(|(is_spread, was_spread)| *is_spread |= was_spread);
        rules
    }

    /// How many of the pairs have been moved in the direction of the move, and how many there are.
    pub(crate) fn pairs_done(&self, state: &Move) -> (usize, usize) {
        let (before, all) = (self.pairs.range(..self.pair_of(state)).count(), self.pairs.len());
        (if state.is_reversed { all.saturating_sub(before + 1) } else { before }, all)
    }

    /// Each source with each of its targets.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = [&str; 2]> {
        self.pairs.iter().map(|pair| self.names_of(*pair))
    }

    pub(crate) fn pair_of(&self, state: &Move) -> Pair {
        state.pair.each_ref().map(|name| position(&self.names, name))
    }

    pub(crate) fn all_partitions(&self) -> Range<u32> {
        0..self.placements[1].owners.len() as u32
    }

    /// The owner of one partition in each layout.
    #[inline]
    fn owners(&self, partitions: [u32; 2]) -> Pair {
        let owner = |side: usize| self.placements[side].owners[partitions[side] as usize];
        [0, 1].map(|side| self.positions[side][usize::from(owner(side))])
    }

    fn names_of(&self, pair: Pair) -> [&str; 2] {
        pair.map(|position| self.names[usize::from(position)].as_str())
    }
}

fn position(sorted_names: &[String], name: &str) -> u16 {
    sorted_names.binary_search_by(|own| own.as_str().cmp(name)).map_or(u16::MAX, |position| position as u16)
}
