//! Substitutes for nodes that are down, in partitions that have to leave another node.
//!
//! A node that is down keeps its copies until it is replaced, and receives no new ones. A partition that should move to
//! such a node only for balance waits until the node is back. A partition that has to leave another node does not wait:
//! a live node stands in, and the copy moves on when the missing node is back.

use ringway_topology::{NodeId, Partition};

/// The temporary owners of a partition in place of the `desired` ones. `None` when nothing is substituted: the
/// partition need not leave any node, all nodes that would receive a copy are alive, or no live node can stand in.
///
/// `nodes` are the nodes that take part in the placement. If none of them can stand in for a missing node, the
/// missing node remains a desired owner, and the move waits for it.
///
/// *Cost*: at most one pass over `nodes` per current owner and per missing one; none while no desired owner is down.
pub fn stand_ins<'n>(
    partition: Partition,
    current: &[&NodeId],
    desired: &[&'n NodeId],
    nodes: impl Iterator<Item = &'n NodeId> + Clone,
    is_away: impl Fn(&NodeId) -> bool,
) -> Option<Vec<&'n NodeId>> {
    let is_missing = |id: &NodeId| is_away(id) && !current.contains(&id);
    if !desired.iter().any(|id| is_missing(id))
        || current.iter().all(|id| nodes.clone().any(|node| node == *id))
    {
        return None;
    }
    let mut owners = desired.to_vec();
    for index in 0..owners.len() {
        if !is_missing(owners[index]) {
            continue;
        }
        let candidates = nodes.clone().filter(|id| !is_away(id) && !owners.contains(id));
        // Prefer a node that already has a copy, as it needs no transfer.
        let best = candidates.max_by_key(|id| (current.contains(id), score(partition, id)));
        if let Some(best) = best {
            owners[index] = best;
        }
    }
    (owners != desired).then_some(owners)
}

/// A hash that spreads partitions over nodes (FNV-1a). Members need not agree on it, because only the primary of a
/// partition acts.
fn score(partition: Partition, id: &NodeId) -> u64 {
    let bytes = partition.0.to_be_bytes().into_iter().chain(id.as_str().bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    hash ^ (hash >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids<const N: usize>(names: [&str; N]) -> Vec<NodeId> {
        names.iter().map(|name| NodeId::new(name).unwrap()).collect()
    }

    #[test]
    fn partition_of_a_leaving_node_moves_to_a_live_node_if_its_desired_owner_is_down() {
        let all = ids(["n1", "n2", "n3", "n4", "n5"]);
        let rows = |current: [usize; 3], desired: [usize; 3], leaving: usize, away: &[usize]| {
            let [current, desired] = [current, desired].map(|row| row.map(|n| &all[n - 1]));
            let participants = all.iter().filter(|id| **id != all[leaving - 1]);
            let is_away = |id: &NodeId| away.iter().any(|n| all[n - 1] == *id);
            let owners = stand_ins(Partition(7), &current, &desired, participants, is_away);
            owners.map(|owners| owners.iter().map(|id| id.as_str().to_owned()).collect::<Vec<_>>())
        };
        let named = |names: [&str; 3]| Some(names.map(str::to_owned).to_vec());
        // n1 leaves. n3 should receive a copy but is down.
        assert_eq!(rows([1, 2, 4], [2, 3, 4], 1, &[3]), named(["n2", "n5", "n4"]));
        assert_eq!(rows([1, 2, 5], [2, 3, 4], 1, &[3]), named(["n2", "n5", "n4"]), "n5 has a copy already");
        assert_eq!(rows([1, 2, 4], [2, 3, 4], 1, &[]), None, "no node is down");
        assert_eq!(rows([1, 2, 3], [2, 3, 4], 1, &[3]), None, "n3 has a copy already");
        assert_eq!(rows([1, 2, 4], [2, 3, 4], 5, &[3]), None, "no owner has to be replaced");
        assert_eq!(rows([1, 2, 4], [2, 3, 4], 1, &[3, 5]), None, "no live node can stand in");
    }
}
