//! The result of each action: how its command ended, and what it cost.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::seconds::moving_spans;
use crate::clock::SECOND;
use crate::cost::{Cost, seconds};
use crate::engine::nanos;
use crate::experiment::{Experiment, Step};
use crate::observer::{MoveState, Observations, key_moving_spans, unfinished_spans};
use crate::options::Options;
use crate::stats::{SERVERS_MAX, Stats};

/// The commands of one time, and their cost.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ActionResult {
    /// The command. Commands with the same time are joined by `&&`.
    pub command: String,
    /// The name that the experiment gives the action.
    pub name: Option<String>,
    /// The requested time, in seconds from the start of the measured phase.
    pub planned_seconds: f64,
    /// The actual start in seconds from the first arrival, as for events; `None` if the run was stopped before it.
    pub at_seconds: Option<f64>,
    /// Duration of the command in seconds.
    pub took_seconds: Option<f64>,
    /// Why the action failed.
    pub failure: Option<String>,
    /// A clause for each limit of the action that its cost exceeds.
    pub exceeded_limits: Vec<String>,
    /// The end of the command's standard output and standard error.
    pub output: String,
    /// What clients noticed; `None` if the action did not start.
    pub cost: Option<Cost>,
    /// The time on the run's clock from the start until all was steady.
    #[serde(skip)]
    pub(crate) unsteady: Option<Range<u64>>,
}

impl ActionResult {
    /// The action as the subject of a sentence.
    pub(crate) fn subject(&self) -> String {
        let Self { planned_seconds, command, .. } = self;
        match &self.name {
            Some(name) => format!("the action {name} at {planned_seconds} s"),
            None => format!("the action at {planned_seconds} s, `{command}`,"),
        }
    }
}

pub(super) fn results(
    stats: &Stats,
    options: &Options,
    experiment: &Experiment,
    observations: &Observations,
) -> Vec<ActionResult> {
    let Some(periods) = &stats.periods else { return Vec::new() };
    let load_end = stats.begin + nanos(options.warmup) + stats.measured_ns.min(nanos(options.duration));
    let mut moving = moving_spans(&observations.samples);
    moving.extend(unfinished_spans(&observations.samples));
    // A header tells the time of each move more exactly.
    if experiment.server_header.is_none() {
        moving.extend(key_moving_spans(&observations.samples));
    }
    let result = |(index, step): (usize, Step)| {
        let period = index + 1;
        let planned = ActionResult {
            command: step.commands.join(" && "),
            name: step.name,
            planned_seconds: step.at.as_secs_f64(),
            ..ActionResult::default()
        };
        let Some((start, (took, ended))) = periods.start(period).zip(observations.actions.get(index)) else {
            return ActionResult {
                failure: Some("did not start: the run was stopped".to_owned()),
                ..planned
            };
        };
        let end = periods.start(period + 1).unwrap_or(load_end);
        // A span that contains the next action's start belongs to that action.
        let is_own = |span: &&Range<u64>| span.end > start && (span.end <= end || end == load_end);
        let by_census = observations.censuses.get(index..=period).map(|it| it[0].moves_until(&it[1]));
        // No metric shows a change of the routes.
        let command_end = by_census.flatten().filter(|it| it.moved > 0).map(|_| start + took);
        let moves_end = moving.iter().filter(is_own).map(|span| span.end).max().or(command_end).unwrap_or(0);
        let mut cost = periods.cost(period, end, moves_end.max(stats.sightings.unsettled_until(period)));
        cost.keys_moved =
            by_census.unwrap_or_else(|| stats.sightings.moves(period, |period| periods.errors_end(period)));
        // The load has not seen all that such a command does.
        if start + took > load_end {
            cost.steady_after_seconds = None;
        }
        let move_state = MoveState::at_end_of(&(start..end + 1), &observations.samples);
        if move_state == MoveState::Unfinished {
            cost.steady_after_seconds = None;
            cost.disturbed_by = Some("moves".to_owned());
        }
        let steady_at = cost.steady_after_seconds.map_or(end, |after| start + (after * SECOND as f64) as u64);
        cost.p99_ms = periods.p99_ms(period, steady_at.max(start + took));
        let mut exceeded_limits = step.limits.exceeded_by(&cost);
        if move_state == MoveState::Unknown && step.limits.steady_within.is_some() {
            exceeded_limits.push(
                "may not be steady: no listener of --admin has said whether partitions move".to_owned(),
            );
        }
        ActionResult {
            exceeded_limits,
            at_seconds: Some(seconds(start.saturating_sub(stats.begin))),
            took_seconds: Some(seconds(*took)),
            failure: ended.failure.clone(),
            output: ended.output.clone(),
            cost: Some(cost),
            unsteady: Some(start..steady_at.max(start + 1)),
            ..planned
        }
    };
    experiment.steps().into_iter().enumerate().map(result).collect()
}

/// Names the actions that `--p99` lets pass, because their requests are few among all.
pub(super) fn notes_on_p99(actions: &[ActionResult], p99_max: Duration) -> impl Iterator<Item = String> {
    actions.iter().filter(|action| action.exceeded_limits.is_empty()).filter_map(move |action| {
        let p99 = action.cost.as_ref()?.p99_ms.filter(|p99| *p99 > p99_max.as_secs_f64() * 1e3)?;
        Some(format!(
            "{} had a p99 of {p99} ms; --p99 judges the whole run, and an action takes a `p99` of its own",
            action.subject()
        ))
    })
}

/// Says why the report lacks the servers or the moved keys.
pub(super) fn notes(
    stats: &Stats,
    experiment: &Experiment,
    observations: &Observations,
    actions: &[ActionResult],
    counts_partitions: bool,
) -> Option<String> {
    if let Some(name) = experiment.server_header.as_ref().filter(|_| stats.servers.is_empty()) {
        return Some(format!("no successful response had the header {name}, so the backends are unknown"));
    }
    if stats.servers.len() > SERVERS_MAX {
        return Some(format!(
            "backends beyond the first {SERVERS_MAX} count as one, so more keys may have moved"
        ));
    }
    let mut costs = actions.iter().filter_map(|action| action.cost.as_ref());
    let is_missing =
        if actions.is_empty() { !counts_partitions } else { costs.any(|it| it.keys_moved.is_none()) };
    let reason = match observations.censuses.iter().find_map(|census| census.0.as_ref().err()) {
        _ if !is_missing => return None,
        Some(reason) => reason,
        None if actions.is_empty() => return None,
        None if !observations.censuses.is_empty() => "keys had no backend before or after an action",
        None if stats.servers.is_empty() => "this needs --server-header, or --admin and a target with {key}",
        None if !stats.sightings.has_affinity() => {
            "repeated requests for a key do not show that it stays at one backend; with many keys, add --preload"
        }
        None => "too few keys were requested both before an action and after its errors and moves had ended",
    };
    let steady = if actions.is_empty() { "" } else { "; keys may also have moved after the steady time" };
    Some(format!("the share of moved keys is unknown: {reason}{steady}"))
}
