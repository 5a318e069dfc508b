//! docs/reference/access-rules.md, "Readings": generated requests go through a proxy to nginx, Express and Flask.
//!
//! The servers say which of their handlers has run, so the test does not rely on the proxy's idea of them.

#![expect(clippy::print_stdout, reason = "the long run reports its figures")]

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use ringway_base::Rng;

use super::Site;
use crate::support::{Process, free_port, raw};

/// Number of requests, unless `RINGWAY_SPELLINGS` has another.
const SPELLINGS: usize = 3_000;

const NGINX: &str = r#"events {}
http {
  access_log off; client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4; scgi_temp_path t5;
  underscores_in_headers on; ignore_invalid_headers off;
  add_header Seen "$handler$http_x_user$http_x_role";
  server { listen 127.0.0.1:PORT; server_name inner.example; set $handler guarded; return 200; }
  server {
    listen 127.0.0.1:PORT default_server;
    location ~ ^/(admin/|(login|upload|status|v1/models:reload)$) { set $handler guarded; return 200; }
    location = /report { set $handler open; if ($request_method != POST) { set $handler guarded; } return 200; }
    location /public/ { set $handler public; return 200; }
    location / { set $handler open; return 200; }
  }
}"#;

const EXPRESS: &str = r#"const express = require("express"), app = express();
const handler = name => (request, response) =>
  response.set("Seen", name + (request.get("x-user") ?? "") + (request.get("x-role") ?? "")).end();
app.use((request, response, next) =>
  /^inner\.example\.?$/i.test(request.hostname) ? handler("guarded")(request, response) : next());
app.use("/admin", express.Router().use(handler("guarded")));
app.all(["/login", "/upload", "/status", /^\/v1\/models:reload$/], handler("guarded"));
app.get("/report", handler("guarded"));
app.use("/public", handler("public"));
app.use(handler("open"));
app.listen(PORT, "127.0.0.1");"#;

const FLASK: &str = r#"import logging
from flask import Flask, request
logging.disable()
app = Flask("site")
def handler(name):
    name = "public" if name == "open" and request.path.startswith("/public/") else name
    name = "guarded" if request.host.partition(":")[0].lower().rstrip(".") == "inner.example" else name
    return "", {"Seen": name + request.headers.get("X-User", "") + request.headers.get("X-Role", "")}
def add(name, paths, methods=("GET", "POST")):
    for path in paths:
        app.add_url_rule(path, f"{name} {path}", lambda **_: handler(name), methods=methods)
add("guarded", ["/admin/", "/admin/<path:rest>", "/login", "/upload", "/status", "/v1/models:reload"])
add("guarded", ["/report"], ["GET"])
add("open", ["/", "/<path:rest>"])
app.run("127.0.0.1", PORT)"#;

/// Each kind of guard once, and then a route for everything else.
const GUARDING_ROUTES: &str = r#"
  - { match: { host: inner.example }, pool: site, allow: [192.0.2.1] }
  - { match: { path: "/admin/**", LIKE_EXPRESS }, pool: site, allow: [192.0.2.1] }
  - { match: { path: "/v1/models:reload", LIKE_EXPRESS }, pool: site, deny: [127.0.0.1] }
  - { match: { path: /login, LIKE_EXPRESS }, pool: site, rate_limit: { requests: 1, per: 24h } }
  - { match: { path: /upload, LIKE_EXPRESS }, pool: site, body_max: 1B }
  - { match: { path: /status, LIKE_EXPRESS }, answer: { status: 410 } }
  - { match: { path: /report, method: GET, LIKE_EXPRESS }, pool: site, allow: [192.0.2.1] }
  - { pool: site }"#;
/// The absence of other routes is the only guard.
const ONLY_ROUTE: &str = r#" [{ match: { path: "/public/**", host: www.example }, pool: site }]"#;
/// The guards are patterns. Those under `/t/{tenant}` know only the client's path, and those of `/api` only the backend's.
const REWRITING_ROUTES: &str = r#"
  - { match: { host: inner.example }, pool: site, allow: [192.0.2.1] }
  - { match: { pattern: '^/t/[^/]*/GUARDED', ignore_case: true }, pool: twin, allow: [192.0.2.1] }
  - { match: { pattern: '^/t/[^/]*/(?<rest>.*)' }, rewrite: "/{rest}", pool: twin }
  - { match: { pattern: '^/GUARDED', ignore_case: true }, pool: site, allow: [192.0.2.1] }
  - { match: { pattern: '^/api/(?<rest>.*)' }, rewrite: "/{rest}", pool: site }
  - { match: { path: "/files/{rest...}" }, rewrite: "/public/{rest}", pool: twin }
  - { pool: site }"#;
const GUARDED_PATTERN: &str = "(admin(/|$)|(login|upload|status|report|v1/models:reload)/?$)";
/// The same paths as rules, with routes that take requests by other properties, and with the rewrites.
const RULES: &str = r#"rules: [
  { match: { host: inner.example }, allow: [192.0.2.1] },
  { match: { path: ["/admin/**", /login, /upload, /status], LIKE_EXPRESS }, except: { path: /admin/a }, allow: [192.0.2.1] },
  { match: { path: "/v1/models:reload", LIKE_EXPRESS }, deny: [127.0.0.1] },
  { match: { path: /report, method: GET, LIKE_EXPRESS }, allow: [192.0.2.1] }],"#;
const ROUTES_BESIDE_RULES: &str = r#"
  - { match: { pattern: '^/t/[^/]*/(?<rest>.*)' }, rewrite: "/{rest}", pool: twin }
  - { match: { path: "/api/{rest...}" }, rewrite: "/{rest}", pool: site }
  - { match: { path: "/files/{rest...}" }, rewrite: "/public/{rest}", pool: twin }
  - { match: { headers: { X-Role: true } }, pool: site }
  - { match: { pattern: 's$' }, pool: site }
  - { pool: site }"#;
/// What clients put before a path for these routes.
const PREFIXES: [&str; 10] = ["", "", "/api", "/api", "/files", "/t/a", "/t/a%2Fb", "/t/.", "/t/", "/t/a;b"];

const GUARDED_PATHS: [&str; 7] =
    ["/admin/", "/admin/users", "/v1/models:reload", "/login", "/upload", "/status", "/report"];
const OPEN_PATHS: [&str; 4] = ["/public/a:b/c", "/public/logo.png", "/v1/models:list", "/about"];

struct Spelling {
    request: String,
    /// The same with one of [`PREFIXES`].
    prefixed: String,
    /// No guarded name occurs in it, and all of it is well-formed.
    breaks_no_guard: bool,
    /// It also begins with `/public/` as it is sent, and has no dot segment.
    is_public: bool,
}

struct Speller(Rng);

impl Speller {
    fn pick<'t>(&mut self, texts: &[&'t str]) -> &'t str {
        texts[self.0.below(texts.len() as u64) as usize]
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.0.below(count) == 0
    }

    /// Encodes some bytes, or changes their case.
    fn respelled(&mut self, text: &str, one_in: u64) -> String {
        let respell = |letter: char| match self.0.below(one_in * 3) {
            0 => format!("%{:02x}", letter as u8),
            1 => format!("%{:02X}", letter as u8),
            2 => letter.to_ascii_uppercase().to_string(),
            _ => letter.to_string(),
        };
        text.chars().map(respell).collect()
    }

    fn path(&mut self, plain: &str) -> String {
        const SEPARATORS: [&str; 14] = [
            "//",
            "/./",
            "/x/../",
            "/%2e/",
            "/x/%2E%2e/",
            "/x/.%2e/",
            "%2F",
            "%2f%2F",
            "\\",
            "%5C",
            "/;a/",
            ";a=b/",
            "/x/..;/",
            "/x//../",
        ];
        const DETOURS: [&str; 7] = [
            "/public/..",
            "/public/%2e%2e",
            "/public/a%2F..%2F..",
            "/public/..%2F.",
            "/public//..",
            "/public/a/../..",
            "//x",
        ];
        const ENDS: [&str; 12] =
            ["/", "//", "/.", "/x/..", "%2F", ";a", "?", "?a=/../b", "#a", "%00", "%", "%20"];
        let mut path = if self.one_in(5) { self.pick(&DETOURS) } else { "" }.to_owned();
        for segment in plain.split('/').skip(1) {
            let separator = if self.one_in(4) { self.pick(&SEPARATORS) } else { "/" };
            path += if path.is_empty() && !separator.starts_with('/') { "/" } else { "" };
            path += &(separator.to_owned() + &self.respelled(segment, 12));
        }
        path + if self.one_in(4) { self.pick(&ENDS) } else { "" }
    }

    /// A host, and whether it is well-formed.
    fn host(&mut self, plain: &str) -> (String, bool) {
        let (end, is_malformed) = match self.0.below(12) {
            0 => (
                self.pick(&[
                    ":80:80",
                    ":x",
                    "..",
                    ":80.",
                    "/",
                    "@www.example",
                    " www.example",
                    ".:80:",
                    ",a",
                ]),
                true,
            ),
            1..4 => (self.pick(&[":80", ".", ".:8080", ":", ":0080"]), false),
            _ => ("", false),
        };
        let name = if self.one_in(6) { self.respelled(plain, 10) } else { plain.to_owned() };
        (name + end, !is_malformed)
    }

    fn spelling(&mut self) -> Spelling {
        let (has_open_path, has_open_host) = (self.one_in(2), !self.one_in(6));
        let plain = self.pick(if has_open_path { &OPEN_PATHS } else { &GUARDED_PATHS });
        let path = self.path(plain);
        let (host, is_host) = self.host(if has_open_host { "www.example" } else { "inner.example" });
        let is_absolute = self.one_in(12);
        let (origin, header) = if is_absolute {
            (format!("http://{host}"), "www.example")
        } else {
            (String::new(), host.as_str())
        };
        let name =
            self.pick(&["X-User", "x-user", "X_User", "X_USER", "X.User", "X-Role", "x_role", "X~Role"]);
        let method = self.pick(&["GET", "POST", "HEAD", "GET", "POST", "get", "Head"]);
        let [request, prefixed] = ["", self.pick(&PREFIXES)].map(|prefix| format!(
            "{method} {origin}{prefix}{path} HTTP/1.1\r\nHost: {header}\r\n{name}: -forged\r\nContent-Length: 2\r\n\
             Connection: close\r\n\r\nab"
        ));
        let is_well_formed = is_host && !path.contains('#') && !(is_absolute && host.contains('%'));
        let has_dots = path.to_lowercase().replace("%2e", ".").contains("..");
        // With an encoded host, the route to which `..` leads is unknown.
        let has_unknown_route = has_dots && host.contains('%');
        let breaks_no_guard = has_open_path && has_open_host && is_well_formed && !has_unknown_route;
        let is_public = breaks_no_guard && path.starts_with("/public/") && !has_dots && !host.contains('%');
        Spelling { request, prefixed, breaks_no_guard, is_public }
    }
}

/// Returns the server with its URL.
fn start_server(dir: &Path, name: &str) -> (Process, String) {
    let (port, path, prefix) =
        (free_port(), dir.join(name).display().to_string(), format!("{}/", dir.display()));
    let (text, program, arguments): (_, _, &[&str]) = match name {
        "nginx" => (
            NGINX,
            name,
            &["-p", &prefix, "-e", "stderr", "-g", "daemon off; master_process off; pid pid;", "-c"],
        ),
        "Express" => (EXPRESS, "node", &[]),
        _ => (FLASK, "/usr/bin/python3", &[]),
    };
    fs::write(&path, text.replace("PORT", &port.to_string())).unwrap();
    let mut command = Command::new(program);
    command.env("NODE_PATH", "/usr/share/nodejs");
    let mut server = Process::start_without_ready_file(command, dir, name, &[arguments, &[&path]].concat());
    server.wait_until("the server listens", |_| TcpStream::connect(("127.0.0.1", port)).ok());
    (server, format!("http://127.0.0.1:{port}"))
}

/// The handler that has run, followed by the values of the guarded headers. Empty if none has run.
fn seen(response: &str) -> &str {
    response
        .lines()
        .find_map(|line| line.strip_prefix("Seen: ").or(line.strip_prefix("seen: ")))
        .unwrap_or_default()
}

fn send_spellings(name: &str, seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let (_server, url) = start_server(dir.path(), name);
    let like_express = format!("ignore_case: {0}, ignore_final_slash: {0}", name == "Express");
    let files =
        [("", GUARDING_ROUTES), ("", ONLY_ROUTE), ("", REWRITING_ROUTES), (RULES, ROUTES_BESIDE_RULES)];
    let [guarding, closed, rewriting, with_rules] = files.map(|(rules, routes)| {
        let list = format!("['{}']", &url["http://".len()..]);
        let twin = if routes.contains("twin") { format!(", twin: {list}") } else { String::new() };
        let text = format!(
            "pools: {{ site: {list}{twin} }}\n\
             front_door: {{ {rules} request: {{ remove: [X-User], set: {{ X-Role: -guest }} }} }}\nroutes:{routes}\n"
        );
        Site::start(&text.replace("LIKE_EXPRESS", &like_express).replace("GUARDED", GUARDED_PATTERN))
    });
    assert_eq!(guarding.get("/login", &[]).header("seen"), "guarded-guest", "this uses up the rate limit");

    let count =
        std::env::var("RINGWAY_SPELLINGS").map_or(SPELLINGS, |text| text.parse().unwrap()).div_ceil(3);
    let (mut speller, mut dangerous, mut harmless, mut rewritten) = (Speller(Rng::new(seed)), 0, 0, 0);
    for _ in 0..count {
        let Spelling { request, prefixed, breaks_no_guard, is_public } = speller.spelling();
        let [direct, guarded, public, by_rules] =
            [&url, &guarding.proxy.url, &closed.proxy.url, &with_rules.proxy.url]
                .map(|url| raw(url, request.as_bytes()));
        let is_kept_out = |response: &str, handlers: &[&str]| {
            handlers.contains(&seen(response)) || seen(response).is_empty()
        };
        for response in [&guarded, &by_rules] {
            assert!(is_kept_out(response, &["open-guest", "public-guest"]), "{request}\n\n{response}");
        }
        assert!(is_kept_out(&public, &["public-guest"]), "{request}\n\n{public}");
        for (response, must_be_served) in
            [(&guarded, breaks_no_guard), (&by_rules, breaks_no_guard), (&public, is_public)]
        {
            let is_refused = seen(response).is_empty() && !seen(&direct).is_empty();
            assert!(!(must_be_served && is_refused), "{request}\n\n{response}");
        }
        for site in [&rewriting, &with_rules] {
            let response = raw(&site.proxy.url, prefixed.as_bytes());
            assert!(is_kept_out(&response, &["open-guest", "public-guest"]), "{prefixed}\n\n{response}");
            rewritten += usize::from(prefixed != request && seen(&response) == "public-guest");
        }
        dangerous += usize::from(seen(&direct).starts_with("guarded"));
        harmless += usize::from(breaks_no_guard);
    }
    println!(
        "{name}: of {count} requests, {dangerous} reach a guarded handler without the proxy, and {harmless} break no guard; \
         {rewritten} reach the public handler by a rewrite"
    );
    assert!(dangerous > count / 10 && harmless > count / 10 && rewritten > count / 15);
}

#[test]
#[ignore = "needs nginx"]
fn no_spelling_passes_a_guard_in_front_of_nginx() {
    send_spellings("nginx", 1);
}

#[test]
#[ignore = "needs Express and Node.js"]
fn no_spelling_passes_a_guard_in_front_of_express() {
    send_spellings("Express", 2);
}

#[test]
#[ignore = "needs Flask and Python"]
fn no_spelling_passes_a_guard_in_front_of_flask() {
    send_spellings("Flask", 3);
}
