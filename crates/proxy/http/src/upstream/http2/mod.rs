//! HTTP/2 (RFC 9113) towards backends. Requests share connections.
//!
//! `pool` finds a connection with room for a stream, and `connection` is the task that drives one. `session` is the protocol
//! without a socket, and `response` its part for one response. `head` encodes a request's head, and `call` sends the request
//! and reads the response.

mod call;
mod connection;
mod head;
mod pool;
mod response;
mod session;
mod silence;

pub(super) use call::Http2Body;
pub use call::{Http2Call, StreamError};
pub use head::Http2Head;
pub use pool::StreamLease;
