//! `backends:` of a proxy: the list of ordinary servers, which know nothing of ringway, and their health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ringway_backends::{
    BackendAddress, HOLD_REMOVED_DEFAULT, HealthOptions, HttpProbe, ListedBackend, Probe, RING_NAME_LABEL,
    Source, check_ring, ipv4_twins, placed_by_lookup,
};
use ringway_control::backends::BACKENDS_MAX;
use ringway_proxy::options::{UpstreamOptions, UpstreamProtocol};
use ringway_proxy::{FailureLimits, QueueOptions, RoutingOptions};
use ringway_topology::{ClusterSettings, NodeId, Ownership, ProxyRing, Weight};

use super::network::{HOST_AND_PORT_PATTERN, Network, in_brackets};
use super::{cluster, failover, group, kubernetes, sources};
use crate::problem::echo;
use crate::section::{Field, NamedEntry, Section};
use crate::settings::BackendSettings;
use crate::units::{HOUR, MS, SECOND};

/// Largest number of labels of one backend.
const METADATA_MAX: usize = 64;
/// Largest number of statuses and ranges of statuses that a health check may accept.
const STATUSES_MAX: usize = 64;

/// Reads the settings of one source.
type ReadSource = fn(&Field<'_>) -> Option<Source>;

/// The keys that name a list of backends, and what reads each.
const SOURCES: [(&str, ReadSource); 8] = [
    ("list", |field| Some(Source::List(read_list(field)))),
    ("file", sources::file),
    ("dns", sources::dns),
    ("etcd", sources::etcd),
    ("consul", sources::consul),
    ("zookeeper", sources::zookeeper),
    ("kubernetes", kubernetes::source),
    ("gossip", group::source),
];

const SERVER_LINES: &str = "`NAME: ADDRESS` lines";
const RING_NAME: &str = "a pattern like `{id}:80`, in quotes";
const ADDRESS: &str = "HOST:PORT, with a name or an IP address, and a port from 1 to 65535";

/// The settings of a list of servers.
pub(super) fn keys() -> Vec<&'static str> {
    let sources = SOURCES.map(|(name, _)| name);
    let others = ["failover", "ring_name", "hold_removed", "health", "failures", "slow_start", "queue"];
    [&sources[..], &others].concat()
}

/// Reads the section. Some of its settings belong to `routing`. Returns `None` if the section is missing or does not
/// have exactly one valid source.
pub(super) fn read(root: &Section<'_>, routing: &mut RoutingOptions) -> Option<BackendSettings> {
    of_section(&root.field("backends")?.section_with(&keys(), foreign_to_backends)?, routing, None)
}

fn foreign_to_backends(key: &str) -> Option<&'static str> {
    match key {
        "own_zone" => Some("`own_zone` goes into a pool; docs/guide/zones.md has a file to start from"),
        _ => upgrade_step(key),
    }
}

/// The remedy for a setting that lists of servers have had in a released version.
pub(super) fn upgrade_step(key: &str) -> Option<&'static str> {
    (key == "misses").then_some(
        "`misses` is removed, because it could lose values; replace it with `failover: false`, and run each store under \
         `ringway announce --store`, which moves the values; docs/guide/own-store.md#existing-data has the steps",
    )
}

/// Reads the settings of a list of servers from their section. `unnamed` is its `list`, if the caller has read that
/// as addresses without names.
pub(super) fn of_section(
    section: &Section<'_>,
    routing: &mut RoutingOptions,
    unnamed: Option<Vec<ListedBackend>>,
) -> Option<BackendSettings> {
    let mut hold_removed = HOLD_REMOVED_DEFAULT;
    let because = "a backend that is missing from the list keeps its keys this long, because it is often missing by mistake";
    section.time("hold_removed", &mut hold_removed, Duration::ZERO..=HOUR * 24, because);
    let because =
        "the ring of another proxy places each backend by the text that the other proxy hashed for it";
    let ring_name = section.parsed("ring_name", RING_NAME, because);
    let health = health(section, &routing.upstream);
    routing.checks_responses = health.as_ref().is_some_and(|health| health.probe != Probe::Connect);
    routing.failover = failover::read(section);
    routing.slow_start = slow_start(section);
    routing.queue = queue(section);
    super::timeouts::check_queue(section, routing);
    failures(section, &mut routing.failures);
    let given_sources: Vec<_> =
        SOURCES.into_iter().filter_map(|(name, read)| Some((name, read, section.field(name)?))).collect();
    let [(_, read, field)] = given_sources.as_slice() else {
        section
            .refuse(
                given_sources.get(1).map_or("", |(name, ..)| *name),
                format!("names {} lists of backends", given_sources.len()),
            )
            .accepted("one of list, file, dns, etcd, consul, zookeeper, kubernetes or gossip")
            .because("requests go to the backends of one list")
            .remedy("write for example `list: { web-1: \"10.0.0.11:8080\" }`");
        return None;
    };
    let source = unnamed.map(Source::List).or_else(|| read(field))?;
    if source.gossip().is_some() {
        group::warn_of_hold_removed(section);
        hold_removed = Duration::ZERO;
    }
    Some(BackendSettings { ring_name, hold_removed, health, ..BackendSettings::new(source) })
}

/// Reads the shares of failed requests from which on `ringway status` says that something is wrong.
fn failures(section: &Section<'_>, limits: &mut FailureLimits) {
    let Some(section) = section.section("failures", &["percent_max", "server_percent_max"]) else { return };
    let because = "from this share of failed requests on, `ringway status` says NOT OK";
    section.count("percent_max", &mut limits.percent_max, 1..=100, because);
    let because =
        "from this share of failed requests at one backend on, `ringway status` says NOT OK and names it";
    section.count("server_percent_max", &mut limits.server_percent_max, 1..=100, because);
}

fn slow_start(section: &Section<'_>) -> Duration {
    let mut time = Duration::ZERO;
    let because = "a new or returning backend gets its keys one by one during this time";
    section.time("slow_start", &mut time, Duration::ZERO..=HOUR, because);
    time
}

fn queue(section: &Section<'_>) -> Option<QueueOptions> {
    let section = section.section("queue", &["open_max", "waiting_max", "time"])?;
    let mut queue = QueueOptions::new(1);
    let because = "each backend gets at most this many requests at a time from this proxy";
    section.required("open_max", "a number from 1 to 1000000", because);
    section.count("open_max", &mut queue.open_max, 1..=1_000_000, because);
    let because = "if more requests wait for one backend, the key with most of them gets 503";
    section.count("waiting_max", &mut queue.waiting_max, 0..=1_000_000, because);
    section.time("time", &mut queue.time, MS..=HOUR, "a request that has waited this long gets 503");
    Some(queue)
}

/// Refuses settings that do not work with listed backends.
pub(super) fn check(
    root: &Section<'_>,
    cluster: Option<&ClusterSettings>,
    network: &Network,
    settings: &BackendSettings,
    has_group: bool,
) {
    let because = "a proxy learns its backends from a list or by gossip, not from both";
    if root.field("gossip").is_some() {
        root.refuse("gossip", "cannot be used together with `backends`")
            .accepted("one of `gossip` and `backends`")
            .because(because)
            .remedy("take `gossip` out, or `backends` if the backends are ringway's storage nodes");
    }
    for key in ["gossip", "advertise"].into_iter().filter(|key| root.has("listen", key) && !has_group) {
        root.refuse_in("listen", key, "has no effect with `backends`")
            .accepted("`data` and `admin`")
            .because(because)
            .remedy("take the line out");
    }
    let Some(cluster) = cluster else { return };
    if cluster.ownership == Ownership::Claimed {
        root.refuse_in("cluster", "ownership", "`claimed` does not work with `backends`")
            .accepted("derived, which is the default with `backends`")
            .because("backends cannot copy data to each other before keys change hands")
            .remedy("take the line out");
    }
    check_servers(root, ("backends", "cluster"), cluster, network, settings);
}

/// Checks a list of servers beside its placement. `places`: the names of their sections in `parent`; empty if `parent`
/// has their settings itself.
pub(super) fn check_servers(
    parent: &Section<'_>,
    places: (&str, &str),
    cluster: &ClusterSettings,
    network: &Network,
    settings: &BackendSettings,
) {
    let (servers, placement) = places;
    if let Source::List(list) = &settings.source {
        warn_of_own_address(parent, servers, network, list);
        refuse_unspecified_address(parent, servers, list);
        refuse_ipv4_twins(parent, servers, list);
    }
    if let Some(ring) = cluster.algorithm.ring() {
        check_ring_names(parent, servers, ring, settings);
    }
    let Source::List(list) = &settings.source else { return };
    if let Some(too_few) = cluster.partitions.too_few_for(list.len()) {
        parent
            .warn_in(placement, "partitions", too_few.to_string())
            .accepted(too_few.wanted.to_string())
            .because("a later change of the number moves nearly every key to another backend")
            .remedy("set it before the first start");
    }
}

/// Warns if a server in the list is this proxy itself.
fn warn_of_own_address(parent: &Section<'_>, place: &str, network: &Network, list: &[ListedBackend]) {
    let listeners: Vec<_> = network.for_clients().chain([("admin", network.listen.admin)]).collect();
    let own = list.iter().find_map(|backend| {
        let (setting, _) = listeners.iter().find(|(_, own)| is_reached_at(*own, &backend.address))?;
        Some((backend, setting))
    });
    if let Some((ListedBackend { id, address, .. }, setting)) = own {
        parent
            .warn_in(place, "list", format!("`{id}` is this proxy: `{address}` is its `listen.{setting}`"))
            .accepted("addresses of other processes")
            .because("requests for this backend's keys would come back to the proxy, and fail")
            .remedy(format!("write the address of the backend, or another one into `listen.{setting}`"));
    }
}

/// Warns of an address like `0.0.0.0:80`, which is probably copied from a server's own settings.
fn refuse_unspecified_address(parent: &Section<'_>, place: &str, list: &[ListedBackend]) {
    let is_unspecified = |backend: &&ListedBackend| match backend.address {
        BackendAddress::Ip(address) => address.ip().to_canonical().is_unspecified(),
        BackendAddress::Host(..) => false,
    };
    if let Some(ListedBackend { id, address, .. }) = list.iter().find(is_unspecified) {
        parent
            .refuse_in(place, "list", format!("the address `{address}` of `{id}` names no host"))
            .accepted("the address of the backend's host")
            .because("each proxy sends the requests for this backend's keys to its own host")
            .remedy("write `127.0.0.1` if the backend runs beside the proxy");
    }
}

/// Warns of a server that is listed as `10.0.0.1:80` and as `[::ffff:10.0.0.1]:80`.
fn refuse_ipv4_twins(parent: &Section<'_>, place: &str, list: &[ListedBackend]) {
    let addresses = list.iter().filter_map(|backend| match backend.address {
        BackendAddress::Ip(address) => Some((address, &backend.id)),
        BackendAddress::Host(..) => None,
    });
    if let Some((id, other)) = ipv4_twins(addresses).first() {
        parent
            .refuse_in(place, "list", format!("`{id}` has the address of `{other}`, written with `::ffff:`"))
            .accepted("one entry for each backend")
            .because("the backend gets two shares of the keys, and a retry may reach it again")
            .remedy("list it once, with `weight` for a larger share");
    }
}

/// Whether connections from this machine to `address` reach the listener at `own`.
pub(super) fn is_reached_at(own: SocketAddr, address: &BackendAddress) -> bool {
    match address {
        BackendAddress::Ip(address) if own.ip().is_unspecified() => {
            own.port() == address.port() && (address.ip().is_loopback() || address.ip().is_unspecified())
        }
        BackendAddress::Ip(address) => own == *address,
        BackendAddress::Host(host, port) => {
            host == "localhost"
                && own.port() == *port
                && (own.ip().is_loopback() || own.ip().is_unspecified())
        }
    }
}

/// Checks that another proxy's ring can place the servers by their ring names.
fn check_ring_names(parent: &Section<'_>, place: &str, ring: ProxyRing, settings: &BackendSettings) {
    let list = match &settings.source {
        Source::List(list) => list.as_slice(),
        _ => &[],
    };
    if let Err(problem) = check_ring(ring, settings.ring_name.as_ref(), list) {
        parent
            .refuse_in(place, "list", problem.to_string())
            .accepted(format!(
                "for each backend, the text that the ring of the other proxy (`{}`) hashes for it",
                ring.name()
            ))
            .because("this text determines the backend's place on the ring")
            .remedy(
                "write it as `{ address: …, ring_name: … }`; docs/guide/migrating.md says what each proxy hashes",
            );
        return;
    }
    if ring == ProxyRing::HaProxy && settings.ring_name.is_none() {
        match &settings.source {
            Source::List(list) => warn_of_haproxy_numbers(parent, place, list),
            _ => warn_of_unknown_haproxy_numbers(parent, place),
        }
    }
    let by_lookup = placed_by_lookup(ring, list).map(|backend| format!("`{}`", backend.id));
    let has_changing_addresses =
        matches!(settings.source, Source::Dns(_) | Source::Kubernetes(_)) && ring != ProxyRing::HaProxy;
    let placed_by_address = by_lookup.or_else(|| has_changing_addresses.then(|| "each backend".to_owned()));
    if let (Some(server), None) = (placed_by_address, &settings.ring_name) {
        parent.warn_in(
            place,
            "ring_name",
            format!("is missing: the IP address of {server} determines its place on the ring"),
        )
        .accepted(RING_NAME)
        .because("its keys go to other backends whenever its host gets another address")
        .remedy(
            "write the text that the other proxy hashes for its backends, for example `ring_name: \"{address}\"`",
        );
    }
}

/// What HAProxy hashes for a server.
const HAPROXY_NUMBER: &str =
    "for each backend, its number in HAProxy: the `id` in its line, or else its place in the file, from 1";

/// Warns if the names of the servers are not known yet: the numbers at their ends may not be HAProxy's.
fn warn_of_unknown_haproxy_numbers(parent: &Section<'_>, place: &str) {
    parent.warn_in(
        place,
        "ring_name",
        "is missing: the number at the end of each backend's name determines its place on the ring",
    )
    .accepted(HAPROXY_NUMBER)
    .because("HAProxy places a backend by its number; with another number, most keys change their backend")
    .remedy(
        "write `ring_name: \"{number}\"` if the names end with HAProxy's numbers, or `\"{number+1}\"` if they \
         count from 0, as the pods of a StatefulSet do",
    );
}

/// The numbers that HAProxy gives the servers of its file. A server without an `id` gets its place in the file, counted
/// from 1, or the next free number. *Source*: the servers of `check_config_validity` in HAProxy's `src/cfgparse.c`.
fn haproxy_numbers(list: &[ListedBackend]) -> Vec<u32> {
    let configured = |backend: &ListedBackend| backend.metadata.get(RING_NAME_LABEL)?.parse::<u32>().ok();
    let mut used: BTreeSet<u32> = list.iter().filter_map(configured).collect();
    let mut next = 0_u32;
    let number = |backend: &ListedBackend| {
        next += 1;
        configured(backend).unwrap_or_else(|| {
            while !used.insert(next) {
                next += 1;
            }
            next
        })
    };
    list.iter().map(number).collect()
}

/// Warns if servers would get other numbers than HAProxy gives them.
fn warn_of_haproxy_numbers(parent: &Section<'_>, place: &str, list: &[ListedBackend]) {
    let differs = |(backend, number): &(&ListedBackend, u32)| {
        !backend.metadata.contains_key(RING_NAME_LABEL)
            && ProxyRing::HaProxy.hashed_part(backend.id.as_str()) != number.to_string()
    };
    let lines: Vec<_> = list
        .iter()
        .zip(haproxy_numbers(list))
        .filter(differs)
        .map(|(ListedBackend { id, address, .. }, number)| {
            format!("`{id}: {{ address: \"{address}\", ring_name: \"{number}\" }}`")
        })
        .collect();
    if lines.is_empty() {
        return;
    }
    parent
        .warn_in(place, "list", "HAProxy would give these backends other numbers than ringway does")
        .accepted(HAPROXY_NUMBER)
        .because(
            "HAProxy places a backend by its number; with another number, most keys change their backend",
        )
        .remedy(format!("if the order is that of HAProxy's file, write {}", lines.join(", ")));
}

pub(super) fn read_list(field: &Field<'_>) -> Vec<ListedBackend> {
    if !field.is_mapping() && !field.is_null() {
        if !field.refuse_missing_colon(|_| true) {
            refuse_servers_without_names(field);
        }
        return Vec::new();
    }
    // A list file may have comments only.
    let entries = if field.is_null() { Vec::new() } else { field.entries(BACKENDS_MAX, SERVER_LINES) };
    if entries.is_empty() {
        field
            .refuse("the list names no backend")
            .accepted("one or more `NAME: ADDRESS`")
            .because("without a backend every request gets 503")
            .remedy("write for example `list: { web-1: \"10.0.0.11:8080\" }`");
    }
    let mut addresses: BTreeMap<BackendAddress, NodeId> = BTreeMap::new();
    let mut list = Vec::new();
    for entry in &entries {
        let Some(backend) = backend(entry) else { continue };
        if let Some(first) = addresses.get(&backend.address) {
            entry
                .value
                .refuse(format!("`{}` is the address of `{first}`, too", backend.address))
                .accepted("each backend once")
                .because("a backend with two names would get the keys of two backends")
                .remedy("take one of them out; for a larger share write `{ address: …, weight: 2 }`");
        }
        addresses.insert(backend.address.clone(), backend.id.clone());
        list.push(backend);
    }
    if !list.is_empty() && list.iter().all(|backend| backend.drain) {
        field
            .refuse("every backend has `drain: true`")
            .accepted("at least one backend without it")
            .because("no backend would be left to take the keys")
            .remedy("take `drain` out of one of them");
    }
    list
}

/// Refuses `["10.0.0.11:8080"]` and `"10.0.0.11:8080"`.
fn refuse_servers_without_names(field: &Field<'_>) {
    let first = match field.is_list() {
        true => field.items(BACKENDS_MAX).first().filter(|item| !item.is_mapping()).and_then(Field::text),
        false => field.text(),
    };
    field
        .refuse("the backends have no names")
        .accepted(SERVER_LINES)
        .because("a backend's keys belong to its name, whatever its address")
        .remedy(format!(
            "give each backend a name: `list: {{ web-1: \"{}\" }}`",
            echo(first.unwrap_or("10.0.0.11:8080"))
        ));
}

/// Reads `web-1: "10.0.0.11:8080"` or `web-1: { address: …, weight: 2 }`.
pub(super) fn backend(entry: &NamedEntry<'_>) -> Option<ListedBackend> {
    if entry.name.refuse_missing_colon(|_| true) {
        return None;
    }
    // `{ 10.0.0.11:8080 }`
    if entry.value.is_null() && entry.name.text()?.parse::<BackendAddress>().is_ok() {
        refuse_servers_without_names(&entry.name);
        return None;
    }
    let because = "a backend's keys belong to its name, whatever its address";
    let id: NodeId = cluster::name(&entry.name, because)?;
    if !entry.value.is_mapping() {
        return Some(ListedBackend::new(id, address(&entry.value)?));
    }
    let section = entry.value.section(&["address", "weight", "zone", "drain", "ring_name", "metadata"])?;
    let address =
        section.required("address", ADDRESS, "requests are sent there").and_then(|field| address(&field));
    let mut weight = Weight::ONE.get();
    let because =
        "a backend's share of the keys is its weight over the sum of all; `drain: true` gives it none";
    section.count("weight", &mut weight, 1..=Weight::MAX.into(), because);
    let because = "the backends that stand in for each other are taken from different zones";
    let zone = section.field("zone").and_then(|field| cluster::name(&field, because));
    let mut drain = false;
    section.flag("drain", &mut drain, "a drained backend gives its keys to the others and stays in the list");
    let labels = section.field("metadata").map(|field| field.entries(METADATA_MAX, "`NAME: TEXT` lines"));
    let labels = labels.unwrap_or_default().into_iter();
    let labels =
        labels.filter_map(|label| Some((label.name.text()?.to_owned(), label.value.text()?.to_owned())));
    let ring_name = section.text("ring_name").map(|(name, _)| (RING_NAME_LABEL.to_owned(), name.to_owned()));
    Some(ListedBackend {
        id,
        address: address?,
        host: None,
        weight: Weight::new(weight).unwrap_or(Weight::ONE),
        zone,
        drain,
        metadata: labels.chain(ring_name).collect(),
        facts: Default::default(),
    })
}

pub(super) fn address(field: &Field<'_>) -> Option<BackendAddress> {
    field.has_pattern(HOST_AND_PORT_PATTERN);
    let text = field.text()?;
    match text.parse() {
        Ok(address) => Some(address),
        Err(problem) => {
            let without_scheme = |scheme: &str| {
                let rest = text.strip_prefix(scheme)?.trim_end_matches('/');
                rest.parse::<BackendAddress>().is_ok().then(|| echo(rest))
            };
            let remedy = match (without_scheme("http://"), without_scheme("https://")) {
                (Some(address), _) => format!("write `{address}`"),
                (_, Some(address)) => format!("write `{address}`, and `upstream: {{ tls: {{}} }}`"),
                _ if text.starts_with("grpc://") => {
                    "write HOST:PORT alone, and `upstream: { protocol: http2 }`".to_owned()
                }
                _ if text.starts_with("redis") && text.contains("://") => {
                    "write HOST:PORT alone, in a pool with `redis`; a password goes into `redis.password`"
                        .to_owned()
                }
                _ => match in_brackets(text, 8080) {
                    Some(address) => format!("write `{address}`"),
                    None => "write it like `10.0.0.11:8080` or `web-1.example:8080`".to_owned(),
                },
            };
            field
                .refuse(format!("`{}` is not an address: {problem}", echo(text)))
                .accepted(ADDRESS)
                .because("requests are sent there")
                .remedy(remedy);
            None
        }
    }
}

/// Reads the health checks; `None` if they are turned off.
fn health(backends: &Section<'_>, upstream: &UpstreamOptions) -> Option<HealthOptions> {
    let mut health = HealthOptions::default();
    let keys = [
        "check",
        "path",
        "method",
        "host",
        "statuses",
        "service",
        "port",
        "interval",
        "fast_interval",
        "timeout",
        "rise",
        "fall",
        "tls",
    ];
    let Some(section) = backends.section("health", &keys) else { return Some(health) };
    let rules = &mut health.rules;
    let because = "a dead backend is found after `fall` of these";
    section.time("interval", &mut rules.interval, MS * 100..=HOUR, because);
    rules.fast_interval = rules.fast_interval.min(rules.interval);
    let because = "checks come at this pace while their results contradict the backend's known state";
    section.time("fast_interval", &mut rules.fast_interval, MS * 10..=HOUR, because);
    if rules.fast_interval > rules.interval {
        section
            .refuse("fast_interval", "is longer than `interval`")
            .accepted("at most `interval`")
            .because("it is the faster pace of the two")
            .remedy("make it shorter, or leave the line out");
    }
    let because = "after this many successes in a row, a dead backend counts as alive again";
    section.count("rise", &mut rules.rise, 1..=100, because);
    let because =
        "after this many failures in a row, a backend counts as dead; it remains the owner of its keys";
    section.count("fall", &mut rules.fall, 1..=100, because);
    let because = "a check that takes longer has failed";
    section.time("timeout", &mut health.timeout, MS * 10..=SECOND * 60, because);
    let mut port = 0_u16;
    section.count(
        "port",
        &mut port,
        1..=u16::MAX.into(),
        "some services respond to checks on a port of their own",
    );
    health.port = (port != 0).then_some(port);
    let because = "checks speak TLS where requests do; some services respond to them in the clear, on a port of their own";
    section.flag("tls", &mut health.tls, because);
    let because = "`http` requests a path, `grpc` asks `grpc.health.v1`, `tcp` opens a connection, `none` treats every backend as alive";
    let checks = [("http", Check::Http), ("grpc", Check::Grpc), ("tcp", Check::Tcp), ("none", Check::None)];
    let http_only_key =
        ["path", "method", "statuses", "host"].into_iter().find(|key| section.field(key).is_some());
    let default_check = if http_only_key.is_some() { Check::Http } else { Check::Tcp };
    let (check, service) =
        (section.choice("check", &checks, because).unwrap_or(default_check), section.text("service"));
    if service.is_some() && check != Check::Grpc {
        section
            .refuse("service", "is set, and `check` is not `grpc`")
            .accepted("only with `check: grpc`")
            .because("the other checks name no service")
            .remedy("take the line out, or write `check: grpc`");
    }
    let is_http2 = upstream.protocol == UpstreamProtocol::Http2;
    // Such a port usually belongs to a small server of HTTP/1.1 beside the service.
    let has_plain_port = health.port.is_some() && !(health.tls && upstream.tls.is_some());
    match (check, http_only_key.filter(|key| (check, *key) != (Check::Grpc, "host"))) {
        (Check::Http, _) if is_http2 && !has_plain_port => health.probe = Probe::Http2(http_probe(&section)),
        (Check::Http, _) => health.probe = Probe::Http(http_probe(&section)),
        (check, Some(key)) => {
            section
                .refuse(key, "is set, and `check` is not `http`")
                .accepted("only with `check: http`")
                .because("the other checks send no HTTP request")
                .remedy("take the line out, or write `check: http`");
            if check == Check::None {
                return None;
            }
        }
        (Check::Grpc, None) if is_http2 => {
            health.probe = Probe::Grpc {
                service: service.map_or("", |(name, _)| name).to_owned(),
                host: http_probe(&section).host,
            }
        }
        (Check::Grpc, None) => section
            .refuse("check", "is `grpc`, and the backends do not speak HTTP/2")
            .accepted("only with `upstream: { protocol: http2 }`")
            .because("gRPC needs HTTP/2")
            .remedy("set `upstream.protocol`, or choose another check"),
        (Check::Tcp, None) => {}
        (Check::None, None) => return None,
    }
    Some(health)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    Http,
    Grpc,
    Tcp,
    None,
}

fn http_probe(section: &Section<'_>) -> HttpProbe {
    let mut probe = HttpProbe::get("/");
    section.has_pattern("path", "^/");
    if let Some((path, _)) = section.text("path") {
        if path.starts_with('/') && path.parse::<http::uri::PathAndQuery>().is_ok() {
            path.clone_into(&mut probe.path);
        } else {
            section
                .refuse("path", format!("`{}` is not a path", echo(path)))
                .accepted("a path like `/healthz`")
                .because("healthy backends respond to requests for it")
                .remedy(
                    "write it with a `/` in front, and percent-encode characters that a URL cannot contain",
                );
        }
    }
    let because = "some services respond to checks by one method only";
    if let Some(method) = section.parsed("method", "a method like `GET` or `HEAD`", because) {
        probe.method = method;
    }
    let because = "a backend with several sites chooses the site by the `Host` header";
    if let Some(field) = section.field("host")
        && let Some(host) = field.text()
    {
        match host.parse::<http::uri::Authority>().ok().and_then(|host| host.as_str().try_into().ok()) {
            Some(host) => probe.host = Some(host),
            None => field
                .refuse(format!("`{}` is not a host", echo(host)))
                .accepted("a host like `shop.example`")
                .because(because)
                .remedy("write the name as clients use it"),
        }
    }
    if let Some(field) = section.field("statuses") {
        let ranges: Vec<_> = field
            .non_empty_items(STATUSES_MAX, "a backend without an accepted status would never be healthy")
            .iter()
            .filter_map(statuses)
            .collect();
        if !ranges.is_empty() {
            probe.statuses = ranges;
        }
    }
    probe
}

/// Reads `200` or `200-299`.
fn statuses(field: &Field<'_>) -> Option<RangeInclusive<u16>> {
    field.has_pattern("^[1-5][0-9][0-9] *(- *[1-5][0-9][0-9])?$");
    let text = field.text()?;
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let status = |text: &str| text.trim().parse::<u16>().ok().filter(|status| (100..=599).contains(status));
    match (status(first), status(last)) {
        (Some(first), Some(last)) if first <= last => Some(first..=last),
        _ => {
            field
                .refuse(format!("`{}` is no status", echo(text)))
                .accepted("a status like `200`, or a range like `200-299`")
                .because("a healthy backend responds with one of these")
                .remedy("write `[200-299]`");
            None
        }
    }
}
