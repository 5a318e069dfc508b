//! The addresses of the host names that the nodes of a Redis Cluster announce.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ringway_topology::NodeId;

use crate::probe::{Address, Io, Probe};

/// Time between two lookups of a name.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same while the name has no address, or its server cannot be used.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// A name is forgotten when no list has had it for this long.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Lookups(BTreeMap<String, Lookup>);

/// What is known of a name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Resolution {
    #[default]
    Pending,
    /// The name has never had an address.
    Failed,
    /// The last address of the name.
    Found(IpAddr),
}

#[derive(Default)]
struct Lookup {
    probe: Probe,
    resolution: Resolution,
    asked_at: Option<Duration>,
    used_at: Duration,
}

impl Lookups {
    /// The address of an IP address or a host name. [`Self::ask`] looks a new name up.
    pub(crate) fn resolve(&mut self, now: Duration, host: &str) -> Resolution {
        if let Ok(ip) = host.parse() {
            return Resolution::Found(ip);
        }
        let lookup = self.0.entry(host.to_owned()).or_default();
        lookup.used_at = now;
        lookup.resolution
    }

    /// Takes the results that have arrived.
    pub(crate) fn observe(&mut self, io: &mut Io) {
        self.0.retain(|_, lookup| io.now < lookup.used_at + UNUSED_TIME_MAX);
        for lookup in self.0.values_mut() {
            lookup.resolution = match (lookup.probe.take(io), lookup.resolution) {
                (Some((_, Ok(exchange))), _) => Resolution::Found(exchange.endpoint.address.ip()),
                (Some((_, Err(_))), Resolution::Pending) => Resolution::Failed,
                (_, known) => known,
            };
        }
    }

    /// Begins the lookups that are due. `has_trouble` tells whether the server of a name cannot be used.
    pub(crate) fn ask(&mut self, io: &mut Io, has_trouble: impl Fn(&str) -> bool) {
        for (host, lookup) in self.0.iter_mut().filter(|(_, lookup)| !lookup.probe.is_open()) {
            let is_urgent = lookup.resolution == Resolution::Failed || has_trouble(host);
            let interval = if is_urgent { URGENT_INTERVAL } else { INTERVAL };
            if lookup.asked_at.is_none_or(|at| io.is_due(at + interval)) {
                let subject = NodeId::new("lookup").expect("a valid name");
                lookup.probe.ask(io, &subject, Address::Host(host.clone(), 0), Vec::new());
                lookup.asked_at = Some(io.now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probe::{Endpoint, Exchange};
    use crate::supervisor::Output;

    /// Lets a second pass, in which each lookup has this result. Returns what is then known of the name.
    fn second(lookups: &mut Lookups, io: &mut Io, has_trouble: bool, result: Option<u8>) -> Resolution {
        io.now += Duration::from_secs(1);
        lookups.ask(io, |_| has_trouble);
        while let Some(Output::Ask(ask)) = io.outputs.pop_front() {
            let endpoint = result.map(|host| Endpoint { address: ([10, 0, 0, host], 0).into(), host: None });
            let exchange = endpoint.map(|endpoint| Exchange { endpoint, replies: Vec::new() });
            io.results
                .insert(ask.channel, exchange.ok_or_else(|| crate::AskFailure::new(None, "no address")));
        }
        lookups.observe(io);
        lookups.resolve(io.now, "a.example")
    }

    #[test]
    fn name_follows_its_address_sooner_in_trouble_and_keeps_it_when_lookups_fail() {
        let (lookups, io) = (&mut Lookups::default(), &mut Io::default());
        let found = |host| Resolution::Found([10, 0, 0, host].into());
        assert_eq!(lookups.resolve(io.now, "a.example"), Resolution::Pending);
        assert_eq!(second(lookups, io, false, None), Resolution::Failed);
        assert_eq!(second(lookups, io, false, Some(1)), found(1));
        let calm = [(); 5].map(|()| second(lookups, io, false, Some(2)));
        assert_eq!(calm, [1, 1, 1, 1, 2].map(found));
        assert_eq!(second(lookups, io, true, None), found(2));
        assert_eq!(second(lookups, io, true, Some(3)), found(3));
    }
}
