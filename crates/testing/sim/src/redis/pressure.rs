//! Runs with moves in which some keys are large, or in which the servers are caches that evict keys and records.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use super::audit::Invariant;
use super::decisions::record::{self, Summary};
use super::model::Server;
use super::moves::database_of;
use super::transactions::WATCHED_KEYS;
use super::world::{FAULTS_END, SERVERS, World};

/// The times of `DUMP` and `RESTORE` in milliseconds, for a key that a client keeps writing. Some are longer than an
/// inspection may take, and together than commands wait for a server that is down.
const COPY_TIMES: [[u64; 2]; 3] = [[200, 600], [600, 2_400], [2_300, 600]];
/// The same for a key that no client uses.
const QUIET_KEY: (&str, [u64; 2]) = ("sstored40", [200, 500]);

#[derive(Default)]
pub(super) struct Pressure {
    has_caches: bool,
    large_keys: BTreeMap<Vec<u8>, [Duration; 2]>,
    evicted: BTreeSet<Rc<str>>,
    /// The number of copies of each large key since the operator's last order.
    copies: BTreeMap<Vec<u8>, u32>,
}

impl Pressure {
    pub(super) fn new(seed: u64) -> Self {
        let keys = [(WATCHED_KEYS[0], COPY_TIMES[(seed / 3 % 3) as usize]), QUIET_KEY]
            .into_iter()
            .filter(|_| seed % 3 == 1);
        let large_keys = keys.map(|(key, times)| (key.into(), times.map(Duration::from_millis))).collect();
        Self { has_caches: seed % 5 == 2, large_keys, ..Self::default() }
    }

    pub(super) fn equip(&self, server: &mut Server) {
        (server.is_cache, server.large_keys) = (self.has_caches, self.large_keys.clone());
    }

    /// Large keys delay the end of a move, most of all if a mover has died in a long hold.
    pub(super) fn further_time(&self) -> Duration {
        Duration::from_secs(if self.large_keys.is_empty() { 0 } else { 20 })
    }

    pub(super) fn has_large_keys(&self) -> bool {
        !self.large_keys.is_empty()
    }

    pub(super) fn note_order(&mut self) {
        self.copies.clear();
    }

    /// Whether any server has evicted the key. It may be missing then, but may have no old value.
    pub(super) fn has_evicted(&self, key: &str) -> bool {
        self.evicted.contains(key)
    }
}

impl World {
    pub(super) fn has_caches(&self) -> bool {
        self.pressure.has_caches
    }

    pub(super) fn tick_pressure(&mut self) {
        for shard in &mut self.shards {
            if self.hosts[shard.primary].server.busy_until > self.now {
                (shard.calm_since, self.operator.busy_at) = (self.now, self.now);
            }
        }
        if self.has_caches() && self.is_moving() {
            let (host, commands) = (self.shards[self.rng.below(SERVERS)].primary, &self.audit.commands);
            let Some(key) =
                self.rng.pick(&commands[commands.len().saturating_sub(20)..]).map(|it| Rc::clone(&it.key))
            else {
                return;
            };
            self.evict(host, database_of(key.as_bytes()), &key);
            self.pressure.evicted.insert(key);
        }
    }

    /// Now and then, a cache soon evicts a step of a move that it has just stored.
    pub(super) fn aim_at_record(&mut self, host: usize, record: &Summary) {
        let chance = if record.stage.as_deref() == Some("held") { 4 } else { 20 };
        let is_step = record.is_serving && record.stage.as_ref().is_some_and(|stage| stage != "done");
        if self.has_caches() && is_step && self.now < FAULTS_END && self.rng.below(chance) == 0 {
            let delay = self.rng.time(Duration::ZERO, 12 * self.latency_max);
            self.after(delay, move |world| {
                world.note(format!("host {host} evicts the record"));
                world.count("record evicted in a move");
                world.evict(host, 0, record::KEY);
                // The record returns when all other servers have been asked, and one of them may be silent.
                world.shards[host / 2].calm_since = world.now;
            });
        }
    }

    pub(super) fn evict(&mut self, host: usize, database: u8, key: &str) {
        self.hosts[host].server.evict(database, key.as_bytes());
        self.send_reports(host);
    }

    /// Without a fault, a large key is copied at most once ahead of its hold, and once in it.
    pub(super) fn audit_large_copy(&mut self, key: Vec<u8>) {
        self.count("large key copied");
        let copies = *self.pressure.copies.entry(key).and_modify(|count| *count += 1).or_insert(1);
        self.check(copies <= 2 || !self.is_without_faults() || self.has_caches(), Invariant::Moves, || {
            format!("a large key is copied {copies} times")
        });
    }
}
