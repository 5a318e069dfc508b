//! What status pages and `ringway commit` add for a pool of Redis servers.

use ringway_redis::{CommitError, Finding, Service};
use ringway_topology::{KeyHasher, Map};

use super::answer::AdminRefusal;
use super::api::Explanation;
use super::explain::{self, RoutingState};
use super::problems::Problem;
use super::{AdminSources, CommitView};

/// The problems of the pool's servers, or its warnings.
pub(super) fn problems(sources: &AdminSources, are_warnings: bool) -> Vec<Problem> {
    let all = sources.redis.iter().flat_map(Service::findings);
    let problem = |Finding { fault, remedy, .. }| match remedy {
        Some(remedy) => Problem::new(fault, remedy),
        None => Problem::without_next_step(fault),
    };
    all.filter(|finding| finding.is_warning() == are_warnings).map(problem).collect()
}

/// Why a process with nothing but pools of Redis servers serves no key. A rolling update must not go on then.
pub(super) fn why_not_ready(sources: &AdminSources) -> Option<String> {
    let redis = sources.pools.as_ref().filter(|_| sources.has_pools_only)?.redis();
    let routing = (sources.routing)();
    let reasons = routing.pools.keys().map(|pool| redis.get(pool)?.why_not_ready());
    reasons.collect::<Option<Vec<_>>>()?.into_iter().next()
}

/// The pool that offers a change under this digest.
pub(super) fn of_digest<'s>(sources: &'s AdminSources, digest: &str) -> Option<&'s Service> {
    sources.pools.as_ref()?.redis().of_digest(digest)
}

/// Makes a change that a pool offers.
///
/// # Errors
/// The digest is outdated, or a server cannot take the change.
pub(super) async fn commit(service: &Service, digest: &str, by: &str) -> Result<CommitView, AdminRefusal> {
    service.commit(digest).await.map_err(|error| match error {
        CommitError::Refused(problem) => AdminRefusal::conflict(
            "not_committed",
            problem,
            "`ringway status` has the digest of each change that waits",
        ),
        CommitError::Incomplete(problem) => AdminRefusal::conflict(
            "commit_incomplete",
            problem,
            "the change may still come into force; see `ringway status`",
        ),
    })?;
    tracing::info!(digest, by, "an operator has committed a change of a pool of Redis servers");
    Ok(CommitView { digest: digest.to_owned(), orders: Vec::new(), replicas: None })
}

/// The refusal of plans and orders, and of a commit with an unknown digest.
pub(super) fn no_moves() -> AdminRefusal {
    AdminRefusal::conflict(
        "keys_cannot_move",
        "keys do not move between Redis servers, so this pool has no plans and takes no orders".to_owned(),
        "change the list and run `ringway reload`; `ringway status` then has the digest for `ringway commit`",
    )
}

/// Explains which server has a key of database 0.
pub(super) fn explain(service: &Service, map: &Map, state: &RoutingState, key: &[u8]) -> Explanation {
    let (rules, hasher) = (service.key_rules(), KeyHasher::new(map.settings()));
    let mut explanation =
        explain::at_hash(map, state, key, rules.hashed(0, key), rules.hash(&hasher, 0, key));
    if rules.hash == ringway_redis::KeyHash::Redis {
        "crc16 of Redis".clone_into(&mut explanation.hashed_by);
    }
    if let Some(owner) = explanation.owners.first() {
        explanation.choice = Some(owner.id.clone());
        explanation.why = format!("the only server that has this key of database 0, {}", owner.health);
    }
    explanation
}
