//! A member's neighbours, and the spanning tree among them. Both follow from the member list alone, so members with
//! equal lists agree on them without a message.

use std::collections::VecDeque;

use ringway_base::mix;

/// Number of rings through all members. A member is linked to its two neighbours on each ring, so a join or a crash
/// changes the links of at most six members. Three rings connect any two of 1,024 members by about six links.
const RINGS: usize = 3;
/// Largest number of neighbours.
pub(crate) const LINKS_MAX: usize = 2 * RINGS;

/// A neighbour of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Neighbour {
    /// Index in the member list.
    pub(crate) index: usize,
    /// Whether the link to this neighbour is an edge of the spanning tree.
    pub(crate) is_in_tree: bool,
}

/// The neighbours of the member at index `own`. `members` has the hashes of all ids, in any order.
///
/// *Cost*: O(n log n).
pub(crate) fn neighbours(members: &[u64], own: usize) -> Vec<Neighbour> {
    let graph = graph(members);
    let root = (0..members.len()).min_by_key(|index| members[*index]).unwrap_or(own);
    let parents = breadth_first_parents(&graph, root);
    let mut others: Vec<usize> = graph[own].into_iter().filter(|index| *index != own).collect();
    others.sort_unstable();
    others.dedup();
    let is_in_tree = |index: usize| parents[index] == Some(own) || parents[own] == Some(index);
    others.into_iter().map(|index| Neighbour { index, is_in_tree: is_in_tree(index) }).collect()
}

/// The neighbours of every member. A row may repeat a neighbour, or name its own member.
fn graph(members: &[u64]) -> Vec<[usize; LINKS_MAX]> {
    let count = members.len();
    if count <= LINKS_MAX + 1 {
        // Rings would leave some members of a small group with two neighbours.
        return (0..count).map(|index| std::array::from_fn(|step| (index + step + 1) % count)).collect();
    }
    let mut graph = vec![[0; LINKS_MAX]; count];
    for ring in 0..RINGS {
        let positions = members.iter().map(|hash| mix(hash.wrapping_add(ring as u64)));
        let mut order: Vec<(u64, usize)> = positions.zip(0..).collect();
        order.sort_unstable_by_key(|(position, _)| *position);
        for ((_, member), (_, next)) in order.iter().zip(order.iter().cycle().skip(1)) {
            graph[*member][2 * ring] = *next;
            graph[*next][2 * ring + 1] = *member;
        }
    }
    graph
}

fn breadth_first_parents(graph: &[[usize; LINKS_MAX]], root: usize) -> Vec<Option<usize>> {
    let mut parents = vec![None; graph.len()];
    parents[root] = Some(root);
    let mut queue = VecDeque::from([root]);
    while let Some(member) = queue.pop_front() {
        for neighbour in graph[member] {
            if parents[neighbour].is_none() {
                parents[neighbour] = Some(member);
                queue.push_back(neighbour);
            }
        }
    }
    parents
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// All directed links, and whether they are in the tree. Each member has the list in another order.
    fn links(count: u64) -> BTreeSet<(u64, u64, bool)> {
        let mut members: Vec<u64> = (0..count).map(mix).collect();
        let mut links = BTreeSet::new();
        for _ in 0..count {
            members.rotate_left(1);
            links.extend(
                neighbours(&members, 0).iter().map(|it| (members[0], members[it.index], it.is_in_tree)),
            );
        }
        links
    }

    #[test]
    fn members_agree_on_their_links_and_on_one_shallow_spanning_tree() {
        for count in (1..40).chain([500]) {
            let links = links(count);
            assert!(links.iter().all(|(a, b, is_in_tree)| links.contains(&(*b, *a, *is_in_tree))), "{count}");
            let edges: Vec<_> = links.iter().filter(|(_, _, is_in_tree)| *is_in_tree).collect();
            assert_eq!(edges.len() as u64, 2 * (count - 1));
            let mut reached = BTreeSet::from([mix(0)]);
            for _ in 0..12 {
                let next: Vec<u64> =
                    edges.iter().filter(|it| reached.contains(&it.0)).map(|it| it.1).collect();
                reached.extend(next);
            }
            assert_eq!(reached.len() as u64, count, "12 hops reach every member");
        }
    }

    #[test]
    fn join_ends_at_most_one_link_on_each_ring() {
        let pairs = |count| links(count).into_iter().map(|(a, b, _)| (a, b)).collect::<BTreeSet<_>>();
        for count in 8..40 {
            assert!(pairs(count).difference(&pairs(count + 1)).count() <= 2 * RINGS, "{count}");
        }
    }
}
