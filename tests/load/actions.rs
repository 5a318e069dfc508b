//! `--at` and `--setup`: commands, their processes, and what the report says of their cost.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use super::server::{Fault, Server};
use super::{BAD_INPUT, FAILED, LoadRun};
use crate::support::plain::{self, ok};
use crate::support::{Process, eventually, ringway};

/// A short load on a correct server.
fn load(dir: &Path, more: &[&str]) -> LoadRun {
    load_with(dir, &[], more)
}

fn load_with(dir: &Path, variables: &[(&str, &str)], more: &[&str]) -> LoadRun {
    let target = format!("http://{}", Server::start(Fault::None).address);
    let mut command = ringway();
    command.envs(variables.iter().copied());
    LoadRun::of(command, dir, &[&["--target", &target, "--rate", "50", "--duration", "1s"], more].concat())
}

/// Whether the process whose id is in this file runs.
fn runs(file: &Path) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", fs::read_to_string(file).unwrap().trim()));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn action_counts_from_the_measured_phase_and_is_marked_in_the_plots() {
    let dir = tempfile::tempdir().unwrap();
    let actions = ["--at", "500ms=echo a >> order", "--at", "0.5=echo b >> order; ringway --version"];
    let run =
        load(dir.path(), &[&actions[..], &["--warmup", "1s", "--setup", "echo setup > order"]].concat());
    let run = run.expect(0, "before the first action");
    assert_eq!(fs::read_to_string(dir.path().join("order")).unwrap(), "setup\na\nb\n");
    let action = &run.json["actions"][0];
    assert!(action["at_seconds"].as_f64() >= Some(1.5), "{action}");
    assert!(action["output"].as_str().unwrap().starts_with("ringway 0."), "{action}");
    assert_eq!(run.count("/baseline/requests") + run.count("/actions/0/cost/requests"), 50);
    assert_eq!(run.page.matches("class=\"mark action\"").count(), run.page.matches("<figure>").count());
}

#[test]
fn failed_action_fails_the_run_and_shows_its_output_as_text_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let fails = r"0s=seq 9000; printf '<b>no n9\033[2J s3cr3t-t0ken'; exit 3";
    let run = load(
        dir.path(),
        &["--header", "Authorization: Bearer s3cr3t-t0ken", "--at", fails, "--at", "0.2=true"],
    );
    let run = run.expect(FAILED, "ended with exit code 3").expect(FAILED, "| <b>no n9\u{fffd}[2J (hidden)");
    assert!(run.page.contains("&lt;b&gt;no n9") && !run.page.contains("<b>no n9"));
    assert!(run.json["actions"][0]["output"].as_str().unwrap().len() < 4_200);
    assert!(run.json["actions"][1]["failure"].is_null(), "later actions still run");
    for text in [&run.printed, &run.page, &run.json.to_string()] {
        assert!(!text.contains("s3cr3t") && !text.contains('\x1b'), "{text}");
    }
}

#[test]
fn run_without_a_baseline_or_a_measured_request_says_so_and_leaves_no_earlier_verdict() {
    let dir = tempfile::tempdir().unwrap();
    load(dir.path(), &["--at", "0s=true"]).expect(0, "lacks a baseline");
    let verdict = |setup: &str| {
        let target = format!("http://{}", Server::start(Fault::None).address);
        let options =
            ["load", "--target", &target, "--warmup", "1h", "--json", "load.json", "--setup", setup];
        let output = ringway().current_dir(dir.path()).args(options).output().unwrap();
        assert_eq!(output.status.code(), Some(FAILED), "{setup}");
        fs::read_to_string(dir.path().join("load.json")).unwrap()
    };
    assert_eq!(verdict("exit 1"), "");
    assert!(!verdict("(sleep 2; kill -INT $PPID) &").contains("\"passed\": true"));
}

#[test]
fn actions_after_a_failed_one_of_the_same_time_are_reported_as_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let actions = ["--at=0s=true", "--at=0s=exit 4", "--at=0s=touch ran", "--at=0s=echo -u me:s3cr3t"];
    let run = load(dir.path(), &actions)
        .expect(FAILED, "exit code 4; `touch ran` was skipped; `echo -u me:(hidden)` was skipped");
    assert!(!dir.path().join("ran").exists());
    assert!(!format!("{}{}{}", run.printed, run.page, run.json).contains("s3cr3t"), "{}", run.json);
}

/// Takes ten seconds, for which an action may outlast the load.
#[test]
fn hanging_action_is_killed_and_background_processes_end_with_the_run() {
    let dir = tempfile::tempdir().unwrap();
    let [server, frozen] = ["sleep 600 & echo $! > server", "0s=sleep 600 & echo $! > frozen; kill -STOP $!"];
    let run =
        load(dir.path(), &["--setup", server, "--at", frozen, "--at", "0.1=echo $$ > hangs; sleep 600"]);
    assert_eq!(run.expect(FAILED, "was killed 10s after the end of the load").count("/requests"), 50);
    for file in ["server", "frozen", "hangs"] {
        eventually(file, || (!runs(&dir.path().join(file))).then_some(()));
    }
}

#[test]
fn sigterm_skips_the_remaining_actions_and_ends_the_setup() {
    check_stop_by("TERM");
}

#[test]
fn sigquit_skips_the_remaining_actions_and_ends_the_setup() {
    check_stop_by("QUIT");
}

fn check_stop_by(signal: &str) {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::start(Fault::None));
    let mut command = ringway();
    command.current_dir(dir.path()).args([
        "load",
        "--rate",
        "20",
        "--duration",
        "1h",
        "--at",
        "59m=touch late",
    ]);
    command.args(["--setup", "sleep 600 & echo $! > server", "--at", "0s=touch began"]);
    command.args(["--target", &format!("http://{}", server.address)]);
    let mut load = Process::start_without_ready_file(command, dir.path(), "load", &[]);
    eventually("the first action", || dir.path().join("began").exists().then_some(()));
    load.signal(signal);
    assert_eq!(load.wait().code(), Some(FAILED));
    assert!(load.stdout().contains("`touch late`, did not start"), "{}", load.stdout());
    assert!(!runs(&dir.path().join("server")) && !dir.path().join("late").exists());
}

#[test]
fn invalid_action_is_refused_before_any_command_runs() {
    let dir = tempfile::tempdir().unwrap();
    for (action, cause) in
        [("1s=true", "not before the end"), ("true", "like 5s="), ("5x=true", "is no time")]
    {
        load(dir.path(), &["--setup", "touch ran", "--at", action]).expect(BAD_INPUT, cause);
    }
    assert!(!dir.path().join("ran").exists());
    load(dir.path(), &["--setup", "echo no disk; false"]).expect(FAILED, "exit code 1; its output:\nno disk");
}

/// A cache, which has no value for a key at the first request. Also returns the keys that it was asked for.
fn cache(name: &'static str) -> (plain::Server, Arc<Mutex<BTreeSet<String>>>) {
    let keys = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = keys.clone();
    let respond = move |head: &str| {
        let key =
            head.lines().find_map(|line| line.to_lowercase().strip_prefix("x-user: ").map(str::to_owned));
        match key.is_some_and(|key| seen.lock().unwrap().insert(key)) {
            true => "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_owned(),
            false => ok("value", ""),
        }
    };
    (plain::Server::answering(name, ([127, 0, 0, 1], 0).into(), Arc::new(respond)), keys)
}

#[test]
fn misses_and_moved_keys_from_the_admin_listener_equal_the_counts_of_the_servers() {
    let (dir, caches) = (tempfile::tempdir().unwrap(), ["a", "b", "c", "d"].map(cache));
    for (file, count) in [("proxy.yaml", 3), ("joined.yaml", 4)] {
        let line = |at: usize| format!("s{at}: '{}', ", caches[at].0.address);
        let list = String::from_iter((0..count).map(line));
        let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }";
        let text = format!(
            "{listen}\nbackends: {{ failover: true, list: {{ {list} }} }}\nroutes: [{{ key: {{ header: X-User }} }}]\n"
        );
        fs::write(dir.path().join(file), text).unwrap();
    }
    let mut proxy =
        Process::start(dir.path(), "proxy", &["proxy", super::text(&dir.path().join("proxy.yaml"))]);
    let [url, admin] = ["url", "admin"].map(|name| proxy.ready()[name].as_str().unwrap().to_owned());
    let route = ["--target", &format!("{url}/"), "--admin", &admin, "--header", "X-User: user-{key}"];
    let shape = ["--rate", "200", "--duration", "5s", "--keys", "40", "--max-miss-rate", "0.01"];
    let join = ["--at", "2s=cp joined.yaml proxy.yaml && ringway reload"];
    let run =
        LoadRun::in_dir(dir.path(), &[&route[..], &shape, &join].concat()).expect(FAILED, "a miss rate of");
    let first_requests = caches.iter().map(|(_, keys)| keys.lock().unwrap().len() as u64);
    assert_eq!((run.count("/absent"), run.count("/errors")), (first_requests.sum(), 0));
    // A busy machine may delay the join until after the load, so the new server is sent all keys again.
    LoadRun::in_dir(dir.path(), &[&route[..], &shape[..6], &["--max-miss-rate", "1"]].concat()).expect(0, "");
    let moved = caches[3].1.lock().unwrap().len() as u64;
    assert!(moved > 0 && run.count("/actions/0/cost/keys_moved/compared") == 40);
    assert_eq!(
        (run.count("/actions/0/cost/keys_moved/moved"), run.count("/keys_moved/moved")),
        (moved, moved)
    );
    assert!(run.json["partitions_moved"].is_null() && run.page.contains("<b>Backends</b>"));
}

#[test]
fn moved_keys_from_the_admin_listener_follow_the_route_of_the_requests() {
    let (dir, caches) = (tempfile::tempdir().unwrap(), ["a", "b"].map(cache));
    let pool = |at: usize| format!("{{ list: {{ s: '{}' }} }}", caches[at].0.address);
    let write = |file: &str, first_route: &str| {
        let listen = "listen: { data: '127.0.0.1:0', admin: '127.0.0.1:0' }";
        let pools = format!("pools: {{ old: {0}, renamed: {0}, other: {1} }}", pool(0), pool(1));
        let routes = [
            &format!("name: first, {first_route}"),
            "name: a, match: { path: /a }, pool: renamed",
            "name: b, match: { path: /b }, pool: other",
            "name: rest, pool: old",
        ]
        .map(|route| format!("{{ key: {{ header: X-User }}, {route} }}"));
        fs::write(dir.path().join(file), format!("{listen}\n{pools}\nroutes: [{}]\n", routes.join(", ")))
            .unwrap();
    };
    for (route, reads, moved) in [
        ("pool: renamed, match: { path: /kv/** }", "0.5", Some(0)),
        ("pool: other, match: { path: /kv/** }", "0.5", Some(9)),
        ("pool: other, match: { method: PUT }", "0", Some(9)),
        ("pool: other, match: { method: PUT }", "1", Some(0)),
        ("pool: other, match: { method: PUT }", "0.5", None),
    ] {
        write("proxy.yaml", "pool: old, match: { path: /kv/** }");
        write("next.yaml", route);
        let own = tempfile::tempdir().unwrap();
        let mut proxy =
            Process::start(own.path(), "proxy", &["proxy", super::text(&dir.path().join("proxy.yaml"))]);
        let [url, admin] = ["url", "admin"].map(|name| proxy.ready()[name].as_str().unwrap().to_owned());
        let target =
            ["--target", &url, "--admin", &admin, "--header", "X-User: {key}", "--read-ratio", reads];
        let shape = ["--rate", "20", "--duration", "2s", "--keys", "9", "--max-error-rate", "1"];
        let reload = ["--at", "1s=cp next.yaml proxy.yaml && ringway reload"];
        let run = LoadRun::in_dir(dir.path(), &[&target[..], &shape, &reload].concat());
        assert_eq!(run.json["keys_moved"]["moved"].as_u64(), moved, "{route}, {reads}: {}", run.printed);
    }
}

#[test]
fn action_that_is_an_unset_or_empty_variable_fails() {
    let dir = tempfile::tempdir().unwrap();
    load(dir.path(), &["--at=0s=${NO_ACTION}"]).expect(FAILED, "NO_ACTION: ");
    load_with(dir.path(), &[("NO_ACTION", "")], &["--at=0s=${NO_ACTION}"])
        .expect(BAD_INPUT, "$NO_ACTION is empty");
    load(dir.path(), &["--at=0s=${NO_ACTION:-true}"]).expect(0, "");
}

#[test]
fn output_of_a_command_has_the_names_of_variables_in_place_of_their_values() {
    let dir = tempfile::tempdir().unwrap();
    let variables = [("PW", "s3cr3t-a\ns3cr3t-b"), ("DEPLOY_TOKEN", "s3cr3t-a-c"), ("REGION", "europe")];
    for flag in ["--at=0s=", "--setup="] {
        let command = format!("{flag}echo $PW $(printenv DEPLOY_TOKEN REGION); false");
        let run = load_with(dir.path(), &variables, &[&command])
            .expect(FAILED, "${PW} ${PW} ${DEPLOY_TOKEN} europe");
        assert!(!format!("{}{}{}", run.printed, run.page, run.json).contains("s3cr3t"), "{}", run.json);
    }
}

#[test]
fn plain_words_of_headers_are_hidden_only_as_credentials_or_whole_values() {
    let dir = tempfile::tempdir().unwrap();
    let shown = "ringway servers localhost tenant-1 Bearer session";
    let run = load(
        dir.path(),
        &[
            "--header=X-Client: ringway a1b2c3d4",
            "--header=X-Role: server",
            "--header=Host: localhost",
            "--header=X-User: tenant-{key}",
            "--header=Authorization: Bearer swordfish",
            "--header=Cookie: session=letmein",
            &format!("--at=0s=echo {shown} a1b2c3d4 server -pswordfish letmein"),
        ],
    );
    assert_eq!(run.json["actions"][0]["output"], format!("{shown} (hidden) (hidden) -p(hidden) (hidden)"));
}
