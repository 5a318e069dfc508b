//! Each backend's share of the responses of a run.

use std::collections::BTreeMap;

use super::table::{Table, one_line, percent};
use crate::cost::share;
use crate::stats::{OTHER_SERVERS, UNNAMED_SERVER};
use crate::summary::Summary;

/// With more backends, a comparison lists none, and the table of one run only the busiest ones.
pub(super) const BACKEND_ROWS_MAX: usize = 32;
pub(super) const BUSIEST_TO_MEAN: &str = "busiest ÷ mean";

/// The responses of each backend. A backend without any response is unknown, and no part of the mean.
#[derive(Debug)]
pub(super) struct BackendShares<'n> {
    pub(super) counts: BTreeMap<&'n str, u64>,
    total: u64,
}

/// The responses and the share of each backend, the busiest one first. `None` if the backends are unknown.
#[must_use]
pub fn backends_table(summary: &Summary) -> Option<Table> {
    let shares = BackendShares::new(&summary.backends);
    let mut counts = Vec::from_iter(shares.counts.iter().map(|(name, count)| (one_line(name), *count)));
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    if counts.len() > BACKEND_ROWS_MAX {
        let rest = counts.split_off(BACKEND_ROWS_MAX - 1);
        counts.push((format!("{} more", rest.len()), rest.iter().map(|(_, count)| count).sum()));
    }
    let row =
        |(name, count): (String, u64)| vec![name, count.to_string(), percent(share(count, shares.total))];
    let mut rows = Vec::from_iter(counts.into_iter().map(row));
    rows.extend(shares.busiest_to_mean().map(|ratio| vec![BUSIEST_TO_MEAN.to_owned(), String::new(), ratio]));
    (!rows.is_empty())
        .then(|| Table { head: ["backend", "responses", "share"].map(String::from).into(), rows })
}

impl<'n> BackendShares<'n> {
    /// Adds up the counts of each name. The proxy's own errors name no backend, and are left out.
    pub(super) fn new(responses: impl IntoIterator<Item = (&'n String, &'n u64)>) -> Self {
        let mut counts = BTreeMap::<&str, u64>::new();
        for (name, count) in responses {
            let sum = counts.entry(name).or_default();
            *sum = sum.saturating_add(*count);
        }
        counts.retain(|name, count| *name != UNNAMED_SERVER && *count > 0);
        let total = counts.values().copied().fold(0, u64::saturating_add);
        Self { counts, total }
    }

    pub(super) fn percent(&self, name: &str) -> Option<String> {
        Some(percent(share(*self.counts.get(name)?, self.total)))
    }

    /// `None` without a backend, or if several backends were counted as one.
    pub(super) fn busiest_to_mean(&self) -> Option<String> {
        if self.counts.contains_key(OTHER_SERVERS) {
            return None;
        }
        let busiest = *self.counts.values().max()?;
        Some(format!("{:.2}", share(busiest, self.total) * self.counts.len() as f64))
    }
}
