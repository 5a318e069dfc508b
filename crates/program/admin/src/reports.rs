//! Asks every live node for its report about its own partitions. Every member knows all owners, but only a node itself
//! knows which partitions it serves, and which copies lag behind.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringway_member::clock::wall_generation;

use super::api::{AwaitedView, CpuWaitView, HereView, MemberView, MembersView, WaitingView};
use super::client::{AdminClient, member_url};

/// Longest wait for one node, which then counts as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node whose report takes longer is also asked for its CPU wait.
const REPORT_LATE_AFTER: Duration = Duration::from_secs(1);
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
    /// The CPU wait of the `unreachable` nodes that could still send it.
    pub cpu_waits_without_report: BTreeMap<String, CpuWaitView>,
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
    let live = members.members.iter().filter(|member| member.is_live_node());
    let others = live.filter(|member| !nodes.by_node.contains_key(&member.id));
    let request = |member: &MemberView| {
        let MemberView { id, admin, .. } = member.clone();
        async move {
            let asked_at = wall_generation();
            let response = ask_node(admin.as_deref()).await;
            (id, response, asked_at..=wall_generation())
        }
    };
    let requests: Vec<_> = others.map(request).collect();
    let mut requests = stream::iter(requests).buffered(PARALLEL_MAX);
    while let Some((id, response, asked)) = requests.next().await {
        match response {
            Ok(report) => {
                let offset = report.at_ms.map(|at_ms| clock_offset_ms(at_ms, &asked));
                nodes.clock_offsets_ms.extend(offset.map(|offset| (id.clone(), offset)));
                nodes.by_node.insert(id, report);
            }
            Err(NoReport { cpu_wait }) => {
                nodes.cpu_waits_without_report.extend(cpu_wait.map(|wait| (id.clone(), wait)));
                nodes.unreachable.push(id);
            }
        }
    }
    nodes
}

/// The offset of a clock that showed `at_ms` at some time during `asked`, in milliseconds.
pub fn clock_offset_ms(at_ms: u64, asked: &RangeInclusive<u64>) -> i64 {
    let nearest = at_ms.clamp(*asked.start(), (*asked.end()).max(*asked.start()));
    at_ms as i64 - nearest as i64
}

/// What is known of a node that has sent no report.
struct NoReport {
    cpu_wait: Option<CpuWaitView>,
}

/// A report waits in the queue of the node's ownership engine, which is long if the node lacks CPU time. The CPU wait
/// alone bypasses that queue.
async fn ask_node(admin: Option<&str>) -> Result<HereView, NoReport> {
    let mut cpu_wait = None;
    let ask_for_cpu_wait = async {
        tokio::time::sleep(REPORT_LATE_AFTER).await;
        cpu_wait = fetch_cpu_wait(admin).await;
        std::future::pending().await
    };
    let report = tokio::select! {
        report = tokio::time::timeout(NODE_TIMEOUT, fetch_report(admin)) => report.ok().flatten(),
        never = ask_for_cpu_wait => never,
    };
    report.ok_or(NoReport { cpu_wait })
}

async fn fetch_cpu_wait(admin: Option<&str>) -> Option<CpuWaitView> {
    let mut node = AdminClient::connect(&member_url(admin?)).await.ok()?;
    node.get("/v1/report/cpu_wait").await.ok()?
}

/// Asks one node. `None` if the node does not answer.
async fn fetch_report(admin: Option<&str>) -> Option<HereView> {
    let mut node = AdminClient::connect(&member_url(admin?)).await.ok()?;
    node.get("/v1/report").await.ok()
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
    /// How long a node waits for CPU time, if it has said so.
    pub fn cpu_wait(&self, id: &str) -> Option<CpuWaitView> {
        match self.by_node.get(id) {
            Some(report) => report.cpu_wait,
            None => self.cpu_waits_without_report.get(id).copied(),
        }
    }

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
    pub(crate) fn lagging_copies(&self) -> BTreeMap<&str, u64> {
        let mut lagging = BTreeMap::new();
        for (node, copies) in self.by_node.values().flat_map(|report| &report.behind) {
            *lagging.entry(node.as_str()).or_default() += copies;
        }
        lagging
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn node_with_a_late_report_is_asked_for_its_cpu_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let admin = listener.local_addr().unwrap().to_string();
        let _node = tokio::spawn(async move {
            let unanswered = listener.accept().await.unwrap();
            let mut second = BufReader::new(listener.accept().await.unwrap().0);
            let mut request = String::new();
            second.read_line(&mut request).await.unwrap();
            assert!(request.starts_with("GET /v1/report/cpu_wait "), "{request}");
            let body = r#"{"percent":90,"peak_percent":95}"#;
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            second.write_all(response.as_bytes()).await.unwrap();
            (unanswered, second)
        });
        let NoReport { cpu_wait } = ask_node(Some(&admin)).await.unwrap_err();
        assert_eq!(cpu_wait, Some(CpuWaitView { percent: 90, peak_percent: 95 }));
    }
}
