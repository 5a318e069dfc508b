//! The plans of commands without a key. Their replies are true of the whole pool, and never show the record.

use std::rc::Rc;

use ringway_choice::Reason;
use ringway_redis_core::durability::Wait;
use ringway_redis_core::{RecordPlace, record};
use ringway_resp::action::ServerCommand;
use ringway_resp::command::Command;
use ringway_resp::merge::InfoOptions;
use ringway_resp::reply::Reply;
use ringway_resp::request::Request;
use ringway_resp::{merge, parse_integer, write};

use super::{Part, Plan, Planner};
use crate::client::gather::{Merge, unless_all_fail, unless_error};

/// `RANDOMKEY` asks a server with the record this often, so that it finds another key if there is one.
const RANDOM_KEY_DRAWS: usize = 32;

impl Planner<'_> {
    #[cold]
    pub(super) fn for_servers<'a>(
        &self,
        kind: ServerCommand,
        command: &Command,
        request: Request<'a>,
    ) -> Plan<'a> {
        let (all, of_database) = (0..self.view.servers.len(), self.keys.servers());
        let (version, shown) = (self.version, self.shown_servers());
        match kind {
            ServerCommand::DbSize
            | ServerCommand::Keys
            | ServerCommand::RandomKey
            | ServerCommand::Scan
            | ServerCommand::FlushAll
            | ServerCommand::FlushDb
                if self.keys.facts.lacks_node =>
            {
                let text = "a node of the Redis Cluster has no usable address; see `ringway status`";
                Plan::Reply(self.view.failure(Reason::NoLiveOwner, None, text).reply)
            }
            ServerCommand::DbSize if shown.is_empty() => Plan::Reply(write::integer(0)),
            ServerCommand::Keys if shown.is_empty() => Plan::Reply(b"*0\r\n".to_vec()),
            ServerCommand::RandomKey if shown.is_empty() => Plan::Reply(write::null(version)),
            ServerCommand::Scan if shown.is_empty() => Plan::Reply(b"*2\r\n$1\r\n0\r\n*0\r\n".to_vec()),
            ServerCommand::Any => self.anywhere(),
            ServerCommand::BySubcommand => self.by_subcommand(&command.name, request),
            ServerCommand::BackgroundSave => to_each(self.share(all), request, unless_error(merge::first)),
            ServerCommand::LastSave => to_each(self.share(all), request, unless_error(merge::minimum)),
            ServerCommand::FlushAll => self.flush(all, request),
            ServerCommand::FlushDb if self.keys.database == 0 => self.flush(of_database, request),
            ServerCommand::FlushDb => to_each(of_database, request, unless_error(merge::first)),
            ServerCommand::DbSize => self.size(&shown, request),
            ServerCommand::Indexes if self.view.options.is_cluster => self.anywhere(),
            ServerCommand::Indexes => to_each(of_database, request, unless_error(merge::joined)),
            ServerCommand::Info => {
                // Clients ask when they connect. They should serve the keys of the other servers if one is down.
                let servers = self.share(self.view.servers_up());
                let own_keys =
                    servers.iter().filter(|server| self.record_place(**server) == Some(RecordPlace::Key));
                let (is_cluster, own_keys) = (self.cluster_port.is_some(), own_keys.count() as u64);
                let options = InfoOptions {
                    version,
                    is_cluster,
                    is_replica: self.is_replica,
                    port: self.port,
                    own_keys,
                };
                to_each(servers, request, unless_all_fail(move |replies| merge::info(replies, options)))
            }
            ServerCommand::Keys => self.own_keys(shown, request, |keys| write::array(&keys)),
            ServerCommand::RandomKey => {
                let draws = |server| if self.may_list_record(server) { RANDOM_KEY_DRAWS } else { 1 };
                let servers = shown.into_iter().flat_map(|server| std::iter::repeat_n(server, draws(server)));
                let random = self.view.dispatcher().random_word() as usize;
                self.own_keys(servers.collect(), request, move |keys| match keys.len() {
                    0 => write::null(version),
                    count => keys[random % count].to_vec(),
                })
            }
            ServerCommand::Scan => self.scan(request),
            // In a transaction, a server answers at once, and knows only the writes of a shared connection.
            ServerCommand::Wait => Plan::Reply(Wait::new(request).no_copies()),
        }
    }

    /// Whether the client's address speaks for a server. A client of a cluster asks each address, and adds the replies up.
    fn speaks_for(&self, server: usize) -> bool {
        self.cluster_port.is_none_or(|port| port.speaks_for(server))
    }

    /// The servers whose keys the client can list.
    pub(super) fn shown_servers(&self) -> Vec<usize> {
        self.keys.servers().filter(|server| self.speaks_for(*server)).collect()
    }

    /// Those of some servers that the client's address speaks for, or all if it speaks for none of them.
    fn share(&self, servers: impl IntoIterator<Item = usize>) -> Vec<usize> {
        let (own, others): (Vec<_>, Vec<_>) =
            servers.into_iter().partition(|server| self.speaks_for(*server));
        if own.is_empty() { others } else { own }
    }

    fn anywhere<'a>(&self) -> Plan<'a> {
        Plan::Anywhere(self.view.servers_up()[0])
    }

    fn by_subcommand<'a>(&self, name: &str, request: Request<'a>) -> Plan<'a> {
        let (all, up) = (0..self.view.servers.len(), self.view.servers_up());
        let subcommand = write::echo(request.word(1)).to_ascii_lowercase();
        let is_of_notifications = request.word_count() == 4 && request.has_word(2, "notify-keyspace-events");
        match (name, subcommand.as_str()) {
            ("memory", "usage") => Plan::Owner(self.keys.partition(request.word(2))),
            ("config", "get") => {
                let (version, port) = (self.version, self.port);
                to_each(
                    self.share(up),
                    request,
                    unless_error(move |replies| merge::settings(replies, version, port)),
                )
            }
            ("config", "set") if is_of_notifications => to_each(all, request, unless_error(merge::first)),
            ("module", "list" | "help") => self.anywhere(),
            ("config", "set" | "rewrite" | "resetstat") | ("script", "debug") | ("module", _) => {
                Plan::Reply(write::not_possible(&format!("{name}|{subcommand}")))
            }
            ("function", "load" | "delete" | "restore") => {
                to_each(self.share(all), request, self.then_inspect())
            }
            ("function", "flush") => to_each(all, request, self.then_inspect()),
            ("function", "list") => to_each(
                self.share(up),
                request,
                unless_error(|replies| merge::common_libraries(replies, record::LIBRARY)),
            ),
            // A server that returns gets each script from the proxy.
            ("script", "load" | "flush") => to_each(up, request, unless_all_fail(merge::first)),
            ("script", "exists") => to_each(up, request, self.existing_scripts(request)),
            ("script" | "function", "kill") => to_each(all, request, unless_all_fail(merge::first)),
            ("slowlog" | "commandlog", "reset") | ("memory", "purge") => {
                to_each(all, request, unless_error(merge::first))
            }
            ("slowlog" | "commandlog", "len") | ("latency", "reset") => {
                to_each(self.share(all), request, unless_error(merge::sum))
            }
            ("latency", "latest" | "history") => {
                to_each(self.share(all), request, unless_error(merge::joined))
            }
            ("slowlog" | "commandlog", "get") => {
                // -1 stands for all entries.
                let count = parse_integer(request.word(2)).map_or(10, |count| count as usize);
                to_each(self.share(all), request, unless_error(move |replies| merge::newest(replies, count)))
            }
            ("pubsub", _) if self.cluster_port.is_some() => self.subscribers_of_share(subcommand, request),
            _ => self.anywhere(),
        }
    }

    /// Every server has all subscriptions. An address reports those of the channels that it would have as keys.
    fn subscribers_of_share<'a>(&self, subcommand: String, request: Request<'a>) -> Plan<'a> {
        let (view, port) = (Rc::clone(self.view), self.cluster_port);
        let is_own = move |channel: &[u8]| {
            view.keyspace(0).is_ok_and(|keys| port.is_some_and(|port| port.speaks_for(keys.server(channel))))
        };
        let merge = unless_error(move |replies| {
            let is_listed = |channel: &Reply<'_>| is_own(channel.text().unwrap_or_default());
            let items: Vec<Reply<'_>> = replies[0].items().collect();
            match subcommand.as_str() {
                "numpat" if !is_own(b"") => write::integer(0),
                "channels" | "shardchannels" => {
                    write::array(&items.into_iter().filter(is_listed).map(|item| item.0).collect::<Vec<_>>())
                }
                "numsub" | "shardnumsub" => {
                    let head = replies[0].0.len() - items.iter().map(|item| item.0.len()).sum::<usize>();
                    let pairs = items.chunks_exact(2).flat_map(|pair| {
                        [pair[0].0, if is_listed(&pair[0]) { pair[1].0 } else { b":0\r\n" }]
                    });
                    [&replies[0].0[..head]].into_iter().chain(pairs).collect::<Vec<_>>().concat()
                }
                _ => merge::first(replies),
            }
        });
        to_each([self.view.servers_up()[0]], request, merge)
    }

    /// A command that deletes the keys of database 0. A script keeps the record. Without one, the keeper writes it back.
    fn flush<'a>(&self, servers: impl Iterator<Item = usize>, request: Request<'a>) -> Plan<'a> {
        let start = [b"EVAL", record::FLUSH_SCRIPT.as_bytes(), b"1", record::KEY.as_bytes()];
        let words: Vec<&[u8]> = start.into_iter().chain(request.words_from(0)).collect();
        let part = |server: usize| {
            let has_eval = self.view.servers[server].facts().is_some_and(|facts| facts.has_eval);
            match has_eval && self.record_place(server) == Some(RecordPlace::Key) {
                true => Part::new(server, write::command(&words)),
                false => Part::new(server, request.bytes()),
            }
        };
        Plan::Parts(servers.map(part).collect(), self.then_inspect())
    }

    /// The merge for a command that may delete a record.
    fn then_inspect(&self) -> Merge {
        let view = Rc::clone(self.view);
        Box::new(move |replies| {
            view.shared.doubt.notify_one();
            unless_error(merge::first)(replies)
        })
    }

    fn size<'a>(&self, servers: &[usize], request: Request<'a>) -> Plan<'a> {
        let sizes = servers.iter().map(|server| Part::new(*server, request.bytes()));
        let with_record = servers.iter().filter(|server| self.may_list_record(**server));
        let records = with_record.map(|server| Part::new(*server, write::command(["EXISTS", record::KEY])));
        let count = servers.len();
        let merge = unless_error(move |replies| {
            let sum = |replies: &[Reply<'_>]| replies.iter().filter_map(|reply| reply.integer()).sum::<i64>();
            write::integer((sum(&replies[..count]) - sum(&replies[count..])).max(0))
        });
        Plan::Parts(sizes.chain(records).collect(), merge)
    }

    pub(crate) fn record_place(&self, server: usize) -> Option<RecordPlace> {
        Some(self.view.servers[server].facts()?.record.as_ref()?.place)
    }

    /// Whether the record may be among a server's keys of the client's database.
    fn may_list_record(&self, server: usize) -> bool {
        self.keys.database == 0
            && self.record_place(server).is_some_and(|place| place != RecordPlace::LibraryOnly)
    }

    /// Sends a command that names keys to these servers. `finish` gets the keys that clients can reach.
    fn own_keys<'a>(
        &self,
        servers: Vec<usize>,
        request: Request<'a>,
        finish: impl FnOnce(Vec<&[u8]>) -> Vec<u8> + 'static,
    ) -> Plan<'a> {
        let (asked, is_own) = (servers.clone(), self.ownership());
        let merge = unless_error(move |replies| {
            let keys = asked.into_iter().zip(replies).flat_map(|(server, reply)| {
                reply.items().chain(reply.text().map(|_| *reply)).map(move |key| (server, key))
            });
            finish(keys.filter(|(server, key)| is_own(*server, *key)).map(|(_, key)| key.0).collect())
        });
        to_each(servers, request, merge)
    }

    /// A function that tells whether a key on a server belongs there, and is not the server's record.
    pub(super) fn ownership(&self) -> impl Fn(usize, Reply<'_>) -> bool + use<> {
        let (view, database) = (Rc::clone(self.view), self.keys.database);
        move |server, key| {
            let key = key.text().unwrap_or_default();
            // While a slot of a Redis Cluster moves, two nodes have its keys.
            view.options.is_cluster
                || (key != record::KEY.as_bytes()
                    && view.keyspace(database).is_ok_and(|keys| keys.server(key) == server))
        }
    }
}

fn to_each(servers: impl IntoIterator<Item = usize>, request: Request<'_>, merge: Merge) -> Plan<'_> {
    Plan::Parts(servers.into_iter().map(|server| Part::new(server, request.bytes())).collect(), merge)
}
