//! `front_door.rules`.

use http::HeaderName;
use ipnet::IpNet;
use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::{
    AccessRule, FrontDoor, GuardFlaw, GuardFlawKind, PathTemplate, RULES_MAX, RequestMatch, RouteConditions,
    RouteOptions, RoutingOptions, RuleFlaw,
};

use super::front_door::{REFUSED, networks, warn_of_shut_door};
use super::matching::{MatchReader, MatchUse};
use crate::problem::echo;
use crate::section::{Field, Section};

const KEYS: [&str; 5] = ["match", "except", "allow", "deny", "certificate"];
const EXCEPTIONS_MAX: usize = 64;
const DEMANDS: &str = "`allow`, `deny` or `certificate: required`";

/// Reads the rules into `routing`. Returns their places in the file, unless one of them is invalid.
pub(super) fn read<'t>(
    door: &Section<'t>,
    edge: &EdgeOptions,
    routing: &mut RoutingOptions,
) -> Vec<Field<'t>> {
    let items = door.field("rules").map(|field| field.items(RULES_MAX)).unwrap_or_default();
    let mut matches = MatchReader::new(edge);
    routing.access_rules = items.iter().filter_map(|item| rule(item, &mut matches, edge)).collect();
    if routing.access_rules.len() == items.len() { items } else { Vec::new() }
}

fn rule(item: &Field<'_>, matches: &mut MatchReader, edge: &EdgeOptions) -> Option<AccessRule> {
    let section = item.section(&KEYS)?;
    let request_match = |(matching, conditions)| RequestMatch { matching, conditions };
    let requests = matches.read(&section, MatchUse::Rule).map(request_match);
    let exceptions = match section.field("except") {
        Some(field) if field.is_list() => field.items(EXCEPTIONS_MAX),
        field => field.into_iter().collect(),
    };
    let exceptions: Vec<_> =
        exceptions.iter().map(|it| matches.read_field(it, MatchUse::Exception).map(request_match)).collect();
    let allow = networks(&section, "allow", REFUSED);
    let deny = networks(&section, "deny", REFUSED).unwrap_or_default();
    let because = "clients without a certificate get 403";
    let requires_certificate = section.choice("certificate", &[("required", ())], because).is_some();
    let rule = AccessRule {
        requests: requests?,
        exceptions: exceptions.into_iter().collect::<Option<_>>()?,
        allow,
        deny,
        requires_certificate,
    };
    check_demands(item, &section, &rule, edge);
    refuse_narrow_path(&section, &rule);
    Some(rule)
}

fn check_demands(item: &Field<'_>, section: &Section<'_>, rule: &AccessRule, edge: &EdgeOptions) {
    let demands = ["allow", "deny", "certificate"];
    if let Some(key) = demands.into_iter().find(|key| section.is_left_empty(key)) {
        section
            .refuse(key, "has no value")
            .accepted("a list of addresses and ranges for `allow` and `deny`; `required` for `certificate`")
            .because("a setting without a value counts as missing, so the rule would admit more clients than meant")
            .remedy("write the value, or take the line out");
    } else if !demands.into_iter().any(|key| section.has("", key) || section.is_misspelt(key)) {
        item.refuse("the rule has no effect")
            .accepted(format!("a rule with {DEMANDS}"))
            .because("rules only refuse clients, and none opens what another one guards")
            .remedy("add one of the three; to open a path, name it in `except` of the rule that guards it");
    }
    let has_lists = rule.allow.is_some() || !rule.deny.is_empty();
    if rule.allow.as_ref().is_some_and(has_all_addresses)
        && rule.deny.is_empty()
        && !rule.requires_certificate
    {
        section
            .warn("allow", "has all addresses, so the rule has no effect")
            .accepted("the addresses of the clients that may pass")
            .because("rules only refuse clients, and none opens what another one guards")
            .remedy("to open a path, name it in `except` of the rule that guards it");
    }
    warn_of_shut_door(section, &rule.address_lists());
    match &edge.client_tls {
        None if rule.requires_certificate => section
            .refuse("certificate", "is required, and no client is asked for one")
            .accepted("`certificate` together with `edge.client_tls`")
            .because("every request of the rule would get 403")
            .remedy("add `edge: { client_tls: { ca: FILE, required: false } }`"),
        Some(clients) if clients.is_required && rule.requires_certificate && !has_lists => section
            .warn("certificate", "has no effect, because `edge.client_tls` requires one for all requests")
            .accepted("`certificate: required` beside `edge.client_tls.required: false`")
            .because("clients without a certificate get 403 for other paths, too")
            .remedy("write `required: false` in `edge.client_tls`, or take the rule out"),
        _ => {}
    }
}

fn has_all_addresses(networks: &Vec<IpNet>) -> bool {
    IpNet::aggregate(networks).iter().filter(|network| network.prefix_len() == 0).count() == 2
}

/// Refuses a path that guards less than it seems to.
fn refuse_narrow_path(section: &Section<'_>, rule: &AccessRule) {
    let Some(path) = single_folder(rule.requests.matching.path.as_ref()) else { return };
    let exact = match path.trim_end_matches('/') {
        "" => "pattern: '^/$'".to_owned(),
        bare => format!("path: '{bare}'"),
    };
    section
        .refuse_in("match", "path", format!("`{path}` matches only this path, and nothing below it"))
        .accepted("a path, with `/**` at the end if it stands for everything below it")
        .because(format!("the rule does not guard paths like `{path}x`"))
        .remedy(format!("write `{path}**` to guard them, too; for only this path, write `{exact}`"));
}

/// A path that ends with `/`, if nothing below it matches. In nginx, such a path is a prefix.
fn single_folder(paths: Option<&PathTemplate>) -> Option<String> {
    let paths = paths.filter(|it| !it.has_pattern())?;
    let is_single = |path: &&str| path.ends_with('/') && !paths.matches(&format!("{path}x"));
    paths.to_string().split(' ').find(is_single).map(|path| echo(path).to_string())
}

/// Reports rules that cannot do what was meant. `items` are their places in the file.
pub(super) fn check_rules(items: &[Field<'_>], routing: &RoutingOptions) {
    if items.is_empty() {
        return;
    }
    for (position, flaw) in routing.rule_flaws() {
        let item = &items[position];
        match flaw {
            RuleFlaw::ExceptionOutside { exception, path } => {
                let part = path.map_or(String::new(), |path| format!("the path `{}` of ", echo(&path)));
                item.warn(format!("{part}except[{exception}] lies outside `match`, so it has no effect"))
                    .accepted("exceptions for some requests of `match`, with their whole paths")
                    .because("an exception frees requests only from its own rule")
                    .remedy("correct the exception, or move it to the rule that guards its requests");
            }
            RuleFlaw::ExceptionForAll { exception } => item
                .refuse(format!(
                    "except[{exception}] fits every request of `match`, so the rule has no effect"
                ))
                .accepted("exceptions for some requests of `match`")
                .because("every client is admitted")
                .remedy("make the exception narrower"),
            RuleFlaw::ShutByOther { other } => item
                .warn(format!("admits no client, together with rules[{other}]"))
                .accepted("lists that some address passes")
                .because("a client must pass every rule that fits its request")
                .remedy(format!("name this rule's `match` in `except` of rules[{other}]")),
        }
    }
    let removed = routing.removed_headers();
    for (item, rule) in items.iter().zip(&routing.access_rules) {
        for request_match in rule.all_matches() {
            refuse_removed_header(item, &request_match.conditions, &removed);
        }
    }
}

/// Reports routes whose conditions or guards cannot do what was meant. `items` are the routes in the file.
pub(super) fn check_routes(items: &[Field<'_>], routing: &RoutingOptions) {
    if items.is_empty() {
        return;
    }
    let removed = routing.removed_headers();
    for (item, route) in items.iter().zip(&routing.routes) {
        refuse_removed_header(item, &route.policy.conditions, &removed);
        refuse_narrow_route(item, route, route.policy.front_door.as_ref());
    }
    for GuardFlaw { route, guard, kind } in routing.guard_flaws() {
        let guarded = format!("routes[{guard}], `{}`", echo(&routing.routes[guard].name));
        match kind {
            GuardFlawKind::OpenedForAll => items[route]
                .refuse(format!("opens the paths of {guarded}, to every client"))
                .accepted("`allow` in each route for these paths")
                .because("a route inside a guarded one is an exception, and clients choose their headers and parameters")
                .remedy(format!(
                    "repeat the guard of routes[{guard}] here; to open the paths, write `allow: [0.0.0.0/0, \"::/0\"]`"
                )),
            GuardFlawKind::Reached { path } => items[route]
                .warn(format!("the guards of {guarded}, also hold for some of its requests, such as `{}`", echo(&path)))
                .accepted("a route that lies wholly inside a guarded route's `match`, or apart from it")
                .because("no order of routes opens a guard")
                .remedy(format!(
                    "to free these requests, put a route with the conditions of both first, or make routes[{guard}] \
                     narrower; if the guards are meant, repeat them here, or move them to `front_door.rules`"
                )),
        }
    }
}

/// Like [`refuse_narrow_path`], for the guards of a route. Limits and headers of the start page alone are usual.
fn refuse_narrow_route(item: &Field<'_>, route: &RouteOptions, door: Option<&FrontDoor>) {
    let Some(path) = single_folder(route.matching.path.as_ref()) else { return };
    let judges_clients = route.key.demands_certificate()
        || door.is_some_and(|door| !door.allow.is_empty() || !door.deny.is_empty());
    let is_page = door.and_then(|door| door.answer.as_ref()).is_some_and(|it| it.status.as_u16() < 400);
    let exact = match path.trim_end_matches('/') {
        "" if judges_clients => "pattern: '^/$'".to_owned(),
        "" => return,
        bare if judges_clients || (door.is_some_and(FrontDoor::has_guard) && !is_page) => {
            format!("path: '{bare}', ignore_final_slash: true")
        }
        _ => return,
    };
    item.refuse(format!("`{path}` matches only this path, and nothing below it"))
        .accepted("a path, with `/**` at the end if it stands for everything below it")
        .because(format!("the route does not guard paths like `{path}x`"))
        .remedy(format!("write `{path}**` to guard them, too; for only this path, write `{exact}`"));
}

fn refuse_removed_header(item: &Field<'_>, conditions: &RouteConditions, removed: &[HeaderName]) {
    if let Some((name, _)) = conditions.headers.iter().find(|(name, _)| removed.contains(name)) {
        item.refuse(format!(
            "the condition for `{name}` never sees that header, because all requests lose it first"
        ))
        .accepted(
            "conditions for headers that are not in `front_door.request.remove`, and name no certificate",
        )
        .because("conditions see the headers that remain after these removals")
        .remedy("to use the header and then drop it, move it to `request.remove` of the routes");
    }
}
