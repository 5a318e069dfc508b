//! `ownership:`: timers and limits of the ownership protocol. This module also checks other sections for `claimed`
//! ownership.

use std::time::Duration;

use ringway_control::ownership::Timing;
use ringway_control::records::{BOOTSTRAP_NODES_MAX, claim};
use ringway_gossip::RECORDS_BYTES_MAX;
use ringway_kv::{Durability, KvOptions};
use ringway_proxy::RoutingOptions;
use ringway_topology::ids::NAME_BYTES_MAX;
use ringway_topology::settings::PARTITIONS_DEFAULT;
use ringway_topology::{ClusterSettings, Ownership, REPLICAS_MAX};

use super::network::Network;
use crate::row::{Role, Row};
use crate::section::Section;
use crate::settings::{ImportSettings, NodeSettings};
use crate::units::{GIB, HOUR, KIB, MINUTE, MS, SECOND, show_duration};

/// Largest number of partitions in `claimed` ownership, because every member keeps all claims in memory.
const PARTITIONS_MAX: u32 = 65_536;

// The claims for the default number of partitions must fit into gossip, whatever the names and the number of replicas
// are.
const _: () =
    assert!(PARTITIONS_DEFAULT as usize * claim::bytes_of(REPLICAS_MAX, NAME_BYTES_MAX) <= RECORDS_BYTES_MAX);

/// Least number of lease requests per lease, so that a single lost packet does not end the lease.
const REQUESTS_PER_LEASE_MIN: u32 = 3;
/// Longest time of a failover, in leases. It consists of the rest of the old lease, the election, and the first log
/// entry.
const LEASES_PER_TAKEOVER: u32 = 2;

/// The ranges are those of [`Timing`]. `check_periods` checks settings that depend on each other.
pub(super) fn rows() -> Row<(Timing, ImportSettings)> {
    type R = Row<(Timing, ImportSettings)>;
    let log_because = "an owner that has missed no more than the log retains catches up from the log, and otherwise \
        copies the whole partition; the log of each partition costs memory";
    let pending_because = "writes of a partition beyond it get 503 at once instead of waiting without end";
    let rows = [
        R::time("lease", |(o, _)| &mut o.lease, MS * 200..=MINUTE)
            .doc("How long the other owners let a primary serve reads. A crashed primary is replaced after this \
                  time.")
            .because("a crashed primary is replaced after this time; a shorter lease needs more packets and machines \
                      without long pauses; every node needs the same value"),
        R::count("drift_ppm", |(o, _)| &mut o.drift_ppm, 0..=200_000)
            .doc("How much faster one node's clock may run than another's, in millionths: 10000 is 1 %.")
            .because("the largest clock drift between nodes, in millionths, for which leases are safe; with a larger \
                      drift, a read could return an old value"),
        R::time("ask_period", |(o, _)| &mut o.ask_period, MS * 10..=MINUTE)
            .doc("Pause between two lease requests. At most a third of `lease`.")
            .because("a primary renews its lease this often"),
        R::time("retry_period", |(o, _)| &mut o.retry_period, MS * 10..=SECOND * 10)
            .doc("Pause before an unanswered message is sent again. At most a third of `lease`.")
            .because("a request without a response is sent again after it"),
        R::time("heartbeat_max", |(o, _)| &mut o.heartbeat_max, MS * 100..=MINUTE)
            .doc("Longest pause between two heartbeats in an idle partition. An `any` read there may report up to \
                  twice this staleness.")
            .because("without writes to a partition, its `any` reads may report a staleness of up to twice this time"),
        R::time("takeover_rank_delay", |(o, _)| &mut o.takeover_rank_delay, MS..=SECOND * 10)
            .doc("Before a takeover, an owner waits this long for each owner between the primary and itself in the \
                  list.")
            .because("the second replica waits this much longer than the first before it takes over, so that the two \
                      do not compete"),
        R::time("takeover_jitter", |(o, _)| &mut o.takeover_jitter, MS..=SECOND * 10)
            .doc("Longest random part of the wait before a takeover; up to 256 times as long after failed attempts.")
            .because("a random time of up to this much is added to the wait before a takeover"),
        R::time("fence_timeout", |(o, _)| &mut o.fence_timeout, MS * 10..=MINUTE)
            .doc("Longest time for which a move may keep requests waiting. Then the move is given up and tried \
                  again, with up to four times this time.")
            .because("requests of the partition are held while it is fenced; a fence that takes longer is lifted, \
                      and the move tried again"),
        R::time("copy_timeout", |(o, _)| &mut o.copy_timeout, MS * 100..=HOUR)
            .doc("A copy without progress for this long is given up and tried again.")
            .because("a copy without progress for this long is given up, and tried again"),
        R::time("move_retry", |(o, _)| &mut o.move_retry, MS * 10..=HOUR)
            .doc("Pause before a failed move is tried again; up to 16 times as long after more failures.")
            .because("a move that failed waits this long, and up to 16 times as long after more failures"),
        R::count("copies_max", |(o, _)| &mut o.copies_max, 1..=4_096)
            .doc("Partitions that are copied from this node at the same time; 16 times as many while each has at \
                  most 64 KiB.")
            .because("each partition that is copied costs its node disk reads and bandwidth; fewer take longer in \
                      all"),
        R::count("fences_max", |(o, _)| &mut o.fences_max, 1..=65_536)
            .doc("Partitions on this node that may be fenced at the same time. A fenced partition serves no \
                  requests, because a move is about to end.")
            .because("routers hold the requests for fenced partitions, and can hold only a limited number"),
        R::count("imports_max", |(_, o)| &mut o.max, 1..=64)
            .doc("Copies of more than 64 KiB that this node receives at the same time; further ones wait.")
            .because("each copy that comes in costs this node disk writes and bandwidth; further ones wait"),
        R::optional_size("import_bytes_per_second", |(_, o)| &mut o.bytes_per_second, 64 * KIB..=64 * GIB)
            .doc("Bytes per second of all copies that this node receives. `ringway plan` uses this limit to estimate \
                  times.")
            .because("without a limit, copies may use all the bandwidth of the disk and the network, and slow down \
                      requests")
            .example("32MiB")
            .commented_out(),
        R::time("drop_grace", |(o, _)| &mut o.drop_grace, Duration::ZERO..=HOUR)
            .doc("How long the data of a partition stays on this node after the partition has moved away.")
            .because("a node keeps the data of a partition that moved away this long"),
        R::count("log_entries_max", |(o, _)| &mut o.log_entries_max, 1..=1 << 20)
            .doc("Log entries kept per partition for owners that lag behind.")
            .because(log_because),
        R::size("log_bytes_max", |(o, _)| &mut o.log_bytes_max, KIB..=GIB)
            .doc("Bytes of log entries kept per partition for owners that lag behind.")
            .because(log_because),
        R::size("log_memory_max", |(o, _)| &mut o.log_memory_max, 1 << 20..=1 << 40)
            .doc("Bytes of log entries kept in all partitions together. An eighth of it is for entries that all \
                  owners have.")
            .because(log_because),
        R::count("pending_entries_max", |(o, _)| &mut o.pending_entries_max, 1..=1 << 20)
            .doc("Writes of a partition that wait for their quorum; 503 above.")
            .because(pending_because),
        R::size("pending_bytes_max", |(o, _)| &mut o.pending_bytes_max, 64 * KIB..=GIB)
            .doc("Bytes of a partition's writes that wait for their quorum; 503 above.")
            .because(pending_because),
    ];
    R::section("ownership", rows)
        .doc("Timers and limits of the ownership protocol; only in `claimed` ownership. All nodes should have the \
              same values.")
        .only(Role::Node)
}

pub(super) fn read(root: &Section<'_>) -> (Timing, ImportSettings) {
    let mut settings = Default::default();
    if let Some(section) = rows().read(root, &mut settings) {
        check_periods(&section, &settings.0);
    }
    settings
}

fn check_periods(section: &Section<'_>, timing: &Timing) {
    let lease = show_duration(timing.lease);
    // Round to whole milliseconds, so that the message is readable.
    let period_max = MS * (timing.lease.as_millis() as u32 / REQUESTS_PER_LEASE_MIN);
    if timing.ask_period > period_max {
        section
            .refuse(
                "ask_period",
                format!("{} is more than a third of `lease`, {lease}", show_duration(timing.ask_period)),
            )
            .accepted(format!("at most {}", show_duration(period_max)))
            .because("a lease must outlive two lost packets, or its primary stops serving without need")
            .remedy("make `ask_period` shorter or `lease` longer");
    }
    if timing.retry_period > period_max {
        section
            .refuse(
                "retry_period",
                format!("{} is more than a third of `lease`, {lease}", show_duration(timing.retry_period)),
            )
            .accepted(format!("at most {}", show_duration(period_max)))
            .because("an append that is lost twice would end in a takeover")
            .remedy("make `retry_period` shorter or `lease` longer");
    }
}

/// Checks other sections for `claimed` ownership. In `derived` ownership, refuses settings that only `claimed`
/// ownership uses.
pub(super) fn check(
    root: &Section<'_>,
    cluster: &ClusterSettings,
    node: Option<&NodeSettings>,
    network: &Network,
    routing: &RoutingOptions,
    store: &KvOptions,
    timing: &Timing,
) {
    if cluster.ownership == Ownership::Derived {
        claimed_only(root);
        return;
    }
    peer(root, network);
    durable(root, store);
    replicas(root, cluster.replicas);
    check_claim_limits(root, cluster, node);
    if let Some(node) = node {
        check_bootstrap(root, cluster, node, network);
    }
    check_hold_time(root, routing, timing);
}

/// Refuses settings that have no effect in `derived` ownership.
fn claimed_only(root: &Section<'_>) {
    for (name, key) in [("node", "replace_after"), ("node", "stop_timeout"), ("", "ownership")] {
        if !root.has(name, key) {
            continue;
        }
        let problem = match name {
            "" => root.refuse(key, "is set, and `cluster.ownership` is `derived`"),
            name => root.refuse_in(name, key, "is set, and `cluster.ownership` is `derived`"),
        };
        problem
            .accepted("only with `cluster.ownership: claimed`")
            .because("in derived ownership nothing is handed over, copied or replaced")
            .remedy("take the line out, or write `ownership: claimed` under `cluster`");
    }
}

fn peer(root: &Section<'_>, network: &Network) {
    if network.listen.peer.is_none() {
        root.refuse_in("listen", "peer", "is missing, and `cluster.ownership` is `claimed`")
            .accepted("IP:PORT; port 0 takes any free port")
            .because(
                "owners of a partition copy its data and agree on its claims through their peer listeners",
            )
            .remedy("add `peer: 127.0.0.1:8082` under `listen`; off loopback it needs `gossip.keyring_file`");
    }
}

fn durable(root: &Section<'_>, store: &KvOptions) {
    if store.durability != Durability::Commit {
        root.refuse_in("store", "durability", "`relaxed` does not work with `cluster.ownership: claimed`")
            .accepted("commit")
            .because("an owner that forgets in a crash what it promised or acknowledged could let two primaries serve, or lose a write")
            .remedy("take the line out");
    }
}

fn replicas(root: &Section<'_>, replicas: u8) {
    let (message, because) = match replicas {
        1 => (
            "`1` keeps a single copy of every key",
            "while a node is away requests for its keys get 503, and a disk that is lost takes them with it",
        ),
        2 => (
            "with `2`, one lost store leaves no quorum",
            "a quorum of two owners is both: while either owner is away nothing is written, and when one store is lost the other can decide nothing any more",
        ),
        _ => return,
    };
    root.warn_in("cluster", "replicas", message)
        .accepted("3 or more, odd")
        .because(because)
        .remedy("run at least three nodes, and write `replicas: 3`; a cluster that runs already needs `ringway plan --replicas 3 --commit`");
}

/// Checks that the claims and the bootstrap list fit into gossip: each partition has a record there, and the list must
/// fit into a single record.
fn check_claim_limits(root: &Section<'_>, cluster: &ClusterSettings, node: Option<&NodeSettings>) {
    let partitions = cluster.partitions.get();
    if partitions > PARTITIONS_MAX {
        root.refuse_in(
            "cluster",
            "partitions",
            format!("`{partitions}` is too many for `ownership: claimed`"),
        )
        .accepted(format!("a power of two from 1 to {PARTITIONS_MAX}"))
        .because("every partition has a claim that all members hold and compare")
        .remedy(format!(
            "write {PARTITIONS_MAX} or less, which is enough for {} nodes",
            PARTITIONS_MAX / 256
        ));
    }
    if let Some(node) = node
        && partitions <= PARTITIONS_MAX
    {
        check_claims_size(root, partitions, cluster.replicas, node);
    }
    let bootstrap_count = node.map_or(0, |node| node.bootstrap.len());
    if bootstrap_count > BOOTSTRAP_NODES_MAX {
        root.refuse_in("node", "bootstrap", format!("names {bootstrap_count} nodes"))
            .accepted(format!("at most {BOOTSTRAP_NODES_MAX} in `claimed` ownership"))
            .because("the cluster is formed by one record that names all of them")
            .remedy("form it of fewer nodes; the others join it through `gossip.seeds`");
    }
}

/// Warns if the claims of all partitions may not fit into gossip. The estimate assumes the longest known id for every
/// owner. This is not an error, because other ids may be shorter, and a partition has no claim before its first change
/// of owners.
fn check_claims_size(root: &Section<'_>, partitions: u32, replicas: u8, node: &NodeSettings) {
    let (partitions, replicas) = (partitions as usize, usize::from(replicas));
    let names = node.bootstrap.iter().chain([&node.id]);
    let name_bytes = names.map(|name| name.as_str().len()).max().unwrap_or(0);
    let claim = claim::bytes_of(replicas, name_bytes);
    if partitions * claim <= RECORDS_BYTES_MAX {
        return;
    }
    let claims_max = RECORDS_BYTES_MAX / claim;
    let partitions_max = 1usize << claims_max.ilog2();
    let name_bytes_max =
        (RECORDS_BYTES_MAX / partitions).saturating_sub(claim::bytes_of(replicas, 0)) / replicas;
    let mebibytes = |bytes: usize| bytes as f64 / f64::from(1 << 20);
    root.warn_in(
        "cluster",
        "partitions",
        format!(
            "the claims of {partitions} partitions with {replicas} owners each and names of {name_bytes} bytes may take {:.1} MiB",
            mebibytes(partitions * claim)
        ),
    )
    .accepted(format!("claims of at most {} MiB in all: {claims_max} of {claim} bytes", RECORDS_BYTES_MAX >> 20))
    .because(
        "gossip carries the claim of every partition; a claim that does not fit is refused, and routers then learn of the move only when a node refuses their requests",
    )
    .remedy(format!(
        "write {partitions_max} or less before the first start, or name the nodes with at most {name_bytes_max} bytes, or keep fewer replicas"
    ));
}

/// Checks the bootstrap list. The cluster serves no request before every node in the list has accepted the list.
fn check_bootstrap(root: &Section<'_>, cluster: &ClusterSettings, node: &NodeSettings, network: &Network) {
    if node.bootstrap.is_empty() && network.gossip.seeds.is_empty() {
        root.refuse_in("node", "bootstrap", "is missing, and there are no seeds")
            .accepted("the list of the first nodes, or `gossip.seeds`")
            .because("in claimed ownership nothing is served before the nodes of the list have formed the cluster")
            .remedy(format!(
                "write `bootstrap: [{}]` for a cluster of one, the same list in every first node's file for more, or \
                 `gossip.seeds` to join a cluster",
                node.id
            ));
    }
    let (node_count, replicas) = (node.bootstrap.len(), usize::from(cluster.replicas));
    if (1..replicas).contains(&node_count) {
        root.warn_in(
            "node",
            "bootstrap",
            format!("names {node_count} of the {replicas} nodes that `replicas` needs"),
        )
        .accepted(format!("at least {replicas} nodes"))
        .because(format!(
            "until more nodes join, every partition has {node_count} {} only",
            if node_count == 1 { "owner" } else { "owners" }
        ))
        .remedy("name more nodes, or join them soon");
    }
}

/// Warns if held requests time out before a failover can end.
fn check_hold_time(root: &Section<'_>, routing: &RoutingOptions, timing: &Timing) {
    let takeover = timing.lease * LEASES_PER_TAKEOVER;
    if routing.hold.time < takeover {
        root.warn_in(
            "hold",
            "time",
            format!(
                "{} is shorter than a takeover may take, {}",
                show_duration(routing.hold.time),
                show_duration(takeover)
            ),
        )
        .accepted(format!("at least {}", show_duration(takeover)))
        .because("when a node crashes, requests for the partitions it led get 503 before another owner serves them")
        .remedy("make `hold.time` longer or `ownership.lease` shorter");
    }
}
