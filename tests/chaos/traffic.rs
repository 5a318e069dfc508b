//! The audited load: `ringway load`, run as a process of its own.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use serde_json::Value;

use super::shop::{ChaosCluster, SETTLING_MAX, Scale, rest};
use crate::support::{Process, now, ringway};

/// Duration of a load that [`AuditedLoad::stop`] ends: longer than anything that a test does under load.
pub(crate) const UNTIL_STOPPED: u32 = 7_200;
/// Longest time between the end of a load and its report: the audit reads every key once more.
const REPORT_TAKES_MAX: Duration = Duration::from_secs(1_800);

/// The loads of large values that run beside each load at full scale. 4 MiB is the most that the store takes.
const LARGE_VALUES: [LoadShape; 2] = [
    LoadShape { key_prefix: "200kB-", rate: 4.5, keys: 24, value_bytes: 200_000 },
    LoadShape { key_prefix: "4MiB-", rate: 0.5, keys: 6, value_bytes: 4 << 20 },
];

/// The requests of one process.
struct LoadShape {
    key_prefix: &'static str,
    rate: f64,
    keys: u32,
    value_bytes: u32,
}

/// A running load.
pub(crate) struct AuditedLoad {
    process: Process,
    json: PathBuf,
    /// The loads of [`LARGE_VALUES`].
    large: Vec<Self>,
}

/// The result of a load.
#[derive(Debug)]
pub(crate) struct LoadOutcome {
    report: Value,
    exit: ExitStatus,
    /// The results of the loads of [`LARGE_VALUES`].
    large: Vec<Self>,
}

impl AuditedLoad {
    /// Writes every key once, then sends reads and writes in equal parts for `seconds`.
    pub(crate) fn start(cluster: &ChaosCluster, name: &str, scale: Scale, seconds: u32) -> Self {
        Self::start_with(cluster, name, scale, seconds, &["--preload"])
    }

    /// [`Self::start`] over existing keys: the load reads them first instead of writing them.
    pub(crate) fn again(cluster: &ChaosCluster, name: &str, scale: Scale, seconds: u32) -> Self {
        Self::start_with(cluster, name, scale, seconds, &[])
    }

    fn start_with(cluster: &ChaosCluster, name: &str, scale: Scale, seconds: u32, more: &[&str]) -> Self {
        let mut large = Vec::new();
        if Scale::is_full() {
            for shape in &LARGE_VALUES {
                // Without `--preload`, which would write all values at once.
                let mut load = Self::spawn(cluster, name, shape, UNTIL_STOPPED, &[]);
                load.wait_until_sending();
                large.push(load);
            }
        }
        let Scale { rate, keys, value_bytes, .. } = scale;
        let shape = LoadShape { key_prefix: "", rate: rate.into(), keys, value_bytes };
        let token_file = cluster.token_file();
        let more = [more, &["--admin", &cluster.proxy.admin, "--token-file", &token_file]].concat();
        Self { large, ..Self::spawn(cluster, name, &shape, seconds, &more) }
    }

    fn spawn(cluster: &ChaosCluster, name: &str, shape: &LoadShape, seconds: u32, more: &[&str]) -> Self {
        let name = &format!("{}{name}", shape.key_prefix);
        let json = cluster.dir.path().join(format!("{name}.json"));
        let json_path = json.display().to_string();
        let rate = shape.rate.to_string();
        let keys = shape.keys.to_string();
        let bytes = shape.value_bytes.to_string();
        let duration = format!("{seconds}s");
        let target = ["load", "--target", &format!("{}/kv/{}{{key}}", cluster.proxy.url, shape.key_prefix)];
        let shape = ["--rate", &rate, "--keys", &keys, "--value-bytes", &bytes, "--read-ratio", "0.5"];
        let rest = ["--seed", "7", "--duration", &duration, "--audit", "--json", &json_path];
        let timeout = if Scale::is_full() { &[][..] } else { &["--timeout", "6m"] };
        let args = [&target[..], &shape[..], &rest[..], timeout, more].concat();
        // Removes the log of an earlier load of this name, so that its lines are not mistaken for new ones.
        let _ = std::fs::remove_file(cluster.dir.path().join(format!("{name}.log")));
        let process = Process::start_without_ready_file(ringway(), cluster.dir.path(), name, &args);
        Self { process, json, large: Vec::new() }
    }

    /// Waits until every key is written and the load sends requests.
    pub(crate) fn wait_until_sending(&mut self) {
        let deadline = now() + SETTLING_MAX;
        // At full scale, writing every key can take longer than the usual time limit.
        while Scale::is_full() && now() < deadline && !self.process.log().contains("prepared") {
            rest();
        }
        self.process.wait_for_output("prepared");
    }

    /// Lets the load run for this long.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = now() + time;
        while now() < end {
            rest();
        }
    }

    /// Ends the load early. The load then writes its report as usual. Panics if the load had already ended by itself,
    /// because then it missed part of the test.
    pub(crate) fn stop(self) -> LoadOutcome {
        self.process.signal("INT");
        let outcome = self.outcome();
        let sent = outcome.report["series"].as_array().map_or(0, Vec::len);
        let asked = outcome.report["options"]["duration_seconds"].as_f64().expect("a duration");
        assert!((sent as f64) < asked, "the load has ended by itself after {sent} s");
        outcome
    }

    /// Waits until the load has ended, and reads its report.
    pub(crate) fn outcome(mut self) -> LoadOutcome {
        let exit = self.process.wait_for(REPORT_TAKES_MAX);
        let text = std::fs::read_to_string(&self.json)
            .unwrap_or_else(|error| panic!("no report: {error}\n{}", self.process.log()));
        let large = self.large.into_iter().map(Self::stop).collect();
        LoadOutcome { report: serde_json::from_str(&text).expect("the report is JSON"), exit, large }
    }
}

impl LoadOutcome {
    /// Fails unless every request succeeded, also before and after the measured part, and every history is
    /// linearizable.
    pub(crate) fn is_flawless(&self, what: &str) {
        self.is_audited(what);
        for figure in ["errors", "unknown"] {
            assert_eq!(self.count(figure), 0, "{what}: {figure}: {:#}", self.report);
        }
        for (phase, part) in self.report["by_phase"].as_object().expect("phases") {
            assert_eq!(part["errors"], 0, "{what}: errors of the phase {phase}: {:#}", self.report);
        }
        eprintln!(
            "{what}: {}, p99 {} ms, max {} ms",
            self.verdict(),
            self.p99(),
            self.report["latency_ms"]["max"],
        );
        for large in &self.large {
            large.is_flawless(&large.with_value_size(what));
        }
    }

    /// Fails unless every history is linearizable and every key is readable at the end. Unserved requests and writes
    /// with an unknown outcome are allowed.
    pub(crate) fn is_linearizable(&self, what: &str) {
        self.is_audited(what);
        eprintln!("{what}: {}", self.verdict());
        for large in &self.large {
            large.is_linearizable(&large.with_value_size(what));
        }
    }

    fn with_value_size(&self, what: &str) -> String {
        format!("{what}, values of {} bytes", self.report["options"]["value_bytes"])
    }

    /// Fails unless the audit covered every operation, decided every history and found no violation, and both the
    /// report and the exit code say so.
    fn is_audited(&self, what: &str) {
        for figure in ["lost", "stale", "phantom", "condition"] {
            assert_eq!(self.count(figure), 0, "{what}: {figure}: {:#}", self.report);
        }
        let audited = |figure: &str| {
            let count = self.report["audit"][figure].as_u64();
            count.unwrap_or_else(|| panic!("{what}: {figure} of the audit: {:#}", self.report))
        };
        // An unreadable key does not count as lost, and an undecided history does not count as stale.
        for figure in ["unread", "undecided", "unchecked"] {
            assert_eq!(audited(figure), 0, "{what}: {figure}: {:#}", self.report);
        }
        let answered = self.count("ok");
        assert!(answered > 0, "{what}: nothing was answered: {:#}", self.report);
        // The audit also counts the reads of every key before and after the load.
        assert!(audited("operations") > answered, "{what}: answers are not audited: {:#}", self.report);
        // The audit was the only objective, so this verdict is the audit's.
        assert_eq!(self.report["passed"], true, "{what}: {:#}", self.report);
        assert!(self.exit.success(), "{what}: the load passed, and ended with {}", self.exit);
    }

    /// The counters in one line.
    fn verdict(&self) -> String {
        let figures = ["requests", "errors", "unknown", "lost", "stale", "phantom"];
        let figures = figures.map(|figure| format!("{} {figure}", self.count(figure)));
        let (audit, kinds) = (&self.report["audit"], &self.report["errors_by_kind"]);
        format!("{}, {} operations audited, errors {kinds}", figures.join(", "), audit["operations"])
    }

    /// The 99th percentile of the latencies of the small values, in milliseconds from the scheduled time.
    pub(crate) fn p99(&self) -> f64 {
        self.report["latency_ms"]["p99"].as_f64().expect("a p99")
    }

    /// The longest latency of any value, from the scheduled time.
    pub(crate) fn longest(&self) -> Duration {
        let ms = self.report["latency_ms"]["max"].as_f64().expect("a maximum");
        self.large.iter().map(Self::longest).fold(Duration::from_secs_f64(ms / 1_000.0), Duration::max)
    }

    fn count(&self, name: &str) -> u64 {
        self.report[name].as_u64().unwrap_or_else(|| panic!("{name} in {:#}", self.report))
    }
}
