//! The way of invalidations to a client with a cache.

use std::rc::Rc;

use ringway_redis_core::tracking::{CachingClient, INVALIDATE_ALL};

use super::Client;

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
        let Self(client) = self;
        let (counters, is_next_silent) =
            (&client.counters.reads, client.silent_until.get() > client.next_place());
        if message == INVALIDATE_ALL { &counters.caches_emptied } else { &counters.keys_invalidated }
            .increment();
        let mut replies = client.replies.borrow_mut();
        if !client.may_grow(&replies, 2 * message.len()) {
            return;
        }
        replies.write(message);
        client.wake_for(&mut replies);
        if replies.first < reads_end {
            let place = replies.keep_early(message);
            replies.places.push_back(place);
            // `CLIENT REPLY SKIP` means the next command, and not this place.
            client.silent_until.set(client.silent_until.get().saturating_add(is_next_silent.into()));
        }
    }
}
