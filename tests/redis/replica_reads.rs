//! `redis.read_listen`, the address that behaves like a replica.

use std::time::Duration;

use super::caches::tracking;
use super::client::{RedisClient, assert_has};
use super::servers::{IMPATIENT, PATIENT, RedisProxy, RedisServer, config};
use crate::support::{eventually, free_port, wait_for};

const AGE_MAX: Duration = Duration::from_secs(2);

struct Pool {
    primary: RedisServer,
    replica: RedisServer,
    proxy: RedisProxy,
    reader: RedisClient,
}

impl Pool {
    /// Waits until the replica serves. The key `who` tells the two servers apart.
    fn start(more: &str) -> Self {
        let primary = RedisServer::start();
        let replica = marked_replica(&primary, "replica");
        let proxy = start_proxy(&primary, &format!("replicas: {{ r1: [\"{}\"] }}", replica.address), more);
        let mut pool = Self { reader: RedisClient::connect(proxy.addresses[1]), primary, replica, proxy };
        pool.primary.client().call("SET a old");
        pool.wait_for("MGET who a", "[replica old]");
        pool
    }

    fn wait_for(&mut self, commands: &str, replies: &str) {
        eventually(replies, || (self.reader.call(commands) == replies).then_some(()));
    }
}

fn marked_replica(primary: &RedisServer, name: &str) -> RedisServer {
    let replica = RedisServer::replica_of(primary);
    eventually("the link is up", || (replica.client().info("master_link_status") == "up").then_some(()));
    replica
        .client()
        .call(&format!("CONFIG SET replica-read-only no; SET who {name}; CONFIG SET replica-read-only yes"));
    replica
}

fn start_proxy(primary: &RedisServer, redis: &str, more: &str) -> RedisProxy {
    RedisProxy::start(&config([primary], &format!("read_listen: \"127.0.0.1:0\", {redis}"), more))
}

#[test]
#[ignore = "needs Redis"]
fn read_address_serves_reads_from_a_replica_and_takes_no_write() {
    let mut pool = Pool::start(PATIENT);
    pool.wait_for("MULTI; GET who; EXEC", "OK; QUEUED; [replica]");
    assert_eq!(pool.proxy.client().call("GET who"), "nil");
    let offset = pool.primary.client().info("rdb_changes_since_last_save");
    for write in [
        "SET a b",
        "MSET a b c d",
        "GETEX a EX 1",
        "BLPOP l 1",
        "FLUSHALL",
        "XGROUP CREATE s g 0 MKSTREAM",
        "SCRIPT FLUSH",
        "CONFIG SET notify-keyspace-events KEA",
        "WAIT 0 0",
        "MULTI; DEL a; EXEC",
    ] {
        assert_has(&pool.reader.call(write), "-READONLY");
    }
    assert!(pool.reader.call("EVAL \"return redis.call('DEL', KEYS[1])\" 1 a").starts_with('-'));
    assert_eq!(pool.primary.client().info("rdb_changes_since_last_save"), offset);
    if pool.primary.is_modern() {
        assert_eq!(pool.reader.call("EVAL \"return redis.call('GET', KEYS[1])\" 1 a"), "old");
        let mut caching = tracking(RedisClient::connect(pool.proxy.addresses[1]), "");
        assert_eq!(caching.call("GET who"), "nil", "a cached value comes from the primary");
    }
    assert_has(&pool.reader.call("READONLY; ROLE"), "OK; [slave 127.0.0.1");
    assert_eq!(pool.reader.info("role"), "slave");
    assert_has(
        &pool.proxy.wait_for_status("of r1 is 0.0 s behind, and serves reads"),
        "replicas have served",
    );
    assert!(pool.proxy.metric("ringway_redis_replica_reads_total{pool=\"main\",source=\"replica\"}") >= 2.0);
}

#[test]
#[ignore = "needs Redis"]
fn client_of_the_read_address_pauses_and_closes_only_clients_of_that_address() {
    let mut pool = Pool::start(PATIENT);
    let mut writer = pool.proxy.client();
    let mut other_reader = RedisClient::connect(pool.proxy.addresses[1]);
    for (client, closed) in [(&mut writer, "0"), (&mut other_reader, "1")] {
        let id = client.call("CLIENT ID");
        assert_eq!(pool.reader.call(&format!("CLIENT KILL ID {id}")), closed);
    }
    assert_eq!(other_reader.read(), "closed");
    assert_eq!(pool.reader.call("CLIENT PAUSE 3600000"), "OK");
    assert_eq!(writer.call("SET a new"), "OK");
}

#[test]
#[ignore = "needs Redis"]
fn address_lists_hold_at_both_addresses_and_close_the_clients_that_a_reload_refuses() {
    let server = RedisServer::start();
    let file = |door: &str| config([&server], "read_listen: \"127.0.0.1:0\"", &format!("front_door: {door}"));
    let proxy = RedisProxy::start(&file("{ allow: [127.0.0.1] }"));
    let mut clients = [0, 1].map(|port| RedisClient::connect(proxy.addresses[port]));
    for client in &mut clients {
        assert_eq!(client.call("PING"), "PONG");
    }
    proxy.reload(&file("{ allow: [10.0.0.0/8] }"));
    for (client, address) in clients.iter_mut().zip(&proxy.addresses) {
        assert_eq!(client.read(), "closed");
        assert_has(&RedisClient::connect(*address).read(), "-DENIED");
    }
}

#[test]
#[ignore = "needs Redis"]
fn primary_serves_in_place_of_a_replica_that_lags_is_frozen_dead_or_not_synchronised() {
    type Fault = fn(&mut RedisServer);
    let faults: [(Fault, &str); 5] = [
        (|replica| _ = replica.client().call("CLIENT PAUSE 170000 WRITE"), "it lags behind its primary"),
        (|replica| replica.process.signal("STOP"), "it does not respond"),
        (|replica| replica.process.kill(), "it refuses connections"),
        (
            |replica| _ = replica.client().call(&format!("REPLICAOF 127.0.0.1 {}", free_port())),
            "link is down",
        ),
        (|replica| _ = replica.client().call("ACL SETUSER default -get"), "does not show the active layout"),
    ];
    std::thread::scope(|scope| {
        for (fault, problem) in faults {
            scope.spawn(move || {
                let mut pool = Pool::start(PATIENT);
                fault(&mut pool.replica);
                assert_eq!(pool.reader.call("GET a"), "old", "{problem}");
                pool.primary.client().call("SET a new");
                wait_for(AGE_MAX);
                assert_eq!(pool.reader.call("GET a"), "new", "{problem}");
                pool.proxy.wait_for_status("warning: the primary of r1 serves all its reads");
                pool.proxy.wait_for_status(problem);
            });
        }
    });
}

#[test]
#[ignore = "needs Redis"]
fn read_that_a_current_replica_refuses_is_repeated_at_the_primary_and_named() {
    let mut pool = Pool::start(PATIENT);
    pool.replica.client().call("ACL SETUSER default -strlen");
    eventually("the replica has refused", || {
        assert_eq!(pool.reader.call("STRLEN a"), "3");
        pool.replica.client().call("ACL LOG").contains("strlen").then_some(())
    });
    pool.proxy.wait_for_status("of r1 has failed reads");
}

#[test]
#[ignore = "needs Redis"]
fn replica_that_has_failed_to_apply_a_write_serves_no_read() {
    let mut pool = Pool::start(PATIENT);
    // At the replica, this key is a string.
    pool.primary.client().call("RPUSH who primary");
    pool.proxy.wait_for_status("it has failed to apply a write");
    pool.wait_for("TYPE who", "list");
}

#[test]
#[ignore = "needs Redis"]
fn replica_that_has_evicted_a_key_stays_out_of_use() {
    let mut pool = Pool::start(PATIENT);
    pool.primary.client().call("SET b 1 EX 9999");
    pool.wait_for("MGET who b", "[replica 1]");
    for setting in
        ["replica-ignore-maxmemory no", "maxmemory-policy volatile-ttl", "maxmemory 1", "maxmemory 0"]
    {
        pool.replica.client().call(&format!("CONFIG SET {setting}"));
    }
    // This warning needs a fault that lasts.
    pool.proxy.wait_for_status("the primary of r1 serves all its reads");
    pool.proxy.wait_for_status("it evicts keys");
    assert_eq!(pool.reader.call("GET b"), "1");
}

#[test]
#[ignore = "needs Redis"]
fn replica_of_a_frozen_or_dead_primary_serves_no_read() {
    for signal in ["STOP", "KILL"] {
        let mut pool = Pool::start(IMPATIENT);
        pool.primary.process.signal(signal);
        wait_for(AGE_MAX);
        assert_has(&pool.reader.call("GET a"), "-ERR ringway: r1 ");
    }
}

#[test]
#[ignore = "needs Redis"]
fn former_primary_serves_the_reads_after_a_failover() {
    let mut pool = Pool::start(PATIENT);
    eventually("the failover begins", || (pool.primary.client().call("FAILOVER") == "OK").then_some(()));
    pool.proxy.wait_for_status(&format!("the replica {} of r1 is 0.0 s behind", pool.primary.address));
    pool.wait_for("MGET who a", "[nil old]");
}

#[test]
#[ignore = "needs Redis"]
fn clients_are_spread_over_the_replicas_that_a_sentinel_names() {
    let primary = RedisServer::start();
    let _replicas = ["one", "other"].map(|name| marked_replica(&primary, name));
    let sentinel = RedisServer::with(&format!("sentinel monitor r1 127.0.0.1 {} 1", primary.address.port()));
    let proxy = start_proxy(&primary, &format!("sentinels: [\"{}\"]", sentinel.address), PATIENT);
    for name in ["one", "other"] {
        let reads = || RedisClient::connect(proxy.addresses[1]).call_each(0..50, "GET who");
        eventually("a client stays with this replica", || (reads() == [name; 50]).then_some(()));
    }
}
