//! Broken input, and clients that read too slowly.

use std::io::Write as _;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, key_on, three_servers};
use crate::support::eventually;

#[test]
#[ignore = "needs Redis"]
fn broken_request_is_refused_after_earlier_replies_and_harms_no_other_client() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut other = proxy.client();
    for input in ["*x\r\n", "*1\r\n$99999999999\r\n", "*2\r\n$3\r\nGET\r\n$01\r\na\r\n", "GET 'a\r\n"] {
        let mut client = proxy.client();
        client.socket.write_all(format!("\r\nset a 'b c'\r\n*0\r\n{input}").as_bytes()).unwrap();
        assert_eq!(client.read(), "OK");
        assert_has(&client.read(), "-ERR Protocol error: ");
        assert_eq!((client.read(), other.call("GET a")), ("closed".to_owned(), "b c".to_owned()));
    }
}

#[test]
#[ignore = "needs Redis"]
fn commands_before_the_end_of_the_input_are_answered_and_half_a_command_is_not() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    client.socket.write_all(b"INCR a\r\n*2\r\n$4\r\nINCR\r\n$1\r\na").unwrap();
    client.socket.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!([client.read(), client.read()], ["1", "closed"]);
    let mut client = proxy.client();
    assert_eq!(client.call("INCR a; QUIT; INCR a"), "2; OK; closed");
    assert_eq!(proxy.client().call("GET a"), "2");
}

#[test]
#[ignore = "needs Redis"]
fn million_commands_that_are_written_before_any_read_are_all_answered() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    let commands = ["a", "b", "c", "d"].map(|key| ringway_resp::write::command(["INCR", key])).concat();
    client.socket.write_all(&commands.repeat(250_000)).unwrap();
    client.socket.shutdown(std::net::Shutdown::Write).unwrap();
    let replies = std::io::read_to_string(&client.socket).unwrap();
    assert_eq!(replies.lines().count(), 1_000_000);
    assert!(replies.ends_with(&":250000\r\n".repeat(4)));
}

#[test]
#[ignore = "needs Redis"]
fn client_that_writes_on_after_its_last_command_gets_the_earlier_replies() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    proxy.client().call("SETRANGE large 1000000 x");
    for (last, reply) in [("QUIT", "OK"), ("CLIENT KILL ID # SKIPME no", "1"), ("*x", "Protocol error")] {
        let mut client = proxy.client();
        let last = last.replace('#', &client.call("CLIENT ID"));
        // Each direction carries more than the sockets hold.
        let input = format!("{}{last}\r\n{}", "GET large\r\n".repeat(16), "INCR a\r\n".repeat(8_000_000));
        client.socket.set_write_timeout(client.socket.read_timeout().unwrap()).unwrap();
        client.socket.write_all(input.as_bytes()).unwrap();
        assert!((0..16).all(|_| client.read_bytes().unwrap().len() > 1_000_000));
        assert_has(&client.read(), reply);
        assert_eq!([client.read(), proxy.client().call("EXISTS a")], ["closed", "0"]);
    }
}

#[test]
#[ignore = "needs Redis"]
fn client_that_never_reads_is_closed_at_its_own_limit_or_at_that_of_all_clients() {
    let servers = [RedisServer::start()];
    for (settings, name) in
        [("unread_max: 8MiB", "unread_max"), ("clients_memory_max: 8MiB", "clients_memory_max")]
    {
        let mut proxy = RedisProxy::start(&config(&servers, settings, PATIENT));
        let (mut slow, mut other) = (proxy.client(), proxy.client());
        other.call("SETRANGE large 1000000 x");
        slow.send(&["GET large"; 60].join(";"));
        proxy.process.wait_for_output(&format!("more memory than `redis.{name}` allows"));
        assert!(std::iter::from_fn(|| slow.read_bytes()).count() < 60);
        assert_eq!(other.call("STRLEN large"), "1000001");
        assert_eq!(proxy.metric("ringway_errors_total{reason=\"client_memory\",pool=\"main\"}"), 1.0);
        eventually("its memory is free", || {
            (proxy.metric("ringway_redis_clients_bytes{pool=\"main\"}") == 0.0).then_some(())
        });
    }
}

/// Resident memory of the proxy: its highest value so far, in MiB.
pub(super) fn peak_memory(proxy: &RedisProxy) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", proxy.process.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
}

#[test]
#[ignore = "measures a resource: cargo xtask long resources"]
fn ten_thousand_clients_with_200_slow_readers_keep_the_proxy_within_its_bounds() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let servers = three_servers();
    let proxy = RedisProxy::start(&config(&servers, "clients_memory_max: 64MiB", PATIENT));
    let mut other = proxy.client();
    other.fill(100);
    other.call_each(0..10, "SETRANGE large# 100000 x");
    let before = peak_memory(&proxy);
    let mut clients: Vec<_> = (0..10_000).map(|_| proxy.client()).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.call("GET k7"), "7"));
    let idle = peak_memory(&proxy);
    let large_reads: Vec<String> = (0..80).map(|step| format!("GET large{}", step % 10)).collect();
    for slow in &mut clients[..200] {
        slow.send(&large_reads.join(";"));
        assert_eq!(other.found(100), 100);
    }
    let closed = proxy.metric("ringway_errors_total{reason=\"client_memory\",pool=\"main\"}");
    clients[200..].iter_mut().for_each(|client| assert_eq!(client.call("GET k7"), "7"));
    let peak = peak_memory(&proxy);
    eprintln!(
        "{before} MiB at the start, {idle} MiB with 10,000 clients, {peak} MiB with slow readers, {closed} closed"
    );
    assert!(idle - before < 40, "10,000 idle clients take {} MiB", idle - before);
    assert!(
        closed > 0.0 && peak - idle < 4 * 64,
        "slow readers take {} MiB, and {closed} were closed",
        peak - idle
    );
}

#[test]
#[ignore = "needs Redis"]
fn reply_above_the_memory_of_all_clients_closes_its_client_and_is_not_stored() {
    let servers = [RedisServer::start()];
    let mut proxy = RedisProxy::start(&config(&servers, "clients_memory_max: 4MiB", PATIENT));
    let (mut greedy, mut other) = (proxy.client(), proxy.client());
    assert_eq!(other.call("SETRANGE string 99999999 x; SETRANGE part 99999 x"), "100000000; 100000");
    let before = peak_memory(&proxy);
    greedy.send("GET string");
    assert_eq!((greedy.read_bytes(), other.call("STRLEN part")), (None, "100000".to_owned()));
    let mut greedy = proxy.client();
    greedy.send(&format!("MGET {}", "part ".repeat(1_000)));
    assert_eq!((greedy.read_bytes(), other.call("STRLEN part")), (None, "100000".to_owned()));
    proxy.process.wait_for_output("more memory than `redis.clients_memory_max` allows");
    assert!(peak_memory(&proxy) - before < 50, "{} MiB more", peak_memory(&proxy) - before);
    assert!(!proxy.process.log().contains("broke"), "the connection to the server stays");
    assert_eq!(proxy.metric("ringway_requests_abandoned_total{route=\"none\",pool=\"main\"}"), 0.0);
}

#[test]
#[ignore = "needs Redis"]
fn parts_that_wait_for_a_frozen_server_are_freed_with_their_client() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let proxy = RedisProxy::start(&config(&servers, "clients_memory_max: 8MiB", PATIENT));
    proxy.client().fill(100);
    let [late, long] = servers.each_ref().map(key_on);
    assert_eq!(proxy.client().call(&format!("SETRANGE {long} 49999 x")), "50000");
    let before = peak_memory(&proxy);
    servers[0].process.signal("STOP");
    for _ in 0..25 {
        let mut client = proxy.client();
        client.send(&vec![format!("MGET {late} {long}"); 200].join("; "));
        assert_eq!(client.read_bytes(), None);
    }
    assert!(peak_memory(&proxy) - before < 80, "{} MiB more", peak_memory(&proxy) - before);
}

#[test]
#[ignore = "needs Redis"]
fn transactions_that_wait_for_a_frozen_server_count_for_their_clients() {
    let servers = [RedisServer::start()];
    let mut proxy = RedisProxy::start(&config(&servers, "clients_memory_max: 4MiB", PATIENT));
    let (transaction, mut clients) = (format!("MULTI; SET k {}", "x".repeat(1 << 20)), Vec::new());
    servers[0].process.signal("STOP");
    for _ in 0..8 {
        let mut client = proxy.client();
        client.send(&format!("{transaction}; EXEC"));
        _ = (client.read_bytes(), client.read_bytes());
        clients.push(client);
    }
    proxy.process.wait_for_output("more memory than `redis.clients_memory_max` allows");
}

#[test]
#[ignore = "needs Redis"]
fn scripts_that_are_loaded_for_a_command_count_for_its_client() {
    let servers = [RedisServer::start()];
    let mut proxy = RedisProxy::start(&config(&servers, "clients_memory_max: 8MiB", PATIENT));
    let digest = proxy.client().call(&format!("SCRIPT LOAD --{}", "x".repeat(1 << 20)));
    let mut clients: [_; 12] = std::array::from_fn(|_| proxy.client());
    clients.iter_mut().for_each(|client| assert_eq!(client.call("WATCH k"), "OK"));
    servers[0].process.signal("STOP");
    clients.iter_mut().for_each(|client| client.send(&format!("MULTI; EVALSHA {digest} 1 k; EXEC")));
    proxy.process.wait_for_output("more memory than `redis.clients_memory_max` allows");
}

#[test]
#[ignore = "needs Redis"]
fn transaction_whose_replies_of_the_proxy_exceed_the_memory_closes_its_client_and_is_not_executed() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::start(&config(&servers, "clients_memory_max: 4MiB", PATIENT));
    let mut others: [_; 100] = std::array::from_fn(|_| proxy.client());
    others.iter_mut().for_each(|client| assert_eq!(client.call("PING"), "PONG"));
    let mut greedy = proxy.client();
    // An open link would send the later command at once.
    assert_eq!(greedy.call("GET k"), "nil");
    greedy.send(&format!("MULTI; SET k v; {}EXEC; SET later v", "CLIENT LIST; ".repeat(1_000)));
    while greedy.read_bytes().is_some() {}
    assert_eq!(others[0].call("EXISTS k later"), "0");
}

#[test]
#[ignore = "needs Redis"]
fn read_whose_last_reply_was_long_takes_a_connection_of_its_own() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    let mut client = proxy.client();
    let readers = || {
        servers[0].client().call("CLIENT LIST").lines().filter(|line| line.contains("name=ringway")).count()
    };
    client.call("SETRANGE large 99999 x; GET large; GET small; GET small");
    assert_eq!(readers(), 1);
    assert_eq!(client.call("GET large").len(), 100_000);
    assert_eq!(readers(), 2);
}

#[test]
#[ignore = "needs Redis"]
fn commands_beyond_the_open_ones_of_a_client_wait_behind_those_of_others() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::start(&config(&servers, "", &format!("{PATIENT}\nedge: {{ workers: 1 }}")));
    let (mut greedy, mut other, mut server) = (proxy.client(), proxy.client(), servers[0].client());
    for (count, value_bytes, open_max) in [(3_000, 1, 1_024), (48, 32 << 10, 32)] {
        greedy.call("DEL list");
        server.call("CLIENT PAUSE 600000 WRITE");
        greedy.send(&vec![format!("RPUSH list {}", "x".repeat(value_bytes)); count].join(";"));
        // Each reply takes a turn of the worker, in which it also reads from the greedy client.
        (0..100).for_each(|_| assert_eq!(other.call("PING"), "PONG"));
        other.send("PING; LLEN list");
        assert_eq!(other.read(), "PONG");
        server.call("CLIENT UNPAUSE");
        let ahead: usize = other.read().parse().unwrap();
        assert!(ahead <= open_max, "{ahead} commands of {value_bytes} bytes were open");
        (1..=count).for_each(|length| assert_eq!(greedy.read(), length.to_string()));
    }
}

#[test]
#[ignore = "needs Redis"]
fn body_of_an_http_request_is_not_executed() {
    let servers = [RedisServer::start()];
    let proxy = RedisProxy::in_front_of(&servers);
    for method in ["POST", "PUT", "GET"] {
        let mut client = proxy.client();
        let request = format!("{method} / HTTP/1.1\r\nHost: a\r\n\r\nSET written 1\r\nQUIT\r\n");
        std::io::Write::write_all(&mut client.socket, request.as_bytes()).unwrap();
        while client.read() != "closed" {}
        assert_eq!(proxy.client().call("EXISTS written"), "0", "{method}");
    }
}
