//! The holds of a move cause no error.

use super::client::RedisClient;
use super::servers::{PATIENT, RedisProxy, RedisServer, config};
use crate::support::eventually;

/// Each kind of command is tried with this many keys. Some move, and some stay.
const KEYS: usize = 12;

fn record_has(server: &RedisServer, part: &str) -> bool {
    server.client().call("GET ringway:record").contains(part)
}

/// Lets a move go on whose source has refused `PTTL`. Returns in its hold, with a connection that prolongs it.
fn await_slow_hold(proxy: &RedisProxy, source: &RedisServer) -> RedisClient {
    proxy.wait_for_status("the last attempt");
    // The name is that of an earlier edition, so the fence waits 1.5 s for this connection.
    let mut straggler = source.client();
    straggler.call("CLIENT SETNAME ringway:0-0; CONFIG RESETSTAT; ACL SETUSER default +pttl");
    let is_fencing = || {
        record_has(source, "held")
            && (!source.is_modern() || source.client().call("INFO commandstats").contains("client|list"))
    };
    eventually("the hold begins", || (is_fencing() || !record_has(source, "\"boundary\":0,")).then_some(()));
    straggler
}

#[test]
#[ignore = "needs Redis"]
fn commands_that_wait_during_a_hold_get_the_replies_of_one_server() {
    for rules in ["", "transactions: strict, together: ['group*']"] {
        let servers = [RedisServer::start(), RedisServer::start()];
        let (proxy, source) = (RedisProxy::in_front_of(&servers[..1]), &servers[0]);
        let start = |commands: &str| -> Vec<RedisClient> {
            let start = |number: usize| {
                let mut client = proxy.client();
                client.send(&commands.replace('#', &number.to_string()));
                client
            };
            (0..KEYS).map(start).collect()
        };
        proxy.client().call_each(0..KEYS, "XADD s# 1-1 f old");
        let readers = start("XREAD BLOCK 0 STREAMS {s#}empty s# $ $");
        eventually("all readers wait", || {
            (source.client().info("blocked_clients") == KEYS.to_string()).then_some(())
        });
        proxy.client().call_each(0..KEYS, "SET b# 0");
        let mut begun = start("WATCH b#; MULTI; INCR b#");
        for client in &mut begun {
            assert_eq!([(); 3].map(|()| client.read()), ["OK", "OK", "QUEUED"]);
        }
        source.client().call("ACL SETUSER default -pttl +pttl|ringway:trial");
        proxy.begin_move(&config(&servers, rules, PATIENT));
        let _straggler = await_slow_hold(&proxy, source);
        source.client().call("CONFIG RESETSTAT");
        let late_readers = start("XREAD BLOCK 0 STREAMS s# $");
        // On a slow machine the hold may be over, and then the readers wait at their servers.
        eventually("the late readers know the ends of their streams", || {
            let blocked: usize =
                servers.iter().map(|it| it.client().info("blocked_clients").parse::<usize>().unwrap()).sum();
            let has_asked =
                source.client().call("INFO commandstats").contains(&format!("xrevrange:calls={KEYS},"));
            (blocked == 2 * KEYS || (has_asked && record_has(source, "held"))).then_some(())
        });
        let expected = [
            ("MSET m# 1 n# 2 o# 3; MGET m# n# o#; DEL m# n# o#", "OK; [1 2 3]; 3"),
            ("MULTI; INCR t#; PUBLISH c# m; INCR t#; EXEC", "OK; QUEUED; QUEUED; QUEUED; [1 0 2]"),
            ("RPUSH l# 2 1; SORT l#", "2; [1 2]"),
            ("SET d# 1; WAIT 0 0", "OK; 0"),
            ("XADD s# 2-1 f new", "2-1"),
        ];
        let waiting = expected.map(|(commands, replies)| (start(commands), replies));
        let watching = start("WATCH w#; MULTI; INCR w#; EXEC; GET w#");
        proxy.finish_move();

        let read = |client: &mut RedisClient, count| {
            (0..count).map(|_| client.read()).collect::<Vec<_>>().join("; ")
        };
        for (clients, replies) in waiting {
            clients
                .into_iter()
                .for_each(|mut it| assert_eq!(read(&mut it, replies.split(';').count()), replies));
        }
        for mut client in watching {
            assert_eq!(read(&mut client, 5), "OK; OK; QUEUED; [1]; 1");
        }
        for (number, mut reader) in
            readers.into_iter().enumerate().chain(late_readers.into_iter().enumerate())
        {
            assert_eq!(reader.read(), format!("[[s{number} [[2-1 [f new]]]]]"));
        }
        for (number, mut client) in begun.into_iter().enumerate() {
            let has_stayed = source.client().call(&format!("EXISTS b{number}")) == "1";
            let expected = if has_stayed { "QUEUED; [1 2]; 2" } else { "QUEUED; nil; 0" };
            assert_eq!(client.call(&format!("INCR b{number}; EXEC; GET b{number}")), expected);
        }
        assert!(servers.iter().all(|server| server.client().call("KEYS s*") != "[]"));
    }
}

#[test]
#[ignore = "needs Redis"]
fn proxy_that_stops_releases_its_move() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let mut proxy = RedisProxy::in_front_of(&servers[..1]);
    proxy.begin_move(&config(&servers, "", PATIENT));
    let is_claimed = || record_has(&servers[0], "mover") && !record_has(&servers[0], "\"mover\":null");
    eventually("a mover", || (is_claimed() || !record_has(&servers[0], "mover")).then_some(()));
    proxy.process.stop();
    assert!(!is_claimed());
}

#[test]
#[ignore = "needs Redis"]
fn hold_of_a_cache_that_is_evicted_and_written_back_ends_its_attempt() {
    const WRITE_BACK: &str = "EVAL \"local text = redis.call('GET', KEYS[1]) redis.call('DEL', KEYS[1]) \
                              redis.call('SET', KEYS[1], text) return text\" 1 ringway:record";
    let servers = [RedisServer::start(), RedisServer::start()];
    let (proxy, source) = (RedisProxy::in_front_of(&servers[..1]), &servers[0]);
    proxy.client().fill(KEYS);
    source.client().call("ACL SETUSER default -pttl +pttl|ringway:trial");
    proxy.reload(&config(&servers, "", PATIENT));
    proxy.operate(&["commit", &proxy.offered_digest("warning: "), "--move", "--allow-eviction"]);
    // The fence kills this connection, so a reply comes from before its end.
    let is_in_time = await_slow_hold(&proxy, source).call(WRITE_BACK).contains("held") && source.is_modern();
    proxy.finish_move();
    assert!(!is_in_time || proxy.process.log().contains("it has not kept the hold"));
    assert_eq!(proxy.client().found(KEYS), KEYS);
}
