//! Backends that bring their partitions with them, as the nodes of a Redis Cluster do.

use ringway_topology::map::ClaimTable;
use ringway_topology::{ClusterSettings, NodeIndex};

use super::list::BackendEntry;

/// The label in [`Backend::metadata`](super::Backend::metadata) with the partitions of a backend, as in `0-99 200`. If
/// every listed backend has it, no placement runs.
pub const PARTITIONS_LABEL: &str = "ringway partitions";

/// The owners that the labels name. `None` if a listed backend has no label. `entries` are in the order of the map's nodes.
pub(super) fn claims<'a>(
    settings: &ClusterSettings,
    entries: impl Iterator<Item = &'a BackendEntry>,
) -> Option<ClaimTable> {
    let listed = (0..).map(NodeIndex).zip(entries).filter(|(_, entry)| entry.missing_since.is_none());
    let labels = listed.map(|(index, entry)| Some((index, entry.backend.metadata.get(PARTITIONS_LABEL)?)));
    let labels: Vec<(NodeIndex, &String)> = labels.collect::<Option<_>>()?;
    let mut owners = vec![None; settings.partitions.get() as usize];
    for (index, ranges) in labels {
        for range in ranges.split_whitespace() {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            owners.get_mut(first.parse::<usize>().ok()?..=last.parse().ok()?)?.fill(Some(index));
        }
    }
    Some(ClaimTable::derived(usize::from(settings.replicas), owners.iter().map(Option::as_slice)))
}
