//! Connections to nodes. A node is the server that a request is forwarded to.
//!
//! Workers share none of this. No task drives a connection: the task that handles the request reads and writes the
//! socket itself. A connection is lent as a [`ConnectionLease`]. [`ConnectionLease::release`] returns it to its pool. In
//! every other case (client gone, error, timeout) the lease is dropped, which closes the connection at once. A protocol
//! that multiplexes keeps its leases, and drives them itself ([`NodePool::shared_connections`]).
//!
//! `pool` opens connections and enforces their limits. `reachability` decides who may open one after a failure.
//! `connection` lends and pools them. `stream` moves their bytes.

mod connection;
mod pool;
mod reachability;
mod stream;

pub use connection::{ConnectionLease, is_connection_timeout};
pub use pool::{NodePool, OutstandingGuard, PoolLimits, UpstreamPools};
pub use reachability::CONNECTS_PER_NODE_MAX;
