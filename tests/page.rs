//! The page for operators, in a real browser. `tests/clients/page.js` does the clicks, the keys and the checks;
//! `cargo xtask test --all` installs Chromium and the two libraries that it needs.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use crate::support::plain::{Gate, Server, in_front_of, ok, with_file};
use crate::support::{Client, Cluster, TIMEOUT, addr_of, eventually, finish_with};

/// Node.js with the browser's libraries, as `cargo xtask test --all` installs it.
const BROWSER_NODE: &str = "ringway-browser-node";

/// Runs a scene, and returns what it printed.
#[expect(clippy::print_stdout, reason = "the times are what a person runs this for")]
pub(crate) fn browse(scene: &str, argument: &str) -> String {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/page.js");
    let mut node = Command::new(BROWSER_NODE);
    node.arg(script).args([scene, argument]);
    let output = finish_with(node, 5 * TIMEOUT, b"");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{printed}");
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

#[test]
#[ignore = "needs Chromium"]
fn admin_page_shows_a_node_crash_and_can_drain_a_node() {
    let cluster = Cluster::claimed(4);
    let nodes: BTreeMap<&str, u32> =
        cluster.nodes.iter().map(|node| (node.id.as_str(), node.process.id())).collect();
    let proxy = cluster.proxy.process.id();
    let scene = serde_json::json!({ "admin": cluster.proxy.admin, "proxy": proxy, "nodes": nodes });
    browse("cluster", &scene.to_string());
}

#[test]
#[ignore = "needs Chromium"]
fn admin_page_displays_1000_nodes_and_explains_error_responses() {
    let cluster = Cluster::start(1);
    browse("listener", &cluster.proxy.admin);
}

#[test]
#[ignore = "needs Chromium"]
fn admin_page_for_plain_http_backends_shows_servers_and_not_partitions() {
    let name = |n: usize| -> &'static str { format!("app-{n:02}").leak() };
    let any = ([127, 0, 0, 1], 0).into();
    let error = Arc::new(|_: &str| "HTTP/1.1 500 No Database\r\ncontent-length: 0\r\n\r\n".to_owned());
    let servers: Vec<Server> = (1..=39)
        .map(|n| match n {
            34 => Server::answering(name(n), any, error.clone()),
            _ => Server::start(name(n)),
        })
        .collect();
    let dir = tempfile::tempdir().expect("a directory");
    // Nothing listens at port 1.
    let proxy = in_front_of(
        dir.path(),
        &servers.iter().collect::<Vec<_>>(),
        "    app-40: '127.0.0.1:1'\n  failover: true\n",
    );
    let client = Client::new();
    for user in 0..400 {
        client.get(&format!("{}/users/u{user}/cart", proxy.url));
    }
    let scene = serde_json::json!({ "admin": proxy.admin, "down": "app-40", "failing": "app-34" });
    browse("servers", &scene.to_string());
}

#[test]
#[ignore = "needs Chromium"]
fn admin_page_shows_all_pools_with_their_servers_routes_and_tables() {
    let [one, three, web] = ["chat-1", "chat-3", "web-1"].map(Server::start);
    let dir = tempfile::tempdir().expect("a directory");
    let table = dir.path().join("hotels.csv");
    std::fs::write(&table, "h1,hold\nh2,web\n").expect("a file");
    // Nothing listens at port 1.
    let file = format!(
        "\
pools:
  chat: {{ list: {{ chat-1: '{}', chat-2: '127.0.0.1:1', chat-3: '{}' }}, failover: true }}
  web: {{ list: {{ web-1: '{}' }} }}
tables: {{ hotels: {{ file: '{}' }} }}
routes:
  - {{ match: {{ path: '/live/**' }}, pool: chat, key: {{ query: class }} }}
  - {{ table: hotels, key: {{ query: hotel }} }}
",
        one.address,
        three.address,
        web.address,
        table.display()
    );
    let proxy = with_file(dir.path(), &file);
    browse("pools", &serde_json::json!({ "admin": proxy.admin }).to_string());
}

#[test]
#[ignore = "needs Chromium"]
fn admin_page_counts_clients_that_time_out_as_abandoned() {
    let gate = Gate::default();
    let slow = gate.clone();
    let respond = Arc::new(move |_: &str| {
        slow.wait();
        ok("late", "")
    });
    let server = Server::answering("app", ([127, 0, 0, 1], 0).into(), respond);
    let dir = tempfile::tempdir().unwrap();
    let proxy = in_front_of(dir.path(), &[&server], "");
    let overview = || Client::new().get(&format!("{}/v1/overview", proxy.admin)).json();
    eventually("the proxy has begun its history", || overview()["history"]["rows"].get(0).cloned());
    let send = |user| {
        let mut connection = TcpStream::connect(addr_of(&proxy.url)).unwrap();
        write!(connection, "GET /users/u{user}/cart HTTP/1.1\r\nhost: test\r\n\r\n").unwrap();
        connection
    };
    let clients: Vec<_> = (0..20).map(send).collect();
    eventually("all requests wait", || (gate.waiting() == clients.len()).then_some(()));
    drop(clients);
    let scene = serde_json::json!({ "admin": proxy.admin, "words": ["gave up", "20 of 20"] });
    let verdict = browse("verdict", &scene.to_string());
    assert!(!verdict.contains("nothing fails"), "{verdict}");
    gate.open();
}

#[test]
fn admin_page_has_strict_security_headers() {
    let cluster = Cluster::start(1);
    let client = Client::new();
    let url = format!("{}/", cluster.proxy.admin);
    let page = client.get(&url);
    assert_eq!((page.status, page.header("content-type")), (200, "text/html; charset=utf-8"));
    let policy = page.header("content-security-policy");
    assert!(policy.starts_with("default-src 'none'; ") && !policy.contains("unsafe"), "{policy}");
    assert_eq!(page.header("x-content-type-options"), "nosniff");
    assert_eq!(page.header("cache-control"), "no-store");
    assert_eq!(page.header("referrer-policy"), "no-referrer");
    assert!(page.headers.keys().all(|name| !name.as_str().starts_with("access-control")), "{page:?}");
    assert_eq!(client.send("POST", &url, &[], b"{}").status, 405);
}
