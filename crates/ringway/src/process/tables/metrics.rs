//! The metrics of tables.

use std::sync::Arc;

use ringway_proxy::metrics::{Family, Kind, Metrics, Point, RegisterError};
use ringway_table_source::TableStatus;

use super::Tables;

/// The value of a metric, from a table's number of rows and its status.
type Value = fn(usize, &TableStatus) -> f64;

const fn family(name: &'static str, kind: Kind, help: &'static str) -> Family {
    Family { name, help, kind, label: Some("table") }
}

const METRICS: [(Family, Value); 6] = [
    (
        family("table_rows", Kind::Gauge, "Rows of each table, or keys whose pool its directory has named."),
        |rows, _| rows as f64,
    ),
    (
        family(
            "table_rows_changed_total",
            Kind::Counter,
            "Rows of each table that were added, changed or removed.",
        ),
        |_, status| status.rows_changed as f64,
    ),
    (
        family(
            "table_readable",
            Kind::Gauge,
            "1 if each table follows its source, 0 if earlier rows stay in use.",
        ),
        |_, status| f64::from(u8::from(status.problem.is_none())),
    ),
    (family("table_holds", Kind::Gauge, "Rows of each table that are on hold for a move."), |_, status| {
        status.holds.len() as f64
    }),
    (
        family("table_questions_total", Kind::Counter, "Questions to the directory of each table."),
        |_, status| status.questions as f64,
    ),
    (
        family(
            "table_questions_failed_total",
            Kind::Counter,
            "Questions to each directory without a valid answer.",
        ),
        |_, status| status.failed_questions as f64,
    ),
];

impl Tables {
    /// Registers the metrics of all tables.
    ///
    /// # Errors
    /// They are already registered.
    pub(in crate::process) fn observe(self: &Arc<Self>, metrics: &Metrics) -> Result<(), RegisterError> {
        let tables = Arc::clone(self);
        metrics.observe(METRICS.map(|(family, _)| family).into(), move || {
            let running = tables.running();
            let states: Vec<_> =
                running.iter().map(|(name, table)| (name, table.rows(), table.status())).collect();
            let points = |(_, value): (Family, Value)| {
                let point = |(name, rows, status): &(&String, _, _)| Point {
                    label: (*name).clone(),
                    value: value(*rows, status),
                };
                states.iter().map(point).collect()
            };
            METRICS.map(points).into()
        })
    }
}
