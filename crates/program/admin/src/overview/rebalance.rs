//! Metrics of the map and of its move, alike for each kind of pool.

use std::sync::Weak;

use ringway_control::backends::PendingChange;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};

use super::assessment::map_view;
use crate::api::{StoreView, StoresView};
use crate::{AdminState, pools, stores};

/// A sample is a float, which holds this part of the digest exactly.
const DIGEST_DIGITS: usize = 12;

const METRICS: &[Metric<Vec<Rebalance>>] = &[
    Metric::gauge(
        "map_digest",
        "The first 12 hex digits of the map's digest, as a number. Processes with the same value route alike. It has the label `zone` if the map has only the backends of that zone.",
        |all| all.iter().map(|it| it.series(it.digest).label("zone", &it.zone)).collect(),
    ),
    Metric::gauge(
        "move_remaining_partitions",
        "Partitions that have yet to move; at least 1 until the move has ended. For a list of backends, those of the change that waits for a commit.",
        |all| all.iter().map(|it| it.series(it.partitions)).collect(),
    ),
    Metric::gauge(
        "move_remaining_values",
        "Listed values that the companions of a pool have yet to copy or delete. Absent while a move waits and has listed none.",
        |all| all.iter().filter_map(|it| Some(it.series(it.values?))).collect(),
    ),
    Metric::gauge(
        "move_remaining_bytes",
        "Bytes of keys and values that storage nodes have yet to copy, by their reports since the last scrape.",
        |all| all.iter().filter_map(|it| Some(it.series(it.bytes?))).collect(),
    ),
];

/// The backends outside pools, or one pool, during a scrape.
struct Rebalance {
    /// Empty outside pools.
    pool: String,
    /// Empty if the map has the backends of all zones.
    zone: String,
    digest: u64,
    partitions: u64,
    values: Option<u64>,
    bytes: Option<u64>,
}

/// # Errors
/// The metrics are already registered.
pub(super) fn observe(metrics: &Metrics, process: Weak<AdminState>) -> Result<(), RegisterError> {
    metrics.declare(METRICS, move || {
        let Some(process) = process.upgrade() else { return Vec::new() };
        let of_pools =
            pools::awake(&process).into_iter().filter_map(|(name, pool)| Rebalance::of(name, &pool));
        Rebalance::of(String::new(), &process).into_iter().chain(of_pools).collect()
    })
}

impl Rebalance {
    /// `None` without a backend. The figures are those of `ringway status` at this moment. Blocks the thread.
    fn of(pool: String, state: &AdminState) -> Option<Self> {
        let map = state.sources.snapshot.load();
        if map.nodes().is_empty() {
            return None;
        }
        let view = state.sources.view();
        let seen = map_view(state, &map, &view);
        let list = view.backends.as_ref();
        let stores = stores::view(&view);
        let of_claims = seen.claims.as_ref().map(|claims| claims.to_move);
        let of_list =
            list.and_then(|list| list.pending.as_ref()).map(|it| of_change(it, seen.cluster.partitions));
        let of_protocol = state.sources.protocol.partitions_to_move();
        let partitions = of_claims.or(stores.as_ref().map(of_stores)).or(of_list).unwrap_or(of_protocol);
        Some(Self {
            pool,
            zone: list.and_then(|list| Some(list.own_zone.as_ref()?.zone.to_string())).unwrap_or_default(),
            digest: u64::from_str_radix(seen.digest.get(..DIGEST_DIGITS)?, 16).ok()?,
            partitions,
            values: stores.as_ref().and_then(StoresView::values_left),
            bytes: of_claims.map(|to_move| if to_move == 0 { 0 } else { state.overview.bytes_to_copy() }),
        })
    }

    fn series(&self, value: u64) -> Series {
        Series::of_count(value).label("pool", &self.pool)
    }
}

/// A move ends when the former owners have deleted their values, and all companions have said so.
fn of_stores(view: &StoresView) -> u64 {
    if view.is_settled { 0 } else { sum(view, |store| store.partitions_to_move).max(1) }
}

fn of_change(change: &PendingChange, partitions: u32) -> u64 {
    (u64::from(change.moved_ppm) * u64::from(partitions)).div_ceil(1_000_000)
}

fn sum(view: &StoresView, count: fn(&StoreView) -> u64) -> u64 {
    view.stores.iter().map(count).sum()
}
