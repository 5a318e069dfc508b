//! Keys that are on another server than their place are found, brought there, and never deleted unnoticed.

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::refused;

/// Many more keys than a sample has.
const KEYS: usize = 30_000;

/// Moves a key past the proxy.
fn displace(key: &str, from: &RedisServer, to: &RedisServer) {
    let command = format!("MIGRATE 127.0.0.1 {} {key} 0 60000", to.address.port());
    assert_eq!(from.client().call(&command), "OK");
}

/// Some keys of a server.
fn keys_of(server: &RedisServer, count: usize) -> Vec<String> {
    let mut client = server.client();
    let names = (0..KEYS).map(|number| format!("k{number}"));
    names.filter(|key| client.call(&format!("EXISTS {key}")) == "1").take(count).collect()
}

#[test]
#[ignore = "needs Redis"]
fn check_finds_every_stray_and_its_command_brings_them_home_without_replacing_a_value() {
    let servers = three_servers();
    let mut proxy = RedisProxy::in_front_of(&servers);
    proxy.client().fill(KEYS);
    let strays = keys_of(&servers[0], 3);
    servers[0].client().call(&format!("EXPIRE {} 5000", strays[0]));
    strays.iter().for_each(|key| displace(key, &servers[0], &servers[1]));
    proxy.client().call(&format!("SET {} newer", strays[2]));
    assert_has(&proxy.check_servers(&[]).1, &format!("3 of {} examined keys", KEYS + 1));

    assert_has(&proxy.check_servers(&["--move"]).1, "nothing has moved, because a script may have built");
    let (code, text) = proxy.check_servers(&["--move", "--allow-scripts"]);
    assert_has(&text, "2 keys have moved to their places, and the places of 1 have another value");
    assert_eq!((code, proxy.client().found(KEYS)), (3, KEYS - 1));
    assert!(proxy.client().call(&format!("TTL {}", strays[0])).parse::<u32>().unwrap() > 4_000);
    let values = [&servers[0], &servers[1]].map(|server| server.client().call(&format!("GET {}", strays[2])));
    assert_eq!(values, ["newer", &strays[2][1..]]);

    // As before the first start of a proxy.
    proxy.process.stop();
    servers[0].client().call(&format!("DEL {}", strays[2]));
    servers.iter().for_each(|server| _ = server.client().call("DEL ringway:record"));
    let (code, text) = proxy.check_servers(&[]);
    assert_eq!(code, 3, "{text}");
    assert_has(&text, "by `ringway check --servers --move ");
    let next = RedisProxy::start_unready(&config(&servers, "", PATIENT));
    next.wait_for_status(&format!("1 of {KEYS} examined keys are on another server"));
    assert_eq!(next.check_servers(&["--move", "--allow-scripts"]).0, 0);
    next.wait_until_serving();
    assert_eq!(next.client().found(KEYS), KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn move_deletes_a_hidden_key_only_with_its_flag() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().fill(100);
    let key = keys_of(&servers[1], 1).remove(0);
    let (both, first) = (config(&servers, "", PATIENT), config(&servers[..1], "", PATIENT));

    displace(&key, &servers[1], &servers[0]);
    proxy.reload(&first);
    let digest = proxy.offered_digest("r2 is taken out");
    assert_has(&refused(&["commit", &digest, "--move", "--admin", &proxy.admin]), "`--delete-hidden`");

    // Among many keys, the preview's sample lacks the last ones of a scan.
    displace(&key, &servers[0], &servers[1]);
    proxy.client().call_each(0..KEYS, &format!("SET {{{}}}# 1", key_on(&servers[0])));
    let stays_unseen = |key: &String| {
        displace(key, &servers[1], &servers[0]);
        let is_seen =
            servers[0].client().call(&format!("SCAN 0 COUNT {} MATCH {key}", KEYS / 2)).contains(key);
        if is_seen {
            displace(key, &servers[0], &servers[1]);
        }
        !is_seen
    };
    let key = keys_of(&servers[1], 30).into_iter().find(stays_unseen).unwrap();
    let has_key = || servers[0].client().call(&format!("EXISTS {key}")) == "1";
    proxy.operate(&["commit", &digest, "--move"]);
    let status =
        proxy.wait_for_status(&format!("r1 has hidden keys that the move would delete, such as `{key}`"));
    assert_has(&status, "--move --delete-hidden`");

    proxy.reload(&both);
    proxy.operate(&["commit", &proxy.offered_digest("update the file; or run"), "--move"]);
    proxy.finish_move();
    assert!(has_key(), "the move was taken back");
    proxy.begin_move_with(&first, &["--delete-hidden"]);
    proxy.finish_move();
    assert_eq!((has_key(), proxy.client().found(100)), (false, 99));
}

#[test]
#[ignore = "needs Redis"]
fn commit_without_a_flag_hides_no_key() {
    let mut servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.reload(&config(&servers[..2], "", PATIENT));
    proxy.operate(&["commit", &proxy.offered_digest("r2 is new")]);
    proxy.finish_move();
    proxy.client().fill(100);

    let refusal = |part| refused(&["commit", &proxy.offered_digest(part), "--admin", &proxy.admin]);
    proxy.reload(&config(&servers, "", PATIENT));
    assert_has(&refusal("r3 is new"), "`--abandon-keys`");
    proxy.reload(&config(&servers[..2], "together: ['k*']", PATIENT));
    assert_has(&refusal("`redis.together`"), "has keys");
    assert_eq!(proxy.client().found(100), 100);

    proxy.reload(&config([&servers[0], &servers[2]], "", PATIENT));
    assert_has(&refusal("has lost its data or is another server"), "its keys may be at the former one");

    servers[1].process.kill();
    proxy.reload(&config(&servers[..2], "", PATIENT));
    proxy.wait_for_status("r2 cannot be used");
    proxy.reload(&config(&servers[..1], "", PATIENT));
    assert_has(&refusal("r2 is taken out"), "r2 cannot be asked for its keys");
}

#[test]
#[ignore = "needs Redis"]
fn move_is_refused_at_once_if_a_server_forbids_one_of_its_commands() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.client().fill(100);
    proxy.reload(&config(&servers, "", PATIENT));
    let commit = ["commit", &proxy.offered_digest("r2 is new"), "--move", "--admin", &proxy.admin];
    for (server, command) in [(0, "CLIENT"), (1, "CLIENT"), (0, "UNLINK")] {
        servers[server].client().call(&format!("ACL SETUSER default -{command}"));
        assert_has(&refused(&commit), &format!("r{} refuses `{command}", server + 1));
        servers[server].client().call(&format!("ACL SETUSER default +{command}"));
    }
}

#[test]
#[ignore = "needs Redis"]
fn only_a_key_at_the_edge_of_a_partition_of_a_ring_moves_without_a_flag() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let ring = |partitions| {
        config(
            &servers,
            "",
            &format!("    placement: ketama\n    ring_name: '{{id}}'\n    partitions: {partitions}"),
        )
    };
    // The finer ring stands for twemproxy's exact one.
    let mut former = RedisProxy::start(&ring(65_536));
    former.client().fill(KEYS);
    former.process.stop();
    servers.iter().for_each(|server| _ = server.client().call("DEL ringway:record"));
    let proxy = RedisProxy::start_unready(&ring(16_384));
    proxy.wait_for_status("examined keys are on another server");

    let built: Vec<String> = (0..20).map(|number| format!("built{number}")).collect();
    servers[0].client().call(&format!("MSET {} 1", built.join(" 1 ")));
    assert_has(&proxy.check_servers(&["--move"]).1, "a script may have built `built");
    servers[0].client().call(&format!("DEL {}", built.join(" ")));
    let (code, text) = proxy.check_servers(&["--move"]);
    assert_eq!(code, 0, "{text}");
    proxy.wait_until_serving();
    assert_eq!(proxy.client().found(KEYS), KEYS);
}
