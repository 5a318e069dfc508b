//! Several services behind one proxy: each route reaches the servers of its pool, and trouble in one pool costs the
//! others nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::page::browse;
use crate::support::alerts::Targets;
use crate::support::plain::{Gate, Proxy, Server, ok, with_file};
use crate::support::{Client, eventually, run, run_json, run_ok, wait_for};
use crate::upstream_tls::certificate;

const ROUTES: &str = "\
routes:
  - { match: { path: '/live/**' }, pool: chat, key: { query: class } }
  - { match: { path: '/pictures/**' }, pool: pictures }
  - { match: { path: '/slow/**' }, pool: slow }
  - { pool: web }
";

fn servers(servers: &[&Server]) -> String {
    let entries: Vec<_> =
        servers.iter().map(|server| format!("{}: '{}'", server.name, server.address)).collect();
    format!("{{ {} }}", entries.join(", "))
}

/// A server that takes connections and never answers.
fn hanging(name: &'static str) -> Server {
    let respond = |_: &str| {
        wait_for(Duration::from_secs(60));
        String::new()
    };
    Server::answering(name, SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(respond))
}

fn pools(chat: &str, web: &str, pictures: &Server, slow: &Server) -> String {
    format!(
        "pools:\n  chat: {{ list: {chat}, failover: true, health: {{ interval: 200ms }} }}\n  web: {{ list: {web} }}\n  pictures: \
         ['{}']\n  slow: {{ list: {}, upstream: {{ total_timeout: 2s }} }}\n{ROUTES}",
        pictures.address,
        servers(&[slow])
    )
}

/// The name of the server that answers.
fn answered_by(client: &Client, proxy: &Proxy, path: &str) -> String {
    let answer = client.get(&format!("{}{path}", proxy.url));
    assert_eq!(answer.status, 200, "{path}: {}", answer.text());
    answer.text()
}

/// Returns what `ringway reload` prints.
fn reload(dir: &Path, proxy: &Proxy, text: &str) -> String {
    let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }\n";
    fs::write(dir.join("proxy.yaml"), format!("{text}{listen}")).expect("a file");
    run_ok(&["reload", "--admin", &proxy.admin])
}

/// The exit code of a command, and all that it prints.
fn result(args: &[&str]) -> (Option<i32>, String) {
    let output = run(args);
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[test]
#[ignore = "needs Chromium and Prometheus"]
fn failure_of_one_pool_does_not_affect_other_pools() {
    let chats = ["chat-1", "chat-2", "chat-3"].map(Server::start);
    let [web_1, web_2, pictures] = ["web-1", "web-2", "pictures"].map(Server::start);
    let slow = hanging("slow-1");
    let dir = tempfile::tempdir().unwrap();
    let web = servers(&[&web_1, &web_2]);
    let all_chats = servers(&chats.each_ref());
    let proxy = with_file(dir.path(), &pools(&all_chats, &web, &pictures, &slow));
    let client = Client::new();

    let class = |n: usize| answered_by(&client, &proxy, &format!("/live/socket?class={n}"));
    let owners: BTreeMap<usize, String> = (0..200).map(|n| (n, class(n))).collect();
    assert!(owners.iter().all(|(n, owner)| class(*n) == *owner), "a class stays at its server");
    assert_eq!(owners.values().collect::<BTreeSet<_>>().len(), 3, "all chat servers are used");
    assert_eq!(answered_by(&client, &proxy, "/pictures/a.png"), "pictures");
    let webs: BTreeSet<_> = (0..50).map(|_| answered_by(&client, &proxy, "/about")).collect();
    assert_eq!(webs.len(), 2, "requests without a key are spread");

    let admin = proxy.admin.as_str();
    let status = run_ok(&["status", "--admin", admin]);
    assert!(status.contains("chat") && status.contains("pictures") && status.ends_with("ok\n"), "{status}");
    let words = serde_json::json!({ "admin": admin, "words": ["All is well.", "7 backends respond"] });
    browse("verdict", &words.to_string());
    let status = run_ok(&["status", "--pool", "chat", "--admin", admin]);
    assert!(status.contains("chat-3") && !status.contains("web-1"), "{status}");
    let explained = run_ok(&["explain", "--request", "/live/socket?class=7", "--admin", admin]);
    assert!(explained.contains("pool       chat") && explained.contains(&owners[&7]), "{explained}");
    assert_eq!(client.get(&format!("{admin}/readyz")).text(), "ready\n");
    Targets(&[("proxy", admin)]).assert_alerts(&[], || wait_for(Duration::from_secs(2)));
    let metrics = client.get(&format!("{admin}/metrics")).text();
    assert!(metrics.contains("ringway_backend_up{node=\"chat-1\",pool=\"chat\"} 1"), "{metrics}");

    // Requests to the other pools go on during everything that follows.
    let (is_over, requests) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let visits = ["/about", "/pictures/a.png"].map(|path| {
        let (url, is_over, requests) = (format!("{}{path}", proxy.url), is_over.clone(), requests.clone());
        std::thread::spawn(move || {
            let client = Client::new();
            while !is_over.load(Ordering::Relaxed) {
                let answer = client.get(&url);
                assert_eq!(answer.status, 200, "{url}: {}", answer.text());
                requests.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let stuck: Vec<_> = (0..40)
        .map(|n| {
            let url = format!("{}/slow/{n}", proxy.url);
            std::thread::spawn(move || Client::new().get(&url).status)
        })
        .collect();
    let chat_addresses = chats.each_ref().map(|server| server.address);
    drop(chats);
    let refused = client.get(&format!("{}/live/socket?class=1", proxy.url));
    assert!(refused.status >= 500, "{}", refused.status);
    eventually("`ringway status` names the pool", || {
        let status = run(&["status", "--admin", admin]);
        let text = String::from_utf8_lossy(&status.stdout).into_owned();
        (status.status.code() == Some(3) && text.contains("NOT OK: pool chat: ")).then_some(())
    });
    assert!(stuck.into_iter().all(|request| request.join().unwrap() == 504), "the servers of one pool hang");

    let names = ["chat-1", "chat-2", "chat-3"];
    let [one, two, three] = [0, 1, 2].map(|at| Server::start_at(names[at], chat_addresses[at]));
    let four = Server::start("chat-4");
    let more_chats = servers(&[&one, &two, &three, &four]);
    reload(dir.path(), &proxy, &pools(&more_chats, &web, &pictures, &slow));
    let is_up = || client.get(&format!("{}/live/socket?class=1", proxy.url)).status == 200;
    eventually("the chat servers are back", || is_up().then_some(()));
    eventually("all of them are known to be up", || {
        run(&["status", "--pool", "chat", "--admin", admin]).status.success().then_some(())
    });
    let moved: Vec<_> = owners.iter().filter(|(n, owner)| class(**n) != **owner).collect();
    assert!((20..90).contains(&moved.len()), "about a quarter of 200 classes moves: {}", moved.len());
    is_over.store(true, Ordering::Relaxed);
    for visit in visits {
        visit.join().unwrap();
    }
    assert!(requests.load(Ordering::Relaxed) > 100);
}

#[test]
fn request_without_a_key_avoids_a_busy_server() {
    let gate = Gate::default();
    let slow_requests = gate.clone();
    let respond = move |head: &str| {
        if head.contains("/slow") {
            slow_requests.wait();
        }
        ok("web-1", "")
    };
    let slow = Server::answering("web-1", SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(respond));
    let dir = tempfile::tempdir().unwrap();
    let edge = "edge: { workers: 1 }\nupstream: { total_timeout: 2m, head_timeout: 2m }\n";
    let pool = |web: &str| format!("{edge}pools: {{ web: {{ list: {web} }} }}\nroutes: [{{ pool: web }}]\n");
    let proxy = with_file(dir.path(), &pool(&servers(&[&slow])));
    let url = proxy.url.clone();
    let waiting: Vec<_> = (0..20)
        .map(|_| {
            let url = format!("{url}/slow");
            std::thread::spawn(move || Client::new().get(&url).status)
        })
        .collect();
    eventually("all slow requests", || (gate.waiting() == 20).then_some(()));
    let free = Server::start("web-2");
    reload(dir.path(), &proxy, &pool(&servers(&[&slow, &free])));
    let client = Client::new();
    let answers: Vec<_> = (0..50).map(|_| answered_by(&client, &proxy, "/about")).collect();
    assert!(answers.iter().all(|name| name == "web-2"), "{answers:?}");
    gate.open();
    assert!(waiting.into_iter().all(|request| request.join().unwrap() == 200));
}

#[test]
fn servers_of_a_pool_without_requests_are_checked_at_the_start() {
    let [used, unused] = ["used", "unused"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "pools: {{ a: ['{}'], b: ['{}'] }}\nroutes: [{{ match: {{ path: /a }}, pool: a }}, {{ pool: b }}]\n",
        used.address, unused.address
    );
    let proxy = with_file(dir.path(), &text);
    let client = Client::new();
    assert_eq!(answered_by(&client, &proxy, "/a"), "used");
    run_ok(&["status", "--wait", "--admin", &proxy.admin]);
    eventually("a health check", || (unused.accepted() > 0).then_some(()));
    run_ok(&["status", "--pool", "b", "--admin", &proxy.admin]);
    let missing = run(&["status", "--pool", "c", "--admin", &proxy.admin]);
    let message = String::from_utf8_lossy(&missing.stderr).into_owned();
    assert!(message.contains("there is no pool `c`") && message.contains("a, b"), "{message}");
}

#[test]
fn pool_with_tls_sends_no_clear_text_during_a_reload() {
    let (app, other, consul) = (Server::start("app"), Server::start("other"), hanging("consul"));
    let [servers_dir, dir] = [(), ()].map(|()| tempfile::tempdir().unwrap());
    certificate(dir.path(), "web");
    certificate(dir.path(), "other");
    let shown = dir.path().display();
    // A proxy with TLS plays the server.
    let server = format!(
        "pools: {{ app: ['{}'] }}\nroutes: [{{ pool: app }}]\ntls: [{{ certificate: {shown}/web.pem, key: \
         {shown}/web.key }}]\n",
        app.address
    );
    let server = with_file(servers_dir.path(), &server);
    let address = server.url.strip_prefix("https://").expect("it speaks TLS");
    let ca = dir.path().join("ca.pem");
    fs::copy(dir.path().join("web.pem"), &ca).unwrap();
    let web = format!(
        "web: {{ list: {{ web-1: '{address}' }}, health: {{ interval: 100ms, fast_interval: 50ms, timeout: 30s }}, \
         upstream: {{ tls: {{ ca: {}, name: web-1.nodes.example }} }} }}",
        ca.display()
    );
    let late = format!("late: {{ consul: {{ service: late, endpoint: 'http://{}' }} }}", consul.address);
    let file = |pools: &[&str]| {
        let route = if pools.len() > 1 { "{ match: { path: /late }, pool: late }, " } else { "" };
        let pools = pools.join("\n  ");
        // Requests may not wait, so the pools are always awake.
        let general = "hold: { time: 0s }\nupstream: { total_timeout: 30s, connect_timeout: 30s }\n";
        format!("{general}pools:\n  {pools}\nroutes: [{route}{{ pool: web }}]\n")
    };
    let plain = format!("web: {{ list: {{ web-1: '{}' }} }}", other.address);
    let client = Client::new();

    // The source of the other pool does not answer, so the data plane starts after some seconds.
    let proxy = with_file(dir.path(), &file(&[&web, &late]));
    let admin = proxy.admin.as_str();
    let metrics = client.get(&format!("{admin}/metrics")).text();
    assert!(metrics.contains("ringway_backend_up{node=\"web-1\",pool=\"web\"} 1"), "{metrics}");
    assert_eq!(answered_by(&client, &proxy, "/a"), "app");
    let (code, status) = result(&["status", "--admin", admin]);
    assert!(code == Some(3) && status.contains("NOT OK: pool late: "), "{status}");
    let (_, status) = result(&["status", "--pool", "late", "--admin", admin]);
    assert!(!status.contains("there is no pool"), "{status}");

    reload(dir.path(), &proxy, &file(&[&plain]));
    assert_eq!(answered_by(&client, &proxy, "/a"), "other");
    let printed = std::thread::scope(|scope| {
        let reloading = scope.spawn(|| reload(dir.path(), &proxy, &file(&[&web, &late])));
        // The reload still waits for the other list.
        eventually("the new list", || {
            result(&["status", "--pool", "web", "--admin", admin]).1.contains(address).then_some(())
        });
        let answer = client.get(&format!("{}/a", proxy.url)).text();
        assert_eq!(answer, "app", "the new server gets no clear text");
        reloading.join().unwrap()
    });
    assert!(
        printed.contains("the list of the pool `late` cannot be used yet: no list within 3 s; until then"),
        "{printed}"
    );
    assert_eq!(answered_by(&client, &proxy, "/a"), "app");

    fs::copy(dir.path().join("other.pem"), &ca).unwrap();
    proxy.process.signal("HUP");
    let refused =
        || client.get(&format!("{}/a", proxy.url)).text().contains("upstream_certificate").then_some(());
    eventually("the new authority counts", refused);
    fs::copy(dir.path().join("web.pem"), &ca).unwrap();
    let printed = reload(dir.path(), &proxy, &file(&[&web, &late]));
    assert!(printed.contains("pools.web.upstream.tls"), "{printed}");
    eventually("the server is up again", || {
        (client.get(&format!("{}/a", proxy.url)).status == 200).then_some(())
    });
}

#[test]
fn pool_keeps_its_servers_if_a_reload_finds_their_list_file_missing() {
    let [web, up] = ["web-1", "up"].map(Server::start);
    let fails = |_: &str| "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n".to_owned();
    let local = SocketAddr::from(([127, 0, 0, 1], 0));
    let [down_1, down_2] = ["down-1", "down-2"].map(|name| Server::answering(name, local, Arc::new(fails)));
    let weak = servers(&[&up, &down_1, &down_2]);
    let dir = tempfile::tempdir().unwrap();
    let list = dir.path().join("servers.yaml");
    fs::write(&list, format!("web-1: '{}'\n", web.address)).unwrap();
    let file = |settings: &str, dead_percent_max: u32| {
        format!(
            "pools:\n  web: {{ file: {}, failover: true, {settings} }}\n  weak: {{ list: {weak}, health: {{ path: /up, interval: 100ms, \
             fast_interval: 50ms }}, outlier: {{ dead_percent_max: {dead_percent_max} }} }}\nroutes: [{{ match: {{ path: \
             /weak }}, pool: weak }}, {{ pool: web }}]\n",
            list.display()
        )
    };
    let proxy = with_file(dir.path(), &file("replicas: 1", 100));
    let client = Client::new();
    assert_eq!(answered_by(&client, &proxy, "/a"), "web-1");
    let members = || run_json(&["members", "--json", "--pool", "weak", "--admin", &proxy.admin]);
    eventually("two of three servers are down", || {
        let members = members()["members"].as_array().unwrap().clone();
        (members.iter().filter(|member| member["ready"] == false).count() == 2).then_some(())
    });
    assert_ne!(members()["health_ignored"], true);

    fs::remove_file(&list).unwrap();
    for settings in ["partitions: 64", "partitions: 64, hold_removed: 1m"] {
        let printed = reload(dir.path(), &proxy, &file(settings, 10));
        assert!(printed.contains("its last list stays in use"), "{printed}");
        assert_eq!(answered_by(&client, &proxy, "/a"), "web-1", "{settings}");
    }
    assert_eq!(members()["health_ignored"], true, "the new limit of the pool counts");
    fs::write(dir.path().join("proxy.yaml"), "pools: {}").unwrap();
    assert!(!run(&["reload", "--admin", &proxy.admin]).status.success());
    let (_, status) = result(&["status", "--admin", &proxy.admin]);
    assert!(status.contains("warning: the last reload was refused, and a restart would fail"), "{status}");
}

#[test]
fn proxy_with_one_pool_lets_the_pool_use_the_whole_concurrency_limit() {
    let server = hanging("web-1");
    let dir = tempfile::tempdir().unwrap();
    let edge =
        "edge: { workers: 1, concurrency_max: 20 }\nupstream: { total_timeout: 60s, head_timeout: 60s }\n";
    let web = format!("{{ list: {}, health: {{ check: none }} }}", servers(&[&server]));
    let file = format!("{edge}pools: {{ web: {web} }}\nroutes: [{{ pool: web }}]\n");
    let proxy = with_file(dir.path(), &file);
    let url = proxy.url.clone();
    for _ in 0..20 {
        let url = url.clone();
        std::thread::spawn(move || Client::new().get(&url));
    }
    eventually("all requests reach the server", || (server.accepted() == 20).then_some(()));
    eventually("further requests are refused, and the status says so", || {
        assert_eq!(Client::new().get(&url).status, 503);
        let (_, status) = result(&["status", "--admin", &proxy.admin]);
        (status.contains("NOT OK") && status.contains("edge.concurrency_max")).then_some(())
    });
}

#[test]
fn pool_added_by_a_reload_serves_its_first_request_and_has_valid_metrics() {
    let [own, added] = ["own", "added"].map(Server::start);
    let dir = tempfile::tempdir().unwrap();
    let before = format!("hold: {{ time: 0s }}\nbackends: {{ list: {{ own: '{}' }} }}\n", own.address);
    let routes = "routes: [{ match: { path: /own }, key: { host: true } }";
    let proxy = with_file(dir.path(), &format!("{before}{routes}]\n"));
    let pools = format!("pools: {{ added: ['{}'] }}\n", added.address);
    reload(dir.path(), &proxy, &format!("{before}{pools}{routes}, {{ pool: added }}]\n"));
    let client = Client::new();
    assert_eq!(answered_by(&client, &proxy, "/"), "added", "a pool whose requests may not wait is awake");
    let metrics = client.get(&format!("{}/metrics", proxy.admin)).text();
    for line in ["ringway_backends_readable 1\n", "ringway_backends_readable{pool=\"added\"} 1\n"] {
        assert_eq!(metrics.matches(line).count(), 1, "{metrics}");
    }
}
