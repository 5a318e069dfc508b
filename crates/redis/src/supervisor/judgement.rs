//! What the records of the servers mean: which one is in force, and what an operator must know. No IO.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use xxhash_rust::xxh3::xxh3_64;

use super::access::Origin;
use super::inspection::{Report, WatchedServer};
use super::record::{Layout, Record, StoredRecord};
use crate::client::registry::Pause;
use crate::service::ServiceProblem;

const DELETE_RECORD: &str = "`FUNCTION DELETE ringway`, or `DEL ringway:record` on Redis 6";

/// How a server stands to the pool's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing<'a> {
    Down(&'a str),
    /// It has no record.
    Empty,
    OfAnotherPool,
    /// It has the record of the server with this name.
    Named(&'a str),
    /// It has an earlier version of the record.
    Outdated,
    Current,
}

impl<'a> Standing<'a> {
    pub(super) fn of(server: &'a WatchedServer, record: &Record) -> Self {
        match &server.report {
            Err(problem) => Self::Down(problem),
            Ok(Report { record: None, .. }) => Self::Empty,
            Ok(Report { record: Some(stored), .. }) => match stored {
                _ if stored.record.pool != record.pool => Self::OfAnotherPool,
                StoredRecord { server: name, .. } if name != server.listed.id.as_str() => Self::Named(name),
                _ if stored.record != *record => Self::Outdated,
                _ => Self::Current,
            },
        }
    }
}

/// The record in force: the newest one of the pool. A proxy that has none in use takes the pool of most servers.
/// `stored` has each server's record with the name under which the server is watched.
///
/// # Errors
/// As many servers belong to one pool as to another.
pub(super) fn newest<'a>(
    in_use: Option<&'a Record>,
    stored: &[(&str, &'a StoredRecord)],
) -> Result<Option<&'a Record>, ServiceProblem> {
    // A server with the record of another name may be a restored copy, whose commits were not meant for this pool.
    let is_own = |(name, stored): &&(&str, &StoredRecord)| stored.server == *name;
    let is_any_known = in_use.is_some() || stored.iter().any(|server| is_own(&server));
    let stored = stored.iter().filter(|server| is_own(server) || !is_any_known);
    let stored: Vec<&Record> = stored.map(|(_, stored)| &stored.record).collect();
    let mut servers_of_pool: BTreeMap<&str, usize> = BTreeMap::new();
    stored.iter().for_each(|record| *servers_of_pool.entry(&record.pool).or_default() += 1);
    let most = servers_of_pool.values().max().copied();
    servers_of_pool.retain(|_, count| Some(*count) == most);
    let pool = match (in_use, servers_of_pool.keys().collect::<Vec<_>>().as_slice()) {
        (Some(record), _) => record.pool.as_str(),
        (None, []) => return Ok(None),
        (None, [pool]) => pool,
        (None, _) => {
            let next = format!("correct the list; a server forgets its pool by {DELETE_RECORD}");
            return Err(ServiceProblem::new("the listed servers belong to different pools".to_owned(), next));
        }
    };
    // Of two commits at the same moment, all proxies choose the same one.
    Ok(stored.iter().copied().chain(in_use).filter(|record| record.pool == pool).max())
}

/// The digest under which an operator accepts a layout.
pub(super) fn layout_digest(pool: &str, record: Option<&Record>, wanted: &Layout) -> String {
    digest(pool, &format!("{record:?} {wanted:?}"))
}

/// The digest under which an operator accepts a server that has lost its record.
pub(super) fn server_digest(pool: &str, record: &Record, server: &WatchedServer) -> String {
    digest(pool, &format!("{} {} {}", record.pool, server.listed.id, server.leader.address))
}

/// The digest under which an operator makes another address the primary of a server.
pub(super) fn primary_digest(pool: &str, server: &WatchedServer, address: SocketAddr) -> String {
    digest(pool, &format!("{} from {} to {address}", server.listed.id, server.leader.address))
}

fn digest(pool: &str, text: &str) -> String {
    format!("{pool}-{:012x}", xxh3_64(text.as_bytes()) >> 16)
}

/// The problem of a layout that is configured and not in force.
pub(super) fn of_layout(pool: &str, record: &Record, wanted: &Layout) -> Option<ServiceProblem> {
    let digest = layout_digest(pool, Some(record), wanted);
    let next = format!(
        "undo the change, or run `ringway commit {digest}` to use it although stored keys are then not found; a pool \
         with `redis.cache: true` needs no commit"
    );
    let (recorded, changes) = (&record.layout.placement, record.layout.changes(wanted));
    let (what, is_warning) = match *recorded == wanted.placement {
        true if changes.is_empty() => return None,
        true => {
            (format!("keys cannot move, so the servers' record stays in force: {}", changes.join("; ")), true)
        }
        false => (
            format!("the keys were placed with `{recorded}`, and the pool has `{}`", wanted.placement),
            false,
        ),
    };
    Some(ServiceProblem { what, next, is_warning, digest: Some(digest) })
}

/// The warning during `CLIENT PAUSE`.
pub(super) fn of_pause(pause: Pause) -> ServiceProblem {
    let commands = if pause.has_reads { "all commands" } else { "writes" };
    ServiceProblem::warning(
        format!("{commands} wait, because a client has sent `CLIENT PAUSE`"),
        "`CLIENT UNPAUSE` at this proxy ends the pause before its time",
    )
}

/// The problems of a server. `record`: `None` in a cache, and before the first placement.
pub(super) fn of_server(pool: &str, server: &WatchedServer, record: Option<&Record>) -> Vec<ServiceProblem> {
    let (id, address) = (&server.listed.id, server.leader.address);
    let mut problems = Vec::new();
    let mut add = |what: String, next: String| problems.push(ServiceProblem::new(what, next));
    match (&server.report, record.map(|record| (record, Standing::of(server, record)))) {
        (Err(problem), _) if server.origin == Origin::UnconfirmedRecord && !server.has_leader => add(
            format!("{id} cannot be used: {problem}"),
            "list it if it belongs to this pool; otherwise commit the list, which leaves it out".to_owned(),
        ),
        (Err(problem), _) => {
            add(
                format!("{id} cannot be used: {problem}"),
                "its keys get errors until it is back, or until its address or the login is corrected"
                    .to_owned(),
            );
        }
        (_, Some((_, Standing::OfAnotherPool))) => add(
            format!("{id} at {address} belongs to another pool"),
            format!("correct its address; a server forgets its pool by {DELETE_RECORD}"),
        ),
        (_, Some((_, Standing::Named(name)))) => add(
            format!("{id} at {address} has the keys of {name}"),
            format!("list this address under the name {name}"),
        ),
        (Ok(Report { is_cluster_down: true, .. }), _) => add(
            format!("{id} at {address} says that the cluster is down, so its keys get CLUSTERDOWN"),
            format!("`redis-cli --cluster check {address}` shows what it misses"),
        ),
        (Ok(Report { is_full: true, .. }), _) => {
            add(
                format!("{id} is full, and refuses writes"),
                "raise its `maxmemory`, or delete keys".to_owned(),
            );
        }
        (Ok(Report { refuses_clients: true, .. }), _) => add(
            format!("{id} takes no further connection, so new subscriptions and blocking commands fail"),
            "raise its `maxclients`".to_owned(),
        ),
        _ => {}
    }
    let is_member = record.is_none_or(|record| record.layout.servers.contains_key(id.as_str()));
    if let Some(record) = record.filter(|record| is_member && Standing::of(server, record) == Standing::Empty)
    {
        let digest = server_digest(pool, record, server);
        let next = format!(
            "restore its data or correct its address; or run `ringway commit {digest}` to go on with the keys that it has"
        );
        let what =
            format!("{id} at {address} has lost its data or is another server, so it gets no commands");
        problems.push(ServiceProblem { digest: Some(digest), ..ServiceProblem::new(what, next) });
    }
    problems.iter_mut().for_each(|problem| problem.is_warning = !is_member);
    problems
        .extend(server.watch.unused_primaries().iter().map(|other| of_unused_primary(pool, server, *other)));
    let mut warn = |what: String, next: &str| problems.push(ServiceProblem::warning(what, next));
    if record.is_some() && server.report.as_ref().is_ok_and(|report| report.evicts) {
        let next =
            "set its `maxmemory-policy` to `noeviction`, or declare the pool a cache by `redis.cache: true`";
        warn(format!("{id} deletes any keys when its memory is full"), next);
    }
    if let Some(problem) = server.watch.sentinel_problem().filter(|_| server.has_leader) {
        warn(
            format!("the sentinels do not confirm {address} as the primary of {id}: {problem}"),
            "check these sentinels; this primary stays in use until a failover, or until all sentinels name another",
        );
    }
    problems
}

/// The warning about an address that calls itself a primary and gets no commands.
fn of_unused_primary(pool: &str, server: &WatchedServer, other: SocketAddr) -> ServiceProblem {
    let (id, digest) = (&server.listed.id, primary_digest(pool, server, other));
    let what = match server.has_leader {
        true => format!(
            "{id} has two primaries: {} is in use, and {other} may lack its writes",
            server.leader.address
        ),
        false => format!("{id} has the primary {other}, which may lack acknowledged writes"),
    };
    let next = format!(
        "make the outdated one a replica with `REPLICAOF`; or run `ringway commit {digest}` at each proxy to use {other} \
         and lose the writes that it lacks"
    );
    ServiceProblem { what, next, is_warning: true, digest: Some(digest) }
}

impl ServiceProblem {
    pub(super) fn new(what: String, next: String) -> Self {
        Self { what, next, is_warning: false, digest: None }
    }

    pub(super) fn warning(what: String, next: &str) -> Self {
        Self { is_warning: true, ..Self::new(what, next.to_owned()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(pool: &str, version: u64) -> StoredRecord {
        let (placement, hash, together, spread_databases, servers) = Default::default();
        let layout = Layout { placement, hash, together, spread_databases, servers };
        let record = Record { pool: pool.to_owned(), version, layout, addresses: BTreeMap::new() };
        StoredRecord { server: "r".to_owned(), record }
    }

    #[test]
    fn newer_record_of_another_pool_is_never_in_force() {
        let stored = [stored("a", 1), stored("a", 2), stored("b", 9)];
        let [old, new, foreign] = stored.each_ref().map(|stored| ("r", stored));
        assert_eq!(newest(None, &[old, foreign, new]), Ok(Some(&new.1.record)));
        assert_eq!(newest(Some(&new.1.record), &[old, foreign, foreign]), Ok(Some(&new.1.record)));
        assert!(newest(None, &[old, foreign]).is_err());
        assert_eq!(newest(None, &[]), Ok(None));
    }

    #[test]
    fn newer_record_of_a_server_with_another_name_counts_only_if_there_is_no_other() {
        let [own, copy] = [stored("a", 1), stored("a", 2)];
        assert_eq!(newest(None, &[("r", &own), ("added", &copy)]), Ok(Some(&own.record)));
        assert_eq!(newest(Some(&own.record), &[("added", &copy)]), Ok(Some(&own.record)));
        assert_eq!(newest(None, &[("added", &copy)]), Ok(Some(&copy.record)));
    }
}
