//! What the load reports about a fault.

use std::time::Duration;

use anyhow::{Context, Result};

/// The figures of one fault.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Measured {
    /// Requests while the load ran.
    pub(crate) requests: u64,
    /// Failed requests, with those before and after the load, which read every key.
    pub(crate) errors: u64,
    /// The longest time between the moment at which a request was due and its answer.
    pub(crate) longest: Duration,
    /// What the audit found, such as `1 lost`.
    pub(crate) violations: Vec<String>,
}

impl Measured {
    /// Reads the summary that `ringway load --audit` prints.
    pub(crate) fn read(log: &str) -> Result<Self> {
        let load = row(log, "load")?;
        let errors = load.errors + row(log, "preparation")?.errors + row(log, "final_reads")?.errors;
        let longest = Duration::from_secs_f64(load.max_ms / 1e3);
        Ok(Self { requests: load.requests, errors, longest, violations: violations(log)? })
    }
}

/// The first field with this name in a report of `--json`. A report has its totals before its details.
pub(crate) fn first_number(json: &str, field: &str) -> Option<f64> {
    let (_, rest) = json.split_once(&format!("\"{field}\":"))?;
    rest.split([',', '}']).next()?.trim().parse().ok()
}

struct Row {
    requests: u64,
    errors: u64,
    max_ms: f64,
}

/// A row of the table of latencies: name, requests, errors, percentiles, maximum.
fn row(log: &str, name: &str) -> Result<Row> {
    let rows = log.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let parsed = rows.filter(|row| row.first() == Some(&name)).find_map(|row| {
        let number = |text: &&str| text.parse().ok();
        Some(Row {
            requests: row.get(1)?.parse().ok()?,
            errors: row.get(2)?.parse().ok()?,
            max_ms: row.get(3..)?.last().and_then(number)?,
        })
    });
    parsed.with_context(|| format!("the summary of the load has no row `{name}`"))
}

/// The counts that are not zero in the line of the audit.
fn violations(log: &str) -> Result<Vec<String>> {
    let line = log.lines().find(|line| line.starts_with("audit: ")).context("the load was not audited")?;
    let (_, counts) = line.rsplit_once(": ").context("the audit has no result")?;
    Ok(counts.split(", ").filter(|count| !count.starts_with("0 ")).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "\
  488 s of 86400      299/s  errors 0  p50 1.00 ms  p99 22.02 ms  unknown 0  in flight 1  audit clean
requests 150525, errors 2 (0.0013 %), unknown outcomes 0

latency in ms  requests  errors  p50    p90    p99     p99.9   max
load           150525    2       1.04   2.28   30.28   266.34  1798.62
write          75280     2       1.50   4.23   55.31   339.74  1798.62
preparation    10000     0       10.95  27.92  132.65  164.63  166.35
final_reads    5000      1       4.08   6.46   9.96    12.58   13.03

audit: 160525 operations in 160511 windows: 0 lost, 0 stale, 0 phantom, 0 against a condition, 0 undecided
";

    #[test]
    fn requests_errors_and_violations_are_read_from_a_load_summary() {
        let longest = Duration::from_micros(1_798_620);
        let expected = Measured { requests: 150_525, errors: 3, longest, violations: Vec::new() };
        assert_eq!(Measured::read(LOG).unwrap(), expected);
        let stale = LOG.replace("0 stale", "10 stale");
        assert_eq!(Measured::read(&stale).unwrap().violations, ["10 stale"]);
    }

    #[test]
    fn incomplete_load_summary_is_an_error() {
        for missing in ["load  ", "final_reads", "audit: "] {
            assert!(Measured::read(&LOG.replace(missing, "other ")).is_err(), "{missing}");
        }
    }
}
