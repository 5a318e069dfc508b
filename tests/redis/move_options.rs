//! Large keys and caches move, by `--hold-max` and `--allow-eviction`.

use std::io::Write as _;

use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config};
use crate::support::{eventually, refused};

/// Loads a file in which `new` replaces the only server, and returns the digest.
fn offer_replacement(proxy: &RedisProxy, new: &RedisServer) -> String {
    proxy.reload(&config([new], "", PATIENT).replace("r1:", "r2:"));
    proxy.wait_for_status("` to move about");
    proxy.offered_digest("update its file and reload; otherwise")
}

#[test]
#[ignore = "needs Redis"]
fn key_beyond_the_limit_refuses_or_pauses_the_move_and_is_copied_once_with_a_higher_limit() {
    const FILL: &str =
        "EVAL \"for i = 1, 2000 do redis.call('XADD', KEYS[1], '*', 'f', string.rep('x', 5000)) end\" 1 log";
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let proxy = RedisProxy::start(&config([&old], "", PATIENT));
    proxy.client().call(FILL);
    let digest = offer_replacement(&proxy, &new);
    proxy.wait_for_status("ms, for `log`; `--hold-max` limits it");
    for (limit, cause) in
        [("100ms", "`log` would make commands wait for about"), ("2m", "takes 100ms to 60s")]
    {
        assert_has(
            &refused(&["commit", &digest, "--move", "--hold-max", limit, "--admin", &proxy.admin]),
            cause,
        );
    }
    // The preview misses the key.
    old.client().call("ACL SETUSER default -memory -pttl +pttl|ringway:trial");
    proxy.operate(&["commit", &digest, "--move", "--hold-max", "100ms"]);
    old.client().call("ACL SETUSER default +memory +pttl");
    let digest = proxy.offered_digest("the move has paused itself: the key `log` of database 0 would make");
    assert_eq!(
        [proxy.client().call("XLEN log"), new.client().call("XLEN log; CONFIG RESETSTAT")],
        ["2000", "0; OK"]
    );
    proxy.operate(&["commit", &digest, "--move", "--hold-max", "60s", "--wait"]);
    assert_eq!([&old, &new].map(|server| server.client().call("XLEN log")), ["0", "2000"]);
    assert_has(&new.client().call("INFO commandstats"), "cmdstat_restore:calls=1,");
}

#[test]
#[ignore = "needs Redis"]
fn cache_moves_with_the_usage_of_its_keys_although_its_records_are_evicted() {
    for (policy, usage, kept) in [("lru", "IDLETIME", 200..400), ("lfu", "FREQ", 190..210)] {
        let [old, new] =
            [(); 2].map(|()| RedisServer::with(&format!("maxmemory 1gb\nmaxmemory-policy allkeys-{policy}")));
        let (proxy, mut client) = (RedisProxy::start(&config([&old], "", PATIENT)), old.client());
        client.call("SET key 1; ACL SETUSER default -pttl +pttl|ringway:trial");
        client.send("DUMP key");
        let dump = client.read_bytes().unwrap();
        let restore = [
            b"RESTORE",
            b"key".as_slice(),
            b"0",
            Reply(&dump).text().unwrap(),
            b"REPLACE",
            usage.as_bytes(),
            b"200",
        ];
        client.socket.write_all(&write::command(restore)).unwrap();
        assert_eq!(client.read(), "OK");
        let digest = offer_replacement(&proxy, &new);
        proxy.wait_for_status("--move --allow-eviction` to move");
        proxy.operate(&["commit", &digest, "--move", "--allow-eviction"]);
        for server in [&old, &new] {
            server.client().call("DEL ringway:record");
            eventually("the record is back", || {
                (server.client().call("EXISTS ringway:record") == "1").then_some(())
            });
            assert_eq!(proxy.client().call("SET other 1"), "OK");
        }
        client.call("ACL SETUSER default +pttl");
        proxy.finish_move();
        let found = new.client().call(&format!("OBJECT {usage} key"));
        assert!(kept.contains(&found.parse().unwrap()), "{usage} is {found}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn many_streams_of_one_partition_are_copied_only_a_few_times() {
    const STREAMS: usize = 1_500;
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().call_each(0..STREAMS, "XADD {one}# * f 1");
    let target = usize::from(servers[0].client().call("EXISTS {one}0") == "1");
    proxy.begin_move(&config([&servers[target]], "", PATIENT).replace("r1:", ["r1:", "r2:"][target]));
    proxy.finish_move();
    let calls = servers[target].client().call("INFO commandstats");
    let copies: usize =
        calls.split_once("restore:calls=").unwrap().1.split(',').next().unwrap().parse().unwrap();
    // Five are usual. To find the partition by halving takes over 30.
    assert!((STREAMS..12 * STREAMS).contains(&copies), "{copies}");
}
