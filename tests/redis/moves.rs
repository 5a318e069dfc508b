//! `ringway commit --move` brings keys to their new servers while clients use them.

use super::auditor::Auditor;
use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, three_servers};
use crate::support::restart::Successor;
use crate::support::{eventually, refused, run};

const KEYS: usize = 3_000;

/// The number of keys in database 0 of some servers, without their records.
fn stored<'s>(servers: impl IntoIterator<Item = &'s RedisServer>) -> usize {
    servers.into_iter().map(|server| server.client().call("DBSIZE").parse::<usize>().unwrap() - 1).sum()
}

/// A proxy with keys whose move to a second server stalls, because that server has become full.
fn stalled_move() -> ([RedisServer; 2], RedisProxy) {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.client().fill(KEYS);
    // A preview does not need this command, and a copy does.
    servers[0].client().call("ACL SETUSER default -pttl +pttl|ringway:trial");
    proxy.begin_move(&config(&servers, "", PATIENT));
    servers[1].client().call("CONFIG SET maxmemory 1");
    servers[0].client().call("ACL SETUSER default +pttl");
    proxy.wait_for_status("the last attempt to move keys has failed: r2: it replies to the mover with `OOM");
    (servers, proxy)
}

/// A proxy whose keys have all switched to a second server, and whose first server refuses to delete its copies. The second
/// server has a snapshot with all keys from before the switch, in which `k1` has an old value.
fn stalled_clean_up(lines_of_target: &str) -> ([RedisServer; 2], RedisProxy) {
    let servers = [RedisServer::start(), RedisServer::with(lines_of_target)];
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.client().fill(KEYS);
    servers[0].client().call("ACL SETUSER default -pttl +pttl|ringway:trial -unlink +unlink|ringway:trial");
    proxy.begin_move_with(&config(&servers[1..], "", PATIENT).replace("r1:", "r2:"), &["--delete-hidden"]);
    proxy.operate(&["pause"]);
    eventually("no mover can empty the target", || {
        servers[1].client().call("GET ringway:record").contains("\"is_paused\":true").then_some(())
    });
    servers[1].client().fill(KEYS);
    servers[1].client().call("SET k1 old; SAVE");
    servers[0].client().call("ACL SETUSER default +pttl");
    proxy.operate(&["resume"]);
    eventually("the clean-up begins", || {
        servers[0].client().call("GET ringway:record").contains("cleaning").then_some(())
    });
    (servers, proxy)
}

/// Kills the target of [`stalled_clean_up`]. The source has deleted `k0` by then, and can delete the other keys.
fn crash_target([source, target]: &mut [RedisServer; 2], proxy: &RedisProxy) {
    target.process.kill();
    proxy.wait_for_status("the move waits for r2");
    source.client().call("DEL k0; ACL SETUSER default +unlink");
}

/// What `ringway check --servers` prints about a proxy's file.
fn checked(proxy: &RedisProxy) -> String {
    proxy.check_servers(&[]).1
}

#[test]
#[ignore = "needs Redis"]
fn keys_move_to_an_added_server_and_away_from_a_removed_one_without_a_failed_command() {
    let (servers, fourth) = (three_servers(), RedisServer::start());
    let (one, other) = (RedisProxy::in_front_of(&servers), RedisProxy::in_front_of(&servers));
    one.client().fill(KEYS);
    let auditors =
        [("a", &one), ("b", &other)].map(|(prefix, proxy)| Auditor::start(prefix, proxy.addresses[0]));
    let longer = config(servers.iter().chain([&fourth]), "", PATIENT);
    one.reload(&longer);
    one.wait_for_status("--move` to move about ");
    one.begin_move(&longer);
    other.wait_for_status("keys are moving from r");
    other.finish_move();
    assert!((KEYS / 5..KEYS / 3).contains(&stored([&fourth])));

    other.begin_move(&config(&servers[..2], "", PATIENT));
    one.finish_move();
    other.finish_move();
    assert_eq!(stored([&servers[2], &fourth]), 0);
    for auditor in auditors {
        assert_eq!(auditor.finish(&mut one.client()).errors, [""; 0]);
    }
    assert_eq!(one.client().found(KEYS), KEYS);
    assert_eq!(stored(&servers[..2]), one.client().call("KEYS *").split(' ').count());
    let events = one.operate(&["events"]);
    assert!(!events.contains("other settings"), "{events}");
}

#[test]
#[ignore = "a part of `cargo xtask long restarts`"]
fn hot_restart_hands_a_move_over_and_loses_no_key() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.client().fill(KEYS);
    let (mut serving, mut restarts) = (Successor::at(&proxy.admin), 0);
    let auditor = Auditor::start("a", proxy.addresses[0]);
    let mover = || {
        let record = servers[0].client().call("GET ringway:record");
        record.split_once("\"mover\":")?.1.split([',', '}']).next()?.parse::<u64>().ok()
    };
    proxy.begin_move(&config(&servers, "", PATIENT));
    eventually("a mover", mover);
    while let Some(token) = mover() {
        let old = std::mem::replace(&mut serving, Successor::at(&proxy.admin));
        old.wait();
        assert_ne!(mover(), Some(token), "the old process has not released the move");
        restarts += 1;
        (0..restarts * 5).for_each(|_| crate::support::pause());
    }
    proxy.finish_move();
    let audit = auditor.finish(&mut proxy.client());
    eprintln!(
        "{restarts} restarts during a move: {} writes, {} reconnects",
        audit.acknowledged,
        audit.errors.len()
    );
    assert!(
        audit.errors.len() <= restarts && audit.errors.iter().all(|it| it.ends_with("closed")),
        "{audit:?}"
    );
    assert_eq!(proxy.client().found(KEYS), KEYS);
    assert_eq!(stored(&servers), proxy.client().call("KEYS *").split(' ').count());
}

#[test]
#[ignore = "needs Redis"]
fn replaced_server_hands_over_types_expiry_databases_and_waiting_clients() {
    let (old, new) = (RedisServer::with("notify-keyspace-events Kl"), RedisServer::start());
    let [proxy, outdated] = [(); 2].map(|()| RedisProxy::start(&config([&old], "", PATIENT)));
    let mut client = proxy.client();
    client.call("SELECT 5; SET ringway:record own; SELECT 0");
    client.call("SET text 1 EX 9000; HSET hash f 1; ZADD sorted 7 m; SELECT 5; SET text other; SELECT 0");
    client.call("XADD stream 1-1 f 1; XGROUP CREATE stream group 0");
    new.client().call("SET deleted old");
    let (mut worker, mut reader) = (proxy.client(), proxy.client());
    worker.send("BLPOP jobs 0");
    reader.send("XREAD BLOCK 0 STREAMS stream 1-1");
    eventually("both clients wait", || (old.client().info("blocked_clients") == "2").then_some(()));

    proxy.begin_move_with(&config([&new], "", PATIENT).replace("r1:", "r2:"), &["--delete-hidden"]);
    // No server reports these changes of a stream.
    eventually("the stream is copied", || (new.client().call("EXISTS stream") == "1").then_some(()));
    client.call("XREADGROUP GROUP group worker STREAMS stream >; XGROUP CREATE stream late 0");
    proxy.finish_move();

    assert_eq!((stored([&old]), old.client().info("db5")), (0, String::new()));
    assert_eq!(client.call("GET text; HGET hash f; ZSCORE sorted m; GET deleted"), "1; 1; 7; nil");
    assert!((8_000..=9_000).contains(&client.call("TTL text").parse().unwrap()));
    assert_eq!(client.call("XACK stream group 1-1; XGROUP DESTROY stream late; TTL hash"), "1; 1; -1");
    assert_has(&new.client().call("CONFIG GET notify-keyspace-events"), "lK");
    client.call("RPUSH jobs one; XADD stream 2-1 f 2");
    assert_eq!(
        (worker.read(), reader.read()),
        ("[jobs one]".to_owned(), "[[stream [[2-1 [f 2]]]]]".to_owned())
    );
    assert_eq!(client.call("SELECT 5; GET text; GET ringway:record"), "OK; other; own");
    outdated.wait_for_status("r2 is taken out");
    outdated.wait_for_status("update its file and reload; otherwise");
    assert_eq!(outdated.client().call("GET text"), "1");
}

#[test]
#[ignore = "needs Redis"]
fn bitfield_that_only_pads_its_key_is_reported_during_a_move_and_keeps_its_reply() {
    let (servers, proxy) = stalled_move();
    let (mut client, mut tracker) = (proxy.client(), servers[0].client());
    client.call("SET bits 1");
    tracker.call("HELLO 3; CLIENT TRACKING ON BCAST PREFIX bits");
    for (commands, replies) in [
        ("BITFIELD bits GET u8 0 OVERFLOW FAIL INCRBY u2 80 9; STRLEN bits", "[49 nil]; 11"),
        ("MULTI; bitfield bits overflow fail set u2 160 9; EXEC; STRLEN bits", "OK; QUEUED; [[nil]]; 21"),
    ] {
        assert_eq!(client.call(commands), replies);
        assert_eq!(tracker.read(), "push[invalidate [bits]]");
    }
    assert_eq!(client.call("BITFIELD none OVERFLOW FAIL GET u8 0; EXISTS none"), "[0]; 0");
    assert_has(&client.call("BITFIELD bits OVERFLOW FAIL SET u2"), "syntax error");
}

#[test]
#[ignore = "needs Redis"]
fn flush_at_the_source_or_the_target_after_the_copy_is_not_undone_and_loses_nothing() {
    for is_at_source in [true, false] {
        let (old, new) = (RedisServer::start(), RedisServer::start());
        let proxy = RedisProxy::start(&config([&old], "", PATIENT));
        proxy.client().call("SELECT 5; SET key 1");
        proxy.begin_move(&config([&new], "", PATIENT).replace("r1:", "r2:"));
        eventually("the key is copied", || (!new.client().info("db5").is_empty()).then_some(()));
        // A new server gets its first keys after 1.5 s. On a busy machine that may be over, and then nothing is flushed.
        let flushed = if is_at_source { &old } else { &new };
        let script = "EVAL \"if string.find(redis.call('GET', 'ringway:record'), '\\\"boundary\\\":0,.*copying') then \
                      redis.call('SELECT', 5) return redis.call('FLUSHDB') end\" 0";
        let is_flushed = flushed.client().call(script) == "OK";
        proxy.finish_move();
        let expected = if is_at_source && is_flushed { "OK; nil" } else { "OK; 1" };
        assert_eq!(proxy.client().call("SELECT 5; GET key"), expected);
    }
}

#[test]
#[ignore = "needs Redis"]
fn move_to_a_full_server_waits_and_can_be_paused_and_resumed() {
    let (servers, proxy) = stalled_move();
    assert_eq!(proxy.metric("ringway_redis_moving{pool=\"main\"}"), 1.0);
    assert!(proxy.metric("ringway_redis_move_failures{pool=\"main\"}") >= 1.0);
    proxy.wait_for_status("r2 is full");
    assert_eq!(proxy.metric("ringway_redis_problems{pool=\"main\"}"), 0.0, "no command needs r2 yet");
    eventually("an event names the pair", || {
        proxy.operate(&["events"]).contains("keys are moving from r1 to r2").then_some(())
    });
    proxy.operate(&["pause"]);
    servers[1].client().call("CONFIG SET maxmemory 0");
    proxy.wait_for_status("the move is paused");
    assert_eq!((proxy.client().found(KEYS), stored([&servers[1]])), (KEYS, 0));
    proxy.operate(&["resume"]);
    proxy.finish_move();
    assert_eq!((proxy.client().found(KEYS), stored(&servers)), (KEYS, KEYS));
    assert!(stored([&servers[1]]) > KEYS / 3);
    let events = proxy.operate(&["events"]);
    ["was committed by", "was paused by", "was resumed by"].iter().for_each(|it| assert_has(&events, it));
    assert_has(&refused(&["pause", "--admin", &proxy.admin]), "no keys are moving");
}

#[test]
#[ignore = "needs Redis"]
fn pause_and_resume_take_effect_just_after_an_order_at_another_proxy() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let [one, other] = [(); 2].map(|()| RedisProxy::in_front_of(&servers[..1]));
    servers[0].client().call("ACL SETUSER default -pttl +pttl|ringway:trial");
    one.client().fill(100);
    one.begin_move(&config(&servers, "", PATIENT));
    for (proxy, order) in [(&other, "pause"), (&one, "resume")].repeat(5) {
        proxy.operate(&[order]);
        assert_has(
            &servers[0].client().call("GET ringway:record"),
            &format!("\"is_paused\":{}", order == "pause"),
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn move_is_taken_back_only_by_a_commit_with_move() {
    let (servers, proxy) = stalled_move();
    proxy.reload(&config(&servers[..1], "", PATIENT));
    let digest = proxy.offered_digest("keys are moving to another layout");
    assert_has(&refused(&["commit", &digest, "--admin", &proxy.admin]), "only a commit with `--move`");
    proxy.operate(&["commit", &digest, "--move", "--wait"]);
    assert_eq!((proxy.client().found(KEYS), stored(&servers[..1])), (KEYS, KEYS));
    assert_eq!(proxy.metric("ringway_redis_warnings{pool=\"main\"}"), 0.0);
}

#[test]
#[ignore = "needs Redis"]
fn move_is_taken_back_without_a_target_that_has_no_keys_yet() {
    let (mut servers, proxy) = stalled_move();
    servers[1].process.kill();
    proxy.wait_for_status("the move waits for r2");
    proxy.reload(&config(&servers[..1], "", PATIENT));
    proxy.operate(&[
        "commit",
        &proxy.offered_digest("keys are moving to another layout"),
        "--move",
        "--wait",
    ]);
    assert_eq!(proxy.client().found(KEYS), KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn clean_up_stops_when_the_target_loses_its_copies_and_a_commit_keeps_the_keys_of_both_servers() {
    for is_empty in [false, true] {
        let (mut servers, proxy) = stalled_clean_up("");
        crash_target(&mut servers, &proxy);
        match is_empty {
            true => servers[1] = RedisServer::at(servers[1].address.port(), ""),
            false => servers[1].start_again(),
        }
        let digest = proxy.offered_digest("so it gets no commands, and r1 has stopped deleting its copies");
        assert_eq!(stored(&servers[..1]), KEYS - 1);
        proxy.operate(&["commit", &digest]);
        proxy.finish_move();
        assert_eq!((proxy.client().found(KEYS), stored(&servers[..1])), (KEYS - usize::from(is_empty), 0));
    }
}

#[test]
#[ignore = "needs Redis"]
fn clean_up_goes_on_by_itself_when_the_target_restarts_with_all_its_data() {
    let (mut servers, proxy) = stalled_clean_up("appendonly yes\nappendfsync always");
    proxy.client().call("SET late 1");
    crash_target(&mut servers, &proxy);
    servers[1].start_again();
    proxy.finish_move();
    assert_eq!(
        (proxy.client().found(KEYS), stored(&servers[..1]), stored(&servers[1..])),
        (KEYS, 0, KEYS + 1)
    );
}

#[test]
#[ignore = "needs Redis"]
fn target_that_evicts_keys_with_a_time_to_live_stalls_the_move() {
    let servers = [RedisServer::start(), RedisServer::with("maxmemory 4mb\nmaxmemory-policy volatile-lru")];
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.client().call_each(0..KEYS, "SETRANGE k# 5000 x");
    proxy.client().call_each(0..KEYS, "EXPIRE k# 9000");
    // So the preview cannot tell that the keys do not fit.
    servers[0].client().call("ACL SETUSER default -memory");
    proxy.begin_move(&config(&servers, "", PATIENT));
    proxy.wait_for_status("r2: it is nearly full");
    servers[1].client().call("CONFIG SET maxmemory 0");
    proxy.finish_move();
    assert_eq!(proxy.client().call_each(0..KEYS, "STRLEN k#"), ["5001"; KEYS]);
}

#[test]
#[ignore = "needs Redis"]
fn second_name_of_a_server_gets_no_advice_to_empty_it() {
    let server = RedisServer::start();
    let proxy = RedisProxy::start(&config([&server], "", PATIENT));
    proxy.client().fill(10);
    proxy.reload(&config([&server], "", PATIENT).replace("r1:", "r2:"));
    let status = proxy.wait_for_status("list this address under the name r1");
    assert!(!status.contains("FLUSHALL"), "{status}");
}

#[test]
#[ignore = "needs Redis"]
fn preview_names_the_amount_the_largest_keys_and_the_leftovers() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let proxy = RedisProxy::start(&config([&old], "", PATIENT));
    proxy.client().fill(30_000);
    proxy.client().call("SELECT 5; SETRANGE large 3000000 x");
    new.client().call("SET deleted old");
    proxy.reload(&config([&new], "", PATIENT).replace("r1:", "r2:"));
    let status = proxy.wait_for_status("to move about 30000 keys (");
    for part in [
        " MB); of about",
        "the largest that move are `large` (",
        "hold would be about",
        "deletes about 1 hidden",
    ] {
        assert_has(&status, part);
    }
}

#[test]
#[ignore = "needs Redis"]
fn move_is_refused_before_it_begins_if_the_target_cannot_take_the_keys() {
    let source = RedisServer::start();
    let proxy = RedisProxy::start(&config([&source], "", PATIENT));
    proxy.client().call("SETRANGE large 30000000 x; SELECT 5; SET key 1");
    for (lines, cause) in [
        ("maxmemory 1gb\nmaxmemory-policy allkeys-lru", "r2 could evict keys unnoticed"),
        ("databases 4", "r1 has keys in database 5, and r2 has `databases 4`"),
        ("maxmemory 20mb", "which exceeds its `maxmemory`"),
        ("rename-command RESTORE \"\"", "r2 refuses a value of r1"),
    ] {
        let target = RedisServer::with(lines);
        proxy.reload(&config([&target], "", PATIENT).replace("r1:", "r2:"));
        eventually(cause, || {
            let digest = proxy.offered_digest("the stored layout stays active");
            let is_watched = target.client().info("connected_clients") != "1";
            is_watched
                .then(|| refused(&["commit", &digest, "--move", "--admin", &proxy.admin]))
                .filter(|it| it.contains(cause))
        });
        assert_eq!(target.client().call("DBSIZE"), "0");
    }
}

#[test]
#[ignore = "needs Redis"]
fn keys_move_to_another_placement_and_other_rules_while_proxies_with_both_files_serve() {
    let servers = three_servers();
    let old = RedisProxy::start(&config(
        &servers,
        "",
        &format!("    placement: ketama\n    partitions: 4096\n{PATIENT}"),
    ));
    old.client().fill(KEYS);
    let mut other_database = old.client();
    other_database.call("SELECT 1");
    other_database.fill(KEYS);
    let file = config(&servers, "together: [\"k1*\"], databases: { 0: spread, 1: spread }", PATIENT);
    let new = RedisProxy::start(&file);
    let auditors =
        [("a", &old), ("b", &new)].map(|(prefix, proxy)| Auditor::start(prefix, proxy.addresses[0]));
    new.begin_move(&file);
    while !run(&["status", "--wait", "--timeout", "1s", "--admin", &new.admin]).status.success() {
        assert_eq!(
            [old.client().found(KEYS), new.client().found(KEYS), other_database.found(KEYS)],
            [KEYS; 3]
        );
    }
    for auditor in auditors {
        assert_eq!(auditor.finish(&mut new.client()).errors, [""; 0]);
    }
    old.finish_move();
    for proxy in [&old, &new] {
        assert_eq!(
            (proxy.client().found(KEYS), proxy.client().call("SUNION k1x k1y")),
            (KEYS, "[]".to_owned())
        );
        let home = servers.iter().position(|server| server.client().call("EXISTS k7") == "1").unwrap();
        assert_has(&proxy.operate(&["explain", "k7"]), &servers[home].address.to_string());
    }
    assert_eq!(other_database.found(KEYS), KEYS);
    assert!(servers.iter().all(|server| !server.client().info("db1").is_empty()));
    assert_has(&checked(&new), "every examined key is at its place");
}

#[test]
#[ignore = "needs Redis"]
fn keys_of_any_placement_move_in_and_a_key_at_two_servers_keeps_both_values() {
    let servers = three_servers();
    for (number, server) in servers.iter().enumerate() {
        server.client().call_each(number * KEYS / 3..(number + 1) * KEYS / 3, "SET k# #");
        server.client().call(&format!("SET twice {number}"));
    }
    let proxy = RedisProxy::start_unready(&config(&servers, "", PATIENT));
    proxy.wait_for_status("--move` to move about 2000 keys");
    proxy.operate(&["commit", &proxy.offered_digest("the servers hold keys already"), "--move"]);
    proxy.wait_for_status("it has the key `twice` in database 0, and so has r");
    assert_has(&proxy.client().call("GET k0"), "no key is served until all keys are at their places");
    eventually("top shows the servers", || proxy.operate(&["top"]).contains("3 Redis servers").then_some(()));
    assert_eq!(proxy.metric("ringway_redis_moving{pool=\"main\"}"), 1.0);
    assert_eq!(servers.each_ref().map(|server| server.client().call("GET twice")), ["0", "1", "2"]);
    servers[1..].iter().for_each(|server| _ = server.client().call("DEL twice"));
    proxy.finish_move();
    assert_eq!((proxy.client().found(KEYS), proxy.client().call("GET twice")), (KEYS, "0".to_owned()));
    assert_eq!(stored(&servers), KEYS + 1);
}

#[test]
#[ignore = "needs Redis"]
fn keys_that_a_commit_has_hidden_are_counted_and_deleted() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..2]);
    proxy.client().fill(1_500);
    proxy.reload(&config(&servers, "", PATIENT));
    proxy.commit_offer("r3 is new");
    let (found, report) = (proxy.client().found(1_500), checked(&proxy));
    assert_has(&report, &format!("{} of 1500 examined keys are on another server", 1_500 - found));
    let digest = report.split("`ringway commit ").nth(1).unwrap().split('`').next().unwrap();
    proxy.operate(&["commit", digest]);
    proxy.finish_move();
    assert_eq!((proxy.client().found(1_500), stored(&servers)), (found, found));
}

#[test]
#[ignore = "needs Redis"]
fn pool_of_one_server_behaves_like_one_server_while_that_is_replaced() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let proxy = RedisProxy::start(&config([&old], "", PATIENT));
    let mut client = proxy.client();
    // So many streams would make a move of several servers hold ever smaller ranges.
    client.call_each(0..1_100, "XADD stream# 1-1 f 1");
    proxy.begin_move(&config([&new], "", PATIENT).replace("r1:", "r2:"));
    let mut rounds = 0;
    while rounds == 0 || proxy.metric("ringway_redis_moving{pool=\"main\"}") > 0.0 {
        rounds += 1;
        let counts = client.call_each(0..20, "EVAL \"return redis.call('INCR', 'undeclared#')\" 2 a b");
        assert_eq!(counts, vec![rounds.to_string(); 20]);
    }
    proxy.finish_move();
    assert_eq!((client.call("DBSIZE"), stored([&old])), ("1120".to_owned(), 0));
}

#[test]
#[ignore = "needs Redis"]
fn returning_server_gets_the_present_functions_and_each_proxy_waits_for_the_move() {
    let servers = [RedisServer::start(), RedisServer::start()];
    assert_eq!([0, 1].map(|at| servers[at].client().load_function("app", at)), ["app"; 2]);
    let file = |count| config(&servers[..count], "trusted_scripts: [app]", PATIENT);
    let [proxy, other] = [(); 2].map(|()| RedisProxy::start(&file(1)));
    proxy.begin_move(&file(2));
    other.operate(&["status", "--wait"]);
    assert!(!servers[0].client().call("GET ringway:record").contains("\"stage\""));
    assert_eq!(other.client().call_each(0..20, "FCALL app 1 k#"), ["0"; 20]);
}

#[test]
#[ignore = "needs Redis"]
fn target_with_keys_gets_missing_functions_and_keeps_one_that_a_client_has_replaced() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    // The client's replacement of `app` has reached only the target so far.
    for (at, name) in [(1, "app"), (1, "missing"), (0, "app")] {
        assert_eq!(servers[at].client().load_function(name, at), name);
    }
    proxy.reload(&config(&servers[..1], "", PATIENT));
    proxy.operate(&["commit", &proxy.offered_digest("the stored layout stays active"), "--move", "--wait"]);
    assert_eq!(proxy.client().call("FCALL app 0; FCALL missing 0"), "0; 1");
}

#[test]
#[ignore = "needs Redis"]
fn function_that_was_deleted_does_not_return_with_a_former_server() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let load = "FUNCTION LOAD \"#!lua name=old\nredis.register_function('f', function() return 1 end)\"";
    assert_eq!(servers[1].client().call(load), "old");
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.begin_move(&config(&servers, "", PATIENT));
    proxy.finish_move();
    assert_has(&servers[1].client().call("FCALL f 0"), "Function not found");
}

#[test]
#[ignore = "needs Redis"]
fn script_without_keys_finds_its_group_while_a_move_changes_the_groups() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers[..1], "", PATIENT));
    let mut client = proxy.client();
    proxy.begin_move(&config(&servers, "together: ['g0*', 'g1*', 'g2*', 'g3*', 'g4*', 'g5*']", PATIENT));
    let mut rounds = 0;
    while rounds == 0 || proxy.metric("ringway_redis_moving{pool=\"main\"}") > 0.0 {
        rounds += 1;
        for group in 0..6 {
            let script = format!("EVAL \"return redis.call('INCR', ARGV[1])\" 0 g{group}:count");
            assert_eq!(client.call(&script), rounds.to_string());
        }
    }
    proxy.finish_move();
    assert_eq!(client.call_each(0..6, "GET g#:count"), vec![rounds.to_string(); 6]);
}
