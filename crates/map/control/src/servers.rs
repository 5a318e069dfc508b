//! Ordinary servers that *companions* (`ringway announce`) announce in a gossip group, and the lists that proxies make of
//! them. docs/internals/announce.md has the rules.
//!
//! Companions are the nodes of a group of their own, and proxies are its routers. The group's map is not used.
//!
//! *Invariant.* A list follows from records alone. So gossip's verdict on a companion moves no key, and members with equal
//! records have equal lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv6Addr, SocketAddr};

use ringway_gossip::State;
use ringway_topology::{
    ClusterName, ClusterSettings, NodeId, PartitionCount, Phase, StoreId, Weight, ZoneName,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::backends::{Backend, ZONE_OF_BACKENDS};
use crate::records::{Announcement, NodeRecord, Order, OrderPhase, ServerRecord};
use crate::stores::{AnnouncedStore, Standing};

/// The cluster name of every group of companions.
pub const GROUP_NAME: &str = "ringway-announce";
/// The store of every announced server. So an order outlasts a lost directory.
pub const STORE: StoreId = StoreId(0);
/// [`Order::by`] of the drain that a companion orders when it stops. It ends when the companion runs again.
pub const BY_LEAVE: &str = "--leave";
/// [`Order::by`] of the eviction after [`Announcement::evict_after`]. It ends when the companion is back.
pub const BY_ABSENCE: &str = "--evict-after";
/// [`Order::by`] of the order that ends one of [`BY_LEAVE`] or [`BY_ABSENCE`].
pub(crate) const BY_RETURN: &str = "its return";

/// Whether a companion has given an order, and no operator.
#[must_use]
pub fn is_automatic(order: &Order) -> bool {
    [BY_LEAVE, BY_ABSENCE, BY_RETURN].iter().any(|by| order.by.starts_with(by))
}

/// Whether an order ends when its server's companion runs again.
#[must_use]
pub fn ends_with_return(order: &Order) -> bool {
    [BY_LEAVE, BY_ABSENCE].contains(&order.by.as_str())
}

/// The settings of a group of companions.
#[must_use]
pub fn group_settings() -> ClusterSettings {
    let name = GROUP_NAME.parse().expect("a valid name");
    ClusterSettings::new(name, PartitionCount::new(1).expect("a power of two"))
}

/// Whether members with these settings form a group of companions.
#[must_use]
pub fn is_group(settings: &ClusterSettings) -> bool {
    settings.name.as_str() == GROUP_NAME
}

/// The record that makes a companion a node of the group. No list depends on it, because a member publishes it before
/// it knows whether its name is free.
#[must_use]
pub fn node_record(server: &Announcement) -> NodeRecord {
    NodeRecord {
        id: server.id.clone(),
        zone: ZoneName::new(ZONE_OF_BACKENDS).expect("a valid name"),
        weight: Weight::ONE,
        store: STORE,
        data: server.address,
        peer: None,
        phase: Phase::Active,
    }
}

/// What a member knows of an announced server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnouncedServer {
    /// The last record of its companion.
    pub record: ServerRecord,
    /// The last order about it.
    pub order: Option<Order>,
    /// Gossip's verdict on its companion. `None`: this member has never met it, has forgotten it, or is cut off.
    pub companion: Option<State>,
    /// Its companion has started with another address, and has not announced that yet.
    pub has_moved: bool,
    /// Another server that has announced the same address later.
    pub displaced_by: Option<NodeId>,
    /// Its store, if its companion runs with `--store`.
    pub store: Option<AnnouncedStore>,
    /// Its companion takes its requests, and routers may multiplex them.
    pub multiplexes: bool,
}

impl AnnouncedServer {
    /// The name of the server.
    #[must_use]
    pub fn id(&self) -> &NodeId {
        &self.record.server.id
    }

    /// Whether the server is active, drained or evicted.
    #[must_use]
    pub fn phase(&self) -> OrderPhase {
        self.order.as_ref().map_or(OrderPhase::Active, |order| order.phase)
    }

    /// Whether its companion is alive, or only suspected.
    #[must_use]
    pub fn has_companion(&self) -> bool {
        matches!(self.companion, Some(State::Alive | State::Suspect))
    }

    /// Whether the server is in its pool's list. A drained server stays until it stops, because it may still have values.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        if self.store.as_ref().is_some_and(|store| store.standing != Standing::Member) {
            return false;
        }
        match self.phase() {
            OrderPhase::Active => true,
            OrderPhase::Leaving => !self.record.is_stopped && self.displaced_by.is_none(),
            OrderPhase::Evicted => false,
        }
    }

    /// Whether the server waits for its eviction by `--evict-after`.
    #[must_use]
    pub fn has_vanished(&self) -> bool {
        self.record.server.evict_after.is_some() && self.is_listed() && !self.has_companion()
    }

    /// The server as an entry of a list.
    #[must_use]
    pub fn backend(&self) -> Backend {
        let server = &self.record.server;
        let backend = Backend {
            id: server.id.clone(),
            address: server.address,
            host: None,
            weight: self.order.as_ref().and_then(|order| order.weight).unwrap_or(server.weight),
            zone: server.zone.clone(),
            drain: self.phase() != OrderPhase::Active,
            metadata: BTreeMap::new(),
            facts: Default::default(),
        };
        let backend = if self.store.is_some() { backend.forwarding() } else { backend };
        let backend = if self.multiplexes { backend.multiplexing() } else { backend };
        match &self.displaced_by {
            Some(other) => Backend { address: address_of_none(&server.id), ..backend }
                .stopped(&format!("{other} has taken its address {}", server.address)),
            None if self.record.is_stopped => backend.stopped("its companion reports it as stopped"),
            None => backend,
        }
    }
}

/// An address that reaches no server, from the discard prefix of RFC 6666. A list needs another one for each entry.
fn address_of_none(id: &NodeId) -> SocketAddr {
    (Ipv6Addr::from_bits(0x100 << 112 | u128::from(xxh3_64(id.as_str().as_bytes()))), 9).into()
}

/// Sets [`AnnouncedServer::displaced_by`] of all servers.
pub(crate) fn settle_addresses(servers: &mut [AnnouncedServer]) {
    let mut holders: BTreeMap<SocketAddr, (u64, NodeId)> = BTreeMap::new();
    for server in servers.iter() {
        let turn = (server.record.address_turn, server.id().clone());
        let holder = holders.entry(server.record.server.address).or_insert_with(|| turn.clone());
        *holder = turn.max(holder.clone());
    }
    for server in servers {
        let (_, holder) = &holders[&server.record.server.address];
        server.displaced_by = (holder != server.id()).then(|| holder.clone());
    }
}

/// The servers of a pool, also those that are not listed. Without a name, the group must have only one pool.
///
/// # Errors
/// No server of the pool is listed. The message names the other pools.
pub fn of_pool(all: &[AnnouncedServer], pool: Option<&ClusterName>) -> Result<Vec<AnnouncedServer>, String> {
    // A list without a name must not change to another pool while the servers of its own are away.
    let may_be_meant = |it: &AnnouncedServer| pool.is_none() && it.order.iter().any(ends_with_return);
    let has_any = all.iter().any(AnnouncedServer::is_listed);
    let pools: BTreeSet<&str> = all
        .iter()
        .filter(|server| server.is_listed() || (has_any && may_be_meant(server)))
        .map(|server| server.record.server.pool.as_str())
        .collect();
    let names = || pools.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    let pool = match (pool.map(ClusterName::as_str), pools.first()) {
        (_, None) => return Err("the group has no backend; start one with `ringway announce`".to_owned()),
        (Some(pool), _) if pools.contains(pool) => pool,
        (Some(pool), _) => {
            return Err(format!("no backend is announced with `--pool {pool}`; the group has {}", names()));
        }
        (None, Some(only)) if pools.len() == 1 => only,
        (None, _) => return Err(format!("the group has the pools {}; name one in `gossip.pool`", names())),
    };
    Ok(all.iter().filter(|server| server.record.server.pool.as_str() == pool).cloned().collect())
}

/// The list of these servers.
#[must_use]
pub fn list(servers: &[AnnouncedServer]) -> Vec<Backend> {
    servers.iter().filter(|server| server.is_listed()).map(AnnouncedServer::backend).collect()
}

/// The list of a proxy that has used the servers `former`, while [`of_pool`] fails. It goes on with their pool. If that has
/// no listed server, they keep their keys, but their addresses and states still follow the records.
#[must_use]
pub fn kept_list(all: &[AnnouncedServer], former: &[AnnouncedServer]) -> Vec<Backend> {
    let Some(pool) = former.first().map(|it| &it.record.server.pool) else { return Vec::new() };
    if let Ok(own) = of_pool(all, Some(pool)) {
        return list(&own);
    }
    let current = |id: &NodeId| all.iter().find(|it| it.id() == id && it.record.server.pool == *pool);
    let follow = |old: &AnnouncedServer| match current(old.id()) {
        Some(now) if now.phase() == OrderPhase::Evicted && now.order.iter().any(is_automatic) => {
            now.backend().stopped("it is evicted")
        }
        Some(now) => AnnouncedServer { order: old.order.clone(), ..now.clone() }.backend(),
        None => Backend { address: address_of_none(old.id()), ..old.backend() }
            .stopped("it is in another pool now"),
    };
    former.iter().filter(|it| it.is_listed()).map(follow).collect()
}

/// Gives the keys of a list without an active server to its drained servers. Their drains stay in force.
///
/// `may_serve`: the pool stores no values, so a drained server may get requests. Otherwise only a list of stopped servers
/// gets the keys, so that requests go to a backup or fail at once.
#[must_use]
pub fn fall_back(mut list: Vec<Backend>, may_serve: bool) -> Vec<Backend> {
    if list.iter().all(|it| it.drain && (may_serve || it.stop_reason().is_some())) {
        list.iter_mut().for_each(|it| it.drain = false);
    }
    list
}

/// The other active servers in the pool of `server`, which would get its keys.
pub fn heirs<'a>(
    all: &'a [AnnouncedServer],
    server: &Announcement,
) -> impl Iterator<Item = &'a AnnouncedServer> {
    all.iter().filter(|it| {
        it.record.server.pool == server.pool && *it.id() != server.id && it.phase() == OrderPhase::Active
    })
}

/// Why `--evict-after` does not count the absence of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspension {
    /// At most half of the group runs. The others may be across a split, whose sides must not evict each other.
    NoQuorum {
        /// The listed servers that run, with a companion that is alive.
        present: usize,
        /// The listed servers of all pools.
        listed: usize,
    },
    /// No server could take its keys, and a starting proxy would have no list.
    NoHeir,
}

impl Suspension {
    /// The suspension for one of `all` servers of a group, if there is one.
    #[must_use]
    pub fn of(all: &[AnnouncedServer], server: &AnnouncedServer) -> Option<Self> {
        // A companion that only claims a name may have a namesake on the other side.
        let is_present = |it: &&AnnouncedServer| {
            it.companion == Some(State::Alive) && !it.record.is_stopped && !it.has_moved
        };
        let listed = all.iter().filter(|it| it.is_listed());
        let (present, listed) = (listed.clone().filter(is_present).count(), listed.count());
        if 2 * present <= listed {
            return Some(Self::NoQuorum { present, listed });
        }
        (!heirs(all, &server.record.server).any(AnnouncedServer::has_companion)).then_some(Self::NoHeir)
    }
}

/// The [`Announcement::name_turn`] of a new directory. It follows the clock, because a founder knows no earlier turn.
#[must_use]
pub fn next_name_turn(all: &[AnnouncedServer], id: &NodeId, unix_seconds: u32) -> u32 {
    let known = all.iter().find(|known| known.id() == id).map_or(0, |known| known.record.server.name_turn);
    known.saturating_add(1).max(unix_seconds)
}

/// Checks that a server can be announced without taking the name or the address of another one. `has_own_dir`: the
/// companion's directory has announced this name before.
///
/// # Errors
/// The conflict, and the next step.
pub fn admit(all: &[AnnouncedServer], server: &Announcement, has_own_dir: bool) -> Result<(), String> {
    let Announcement { id, pool, address, .. } = server;
    if let Some(other) =
        all.iter().map(|known| &known.record.server).find(|other| server.is_replaced_by(other))
    {
        return Err(format!(
            "the name {id} has passed to the backend at {}, which has a later --dir, so the values here may be outdated; \
             leave this backend stopped. To take the name back with these values, stop that backend and empty this --dir",
            other.address
        ));
    }
    let own = all.iter().find(|known| known.id() == id && known.is_listed());
    // The last server of a pool cannot be removed, and a mistyped pool has no proxy that could do so.
    let has_others = |pool: &ClusterName| {
        all.iter().any(|it| it.id() != id && it.is_listed() && it.record.server.pool == *pool)
    };
    let former_pool = own.map(|own| &own.record.server.pool).filter(|former| *former != pool);
    if let Some(former) = former_pool.filter(|former| !has_own_dir || has_others(former)) {
        return Err(format!(
            "the name {id} belongs to a backend of the pool `{former}`; choose another --name, or first remove it there \
             by a stop with --leave, or by `ringway evict {id} --pool {former}`, which `ringway activate {id}` must end"
        ));
    }
    let is_known = all.iter().any(|known| known.id() == id);
    // Machines exchange addresses in restarts, and a server that evicts itself expects successors.
    let is_in_way = |other: &&AnnouncedServer| {
        let is_replaceable = is_known || other.record.server.evict_after.is_some();
        let is_running =
            other.companion == Some(State::Alive) && !other.record.is_stopped && !other.has_moved;
        other.id() != id
            && other.record.server.address == *address
            && other.displaced_by.is_none()
            && (is_running || (other.phase() == OrderPhase::Active && !is_replaceable))
    };
    match all.iter().find(is_in_way) {
        None => Ok(()),
        Some(other) if own.is_some() => Err(format!(
            "the address {address} belongs to the backend {}, whose companion counts as running; correct --serve, or \
             try again in 10 s if that one has just ended",
            other.id()
        )),
        Some(other) => Err(format!(
            "the address {address} belongs to the backend {0}; correct --serve, or keep its keys with `--name {0}`, or \
             stop it and run `ringway evict {0}`",
            other.id()
        )),
    }
}

/// Checks that a server without `--store` takes no keys of a pool whose companions move the values.
///
/// # Errors
/// The conflict, and the next step.
pub fn admit_without_store(all: &[AnnouncedServer], server: &Announcement) -> Result<(), String> {
    let has_claims =
        |store: &AnnouncedStore| store.standing == Standing::Member && store.record.founding.is_some();
    let mut related = all.iter().filter(|it| it.record.server.pool == server.pool || *it.id() == server.id);
    match related.find(|it| it.store.as_ref().is_some_and(has_claims)) {
        None => Ok(()),
        Some(store) => Err(format!(
            "{} of the pool `{}` runs with --store, and so must this backend; add --store, or correct --name or --pool",
            store.id(),
            store.record.server.pool
        )),
    }
}

/// Whether a known server returns at an address that is not its own in the lists, or with a new directory. Proxies may
/// still send the requests of another server there, so they must hear of the change before the server listens.
#[must_use]
pub fn needs_claim(all: &[AnnouncedServer], server: &Announcement) -> bool {
    let own = all.iter().find(|known| known.id() == &server.id);
    own.is_some_and(|AnnouncedServer { record, displaced_by, .. }| {
        record.server.address != server.address
            || displaced_by.is_some()
            || record.server.is_replaced_by(server)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::ListProblem;

    /// `NAME:POOL:PORT:TURN`, then any of `stopped`, `alive`, `moved`, `drained`, `evicted`, `expiring`,
    /// `replacement`, and the sender of an automatic order.
    fn server(text: &str) -> AnnouncedServer {
        let parts: Vec<&str> = text.split(':').collect();
        let (id, has): (NodeId, _) = (parts[0].parse().unwrap(), |word| parts.contains(&word));
        let phase = [("drained", OrderPhase::Leaving), ("evicted", OrderPhase::Evicted)];
        let by = [BY_LEAVE, BY_ABSENCE].into_iter().find(|by| has(by)).unwrap_or_default();
        let order = |phase| Order { node: id.clone(), store: STORE, phase, weight: None, by: by.to_owned() };
        let server = Announcement {
            id: id.clone(),
            pool: parts[1].parse().unwrap(),
            address: ([10, 0, 0, 1], parts[2].parse().unwrap()).into(),
            zone: None,
            weight: Weight::ONE,
            evict_after: has("expiring").then_some(std::time::Duration::MAX),
            name_turn: 1 + u32::from(has("replacement")),
        };
        AnnouncedServer {
            record: ServerRecord {
                server,
                address_turn: parts[3].parse().unwrap(),
                is_stopped: has("stopped"),
            },
            order: phase.into_iter().find(|(word, _)| has(word)).map(|(_, phase)| order(phase)),
            companion: has("alive").then_some(State::Alive),
            has_moved: has("moved"),
            displaced_by: None,
            store: None,
            multiplexes: false,
        }
    }

    fn group(text: &str) -> Vec<AnnouncedServer> {
        let mut servers: Vec<_> = text.split(' ').map(server).collect();
        settle_addresses(&mut servers);
        servers
    }

    #[test]
    fn stopped_or_displaced_server_keeps_its_keys_and_a_drained_one_leaves_when_it_stops() {
        let servers =
            group("a:p:1:1 b:p:1:2 c:p:1:3:evicted d:p:4:1:stopped e:p:5:1:drained f:p:6:1:drained:stopped");
        let backends = list(&servers);
        assert_eq!(ListProblem::check(&backends), Ok(()));
        let row =
            |it: &Backend| (it.id.to_string(), it.address.is_ipv4(), it.stop_reason().is_some(), it.drain);
        let expected = [
            ("a", false, true, false),
            ("b", false, true, false),
            ("d", true, true, false),
            ("e", true, false, true),
        ];
        assert_eq!(
            backends.iter().map(row).collect::<Vec<_>>(),
            expected.map(|(id, has_address, is_stopped, drain)| (
                id.to_owned(),
                has_address,
                is_stopped,
                drain
            ))
        );
    }

    #[test]
    fn pool_without_a_name_is_the_only_one_of_the_group() {
        let count = |text, pool: &str| of_pool(&group(text), pool.parse().ok().as_ref()).map(|all| all.len());
        assert_eq!(count("a:p:1:1 b:p:2:1:evicted c:q:3:1:evicted", ""), Ok(2));
        assert_eq!(count("a:p:1:1 c:q:3:1", "q"), Ok(1));
        assert!(count("a:p:1:1 c:q:3:1", "").unwrap_err().contains("the pools `p`, `q`"));
        assert!(count("a:p:1:1", "q").unwrap_err().contains("`--pool q`; the group has `p`"));
    }

    #[test]
    fn list_without_a_name_does_not_change_its_pool_when_the_last_server_leaves() {
        let problem = |text| of_pool(&group(text), None).unwrap_err();
        assert!(problem("a:p:1:1:drained:stopped:--leave c:q:3:1").contains("the pools `p`, `q`"));
        assert!(problem("a:p:1:1:drained:stopped:--leave").contains("has no backend"));
    }

    #[test]
    fn drained_server_gets_requests_only_without_active_servers_and_stored_values() {
        let states = ["", "stopped", "drained", "drained:stopped", "evicted"];
        for (a, b) in states.into_iter().flat_map(|a| states.map(|b| (a, b))) {
            let listed = list(&group(&format!("a:p:1:1:{a} b:p:2:1:{b} c:p:3:1:drained")));
            let has_active = [a, b].iter().any(|state| ["", "stopped"].contains(state));
            assert_eq!(fall_back(listed.clone(), false), listed, "{a}, {b}");
            assert_eq!(fall_back(listed, true).pop().unwrap().drain, has_active, "{a}, {b}");
        }
    }

    #[test]
    fn keys_of_an_empty_pool_stay_with_its_last_server_which_gets_no_requests() {
        for (former, now) in [("drained:--leave", "drained:stopped:--leave"), ("", "evicted:--evict-after")] {
            let [former, now] = [former, now].map(|state| group(&format!("a:p:1:1:{state}")));
            let kept = fall_back(kept_list(&now, &former), false);
            assert!(!kept[0].drain && kept[0].stop_reason().is_some(), "{kept:?}");
        }
    }

    #[test]
    fn eviction_needs_a_quorum_of_the_group_and_an_heir_in_the_pool() {
        let no_quorum = |present, listed| Some(Suspension::NoQuorum { present, listed });
        for (others, expected) in [
            ("b:p:2:1:alive", no_quorum(1, 2)),
            ("b:p:2:1:alive c:q:3:1:alive d:q:4:1", no_quorum(2, 4)),
            ("b:p:2:1:alive c:q:3:1:alive d:q:4:1:evicted", None),
            ("b:p:2:1:alive:drained c:q:3:1:alive", Some(Suspension::NoHeir)),
        ] {
            let all = group(&format!("a:p:1:1:expiring {others}"));
            assert_eq!(Suspension::of(&all, &all[0]), expected, "{others}");
        }
    }

    #[test]
    fn only_a_known_server_without_its_address_needs_a_claim() {
        let needs = |known, new| needs_claim(&group(known), &server(new).record.server);
        assert!(needs("a:p:1:1 b:p:2:1", "a:p:2:0") && needs("a:p:1:1 b:p:1:2", "a:p:1:0"));
        assert!(!needs("a:p:1:2 b:p:1:1", "a:p:1:0") && !needs("a:p:1:1:expiring", "b:p:1:0"));
    }

    #[test]
    fn name_or_address_of_another_server_is_refused() {
        for (known, new, refusal) in [
            ("a:p:1:1", "a:q:2:0", "the name a"),
            ("a:p:1:1 b:q:2:1", "a:q:1:0:own-dir", ""),
            ("a:p:1:1 b:p:2:1:stopped", "a:q:1:0:own-dir", "the name a"),
            ("a:p:1:1:replacement", "a:p:2:0:own-dir", "the name a"),
            ("a:p:1:1:replacement:evicted", "a:p:2:0:own-dir", "the name a"),
            ("a:p:1:1:replacement", "a:p:1:0:own-dir", "the name a"),
            ("a:p:1:1", "a:p:2:0:replacement", ""),
            ("a:p:1:1:evicted", "a:q:1:0", ""),
            ("a:p:1:1:stopped", "b:p:1:0", "the address"),
            ("a:p:1:1:alive:expiring", "b:p:1:0", "the address"),
            ("a:p:1:1:alive:drained", "b:p:1:0", "the address"),
            ("a:p:1:1:expiring", "b:p:1:0", ""),
            ("a:p:1:1:evicted", "b:p:1:0", ""),
            ("a:p:1:1 b:p:2:1", "b:p:1:0", ""),
            ("a:p:1:1:alive b:p:2:1", "b:p:1:0", "the address"),
            ("a:p:1:1:alive:moved b:p:2:1", "b:p:1:0", ""),
        ] {
            let admitted = admit(&group(known), &server(new).record.server, new.ends_with("own-dir"));
            let problem = admitted.err().unwrap_or_default();
            assert!(
                problem.starts_with(refusal) && problem.is_empty() == refusal.is_empty(),
                "{known} + {new}"
            );
        }
    }
}
