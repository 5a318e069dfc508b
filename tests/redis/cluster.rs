//! A Redis Cluster behind the proxy, and ordinary clients in front of it.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::client::assert_has;
use super::servers::{IMPATIENT, PATIENT, RedisProxy, RedisServer, config};
use crate::support::{Client, eventually, free_port};

/// The slot of keys with the tag `{a}`. The last of two nodes has it at first.
pub(super) const SLOT: u32 = 15_495;

fn node() -> RedisServer {
    node_with("cluster-node-timeout 600000")
}

/// A node without slots, with these settings. It needs a second port, 10,000 above its first one.
pub(super) fn node_with(lines: &str) -> RedisServer {
    let has_free_bus = |port: &u16| TcpListener::bind(("127.0.0.1", port + 10_000)).is_ok();
    // Tests take ports from one range in their order, so the second port is far from those in use.
    let port = std::iter::repeat_with(free_port).filter(|port| *port < 22_000).find(has_free_bus).unwrap();
    RedisServer::at(port, &format!("cluster-enabled yes\n{lines}"))
}

pub(super) fn id(node: &RedisServer) -> String {
    node.client().call("CLUSTER MYID")
}

fn join(new: &RedisServer, members: &[&RedisServer]) {
    for member in members {
        new.client().call(&format!("CLUSTER MEET 127.0.0.1 {}", member.address.port()));
        eventually("the nodes know each other", || {
            let knows = |one: &RedisServer, other| one.client().call("CLUSTER NODES").contains(&id(other));
            (knows(member, new) && knows(new, member)).then_some(())
        });
    }
}

pub(super) fn wait_until_ok(node: &RedisServer) {
    eventually("the cluster is ok", || node.client().call("CLUSTER INFO").contains("state:ok").then_some(()));
}

/// Two nodes with half of the slots each, and a proxy that lists only the first one.
fn cluster() -> ([RedisServer; 2], RedisProxy) {
    let nodes = form([node(), node()]);
    let proxy = RedisProxy::start(&config(&nodes[..1], "cluster: true, transactions: split", PATIENT));
    (nodes, proxy)
}

fn form(nodes: [RedisServer; 2]) -> [RedisServer; 2] {
    for (node, (epoch, slots)) in nodes.iter().zip([(1, 0..8_192), (2, 8_192..16_384)]) {
        let slots: Vec<String> = slots.map(|slot| slot.to_string()).collect();
        let commands = format!("CLUSTER SET-CONFIG-EPOCH {epoch}; CLUSTER ADDSLOTS {}", slots.join(" "));
        assert_eq!(node.client().call(&commands), "OK; OK");
    }
    join(&nodes[1], &[&nodes[0]]);
    nodes.iter().for_each(wait_until_ok);
    nodes
}

fn replica_of(leader: &RedisServer, other: &RedisServer) -> RedisServer {
    let replica = node();
    join(&replica, &[leader, other]);
    assert_eq!(replica.client().call(&format!("CLUSTER REPLICATE {}", id(leader))), "OK");
    eventually("the replica is in step, and known as one", || {
        let is_known = |node: &RedisServer| node.client().call("CLUSTER NODES").contains("slave");
        (replica.client().info("master_link_status") == "up" && is_known(leader) && is_known(other))
            .then_some(())
    });
    wait_until_ok(&replica);
    replica
}

pub(super) fn begin_move(from: &RedisServer, to: &RedisServer) {
    assert_eq!(to.client().call(&format!("CLUSTER SETSLOT {SLOT} IMPORTING {}", id(from))), "OK");
    assert_eq!(from.client().call(&format!("CLUSTER SETSLOT {SLOT} MIGRATING {}", id(to))), "OK");
}

pub(super) fn migrate(from: &RedisServer, to: &RedisServer, keys: &str) {
    let reply =
        from.client().call(&format!("MIGRATE 127.0.0.1 {} '' 0 60000 KEYS {keys}", to.address.port()));
    assert!(reply == "OK" || reply == "NOKEY", "{reply}");
}

pub(super) fn end_move(from: &RedisServer, to: &RedisServer) {
    for node in [to, from] {
        assert_eq!(node.client().call(&format!("CLUSTER SETSLOT {SLOT} NODE {}", id(to))), "OK");
    }
}

/// Runs `changes` while a client counts with pipelines and transactions. The argument of `changes` waits for further rounds.
fn count_during(proxy: &RedisProxy, changes: impl FnOnce(&dyn Fn())) {
    let (is_over, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut client = proxy.client();
            let round = "INCR {a}n; GET {a}n; MULTI; INCR {a}n; EXEC";
            // The next round is always under way.
            client.send(round);
            for next in (1..).step_by(2) {
                let is_last = is_over.load(Ordering::Relaxed);
                client.send(if is_last { "GET {a}n" } else { round });
                let replies = [(); 5].map(|()| client.read()).join("; ");
                assert_eq!(replies, format!("{next}; {next}; OK; QUEUED; [{}]", next + 1));
                rounds.fetch_add(1, Ordering::Relaxed);
                if is_last {
                    return assert_eq!(client.read(), (next + 1).to_string());
                }
            }
        });
        let go_on = || {
            let before = rounds.load(Ordering::Relaxed);
            eventually("writes go on", || {
                (rounds.load(Ordering::Relaxed) > before + 20 || writer.is_finished()).then_some(())
            });
        };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| changes(&go_on)));
        is_over.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
#[ignore = "needs Redis"]
fn cluster_looks_like_one_plain_server() {
    let (nodes, proxy) = cluster();
    let mut client = proxy.client();
    client.fill(200);
    assert!(nodes.iter().all(|node| node.client().call("DBSIZE").parse::<u32>().unwrap() > 50));
    let redirects =
        |node: &RedisServer| node.client().info("errorstat_MOVED").replace("count=", "").parse().unwrap_or(0);
    assert!(nodes.iter().all(|node| redirects(node) < 20), "commands go to their node at once");
    assert_eq!(client.call("DBSIZE; MGET k1 k2 k3 k4 none; DEL k1 k2 k3 k4"), "200; [1 2 3 4 nil]; 4");
    assert_eq!(
        client.call("MULTI; INCR k5; INCR k6; INCR k7; INCR k5; EXEC").rsplit("; ").next(),
        Some("[6 7 8 7]")
    );
    assert_eq!(client.call("WATCH k9; MULTI; INCR k9; EXEC"), "OK; OK; QUEUED; [10]");
    assert_eq!(client.call("KEYS k19?").split(' ').count(), 10);
    assert!(!client.call("INFO").contains("mode:cluster") && client.info("cluster_enabled") == "0");
    assert_has(&client.call("RENAME k10 k11"), "-CROSSSLOT");
    assert_has(&client.call("SELECT 1"), "-ERR SELECT is not allowed");
    assert_has(&client.call("WAIT 1 0"), "-ERR");
    assert_has(&proxy.operate(&["explain", "{a}x"]), &nodes[1].address.to_string());
    proxy.operate(&["status", "--wait"]);
    assert_eq!(Client::new().get(&format!("{}/readyz", proxy.admin)).status, 200);
}

#[test]
#[ignore = "needs Redis"]
fn nodes_are_dialled_by_their_names_and_a_name_that_does_not_resolve_is_reported() {
    let nodes = form([node(), node()]);
    if !nodes[0].is_modern() {
        return;
    }
    let announce = |node: &RedisServer, name: &str| {
        assert_eq!(node.client().call(&format!("CONFIG SET cluster-announce-ip {name}")), "OK");
    };
    for node in &nodes {
        announce(node, "localhost");
    }
    let proxy = RedisProxy::start(&config(&nodes[..1], "cluster: true", PATIENT));
    count_during(&proxy, |go_on| {
        go_on();
        begin_move(&nodes[1], &nodes[0]);
        migrate(&nodes[1], &nodes[0], "{a}n");
        go_on();
        end_move(&nodes[1], &nodes[0]);
        go_on();
    });
    announce(&nodes[0], "node.invalid");
    let lost = RedisProxy::start_unready(&config(&nodes[..1], "cluster: true", PATIENT));
    lost.wait_for_status(&format!(
        "`node.invalid:{}` of the Redis Cluster does not resolve",
        nodes[0].address.port()
    ));
    assert_has(&lost.client().call("FLUSHALL"), "-ERR ringway: ");
}

#[test]
#[ignore = "needs Redis"]
fn status_warns_of_a_slot_that_stays_half_moved() {
    let ([to, from], proxy) = cluster();
    begin_move(&from, &to);
    proxy.wait_for_status(&format!("slot {SLOT} has been moving for more than 10s"));
    end_move(&from, &to);
    eventually("the warning ends", || {
        (!proxy.operate(&["status"]).contains("has been moving")).then_some(())
    });
}

#[test]
#[ignore = "needs Redis"]
fn subscriber_hears_each_message_once_and_the_notifications_of_all_nodes() {
    let (_nodes, proxy) = cluster();
    let (mut subscriber, mut client) = (proxy.client(), proxy.client());
    assert_eq!(client.call("CONFIG SET notify-keyspace-events E$"), "OK");
    assert_eq!(subscriber.call("PSUBSCRIBE *"), "[psubscribe * 1]");
    for name in ["a", "b", "a", "b"] {
        client.call(&format!("PUBLISH {name} hello"));
        assert_eq!(subscriber.read(), format!("[pmessage * {name} hello]"));
        client.call(&format!("SET {name} 1"));
        assert_eq!(subscriber.read(), format!("[pmessage * __keyevent@0__:set {name}]"));
    }
}

#[test]
#[ignore = "needs Redis"]
fn slot_moves_to_a_new_node_and_back_without_a_failed_or_reordered_command() {
    let (nodes, proxy) = cluster();
    let (old, new) = (&nodes[1], &node());
    join(new, &nodes.each_ref());
    wait_until_ok(new);
    let mut worker = proxy.client();
    worker.send("BLPOP {a}jobs 0");
    count_during(&proxy, |go_on| {
        for (from, to) in [(old, new), (new, &nodes[0]), (&nodes[0], old)] {
            go_on();
            begin_move(from, to);
            migrate(from, to, "{a}n");
            go_on();
            // Otherwise a node that loses its last slot becomes a replica.
            from.client().call("CONFIG SET cluster-allow-replica-migration no");
            end_move(from, to);
            eventually("the map has the new owner", || {
                proxy.operate(&["explain", "{a}"]).contains(&to.address.to_string()).then_some(())
            });
            eventually("all nodes know the owner", || {
                let knows = |node: &RedisServer| {
                    let reply = node.client().call("GET {a}none");
                    reply == "nil" && node.address == to.address || reply.ends_with(&to.address.to_string())
                };
                [&nodes[0], old, new].into_iter().all(knows).then_some(())
            });
        }
    });
    assert_eq!(proxy.client().call("RPUSH {a}jobs x"), "1");
    assert_eq!(worker.read(), "[{a}jobs x]");
}

#[test]
#[ignore = "needs Redis"]
fn command_whose_keys_are_on_both_sides_of_a_move_waits_and_a_watch_fails() {
    let ([to, from], proxy) = cluster();
    let (mut client, mut watcher) = (proxy.client(), proxy.client());
    assert_eq!(client.call("MSET {a}1 one {a}2 two {a}3 three"), "OK");
    assert_eq!(watcher.call("WATCH {a}1"), "OK");
    begin_move(&from, &to);
    migrate(&from, &to, "{a}1");
    assert_eq!(watcher.call("MULTI; SET {a}1 other; EXEC"), "OK; QUEUED; nil");
    assert_eq!(watcher.call("WATCH {a}1; MULTI; SET {a}1 other; EXEC"), "OK; OK; QUEUED; nil");
    let finish_after_refusal = |key| {
        let has_refused = |node: &RedisServer| node.client().call("INFO errorstats").contains("TRYAGAIN");
        eventually("a node has refused the command", || {
            (has_refused(&from) || has_refused(&to)).then_some(())
        });
        migrate(&from, &to, key);
        [&from, &to].map(|node| node.client().call("CONFIG RESETSTAT"))
    };
    client.send("MGET {a}1 {a}3");
    finish_after_refusal("{a}3");
    assert_eq!(client.read(), "[one three]");
    // A repeat would come after the next command.
    let mut client = proxy.client();
    client.send("MSET {a}1 early {a}2 early; SET {a}2 late");
    eventually("the second command is done", || (from.client().call("GET {a}2") == "late").then_some(()));
    finish_after_refusal("{a}2");
    assert_has(&client.read(), "-TRYAGAIN");
    assert_eq!([client.read(), client.call("GET {a}2")], ["OK", "late"]);
}

#[test]
#[ignore = "needs Redis"]
fn waiting_reader_follows_its_stream_unless_it_would_miss_entries() {
    let ([to, from], proxy) = cluster();
    let (mut from_end, mut from_id) = (proxy.client(), proxy.client());
    from_end.send("XREAD BLOCK 0 STREAMS {a}s $");
    from_id.send("XREAD BLOCK 0 STREAMS {a}s 0");
    eventually("both wait", || (from.client().info("blocked_clients") == "2").then_some(()));
    begin_move(&from, &to);
    end_move(&from, &to);
    assert_eq!(to.client().call("XADD {a}s 1-1 f first"), "1-1");
    assert_has(&from_id.read(), "first");
    assert_has(&from_end.read(), "-UNBLOCKED");
}

#[test]
#[ignore = "needs Redis"]
fn flush_keeps_its_place_and_its_node_among_commands_that_are_redirected() {
    let ([to, from], proxy) = cluster();
    let mut client = proxy.client();
    client.call("MULTI; SET {a}1 1; SET {d}1 1; FLUSHDB; SET {a}1 2; EXEC");
    assert_eq!(client.call("MGET {a}1 {d}1"), "[2 nil]");
    begin_move(&from, &to);
    client.call("MULTI; FLUSHDB; SET {a}2 2; SET {b}1 1; EXEC");
    assert_eq!(client.call("GET {a}1; GET {a}2; GET {b}1"), "nil; 2; 1");
    assert_eq!(client.call("SET {a}3 3; FLUSHDB; GET {a}3"), "OK; OK; nil");
}

#[test]
#[ignore = "needs Redis"]
fn command_by_a_new_map_does_not_overtake_one_that_will_be_redirected() {
    let ([to, from], proxy) = cluster();
    let mut client = proxy.client();
    assert_eq!(from.client().call("CLIENT PAUSE 600000 WRITE"), "OK");
    client.send("RPUSH {a} first");
    eventually("the node holds the command", || (from.client().info("blocked_clients") == "1").then_some(()));
    // A paused Valkey would hold these commands too, so the source learns of the move from the target.
    let take =
        format!("CLUSTER SETSLOT {SLOT} IMPORTING {}; CLUSTER SETSLOT {SLOT} NODE {}", id(&from), id(&to));
    assert_eq!(to.client().call(&take), "OK; OK");
    eventually("the source knows", || from.client().call("GET {a}").starts_with("-MOVED").then_some(()));
    eventually("the map has the move", || {
        proxy.operate(&["explain", "{a}"]).contains(&to.address.to_string()).then_some(())
    });
    client.send("RPUSH {a} second");
    assert_eq!(proxy.client().call("EXISTS {a}other"), "0");
    assert_eq!(from.client().call("CLIENT UNPAUSE"), "OK");
    assert_eq!([client.read(), client.read()], ["1", "2"]);
}

#[test]
#[ignore = "needs Redis"]
fn planned_failovers_fail_no_command() {
    let (nodes, proxy) = cluster();
    // As a former leader, this version holds its commands for seconds; see docs/guide/redis-failover.md.
    if nodes[0].client().info("redis_version") == "6.2.6" {
        return;
    }
    let replica = replica_of(&nodes[1], &nodes[0]);
    count_during(&proxy, |go_on| {
        for next in [&replica, &nodes[1]] {
            go_on();
            // A node refuses its vote to a node that it takes for a leader, and the next election would be minutes later.
            eventually("the voter knows the replica", || {
                let is_next = |line: &str| line.starts_with(&id(next)) && line.contains("slave");
                nodes[0].client().call("CLUSTER NODES").lines().any(is_next).then_some(())
            });
            eventually("the replica leads", || {
                let mut client = next.client();
                if client.info("master_link_status") == "up" {
                    client.call("CLUSTER FAILOVER");
                    // For a moment, the nodes name the former leader as a leader without slots.
                    for _ in 0..100 {
                        assert_eq!(proxy.client().call("DBSIZE"), "1");
                        crate::support::wait_for(std::time::Duration::from_millis(10));
                    }
                }
                (client.info("role") == "master").then_some(())
            });
            eventually("the map has the new leader", || {
                proxy.operate(&["explain", "{a}"]).contains(&next.address.to_string()).then_some(())
            });
            go_on();
        }
    });
}

#[test]
#[ignore = "needs Redis"]
fn status_names_a_leader_that_alone_takes_the_cluster_for_down() {
    let (nodes, proxy) = cluster();
    // The node with the higher epoch keeps the slot in its list.
    assert_eq!(nodes[0].client().call("CLUSTER DELSLOTS 7"), "OK");
    proxy.wait_for_status(&format!("{} says that the cluster is down", nodes[0].address));
}

#[test]
#[ignore = "needs Redis"]
fn commands_wait_for_the_successor_of_a_dead_leader() {
    let (mut nodes, proxy) = cluster();
    let replica = replica_of(&nodes[1], &nodes[0]);
    assert_eq!(nodes[1].client().call("SET {a}n 7; WAIT 1 0"), "OK; 1");
    nodes[1].process.kill();
    proxy.wait_for_status("cannot be used");
    let mut client = proxy.client();
    client.send("INCR {a}n; INCR {a}n");
    assert_eq!(replica.client().call("CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!([client.read(), client.read()], ["8", "9"]);
}

#[test]
#[ignore = "needs Redis"]
fn pool_names_a_server_of_the_wrong_kind_and_a_cluster_without_slots() {
    let (plain, node) = (RedisServer::start(), node());
    for (server, settings, problem) in [
        (&node, "", "needs a pool with `redis.cluster: true`"),
        (&plain, "cluster: true", "it is a standalone Redis server"),
        (&node, "cluster: true", "no node has a slot"),
    ] {
        let proxy = RedisProxy::start_unready(&config([server], settings, ""));
        proxy.wait_for_status(problem);
        assert_has(&proxy.client().call("SET a 1"), "not ready");
        assert_eq!(Client::new().get(&format!("{}/readyz", proxy.admin)).status, 503);
    }
}

#[test]
#[ignore = "needs Redis"]
fn nodes_of_different_clusters_are_refused() {
    let nodes = [node(), node()];
    nodes.iter().for_each(|node| assert_eq!(node.client().call("CLUSTER ADDSLOTS 1"), "OK"));
    RedisProxy::start_unready(&config(&nodes, "cluster: true", ""))
        .wait_for_status("belong to different clusters");
}

#[test]
#[ignore = "needs Redis"]
fn silent_cluster_is_not_replaced_by_the_one_that_a_listed_address_has_joined() {
    let (nodes, _) = cluster();
    let stranger = node();
    let proxy = RedisProxy::start(&config([&nodes[0], &stranger], "cluster: true", PATIENT));
    proxy.client().fill(20);
    let slots: Vec<String> = (0..16_384).map(|slot: u32| slot.to_string()).collect();
    assert_eq!(stranger.client().call(&format!("CLUSTER ADDSLOTS {}", slots.join(" "))), "OK");
    nodes.iter().for_each(|node| node.process.signal("STOP"));
    proxy.wait_for_status("belongs to another cluster now");
    nodes.iter().for_each(|node| node.process.signal("CONT"));
    eventually("all keys are served", || (proxy.client().found(20) == 20).then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn node_of_another_cluster_at_the_address_of_a_primary_gets_no_command() {
    let ([other, mut replaced], proxy) = cluster();
    assert_eq!(proxy.client().call("SET {a}1 ours"), "OK");
    replaced.process.kill();
    // With the cluster's port in use, the other node would notice the change itself.
    let lines = format!("cluster-enabled yes\ncluster-port {}", free_port());
    let Some(stranger) = other.is_modern().then(|| RedisServer::at(replaced.address.port(), &lines)) else {
        return;
    };
    assert_eq!(stranger.client().call("CLUSTER ADDSLOTSRANGE 0 16383"), "OK");
    proxy.wait_for_status("is a node of another cluster");
    proxy.reload(&config([&other], "cluster: true", IMPATIENT));
    assert_has(&proxy.client().call("SET {a}1 lost"), "another cluster");
    assert_eq!(stranger.client().call("DBSIZE"), "0");
}
