//! HTTP/2 (RFC 9113) towards backends, by the crate `h2`. Requests share connections.
//!
//! `pool` finds a connection with room for a stream. `connection` is the task that drives one. `head` translates a request's
//! head, and `call` sends the request and reads the response.

mod call;
mod connection;
mod head;
mod pool;

pub(super) use call::Http2Body;
pub use call::{Http2Call, StreamError};
pub use pool::{ConnectError, StreamLease};
