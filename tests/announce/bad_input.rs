//! Each mistake with a companion gets a message with the next step, and moves no key.

use std::fs;
use std::net::{TcpListener, TcpStream};

use super::{Companion, Group, assert_has, example, outcome, words};
use crate::support::{Cluster, eventually, free_port, run};

const PROXY: &str = "backends: { gossip: GROUP, failover: true }\nroutes: [{ key: { target: true } }]";

fn with_script(mut companion: Companion, script: &str) -> Companion {
    companion.command = vec!["sh".to_owned(), "-c".to_owned(), script.to_owned()];
    companion
}

#[test]
#[ignore = "needs Python"]
fn name_address_or_directory_of_another_server_is_refused() {
    let group = Group::new();
    let first = group.cache(1, "web", "");
    let mut second = group.companion(2, "web");
    let _server = TcpListener::bind(("127.0.0.1", second.port)).unwrap();
    second.start(&group);
    let proxy = group.proxy("p1", PROXY);
    let digest = proxy.wait_for_list("s1 s2");
    second.kill();
    proxy.wait_for_status("the companion of s2");
    let foreign = TcpListener::bind("127.0.0.1:0").unwrap();
    let cases = [
        ("--name s1".to_owned(), 5, "the name s1 belongs to the member that runs at"),
        ("--name s1 --dir s3.state".to_owned(), 5, "delete s3.state/refused-s1"),
        ("--name s2 --pool other".to_owned(), 5, "belongs to a backend of the pool `web`"),
        ("--name s2".to_owned(), 5, "which runs without its companion"),
        (format!("--serve {}", first.port), 5, "belongs to the backend s1"),
        (format!("--serve {}", second.port), 5, "keep its keys with `--name s2`"),
        (format!("--serve {}", foreign.local_addr().unwrap()), 5, "another process listens at"),
        ("--dir s1.state".to_owned(), 2, "another companion uses --dir"),
        ("--dir s2.state".to_owned(), 2, "belongs to the backend \"s2\""),
        (format!("--listen 127.0.0.1:{}", group.seeds[0]), 1, "cannot listen for gossip"),
    ];
    for (number, (options, code, message)) in (3..).zip(cases) {
        let companion = with_script(group.companion(number, "web").with(&options), "touch started");
        let (ended_with, log) = outcome(&group, companion);
        assert!(ended_with == code && log.contains(message), "{options}: {ended_with}: {log}");
    }
    assert!(!group.path("started").exists());
    assert_eq!(proxy.wait_for_list("s1 s2"), digest);
    assert_eq!(proxy.map()["nodes"][1]["data"], format!("127.0.0.1:{}", second.port));
}

/// Nothing is sent: these companions end before they listen.
#[test]
fn loopback_or_a_missing_key_in_a_real_group_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    fs::write(&key, "no key\n").unwrap();
    // A valid key would be left if the file were cut off.
    let long = dir.path().join("long");
    fs::write(&long, format!("{}{}{}", super::KEY, "\n".repeat(1 << 16), "11".repeat(32))).unwrap();
    for (options, message) in [
        ("--serve 127.0.0.1:80 --listen 192.0.2.1:1".to_owned(), "write `--serve 80`"),
        (
            "--serve 80 --listen 127.0.0.1:1 --join 192.0.2.1:1".to_owned(),
            "--listen 127.0.0.1:1 is on loopback",
        ),
        ("--serve 80 --listen 192.0.2.1:1".to_owned(), "needs --keyring-file"),
        (format!("--serve 80 --keyring-file {}", key.display()), "the keyring"),
        (format!("--serve 80 --keyring-file {}", long.display()), "larger than 64 KiB"),
        ("--serve 80 --join seed".to_owned(), "the port is missing"),
        ("--serve 1 --listen 127.0.0.1:1".to_owned(), "is the address for gossip"),
        ("--serve http://a".to_owned(), "write a port like"),
    ] {
        let line = format!("announce --name a --dir {} {options}", dir.path().display());
        let output = run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(2), "{options}");
        assert_has(&String::from_utf8_lossy(&output.stderr), message);
    }
}

#[test]
#[ignore = "needs Python"]
fn companion_with_a_wrong_key_or_seed_waits_and_names_both() {
    let (group, cluster) = (Group::new(), Cluster::start(1));
    let _first = group.cache(1, "web", "");
    let proxy = group.proxy("p1", PROXY);
    fs::write(group.path("other.key"), "00".repeat(32)).unwrap();
    let wrong = ["--keyring-file other.key".to_owned(), format!("--join 127.0.0.1:{}", free_port())];
    let mut waiting = [3, 4]
        .map(|number| with_script(group.companion(number, "web").with(&wrong[number - 3]), "touch started"));
    waiting.iter_mut().for_each(|companion| _ = companion.spawn(&group));
    for companion in &mut waiting {
        companion.process.as_ref().unwrap().log_with("check that --join names");
        companion.stop();
    }
    proxy.wait_for_list("s1");

    fs::remove_file(group.path("group.key")).unwrap();
    let of_store = format!("--join 127.0.0.1:{}", cluster.gossip[0]);
    let (code, log) =
        outcome(&group, with_script(group.companion(5, "web").with(&of_store), "touch started"));
    assert!(code == 5 && log.contains("a member of a storage cluster"), "{code}: {log}");
    assert!(!group.path("started").exists());
}

#[test]
#[ignore = "needs Python"]
fn proxy_without_a_group_or_a_server_of_its_pool_names_the_cause() {
    let group = Group::new();
    let proxy = group.proxy("p1", "pools: { blobs: { gossip: GROUP } }\nroutes: [{ pool: blobs }]");
    proxy.wait_for_status("check that the seeds are the `--listen` addresses");
    assert_eq!(crate::support::Client::new().get(&format!("{}/readyz", proxy.admin)).status, 503);
    let mut first = group.cache(1, "blbos", "");
    proxy.wait_for_status("no backend is announced with `--pool blobs`; the group has `blbos`");
    let mut second = group.cache(2, "blobs", "");
    proxy.wait_for_list("s2");
    first.stop();
    let mut first = first.with("--pool blobs");
    first.start(&group);
    proxy.wait_for_list("s1 s2");
    first.kill();
    second.kill();
    proxy.wait_for_status("no companion responds");
    proxy.wait_for_list("s1:dead s2:dead");
}

#[test]
#[ignore = "needs Python"]
fn proxies_hear_of_a_taken_address_before_its_new_server_starts() {
    let group = Group::new();
    let [first, mut second, mut third] = [1, 2, 3].map(|number| group.cache(number, "web", ""));
    let proxy = group.proxy("p1", PROXY);
    proxy.wait_for_list("s1 s2 s3");
    second.kill();
    third.kill();
    proxy.wait_for_list("s1 s2:dead s3:dead");
    first.process.as_ref().unwrap().log_with("member dead member=s3");
    let mut moved = with_script(second.with(&format!("--serve {} --grace 1h", third.port)), "touch started");
    moved.spawn(&group);
    proxy.wait_for_list("s1 s2:left s3:left");
    assert!(!group.path("started").exists());
}

#[test]
#[ignore = "needs Python"]
fn companion_that_has_lost_its_directory_keeps_its_keys_even_if_it_is_the_first_seed() {
    let group = Group::new();
    let mut servers = [1, 2, 3].map(|number| group.cache(number, "web", ""));
    let digest = group.proxy("p1", PROXY).wait_for_list("s1 s2 s3");
    servers[0].stop();
    fs::remove_dir_all(group.path("s1.state")).unwrap();
    servers[0].start(&group);
    servers[0].process.as_ref().unwrap().log_with("others=2");
    assert_eq!(group.proxy("p2", PROXY).wait_for_list("s1 s2 s3"), digest);
}

#[test]
#[ignore = "needs Python"]
fn replaced_machine_is_refused_when_it_returns() {
    for has_companion in [true, false] {
        let group = Group::new();
        let _seeds = [1, 2].map(|number| group.cache(number, "web", ""));
        let proxy = group.proxy("p1", PROXY);
        let mut former = group.companion(3, "web");
        let server = TcpListener::bind(("127.0.0.1", former.port)).unwrap();
        former.start(&group);
        proxy.wait_for_list("s1 s2 s3");
        let mut frozen = former.process.take().unwrap();
        frozen.signal("STOP");
        drop(server);
        proxy.wait_for_list("s1 s2 s3:dead");

        let mut replacement = group.cache(4, "web", "--name s3");
        proxy.wait_for_list("s1 s2 s3");
        if !has_companion {
            replacement.kill();
        }
        frozen.signal("CONT");
        assert_eq!(frozen.wait().code(), Some(5), "{}", frozen.log());
        if has_companion {
            replacement.stop();
        }
        let (code, log) = outcome(&group, former);
        assert!(code == 5 && log.contains("the name s3 has passed to the backend at"), "{code}: {log}");
        assert_eq!(proxy.map()["nodes"][2]["data"], format!("127.0.0.1:{}", replacement.port));
    }
}

#[test]
#[ignore = "needs Python"]
fn replaced_machine_that_starts_first_after_an_outage_does_not_win_its_name_back() {
    let group = Group::new();
    let [mut seed, mut former] = [1, 3].map(|number| group.cache(number, "web", ""));
    former.stop();
    let failed = with_script(group.companion(5, "web").with("--name s3"), "exit 7");
    assert_eq!(outcome(&group, failed).0, 7);
    former.start(&group);
    former.stop();

    let mut replacement = group.cache(4, "web", "--name s3");
    replacement.stop();
    seed.stop();
    former.start(&group);
    seed.start(&group);
    assert_eq!(former.process.as_mut().unwrap().wait().code(), Some(5));
    replacement.start(&group);
    let proxy = group.proxy("p1", PROXY);
    proxy.wait_for_list("s1 s3");
    assert_eq!(proxy.map()["nodes"][1]["data"], format!("127.0.0.1:{}", replacement.port));
}

#[test]
#[ignore = "needs Python"]
fn replacement_gets_no_request_and_moves_no_key_before_its_first_good_check() {
    let group = Group::new();
    let [_seed, mut former] = [1, 3].map(|number| group.cache(number, "web", ""));
    let proxy = group.proxy("p1", PROXY);
    let digest = proxy.wait_for_list("s1 s3");
    former.kill();
    proxy.wait_for_list("s1 s3:dead");
    let options = format!("--name s3 --serve {} --weight 4 --zone other", former.port);
    let mut replacement = with_script(group.companion(4, "web").with(&options), "exec sleep 1000");
    replacement.spawn(&group);
    assert_eq!(proxy.wait_for_list("s1 s3:left"), digest);
    replacement.stop();
}

#[test]
#[ignore = "needs Python"]
fn failed_replacement_that_starts_first_after_an_outage_brings_no_old_settings_back() {
    let group = Group::new();
    let [mut seed, mut right] = [1, 3].map(|number| group.cache(number, "web", ""));
    right.stop();
    let mut failed = with_script(group.companion(4, "web").with("--name s3"), "exec sleep 1000");
    failed.spawn(&group).log_with("the address or --dir is new");
    failed.stop();
    let mut right = right.with("--weight 4");
    right.start(&group);
    group.proxy("p1", PROXY).wait_for_list("s1 s3");
    right.stop();
    seed.stop();

    fs::remove_file(group.path("s4.log")).unwrap();
    failed.spawn(&group).log_with("not in the group yet");
    seed.start(&group);
    let (proxy, address) = (group.proxy("p2", PROXY), format!("127.0.0.1:{}", failed.port));
    let claimed = || Some(proxy.map()["nodes"][1].clone()).filter(|node| node["data"] == address);
    assert_eq!(eventually("the claim has arrived", claimed).0["weight"], 4);
    failed.stop();
}

#[test]
#[ignore = "needs Python"]
fn explain_names_no_other_server_for_the_only_copy_of_a_value() {
    let group = Group::new();
    let [_seed, mut stopped] = [1, 2].map(|number| group.cache(number, "web", ""));
    let proxy = group.proxy("p1", "cluster: { replicas: 1 }\nbackends: { gossip: GROUP, failover: false }\nroutes: [{ key: { target: true } }]");
    stopped.stop();
    proxy.wait_for_list("s1 s2:left");
    assert!((0..20).any(|key| proxy.operate(&format!("explain k{key}")).contains("requests get 503")));
}

#[test]
#[ignore = "needs Python"]
fn list_follows_its_servers_beside_a_mistyped_pool_and_stops_one_that_changes_its_pool() {
    let group = Group::new();
    let mut only = group.cache(1, "web", "");
    let proxy = group.proxy("p1", PROXY);
    proxy.wait_for_list("s1");
    let _mistyped = group.cache(2, "wbe", "");
    proxy.wait_for_status("the group has the pools");
    only.stop();
    proxy.wait_for_list("s1:left");
    only.start(&group);
    proxy.wait_for_list("s1");
    only.kill();
    let mut moved = only.with("--pool third");
    moved.start(&group);
    proxy.wait_for_status("in another pool now");
}

#[test]
#[ignore = "needs Python"]
fn leave_that_no_member_has_heard_moves_no_key_at_the_next_start() {
    let group = Group::new();
    let (mut seed, mut leaving) = (group.cache(1, "web", ""), group.cache(2, "web", "--leave"));
    let digest = group.proxy("p1", PROXY).wait_for_list("s1 s2");
    seed.stop();
    leaving.stop();
    seed.start(&group);
    let mut silent = with_script(leaving, "exec sleep 1000");
    silent.spawn(&group);
    assert_eq!(group.proxy("p2", PROXY).wait_for_list("s1 s2:left"), digest);
    silent.stop();
}

#[test]
#[ignore = "needs Python"]
fn companion_ends_with_the_exit_code_of_its_server() {
    let group = Group::new();
    let _first = group.cache(1, "web", "");
    let (code, log) = outcome(&group, with_script(group.companion(2, "web"), "exit 7"));
    assert!(code == 7 && log.contains("was not announced"), "{code}: {log}");
    let mut missing = group.companion(3, "web");
    missing.command = words("./missing");
    let (code, log) = outcome(&group, missing);
    assert!(code == 127 && log.contains("cannot start \"./missing\""), "{code}: {log}");

    let mut silent = with_script(group.companion(4, "web"), "exec sleep 1000");
    silent.spawn(&group).log_with("not announced before its first good check");
    silent.stop();
    let deaf = group.companion(5, "web").with("--stop-timeout 100ms");
    let script = format!("trap '' TERM; python3 {} s5 127.0.0.1:{} & wait", example("backend.py"), deaf.port);
    let mut deaf = with_script(deaf, &script);
    deaf.start(&group);
    let process = deaf.process.as_mut().unwrap();
    process.signal("TERM");
    assert_eq!(process.wait().code(), Some(137));
    eventually("the server's group has ended", || TcpStream::connect(("127.0.0.1", deaf.port)).err());
    group.proxy("p1", PROXY).wait_for_list("s1 s5:left");
}
