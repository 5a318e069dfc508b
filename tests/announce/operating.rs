//! Orders, views and keys of a group, and Redis behind it.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Companion, Group, Proxy, assert_has, words};
use crate::redis::client::RedisClient;
use crate::support::{
    Client, Finally, Process, eventually, free_port, refused, ringway, run, run_json, run_ok,
};

const POOL: &str =
    "pools: { web: { gossip: GROUP, failover: true } }\nroutes: [{ key: { target: true }, pool: web }]";

#[test]
#[ignore = "needs Python"]
fn server_without_its_companion_keeps_its_keys_until_it_is_evicted() {
    let group = Group::new();
    let _first = group.cache(1, "web", "");
    let mut second = group.companion(2, "web");
    let server = TcpListener::bind(("127.0.0.1", second.port)).unwrap();
    second.start(&group);
    let proxy = group.proxy("p1", POOL);
    let digest = proxy.wait_for_list("s1 s2");
    second.kill();
    proxy.wait_for_status("the companion of s2 does not respond");
    assert_eq!(proxy.wait_for_list("s1 s2"), digest);
    let row = |text: String| text.lines().find(|line| line.contains("s2")).map(words).unwrap();
    let member = row(proxy.operate("members"));
    assert_eq!(
        [&member[1], &member[3], &member[6]],
        [&format!("127.0.0.1:{}", second.port), "alive", "dead"]
    );
    assert_has(&refused(&["evict", "s2", "--admin", &proxy.admin]), "s2 is alive");

    drop(server);
    proxy.wait_for_status("`ringway evict s2` gives its keys away");
    assert_has(&refused(&["drain", "s1", "--admin", &proxy.admin]), "announce another backend first");
    proxy.operate("evict s2 --wait");
    proxy.wait_for_list("s1");

    let _server = TcpListener::bind(("127.0.0.1", second.port)).unwrap();
    second.start(&group);
    proxy.wait_for_status("s2 runs, and is evicted");
    second.process.as_ref().unwrap().log_with("ringway activate s2");
    proxy.operate("activate s2");
    assert_eq!(proxy.wait_for_list("s1 s2"), digest);
    second.process.as_ref().unwrap().signal("HUP");
    second.stop();
}

#[test]
fn order_that_no_companion_would_store_is_refused() {
    let group = Group::new();
    let mut companions = [1, 2].map(|number| group.companion(number, "web"));
    let _servers = companions.each_ref().map(|it| TcpListener::bind(("127.0.0.1", it.port)).unwrap());
    companions.iter_mut().for_each(|companion| companion.start(&group));
    let proxy = group.proxy("p1", POOL);
    let digest = proxy.wait_for_list("s1 s2");
    companions.iter_mut().for_each(Companion::kill);
    proxy.wait_for_status("no companion responds");
    for order in ["drain s2", "evict s2", "evict --vanished", "plan --weight s2=3 --commit"] {
        let line = format!("{order} --admin {}", proxy.admin);
        assert_has(&refused(&line.split(' ').collect::<Vec<_>>()), "reaches no companion");
    }
    assert_eq!(proxy.wait_for_list("s1 s2"), digest);
}

#[test]
#[ignore = "needs Python"]
fn cache_with_evict_after_leaves_while_it_is_gone() {
    let group = Group::new();
    let mut caches =
        [1, 2, 3].map(|number| group.cache(number, "web", if number == 3 { "--evict-after 1s" } else { "" }));
    let proxy = group.proxy("p1", POOL);
    let digest = proxy.wait_for_list("s1 s2 s3");
    caches[2].kill();
    proxy.wait_for_list("s1 s2");
    eventually("an event names the cause", || {
        proxy.operate("events").contains("--evict-after").then_some(())
    });
    caches[2].start(&group);
    assert_eq!(proxy.wait_for_list("s1 s2 s3"), digest);

    caches[2].kill();
    proxy.wait_for_list("s1 s2");
    proxy.operate("evict s3 --wait");
    caches[0].process.as_ref().unwrap().log_with("by=\"127.0.0.1");
    caches[2].start(&group);
    proxy.wait_for_status("s3 runs, and is evicted");
}

#[test]
#[ignore = "needs Python"]
fn status_names_a_suspended_eviction_and_one_command_ends_it_in_all_pools() {
    let group = Group::new();
    let mut caches = [(1, "web"), (2, "web"), (3, "api")]
        .map(|(number, pool)| group.cache(number, pool, "--evict-after 1h"));
    let proxy = group.proxy("p1", POOL);
    proxy.wait_for_list("s1 s2");
    caches[1..].iter_mut().for_each(Companion::stop);
    let status = proxy.wait_for_status("`ringway evict --vanished` evicts s2, s3");
    assert_has(&status, "--evict-after is suspended");
    assert_has(&proxy.operate("evict --vanished"), "evicted s2, s3;");
    proxy.wait_for_list("s1");
    eventually("status forgets them", || (!proxy.operate("status --wait").contains("s2")).then_some(()));
}

#[test]
#[ignore = "needs Python"]
fn drained_server_serves_while_none_is_active() {
    let group = Group::new();
    let (mut active, _drained) = (group.cache(1, "web", "--leave"), group.cache(2, "web", ""));
    let cache = group.proxy("p1", POOL);
    cache.wait_for_list("s1 s2");
    cache.operate("drain s2");
    active.stop();
    cache.wait_for_list("s2:leaving");
    cache.wait_for_status("requests go to the drained s2");
    assert_has(&Client::new().get(&cache.url).text(), "s2");
    active.start(&group);
    cache.wait_for_list("s1 s2:leaving");
    assert_eq!(cache.map()["nodes"][1]["owned"], 0);
}

#[test]
#[ignore = "needs Python"]
fn last_server_of_the_own_zone_can_be_drained() {
    let group = Group::new();
    let _servers = [group.cache(1, "web", "--zone a"), group.cache(2, "web", "--zone b")];
    let file = "router: { zone: a }
pools: { web: { gossip: GROUP, own_zone: true } }
routes: [{ key: { target: true }, pool: web }]";
    let proxy = group.proxy("p1", file);
    let is_served_by = |name| Client::new().get(&proxy.url).text().contains(name).then_some(());
    eventually("s1 serves", || is_served_by("s1"));
    let drain = || run(&["drain", "s1", "--pool", "web", "--admin", &proxy.admin]);
    // The proxy may not have heard of s2 yet.
    eventually("s1 is drained", || drain().status.success().then_some(()));
    eventually("s2 serves", || is_served_by("s2"));
}

#[test]
#[ignore = "needs Python"]
fn pools_share_one_group_with_its_plans_and_its_keys() {
    let group = Group::new();
    let mut servers =
        [(1, "web"), (2, "web"), (3, "api")].map(|(number, pool)| group.cache(number, pool, ""));
    let proxy = group.proxy("p1", POOL);
    let both =
        "pools: { web: { gossip: GROUP, failover: true }, v2: { gossip: { pool: api }, failover: true } }
routes: [{ match: { path: /api }, pool: v2 }, { key: { target: true }, pool: web }]";
    proxy.configure(&group, both);
    proxy.operate("reload");
    assert_has(&Client::new().get(&format!("{}/api", proxy.url)).text(), "s3");
    let web = Proxy { admin: format!("{}/pools/web", proxy.admin), ..Proxy::new("web") };
    web.wait_for_list("s1 s2");

    proxy.operate("plan --pool web --weight s2=3 --commit --wait");
    proxy.operate("drain s2");
    web.wait_for_list("s1 s2:leaving");
    assert_has(&refused(&["drain", "s3", "--admin", &proxy.admin]), "without s3 there would be 0");
    proxy.operate("activate s2");
    web.wait_for_list("s1 s2");
    assert_eq!(web.map()["nodes"][1]["weight"], 3);

    let new_key = group.path("new.key");
    fs::write(&new_key, "11".repeat(32)).unwrap();
    let ids = || -> Vec<String> {
        let ring = run_json(&["keys", "--json", "--admin", &proxy.admin]);
        ring["keys"].as_array().unwrap().iter().map(|key| key["id"].as_str().unwrap().to_owned()).collect()
    };
    let order = |order: &str| {
        let line = format!("keys {order} --wait --admin {}", proxy.admin);
        eventually(&line, || run(&line.split(' ').collect::<Vec<_>>()).status.success().then_some(()));
    };
    order(&format!("install --file {}", new_key.display()));
    let [old, new] = ids().try_into().unwrap();
    order(&format!("use {new}"));
    order(&format!("remove {old}"));
    assert!(!fs::read_to_string(group.path("group.key")).unwrap().contains(super::KEY.trim()));
    servers[0].stop();
    servers[0].start(&group);
    web.wait_for_list("s1 s2");
}

#[test]
fn reload_cannot_join_a_group_and_says_so() {
    let group = Group::new();
    let proxy =
        group.proxy("p1", "pools: { web: ['127.0.0.1:1'] }\nroutes: [{ key: { target: true }, pool: web }]");
    proxy.configure(&group, POOL);
    let output = run(&["reload", "--admin", &proxy.admin]);
    assert_has(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat()), "only at its start");
}

fn offered_digest(status: &str) -> Option<&str> {
    status.split(|c: char| c.is_whitespace() || c == '`').find(|word| word.starts_with("main-"))
}

#[test]
#[ignore = "needs Python and Redis"]
fn announced_redis_servers_join_and_leave_by_a_commit_with_move() {
    const KEYS: usize = 2_000;
    let group = Group::new();
    let mut servers = [1, 2, 3, 4].map(|number| {
        let mut companion = group.companion(number, "main");
        companion.command = words(&format!(
            "redis-server --bind 127.0.0.1 --port {} --dbfilename s{number}.rdb",
            companion.port
        ));
        companion
    });
    servers[..3].iter_mut().for_each(|server| server.start(&group));
    let port = free_port();
    let file = format!(
        "pools: {{ main: {{ gossip: GROUP, redis: {{ listen: '127.0.0.1:{port}' }} }} }}\nhold: {{ time: 60s }}"
    );
    let proxy = group.proxy("p1", &file);
    proxy.operate("status --wait");
    // The first layout may lack a server that gossip has brought just after it.
    eventually("the layout has three servers", || {
        let status = proxy.operate("status --wait");
        offered_digest(&status).inspect(|digest| _ = run(&["commit", digest, "--admin", &proxy.admin]));
        (proxy.map()["nodes"].as_array()?.len() == 3).then_some(())
    });
    let client = |port| RedisClient::connect(([127, 0, 0, 1], port).into());
    client(port).fill(KEYS);
    let commit = |change: &str| {
        let status = proxy.wait_for_status(change);
        proxy.operate(&format!("commit {} --move --wait", offered_digest(&status).unwrap()));
    };

    servers[3].start(&group);
    commit("s4 is new");
    assert!((KEYS / 8..KEYS / 2).contains(&client(servers[3].port).call("DBSIZE").parse().unwrap()));
    servers[1].stop();
    servers[1].start(&group);
    assert_eq!(client(port).found(KEYS), KEYS);
    assert_has(&proxy.operate("drain s3"), "no key moves before `ringway commit`");
    commit("--move` to move");
    assert_eq!(client(servers[2].port).call("KEYS k*"), "[]");
    servers[2].stop();
    assert_eq!(client(port).found(KEYS), KEYS);
    // Redis refuses to end once its directory is gone, because it cannot save.
    [0, 1, 3].into_iter().for_each(|at| servers[at].stop());
}

#[test]
#[ignore = "needs Python"]
fn commands_that_init_prints_start_a_working_group() {
    let dir = tempfile::tempdir().unwrap();
    let printed = run_ok(&["init", "announce", "--dir", dir.path().to_str().unwrap()]);
    let ports = ["7946", "7947", "3001", "3002", "8080", "8081"].map(|port| (port, free_port().to_string()));
    let on_free_ports = |text: &str| {
        let is_separator = |c: char| !c.is_ascii_digit();
        let replace = |word: &str| {
            let (number, rest) = word.split_at(word.find(is_separator).unwrap_or(word.len()));
            format!(
                "{}{rest}",
                ports.iter().find(|(port, _)| *port == number).map_or(number, |(_, free)| free)
            )
        };
        text.split_inclusive(is_separator).map(replace).collect::<String>()
    };
    let file = dir.path().join("proxy.yaml");
    fs::write(&file, on_free_ports(&fs::read_to_string(&file).unwrap())).unwrap();
    let in_dir = |line: &str| -> Command {
        let mut command = ringway();
        // The port above a free one may be taken.
        let line = on_free_ports(line).replace("--founders", "--port 0 --founders");
        command.current_dir(dir.path()).args(&shlex::split(line.trim_end_matches('&')).unwrap()[1..]);
        command
    };
    let check = in_dir("ringway check proxy.yaml").output().unwrap();
    assert!(
        check.status.success()
            && !String::from_utf8_lossy(&[check.stdout, check.stderr].concat()).contains("warning")
    );
    let lines =
        printed.lines().filter(|line| line.contains("ringway announce") || line.contains("ringway proxy"));
    let start = |(number, line)| {
        Process::start_without_ready_file(in_dir(line), dir.path(), &format!("{number}"), &[])
    };
    let _processes: Vec<_> = lines.enumerate().map(start).collect();
    let url = on_free_ports("http://127.0.0.1:8080/hello");
    eventually("a store takes a value", || {
        let response = Client::new().try_send("PUT", &url, &[], b"world").ok()?;
        (response.status == 200).then_some(())
    });
    assert_eq!(Client::new().get(&url).text(), "world");
}

#[test]
#[ignore = "needs Python"]
fn rolling_restart_of_caches_fails_no_request_and_moves_no_key() {
    let group = Group::new();
    let mut caches = [1, 2, 3].map(|number| group.cache(number, "default", "--grace 1h"));
    let proxy =
        group.proxy("p1", "backends: { gossip: GROUP, failover: true }\nroutes: [{ key: { target: true } }]");
    let (digest, is_over) = (proxy.wait_for_list("s1 s2 s3"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _over = Finally(&is_over);
        scope.spawn(|| {
            let client = Client::new();
            for key in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let response = client.get(&format!("{}/{key}", proxy.url));
                assert_eq!(response.status, 200, "{}", response.text());
                crate::support::pause();
            }
        });
        for cache in &mut caches {
            cache.process.as_ref().unwrap().signal("TERM");
            let list = "s1 s2 s3".replace(&cache.name, &format!("{}:left", cache.name));
            assert_eq!(proxy.wait_for_list(&list), digest);
            proxy
                .wait_for_status(&format!("{} has stopped, and other backends get its requests", cache.name));
            // The second signal ends the grace time.
            cache.stop();
            cache.start(&group);
            assert_eq!(proxy.wait_for_list("s1 s2 s3"), digest);
        }
    });
}
