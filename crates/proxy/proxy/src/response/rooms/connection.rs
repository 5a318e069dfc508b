//! Where one long connection belongs.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::{Method, Uri, header};
use ringway_choice::candidates::{Side, WithoutLoads};
use ringway_choice::ramp::{Interim, MOVE_SPREAD};
use ringway_choice::room::{RoomContext, RoomVerdict, delay, room_verdict};
use ringway_choice::{Chooser, Reason};
use ringway_dispatch::rooms::Room;
use ringway_dispatch::{Node, Pool};
use ringway_topology::{Map, Partition};

use crate::limits::RouteLimits;
use crate::router_core::RouterCore;
use crate::routing::head::RoutingHead;
use crate::routing::key::{self};
use crate::routing::matching::{self, Conditions, RouteConditions};
use crate::routing::table::{KeyDetails, NoPool, PendingPool};

/// Shows whether a pool has another hash function, for a connection whose own key is unknown.
pub(super) const SAMPLE_KEY: &[u8] = b"sample";

/// A WebSocket, an event stream or a gRPC stream at an ordinary server.
pub(crate) struct LongConnection {
    /// The parts of its request that routes match.
    pub(super) method: Method,
    pub(super) target: Uri,
    pub(super) host: Option<String>,
    /// The conditions that the request has met. Nothing else is known of its headers and its port.
    pub(super) conditions: Option<Box<RouteConditions>>,
    pub(super) is_keyless: bool,
    /// Empty if the request had none, or if the front door has changed it.
    pub(super) key: Box<[u8]>,
    /// [`RouteLimits::key_rule`] of the route that has read the key.
    pub(super) key_rule: Cell<Option<u64>>,
    /// The name of the route's pool, also if the connection is at the backup.
    pub(super) pool: Option<String>,
    /// The hash by which that pool places the key.
    pub(super) hash: u64,
    /// The hash of [`SAMPLE_KEY`] in that pool.
    pub(super) sample_hash: u64,
    /// `None` if the key's owner does not decide about the server.
    pub(super) room: Option<Arc<Room>>,
    /// [`RoomContext::was_at_owner`].
    pub(super) was_at_owner: Cell<bool>,
    pub(super) has_ended: Cell<bool>,
    pub(super) waker: Cell<Option<Waker>>,
}

impl LongConnection {
    /// Whether the connection moves with its key's room.
    pub(crate) fn has_room(&self) -> bool {
        self.room.is_some()
    }

    /// Ready when the connection must be closed.
    pub(crate) fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        if self.has_ended.get() {
            return Poll::Ready(());
        }
        self.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    /// Ends a room after its delay, which begins with a restart. The new process may choose another backend for the
    /// key.
    pub(super) fn leave_old_process(&self, elapsed: Duration) {
        if self.has_room() && elapsed >= delay(Partition(self.hash as u32), MOVE_SPREAD) {
            self.end();
        }
    }

    pub(super) fn end(&self) {
        self.has_ended.set(true);
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Whether the connection is at the server of its key. Ends its room if that must move. `up_for` says for how long
    /// a server has been taking connections.
    pub(super) fn verdict(
        &self,
        core: &RouterCore,
        up_for: impl FnOnce(Rc<Node>) -> Option<Duration>,
    ) -> RoomVerdict {
        if self.room.as_ref().is_some_and(|room| room.has_ended()) {
            return RoomVerdict::Move;
        }
        // A connection outlives its route and its pool.
        let route = self.route(core).filter(|route| !core.access.has_answer(*route));
        let limits = route.map(|route| &core.limits[route]);
        if route.is_some_and(|at| self.has_other_key(core, at) || self.has_other_pool(core, &core.limits[at]))
        {
            return RoomVerdict::Move;
        }
        let pool = core.dispatcher.pools.iter().find(|pool| pool.name == self.pool);
        let Some((room, pool)) = self.room.as_ref().zip(pool).filter(|(_, pool)| pool.is_ready()) else {
            return RoomVerdict::Stay;
        };
        if self.key.is_empty() && !self.is_keyless && pool.locate(SAMPLE_KEY).1 != self.sample_hash {
            return RoomVerdict::Move;
        }
        let backup = limits.and_then(|limits| limits.other_server.as_ref()?.backup.as_ref());
        let verdict = self.room_verdict(room, pool, backup.map(|it| &core.dispatcher.pools[it.pool]), up_for);
        if verdict == RoomVerdict::Move {
            room.end();
        }
        verdict
    }

    /// The first route that is known to match the connection's request.
    fn route(&self, core: &RouterCore) -> Option<usize> {
        let are_met = |Conditions { of_policy, .. }: &Conditions| {
            of_policy.fit_request_line(&self.method, &self.target) == Ok(true)
                && of_policy
                    .cover_port_and_headers(self.conditions.as_deref().unwrap_or(&RouteConditions::default()))
        };
        core.options.routes.iter().enumerate().position(|(at, route)| {
            matching::is_match(route, &self.method, &self.target, self.host.as_deref())
                && core.access.conditions.get(at).is_none_or(are_met)
        })
    }

    /// Whether a reload may have put the connection's request into another room. Its headers are not known any more.
    fn has_other_key(&self, core: &RouterCore, route: usize) -> bool {
        let key_rule = core.limits[route].key_rule;
        if self.key_rule.replace(key_rule) == key_rule || key_rule.is_none() {
            return false;
        }
        let host = self.host.iter().filter_map(|host| Some((header::HOST, host.parse().ok()?)));
        let head = RoutingHead { method: &self.method, uri: &self.target, headers: &host.collect() };
        let key = key::routing_key(&core.options.routes[route..=route], head);
        let source = &core.options.routes[route].key;
        let needs_headers =
            source.has_certificate() || source.fields().iter().any(|name| name != header::HOST);
        !(self.has_room() && !needs_headers && key.is_ok_and(|key| *key.hashed() == *self.key))
    }

    /// Whether the route or its table sends the key to another pool or to none, or the pool has another hash.
    fn has_other_pool(&self, core: &RouterCore, limits: &RouteLimits) -> bool {
        let pools = &core.dispatcher.pools;
        let mut details = KeyDetails::default();
        let is_other = |pool: &Pool, key| pool.name != self.pool || pool.locate(key).1 != self.hash;
        let by_key = match &limits.by_key {
            _ if self.is_keyless => return false,
            None if self.key.is_empty() => return pools[limits.pool].name != self.pool,
            Some(_) if self.key.is_empty() => return false,
            None => return is_other(&pools[limits.pool], &self.key),
            Some(by_key) => by_key,
        };
        match by_key.of_key(&self.key, (&core.tables, pools), &mut None, &mut details) {
            Ok(limits) => is_other(&pools[limits.pool], details.main_name.as_deref().unwrap_or(&self.key)),
            Err(NoPool::Refused(reason)) => reason == Reason::UnlistedKey,
            Err(NoPool::Removed | NoPool::Missing(_) | NoPool::Pending(PendingPool::Row(..))) => true,
            Err(NoPool::Pending(_)) => false,
        }
    }

    fn room_verdict(
        &self,
        room: &Room,
        pool: &Pool,
        backup: Option<&Pool>,
        up_for: impl FnOnce(Rc<Node>) -> Option<Duration>,
    ) -> RoomVerdict {
        let map = pool.map();
        let partition = ringway_topology::KeyHasher::new(map.settings()).partition_of(self.hash);
        let (own, interim) = room_chooser((pool, &map), partition, Side::Own);
        let backup_map = backup.map(Pool::map);
        let of_backup = backup
            .zip(backup_map.as_deref())
            .map(|(pool, map)| room_chooser((pool, map), pool.locate(&self.key).0, Side::Backup).0);
        let chooser_of = |side| if side == Side::Own { Some(&own) } else { of_backup.as_ref() };
        let at = chooser_of(room.side);
        let server = at.and_then(|at| room.server_in(at.map, at.health)).map(|server| (room.side, server));
        let home_side = of_backup.as_ref().map_or(Side::Own, |backup| own.first_pool(backup, false));
        let home = chooser_of(home_side).and_then(|it| it.choose().node()).map(|node| (home_side, node));
        let is_at_home = home.is_none() || home == server;
        if is_at_home {
            let kept = interim.filter(|it| !it.is_after_refusal).map(|it| it.node);
            self.was_at_owner
                .set(server == kept.or(map.owners(partition).primary()).map(|it| (Side::Own, it)));
        }
        let is_server_up = server.is_some();
        let was_at_owner = self.was_at_owner.get();
        let mut context =
            RoomContext { partition, is_server_up, is_at_home, was_at_owner, home_up_for: None };
        if let Some((side, home)) = home
            && room_verdict(&context) == RoomVerdict::Wait
        {
            let home_pool = if side == Side::Backup { backup.unwrap_or(pool) } else { pool };
            context.home_up_for = home_pool.nodes.at(home).and_then(up_for);
        }
        match room_verdict(&context) {
            // No new map announces the end of a delay.
            RoomVerdict::Stay if at.is_some_and(|at| at.interim.is_some()) => RoomVerdict::Wait,
            verdict => verdict,
        }
    }
}

/// The choice of a room's home in one pool, with its interim backend. Errors of its backend do not move a room.
fn room_chooser<'m>(
    (pool, map): (&Pool, &'m Map),
    partition: Partition,
    side: Side,
) -> (Chooser<'m, WithoutLoads>, Option<Interim>) {
    let health = pool.with_map_and_health(|_, _, health| health);
    let interim = pool.ramp.interim((map, health), partition, side == Side::Own);
    let mut chooser = Chooser::for_read(pool.kind(map), (map, health), partition, &WithoutLoads);
    chooser.interim = interim.map(|interim| interim.node);
    (chooser, interim)
}
