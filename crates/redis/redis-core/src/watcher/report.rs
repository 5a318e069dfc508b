//! The questions of an inspection, and what the replies say about a primary.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_reason::failure::{BackendError, Failure};
use ringway_resp::cluster::NodeList;
use ringway_resp::command::CommandTable;
use ringway_resp::merge::keyspace_line;
use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};
use ringway_topology::ZoneName;

use crate::cluster::replicates_slot_moves;
use crate::facts::{Commands, ServerMemory};
use crate::login::{REPLICA_PROBLEM, check_login, hello, is_primary};
use crate::mover::CpuReading;
use crate::probe::{is_forbidden, refusal, text_of};
use crate::record::{self, StoredRecord};
use crate::replicas::zones::reported_zone;
use crate::settings::Settings;

/// A command of an inspection. They are sent in this order, so `INFO` describes the process after it has shown its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Question {
    Hello,
    RecordKey,
    RecordLibrary,
    Info,
    Ping,
    Libraries,
    Notifications,
    Databases,
    SavePoints,
    ReplicaReadOnly,
    ClusterInfo,
    ClusterNodes,
    ClusterSlots,
    Commands,
    Eval,
}

/// The replies of an inspection.
pub(super) struct Answers(pub(super) BTreeMap<Question, Vec<u8>>);

/// Why an inspection has no report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) kind: TroubleKind,
    /// How the server fails, if it fails in a known way.
    pub(crate) failure: Option<Failure>,
    /// A sentence about the server.
    pub(crate) problem: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TroubleKind {
    Silent,
    /// The server answers with errors.
    Refusing,
    Replica,
    /// The server is of another kind, or is not known to be the primary.
    Wrong,
    /// The record is damaged, or in a later format.
    Unreadable,
}

/// What a primary has said.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// `run_id`.
    pub(crate) process: String,
    /// `master_replid`. Eviction and `FLUSHALL` keep it. A restart, a promotion and the first replica change it.
    pub(crate) history: String,
    /// `master_replid2`. A promotion sets it.
    pub(super) former_history: String,
    pub(crate) record: RecordTexts,
    /// Number of keys in each database that has some.
    pub(crate) keys: BTreeMap<u32, u64>,
    pub(crate) health: Health,
    pub(crate) cpu: CpuReading,
    pub(crate) has_save_points: bool,
    pub(crate) has_pattern_subscribers: bool,
    /// See [`ServerFacts::can_track`](crate::ServerFacts::can_track).
    pub(crate) can_track: bool,
    /// The zone that the server names.
    pub(crate) zone: Option<ZoneName>,
    /// The server tells its replicas that a slot moves.
    pub(crate) replicates_slot_moves: bool,
    /// The server would go on taking writes after it has become a replica.
    pub(crate) is_writable_as_replica: bool,
    /// `None` for each of these three if the server does not tell.
    pub(crate) databases: Option<u16>,
    pub(crate) notifications: Option<String>,
    pub(crate) libraries: Option<BTreeSet<String>>,
    /// The nodes of a Redis Cluster, as this one sees them.
    pub(crate) cluster: NodeList,
}

/// The two places of a record.
#[derive(Debug, Default)]
pub(crate) struct RecordTexts {
    /// The text in the key, or an empty one. `None` if the user may not use the key.
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) library: Option<Vec<u8>>,
    /// The record that counts.
    pub(crate) stored: Option<Arc<StoredRecord>>,
}

/// What keeps a primary from serving all commands.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The node of a Redis Cluster answers commands with `CLUSTERDOWN`.
    pub(crate) is_cluster_down: bool,
    /// The server deletes keys that have no time to live when its memory is full.
    pub(crate) evicts: bool,
    /// The memory is full, and no key can be evicted.
    pub(crate) is_full: bool,
    /// The unused part of `maxmemory`. `None` without a limit.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) memory: ServerMemory,
    /// The server has reached `maxclients`.
    pub(crate) refuses_clients: bool,
    /// The last snapshot, or the last write to the append-only file, has failed.
    pub(crate) cannot_save: bool,
    /// The server refuses writes and `PING`, because it cannot save.
    pub(crate) has_stopped_writes: bool,
    /// The server holds all writes until a replica has caught up.
    pub(crate) is_failing_over: bool,
    /// How often the server has answered `OOM`, and how often `NOREPLICAS`.
    pub(super) refusal_counts: [u64; 2],
}

impl Question {
    pub(super) fn command(self, settings: &Settings) -> Vec<u8> {
        match self {
            Self::Hello => hello(Version::Resp2, settings.login.as_ref()),
            Self::RecordKey => record::read_key(),
            Self::RecordLibrary => record::read_library(),
            Self::Info => write::command(["INFO"]),
            Self::Ping => write::command(["PING"]),
            Self::Libraries => write::command(["FUNCTION", "LIST"]),
            Self::Notifications => write::command(["CONFIG", "GET", "notify-keyspace-events"]),
            Self::Databases => write::command(["CONFIG", "GET", "databases"]),
            Self::SavePoints => write::command(["CONFIG", "GET", "save"]),
            Self::ReplicaReadOnly => write::command(["CONFIG", "GET", "replica-read-only"]),
            Self::ClusterInfo => write::command(["CLUSTER", "INFO"]),
            Self::ClusterNodes => write::command(["CLUSTER", "NODES"]),
            Self::ClusterSlots => write::command(["CLUSTER", "SLOTS"]),
            Self::Commands => write::command(["COMMAND"]),
            Self::Eval => write::command(["EVAL", "return 1", "0"]),
        }
    }
}

impl Trouble {
    pub(super) fn new(kind: TroubleKind, problem: impl Into<String>) -> Self {
        Self { kind, failure: None, problem: problem.into() }
    }

    pub(super) fn without_reply(error: BackendError) -> Self {
        Self { kind: TroubleKind::Silent, failure: error.failure, problem: error.message }
    }
}

fn cpu_reading(info: &str) -> Option<CpuReading> {
    let seconds = |name| Duration::try_from_secs_f64(info_field(info, name)?.parse().ok()?).ok();
    Some(CpuReading {
        at: Duration::from_micros(info_field(info, "server_time_usec")?.parse().ok()?),
        used: seconds("used_cpu_sys_main_thread")?.saturating_add(seconds("used_cpu_user_main_thread")?),
    })
}

/// The reply to `INFO` of a server that has loaded its data.
pub(crate) fn loaded_info(reply: Reply<'_>) -> Result<Cow<'_, str>, String> {
    let info = text_of("INFO", reply)?;
    if info_field(&info, "loading") == Some("1") {
        Err("it is loading its data".to_owned())
    } else {
        Ok(info)
    }
}

impl Answers {
    /// A question that was not asked has an empty reply.
    pub(super) fn get(&self, question: Question) -> Reply<'_> {
        Reply(self.0.get(&question).map_or(&[], Vec::as_slice))
    }

    /// The failure that the code of an error reply names.
    pub(super) fn failure(&self) -> Option<Failure> {
        const CODES: [(&[u8], Failure); 4] = [
            (b"-NOAUTH", Failure::Login),
            (b"-WRONGPASS", Failure::Login),
            (b"-BUSY ", Failure::Script),
            (b"-ERR max number of clients", Failure::ClientLimit),
        ];
        let is_among_replies = |code| self.0.values().any(|reply| reply.starts_with(code));
        CODES.into_iter().find(|(code, _)| is_among_replies(*code)).map(|(_, failure)| failure)
    }

    /// `before`: the last report, whose record need not be parsed again.
    pub(super) fn report(
        &self,
        settings: &Settings,
        at: IpAddr,
        before: Option<&Report>,
    ) -> Result<Report, Trouble> {
        let refusing = |problem| Trouble::new(TroubleKind::Refusing, problem);
        let hello = self.get(Question::Hello);
        let kind = if hello.is_error() { TroubleKind::Refusing } else { TroubleKind::Wrong };
        check_login(hello, settings.is_cluster).map_err(|problem| Trouble::new(kind, problem))?;
        let replica = || Trouble::new(TroubleKind::Replica, REPLICA_PROBLEM);
        if !is_primary(hello) {
            return Err(replica());
        }
        let info = loaded_info(self.get(Question::Info)).map_err(refusing)?;
        let field = |name| info_field(&info, name).unwrap_or_default().to_owned();
        if field("role") == "slave" {
            return Err(replica());
        }
        let nodes = text_of("CLUSTER", self.get(Question::ClusterNodes)).map_err(refusing)?;
        let setting = |question| Some(write::echo(self.get(question).items().nth(1)?.text()?));
        let libraries = self.get(Question::Libraries);
        let name_of = |library: Reply<'_>| Some(write::echo(library.field("library_name")?.text()?));
        Ok(Report {
            process: field("run_id"),
            history: field("master_replid"),
            former_history: field("master_replid2"),
            record: self.record(before.map(|report| &report.record))?,
            keys: info
                .lines()
                .filter_map(keyspace_line)
                .map(|(database, keys, _)| (database, keys))
                .collect(),
            health: self.health(&info).map_err(refusing)?,
            cpu: cpu_reading(&info).unwrap_or_default(),
            databases: setting(Question::Databases)
                .and_then(|count| count.parse::<u64>().ok())
                .map(|count| u16::try_from(count).unwrap_or(u16::MAX)),
            has_save_points: setting(Question::SavePoints).is_some_and(|points| !points.is_empty()),
            has_pattern_subscribers: field("pubsub_patterns").parse().is_ok_and(|count: u64| count > 0),
            can_track: field("redis_version").split('.').map(|part| part.parse().unwrap_or(0)).ge([7, 0, 5]),
            zone: reported_zone(&info),
            replicates_slot_moves: replicates_slot_moves(&info),
            is_writable_as_replica: setting(Question::ReplicaReadOnly).is_some_and(|value| value == "no"),
            notifications: setting(Question::Notifications),
            libraries: libraries.0.starts_with(b"*").then(|| libraries.items().filter_map(name_of).collect()),
            cluster: NodeList::parse(&nodes, self.get(Question::ClusterSlots), at),
        })
    }

    fn health(&self, info: &str) -> Result<Health, String> {
        let field = |name| info_field(info, name).unwrap_or_default();
        let number = |name| field(name).trim_start_matches("count=").parse::<u64>().unwrap_or(0);
        let (limit, policy) = (number("maxmemory"), field("maxmemory_policy"));
        let has_expiring_keys = || info.lines().filter_map(keyspace_line).any(|(.., expiring)| expiring > 0);
        let can_evict =
            policy.starts_with("allkeys") || (policy.starts_with("volatile") && has_expiring_keys());
        let counted_memory = number("used_memory").saturating_sub(number("mem_not_counted_for_evict"));
        let cluster = text_of("CLUSTER", self.get(Question::ClusterInfo))?;
        Ok(Health {
            is_cluster_down: info_field(&cluster, "cluster_state") == Some("fail"),
            evicts: limit > 0 && policy.starts_with("allkeys"),
            is_full: limit > 0 && !can_evict && counted_memory > limit,
            free_bytes: (limit > 0).then(|| limit.saturating_sub(counted_memory)),
            memory: ServerMemory { used_bytes: counted_memory, max_bytes: (limit > 0).then_some(limit) },
            refuses_clients: (1..=number("connected_clients") + number("cluster_connections"))
                .contains(&number("maxclients")),
            cannot_save: ["rdb_last_bgsave_status", "aof_last_write_status"].map(field).contains(&"err"),
            has_stopped_writes: self.get(Question::Ping).0.starts_with(b"-MISCONF"),
            is_failing_over: field("master_failover_state") == "waiting-for-sync",
            refusal_counts: ["errorstat_OOM", "errorstat_NOREPLICAS"].map(number),
        })
    }

    fn record(&self, before: Option<&RecordTexts>) -> Result<RecordTexts, Trouble> {
        let (key, library) = (self.get(Question::RecordKey), self.get(Question::RecordLibrary));
        let unreadable = || {
            Trouble::new(
                TroubleKind::Unreadable,
                "its record is damaged, or is from a later version of ringway",
            )
        };
        if key.0.starts_with(b"-WRONGTYPE") || (!key.is_error() && key.text() == Some(b"")) {
            return Err(unreadable());
        }
        let has_functions = library.0.starts_with(b"$") || library.0.starts_with(b"-ERR Function not found");
        if key.is_error() && !(is_forbidden(key) && has_functions) {
            let remedy = if is_forbidden(key) { "; its user needs the keys `~ringway:*`" } else { "" };
            return Err(Trouble::new(TroubleKind::Refusing, refusal("GET", key) + remedy));
        }
        if library.is_server_error() {
            return Err(Trouble::new(TroubleKind::Refusing, refusal("FCALL_RO", library)));
        }
        let key = (!key.is_error()).then(|| key.text().unwrap_or_default().to_vec());
        let library = library.text().filter(|_| !library.is_error()).map(<[u8]>::to_vec);
        if let Some(before) = before.filter(|before| (&before.key, &before.library) == (&key, &library)) {
            return Ok(RecordTexts { key, library, stored: before.stored.clone() });
        }
        RecordTexts::new(key, library).ok_or_else(unreadable)
    }

    /// The reply to `COMMAND`, with what `HELLO` says about the server.
    pub(super) fn commands(&self) -> Result<Commands, String> {
        let (hello, reply) = (self.get(Question::Hello), self.get(Question::Commands));
        text_of("COMMAND", reply)?;
        let field = |name| write::echo(hello.field(name).and_then(Reply::text).unwrap_or_default());
        let table = CommandTable::from_reply(reply).ok_or("it names no commands")?;
        Ok(Commands { table, server: field("server"), version: field("version"), modules: self.modules() })
    }

    pub(super) fn modules(&self) -> Vec<(String, i64)> {
        let modules = self.get(Question::Hello).field("modules").into_iter().flat_map(Reply::items);
        let read = |module: Reply<'_>| {
            Some((write::echo(module.field("name")?.text()?), module.field("ver")?.integer()?))
        };
        let mut modules: Vec<_> = modules.filter_map(read).collect();
        modules.sort();
        modules
    }
}

impl RecordTexts {
    /// `None` if the text that counts cannot be read. The key prevails, unless a proxy of an earlier version has committed
    /// to the library since the key was written.
    pub(super) fn new(key: Option<Vec<u8>>, library: Option<Vec<u8>>) -> Option<Self> {
        let of_library = library.as_deref().map(StoredRecord::parse);
        let stored = match key.as_deref().filter(|text| !text.is_empty()) {
            None => of_library.map_or(Some(None), |parsed| parsed.map(Some))?,
            Some(text) => {
                let of_key = StoredRecord::parse(text)?;
                let is_newer = |other: &StoredRecord| {
                    let editions = of_key.edition.as_ref().zip(other.edition.as_ref());
                    of_key.is_format_1()
                        && other.server == of_key.server
                        && editions.is_some_and(|(own, other)| {
                            own.record.pool == other.record.pool && own.record.version < other.record.version
                        })
                };
                Some(of_library.flatten().filter(is_newer).unwrap_or(of_key))
            }
        };
        Some(Self { key, library, stored: stored.map(Arc::new) })
    }

    pub(crate) fn has_key(&self) -> bool {
        self.key.as_ref().is_some_and(|text| !text.is_empty())
    }
}
