//! Several runs side by side, from their JSON files.

mod regression;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use ringway_dispatch::access_log::text::rfc3339;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use thiserror::Error;

use super::page::{self, escape};
use super::plot::{Axis, COLOURS, Combine, Curve, Mark, Plot};
use super::shares::{BACKEND_ROWS_MAX, BUSIEST_TO_MEAN, BackendShares};
use super::table::{
    COST_NAMES, Table, UNKNOWN, action_name, cost_cells, count_of, milliseconds, moves_text, one_line,
};
use super::{ERRORS_UNIT, HIT_RATE_UNIT, THROUGHPUT_UNIT, action_marks, hit_percent, servers, whole_seconds};
use crate::moves::KeyMoves;
use crate::summary::{ActionResult, VERSION};

/// Maximum number of runs in one comparison.
pub const COMPARED_MAX: usize = COLOURS;
/// Largest JSON file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Runs that are compared.
#[derive(Debug)]
pub struct Comparison {
    runs: Vec<(String, SavedRun)>,
    /// A sentence for each figure that is too much worse than in the first run.
    regressions: Vec<String>,
}

/// A file cannot be compared. The text names it, and says why.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct CompareError(String);

/// The fields of a [`Summary`](crate::Summary) that are compared. Those that earlier releases lack are optional.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(Default))]
struct SavedRun {
    passed: bool,
    failures: Vec<String>,
    notes: Vec<String>,
    options: BTreeMap<String, Value>,
    began_unix_ms: Option<u64>,
    load_began_unix_ms: Option<u64>,
    backends: Option<BTreeMap<String, u64>>,
    requests: u64,
    errors: u64,
    ok_per_second: f64,
    absent: u64,
    reads: Option<u64>,
    miss_rate: Option<f64>,
    lost: Option<u64>,
    stale: Option<u64>,
    latency_ms: BTreeMap<String, Option<f64>>,
    keys_moved: Option<KeyMoves>,
    #[serde(default)]
    actions: Vec<ActionResult>,
    series: Vec<SavedSecond>,
}

#[derive(Debug, Deserialize)]
struct SavedSecond {
    errors: u64,
    p99: Option<f64>,
    reads: Option<u64>,
    misses: Option<u64>,
    responses: Option<u64>,
    #[serde(default)]
    servers: BTreeMap<String, u64>,
}

#[derive(Debug, Deserialize)]
struct Versioned {
    version: u64,
}

impl Comparison {
    /// Reads the files that `--json` has written. A run has the name of its file.
    ///
    /// # Errors
    /// A file is unreadable, is no result of a load, or has another version of the format.
    pub fn read(files: &[PathBuf]) -> Result<Self, CompareError> {
        if !(2..=COMPARED_MAX).contains(&files.len()) {
            return Err(CompareError(format!("{} files; 2 to {COMPARED_MAX} can be compared", files.len())));
        }
        let run = |file: &PathBuf| {
            let is_unique = files.iter().filter(|other| other.file_stem() == file.file_stem()).count() == 1;
            let name = file.file_stem().filter(|_| is_unique).unwrap_or(file.as_os_str());
            let run = SavedRun::read(file).map_err(|it| CompareError(format!("{}: {it}", file.display())))?;
            Ok((one_line(&name.to_string_lossy()), run))
        };
        Ok(Self { runs: files.iter().map(run).collect::<Result<_, _>>()?, regressions: Vec::new() })
    }

    /// Takes the first run as the baseline. Another run fails if one of its figures is worse by more than this share.
    pub fn limit_regressions(&mut self, share_max: f64) {
        let Some(((baseline_name, baseline), others)) = self.runs.split_first() else { return };
        for (name, run) in others {
            let clauses = regression::find(baseline, run, share_max);
            let sentence = |clause| format!("{name} is worse than {baseline_name}: {clause}");
            self.regressions.extend(clauses.into_iter().map(sentence));
        }
    }

    /// What [`Self::limit_regressions`] has found, one sentence each.
    #[must_use]
    pub fn regressions(&self) -> &[String] {
        &self.regressions
    }

    /// Whether every run has passed, and none has regressed.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.regressions.is_empty() && self.runs.iter().all(|(_, run)| run.passed)
    }

    /// The figures, with a column for each run.
    #[must_use]
    pub fn table(&self) -> Table {
        let latency = |run: &SavedRun, name| run.latency_ms.get(name).copied().flatten().map(milliseconds);
        let mut rows = Vec::from_iter(
            [
                self.row("verdict", |run| Some(if run.passed { "passed" } else { "failed" }.to_owned())),
                self.row("start", |run| run.load_began_unix_ms.or(run.began_unix_ms).map(rfc3339)),
                self.row("requests", |run| Some(run.requests.to_string())),
                self.row("successful per second", |run| Some(format!("{:.1}", run.ok_per_second))),
                self.row("errors", |run| Some(count_of(run.errors, run.requests))),
                self.row("misses", SavedRun::misses),
                self.row("p50", |run| latency(run, "p50")),
                self.row("p99", |run| latency(run, "p99")),
                self.row("slowest success", |run| latency(run, "max")),
                self.row("lost writes", |run| Some(run.lost?.to_string())),
                self.row("stale reads", |run| Some(run.stale?.to_string())),
                self.row("keys moved", |run| {
                    run.keys_moved.filter(|_| run.actions.is_empty()).map(moves_text)
                }),
            ]
            .into_iter()
            .flatten(),
        );
        for index in 0..self.runs.iter().map(|(_, run)| run.actions.len()).max().unwrap_or(0) {
            let name = |(_, run): &(_, SavedRun)| Some(action_name(run.actions.get(index)?, run.warmup()));
            let planned = |(_, run): &(_, SavedRun)| {
                run.actions.get(index).map(|it| (it.planned_seconds, it.command.clone()))
            };
            if self.runs.iter().all(|run| planned(run) == planned(&self.runs[0])) {
                rows.push(self.runs.iter().filter_map(name).take(1).collect());
            } else {
                rows.push(vec![format!("action {}", index + 1)]);
                rows.extend(
                    self.row("command", |run| Some(action_name(run.actions.get(index)?, run.warmup()))),
                );
            }
            for (at, figure) in COST_NAMES.into_iter().enumerate() {
                let cells = |run: &SavedRun| {
                    Some(
                        cost_cells(run.actions.get(index)?.cost.as_ref(), run.miss_rate.is_some())[at]
                            .clone(),
                    )
                };
                rows.extend(self.row(figure, cells));
            }
        }
        rows.extend(self.backend_rows());
        let names = self.runs.iter().map(|(name, _)| name.clone());
        Table { head: [String::new()].into_iter().chain(names).collect(), rows }
    }

    /// Why runs failed, their own notes, what they lack, and in what their experiments differ.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let (mut notes, (first_name, first)) = (Vec::new(), &self.runs[0]);
        for (name, run) in &self.runs {
            notes.extend(run.failures.iter().map(|failure| format!("{name} failed: {failure}")));
            notes.extend(run.notes.iter().map(|note| format!("{name}: {note}")));
            notes.extend(super::limits_text(&run.actions).map(|limits| format!("{name}: {limits}")));
            if run.reads.is_none() {
                notes.push(format!(
                    "{name} is from an earlier release, without throughput, hit rate and actions"
                ));
            }
            for (option, value) in run.options.iter().filter(|(it, _)| *it != "targets") {
                if let Some(other) = first.options.get(option).filter(|other| *other != value) {
                    notes.push(format!("`{option}` differs: {other} in {first_name}, and {value} in {name}"));
                }
            }
            let planned = |run: &SavedRun| {
                Vec::from_iter(run.actions.iter().map(|it| (it.planned_seconds, it.command.clone())))
            };
            if planned(run) != planned(first) {
                notes.push(format!(
                    "{name} has other actions than {first_name}; they are compared in their order"
                ));
            }
        }
        notes
    }

    /// The HTML page. Its time axis begins with the measured phase.
    #[must_use]
    pub fn html(&self) -> String {
        let mut out = page::open("comparison", "comparison");
        out.push_str("<header><h1>ringway load: comparison</h1><p class=\"asked\">");
        for (name, run) in &self.runs {
            let targets = run.options.get("targets").and_then(Value::as_array).into_iter().flatten();
            let targets = Vec::from_iter(targets.filter_map(Value::as_str)).join(", ");
            let _ = write!(out, "<b>{}</b> {} ", escape(name), escape(&targets));
        }
        out.push_str("</p></header>\n");
        page::list(&mut out, "bad", &self.regressions);
        page::list(&mut out, "note", &self.notes());
        page::table(&mut out, "Results", &self.table());
        let seconds = self.runs.iter().map(|(_, run)| run.measured().len()).max().unwrap_or(0);
        let (plots, axis) = (self.plots(seconds), Axis { end: seconds.max(1) as f64, warmup: 0.0 });
        let mut marks: Vec<Mark> = Vec::new();
        for mark in self.runs.iter().flat_map(|(_, run)| action_marks(&run.actions, run.warmup().floor())) {
            if !marks.iter().any(|known| known.label == mark.label && (known.at - mark.at).abs() < 0.5) {
                marks.push(mark);
            }
        }
        page::figures(&mut out, &plots, &axis, &marks);
        page::close(out, &plots, &axis, None)
    }

    /// Each backend's share of the responses.
    fn backend_rows(&self) -> Vec<Vec<String>> {
        let Some(busiest) = self.row(BUSIEST_TO_MEAN, |run| run.shares().busiest_to_mean()) else {
            return Vec::new();
        };
        let names =
            BTreeSet::from_iter(self.runs.iter().flat_map(|(_, run)| run.shares().counts.into_keys()));
        let listed = if names.len() <= BACKEND_ROWS_MAX { names } else { BTreeSet::new() };
        let each =
            listed.iter().filter_map(|name| self.row(&one_line(name), |run| run.shares().percent(name)));
        [vec!["backends' shares of the responses".to_owned()], busiest].into_iter().chain(each).collect()
    }

    /// A row of the table; `None` if no run has the figure.
    fn row(&self, name: &str, cell: impl Fn(&SavedRun) -> Option<String>) -> Option<Vec<String>> {
        let cells = self.runs.iter().map(|(_, run)| cell(run).unwrap_or_else(|| UNKNOWN.to_owned()));
        let row = Vec::from_iter([name.to_owned()].into_iter().chain(cells));
        row[1..].iter().any(|cell| cell != UNKNOWN).then_some(row)
    }

    fn plots(&self, seconds: usize) -> Vec<Plot> {
        let curves = |combine, value: fn(&SavedRun, &SavedSecond) -> Option<f64>| {
            let curve = |(at, (name, run)): (usize, &(String, SavedRun))| {
                Curve::new(name, at + 1, seconds, combine, |second| value(run, run.measured().get(second)?))
            };
            Vec::from_iter(self.runs.iter().enumerate().map(curve))
        };
        let hits = curves(Combine::Mean, |run, it| run.miss_rate.and(hit_percent(it.reads?, it.misses?)));
        let responses = curves(Combine::Mean, |_, it| Some(it.responses? as f64));
        let p99 = curves(Combine::Max, |_, it| it.p99);
        let mut plots = vec![
            Plot::new("Hit rate", HIT_RATE_UNIT, "%", hits),
            Plot::new("Errors", ERRORS_UNIT, "errors", curves(Combine::Mean, |_, it| Some(it.errors as f64))),
            Plot {
                logarithmic: true,
                ..Plot::new("Latency, p99", "milliseconds, logarithmic", "p99 ms", p99)
            },
            Plot::new("Throughput", THROUGHPUT_UNIT, "responses", responses),
        ];
        plots.retain(|plot| {
            plot.curves.iter().flat_map(|curve| &curve.points).any(|(_, value)| value.is_some())
        });
        for (name, run) in &self.runs {
            plots.extend(servers::plot(name, seconds, |second| {
                run.measured().get(second).map(|it| &it.servers)
            }));
        }
        plots
    }
}

impl SavedRun {
    fn read(file: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let opened = File::open(file).map(|file| file.take(FILE_BYTES_MAX));
        opened.and_then(|mut file| file.read_to_end(&mut bytes)).map_err(|error| error.to_string())?;
        let text = ringway_text::decode_text(&bytes).map_err(|error| error.to_string())?;
        let bytes = text.as_bytes();
        match parse::<Versioned>(bytes)?.version {
            version if version == u64::from(VERSION) => parse(bytes),
            version => Err(format!(
                "the format has version {version}, and this program reads version {VERSION}; compare with the ringway \
                 that wrote the file"
            )),
        }
    }

    fn warmup(&self) -> f64 {
        self.options.get("warmup_seconds").and_then(Value::as_f64).unwrap_or(0.0)
    }

    fn measured(&self) -> &[SavedSecond] {
        let duration = self.options.get("duration_seconds").and_then(Value::as_f64).unwrap_or(0.0);
        let whole = &self.series[..whole_seconds(self.series.len(), self.warmup() + duration)];
        whole.get(self.warmup() as usize..).unwrap_or_default()
    }

    /// Earlier releases count only by second.
    fn shares(&self) -> BackendShares<'_> {
        match &self.backends {
            Some(backends) => BackendShares::new(backends),
            None => BackendShares::new(self.measured().iter().flat_map(|second| &second.servers)),
        }
    }

    /// Earlier releases have only the count.
    fn misses(&self) -> Option<String> {
        match self.reads {
            Some(reads) => self.miss_rate.map(|_| count_of(self.absent, reads)),
            None => Some(self.absent.to_string()),
        }
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes)
        .map_err(|error| format!("this is no result of `ringway load --json`: {error}"))
}
