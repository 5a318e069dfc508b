//! Pools whose companions run with `--store`: their members, their placement, and when they may be founded. Companions
//! and proxies derive all that from the same records. docs/internals/store-moves.md has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringway_topology::settings::{BACKENDS_NAME_DEFAULT, BACKENDS_REPLICAS_DEFAULT, PARTITIONS_DEFAULT};
use ringway_topology::{
    ClusterName, ClusterSettings, Health, Map, NodeId, PartitionCount, RingNames, StoreId,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::owners::PlacementRunner;
use crate::records::{Founding, OrderPhase, StoreRecord, StoreReport};
use crate::servers::AnnouncedServer;

/// What a member knows of the store behind an announced name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnouncedStore {
    /// The last record of its companion.
    pub record: StoreRecord,
    /// The last report of its companion.
    pub report: StoreReport,
    /// Whether it belongs to its pool.
    pub standing: Standing,
}

/// Whether a store belongs to its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It may own partitions, also if it is drained or dead.
    Member,
    /// It was evicted, or has left empty.
    Gone,
    /// Its claims come from a second founding of the pool, so they contradict those of the members.
    FoundedLater,
}

/// A store with the standing [`Standing::Member`].
#[derive(Debug, Clone, Copy)]
pub struct PoolMember<'a> {
    /// Its name, address, weight and phase.
    pub server: &'a AnnouncedServer,
    /// Its record.
    pub record: &'a StoreRecord,
    /// Its report.
    pub report: &'a StoreReport,
}

/// The stores of one pool.
#[derive(Debug, Clone)]
pub struct StorePool<'a> {
    /// Ascending by name.
    pub members: Vec<PoolMember<'a>>,
    /// The listed backends that are no stores.
    others: Vec<&'a NodeId>,
}

/// The placement settings of every pool of stores. They are the defaults of a proxy's pool, so requests take no detour.
///
/// *Invariant*: stored claims depend on the key hash and on the number of partitions, which must never change.
#[must_use]
pub fn settings() -> ClusterSettings {
    let name = BACKENDS_NAME_DEFAULT.parse().expect("a valid name");
    let partitions = PartitionCount::new(PARTITIONS_DEFAULT).expect("a power of two");
    ClusterSettings { replicas: BACKENDS_REPLICAS_DEFAULT, ..ClusterSettings::new(name, partitions) }
}

/// Sets [`Standing::FoundedLater`].
pub(crate) fn settle_foundings(servers: &mut [AnnouncedServer]) {
    let mut first: BTreeMap<ClusterName, Founding> = BTreeMap::new();
    for member in servers.iter().filter_map(PoolMember::of) {
        if let Some(founding) = member.record.founding {
            let known = first.entry(member.server.record.server.pool.clone()).or_insert(founding);
            *known = founding.min(*known);
        }
    }
    for server in servers {
        if let Some(store) = &mut server.store
            && store.standing == Standing::Member
            && store.record.founding.as_ref() > first.get(&server.record.server.pool)
        {
            store.standing = Standing::FoundedLater;
        }
    }
}

impl<'a> PoolMember<'a> {
    fn of(server: &'a AnnouncedServer) -> Option<Self> {
        let store = server.store.as_ref().filter(|store| store.standing == Standing::Member)?;
        Some(Self { server, record: &store.record, report: &store.report })
    }

    /// Whether the store was drained and empty, and its companion has vanished without a word.
    #[must_use]
    pub fn is_switched_off(&self) -> bool {
        let has_values = self.report.partitions > 0 || self.report.partitions_to_clean > 0;
        self.server.phase() == OrderPhase::Leaving && !self.server.has_companion() && !has_values
    }

    /// Whether other companions can send requests to this one's address.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        !self.server.record.is_stopped && self.server.displaced_by.is_none()
    }
}

impl<'a> StorePool<'a> {
    /// The stores among the servers of a group that belong to this pool.
    #[must_use]
    pub fn named(all: &'a [AnnouncedServer], pool: &ClusterName) -> Self {
        Self::of(all.iter().filter(|server| server.record.server.pool == *pool))
    }

    /// The stores among the servers of one pool.
    pub fn of(servers: impl IntoIterator<Item = &'a AnnouncedServer>) -> Self {
        let mut pool = Self { members: Vec::new(), others: Vec::new() };
        for server in servers {
            pool.members.extend(PoolMember::of(server));
            if server.store.is_none() && server.is_listed() {
                pool.others.push(server.id());
            }
        }
        pool
    }

    /// The member with this name.
    #[must_use]
    pub fn member(&self, name: &NodeId) -> Option<&PoolMember<'a>> {
        self.members.iter().find(|member| member.record.name == *name)
    }

    /// `None` while no member knows claims.
    #[must_use]
    pub fn founding(&self) -> Option<Founding> {
        self.members.iter().find_map(|member| member.record.founding)
    }

    /// A hash of all that [`Self::desired`] depends on. It is never 0.
    #[must_use]
    pub fn placement(&self) -> u64 {
        let mut text = String::new();
        for member in self.active() {
            let backend = member.server.backend();
            let zone = backend.zone.as_ref().map_or("", |zone| zone.as_str());
            text += &format!("{} {} {} {zone}\n", backend.id, member.record.store, backend.weight.get());
        }
        xxh3_64(text.as_bytes()).max(1)
    }

    /// The desired owner of each partition. Empty if no member is active.
    ///
    /// *Cost*: a whole placement.
    #[must_use]
    pub fn desired(&self) -> Vec<StoreId> {
        let active = Vec::from_iter(self.active());
        let nodes = Vec::from_iter(active.iter().map(|member| member.server.backend().node(Health::Alive)));
        let settings = Arc::new(settings());
        let claims = PlacementRunner::new(&settings).derived(&nodes, &RingNames::default());
        let map = Map::new(settings, nodes, claims);
        let owner = |partition| {
            let first = *map.owners(partition).as_slice().first()?;
            Some(active[usize::from(first.0)].record.store)
        };
        map.partitions().filter_map(owner).collect()
    }

    /// Whether every partition is at its desired owner, and nowhere else.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let placement = self.placement();
        let is_idle = |member: &PoolMember<'_>| {
            let StoreReport { partitions_to_move, partitions_to_clean, .. } = *member.report;
            let is_current = member.report.placement == placement;
            member.is_switched_off() || (is_current && partitions_to_move == 0 && partitions_to_clean == 0)
        };
        let owned: u64 = self.members.iter().map(|member| member.report.partitions).sum();
        owned == u64::from(PARTITIONS_DEFAULT) && self.members.iter().all(is_idle)
    }

    /// Checks that the pool consists of exactly these founders, and that they agree on the terms. Then [`Self::desired`] has
    /// the first owners, which are those of the proxies' map.
    ///
    /// # Errors
    /// What the founding waits for.
    pub fn check_founders(&self, founders: &BTreeSet<NodeId>, terms: &str) -> Result<(), String> {
        let is_present = |name: &&NodeId| self.member(name).is_some_and(PoolMember::is_reachable);
        if let Some(name) = founders.iter().find(|name| !is_present(name)) {
            return Err(format!("the pool waits for its founder {name}; start that one with --store"));
        }
        let mut names = self.members.iter().map(|it| &it.record.name).chain(self.others.iter().copied());
        if let Some(name) = names.find(|name| !founders.contains(name)) {
            return Err(format!("the pool has the backend {name}; add it to --founders, or evict it"));
        }
        if let Some(other) = self.members.iter().find(|member| member.record.terms != terms) {
            let StoreRecord { name, terms: other_terms, .. } = other.record;
            return Err(format!(
                "{name} has the key {other_terms}, and this store has {terms}; use one --key and one kind of --store"
            ));
        }
        if self.active().next().is_none() {
            return Err("all founders are drained; run `ringway activate` for one".to_owned());
        }
        Ok(())
    }

    /// Whether the founder with this name makes the first claims now. It is the first one by name, and all founders have
    /// found no stray value.
    #[must_use]
    pub fn is_founded_by(&self, name: &NodeId) -> bool {
        let placement = self.placement();
        self.founding().is_none()
            && self.members.first().is_some_and(|first| first.record.name == *name)
            && self.members.iter().all(|member| member.report.surveyed == Some(placement))
    }

    fn active(&self) -> impl Iterator<Item = &PoolMember<'a>> {
        self.members.iter().filter(|member| member.server.phase() == OrderPhase::Active)
    }
}

#[cfg(test)]
mod tests;
