//! New keys avoid a server that has more than its share of the open requests. Known keys stay at their server.
//!
//! *Source*: consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam 2018). There a key returns to its
//! owner when the load falls. Here it stays, because its state is at the other server by then.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_choice::NodeLoads as _;
use ringway_choice::spread::overflow_rank;
use ringway_net::clock;
use ringway_topology::{Health, Map, NodeEntry, NodeId, NodeIndex, Partition, Phase};
use tokio::time::Instant;

use crate::dispatcher::Dispatcher;
use crate::pool::Pool;
use crate::ramp::SharedRamp;
use crate::recent::RecentMap;
use crate::request::PreferredServer;

/// A route remembers the servers of at least this many keys, and of at most twice as many.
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
    /// By the name of the route.
    memories: BTreeMap<Arc<str>, Memory>,
}

/// The servers of the keys of one route.
#[derive(Debug)]
struct Memory {
    /// Each key's server, and until when it is known.
    servers: RecentMap<(NodeId, Instant)>,
    /// The latest of these times.
    until: Instant,
}

/// Counts a request as open at a server until it is dropped.
#[derive(Debug)]
pub struct OpenAtServer {
    loads: SharedLoads,
    /// `None` until the request has a server.
    server: Option<NodeId>,
    /// The route, the hash of the key, and for how long the route remembers the key's server.
    key: Option<(Arc<str>, u64, Duration)>,
}

impl Pool {
    /// Counts a request whose server is not chosen by load. [`OpenAtServer::move_to`] names the server.
    #[must_use]
    pub fn count_open(&self) -> OpenAtServer {
        OpenAtServer { loads: self.source.loads().clone(), server: None, key: None }
    }

    /// Chooses the server for a key's hash, or for a request without a key. `None` if no server is up.
    ///
    /// *Cost*: a lock that all workers share, and a pass over the servers.
    pub fn choose_unless_busy(
        &self,
        dispatcher: &Dispatcher,
        key: Option<(u64, Partition)>,
        (route, options): (&Arc<str>, BusyOptions),
    ) -> Option<(PreferredServer, OpenAtServer)> {
        let hash = key.map(|(hash, _)| hash).filter(|_| !options.remember.is_zero());
        let mut open = self.count_open();
        open.key = hash.map(|hash| (Arc::clone(route), hash, options.remember));
        let server = self.with_map_and_health(|map, _, health| {
            let is_up = |(index, node): &(NodeIndex, &NodeEntry)| {
                !matches!(node.health, Health::Dead | Health::Left)
                    && !self.nodes.is_spared(*index, dispatcher.now())
            };
            let mut loads = self.source.loads().lock();
            let known = hash.into_iter().flat_map(|hash| loads.known(route, hash));
            let known = known.filter_map(|server| map.node_by_id(server)).find(is_up);
            let server = match known {
                Some((_, node)) => node,
                None => {
                    let servers = (0..).map(NodeIndex).zip(map.nodes()).filter(is_up);
                    let mut servers: Vec<_> =
                        servers.filter(|(_, node)| node.phase == Phase::Active).collect();
                    match key {
                        Some((hash, partition)) => {
                            servers.retain(|(_, node)| !self.ramp.is_awaited(node, partition));
                            let interim =
                                self.ramp.interim((map, health), partition, false).map(|it| it.node);
                            let owners = map.owners(partition);
                            let first = [interim, owners.primary(), map.stand_in(partition)];
                            let order = first.iter().flatten().chain(owners.as_slice());
                            let with_room =
                                loads.first_with_room(map, &servers, (hash, order), options.above_percent);
                            with_room.or_else(|| loads.least_loaded(&servers, hash, &self.ramp))?
                        }
                        None => loads.least_loaded(&servers, dispatcher.random_word(), &self.ramp)?,
                    }
                }
            };
            loads.begin(&mut open, &server.id);
            Some(PreferredServer(PreferredServer::hash_of(map, &server.id)))
        })?;
        Some((server, open))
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
    fn first_with_room<'m, 'o>(
        &self,
        map: &Map,
        servers: &[(NodeIndex, &'m NodeEntry)],
        (hash, owners): (u64, impl Iterator<Item = &'o NodeIndex> + Clone),
        above_percent: u32,
    ) -> Option<&'m NodeEntry> {
        let weights: u64 = servers.iter().map(|(_, node)| u64::from(node.weight.get())).sum();
        let all_open: u64 = servers.iter().map(|(_, node)| self.open_at(node)).sum();
        let has_room = |(_, node): &&(NodeIndex, &NodeEntry)| {
            let limit = (all_open + 1) * u64::from(node.weight.get()) * u64::from(above_percent);
            self.open_at(node) == 0 || (self.open_at(node) + 1) * weights * 100 <= limit
        };
        let rank = |(index, node): &&(NodeIndex, &NodeEntry)| {
            let position = owners.clone().position(|owner| owner == index).unwrap_or(usize::MAX);
            (position, overflow_rank(PreferredServer::hash_of(map, &node.id), hash))
        };
        servers.iter().filter(has_room).min_by_key(rank).map(|(_, node)| *node)
    }

    /// The server with the fewest open requests for its weight. `start` decides among equal ones, by their weights.
    fn least_loaded<'m>(
        &self,
        servers: &[(NodeIndex, &'m NodeEntry)],
        start: u64,
        ramp: &SharedRamp,
    ) -> Option<&'m NodeEntry> {
        let mut sums = servers.iter().scan(0, |sum, (_, node)| {
            *sum += ramp.weight(node);
            Some(*sum)
        });
        let turn = start % sums.clone().last()?;
        let (before, after) = servers.split_at(sums.position(|sum| turn < sum).unwrap_or(0));
        let load = |node: &&NodeEntry| (self.open_at(node) << 30) / ramp.weight(node);
        after.iter().chain(before).map(|(_, node)| *node).min_by_key(load)
    }

    /// The servers that routes remember for a key, first that of this route. So routes that share keys share their servers.
    fn known(&self, route: &str, hash: u64) -> impl Iterator<Item = &NodeId> {
        let memories = self.memories.get(route).into_iter().chain(self.memories.values());
        let entries = memories.filter_map(move |memory| memory.servers.get(hash));
        entries.filter(|(_, until)| clock::now() <= *until).map(|(server, _)| server)
    }

    fn begin(&mut self, request: &mut OpenAtServer, server: &NodeId) {
        request.server.replace(server.clone()).inspect(|former| self.end(former));
        *self.open.entry(server.clone()).or_default() += 1;
        let Some((route, hash, remember)) = &request.key else { return };
        let now = clock::now();
        let until = now + *remember;
        // A reload may have removed a route.
        self.memories.retain(|_, memory| now <= memory.until);
        let new = || Memory { servers: RecentMap::default(), until };
        let memory = self.memories.entry(Arc::clone(route)).or_insert_with(new);
        memory.until = memory.until.max(until);
        memory.servers.put(*hash, (server.clone(), until), now, (*remember, KNOWN_KEYS_MIN));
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
        if self.server.as_ref() != Some(server) {
            self.loads.clone().lock().begin(self, server);
        }
    }
}

impl Drop for OpenAtServer {
    fn drop(&mut self) {
        self.server.iter().for_each(|server| self.loads.lock().end(server));
    }
}
