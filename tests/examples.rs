//! The scripts in examples/, and the Compose file. A script checks its own results, and fails if one is wrong.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Process, TIMEOUT, finish, finish_with, ringway, succeed};

#[test]
#[ignore = "needs Prometheus and Python"]
fn prometheus_example_scrapes_the_proxy_and_raises_no_alert() {
    assert_prints("prometheus", "alerts, and none fires");
}

#[test]
#[ignore = "needs Python and Redis"]
fn redis_example_shards_keys_over_three_servers() {
    assert_prints("redis", "r3 has ");
}

#[test]
#[ignore = "needs Python"]
fn grpc_example_shards_tenants_and_counts_statuses() {
    assert_prints("grpc", "code=\"UNIMPLEMENTED\"} 1");
}

#[test]
#[ignore = "needs Python"]
fn own_store_example_finds_all_keys_after_a_join_and_a_drain() {
    assert_prints("own-store", "blob-1 is empty");
}

#[test]
#[ignore = "needs nginx and Python"]
fn webdav_example_fails_no_request_in_a_join_and_a_drain() {
    assert_prints("webdav", "Every file is right, and at exactly one store");
}

#[test]
#[ignore = "needs Python"]
fn tenants_example_moves_a_tenant_with_its_data() {
    assert_prints("tenants", "acme     -> south");
}

#[test]
#[ignore = "needs Python"]
fn tenant_lock_refuses_late_writes_and_no_acknowledged_write_is_lost() {
    assert_script_prints("tenants/faults.py", "No acknowledged write is lost");
}

#[test]
#[ignore = "needs Python"]
fn python_client_example_counts_each_concurrent_increment_once() {
    assert_prints("python-client", "The counter is 100");
}

#[test]
#[ignore = "needs ccache and Python"]
fn ccache_example_shares_an_object_file() {
    assert_prints("ccache", "got its object file from the store");
}

#[test]
#[ignore = "needs Python"]
fn ctrl_c_ends_the_processes_of_an_example_and_deletes_its_state() {
    let (logs, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let command = script("tenants/run", state.path());
    let mut example = Process::start_without_ready_file(command, logs.path(), "example", &[]);
    example.wait_for_output("Ctrl-C ends");
    assert_eq!(processes_in(state.path()), 4, "the store, a proxy and two backends");
    example.signal("INT");
    assert!(example.wait().success());
    assert_nothing_is_left(state.path());
}

#[test]
#[ignore = "needs Python"]
fn failing_example_names_the_cause_and_leaves_nothing_behind() {
    for (program, cause) in [("false", "store has ended with code 1"), ("/missing", "RINGWAY is /missing")] {
        let state = tempfile::tempdir().unwrap();
        let mut command = script("tenants/run", state.path());
        command.arg("--once").env("RINGWAY", program);
        let output = finish(command);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains(cause), "no {cause:?}: {error}");
        assert_nothing_is_left(state.path());
    }
}

/// No container engine is needed, and no container starts.
#[test]
#[ignore = "needs docker-compose"]
fn compose_file_is_valid_and_mounts_existing_files() {
    let folder = in_examples("prometheus");
    let file = folder.join("compose.yaml");
    let mut compose = Command::new("docker-compose");
    compose.arg("--file").arg(&file).args(["config", "--quiet"]);
    succeed(compose);

    let text = fs::read_to_string(&file).unwrap();
    let mounts: Vec<&str> = text.split([' ', '"', '\n']).filter(|word| word.ends_with(":ro")).collect();
    assert!(!mounts.is_empty(), "{text}");
    for mount in mounts {
        let (source, _) = mount.split_once(':').unwrap();
        assert!(folder.join(source).is_file(), "{source} does not exist");
    }
}

fn assert_prints(example: &str, expected: &str) {
    assert_script_prints(&format!("{example}/run"), expected);
}

/// Runs a script with `--once`, and expects success and this text.
fn assert_script_prints(name: &str, expected: &str) {
    let state = tempfile::tempdir().expect("a temporary directory");
    let mut command = script(name, state.path());
    command.arg("--once");
    // Each step has a time limit of its own, after which the script prints the logs of its processes.
    let output = finish_with(command, 3 * TIMEOUT, b"");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{name}: {}\n{stdout}{stderr}", output.status);
    assert!(stdout.contains(expected), "no {expected:?}: {stdout}");
    assert_nothing_is_left(state.path());
}

/// A script below examples/. It uses the built binary, and makes its temporary directory in `state`.
fn script(name: &str, state: &Path) -> Command {
    let mut command = Command::new(in_examples(name));
    command.env("RINGWAY", ringway().get_program()).env("TMPDIR", state);
    command
}

fn in_examples(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples").join(name)
}

fn assert_nothing_is_left(state: &Path) {
    assert_eq!(processes_in(state), 0, "processes of the example still run");
    let files: Vec<_> = fs::read_dir(state).expect("the directory of the state").collect();
    assert!(files.is_empty(), "files of the example are left: {files:?}");
}

/// The number of processes whose working directory is below `dir`, also if that working directory is deleted.
fn processes_in(dir: &Path) -> usize {
    let dir = dir.canonicalize().expect("an existing directory");
    let processes = fs::read_dir("/proc").expect("/proc").flatten();
    let directories = processes.filter_map(|process| fs::read_link(process.path().join("cwd")).ok());
    directories.filter(|directory| directory.starts_with(&dir)).count()
}
