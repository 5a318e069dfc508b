//! Which replicas may serve reads.
//!
//! A replica's own word is not enough: one whose primary is frozen calls its link `up`. So the primary is asked for its
//! offset, too. A replica that has reached this offset has every write from before that question. That gives it a
//! *lease*, which ends [`LEASE_TIME`] after the question. Without news, every lease ends by itself.

mod offsets;
mod sentinels;
pub mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringway_reason::finding::{Code, Finding, Subject};
use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};
use ringway_topology::{NodeId, ZoneName};

use self::offsets::{Offsets, Position};
use self::sentinels::SentinelReplicas;
use self::zones::{ListedZones, reported_zone, unmatched_zone};
use crate::cluster::{Cluster, has_moving_slot, replicates_slot_moves};
use crate::facts::{Facts, ServerFacts, Verdict};
use crate::keeper::Watchers;
use crate::link::{RecordCheck, check_readonly, readonly};
use crate::login::{check_login, hello};
use crate::probe::{Address, Endpoint, Exchange, Io, Probe};
use crate::record::Stamp;
use crate::settings::Settings;
use crate::supervisor::Output;
use crate::watcher::{Watcher, loaded_info};

/// Users are promised 2 s. The rest is left for the reply's way to its client.
pub const LEASE_TIME: Duration = Duration::from_millis(1_500);
/// Pause between two questions to one address.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// Replicas may be out of use for this long without a warning, as after a failover.
const PATIENCE: Duration = Duration::from_secs(5);
const LAGS: &str = "it lags behind its primary";
const IS_DOWN: &str = "it is down";

/// The replicas of each server that can have some.
pub type Replicas = BTreeMap<NodeId, Vec<Replica>>;

/// What is known of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The address as the settings or the sentinels name it.
    pub address: Address,
    /// Its zone, if that is known.
    pub zone: Option<ZoneName>,
    /// How far it is behind, in steps of 0.2 s. `None` if that is not known.
    pub lag: Option<Duration>,
    /// Its permission to serve reads, or why it has none.
    pub lease: Result<Lease, String>,
}

/// A replica's permission to serve reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// Where the replica is.
    pub endpoint: Endpoint,
    process: String,
    until: Duration,
    basis: Basis,
    zone: Option<ZoneName>,
    replicates_slot_moves: bool,
}

/// The state of a primary. Evidence counts only for the state that it was gathered under: a replica that had all writes a
/// second ago lacks the keys that its primary has taken over since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Basis {
    term: u64,
    stamp: Option<Stamp>,
    slots_digest: u64,
}

impl Lease {
    /// What the links to the replica must obey. `None` if the server has changed since the lease was given.
    #[must_use]
    pub fn facts(&self, primary: &ServerFacts) -> Option<ServerFacts> {
        (basis_of(primary) == Some(self.basis)).then(|| ServerFacts {
            address: self.endpoint.address,
            process: self.process.clone(),
            lease_until: Some(self.until),
            zone: self.zone.clone(),
            hides_moved_keys: primary.hides_moved_keys || !self.replicates_slot_moves,
            ..primary.clone()
        })
    }
}

fn basis_of(primary: &ServerFacts) -> Option<Basis> {
    let basis = Basis { term: primary.term, stamp: primary.stamp, slots_digest: primary.slots_digest };
    (primary.verdict == Verdict::Usable && primary.held_since.is_none()).then_some(basis)
}

/// A replica as a Redis Cluster or a sentinel names it.
#[derive(Clone)]
pub(crate) struct NamedReplica {
    pub(crate) address: Address,
    /// The proxy does not connect to such a replica, because its address may by now belong to a foreign server.
    pub(crate) is_down: bool,
}

/// What the supervisor knows of a pool's servers.
#[derive(Clone, Copy)]
pub(crate) struct Pool<'p> {
    pub(crate) facts: Option<&'p Facts>,
    pub(crate) watchers: &'p Watchers,
    pub(crate) cluster: &'p Cluster,
    pub(crate) listed_zones: &'p ListedZones,
    pub(crate) settings: &'p Settings,
}

/// Watches the replicas of all servers.
#[derive(Default)]
pub(crate) struct ReplicaWatchers {
    servers: BTreeMap<NodeId, ServerReplicas>,
    published: Arc<Replicas>,
    /// Since when no server has been in the proxy's zone.
    zone_unmatched_since: Option<Duration>,
}

#[derive(Default)]
struct ServerReplicas {
    /// `None` while no replica may serve.
    basis: Option<Basis>,
    primary: Sampler,
    offsets: Offsets,
    sentinels: SentinelReplicas,
    candidates: Vec<Candidate>,
    /// The replicas that have gone down and have not been replaced, the latest one last.
    lost: Vec<Replica>,
    /// Since when a replica has been out of use, or none has been known.
    troubled_since: Option<Duration>,
}

/// An address of a server. One of them may be the primary.
struct Candidate {
    address: Address,
    sampler: Sampler,
    /// Where the address has last led.
    endpoint: Option<Endpoint>,
    /// The zone that the process there has last named.
    reported_zone: Option<ZoneName>,
    sighting: Result<Sighting, String>,
    /// The process whose data differs from its primary's, and why. Its counters may be reset, but its data stays.
    diverged: Option<(String, &'static str)>,
}

/// What a replica with the right record has said.
struct Sighting {
    asked_at: Duration,
    process: String,
    position: Position,
    has_failed_writes: bool,
    evicted_keys: u64,
    replicates_slot_moves: bool,
}

/// Asks one address for `INFO`, again and again.
#[derive(Default)]
struct Sampler {
    probe: Probe,
    asked_at: Duration,
}

impl ReplicaWatchers {
    /// Takes the replies, asks again, and publishes what has changed. Returns the warnings.
    pub(crate) fn follow(&mut self, io: &mut Io, pool: Pool<'_>) -> Vec<Finding> {
        let Pool { facts, watchers, settings, .. } = pool;
        let mut before = std::mem::take(&mut self.servers);
        let mut all = Replicas::new();
        let mut findings = Vec::new();
        let is_pool_moving = facts.is_some_and(|facts| facts.moving.is_some());
        for (id, primary) in facts.iter().filter(|_| settings.has_replica_reads).flat_map(|it| &it.servers) {
            let may_have_replicas = |watcher: &&Watcher| watcher.can_fail_over() || settings.is_cluster;
            let Some(watcher) = watchers.get(id).filter(may_have_replicas) else { continue };
            let is_moving = is_pool_moving || has_moving_slot(watcher);
            let mut server = before.remove(id).unwrap_or_default();
            server.find_candidates(io, watcher, pool);
            server.set_basis(if is_moving { None } else { basis_of(primary) });
            if server.basis.is_some() {
                server.sample(io, (watcher, primary), settings);
            }
            let others = server.candidates.iter().filter(|candidate| !candidate.is_at(primary));
            let judged = others.map(|it| server.judge(io.now, it, is_moving, pool));
            let replicas: Vec<_> = judged.chain(server.lost.iter().cloned()).collect();
            // A primary without slots gets no reads.
            if watcher.listed.partitions().is_none_or(|slots| !slots.is_empty()) {
                findings.extend(server.warning(io.now, id, &replicas));
            }
            all.insert(id.clone(), replicas);
            self.servers.insert(id.clone(), server);
        }
        if all != *self.published {
            self.published = Arc::new(all);
            io.outputs.push_back(Output::Replicas(Arc::clone(&self.published)));
        }
        findings.extend(self.zone_warning(io.now, pool));
        findings
    }

    fn zone_warning(&mut self, now: Duration, Pool { facts, settings, .. }: Pool<'_>) -> Option<Finding> {
        let since = self.zone_unmatched_since.take().unwrap_or(now);
        let own_zone = settings.own_zone.as_ref()?;
        // Zones are learnt only while a primary and its replicas are sampled.
        if self.servers.is_empty() || self.servers.values().any(|server| server.basis.is_none()) {
            return None;
        }
        let of_primaries = facts?.servers.values().map(|primary| &primary.zone);
        let of_replicas = self.published.values().flatten().map(|replica| &replica.zone);
        let known: BTreeSet<&ZoneName> = of_primaries.chain(of_replicas).flatten().collect();
        if known.contains(own_zone) {
            return None;
        }
        self.zone_unmatched_since = Some(since);
        (now >= since + PATIENCE).then(|| unmatched_zone(own_zone, &known))
    }
}

impl ServerReplicas {
    fn find_candidates(&mut self, io: &mut Io, Watcher { listed, .. }: &Watcher, pool: Pool<'_>) {
        let settings = pool.settings;
        let named = if settings.is_cluster {
            pool.cluster.replicas_of(&listed.id)
        } else if settings.sentinels.is_empty() {
            let replicas = settings.replicas.get(&listed.id).into_iter().flatten().cloned();
            let addresses = replicas.chain([Address::Resolved(Endpoint::of(listed))]);
            addresses.map(|address| NamedReplica { address, is_down: false }).collect()
        } else {
            self.sentinels.find(io, &listed.id, settings)
        };
        self.follow_names(&named, |candidate| candidate.zone(pool));
    }

    /// Sentinels and clusters keep naming replicas that are gone for good. So a replica counts as lost only if it was a
    /// candidate, and only until a new candidate takes its place.
    fn follow_names(&mut self, named: &[NamedReplica], zone_of: impl Fn(&Candidate) -> Option<ZoneName>) {
        let running: Vec<_> = named.iter().filter(|it| !it.is_down).map(|it| &it.address).collect();
        for candidate in self.candidates.extract_if(.., |candidate| !running.contains(&&candidate.address)) {
            let zone = zone_of(&candidate);
            self.lost.push(Replica {
                address: candidate.address,
                zone,
                lag: None,
                lease: Err(IS_DOWN.to_owned()),
            });
        }
        for address in running {
            if self.candidates.iter().any(|known| known.address.to_string() == address.to_string()) {
                continue;
            }
            self.candidates.push(Candidate::new(address.clone()));
            if !self.lost.is_empty() {
                let replaced = self.lost.iter().position(|lost| lost.address == *address);
                self.lost.remove(replaced.unwrap_or(0));
            }
        }
        self.lost.retain(|lost| named.iter().any(|it| it.address == lost.address));
    }

    /// Drops the evidence and the open questions of another basis.
    fn set_basis(&mut self, basis: Option<Basis>) {
        if std::mem::replace(&mut self.basis, basis) != basis {
            (self.primary, self.offsets) = Default::default();
            for candidate in &mut self.candidates {
                *candidate = Candidate {
                    endpoint: candidate.endpoint.take(),
                    reported_zone: candidate.reported_zone.take(),
                    diverged: candidate.diverged.take(),
                    ..Candidate::new(candidate.address.clone())
                };
            }
        }
    }

    fn sample(&mut self, io: &mut Io, (watcher, primary): (&Watcher, &ServerFacts), settings: &Settings) {
        let (id, address) = (&watcher.listed.id, Address::Resolved(watcher.endpoint.clone()));
        if let Some((_, result)) = self.primary.probe.take(io) {
            match result.ok().and_then(|exchange| position_of_primary(&exchange, primary)) {
                Some(position) => self.offsets.add(position, self.primary.asked_at),
                None => self.offsets = Offsets::default(),
            }
        }
        self.primary.ask(io, (id, &address), settings, &[]);
        let record = RecordCheck::new(id, primary, primary.stamp);
        let questions = if settings.is_cluster { vec![readonly()] } else { record.commands.clone() };
        for candidate in &mut self.candidates {
            let Candidate { address, sampler, endpoint, sighting, diverged, .. } = candidate;
            if let Some((_, result)) = sampler.probe.take(io) {
                *sighting = result.map_err(|error| error.message).and_then(|exchange| {
                    *endpoint = Some(exchange.endpoint);
                    check_login(Reply(&exchange.replies[0]), settings.is_cluster)?;
                    let info = loaded_info(Reply(&exchange.replies[1]))?;
                    candidate.reported_zone = reported_zone(&info);
                    let new = Sighting::new(sampler.asked_at, &info)?;
                    if settings.is_cluster {
                        check_readonly(Reply(&exchange.replies[2]))?;
                    } else {
                        // The record is read after `INFO`, so it is at least as new as the offset.
                        record.check(&exchange.replies[2..])?;
                    }
                    let known = diverged.take().filter(|(process, _)| *process == new.process);
                    *diverged = known
                        .or_else(|| Some((new.process.clone(), new.divergence(sighting.as_ref().ok())?)));
                    let remedy = "give it the version and the settings of its primary, and restart it empty";
                    diverged.as_ref().map_or(Ok(new), |(_, cause)| Err(format!("{cause}; {remedy}")))
                });
            }
            if !matches!(address, Address::Resolved(endpoint) if endpoint.address == primary.address) {
                sampler.ask(io, (id, address), settings, &questions);
            }
        }
    }

    fn judge(&self, now: Duration, candidate: &Candidate, is_moving: bool, pool: Pool<'_>) -> Replica {
        let zone = candidate.zone(pool);
        let mut lag = None;
        let mut lease = || {
            let basis =
                self.basis.ok_or(if is_moving { "keys are moving" } else { "its primary cannot be used" })?;
            let Sighting { asked_at, process, position, replicates_slot_moves, .. } =
                candidate.sighting.as_ref().map_err(String::as_str)?;
            let is_recent = |time: &Duration| now < *time + LEASE_TIME;
            let sampled_at =
                self.offsets.sampled_at().filter(is_recent).ok_or("its primary does not respond")?;
            let endpoint =
                candidate.endpoint.clone().filter(|_| is_recent(asked_at)).ok_or("it does not respond")?;
            let complete_until = self.offsets.complete_until(position)?;
            lag = Some(sampled_at.min(*asked_at).saturating_sub(complete_until));
            let until = Some(complete_until.min(*asked_at)).filter(is_recent).ok_or(LAGS)? + LEASE_TIME;
            Ok(Lease {
                endpoint,
                process: process.clone(),
                until,
                basis,
                zone: zone.clone(),
                replicates_slot_moves: *replicates_slot_moves,
            })
        };
        let lease = lease().map_err(str::to_owned);
        Replica { address: candidate.address.clone(), zone, lag, lease }
    }

    fn warning(&mut self, now: Duration, id: &NodeId, replicas: &[Replica]) -> Option<Finding> {
        let describe = |it: &Replica| Some(format!("{}: {}", it.address, it.lease.as_ref().err()?));
        let problems: Vec<_> = replicas.iter().filter_map(describe).collect();
        let is_troubled = self.basis.is_some() && (replicas.is_empty() || !problems.is_empty());
        self.troubled_since = is_troubled.then(|| self.troubled_since.unwrap_or(now));
        self.troubled_since.filter(|since| now >= *since + PATIENCE)?;
        let fault = match problems.len() {
            0 => format!("the primary of {id} serves all its reads, because no running replica is known"),
            count if count == replicas.len() => {
                format!("the primary of {id} serves all its reads: {}", problems.join("; "))
            }
            _ => format!("not all replicas of {id} serve reads: {}", problems.join("; ")),
        };
        let remedy = "look at `INFO replication` and at the log of each replica";
        Some(Finding::warning(Code::ReplicaUnused, Subject::Backend(id.to_string()), fault, remedy))
    }
}

impl Candidate {
    fn new(address: Address) -> Self {
        let endpoint = if let Address::Resolved(endpoint) = &address { Some(endpoint.clone()) } else { None };
        Self {
            address,
            sampler: Sampler::default(),
            endpoint,
            reported_zone: None,
            sighting: Err("it has not been asked yet".to_owned()),
            diverged: None,
        }
    }

    fn zone(&self, pool: Pool<'_>) -> Option<ZoneName> {
        pool.listed_zones.zone_at(self.endpoint.as_ref()?, self.reported_zone.as_ref(), pool.settings)
    }

    fn is_at(&self, server: &ServerFacts) -> bool {
        self.endpoint.as_ref().is_some_and(|endpoint| endpoint.address == server.address)
    }
}

impl Sighting {
    fn new(asked_at: Duration, info: &str) -> Result<Self, String> {
        match info_field(info, "master_link_status") {
            Some("up") => {}
            Some(_) => return Err("its replication link is down".to_owned()),
            None => return Err("it is no replica".to_owned()),
        }
        let count = |name| info_field(info, name).and_then(|count| count.parse().ok()).unwrap_or(0);
        let process = info_field(info, "run_id").unwrap_or_default().to_owned();
        Ok(Self {
            asked_at,
            process,
            position: Position::from_info(info).ok_or("it names no replication offset")?,
            has_failed_writes: count("unexpected_error_replies") > 0,
            evicted_keys: count("evicted_keys"),
            replicates_slot_moves: replicates_slot_moves(info),
        })
    }

    /// How the replica has lost data while its offset moved on. Older evictions may be from its time as a primary.
    fn divergence(&self, before: Option<&Self>) -> Option<&'static str> {
        let evicts = before.is_some_and(|before| before.evicted_keys < self.evicted_keys);
        self.has_failed_writes
            .then_some("it has failed to apply a write")
            .or(evicts.then_some("it evicts keys"))
    }
}

fn position_of_primary(exchange: &Exchange, primary: &ServerFacts) -> Option<Position> {
    let info = loaded_info(Reply(&exchange.replies[1])).ok()?;
    let field = |name| info_field(&info, name).unwrap_or_default();
    Position::from_info(&info).filter(|_| field("role") == "master" && field("run_id") == primary.process)
}

impl Sampler {
    fn ask(
        &mut self,
        io: &mut Io,
        (id, address): (&NodeId, &Address),
        settings: &Settings,
        more: &[Vec<u8>],
    ) {
        if !self.probe.is_open() && io.is_due(self.asked_at + ASK_INTERVAL) {
            self.asked_at = io.now;
            let first = [hello(Version::Resp2, settings.login.as_ref()), write::command(["INFO"])];
            self.probe.ask(io, id, address.clone(), [&first, more].concat());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn replica_is_shown_as_down_until_it_returns_is_replaced_or_is_forgotten() {
        let address = |port| Address::from(SocketAddr::from(([127, 0, 0, 1], port)));
        let steps: [(&[u16], &[u16], &[u16]); 8] = [
            (&[1, 2], &[9], &[]),
            (&[1], &[2, 9], &[2]),
            (&[], &[1, 2, 9], &[2, 1]),
            (&[1], &[2, 9], &[2]),
            (&[1, 3], &[2, 9], &[]),
            (&[1], &[2, 3, 9], &[3]),
            (&[1], &[], &[]),
            (&[], &[], &[]),
        ];
        let mut server = ServerReplicas::default();
        for (running, down, lost) in steps {
            let replica = |port: &u16| NamedReplica { address: address(*port), is_down: down.contains(port) };
            let named: Vec<_> = running.iter().chain(down).map(replica).collect();
            server.follow_names(&named, |_| None);
            let addresses = |ports: &[u16]| ports.iter().copied().map(address).collect::<Vec<_>>();
            assert_eq!(Vec::from_iter(server.lost.iter().map(|it| it.address.clone())), addresses(lost));
            assert_eq!(
                Vec::from_iter(server.candidates.iter().map(|it| it.address.clone())),
                addresses(running)
            );
        }
    }
}
