//! The settings that all members of a cluster must share.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use thiserror::Error;

use crate::REPLICAS_MAX;
use crate::ids::{ClusterName, Partition};

/// Version of the node contract and of the placement rules. Members of different versions refuse each other.
pub const CONTRACT_VERSION: u16 = 1;
/// Default ε of the bounded loads, in parts per million.
pub const EPSILON_PPM_DEFAULT: u32 = 50_000;
/// Default tokens per unit of weight in `tokens` placement.
pub const TOKENS_PER_WEIGHT_DEFAULT: u16 = 256;
/// Default number of partitions, which is enough for up to 64 nodes.
pub const PARTITIONS_DEFAULT: u32 = 16_384;
/// The same for a new cluster in `claimed` ownership, in which each partition has a log, heartbeats and elections.
pub const CLAIMED_PARTITIONS_DEFAULT: u32 = 1_024;
/// Default cluster name with listed backends. Only status pages show it.
pub const BACKENDS_NAME_DEFAULT: &str = "backends";
/// Default number of owners per key with listed backends. If two owners are down, the third one serves the key.
pub const BACKENDS_REPLICAS_DEFAULT: u8 = 3;
/// The allowed ε. Smaller values make every change move many partitions, and larger values do not limit the load.
pub const EPSILON_PPM_RANGE: RangeInclusive<u64> = 1_000..=1_000_000;
/// The allowed tokens per unit of weight. At the upper limit, a node of weight 1,000 has 4 million tokens.
pub const TOKENS_PER_WEIGHT_RANGE: RangeInclusive<u64> = 1..=4_096;

/// Q, the number of partitions: a power of two from 1 to 2^20, fixed for the life of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionCount {
    log2: u8,
}

impl PartitionCount {
    /// Largest log2 Q.
    pub const LOG2_MAX: u8 = 20;

    /// `None` unless `count` is a power of two from 1 to 2^20.
    #[must_use]
    pub fn new(count: u32) -> Option<Self> {
        let log2 = count.trailing_zeros() as u8;
        (count.is_power_of_two() && log2 <= Self::LOG2_MAX).then_some(Self { log2 })
    }

    /// Q, the number of partitions.
    #[must_use]
    pub fn get(self) -> u32 {
        1 << self.log2
    }

    /// log2 Q.
    #[must_use]
    pub fn log2(self) -> u32 {
        u32::from(self.log2)
    }

    /// The partition of a key hash: its top log2 Q bits.
    ///
    /// *Cost*: a shift.
    #[must_use]
    #[inline]
    pub fn partition_of(self, hash: u64) -> Partition {
        // For Q = 1 the shift would be 64 bits, which overflows.
        Partition(if self.log2 == 0 { 0 } else { (hash >> (64 - self.log2)) as u32 })
    }

    /// The hash in the middle of a partition's arc.
    pub(crate) fn middle_of(self, partition: u32) -> u64 {
        (2 * u64::from(partition) + 1) << (63 - self.log2)
    }
}

/// Number of partitions per node from which on load balance and data movement meet the targets of the placement.
pub const PARTITIONS_PER_NODE_GOOD: u32 = 256;
/// Number of partitions per node below which so many nodes reach their caps that a change moves far more data than
/// necessary.
pub const PARTITIONS_PER_NODE_LEAST: u32 = 64;

/// A warning that a cluster has too few partitions for its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooFewPartitions {
    /// The current Q.
    pub partitions: u32,
    /// The number of nodes that Q was compared with.
    pub nodes: usize,
    /// The smallest Q that meets the targets, or the largest possible one.
    pub wanted: u32,
    /// Whether there are fewer than [`PARTITIONS_PER_NODE_LEAST`] partitions per node, and not only fewer than
    /// [`PARTITIONS_PER_NODE_GOOD`].
    pub far: bool,
}

impl fmt::Display for TooFewPartitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partitions, nodes, wanted, far } = self;
        let consequence = if *far {
            "a change of membership would move far more than it must"
        } else {
            "load and movement would be somewhat above their targets"
        };
        write!(
            f,
            "{partitions} partitions are few for {nodes} nodes: {consequence}; \
             use {wanted} ({PARTITIONS_PER_NODE_GOOD} per node, {PARTITIONS_PER_NODE_LEAST} at least), \
             as the number is fixed for the life of a cluster"
        )
    }
}

impl PartitionCount {
    /// Returns a warning if this Q is too small for a cluster of `nodes` nodes.
    #[must_use]
    pub fn too_few_for(self, nodes: usize) -> Option<TooFewPartitions> {
        let below = |per_node: u32| u64::from(self.get()) < u64::from(per_node) * nodes as u64;
        let largest = 1 << Self::LOG2_MAX;
        let wanted =
            (nodes as u64 * u64::from(PARTITIONS_PER_NODE_GOOD)).clamp(1, largest).next_power_of_two();
        below(PARTITIONS_PER_NODE_GOOD).then_some(TooFewPartitions {
            partitions: self.get(),
            nodes,
            wanted: wanted as u32,
            far: below(PARTITIONS_PER_NODE_LEAST),
        })
    }
}

/// How partitions rank the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Algorithm {
    /// Weighted rendezvous (Thaler and Ravishankar 1998), capped by bounded loads (Mirrokni et al. 2018).
    Balanced,
    /// The classic ring of Karger et al. 1997 with this many tokens per unit of weight, capped by bounded loads, too.
    Tokens(u16),
    /// The ring of another proxy, with its key hash but without zones and caps. Each key stays on the server
    /// that the proxy chose.
    Ring(ProxyRing),
}

impl Algorithm {
    /// The proxy whose ring is used, if any.
    #[must_use]
    pub fn ring(self) -> Option<ProxyRing> {
        match self {
            Self::Balanced | Self::Tokens(_) => None,
            Self::Ring(ring) => Some(ring),
        }
    }

    /// The default number of partitions with this algorithm.
    #[must_use]
    pub fn partitions_default(self) -> u32 {
        match self {
            Self::Balanced | Self::Tokens(_) => PARTITIONS_DEFAULT,
            Self::Ring(_) => ProxyRing::PARTITIONS_DEFAULT,
        }
    }
}

/// A consistent hash ring of another proxy; `docs/internals/placement.md` has the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ProxyRing {
    /// nginx, `hash … consistent`.
    Nginx,
    /// HAProxy, `hash-type consistent`.
    HaProxy,
    /// twemproxy, `distribution: ketama` with `hash: fnv1a_64`.
    Ketama,
    /// Envoy, `RING_HASH`.
    Envoy,
}

impl ProxyRing {
    /// Default Q for these rings. A partition goes to one server even if a border between two servers lies inside it.
    /// With fewer partitions, more keys would therefore move away from the server that the proxy chose.
    pub const PARTITIONS_DEFAULT: u32 = 1 << PartitionCount::LOG2_MAX;
    /// All rings, in the order of the documentation.
    pub const ALL: [Self; 4] = [Self::Nginx, Self::HaProxy, Self::Ketama, Self::Envoy];

    /// The name of this proxy in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Nginx => "nginx",
            Self::HaProxy => "haproxy",
            Self::Ketama => "ketama",
            Self::Envoy => "envoy-ring",
        }
    }
}

/// How the owners of a partition are decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Ownership {
    /// The desired owners are the committed owners at once, and ringway moves no data. This suits caches and services
    /// that cannot hand over partitions.
    Derived,
    /// Each partition has a claim, decided by a majority of its owners.
    Claimed,
}

/// The settings that two members must have in common before they exchange anything else.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClusterSettings {
    /// The cluster's name.
    pub name: ClusterName,
    /// Q, the number of partitions.
    pub partitions: PartitionCount,
    /// Owners per partition, 1 to [`crate::REPLICAS_MAX`].
    pub replicas: u8,
    /// Seed of the key hash.
    pub hash_seed: u64,
    /// ε of the bounded loads, in parts per million.
    pub epsilon_ppm: u32,
    /// How partitions rank the nodes.
    pub algorithm: Algorithm,
    /// How the owners of a partition are decided.
    pub ownership: Ownership,
}

impl ClusterSettings {
    /// A cluster with one owner of each partition, `balanced` placement and `derived` ownership.
    #[must_use]
    pub fn new(name: ClusterName, partitions: PartitionCount) -> Self {
        Self {
            name,
            partitions,
            replicas: 1,
            hash_seed: 0,
            epsilon_ppm: EPSILON_PPM_DEFAULT,
            algorithm: Algorithm::Balanced,
            ownership: Ownership::Derived,
        }
    }

    /// The settings as `(name, value)` pairs in a fixed order, for comparison and display.
    #[must_use]
    pub fn fields(&self) -> [(&'static str, String); 8] {
        [
            ("name", self.name.to_string()),
            ("partitions", self.partitions.get().to_string()),
            ("replicas", self.replicas.to_string()),
            ("hash_seed", self.hash_seed.to_string()),
            ("epsilon_ppm", self.epsilon_ppm.to_string()),
            ("placement", self.algorithm.to_string()),
            ("ownership", self.ownership.to_string()),
            ("contract", CONTRACT_VERSION.to_string()),
        ]
    }

    /// One `name=value` line per field. Members compare these terms when they join.
    #[must_use]
    pub fn terms(&self) -> String {
        self.fields().iter().map(|(name, value)| format!("{name}={value}\n")).collect()
    }

    /// The settings in `theirs`, the terms of another member. `None` unless they differ, and only in these settings.
    #[must_use]
    pub fn adopting(&self, theirs: &[u8], names: &[&str]) -> Option<Self> {
        let differences = self.differences(theirs);
        if differences.is_empty() || !differences.iter().all(|(name, ..)| names.contains(&name.as_str())) {
            return None;
        }
        self.with_differences(&differences)
    }

    /// The settings of another member, from these settings and the [`differences`](Self::differences) to its terms. `None`
    /// if that member has a setting or a value that this version lacks.
    #[must_use]
    pub fn with_differences(&self, differences: &[(String, String, String)]) -> Option<Self> {
        let mut theirs = self.clone();
        for (name, _, value) in differences {
            match name.as_str() {
                "name" => theirs.name = value.parse().ok()?,
                "partitions" => theirs.partitions = PartitionCount::new(value.parse().ok()?)?,
                "replicas" => theirs.replicas = value.parse().ok()?,
                "hash_seed" => theirs.hash_seed = value.parse().ok()?,
                "epsilon_ppm" => theirs.epsilon_ppm = value.parse().ok()?,
                "placement" => theirs.algorithm = value.parse().ok()?,
                "ownership" if value == "claimed" => theirs.ownership = Ownership::Claimed,
                "ownership" if value == "derived" => theirs.ownership = Ownership::Derived,
                _ => return None,
            }
        }
        (1..=REPLICAS_MAX as u8).contains(&theirs.replicas).then_some(theirs)
    }

    /// The settings that differ in `theirs`, the terms of another member, as `(name, ours, theirs)`.
    ///
    /// A value that one side lacks is shown as `(none)`. `theirs` comes from the network and may contain any bytes.
    #[must_use]
    pub fn differences(&self, theirs: &[u8]) -> Vec<(String, String, String)> {
        let theirs = String::from_utf8_lossy(theirs);
        let mut rest: Vec<(&str, &str)> = theirs.lines().filter_map(|line| line.split_once('=')).collect();
        let mut out = Vec::new();
        for (name, ours) in self.fields() {
            let found = rest.iter().position(|(n, _)| *n == name).map(|i| rest.swap_remove(i).1);
            if found != Some(ours.as_str()) {
                out.push((name.to_owned(), ours, found.unwrap_or("(none)").to_owned()));
            }
        }
        out.extend(rest.into_iter().map(|(n, v)| (n.to_owned(), "(none)".to_owned(), v.to_owned())));
        out
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Balanced => f.write_str("balanced"),
            Self::Tokens(per_weight) => write!(f, "tokens/{per_weight}"),
            Self::Ring(ring) => f.write_str(ring.name()),
        }
    }
}

/// A placement name that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "`{0}` is not a placement; accepted are balanced, tokens, tokens/N, nginx, haproxy, ketama or envoy-ring"
)]
pub struct UnknownAlgorithm(pub String);

impl FromStr for Algorithm {
    type Err = UnknownAlgorithm;

    /// Parses what [`Display`](fmt::Display) writes. `tokens` alone means the default number of tokens.
    fn from_str(text: &str) -> Result<Self, UnknownAlgorithm> {
        let ring = || ProxyRing::ALL.into_iter().find(|ring| ring.name() == text).map(Self::Ring);
        let tokens = || {
            let count = text.strip_prefix("tokens/")?.parse().ok().filter(|&count| count > 0);
            count.map(Self::Tokens)
        };
        match text {
            "balanced" => Ok(Self::Balanced),
            "tokens" => Ok(Self::Tokens(TOKENS_PER_WEIGHT_DEFAULT)),
            _ => ring().or_else(tokens).ok_or_else(|| UnknownAlgorithm(text.chars().take(80).collect())),
        }
    }
}

impl fmt::Display for Ownership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Derived => "derived",
            Self::Claimed => "claimed",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> ClusterSettings {
        ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(16_384).unwrap())
    }

    #[test]
    fn differences_between_cluster_settings_are_listed_with_both_values() {
        let ours = settings();
        assert_eq!(ours.differences(ours.terms().as_bytes()), vec![]);
        let theirs = ClusterSettings { replicas: 3, ..settings() };
        let differences = ours.differences(theirs.terms().as_bytes());
        assert_eq!(differences, vec![("replicas".to_owned(), "1".to_owned(), "3".to_owned())]);
        assert_eq!(ours.adopting(theirs.terms().as_bytes(), &["replicas"]), Some(theirs.clone()));
        let also_seeded = ClusterSettings { hash_seed: 1, ..theirs };
        assert_eq!(ours.adopting(also_seeded.terms().as_bytes(), &["replicas"]), None);
        assert_eq!(
            ours.adopting(ours.terms().replace("replicas=1", "replicas=8").as_bytes(), &["replicas"]),
            None
        );
        assert_eq!(ours.adopting(ours.terms().as_bytes(), &["replicas"]), None);
        let differences = ours.differences(b"\xff=\n").len();
        assert_eq!(differences, 9, "foreign bytes differ in everything, and do not panic");
    }

    #[test]
    fn settings_of_another_member_follow_from_the_differences() {
        let ours = settings();
        let theirs = ClusterSettings {
            name: "other".parse().unwrap(),
            partitions: PartitionCount::new(64).unwrap(),
            replicas: 3,
            hash_seed: u64::MAX,
            epsilon_ppm: 7,
            algorithm: Algorithm::Tokens(9),
            ownership: Ownership::Claimed,
        };
        let learned =
            |ours: &ClusterSettings, terms: &str| ours.with_differences(&ours.differences(terms.as_bytes()));
        assert_eq!(learned(&ours, &theirs.terms()).as_ref(), Some(&theirs));
        assert_eq!(learned(&theirs, &ours.terms()).as_ref(), Some(&ours));
        for (good, bad) in
            [("contract=", "contract=9"), ("replicas=3", "replicas=0"), ("=64", "=65"), ("name", "nome")]
        {
            assert_eq!(learned(&ours, &theirs.terms().replace(good, bad)), None, "{bad}");
        }
    }

    #[test]
    fn placement_setting_survives_a_round_trip_through_text() {
        let own = [Algorithm::Balanced, Algorithm::Tokens(1), Algorithm::Tokens(256)];
        for algorithm in own.into_iter().chain(ProxyRing::ALL.map(Algorithm::Ring)) {
            assert_eq!(algorithm.to_string().parse(), Ok(algorithm));
        }
        assert_eq!("tokens".parse(), Ok(Algorithm::Tokens(TOKENS_PER_WEIGHT_DEFAULT)));
        for bad in ["", "maglev", "tokens/", "tokens/0", "tokens/x", "Nginx"] {
            assert!(bad.parse::<Algorithm>().is_err(), "{bad}");
        }
    }

    #[test]
    fn partition_counts_are_powers_of_two() {
        assert_eq!(PartitionCount::new(1).unwrap().partition_of(u64::MAX), Partition(0));
        assert_eq!(PartitionCount::new(65_536).unwrap().partition_of(u64::MAX), Partition(65_535));
        for bad in [0, 3, 1_000, 1 << 21] {
            assert_eq!(PartitionCount::new(bad), None, "{bad}");
        }
    }

    #[test]
    fn too_few_partitions_are_reported_with_a_suggested_number() {
        let partitions = PartitionCount::new(16_384).unwrap();
        assert_eq!(partitions.too_few_for(0), None);
        assert_eq!(partitions.too_few_for(64), None);
        let few = partitions.too_few_for(65).unwrap();
        assert_eq!((few.wanted, few.far), (32_768, false));
        let far = partitions.too_few_for(257).unwrap();
        assert_eq!((far.wanted, far.far), (131_072, true));
        assert!(far.to_string().starts_with("16384 partitions are few for 257 nodes"), "{far}");
        assert_eq!(partitions.too_few_for(60_000).unwrap().wanted, 1 << 20, "no more than there can be");
    }
}
