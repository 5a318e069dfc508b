//! Finds the guards in routes that an earlier route passes.
//!
//! The first route wins. An earlier route that lies wholly inside a guard's `match` is an exception, like `/admin/login`
//! before `/admin/**`. Any other overlap takes requests from the guard by accident.

use ipnet::IpNet;

use super::match_set::MatchSet;
use super::{AccessRule, FrontDoor, is_in};
use crate::options::{RouteOptions, RoutingOptions};
use crate::pattern::PathSearch;
use crate::policy::RoutePolicy;
use crate::template::yaml_texts;

/// A printed rule has at most this many networks in a list.
const PRINTED_NETWORKS_MAX: usize = 16;

/// An earlier route takes some requests of a guarded route, and is no exception within that route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardOverlap {
    /// The position of the guarded route.
    pub guard: usize,
    /// The position of the earlier route.
    pub earlier: usize,
    /// The problem, as a sentence that names both routes.
    pub problem: String,
    /// What to write.
    pub remedy: String,
}

/// A route with what the comparison needs of it.
struct ComparedRoute<'o> {
    options: &'o RouteOptions,
    /// Its own guards, and those together with the guards of all routes.
    own_door: FrontDoor,
    whole_door: FrontDoor,
    requests: MatchSet<'o>,
    guarded_requests: MatchSet<'o>,
    /// The part of its own guards that a rule can express. `None` if there is none, or if a rule has it already.
    missing_rule: Option<AccessRule>,
}

impl RoutingOptions {
    /// For each guarded route, the first earlier route that passes its guards by accident.
    #[must_use]
    pub fn guard_overlaps(&self) -> Vec<GuardOverlap> {
        let policies = self.policies_in_order();
        let rules = self.access_rules.iter();
        let rules: Vec<_> = rules
            .map(|it| (it, MatchSet::of_guard(&it.requests.matching, &it.requests.conditions)))
            .collect();
        let compared = |(route, policy)| ComparedRoute::new(route, policy, self.front_door.as_ref(), &rules);
        let routes: Vec<_> = self.routes.iter().zip(&policies).map(compared).collect();
        let is_guarded = |at: &usize| routes[*at].own_door.has_guard() || routes[*at].missing_rule.is_some();
        (0..routes.len()).filter(is_guarded).filter_map(|at| first_overlap(&routes, at)).collect()
    }
}

fn first_overlap(routes: &[ComparedRoute<'_>], guard: usize) -> Option<GuardOverlap> {
    let guarded = &routes[guard];
    for (earlier, route) in routes[..guard].iter().enumerate() {
        // No backend gets the requests of a route with an answer.
        if route.own_door.answer.is_some() {
            continue;
        }
        let Some(setting) = guarded.setting_missing_in(route) else { continue };
        if guarded.guarded_requests.covers(&route.requests) {
            continue;
        }
        let example = match route.requests.common_path(&guarded.guarded_requests) {
            PathSearch::Missing => continue,
            PathSearch::Found(path) => format!(", such as some for `{path}`"),
            PathSearch::Undecided => String::new(),
        };
        let both = [&route.requests, &guarded.guarded_requests];
        if routes[..earlier].iter().any(|first| first.requests.covers_common_part(&both)) {
            continue;
        }
        let problem = format!(
            "routes[{earlier}], `{}`, comes first and passes the {setting} of `{}` with its requests{example}",
            route.options.name, guarded.options.name
        );
        let remedy = match &guarded.missing_rule {
            Some(rule) if route.lacked_part_of(rule).is_some() => format!(
                "add this entry to `front_door.rules`, which hold in any order: {}",
                rule_in_yaml(rule, guarded, &routes[..guard])
            ),
            _ => format!(
                "give routes[{earlier}] the same {setting}, or put a route for the requests of both first"
            ),
        };
        return Some(GuardOverlap { guard, earlier, problem, remedy });
    }
    None
}

impl<'o> ComparedRoute<'o> {
    fn new(
        options: &'o RouteOptions,
        policy: &'o RoutePolicy,
        of_all: Option<&FrontDoor>,
        rules: &[(&AccessRule, MatchSet<'o>)],
    ) -> Self {
        let own_door = policy.front_door.clone().unwrap_or_default();
        let guarded_requests = MatchSet::of_guard(&options.matching, &policy.conditions);
        let wanted = as_rule(&own_door, options);
        let has_wanted = |(rule, requests): &(&AccessRule, MatchSet<'o>)| {
            lacked_part(&wanted, rule.allow.as_slice(), &rule.deny, rule.requires_certificate).is_none()
                && requests.covers(&guarded_requests)
        };
        let is_missing = wanted != AccessRule::default() && !rules.iter().any(has_wanted);
        Self {
            options,
            whole_door: of_all.map_or_else(|| own_door.clone(), |of_all| own_door.behind(of_all)),
            own_door,
            requests: MatchSet::new(&options.matching, &policy.conditions),
            guarded_requests,
            missing_rule: is_missing.then_some(wanted),
        }
    }

    /// The name of a guard that this route has, and the other one lacks.
    fn setting_missing_in(&self, other: &Self) -> Option<&'static str> {
        let (own, others) = (&self.own_door, &other.whole_door);
        if let Some(part) = self.missing_rule.as_ref().and_then(|rule| other.lacked_part_of(rule)) {
            return Some(if own.answer.is_some() { "`answer`" } else { part });
        }
        if own.answer.is_some() {
            return None;
        }
        let is_guarded_there = |name| others.request.iter().any(|it| it.is_guard() && it.name() == name);
        let mut guarded_headers =
            own.request.iter().filter(|it| it.is_guard() && it.name() != http::header::HOST);
        if !own.rate_limits.iter().all(|limit| others.rate_limits.contains(limit)) {
            Some("`rate_limit`")
        } else if own.body_bytes_max.is_some_and(|max| others.body_bytes_max.is_none_or(|other| other > max))
        {
            Some("`body_max`")
        } else if !guarded_headers.all(|change| is_guarded_there(change.name())) {
            Some("headers in `request`")
        } else {
            None
        }
    }

    fn lacked_part_of(&self, rule: &AccessRule) -> Option<&'static str> {
        let door = &self.whole_door;
        lacked_part(rule, &door.allow, &door.deny, self.options.key.demands_certificate())
    }
}

/// What a route demands of its clients. An error as `answer` denies all of them.
fn as_rule(door: &FrontDoor, route: &RouteOptions) -> AccessRule {
    if door.answer.as_ref().is_some_and(|answer| answer.status.as_u16() >= 400) {
        let all = vec![IpNet::V4(ipnet::Ipv4Net::default()), IpNet::V6(ipnet::Ipv6Net::default())];
        return AccessRule { deny: all, ..AccessRule::default() };
    }
    AccessRule {
        allow: door.allow.first().cloned(),
        deny: door.deny.clone(),
        requires_certificate: route.key.demands_certificate(),
        ..AccessRule::default()
    }
}

/// The name of a part of `wanted` that refuses some client which these guards admit.
fn lacked_part(
    wanted: &AccessRule,
    allow: &[Vec<IpNet>],
    deny: &[IpNet],
    requires_certificate: bool,
) -> Option<&'static str> {
    let is_within =
        |wide: &Vec<IpNet>| allow.iter().any(|list| list.iter().all(|network| is_in(network, wide)));
    let is_refused = |network: &IpNet| {
        let is_apart = |allowed: &IpNet| !allowed.contains(network) && !network.contains(allowed);
        is_in(network, deny) || allow.iter().any(|list| list.iter().all(is_apart))
    };
    if !wanted.allow.iter().all(is_within) {
        Some("`allow`")
    } else if !wanted.deny.iter().all(is_refused) {
        Some("`deny`")
    } else if wanted.requires_certificate && !requires_certificate {
        Some("demand for a certificate")
    } else {
        None
    }
}

/// The rule for a guarded route. Its exceptions are the `earlier` routes within that route.
fn rule_in_yaml(rule: &AccessRule, guarded: &ComparedRoute<'_>, earlier: &[ComparedRoute<'_>]) -> String {
    let mut settings = vec![format!("match: {}", guarded.guarded_requests)];
    let is_exception = |route: &&ComparedRoute<'_>| {
        let refuses_all = route.own_door.answer.as_ref().is_some_and(|it| it.status.as_u16() >= 400);
        !refuses_all
            && route.lacked_part_of(rule).is_some()
            && guarded.guarded_requests.covers(&route.requests)
    };
    let exceptions: Vec<_> = earlier.iter().filter(is_exception).map(|it| it.requests.to_string()).collect();
    if !exceptions.is_empty() {
        settings.push(format!("except: [{}]", exceptions.join(", ")));
    }
    let list = |networks: &[IpNet]| match networks {
        [one] => format!("[{}]", yaml_texts([one])),
        many if many.len() > PRINTED_NETWORKS_MAX => "SAME_LIST".to_owned(),
        several => yaml_texts(several),
    };
    if let Some(allow) = &rule.allow {
        settings.push(format!("allow: {}", list(allow)));
    }
    if !rule.deny.is_empty() {
        settings.push(format!("deny: {}", list(&rule.deny)));
    }
    if rule.requires_certificate {
        settings.push("certificate: required".to_owned());
    }
    format!("{{ {} }}", settings.join(", "))
}
