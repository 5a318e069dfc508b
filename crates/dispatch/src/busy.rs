//! New keys avoid a server that has more than its share of the open requests. Known keys stay at their server.
//!
//! *Source*: consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam 2018). There a key returns to its
//! owner when the load falls. Here it stays, because its state is at the other server by then.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_net::clock;
use ringway_route::NodeLoads as _;
use ringway_topology::{Health, Map, NodeEntry, NodeId, NodeIndex, Partition, Phase};
use tokio::time::Instant;

use crate::dispatcher::Dispatcher;
use crate::pool::Pool;
use crate::recent::RecentMap;
use crate::request::PreferredServer;

/// A pool remembers the servers of at least this many keys, and of at most twice as many.
pub const KNOWN_KEYS_MIN: usize = 100_000;

/// When a server is too busy for a new key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BusyOptions {
    /// The limit of a server's open requests, in percent of its share. At least 100.
    pub above_percent: u32,
    /// A key is known for this long after its last request began.
    pub remember: Duration,
}

/// The open requests and the known keys of a pool, for all workers.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedLoads(Arc<Mutex<Loads>>);

#[derive(Debug, Default)]
struct Loads {
    /// Servers without an open request are missing.
    open: BTreeMap<NodeId, u64>,
    known: RecentMap<(NodeId, Instant)>,
}

/// Counts a request as open at a server until it is dropped.
#[derive(Debug)]
pub struct OpenAtServer {
    loads: SharedLoads,
    server: NodeId,
    /// The hash of the key, if the request has one.
    key: Option<u64>,
    remember: Duration,
}

impl Pool {
    /// Chooses the server for a key's hash, or for a request without a key. `None` if no server is up.
    ///
    /// *Cost*: a lock that all workers share, and a pass over the servers.
    pub fn choose_unless_busy(
        &self,
        dispatcher: &Dispatcher,
        key: Option<(u64, Partition)>,
        options: BusyOptions,
    ) -> Option<(PreferredServer, OpenAtServer)> {
        let (shared, now) = (self.source.loads(), clock::now());
        self.with_map(|map| {
            let is_up = |(index, node): &(NodeIndex, &NodeEntry)| {
                !matches!(node.health, Health::Dead | Health::Left)
                    && !self.nodes.is_spared(*index, dispatcher.now())
            };
            let mut loads = shared.lock();
            let known = key.and_then(|(hash, _)| loads.known.take(hash));
            let known = known.filter(|(_, used)| now <= *used + options.remember);
            let server = match known.and_then(|(server, _)| map.node_by_id(&server).filter(is_up)) {
                Some((_, node)) => node,
                None => {
                    let servers = (0..).map(NodeIndex).zip(map.nodes()).filter(is_up);
                    let servers: Vec<_> = servers.filter(|(_, node)| node.phase == Phase::Active).collect();
                    match key {
                        Some(key) => loads.first_with_room(map, &servers, key, options.above_percent)?,
                        None => loads.least_loaded(&servers, dispatcher.random_word())?,
                    }
                }
            };
            let key = key.map(|(hash, _)| hash);
            let open = OpenAtServer {
                loads: shared.clone(),
                server: server.id.clone(),
                key,
                remember: options.remember,
            };
            loads.begin(&open);
            Some((PreferredServer(PreferredServer::hash_of(map, &server.id)), open))
        })
    }
}

impl SharedLoads {
    fn lock(&self) -> MutexGuard<'_, Loads> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Loads {
    fn open_at(&self, server: &NodeEntry) -> u64 {
        self.open.get(&server.id).copied().unwrap_or(0)
    }

    /// The first server with room in the order of a key: its owners, then the others by a hash. All proxies have this order.
    fn first_with_room<'m>(
        &self,
        map: &Map,
        servers: &[(NodeIndex, &'m NodeEntry)],
        (hash, partition): (u64, Partition),
        above_percent: u32,
    ) -> Option<&'m NodeEntry> {
        let weights: u64 = servers.iter().map(|(_, node)| u64::from(node.weight.get())).sum();
        let all_open: u64 = servers.iter().map(|(_, node)| self.open_at(node)).sum();
        let has_room = |(_, node): &&(NodeIndex, &NodeEntry)| {
            let limit = (all_open + 1) * u64::from(node.weight.get()) * u64::from(above_percent);
            self.open_at(node) == 0 || (self.open_at(node) + 1) * weights * 100 <= limit
        };
        let owners = map.owners(partition);
        let rank = |(index, node): &&(NodeIndex, &NodeEntry)| {
            let position = owners.as_slice().iter().position(|owner| owner == index).unwrap_or(usize::MAX);
            (position, (PreferredServer::hash_of(map, &node.id) ^ hash).wrapping_mul(0x9e37_79b9_7f4a_7c15))
        };
        let first = servers.iter().filter(has_room).min_by_key(rank).map(|(_, node)| *node);
        first.or_else(|| self.least_loaded(servers, hash))
    }

    /// The server with the fewest open requests for its weight. `start` decides among equal ones.
    fn least_loaded<'m>(&self, servers: &[(NodeIndex, &'m NodeEntry)], start: u64) -> Option<&'m NodeEntry> {
        let (before, after) = servers.split_at((start as usize).checked_rem(servers.len())?);
        let load = |node: &&NodeEntry| (self.open_at(node) << 20) / u64::from(node.weight.get());
        after.iter().chain(before).map(|(_, node)| *node).min_by_key(load)
    }

    fn begin(&mut self, request: &OpenAtServer) {
        *self.open.entry(request.server.clone()).or_default() += 1;
        if let Some(hash) = request.key {
            let now = clock::now();
            self.known.put(hash, (request.server.clone(), now), now, (request.remember, KNOWN_KEYS_MIN));
        }
    }

    fn end(&mut self, server: &NodeId) {
        match self.open.get_mut(server) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.open.remove(server)),
        }
    }
}

impl OpenAtServer {
    /// Says that the request goes to this server. Its key stays there from now on.
    pub fn move_to(&mut self, server: &NodeId) {
        if *server != self.server {
            let former = std::mem::replace(&mut self.server, server.clone());
            let mut loads = self.loads.lock();
            loads.end(&former);
            loads.begin(self);
        }
    }
}

impl Drop for OpenAtServer {
    fn drop(&mut self) {
        self.loads.lock().end(&self.server);
    }
}
