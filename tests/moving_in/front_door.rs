//! docs/guide/headers-and-limits.md.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use super::{Site, assert_refused, assert_route_refused, block, echoing, name_in, replaced, with_servers};
use crate::support::plain::{Server, list, wait_until_ready};
use crate::support::{Client, Process, TIMEOUT, eventually, finish_with, free_port, raw, run_ok};

/// The head and the body of the response to `curl`, in lower case. `input` is its standard input.
fn curl(arguments: &[&str], input: &[u8]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--include", "--insecure"]).args(arguments);
    String::from_utf8_lossy(&finish_with(curl, TIMEOUT, input).stdout).to_lowercase()
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "expected `{part}` in:\n{text}"));
}

#[test]
#[ignore = "needs curl"]
fn site_of_the_page_redirects_answers_and_changes_headers() {
    const HSTS: &str = "strict-transport-security: max-age=31536000";
    let (rooms, certbot, dir) =
        ([echoing("r1"), echoing("r2")], echoing("certbot"), tempfile::tempdir().unwrap());
    let generated = rcgen::generate_simple_self_signed(["choir.example".to_owned()]).unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("choir.pem"), generated.cert.pem()).unwrap();
    fs::write(path("choir.key"), generated.signing_key.serialize_pem()).unwrap();
    let [secure, plain] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let file = replaced(
        &with_servers(&block("guide/headers-and-limits.md", "yaml"), 8000, &rooms),
        &[
            ("\"0.0.0.0:443\"", &format!("\"{secure}\", admin: \"127.0.0.1:0\"")),
            ("0.0.0.0:80", &plain),
            ("choir.pem", &path("choir.pem")),
            ("choir.key", &path("choir.key")),
            ("127.0.0.1:8402", &certbot.address.to_string()),
            ("200MB", "200KB"),
            ("set: { Strict", "set: { Location: /elsewhere, Strict"),
        ],
    );
    fs::write(path("proxy.yaml"), format!("{file}access_log: {{ to: {} }}\n", path("access.log"))).unwrap();
    let mut proxy = wait_until_ready(Process::start(dir.path(), "proxy", &["proxy", &path("proxy.yaml")]));

    let insecure = |target: &str| {
        Client::new().send("GET", &format!("http://{plain}{target}"), &[("Host", "choir.example")], b"")
    };
    for target in ["/r/7?x=1", "/no-route"] {
        let redirect = insecure(target);
        let location = format!("https://{}{target}", secure.replace("127.0.0.1", "choir.example"));
        assert_eq!((redirect.status, redirect.header("location")), (308, location.as_str()));
    }
    assert_eq!(name_in(&insecure("/.well-known/acme-challenge/abc")), "certbot");

    for version in ["--http1.1", "--http2"] {
        let send = |target: &str, more: &[&str], input: &[u8]| {
            curl(&[&[version, &format!("https://{secure}{target}")], more].concat(), input)
        };
        let forged = [
            "-H",
            "X-Real-IP: 1.2.3.4",
            "-H",
            "X-Site: evil",
            "-H",
            "X-Site: worse",
            "-H",
            "Origin: https://app.choir.example",
        ];
        let room = send("/r/7/song", &forged, b"");
        assert_has(&room, &["x-real-ip: 127.0.0.1\r\n", "x-site: choir\r\n", HSTS, "vary: origin"]);
        assert_has(&room, &["access-control-allow-origin: https://app.choir.example"]);
        assert!(!["1.2.3.4", "evil", "worse", "secret/1.0"].iter().any(|text| room.contains(text)), "{room}");
        assert_has(&send("/no-route", &[], b""), &[" 404", HSTS]);

        let ask = |origin| {
            send(
                "/r/7/song",
                &["-X", "OPTIONS", "-H", origin, "-H", "Access-Control-Request-Method: PUT"],
                b"",
            )
        };
        let preflight = ask("Origin: https://app.choir.example");
        assert_has(
            &preflight,
            &[" 204", "allow-origin: https://app", "allow-methods: put", "allow-headers: authorization"],
        );
        assert!(!ask("Origin: https://evil.example").contains("access-control-allow"));

        let upload = |bytes, more: &[&str]| send("/r/7/song", more, &vec![b'x'; bytes]);
        assert_has(&upload(200_000, &["--data-binary", "@-"]), &[" 200"]);
        assert_has(&upload(300_000, &["--data-binary", "@-"]), &[" 413", HSTS]);
        assert_has(&upload(300_000, &["--upload-file", "-"]), &[" 413"]);
    }
    drop(rooms);
    assert_has(
        &curl(&[&format!("https://{secure}/alive")], b""),
        &[" 200", "text/plain", HSTS, "\r\n\r\nfine"],
    );
    assert_has(&curl(&[&format!("https://{secure}/r/7/song")], b""), &[" 50", HSTS]);
    proxy.process.stop();
    let log = fs::read_to_string(path("access.log")).unwrap();
    assert!(log.contains("/r/7/song") && !log.contains("/alive"), "{log}");
}

#[test]
fn announced_body_above_the_limit_is_refused_before_it_is_sent() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(&servers, "routes: [{ key: { host: true }, body_max: 200MB }]");
    let head = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 300000000\r\nExpect: 100-continue\r\n\r\n";
    assert!(raw(&site.proxy.url, head).starts_with("HTTP/1.1 413"));
}

#[test]
fn headers_of_a_route_follow_those_of_all_routes_and_a_reload_changes_them() {
    let servers = [echoing("a")];
    let lines = "front_door: { request: { set: { X-Site: all }, remove: [Cookie] } }\nroutes:\n  - key: { cookie: id }\n    \
                 request: { set: { Host: inner.example }, add: { X-Site: \"{scheme}://{host}\" } }\n    response: { add: { Server: ringway } }";
    let site = Site::in_front_of(&servers, lines);
    let answer =
        site.get("/", &[("Cookie", "id=7"), ("Host", "shop.example:8080"), ("Connection", "X-Site")]);
    assert_has(
        &answer.text(),
        &["x-site: all\r\nx-site: http://shop.example\r\n", "host: inner.example\r\n"],
    );
    assert!(
        !answer.text().contains("cookie") && answer.text().matches("host:").count() == 1,
        "{}",
        answer.text()
    );
    assert_eq!(answer.headers.get_all("server").iter().count(), 2);
    let absolute = raw(
        &site.proxy.url,
        b"GET http://far.example/ HTTP/1.1\r\nHost: far.example\r\nConnection: close\r\n\r\n",
    );
    assert!(absolute.contains("host: inner.example") && absolute.matches("host:").count() == 1, "{absolute}");

    let file = site.dir.path().join("proxy.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("X-Site: all", "X-Site: new")).unwrap();
    assert_has(&run_ok(&["reload", "--admin", &site.proxy.admin]), &["front_door"]);
    assert_has(&site.get("/", &[]).text(), &["x-site: new\r\n"]);
}

#[test]
fn addresses_are_allowed_and_denied_as_a_trusted_proxy_names_them() {
    let servers = [echoing("a")];
    let routes = "front_door: { deny: [10.0.0.9] }\nroutes:\n  \
                  - { match: { path: /inner }, key: { query: k }, allow: [10.0.0.0/8, \"2001:db8::/32\"] }\n  - { key: { host: true } }";
    let (trusting, wary) = (format!("trusted: [127.0.0.1/32]\n{routes}"), routes);
    let sites = [trusting.as_str(), wary].map(|lines| Site::in_front_of(&servers, lines));
    let status = |site: usize, target, client| sites[site].get(target, &[("X-Forwarded-For", client)]).status;
    assert_eq!(
        ["10.1.2.3", "2001:db8::7", "11.0.0.1", "10.0.0.9"].map(|client| status(0, "/inner?k=1", client)),
        [200, 200, 403, 403]
    );
    assert_eq!(
        [status(0, "/", "11.0.0.1"), status(0, "/", "10.0.0.9"), status(0, "/inner", "11.0.0.1")],
        [200, 403, 403]
    );
    assert_eq!(status(1, "/inner?k=1", "10.1.2.3"), 403, "a client cannot name its own address");
}

#[test]
fn rate_limit_lets_exactly_the_announced_requests_pass_in_all_workers() {
    let servers = [echoing("a")];
    let site = Site::in_front_of(
        &servers,
        "edge: { workers: 4 }\ntrusted: [127.0.0.1/32]\nroutes:\n  - key: { query: k }\n    \
         rate_limit: [{ requests: 20, per: 1h }, { requests: 30, per: 1h, by: key }]",
    );
    // Each request has a connection of its own, so all workers get some.
    let get = |client, key| {
        Client::new().send(
            "GET",
            &format!("{}/?k={key}", site.proxy.url),
            &[("X-Forwarded-For", client)],
            b"",
        )
    };
    for left in (0..20).rev() {
        let answer = get("10.0.0.1", "a");
        assert_eq!((answer.status, answer.header("ratelimit-policy")), (200, "\"client-3600s\";q=20;w=3600"));
        assert_has(answer.header("ratelimit"), &[&format!("\"client-3600s\";r={left};t=3")]);
    }
    let refused = get("10.0.0.1", "b");
    assert_eq!((refused.status, refused.reason().as_str()), (429, "rate_limited"));
    assert!(refused.header("ratelimit").ends_with(&format!("r=0;t={}", refused.header("retry-after"))));
    assert_eq!((0..15).filter(|_| get("10.0.0.2", "a").status == 200).count(), 10);
    assert_eq!(get("10.0.0.2", "b").status, 200);
}

#[test]
fn chosen_status_is_repeated_at_the_next_server_unless_that_could_do_harm() {
    let refusal = |_: &str| "HTTP/1.1 429 No\r\ncontent-length: 4\r\n\r\nfull".to_owned();
    let servers = [Server::answering("full", ([127, 0, 0, 1], 0).into(), Arc::new(refusal)), echoing("free")];
    let routes = "routes:\n  - { match: { path: /once }, key: { query: k } }\n  - { key: { query: k }, retry_on: [429] }";
    let site = Site::in_front_of(&servers, routes);
    let key = (0..).find(|key| site.get(&format!("/once?k={key}"), &[]).status == 429).unwrap();
    let url = format!("{}/?k={key}", site.proxy.url);
    assert_eq!(name_in(&site.client.get(&url)), "free");
    assert_has(&site.client.put(&url, b"value").text(), &["free\n", "\r\n\r\nvalue"]);
    assert_eq!(site.client.send("POST", &url, &[], b"order").text(), "full");
    assert_eq!(site.client.put(&url, &[0; 100_000]).text(), "full");
    let metrics = site.client.get(&format!("{}/metrics", site.proxy.admin)).text();
    assert_has(&metrics, &["ringway_retries_total{reason=\"upstream_status\"} 2\n"]);
    assert_eq!(Site::in_front_of(&servers[..1], routes).get("/?k=1", &[]).text(), "full");
}

#[test]
fn backup_pool_serves_only_while_the_own_servers_are_away() {
    let (own, spare) = (Server::start("own"), echoing("spare"));
    let site = Site::start(&format!(
        "backends:\n  failover: true\n  list:\n{}pools: {{ spare: [\"{}\"] }}\nroutes: [{{ key: {{ query: k }}, without_key: any, backup: spare }}]\n",
        list(&[&own]),
        spare.address
    ));
    assert_eq!(site.server_of("/?k=1", &[]), "own");
    let address = own.address;
    drop(own);
    assert_eq!([site.server_of("/?k=1", &[]), site.server_of("/", &[])], ["spare", "spare"]);
    assert_has(
        &site.client.send("POST", &format!("{}/?k=1", site.proxy.url), &[], b"order").text(),
        &["spare\n", "order"],
    );
    let _own = Server::start_at("own", address);
    eventually("the own server is used again", || (site.server_of("/?k=1", &[]) == "own").then_some(()));
}

#[test]
fn backup_pool_gets_no_request_that_a_server_may_have_executed() {
    let broken = Server::answering(
        "broken",
        ([127, 0, 0, 1], 0).into(),
        Arc::new(|_: &str| "no HTTP\r\n\r\n".to_owned()),
    );
    let spare = echoing("spare");
    let lines = format!(
        "pools: {{ spare: [\"{}\"] }}\nroutes: [{{ key: {{ host: true }}, backup: spare }}]",
        spare.address
    );
    let servers = [broken];
    let site = Site::in_front_of(&servers, &lines);
    assert_eq!(site.client.send("POST", &site.proxy.url, &[], b"order").status, 502);
}

#[test]
fn invalid_settings_of_the_front_door_are_refused_with_their_cause() {
    for (settings, words) in [
        ("request: { set: { Transfer-Encoding: chunked } }", "belongs to the connection"),
        ("response: { remove: [content-length] }", "belongs to the connection"),
        ("request: { remove: [Host] }", "`Host` only in `set`"),
        ("request: { set: { A: \"{remote_addr}\" } }", "there is no variable"),
        ("response: { set: { A: \"a\\r\\nB: c\" } }", "line end"),
        ("rate_limit: { requests: 0 }", "to refuse all"),
        ("response: { remove: [X-*] }", "no wildcard"),
        ("rate_limit: { requests: 1, per: 1500ms }", "whole number of seconds"),
        ("cors: { origins: [\"*\"], credentials: true }", "cannot be used with the origin"),
        ("cors: { origins: [app.example] }", "is no origin"),
        ("body_max: 0", "no limit in nginx"),
        ("exempt: [cors]", "no list or limit"),
        ("response: { status: 7xx, remove: [A] }", "is no status"),
        ("allow: []", "allow"),
        ("deny: [everyone]", "a range like"),
        ("answer: { status: 204, body: a }", "has no body"),
        ("retry_on: [200]", "no status of an error"),
        ("backup: none", "none"),
        ("busy: { above: 125 }", "write 1.25"),
    ] {
        assert_route_refused(&format!("key: {{ host: true }}, {settings}"), words);
    }
    assert_refused(
        "listen: { plain: \"127.0.0.1:80\" }\npools: { a: [\"127.0.0.1:1\"] }\nroutes: [{ pool: a }]",
        "has no `tls`",
    );
}

#[test]
fn other_spelling_of_a_path_does_not_avoid_the_checks_of_its_route() {
    let servers = [echoing("a")];
    let routes = r#"routes:
  - { match: { path: "/open/{name}/**" }, key: { path: name } }
  - { match: { path: "/admin/**" }, key: { host: true }, allow: [192.0.2.1] }
  - { match: { path: "/{name}" }, key: { path: name } }
  - { name: rest, answer: { status: 404 } }"#;
    let site = Site::in_front_of(&servers, routes);
    let status = |path: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        raw(&site.proxy.url, request.as_bytes())[9..12].to_owned()
    };
    assert_eq!(
        ["/admin/x", "/a%2Fb", "/open/%61/b//c/../d", "/other/x"].map(status),
        ["403", "200", "200", "404"]
    );
    for path in ["/admin%2fx", "/%61dmin", "/admin;a", "/open/a/../../admin/x"] {
        assert_eq!(status(path), "403", "{path}");
    }
    assert_eq!(["//admin/x", "/open/%2e%2E/other/x"].map(status), ["404", "404"]);
    let explain = |path: &str| {
        let url = format!("{}{path}", site.proxy.url);
        run_ok(&["explain", "--request", &url, "--from", "192.0.2.2", "--admin", &site.proxy.admin])
    };
    assert_has(&(explain("/admin/x") + &explain("/other/x")), &["response   403", "response   404"]);
}

#[test]
fn request_without_a_key_reaches_the_backup_when_all_servers_refuse() {
    let (spare, [one, other]) = (echoing("spare"), [(); 2].map(|()| free_port()));
    let site = Site::start(&format!(
        "pools:\n  own: {{ list: {{ a: '127.0.0.1:{one}', b: '127.0.0.1:{other}' }}, health: {{ check: none }} }}\n  \
         spare: ['{}']\nroutes: [{{ match: {{ path: /alone }}, pool: own }}, {{ pool: own, backup: spare }}]\n",
        spare.address
    ));
    assert_eq!(site.get("/alone", &[]).reason(), "upstream_refused");
    assert_eq!(site.server_of("/", &[]), "spare");
}

#[test]
fn reload_keeps_the_counts_of_a_limit_and_its_refusals_stay_out_of_caches() {
    let servers = [echoing("a")];
    let lines = "front_door: { rate_limit: { requests: 2, per: 1h }, response: { set: { Cache-Control: max-age=9 } } }\n\
                 routes: [{ key: { target: true }, rate_limit: { requests: 1, per: 1h, by: key } }]";
    let site = Site::in_front_of(&servers, lines);
    assert_eq!(site.get("/a", &[]).header("cache-control"), "max-age=9");
    run_ok(&["reload", "--admin", &site.proxy.admin]);
    let [by_key, served, by_client] = ["/a", "/b", "/c"].map(|path| site.get(path, &[]));
    assert_eq!(served.status, 200, "a refused request uses up no other limit");
    for refused in [by_key, by_client] {
        assert_eq!((refused.status, refused.header("cache-control")), (429, "no-store"));
    }
}
