//! The paths and keys of a move that the target may lack, and the copies that are under way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use ringway_topology::Partition;

use crate::io::Io;
use crate::task::{Key, Path};

#[derive(Debug)]
pub(super) struct Backlog {
    /// The partitions that are not switched yet.
    partitions: BTreeMap<Partition, PartitionBacklog>,
    /// The partitions with waiting paths. They take turns, beginning after `last_turn`.
    waiting: BTreeSet<Partition>,
    last_turn: Partition,
    path_count: usize,
    /// The keys whose paths must be listed.
    keys: Queue<(Partition, Key)>,
}

#[derive(Debug, Default)]
struct PartitionBacklog {
    paths: Queue<Path>,
    /// A path has one copy at a time, because two could overtake each other.
    copying: BTreeSet<Path>,
    /// [`CopyHeader::fence`](crate::CopyHeader::fence).
    fence: u64,
    /// No copy begins before this time, after a failed one.
    copy_at: Duration,
}

/// The copy that begins next.
pub(super) struct NextCopy {
    pub(super) partition: Partition,
    pub(super) path: Path,
    pub(super) fence: u64,
}

/// First in, first out, and each item once. So a hot path starves no other one.
#[derive(Debug)]
struct Queue<T> {
    order: VecDeque<T>,
    items: BTreeSet<T>,
}

impl Backlog {
    pub(super) fn new(partitions: &BTreeSet<Partition>) -> Self {
        Self {
            partitions: partitions
                .iter()
                .map(|partition| (*partition, PartitionBacklog::default()))
                .collect(),
            waiting: BTreeSet::new(),
            last_turn: Partition(0),
            path_count: 0,
            keys: Queue::default(),
        }
    }

    /// The number of paths and keys that wait.
    pub(super) fn len(&self) -> usize {
        self.path_count + self.keys.order.len()
    }

    pub(super) fn path_count(&self) -> usize {
        self.path_count
    }

    pub(super) fn paths_waiting_in(&self, partition: Partition) -> usize {
        self.partitions.get(&partition).map_or(0, |backlog| backlog.paths.order.len())
    }

    /// Whether a path of a partition waits or is being copied.
    pub(super) fn has_path_in(&self, partition: Partition) -> bool {
        let backlog = &self.partitions[&partition];
        !backlog.paths.order.is_empty() || !backlog.copying.is_empty()
    }

    pub(super) fn has_key_in(&self, partition: Partition) -> bool {
        let first_key = self.keys.items.range((partition, Key::default())..).next();
        first_key.is_some_and(|(of_key, _)| *of_key == partition)
    }

    pub(super) fn add_path(&mut self, partition: Partition, path: Path) {
        let Some(backlog) = self.partitions.get_mut(&partition) else { return };
        if backlog.paths.push(path) {
            self.path_count += 1;
            self.waiting.insert(partition);
        }
    }

    pub(super) fn add_key(&mut self, partition: Partition, key: Key) {
        if self.partitions.contains_key(&partition) {
            self.keys.push((partition, key));
        }
    }

    pub(super) fn next_key(&mut self) -> Option<(Partition, Key)> {
        self.keys.take_first(|_| true)
    }

    /// Begins the copy of a path. With `only`, the path is in one of these partitions.
    pub(super) fn begin_copy(&mut self, io: &mut Io, only: Option<&BTreeSet<Partition>>) -> Option<NextCopy> {
        let begin = |&partition: &Partition| {
            let PartitionBacklog { paths, copying, fence, copy_at } = self.partitions.get_mut(&partition)?;
            if !io.is_due(*copy_at) {
                return None;
            }
            let path = paths.take_first(|path| !copying.contains(path))?;
            copying.insert(path.clone());
            Some(NextCopy { partition, path, fence: *fence })
        };
        let copy = match only {
            Some(only) => only.intersection(&self.waiting).find_map(begin)?,
            None => {
                let later = self.waiting.range((Bound::Excluded(self.last_turn), Bound::Unbounded));
                later.chain(self.waiting.range(..=self.last_turn)).find_map(begin)?
            }
        };
        self.path_count -= 1;
        self.last_turn = copy.partition;
        if self.paths_waiting_in(copy.partition) == 0 {
            self.waiting.remove(&copy.partition);
        }
        Some(copy)
    }

    pub(super) fn finish_copy(&mut self, partition: Partition, path: &Path) {
        if let Some(backlog) = self.partitions.get_mut(&partition) {
            backlog.copying.remove(path);
        }
    }

    /// Repeats a failed copy, behind a higher fence.
    pub(super) fn repeat_copy(&mut self, partition: Partition, path: Path, at: Duration) {
        let Some(backlog) = self.partitions.get_mut(&partition) else { return };
        backlog.fence += 1;
        backlog.copy_at = at;
        self.add_path(partition, path);
    }

    /// Forgets a partition that is switched, or stays.
    pub(super) fn remove(&mut self, partition: Partition) {
        self.path_count -= self.paths_waiting_in(partition);
        self.partitions.remove(&partition);
        self.waiting.remove(&partition);
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { order: VecDeque::new(), items: BTreeSet::new() }
    }
}

impl<T: Ord + Clone> Queue<T> {
    /// Returns whether the item is new.
    fn push(&mut self, item: T) -> bool {
        let is_new = self.items.insert(item.clone());
        if is_new {
            self.order.push_back(item);
        }
        is_new
    }

    fn take_first(&mut self, is_wanted: impl Fn(&T) -> bool) -> Option<T> {
        let at = self.order.iter().position(is_wanted)?;
        let item = self.order.remove(at)?;
        self.items.remove(&item);
        Some(item)
    }
}
