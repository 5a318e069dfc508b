//! At each proxy, a client with a cache and a client of the read address. Both read the keys that other clients write.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use ringway_resp::command::Effect;
use ringway_resp::reply::Reply;
use ringway_resp::write;
use ringway_topology::ZoneName;

use super::audit::{Invariant, number_in};
use super::clients::{Delivery, Ticket};
use super::decisions::ServerFacts;
use super::decisions::link::Sending;
use super::decisions::replicas::zones::{Offer, nearest};
use super::decisions::tracking::{Caches, CachingClient, INVALIDATE_ALL, Repeats, invalidation};
use super::moves::database_of;
use super::proxy::{Proxy, name};
use super::world::{BACKUP_HOST, TEST_PROXY, World, address, host_at};

/// The numbers of the two clients, each of which has its own links.
pub(super) const CACHING_CLIENT: usize = 100;
pub(super) const REPLICA_CLIENT: usize = 101;
/// The bounds that users are promised.
const CACHED_AGE_MAX: Duration = Duration::from_secs(5);
const READ_AGE_MAX: Duration = Duration::from_secs(2);

/// The readers of one proxy.
#[derive(Default)]
pub(super) struct Readers {
    pub(super) caches: Caches<SharedCache>,
    cache: SharedCache,
    /// The key of each read at the read address, and its last item [`READ_AGE_MAX`] before.
    replica_reads: Vec<(Rc<str>, usize)>,
}

#[derive(Clone, Default)]
pub(super) struct SharedCache(Rc<RefCell<Cache>>);

#[derive(Default)]
struct Cache {
    /// The last item of each key, and since when the server has had another one.
    values: BTreeMap<Rc<str>, (Option<usize>, Option<Duration>)>,
    /// The key and the reply of each read, from the place `first` on.
    places: VecDeque<(Rc<str>, Option<Delivery>)>,
    first: usize,
    repeats: Repeats,
}

impl CachingClient for SharedCache {
    fn invalidate(&self, message: &[u8], reads_end: u64) {
        let cache = &mut *self.0.borrow_mut();
        cache.values.retain(|key, _| !removes(message, key));
        cache.repeats.add(message, cache.first as u64, reads_end);
    }
}

impl Cache {
    fn take_reply(&mut self, place: usize, delivery: Delivery) {
        self.places[place - self.first].1 = Some(delivery);
        while let Some((key, Some(delivery))) = self.places.front() {
            self.values.extend(found(delivery).map(|item| (Rc::clone(key), (item, None))));
            self.places.pop_front();
            self.first += 1;
        }
        self.repeats
            .follow_replies(self.first as u64, |message| self.values.retain(|key, _| !removes(message, key)));
    }
}

/// The two hosts of a server are in two of three zones.
fn zone_of_host(host: usize) -> ZoneName {
    ["a", "b", "c"][host % 3].parse().expect("a valid name")
}

fn removes(message: &[u8], key: &str) -> bool {
    message == INVALIDATE_ALL || message == invalidation(key.as_bytes())
}

/// The item that a read has found. `None` if it has failed.
fn found(delivery: &Delivery) -> Option<Option<usize>> {
    let Delivery::Reply(reply) = delivery else { return None };
    (!Reply(reply).is_error()).then(|| Reply(reply).text().and_then(number_in))
}

impl Proxy {
    /// What the link to a server's replica must obey.
    pub(super) fn replica_facts(&self, shard: usize) -> Option<ServerFacts> {
        let primary = self.facts.as_ref()?.servers.get(&name(shard))?;
        self.replicas
            .get(&name(shard))?
            .iter()
            .find_map(|replica| replica.lease.as_ref().ok()?.facts(primary))
    }

    /// The server of a key, if the proxy takes commands.
    pub(super) fn route_now(&self, key: &str) -> Option<usize> {
        self.facts.as_ref().filter(|facts| self.is_running() && facts.held_since.is_none())?;
        self.route(key.as_bytes())
    }
}

impl World {
    pub(super) fn tick_readers(&mut self) {
        if self.rng.below(100) == 0 {
            let host = self.rng.below(BACKUP_HOST);
            self.hosts[host].server.caching_clients().into_iter().for_each(|id| self.forget_at_host(id));
        }
        for proxy in 0..TEST_PROXY {
            self.audit_cache(proxy);
            let recent = &self.audit.commands[self.audit.commands.len().saturating_sub(20)..];
            let key = self.rng.pick(recent).map(|command| Rc::clone(&command.key));
            let Some(key) = key.filter(|key| database_of(key.as_bytes()) == 0) else { continue };
            // A client that only uses its cache gives the proxy no occasion to notice a fault.
            if self.now.as_secs() % 16 < 8 {
                self.read_through_cache(proxy, &key);
            }
            if let Some(last) = self.items(proxy, &key).pop() {
                self.after(READ_AGE_MAX, move |world| world.read_from_replica(proxy, &key, last));
            }
        }
    }

    fn read_through_cache(&mut self, proxy: usize, key: &Rc<str>) {
        let Some(shard) = self.proxies[proxy].route_now(key) else { return };
        let Readers { caches, cache, .. } = &mut self.proxies[proxy].readers;
        if cache.0.borrow().values.contains_key(key) {
            return self.count("read from a cache");
        }
        let place = cache.0.borrow().first + cache.0.borrow().places.len();
        cache.0.borrow_mut().places.push_back((Rc::clone(key), None));
        caches.note_read((0, cache), key.as_bytes(), place as u64 + 1);
        self.send_read(proxy, (shard, CACHING_CLIENT), key, place);
    }

    fn read_from_replica(&mut self, proxy: usize, key: &Rc<str>, last: usize) {
        let shard = self.proxies[proxy].route_now(key);
        let Some(shard) = shard.filter(|shard| self.is_replica_nearest(proxy, *shard)) else {
            return self.count("read without a replica");
        };
        let state = &mut self.proxies[proxy];
        let number = state.readers.replica_reads.len();
        state.readers.replica_reads.push((Rc::clone(key), last));
        self.send_read(proxy, (shard, REPLICA_CLIENT), key, number);
    }

    /// Chooses the copy for a read, and checks that the read leaves its zone only if no copy there can serve.
    fn is_replica_nearest(&mut self, proxy: usize, shard: usize) -> bool {
        let state = &self.proxies[proxy];
        let Some(primary) = state.facts.as_ref().and_then(|facts| facts.servers.get(&name(shard))) else {
            return false;
        };
        let Some(replica) = state.replica_facts(shard).filter(|it| it.has_lease(self.now)) else {
            return false;
        };
        let own_zone = self.zone_of_proxy(proxy);
        let offer = Offer { replica: &replica, is_local: replica.is_local(own_zone.as_ref()), score: 0 };
        let chosen = nearest(primary.is_local(own_zone.as_ref()), [offer].into_iter());
        let is_replica = chosen.is_some();

        let is_local = |server: &ServerFacts| own_zone == Some(zone_of_host(host_at(server.address)));
        let is_chosen_local = is_local(chosen.unwrap_or(primary));
        let has_local_copy = is_local(primary) || is_local(&replica);
        if is_chosen_local {
            self.count("read in the own zone");
        }
        self.check(is_chosen_local || !has_local_copy, Invariant::ReplicaReads, || {
            format!("a read of {} at p{proxy} leaves its zone", name(shard))
        });
        is_replica
    }

    /// The last proxy with readers has no zone.
    pub(super) fn zone_of_proxy(&self, proxy: usize) -> Option<ZoneName> {
        (self.has_readers && proxy + 1 < TEST_PROXY).then(|| zone_of_host(proxy))
    }

    pub(super) fn zones_of_hosts(&self) -> BTreeMap<String, ZoneName> {
        (0..self.hosts.len()).map(|host| (address(host).to_string(), zone_of_host(host))).collect()
    }

    fn send_read(&mut self, proxy: usize, (shard, client): (usize, usize), key: &str, number: usize) {
        let (read, ticket) =
            (write::command(["LINDEX", key, "-1"]), Ticket::of_reader(proxy, client, number));
        self.queue(proxy, (shard, Some(client)), &read, Sending::of(Effect::Read), ticket);
        self.drive_links(proxy);
    }

    pub(super) fn deliver_to_reader(
        &mut self,
        (proxy, client): (usize, usize),
        number: usize,
        delivery: Delivery,
    ) {
        let readers = &self.proxies[proxy].readers;
        if client == CACHING_CLIENT {
            return readers.cache.0.borrow_mut().take_reply(number, delivery);
        }
        let (key, last) = readers.replica_reads[number].clone();
        let is_lost_at_primary = !self.items(proxy, &key).contains(&last);
        self.count("read from a replica");
        self.check(
            found(&delivery) >= Some(Some(last)) || is_lost_at_primary,
            Invariant::ReplicaReads,
            || format!("p{proxy} reads {:?} of {key} from a replica, and not #{last}", found(&delivery)),
        );
    }

    fn audit_cache(&mut self, proxy: usize) {
        let (cache, state) = (self.proxies[proxy].readers.cache.clone(), &self.proxies[proxy]);
        let is_running = state.is_running();
        for (key, (value, stale_since)) in &mut cache.0.borrow_mut().values {
            let is_stale = is_running && self.items(proxy, key).pop() != *value;
            *stale_since = is_stale.then(|| stale_since.unwrap_or(self.now));
            self.check(
                stale_since.is_none_or(|since| self.now < since + CACHED_AGE_MAX),
                Invariant::Caches,
                || format!("the cache at p{proxy} keeps {value:?} of {key}"),
            );
        }
    }

    /// The items of a key at the host that a proxy takes for its primary.
    fn items(&self, proxy: usize, key: &str) -> Vec<usize> {
        let state = &self.proxies[proxy];
        let primary =
            state.route(key.as_bytes()).and_then(|shard| state.facts.as_ref()?.servers.get(&name(shard)));
        let items = primary.map(|it| self.hosts[host_at(it.address)].server.data.list(0, key.as_bytes()));
        items.into_iter().flatten().filter_map(|item| number_in(item)).collect()
    }
}
