//! Faults that wake the person on call. For each, `ringway status`, the top of the page and `ringway events` name the
//! fault, and the first two also the next step. The shipped alerts fire for all of them except a wrong clock, which no
//! metric shows.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::page::browse;
use crate::support::alerts::Targets;
use crate::support::plain::{self, Server, in_front_of};
use crate::support::{
    Client, Cluster, Finally, Process, eventually, keyring_file, ringway, ringway_with_file, run, run_ok,
    succeed, wait_for,
};

const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const OTHER_KEY: &str = "ff0102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Waits until a line of `ringway status` contains all of `status`, and the top of the page all of `page`.
#[expect(clippy::print_stdout, reason = "what operators read")]
fn assert_named(admin: &str, status: &[&str], page: &[&str]) {
    let (line, _) = eventually(&format!("`ringway status` says {status:?}"), || {
        let printed = String::from_utf8_lossy(&run(&["status", "--admin", admin]).stdout).into_owned();
        printed.lines().find(|line| status.iter().all(|word| line.contains(word))).map(str::to_owned)
    });
    println!("status: {line}");
    browse("verdict", &serde_json::json!({ "admin": admin, "words": page }).to_string());
}

/// Waits until a line of `ringway events` contains all these words.
fn assert_event(admin: &str, words: &[&str]) {
    eventually(&format!("`ringway events` says {words:?}"), || {
        let printed = run_ok(&["events", "--last", "1000", "--admin", admin]);
        printed.lines().any(|line| words.iter().all(|word| line.contains(word))).then_some(())
    });
}

/// The time between two scrapes while nothing else happens.
fn wait() {
    wait_for(Duration::from_secs(3));
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn dead_node_and_lost_quorum_are_reported_with_a_remedy() {
    let mut cluster = Cluster::claimed(3);
    let admins: Vec<String> = cluster.nodes.iter().map(|node| node.admin.clone()).collect();
    let admin = cluster.proxy.admin.clone();
    let all = [("n1", &*admins[0]), ("n2", &*admins[1]), ("n3", &*admins[2]), ("proxy", &*admin)];
    let client = Client::new();
    let url = cluster.proxy.url.clone();
    Targets(&all).assert_alerts(&[], || {
        (0..500).for_each(|n| assert_eq!(client.put(&format!("{url}/kv/k{n}"), b"x").status, 201));
    });

    cluster.node("n2").process.kill();
    assert_named(&admin, &["n2 is dead", "start it again"], &["n2 is down.", "Start it again."]);
    assert_event(&admin, &["member_dead", "n2 is dead"]);
    Targets(&all).assert_alerts(&["RingwayProcessDown"], wait);

    cluster.node("n3").process.kill();
    assert_named(
        &admin,
        &["NOT OK: n2 and n3 are down", "start them again"],
        &["n2 and n3 are down.", "128 of 128 partitions have no quorum", "Start them again"],
    );
    Targets(&all).assert_alerts(&["RingwayPartitionsNotServed", "RingwayProcessDown"], wait);
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn node_with_a_full_disk_is_reported_and_other_nodes_lead_its_partitions() {
    let mut cluster = Cluster::claimed(3);
    cluster.node("n3").process.stop();
    let file = cluster.dir.path().join("n3.yaml");
    let settings = fs::read_to_string(&file).unwrap() + "store: { free_bytes_min: 1048576GiB }\n";
    fs::write(&file, settings).unwrap();
    cluster.restart("n3");
    let words = ["disk of n3 is full", "free space on it"];
    assert_named(&cluster.proxy.admin, &words, &["disk of n3 is full", "Free space on it, delete values"]);
    // Every write succeeds, also in partitions that n3 led.
    let client = Client::new();
    for n in 0..100 {
        assert_eq!(client.put(&format!("{}/kv/k{n}", cluster.proxy.url), b"x").status, 201);
    }
    let n3 = client.get(&format!("{}/v1/map", cluster.proxy.admin)).json()["nodes"][2].clone();
    assert_eq!((&n3["impaired"], &n3["primaries"]), (&"disk_full".into(), &0.into()), "{n3}");
    let targets = [("n3", &*cluster.nodes[2].admin), ("proxy", &*cluster.proxy.admin)];
    assert_event(&cluster.proxy.admin, &["disk of n3 is full", "free space on it"]);
    Targets(&targets).assert_alerts(&["RingwayDiskImpaired", "RingwayDiskNearlyFull"], wait);
}

#[test]
fn derived_node_with_a_full_disk_is_reported_and_keeps_its_partitions() {
    let mut cluster = Cluster::start(2);
    let admin = cluster.proxy.admin.clone();
    let owned =
        || Client::new().get(&format!("{admin}/v1/map")).json()["nodes"][1]["owned"].as_u64().unwrap();
    let before = owned();
    cluster.node("n2").process.stop();
    let file = cluster.dir.path().join("n2.yaml");
    fs::write(&file, fs::read_to_string(&file).unwrap() + "store: { free_bytes_min: 1048576GiB }\n").unwrap();
    cluster.restart("n2");
    eventually("the full disk in the status", || {
        let status = String::from_utf8(run(&["status", "--admin", &admin]).stdout).unwrap();
        (status.contains("disk of n2 is full") && status.contains("take no values")).then_some(())
    });
    assert_eq!(owned(), before);
}

/// Starts a node like `n1`, with the name `n4`, another command and changes to its file.
fn start_like_n1(cluster: &Cluster, command: Command, changes: &[(&str, &str)]) -> Process {
    let dir = cluster.dir.path();
    let text = fs::read_to_string(dir.join("n1.yaml")).unwrap();
    let changes = [&[("n1", "n4"), ("[n4, n2, n3]", "[]")], changes].concat();
    let text = changes.iter().fold(text, |text, (from, to)| {
        assert!(text.contains(from), "{from}: {text}");
        text.replace(from, to)
    });
    let file = dir.join("n4.yaml");
    fs::write(&file, text).unwrap();
    Process::start_as(command, dir, "n4", &["kv", file.to_str().unwrap()])
}

/// The gossip port in the file of `n1`.
fn gossip_port(dir: &Path) -> String {
    let text = fs::read_to_string(dir.join("n1.yaml")).unwrap();
    let (_, rest) = text.split_once("gossip: \"127.0.0.1:").unwrap();
    rest.split('"').next().unwrap().to_owned()
}

#[test]
#[ignore = "needs Chromium, faketime and Prometheus"]
fn nodes_with_a_wrong_clock_gossip_key_or_advertised_address_are_reported() {
    let cluster = Cluster::sealed(3, KEY);
    let (dir, admin) = (cluster.dir.path(), &*cluster.nodes[0].admin);
    let port = gossip_port(dir);
    let own_port = format!("gossip: \"127.0.0.1:{port}\"");
    let new_port = format!("gossip: \"127.0.0.1:{}\"", crate::support::free_port());
    let moved = (own_port.as_str(), new_port.as_str());

    keyring_file(dir, "n4", OTHER_KEY);
    let mut stranger = start_like_n1(&cluster, ringway(), &[moved]);
    stranger.wait_for_output("not ready yet");
    let words = ["127.0.0.1 sends gossip that the keyring of n1 does not decrypt", "gossip.keyring_file"];
    assert_named(admin, &words, &["does not decrypt", "gossip.keyring_file"]);
    // The pauses between the stranger's attempts grow.
    let dropped = || {
        let metrics = Client::new().get(&format!("{admin}/metrics")).text();
        metrics.lines().filter(|line| line.contains("event=\"dropped_key\"")).collect::<String>()
    };
    Targets(&[("n1", admin)]).assert_alerts(&["RingwayOtherKeyring"], || {
        let before = dropped();
        eventually("a further packet is dropped", || (dropped() != before).then_some(()));
    });
    stranger.kill();

    keyring_file(dir, "n4", KEY);
    // Nothing listens at this address, so no message reaches the node, but its own messages arrive.
    let unreachable = ("data: \"127.0.0.1:0\"", "advertise: 127.0.0.99, data: \"127.0.0.1:0\"");
    let mut deaf = start_like_n1(&cluster, ringway(), &[moved, unreachable]);
    let words = ["receives messages from n4, but its own messages to n4", "correct listen.advertise of n4"];
    assert_named(admin, &words, &["its own messages to n4", "listen.advertise of n4"]);
    Targets(&[("n1", admin)]).assert_alerts(&["RingwayPathBroken"], wait);
    deaf.kill();

    // `faketime` knows where its library is. It does not run the node itself, because it would stay between this test
    // and the node, and the node would outlive the test.
    let mut faketime = Command::new("faketime");
    faketime.args(["now", "printenv", "LD_PRELOAD"]);
    let mut late = ringway();
    late.env("LD_PRELOAD", succeed(faketime).trim()).env("FAKETIME", "-10m");
    late.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let mut late = start_like_n1(&cluster, late, &[moved]);
    late.ready();
    assert_named(
        admin,
        &["clock of n4 is 10 min behind", "NTP"],
        &["clock of n4 is 10 min behind", "Set the clock"],
    );
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn expired_certificate_is_reported_with_a_remedy() {
    let cluster = Cluster::start(1);
    let dir = cluster.dir.path();
    let mut params = rcgen::CertificateParams::new(vec!["shop.example".to_owned()]).unwrap();
    (params.not_before, params.not_after) =
        (rcgen::date_time_ymd(2024, 1, 1), rcgen::date_time_ymd(2024, 4, 1));
    let key = rcgen::KeyPair::generate().unwrap();
    fs::write(dir.join("shop.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("shop.key"), key.serialize_pem()).unwrap();
    let shown = dir.display();
    let proxy = cluster
        .proxy_with("tls", &format!("tls: [{{ certificate: {shown}/shop.pem, key: {shown}/shop.key }}]\n"));
    assert_named(
        &proxy.admin,
        &["shop.pem expired", "renew it; new files"],
        &["shop.pem expired", "Renew it; new files"],
    );
    assert_event(&proxy.admin, &["shop.pem expired", "renew it"]);
    Targets(&[("proxy", &proxy.admin)]).assert_alerts(&["RingwayCertificateExpired"], wait);
}

#[test]
#[ignore = "needs curl"]
fn certificate_that_clients_refuse_is_reported_with_their_reason() {
    let (server, dir) = (Server::start("web-1"), tempfile::tempdir().unwrap());
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(dir.path().join("own.pem"), own.cert.pem()).unwrap();
    fs::write(dir.path().join("own.key"), own.signing_key.serialize_pem()).unwrap();
    let (shown, listed) = (dir.path().display(), plain::list(&[&server]));
    let tls = format!("tls: [{{ certificate: {shown}/own.pem, key: {shown}/own.key }}]\n");
    let routes = "routes: [{ key: { target: true } }]\n";
    let proxy = plain::with_file(dir.path(), &format!("backends:\n  list:\n{listed}{tls}{routes}"));
    let words = ["NOT OK: the TLS handshake failed on", "UnknownCA", "its whole chain"];
    eventually("the problem", || {
        let mut curl = Command::new("curl");
        let output = curl.args(["--silent", "--noproxy", "*", &format!("{}/[1-10]", proxy.url)]).output();
        assert_eq!(output.unwrap().status.code(), Some(60), "curl refuses the certificate");
        let printed = String::from_utf8(run(&["status", "--admin", &proxy.admin]).stdout).unwrap();
        words.iter().all(|word| printed.contains(word)).then_some(())
    });
    assert_event(&proxy.admin, &["the TLS handshake failed on"]);
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn slow_or_unresponsive_backends_and_a_hot_key_are_reported() {
    let slow = Arc::new(|head: &str| {
        if !head.starts_with("GET /healthz ") {
            wait_for(Duration::from_millis(150));
        }
        plain::ok("slow", "")
    });
    let servers = ["web-1", "web-2", "web-3"].map(Server::start);
    let [one, two, three] = servers.each_ref();
    let slow = Server::answering("web-4", ([127, 0, 0, 1], 0).into(), slow);
    // Accepts connections, and never answers.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let more = format!(
        "    web-5: \"{}\"\n  failover: true\n  health: {{ interval: 500ms, timeout: 3s, path: /healthz }}\n",
        hanging.local_addr().unwrap()
    );
    let proxy = in_front_of(dir.path(), &[one, two, three, &slow], &more);
    let words = ["web-5 does not respond in time", "see whether it hangs"];
    assert_named(&proxy.admin, &words, &["web-5 does not respond in time.", "See whether it hangs"]);

    let get = |client: &Client, key: &str| {
        let answer = client.get(&format!("{}/users/{key}/cart", proxy.url));
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.text()
    };
    let owner = |key: &str| {
        let explained = Client::new().get(&format!("{}/v1/explain?key={key}", proxy.admin)).json();
        explained["owners"][0]["id"].as_str().unwrap().to_owned()
    };
    let hot = (0..).map(|n| format!("hot{n}")).find(|key| owner(key) == "web-1").unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let (hot, is_over, get) = (&hot, &is_over, &get);
            scope.spawn(move || {
                let client = Client::new();
                let others = (0..).map(|n| format!("k{thread}-{n}"));
                for other in others.take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    get(&client, &other);
                    (0..8).for_each(|_| drop(get(&client, hot)));
                }
            });
        }
        // Also ends the requests when a check fails.
        let _end = Finally(&is_over);
        assert_named(
            &proxy.admin,
            &["web-4 is slow", "look at its disk"],
            &["web-4 is slow", "Look at its disk"],
        );
        let words = ["one key gets", "belongs to web-1", "`ringway explain KEY`"];
        assert_named(&proxy.admin, &words, &["One key gets", "belongs to web-1"]);
        for words in [["web-5 fails its health checks", ""], ["web-4 is slow", ""], ["one key gets", "web-1"]]
        {
            assert_event(&proxy.admin, &words);
        }
        let expected = ["RingwayBackendDown", "RingwayHotKey", "RingwayNodeSlow"];
        Targets(&[("proxy", &proxy.admin)]).assert_alerts(&expected, wait);
    });
}

/// Requests this many keys, 16 at a time, whatever the answers are.
fn request_keys(url: &str, keys: std::ops::Range<usize>) {
    std::thread::scope(|scope| {
        for thread in 0..16 {
            let keys = keys.clone().skip(thread).step_by(16);
            scope.spawn(move || {
                let client = Client::new();
                keys.for_each(|key| drop(client.get(&format!("{url}/users/{key}/cart"))));
            });
        }
    });
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn backend_that_returns_errors_is_reported() {
    let broken = Arc::new(|head: &str| match head.starts_with("GET /healthz ") {
        true => plain::ok("", ""),
        false => "HTTP/1.1 500 No Database\r\ncontent-length: 0\r\n\r\n".to_owned(),
    });
    let [one, three] = ["web-1", "web-3"].map(Server::start);
    let broken = Server::answering("web-2", ([127, 0, 0, 1], 0).into(), broken);
    let dir = tempfile::tempdir().unwrap();
    let proxy =
        in_front_of(dir.path(), &[&one, &broken, &three], "  failover: true\n  health: { path: /healthz }\n");
    let (admin, fault) = (&*proxy.admin, "web-2 responds with errors (5xx) to ");
    Targets(&[("proxy", admin)]).assert_alerts(&["RingwayBackendFails", "RingwayRequestsFail"], || {
        request_keys(&proxy.url, 0..600);
    });
    assert_named(admin, &["NOT OK: ", fault, "see its log"], &[fault, "See its log"]);
    assert_event(admin, &[fault]);
    let top = run_ok(&["top", "--admin", admin]);
    let rows: Vec<_> = top.lines().skip_while(|line| !line.starts_with("backend ")).collect();
    assert!(rows[1].starts_with("web-2 ") && rows[1].contains(" errors "), "{top}");
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn backend_that_never_responds_is_reported() {
    let servers = ["web-1", "web-3"].map(Server::start);
    // Accepts connections, so its health checks succeed, and never answers.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let listed = plain::list(&servers.each_ref());
    let proxy = plain::with_file(
        dir.path(),
        &format!(
            "backends:\n  failover: true\n  list:\n{listed}    web-2: \"{}\"\nupstream: {{ total_timeout: 3s }}\n\
             routes: [{{ match: {{ path: '/users/{{id}}/**' }}, key: {{ path: id }} }}]\n",
            hanging.local_addr().unwrap()
        ),
    );
    let (admin, fault) = (&*proxy.admin, "web-2 does not respond to ");
    Targets(&[("proxy", admin)]).assert_alerts(
        &["RingwayBackendFails", "RingwayNodeSlow", "RingwayRequestsFail"],
        || {
            request_keys(&proxy.url, 0..64);
        },
    );
    assert_named(admin, &["NOT OK: ", fault, "see whether it hangs"], &[fault, "See whether it hangs"]);
    assert_event(admin, &[fault]);
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn requests_refused_for_the_concurrency_limit_are_reported() {
    let slow = Arc::new(|_: &str| {
        wait_for(Duration::from_millis(300));
        plain::ok("slow", "")
    });
    let slow = Server::answering("web-1", ([127, 0, 0, 1], 0).into(), slow);
    let dir = tempfile::tempdir().unwrap();
    let listed = plain::list(&[&slow]);
    let proxy = plain::with_file(
        dir.path(),
        &format!(
            "backends:\n  list:\n{listed}edge: {{ concurrency_max: 4 }}\nroutes: [{{ key: {{ target: true }} }}]\n"
        ),
    );
    let (admin, limit) = (&*proxy.admin, "as edge.concurrency_max allows");
    Targets(&[("proxy", admin)]).assert_alerts(&["RingwayRefusesClients"], || {
        request_keys(&proxy.url, 0..400);
    });
    assert_named(admin, &["NOT OK: ", limit, "add backends"], &["requests failed", limit, "add backends"]);
    assert_event(admin, &["requests failed", limit]);
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn connections_refused_for_the_connection_limit_are_reported() {
    let server = Server::start("web-1");
    let dir = tempfile::tempdir().unwrap();
    let listed = plain::list(&[&server]);
    let limits = "edge: { workers: 1, connections_max: 4 }\nroutes: [{ key: { target: true } }]\n";
    let proxy = plain::with_file(dir.path(), &format!("backends:\n  list:\n{listed}{limits}"));
    let (admin, address) = (&*proxy.admin, proxy.url.trim_start_matches("http://"));
    let _held: Vec<_> = (0..4).map(|_| TcpStream::connect(address).unwrap()).collect();
    Targets(&[("proxy", admin)]).assert_alerts(&["RingwayRefusesClients"], || {
        for _ in 0..8 {
            // Either the end of the connection, or its reset.
            assert!(matches!(TcpStream::connect(address).unwrap().read(&mut [0]), Ok(0) | Err(_)));
        }
    });
    let fault = "ew connections of clients are closed at once";
    assert_named(admin, &["NOT OK: ", fault, "`ss -tn`"], &[fault, "`ss -tn`"]);
    assert_event(admin, &[fault]);
}

#[test]
#[ignore = "needs Chromium, Prometheus and user namespaces"]
fn backend_host_name_that_does_not_resolve_is_reported() {
    let server = Server::start("web-1");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("proxy.yaml");
    let text = format!(
        "backends:\n  failover: true\n  list:\n{}    web-2: \"web-2.test:80\"\nroutes: [{{ key: {{ target: true }} }}]\n\
         listen: {{ data: '127.0.0.1:0', admin: '127.0.0.1:0' }}\n",
        plain::list(&[&server])
    );
    fs::write(&file, text).unwrap();
    // In its own mount namespace, the proxy asks a name server on loopback, where none listens.
    let names = dir.path().join("resolv.conf");
    fs::write(&names, "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n").unwrap();
    let command = ringway_with_file(&names, "/etc/resolv.conf");
    let mut process = Process::start_as(command, dir.path(), "proxy", &["proxy", file.to_str().unwrap()]);
    let ready = process.ready();
    let admin = ready["admin"].as_str().unwrap();
    let words = ["warning: no address is found for web-2", "correct the host name"];
    assert_named(admin, &words, &["No address is found for web-2", "Correct the host name"]);
    assert_event(admin, &["no address is found for web-2"]);
    Targets(&[("proxy", admin)]).assert_alerts(&["RingwayBackendUnresolved"], wait);
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn drained_backend_and_invalid_backend_list_are_reported() {
    let servers = ["web-1", "web-2"].map(Server::start);
    let [one, two] = servers.each_ref();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("servers.yaml");
    let good = plain::list(&[one]).replace("    ", "");
    fs::write(&file, format!("{good}web-2: {{ address: '{}', drain: true }}\n", two.address)).unwrap();
    let proxy = plain::with_backends(dir.path(), &format!("  failover: true\n  file: {}\n", file.display()));
    let admin = &*proxy.admin;
    let words = ["warning: web-2 is drained", "take `drain: true` out"];
    assert_named(admin, &words, &["web-2 is drained", "Take `drain: true` out"]);
    assert_event(admin, &["web-2 is drained"]);
    Targets(&[("proxy", admin)]).assert_alerts(&["RingwayBackendDrained"], wait);

    fs::write(&file, format!("{good}web-2: {{ adress: '{}' }}\n", two.address)).unwrap();
    let words = ["warning: backends.file has an entry that cannot be used", "did you mean `address`?"];
    assert_named(admin, &words, &["has an entry that cannot be used", "did you mean `address`?"]);
    assert_event(admin, &["has an entry that cannot be used", "did you mean `address`?"]);

    fs::write(&file, format!("web-2: {{ adress: '{}' }}\n", two.address)).unwrap();
    let words =
        ["warning: backends.file cannot be used", "there is no setting `adress`; did you mean `address`?"];
    assert_named(admin, &words, &["backends.file cannot be used", "did you mean `address`?"]);
    assert_event(admin, &["the list cannot be used", "did you mean `address`?"]);
    let expected = ["RingwayBackendDrained", "RingwayBackendsUnreadable"];
    Targets(&[("proxy", admin)]).assert_alerts(&expected, wait);
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn paused_moves_and_a_draining_storage_node_are_reported() {
    let cluster = Cluster::claimed(4);
    let admin = &*cluster.proxy.admin;
    run_ok(&["pause", "--admin", admin]);
    let words = ["warning: moves are paused by 127.0.0.1 at ", "`ringway resume`"];
    assert_named(admin, &words, &["Moves are paused by 127.0.0.1", "`ringway resume`"]);
    assert_event(admin, &["moves were paused by 127.0.0.1 at "]);
    Targets(&[("proxy", admin)]).assert_alerts(&["RingwayMovesPaused"], wait);

    // A drain cannot end meanwhile.
    run_ok(&["drain", "n4", "--admin", admin]);
    let words = ["warning: n4 is being drained", "`ringway activate n4`"];
    assert_named(admin, &words, &["n4 is being drained", "`ringway activate n4`"]);
    assert_event(admin, &["n4 is being drained"]);
    let status = String::from_utf8(run(&["status", "--json", "--admin", admin]).stdout).unwrap();
    assert!(!status.contains("n4 is drained"), "no headline invites to switch n4 off: {status}");
    let expected = ["RingwayMovesPaused", "RingwayNodeDraining"];
    Targets(&[("proxy", admin)]).assert_alerts(&expected, wait);
}
