//! Which servers get a command, and how their replies become one. Nothing is sent here, so a transaction uses the same
//! plans as a single command.

mod scan;
mod scripts;
mod servers;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use ringway_redis_core::record;
use ringway_resp::action::{Action, Split};
use ringway_resp::command::{Command, SortKey, sort_keys};
use ringway_resp::modules::index_prefixes;
use ringway_resp::request::Request;
use ringway_resp::script::Reach;
use ringway_resp::{Version, merge, write};
use ringway_topology::Partition;

use crate::client::gather::{Merge, unless_error};
use crate::service::{hex_digest, script_digest};
use crate::view::{Keyspace, View};

const WHOLE_DATABASE: &str = "use a whole database (`redis.databases`)";

/// What becomes of a command.
pub(crate) enum Plan<'a> {
    /// The proxy answers.
    Reply(Vec<u8>),
    /// The command goes to the owner of this partition, and its reply to the client.
    Owner(Partition),
    /// The command has no key, so this server is as good as any other.
    Anywhere(usize),
    /// The command declares no key and may use some, so it always goes to this server.
    Fixed(usize),
    /// At least one part, and the function that makes one reply of theirs.
    Parts(Vec<Part<'a>>, Merge),
}

/// A command for one server.
pub(crate) struct Part<'a> {
    pub(crate) server: usize,
    /// The [group](Keyspace::group) of its keys, if it has some.
    pub(crate) group: Option<usize>,
    pub(crate) command: Cow<'a, [u8]>,
}

/// The partitions of a command's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Partitions {
    #[default]
    None,
    One(Partition),
    Several,
}

impl Partitions {
    #[inline]
    pub(crate) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, any) | (any, Self::None) => any,
            _ if self == other => self,
            _ => Self::Several,
        }
    }
}

/// Plans the commands of one client.
#[derive(Clone, Copy)]
pub(crate) struct Planner<'v> {
    pub(crate) view: &'v Rc<View>,
    pub(crate) keys: Keyspace<'v>,
    pub(crate) version: Version,
    /// Set if the client takes the proxy for a node of a Redis Cluster.
    pub(crate) cluster_port: Option<ClusterPort>,
    /// The client takes the proxy for a replica.
    pub(crate) is_replica: bool,
    /// The port that the client has connected to.
    pub(crate) port: u16,
}

/// One of the ports for clients of a Redis Cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterPort {
    pub(crate) position: usize,
    pub(crate) count: usize,
}

impl ClusterPort {
    fn speaks_for(self, server: usize) -> bool {
        server % self.count == self.position
    }
}

impl Planner<'_> {
    /// The plan for any command but those of the session. Counts the command's first key as requested.
    #[inline]
    pub(crate) fn plan<'a>(&self, command: &Command, request: Request<'a>) -> Plan<'a> {
        match (self.route(command, request), command.action) {
            (Err(refusal), _) => Plan::Reply(refusal),
            (_, Action::Servers(kind)) => self.for_servers(kind, command, request),
            (_, Action::Publish) => Plan::Anywhere(self.keys.server(request.word(1))),
            (Ok((Partitions::One(partition), first_hash)), _) => {
                self.view.pool().count_key(first_hash, &self.view.dispatcher().metrics);
                if self.keys.facts.moving.is_some() && may_pad_unreported(request) {
                    return self.report_padding(partition, request);
                }
                Plan::Owner(partition)
            }
            (Ok((Partitions::Several, _)), Action::Split(split)) => self.split(split, command, request),
            (Ok(_), Action::Script | Action::ScriptByDigest | Action::Function)
                if self.reach(command, request) != Some(Reach::Nothing) =>
            {
                Plan::Fixed(self.keys.server(b""))
            }
            (Ok(_), _) => Plan::Anywhere(self.keys.server(b"")),
        }
    }

    /// The partitions of a command's data, and the hash of its first key. Only a command that is split has several. The
    /// error is the reply to a command whose data may not all be on one server.
    #[inline]
    pub(crate) fn route(
        &self,
        command: &Command,
        request: Request<'_>,
    ) -> Result<(Partitions, u64), Vec<u8>> {
        let is_cluster = self.view.options.is_cluster;
        match command.action {
            _ if is_cluster && is_impossible_in_cluster(command) => {
                return Err(write::not_possible(&command.name));
            }
            Action::Refuse | Action::Session(_) => return Err(write::not_possible(&command.name)),
            Action::Servers(_) | Action::Publish => return Ok((Partitions::None, 0)),
            // The other database may be on another server.
            _ if command.has_hidden_keys
                && names_other_database(request)
                && !self.relies_on_one_server(command) =>
            {
                return Err(write::not_possible(if command.name == "copy" { "copy … db" } else { "move" }));
            }
            _ if would_get_two_replies(request) => {
                return Err(write::error("ERR must be exactly 16 hexadecimal characters"));
            }
            _ if self.names_record(command, request) => {
                return Err(write::error("ERR ringway: the key `ringway:record` belongs to the proxy"));
            }
            _ => {}
        }
        let (partitions, first_hash) = self.partitions(command, request);
        let routed = match (partitions, command.action) {
            (_, Action::Search | Action::Keyless) | (Partitions::None, _)
                if !self.keys.facts.rules.is_spread(self.keys.database) =>
            {
                Ok(Partitions::One(self.keys.partition(b"")))
            }
            (Partitions::None, Action::Script | Action::ScriptByDigest | Action::Function) => {
                self.route_keyless_script(command, request)
            }
            // A module for a Redis Cluster asks the other nodes itself.
            (_, Action::Search | Action::Keyless) if is_cluster => Ok(partitions),
            (_, Action::Search) => self.route_search(partitions, request),
            (_, Action::Keyless) => {
                Err(refusal(&format!("'{}' would see only one server; {WHOLE_DATABASE}", command.name)))
            }
            (Partitions::Several, action) if !matches!(action, Action::Split(_)) => {
                Err(write::CROSSSLOT.to_vec())
            }
            _ => Ok(partitions),
        };
        let partitions = match routed {
            Err(_) if self.relies_on_one_server(command) => {
                Partitions::One(self.view.partition_of(first_hash))
            }
            routed => routed?,
        };
        if matches!(command.action, Action::Script | Action::ScriptByDigest | Action::Function) {
            self.admit_script(command, request)?;
        }
        Ok((partitions, first_hash))
    }

    /// Whether the pool has one server, so that a command works which a second server would break. Counts the command.
    pub(crate) fn relies_on_one_server(&self, command: &Command) -> bool {
        let has_one_server = (self.view.servers.len() == 1 && !self.view.options.is_cluster)
            || self.keys.is_replacing_only_server();
        if has_one_server {
            self.view.shared.count_single_server_command(&command.name);
        }
        has_one_server
    }

    fn names_record(&self, command: &Command, request: Request<'_>) -> bool {
        let mut is_named = false;
        command.for_each_key(request, |key| is_named |= key == record::KEY.as_bytes());
        let is_stored = || sort_keys(request).contains(&SortKey::Stored(record::KEY.as_bytes()));
        let may_reach_record =
            self.keys.facts.stamp.is_some() && (self.keys.database == 0 || command.has_hidden_keys);
        may_reach_record && (is_named || (command.name == "sort" && is_stored()))
    }

    /// What a script may use. `None` if its text is unknown.
    fn reach(&self, command: &Command, request: Request<'_>) -> Option<Reach> {
        match command.action {
            Action::Script => Some(Reach::of(request.word(1))),
            _ => self.view.shared.scripts().named_by(request).map(|script| script.reach),
        }
    }

    /// A script without keys goes to the group that an argument matches. Libraries pass their keys so.
    #[cold]
    fn route_keyless_script(&self, command: &Command, request: Request<'_>) -> Result<Partitions, Vec<u8>> {
        let grouped = request.words_from(3).filter(|word| self.has_group(word));
        let partitions = grouped
            .map(|word| Partitions::One(self.keys.partition(word)))
            .fold(Partitions::None, Partitions::and);
        match (partitions, self.reach(command, request)) {
            (Partitions::One(_), _) => Ok(partitions),
            _ if self.keys.is_replacing_only_server() => Ok(Partitions::One(self.keys.partition(b""))),
            (_, Some(Reach::Nothing)) => Ok(Partitions::None),
            (Partitions::Several, _) => Err(write::CROSSSLOT.to_vec()),
            (Partitions::None, Some(Reach::AllKeys)) => Err(refusal(&format!(
                "a script without keys would see only one server; declare a key, pass one of a group in \
                 `redis.together` as an argument, or {WHOLE_DATABASE}"
            ))),
            // No node of a Redis Cluster refuses a script that reads only the keys of that node.
            (Partitions::None, _) if self.view.servers.len() > 1 && self.view.options.is_cluster => {
                let hex = || hex_digest(&script_digest(request.word(1)));
                let name =
                    || if command.action == Action::Script { hex() } else { write::echo(request.word(1)) };
                self.view.shared.keyless_script.get_or_init(name);
                Ok(partitions)
            }
            (Partitions::None, _) => {
                self.relies_on_one_server(command);
                Ok(partitions)
            }
        }
    }

    /// An index covers the keys of its own server. So its name and its prefixes must be in one group, or have one hash tag.
    #[cold]
    fn route_search(&self, partitions: Partitions, request: Request<'_>) -> Result<Partitions, Vec<u8>> {
        let (rules, prefixes) = (&self.keys.facts.rules, index_prefixes(request));
        let is_with_index = |prefix: &&[u8]| {
            rules.is_partition_fixed_by(self.keys.database, prefix)
                && partitions == Partitions::One(self.keys.partition(prefix))
        };
        let index = request.word(if request.has_word(0, "FT.CURSOR") { 2 } else { 1 });
        let has_documents =
            !request.has_word(0, "FT.CREATE") || (!prefixes.is_empty() && prefixes.iter().all(is_with_index));
        if partitions != Partitions::Several && rules.shared_text(index).is_some() && has_documents {
            return Ok(partitions);
        }
        Err(refusal(&format!(
            "an index would find only the documents of one server; put its name and its prefixes into one group of \
             `redis.together`, or {WHOLE_DATABASE}"
        )))
    }

    /// The partitions of a command's keys, and the hash of its first key.
    #[inline]
    pub(crate) fn partitions(&self, command: &Command, request: Request<'_>) -> (Partitions, u64) {
        let (mut partitions, mut first_hash) = (Partitions::None, 0);
        command.for_each_key(request, |key| {
            let hash = self.keys.hash(key);
            if partitions == Partitions::None {
                first_hash = hash;
            }
            partitions = partitions.and(Partitions::One(self.view.partition_of(hash)));
        });
        if command.has_hidden_keys && command.name.starts_with("sort") {
            partitions = sort_keys(request)
                .into_iter()
                .map(|key| self.of_sort_key(key))
                .fold(partitions, Partitions::and);
        }
        (partitions, first_hash)
    }

    fn of_sort_key(&self, key: SortKey<'_>) -> Partitions {
        match key {
            SortKey::Prefix(text)
                if !self.keys.facts.rules.is_partition_fixed_by(self.keys.database, text) =>
            {
                Partitions::Several
            }
            SortKey::Prefix(text) | SortKey::Stored(text) => Partitions::One(self.keys.partition(text)),
        }
    }

    /// Gives each server its keys, in the order of the request.
    fn split<'a>(&self, split: Split, command: &Command, request: Request<'a>) -> Plan<'a> {
        let step = if split == Split::Set { 2 } else { 1 };
        if !(request.word_count() - 1).is_multiple_of(step) {
            return Plan::Reply(write::wrong_arity(&command.name));
        }
        let mut parts: Vec<(Partition, Vec<&[u8]>)> = Vec::new();
        let mut part_of_group = BTreeMap::new();
        let mut sources = Vec::new();
        let keys_end = request.word_count() - usize::from(split == Split::GetPath);
        for position in (1..keys_end).step_by(step) {
            let partition = self.keys.partition(request.word(position));
            let part = *part_of_group.entry(self.keys.group(partition)).or_insert_with(|| {
                parts.push((partition, vec![request.word(0)]));
                parts.len() - 1
            });
            parts[part].1.extend(request.words_from(position).take(step));
            sources.push(part);
        }
        if let [(partition, _)] = parts.as_slice() {
            return Plan::Owner(*partition);
        }
        let merge = match split {
            Split::Get | Split::GetPath => unless_error(move |replies| merge::in_order(replies, &sources)),
            Split::Set => unless_error(merge::first),
            Split::Count => unless_error(merge::sum),
        };
        let parts = parts.into_iter().map(|(partition, mut words)| {
            words.extend(request.words_from(keys_end));
            self.part_for(partition, write::command(words))
        });
        Plan::Parts(parts.collect(), merge)
    }

    /// Begins a `BITFIELD` with an operation that changes no bit and cannot fail. The server then reports a padded key.
    #[cold]
    fn report_padding<'a>(&self, partition: Partition, request: Request<'_>) -> Plan<'a> {
        let start = [request.word(0), request.word(1), b"INCRBY", b"u1", b"0", b"0"];
        let words: Vec<&[u8]> = start.into_iter().chain(request.words_from(2)).collect();
        let merge = unless_error(|replies| {
            write::array(&replies[0].items().skip(1).map(|item| item.0).collect::<Vec<_>>())
        });
        Plan::Parts(vec![self.part_for(partition, write::command(words))], merge)
    }

    /// A command for the owner of a partition.
    pub(crate) fn part_for<'a>(&self, partition: Partition, command: impl Into<Cow<'a, [u8]>>) -> Part<'a> {
        Part { group: Some(self.keys.group(partition)), ..Part::new(self.view.owner(partition), command) }
    }
}

impl<'a> Part<'a> {
    pub(crate) fn new(server: usize, command: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { server, group: None, command: command.into() }
    }
}

/// `WAIT` would answer at once, because it counts only writes of its own connection. Shard channels move with their slots.
pub(crate) fn is_impossible_in_cluster(command: &Command) -> bool {
    matches!(command.name.as_str(), "wait" | "waitaof" | "spublish" | "ssubscribe")
}

/// Whether the command is a `SET … GET` with a digest of the wrong length. Redis 8.8 sends the old value and then an error,
/// so each later command on a shared link would get the reply of the one before.
#[inline(always)]
pub(crate) fn would_get_two_replies(request: Request<'_>) -> bool {
    #[inline(never)]
    fn has_get_and_bad_digest(request: Request<'_>) -> bool {
        // Any word counts, also the argument of another option. Redis reads an option only up to a NUL.
        let is_option = |at, option: &[u8]| {
            request
                .word(at)
                .split(|byte| *byte == 0)
                .next()
                .is_some_and(|word| word.eq_ignore_ascii_case(option))
        };
        let has_bad_digest =
            |at| (is_option(at, b"IFDEQ") || is_option(at, b"IFDNE")) && request.word(at + 1).len() != 16;
        let count = request.word_count();
        (3..count).any(|at| is_option(at, b"GET")) && (3..count - 1).any(has_bad_digest)
    }
    may_get_two_replies(request.word(0), request.word_count()) && has_get_and_bad_digest(request)
}

/// Whether [`would_get_two_replies`] depends on the arguments of a command.
#[inline(always)]
pub(crate) fn may_get_two_replies(name: &[u8], word_count: usize) -> bool {
    word_count >= 6 && name.eq_ignore_ascii_case(b"SET")
}

/// Whether the command is a `BITFIELD` whose writes can all fail. It creates or pads its key even then, and the server does
/// not report that change to a mover.
#[cold]
fn may_pad_unreported(request: Request<'_>) -> bool {
    let has = |word| (2..request.word_count()).any(|position| request.has_word(position, word));
    request.has_word(0, "BITFIELD") && has("FAIL") && (has("SET") || has("INCRBY"))
}

/// Whether the command is `MOVE`, or `COPY` with the option `DB`.
fn names_other_database(request: Request<'_>) -> bool {
    let has_option = (3..request.word_count()).any(|position| request.has_word(position, "DB"));
    request.has_word(0, "MOVE") || (request.has_word(0, "COPY") && has_option)
}

/// The error for a command whose result would be wrong.
fn refusal(text: &str) -> Vec<u8> {
    write::error(&format!("ERR not possible here: {text}"))
}
