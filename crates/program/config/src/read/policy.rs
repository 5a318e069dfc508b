//! `timeouts:`, `access:`, `errors_expected:` and `session_cookie:` of a route, which override the general settings. Also the default for
//! the longest pause of a node within a response body.

use std::time::Duration;

use http::Method;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::{RoutePolicy, UpstreamOptions};

use crate::problem::echo;
use crate::section::Section;

const COOKIE_NAME_BYTES_MAX: usize = 64;

const HOUR: Duration = Duration::from_secs(3_600);
/// Longest timeout of a route. `0s` means no timeout.
const LIMIT_MAX: Duration = HOUR.saturating_mul(24);

/// Default for the longest pause within a response body. It is long enough for event streams and slow downloads. Envoy
/// has the same default.
const NODE_IDLE_DEFAULT: Duration = Duration::from_secs(300);

/// Longest pause of a node within a response body. If the file sets `edge.body_idle_timeout`, that value applies to
/// nodes, too.
pub(super) fn node_idle_timeout(root: &Section<'_>, edge: &EdgeOptions) -> Duration {
    if root.has("edge", "body_idle_timeout") { edge.body_idle_timeout } else { NODE_IDLE_DEFAULT }
}

/// Reads a route's policy. Returns `None` if the route sets none of these settings.
pub(super) fn read(route: &Section<'_>, upstream: &UpstreamOptions) -> Option<RoutePolicy> {
    let mut policy = RoutePolicy::default();
    let because = "requests that only read may be served by any owner that `reads` allows, and are repeated when a response is lost";
    let choices = [("method", false), ("read", true)];
    policy.only_reads = route.choice("access", &choices, because).unwrap_or_default();
    if let Some(section) = route.section("timeouts", &["total", "head", "idle"]) {
        let limit = |key: &str, default: Duration, because: &str| {
            let mut limit = default;
            section.time(key, &mut limit, Duration::ZERO..=LIMIT_MAX, because);
            section.field(key).map(|_| limit)
        };
        let because = "a request gets 504 when its time is over; 0s is no limit";
        policy.total_timeout = limit("total", upstream.total_timeout, because);
        let because = "an attempt that has no response by then is given up; 0s is no limit";
        policy.head_timeout = limit("head", policy.total_timeout.unwrap_or(upstream.head_timeout), because);
        let because = "a body in which nothing moves for longer is cut off; 0s is no limit";
        policy.idle_timeout = limit("idle", upstream.body_idle_timeout.unwrap_or_default(), because);
    }
    let because = "`true` says that responses with 5xx are meant, so that they do not count as failures";
    route.flag("errors_expected", &mut policy.errors_expected, because);
    policy.session_cookie = cookie_name(route, "session_cookie", "seen");
    (policy != RoutePolicy::default()).then_some(policy)
}

/// Reads the name of a cookie that the proxy makes.
pub(super) fn cookie_name(section: &Section<'_>, key: &str, example: &str) -> Option<String> {
    section.has_pattern(key, "^[!#$%&'*+.^_`|~0-9A-Za-z-]{1,64}$");
    let (name, _) = section.text(key)?;
    // Cookie names have the same syntax as HTTP methods (RFC 6265 §4.1.1, RFC 9110 §9.1).
    if name.len() <= COOKIE_NAME_BYTES_MAX && name.parse::<Method>().is_ok() {
        return Some(name.to_owned());
    }
    section
        .refuse(key, format!("`{}` cannot be the name of a cookie", echo(name)))
        .accepted(format!("1 to {COOKIE_NAME_BYTES_MAX} letters, digits, `-` and `_`"))
        .because("browsers drop a cookie of another name")
        .remedy(format!("write a short word like `{example}`"));
    None
}
