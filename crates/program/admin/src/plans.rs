//! Plans of operators. Each preview has a digest, which the operator passes to the commit. The commit is refused if the
//! cluster has changed since the preview.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringway_control::{ClusterView, MemberKind, Order, OrderPhase};
use ringway_gossip::State;
use ringway_topology::{Map, NodeId, Ownership, Partition, Weight};
use serde::{Deserialize, Serialize};

use super::AdminSources;
use super::answer::AdminRefusal;
use super::api::PartitionsView;
use super::client::{AdminClient, member_url};
use super::desired::{self, weight_to_repeat};
use super::orders::{self, OrderView};
use crate::api::PartitionRole;
use crate::plan::{Changes, PartitionSize, PlanInput, PlanRefusal, PlanView, check_weight};

/// Largest number of plans that are remembered for a commit. The oldest plan is dropped first.
const PLANS_MAX: usize = 64;
/// Longest wait for the partition sizes of a node. The plan names the nodes that did not answer.
const SIZES_TIMEOUT: Duration = Duration::from_secs(5);

/// The last previewed plans, by digest.
#[derive(Debug, Default)]
pub struct RecentPlans(Mutex<VecDeque<(String, Changes)>>);

impl RecentPlans {
    fn keep(&self, digest: &str, changes: &Changes) {
        let mut plans = self.plans();
        plans.retain(|(known, _)| known != digest);
        if plans.len() == PLANS_MAX {
            plans.pop_front();
        }
        plans.push_back((digest.to_owned(), changes.clone()));
    }

    fn find(&self, digest: &str) -> Option<Changes> {
        self.plans().iter().find(|(known, _)| known == digest).map(|(_, changes)| changes.clone())
    }

    fn plans(&self) -> MutexGuard<'_, VecDeque<(String, Changes)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of a commit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CommitView {
    /// Digest of the plan.
    pub digest: String,
    /// The orders about nodes.
    pub orders: Vec<OrderView>,
    /// The new number of copies of each key, if the plan changes it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replicas: Option<u8>,
}

/// `POST /v1/plans`: previews how much data some changes would move. `lists_moves`: whether to list every partition
/// that moves.
///
/// # Errors
/// The changes are invalid.
pub(super) async fn preview(
    sources: &AdminSources,
    map: &Map,
    body: &[u8],
    lists_moves: bool,
) -> Result<PlanView, AdminRefusal> {
    let changes: Changes = serde_json::from_slice(body).map_err(|error| {
        let example =
            r#"send JSON like {"drain":["n2"],"weight":{"n1":2},"join":[{"id":"n6","zone":"a","weight":1}]}"#;
        AdminRefusal::bad_request("bad_plan", format!("the body is invalid: {error}"), example)
    })?;
    if changes.is_empty() {
        return Err(AdminRefusal::bad_request(
            "bad_plan",
            "the body names no change",
            "name a join, drain, weight, zone, placement or number of replicas",
        ));
    }
    let mut plan = plan(sources, map, &changes, fetch_node_sizes(sources, map).await).await?;
    let ordered = orders::member(sources).and_then(|_| orders_of(sources, map, &changes, &sources.id));
    plan.refusal = ordered.err().map(|AdminRefusal { reason, detail, next, .. }| PlanRefusal {
        reason: reason.to_owned(),
        detail,
        next,
    });
    sources.plans.keep(&plan.digest, &changes);
    if !lists_moves {
        plan.moves.clear();
    }
    Ok(plan)
}

/// `POST /v1/plans/{digest}/commit`: spreads the orders of a plan.
///
/// # Errors
/// This process does not know the plan, the cluster has changed since the preview, or the plan needs changed files or
/// new processes. In these cases, no order was sent.
pub(super) async fn commit(
    sources: &AdminSources,
    map: &Map,
    digest: &str,
    by: &str,
) -> Result<CommitView, AdminRefusal> {
    orders::member(sources)?;
    crate::announced::require_companion(&sources.view())?;
    let changes = sources.plans.find(digest).ok_or_else(|| {
        AdminRefusal::not_found(
            "unknown_plan",
            format!("no plan {digest} was previewed at {}", sources.id),
            "preview it again at this admin listener with `ringway plan`",
        )
    })?;
    let current_plan = plan(sources, map, &changes, NodeSizes::default()).await?;
    if current_plan.digest != digest {
        return Err(AdminRefusal::conflict(
            "outdated_plan",
            format!(
                "the cluster has changed since plan {digest} was made: `{}` would now change the owners of {} partitions, \
                 which is plan {}",
                changes.summary(),
                current_plan.partitions_changed,
                current_plan.digest
            ),
            "preview it again and commit the new digest",
        ));
    }
    let planned = orders_of(sources, map, &changes, by)?;
    if let Some(replicas) = changes.replicas {
        tracing::info!(replicas, by, "admin command: copies of each key");
        orders::member(sources)?.replicas(replicas, by).await;
    }
    let mut views = Vec::new();
    for order in planned {
        views.push(orders::spread_order(sources, map, order, "commit").await?);
    }
    Ok(CommitView { digest: digest.to_owned(), orders: views, replicas: changes.replicas })
}

/// The orders that carry out the changes.
fn orders_of(
    sources: &AdminSources,
    map: &Map,
    changes: &Changes,
    by: &str,
) -> Result<Vec<Order>, AdminRefusal> {
    let needs_start = !changes.join.is_empty() || !changes.zone.is_empty() || changes.placement.is_some();
    if needs_start && sources.view().servers.is_some() {
        return Err(AdminRefusal::conflict(
            "join_is_a_start",
            "only drains and weights of announced backends can be committed",
            "`ringway announce` adds a backend and sets its `--zone`; the proxies' files have the placement",
        ));
    }
    if let Some(join) = changes.join.first() {
        return Err(AdminRefusal::conflict(
            "join_is_a_start",
            format!("a node joins when it is started, and {} does not run", join.id),
            format!(
                "start {} with `gossip.seeds` and no `bootstrap`: it takes its partitions as soon as it is ready",
                join.id
            ),
        ));
    }
    if let Some(id) = changes.zone.keys().next() {
        return Err(AdminRefusal::conflict(
            "zone_is_in_the_file",
            format!("the zone of {id} is set in its own file"),
            format!("change `node.zone` there and restart {id}"),
        ));
    }
    if let Some(placement) = &changes.placement {
        return Err(AdminRefusal::conflict(
            "placement_is_in_the_file",
            "the placement is set in every member's own file",
            format!("write `cluster.placement: {placement}` there, stop all members, and start them again"),
        ));
    }
    if changes.replicas.is_some() {
        orders::require_claimed_ownership(sources, map)?;
    }
    changes.drain.iter().try_for_each(|id| orders::may_drain(sources, map, id))?;
    let replicas = changes.replicas.unwrap_or(map.settings().replicas);
    orders::require_enough_nodes(sources, map, &changes.drain, replicas)?;
    let view = sources.view();
    let order = |id: &NodeId, phase, weight: Option<Weight>| {
        let (_, node) = map.node_by_id(id).ok_or_else(|| outdated_node(id))?;
        let weight = weight.or_else(|| weight_to_repeat(&view, node));
        Ok(Order { node: id.clone(), store: node.store, phase, weight, by: by.to_owned() })
    };
    let drains = changes.drain.iter().map(|id| order(id, OrderPhase::Leaving, None));
    let weights = changes.weight.iter().map(|(id, weight)| {
        let id = id.parse().map_err(|error| AdminRefusal::bad_request("bad_id", format!("{error}"), ""))?;
        let weight =
            check_weight(*weight).map_err(|error| AdminRefusal::bad_request("bad_weight", error, ""))?;
        order(&id, OrderPhase::Active, Some(weight))
    });
    drains.chain(weights).collect()
}

fn outdated_node(id: &NodeId) -> AdminRefusal {
    AdminRefusal::conflict("outdated_plan", format!("{id} has left the cluster"), "preview the plan again")
}

async fn plan(
    sources: &AdminSources,
    map: &Map,
    changes: &Changes,
    node_sizes: NodeSizes,
) -> Result<PlanView, AdminRefusal> {
    let NodeSizes { sizes, import_limits, spare_bytes, mut notes } = node_sizes;
    let view = sources.view();
    let is_claimed = map.settings().ownership == Ownership::Claimed;
    if crate::stores::view(&view).is_some() {
        notes.push("the companions move the values of these partitions".to_owned());
    } else if view.backends.is_some() {
        notes.push(
            "no data moves: what the old backend of a key has in memory or on disk, the new one does not have"
                .to_owned(),
        );
    } else if !is_claimed {
        notes.push(
            "ownership is derived: partitions change hands at once and their data does not move with them; a key that \
             changes its owner gets 404 until it is written again"
                .to_owned(),
        );
    }
    if view.ownership.pause.as_ref().is_some_and(|pause| pause.paused) {
        notes.push("moves are paused: nothing moves before `ringway resume`".to_owned());
    }
    let refuse =
        |error| AdminRefusal::bad_request("bad_plan", error, "`ringway status` shows the nodes there are");
    let before = desired::membership(map, &view);
    let algorithm = changes.algorithm().map_err(refuse)?.unwrap_or(map.settings().algorithm);
    let input = PlanInput {
        params: desired::params(map),
        before,
        ring_names: desired::membership_with_algorithm(algorithm, map, &view).ring_names().clone(),
        is_list: view.backends.is_some(),
        committed: is_claimed.then(|| desired::committed_owners(map)),
        down: map
            .nodes()
            .iter()
            .filter(|node| !desired::is_alive_or_suspect(node))
            .map(|node| node.id.clone())
            .collect(),
        sizes,
        import_limits,
        spare_bytes,
        notes,
    };
    // Compute on another thread: a million partitions take seconds, which would block gossip on this runtime.
    let changes = changes.clone();
    let result = tokio::task::spawn_blocking(move || input.compute_plan(&changes)).await;
    result.unwrap_or_else(|error| Err(error.to_string())).map_err(refuse)
}

/// The nodes' reports about their partitions.
#[derive(Debug, Default)]
struct NodeSizes {
    /// The sizes of the partitions, as their primaries count them.
    sizes: BTreeMap<Partition, PartitionSize>,
    /// The limits for incoming copies, in bytes per second, of the nodes that have such a limit.
    import_limits: BTreeMap<String, u64>,
    /// The space for further values at each node, in bytes.
    spare_bytes: BTreeMap<String, u64>,
    /// One note per node that did not answer.
    notes: Vec<String>,
}

/// Asks every live node for the sizes of the partitions that it leads.
async fn fetch_node_sizes(sources: &AdminSources, map: &Map) -> NodeSizes {
    let mut node_sizes = NodeSizes::default();
    if map.settings().ownership == Ownership::Derived {
        return node_sizes;
    }
    let view = sources.view();
    let mut requests: FuturesUnordered<_> =
        nodes(&view).map(|(id, admin)| fetch_partitions(id, admin)).collect();
    let mut unresponsive = Vec::new();
    while let Some((id, answer)) = requests.next().await {
        let Some(answer) = answer else {
            unresponsive.push(id);
            continue;
        };
        node_sizes.spare_bytes.extend(answer.spare_bytes.map(|bytes| (id.clone(), bytes)));
        node_sizes.import_limits.extend(answer.import_bytes_per_second.map(|pace| (id, pace)));
        node_sizes.sizes.extend(led_partition_sizes(&answer));
    }
    unresponsive.sort();
    node_sizes.notes = unresponsive
        .iter()
        .map(|id| format!("{id} did not report the sizes of its partitions, which the plan leaves out"))
        .collect();
    node_sizes
}

/// The live nodes, and the addresses of their admin listeners.
fn nodes(view: &ClusterView) -> impl Iterator<Item = (String, Option<std::net::SocketAddr>)> {
    let is_live_node = |member: &&ringway_control::MemberStatus| {
        member.kind == Some(MemberKind::Node) && matches!(member.state, State::Alive | State::Suspect)
    };
    view.members.iter().filter(is_live_node).map(|member| (member.id.clone(), member.admin))
}

async fn fetch_partitions(
    id: String,
    admin: Option<std::net::SocketAddr>,
) -> (String, Option<PartitionsView>) {
    let Some(admin) = admin else { return (id, None) };
    let request = async {
        let mut client = AdminClient::connect(&member_url(admin)).await?;
        client.get::<PartitionsView>(&format!("/v1/partitions?node={id}")).await
    };
    let answer = match tokio::time::timeout(SIZES_TIMEOUT, request).await {
        Ok(Ok(view)) => Some(view),
        Ok(Err(error)) => {
            tracing::debug!(node = id, ?error, "a node did not report the sizes of its partitions");
            None
        }
        Err(_) => None,
    };
    (id, answer)
}

/// The sizes of the partitions that the node leads.
fn led_partition_sizes(answer: &PartitionsView) -> impl Iterator<Item = (Partition, PartitionSize)> {
    let led = answer.partitions.iter().filter(|row| row.role == Some(PartitionRole::Primary));
    led.filter_map(|row| {
        Some((Partition(row.partition), PartitionSize { bytes: row.bytes?, keys: row.keys? }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_stored_plan_is_discarded_if_the_maximum_is_exceeded() {
        let recent_plans = RecentPlans::default();
        let changes =
            |n: usize| Changes { drain: vec![format!("n{n}").parse().unwrap()], ..Changes::default() };
        for n in 0..=PLANS_MAX {
            recent_plans.keep(&format!("{n:016x}"), &changes(n));
        }
        assert_eq!(recent_plans.find(&format!("{:016x}", 0)), None);
        assert_eq!(recent_plans.find(&format!("{:016x}", 1)), Some(changes(1)));
        assert_eq!(recent_plans.plans().len(), PLANS_MAX);
    }
}
