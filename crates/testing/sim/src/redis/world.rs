//! The hosts, the event queue, and the course of a run.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ringway_resp::{request, write};

use super::Outcome;
use super::audit::Audit;
use super::clients::Client;
use super::commits::Operator;
use super::decisions::link::WhenDown;
use super::faults::Step;
use super::model::{Data, Effect, Server};
use super::moves::Moves;
use super::network::{ConnectionId, Network, Packet};
use super::pressure::Pressure;
use super::proxy::Proxy;
use crate::digest::Digest;
use crate::rng::Rng;
use crate::story::Timeline;
use crate::trace::Trace;

/// Faults begin after this time, and until the next one.
pub(super) const FAULTS_BEGIN: Duration = Duration::from_secs(3);
pub(super) const FAULTS_END: Duration = Duration::from_secs(22);
/// After the last fault, all keys are served and no finding is left within this time. An old offer alone takes 10 s.
pub const CONVERGENCE_MAX: Duration = Duration::from_secs(40);
pub(super) const TICK: Duration = Duration::from_millis(50);

/// The servers `r0` and so on. Server `n` has the hosts `2n` and `2n + 1`.
pub(super) const SERVERS: usize = 4;
/// The host with a restored backup, which only the proxy [`TEST_PROXY`] lists.
pub(super) const BACKUP_HOST: usize = 2 * SERVERS;
pub(super) const SENTINELS: std::ops::Range<usize> = BACKUP_HOST + 1..BACKUP_HOST + 4;
/// The proxies with clients are 0 and 1.
pub(super) const TEST_PROXY: usize = 2;

/// How proxies find the primaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology {
    Plain,
    Replicas,
    Sentinels,
}

/// What a scenario adds to writes, faults and commits.
#[derive(Clone, Copy, Default)]
pub(super) struct Features {
    pub(super) has_moves: bool,
    pub(super) has_readers: bool,
    pub(super) has_transfers: bool,
    pub(super) has_total_loss: bool,
}

pub(super) enum Event {
    Pump(ConnectionId),
    Tick,
    Replicate(usize),
    Act(usize),
    Fault(Step),
}

/// A machine with a server or a sentinel.
#[derive(Default)]
pub(super) struct Host {
    pub(super) server: Server,
    pub(super) is_up: bool,
    pub(super) is_frozen: bool,
    /// Of a sentinel: the epoch and the primary of each server.
    pub(super) view: [(u64, usize); SERVERS],
}

/// A server with its two hosts.
#[derive(Default)]
pub(super) struct Shard {
    /// The host with the writes that count.
    pub(super) primary: usize,
    pub(super) epoch: u64,
    /// The replica gets no writes.
    pub(super) is_lagging: bool,
    is_replicating: bool,
    /// An early snapshot.
    pub(super) backup: Data,
    /// A snapshot from before the last hold of a move.
    pub(super) recent: Data,
    /// The number of faults that are under way, and when the last one has ended.
    pub(super) faults: usize,
    pub(super) calm_since: Duration,
    /// From when on proxies must stay away from the other host.
    pub(super) is_deposed_from: Option<Duration>,
    /// From when on proxies must have noticed that the primary has other data.
    pub(super) is_wrong_from: Option<Duration>,
    /// When the server has last lost writes.
    pub(super) lost_at: Option<Duration>,
    /// Since when no proxy can reach the primary.
    pub(super) away_since: Option<Duration>,
    /// When the primary has last started after being down.
    pub(super) restarted_at: Option<Duration>,
    pub(super) is_failing_over: bool,
    pub(super) promoted_at: Duration,
}

pub(super) struct World {
    pub(super) now: Duration,
    pub(super) rng: Rng,
    pub(super) topology: Topology,
    pub(super) latency_max: Duration,
    /// The commands that the proxies' user may not send.
    pub(super) forbidden: Vec<&'static str>,
    pub(super) hosts: Vec<Host>,
    pub(super) shards: [Shard; SERVERS],
    pub(super) network: Network,
    pub(super) proxies: Vec<Proxy>,
    pub(super) clients: Vec<Client>,
    pub(super) operator: Operator,
    /// The reply to the next write that decides a commit is kept back.
    pub(super) loses_next_decision: bool,
    /// `None` if commits move no keys.
    pub(super) moves: Option<Moves>,
    pub(super) pressure: Pressure,
    pub(super) has_readers: bool,
    has_transfers: bool,
    pub(super) has_total_loss: bool,
    pub(super) when_down: WhenDown,
    pub(super) audit: Audit,
    pub(super) digest: Digest,
    pub(super) counts: BTreeMap<&'static str, u64>,
    trace: Trace,
    timeline: Timeline,
    events: BTreeMap<(Duration, u64), Event>,
    last_id: u64,
}

pub(super) fn address(host: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host as u8], 6379))
}

pub(super) fn host_at(address: SocketAddr) -> usize {
    let SocketAddr::V4(address) = address else { unreachable!("all hosts have IPv4") };
    address.ip().octets()[3].into()
}

impl World {
    pub(super) fn new(seed: u64, features: Features, trace: Trace) -> Self {
        let Features { has_moves, has_readers, has_transfers, has_total_loss } = features;
        let mut rng = Rng::new(seed);
        let topology = [Topology::Plain, Topology::Replicas, Topology::Sentinels][rng.below(3)];
        let forbidden = [vec![], vec![], vec![], vec![], vec!["eval"], vec!["client"]][rng.below(6)].clone();
        let has_format_1 = rng.below(4) == 0 && !has_moves;
        let latency_max = Duration::from_millis([1, 3, 20][rng.below(3)]);
        // A move needs all commands.
        let forbidden = if has_moves { Vec::new() } else { forbidden };
        let moves = has_moves.then(|| Moves::new(seed, &mut rng));
        let (network, proxies, clients, operator, audit, digest, counts, timeline, events) =
            Default::default();
        let mut world = Self {
            now: Duration::ZERO,
            rng,
            topology,
            latency_max,
            forbidden,
            hosts: (0..SENTINELS.end).map(|_| Host::default()).collect(),
            shards: std::array::from_fn(|shard| Shard { primary: 2 * shard, ..Shard::default() }),
            network,
            proxies,
            clients,
            operator,
            loses_next_decision: false,
            moves,
            pressure: if has_moves && !has_readers && !has_transfers {
                Pressure::new(seed)
            } else {
                Pressure::default()
            },
            has_readers,
            has_transfers,
            has_total_loss,
            when_down: if seed % 7 == 5 && !has_moves && !has_readers && !has_transfers {
                WhenDown::Miss
            } else {
                WhenDown::Wait
            },
            audit,
            digest,
            counts,
            trace,
            timeline,
            events,
            last_id: 0,
        };
        world.note(format!("start: {topology:?}, forbidden {:?}, format 1 {has_format_1}", world.forbidden));
        world.network.loses_resets = world.can_kill() && world.rng.below(2) == 0;
        for host in 0..SENTINELS.end {
            world.start_host(host, Data::default());
            world.hosts[host].view = std::array::from_fn(|shard| (0, 2 * shard));
            // Without the key, the first placement writes format 1.
            world.hosts[host].server.has_key_prefix = has_format_1;
        }
        world.plant_keys();
        (0..SERVERS)
            .filter(|_| topology != Topology::Plain)
            .for_each(|shard| world.make_replica(2 * shard + 1));
        world.start_proxies();
        world.start_clients();
        world.start_faults();
        world.schedule(TICK, Event::Tick);
        world
    }

    pub(super) fn run(mut self) -> Outcome {
        let mut steps = 0;
        while let Some(((at, _), event)) = self.events.pop_first()
            && self.audit.violation.is_none()
            && !self.audit.is_complete
        {
            (self.now, steps) = (at, steps + 1);
            self.trace.step();
            match event {
                Event::Pump(connection) => self.pump(connection),
                Event::Tick => self.tick(),
                Event::Replicate(shard) => self.replicate(shard),
                Event::Act(client) => self.act(client),
                Event::Fault(step) => step(&mut self),
            }
        }
        self.audit_stored_keys();
        let Self { audit, digest, now, timeline, counts, .. } = self;
        Outcome { violation: audit.violation, digest: digest.value(), steps, lasted: now, timeline, counts }
    }

    fn tick(&mut self) {
        (0..self.proxies.len()).for_each(|proxy| self.tick_proxy(proxy));
        (0..=BACKUP_HOST).for_each(|host| self.run_waiting(host));
        if (FAULTS_BEGIN..FAULTS_END).contains(&self.now) {
            // The recorded seeds of tests and mutants need this draw for their schedules.
            self.rng.below(4);
        }
        if self.has_readers {
            self.tick_readers();
        } else if self.has_transfers {
            self.tick_transfers();
        } else if self.moves.is_some() {
            self.tick_workers();
            self.tick_pressure();
        }
        self.operate();
        self.audit_rest();
        self.schedule(TICK, Event::Tick);
    }

    pub(super) fn schedule(&mut self, delay: Duration, event: Event) {
        let id = self.new_id();
        self.events.insert((self.now + delay, id), event);
    }

    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Adds a line to the timeline.
    pub(super) fn note(&mut self, what: String) {
        self.log(|| what.clone());
        self.timeline.add(self.now, what);
    }

    pub(super) fn log(&self, what: impl FnOnce() -> String) {
        self.trace.write(|| format!("{:>9.4} s  {}", self.now.as_secs_f64(), what()));
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(super) fn can_kill(&self) -> bool {
        !self.forbidden.contains(&"client")
    }

    /// Starts a process as a primary.
    pub(super) fn start_host(&mut self, host: usize, data: Data) {
        let (process, history, former_history) = (self.new_id(), self.new_id(), data.history);
        let mut server = Server::default();
        (server.process, server.former_history, server.forbidden) =
            (process, former_history, self.forbidden.clone());
        (server.data, self.hosts[host].is_up) = (data, true);
        server.data.history = history;
        self.pressure.equip(&mut server);
        self.hosts[host].server = server;
    }

    pub(super) fn stop_host(&mut self, host: usize) {
        self.hosts[host].is_up = false;
        self.kill_clients(host);
    }

    pub(super) fn kill_clients(&mut self, host: usize) {
        for client in self.hosts[host].server.clients() {
            self.hosts[host].server.disconnect(client);
            self.close_at_host(client);
        }
    }

    /// Makes a host a replica of the other host of its server.
    pub(super) fn make_replica(&mut self, host: usize) {
        let server = &mut self.hosts[host].server;
        (server.source, server.replica_offset) = (Some(address(host ^ 1)), None);
        self.replicate(host / 2);
    }

    pub(super) fn promote(&mut self, host: usize) {
        let history = self.new_id();
        let server = &mut self.hosts[host].server;
        (server.source, server.replica_offset) = (None, None);
        server.former_history = std::mem::replace(&mut server.data.history, history);
        (self.shards[host / 2].primary, self.shards[host / 2].promoted_at) = (host, self.now);
    }

    pub(super) fn replicate(&mut self, shard: usize) {
        let (primary, replica) = (self.shards[shard].primary, self.shards[shard].primary ^ 1);
        self.shards[shard].is_replicating = false;
        let are_running =
            [primary, replica].iter().all(|host| self.hosts[*host].is_up && !self.hosts[*host].is_frozen);
        if are_running && !self.shards[shard].is_lagging && self.hosts[replica].server.source.is_some() {
            let data = self.hosts[primary].server.data.clone();
            self.hosts[primary].server.replica_offset = Some(data.offset);
            self.hosts[replica].server.data = data;
            self.audit.note_replicated(primary, self.hosts[primary].server.process);
            self.run_waiting(primary);
        }
    }

    pub(super) fn arrive_at_host(&mut self, host: usize, connection: ConnectionId, bytes: &[u8]) {
        if !SENTINELS.contains(&host) {
            self.hosts[host].server.receive(connection, bytes);
            return self.run_client(host, connection);
        }
        let (view, mut replies) = (self.hosts[host].view, Vec::new());
        request::for_each(bytes, |request| {
            let (epoch, primary) = view[request.word(2).last().map_or(0, |digit| usize::from(digit - b'0'))];
            replies.push(match request.word(1) {
                b"MASTER" => write::command(["config-epoch", &epoch.to_string()]),
                b"GET-MASTER-ADDR-BY-NAME" => write::command([&address(primary).ip().to_string(), "6379"]),
                b"REPLICAS" => {
                    let ip = address(primary ^ 1).ip().to_string();
                    write::array(&[write::command(["ip", &ip, "port", "6379", "flags", "slave"])])
                }
                _ => write::command(["mode", "sentinel"]),
            });
        });
        replies.into_iter().for_each(|reply| self.send_to_proxy(connection, Packet::Bytes(reply)));
    }

    /// Lets the commands go on that wait for a replica or for the end of a pause.
    pub(super) fn run_waiting(&mut self, host: usize) {
        if self.hosts[host].is_up && !self.hosts[host].is_frozen {
            self.hosts[host]
                .server
                .waiting_clients()
                .into_iter()
                .for_each(|client| self.run_client(host, client));
        }
    }

    pub(super) fn send_reports(&mut self, host: usize) {
        for (client, report) in self.hosts[host].server.take_reports() {
            self.send_to_proxy(client, Packet::Bytes(report));
        }
    }

    fn run_client(&mut self, host: usize, connection: ConnectionId) {
        let offset = self.hosts[host].server.data.offset;
        loop {
            let reply = self.hosts[host].server.step(connection, self.now);
            for effect in std::mem::take(&mut self.hosts[host].server.effects) {
                match effect {
                    Effect::Killed(killed) => self.close_at_host(killed),
                    effect => self.audit_effect(host, effect),
                }
            }
            let Some(reply) = reply else { break };
            self.send_to_proxy(connection, Packet::Bytes(reply));
        }
        self.send_reports(host);
        let has_written = self.hosts[host].server.data.offset != offset && self.topology != Topology::Plain;
        if let Some(shard) = self.shards.get_mut(host / 2).filter(|_| has_written)
            && !std::mem::replace(&mut shard.is_replicating, true)
        {
            let lag = self.rng.time(Duration::from_millis(1), Duration::from_millis(30));
            self.schedule(lag, Event::Replicate(host / 2));
        }
    }
}
