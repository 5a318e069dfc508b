//! Which servers get a command, and how their replies become one. Nothing is sent here, so a transaction uses the same
//! plans as a single command.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use ringway_resp::action::{Action, ServerCommand, Split};
use ringway_resp::command::{Command, SortKey, sort_keys};
use ringway_resp::reply::Reply;
use ringway_resp::request::Request;
use ringway_resp::{Version, merge, parse_integer, write};
use ringway_topology::Partition;

use crate::client::gather::{Merge, unless_all_fail, unless_error};
use crate::supervisor::record;
use crate::view::{Keyspace, View};

/// What becomes of a command.
pub(crate) enum Plan<'a> {
    /// The proxy answers.
    Reply(Vec<u8>),
    /// The command goes to the owner of this partition, and its reply to the client.
    Owner(Partition),
    /// The command has no key, so this server is as good as any other.
    Anywhere(usize),
    /// At least one part, and the function that makes one reply of theirs.
    Parts(Vec<Part<'a>>, Merge),
}

/// A command for one server.
pub(crate) struct Part<'a> {
    pub(crate) server: usize,
    /// The [group](Keyspace::group) of its keys, if it has some.
    pub(crate) group: Option<usize>,
    pub(crate) command: Cow<'a, [u8]>,
    /// The command may delete the server's record, which must then be written again.
    pub(crate) deletes_record: bool,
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
}

/// One of the ports for clients of a Redis Cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterPort {
    pub(crate) position: usize,
    pub(crate) count: usize,
}

impl Planner<'_> {
    /// The plan for any command but those of the session. Counts the command's first key as requested.
    #[inline]
    pub(crate) fn plan<'a>(&self, command: &Command, request: Request<'a>) -> Plan<'a> {
        match command.action {
            _ if self.view.options.is_cluster && is_impossible_in_cluster(command) => {
                return Plan::Reply(write::not_possible(&command.name));
            }
            Action::Servers(kind) => return self.for_servers(kind, command, request),
            Action::Publish => return Plan::Anywhere(self.keys.server(request.word(1))),
            Action::Refuse | Action::Session(_) => return Plan::Reply(write::not_possible(&command.name)),
            _ if command.has_hidden_keys && is_copy_to_database(request) => {
                return Plan::Reply(write::not_possible("copy … db"));
            }
            _ => {}
        }
        let (partitions, first_hash) = self.partitions(command, request);
        match (partitions, command.action) {
            (Partitions::One(partition), _) => {
                self.view.pool().count_key(first_hash, &self.view.dispatcher().metrics);
                Plan::Owner(partition)
            }
            (Partitions::None, _) => Plan::Anywhere(self.keys.server(b"")),
            (Partitions::Several, Action::Split(split)) => self.split(split, command, request),
            (Partitions::Several, _) => Plan::Reply(write::CROSSSLOT.to_vec()),
        }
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
        if command.has_hidden_keys && !request.has_word(0, "COPY") {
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
        for position in (1..request.word_count()).step_by(step) {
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
            Split::Get => unless_error(move |replies| merge::in_order(replies, &sources)),
            Split::Set => unless_error(merge::first),
            Split::Count => unless_error(merge::sum),
        };
        let parts =
            parts.into_iter().map(|(partition, words)| self.part_for(partition, write::command(words)));
        Plan::Parts(parts.collect(), merge)
    }

    /// A command for the owner of a partition.
    pub(crate) fn part_for<'a>(&self, partition: Partition, command: impl Into<Cow<'a, [u8]>>) -> Part<'a> {
        Part { group: Some(self.keys.group(partition)), ..Part::new(self.view.owner(partition), command) }
    }

    #[cold]
    fn for_servers<'a>(&self, kind: ServerCommand, command: &Command, request: Request<'a>) -> Plan<'a> {
        let (all, of_database) = (0..self.view.servers.len(), self.keys.servers());
        let (version, is_cluster, shown) = (self.version, self.cluster_port.is_some(), self.shown_servers());
        match kind {
            ServerCommand::DbSize if shown.is_empty() => Plan::Reply(write::integer(0)),
            ServerCommand::Keys if shown.is_empty() => Plan::Reply(b"*0\r\n".to_vec()),
            ServerCommand::RandomKey if shown.is_empty() => Plan::Reply(write::null(version)),
            ServerCommand::Scan if shown.is_empty() => Plan::Reply(b"*2\r\n$1\r\n0\r\n*0\r\n".to_vec()),
            ServerCommand::Any => self.anywhere(),
            ServerCommand::BySubcommand => self.by_subcommand(&command.name, request),
            ServerCommand::BackgroundSave => to_each(all, request, unless_error(merge::first)),
            ServerCommand::FlushAll => self.deleting_record(all, request, true),
            ServerCommand::FlushDb if self.keys.database == 0 => {
                self.deleting_record(of_database, request, true)
            }
            ServerCommand::FlushDb => to_each(of_database, request, unless_error(merge::first)),
            ServerCommand::DbSize => {
                let records =
                    shown.iter().filter(|server| self.has_record_key(**server) && self.keys.database == 0);
                let records = records.count() as i64;
                let sum = move |replies: &[Reply<'_>]| {
                    write::integer(Reply(&merge::sum(replies)).integer().unwrap_or(0) - records)
                };
                to_each(shown, request, unless_error(sum))
            }
            ServerCommand::Info => {
                // Clients ask when they connect. They should serve the keys of the other servers if one is down.
                let merge = unless_all_fail(move |replies| merge::info(replies, version, is_cluster));
                to_each(self.view.servers_up(), request, merge)
            }
            ServerCommand::Keys => self.own_keys(request, |keys| write::array(&keys)),
            ServerCommand::RandomKey => {
                let random = self.view.dispatcher().random_word() as usize;
                self.own_keys(request, move |keys| match keys.len() {
                    0 => write::null(version),
                    count => keys[random % count].to_vec(),
                })
            }
            ServerCommand::Scan => self.scan(request),
            // In a transaction, a server answers at once.
            ServerCommand::Wait => to_each(of_database, request, unless_error(merge::minimum)),
        }
    }

    /// The servers whose keys the client can list. A client of a cluster asks each port, and must get each key once.
    fn shown_servers(&self) -> Vec<usize> {
        let is_shown =
            |server: &usize| self.cluster_port.is_none_or(|port| server % port.count == port.position);
        self.keys.servers().filter(is_shown).collect()
    }

    fn anywhere<'a>(&self) -> Plan<'a> {
        Plan::Anywhere(self.view.servers_up()[0])
    }

    fn by_subcommand<'a>(&self, name: &str, request: Request<'a>) -> Plan<'a> {
        let all = 0..self.view.servers.len();
        let subcommand = write::echo(request.word(1)).to_ascii_lowercase();
        let is_of_notifications = request.word_count() == 4 && request.has_word(2, "notify-keyspace-events");
        match (name, subcommand.as_str()) {
            ("memory", "usage") => Plan::Owner(self.keys.partition(request.word(2))),
            ("config", "get") => {
                let (server, version) = (self.view.servers_up()[0], self.version);
                to_each(
                    [server],
                    request,
                    unless_error(move |replies| merge::without_passwords(replies, version)),
                )
            }
            ("config", "set") if is_of_notifications => to_each(all, request, unless_error(merge::first)),
            ("config", "set" | "rewrite" | "resetstat") | ("script", "debug") => {
                Plan::Reply(write::not_possible(&format!("{name}|{subcommand}")))
            }
            ("function", "delete" | "flush" | "load" | "restore") => {
                self.deleting_record(all, request, false)
            }
            ("script", "load" | "flush") | ("slowlog" | "commandlog", "reset") | ("memory", "purge") => {
                to_each(all, request, unless_error(merge::first))
            }
            ("script" | "function", "kill") => to_each(all, request, unless_all_fail(merge::first)),
            ("script", "exists") => to_each(all, request, unless_error(merge::minimum)),
            ("slowlog" | "commandlog", "len") | ("latency", "reset") => {
                to_each(all, request, unless_error(merge::sum))
            }
            ("latency", "latest" | "history") => to_each(all, request, unless_error(merge::joined)),
            ("slowlog" | "commandlog", "get") => {
                // -1 stands for all entries.
                let count = parse_integer(request.word(2)).map_or(10, |count| count as usize);
                to_each(all, request, unless_error(move |replies| merge::newest(replies, count)))
            }
            _ => self.anywhere(),
        }
    }

    /// A command that deletes keys or functions, and with them the records that are of this kind.
    fn deleting_record<'a>(
        &self,
        servers: impl Iterator<Item = usize>,
        request: Request<'a>,
        deletes_keys: bool,
    ) -> Plan<'a> {
        let part = |server| Part {
            deletes_record: self.has_record_key(server) == deletes_keys,
            ..Part::new(server, request.bytes())
        };
        Plan::Parts(servers.map(part).collect(), unless_error(merge::first))
    }

    fn has_record_key(&self, server: usize) -> bool {
        let facts = self.view.facts_of(&self.view.servers[server]);
        facts.and_then(|facts| facts.record.as_ref()).is_some_and(|record| record.is_key)
    }

    /// Sends a command that names keys to the servers of the database. `finish` gets the keys that clients can reach.
    fn own_keys<'a>(
        &self,
        request: Request<'a>,
        finish: impl FnOnce(Vec<&[u8]>) -> Vec<u8> + 'static,
    ) -> Plan<'a> {
        let (servers, is_own) = (self.shown_servers(), self.ownership());
        let merge = unless_error(move |replies| {
            let keys = servers.into_iter().zip(replies).flat_map(|(server, reply)| {
                reply.items().chain(reply.text().map(|_| *reply)).map(move |key| (server, key))
            });
            finish(keys.filter(|(server, key)| is_own(*server, *key)).map(|(_, key)| key.0).collect())
        });
        to_each(self.shown_servers(), request, merge)
    }

    /// A function that tells whether a key on a server belongs there, and is not the server's record.
    fn ownership(&self) -> impl Fn(usize, Reply<'_>) -> bool + use<> {
        let (view, database) = (Rc::clone(self.view), self.keys.database);
        move |server, key| {
            let key = key.text().unwrap_or_default();
            // While a slot of a Redis Cluster moves, two nodes have its keys.
            view.options.is_cluster
                || (key != record::KEY.as_bytes()
                    && view.keyspace(database).is_ok_and(|keys| keys.server(key) == server))
        }
    }

    /// Scans one server after the other. The client's cursor is the server's cursor times the number of servers, plus the
    /// server's position.
    fn scan<'a>(&self, request: Request<'a>) -> Plan<'a> {
        let number = |text: &[u8]| str::from_utf8(text).ok()?.parse::<u64>().ok();
        let Some(cursor) = number(request.word(1)) else {
            return Plan::Reply(write::error("ERR invalid cursor"));
        };
        let (servers, is_own) = (self.shown_servers(), self.ownership());
        let count = servers.len() as u64;
        let (position, own_cursor) = (cursor % count, (cursor / count).to_string());
        let server = servers[position as usize];
        let words: Vec<&[u8]> =
            [b"SCAN", own_cursor.as_bytes()].into_iter().chain(request.words_from(2)).collect();
        let merge = unless_error(move |replies| {
            let mut items = replies[0].items();
            let next = match items.next().and_then(Reply::text).and_then(number) {
                Some(0) => Some((position + 1) % count),
                next => next.and_then(|next| next.checked_mul(count)?.checked_add(position)),
            };
            let Some(next) = next else {
                return write::error("ERR ringway: the server's cursor is too large");
            };
            let keys = items.flat_map(Reply::items).filter(|key| is_own(server, *key)).map(|key| key.0);
            write::array(&[write::string(next.to_string()), write::array(&keys.collect::<Vec<_>>())])
        });
        Plan::Parts(vec![Part::new(server, write::command(words))], merge)
    }
}

impl<'a> Part<'a> {
    pub(crate) fn new(server: usize, command: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { server, group: None, command: command.into(), deletes_record: false }
    }
}

fn to_each(servers: impl IntoIterator<Item = usize>, request: Request<'_>, merge: Merge) -> Plan<'_> {
    Plan::Parts(servers.into_iter().map(|server| Part::new(server, request.bytes())).collect(), merge)
}

/// `WAIT` would answer at once, because it counts only writes of its own connection. Shard channels move with their slots.
pub(crate) fn is_impossible_in_cluster(command: &Command) -> bool {
    matches!(command.name.as_str(), "wait" | "waitaof" | "spublish" | "ssubscribe")
}

/// Whether the command is `COPY` with the option `DB`. That database may be on another server.
fn is_copy_to_database(request: Request<'_>) -> bool {
    request.has_word(0, "COPY") && (3..request.word_count()).any(|position| request.has_word(position, "DB"))
}
