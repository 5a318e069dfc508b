//! Connections to nodes. A node is the server that a request is forwarded to.
//!
//! Workers share only [`AllWorkers`]. No task drives a connection: the task that handles the request reads and writes
//! the socket itself. A connection is lent as a [`ConnectionLease`]. [`ConnectionLease::release`] returns it to its pool.
//! In every other case (client gone, error, timeout) the lease is dropped, which closes the connection at once. A protocol
//! that multiplexes keeps its leases, and drives them itself ([`NodePool::shared_connections`]).
//!
//! `pool` opens connections and enforces their limits. `dial` decides when it does, and how long requests wait.
//! `connection` lends and pools them. `stream` moves their bytes.

mod all_workers;
mod connection;
mod dial;
mod pool;
mod stream;

pub use all_workers::AllWorkers;
pub use connection::{ConnectionLease, is_connection_timeout};
pub use dial::{CONNECTS_PER_NODE_MAX, Fallback, LOSS_DELAY};
pub use pool::{NodePool, OutstandingGuard, PoolLimits, Resend, SharedConnections, UpstreamPools};
