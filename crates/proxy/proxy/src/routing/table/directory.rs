//! What the workers know of a directory: its answers, and the questions that have none yet.
//!
//! All workers share the answers, so that a key causes one question. The keys are spread over [`SHARDS`] locks.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use ringway_http::random::ordered;
use ringway_table::{AnswerCache, AnswerLimits, DirectoryAnswer, Key, TableHistory};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

const SHARDS: usize = 64;
/// Largest number of questions that wait for the task that asks. Refreshes take half of the places at most.
const QUESTIONS_MAX: usize = 4_096;

/// The answers of a directory. Clones share them.
#[derive(Debug, Clone)]
pub struct Directory {
    answers: Arc<Answers>,
    questions: mpsc::Sender<DirectoryQuestion>,
}

#[derive(Debug)]
struct Answers {
    shards: Vec<Mutex<Shard>>,
    hasher: RandomState,
    origin: Instant,
    timeout: Duration,
    /// The keys that the directory has known, and knows no longer.
    history: RwLock<TableHistory>,
}

#[derive(Debug)]
struct Shard {
    cache: AnswerCache,
    /// The keys whose question has no answer yet.
    asked: HashMap<Key, AnswerReceiver>,
}

type AnswerReceiver = watch::Receiver<Option<DirectoryAnswer>>;

/// A key for which the directory must be asked. Dropping it counts as [`DirectoryAnswer::Failed`].
#[derive(Debug)]
pub struct DirectoryQuestion {
    key: Key,
    deadline: Instant,
    has_known_pool: bool,
    answer: DirectoryAnswer,
    waiting: watch::Sender<Option<DirectoryAnswer>>,
    answers: Arc<Answers>,
}

/// A key whose pool a directory has named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryRow {
    /// The key.
    pub key: Key,
    /// The name of its pool.
    pub pool: Arc<str>,
    /// The time since the directory has named the pool.
    pub age: Duration,
}

/// The answer to a question, once it has one.
#[derive(Debug, Clone)]
pub(crate) struct PendingAnswer(AnswerReceiver);

impl Directory {
    /// A directory without answers, and the questions for it. `timeout`: how long a question may take.
    #[must_use]
    pub fn new(limits: AnswerLimits, timeout: Duration) -> (Self, mpsc::Receiver<DirectoryQuestion>) {
        let caches = (0..SHARDS).map(|_| AnswerCache::new(limits_of_shard(limits)));
        Self::of_caches(caches, RandomState::new(), Instant::now(), timeout)
    }

    /// [`Self::new`] for a directory that begins with the answers of this one.
    #[must_use]
    pub fn with_limits(
        &self,
        limits: AnswerLimits,
        timeout: Duration,
    ) -> (Self, mpsc::Receiver<DirectoryQuestion>) {
        let Answers { shards, hasher, origin, .. } = &*self.answers;
        let caches = shards.iter().map(|shard| lock(shard).cache.with_limits(limits_of_shard(limits)));
        Self::of_caches(caches, hasher.clone(), *origin, timeout)
    }

    /// [`Self::new`] for a directory that begins with the [rows](Self::rows) of another process. Each row keeps its age, so
    /// that the refreshes do not come all at once.
    #[must_use]
    pub fn with_rows(
        rows: Vec<DirectoryRow>,
        limits: AnswerLimits,
        timeout: Duration,
    ) -> (Self, mpsc::Receiver<DirectoryQuestion>) {
        let now = Instant::now();
        let origin = now.checked_sub(limits.keep).unwrap_or(now);
        let caches = (0..SHARDS).map(|_| AnswerCache::new(limits_of_shard(limits)));
        let (directory, questions) = Self::of_caches(caches, RandomState::new(), origin, timeout);
        for DirectoryRow { key, pool, age } in rows {
            if let Some(answered_at) = (now - origin).checked_sub(age) {
                directory.answers.shard(&key).cache.insert(&key, DirectoryAnswer::Pool(pool), answered_at);
            }
        }
        (directory, questions)
    }

    /// All keys whose pool is known.
    #[must_use]
    pub fn rows(&self) -> Vec<DirectoryRow> {
        let now = self.answers.origin.elapsed();
        let mut rows = Vec::new();
        for shard in &self.answers.shards {
            for (key, pool, answered_at) in lock(shard).cache.pools() {
                let age = now.saturating_sub(answered_at);
                rows.push(DirectoryRow { key: key.clone(), pool: Arc::clone(pool), age });
            }
        }
        rows
    }

    fn of_caches(
        caches: impl Iterator<Item = AnswerCache>,
        hasher: RandomState,
        origin: Instant,
        timeout: Duration,
    ) -> (Self, mpsc::Receiver<DirectoryQuestion>) {
        let shards = caches.map(|cache| Mutex::new(Shard { cache, asked: HashMap::new() })).collect();
        let answers = Arc::new(Answers { shards, hasher, origin, timeout, history: RwLock::default() });
        let (questions, receiver) = mpsc::channel(QUESTIONS_MAX);
        (Self { answers, questions }, receiver)
    }

    /// Number of keys whose pool is known.
    #[must_use]
    pub fn known_keys(&self) -> usize {
        self.answers.shards.iter().map(|shard| lock(shard).cache.pool_count()).sum()
    }

    /// The answer for a key. Asks the directory if there is none.
    pub async fn answer(&self, key: &[u8]) -> DirectoryAnswer {
        match self.find(key, Instant::now(), DirectoryAnswer::clone) {
            Ok(answer) => answer,
            Err(pending) => pending.wait(self.timeout()).await,
        }
    }

    /// The answer for a key, or [`DirectoryAnswer::Failed`] if there is none yet.
    pub(super) fn known_answer(&self, key: &[u8]) -> DirectoryAnswer {
        let (mut shard, now) = (self.answers.shard(key), self.answers.origin.elapsed());
        shard.cache.peek(key, now).cloned().unwrap_or(DirectoryAnswer::Failed)
    }

    pub(super) fn history(&self) -> &RwLock<TableHistory> {
        &self.answers.history
    }

    pub(super) fn timeout(&self) -> Duration {
        self.answers.timeout
    }

    /// Passes the known answer for a key to `read`. A stale answer causes a question, too.
    pub(super) fn find<T>(
        &self,
        key: &[u8],
        now: Instant,
        read: impl FnOnce(&DirectoryAnswer) -> T,
    ) -> Result<T, PendingAnswer> {
        let mut shard = self.answers.shard(key);
        let Some(cached) = shard.cache.get(key, now.saturating_duration_since(self.answers.origin)) else {
            return self.ask(shard, key, false).map_or_else(|| Ok(read(&DirectoryAnswer::Failed)), Err);
        };
        let (result, needs_refresh) = (read(cached.answer), cached.needs_refresh);
        if needs_refresh && self.questions.capacity() > QUESTIONS_MAX / 2 {
            self.ask(shard, key, true);
        }
        Ok(result)
    }

    /// The answer after a server of `pool` has said that it does not have the key.
    pub(super) async fn answer_again(&self, key: &[u8], pool: &str) -> DirectoryAnswer {
        // The answer to a question that is open may be older than the refusal.
        let open = self.answers.shard(key).asked.get(key).cloned();
        if let Some(receiver) = open {
            let answer = PendingAnswer(receiver).wait(self.timeout()).await;
            if !matches!(&answer, DirectoryAnswer::Pool(named) if **named == *pool) {
                return answer;
            }
        }
        let pending = {
            let mut shard = self.answers.shard(key);
            match shard.cache.peek(key, self.answers.origin.elapsed()) {
                Some(DirectoryAnswer::Pool(newer)) if **newer != *pool => {
                    return DirectoryAnswer::Pool(Arc::clone(newer));
                }
                _ => self.ask(shard, key, false),
            }
        };
        match pending {
            Some(pending) => pending.wait(self.timeout()).await,
            None => DirectoryAnswer::Failed,
        }
    }

    /// The pool of a key has failed a request. Asks for the key, unless its answer is new.
    #[cold]
    pub(super) fn doubt(&self, key: &[u8]) -> Option<PendingAnswer> {
        let mut shard = self.answers.shard(key);
        let is_due = shard.cache.doubt(key, self.answers.origin.elapsed());
        is_due.then(|| self.ask(shard, key, true)).flatten()
    }

    /// The known answer for a key, after that of a question that is open.
    pub(super) async fn newest_answer(&self, key: &[u8]) -> DirectoryAnswer {
        let open = self.answers.shard(key).asked.get(key).cloned();
        if let Some(receiver) = open {
            PendingAnswer(receiver).wait(self.timeout()).await;
        }
        self.known_answer(key)
    }

    /// Asks for a key, unless that has been done. `None`: too many questions wait.
    #[cold]
    fn ask(
        &self,
        mut shard: MutexGuard<'_, Shard>,
        key: &[u8],
        has_known_pool: bool,
    ) -> Option<PendingAnswer> {
        if let Some(receiver) = shard.asked.get(key) {
            return Some(PendingAnswer(receiver.clone()));
        }
        let place = self.questions.try_reserve().ok()?;
        let (waiting, receiver) = watch::channel(None);
        shard.asked.insert(key.into(), receiver.clone());
        // A question takes the lock when it is dropped, which the channel may do at once.
        drop(shard);
        let (deadline, answers) = (Instant::now() + self.timeout(), Arc::clone(&self.answers));
        place.send(DirectoryQuestion {
            key: key.into(),
            deadline,
            has_known_pool,
            answer: DirectoryAnswer::Failed,
            waiting,
            answers,
        });
        Some(PendingAnswer(receiver))
    }
}

impl Answers {
    fn shard(&self, key: &[u8]) -> MutexGuard<'_, Shard> {
        lock(&self.shards[self.hasher.hash_one(key) as usize % SHARDS])
    }
}

fn limits_of_shard(limits: AnswerLimits) -> AnswerLimits {
    AnswerLimits { bytes: limits.bytes / SHARDS, ..limits }
}

fn lock(shard: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

impl DirectoryQuestion {
    /// The key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// When the requests that wait for the answer give up.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether an earlier answer is in use, and no server has refused the key with 421.
    #[must_use]
    pub fn has_known_pool(&self) -> bool {
        self.has_known_pool
    }

    /// Up to `count` other keys for which the directory has named a pool. Another `round` gives other keys, if there are any.
    #[must_use]
    pub fn other_known_keys(&self, count: usize, round: usize) -> Vec<Key> {
        let mut keys = Vec::new();
        for at in (0..SHARDS).map(|step| round.wrapping_add(step) % SHARDS) {
            let cache = &lock(&self.answers.shards[at]).cache;
            let first = round / SHARDS % cache.pool_count().max(1);
            let all = cache.keys_with_pool().skip(first).chain(cache.keys_with_pool().take(first));
            keys.extend(all.filter(|key| **key != self.key).take(count - keys.len()).cloned());
            if keys.len() == count {
                break;
            }
        }
        keys
    }

    /// Remembers the answer, and wakes the requests that wait for it.
    pub fn answer(mut self, answer: DirectoryAnswer) {
        self.answer = answer;
    }
}

impl Drop for DirectoryQuestion {
    fn drop(&mut self) {
        let (mut shard, now) = (self.answers.shard(&self.key), self.answers.origin.elapsed());
        if self.answer == DirectoryAnswer::Unlisted
            && matches!(shard.cache.peek(&self.key, now), Some(DirectoryAnswer::Pool(_)))
        {
            self.answers.history.write().unwrap_or_else(PoisonError::into_inner).add_removed(&self.key);
        }
        shard.cache.insert(&self.key, self.answer.clone(), now);
        shard.asked.remove(&self.key);
        self.waiting.send_replace(Some(self.answer.clone()));
    }
}

impl PendingAnswer {
    pub(super) async fn wait(mut self, timeout: Duration) -> DirectoryAnswer {
        let answer = tokio::time::timeout(timeout, ordered(self.0.wait_for(Option::is_some))).await;
        answer.ok().and_then(|answer| answer.ok()?.clone()).unwrap_or(DirectoryAnswer::Failed)
    }
}
