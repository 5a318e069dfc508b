//! Storage nodes for which requests are refused, and workers that lack CPU time.

use std::time::Duration;

use ringway_reason::Reason;
use ringway_reason::finding::{Code, Finding, Severity, Subject};

use super::{CURRENT, FAILURES_MIN, Judge, Role, Sample};
use crate::diagnosis::cpu_shortage::CPU_TIME_REMEDY;

/// Largest number of nodes that the finding names.
const NODES_NAMED_MAX: usize = 8;
/// A shorter saturation within a minute was a peak.
const SATURATED_TIME_MIN: Duration = Duration::from_secs(3);

impl Judge<'_> {
    /// The finding about work that has waited for this process. A delay alone is a warning.
    pub(super) fn saturated_workers(&self) -> Option<Finding> {
        let minute_ago = self.history.minute_ago(self.latest.at)?;
        let time = self.latest.saturated.saturating_sub(minute_ago.saturated);
        if time < SATURATED_TIME_MIN {
            return None;
        }
        let unserved = self.latest.unserved.saturating_sub(minute_ago.unserved);
        let is_current = self.latest.at < self.history.last_saturation_at + CURRENT;
        let loss = match unserved {
            0 => String::new(),
            count => format!(", and {count} of them were refused or given up"),
        };
        let fault = format!(
            "this process {} CPU time: work waited for its workers during {} s of the last minute{loss}",
            if is_current { "lacks" } else { "lacked" },
            time.as_secs().min(60),
        );
        let is_problem = is_current && unserved >= FAILURES_MIN;
        let severity = if is_problem { Severity::Problem } else { Severity::Warning };
        Some(Finding {
            severity,
            ..Finding::problem(Code::WorkersSaturated, Subject::Process, fault, CPU_TIME_REMEDY)
        })
    }

    /// One finding for all nodes with refusals in the last minute.
    pub(super) fn overloaded_nodes(&self) -> Option<Finding> {
        let minute_ago = self.history.minute_ago(self.latest.at)?;
        let all = self.latest.all.since(minute_ago.all);
        let nodes = self.latest.servers.iter().map(|(id, counts)| {
            (id.as_str(), counts.since(minute_ago.servers.get(id).copied().unwrap_or_default()))
        });
        let (overloaded, others): (Vec<_>, Vec<_>) = nodes
            .filter(|(_, counts)| counts.requests + counts.overload_refusals > 0)
            .partition(|(_, counts)| counts.overload_refusals >= FAILURES_MIN);
        let [own, own_before] =
            [self.latest, minute_ago].map(|it| it.own_overload_refusals(self.standards.role));
        let this_node = (own >= own_before + FAILURES_MIN).then_some("this node");
        let named = overloaded.iter().take(NODES_NAMED_MAX).map(|(id, _)| *id);
        let names: Vec<_> = this_node.into_iter().chain(named).collect();
        let more = match overloaded.len().saturating_sub(NODES_NAMED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more nodes"),
        };
        let is_current = self.latest.at < self.history.last_overload_at + CURRENT;
        let fault = format!(
            "the cluster {} overloaded at {}{more}: {} of {} requests were refused with 503 in the last minute",
            if is_current { "is" } else { "was" },
            names.join(", "),
            all.overload_refusals,
            all.requests.max(all.overload_refusals),
        );
        let remedy = if this_node.is_some() {
            "send fewer requests, and send them through proxies, whose refusals cost the nodes nothing"
        } else if overloaded.len() < others.len() {
            "most nodes keep up, so see whether a key is hot, and stop a node that lacks CPU time or has a slow disk: the \
             others take its partitions over"
        } else {
            "send fewer requests, or give the nodes more CPU time or faster disks; add nodes once the load has fallen"
        };
        let severity = if is_current { Severity::Problem } else { Severity::Warning };
        (!names.is_empty())
            .then(|| Finding { severity, ..Finding::problem(Code::Overloaded, Subject::Pool, fault, remedy) })
    }
}

impl Sample {
    /// The requests that a storage node has refused because its own workers were full.
    pub(super) fn own_overload_refusals(&self, role: Role) -> u64 {
        let own =
            self.causes.iter().filter(|(key, _)| role == Role::Node && key.1 == Reason::Overloaded.label());
        own.map(|(_, count)| count).sum()
    }
}
