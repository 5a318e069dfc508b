//! `upstream:`, `retry_budget:`, `hold:`, `outlier:`, `headers:` and `trusted:`: how requests are routed.

use std::time::Duration;

use ringway_proxy::options::{REPLAY_BYTES_MAX, UpstreamProtocol, may_be_upgrade};
use ringway_proxy::{
    BudgetOptions, HeaderOptions, HoldOptions, OutlierOptions, RoutingOptions, UpstreamOptions,
};

use super::network::RANGE_PATTERN;
use super::timeouts;
use super::{access_log, front_door, upstream_tls};
use crate::problem::echo;
use crate::row::{Role, Row};
use crate::section::{Field, Section};
use crate::units::{DAY, HOUR, MINUTE, MS, SECOND};

/// Largest number of trusted address ranges.
const TRUSTED_MAX: usize = 256;
/// Largest number of protocols in `upgrades`.
const UPGRADES_MAX: usize = 16;

/// Reads all these sections. `routes` is read later.
pub(super) fn read(root: &Section<'_>) -> RoutingOptions {
    let mut options = RoutingOptions::default();
    upstream_rows().read(root, &mut options.upstream);
    timeouts::note_written(root, &mut options.upstream);
    retry_budget_rows().read(root, &mut options.budget);
    hold_rows().read(root, &mut options.hold);
    outlier(root, &mut options);
    headers(root, &mut options);
    options.access_log = access_log::read(root);
    for item in root.field("trusted").map(|field| field.items(TRUSTED_MAX)).unwrap_or_default() {
        let accepted = "an address range like `10.0.0.0/8`";
        let because =
            "the client address that these peers report is trusted, and they may use `Ringway-Explain`";
        item.has_pattern(RANGE_PATTERN);
        if let Some(range) = item.parsed(accepted, because) {
            options.trusted.push(front_door::canonical_range(range));
        }
    }
    options
}

/// Reads the sections that a pool can have for itself. TLS is not taken over from the top of the file, because each
/// service has its own.
pub(super) fn read_of_pool(pool: &Section<'_>, options: &mut RoutingOptions) {
    retry_budget_rows().read(pool, &mut options.budget);
    outlier(pool, options);
    options.upstream.tls = None;
    let upstream =
        upstream_rows().restricted_to(&["total_timeout", "head_timeout", "retries", "protocol", "tls"]);
    upstream.read(pool, &mut options.upstream);
    timeouts::note_written(pool, &mut options.upstream);
}

fn protocol(upstream: &Section<'_>, options: &mut UpstreamOptions) {
    let choices = [("http1", UpstreamProtocol::Http1), ("http2", UpstreamProtocol::Http2)];
    let because = "the proxy speaks this version of HTTP to the backends; gRPC needs `http2`";
    options.protocol = upstream.choice("protocol", &choices, because).unwrap_or(options.protocol);
}

pub(super) fn trusted_row() -> Row<()> {
    Row::read_by_caller("trusted")
        .doc("Address ranges of load balancers, proxies and operators, at most 256. If such a peer names the client \
              in `X-Forwarded-*` or `Forwarded`, ringway uses the address of that client in the headers for backends, \
              in the access log and for `key: { client: true }`. These peers may also ask for `Ringway-Explain`. \
              Default none.")
        .node_doc("Address ranges of load balancers, proxies and operators, at most 256. If such a peer names the \
                   client in `X-Forwarded-*` or `Forwarded`, ringway uses the address of that client in the headers \
                   for backends and in the access log. These peers may also ask for `Ringway-Explain`. Default none.")
        .example(r#"["127.0.0.0/8", "::1/128"]"#)
}

pub(super) fn upstream_rows() -> Row<UpstreamOptions> {
    type R = Row<UpstreamOptions>;
    let rows = [
        R::time("connect_timeout", |o| &mut o.connect_timeout, MS..=MINUTE)
            .doc("Longest time to make a connection.")
            .because("a backend that takes longer to accept a connection counts as failed"),
        R::time("total_timeout", |o| &mut o.total_timeout, MS..=HOUR)
            .doc("Longest time for a whole request, attempts and holds included; 504 after it. Unless it is set, it \
                  grows with `head_timeout`, `queue.time` and `hold.time`.")
            .because("a request gets 504 when its time is over, attempts and holds included").commented_out(),
        R::time("head_timeout", |o| &mut o.head_timeout, MS..=HOUR)
            .doc("Longest wait for the head of one attempt's response. Unless it is set, it grows with \
                  `total_timeout`.")
            .because("a single attempt must leave time for retries").commented_out(),
        R::time("idle_timeout", |o| &mut o.idle_timeout, MS..=HOUR)
            .doc("An unused connection is closed after this time; keep it below the backends' edge.idle_timeout.")
            .because("keep it below the backends' own idle timeout, so that a connection is not closed as it is used"),
        R::count("idle_per_node_max", |o| &mut o.idle_per_node_max, 0..=65_536)
            .doc("Idle connections kept per backend.")
            .because("each idle connection saves a later handshake and costs memory on both sides"),
        R::count("connections_per_node_max", |o| &mut o.connections_per_node_max, 1..=65_536)
            .doc("Connections per backend; further requests wait for one.")
            .because("requests beyond it wait for a connection until their time is over"),
        R::count("connections_max", |o| &mut o.connections_max, 16..=1_048_576)
            .doc("Connections of each worker to all backends. At this number, half of the idle ones are closed before \
                  another is made.")
            .because("if this many are open, idle ones are closed before another is opened; each uses one of the \
                      process's open files"),
        R::time("overload_wait", |o| &mut o.overload_wait, Duration::ZERO..=MINUTE)
            .doc("About how long a request may wait at an overloaded storage node; further ones get 503. Keep it at \
                  half of the clients' timeout or below. 0s refuses none.")
            .because("a response that comes after the client's timeout is wasted work"),
        R::count("retries", |o| &mut o.retries, 0..=10)
            .doc("Retries of a request. Repeats because the partition has new owners do not count.")
            .because("each retry is more load for backends that may be failing under load"),
        R::size("replay_bytes", |o| &mut o.replay_bytes, 0..=REPLAY_BYTES_MAX as u64)
            .doc("Bytes of a request's body that are kept for a retry. Values in `claimed` ownership are kept whole.")
            .because("a request whose body is longer cannot be repeated"),
        R::size("body_memory_max", |o| &mut o.body_memory_max, 64 << 10..=64 << 30)
            .doc("Memory of all bodies that this process reads whole: large values in `claimed` ownership, and bodies \
                  with keys. A body counts until its response. The process can take twice as much.")
            .because("further requests with such bodies get 503"),
        R::value("upgrades", |field, o| o.upgrades = upgrades(field))
            .doc("Protocols to which clients may change over HTTP/1.1 (`Upgrade`), at most 16. Versions of HTTP are \
                  not allowed. Over HTTP/2 only `websocket` has an effect. Default websocket.")
            .example("[websocket]"),
        R::count("tunnels_max", |o| &mut o.tunnels_max, 0..=1_048_576)
            .doc("Tunnels (connections that changed to another protocol) of each worker at the same time. Further \
                  requests for a tunnel get 503.")
            .because("a tunnel keeps a connection of its client and one of its backend for as long as it lasts"),
        R::time("tunnel_idle_timeout", |o| &mut o.tunnel_idle_timeout, SECOND..=DAY)
            .doc("A tunnel without traffic is closed after this time.")
            .because("a peer that has vanished without closing the connection would keep its tunnel for ever"),
        R::custom("protocol", protocol)
            .doc("The version of HTTP that backends speak: `http1` or `http2`. gRPC needs `http2`. Its calls have only \
                  the timeouts that the file sets. Default http1.")
            .example("http1")
            .only(Role::Proxy),
        R::custom("tls", |section, o| o.tls = upstream_tls::read(section))
            .doc("TLS to backends or storage nodes. Certificates are always verified. `ca`: a PEM file with the \
                  authorities to trust; without it those of the system. `certificate` and `key`: PEM files for \
                  backends that ask for a client certificate. `name`: the name that a backend's certificate must have, \
                  and that is sent as SNI; `{id}` stands for the backend's name. Default: the host in the list, \
                  otherwise its IP address. A name with `spiffe://` must be the certificate's only URI. Changed \
                  files are in use within 20 s. Default none: \
                  connections in the clear, as with `false`; `tls: {}` has all defaults. If it is set here, each \
                  pool must have its own.")
            .example(r#"{ ca: ./ca.pem, certificate: ./client.pem, key: ./client.key, name: "{id}.nodes.example" }"#)
            .commented_out(),
    ];
    R::section("upstream", rows)
        .doc("Connections to backends. Counts are per worker.")
        .node_doc("Connections to other nodes, for keys that they own. Counts are per worker.")
}

fn upgrades(field: &Field<'_>) -> Vec<String> {
    field.items(UPGRADES_MAX).iter().filter_map(upgrade).collect()
}

/// Reads a protocol in `upgrades`.
fn upgrade(item: &Field<'_>) -> Option<String> {
    let protocol = item.text()?;
    if !may_be_upgrade(protocol) {
        item.refuse(format!("`{}` cannot be carried in a tunnel", echo(protocol)))
            .accepted(
                "a protocol's name as in the `Upgrade` header, like `websocket`, but none of HTTP's own",
            )
            .because("requests inside a tunnel would go past the routes")
            .remedy("take it out");
        return None;
    }
    Some(protocol.to_owned())
}

pub(super) fn retry_budget_rows() -> Row<BudgetOptions> {
    type R = Row<BudgetOptions>;
    let rows = [
        R::count("percent", |o| &mut o.percent, 0..=1_000)
            .doc("Retries per hundred requests of the window.")
            .because(
                "retries beyond the budget are denied, so that a failing backend is not buried under them",
            ),
        R::count("per_second", |o| &mut o.per_second, 0..=10_000)
            .doc("Retries per second that are always allowed, for all workers together.")
            .because("a router with little traffic may retry this often all the same"),
        R::time("window", |o| &mut o.window, SECOND..=MINUTE)
            .doc("Length of the window.")
            .because("`percent` refers to the requests within this time"),
    ];
    R::section("retry_budget", rows)
        .doc("The share of the traffic that may be retries. Further ones are denied and counted.")
}

pub(super) fn hold_rows() -> Row<HoldOptions> {
    type R = Row<HoldOptions>;
    let rows = [
        R::time("time", |o| &mut o.time, Duration::ZERO..=MINUTE * 10)
            .doc("Longest wait; 0s turns holding off.")
            .because(
                "a request whose partition has no serving owner waits this long at most, then it gets 503",
            ),
        R::count("requests", |o| &mut o.limits.requests, 0..=1_000_000)
            .doc("Requests that wait at the same time.")
            .because("requests beyond it get 503 at once"),
        R::size("bytes", |o| &mut o.limits.bytes, 0..=16 << 30)
            .doc("Bytes of the bodies of all waiting requests.")
            .because("bodies of waiting requests are kept in memory for the repeat"),
    ];
    R::section("hold", rows)
        .doc("Requests wait here while no backend can serve their partition. After `time` they get 503. Bounds are per \
              process.")
}

pub(super) fn outlier_rows() -> Row<OutlierOptions> {
    type R = Row<OutlierOptions>;
    let rows = [
        R::count("failures", |o| &mut o.failures, 1..=1_000)
            .doc("Failures in a row after which a backend is left out. Error responses in a row for one key count once.")
            .because("this many failures in a row keep a backend out of `any` reads for a while"),
        R::time("ejection_min", |o| &mut o.ejection_min, MS * 10..=HOUR)
            .doc("How long a backend is left out the first time. Each further time is twice as long.")
            .because("the length of the first ejection; each further one is twice as long"),
        R::time("ejection_max", |o| &mut o.ejection_max, MS * 10..=DAY)
            .doc("Longest time for which a backend is left out. At least `ejection_min`.")
            .because("the length of the longest ejection"),
        R::count("dead_percent_max", |o| &mut o.dead_percent_max, 0..=100)
            .doc("Backends that look dead get no requests. But if more than this percentage of the backends look dead, \
                  this process is probably cut off itself. It then ignores health and tries every owner. It never \
                  does so because of a single dead backend, and always does so if all backends look dead. `ringway status` \
                  says when health is ignored. With `backends`, the default is 100.")
            .because("when more backends than that look dead at once, it is probably this process that is cut off, and \
                      every owner is tried"),
    ];
    R::section("outlier", rows)
        .doc("A backend that keeps failing is left out of `any` reads for a while; never the last owner, never for \
              writes. A backend that only fails is left out of all requests while another one responds \
              (docs/guide/health-checks.md).")
        .only(Role::Proxy)
}

fn outlier(parent: &Section<'_>, options: &mut RoutingOptions) {
    let outlier = &mut options.outlier;
    let Some(section) = outlier_rows().read(parent, outlier) else { return };
    if outlier.ejection_max < outlier.ejection_min {
        section
            .refuse("ejection_max", "is shorter than `ejection_min`")
            .accepted("at least `ejection_min`")
            .because("ejections grow from `ejection_min` to `ejection_max`")
            .remedy("make `ejection_max` longer or `ejection_min` shorter");
    }
}

pub(super) fn headers_rows() -> Row<HeaderOptions> {
    type R = Row<HeaderOptions>;
    let rows = [
        R::flag("via", |o| &mut o.via)
            .doc("Adds `Via`, by which routing loops are detected. nginx and IIS do not compress responses to requests \
                  with `Via`.")
            .because("loops are found by it, and some backends compress nothing for a request that has it"),
        R::flag("forwarded", |o| &mut o.forwarded)
            .doc("`Forwarded` (RFC 7239): tells backends the client's address. Fields from `trusted` peers are kept, \
                  those from others replaced.")
            .because("it tells backends where a request came from"),
        R::flag("x_forwarded", |o| &mut o.x_forwarded)
            .doc("The same in `X-Forwarded-For`, `-Proto` and `-Host`.")
            .because("it tells backends where a request came from"),
        R::read_by_caller("client_address")
            .doc("The one header in which `trusted` peers name the client. Default: `X-Forwarded-For`, or else \
                  `Forwarded`.")
            .example("X-Forwarded-For")
            .commented_out(),
        R::flag("server_timing", |o| &mut o.server_timing)
            .doc("`Server-Timing` in responses.")
            .because("it tells clients where the time went"),
        R::custom("pseudonym", pseudonym)
            .doc("Name of this process in `Via` and `Proxy-Status`: letters, digits, `-`, `.`, `_`. No other proxy \
                  on the path of a request may have the same name. Default: `ringway-` and 8 random hex digits.")
            .example("edge-1")
            .commented_out(),
    ];
    R::section("headers", rows).doc("Headers added by choice.")
}

fn headers(root: &Section<'_>, options: &mut RoutingOptions) {
    let Some(section) = headers_rows().read(root, &mut options.headers) else { return };
    let because = "the proxies in `trusted` name the client in this header, and may pass on what clients write into others";
    options.headers.client_field =
        section.parsed("client_address", "the name of a header, like `X-Forwarded-For`", because);
    if options.headers.client_field.is_some() && !root.has("", "trusted") {
        section
            .refuse("client_address", "has no effect without `trusted`")
            .accepted("`trusted` with the addresses of the proxies in front")
            .because("address lists and rate limits would judge the proxy in front, and not its clients")
            .remedy("add `trusted`");
    }
}

fn pseudonym(section: &Section<'_>, headers: &mut HeaderOptions) {
    section.has_pattern("pseudonym", "^[A-Za-z0-9._-]+$");
    let Some((name, _)) = section.text("pseudonym") else { return };
    headers.pseudonym = Some(name.to_owned());
    let is_token_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    if name.is_empty() || !name.bytes().all(is_token_byte) {
        section
            .refuse("pseudonym", format!("`{}` cannot be used in a `Via` header", echo(name)))
            .accepted("letters, digits, `-`, `.` and `_`")
            .because("loops are found by it")
            .remedy("write a short name that no other proxy on the way has");
    }
}
