//! Asks every address of one server for its role.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use ringway_backends::{Backend, BackendAddress, CheckConnector};
use ringway_resp::Version;
use ringway_resp::reply::Reply;
use ringway_topology::NodeId;

use super::probe::Probe;
use super::succession::{Observation, Replication, Round, Succession};
use crate::options::RedisOptions;
use crate::server::greeting::{REPLICA_PROBLEM, check_login, hello};
use crate::supervisor::connection::{Connection, Endpoint};

#[derive(Default)]
pub(in crate::supervisor) struct ReplicaWatch {
    addresses: Vec<WatchedAddress>,
    succession: Succession,
    /// The addresses that call themselves a primary, and get no commands.
    pub(super) unused_primaries: Vec<SocketAddr>,
}

struct WatchedAddress {
    configured: BackendAddress,
    /// Where the address has last led. A name that stops resolving keeps its place.
    endpoint: Option<Endpoint>,
    probe: Probe<RoleReply>,
}

struct RoleReply {
    endpoint: Endpoint,
    replication: Replication,
    asked_in: Round,
}

impl ReplicaWatch {
    /// Closes the connections. The primary stays.
    pub(super) fn disconnect(&mut self) {
        self.addresses.iter_mut().for_each(|address| address.probe = Probe::default());
    }

    /// Makes an address the primary, whatever it has been.
    pub(super) fn accept(&mut self, address: SocketAddr) {
        self.succession.accept(address);
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.iter().filter_map(|one| Some(one.endpoint.as_ref()?.address))
    }

    /// Asks all addresses. The error says why none is known to be the primary.
    pub(super) async fn find(
        &mut self,
        listed: &Backend,
        options: &Arc<RedisOptions>,
        connector: &CheckConnector,
    ) -> Result<Endpoint, String> {
        self.watch(listed, &options.replicas[&listed.id]);
        let round = self.succession.round();
        join_all(self.addresses.iter_mut().map(|one| one.ask(round, &listed.id, options, connector))).await;
        let mut observations: Vec<_> =
            self.addresses.iter().filter_map(WatchedAddress::observation).collect();
        // Two names can lead to one address.
        observations.sort_by_key(|one| (one.address, one.replication.is_none()));
        observations.dedup_by_key(|one| one.address);
        let primary = self.succession.observe(&observations);
        let unused = observations.iter().filter(|one| one.as_primary().is_some()).map(|one| one.address);
        self.unused_primaries = unused.filter(|address| self.succession.is_rival(*address)).collect();
        let mut endpoints = self.addresses.iter().filter_map(|one| one.endpoint.clone());
        endpoints.find(|endpoint| Some(endpoint.address) == primary).ok_or_else(|| self.describe_roles())
    }

    fn watch(&mut self, listed: &Backend, replicas: &[BackendAddress]) {
        let mut before = std::mem::take(&mut self.addresses);
        for configured in [BackendAddress::Ip(listed.address)].iter().chain(replicas) {
            self.addresses.push(match before.iter().position(|one| one.configured == *configured) {
                Some(position) => before.swap_remove(position),
                None => WatchedAddress::new(configured.clone()),
            });
        }
        self.addresses[0].endpoint = Some(Endpoint::of(listed));
    }

    fn describe_roles(&self) -> String {
        if let [one, other, ..] = self.unused_primaries.as_slice() {
            return format!("both {one} and {other} say that they are its primary");
        }
        let describe = |one: &WatchedAddress| {
            let role = match (one.probe.result(), one.observation().and_then(|it| it.as_primary())) {
                (Err(problem), _) => problem,
                (_, Some(_)) => "it is a primary, but another address may have newer data",
                (_, None) => REPLICA_PROBLEM,
            };
            format!("{}: {role}", one.configured)
        };
        self.addresses.iter().map(describe).collect::<Vec<_>>().join("; ")
    }
}

impl WatchedAddress {
    fn new(configured: BackendAddress) -> Self {
        let endpoint = match configured {
            BackendAddress::Ip(address) => Some(Endpoint { address, host: None }),
            BackendAddress::Host(..) => None,
        };
        Self { configured, endpoint, probe: Probe::default() }
    }

    async fn ask(
        &mut self,
        asked_in: Round,
        id: &NodeId,
        options: &Arc<RedisOptions>,
        connector: &CheckConnector,
    ) {
        let question = |open| {
            let (configured, known) = (self.configured.clone(), self.endpoint.clone());
            let reply =
                ask_for_role(open, configured, known, id.clone(), Arc::clone(options), connector.clone());
            async move {
                let (connection, endpoint, replication) = reply.await?;
                Ok((connection, RoleReply { endpoint, replication, asked_in }))
            }
        };
        self.probe.repeat(question).await;
        if let Ok(reply) = self.probe.result() {
            self.endpoint = Some(reply.endpoint.clone());
        }
    }

    fn observation(&self) -> Option<Observation<'_>> {
        let reply = self.probe.result().ok();
        Some(Observation {
            address: self.endpoint.as_ref()?.address,
            replication: reply.map(|reply| &reply.replication),
            asked_in: reply.map_or(0, |reply| reply.asked_in),
        })
    }
}

/// `known`: where the address has last led, and so where `open` leads.
async fn ask_for_role(
    open: Option<Connection>,
    configured: BackendAddress,
    known: Option<Endpoint>,
    id: NodeId,
    options: Arc<RedisOptions>,
    connector: CheckConnector,
) -> Result<(Connection, Endpoint, Replication), String> {
    let resolved = match configured {
        BackendAddress::Ip(_) => None,
        BackendAddress::Host(..) => Endpoint::resolve(&configured).await,
    };
    let endpoint = resolved.or_else(|| known.clone()).ok_or("its name does not resolve")?;
    let mut connection = match open.filter(|_| known.as_ref() == Some(&endpoint)) {
        Some(connection) => connection,
        None => {
            let mut connection = Connection::open(&connector, &id, &endpoint).await?;
            check_login(
                Reply(&connection.send(&hello(Version::Resp2, options.login.as_ref())).await?),
                false,
            )?;
            connection
        }
    };
    let replication = Replication::from_info(&connection.info().await?);
    Ok((connection, endpoint, replication))
}
