//! Writes the doubts about a table's rows to the log.

use ringway_table::file::Doubt;

/// Logs each doubt once, however often its table is read.
#[derive(Debug, Default)]
pub struct DoubtLog {
    last: Vec<Doubt>,
}

impl DoubtLog {
    /// Logs the doubts of a reading that the previous reading did not have.
    pub fn report(&mut self, table: &str, doubts: Vec<Doubt>) {
        for Doubt { line, cause, remedy, .. } in &doubts {
            if self.last.iter().all(|logged| logged.cause != *cause) {
                warn(table, &format!("line {line}: {cause}; {remedy}"));
            }
        }
        self.last = doubts;
    }
}

pub(crate) fn warn(table: &str, doubt: &str) {
    tracing::warn!(table, "the table may be misread: {doubt}");
}
