//! Redis as the protocol of a pool, for operators' views.

use std::time::Duration;

use ringway_dispatch::protocol::{BackendMemory, Commit, MoveFlags};
use ringway_dispatch::{CommitFailure, KeyLocation, PoolProtocol, PoolTraits};
use ringway_reason::advice::Advice;
use ringway_reason::finding::Finding;
use ringway_redis_core::{CommitError, MoveOptions, ServerMemory};
use ringway_resp::keys::KeyHash;
use ringway_topology::{KeyHasher, Map, NodeId, ZoneName};

use crate::Service;

impl PoolProtocol for Service {
    fn traits(&self) -> PoolTraits {
        PoolTraits { name: "Redis", unit: "commands", fails_over: false, has_routes: false }
    }

    fn findings(&self) -> Vec<Finding> {
        self.findings()
    }

    fn notes(&self) -> Vec<String> {
        crate::reads::notes(&self.shared)
    }

    fn partitions_to_move(&self) -> u64 {
        self.moving().map_or(0, |facts| facts.partitions_left.max(1).into())
    }

    fn memory(&self, backend: &NodeId) -> Option<BackendMemory> {
        let ServerMemory { used_bytes, max_bytes } = *self.shared.memory.borrow().get(backend)?;
        Some(BackendMemory { used_bytes, max_bytes })
    }

    fn zone(&self, backend: &NodeId) -> Option<ZoneName> {
        self.shared.facts.borrow().as_ref().ok()?.servers.get(backend)?.zone.clone()
    }

    fn why_not_ready(&self) -> Option<String> {
        self.why_not_ready()
    }

    fn advice(&self, cause: &str) -> Option<Advice> {
        crate::counters::advice(cause)
    }

    fn locate(&self, map: &Map, key: &[u8]) -> Option<KeyLocation> {
        let rules = self.key_rules();
        let locator = self.shared.facts.borrow().as_ref().ok().and_then(|facts| facts.locator.clone());
        Some(KeyLocation {
            hashed: rules.hashed(0, key).to_vec(),
            hash: locator
                .as_ref()
                .map_or_else(|| rules.hash(&KeyHasher::new(map.settings()), 0, key), |it| it.hash(0, key)),
            hashed_by: locator
                .map(|_| "the stored layout")
                .or((rules.hash == KeyHash::Redis).then_some("crc16 of Redis")),
            why: "the only server that has this key of database 0",
        })
    }

    fn commit<'c>(&'c self, digest: &'c str) -> Option<Commit<'c>> {
        Some(order(self.commit(digest)))
    }

    fn commit_and_abandon<'c>(&'c self, digest: &'c str) -> Option<Commit<'c>> {
        Some(order(self.commit_and_abandon(digest)))
    }

    fn commit_and_move<'c>(&'c self, digest: &'c str) -> Option<Commit<'c>> {
        Some(order(self.commit_and_move(digest)))
    }

    fn commit_and_move_with<'c>(
        &'c self,
        digest: &'c str,
        hold_max: Option<Duration>,
        allows_eviction: bool,
    ) -> Option<Commit<'c>> {
        let options = MoveOptions { hold_max, allows_eviction, ..MoveOptions::default() };
        Some(order(self.commit_and_move_with(digest, options)))
    }

    fn commit_and_move_by<'c>(&'c self, digest: &'c str, flags: MoveFlags) -> Option<Commit<'c>> {
        let MoveFlags { hold_max, allows_eviction, deletes_hidden_keys, allows_scripts, .. } = flags;
        let options = MoveOptions { hold_max, allows_eviction, deletes_hidden_keys, allows_scripts };
        Some(order(self.commit_and_move_with(digest, options)))
    }

    fn pause_move(&self, is_paused: bool) -> Option<Commit<'_>> {
        Some(order(self.pause_move(is_paused)))
    }
}

fn order<'c>(result: impl Future<Output = Result<(), CommitError>> + Send + 'c) -> Commit<'c> {
    Box::pin(async move {
        result.await.map_err(|error| match error {
            CommitError::Refused(problem) => CommitFailure::Refused(problem),
            CommitError::Incomplete(problem) => CommitFailure::Incomplete(problem),
        })
    })
}
