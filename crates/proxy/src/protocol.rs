//! HTTP as the protocol of a pool.

use ringway_dispatch::{PoolProtocol, PoolTraits};

/// The protocol of pools that routes lead to.
#[derive(Debug, Clone, Copy)]
pub struct HttpPool;

impl PoolProtocol for HttpPool {
    fn traits(&self) -> PoolTraits {
        PoolTraits { name: "HTTP", unit: "requests", fails_over: true, has_routes: true }
    }
}
