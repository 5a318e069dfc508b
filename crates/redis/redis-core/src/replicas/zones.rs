//! In which zone each server is, and which copy of a key is the nearest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use ringway_control::backends::Backend;
use ringway_control::backends::names::zone_name;
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_resp::reply::info_field;
use ringway_topology::ZoneName;

use crate::facts::ServerFacts;
use crate::probe::Endpoint;
use crate::settings::Settings;

/// A replica that can serve a read now.
#[derive(Debug, Clone, Copy)]
pub struct Offer<R> {
    /// The replica.
    pub replica: R,
    /// The replica is in the proxy's zone.
    pub is_local: bool,
    /// The highest score wins among equally near replicas.
    pub score: u64,
}

/// The replica that gets a read. `None`: the primary gets it.
///
/// The order is: a local replica, the local primary, another replica, the primary.
pub fn nearest<R>(is_primary_local: bool, offers: impl Iterator<Item = Offer<R>>) -> Option<R> {
    let best = offers.max_by_key(|offer| (offer.is_local, offer.score))?;
    if is_primary_local && !best.is_local {
        return None;
    }
    Some(best.replica)
}

impl ServerFacts {
    /// Whether the server is in the proxy's zone. A server without a zone is foreign, and so is every server to a proxy
    /// without one.
    #[must_use]
    pub fn is_local(&self, own_zone: Option<&ZoneName>) -> bool {
        own_zone.is_some() && self.zone.as_ref() == own_zone
    }
}

/// The zones in the list of servers. Each belongs to one address, which need not be that of a primary.
#[derive(Debug, Default)]
pub(crate) struct ListedZones(BTreeMap<SocketAddr, ZoneName>);

impl ListedZones {
    pub(crate) fn of(list: &[Backend]) -> Self {
        Self(list.iter().filter_map(|server| Some((server.address, server.zone.clone()?))).collect())
    }

    /// The zone of a server. The settings and the list prevail over what the server has `reported`.
    pub(crate) fn zone_at(
        &self,
        Endpoint { address, host }: &Endpoint,
        reported: Option<&ZoneName>,
        settings: &Settings,
    ) -> Option<ZoneName> {
        let by_ip = settings.zones.get(&address.to_string());
        let by_host = || settings.zones.get(&format!("{}:{}", host.as_ref()?, address.port()));
        by_ip.or_else(by_host).or(self.0.get(address)).or(reported).cloned()
    }
}

/// The zone in a reply to `INFO`. Only Valkey names one.
pub(crate) fn reported_zone(info: &str) -> Option<ZoneName> {
    zone_name(info_field(info, "availability_zone")?)
}

/// The warning that no running server is in the proxy's zone.
pub(super) fn unmatched_zone(own: &ZoneName, known: &BTreeSet<&ZoneName>) -> Finding {
    let known: Vec<&str> = known.iter().map(|zone| zone.as_str()).collect();
    let fault = format!("no running server is in this proxy's zone `{own}`, so all reads leave it");
    let (detail, remedy) = if known.is_empty() {
        (
            "no server has a zone".to_owned(),
            "set `availability-zone` at each Valkey, or write the zones as docs/guide/zones.md shows",
        )
    } else {
        (
            format!("the servers are in {}", known.join(", ")),
            "start a replica in this zone, or correct `router.zone`",
        )
    };
    Finding::warning(Code::ZoneUnmatched, Subject::Pool, format!("{fault}; {detail}"), remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_leaves_the_zone_only_if_no_local_copy_can_serve() {
        for count in 0..=4 {
            for local_replicas in 0..1_u32 << count {
                for is_primary_local in [false, true] {
                    let is_local = |replica: u32| local_replicas & (1 << replica) != 0;
                    let offer =
                        |replica| Offer { replica, is_local: is_local(replica), score: replica.into() };
                    let last_local = (0..count).rfind(|replica| is_local(*replica));
                    let expected = match last_local {
                        Some(replica) => Some(replica),
                        None if is_primary_local => None,
                        None => (0..count).next_back(),
                    };
                    let chosen = nearest(is_primary_local, (0..count).map(offer));
                    assert_eq!(
                        chosen, expected,
                        "{count} replicas, local: {local_replicas:b}, {is_primary_local}"
                    );
                }
            }
        }
    }

    #[test]
    fn reported_zone_is_spelt_like_that_of_a_registry() {
        let zone =
            |line: &str| reported_zone(&format!("run_id:1\r\n{line}\r\n")).map(|zone| zone.to_string());
        assert_eq!(zone("availability_zone:eu-west-1a").as_deref(), Some("eu-west-1a"));
        assert_eq!(zone("availability_zone:AZ_1").as_deref(), Some("az-1"));
        assert_eq!(zone("availability_zone:"), None);
        assert_eq!(zone("redis_version:8.0.0"), None);
    }
}
