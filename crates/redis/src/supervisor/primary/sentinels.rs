//! Asks all sentinels for the primary of one server.

use std::sync::Arc;

use futures_util::future::join_all;
use ringway_backends::{BackendAddress, CheckConnector};
use ringway_resp::Version;
use ringway_resp::reply::Reply;
use ringway_topology::NodeId;

use super::epochs::{self, NamedPrimary};
use super::probe::Probe;
use crate::options::RedisOptions;
use crate::server::greeting::hello;
use crate::supervisor::connection::{Connection, Endpoint};

#[derive(Default)]
pub(in crate::supervisor) struct SentinelWatch {
    /// One for each listed sentinel. The reply is the epoch and the address of the primary.
    probes: Vec<Probe<(u64, Endpoint)>>,
    current: Option<(NamedPrimary, Endpoint)>,
    /// Why the sentinels do not confirm the primary in use.
    pub(super) problem: Option<String>,
}

impl SentinelWatch {
    /// Closes the connections. The epoch stays.
    pub(super) fn disconnect(&mut self) {
        self.probes.clear();
    }

    /// Asks all sentinels. The error says why they have never named a primary.
    pub(super) async fn find(
        &mut self,
        id: &NodeId,
        options: &Arc<RedisOptions>,
        connector: &CheckConnector,
    ) -> Result<Endpoint, String> {
        self.probes.resize_with(options.sentinels.len(), Probe::default);
        join_all(self.probes.iter_mut().zip(&options.sentinels).map(|(probe, sentinel)| {
            probe.repeat(|open| {
                ask(open, sentinel.clone(), id.clone(), Arc::clone(options), connector.clone())
            })
        }))
        .await;
        let replies = || self.probes.iter().map(|probe| probe.result().ok());
        let named =
            |(epoch, primary): &(u64, Endpoint)| NamedPrimary { epoch: *epoch, address: primary.address };
        let all_named: Vec<_> = replies().map(|reply| reply.map(named)).collect();
        let next = epochs::follow(self.current.as_ref().map(|(current, _)| *current), &all_named);
        if let Some(reply) = replies().flatten().find(|reply| Some(named(reply)) == next) {
            self.current = Some((named(reply), reply.1.clone()));
        }
        self.problem = self.describe_doubt(&options.sentinels);
        self.current
            .as_ref()
            .map(|(_, primary)| primary.clone())
            .ok_or_else(|| self.problem.clone().unwrap_or_default())
    }

    /// The sentinels that do not name the primary in use, if one names another or if too many name none.
    fn describe_doubt(&self, sentinels: &[BackendAddress]) -> Option<String> {
        let current = self.current.as_ref().map(|(current, _)| current.address);
        let (mut doubts, mut is_disputed) = (Vec::new(), false);
        for (probe, sentinel) in self.probes.iter().zip(sentinels) {
            match probe.result() {
                Ok((_, primary)) if Some(primary.address) == current => {}
                Ok((epoch, primary)) => {
                    is_disputed = true;
                    doubts.push(format!("{sentinel}: it names {} at epoch {epoch}", primary.address));
                }
                Err(problem) => doubts.push(format!("{sentinel}: {problem}")),
            }
        }
        (is_disputed || 2 * doubts.len() >= sentinels.len()).then(|| doubts.join("; "))
    }
}

async fn ask(
    open: Option<Connection>,
    sentinel: BackendAddress,
    id: NodeId,
    options: Arc<RedisOptions>,
    connector: CheckConnector,
) -> Result<(Connection, (u64, Endpoint)), String> {
    let mut connection = match open {
        Some(connection) => connection,
        None => {
            let endpoint = Endpoint::resolve(&sentinel).await.ok_or("its name does not resolve")?;
            let mut connection = Connection::open(&connector, &id, &endpoint).await?;
            let reply = connection.send(&hello(Version::Resp2, options.sentinel_login.as_ref())).await?;
            if Reply(&reply).is_error() {
                return Err("it refuses the login; see `redis.sentinel_password`".to_owned());
            }
            connection
        }
    };
    // During a failover, this reply has the new epoch with the former address. So the address is read afterwards.
    let state = connection.send(&ringway_resp::write::command(["SENTINEL", "MASTER", id.as_str()])).await?;
    let epoch = Reply(&state).field("config-epoch").and_then(Reply::text);
    // A sentinel that refuses the command counts like one that has seen no failover.
    let epoch = epoch.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0);
    let reply = connection.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", id.as_str()]).await?;
    let words: Vec<_> = Reply(&reply).items().filter_map(Reply::text).map(String::from_utf8_lossy).collect();
    let [host, port] = words.as_slice() else {
        return Err(format!("it watches no primary with the name `{id}`"));
    };
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let primary = Endpoint::resolve(&address.parse()?).await.ok_or("the primary's name does not resolve")?;
    Ok((connection, (epoch, primary)))
}
