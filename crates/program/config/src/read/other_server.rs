//! `busy:`, `spread:`, `retry_on:`, `backup:`, `owner_headers:` and `follow_key:` of a route: when a request is at
//! another server than its key's owner.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use ringway_proxy::{BusyOptions, KeySource, RouteOptions, RoutePolicy, RoutingOptions, SpreadOptions};

use super::pools;
use crate::problem::echo;
use crate::section::{Field, Section};
use crate::settings::PoolSettings;

pub(super) const KEYS: [&str; 6] = ["busy", "spread", "retry_on", "backup", "owner_headers", "follow_key"];

/// Largest number of statuses in `retry_on`.
const STATUSES_MAX: usize = 16;

/// Reads the settings into a policy that has its pool. `is_plain`: the route's servers are ordinary ones.
pub(super) fn read(root: &Section<'_>, route: &Section<'_>, policy: &mut RoutePolicy, is_plain: bool) {
    policy.busy = busy(route);
    policy.spread = spread(route);
    let statuses = route.field("retry_on").map(|field| field.items(STATUSES_MAX)).unwrap_or_default();
    policy.retry_statuses = statuses.iter().filter_map(status).collect();
    policy.backup_pool = route.field("backup").and_then(|field| pools::named(&field, root));
    let because = "backends then get a key's partition, and after a move the address of its former owner";
    route.flag("owner_headers", &mut policy.owner_headers, because);
    let mut follows_key = true;
    let because = "with `false`, streams and WebSockets stay at their backend when their key moves";
    route.flag("follow_key", &mut follows_key, because);
    policy.keeps_streams = !follows_key;
    for setting in KEYS.into_iter().filter(|setting| route.has("", setting)) {
        let because = match setting {
            _ if !is_plain => "storage nodes serve only their own keys",
            "busy" | "backup" if policy.pool_by_key.is_some() => "the route's key decides about its pool",
            "backup" if policy.backup_pool.is_some() && policy.backup_pool == policy.pool => {
                "it is the route's own pool"
            }
            _ => continue,
        };
        route
            .refuse(setting, "cannot be used in this route")
            .accepted("a route with one pool of backends")
            .because(because)
            .remedy("take it out");
    }
}

/// Refuses `spread` in a route whose keys must stay at one backend, or have none.
pub(super) fn check_spread(item: &Field<'_>, route: &RouteOptions) {
    let policy = &route.policy;
    if policy.spread.is_none() {
        return;
    }
    let conflicts = [
        (policy.busy.is_some(), "together with `busy`", "both choose a key's backend by load"),
        (route.key.sticky_cookie().is_some(), "together with a sticky cookie", "a session is at one backend"),
        (
            route.reads.is_any(),
            "together with `reads: any`",
            "that already sends all keys to several backends",
        ),
        (
            matches!(route.key, KeySource::Unkeyed),
            "without a key",
            "such requests go to the least busy backend",
        ),
    ];
    if let Some((_, conflict, because)) = conflicts.into_iter().find(|(applies, ..)| *applies) {
        item.refuse(format!("`spread` cannot be used {conflict}"))
            .accepted("`spread` in a route with a key, whose backends can all serve every read")
            .because(because)
            .remedy(
                "take `spread` out; `queue` protects the neighbours of a key that must stay at its backend",
            );
    }
}

/// Keeps the pools awake whose routes choose by the state of the servers. A sleeping pool knows nothing of them.
pub(super) fn keep_pools_awake(pools: &mut BTreeMap<String, PoolSettings>, routing: &RoutingOptions) {
    let needs_state = |policy: &&RoutePolicy| policy.busy.is_some() || policy.backup_pool.is_some();
    for name in routing
        .policies()
        .filter(needs_state)
        .flat_map(|policy| policy.pool.iter().chain(&policy.backup_pool))
    {
        pools.get_mut(name).into_iter().for_each(|pool| pool.may_sleep = false);
    }
}

fn busy(route: &Section<'_>) -> Option<BusyOptions> {
    let section = route.section("busy", &["above", "remember"])?;
    let mut busy = BusyOptions { above_percent: 125, remember: Duration::from_secs(600) };
    let (accepted, because) = (
        "a number from 1 to 10",
        "a backend with more than this times its share of the open requests gets no new keys",
    );
    match section.parsed::<f64>("above", accepted, because) {
        Some(factor @ 1.0..=10.0) => busy.above_percent = (factor * 100.0).round() as u32,
        Some(factor) => section
            .refuse("above", format!("{factor} is out of range"))
            .accepted(accepted)
            .because(because)
            .remedy("write 1.25 for HAProxy's `hash-balance-factor 125`"),
        None => {}
    }
    let range = Duration::ZERO..=Duration::from_secs(24 * 3_600);
    section.time(
        "remember",
        &mut busy.remember,
        range,
        "a key stays at its backend for this long after a request",
    );
    Some(busy)
}

fn spread(route: &Section<'_>) -> Option<SpreadOptions> {
    let (field, mut spread) = (route.field("spread")?, SpreadOptions::default());
    let because = "reads of hot keys leave a backend with more than `above` times its share of the requests";
    if !field.is_mapping() {
        let mut is_on = false;
        route.flag(
            "spread",
            &mut is_on,
            "`true` stands for `{ above: 1.1 }`: reads of hot keys leave a busy backend",
        );
        return is_on.then_some(spread);
    }
    let (section, accepted) = (field.section(&["above"])?, "a number from 1.02 to 4");
    match section.parsed::<f64>("above", accepted, because) {
        Some(factor @ 1.02..=4.0) => spread.above_percent = (factor * 100.0).round() as u32,
        Some(factor) => section
            .refuse("above", format!("{factor} is out of range"))
            .accepted(accepted)
            .because(because)
            .remedy("write 1.1 for 110 %"),
        None => {}
    }
    Some(spread)
}

fn status(field: &Field<'_>) -> Option<StatusCode> {
    let text = field.text()?;
    let status =
        text.parse().ok().filter(|status: &StatusCode| status.is_client_error() || status.is_server_error());
    if status.is_none() {
        field
            .refuse(format!("`{}` is no status of an error", echo(text)))
            .accepted("a number from 400 to 599")
            .because("a request is repeated after a response with this status")
            .remedy("write for example `retry_on: [502, 503]`");
    }
    status
}
