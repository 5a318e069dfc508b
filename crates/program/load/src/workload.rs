//! The operations of the load: shares, key distributions and the YCSB workloads.

use ringway_base::{Rng, mix};

/// The longest scan of workload E, as in YCSB's own settings.
pub const SCAN_LENGTH_MAX: u64 = 100;

/// One of the YCSB core workloads (Cooper et al. 2010, table 2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preset {
    /// Half reads, half unconditional writes, which YCSB calls updates.
    A,
    /// 95 % reads, 5 % unconditional writes.
    B,
    /// Only reads.
    C,
    /// 95 % reads of recently inserted keys, 5 % inserts.
    D,
    /// 95 % short scans, 5 % inserts. A key-value store has no scans, so each becomes 1 to [`SCAN_LENGTH_MAX`] reads of
    /// consecutive keys that are due at the same time. `rate` counts scans.
    E,
    /// Half reads, half read-modify-writes: a read, and then a write on the condition that the value has not changed.
    F,
}

/// The shares of the operations. The rest up to 1 are unconditional writes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Mix {
    /// Share of reads.
    pub reads: f64,
    /// Share of deletes.
    pub deletes: f64,
    /// Share of inserts, which write keys that did not exist at the start.
    pub inserts: f64,
    /// Share of scans.
    pub scans: f64,
    /// Share of read-modify-writes.
    pub updates: f64,
}

impl Mix {
    /// A mix of reads, deletes and, for the rest, writes.
    #[must_use]
    pub fn of(reads: f64, deletes: f64) -> Self {
        Self { reads, deletes, inserts: 0.0, scans: 0.0, updates: 0.0 }
    }

    /// The mix of a preset.
    #[must_use]
    pub fn preset(preset: Preset) -> Self {
        let none = Self::of(0.0, 0.0);
        match preset {
            Preset::A => Self::of(0.5, 0.0),
            Preset::B => Self::of(0.95, 0.0),
            Preset::C => Self::of(1.0, 0.0),
            Preset::D => Self { reads: 0.95, inserts: 0.05, ..none },
            Preset::E => Self { scans: 0.95, inserts: 0.05, ..none },
            Preset::F => Self { reads: 0.5, updates: 0.5, ..none },
        }
    }
}

/// Which keys are popular.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    /// All keys are equally popular.
    Uniform,
    /// Zipf's law with this exponent, 0 < theta < 1; the popular keys are scattered over the key space by a hash, as
    /// in YCSB's scrambled generator.
    Zipf(f64),
    /// Zipf's law with this exponent. The key that was inserted last is the most popular (YCSB's "latest").
    Latest(f64),
}

/// The exponent that YCSB uses.
pub const THETA: f64 = 0.99;

/// Random ranks by Zipf's law; rank 0 is the most frequent.
///
/// *Source*: Gray et al., *Quickly Generating Billion-Record Synthetic Databases* (SIGMOD 1994), as in YCSB's
/// `ZipfianGenerator`. *Deviation*: YCSB's scrambled generator always draws from ten billion ranks and maps them to the
/// keys. Here the number of ranks equals the number of keys, so theta has its usual effect for any number of keys.
///
/// *Cost*: O(items) to create, O(1) for each draw.
#[derive(Debug, Clone)]
pub struct Zipf {
    items: u64,
    theta: f64,
    alpha: f64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    /// The distribution over `items` ranks. Zero is treated as one.
    #[must_use]
    pub fn new(items: u64, theta: f64) -> Self {
        let items = items.max(1);
        let zeta = |n: u64| (1..=n).map(|rank| 1.0 / (rank as f64).powf(theta)).sum::<f64>();
        let (all, two) = (zeta(items), zeta(2.min(items)));
        let eta = (1.0 - (2.0 / items as f64).powf(1.0 - theta)) / (1.0 - two / all);
        Self { items, theta, alpha: 1.0 / (1.0 - theta), zeta: all, eta }
    }

    /// Draws a rank.
    pub fn draw(&self, random: &mut Rng) -> u64 {
        let u = random.fraction();
        let uz = u * self.zeta;
        if uz < 1.0 || self.items == 1 {
            return 0;
        }
        if uz < 1.0 + 0.5_f64.powf(self.theta) {
            return 1;
        }
        let rank = self.items as f64 * (self.eta * u - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.items - 1)
    }
}

/// The operation of an arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// A read of a key.
    Read(u32),
    /// An unconditional write.
    Write(u32),
    /// A delete.
    Delete(u32),
    /// A read and then a conditional write.
    Update(u32),
    /// Reads of this many consecutive keys.
    Scan {
        /// The first key.
        first: u32,
        /// How many.
        count: u32,
    },
}

/// The sequence of operations of one run. The same seed gives the same sequence.
#[derive(Debug)]
pub struct Workload {
    mix: Mix,
    distribution: Distribution,
    zipf: Option<Zipf>,
    random: Rng,
    /// Number of keys that exist from the start.
    keys: u32,
    /// Number of keys that inserts may add.
    insert_capacity: u32,
    inserted: u32,
    /// The keys of a file's lines, which replace the distribution. Empty without such a file.
    lines: Vec<u32>,
    lines_taken: u64,
}

impl Workload {
    /// `insert_capacity` is the number of keys that inserts may add. Further inserts write the added keys again, from
    /// the first one on.
    #[must_use]
    pub fn new(mix: Mix, distribution: Distribution, keys: u32, insert_capacity: u32, seed: u64) -> Self {
        let zipf = match distribution {
            Distribution::Uniform => None,
            Distribution::Zipf(theta) | Distribution::Latest(theta) => {
                Some(Zipf::new(u64::from(keys), theta))
            }
        };
        Self {
            mix,
            distribution,
            zipf,
            random: Rng::new(seed),
            keys,
            insert_capacity,
            inserted: 0,
            lines: Vec::new(),
            lines_taken: 0,
        }
    }

    /// Takes these keys in their order, again and again, in place of the distribution. No keys change nothing.
    pub(crate) fn in_order(self, lines: Vec<u32>) -> Self {
        Self { lines, ..self }
    }

    /// How far the load has come in the keys of [`Self::in_order`].
    pub(crate) fn lines_taken(&self) -> u64 {
        self.lines_taken
    }

    /// The operation of the next arrival.
    pub(crate) fn next_operation(&mut self) -> Operation {
        let Mix { reads, deletes, inserts, scans, updates } = self.mix;
        let mut dice = self.random.fraction();
        let mut is_drawn = |share: f64| {
            dice -= share;
            dice < 0.0
        };
        if is_drawn(reads) {
            Operation::Read(self.key())
        } else if is_drawn(deletes) {
            Operation::Delete(self.key())
        } else if is_drawn(inserts) {
            Operation::Write(self.insert())
        } else if is_drawn(scans) {
            let first = self.key();
            let count = 1 + self.random.below(SCAN_LENGTH_MAX);
            let existing = self.keys + self.inserted.min(self.insert_capacity);
            Operation::Scan { first, count: (count as u32).min(existing - first) }
        } else if is_drawn(updates) {
            Operation::Update(self.key())
        } else {
            Operation::Write(self.key())
        }
    }

    /// Draws an existing key.
    pub fn key(&mut self) -> u32 {
        if let Some(line) = self.lines_taken.checked_rem(self.lines.len() as u64) {
            self.lines_taken += 1;
            return self.lines[line as usize];
        }
        let existing = u64::from(self.keys) + u64::from(self.inserted.min(self.insert_capacity));
        let key = match (self.distribution, &self.zipf) {
            (Distribution::Zipf(_), Some(zipf)) => mix(zipf.draw(&mut self.random)) % u64::from(self.keys),
            (Distribution::Latest(_), Some(zipf)) => {
                let newest = u64::from(self.keys)
                    + u64::from(self.inserted.saturating_sub(1) % self.insert_capacity.max(1));
                let newest = if self.inserted == 0 { u64::from(self.keys) - 1 } else { newest };
                (newest + existing - zipf.draw(&mut self.random)) % existing
            }
            _ => self.random.below(existing),
        };
        key as u32
    }

    fn insert(&mut self) -> u32 {
        if self.insert_capacity == 0 {
            return self.key();
        }
        let key = self.keys + self.inserted % self.insert_capacity;
        self.inserted = self.inserted.saturating_add(1);
        key
    }
}

/// The name of a key in requests.
#[must_use]
pub fn key_name(key: u32) -> String {
    format!("k{key:08}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipf_generator_matches_the_zipf_distribution() {
        let (items, draws) = (1_000_u64, 400_000);
        let zipf = Zipf::new(items, THETA);
        let mut random = Rng::new(42);
        let mut counts = vec![0_u64; items as usize];
        (0..draws).for_each(|_| counts[zipf.draw(&mut random) as usize] += 1);
        let zeta: f64 = (1..=items).map(|rank| (rank as f64).powf(-THETA)).sum();
        // The first two ranks are drawn exactly, so each of them is checked. The other ranks are approximated, so only
        // ranges of them are checked.
        for rank in [0, 1] {
            let expected = f64::from(draws) * (rank as f64 + 1.0).powf(-THETA) / zeta;
            let found = counts[rank] as f64;
            assert!((found / expected - 1.0).abs() < 0.03, "rank {rank}: {found}, not {expected}");
        }
        let share =
            |range: std::ops::Range<usize>| counts[range].iter().sum::<u64>() as f64 / f64::from(draws);
        let exact = |range: std::ops::Range<usize>| {
            range.map(|rank| (rank as f64 + 1.0).powf(-THETA)).sum::<f64>() / zeta
        };
        for range in [0..10, 10..100, 100..1_000] {
            let (found, expected) = (share(range.clone()), exact(range.clone()));
            assert!((found - expected).abs() < 0.03, "{range:?}: {found}, not {expected}");
        }
    }

    #[test]
    fn popular_zipf_keys_are_scattered_over_the_key_space() {
        let mut workload = Workload::new(Mix::of(1.0, 0.0), Distribution::Zipf(THETA), 1_000, 0, 1);
        let mut counts = vec![0_u32; 1_000];
        (0..100_000).for_each(|_| counts[workload.key() as usize] += 1);
        let hottest = (0..1_000).max_by_key(|key| counts[*key]).unwrap();
        assert_eq!(hottest as u64, mix(0) % 1_000);
        assert!(counts[hottest] > 10_000, "{}", counts[hottest]);
    }

    #[test]
    fn ycsb_workloads_have_the_operation_shares_that_ycsb_defines() {
        let count = |preset| {
            let mut workload = Workload::new(Mix::preset(preset), Distribution::Uniform, 100, 1_000, 3);
            let mut counts = [0_u32; 5];
            for _ in 0..10_000 {
                counts[match workload.next_operation() {
                    Operation::Read(_) => 0,
                    Operation::Write(_) => 1,
                    Operation::Delete(_) => 2,
                    Operation::Update(_) => 3,
                    Operation::Scan { first, count } => {
                        assert!(count >= 1 && u64::from(count) <= SCAN_LENGTH_MAX && first + count <= 1_100);
                        4
                    }
                }] += 1;
            }
            counts.map(|count| (f64::from(count) / 100.0).round() as u32)
        };
        let about = |found: [u32; 5], expected: [u32; 5]| {
            assert!(found.iter().zip(expected).all(|(a, b)| a.abs_diff(b) <= 2), "{found:?} {expected:?}");
        };
        about(count(Preset::A), [50, 50, 0, 0, 0]);
        about(count(Preset::B), [95, 5, 0, 0, 0]);
        about(count(Preset::C), [100, 0, 0, 0, 0]);
        about(count(Preset::D), [95, 5, 0, 0, 0]);
        about(count(Preset::E), [0, 5, 0, 0, 95]);
        about(count(Preset::F), [50, 0, 0, 50, 0]);
    }

    #[test]
    fn latest_distribution_prefers_the_newest_keys() {
        let mut workload = Workload::new(Mix::preset(Preset::D), Distribution::Latest(THETA), 100, 1_000, 3);
        for _ in 0..500 {
            workload.insert();
        }
        let mut counts = vec![0_u32; 1_100];
        (0..10_000).for_each(|_| counts[workload.key() as usize] += 1);
        assert_eq!((0..1_100).max_by_key(|key| counts[*key]), Some(599));
        assert_eq!(counts[600..].iter().sum::<u32>(), 0);
    }

    #[test]
    fn each_operation_takes_the_next_line_and_the_first_line_follows_the_last() {
        let mut workload =
            Workload::new(Mix::of(0.4, 0.3), Distribution::Uniform, 3, 0, 1).in_order(vec![2, 2, 0, 1, 2]);
        let keys = (0..50).map(|_| match workload.next_operation() {
            Operation::Read(key) | Operation::Write(key) | Operation::Delete(key) => key,
            other => panic!("{other:?}"),
        });
        assert_eq!(Vec::from_iter(keys), [2, 2, 0, 1, 2].repeat(10));
        assert_eq!(workload.lines_taken(), 50);
    }

    #[test]
    fn same_seed_gives_the_same_operations() {
        let stream = |seed| {
            let mut workload = Workload::new(Mix::of(0.5, 0.1), Distribution::Zipf(0.5), 50, 0, seed);
            (0..100).map(|_| workload.next_operation()).collect::<Vec<_>>()
        };
        assert_eq!(stream(1), stream(1));
        assert_ne!(stream(1), stream(2));
    }
}
