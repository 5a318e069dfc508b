//! Asks one sentinel after the other for the replicas of a server.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use ringway_topology::NodeId;

use super::NamedReplica;
use crate::login::hello;
use crate::probe::{Address, Io, Probe};
use crate::settings::Settings;

const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// Further replicas in a sentinel's reply are ignored.
const REPLICAS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct SentinelReplicas {
    probe: Probe,
    /// The position of the sentinel that is asked.
    turn: usize,
    next_at: Duration,
    /// What each sentinel has named. A sentinel that is cut off takes all replicas for down.
    named: Vec<Vec<NamedReplica>>,
}

impl SentinelReplicas {
    /// The replicas that any sentinel names. The last ones stay while no sentinel responds.
    pub(super) fn find(&mut self, io: &mut Io, id: &NodeId, settings: &Settings) -> Vec<NamedReplica> {
        self.named.resize(settings.sentinels.len(), Vec::new());
        if let Some((_, result)) = self.probe.take(io) {
            let reply = result.as_ref().ok().map(|it| Reply(&it.replies[1])).filter(|it| !it.is_error());
            let has_other_source =
                self.named.iter().filter(|named| named.iter().any(|it| !it.is_down)).count() > 1;
            if let Some(named) = self.named.get_mut(self.turn).filter(|_| reply.is_some() || has_other_source)
            {
                *named = reply.into_iter().flat_map(Reply::items).filter_map(named_replica).collect();
                named.sort_by_key(|replica| replica.is_down);
                named.truncate(REPLICAS_MAX);
            }
        }
        if !self.probe.is_open() && io.is_due(self.next_at) {
            (self.turn, self.next_at) = ((self.turn + 1) % self.named.len(), io.now + ASK_INTERVAL);
            let commands = vec![
                hello(Version::Resp2, settings.sentinel_login.as_ref()),
                write::command(["SENTINEL", "REPLICAS", id.as_str()]),
            ];
            self.probe.ask(io, id, settings.sentinels[self.turn].clone(), commands);
        }
        self.named.concat()
    }
}

fn named_replica(replica: Reply<'_>) -> Option<NamedReplica> {
    let field = |name| str::from_utf8(replica.field(name)?.text()?).ok();
    let (host, port) = (field("ip")?, field("port")?.parse().ok()?);
    let by_ip = host.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port).into());
    let address = by_ip.unwrap_or_else(|_| Address::Host(host.to_owned(), port));
    Some(NamedReplica { address, is_down: field("flags")?.contains("s_down") })
}
