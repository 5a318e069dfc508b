//! Limits of single actions, `--max-regression` and ramps.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{BAD_INPUT, FAILED, LoadRun};
use crate::support::plain::{Server, ok};
use crate::support::{Client, Cluster, eventually, finish, ringway, run_ok, wait_for};

const DELAY: Duration = Duration::from_millis(100);

/// A backend that is slow while the directory has the file `slow`.
fn backend(dir: &Path) -> Server {
    let flag = dir.join("slow");
    let respond = move |_: &str| {
        if flag.exists() {
            wait_for(DELAY);
        }
        ok("web-1", "")
    };
    Server::answering("web-1", ([127, 0, 0, 1], 0).into(), Arc::new(respond))
}

fn run_scenario(dir: &Path, backend: &Server, action: &str) -> LoadRun {
    let scenario =
        format!("target: http://{}/\nrate: 20\nduration: 2s\nat:\n  1s: {action}\n", backend.address);
    fs::write(dir.join("gate.yaml"), scenario).unwrap();
    LoadRun::in_dir(dir, &["--scenario", "gate.yaml"])
}

#[test]
fn slowed_action_fails_by_its_name_and_regresses_from_the_baseline() {
    let dir = tempfile::tempdir().unwrap();
    let backend = backend(dir.path());
    let action =
        |limit: &str| format!("{{ name: join, run: 'true', p99: '${{LIMIT:-{limit}}}', max_errors: 0 }}");
    let mut calm = run_scenario(dir.path(), &backend, &action("1h")).expect(0, " s: join ");
    assert!(calm.json["actions"][0]["cost"]["p99_ms"].is_f64() && calm.page.contains("<th>p99</th>"));
    // The true figure depends on the machine.
    calm.json["actions"][0]["cost"]["p99_ms"] = 1.0.into();
    fs::write(dir.path().join("calm.json"), calm.json.to_string()).unwrap();

    fs::write(dir.path().join("slow"), "").unwrap();
    run_scenario(dir.path(), &backend, &action("50ms"))
        .expect(FAILED, "NOT OK: the action join at 1 s had a p99 of");
    let compare = |files: [&str; 2]| {
        let mut command = ringway();
        command.current_dir(dir.path()).args(["load", "--max-regression", "0.5", "--compare"]).args(files);
        let output = finish(command);
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let (code, printed) = compare(["calm.json", "load.json"]);
    assert!(
        printed.contains("NOT OK: load is worse than calm: the p99 of the action join at 1 s"),
        "{printed}"
    );
    assert_eq!(code, Some(FAILED));
    assert_eq!(compare(["calm.json", "calm.json"]).0, Some(0));
}

#[test]
fn action_is_not_steady_while_its_move_is_paused_or_cannot_be_seen() {
    let cluster = Cluster::claimed(4);
    let admin = &*cluster.proxy.admin;
    run_ok(&["pause", "--admin", admin]);
    run_ok(&["drain", "n4", "--admin", admin]);
    let map = || Client::new().get(&format!("{admin}/v1/map")).json();
    eventually("partitions wait to move", || (map()["claims"]["to_move"] != 0).then_some(()));
    let target = format!("{}/kv/{{key}}", cluster.proxy.url);
    // Nothing listens at port 1.
    for (admin, cause) in [
        (admin, "not steady before the next action or the end (moves)"),
        ("http://127.0.0.1:1", "no listener of --admin"),
    ] {
        let action = "1s(name=drain,steady_within=1h)=true";
        let arguments =
            ["--target", &target, "--admin", admin, "--rate", "20", "--duration", "5s", "--at", action];
        LoadRun::in_dir(cluster.dir.path(), &arguments).expect(FAILED, cause);
    }
}

#[test]
fn invalid_limit_of_an_action_is_refused_with_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let backend = backend(dir.path());
    for (action, cause) in [
        ("{ run: touch ran, p99: 50 }", "`p99` takes a time with its unit"),
        ("{ run: touch ran, p95: 50ms }", "an action has the options"),
        ("{ command: touch ran }", "has a mapping without `run`"),
        ("{ run: touch ran, name: 'a,p99=1h' }", "needs one value"),
    ] {
        run_scenario(dir.path(), &backend, action).expect(BAD_INPUT, cause).expect(BAD_INPUT, "gate.yaml:5");
    }
    assert!(!dir.path().join("ran").exists());
}

#[test]
fn ramp_names_the_highest_rate_that_held() {
    let dir = tempfile::tempdir().unwrap();
    let backend = backend(dir.path());
    let target = format!("http://{}/", backend.address);
    let ramp = ["--target", &target, "--rate", "10", "--ramp-to", "50", "--duration", "2s", "--p99", "1m"];
    let run = LoadRun::in_dir(dir.path(), &ramp).expect(0, "ramp: held to its end");
    assert!((39..=41).contains(&run.count("/ramp/held_rate")), "{}", run.printed);
}
