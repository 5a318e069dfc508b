//! `--scenario`, the scenarios in examples/rebalance, and `--compare`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpStream;
use std::path::Path;

use ringway_testkit::ports::free_port;

use super::server::{Fault, Server};
use super::{BAD_INPUT, FAILED, LoadRun, text};
use crate::support::{ringway, run, run_ok};

/// Runs an example on free ports. A busy machine may exceed its thresholds, so only the audit and the actions count.
///
/// On a busy machine, an action may also outlast its time. The example then runs again with longer times.
fn example(dir: &Path, name: &str, proxy: &str, more: &[&str]) -> LoadRun {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/rebalance");
    for script in ["servers.py", "store.py"] {
        std::os::unix::fs::symlink(examples.join(script), dir.join(script)).unwrap();
    }
    let (scenario, file) =
        (fs::read_to_string(examples.join(format!("{name}.yaml"))).unwrap(), dir.join("s.yaml"));
    let mut factor = 1;
    loop {
        fs::write(&file, String::from_iter(scenario.lines().map(|line| stretched(line, factor) + "\n")))
            .unwrap();
        let run = run_scenario(dir, &file, proxy, more);
        if factor == 4 || !has_late_action(&run) {
            return run.expect(0, "\nok\n");
        }
        // A repeat must not hide wrong data. Only the servers of `servers.yaml` may miss values.
        let is_clean =
            || run.count("/absent") == 0 && run.printed.contains(" 0 lost, 0 stale, 0 phantom, 0 against");
        assert!(name == "servers" || is_clean(), "{}", run.printed);
        factor *= 2;
    }
}

/// A line of a scenario with a multiple of its duration, or of its action's time.
fn stretched(line: &str, factor: u32) -> String {
    let with_time = ["duration: ", "  "].into_iter().find_map(|start| {
        let (seconds, rest) = line.strip_prefix(start)?.split_once('s')?;
        Some(format!("{start}{}s{rest}", seconds.parse::<u32>().ok()? * factor))
    });
    with_time.unwrap_or_else(|| line.to_owned())
}

/// Whether an action has ended less than a second before the next one, or before the end of the load.
fn has_late_action(run: &LoadRun) -> bool {
    let (Some(actions), Some(series)) = (run.json["actions"].as_array(), run.json["series"].as_array())
    else {
        return false;
    };
    let seconds = |name: &'static str| actions.iter().filter_map(move |action| action[name].as_f64());
    let ends = seconds("at_seconds").zip(seconds("took_seconds")).map(|(at, took)| at + took);
    ends.zip(seconds("at_seconds").skip(1).chain([series.len() as f64])).any(|(end, next)| end + 1.0 > next)
}

fn run_scenario(dir: &Path, file: &Path, proxy: &str, more: &[&str]) -> LoadRun {
    (1..=4).for_each(|server| fs::write(dir.join(format!("s{server}.log")), "").unwrap());
    let (mut command, port) = (ringway(), free_port());
    command.env("PORT", port.to_string()).env("ADMIN_PORT", free_port().to_string());
    command.env("PROXY", proxy).env("REQUEST_LOGS", dir);
    let flags = ["--scenario", text(file), "--without", "max_error_rate", "--without", "max_miss_rate"];
    let run = LoadRun::of(command, dir, &[&flags[..], more].concat());
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "the proxy ends with the run");
    run
}

#[test]
fn cluster_scenario_moves_keys_without_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    let run = example(dir.path(), "cluster", "", &["--rate", "50", "--keys", "200"]);
    assert_eq!([run.count("/absent"), run.count("/lost"), run.count("/keys_moved/compared")], [0, 0, 200]);
    assert!(run.count("/keys_moved/moved") > 0 && run.count("/partitions_moved") > 0, "{}", run.printed);
    assert!(run.page.contains("</i>n5</span>"), "the plot of the servers has the drained node");
}

#[test]
fn demo_scenario_needs_no_file_and_yields_to_one() {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::start(Fault::None));
    let flags = format!(
        "--scenario demo --target http://{} --duration 50ms --keys 5 --without setup --without at --without admin",
        server.address
    );
    let requests = || LoadRun::in_dir(dir.path(), &Vec::from_iter(flags.split(' '))).count("/requests");
    assert_eq!(requests(), 10);
    fs::write(dir.path().join("demo"), "rate: 20").unwrap();
    assert_eq!(requests(), 1);
}

#[test]
#[ignore = "needs Redis"]
fn redis_scenario_restarts_a_server_without_a_miss_or_a_moved_key() {
    let dir = tempfile::tempdir().unwrap();
    let run = example(dir.path(), "redis", "", &["--rate", "100", "--keys", "200"]);
    assert_eq!([run.count("/absent"), run.count("/lost"), run.count("/keys_moved/compared")], [0, 0, 200]);
    assert_eq!([0, 1].map(|at| run.count(&format!("/actions/{at}/cost/keys_moved/moved"))), [0, 0]);
    let held =
        run.json["series"].as_array().unwrap().iter().map(|second| second["held"].as_f64().unwrap_or(0.0));
    assert!(held.sum::<f64>() > 0.0, "commands wait for the stopped server");
    assert!(run.page.contains("r2</span>"), "the plot of the servers has the restarted one");
}

#[test]
#[ignore = "needs Redis"]
fn redis_scenario_with_a_join_moves_a_quarter_of_the_keys_without_a_miss() {
    let dir = tempfile::tempdir().unwrap();
    let run = example(dir.path(), "redis-join", "", &["--rate", "100", "--keys", "400"]);
    assert_eq!([run.count("/absent"), run.count("/lost"), run.count("/keys_moved/compared")], [0, 0, 400]);
    assert!((70..130).contains(&run.count("/keys_moved/moved")), "{}", run.printed);
}

#[test]
#[ignore = "needs HAProxy, nginx and Python"]
fn servers_scenario_reports_the_misses_and_moved_keys_that_the_servers_count_behind_each_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let files = std::thread::scope(|scope| {
        let dir = dir.path();
        let runs = ["ringway", "nginx", "haproxy"].map(|proxy| scope.spawn(move || check_counts(dir, proxy)));
        runs.map(|run| run.join().unwrap())
    });
    let page = dir.path().join("all.html");
    let printed = run_ok(&["load", "--compare", &files[0], &files[1], &files[2], "--report", text(&page)]);
    assert_eq!(Vec::from_iter(printed.split_whitespace().take(3)), ["ringway", "nginx", "haproxy"]);
    // A busy machine stretches some of the runs.
    let differs = printed.replace("`duration_seconds` differs", "").contains("differs");
    assert!(printed.contains("s: servers.py kill s2\n") && !differs, "{printed}");
    assert!(fs::read_to_string(page).unwrap().contains("Backends of haproxy"));
}

/// Runs the scenario behind a proxy, and returns the name of its JSON file.
fn check_counts(parent: &Path, proxy: &str) -> String {
    const KEYS: u64 = 60;
    let dir = parent.join(proxy);
    fs::create_dir(&dir).unwrap();
    let run = example(&dir, "servers", proxy, &["--rate", "100", "--keys", &KEYS.to_string()]);
    let logs =
        ["s1", "s2", "s3", "s4"].map(|name| fs::read_to_string(dir.join(format!("{name}.log"))).unwrap());
    // The time, the server and the path of each request, in the order of their times.
    let (mut requests, mut misses) = (BTreeSet::new(), 0);
    for (server, log) in logs.iter().enumerate() {
        for words in
            log.lines().map(|line| Vec::from_iter(line.split(' '))).filter(|it| it[2].starts_with("/kv/"))
        {
            requests.insert((words[0].parse::<u64>().unwrap(), server, words[2]));
            misses += u64::from(words[3] == "404");
        }
    }
    assert_eq!(run.count("/absent"), misses, "{proxy}");
    let killed_at = requests.iter().rfind(|(_, server, _)| *server == 1).unwrap().0;
    let last_until =
        |end| BTreeMap::from_iter(requests.iter().filter(|it| it.0 <= end).map(|it| (it.2, it.1)));
    let first = BTreeMap::from_iter(requests.iter().rev().map(|(_, server, path)| (*path, *server)));
    for (action, servers) in [first, last_until(killed_at), last_until(u64::MAX)].windows(2).enumerate() {
        let counted = servers[0].iter().filter(|(path, server)| servers[1][*path] != **server).count() as u64;
        let [moved, compared] =
            ["moved", "compared"].map(|it| run.count(&format!("/actions/{action}/cost/keys_moved/{it}")));
        // On a busy machine, a key may get no request between the effect of an action and the next action.
        let possible = moved..=moved + (KEYS - compared);
        assert!(moved > 0 && possible.contains(&counted), "{proxy}: {counted}: {}", run.printed);
    }
    let file = parent.join(format!("{proxy}.json"));
    fs::rename(dir.join("load.json"), &file).unwrap();
    text(&file).to_owned()
}

#[test]
fn flags_replace_the_settings_of_a_scenario_however_it_was_saved() {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::start(Fault::None));
    let file = "target: [http://127.0.0.1:1]\nrate: 40\nduration: 250ms\nvalue-bytes: ${UNSET_SIZE:-64}\nworkload: c\n\
                audit: yes\nsetup: exit 1\nheader: { X-User: '{key}' }\nkeys_file: none\nat:\n  - 0s: echo ${RUN_DIR:+set}\n";
    let flags = format!(
        "--scenario s.yaml --target http://{} --read-ratio 0 --keys 7 --without setup",
        server.address
    );
    for file in [file.to_owned(), format!("\u{feff}{}", file.replace('\n', "\r\n"))] {
        fs::write(dir.path().join("s.yaml"), file).unwrap();
        let run = LoadRun::in_dir(dir.path(), &Vec::from_iter(flags.split(' '))).expect(0, " 0 lost");
        let counts =
            ["/by_method/write/requests", "/options/value_bytes", "/options/keys"].map(|it| run.count(it));
        assert_eq!((counts, &run.json["options"]["headers"][0]), ([10, 64, 7], &"X-User".into()));
        assert_eq!(run.json["actions"][0]["output"], "set");
    }
}

#[test]
fn each_problem_of_a_scenario_is_reported_with_its_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = "rates: 5\nduration: 5 miles\nheader:\n  X-User: {key}\n  X-Token: \"s3cr3t\\n\"\naudit: maybe\nat: {soon: ls}\n";
    fs::write(dir.path().join("s.yaml"), file).unwrap();
    let printed =
        LoadRun::in_dir(dir.path(), &["--scenario", "s.yaml"]).expect(BAD_INPUT, "write `rate`").printed;
    for line in [1, 2, 4, 5, 6, 7] {
        assert!(printed.contains(&format!("s.yaml:{line}:")), "line {line}: {printed}");
    }
    assert!(printed.contains("in quotes") && !printed.contains("s3cr3t"), "{printed}");
}

/// A short load from a scenario whose first line is this setting.
fn load_with_setting(setting: &str, more: &[&str]) -> LoadRun {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::start(Fault::None));
    let file = format!("{setting}\ntarget: http://{}\nduration: 10ms\n", server.address);
    fs::write(dir.path().join("s.yaml"), file).unwrap();
    LoadRun::in_dir(dir.path(), &[&["--scenario", "s.yaml"], more].concat())
}

#[test]
fn empty_setting_of_a_scenario_is_refused() {
    for setting in ["max_error_rate:", "audit: ~", "p99: # soon", "at:\n  -"] {
        load_with_setting(setting, &[]).expect(BAD_INPUT, "has an empty value");
    }
    load_with_setting("max_miss_rate: ''", &[]).expect(BAD_INPUT, "s.yaml:1:");
}

#[test]
fn p99_without_a_unit_is_refused_in_a_scenario_and_gets_a_warning_as_a_flag() {
    load_with_setting("p99: 100", &[]).expect(BAD_INPUT, "write `100ms`");
    load_with_setting("max_error_rate: ${UNSET_RATE:-}", &["--p99", "100"])
        .expect(0, "--p99 100 means 100 seconds");
}

#[test]
fn comparison_fails_if_a_run_has_failed_and_takes_no_threshold() {
    let (dir, server) = (tempfile::tempdir().unwrap(), Server::start(Fault::None));
    let target = format!("--target=http://{}", server.address);
    let [good, bad] = [("1h", 0), ("0.001ms", FAILED)].map(|(p99, code)| {
        LoadRun::in_dir(dir.path(), &[&target, "--duration=10ms", "--p99", p99]).expect(code, "");
        let file = dir.path().join(format!("{code}.json"));
        fs::rename(dir.path().join("load.json"), &file).unwrap();
        file
    });
    let code = |more: &[&str]| run(&[&["load", "--compare", text(&good)], more].concat()).status.code();
    assert_eq!([code(&[text(&good)]), code(&[text(&bad)])], [Some(0), Some(FAILED)]);
    for threshold in ["--p99=1ms", "--max-error-rate=0", "--max-miss-rate=0", "--audit"] {
        assert_eq!(code(&[text(&good), threshold]), Some(BAD_INPUT), "{threshold}");
    }
}
