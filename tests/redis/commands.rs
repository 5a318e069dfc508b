//! Commands get the replies of a plain server.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

use ringway_resp::action::Action;
use ringway_resp::command::CommandTable;
use ringway_resp::reply::Reply;
use ringway_resp::request::OwnedRequest;
use ringway_resp::write;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::{eventually, wait_for};

/// Commands whose replies do not depend on chance or time. `@` stands for a prefix of keys.
const COMMANDS: &str = "\
    SET @s 10; INCRBY @s 5; INCRBYFLOAT @s 0.5; APPEND @s x; GETRANGE @s 0 1; GETDEL @s; GETEX @s; SETNX @s 1; SET @s 2 GET
    MSETNX @s 1 @t 2; MSET @t abc @u xbc; LCS @t @u; RENAME @u @v; COPY @v @u; TYPE @u; OBJECT ENCODING @s; OBJECT HELP
    SET @e 1 EX 0; EXPIREAT @s 40000000000; EXPIRETIME @s; PERSIST @s; TTL @s; PTTL @none; MEMORY USAGE @none; DUMP @none
    SETBIT @b 9 1; BITOP NOT @c @b; BITCOUNT @c; BITFIELD @b GET u8 8; PFADD @p a b; PFMERGE @q @p; PFCOUNT @p @q
    HSET @h a 1 b 2; HGETALL @h; HMGET @h a x; HINCRBYFLOAT @h a 1.5; HSCAN @h 0; INCR @h; HGET @h
    RPUSH @l 3 1 2; LMOVE @l @m LEFT RIGHT; LMPOP 2 @none @m LEFT; SORT @l DESC STORE @m; SORT @l BY @w* GET # GET @w*
    BLPOP @none @l 1; BRPOP @none 0.01; BLMOVE @m @l LEFT LEFT 1; BLMPOP 0.01 1 @none LEFT; BLPOP @l x
    SADD @a 1 2 3; SADD @d 2; SDIFFSTORE @f @a @d; SINTER @a @d; SINTERCARD 2 @a @d; SMOVE @a @d 1; SMISMEMBER @d 1 9
    ZADD @z 1 a 2.5 b; ZSCORE @z b; ZUNIONSTORE @y 2 @z @none WEIGHTS 2 1; ZRANGE @y 0 -1 WITHSCORES; ZDIFF 2 @z @y
    BZPOPMIN @none @y 1; ZMPOP 1 @y MAX; ZUNION 3 @z; GEOADD @g 8.5 47.4 zurich; GEORADIUS @g 8 47 99 km STORE @y
    XADD @x 1-1 f v; XGROUP CREATE @x g 0; XREADGROUP GROUP g c BLOCK 10 STREAMS @x >; XPENDING @x g; XACK @x g 1-1
    XREAD STREAMS @x @none 0 0; XREAD BLOCK 10 STREAMS @x $; XINFO GROUPS @none; XGROUP NOSUCH @x; XREAD STREAMS @x
    EVAL 'return {KEYS[1], ARGV[1], false, 7}' 1 @s a; EVAL 'return 1' 0; EVAL 'return 1' 2 @s; EVALSHA 00 1 @s
    SCRIPT LOAD 'return 2'; SCRIPT EXISTS 7f923f79fe76194c868d7e1d0820de36700eb649 00; FCALL nosuch 1 @s
    MULTI; INCR @s; LPUSH @s a; PING; MGET @s @none; PUBLISH c m; EXEC; EXEC; DISCARD; MULTI; EXEC
    MULTI; GET; INCR @s; EXEC; MULTI; INCR @s; DISCARD; WATCH @s; MULTI; GET @s; EXEC; WATCH @s; INCR @s; MULTI; EXEC
    PING; PING a; PING a b; ECHO a; SELECT 16; CLIENT GETNAME; CLIENT SETNAME 'a b'; CLIENT SETNAME a; CLIENT GETNAME
    PUBLISH c m; PUBSUB NUMSUB c; UNSUBSCRIBE; PUNSUBSCRIBE a; COMMAND GETKEYS MSET a 1; CONFIG GET databases; ACL WHOAMI
    MSET k1 1 k2 2 k3 3 k4 4 k1 5; MGET k4 none k1 k2 k4 @l k3; EXISTS k1 k2 k1 none; TOUCH k3 k4; DEL k1 k2 k1; MSET k1 1 k2
    MULTI; MSET k5 5 k6 6 k7 7; INCR k8; MGET k8 k7 k6 k5; UNLINK k5 k6; DBSIZE; EXEC; KEYS k3*; SCAN x; WAIT 0 0
    FLUSHDB; DBSIZE; RANDOMKEY; KEYS *; CLUSTER SLOTS; HELLO 4";

/// The start of an error, because the words after it differ between versions.
fn comparable(reply: &[u8]) -> String {
    let text = String::from_utf8_lossy(reply);
    if Reply(reply).is_error() { text.split(' ').take(2).collect() } else { text.into_owned() }
}

#[test]
#[ignore = "needs Redis"]
fn replies_equal_those_of_a_plain_server_in_both_protocols_and_kinds_of_databases() {
    let (servers, plain) = (three_servers(), RedisServer::start());
    let proxy = RedisProxy::start(&config(
        &servers,
        "together: [\"job:*\"], transactions: split, trusted_scripts: [nosuch]",
        PATIENT,
    ));
    for (start, prefix) in [("HELLO 2", "{t}"), ("HELLO 3", "{t}"), ("HELLO 3", "job:"), ("SELECT 1", "")] {
        let commands = COMMANDS.replace('\n', ";").replace('@', prefix).replace('#', "'#'");
        let (mut direct, mut proxied) = (plain.client(), proxy.client());
        for client in [&mut direct, &mut proxied] {
            client.call(start);
            client.send(&commands);
        }
        for command in commands.split(';') {
            let [expected, reply] =
                [&mut direct, &mut proxied].map(|client| comparable(&client.read_bytes().unwrap()));
            assert_eq!(reply, expected, "{command} after {start}");
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn keys_of_each_command_are_those_that_the_server_names() {
    let server = RedisServer::start();
    let mut client = server.client();
    client.send("COMMAND");
    let table = CommandTable::from_reply(Reply(&client.read_bytes().unwrap())).unwrap();
    let mut compared = 0;
    for line in COMMANDS.split([';', '\n']) {
        let request = OwnedRequest::new(shlex::split(line).unwrap());
        let Some(command) = table.find(request.request()).filter(|command| !command.has_hidden_keys) else {
            continue;
        };
        let named = client.call(&format!("COMMAND GETKEYS {line}"));
        if named.starts_with("[@") && !matches!(command.action, Action::Servers(_)) {
            let mut keys = BTreeSet::new();
            command.for_each_key(request.request(), |key| _ = keys.insert(str::from_utf8(key).unwrap()));
            assert_eq!(keys, named.trim_matches(['[', ']']).split(' ').collect(), "{line}");
            compared += 1;
        }
    }
    assert!(compared > 55, "only {compared} commands were compared");
}

#[test]
#[ignore = "needs Redis"]
fn command_line_spreads_keys_over_three_servers() {
    let servers = three_servers();
    let list = servers.each_ref().map(|server| format!("redis://{}", server.address)).join(",");
    let arguments = ["--to", &list, "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
    let mut proxy = RedisProxy::with_arguments(tempfile::tempdir().unwrap(), &arguments);
    proxy.process.wait_for_output(&format!("redis-cli -u redis://{}", proxy.addresses[0]));
    proxy.wait_until_serving();
    proxy.client().fill(3_000);
    assert_eq!((proxy.client().found(3_000), proxy.client().call("DBSIZE")), (3_000, "3000".to_owned()));
    for server in &servers {
        let keys: u32 = server.client().call("DBSIZE").parse().unwrap();
        assert!((800..1_200).contains(&keys), "a server has {keys} of 3000 keys");
        let explained = proxy.operate(&["explain", &key_on(server)]);
        assert_has(&explained, &server.address.to_string());
    }
}

#[test]
#[ignore = "needs Redis"]
fn long_pipeline_over_all_servers_is_answered_in_order() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    client.fill(2_000);
    let commands = (0..30_000).map(|step| match (step % 3, step * 7 % 2_000) {
        (0, number) => (format!("GET k{number}"), number.to_string()),
        (1, number) => (format!("MGET k{number} k0 k1 k2"), format!("[{number} 0 1 2]")),
        _ => (format!("ECHO {step}"), step.to_string()),
    });
    let (commands, expected): (Vec<_>, Vec<_>) = commands.unzip();
    assert!(client.call(&commands.join(";")) == expected.join("; "), "the replies differ");
}

#[test]
#[ignore = "needs Redis"]
fn mixed_pipeline_gets_the_replies_of_a_plain_server_wherever_it_is_cut() {
    const PIPELINE: &str = "SET a 1;SET b x;INCR a;INCR b;incr a;GET a;GET;GET a b;GETDEL b;GET b;RPUSH l 1 2;\
        LRANGE l 0 -1;BLPOP l 1;LPOP l;LPOP l;MULTI;INCR a;INCR a;EXEC;GET a;SET a 7 XX EX 900;MGET a b;\
        SELECT 1;GET a;SELECT 0;GET a;DEL b;DEL c;INCR a;INCR b;INCR c;INCR c;INCR a;INCR b;INCR c;INCR c;\
        INCR a;INCR b;INCR c;INCR c;INCR a;INCR b;INCR c;INCR c;INCR a;GETDEL c";
    let (servers, plain) = (three_servers(), RedisServer::start());
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut client, expected) = (proxy.client(), plain.client().call(PIPELINE));
    let commands = PIPELINE.split(';').map(|line| write::command(line.split(' ').collect::<Vec<_>>()));
    let bytes = commands.collect::<Vec<_>>().concat();
    for cut in 0..bytes.len() {
        // The reply to `PING` shows that the proxy has read the first piece.
        client.socket.write_all(&[b"PING\r\n", &bytes[..cut]].concat()).unwrap();
        assert_eq!(client.read(), "PONG");
        client.socket.write_all(&bytes[cut..]).unwrap();
        let replies: Vec<_> = PIPELINE.split(';').map(|_| client.read()).collect();
        assert_eq!(replies.join("; "), expected, "cut after {cut} bytes");
    }
}

#[test]
#[ignore = "needs Redis"]
fn first_replies_of_a_pipeline_arrive_while_the_server_of_its_last_command_hangs() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    client.fill(50);
    let (quick, slow) = (key_on(&servers[0]), key_on(&servers[1]));
    for _ in 0..2 {
        servers[1].client().call("CLIENT PAUSE 600000 WRITE");
        client.send(&format!("SET {quick} 1; INCR {quick}; SET {slow} 1"));
        assert_eq!([client.read(), client.read()], ["OK", "2"]);
        servers[1].client().call("CLIENT UNPAUSE");
        assert_eq!(client.read(), "OK");
    }
}

#[test]
#[ignore = "needs Redis"]
fn late_reply_for_a_client_that_has_left_counts_as_abandoned() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().fill(50);
    let key = key_on(&servers[0]);
    servers[0].client().call("CLIENT PAUSE 600000 WRITE");
    proxy.client().send(&format!("SET {key} 1"));
    eventually("the server has the command", || {
        servers[0].client().call("INFO clients").contains("blocked_clients:1").then_some(())
    });
    wait_for(Duration::from_millis(1_100));
    servers[0].client().call("CLIENT UNPAUSE");
    let abandoned = "ringway_requests_abandoned_total{route=\"none\",pool=\"main\"}";
    eventually("it is counted", || (proxy.metric(abandoned) == 1.0).then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn large_value_with_any_bytes_keeps_its_place_among_small_commands() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let value: Vec<u8> = (0..30 << 20).map(|position: u32| position as u8).collect();
    let (mut client, key) = (proxy.client(), &value[..256]);
    let commands: [&[&[u8]]; 4] =
        [&[b"SET", key, b""], &[b"APPEND", key, &value], &[b"GET", key], &[b"DEL", key]];
    client.socket.write_all(&commands.map(write::command).concat()).unwrap();
    assert_eq!([client.read(), client.read()], ["OK".to_owned(), value.len().to_string()]);
    assert!(client.read_bytes() == Some(write::string(&value)), "the value has changed");
    assert_eq!(client.read(), "1");
}

#[test]
#[ignore = "needs Redis"]
fn scan_and_keys_find_every_key_once_and_none_that_is_misplaced() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    client.fill(1_000);
    servers.iter().for_each(|server| _ = server.client().call("SET k0 0"));
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    while keys.is_empty() || cursor != "0" {
        let reply = client.call(&format!("SCAN {cursor} COUNT 70")).replace(['[', ']'], "");
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().unwrap();
        keys.extend(words);
    }
    assert_eq!((keys.len(), keys.iter().collect::<BTreeSet<_>>().len()), (1_000, 1_000));
    assert_eq!(client.call("KEYS *").split(' ').count(), 1_000);
    assert!(keys.contains(&client.call("RANDOMKEY")));
}

#[test]
#[ignore = "needs Redis"]
fn databases_live_whole_on_one_server_unless_they_are_spread() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "databases: { 2: spread }", PATIENT));
    let (mut client, mut other) = (proxy.client(), proxy.client());
    for (database, expected) in [(1, 1), (2, 3)] {
        client.call(&format!("SELECT {database}"));
        client.fill(100);
        let sizes = servers.iter().map(|server| server.client().call(&format!("SELECT {database}; DBSIZE")));
        assert_eq!(
            sizes.filter(|size| size != "OK; 0").count(),
            expected,
            "servers with database {database}"
        );
        assert_eq!((client.found(100), other.found(100)), (100, 0));
    }
    assert_has(&client.call("INFO keyspace"), "db2:keys=100,");
}

#[test]
#[ignore = "needs Redis"]
fn commands_that_would_give_wrong_results_are_refused_and_the_connection_stays() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    for (command, refusal) in [
        ("SUNION a b", "-CROSSSLOT"),
        ("BLPOP a b 1", "-CROSSSLOT"),
        ("XREAD STREAMS a b 0 0", "-CROSSSLOT"),
        ("EVAL 'return 1' 2 a b", "-CROSSSLOT"),
        ("SORT {t}a BY weight_*", "-CROSSSLOT"),
        ("SORT a STORE b", "-CROSSSLOT"),
        ("COPY a a DB 1", "is not possible here"),
        ("SET a 2 IFDEQ 0 GET", "-ERR must be exactly 16"),
        ("set a 2 get ex 9 ifdne 00000000000000000", "-ERR must be exactly 16"),
        ("SET a 2 EX IFEQ GET EX 100 IFDEQ a", "-ERR must be exactly 16"),
        ("SET a 2 GET\0x IFDEQ\0 a", "-ERR must be exactly 16"),
        ("SWAPDB 0 1", "-ERR 'swapdb' is not possible here"),
        ("MOVE a 1", "is not possible here"),
        ("MONITOR", "is not possible here"),
        ("SHUTDOWN", "is not possible here"),
        ("CONFIG SET maxmemory 1", "is not possible here"),
        ("CLIENT TRACKING ON", "-ERR not possible here: invalidations need RESP3"),
        ("NOSUCH a", "-ERR unknown command 'NOSUCH', with args beginning with: 'a' "),
    ] {
        let reply = client.call(command);
        assert!(reply.contains(refusal), "{command}: {reply}");
    }
    assert_eq!(client.call("PING"), "PONG");
    assert_eq!(proxy.metric("ringway_errors_total{reason=\"crossslot\",pool=\"main\"}"), 6.0);
}

#[test]
#[ignore = "needs Redis"]
fn script_that_was_sent_once_runs_by_its_digest_on_every_server() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut client, by_digest) = (proxy.client(), "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 k#");
    assert_eq!(client.call("EVAL 'return 1' 1 k0"), "1");
    assert_eq!(client.call_each(0..30, by_digest), ["1"; 30]);
    assert_eq!(client.call("SCRIPT FLUSH"), "OK");
    assert!(client.call_each(0..30, by_digest).iter().all(|reply| reply.starts_with("-NOSCRIPT")));
}

#[test]
#[ignore = "needs Redis"]
fn script_that_never_ends_can_be_killed() {
    let servers = [RedisServer::with("lua-time-limit 50"), RedisServer::with("lua-time-limit 50")];
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut client, mut operator) = (proxy.client(), proxy.client());
    client.send("EVAL 'while true do end' 1 a");
    crate::support::eventually("the script is killed", || {
        (operator.call("SCRIPT KILL") == "OK").then_some(())
    });
    assert_has(&client.read(), "killed");
}
