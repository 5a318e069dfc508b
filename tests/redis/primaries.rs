//! The primary of a server changes only forward: no command goes to a former one.

use super::client::{RedisClient, assert_has};
use super::servers::{IMPATIENT, PATIENT, RedisProxy, RedisServer, config};
use crate::support::eventually;

/// A primary, its replica, and a proxy that knows both. The key `a` has the value `first` on both.
fn with_replica(more: &str) -> (RedisServer, RedisServer, RedisProxy) {
    let first = RedisServer::start();
    let second = RedisServer::replica_of(&first);
    let replicas = format!("replicas: {{ r1: [\"{}\"] }}", second.address);
    let proxy = RedisProxy::start(&config([&first], &replicas, more));
    assert_eq!(proxy.client().call("SET a first; WAIT 1 0"), "OK; 1");
    (first, second, proxy)
}

/// A sentinel that names a primary at an epoch. It meets no other sentinel, as if it were cut off.
fn sentinel_of(primary: &RedisServer, epoch: u32) -> RedisServer {
    RedisServer::with(&format!(
        "sentinel monitor r1 127.0.0.1 {} 9\nsentinel config-epoch r1 {epoch}\nsentinel rename-command r1 PUBLISH ECHO",
        primary.address.port()
    ))
}

/// Returns the client whose write has arrived. Another client may have a worker that learns of the primary later.
fn wait_for_writes_at(proxy: &RedisProxy, primary: &RedisServer) -> RedisClient {
    let (client, _) = eventually("writes go to the expected primary", || {
        let mut client = proxy.client();
        client.call("SET b probe");
        (primary.client().call("DEL b") == "1").then_some(client)
    });
    client
}

#[test]
#[ignore = "needs Redis"]
fn former_primary_gets_no_commands_while_its_successor_is_frozen_or_dead() {
    let (mut first, mut second, proxy) = with_replica(IMPATIENT);
    first.client().call("SAVE");
    first.process.kill();
    second.client().call("REPLICAOF NO ONE");
    let mut client = wait_for_writes_at(&proxy, &second);
    assert_eq!(client.call("SET a second"), "OK");
    second.process.signal("STOP");
    first.start_again();
    assert_has(
        &proxy.wait_for_status("r1 cannot be used"),
        &format!("{}: it does not respond", second.address),
    );
    proxy.wait_for_status(&format!("r1 has two primaries: {} is in use", second.address));
    second.process.signal("CONT");
    let mut client = wait_for_writes_at(&proxy, &second);
    assert_eq!(client.call("GET a"), "second");
    second.process.kill();
    proxy.wait_for_status(&format!("{}: it refuses connections", second.address));
    assert_has(&proxy.client().call("GET a"), "-ERR ringway: ");
}

#[test]
#[ignore = "needs Redis"]
fn replica_that_was_promoted_beside_its_primary_needs_a_commit() {
    let (mut first, second, proxy) = with_replica(IMPATIENT);
    second.client().call("REPLICAOF NO ONE");
    proxy.wait_for_status("r1 has two primaries");
    assert_eq!(proxy.client().call("SET a later"), "OK");
    first.process.kill();
    proxy.wait_for_status("r1 cannot be used");
    assert_has(&proxy.client().call("GET a"), "-ERR ringway: ");
    proxy.commit_offer("r1 has two primaries");
    wait_for_writes_at(&proxy, &second);
}

#[test]
#[ignore = "needs Redis"]
fn primary_that_restarts_from_an_old_snapshot_yields_to_its_promoted_replica() {
    let (mut first, second, proxy) = with_replica(PATIENT);
    first.client().call("SAVE");
    assert_eq!(proxy.client().call("SET a second; WAIT 1 0"), "OK; 1");
    // The proxy sees no moment without a primary.
    proxy.process.signal("STOP");
    first.process.kill();
    second.client().call("REPLICAOF NO ONE");
    first.start_again();
    proxy.process.signal("CONT");
    proxy.wait_for_status(&format!("r1 has two primaries: {} is in use", second.address));
    let mut client = wait_for_writes_at(&proxy, &second);
    assert_eq!(client.call("GET a"), "second");
}

#[test]
#[ignore = "needs Redis"]
fn highest_epoch_of_all_sentinels_decides_and_stays_in_force_when_its_sentinel_is_silent() {
    let (first, second, _) = with_replica(PATIENT);
    second.client().call("REPLICAOF NO ONE");
    let mut sentinels = [sentinel_of(&first, 3), sentinel_of(&first, 3), sentinel_of(&second, 4)];
    let addresses = sentinels.each_ref().map(|sentinel| sentinel.address.to_string());
    sentinels[2].process.signal("STOP");
    let proxy = RedisProxy::start(&config([&first], &format!("sentinels: {addresses:?}"), PATIENT));
    wait_for_writes_at(&proxy, &first);

    sentinels[2].process.signal("CONT");
    wait_for_writes_at(&proxy, &second);
    proxy.wait_for_status(&format!("{}: it names {} at epoch 3", addresses[0], first.address));

    sentinels[2].process.kill();
    let status = proxy.wait_for_status(&format!("{}: it refuses connections", addresses[2]));
    assert_has(&status, &format!("do not confirm {} as the primary of r1", second.address));
    assert_eq!(proxy.client().call("SET a last"), "OK");
    assert_eq!([&first, &second].map(|server| server.client().call("GET a")), ["first", "last"]);
}

#[test]
#[ignore = "needs Redis"]
fn status_warns_of_a_primary_that_would_take_writes_as_a_replica() {
    let (first, _second, proxy) = with_replica(PATIENT);
    assert!(!proxy.operate(&["status"]).contains("replica-read-only"));
    first.client().call("CONFIG SET replica-read-only no");
    assert_has(&proxy.wait_for_status("r1 would go on taking writes"), "replica-read-only yes");
}
