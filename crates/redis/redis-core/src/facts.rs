//! What the supervisor tells the workers. All workers and connections obey the same facts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::{Backend, POD_IS_GONE, RING_NAME_LABEL, ZONE_OF_BACKENDS};
use ringway_reason::failure::Failure;
use ringway_resp::command::CommandTable;
use ringway_resp::keys::KeyRules;
use ringway_topology::{KeyHasher, Map, NodeEntry, NodeId, NodeIndex, Partition, ZoneName};

use crate::record::Stamp;
use crate::routing::Locator;

/// The state of a pool that can be served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// The commands that clients can send.
    pub commands: Arc<Commands>,
    /// How keys get their partitions.
    pub rules: KeyRules,
    /// The servers of the map, each at the address of its primary.
    pub members: Vec<Backend>,
    /// The last edition of the record that has changed the server of a key. `None` if the servers keep no record.
    pub stamp: Option<Stamp>,
    /// Since when a commit has been replacing this edition. No command is routed meanwhile.
    pub held_since: Option<Duration>,
    /// Grows when a write may have been lost or hidden: with a new term of any server, and other servers without a move.
    pub era: u64,
    /// The move that is under way.
    pub moving: Option<MoveFacts>,
    /// Since when a move has been holding a usable server. Commands and transactions for all servers wait meanwhile.
    pub switching_since: Option<Duration>,
    /// The position in `members` of each partition's owner, unless the proxy's own placement has always done.
    pub owners: Option<Arc<[u16]>>,
    /// Replaces `rules` for the hashes of keys, while the record places them by other rules than one map can.
    pub locator: Option<Locator>,
    /// The number of databases that all servers have.
    pub databases: u16,
    /// A client of any proxy has subscribed to a pattern.
    pub has_pattern_subscribers: bool,
    /// The state of each member.
    pub servers: BTreeMap<NodeId, ServerFacts>,
    /// Why the list cannot be read.
    pub list_problem: Option<String>,
    /// A node of the Redis Cluster has slots and no usable address, so it is none of the servers.
    pub lacks_node: bool,
}

/// How far a move is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveFacts {
    /// Each pair of servers counts the same.
    pub percent: u8,
    /// The partitions with keys that have yet to get their new server.
    pub partitions_left: u32,
    /// A key counts each time that it is copied.
    pub copied_keys: u64,
    /// The size of the dumps of these keys.
    pub copied_bytes: u64,
    /// The longest time from proposing a hold to proposing its switch.
    pub longest_hold: Duration,
    /// The number of attempts in a row that have failed.
    pub failures: u32,
    /// One server has all keys at every step.
    pub replaces_only_server: bool,
}

/// The memory of a server's primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServerMemory {
    /// The part of `used_memory` that counts towards the limit.
    pub used_bytes: u64,
    /// `maxmemory`. `None` without a limit.
    pub max_bytes: Option<u64>,
}

/// What the server with the most commands says about itself.
#[derive(Debug)]
pub struct Commands {
    /// Its commands.
    pub table: CommandTable,
    /// `redis` or `valkey`.
    pub server: String,
    /// Its version.
    pub version: String,
    /// The name and the version of each module.
    pub modules: Vec<(String, i64)>,
}

/// The state of one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerFacts {
    /// Whether the server may get commands.
    pub verdict: Verdict,
    /// How the server fails, if it fails in a known way.
    pub failure: Option<Failure>,
    /// Since when the server has been waiting for the record in force. It gets no commands with keys meanwhile.
    pub held_since: Option<Duration>,
    /// Only a move holds the server, to switch some of its keys. Its fence waits for open transactions.
    pub is_switching_keys: bool,
    /// A move may keep the server from replying until this time. The timeouts of commands count from then on.
    pub excused_until: Duration,
    /// The edition that its connections must be named after. `None` if the servers keep no record.
    pub stamp: Option<Stamp>,
    /// The only address that may get commands.
    pub address: SocketAddr,
    /// The `run_id` of the only process that may get commands. Empty: any.
    pub process: String,
    /// Grows when acknowledged writes may have been lost: with each other address, process or period as a primary.
    pub term: u64,
    /// The primary of the last term refuses or redirects writes, so its connections may wait for their replies.
    pub may_former_term_finish: bool,
    /// The proxy's user may send `EVAL`.
    pub has_eval: bool,
    /// The server never writes an invalidation into the middle of a reply, as Redis did before 7.0.5.
    pub can_track: bool,
    /// The server writes snapshots by itself, also at `FLUSHALL`.
    pub has_save_points: bool,
    /// `None` if the servers keep no record.
    pub record: Option<RecordFacts>,
    /// Until when a replica may serve reads. `None` for a primary.
    pub lease_until: Option<Duration>,
    /// The zone of the process at `address`, if the pool has replica reads. It places no key.
    pub zone: Option<ZoneName>,
    /// Changes when a server of a Redis Cluster gains or loses a slot.
    pub slots_digest: u64,
    /// As a part of a Redis Cluster, the server would take a key for missing that has moved to another server. Valkey 8
    /// and later tell their replicas of a move, so these redirect the read.
    pub hides_moved_keys: bool,
}

/// Whether a server may get commands. `hold.time` counts from `since`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The server is the right one, and a primary.
    Usable,
    /// Nothing is known against the server, but it cannot be inspected. Only the watcher connects.
    Away {
        /// When the server was first found unusable.
        since: Duration,
        /// Why, as a sentence about the server.
        problem: String,
        /// The server replies with an error. Open connections may still work, and go on.
        is_responding: bool,
    },
    /// The server has another record, role or address than it must have. Open connections end.
    Wrong {
        /// When the server was first found unusable.
        since: Duration,
        /// Why, as a sentence about the server.
        problem: String,
        /// The server refuses writes itself, so connections may wait for the replies that it owes.
        is_replica: bool,
    },
}

/// The record that a server must show to each new connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordFacts {
    /// The id of the pool.
    pub pool: String,
    /// The pool's record has format 1.
    pub is_format_1: bool,
    /// Where this server has the record.
    pub place: RecordPlace,
}

/// Where a server has its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordPlace {
    /// In the key.
    Key,
    /// In the function library, until a client sends `FUNCTION`.
    Library,
    /// In the function library for good, because the proxy's user may not write the key.
    LibraryOnly,
}

/// Tables are large, and are replaced as a whole.
impl PartialEq for Commands {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Commands {}

impl Facts {
    /// The verdict on a cache's server that has left the list, and keeps its keys for a while.
    #[must_use]
    pub fn verdict_of_unlisted(&self, is_stopped_in_map: bool) -> Verdict {
        let problem = match self.members.iter().any(Backend::is_ephemeral) {
            true => POD_IS_GONE,
            false if is_stopped_in_map => "it has stopped, and has left the list",
            false => return Verdict::Usable,
        };
        Verdict::Wrong { since: Duration::ZERO, problem: problem.to_owned(), is_replica: false }
    }

    /// Whether a map places keys as the record does. The map is computed from `members`, and so follows them a moment later.
    #[must_use]
    pub fn fits(&self, map: &Map) -> bool {
        let is_same = |(member, node): (&Backend, &NodeEntry)| {
            let ring_name = map.ring_names().get(&node.id).map(|name| &**name);
            (&member.id, member.weight) == (&node.id, node.weight)
                && member.zone.as_ref().map_or(ZONE_OF_BACKENDS, |zone| zone.as_str()) == node.zone.as_str()
                && member.metadata.get(RING_NAME_LABEL).map(String::as_str) == ring_name
        };
        let is_owner = |(partition, owner): (u32, &u16)| {
            map.owners(Partition(partition)).primary() == Some(NodeIndex(*owner))
        };
        let mut pairs = self.members.iter().zip(map.nodes());
        self.stamp.is_none()
            || (self.members.len() == map.nodes().len()
                && match &self.owners {
                    None => pairs.all(is_same),
                    Some(owners) => {
                        pairs.all(|(member, node)| member.id == node.id)
                            && (0..).zip(owners.iter()).all(is_owner)
                    }
                })
    }

    /// The hash of a key, whose top bits are its partition in the map. `hasher` is that of the map.
    #[inline]
    #[must_use]
    pub fn hash(&self, hasher: &KeyHasher, database: u8, key: &[u8]) -> u64 {
        match &self.locator {
            None => self.rules.hash(hasher, database, key),
            Some(locator) => locator.hash(database, key),
        }
    }

    /// The partition of [`Self::hash`].
    #[inline(always)]
    #[must_use]
    pub fn partition(&self, hasher: &KeyHasher, database: u8, key: &[u8]) -> Partition {
        hasher.partition_of(match &self.locator {
            None => self.rules.partition_hash(hasher, database, key),
            Some(locator) => locator.hash(database, key),
        })
    }
}

impl ServerFacts {
    /// Whether this is a replica that may serve reads.
    #[must_use]
    pub fn has_lease(&self, now: Duration) -> bool {
        self.lease_until.is_some_and(|until| now < until)
    }
}

impl Verdict {
    /// Since when and why the server gets no commands.
    #[must_use]
    pub fn obstacle(&self) -> Option<(Duration, &str)> {
        match self {
            Self::Usable => None,
            Self::Away { since, problem, .. } | Self::Wrong { since, problem, .. } => Some((*since, problem)),
        }
    }
}
