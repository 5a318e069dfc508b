//! Evaluates the alert rules in config/observability/ for running processes.
//!
//! Alerts wait for minutes before they fire, and a test cannot. So the metrics are scraped twice, and `promtool` gets
//! time series that go on like that for an hour: gauges keep their value, and counters grow at the same rate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use super::{Client, finish, now};

/// Number of minutes after which the alerts are read.
const MINUTES: u32 = 60;

/// These fire beside most other alerts, so a test that expects one of those need not name them.
const ANY_FINDING: [&str; 4] =
    ["RingwayProblemLasts", "RingwayWarningLasts", "RingwayMoveStandsStill", "RingwayMapsDiffer"];

/// The findings that a busy machine causes in a healthy cluster.
const OF_BUSY_MACHINE: [&str; 3] = ["slow", "cpu_shortage", "workers_saturated"];

/// The file with this name in config/observability/.
pub fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/observability").join(name)
}

/// The values of a scrape by series, for example `ringway_members{state="alive"}`. `None` if the process does not answer.
type Scrape = Option<BTreeMap<String, f64>>;

/// The admin listeners whose metrics Prometheus would scrape, by name.
pub struct Targets<'t>(pub &'t [(&'t str, &'t str)]);

impl Targets<'_> {
    fn scrape(&self) -> Vec<Scrape> {
        let client = Client::new();
        let scrape = |(_, admin): &(&str, &str)| {
            let answer = client.try_send("GET", &format!("{admin}/metrics"), &[], b"").ok()?;
            let text = answer.text();
            let samples = text.lines().filter(|line| !line.starts_with('#'));
            let samples = samples.filter_map(|line| line.rsplit_once(' '));
            let value = |text: &str| text.parse().expect("a number");
            Some(samples.map(|(series, text)| (series.to_owned(), value(text))).collect())
        };
        self.0.iter().map(scrape).collect()
    }

    /// Fails unless exactly these alerts fire if things stay for an hour as they are during `meanwhile`.
    pub fn assert_alerts(&self, expected: &[&str], meanwhile: impl FnOnce()) {
        let (before, started) = (self.scrape(), now());
        meanwhile();
        let (after, seconds) = (self.scrape(), started.elapsed().as_secs_f64());
        let is_machine_busy = after.iter().flatten().flatten().any(|(id, value)| {
            let has_code = |code| id.contains(&format!("code=\"{code}\""));
            id.starts_with("ringway_findings") && OF_BUSY_MACHINE.into_iter().any(has_code) && *value > 0.0
        });
        let mut series = Vec::new();
        for (((name, _), before), after) in self.0.iter().zip(before).zip(after) {
            let labels = format!("cluster=\"test\",instance=\"{name}\",job=\"ringway\"");
            let up = u8::from(after.is_some());
            series.push(json!({ "series": format!("up{{{labels}}}"), "values": format!("{up}x{MINUTES}") }));
            for (id, value) in after.unwrap_or_default() {
                let earlier = before.as_ref().and_then(|before| before.get(&id)).copied().unwrap_or(0.0);
                let growth = if is_counter(&id) { (value - earlier).max(0.0) / seconds * 60.0 } else { 0.0 };
                // Virtual time begins in 1970.
                let is_time =
                    id.starts_with("process_start_time_seconds") || id.contains("_timestamp_seconds");
                let value = if is_time { value - unix_time() } else { value };
                let (metric, rest) = id.split_once('{').unwrap_or((&id, "}"));
                let separator = if rest == "}" { "" } else { "," };
                let id = format!("{metric}{{{labels}{separator}{rest}");
                series.push(json!({ "series": id, "values": format!("{value:.6}+{growth:.6}x{MINUTES}") }));
            }
        }
        assert_firing_with(&series, expected, is_machine_busy || !expected.is_empty());
    }
}

/// Fails unless exactly these alerts fire after an hour with these time series, in promtool's notation.
pub fn assert_firing(series: &[Value], expected: &[&str]) {
    assert_firing_with(series, expected, !expected.is_empty());
}

/// `may_have_findings`: the alerts of [`ANY_FINDING`] may fire although they are not expected.
fn assert_firing_with(series: &[Value], expected: &[&str], may_have_findings: bool) {
    let ignored = ANY_FINDING.into_iter().filter(|name| may_have_findings && !expected.contains(name));
    let ignored = ignored.collect::<Vec<_>>().join("|");
    let expected: BTreeSet<_> = expected.iter().collect();
    let samples =
        expected.iter().map(|name| json!({ "labels": format!("{{alertname=\"{name}\"}}"), "value": 1 }));
    let test = json!({
        "rule_files": [shipped("ringway-alerts.yml")],
        "evaluation_interval": "1m",
        "tests": [{
            "interval": "1m",
            "input_series": series,
            "promql_expr_test": [{
                "expr": format!("group by (alertname) (ALERTS{{alertstate=\"firing\",alertname!~\"{ignored}\"}})"),
                "eval_time": format!("{MINUTES}m"),
                "exp_samples": samples.collect::<Vec<_>>(),
            }],
        }],
    });
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("alerts.test.yml");
    fs::write(&file, test.to_string()).expect("a file");
    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules"]).arg(&file);
    let output = finish(promtool);
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "expected {expected:?}: {}", String::from_utf8_lossy(&printed));
}

fn is_counter(series: &str) -> bool {
    let name = series.split('{').next().unwrap_or(series);
    ["_total", "_bucket", "_count", "_sum"].iter().any(|end| name.ends_with(end))
}

/// Seconds since 1970.
#[expect(clippy::disallowed_methods, reason = "the metrics contain times of day")]
fn unix_time() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970").as_secs_f64()
}
