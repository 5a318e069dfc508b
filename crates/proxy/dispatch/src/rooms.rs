//! The server of each key that has long connections, for all workers. [`ringway_choice::room`] says when such a room moves.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use ringway_choice::candidates::Side;
use ringway_choice::{HealthView, PickReason};
use ringway_topology::{Map, NodeId, NodeIndex, Partition};
use tokio::time::Instant;

use crate::nodes::Node;
use crate::pool::Pool;
use crate::recent::RecentMap;

/// A server is told a key's former owner for this long after a move.
pub const FORMER_OWNER_TIME: Duration = Duration::from_secs(300);
/// The rooms have this many locks, so that workers seldom wait for each other.
const SHARDS: usize = 16;
/// A pool remembers the former servers of about this many rooms, and of at most twice as many.
const MOVED_ROOMS_MIN: usize = 64 << 10;

/// The rooms of a pool, also those that are at the backup of one of its routes.
#[derive(Debug, Default)]
pub(crate) struct Rooms {
    count: AtomicUsize,
    /// Number of rooms that were ended.
    ended: AtomicU64,
    shards: [Mutex<Shard>; SHARDS],
}

#[derive(Debug, Default)]
struct Shard {
    /// By the hash of the key.
    open: BTreeMap<u64, Weak<Room>>,
    /// Where a room was, and when it moved.
    moved: RecentMap<((NodeId, SocketAddr), Instant)>,
}

/// The long connections of one key. Each has a reference, and the room is gone with the last one.
#[derive(Debug)]
pub struct Room {
    /// The pool of the server.
    pub side: Side,
    /// The server that has the connections.
    pub server: NodeId,
    /// Its address.
    pub address: SocketAddr,
    hash: u64,
    has_ended: AtomicBool,
    rooms: Arc<Rooms>,
    /// A pool with a room does not sleep.
    _tunnel: Arc<()>,
}

impl Rooms {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Relaxed) == 0
    }

    /// No room may be dropped while the result is held.
    fn shard(&self, hash: u64) -> MutexGuard<'_, Shard> {
        self.shards[hash as usize % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Room {
    /// Lets the key's requests go to its home again. Each worker then closes its connections of this room.
    pub fn end(&self) {
        if !self.has_ended.swap(true, Ordering::SeqCst) {
            let (now, bounds) = (Instant::now(), (FORMER_OWNER_TIME, MOVED_ROOMS_MIN / SHARDS));
            self.rooms.shard(self.hash).moved.put(
                self.hash,
                ((self.server.clone(), self.address), now),
                now,
                bounds,
            );
            self.rooms.ended.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Whether the room's connections must be closed.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// The room's server in the map of its pool, if it is still at its address and may be tried.
    #[must_use]
    pub fn server_in(&self, map: &Map, health: HealthView) -> Option<NodeIndex> {
        let (index, node) = map.node_by_id(&self.server)?;
        (node.data == self.address && health.admits(map, index)).then_some(index)
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        let mut shard = self.rooms.shard(self.hash);
        if shard.open.get(&self.hash).is_some_and(|room| std::ptr::eq(room.as_ptr(), self)) {
            shard.open.remove(&self.hash);
        }
        self.rooms.count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pool {
    /// Whether any key has long connections.
    ///
    /// *Cost*: a load of memory that changes when a room begins or ends.
    #[inline]
    #[must_use]
    pub fn has_rooms(&self) -> bool {
        !self.source.rooms().is_empty()
    }

    /// A number that changes whenever a room is ended.
    #[must_use]
    pub fn ended_rooms(&self) -> u64 {
        self.source.rooms().ended.load(Ordering::SeqCst)
    }

    /// The room of the key with this hash.
    ///
    /// *Cost*: a lock that all workers share.
    #[must_use]
    pub fn room(&self, hash: u64) -> Option<Arc<Room>> {
        let room = self.source.rooms().shard(hash).open.get(&hash).and_then(Weak::upgrade);
        room.filter(|room| !room.has_ended())
    }

    /// Adds a long connection at this server to the room of its key. `seen`: the room that its request was routed by.
    ///
    /// If the request has left the server of that room, the room ends and a new one begins. `None`: a room has begun at
    /// another server meanwhile, so this connection must be closed.
    #[must_use]
    pub fn join_room(
        &self,
        hash: u64,
        (side, server): (Side, &Node),
        seen: &Weak<Room>,
    ) -> Option<Arc<Room>> {
        self.source.remember_owners();
        let rooms = self.source.rooms();
        let mut shard = rooms.shard(hash);
        let former = shard.open.get(&hash).and_then(Weak::upgrade);
        let current = former.as_ref().filter(|room| !room.has_ended());
        if let Some(room) = current.filter(|room| (room.side, room.address) == (side, server.addr)) {
            drop(shard);
            return Some(Arc::clone(room));
        }
        if current.is_some_and(|room| !std::ptr::eq(seen.as_ptr(), Arc::as_ptr(room))) {
            drop(shard);
            return None;
        }
        rooms.count.fetch_add(1, Ordering::Relaxed);
        let room = Arc::new(Room {
            side,
            server: server.id.clone(),
            address: server.addr,
            hash,
            has_ended: AtomicBool::new(false),
            rooms: Arc::clone(rooms),
            _tunnel: self.source.begin_tunnel(),
        });
        shard.open.insert(hash, Arc::downgrade(&room));
        drop(shard);
        former.inspect(|former| former.end());
        Some(room)
    }

    /// The address of the server that had a key before `server`, for [`FORMER_OWNER_TIME`] after a move. While the
    /// key's first owner fails, that owner's address. `None` if the history shows that the server has left it. `why`:
    /// the reason for which `server` was chosen.
    #[must_use]
    pub fn former_address(
        &self,
        (hash, partition): (u64, Partition),
        server: &Node,
        why: Option<PickReason>,
    ) -> Option<SocketAddr> {
        let moved = self.source.rooms().shard(hash).moved.get(hash).cloned();
        let of_room =
            moved.filter(|((_, address), at)| *address != server.addr && at.elapsed() < FORMER_OWNER_TIME);
        let owner = self.with_map(|map| map.node(map.owners(partition).primary()?).cloned())?;
        let history = self.owner_history();
        let (id, address) = of_room.map(|(former, _)| former).or_else(|| match why {
            _ if owner.id == server.id => history.former_owner(partition, &owner.id),
            Some(PickReason::NextOwner | PickReason::StandIn) => Some((owner.id, owner.data)),
            _ => owner.health.is_down().then_some((owner.id, owner.data)),
        })?;
        (!history.has_left_address(&id, address)).then_some(address)
    }
}
