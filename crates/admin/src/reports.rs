//! Asks every live node for its report about its own partitions. Every member knows all owners, but only a node itself
//! knows which partitions it serves, and which copies lag behind.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringway_member::clock::wall_generation;

use super::api::{AwaitedView, HereView, MapView, MemberView, MembersView, WaitingView};
use super::client::{AdminClient, member_url};

/// Longest wait for one node, which then counts as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest number of nodes that are asked at the same time.
const PARALLEL_MAX: usize = 64;
/// Largest number of reasons for which partitions wait, in one report.
const WAITING_SHOWN_MAX: usize = 64;

/// The responses of the live nodes.
#[derive(Debug, Default)]
pub struct NodeReports {
    /// The reports by node id.
    pub by_node: BTreeMap<String, HereView>,
    /// Nodes whose admin listener did not answer, ascending.
    pub unreachable: Vec<String>,
    /// How many milliseconds each node's clock is ahead of this machine's, or behind it if negative. It is the smallest
    /// difference that agrees with the time that the response took.
    pub clock_offsets_ms: BTreeMap<String, i64>,
}

/// Asks every node that is alive.
///
/// `own_report` is the report of the process that sent `members`; `None` if that process is a router. A node that has
/// sent its report is not asked again: behind NAT, its advertised address may be unreachable from its own machine.
pub async fn fetch_reports(members: &MembersView, own_report: Option<HereView>) -> NodeReports {
    let mut nodes = NodeReports::default();
    nodes.by_node.extend(own_report.map(|report| (members.asked.clone(), report)));
    let live = members.members.iter().filter(|m| m.kind == "node" && m.state == "alive");
    let others = live.filter(|member| !nodes.by_node.contains_key(&member.id));
    let request = |member: &MemberView| {
        let MemberView { id, admin, .. } = member.clone();
        async move {
            let asked_at = wall_generation();
            let report = tokio::time::timeout(NODE_TIMEOUT, fetch_report(admin.as_deref())).await;
            (id, report.ok().flatten(), asked_at..=wall_generation())
        }
    };
    let requests: Vec<_> = others.map(request).collect();
    let mut requests = stream::iter(requests).buffered(PARALLEL_MAX);
    while let Some((id, report, asked)) = requests.next().await {
        match report {
            Some(report) => {
                let offset = report.at_ms.map(|at_ms| clock_offset_ms(at_ms, &asked));
                nodes.clock_offsets_ms.extend(offset.map(|offset| (id.clone(), offset)));
                nodes.by_node.insert(id, report);
            }
            None => nodes.unreachable.push(id),
        }
    }
    nodes
}

/// The offset of a clock that showed `at_ms` at some time during `asked`, in milliseconds.
pub fn clock_offset_ms(at_ms: u64, asked: &RangeInclusive<u64>) -> i64 {
    let nearest = at_ms.clamp(*asked.start(), (*asked.end()).max(*asked.start()));
    at_ms as i64 - nearest as i64
}

/// Asks one node. `None` if the node does not answer.
async fn fetch_report(admin: Option<&str>) -> Option<HereView> {
    let mut node = AdminClient::connect(&member_url(admin?)).await.ok()?;
    match node.get("/v1/report").await {
        Ok(report) => Some(report),
        // Earlier versions have the report only in the map, which costs more to make and to send.
        Err(_) => node.get::<MapView>("/v1/map").await.ok()?.claims?.here,
    }
}

/// Adds the partitions of equal reasons up. The rows with the most partitions come first.
pub fn add_up_waiting(rows: impl IntoIterator<Item = WaitingView>) -> Vec<WaitingView> {
    let mut counts: BTreeMap<WaitingView, u64> = BTreeMap::new();
    for mut row in rows {
        let partitions = std::mem::take(&mut row.partitions);
        *counts.entry(row).or_default() += partitions;
    }
    let rows = counts.into_iter().map(|(row, partitions)| WaitingView { partitions, ..row });
    let mut rows: Vec<WaitingView> = rows.collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.partitions));
    rows.truncate(WAITING_SHOWN_MAX);
    rows
}

impl NodeReports {
    /// The nodes that must be available before some partitions can move.
    pub fn awaited(&self) -> Vec<AwaitedView> {
        let waiting = self.by_node.values().flat_map(|report| report.waiting.iter().cloned());
        let awaited = add_up_waiting(waiting).into_iter().filter_map(
            |WaitingView { why, node, partitions, .. }| Some(AwaitedView { node: node?, why, partitions }),
        );
        awaited.collect()
    }

    /// The partitions that no node currently serves. Empty if the report of a node is missing, because that node may
    /// serve them.
    pub fn unserved(&self, partitions: u32) -> Vec<u32> {
        let mut served = vec![false; partitions as usize];
        for report in self.by_node.values() {
            let Some(ranges) = &report.served else { return Vec::new() };
            for partition in crate::text::parse_ranges(ranges) {
                served.get_mut(partition as usize).into_iter().for_each(|slot| *slot = true);
            }
        }
        let unserved = served.iter().zip(0..).filter(|(served, _)| !**served);
        if self.unreachable.is_empty() {
            unserved.map(|(_, partition)| partition).collect()
        } else {
            Vec::new()
        }
    }

    /// The number of copies that lack committed writes, by the node that holds these copies.
    pub fn lagging_copies(&self) -> BTreeMap<&str, u64> {
        let mut lagging = BTreeMap::new();
        for (node, copies) in self.by_node.values().flat_map(|report| &report.behind) {
            *lagging.entry(node.as_str()).or_default() += copies;
        }
        lagging
    }
}
