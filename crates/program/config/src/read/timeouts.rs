//! How the timeouts of a request fit together. A default never undercuts a value of the file. Of two values in the file,
//! the shorter one ends the request, and a warning says so.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_proxy::{RouteOptions, RoutingOptions, UpstreamOptions};

use crate::section::{Field, Section};
use crate::settings::PoolSettings;
use crate::units::show_duration;

/// Notes which timeouts `upstream` sets in `parent`, which is the whole file or a pool. Only those limit gRPC calls,
/// because the defaults would cut quiet streams.
pub(super) fn note_written(parent: &Section<'_>, upstream: &mut UpstreamOptions) {
    let has_total = parent.has("upstream", "total_timeout");
    let has_head = parent.has("upstream", "head_timeout");
    let written = &mut upstream.grpc_timeouts;
    if has_total {
        written.total = Some(upstream.total_timeout);
    }
    if has_head {
        written.head = Some(upstream.head_timeout);
    }
    if let (Some(total), Some(head)) = (written.total, written.head)
        && head > total
        && (has_head || has_total)
    {
        let key = if has_head { "head_timeout" } else { "total_timeout" };
        parent
            .warn_in("upstream", key, conflict("head_timeout", head, "total_timeout", total))
            .accepted("a `head_timeout` of at most `total_timeout`")
            .because(TOTAL_INCLUDES_ALL)
            .remedy("raise `total_timeout`, or take it out");
    }
}

const TOTAL_INCLUDES_ALL: &str = "the total timeout includes all attempts and waits of a request";

fn conflict(longer: &str, longer_time: Duration, total: &str, total_time: Duration) -> String {
    let longer_time = if longer_time.is_zero() { "no limit".to_owned() } else { show_duration(longer_time) };
    let total_time = show_duration(total_time);
    format!(
        "`{total}` ({total_time}) wins over `{longer}` ({longer_time}): a request gets 504 after {total_time}"
    )
}

/// Raises the default timeouts, so that they leave room for the times that the file sets.
pub(super) fn raise_defaults(routing: &mut RoutingOptions) {
    let defaults = UpstreamOptions::default();
    let upstream = &mut routing.upstream;
    let written = upstream.grpc_timeouts;
    let mut head = defaults.head_timeout;
    if upstream.connect_timeout >= head {
        head += upstream.connect_timeout;
    }
    upstream.head_timeout = written.head.unwrap_or(head.max(written.total.unwrap_or_default()));

    let mut wait = routing.queue.map_or(Duration::ZERO, |queue| queue.time);
    if routing.hold.time >= defaults.total_timeout {
        wait = wait.max(routing.hold.time);
    }
    let needs_more = upstream.head_timeout > defaults.total_timeout || wait >= defaults.total_timeout;
    let total = if needs_more { wait + upstream.head_timeout } else { defaults.total_timeout };
    upstream.total_timeout = written.total.unwrap_or(total);
}

/// Warns if `queue.time` in this section is longer than a request may last.
pub(super) fn check_queue(section: &Section<'_>, routing: &RoutingOptions) {
    if let (Some(queue), Some(total)) = (routing.queue, routing.upstream.grpc_timeouts.total)
        && section.has("queue", "time")
        && queue.time > total
    {
        section
            .warn_in("queue", "time", conflict("queue.time", queue.time, "upstream.total_timeout", total))
            .accepted("less than `upstream.total_timeout`")
            .because(TOTAL_INCLUDES_ALL)
            .remedy("raise `upstream.total_timeout`, or take it out");
    }
}

/// Warns if a route's `timeouts.head` is longer than its requests may last.
pub(super) fn check_route(
    item: &Field<'_>,
    route: &RouteOptions,
    routing: &RoutingOptions,
    pools: &BTreeMap<String, PoolSettings>,
) {
    let policy = &route.policy;
    let Some(head) = policy.head_timeout else { return };
    let (name, total) = match policy.total_timeout {
        // With both in one place, no limit for the head only says that an attempt may use all of the time.
        Some(_) if head.is_zero() => return,
        Some(total) => ("timeouts.total", Some(total)),
        None if policy.pool.is_none() && policy.pool_by_key.is_none() => {
            ("upstream.total_timeout", routing.upstream.grpc_timeouts.total)
        }
        None => {
            let reached = pools.iter().filter(|(name, _)| policy.reaches(name));
            ("upstream.total_timeout", reached.filter_map(|(_, pool)| pool.grpc_timeouts.total).min())
        }
    };
    if let Some(total) = total
        && !total.is_zero()
        && (head.is_zero() || head > total)
    {
        item.warn(conflict("timeouts.head", head, name, total))
            .accepted("a `timeouts.head` of at most the total timeout")
            .because(TOTAL_INCLUDES_ALL)
            .remedy("set `timeouts.total` of the route to at least `timeouts.head`");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, load_str};

    /// The times that a file may set, in seconds.
    const TIMES: [Option<u64>; 4] = [None, Some(8), Some(15), Some(60)];

    fn setting(name: &str, seconds: Option<u64>) -> String {
        seconds.map_or_else(String::new, |seconds| format!("{name}: {seconds}s, "))
    }

    /// The total and the head timeout of the pool in seconds, and whether a warning names a winner.
    fn load(top: &str, pool: &str, route: &str) -> (u64, u64, bool) {
        let text = format!(
            "{top}\npools: {{ web: {{ list: ['10.0.0.1:80'], {pool} }} }}\nroutes: [{{ pool: web, {route} }}]\n"
        );
        let loaded = load_str("f.yaml", &text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let Config::Proxy(config) = loaded.config else { panic!("{text}") };
        let PoolSettings { total_timeout, head_timeout, .. } = config.pools["web"];
        let has_warning = loaded.warnings.iter().any(|warning| warning.to_string().contains(" wins over "));
        (total_timeout.as_secs(), head_timeout.as_secs(), has_warning)
    }

    #[test]
    fn default_never_undercuts_a_written_timeout_and_a_conflict_is_a_warning() {
        let pairs = TIMES.into_iter().flat_map(|total| TIMES.map(|head| (total, head)));
        for (total, head) in pairs {
            let total_line = setting("total_timeout", total);
            let head_line = setting("head_timeout", head);
            let both = format!("{total_line}{head_line}");
            for (top, pool) in
                [(&*both, ""), ("", &both), (&total_line, &head_line), (&head_line, &total_line)]
            {
                let found = load(&format!("upstream: {{ {top} }}"), &format!("upstream: {{ {pool} }}"), "");
                let longest = total.max(head).unwrap_or_default().max(15);
                let is_conflict = total.is_some() && head > total;
                assert_eq!(
                    found,
                    (total.unwrap_or(longest), head.unwrap_or(longest), is_conflict),
                    "{top} | {pool}"
                );
            }
        }
    }

    #[test]
    fn default_total_leaves_room_for_long_waits_and_dials() {
        let queue = |seconds| format!("queue: {{ open_max: 1, time: {seconds}s }}");
        assert_eq!(load("", &queue(10), ""), (15, 15, false));
        assert_eq!(load("", &queue(40), ""), (55, 15, false));
        assert_eq!(load("upstream: { head_timeout: 60s }", &queue(10), ""), (70, 60, false));
        assert_eq!(load("upstream: { total_timeout: 20s }", &queue(40), ""), (20, 20, true));
        assert_eq!(load("hold: { time: 30s }", "", ""), (45, 15, false));
        assert_eq!(load("upstream: { connect_timeout: 20s }", "", ""), (35, 35, false));
    }

    #[test]
    fn head_of_a_route_beyond_a_written_total_is_a_warning() {
        let total = "upstream: { total_timeout: 20s }";
        for (top, pool, timeouts, expected) in [
            ("", "", "head: 60s", false),
            (total, "", "head: 60s", true),
            ("", total, "head: 0s", true),
            (total, "", "head: 20s", false),
            (total, "", "head: 60s, total: 0s", false),
            ("", "", "head: 60s, total: 30s", true),
        ] {
            let (.., has_warning) = load(top, pool, &format!("timeouts: {{ {timeouts} }}"));
            assert_eq!(has_warning, expected, "{top} | {pool} | {timeouts}");
        }
    }
}
