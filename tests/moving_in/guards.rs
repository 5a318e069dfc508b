//! docs/guide/headers-and-limits.md: the client, exemptions, variables, and what `ringway check` warns of.

use std::fs;
use std::sync::Arc;

use super::{Site, block, echoing, with_servers};
use crate::support::plain::Server;
use crate::support::{raw, run_ok};

#[test]
fn only_the_chosen_header_names_the_client_and_an_unknown_client_passes_no_allow() {
    let servers = [echoing("a")];
    let lines = |more| {
        format!(
            "trusted: [127.0.0.1/32]\nheaders: {{ x_forwarded: true{more} }}\n\
             routes: [{{ key: {{ host: true }}, allow: [127.0.0.1, '::ffff:10.0.0.0/104'] }}]"
        )
    };
    let [usual, chosen] =
        ["", ", client_address: Forwarded"].map(|more| Site::in_front_of(&servers, &lines(more)));
    let statuses = |headers: &[(&str, &str)]| [&usual, &chosen].map(|site| site.get("/", headers).status);
    assert_eq!(statuses(&[("Forwarded", "for=10.1.1.1")]), [200, 200]);
    assert_eq!(statuses(&[("Forwarded", "for=203.0.113.9")]), [403, 403]);
    assert_eq!(statuses(&[("Forwarded", "for=unknown")]), [403, 403]);
    assert_eq!(statuses(&[("Forwarded", "for=203.0.113.9"), ("X-Forwarded-For", "10.1.1.1")]), [200, 403]);
    let request =
        chosen.get("/", &[("Forwarded", "for=10.1.1.1;proto=https"), ("X-Forwarded-For", "10.6.6.6")]).text();
    assert!(
        request.contains("x-forwarded-for: 10.1.1.1, 127.0.0.1\r\n") && request.contains("-proto: https\r\n"),
        "{request}"
    );
}

#[test]
fn exempt_route_is_free_of_the_lists_and_limits_for_all_routes_but_opens_no_other_path() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "front_door: { allow: [192.0.2.1], rate_limit: { requests: 1, per: 1h }, body_max: 1B }\nroutes:\n  \
         - { match: { path: '/acme/**' }, key: { host: true }, exempt: [allow, rate_limit, body_max] }\n  \
         - { match: { path: /limited }, key: { host: true }, exempt: [allow] }\n  \
         - { match: { path: /ours }, key: { host: true }, exempt: [allow, rate_limit], \
             rate_limit: { requests: 1, per: 1h, except: [127.0.0.0/8] } }\n  \
         - { key: { host: true } }",
    );
    let statuses =
        ["/acme/a", "/acme/a", "/", "/acme/../a", "/limited", "/limited", "/ours", "/ours"].map(|path| {
            raw(
                &site.proxy.url,
                format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes(),
            )[9..12]
                .to_owned()
        });
    assert_eq!(statuses, ["200", "200", "403", "403", "200", "429", "200", "200"]);
    assert_eq!(site.client.put(&format!("{}/acme/a", site.proxy.url), b"long").status, 200);
}

#[test]
fn redirect_keeps_path_and_query_and_a_status_chooses_response_headers() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "front_door:\n  response:\n    - { status: [2xx, 304], set: { Cache-Control: max-age=9 } }\n    - { set: { Site: a } }\n\
         routes:\n  - { match: { path: '/old/{page...}' }, answer: { status: 301 }, response: { set: { Location: '/{page}{query}' } } }\n  \
         - { match: { host: www.example }, answer: { status: 308 }, response: { set: { Location: 'https://example{target}' } } }\n  \
         - { key: { host: true } }",
    );
    let location = |target, host| site.get(target, &[("Host", host)]).header("location").to_owned();
    assert_eq!(location("/old/a/b%20c?d=1", "a"), "/a/b%20c?d=1");
    assert_eq!(location("/old//far.example", "a"), "/far.example", "a client chooses no other site");
    assert_eq!(location("/x?y", "www.example"), "https://example/x?y");
    let [page, moved] = ["/", "/old/a"].map(|path| site.get(path, &[]));
    assert_eq!(
        [page.header("cache-control"), page.header("site"), moved.header("site")],
        ["max-age=9", "a", "a"]
    );
    assert!(!moved.headers.contains_key("cache-control"));
}

#[test]
fn removed_header_passes_neither_as_a_trailer_nor_in_an_interim_response() {
    let respond = |request: &str| {
        format!(
            "HTTP/1.1 103 Early\r\nServer: secret\r\nLink: </a>\r\n\r\n\
             HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: Server, Sum\r\n\r\n{:x}\r\n{request}\r\n\
             0\r\nServer: secret\r\nSum: 7\r\n\r\n",
            request.len()
        )
    };
    let servers = [Server::answering("a", ([127, 0, 0, 1], 0).into(), Arc::new(respond))];
    let site = Site::in_front_of(
        &servers,
        "front_door: { request: { remove: [X-User], add: { Cookie: b=2 } }, response: { remove: [Server] } }\n\
         routes: [{ key: { host: true } }]",
    );
    let request =
        b"POST / HTTP/1.1\r\nHost: a\r\nCookie: a=1\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\n\
                    Trailer: X-User\r\nConnection: close, TE\r\n\r\n1\r\nx\r\n0\r\nX-User: secret\r\n\r\n";
    let response = raw(&site.proxy.url, request).to_lowercase();
    assert!(!response.contains("secret"), "{response}");
    assert!(
        ["link: </a>", "sum: 7", "cookie: a=1; b=2\r\n"].iter().all(|part| response.contains(part)),
        "{response}"
    );
}

#[test]
fn check_warns_of_settings_that_cannot_be_meant() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (top, route, words) in [
        ("", "allow: [10.0.0.0/8], deny: [0.0.0.0/0]", "no client is admitted"),
        ("front_door: { allow: [10.0.0.0/8] }", "allow: [192.0.2.1]", "admits no client"),
        ("", "request: { set: { A: 'https://$host' } }", "variable of nginx"),
        ("", "match: { method: POST|PUT }", "name of one method"),
        ("", "match: { host: .example }", "write `*.example`"),
        ("", "match: { path: '/a/:id(x)' }", "write `{id}`"),
        ("", "request: { set: { Accept-Encoding: '' } }", "empty value"),
        (
            "",
            "cors: { origins: ['https://a.example'], credentials: true, expose: ['*'] }",
            "exposes no header",
        ),
        ("listen: { public_port: 443 }", "", "without `plain`"),
        ("", "key: { sticky_cookie: { name: __Host-a, path: /a } }", "`__Host-`"),
    ] {
        fs::write(
            &file,
            format!("{top}\npools: {{ a: ['127.0.0.1:1'] }}\nroutes: [{{ pool: a, {route} }}]\n"),
        )
        .unwrap();
        let printed = run_ok(&["check", file.path().to_str().unwrap()]);
        assert!(printed.contains("warning") && printed.contains(words), "{printed}");
    }
}

#[test]
fn headers_follow_the_route_of_each_reading_and_must_not_contradict_each_other() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "routes:\n  - { match: { path: '/open/**' }, key: { host: true }, request: { set: { Login: never } } }\n  \
         - { match: { path: '/t/{t}/**' }, key: { host: true }, request: { set: { Tenant: '{t}' } } }\n  \
         - { match: { path: '/f/{name}' }, key: { host: true } }\n  - { match: { path: '/f/**' }, answer: { status: 403 } }\n  \
         - { key: { host: true }, request: { set: { Login: always } } }",
    );
    let get = |target: &str, host: &str| {
        let request =
            format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nTenant: forged\r\nConnection: close\r\n\r\n");
        raw(&site.proxy.url, request.as_bytes())
    };
    for (target, part) in [
        ("/open/../secret", " 400 "),
        ("/%6fpen/a", " 400 "),
        ("/t/a/../b/x", " 400 "),
        ("/f/a%2Fb", " 403 "),
        ("/open/a/../b%2Fc", "login: never\r\n"),
        ("/t/%61/x/../y", "tenant: %61\r\n"),
    ] {
        assert!(get(target, "[::1]:80").contains(part), "{target}: {}", get(target, "a"));
    }
    assert!(get("/", "[admin.example]").contains(" 400 "));
}

#[test]
fn header_value_of_a_route_goes_only_to_requests_of_that_route() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "routes:\n  - { match: { host: www.example }, key: { host: true } }\n  \
         - { match: { path: '/api/**' }, key: { host: true }, request: { set: { Token: secret } } }\n  \
         - { match: { headers: { X-Key: k7 } }, key: { host: true }, request: { add: { Token: secret } } }\n  \
         - { key: { host: true } }",
    );
    let preflight =
        "Origin: https://a\r\nAccess-Control-Request-Method: GET\r\nAccess-Control-Request-Headers: x-key";
    for (line, header, has_secret) in [
        ("GET /api/a", "Host: a", true),
        ("GET /api//a%2Fb/../c", "Host: a", true),
        ("GET /b", "Host: a\r\nX-Key: k7", true),
        ("GET /api/../admin", "Host: a", false),
        ("GET /api/..%2fadmin", "Host: a", false),
        ("GET //admin/api/x", "Host: a", false),
        ("GET /api/a", "Host: www.example", false),
        ("OPTIONS /b", &format!("Host: a\r\n{preflight}"), false),
    ] {
        let request = format!("{line} HTTP/1.1\r\n{header}\r\nConnection: close\r\n\r\n");
        let response = raw(&site.proxy.url, request.as_bytes());
        let has_two_readings = line.contains("admin");
        assert!(
            response.starts_with(if has_two_readings { "HTTP/1.1 400" } else { "HTTP/1.1 200" }),
            "{request}{response}"
        );
        assert_eq!(response.contains("token: secret"), has_secret, "{request}{response}");
    }
}

#[test]
fn route_can_ignore_a_suffix_and_have_its_own_headers_for_head() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "routes:\n  - { match: { path: /login, ignore_suffix: true }, answer: { status: 403 } }\n  \
         - { match: { path: '/files/{rest...}', ignore_final_slash: true }, answer: { status: 403 } }\n  \
         - { match: { method: HEAD }, key: { host: true }, request: { set: { Kind: head } } }\n  \
         - { key: { host: true }, request: { set: { Kind: other } } }",
    );
    let statuses =
        ["/login.json", "/login%2Ehtml", "//login.a%2Eb", "/files", "/login/", "/login.json/a", "/logins"]
            .map(|path| site.get(path, &[]).status);
    assert_eq!(statuses, [403, 403, 403, 403, 403, 200, 200]);
    let head = raw(&site.proxy.url, b"HEAD /a HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
}

#[test]
fn only_a_parent_segment_keeps_a_request_from_the_pool_of_its_route() {
    let ([app, gate], rows) = (["app", "gate"].map(echoing), tempfile::NamedTempFile::new().unwrap());
    fs::write(&rows, "h1,app\nh2,gate\n").unwrap();
    let site = Site::start(&format!(
        "pools: {{ app: ['{}'], gate: ['{}'] }}\ntables: {{ t: {{ file: {} }} }}\nroutes:\n  \
         - {{ match: {{ path: '/admin/**' }}, pool: gate }}\n  - {{ match: {{ path: /page, method: GET }}, pool: gate }}\n  \
         - {{ match: {{ path: '/t/{{h}}/**' }}, key: {{ path: h }}, table: t }}\n  - {{ pool: app }}\n",
        app.address,
        gate.address,
        rows.path().display()
    ));
    let status = |start| {
        raw(&site.proxy.url, format!("{start} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes())
            [9..12]
            .to_owned()
    };
    assert_eq!(["GET /a/../admin/s", "GET /t/h1/../h2/x"].map(status), ["404"; 2]);
    assert_eq!(["GET /%61dmin/s", "GET //admin/s"].map(status), ["200"; 2]);
    assert_eq!(["GET /%61bout", "GET /t/h1/a/../b", "HEAD /page"].map(status), ["200"; 3]);
}

#[test]
fn key_with_encoded_slashes_is_served_unless_it_leads_out_of_its_route() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "routes: [{ match: { path: '/queues/{host}/jobs', ignore_suffix: true }, key: { path: host } }]",
    );
    let status = |key| site.get(&format!("/queues/{key}/jobs"), &[]).status;
    assert_eq!(["/", ".json"].map(|end| site.get(&format!("/queues/a%2Fb/jobs{end}"), &[]).status), [200; 2]);
    assert_eq!(["%2F", "%2Fa", "a%2f", ".%2Fa%2Fb", "a..b%2Fc", "1;2"].map(status), [200; 6]);
    assert_eq!(["..%2Fa", "a%2F%2E%2E%2F.."].map(status), [404; 2]);
}

#[test]
fn rule_of_the_guide_holds_for_every_route_and_explain_names_it() {
    let servers = ["web", "canary"].map(echoing);
    let file = with_servers(&block("guide/access-rules.md", "yaml"), 8000, &servers);
    let site = Site::start(&format!("{file}trusted: [127.0.0.1/32]\n"));
    let canary = ("X-Canary", "1");
    let statuses =
        ["/admin/users", "//Admin/users", "/admin/login", "/shop"].map(|it| site.get(it, &[canary]).status);
    assert_eq!(statuses, [403, 403, 200, 200]);
    let from = |client| site.get("/admin/users", &[canary, ("X-Forwarded-For", client)]).status;
    assert_eq!(["10.1.1.1", "unknown"].map(from), [200, 403]);
    let text =
        run_ok(&["explain", "--admin", &site.proxy.admin, "--from", "192.0.2.1", "--request", "/%61dmin"]);
    assert!(
        text.contains("because    front_door.rules[0] refuses the client for the path /admin\n"),
        "{text}"
    );

    let explain = |request| run_ok(&["explain", "--admin", &site.proxy.admin, "--request", request]);
    assert!(explain("/admin/users").contains("for some addresses, front_door.rules[0] refuses"));
    assert!(explain("/admin/users").contains("rule       { match: { path: '/admin/**', ignore_case: true"));
    assert!(!explain("/shop").contains("front_door.rules"));

    site.edit("except: { path: /admin/login }", "except: { headers: { X-Debug: false } }");
    let seen = site.get("/admin/users", &[("X_Debug", "forged")]);
    assert!(seen.status == 200 && !seen.text().contains("forged"), "{}", seen.text());
    assert_eq!(site.get("/admin/users", &[("X-Debug", "1")]).status, 403);
}

#[test]
fn earlier_route_opens_no_guard() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "routes:\n  - { match: { query: { room: true } }, key: { query: room } }\n  \
         - { match: { path: '/admin/**' }, key: { host: true }, allow: [10.0.0.0/8] }",
    );
    assert_eq!(["/admin/users?room=1", "/chat?room=1"].map(|path| site.get(path, &[]).status), [403, 200]);
}

#[test]
fn head_gets_the_headers_of_the_route_for_get() {
    let respond = |request: &str| {
        let kind =
            request.lines().find(|line| line.to_lowercase().starts_with("kind:")).unwrap_or("Kind: none");
        format!("HTTP/1.1 200 OK\r\n{kind}\r\nContent-Length: 0\r\n\r\n")
    };
    let servers = [Server::answering("a", ([127, 0, 0, 1], 0).into(), Arc::new(respond))];
    let site = Site::in_front_of(
        &servers,
        "routes:\n  - { match: { method: GET }, key: { host: true }, request: { set: { Kind: read } } }\n  \
         - { key: { host: true }, request: { set: { Kind: write } } }",
    );
    let kind = |method| {
        site.client.send(method, &site.proxy.url, &[("Kind", "forged")], b"").header("kind").to_owned()
    };
    assert_eq!(["GET", "HEAD", "PUT"].map(kind), ["read", "read", "write"]);
}
