use super::*;
use crate::audit::Violation;
use crate::cost::{Cost, Limits};
use crate::histogram::Percentiles;
use crate::moves::KeyMoves;
use crate::summary::{AskedFor, Part};

fn second(second: usize) -> SecondOf {
    SecondOf {
        second,
        requests: 1_000,
        errors: u64::from(second == 7) * 30,
        p50: 0.4,
        p99: if second == 7 { 812.5 } else { 3.1 },
        max: 900.0,
        held: Some(if second == 7 { 400.0 } else { 0.0 }),
        handoffs: Some(2.0),
        moved: Some(second as f64 * 10.0),
        reads: 500,
        misses: u64::from(second == 4) * 100,
        responses: 1_000,
        servers: BTreeMap::from([("n1".to_owned(), 600), ("</svg>".to_owned(), 400)]),
    }
}

pub(crate) fn sample(seconds: usize) -> Summary {
    let part = || Part { requests: 10, errors: 1, latency_ms: Percentiles::default() };
    let event = |at_seconds, kind: &str, subject: &str| Event {
        at_seconds,
        kind: kind.to_owned(),
        subject: subject.to_owned(),
        text: format!("{subject} <b>\"&'\u{1}"),
    };
    let moves = KeyMoves { compared: 7, moved: 2, share: 0.286, least_share: 0.143 };
    let cost = Cost {
        requests: 1_000,
        steady_after_seconds: Some(2.5),
        disturbed_by: Some("misses".to_owned()),
        keys_moved: Some(moves),
        limits: Some(Limits { error_rate: 0.0, miss_rate: 0.01, mean_wait_ms: 10.0, longest_wait_ms: 120.0 }),
        ..Cost::default()
    };
    let action = ActionResult {
        name: None,
        exceeded_limits: Vec::new(),
        command: "echo '<script>' && join n6".to_owned(),
        planned_seconds: 1.0,
        at_seconds: Some(3.0),
        took_seconds: Some(0.2),
        failure: Some("ended with exit code 1".to_owned()),
        output: "</pre><script>]]>".to_owned(),
        cost: Some(cost),
        unsteady: None,
    };
    Summary {
        ramp: None,
        version: 1,
        passed: false,
        failures: vec!["an error rate of 0.1, above 0".to_owned()],
        options: AskedFor {
            targets: vec!["http://h:80/kv/{key}?a&b".to_owned()],
            rate: 1_000.0,
            rate_end: Some(2_000.0),
            duration_seconds: seconds as f64 - 2.0,
            warmup_seconds: 2.0,
            keys: 7,
            distribution: "uniform".to_owned(),
            shares: BTreeMap::from([("reads", 0.5)]),
            value_bytes: 100,
            seed: 1,
            connections: 8,
            timeout_seconds: 20.0,
            preload: true,
            keys_file: Some("keys.txt".to_owned()),
            headers: vec!["X-User".to_owned()],
            cookies: false,
            http2: false,
            reads: Some("any".to_owned()),
            sessions: false,
            audit: true,
            thresholds: BTreeMap::from([("max_error_rate", 0.0)]),
        },
        began_unix_ms: 1_700_000_000_000,
        load_began_unix_ms: 1_700_000_040_000,
        load_ended_unix_ms: 1_700_000_040_000 + 1_000 * seconds as u64,
        requests: 20_000,
        ok: 19_970,
        errors: 30,
        error_rate: 0.0015,
        ok_per_second: 998.5,
        errors_by_kind: BTreeMap::from([("503 hold_expired".to_owned(), 30)]),
        error_p99_ms: Some(2.5),
        unknown: 3,
        absent: 4,
        reads: 10_000,
        miss_rate: Some(0.000_4),
        conditions_unmet: 5,
        lost: Some(1),
        stale: Some(0),
        phantom: Some(0),
        condition: Some(0),
        latency_ms: Percentiles { count: 19_970, p50: 0.4, p90: 1.0, p99: 3.1, p999: 700.0, max: 900.0 },
        by_method: BTreeMap::from([("read", part()), ("write", part())]),
        by_phase: BTreeMap::from([
            ("load", part()),
            ("quiet", part()),
            ("moving", part()),
            ("warmup", part()),
        ]),
        backends: BTreeMap::from([("n1".to_owned(), 12_000), ("</svg>".to_owned(), 7_970)]),
        partitions_moved: Some(190),
        keys_moved: Some(moves),
        baseline: Some(Cost::default()),
        actions: vec![action],
        events: vec![
            event(-1.0, "member_joined", "n1"),
            event(3.2, "member_joined", "n6"),
            event(7.1, "member_dead", "n3"),
            event(7.2, "partition_claimed", "partition 4"),
            event(7.3, "partition_claimed", "partition 5"),
        ],
        series: (0..seconds).map(second).collect(),
        audit: Some(AuditReport {
            lost: 1,
            operations: 20_000,
            windows: 19_000,
            violations: vec![Violation {
                kind: "lost",
                key: "k00000001".to_owned(),
                at_seconds: 21.0,
                text: "read value 1: <gone>".to_owned(),
                history: vec!["write value 2".to_owned(), "read value 1".to_owned()],
            }],
            ..AuditReport::default()
        }),
        notes: vec!["h:81 has no /v1/events; no events are shown".to_owned()],
    }
}

/// Asserts that all elements are closed in order, all attributes are quoted, and every `&` starts a known reference.
fn assert_well_formed(page: &str) -> BTreeMap<String, usize> {
    let mut open: Vec<&str> = Vec::new();
    let mut counts = BTreeMap::new();
    let mut rest = page.strip_prefix("<!DOCTYPE html>").unwrap();
    let references = |text: &str| {
        for tail in text.split('&').skip(1) {
            let name = tail.split(';').next().unwrap();
            assert!(["amp", "lt", "gt", "quot", "#39"].contains(&name), "&{name}");
        }
    };
    while let Some(at) = rest.find('<') {
        references(&rest[..at]);
        rest = &rest[at..];
        let end = rest.find('>').expect("a tag ends");
        let tag = &rest[1..end];
        rest = &rest[end + 1..];
        if let Some(name) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(name));
            continue;
        }
        let (body, closed) = tag.strip_suffix('/').map_or((tag, false), |body| (body, true));
        let (name, attributes) = body.split_once(' ').unwrap_or((body, ""));
        *counts.entry(name.to_owned()).or_default() += 1;
        assert!(!attributes.contains('<') && attributes.matches('"').count() % 2 == 0, "{tag}");
        references(attributes);
        let outside: String = attributes.split('"').step_by(2).collect();
        assert!(outside.chars().all(|c| c.is_ascii_alphanumeric() || " =-".contains(c)), "{tag}");
        if closed {
            continue;
        }
        if matches!(name, "script" | "style") {
            rest = rest.split_once(&format!("</{name}>")).expect("it ends").1;
        } else {
            open.push(name);
        }
    }
    assert_eq!(open, Vec::<&str>::new());
    counts
}

#[test]
fn html_report_of_a_load_run_is_well_formed_and_has_all_plots() {
    let page = html(&sample(22));
    let counts = assert_well_formed(&page);
    assert_eq!((counts["svg"], counts["figure"]), (8, 8));
    assert_eq!((counts["script"], counts["pre"]), (1, 1), "commands and their output stay text");
    assert_eq!(page.matches("class=\"curve").count(), 11);
    assert!(page.contains(">member joined n6</text>") && page.contains(">member dead n3</text>"));
    assert!(page.contains(">partition claimed ×2</text>"));
    assert!(!page.contains("n1</text>"), "an event from before the run is only in the list");
    // Three events and an action in each of eight plots, and a line from each of the four labels.
    assert_eq!(page.matches("class=\"mark\"").count(), 3 * 8 + 4);
    assert_eq!(page.matches("class=\"mark action\"").count(), 8);
    assert!(page.contains("<td>2.5 s (misses)</td>") && page.contains("<td>28.6 % of 7 (least 14.3 %)</td>"));
    for word in
        ["lost", "503 hold_expired", "no /v1/events", "&lt;gone&gt;", "failed", "moving", "120 ms longest"]
    {
        assert!(page.contains(word), "{word}");
    }
    for outside in ["src=", "href=", "url(", "@import", "<link"] {
        assert!(!page.contains(outside), "{outside}");
    }
}

#[test]
fn html_report_has_the_clock_times_of_the_run_and_of_its_actions_events_and_seconds() {
    let page = html(&sample(22));
    for expected in [
        "2023-11-14T22:14:00.000Z to 2023-11-14T22:14:22.000Z",
        "1 s (2023-11-14T22:14:03.000Z): <code>",
        "<td>-3.0 s</td><td>2023-11-14T22:13:59.000Z</td>",
        "<td>5.1 s</td><td>2023-11-14T22:14:07.100Z</td>",
        "<td>2023-11-14T22:14:21.000Z</td></tr></tbody>",
    ] {
        assert!(page.contains(expected), "{expected}");
    }
}

#[test]
fn report_and_comparison_have_the_shares_of_the_totals() {
    let backends = [("a", 10), ("b", 30), ("(no header)", 60)].map(|(name, count)| (name.to_owned(), count));
    let summary = Summary { backends: backends.into(), ..sample(5) };
    let rows = backends_table(&summary).unwrap().rows;
    assert_eq!(rows, [["b", "30", "75.0 %"], ["a", "10", "25.0 %"], ["busiest ÷ mean", "", "1.50"]]);
    let run = serde_json::to_value(summary).unwrap();
    let rows = compare(&[run.clone(), run]).unwrap().table().rows;
    assert_eq!(rows[1], ["start", "2023-11-14T22:14:00.000Z", "2023-11-14T22:14:00.000Z"]);
    assert_eq!(rows[rows.len() - 3], ["busiest ÷ mean", "1.50", "1.50"]);
    assert_eq!(backends_table(&Summary { backends: BTreeMap::new(), ..sample(5) }), None);
}

#[test]
fn table_of_many_backends_adds_up_the_least_busy_ones() {
    let backends = (1..=40).map(|count| (format!("s{count}"), count)).collect();
    let rows = backends_table(&Summary { backends, ..sample(5) }).unwrap().rows;
    assert_eq!(rows[0], ["s40", "40", "4.9 %"]);
    assert_eq!(rows[31..], [["9 more", "45", "5.5 %"], ["busiest ÷ mean", "", "1.95"]]);
}

#[test]
fn markup_in_a_key_stays_text_in_the_html_report() {
    let (mut summary, key) = (sample(3), "<img>".to_owned());
    let violation = &mut summary.audit.as_mut().unwrap().violations[0];
    (violation.key, violation.history) = (key.clone(), vec![key.clone()]);
    summary.notes.push(key);
    let page = html(&summary);
    assert_eq!((page.matches("<img>").count(), page.matches("&lt;img&gt;").count()), (0, 3));
}

#[test]
fn frequent_events_of_one_kind_are_not_marked_in_the_plots() {
    let event = |second: u32, kind: &str, subject: &str| Event {
        at_seconds: f64::from(second),
        kind: kind.to_owned(),
        subject: subject.to_owned(),
        text: String::new(),
    };
    let mut events: Vec<Event> = (0..20).map(|n| event(n, "move_committed", "partition 4")).collect();
    events.push(event(5, "member_up", "n6"));
    let labels: Vec<String> = marks(&events, 60.0).into_iter().map(|mark| mark.label).collect();
    assert_eq!(labels, ["member up n6"]);
    events.truncate(3);
    assert_eq!(marks(&events, 60.0).len(), 3);
}

#[test]
fn html_report_of_a_run_without_requests_is_well_formed() {
    let summary =
        Summary { series: Vec::new(), events: Vec::new(), audit: None, miss_rate: None, ..sample(3) };
    assert_eq!(assert_well_formed(&html(&summary))["svg"], 3);
}

#[test]
fn downsampled_plot_of_a_day_keeps_its_worst_latency() {
    let mut summary = sample(86_400);
    summary.series[50_000].max = 12_345.0;
    let plots = plots(&summary);
    let highest =
        |plot: usize| plots[plot].curves[0].points.iter().filter_map(|point| point.1).fold(0.0, f64::max);
    assert!(plots[0].curves[0].points.len() <= plot::POINTS_MAX);
    assert_eq!((highest(0), highest(2) > 0.0), (12_345.0, true), "the slowest request and the errors stay");
    assert!(html(&summary).len() < 2 << 20);
}

#[test]
fn plot_of_many_servers_shows_the_one_that_joins() {
    let second = |second: usize| {
        let servers = (0..30).filter(|server| *server != 17 || second > 4);
        BTreeMap::from_iter(servers.map(|server| (format!("s{server}"), 30 + (server + second as u64) % 7)))
    };
    let series = Vec::from_iter((0..10).map(second));
    let plot = servers::plot("", 10, |second| series.get(second)).unwrap();
    let names = Vec::from_iter(plot.curves.iter().map(|curve| curve.name.as_str()));
    assert!(names.contains(&"s17") && names[7..] == ["mean of 23 others"], "{names:?}");
}

fn compare(documents: &[serde_json::Value]) -> Result<Comparison, CompareError> {
    let dir = tempfile::tempdir().unwrap();
    let write = |(name, document): (&str, &serde_json::Value)| {
        let file = dir.path().join(format!("{name}.json"));
        std::fs::write(&file, document.to_string()).unwrap();
        file
    };
    Comparison::read(&Vec::from_iter(["<a>", "b"].into_iter().zip(documents).map(write)))
}

#[test]
fn comparison_has_a_column_for_each_run_and_names_the_differences_of_the_experiments() {
    let (a, mut b) = (sample(22), sample(12));
    (b.errors, b.actions[0].cost) = (0, None);
    let comparison = compare(&[a, b].map(|run| serde_json::to_value(run).unwrap())).unwrap();
    let Table { head, rows } = comparison.table();
    assert_eq!(head, ["", "<a>", "b"]);
    for row in [["errors", "30 (0.1 %)", "0"], ["keys moved", "28.6 % of 7 (least 14.3 %)", "-"]] {
        assert!(rows.iter().any(|found| *found == row), "{row:?} is not in {rows:#?}");
    }
    let differences = Vec::from_iter(comparison.notes().into_iter().filter(|note| note.contains("differs")));
    assert_eq!(differences, ["`duration_seconds` differs: 20.0 in <a>, and 10.0 in b"]);
    let counts = assert_well_formed(&comparison.html());
    assert_eq!((counts["figure"], counts["script"], counts.get("a")), (6, 1, None));
}

#[test]
fn comparison_has_the_share_of_each_backend_without_warmup_and_unnamed_responses() {
    use serde_json::json;
    let runs = [json!({ "c1": 6, "c2": 2, "(no header)": 9 }), json!({ "c1": 1, "c3": 1 })].map(|servers| {
        let mut run = serde_json::to_value(sample(12)).unwrap();
        run["series"].as_array_mut().unwrap().iter_mut().for_each(|it| it["servers"] = servers.clone());
        run["series"][0]["servers"] = json!({ "c1": 1_000 });
        // Earlier releases lack the totals.
        run.as_object_mut().unwrap().remove("backends");
        run
    });
    let rows = compare(&runs).unwrap().table().rows;
    let expected = [
        ["busiest ÷ mean", "1.50", "1.00"],
        ["c1", "75.0 %", "50.0 %"],
        ["c2", "25.0 %", "-"],
        ["c3", "-", "50.0 %"],
    ];
    assert_eq!(rows[rows.len() - 4..], expected);
}

#[test]
fn comparison_takes_a_result_of_an_earlier_release_and_refuses_another_version() {
    let new = serde_json::to_value(sample(5)).unwrap();
    let mut old = new.clone();
    old["actions"][0]["cost"].as_object_mut().unwrap().remove("limits");
    let notes = compare(&[old.clone(), new.clone()]).unwrap().notes().concat();
    assert!(notes.contains("<a>: `steady after` follows") && notes.contains("b: steady after"), "{notes}");
    for field in ["reads", "miss_rate", "keys_moved", "baseline", "actions", "backends", "load_began_unix_ms"]
    {
        old.as_object_mut().unwrap().remove(field);
    }
    for second in old["series"].as_array_mut().unwrap() {
        second
            .as_object_mut()
            .unwrap()
            .retain(|field, _| ["second", "errors", "p99"].contains(&field.as_str()));
    }
    let comparison = compare(&[old.clone(), new.clone()]).unwrap();
    assert!(comparison.notes().iter().any(|note| note.starts_with("<a> is from an earlier release")));
    assert_well_formed(&comparison.html());
    old["version"] = 2.into();
    for (document, cause) in [(old, "has version 2"), (serde_json::json!({ "metrics": {} }), "no result of")]
    {
        let message = compare(&[new.clone(), document]).unwrap_err().to_string();
        assert!(message.contains("b.json: ") && message.contains(cause), "{message}");
    }
}

#[test]
fn structure_of_the_json_load_report_matches_the_golden_file() {
    /// The path and type of every value in the document. Arrays are described by their first element.
    fn shape(path: &str, value: &serde_json::Value, out: &mut Vec<String>) {
        use serde_json::Value;
        match value {
            Value::Object(map) => {
                map.iter().for_each(|(key, value)| shape(&format!("{path}.{key}"), value, out));
            }
            Value::Array(items) => match items.first() {
                Some(first) => shape(&format!("{path}[]"), first, out),
                None => out.push(format!("{path}[]")),
            },
            Value::String(_) => out.push(format!("{path}: string")),
            Value::Bool(_) => out.push(format!("{path}: boolean")),
            Value::Number(_) => out.push(format!("{path}: number")),
            Value::Null => out.push(format!("{path}: null")),
        }
    }
    let document = serde_json::from_str(&sample(3).to_json()).unwrap();
    let mut found = Vec::new();
    shape("", &document, &mut found);
    let found = format!("{}\n", found.join("\n"));
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/summary_shape.txt");
    if std::env::var_os("RINGWAY_REGENERATE").is_some() {
        std::fs::write(golden, &found).unwrap();
    }
    assert_eq!(found, std::fs::read_to_string(golden).unwrap(), "{found}");
}
