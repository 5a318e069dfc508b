//! Connections between proxies and servers. They keep their order, and hold their bytes while a path is cut or a process
//! is frozen. A reset drops what has not arrived, unless the path loses resets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::world::{Event, World};

/// A socket takes no further write while it holds this many.
const HELD_WRITES_MAX: usize = 3;

pub(super) type ConnectionId = u64;

#[derive(Default)]
pub(super) struct Network {
    connections: BTreeMap<ConnectionId, Connection>,
    last_id: ConnectionId,
    /// The paths that carry nothing: a proxy, a host, and whether the direction is towards the host.
    pub(super) cuts: BTreeSet<(usize, usize, bool)>,
    /// Resets are lost while bytes are held, so those bytes arrive after the close.
    pub(super) loses_resets: bool,
}

struct Connection {
    proxy: usize,
    host: usize,
    /// The process that has accepted the connection.
    process: Option<u64>,
    to_host: VecDeque<Packet>,
    to_proxy: VecDeque<Packet>,
    is_closed_by_proxy: bool,
    is_pumping: bool,
}

/// Commands in one direction, and one reply in the other.
pub(super) enum Packet {
    Bytes(Vec<u8>),
    Close,
}

impl World {
    pub(super) fn connect(&mut self, proxy: usize, host: usize) -> ConnectionId {
        self.audit_connection(proxy, host);
        let (network, to_host, to_proxy) = (&mut self.network, VecDeque::new(), VecDeque::new());
        network.last_id += 1;
        let connection = Connection {
            proxy,
            host,
            process: None,
            to_host,
            to_proxy,
            is_closed_by_proxy: false,
            is_pumping: false,
        };
        network.connections.insert(network.last_id, connection);
        network.last_id
    }

    pub(super) fn is_socket_full(&self, id: ConnectionId) -> bool {
        self.network
            .connections
            .get(&id)
            .is_some_and(|connection| connection.to_host.len() >= HELD_WRITES_MAX)
    }

    pub(super) fn send_to_host(&mut self, id: ConnectionId, bytes: Vec<u8>) {
        self.put(id, |connection| connection.to_host.push_back(Packet::Bytes(bytes)));
    }

    pub(super) fn send_to_proxy(&mut self, id: ConnectionId, packet: Packet) {
        self.put(id, |connection| connection.to_proxy.push_back(packet));
    }

    /// Ends a connection at the proxy. Without a reset, the kernel delivers all written bytes, however late.
    pub(super) fn close(&mut self, id: ConnectionId, is_reset: bool) {
        let keeps_bytes = !is_reset || self.network.loses_resets;
        self.put(id, |connection| {
            connection.to_host.retain(|_| keeps_bytes);
            connection.to_host.push_back(Packet::Close);
            connection.is_closed_by_proxy = true;
        });
    }

    /// Ends all connections of a proxy whose process has ended.
    pub(super) fn close_all(&mut self, proxy: usize) {
        let own = self.network.connections.iter().filter(|(_, connection)| connection.proxy == proxy);
        own.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.close(id, true));
    }

    /// Lets all held bytes go on. Those of closed connections wait for their next retransmission.
    pub(super) fn pump_all(&mut self) {
        for (id, is_closed) in
            self.network.connections.iter().map(|(id, it)| (*id, it.is_closed_by_proxy)).collect::<Vec<_>>()
        {
            let delay =
                self.rng.time(Duration::ZERO, Duration::from_millis(if is_closed { 2_000 } else { 2 }));
            self.schedule(delay, Event::Pump(id));
        }
    }

    fn put(&mut self, id: ConnectionId, change: impl FnOnce(&mut Connection)) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        change(connection);
        if !std::mem::replace(&mut connection.is_pumping, true) {
            let delay = self.rng.time(Duration::from_micros(100), self.latency_max);
            self.schedule(delay, Event::Pump(id));
        }
    }

    /// Delivers what can be delivered in both directions.
    pub(super) fn pump(&mut self, id: ConnectionId) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        let (proxy, host) = (connection.proxy, connection.host);
        connection.is_pumping = false;
        let is_proxy_reached =
            !self.network.cuts.contains(&(proxy, host, false)) && !self.proxies[proxy].is_frozen;
        let is_host_reached =
            !self.network.cuts.contains(&(proxy, host, true)) && !self.hosts[host].is_frozen;
        let to_proxy =
            if is_proxy_reached { std::mem::take(&mut connection.to_proxy) } else { VecDeque::new() };
        let to_host = if is_host_reached { std::mem::take(&mut connection.to_host) } else { VecDeque::new() };
        let running = self.hosts[host].is_up.then_some(self.hosts[host].server.process);
        let is_accepted = to_host.is_empty()
            || (running.is_some()
                && Some(*connection.process.get_or_insert(running.unwrap_or(0))) == running);
        if !connection.is_closed_by_proxy && !to_proxy.is_empty() {
            self.arrive_at_proxy(proxy, id, to_proxy);
        }
        for packet in to_host {
            match packet {
                Packet::Bytes(bytes) if is_accepted => self.arrive_at_host(host, id, &bytes),
                Packet::Bytes(_) => self.send_to_proxy(id, Packet::Close),
                Packet::Close => {
                    self.hosts[host].server.disconnect(id);
                    self.network.connections.remove(&id);
                }
            }
        }
    }

    /// Ends a connection at its server, which reads nothing more of it.
    pub(super) fn close_at_host(&mut self, id: ConnectionId) {
        self.put(id, |connection| {
            connection.process = Some(0);
            connection.to_proxy.push_back(Packet::Close);
        });
    }

    /// Ends a connection as a firewall does: the proxy learns of that only when it sends.
    pub(super) fn forget_at_host(&mut self, id: ConnectionId) {
        if let Some(connection) = self.network.connections.get_mut(&id) {
            connection.process = Some(0);
            self.hosts[connection.host].server.disconnect(id);
        }
    }
}
