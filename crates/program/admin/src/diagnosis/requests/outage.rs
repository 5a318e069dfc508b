//! Whether a pool serves next to no request. Refusals are the fault of their clients while other requests succeed. They are
//! an outage if they have taken the place of the successes, or if there are no successes to compare with.

use super::{CURRENT, MINUTE, REQUESTS_MIN, RequestHistory, SAMPLE_INTERVAL, Sample};

/// Some requests, such as those of a monitor, may succeed.
pub(super) const NEARLY_ALL_PERCENT: u64 = 95;
/// The successes have stopped if their rate was this many times as high before.
const DROP_TIMES_MIN: f64 = 10.0;

impl RequestHistory {
    /// Whether the successes have stopped, as of the sample `latest`. They stay so until they return, even if no sample
    /// with them is left.
    pub(super) fn judge_successes(&self, latest: &Sample) -> bool {
        let Some(start) = self.start_of_period(latest, REQUESTS_MIN) else { return false };
        let Some(oldest) = self.samples.front() else { return false };
        let requests = latest.all.since(start.all).requests;
        let successes = latest.successes.saturating_sub(start.successes);
        if successes * 100 > requests * (100 - NEARLY_ALL_PERCENT) {
            return false;
        }
        let earlier_successes = start.successes.saturating_sub(oldest.successes);
        let rate = successes as f64 / latest.at.saturating_sub(start.at).as_secs_f64();
        let earlier_rate = earlier_successes as f64 / start.at.saturating_sub(oldest.at).as_secs_f64();
        let has_dropped = earlier_successes >= REQUESTS_MIN && rate * DROP_TIMES_MIN <= earlier_rate;
        has_dropped || self.have_successes_stopped || self.are_nearly_all_refused(latest)
    }

    /// Whether nearly all requests of a whole minute were refused, and few have succeeded. A process that has started with
    /// a wrong file has no earlier successes. Redirects do not count, because some services do nothing else.
    fn are_nearly_all_refused(&self, latest: &Sample) -> bool {
        let Some(start) = self.minute_ago(latest.at) else { return false };
        let refusals = |sample: &Sample| {
            sample.all.refusals + sample.rejections.range(400..).map(|(_, count)| count).sum::<u64>()
        };
        let refused = refusals(latest).saturating_sub(refusals(start));
        let requests = latest.all.since(start.all).requests;
        start.at + MINUTE <= latest.at
            && refused >= REQUESTS_MIN
            && refused * 100 >= requests * NEARLY_ALL_PERCENT
            && latest.successes.saturating_sub(start.successes) < REQUESTS_MIN
    }

    /// Whether most requests of the last 10 to 20 s have failed, and the last one only just.
    pub(super) fn are_most_failing(&self, latest: &Sample) -> bool {
        let Some(start) = self.start_of_period(latest, 1) else { return false };
        let recent = latest.all.since(start.all);
        latest.at < self.last_failure_at + CURRENT && recent.failed() * 2 > recent.requests
    }

    /// The latest sample after which this many requests have ended. A period shorter than [`SAMPLE_INTERVAL`] may be one
    /// client's burst, so it counts only after the start of the process.
    pub(super) fn start_of_period(&self, latest: &Sample, requests_min: u64) -> Option<&Sample> {
        let old_enough = self.samples.iter().rev().filter(|sample| sample.at + SAMPLE_INTERVAL <= latest.at);
        let mut starts = old_enough.chain(self.samples.front());
        starts.find(|start| latest.all.since(start.all).requests >= requests_min)
    }
}
