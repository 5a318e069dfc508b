//! Runs the queries of the shipped dashboard against a real Prometheus.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::alerts::shipped;
use super::{Client, Process, encode, eventually, free_port};

/// The text of an empty panel of rare events.
const NONE_REPORTED: &str = "None reported";
/// Maximum number of lines in a readable panel.
const LINES_MAX: usize = 8;
/// The value of a variable for which `All` is chosen.
const ALL: &str = ".*";
/// Largest relative difference between a panel and the clients. `rate()` extrapolates to the ends of its window.
const TOLERANCE: f64 = 0.03;
/// If the window exceeds the time between its scrapes by less than this share, extrapolation explains no difference.
const EXTRAPOLATION_MAX: f64 = TOLERANCE / 2.0;

/// Prometheus with the shipped configuration, and the dashboard.
pub struct Dashboard {
    /// The URL of Prometheus.
    pub url: String,
    target_count: usize,
    client: Client,
    _prometheus: Process,
    _dir: TempDir,
}

/// The responses that clients got, by pool, route and status class. Requests outside pools have an empty pool.
#[derive(Debug, Default)]
pub struct ClientCounts(BTreeMap<[String; 3], u32>);

/// A period that begins and ends with a scrape of each process that counts. Times are seconds since 1970.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    start: f64,
    end: f64,
    /// The shortest time between the first and the last scrape of one process.
    scraped_seconds: f64,
}

impl ClientCounts {
    pub fn add(&mut self, pool: &str, route: &str, status: u16) {
        *self.0.entry([pool.to_owned(), route.to_owned(), format!("{}xx", status / 100)]).or_default() += 1;
    }

    /// The number of responses of this status class, such as `5xx`.
    pub fn of_status(&self, status: &str) -> u32 {
        self.0.iter().filter(|([.., class], _)| class == status).map(|(_, count)| count).sum()
    }

    /// Sums by the legend that `legend_of` returns for a pool, a route and a status class.
    fn sums(&self, legend_of: impl Fn(&str, &str, &str) -> Option<String>) -> BTreeMap<String, f64> {
        let mut sums = BTreeMap::new();
        for ([pool, route, status], count) in &self.0 {
            if let Some(legend) = legend_of(pool, route, status) {
                *sums.entry(legend).or_default() += f64::from(*count);
            }
        }
        sums
    }
}

impl Dashboard {
    /// Starts Prometheus, which scrapes these admin listeners every second.
    pub fn start(admins: &[&str]) -> Self {
        let text = fs::read_to_string(shipped("prometheus.yml")).unwrap();
        let targets: Vec<_> = admins.iter().map(|admin| instance(admin)).collect();
        let lines = text.lines().map(|line| match line.split_once("targets: ") {
            Some((before, _)) => format!("{before}targets: {}", json!(targets)),
            None => line
                .replace("15s", "1s")
                .replace("ringway-alerts.yml", shipped("ringway-alerts.yml").to_str().unwrap()),
        });
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("prometheus.yml");
        fs::write(&file, lines.collect::<Vec<_>>().join("\n")).unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let [config, storage, listen] = [
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", dir.path().join("prometheus").display()),
            format!("--web.listen-address={address}"),
        ];
        let (command, arguments) = (Command::new("prometheus"), [&*config, &storage, &listen]);
        let prometheus = Process::start_without_ready_file(command, dir.path(), "prometheus", &arguments);
        let (url, client) = (format!("http://{address}"), Client::new());
        eventually("Prometheus is ready", || {
            client
                .try_send("GET", &format!("{url}/-/ready"), &[], b"")
                .ok()
                .filter(|answer| answer.status == 200)
        });
        Self { url, target_count: admins.len(), client, _prometheus: prometheus, _dir: dir }
    }

    /// Fails unless the panels show the rates and errors that `load` counts. `counting`: the admin listeners of the
    /// processes that get the requests from the clients. Returns the window of the comparison.
    ///
    /// `load` runs twice, because the series of successes begin with the first success.
    pub fn assert_shows(
        &self,
        counting: &[&str],
        load: impl Fn(&mut ClientCounts),
    ) -> (ClientCounts, Window) {
        load(&mut ClientCounts::default());
        self.wait_for_all_targets();
        let (first, mut counts) = (self.next_scrapes(counting), ClientCounts::default());
        // The window must show the load at the other processes too, or a query that adds them would pass.
        self.wait_for_all_targets();
        load(&mut counts);
        self.wait_for_all_targets();
        loop {
            let window = Window::between(&first, &self.next_scrapes(counting));
            let extrapolation = (window.end - window.start) / window.scraped_seconds - 1.0;
            let differences = self.differences(&counts, window);
            // More extrapolation could make up for requests that count twice.
            if differences.is_empty() && extrapolation < 0.5 {
                return (counts, window);
            }
            assert!(extrapolation > EXTRAPOLATION_MAX, "{window:?}:\n{}", differences.join("\n"));
        }
    }

    /// A window in which `action` takes place, with scrapes of these admin listeners before and after it.
    pub fn window_around(&self, admins: &[&str], action: impl FnOnce()) -> Window {
        let first = self.next_scrapes(admins);
        action();
        Window::between(&first, &self.next_scrapes(admins))
    }

    /// Fails if a query has no data, in the panels that are visible at first or in these rows. Panels of rare events
    /// may be empty. Outside these rows, so may all panels that have a text for that case.
    pub fn assert_filled(&self, window: Window, used_rows: &[&str]) {
        let mut is_used = false;
        let empty = panels(|row| used_rows.contains(&row)).into_iter().filter(|panel| {
            if panel["type"] == "row" {
                is_used = used_rows.contains(&panel["title"].as_str().unwrap());
            }
            let text = panel["fieldConfig"]["defaults"]["noValue"].as_str();
            let mut targets = panel["targets"].as_array().into_iter().flatten();
            text.is_none_or(|text| is_used && text != NONE_REPORTED)
                && targets.any(|target| !self.lines(target, ALL, window).into_values().any(f64::is_finite))
        });
        let titles: Vec<_> = empty.map(|panel| panel["title"].to_string()).collect();
        assert!(titles.is_empty(), "these panels are empty: {}", titles.join(", "));
    }

    /// The last 30 s as Grafana shows them, by panel: the colour of a figure, or the legends of a plot.
    /// Fails if a panel has too many lines, a blank legend, a line of zeros for a rare event, or a share above 100 %.
    pub fn look(&self) -> BTreeMap<String, Vec<String>> {
        let end = number(&self.query("vector(time())", "")[0]).floor();
        let look_at = |panel: &Value| {
            let (title, style) = (panel["title"].as_str().unwrap(), &panel["fieldConfig"]["defaults"]);
            let (mut legends, mut last) = (Vec::new(), f64::NAN);
            for target in panel["targets"].as_array()? {
                let start = if target["instant"] == true { end } else { end - 30.0 };
                let range = format!("&start={start}&end={end}&step=1");
                for line in self.ask("query_range", &expression(target, ALL, ["1m", "30s", "1s"]), &range) {
                    let points = line["values"].as_array().unwrap().iter();
                    let values: Vec<f64> =
                        points.map(|it| it[1].as_str().unwrap().parse().unwrap()).collect();
                    let highest = values.iter().copied().fold(0.0, f64::max);
                    assert!(style["unit"] != "percentunit" || highest <= 1.0, "{title}: {line}");
                    assert!(style["noValue"] != NONE_REPORTED || highest > 0.0, "{title}: {line}");
                    legends.push(legend(target, &line).trim().to_owned());
                    last = values[values.len() - 1];
                }
            }
            assert!(legends.len() <= LINES_MAX && !legends.contains(&String::new()), "{title}: {legends:?}");
            if let Some(steps) = style["thresholds"]["steps"].as_array() {
                let step = steps.iter().rfind(|step| step["value"].as_f64().is_none_or(|from| last >= from));
                legends = vec![step.unwrap()["color"].as_str().unwrap().to_owned()];
            } else {
                // Grafana ends the axis of a line of zeros at 100, which is 10000 %.
                assert!(style["unit"] != "percentunit" || style["max"] == 1, "{title} needs a maximum");
            }
            Some((title.to_owned(), legends))
        };
        panels(|_| true).iter().filter_map(look_at).collect()
    }

    /// The lines of a panel with one query, by their legends. A rate is multiplied by the seconds of the window.
    pub fn totals(&self, title: &str, pool: &str, window: Window) -> BTreeMap<String, f64> {
        let panel = panels(|_| true).into_iter().find(|panel| panel["title"] == title).unwrap();
        let is_rate = ["reqps", "ops"].contains(&panel["fieldConfig"]["defaults"]["unit"].as_str().unwrap());
        let factor = if is_rate { window.scraped_seconds } else { 1.0 };
        let lines = self.lines(&panel["targets"][0], pool, window);
        lines.into_iter().map(|(legend, value)| (legend, value * factor)).collect()
    }

    /// Describes each panel that contradicts the clients.
    fn differences(&self, counts: &ClientCounts, window: Window) -> Vec<String> {
        let by_route = counts.sums(|pool, route, _| Some(format!("{pool} {route}")));
        let failed = counts.sums(|pool, route, status| (status == "5xx").then(|| format!("{pool} {route}")));
        let share = failed.values().sum::<f64>() / by_route.values().sum::<f64>();
        let worst = failed.iter().map(|(route, count)| count / by_route[route]).fold(0.0, f64::max);
        let mut expected = vec![
            ("Requests by status", ALL, counts.sums(|_, _, status| Some(status.to_owned()))),
            ("Requests by pool and route", ALL, by_route),
            ("Failed requests by pool and route", ALL, failed),
            ("Failed requests", ALL, [("Failed requests".to_owned(), share)].into()),
            (
                "Failed requests of the worst route",
                ALL,
                [("Failed requests of the worst route".to_owned(), worst)].into(),
            ),
        ];
        let pools: BTreeSet<_> =
            counts.0.keys().map(|[pool, ..]| pool).filter(|pool| !pool.is_empty()).collect();
        for chosen in pools {
            let of_pool = counts.sums(|pool, _, status| (pool == chosen).then(|| status.to_owned()));
            expected.push(("Requests by status", chosen, of_pool));
        }
        let describe = |(title, pool, counted): (&str, &str, BTreeMap<String, f64>)| {
            let shown = self.totals(title, pool, window);
            let agrees = |legend: &String| {
                let [shown, counted] =
                    [&shown, &counted].map(|lines| lines.get(legend).copied().unwrap_or(0.0));
                (shown - counted).abs() <= TOLERANCE * counted
            };
            let is_right = shown.keys().chain(counted.keys()).all(agrees);
            (!is_right)
                .then(|| format!("`{title}` of the pool {pool} shows {shown:?}, clients counted {counted:?}"))
        };
        expected.into_iter().filter_map(describe).collect()
    }

    /// Waits until Prometheus has tried to scrape each target after this call.
    fn wait_for_all_targets(&self) {
        let now = number(&self.query("vector(time())", "")[0]);
        eventually("an attempt at every target", || {
            (self.query(&format!("timestamp(up) > {now}"), "").len() == self.target_count).then_some(())
        });
    }

    /// Waits until each process was scraped after this call. Returns the times of the scrapes.
    fn next_scrapes(&self, admins: &[&str]) -> Vec<f64> {
        let now = number(&self.query("vector(time())", "")[0]);
        let scrapes = || {
            let all = self.query("timestamp(ringway_build_info)", "");
            let time_of = |admin: &&str| {
                let sample = all.iter().find(|sample| sample["metric"]["instance"] == instance(admin))?;
                Some(number(sample)).filter(|time| *time > now)
            };
            admins.iter().map(time_of).collect()
        };
        eventually("a scrape of every process", scrapes).0
    }

    /// Runs a query as Grafana does. Returns the values by their legends.
    fn lines(&self, target: &Value, pool: &str, window: Window) -> BTreeMap<String, f64> {
        let interval = format!("{:.0}ms", (window.end - window.start) * 1e3);
        let expression = expression(target, pool, [&interval, "1ms", "1ms"]);
        let line = |sample: &Value| (legend(target, sample), number(sample));
        self.query(&expression, &format!("&time={:.3}", window.end)).iter().map(line).collect()
    }

    fn query(&self, expression: &str, parameters: &str) -> Vec<Value> {
        self.ask("query", expression, parameters)
    }

    fn ask(&self, endpoint: &str, expression: &str, parameters: &str) -> Vec<Value> {
        let url = format!("{}/api/v1/{endpoint}?query={}{parameters}", self.url, encode(expression));
        let answer = self.client.get(&url).json();
        assert_eq!(answer["status"], "success", "{expression}: {answer}");
        answer["data"]["result"].as_array().unwrap().clone()
    }
}

impl Window {
    fn between(first: &[f64], last: &[f64]) -> Self {
        let spans = first.iter().zip(last).map(|(first, last)| last - first);
        Self {
            // A range of Prometheus 3 does not include its start.
            start: first.iter().copied().fold(f64::MAX, f64::min) - 0.002,
            end: last.iter().copied().fold(0.0, f64::max),
            scraped_seconds: spans.fold(f64::MAX, f64::min),
        }
    }
}

/// The panels that are visible at first, and those of the collapsed rows whose title `is_opened` accepts.
fn panels(is_opened: impl Fn(&str) -> bool) -> Vec<Value> {
    let text = fs::read_to_string(shipped("ringway-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let visible = dashboard["panels"].as_array().unwrap();
    let with_inner = |panel: &Value| {
        let inner = panel["panels"].as_array().filter(|_| is_opened(panel["title"].as_str().unwrap()));
        std::iter::once(panel).chain(inner.into_iter().flatten()).cloned().collect::<Vec<_>>()
    };
    visible.iter().flat_map(with_inner).collect()
}

/// A query with the values of its variables.
fn expression(target: &Value, pool: &str, [rate_interval, range, step]: [&str; 3]) -> String {
    let text = target["expr"].as_str().unwrap().replace("$cluster", ALL).replace("$pool", pool);
    text.replace("$__rate_interval", rate_interval).replace("$__range", range).replace("$__interval", step)
}

fn legend(target: &Value, series: &Value) -> String {
    let fill = |part: &str| match part.split_once("}}") {
        Some((label, rest)) => format!("{}{rest}", series["metric"][label].as_str().unwrap_or_default()),
        None => part.to_owned(),
    };
    target["legendFormat"].as_str().unwrap().split("{{").map(fill).collect()
}

fn instance(admin: &str) -> &str {
    admin.trim_start_matches("http://")
}

fn number(sample: &Value) -> f64 {
    sample["value"][1].as_str().unwrap().parse().unwrap()
}
