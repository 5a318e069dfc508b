//! What a companion tells the group about its store.

use std::time::Duration;

use ringway_control::StoreReport;
use ringway_store_moves::Problem;
use ringway_stores::StorePath;
use ringway_topology::StoreId;

use crate::shared::{Shared, State};

/// The share of forwarded requests is judged over this time.
const ROUTING_WINDOW: Duration = Duration::from_secs(10);
/// Fewer forwarded requests in a window are no finding.
const MISROUTED_COUNT_MIN: u64 = 20;
/// Largest number of problems in one report.
const PROBLEMS_MAX: usize = 3;

/// What only the driver knows.
#[derive(Debug, Clone, Default)]
pub(crate) struct DriverFacts {
    pub(crate) placement: u64,
    pub(crate) claims_hash: u64,
    pub(crate) is_pool_settled: bool,
    pub(crate) listed_paths_left: u64,
    pub(crate) save_problem: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Reporter {
    window_start: Duration,
    is_misrouted: bool,
}

impl Reporter {
    pub(crate) fn report(&mut self, shared: &Shared, facts: &DriverFacts) -> StoreReport {
        let has_evicted_values = shared.directory.has_evicted_values();
        let mut state = shared.state();
        self.judge_routing(&mut state, shared.now(), facts.is_pool_settled);
        let State { mover, survey, .. } = &*state;
        let is_founded = shared.founding.get().is_some();
        let census = mover.census();
        let progress = mover.progress();
        let of_moves = problems(&state, shared.me);
        let of_founding = if is_founded { None } else { survey.problem.clone() };
        StoreReport {
            placement: facts.placement,
            claims: facts.claims_hash,
            surveyed: if survey.is_complete { survey.placement } else { None },
            partitions: census.owned as u64,
            partitions_to_move: census.misplaced as u64,
            partitions_to_clean: census.in_transit as u64,
            values_left: facts.listed_paths_left + census.paths_waiting as u64,
            values_copied: progress.values_copied,
            bytes_copied: progress.bytes_copied,
            is_serving: mover.is_serving() && facts.save_problem.is_none(),
            is_empty: is_founded && mover.is_empty(),
            has_evicted_values,
            is_misrouted: self.is_misrouted,
            problem: facts.save_problem.clone().or(of_moves).or(of_founding),
        }
    }

    /// Proxies route by the desired placement, so requests are rightly forwarded until the pool has settled.
    fn judge_routing(&mut self, state: &mut State, now: Duration, is_pool_settled: bool) {
        if is_pool_settled && now < self.window_start + ROUTING_WINDOW {
            return;
        }
        let served = std::mem::take(&mut state.served_count);
        let forwarded = std::mem::take(&mut state.forwarded_count);
        self.window_start = now;
        self.is_misrouted = is_pool_settled && forwarded >= MISROUTED_COUNT_MIN && forwarded > served / 4;
    }
}

fn problems(State { mover, peers, uploads, .. }: &State, me: StoreId) -> Option<String> {
    let mut texts = Vec::new();
    for (store, problem) in mover.problems() {
        if let Problem::OpenWrites(partition) = problem
            && let Some(path) = uploads.resting_in(*partition)
        {
            let path = StorePath::new(path);
            texts.push(format!(
                "a multipart upload of {path} rests, and keeps its bucket back; end or abort it"
            ));
            continue;
        }
        match (problem, peers.get(&store)) {
            (Problem::Busy, _) => {}
            // The text of a failure names its store, and writes are those at the own one.
            (Problem::Failed(_) | Problem::OpenWrites(_) | Problem::TooManyWrites, _) => {
                texts.push(problem.to_string())
            }
            (_, _) if store == me => texts.push(problem.to_string()),
            (_, Some(peer)) => texts.push(format!("at {}: {problem}", peer.name)),
            (_, None) => {}
        }
    }
    texts.dedup();
    texts.truncate(PROBLEMS_MAX);
    (!texts.is_empty()).then(|| texts.join("; "))
}
