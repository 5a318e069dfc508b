//! The processes of the group with their directories, and the network between them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::plane::{
    DEBOUNCE_MAX_DEFAULT, DEBOUNCE_MIN_DEFAULT, REPLACE_AFTER_DEFAULT, SearchRules,
};
use ringway_control::{
    Announcement, Command, CompanionCommand, MemberKind, Plane, PlaneEvent, PlaneOptions, servers,
};
use ringway_gossip::{Config, Identity, Keyring, Via};
use ringway_topology::{NodeId, Weight};

use super::audit::{Audit, EVICT_AFTER};
use crate::digest::Digest;
use crate::network::{Network, NetworkConditions};
use crate::play::{Report, ReportedViolation};
use crate::rng::Rng;
use crate::trace::Trace;

/// The members are the companions, and then two proxies.
pub(super) const COMPANIONS: usize = 7;
pub(super) const MEMBERS: usize = COMPANIONS + 2;
/// The members that all others join. The first one founds the group.
const SEEDS: [usize; 2] = [0, 1];

pub(super) struct Group {
    pub(super) rng: Rng,
    pub(super) audit: Audit,
    pub(super) now: Duration,
    trace: Trace,
    network: Network,
    members: Vec<Member>,
    /// By time of arrival and number: sender, receiver and packet.
    in_flight: BTreeMap<(Duration, u64), (usize, usize, Packet)>,
    packets: u64,
    digest: Digest,
    report: Report,
}

struct Member {
    /// `None` while the process does not run.
    plane: Option<Plane>,
    /// The plane of a paused process.
    paused: Option<Plane>,
    /// `None` for a proxy.
    server: Option<Announcement>,
    is_announced: bool,
    /// The server never passes its check, so its companion only claims the address.
    fails_check: bool,
    directory: Vec<(String, u64, Vec<u8>)>,
}

/// The lasting parts of a [`Member`].
#[cfg(test)]
#[derive(Default)]
pub(super) struct Machine {
    pub(super) server: Option<Announcement>,
    pub(super) fails_check: bool,
    pub(super) directory: Vec<(String, u64, Vec<u8>)>,
}

#[derive(Clone)]
enum Packet {
    Datagram(Vec<u8>),
    Request(Vec<u8>),
    Response(Vec<u8>),
}

pub(super) fn name(member: usize) -> NodeId {
    #[expect(clippy::expect_used, reason = "a letter and a number")]
    NodeId::new(&format!("m{member}")).expect("a valid name")
}

fn gossip_address(member: usize) -> SocketAddr {
    ([10, 0, 0, member as u8], 7946).into()
}

impl Group {
    pub(super) fn new(seed: u64, trace: Trace) -> Self {
        let member = |member: usize| Member {
            plane: None,
            paused: None,
            server: format!("pool{}", member % 2).parse().ok().filter(|_| member < COMPANIONS).map(|pool| {
                Announcement {
                    id: name(member),
                    pool,
                    address: ([10, 0, 1, member as u8], 80).into(),
                    zone: None,
                    weight: Weight::ONE,
                    evict_after: (seed % 2 == 1 && member > 1).then_some(EVICT_AFTER),
                    name_turn: 1,
                }
            }),
            is_announced: false,
            fails_check: false,
            directory: Vec::new(),
        };
        let conditions =
            NetworkConditions { loss_ppm: 20_000, ..NetworkConditions::fair(Duration::from_millis(20)) };
        Self {
            rng: Rng::new(seed),
            audit: Audit::default(),
            now: Duration::from_secs(1),
            trace,
            network: Network::new(conditions),
            members: (0..MEMBERS).map(member).collect(),
            in_flight: BTreeMap::new(),
            packets: 0,
            digest: Digest::default(),
            report: Report::empty(),
        }
    }

    /// The present name of a member.
    pub(super) fn name(&self, at: usize) -> NodeId {
        self.members[at].server.as_ref().map_or_else(|| name(at), |server| server.id.clone())
    }

    /// Starts a new cache with the name of this number, in place of a stopped companion.
    pub(super) fn start_new(&mut self, at: usize, number: usize) {
        self.members[at].directory.clear();
        if let Some(server) = &mut self.members[at].server {
            (server.id, server.evict_after) = (name(number), Some(EVICT_AFTER));
            // Every second one inherits the address.
            server.address.set_port(server.address.port() + self.rng.below(2) as u16);
        }
        self.start(at);
    }

    /// Starts a member, unless it runs. A paused one goes on.
    pub(super) fn start(&mut self, at: usize) {
        if let Some(plane) = self.members[at].paused.take() {
            self.members[at].plane = Some(plane);
            self.note("resume", at);
            return self.audit.start(self.now, at);
        }
        let Member { plane: None, server, directory, .. } = &self.members[at] else { return };
        let options = PlaneOptions {
            settings: servers::group_settings(),
            gossip: Config::default(),
            identity: Identity {
                id: self.name(at).as_str().into(),
                generation: self.now.as_millis() as u64,
                addr: gossip_address(at),
            },
            keyring: Keyring::none(),
            adopts_partitions: false,
            keyring_on_disk: None,
            seed: self.rng.next_u64(),
            kind: if server.is_some() { MemberKind::Node } else { MemberKind::Router },
            local: server.as_ref().map(servers::node_record),
            admin: None,
            version: String::new(),
            bootstrap: Vec::new(),
            seeds_configured: true,
            restored: directory.clone(),
            binding: None,
            cluster_uuid: None,
            starts: Vec::new(),
            replace_after: REPLACE_AFTER_DEFAULT,
            search: SearchRules::default(),
            debounce_min: DEBOUNCE_MIN_DEFAULT,
            debounce_max: DEBOUNCE_MAX_DEFAULT,
            multiplexes: false,
        };
        (self.members[at].plane, self.members[at].is_announced) = (Plane::new(options, self.now).ok(), false);
        if let Member { plane: Some(plane), server: Some(server), .. } = &mut self.members[at] {
            plane.handle_command(self.now, Command::Companion(CompanionCommand::Resume(server.clone())));
        }
        self.note("start", at);
        self.audit.start(self.now, at);
        match at == SEEDS[0] {
            true => self.command(at, "found", Command::Companion(CompanionCommand::Found)),
            false => self.collect(at),
        }
    }

    pub(super) fn pause(&mut self, at: usize) {
        if let Some(plane) = self.members[at].plane.take() {
            self.members[at].paused = Some(plane);
            self.note("pause", at);
            self.audit.end(self.now, at);
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        self.members[at].paused = None;
        if self.members[at].plane.take().is_some() {
            self.note("end", at);
            self.audit.end(self.now, at);
        }
    }

    /// Stops a companion as SIGTERM does.
    pub(super) fn stop(&mut self, at: usize) {
        self.command(at, "stop", Command::Companion(CompanionCommand::Stop));
        self.run(Duration::from_millis(500));
        self.command(at, "goodbye", Command::Leave);
        self.run(Duration::from_millis(500));
        self.crash(at);
    }

    pub(super) fn lose_directory(&mut self, at: usize) {
        self.note("lost directory", at);
        self.members[at].directory.clear();
    }

    /// Gives the name of a server to a new directory.
    #[cfg(test)]
    pub(super) fn replace_machine(&mut self, at: usize) {
        self.lose_directory(at);
        self.members[at].server.iter_mut().for_each(|server| server.name_turn += 1);
    }

    /// Exchanges a stopped companion's options and directory with those of another machine.
    #[cfg(test)]
    pub(super) fn swap_machine(&mut self, at: usize, other: &mut Machine) {
        std::mem::swap(&mut self.members[at].server, &mut other.server);
        std::mem::swap(&mut self.members[at].directory, &mut other.directory);
        std::mem::swap(&mut self.members[at].fails_check, &mut other.fails_check);
    }

    /// Two servers crash, and one starts again at the address of the other.
    pub(super) fn exchange_addresses(&mut self, pair: [usize; 2]) {
        pair.iter().for_each(|at| self.crash(*at));
        let addresses = pair.map(|at| self.members[at].server.as_ref().map(|server| server.address));
        for (at, address) in pair.into_iter().zip(addresses.into_iter().rev()) {
            self.members[at]
                .server
                .iter_mut()
                .zip(address)
                .for_each(|(server, address)| server.address = address);
        }
        self.note("other address", pair[0]);
        self.start(pair[0]);
    }

    /// Cuts the members whose bits are set off from the others.
    pub(super) fn split(&mut self, side: usize) {
        let (one, other): (Vec<_>, Vec<_>) = (0..MEMBERS).partition(|at| side >> at & 1 == 1);
        self.network.mend();
        self.network.cut(&one, &other);
        self.note(if side == 0 { "whole network" } else { "split" }, side);
        self.audit.split(self.now, side);
    }

    pub(super) fn command(&mut self, at: usize, what: &'static str, command: Command) {
        let Some(plane) = &mut self.members[at].plane else { return };
        plane.handle_command(self.now, command);
        self.note(what, at);
        self.collect(at);
    }

    pub(super) fn note(&mut self, what: &'static str, subject: usize) {
        self.trace.write(|| format!("{:?} {what} {subject}", self.now));
        self.digest.mix_text(format_args!("{:?} {what} {subject}", self.now));
        self.report.timeline.add(self.now, format!("{what} {subject}"));
        *self.report.counts.entry(what.to_owned()).or_default() += 1;
    }

    /// Runs for this time, or up to the first violation.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.audit.violation.is_none() {
            let timers = self
                .members
                .iter()
                .enumerate()
                .filter_map(|(at, it)| Some((it.plane.as_ref()?.poll_timeout()?, Some(at))));
            let packet = self.in_flight.first_key_value().map(|((due, _), _)| (*due, None));
            let Some((due, timer)) = timers.chain(packet).min().filter(|(due, _)| *due < end) else { break };
            self.now = self.now.max(due);
            self.report.steps += 1;
            self.trace.step();
            match timer {
                Some(at) => {
                    self.members[at].plane.iter_mut().for_each(|plane| plane.handle_timeout(self.now));
                    self.collect(at);
                }
                None => self.deliver(),
            }
        }
        self.now = self.now.max(end);
    }

    /// Whether a member runs and takes admin commands.
    pub(super) fn is_ready(&self, at: usize) -> bool {
        self.members[at].plane.as_ref().is_some_and(|plane| plane.readiness().is_ready())
    }

    /// The servers that a member knows.
    pub(super) fn servers_at(&self, at: usize) -> Vec<servers::AnnouncedServer> {
        self.members[at].plane.as_ref().and_then(|plane| plane.view(self.now).servers).unwrap_or_default()
    }

    pub(super) fn finish(mut self) -> Report {
        let views: Vec<_> = (COMPANIONS..MEMBERS).map(|proxy| self.servers_at(proxy)).collect();
        let running: Vec<_> =
            self.members.iter().filter(|it| it.is_announced).filter_map(|it| it.server.as_ref()).collect();
        self.audit.check_end(self.now, &views, &running);
        self.into_report()
    }

    pub(super) fn into_report(self) -> Report {
        let violation = self.audit.violation.map(|(rule, at, what)| ReportedViolation {
            rule: rule.to_owned(),
            at,
            what,
        });
        Report { digest: self.digest.value(), lasted: self.now, violation, ..self.report }
    }

    fn deliver(&mut self) {
        let Some((_, (from, to, packet))) = self.in_flight.pop_first() else { return };
        let Some(plane) = &mut self.members[to].plane else { return };
        match packet {
            Packet::Datagram(bytes) => plane.handle_datagram(self.now, gossip_address(from), &bytes),
            Packet::Response(bytes) => plane.handle_stream_response(self.now, gossip_address(from), &bytes),
            Packet::Request(bytes) => {
                let reply = plane.handle_stream_request(self.now, gossip_address(from), &bytes);
                reply.into_iter().for_each(|reply| self.send(to, from, Packet::Response(reply)));
            }
        }
        self.collect(to);
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        if let [Some(delay), _] = self.network.send(&mut self.rng, from, to) {
            self.packets += 1;
            self.in_flight.insert((self.now + delay, self.packets), (from, to, packet));
        }
    }

    /// Does what the process of a member does with the outputs of its plane.
    fn collect(&mut self, at: usize) {
        let (now, Member { plane: Some(plane), server, is_announced, directory, .. }) =
            (self.now, &mut self.members[at])
        else {
            return;
        };
        if plane.poll_seeds() {
            let seeds = SEEDS.into_iter().filter(|seed| *seed != at).map(gossip_address).collect();
            plane.handle_command(now, Command::Seeds(seeds));
        }
        let (mut has_changed, mut evictions) = (false, 0);
        while let Some(event) = plane.poll_event() {
            has_changed = true;
            match event {
                PlaneEvent::RecordsChanged if server.is_some() => *directory = plane.lasting_records(),
                PlaneEvent::Ordered(order) if order.by == servers::BY_ABSENCE => evictions += 1,
                PlaneEvent::Ordered(order) => self.audit.note_order(at, &order),
                PlaneEvent::Fatal(reason) => {
                    self.audit.fail("Assertion", now, format!("{} fails: {reason}", name(at)))
                }
                _ => {}
            }
        }
        let known = (has_changed && plane.readiness().is_ready()).then(|| plane.view(now).servers).flatten();
        if let Some(known) = &known {
            self.audit.check(now, at, known);
        }
        let sent: Vec<_> = std::iter::from_fn(|| plane.poll_transmit()).collect();
        let admitted = server
            .clone()
            .filter(|it| !*is_announced && known.is_some_and(|all| servers::admit(&all, it, true).is_ok()));
        *is_announced |= admitted.is_some();
        for transmit in sent {
            let packet = if transmit.via == Via::Stream { Packet::Request } else { Packet::Datagram };
            let to = (0..MEMBERS).find(|to| gossip_address(*to) == transmit.to);
            to.into_iter().for_each(|to| self.send(at, to, packet(transmit.bytes.clone())));
        }
        *self.report.counts.entry("eviction seen".to_owned()).or_default() += evictions;
        if let Some(server) = admitted {
            let command = if self.members[at].fails_check {
                CompanionCommand::Claim
            } else {
                CompanionCommand::Announce
            };
            self.command(at, "announce", Command::Companion(command(server)));
        }
    }
}
