//! The diagnosis: facts in, findings out. `ringway status`, `ringway top`, the web UI, events, exit codes and gauges only
//! render the result of [`diagnose`]. The views for people first group it by [`causes()`].
//!
//! | module | what it judges |
//! |---|---|
//! | [`cluster`] | the map, the members and the nodes' reports, which any process can fetch |
//! | [`cpu_shortage`] | which findings follow from a node's lack of CPU time |
//! | [`process`] | what only the process itself knows: its traffic, its files, its tables and its protocols |
//! | [`requests`] | the failures and refusals of the last minutes |
//! | [`latency`], [`unusual`] | a pool that has become slow, and nodes that differ from the others |
//! | [`zones`] | whether the proxy's zone has backends |
//! | [`one_key`] | a pool whose requests all have the same key |
//!
//! # Invariants
//!
//! - This module opens no socket and reads no clock.
//! - A finding is identified by its code and its subject. No code reads its sentences.

mod causes;
mod cluster;
pub(crate) mod cpu_shortage;
mod disk_space;
pub(crate) mod latency;
pub(crate) mod one_key;
mod process;
pub(crate) mod requests;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unusual;
pub(crate) mod zones;

use ringway_reason::finding::{Code, Finding};

pub use self::causes::causes;
pub use self::process::OwnFacts;
use crate::api::{Level, MapView, MembersView, NodeHealth, NodePhase, NodeView};
use crate::reports::NodeReports;

/// What is known about a storage cluster, a list of backends or a pool at one moment.
#[derive(Clone, Copy)]
pub struct Facts<'f> {
    /// The members, as one process sees them.
    pub members: &'f MembersView,
    /// The map of that process.
    pub map: &'f MapView,
    /// What that process alone knows. `None` in a command, which takes the findings in `members` instead.
    pub own: Option<&'f OwnFacts<'f>>,
    /// What the storage nodes say of themselves; `None` if they were not asked.
    pub nodes: Option<NodeFacts<'f>>,
}

/// The reports of the storage nodes.
#[derive(Debug, Clone, Copy)]
pub struct NodeFacts<'f> {
    /// The last round of reports.
    pub reports: &'f NodeReports,
    /// The name of the machine that has fetched them.
    pub fetched_by: &'f str,
    /// The partitions that no node served in several rounds. Every move leaves a partition unserved for a moment.
    pub unserved: &'f [u32],
    /// The nodes whose copies lagged in several rounds. `None`: the reports are fresh, and a command waits for the cluster to
    /// be whole. Then every lag counts, and so does a node without a report.
    pub lagging: Option<&'f [String]>,
}

/// What is wrong, and what needs attention.
#[derive(Debug, Clone, Default)]
pub struct Diagnosis {
    /// All findings, problems first.
    pub findings: Vec<Finding>,
    /// Those of them that only the process itself can find.
    pub own: Vec<Finding>,
}

/// Judges the facts.
pub fn diagnose(facts: Facts<'_>) -> Diagnosis {
    let Facts { members, map, own, nodes } = facts;
    let own = match own {
        Some(own) => process::findings(own, members, map),
        None => members.findings.iter().map(Finding::from).collect(),
    };
    let mut findings = cluster::service_findings(members, map);
    if members.protocol().supervises_backends() && own.iter().any(|finding| !finding.is_warning()) {
        // The protocol says why the pool is not ready.
        findings.clear();
    }
    // Causes come first. Failed requests follow from the state of the nodes.
    let (of_requests, others): (Vec<_>, Vec<_>) =
        own.iter().cloned().partition(|it| it.code.is_of_past_requests());
    findings.extend(others);
    findings.extend(cluster::node_findings(members, map));
    findings.extend(cluster::stopped_owners(members, map, &own));
    findings.extend(nodes.iter().flat_map(|nodes| cluster::report_findings(nodes, map)));
    findings.extend(of_requests);
    if own.iter().any(|finding| finding.code == Code::NoActiveBackend && !finding.is_warning()) {
        // These only follow from it, and would name backends that have left the pool.
        findings.retain(|finding| {
            !matches!(finding.code, Code::Unserved | Code::BackendDown | Code::HealthIgnored)
        });
    }
    findings.sort_by_key(Finding::is_warning);
    if let Some(nodes) = &nodes {
        cpu_shortage::explain(&mut findings, nodes, map);
    }
    Diagnosis { findings, own }
}

/// The state of a node in one word, and how much attention it needs. `is_failing`: no attempt of the last seconds got a
/// response.
pub fn node_state<'n>(node: &'n NodeView, is_failing: bool, findings: &[Finding]) -> (&'n str, Level) {
    let about_node = || findings.iter().filter(|finding| finding.subject.backend() == Some(&node.id));
    let has_errors = about_node().any(|finding| finding.code.is_of_past_requests());
    let state = match node.health {
        NodeHealth::Alive if is_failing => "failing",
        NodeHealth::Alive if has_errors => "errors",
        health => health.as_str(),
    };
    let is_well = node.health == NodeHealth::Alive && !has_errors;
    let level = if node.owned == 0 && node.phase != NodePhase::Active {
        Level::Idle
    } else if is_failing
        || about_node().any(|finding| !finding.is_warning())
        || node.health == NodeHealth::Dead
    {
        Level::Problem
    } else if is_well && node.phase != NodePhase::Active {
        Level::Leaving
    } else if !is_well || about_node().next().is_some() {
        Level::Warning
    } else {
        Level::Ok
    };
    (state, level)
}
