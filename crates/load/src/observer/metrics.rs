//! Samples the metrics of the admin listeners at the end of each second of the load.

use std::collections::BTreeMap;

use super::admin::AdminConnection;
use crate::clock::SECOND;
use crate::stats::{OTHER_SERVERS, SERVERS_MAX};

/// The metrics at one moment.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Sample {
    /// Time on the run's clock.
    pub(crate) at: u64,
    /// Number of held requests, summed over all admin listeners.
    pub(crate) held: Option<f64>,
    /// Number of handoffs in progress, summed over all admin listeners.
    pub(crate) handoffs: Option<f64>,
    /// The sum of all partitions' epochs, as the largest value of any admin listener. It grows by one with every claim.
    pub(crate) epochs: Option<f64>,
    /// The responses that the first listener's process got from each server in the second before `at`.
    pub(crate) responses: BTreeMap<String, u64>,
}

/// The samples of a run.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    pub(super) samples: Vec<Sample>,
    /// The time and the counters of responses of the first listener's last sample.
    counters: Option<(u64, BTreeMap<String, u64>)>,
}

/// The metrics of each listener; `None` if it has not responded.
pub(super) async fn scrape(admins: &[AdminConnection]) -> Vec<Option<String>> {
    let mut texts = Vec::new();
    for admin in admins {
        let response = admin.get("/metrics").await.ok().filter(|(status, _)| *status == 200);
        texts.push(response.map(|(_, body)| String::from_utf8_lossy(&body).into_owned()));
    }
    texts
}

impl Sampler {
    /// Adds the result of [`scrape`]. With `pool`, only its servers count.
    pub(super) fn add(&mut self, at: u64, texts: &[Option<String>], pool: Option<&str>) {
        let mut sample = Sample { at, ..Sample::default() };
        texts.iter().flatten().for_each(|text| sample.add(text));
        if let Some(Some(text)) = texts.first() {
            let counters = response_counters(text, pool);
            if let Some((_, before)) = self.counters.take().filter(|(last, _)| last + SECOND == at) {
                sample.responses = increases(&before, &counters);
            }
            self.counters = Some((at, counters));
        }
        self.samples.push(sample);
    }

    /// Leaves the servers of the seconds before and after the last sample unknown.
    pub(super) fn discard_responses(&mut self) {
        self.counters = None;
        self.samples.last_mut().into_iter().for_each(|sample| sample.responses.clear());
    }
}

impl Sample {
    /// Adds the gauges of one listener.
    fn add(&mut self, text: &str) {
        let mut epochs = 0.0;
        for (name, labels, value) in series(text) {
            match name {
                "ringway_held_requests" => *self.held.get_or_insert_default() += value,
                // A committed handoff has moved its partition and is no longer in progress.
                "ringway_handoffs" if !matches!(label(labels, "phase"), "committed" | "cleanup") => {
                    *self.handoffs.get_or_insert_default() += value;
                }
                "ringway_map_epochs" => epochs += value,
                _ => {}
            }
        }
        // Only `claimed` ownership has epochs. Elsewhere the sum stays 0, even if keys move.
        self.epochs = self.epochs.into_iter().chain((epochs > 0.0).then_some(epochs)).reduce(f64::max);
    }
}

/// The final responses from each server since the process started. A server of a pool is named `POOL/SERVER`.
fn response_counters(text: &str, only_pool: Option<&str>) -> BTreeMap<String, u64> {
    let mut counters = BTreeMap::new();
    // A node refuses a request for a partition that it does not lead with 421, which the metric cannot tell from 404.
    let has_refusals = series(text).any(|(name, _, value)| name == "ringway_map_epochs" && value > 0.0);
    for (_, labels, value) in series(text).filter(|(name, ..)| *name == "ringway_upstream_answers_total") {
        let name = match (label(labels, "pool"), label(labels, "node"), only_pool) {
            // The proxy may have repeated the request at another server.
            _ if label(labels, "status") == "5xx" => continue,
            _ if label(labels, "status") == "4xx" && has_refusals => continue,
            (pool, _, Some(only)) if pool != only => continue,
            ("", node, _) | (_, node, Some(_)) => node.to_owned(),
            (pool, node, None) => format!("{pool}/{node}"),
        };
        *counters.entry(name).or_default() += value as u64;
    }
    counters
}

/// The increases that are not 0. A counter that has fallen has begun again.
fn increases(before: &BTreeMap<String, u64>, after: &BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    let mut increases = BTreeMap::new();
    for (name, count) in after {
        let increase = count.checked_sub(*before.get(name).unwrap_or(&0)).unwrap_or(*count);
        if increase > 0 {
            let name = if increases.len() < SERVERS_MAX { name } else { OTHER_SERVERS };
            *increases.entry(name.to_owned()).or_default() += increase;
        }
    }
    increases
}

/// The name, the labels and the value of each of ringway's series, in the text format of Prometheus.
fn series(text: &str) -> impl Iterator<Item = (&str, &str, f64)> {
    text.lines().filter(|line| line.starts_with("ringway_")).filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        Some((name, labels, value.parse().ok()?))
    })
}

/// The value of a label; empty if there is none. Names of nodes and pools have no quotes.
fn label<'l>(labels: &'l str, wanted: &str) -> &'l str {
    let mut pairs = labels.trim_end_matches("\"}").split("\",").filter_map(|pair| pair.split_once("=\""));
    pairs.find(|(name, _)| *name == wanted).map_or("", |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_sample_sums_the_partition_moves_of_all_nodes() {
        let mut sample = Sample::default();
        sample.add("ringway_map_epochs 0\n");
        assert_eq!(sample.epochs, None);
        sample.add(
            "# HELP ringway_held_requests x\nringway_held_requests 3\nringway_map_epochs 70\n\
             ringway_handoffs{phase=\"copying\"} 2\nringway_handoffs{phase=\"fenced\"} 1\nringway_handoffs{phase=\"cleanup\"} 9\n",
        );
        sample.add("ringway_map_epochs 72\nringway_handoffs{phase=\"copying\"} 1\nringway_held_requests_other 9\nnonsense\nringway_x y\n");
        assert_eq!((sample.held, sample.handoffs, sample.epochs), (Some(3.0), Some(4.0), Some(72.0)));
    }

    #[test]
    fn responses_of_a_second_are_the_increase_since_the_sample_a_second_earlier() {
        let line = |node: &str, pool: &str, status: &str, count: u64| {
            format!(
                "ringway_upstream_answers_total{{node=\"{node}\",pool=\"{pool}\",status=\"{status}\"}} {count}\n"
            )
        };
        let mut sampler = Sampler::default();
        for (second, a, b) in [(1, 10, 0), (2, 15, 2), (3, 3, 2), (5, 9, 9)] {
            let text = line("a", "", "2xx", a)
                + &line("a", "", "4xx", a)
                + &line("b", "p", "2xx", b)
                + &line("b", "p", "5xx", a);
            sampler.add(second * SECOND, &[Some(text)], None);
        }
        let found = sampler.samples.iter().map(|sample| format!("{:?}", sample.responses));
        assert_eq!(Vec::from_iter(found), ["{}", r#"{"a": 10, "p/b": 2}"#, r#"{"a": 6}"#, "{}"]);
        let of_cluster = line("a", "", "2xx", 3) + &line("a", "", "4xx", 95) + "ringway_map_epochs 70\n";
        assert_eq!(response_counters(&of_cluster, None), [("a".to_owned(), 3)].into());
    }
}
