//! The files in config/observability/, with a real Prometheus.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::support::alerts::{Targets, assert_firing};
use crate::support::dashboard::Dashboard;
use crate::support::plain::{Server, list, with_backends};
use crate::support::{Client, Cluster, Mode, Process, addr_of, eventually, ringway, run, wait_for};

#[test]
#[ignore = "needs Prometheus"]
fn healthy_cluster_fills_its_dashboard_panels_and_raises_no_alert() {
    let cluster = Cluster::claimed(3);
    let admins: Vec<&str> = cluster.nodes.iter().map(|node| node.admin.as_str()).collect();
    let all = [("n1", admins[0]), ("n2", admins[1]), ("n3", admins[2]), ("proxy", &*cluster.proxy.admin)];
    let dashboard = Dashboard::start(&all.map(|(_, admin)| admin));
    let load = || {
        let output = run(&["load", "--target", &cluster.proxy.url, "--rate", "200", "--duration", "10s"]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    };
    let window =
        dashboard.window_around(&all.map(|(_, admin)| admin), || Targets(&all).assert_alerts(&[], load));
    dashboard.assert_filled(window, &["Partitions", "Stores"]);
    let rules = Client::new().get(&format!("{}/api/v1/rules?type=alert", dashboard.url)).json();
    let rules = rules["data"]["groups"][0]["rules"].as_array().unwrap().clone();
    // On a busy machine, a warning of slow requests makes an alert pending for a moment.
    assert!(
        rules.len() > 10 && rules.iter().all(|rule| rule["health"] == "ok" && rule["state"] != "firing"),
        "{rules:?}"
    );
}

/// The time between two scrapes while nothing else happens.
fn wait() {
    wait_for(Duration::from_secs(2));
}

/// The alerts whose causes `faults.rs` does not provoke.
#[test]
#[ignore = "needs Prometheus"]
fn alerts_fire_for_failed_requests_missing_replicas_and_few_file_descriptors() {
    let two_for_three = Cluster::start_in(Mode::Claimed(3), 2);
    Targets(&[("proxy", &two_for_three.proxy.admin)]).assert_alerts(&["RingwayCopiesMissing"], wait);

    let server = Server::start("web-1");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("servers.yaml");
    fs::write(&file, list(&[&server]).replace("    ", "")).unwrap();
    // A health check would fail while the first request waits for a restart.
    let proxy = with_backends(
        dir.path(),
        &format!("  failover: true\n  file: {}\n  health: {{ check: none }}\n", file.display()),
    );
    let targets = [("proxy", proxy.admin.as_str())];
    Targets(&targets).assert_alerts(&[], wait);
    fs::write(&file, "web-1: [").unwrap();
    eventually("the list cannot be read", || {
        let metrics = Client::new().get(&format!("{}/metrics", proxy.admin)).text();
        metrics.contains("\nringway_backends_readable 0\n").then_some(())
    });
    Targets(&targets).assert_alerts(&["RingwayBackendsUnreadable"], wait);
    drop(server);
    let expected = ["RingwayBackendFails", "RingwayBackendsUnreadable", "RingwayRequestsFail"];
    Targets(&targets).assert_alerts(&expected, || {
        assert!(Client::new().get(&format!("{}/users/1/cart", proxy.url)).status >= 500);
    });

    let file = two_for_three.dir.path().join("proxy.yaml");
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -n 300; exec \"$0\" \"$@\""]).arg(ringway().get_program());
    let mut proxy =
        Process::start_as(shell, two_for_three.dir.path(), "few", &["proxy", file.to_str().unwrap()]);
    let ready = proxy.ready();
    // The proxy must have taken or refused each connection before the first scrape: a later refusal raises another alert.
    let connect = |_| {
        let mut connection = TcpStream::connect(addr_of(ready["url"].as_str().unwrap())).unwrap();
        let _ = connection.write_all(b"GET /readyz HTTP/1.1\r\nHost: a\r\n\r\n");
        let _ = connection.peek(&mut [0]);
        connection
    };
    let _idle: Vec<TcpStream> = (0..250).map(connect).collect();
    let targets = [("few", ready["admin"].as_str().unwrap())];
    Targets(&targets).assert_alerts(&["RingwayCopiesMissing", "RingwayFilesRunOut"], wait);
}

/// In the last week of its life, a certificate is a warning.
#[test]
#[ignore = "needs Prometheus"]
fn certificate_that_expires_within_a_week_raises_an_alert() {
    for (days, expected) in [(8, &[][..]), (6, &["RingwayCertificateExpires"])] {
        let name = "ringway_tls_certificate_expiry_timestamp_seconds{file=\"a.pem\"}";
        assert_firing(
            &[serde_json::json!({ "series": name, "values": format!("{}x60", days * 86_400) })],
            expected,
        );
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn backend_that_fails_most_of_its_requests_raises_one_alert() {
    let series = |failed_per_minute: u32, up: u8| {
        [("upstream_answers_total", "status=\"2xx\",", 60), ("upstream_answers_total", "status=\"5xx\",", 0)]
            .into_iter()
            .chain([("upstream_failures_total", "", failed_per_minute)])
            .map(|(name, status, growth)| {
                (format!("ringway_{name}{{{status}node=\"web-1\"}}"), format!("0+{growth}x60"))
            })
            .chain([("ringway_backend_up{node=\"web-1\"}".to_owned(), format!("{up}x60"))])
            .map(|(series, values)| serde_json::json!({ "series": series, "values": values }))
            .collect::<Vec<_>>()
    };
    assert_firing(&series(30, 1), &[]);
    // A server of the same name in another pool is another server.
    let in_pool = series(90, 1).into_iter().map(|mut series| {
        let name = series["series"].as_str().unwrap().replace("node=", "pool=\"chat\",node=");
        series["series"] = name.into();
        series
    });
    assert_firing(&series(30, 1).into_iter().chain(in_pool).collect::<Vec<_>>(), &["RingwayBackendFails"]);
    assert_firing(&series(90, 1), &["RingwayBackendFails"]);
    assert_firing(&series(90, 0), &["RingwayBackendDown"]);
    for name in ["broken", "stalled"] {
        let bodies = format!("ringway_upstream_{name}_responses_total{{node=\"web-1\"}}");
        let bodies = serde_json::json!({ "series": bodies, "values": "0+40x60" });
        assert_firing(&[series(0, 1), vec![bodies]].concat(), &["RingwayBackendFails"]);
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn lasting_refusals_for_an_overloaded_node_raise_an_alert() {
    for (per_second, expected) in [(0, &[][..]), (5, &["RingwayNodeOverloaded"])] {
        assert_firing(
            &proxy_series(&[("upstream_overload_refusals_total", "node='n1'", 900.0, per_second)]),
            expected,
        );
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn workers_that_stay_saturated_raise_an_alert() {
    for (per_second, expected) in [(0, &[][..]), (1, &["RingwayLacksCpuTime"])] {
        assert_firing(&proxy_series(&[("workers_saturated_seconds_total", "", 900.0, per_second)]), expected);
    }
}

/// Series of one proxy for promtool: each with its labels, its first value and its growth per second.
fn proxy_series(series: &[(&str, &str, f64, u32)]) -> Vec<Value> {
    let encode = |(name, labels, first, per_second): &(&str, &str, f64, u32)| {
        let series = format!("ringway_{name}{{instance='proxy',{labels}}}");
        serde_json::json!({ "series": series, "values": format!("{first}+{}x60", per_second * 60) })
    };
    series.iter().map(encode).collect()
}

#[test]
#[ignore = "needs Prometheus"]
fn failed_requests_raise_an_alert_beside_a_busy_pool_or_route() {
    for busy in ["pool='cache',route='none',status='2xx'", "pool='web',route='home',status='2xx'"] {
        let series = |failed, expected| {
            proxy_series(&[
                ("requests_total", busy, 0.0, 10_000),
                ("requests_total", "pool='web',route='cart',status='2xx'", 0.0, 200),
                ("requests_total", "pool='web',route='cart',status='5xx'", 0.0, failed),
                ("requests_expected_errors_total", "pool='web',route='cart'", 0.0, expected),
            ])
        };
        assert_firing(&series(50, 0), &["RingwayRequestsFail"]);
        assert_firing(&series(1, 0), &[]);
        assert_firing(&series(50, 50), &[]);
    }
    let failing = |labels| proxy_series(&[("requests_total", labels, 0.0, 1)]);
    assert_firing(&failing("pool='cache',route='none',status='5xx'"), &["RingwayRequestsFail"]);
    assert_firing(&failing("route='none',status='5xx'"), &[]);
}

#[test]
#[ignore = "needs Prometheus"]
fn hot_key_is_judged_by_the_request_rate_of_its_own_pool() {
    for pool in ["pool='chat'", ""] {
        let series = |rate| {
            proxy_series(&[
                ("requests_total", "pool='cache'", 0.0, 10_000),
                ("requests_total", pool, 0.0, rate),
                ("hot_key_requests_ratio", &format!("hash='00ff',{pool}"), 0.5, 0),
            ])
        };
        assert_firing(&series(300), &["RingwayHotKey"]);
        assert_firing(&series(100), &[]);
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn problem_raises_an_alert_only_if_it_lasts() {
    let series =
        |values| [serde_json::json!({ "series": "ringway_problems{pool='chat'}", "values": values })];
    assert_firing(&series("0x30 1x30"), &["RingwayProblemLasts"]);
    assert_firing(&series("0x55 1x5"), &[]);
}

/// Gossip calls all owners alive, but they cannot elect a primary.
#[test]
#[ignore = "needs Prometheus"]
fn alert_for_partitions_without_a_primary_needs_metrics_from_all_nodes() {
    let series = |led: [u32; 2], alive: u32| {
        ["n1", "n2"]
            .into_iter()
            .zip(led)
            .flat_map(|(id, led)| {
                let labels = format!("cluster=\"test\",instance=\"{id}\"");
                [
                    (format!("ringway_partitions{{state=\"served\",{labels}}}"), 64),
                    (format!("ringway_members{{state=\"alive\",{labels}}}"), alive),
                    (format!("ringway_owner_led{{{labels}}}"), led),
                ]
            })
            .map(|(series, value)| serde_json::json!({ "series": series, "values": format!("{value}x60") }))
            .collect::<Vec<_>>()
    };
    assert_firing(&series([30, 34], 2), &[]);
    assert_firing(&series([30, 30], 2), &["RingwayPartitionsNotServed"]);
    assert_firing(&series([30, 30], 3), &[]);
}

#[test]
#[ignore = "needs Prometheus"]
fn alerts_fire_for_panics_ownership_conflicts_and_corrupt_stored_values() {
    for (name, alert) in [
        ("panics", "RingwayBug"),
        ("claim_conflicts", "RingwayBug"),
        ("claim_alarms", "RingwayBug"),
        ("store_corrupt_reads", "RingwayStoredValueDamaged"),
    ] {
        let series = |values: &str| {
            [
                serde_json::json!({ "series": format!("ringway_{name}_total{{instance=\"n1\"}}"), "values": values }),
            ]
        };
        assert_firing(&series("0x60"), &[]);
        assert_firing(&series("0x30 1x30"), &[alert]);
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn critical_alerts_follow_what_clients_get_and_not_the_health_checks() {
    let series = |all: &[(&str, &str)]| {
        Vec::from_iter(
            all.iter().map(|(series, values)| serde_json::json!({ "series": series, "values": values })),
        )
    };
    for (successes, alerts) in [
        ("0+600x60", &["RingwayBackendDown"][..]),
        ("5x60", &["RingwayBackendDown", "RingwayPartitionsNotServed"]),
    ] {
        let all = [
            ("ringway_partitions{state='no_live_owner'}", "64x60"),
            ("ringway_backend_up{node='a'}", "0x60"),
            ("ringway_findings{code='health_ignored'}", "1x60"),
            ("ringway_requests_total{status='2xx'}", successes),
        ];
        assert_firing(&series(&all), alerts);
    }
    assert_firing(
        &series(&[("ringway_findings{code='clients_give_up',severity='problem'}", "1x60")]),
        &["RingwayClientsGiveUp"],
    );
    for code in ["requests_rejected", "refusals"] {
        for (severity, alerts) in [("problem", &["RingwayRequestsRejected"][..]), ("warning", &[])] {
            let finding = format!("ringway_findings{{code='{code}',severity='{severity}'}}");
            assert_firing(&series(&[(&finding, "1x60")]), alerts);
        }
    }
}
