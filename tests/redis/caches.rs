//! Clients that keep values in a cache of their own.

use super::client::{RedisClient, assert_has};
use super::limits::peak_memory;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::eventually;

const EMPTIED: &str = "push[invalidate nil]";

pub(super) fn tracking(mut client: RedisClient, options: &str) -> RedisClient {
    assert_has(&client.call(&format!("HELLO 3; CLIENT TRACKING ON {options}")), "; OK");
    client
}

fn invalidation(key: &str) -> String {
    format!("push[invalidate [{key}]]")
}

/// `None` for servers that the proxy does not let track keys.
fn filled_pool(redis: &str) -> Option<([RedisServer; 3], RedisProxy)> {
    let servers = Some(three_servers()).filter(|servers| servers[0].is_modern())?;
    let proxy = RedisProxy::start(&config(&servers, redis, &format!("{PATIENT}\nedge: {{ workers: 1 }}")));
    proxy.client().fill(30);
    Some((servers, proxy))
}

#[test]
#[ignore = "needs Redis"]
fn change_reaches_exactly_the_clients_that_may_have_cached_the_key() {
    let Some((_servers, proxy)) = filled_pool("transactions: split") else { return };
    for (options, reads, hears) in [
        ("", "GET k1", true),
        ("NOLOOP", "MGET k0 k1 k2 k3", true),
        ("OPTOUT", "MULTI; GET k2; STRLEN k1; EXEC", true),
        ("", "EVAL_RO \"return redis.call('GET', KEYS[1])\" 1 k1", true),
        ("", "SELECT 1; SELECT 0; GET k1", true),
        ("OPTIN", "CLIENT CACHING YES; MULTI; PTTL k1; GET k1; EXEC", true),
        ("OPTIN", "CLIENT CACHING YES; GET k2; GET k1", false),
        ("", "GET k2", false),
        ("", "GET k1; CLIENT TRACKING OFF", false),
        ("", "GET k1; RESET", false),
        ("", "MEMORY USAGE k1", true),
        ("OPTIN", "CLIENT CACHING YES; CLIENT TRACKING ON OPTIN; GET k1", true),
    ] {
        let (mut client, mut witness) = (tracking(proxy.client(), options), tracking(proxy.client(), ""));
        client.call(reads);
        witness.call("GET k1");
        proxy.client().call("INCR k1");
        assert_eq!(witness.read(), invalidation("k1"));
        assert_eq!(
            client.call("PING"),
            if hears { invalidation("k1") } else { "PONG".to_owned() },
            "{reads}"
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn invalidation_waits_for_no_other_command_and_also_follows_a_reply_that_waits() {
    let Some((servers, proxy)) = filled_pool("") else { return };
    let (slow, fast, mut client) = (key_on(&servers[0]), key_on(&servers[1]), tracking(proxy.client(), ""));
    servers[0].client().call("CLIENT PAUSE 170000 WRITE");
    client.send(&format!("SET {slow} a; STRLEN {fast}"));
    eventually("the key is read", || (servers[1].client().info("tracking_total_keys") == "1").then_some(()));
    servers[1].client().call(&format!("SET {fast} longer"));
    // A slow machine lets the paused server look silent first.
    let message = client.read();
    assert!([invalidation(&fast).as_str(), EMPTIED].contains(&message.as_str()), "{message}");
    servers[0].client().call("CLIENT UNPAUSE");
    while client.read() != "OK" {}
    assert_eq!([client.read(), client.read()], [(fast.len() - 1).to_string(), message]);
}

#[test]
#[ignore = "needs Redis"]
fn invalidation_precedes_the_reply_to_a_write_on_another_connection_and_to_hello_2() {
    let Some((_servers, proxy)) = filled_pool("") else { return };
    let mut client = tracking(proxy.client(), "");
    client.call("LLEN jobs");
    assert_eq!(client.call("BLPOP jobs 0"), invalidation("jobs"));
    let mut client = tracking(proxy.client(), "");
    client.call("GET k1");
    assert_eq!(client.call("HELLO 2"), EMPTIED);
}

#[test]
#[ignore = "needs Redis"]
fn read_on_a_connection_of_its_own_is_followed_by_its_invalidation() {
    let Some((_servers, proxy)) = filled_pool("") else { return };
    let mut client = tracking(proxy.client(), "");
    assert_eq!([client.call("WATCH k1"), client.read()], [&invalidation("k1"), "OK"]);
    client.call("MULTI; GET k1");
    assert_eq!(
        [client.call("EXEC"), client.read(), client.read()],
        [&invalidation("k1"), "[1]", &invalidation("k1")]
    );
}

#[test]
#[ignore = "needs Redis"]
fn caches_are_emptied_whenever_invalidations_may_be_missing() {
    type Event = fn(&[RedisServer; 3], &RedisProxy);
    let events: [(&str, Event); 5] = [
        ("", |_, proxy| _ = proxy.client().call("FLUSHALL")),
        ("", |servers, _| _ = servers[0].client().call("CLIENT KILL TYPE normal")),
        ("", |servers, _| servers[0].process.signal("STOP")),
        ("", |servers, proxy| proxy.begin_move(&config(&servers[..2], "", PATIENT))),
        ("cache: true", |servers, proxy| {
            _ = proxy.reload(&config(servers, "cache: true, together: ['k*']", PATIENT))
        }),
    ];
    for (redis, event) in events {
        let Some((servers, proxy)) = filled_pool(redis) else { return };
        let mut client = tracking(proxy.client(), "");
        assert_eq!(client.found(30), 30);
        event(&servers, &proxy);
        assert_eq!(client.read(), EMPTIED);
        assert_eq!(proxy.metric("ringway_redis_invalidations_total{pool=\"main\",scope=\"all\"}"), 1.0);
        servers[0].process.signal("CONT");
    }
}

#[test]
#[ignore = "needs Redis"]
fn server_that_cannot_track_keys_leaves_nothing_in_a_cache_and_is_named() {
    let servers = [RedisServer::start()];
    // Redis 6 needs no help.
    servers[0].client().call("ACL SETUSER default -client|tracking");
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = tracking(proxy.client(), "");
    for _ in 0..2 {
        assert_eq!([client.call("GET a"), client.read(), client.read()], [EMPTIED, "nil", EMPTIED]);
    }
    proxy.wait_for_status("r1 cannot track keys");
}

#[test]
#[ignore = "needs Redis"]
fn modes_of_tracking_that_cannot_work_are_refused() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = tracking(proxy.client(), "OPTIN");
    for (commands, expected) in [
        ("CLIENT TRACKING ON BCAST", "not possible here"),
        ("CLIENT TRACKING ON REDIRECT 7", "not possible here"),
        ("CLIENT TRACKING ON OPTIN OPTOUT", "both"),
        ("CLIENT TRACKING MAYBE", "syntax error"),
        ("CLIENT CACHING NO", "needs tracking with OPTOUT"),
        ("MULTI; CLIENT TRACKING OFF; EXEC", "EXECABORT"),
        ("CLIENT TRACKINGINFO", "[flags [on optin] redirect 0 prefixes []]"),
    ] {
        assert_has(&client.call(commands), expected);
    }
}

#[test]
#[ignore = "needs 10,000 open files: cargo xtask long resources"]
fn ten_thousand_clients_with_caches_need_bounded_memory() {
    let Some((_servers, proxy)) = filled_pool("") else { return };
    let before = peak_memory(&proxy);
    let mut clients: Vec<_> = (0..10_000).map(|_| tracking(proxy.client(), "")).collect();
    // Twice as many pairs of a key and a client as a worker remembers.
    for (number, client) in clients.iter_mut().enumerate() {
        let keys: Vec<_> = (0..100).map(|key| format!("c{}", (number + key) % 5_000)).collect();
        client.call(&format!("MGET k1 {}", keys.join(" ")));
    }
    proxy.client().call("INCR k1");
    for client in &mut clients {
        while !client.read().starts_with("push[invalidate") {}
    }
    let grown = peak_memory(&proxy) - before;
    eprintln!("10,000 clients with 100 cached keys each: {grown} MiB");
    assert!(grown < 128);
}
