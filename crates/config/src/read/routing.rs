//! `upstream:`, `retry_budget:`, `hold:`, `outlier:`, `headers:` and `trusted:`: how requests are routed.

use std::time::Duration;

use ringway_proxy::RoutingOptions;
use ringway_proxy::options::{REPLAY_BYTES_MAX, may_be_upgrade};

use super::network::RANGE_PATTERN;
use super::{access_log, front_door, upstream_tls};
use crate::problem::echo;
use crate::section::{Field, Section};

/// Largest number of trusted address ranges.
const TRUSTED_MAX: usize = 256;
/// Largest number of protocols in `upgrades`.
const UPGRADES_MAX: usize = 16;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Reads all these sections. `routes` is read later.
pub(super) fn read(root: &Section<'_>) -> RoutingOptions {
    let mut options = RoutingOptions::default();
    upstream(root, &mut options);
    retry_budget(root, &mut options);
    hold(root, &mut options);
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

fn upstream(root: &Section<'_>, options: &mut RoutingOptions) {
    let keys = [
        "connect_timeout",
        "total_timeout",
        "head_timeout",
        "idle_timeout",
        "idle_per_node_max",
        "connections_per_node_max",
        "connections_max",
        "retries",
        "replay_bytes",
        "upgrades",
        "tunnels_max",
        "tunnel_idle_timeout",
        "tls",
    ];
    // `tls` is only for proxies: storage nodes forward requests to each other without TLS.
    let keys = if root.has("", "node") { &keys[..keys.len() - 1] } else { &keys[..] };
    let Some(section) = root.section("upstream", keys) else { return };
    attempts(&section, options);
    let upstream = &mut options.upstream;
    let because = "a node that takes longer to accept a connection counts as failed";
    section.time("connect_timeout", &mut upstream.connect_timeout, MS..=SECOND * 60, because);
    let because =
        "keep it below the nodes' own idle timeout, so that a connection is not closed as it is used";
    section.time("idle_timeout", &mut upstream.idle_timeout, MS..=HOUR, because);
    let because = "each idle connection saves a later handshake and costs memory on both sides";
    section.count("idle_per_node_max", &mut upstream.idle_per_node_max, 0..=65_536, because);
    let because = "requests beyond it wait for a connection until their time is over";
    section.count("connections_per_node_max", &mut upstream.connections_per_node_max, 1..=65_536, because);
    let because = "if this many are open, idle ones are closed before another is opened; each uses one of the process's open files";
    section.count("connections_max", &mut upstream.connections_max, 16..=1_048_576, because);
    let because = "a request whose body is longer cannot be repeated";
    section.size("replay_bytes", &mut upstream.replay_bytes, 0..=REPLAY_BYTES_MAX as u64, because);
    if let Some(field) = section.field("upgrades") {
        upstream.upgrades = field.items(UPGRADES_MAX).iter().filter_map(upgrade).collect();
    }
    let because = "a tunnel keeps a connection of its client and one of its node for as long as it lasts";
    section.count("tunnels_max", &mut upstream.tunnels_max, 0..=1_048_576, because);
    let because = "a peer that has vanished without closing the connection would keep its tunnel for ever";
    section.time("tunnel_idle_timeout", &mut upstream.tunnel_idle_timeout, SECOND..=HOUR * 24, because);
}

/// Reads the settings of `upstream` that a pool can have for itself.
fn attempts(section: &Section<'_>, options: &mut RoutingOptions) {
    let upstream = &mut options.upstream;
    let because = "a request is answered 504 when its time is over, attempts and holds included";
    section.time("total_timeout", &mut upstream.total_timeout, MS..=HOUR, because);
    let because = "a single attempt must leave time for retries";
    section.time("head_timeout", &mut upstream.head_timeout, MS..=HOUR, because);
    let because = "each retry is more load for nodes that may be failing under load";
    section.count("retries", &mut upstream.retries, 0..=10, because);
    upstream.tls = upstream_tls::read(section);
}

/// Reads `upstream:` of a pool. TLS is not taken over from the top of the file, because each service has its own.
pub(super) fn pool_upstream(pool: &Section<'_>, options: &mut RoutingOptions) {
    options.upstream.tls = None;
    if let Some(section) = pool.section("upstream", &["total_timeout", "head_timeout", "retries", "tls"]) {
        attempts(&section, options);
    }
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

pub(super) fn retry_budget(root: &Section<'_>, options: &mut RoutingOptions) {
    let Some(section) = root.section("retry_budget", &["percent", "per_second", "window"]) else { return };
    let because = "retries beyond the budget are denied, so that a failing node is not buried under them";
    section.count("percent", &mut options.budget.percent, 0..=1_000, because);
    let because = "a router with little traffic may retry this often all the same";
    section.count("per_second", &mut options.budget.per_second, 0..=10_000, because);
    let because = "`percent` refers to the requests within this time";
    section.time("window", &mut options.budget.window, SECOND..=SECOND * 60, because);
}

fn hold(root: &Section<'_>, options: &mut RoutingOptions) {
    let Some(section) = root.section("hold", &["time", "requests", "bytes"]) else { return };
    let because = "a request whose partition has no serving owner waits this long at most, then it gets 503";
    section.time("time", &mut options.hold.time, Duration::ZERO..=SECOND * 600, because);
    let because = "requests beyond it are answered 503 at once";
    section.count("requests", &mut options.hold.limits.requests, 0..=1_000_000, because);
    let because = "bodies of waiting requests are kept in memory for the repeat";
    section.size("bytes", &mut options.hold.limits.bytes, 0..=16 << 30, because);
}

pub(super) fn outlier(root: &Section<'_>, options: &mut RoutingOptions) {
    let keys = ["failures", "ejection_min", "ejection_max", "dead_percent_max"];
    let Some(section) = root.section("outlier", &keys) else { return };
    let outlier = &mut options.outlier;
    let because = "this many failures in a row keep a node out of `any` reads for a while";
    section.count("failures", &mut outlier.failures, 1..=1_000, because);
    let because = "the length of the first ejection; each further one is twice as long";
    section.time("ejection_min", &mut outlier.ejection_min, MS * 10..=HOUR, because);
    let because = "the length of the longest ejection";
    section.time("ejection_max", &mut outlier.ejection_max, MS * 10..=HOUR * 24, because);
    let because = "when more nodes than that look dead at once, it is probably this process that is cut off, and every owner is tried";
    section.count("dead_percent_max", &mut outlier.dead_percent_max, 0..=100, because);
    if outlier.ejection_max < outlier.ejection_min {
        section
            .refuse("ejection_max", "is shorter than `ejection_min`")
            .accepted("at least `ejection_min`")
            .because("ejections grow from `ejection_min` to `ejection_max`")
            .remedy("make `ejection_max` longer or `ejection_min` shorter");
    }
}

fn headers(root: &Section<'_>, options: &mut RoutingOptions) {
    let keys = ["via", "forwarded", "x_forwarded", "client_address", "server_timing", "pseudonym"];
    let Some(section) = root.section("headers", &keys) else { return };
    let because = "loops are found by it, and some servers compress nothing for a request that has it";
    section.flag("via", &mut options.headers.via, because);
    let because = "it tells nodes where a request came from";
    section.flag("forwarded", &mut options.headers.forwarded, because);
    section.flag("x_forwarded", &mut options.headers.x_forwarded, because);
    let because = "the proxies in `trusted` name the client in this header, and may pass on what clients write into others";
    options.headers.client_field =
        section.parsed("client_address", "the name of a header, like `X-Forwarded-For`", because);
    if options.headers.client_field.is_some() && !root.has("", "trusted") {
        section
            .warn("client_address", "has no effect without `trusted`")
            .accepted("`trusted` with the addresses of the proxies in front")
            .because("a client cannot name its own address")
            .remedy("add `trusted`");
    }
    let because = "it tells clients where the time went";
    section.flag("server_timing", &mut options.headers.server_timing, because);
    section.has_pattern("pseudonym", "^[A-Za-z0-9._-]+$");
    let Some((name, _)) = section.text("pseudonym") else { return };
    options.headers.pseudonym = Some(name.to_owned());
    let is_token_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    if name.is_empty() || !name.bytes().all(is_token_byte) {
        section
            .refuse("pseudonym", format!("`{}` cannot be used in a `Via` header", echo(name)))
            .accepted("letters, digits, `-`, `.` and `_`")
            .because("loops are found by it")
            .remedy("write a short name that no other proxy on the way has");
    }
}
