//! The metrics of running processes, as Prometheus scrapes them.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::plain::{Server, in_front_of, ok, with_file};
use crate::support::{Client, Cluster, TIMEOUT, addr_of, eventually, finish_with, free_port};

/// The page that describes every metric, relative to the package.
const PAGE: &str = "../../docs/reference/metrics.md";
/// If this environment variable is set, the test writes the page instead of comparing it. `cargo xtask docs` sets it.
const WRITE: &str = "RINGWAY_WRITE_METRICS_PAGE";

fn value(metrics: &str, series: &str) -> f64 {
    let line =
        metrics.lines().find(|line| line.strip_prefix(series).is_some_and(|rest| rest.starts_with(' ')));
    let line = line.unwrap_or_else(|| panic!("no {series} in\n{metrics}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs Prometheus"]
fn metrics_pass_promtool_and_count_each_successful_write() {
    let cluster = Cluster::start(2);
    let client = Client::new();
    for i in 0..50 {
        assert_eq!(client.put(&format!("{}/kv/key{i}", cluster.proxy.url), b"x").status, 201);
    }
    assert_eq!(client.get(&format!("{}/kv/absent", cluster.proxy.url)).status, 404);
    assert_eq!(client.get(&format!("{}/nowhere", cluster.proxy.url)).reason(), "no_route");

    for admin in [&cluster.proxy.admin, &cluster.nodes[0].admin] {
        let answer = client.get(&format!("{admin}/metrics"));
        assert!(answer.header("content-type").starts_with("text/plain; version=0.0.4"));
        // `promtool` is part of Debian's package `prometheus`; `cargo xtask test` installs it.
        let mut promtool = Command::new("promtool");
        promtool.args(["check", "metrics"]);
        let output = finish_with(promtool, TIMEOUT, &answer.body);
        let printed = [output.stdout, output.stderr].concat();
        assert!(output.status.success() && printed.is_empty(), "{}", String::from_utf8_lossy(&printed));
    }

    let metrics = client.get(&format!("{}/metrics", cluster.proxy.admin)).text();
    let writes: f64 = metrics
        .lines()
        .filter(|l| {
            l.starts_with("ringway_requests_total{") && l.contains("method=\"write\"") && l.contains("2xx")
        })
        .map(|l| l.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum();
    assert_eq!(writes, 50.0, "{metrics}");
    assert_eq!(value(&metrics, "ringway_members{state=\"alive\"}"), 3.0);
    let served = value(&metrics, "ringway_partitions{state=\"served\"}");
    assert_eq!(served, f64::from(crate::support::PARTITIONS));
    assert_eq!(value(&metrics, "ringway_map_epochs"), 0.0, "derived ownership fences nothing");
    assert!(value(&metrics, "ringway_map_age_seconds") < 60.0);
    for name in ["ringway_build_info", "ringway_request_duration_seconds_count", "ringway_held_requests"] {
        assert!(metrics.lines().any(|line| line.starts_with(name)), "{name}");
    }
    assert!(!metrics.contains("key1"), "no key is ever a label");
    for name in ["cpu_seconds_total", "open_fds", "max_fds", "resident_memory_bytes", "start_time_seconds"] {
        assert!(value(&metrics, &format!("process_{name}")) > 0.0, "{name}");
    }
}

fn scrape(admin: &str) -> String {
    Client::new().get(&format!("{admin}/metrics")).text()
}

#[test]
fn byte_counters_equal_what_the_server_read_and_wrote_in_requests_and_tunnels() {
    let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let server_counts = Arc::clone(&counts);
    let respond = move |request: &str| {
        let response = match request.split(' ').nth(1).unwrap_or_default() {
            "/users/1/socket" => {
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
                    .to_owned()
            }
            "/users/1/large" => ok(&"x".repeat(300_000), ""),
            "/in-tunnel" => "pong.".to_owned(),
            _ => return ok("a health check", ""),
        };
        server_counts[0].fetch_add(request.len(), Ordering::SeqCst);
        server_counts[1].fetch_add(response.len(), Ordering::SeqCst);
        response
    };
    let server = Server::answering("web-1", SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(respond));
    let dir = tempfile::tempdir().unwrap();
    let proxy = in_front_of(dir.path(), &[&server], "");

    assert_eq!(Client::new().put(&format!("{}/users/1/large", proxy.url), &vec![b'y'; 200_000]).status, 200);
    let mut tunnel = TcpStream::connect(addr_of(&proxy.url)).unwrap();
    let upgrade =
        "GET /users/1/socket HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    for (message, end) in [(upgrade, "\r\n\r\n"), ("PING /in-tunnel \r\n\r\n", "pong.")] {
        tunnel.write_all(message.as_bytes()).unwrap();
        let (mut answer, mut byte) = (Vec::new(), [0]);
        while !answer.ends_with(end.as_bytes()) {
            tunnel.read_exact(&mut byte).unwrap();
            answer.extend(byte);
        }
    }

    let metrics = scrape(&proxy.admin);
    let counted = ["sent", "received"].map(|direction| {
        value(&metrics, &format!("ringway_upstream_{direction}_bytes_total{{node=\"web-1\"}}"))
    });
    assert_eq!(counted, counts.each_ref().map(|count| count.load(Ordering::SeqCst) as f64));
}

/// Prometheus sees an increase only from one scrape to the next.
#[test]
fn failure_counters_of_every_node_exist_before_its_first_request() {
    let wait_for_zeros = |admin: &str, labels: &str| {
        let lines = [
            format!("\nringway_upstream_answers_total{{{labels},status=\"5xx\"}} 0\n"),
            format!("\nringway_upstream_failures_total{{{labels}}} 0\n"),
        ];
        eventually(&format!("{lines:?}"), || {
            let metrics = scrape(admin);
            lines.iter().all(|line| metrics.contains(line)).then_some(())
        });
    };
    let cluster = Cluster::start(2);
    wait_for_zeros(&cluster.proxy.admin, "node=\"n2\"");
    wait_for_zeros(&cluster.nodes[0].admin, "node=\"n2\"");

    let (server, dir) = (Server::start("web-1"), tempfile::tempdir().unwrap());
    let (address, file) = (server.address, dir.path().join("chat.yaml"));
    fs::write(&file, format!("chat-1: '{address}'\n")).unwrap();
    let text = format!(
        "backends: {{ list: {{ web-1: '{address}' }} }}\npools: {{ chat: {{ file: '{}', failover: true }} }}\n\
         routes: [{{ match: {{ path: /live }}, pool: chat }}, {{ key: {{ query: id }} }}]\n",
        file.display()
    );
    let proxy = with_file(dir.path(), &text);
    wait_for_zeros(&proxy.admin, "node=\"web-1\"");
    wait_for_zeros(&proxy.admin, "node=\"chat-1\",pool=\"chat\"");
}

/// The description of a metric, in a scrape or in a row of the page.
#[derive(Debug, Clone, Default, PartialEq)]
struct Metric {
    kind: String,
    /// Kinds of processes that expose the metric.
    members: BTreeSet<String>,
    labels: BTreeSet<String>,
    help: String,
}

impl Metric {
    fn row(&self, name: &str) -> String {
        let join = |words: &BTreeSet<String>| words.iter().cloned().collect::<Vec<_>>().join(", ");
        let help = self.help.replace('|', "\\|");
        format!("| `{name}` | {} | {} | {} | {help} |", self.kind, join(&self.members), join(&self.labels))
    }

    /// Reads a row of the page.
    fn of_row(row: &str) -> Option<(String, Self)> {
        let cells: Vec<&str> = row.strip_prefix("| `")?.strip_suffix(" |")?.splitn(5, " | ").collect();
        let [name, kind, members, labels, help] = cells[..] else { return None };
        let split =
            |words: &str| words.split(", ").filter(|word| !word.is_empty()).map(str::to_owned).collect();
        let metric = Self {
            kind: kind.to_owned(),
            members: split(members),
            labels: split(labels),
            help: help.replace("\\|", "|"),
        };
        Some((name.trim_end_matches('`').to_owned(), metric))
    }
}

/// Adds the metrics that a process exposes.
fn add_scrape(metrics: &mut BTreeMap<String, Metric>, member: &str, text: &str) {
    let mut family = String::new();
    for line in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            name.clone_into(&mut family);
            let metric = metrics.entry(family.clone()).or_default();
            help.clone_into(&mut metric.help);
            metric.members.insert(member.to_owned());
        } else if let Some((_, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            kind.clone_into(&mut metrics.entry(family.clone()).or_default().kind);
        } else if let Some((_, labels)) = line.split_once('{') {
            // A label's name stands before `="`.
            let names = labels.split("=\"").map(|part| part.rsplit([',', '"']).next().unwrap_or_default());
            let names = names.filter(|name| !name.is_empty() && !name.contains(['}', ' ']) && *name != "le");
            metrics.entry(family.clone()).or_default().labels.extend(names.map(str::to_owned));
        }
    }
}

/// The metrics of a proxy after a failed request to a pool, and after a Redis command. No server runs.
fn scrape_of_pools() -> String {
    let (dir, server, listener) = (tempfile::tempdir().unwrap(), free_port(), free_port());
    let text = format!(
        "router: {{ zone: a }}\npools:\n  web: {{ list: {{ w1: {{ address: '127.0.0.1:{server}', zone: a }} }} }}\n  \
         cache: {{ list: {{ r1: '127.0.0.1:{server}' }}, redis: {{ listen: '127.0.0.1:{listener}' }} }}\n\
         routes: [{{ pool: web }}]\nhold: {{ time: 100ms }}\n"
    );
    let proxy = with_file(dir.path(), &text);
    assert!(Client::new().get(&proxy.url).status >= 500);
    let mut redis = TcpStream::connect(("127.0.0.1", listener)).unwrap();
    redis.write_all(b"*1\r\n$4\r\nPING\r\n").unwrap();
    redis.read_exact(&mut [0]).unwrap();
    scrape(&proxy.admin)
}

#[test]
fn metrics_page_describes_every_scraped_metric() {
    let client = Client::new();
    let mut scraped = BTreeMap::new();
    for cluster in [Cluster::claimed(3), Cluster::start(2)] {
        for key in 0..20 {
            assert_eq!(client.put(&format!("{}/kv/key{key}", cluster.proxy.url), b"x").status, 201);
            // The node leads only some of these keys, and forwards requests for the others.
            assert_eq!(client.get(&format!("{}/kv/key{key}", cluster.nodes[0].url)).status, 200);
        }
        assert_eq!(client.get(&format!("{}/nowhere", cluster.proxy.url)).reason(), "no_route");
        for (member, admin) in [("proxy", &cluster.proxy.admin), ("node", &cluster.nodes[0].admin)] {
            add_scrape(&mut scraped, member, &client.get(&format!("{admin}/metrics")).text());
        }
    }
    add_scrape(&mut scraped, "proxy", &scrape_of_pools());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE);
    let page = fs::read_to_string(&path).unwrap();
    let mut described: BTreeMap<String, Metric> = page.lines().filter_map(Metric::of_row).collect();
    if std::env::var_os(WRITE).is_some() {
        for (name, metric) in scraped {
            let known = described.entry(name).or_default();
            let (members, labels) = (&known.members | &metric.members, &known.labels | &metric.labels);
            *known = Metric { members, labels, ..metric };
        }
        let introduction = page.lines().take_while(|line| Metric::of_row(line).is_none());
        let rows = described.iter().map(|(name, metric)| metric.row(name));
        let lines: Vec<String> = introduction.map(str::to_owned).chain(rows).collect();
        return fs::write(path, lines.join("\n") + "\n").unwrap();
    }
    let is_described = |(name, metric): &(&String, &Metric)| {
        described.get(*name).is_some_and(|row| {
            (&row.kind, &row.help) == (&metric.kind, &metric.help)
                && row.members.is_superset(&metric.members)
                && row.labels.is_superset(&metric.labels)
        })
    };
    let missing: Vec<String> = scraped
        .iter()
        .filter(|metric| !is_described(metric))
        .map(|(name, metric)| metric.row(name))
        .collect();
    assert!(
        missing.is_empty(),
        "docs/reference/metrics.md lacks these; write it by `cargo xtask docs`:\n{}",
        missing.join("\n")
    );
}
