//! `failover:` of a list of HTTP backends: whether other backends serve a key while its owner fails.

use std::collections::BTreeMap;

use ringway_proxy::{FailoverNeed, KeySource, RoutePolicy, RoutingOptions};

use crate::problem::echo;
use crate::row::{Role, Row};
use crate::section::{Field, Section};
use crate::settings::{BackendSettings, PoolSettings};

const CHOICE: &str = "write `failover: true` if the backends are caches or keep nothing that must last, and \
                      `failover: false` if they store data";

/// What a list says about its failover.
struct ListFacts {
    written: Option<bool>,
    /// A setting of the list itself that needs other backends.
    needed_by: Option<&'static str>,
}

/// Reads the setting. `None` if the list does not write it.
pub(super) fn read(list: &Section<'_>) -> Option<bool> {
    let mut has_failover = false;
    let because = "with `true`, other backends serve a key while its owner fails, and a changed list moves keys at once";
    list.flag("failover", &mut has_failover, because);
    list.has("", "failover").then_some(has_failover)
}

pub(super) fn confirm_row() -> Row<()> {
    Row::read_by_caller("confirm")
        .doc("Lets the proxy take a file that changes a route's `key`, a table's lookup or `unlisted`, or the name of a \
              pool or table, although a pool has no `failover`. The refusal of such a file prints the value. It \
              confirms no other change. Default none.")
        .example("keys-0123456789abcdef")
        .commented_out()
        .only(Role::Proxy)
}

/// Decides about the failover of `backends`, once all routes are read.
pub(super) fn settle_backends(
    root: &Section<'_>,
    routing: &mut RoutingOptions,
    backends: &mut BackendSettings,
) {
    let facts = ListFacts {
        written: routing.failover,
        needed_by: (!routing.slow_start.is_zero()).then_some("slow_start"),
    };
    let has_failover = facts.decide(routing.failover_need(None));
    facts.check((root, "backends"), routing.failover_need(None), backends);
    backends.set_failover(has_failover);
    backends.is_failover_stated = facts.states_failover();
    routing.failover = Some(has_failover);
}

/// The same for each pool of HTTP backends.
pub(super) fn settle_pools(
    root: &Section<'_>,
    routing: &RoutingOptions,
    pools: &mut BTreeMap<String, PoolSettings>,
) {
    for (name, pool) in pools.iter_mut().filter(|(_, pool)| pool.redis.is_none()) {
        let slow_start = (!pool.slow_start.is_zero()).then_some("slow_start");
        let facts = ListFacts {
            written: pool.failover,
            needed_by: slow_start.or(pool.has_own_zone.then_some("own_zone")),
        };
        let need = routing.failover_need(Some(name));
        // The short form of a pool is a plain list, which needs no check.
        if let Some(section) = root.field("pools").and_then(|all| all.checked_section(name)) {
            facts.check((&section, ""), need, &pool.backends);
        }
        let has_failover = facts.decide(need);
        pool.backends.set_failover(has_failover);
        pool.backends.is_failover_stated = facts.states_failover();
        pool.failover = Some(has_failover);
    }
}

/// Fits each route to the failover of its pools. `items`: the routes in the file.
pub(super) fn settle_routes(
    items: &[Field<'_>],
    routing: &mut RoutingOptions,
    pools: &BTreeMap<String, PoolSettings>,
) {
    for (item, route) in items.iter().zip(&mut routing.routes) {
        let policy = &mut route.policy;
        let failovers = failovers_of_own_pools(policy, routing.failover, pools);
        if policy.spread.is_some() && policy.pool_by_key.is_some() && !failovers.contains(&true) {
            item.refuse("`spread` has no effect, because no pool of the route has `failover`")
                .accepted("`spread` in a route whose backends can all serve every read")
                .because("without failover, a key goes only to its owner")
                .remedy("write `failover: true` into each pool of caches, or take `spread` out");
        }
        // A cookie lets requests without a key pass by default. Such a write would not be found again.
        let passes_by_default = matches!(&route.key, KeySource::First(places) if places.last() == Some(&KeySource::Unkeyed))
            && !item.has_key("without_key");
        if passes_by_default && failovers.contains(&false) {
            policy.writes_need_key = true;
        }
    }
}

/// For each pool of ordinary backends that a route or its key names, whether it has failover.
fn failovers_of_own_pools(
    policy: &RoutePolicy,
    of_backends: Option<bool>,
    pools: &BTreeMap<String, PoolSettings>,
) -> Vec<bool> {
    if !policy.has_pool() {
        return Vec::from_iter(of_backends);
    }
    let is_own = |name: &str| policy.reaches(name) && policy.backup_pool.as_deref() != Some(name);
    pools.iter().filter(|(name, _)| is_own(name)).filter_map(|(_, pool)| pool.failover).collect()
}

impl ListFacts {
    fn states_failover(&self) -> bool {
        self.written.is_some() || self.needed_by.is_some()
    }

    fn decide(&self, need: FailoverNeed<'_>) -> bool {
        need.decide(self.written, self.needed_by.is_some())
    }

    /// `place` is the name of the list's section in `parent`, or empty if `parent` is that section.
    fn check(
        &self,
        (parent, place): (&Section<'_>, &str),
        need: FailoverNeed<'_>,
        backends: &BackendSettings,
    ) {
        let has_failover = self.decide(need);
        let needed_by = match need {
            FailoverNeed::Needed { route, setting, .. } => {
                Some(format!("`{setting}` of the route `{}`", echo(route)))
            }
            FailoverNeed::NoKeys | FailoverNeed::Undecided => {
                self.needed_by.map(|setting| format!("`{setting}`"))
            }
        };
        if let (Some(false), Some(needed_by)) = (self.written, needed_by) {
            parent
                .refuse_in(place, "failover", format!("is `false`, and {needed_by} needs other backends"))
                .accepted("one of the two")
                .because("without failover, a key goes only to its owner")
                .remedy(format!(
                    "take {needed_by} out if the backends store data; otherwise write `failover: true`"
                ));
        }
        if self.written.is_none() && !has_failover && backends.source.is_discovery() {
            parent
                .refuse_in(place, "failover", "is missing, and the backends come from service discovery")
                .accepted("true or false")
                .because(
                    "without failover, each change of the list that moves keys waits for `ringway commit`",
                )
                .remedy(CHOICE);
        }
        let is_announced = backends.source.gossip().is_some();
        if !has_failover && !is_announced && parent.has(place, "hold_removed") {
            parent
                .warn_in(place, "hold_removed", "has no effect without `failover`")
                .accepted("`hold_removed` beside `failover: true`")
                .because("a backend that is missing from the list keeps its keys until `ringway commit`")
                .remedy("take the line out");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, load_str};

    /// Whether a pool with these settings has failover, and whether its route refuses a write without a key.
    fn read(pool: &str, route: &str) -> (bool, bool) {
        let text = format!(
            "pools: {{ a: {{ list: ['10.0.0.1:80', '10.0.0.2:80'], {pool} }} }}\nroutes: [{{ name: r, pool: a, {route} }}]\n"
        );
        let Config::Proxy(config) = load_str("f.yaml", &text).unwrap().config else {
            panic!("the file is a proxy's")
        };
        (config.pools["a"].failover == Some(true), config.proxy.routing.routes[0].policy.writes_need_key)
    }

    #[test]
    fn pool_with_keys_has_failover_only_by_its_setting_or_by_one_that_needs_other_backends() {
        let by_host = "key: { host: true }";
        for (pool, route, expected) in [
            ("", by_host, false),
            ("replicas: 3", by_host, false),
            ("failover: true", by_host, true),
            ("slow_start: 10s", by_host, true),
            ("", "key: { sticky_cookie: backend }", true),
            ("", "key: { host: true }, busy: {}", true),
            ("", "key: { host: true }, spread: {}", true),
            ("", "", true),
        ] {
            assert_eq!(read(pool, route).0, expected, "{pool}; {route}");
        }
    }

    #[test]
    fn write_without_its_cookie_passes_only_with_failover_or_by_the_setting() {
        let by_cookie = "key: { cookie: user }";
        assert!(read("", by_cookie).1);
        assert!(!read("failover: true", by_cookie).1);
        assert!(!read("", &format!("{by_cookie}, without_key: any")).1);
    }
}
