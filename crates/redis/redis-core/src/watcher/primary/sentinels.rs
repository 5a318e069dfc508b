//! Asks all sentinels for the primary of one server.

use std::net::{IpAddr, SocketAddr};

use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use ringway_topology::NodeId;

use super::Rounds;
use super::epochs::{self, NamedPrimary};
use crate::login::hello;
use crate::probe::{Address, Endpoint, Io, Probe, text_of};
use crate::settings::Settings;

#[derive(Default)]
pub(crate) struct SentinelWatch {
    sentinels: Vec<Sentinel>,
    rounds: Rounds,
    current: Option<(NamedPrimary, Endpoint)>,
    /// Why the sentinels do not confirm the primary in use.
    pub(super) problem: Option<String>,
}

struct Sentinel {
    address: Address,
    probe: Probe,
    /// While the host name of a primary is resolved: its epoch, and the question.
    resolving: Option<(u64, Probe)>,
    /// The epoch and the address of the primary. `None` before the first result.
    result: Option<Result<(u64, Endpoint), String>>,
}

impl SentinelWatch {
    /// The primary at the end of a round. The error says why the sentinels have never named one.
    pub(super) fn find(
        &mut self,
        io: &mut Io,
        id: &NodeId,
        settings: &Settings,
    ) -> Option<Result<Endpoint, String>> {
        if !self.sentinels.iter().map(|sentinel| &sentinel.address).eq(&settings.sentinels) {
            self.sentinels = settings.sentinels.iter().map(Sentinel::new).collect();
            self.rounds = Rounds::default();
        }
        self.sentinels.iter_mut().for_each(|sentinel| sentinel.take_replies(io, id));
        let has_all_replies = !self.sentinels.iter().any(Sentinel::is_asked);
        let has_first_results = self.sentinels.iter().all(|sentinel| sentinel.result.is_some());
        let found = self.rounds.ends(io, has_all_replies, has_first_results).then(|| self.decide());
        if self.rounds.begins(io) {
            for sentinel in self.sentinels.iter_mut().filter(|sentinel| !sentinel.is_asked()) {
                let commands = vec![
                    hello(Version::Resp2, settings.sentinel_login.as_ref()),
                    // During a failover, this reply has the new epoch with the former address. So the address comes last.
                    write::command(["SENTINEL", "MASTER", id.as_str()]),
                    write::command(["SENTINEL", "GET-MASTER-ADDR-BY-NAME", id.as_str()]),
                ];
                sentinel.probe.ask(io, id, sentinel.address.clone(), commands);
            }
        }
        found
    }

    fn decide(&mut self) -> Result<Endpoint, String> {
        let replies = || self.sentinels.iter().map(|sentinel| sentinel.result.as_ref()?.as_ref().ok());
        let named =
            |(epoch, primary): &(u64, Endpoint)| NamedPrimary { epoch: *epoch, address: primary.address };
        let all_named: Vec<_> = replies().map(|reply| reply.map(named)).collect();
        let next = epochs::follow(self.current.as_ref().map(|(current, _)| *current), &all_named);
        if let Some(reply) = replies().flatten().find(|reply| Some(named(reply)) == next) {
            self.current = Some((named(reply), reply.1.clone()));
        }
        self.problem = self.describe_doubt();
        let primary = self.current.as_ref().map(|(_, primary)| primary.clone());
        primary.ok_or_else(|| self.problem.clone().unwrap_or_default())
    }

    /// The sentinels that do not name the primary in use, if one names another or if too many name none.
    fn describe_doubt(&self) -> Option<String> {
        let current = self.current.as_ref().map(|(current, _)| current.address);
        let (mut doubts, mut is_disputed) = (Vec::new(), false);
        for Sentinel { address, result, .. } in &self.sentinels {
            match result {
                Some(Ok((epoch, primary))) if Some(primary.address) != current => {
                    is_disputed = true;
                    doubts.push(format!("{address}: it names {} at epoch {epoch}", primary.address));
                }
                Some(Err(problem)) => doubts.push(format!("{address}: {problem}")),
                Some(Ok(_)) | None => {}
            }
        }
        (is_disputed || 2 * doubts.len() >= self.sentinels.len()).then(|| doubts.join("; "))
    }
}

impl Sentinel {
    fn new(address: &Address) -> Self {
        Self { address: address.clone(), probe: Probe::default(), resolving: None, result: None }
    }

    fn is_asked(&self) -> bool {
        self.probe.is_open() || self.resolving.is_some()
    }

    fn take_replies(&mut self, io: &mut Io, id: &NodeId) {
        if let Some((epoch, probe)) = &mut self.resolving
            && let Some((_, result)) = probe.take(io)
        {
            let unresolved = |_| "the primary's name does not resolve".to_owned();
            self.result = Some(result.map(|exchange| (*epoch, exchange.endpoint)).map_err(unresolved));
            self.resolving = None;
        }
        let Some((_, result)) = self.probe.take(io) else { return };
        match result.map_err(|error| error.message).and_then(|exchange| read_primary(&exchange.replies, id)) {
            Ok((epoch, Address::Resolved(primary))) => self.result = Some(Ok((epoch, primary))),
            Ok((epoch, name)) => {
                self.resolving.insert((epoch, Probe::default())).1.ask(io, id, name, Vec::new())
            }
            Err(problem) => self.result = Some(Err(problem)),
        }
    }
}

fn read_primary(replies: &[Vec<u8>], id: &NodeId) -> Result<(u64, Address), String> {
    let [login, state, address] = std::array::from_fn(|position| Reply(&replies[position]));
    if login.is_error() {
        return Err("it refuses the login; see `redis.sentinel_password`".to_owned());
    }
    let epoch = state.field("config-epoch").and_then(Reply::text);
    // A sentinel that refuses the command counts like one that has seen no failover.
    let epoch = epoch.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0);
    text_of("SENTINEL", address)?;
    let words: Vec<_> = address.items().filter_map(Reply::text).map(write::echo).collect();
    let [host, port] = words.as_slice() else {
        return Err(format!("it watches no primary with the name `{id}`"));
    };
    let port = port.parse().map_err(|_| "it names no valid port")?;
    let by_ip = host.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port).into());
    Ok((epoch, by_ip.unwrap_or_else(|_| Address::Host(host.clone(), port))))
}
