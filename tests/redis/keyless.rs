//! A reply without a key is true of the whole pool, and a command goes to one server only if all its data is there.

use super::client::{RedisClient, assert_has};
use super::servers::{PATIENT, RedisProxy, RedisServer, config, three_servers};
use crate::support::eventually;

const LIBRARY: &str = "'#!lua name=shop\nredis.register_function(\"one\", function() return 1 end)'";
const OVER_SEVERAL_KEYS: &str = "MSETNX a 1 b 2; RENAME a c; SADD s 1; SADD t 2; SUNIONSTORE u s t; RPUSH q x; BRPOP p q 1; \
    SORT u BY w*; EVAL 'return #redis.call(\"KEYS\", \"*:*:*\") + redis.call(\"GET\", \"b\")' 0; WATCH b; WATCH c; MULTI; \
    INCR b; INCR c; EXEC; DBSIZE; MODULE LIST";

#[test]
#[ignore = "needs Redis"]
fn pool_of_one_server_and_a_whole_database_answer_as_that_server_does() {
    let (plain, one, three) = (RedisServer::start(), [RedisServer::start()], three_servers());
    let expected = plain.client().call(OVER_SEVERAL_KEYS);
    let (of_one, of_three) = (RedisProxy::in_front_of(&one), RedisProxy::in_front_of(&three));
    assert_eq!(of_one.client().call(OVER_SEVERAL_KEYS), expected);
    assert_eq!(of_three.client().call(&format!("SELECT 1; {OVER_SEVERAL_KEYS}")), format!("OK; {expected}"));
    assert_eq!(of_one.client().call("MOVE b 1; COPY c c DB 1; SELECT 1; MGET b c"), "1; 1; OK; [3 2]");
    assert_has(&of_one.client().call("MODULE LOAD a; SWAPDB 0 1"), "not possible here");
    of_one.reload(&config(one.iter().chain([&plain]), "", PATIENT));
    assert_has(&of_one.wait_for_status("a second server would make commands fail"), "such as `MSETNX`");
}

#[test]
#[ignore = "needs Redis"]
fn preview_of_a_second_server_names_a_script_that_declares_no_key() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    assert_eq!(proxy.client().call("EVAL \"return redis.call('INCR', ARGV[1])\" 0 counter"), "1");
    proxy.reload(&config(&servers, "", PATIENT));
    assert_has(&proxy.wait_for_status("scripts miss their keys"), "such as `EVAL`");
}

#[test]
#[ignore = "needs Redis"]
fn script_without_keys_goes_to_the_group_of_an_argument_or_is_refused() {
    let servers = three_servers();
    let groups = ["a", "b", "c", "d", "e", "f"];
    let proxy = RedisProxy::start(&config(
        &servers,
        &format!("together: {:?}", groups.map(|name| format!("{name}:*"))),
        PATIENT,
    ));
    let mut client = proxy.client();
    let count = "'return #redis.call(\"KEYS\", ARGV[1])'";
    let digest = client.call(&format!("SCRIPT LOAD {count}"));
    for group in groups {
        assert_eq!(
            client.call(&format!("MSET {group}:1 1 {group}:2 1; EVALSHA {digest} 0 {group}:*")),
            "OK; 2"
        );
    }
    for command in [format!("EVAL {count} 0 *"), format!("EVALSHA {digest} 0 *")] {
        assert_has(&client.call(&command), "would see only one server");
        assert_has(
            &client.call(&format!("MULTI; SET x 1; {command}; EXEC; EXISTS x")),
            "previous errors.; 0",
        );
    }
    assert_has(&client.call(&format!("EVAL {count} 0 a:* b:*")), "-CROSSSLOT");
    assert_has(&client.call("EVAL 'return redis.call(\"INCR\", \"counter\")' 0"), "-UNDECLARED");
}

#[test]
#[ignore = "needs Redis"]
fn script_without_keys_keeps_its_server_inside_a_transaction() {
    let servers = three_servers();
    let settings = "transactions: split, trusted_scripts: [ca36bb9246dc20b7ce6f8336f68882dae4253575]";
    let proxy = RedisProxy::start(&config(&servers, settings, PATIENT));
    let transaction = "MULTI; SET k# 1; EVAL 'return redis.call(\"INCR\", \"ids\")' 0; EXEC";
    let mut client = proxy.client();
    for number in 1..=12 {
        let reply = client.call(&transaction.replace('#', &number.to_string()));
        assert_eq!(reply, format!("OK; QUEUED; QUEUED; [OK {number}]"));
    }
}

#[test]
#[ignore = "needs Redis"]
fn settings_and_functions_are_those_of_all_servers_and_status_names_a_difference() {
    let servers = [RedisServer::with("databases 40"), RedisServer::with("databases 32")];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    assert_eq!(client.call("SELECT 31; SET a 1; CONFIG GET databases"), "OK; OK; [databases 32]");
    assert_has(&client.call("SELECT 32"), "out of range");
    servers[0].client().call("CONFIG SET notify-keyspace-events Ex");
    assert_eq!(client.call("CONFIG GET notify-keyspace-events"), "[notify-keyspace-events ]");
    proxy.wait_for_status("r2 lacks `Ex` in `notify-keyspace-events`");
    if servers[0].is_modern() {
        assert_eq!(servers[0].client().call(&format!("FUNCTION LOAD {LIBRARY}")), "shop");
        assert_eq!(client.call("FUNCTION LIST"), "[]");
        proxy.wait_for_status("r2 lacks the function library `shop`");
    }
}

#[test]
#[ignore = "needs Redis"]
fn info_names_no_replica_and_lastsave_is_the_oldest() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let replica = RedisServer::replica_of(&servers[0]);
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    assert!(!client.call("INFO replication").contains(&format!("port={}", replica.address.port())));
    let oldest = servers[1].client().call("LASTSAVE");
    eventually("one server has saved later", || {
        let saved = servers[0].client().call("SAVE; LASTSAVE");
        (saved > format!("OK; {oldest}")).then_some(())
    });
    assert_eq!(client.call("LASTSAVE"), oldest);
    for field in [" idle=", " qbuf=", " omem=", " cmd=", " multi="] {
        assert_has(&client.call("CLIENT LIST"), field);
    }
}

#[test]
#[ignore = "needs Redis"]
fn addresses_for_cluster_clients_add_up_to_the_pool() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(
        &servers,
        "cluster_listen: [\"127.0.0.1:0\", \"127.0.0.1:0\", \"127.0.0.1:0\"], trusted_scripts: [one]",
        PATIENT,
    ));
    let mut subscriber = proxy.client();
    subscriber.call("SUBSCRIBE news; PSUBSCRIBE a*");
    let ask_each = |command: &str| {
        let mut replies: Vec<_> =
            proxy.addresses[1..].iter().map(|at| RedisClient::connect(*at).call(command)).collect();
        replies.sort();
        replies.join(" ")
    };
    assert_eq!(ask_each("PUBSUB NUMSUB news"), "[news 0] [news 0] [news 1]");
    assert_eq!([ask_each("PUBSUB NUMPAT"), ask_each("PUBSUB CHANNELS")], ["0 0 1", "[] [] [news]"]);
    if servers[0].is_modern() {
        assert_eq!(ask_each(&format!("FUNCTION LOAD {LIBRARY}")), "shop shop shop");
        assert_eq!(proxy.client().call_each(0..20, "FCALL one 1 k#"), ["1"; 20]);
    }
}

/// A module with the names and the declared keys of RedisJSON 2.8 and RediSearch 2.10. Each command returns its words.
fn echoing_module(dir: &std::path::Path) -> String {
    let (source, built) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/clients/redis/echo_module.c"),
        dir.join("echo.so"),
    );
    let mut compiler = std::process::Command::new("cc");
    compiler.args(["-Wall", "-Werror", "-shared", "-fPIC", source, "-o"]).arg(&built);
    crate::support::succeed(compiler);
    format!("loadmodule {}", built.display())
}

#[test]
#[ignore = "needs Redis"]
fn commands_of_modules_follow_the_keys_that_they_really_use_or_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let module = echoing_module(dir.path());
    let servers = [(); 3].map(|()| RedisServer::with(&module));
    let proxy = RedisProxy::start(&config(&servers, "together: [[index, \"doc:*\"]]", PATIENT));
    let mut client = proxy.client();
    assert_eq!(client.call("JSON.MGET k1 k2 k3 k4 k5 k6 $"), "[k1 k2 k3 k4 k5 k6]");
    assert!(
        servers.iter().filter(|server| server.client().call("INFO commandstats").contains("MGET")).count()
            > 1
    );
    for allowed in
        ["FT.CREATE index PREFIX 1 doc: SCHEMA", "FT.CREATE {t}i PREFIX 1 {t} SCHEMA", "FT.SEARCH index a"]
    {
        assert!(client.call(allowed).starts_with('['), "{allowed}");
    }
    for (command, refusal) in [
        ("FT.CREATE index SCHEMA", "one group of `redis.together`"),
        ("FT.CREATE index PREFIX 2 doc: user: SCHEMA", "one group of `redis.together`"),
        ("FT.SEARCH other a", "one group of `redis.together`"),
        ("TS.CREATERULE a b", "-CROSSSLOT"),
        ("TS.MRANGE - +", "use a whole database"),
    ] {
        assert_has(&client.call(command), refusal);
        assert!(proxy.client().call(&format!("SELECT 1; {command}")).starts_with("OK; ["), "{command}");
    }
    assert_has(&client.call("HELLO 3"), "[name echo ver 1 ");
    proxy.wait_for_status("the module `echo` is unknown");
}

#[test]
#[ignore = "needs Redis"]
fn scan_misses_no_key_when_a_server_restarts_or_a_commit_comes_in_between() {
    let mut servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..2]);
    let mut client = proxy.client();
    client.fill(2_000);
    let mut scan = |between: &mut dyn FnMut()| {
        let (mut cursor, mut keys) = ("0".to_owned(), std::collections::BTreeSet::new());
        for step in 0.. {
            if step == 12 {
                between();
            }
            let reply = client.call(&format!("SCAN {cursor} COUNT 100")).replace(['[', ']'], "");
            let mut words = reply.split_whitespace().map(str::to_owned);
            cursor = words.next().unwrap();
            keys.extend(words);
            if cursor == "0" {
                break;
            }
        }
        let stored = client.call("KEYS *").replace(['[', ']'], "");
        assert_eq!(
            stored.split(' ').filter(|key| !keys.contains(*key)).count(),
            0,
            "keys that the scan has missed"
        );
    };
    scan(&mut || {
        servers[1].client().call("SHUTDOWN SAVE");
        servers[1].start_again();
    });
    proxy.reload(&config(&servers, "", PATIENT));
    scan(&mut || proxy.commit_offer("r3 is new"));
}
