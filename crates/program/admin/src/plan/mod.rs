//! Plans: they preview how much data a change of the cluster would move.
//!
//! `POST /v1/plans` makes plans for a running cluster, and `ringway plan --nodes N` for an imaginary one. Both use
//! [`PlanInput`] as input. [`Changes`] are the changes, and [`PlanView`] is the result.

mod change;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_control::stand_in::stand_ins;
use ringway_topology::plan::PartitionMove;
use ringway_topology::{
    Algorithm, Membership, NodeId, Partition, Placement, PlacementParams, Plan, ProxyRing, RingNames,
};

use crate::text::{self, bytes};

pub use change::{Changes, Join, check_weight, parse_name};
pub use view::{NodePlan, PlanRefusal, PlanView};

/// Assumed rate at which a node sends or receives copies, in bytes per second, for the estimated duration. If a
/// receiving node has a lower `ownership.import_bytes_per_second`, that value is used instead.
const ASSUMED_BYTES_PER_SECOND: u64 = 32 << 20;
/// Assumed number of partitions that a node hands over per second, not counting the time for copying.
const ASSUMED_HANDOVERS_PER_SECOND: u64 = 200;

/// The size of a partition, as its primary counts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PartitionSize {
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Number of keys.
    pub keys: u64,
}

/// The input of a plan: the cluster as it is.
pub struct PlanInput {
    /// The parameters of the placement.
    pub params: PlacementParams,
    /// The nodes that take part in the placement.
    pub before: Membership,
    /// The nodes' ring names under the new placement, if the plan changes the placement.
    pub ring_names: RingNames,
    /// Whether the nodes come from a list of backends. Such a list is invalid if two nodes have the same place on the
    /// ring.
    pub is_list: bool,
    /// The committed owners of each partition, primary first, in `claimed` ownership. `None`: the owners are those of
    /// the placement.
    pub committed: Option<Vec<Vec<NodeId>>>,
    /// Nodes that are down, and therefore receive no partitions.
    pub down: BTreeSet<NodeId>,
    /// The known sizes of partitions.
    pub sizes: BTreeMap<Partition, PartitionSize>,
    /// The limits for incoming copies, in bytes per second, of the nodes that have such a limit.
    pub import_limits: BTreeMap<String, u64>,
    /// The space for further values at each node, in bytes, where it is known.
    pub spare_bytes: BTreeMap<String, u64>,
    /// Notes for the operator.
    pub notes: Vec<String>,
}

impl PlanInput {
    /// Compares the cluster as it is with the cluster after `changes`.
    ///
    /// *Cost*: computes two placements, which takes 0.2 s for 65,536 partitions on 64 nodes.
    ///
    /// # Errors
    /// A change is invalid.
    pub fn compute_plan(mut self, changes: &Changes) -> Result<PlanView, String> {
        let mut after = changes.apply(&self.before)?;
        let params = changes.params(self.params)?;
        let algorithm = params.algorithm;
        let mut placement = Placement::whole(self.params, &self.before);
        let before = placement.clone();
        if params == self.params {
            placement.update(&after);
        } else if algorithm == self.params.algorithm {
            placement = Placement::whole(params, &after);
        } else {
            let joined = changes.join.iter().filter_map(Join::ring_name);
            after = after.with_ring_names(self.ring_names.clone().into_iter().chain(joined));
            placement = Placement::whole(params, &after);
        }
        if let Some(ring) = algorithm.ring() {
            self.check_ring(ring, &after, changes)?;
        }
        let mut plan = Plan::between(&before, &placement);
        let settled = plan.partitions.len();
        if let Some(committed) = &self.committed {
            plan.partitions = changed_partitions(committed, &placement, &self.down);
            let misplaced = committed_elsewhere(committed, &before);
            self.notes.extend(down_node_notes(&plan.partitions, &self.down));
            if misplaced > 0 {
                self.notes.push(format!(
                    "{misplaced} partitions are not yet at their desired owners, even without this change; the plan \
                     includes their moves"
                ));
            }
        }
        tracing::debug!(settled, listed = plan.partitions.len(), "plan");
        let replicas = usize::from(params.replicas);
        if !self.is_list {
            self.notes.extend(fewer_copies(self.params.replicas, params.replicas));
        }
        if after.nodes().len() < replicas && !self.is_list {
            let nodes = after.nodes().len();
            self.notes.push(format!(
                "{nodes} nodes cannot hold {replicas} replicas: partitions would have {nodes} owners"
            ));
        }
        let hashes = [self.params.algorithm, algorithm].map(Algorithm::key_hash_name);
        let rehashed = hashes[0] != hashes[1];
        // The first line of a plan for ordinary servers has this share.
        if rehashed && !self.is_list {
            self.notes.push(format!(
                "placement `{algorithm}` hashes keys by {} and not by {}: every partition gets other keys, and {:.0} % of \
                 all keys get another primary",
                hashes[1],
                hashes[0],
                100.0 * share_of_moved_keys(&before, &placement)
            ));
        }
        // Under another key hash, each partition has different keys, so a list of moved partitions would be misleading.
        let mut view = view::build(&plan, &self, &before, changes, !rehashed);
        let space_notes = view.nodes.iter().filter_map(|node| lack_of_space(node, &self.spare_bytes));
        view.notes.extend(space_notes.collect::<Vec<_>>());
        if self.is_list {
            let share = if rehashed {
                share_of_moved_keys(&before, &placement)
            } else {
                view.primaries_moved as f64 / f64::from(view.partitions)
            };
            view.keys_moved_percent = Some(100.0 * share);
        }
        Ok(view)
    }
}

impl PlanInput {
    /// Checks the nodes' names on the ring of another proxy.
    ///
    /// # Errors
    /// The ring cannot use a name, or two listed backends have the same place on the ring. The message names them.
    fn check_ring(&mut self, ring: ProxyRing, after: &Membership, changes: &Changes) -> Result<(), String> {
        for (id, name) in after.ring_names() {
            ring.check_name(name).map_err(|problem| format!("{id} has the ring name `{name}`: {problem}"))?;
        }
        match ring.check_distinct(after) {
            Err(problem) if self.is_list => return Err(problem.to_string()),
            Err(problem) => self.notes.push(problem.to_string()),
            Ok(()) => {}
        }
        let unnamed = changes.join.iter().filter(|join| join.ring_name.is_none());
        for Join { id, .. } in unnamed.filter(|_| ring != ProxyRing::HaProxy) {
            self.notes.push(format!(
                "{id} is placed by its id, because its address is unknown here; for an exact plan, add the text that `{}` \
                 will hash for it: `--join {id},ring_name=TEXT`",
                ring.name()
            ));
        }
        Ok(())
    }
}

/// The share of keys that get another primary if the key hash changes. The other keys get the same primary again by
/// chance.
fn share_of_moved_keys(before: &Placement, after: &Placement) -> f64 {
    let partitions = f64::from(before.params().partitions.get());
    let shares = |placement: &Placement| -> BTreeMap<NodeId, f64> {
        let ids = placement.membership().nodes().iter().map(|node| node.id.clone());
        ids.zip(placement.loads()).map(|(id, load)| (id, f64::from(load.primaries) / partitions)).collect()
    };
    let (before, after) = (shares(before), shares(after));
    let unmoved_shares = before.iter().map(|(id, share)| share * after.get(id).copied().unwrap_or(0.0));
    1.0 - unmoved_shares.sum::<f64>()
}

/// Whether the owners are the desired ones: the same primary and the same set of replicas. The order of the replicas
/// only decides which replica takes over first. A different order needs no move.
pub fn has_desired_owners(owners: &[&NodeId], desired: &[&NodeId]) -> bool {
    owners.first() == desired.first()
        && owners.len() == desired.len()
        && owners.iter().all(|owner| desired.contains(owner))
}

/// The partitions whose owners are not the desired ones.
///
/// If a partition must leave a node and a desired owner is `down`, a live node stands in for that owner.
fn changed_partitions(
    committed: &[Vec<NodeId>],
    placement: &Placement,
    down: &BTreeSet<NodeId>,
) -> Vec<PartitionMove> {
    let nodes = placement.membership().nodes().iter().map(|node| &node.id);
    let rows = committed.iter().zip(placement.rows()).enumerate();
    rows.filter_map(|(partition, (from, to))| {
        let partition = Partition(partition as u32);
        let current: Vec<&NodeId> = from.iter().collect();
        let desired: Vec<&NodeId> = to.iter().filter_map(|&index| placement.node_id(index)).collect();
        let interim_owners = stand_ins(partition, &current, &desired, nodes.clone(), |id| down.contains(id));
        let to = interim_owners.unwrap_or(desired);
        (!has_desired_owners(&current, &to)).then(|| PartitionMove {
            partition,
            from: from.clone(),
            to: to.into_iter().cloned().collect(),
        })
    })
    .collect()
}

fn committed_elsewhere(committed: &[Vec<NodeId>], placement: &Placement) -> usize {
    changed_partitions(committed, placement, &BTreeSet::new()).len()
}

/// A note about the disadvantage of fewer copies of each key.
fn fewer_copies(before: u8, after: u8) -> Option<String> {
    let consequence = match after {
        _ if after >= before => return None,
        1 => "a lost disk loses its keys, and requests for the keys of a node that is down get 503",
        2 => "a quorum is both copies: a key can be neither read nor written while one of its nodes is down",
        _ => return None,
    };
    Some(format!("with {} of each key, {consequence}", text::copies(after)))
}

/// One note for each node that is down and for which partitions must wait.
fn down_node_notes(moves: &[PartitionMove], down: &BTreeSet<NodeId>) -> Vec<String> {
    let count_waiting =
        |id: &NodeId| moves.iter().filter(|moved| moved.to.contains(id) && !moved.from.contains(id)).count();
    let counts = down.iter().map(|id| (id, count_waiting(id))).filter(|(_, count)| *count > 0);
    let notes = counts.map(|(id, count)| {
        format!(
            "{id} is down and receives nothing: {count} of these partitions wait for it; start it, or remove it for good with \
             `ringway evict {id}`"
        )
    });
    notes.collect()
}

/// A note about a node whose disk has too little space for the copies that it gains.
fn lack_of_space(node: &NodePlan, spare_bytes: &BTreeMap<String, u64>) -> Option<String> {
    let NodePlan { id, copies_gained, bytes_in, .. } = node;
    let spare = *spare_bytes.get(id)?;
    let is_short = *copies_gained > 0 && (spare == 0 || spare < *bytes_in);
    is_short.then(|| {
        format!(
            "the disk of {id} has space for {}, and this plan gives it {}: its partitions wait until there is \
             space; free some, or start another node",
            bytes(spare),
            bytes(*bytes_in)
        )
    })
}

/// The estimated duration of a plan. All nodes work in parallel, so it is the time that the slowest node needs at the
/// assumed rates.
fn duration(nodes: &[NodePlan], import_limits: &BTreeMap<String, u64>) -> Duration {
    let slowest = nodes.iter().map(|node| {
        let receive_rate = low_import_limit(node, import_limits).unwrap_or(ASSUMED_BYTES_PER_SECOND);
        let receive_seconds = node.bytes_in as f64 / receive_rate as f64;
        let send_seconds = node.bytes_out as f64 / ASSUMED_BYTES_PER_SECOND as f64;
        let handover_seconds =
            f64::from(node.copies_gained.max(node.copies_lost)) / ASSUMED_HANDOVERS_PER_SECOND as f64;
        receive_seconds.max(send_seconds) + handover_seconds
    });
    Duration::from_secs_f64(slowest.fold(0.0, f64::max))
}

/// A node's configured limit for incoming copies, if it is below the assumed rate.
fn low_import_limit(node: &NodePlan, import_limits: &BTreeMap<String, u64>) -> Option<u64> {
    import_limits.get(&node.id).copied().filter(|pace| (1..ASSUMED_BYTES_PER_SECOND).contains(pace))
}

/// Describes the assumptions of [`duration`] for people.
fn assumption(nodes: &[NodePlan], import_limits: &BTreeMap<String, u64>) -> String {
    let mut text = format!(
        "every node sends and takes {} and hands over {ASSUMED_HANDOVERS_PER_SECOND} partitions a second",
        bytes(ASSUMED_BYTES_PER_SECOND)
    );
    let receivers = nodes.iter().filter(|node| node.bytes_in > 0);
    let limited = receivers.filter_map(|node| Some((low_import_limit(node, import_limits)?, &node.id)));
    let mut limited: Vec<(u64, &String)> = limited.collect();
    limited.sort_unstable();
    if let Some((limit, id)) = limited.first() {
        let others = match limited.len() {
            1 => String::new(),
            count => format!("; {count} nodes have such a limit, {id} the lowest"),
        };
        let limit = bytes(*limit);
        text.push_str(&format!(", and {id} takes {limit} (by `ownership.import_bytes_per_second`){others}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_topology::{PartitionCount, PlacementNode, Weight};

    fn node(n: u32) -> PlacementNode {
        PlacementNode {
            id: format!("n{n}").parse().unwrap(),
            zone: "a".parse().unwrap(),
            weight: Weight::ONE,
        }
    }

    fn plan_input(nodes: u32) -> PlanInput {
        PlanInput {
            params: PlacementParams {
                partitions: PartitionCount::new(256).unwrap(),
                replicas: 3,
                epsilon_ppm: 50_000,
                algorithm: Algorithm::Balanced,
            },
            before: Membership::new((1..=nodes).map(node)),
            ring_names: RingNames::new(),
            is_list: false,
            committed: None,
            down: BTreeSet::new(),
            sizes: BTreeMap::new(),
            import_limits: BTreeMap::new(),
            spare_bytes: BTreeMap::new(),
            notes: Vec::new(),
        }
    }

    /// A cluster of five nodes. Every partition has its desired owners, and contains 10 keys of 100 bytes.
    fn settled() -> PlanInput {
        let mut input = plan_input(5);
        let placement = Placement::whole(input.params, &input.before);
        let owners = |row: &[_]| row.iter().filter_map(|&n| placement.node_id(n).cloned()).collect();
        input.committed = Some(placement.rows().map(owners).collect());
        input.sizes = (0..256).map(|p| (Partition(p), PartitionSize { bytes: 1_000, keys: 10 })).collect();
        input
    }

    fn drain(id: &str) -> Changes {
        Changes { drain: vec![id.parse().unwrap()], ..Changes::default() }
    }

    #[test]
    fn plan_names_the_nodes_whose_disk_lacks_space_for_their_new_copies() {
        let gained = |plan: &PlanView| plan.nodes.iter().find(|n| n.id == "n1").unwrap().bytes_in;
        let needed = gained(&settled().compute_plan(&drain("n2")).unwrap());
        for (spare, is_short) in [(0, true), (needed - 1, true), (needed, false)] {
            let mut input = settled();
            input.spare_bytes = [("n1".to_owned(), spare), ("n2".to_owned(), 0)].into();
            let plan = input.compute_plan(&drain("n2")).unwrap();
            let notes: Vec<_> = plan.notes.iter().filter(|note| note.contains("has space for")).collect();
            assert_eq!(notes.len(), usize::from(is_short), "{spare} of {needed} bytes: {notes:?}");
            assert!(notes.iter().all(|note| note.starts_with("the disk of n1 ")), "{notes:?}");
        }
    }

    #[test]
    fn plan_counts_bytes_and_keys_of_the_moved_copies() {
        let plan = settled().compute_plan(&drain("n2")).unwrap();
        assert_eq!(plan.bytes, plan.moved * 1_000);
        assert_eq!(plan.keys, plan.moved * 10);
        let sum = |field: fn(&NodePlan) -> u64| plan.nodes.iter().map(field).sum::<u64>();
        assert_eq!(sum(|n| n.bytes_in), plan.bytes);
        let drained = plan.nodes.iter().find(|n| n.id == "n2").unwrap();
        assert_eq!(sum(|n| n.bytes_out), plan.bytes, "what one takes another one sends");
        assert_eq!(Some(drained.copies_lost), drained.copies_before);
        for node in &plan.nodes {
            assert_eq!(node.peak_copies, node.copies_before.unwrap_or(0) + node.copies_gained);
            assert_eq!(node.peak_bytes, u64::from(node.peak_copies) * 1_000, "{}", node.id);
        }
        assert_eq!(plan.partitions_changed, plan.moves.len() as u64);
        assert!(plan.notes.is_empty(), "{:?}", plan.notes);
        assert!(plan.duration_seconds > 0.0 && plan.assumption.contains("takes 32.0 MiB"));
    }

    #[test]
    fn plan_to_replace_nginx_placement_states_the_percentage_of_keys_that_move() {
        let mut input = plan_input(4);
        input.params.algorithm = Algorithm::Ring(ProxyRing::Nginx);
        let placement = |name: &str| Changes { placement: Some(name.to_owned()), ..Changes::default() };
        let plan = input.compute_plan(&placement("balanced")).unwrap();
        // Each of the four nodes has about a quarter of the keys, so a key keeps its node with a chance of one in four.
        assert!(
            plan.notes.iter().any(|note| note.contains("by xxh3_64 and not by crc32")),
            "{:?}",
            plan.notes
        );
        assert!(plan.notes.iter().any(|note| note.contains(" 75 % of all keys")), "{:?}", plan.notes);
        assert!(plan.primaries_moved > 150 && plan.moves.is_empty(), "{}", plan.render());
        // With the same key hash, partitions keep their keys and are listed.
        let plan = settled().compute_plan(&placement("tokens")).unwrap();
        assert_eq!(plan.partitions_changed, plan.moves.len() as u64);
        assert!(plan.notes.is_empty(), "{:?}", plan.notes);
    }

    #[test]
    fn plan_to_add_a_backend_states_the_percentage_of_keys_that_move() {
        let mut input = plan_input(3);
        input.is_list = true;
        let join = Join { id: "n4".to_owned(), zone: "a".to_owned(), weight: 1, ring_name: None };
        let plan = input.compute_plan(&Changes { join: vec![join], ..Changes::default() }).unwrap();
        let percent = plan.keys_moved_percent.unwrap();
        assert!((20.0..30.0).contains(&percent), "a quarter of the keys get the new server, not {percent} %");
        let printed = plan.render();
        assert!(
            printed.lines().next().unwrap().contains(&format!(" {percent:.1} % of the keys")),
            "{printed}"
        );
        assert!(!printed.contains("copies"), "{printed}");
    }

    #[test]
    fn estimated_duration_of_a_plan_respects_the_configured_import_limit() {
        let drained = |limits: &[(&str, u64)]| {
            let mut input = settled();
            input.sizes.values_mut().for_each(|size| size.bytes = 32 << 20);
            input.import_limits = limits.iter().map(|(id, pace)| ((*id).to_owned(), *pace)).collect();
            input.compute_plan(&drain("n2")).unwrap()
        };
        let unlimited = drained(&[]);
        let taken = |plan: &PlanView, id: &str| plan.nodes.iter().find(|n| n.id == id).unwrap().clone();
        let n1 = taken(&unlimited, "n1");
        let handovers = f64::from(n1.copies_gained.max(n1.copies_lost)) / ASSUMED_HANDOVERS_PER_SECOND as f64;
        assert!(!unlimited.assumption.contains("import_bytes_per_second"), "{}", unlimited.assumption);

        let slow = drained(&[("n1", 1 << 20)]);
        let expected = n1.bytes_in as f64 / f64::from(1 << 20) + handovers;
        assert!(
            (slow.duration_seconds - expected).abs() < 1e-6,
            "{} s, not {expected}",
            slow.duration_seconds
        );
        assert!(
            slow.assumption.contains("and n1 takes 1.0 MiB (by `ownership.import"),
            "{}",
            slow.assumption
        );
        assert_eq!(slow.digest, unlimited.digest, "the pace changes nothing of what moves");

        let two = drained(&[("n1", 1 << 20), ("n3", 1 << 18)]);
        assert!(two.assumption.contains("2 nodes have such a limit, n3 the lowest"), "{}", two.assumption);
        assert!(two.duration_seconds > slow.duration_seconds);
        // A limit above the assumed rate changes nothing, and neither does the limit of a node that receives nothing.
        assert_eq!(drained(&[("n1", 1 << 40), ("n2", 1 << 20)]), unlimited);
    }

    #[test]
    fn plan_copies_no_partition_to_a_dead_node() {
        let plan = |down: &str| {
            let mut input = settled();
            input.down.extend(down.parse().ok());
            input.compute_plan(&drain("n2")).unwrap()
        };
        // Counts partitions that leave n2 and would be copied to n4.
        let to_n4 = |plan: &PlanView| {
            let holds = |owners: &[String], id: &str| owners.iter().any(|owner| owner == id);
            let leaves = plan.moves.iter().filter(|one| holds(&one.from, "n2"));
            leaves.filter(|one| holds(&one.to, "n4") && !holds(&one.from, "n4")).count()
        };
        let (whole, without) = (plan(""), plan("n4"));
        assert!(to_n4(&whole) > 0);
        assert_eq!(to_n4(&without), 0, "others stand in for it");
        let drained = without.nodes.iter().find(|node| node.id == "n2").unwrap();
        assert_eq!(Some(drained.copies_lost), drained.copies_before, "everything leaves n2 nevertheless");

        // After a change of weights, the partitions wait for n4 instead of moving to another node.
        let mut input = settled();
        input.down.extend("n4".parse::<NodeId>().ok());
        let heavier = Changes { weight: [("n4".to_owned(), 2)].into(), ..Changes::default() };
        let plan = input.compute_plan(&heavier).unwrap();
        let blocking: Vec<_> =
            plan.blocked_by.iter().map(|node| (node.node.as_str(), node.copies > 0)).collect();
        assert_eq!(blocking, [("n4", true)]);
        assert!(without.blocked_by.is_empty(), "{:?}", without.blocked_by);
        assert!(
            plan.notes.iter().any(|note| note.contains("n4 is down and receives nothing")),
            "{:?}",
            plan.notes
        );
    }

    #[test]
    fn digest_of_a_drain_plan_changes_if_a_partition_gets_a_new_primary() {
        let calm = settled().compute_plan(&drain("n2")).unwrap();
        assert_eq!(settled().compute_plan(&drain("n2")).unwrap().digest, calm.digest);
        assert_ne!(settled().compute_plan(&drain("n3")).unwrap().digest, calm.digest);

        let mut reordered = settled();
        reordered.committed.as_mut().unwrap().iter_mut().for_each(|owners| owners.swap(1, 2));
        let reordered = reordered.compute_plan(&drain("n2")).unwrap();
        assert!(reordered.notes.is_empty(), "nothing moves for the order of replicas: {:?}", reordered.notes);

        let mut moved_on = settled();
        let committed = moved_on.committed.as_mut().unwrap();
        let taken_over = committed.iter().position(|owners| owners[0].as_str() == "n4").unwrap();
        committed[taken_over].swap(0, 1);
        let other = moved_on.compute_plan(&drain("n2")).unwrap();
        assert_ne!(other.digest, calm.digest, "a takeover makes it another plan");
        assert!(other.notes[0].starts_with("1 partitions are not yet"), "{:?}", other.notes);
        let listed = other.moves.iter().find(|one| one.partition == taken_over as u32).unwrap();
        assert_eq!(listed.from[1], "n4");
    }

    #[test]
    fn plan_reports_partitions_of_unknown_size() {
        let mut input = settled();
        input.sizes.retain(|partition, _| partition.0 < 200);
        let plan = input.compute_plan(&drain("n2")).unwrap();
        assert!(plan.sizes_unknown > 0);
        assert!(plan.notes.iter().any(|note| note.contains("sizes")), "{:?}", plan.notes);
    }
}
