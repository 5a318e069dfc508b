//! Backends without a usable address. In a pool without failover they stay in the map, and keep their keys.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use ringway_topology::{NodeId, Weight};

use super::Backend;

impl Backend {
    /// The address of a backend that has never had one.
    pub const NO_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

    /// The same backend, [stopped](Self::stopped), and with an address that is unknown or may belong to another server.
    #[must_use]
    pub fn absent(mut self, reason: &str) -> Self {
        self.facts.is_absent = true;
        self.stopped(reason)
    }

    /// An [absent](Self::absent) backend whose entry gives nothing but its name.
    #[must_use]
    pub fn unusable(id: NodeId, problem: &str) -> Self {
        let mut backend = Self::named(id).absent(&format!("its entry cannot be used: {problem}"));
        backend.facts.is_unusable = true;
        backend
    }

    pub(super) fn named(id: NodeId) -> Self {
        let metadata = BTreeMap::new();
        Self {
            id,
            address: Self::NO_ADDRESS,
            host: None,
            weight: Weight::ONE,
            zone: None,
            drain: false,
            metadata,
            facts: Default::default(),
        }
    }

    pub(super) fn is_absent(&self) -> bool {
        self.facts.is_absent
    }

    pub(super) fn is_unusable(&self) -> bool {
        self.facts.is_unusable
    }
}
