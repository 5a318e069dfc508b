//! HTTP for a proxy: listeners towards clients, and connections to nodes.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the bytes of HTTP before step 4 and in step
//! 5.
//!
//! This crate speaks the protocols and moves the bytes. `ringway-proxy` decides which node gets a request.
//!
//! # Entry points
//!
//! | item | what it is |
//! |---|---|
//! | [`edge::Edge`] | a listener: its workers accept connections and call a [`edge::WorkerService`] for each request |
//! | [`upstream::UpstreamCall`] | one request and its response on such a connection |
//! | [`body::Body`] | the body of requests and responses, on both sides |
//! | [`tls`] | certificates of listeners, and TLS towards nodes |
//! | [`counters`] | what workers count; the caller exports the counters as metrics |
//!
//! # Invariants
//!
//! - This crate knows no cluster: no keys, partitions, routes or maps. `cargo xtask tidy` refuses a dependency on the
//!   crates that do.
//! - A connection belongs to one worker thread, in which all of its requests and bodies stay. A request waits for no
//!   lock and writes no memory that another worker writes.
//! - No task drives an HTTP/1.1 connection to a node. The task of the request reads and writes the socket itself.
//! - A head that two parsers could read differently is refused. docs/internals/http-parsing.md has the table.
//! - The fields that a service does not inspect are forwarded unparsed ([`http1::unparsed_head`]).
//!
//! # Where to start reading
//!
//! `edge/mod.rs` lists the modules that a client's connection passes. `Http1Connection::serve` in `edge/http1/mod.rs`
//! is the life of an HTTP/1.1 connection. `upstream/mod.rs` describes the life of a connection to a node and lists
//! its modules. Both sides share the codecs in `http1/`. `http2/` is the codec of the edge. Of all modules only [`body`]
//! and [`upstream`] use each other: the body of a response holds the connection that it is read from.

pub mod body;
pub mod client;
pub mod counters;
pub mod edge;
pub mod fields;
pub mod http1;
mod http2;
pub mod interim;
pub mod problem;
#[doc(hidden)]
pub mod testing;
/// Certificates of listeners, and TLS towards nodes.
pub mod tls {
    pub use ringway_net::tls::*;

    /// HTTP/1.1 towards nodes.
    pub const HTTP1: NodeProtocol = NodeProtocol {
        alpn: b"http/1.1",
        refusal: "the backend does not speak HTTP/1.1 over TLS; check `upstream.protocol`",
    };
    /// HTTP/2 towards backends.
    pub const HTTP2: NodeProtocol = NodeProtocol {
        alpn: b"h2",
        refusal: "the backend does not speak HTTP/2 over TLS; check `upstream.protocol`",
    };
}
pub mod upstream;
pub mod websocket;

pub use ringway_net::{clock, label, out_of_line, random, task_yield};
