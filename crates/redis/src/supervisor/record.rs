//! The record that each server keeps: by which list and rules the pool's keys are placed, and which server it is.
//!
//! The record is a library of functions, which a server saves and replicates, never evicts, and keeps at `FLUSHALL`. A
//! server without functions has it in a key.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use ringway_backends::{Backend, RING_NAME_LABEL};
use ringway_resp::keys::{DATABASES, KeyHash, KeyRules};
use ringway_resp::write;
use ringway_topology::{ClusterSettings, NodeId, Weight};
use serde::{Deserialize, Serialize};

/// The key of the record in database 0 of a server without functions.
pub(crate) const KEY: &str = "ringway:record";
const FUNCTION: &str = "ringway_record";
/// The start of a record in this format.
const FORMAT: &str = "ringway 1 ";

/// What all servers of a pool keep.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Record {
    /// Random, so that a server of another pool is noticed.
    pub(super) pool: String,
    /// Grows with each commit. The highest one is in force.
    pub(super) version: u64,
    pub(super) layout: Layout,
    /// Where the servers were when the record was written, for a proxy whose list lacks one.
    pub(super) addresses: BTreeMap<String, SocketAddr>,
}

/// Everything that determines the server of a key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Layout {
    /// The settings of the placement, as they are written in a pool.
    pub(super) placement: String,
    pub(super) hash: String,
    pub(super) together: Vec<Vec<String>>,
    pub(super) spread_databases: Vec<u8>,
    pub(super) servers: BTreeMap<String, Share>,
}

/// What determines the partitions of a server, besides its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Share {
    weight: u32,
    zone: Option<String>,
    ring_name: Option<String>,
}

/// The record of one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredRecord {
    /// The name that the server had when it got the record.
    pub(super) server: String,
    pub(super) record: Record,
}

/// The commands that read a record of either kind. The connection must be in database 0.
pub(crate) fn read_commands() -> [Vec<u8>; 2] {
    [write::command(["FCALL_RO", FUNCTION, "0"]), write::command(["GET", KEY])]
}

impl Record {
    /// The start of the text that this server keeps. It stays the same in all versions.
    pub(super) fn first_line(&self, server: &str) -> String {
        format!("{FORMAT}{} {server}\n", self.pool)
    }

    /// The command that writes the record. Without `replaces`, it fails if the server has a record of this kind.
    pub(super) fn write_command(&self, server: &str, is_key: bool, replaces: bool) -> Vec<u8> {
        let text = self.first_line(server) + &serde_json::to_string(self).expect("all keys are strings");
        let library = format!(
            "#!lua name=ringway\nredis.register_function{{function_name='{FUNCTION}', flags={{'no-writes'}}, \
             callback=function() return '{}' end}}",
            lua_escaped(&text)
        );
        match (is_key, replaces) {
            (true, true) => write::command(["SET", KEY, &text]),
            (true, false) => write::command(["SET", KEY, &text, "NX"]),
            (false, true) => write::command(["FUNCTION", "LOAD", "REPLACE", &library]),
            (false, false) => write::command(["FUNCTION", "LOAD", &library]),
        }
    }

    /// The servers that keys are placed on, at their recorded addresses.
    pub(super) fn members(&self) -> Vec<Backend> {
        let member = |(name, share): (&String, &Share)| {
            Some(Backend {
                id: NodeId::new(name).ok()?,
                address: *self.addresses.get(name)?,
                host: None,
                weight: Weight::new(share.weight)?,
                zone: share.zone.as_ref().map(|zone| zone.parse()).transpose().ok()?,
                drain: false,
                metadata: share
                    .ring_name
                    .iter()
                    .map(|name| (RING_NAME_LABEL.to_owned(), name.clone()))
                    .collect(),
            })
        };
        self.layout.servers.iter().filter_map(member).collect()
    }
}

impl StoredRecord {
    /// Reads the text that a server keeps. `None` if it is damaged, or in a later format.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let (first_line, json) = str::from_utf8(text).ok()?.strip_prefix(FORMAT)?.split_once('\n')?;
        let (pool, server) = first_line.split_once(' ')?;
        let record: Record = serde_json::from_str(json).ok()?;
        let layout = &record.layout;
        let is_whole = record.pool == pool
            && !layout.servers.is_empty()
            && record.members().len() == layout.servers.len()
            && layout.together.iter().all(|group| !group.is_empty());
        is_whole.then(|| Self { server: server.to_owned(), record })
    }
}

impl Layout {
    /// The layout that these settings ask for. Drained servers get no keys.
    pub(super) fn new(settings: &ClusterSettings, rules: &KeyRules, listed: &[Backend]) -> Self {
        let share = |backend: &Backend| Share {
            weight: backend.weight.get(),
            zone: backend.zone.as_ref().map(ToString::to_string),
            // A ring places a server by its address unless it has a name, and the address changes with the leader.
            ring_name: settings.algorithm.ring().and_then(|ring| {
                backend.metadata.get(RING_NAME_LABEL).cloned().or_else(|| ring.default_name(backend.address))
            }),
        };
        let active = listed.iter().filter(|backend| !backend.drain);
        let ClusterSettings { algorithm, partitions, hash_seed, epsilon_ppm, .. } = settings;
        Self {
            placement: format!(
                "placement: {algorithm}, partitions: {}, hash_seed: {hash_seed}, epsilon_ppm: {epsilon_ppm}",
                partitions.get()
            ),
            hash: rules.hash.to_string(),
            together: rules.together.clone(),
            spread_databases: (0..DATABASES).filter(|database| rules.is_spread(*database)).collect(),
            servers: active.map(|backend| (backend.id.to_string(), share(backend))).collect(),
        }
    }

    pub(super) fn rules(&self) -> KeyRules {
        KeyRules {
            hash: if self.hash == KeyHash::Redis.to_string() { KeyHash::Redis } else { KeyHash::Placement },
            together: self.together.clone(),
            spread: std::array::from_fn(|database| self.spread_databases.contains(&(database as u8))),
        }
    }

    /// What `wanted` changes, in words.
    pub(super) fn changes(&self, wanted: &Self) -> Vec<String> {
        let added = wanted.servers.keys().filter(|name| !self.servers.contains_key(*name));
        let mut changes: Vec<String> = added.map(|name| format!("{name} is new and gets no keys")).collect();
        for (name, share) in &self.servers {
            match wanted.servers.get(name) {
                None => changes.push(format!("{name} is taken out or drained, and keeps its keys")),
                Some(other) if other != share => {
                    changes.push(format!("{name} keeps its weight, zone and ring name"))
                }
                Some(_) => {}
            }
        }
        let settings = [
            ("hash", self.hash != wanted.hash),
            ("together", self.together != wanted.together),
            ("databases", self.spread_databases != wanted.spread_databases),
        ];
        changes.extend(
            settings
                .iter()
                .filter(|(_, differs)| *differs)
                .map(|(name, _)| format!("`redis.{name}` stays as it was")),
        );
        changes
    }
}

/// The text inside a string of Lua.
fn lua_escaped(text: &str) -> String {
    text.bytes().fold(String::new(), |mut escaped, byte| {
        match byte {
            b' '..=b'~' if !b"'\\".contains(&byte) => escaped.push(char::from(byte)),
            _ => _ = write!(escaped, "\\{byte:03}"),
        }
        escaped
    })
}

#[cfg(test)]
mod tests {
    use ringway_resp::reply::Reply;

    use super::*;

    /// Servers keep this text, so every later version must read it.
    const FIRST_FORMAT: &str = "ringway 1 00ff r1\n{\"pool\":\"00ff\",\"version\":2,\"layout\":{\"placement\":\"placement: \
        balanced, partitions: 16384, hash_seed: 0, epsilon_ppm: 50000\",\"hash\":\"redis\",\"together\":[[\"a*\"]],\
        \"spread_databases\":[0],\"servers\":{\"r1\":{\"weight\":1,\"zone\":null,\"ring_name\":null}}},\
        \"addresses\":{\"r1\":\"10.0.0.1:6379\"}}";

    #[test]
    fn record_of_the_first_format_is_read_and_written_unchanged() {
        let StoredRecord { server, record } = StoredRecord::parse(FIRST_FORMAT.as_bytes()).unwrap();
        let command = record.write_command(&server, true, true);
        assert_eq!(Reply(&command).items().last().and_then(Reply::text), Some(FIRST_FORMAT.as_bytes()));
        let partitions = ringway_topology::PartitionCount::new(16_384).unwrap();
        let settings = ClusterSettings::new("a".parse().unwrap(), partitions);
        assert_eq!(Layout::new(&settings, &record.layout.rules(), &record.members()), record.layout);
    }

    #[test]
    fn damaged_record_or_later_format_is_not_read() {
        for (right, wrong) in
            [("ringway 1", "ringway 2"), ("[\"a*\"]", "[]"), ("\"weight\":1", "\"weight\":0"), ("}}", "}")]
        {
            assert_eq!(StoredRecord::parse(FIRST_FORMAT.replace(right, wrong).as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn pattern_cannot_leave_its_string_in_lua() {
        assert_eq!(lua_escaped("a'\\\n1é"), r"a\039\092\0101\195\169");
    }
}
