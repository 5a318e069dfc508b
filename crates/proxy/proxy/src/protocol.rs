//! HTTP as the protocol of a pool.

use ringway_dispatch::{PoolProtocol, PoolTraits};

/// The protocol of pools that routes lead to.
#[derive(Debug, Clone, Copy)]
pub struct HttpPool {
    /// [`PoolTraits::fails_over`].
    pub has_failover: bool,
}

impl PoolProtocol for HttpPool {
    fn traits(&self) -> PoolTraits {
        PoolTraits { name: "HTTP", unit: "requests", fails_over: self.has_failover, has_routes: true }
    }
}
