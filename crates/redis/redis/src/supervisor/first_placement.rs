//! The first start on servers that hold keys already: would the settings find these keys, and which settings would?

use ringway_backends::{Backend, RING_NAME_LABEL};
use ringway_redis_core::place;
use ringway_resp::keys::{KeyHash, KeyRules};
use ringway_topology::{Algorithm, ClusterSettings, KeyHasher, NodeId, PartitionCount, ProxyRing};

/// A key that a server holds.
#[derive(Debug)]
pub(super) struct SampledKey {
    pub(super) server: NodeId,
    pub(super) database: u8,
    pub(super) key: Vec<u8>,
    /// The number of stored keys that this one stands for.
    pub(super) weight: f64,
}

/// Settings that might have placed the keys.
#[derive(Clone)]
pub(super) struct Candidate {
    pub(super) settings: ClusterSettings,
    pub(super) rules: KeyRules,
    pub(super) servers: Vec<Backend>,
}

/// The server of each key under some settings.
pub(super) struct Places {
    candidate: Candidate,
    owners: Vec<Option<usize>>,
    hasher: KeyHasher,
}

/// Names settings that would find the keys of a sample better than the configured ones, in a clause after a semicolon.
/// With `estimates`, another clause tells how many of all keys are misplaced.
///
/// *Cost*: some tenths of a second if keys are misplaced.
pub(super) fn describe_sample(configured: &Candidate, sample: &[SampledKey], estimates: bool) -> String {
    let misplaced = configured.misplaced(sample);
    let mut text = String::new();
    if misplaced.is_empty() {
        return text;
    }
    if estimates {
        let estimate = misplaced.iter().map(|key| key.weight).sum::<f64>().round();
        text += &format!("; that is about {estimate} of all keys");
    }
    let counted = alternatives(configured, sample)
        .into_iter()
        .map(|(name, other)| (other.misplaced(sample).len(), name));
    // The partitions of a ring follow its points closely, but not exactly.
    if let Some((count, name)) =
        counted.min().filter(|(count, _)| *count < misplaced.len() && count * 100 <= sample.len())
    {
        text += &format!("; with {name}, {count} would be");
    }
    text
}

fn alternatives(configured: &Candidate, sample: &[SampledKey]) -> [(&'static str, Candidate); 3] {
    let mut spread = configured.clone();
    for (database, is_spread) in (0..).zip(&mut spread.rules.spread) {
        *is_spread |= sample.iter().any(|key| key.database == database);
    }
    let mut by_address = spread.clone();
    by_address.settings.algorithm = Algorithm::Ring(ProxyRing::Ketama);
    by_address.settings.partitions =
        PartitionCount::new(ProxyRing::PARTITIONS_DEFAULT).expect("a power of two");
    (by_address.rules.hash, by_address.rules.together) = (KeyHash::Placement, Vec::new());
    by_address.servers.iter_mut().for_each(|server| server.metadata.clear());
    let mut by_name = by_address.clone();
    for server in &mut by_name.servers {
        server.metadata.insert(RING_NAME_LABEL.to_owned(), server.id.to_string());
    }
    [
        ("all these databases spread, by `redis.databases`", spread),
        ("`placement: ketama`, as in twemproxy", by_address),
        ("`placement: ketama` and `ring_name: \"{id}\"`, as in twemproxy with named servers", by_name),
    ]
}

impl Candidate {
    fn misplaced<'s>(&self, sample: &'s [SampledKey]) -> Vec<&'s SampledKey> {
        let places = Places::new(self.clone());
        let is_placed = |it: &SampledKey| places.server_of(it.database, &it.key) == Some(&it.server);
        sample.iter().filter(|key| !is_placed(key)).collect()
    }
}

impl Places {
    /// *Cost*: one placement.
    pub(super) fn new(candidate: Candidate) -> Self {
        let owners = place(&candidate.settings, &candidate.servers);
        Self { hasher: KeyHasher::new(&candidate.settings), owners, candidate }
    }

    pub(super) fn server_of(&self, database: u8, key: &[u8]) -> Option<&NodeId> {
        self.owner(self.partition_of(database, key))
    }

    /// Whether another proxy's ring can have given a key to this server. The ring's points lie within partitions, so the
    /// key's server then owns the partition before or after the key's.
    pub(super) fn is_at_edge_of(&self, server: &NodeId, database: u8, key: &[u8]) -> bool {
        let count = self.owners.len();
        let partition = self.partition_of(database, key);
        let is_ring = self.candidate.settings.algorithm.ring().is_some() && count > 0;
        is_ring
            && [partition + 1, partition + count - 1]
                .iter()
                .any(|next| self.owner(next % count) == Some(server))
    }

    fn partition_of(&self, database: u8, key: &[u8]) -> usize {
        self.hasher.partition_of(self.candidate.rules.hash(&self.hasher, database, key)).0 as usize
    }

    fn owner(&self, partition: usize) -> Option<&NodeId> {
        let position = (*self.owners.get(partition)?)?;
        Some(&self.candidate.servers[position].id)
    }
}
