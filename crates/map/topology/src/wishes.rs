//! The desired placement that a node works towards. The control plane computes it, and the ownership protocol acts on it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ids::{Owner, Partition};

/// The desired placement, and the owners that can take part in moves. Only the primary of a partition acts on it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Wishes {
    /// The desired owners, primary first, of each partition whose owners should change.
    pub owners: BTreeMap<Partition, Arc<[Owner]>>,
    /// Owners that are alive and ready. A move waits until its new primary, all joiners and a majority of the new
    /// owners are among them.
    pub eligible: BTreeSet<Owner>,
    /// Owners that reported a full, slow or failing disk, or repeated crashes. They lead no partition that another owner
    /// can lead.
    pub impaired: BTreeSet<Owner>,
    /// Whether an operator has paused moves to the desired owners: none starts, and moves in progress continue. Moves
    /// away from a stopping node or an unhealthy disk, and moves that unseal an owner, still start.
    pub paused: bool,
    /// Whether this node is stopping: it hands every partition that it leads to another owner, whatever placement is
    /// desired.
    pub stopping: bool,
}

impl Wishes {
    /// The partitions whose desired owners differ from those in `previous`; `None` when the change concerns all
    /// partitions.
    ///
    /// *Cost*: one pass over both placements. This runs often while thousands of partitions move, because each
    /// completed move changes the desired placement.
    #[must_use]
    pub fn changed_since(&self, previous: &Self) -> Option<BTreeSet<Partition>> {
        let flags = |desired: &Self| (desired.paused, desired.stopping);
        if flags(self) != flags(previous)
            || self.eligible != previous.eligible
            || self.impaired != previous.impaired
        {
            return None;
        }
        let mut changed = BTreeSet::new();
        let (mut new, mut old) = (self.owners.iter().peekable(), previous.owners.iter().peekable());
        loop {
            let order = match (new.peek(), old.peek()) {
                (None, None) => return Some(changed),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((new, _)), Some((old, _))) => new.cmp(old),
            };
            let added = if order.is_le() { new.next() } else { None };
            let removed = if order.is_ge() { old.next() } else { None };
            if added != removed {
                changed.extend(added.or(removed).map(|(partition, _)| *partition));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{NodeId, StoreId};

    fn owner(n: u32) -> Owner {
        Owner { node: NodeId::new(&format!("n{n}")).unwrap(), store: StoreId(n.into()) }
    }

    fn desired(owners: &[(u32, u32)]) -> Wishes {
        let owners = owners.iter().map(|(partition, n)| (Partition(*partition), [owner(*n)].into()));
        Wishes { owners: owners.collect(), ..Wishes::default() }
    }

    #[test]
    fn desired_placement_diff_lists_only_changed_partitions() {
        let before = desired(&[(1, 1), (2, 1), (3, 1), (5, 1)]);
        let changed = |now: &Wishes| {
            now.changed_since(&before).map(|all| all.into_iter().map(|Partition(p)| p).collect::<Vec<_>>())
        };
        assert_eq!(changed(&before.clone()), Some(vec![]));
        assert_eq!(changed(&desired(&[])), Some(vec![1, 2, 3, 5]));
        assert_eq!(changed(&desired(&[(0, 1), (1, 1), (2, 2), (5, 1), (9, 1)])), Some(vec![0, 2, 3, 9]));
        assert_eq!(changed(&Wishes { paused: true, ..before.clone() }), None);
        assert_eq!(changed(&Wishes { stopping: true, ..before.clone() }), None);
        assert_eq!(changed(&Wishes { eligible: [owner(1)].into(), ..before.clone() }), None);
    }
}
