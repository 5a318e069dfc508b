//! What the configuration of a proxy switches on.

/// The name of the file to which all proxies append their access logs.
pub(super) const ACCESS_LOG: &str = "access.log";

/// A variant of each proxy's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Variant {
    Plain,
    /// The listener speaks HTTP/2.
    Http2,
    /// The listener speaks TLS.
    TlsEcdsa,
    TlsRsa,
    /// The peers have their best settings for long bodies.
    LongBodies,
    /// The same, and the listener speaks TLS.
    TlsLongBodies,
    /// The same, with HTTP/2.
    Http2LongBodies,
    /// 500 routes by prefix. The requests take the last one.
    Routes500,
    Routes1000,
    /// 20 routes by prefix. The first one admits only some addresses, and the requests take the last one.
    GuardedRoutes,
    /// TLS, a cookie as the key, a deny list, a rate limit for each client, and an access log.
    Site,
    /// Each request gets a line in [`ACCESS_LOG`].
    AccessLog,
    /// The backends speak TLS.
    TlsBackends,
    WebSocket,
    /// Clients and backends speak gRPC.
    Grpc,
    /// Clients and backends speak the protocol of Redis.
    Redis,
    /// Health checks of many backends ([`super::checks`]).
    Checks,
}

impl Variant {
    /// Names the variant's files.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Http2 => "http2",
            Self::TlsEcdsa => "tls-ecdsa",
            Self::TlsRsa => "tls-rsa",
            Self::LongBodies => "long",
            Self::TlsLongBodies => "tls-long",
            Self::Http2LongBodies => "http2-long",
            Self::Routes500 => "routes-500",
            Self::Routes1000 => "routes-1000",
            Self::GuardedRoutes => "guarded-routes",
            Self::Site => "site",
            Self::AccessLog => "access-log",
            Self::TlsBackends => "tls-backends",
            Self::WebSocket => "websocket",
            Self::Grpc => "grpc",
            Self::Redis => "redis",
            Self::Checks => "checks",
        }
    }

    /// The name of the listener's certificate.
    pub(super) fn certificate(self) -> Option<&'static str> {
        match self {
            Self::TlsEcdsa | Self::TlsLongBodies | Self::Http2LongBodies | Self::Site => Some("ecdsa"),
            Self::TlsRsa => Some("rsa"),
            _ => None,
        }
    }

    /// Number of routes.
    pub(super) fn routes(self) -> usize {
        match self {
            Self::Routes500 => 500,
            Self::Routes1000 => 1_000,
            Self::GuardedRoutes => 20,
            _ => 1,
        }
    }

    pub(super) fn has_access_log(self) -> bool {
        matches!(self, Self::AccessLog | Self::Site)
    }

    /// Whether the clients speak HTTP/2.
    pub(super) fn is_http2(self) -> bool {
        matches!(self, Self::Http2 | Self::Http2LongBodies | Self::Grpc)
    }
}
