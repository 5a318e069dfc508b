//! Maps a key to its hash and partition. Every implementation, in whatever language, must compute the same values.

use xxhash_rust::xxh3::xxh3_64_with_seed;
use xxhash_rust::xxh64::xxh64;

use crate::ids::{NodeId, Partition};
use crate::settings::{Algorithm, ClusterSettings, PartitionCount, ProxyRing};

/// Hashes keys to partitions: `hash >> (64 − log2 Q)`.
///
/// The hash is `xxh3_64(key, seed)`. If the partitions are placed by another proxy's ring, the key is hashed as that
/// proxy hashes it.
#[derive(Debug, Clone, Copy)]
pub struct KeyHasher {
    seed: u64,
    partitions: PartitionCount,
    ring: Option<ProxyRing>,
}

impl KeyHasher {
    /// The hasher of a cluster.
    #[must_use]
    pub fn new(settings: &ClusterSettings) -> Self {
        Self { seed: settings.hash_seed, partitions: settings.partitions, ring: settings.algorithm.ring() }
    }

    /// The 64-bit hash of a key. XXH3 is frozen since xxHash 0.8.0.
    #[must_use]
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        match self.ring {
            None => xxh3_64_with_seed(key, self.seed),
            Some(ring) => ring_hash(ring, key),
        }
    }

    /// A hash that stands for a node's name. Unlike [`Self::hash`], it does not depend on the placement.
    #[must_use]
    pub fn hash_name(&self, node: &NodeId) -> u64 {
        xxh3_64_with_seed(node.as_str().as_bytes(), self.seed)
    }

    /// The partition of a hash.
    #[must_use]
    #[inline]
    pub fn partition_of(&self, hash: u64) -> Partition {
        self.partitions.partition_of(hash)
    }
}

impl Algorithm {
    /// The usual name of the key hash that this placement uses.
    #[must_use]
    pub fn key_hash_name(self) -> &'static str {
        match self {
            Self::Balanced | Self::Tokens(_) => "xxh3_64",
            Self::Ring(ProxyRing::Nginx) => "crc32",
            Self::Ring(ProxyRing::HaProxy) => "sdbm avalanche",
            Self::Ring(ProxyRing::Ketama) => "fnv1a_64 of twemproxy",
            Self::Ring(ProxyRing::Envoy) => "xxh64",
        }
    }
}

/// The position of a key on another proxy's ring. Positions on a 32-bit ring are scaled to 64 bits, so that every
/// partition covers an equal arc of either ring.
#[cold]
#[inline(never)]
fn ring_hash(ring: ProxyRing, key: &[u8]) -> u64 {
    match ring {
        ProxyRing::Nginx => scale_to_64_bits(crc32fast::hash(key)),
        ProxyRing::HaProxy => scale_to_64_bits(avalanche(sdbm(key))),
        ProxyRing::Ketama => scale_to_64_bits(fnv1a_of_twemproxy(key)),
        ProxyRing::Envoy => xxh64(key, 0),
    }
}

/// Maps a position on a 32-bit ring to the 64-bit one.
pub(crate) fn scale_to_64_bits(position: u32) -> u64 {
    u64::from(position) << 32
}

/// The hash of the sdbm database library, HAProxy's default.
fn sdbm(key: &[u8]) -> u32 {
    key.iter().fold(0, |hash: u32, &byte| hash.wrapping_mul(65_599).wrapping_add(byte.into()))
}

/// HAProxy's `avalanche`: Bob Jenkins' [mix of 32 bits](https://burtleburtle.net/bob/hash/integer.html),
/// followed by a multiplication.
pub(crate) fn avalanche(mut x: u32) -> u32 {
    x = x.wrapping_add(0x7ed5_5d16).wrapping_add(x << 12);
    x = (x ^ 0xc761_c23c) ^ (x >> 19);
    x = x.wrapping_add(0x1656_67b1).wrapping_add(x << 5);
    x = x.wrapping_add(0xd3a2_646c) ^ (x << 9);
    x = x.wrapping_add(0xfd70_46c5).wrapping_add(x << 3);
    x = (x ^ 0xb55a_4f09) ^ (x >> 16);
    x.wrapping_mul(3_221_225_473)
}

/// twemproxy's `fnv1a_64`: the 64-bit constants are cut to 32 bits, and bytes are sign-extended, as `char` is
/// on x86.
fn fnv1a_of_twemproxy(key: &[u8]) -> u32 {
    const OFFSET: u32 = 0xcbf2_9ce4_8422_2325_u64 as u32;
    const PRIME: u32 = 0x0100_0000_01b3_u64 as u32;
    key.iter().fold(OFFSET, |hash, &byte| (hash ^ i32::from(byte as i8) as u32).wrapping_mul(PRIME))
}
