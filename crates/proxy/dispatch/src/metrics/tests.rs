//! From the workers' counters to the text of a scrape.

use std::collections::BTreeMap;
use std::time::Duration;

use super::worker::NODES_LABELLED_MAX;
use super::*;

/// Parses Prometheus text strictly: every sample must follow the HELP and TYPE lines of its family, and no series may
/// occur twice.
fn parse(text: &str) -> BTreeMap<String, f64> {
    let mut series = BTreeMap::new();
    let (mut help, mut family, mut kind) = (String::new(), String::new(), String::new());
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, sentence) = rest.split_once(' ').unwrap();
            assert!(sentence.ends_with('.'), "{line}");
            help = name.to_owned();
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, of) = rest.split_once(' ').unwrap();
            assert_eq!(name, help, "TYPE follows HELP");
            (family, kind) = (name.to_owned(), of.to_owned());
        } else {
            let (name, value) = line.rsplit_once(' ').unwrap();
            let base = name.split('{').next().unwrap();
            let suffixes: &[&str] = if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
            assert!(
                suffixes.iter().any(|suffix| base == format!("{family}{suffix}")),
                "{line} is not of {family}"
            );
            assert_eq!(kind == "counter", base.ends_with("_total"), "{line} is a {kind}");
            assert!(series.insert(name.to_owned(), value.parse().unwrap()).is_none(), "{line} comes twice");
        }
    }
    series
}

fn scrape(metrics: &Metrics) -> BTreeMap<String, f64> {
    parse(&metrics.encode().unwrap())
}

/// Metrics in which everything was used.
fn busy() -> Metrics {
    let metrics = Metrics::new("1.2.3", vec!["/kv/{key}".to_owned()]).unwrap();
    for index in 0..2 {
        let worker = metrics.worker(index);
        worker.request(RouteLabel(0), RequestClass::Read, StatusClass::Success, Duration::from_millis(3));
        worker.error("no_route");
        worker.retry("refused");
        worker.retry_budget_denied();
        worker.misdirected(Misdirected::Received);
        worker.ejection("consecutive_failures");
        drop(worker.hold(100));
        let node = worker.node("n1");
        node.answer(StatusClass::Success, Duration::from_millis(1));
        node.failure(Duration::from_secs(1));
        drop(node.connection());
    }
    metrics
        .observe_control(|| ControlSample {
            map_epochs: 7,
            map_age: Some(Duration::from_millis(1500)),
            partitions: BTreeMap::from([("owned", 16_384)]),
            members: BTreeMap::from([("alive", 5), ("dead", 0)]),
            gossip_packets: BTreeMap::from([("accepted", 9)]),
        })
        .unwrap();
    metrics
}

#[test]
fn metrics_are_summed_over_all_workers() {
    let series = scrape(&busy());
    for (name, value) in [
        ("ringway_build_info{version=\"1.2.3\"}", 1.0),
        ("ringway_requests_total{route=\"/kv/{key}\",method=\"read\",status=\"2xx\"}", 2.0),
        ("ringway_request_duration_seconds_count{route=\"/kv/{key}\",method=\"read\"}", 2.0),
        ("ringway_request_duration_seconds_sum{route=\"/kv/{key}\",method=\"read\"}", 0.006),
        ("ringway_request_duration_seconds_bucket{route=\"/kv/{key}\",method=\"read\",le=\"0.0025\"}", 0.0),
        ("ringway_request_duration_seconds_bucket{route=\"/kv/{key}\",method=\"read\",le=\"0.005\"}", 2.0),
        ("ringway_request_duration_seconds_bucket{route=\"/kv/{key}\",method=\"read\",le=\"+Inf\"}", 2.0),
        ("ringway_errors_total{reason=\"no_route\"}", 2.0),
        ("ringway_retries_total{reason=\"refused\"}", 2.0),
        ("ringway_retry_budget_denied_total", 2.0),
        ("ringway_misdirected_total{direction=\"received\"}", 2.0),
        ("ringway_misdirected_total{direction=\"answered\"}", 0.0),
        ("ringway_ejections_total{reason=\"consecutive_failures\"}", 2.0),
        ("ringway_held_requests", 0.0),
        ("ringway_held_bytes", 0.0),
        ("ringway_hold_duration_seconds_count", 2.0),
        ("ringway_upstream_duration_seconds_count{node=\"n1\"}", 4.0),
        ("ringway_upstream_duration_seconds_sum{node=\"n1\"}", 2.002),
        ("ringway_upstream_answers_total{node=\"n1\",status=\"2xx\"}", 2.0),
        ("ringway_upstream_failures_total{node=\"n1\"}", 2.0),
        ("ringway_upstream_connections{node=\"n1\"}", 0.0),
        ("ringway_upstream_connections_opened_total{node=\"n1\"}", 2.0),
        ("ringway_map_epochs", 7.0),
        ("ringway_map_age_seconds", 1.5),
        ("ringway_partitions{state=\"owned\"}", 16_384.0),
        ("ringway_members{state=\"alive\"}", 5.0),
        ("ringway_gossip_packets_total{event=\"accepted\"}", 9.0),
    ] {
        let found = *series.get(name).unwrap_or_else(|| panic!("{name} is missing in {series:#?}"));
        assert!((found - value).abs() < 1e-9, "{name} is {found}, not {value}");
    }
}

#[test]
fn metrics_exist_with_value_zero_before_the_first_request() {
    let metrics = Metrics::new("1.2.3", Vec::new()).unwrap();
    let _ = metrics.worker(0);
    let series = scrape(&metrics);
    for name in ["ringway_retry_budget_denied_total", "ringway_misdirected_total{direction=\"answered\"}"] {
        assert_eq!(series.get(name), Some(&0.0), "{name}");
    }
}

/// Prometheus sees an increase only from one scrape to the next, so a series that begins with a failure hides it.
#[test]
fn failure_metrics_exist_before_the_first_failure() {
    let metrics = Metrics::new("1.2.3", Vec::new()).unwrap();
    metrics.show_routes(["a"]);
    let _node = metrics.worker(0).node("n1");
    let series = scrape(&metrics);
    let of_requests = |name: &&String| name.starts_with("ringway_requests_total");
    for name in [
        "ringway_requests_total{route=\"a\",method=\"read\",status=\"5xx\"}",
        "ringway_requests_total{route=\"none\",method=\"write\",status=\"5xx\"}",
        "ringway_upstream_answers_total{node=\"n1\",status=\"5xx\"}",
        "ringway_upstream_failures_total{node=\"n1\"}",
    ] {
        assert_eq!(series.get(name), Some(&0.0), "{name} in {series:#?}");
    }
    assert_eq!(series.keys().filter(of_requests).count(), 6, "three for each route");
}

#[test]
fn requests_without_a_route_are_counted_with_route_none() {
    let metrics = Metrics::new("1.2.3", vec!["a".to_owned()]).unwrap();
    for label in [RouteLabel::NONE, RouteLabel(1), RouteLabel(999)] {
        metrics.worker(0).request(label, RequestClass::Write, StatusClass::ClientError, Duration::ZERO);
    }
    let count = scrape(&metrics)["ringway_requests_total{route=\"none\",method=\"write\",status=\"4xx\"}"];
    assert_eq!(count, 3.0);
}

#[test]
fn nodes_over_the_label_limit_are_counted_as_node_other() {
    let metrics = Metrics::new("1.2.3", Vec::new()).unwrap();
    let worker = metrics.worker(0);
    let nodes: Vec<_> = (0..NODES_LABELLED_MAX + 5).map(|id| worker.node(&format!("n{id}"))).collect();
    nodes.iter().for_each(|node| node.failure(Duration::ZERO));
    let series = scrape(&metrics);
    let failures =
        |node: &str| series.get(&format!("ringway_upstream_failures_total{{node=\"{node}\"}}")).copied();
    assert_eq!(failures("n0"), Some(1.0));
    assert_eq!(failures(&format!("n{NODES_LABELLED_MAX}")), None);
    assert_eq!(failures("other"), Some(5.0));
}

#[test]
fn gauges_count_held_requests_and_open_upstream_connections() {
    let metrics = Metrics::new("1.2.3", Vec::new()).unwrap();
    let worker = metrics.worker(0);
    let (hold, connection) = (worker.hold(64), worker.node("n1").connection());
    let during = scrape(&metrics);
    assert_eq!((during["ringway_held_requests"], during["ringway_held_bytes"]), (1.0, 64.0));
    assert_eq!(during["ringway_upstream_connections{node=\"n1\"}"], 1.0);
    assert_eq!(during["ringway_hold_duration_seconds_count"], 0.0);
    drop((hold, connection));
    let after = scrape(&metrics);
    assert_eq!((after["ringway_held_requests"], after["ringway_held_bytes"]), (0.0, 0.0));
    assert_eq!(after["ringway_upstream_connections{node=\"n1\"}"], 0.0);
    assert_eq!(after["ringway_hold_duration_seconds_count"], 1.0);
}

#[test]
fn second_registration_of_control_plane_metrics_is_refused() {
    let error = busy().observe_control(ControlSample::default).unwrap_err();
    assert!(error.to_string().contains("map_epochs"), "{error}");
}

#[test]
fn invalid_metric_name_is_refused() {
    let metrics = Metrics::new("1.2.3", Vec::new()).unwrap();
    let family = Family { name: "not a name", help: "Nothing.", kind: Kind::Gauge, label: None };
    let error = metrics.observe(vec![family], || vec![Vec::new()]).unwrap_err();
    assert_eq!(error.name, "ringway_not a name");
}

#[test]
fn status_codes_map_to_classes_1xx_to_5xx() {
    use ringway_net::counters::Label as _;

    let labels = [100_u16, 204, 302, 421, 503].map(|number| StatusClass::from(number).text());
    assert_eq!(labels, ["1xx", "2xx", "3xx", "4xx", "5xx"]);
}

/// Also writes the text to the file `RINGWAY_METRICS_OUT`, if set, for `promtool check metrics`.
#[test]
fn metrics_text_with_every_metric_family_is_valid() {
    let text = busy().encode().unwrap();
    assert!(!parse(&text).is_empty());
    if let Some(file) = std::env::var_os("RINGWAY_METRICS_OUT") {
        std::fs::write(file, text).unwrap();
    }
}
