//! Members over real sockets on loopback, with timers that run at least five times as fast as the defaults.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_gossip::Config;
use ringway_member::{Member, NodeRecord, Readiness};
use ringway_topology::{ClusterSettings, NodeId, Ownership, PartitionCount, Phase, StoreId, Weight};

/// Longest time for any step on a busy machine. The expected time is much shorter.
pub(crate) const LIMIT: Duration = ringway_testkit::wait::TIMEOUT;

pub(crate) fn settings(partitions: u32, replicas: u8, ownership: Ownership) -> ClusterSettings {
    let settings = ClusterSettings::new("shop".parse().unwrap(), PartitionCount::new(partitions).unwrap());
    ClusterSettings { replicas, ownership, ..settings }
}

pub(crate) fn fast() -> Config {
    Config {
        probe_interval: Duration::from_millis(200),
        probe_timeout: Duration::from_millis(100),
        gossip_interval: Duration::from_millis(40),
        anti_entropy_interval: Duration::from_millis(500),
        isolation_after: Duration::from_secs(1),
        ..Config::default()
    }
}

pub(crate) fn id(n: u16) -> NodeId {
    NodeId::new(&format!("n{n}")).unwrap()
}

/// The record of node `n<n>`.
pub(crate) fn record(n: u16, zone: &str) -> NodeRecord {
    NodeRecord {
        id: id(n),
        zone: zone.parse().unwrap(),
        weight: Weight::ONE,
        store: StoreId(u128::from(n)),
        data: SocketAddr::from(([127, 0, 0, 1], 20_000 + n)),
        peer: None,
        phase: Phase::Active,
    }
}

pub(crate) fn is_ready(member: &Member) -> bool {
    *member.readiness().borrow() == Readiness::Ready
}

/// Polls until `done` returns true.
pub(crate) async fn until(what: &str, mut done: impl FnMut() -> bool) {
    ringway_testkit::wait::until(what, async || done()).await;
}
