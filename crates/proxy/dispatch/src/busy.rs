//! The open requests and the known keys by which `busy` chooses. [`Chooser::unless_busy`] has the rule for new keys.
//!
//! [`Chooser::unless_busy`]: ringway_choice::Chooser::unless_busy

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_choice::{Chooser, Usability};
use ringway_net::clock;
use ringway_topology::{NodeEntry, NodeId, Partition};
use tokio::time::Instant;

use crate::dispatcher::Dispatcher;
use crate::pool::Pool;
use crate::preferred_server::PreferredServer;
use crate::recent::RecentMap;
use crate::worker_view::WorkerView;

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
            let view = WorkerView { dispatcher, pool: self };
            let partition = key.map_or(Partition(0), |(_, partition)| partition);
            let mut chooser = Chooser::for_read(self.kind(map), (map, health), partition, &view);
            chooser.now = dispatcher.now();
            match key {
                Some(_) => {
                    chooser.interim = self.ramp.interim((map, health), partition, false).map(|it| it.node)
                }
                None => chooser.coin = dispatcher.random_word(),
            }
            let mut loads = self.source.loads().lock();
            let known = hash.into_iter().flat_map(|hash| loads.known(route, hash));
            let mut known = known.filter_map(|server| map.node_by_id(server)).map(|(index, _)| index);
            let index = known.find(|index| chooser.usability(*index) >= Usability::KnownKeys).or_else(|| {
                chooser.unless_busy(key.map(|(hash, _)| hash), options.above_percent, |it| loads.open_at(it))
            });
            drop(known);
            let server = map.node(index?)?;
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
