//! A move does not part a script from the keys that it builds.

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, config, three_servers};
use crate::support::refused;

const PUSH: &str = "EVAL \"return redis.call('RPUSH', KEYS[1] .. ':' .. ARGV[1], 'job')\" 1";
const LOCK: &str = "EVAL \"return redis.call('SET', KEYS[1], ARGV[1])\" 1 lock:7 token";

#[test]
fn commit_needs_a_flag_for_a_script_that_builds_keys_outside_a_group() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..2]);
    proxy
        .client()
        .call(&format!("{LOCK}; {PUSH} {{tagged}} mail; {PUSH} dramatiq mail; SELECT 1; {PUSH} whole mail"));
    let status = proxy.wait_for_status("may build keys that it does not declare");
    assert_has(&status, "by `together: [\"dramatiq*\"]` in `redis`;");

    proxy.reload(&config(&servers, "", PATIENT));
    let digest = proxy.offered_digest("r3 is new");
    proxy.wait_for_status("which the move would leave behind: write `together: [\"dramatiq*\"]`");
    let commit = ["commit", &digest, "--move", "--admin", &proxy.admin];
    assert_has(&refused(&commit), "`--allow-scripts`");
    proxy.operate(&["commit", &digest, "--move", "--allow-scripts"]);
}

#[test]
fn built_keys_of_one_server_follow_their_new_group_through_two_moves_without_a_flag() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    let push_to_each_queue = || proxy.client().call_each(0..20, &format!("{PUSH} dramatiq queue#"));
    assert_eq!(push_to_each_queue(), ["1"; 20]);
    for (count, length) in [(2, "2"), (3, "3")] {
        proxy.begin_move(&config(&servers[..count], "together: ['dramatiq*']", PATIENT));
        proxy.finish_move();
        assert_eq!(push_to_each_queue(), [length; 20]);
    }
}

#[test]
fn crossslot_finding_names_the_prefixes_to_group() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    for _ in 0..20 {
        assert_has(&client.call("WATCH queue:mail; MULTI; INCR working:mail; DISCARD"), "CROSSSLOT");
    }
    proxy.wait_for_status(r#"together: [["queue:*", "working:*"]]"#);
}
