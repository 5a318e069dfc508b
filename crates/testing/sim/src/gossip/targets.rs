//! The promised figures, and the scenarios that measure them.

use super::meters::Metric::{self, *};
use super::meters::{Samples, quantile};
use super::scenario::{MembershipScenario, SLOW_MEMBERS, SLOW_SECONDS};
use Statistic::Sum;

/// How samples are combined into one figure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Statistic {
    /// The quantile at this share.
    Quantile(f64),
    /// The sum.
    Sum,
}

impl Statistic {
    /// The figure for these samples; `None` without samples.
    #[must_use]
    pub fn of(self, samples: &[f64]) -> Option<f64> {
        match self {
            Self::Quantile(share) => quantile(samples, share),
            Self::Sum => (!samples.is_empty()).then(|| samples.iter().sum()),
        }
    }
}

/// A promised figure.
#[derive(Debug, Clone)]
pub struct Row {
    /// Description for the table.
    pub what: String,
    /// Name of the scenario that measures it.
    pub scenario: String,
    /// The measured quantity.
    pub metric: Metric,
    /// How the samples of all seeds are combined.
    pub statistic: Statistic,
    /// Upper limits with 128, 1,024 and 10,000 members; no limit where nothing is promised.
    pub targets: [f64; 3],
}

/// The numbers of members for which figures are promised.
const MEMBERS: [usize; 3] = [128, 1_024, 10_000];
const FREE: f64 = f64::INFINITY;
const MEDIAN: Statistic = Statistic::Quantile(0.5);
const P99: Statistic = Statistic::Quantile(0.99);
const MAX: Statistic = Statistic::Quantile(1.0);

/// The promised figures, except those of the scenarios with slow members.
const ROWS: [(&str, &str, Metric, Statistic, [f64; 3]); 20] = [
    ("crash: first detection, median, s", "crash", Detection, MEDIAN, [6.0, 8.0, 10.0]),
    ("crash: first detection, p99, s", "crash", Detection, P99, [FREE, 11.0, FREE]),
    ("crash: spread of the verdict, p99, s", "crash", SpreadP99, MAX, [FREE, 1.0, 2.0]),
    ("crash, a quarter slow: known to all, max, s", "crash-quarter-slow", Told, MAX, [10.0, 10.0, FREE]),
    ("crash, a quarter slow: members that never learn", "crash-quarter-slow", NeverTold, Sum, [0.0; 3]),
    ("false deaths, 20 % loss", "loss", FalseDeaths, Sum, [0.0; 3]),
    ("200-byte record to all, 20 % loss, s", "loss", Record, MAX, [30.0, 30.0, FREE]),
    ("200-byte record to all, s", "record", Record, MAX, [FREE, 1.0, 2.0]),
    ("512 claims to all, s", "claim-burst", BurstLast, MAX, [0.5, 0.5, FREE]),
    ("512 claims, kB per member", "claim-burst", BurstKilobytes, MAX, [174.0, 209.0, FREE]),
    ("512 claims to all, 10 % loss, s", "claim-burst-loss", BurstLast, MAX, [1.5, 1.5, FREE]),
    ("512 claims to all, 10 % crashed, s", "claim-burst-crash", BurstLast, MAX, [1.5, 1.5, FREE]),
    ("late joiner has everything, s", "late-joiner", Joiner, MAX, [FREE, 1.0, FREE]),
    ("halves healed: 99 % of pairs, s", "split", Heal99, MAX, [FREE, 5.0, FREE]),
    ("halves healed: all pairs, s", "split", HealAll, MAX, [FREE, 10.0, FREE]),
    ("halves: members declared dead", "split", LivingDeclared, Sum, [FREE, 0.0, FREE]),
    ("halves healed: bytes of the busiest member", "split", HealBytes, MAX, [FREE, 300_000.0, FREE]),
    ("restart at the same address accepted, s", "restart", Accepted, MAX, [1.0, 1.0, FREE]),
    ("idle, bytes per member and second", "idle", IdleBytes, MAX, [75.0; 3]),
    ("idle and encrypted, bytes per member and second", "idle-sealed", IdleBytes, MAX, [140.0; 3]),
];

/// All promised figures.
#[must_use]
pub fn rows() -> Vec<Row> {
    let fixed = ROWS.map(|(what, scenario, metric, statistic, targets)| Row {
        what: what.to_owned(),
        scenario: scenario.to_owned(),
        metric,
        statistic,
        targets,
    });
    let slow = SLOW_MEMBERS.into_iter().flat_map(|members| SLOW_SECONDS.map(|seconds| (members, seconds)));
    let slow = slow.map(|(members, seconds)| Row {
        what: format!("false deaths, {members} slow for {seconds} s"),
        scenario: format!("slow-{members}x{seconds}"),
        metric: FalseDeaths,
        statistic: Sum,
        targets: [0.0; 3],
    });
    fixed.into_iter().chain(slow).collect()
}

impl Row {
    /// The upper limit for this number of members, if there is one.
    #[must_use]
    pub fn target(&self, nodes: usize) -> Option<f64> {
        let at = MEMBERS.iter().position(|members| *members == nodes)?;
        Some(self.targets[at]).filter(|target| target.is_finite())
    }

    /// The figure for these samples.
    #[must_use]
    pub fn figure(&self, samples: &Samples) -> Option<f64> {
        self.statistic.of(samples.get(&self.metric)?)
    }
}

/// The scenarios that the figures need, without duplicates.
#[must_use]
pub fn scenarios(rows: &[Row]) -> Vec<MembershipScenario> {
    let mut names: Vec<&str> = Vec::new();
    for row in rows {
        if !names.contains(&row.scenario.as_str()) {
            names.push(&row.scenario);
        }
    }
    names.into_iter().filter_map(MembershipScenario::named).collect()
}

/// Adds samples to others.
pub fn merge(all: &mut Samples, more: Samples) {
    for (metric, samples) in more {
        all.entry(metric).or_default().extend(samples);
    }
}

/// Formats a figure for a table.
#[must_use]
pub fn show(figure: Option<f64>) -> String {
    match figure {
        None => "–".to_owned(),
        Some(it) if !it.is_finite() => "never".to_owned(),
        Some(it) if it.fract() == 0.0 || it >= 1_000.0 => format!("{it:.0}"),
        Some(it) if it >= 20.0 => format!("{it:.1}"),
        Some(it) => format!("{it:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_performance_target_names_a_known_scenario() {
        let rows = rows();
        assert!(rows.iter().all(|row| MembershipScenario::named(&row.scenario).is_some()));
        assert!(scenarios(&rows).len() < rows.len());
    }

    #[test]
    fn figures_are_shown_with_at_most_two_decimals() {
        let shown =
            [None, Some(f64::INFINITY), Some(0.0), Some(5.678), Some(59.44), Some(123_456.7)].map(show);
        assert_eq!(shown, ["–", "never", "0", "5.68", "59.4", "123457"]);
    }
}
