//! The view, the findings and the metrics of a pool whose companions move the values. All come from the companions' reports.

use ringway_control::stores::{PoolMember, Standing, StorePool};
use ringway_control::{ClusterView, StoreRecord};
use ringway_proxy::metrics::{Metric, Series};
use ringway_reason::finding::{Code, Finding, Subject};

use crate::api::{NodePhase, StoreState, StoreView, StoresView};
use crate::control_metrics::ObservedList;
use crate::text::printable;

pub(crate) const METRICS: &[Metric<Vec<ObservedList>>] = &[
    Metric::gauge("backend_partitions", "Partitions that an announced store owns.", |lists| {
        by_store(lists, |store| store.partitions)
    }),
    Metric::gauge(
        "backend_partitions_to_move",
        "Partitions that an announced store has yet to give to other stores.",
        |lists| by_store(lists, |store| store.partitions_to_move),
    ),
    Metric::gauge(
        "backend_partitions_to_clean",
        "Partitions that an announced store has values of, and does not own.",
        |lists| by_store(lists, |store| store.partitions_to_clean),
    ),
    Metric::gauge(
        "backend_values_left",
        "Listed values that an announced store has yet to copy or delete.",
        |lists| by_store(lists, |store| store.values_left),
    ),
    Metric::counter(
        "backend_copied_values_total",
        "Values that an announced store has copied to other stores since its companion's start.",
        |lists| by_store(lists, |store| store.values_copied),
    ),
    Metric::counter(
        "backend_copied_bytes_total",
        "Bytes that an announced store has copied to other stores since its companion's start.",
        |lists| by_store(lists, |store| store.bytes_copied),
    ),
    Metric::gauge(
        "backend_move_stalled",
        "Whether the companion of an announced store reports a problem: 1 or 0. `ringway status` names it.",
        |lists| by_store(lists, |store| store.problem.is_some().into()),
    ),
];

/// `None` if the list has no store.
pub(crate) fn view(cluster: &ClusterView) -> Option<StoresView> {
    let pool = pool(cluster)?;
    let placement = pool.placement();
    let store = |member: &PoolMember<'_>| StoreView {
        name: member.record.name.to_string(),
        state: match (is_running(member), member.report.is_serving) {
            (false, _) => StoreState::Down,
            (true, false) => StoreState::Waiting,
            (true, true) => StoreState::Serving,
        },
        phase: member.server.phase().into(),
        weight: member.server.backend().weight.get(),
        partitions: member.report.partitions,
        partitions_to_move: member.report.partitions_to_move,
        partitions_to_clean: member.report.partitions_to_clean,
        values_left: member.report.values_left,
        values_copied: member.report.values_copied,
        bytes_copied: member.report.bytes_copied,
        is_empty: member.report.is_empty && member.report.placement == placement,
        has_evicted_values: member.report.has_evicted_values,
        problem: member.report.problem.as_deref().map(|problem| printable(problem).to_string()),
    };
    Some(StoresView {
        is_settled: pool.is_settled(),
        is_paused: cluster.ownership.pause.as_ref().is_some_and(|pause| pause.paused),
        stores: pool.members.iter().map(store).collect(),
    })
}

pub(crate) fn findings(cluster: &ClusterView) -> Vec<Finding> {
    let mut findings = Vec::from_iter(founded_later(cluster));
    let Some(view) = view(cluster) else { return findings };
    let Some(pool) = pool(cluster) else { return findings };
    for (store, member) in view.stores.iter().zip(&pool.members) {
        findings.extend(of_store(store, member, &view));
    }
    if !view.is_settled && pool.founding().is_some() {
        let (state, remedy) = match view.is_paused {
            true => ("moves are paused", "`ringway resume` lets them go on"),
            false if view.values_left().is_none() => (
                "values are moving",
                "keep all stores running; a store that has restarted in a move takes no values for a minute; `ringway status \
                 --wait` waits for the end",
            ),
            false => {
                ("values are moving", "keep all stores running; `ringway status --wait` waits for the end")
            }
        };
        findings.push(Finding::warning(
            Code::KeysMoving,
            Subject::Pool,
            format!("{state}: {}", view.progress()),
            remedy,
        ));
    }
    if let Some(member) = pool.members.iter().find(|member| is_running(member) && member.report.is_misrouted)
    {
        let StoreRecord { name, terms, .. } = member.record;
        let fault = format!("{name} forwards many requests to other stores, which costs them a second hop");
        let remedy = format!(
            "give the route of every proxy the pool's key, {terms}, and leave the placement at its defaults"
        );
        findings.push(Finding::warning(Code::Misrouted, Subject::Pool, fault, remedy));
    }
    findings
}

fn of_store(store: &StoreView, member: &PoolMember<'_>, view: &StoresView) -> Option<Finding> {
    let StoreView { name, problem, .. } = store;
    let subject = Subject::Backend(name.clone());
    let restart = format!("start its companion; `ringway evict {name}` gives it up, with its values");
    if member.is_switched_off() {
        let remedy = format!("`ringway evict {name}` takes it out of the pool");
        return Some(Finding::warning(
            Code::Drained,
            subject,
            format!("{name} is drained and switched off"),
            remedy,
        ));
    }
    if !is_running(member) {
        // The health checks of a listed store say that it is down.
        if !member.server.is_listed() && store.partitions > 0 {
            let fault = format!("{name} has stopped before it was empty, so requests for its keys fail");
            return Some(Finding::problem(Code::StoreWaits, subject, fault, restart));
        }
        return (!view.is_settled).then(|| {
            Finding::warning(Code::MoveStalled, subject, format!("moves wait for {name}"), restart)
        });
    }
    if !member.report.is_serving {
        // A summary shows one of several such findings, which must be one with a cause.
        let names_cause = |other: &StoreView| other.state == StoreState::Waiting && other.problem.is_some();
        if problem.is_none() && view.stores.iter().any(names_cause) {
            return None;
        }
        let cause = problem.as_deref().unwrap_or("it waits for the other stores");
        let remedy = "requests for its keys get 503 until the cause is mended; no value is deleted";
        return Some(Finding::problem(
            Code::StoreWaits,
            subject,
            format!("{name} does not serve: {cause}"),
            remedy,
        ));
    }
    if let Some(problem) = problem {
        let remedy = "the move goes on by itself when the cause is mended; the values stay where they are";
        return Some(Finding::warning(
            Code::MoveStalled,
            subject,
            format!("a move of {name} waits: {problem}"),
            remedy,
        ));
    }
    let step = store.warning_before_stop().unwrap_or("stop its companion");
    let remedy = format!("{step}; `ringway activate {name}` takes the drain back");
    (store.phase == NodePhase::Leaving && store.is_empty)
        .then(|| Finding::warning(Code::Drained, subject, format!("{name} is drained and empty"), remedy))
}

fn founded_later(cluster: &ClusterView) -> Option<Finding> {
    let mut stores = cluster.servers.iter().flatten().filter_map(|server| server.store.as_ref());
    let name = &stores.find(|store| store.standing == Standing::FoundedLater)?.record.name;
    let fault = format!("{name} has founded the pool a second time, and gets no requests");
    let remedy = format!("save the values that it has taken, and run `ringway evict {name}`");
    Some(Finding::problem(Code::MixedPools, Subject::Pool, fault, remedy))
}

fn pool(cluster: &ClusterView) -> Option<StorePool<'_>> {
    Some(StorePool::of(cluster.servers.as_ref()?)).filter(|pool| !pool.members.is_empty())
}

fn is_running(member: &PoolMember<'_>) -> bool {
    member.is_reachable() && member.server.has_companion()
}

fn by_store(lists: &[ObservedList], count: fn(&StoreView) -> u64) -> Vec<Series> {
    let mut series = Vec::new();
    for list in lists {
        for store in view(&list.view).iter().flat_map(|view| &view.stores) {
            series.push(Series::of_count(count(store)).node(&list.node_name(&store.name)));
        }
    }
    series
}
