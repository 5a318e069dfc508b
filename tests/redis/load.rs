//! `ringway load` with a `redis://` target.

use std::process::Output;

use super::client::assert_has;
use super::servers::{PATIENT, RedisProxy, RedisServer, config, three_servers};
use crate::support::{eventually, ringway, run_ok};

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
#[ignore = "needs Redis"]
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
#[ignore = "needs Redis"]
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
#[ignore = "needs Redis"]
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

#[test]
#[ignore = "needs Redis"]
fn misses_and_moved_keys_of_a_commit_equal_the_counts_of_the_servers() {
    let servers = [(); 4].map(|()| RedisServer::with("slowlog-log-slower-than 0\nslowlog-max-len 100000\n"));
    let proxy = RedisProxy::in_front_of(&servers[..3]);
    proxy.reload(&config(&servers, "", PATIENT));
    let commit =
        format!("1s=ringway commit {} --abandon-keys", proxy.offered_digest("r4 is new and gets no keys"));
    let target = format!("--target=redis://{}", proxy.addresses[0]);
    let common = ["load", &target, "--keys=50", "--rate=100", "--preload", "--read-ratio=1", "--timeout=3m"];
    let more = ["--duration=3s", "--json=-", "--admin", &proxy.admin, "--at", &commit];
    let json: serde_json::Value = serde_json::from_str(&run_ok(&[&common[..], &more].concat())).unwrap();
    // The new server has no value, so each read that it has logged was a miss.
    assert_eq!(json["absent"], servers[3].client().call("SLOWLOG GET 100000").matches("GET k0").count());
    run_ok(&[&common[..], &["--duration=10ms"]].concat());
    let moved = servers[3].client().call("KEYS k*").matches("k0").count();
    assert!(moved > 0 && json["actions"][0]["cost"]["keys_moved"]["moved"] == moved, "{moved}: {json:#}");
}

#[test]
#[ignore = "needs Redis"]
fn load_reaches_a_server_over_tls() {
    let (dir, port) = (tempfile::tempdir().unwrap(), ringway_testkit::ports::free_port());
    let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&certificate, generated.cert.pem()).unwrap();
    std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();
    let tls =
        format!("tls-port {port}\ntls-cert-file {certificate}\ntls-key-file {key}\ntls-auth-clients no\n");
    let server = RedisServer::with(&tls);
    let more = format!("--preload --max-error-rate 0 --ca {certificate}");
    assert_ends_with(&load(&format!("rediss://localhost:{port}"), "", &more), 0, "\nok\n");
    assert_eq!(server.client().call("DBSIZE"), "20");
}
