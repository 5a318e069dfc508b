//! The data of `ringway top`: `/v1/overview` and `/v1/pools`.

use crate::commands::pools;
use crate::exit::Failure;
use ringway_admin::api::{
    BackendsView, ClusterSettingsView, FindingView, MinuteView, NodeView, PoolsView, ProtocolView,
    ServiceView,
};
use ringway_admin::client::AdminClient;
use serde::Deserialize;

/// What one screen shows.
pub(super) struct Snapshot {
    /// `None` for a proxy with nothing but several pools.
    pub(super) overview: Option<Overview>,
    /// Empty unless the pools are shown as a table.
    pub(super) pools: PoolsView,
}

/// The part of `/v1/overview` that is shown.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub(super) struct Overview {
    /// The id of the responding process.
    pub(super) asked: String,
    #[serde(default)]
    pub(super) pool: Option<String>,
    pub(super) cluster: ClusterSettingsView,
    problems: Vec<FindingView>,
    #[serde(default)]
    warnings: Vec<FindingView>,
    #[serde(default)]
    pub(super) service: Option<ServiceView>,
    pub(super) nodes: Vec<NodeRow>,
    /// The list of ordinary servers; `None` in a cluster.
    #[serde(default)]
    pub(super) backends: Option<BackendsView>,
    /// `None` in `derived` ownership.
    #[serde(default)]
    pub(super) moves: Option<MovesView>,
    #[serde(default)]
    pub(super) history: HistoryView,
}

impl Overview {
    pub(super) fn protocol(&self) -> ProtocolView {
        self.backends.as_ref().map(BackendsView::protocol).unwrap_or_default()
    }

    /// All findings, problems first.
    pub(super) fn findings(&self) -> Vec<FindingView> {
        self.problems.iter().chain(&self.warnings).cloned().collect()
    }
}

/// A node, with the traffic that the responding process has sent to it in the last seconds.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub(super) struct NodeRow {
    #[serde(flatten)]
    pub(super) node: NodeView,
    /// Whether requests fail although the node counts as alive.
    #[serde(default)]
    pub(super) failing: bool,
    #[serde(default)]
    pub(super) per_second: Option<f64>,
    #[serde(default)]
    pub(super) p90_ms: Option<f64>,
    /// The number of attempts without a response.
    #[serde(default)]
    pub(super) failed: Option<f64>,
    /// The requests of the last minute at an ordinary server.
    #[serde(default)]
    pub(super) minute: Option<MinuteView>,
    /// The number of open connections.
    #[serde(default)]
    pub(super) connections: Option<u64>,
}

/// The moves of partitions in the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub(super) struct MovesView {
    pub(super) to_move: u64,
    /// The number of moves in flight; `None` while the nodes have not answered.
    #[serde(default)]
    pub(super) under_way: Option<u64>,
    /// The number of partitions that arrive per second; 0 if unknown.
    #[serde(default)]
    pub(super) per_second: f64,
    #[serde(default)]
    pub(super) paused_by: Option<String>,
}

/// The requests of the last minutes.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub(super) struct HistoryView {
    /// The time that a row covers.
    pub(super) step_ms: f64,
    /// Oldest first: answered requests, those of them with a status of 5xx, the 99th percentile of the latency in
    /// milliseconds, requests that wait for a primary.
    pub(super) rows: Vec<Vec<Option<f64>>>,
    /// For each row, the requests that were refused for a fault of their own.
    #[serde(default)]
    pub(super) refused: Vec<f64>,
    /// For each row, the requests whose client left.
    #[serde(default)]
    pub(super) abandoned: Vec<f64>,
}

impl From<&ringway_admin::api::HistoryView> for HistoryView {
    fn from(history: &ringway_admin::api::HistoryView) -> Self {
        serde_json::to_value(history).and_then(serde_json::from_value).unwrap_or_default()
    }
}

/// Asks a process for its overview.
///
/// # Errors
/// The admin listener does not answer.
pub(super) async fn fetch(url: &str) -> Result<Snapshot, Failure> {
    let mut admin = AdminClient::connect(url).await?;
    let pools = pools::fetch(&mut admin).await.unwrap_or_default();
    if pools::has_several_only(&pools) {
        return Ok(Snapshot { overview: None, pools });
    }
    let overview = admin.get("/v1/overview").await?;
    Ok(Snapshot { overview: Some(overview), pools: if pools.only { PoolsView::default() } else { pools } })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An overview of three nodes, one of which is dead.
    pub(in super::super) fn example() -> Overview {
        let node = |id: &str, health: &str| {
            serde_json::json!({
                "id": id, "zone": "z1", "weight": 1, "store": "b0", "data": "127.0.0.1:1", "phase": "active",
                "health": health, "primaries": 1365, "owned": 4096, "since_ms": 5, "failing": false,
                "per_second": 412.4, "p90_ms": 1.9, "failed": 0,
            })
        };
        serde_json::from_value(serde_json::json!({
            "at_ms": 5, "life": 1, "asked": "proxy-1", "version": "0.2.0", "ready": true,
            "cluster": {
                "name": "shop", "partitions": 4096, "replicas": 3, "hash_seed": 0, "epsilon_ppm": 0,
                "placement": "balanced", "ownership": "claimed",
            },
            "owners": "a-1",
            "problems": [{ "fault": "n3 is dead and owns 4096 partitions", "next": "start it again", "node": "n3", "level": "problem" }],
            "service": {
                "served": 4096, "no_majority": 0, "majority_lost": 0, "no_live_owner": 0, "unowned": 0,
                "short_of_copies": 4096,
            },
            "nodes": [node("n1", "alive"), node("n2", "alive"), node("n3", "dead")],
            "moves": { "to_move": 120, "under_way": 8, "per_second": 1.5, "awaited": [], "leaving": [] },
            "history": { "step_ms": 1000, "rows": [[100, 0, 2.5, 0], [300, 2, null, 14, 5]] },
        }))
        .unwrap()
    }

    /// [`example`] as backends, of which `n1` fails requests.
    pub(in super::super) fn example_of_backends() -> Overview {
        let failure = serde_json::json!({ "fault": "n1 answers with errors", "node": "n1", "code": "requests_fail", "level": "problem" });
        let backends = serde_json::json!({ "source": "backends.list", "missing": [], "failing": {} });
        let mut overview = Overview { backends: serde_json::from_value(backends).unwrap(), ..example() };
        overview.problems.push(serde_json::from_value(failure).unwrap());
        overview
    }

    #[test]
    fn overview_with_additional_fields_is_parsed() {
        let overview = example();
        assert_eq!((overview.nodes.len(), overview.history.rows.len()), (3, 2));
        assert_eq!(overview.nodes[2].node.health.as_str(), "dead");
    }
}
