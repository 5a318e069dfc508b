//! `gossip:` in `backends:` or in a pool: the servers that `ringway announce` announces. All such lists of a file share
//! one group.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ringway_backends::{GossipOptions, Source};

use super::gossip::{self, SEEDS_MAX};
use super::network::Network;
use super::pools::POOLS_MAX;
use crate::section::{Field, Section};
use crate::settings::{GossipSettings, GroupSettings};

const KEYS: [&str; 3] = ["seeds", "keyring_file", "pool"];

/// Reads which servers of the group a list has.
pub(super) fn source(field: &Field<'_>) -> Option<Source> {
    let because = "the list has the backends whose companions name this pool";
    let pool = field.section(&KEYS)?.parsed("pool", "the `--pool` of `ringway announce`", because);
    Some(Source::Gossip(GossipOptions { pool, may_use_drained: false }))
}

pub(super) fn warn_of_hold_removed(list: &Section<'_>) {
    if list.field("hold_removed").is_some() {
        list.warn("hold_removed", "has no effect with `gossip`")
            .accepted("`hold_removed` beside another source")
            .because("an announced backend keeps its keys until it is drained or evicted")
            .remedy("take the line out");
    }
}

/// Reads how the proxy joins the group. `None` if no list needs one. `is_only_group`: the proxy follows no storage
/// cluster, so `listen.gossip` is free.
pub(super) fn read(root: &Section<'_>, network: &Network, is_only_group: bool) -> Option<GroupSettings> {
    let pools = root.field("pools").filter(Field::is_mapping).map(|pools| pools.entries(POOLS_MAX, ""));
    let lists = root.field("backends").into_iter().chain(pools.into_iter().flatten().map(|pool| pool.value));
    let sections: Vec<_> = lists.filter_map(|list| list.checked_section("gossip")).collect();
    let mut gossip = gossip::defaults();
    for section in &sections {
        add_settings(section, &mut gossip);
    }
    let first = sections.first()?;
    if sections.iter().all(|section| section.field("seeds").is_none()) {
        first
            .refuse("", "names no seeds")
            .accepted("`seeds: [HOST:PORT]` in one `gossip` of the file")
            .because("the proxy joins the group through a companion")
            .remedy("write the `--listen` addresses of some companions, like `seeds: [\"10.0.0.11:7946\"]`");
    }
    let own = match is_only_group && root.has("listen", "gossip") {
        true => network.listen.gossip,
        false => SocketAddr::new(listen_ip(&gossip.seeds), 0),
    };
    if !own.ip().is_loopback() && sections.iter().all(|section| section.field("keyring_file").is_none()) {
        first
            .refuse("", "has no `keyring_file`, and the group is not on loopback")
            .accepted("`keyring_file` with the keys of the companions")
            .because("without keys, any host that reaches a member can announce a backend, and gets requests")
            .remedy("make a key with `openssl rand -hex 32 > group.key`, and give the file to all members");
    }
    if own.ip().is_loopback() && !listen_ip(&gossip.seeds).is_loopback() {
        root.refuse_in("listen", "gossip", "is on loopback, and the seeds are not")
            .accepted("an address that the companions reach")
            .because("gossip needs both directions")
            .remedy("write `0.0.0.0:7946`, or take the line out");
    }
    Some(GroupSettings { gossip, listen: own })
}

/// Takes the seeds and the keys of one list. Other lists must leave them out, or repeat them.
fn add_settings(section: &Section<'_>, group: &mut GossipSettings) {
    let refuse = |key| {
        section
            .refuse(key, "differs from that of another list")
            .accepted("the same value in each `gossip`, or in only one")
            .because("a proxy is a member of one group of companions")
            .remedy("take the line out; for a separate group, run another proxy");
    };
    if let Some(field) = section.field("seeds") {
        let items = field.non_empty_items(SEEDS_MAX, "the proxy joins the group through a companion");
        let seeds: Vec<_> = items.iter().filter_map(gossip::seed).collect();
        if !group.seeds.is_empty() && group.seeds != seeds {
            refuse("seeds");
        }
        group.seeds = seeds;
    }
    if let Some(field) = section.field("keyring_file") {
        let before = group.keyring_file.clone();
        gossip::keyring(&field, group);
        if before.is_some() && before != group.keyring_file {
            refuse("keyring_file");
        }
    }
}

/// The address on which a member with these seeds listens by default: loopback if they all are, or else all addresses.
#[must_use]
pub fn listen_ip(seeds: &[String]) -> IpAddr {
    let ip_of = |seed: &String| match seed.parse::<SocketAddr>() {
        Ok(address) => Some(address.ip()),
        Err(_) => seed.starts_with("localhost:").then_some(Ipv4Addr::LOCALHOST.into()),
    };
    let is_local = seeds.iter().all(|seed| ip_of(seed).is_some_and(|ip| ip.is_loopback()));
    match (is_local, seeds.iter().filter_map(ip_of).any(|ip| ip.is_ipv6())) {
        (true, false) => Ipv4Addr::LOCALHOST.into(),
        (true, true) => Ipv6Addr::LOCALHOST.into(),
        (false, false) => Ipv4Addr::UNSPECIFIED.into(),
        (false, true) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, load_str};

    #[test]
    fn only_a_pool_with_failover_falls_back_to_drained_servers() {
        let falls_back = |more: &str| {
            let routes =
                if more.contains("redis") { "" } else { "routes: [{ pool: a, key: { host: true } }]" };
            let text =
                format!("pools: {{ a: {{ gossip: {{ seeds: ['127.0.0.1:1'] }}, {more} }} }}\n{routes}");
            let Config::Proxy(config) = load_str("f.yaml", &text).unwrap().config else {
                panic!("the file is a proxy's")
            };
            config.pools["a"].backends.source.gossip().unwrap().may_use_drained
        };
        assert_eq!(
            ["failover: true", "", "redis: { listen: '127.0.0.1:2' }"].map(falls_back),
            [true, false, false]
        );
    }
}
