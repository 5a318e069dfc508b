//! Whether the failures of a finding have ended. A finding counts the last minute, so it outlasts its cause.

use std::time::Duration;

use ringway_reason::failure::Failure;
use ringway_reason::finding::{Finding, Subject};

use super::{CURRENT, FAILURES_MIN, Judge, RequestHistory, Sample};

impl RequestHistory {
    /// Records the backends that are down at the time `now`.
    pub(crate) fn note_down<'b>(&mut self, now: Duration, backends: impl Iterator<Item = &'b str>) {
        let oldest_at = self.samples.front().map(|sample| sample.at).unwrap_or_default();
        self.last_failed_at.retain(|_, at| *at >= oldest_at);
        self.last_down_at.retain(|_, at| *at >= oldest_at);
        self.last_down_at.extend(backends.map(|id| (id.to_owned(), now)));
    }

    /// The first sample since a backend has come up again.
    pub(super) fn first_since_recovery(&self, backend: &str) -> Option<&Sample> {
        let down_at = self.last_down_at.get(backend)?;
        self.samples.iter().find(|sample| sample.at > *down_at)
    }

    /// Whether an outage is over, and nothing has failed since. The backend has returned, or owns no keys any more.
    fn has_recovered(&self, subject: &Subject, now: Duration) -> bool {
        let (down_at, failed_at) = match subject.backend() {
            Some(id) => (self.last_down_at.get(id), self.last_failed_at.get(id)),
            None => (self.last_down_at.values().max(), Some(&self.last_failure_at)),
        };
        let Some((down_at, failed_at)) = down_at.zip(failed_at) else { return false };
        // The requests that were under way at the end of the outage are counted a moment later.
        *down_at < now && *failed_at < now && *failed_at <= *down_at + CURRENT
    }
}

impl Judge<'_> {
    /// Gives the finding the next step for failures that have ended, if they have.
    pub(super) fn mark_ended(&self, finding: Finding) -> Finding {
        if self.history.has_recovered(&finding.subject, self.latest.at) || self.is_calm(&finding.subject) {
            return Finding { remedy: Some(Failure::Ended.step(false)), ..finding }
                .with_failure(Failure::Ended);
        }
        finding
    }

    /// Whether the latest requests had no failure, and would have had several at the share of the finding.
    fn is_calm(&self, subject: &Subject) -> bool {
        let Some(all) = self.recent(subject) else { return false };
        let Some(before) = self.history.samples.iter().nth_back(1) else { return false };
        let latest = self.latest.counts(subject).since(before.counts(subject));
        // Retries and a backup hide failed attempts from the clients.
        let attempts = |sample: &Sample| sample.servers.values().map(|counts| counts.failed()).sum::<u64>();
        let are_hidden = *subject == Subject::Pool && attempts(self.latest) > attempts(before);
        !are_hidden
            && latest.failed() == 0
            && latest.requests * all.counts.failed() > FAILURES_MIN * all.counts.requests
    }
}
