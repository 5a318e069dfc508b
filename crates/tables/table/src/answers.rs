//! The answers of a directory, which is a service that says in which pool a key lives.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::rows::Key;

/// How long it is remembered that the directory does not know a key. The customer may be signing up.
pub(crate) const UNLISTED_TIME: Duration = Duration::from_secs(3);
/// Pause before a question that got no answer is asked again.
pub const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Memory that an entry takes beside its key, with the free slots of its map.
const ENTRY_BYTES: usize = 144;
/// Keys without a pool get one part in this many of the memory.
const WITHOUT_POOL_DIVISOR: usize = 16;

/// What a directory has said about a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectoryAnswer {
    /// The key lives in this pool.
    Pool(Arc<str>),
    /// The directory does not know the key.
    Unlisted,
    /// The directory gave no valid answer.
    Failed,
}

/// How long answers are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AnswerLimits {
    /// After this time, the next request for the key causes a question. The request does not wait for it.
    pub fresh: Duration,
    /// After this time, an answer is not used any more.
    pub keep: Duration,
    /// Memory for all answers, in bytes.
    pub bytes: usize,
}

/// An answer that can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CachedAnswer<'a> {
    /// The answer.
    pub answer: &'a DirectoryAnswer,
    /// The directory should be asked again.
    pub needs_refresh: bool,
}

/// Answers in bounded memory. Keys without a pool have a bound of their own, so invented keys displace no real ones.
#[derive(Debug)]
pub struct AnswerCache {
    limits: AnswerLimits,
    with_pool: Generations,
    without_pool: Generations,
}

#[derive(Debug)]
struct CacheEntry {
    answer: DirectoryAnswer,
    answered_at: Duration,
    refresh_at: Duration,
}

/// Forgets the entries that were not used for the longest time. When `recent` has half of the memory, it replaces `older`.
#[derive(Debug, Default)]
struct Generations {
    recent: HashMap<Key, CacheEntry>,
    older: HashMap<Key, CacheEntry>,
    recent_bytes: usize,
    bytes_max: usize,
}

impl AnswerCache {
    /// An empty cache.
    #[must_use]
    pub fn new(limits: AnswerLimits) -> Self {
        let of = |bytes_max| Generations { bytes_max, ..Generations::default() };
        let part = limits.bytes / WITHOUT_POOL_DIVISOR;
        Self { limits, with_pool: of(limits.bytes - part), without_pool: of(part) }
    }

    /// A cache with other limits that has the pools of this one.
    #[must_use]
    pub fn with_limits(&self, limits: AnswerLimits) -> Self {
        let mut cache = Self::new(limits);
        for (key, entry) in self.with_pool.older.iter().chain(&self.with_pool.recent) {
            cache.insert(key, entry.answer.clone(), entry.answered_at);
        }
        cache
    }

    /// Each key with its pool and the time of that answer. The keys that were used lately come last.
    pub fn pools(&self) -> impl Iterator<Item = (&Key, &Arc<str>, Duration)> {
        let entries = self.with_pool.older.iter().chain(&self.with_pool.recent);
        entries.filter_map(|(key, entry)| match &entry.answer {
            DirectoryAnswer::Pool(pool) => Some((key, pool, entry.answered_at)),
            DirectoryAnswer::Unlisted | DirectoryAnswer::Failed => None,
        })
    }

    /// The pool of a key has failed a request. Returns whether the directory should be asked: once in [`RETRY_PAUSE`].
    pub fn doubt(&mut self, key: &[u8], now: Duration) -> bool {
        let has_just_failed = self.without_pool.get(key).is_some_and(|entry| now < entry.refresh_at);
        !has_just_failed
            && self.with_pool.get(key).is_some_and(|entry| now >= entry.answered_at + RETRY_PAUSE)
    }

    /// The keys with a pool, first those that were used lately.
    pub fn keys_with_pool(&self) -> impl Iterator<Item = &Key> {
        self.with_pool.recent.keys().chain(self.with_pool.older.keys())
    }

    /// The answer for a key, unless it is too old. `now`: any clock that does not go back. A refresh is asked for once in
    /// [`RETRY_PAUSE`].
    pub fn get(&mut self, key: &[u8], now: Duration) -> Option<CachedAnswer<'_>> {
        let entry = self.entry(key, now)?;
        let needs_refresh = now >= entry.refresh_at;
        if needs_refresh {
            entry.refresh_at = now + RETRY_PAUSE;
        }
        Some(CachedAnswer { answer: &entry.answer, needs_refresh })
    }

    /// [`Self::get`] for a caller that refreshes nothing.
    pub fn peek(&mut self, key: &[u8], now: Duration) -> Option<&DirectoryAnswer> {
        self.entry(key, now).map(|entry| &entry.answer)
    }

    fn entry(&mut self, key: &[u8], now: Duration) -> Option<&mut CacheEntry> {
        let keep = self.limits.keep;
        let with_pool = self.with_pool.get(key).filter(|entry| now < entry.answered_at + keep);
        with_pool.or_else(|| self.without_pool.get(key).filter(|entry| now < entry.refresh_at))
    }

    /// Remembers an answer. [`DirectoryAnswer::Failed`] leaves an earlier pool in use.
    pub fn insert(&mut self, key: &[u8], answer: DirectoryAnswer, now: Duration) {
        let (generations, time) = match answer {
            DirectoryAnswer::Pool(_) => {
                self.without_pool.remove(key);
                (&mut self.with_pool, self.limits.fresh)
            }
            DirectoryAnswer::Unlisted => {
                self.with_pool.remove(key);
                (&mut self.without_pool, UNLISTED_TIME)
            }
            DirectoryAnswer::Failed => (&mut self.without_pool, RETRY_PAUSE),
        };
        generations.remove(key);
        generations.insert(key.into(), CacheEntry { answer, answered_at: now, refresh_at: now + time });
    }

    /// Number of keys with a pool.
    #[must_use]
    pub fn pool_count(&self) -> usize {
        self.with_pool.recent.len() + self.with_pool.older.len()
    }
}

impl Generations {
    fn get(&mut self, key: &[u8]) -> Option<&mut CacheEntry> {
        if !self.recent.contains_key(key) {
            let (key, entry) = self.older.remove_entry(key)?;
            self.insert(key, entry);
        }
        self.recent.get_mut(key)
    }

    /// Adds a key that has no entry.
    fn insert(&mut self, key: Key, entry: CacheEntry) {
        let bytes = key.len() + ENTRY_BYTES;
        if self.recent_bytes + bytes > self.bytes_max / 2 {
            self.older = std::mem::take(&mut self.recent);
            self.recent_bytes = 0;
        }
        self.recent_bytes += bytes;
        self.recent.insert(key, entry);
    }

    fn remove(&mut self, key: &[u8]) {
        if self.recent.remove(key).is_some() {
            self.recent_bytes -= key.len() + ENTRY_BYTES;
        }
        self.older.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn cache() -> AnswerCache {
        AnswerCache::new(AnswerLimits { fresh: S * 10, keep: S * 100, bytes: 1 << 20 })
    }

    fn north() -> DirectoryAnswer {
        DirectoryAnswer::Pool("north".into())
    }

    fn get(cache: &mut AnswerCache, key: &str, now: Duration) -> Option<(DirectoryAnswer, bool)> {
        cache.get(key.as_bytes(), now).map(|cached| (cached.answer.clone(), cached.needs_refresh))
    }

    #[test]
    fn stale_answer_is_used_while_the_directory_fails_until_it_is_too_old() {
        let mut cache = cache();
        cache.insert(b"ada", north(), Duration::ZERO);
        assert_eq!(get(&mut cache, "ada", S * 9), Some((north(), false)));
        assert_eq!(get(&mut cache, "ada", S * 10), Some((north(), true)));
        assert_eq!(get(&mut cache, "ada", S * 10), Some((north(), false)), "one refresh at a time");
        cache.insert(b"ada", DirectoryAnswer::Failed, S * 10);
        assert_eq!(get(&mut cache, "ada", S * 99), Some((north(), true)));
        assert_eq!(get(&mut cache, "ada", S * 100), None);
    }

    #[test]
    fn failing_pool_causes_one_question_a_second() {
        let mut cache = cache();
        cache.insert(b"ada", north(), Duration::ZERO);
        assert_eq!([S / 2, S].map(|now| cache.doubt(b"ada", now)), [false, true]);
        cache.insert(b"ada", DirectoryAnswer::Failed, S);
        assert_eq!([S * 3 / 2, S * 2].map(|now| cache.doubt(b"ada", now)), [false, true]);
    }

    #[test]
    fn answers_keep_their_age_under_new_limits() {
        let mut before = cache();
        before.insert(b"ada", north(), S);
        let mut cache = before.with_limits(AnswerLimits { fresh: S, keep: S * 200, bytes: 1 << 20 });
        assert_eq!(get(&mut cache, "ada", S * 2), Some((north(), true)));
        assert!(get(&mut cache, "ada", S * 200).is_some() && get(&mut cache, "ada", S * 201).is_none());
    }

    #[test]
    fn unlisted_key_loses_its_pool_and_is_asked_again_after_some_seconds() {
        let mut cache = cache();
        cache.insert(b"ada", north(), Duration::ZERO);
        cache.insert(b"ada", DirectoryAnswer::Unlisted, S);
        assert_eq!(get(&mut cache, "ada", S * 2), Some((DirectoryAnswer::Unlisted, false)));
        assert_eq!(get(&mut cache, "ada", S + UNLISTED_TIME), None);
    }

    #[test]
    fn invented_keys_take_bounded_memory_and_displace_no_key_with_a_pool() {
        let mut cache = cache();
        cache.insert(b"ada", north(), Duration::ZERO);
        (0..100_000).for_each(|n| cache.insert(format!("x{n}").as_bytes(), DirectoryAnswer::Unlisted, S));
        assert_eq!(get(&mut cache, "ada", S), Some((north(), false)));
        let entries = cache.without_pool.recent.len() + cache.without_pool.older.len();
        assert!(entries * ENTRY_BYTES <= (1 << 20) / WITHOUT_POOL_DIVISOR, "{entries}");
    }

    #[test]
    fn full_cache_forgets_unused_keys_and_keeps_used_ones() {
        let mut cache = cache();
        cache.insert(b"used", north(), Duration::ZERO);
        cache.insert(b"unused", north(), Duration::ZERO);
        for n in 0..20_000 {
            cache.insert(format!("user-{n}").as_bytes(), north(), S);
            assert!(get(&mut cache, "used", S).is_some());
        }
        assert_eq!(get(&mut cache, "unused", S), None);
        assert!(cache.pool_count() * ENTRY_BYTES <= 1 << 20);
    }
}
