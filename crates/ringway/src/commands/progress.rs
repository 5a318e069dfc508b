//! The `--wait` of `commit`, `drain`, `evict` and `activate`: waits until the change is complete, and reports the
//! progress.

use std::time::Duration;

use ringway_admin::api::{AwaitedView, MapView, MembersView, NodeHealth, NodePhase, NodeView, WaitingView};
use ringway_admin::client::AdminClient;
use ringway_admin::reports::fetch_reports;
use ringway_admin::text;
use ringway_admin::{CommitView, OrderView};
use ringway_member::clock::Clock;

use crate::commands::{status, stores};
use crate::exit::Failure;
use crate::log;
use crate::progress_line::estimate;

/// Pause between two requests for the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Shortest time between two progress lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time between two progress lines, even if nothing moves.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Time after which the asked member must know the orders.
const ORDERS_KNOWN_AFTER: Duration = Duration::from_secs(10);

/// The state of the cluster to wait for.
pub(super) struct Goal {
    /// The orders that the asked member must know. Until then, the member's numbers are ignored.
    orders: Vec<OrderView>,
    /// The ordered number of copies of each key, which the member must know, too.
    replicas: Option<u8>,
    /// Wait until this node owns nothing. `None`: until every partition has its desired owners.
    drained_node: Option<String>,
    /// Whether to wait also until the drained node has shut down. Before that, `ringway activate` can still keep the
    /// node in the cluster.
    waits_for_exit: bool,
}

impl Goal {
    /// The goal that the node owns nothing.
    pub(super) fn owns_nothing(order: &OrderView) -> Self {
        Self { drained_node: Some(order.node.clone()), ..Self::settled(std::slice::from_ref(order)) }
    }

    /// The goal that the node owns nothing and has shut down.
    pub(super) fn node_exited(order: &OrderView) -> Self {
        Self { waits_for_exit: !order.is_announced, ..Self::owns_nothing(order) }
    }

    /// The goal that every partition has its desired owners.
    pub(super) fn settled(orders: &[OrderView]) -> Self {
        Self { orders: orders.to_vec(), replicas: None, drained_node: None, waits_for_exit: false }
    }

    /// The goal that all orders of a committed plan are carried out.
    pub(super) fn committed(done: &CommitView) -> Self {
        Self { replicas: done.replicas, ..Self::settled(&done.orders) }
    }

    /// The number of partitions that still have to move. `None` while the member does not know the orders.
    fn remaining_partitions(&self, map: &MapView) -> Option<u64> {
        let is_known = self.orders.iter().all(|order| {
            let node = map.nodes.iter().find(|node| node.id == order.node);
            // A node that is not in the map owns nothing.
            node.is_none_or(|node| {
                node.phase == order.phase && order.weight.is_none_or(|weight| weight == node.weight)
            })
        });
        let is_known = is_known && self.replicas.is_none_or(|replicas| replicas == map.cluster.replicas);
        let remaining = match &self.drained_node {
            Some(id) => map.nodes.iter().find(|node| node.id == *id).map_or(0, |node| node.owned),
            None => map.claims.as_ref().map_or(0, |claims| claims.to_move),
        };
        is_known.then_some(remaining)
    }

    fn closing_line(&self) -> &'static str {
        if self.orders.iter().any(|order| order.is_announced && order.phase == NodePhase::Leaving) {
            "the keys have new owners; their values have stayed, because the companion runs without --store"
        } else {
            "done"
        }
    }

    /// Whether a node has another phase than ordered. Later orders have this effect.
    fn is_overridden(&self, map: &MapView) -> bool {
        let phase =
            |order: &OrderView| map.nodes.iter().find(|node| node.id == order.node).map(|node| node.phase);
        self.orders.iter().any(|order| phase(order).is_some_and(|phase| phase != order.phase))
    }

    /// Whether the goal requires the node to shut down, and the node is still running.
    fn is_still_running(&self, map: &MapView) -> bool {
        let is_running = |node: &NodeView| matches!(node.health, NodeHealth::Alive | NodeHealth::Suspect);
        let node = self.drained_node.as_ref().and_then(|id| map.nodes.iter().find(|node| node.id == *id));
        self.waits_for_exit && node.is_some_and(is_running)
    }
}

/// Waits until the goal is reached. Progress goes to stderr, so that stdout holds only the command's result.
///
/// # Errors
/// Exit code 4 when the listener stops answering; 5 when another order replaces one of these.
pub(super) async fn wait_for(admin: &mut AdminClient, goal: &Goal, is_quiet: bool) -> Result<(), Failure> {
    if goal.orders.iter().any(|order| order.is_store) {
        return stores::wait_for(admin, &goal.orders, is_quiet).await;
    }
    let mut report = ProgressReport::default();
    let mut overridden_since = None;
    loop {
        let map: MapView = admin.get("/v1/map").await?;
        if goal.is_overridden(&map) {
            let since = *overridden_since.get_or_insert_with(Clock::now);
            if Clock::now() > since + ORDERS_KNOWN_AFTER {
                return Err(Failure::refused(
                    "another admin command has replaced this one; see `ringway events`",
                ));
            }
        } else {
            overridden_since = None;
        }
        let remaining = goal.remaining_partitions(&map);
        if remaining == Some(0) && !goal.is_still_running(&map) {
            if !is_quiet {
                log::write_line(goal.closing_line());
            }
            return Ok(());
        }
        let now = Clock::now();
        // The order's own text names the commit, and no partition moves before it.
        let needs_commit = goal.orders.iter().any(|order| order.needs_commit);
        if let Some(remaining) = remaining
            && !is_quiet
            && !needs_commit
            && report.is_due(now, remaining, &map)
        {
            let members: MembersView = admin.get("/v1/members").await?;
            let nodes = fetch_reports(&members, map.own_report()).await;
            admin.reconnect().await?;
            let bytes = nodes.by_node.values().map(|report| report.bytes_to_copy).sum();
            report.lines(now, remaining, bytes, &map).iter().for_each(log::write_line);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What the first and the last progress line showed: the basis of the estimate, and of when the next line is due.
#[derive(Debug, Default)]
struct ProgressReport {
    /// Time and remaining work at the first line, for the estimate.
    first: Option<(Duration, RemainingWork)>,
    reported_at: Duration,
    remaining: Option<u64>,
    awaited: Vec<AwaitedView>,
}

/// The work that remains.
#[derive(Debug, Clone, Copy)]
struct RemainingWork {
    partitions: u64,
    bytes: u64,
}

impl ProgressReport {
    /// Whether a line is due: at the start, after progress, when the list of awaited nodes has changed, or after a
    /// long time without a line.
    fn is_due(&self, now: Duration, remaining: u64, map: &MapView) -> bool {
        let since_report = now.saturating_sub(self.reported_at);
        let has_changed = self.remaining != Some(remaining) && since_report >= REPORT_INTERVAL;
        self.first.is_none()
            || has_changed
            || self.awaited != awaited(map)
            || since_report >= REMINDER_INTERVAL
    }

    /// The lines to print: the progress, and the nodes that partitions wait for.
    fn lines(&mut self, now: Duration, partitions: u64, bytes: u64, map: &MapView) -> Vec<String> {
        let remaining = RemainingWork { partitions, bytes };
        let is_first = self.first.is_none();
        let (since, total) = *self.first.get_or_insert((now, remaining));
        (self.reported_at, self.remaining, self.awaited) = (now, Some(partitions), awaited(map));
        let paused = map.claims.as_ref().is_some_and(|claims| claims.paused);
        let mut lines = vec![match (partitions, paused) {
            (0, _) => "the node owns nothing and is ending".to_owned(),
            (_, false) => progress(now.saturating_sub(since), total, remaining),
            (_, true) => format!("{partitions} partitions to go (paused: `ringway resume` lets moves begin)"),
        }];
        lines.extend(
            self.awaited.iter().cloned().map(WaitingView::from).map(|row| status::waiting_line(&row)),
        );
        if is_first {
            lines.push(
                "the cluster goes on when you stop waiting (Ctrl-C); `ringway status` shows the progress"
                    .to_owned(),
            );
        }
        lines
    }
}

fn awaited(map: &MapView) -> Vec<AwaitedView> {
    map.claims.as_ref().map_or_else(Vec::new, |claims| claims.awaited.clone())
}

/// Remaining partitions and bytes, the share that is done, and an estimate of the remaining time from the pace so far.
fn progress(elapsed: Duration, total: RemainingWork, remaining: RemainingWork) -> String {
    let share_done = |total: u64, remaining: u64| 1.0 - remaining as f64 / total.max(1) as f64;
    // Estimate from partitions as well as bytes, because empty partitions take time to move, too.
    let done = match total.bytes {
        0 => share_done(total.partitions, remaining.partitions),
        bytes => share_done(bytes, remaining.bytes).min(share_done(total.partitions, remaining.partitions)),
    };
    let mut text = format!("{} partitions to go", remaining.partitions);
    if remaining.bytes > 0 {
        text.push_str(&format!(", {} to copy", text::bytes(remaining.bytes)));
    }
    text.extend(estimate(elapsed, done).map(|estimate| format!(", {estimate}")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_admin::api::ClaimsView;

    fn map(phase: &str, health: &str, owned: u64) -> MapView {
        serde_json::from_value(serde_json::json!({
            "cluster": {
                "name": "shop", "partitions": 4, "replicas": 1, "hash_seed": 0, "epsilon_ppm": 0,
                "placement": "balanced", "ownership": "claimed",
            },
            "digest": "d",
            "unowned": 0,
            "nodes": [{
                "id": "n5", "zone": "a", "weight": 1, "store": "5", "data": "127.0.0.1:1", "phase": phase,
                "health": health, "primaries": 0, "owned": owned,
            }],
        }))
        .unwrap()
    }

    #[test]
    fn progress_report_names_remaining_partitions_and_the_node_that_blocks_them() {
        let at = Duration::from_secs;
        let (mut report, mut map) = (ProgressReport::default(), map("leaving", "alive", 64));
        assert!(report.is_due(at(100), 64, &map));
        let lines = report.lines(at(100), 64, 4 << 20, &map);
        assert!(lines[0].starts_with("64 partitions to go, 4.0 MiB to copy"), "{lines:?}");
        assert!(lines[1].contains("when you stop waiting"), "{lines:?}");
        assert!(!report.is_due(at(101), 60, &map), "two seconds lie between two lines");
        assert!(report.is_due(at(110), 48, &map));
        let lines = report.lines(at(110), 48, 3 << 20, &map);
        assert_eq!(lines, ["48 partitions to go, 3.0 MiB to copy, 25 % done, about 30 s more"]);

        let mut claims: ClaimsView = serde_json::from_value(serde_json::json!({
            "formed": null, "to_move": 48, "paused": false, "replaced": [],
        }))
        .unwrap();
        claims.awaited = vec![AwaitedView { node: "n3".into(), why: "dead".into(), partitions: 48 }];
        map.claims = Some(claims);
        assert!(report.is_due(at(111), 48, &map), "an awaited node is reported at once");
        let lines = report.lines(at(111), 48, 3 << 20, &map);
        assert!(lines[1].contains("wait for n3") && lines[1].contains("ringway evict n3"), "{lines:?}");
        assert!(!report.is_due(at(130), 48, &map) && report.is_due(at(141), 48, &map));
    }

    #[test]
    fn a_drain_is_done_when_the_node_has_exited() {
        let order: OrderView = serde_json::from_value(serde_json::json!({
            "node": "n5", "phase": "leaving", "owned": 7,
        }))
        .unwrap();
        let goal = Goal::node_exited(&order);
        assert_eq!(
            goal.remaining_partitions(&map("active", "alive", 7)),
            None,
            "the member does not know the order yet"
        );
        assert_eq!(goal.remaining_partitions(&map("leaving", "alive", 7)), Some(7));
        let empty = map("leaving", "alive", 0);
        assert_eq!(
            (goal.remaining_partitions(&empty), goal.is_still_running(&empty)),
            (Some(0), true),
            "the node is ending"
        );
        let exited = map("leaving", "left", 0);
        assert_eq!((goal.remaining_partitions(&exited), goal.is_still_running(&exited)), (Some(0), false));
        assert!(!Goal::owns_nothing(&order).is_still_running(&empty), "an evicted node has already ended");
    }
}
