//! `ringway reload`: another configuration without a restart.

use std::fs;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::support::plain::{Proxy, Server, list, ok, with_backends};
use crate::support::{Client, Cluster, eventually, run, run_json, run_ok};

/// Rounds of the test. Each one applies a good file, and then checks that a bad file is refused.
const ROUNDS: usize = 12;

/// Runs `action` while three clients call `request` without a pause. Returns the number of answers. `request` panics if
/// a request fails.
pub(crate) fn under_load(request: impl Fn(&Client) + Sync, action: impl FnOnce()) -> usize {
    let (stop, served) = (AtomicBool::new(false), AtomicUsize::new(0));
    let load = || {
        let client = Client::new();
        while !stop.load(Ordering::Relaxed) {
            request(&client);
            served.fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        let loads: Vec<_> = (0..3).map(|_| scope.spawn(load)).collect();
        let acted = catch_unwind(AssertUnwindSafe(action));
        stop.store(true, Ordering::Relaxed);
        loads.into_iter().for_each(|load| load.join().expect("no request failed"));
        acted.expect("what was done under load");
    });
    served.into_inner()
}

#[test]
fn reload_of_a_valid_or_invalid_configuration_fails_no_request() {
    let cluster = Cluster::start(2);
    let proxy = cluster.proxy_with("reload", "");
    let file = cluster.dir.path().join("reload.yaml");
    let original = fs::read_to_string(&file).unwrap();
    let client = Client::new();
    assert_eq!(client.put(&format!("{}/kv/a", proxy.url), b"v").status, 201);
    let request = |client: &Client| {
        let answer = client.get(&format!("{}/kv/a", proxy.url));
        assert_eq!((answer.status, answer.body.as_slice()), (200, &b"v"[..]), "{}", answer.text());
    };
    // The route of each round reads its key from another header, so that every reload changes which headers workers
    // parse.
    let with_route = |round: usize| {
        let route = format!(
            "  - {{ name: r{round}, match: {{ path: '/r/{{id}}' }}, key: {{ header: x-{round} }} }}\n"
        );
        original.replace("routes:\n", &format!("routes:\n{route}"))
    };
    let in_force = |round: usize| {
        let header = format!("x-{round}");
        let headers = [(header.as_str(), "7")];
        let answer = client.send("GET", &format!("{}/r/1", proxy.url), &headers, b"");
        assert!(
            answer.text().contains("/kv/{key} only"),
            "a node must answer in round {round}: {}",
            answer.text()
        );
        assert_eq!(client.get(&format!("{}/r/1", proxy.url)).reason(), "key_missing", "round {round}");
        let explained = run_json(&[
            "explain",
            "--request",
            &format!("GET /r/1\n{header}: 7"),
            "--json",
            "--admin",
            &proxy.admin,
        ]);
        assert_eq!(explained["route"], format!("r{round}"));
    };
    let reload = || run(&["reload", "--admin", &proxy.admin]);
    let served = under_load(request, || {
        for round in 0..ROUNDS {
            fs::write(&file, with_route(round)).unwrap();
            let output = reload();
            let printed = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(output.status.success() && printed.contains(&format!("`r{round}` is new")), "{output:?}");
            in_force(round);

            let good = with_route(round + 1);
            let (bad, problem) = match round % 4 {
                0 => (good[..good.len() / 2].to_owned(), "error"),
                1 => (good.replace("header: x-", "headr: x-"), "did you mean `header`?"),
                2 => (good.replace("/r/{id}", "r/{id}"), "it does not start with `/`"),
                _ => (format!("{good}tls: [ {{ certificate: ./none.pem, key: ./none.key }} ]\n"), "none.pem"),
            };
            fs::write(&file, bad).unwrap();
            let output = reload();
            let printed = String::from_utf8_lossy(&output.stderr).into_owned();
            assert_eq!(output.status.code(), Some(5), "{output:?}");
            assert!(printed.contains(problem) && printed.contains("correct the file"), "{printed}");
            in_force(round);
        }
    });
    assert!(served > ROUNDS, "there was load");

    let metrics = client.get(&format!("{}/metrics", proxy.admin)).text();
    for outcome in ["succeeded", "failed"] {
        let line = format!("ringway_config_reloads_total{{outcome=\"{outcome}\"}} {ROUNDS}");
        assert!(metrics.lines().any(|found| found == line), "{line} in\n{metrics}");
    }
    assert!(!metrics.contains("ringway_errors_total{reason=\"internal\"} 1"), "{metrics}");
}

#[test]
fn status_warns_of_changes_that_need_a_restart_and_of_an_invalid_file() {
    let cluster = Cluster::start(1);
    let proxy = cluster.proxy_with("reload", "hold: { time: 1s }\n");
    let file = cluster.dir.path().join("reload.yaml");
    let reload = |admin: &str| run(&["reload", "--admin", admin]);
    let stdout_text = |output: &std::process::Output| String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(stdout_text(&reload(&proxy.admin)), "nothing has changed\n");
    let text = fs::read_to_string(&file).unwrap();
    let other = text.replace("hold: { time: 1s }", "hold: { time: 2s }\nrouter: { zone: b }");
    fs::write(&file, other).unwrap();
    let deferred = "needs a restart: router.zone\nnext: run `ringway restart`, which refuses no connection\n";
    assert_eq!(stdout_text(&reload(&proxy.admin)), format!("active: hold.time\n{deferred}"));
    assert_eq!(stdout_text(&reload(&proxy.admin)), deferred);
    let status = || stdout_text(&run(&["status", "--admin", &proxy.admin]));
    let is_warned_of = |problem: &str| {
        let printed = status();
        printed.lines().any(|line| line.starts_with("warning: ") && line.contains(problem))
    };
    assert!(is_warned_of("has changes that need a restart: router.zone"), "{}", status());
    fs::write(&file, text.replace("routes:", "rotues:")).unwrap();
    assert_eq!(reload(&proxy.admin).status.code(), Some(5));
    assert!(is_warned_of("a restart would fail: ") && is_warned_of("no setting `rotues`"), "{}", status());
    fs::write(&file, &text).unwrap();
    assert!(reload(&proxy.admin).status.success());
    assert!(!is_warned_of("restart"), "{}", status());
    let refused = reload(&cluster.nodes[0].admin);
    let why = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(5) && why.contains("reads no configuration file again"), "{why}");
}

const KEYS: usize = 200;

/// The name of the server that answers for each key.
fn owners(client: &Client, proxy: &Proxy) -> Vec<String> {
    let request = |n| {
        let answer = client.get(&format!("{}/users/u{n}/profile", proxy.url));
        assert_eq!(answer.status, 200, "u{n}: {}", answer.text());
        answer.text()
    };
    (0..KEYS).map(request).collect()
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// A stand-in for a Consul agent that knows these servers.
fn consul(servers: &[&Server]) -> Server {
    let instance = |server: &&Server| {
        format!(
            r#"{{"Node":{{"Node":"{}","Address":"127.0.0.1"}},"Service":{{"ID":"web","Port":{}}}}}"#,
            server.name,
            server.address.port()
        )
    };
    let instances = servers.iter().map(instance).collect::<Vec<_>>().join(",");
    Server::answering(
        "consul",
        loopback(),
        Arc::new(move |_: &str| ok(&format!("[{instances}]"), "x-consul-index: 7\r\n")),
    )
}

#[test]
fn reload_that_changes_the_backends_under_load_fails_no_request() {
    let servers = ["web-1", "web-2", "web-3", "web-4"].map(Server::start);
    let [one, two, three, four] = servers.each_ref();
    let agent = consul(&[one, two, three]);
    let refusal = "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n";
    let refusing = Server::answering("refusing", loopback(), Arc::new(move |_: &str| refusal.to_owned()));
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("servers.yaml");
    fs::write(&path, list(&[one, two, three]).replace("    ", "")).expect("a file");
    let three_listed = format!("  list:\n{}", list(&[one, two, three]));
    let proxy = with_backends(dir.path(), &format!("  failover: true\n{three_listed}"));
    let file = dir.path().join("proxy.yaml");
    let original = fs::read_to_string(&file).expect("the proxy's file");
    let reload = |backends: &str| -> Output {
        fs::write(&file, original.replace(&three_listed, backends)).expect("the proxy's file");
        run(&["reload", "--admin", &proxy.admin])
    };
    let reloaded = |backends: &str| {
        let output = reload(backends);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let status = || {
        let output = run(&["status", "--admin", &proxy.admin]);
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let client = Client::new();
    let before = owners(&client, &proxy);
    let request = |client: &Client| drop(owners(client, &proxy));
    let served = under_load(request, || {
        let printed = reloaded(&format!("  list:\n{}", list(&[one, two, three, four])));
        assert_eq!(printed, "active: backends.list.web-4\n");
        let joined = owners(&client, &proxy);
        assert!(joined.iter().any(|name| name == "web-4"), "in force when the command returns");
        let misrouted = before.iter().zip(&joined).filter(|(before, now)| before != now && *now != "web-4");
        assert!(misrouted.count() <= KEYS / 50, "keys moved between servers that stayed");

        let refused = reload(&format!("{three_listed}    web-4: nowhere\n"));
        let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(refused.status.code() == Some(5), "{printed}");
        assert!(printed.contains("`nowhere` is not an address"), "{printed}");
        assert_eq!(owners(&client, &proxy), joined);

        // A removed server keeps its keys for `hold_removed`. With 0 s it loses them at once.
        reloaded(&three_listed);
        assert_eq!(owners(&client, &proxy), joined);
        assert!(status().contains("web-4 is missing from the list"), "{}", status());
        reloaded(&format!("{three_listed}  hold_removed: 0s\n"));
        eventually("web-4 is gone", || (owners(&client, &proxy) == before).then_some(()));

        reloaded(&format!("  file: {}\n", path.display()));
        assert!(status().contains("backends from backends.file"), "{}", status());
        assert_eq!(owners(&client, &proxy), before);
        let consul = |agent: &Server| {
            reloaded(&format!("  consul: {{ service: web, endpoint: 'http://{}' }}\n", agent.address))
        };
        let printed = consul(&refusing);
        assert!(printed.contains("backends.consul cannot be used yet: "), "{printed}");
        assert!(printed.contains("403"), "{printed}");
        assert!(
            status().contains("backends.consul cannot be used, and has given no list yet"),
            "{}",
            status()
        );
        assert_eq!(owners(&client, &proxy), before);
        assert_eq!(consul(&agent), "active: backends.consul.endpoint\n");
        assert_eq!(owners(&client, &proxy), before);
    });
    assert!(served > 0, "there was load");
    let metrics = client.get(&format!("{}/metrics", proxy.admin)).text();
    let mut errors = metrics.lines().filter(|line| line.starts_with("ringway_errors_total{"));
    assert!(errors.all(|line| line.ends_with(" 0")), "{metrics}");
}

#[test]
fn reload_keeps_the_connections_to_servers_that_stay_in_the_list() {
    let servers = ["web-1", "web-2", "web-3"].map(Server::start);
    let [one, two, three] = servers.each_ref();
    let dir = tempfile::tempdir().expect("a directory");
    let unchecked = "  health: { check: none }\n";
    let two_listed = format!("  list:\n{}{unchecked}", list(&[one, two]));
    let proxy = with_backends(dir.path(), &format!("  failover: true\n{two_listed}"));
    let file = dir.path().join("proxy.yaml");
    let client = Client::new();
    owners(&client, &proxy);
    let accepted = || [one.accepted(), two.accepted()];
    let before = accepted();
    let more = format!("  list:\n{}{unchecked}", list(&[one, two, three]));
    let text = fs::read_to_string(&file).expect("the proxy's file").replace(&two_listed, &more);
    fs::write(&file, text).expect("the proxy's file");
    run_ok(&["reload", "--admin", &proxy.admin]);
    assert!(owners(&client, &proxy).iter().any(|name| name == "web-3"));
    assert_eq!(accepted(), before);
}
