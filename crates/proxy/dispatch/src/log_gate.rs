//! Limits how often errors are logged: when a node dies, many requests fail for the same reason.

use std::cell::Cell;
use std::time::Duration;

use ringway_choice::Reason;
use ringway_topology::Partition;

use crate::metrics::StatusClass;

/// Minimum time between two lines with the same reason on one worker.
const LINE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A request that gets an error of the router's own making, as the process's log shows it.
#[derive(Debug, Clone, Copy)]
pub struct FailedRequest<'a> {
    /// What went wrong.
    pub reason: Reason,
    /// The class of the error response. Errors of the client are logged at debug level, others as warnings.
    pub class: StatusClass,
    /// The number of the error response, if the protocol has such numbers.
    pub status: Option<u16>,
    /// More about this error, for people.
    pub detail: Option<&'a str>,
    /// The route that matched.
    pub route: Option<&'a str>,
    /// The partition the key belongs to.
    pub partition: Option<Partition>,
    /// The node that was tried last.
    pub node: Option<&'a str>,
    /// How often the request was sent to a node.
    pub attempts: u32,
    /// The id by which the request is found in other logs.
    pub request_id: Option<&'a [u8]>,
}

/// Lets one line per reason and second through. That line also has the number of lines suppressed before it.
#[derive(Debug)]
pub(crate) struct LogGate {
    reasons: [Cell<ReasonGate>; Reason::ALL.len()],
}

#[derive(Debug, Clone, Copy, Default)]
struct ReasonGate {
    next_line_at: Duration,
    suppressed: u64,
}

impl Default for LogGate {
    fn default() -> Self {
        Self { reasons: std::array::from_fn(|_| Cell::default()) }
    }
}

impl LogGate {
    /// Logs an error that the router itself answered a request with.
    pub(crate) fn error(&self, failed: &FailedRequest<'_>, now: Duration) {
        let FailedRequest { reason, class, status, detail, route, partition, node, attempts, request_id } =
            *failed;
        let Some(suppressed) = self.admit(reason, now) else { return };
        let partition = partition.map(|partition| partition.0);
        let request_id = request_id.and_then(|id| str::from_utf8(id).ok());
        let title = reason.title();
        if class == StatusClass::ServerError {
            tracing::warn!(
                %reason, status, route, partition, node, attempts, detail, request_id, suppressed, "{title}"
            );
        } else {
            tracing::debug!(%reason, status, route, detail, request_id, suppressed, "{title}");
        }
    }

    /// The number of lines suppressed since the last one. `None`: this line is suppressed, too.
    fn admit(&self, reason: Reason, now: Duration) -> Option<u64> {
        let cell = &self.reasons[reason.index()];
        let gate = cell.get();
        if now < gate.next_line_at {
            cell.set(ReasonGate { suppressed: gate.suppressed + 1, ..gate });
            return None;
        }
        cell.set(ReasonGate { next_line_at: now + LINE_INTERVAL_MIN, suppressed: 0 });
        Some(gate.suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_log_is_limited_to_one_line_per_second_and_reason() {
        let gate = LogGate::default();
        let at = Duration::from_millis;
        assert_eq!(gate.admit(Reason::Loop, at(0)), Some(0));
        assert_eq!(gate.admit(Reason::Loop, at(10)), None);
        assert_eq!(gate.admit(Reason::Deadline, at(10)), Some(0));
        assert_eq!(gate.admit(Reason::Loop, at(999)), None);
        assert_eq!(gate.admit(Reason::Loop, at(1_000)), Some(2));
    }
}
