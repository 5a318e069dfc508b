//! The way of invalidations to a client with a cache.

use std::rc::Rc;

use ringway_redis_core::tracking::{CachingClient, INVALIDATE_ALL};

use super::{Client, Replies, append};

/// The cache of a client.
#[derive(Clone)]
pub(crate) struct Cache(Rc<Client>);

impl Cache {
    pub(crate) fn of(client: &Rc<Client>) -> Self {
        Self(Rc::clone(client))
    }
}

impl CachingClient for Cache {
    fn invalidate(&self, message: &[u8], reads_end: u64) {
        let (client, counters) = (&self.0, &self.0.counters.reads);
        if message == INVALIDATE_ALL { &counters.caches_emptied } else { &counters.keys_invalidated }
            .increment();
        let replies = &mut *client.replies.borrow_mut();
        if client.may_grow(replies, message.len()) {
            replies.write(message);
            replies.repeats.add(message, replies.first, reads_end);
            client.wake_for(replies);
        }
    }
}

impl Replies {
    /// Call this before the output is written.
    #[inline]
    pub(super) fn repeat_invalidations(&mut self) {
        if self.repeats.bytes() > 0 {
            self.repeats.follow_replies(self.first, |message| append(&mut self.output, message));
        }
    }
}
