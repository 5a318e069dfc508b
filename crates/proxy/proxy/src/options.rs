//! The settings of the data plane, with their ranges and defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderMap, HeaderName, Method, header};
use ipnet::IpNet;
use ringway_choice::{BudgetOptions, OutlierOptions, Reason};
pub use ringway_dispatch::StreamTimeouts;
pub use ringway_dispatch::hold::HoldOptions;
use ringway_dispatch::pool::{GeneralOptions, PoolOptions, PoolSource};
use ringway_http::client::{self, Client};
use ringway_http::edge::EdgeOptions;
use ringway_http::tls::{CertificateName, HTTP2, NodeProtocol, UpstreamTls};
use ringway_topology::{KEY_BYTES_MAX, ZoneName};
use thiserror::Error;

use crate::policy::RoutePolicy;
use crate::response::access_log::AccessLogOptions;
use crate::routing::front_door::{AccessRule, FrontDoor};
use crate::routing::key::{JsonPointer, KeyPattern};
pub use crate::routing::reads::ReadConsistency;
use crate::routing::sticky::StickyCookie;
use crate::routing::table::TableOptions;
use crate::routing::template::{HostPattern, PathTemplate};

/// Maximum number of routes of one proxy. Routes are tried one after the other.
pub const ROUTES_MAX: usize = 1_024;
/// Upper limit of [`UpstreamOptions::replay_bytes`].
pub const REPLAY_BYTES_MAX: usize = 1 << 20;
/// Longest value that a router keeps whole in `claimed` ownership, within [`UpstreamOptions::body_memory_max`].
pub const KEPT_VALUE_BYTES_MAX: usize = 4 << 20;

/// A routing tier: its edge, its routes, and how it treats nodes.
#[derive(Debug, Clone, Default)]
pub struct ProxyOptions {
    /// Listener, workers and the limits towards clients.
    pub edge: EdgeOptions,
    /// How requests are routed.
    pub routing: RoutingOptions,
}

/// The settings of the routing core, which a proxy, a node and an embedded router share.
#[derive(Debug, Clone, Default)]
pub struct RoutingOptions {
    /// Tried in this order; the first match wins. At most [`ROUTES_MAX`].
    pub routes: Vec<RouteOptions>,
    /// The front door of all routes, and of requests without a route. Default: none.
    pub front_door: Option<FrontDoor>,
    /// Which clients may send which requests, whatever route these take. Default: none.
    pub access_rules: Vec<AccessRule>,
    /// If this is set, requests over TCP without TLS are redirected to this port of their host. Default: none.
    pub https_port: Option<u16>,
    /// Further services that routes can name, by name. Default: none.
    pub pools: BTreeMap<String, PoolOptions>,
    /// Tables that say in which pool a key lives, by name. Default: none.
    pub tables: BTreeMap<String, TableOptions>,
    /// Connections to nodes, and timeouts of requests.
    pub upstream: UpstreamOptions,
    /// How long a request may wait for its partition, and how many requests may wait.
    pub hold: HoldOptions,
    /// How many retries are allowed in proportion to the requests.
    pub budget: BudgetOptions,
    /// When `any` reads and requests without a key avoid a failing node.
    pub outlier: OutlierOptions,
    /// How many requests may fail before the state of this process counts as faulty. Routing does not depend on it.
    pub failures: FailureLimits,
    /// Optional headers.
    pub headers: HeaderOptions,
    /// Peers that are trusted to name the client's address, and that may ask for `Ringway-Explain`. Default: none.
    pub trusted: Vec<IpNet>,
    /// The zone in which this router runs. `any` reads prefer owners in the same zone. Default: none.
    pub zone: Option<ZoneName>,
    /// For ordinary backends: whether other backends serve a key while its owner fails. That suits caches, and backends that
    /// keep nothing that must last. Otherwise a request waits for its key's owner. Default: `None`, which means `false`
    /// unless a sticky cookie, `busy`, `spread` or `slow_start` needs other backends.
    pub failover: Option<bool>,
    /// [`PoolOptions::slow_start`]. Default: zero.
    pub slow_start: Duration,
    /// [`PoolOptions::queue`]. Default: none.
    pub queue: Option<crate::QueueOptions>,
    /// [`PoolOptions::checks_responses`]. Default: `false`.
    pub checks_responses: bool,
    /// The access log, which has one line per request. Default: none. Without a log, each request still costs three
    /// branches.
    pub access_log: Option<AccessLogOptions>,
    /// Distributed tracing. Default: none, and the headers of a trace pass unchanged.
    pub tracing: Option<crate::trace::TracingOptions>,
}

impl GeneralOptions for RoutingOptions {
    fn pool(&self, source: PoolSource) -> PoolOptions {
        let upstream = &self.upstream;
        PoolOptions {
            source,
            tls: upstream.tls.clone(),
            total_timeout: upstream.total_timeout,
            head_timeout: upstream.head_timeout,
            retries: upstream.retries,
            budget: self.budget,
            outlier: self.outlier,
            failover: self.failover,
            slow_start: self.slow_start,
            queue: self.queue,
            checks_responses: self.checks_responses,
            multiplexing: upstream.protocol.multiplexing(),
            stream_timeouts: upstream.grpc_timeouts,
        }
    }
}

/// Shares of failed requests at ordinary servers. From these shares on, `ringway status` says that something is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureLimits {
    /// Share of all requests, in percent. Range 1 – 100; default 5.
    pub percent_max: u32,
    /// Share of the requests at one server or on one route, in percent. Range 1 – 100; default 50. The keys of a server
    /// belong to the same clients, who fail every time. So half of its answers count as much as a small share of all.
    pub server_percent_max: u32,
}

impl Default for FailureLimits {
    fn default() -> Self {
        Self { percent_max: 5, server_percent_max: 50 }
    }
}

/// One route: which requests match, where their key is, and which owners may respond to reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteOptions {
    /// The route's name in metrics, logs and problem documents.
    pub name: String,
    /// Which requests match.
    pub matching: RouteMatch,
    /// Where the key is.
    pub key: KeySource,
    /// The part of the key that is hashed. Default: the whole key.
    pub part: Option<KeyPart>,
    /// Which owners may respond to reads.
    pub reads: ReadConsistency,
    /// The settings in which the route differs from the general ones.
    pub policy: RoutePolicy,
}

/// Conditions for a request to match a route; all that are given must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteMatch {
    /// The raw path. Default: any.
    pub path: Option<PathTemplate>,
    /// The host, without its port. Default: any.
    pub host: Option<HostPattern>,
    /// The method. Default: any.
    pub method: Option<Method>,
}

/// Where a route finds the key.
///
/// Different spellings of one value give the same key, as described at each variant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// A named segment of the path template, or its named rest (`{name...}`). It is percent-decoded after the match,
    /// so `%2F` becomes a `/` inside the key. A plus stays a plus.
    Path(String),
    /// A header's value, trimmed but not decoded; the first one if there are several.
    Header(HeaderName),
    /// A parameter of the query, decoded like a form: `a+b` and `a%20b` are one key. The first one if there are
    /// several.
    Query(String),
    /// A cookie's value, trimmed and without quotes around it; the first one when there are several.
    Cookie(String),
    /// The host in lower case, without its port and without a final dot.
    Host,
    /// The whole target, path and query, byte for byte as the client sent it. It may be longer than
    /// [`KEY_BYTES_MAX`].
    Target,
    /// The client's address without its port: the connection's peer, or the client that a proxy in
    /// [`RoutingOptions::trusted`] names.
    Client,
    /// The first of these places that has a key.
    First(Vec<KeySource>),
    /// Accepts a request without a key: it goes to any healthy node, and a retry goes to another node. Must be the
    /// only source or the last one in [`Self::First`]. Without this source, such a request is refused.
    Unkeyed,
    /// A cookie that the proxy itself makes, for servers that keep sessions in memory. The client stays at the server
    /// that answered its first request while that server is listed and answers. Must be the only source or the last
    /// one in [`Self::First`]: a request with another key gets no cookie. Nodes that speak the node contract get each
    /// request by the cookie's key alone.
    Sticky(StickyCookie),
    /// The inner source with the key as the client wrote it: a plus in a query stays a plus, a cookie's value keeps its
    /// quotes, and a host its final dot. Use this if nodes have already stored data under such keys, so that the data
    /// keeps its owners.
    AsWritten(Box<KeySource>),
    /// The inner source with the bytes that the client sent: `a%2Fb` is another key than `a/b`. nginx and HAProxy hash
    /// keys in this form. Use this where such a proxy is replaced, so that each key keeps its server.
    AsSent(Box<KeySource>),
    /// This claim of the JSON Web Token in `Authorization`, if it is a string or a number. `a.b` is the member `b` of the
    /// claim `a`. The token is not verified.
    Token(String),
    /// The values of all these sources, with `/` between them. Inside a value, `/` and `%` are percent-encoded.
    Joined(Vec<KeySource>),
    /// The inner source with its ASCII letters in lower case.
    Lower(Box<KeySource>),
    /// The group of a pattern in the inner source. Without a match there is no key.
    Matched(Box<KeySource>, KeyPattern),
    /// This name in the client's certificate, which [`EdgeOptions::client_tls`] has verified.
    Certificate(CertificateName),
    /// This member of a JSON body: the decoded text of a string, or the digits of an integer. The whole body is read first.
    /// Not for storage nodes, which need the key in the head.
    Json(JsonPointer),
    /// As [`Self::Json`], a hash of `model`, and of `messages` or `input` up to the first user message.
    Conversation,
}

impl KeySource {
    /// The places in the order in which they are tried.
    #[must_use]
    pub fn places(&self) -> &[Self] {
        if let Self::First(sources) = self { sources } else { std::slice::from_ref(self) }
    }

    /// Whether a request without a key is served.
    #[must_use]
    pub(crate) fn may_be_missing(&self) -> bool {
        self.places().last().is_some_and(Self::accepts_all)
    }

    /// The cookie that clients without another key get.
    #[must_use]
    pub fn sticky_cookie(&self) -> Option<&StickyCookie> {
        self.places()
            .last()
            .and_then(|source| if let Self::Sticky(cookie) = source { Some(cookie) } else { None })
    }

    pub(crate) fn accepts_all(&self) -> bool {
        matches!(self, Self::Unkeyed | Self::Sticky(_))
    }

    pub(crate) fn has_target(&self) -> bool {
        self.places().contains(&Self::Target)
    }

    /// Whether the key may depend on a named part of the path.
    pub(crate) fn has_path(&self) -> bool {
        self.has(|source| matches!(source, Self::Path(_)))
    }

    /// Whether the key may depend on the client's certificate.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        self.has(|source| matches!(source, Self::Certificate(_)))
    }

    /// Whether no request has a key without a certificate.
    #[must_use]
    pub fn demands_certificate(&self) -> bool {
        match self {
            Self::Certificate(_) => true,
            Self::First(sources) => sources.iter().all(Self::demands_certificate),
            Self::Joined(sources) => sources.iter().any(Self::demands_certificate),
            Self::AsWritten(source)
            | Self::AsSent(source)
            | Self::Lower(source)
            | Self::Matched(source, _) => source.demands_certificate(),
            _ => false,
        }
    }

    /// Whether the key may depend on the body.
    #[must_use]
    pub fn has_body(&self) -> bool {
        self.has(|source| matches!(source, Self::Json(_) | Self::Conversation))
    }

    fn has(&self, is_wanted: fn(&Self) -> bool) -> bool {
        match self {
            Self::First(sources) | Self::Joined(sources) => sources.iter().any(|it| it.has(is_wanted)),
            Self::AsWritten(source)
            | Self::AsSent(source)
            | Self::Lower(source)
            | Self::Matched(source, _) => source.has(is_wanted),
            source => is_wanted(source),
        }
    }

    /// Whether the key may depend on the client's address.
    #[must_use]
    pub fn has_client(&self) -> bool {
        self.fields().contains(&client::X_FORWARDED_FOR)
    }

    /// The header fields that the key is read from.
    pub(crate) fn fields(&self) -> Vec<HeaderName> {
        match self {
            Self::Header(name) => vec![name.clone()],
            Self::Cookie(_) | Self::Sticky(_) => vec![header::COOKIE],
            Self::Host => vec![header::HOST],
            Self::Client => client::FIELDS.into(),
            Self::Json(_) | Self::Conversation => vec![header::CONTENT_TYPE, header::CONTENT_ENCODING],
            Self::Token(_) => vec![header::AUTHORIZATION],
            Self::First(sources) | Self::Joined(sources) => sources.iter().flat_map(Self::fields).collect(),
            Self::AsWritten(source)
            | Self::AsSent(source)
            | Self::Lower(source)
            | Self::Matched(source, _) => source.fields(),
            Self::Path(_) | Self::Query(_) | Self::Target | Self::Certificate(_) | Self::Unkeyed => {
                Vec::new()
            }
        }
    }

    /// The named path segments among the sources.
    fn segments(&self) -> impl Iterator<Item = &String> {
        let inner: Vec<&String> = match self {
            Self::Path(name) => vec![name],
            Self::First(sources) | Self::Joined(sources) => sources.iter().flat_map(Self::segments).collect(),
            Self::AsSent(source) | Self::Lower(source) | Self::Matched(source, _) => {
                source.segments().collect()
            }
            _ => Vec::new(),
        };
        inner.into_iter()
    }

    /// Whether [`Self::First`] holds one or more single places, [`Self::AsWritten`] holds a query parameter, a cookie
    /// or the host, [`Self::AsSent`] holds a query parameter, a cookie or a path segment, and no place follows
    /// [`Self::Unkeyed`] or [`Self::Sticky`].
    fn is_sound(&self) -> bool {
        let sources = self.places();
        let is_single = |source: &Self| match source {
            Self::First(_) => false,
            Self::AsWritten(source) => matches!(**source, Self::Query(_) | Self::Cookie(_) | Self::Host),
            Self::AsSent(source) => matches!(**source, Self::Query(_) | Self::Cookie(_) | Self::Path(_)),
            _ => true,
        };
        let before_last = sources.split_last().map_or(&[][..], |(_, before)| before);
        !sources.is_empty() && sources.iter().all(is_single) && !before_last.iter().any(Self::accepts_all)
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(segment) => write!(f, "the path segment `{segment}`"),
            Self::Header(name) => write!(f, "the header `{name}`"),
            Self::Query(name) => write!(f, "the query parameter `{name}`"),
            Self::Cookie(name) => write!(f, "the cookie `{name}`"),
            Self::Host => f.write_str("the host"),
            Self::Target => f.write_str("the whole target"),
            Self::Client => f.write_str("the client's address"),
            Self::Certificate(CertificateName::Uri) => f.write_str("the client certificate's URI"),
            Self::Certificate(CertificateName::Dns) => f.write_str("the client certificate's DNS name"),
            Self::Certificate(CertificateName::CommonName) => {
                f.write_str("the client certificate's common name")
            }
            Self::Json(pointer) => write!(f, "the member `{pointer}` of the JSON body"),
            Self::Conversation => f.write_str("the conversation in the JSON body"),
            Self::Unkeyed => f.write_str("none"),
            Self::Sticky(cookie) => write!(f, "the sticky cookie `{}`", cookie.name),
            Self::AsWritten(source) | Self::AsSent(source) | Self::Lower(source) => write!(f, "{source}"),
            Self::Token(claim) => write!(f, "the claim `{claim}` of the bearer token"),
            Self::Matched(source, pattern) => write!(f, "the part `{pattern}` of {source}"),
            Self::Joined(sources) => {
                f.write_str(&sources.iter().map(Self::to_string).collect::<Vec<_>>().join(" together with "))
            }
            Self::First(sources) => {
                for (index, source) in sources.iter().enumerate() {
                    write!(f, "{}{source}", if index > 0 { ", else " } else { "" })?;
                }
                Ok(())
            }
        }
    }
}

/// Which part of the key is hashed, so that related keys share a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyPart {
    /// The text before the first occurrence of the string; the whole key if the string is missing or the text is
    /// empty.
    Until(String),
    /// The text between the first occurrence of the first string and the next one of the second; the whole key if one
    /// of them is missing or the text is empty (Redis Cluster's hash tags).
    Between(String, String),
}

/// Connections to nodes. Counts are per worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamOptions {
    /// Time to make a connection. Range 1 ms – 60 s; default 1 s (linkerd's; Envoy: 5 s).
    pub connect_timeout: Duration,
    /// Time from a request's head to its response's head, including retries and holds. While the request's body is
    /// arriving, it counts from the latest progress. Range 1 ms – 1 h; default 15 s (Envoy's).
    pub total_timeout: Duration,
    /// Time from the start of one attempt to its response's head. Range 1 ms – 1 h; default 15 s.
    pub head_timeout: Duration,
    /// Longest pause of a node inside a response's body. Default: the listener's [`EdgeOptions::body_idle_timeout`].
    pub body_idle_timeout: Option<Duration>,
    /// A pooled connection that is idle for longer is closed; keep this below the nodes' own timeout. Range 1 ms – 1 h;
    /// default 20 s.
    pub idle_timeout: Duration,
    /// Maximum number of idle connections per node. Range 0 – 65,536; default 128.
    pub idle_per_node_max: usize,
    /// Maximum number of connections per node. Further requests wait for a free connection until their deadline. Range
    /// 1 – 65,536; default 1,024.
    pub connections_per_node_max: usize,
    /// Maximum number of connections to all nodes. At this limit, half of the idle ones are closed before another is
    /// opened. Connections in use are bounded by
    /// [`EdgeOptions::concurrency_max`](crate::edge::EdgeOptions::concurrency_max). Range 16 – 1,048,576; default
    /// 8,192.
    pub connections_max: usize,
    /// About how long a request may wait at an overloaded storage node; further ones get 503. 0 refuses none. Range 0 –
    /// 1 min; default 1 s.
    pub overload_wait: Duration,
    /// Maximum number of retries of a request. Sending the request again because its partition has new owners is not
    /// counted as a retry. Range 0 – 10; default 1 (Envoy's).
    pub retries: u32,
    /// Maximum number of bytes of a request's body that are buffered for a retry. Range 0 – [`REPLAY_BYTES_MAX`];
    /// default 64 KiB.
    pub replay_bytes: usize,
    /// Maximum number of bytes in the whole process for the bodies that are read whole: those with a key in them, and
    /// values above `replay_bytes` in `claimed` ownership. Further requests get 503; values wait first.
    /// Range 64 KiB – 64 GiB; default 256 MiB.
    pub body_memory_max: usize,
    /// Protocols that a client may change to over HTTP/1.1 (`Upgrade`) if its node agrees. The client's connection
    /// and the node's connection then become one tunnel. `websocket` is also offered over HTTP/2 (RFC 8441), where a
    /// stream becomes the tunnel. Default: `websocket`.
    pub upgrades: Vec<String>,
    /// Maximum number of tunnels at the same time. Further requests for a tunnel get 503. Range 0 – 1,048,576; default
    /// 8,192.
    pub tunnels_max: usize,
    /// An idle tunnel is closed after this time. Range 1 s – 24 h; default 1 h.
    pub tunnel_idle_timeout: Duration,
    /// TLS towards nodes, which also verifies their identity. Default: no TLS.
    pub tls: Option<UpstreamTls>,
    /// The protocol of backends. Storage nodes always get HTTP/1.1.
    pub protocol: UpstreamProtocol,
    /// The time limits of gRPC calls to backends of HTTP/2, in place of those above. Default: none.
    pub grpc_timeouts: StreamTimeouts,
}

/// The version of HTTP that backends speak.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UpstreamProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2: with prior knowledge in clear text, and by ALPN over TLS.
    Http2,
}

impl UpstreamProtocol {
    /// [`PoolOptions::multiplexing`].
    #[must_use]
    pub fn multiplexing(self) -> Option<NodeProtocol> {
        (self == Self::Http2).then_some(HTTP2)
    }
}

impl Default for UpstreamOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            total_timeout: Duration::from_secs(15),
            head_timeout: Duration::from_secs(15),
            body_idle_timeout: None,
            idle_timeout: Duration::from_secs(20),
            idle_per_node_max: 128,
            connections_per_node_max: 1_024,
            connections_max: 8_192,
            overload_wait: ringway_choice::admission::WAIT_MAX_DEFAULT,
            retries: 1,
            replay_bytes: 64 << 10,
            body_memory_max: 256 << 20,
            upgrades: vec!["websocket".to_owned()],
            tunnels_max: 8_192,
            tunnel_idle_timeout: Duration::from_secs(3_600),
            tls: None,
            protocol: UpstreamProtocol::default(),
            grpc_timeouts: StreamTimeouts::default(),
        }
    }
}

/// Optional headers towards nodes and clients.
#[derive(Debug, Clone)]
pub struct HeaderOptions {
    /// Add `Via` to requests and responses, and refuse requests that have passed through this router before (RFC 9110
    /// §7.6.3). Without it only timeouts end a loop. Some servers (nginx, IIS) do not compress responses to requests
    /// with `Via`. Default on.
    pub via: bool,
    /// The nodes are ordinary HTTP servers that know nothing of ringway. They get no `Ringway-*` header, and the client
    /// gets all of their responses, including a 421. For `derived` ownership only. Default off.
    pub plain_backends: bool,
    /// Add `Forwarded` (RFC 7239). Default off.
    pub forwarded: bool,
    /// Add `X-Forwarded-For`, `-Proto` and `-Host`. Default off.
    pub x_forwarded: bool,
    /// The one header in which [trusted](RoutingOptions::trusted) proxies name the client. Default: `X-Forwarded-For`,
    /// or else `Forwarded`.
    pub client_field: Option<HeaderName>,
    /// Add `Server-Timing` to responses, with the time spent in the router and upstream. Default off.
    pub server_timing: bool,
    /// This router's name in `Via` and `Proxy-Status`; must differ from the names of all proxies in front of this
    /// router or behind it. Default: `ringway-` and 8 random hex digits.
    pub pseudonym: Option<String>,
}

impl Default for HeaderOptions {
    fn default() -> Self {
        Self {
            via: true,
            plain_backends: false,
            forwarded: false,
            x_forwarded: false,
            client_field: None,
            server_timing: false,
            pseudonym: None,
        }
    }
}

/// Why routing options cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RouteError {
    /// The key is a segment that the template does not name.
    #[error(
        "route `{route}`: the key is the path segment `{segment}`, which the path template does not name"
    )]
    UnknownSegment {
        /// The route.
        route: String,
        /// The segment that the key names.
        segment: String,
    },
    /// The key's sources cannot be combined like this.
    #[error(
        "route `{0}`: the sources of the key do not fit together. A list needs one or more sources and holds no \
         other list, `Unkeyed` or `Sticky` comes last, `AsWritten` holds a query parameter, a \
         cookie or the host, and `AsSent` a query parameter, a cookie or a path segment"
    )]
    Places(String),
    /// The sticky cookie has a name or a domain that browsers do not accept.
    #[error("route `{0}`: browsers do not accept the name or the domain of the sticky cookie")]
    StickyCookie(String),
    /// More routes than [`ROUTES_MAX`].
    #[error("{0} routes; at most {ROUTES_MAX} are allowed")]
    TooMany(usize),
    /// A route names a pool that does not exist.
    #[error("route `{route}`: there is no pool `{pool}`")]
    UnknownPool {
        /// The route.
        route: String,
        /// The pool that it names.
        pool: String,
    },
    /// A route or a table names a table that does not exist.
    #[error("{place}: there is no table `{table}`")]
    UnknownTable {
        /// The route or the table.
        place: String,
        /// The table that it names.
        table: String,
    },
    /// Tables name each other for unlisted keys.
    #[error("table `{0}`: the tables for unlisted keys lead in a circle")]
    TableCircle(String),
    /// A route names a pool, and its key decides about the pool, too.
    #[error("route `{0}`: either the route or the key decides about the pool")]
    TwoPools(String),
    /// A route sends keys to other backends than their owners, and its pool forbids that.
    #[error("route `{route}`: `{setting}` needs failover, which the route's pool turns off")]
    NeedsFailover {
        /// The route.
        route: String,
        /// The route's setting.
        setting: &'static str,
    },
    /// A delimiter of `part` is empty.
    #[error("route `{0}`: `part` has an empty delimiter")]
    EmptyPart(String),
    /// A protocol that no tunnel may carry.
    #[error(
        "`{0}` cannot be an upgrade: use `NAME` or `NAME/VERSION`, but not HTTP or TLS, which would bypass the routes"
    )]
    Upgrade(String),
    /// The pseudonym is empty, or has a character that is not allowed.
    #[error("`{0}` cannot be a pseudonym: use letters, digits, `-`, `.` and `_`")]
    Pseudonym(String),
}

impl RouteOptions {
    /// The route of the key-value store, `/kv/{key...}`: the key is the rest of the path. Its name in metrics and logs
    /// is `/kv/{key}`.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "the template is a constant")]
    pub fn store() -> Self {
        let route = Self::path("/kv/{key...}", "key").expect("a valid template");
        Self { name: "/kv/{key}".to_owned(), ..route }
    }

    /// A route for a path template whose key is one of its segments.
    ///
    /// # Errors
    /// The template is malformed, or does not name the segment.
    pub fn path(template: &str, segment: &str) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let route = Self {
            name: template.to_owned(),
            matching: RouteMatch { path: Some(template.parse()?), ..RouteMatch::default() },
            key: KeySource::Path(segment.to_owned()),
            part: None,
            reads: ReadConsistency::default(),
            policy: RoutePolicy::default(),
        };
        route.check()?;
        Ok(route)
    }

    /// The detail of an error about this route's key. `None` if `reason` is not about the key.
    #[must_use]
    pub fn key_problem(&self, reason: Reason) -> Option<String> {
        let (Self { name, key, .. }, bytes_max) = (self, KEY_BYTES_MAX);
        let is_derived = key
            .places()
            .iter()
            .any(|place| matches!(place, KeySource::Token(_) | KeySource::Matched(..) | KeySource::Lower(_)));
        let problem = match reason {
            Reason::KeyMissing if key.has_body() => {
                "it is missing or empty, it is no string or integer, or the body is no uncompressed JSON"
                    .to_owned()
            }
            Reason::KeyAmbiguous => "a member on the way to it appears twice".to_owned(),
            Reason::KeyMissing => "it is missing or empty".to_owned(),
            Reason::KeyTooLong if is_derived => {
                format!("it is longer than {bytes_max} bytes, or the value that it is in is too long")
            }
            Reason::KeyMalformed if is_derived => {
                "the value that it is in is not correctly encoded".to_owned()
            }
            Reason::KeyTooLong => format!("it is longer than {bytes_max} bytes"),
            Reason::KeyMalformed => "a `%` in it is not followed by two hex digits".to_owned(),
            Reason::UnlistedKey => "no pool is known for it".to_owned(),
            _ => return None,
        };
        Some(format!("the key of the route `{name}` is {key}: {problem}"))
    }

    /// Checks that the route's settings fit together.
    ///
    /// # Errors
    /// [`RouteError`] names the route and the problem.
    pub fn check(&self) -> Result<(), RouteError> {
        if !self.key.is_sound() {
            return Err(RouteError::Places(self.name.clone()));
        }
        if self.key.sticky_cookie().is_some_and(|cookie| !cookie.is_sound()) {
            return Err(RouteError::StickyCookie(self.name.clone()));
        }
        let has_segment =
            |segment: &String| self.matching.path.as_ref().is_some_and(|path| path.names(segment));
        if let Some(segment) = self.key.segments().find(|segment| !has_segment(segment)) {
            return Err(RouteError::UnknownSegment { route: self.name.clone(), segment: segment.clone() });
        }
        let has_empty_part = match &self.part {
            Some(KeyPart::Until(end)) => end.is_empty(),
            Some(KeyPart::Between(start, end)) => start.is_empty() || end.is_empty(),
            None => false,
        };
        if has_empty_part { Err(RouteError::EmptyPart(self.name.clone())) } else { Ok(()) }
    }
}

impl RoutingOptions {
    /// The policy of each route.
    pub fn policies(&self) -> impl Iterator<Item = &RoutePolicy> + Clone {
        self.routes.iter().map(|route| &route.policy)
    }

    /// The sender of a request that this peer has passed on.
    #[must_use]
    pub fn client(&self, headers: &HeaderMap, peer: IpAddr) -> Client {
        Client::of_request(headers, peer, &self.trusted, self.headers.client_field.as_ref())
    }

    /// Checks that the options can be served.
    ///
    /// # Errors
    /// The first [`RouteError`] found.
    pub fn check(&self) -> Result<(), RouteError> {
        if self.routes.len() > ROUTES_MAX {
            return Err(RouteError::TooMany(self.routes.len()));
        }
        if let Some(name) = &self.headers.pseudonym {
            let is_token_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
            if name.is_empty() || !name.bytes().all(is_token_byte) {
                return Err(RouteError::Pseudonym(name.clone()));
            }
        }
        let is_missing = |pool: &&String| !self.pools.contains_key(*pool);
        let missing = |RouteOptions { name: route, policy, .. }: &RouteOptions| {
            let pool = policy.pool.iter().chain(&policy.backup_pool).find(is_missing)?.clone();
            Some(RouteError::UnknownPool { route: route.clone(), pool })
        };
        if let Some(error) = self.routes.iter().find_map(missing) {
            return Err(error);
        }
        let has_two_pools = |policy: &RoutePolicy| policy.pool.is_some() && policy.pool_by_key.is_some();
        if let Some(route) = self.routes.iter().find(|route| has_two_pools(&route.policy)) {
            return Err(RouteError::TwoPools(route.name.clone()));
        }
        self.check_tables()?;
        self.check_failover()?;
        if let Some(protocol) = self.upstream.upgrades.iter().find(|protocol| !may_be_upgrade(protocol)) {
            return Err(RouteError::Upgrade(protocol.clone()));
        }
        self.routes.iter().try_for_each(RouteOptions::check)
    }
}

/// Whether a client may change to a protocol of this name: `name` or `name/version`, and neither HTTP nor TLS.
#[must_use]
pub fn may_be_upgrade(protocol: &str) -> bool {
    let is_token = |word: &str| {
        !word.is_empty() && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
    };
    let name = protocol.split('/').next().unwrap_or_default().to_ascii_lowercase();
    let is_http = matches!(name.as_str(), "h2c" | "h2" | "h3" | "http" | "https" | "tls");
    protocol.split('/').count() <= 2 && protocol.split('/').all(is_token) && !is_http
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routing_key_from_an_unknown_path_segment_is_refused() {
        assert!(RouteOptions::path("/kv/{key}", "key").is_ok());
        assert!(RouteOptions::path("/kv/{key}", "name").is_err());
        let mut route = RouteOptions::path("/kv/{key}", "key").unwrap();
        route.part = Some(KeyPart::Between("{".into(), String::new()));
        assert_eq!(route.check(), Err(RouteError::EmptyPart("/kv/{key}".into())));
        route.matching.path = None;
        assert!(matches!(route.check(), Err(RouteError::UnknownSegment { .. })));
    }

    #[test]
    fn invalid_combination_of_routing_key_sources_is_refused() {
        use KeySource::{AsSent, AsWritten, First, Host, Path, Target, Unkeyed};
        let check = |key| RouteOptions { key, ..RouteOptions::path("/kv/{key}", "key").unwrap() }.check();
        let path = |name: &str| Path(name.to_owned());
        for sound in [
            Unkeyed,
            First(vec![path("key"), AsWritten(Host.into()), Unkeyed]),
            First(vec![Target]),
            AsSent(path("key").into()),
        ] {
            assert_eq!(check(sound.clone()), Ok(()), "{sound}");
        }
        for unsound in [
            First(vec![]),
            First(vec![Unkeyed, Host]),
            First(vec![First(vec![Host])]),
            AsWritten(Target.into()),
            AsWritten(First(vec![Host]).into()),
            AsSent(Host.into()),
        ] {
            assert_eq!(check(unsound.clone()), Err(RouteError::Places("/kv/{key}".into())), "{unsound:?}");
        }
        for unknown in [First(vec![Host, path("id")]), AsSent(path("id").into())] {
            assert!(matches!(check(unknown), Err(RouteError::UnknownSegment { .. })));
        }
    }

    #[test]
    fn allowed_upgrade_protocols_must_be_valid_and_not_http2() {
        for (protocol, fits) in [
            ("websocket", true),
            ("IRC/6.9", true),
            ("h2c", false),
            ("HTTP/2.0", false),
            ("a b", false),
            ("", false),
            ("a/b/c", false),
        ] {
            assert_eq!(may_be_upgrade(protocol), fits, "{protocol:?}");
        }
        let mut options = RoutingOptions::default();
        assert_eq!(options.check(), Ok(()));
        options.upstream.upgrades.push("h2c".to_owned());
        assert_eq!(options.check(), Err(RouteError::Upgrade("h2c".to_owned())));
    }

    #[test]
    fn configured_name_for_the_via_header_must_be_an_http_token() {
        let named = |name: &str| RoutingOptions {
            headers: HeaderOptions { pseudonym: Some(name.into()), ..HeaderOptions::default() },
            ..RoutingOptions::default()
        };
        assert_eq!(named("edge-1.eu").check(), Ok(()));
        for bad in ["", "a b", "a,b", "a(b)"] {
            assert_eq!(named(bad).check(), Err(RouteError::Pseudonym(bad.into())));
        }
    }
}
