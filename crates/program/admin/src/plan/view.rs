//! The result of a plan: as JSON, and as a table for people.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use ringway_topology::placement::NodeLoad;
use ringway_topology::plan::{PartitionMove, PlanDigest};
use ringway_topology::{NodeId, Partition, Placement, Plan};
use serde::{Deserialize, Serialize};

use super::{Changes, PartitionSize, PlanInput, assumption, duration};
use crate::text::{bytes, seconds, table};

/// The preview of a change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlanView {
    /// Digest of the moves. A commit must name this digest, so that only the previewed plan is carried out.
    pub digest: String,
    /// The changes that this plan previews.
    pub changes: Changes,
    /// The number of copies that move.
    pub moved: u64,
    /// The smallest number of copies that any placement must move.
    pub minimum: u64,
    /// The number of primaries that move.
    pub primaries_moved: u64,
    /// The smallest number of primaries that any placement must move.
    pub primaries_minimum: u64,
    /// The number of partitions whose owners change.
    pub partitions_changed: u64,
    /// The number of all partitions.
    pub partitions: u32,
    /// The share of the keys that get another server. Only for listed backends: a key has one server there, and the other
    /// owners are spare.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub keys_moved_percent: Option<f64>,
    /// Number of bytes to copy, not counting partitions of unknown size.
    pub bytes: u64,
    /// Number of keys in these bytes.
    pub keys: u64,
    /// Number of partitions that are copied but whose size is unknown.
    pub sizes_unknown: u64,
    /// The estimated duration.
    pub duration_seconds: f64,
    /// The assumptions behind the duration.
    pub assumption: String,
    /// Every node that is in the cluster before or after the change.
    pub nodes: Vec<NodePlan>,
    /// Notes to read before a commit.
    pub notes: Vec<String>,
    /// Nodes that would get copies but are down. The copies wait for these nodes.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub blocked_by: Vec<BlockingNode>,
    /// The partitions whose owners change. Empty if the request has `moves=0`, or if the key hash changes.
    pub moves: Vec<MoveView>,
    /// Whether partitions move with their data, as in `claimed` ownership.
    #[serde(default)]
    pub moves_data: bool,
    /// Why a commit of this plan would be refused; `None` if it would be accepted.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub refusal: Option<PlanRefusal>,
}

/// A node that is down and would get copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockingNode {
    /// The node's id.
    pub node: String,
    /// The number of copies that wait for the node.
    pub copies: u32,
}

/// Why a plan cannot be committed, and what to do instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRefusal {
    /// A stable word for programs.
    pub reason: String,
    /// The reason, for people.
    pub detail: String,
    /// The next step.
    pub next: String,
}

/// The effect of a plan on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodePlan {
    /// The node's id.
    pub id: String,
    /// Its copies before the change; `None` if it joins.
    pub copies_before: Option<u32>,
    /// Its copies after the change; `None` if it leaves.
    pub copies_after: Option<u32>,
    /// The copies that it receives.
    pub copies_gained: u32,
    /// The copies that it gives up.
    pub copies_lost: u32,
    /// The partitions that it leads before the change.
    pub primaries_before: Option<u32>,
    /// The partitions that it leads after the change.
    pub primaries_after: Option<u32>,
    /// The largest number of copies that the node holds during the moves. Old copies are deleted only after the new
    /// ones have arrived.
    pub peak_copies: u32,
    /// Number of bytes that the node receives.
    pub bytes_in: u64,
    /// Number of bytes that the node sends.
    pub bytes_out: u64,
    /// Number of bytes that the node holds at most.
    pub peak_bytes: u64,
    /// The number of keys that the node receives.
    pub keys_in: u64,
}

/// One partition whose owners change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MoveView {
    pub partition: u32,
    /// The owners before and after the change, primary first.
    pub from: Vec<String>,
    pub to: Vec<String>,
    /// Bytes to copy for all new owners together; `None` if the partition's size is unknown.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bytes: Option<u64>,
}

/// The totals for one node: the copies that it holds now, and those that it gains and loses.
#[derive(Default)]
struct NodeTotals {
    gained: u32,
    lost: u32,
    bytes_in: u64,
    bytes_out: u64,
    keys_in: u64,
    held_now: u32,
    bytes_now: u64,
    primaries_now: u32,
}

/// Builds the result of a plan. `lists_moves` tells whether to list the partitions that move. There may be a million of
/// them.
pub(super) fn build(
    plan: &Plan,
    input: &PlanInput,
    before: &Placement,
    changes: &Changes,
    lists_moves: bool,
) -> PlanView {
    let totals = node_totals(plan, input, before);
    let blocks = |(id, total): (&NodeId, &NodeTotals)| {
        let is_blocking = total.gained > 0 && input.down.contains(id);
        is_blocking.then(|| BlockingNode { node: id.to_string(), copies: total.gained })
    };
    let blocked_by = totals.iter().filter_map(blocks).collect();
    let listed = if lists_moves { plan.partitions.as_slice() } else { &[] };
    let nodes: Vec<NodePlan> = plan
        .nodes
        .iter()
        .map(|change| {
            let total = totals.get(&change.id);
            let number = |field: fn(&NodeTotals) -> u32| total.map_or(0, field);
            let bytes = |field: fn(&NodeTotals) -> u64| total.map_or(0, field);
            let is_member = change.before.is_some() || number(|a| a.held_now) > 0;
            NodePlan {
                id: change.id.to_string(),
                copies_before: is_member.then(|| number(|a| a.held_now)),
                copies_after: change.after.map(|load| load.copies),
                copies_gained: number(|a| a.gained),
                copies_lost: number(|a| a.lost),
                primaries_before: is_member.then(|| number(|a| a.primaries_now)),
                primaries_after: change.after.map(|load| load.primaries),
                peak_copies: number(|a| a.held_now + a.gained),
                bytes_in: bytes(|a| a.bytes_in),
                bytes_out: bytes(|a| a.bytes_out),
                peak_bytes: bytes(|a| a.bytes_now + a.bytes_in),
                keys_in: bytes(|a| a.keys_in),
            }
        })
        .collect();
    let copies_data = |moved: &&PartitionMove| joiners(moved).count() > 0;
    let unknown = plan
        .partitions
        .iter()
        .filter(copies_data)
        .filter(|m| !input.sizes.contains_key(&m.partition))
        .count();
    let mut notes = input.notes.clone();
    if unknown > 0 && input.committed.is_some() {
        notes.push(format!("the sizes of {unknown} partitions are unknown and missing from the sums"));
    }
    let first_differs = |moved: &&PartitionMove| moved.from.first() != moved.to.first();
    let moved = nodes.iter().map(|node| u64::from(node.copies_gained)).sum();
    let primaries_moved = plan.partitions.iter().filter(first_differs).count() as u64;
    // With only three nodes, plans for three and for five copies have the same moves. So the digest must include the
    // number of copies.
    let replicas = changes.replicas.map_or(0, |replicas| u64::from(replicas) << 56);
    PlanView {
        digest: PlanDigest(plan.digest().0 ^ replicas).to_string(),
        changes: changes.clone(),
        moved,
        // The minimum comes from a comparison of two placements. If some partitions are already at their new owners,
        // fewer copies move than this minimum.
        minimum: plan.copies.minimum.min(moved),
        primaries_moved,
        keys_moved_percent: None,
        primaries_minimum: plan.primaries.minimum.min(primaries_moved),
        partitions_changed: plan.partitions.len() as u64,
        partitions: input.params.partitions.get(),
        bytes: nodes.iter().map(|node| node.bytes_in).sum(),
        keys: nodes.iter().map(|node| node.keys_in).sum(),
        sizes_unknown: unknown as u64,
        duration_seconds: duration(&nodes, &input.import_limits).as_secs_f64(),
        assumption: assumption(&nodes, &input.import_limits),
        nodes,
        notes,
        blocked_by,
        moves: listed.iter().map(|moved| move_view(moved, &input.sizes)).collect(),
        moves_data: input.committed.is_some(),
        refusal: None,
    }
}

/// The copies that each node currently holds: according to the claims in `claimed` ownership, and otherwise according
/// to the placement.
fn initial_totals(input: &PlanInput, before: &Placement) -> BTreeMap<NodeId, NodeTotals> {
    let Some(committed) = &input.committed else {
        let ids = before.membership().nodes().iter().map(|node| node.id.clone());
        let holds = |load: NodeLoad| NodeTotals {
            held_now: load.copies,
            primaries_now: load.primaries,
            ..NodeTotals::default()
        };
        return ids.zip(before.loads().into_iter().map(holds)).collect();
    };
    let mut totals: BTreeMap<NodeId, NodeTotals> = BTreeMap::new();
    for (partition, owners) in committed.iter().enumerate() {
        let size = input.sizes.get(&Partition(partition as u32)).copied().unwrap_or_default();
        for (rank, owner) in owners.iter().enumerate() {
            let total = totals.entry(owner.clone()).or_default();
            total.held_now += 1;
            total.primaries_now += u32::from(rank == 0);
            total.bytes_now += size.bytes;
        }
    }
    totals
}

fn node_totals(plan: &Plan, input: &PlanInput, before: &Placement) -> BTreeMap<NodeId, NodeTotals> {
    let mut totals = initial_totals(input, before);
    let size = |partition: Partition| input.sizes.get(&partition).copied().unwrap_or_default();
    for moved in &plan.partitions {
        let PartitionSize { bytes, keys } = size(moved.partition);
        for id in joiners(moved) {
            let total = totals.entry(id.clone()).or_default();
            total.gained += 1;
            total.bytes_in += bytes;
            total.keys_in += keys;
            // A new owner copies the data from the primary.
            if let Some(source) = moved.from.first() {
                totals.entry(source.clone()).or_default().bytes_out += bytes;
            }
        }
        for id in moved.from.iter().filter(|id| !moved.to.contains(id)) {
            totals.entry(id.clone()).or_default().lost += 1;
        }
    }
    totals
}

fn joiners(moved: &PartitionMove) -> impl Iterator<Item = &NodeId> {
    moved.to.iter().filter(|id| !moved.from.contains(id))
}

fn move_view(moved: &PartitionMove, sizes: &BTreeMap<Partition, PartitionSize>) -> MoveView {
    let names = |ids: &[NodeId]| ids.iter().map(ToString::to_string).collect();
    let copies = joiners(moved).count() as u64;
    MoveView {
        partition: moved.partition.0,
        from: names(&moved.from),
        to: names(&moved.to),
        bytes: sizes.get(&moved.partition).map(|size| size.bytes * copies),
    }
}

impl PlanView {
    /// The plan as text for people.
    pub fn render(&self) -> String {
        let mut out = match self.keys_moved_percent {
            Some(percent) => self.render_keys(percent),
            None => self.render_copies(),
        };
        for note in &self.notes {
            let _ = write!(out, "\nNOTE: {note}\n");
        }
        out
    }

    /// The shares of the keys, for servers that have no copies.
    fn render_keys(&self, moved_percent: f64) -> String {
        let share = |primaries: Option<u32>| {
            let percent = |count| 100.0 * f64::from(count) / f64::from(self.partitions);
            primaries.map_or_else(|| "-".to_owned(), |count| format!("{:.1} %", percent(count)))
        };
        let row = |n: &NodePlan| [n.id.clone(), share(n.primaries_before), share(n.primaries_after)];
        let rows: Vec<_> = self.nodes.iter().map(row).collect();
        format!(
            "plan {}: {moved_percent:.1} % of the keys get another backend\n\n{}",
            self.digest,
            table(["backend", "keys", "after"], &rows)
        )
    }

    fn render_copies(&self) -> String {
        let movement = |what: &str, moved: u64, minimum: u64| {
            let ratio = if minimum == 0 { 1.0 } else { moved as f64 / minimum as f64 };
            format!("{what:<10} {moved} move; at least {minimum} must ({ratio:.2}×)\n")
        };
        let mut out = format!(
            "plan {}: the owners of {} of {} partitions change\n{}{}",
            self.digest,
            self.partitions_changed,
            self.partitions,
            movement("copies", self.moved, self.minimum),
            movement("primaries", self.primaries_moved, self.primaries_minimum),
        );
        if self.moves_data && self.partitions_changed > 0 {
            let _ = writeln!(
                out,
                "data       {} and {} keys are copied; about {}, if {}",
                bytes(self.bytes),
                self.keys,
                seconds(self.duration_seconds),
                self.assumption
            );
        }
        out.push('\n');
        let number = |n: Option<u32>| n.map_or_else(|| "-".to_owned(), |n| n.to_string());
        let row = |n: &NodePlan| {
            [
                n.id.clone(),
                number(n.copies_before),
                number(n.copies_after),
                format!("+{}", n.copies_gained),
                format!("-{}", n.copies_lost),
                n.peak_copies.to_string(),
                number(n.primaries_before),
                number(n.primaries_after),
                format!("+{}", bytes(n.bytes_in)),
                format!("-{}", bytes(n.bytes_out)),
            ]
        };
        let rows: Vec<_> = self.nodes.iter().map(row).collect();
        let header =
            ["node", "copies", "after", "gains", "loses", "peak", "primaries", "after", "takes", "sends"];
        out.push_str(&table(header, &rows));
        out
    }
}
