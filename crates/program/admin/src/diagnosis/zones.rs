//! Whether a proxy's zone has backends, and enough of them.

use std::collections::BTreeSet;

use ringway_control::backends::{BackendsView, OwnZoneView, ZONE_OF_BACKENDS};
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_topology::ZoneName;

use crate::api::MapView;

/// Largest number of zones that a finding names.
const NAMED_MAX: usize = 8;

/// The zone of a proxy, as it concerns one pool.
#[derive(Debug, Clone)]
pub(crate) struct ProxyZone {
    pub(crate) name: ZoneName,
    /// A route of the pool has `reads: any`.
    pub(crate) has_any_reads: bool,
}

pub(super) fn finding(
    zone: Option<&ProxyZone>,
    list: Option<&BackendsView>,
    map: &MapView,
) -> Option<Finding> {
    if map.nodes.is_empty() {
        return None;
    }
    if let Some(own_zone) = list.and_then(|list| list.own_zone.as_ref()) {
        return of_own_zone(own_zone);
    }
    let ProxyZone { name, has_any_reads } = zone?;
    let zones = map.nodes.iter().map(|node| node.zone.as_str());
    let known: BTreeSet<&str> = zones.filter(|zone| *zone != ZONE_OF_BACKENDS).collect();
    // The clients of a storage cluster may ask for `any` reads themselves. In other pools, the zone has no effect.
    let is_storage_cluster = list.is_none();
    let is_match_expected = *has_any_reads || (is_storage_cluster && !known.is_empty());
    (is_match_expected && !known.contains(name.as_str())).then(|| unmatched(name, &known))
}

fn of_own_zone(OwnZoneView { zone, weights, .. }: &OwnZoneView) -> Option<Finding> {
    let Some(own_weight) = weights.get(zone) else {
        return Some(unmatched(zone, &weights.keys().map(ZoneName::as_str).collect()));
    };
    let total_weight: u64 = weights.values().sum();
    let zone_count = weights.len() as u64;
    if 2 * own_weight * zone_count >= total_weight {
        return None;
    }
    let fault = format!(
        "the zone `{zone}` is one of {zone_count}, and has only {} % of the backends' weight; its backends get all requests \
         of its proxies",
        100 * own_weight / total_weight
    );
    Some(Finding::warning(
        Code::ZoneSmall,
        Subject::Pool,
        fault,
        "add backends there, or take `own_zone` out",
    ))
}

fn unmatched(own: &ZoneName, known: &BTreeSet<&str>) -> Finding {
    let named: Vec<&str> = known.iter().copied().take(NAMED_MAX).collect();
    let (detail, remedy) = match known.len() {
        0 => ("no backend has a zone".to_owned(), "give each backend its `zone`, or take `router.zone` out"),
        count => {
            let more = if count > NAMED_MAX { " and others" } else { "" };
            let detail = format!("the backends are in {}{more}", named.join(", "));
            (detail, "start a backend in this zone, or correct `router.zone` and restart the proxy")
        }
    };
    let fault = format!(
        "no active backend is in this proxy's zone `{own}`, so those of all zones are used; {detail}"
    );
    Finding::warning(Code::ZoneUnmatched, Subject::Pool, fault, remedy)
}

#[cfg(test)]
mod tests {
    use ringway_control::backends::OwnerChanges;

    use super::*;
    use crate::api::NodeView;
    use crate::diagnosis::tests::{self, node};

    fn map_in(zone: &str) -> MapView {
        MapView { nodes: vec![NodeView { zone: zone.to_owned(), ..node("n1") }], ..tests::map() }
    }

    fn list(source: &str, own_zone: Option<OwnZoneView>) -> BackendsView {
        BackendsView {
            source: source.to_owned(),
            is_former_list: false,
            problem: None,
            unresolved: Vec::new(),
            unusable: Vec::new(),
            renamed: Vec::new(),
            read_at: None,
            backends: Vec::new(),
            own_zone,
            owner_changes: OwnerChanges::AtOnce,
            pending: None,
        }
    }

    #[test]
    fn zone_without_backends_is_a_warning_only_if_reads_would_prefer_it() {
        let plain = list("pools.web.list", None);
        for (backends_zone, list, has_any_reads, expected) in [
            ("a", Some(&plain), true, None),
            ("b", Some(&plain), true, Some("the backends are in b")),
            ("b", Some(&plain), false, None),
            ("b", None, false, Some("the backends are in b")),
            ("default", Some(&plain), true, Some("no backend has a zone")),
            ("default", Some(&plain), false, None),
            ("default", None, false, None),
        ] {
            let map = map_in(backends_zone);
            let zone = ProxyZone { name: "a".parse().unwrap(), has_any_reads };
            let found = finding(Some(&zone), list, &map);
            let detail = found.as_ref().and_then(|it| it.fault.split("; ").last());
            assert_eq!(detail, expected, "{backends_zone}, {list:?}, {has_any_reads}");
        }
    }

    #[test]
    fn own_zone_with_under_half_of_an_even_share_is_a_warning() {
        let code = |weights: &[(&str, u64)]| {
            let weights = weights.iter().map(|(zone, weight)| (zone.parse().unwrap(), *weight)).collect();
            let own_zone = OwnZoneView { zone: "a".parse().unwrap(), weights, left_out: Vec::new() };
            finding(None, Some(&list("pools.web.list", Some(own_zone))), &map_in("a")).map(|it| it.code)
        };
        assert_eq!(code(&[("a", 1)]), None);
        assert_eq!(code(&[("a", 2), ("b", 5), ("c", 5)]), None);
        assert_eq!(code(&[("a", 2), ("b", 5), ("c", 6)]), Some(Code::ZoneSmall));
        assert_eq!(code(&[("b", 5)]), Some(Code::ZoneUnmatched));
    }
}
