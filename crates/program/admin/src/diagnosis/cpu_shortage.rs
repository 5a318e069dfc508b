//! Tells a node that lacks CPU time from a broken network. Both delay messages, so they have the same symptoms.
//!
//! A shortage is reported only together with a symptom, and has its severity. So it never changes whether the
//! cluster is `ok`.

use std::collections::BTreeSet;

use ringway_control::Impairment;
use ringway_reason::finding::{Code, Finding, Severity, Subject};

use super::NodeFacts;
use crate::api::{CpuWaitView, MapView};

/// A process lacks CPU time if it waits for a CPU during this share of the time, in percent.
pub(crate) const WAIT_PERCENT_MIN: u8 = 50;
/// For a process whose workers lack CPU time.
pub(super) const CPU_TIME_REMEDY: &str =
    "raise its CPU limit and `edge.workers`, add proxies, or send fewer requests";
const REMEDY: &str = "raise its CPU limit, or take other work off its machine";

/// Adds a finding for each node whose lack of CPU time explains other findings. These symptoms lose their guesses about
/// the network, and get the label of [`Code::CpuShortage`] as their reason. `findings` has its problems first.
pub(super) fn explain(findings: &mut Vec<Finding>, nodes: &NodeFacts<'_>, map: &MapView) {
    let broken_paths = findings.iter().filter(|finding| finding.code == Code::BrokenPath);
    let cut_off = broken_paths.map(|finding| finding.subject.clone()).collect();
    let judge = ShortageJudge { nodes, map, cut_off };
    let mut reported = BTreeSet::new();
    for mut finding in std::mem::take(findings) {
        if let Some(Symptom { fault, short_nodes }) = judge.symptom(&finding) {
            for id in short_nodes {
                if reported.insert(id.clone()) {
                    findings.push(judge.shortage(id, finding.severity));
                }
            }
            finding.fault = fault;
            finding.remedy = None;
            finding.clues.reason = Some(Code::CpuShortage.label().to_owned());
        }
        findings.push(finding);
    }
    // The web UI has no finding for a missing report.
    for id in &nodes.reports.unreachable {
        if judge.is_short(id) && !reported.contains(id) {
            findings.push(judge.shortage(id.clone(), Severity::Warning));
        }
    }
}

struct ShortageJudge<'f> {
    nodes: &'f NodeFacts<'f>,
    map: &'f MapView,
    /// The members to which gossip has found a broken path.
    cut_off: BTreeSet<Subject>,
}

/// A finding that follows from a lack of CPU time.
struct Symptom {
    /// What was observed, without a guess at the cause.
    fault: String,
    short_nodes: Vec<String>,
}

impl ShortageJudge<'_> {
    fn symptom(&self, finding: &Finding) -> Option<Symptom> {
        match finding.subject.backend() {
            Some(id) if !self.cut_off.contains(&finding.subject) => self.symptom_of_node(id, finding),
            None if finding.code == Code::NoPrimary && self.cut_off.is_empty() => self.slow_elections(),
            _ => None,
        }
    }

    fn symptom_of_node(&self, id: &str, finding: &Finding) -> Option<Symptom> {
        let node = self.map.nodes.iter().find(|node| node.id == id)?;
        let impairment = node.impaired;
        if !matches!(impairment, None | Some(Impairment::LinkFlaps | Impairment::CpuStarved)) {
            return None;
        }
        // An impairment and a bypass outlast their cause.
        let was_short = self.wait(id).peak_percent >= WAIT_PERCENT_MIN;
        let is_bypass = finding.is_warning() && finding.clues.failure.is_none();
        let fault = match finding.code {
            Code::CopiesLag => return self.slow_replication(id),
            Code::AdminUnreachable if self.is_short(id) => format!("{id} sends no report in time"),
            Code::Slow if self.is_short(id) => finding.fault.clone(),
            Code::NodeImpaired if was_short => format!("others lead the partitions of {id}"),
            Code::BackendFails if was_short && is_bypass => {
                format!("requests to {id} got no response in time, so other nodes forward them")
            }
            _ => return None,
        };
        Some(Symptom { fault, short_nodes: vec![id.to_owned()] })
    }

    /// Copies lag if their node lacks CPU time, or if all their primaries do. Only a node that serves partitions is known
    /// to reach its peers. Any other may be cut off, and the shortage may then be an effect of its failover.
    fn slow_replication(&self, id: &str) -> Option<Symptom> {
        let served = self.nodes.reports.by_node.get(id).and_then(|report| report.served.as_deref());
        let is_impaired = self.map.nodes.iter().any(|node| node.id == id && node.impaired.is_some());
        let has_handed_over = is_impaired && self.is_short(id);
        if served == Some("") && !has_handed_over {
            return None;
        }
        let reports = self.nodes.reports.by_node.iter();
        let lags = reports.filter_map(|(primary, report)| Some((primary, report.behind.get(id)?)));
        let copies: u64 = lags.clone().map(|(_, copies)| copies).sum();
        let fault = format!("{id} lacks the latest writes of {copies} partitions");
        if self.is_short(id) {
            return Some(Symptom { fault, short_nodes: vec![id.to_owned()] });
        }
        let primaries: Vec<String> = lags.map(|(primary, _)| primary.clone()).collect();
        let are_all_short = primaries.iter().all(|primary| self.is_short(primary));
        are_all_short.then_some(Symptom { fault, short_nodes: primaries })
    }

    fn slow_elections(&self) -> Option<Symptom> {
        let short_owners = self.map.nodes.iter().filter(|node| node.owned > 0 && self.is_short(&node.id));
        let short_nodes: Vec<String> = short_owners.map(|node| node.id.clone()).collect();
        if short_nodes.is_empty() {
            return None;
        }
        let unserved = self.nodes.unserved.len();
        let partitions = self.map.cluster.partitions;
        let fault = format!("{unserved} of {partitions} partitions are served by no node at this moment");
        Some(Symptom { fault, short_nodes })
    }

    fn shortage(&self, id: String, severity: Severity) -> Finding {
        let CpuWaitView { percent, peak_percent } = self.wait(&id);
        let figure = if self.is_short(&id) {
            format!("waits for a CPU {percent} % of the time")
        } else {
            format!("waited for a CPU up to {peak_percent} % of the time within the last five minutes")
        };
        let fault = format!("{id} lacks CPU time: it {figure}");
        let brief = format!("{id} {figure}");
        let finding = Finding::problem(Code::CpuShortage, Subject::Backend(id), fault, REMEDY);
        Finding { severity, ..finding }.with_brief(brief)
    }

    fn is_short(&self, id: &str) -> bool {
        self.wait(id).percent >= WAIT_PERCENT_MIN
    }

    fn wait(&self, id: &str) -> CpuWaitView {
        self.nodes.reports.cpu_wait(id).unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "cpu_shortage_tests.rs"]
mod tests;
