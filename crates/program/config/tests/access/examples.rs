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
fn condition_for_a_header_that_the_front_door_removes_is_refused() {
    for door in [
        "front_door: { request: { remove: [X-From] }, rules: [RULE] }",
        "front_door: { request: { set: { X-From: '{certificate}' } }, rules: [RULE] }",
    ] {
        let rule = "{ match: { path: /rule }, except: { headers: { X-From: k7 } }, allow: [10.0.0.1] }";
        let routes =
            "routes: [{ match: { path: /rule }, pool: a }, { match: { headers: { X-From: k7 } }, pool: a }]";
        let problems = Site::load(&format!("{}\n{routes}", door.replace("RULE", rule))).err().unwrap();
        assert_eq!(problems.matches("error: ").count(), 2, "{problems}");
        assert_eq!(problems.matches("never sees that header").count(), 2, "{problems}");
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
fn earlier_route_frees_its_requests_from_a_guard_only_if_it_lies_inside() {
    for (earlier, line, expected) in [
        ("headers: { X-Canary: '1' }", "GET /admin/users", 403),
        ("headers: { X-Canary: '1' }", "GET /shop", 200),
        (r"pattern: '\.json$'", "GET /admin/users.json", 403),
        ("path: '/{tenant}/users'", "GET /admin/users", 403),
        ("method: HEAD", "HEAD /admin/users", 403),
        ("path: '/**'", "GET /admin/users", 403),
        ("pattern: '^/admin(/|$)'", "GET /admin/users", 403),
        ("path: /admin/login, ignore_case: true", "GET /Admin/login", 200),
        ("path: /admin/login", "GET /admin/login", 200),
        (r"pattern: '^/admin/static/.*\.css$'", "GET /admin/static/a.css", 200),
    ] {
        let site = Site::load(&format!("routes: [{{ match: {{ {earlier} }}, pool: b }}, {ADMIN}]")).unwrap();
        assert_eq!(status(&site, line, &[("x-canary", "1")]), expected, "{earlier}: {line}");
    }
}

#[test]
fn limit_holds_for_an_earlier_route_and_a_redirect_does_not() {
    for (later, expected) in
        [("pool: a, body_max: 1KB", 413), ("answer: { status: 404 }", 404), ("answer: { status: 304 }", 200)]
    {
        let earlier = "{ match: { query: { room: true } }, pool: b }";
        let site =
            Site::load(&format!("routes: [{earlier}, {{ match: {{ path: /login }}, {later} }}]")).unwrap();
        assert_eq!(status(&site, "POST /login?room=1", &[("content-length", "2000")]), expected, "{later}");
    }
}

#[test]
fn guard_holds_in_any_case_and_with_a_final_or_a_decoded_slash_and_an_exception_does_not() {
    let in_route = "routes: [{ match: { path: /a/open }, pool: a }, \
                    { match: { path: ['/a/{b}', /c%2Fd] }, pool: a, allow: [10.0.0.0/8] }, { pool: a }]";
    let rule = "{ match: { path: ['/a/{b}', /c%2Fd] }, except: { path: /a/open }, allow: [10.0.0.0/8] }";
    for site in [Site::load(in_route).unwrap(), with_rules(rule, "{ pool: a }").unwrap()] {
        let lines =
            ["GET /A/x", "GET /a/x/", "GET /c/d", "GET /a/OPEN", "GET /a/open/", "GET /a/open", "GET /b"];
        assert_eq!(lines.map(|line| status(&site, line, &[])), [403, 403, 403, 403, 403, 200, 200]);
    }
    let site = with_rules("{ match: { path: /a, ignore_case: false }, allow: [10.0.0.0/8] }", "{ pool: a }")
        .unwrap();
    assert_eq!(["GET /a", "GET /A"].map(|line| status(&site, line, &[])), [403, 200]);
}

#[test]
fn compiled_rule_is_printed_with_its_exceptions_and_without_their_values() {
    let hook = "{ match: { path: /admin/hook, query: { token: s3cret } }, pool: a }";
    let site =
        Site::load(&format!("routes: [{hook}, {{ match: {{ method: GET }}, pool: b }}, {ADMIN}]")).unwrap();
    let uri = &http::Uri::from_static("/admin/users");
    let head = crate::RoutingHead { method: &http::Method::GET, uri, headers: &http::HeaderMap::new() };
    let verdict =
        site.routing.judge_sample((head, crate::Bytes::new()), crate::SampleClient::default(), 8080);
    assert_eq!(
        verdict.for_some_addresses.unwrap().rule.unwrap(),
        "{ match: { path: '/admin/**', ignore_case: true, ignore_final_slash: true }, \
         except: [{ path: '/admin/hook', query: { 'token': [hidden] } }], allow: ['10.0.0.0/8'] }"
    );
}

#[test]
fn match_that_fits_no_usual_request_is_refused_for_a_guard_and_only_a_warning_elsewhere() {
    for flawed in [
        "method: 'GET|POST'",
        "method: ANY",
        "method: purge",
        "port: 81",
        "host: .example",
        "path: '/(a|b)'",
        "pattern: '^/%61'",
    ] {
        assert!(
            !Site::load(&format!("routes: [{{ match: {{ {flawed} }}, pool: a }}]"))
                .unwrap()
                .warnings
                .is_empty()
        );
        assert!(
            with_rules(&format!("{{ match: {{ {flawed} }}, allow: [10.0.0.1] }}"), "{ pool: a }").is_err(),
            "{flawed}"
        );
        for guard in ["allow: [10.0.0.1]", "rate_limit: { requests: 1 }", "request: { remove: [X-User] }"] {
            let text = format!("routes: [{{ match: {{ {flawed} }}, pool: a, {guard} }}]");
            assert!(Site::load(&text).is_err(), "{text}");
        }
    }
}

#[test]
fn guard_in_doubt_or_with_an_empty_variable_is_refused() {
    let pattern = "{ match: { pattern: '^/in/(?<r>q+)$' }, rewrite: '/{r}', pool: a, allow: [10.0.0.1] }";
    for (sections, message) in [
        ("routes: [{ pool: a, allow: '${NO_SUCH_LIST:-}' }]".to_owned(), "allow: has no value"),
        ("front_door: { allow: }\nroutes: [{ pool: a }]".to_owned(), "allow: has no value"),
        (format!("routes: [{{ name: open, match: {{ path: '/admin/**' }}, pool: a }}, {ADMIN}]"), "no request gets here"),
        (format!("routes: [{pattern}, {{ match: {{ pattern: '^/out/(?<r>[0-9]+)$' }}, rewrite: '/{{r}}', pool: a }}]"), "move that guard"),
        ("front_door: { rules: [{ except: { path: /a, host: }, allow: [10.0.0.1] }] }\nroutes: [{ pool: a }]".to_owned(), "host: has no value"),
    ] {
        let problems = Site::load(&sections).err().expect(&sections);
        assert!(problems.contains(message), "{problems}");
    }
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
        (
            format!("{{ {admin}, except: {{ path: '/admin/**' }}, {ALLOW} }}"),
            "error: front_door.rules[0]: except[0] fits",
        ),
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
fn lists_for_all_clients_hold_for_redis() {
    for (door, list_count) in [
        ("allow: [10.0.0.0/8]", 1),
        ("rules: [{ except: { path: /a }, allow: [10.0.0.0/8] }], allow: [10.1.0.0/16]", 2),
        ("rules: [{ match: { path: /a }, allow: [10.0.0.0/8] }]", 0),
    ] {
        let text = format!(
            "pools: {{ a: ['127.0.0.1:1'], r: {{ list: ['127.0.0.1:2'], redis: {{ listen: '127.0.0.1:3' }} }} }}\n\
             front_door: {{ {door} }}\nroutes: [{{ pool: a }}]"
        );
        let crate::Config::Proxy(config) = crate::load_str("site.yaml", &text).unwrap().config else {
            panic!("{text}")
        };
        assert_eq!(config.pools["r"].redis.as_ref().unwrap().allow.len(), list_count, "{door}");
    }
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
fn preflight_without_credentials_passes_a_guard_for_their_absence() {
    let guard = "{ match: { headers: { Authorization: false } }, answer: { status: 401 } }";
    let site = Site::load(&format!("routes: [{guard}, {{ pool: a }}]")).unwrap();
    let preflight = [("origin", "https://a"), ("access-control-request-method", "GET")];
    assert_eq!([status(&site, "OPTIONS /", &preflight), status(&site, "GET /", &[])], [200, 401]);
}

#[test]
fn guard_in_a_route_holds_for_a_parameter_that_ends_at_a_semicolon() {
    let guarded = "{ match: { query: { action: delete } }, pool: a, allow: [10.0.0.0/8] }";
    let site = Site::load(&format!("routes: [{guarded}, {{ pool: a }}]")).unwrap();
    let lines = ["GET /?action=delete;action=view", "GET /?a=1;action=delete", "GET /?a=1;action=view"];
    assert_eq!(lines.map(|line| status(&site, line, &[])), [403, 403, 200]);
}

#[test]
fn request_is_refused_if_the_rules_of_two_readings_give_a_header_different_values() {
    let site = Site::load(
        "routes:
           - { match: { path: '/admin/{page}' }, request: { set: { X-User: admin } }, pool: a }
           - { match: { pattern: '[.]json$' }, pool: a }
           - { request: { remove: [X-User] }, pool: a }",
    )
    .unwrap();
    let lines = ["GET /admin/users.json", "GET /users.json", "GET /;a=b/admin/users.json"];
    assert_eq!(lines.map(|line| status(&site, line, &[])), [200, 200, 400]);
}

#[test]
fn route_that_any_client_can_choose_opens_guarded_paths_only_if_it_says_so() {
    let load = |earlier: &str, more: &str| {
        Site::load(&format!("routes: [{{ match: {earlier}, pool: a{more} }}, {ADMIN}]"))
    };
    for earlier in [
        "{ path: '/admin/**', headers: { X-Canary: '1' } }",
        "{ path: '/admin/**', query: { beta: true } }",
        "{ path: '/admin/{rest...}' }",
        "{ pattern: '^/admin/' }",
    ] {
        assert!(load(earlier, "").err().expect(earlier).contains("to every client"), "{earlier}");
        let opened = load(earlier, ", allow: [0.0.0.0/0, '::/0']").unwrap();
        assert_eq!(status(&opened, "GET /admin/a?beta", &[("x-canary", "1")]), 200, "{earlier}");
    }
    for earlier in
        ["{ path: /admin/login }", "{ path: '/admin/**', method: GET }", "{ path: [/admin/login, /health] }"]
    {
        let site = load(earlier, "").unwrap();
        assert_eq!((status(&site, "GET /admin/login", &[]), site.warnings.len()), (200, 0), "{earlier}");
    }
}

#[test]
fn guard_that_reaches_into_an_earlier_route_is_named_until_a_route_frees_these_requests() {
    let acme = "{ match: { path: '/.well-known/**' }, pool: a }";
    let guarded = "{ match: { host: admin.example }, pool: a, allow: [10.0.0.0/8] }";
    let both = "{ match: { host: admin.example, path: '/.well-known/**' }, pool: a }";
    let canary = "{ match: { headers: { X-Canary: '1' } }, pool: a }";
    for (routes, expected) in [(acme, (403, 1)), (&format!("{both}, {acme}"), (200, 0)), (canary, (403, 0))] {
        let site = Site::load(&format!("routes: [{routes}, {guarded}]")).unwrap();
        let got = status(&site, "GET /.well-known/a", &[("host", "admin.example"), ("x-canary", "1")]);
        assert_eq!((got, site.warnings.len()), expected, "{routes}: {:?}", site.warnings);
    }
}

#[test]
fn path_of_a_guard_that_ends_with_a_slash_is_refused_and_the_printed_path_guards_it() {
    for sections in [
        "routes: [{ match: { path: '/users/{id}/' }, pool: a, allow: [10.0.0.1] }, { pool: a }]",
        "front_door: { rules: [{ match: { path: '/users/{id}/' }, allow: [10.0.0.1] }] }\nroutes: [{ pool: a }]",
    ] {
        let problems = Site::load(sections).err().expect(sections);
        let printed =
            problems.split("for only this path, write `").nth(1).unwrap().split('`').next().unwrap();
        let site = Site::load(&sections.replace("path: '/users/{id}/'", printed)).unwrap();
        assert_eq!(
            ["GET /Users/7/", "GET /users/7/x"].map(|line| status(&site, line, &[])),
            [403, 200],
            "{printed}"
        );
    }
}

#[test]
fn each_entry_of_a_guarded_list_holds_or_the_file_is_refused() {
    let canary = "headers: { X-C: '1' }";
    let allow = "allow: [10.0.0.1]";
    for (earlier, guarded) in [
        (
            "match: { path: ['/admin/**', '/app/**'] }".to_owned(),
            format!("match: {{ path: ['/admin/**', /m] }}, {allow}"),
        ),
        (
            format!("match: {{ path: '/admin/**', {canary} }}"),
            format!("match: {{ path: ['/admin/**', /m] }}, {allow}"),
        ),
        (
            format!("match: {{ host: a.example, {canary} }}"),
            format!("match: {{ host: [a.example, b.example] }}, {allow}"),
        ),
        (
            format!("match: {{ path: '/admin/**', {canary} }}"),
            format!("match: {{ pattern: '^/(a|admin)(/|$)' }}, {allow}"),
        ),
        (
            format!("match: {{ path: '/admin/**', {canary} }}, deny: [192.0.2.1]"),
            format!("match: {{ path: '/admin/**' }}, deny: [192.0.2.1], {allow}"),
        ),
    ] {
        match Site::load(&format!("routes: [{{ {earlier}, pool: a }}, {{ {guarded}, pool: a }}]")) {
            Ok(site) => assert_eq!(
                status(&site, "GET /admin/x", &[("host", "a.example"), ("x-c", "1")]),
                403,
                "{earlier}"
            ),
            Err(problems) => assert!(problems.contains("to every client"), "{problems}"),
        }
    }
}

#[test]
fn request_gets_400_exactly_if_the_routes_of_its_readings_write_different_headers() {
    let changes = [
        "",
        ", request: { set: { X-Real-IP: '{client}' } }",
        ", request: { add: { Key: a } }",
        ", request: { set: { Host: in } }",
    ];
    for (first, second) in changes.iter().flat_map(|first| changes.iter().map(move |second| (first, second)))
    {
        let routes = format!(
            "routes: [{{ match: {{ path: '/api/**', method: GET }}, pool: a{first} }}, {{ pool: a{second} }}]"
        );
        let site = Site::load(&routes).unwrap();
        let expected = if first == second { 200 } else { 400 };
        for line in ["GET /api/../admin", "GET /%61pi/x", "GET //api/x", "GET /x/%2e%2e/api/x"] {
            assert_eq!(status(&site, line, &[]), expected, "{line}: {routes}");
        }
        assert_eq!(
            ["GET /api/a%2Fb/../c", "GET /x//y"].map(|line| status(&site, line, &[])),
            [200; 2],
            "{routes}"
        );
    }
    let routes = "routes: [{ match: { path: '/api/**', method: GET }, pool: a, request: { set: { Key: a } } }, { pool: a }]";
    assert_eq!(status(&Site::load(routes).unwrap(), "HEAD /api/../admin", &[]), 400);
}

#[test]
fn folder_as_a_rewrite_or_as_the_path_of_any_guard_is_refused() {
    for route in [
        "match: { path: '/api/**' }, rewrite: /v1.0/",
        "match: { path: ['/api/**', /x] }, rewrite: /v1/",
        "match: { pattern: '^/api/' }, rewrite: /v1/",
        "match: { path: /admin/ }, key: { certificate: dns }",
        "match: { path: /api/ }, request: { remove: [X-User] }",
        "match: { host: a.example, path: / }, allow: [10.0.0.1]",
    ] {
        let problems =
            Site::load(&format!("routes: [{{ {route}, pool: a }}, {{ pool: a }}]")).err().expect(route);
        assert!(
            problems.contains("replaces the whole path") || problems.contains("nothing below it"),
            "{problems}"
        );
    }
}
