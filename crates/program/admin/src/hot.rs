//! Hot partitions and keys, which get far more requests than others: `/v1/hot`, and facts for the diagnosis.
//!
//! Keys appear only as hashes. `ringway explain KEY` shows the hash of a key.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_proxy::metrics::KeyRate;
use ringway_topology::{Health, Map, Partition, PartitionCount};
use serde::{Deserialize, Serialize};

/// Largest number of hot partitions, and of hot keys, that are listed.
const HOT_MAX: usize = 10;
/// Smallest share of all requests that a hot partition or key gets.
const SHARE_MIN: f64 = 0.01;
/// A hot partition gets at least this many times as many requests as the average partition.
const EVEN_SHARES_MIN: f64 = 4.0;
/// Smallest number of sampled requests for a hot partition or key. Fewer may be chance.
const SAMPLES_MIN: u64 = 8;

/// Smallest share of the sample for a key that stands for all requests, and the smallest number of its samples.
const ONLY_KEY_PERCENT_MIN: u64 = 90;
const ONLY_KEY_SAMPLES_MIN: u64 = 3;

/// Returns the request rates of the last minute by the hash of the key.
pub type KeyRates = Arc<dyn Fn() -> BTreeMap<u64, KeyRate> + Send + Sync>;

/// `/v1/hot`: the hot partitions and keys at the responding process, estimated from a sample of the last minute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HotView {
    /// The number of sampled requests.
    pub samples: u64,
    /// The rate of all requests with a key.
    pub requests_per_second: f64,
    /// The hot partitions, hottest first.
    pub partitions: Vec<HotPartition>,
    /// The hot keys, hottest first.
    pub keys: Vec<HotKey>,
}

/// A partition with far more requests than the average.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HotPartition {
    /// The number of the partition.
    pub partition: u32,
    /// The partition's share of all requests, 0 to 1.
    pub share: f64,
    /// The estimated request rate.
    pub requests_per_second: f64,
    /// The first owner that is alive.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub primary: Option<String>,
}

/// A key with a notable share of all requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HotKey {
    /// The key's hash: 16 hex digits, as `ringway explain` shows them.
    pub hash: String,
    /// The number of the partition.
    pub partition: u32,
    /// The key's share of all requests, 0 to 1.
    pub share: f64,
    /// The estimated request rate.
    pub requests_per_second: f64,
    /// Whether `spread` applies to most of the key's requests, so that the key overloads no backend.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub spread: bool,
}

/// The hot partitions and keys according to these rates.
pub(super) fn view(rates: &BTreeMap<u64, KeyRate>, map: &Map) -> HotView {
    let count = map.settings().partitions;
    let all = total(rates.values());
    let primary = |partition| {
        let row = map.owners(partition);
        let mut owners = row.as_slice().iter().filter_map(|owner| map.node(*owner));
        owners.find(|node| node.health == Health::Alive).map(|node| node.id.to_string())
    };
    let partitions = hot_partitions(rates, count).into_iter().map(|(partition, share)| HotPartition {
        partition: partition.0,
        share: rounded(share),
        requests_per_second: rounded(share * all.requests_per_second),
        primary: primary(partition),
    });
    let keys = hottest(rates, 0.0).into_iter().map(|(hash, share)| HotKey {
        hash: format!("{hash:016x}"),
        partition: count.partition_of(hash).0,
        spread: rates[&hash].spread_samples * 4 > rates[&hash].samples * 3,
        share: rounded(share),
        requests_per_second: rounded(share * all.requests_per_second),
    });
    HotView {
        samples: all.samples,
        requests_per_second: rounded(all.requests_per_second),
        partitions: partitions.collect(),
        keys: keys.collect(),
    }
}

/// The hash of the hottest key, if it has this share of the requests.
pub(crate) fn hottest_key(rates: &BTreeMap<u64, KeyRate>, share_min: f64) -> Option<u64> {
    hottest(rates, share_min).first().map(|(hash, _)| *hash)
}

/// Whether nearly all samples have the same key, and `spread` does not apply to it. So few samples prove nothing alone.
pub(crate) fn has_one_key(rates: &BTreeMap<u64, KeyRate>) -> bool {
    let samples_min =
        (total(rates.values()).samples * ONLY_KEY_PERCENT_MIN).div_ceil(100).max(ONLY_KEY_SAMPLES_MIN);
    rates.values().any(|rate| rate.samples - rate.spread_samples >= samples_min)
}

fn hot_partitions(rates: &BTreeMap<u64, KeyRate>, count: PartitionCount) -> Vec<(Partition, f64)> {
    let mut partitions: BTreeMap<Partition, KeyRate> = BTreeMap::new();
    for (hash, rate) in rates {
        let sum = partitions.entry(count.partition_of(*hash)).or_default();
        *sum = total([&*sum, rate]);
    }
    hottest(&partitions, EVEN_SHARES_MIN / f64::from(count.get()))
}

/// Partitions or keys with at least this share of the requests, hottest first.
fn hottest<K: Copy + Ord>(rates: &BTreeMap<K, KeyRate>, share_min: f64) -> Vec<(K, f64)> {
    let all = total(rates.values()).requests_per_second;
    let mut shares: Vec<(K, f64)> = rates
        .iter()
        .filter(|(_, rate)| rate.samples >= SAMPLES_MIN)
        .map(|(key, rate)| (*key, rate.requests_per_second / all))
        .filter(|(_, share)| *share >= share_min.max(SHARE_MIN))
        .collect();
    shares.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    shares.truncate(HOT_MAX);
    shares
}

fn total<'r>(rates: impl IntoIterator<Item = &'r KeyRate>) -> KeyRate {
    rates.into_iter().fold(KeyRate::default(), |sum, rate| KeyRate {
        samples: sum.samples + rate.samples,
        spread_samples: sum.spread_samples + rate.spread_samples,
        requests_per_second: sum.requests_per_second + rate.requests_per_second,
    })
}

/// Rounds to three digits, because the sample justifies no more.
fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

impl HotView {
    /// One line per hot partition; empty when the load is even.
    pub fn render(&self) -> String {
        let line = |hot: &HotPartition| {
            let primary = hot.primary.as_ref().map_or_else(String::new, |id| format!(" (on {id})"));
            let key = self.keys.iter().find(|key| key.partition == hot.partition);
            let key = key.map_or_else(String::new, |key| {
                let spread = if key.spread { ", which is spread" } else { "" };
                format!(", {:.0} % for the key with the hash {}{spread}", 100.0 * key.share, key.hash)
            });
            format!(
                "hot: partition {}{primary} gets {:.0} % of the requests here{key}\n",
                hot.partition,
                100.0 * hot.share
            )
        };
        self.partitions.iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(of: impl IntoIterator<Item = (u64, u64)>) -> BTreeMap<u64, KeyRate> {
        let rate = |samples| KeyRate { samples, spread_samples: 0, requests_per_second: samples as f64 };
        of.into_iter().map(|(hash, samples)| (hash, rate(samples))).collect()
    }

    #[test]
    fn one_key_needs_nine_tenths_of_the_samples_and_no_spread() {
        let cases = [(3, 0), (2, 0), (90, 10), (89, 11)];
        assert_eq!(
            cases.map(|(own, other)| has_one_key(&rates([(1, own), (2, other)]))),
            [true, false, true, false]
        );
        assert!(!has_one_key(
            &[(1, KeyRate { samples: 9, spread_samples: 9, requests_per_second: 9.0 })].into()
        ));
    }

    #[test]
    fn at_most_ten_keys_with_a_large_share_of_all_requests_are_reported_as_hot() {
        let count = PartitionCount::new(64).unwrap();
        let in_partition = |partition: u64, n: u64| (partition << 58) | n;
        let even = rates((0..64).flat_map(|p| (0..20).map(move |n| (in_partition(p, n), 1))));
        assert_eq!((hot_partitions(&even, count), hottest(&even, 0.0)), (vec![], vec![]));

        let mut hot = even.clone();
        hot.extend(rates([(in_partition(17, 99), 1_280)]));
        let partitions = hot_partitions(&hot, count);
        assert_eq!(partitions.len(), 1);
        assert!(partitions[0].0 == Partition(17) && (0.5..0.52).contains(&partitions[0].1), "{partitions:?}");
        assert_eq!(hottest(&hot, 0.0), [(in_partition(17, 99), 0.5)]);

        let many = rates((0..50).map(|n| (in_partition(n, 0), 100 - n)));
        let keys = hottest(&many, 0.0);
        assert!(keys.len() == HOT_MAX && keys.is_sorted_by(|a, b| a.1 >= b.1), "{keys:?}");
        assert!(hottest(&rates([(1, 2)]), 0.0).is_empty(), "two requests are chance");
    }
}
