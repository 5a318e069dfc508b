//! docs/guide/routes.md and docs/reference/routes.md.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;

use super::{Site, assert_route_refused, block, echoing, name_in, with_servers};
use crate::support::plain::{self, Server, ok};
use crate::support::{Client, Process, addr_of, free_port, raw, refused, run_ok};

/// A backend that names the target of each request in a header, also for a WebSocket.
fn target_server() -> Server {
    let respond = |request: &str| {
        let target = format!("Target: <{}>\r\n", request.split(' ').nth(1).unwrap());
        match request.contains("websocket") {
            true => format!("HTTP/1.1 101 Go\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n{target}\r\n"),
            false => ok("", &target),
        }
    };
    Server::answering("target", ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

fn site_with(backend: SocketAddr, routes: &str) -> Site {
    Site::start(&format!("pools: {{ a: ['{backend}'], b: ['{backend}'] }}\nroutes:{routes}\n"))
}

fn status(site: &Site, request_line: &str, body: &str) -> u16 {
    let fields = format!("Host: a\r\nConnection: close\r\nContent-Length: {}", body.len());
    let request = format!("{request_line} HTTP/1.1\r\n{fields}\r\n\r\n{body}");
    raw(&site.proxy.url, request.as_bytes())[9..12].parse().unwrap()
}

#[test]
fn routes_of_the_guide_match_by_header_pattern_method_and_query() {
    let servers = ["first-sync", "sessions", "web"].map(echoing);
    let site = Site::start(&with_servers(&block("guide/routes.md", "yaml"), 8000, &servers));
    let user = [("Authorization", "Bearer a")];
    for (target, server) in [
        ("/client/v3/sync", "first-sync"),
        ("/client/r0/sync?x=since", "first-sync"),
        ("/client/v3/sync?a&%73ince", "web"),
        ("/client/v3/sync/", "web"),
        ("/shard/v1/sessions/7/", "sessions"),
    ] {
        assert_eq!(site.server_of(target, &user), server, "{target}");
    }
    let url = format!("{}/client/v3/sync", site.proxy.url);
    assert_eq!(name_in(&site.client.send("POST", &url, &user, b"")), "web");
    assert_eq!(site.get("/", &[("User-Agent", "a BadBot/1")]).status, 403);
    let preflight = [("Origin", "https://a"), ("Access-Control-Request-Method", "GET")];
    assert_eq!(name_in(&site.client.send("OPTIONS", &url, &preflight, b"")), "web");
    let long = format!("/{}", "a".repeat(16 << 10));
    assert_eq!(site.get(&long, &[]).reason(), "value_too_long");
    assert_eq!(site.get("/", &[("User-Agent", &long)]).reason(), "value_too_long");

    let explain =
        |more: &[&str]| run_ok(&[&["explain", "--admin", &site.proxy.admin, "--request"], more].concat());
    let text = explain(&["/shard/v1/sessions/7/x?y"]);
    assert!(text.contains("rewritten  /v1/sessions/7/x?y\n") && text.contains("key        7\n"), "{text}");
    assert!(
        explain(&["/", "-H", "User-Agent: badbot"]).contains("403")
            && explain(&["curl -A badbot /"]).contains("403")
    );
}

#[test]
fn routes_match_by_lists_by_the_listeners_port_and_by_quoted_words() {
    let (dir, [first, second]) = (tempfile::tempdir().unwrap(), [free_port(), free_port()]);
    let (file, server) = (dir.path().join("proxy.yaml"), echoing("web"));
    let text = format!(
        "listen: {{ data: ['127.0.0.1:{first}', '127.0.0.1:{second}'], admin: '127.0.0.1:0' }}
pools: {{ web: ['{}'] }}
routes:
  - {{ match: {{ port: {second} }}, answer: {{ status: 201 }} }}
  - {{ match: {{ path: [/a, /b], host: [x, '*.y'] }}, answer: {{ status: 202 }} }}
  - {{ match: {{ headers: {{ Canary: 'true' }} }}, answer: {{ status: 203 }} }}
  - {{ match: {{ headers: {{ Canary: true }} }}, pool: web, cors: {{ origins: ['https://a'] }} }}
  - {{ match: {{ query: {{ q: a b }} }}, answer: {{ status: 207 }} }}",
        server.address
    );
    std::fs::write(&file, text).unwrap();
    let proxy =
        plain::wait_until_ready(Process::start(dir.path(), "proxy", &["proxy", file.to_str().unwrap()]));
    let host = format!("x:{second}");
    for (port, target, headers, expected) in [
        (second, "/", &[("Host", "x:1")][..], 201),
        (first, "/a", &[("Host", &host)], 202),
        (first, "/b", &[("Host", "w.y")], 202),
        (first, "/c", &[("Host", "x")], 404),
        (first, "/", &[("Canary", "false"), ("Canary", "true")], 203),
        (first, "/", &[("Canary", "false")], 200),
        (first, "/", &[("Origin", "https://a"), ("Access-Control-Request-Method", "GET")], 204),
        (first, "/?q=c&q=%61+b", &[], 207),
    ] {
        let response =
            Client::new().send("OPTIONS", &format!("http://127.0.0.1:{port}{target}"), headers, b"");
        assert_eq!(response.status, expected, "{target} {headers:?}");
    }
    assert!(run_ok(&["explain", "--admin", &proxy.admin, "--request", &host]).contains("response   201"));
    assert!(refused(&["explain", "--admin", &proxy.admin, "--request", "/"]).contains("depends on the port"));
}

#[test]
#[ignore = "needs curl"]
fn rewritten_target_arrives_byte_for_byte_over_http1_http2_a_websocket_and_at_the_backup() {
    let server = target_server();
    // This proxy is the backend of HTTP/2.
    let inner = site_with(server.address, " [{ pool: a, backup: b }]");
    let route = "path: '/shard/{version}/sessions/{id}/{rest...}' }, key: { path: id }, rewrite: '/{version}/sessions/{id}/{rest}'";
    let site = Site::start(&format!(
        "pools: {{ one: ['{}'], two: {{ list: ['{}'], upstream: {{ protocol: http2 }} }}, dead: ['127.0.0.1:{}'] }}
routes:
  - {{ match: {{ host: two, {route}, pool: two }}
  - {{ match: {{ host: dead, {route}, pool: dead, backup: one }}
  - {{ match: {{ {route}, pool: one }}\n",
        server.address,
        addr_of(&inner.proxy.url),
        free_port()
    ));
    let target = "/v1/sessions/a%2Fb/x?y=%20";
    for host in ["one", "two", "dead"] {
        for version in ["--http1.1", "--http2-prior-knowledge"] {
            let options = [
                "-si",
                version,
                "-H",
                &format!("Host: {host}"),
                &format!("{}/shard{target}", site.proxy.url),
            ];
            let head =
                String::from_utf8(Command::new("curl").args(options).output().unwrap().stdout).unwrap();
            assert!(head.contains(&format!("<{target}>")), "{host} {version}: {head}");
        }
    }
    for target in [target, "/v1/sessions/a/<é>?y=\"|\""] {
        let mut stream = TcpStream::connect(addr_of(&site.proxy.url)).unwrap();
        let fields = "Host: one\r\nUpgrade: websocket\r\nConnection: Upgrade";
        write!(stream, "GET /shard{target} HTTP/1.1\r\n{fields}\r\n\r\n").unwrap();
        let head: String =
            BufReader::new(stream).lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
        assert!(head.starts_with("HTTP/1.1 101") && head.contains(&format!("<{target}>")), "{head}");
    }
}

#[test]
fn guards_hold_through_patterns_and_rewrites() {
    let server = target_server();
    let site = site_with(
        server.address,
        r"
  - { match: { path: '/users/{id}/secrets' }, pool: a, allow: [192.0.2.1] }
  - { match: { pattern: '^/K%C3%B6rbe' }, pool: a, allow: [192.0.2.1] }
  - { match: { path: /ops/health }, rewrite: /internal/health, pool: a }
  - { match: { path: '/ops/{rest...}' }, rewrite: '/internal/{rest}', pool: a, deny: [127.0.0.1] }
  - { match: { path: /login }, pool: a, rate_limit: { requests: 1, per: 24h } }
  - { match: { path: '/own/{id}' }, rewrite: '/users/{id}/secrets', pool: a, allow: [127.0.0.1] }
  - { match: { path: '/u/{id}' }, rewrite: '/users/{id}', pool: a }
  - { match: { pattern: '^/api/(?<rest>.*)' }, rewrite: '/{rest}', pool: a, allow: [0.0.0.0/0, '::/0'] }
  - { match: { path: '/b/{id}' }, rewrite: '/users/{id}/secrets', pool: b }
  - { match: { pattern: ['^/event/[^/]+$', '^/db/[^_]'] }, pool: a }
  - { pool: b }",
    );
    for (path, expected) in [
        ("/Körbe", 403),
        ("/K%c3%b6rbe", 403),
        ("/api/login", 200),
        ("/api/l%6Fgin", 429),
        ("/api/internal", 403),
        ("/api/Internal/a%2Fb/..a", 403),
        ("/api/./%69nternal%2Fa", 403),
        ("/api/ops/a", 200),
        ("/ops/health", 200),
        ("/api/Körbe", 403),
        ("/own/7", 200),
        ("/b/7", 200),
        ("/u/7%2Fname", 200),
        ("/u/7%2Fsecrets", 403),
        ("/u/%2e%2e", 400),
        ("/api/users/7/secrets", 403),
        ("/api/users//7/%73ecrets;a", 403),
        ("/api//users", 200),
        ("/api//internal", 403),
        ("/event/%24a%2Fb%2F%2Fc", 200),
        ("/event/..%2Fa", 404),
        ("/db/%5Fall", 200),
    ] {
        assert_eq!(status(&site, &format!("GET {path}"), ""), expected, "{path}");
    }
    let explain =
        ["explain", "--admin", &site.proxy.admin, "--from", "127.0.0.1", "--request", "/api/internal/a"];
    assert!(run_ok(&explain).contains("response   403"));
}

#[test]
fn rewrite_to_a_path_with_guarded_headers_removes_them() {
    let server = echoing("a");
    let site = site_with(
        server.address,
        "
  - { match: { path: '/{page}' }, pool: a, request: { remove: [X-User], set: { X-Token: secret } } }
  - { match: { path: '/api/{rest...}' }, rewrite: '/{rest}', pool: a, backup: b, request: { add: { X-User: a } } }",
    );
    let seen = |path| site.get(path, &[("X-User", "forged"), ("X-Token", "forged")]).text();
    assert!(
        seen("/api/pay").contains("get /pay ")
            && !seen("/api/pay").contains("forged")
            && !seen("/api/pay").contains("secret")
    );
    assert!(seen("/api/other/page").contains("forged"));
}

#[test]
fn alias_replaces_only_the_guards_that_it_has_itself() {
    // The guard of the backend's path, the same kind on the alias, and the status if the first one holds.
    let kinds = [
        ("rate_limit: { requests: 1, per: 24h }", "rate_limit: { requests: 9, per: 24h }", 429),
        ("body_max: 1B", "body_max: 9B", 413),
        ("allow: [192.0.2.1]", "allow: [127.0.0.1]", 403),
        ("deny: [127.0.0.1]", "allow: [127.0.0.1]", 403),
        ("request: { remove: [A] }", "request: { set: { X-Forwarded-Prefix: /a } }", 200),
    ];
    let pairs =
        || kinds.iter().flat_map(|target| kinds.iter().map(move |alias| (target, alias.1))).enumerate();
    let routes = pairs().map(|(n, ((guard, ..), own))| {
        format!(
            "
  - {{ match: {{ path: '/new{n}/a/**' }}, pool: a, backup: b, {guard} }}
  - {{ match: {{ path: '/old{n}/a/ANY', method: GET }}, answer: {{}} }}
  - {{ match: {{ pattern: '^/old{n}/a/(?<rest>ANY)' }}, rewrite: '/new{n}/a/{{rest}}', pool: a, {own} }}"
        )
    });
    // The route in the middle hides the rewrite from `check`, so that the requests decide.
    let server = target_server();
    let site = site_with(server.address, &routes.collect::<String>());
    for (n, ((guard, same, refusal), own)) in pairs() {
        let [_, second] = [(); 2].map(|()| status(&site, &format!("PUT /old{n}/a/ANY"), "ab"));
        assert_eq!(second, if own == *same { 200 } else { *refusal }, "{guard} behind {own}");
    }
}

#[test]
fn rewrite_for_a_whole_host_meets_later_guards_whatever_other_pools_get() {
    let server = target_server();
    let site = site_with(
        server.address,
        "
  - { match: { host: a, pattern: '^/(?<rest>.*)' }, rewrite: '/app/{rest}', pool: a }
  - { match: { path: '/app/admin/**', method: GET }, pool: b }
  - { match: { path: /app/admin/help }, pool: a }
  - { match: { path: '/app/admin/**' }, pool: a, allow: [192.0.2.1] }
  - { match: { pattern: '^/app/[^/]+$', method: DELETE }, answer: { status: 405 } }",
    );
    let lines = ["GET /admin/a", "GET /%61dmin", "DELETE /logs", "GET /logs", "GET /admin/help"];
    assert_eq!(lines.map(|line| status(&site, line, "")), [403, 403, 405, 200, 200]);
}

#[test]
fn guards_of_one_tenant_do_not_hold_for_the_others() {
    let server = target_server();
    let site = site_with(
        server.address,
        "
  - { match: { path: '/{id}/admin/**' }, answer: { status: 403 } }
  - { match: { path: '/acme/{rest...}' }, rewrite: '/{rest}', pool: a, allow: [192.0.2.1] }
  - { match: { path: /zeta/search }, rewrite: /search, pool: a, body_max: 1B }
  - { match: { path: '/{id}/{rest...}' }, rewrite: '/{rest}', pool: a, backup: b }",
    );
    let paths = ["/acme/a", "/b/admin", "/zeta/search", "/b/a", "/b/search", "/b/users/admin"];
    assert_eq!(paths.map(|path| status(&site, &format!("PUT {path}"), "ab")), [403, 403, 413, 200, 200, 200]);
}

#[test]
fn preflight_takes_the_route_of_the_headers_that_it_names() {
    let servers = ["socket", "beta", "web"].map(echoing);
    let pools: String = servers.iter().map(|it| format!("{}: ['{}'], ", it.name, it.address)).collect();
    let site = Site::start(&format!(
        "pools: {{ {pools} }}
routes:
  - {{ match: {{ headers: {{ Upgrade: websocket }} }}, pool: socket }}
  - {{ match: {{ headers: {{ Origin: 'https://b' }} }}, pool: socket }}
  - {{ match: {{ headers: {{ Cookie: false }} }}, answer: {{ status: 401 }} }}
  - {{ match: {{ headers: {{ Env: old }} }}, answer: {{ status: 410 }} }}
  - {{ match: {{ headers: {{ Env: beta }} }}, pool: beta }}
  - {{ pool: web }}\n"
    ));
    let preflight = |names| {
        let headers = [
            ("Origin", "https://a"),
            ("Access-Control-Request-Method", "PUT"),
            ("Access-Control-Request-Headers", names),
        ];
        site.client.send("OPTIONS", &site.proxy.url, &headers, b"")
    };
    assert_eq!(["content-type, ENV", "x-env"].map(|names| name_in(&preflight(names))), ["beta", "web"]);
    let cors = "cors: { origins: ['https://a'] }";
    let inner =
        format!("{{ match: {{ headers: {{ Inner: true }} }}, pool: beta, allow: [192.0.2.1], {cors} }}");
    site.edit("{ pool: web }", &format!("{inner}\n  - {{ pool: web, {cors} }}"));
    assert_eq!(["env", "other", "inner"].map(|names| preflight(names).status), [204, 204, 403]);
}

#[test]
fn conversation_stays_at_one_backend_and_no_prompt_reaches_a_view() {
    let servers = ["m1", "m2", "m3", "m4"].map(echoing);
    let file =
        with_servers(&block("guide/recipes.md#Model servers and bounded load", "yaml"), 8000, &servers);
    let site = Site::start(&file);
    let url = format!("{}/v1/chat/completions", site.proxy.url);
    let server_of = |number: usize| {
        let body = |turns: usize| {
            let turn = format!(r#"{{"role":"user","content":"private {number}"}}"#);
            format!(r#"{{"messages":[{}],"model":"m"}}"#, vec![turn; turns].join(","))
        };
        let [first, later] =
            [1, 3_000].map(|turns| site.client.send("POST", &url, &[], body(turns).as_bytes()));
        assert!(name_in(&later) == name_in(&first) && later.text().ends_with(&body(3_000)));
        let text = run_ok(&["explain", "--admin", &site.proxy.admin, "--request", &url, "--body", &body(2)]);
        assert!(
            text.contains(&format!("choice     {}", name_in(&first))) && !text.contains("private"),
            "{text}"
        );
        name_in(&first)
    };
    assert!((0..8).map(server_of).collect::<BTreeSet<_>>().len() > 1);
    assert_eq!(site.get("/v1/models", &[]).status, 200);
}

#[test]
fn key_in_the_body_chooses_a_pool_and_counts_once_in_every_spelling_of_the_path() {
    let servers = ["one", "two"].map(echoing);
    let site = Site::start(&format!(
        "pools: {{ p-1: ['{}'], p-2: ['{}'] }}
routes:
  - {{ match: {{ path: /pool }}, key: {{ json: /k }}, pool: 'p-{{key}}', rate_limit: {{ requests: 2, per: 24h }} }}
  - {{ match: {{ path: /put }}, key: {{ json: /k }}, pool: p-1, rate_limit: [{{ requests: 2, per: 24h }}, {{ requests: 1, per: 24h, by: key }}] }}
  - {{ pool: p-1 }}\n",
        servers[0].address, servers[1].address
    ));
    let server_of =
        |body: &str| name_in(&site.client.put(&format!("{}/pool", site.proxy.url), body.as_bytes()));
    assert_eq!([r#"{"k":1}"#, r#"{"k":"\u0032"}"#].map(server_of), ["one", "two"]);
    let unsent = "PUT /pool HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 9\r\nConnection: close\r\n\r\n";
    assert!(raw(&site.proxy.url, unsent.as_bytes()).starts_with("HTTP/1.1 429"), "the body is not read");
    let put = |(path, key)| status(&site, &format!("PUT {path}"), &format!(r#"{{"k":{key}}}"#));
    assert_eq!(
        [("/put", 1), ("/put", 1), ("/%70ut", 1), ("/%70ut", 2), ("/put", 2)].map(put),
        [200, 429, 429, 200, 429]
    );
}

#[test]
fn file_with_too_many_patterns_is_refused() {
    assert_route_refused(
        &format!(
            "answer: {{}}, match: {{ query: {{ a: {{ pattern: a }} }}, pattern: [{}] }}",
            "a,".repeat(256)
        ),
        "at most 256 in the routes",
    );
}
