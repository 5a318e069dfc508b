//! Backends that bring their partitions with them, as the nodes of a Redis Cluster do.

use std::ops::RangeInclusive;

use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, NodeIndex};

use super::Backend;
use super::list::BackendEntry;

impl Backend {
    /// The same backend as the owner of exactly these partitions. If all listed backends have partitions, no placement runs.
    #[must_use]
    pub fn with_partitions(mut self, ranges: &[RangeInclusive<u32>]) -> Self {
        self.facts.partitions = Some(ranges.iter().map(|range| (*range.start(), *range.end())).collect());
        self
    }

    /// The partitions that the backend brings with it. `None`: the placement decides.
    #[must_use]
    pub fn partitions(&self) -> Option<Vec<RangeInclusive<u32>>> {
        Some(self.facts.partitions.as_ref()?.iter().map(|(first, last)| *first..=*last).collect())
    }
}

/// The owners of all partitions. `None` if the placement must decide. `entries` are in the order of the map's nodes.
pub(super) fn claims<'a>(
    settings: &ClusterSettings,
    entries: impl Iterator<Item = &'a BackendEntry>,
) -> Option<ClaimTable> {
    let listed = (0..).map(NodeIndex).zip(entries).filter(|(_, entry)| entry.missing_since.is_none());
    let fixed = listed.map(|(index, entry)| Some((index, entry.backend.partitions()?)));
    let fixed: Vec<_> = fixed.collect::<Option<_>>()?;
    // All backends of the router's own zone may be missing.
    if fixed.is_empty() {
        return None;
    }
    let mut owners = vec![None; settings.partitions.get() as usize];
    for (index, ranges) in fixed {
        for range in ranges {
            owners.get_mut(*range.start() as usize..=*range.end() as usize)?.fill(Some(index));
        }
    }
    Some(ClaimTable::derived(usize::from(settings.replicas), owners.iter().map(Option::as_slice)))
}
