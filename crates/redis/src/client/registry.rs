//! The clients of a pool in all workers: for `CLIENT LIST` and `CLIENT KILL`, and for the bound on their memory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use futures_util::task::AtomicWaker;
use ringway_net::counters::ConnectionEnd;
use ringway_resp::Version;
use tokio::time::Instant;

/// A client's memory counts in steps of this size. So a client with small commands writes no shared memory.
pub(super) const MEMORY_STEP: usize = 64 << 10;

/// All clients of a pool.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    last_id: AtomicU64,
    entries: Mutex<BTreeMap<u64, Arc<ClientEntry>>>,
    bytes: AtomicUsize,
}

/// A client, as other threads see it.
#[derive(Debug)]
pub(crate) struct ClientEntry {
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
    since: Instant,
    details: Mutex<ClientDetails>,
    bytes: AtomicUsize,
    /// Set when the connection must end at once.
    pub(super) end: OnceLock<ConnectionEnd>,
    pub(super) waker: AtomicWaker,
}

/// What a client has said about itself. No text has a space or a line end.
#[derive(Debug, Default)]
pub(crate) struct ClientDetails {
    pub(crate) name: String,
    pub(crate) user: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    pub(crate) database: u8,
    pub(crate) version: Version,
    /// Number of subscriptions of each kind.
    pub(crate) subscriptions: [usize; 3],
}

impl Clients {
    pub(super) fn add(&self, peer: SocketAddr, local: SocketAddr) -> Arc<ClientEntry> {
        let entry = Arc::new(ClientEntry {
            id: self.last_id.fetch_add(1, Ordering::Relaxed) + 1,
            peer,
            local,
            since: Instant::now(),
            details: Mutex::default(),
            bytes: AtomicUsize::new(0),
            end: OnceLock::new(),
            waker: AtomicWaker::new(),
        });
        self.entries().insert(entry.id, Arc::clone(&entry));
        entry
    }

    pub(super) fn remove(&self, entry: &ClientEntry) {
        self.entries().remove(&entry.id);
        self.set_bytes(entry, 0);
    }

    pub(crate) fn all(&self) -> Vec<Arc<ClientEntry>> {
        self.entries().values().cloned().collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.entries().len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_bytes(&self, entry: &ClientEntry, bytes: usize) {
        // In this order, the sum is never below zero.
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes.fetch_sub(entry.bytes.swap(bytes, Ordering::AcqRel), Ordering::Relaxed);
    }

    /// The client with the most memory, if all together have more than `bytes_max`. Its memory counts as free from now on.
    pub(super) fn take_largest(&self, bytes_max: usize) -> Option<Arc<ClientEntry>> {
        if self.bytes() <= bytes_max {
            return None;
        }
        let largest =
            self.entries().values().max_by_key(|entry| entry.bytes.load(Ordering::Relaxed)).cloned()?;
        self.set_bytes(&largest, 0);
        Some(largest)
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<ClientEntry>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientEntry {
    pub(crate) fn details(&self) -> MutexGuard<'_, ClientDetails> {
        self.details.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the connection. `false` if it is ending already.
    pub(crate) fn close(&self, end: ConnectionEnd) -> bool {
        let is_first = self.end.set(end).is_ok();
        self.waker.wake();
        is_first
    }

    /// The client's line in `CLIENT LIST`.
    pub(crate) fn describe(&self) -> String {
        let Self { id, peer, local, .. } = self;
        let ClientDetails { name, user, library, library_version, database, version, subscriptions } =
            &*self.details();
        let [channels, patterns, shard_channels] = subscriptions;
        let flags = if *subscriptions == [0; 3] { 'N' } else { 'P' };
        format!(
            "id={id} addr={peer} laddr={local} name={name} age={} flags={flags} db={database} sub={channels} \
             psub={patterns} ssub={shard_channels} tot-mem={} user={user} resp={} lib-name={library} \
             lib-ver={library_version}\n",
            self.since.elapsed().as_secs(),
            self.bytes.load(Ordering::Relaxed),
            version.number(),
        )
    }
}
