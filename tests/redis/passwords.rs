//! Passwords rotate without a reload, and the clients of a removed user are closed.

use std::fs;
use std::process::Stdio;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config};
use crate::support::{eventually, ringway};

const SETTINGS: &str =
    "users: { app: [{ file: a.password }, { file: b.password }] }, password: { file: server.password }";

/// A proxy whose clients have the passwords `a0` and `b0`, in front of servers with `server0`.
fn start() -> ([RedisServer; 2], RedisProxy) {
    let servers = [(); 2].map(|()| RedisServer::with("requirepass server0\nuser admin on nopass +@all ~*"));
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("proxy.yaml"), config(&servers, SETTINGS, PATIENT)).unwrap();
    for name in ["a", "b", "server"] {
        fs::write(dir.path().join(format!("{name}.password")), format!("{name}0\n")).unwrap();
    }
    let proxy = RedisProxy::with_arguments(dir, &["proxy.yaml"]);
    proxy.finish_move();
    (servers, proxy)
}

fn administer(servers: &[RedisServer], command: &str) {
    for server in servers {
        assert_eq!(
            server.client().call(&format!("AUTH admin any; {command}")).split("; ").next(),
            Some("OK")
        );
    }
}

fn logs_in(proxy: &RedisProxy, password: &str) -> bool {
    proxy.client().call(&format!("AUTH app {password}")) == "OK"
}

#[test]
#[ignore = "needs Redis"]
fn unusable_file_keeps_its_password_and_a_refused_password_is_followed_by_the_former_one() {
    let (servers, proxy) = start();
    assert!(logs_in(&proxy, "a0") && logs_in(&proxy, "b0") && !logs_in(&proxy, "server0"));
    fs::write(proxy.file("a.password"), "\u{feff}a1\r\n").unwrap();
    fs::write(proxy.file("b.password"), "").unwrap();
    fs::write(proxy.file("server.password"), "server1").unwrap();
    // The signal only saves the wait for two rounds.
    proxy.process.signal("HUP");
    let reloads =
        |outcome| proxy.metric(&format!("ringway_redis_password_reloads_total{{outcome=\"{outcome}\"}}"));
    eventually("the files are read", || {
        (reloads("succeeded") >= 2.0 && reloads("failed") >= 1.0).then_some(())
    });
    assert!(logs_in(&proxy, "a1") && logs_in(&proxy, "b0") && !logs_in(&proxy, "a0"));
    proxy.wait_for_status(
        "`pools.main.redis.users.app` cannot be used, and a restart would fail: it is empty",
    );

    // A transaction after `WATCH` needs a new connection.
    let transact = |database: u8| {
        proxy.client().call(&format!("AUTH app a1; SELECT {database}; WATCH k; MULTI; INCR k; EXEC"))
    };
    administer(&servers, "CLIENT KILL USER default");
    assert_has(&transact(1), "QUEUED; [1]");
    proxy.wait_for_status("refuses the proxy's new password and takes a former one");
    administer(&servers, "ACL SETUSER default >server1 <server0");
    assert_has(&transact(2), "QUEUED; [1]");
}

#[test]
#[ignore = "takes minutes; `cargo xtask long redis-passwords` runs it"]
fn both_passwords_rotate_ten_times_under_an_audit_without_a_failed_command() {
    let (servers, proxy) = start();
    let url = format!("redis://app@{}", proxy.addresses[0]);
    let reloads = || proxy.metric("ringway_redis_password_reloads_total{outcome=\"succeeded\"}");
    let mut password = "b0".to_owned();
    for round in 1..=10 {
        // Each load outlasts two rounds of readings, and logs in with the password that stays meanwhile.
        let arguments =
            format!("load --target {url} --keys 200 --rate 500 --duration 25s --audit --max-error-rate 0");
        let mut load = ringway();
        load.env("REDISCLI_AUTH", &password).args(arguments.split(' ')).stdout(Stdio::piped());
        let load = load.spawn().unwrap();
        let name = ["b", "a"][round % 2];
        password = format!("{name}{round}");
        // In odd rounds the proxy has the new password before the servers do.
        let allow = || administer(&servers, &format!("ACL SETUSER default >server{round}"));
        if round % 2 == 0 {
            allow();
        }
        fs::write(proxy.file(&format!("{name}.password")), &password).unwrap();
        fs::write(proxy.file("server.password"), format!("server{round}")).unwrap();
        eventually("both files are read", || (reloads() == 2.0 * round as f64).then_some(()));
        let connect_anew = |database: usize| {
            let commands = format!("AUTH app {password}; SELECT {database}; WATCH k; MULTI; SET k 1; EXEC");
            assert_has(&proxy.client().call(&commands), "QUEUED; [OK]");
        };
        connect_anew(round);
        allow();
        administer(&servers, &format!("ACL SETUSER default <server{}", round - 1));
        connect_anew(round + 1);
        let output = load.wait_with_output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "round {round}: {report}");
        eprintln!(
            "round {round}: {}",
            report.lines().find(|line| line.contains("errors")).unwrap_or_default()
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn reload_closes_the_connections_that_its_users_do_not_admit() {
    let server = RedisServer::start();
    let proxy = RedisProxy::start(&config([&server], "", PATIENT));
    let mut anonymous = proxy.client();
    assert_eq!(anonymous.call("PING"), "PONG");
    proxy.reload(&config([&server], "users: { app: one, former: two }", PATIENT));
    assert_eq!(anonymous.read(), "closed");

    let log_in = |login: &str| {
        let mut client = proxy.client();
        (client.call(&format!("AUTH {login}")) == "OK").then_some(client)
    };
    let [mut app, idle, mut subscribed, mut blocked] =
        ["app one", "former two", "former two", "former two"].map(|it| eventually(it, || log_in(it)).0);
    subscribed.call("SUBSCRIBE news");
    blocked.send("BLPOP jobs 0");
    let has_blocked = |count: &str| (server.client().info("blocked_clients") == count).then_some(());
    eventually("the client waits", || has_blocked("1"));
    proxy.reload(&config([&server], "users: { app: one }", PATIENT));
    assert_eq!([idle, subscribed, blocked].map(|mut client| client.read()), ["closed"; 3]);
    eventually("the wait ends", || has_blocked("0"));
    assert_eq!(app.call("RPUSH jobs a; LLEN jobs"), "1; 1");
}
