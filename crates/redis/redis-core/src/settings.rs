//! The settings on which the supervisor's decisions depend.

use std::collections::BTreeMap;

use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, NodeId, ZoneName};

use crate::link::WhenDown;
use crate::login::Login;
use crate::probe::Address;

/// The settings of a pool, as far as the supervisor needs them.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The name of the pool. Digests begin with it.
    pub pool: String,
    /// How partitions get their servers.
    pub placement: ClusterSettings,
    /// How keys get their partitions.
    pub keys: KeyRules,
    /// How the proxy logs in at the servers.
    pub login: Option<Login>,
    /// Keys may be lost, so the servers keep no record.
    pub is_cache: bool,
    /// What becomes of the commands for a server that cannot be used.
    pub when_down: WhenDown,
    /// The listed servers are nodes of a Redis Cluster.
    pub is_cluster: bool,
    /// Further addresses of each listed server.
    pub replicas: BTreeMap<NodeId, Vec<Address>>,
    /// The sentinels that know the primary of each listed server.
    pub sentinels: Vec<Address>,
    /// How the proxy logs in at the sentinels.
    pub sentinel_login: Option<Login>,
    /// Replicas may serve reads, so their lag is watched.
    pub has_replica_reads: bool,
    /// The zone of this proxy.
    pub own_zone: Option<ZoneName>,
    /// The zones of servers, by their addresses as `HOST:PORT`.
    pub zones: BTreeMap<String, ZoneName>,
    /// The supervisor changes nothing at the servers.
    pub is_read_only: bool,
}

impl Settings {
    pub(crate) fn has_record(&self) -> bool {
        !self.is_cache && !self.is_cluster
    }
}
