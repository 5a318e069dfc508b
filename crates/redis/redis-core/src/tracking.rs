//! Client-side caching: which clients must hear that a key has changed.
//!
//! The clients of a worker share the connections on which the servers track keys. A server reports a key once for each
//! connection, and [`Caches`] passes that report to the clients that have read the key. A needless invalidation only
//! costs a read, so every doubt ends in one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use xxhash_rust::xxh3::xxh3_64;

/// Largest number of pairs of a key and a client that a worker remembers.
const TRACKED_READS_MAX: usize = 500_000;
/// The message that empties a cache.
pub const INVALIDATE_ALL: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// A client with a cache.
pub trait CachingClient: Clone {
    /// Sends an invalidation at once, and [adds](Repeats::add) it to the client's repeats.
    fn invalidate(&self, message: &[u8], reads_end: u64);
}

/// What the clients of one worker may have in their caches.
pub struct Caches<C> {
    /// The hash of a key, and the id of a client, with the place after the last such read. The pairs of a client that has
    /// left stay until room is needed.
    reads: BTreeMap<(u64, u64), u64>,
    reads_max: usize,
    /// The clients that have read a key since their cache was emptied.
    clients: BTreeMap<u64, Cache<C>>,
}

struct Cache<C> {
    client: C,
    /// The place after that of the client's last read.
    reads_end: u64,
}

/// The invalidations that have overtaken replies of one client. Each follows every batch of these replies again, so none
/// waits for a slow server.
#[derive(Default)]
pub struct Repeats {
    /// The places of the missing replies, and the message.
    messages: Vec<(Range<u64>, Box<[u8]>)>,
    bytes: usize,
}

/// The message that removes one key from a cache.
#[must_use]
pub fn invalidation(key: &[u8]) -> Vec<u8> {
    write::push(Version::Resp3, &[write::string("invalidate"), write::command([key])])
}

impl<C> Default for Caches<C> {
    fn default() -> Self {
        Self { reads: BTreeMap::new(), reads_max: TRACKED_READS_MAX, clients: BTreeMap::new() }
    }
}

impl<C: CachingClient> Caches<C> {
    /// Notes a read that is on its way to a server. `reads_end` is the place after that of its reply.
    pub fn note_read(&mut self, (id, client): (u64, &C), key: &[u8], reads_end: u64) {
        self.clients.entry(id).or_insert_with(|| Cache { client: client.clone(), reads_end }).reads_end =
            reads_end;
        self.reads.insert((xxh3_64(key), id), reads_end);
        if self.reads.len() > self.reads_max {
            self.make_room();
        }
    }

    /// Passes on what a server has pushed.
    pub fn take_push(&mut self, push: Reply<'_>) {
        let mut items = push.items();
        match (items.next().and_then(Reply::text), items.next()) {
            (Some(b"invalidate"), Some(keys)) if keys.items().next().is_some() => {
                keys.items().filter_map(Reply::text).for_each(|key| self.invalidate(key));
            }
            (Some(b"invalidate"), _) => self.invalidate_all(),
            _ => {}
        }
    }

    /// Empties all caches.
    pub fn invalidate_all(&mut self) {
        self.reads.clear();
        std::mem::take(&mut self.clients).values().for_each(Cache::empty);
    }

    /// Forgets a client that has left, or has switched tracking off.
    pub fn remove(&mut self, id: u64) {
        self.clients.remove(&id);
    }

    /// Empties the cache of one client.
    pub fn empty(&mut self, id: u64) {
        self.clients.remove(&id).inspect(|cache| cache.empty());
    }

    /// Removes a key from all caches.
    pub fn invalidate(&mut self, key: &[u8]) {
        let (hash, message) = (xxh3_64(key), invalidation(key));
        while let Some((&(_, id), &reads_end)) = self.reads.range((hash, 0)..=(hash, u64::MAX)).next() {
            self.reads.remove(&(hash, id));
            self.clients.get(&id).inspect(|cache| cache.client.invalidate(&message, reads_end));
        }
    }

    /// Frees a quarter of the table: the pairs of clients that have left, and then those of the largest caches.
    #[cold]
    fn make_room(&mut self) {
        let mut counts = BTreeMap::<u64, usize>::new();
        self.reads.keys().for_each(|(_, id)| *counts.entry(*id).or_default() += 1);
        let mut sizes: Vec<_> = counts.into_iter().filter(|(id, _)| self.clients.contains_key(id)).collect();
        sizes.sort_by_key(|(_, count)| Reverse(*count));
        let mut total: usize = sizes.iter().map(|(_, count)| count).sum();
        for (id, count) in sizes {
            if total > self.reads_max / 4 * 3 {
                total -= count;
                self.empty(id);
            }
        }
        self.reads.retain(|(_, id), _| self.clients.contains_key(id));
    }
}

impl<C: CachingClient> Cache<C> {
    fn empty(&self) {
        self.client.invalidate(INVALIDATE_ALL, self.reads_end);
    }
}

impl Repeats {
    /// Takes an invalidation that has just been sent. `answered` is the first place without a reply, and `reads_end` the
    /// place after the last read that may bring the old value.
    pub fn add(&mut self, message: &[u8], answered: u64, reads_end: u64) {
        if answered < reads_end {
            self.bytes += message.len();
            self.messages.push((answered..reads_end, message.into()));
        }
    }

    /// The length of the kept messages.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Call this before replies leave. It sends the invalidations that must follow them.
    #[cold]
    pub fn follow_replies(&mut self, answered: u64, mut send: impl FnMut(&[u8])) {
        self.messages.retain_mut(|(places, message)| {
            if std::mem::replace(&mut places.start, answered) < answered {
                send(message);
            }
            self.bytes -= if answered >= places.end { message.len() } else { 0 };
            answered < places.end
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;
    use std::rc::Rc;

    use super::*;

    type Keys = Rc<RefCell<BTreeSet<Vec<u8>>>>;

    impl CachingClient for Keys {
        fn invalidate(&self, message: &[u8], _: u64) {
            self.borrow_mut().retain(|key| message != INVALIDATE_ALL && message != invalidation(key));
        }
    }

    #[test]
    fn changed_key_leaves_every_cache_while_the_table_keeps_its_bound() {
        let mut caches = Caches { reads_max: 40, ..Caches::default() };
        let (clients, mut hits) = (<[Keys; 8]>::default(), 0);
        for step in 0..20_000_u64 {
            let [kind, client, key, ..] = xxh3_64(&step.to_le_bytes()).to_le_bytes();
            let (id, client, key) =
                (u64::from(client % 8), &clients[usize::from(client % 8)], vec![key % 30]);
            match kind {
                0..4 => {
                    client.take();
                    caches.remove(id);
                }
                4..40 => {
                    caches.take_push(Reply(&invalidation(&key)));
                    assert!(clients.iter().all(|client| !client.borrow().contains(&key)), "step {step}");
                }
                _ if client.borrow_mut().insert(key.clone()) => caches.note_read((id, client), &key, 0),
                _ => hits += 1,
            }
            assert!(caches.reads.len() <= 40);
        }
        assert!(hits > 1_500, "{hits}");
    }

    #[test]
    fn invalidation_follows_each_batch_of_the_replies_that_it_has_overtaken() {
        let (mut repeats, mut sent_at) = (Repeats::default(), Vec::new());
        repeats.add(INVALIDATE_ALL, 1, 4);
        for answered in [1, 2, 2, 5, 6] {
            repeats.follow_replies(answered, |_| sent_at.push(answered));
        }
        assert_eq!((sent_at, repeats.bytes()), (vec![2, 5], 0));
    }
}
