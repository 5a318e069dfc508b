//! The latest claim of every partition in `claimed` ownership, and the map rows that follow from them.
//!
//! ```text
//! bootstrap record ─┐
//! gossip ───────────┼─▶ known: the highest epoch per partition ──▶ the engine (except its own claims)
//! own engine ───────┘          │
//! a refusal ──▶ hint           ▼  primary's node known? If not, the map shows the previous claim
//!                 └───────▶ the row of the map
//! ```
//!
//! A hint is an unverified claim from a node's refusal. The map follows a hint while the hint is newer than the known
//! claim, for [`HINT_LIFE`] at most. A hint never reaches the ownership engine, the group or the next process, so a
//! forged hint misleads one member for seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, Epoch, MissingOwners, NodeEntry, NodeIndex, Owner, Partition};

use crate::ownership::Claim;
use crate::plane::{ClaimHint, HINT_LIFE, HINTS_MAX};
use crate::view::HeldBack;

/// One partition as the map shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) partition: Partition,
    pub(crate) epoch: Epoch,
    /// Indexes in the node table, primary first; empty without a claim whose primary is known.
    pub(crate) owners: Vec<NodeIndex>,
    /// The number of owners whose node is unknown, and the number of owners whose node returned with another store.
    pub(crate) missing: MissingOwners,
}

/// The result of processing a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Learned {
    New,
    Outdated,
    OutOfRange,
    /// Another claim of the same epoch names other owners. The first known claim stays.
    Conflict(Arc<Claim>),
}

/// The reason why a hint is not followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HintRefusal {
    Outdated,
    Unknown,
    OverLimit,
}

/// The reporter of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimReporter {
    /// Other members, or the bootstrap record.
    Gossip,
    /// This node's own ownership engine, which need not be informed.
    Engine,
}

/// The latest claims, and the claims that the map shows.
#[derive(Debug)]
pub(crate) struct ClaimTracker {
    /// This node and its store, if it has an ownership engine.
    me: Option<Owner>,
    partitions: Vec<PartitionClaims>,
    claimed: usize,
    /// The number of partitions whose latest claim names this node with its store.
    owned: usize,
    held_back: BTreeSet<Partition>,
    hints: BTreeMap<Partition, Hint>,
    /// The expiry of each hint.
    hint_expiries: BTreeSet<(Duration, Partition)>,
    /// Partitions whose latest claim the ownership engine has not received yet.
    unsent_to_engine: BTreeSet<Partition>,
    /// Partitions whose map row has to be computed again.
    changed: BTreeSet<Partition>,
    /// The number of hints that ended because gossip confirmed or overtook them. `hints_lapsed` counts the hints that
    /// expired or whose owners are no longer all known.
    pub(crate) hints_confirmed: u64,
    pub(crate) hints_lapsed: u64,
    /// The number of map rows computed so far.
    pub(crate) rows_computed: u64,
}

/// The claims of one partition.
#[derive(Debug, Clone, Default)]
struct PartitionClaims {
    /// The latest claim.
    known: Option<Arc<Claim>>,
    /// The latest claim with a known primary, which the map shows.
    shown: Option<Arc<Claim>>,
}

#[derive(Debug)]
struct Hint {
    epoch: Epoch,
    owners: Arc<[Owner]>,
    expires_at: Duration,
}

impl ClaimTracker {
    /// A table without claims. `me` is this node, if it has an ownership engine.
    pub(crate) fn new(partitions: u32, me: Option<Owner>) -> Self {
        Self {
            me,
            partitions: vec![PartitionClaims::default(); partitions as usize],
            claimed: 0,
            owned: 0,
            held_back: BTreeSet::new(),
            hints: BTreeMap::new(),
            hint_expiries: BTreeSet::new(),
            unsent_to_engine: BTreeSet::new(),
            changed: BTreeSet::new(),
            hints_confirmed: 0,
            hints_lapsed: 0,
            rows_computed: 0,
        }
    }

    /// Changes the number of partitions, and forgets all claims. The member must not have found its cluster yet.
    pub(crate) fn set_partitions(&mut self, partitions: u32) {
        *self = Self::new(partitions, self.me.take());
    }

    /// The latest claim of a partition.
    pub(crate) fn known(&self, partition: Partition) -> Option<&Arc<Claim>> {
        self.partitions.get(partition.0 as usize)?.known.as_ref()
    }

    /// Every claim known, ascending by partition.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Claim>> {
        self.partitions.iter().filter_map(|claims| claims.known.as_ref())
    }

    /// The number of partitions with a known claim, and without one.
    pub(crate) fn claimed(&self) -> (usize, usize) {
        (self.claimed, self.partitions.len() - self.claimed)
    }

    /// The number of partitions that this node owns, as primary or replica.
    pub(crate) fn owned(&self) -> usize {
        self.owned
    }

    /// The number of partitions whose latest claim is held back: the map does not show it, because its primary is
    /// unknown.
    pub(crate) fn held_back_count(&self) -> usize {
        self.held_back.len()
    }

    /// The claims that are held back, ascending by partition.
    pub(crate) fn held_back(&self) -> impl Iterator<Item = HeldBack> {
        self.held_back.iter().filter_map(|partition| {
            let PartitionClaims { known, shown } = self.partitions.get(partition.0 as usize)?;
            let known = known.as_ref()?;
            Some(HeldBack {
                partition: *partition,
                epoch: known.epoch,
                primary: known.primary()?.clone(),
                shown: shown.as_ref().map_or(Epoch(0), |shown| shown.epoch),
            })
        })
    }

    /// The number of partitions for which a hint is followed.
    pub(crate) fn hinted(&self) -> usize {
        self.hints.len()
    }

    /// Processes a decided claim.
    pub(crate) fn learn(&mut self, claim: &Arc<Claim>, source: ClaimReporter) -> Learned {
        let partition = claim.partition;
        let Some(claims) = self.partitions.get_mut(partition.0 as usize) else { return Learned::OutOfRange };
        match &claims.known {
            Some(known) if known.epoch > claim.epoch => return Learned::Outdated,
            Some(known) if known.epoch == claim.epoch => {
                let has_same_owners = known.owners == claim.owners;
                return if has_same_owners {
                    Learned::Outdated
                } else {
                    Learned::Conflict(Arc::clone(known))
                };
            }
            Some(_) => {}
            None => self.claimed += 1,
        }
        let previous = claims.known.replace(Arc::clone(claim));
        self.changed.insert(partition);
        if let Some(me) = &self.me {
            let was_owner = previous.is_some_and(|claim| claim.names(me));
            self.owned = self.owned + usize::from(claim.names(me)) - usize::from(was_owner);
            match source {
                ClaimReporter::Engine => self.unsent_to_engine.remove(&partition),
                ClaimReporter::Gossip => self.unsent_to_engine.insert(partition),
            };
        }
        if self.hints.get(&partition).is_some_and(|hint| hint.epoch <= claim.epoch) {
            self.forget_hint(partition);
            self.hints_confirmed += 1;
        }
        Learned::New
    }

    /// Whether [`Self::next_for_engine`] would return a claim.
    pub(crate) fn has_claim_for_engine(&self) -> bool {
        !self.unsent_to_engine.is_empty()
    }

    /// The next claim that the ownership engine does not know.
    pub(crate) fn next_for_engine(&mut self) -> Option<Arc<Claim>> {
        let partition = self.unsent_to_engine.pop_first()?;
        self.known(partition).cloned()
    }

    /// Follows a hint for a limited time, if it is newer than the known claim and names only known owners.
    pub(crate) fn follow_hint(
        &mut self,
        now: Duration,
        hint: &ClaimHint,
        nodes: &[NodeEntry],
    ) -> Result<(), HintRefusal> {
        let claims = self.partitions.get(hint.partition.0 as usize).ok_or(HintRefusal::Unknown)?;
        let known = claims.known.as_ref().map_or(Epoch(0), |claim| claim.epoch);
        let followed_epoch = self.hints.get(&hint.partition).map_or(Epoch(0), |hint| hint.epoch);
        if hint.epoch <= known.max(followed_epoch) {
            return Err(HintRefusal::Outdated);
        }
        if hint.owners.is_empty()
            || !hint.owners.iter().all(|owner| find(nodes, owner).is_some_and(|f| f.has_same_store))
        {
            return Err(HintRefusal::Unknown);
        }
        if self.hints.len() >= HINTS_MAX && !self.hints.contains_key(&hint.partition) {
            return Err(HintRefusal::OverLimit);
        }
        let expires_at = now + HINT_LIFE;
        self.forget_hint(hint.partition);
        let new_hint = Hint { epoch: hint.epoch, owners: Arc::clone(&hint.owners), expires_at };
        self.hints.insert(hint.partition, new_hint);
        self.hint_expiries.insert((expires_at, hint.partition));
        self.changed.insert(hint.partition);
        Ok(())
    }

    /// When the first hint expires.
    pub(crate) fn next_hint_expiry(&self) -> Option<Duration> {
        self.hint_expiries.first().map(|(expires_at, _)| *expires_at)
    }

    /// Drops the hints that were not confirmed in time.
    pub(crate) fn expire_hints(&mut self, now: Duration) {
        while let Some((expires_at, partition)) = self.hint_expiries.first().copied()
            && expires_at <= now
        {
            self.expire_hint(partition);
            self.changed.insert(partition);
        }
    }

    fn expire_hint(&mut self, partition: Partition) {
        self.forget_hint(partition);
        self.hints_lapsed += 1;
    }

    fn forget_hint(&mut self, partition: Partition) {
        if let Some(hint) = self.hints.remove(&partition) {
            self.hint_expiries.remove(&(hint.expires_at, partition));
        }
    }

    /// Whether any map rows have to be computed again.
    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The latest claims of the partitions that changed.
    pub(crate) fn changed(&self) -> impl Iterator<Item = &Arc<Claim>> {
        self.changed.iter().filter_map(|partition| self.known(*partition))
    }

    /// Computes the changed rows for this node table.
    ///
    /// *Cost*: one binary search in the node table per owner of a changed partition.
    pub(crate) fn take_changes(&mut self, nodes: &[NodeEntry]) -> Vec<Row> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|partition| self.row(partition, nodes)).collect()
    }

    /// Computes all rows for this node table.
    ///
    /// *Cost*: one binary search in the node table per owner of every partition.
    pub(crate) fn table(&mut self, settings: &ClusterSettings, nodes: &[NodeEntry]) -> ClaimTable {
        self.changed.clear();
        let mut table = ClaimTable::unowned(settings);
        for partition in (0..settings.partitions.get()).map(Partition) {
            let Row { epoch, owners, missing, .. } = self.row(partition, nodes);
            if epoch > Epoch(0) {
                table.set(partition, epoch, &owners);
                table.set_missing(partition, missing);
            }
        }
        table
    }

    /// Computes one row: from the hint if there is one, else from the latest claim with a known primary.
    fn row(&mut self, partition: Partition, nodes: &[NodeEntry]) -> Row {
        self.rows_computed += 1;
        if let Some(hint) = self.hints.get(&partition) {
            let (epoch, owners) = (hint.epoch, reachable(nodes, &hint.owners));
            if owners.len() == hint.owners.len() {
                return Row { partition, epoch, owners, missing: MissingOwners::default() };
            }
            self.expire_hint(partition);
        }
        let unowned =
            Row { partition, epoch: Epoch(0), owners: Vec::new(), missing: MissingOwners::default() };
        let Some(claims) = self.partitions.get_mut(partition.0 as usize) else { return unowned };
        let is_reachable =
            |claim: &Arc<Claim>| claim.primary().is_some_and(|primary| find(nodes, primary).is_some());
        if claims.known.as_ref().is_some_and(is_reachable) {
            claims.shown.clone_from(&claims.known);
        }
        if claims.known.is_some() && claims.shown != claims.known {
            self.held_back.insert(partition);
        } else {
            self.held_back.remove(&partition);
        }
        let Some(shown) = &claims.shown else { return unowned };
        let (owners, missing) = (claim_row(nodes, &shown.owners), missing(nodes, &shown.owners));
        Row { partition, epoch: shown.epoch, owners, missing }
    }
}

/// An owner's node in the node table.
struct Found {
    index: NodeIndex,
    /// Whether the node's record has the owner's store.
    has_same_store: bool,
}

fn find(nodes: &[NodeEntry], owner: &Owner) -> Option<Found> {
    let index = nodes.binary_search_by(|node| node.id.cmp(&owner.node)).ok()?;
    Some(Found { index: NodeIndex(index as u16), has_same_store: nodes[index].store == owner.store })
}

/// The owners whose node is known with the same store.
fn reachable(nodes: &[NodeEntry], owners: &[Owner]) -> Vec<NodeIndex> {
    let found = owners.iter().filter_map(|owner| find(nodes, owner));
    found.filter(|found| found.has_same_store).map(|found| found.index).collect()
}

/// Counts the owners that the row of a claim omits, or shows although their store is gone.
fn missing(nodes: &[NodeEntry], owners: &[Owner]) -> MissingOwners {
    let mut missing = MissingOwners::default();
    for (rank, owner) in owners.iter().enumerate() {
        match find(nodes, owner) {
            Some(found) if found.has_same_store => {}
            Some(_) => {
                missing.lost += 1;
                missing.is_primary_lost |= rank == 0;
            }
            None => missing.unknown += 1,
        }
    }
    missing
}

/// The row of a claim. The primary keeps the first place even when it came back with another store, because no other
/// owner may be mistaken for the primary. A primary with another store refuses the requests itself. The row is empty
/// when the primary is unknown.
fn claim_row(nodes: &[NodeEntry], owners: &[Owner]) -> Vec<NodeIndex> {
    let Some((primary, others)) = owners.split_first() else { return Vec::new() };
    let Some(primary) = find(nodes, primary) else { return Vec::new() };
    let mut row = vec![primary.index];
    row.extend(reachable(nodes, others));
    row
}
