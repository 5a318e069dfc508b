//! What a worker routes by: one map, with the servers and rules that belong to it.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use ringway_dispatch::metrics::StatusClass;
use ringway_dispatch::{Dispatcher, FailedRequest, Node, Pool};
use ringway_resp::write;
use ringway_route::Reason;
use ringway_topology::{KeyHasher, Map, NodeIndex, Partition};
use tokio::time::Instant;

use crate::options::RedisOptions;
use crate::server::Server;
use crate::service::Shared;
use crate::supervisor::{Facts, ServerFacts};
use crate::worker::SharedDispatcher;

/// How every error begins that the proxy or a server has caused, and not the command.
pub(crate) const FAILURE_PREFIX: &str = "ERR ringway: ";

/// The state of a pool at one moment. Each command is routed by one view.
pub(crate) struct View {
    dispatcher: SharedDispatcher,
    pool_index: usize,
    pub(crate) options: Arc<RedisOptions>,
    facts: Result<Arc<Facts>, String>,
    map: Arc<Map>,
    /// Counts the maps of this worker.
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
    /// Servers that `previous` has by the same name keep their connections, unless their address has changed.
    pub(crate) fn new(shared: &Shared, dispatcher: SharedDispatcher, previous: Option<&Self>) -> Self {
        let is_own = |pool: &Pool| pool.name.as_deref() == Some(&shared.pool);
        let pool_index =
            dispatcher.pools.iter().position(is_own).expect("a reload keeps pools with a listener");
        let pool = &dispatcher.pools[pool_index];
        let mut known: Vec<Rc<Server>> =
            previous.into_iter().flat_map(|view| view.servers.iter().chain(&view.removed)).cloned().collect();
        let (map, options) = (pool.map(), Arc::clone(&shared.options.borrow()));
        let nodes = (0..map.nodes().len()).filter_map(|index| pool.nodes.at(NodeIndex(index as u16)));
        let servers = nodes.map(|node| match known.iter().position(|server| server.node().id == node.id) {
            Some(position) => {
                let server = known.swap_remove(position);
                server.set_node(node, options.is_cluster);
                server
            }
            None => Rc::new(Server::new(node)),
        });
        let servers = servers.collect();
        known.retain(|server| server.has_links());
        Self {
            pool_index,
            options,
            map_number: previous.map_or(0, |view| view.map_number + u64::from(!Arc::ptr_eq(&view.map, &map))),
            facts: shared.facts.borrow().clone(),
            hasher: KeyHasher::new(map.settings()),
            map,
            servers,
            removed: known,
            dispatcher,
        }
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
            Ok(_) if self.servers.is_empty() => Err("the map is not complete yet"),
            Ok(facts) => Ok(Keyspace { view: self, facts, database }),
            Err(problem) => Err(problem),
        }
    }

    /// What the supervisor knows of a server.
    pub(crate) fn facts_of(&self, server: &Server) -> Option<&ServerFacts> {
        self.facts.as_ref().ok()?.servers.get(&server.node().id)
    }

    pub(crate) fn host_name(&self, node: &Node) -> Option<&str> {
        self.map.host_name(&node.id)
    }

    /// The index of the server that owns a partition.
    #[inline]
    pub(crate) fn owner(&self, partition: Partition) -> usize {
        // Only in a Redis Cluster can a slot lack an owner. Then every node answers so.
        self.map.owners(partition).primary().map_or(0, |node| usize::from(node.0))
    }

    #[inline]
    pub(crate) fn partition_of(&self, hash: u64) -> Partition {
        self.hasher.partition_of(hash)
    }

    /// The servers that answered the supervisor. All servers if none did.
    pub(crate) fn servers_up(&self) -> Vec<usize> {
        let is_up = |index: &usize| self.facts_of(&self.servers[*index]).is_some_and(|facts| facts.is_up);
        let up: Vec<usize> = (0..self.servers.len()).filter(is_up).collect();
        if up.is_empty() { (0..self.servers.len()).collect() } else { up }
    }

    /// Counts and logs an error of the proxy's own making, and returns the reply.
    #[cold]
    pub(crate) fn failure(&self, reason: Reason, node: Option<&str>, text: &str) -> Vec<u8> {
        self.dispatcher.report_error(&FailedRequest {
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
        write::error(&format!("{FAILURE_PREFIX}{text}"))
    }

    /// Ends connections that are idle or hang, and those to servers that have left the map.
    pub(crate) fn sweep(&self, now: Instant) {
        self.servers.iter().for_each(|server| server.sweep(now, self.pool().limits.attempt));
        for server in &self.removed {
            server.sweep(now, self.pool().limits.attempt);
            server.retire();
        }
    }
}

impl Keyspace<'_> {
    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.facts.rules.hash(&self.view.hasher, self.database, key)
    }

    #[inline]
    pub(crate) fn partition(&self, key: &[u8]) -> Partition {
        self.view.partition_of(self.hash(key))
    }

    /// The index of the server that has a key.
    pub(crate) fn server(&self, key: &[u8]) -> usize {
        self.view.owner(self.partition(key))
    }

    /// Keys with the same number can be in one command to a server. A Redis Cluster takes only keys of one slot.
    pub(crate) fn group(&self, partition: Partition) -> usize {
        if self.view.options.is_cluster { partition.0 as usize } else { self.view.owner(partition) }
    }

    /// The servers that have keys of the database.
    pub(crate) fn servers(&self) -> Range<usize> {
        match self.facts.rules.is_spread(self.database) {
            true => 0..self.view.servers.len(),
            false => self.server(b"")..self.server(b"") + 1,
        }
    }
}
