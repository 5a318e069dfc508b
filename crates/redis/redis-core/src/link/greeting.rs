//! The first commands on a connection to a server. They log in, name the connection, and check that the server is the one
//! that the verdict is about.

use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};
use ringway_topology::NodeId;

use super::abandoned::{AbandonedConnections, KillCommand, Process};
use super::{Conditions, Purpose};
use crate::facts::ServerFacts;
use crate::login::{Login, REPLICA_PROBLEM, check_login, hello, is_primary};
use crate::probe::{is_forbidden, text_of};
use crate::record::{self, Stamp};

/// The name of a connection that no record routes.
const UNROUTED_NAME: &str = "ringway:any";

/// The state that a connection gets at its start, and keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dialect {
    /// The selected database.
    pub database: u8,
    /// The version of the protocol.
    pub version: Version,
    /// The server reports changes of the keys that the connection has read.
    pub is_tracking: bool,
}

/// Whether a connection gets invalidations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tracking {
    /// Its clients have no caches.
    Off,
    /// The server tracks its reads.
    On,
    /// Its clients have caches, and the server is too old or refuses.
    Missing,
}

/// The commands that read a server's record, and the starts of which it must have one. Both are empty without a record.
#[derive(Default)]
pub(crate) struct RecordCheck {
    pub(crate) commands: Vec<Vec<u8>>,
    starts: Vec<String>,
}

/// The first commands of a connection, and what their replies must say.
pub struct Greeting {
    /// Send them in one write.
    pub commands: Vec<Vec<u8>>,
    pub(super) server: ServerFacts,
    id: NodeId,
    database: u8,
    /// The read whose questions end the commands. Empty if there is none.
    pub(super) read: Vec<u8>,
    stamp: Option<Stamp>,
    is_cluster: bool,
    record: RecordCheck,
    tracking: Tracking,
    /// The positions of the replies to `INFO` and to `SELECT`. The record precedes `INFO`.
    positions: Option<(usize, Option<usize>)>,
    /// The position of the reply to `READONLY`.
    readonly_position: Option<usize>,
    killed_through: u64,
}

/// What the first commands have told about a connection.
#[derive(Debug)]
pub struct Greeted {
    /// The id of the connection at the server.
    pub id: Option<i64>,
    /// Whether it gets invalidations.
    pub tracking: Tracking,
    /// The server is a replica in a Redis Cluster, and may take a key for missing that has moved.
    pub(super) hides_moved_keys: bool,
    pub(super) server: NodeId,
    pub(super) database: u8,
    pub(super) process: Process,
    pub(super) term: u64,
    pub(super) stamp: Option<Stamp>,
    /// `None` if the user may not send `CLIENT INFO`.
    pub(super) kill: Option<KillCommand>,
    /// The server has ended the abandoned connections up to this number.
    pub(super) killed_through: u64,
}

/// Whether a line of `CLIENT LIST` is that of a connection that routes by another edition than this one, and no later one.
pub(crate) fn is_named_before(line: &str, stamp: Stamp) -> bool {
    let name = line.split(' ').find_map(|field| field.strip_prefix("name=")).unwrap_or_default();
    let is_earlier = |named: &str| {
        let version = named.split_once('-').and_then(|(version, _)| version.parse::<u64>().ok());
        version.is_some_and(|version| version <= stamp.version) && named != stamp.to_string()
    };
    name.strip_prefix("ringway:").is_some_and(is_earlier)
}

/// The command that names a connection after the edition that routes it. No fence kills a connection without one.
pub(super) fn naming(stamp: Option<Stamp>) -> Vec<u8> {
    let name = stamp.map_or_else(|| UNROUTED_NAME.to_owned(), |stamp| format!("ringway:{stamp}"));
    write::command(["CLIENT", "SETNAME", &name])
}

/// The command without which a replica in a Redis Cluster redirects every read.
pub(crate) fn readonly() -> Vec<u8> {
    write::command(["READONLY"])
}

pub(crate) fn check_readonly(reply: Reply<'_>) -> Result<(), String> {
    if is_forbidden(reply) {
        return Err("it refuses `READONLY`; give the proxy's user the permission `+readonly`".to_owned());
    }
    text_of("READONLY", reply).map(drop)
}

impl Greeting {
    /// The greeting for a server that [may be connected to](super::Link::may_connect).
    #[must_use]
    pub fn new(
        (id, server): (&NodeId, &ServerFacts),
        conditions: &Conditions<'_>,
        (purpose, dialect): (Purpose, Dialect),
        login: Option<&Login>,
        abandoned: &AbandonedConnections,
    ) -> Self {
        let stamp = conditions.stamp.filter(|_| purpose.is_routed());
        let mut greeting = Self {
            commands: vec![hello(dialect.version, login)],
            server: server.clone(),
            id: id.clone(),
            database: dialect.database,
            read: Vec::new(),
            stamp,
            is_cluster: conditions.is_cluster,
            record: RecordCheck::default(),
            tracking: Tracking::Off,
            positions: None,
            readonly_position: None,
            killed_through: 0,
        };
        if purpose == Purpose::Rescue {
            return greeting;
        }
        let (kills, commands);
        ((kills, greeting.killed_through), commands) =
            (abandoned.kills(&Process::of(server), 0), &mut greeting.commands);
        commands.push(write::command(["CLIENT", "INFO"]));
        // The name comes before the record. So a commit that has written its hold finds every connection that has not seen it.
        commands.push(naming(stamp));
        commands.extend(kills.into_iter().map(|kill| kill.0));
        greeting.record = RecordCheck::new(id, server, stamp);
        commands.extend_from_slice(&greeting.record.commands);
        greeting.positions = Some((commands.len(), (dialect.database != 0).then_some(commands.len() + 1)));
        commands.push(write::command(["INFO", "server"]));
        commands.extend(
            (dialect.database != 0).then(|| write::command(["SELECT", &dialect.database.to_string()])),
        );
        if purpose == Purpose::ReplicaReads && conditions.is_cluster {
            greeting.readonly_position = Some(commands.len());
            commands.push(readonly());
        }
        if dialect.is_tracking {
            greeting.tracking = if server.can_track { Tracking::On } else { Tracking::Missing };
            commands.extend(server.can_track.then(|| write::command(["CLIENT", "TRACKING", "ON"])));
        }
        greeting
    }

    /// Whether all replies have come, from a server that takes no connections for commands.
    pub(super) fn has_found_hold(&self, replies: &[Vec<u8>]) -> bool {
        let record = self.positions.and_then(|(info, _)| Reply(replies.get(info - 1)?).text());
        let first_line = record.and_then(|text| text.split(|byte| *byte == b'\n').next());
        replies.len() == self.commands.len() && first_line.is_some_and(|line| line.ends_with(b" held"))
    }

    /// Judges the replies. A server that closes the connection may have sent fewer than one for each command.
    ///
    /// # Errors
    /// Why the connection must carry no command, as a sentence about the server.
    pub fn check(self, replies: &[Vec<u8>], abandoned: &AbandonedConnections) -> Result<Greeted, String> {
        let reply = |position: usize| {
            replies.get(position).map(|reply| Reply(reply)).ok_or("it closes the connection")
        };
        check_login(reply(0)?, self.is_cluster)?;
        if !is_primary(reply(0)?) && self.server.lease_until.is_none() {
            return Err(REPLICA_PROBLEM.to_owned());
        }
        if let Some((info, select)) = self.positions {
            let failed = replies.iter().map(|reply| Reply(reply)).find(|reply| reply.is_server_error());
            let needed = [reply(info)?, reply(select.unwrap_or(info))?];
            if let Some(error) = failed.or(needed.into_iter().find(|reply| reply.is_error())) {
                return Err(format!("it replies `{}`", write::echo(error.text().unwrap_or_default())));
            }
            let text = String::from_utf8_lossy(needed[0].text().unwrap_or_default());
            if !["", info_field(&text, "run_id").unwrap_or_default()].contains(&self.server.process.as_str())
            {
                return Err("it has restarted, and has not been inspected since".to_owned());
            }
            self.record.check(&replies[info - self.record.commands.len()..info])?;
            abandoned.forget(&Process::of(&self.server), self.killed_through);
        }
        if let Some(position) = self.readonly_position {
            check_readonly(reply(position)?)?;
        }
        let is_refused = self.tracking == Tracking::On && reply(self.commands.len() - 1)?.is_error();
        Ok(Greeted {
            tracking: if is_refused { Tracking::Missing } else { self.tracking },
            id: reply(0)?.field("id").and_then(Reply::integer),
            hides_moved_keys: self.readonly_position.is_some() && self.server.hides_moved_keys,
            server: self.id,
            database: self.database,
            process: Process::of(&self.server),
            term: self.server.term,
            stamp: self.stamp,
            kill: reply(1).ok().and_then(KillCommand::from_client_info),
            killed_through: self.killed_through,
        })
    }
}

impl Dialect {
    /// Database 0 without tracking.
    #[must_use]
    pub fn of(version: Version) -> Self {
        Self { database: 0, version, is_tracking: false }
    }
}

impl RecordCheck {
    /// With a `stamp`, the server must serve that edition.
    pub(crate) fn new(id: &NodeId, server: &ServerFacts, stamp: Option<Stamp>) -> Self {
        let mut check = Self::default();
        if let Some(expected) = &server.record {
            check.starts.push(record::start_2(&expected.pool, id.as_str(), stamp));
            if expected.is_format_1 {
                check.starts.push(record::first_line_1(&expected.pool, id.as_str()));
                check.commands.push(record::read_library());
            }
            check.commands.push(record::read_key());
        }
        check
    }

    /// The commands that name an open connection, and read the record. As in a greeting, the name comes first.
    pub(super) fn commands_on_open_connection(&self, name: Option<Stamp>, database: u8) -> Vec<Vec<u8>> {
        let mut commands = vec![naming(name)];
        if database != 0 {
            commands.push(write::command(["SELECT", "0"]));
        }
        commands.extend_from_slice(&self.commands);
        if database != 0 {
            commands.push(write::command(["SELECT", &database.to_string()]));
        }
        commands
    }

    /// Whether the replies to these commands show the record, on a connection that has its name and its database.
    pub(super) fn check_on_open_connection(&self, replies: &[Vec<u8>]) -> bool {
        let record = match replies {
            [_name, record @ ..] if record.len() == self.commands.len() => record,
            [_name, _, record @ .., select] if !Reply(select).is_error() => record,
            _ => return false,
        };
        !replies.iter().any(|reply| Reply(reply).is_server_error()) && self.check(record).is_ok()
    }

    /// The key is the last of the replies, and prevails.
    pub(crate) fn check(&self, replies: &[Vec<u8>]) -> Result<(), String> {
        let texts = replies.iter().rev().map(|reply| Reply(reply));
        let text = texts.filter(|reply| !reply.is_error()).find_map(Reply::text).unwrap_or_default();
        let is_expected =
            replies.is_empty() || self.starts.iter().any(|start| text.starts_with(start.as_bytes()));
        is_expected
            .then_some(())
            .ok_or_else(|| "it does not show the active layout; see `ringway status`".to_owned())
    }
}
