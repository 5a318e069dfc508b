//! HTTP/1.1 on connections to nodes. [`ringway_net::upstream`] lends the connections.
//!
//! An [`UpstreamCall`] sends a request on a connection and reads the response: the head within the request's own future,
//! the body when the response body is polled. The connection goes back to its pool when the response was read to its end
//! and the request was sent whole. In every other case (client gone, error, timeout, response not read to its end) the
//! lease is dropped, which closes the connection at once.
//!
//! `upload` sends requests. `codec` writes request heads and parses response heads. `call` combines them, and
//! `response_body` reads the rest of a response. `early_response` sends a request that outlasts its response. `tunnel` is
//! a connection after a successful `Upgrade`. `http2` is for backends that speak HTTP/2 instead.

mod call;
mod codec;
mod early_response;
mod http2;
mod response_body;
mod tunnel;
mod upload;

pub use call::{PreparedRequest, UpstreamCall, UpstreamCallError};
pub use codec::{AddedFields, UpstreamRequest, UpstreamResponseError, UpstreamResponseHead};
pub use early_response::UploadTerms;
pub use http2::{Http2Call, Http2Head, StreamError, StreamLease};
pub use response_body::{IncompleteCounter, UpstreamBody};
pub use ringway_net::upstream::*;
pub use tunnel::{Tunnel, TunnelCapacity, TunnelPermit, TunnelTerms, Withdrawal};
