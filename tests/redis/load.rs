//! `ringway load` with a `redis://` target.

use std::process::Output;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, three_servers};
use crate::support::{eventually, ringway};

fn load(url: &str, password: &str, more: &str) -> Output {
    let arguments =
        format!("load --target {url} --keys 20 --rate 300 --duration 2s --timeout 3m --audit {more}");
    ringway().env("REDISCLI_AUTH", password).args(arguments.split_whitespace()).output().unwrap()
}

fn assert_ends_with(output: &Output, code: i32, part: &str) {
    let text =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert_has(&text, part);
}

#[test]
fn audit_passes_with_reads_writes_deletes_and_conditional_writes_over_three_servers() {
    let servers = three_servers();
    let proxy = RedisProxy::in_front_of(&servers);
    let url = format!("redis://{}", proxy.addresses[0]);
    for mix in ["--delete-ratio 0.2", "--workload F"] {
        assert_ends_with(&load(&url, "", &format!("{mix} --max-error-rate 0")), 0, "\nok\n");
    }
    assert!(servers.iter().any(|server| server.client().call("INFO commandstats").contains("cmdstat_eval:")));
}

#[test]
fn audit_fails_if_a_server_loses_its_keys() {
    let server = RedisServer::start();
    std::thread::scope(|scope| {
        let run = scope.spawn(|| load(&format!("redis://{}", server.address), "", "--preload"));
        let mut client = server.client();
        eventually("the load has ended", || {
            client.call("FLUSHALL");
            run.is_finished().then_some(())
        });
        assert_ends_with(&run.join().unwrap(), 1, "NOT OK: the audit found");
    });
}

#[test]
fn load_logs_in_and_selects_its_database() {
    let server = RedisServer::start();
    let proxy = RedisProxy::start(&config([&server], "users: { tester: secret }", PATIENT));
    let url = format!("redis://tester@{}/3", proxy.addresses[0]);
    assert_ends_with(&load(&url, "secret", "--preload --max-error-rate 0"), 0, "\nok\n");
    assert_eq!(server.client().call("SELECT 3; DBSIZE"), "OK; 20");
    assert_ends_with(&load(&url, "wrong", ""), 1, "AUTH: WRONGPASS");
    assert_ends_with(&load(&url, "", ""), 2, "REDISCLI_AUTH");
    assert_ends_with(&load(&url, "secret", "--reads any"), 2, "--reads");
}
