//! The record that each server keeps: by which list and rules the pool's keys are placed, and which server it is.
//!
//! Format 2 is the key [`KEY`] in database 0, which one script changes, also on a full server. Format 1 is a function
//! library or that key. It has no room for an offer, and a pool keeps it until its next commit.
//!
//! The first line of the text is all that a new connection checks. JSON follows it.
//!
//! ```text
//! ringway 1 POOL SERVER
//! ringway 2 POOL SERVER VERSION-CHANGE serving|held
//! ```
//!
//! During a move, the line names the edition in which this server has last lost keys.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::SocketAddr;

use ringway_control::backends::Backend;
use ringway_resp::write;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::layout::Layout;
use crate::mover::Move;

/// The key of the record in database 0.
pub const KEY: &str = "ringway:record";
/// The name of the function library with a record of format 1.
pub const LIBRARY: &str = "ringway";
const FUNCTION: &str = "ringway_record";

/// Replaces the key's text by `ARGV[2]` if it is `ARGV[1]`, and if `INFO` has the line `ARGV[3]`. An empty text stands for
/// no key. A script that has deleted may go on writing on a full server.
pub const REPLACE_SCRIPT: &str = "local info = redis.pcall('INFO', 'replication') \
    if type(info) == 'string' and not string.find(info, ARGV[3], 1, true) then return 0 end \
    if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end \
    redis.call('DEL', KEYS[1]) if ARGV[2] ~= '' then redis.call('SET', KEYS[1], ARGV[2]) end return 1";
/// Runs the command in `ARGV`, which deletes the keys of database 0, and keeps the record.
pub const FLUSH_SCRIPT: &str = "redis.pcall('SELECT', 0) local record = redis.call('GET', KEYS[1]) \
    local reply = redis.pcall(unpack(ARGV)) if record then redis.call('SET', KEYS[1], record) end return reply";

/// Names an edition of the record. Connections and workers compare it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// Grows with each commit.
    pub version: u64,
    /// Tells apart two commits that have taken the same version.
    pub change: u64,
}

/// The edition that a server's text has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The name of the edition.
    pub stamp: Stamp,
    /// The server takes connections that route by it.
    pub is_serving: bool,
    /// The names of the servers that keys are placed on.
    pub members: Vec<String>,
    /// The settings of the placement, as they are written in a pool.
    pub placement: String,
    /// The databases whose keys are spread over the servers.
    pub spread_databases: Vec<u8>,
    /// The stage of the move that is under way, as it is stored.
    pub stage: Option<String>,
}

/// A placement of a pool's keys. Format 1 has exactly this JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Random, so that a server of another pool is noticed.
    pub(crate) pool: String,
    pub(crate) version: u64,
    pub(crate) layout: Layout,
    /// Where the servers were when the record was written, for a proxy whose list lacks one.
    pub(crate) addresses: BTreeMap<String, SocketAddr>,
    /// Keys are on their way between another layout and `layout`. The servers of both are members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moving: Option<Box<Move>>,
}

/// A record that is decided. The greatest edition of a pool prevails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Edition {
    pub(crate) record: Record,
    pub(crate) change: u64,
    pub(crate) phase: Phase,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// In force, and stored in format 1.
    Format1,
    /// Not yet in force: these servers must first end the connections that route by an earlier edition.
    Accepted { sources: BTreeMap<String, SocketAddr> },
    /// In force.
    Settled,
}

/// A record that a commit proposes. It changes no routing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) record: Record,
    pub(crate) change: u64,
    /// The name of this server if the offer is accepted.
    pub(crate) server: String,
}

/// What one server keeps. It has an edition, an offer, or both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRecord {
    /// The name that the server had when it got the edition.
    pub(crate) server: String,
    pub(crate) edition: Option<Edition>,
    pub(crate) offer: Option<Offer>,
}

/// Reads the text that a server keeps. `None` if it has no edition.
#[must_use]
pub fn summary(text: &[u8]) -> Option<Summary> {
    let edition = StoredRecord::parse(text)?.edition?;
    let (stamp, is_serving) = (edition.stamp(), edition.is_in_force());
    let stage = edition.record.moving.as_ref().map(|state| json(&state.stage).replace('"', ""));
    Some(Summary {
        stamp,
        is_serving,
        members: edition.record.names().into_iter().map(str::to_owned).collect(),
        placement: edition.record.layout.placement,
        spread_databases: edition.record.layout.spread_databases,
        stage,
    })
}

/// The command that reads the key. The connection must be in database 0.
pub(crate) fn read_key() -> Vec<u8> {
    write::command(["GET", KEY])
}

/// The command that reads the function library.
pub(crate) fn read_library() -> Vec<u8> {
    write::command(["FCALL_RO", FUNCTION, "0"])
}

/// The command that stores a text of format 1 as the function library. Without `replaces`, it fails if there is one.
pub(crate) fn write_library(text: &str, replaces: bool) -> Vec<u8> {
    let library = format!(
        "#!lua name={LIBRARY}\nredis.register_function{{function_name='{FUNCTION}', flags={{'no-writes'}}, \
         callback=function() return '{}' end}}",
        lua_escaped(text)
    );
    match replaces {
        true => write::command(["FUNCTION", "LOAD", "REPLACE", &library]),
        false => write::command(["FUNCTION", "LOAD", &library]),
    }
}

/// The first line of a server's record in format 1.
pub(crate) fn first_line_1(pool: &str, server: &str) -> String {
    format!("ringway 1 {pool} {server}\n")
}

/// The start of a server's record in format 2. With a stamp, the whole first line while that edition is in force.
pub(crate) fn start_2(pool: &str, server: &str, serving: Option<Stamp>) -> String {
    let state = serving.map(|stamp| format!("{stamp} serving\n")).unwrap_or_default();
    format!("ringway 2 {pool} {server} {state}")
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}", self.version, self.change)
    }
}

impl Record {
    /// The servers that keys are placed on, at their recorded addresses.
    pub(crate) fn members(&self) -> Vec<Backend> {
        let all = self.layouts().flat_map(|layout| layout.members(&self.addresses));
        all.map(|member| (member.id.clone(), member)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    pub(crate) fn names(&self) -> BTreeSet<&str> {
        self.layouts().flat_map(|layout| layout.servers.keys()).map(String::as_str).collect()
    }

    fn layouts(&self) -> impl Iterator<Item = &Layout> {
        self.moving.iter().map(|state| &state.former).chain([&self.layout])
    }

    pub(crate) fn has_member(&self, name: &str) -> bool {
        self.layouts().any(|layout| layout.servers.contains_key(name))
    }

    /// The server at which an offer of this record is accepted or withdrawn.
    pub(crate) fn decider(&self) -> &str {
        self.names().first().copied().unwrap_or_default()
    }

    fn is_whole(&self) -> bool {
        let is_whole = |layout: &Layout| {
            !layout.servers.is_empty()
                && layout.members(&self.addresses).len() == layout.servers.len()
                && layout.together.iter().all(|group| !group.is_empty())
        };
        self.layouts().all(is_whole)
            && self.moving.iter().flat_map(|state| &state.pair).all(|name| self.has_member(name))
            && self.version < u64::MAX / 2
    }
}

impl Edition {
    pub(crate) fn of_format_1(record: Record) -> Self {
        Self { change: xxh3_64(json(&record).as_bytes()), record, phase: Phase::Format1 }
    }

    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { version: self.record.version, change: self.change }
    }

    /// The name that a server's connections must have. A step of a move changes it only at the server that loses keys.
    pub(crate) fn stamp_of(&self, server: &str) -> Stamp {
        self.record
            .moving
            .as_ref()
            .and_then(|state| state.stamps.get(server).copied())
            .unwrap_or(self.stamp())
    }

    /// Whether a move lets a server take no connection.
    pub(crate) fn holds(&self, server: &str) -> bool {
        self.record.moving.as_ref().is_some_and(|state| state.holds(server))
    }

    /// Whether a server with the edition `own` lacks keys that this edition's move has given it.
    pub(crate) fn has_copies_missing_at(&self, server: &str, own: &Self) -> bool {
        self.record.moving.as_ref().is_some_and(|state| state.is_missing_at(server, own.record.version))
    }

    pub(crate) fn is_in_force(&self) -> bool {
        !matches!(self.phase, Phase::Accepted { .. })
    }

    /// The id of the pool that the commit `change` founds with a copy of this edition's servers.
    pub(crate) fn pool_of_copy(&self, change: u64) -> String {
        format!("{:016x}", xxh3_64(format!("{} {} {change}", self.record.pool, self.stamp()).as_bytes()))
    }

    pub(crate) fn with_phase(&self, phase: Phase) -> Self {
        Self { phase, ..self.clone() }
    }

    /// Of two commits with the same version, all proxies choose the same one.
    pub(crate) fn precedence(&self, other: &Self) -> Ordering {
        let rank = |edition: &Self| {
            (edition.record.version, edition.phase != Phase::Format1, edition.phase == Phase::Settled)
        };
        (rank(self), &self.record, self.change).cmp(&(rank(other), &other.record, other.change))
    }
}

impl Offer {
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { version: self.record.version, change: self.change }
    }
}

impl StoredRecord {
    pub(crate) fn new(server: &str, edition: Edition) -> Self {
        Self { server: server.to_owned(), edition: Some(edition), offer: None }
    }

    pub(crate) fn is_format_1(&self) -> bool {
        self.offer.is_none() && self.edition.as_ref().is_some_and(|edition| edition.phase == Phase::Format1)
    }

    /// The text that a server keeps. Empty without an edition and an offer.
    pub(crate) fn text(&self) -> String {
        match (&self.edition, &self.offer) {
            (Some(Edition { record, .. }), _) if self.is_format_1() => {
                first_line_1(&record.pool, &self.server) + &json(record)
            }
            (Some(edition), _) if edition.is_in_force() && !edition.holds(&self.server) => {
                start_2(&edition.record.pool, &self.server, Some(edition.stamp_of(&self.server)))
                    + &json(self)
            }
            (Some(edition), _) => self.held_text(&edition.record.pool, edition.stamp()),
            (None, Some(offer)) => self.held_text(&offer.record.pool, offer.stamp()),
            (None, None) => String::new(),
        }
    }

    fn held_text(&self, pool: &str, stamp: Stamp) -> String {
        format!("{}{stamp} held\n{}", start_2(pool, &self.server, None), json(self))
    }

    /// Reads the text that a server keeps. `None` if it is damaged, or in a later format.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (first_line, json) = str::from_utf8(text).ok()?.split_once('\n')?;
        let stored = match first_line.strip_prefix("ringway 1 ") {
            Some(names) => {
                Self::new(names.split_once(' ')?.1, Edition::of_format_1(serde_json::from_str(json).ok()?))
            }
            None => serde_json::from_str(json).ok()?,
        };
        let of_edition = stored.edition.iter().map(|edition| &edition.record);
        let is_whole = of_edition.chain(stored.offer.iter().map(|offer| &offer.record)).all(Record::is_whole);
        (is_whole && stored.text().lines().next() == Some(first_line)).then_some(stored)
    }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all keys are strings")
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
    use ringway_topology::{ClusterSettings, PartitionCount};

    use super::*;

    const RECORD: &str = "{\"pool\":\"00ff\",\"version\":2,\"layout\":{\"placement\":\"placement: balanced, partitions: \
        16384, hash_seed: 0, epsilon_ppm: 50000\",\"hash\":\"redis\",\"together\":[[\"a*\"]],\"spread_databases\":[0],\
        \"servers\":{\"r1\":{\"weight\":1,\"zone\":null,\"ring_name\":null}}},\"addresses\":{\"r1\":\"10.0.0.1:6379\"}}";

    /// Servers keep these texts, so every later version must read them.
    fn stored_texts() -> [String; 4] {
        let edition = |phase| format!("\"edition\":{{\"record\":{RECORD},\"change\":26,\"phase\":{phase}}}");
        let accepted = edition("{\"accepted\":{\"sources\":{\"r0\":\"10.0.0.9:6379\"}}}");
        let offer = format!("\"offer\":{{\"record\":{RECORD},\"change\":26,\"server\":\"r1\"}}");
        [
            format!("ringway 1 00ff r1\n{RECORD}"),
            format!(
                "ringway 2 00ff r1 2-1a serving\n{{\"server\":\"r1\",{},\"offer\":null}}",
                edition("\"settled\"")
            ),
            format!("ringway 2 00ff r1 2-1a held\n{{\"server\":\"r1\",{accepted},\"offer\":null}}"),
            format!("ringway 2 00ff r1 2-1a held\n{{\"server\":\"r1\",\"edition\":null,{offer}}}"),
        ]
    }

    #[test]
    fn records_of_both_formats_are_read_and_written_unchanged() {
        for text in stored_texts() {
            assert_eq!(StoredRecord::parse(text.as_bytes()).map(|stored| stored.text()), Some(text));
        }
        let record: Record = serde_json::from_str(RECORD).unwrap();
        let settings = ClusterSettings::new("a".parse().unwrap(), PartitionCount::new(16_384).unwrap());
        assert_eq!(Layout::new(&settings, &record.layout.rules(), &record.members()), record.layout);
    }

    #[test]
    fn damaged_record_or_later_format_is_not_read() {
        for text in stored_texts() {
            for (right, wrong) in [
                ("ringway ", "ringway 3"),
                (" 00ff", " 00fe"),
                ("[\"a*\"]", "[]"),
                ("\"weight\":1", "\"weight\":0"),
                ("\"version\":2", "\"version\":18446744073709551615"),
                ("}}", "}"),
            ] {
                assert_eq!(
                    StoredRecord::parse(text.replace(right, wrong).as_bytes()),
                    None,
                    "{wrong} in {text}"
                );
            }
        }
    }

    #[test]
    fn pattern_cannot_leave_its_string_in_lua() {
        assert_eq!(lua_escaped("a'\\\n1é"), r"a\039\092\0101\195\169");
    }
}
