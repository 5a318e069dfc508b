//! What operators' views ask of the protocol that a pool speaks. The views name no protocol, so a new one needs no change
//! in them.

use std::pin::Pin;
use std::time::Duration;

use ringway_reason::advice::Advice;
use ringway_reason::finding::Finding;
use ringway_topology::{Map, NodeId, ZoneName};

/// The protocol of a pool. Requests never call it, so dynamic dispatch costs them nothing.
pub trait PoolProtocol: Send + Sync {
    /// The fixed properties of the protocol.
    fn traits(&self) -> PoolTraits;

    /// The faults and risks that only the protocol can see.
    fn findings(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Sentences about the pool's state that need no action.
    fn notes(&self) -> Vec<String> {
        Vec::new()
    }

    /// The number of partitions whose keys the protocol has yet to move. At least 1 until a move has ended.
    fn partitions_to_move(&self) -> u64 {
        0
    }

    /// The memory that a backend reports. `None` if it reports none.
    fn memory(&self, _backend: &NodeId) -> Option<BackendMemory> {
        None
    }

    /// The zone of a backend, if the protocol knows it better than the map: a failover may change it.
    fn zone(&self, _backend: &NodeId) -> Option<ZoneName> {
        None
    }

    /// Why the pool serves no key. `None` if it serves some.
    fn why_not_ready(&self) -> Option<String> {
        None
    }

    /// The explanation of a cause of errors that the protocol [counts](crate::metrics::worker::RouteCells::cause). `None`:
    /// [`Advice::of_cause`] has it.
    fn advice(&self, _cause: &str) -> Option<Advice> {
        None
    }

    /// How the protocol hashes a key. `None`: the route and the map decide.
    fn locate(&self, _map: &Map, _key: &[u8]) -> Option<KeyLocation> {
        None
    }

    /// Makes the change that a finding offers under this digest. `None`: the protocol offers no changes.
    fn commit<'c>(&'c self, _digest: &'c str) -> Option<Commit<'c>> {
        None
    }

    /// Like [`Self::commit`], but the operator gives up the keys that get another backend.
    fn commit_and_abandon<'c>(&'c self, digest: &'c str) -> Option<Commit<'c>> {
        self.commit(digest)
    }

    /// Like [`Self::commit`], but the keys move to their new backends. `None`: the protocol moves no keys.
    fn commit_and_move<'c>(&'c self, _digest: &'c str) -> Option<Commit<'c>> {
        None
    }

    /// Like [`Self::commit_and_move`], with the options `--hold-max` and `--allow-eviction`.
    fn commit_and_move_with<'c>(
        &'c self,
        digest: &'c str,
        _hold_max: Option<Duration>,
        _allows_eviction: bool,
    ) -> Option<Commit<'c>> {
        self.commit_and_move(digest)
    }

    /// Like [`Self::commit_and_move`], with all flags of `ringway commit --move`.
    fn commit_and_move_by<'c>(&'c self, digest: &'c str, flags: MoveFlags) -> Option<Commit<'c>> {
        self.commit_and_move_with(digest, flags.hold_max, flags.allows_eviction)
    }

    /// Pauses such a move, or resumes it. `None`: the protocol moves no keys.
    fn pause_move(&self, _is_paused: bool) -> Option<Commit<'_>> {
        None
    }
}

/// What an operator allows a move of keys to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MoveFlags {
    /// `--hold-max`.
    pub hold_max: Option<Duration>,
    /// `--allow-eviction`.
    pub allows_eviction: bool,
    /// `--delete-hidden`.
    pub deletes_hidden_keys: bool,
    /// `--allow-scripts`.
    pub allows_scripts: bool,
}

/// The fixed properties of a protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolTraits {
    /// The name for people.
    pub name: &'static str,
    /// What clients send, in the plural: `requests` or `commands`.
    pub unit: &'static str,
    /// Whether other backends get the keys of a backend that is down. If not, a backend has the only copy of its keys:
    /// it must not be restarted or removed without thought.
    pub fails_over: bool,
    /// Whether routes lead to the pool. If not, it has a listener of its own.
    pub has_routes: bool,
}

impl PoolTraits {
    /// Whether the protocol examines its backends before it uses them, and keeps their layout itself. Then
    /// [`PoolProtocol::findings`] says why a backend is down, and the pool has no plans.
    #[must_use]
    pub fn supervises_backends(self) -> bool {
        !self.has_routes
    }
}

/// The memory of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendMemory {
    /// The memory in use.
    pub used_bytes: u64,
    /// The backend's own limit, if it has one.
    pub max_bytes: Option<u64>,
}

/// The hash of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyLocation {
    /// The part of the key that is hashed.
    pub hashed: Vec<u8>,
    /// The hash.
    pub hash: u64,
    /// The name of the hash function, if it is not that of the placement.
    pub hashed_by: Option<&'static str>,
    /// Why the first owner gets the key.
    pub why: &'static str,
}

/// A commit in progress.
pub type Commit<'c> = Pin<Box<dyn Future<Output = Result<(), CommitFailure>> + Send + 'c>>;

/// Why a commit is not in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitFailure {
    /// Nothing has changed.
    Refused(String),
    /// The change may still come into force.
    Incomplete(String),
}
