//! How much of a proxy's HTTP traffic leaves its zone. A pool with another protocol counts its reads itself, because the
//! replicas of one server are in several zones.

use std::sync::{Arc, Weak};

use ringway_control::backends::ZONE_OF_BACKENDS;
use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};
use ringway_topology::{Map, ZoneName};

use super::history::TrafficHistory;
use crate::api::ZoneTrafficView;
use crate::diagnosis::zones::ProxyZone;
use crate::{AdminState, pools};

/// The zone of a proxy, for the backends of `state`. `None` if it has none, or if they do not speak HTTP.
pub(super) fn proxy_zone(state: &AdminState) -> Option<ProxyZone> {
    let sources = &state.sources;
    if sources.store.is_some() || !sources.protocol.traits().has_routes {
        return None;
    }
    let routing = (sources.routing)();
    let name = routing.zone.clone().filter(|zone| zone.as_str() != ZONE_OF_BACKENDS)?;
    let is_named_pool = sources.events.pool().is_some();
    let has_any_reads = routing
        .routes
        .iter()
        .any(|route| route.reads.is_any() && (is_named_pool || !route.policy.has_pool()));
    Some(ProxyZone { name, has_any_reads })
}

/// `None` without recent traffic, and if no backend has a zone.
pub(super) fn traffic(zone: &ZoneName, map: &Map, history: &TrafficHistory) -> Option<ZoneTrafficView> {
    let (period, bytes) = history.recent_bytes()?;
    let mut view =
        ZoneTrafficView { zone: zone.to_string(), seconds: period.as_secs(), own_bytes: 0, other_bytes: 0 };
    for node in map.nodes() {
        let bytes = bytes.get(node.id.as_str()).copied().unwrap_or(0);
        if node.zone == *zone {
            view.own_bytes += bytes;
        } else {
            view.other_bytes += bytes;
        }
    }
    (has_zones(map) && view.own_bytes + view.other_bytes > 0).then_some(view)
}

fn has_zones(map: &Map) -> bool {
    map.nodes().iter().any(|node| node.zone.as_str() != ZONE_OF_BACKENDS)
}

/// The backends outside pools, or those of one pool, during a scrape.
struct Scraped {
    pool: String,
    own_zone: ZoneName,
    map: Arc<Map>,
}

const METRICS: &[Metric<Vec<Scraped>>] = &[Metric::gauge(
    "backend_in_own_zone",
    "Whether a backend or storage node is in the zone of this proxy: 1 or 0. Only with `router.zone`, and only for HTTP.",
    |all| all.iter().flat_map(series_of_backends).collect(),
)];

fn series_of_backends(Scraped { pool, own_zone, map }: &Scraped) -> Vec<Series> {
    let series = map.nodes().iter().map(|node| {
        let is_local = Series::of_count((node.zone == *own_zone).into());
        is_local.label("node", node.id.as_str()).label("pool", pool).label("zone", node.zone.as_str())
    });
    series.collect()
}

/// Registers the gauge of the backends' zones.
///
/// # Errors
/// It is already registered.
pub(crate) fn observe(metrics: &Metrics, process: Weak<AdminState>) -> Result<(), RegisterError> {
    let scrape = |(pool, state): (String, Arc<AdminState>)| {
        let own_zone = proxy_zone(&state)?.name;
        let map = state.sources.snapshot.load();
        has_zones(&map).then_some(Scraped { pool, own_zone, map })
    };
    metrics.declare(METRICS, move || {
        let Some(process) = process.upgrade() else { return Vec::new() };
        let pools = pools::awake(&process);
        std::iter::once((String::new(), process)).chain(pools).filter_map(scrape).collect()
    })
}
