//! Finds the keys with the most requests: records the key hashes of a sample of all requests in the last minute.
//!
//! A request only decrements a counter, and one of [`SAMPLE_EVERY`] also writes a sample. The samples are counted when
//! they are read.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// One of this many requests is sampled, on average.
pub const SAMPLE_EVERY: u64 = 64;
/// Maximum number of samples per worker, which take 48 KiB. New ones overwrite the oldest.
const SAMPLES_MAX: usize = 2_048;
/// Older samples are ignored.
const WINDOW: Duration = Duration::from_secs(60);
/// The minimum time over which a rate is computed. A shorter one would give random results.
const SPAN_MIN: Duration = Duration::from_secs(1);

/// The sampled requests for one key.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct KeyRate {
    /// The number of sampled requests.
    pub samples: u64,
    /// The part of `samples` that `spread` was free to send to any backend.
    pub spread_samples: u64,
    /// Requests per second, estimated from the samples.
    pub requests_per_second: f64,
}

/// The samples of one worker. Only that worker writes them, and scrapes read them.
#[derive(Debug)]
pub(crate) struct KeySampler {
    /// Requests to skip before the next sample.
    until_next_sample: AtomicU64,
    is_next_spread: AtomicBool,
    /// State of the random generator for the gaps. With constant gaps, a client that requests its keys in turn would
    /// always be sampled at the same key.
    random: AtomicU64,
    /// Number of samples taken so far.
    sample_count: AtomicU64,
    since: Instant,
    samples: OnceLock<Box<[KeySample]>>,
}

/// One sample. While a sample is overwritten, a scrape may combine the hash and the time of two samples. That
/// miscounts one sample.
#[derive(Debug, Default)]
struct KeySample {
    hash: AtomicU64,
    /// Milliseconds since [`KeySampler::since`].
    at: AtomicU64,
    is_spread: AtomicBool,
}

impl KeySampler {
    pub(crate) fn new() -> Self {
        Self {
            until_next_sample: AtomicU64::new(SAMPLE_EVERY / 2),
            is_next_spread: AtomicBool::new(false),
            random: AtomicU64::new(0x9e37_79b9_7f4a_7c15),
            sample_count: AtomicU64::new(0),
            since: Instant::now(),
            samples: OnceLock::new(),
        }
    }

    /// Counts a request for the key with this hash.
    #[inline]
    pub(crate) fn request(&self, hash: impl FnOnce() -> u64) {
        match self.until_next_sample.load(Ordering::Relaxed) {
            0 => self.record_sample(hash()),
            left => self.until_next_sample.store(left - 1, Ordering::Relaxed),
        }
    }

    /// Says that the next request belongs to [`KeyRate::spread_samples`]. Other requests so need no argument for it.
    pub(crate) fn mark_next_as_spread(&self) {
        self.is_next_spread.store(self.until_next_sample.load(Ordering::Relaxed) == 0, Ordering::Relaxed);
    }

    #[cold]
    fn record_sample(&self, hash: u64) {
        let mut random = self.random.load(Ordering::Relaxed);
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        self.random.store(random, Ordering::Relaxed);
        // Skips 0 to 126 requests, 63 on average.
        self.until_next_sample.store(random % (2 * SAMPLE_EVERY - 1), Ordering::Relaxed);
        let sample_count = self.sample_count.load(Ordering::Relaxed);
        let samples = self.samples.get_or_init(|| (0..SAMPLES_MAX).map(|_| KeySample::default()).collect());
        let sample = &samples[sample_count as usize % SAMPLES_MAX];
        sample.hash.store(hash, Ordering::Relaxed);
        sample.is_spread.store(self.is_next_spread.swap(false, Ordering::Relaxed), Ordering::Relaxed);
        sample.at.store(self.since.elapsed().as_millis() as u64, Ordering::Relaxed);
        self.sample_count.store(sample_count + 1, Ordering::Relaxed);
    }

    /// Adds the key rates of the last minute to `keys`, by key hash.
    pub(crate) fn add_to(&self, keys: &mut BTreeMap<u64, KeyRate>) {
        let Some(samples) = self.samples.get() else { return };
        let sample_count = self.sample_count.load(Ordering::Relaxed) as usize;
        let now = self.since.elapsed();
        let ages: Vec<(&KeySample, Duration)> = samples[..sample_count.min(SAMPLES_MAX)]
            .iter()
            .map(|sample| {
                let at = Duration::from_millis(sample.at.load(Ordering::Relaxed));
                (sample, now.saturating_sub(at))
            })
            .collect();
        let oldest = ages.iter().map(|(_, age)| *age).max().unwrap_or_default();
        // If samples were overwritten, the remaining ones cover less time.
        let covered = if sample_count > SAMPLES_MAX { oldest } else { now };
        let span = covered.min(WINDOW).max(SPAN_MIN).as_secs_f64();
        for (sample, _) in ages.into_iter().filter(|(_, age)| *age <= WINDOW) {
            let key = keys.entry(sample.hash.load(Ordering::Relaxed)).or_default();
            key.samples += 1;
            key.spread_samples += u64::from(sample.is_spread.load(Ordering::Relaxed));
            key.requests_per_second += SAMPLE_EVERY as f64 / span;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(sampler: &KeySampler) -> BTreeMap<u64, KeyRate> {
        let mut keys = BTreeMap::new();
        sampler.add_to(&mut keys);
        keys
    }

    #[tokio::test(start_paused = true)]
    async fn key_sampler_estimates_the_request_rate_of_a_hot_key() {
        let sampler = KeySampler::new();
        assert!(rates(&sampler).is_empty());
        for second in 0..20_u64 {
            // Two kinds of keys in turn: with constant gaps between samples, one kind would never be sampled.
            for n in 0..8_000_u64 {
                sampler.request(|| if n % 2 == 0 { 7 } else { 1_000 + second * 8_000 + n });
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let keys = rates(&sampler);
        let (hot, all) = (keys[&7], keys.values().map(|key| key.requests_per_second).sum::<f64>());
        assert!((3_400.0..4_600.0).contains(&hot.requests_per_second), "{hot:?}");
        assert!((7_000.0..9_000.0).contains(&all), "{all}");
        assert!(keys.len() <= SAMPLES_MAX, "bounded whatever the keys");
        tokio::time::advance(WINDOW * 2).await;
        assert!(rates(&sampler).is_empty(), "what was hot is not");
    }

    #[tokio::test(start_paused = true)]
    async fn key_sampler_finds_a_hot_key_in_300_requests() {
        let sampler = KeySampler::new();
        (0..300).for_each(|_| sampler.request(|| 7));
        assert!(rates(&sampler)[&7].samples >= 3);
    }
}
