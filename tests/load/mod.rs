//! What scripts may rely on when they run `ringway load`: its exit codes, and the files that it writes.
//!
//! `crates/program/load/tests/faults.rs` tests the audit and the counters. The tests here use the same faulty server.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod actions;
mod gates;
mod real_keys;
mod requests;
mod scenarios;
#[path = "../../crates/program/load/tests/server/mod.rs"]
#[expect(dead_code, reason = "only some of its faults are wanted here")]
mod server;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use self::server::{Fault, Server};
use crate::support::plain::{self, ok};
use crate::support::{TIMEOUT, finish_with, ringway, run, run_ok};
use serde_json::Value;

/// Exit code: an objective was missed, or the audit found a violation.
const FAILED: i32 = 1;
/// Exit code: the command line is unusable, and no request was sent.
const BAD_INPUT: i32 = 2;

/// A finished run: its exit code, its output, and the contents of both files.
struct LoadRun {
    code: Option<i32>,
    printed: String,
    json: Value,
    page: String,
}

impl LoadRun {
    /// Runs `ringway load` in `dir`, and has it write both files. They are empty if the run had no verdict.
    fn in_dir(dir: &Path, arguments: &[&str]) -> Self {
        Self::of(ringway(), dir, arguments)
    }

    fn of(mut command: Command, dir: &Path, arguments: &[&str]) -> Self {
        command
            .current_dir(dir)
            .args(["load", "--json", "load.json", "--report", "load.html"])
            .args(arguments);
        let output = finish_with(command, 3 * TIMEOUT, b"");
        let read = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
        Self {
            code: output.status.code(),
            printed: String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            json: serde_json::from_str(&read("load.json")).unwrap_or_default(),
            page: read("load.html"),
        }
    }

    #[track_caller]
    fn expect(self, code: i32, printed: &str) -> Self {
        assert!(
            self.code == Some(code) && self.printed.contains(printed),
            "{:?}: {}",
            self.code,
            self.printed
        );
        self
    }

    /// The number at a JSON pointer.
    #[track_caller]
    fn count(&self, pointer: &str) -> u64 {
        self.json
            .pointer(pointer)
            .and_then(Value::as_u64)
            .unwrap_or_else(|| panic!("{pointer}: {}", self.printed))
    }
}

/// Runs a short audited load against a server with this fault, and has it write both files.
fn load(fault: Fault, more: &[&str]) -> LoadRun {
    let server = Server::start(fault);
    let dir = tempfile::tempdir().unwrap();
    let [json, page] = ["load.json", "load.html"].map(|name| dir.path().join(name));
    let target = format!("http://{}", server.address);
    let shape = ["--rate", "1000", "--duration", "500ms", "--keys", "20", "--audit"];
    let files = ["--json", text(&json), "--report", text(&page)];
    let output = run(&[&["load", "--target", &target], &shape[..], &files[..], more].concat());
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    let read = |path| fs::read_to_string(path).unwrap_or_else(|error| panic!("{error}: {printed}"));
    LoadRun {
        code: output.status.code(),
        json: serde_json::from_str(&read(&json)).unwrap(),
        page: read(&page),
        printed: printed.clone(),
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

impl LoadRun {
    /// Fails unless the exit code, the output and both files say that the run passed.
    fn assert_passed(&self) {
        assert_eq!(self.code, Some(0), "{}", self.printed);
        assert!(self.printed.ends_with("ok\n") || self.printed.contains("\nok\n"), "{}", self.printed);
        assert_eq!((&self.json["passed"], &self.json["failures"]), (&true.into(), &Value::Array(vec![])));
        assert!(self.page.contains(">passed</span>"), "{}", self.printed);
        self.assert_files_complete();
    }

    /// Fails unless the exit code, the output and both files name this as the only reason for a failure.
    fn assert_failed_by(&self, why: &str) {
        assert_eq!(self.code, Some(FAILED), "{}", self.printed);
        let failures = self.json["failures"].as_array().unwrap();
        let [failure] = failures.as_slice() else { panic!("{why}: {failures:?}") };
        let failure = failure.as_str().unwrap();
        assert!(failure.contains(why), "{why}: {failure}");
        assert!(self.printed.contains(&format!("NOT OK: {failure}")), "{}", self.printed);
        assert_eq!(self.json["passed"], false);
        assert!(self.page.contains(">failed</span>") && self.page.contains(failure), "{failure}");
        self.assert_files_complete();
    }

    /// Fails unless the numbers are those of this run, and the page loads nothing from outside.
    fn assert_files_complete(&self) {
        assert_eq!((&self.json["version"], &self.json["requests"]), (&1.into(), &500.into()));
        let audited = self.json["audit"]["operations"].as_u64();
        assert!(audited > self.json["ok"].as_u64(), "{:#}", self.json);
        let page = self.page.trim_end();
        assert!(page.starts_with("<!DOCTYPE html>") && page.ends_with("</html>"), "{page}");
        assert!(page.contains("<svg") && page.contains("<style>"), "{page}");
        for outside in ["src=", "href=", "url(", "@import", "<link"] {
            assert!(!page.contains(outside), "{outside}");
        }
    }
}

#[test]
fn passed_load_run_gives_exit_code_0_and_writes_its_reports() {
    load(Fault::None, &[]).assert_passed();
    load(Fault::None, &["--max-error-rate", "0", "--p99", "20s"]).assert_passed();
}

#[test]
fn missed_load_objective_gives_exit_code_1() {
    // Failed requests up to `--max-error-rate` are no failure of the run.
    load(Fault::OverloadedEvery(50), &["--max-error-rate", "0.5"]).assert_passed();
    load(Fault::OverloadedEvery(50), &["--max-error-rate", "0.001"]).assert_failed_by("an error rate of 0.0");
    load(Fault::None, &["--p99", "0.001ms"]).assert_failed_by("a p99 of ");
}

#[test]
fn consistency_violation_in_a_load_run_gives_exit_code_1() {
    let outcome = load(Fault::DropsAfter(300), &[]);
    outcome.assert_failed_by(" lost, ");
    assert!(outcome.json["lost"].as_u64().unwrap() > 0, "{:#}", outcome.json);
    let violation = outcome.json["audit"]["violations"][0]["text"].as_str().unwrap();
    assert!(outcome.printed.contains(violation), "{violation}: {}", outcome.printed);
    // Without `--audit`, the load does not notice the lost writes.
    let server = Server::start(Fault::DropsAfter(300));
    let target = format!("http://{}", server.address);
    let output = run(&["load", "--target", &target, "--rate", "1000", "--duration", "500ms"]);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Takes ten seconds, because the audit retries an unreadable key for that long.
#[test]
fn load_run_with_keys_unreadable_at_its_end_gives_exit_code_1() {
    let outcome = load(Fault::OverloadedAfter(400), &[]);
    outcome.assert_failed_by("20 keys unreadable at the end");
    assert_eq!((&outcome.json["lost"], &outcome.json["audit"]["unread"]), (&0.into(), &20.into()));
}

#[test]
fn load_run_without_a_successful_request_gives_exit_code_1() {
    let closed_address = std::net::SocketAddr::from(([127, 0, 0, 1], ringway_testkit::ports::free_port()));
    let target = format!("http://{closed_address}");
    let load = ["load", "--target", &target, "--rate", "100", "--duration", "200ms"];
    let output = run(&load);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(FAILED), "{printed}");
    assert!(printed.contains("NOT OK: none of 20 requests succeeded"), "{printed}");
    assert!(!printed.ends_with("ok\n"), "{printed}");
    let allowed = run(&[&load[..], &["--max-error-rate", "1"]].concat());
    assert_eq!(allowed.status.code(), Some(0), "an error rate of 1 is allowed");
}

#[test]
fn load_run_with_half_of_its_requests_failed_gives_exit_code_1() {
    let server = Server::start(Fault::OverloadedEvery(2));
    let target = format!("http://{}", server.address);
    let load = ["load", "--target", &target, "--rate", "500", "--duration", "200ms"];
    let output = run(&load);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(FAILED), "{printed}");
    assert!(printed.contains(" of 100 requests failed; `--max-error-rate`"), "{printed}");
    let allowed = run(&[&load[..], &["--max-error-rate", "0.9"]].concat());
    assert_eq!(allowed.status.code(), Some(0), "an error rate of 0.9 is allowed");
}

#[test]
fn load_report_is_written_to_standard_output_if_its_file_name_is_a_dash() {
    let server = Server::start(Fault::None);
    let target = format!("http://{}", server.address);
    let dir = tempfile::tempdir().unwrap();
    let load = |more: &[&str]| {
        let mut command = crate::support::ringway();
        command.current_dir(dir.path());
        command.args(["load", "--target", &target, "--rate", "100", "--duration", "200ms"]).args(more);
        crate::support::finish(command)
    };
    let output = load(&["--json", "-"]);
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["requests"], 20);
    assert!(String::from_utf8_lossy(&output.stderr).contains("\nok\n"), "the text for people goes to stderr");
    assert!(load(&["--report", "-"]).stdout.starts_with(b"<!DOCTYPE html>"));
    assert_eq!(load(&["--report", "-", "--json", "-"]).status.code(), Some(BAD_INPUT));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "no file is named `-`");
}

#[test]
fn load_command_with_invalid_options_exits_with_code_2() {
    let server = Server::start(Fault::None);
    let target = format!("http://{}", server.address);
    for wrong in [["--max-error-rate", "2"], ["--p99", "5M"], ["--json", "/nowhere/load.json"]] {
        let output = run(&[&["load", "--target", &target], &wrong[..]].concat());
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(BAD_INPUT), "{wrong:?}: {printed}");
        assert!(output.stdout.is_empty() && !printed.is_empty(), "{wrong:?}: {printed}");
    }
}

#[test]
fn load_run_with_a_url_without_a_key_placeholder_sends_only_get_requests() {
    let respond = |head: &str| match head.starts_with("GET /users/7/cart?all HTTP/1.1\r\n") {
        true => ok("cart", ""),
        false => "HTTP/1.1 405 Method Not Allowed\r\ncontent-length: 0\r\n\r\n".to_owned(),
    };
    let server = plain::Server::answering("web-1", ([127, 0, 0, 1], 0).into(), Arc::new(respond));
    let target = format!("http://{}/users/7/cart?all", server.address);
    let load = ["load", "--target", &target, "--rate", "100", "--duration", "500ms"];
    let printed = run_ok(&[&load[..], &["--max-error-rate", "0"]].concat());
    let last: Vec<_> = printed.lines().rev().take(2).collect();
    assert!(
        last[0] == "ok" && last[1].starts_with("rate: ") && last[1].ends_with("(--rate 100)"),
        "{printed}"
    );
    let address = target.trim_end_matches("/users/7/cart?all");
    let refused = run(&["load", "--target", address, "--rate", "100", "--duration", "200ms"]);
    let printed = String::from_utf8_lossy(&refused.stdout);
    assert!(printed.contains("note: a target refuses writes; to send only GETs"), "{printed}");
    let refused = run(&[&load[..], &["--read-ratio", "0.5"]].concat());
    let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(BAD_INPUT) && printed.contains("gets reads only"), "{printed}");
}
