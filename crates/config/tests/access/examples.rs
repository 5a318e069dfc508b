//! Single files, for what the generated ones lack.

use crate::model::Request;
use crate::{STRANGER, Site};

const ADMIN: &str = "{ match: { path: '/admin/**' }, pool: a, allow: [10.0.0.0/8] }";

fn status(site: &Site, line: &'static str, headers: &[(&'static str, &str)]) -> u16 {
    let (method, target) = line.split_once(' ').unwrap();
    let headers = headers.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    site.decide(&Request { method, target: target.to_owned(), headers }, STRANGER).status()
}

fn with_rules(rules: &str, routes: &str) -> Result<Site, String> {
    Site::load(&format!("front_door: {{ rules: [{rules}] }}\nroutes: [{routes}]"))
}

#[test]
fn rule_for_a_clients_path_holds_although_a_rewrite_merges_slashes_or_drops_a_part() {
    let site = with_rules(
        "{ match: { path: [/api/login, '/t/{id}/admin/**'] }, allow: [10.0.0.0/8] }",
        "{ match: { path: '/api/{rest...}' }, rewrite: '/{rest}', pool: a },
         { match: { path: '/t/{id}/{rest...}' }, rewrite: '/{rest}', pool: b }",
    )
    .unwrap();
    let lines = [
        "GET /api//login;x/y",
        "GET /t/a%2Fb/admin%2Fx",
        "GET /t///admin",
        "GET /api//users",
        "GET /t/a/b%2Fc",
    ];
    assert_eq!(lines.map(|line| status(&site, line, &[])), [403, 400, 400, 200, 200]);
}

#[test]
fn preflight_that_only_names_a_secret_header_meets_the_guards_of_the_next_routes() {
    let preflight = [
        ("origin", "https://a"),
        ("access-control-request-method", "GET"),
        ("access-control-request-headers", "x-from"),
    ];
    for (condition, more, expected) in
        [("k7", "", 404), ("true", "", 200), ("k7", ", cors: { origins: ['https://a'] }", 204)]
    {
        let first = format!("{{ match: {{ headers: {{ X-From: {condition} }} }}, pool: a{more} }}");
        let site = Site::load(&format!("routes: [{first}, {{ answer: {{ status: 404 }} }}]")).unwrap();
        assert_eq!(status(&site, "OPTIONS /", &preflight), expected, "{first}");
    }
    let site =
        with_rules("{ except: { headers: { X-From: k7 } }, allow: [10.0.0.1] }", "{ pool: a }").unwrap();
    assert_eq!(
        [status(&site, "OPTIONS /", &preflight), status(&site, "GET /", &[("x-from", "k7")])],
        [403, 200]
    );
}

#[test]
fn condition_does_not_see_a_header_that_the_front_door_removes() {
    for door in [
        "front_door: { request: { remove: [X-From] }, rules: [RULE] }",
        "front_door: { request: { set: { X-From: '{certificate}' } }, rules: [RULE] }",
    ] {
        let rule = "{ match: { path: /rule }, except: { headers: { X-From: k7 } }, allow: [10.0.0.1] }";
        let routes =
            "routes: [{ match: { path: /rule }, pool: a }, { match: { headers: { X-From: k7 } }, pool: a }]";
        let site = Site::load(&format!("{}\n{routes}", door.replace("RULE", rule))).unwrap();
        assert_eq!(["GET /rule", "GET /"].map(|line| status(&site, line, &[("x-from", "k7")])), [403, 404]);
        assert_eq!(
            site.warnings.concat().matches("never sees that header").count(),
            2,
            "{:?}",
            site.warnings
        );
    }
}

#[test]
fn demand_for_a_certificate_holds_behind_a_rewrite() {
    let site = Site::load(
        "routes:
           - { match: { path: '/devices/**' }, key: { certificate: uri }, pool: a }
           - { match: { path: '/api/{rest...}' }, rewrite: '/{rest}', pool: a }",
    )
    .unwrap();
    assert_eq!(["GET /api/devices/7", "GET /api/users"].map(|line| status(&site, line, &[])), [403, 200]);
}

#[test]
fn earlier_route_gets_a_warning_unless_it_is_inside_apart_or_guarded_alike() {
    for (earlier, is_warned) in [
        ("{ match: { headers: { X-Canary: '1' } }, pool: b }", true),
        (r"{ match: { pattern: '\.json$' }, pool: a }", true),
        ("{ match: { path: '/{tenant}/users' }, pool: a }", true),
        ("{ match: { path: /admin/login, ignore_case: true }, pool: a }", true),
        ("{ match: { method: HEAD }, pool: a, allow: [10.0.0.0/7] }", true),
        ("{ match: { method: HEAD }, pool: a, allow: [10.1.0.0/16] }", false),
        ("{ match: { path: /admin/login, ignore_final_slash: true }, pool: a }", false),
        (r"{ match: { pattern: '^/admin/static/.*\.css$' }, pool: b }", false),
        ("{ match: { pattern: '^/(shop|administration)/' }, pool: b }", false),
        ("{ match: { query: { debug: true } }, answer: { status: 404 } }", false),
        (
            "{ match: { path: '/admin/**', query: { a: true } }, pool: b, allow: [10.0.0.0/8] },
             { match: { query: { a: true } }, pool: b }",
            false,
        ),
    ] {
        let site = Site::load(&format!("routes: [{earlier}, {ADMIN}]")).unwrap();
        assert_eq!(
            site.warnings.concat().contains("passes the `allow`"),
            is_warned,
            "{earlier}: {:?}",
            site.warnings
        );
    }
}

#[test]
fn limit_or_header_that_an_earlier_route_lacks_gets_a_warning() {
    for guard in ["rate_limit: { requests: 5 }", "body_max: 1KB", "request: { remove: [X-User] }"] {
        let overlaps = |own: &str| {
            let earlier = format!("{{ match: {{ query: {{ room: true }} }}, pool: b, {own} }}");
            let text = format!("routes: [{earlier}, {{ match: {{ path: /login }}, pool: a, {guard} }}]");
            Site::load(&text).unwrap().routing.guard_overlaps().len()
        };
        assert_eq!([overlaps(""), overlaps(guard)], [1, 0], "{guard}");
    }
}

#[test]
fn printed_rule_keeps_the_exceptions_and_hides_values() {
    let routes = format!(
        "{{ match: {{ path: /admin/login }}, pool: a }}, {{ match: {{ path: /admin/hook, query: {{ token: s3cret }} }}, pool: a }},
         {{ match: {{ headers: {{ X-Canary: '1' }} }}, pool: b }}, {ADMIN}"
    );
    let overlaps = Site::load(&format!("routes: [{routes}]")).unwrap().routing.guard_overlaps();
    let rule = overlaps[0].rule.as_ref().unwrap();
    assert!(!rule.contains("s3cret"), "{rule}");
    let site = with_rules(&rule.replace("[copy the value from the route]", "s3cret"), &routes).unwrap();
    assert_eq!(site.warnings, [""; 0]);
    let lines = ["GET /admin/users", "GET /admin/login", "GET /admin/hook?token=s3cret", "GET /shop"];
    assert_eq!(lines.map(|line| status(&site, line, &[("x-canary", "1")])), [403, 200, 200, 200]);
}

#[test]
fn rule_without_an_effect_is_named() {
    const ALLOW: &str = "allow: [10.0.0.0/8]";
    let admin = "match: { path: '/admin/**' }";
    for (rules, message) in [
        (format!("{{ {admin} }}"), "error: front_door.rules[0]: the rule has no effect"),
        (
            format!("{{ {admin}, allow: , deny: [10.0.0.1] }}"),
            "error: front_door.rules[0].allow: has no value",
        ),
        (format!("{{ {admin}, allow: [0.0.0.0/0, '::/0'] }}"), "has all addresses"),
        (format!("{{ {admin}, {ALLOW}, deny: [0.0.0.0/0] }}"), "no client is admitted"),
        (
            format!("{{ {admin}, except: {{ path: [/admin/a, /login] }}, {ALLOW} }}"),
            "`/login` of except[0] lies outside",
        ),
        (format!("{{ match: {{ host: a }}, except: {{ host: b }}, {ALLOW} }}"), "except[0] lies outside"),
        (format!("{{ {admin}, except: {{ pattern: '^/a' }}, {ALLOW} }}"), "fits every request"),
        (format!("{{ match: {{ path: /admin/ }}, {ALLOW} }}"), "write `/admin/**`"),
        (format!("{{ match: {{ path: /a%2Fb }}, {ALLOW} }}"), "does not guard the same path"),
        (
            format!("{{ {admin}, {ALLOW} }}, {{ match: {{ path: /admin/hook }}, allow: [192.0.2.1] }}"),
            "rules[1]: admits no client, together with rules[0]",
        ),
    ] {
        let said =
            with_rules(&rules, "{ pool: a }").map_or_else(|problems| problems, |site| site.warnings.concat());
        assert!(said.contains(message), "{message}: {said}");
    }
}

#[test]
fn rule_for_a_port_also_holds_at_the_unix_socket() {
    let site = with_rules("{ match: { port: 8080 }, allow: [10.0.0.0/8] }", "{ pool: a }").unwrap();
    let uri = &http::Uri::from_static("/");
    let head = crate::RoutingHead { method: &http::Method::GET, uri, headers: &http::HeaderMap::new() };
    let verdict =
        |port| site.routing.judge_sample((head, crate::Bytes::new()), crate::SampleClient::default(), port);
    let is_refused = |port| verdict(port).for_some_addresses.is_some();
    assert_eq!([8080, 0, 8081].map(is_refused), [true, true, false]);
}

#[test]
fn rule_ends_a_warning_only_if_its_exceptions_leave_the_guard_shut() {
    let canary = "{ match: { headers: { X-Canary: '1' } }, pool: b }";
    let routes = format!("{{ match: {{ path: /admin/login }}, pool: a }}, {canary}, {ADMIN}");
    for (except, is_warned) in [
        ("path: /shop", false),
        ("path: /admin/login", false),
        ("path: /admin/users", true),
        ("method: GET", true),
        ("pattern: '^/a'", true),
        ("host: www.example", true),
    ] {
        let site =
            with_rules(&format!("{{ except: {{ {except} }}, allow: [10.0.0.0/8] }}"), &routes).unwrap();
        assert_eq!(site.warnings.concat().contains("passes the `allow`"), is_warned, "{except}");
    }
}

#[test]
fn remedy_names_what_the_rule_closes_and_offers_the_exception() {
    let routes = "{ match: { path: '/.well-known/**' }, pool: b }, { match: { host: a }, pool: a, allow: [10.0.0.0/8] }";
    let overlaps = Site::load(&format!("routes: [{routes}]")).unwrap().routing.guard_overlaps();
    let offer = "{ path: '/.well-known/**' }";
    assert!(overlaps[0].remedy.contains(&format!("add `{offer}` to the rule's `except`")), "{overlaps:?}");
    let rule = overlaps[0].rule.as_ref().unwrap().replace("allow:", &format!("except: {offer}, allow:"));
    let site = with_rules(&rule, routes).unwrap();
    assert_eq!((status(&site, "GET /.well-known/a", &[("host", "a")]), site.warnings.len()), (200, 0));

    let blog = "{ match: { path: '/blog/{rest...}' }, rewrite: '/{rest}', pool: b }";
    let site =
        Site::load(&format!("routes: [{blog}, {{ match: {{ method: PUT }}, pool: a }}, {ADMIN}]")).unwrap();
    assert!(site.warnings.concat().contains("rewrites to its paths, as by routes[0]"), "{:?}", site.warnings);
}

#[test]
fn rule_for_all_clients_gets_a_warning_beside_redis() {
    let warnings = |rule: &str| {
        let text = format!(
            "pools: {{ a: ['127.0.0.1:1'], r: {{ list: ['127.0.0.1:2'], redis: {{ listen: '127.0.0.1:3' }} }} }}\n\
             front_door: {{ rules: [{{ {rule} allow: [10.0.0.0/8] }}] }}\nroutes: [{{ pool: a }}]"
        );
        format!("{:?}", ringway_config::load_str("site.yaml", &text).unwrap().warnings)
    };
    assert_eq!(
        ["", "match: { path: /a },"].map(|it| warnings(it).contains("clients of Redis")),
        [true, false]
    );
}

#[test]
fn last_route_with_404_or_a_redirect_refuses_no_usual_request() {
    for (first, last, line, expected) in [
        (r"pattern: '\.pdf$'", 404, "GET /f/a;b.pdf", 200),
        (r"pattern: '\.pdf$'", 403, "GET /f/a;b.pdf", 403),
        ("query: { tag: a }", 302, "GET /?tag=a&tag=b", 200),
        ("query: { tag: a }", 404, "GET /?tag=a&tag=b", 200),
        ("path: '/npm/{name}'", 302, "GET /npm/@s%2fn", 200),
        ("path: '/npm/{name}'", 302, "GET /npm/..%2fn", 302),
        ("path: '/npm/{name}'", 404, "GET /npm/..%2fn", 404),
    ] {
        let text =
            format!("routes: [{{ match: {{ {first} }}, pool: a }}, {{ answer: {{ status: {last} }} }}]");
        assert_eq!(status(&Site::load(&text).unwrap(), line, &[]), expected, "{text}: {line}");
    }
}

#[test]
fn page_or_redirect_swallows_no_path_whose_first_segment_could_be_a_host() {
    for (answer, line, expected) in [
        (201, "POST //webhook", 200),
        (302, "POST //webhook", 200),
        (302, "POST //api/old", 200),
        (302, "POST //old", 302),
        (403, "POST //api/old", 403),
    ] {
        let first = format!("{{ match: {{ path: [/, /old] }}, answer: {{ status: {answer} }} }}");
        let site = Site::load(&format!("routes: [{first}, {{ pool: a }}]")).unwrap();
        assert_eq!(status(&site, line, &[]), expected, "{answer}: {line}");
    }
}

#[test]
fn rewriting_route_stays_open_by_an_exception_for_both_its_paths() {
    let routes = "{ match: { path: '/api/{r...}' }, rewrite: '/v1/{r}', pool: b }, \
                  { match: { host: a }, pool: a, allow: [10.0.0.0/8] }";
    let warning = Site::load(&format!("routes: [{routes}]")).unwrap().warnings.concat();
    assert!(warning.contains("and also the paths that its `rewrite` gives"), "{warning}");
    let rule = "{ match: { host: a }, except: { path: ['/api/{r...}', '/v1/**'] }, allow: [10.0.0.0/8] }";
    let site = with_rules(rule, routes).unwrap();
    assert_eq!(["GET /api/x", "GET /v1/x"].map(|line| status(&site, line, &[("host", "a")])), [200, 403]);
}

#[test]
fn guard_in_a_route_holds_for_a_parameter_that_ends_at_a_semicolon() {
    let guarded = "{ match: { query: { action: delete } }, pool: a, allow: [10.0.0.0/8] }";
    let site = Site::load(&format!("routes: [{guarded}, {{ pool: a }}]")).unwrap();
    let lines = ["GET /?action=delete;action=view", "GET /?a=1;action=delete", "GET /?a=1;action=view"];
    assert_eq!(lines.map(|line| status(&site, line, &[])), [403, 403, 200]);
}
