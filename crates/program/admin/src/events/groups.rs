//! Events of many partitions, counted together: after a crash, hundreds of partitions get another primary within a
//! second.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// Largest number of groups that are kept.
const GROUPS_MAX: usize = 64;
/// An event joins the last group of its kind if it happens at most this many milliseconds after that
/// group's last event.
const GAP_MS: u64 = 5_000;
/// Largest number of nodes that a group counts separately.
const NODES_MAX: usize = 1_024;
/// Largest number of nodes that a response lists for each group.
const NODES_SHOWN_MAX: usize = 8;

/// Events of one kind that happened to many partitions at about the same time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupView {
    /// `takeover`: partitions got another primary, because the old one was down or handed them over. `moved`:
    /// partitions moved towards their desired owners.
    pub kind: String,
    /// Time of the first event in milliseconds since 1970.
    pub at_ms: u64,
    /// Time of the last event in milliseconds since 1970. It grows while the group lasts.
    pub to_ms: u64,
    /// Number of takeovers or moves. A partition that changes hands twice counts twice.
    pub count: u64,
    /// Number of nodes that gained partitions.
    pub nodes: usize,
    /// The nodes that gained the most partitions, with the number of partitions that each node gained.
    pub by: BTreeMap<String, u64>,
}

/// The last groups, oldest first.
#[derive(Debug, Default)]
pub(super) struct Groups(VecDeque<Group>);

#[derive(Debug)]
struct Group {
    kind: &'static str,
    at_ms: u64,
    to_ms: u64,
    count: u64,
    by: BTreeMap<String, u64>,
}

impl Groups {
    /// Counts events that happened between two times.
    pub(super) fn add(
        &mut self,
        kind: &'static str,
        (at_ms, to_ms): (u64, u64),
        counts: impl IntoIterator<Item = (String, u64)>,
    ) {
        let is_same = |group: &&mut Group| group.kind == kind && at_ms <= group.to_ms + GAP_MS;
        if self.0.iter_mut().rev().find(|group| group.kind == kind).filter(is_same).is_none() {
            if self.0.len() == GROUPS_MAX {
                self.0.pop_front();
            }
            self.0.push_back(Group { kind, at_ms, to_ms, count: 0, by: BTreeMap::new() });
        }
        let Some(group) = self.0.iter_mut().rev().find(|group| group.kind == kind) else { return };
        group.to_ms = to_ms;
        for (node, count) in counts {
            group.count += count;
            if group.by.len() < NODES_MAX || group.by.contains_key(&node) {
                *group.by.entry(node).or_default() += count;
            }
        }
    }

    pub(super) fn view(&self) -> Vec<GroupView> {
        self.0.iter().map(Group::view).collect()
    }
}

impl Group {
    fn view(&self) -> GroupView {
        let mut most: Vec<(&String, &u64)> = self.by.iter().collect();
        most.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        let shown = most.into_iter().take(NODES_SHOWN_MAX);
        GroupView {
            kind: self.kind.to_owned(),
            at_ms: self.at_ms,
            to_ms: self.to_ms,
            count: self.count,
            nodes: self.by.len(),
            by: shown.map(|(node, count)| (node.clone(), *count)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_one_kind_that_are_close_in_time_form_one_group() {
        let mut groups = Groups::default();
        let counts = |of: &[(&str, u64)]| of.iter().map(|(id, n)| ((*id).to_owned(), *n)).collect::<Vec<_>>();
        groups.add("takeover", (1_000, 2_000), counts(&[("n1", 3), ("n2", 5)]));
        groups.add("moved", (2_000, 3_000), counts(&[("n4", 1)]));
        groups.add("takeover", (3_000, 4_000), counts(&[("n1", 4)]));
        groups.add("takeover", (60_000, 61_000), counts(&[("n1", 1)]));
        let views = groups.view();
        let shown: Vec<_> = views.iter().map(|v| (v.kind.as_str(), v.at_ms, v.to_ms, v.count)).collect();
        let expected =
            [("takeover", 1_000, 4_000, 12), ("moved", 2_000, 3_000, 1), ("takeover", 60_000, 61_000, 1)];
        assert_eq!(shown, expected);
        assert_eq!(views[0].by, [("n1".to_owned(), 7), ("n2".to_owned(), 5)].into());
    }

    #[test]
    fn number_of_event_groups_and_of_their_nodes_is_limited() {
        let mut groups = Groups::default();
        for n in 0..GROUPS_MAX as u64 + 1 {
            groups.add("moved", (n * 100_000, n * 100_000), (0..2_000).map(|id| (format!("n{id}"), 1)));
        }
        let views = groups.view();
        assert_eq!((views.len(), views[0].at_ms), (GROUPS_MAX, 100_000));
        assert_eq!((views[0].count, views[0].nodes, views[0].by.len()), (2_000, NODES_MAX, NODES_SHOWN_MAX));
    }
}
