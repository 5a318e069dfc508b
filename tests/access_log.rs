//! The access log of a real proxy: in a file that is rotated, on standard output, and on a disk that is full.

use std::fs;
use std::path::Path;

use crate::support::{Client, Cluster, Process, Proxy, eventually, run};
use serde_json::{Value, json};

/// Starts a proxy with these settings of `access_log`.
fn start_logging_proxy(cluster: &Cluster, name: &str, settings: &str) -> Proxy {
    cluster.proxy_with(name, &format!("access_log: {{ {settings} }}\n"))
}

/// The complete lines of a file, each parsed as JSON.
fn lines(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap_or_default();
    // The last line may be incomplete.
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    complete
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}")))
        .collect()
}

fn targets(lines: &[Value]) -> Vec<&str> {
    lines.iter().map(|line| line["target"].as_str().expect("a target")).collect()
}

/// The value of the proxy's metric `ringway_access_log_NAME`.
fn counted(proxy: &Proxy, name: &str) -> u64 {
    let metrics = Client::new().get(&format!("{}/metrics", proxy.admin)).text();
    let prefix = format!("ringway_access_log_{name} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
    value.unwrap_or_else(|| panic!("no {name} in\n{metrics}")).parse().expect("a number")
}

#[test]
fn access_log_is_reopened_on_sighup_and_flushed_at_shutdown() {
    let cluster = Cluster::start(2);
    let (file, old) = (cluster.dir.path().join("access.log"), cluster.dir.path().join("access.log.1"));
    let mut proxy =
        start_logging_proxy(&cluster, "rotated", &format!("format: json, to: {}", file.display()));
    let client = Client::new();
    assert_eq!(client.put(&format!("{}/kv/one", proxy.url), b"12345").status, 201);
    assert_eq!(client.get(&format!("{}/kv/one?q=%22%0A", proxy.url)).text(), "12345");
    assert_eq!(client.get(&format!("{}/nowhere", proxy.url)).status, 404);
    eventually("three lines", || (lines(&file).len() == 3).then_some(()));

    fs::rename(&file, &old).expect("rename");
    proxy.process.signal("HUP");
    proxy.process.wait_for_output("the access log was opened anew");
    assert_eq!(client.get(&format!("{}/kv/after", proxy.url)).status, 404);
    // No wait before the stop: the process writes its buffered lines when it ends.
    proxy.process.stop();

    let before = lines(&old);
    assert_eq!(targets(&before), ["/kv/one", "/kv/one?q=%22%0A", "/nowhere"]);
    let fields =
        |line: &Value, names: &[&str]| -> Value { names.iter().map(|name| line[*name].clone()).collect() };
    let put = fields(&before[0], &["method", "status", "attempts", "reason", "end"]);
    assert_eq!(put, json!(["PUT", 201, 1, null, "complete"]));
    let get = fields(&before[1], &["method", "status", "bytes", "node"]);
    assert_eq!(get, json!(["GET", 200, 5, cluster.owner_of("one")]));
    assert_eq!(fields(&before[2], &["status", "route", "reason"]), json!([404, null, "no_route"]));
    assert_eq!(targets(&lines(&file)), ["/kv/after"]);
}

#[test]
fn access_log_lines_are_valid_json_despite_special_characters_in_requests() {
    let cluster = Cluster::start(1);
    let proxy = start_logging_proxy(&cluster, "stdout", "to: stdout");
    let client = Client::new();
    for n in 0..50 {
        let hostile = [("x-request-id", "\"} \\ {\"status\":200}")];
        let url = format!("{}/kv/k{n}?%22%5C%0d%0a", proxy.url);
        assert_eq!(client.send("GET", &url, &hostile, b"").status, 404);
    }
    let out = cluster.dir.path().join("stdout.out");
    let (seen, _) = eventually("fifty lines", || Some(lines(&out)).filter(|lines| lines.len() == 50));
    for (n, line) in seen.iter().enumerate() {
        assert!(
            line["target"].as_str().is_some_and(|target| target.starts_with(&format!("/kv/k{n}?"))),
            "{line}"
        );
        assert_eq!(line["request_id"], "\"} \\ {\"status\":200}");
        assert_eq!(line["status"], 404);
    }
}

#[test]
fn access_log_line_in_common_format_has_client_address_time_request_and_status() {
    let cluster = Cluster::start(1);
    let file = cluster.dir.path().join("access.log");
    let proxy = start_logging_proxy(&cluster, "common", &format!("format: common, to: {}", file.display()));
    assert_eq!(Client::new().put(&format!("{}/kv/a", proxy.url), b"x").status, 201);
    let (text, _) =
        eventually("a line", || fs::read_to_string(&file).ok().filter(|text| text.ends_with('\n')));
    let (head, rest) = text.trim_end().split_once('[').expect("a time");
    assert_eq!(head, "127.0.0.1 - - ");
    assert!(rest.ends_with(" +0000] \"PUT /kv/a HTTP/1.1\" 201 -"), "{text}");
}

#[test]
fn full_disk_drops_access_log_lines_and_fails_no_request() {
    let cluster = Cluster::start(1);
    let proxy = start_logging_proxy(&cluster, "full", "to: /dev/full");
    let client = Client::new();
    for n in 0..20 {
        assert_eq!(client.put(&format!("{}/kv/k{n}", proxy.url), b"x").status, 201);
        // The test waits here four times, so the log cannot write all lines at once: it tries at least four writes.
        if n % 5 == 0 {
            eventually("the line was dropped", || (counted(&proxy, "dropped_total") > n).then_some(()));
        }
    }
    eventually("all are dropped", || (counted(&proxy, "dropped_total") == 20).then_some(()));
    assert_eq!(counted(&proxy, "lines_total"), 0);
    assert!(counted(&proxy, "write_errors_total") >= 4);
    // The finding about the log begins with the same words, and is logged at a time of its own.
    let writers_error = "the access log cannot be written: lines are dropped";
    let log = proxy.process.log_with(writers_error);
    assert_eq!(log.matches(writers_error).count(), 1, "once a minute: {log}");
}

#[test]
fn unwritable_access_log_path_is_an_error_with_a_remedy() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("proxy.yaml");
    let yaml = |to: &str| {
        format!(
            "{}listen: {{ data: \"127.0.0.1:0\", admin: \"127.0.0.1:0\", gossip: \"127.0.0.1:0\" }}\n\
             routes: [ {{ match: {{ path: \"/kv/{{key}}\" }}, key: {{ path: key }} }} ]\naccess_log: {{ to: {to} }}\n",
            crate::support::cluster_yaml("test")
        )
    };
    // The directory exists, but no file can be created in it.
    fs::write(&file, yaml("/proc/access.log")).expect("proxy file");
    let ended = run(&["proxy", file.to_str().expect("UTF-8 path")]);
    let printed = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{printed}");
    assert!(printed.contains("cannot open the access log `/proc/access.log`"), "{printed}");
    assert!(printed.contains("`access_log.to` must name a file in a directory"), "{printed}");

    fs::write(&file, yaml("/no/such/directory/access.log")).expect("proxy file");
    let ended = run(&["proxy", file.to_str().expect("UTF-8 path")]);
    let printed = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(2), "{printed}");
    assert!(printed.contains("access_log.to: the directory `/no/such/directory`"), "{printed}");
}

#[test]
fn proxy_and_node_keep_serving_requests_after_sighup() {
    let mut cluster = Cluster::start(1);
    let client = Client::new();
    let still_serves = |process: &mut Process, url: &str| {
        process.signal("HUP");
        process.wait_for_output("SIGHUP: log files are opened anew, and certificates read");
        assert_eq!(client.get(&format!("{url}/kv/absent")).status, 404);
    };
    still_serves(&mut cluster.proxy.process, &cluster.proxy.url);
    let node = &mut cluster.nodes[0];
    still_serves(&mut node.process, &node.url);
}

#[test]
fn access_log_of_a_node_has_only_requests_forwarded_to_other_nodes() {
    let mut cluster = Cluster::start(2);
    let [own, others] =
        ["n1", "n2"].map(|id| (0..).map(|n| format!("key-{n}")).find(|key| cluster.owner_of(key) == id));
    let (own, others) = (own.expect("a key of n1"), others.expect("a key of n2"));
    let (file, old) =
        (cluster.dir.path().join("node-access.log"), cluster.dir.path().join("node-access.log.1"));
    let yaml = cluster.dir.path().join("n1.yaml");
    let settings = fs::read_to_string(&yaml).expect("the node's file");
    fs::write(&yaml, format!("{settings}access_log: {{ to: {} }}\n", file.display()))
        .expect("the node's file");
    cluster.node("n1").process.stop();
    cluster.restart("n1");

    let client = Client::new();
    let node = cluster.node("n1");
    assert_eq!(client.put(&format!("{}/kv/{own}", node.url), b"x").status, 201);
    assert_eq!(client.put(&format!("{}/kv/{others}", node.url), b"x").status, 201);
    let (seen, _) = eventually("a line", || Some(lines(&file)).filter(|lines| !lines.is_empty()));
    let [line] = seen.as_slice() else { panic!("one of the two was sent on: {seen:?}") };
    let target = format!("/kv/{others}");
    assert_eq!((line["target"].as_str(), line["node"].as_str()), (Some(target.as_str()), Some("n2")));

    fs::rename(&file, &old).expect("rename");
    node.process.signal("HUP");
    node.process.wait_for_output("the access log was opened anew");
    assert_eq!(client.get(&format!("{}/kv/{others}", node.url)).text(), "x");
    node.process.stop();
    assert_eq!((lines(&old).len(), targets(&lines(&file))), (1, vec![target.as_str()]));
}
