//! The plot of each server's share of the requests.

use std::collections::BTreeMap;

use super::plot::{COLOURS, Combine, Curve, Plot};
use crate::stats::OTHER_SERVERS;

/// The plot for a run with this name, which may be empty. `None` if the servers are unknown. Of many servers, those
/// whose share changes most have a curve, because a rebalance is about them.
pub(super) fn plot<'s>(
    run: &str,
    seconds: usize,
    responses: impl Fn(usize) -> Option<&'s BTreeMap<String, u64>>,
) -> Option<Plot> {
    let totals = Vec::from_iter((0..seconds).map(|at| responses(at).map_or(0.0, |it| sum(it.values()))));
    let percent = |second: usize, count: f64| (totals[second] > 0.0).then(|| 100.0 * count / totals[second]);
    // By server: its lowest and its highest share, and the number of seconds in which it responded.
    let mut ranges: BTreeMap<&str, (f64, f64, usize)> = BTreeMap::new();
    for second in 0..seconds {
        for (name, count) in responses(second).into_iter().flatten() {
            let share = percent(second, *count as f64).unwrap_or(0.0);
            let (low, high, seen) = ranges.entry(name).or_insert((share, share, 0));
            (*low, *high, *seen) = (low.min(share), high.max(share), *seen + 1);
        }
    }
    let busy_seconds = totals.iter().filter(|total| **total > 0.0).count();
    let change =
        |(low, high, seen): (f64, f64, usize)| if seen < busy_seconds { 100.0 + high } else { high - low };
    let mut shown = Vec::from_iter(ranges.keys().copied());
    let has_others = shown.len() > COLOURS;
    if has_others {
        shown.retain(|name| *name != OTHER_SERVERS);
        shown.sort_by(|a, b| change(ranges[b]).total_cmp(&change(ranges[a])));
        shown.truncate(COLOURS - 1);
        shown.sort_unstable();
    }
    let count = |second, name: &str| responses(second).map_or(0.0, |it| sum(it.get(name)));
    let curve = |(at, name): (usize, &&str)| {
        Curve::new(name, at + 1, seconds, Combine::Mean, |second| percent(second, count(second, name)))
    };
    let mut curves = Vec::from_iter(shown.iter().enumerate().map(curve));
    if has_others {
        let others = ranges.len() - shown.len();
        let rest = |second: usize| totals[second] - shown.iter().map(|name| count(second, name)).sum::<f64>();
        let name = format!("mean of {others} others");
        curves.push(Curve::new(&name, COLOURS, seconds, Combine::Mean, |at| {
            percent(at, rest(at) / others as f64)
        }));
    }
    let title = if run.is_empty() { "Backends".to_owned() } else { format!("Backends of {run}") };
    let plot = Plot::new(&title, "percent of the responses of each second", "%", curves);
    (!ranges.is_empty()).then_some(Plot { has_legend: true, ..plot })
}

fn sum<'c>(counts: impl IntoIterator<Item = &'c u64>) -> f64 {
    counts.into_iter().fold(0.0, |sum, count| sum + *count as f64)
}
