//! Decides whether a history of one key is linearizable (Herlihy & Wing 1990), and what the key may hold afterwards.
//!
//! The history is a *window*: no operation is in flight at its start and at its end. A long history is therefore
//! checked window by window. Each check starts with the contents that the previous window may have left.
//!
//! Values are unique, so a read identifies the write that it saw. A linearization is then a sequence of *clusters*: a
//! write directly followed by its reads. Cluster A must come before B exactly when some operation of A was answered
//! before some operation of B was invoked. This relation decides the question in O(n log n): Gibbons & Korach, *Testing
//! Shared Memories* (SIAM J. Comput. 1997), §4.2, "zones". A successful conditional write directly follows the cluster
//! that it expected, so the two are merged into one cluster with several values.
//!
//! An absent value is not unique, because every delete leaves the same state, and a refused condition does not tell
//! what the key held. Windows with absent values or refused conditions need a search: Wing & Gong (1993) with the
//! memory of visited states by Lowe (2017), as in the checker porcupine. Two properties of unique values make the
//! search smaller: a value is not overwritten while reads of it are still to come, and a cluster starts only when no
//! other operation must come before its last read. The search gives up after `STEPS_MAX` states.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Content, Op};
use crate::search::{self, SearchResult};

/// A possible content of a key, and how many deletes of unknown outcome must have taken effect for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Possible {
    pub(crate) content: Content,
    pub(crate) deletes_used: u32,
}

/// The result for a window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The window is linearizable, and the key holds one of these contents afterwards.
    Linearizable(Vec<Possible>),
    /// The window is not linearizable.
    Violated,
    /// The search gave up.
    Undecided,
}

/// Checks a window.
///
/// `ops` are the operations that certainly took effect: all answered ones, and unanswered writes whose value was read.
/// `deletes` are the invocation times, in ascending order, of all deletes of the key with an unknown outcome.
///
/// *Cost*: O(n log n) for each distinguishable start, if the window needs no search. Otherwise it is exponential in the
/// number of concurrent deletes in the worst case, with an upper limit.
pub(crate) fn check(start: &[Possible], ops: &[Op], deletes: &[u64]) -> Verdict {
    let seen = observed_contents(ops);
    let writes = ops.iter().any(Op::mutates);
    let by_search = needs_search(ops);
    let mut finals: BTreeMap<Content, u32> = BTreeMap::new();
    // Starting values that no operation mentions lead to the same result if they used equally many deletes, so only one
    // of them is checked.
    let mut checked: BTreeMap<u32, Vec<Content>> = BTreeMap::new();
    for from in start {
        let is_unobserved = matches!(from.content, Content::Value(_)) && !seen.contains(&from.content);
        let ends = match (is_unobserved, checked.get(&from.deletes_used)) {
            (true, Some(ends)) if ends.is_empty() || writes => continue,
            (true, Some(_)) => vec![Possible { content: from.content, deletes_used: from.deletes_used }],
            _ => {
                let ends = if by_search {
                    match search::ends(*from, ops, deletes) {
                        SearchResult::Ends(ends) => ends,
                        SearchResult::GaveUp => return Verdict::Undecided,
                    }
                } else {
                    let used = from.deletes_used;
                    let possible = |content| Possible { content, deletes_used: used };
                    clusters_end(from.content, ops).into_iter().map(possible).collect()
                };
                if is_unobserved {
                    checked.insert(from.deletes_used, ends.iter().map(|end| end.content).collect());
                }
                ends
            }
        };
        for end in ends {
            let used = finals.entry(end.content).or_insert(end.deletes_used);
            *used = end.deletes_used.min(*used);
        }
    }
    if finals.is_empty() {
        return Verdict::Violated;
    }
    let possible = |(content, deletes_used)| Possible { content, deletes_used };
    Verdict::Linearizable(finals.into_iter().map(possible).collect())
}

/// Every content that an operation has read or required.
fn observed_contents(ops: &[Op]) -> BTreeSet<Content> {
    ops.iter()
        .filter_map(|op| match op.action {
            Action::Read(content) | Action::Unmet(content) => Some(content),
            Action::Write { expects, .. } => expects,
            Action::Delete | Action::Refused(_) => None,
        })
        .collect()
}

/// Whether the window has an operation without a unique value. Only a search can find the place of such an operation in
/// the order.
fn needs_search(ops: &[Op]) -> bool {
    ops.iter().any(|op| {
        matches!(
            op.action,
            Action::Delete
                | Action::Unmet(_)
                | Action::Read(Content::Absent)
                | Action::Write { expects: Some(Content::Absent), .. }
        )
    })
}

/// The operations on one value, or on a chain of values: the time of the first answer, and of the last invocation.
#[derive(Debug, Clone, Copy)]
struct Cluster {
    first_answered: u64,
    last_invoked: u64,
    /// The last value of the chain.
    last: Content,
}

impl Cluster {
    /// Whether this cluster must come before the other.
    fn precedes(&self, other: &Self) -> bool {
        self.first_answered < other.last_invoked
    }

    fn is_forward(&self) -> bool {
        self.first_answered < self.last_invoked
    }
}

/// What the key may hold after a window in which every read identifies its write. Empty if the window is not
/// linearizable from `start`.
pub(crate) fn clusters_end(start: Content, ops: &[Op]) -> Vec<Content> {
    let Some(clusters) = clusters(start, ops) else { return Vec::new() };
    if !zones_agree(&clusters) {
        return Vec::new();
    }
    // A cluster can be last if no operation of another cluster was invoked after its first answer.
    let mut invoked: Vec<u64> = clusters.iter().map(|cluster| cluster.last_invoked).collect();
    invoked.sort_unstable();
    let latest = invoked.last().copied().unwrap_or(0);
    let second = invoked.iter().rev().nth(1).copied().unwrap_or(0);
    let latest_of_others = |cluster: &Cluster| if cluster.last_invoked == latest { second } else { latest };
    clusters
        .iter()
        .filter(|cluster| cluster.first_answered >= latest_of_others(cluster))
        .map(|cluster| cluster.last)
        .collect()
}

/// Groups the operations by value, and merges chains of conditional writes. `None` if a value was read that was never
/// written, or before it was written, or if two conditional writes replaced the same value.
fn clusters(start: Content, ops: &[Op]) -> Option<Vec<Cluster>> {
    // The initial content counts as written before all operations.
    let mut single: BTreeMap<Content, (Cluster, Option<Content>, u64)> = BTreeMap::new();
    single.insert(start, (Cluster { first_answered: 0, last_invoked: 0, last: start }, None, 0));
    for op in ops {
        if let Action::Write { value, expects } = op.action {
            let last = Content::Value(value);
            let cluster = Cluster { first_answered: op.answered, last_invoked: op.invoked, last };
            if single.insert(last, (cluster, expects, op.invoked)).is_some() {
                return None;
            }
        }
    }
    for op in ops {
        if let Action::Read(content) = op.action {
            let (cluster, _, written) = single.get_mut(&content)?;
            if op.answered < *written {
                return None;
            }
            cluster.first_answered = cluster.first_answered.min(op.answered);
            cluster.last_invoked = cluster.last_invoked.max(op.invoked);
        }
    }
    let mut next: BTreeMap<Content, Content> = BTreeMap::new();
    for (content, (_, expects, _)) in &single {
        if let Some(expected) = expects
            && (!single.contains_key(expected) || next.insert(*expected, *content).is_some())
        {
            return None;
        }
    }
    let mut merged = Vec::new();
    let mut visited = 0;
    for (cluster, expects, _) in single.values() {
        if expects.is_some() {
            continue;
        }
        let mut chain = *cluster;
        visited += 1;
        while let Some((link, _, _)) = next.get(&chain.last).and_then(|content| single.get(content)) {
            if link.precedes(&chain) {
                return None;
            }
            chain.first_answered = chain.first_answered.min(link.first_answered);
            chain.last_invoked = chain.last_invoked.max(link.last_invoked);
            chain.last = link.last;
            visited += 1;
        }
        merged.push(chain);
    }
    // Conditional writes that expect each other in a circle belong to no chain.
    (visited == single.len()).then_some(merged)
}

/// Whether the clusters can be ordered. They can if no two clusters must each come before the other.
///
/// The zone of a cluster is the time between its first answer and its last invocation. The zone is *forward* if the
/// answer comes first, and *backward* otherwise. Two clusters must each come before the other if their forward zones
/// overlap, or if the backward zone of one is inside the forward zone of the other. Forward zones that do not overlap
/// are in order, so only one of them can contain a given backward zone. A longer cycle always contains such a pair.
fn zones_agree(clusters: &[Cluster]) -> bool {
    let mut forward: Vec<&Cluster> = clusters.iter().filter(|cluster| cluster.is_forward()).collect();
    forward.sort_unstable_by_key(|cluster| (cluster.first_answered, cluster.last_invoked));
    if forward.windows(2).any(|pair| pair[1].precedes(pair[0])) {
        return false;
    }
    clusters.iter().filter(|cluster| !cluster.is_forward()).all(|cluster| {
        let before = forward.partition_point(|zone| zone.first_answered < cluster.last_invoked);
        before == 0 || !cluster.precedes(forward[before - 1])
    })
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
