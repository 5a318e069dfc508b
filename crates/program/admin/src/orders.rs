//! Orders of operators: drain, evict, activate, pause and resume. Each order is checked before it is spread to the
//! other members. A refusal tells the operator what to do instead.

use ringway_backends::OwnerChanges;
use ringway_control::{Impairment, Order, OrderPhase, servers};
use ringway_member::MemberHandle;
use ringway_topology::{Map, NodeEntry, NodeId, Ownership};
use serde::{Deserialize, Serialize};

use super::answer::AdminRefusal;
use super::desired::{is_alive_or_suspect, order_for, phase_of, weight_to_repeat};
use super::routes::{DemoVerb, OrderVerb};
use super::{AdminSources, announced, stores};
use crate::api::{NodeHealth, NodePhase};
use crate::plan::parse_name;
use crate::text;

/// An accepted order about a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderView {
    /// The node's id.
    pub node: String,
    /// The ordered phase.
    pub phase: NodePhase,
    /// The ordered weight, if the order sets one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub weight: Option<u32>,
    /// The number of partitions that the node currently owns.
    pub owned: u64,
    /// The node's health: `alive`, `suspect`, `dead`, `left` or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub health: Option<NodeHealth>,
    /// The cluster has `derived` ownership: the node's keys get other owners at once, and their values are not copied.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_without_data: bool,
    /// The node is an ordinary server with a companion. It does not end after a drain.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_announced: bool,
    /// The order changes only the list. Keys move by a commit.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub needs_commit: bool,
    /// The node is a store whose companion moves its values.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_store: bool,
}

/// The result of a pause or a resume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseView {
    /// Whether moves are paused.
    pub paused: bool,
    /// The operator's address.
    pub by: String,
}

/// Drains, evicts or activates a node.
///
/// # Errors
/// The reason for the refusal. In that case, nothing was sent to other members.
pub(super) async fn order(
    sources: &AdminSources,
    map: &Map,
    id: &str,
    verb: OrderVerb,
    by: &str,
) -> Result<OrderView, AdminRefusal> {
    member(sources)?;
    announced::require_companion(&sources.view())?;
    let outside_map = announced::outside_map(&sources.view(), map, id);
    let node = outside_map.as_ref().map_or_else(|| find_node(map, id), Ok)?;
    let target = OrderTarget { sources, map, node };
    let phase = match verb {
        OrderVerb::Drain => target.may_drain()?,
        OrderVerb::Evict => target.may_evict()?,
        OrderVerb::Activate => target.may_activate()?,
    };
    let weight = weight_to_repeat(&sources.view(), node);
    let order = Order { node: node.id.clone(), store: node.store, phase, weight, by: by.to_owned() };
    spread_order(sources, map, order, verb.as_str()).await
}

/// Spreads an order, which must already have been checked.
///
/// # Errors
/// The backends come from a list, so there are no members.
pub(super) async fn spread_order(
    sources: &AdminSources,
    map: &Map,
    order: Order,
    action: &str,
) -> Result<OrderView, AdminRefusal> {
    let Order { node, phase, weight, by, .. } = &order;
    tracing::info!(%node, %phase, ?weight, by, "admin command: {action}");
    let is_store = stores::view(&sources.view()).is_some();
    let waits_for_commits = sources.protocol.traits().supervises_backends()
        || sources.view().backends.iter().any(|list| list.owner_changes == OwnerChanges::ByCommit);
    let view = OrderView {
        node: node.to_string(),
        phase: (*phase).into(),
        weight: weight.map(|weight| weight.get()),
        owned: owned(map, node),
        health: map.node_by_id(node).map(|(_, node)| node.health.into()),
        is_without_data: map.settings().ownership == Ownership::Derived && !is_store,
        is_announced: sources.view().servers.is_some(),
        needs_commit: waits_for_commits && !is_store,
        is_store,
    };
    member(sources)?.order(order).await;
    Ok(view)
}

/// Pauses moves, or resumes them.
///
/// # Errors
/// The cluster has `derived` ownership, in which ringway moves no data.
pub(super) async fn pause(
    sources: &AdminSources,
    map: &Map,
    paused: bool,
    by: &str,
) -> Result<PauseView, AdminRefusal> {
    if stores::view(&sources.view()).is_some() {
        announced::require_companion(&sources.view())?;
    } else {
        require_claimed_ownership(sources, map)?;
    }
    tracing::info!(paused, by, "admin command: {}", if paused { "pause" } else { "resume" });
    member(sources)?.pause(paused, by).await;
    Ok(PauseView { paused, by: by.to_owned() })
}

/// Stops or starts a node of the demo.
///
/// # Errors
/// This process belongs to no demo, or the node does not exist or is already stopped or running.
pub(super) async fn demo(
    sources: &AdminSources,
    id: &str,
    verb: DemoVerb,
    by: &str,
) -> Result<crate::demo::DemoNode, AdminRefusal> {
    let demo = sources.demo.as_ref().ok_or_else(|| {
        AdminRefusal::not_found(
            "no_demo",
            "only `ringway demo` can stop and start its nodes",
            "stop a node or a backend with SIGTERM; `ringway kv FILE` starts a node",
        )
    })?;
    let map = sources.snapshot.load();
    let ordered_phase = find_node(&map, id).map(|node| phase_of(&sources.view(), node));
    if let (DemoVerb::Start, Ok(OrderPhase::Leaving | OrderPhase::Evicted)) = (verb, ordered_phase) {
        return Err(AdminRefusal::conflict(
            "ordered_away",
            format!("{id} was drained or evicted: it would own nothing, and end again"),
            format!("undo that first with `ringway activate {id}`"),
        ));
    }
    tracing::info!(node = id, by, "admin command: {}", verb.as_str());
    demo.send_order(id, verb)
        .await
        .map_err(|(reason, detail, next)| AdminRefusal::conflict(reason, detail, next))
}

/// The handle that spreads orders to the other members.
///
/// # Errors
/// The backends come from a list. The operator must change the list instead.
pub(super) fn member(sources: &AdminSources) -> Result<&MemberHandle, AdminRefusal> {
    let view = sources.view();
    let member = if view.servers.is_some() { &sources.group } else { &sources.member };
    member.as_ref().ok_or_else(|| {
        let source = view.backends.as_ref().map_or("backends", |backends| backends.source.as_str());
        AdminRefusal::conflict(
            "listed_backends",
            format!("this proxy does not gossip: it reads its backends and their settings from {source}"),
            "change the list: `{ address: …, drain: true }` gives a backend's keys to the others, `weight: 2` changes its \
             share, and a backend that is removed loses its keys; without `failover`, each takes effect at `ringway commit`; \
             `ringway plan` shows what that moves",
        )
    })
}

/// Checks that the cluster has `claimed` ownership. In `derived` ownership, no data moves.
pub(super) fn require_claimed_ownership(sources: &AdminSources, map: &Map) -> Result<(), AdminRefusal> {
    member(sources)?;
    match map.settings().ownership {
        Ownership::Claimed => Ok(()),
        Ownership::Derived if sources.view().servers.is_some() => Err(AdminRefusal::conflict(
            "listed_backends",
            "announced backends have no copies, and only those with --store move their values",
            "`ringway drain` gives a backend's keys to the others, and `ringway activate` gives them back",
        )),
        Ownership::Derived => Err(AdminRefusal::conflict(
            "derived_ownership",
            "this cluster runs `derived` ownership: partitions change hands by the node records alone, and no data moves",
            "only a cluster that was formed with `ownership: claimed` keeps copies and moves data",
        )),
    }
}

/// Finds a node of the map by its id.
fn find_node<'m>(map: &'m Map, id: &str) -> Result<&'m NodeEntry, AdminRefusal> {
    let id = parse_name(id)
        .map_err(|error| AdminRefusal::bad_request("bad_id", error, "name a node of the cluster"))?;
    map.node_by_id(&id).map(|(_, node)| node).ok_or_else(|| {
        let names: Vec<&str> = map.nodes().iter().map(|node| node.id.as_str()).collect();
        AdminRefusal::not_found(
            "unknown_node",
            format!("the cluster has no node {id}"),
            format!("name one of {}", names.join(", ")),
        )
    })
}

/// Checks that a node may be drained.
///
/// # Errors
/// The reason why the node may not be drained.
pub(super) fn may_drain(sources: &AdminSources, map: &Map, id: &NodeId) -> Result<(), AdminRefusal> {
    let node = find_node(map, id.as_str())?;
    OrderTarget { sources, map, node }.may_drain().map(drop)
}

/// The node that an order is about, and the state that decides whether the order is allowed.
struct OrderTarget<'s> {
    sources: &'s AdminSources,
    map: &'s Map,
    node: &'s NodeEntry,
}

impl OrderTarget<'_> {
    fn phase(&self) -> OrderPhase {
        phase_of(&self.sources.view(), self.node)
    }

    /// Whether the server has left by itself, and would take its keys back at its return.
    fn will_return(&self) -> bool {
        order_for(&self.sources.view(), self.node).is_some_and(servers::ends_with_return)
    }

    fn may_drain(&self) -> Result<OrderPhase, AdminRefusal> {
        let id = &self.node.id;
        if self.will_return() {
            return Ok(OrderPhase::Leaving);
        }
        match self.phase() {
            OrderPhase::Active => {}
            OrderPhase::Leaving => {
                let undo = format!("undo it with `ringway activate {id}`");
                let (detail, next) = match owned(self.map, id) {
                    0 => (format!("{id} is drained already, and owns nothing"), undo),
                    owned => (
                        format!("{id} is already leaving, and still owns {owned} partitions"),
                        format!("follow it with `ringway status`, or {undo}"),
                    ),
                };
                return Err(AdminRefusal::conflict("already_leaving", detail, next));
            }
            OrderPhase::Evicted => return Err(self.already_evicted()),
        }
        if !is_alive_or_suspect(self.node) {
            return Err(AdminRefusal::conflict(
                "not_alive",
                format!("{id} {}: it cannot hand anything over", text::state_of(self.node.health.into())),
                format!("start it again and drain it then, or remove it for good with `ringway evict {id}`"),
            ));
        }
        self.require_enough_other_nodes()?;
        self.require_disk_space()?;
        Ok(OrderPhase::Leaving)
    }

    /// Checks that another node can take the data of this node.
    fn require_disk_space(&self) -> Result<(), AdminRefusal> {
        let (id, view) = (&self.node.id, self.sources.view());
        let is_full = |node: &NodeEntry| {
            let member = view.members.iter().find(|member| member.id == node.id.as_str());
            member.is_some_and(|member| member.impairment == Some(Impairment::DiskFull))
        };
        let outside_map = announced::all_outside_map(&view, self.map);
        let mut others = self.map.nodes().iter().chain(&outside_map).filter(|node| {
            node.id != *id && phase_of(&view, node) == OrderPhase::Active && is_alive_or_suspect(node)
        });
        if others.any(|node| !is_full(node)) {
            return Ok(());
        }
        Err(AdminRefusal::conflict(
            "disks_full",
            format!("the disks of all other nodes are full: {id} could not hand over its data"),
            "free space on these disks, or start another node first",
        ))
    }

    fn may_evict(&self) -> Result<OrderPhase, AdminRefusal> {
        let id = &self.node.id;
        if self.phase() == OrderPhase::Evicted && !self.will_return() {
            return Err(self.already_evicted());
        }
        if is_alive_or_suspect(self.node) {
            return Err(AdminRefusal::conflict(
                "alive",
                format!("{id} {}: an eviction is for a dead node", text::state_of(self.node.health.into())),
                format!(
                    "move its partitions away with `ringway drain {id}`, or stop the node and evict it then"
                ),
            ));
        }
        self.require_enough_other_nodes()?;
        Ok(OrderPhase::Evicted)
    }

    fn may_activate(&self) -> Result<OrderPhase, AdminRefusal> {
        let id = &self.node.id;
        if self.phase() == OrderPhase::Active {
            return Err(AdminRefusal::conflict(
                "already_active",
                format!("{id} is neither leaving nor evicted"),
                "nothing need be done",
            ));
        }
        Ok(OrderPhase::Active)
    }

    /// Checks that enough nodes remain without this node.
    fn require_enough_other_nodes(&self) -> Result<(), AdminRefusal> {
        let without = std::slice::from_ref(&self.node.id);
        require_enough_nodes(self.sources, self.map, without, self.map.settings().replicas)
    }

    fn already_evicted(&self) -> AdminRefusal {
        let id = &self.node.id;
        AdminRefusal::conflict(
            "already_evicted",
            format!("{id} is evicted already"),
            format!("undo it with `ringway activate {id}`"),
        )
    }
}

/// Checks that enough live nodes for `replicas` copies remain if the nodes in `without` leave.
pub(super) fn require_enough_nodes(
    sources: &AdminSources,
    map: &Map,
    without: &[NodeId],
    replicas: u8,
) -> Result<(), AdminRefusal> {
    let view = sources.view();
    let remains = |node: &&NodeEntry| {
        phase_of(&view, node) == OrderPhase::Active
            && is_alive_or_suspect(node)
            && !without.contains(&node.id)
    };
    // The map lacks servers that wait for a commit, and those of other zones with `own_zone`.
    let waiting = announced::all_outside_map(&view, map);
    let remaining = map.nodes().iter().chain(&waiting).filter(remains).count();
    // In `derived` ownership, further owners are only stand-ins.
    let replicas = if map.settings().ownership == Ownership::Claimed { usize::from(replicas) } else { 1 };
    if remaining >= replicas {
        return Ok(());
    }
    let names: Vec<&str> = without.iter().map(|id| id.as_str()).collect();
    let subject = match names.as_slice() {
        [] => "there are".to_owned(),
        names => format!("without {} there would be", names.join(" and ")),
    };
    Err(AdminRefusal::conflict(
        "too_few_nodes",
        format!("{subject} {remaining} live nodes, and every partition needs {replicas} owners"),
        match view.servers {
            Some(_) => "announce another backend first".to_owned(),
            None => format!(
                "join {} more first, each started with `gossip.seeds` and no `bootstrap`",
                nodes_text(replicas - remaining)
            ),
        },
    ))
}

fn nodes_text(nodes: usize) -> String {
    if nodes == 1 { "one node".to_owned() } else { format!("{nodes} nodes") }
}

/// The number of partitions that a node owns as primary or replica.
pub(super) fn owned(map: &Map, id: &NodeId) -> u64 {
    let Some((index, _)) = map.node_by_id(id) else { return 0 };
    map.partitions().filter(|&partition| map.owners(partition).as_slice().contains(&index)).count() as u64
}
