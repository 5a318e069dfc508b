//! A proxy in front of plain HTTP servers, which know nothing of ringway.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::plain::{
    Proxy, Server, in_front_of, list, ok, wait_until_ready, with_backends, with_file,
};
use crate::support::{Client, Process, addr_of, eventually, ringway_with_file, run, run_json, run_ok};
use serde_json::Value;

const KEYS: usize = 200;

/// The name of the server that answers for each key.
fn answers(proxy: &Proxy) -> Vec<String> {
    let client = Client::new();
    let request = |n| {
        let answer = client.get(&format!("{}/users/u{n}/profile", proxy.url));
        assert_eq!(answer.status, 200, "u{n}: {}", answer.text());
        answer.text()
    };
    (0..KEYS).map(request).collect()
}

fn explain(proxy: &Proxy, key: &str) -> Value {
    run_json(&["explain", key, "--json", "--admin", &proxy.admin])
}

#[test]
fn explain_command_names_the_backend_that_serves_the_key() {
    let servers = ["web-1", "web-2", "web-3"].map(Server::start);
    let dir = tempfile::tempdir().expect("a directory");
    let mut proxy = in_front_of(dir.path(), &servers.each_ref(), "  failover: true\n");
    let answered = answers(&proxy);
    assert_eq!(answered, answers(&proxy), "a key stays where it is");
    let shares = answered.iter().fold(BTreeMap::<&str, usize>::new(), |mut shares, name| {
        *shares.entry(name).or_default() += 1;
        shares
    });
    assert!(shares.len() == 3 && shares.values().all(|share| *share > KEYS / 6), "{shares:?}");
    assert_eq!(explain(&proxy, "u7")["owners"][0]["id"], answered[7].as_str());

    let path_as_key = run(&["explain", "/users/u7/profile", "--admin", &proxy.admin]);
    let printed = String::from_utf8_lossy(&path_as_key.stderr).into_owned();
    assert!(
        printed.contains("has the key `u7`") && printed.contains("explain --request /users/u7"),
        "{printed}"
    );

    let printed = run_ok(&["status", "--admin", &proxy.admin]);
    assert!(printed.contains("backends from backends.list"), "{printed}");
    let members = run_json(&["members", "--json", "--admin", &proxy.admin]);
    assert_eq!(members["members"].as_array().map(Vec::len), Some(4), "three servers and the proxy");
    let table = run_ok(&["members", "--admin", &proxy.admin]);
    assert!(table.starts_with("backend") && table.contains("web-1") && !table.contains("gossip"), "{table}");
    let drained = run(&["drain", "web-1", "--admin", &proxy.admin]);
    let printed = String::from_utf8_lossy(&drained.stderr).into_owned();
    assert!(drained.status.code() == Some(5) && printed.contains("drain: true"), "{printed}");
    run_ok(&["plan", "--join", "web-4", "--admin", &proxy.admin]);
    let client = Client::new();
    assert_eq!(client.get(&format!("{}/readyz", proxy.admin)).status, 200);
    let metrics = client.get(&format!("{}/metrics", proxy.admin)).text();
    assert!(metrics.contains("ringway_backend_up{node=\"web-1\"} 1"), "{metrics}");
    assert!(!metrics.contains("gossip_events"), "a proxy without gossip has no gossip metrics");
    proxy.process.stop();
}

#[test]
fn keys_of_a_dead_backend_go_to_others_until_it_recovers() {
    let [one, two, three] = ["web-1", "web-2", "web-3"].map(Server::start);
    let dir = tempfile::tempdir().expect("a directory");
    let health = "  failover: true\n  health: { interval: 200ms, fast_interval: 50ms, path: /healthz }\n";
    let proxy = in_front_of(dir.path(), &[&one, &two, &three], health);
    let before = answers(&proxy);
    let address = two.address;
    drop(two);
    let digest = || run_json(&["members", "--json", "--admin", &proxy.admin])["digest"].clone();
    let owners = digest();
    let health = |wanted: &str| {
        let wanted = wanted.to_owned();
        eventually("a change of health", || {
            let map = Client::new().get(&format!("{}/v1/map", proxy.admin)).json();
            (map["nodes"][1]["health"] == wanted.as_str()).then_some(())
        });
    };
    // No request fails: after a refused connection the proxy tries the key's next owner.
    answers(&proxy);
    health("dead");
    let without = answers(&proxy);
    for (before, without) in before.iter().zip(&without) {
        assert!(if before == "web-2" { without != "web-2" } else { before == without }, "{before} {without}");
    }
    assert_eq!(digest(), owners, "health changes no owner");
    let status = run(&["status", "--admin", &proxy.admin]);
    let printed = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(status.status.code() == Some(3) && printed.contains("web-2 fails its health check"), "{printed}");

    let _two = Server::start_at("web-2", address);
    health("alive");
    assert_eq!(answers(&proxy), before);
    let events = Client::new().get(&format!("{}/v1/events", proxy.admin)).json();
    let kinds: BTreeSet<&str> = events["events"]
        .as_array()
        .expect("events")
        .iter()
        .filter_map(|event| event["kind"].as_str())
        .collect();
    assert!(kinds.contains("backend_down") && kinds.contains("backend_up"), "{kinds:?}");
}

#[test]
fn missing_colon_in_a_backend_list_file_is_reported_by_check_and_status() {
    let server = Server::start("web-1");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("servers.yaml");
    let path = file.to_str().expect("text");
    let good = list(&[&server]).replace("    ", "");
    std::fs::write(&file, &good).expect("a file");
    assert!(run_ok(&["check", path]).contains("ok, for `backends.file`"));
    let proxy = with_backends(dir.path(), &format!("  failover: true\n  file: {path}\n"));
    std::fs::write(&file, format!("{good}web-2 \"127.0.0.1:1\"\n")).expect("a file");
    let checked = run(&["check", path]);
    let printed = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert!(checked.status.code() == Some(2) && printed.contains("the colon after `web-2`"), "{printed}");
    eventually("a warning about the list", || {
        let printed = run_ok(&["status", "--admin", &proxy.admin]);
        let warning =
            printed.lines().find(|line| line.starts_with("warning: backends.file cannot be used"))?;
        warning.contains("line 2: the colon after `web-2` is missing").then_some(())
    });
}

#[test]
fn proxy_started_without_a_configuration_file_routes_by_path() {
    let servers = ["a", "b", "c"].map(Server::start);
    let dir = tempfile::tempdir().expect("a directory");
    let addresses = servers.each_ref().map(|server| server.address.to_string());
    let mut args = vec!["proxy", "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
    for address in &addresses {
        args.extend(["--to", address]);
    }
    let mut proxy = wait_until_ready(Process::start(dir.path(), "proxy", &args));
    let client = Client::new();
    let answered = answers(&proxy);
    assert_eq!(answered.iter().collect::<BTreeSet<_>>().len(), 3);
    assert_eq!(client.get(&format!("{}/users/u7/profile?page=2", proxy.url)).text(), answered[7]);
    assert_eq!(client.get(&format!("{}/", proxy.url)).status, 200, "a request for `/` is served");

    let refused = |args: &[&str]| String::from_utf8_lossy(&run(args).stderr).into_owned();
    let taken = proxy.admin.trim_start_matches("http://");
    let same_port =
        refused(&["proxy", "--to", &addresses[0], "--listen", "127.0.0.1:0", "--admin-listen", taken]);
    assert!(
        same_port.contains(taken) && same_port.contains("`--admin-listen 127.0.0.1:PORT`"),
        "{same_port}"
    );
    let without_servers = refused(&["proxy"]);
    assert!(without_servers.contains("ringway proxy --to"), "{without_servers}");
    proxy.process.stop();

    let both = run(&["proxy", "config/proxy.yaml", "--to", &addresses[0]]);
    let printed = String::from_utf8_lossy(&both.stderr).into_owned();
    assert!(both.status.code() == Some(2) && printed.contains("leave the file out"), "{printed}");
}

#[test]
fn plan_for_nginx_placement_predicts_how_many_partitions_each_backend_gets() {
    let servers = ["a", "b", "c"].map(Server::start);
    let entry = |(at, server): (usize, &Server)| {
        let (name, address, host, weight) = (server.name, server.address, at + 1, 1 << at);
        format!("    {name}: {{ address: '{address}', ring_name: '10.0.0.{host}:8080', weight: {weight} }}\n")
    };
    let listed: String = servers.iter().enumerate().map(entry).collect();
    let placed_by = |placement: &str| {
        let dir = tempfile::tempdir().expect("a directory");
        let text = format!(
            "cluster: {{ placement: {placement}, partitions: 16384 }}\nbackends:\n  list:\n{listed}\
             routes: [{{ match: {{ path: '/{{key...}}' }}, key: {{ path: key }} }}]\n"
        );
        (with_file(dir.path(), &text), dir)
    };
    let client = Client::new();
    let [(nginx, _first), (balanced, _second)] = ["nginx", "balanced"].map(placed_by);
    let plan = run_json(&["plan", "--placement", "nginx", "--json", "--admin", &balanced.admin]);
    let map = client.get(&format!("{}/v1/map", nginx.admin)).json();
    let owner = &explain(&nginx, "7/profile")["owners"][0];
    assert!(owner["ring_name"].as_str().is_some_and(|name| name.starts_with("10.0.0.")), "{owner}");
    let primaries = |nodes: &Value, field: &str| {
        let nodes = nodes.as_array().expect("nodes").iter();
        nodes.map(|node| (node["id"].to_string(), node[field].as_u64())).collect::<Vec<_>>()
    };
    assert_eq!(primaries(&plan["nodes"], "primaries_after"), primaries(&map["nodes"], "primaries"));
    let plan = run(&["plan", "--placement", "haproxy", "--admin", &balanced.admin]);
    let printed = String::from_utf8_lossy(&plan.stderr).into_owned();
    assert!(!plan.status.success() && printed.contains("a has the ring name `10.0.0.1:8080`"), "{printed}");
}

#[test]
fn backend_that_returns_only_errors_is_reported_and_gets_fewer_requests() {
    const ERROR: &str = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n";
    let is_broken = Arc::new(AtomicBool::new(true));
    let broken = Arc::clone(&is_broken);
    let respond =
        move |_: &str| if broken.load(Ordering::Relaxed) { ERROR.to_owned() } else { ok("web-2", "") };
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let (one, two) = (Server::start("web-1"), Server::answering("web-2", any, Arc::new(respond)));
    let dir = tempfile::tempdir().expect("a directory");
    let proxy = in_front_of(dir.path(), &[&one, &two], "  failover: true\n");
    let client = Client::new();
    let failures = || {
        let request = |n| client.get(&format!("{}/users/u{n}/profile", proxy.url)).status;
        (0..KEYS).filter(|n| request(*n) == 500).count()
    };
    assert!(failures() > KEYS / 6, "half of the keys belong to the broken server");
    eventually("few errors, because the other server answers", || (failures() <= 2).then_some(()));

    let status = run(&["status", "--admin", &proxy.admin]);
    let printed = String::from_utf8_lossy(&status.stdout).into_owned();
    let named = printed.contains("NOT OK: web-2 responds with errors (5xx)");
    assert!(status.status.code() == Some(3) && named, "{printed}");
    // Scripts wait between two restarts, and failed requests must not stop them.
    run_ok(&["status", "--wait", "--timeout", "20s", "--admin", &proxy.admin]);
    assert_eq!(client.get(&format!("{}/readyz", proxy.admin)).status, 200);
    assert!(run_ok(&["events", "--admin", &proxy.admin]).contains("web-2 responds with errors"));

    is_broken.store(false, Ordering::Relaxed);
    eventually("the server gets its keys back", || {
        answers(&proxy).iter().any(|name| name == "web-2").then_some(())
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn server_is_reached_at_the_only_address_of_its_name_that_accepts_connections() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = dir.path().join("hosts");
    let lines = "127.0.0.1 second\n127.0.0.3 second\n127.0.0.1 ipv6\n::1 ipv6\n255.255.255.255 unroutable\n::1 unroutable\n";
    std::fs::write(&hosts, lines).unwrap();
    for (host, address) in [("second", "127.0.0.3"), ("ipv6", "::1"), ("unroutable", "::1")] {
        let server =
            Server::start_at(host, SocketAddr::new(address.parse().unwrap(), crate::support::free_port()));
        let to = format!("{host}:{}", server.address.port());
        let args = ["proxy", "--to", &to, "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
        let proxy = wait_until_ready(Process::start_as(
            ringway_with_file(&hosts, "/etc/hosts"),
            dir.path(),
            host,
            &args,
        ));
        eventually(host, || (Client::new().get(&format!("{}/a", proxy.url)).text() == host).then_some(()));
    }
}

#[test]
fn both_connections_of_a_websocket_have_tcp_keepalive() {
    let switch = |_: &str| {
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n".to_owned()
    };
    let server = Server::answering("web-1", SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(switch));
    let dir = tempfile::tempdir().unwrap();
    let proxy = in_front_of(dir.path(), &[&server], "");
    let mut client = TcpStream::connect(addr_of(&proxy.url)).unwrap();
    client
        .write_all(b"GET /users/1/a HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
        .unwrap();
    client.read_exact(&mut [0; 12]).unwrap();
    for peer in [client.local_addr().unwrap(), server.address] {
        // The third column is the peer, and the sixth begins with the running timer: 2 for keepalive.
        let has_keepalive = |line: &str| {
            let columns: Vec<_> = line.split_whitespace().collect();
            columns[2].ends_with(&format!(":{:04X}", peer.port())) && columns[5].starts_with("02:")
        };
        let sockets = || std::fs::read_to_string("/proc/net/tcp").unwrap();
        eventually(&format!("keepalive towards {peer}"), || {
            sockets().lines().any(has_keepalive).then_some(())
        });
    }
}

#[test]
fn consul_that_denies_by_default_causes_a_warning_without_a_token() {
    let server = Server::start("web-1");
    let instances = serde_json::json!([{
        "Node": { "Node": "web-1", "Address": "127.0.0.1" },
        "Service": { "ID": "web", "Port": server.address.port() },
    }]);
    let respond = move |_: &str| {
        ok(&instances.to_string(), "x-consul-index: 7\r\nx-consul-default-acl-policy: deny\r\n")
    };
    let consul = Server::answering("consul", SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(respond));
    let dir = tempfile::tempdir().unwrap();
    let source =
        format!("  failover: true\n  consul: {{ service: web, endpoint: 'http://{}' }}\n", consul.address);
    with_backends(dir.path(), &source).process.wait_for_output("Consul's ACLs deny by default");
}
