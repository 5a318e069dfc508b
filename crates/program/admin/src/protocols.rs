//! The pages that a pool's [`PoolProtocol`] serves: readiness, commits and the place of a key.

use std::sync::Arc;
use std::time::Duration;

use ringway_dispatch::protocol::MoveFlags;
use ringway_dispatch::{CommitFailure, KeyLocation, PoolProtocol};
use ringway_member::clock::wall_generation;
use ringway_topology::Map;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::answer::AdminRefusal;
use crate::api::{Explanation, OldProcessView};
use crate::explain::{self, RoutingState};
use crate::{AdminSources, CommitView, PauseView};

/// An old process closes its idle connections 10 s after the takeover. The rest is a margin.
const OLD_PROCESS_REQUESTS_MS: u64 = 12_000;
const OLD_PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The body of `/v1/plans/{digest}/commit`, for a pool.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct CommitRequest {
    abandon_keys: bool,
}

/// The body of `/v1/plans/{digest}/move`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct MoveRequest {
    hold_max_ms: Option<u64>,
    allow_eviction: bool,
    allow_scripts: bool,
    delete_hidden: bool,
}

/// Why no pool of a process with nothing but pools serves a key. A rolling update must not go on then.
pub(super) fn why_not_ready(sources: &AdminSources) -> Option<String> {
    let pools = sources.pools.as_ref().filter(|_| sources.has_pools_only)?;
    let reasons = pools.names().into_iter().map(|pool| match pools.awaits_servers(&pool) {
        true => Some(format!("the pool `{pool}` has seen no server yet; `ringway status` says why")),
        false => pools.protocol(&pool)?.why_not_ready(),
    });
    reasons.collect::<Option<Vec<_>>>()?.into_iter().next()
}

/// The protocol of the pool that offers a change under this digest, which is `POOL-HASH`.
pub(super) fn of_digest(sources: &AdminSources, digest: &str) -> Option<Arc<dyn PoolProtocol>> {
    let (name, _) = digest.rsplit_once('-')?;
    let of_pool = sources.pools.as_ref().and_then(|pools| pools.protocol(name));
    let mut protocols = Vec::from_iter(of_pool.into_iter().chain([Arc::clone(&sources.protocol)]));
    protocols.retain(|protocol| protocol.commit(digest).is_some());
    // The list outside the pools may have the name of a pool.
    let offering = protocols.iter().find(|protocol| has_finding_with(&***protocol, digest));
    offering.or(protocols.first()).cloned()
}

/// Whether a finding of a pool names this digest.
pub(super) fn offers(sources: &AdminSources, digest: &str) -> bool {
    of_digest(sources, digest).is_some_and(|protocol| has_finding_with(&*protocol, digest))
}

fn has_finding_with(protocol: &dyn PoolProtocol, digest: &str) -> bool {
    protocol.findings().iter().any(|finding| finding.digest.as_deref() == Some(digest))
}

/// Makes a change that a pool offers. `None`: the digest names no such pool.
pub(super) async fn commit(
    sources: &AdminSources,
    digest: &str,
    body: &[u8],
    by: &str,
) -> Option<Result<CommitView, AdminRefusal>> {
    let protocol = of_digest(sources, digest)?;
    let request: CommitRequest = match optional_body(body, "send no body, or `abandon_keys`") {
        Ok(request) => request,
        Err(refusal) => return Some(Err(refusal)),
    };
    if !protocol.traits().supervises_backends() {
        wait_for_old_processes(sources).await;
    }
    let commit =
        if request.abandon_keys { protocol.commit_and_abandon(digest) } else { protocol.commit(digest) };
    Some(committed(sources, commit?.await, &*protocol, digest, by))
}

fn optional_body<T: Default + DeserializeOwned>(body: &[u8], next: &str) -> Result<T, AdminRefusal> {
    if body.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_slice(body)
        .map_err(|error| AdminRefusal::bad_request("bad_body", error.to_string(), next))
}

/// Waits until no process from before a hot restart takes new requests. It would send them to the former owners.
async fn wait_for_old_processes(sources: &AdminSources) {
    let takes_requests =
        |old: &OldProcessView| wall_generation() < old.replaced_at_ms + OLD_PROCESS_REQUESTS_MS;
    while (sources.old_processes)().iter().any(takes_requests) {
        tokio::time::sleep(OLD_PROCESS_POLL_INTERVAL).await;
    }
}

/// Like [`commit`], but the keys move to their new backends.
pub(super) async fn commit_and_move(
    sources: &AdminSources,
    digest: &str,
    body: &[u8],
    by: &str,
) -> Result<CommitView, AdminRefusal> {
    let next =
        "send no body, or some of `hold_max_ms`, `allow_eviction`, `allow_scripts` and `delete_hidden`";
    let request: MoveRequest = optional_body(body, next)?;
    let mut flags = MoveFlags::default();
    flags.hold_max = request.hold_max_ms.map(Duration::from_millis);
    flags.allows_eviction = request.allow_eviction;
    flags.allows_scripts = request.allow_scripts;
    flags.deletes_hidden_keys = request.delete_hidden;
    let protocol = of_digest(sources, digest);
    let Some((protocol, commit)) =
        protocol.as_deref().and_then(|it| Some((it, it.commit_and_move_by(digest, flags)?)))
    else {
        let next = "check the digest; a storage cluster moves its keys without `--move`, and tables and HTTP backends move none";
        return Err(AdminRefusal::conflict(
            "not_committed",
            "the digest names no pool whose keys `--move` moves",
            next,
        ));
    };
    committed(sources, commit.await, protocol, digest, by)
}

/// Pauses the move of a pool's keys, or resumes it. `None`: the pool's protocol moves no keys.
pub(super) async fn pause(
    sources: &AdminSources,
    paused: bool,
    by: &str,
) -> Option<Result<PauseView, AdminRefusal>> {
    let result = sources
        .protocol
        .pause_move(paused)?
        .await
        .map_err(|failure| refusal(failure, "see `ringway status`"));
    Some(result.map(|()| {
        tracing::info!(paused, by, "admin command: {}", if paused { "pause" } else { "resume" });
        let kind = if paused { "paused" } else { "resumed" };
        sources.events.add(kind, "", format!("the move was {kind} by {by}"));
        PauseView { paused, by: by.to_owned() }
    }))
}

fn committed(
    sources: &AdminSources,
    result: Result<(), CommitFailure>,
    protocol: &dyn PoolProtocol,
    digest: &str,
    by: &str,
) -> Result<CommitView, AdminRefusal> {
    result
        .map_err(|failure| refusal(failure, "`ringway status` has the digest of each change that waits"))?;
    let name = protocol.traits().name;
    tracing::info!(digest, by, "an operator has committed a change of a pool of {name} servers");
    let pool = digest.rsplit_once('-').map_or(digest, |(pool, _)| pool);
    let is_pool = sources.pools.as_ref().is_some_and(|pools| pools.protocol(pool).is_some());
    let events = if is_pool { sources.events.of_pool(pool) } else { sources.events.clone() };
    events.add("committed", digest, format!("{digest} was committed by {by}"));
    Ok(CommitView { digest: digest.to_owned(), orders: Vec::new(), replicas: None })
}

fn refusal(failure: CommitFailure, next: &str) -> AdminRefusal {
    match failure {
        CommitFailure::Refused(problem) => AdminRefusal::conflict("not_committed", problem, next),
        CommitFailure::Incomplete(problem) => AdminRefusal::conflict(
            "commit_incomplete",
            problem,
            "the change may still become active; see `ringway status`",
        ),
    }
}

/// The refusal of plans and orders, and of a commit with an unknown digest, where each backend has the only copy of its keys.
pub(super) fn no_moves(protocol: &dyn PoolProtocol) -> AdminRefusal {
    let name = protocol.traits().name;
    AdminRefusal::conflict(
        "keys_cannot_move",
        format!(
            "only its list changes a pool of {name} servers, so this pool has no plans and takes no admin commands"
        ),
        "change the list and run `ringway reload`, or change a companion's options; `ringway status` then has the digest \
         for `ringway commit`",
    )
}

/// Explains which backend has a key that the protocol hashes by its own rules.
pub(super) fn explain(location: &KeyLocation, map: &Map, state: &RoutingState, key: &[u8]) -> Explanation {
    let mut explanation = explain::at_hash(map, state, key, &location.hashed, location.hash);
    if let Some(name) = location.hashed_by {
        name.clone_into(&mut explanation.hashed_by);
    }
    if let Some(owner) = explanation.owners.first() {
        (explanation.choice, explanation.substitute) = (Some(owner.id.clone()), None);
        explanation.why = format!("{}, {}", location.why, owner.health);
    }
    explanation
}
