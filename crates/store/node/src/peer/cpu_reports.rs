//! Nodes tell each other their CPU time, in the responses to messages. [`crate::owner`] finds a weak node from it.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use ringway_proxy::edge::CpuUse;
use ringway_topology::Owner;

/// The responding node's thousandths of a core, a space, and its percentage of waiting.
const CPU: HeaderName = HeaderName::from_static("ringway-cpu");
/// A report counts for this long.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// Adds a report to a response.
pub(crate) fn add_report(CpuUse { millicores, wait_percent }: CpuUse, headers: &mut HeaderMap) {
    headers.extend(HeaderValue::try_from(format!("{millicores} {wait_percent}")).map(|value| (CPU, value)));
}

/// The last report of each other node, with its time.
#[derive(Debug, Default)]
pub(crate) struct CpuReports(Mutex<BTreeMap<Owner, (Duration, CpuUse)>>);

impl CpuReports {
    /// Reads the report in a peer's response, if it has one.
    pub(crate) fn read(&self, from: &Owner, headers: &HeaderMap, now: Duration) {
        if let Some(report) = headers.get(CPU).and_then(parse) {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(from.clone(), (now, report));
        }
    }

    /// Forgets old reports, and returns the others.
    pub(crate) fn recent(&self, now: Duration) -> Vec<CpuUse> {
        let mut reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|_, (at, _)| now < *at + REPORT_TIME);
        reports.values().map(|(_, report)| *report).collect()
    }
}

fn parse(value: &HeaderValue) -> Option<CpuUse> {
    let mut numbers = value.to_str().ok()?.split(' ');
    Some(CpuUse { millicores: numbers.next()?.parse().ok()?, wait_percent: numbers.next()?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use ringway_topology::{NodeId, StoreId};

    use super::*;

    #[test]
    fn cpu_report_is_read_as_it_was_written_and_expires() {
        let peer = Owner { node: NodeId::new("n2").unwrap(), store: StoreId(2) };
        let report = CpuUse { millicores: 2_500, wait_percent: 7 };
        let reports = CpuReports::default();
        let mut headers = HeaderMap::new();
        reports.read(&peer, &headers, Duration::ZERO);
        assert_eq!(reports.recent(Duration::ZERO), []);
        add_report(report, &mut headers);
        reports.read(&peer, &headers, Duration::ZERO);
        assert_eq!(reports.recent(REPORT_TIME / 2), [report]);
        assert_eq!(reports.recent(REPORT_TIME), []);
    }
}
