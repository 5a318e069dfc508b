//! Runs in which commits move keys: the stored keys, the faults that aim at a step of the move, and the audit of the data.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use ringway_reason::finding::Code;
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, KeyHasher, PartitionCount, Weight};

use super::audit::{Invariant, number_in};
use super::clients::Delivery;
use super::decisions::link::Failure;
use super::decisions::record::Summary;
use super::decisions::{Ask, Backend, Input, MoveOptions, place};
use super::model::Data;
use super::proxy::{Proxy, name};
use super::world::{FAULTS_END, SERVERS, TEST_PROXY, World, address};
use crate::rng::Rng;

/// Keys that begin with this letter are in database 1, which lives whole on one server.
pub(super) const OTHER_DATABASE: char = 'd';
/// The number of keys that the servers have at the start. The last ones are in the other database.
const STORED_KEYS: usize = 60;
const HIDDEN_PREFIX: &str = "gone";
pub(super) const LOSS_IN_CLEAN_UP: &str = "loses its copies in the clean-up";
pub(super) const LOSS_OF_LAST_WRITES: &str = "loses its last writes";
/// After these faults, a server may lack any key, or have an old value.
const DISASTERS: [&str; 5] = [
    "restarts empty",
    "restarts from a backup",
    "evicts the record",
    "gets the data of another server",
    LOSS_IN_CLEAN_UP,
];

/// The worst that happens in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble {
    None,
    /// A server loses at most the last writes that it has acknowledged itself.
    Faults,
    Disasters,
}

pub(super) struct Moves {
    pub(super) trouble: Trouble,
    /// The connections of movers break often.
    resets_movers: bool,
    /// The source loses a switch, once.
    loses_switch: bool,
    /// The source's data at the beginning of the last hold.
    held_data: Data,
    has_had_disaster: bool,
    /// The operator adds `--delete-hidden`. In some runs, only a move that has paused itself leads to that.
    pub(super) deletes_hidden_keys: bool,
    has_swept: bool,
    /// A move that is taken back leaves its copies at a target that is away.
    was_turned: bool,
    /// The stored keys that a client has tried to delete, and whether that is certainly done, or not.
    deletions: BTreeMap<String, Option<bool>>,
    /// The members and the rules before the move that is under way.
    former: (Vec<usize>, Scheme),
    /// The server that has stored the last hold first, and the one that has stored it next.
    hold: Option<(u64, usize, Option<usize>)>,
    /// The version of the last hold that has ended, its target, and a snapshot of that target from before the hold.
    switch: Option<(u64, usize, Data)>,
    /// The batches that the source has deleted since the target has lost its copies. `None` outside such a clean-up.
    batches_after_loss: Option<u32>,
}

impl Moves {
    pub(super) fn new(seed: u64, rng: &mut Rng) -> Self {
        let trouble = match rng.below(8) {
            0 => Trouble::None,
            1 => Trouble::Disasters,
            _ => Trouble::Faults,
        };
        Self {
            trouble,
            resets_movers: seed % 8 == 4,
            loses_switch: seed % 16 == 7,
            held_data: Data::default(),
            has_had_disaster: false,
            deletes_hidden_keys: seed % 5 != 3,
            has_swept: false,
            was_turned: false,
            deletions: BTreeMap::new(),
            former: Default::default(),
            hold: None,
            switch: None,
            batches_after_loss: None,
        }
    }
}

/// The rules of a layout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scheme {
    has_more_partitions: bool,
    spreads_other_database: bool,
}

impl Scheme {
    pub(super) fn of(record: &Summary) -> Self {
        let has_more_partitions = record.placement.contains("partitions: 32");
        Self { has_more_partitions, spreads_other_database: record.spread_databases.contains(&1) }
    }

    pub(super) fn with_rules(self, rules: &KeyRules) -> Self {
        Self { spreads_other_database: rules.is_spread(1), ..self }
    }

    pub(super) fn placement(self) -> ClusterSettings {
        let partitions = PartitionCount::new(if self.has_more_partitions { 32 } else { 16 });
        ClusterSettings::new("sim".parse().expect("a valid name"), partitions.expect("a power of two"))
    }

    pub(super) fn rules(self) -> KeyRules {
        let mut rules = KeyRules::default();
        rules.spread[1] = self.spreads_other_database;
        rules
    }

    /// The server of a key among some servers, as a real proxy places it.
    pub(super) fn owner(self, key: &[u8], shards: impl Iterator<Item = usize>) -> usize {
        type Placements = BTreeMap<(Scheme, Vec<usize>), Vec<Option<usize>>>;
        static KNOWN: LazyLock<Mutex<Placements>> = LazyLock::new(Mutex::default);
        let (shards, hasher): (Vec<usize>, _) = (shards.collect(), KeyHasher::new(&self.placement()));
        let backend = |shard: &usize| {
            let (id, address, weight, metadata) =
                (name(*shard), address(2 * shard), Weight::ONE, BTreeMap::new());
            Backend {
                id,
                address,
                host: None,
                weight,
                zone: None,
                drain: false,
                metadata,
                facts: Default::default(),
            }
        };
        let partition = hasher.partition_of(self.rules().hash(&hasher, database_of(key), key));
        let mut known = KNOWN.lock().expect("no panic");
        let place = || place(&self.placement(), &shards.iter().map(backend).collect::<Vec<_>>());
        shards[known.entry((self, shards.clone())).or_insert_with(place)[partition.0 as usize]
            .expect("an owner")]
    }
}

pub(super) fn uses_other_database(client: usize) -> bool {
    client == 3
}

pub(super) fn database_of(key: &[u8]) -> u8 {
    u8::from(key.starts_with(&[OTHER_DATABASE as u8]))
}

fn stored_key(number: usize) -> String {
    format!("{}stored{number}", if number < STORED_KEYS - 5 { 's' } else { OTHER_DATABASE })
}

/// A key that was deleted before the run. Only servers that do not own it have an old value.
fn deleted_key(number: usize) -> String {
    format!("{HIDDEN_PREFIX}{number}")
}

impl World {
    pub(super) fn plant_keys(&mut self) {
        for number in (0..STORED_KEYS).filter(|_| self.moves.is_some()) {
            let [stored, deleted] = [stored_key(number), deleted_key(number)].map(String::into_bytes);
            let data = &mut self.hosts[2 * Scheme::default().owner(&stored, 0..3)].server.data;
            data.plant(database_of(&stored), &stored, b"stored");
            let other = (Scheme::default().owner(&deleted, 0..3) + 1 + number % 3) % SERVERS;
            self.hosts[2 * other].server.data.plant(0, &deleted, b"old");
        }
    }

    pub(super) fn is_moving(&self) -> bool {
        self.audit.serving.as_ref().is_some_and(|(record, _)| record.stage.is_some())
    }

    pub(super) fn scheme_in_force(&self) -> Scheme {
        self.audit.serving.as_ref().map(|(record, _)| Scheme::of(record)).unwrap_or_default()
    }

    /// Now and then changes the rules, or deletes the hidden keys. Returns whether it has.
    pub(super) fn change_rules(&mut self, proxy: usize) -> bool {
        let mut scheme = self.scheme_in_force();
        match self.rng.below(12) {
            0 => scheme.has_more_partitions ^= true,
            1 | 2 => scheme.spreads_other_database ^= true,
            3 => {
                let Some(digest) = self.proxies[proxy].sweep_digest() else { return false };
                self.count("hidden keys deleted");
                self.moves.iter_mut().for_each(|moves| moves.has_swept = true);
                self.order(proxy, Code::MisplacedKeys, |number| Input::Commit(number, digest));
                return true;
            }
            _ => return false,
        }
        self.count("rules changed");
        self.commit_list(proxy, self.members_in_force(), scheme);
        true
    }

    /// Now and then, a mover that has just asked for values loses its connection, or sleeps until another one has moved them.
    pub(super) fn aim_at_mover(&mut self, proxy: usize, Ask { channel, commands, .. }: &Ask) {
        let is_read = |command: &Vec<u8>| command.windows(6).any(|word| word == b"'DUMP'");
        if !commands.iter().any(is_read) || self.now >= FAULTS_END || !self.allows_fault("") {
            return;
        }
        if self.moves.as_ref().is_some_and(|moves| moves.resets_movers) && self.rng.below(12) == 0 {
            let channel = *channel;
            self.after(Duration::ZERO, move |world| world.fail_question(proxy, channel, true));
        } else if self.rng.below(60) == 0 {
            self.after(Duration::ZERO, move |world| {
                if world.are_proxies_calm() {
                    world.suspend_proxy(proxy, Duration::from_secs(8));
                }
            });
        }
    }

    pub(super) fn are_proxies_calm(&self) -> bool {
        self.proxies[..TEST_PROXY].iter().all(Proxy::is_running)
            && !self.shards.iter().any(|shard| shard.is_failing_over)
    }

    pub(super) fn allows_fault(&self, name: &str) -> bool {
        self.moves.as_ref().is_none_or(|moves| match moves.trouble {
            Trouble::None => false,
            Trouble::Faults => !self.is_disaster(name),
            Trouble::Disasters => true,
        })
    }

    /// A cache that has lost its copies does not get them again.
    fn is_disaster(&self, name: &str) -> bool {
        DISASTERS.contains(&name) || (self.has_caches() && name == LOSS_OF_LAST_WRITES)
    }

    pub(super) fn has_had_disaster(&self) -> bool {
        self.moves.as_ref().is_some_and(|moves| moves.has_had_disaster)
    }

    pub(super) fn is_without_faults(&self) -> bool {
        self.moves.as_ref().is_some_and(|moves| moves.trouble == Trouble::None)
    }

    pub(super) fn audit_success(&mut self, is_success: bool, what: impl FnOnce() -> String) {
        self.check(is_success || !self.is_without_faults(), Invariant::Moves, what);
    }

    pub(super) fn note_fault(&mut self, name: &str) {
        let is_disaster = self.is_disaster(name);
        self.moves.iter_mut().for_each(|moves| moves.has_had_disaster |= is_disaster);
    }

    /// Now and then during a move, a stored key that no client has tried to delete.
    pub(super) fn key_to_delete(&mut self) -> Option<String> {
        if !self.is_moving() || self.rng.below(16) > 0 {
            return None;
        }
        let (key, deletions) =
            (stored_key(self.rng.below(STORED_KEYS / 2)), &mut self.moves.as_mut()?.deletions);
        (!deletions.contains_key(&key)).then(|| {
            deletions.insert(key.clone(), None);
            key
        })
    }

    /// Pauses the move for a while, takes it back, or lets it go on.
    pub(super) fn steer_move(&mut self, proxy: usize) {
        match self.rng.below(4) {
            0 => {
                let (number, pause) = (self.new_id(), self.rng.time(Duration::ZERO, Duration::from_secs(3)));
                self.note(format!("p{proxy} pauses the move"));
                self.count("move paused");
                self.pressure.note_order();
                self.tell(proxy, Input::Pause(number, true));
                self.after(pause, move |world| world.resume_move(proxy));
            }
            1 => {
                self.count("move turned");
                self.moves.iter_mut().for_each(|moves| moves.was_turned = true);
                let (list, scheme) =
                    self.moves.as_ref().map(|moves| moves.former.clone()).unwrap_or_default();
                self.commit_list(proxy, list, scheme);
            }
            _ => {}
        }
    }

    pub(super) fn resume_move(&mut self, proxy: usize) {
        let findings = &self.proxies[proxy].findings;
        let of_hidden_keys =
            findings.iter().find(|it| it.code == Code::MoveStalled && it.fault.contains("hidden keys"));
        if let Some(digest) = of_hidden_keys.and_then(|finding| finding.digest.clone()) {
            self.count("hidden keys given up");
            self.moves.iter_mut().for_each(|moves| moves.deletes_hidden_keys = true);
            let number = self.new_id();
            return self.tell(proxy, Input::MoveWith(number, digest, self.move_options()));
        }
        let finds = |code| self.proxies[proxy].findings.iter().any(|finding| finding.code == code);
        let has_given_up =
            self.proxies[proxy].findings.iter().any(|it| it.code == Code::MoveStalled && it.digest.is_some());
        // A server without its data cannot confirm the order, and each attempt delays the commits behind it.
        if (finds(Code::MovesPaused) || has_given_up) && !finds(Code::DataLost) {
            self.audit_success(!has_given_up || self.has_caches(), || {
                "the move has paused itself".to_owned()
            });
            let number = self.new_id();
            self.tell(proxy, Input::Pause(number, false));
        }
    }

    pub(super) fn move_options(&self) -> MoveOptions {
        let deletes_hidden_keys = self.moves.as_ref().is_some_and(|moves| moves.deletes_hidden_keys);
        MoveOptions { allows_eviction: self.has_caches(), deletes_hidden_keys, ..MoveOptions::default() }
    }

    /// Sees each key that a server deletes.
    pub(super) fn audit_hidden_key(&mut self, host: usize, key: &[u8]) {
        if !key.starts_with(HIDDEN_PREFIX.as_bytes()) {
            return;
        }
        let Some(moves) = &self.moves else {
            return;
        };
        let is_given_up =
            moves.deletes_hidden_keys || moves.has_swept || moves.has_had_disaster || self.has_caches();
        self.check(is_given_up, Invariant::HiddenKeys, || {
            format!("host {host} deletes {}", key.escape_ascii())
        });
    }

    /// Sees each record that a server stores. A hold takes milliseconds, so faults must aim at it.
    pub(super) fn follow_move(&mut self, host: usize, record: &Summary, is_new: bool) {
        let (shard, was_moving, layout) =
            (host / 2, self.is_moving(), (self.members_in_force(), self.scheme_in_force()));
        let Some(moves) = &mut self.moves else { return };
        let (stage, version) = (record.stage.as_deref(), record.stamp.version);
        if is_new && !was_moving {
            moves.former = layout;
        }
        let switched = moves.hold.take_if(|(held, ..)| is_new && version > *held);
        match (&mut moves.hold, stage) {
            (None, Some("held")) if is_new => {
                moves.hold = Some((version, shard, None));
                moves.held_data = self.hosts[host].server.data.clone();
            }
            (Some((_, source, target)), Some("held")) if shard != *source => *target = Some(shard),
            _ => self.shards[shard].recent = self.hosts[host].server.data.clone(),
        }
        if let Some((held, _, Some(target))) = switched {
            moves.switch = Some((held, target, self.shards[target].recent.clone()));
        }
        moves.batches_after_loss.take_if(|_| is_new && stage != Some("cleaning"));
        // After a cancelled hold, a claim would have this version.
        let cleaned =
            moves.switch.take_if(|(held, ..)| is_new && stage == Some("cleaning") && version == *held + 2);
        let hold = moves.hold;
        match stage {
            _ if !is_new => {}
            None if was_moving && record.is_serving => self.count("move done"),
            Some(_) if was_moving && !record.is_serving => {
                self.count("switch reverted");
                self.check(!self.has_caches(), Invariant::History, || {
                    "a cache serves its old copies again".to_owned()
                });
            }
            Some("held") => self.count("hold"),
            _ => {}
        }
        self.aim_at_record(host, record);
        if stage.is_none() || self.now > FAULTS_END || !self.allows_fault("") {
            return;
        }
        if matches!(switched, Some((_, _, Some(_)))) && self.aim_at_switch(shard) {
            return;
        }
        let delay = self.rng.time(Duration::ZERO, 8 * self.latency_max);
        if let Some(switch) =
            cleaned.filter(|_| self.allows_fault(LOSS_IN_CLEAN_UP) && self.rng.below(2) == 0)
        {
            // A clean-up takes only a few round trips.
            return self.after(delay / 4, move |world| world.aim_at_clean_up(switch));
        }
        let (other, proxy) = (self.rng.below(SERVERS), self.rng.below(TEST_PROXY));
        let length = self.rng.time(Duration::from_millis(500), Duration::from_secs(7));
        match (self.rng.below(if hold.is_some() { 16 } else { 80 }), switched) {
            (0..20, Some((_, _, Some(target)))) => {
                self.after(Duration::ZERO, move |world| world.lose_last_writes(target))
            }
            (0, _) => self.after(delay, move |world| world.strike(shard)),
            (1, _) => self.after(delay, move |world| world.strike(other)),
            (kind @ (2 | 3), _) => self.after(delay, move |world| match kind {
                _ if !world.are_proxies_calm() => {}
                2 => world.suspend_proxy(proxy, length),
                _ if length.as_millis().is_multiple_of(3) => world.retire_proxy(proxy, length),
                _ => world.crash_proxy(proxy, length),
            }),
            _ => {}
        }
    }

    /// Lets the source lose the switch that it has just stored, if this run has that fault. Returns whether it does.
    fn aim_at_switch(&mut self, source: usize) -> bool {
        let is_calm = self.are_proxies_calm() && self.shards.iter().all(|shard| shard.faults == 0);
        let is_possible = is_calm && self.allows_fault(LOSS_OF_LAST_WRITES);
        let Some(moves) = &mut self.moves else { return false };
        if !moves.loses_switch || !is_possible {
            return false;
        }
        moves.loses_switch = false;
        let held_data = moves.held_data.clone();
        self.lose_switch(source, held_data);
        true
    }

    /// Lets the target lose its copies, if the source is still deleting its own.
    fn aim_at_clean_up(&mut self, (held, target, snapshot): (u64, usize, Data)) {
        let is_cleaning = self.audit.serving.as_ref().is_some_and(|(it, _)| it.stamp.version == held + 2);
        let is_older = snapshot.record().is_some_and(|it| it.stamp.version < held);
        if is_cleaning && is_older && self.shards[target].faults == 0 && self.are_proxies_calm() {
            self.lose_copies(target, snapshot);
            let batches = (!self.has_caches()).then_some(0);
            self.moves.iter_mut().for_each(|moves| moves.batches_after_loss = batches);
        }
    }

    /// After the target has lost its copies, the source deletes at most the batch that was under way.
    pub(super) fn audit_clean_up(&mut self, host: usize) {
        let Some(batches) = self.moves.as_mut().and_then(|it| it.batches_after_loss.as_mut()) else { return };
        *batches += 1;
        let is_first = *batches == 1;
        self.check(is_first, Invariant::History, || {
            format!("host {host} deletes keys that the target has lost")
        });
    }

    /// Whether the server that has acknowledged a write has lost its last writes since. A move is no excuse.
    pub(super) fn may_be_lost(&self, write: usize) -> bool {
        let command = &self.audit.commands[write];
        self.has_had_disaster()
            || command.executed_by.is_none_or(|(host, _, was_primary)| {
                !was_primary || self.shards[host / 2].lost_at.is_some_and(|at| at >= command.at)
            })
    }

    /// A write finds the client's earlier writes of its key.
    pub(super) fn audit_predecessor(&mut self, host: usize, number: usize, before: Option<usize>) {
        let is_evicted = before.is_none() && self.pressure.has_evicted(&self.audit.commands[number].key);
        if self.moves.is_none() || self.shards[host / 2].primary != host || is_evicted {
            return;
        }
        let mut earlier = self.kept_writes(&self.audit.commands[number].key).into_iter();
        let missed = earlier.find(|write| *write < number && Some(*write) > before);
        self.check(missed.is_none(), Invariant::History, || {
            format!("#{number} does not find #{missed:?} at host {host}")
        });
    }

    pub(super) fn audit_deletion(&mut self, number: usize, delivery: &Delivery) {
        let is_done = match delivery {
            Delivery::Reply(reply) => Some(reply.starts_with(b":")),
            Delivery::Failed(Failure::NotSent(..) | Failure::Unwatched(_)) => Some(false),
            Delivery::Failed(Failure::Unknown(_)) => None,
        };
        let key = self.audit.commands[number].key.to_string();
        self.moves.iter_mut().for_each(|moves| _ = moves.deletions.insert(key.clone(), is_done));
    }

    /// At the end, each key is at its owner with all its writes, and no deleted key is back.
    pub(super) fn audit_stored_keys(&mut self) {
        let Some(moves) = self.moves.as_ref().filter(|moves| !moves.has_had_disaster) else { return };
        let (members, has_lost_writes) =
            (self.members_in_force(), self.shards.iter().any(|it| it.lost_at.is_some()));
        let list = |shard: usize, key: &str| {
            self.hosts[self.shards[shard].primary]
                .server
                .data
                .list(database_of(key.as_bytes()), key.as_bytes())
        };
        let owner = |key: &str| self.scheme_in_force().owner(key.as_bytes(), members.iter().copied());
        // A server that copies a large key looks as if it were away.
        let may_keep_copies =
            moves.was_turned && (moves.trouble != Trouble::None || self.pressure.has_large_keys());
        let mut wrong = Vec::new();
        for (stored, deleted) in (0..STORED_KEYS).map(|number| (stored_key(number), deleted_key(number))) {
            let is_there = !list(owner(&stored), &stored).is_empty();
            let has_copy =
                (0..SERVERS).any(|shard| shard != owner(&stored) && !list(shard, &stored).is_empty());
            match moves.deletions.get(&stored) {
                None | Some(Some(false)) if !is_there && !self.pressure.has_evicted(&stored) => {
                    wrong.push(format!("{stored} is lost"))
                }
                Some(Some(true)) if is_there && !has_lost_writes => wrong.push(format!("{stored} is back")),
                _ if has_copy && !has_lost_writes && !may_keep_copies => {
                    wrong.push(format!("{stored} was not cleaned up"))
                }
                _ => {}
            }
            wrong.extend((!list(owner(&deleted), &deleted).is_empty()).then(|| format!("{deleted} is back")));
        }
        for key in self.audit.of_key.keys() {
            let items: Vec<usize> = list(owner(key), key).iter().filter_map(|item| number_in(item)).collect();
            let is_evicted =
                |write| self.pressure.has_evicted(key) && items.first().is_none_or(|first| *first > write);
            let lost = self
                .kept_writes(key)
                .into_iter()
                .filter(|write| !items.contains(write) && !is_evicted(*write));
            wrong.extend(lost.map(|write| format!("#{write} of {key} is lost")));
        }
        self.check(wrong.is_empty(), Invariant::History, || wrong.join(", "));
    }

    /// The acknowledged writes of a key that no fault excuses.
    fn kept_writes(&self, key: &str) -> Vec<usize> {
        let all = self.audit.of_key.get(key).into_iter().flatten().copied();
        all.filter(|write| self.audit.commands[*write].is_acknowledged_write() && !self.may_be_lost(*write))
            .collect()
    }
}
