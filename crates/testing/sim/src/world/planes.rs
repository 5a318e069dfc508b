//! Control planes: their packets and timers, and the data that they exchange with the engines.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::{Command, PlaneEvent};
use ringway_gossip::{Transmit, Via};

use super::{Happening, World};
use crate::checkers::{Rule, show};
use crate::network::ProcessIndex;
use crate::node::{Input, Outgoing};
use crate::plane::{
    MemberAddress, Packet, RetainedState, RunningPlane, node_plane_options, router_plane_options,
};

/// Time to resolve the seeds.
const LOOKUP_TIME: Duration = Duration::from_millis(5);

impl World {
    /// Starts a node's control plane.
    pub(super) fn start_plane(&mut self, index: ProcessIndex) {
        let seed = self.rng.next_u64();
        let member_address = self.member_address(index);
        let Some(cluster) = &self.options.cluster else { return };
        let node = &mut self.nodes[index];
        let options = node_plane_options(
            cluster,
            &node.owner,
            member_address,
            node.generation,
            seed,
            &mut node.retained_state,
        );
        let now = node.clock.at(self.now);
        match RunningPlane::start(options, now) {
            Ok(member) => node.member = Some(member),
            Err(problem) => self.checkers.violated(self.now, Rule::Assertion, problem),
        }
    }

    /// Gives a member the current addresses of its seeds.
    pub(super) fn resolve_seeds(&mut self, index: ProcessIndex, generation: u64) {
        if self.nodes.get(index).is_some_and(|node| node.generation != generation || node.paused) {
            return;
        }
        let seeds = self.seeds.iter().filter(|seed| **seed != index);
        let addresses = seeds.map(|seed| self.member_address(*seed).address()).collect();
        self.command(index, Command::Seeds(addresses));
        if index < self.nodes.len() {
            self.drive(index);
        } else {
            self.drive_router(index);
        }
    }

    fn member_address(&self, index: ProcessIndex) -> MemberAddress {
        MemberAddress { index, address_changes: self.nodes.get(index).map_or(0, |node| node.address_changes) }
    }

    /// Starts the control planes of all routers.
    pub(crate) fn start_routers(&mut self) {
        for index in self.options.nodes..self.options.nodes + self.routers.len() {
            self.start_router(index);
        }
    }

    /// Starts a router's control plane, also after a crash.
    pub fn start_router(&mut self, index: ProcessIndex) {
        let seed = self.rng.next_u64();
        let Some(cluster) = &self.options.cluster else { return };
        let router = &mut self.routers[index - self.options.nodes];
        if router.member.is_some() {
            return;
        }
        match RunningPlane::start(router_plane_options(cluster, index, router.generation, seed), self.now) {
            Ok(member) => router.member = Some(member),
            Err(problem) => return self.checkers.violated(self.now, Rule::Assertion, problem),
        }
        router.down = false;
        self.drive_router(index);
    }

    /// Kills a router's process.
    pub(crate) fn crash_router(&mut self, index: ProcessIndex) {
        self.trace(|_| format!("router {index} crashes"));
        self.tally.count("router crash");
        self.routers[index - self.options.nodes].crash(&mut self.checkers);
    }

    /// Gives a command to a member's control plane. The caller must handle the output.
    pub fn command(&mut self, index: ProcessIndex, command: Command) {
        let (now, member) = self.member(index);
        if let Some(member) = member {
            member.plane.handle_command(now, command);
        }
    }

    /// Gives a command to a node's control plane and handles the output.
    pub fn order(&mut self, index: ProcessIndex, command: Command) {
        if self.nodes[index].is_awake() {
            self.command(index, command);
            self.drive(index);
        }
    }

    /// A member's clock time and control plane.
    fn member(&mut self, index: ProcessIndex) -> (Duration, Option<&mut RunningPlane>) {
        match self.nodes.get_mut(index) {
            Some(node) => (node.clock.at(self.now), node.member.as_mut()),
            None => (self.now, self.routers[index - self.options.nodes].member.as_mut()),
        }
    }

    pub(super) fn router_packet(&mut self, from: ProcessIndex, index: ProcessIndex, packet: Packet) {
        self.take_packet(index, from, packet);
        self.drive_router(index);
    }

    pub(super) fn router_timer(&mut self, index: ProcessIndex) {
        let (now, member) = self.member(index);
        if let Some(member) = member {
            member.plane.handle_timeout(now);
        }
        self.drive_router(index);
    }

    pub(super) fn take_packet(&mut self, index: ProcessIndex, from: ProcessIndex, packet: Packet) {
        let address = self.member_address(from).address();
        let (now, Some(member)) = self.member(index) else { return };
        match packet {
            Packet::Datagram(bytes) => member.plane.handle_datagram(now, address, &bytes),
            Packet::Response(bytes) => member.plane.handle_stream_response(now, address, &bytes),
            Packet::Request(bytes) => {
                // A stream comes from an ephemeral port.
                let stream = SocketAddr::new(address.ip(), 55_555);
                if let Some(reply) = member.plane.handle_stream_request(now, stream, &bytes) {
                    self.send_packet(index, from, Packet::Response(reply));
                }
            }
        }
    }

    pub(super) fn send_packet(&mut self, from: ProcessIndex, to: ProcessIndex, packet: Packet) {
        if self.nodes.get(from).is_some_and(|node| node.slow) {
            return self.queue_outgoing(from, Outgoing::Packet(to, packet));
        }
        if self.gossip_isolated.contains(&from) || self.gossip_isolated.contains(&to) {
            return self.tally.count("gossip packet unheard");
        }
        self.tally.count("gossip packet");
        let [first, second] = self.network.send(&mut self.rng, from, to);
        let doubled = second.filter(|_| matches!(packet, Packet::Datagram(_)));
        if let Some(delay) = doubled {
            self.queue_packet(delay, from, to, packet.clone());
        }
        if let Some(delay) = first {
            self.queue_packet(delay, from, to, packet);
        }
    }

    fn queue_packet(&mut self, delay: Duration, from: ProcessIndex, to: ProcessIndex, packet: Packet) {
        let happening = if to < self.nodes.len() {
            Happening::Node(to, None, Input::Packet { from, packet })
        } else {
            Happening::Packet { from, to, packet }
        };
        self.after(delay, happening);
    }

    fn transmit_packets(&mut self, index: ProcessIndex) {
        while let Some(Transmit { to, via, bytes, .. }) =
            self.member(index).1.and_then(|it| it.plane.poll_transmit())
        {
            let process_count = self.nodes.len() + self.routers.len();
            let member_address =
                MemberAddress::of(to).filter(|member_address| member_address.index < process_count);
            // Packets to an address that a member had before it moved are lost.
            let Some(MemberAddress { index: to, .. }) = member_address
                .filter(|member_address| *member_address == self.member_address(member_address.index))
            else {
                self.tally.count("gossip packet to nobody");
                continue;
            };
            let packet = match via {
                Via::Datagram => Packet::Datagram(bytes),
                Via::Stream => Packet::Request(bytes),
            };
            self.send_packet(index, to, packet);
        }
    }

    /// Handles all output of a router's control plane.
    pub(super) fn drive_router(&mut self, index: ProcessIndex) {
        self.transmit_packets(index);
        let router_index = index - self.options.nodes;
        let router = &mut self.routers[router_index];
        let Some(member) = &mut router.member else { return };
        while let Some(map) = member.plane.poll_publish() {
            member.map = map;
        }
        router.timer = member.plane.poll_timeout();
        self.plane_events(index);
    }

    /// Handles all output of a node's control plane. Returns whether any of it went to the engine.
    pub(super) fn drive_plane(&mut self, index: ProcessIndex) -> bool {
        self.transmit_packets(index);
        self.plane_events(index);
        let node = &mut self.nodes[index];
        let now = node.clock.at(self.now);
        let (Some(member), Some(engine)) = (&mut node.member, &mut node.engine) else { return false };
        while let Some(map) = member.plane.poll_publish() {
            member.map = map;
        }
        let mut has_input = false;
        while let Some(claim) = member.plane.poll_claim() {
            self.checkers.decided(self.now, &claim);
            engine.handle_claim(now, claim);
            has_input = true;
        }
        if let Some(desired_placement) = member.plane.poll_wishes() {
            engine.handle_wishes(now, desired_placement);
            has_input = true;
        }
        if node.retained_state.cluster.is_none() {
            node.retained_state.cluster = member.plane.formed();
        }
        has_input
    }

    fn plane_events(&mut self, index: ProcessIndex) {
        if self.member(index).1.is_some_and(|it| it.plane.poll_seeds()) {
            let generation = self.nodes.get(index).map_or(0, |node| node.generation);
            self.after(LOOKUP_TIME, Happening::Seeds(index, generation));
        }
        while let Some(event) = self.member(index).1.and_then(|it| it.plane.poll_event()) {
            match event {
                PlaneEvent::RecordsChanged => self.keep_records(index),
                PlaneEvent::Changed => {}
                PlaneEvent::ClaimConflict { known, other } => {
                    self.checkers.violated(self.now, Rule::Alarm, format!("{known} and {other}"));
                }
                PlaneEvent::Fatal(reason) => {
                    let name = self
                        .nodes
                        .get(index)
                        .map_or_else(|| format!("router {index}"), |node| show(&node.owner));
                    self.checkers.violated(self.now, Rule::Alarm, format!("{name} must stop: {reason:?}"));
                }
                other => self.trace(|_| format!("      plane of {index}: {other:?}")),
            }
        }
    }

    fn keep_records(&mut self, index: ProcessIndex) {
        let Some(node) = self.nodes.get_mut(index) else { return };
        if let Some(member) = &node.member {
            node.retained_state = RetainedState {
                records: member.plane.lasting_records(),
                ..std::mem::take(&mut node.retained_state)
            };
        }
    }
}
