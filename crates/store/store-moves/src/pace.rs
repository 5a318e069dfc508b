//! Lets the copies or deletions of a step yield to the requests of clients.

use std::time::Duration;

use crate::context::Context;

/// Each open or recent request of a client takes one from a step's concurrent tasks. If that leaves none, the step has one
/// task at a time, with pauses.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// The end of the pause after the last task.
    next_at: Duration,
}

impl Pace {
    /// How many tasks the step may begin now, besides its open ones.
    pub(crate) fn room(&self, context: &mut Context, open_count: usize) -> usize {
        let recent_since = context.io.now.saturating_sub(context.options.recent_request_time);
        let limit = context.options.concurrency_max.saturating_sub(context.open.client_count(recent_since));
        if limit > 0 {
            return limit.saturating_sub(open_count);
        }
        usize::from(open_count == 0 && context.io.is_due(self.next_at))
    }

    pub(crate) fn note_end(&mut self, context: &Context) {
        self.next_at = context.io.now + context.options.yield_pause;
    }
}
