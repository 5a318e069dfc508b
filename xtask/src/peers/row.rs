//! The rows of the comparison: what is measured, and with which load.

use super::h2load::Http2Load;
use super::peer::Peer;
use super::variant::Variant;

/// A row of the comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Row {
    Small,
    Large,
    Rate2k,
    Rate5k,
    Rate10k,
    Bursts,
    Latency,
    OneRoute,
    Routes1000,
    Routes500,
    Escapes,
    Site,
    Objects,
    Blobs,
    Chunked,
    Uploads,
    TlsObjects,
    TlsBlobs,
    TlsUploads,
    Http2Blobs,
    Http2Uploads,
    NewConnections,
    ClosingBackend,
    AccessLog,
    TlsRequests,
    TlsEcdsa,
    TlsRsa,
    Http2,
    TlsBackends,
    Messages,
    LargeMessages,
    Calls,
    Streams,
    Commands,
    CommandsOfMany,
    Pipelines,
    PipelinesOfMany,
    Checks,
    Memory,
    QuietStreams,
}

/// The load of a row.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Load {
    /// `bench-peer load` with this kind, connections, body bytes, and a further option with its value.
    BenchPeer {
        kind: &'static str,
        connections: usize,
        body: usize,
        option: Option<(&'static str, &'static str)>,
    },
    /// `bench-peer load commands` with this many clients, and this many commands in a row.
    Commands { clients: usize, pipeline: usize },
    /// `bench-peer load` with this kind of gRPC, and this many connections of 25 streams.
    Grpc { kind: &'static str, connections: usize },
    /// `h2load`.
    Http2(Http2Load),
    /// None but the health checks. The row starts its own proxies.
    Checks,
    /// The row is measured once, before the rounds, in its own way.
    NotInRounds,
}

impl Row {
    pub(super) const ALL: [Self; 40] = [
        Self::Small,
        Self::Large,
        Self::Rate2k,
        Self::Rate5k,
        Self::Rate10k,
        Self::Bursts,
        Self::Latency,
        Self::OneRoute,
        Self::Routes1000,
        Self::Routes500,
        Self::Escapes,
        Self::Site,
        Self::Objects,
        Self::Blobs,
        Self::Chunked,
        Self::Uploads,
        Self::TlsObjects,
        Self::TlsBlobs,
        Self::TlsUploads,
        Self::Http2Blobs,
        Self::Http2Uploads,
        Self::NewConnections,
        Self::ClosingBackend,
        Self::AccessLog,
        Self::TlsRequests,
        Self::TlsEcdsa,
        Self::TlsRsa,
        Self::Http2,
        Self::TlsBackends,
        Self::Messages,
        Self::LargeMessages,
        Self::Calls,
        Self::Streams,
        Self::Commands,
        Self::CommandsOfMany,
        Self::Pipelines,
        Self::PipelinesOfMany,
        Self::Checks,
        Self::Memory,
        Self::QuietStreams,
    ];

    /// As `--only` names it.
    pub(super) fn name(self) -> &'static str {
        self.texts().0
    }

    /// The heading in the report.
    pub(super) fn title(self) -> &'static str {
        self.texts().1
    }

    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Small => ("h1-128", "HTTP/1.1, 128 B, 64 connections, saturated"),
            Self::Large => ("h1-16k", "HTTP/1.1, 16 KiB, 64 connections, saturated"),
            Self::Rate2k => ("rate-2k", "HTTP/1.1, 128 B, 2,000 requests/s, 64 connections"),
            Self::Rate5k => ("rate-5k", "HTTP/1.1, 128 B, 5,000 requests/s, 64 connections"),
            Self::Rate10k => ("rate-10k", "HTTP/1.1, 128 B, 10,000 requests/s, 64 connections"),
            Self::Latency => ("latency", "HTTP/1.1, 128 B, one connection"),
            Self::Bursts => ("bursts", "HTTP/1.1, 128 B, 20 bursts/s of 256 requests"),
            Self::OneRoute => ("routes-1", "One route, 128 B, 16 connections"),
            Self::Routes1000 => ("routes-1000", "1,000 routes by prefix, 128 B, 16 connections"),
            Self::Routes500 => ("routes-500", "500 routes by prefix, 128 B, 16 connections"),
            Self::Escapes => ("escapes", "20 routes, one with a guard, and a path with %20 and %2F"),
            Self::Site => ("site", "A site: TLS, 2 kB of headers, cookie key, deny list, rate limit, log"),
            Self::Chunked => ("h1-chunked", "HTTP/1.1, chunked responses of 1 MiB, 16 connections"),
            Self::Http2Blobs => ("h2-1m", "HTTP/2 with TLS 1.3, responses of 1 MiB, 16 connections"),
            Self::Http2Uploads => ("h2-upload", "HTTP/2 with TLS 1.3, uploads of 1 MiB, 16 connections"),
            Self::ClosingBackend => {
                ("backend-close", "HTTP/1.1, backends that close after each response, 16 connections")
            }
            Self::Objects => ("h1-128k", "HTTP/1.1, responses of 128 KiB, 16 connections"),
            Self::Blobs => ("h1-1m", "HTTP/1.1, responses of 1 MiB, 16 connections"),
            Self::Uploads => ("h1-upload", "HTTP/1.1, uploads of 1 MiB, 16 connections"),
            Self::TlsObjects => ("tls-128k", "TLS 1.3, responses of 128 KiB, 16 connections"),
            Self::TlsBlobs => ("tls-1m", "TLS 1.3, responses of 1 MiB, 16 connections"),
            Self::TlsUploads => ("tls-upload", "TLS 1.3, uploads of 1 MiB, 16 connections"),
            Self::NewConnections => ("h1-close", "HTTP/1.1, a new connection for each request, 16 clients"),
            Self::AccessLog => ("access-log", "HTTP/1.1 with an access log, 128 B, 16 connections"),
            Self::TlsRequests => ("tls", "TLS 1.3, 128 B, 64 connections, saturated"),
            Self::TlsEcdsa => ("tls-ecdsa", "TLS 1.3, a full handshake and one request, ECDSA P-256"),
            Self::TlsRsa => ("tls-rsa", "TLS 1.3, a full handshake and one request, RSA-2048"),
            Self::Http2 => ("h2", "HTTP/2 cleartext, 128 B, 8 connections of 32 streams, saturated"),
            Self::TlsBackends => {
                ("tls-backends", "HTTP/1.1 to backends with TLS 1.3, 128 B, 64 connections, saturated")
            }
            Self::Messages => ("ws-128", "WebSocket messages of 128 B, 64 connections, saturated"),
            Self::LargeMessages => ("ws-16k", "WebSocket responses of 16 KiB, 64 connections, saturated"),
            Self::Calls => {
                ("grpc-calls", "gRPC, unary calls of 128 B, 8 connections of 25 streams, saturated")
            }
            Self::Streams => {
                ("grpc-streams", "gRPC, streamed messages of 128 B, 8 connections of 25 streams, saturated")
            }
            Self::QuietStreams => ("grpc-memory", "Memory of quiet gRPC streams"),
            Self::Commands => ("redis-50", "Redis, 50 clients, one command at a time"),
            Self::CommandsOfMany => ("redis-500", "Redis, 500 clients, one command at a time"),
            Self::Pipelines => ("redis-50x16", "Redis, 50 clients, 16 commands in a row"),
            Self::PipelinesOfMany => ("redis-500x16", "Redis, 500 clients, 16 commands in a row"),
            Self::Checks => ("checks", "Health checks of 1,000 backends every 2 s, cost per check"),
            Self::Memory => ("memory", "Memory per connection"),
        }
    }

    /// The configuration that it needs.
    pub(super) fn variant(self) -> Variant {
        match self {
            Self::TlsRequests | Self::TlsEcdsa => Variant::TlsEcdsa,
            Self::TlsRsa => Variant::TlsRsa,
            Self::Routes500 => Variant::Routes500,
            Self::Routes1000 => Variant::Routes1000,
            Self::Escapes => Variant::GuardedRoutes,
            Self::Site => Variant::Site,
            Self::Http2Blobs | Self::Http2Uploads => Variant::Http2LongBodies,
            Self::Objects | Self::Blobs | Self::Chunked | Self::Uploads => Variant::LongBodies,
            Self::TlsObjects | Self::TlsBlobs | Self::TlsUploads => Variant::TlsLongBodies,
            Self::AccessLog => Variant::AccessLog,
            Self::Http2 => Variant::Http2,
            Self::Calls | Self::Streams | Self::QuietStreams => Variant::Grpc,
            Self::TlsBackends => Variant::TlsBackends,
            Self::Messages | Self::LargeMessages => Variant::WebSocket,
            _ if matches!(self.load(), Load::Commands { .. }) => Variant::Redis,
            _ => Variant::Plain,
        }
    }

    pub(super) fn load(self) -> Load {
        let load = |kind, connections, body, option| Load::BenchPeer { kind, connections, body, option };
        let closed = |connections, body| load("closed", connections, body, None);
        let rate = |rate| load("rate", 64, 128, Some(("rate", rate)));
        let in_threads = |kind| load(kind, 16, 128, None);
        let messages = |body| load("messages", 64, body, None);
        match self {
            Self::Small | Self::TlsRequests | Self::TlsBackends => closed(64, 128),
            Self::Large => closed(64, 16_384),
            Self::Rate2k => rate("2000"),
            Self::Rate5k => rate("5000"),
            Self::Rate10k => rate("10000"),
            Self::Bursts => load("bursts", 256, 128, Some(("rate", "20"))),
            Self::Escapes => load("closed", 16, 128, Some(("request", "escapes"))),
            Self::Site => load("closed", 16, 128, Some(("request", "browser"))),
            Self::Chunked => load("closed", 16, 1 << 20, Some(("response", "chunked"))),
            Self::ClosingBackend => load("closed", 16, 128, Some(("response", "closing"))),
            Self::Latency => closed(1, 128),
            Self::TlsEcdsa | Self::TlsRsa => in_threads("handshakes"),
            Self::Objects | Self::TlsObjects => closed(16, 128 << 10),
            Self::Blobs | Self::TlsBlobs => closed(16, 1 << 20),
            Self::Uploads | Self::TlsUploads => in_threads("uploads"),
            Self::NewConnections => in_threads("connections"),
            Self::AccessLog | Self::OneRoute | Self::Routes500 | Self::Routes1000 => closed(16, 128),
            Self::Http2 => Load::Http2(Http2Load::Small),
            Self::Http2Blobs => Load::Http2(Http2Load::Blobs),
            Self::Http2Uploads => Load::Http2(Http2Load::Uploads),
            Self::Messages => messages(128),
            Self::LargeMessages => messages(16_384),
            Self::Commands => Load::Commands { clients: 50, pipeline: 1 },
            Self::CommandsOfMany => Load::Commands { clients: 500, pipeline: 1 },
            Self::Pipelines => Load::Commands { clients: 50, pipeline: 16 },
            Self::PipelinesOfMany => Load::Commands { clients: 500, pipeline: 16 },
            Self::Checks => Load::Checks,
            Self::Calls => Load::Grpc { kind: "calls", connections: 8 },
            Self::Streams => Load::Grpc { kind: "streams", connections: 8 },
            Self::Memory | Self::QuietStreams => Load::NotInRounds,
        }
    }

    /// Whether the report shows latencies. It omits those of a saturated server, because they follow from the number
    /// of connections and the requests per second.
    pub(super) fn has_latency(self) -> bool {
        matches!(self, Self::Rate2k | Self::Rate5k | Self::Rate10k | Self::Bursts | Self::Latency)
    }

    /// Whether this peer is measured in this row.
    pub(super) fn has_peer(self, peer: Peer) -> bool {
        let variant = self.variant();
        let is_redis = variant == Variant::Redis;
        // These rows compare ringway with itself.
        let is_own = matches!(self, Self::OneRoute | Self::Routes1000);
        let has_guards = matches!(variant, Variant::GuardedRoutes | Variant::Site);
        match peer {
            Peer::Before | Peer::Release | Peer::Ringway => true,
            _ if is_own => false,
            Peer::Layer => matches!(self, Self::Small | Self::Large | Self::Blobs | Self::Http2),
            Peer::Floor => {
                let has_rate = matches!(self, Self::Rate2k | Self::Rate5k | Self::Rate10k);
                is_redis
                    || has_rate
                    || matches!(self, Self::Small | Self::Large | Self::Latency | Self::Memory)
            }
            Peer::Twemproxy => is_redis,
            Peer::HaProxy => !is_redis,
            Peer::Nginx => !is_redis && self != Self::Checks,
            Peer::Envoy => !has_guards,
            // The program has no TLS, routes, log, health checks, or HTTP/2 to backends.
            Peer::Pingora => {
                let is_simple = matches!(
                    variant,
                    Variant::Plain | Variant::LongBodies | Variant::Http2 | Variant::WebSocket
                );
                is_simple && self != Self::Checks
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn benchmark_workloads_have_distinct_names() {
        let names: BTreeSet<&str> = Row::ALL.iter().map(|row| row.name()).collect();
        assert_eq!(names.len(), Row::ALL.len());
    }
}
