//! When a new process may take over: it must serve all of its lists and tables.
//!
//! A running proxy keeps its last lists and rows while their source is down. A restart must not lose them. A part that
//! fails in the old process, too, is no obstacle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use ringway_admin::api::SourceKind;
use ringway_admin::{PoolSet as _, TableSet as _};
use ringway_control::{ClusterView, Readiness};
use ringway_proxy::{KeySource, RoutingOptions};
use ringway_topology::{Map, Phase};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::process::cluster::FollowedCluster;
use crate::process::pools::Pools;
use crate::process::tables::Tables;

/// Longest wait for the lists that the old process has.
const LISTS_TIME_MAX: Duration = Duration::from_secs(15);
/// Longest wait for the first check of a backend that is down. The new file may have no checks.
const CHECKS_TIME_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a process knows of its backends and tables.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Baseline {
    /// Each list and table by its section, with the reason if it serves no request.
    parts: BTreeMap<String, Option<String>>,
    lists: BTreeMap<String, List>,
    /// The directories that are down while their rows are in use, with the reason. A release that passes on no rows, or
    /// takes none, cannot be restarted then.
    stale_directories: BTreeMap<String, String>,
    /// The backends whose last health check has failed, and those without a check so far.
    down: BTreeSet<String>,
    unchecked: BTreeSet<String>,
}

/// The names of one list's backends.
#[derive(Default, Serialize, Deserialize)]
struct List {
    /// The setting, such as `backends.dns`.
    source: String,
    /// For each backend that has an address: whether it owns keys.
    backends: BTreeMap<String, bool>,
    unresolved: BTreeSet<String>,
}

impl Baseline {
    pub(in crate::process) fn of(cluster: &FollowedCluster, pools: &Pools, tables: &Tables) -> Self {
        let mut baseline = Self::default();
        match cluster.listed() {
            Some(list) => baseline.add_list("backends", &list.views().borrow(), &list.snapshot().load()),
            None => _ = baseline.parts.insert("backends".to_owned(), reason(&cluster.readiness().borrow())),
        }
        let lists: BTreeMap<_, _> =
            pools.lists().into_iter().filter_map(|it| Some((it.pool?, (it.view, it.map)))).collect();
        for name in pools.names() {
            let part = format!("pools.{name}");
            let unread = (!pools.is_asleep(&name)).then(|| "its source does not respond".to_owned());
            baseline.parts.insert(part.clone(), unread);
            lists.get(&name).inspect(|(view, map)| baseline.add_list(&part, view, map));
            baseline
                .parts
                .extend(pools.protocol(&name).and_then(|it| it.why_not_ready()).map(|it| (part, Some(it))));
        }
        for table in tables.views() {
            let is_unread = table.seconds.is_none() && !table.is_directory;
            if let Some(problem) = table.problem.as_ref().filter(|_| table.is_directory && table.rows > 0) {
                baseline.stale_directories.insert(format!("tables.{}", table.name), problem.fault.clone());
            }
            let problem =
                table.problem.map_or_else(|| "its source does not respond".to_owned(), |it| it.fault);
            baseline.parts.insert(format!("tables.{}", table.name), is_unread.then_some(problem));
        }
        baseline
    }

    /// Forgets the backends of pools that only routes without a key use. Their loss moves no key.
    pub(crate) fn without_keyless_pools(mut self, routing: &RoutingOptions) -> Self {
        self.lists.retain(|part, _| {
            let Some(pool) = part.strip_prefix("pools.") else { return true };
            let routes = routing.routes.iter();
            let of_pool = routes.filter(|route| route.policy.reaches(pool));
            // A Redis pool has no route.
            of_pool.map(|route| route.key != KeySource::Unkeyed).max() != Some(false)
        });
        self
    }

    /// Records that the new process has got the rows of this table's directory.
    pub(crate) fn note_inherited_rows(&mut self, table: &str) {
        self.stale_directories.remove(&format!("tables.{table}"));
    }

    /// Waits until the new process is as ready as this one. An unchecked backend counts as alive, so a backend that is
    /// down would get requests and rooms.
    pub(crate) async fn wait_until_met(&self, new: impl Fn() -> Self) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let new = new();
            let result = self.check(&new);
            let time_max = if result.is_ok() { CHECKS_TIME_MAX } else { LISTS_TIME_MAX };
            if result.is_ok() && self.down.is_disjoint(&new.unchecked) || began.elapsed() >= time_max {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if the new process cannot serve a part, unless that part fails here, too. Also fails if the new process
    /// would lose a backend or rows that its file has not removed: their keys would move, or fail.
    pub(crate) fn check(&self, new: &Self) -> anyhow::Result<()> {
        for (part, problem) in &new.parts {
            if let (None | Some(None), Some(problem)) = (self.parts.get(part), problem) {
                bail!("the new process cannot serve `{part}`: {problem}");
            }
        }
        if let Some((part, reason)) = self.stale_directories.iter().find(|it| new.parts.contains_key(it.0)) {
            bail!("the new process would lose the rows of `{part}`: {reason}");
        }
        for (part, list) in &self.lists {
            if let Some(name) = new.lists.get(part).and_then(|new| list.first_owner_lost_in(new)) {
                bail!(
                    "the keys of {name} would move, because the new process gets no address for it from {}; if the backend is \
                     gone for good, run `ringway reload`, and wait for the end of `hold_removed`",
                    list.source
                );
            }
        }
        Ok(())
    }

    /// Fails if one of these lists has other owners in the new process. That process would commit the list unasked.
    pub(crate) fn check_first_lists(&self, new: &Self, parts: &[String]) -> anyhow::Result<()> {
        for part in parts {
            let Some(before) = self.lists.get(part) else { continue };
            let Some(after) = new.lists.get(part) else { continue };
            if let Some(name) = before.owners().symmetric_difference(&after.owners()).next() {
                bail!(
                    "keys would move, and their data would not: `{part}` has no failover in the new process, and {name} joins \
                     or leaves. Restart with the list that is in use, and change it afterwards. Caches need `failover: true`"
                );
            }
        }
        Ok(())
    }

    fn add_list(&mut self, part: &str, view: &ClusterView, map: &Map) {
        self.parts.insert(part.to_owned(), reason(&view.readiness));
        let Some(list) = &view.backends else { return };
        let in_use = map.nodes().iter().map(|it| (it.id.to_string(), it.phase == Phase::Active));
        // The file has taken their keys from the backends of other zones.
        let in_other_zones =
            list.own_zone.iter().flat_map(|it| &it.left_out).map(|id| (id.to_string(), false));
        let backends = in_other_zones.chain(in_use).collect();
        let unresolved = list.unresolved.iter().map(|it| it.id.to_string()).collect();
        self.lists.insert(part.to_owned(), List { source: list.source.clone(), backends, unresolved });
        for backend in &list.backends {
            let name = format!("{part}/{}", backend.id);
            match (&backend.check_problem, backend.last_check) {
                (Some(_), _) => self.down.insert(name),
                (None, None) => self.unchecked.insert(name),
                (None, Some(_)) => continue,
            };
        }
    }
}

impl List {
    fn owners(&self) -> BTreeSet<&String> {
        self.backends.iter().filter(|(_, has_keys)| **has_keys).map(|(name, _)| name).collect()
    }

    /// An owner of keys that `new` lacks, for whatever cause but the configuration file.
    fn first_owner_lost_in(&self, new: &Self) -> Option<&String> {
        let is_removed = |name| {
            new.source != self.source
                || (SourceKind::of(&new.source) == SourceKind::List && !new.unresolved.contains(name))
        };
        self.owners().into_iter().find(|name| !new.backends.contains_key(*name) && !is_removed(*name))
    }
}

fn reason(readiness: &Readiness) -> Option<String> {
    let Readiness::NotReady { reason } = readiness else { return None };
    Some(reason.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn restart_fails_for_a_part_that_fails_only_in_the_new_process() {
        let states = [("absent", None), ("served", Some(None)), ("failing", Some(Some("down".to_owned())))];
        let with = |state: &Option<Option<String>>| Baseline {
            parts: state.iter().map(|it| ("pools.a".to_owned(), it.clone())).collect(),
            ..Baseline::default()
        };
        for (before, old) in &states {
            for (after, new) in &states {
                let result = with(old).wait_until_met(|| with(new)).await;
                assert_eq!(result.is_err(), *before != "failing" && *after == "failing", "{before}, {after}");
            }
        }
    }

    #[test]
    fn restart_fails_if_it_would_lose_a_backend_that_the_file_has_not_removed() {
        let states = ["absent", "active", "drained", "unresolved"];
        let with = |source: &str, state: &str| {
            let in_use = ["active", "drained"].contains(&state).then(|| ("b".to_owned(), state == "active"));
            let unresolved = (state == "unresolved").then(|| "b".to_owned()).into_iter().collect();
            let list = List {
                source: format!("backends.{source}"),
                backends: in_use.into_iter().collect(),
                unresolved,
            };
            Baseline { lists: [("backends".to_owned(), list)].into(), ..Baseline::default() }
        };
        let refused = |before, after| -> Vec<_> {
            let pairs = states.into_iter().flat_map(|old| states.map(|new| (old, new)));
            pairs.filter(|(old, new)| with(before, old).check(&with(after, new)).is_err()).collect()
        };
        assert_eq!(refused("dns", "dns"), [("active", "absent"), ("active", "unresolved")]);
        assert_eq!(refused("list", "list"), [("active", "unresolved")]);
        assert_eq!(refused("dns", "etcd"), []);
    }

    #[tokio::test(start_paused = true)]
    async fn restart_waits_a_bounded_time_for_the_check_of_a_backend_that_is_down() {
        let old = Baseline { down: ["a".to_owned()].into(), ..Baseline::default() };
        for (backend, check_seconds, waited) in
            [("b", 2, 0), ("a", 2, 2), ("a", 99, CHECKS_TIME_MAX.as_secs())]
        {
            let began = Instant::now();
            let unchecked = || (began.elapsed().as_secs() < check_seconds).then(|| backend.to_owned());
            let new = || Baseline { unchecked: unchecked().into_iter().collect(), ..Baseline::default() };
            old.wait_until_met(new).await.unwrap();
            assert_eq!(began.elapsed().as_secs(), waited);
        }
    }
}
