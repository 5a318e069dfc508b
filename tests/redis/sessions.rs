//! Commands that give a connection state: transactions, blocking commands and subscriptions.

use super::client::assert_has;
use super::servers::{IMPATIENT, PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::eventually;

fn wait_for_blocked_clients(proxy: &RedisProxy, count: usize) {
    let mut client = proxy.client();
    eventually("clients are blocked", || (client.info("blocked_clients") == count.to_string()).then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn transaction_over_partitions_is_refused_unless_it_may_be_split_and_is_not_watched() {
    let servers = three_servers();
    let mut splitting = RedisProxy::start(&config(&servers, "transactions: split", PATIENT));
    let commands = "MULTI; INCR a; INCR b; INCR c; EXEC; MGET a b c";
    assert_eq!(splitting.client().call(commands), "OK; QUEUED; QUEUED; QUEUED; [1 1 1]; [1 1 1]");
    let watched = splitting.client().call(&format!("WATCH a; {commands}"));
    splitting.process.stop();
    let proxy = RedisProxy::in_front_of(&servers);
    let strict = proxy.client().call(commands);
    for remedy in [r#"`together: [["a*", "b*"]]`"#, "a database of its own", "`transactions: split`"] {
        assert_has(&strict, remedy);
    }
    assert!(!watched.contains("split"), "{watched}");
    let flush = proxy.client().call("MULTI; INCR a; FLUSHDB; EXEC; MGET a b c");
    for replies in [watched, strict, flush] {
        assert!(replies.contains("-EXECABORT") && replies.ends_with("[1 1 1]"), "{replies}");
    }
    assert_has(&proxy.client().call("MULTI; INCR a; DBSIZE; EXEC"), "[2 3]");
}

#[test]
#[ignore = "needs Redis"]
fn exec_with_an_argument_ends_its_transaction() {
    let servers = [RedisServer::start()];
    let (proxy, commands) = (RedisProxy::in_front_of(&servers), "MULTI; SET k v; EXEC now; EXISTS k");
    assert_eq!(proxy.client().call(commands), servers[0].client().call(commands));
}

#[test]
#[ignore = "needs Redis"]
fn clients_that_add_by_watch_lose_no_update() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().call("SET sum 0");
    std::thread::scope(|scope| {
        for mut client in (0..5).map(|_| proxy.client()) {
            scope.spawn(move || {
                for _ in 0..20 {
                    eventually("a transaction counts", || {
                        let sum: u32 =
                            client.call("WATCH sum; GET sum").strip_prefix("OK; ").unwrap().parse().unwrap();
                        client
                            .call(&format!("MULTI; SET sum {}; EXEC", sum + 1))
                            .ends_with("[OK]")
                            .then_some(())
                    });
                }
            });
        }
    });
    assert_eq!(proxy.client().call("GET sum"), "100");
}

#[test]
#[ignore = "needs Redis"]
fn transaction_gets_an_error_if_its_keys_were_not_watched_all_the_time() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    client.call("WATCH a");
    servers.iter().for_each(|server| _ = server.client().call("CLIENT KILL TYPE normal"));
    assert_has(&client.call("MULTI; SET a 1; EXEC"), "QUEUED; -ERR ringway: ");
    assert_has(&client.call("WATCH a b; MULTI; SET a 1; EXEC"), "QUEUED; -EXECABORT");
    assert_has(&client.call("WATCH a; SELECT 1; SELECT 0; MULTI; SET a 1; EXEC"), "QUEUED; -EXECABORT");
    assert_eq!(client.call("GET a"), "nil");
}

#[test]
#[ignore = "needs Redis"]
fn watch_of_one_client_does_not_fail_the_transaction_of_the_next() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    for end in ["UNWATCH", "MULTI; DISCARD", "MULTI; GET; EXEC", "RESET"] {
        client.call(&format!("WATCH a; {end}; INCR a"));
        assert_eq!(client.call("WATCH b; MULTI; SET b 1; EXEC"), "OK; OK; QUEUED; [OK]", "after {end}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn blocked_clients_hold_up_nobody_and_each_gets_its_element() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut workers: Vec<_> = (0..100).map(|_| proxy.client()).collect();
    (0..).zip(&mut workers).for_each(|(number, worker)| worker.send(&format!("BLPOP q{number} 0; PING")));
    wait_for_blocked_clients(&proxy, 100);
    proxy.client().fill(500);
    proxy.client().call_each(0..100, "RPUSH q# job#");
    for (number, worker) in workers.iter_mut().enumerate() {
        assert_eq!([worker.read(), worker.read()], [format!("[q{number} job{number}]"), "PONG".to_owned()]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn client_that_leaves_while_it_is_blocked_takes_no_element() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut worker = proxy.client();
    worker.send("BLPOP jobs 0");
    wait_for_blocked_clients(&proxy, 1);
    drop(worker);
    wait_for_blocked_clients(&proxy, 0);
    assert_eq!(proxy.client().call("RPUSH jobs a; LLEN jobs"), "1; 1");
}

#[test]
#[ignore = "needs Redis"]
fn subscribers_get_each_message_once_and_in_order_in_both_protocols() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    for (version, push, pong) in [(2, "", "[pong ]"), (3, "push", "PONG")] {
        let (mut subscriber, mut publisher) = (proxy.client(), proxy.client());
        subscriber.call(&format!("HELLO {version}"));
        let confirmed = subscriber.call("SUBSCRIBE news; PSUBSCRIBE c*; PING");
        assert_eq!(confirmed, format!("{push}[subscribe news 1]; {push}[psubscribe c* 2]; {pong}"));
        assert_eq!(subscriber.call("GET a").starts_with("-ERR Can't execute 'get'"), version == 2);
        assert_eq!(publisher.call_each(0..300, "PUBLISH news #"), ["1"; 300]);
        (0..300).for_each(|number| assert_eq!(subscriber.read(), format!("{push}[message news {number}]")));
        for number in 0..20 {
            assert_eq!(
                publisher.call(&format!("EVAL 'return redis.call(\"PUBLISH\", \"c\", 1)' 1 k{number}")),
                "1"
            );
            assert_eq!(subscriber.read(), format!("{push}[pmessage c* c 1]"));
        }
        let ended = subscriber.call("UNSUBSCRIBE; PUNSUBSCRIBE; GET a");
        assert_eq!(ended, format!("{push}[unsubscribe news 1]; {push}[punsubscribe c* 0]; nil"));
        assert_eq!(publisher.call("PUBLISH news late"), "0");
    }
}

#[test]
#[ignore = "needs Redis"]
fn subscription_reaches_the_servers_while_earlier_changes_are_not_confirmed() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut subscriber, mut publisher) = (proxy.client(), servers[0].client());
    subscriber.call("SUBSCRIBE old");
    servers[1].process.signal("STOP");
    assert_eq!(publisher.call("PUBLISH old last"), "1");
    subscriber.send("UNSUBSCRIBE old; SUBSCRIBE new; PING");
    eventually("the server has the subscription", || {
        (publisher.call("PUBLISH new first") == "1").then_some(())
    });
    servers[1].process.signal("CONT");
    let mut heard = [(); 5].map(|()| subscriber.read());
    heard[3..].sort();
    let expected =
        ["[message old last]", "[unsubscribe old 0]", "[subscribe new 1]", "[message new first]", "[pong ]"];
    assert_eq!(heard, expected);
}

#[test]
#[ignore = "needs Redis"]
fn messages_arrive_only_between_the_confirmations_of_their_subscription() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut subscriber = proxy.client();
    let mut publishers = servers.each_ref().map(RedisServer::client);
    let (mut published, mut heard) = (0, 0);
    for (old, new) in [("a", "b"), ("b", "a")].repeat(200) {
        // The messages race with the changes.
        let publish = format!("PUBLISH {old} m; PUBLISH {new} m");
        subscriber.call(&format!("SUBSCRIBE {old}"));
        publishers.iter_mut().for_each(|publisher| publisher.send(&publish));
        subscriber.send(&format!("UNSUBSCRIBE {old}; SUBSCRIBE {new}; UNSUBSCRIBE {new}"));
        publishers.iter_mut().for_each(|publisher| publisher.send(&publish));
        let mut skip_messages = |channel: &str| loop {
            match subscriber.read() {
                message if message == format!("[message {channel} m]") => heard += 1,
                other => break other,
            }
        };
        assert_eq!(skip_messages(old), format!("[unsubscribe {old} 0]"));
        assert_eq!(skip_messages("none"), format!("[subscribe {new} 1]"));
        assert_eq!(skip_messages(new), format!("[unsubscribe {new} 0]"));
        for publisher in &mut publishers {
            published += (0..4).filter(|_| publisher.read() == "1").count();
        }
    }
    assert!(heard == published && heard > 0, "{heard} of {published} messages have arrived");
}

#[test]
#[ignore = "needs Redis"]
fn subscribers_take_connections_that_are_open_already() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::start(&config(&servers, "", &format!("{PATIENT}\nedge: {{ workers: 1 }}")));
    let (mut first, mut second, mut server) = (proxy.client(), proxy.client(), servers[0].client());
    first.call("SUBSCRIBE a");
    let (spare, _) = eventually("a connection is ready", || {
        let list = server.call("CLIENT LIST");
        let line = list.lines().find(|line| {
            line.contains(" name=ringway:any ") && line.contains(" sub=0 ") && line.contains(" cmd=hello ")
        })?;
        line.split(' ').next().map(str::to_owned)
    });
    for _ in 0..3 {
        second.call("SUBSCRIBE b; SUBSCRIBE c");
        let list = server.call("CLIENT LIST TYPE pubsub");
        assert_has(list.lines().find(|line| line.contains(" sub=2 ")).unwrap(), &format!("{spare} "));
        second.call("UNSUBSCRIBE b; UNSUBSCRIBE c; PING");
    }
    second.call(&["SUBSCRIBE b; UNSUBSCRIBE b"; 200].join(";"));
    assert!(server.info("total_connections_received").parse::<u32>().unwrap() < 50);
}

#[test]
#[ignore = "needs Redis"]
fn messages_reach_a_client_that_is_blocked_and_wants_no_replies() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut subscriber = proxy.client();
    subscriber.call("HELLO 3");
    subscriber.send("CLIENT REPLY OFF; SUBSCRIBE news; BLPOP empty 0");
    assert_eq!(subscriber.read(), "push[subscribe news 1]");
    wait_for_blocked_clients(&proxy, 1);
    assert_eq!(proxy.client().call("PUBLISH news now"), "1");
    assert_eq!(subscriber.read(), "push[message news now]");
}

#[test]
#[ignore = "needs Redis"]
fn message_is_published_after_earlier_writes_to_other_servers() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut subscriber, mut publisher) = (proxy.client(), proxy.client());
    publisher.fill(50);
    let (key, channel) = (key_on(&servers[0]), key_on(&servers[1]));
    subscriber.call(&format!("SUBSCRIBE {channel}"));
    servers[0].client().call("CLIENT PAUSE 500 WRITE");
    publisher.send(&format!("SET {key} new; PUBLISH {channel} written"));
    assert_has(&subscriber.read(), "written");
    assert_eq!(servers[0].client().call(&format!("GET {key}")), "new");
}

#[test]
#[ignore = "needs Redis"]
fn keyspace_notifications_come_from_all_servers() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut subscriber, mut client) = (proxy.client(), proxy.client());
    assert_eq!(client.call("CONFIG SET notify-keyspace-events Ex"), "OK");
    subscriber.call("SUBSCRIBE __keyevent@0__:expired");
    client.call_each(0..30, "SET k# 1 PX 20");
    let keys: std::collections::BTreeSet<String> = (0..30).map(|_| subscriber.read()).collect();
    assert_eq!(keys.len(), 30, "{keys:?}");
}

#[test]
#[ignore = "needs Redis"]
fn subscriber_is_closed_when_a_server_ends_and_hears_it_again_after_its_return() {
    let mut servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut subscriber = proxy.client();
    subscriber.call("SUBSCRIBE news");
    assert_eq!(servers[1].client().call("SHUTDOWN SAVE"), "closed");
    assert_eq!(subscriber.read(), "closed");
    let mut subscriber = proxy.client();
    assert_eq!(subscriber.call("SUBSCRIBE news"), "[subscribe news 1]");
    servers[1].start_again();
    eventually("the subscription is renewed", || {
        (servers[1].client().call("PUBLISH news back") == "1").then_some(())
    });
    assert_eq!(subscriber.read(), "[message news back]");
}

#[test]
#[ignore = "needs Redis"]
fn server_that_refuses_every_connection_of_the_proxy_is_told_to_raise_maxclients() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "", IMPATIENT));
    let mut server = servers[1].client();
    server.call("CONFIG SET maxclients 1; CLIENT KILL TYPE normal");
    proxy.wait_for_status("raise its `maxclients`, or find what holds its connections");
}

#[test]
#[ignore = "needs Redis"]
fn subscription_fails_if_a_server_that_is_up_does_not_take_it() {
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "", IMPATIENT));
    eventually("the proxy keeps its connection for inspections", || {
        let list = servers[1].client().call("CLIENT LIST");
        list.lines().any(|line| !line.contains(" age=0 ") && !line.contains(" age=1 ")).then_some(())
    });
    let mut server = servers[1].client();
    server.call("CONFIG SET maxclients 1");
    proxy.wait_for_status("r2 takes no further connection");
    let mut subscriber = proxy.client();
    assert_has(&subscriber.call("SUBSCRIBE news"), "-ERR ringway: r2 cannot be used: ");
    assert_eq!(subscriber.read(), "closed");

    server.call("CONFIG SET maxclients 1000; ACL SETUSER default resetchannels");
    let mut subscriber = proxy.client();
    assert_has(&subscriber.call("SUBSCRIBE news"), "-NOPERM");
    assert_eq!(subscriber.read(), "closed");
}

#[test]
#[ignore = "needs Redis"]
fn client_reply_drops_replies_and_client_kill_closes_another_client() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut client, mut other) = (proxy.client(), proxy.client());
    client.send("CLIENT REPLY OFF; INCR a; CLIENT REPLY ON; CLIENT REPLY SKIP; INCR a; INCR a");
    assert_eq!([client.read(), client.read()], ["OK", "3"]);
    let id = other.call("CLIENT SETNAME worker; CLIENT ID").replace("OK; ", "");
    assert_has(&client.call(&format!("CLIENT LIST ID {id}")), " name=worker ");
    assert_eq!(
        (client.call(&format!("CLIENT KILL ID {id}")), other.read()),
        ("1".to_owned(), "closed".to_owned())
    );
}

#[test]
#[ignore = "needs Redis"]
fn client_that_kills_itself_gets_its_replies_and_runs_no_later_command() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    for (kill, replies) in [
        ("CLIENT KILL #", "OK"),
        ("CLIENT KILL ADDR # SKIPME no", "1"),
        ("MULTI; CLIENT KILL #; GET n; EXEC", "OK; QUEUED; QUEUED; [OK 1]"),
    ] {
        let mut client = proxy.client();
        let kill = kill.replace('#', &client.socket.local_addr().unwrap().to_string());
        assert_eq!(client.call(&format!("INCR n; {kill}; INCR n")), format!("1; {replies}; closed"));
        assert_eq!(proxy.client().call("GETDEL n"), "1", "{kill}");
    }
    assert_eq!(proxy.client().call("CLIENT KILL TYPE normal SKIPME true; PING"), "-ERR syntax error; PONG");
}

#[test]
#[ignore = "needs Redis"]
fn client_pause_holds_writes_of_all_clients_until_its_end_or_unpause() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut operator, mut writer) = (proxy.client(), proxy.client());
    assert_eq!(operator.call("CLIENT PAUSE 3600000 WRITE"), "OK");
    writer.send("PING; INCR n");
    assert_eq!([writer.read(), operator.call("GET n"), operator.call("GET n")], ["PONG", "nil", "nil"]);
    proxy.wait_for_status("writes wait, because a client has sent `CLIENT PAUSE`");
    assert_eq!([operator.call("CLIENT UNPAUSE"), writer.read()], ["OK", "1"]);
    assert_eq!(operator.call("CLIENT PAUSE 100; GET n"), "OK; 1");
    assert_has(&operator.call("CLIENT PAUSE -1"), "-ERR timeout");
}

#[test]
#[ignore = "needs Redis"]
fn client_unblock_ends_the_wait_of_another_client() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut operator, mut worker) = (proxy.client(), proxy.client());
    let id = worker.call("CLIENT ID");
    assert_eq!(operator.call(&format!("CLIENT UNBLOCK {id}; CLIENT UNBLOCK 999")), "0; 0");
    for (kind, reply) in [("", "nil"), ("ERROR", "-UNBLOCKED")] {
        worker.send("BLPOP jobs 0");
        eventually("the worker waits", || {
            (operator.call(&format!("CLIENT UNBLOCK {id} {kind}")) == "1").then_some(())
        });
        assert_has(&worker.read(), reply);
    }
    assert_eq!(worker.call("RPUSH jobs a; BLPOP jobs 0"), "1; [jobs a]");
}
