//! The clients of a pool in all workers: for the subcommands of `CLIENT`, and for the bound on their memory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Waker;

use ringway_net::counters::ConnectionEnd;
use ringway_redis_core::DEFAULT_USER;
use ringway_redis_core::memory::{Charge, choose_victim};
use ringway_resp::Version;
use tokio::time::Instant;

use crate::options::RedisOptions;

/// A client's memory counts in steps of this size. So a client with small commands writes no shared memory.
pub(super) const MEMORY_STEP: usize = 64 << 10;

/// All clients of a pool.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    last_id: AtomicU64,
    entries: Mutex<BTreeMap<u64, Arc<ClientEntry>>>,
    bytes: AtomicUsize,
    pauses: Mutex<BTreeMap<PauseScope, Pause>>,
    /// Whether `pauses` has one. Each command reads this.
    may_be_paused: AtomicBool,
}

/// The state after `CLIENT PAUSE`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pause {
    pub(crate) until: Instant,
    /// Reads wait, too.
    pub(crate) has_reads: bool,
}

/// The clients that a pause holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseScope {
    All,
    /// Those of `read_listen`.
    Readers,
}

impl Pause {
    /// As at a server, a pause that is under way gets neither shorter nor milder.
    fn with(self, other: Self) -> Self {
        Self { until: self.until.max(other.until), has_reads: self.has_reads || other.has_reads }
    }
}

/// How `CLIENT UNBLOCK` ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unblock {
    Timeout,
    Error,
}

/// A client, as other threads see it.
#[derive(Debug)]
pub(crate) struct ClientEntry {
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
    pub(super) since: Instant,
    details: Mutex<ClientDetails>,
    bytes: AtomicUsize,
    /// Seconds from `since` to the client's last command.
    active_at: AtomicU64,
    /// The client has closed at least its own side of the connection.
    has_left: AtomicBool,
    /// Set when the connection must end at once.
    pub(super) end: OnceLock<ConnectionEnd>,
    /// Wakes the client's task.
    pub(super) waker: OnceLock<Waker>,
}

/// What a client has said about itself. No text has a space or a line end.
#[derive(Debug, Default)]
pub(crate) struct ClientDetails {
    pub(crate) name: String,
    pub(crate) login: ClientLogin,
    pub(crate) library: String,
    pub(crate) library_version: String,
    pub(crate) database: u8,
    pub(crate) version: Version,
    pub(crate) is_tracking: bool,
    /// Number of subscriptions of each kind.
    pub(crate) subscriptions: [usize; 3],
    /// The client waits for the reply to a blocking command.
    is_blocked: bool,
    /// Another client wants this wait to end.
    pub(crate) unblock: Option<Unblock>,
}

/// What lets a client send commands.
#[derive(Debug, Default)]
pub(crate) enum ClientLogin {
    #[default]
    Missing,
    /// The pool has no users.
    Unneeded,
    /// The client has sent a password of this user.
    User(String),
}

impl ClientLogin {
    pub(crate) fn at_start(options: &RedisOptions) -> Self {
        if options.users.is_empty() { Self::Unneeded } else { Self::Missing }
    }

    pub(crate) fn user(&self) -> &str {
        if let Self::User(name) = self { name } else { DEFAULT_USER }
    }

    /// Whether these options would not have given a client this login.
    pub(crate) fn is_withdrawn(&self, options: &RedisOptions) -> bool {
        match self {
            Self::Missing => false,
            Self::Unneeded => !options.users.is_empty(),
            Self::User(name) => !options.users.contains_key(name),
        }
    }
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
            active_at: AtomicU64::new(0),
            has_left: AtomicBool::new(false),
            end: OnceLock::new(),
            waker: OnceLock::new(),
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

    pub(crate) fn find(&self, id: u64) -> Option<Arc<ClientEntry>> {
        self.entries().get(&id).cloned()
    }

    pub(crate) fn pause(&self, scope: PauseScope, new: Pause) {
        let mut pauses = self.pauses();
        pauses.entry(scope).and_modify(|old| *old = old.with(new)).or_insert(new);
        self.may_be_paused.store(true, Ordering::SeqCst);
    }

    /// Ends the pauses of this scope, and of a narrower one.
    pub(crate) fn end_pause(&self, scope: PauseScope) {
        self.pauses().retain(|own, _| *own < scope);
        self.all().iter().for_each(|client| client.wake());
    }

    #[inline]
    pub(crate) fn may_be_paused(&self) -> bool {
        self.may_be_paused.load(Ordering::Relaxed)
    }

    /// The pause that holds the clients of this scope.
    pub(crate) fn current_pause(&self, scope: PauseScope) -> Option<Pause> {
        self.pauses().range(..=scope).map(|(_, pause)| *pause).reduce(Pause::with)
    }

    /// The pauses that are under way.
    fn pauses(&self) -> MutexGuard<'_, BTreeMap<PauseScope, Pause>> {
        let mut pauses = self.pauses.lock().unwrap_or_else(PoisonError::into_inner);
        pauses.retain(|_, pause| pause.until > Instant::now());
        self.may_be_paused.store(!pauses.is_empty(), Ordering::SeqCst);
        pauses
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

    /// The client to drop, if all together have more than `bytes_max`. Its memory counts as free from now on, and the links
    /// drop its unsent commands in their next sweep.
    pub(super) fn take_victim(&self, bytes_max: usize) -> Option<Arc<ClientEntry>> {
        if self.bytes() <= bytes_max {
            return None;
        }
        let charge = |entry: &ClientEntry| Charge {
            bytes: entry.bytes.load(Ordering::Relaxed),
            has_left: entry.has_left(),
        };
        let victim = choose_victim(self.entries().values().map(|entry| (entry, charge(entry)))).cloned()?;
        self.set_bytes(&victim, 0);
        Some(victim)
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
        self.wake();
        is_first
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.end.get().is_some()
    }

    #[inline]
    pub(crate) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    pub(super) fn set_has_left(&self) {
        self.has_left.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn set_active(&self, now: Instant) {
        self.active_at.store(now.saturating_duration_since(self.since).as_secs(), Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn wake(&self) {
        self.waker.get().inspect(|waker| waker.wake_by_ref());
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.details().is_blocked
    }

    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        let mut details = self.details();
        (details.is_blocked, details.unblock) = (is_blocked, None);
    }

    /// Asks the client's task to end its wait. `false` if it does not wait.
    pub(crate) fn unblock(&self, kind: Unblock) -> bool {
        let mut details = self.details();
        details.unblock = details.is_blocked.then_some(kind);
        self.wake();
        details.is_blocked
    }

    /// The client's line in `CLIENT LIST`. It has every field that exporters and libraries read. Those about a server's
    /// buffers and the last command have their empty values.
    pub(crate) fn describe(&self) -> String {
        let Self { id, peer, local, .. } = self;
        let ClientDetails {
            name,
            login,
            library,
            library_version,
            database,
            version,
            subscriptions,
            is_blocked,
            is_tracking,
            ..
        } = &*self.details();
        let [channels, patterns, shard_channels] = subscriptions;
        let flags = if *is_blocked {
            'b'
        } else if *subscriptions != [0; 3] {
            'P'
        } else if *is_tracking {
            't'
        } else {
            'N'
        };
        let user = login.user();
        let age = self.since.elapsed().as_secs();
        format!(
            "id={id} addr={peer} laddr={local} fd=-1 name={name} age={age} idle={} flags={flags} db={database} \
             sub={channels} psub={patterns} ssub={shard_channels} multi=-1 watch=0 qbuf=0 qbuf-free=0 argv-mem=0 \
             multi-mem=0 obl=0 oll=0 omem=0 tot-mem={} events=r cmd=NULL user={user} redir=-1 resp={} \
             lib-name={library} lib-ver={library_version}\n",
            age.saturating_sub(self.active_at.load(Ordering::Relaxed)),
            self.bytes.load(Ordering::Relaxed),
            version.number(),
        )
    }
}
