//! The metrics of tables.

use std::sync::Arc;

use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use ringway_table_source::TableStatus;

use super::Tables;

/// A table during one scrape.
struct Scraped {
    name: String,
    rows: usize,
    /// Rows that say `hold` and belong to no move.
    on_hold: usize,
    status: TableStatus,
}

const METRICS: &[Metric<Vec<Scraped>>] = &[
    Metric::gauge("table_rows", "Rows of each table, or keys whose pool its directory has named.", |all| {
        by_table(all, |table| table.rows as u64)
    }),
    Metric::counter(
        "table_rows_changed_total",
        "Rows of each table that were added, changed or removed.",
        |all| by_table(all, |table| table.status.rows_changed),
    ),
    Metric::gauge(
        "table_readable",
        "1 if each table follows its source, 0 if earlier rows stay in use.",
        |all| by_table(all, |table| table.status.problem.is_none().into()),
    ),
    Metric::gauge(
        "table_holds",
        "Rows of each table that are on hold, for a move or because they say `hold`.",
        |all| by_table(all, |table| (table.status.holds.len() + table.on_hold) as u64),
    ),
    Metric::counter("table_questions_total", "Questions to the directory of each table.", |all| {
        by_table(all, |table| table.status.questions)
    }),
    Metric::counter(
        "table_questions_failed_total",
        "Questions to each directory without a valid response.",
        |all| by_table(all, |table| table.status.failed_questions),
    ),
];

impl Tables {
    /// Registers the metrics of all tables.
    ///
    /// # Errors
    /// They are already registered.
    pub(in crate::process) fn observe(self: &Arc<Self>, metrics: &Metrics) -> Result<(), RegisterError> {
        let tables = Arc::clone(self);
        metrics.declare(METRICS, move || {
            let running = tables.running();
            let scraped = running.iter().map(|(name, table)| Scraped {
                name: name.clone(),
                rows: table.rows(),
                on_hold: table.source().summary().on_hold,
                status: table.status(),
            });
            scraped.collect()
        })
    }
}

fn by_table(all: &[Scraped], value: fn(&Scraped) -> u64) -> Vec<Series> {
    all.iter().map(|table| Series::of_count(value(table)).label("table", &table.name)).collect()
}
