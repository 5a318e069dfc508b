//! The record: commits happen wholly or not at all, on servers that are full, evict or restrict the user.

use super::client::assert_has;
use super::servers::{IMPATIENT, PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::{eventually, refused};

const KEYS: usize = 200;
const WITH_PREFIX: &str = "user default on nopass ~k* &* +@all";

fn record_of(server: &RedisServer) -> String {
    server.client().call("GET ringway:record")
}

/// Servers with a record of format 1 in the library, as 0.2.0 leaves them. `None` for Redis 6.
fn servers_with_format_1() -> Option<[RedisServer; 2]> {
    let servers = [(); 2].map(|()| RedisServer::with(WITH_PREFIX));
    servers[0].is_modern().then_some(())?;
    RedisProxy::in_front_of(&servers).client().fill(KEYS);
    servers.iter().for_each(|server| _ = server.client().call("ACL SETUSER default ~*"));
    Some(servers)
}

#[test]
#[ignore = "needs Redis"]
fn commit_succeeds_on_a_full_server_and_without_eval_or_client() {
    for trouble in ["CONFIG SET maxmemory 1", "ACL SETUSER default -eval", "ACL SETUSER default -client"] {
        let servers = three_servers();
        let proxy = RedisProxy::in_front_of(&servers[..2]);
        proxy.client().fill(KEYS);
        servers[1].client().call(trouble);
        proxy.reload(&config(&servers, "", PATIENT));
        proxy.commit_offer("r3 is new");
        assert!(servers.iter().all(|server| record_of(server).contains(" 2-")), "after {trouble}");
        assert!((KEYS / 2..KEYS).contains(&proxy.client().found(KEYS)), "after {trouble}");
        if trouble.ends_with("-client") {
            proxy.wait_for_status("r2 refuses `CLIENT KILL`, so a commit could only wait");
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn status_warns_of_a_new_server_that_has_keys() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..1]);
    servers[2].client().call("SELECT 3; SET foreign 1");
    proxy.reload(&config(&servers, "", PATIENT));
    assert!(!proxy.wait_for_status("r3 is new and has keys already").contains("r2 is new and has keys"));
}

#[test]
#[ignore = "needs Redis"]
fn user_without_select_can_flush_and_keeps_the_record() {
    let servers = [(); 2].map(|()| RedisServer::with("user default on nopass ~* &* +@all -select"));
    let proxy = RedisProxy::in_front_of(&servers);
    let before = servers.each_ref().map(record_of);
    assert_eq!(proxy.client().call("SET a 1; FLUSHDB; DBSIZE"), "OK; OK; 0");
    assert_eq!(servers.each_ref().map(record_of), before);
}

#[test]
#[ignore = "needs Redis"]
fn commit_that_a_server_refuses_changes_no_routing_and_leaves_no_offer() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers[..2]);
    proxy.client().fill(KEYS);
    let before = servers.each_ref().map(record_of);
    servers[2].client().call("CONFIG SET min-replicas-to-write 1");
    proxy.reload(&config(&servers, "", PATIENT));
    let error =
        refused(&["commit", &proxy.offered_digest("r3 is new"), "--abandon-keys", "--admin", &proxy.admin]);
    assert_has(&error, "r3 cannot take the record");
    assert_eq!(proxy.client().found(KEYS), KEYS);
    eventually("the offer is withdrawn", || (servers.each_ref().map(record_of) == before).then_some(()));
}

#[test]
#[ignore = "needs Redis"]
fn proxy_that_sleeps_through_a_commit_writes_nothing_by_the_old_record() {
    let servers = three_servers();
    let [one, other] = [(); 2].map(|()| RedisProxy::in_front_of(&servers[..2]));
    let mut client = other.client();
    client.fill(KEYS);
    assert_eq!(client.call("FLUSHALL"), "OK");
    other.process.signal("STOP");
    one.reload(&config(&servers, "", PATIENT));
    one.commit_offer("r3 is new");
    client.send(&(0..KEYS).map(|number| format!("SET k{number} {number}")).collect::<Vec<_>>().join(";"));
    other.process.signal("CONT");
    let acknowledged = (0..KEYS).filter(|_| client.read() == "OK").count();
    assert_eq!(one.client().found(KEYS), acknowledged);
    client.fill(KEYS);
    assert_eq!(one.client().found(KEYS), KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn commands_with_one_key_and_with_several_fail_alike_while_a_commit_waits_for_a_former_server() {
    let (servers, former) = ([RedisServer::start()], RedisServer::start());
    let proxy = RedisProxy::start(&config(&servers, "", IMPATIENT));
    former.process.signal("STOP");
    let phase = format!(r#"{{"accepted":{{"sources":{{"r0":"{}"}}}}}}"#, former.address);
    let steps =
        [(" 1-", " 2-"), (" serving", " held"), ("\"version\":1", "\"version\":2"), ("\"settled\"", &phase)];
    let accepted = steps.iter().fold(record_of(&servers[0]), |text, (old, new)| text.replace(old, new));
    servers[0].client().call(&format!("SET ringway:record '{accepted}'"));
    let mut client = proxy.client();
    let (refusal, _) = eventually("the proxy has seen the commit", || {
        Some(client.call("MGET a b"))
            .filter(|reply| reply.contains("a commit is under way") && !reply.contains("r1"))
    });
    assert_eq!(client.call("SET a 1; GET a"), format!("{refusal}; {refusal}"));
    assert_eq!(servers[0].client().call("EXISTS a"), "0");
}

#[test]
#[ignore = "needs Redis"]
fn server_takes_a_new_name_by_a_commit() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().fill(KEYS);
    proxy.reload(&config(&servers, "", PATIENT).replace("r1:", "only:"));
    proxy.commit_offer("only is new");
    assert_eq!(proxy.client().found(KEYS), KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn record_that_is_deleted_at_a_running_server_is_written_back_and_a_damaged_one_is_named() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::start(&config(&servers, "", IMPATIENT));
    let before = record_of(&servers[1]);
    proxy.client().fill(KEYS);
    let key = key_on(&servers[1]);
    for damage in ["SET ringway:record 'ringway 3 a b'", "DEL ringway:record; RPUSH ringway:record a"] {
        servers[1].client().call(&format!("MULTI; {damage}; EXEC"));
        assert_has(&proxy.wait_for_status("`DEL ringway:record`"), "its record is damaged");
        eventually("commands fail", || {
            proxy.client().call(&format!("GET {key}")).starts_with('-').then_some(())
        });
        servers[1].client().call("DEL ringway:record");
        eventually("the record is back", || (record_of(&servers[1]) == before).then_some(()));
        eventually("all keys are served", || (proxy.client().found(KEYS) == KEYS).then_some(()));
    }
}

#[test]
#[ignore = "needs Redis"]
fn clients_neither_see_nor_lose_the_record() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let (mut client, before) = (proxy.client(), servers.each_ref().map(record_of));
    assert_eq!(client.call("SET a 1; DBSIZE; KEYS *"), "OK; 1; [a]");
    assert_eq!(client.call_each(0..20, "RANDOMKEY"), ["a"; 20]);
    assert_has(&client.call("INFO keyspace"), "db0:keys=1,");
    for command in
        ["GET ringway:record", "SET ringway:record x", "DEL a ringway:record", "SORT l STORE ringway:record"]
    {
        assert_has(&client.call(command), "belongs to the proxy");
    }
    assert_eq!(client.call("SELECT 1; FLUSHALL ASYNC"), "OK; OK");
    assert_eq!(servers.each_ref().map(record_of), before);
    assert_has(&client.call("FLUSHALL NOW"), "syntax error");
}

#[test]
#[ignore = "needs Redis"]
fn user_with_a_key_prefix_gets_format_1_and_a_commit_names_the_missing_right() {
    let servers = [(); 3].map(|()| RedisServer::with(WITH_PREFIX));
    let proxy = RedisProxy::start_unready(&config(&servers[..2], "", PATIENT));
    if !servers[0].is_modern() {
        return drop(proxy.wait_for_status("its user needs the keys `~ringway:*`"));
    }
    proxy.wait_until_serving();
    let mut client = proxy.client();
    client.fill(KEYS);
    assert_eq!(client.call("FUNCTION LIST; FUNCTION FLUSH"), "[]; OK");
    eventually("the record is back", || {
        servers[1].client().call("FCALL_RO ringway_record 0").starts_with("ringway 1").then_some(())
    });
    proxy.reload(&config(&servers, "", PATIENT));
    assert_has(
        &refused(&["commit", &proxy.offered_digest("r3 is new"), "--abandon-keys", "--admin", &proxy.admin]),
        "`~ringway:*`",
    );
    assert_eq!(client.found(KEYS), KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn user_who_may_read_the_key_and_not_write_it_gets_format_1() {
    let servers = [RedisServer::start()];
    if servers[0].is_modern() {
        assert_eq!(servers[0].client().call("ACL SETUSER default resetkeys %R~* ~k*"), "OK");
        RedisProxy::in_front_of(&servers).client().fill(KEYS);
        assert_has(&servers[0].client().call("FCALL_RO ringway_record 0"), "ringway 1 ");
    }
}

#[test]
#[ignore = "needs Redis"]
fn format_1_stays_until_a_commit() {
    let (Some(servers), third) = (servers_with_format_1(), RedisServer::start()) else { return };
    let proxy = RedisProxy::in_front_of(&servers);
    assert_eq!(proxy.client().found(KEYS), KEYS);
    assert_eq!(record_of(&servers[0]), "nil");
    assert_has(&servers[1].client().call("FCALL_RO ringway_record 0"), "ringway 1 ");
    proxy.reload(&config(servers.iter().chain([&third]), "", PATIENT));
    proxy.commit_offer("r3 is new");
    assert_has(
        &servers[1].client().call("FCALL_RO ringway_record 0; GET ringway:record"),
        "not found; ringway 2 ",
    );
}

#[test]
#[ignore = "needs Redis"]
fn record_of_format_1_leaves_the_library_before_a_client_uses_functions() {
    let Some(servers) = servers_with_format_1() else { return };
    let proxy = RedisProxy::in_front_of(&servers);
    assert_eq!(proxy.client().call("FUNCTION FLUSH"), "OK");
    assert!(servers.iter().all(|server| record_of(server).starts_with("ringway 1 ")));
    assert_eq!(RedisProxy::in_front_of(&servers).client().found(KEYS), KEYS);
}

#[test]
#[ignore = "needs Redis"]
fn snapshot_of_flushall_has_the_record() {
    let mut servers = [RedisServer::with("save 3600 1000000")];
    let proxy = RedisProxy::in_front_of(&servers);
    assert_eq!(proxy.client().call("SET a 1; FLUSHALL; GET a"), "OK; OK; nil");
    servers[0].process.kill();
    servers[0].start_again();
    assert_eq!(proxy.client().call("GET a"), "nil");
}

#[test]
#[ignore = "needs Redis"]
fn commit_refuses_a_second_address_of_a_member() {
    let servers = [RedisServer::with("bind 127.0.0.1 127.0.0.2")];
    let proxy = RedisProxy::in_front_of(&servers);
    let second = format!("r2: \"127.0.0.2:{}\", r1:", servers[0].address.port());
    proxy.reload(&config(&servers, "", PATIENT).replace("r1:", &second));
    let error =
        refused(&["commit", &proxy.offered_digest("r2 is new"), "--abandon-keys", "--admin", &proxy.admin]);
    assert_has(&error, "r1 and r2 are two addresses of one server");
}

#[test]
#[ignore = "needs Redis"]
fn flush_that_waits_for_a_removed_server_is_not_sent_to_another_one() {
    let mut servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "", PATIENT));
    proxy.client().fill(60);
    let keys = [0, 1].map(|server| key_on(&servers[server]));
    servers[2].process.kill();
    proxy.reload(&config(&servers[..2], "", PATIENT));
    proxy.wait_for_status("r3 cannot be used");
    let (mut flushing, mut other) = (proxy.client(), proxy.client());
    flushing.send("FLUSHDB");
    for key in &keys {
        eventually("the flush has reached the server", || {
            (other.call(&format!("EXISTS {key}")) == "0").then_some(())
        });
        assert_eq!(other.call(&format!("SET {key} later")), "OK");
    }
    proxy.commit_offer("r3 is taken out");
    assert_has(&flushing.read(), "-ERR ringway: ");
    for (server, key) in servers.iter().zip(&keys) {
        assert_eq!(server.client().call(&format!("GET {key}")), "later");
    }
}
