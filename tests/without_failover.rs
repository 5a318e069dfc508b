//! Backends that keep their own data: docs/guide/failover.md. The simulator of the data plane covers their outages.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringway_embed::http::Request;
use ringway_embed::{BackendPool, BackendSettings, RouteOptions, Source};
use tokio::runtime::Runtime;

use crate::library_backends::{listed, options_for};
use crate::support::plain::{self, Proxy, Server};
use crate::support::restart::Successor;
use crate::support::{Client, Process, addr_of, eventually, free_port, raw, refused, run, run_ok};

const KEYS: usize = 40;

/// The backend that responds for each key.
fn owners(proxy: &Proxy) -> Vec<String> {
    let client = Client::new();
    (0..KEYS).map(|key| client.get(&format!("{}/users/{key}/cart", proxy.url)).text()).collect()
}

fn status(proxy: &Proxy) -> String {
    String::from_utf8(run(&["status", "--admin", &proxy.admin]).stdout).unwrap()
}

fn waiting_digest(proxy: &Proxy) -> String {
    let digest =
        |status: &str| Some(status.split("ringway commit ").nth(1)?.split(['`', ' ']).next()?.to_owned());
    eventually("a digest", || digest(&status(proxy))).0
}

/// Adds a backend to the file of [`plain::in_front_of`].
fn add_to_file(dir: &Path, server: &Server) {
    edit(dir, "  list:\n", &format!("  list:\n{}", plain::list(&[server])));
}

fn edit(dir: &Path, from: &str, to: &str) {
    let file = dir.join("proxy.yaml");
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains(from), "{from}: {text}");
    fs::write(file, text.replace(from, to)).unwrap();
}

fn start_again(dir: &Path) -> Process {
    Process::start(dir, "proxy", &["proxy", dir.join("proxy.yaml").to_str().unwrap()])
}

fn state_file(dir: &Path) -> PathBuf {
    let found = || {
        let mut files = fs::read_dir(dir.join("proxy-state")).ok()?.map(|entry| entry.unwrap().path());
        files.find(|path| path.extension().is_some_and(|it| it == "json"))
    };
    eventually("a state file", found).0
}

#[test]
fn join_waits_through_a_reload_and_a_crash_and_its_commit_lasts() {
    let [a, b, c] = ["a", "b", "c"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let mut proxy = plain::in_front_of(dir.path(), &[&a, &b], "");
    let before = owners(&proxy);
    add_to_file(dir.path(), &c);
    let printed = run_ok(&["reload", "--admin", &proxy.admin]);
    assert!(printed.contains("waits for a commit") && !printed.contains("active: "), "{printed}");
    let digest = waiting_digest(&proxy);
    let text = status(&proxy).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("(c joins)") && text.contains("would move, and their data would not"), "{text}");
    assert_eq!(owners(&proxy), before);

    proxy.process.kill();
    let mut proxy = plain::wait_until_ready(start_again(dir.path()));
    assert_eq!(owners(&proxy), before);
    assert_eq!(waiting_digest(&proxy), digest);

    refused(&["commit", "backends-0000000000000000", "--admin", &proxy.admin]);
    run_ok(&["commit", &digest, "--admin", &proxy.admin]);
    let after = owners(&proxy);
    assert!(after.contains(&"c".to_owned()), "{after:?}");

    proxy.process.kill();
    let proxy = plain::wait_until_ready(start_again(dir.path()));
    assert_eq!(owners(&proxy), after);
    assert!(!status(&proxy).contains("ringway commit"));
}

#[test]
fn proxy_that_cannot_write_its_state_serves_and_passes_the_state_on_in_a_hot_restart() {
    let [a, b, c] = ["a", "b", "c"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    // Permissions would not stop the superuser.
    fs::write(dir.path().join("proxy-state"), "").unwrap();
    let mut proxy = plain::in_front_of(dir.path(), &[&a, &b], "");
    let before = owners(&proxy);
    assert!(status(&proxy).contains("STATE_DIRECTORY"), "{}", status(&proxy));

    add_to_file(dir.path(), &c);
    let _successor = Successor::at(&proxy.admin);
    proxy.process.wait();
    waiting_digest(&proxy);
    assert_eq!(owners(&proxy), before);
}

#[test]
fn commit_after_a_hot_restart_waits_until_the_old_process_takes_no_request() {
    let [a, b] = ["a", "b"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let proxy = plain::in_front_of(dir.path(), &[&a], "");
    let mut idle = TcpStream::connect(addr_of(&proxy.url)).unwrap();
    let request = b"GET /users/1/cart HTTP/1.1\r\nhost: h\r\n\r\n";
    idle.write_all(request).unwrap();
    assert_ne!(idle.read(&mut [0; 1_024]).unwrap(), 0);

    // A cold start would take a list without a known name or address for a new pool.
    edit(dir.path(), &plain::list(&[&a]), &plain::list(&[&b]));
    let _successor = Successor::at(&proxy.admin);
    run_ok(&["commit", &waiting_digest(&proxy), "--admin", &proxy.admin]);
    let _ = idle.write_all(request);
    assert_eq!(idle.read(&mut [0; 1_024]).unwrap_or(0), 0, "the old process has responded");
}

#[test]
fn no_route_gives_failover_to_a_pool_that_has_run_without_it() {
    let [a, b, c] = ["a", "b", "c"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let proxy = plain::in_front_of(dir.path(), &[&a, &b], "");
    let before = owners(&proxy);
    let reload = ["reload", "--admin", &proxy.admin];
    let [keyed, closed] = ["key: { path: id }", "answer: { status: 503 }"];
    edit(dir.path(), keyed, closed);
    add_to_file(dir.path(), &c);
    run_ok(&reload);
    edit(dir.path(), closed, keyed);
    run_ok(&reload);
    assert_eq!(owners(&proxy), before);

    edit(dir.path(), "routes: [", "routes: [{ match: { path: /ui }, key: { sticky_cookie: s } }, ");
    assert!(refused(&reload).contains("`backends` has run without failover"));
}

#[test]
fn other_key_is_refused_by_a_reload_and_a_start_until_the_file_confirms_it() {
    let [a, b] = ["a", "b"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let mut proxy = plain::in_front_of(dir.path(), &[&a, &b], "");
    let before = owners(&proxy);
    edit(dir.path(), "key: { path: id }", "key: { target: true }");
    let refusal = refused(&["reload", "--admin", &proxy.admin]);
    let line = refusal.split('`').find(|part| part.starts_with("confirm: ")).unwrap();
    assert_eq!(owners(&proxy), before);

    proxy.process.kill();
    let mut process = start_again(dir.path());
    assert!(!process.wait().success());
    assert!(process.log().contains(line), "{}", process.log());

    edit(dir.path(), "routes: [", &format!("{line}\nroutes: ["));
    let proxy = plain::wait_until_ready(start_again(dir.path()));
    assert_ne!(owners(&proxy), before);
    edit(dir.path(), "key: { target: true }", "key: { path: id }");
    assert!(refused(&["reload", "--admin", &proxy.admin]).contains("in place of `key: target`"));
}

#[test]
fn other_key_needs_no_confirmation_until_a_second_backend_is_committed() {
    let [a, b] = ["a", "b"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let proxy = plain::in_front_of(dir.path(), &[&a], "");
    let reload = ["reload", "--admin", &proxy.admin];
    edit(dir.path(), "key: { path: id }", "key: { target: true }");
    add_to_file(dir.path(), &b);
    run_ok(&reload);
    run_ok(&["commit", &waiting_digest(&proxy), "--admin", &proxy.admin]);
    edit(dir.path(), "key: { target: true }", "key: { path: id }");
    assert!(refused(&reload).contains("confirm: "));
}

#[test]
fn hot_restart_that_ends_failover_takes_only_the_list_in_use() {
    let [a, b, c] = ["a", "b", "c"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "backends:\n  failover: true\n  list:\n{}routes: [{{ key: {{ target: true }} }}]\n",
        plain::list(&[&a, &b])
    );
    let proxy = plain::with_file(dir.path(), &text);
    edit(dir.path(), "failover: true", "failover: false");
    add_to_file(dir.path(), &c);
    assert!(refused(&["restart", "--admin", &proxy.admin]).contains("c joins or leaves"));
    edit(dir.path(), &plain::list(&[&c]), "");
    let _successor = Successor::at(&proxy.admin);
}

#[test]
fn long_write_that_waits_for_its_owner_is_cut_off_if_its_client_has_left() {
    /// More than the proxy's socket takes, so the client's close stays behind the body.
    const BYTES: usize = 400_000;
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "backends: {{ list: {{ a: '{address}' }} }}\nroutes: [{{ key: {{ target: true }} }}]\nhold: {{ time: 1m }}\n\
         upstream: {{ total_timeout: 2m }}\n"
    );
    let proxy = plain::with_file(dir.path(), &text);
    let has_metric =
        |part: &str| Client::new().get(&format!("{}/metrics", proxy.admin)).text().contains(part);
    let mut client = TcpStream::connect(addr_of(&proxy.url)).unwrap();
    write!(client, "PUT /doc HTTP/1.1\r\nhost: h\r\ncontent-length: {BYTES}\r\n\r\n").unwrap();
    eventually("the write waits", || has_metric("ringway_held_requests 1").then_some(()));
    client.write_all(&vec![b'v'; BYTES]).unwrap();
    drop(client);

    let is_applied = Arc::new(AtomicBool::new(false));
    let applied = Arc::clone(&is_applied);
    let respond = move |request: &str| {
        applied.fetch_or(request.starts_with("PUT"), Ordering::SeqCst);
        plain::ok("", "")
    };
    let _owner = Server::answering("a", address, Arc::new(respond));
    let is_abandoned = || has_metric("ringway_requests_abandoned_total{route=\"default\"} 1");
    let has_ended =
        || is_applied.load(Ordering::SeqCst) || is_abandoned() || has_metric("reason=\"client_closed\"} 1");
    eventually("the write ends", || has_ended().then_some(()));
    assert!(!is_applied.load(Ordering::SeqCst));
}

#[test]
fn move_to_a_route_without_a_key_is_refused() {
    let server = Server::start("a");
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "pools: {{ files: ['{0}'], app: ['{0}'] }}\n\
         routes: [{{ match: {{ path: '/users/{{id}}/**' }}, key: {{ path: id }}, pool: files }}, {{ pool: app }}]\n",
        server.address
    );
    let proxy = plain::with_file(dir.path(), &text);
    let request =
        b"MOVE /users/1/doc HTTP/1.1\r\nhost: h\r\ndestination: /archive/doc\r\nconnection: close\r\n\r\n";
    let response = raw(&proxy.url, request);
    assert!(response.contains("several_owners"), "{response}");
}

#[test]
fn damaged_state_file_stops_the_start_with_its_name_and_the_remedy() {
    let server = Server::start("a");
    let dir = tempfile::tempdir().unwrap();
    plain::in_front_of(dir.path(), &[&server], "").process.stop();
    let file = state_file(dir.path());
    fs::write(&file, "{").unwrap();

    let mut process = start_again(dir.path());
    assert_eq!(process.wait().code(), Some(2));
    let log = process.log();
    assert!(
        log.contains(&format!("{} cannot be used", file.display())) && log.contains("delete it"),
        "{log}"
    );
    fs::remove_file(file).unwrap();
    plain::wait_until_ready(start_again(dir.path()));
}

#[test]
fn table_that_has_lost_most_rows_since_the_last_run_waits_for_a_commit() {
    let [north, rest] = ["north", "rest"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let table = dir.path().join("users.csv");
    let rows = |count: usize| (0..count).map(|key| format!("{key},north\n")).collect::<String>();
    fs::write(&table, rows(KEYS)).unwrap();
    let text = format!(
        "pools: {{ north: ['{}'], rest: ['{}'] }}\ntables: {{ users: {{ file: '{}', unlisted: rest }} }}\n\
         routes: [{{ match: {{ path: '/users/{{id}}/**' }}, key: {{ path: id }}, table: users }}]\n",
        north.address,
        rest.address,
        table.display()
    );
    plain::with_file(dir.path(), &text).process.stop();

    fs::write(&table, rows(5)).unwrap();
    let admin = format!("127.0.0.1:{}", free_port());
    edit(dir.path(), "admin: '127.0.0.1:0'", &format!("admin: '{admin}'"));
    let mut process = start_again(dir.path());
    process.wait_for_output("ringway commit users-");
    let admin = format!("http://{admin}");
    assert_eq!(
        eventually("the admin API", || Client::new()
            .try_send("GET", &format!("{admin}/readyz"), &[], b"")
            .ok())
        .0
        .status,
        503
    );
    let mut proxy = Proxy { process, url: String::new(), admin };
    run_ok(&["commit", &waiting_digest(&proxy), "--admin", &proxy.admin]);
    proxy.url = proxy.process.ready()["url"].as_str().unwrap().to_owned();
    assert_eq!(owners(&proxy).iter().filter(|pool| *pool == "north").count(), 5);

    // A file that waits for another reason than its size.
    fs::write(&table, rows(4)).unwrap();
    let digest = waiting_digest(&proxy);
    assert!(refused(&["restart", "--admin", &proxy.admin]).contains(&digest));

    // A table that leaves the file and returns.
    let file = dir.path().join("proxy.yaml");
    let with_table = fs::read_to_string(&file).unwrap();
    let lines = with_table.lines().filter(|line| !line.starts_with("tables:"));
    let without_table =
        Vec::from_iter(lines).join("\n").replace("table: users", "pool: north }, { pool: rest");
    fs::write(&file, without_table).unwrap();
    run_ok(&["reload", "--admin", &proxy.admin]);
    fs::write(&table, rows(1)).unwrap();
    fs::write(&file, with_table).unwrap();
    assert!(run_ok(&["reload", "--admin", &proxy.admin]).contains("ringway commit users-"));
    run_ok(&["commit", &waiting_digest(&proxy), "--admin", &proxy.admin]);
    assert_eq!(owners(&proxy).iter().filter(|pool| *pool == "north").count(), 1);
}

#[test]
fn write_without_its_key_is_refused_by_a_proxy_without_a_file_unless_it_has_failover() {
    let [a, b] = ["a", "b"].map(Server::start);
    let [first, second] = [&a, &b].map(|server| server.address.to_string());
    let dir = tempfile::tempdir().unwrap();
    for (option, status) in [(None, 400), (Some("--failover"), 200)] {
        let mut args = vec!["proxy", "--to", &first, "--to", &second, "--key", "header:x-user"];
        args.extend(["--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]);
        args.extend(option);
        let proxy = plain::wait_until_ready(Process::start(dir.path(), "proxy", &args));
        let client = Client::new();
        assert_eq!(client.put(&proxy.url, b"v").status, status, "{option:?}");
        assert_eq!(client.send("PUT", &proxy.url, &[("x-user", "7")], b"v").status, 200);
        assert_eq!(client.get(&proxy.url).status, 200);
    }
}

#[test]
fn request_that_names_a_key_of_another_owner_is_refused() {
    let [a, b] = ["a", "b"].map(Server::start);
    let runtime = Runtime::new().unwrap();
    let mut options = options_for(listed(&[&a, &b]));
    options.routing.routes = vec![RouteOptions::path("/{name...}", "name").unwrap()];
    let pool = runtime.block_on(BackendPool::start(options)).unwrap();
    let owner = |key: &str| pool.primary_of(key.as_bytes()).unwrap();
    let status = |method: &str, path: String, destination: Option<String>| {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(destination) = destination {
            request = request.header("destination", destination);
        }
        runtime.block_on(pool.send(request.body("").unwrap())).unwrap().status().as_u16()
    };
    let expected = |first: &str, second: &str| if owner(first) == owner(second) { 200 } else { 400 };
    let mut statuses = Vec::new();
    for key in (0..KEYS).map(|key| format!("file-{key}")) {
        for (sent, decoded) in [("d/../", "d/../"), ("d/%2e%2E/", "d/../"), ("./", "./")] {
            let answer = status("PUT", format!("/{sent}{key}"), None);
            assert_eq!(answer, expected(&format!("{decoded}{key}"), &key), "{sent}{key}");
            statuses.push(answer);
        }
        for (method, prefix) in [("MOVE", "http://files.example/"), ("COPY", "/")] {
            let answer = status(method, "/source".to_owned(), Some(format!("{prefix}{key}")));
            assert_eq!(answer, expected("source", &key), "{method} {key}");
        }
    }
    assert!(statuses.contains(&200) && statuses.contains(&400));
    assert_eq!(status("MOVE", "/source".to_owned(), Some("no URL".to_owned())), 400);
    assert_eq!(status("PUT", "/.profile".to_owned(), None), 200);
}

#[test]
fn library_keeps_its_owners_until_a_commit_also_across_a_start() {
    let [a, b] = ["a", "b"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let runtime = Runtime::new().unwrap();
    let start = |servers: &[&Server]| {
        let mut options = options_for(listed(servers));
        options.state_file = Some(dir.path().join("state.json"));
        runtime.block_on(BackendPool::start(options)).unwrap()
    };
    let has_keys_at_b = |pool: &BackendPool| {
        (0..KEYS).any(|key| pool.primary_of(key.to_string().as_bytes()).unwrap().as_str() == "b")
    };
    let pool = start(&[&a]);
    runtime.block_on(pool.reload(BackendSettings::new(Source::List(listed(&[&a, &b]))))).unwrap();
    assert!(!has_keys_at_b(&pool));
    drop(pool);

    let pool = start(&[&a, &b]);
    assert!(!has_keys_at_b(&pool));
    runtime.block_on(pool.commit(&pool.pending_change().unwrap().digest)).unwrap();
    assert!(has_keys_at_b(&pool));
}
