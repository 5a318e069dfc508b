//! How the proxy's map follows the record where the proxy's own placement cannot: during a move, and under a stored
//! placement that is not the one in its file.

use std::ops::RangeInclusive;
use std::sync::Arc;

use ringway_control::backends::Backend;
use ringway_topology::PartitionCount;
use xxhash_rust::xxh3::xxh3_64;

use crate::layout::Layout;
use crate::mover::{Pair, Plan};
use crate::record::Record;

/// The map for one plan, at one step of its move.
pub(crate) struct Routing {
    plan: Arc<Plan>,
    reached: (Pair, u32),
    /// The proxy's own placement, as a layout names it.
    own_placement: String,
    /// The position in `members` of the owner of each partition of the map.
    pub(crate) owners: Arc<[u16]>,
    /// The servers of the record. During a move, each one has its partitions.
    pub(crate) members: Vec<Backend>,
    pub(crate) locator: Option<Locator>,
}

/// Finds the server of a key whose partitions in the record are not those of the map. The map then gives each server an equal
/// range, and a key gets a partition in the range of its server.
#[derive(Debug, Clone)]
pub struct Locator {
    plan: Arc<Plan>,
    reached: (Pair, u32),
    partitions: PartitionCount,
    /// The number of partitions in a range. The last server also owns the rest.
    width: u32,
}

impl Routing {
    /// `plan` must be that of `record`. `None` if the map has fewer partitions than the record has servers.
    pub(crate) fn new(
        plan: &Arc<Plan>,
        record: &Record,
        own: &Layout,
        partitions: PartitionCount,
    ) -> Option<Self> {
        let (reached, mut members) = (reached(plan, record), record.members());
        let is_placed_by_map = plan.is_by_partition && record.layout.placement == own.placement;
        let (owners, locator): (Arc<[u16]>, _) = if is_placed_by_map {
            (plan.all_partitions().map(|partition| plan.owner([partition; 2], reached)).collect(), None)
        } else {
            let count = members.len() as u32;
            let width = Some(partitions.get() / count).filter(|width| *width > 0)?;
            let owners = (0..partitions.get()).map(|partition| (partition / width).min(count - 1) as u16);
            (owners.collect(), Some(Locator { plan: Arc::clone(plan), reached, partitions, width }))
        };
        if record.moving.is_some() || locator.is_some() {
            let with_partitions =
                |(at, member): (u16, Backend)| member.with_partitions(&ranges_of(&owners, at));
            members = (0..).zip(members).map(with_partitions).collect();
        }
        Some(Self {
            plan: Arc::clone(plan),
            reached,
            own_placement: own.placement.clone(),
            owners,
            members,
            locator,
        })
    }

    pub(crate) fn is_for(&self, plan: &Arc<Plan>, record: &Record, own: &Layout) -> bool {
        Arc::ptr_eq(&self.plan, plan)
            && self.reached == reached(plan, record)
            && self.own_placement == own.placement
    }
}

impl Locator {
    /// Whether either layout has a key in a group of `redis.together`.
    #[must_use]
    pub fn has_group(&self, key: &[u8]) -> bool {
        self.plan.placements.iter().any(|placement| placement.rules.group_of(key).is_some())
    }

    /// A hash whose top bits are a partition of the key's server. Keys that are together in both layouts get the same one.
    #[inline(never)]
    #[must_use]
    pub fn hash(&self, database: u8, key: &[u8]) -> u64 {
        let [former, next] = self.plan.partitions_of(database, key);
        let first = u32::from(self.plan.owner([former, next], self.reached)) * self.width;
        let offset =
            xxh3_64(&(u64::from(former) << 32 | u64::from(next)).to_le_bytes()) % u64::from(self.width);
        let place = (u64::from(first) + offset).checked_shl(u64::BITS - self.partitions.log2()).unwrap_or(0);
        place | xxh3_64(key) >> PartitionCount::LOG2_MAX
    }
}

/// Plans are large, and are replaced as a whole.
impl PartialEq for Locator {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.plan, &other.plan)
            && (self.reached, self.partitions) == (other.reached, other.partitions)
    }
}

impl Eq for Locator {}

fn reached(plan: &Plan, record: &Record) -> (Pair, u32) {
    record.moving.as_ref().map(|state| (plan.pair_of(state), state.boundary)).unwrap_or_default()
}

/// The partitions that the server at a position owns.
fn ranges_of(owners: &[u16], position: u16) -> Vec<RangeInclusive<u32>> {
    let mut end = 0;
    let runs = owners.chunk_by(|a, b| a == b).map(|run| {
        end += run.len() as u32;
        (run[0], end - run.len() as u32..=end - 1)
    });
    runs.filter(|(owner, _)| *owner == position).map(|(_, range)| range).collect()
}
