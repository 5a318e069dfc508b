//! When a new process may take over: it must serve all of its lists and tables.
//!
//! A running proxy keeps its last lists and rows while their source is down. A restart must not lose them. A part that
//! fails in the old process, too, is no obstacle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use ringway_admin::{PoolSet as _, TableSet as _};
use ringway_control::{ClusterView, Readiness};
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
    /// The backends in use, each as `PART/NAME`.
    backends: BTreeSet<String>,
    /// The listed backends that are not in use, with the reason.
    left_out: BTreeMap<String, String>,
    /// The backends and rows that are in use although their source does not give them, with the reason.
    remembered: BTreeMap<String, String>,
    /// The backends whose last health check has failed, and those without a check so far.
    down: BTreeSet<String>,
    unchecked: BTreeSet<String>,
}

impl Baseline {
    pub(in crate::process) fn of(cluster: &FollowedCluster, pools: &Pools, tables: &Tables) -> Self {
        let mut baseline = Self::default();
        match cluster.listed() {
            Some(list) => baseline.add_list("backends", &list.views().borrow()),
            None => _ = baseline.parts.insert("backends".to_owned(), reason(&cluster.readiness().borrow())),
        }
        let lists: BTreeMap<_, _> =
            pools.lists().into_iter().filter_map(|it| Some((it.pool?, it.view))).collect();
        for name in pools.names() {
            let part = format!("pools.{name}");
            let unread = (!pools.is_asleep(&name)).then(|| "its source does not respond".to_owned());
            baseline.parts.insert(part.clone(), unread);
            lists.get(&name).inspect(|view| baseline.add_list(&part, view));
            baseline
                .parts
                .extend(pools.protocol(&name).and_then(|it| it.why_not_ready()).map(|it| (part, Some(it))));
        }
        for table in tables.views() {
            let is_unread = table.seconds.is_none() && !table.is_directory;
            if let Some(problem) = table.problem.as_ref().filter(|_| table.is_directory && table.rows > 0) {
                baseline.remembered.insert(format!("tables.{}/rows", table.name), problem.fault.clone());
            }
            let problem =
                table.problem.map_or_else(|| "its source does not respond".to_owned(), |it| it.fault);
            baseline.parts.insert(format!("tables.{}", table.name), is_unread.then_some(problem));
        }
        baseline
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
        let has_part =
            |item: &str| item.split_once('/').is_some_and(|(part, _)| new.parts.contains_key(part));
        let forgotten = self.remembered.iter().filter(|(it, _)| has_part(it) && !new.backends.contains(*it));
        let left_out = new.left_out.iter().filter(|(it, _)| self.backends.contains(*it));
        match forgotten.chain(left_out).next() {
            Some((item, reason)) => bail!("the new process would lose `{item}`: {reason}"),
            None => Ok(()),
        }
    }

    fn add_list(&mut self, part: &str, view: &ClusterView) {
        self.parts.insert(part.to_owned(), reason(&view.readiness));
        let Some(list) = &view.backends else { return };
        let left_out = list.unresolved.iter().filter(|it| it.last_address.is_none());
        self.left_out.extend(left_out.map(|it| (format!("{part}/{}", it.id), it.problem.clone())));
        for backend in &list.backends {
            let name = format!("{part}/{}", backend.id);
            self.backends.insert(name.clone());
            if backend.missing_since.is_some() {
                let reason = "the list lacks this backend, which keeps its keys until `hold_removed` ends";
                self.remembered.insert(name.clone(), reason.to_owned());
            }
            match (&backend.check_problem, backend.last_check) {
                (Some(_), _) => self.down.insert(name),
                (None, None) => self.unchecked.insert(name),
                (None, Some(_)) => continue,
            };
        }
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
        let states = ["no pool", "unlisted", "listed", "remembered", "left out"];
        let with = |state: &str| {
            let item =
                |states: &[&str]| states.contains(&state).then(|| ("pools.a/b".to_owned(), String::new()));
            Baseline {
                parts: (state != "no pool").then(|| ("pools.a".to_owned(), None)).into_iter().collect(),
                backends: item(&["listed", "remembered"]).into_iter().map(|it| it.0).collect(),
                left_out: item(&["left out"]).into_iter().collect(),
                remembered: item(&["remembered"]).into_iter().collect(),
                ..Baseline::default()
            }
        };
        let pairs = states.into_iter().flat_map(|old| states.map(|new| (old, new)));
        let refused: Vec<_> = pairs.filter(|(old, new)| with(old).check(&with(new)).is_err()).collect();
        assert_eq!(refused, [("listed", "left out"), ("remembered", "unlisted"), ("remembered", "left out")]);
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
