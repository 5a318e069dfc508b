//! No key changes its server unless an operator says so.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use super::client::{RedisClient, assert_has};
use super::servers::{IMPATIENT, PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::alerts::Targets;
use crate::support::{Process, eventually, free_port, pause, refused};

const KEYS: usize = 10_000;

#[test]
#[ignore = "needs Prometheus and Redis"]
fn added_server_gets_no_keys_after_a_reload_or_a_restart_until_it_is_committed() {
    let (servers, fourth) = (three_servers(), RedisServer::start());
    let (one, mut other) = (RedisProxy::in_front_of(&servers), RedisProxy::in_front_of(&servers));
    one.client().fill(KEYS);
    let longer = config(servers.iter().chain([&fourth]), "", PATIENT);
    assert_has(&one.reload(&longer), "wait for a commit");
    assert_has(&refused(&["drain", "r1", "--admin", &one.admin]), "takes no admin commands");
    other.process.stop();
    let other = RedisProxy::start(&longer);
    for proxy in [&one, &other] {
        proxy.wait_for_status("r4 is new and gets no keys");
        assert_eq!(proxy.client().found(KEYS), KEYS);
        assert_eq!(proxy.metric("ringway_redis_warnings{pool=\"main\"}"), 1.0);
    }
    assert_eq!(fourth.client().call("DBSIZE"), "0");
    Targets(&[("proxy", &one.admin)]).assert_alerts(&["RingwayRedisWarning"], pause);

    one.commit_offer("r4 is new");
    for proxy in [&one, &other] {
        eventually("the fourth server has its share", || {
            (6_500..8_000).contains(&proxy.client().found(KEYS)).then_some(())
        });
    }
}

#[test]
#[ignore = "needs Redis"]
fn removed_or_drained_server_keeps_its_keys() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().fill(300);
    let shorter = config(&servers[..2], "", PATIENT);
    let listed = format!("\"{}\"", servers[2].address);
    let drained =
        config(&servers, "", PATIENT).replace(&listed, &format!("{{ address: {listed}, drain: true }}"));
    for changed in [shorter, drained] {
        proxy.reload(&changed);
        for proxy in [&proxy, &RedisProxy::start(&changed)] {
            proxy.wait_for_status("r3 is taken out or drained, and keeps its keys");
            assert_eq!(proxy.client().found(300), 300);
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn changed_rules_and_another_placement_wait_for_a_commit() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().fill(300);
    let other_placement = config(&servers, "", "    partitions: 1024");
    assert_has(&proxy.reload(&other_placement), "before a restart");
    let other = RedisProxy::start(&other_placement);
    other.wait_for_status("the keys were placed with `placement: balanced, partitions: 16384");
    assert_eq!(other.client().found(300), 300);

    proxy.reload(&config(&servers, "together: [\"k*\"]", PATIENT));
    proxy.wait_for_status("`redis.together` stays as it was");
    assert_eq!(proxy.client().found(300), 300);
    proxy.commit_offer("`redis.together`");
    eventually("the keys are together", || (proxy.client().call("SUNION kx ky") == "[]").then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn cache_takes_a_changed_list_at_once_and_writes_no_record() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers[..2], "cache: true", PATIENT));
    proxy.client().fill(300);
    proxy.reload(&config(&servers, "cache: true", PATIENT));
    eventually("a third of the keys is missed", || {
        (150..250).contains(&proxy.client().found(300)).then_some(())
    });
    let record = servers[0].client().call("FCALL_RO ringway_record 0; EXISTS ringway:record");
    assert!(record.starts_with("-ERR") && record.ends_with("; 0"), "{record}");
}

#[test]
#[ignore = "needs Redis"]
fn pool_without_a_reachable_server_has_one_finding_that_names_all_servers() {
    for settings in ["", "cache: true"] {
        let mut servers = three_servers();
        servers.iter_mut().for_each(|server| server.process.kill());
        let proxy = RedisProxy::start_unready(&config(&servers, settings, IMPATIENT));
        let status = proxy.wait_for_status("start the servers, or correct their addresses");
        for (number, server) in (1..).zip(&servers) {
            assert_has(&status, &format!("r{number} ({}: it refuses connections)", server.address));
            assert!(!status.contains(&format!("r{number} cannot be used")), "{status}");
        }
        servers[0].start_again();
        proxy.wait_for_status("r2 cannot be used");
        servers[1..].iter_mut().for_each(RedisServer::start_again);
        proxy.wait_until_serving();
    }
}

#[test]
#[ignore = "needs Redis"]
fn server_that_comes_back_empty_gets_no_commands_until_it_is_committed() {
    let mut servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "", IMPATIENT));
    let mut client = proxy.client();
    client.fill(50);
    let (lost, kept) = (key_on(&servers[1]), key_on(&servers[0]));
    servers[1].process.kill();
    proxy.wait_for_status("r2 cannot be used");
    assert_has(&client.call(&format!("GET {lost}")), ": it refuses connections");
    assert_eq!(
        (client.call(&format!("EXISTS {kept}")), client.info("role")),
        ("1".to_owned(), "master".to_owned())
    );
    servers[1].start_again();
    eventually("the write is refused", || {
        let reply = client.call(&format!("SET {lost} new"));
        assert_ne!(reply, "OK");
        reply.contains("it has lost its data").then_some(())
    });
    assert!(!proxy.wait_for_status("r2 dead").contains("other backends get"));
    proxy.commit_offer("has lost its data or is another server");
    eventually("the server is used", || (client.call(&format!("GET {lost}")) == "nil").then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn server_that_restarts_with_its_data_is_used_again_and_commands_wait_for_it() {
    let mut servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    client.fill(50);
    let key = key_on(&servers[1]);
    assert_eq!(servers[1].client().call("SHUTDOWN SAVE"), "closed");
    proxy.wait_for_status("r2 cannot be used");
    let mut impatient = proxy.client();
    impatient.send(&format!("APPEND {key} late"));
    drop(impatient);
    client.send(&format!("APPEND {key} x; GET {key}"));
    servers[1].start_again();
    client.read();
    assert_eq!(client.read(), format!("{}x", &key[1..]), "the write of the client that has left is dropped");
}

#[test]
#[ignore = "needs Redis"]
fn swapped_addresses_and_servers_of_another_pool_get_no_commands() {
    let (servers, foreign) = (three_servers(), [RedisServer::start()]);
    RedisProxy::in_front_of(&servers).client().fill(50);
    drop(RedisProxy::in_front_of(&foreign));
    for (listed, problem, found) in [
        ([&servers[1], &servers[0], &servers[2]], "has the keys of r2", &servers[2..]),
        ([&foreign[0], &servers[1], &servers[2]], "belongs to another pool", &servers[1..]),
    ] {
        let proxy = RedisProxy::start(&config(listed, "", IMPATIENT));
        proxy.wait_for_status(problem);
        assert_has(&proxy.client().call(&format!("SET {} new", key_on(&servers[0]))), "is another server");
        assert!(found.iter().all(|server| proxy.client().call(&format!("EXISTS {}", key_on(server))) == "1"));
    }
}

#[test]
#[ignore = "needs Redis"]
fn record_survives_commands_that_delete_all_keys_and_functions() {
    let servers = three_servers();
    let mut proxy = RedisProxy::start(&config(&servers, "transactions: split", PATIENT));
    let mut client = proxy.client();
    client.fill(50);
    assert_eq!(client.call("FLUSHALL; MULTI; FLUSHDB; EXEC; DBSIZE"), "OK; OK; QUEUED; [OK]; 0");
    assert_eq!(client.call("FUNCTION FLUSH") == "OK", servers[0].is_modern());
    client.fill(50);
    proxy.process.stop();
    let proxy = RedisProxy::start(&config(&servers[..1], "", PATIENT));
    proxy.wait_for_status("r2 is taken out");
    assert_eq!(proxy.client().found(50), 50);
}

#[test]
#[ignore = "needs Redis and twemproxy"]
fn keys_that_twemproxy_has_placed_are_reported_and_found_with_its_placement() {
    let (servers, dir) = (three_servers(), tempfile::tempdir().unwrap());
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let list: String =
        (1..).zip(&servers).map(|(number, server)| format!("  - {}:1 r{number}\n", server.address)).collect();
    let file = dir.path().join("twemproxy.yaml");
    let pool = "hash: fnv1a_64\n  distribution: ketama\n  redis: true\n  servers:";
    fs::write(&file, format!("main:\n  listen: {address}\n  {pool}\n{list}")).unwrap();
    let arguments = [
        "-c",
        file.to_str().unwrap(),
        "-o",
        "/dev/stderr",
        "-a",
        "127.0.0.1",
        "-s",
        &free_port().to_string(),
    ];
    let _twemproxy =
        Process::start_without_ready_file(Command::new("nutcracker"), dir.path(), "twemproxy", &arguments);
    eventually("twemproxy listens", || TcpStream::connect(address).ok());
    RedisClient::connect(address).fill(900);

    let proxy = RedisProxy::start_unready(&config(&servers, "", ""));
    let status = proxy.wait_for_status("of 900 examined keys are on another server than their place");
    assert_has(
        &status,
        "with `placement: ketama` and `ring_name: \"{id}\"`, as in twemproxy with named servers, 0 would be",
    );
    assert_has(&proxy.client().call("GET k0"), "not ready");
    let proxy = RedisProxy::start(&config(&servers, "", "    placement: ketama\n    ring_name: \"{id}\""));
    assert_eq!(proxy.client().found(900), 900);
}

#[test]
#[ignore = "needs Prometheus and Redis"]
fn servers_with_another_password_a_replica_and_a_full_server_are_named() {
    let (locked, leader) = (RedisServer::with("requirepass secret"), RedisServer::start());
    let replica = RedisServer::replica_of(&leader);
    for (server, redis, problem) in [
        (&locked, "", "it needs a password"),
        (&locked, "password: wrong", "it refuses `redis.user` or `redis.password`"),
        (&replica, "", "it is a replica"),
    ] {
        let proxy = RedisProxy::start_unready(&config([server], redis, ""));
        proxy.wait_for_status(problem);
        assert_has(&proxy.client().call("GET a"), problem);
    }
    let proxy = RedisProxy::start(&config([&leader], "", PATIENT));
    leader.client().call("CONFIG SET maxmemory 1");
    proxy.wait_for_status("r1 is full");
    Targets(&[("proxy", &proxy.admin)]).assert_alerts(&["RingwayRedisUnusable"], pause);
    assert_has(&proxy.client().call("SET a 1"), "-OOM");
    leader.client().call("CONFIG SET maxmemory 1gb; CONFIG SET maxmemory-policy allkeys-lru");
    proxy.wait_for_status("r1 deletes any keys when its memory is full");
}
