//! Backends in whose queues many requests wait long, or are refused.

use ringway_choice::queue::LongestLine;
use ringway_dispatch::metrics::LONG_QUEUE_WAIT;
use ringway_reason::finding::{Code, Finding, Subject};

use super::{Counts, Judge, is_share};

/// Smallest share of a backend's requests that is named.
const DELAYED_PERCENT_MIN: u64 = 5;
/// A shorter line does not make its key loud.
const LOUD_LENGTH_MIN: u32 = 4;

impl Judge<'_> {
    pub(super) fn long_queue(&self, id: &str) -> Option<Finding> {
        let (_, LongestLine { key, length, waiting }) = self.nodes.get(id)?.queue.longest_line?;
        let subject = Subject::Backend(id.to_owned());
        let before = self.history.minute_ago(self.latest.at)?.counts(&subject);
        let Counts { requests, long_waits, queue_refusals, .. } = self.latest.counts(&subject).since(before);
        let all = requests.max(long_waits) + queue_refusals;
        let is_loud = key != LongestLine::KEYLESS && length >= LOUD_LENGTH_MIN && length * 2 > waiting;
        let (cause, remedy) = match is_loud {
            true => (
                format!("; {length} of {waiting} waiting requests had the key with the hash {key:016x}"),
                "other keys take turns with this one; `ringway explain KEY` shows a key's hash; slow down its client, \
                 set `rate_limit` by key, or give the key a pool of its own",
            ),
            false => (
                String::new(),
                "see whether the backend is slow or hangs; add backends, or raise `queue.open_max` if it can do more at once",
            ),
        };
        let fault = format!(
            "{id} has reached `queue.open_max`: of {all} requests in the last minute, {long_waits} waited over {} ms and \
             {queue_refusals} were refused{cause}",
            LONG_QUEUE_WAIT.as_millis()
        );
        is_share(long_waits + queue_refusals, all, DELAYED_PERCENT_MIN)
            .then(|| Finding::warning(Code::LongQueue, subject, fault, remedy))
    }
}
