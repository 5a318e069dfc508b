//! Finds the guards in routes that an earlier route passes.
//!
//! The first route wins. An earlier route that lies wholly inside a guard's `match` is an exception, like `/admin/login`
//! before `/admin/**`. Any other overlap takes requests from the guard by accident.

use std::fmt::Write as _;

use ipnet::IpNet;

use super::match_set::MatchSet;
use super::rule_flaws::ComparedRule;
use super::{AccessRule, FrontDoor, is_in};
use crate::options::{RouteOptions, RoutingOptions};
use crate::pattern::PathSearch;
use crate::policy::RoutePolicy;
use crate::rewrite::PathRewrite;
use crate::template::yaml_texts;

/// A printed rule has at most this many networks in a list.
const PRINTED_NETWORKS_MAX: usize = 16;
/// A remedy names at most this many routes for each side effect of its rule.
const NAMED_ROUTES_MAX: usize = 4;

/// An earlier route takes some requests of a guarded route, and is no exception within that route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardOverlap {
    /// The position of the guarded route.
    pub guard: usize,
    /// The position of the earlier route.
    pub earlier: usize,
    /// The problem, as a sentence that names both routes.
    pub problem: String,
    /// The entry of `front_door.rules` in YAML, if a rule can express the guard.
    pub rule: Option<String>,
    /// What to write, and what else that changes.
    pub remedy: String,
}

/// A route with what the comparison needs of it.
struct ComparedRoute<'o> {
    options: &'o RouteOptions,
    rewrite: Option<&'o PathRewrite>,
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
        let rules: Vec<_> = self.access_rules.iter().map(ComparedRule::new).collect();
        let mut routes: Vec<ComparedRoute<'_>> = Vec::new();
        for (route, policy) in self.routes.iter().zip(&policies) {
            routes.push(ComparedRoute::new(route, policy, self.front_door.as_ref(), &rules, &routes));
        }
        let is_guarded = |at: &usize| routes[*at].own_door.has_guard() || routes[*at].missing_rule.is_some();
        (0..routes.len()).filter(is_guarded).filter_map(|at| first_overlap(&routes, at)).collect()
    }
}

fn first_overlap(routes: &[ComparedRoute<'_>], guard: usize) -> Option<GuardOverlap> {
    let guarded = &routes[guard];
    let mut passing =
        (0..guard).filter_map(|earlier| Some((earlier, passes(routes, earlier, guard)?))).peekable();
    let (earlier, (setting, search)) = passing.peek()?.clone();
    let example = match search {
        PathSearch::Found(path) => format!(", such as some for `{path}`"),
        PathSearch::Missing | PathSearch::Undecided => String::new(),
    };
    let problem = format!(
        "routes[{earlier}], `{}`, comes first and passes the {setting} of `{}` with its requests{example}",
        routes[earlier].options.name, guarded.options.name
    );
    let Some(rule) =
        guarded.missing_rule.as_ref().filter(|rule| routes[earlier].lacked_part_of(rule).is_some())
    else {
        let remedy = format!(
            "give routes[{earlier}] the same {setting}, or put a route for the requests of both first"
        );
        return Some(GuardOverlap { guard, earlier, problem, rule: None, remedy });
    };
    let in_yaml = rule_in_yaml(rule, guarded, &routes[..guard]);
    let mut remedy = format!("add this entry to `front_door.rules`: {in_yaml}");
    // Only the operator knows whether an overlap is meant.
    for (earlier, _) in passing.by_ref().take(NAMED_ROUTES_MAX) {
        let ComparedRoute { requests, rewrite, .. } = &routes[earlier];
        _ = write!(remedy, "; to keep routes[{earlier}] open there, add `{requests}` to the rule's `except`");
        if rewrite.is_some() {
            remedy.push_str(", and also the paths that its `rewrite` gives");
        }
    }
    if passing.next().is_some() {
        remedy.push_str("; further earlier routes overlap, too");
    }
    let leads_there = |at: &usize| {
        let paths = guarded.options.matching.path.as_ref();
        *at != guard
            && routes[*at].rewrite.is_some_and(|rewrite| paths.is_none_or(|it| rewrite.may_lead_to(it)))
    };
    let rewriting = (0..routes.len()).filter(leads_there).take(NAMED_ROUTES_MAX);
    let rewriting: Vec<_> = rewriting.map(|at| format!("routes[{at}]")).collect();
    if !rewriting.is_empty() {
        _ = write!(
            remedy,
            "; at any pool, it also refuses rewrites to its paths, as by {}",
            rewriting.join(", ")
        );
    }
    Some(GuardOverlap { guard, earlier, problem, rule: Some(in_yaml), remedy })
}

/// If the route `earlier` passes a guard of the route `guard` by accident: the guard's name, and a path of both.
fn passes(routes: &[ComparedRoute<'_>], earlier: usize, guard: usize) -> Option<(&'static str, PathSearch)> {
    let route = &routes[earlier];
    let guarded = &routes[guard];
    // No backend gets the requests of a route with an answer.
    if route.own_door.answer.is_some() {
        return None;
    }
    let setting = guarded.setting_missing_in(route)?;
    let search = route.requests.common_path(&guarded.guarded_requests);
    if search == PathSearch::Missing || guarded.guarded_requests.covers(&route.requests) {
        return None;
    }
    let both = [&route.requests, &guarded.guarded_requests];
    let is_taken_before = routes[..earlier].iter().any(|first| first.requests.covers_common_part(&both));
    (!is_taken_before).then_some((setting, search))
}

impl<'o> ComparedRoute<'o> {
    fn new(
        options: &'o RouteOptions,
        policy: &'o RoutePolicy,
        of_all: Option<&FrontDoor>,
        rules: &[ComparedRule<'_>],
        earlier: &[Self],
    ) -> Self {
        let own_door = policy.front_door.clone().unwrap_or_default();
        let guarded_requests = MatchSet::of_guard(&options.matching, &policy.conditions);
        let wanted = as_rule(&own_door, options);
        let has_wanted = |compared: &ComparedRule<'_>| {
            let rule = compared.rule;
            lacked_part(&wanted, rule.allow.as_slice(), &rule.deny, rule.requires_certificate).is_none()
                && compared
                    .stands_in_for(&guarded_requests, &Vec::from_iter(earlier.iter().map(|it| &it.requests)))
        };
        let is_missing = wanted != AccessRule::default() && !rules.iter().any(has_wanted);
        Self {
            options,
            rewrite: policy.rewrite.as_ref(),
            whole_door: of_all.map_or_else(|| own_door.clone(), |of_all| own_door.behind(of_all)),
            own_door,
            requests: MatchSet::new(&options.matching, &policy.conditions),
            guarded_requests,
            missing_rule: is_missing.then_some(wanted),
        }
    }

    /// The name of a guard that this route has, and the other one lacks.
    fn setting_missing_in(&self, other: &Self) -> Option<&'static str> {
        let own = &self.own_door;
        let others = &other.whole_door;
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
        many if many.len() > PRINTED_NETWORKS_MAX => "[copy the list from the route]".to_owned(),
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
