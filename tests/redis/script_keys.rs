//! No script stores a key at the wrong server unasked, and a move does not part a script from the keys that it builds.

use std::time::Duration;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, three_servers};
use crate::support::{eventually, refused, wait_for};

const PUSH: &str = "EVAL \"return redis.call('RPUSH', KEYS[1] .. ':' .. ARGV[1], 'job')\" 1";
const LOCK: &str = "EVAL \"return redis.call('SET', KEYS[1], ARGV[1])\" 1 lock:7 token";

/// The setting that lets the script of an `EVAL` run outside a group.
fn trusting(server: &RedisServer, call: &str) -> String {
    let text = call.split('"').nth(1).unwrap();
    format!(
        "trusted_scripts: ['{}']",
        server.client().call(&format!("SCRIPT LOAD \"{text}\"")).to_uppercase()
    )
}

#[test]
#[ignore = "needs Redis"]
fn script_that_may_build_keys_runs_only_where_its_keys_stay_together_or_if_the_file_names_it() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "together: ['job:*']", PATIENT));
    let allowed = format!("{LOCK}; {PUSH} {{tagged}} mail; {PUSH} job:a mail; SELECT 1; {PUSH} whole mail");
    assert_eq!(proxy.client().call(&allowed), "OK; 1; 1; OK; 1");
    let call = format!("{PUSH} dramatiq mail");
    assert_has(&proxy.client().call(&call), "write `together: [\"dramatiq*\"]`");
    assert_has(
        &proxy.client().call(&format!("MULTI; SET dramatiq 1; {call}; EXEC; KEYS dramatiq*")),
        "errors.; []",
    );
    for refused in [
        r#"EVAL "return redis.call('SET', 'other:' .. ARGV[1], 1)" 1 {tagged} a"#,
        r#"EVAL "return redis.call('MOVE', KEYS[1], 1)" 1 job:a"#,
        r#"EVAL "return redis.call('SET', ARGV[2], ARGV[1])" 1 job:a job:b other"#,
        r#"EVAL "local key = ARGV[1] return redis.call('INCR', key)" 2 {a}1 {a}2 {b}3"#,
    ] {
        assert_has(&proxy.client().call(refused), "-UNDECLARED");
    }
    assert!(servers.iter().all(|server| server.client().call("KEYS dramatiq*") == "[]"));
    assert_eq!(proxy.metric("ringway_errors_total{reason=\"undeclared_keys\",pool=\"main\"}"), 6.0);
    for keys in ["job:a job:b", "{a}1 {a}2"] {
        assert_eq!(
            proxy.client().call(&format!("EVAL \"return redis.call('INCR', ARGV[1])\" 1 {keys}")),
            "1"
        );
    }

    proxy.reload(&config(
        &servers,
        &format!("together: ['job:*'], {}", trusting(&servers[0], PUSH)),
        PATIENT,
    ));
    eventually("the script runs", || (proxy.client().call(&call) == "1").then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn script_that_only_the_servers_know_must_be_loaded_again() {
    let servers = three_servers();
    let load = "SCRIPT LOAD \"return redis.call('INCR', KEYS[1])\"";
    let digest = servers.each_ref().map(|server| server.client().call(load))[0].clone();
    let proxy = RedisProxy::in_front_of(&servers);
    let calls = format!("SCRIPT EXISTS {digest}; EVALSHA {digest} 1 n");
    assert_has(&proxy.client().call(&calls), "[0]; -NOSCRIPT");
    assert_eq!(proxy.client().call(&format!("{load}; {calls}")), format!("{digest}; [1]; 1"));
}

#[test]
#[ignore = "needs Redis"]
fn commit_needs_a_flag_for_a_script_that_builds_keys_outside_a_group() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    assert_eq!(proxy.client().call(&format!("{PUSH} dramatiq mail")), "1");

    proxy.reload(&config(&servers, "", PATIENT));
    let digest = proxy.offered_digest("r3 is new");
    proxy.wait_for_status("which the move could leave behind: write `together: [\"dramatiq*\"]`");
    let commit = ["commit", &digest, "--move", "--admin", &proxy.admin];
    assert_has(&refused(&commit), "`--allow-scripts`");
    proxy.operate(&["commit", &digest, "--move", "--allow-scripts"]);
}

#[test]
#[ignore = "needs Redis"]
fn built_keys_follow_their_new_group_which_needs_no_flag_in_the_next_move() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    let push_to_each_queue = || proxy.client().call_each(0..20, &format!("{PUSH} dramatiq queue#"));
    assert_eq!(push_to_each_queue(), ["1"; 20]);
    for (count, flags, length) in [(2, &["--allow-scripts"][..], "2"), (3, &[], "3")] {
        proxy.begin_move_with(&config(&servers[..count], "together: ['dramatiq*']", PATIENT), flags);
        proxy.finish_move();
        assert_eq!(push_to_each_queue(), [length; 20]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn commit_needs_a_flag_if_the_group_of_a_script_is_unproven_or_lacks_keys() {
    const GROUP: &str = "together: ['app:mail*']";
    let servers = three_servers();
    let calls = [
        r#"EVAL "return redis.call('INCR', ARGV[1])" 0 counter#"#,
        r#"EVAL "return redis.call('INCR', ARGV[1])" 1 app:mail job_#"#,
        r#"EVAL "return redis.call('INCR', KEYS[1] .. ARGV[1])" 1 app:sms #"#,
    ];
    for (call, count) in calls.into_iter().flat_map(|call| [(call, 1), (call, 2)]) {
        servers.iter().for_each(|server| _ = server.client().call("FLUSHALL"));
        let settings = format!("{GROUP}, {}", trusting(&servers[0], call));
        let proxy = RedisProxy::start(&config(&servers[..count], &settings, PATIENT));
        proxy.client().call_each(0..40, call);
        proxy.reload(&config(&servers, &settings, PATIENT));
        let digest = proxy.offered_digest("r3 is new");
        let commit = ["commit", &digest, "--move", "--delete-hidden", "--admin", &proxy.admin];
        assert_has(&refused(&commit), "`--allow-scripts`");
    }
}

#[test]
#[ignore = "needs Redis"]
fn built_keys_that_a_script_writes_during_a_move_are_not_deleted_and_can_be_regrouped() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    let mut client = proxy.client();
    client.fill(20_000);
    let mut count = 0;
    let mut push = || {
        client.call_each(count..count + 10, &format!("{PUSH} dramatiq queue#"));
        count += 10;
    };
    (0..300).for_each(|_| push());
    proxy
        .begin_move_with(&config(&servers[..2], &trusting(&servers[0], PUSH), PATIENT), &["--allow-scripts"]);
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| proxy.finish_move());
        while !moving.is_finished() {
            push();
            wait_for(Duration::from_millis(2));
        }
    });
    let stored = |server: &RedisServer| server.client().call("KEYS dramatiq:*").matches("queue").count();
    assert_eq!(servers.iter().map(stored).sum::<usize>(), count);

    // The guide's steps for stored keys.
    let (code, text) = proxy.check_servers(&["--move", "--allow-scripts"]);
    assert_eq!(code, 0, "{text}");
    proxy.begin_move_with(&config(&servers, "together: ['dramatiq*']", PATIENT), &["--allow-scripts"]);
    proxy.finish_move();
    assert_eq!(proxy.client().call_each(0..count, &format!("{PUSH} dramatiq queue#")), vec!["2"; count]);
}

#[test]
#[ignore = "needs Redis"]
fn crossslot_finding_names_the_prefixes_to_group() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    for _ in 0..20 {
        assert_has(&client.call("WATCH queue:mail; MULTI; INCR working:mail; DISCARD"), "CROSSSLOT");
    }
    proxy.wait_for_status(r#"together: [["queue:*", "working:*"]]"#);
}
