//! `backends.dns`: a list in DNS records, as Kubernetes provides it.
//!
//! | option | meaning |
//! |---|---|
//! | `records` | [`DnsRecords::Srv`]: SRV records; [`DnsRecords::Addresses`]: A or AAAA records, and one port for all |
//! | `resolver` | the DNS servers, and whether to use UDP or only TCP |
//!
//! The records are looked up again when their time to live ends, or up to a tenth of it earlier. A time to live below
//! 5 s counts as 5 s, and one above 60 s as 60 s. The system's resolver, which looks up the addresses if no DNS servers
//! are given, does not tell the time to live: these addresses are looked up every 10 s.
//!
//! *Ids of backends.* With SRV records, the id is the first label of the target: `cache-0` for
//! `cache-0.cache.prod.svc.cluster.local`. If two targets share the first label, the id has more labels. If a host has
//! several ports, the id also contains the port. So a new record can rename another target, which is reported for an
//! hour. With [`DnsRecords::SrvByHostAndPort`], the id is always the whole host and the port. With A and AAAA records,
//! the id is the address. A server that returns with another address therefore gets other keys, so use these records
//! only for services without state.
//!
//! *SRV records.* Only the records with the lowest priority value are used (RFC 2782). The other records name spare
//! servers. The weights are ignored, because CoreDNS changes all weights whenever a server comes or goes.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_control::backends::RenamedBackend;
use ringway_control::backends::names::node_id;
use ringway_topology::NodeId;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::list::{BackendAddress, ListedBackend};
use crate::listing::{Listing, Reading};
use crate::reachable::one_family;
use crate::resolve::lookup_interval;
use crate::resolver::{LookupError, Resolver, ResolverOptions, ServiceTarget, SrvRecords};
use crate::retry::{Backoff, random_up_to};

/// For this long, a change of a target's name is reported.
const RENAME_SHOWN: Duration = Duration::from_secs(3_600);

/// The records that list the backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsRecords {
    /// SRV records: `_http._tcp.cache.prod.svc.cluster.local.`
    Srv {
        /// The name that has the SRV records. A final dot avoids queries for search domains.
        name: String,
    },
    /// SRV records whose backends are named by whole host and port, so that no record changes the name of another.
    SrvByHostAndPort {
        /// The name that has the SRV records.
        name: String,
    },
    /// A records, or AAAA records if there are no A records or this machine has only IPv6.
    Addresses {
        /// The name that has the address records.
        host: String,
        /// The port of all backends.
        port: u16,
    },
}

/// A list of backends in DNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsOptions {
    /// The records that list the backends.
    pub records: DnsRecords,
    /// The DNS settings.
    pub resolver: ResolverOptions,
}

/// Looks up the list whenever its time to live ends, until the receiver is dropped.
pub(crate) async fn follow_records(options: DnsOptions, readings: mpsc::Sender<Reading>) {
    let DnsOptions { records, resolver } = options;
    let resolver = Resolver::new(resolver);
    let mut backoff = Backoff::default();
    let mut renames = Renames::default();
    loop {
        let (reading, pause) = match query(&resolver, &records).await {
            Ok((mut listing, ttl)) => {
                listing.renamed = renames.update(Instant::now(), &listing.backends);
                backoff = Backoff::default();
                // The jitter of a tenth spreads the queries of proxies that started together.
                (Ok(listing), ttl - random_up_to(ttl / 10))
            }
            Err(problem) => (Err(problem), backoff.pause()),
        };
        if readings.send(reading).await.is_err() {
            return;
        }
        sleep(pause).await;
    }
}

async fn query(resolver: &Resolver, records: &DnsRecords) -> Result<(Listing, Duration), String> {
    match records {
        DnsRecords::Srv { name } | DnsRecords::SrvByHostAndPort { name } => {
            let names = if matches!(records, DnsRecords::Srv { .. }) { short_names } else { full_names };
            let service = resolver.service(name).await.map_err(LookupError::into_text)?;
            let ttl = lookup_interval(service.ttl);
            Ok((listing(name, service, names)?, ttl))
        }
        DnsRecords::Addresses { host, port } => {
            let records = resolver.addresses(host).await.map_err(LookupError::into_text)?;
            let backend = |ip: &std::net::IpAddr| {
                let backend =
                    ListedBackend::new(node_id(&ip.to_string())?, BackendAddress::Ip((*ip, *port).into()));
                Ok(ListedBackend { host: Some(host.clone()), ..backend })
            };
            let addresses = one_family(records.addresses);
            let backends = addresses.iter().map(backend).collect::<Result<Vec<_>, String>>()?;
            Ok((Listing::from(backends), lookup_interval(records.ttl)))
        }
    }
}

/// The backends in SRV records. An invalid record changes neither the priority in use nor the name of another target.
fn listing(name: &str, service: SrvRecords, names: fn(&[ServiceTarget]) -> Vec<String>) -> Reading {
    let SrvRecords { mut targets, addresses, .. } = service;
    // The target `.` means that the service does not exist (RFC 2782).
    targets.retain(|target| !target.host.is_empty());
    let valid = targets.iter().filter(|target| address(target).is_ok());
    let priority = valid.map(|target| target.priority).min().unwrap_or(u16::MAX);
    targets.retain(|target| target.priority <= priority);
    targets.sort_unstable();
    targets.dedup();
    let (valid, invalid): (Vec<_>, Vec<_>) = targets.into_iter().partition(|target| address(target).is_ok());
    let named = valid.iter().zip(names(&valid)).chain(invalid.iter().zip(full_names(&invalid)));
    let mut listing = Listing::default();
    listing.addresses = addresses;
    for (target, id) in named {
        let backend = address(target).and_then(|address| Ok(ListedBackend::new(node_id(&id)?, address)));
        listing.add(format!("the SRV record for `{}`", target.host), None, backend);
    }
    listing.into_reading(|| format!("the SRV record of `{name}` says that there is no such service"))
}

fn address(target: &ServiceTarget) -> Result<BackendAddress, String> {
    let text = format!("{}:{}", target.host, target.port);
    text.parse().map_err(|problem| format!("`{text}` is not an address: {problem}"))
}

/// The whole host and the port of every target.
fn full_names(targets: &[ServiceTarget]) -> Vec<String> {
    targets.iter().map(|target| format!("{}-{}", target.host, target.port)).collect()
}

/// A distinct name for every target: as few labels of its host as possible, and also the port if the host has several
/// ports.
fn short_names(targets: &[ServiceTarget]) -> Vec<String> {
    let mut ports: BTreeMap<&str, usize> = BTreeMap::new();
    for target in targets {
        *ports.entry(&target.host).or_default() += 1;
    }
    let labels_max = ports.keys().map(|host| host.split('.').count()).max().unwrap_or(1);
    let mut names: BTreeMap<&str, &str> = BTreeMap::new();
    for count in 1..=labels_max {
        let mut hosts_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for host in ports.keys().filter(|host| !names.contains_key(*host)) {
            let first_labels = host.match_indices('.').nth(count - 1).map_or(*host, |(end, _)| &host[..end]);
            hosts_of.entry(first_labels).or_default().push(host);
        }
        for (name, hosts) in hosts_of {
            if let [host] = hosts[..] {
                names.insert(host, name);
            }
        }
    }
    let name = |target: &ServiceTarget| {
        let name = names.get(&*target.host).copied().unwrap_or(&target.host);
        if ports[&*target.host] > 1 { format!("{name}-{}", target.port) } else { name.to_owned() }
    };
    targets.iter().map(name).collect()
}

/// Notices targets that stay listed and get another name.
#[derive(Default)]
struct Renames {
    ids: BTreeMap<BackendAddress, NodeId>,
    /// The last change of each listed target, and its time.
    recent: BTreeMap<BackendAddress, (Instant, RenamedBackend)>,
}

impl Renames {
    /// Compares a list with the previous one, and returns the changes of the last [`RENAME_SHOWN`].
    fn update(&mut self, now: Instant, backends: &[ListedBackend]) -> Vec<RenamedBackend> {
        let ids: BTreeMap<_, _> = backends.iter().map(|it| (it.address.clone(), it.id.clone())).collect();
        for (address, to) in &ids {
            let Some(from) = self.ids.remove(address).filter(|from| from != to) else { continue };
            tracing::warn!(
                %from,
                %to,
                "another SRV record has changed the name of a backend, and its keys move; `names: host_and_port` in \
                 `dns` prevents that"
            );
            self.recent.insert(address.clone(), (now, RenamedBackend { from, to: to.clone() }));
        }
        self.recent.retain(|address, (at, _)| now < *at + RENAME_SHOWN && ids.contains_key(address));
        self.ids = ids;
        self.recent.values().map(|(_, renamed)| renamed.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn service(targets: &[(u16, &str, u16)]) -> SrvRecords {
        let target = |(priority, host, port): &(u16, &str, u16)| ServiceTarget {
            priority: *priority,
            host: (*host).to_owned(),
            port: *port,
        };
        let targets = targets.iter().map(target).collect();
        SrvRecords { targets, addresses: BTreeMap::new(), ttl: Duration::ZERO }
    }

    fn listed(targets: &[(u16, &str, u16)]) -> Vec<(String, String)> {
        let list = listing("_http._tcp.x", service(targets), short_names).unwrap().backends;
        list.into_iter().map(|backend| (backend.id.to_string(), backend.address.to_string())).collect()
    }

    fn ids(targets: &[(u16, &str, u16)]) -> Vec<String> {
        listed(targets).into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn a_backend_is_named_by_the_first_label_of_its_host() {
        let both = [(0, "cache-1.cache.prod", 80), (0, "cache-0.cache.prod", 80)];
        let address = |n: u8| (format!("cache-{n}"), format!("cache-{n}.cache.prod:80"));
        assert_eq!(listed(&both), [address(0), address(1)]);
    }

    #[test]
    fn backend_name_has_as_many_labels_of_its_host_as_needed_to_be_unique() {
        let hosts = [(0, "a.db.x", 80), (0, "a.web.x", 80), (0, "b.web.x", 80)];
        assert_eq!(ids(&hosts), ["a.db", "a.web", "b"]);
        assert_eq!(ids(&[(0, "a", 80), (0, "a.x", 80)]), ["a", "a.x"]);
        assert_eq!(ids(&[(0, "a.x", 80), (0, "a.x", 81), (0, "b.x", 80)]), ["a-80", "a-81", "b"]);
    }

    #[test]
    fn only_srv_targets_with_the_lowest_priority_number_are_used() {
        assert_eq!(ids(&[(10, "spare.x", 80), (0, "a.x", 80), (0, "a.x", 80)]), ["a"]);
        let error = listing("_http._tcp.x", service(&[(0, "", 0)]), short_names).unwrap_err();
        assert!(error.contains("no such service"), "{error}");
    }

    #[test]
    fn backend_gets_the_address_that_the_srv_response_contains() {
        let mut service = service(&[(0, "a.x", 80)]);
        service.addresses.insert("a.x".to_owned(), vec![IpAddr::from([127, 0, 0, 1])]);
        assert_eq!(listing("x", service, short_names).unwrap().addresses.len(), 1);
    }

    #[test]
    fn invalid_srv_record_is_named_and_changes_no_other_backend() {
        let targets = [(0, "a b.x", 80), (5, "a.x", 0), (5, "a.x", 80), (9, "spare.x", 0)];
        assert_eq!(ids(&targets), ["a"]);
        assert_eq!(listing("x", service(&targets), short_names).unwrap().invalid.len(), 2);
    }

    #[test]
    fn second_srv_port_renames_a_backend_only_under_short_names_and_is_reported_for_an_hour() {
        let (start, targets) = (Instant::now(), [(0, "a.x", 80), (0, "b.x", 80), (0, "a.x", 81)]);
        let list = |count: usize, names| listing("x", service(&targets[..count]), names).unwrap().backends;
        let mut renames = Renames::default();
        assert_eq!(renames.update(start, &list(2, short_names)), []);
        let renamed = [RenamedBackend { from: "a".parse().unwrap(), to: "a-80".parse().unwrap() }];
        assert_eq!(renames.update(start, &list(3, short_names)), renamed);
        assert_eq!(renames.update(start + RENAME_SHOWN / 2, &list(3, short_names)), renamed);
        assert_eq!(renames.update(start + RENAME_SHOWN, &list(3, short_names)), []);
        let mut renames = Renames::default();
        for count in [2, 3, 1] {
            assert_eq!(renames.update(start, &list(count, full_names)), []);
        }
        assert_eq!(list(1, full_names)[0].id.as_str(), "a.x-80", "keys belong to this name");
    }
}
