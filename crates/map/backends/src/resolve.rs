//! Replaces host names in lists by IP addresses, and looks the names up again when their time to live ends.
//!
//! The lists of all sources pass through here, because each may contain host names such as `web-1.internal:8080`.
//!
//! | if a host name | then |
//! |---|---|
//! | has several addresses | one that accepts connections is used: the present one, or else the lowest of the preferred family |
//! | stops resolving | its last address stays in use, and the log says so |
//! | never had an address | the list waits up to [`FIRST_ADDRESS_TIMEOUT`], and is then used without that backend; without failover, that backend is down |
//! | gets a new address | the backend keeps its keys, which depend on its id and not on its address |
//! | was in the list of the previous source | its old address stays in use until the first lookup |
//!
//! Conflicts between entries are resolved here, too, because two host names may have one address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_control::backends::{
    Backend, Observation, RenamedBackend, UnresolvedBackend, UnusableEntry, UsableList, resolve_conflicts,
};
use ringway_topology::{NodeId, ProxyRing};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::gossip::GroupViews;
use crate::list::{BackendAddress, ListedBackend, ipv4_twins};
use crate::listing::{Listing, Reading};
use crate::reachable::{one_family, reachable_addresses};
use crate::report;
use crate::resolver::{Addresses, LookupError, Resolver, ResolverOptions, has_route};
use crate::retry::Backoff;
use crate::ring_name::RingNamePattern;

/// Longest time that a list waits for the first address of a host.
const FIRST_ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest number of lookups at the same time. Each needs a socket, and DNS servers drop floods of requests.
const LOOKUPS_MAX: usize = 32;
/// Shortest time between two lookups of a name, even if its time to live is shorter: dnsmasq sends 0 for names from a
/// file. The `kubernetes` plugin of CoreDNS sends 5 s, unless its configuration sets another time.
pub(crate) const TTL_MIN: Duration = Duration::from_secs(5);
/// Longest time between two lookups of a name. If a record's longer time to live were respected, changes would be
/// noticed too late.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(60);
/// Shortest mean time between lookups of different names, so that long lists cause no flood of queries.
const LOOKUP_GAP: Duration = Duration::from_millis(20);
/// Time after which an unchanged list is reported again, to confirm that the source can still be read.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two lookups of a doubted name.
const DOUBT_INTERVAL: Duration = Duration::from_secs(1);

/// The host names that seem to lead to the wrong server. Each is looked up once a second, whatever its time to live.
pub type DoubtedHosts = watch::Sender<BTreeSet<String>>;

/// The time until the next lookup, for a record with this time to live.
pub(crate) fn lookup_interval(ttl: Duration) -> Duration {
    ttl.clamp(TTL_MIN, TTL_MAX)
}

/// The addresses of the hosts in the last list. After a reload, the next source starts with these addresses, so that no
/// backend is lost while DNS fails. Clones share the addresses.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastAddresses(Arc<Mutex<BTreeMap<String, IpAddr>>>);

impl LastAddresses {
    fn get(&self, host: &str) -> Option<IpAddr> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(host).copied()
    }

    pub(crate) fn replace(&self, hosts: BTreeMap<String, IpAddr>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = hosts;
    }
}

/// A value that the task of a source writes and other tasks read. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedValue<T>(Arc<Mutex<T>>);

impl<T: Clone> SharedValue<T> {
    pub(crate) fn get(&self) -> T {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn replace(&self, value: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = value;
    }
}

/// The faults of the last list, for status pages.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListFaults {
    pub(crate) unresolved: SharedValue<Vec<UnresolvedBackend>>,
    pub(crate) unusable: SharedValue<Vec<UnusableEntry>>,
    pub(crate) renamed: SharedValue<Vec<RenamedBackend>>,
}

/// Data that is added to every list, whatever its source, and the place for what is missing in it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListAdditions {
    /// The addresses to use for hosts before their first lookup.
    pub(crate) last_addresses: LastAddresses,
    /// The pattern for the ring names of backends whose list entry sets none.
    pub(crate) ring_name: Option<RingNamePattern>,
    /// The ring of another proxy by which backends are placed, if one is configured.
    pub(crate) ring: Option<ProxyRing>,
    /// The lists also have the backends without an address or a usable entry, as [absent](Backend::absent) ones.
    pub(crate) reports_absent: bool,
    /// The last usable list. It outlasts a reload, so that an unusable entry moves no keys then either.
    pub(crate) last_backends: SharedValue<Vec<Backend>>,
    /// The pods that may return to that list, with their ports.
    pub(crate) gone_pods: SharedValue<Vec<(NodeId, u16)>>,
    pub(crate) faults: ListFaults,
    pub(crate) doubted_hosts: DoubtedHosts,
    /// The process's group of companions, if it has one.
    pub(crate) group: Option<GroupViews>,
}

/// Runs a source. `read` reads the source and sends lists with host names. `observations` receives these lists with IP
/// addresses instead. Ends when `observations` is closed.
pub(crate) async fn run<F: Future<Output = ()>>(
    options: ResolverOptions,
    additions: ListAdditions,
    observations: mpsc::Sender<Observation>,
    read: impl FnOnce(mpsc::Sender<Reading>) -> F,
) {
    let (sender, readings) = mpsc::channel(1);
    tokio::select! {
        () = read(sender) => {}
        () = Hosts::new(Resolver::new(options), additions).follow(readings, observations) => {}
    }
}

/// The next lookup of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextLookup {
    At(Instant),
    UnderWay,
    /// No lookup is needed, because the source has given the address.
    Never,
}

/// A host name, with its address and its lookups.
#[derive(Debug)]
struct Host {
    address: Option<IpAddr>,
    next: NextLookup,
    looked_up_at: Instant,
    /// The time until which the list waits for the host's first address.
    first_address_deadline: Instant,
    backoff: Backoff,
    problem: Option<String>,
}

impl Host {
    fn new(now: Instant, address: Option<IpAddr>) -> Self {
        let first_address_deadline = now + FIRST_ADDRESS_TIMEOUT;
        Self {
            address,
            next: NextLookup::At(now),
            looked_up_at: now,
            first_address_deadline,
            backoff: Backoff::default(),
            problem: None,
        }
    }

    fn is_awaiting_address(&self, now: Instant) -> bool {
        self.address.is_none() && now < self.first_address_deadline
    }

    /// Chooses an address: the address in use if it is still valid, or else the lowest of the first address's family, so
    /// that all proxies choose the same. Returns whether the address is new.
    fn choose(&mut self, addresses: &[IpAddr]) -> bool {
        let is_still_valid = self.address.is_some_and(|address| addresses.contains(&address));
        let is_preferred = |address: &&IpAddr| address.is_ipv4() == addresses[0].is_ipv4();
        let chosen = addresses.iter().filter(is_preferred).min().copied().filter(|_| !is_still_valid);
        let is_new = chosen.is_some();
        self.address = chosen.or(self.address);
        is_new
    }
}

/// The last list, and the state of its hosts.
struct Hosts {
    resolver: Resolver,
    additions: ListAdditions,
    listing: Listing,
    /// The last valid forms of the invalid entries. Their hosts are still looked up.
    last_valid: Vec<ListedBackend>,
    hosts: BTreeMap<String, Host>,
    lookups: JoinSet<(String, Result<Addresses, LookupError>)>,
    /// Why the source cannot be read.
    source_problem: Option<String>,
    /// Whether the list or an address in it has changed since the last report.
    is_changed: bool,
    /// Whether the source or a DNS server has answered since the last report.
    is_confirmed: bool,
    /// The last reported list, with IP addresses. It is an error if no entry of the list can be used.
    list: Option<Result<Vec<Backend>, String>>,
    reported_problem: Option<String>,
    reported_at: Instant,
}

impl Hosts {
    fn new(resolver: Resolver, additions: ListAdditions) -> Self {
        Self {
            resolver,
            additions,
            listing: Listing::default(),
            last_valid: Vec::new(),
            hosts: BTreeMap::new(),
            lookups: JoinSet::new(),
            source_problem: None,
            is_changed: false,
            is_confirmed: false,
            list: None,
            reported_problem: None,
            reported_at: Instant::now(),
        }
    }

    async fn follow(
        mut self,
        mut readings: mpsc::Receiver<Reading>,
        observations: mpsc::Sender<Observation>,
    ) {
        let mut doubted = self.additions.doubted_hosts.subscribe();
        loop {
            let now = Instant::now();
            self.hurry(&doubted.borrow_and_update());
            self.begin_lookups(now);
            self.additions.faults.unresolved.replace(self.unresolved());
            for observation in self.due_observations(now) {
                if observations.send(observation).await.is_err() {
                    return;
                }
            }
            let due = self.due(now);
            tokio::select! {
                reading = readings.recv() => match reading {
                    Some(reading) => self.handle_reading(Instant::now(), reading),
                    None => return,
                },
                Some(lookup) = self.lookups.join_next() => {
                    let (name, result) = lookup.expect("a lookup does not panic");
                    self.handle_lookup(Instant::now(), &name, result);
                }
                () = sleep_until(due) => {}
                Ok(()) = doubted.changed() => {}
                () = observations.closed() => return,
            }
        }
    }

    fn handle_reading(&mut self, now: Instant, reading: Reading) {
        let mut listing = match reading {
            Ok(listing) => listing,
            Err(problem) => {
                self.source_problem = Some(problem);
                return;
            }
        };
        self.source_problem = None;
        self.is_confirmed = true;
        if let Some(pattern) = &self.additions.ring_name {
            listing.backends.iter_mut().for_each(|backend| pattern.name(backend));
        }
        listing.inherit_ids(&self.listing);
        if listing == self.listing {
            return;
        }
        self.is_changed = true;
        self.additions.faults.renamed.replace(listing.renamed.clone());
        let mut invalid: BTreeSet<_> = listing.invalid.iter().filter_map(|(_, it)| it.id.as_ref()).collect();
        let known = self.listing.backends.iter().chain(&self.last_valid);
        self.last_valid = known.filter(|backend| invalid.remove(&backend.id)).cloned().collect();
        let mut previous = std::mem::take(&mut self.hosts);
        for backend in listing.backends.iter().chain(&self.last_valid) {
            let BackendAddress::Host(name, _) = &backend.address else { continue };
            let existing = previous.remove(name).or_else(|| self.hosts.remove(name));
            let mut host =
                existing.unwrap_or_else(|| Host::new(now, self.additions.last_addresses.get(name)));
            let given = listing.addresses.get(name).cloned().map(one_family).unwrap_or_default();
            match given.as_slice() {
                // A lookup finds out which of several addresses can be reached.
                [address] if has_route(*address) => {
                    host.choose(&[*address]);
                    host.next = NextLookup::Never;
                }
                _ if host.next == NextLookup::Never => host.next = NextLookup::At(now),
                _ => {}
            }
            self.hosts.insert(name.clone(), host);
        }
        self.listing = listing;
    }

    fn hurry(&mut self, doubted: &BTreeSet<String>) {
        for name in doubted {
            if let Some(Host { next: NextLookup::At(due), looked_up_at, .. }) = self.hosts.get_mut(name) {
                *due = (*due).min(*looked_up_at + DOUBT_INTERVAL);
            }
        }
    }

    fn begin_lookups(&mut self, now: Instant) {
        let ports: BTreeMap<&str, u16> = self
            .listing
            .backends
            .iter()
            .chain(&self.last_valid)
            .filter_map(|backend| match &backend.address {
                BackendAddress::Host(name, port) => Some((name.as_str(), *port)),
                BackendAddress::Ip(_) => None,
            })
            .collect();
        for (name, host) in &mut self.hosts {
            if self.lookups.len() >= LOOKUPS_MAX {
                return;
            }
            if matches!(host.next, NextLookup::At(due) if due <= now) {
                host.next = NextLookup::UnderWay;
                host.looked_up_at = now;
                let port = ports.get(name.as_str()).copied().unwrap_or_default();
                let (resolver, name) = (self.resolver.clone(), name.clone());
                self.lookups.spawn(async move {
                    let result = reachable_addresses(&resolver, &name, port).await;
                    (name, result)
                });
            }
        }
    }

    fn handle_lookup(&mut self, now: Instant, name: &str, result: Result<Addresses, LookupError>) {
        let interval_min = LOOKUP_GAP * u32::try_from(self.hosts.len()).unwrap_or(u32::MAX);
        // The host may have left the list during the lookup.
        let Some(host) = self.hosts.get_mut(name).filter(|host| host.next == NextLookup::UnderWay) else {
            return;
        };
        match result {
            Ok(Addresses { addresses, ttl }) => {
                host.next = NextLookup::At(now + lookup_interval(ttl).max(interval_min));
                host.backoff = Backoff::default();
                host.problem = None;
                self.is_changed |= host.choose(&addresses);
                self.is_confirmed = true;
            }
            Err(error) => {
                host.next = NextLookup::At(now + host.backoff.pause());
                if host.address.is_none() {
                    // A name that does not exist is a definite result, so the list need not wait for it.
                    host.first_address_deadline = if matches!(error, LookupError::NotFound(_)) {
                        now
                    } else {
                        host.first_address_deadline
                    };
                    self.is_changed = true;
                }
                let problem = error.into_text();
                if host.problem.is_none() {
                    match host.address {
                        Some(last) => {
                            tracing::warn!(%last, problem, "a host does not resolve; its last address stays in use")
                        }
                        None => tracing::warn!(
                            problem,
                            "a host does not resolve; its backend gets no requests until it does"
                        ),
                    }
                }
                host.problem = Some(problem);
            }
        }
    }

    /// The time at which the next lookup is due or a wait for a first address ends.
    fn due(&self, now: Instant) -> Instant {
        let has_capacity = self.lookups.len() < LOOKUPS_MAX;
        let lookup = |host: &Host| match host.next {
            NextLookup::At(due) if has_capacity => Some(due),
            _ => None,
        };
        let first_address_deadline =
            |host: &Host| host.is_awaiting_address(now).then_some(host.first_address_deadline);
        let due =
            self.hosts.values().flat_map(|host| [lookup(host), first_address_deadline(host)]).flatten().min();
        due.unwrap_or(now + TTL_MAX)
    }

    /// The observations to send: a new list, a confirmation or a problem.
    fn due_observations(&mut self, now: Instant) -> Vec<Observation> {
        let mut is_new = false;
        if self.is_changed && !self.hosts.values().any(|host| host.is_awaiting_address(now)) {
            self.is_changed = false;
            let address = |(name, host): (&String, &Host)| Some((name.clone(), host.address?));
            self.additions.last_addresses.replace(self.hosts.iter().filter_map(address).collect());
            let list =
                Some(self.usable_list().map(|usable| self.accept(usable)).map(|list| self.with_absent(list)));
            is_new = list != self.list;
            self.list = list;
        }
        let unresolved = self.list.as_ref().and_then(|list| list.as_ref().err());
        let problem = self.source_problem.as_ref().or(unresolved).cloned();
        let is_report_old = now.duration_since(self.reported_at) >= REPORT_INTERVAL;
        let is_due =
            problem.is_none() && (self.reported_problem.is_some() || (self.is_confirmed && is_report_old));
        let mut observations = Vec::new();
        if let Some(Ok(list)) = &self.list
            && (is_new || is_due)
        {
            observations.push(Observation::Backends(list.clone()));
        }
        // An address can change while the source fails. Then report the failure after the new list, because the list
        // alone would hide the failure.
        if let Some(problem) = &problem
            && (!observations.is_empty() || self.reported_problem.as_ref() != Some(problem))
        {
            observations.push(Observation::Failed(problem.clone()));
        }
        self.reported_problem = problem;
        if !observations.is_empty() {
            self.is_confirmed = false;
            self.reported_at = now;
        }
        observations
    }

    fn unresolved(&self) -> Vec<UnresolvedBackend> {
        let to_unresolved = |backend: &ListedBackend| {
            let BackendAddress::Host(name, _) = &backend.address else { return None };
            let host = self.hosts.get(name).filter(|host| host.next != NextLookup::Never)?;
            let (problem, last_address) = (host.problem.clone()?, host.address);
            Some(UnresolvedBackend { id: backend.id.clone(), problem, last_address })
        };
        self.listing.backends.iter().filter_map(to_unresolved).collect()
    }

    /// The list without the backends that have no address, and without conflicts. It is an error if no backend is left.
    fn usable_list(&self) -> Result<UsableList, String> {
        let listed: Vec<Backend> = self.listing.backends.iter().filter_map(|it| self.resolved(it)).collect();
        if listed.is_empty() {
            let problem = self.hosts.values().find_map(|host| host.problem.clone());
            return Err(problem.unwrap_or_else(|| "no host in the list has an address".to_owned()));
        }
        let mut previous = self.additions.last_backends.get();
        // The last valid form of an invalid entry follows the address of its host.
        for current in self.last_valid.iter().filter_map(|backend| self.resolved(backend)) {
            let Ok(at) = previous.binary_search_by(|backend| backend.id.cmp(&current.id)) else { continue };
            if current.host.is_some() && current.host == previous[at].host {
                previous[at].address.set_ip(current.address.ip());
            }
        }
        let invalid = self.listing.invalid.iter().map(|(_, entry)| entry.clone()).collect();
        resolve_conflicts(self.additions.ring, &previous, listed, invalid)
    }

    fn resolved(&self, backend: &ListedBackend) -> Option<Backend> {
        match &backend.address {
            BackendAddress::Ip(address) => Some(backend.backend_at(*address)),
            BackendAddress::Host(name, port) => {
                let address = self.hosts.get(name)?.address?;
                Some(backend.backend_at(SocketAddr::from((address, *port))))
            }
        }
    }

    /// Adds the backends that a usable list leaves out, if they keep their keys.
    fn with_absent(&self, mut list: Vec<Backend>) -> Vec<Backend> {
        if !self.additions.reports_absent {
            return list;
        }
        let unresolved = self.listing.backends.iter().filter(|backend| self.resolved(backend).is_none());
        let unresolved =
            unresolved.map(|it| it.backend_at(Backend::NO_ADDRESS).absent("its host name does not resolve"));
        let unusable = self.additions.faults.unusable.get();
        let unusable = unusable.into_iter().filter_map(|it| Some(Backend::unusable(it.id?, &it.problem)));
        let mut names: BTreeSet<NodeId> = list.iter().map(|backend| backend.id.clone()).collect();
        for absent in unresolved.chain(unusable) {
            if names.insert(absent.id.clone()) {
                list.push(absent);
            }
        }
        list
    }

    /// Remembers a list, logs its new unusable entries, and returns its backends.
    fn accept(&self, UsableList { backends, unusable }: UsableList) -> Vec<Backend> {
        let logged: BTreeSet<UnusableEntry> = self.additions.faults.unusable.get().into_iter().collect();
        unusable.iter().filter(|entry| !logged.contains(entry)).for_each(report::log_unusable);
        self.additions.faults.unusable.replace(unusable);
        let previous = self.additions.last_backends.get();
        let is_unspecified = |it: &&Backend| it.address.ip().to_canonical().is_unspecified();
        for Backend { id, address, .. } in
            backends.iter().filter(is_unspecified).filter(|it| !previous.contains(it))
        {
            tracing::warn!(
                %id, %address,
                "a backend's address names no host, so its requests go to this host; list its host's own address"
            );
        }
        let [known, twins] =
            [&previous, &backends].map(|list| ipv4_twins(list.iter().map(|it| (it.address, &it.id))));
        for (id, other) in twins.iter().filter(|pair| !known.contains(pair)) {
            tracing::warn!(
                %id, %other,
                "two backends have one address, with and without `::ffff:`, so their backend gets two shares; list it once"
            );
        }
        self.additions.last_backends.replace(backends.clone());
        backends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A list from pairs of id and address.
    fn listing(backends: &[(&str, &str)]) -> Listing {
        let backend =
            |(id, address): &(&str, &str)| ListedBackend::new(id.parse().unwrap(), address.parse().unwrap());
        Listing::from(backends.iter().map(backend).collect::<Vec<_>>())
    }

    fn hosts(last: &LastAddresses) -> Hosts {
        let additions = ListAdditions { last_addresses: last.clone(), ..ListAdditions::default() };
        Hosts::new(Resolver::new(ResolverOptions::default()), additions)
    }

    /// Passes the result of a lookup to `hosts`, without a real lookup.
    fn finish_lookup(hosts: &mut Hosts, now: Instant, name: &str, result: Result<[u8; 4], LookupError>) {
        hosts.hosts.get_mut(name).unwrap().next = NextLookup::UnderWay;
        let result =
            result.map(|ip| Addresses { addresses: vec![ip.into()], ttl: Duration::from_secs(3_600) });
        hosts.handle_lookup(now, name, result);
    }

    /// The sent observations in short form: `a=ADDRESS` for a backend, `!CAUSE` for a failure.
    fn observations(hosts: &mut Hosts, now: Instant) -> String {
        let backend = |backend: &Backend| format!("{}={}", backend.id, backend.address.ip());
        let summary = |observation| match observation {
            Observation::Backends(list) => list.iter().map(backend).collect::<Vec<_>>().join(" "),
            Observation::Failed(problem) => format!("!{problem}"),
        };
        hosts.due_observations(now).into_iter().map(summary).collect::<Vec<_>>().join(", ")
    }

    fn retry_at(hosts: &Hosts, name: &str) -> Instant {
        let NextLookup::At(due) = hosts.hosts[name].next else { panic!("no lookup is planned") };
        due
    }

    fn failed() -> Result<[u8; 4], LookupError> {
        Err(LookupError::Failed("no answer".to_owned()))
    }

    #[test]
    fn backend_list_waits_for_the_first_lookup_of_each_host_until_a_timeout() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut hosts = hosts(&LastAddresses::default());
        hosts.handle_reading(start, Ok(listing(&[("a", "a.x:1"), ("b", "b.x:1"), ("c", "127.0.0.3:1")])));
        finish_lookup(&mut hosts, start, "a.x", Ok([127, 0, 0, 1]));
        finish_lookup(&mut hosts, start, "b.x", failed());
        assert_eq!(observations(&mut hosts, start + second), "", "half a list would move keys");
        assert_eq!(hosts.due(start + second), retry_at(&hosts, "b.x"));
        let late = start + FIRST_ADDRESS_TIMEOUT;
        assert_eq!(observations(&mut hosts, late), "a=127.0.0.1 c=127.0.0.3");
        finish_lookup(&mut hosts, late, "b.x", Ok([127, 0, 0, 2]));
        assert_eq!(observations(&mut hosts, late), "a=127.0.0.1 b=127.0.0.2 c=127.0.0.3");
        finish_lookup(&mut hosts, late, "b.x", failed());
        assert_eq!(observations(&mut hosts, late), "", "it keeps its last address");
        assert_eq!(retry_at(&hosts, "a.x"), start + TTL_MAX, "a long time to live is cut");
    }

    #[test]
    fn doubted_host_is_looked_up_again_after_a_second() {
        let now = Instant::now();
        let mut hosts = hosts(&LastAddresses::default());
        hosts.handle_reading(now, Ok(listing(&[("a", "a.x:1"), ("b", "b.x:1")])));
        finish_lookup(&mut hosts, now, "a.x", Ok([127, 0, 0, 1]));
        finish_lookup(&mut hosts, now, "b.x", Ok([127, 0, 0, 2]));
        hosts.hurry(&BTreeSet::from(["a.x".to_owned(), "unlisted.x".to_owned()]));
        assert_eq!(["a.x", "b.x"].map(|name| retry_at(&hosts, name) - now), [DOUBT_INTERVAL, TTL_MAX]);
    }

    #[test]
    fn backend_list_without_a_resolvable_host_fails_at_once() {
        let now = Instant::now();
        let mut hosts = hosts(&LastAddresses::default());
        hosts.handle_reading(now, Ok(listing(&[("a", "a.x:1")])));
        finish_lookup(&mut hosts, now, "a.x", Err(LookupError::NotFound("no such name".to_owned())));
        assert_eq!(observations(&mut hosts, now), "!no such name");
        assert_eq!(observations(&mut hosts, now), "", "told once");
    }

    #[test]
    fn backends_with_unresolved_hosts_are_reported_until_they_resolve() {
        let now = Instant::now();
        let mut hosts = hosts(&LastAddresses::default());
        hosts.handle_reading(now, Ok(listing(&[("a", "a.x:1"), ("b", "b.x:1"), ("c", "127.0.0.3:1")])));
        let mut unresolved = |name: &str, result| {
            finish_lookup(&mut hosts, now, name, result);
            let summary = |backend: UnresolvedBackend| format!("{} {:?}", backend.id, backend.last_address);
            hosts.unresolved().into_iter().map(summary).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(unresolved("b.x", Err(LookupError::NotFound("no such name".to_owned()))), "b None");
        assert_eq!(unresolved("a.x", Ok([127, 0, 0, 1])), "b None");
        assert_eq!(unresolved("a.x", failed()), "a Some(127.0.0.1), b None");
        assert_eq!(unresolved("a.x", Ok([127, 0, 0, 1])), "b None");
        assert_eq!(unresolved("b.x", Ok([127, 0, 0, 2])), "");
    }

    #[test]
    fn new_dns_address_of_a_backend_is_used_while_the_backend_list_is_unreadable() {
        let now = Instant::now();
        let mut hosts = hosts(&LastAddresses::default());
        let list = || Ok(listing(&[("a", "a.x:1")]));
        hosts.handle_reading(now, list());
        finish_lookup(&mut hosts, now, "a.x", Ok([127, 0, 0, 1]));
        assert_eq!(observations(&mut hosts, now), "a=127.0.0.1");
        hosts.handle_reading(now, Err("gone".to_owned()));
        assert_eq!(observations(&mut hosts, now), "!gone");
        finish_lookup(&mut hosts, now, "a.x", Ok([127, 0, 0, 2]));
        assert_eq!(observations(&mut hosts, now), "a=127.0.0.2, !gone");
        hosts.handle_reading(now, list());
        assert_eq!(observations(&mut hosts, now), "a=127.0.0.2", "the source can be read again");
        hosts.handle_reading(now, list());
        assert_eq!(observations(&mut hosts, now), "");
        assert_eq!(observations(&mut hosts, now + REPORT_INTERVAL), "a=127.0.0.2", "it still can");
    }

    #[test]
    fn reloaded_backend_list_uses_previous_dns_results_until_its_first_lookup() {
        let now = Instant::now();
        let last = LastAddresses::default();
        let mut before = hosts(&last);
        before.handle_reading(now, Ok(listing(&[("a", "a.x:1"), ("b", "b.x:1")])));
        finish_lookup(&mut before, now, "a.x", Ok([127, 0, 0, 1]));
        finish_lookup(&mut before, now, "b.x", Ok([127, 0, 0, 2]));
        assert_eq!(observations(&mut before, now), "a=127.0.0.1 b=127.0.0.2");
        let mut after = hosts(&last);
        after.handle_reading(now, Ok(listing(&[("a", "a.x:1"), ("c", "127.0.0.3:1")])));
        assert_eq!(observations(&mut after, now), "a=127.0.0.1 c=127.0.0.3", "before any lookup");
        finish_lookup(&mut after, now, "a.x", failed());
        assert_eq!(observations(&mut after, now + FIRST_ADDRESS_TIMEOUT), "");
        finish_lookup(&mut after, now, "a.x", Ok([127, 0, 0, 9]));
        assert_eq!(observations(&mut after, now), "a=127.0.0.9 c=127.0.0.3");
        assert_eq!(last.get("b.x"), None, "what is not in the list is forgotten");
    }

    #[test]
    fn entry_that_turns_invalid_keeps_its_last_form_and_follows_its_host() {
        let now = Instant::now();
        let mut hosts = hosts(&LastAddresses::default());
        let with_node = |entry: Result<ListedBackend, String>, others: &[(&str, &str)]| {
            let mut list = listing(others);
            list.add("the node".to_owned(), None, entry);
            Ok(list)
        };
        let valid = listing(&[("a", "a.x:1")]).backends.remove(0);
        hosts.handle_reading(now, with_node(Ok(valid.clone()), &[("b", "127.0.0.2:1")]));
        finish_lookup(&mut hosts, now, "a.x", Ok([127, 0, 0, 1]));
        assert_eq!(observations(&mut hosts, now), "a=127.0.0.1 b=127.0.0.2");
        for other in ["c", "d"] {
            hosts.handle_reading(now, with_node(Err("typo".to_owned()), &[(other, "127.0.0.3:1")]));
            assert_eq!(observations(&mut hosts, now), format!("a=127.0.0.1 {other}=127.0.0.3"));
        }
        let named = hosts.additions.faults.unusable.get();
        assert_eq!((named[0].problem.as_str(), named[0].keeps_previous), ("the node: typo", true));
        finish_lookup(&mut hosts, now, "a.x", Ok([127, 0, 0, 9]));
        assert_eq!(observations(&mut hosts, now), "a=127.0.0.9 d=127.0.0.3");
        hosts.handle_reading(now, with_node(Ok(valid), &[]));
        assert_eq!(observations(&mut hosts, now), "a=127.0.0.9");
        assert_eq!(hosts.additions.faults.unusable.get(), []);
    }

    #[test]
    fn host_that_resolves_to_the_address_of_another_backend_is_left_out_also_after_a_reload() {
        let now = Instant::now();
        let mut before = hosts(&LastAddresses::default());
        before.handle_reading(now, Ok(listing(&[("b", "127.0.0.1:1")])));
        assert_eq!(observations(&mut before, now), "b=127.0.0.1");
        let mut after = Hosts::new(Resolver::new(ResolverOptions::default()), before.additions.clone());
        after.handle_reading(now, Ok(listing(&[("a", "a.x:1"), ("b", "127.0.0.1:1"), ("c", "127.0.0.3:1")])));
        finish_lookup(&mut after, now, "a.x", Ok([127, 0, 0, 1]));
        assert_eq!(observations(&mut after, now), "b=127.0.0.1 c=127.0.0.3");
    }
}
