//! Asks every address of one server for its role.

use std::net::SocketAddr;

use ringway_control::backends::Backend;
use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};

use super::Rounds;
use super::succession::{Observation, Replication, Round, Succession};
use crate::login::{REPLICA_PROBLEM, check_login, hello};
use crate::probe::{Address, Endpoint, Exchange, Io, Probe};
use crate::settings::Settings;
use crate::watcher::report::loaded_info;

#[derive(Default)]
pub(crate) struct ReplicaWatch {
    addresses: Vec<WatchedAddress>,
    rounds: Rounds,
    succession: Succession,
    /// The addresses that call themselves a primary, and get no commands.
    pub(super) unused_primaries: Vec<SocketAddr>,
    /// What each address that has replied was in the last round.
    sightings: Vec<(SocketAddr, Replication)>,
}

struct WatchedAddress {
    configured: Address,
    /// Where the address has last led.
    endpoint: Option<Endpoint>,
    probe: Probe,
    /// The round of the open question.
    asked_in: Round,
    /// The last result, with the round of its question. `None` before the first one.
    result: Option<Result<(Replication, Round), String>>,
}

impl ReplicaWatch {
    /// Makes an address the primary, whatever it has been.
    pub(super) fn accept(&mut self, address: SocketAddr) {
        self.succession.accept(address);
        self.unused_primaries.retain(|unused| *unused != address);
        self.rounds.next_at = std::time::Duration::ZERO;
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.iter().filter_map(|one| Some(one.endpoint.as_ref()?.address))
    }

    /// Whether this is one of the addresses, and another one is the primary.
    pub(super) fn has_primary_other_than(&self, address: SocketAddr) -> bool {
        self.addresses().any(|own| own == address)
            && self.succession.current().is_some_and(|current| current != address)
    }

    pub(super) fn sighting(&self, address: SocketAddr) -> Option<(&str, bool)> {
        let (_, seen) = self.sightings.iter().find(|(at, _)| *at == address)?;
        Some((&seen.process, seen.is_primary))
    }

    /// The primary at the end of a round. The error says why no address is known to be the primary.
    pub(super) fn find(
        &mut self,
        io: &mut Io,
        listed: &Backend,
        settings: &Settings,
    ) -> Option<Result<Endpoint, String>> {
        self.addresses.iter_mut().for_each(|one| one.take_replies(io));
        let has_all_replies = self.addresses.iter().all(|one| !one.probe.is_open());
        let has_first_results = self.addresses.iter().all(|one| one.result.is_some());
        let found = self.rounds.ends(io, has_all_replies, has_first_results).then(|| self.decide());
        if self.rounds.begins(io) {
            if let Some(replicas) = settings.replicas.get(&listed.id) {
                self.watch(listed, replicas);
            }
            for one in self.addresses.iter_mut().filter(|one| !one.probe.is_open()) {
                let commands = vec![hello(Version::Resp2, settings.login.as_ref()), write::command(["INFO"])];
                one.asked_in = self.succession.round();
                one.probe.ask(io, &listed.id, one.configured.clone(), commands);
            }
        }
        found
    }

    fn decide(&mut self) -> Result<Endpoint, String> {
        let mut observations: Vec<_> =
            self.addresses.iter().filter_map(WatchedAddress::observation).collect();
        // Two names can lead to one address.
        observations.sort_by_key(|one| (one.address, one.replication.is_none()));
        observations.dedup_by_key(|one| one.address);
        let primary = self.succession.observe(&observations);
        let unused = observations.iter().filter(|one| one.as_primary().is_some()).map(|one| one.address);
        self.unused_primaries = unused.filter(|address| self.succession.is_rival(*address)).collect();
        self.sightings =
            observations.iter().filter_map(|one| Some((one.address, one.replication?.clone()))).collect();
        let mut endpoints = self.addresses.iter().filter_map(|one| one.endpoint.clone());
        endpoints.find(|endpoint| Some(endpoint.address) == primary).ok_or_else(|| self.describe_roles())
    }

    fn watch(&mut self, listed: &Backend, replicas: &[Address]) {
        let mut before = std::mem::take(&mut self.addresses);
        for configured in [Address::Resolved(Endpoint::of(listed))].iter().chain(replicas) {
            self.addresses.push(match before.iter().position(|one| one.configured == *configured) {
                Some(position) => before.swap_remove(position),
                None => WatchedAddress::new(configured.clone()),
            });
        }
    }

    fn describe_roles(&self) -> String {
        if let [one, other, ..] = self.unused_primaries.as_slice() {
            return format!("both {one} and {other} say that they are its primary");
        }
        let describe = |one: &WatchedAddress| {
            let role = match (&one.result, one.observation().and_then(|it| it.as_primary())) {
                (Some(Err(problem)), _) => problem,
                (_, Some(_)) => "it is a primary, but another address may have newer data",
                (_, None) => REPLICA_PROBLEM,
            };
            format!("{}: {role}", one.configured)
        };
        self.addresses.iter().map(describe).collect::<Vec<_>>().join("; ")
    }
}

impl WatchedAddress {
    fn new(configured: Address) -> Self {
        let endpoint =
            if let Address::Resolved(endpoint) = &configured { Some(endpoint.clone()) } else { None };
        Self { configured, endpoint, probe: Probe::default(), asked_in: 0, result: None }
    }

    fn take_replies(&mut self, io: &mut Io) {
        let Some((_, result)) = self.probe.take(io) else { return };
        self.result =
            Some(result.map_err(|error| error.message).and_then(|Exchange { endpoint, replies }| {
                self.endpoint = Some(endpoint);
                check_login(Reply(&replies[0]), false)?;
                Ok((Replication::from_info(&loaded_info(Reply(&replies[1]))?), self.asked_in))
            }));
    }

    fn observation(&self) -> Option<Observation<'_>> {
        let reply = self.result.as_ref().and_then(|result| result.as_ref().ok());
        Some(Observation {
            address: self.endpoint.as_ref()?.address,
            replication: reply.map(|(replication, _)| replication),
            asked_in: reply.map_or(0, |(_, round)| *round),
        })
    }
}
