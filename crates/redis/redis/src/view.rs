//! What a worker routes by: one map, with the servers and rules that belong to it.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use ringway_choice::Reason;
use ringway_dispatch::metrics::StatusClass;
use ringway_dispatch::{Dispatcher, FailedRequest, Node, Pool};
use ringway_redis_core::link::{Conditions, keeps_keys_visible, route_again, route_waiter_again};
use ringway_redis_core::record::Stamp;
use ringway_redis_core::{Facts, ServerFacts, Verdict};
use ringway_resp::cluster::{NodeAddress, Redirect};
use ringway_resp::write;
use ringway_topology::{Health, KeyHasher, Map, NodeIndex, Partition};
use tokio::time::Instant;

use crate::counters::Failure;
use crate::options::RedisOptions;
use crate::server::Server;
use crate::server::link::{Dialect, Purpose, Sending, Ticket, WatchStep};
use crate::server::long_replies::LongReplies;
use crate::service::Shared;
use crate::session::{Redirected, replan};
use crate::worker::{SharedDispatcher, Worker};

/// How every error begins that the proxy or a server has caused, and not the command.
const FAILURE_PREFIX: &str = "ERR ringway: ";
const MAP_INCOMPLETE: &str = "the map is not complete yet";

/// The state of a pool at one moment. Each command is routed by one view.
pub(crate) struct View {
    pub(crate) shared: Arc<Shared>,
    pub(crate) long_replies: Rc<LongReplies>,
    dispatcher: SharedDispatcher,
    pool_index: usize,
    pub(crate) options: Arc<RedisOptions>,
    facts: Result<Arc<Facts>, String>,
    is_any_server_usable: bool,
    map: Arc<Map>,
    /// Counts the maps of this worker, and in a Redis Cluster the primaries, which can be known before their map.
    pub(crate) map_number: u64,
    hasher: KeyHasher,
    /// The servers by their index in the map.
    pub(crate) servers: Vec<Rc<Server>>,
    /// Servers that have left the map, until their last connection has ended.
    removed: Vec<Rc<Server>>,
}

/// The keys of one database, in a view that can be served.
#[derive(Clone, Copy)]
pub(crate) struct Keyspace<'v> {
    pub(crate) view: &'v View,
    pub(crate) facts: &'v Facts,
    pub(crate) database: u8,
}

impl View {
    /// The view of this moment, or `previous` while the map has not followed the record yet. Servers that `previous` has by
    /// the same name keep their links.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        dispatcher: SharedDispatcher,
        previous: Option<&Rc<Self>>,
    ) -> Rc<Self> {
        let is_own = |pool: &Pool| pool.name.as_deref() == Some(&shared.pool);
        let pool_index =
            dispatcher.pools.iter().position(is_own).expect("a reload keeps pools with a listener");
        let pool = &dispatcher.pools[pool_index];
        // In this order, the facts are at least as new as the map.
        let (map, mut facts) = (pool.map(), shared.facts.borrow().clone());
        if facts.as_ref().is_ok_and(|facts| !facts.fits(&map)) {
            match previous.filter(|view| view.facts.is_ok()) {
                Some(previous) => return Rc::clone(previous),
                None => facts = Err(MAP_INCOMPLETE.to_owned()),
            }
        }
        let mut known: Vec<Rc<Server>> =
            previous.into_iter().flat_map(|view| view.servers.iter().chain(&view.removed)).cloned().collect();
        let nodes = (0..map.nodes().len()).filter_map(|index| pool.nodes.at(NodeIndex(index as u16)));
        let servers = nodes.map(|node| {
            let position = known.iter().position(|server| server.node().id == node.id);
            let server = position.map_or_else(
                || Rc::new(Server::new(Rc::clone(&node), Purpose::Commands)),
                |at| known.swap_remove(at),
            );
            let is_stopped = map.node_by_id(&node.id).is_some_and(|(_, it)| it.health == Health::Left);
            server.update(node, facts.as_deref().ok(), is_stopped);
            server
        });
        let servers: Vec<_> = servers.collect();
        known.retain(|server| server.has_links());
        known.iter().for_each(|server| server.update(server.node(), None, false));
        let is_cluster = shared.options.borrow().is_cluster;
        let has_other_owners = |view: &Self| {
            !Arc::ptr_eq(&view.map, &map) || (is_cluster && terms(&view.facts).ne(terms(&facts)))
        };
        let map_number = previous.map_or(0, |view| view.map_number + u64::from(has_other_owners(view)));
        Rc::new(Self {
            shared: Arc::clone(shared),
            long_replies: previous.map(|view| Rc::clone(&view.long_replies)).unwrap_or_default(),
            pool_index,
            options: Arc::clone(&shared.options.borrow()),
            map_number,
            facts,
            is_any_server_usable: servers.iter().any(|server| is_usable(server)),
            hasher: KeyHasher::new(map.settings()),
            map,
            servers,
            removed: known,
            dispatcher,
        })
    }

    #[inline]
    pub(crate) fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    #[inline]
    pub(crate) fn pool(&self) -> &Pool {
        &self.dispatcher.pools[self.pool_index]
    }

    /// The keys of a database. The error says why the pool cannot be served.
    #[inline]
    pub(crate) fn keyspace(&self, database: u8) -> Result<Keyspace<'_>, &str> {
        match &self.facts {
            Ok(_) if self.servers.is_empty() => Err(MAP_INCOMPLETE),
            Ok(facts) => Ok(Keyspace { view: self, facts, database }),
            Err(problem) => Err(problem),
        }
    }

    /// The edition of the record that this view routes by.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        self.facts.as_ref().ok()?.stamp
    }

    /// Whether each key certainly has the same server in both views.
    pub(crate) fn has_owners_of(&self, other: &Self) -> bool {
        let [rules, other_rules] =
            [self, other].map(|view| view.facts.as_ref().ok().map(|facts| &facts.rules));
        self.map_number == other.map_number && rules == other_rules
    }

    /// What the links to a server must obey now.
    pub(crate) fn conditions<'a>(&self, server: Option<&'a ServerFacts>) -> Conditions<'a> {
        Conditions {
            now: self.shared.now(),
            server,
            stamp: server.map_or(self.stamp(), |server| server.stamp),
            is_any_server_usable: self.is_any_server_usable,
            is_cluster: self.options.is_cluster,
            hold_time: self.options.hold_time,
            when_down: self.options.when_down,
            reply_time_max: self.pool().limits.attempt,
        }
    }

    pub(crate) fn host_name(&self, node: &Node) -> Option<&str> {
        self.map.host_name(&node.id)
    }

    /// The index of the server that owns a partition.
    #[inline(always)]
    pub(crate) fn owner(&self, partition: Partition) -> usize {
        // Only in a Redis Cluster can a slot lack an owner. Then every node answers so.
        self.map.owners(partition).primary().map_or(0, |node| usize::from(node.0))
    }

    #[inline]
    pub(crate) fn partition_of(&self, hash: u64) -> Partition {
        self.hasher.partition_of(hash)
    }

    /// The servers that are usable. All servers if none is.
    pub(crate) fn servers_up(&self) -> Vec<usize> {
        let up: Vec<usize> =
            (0..self.servers.len()).filter(|index| is_usable(&self.servers[*index])).collect();
        if up.is_empty() { (0..self.servers.len()).collect() } else { up }
    }

    /// Logs an error of the proxy's own making. It is counted when the client gets it.
    #[cold]
    pub(crate) fn failure(&self, reason: Reason, node: Option<&str>, text: &str) -> Failure {
        self.dispatcher.log_error(&FailedRequest {
            reason,
            class: StatusClass::ServerError,
            status: None,
            detail: Some(text),
            route: None,
            partition: None,
            node,
            attempts: u32::from(node.is_some()),
            request_id: None,
        });
        Failure { reason, reply: write::error(&format!("{FAILURE_PREFIX}{text}")) }
    }

    /// Lets all links obey their verdicts and timers, and closes spare ones that are old.
    pub(crate) fn sweep(&self, worker: &Rc<Worker>, now: Instant) {
        self.servers.iter().chain(&self.removed).for_each(|server| server.sweep(worker, self, now));
        self.long_replies.sweep(now);
    }

    /// Sends a read that a replica has not served to the primary of its keys.
    pub(crate) fn fall_back(
        &self,
        worker: &Rc<Worker>,
        dialect: Dialect,
        read: &[u8],
        sending: Sending,
        ticket: Ticket,
    ) {
        let keys = self.keyspace(dialect.database).ok();
        match keys
            .and_then(|keys| route_again(read, (&keys.facts.commands.table, Some(0)), |key| keys.server(key)))
        {
            Some(server) => {
                let primary = &self.servers[server];
                worker.counters().reads.from_primaries.add(primary.is_local(self), 1);
                primary.shared_link(worker, dialect).send(read, sending, Some(ticket));
            }
            None => replan(worker, dialect, read, sending, ticket),
        }
    }

    /// Gives the commands that were routed by another edition to the servers of their keys. No client may run between the
    /// change of the view and this call, or its next command would overtake them.
    pub(crate) fn route_again(&self, worker: &Rc<Worker>, previous: &Self) {
        let has_same_keys = |server: &Server| {
            let [stamp, former] =
                [self, previous].map(|view| view.facts.as_ref().ok()?.servers.get(&server.node().id)?.stamp);
            stamp.is_some() && stamp == former
        };
        let facts = [self, previous].map(|view| view.facts.as_deref().ok());
        let are_keys_visible = keeps_keys_visible(facts);
        let links =
            self.servers.iter().chain(&self.removed).filter(|server| !has_same_keys(server)).flat_map(
                |server| {
                    server
                        .routed_links()
                        .into_iter()
                        .map(move |link| (server, link.take_for_routing(self, server), link))
                },
            );
        for (former, commands, link) in links.collect::<Vec<_>>() {
            for (ticket, sending, command) in commands {
                let (keys, partition) = (self.keyspace(link.dialect.database).ok(), Cell::new(0));
                let server = keys.and_then(|keys| {
                    let former =
                        self.servers.iter().position(|server| are_keys_visible && Rc::ptr_eq(server, former));
                    route_waiter_again((&command, sending), (&keys.facts.commands.table, former), |key| {
                        partition.set(keys.partition(key).0);
                        keys.server(key)
                    })
                });
                let is_watch = sending.watch == WatchStep::Begins;
                match server.map(|server| &self.servers[server]) {
                    Some(server) if Rc::ptr_eq(server, former) && is_watch => {
                        link.send_watch(self, &command, ticket)
                    }
                    Some(server) if Rc::ptr_eq(server, former) => {
                        link.send_any(self, &command, sending, ticket)
                    }
                    Some(server) if !sending.is_blocking && !is_watch => {
                        server.shared_link(worker, link.dialect).send_any(self, &command, sending, ticket);
                    }
                    // Only the client's session can borrow a link at the other server.
                    Some(server) => {
                        let partition = partition.get();
                        let (client, at) = (Rc::clone(ticket.recipient.client()), server.node().addr);
                        let redirect = Redirect::Moved(
                            partition,
                            NodeAddress { host: at.ip().to_string(), port: at.port() },
                        );
                        let (reply, from, command) = (Vec::new(), former.node(), command.into());
                        client.redirect(Redirected {
                            redirect,
                            reply,
                            from,
                            at: Instant::now(),
                            command,
                            sending,
                            ticket,
                        });
                    }
                    None => replan(worker, link.dialect, &command, sending, ticket),
                }
            }
        }
    }
}

fn terms(facts: &Result<Arc<Facts>, String>) -> impl Iterator<Item = u64> {
    facts.iter().flat_map(|facts| facts.servers.values().map(|server| server.term))
}

fn is_usable(server: &Server) -> bool {
    server.facts().is_some_and(|facts| facts.verdict == Verdict::Usable)
}

impl Keyspace<'_> {
    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.facts.hash(&self.view.hasher, self.database, key)
    }

    #[inline(always)]
    pub(crate) fn partition(&self, key: &[u8]) -> Partition {
        self.facts.partition(&self.view.hasher, self.database, key)
    }

    /// The index of the server that has a key.
    #[inline]
    pub(crate) fn server(&self, key: &[u8]) -> usize {
        self.view.owner(self.partition(key))
    }

    /// Keys with the same number can be in one command to a server. A Redis Cluster takes only keys of one slot.
    pub(crate) fn group(&self, partition: Partition) -> usize {
        if self.view.options.is_cluster { partition.0 as usize } else { self.view.owner(partition) }
    }

    /// Whether the pool has two servers, and one of them has all keys.
    pub(crate) fn is_replacing_only_server(&self) -> bool {
        self.facts.moving.as_ref().is_some_and(|moving| moving.replaces_only_server)
    }

    /// The servers that have keys of the database.
    pub(crate) fn servers(&self) -> Range<usize> {
        match self.facts.rules.is_spread(self.database) && !self.is_replacing_only_server() {
            true => 0..self.view.servers.len(),
            false => self.server(b"")..self.server(b"") + 1,
        }
    }
}
