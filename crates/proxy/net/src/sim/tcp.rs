//! The model of the kernel: buffers, delivery, retransmission, FIN and reset.
//!
//! A segment stays in its sender's buffer until the peer has room for it. Acknowledgements take no time. As on Linux, a
//! full receiver opens its window late, and a full sender wakes its writer late.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::time::Instant;

use super::{Flow, NetworkOptions, SocketEvent};
use crate::edge::tasks::register_waker;
use crate::socket::PeerWatch;

/// Linux's `TCP_RTO_MIN`. Each further retransmission waits twice as long.
const RETRANSMISSION_TIME_MIN: Duration = Duration::from_millis(200);
/// Linux's `TCP_RTO_MAX`.
const RETRANSMISSION_TIME_MAX: Duration = Duration::from_secs(120);
/// The time after which Linux gives up with the default of `tcp_retries2`.
const LOSS_TIME_MAX: Duration = Duration::from_secs(924);

/// A receiver that was full takes bytes again when this fraction of its buffer is free (`__tcp_select_window`).
const WINDOW_UPDATE_DIVISOR: usize = 16;

pub(super) type EndpointId = usize;
type Observer = Box<dyn FnMut(Flow, SocketEvent<'_>)>;

/// All hosts of a thread.
pub(super) struct Network {
    pub(super) current_host: IpAddr,
    pub(super) links: BTreeMap<IpAddr, Link>,
    pub(super) listeners: BTreeMap<SocketAddr, AcceptQueue>,
    pub(super) endpoints: Vec<Endpoint>,
    options: NetworkOptions,
    random: DefaultHasher,
    observer: Observer,
    timers: BTreeMap<Instant, Vec<(EndpointId, Timer)>>,
    driver: Option<Waker>,
}

/// The faults of a host's link.
#[derive(Default)]
pub(super) struct Link {
    pub(super) loses_input: bool,
    pub(super) loses_output: bool,
    pub(super) syns_to_lose: u32,
}

/// The connections that a listener has not accepted yet.
#[derive(Default)]
pub(super) struct AcceptQueue {
    pub(super) backlog: usize,
    pub(super) connections: VecDeque<EndpointId>,
    pub(super) acceptor: Option<Waker>,
    /// Replaces [`NetworkOptions::buffer_bytes`] for the receive buffers of these connections.
    pub(super) receive_buffer_bytes: Option<usize>,
}

/// One end of a connection.
pub(super) struct Endpoint {
    pub(super) flow: Flow,
    pub(super) delay: Duration,
    pub(super) has_zero_linger: bool,
    pub(super) user_timeout: Option<Duration>,
    pub(super) receive_buffer_bytes: usize,
    /// `TCP_NOTSENT_LOWAT`. The model counts bytes on the wire as unsent, too.
    pub(super) unsent_bytes_max: usize,
    /// `None` until the connect has succeeded.
    peer: Option<EndpointId>,
    pub(super) input: Input,
    pub(super) output: Output,
    /// A reset or a timeout has ended the connection.
    pub(super) is_broken: bool,
    /// The next read or write reports this error.
    error: Option<ErrorKind>,
    is_dropped: bool,
}

#[derive(Default)]
pub(super) struct Input {
    pub(super) bytes: BytesMut,
    pub(super) has_fin: bool,
    pub(super) reader: Option<Waker>,
}

#[derive(Default)]
pub(super) struct Output {
    /// Each segment has its earliest time of arrival.
    segments: VecDeque<(Instant, Segment)>,
    bytes: usize,
    /// A write has found no room. The runtime makes no further write before the writer's wakeup.
    is_blocked: bool,
    pub(super) has_fin: bool,
    pub(super) writer: Option<Waker>,
    /// Since when the first segment is lost, or finds no room.
    stalled_since: Option<Instant>,
    /// The time of the next retransmission, after a loss.
    retransmit_at: Option<Instant>,
}

enum Segment {
    Data(Bytes),
    Fin,
}

#[derive(Clone, Copy)]
pub(super) enum Timer {
    Transmit,
    ResetArrives,
    KeepAlive { watch: PeerWatch, lost_probes: u32 },
}

impl Network {
    pub(super) fn new(options: NetworkOptions, observer: Observer) -> Self {
        let (links, listeners, endpoints, random, timers, driver) = Default::default();
        let current_host = Ipv4Addr::LOCALHOST.into();
        Self { current_host, links, listeners, endpoints, options, random, observer, timers, driver }
    }

    pub(super) fn random_word(&mut self) -> u64 {
        self.random.write_u64(self.options.seed);
        self.random.finish()
    }

    /// A socket that is about to connect to `peer`.
    pub(super) fn open(&mut self, peer: SocketAddr) -> EndpointId {
        let port =
            u16::try_from(self.endpoints.len()).expect("a run has fewer sockets than a host has ports");
        let delay = self.random_word() % (self.options.delay_max.as_millis() as u64 + 1);
        let flow = Flow { local: SocketAddr::new(self.current_host, port), peer };
        let id = self.add_endpoint(flow, Duration::from_millis(delay), None);
        self.report(id, SocketEvent::Dialed);
        id
    }

    /// Lets the socket's SYN arrive. `None`: the SYN gets no reply.
    pub(super) fn deliver_syn(&mut self, id: EndpointId) -> Option<io::Result<()>> {
        let Endpoint { flow: Flow { local, peer }, delay, .. } = self.endpoints[id];
        if self.is_cut(id) {
            return None;
        }
        if let Some(link) = self.links.get_mut(&peer.ip()).filter(|link| link.syns_to_lose > 0) {
            link.syns_to_lose -= 1;
            return None;
        }
        let Some(queue) = self.listeners.get_mut(&peer) else {
            return Some(Err(ErrorKind::ConnectionRefused.into()));
        };
        if queue.connections.len() > queue.backlog {
            return None;
        }
        queue.connections.push_back(self.endpoints.len());
        wake(&mut queue.acceptor);
        let receive_buffer_bytes = queue.receive_buffer_bytes.unwrap_or(self.options.buffer_bytes);
        let accepted = self.add_endpoint(Flow { local: peer, peer: local }, delay, Some(id));
        self.endpoints[accepted].receive_buffer_bytes = receive_buffer_bytes;
        self.endpoints[id].peer = Some(accepted);
        Some(Ok(()))
    }

    /// Gives at most `bytes_max` received bytes to `take`. Received bytes stay readable after a reset.
    pub(super) fn read(
        &mut self,
        id: EndpointId,
        bytes_max: usize,
        take: impl FnOnce(&[u8]),
    ) -> io::Result<usize> {
        let Endpoint { input, error, is_broken, peer, .. } = &mut self.endpoints[id];
        if input.bytes.is_empty() {
            return match (input.has_fin, is_broken) {
                (true, _) => Ok(0),
                (false, true) => error.take().map_or(Ok(0), |error| Err(error.into())),
                (false, false) => Err(ErrorKind::WouldBlock.into()),
            };
        }
        let count = input.bytes.len().min(bytes_max);
        take(&input.bytes[..count]);
        input.bytes.advance(count);
        if let Some(peer) = *peer
            && self.endpoints[peer].output.stalled_since.is_some()
        {
            self.schedule(peer, self.endpoints[peer].delay, Timer::Transmit);
        }
        Ok(count)
    }

    pub(super) fn write(&mut self, id: EndpointId, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(self.send_room(id));
        let endpoint = &mut self.endpoints[id];
        if endpoint.is_broken || endpoint.output.has_fin {
            return Err(endpoint.error.take().unwrap_or(ErrorKind::BrokenPipe).into());
        }
        if count > 0 {
            endpoint.output.bytes += count;
            self.report(id, SocketEvent::Wrote(&bytes[..count]));
            self.send(id, Segment::Data(Bytes::copy_from_slice(&bytes[..count])));
        }
        if count < bytes.len() {
            self.endpoints[id].output.is_blocked = true;
            self.report(id, SocketEvent::Filled);
        }
        if count == 0 && !bytes.is_empty() { Err(ErrorKind::WouldBlock.into()) } else { Ok(count) }
    }

    pub(super) fn send_room(&self, id: EndpointId) -> usize {
        let Endpoint { unsent_bytes_max, output, .. } = &self.endpoints[id];
        if output.is_blocked {
            return 0;
        }
        self.options.buffer_bytes.min(*unsent_bytes_max).saturating_sub(output.bytes)
    }

    pub(super) fn shutdown(&mut self, id: EndpointId) -> io::Result<()> {
        if self.endpoints[id].is_broken {
            return Err(ErrorKind::NotConnected.into());
        }
        if !std::mem::replace(&mut self.endpoints[id].output.has_fin, true) {
            self.send(id, Segment::Fin);
        }
        Ok(())
    }

    /// Zero linger or unread bytes make a close a reset. After any other close, the queued bytes are still delivered.
    pub(super) fn close(&mut self, id: EndpointId) {
        self.report(id, SocketEvent::Dropped);
        let endpoint = &mut self.endpoints[id];
        (endpoint.is_dropped, endpoint.input.reader, endpoint.output.writer) = (true, None, None);
        if !endpoint.is_broken && (endpoint.has_zero_linger || !endpoint.input.bytes.is_empty()) {
            self.send_reset(id);
        } else {
            let _ = self.shutdown(id);
        }
    }

    /// Segments that are on the wire arrive before the reset. The reset itself is not retransmitted.
    pub(super) fn send_reset(&mut self, id: EndpointId) {
        let endpoint = &mut self.endpoints[id];
        endpoint.is_broken = true;
        if endpoint.output.stalled_since.is_some() {
            endpoint.output.segments.clear();
        }
        if let Endpoint { peer: Some(peer), delay, .. } = *endpoint {
            self.schedule(peer, delay, Timer::ResetArrives);
        }
    }

    pub(super) fn report(&mut self, id: EndpointId, event: SocketEvent<'_>) {
        (self.observer)(self.endpoints[id].flow, event);
    }

    pub(super) fn schedule(&mut self, id: EndpointId, after: Duration, timer: Timer) {
        self.timers.entry(Instant::now() + after).or_default().push((id, timer));
        self.wake_driver();
    }

    pub(super) fn wake_driver(&mut self) {
        wake(&mut self.driver);
    }

    /// Runs the timers that are due, and returns the time of the next one.
    pub(super) fn run_timers(&mut self, cx: &Context<'_>) -> Option<Instant> {
        let now = Instant::now();
        while let Some(due) = self.timers.first_entry().filter(|first| *first.key() <= now) {
            for (id, timer) in due.remove() {
                match timer {
                    Timer::Transmit => self.transmit(id, now),
                    Timer::ResetArrives => self.receive_reset(id),
                    Timer::KeepAlive { watch, lost_probes } => self.probe(id, watch, lost_probes),
                }
            }
        }
        register_waker(&mut self.driver, cx);
        self.timers.keys().next().copied()
    }

    fn add_endpoint(&mut self, flow: Flow, delay: Duration, peer: Option<EndpointId>) -> EndpointId {
        self.endpoints.push(Endpoint {
            flow,
            delay,
            has_zero_linger: false,
            user_timeout: None,
            receive_buffer_bytes: self.options.buffer_bytes,
            unsent_bytes_max: usize::MAX,
            peer,
            input: Input::default(),
            output: Output::default(),
            is_broken: false,
            error: None,
            is_dropped: false,
        });
        self.endpoints.len() - 1
    }

    /// Whether a round trip from this socket fails.
    fn is_cut(&self, id: EndpointId) -> bool {
        let Flow { local, peer } = self.endpoints[id].flow;
        self.loses_packets(local, peer) || self.loses_packets(peer, local)
    }

    fn loses_packets(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.links.get(&from.ip()).is_some_and(|link| link.loses_output)
            || self.links.get(&to.ip()).is_some_and(|link| link.loses_input)
    }

    fn send(&mut self, id: EndpointId, segment: Segment) {
        let delay = self.endpoints[id].delay;
        self.endpoints[id].output.segments.push_back((Instant::now() + delay, segment));
        self.schedule(id, delay, Timer::Transmit);
    }

    /// Delivers the segments that are due, as far as the link and the peer take them.
    fn transmit(&mut self, id: EndpointId, now: Instant) {
        let Endpoint { peer: Some(peer), user_timeout, ref output, .. } = self.endpoints[id] else { return };
        let is_due = |output: &Output| output.segments.front().is_some_and(|(at, _)| *at <= now);
        if !is_due(output) {
            return;
        }
        let stall_time = now - output.stalled_since.unwrap_or(now);
        let stall_time_max = user_timeout.or(output.retransmit_at.map(|_| LOSS_TIME_MAX));
        if stall_time_max.is_some_and(|limit| stall_time >= limit.max(RETRANSMISSION_TIME_MIN)) {
            return self.break_off(id, ErrorKind::TimedOut);
        }
        if output.retransmit_at.is_some_and(|at| now < at) {
            return;
        }
        let flow = self.endpoints[id].flow;
        if self.loses_packets(flow.local, flow.peer) {
            let pause = (stall_time + RETRANSMISSION_TIME_MIN).min(RETRANSMISSION_TIME_MAX);
            self.endpoints[id].output.retransmit_at = Some(now + pause);
            self.schedule(id, pause, Timer::Transmit);
            return self.stall(id, now);
        }
        let was_lost = self.endpoints[id].output.retransmit_at.take().is_some();
        while is_due(&self.endpoints[id].output) {
            if !self.deliver_first(id, peer, was_lost) {
                return self.stall(id, now);
            }
            self.endpoints[id].output.stalled_since = None;
        }
    }

    /// Returns whether the peer has taken the first segment, or a part of it.
    fn deliver_first(&mut self, id: EndpointId, peer: EndpointId, was_lost: bool) -> bool {
        let [sender, receiver] = self.endpoints.get_disjoint_mut([id, peer]).expect("two ends");
        let segment = &mut sender.output.segments[0].1;
        if receiver.is_broken || (receiver.is_dropped && matches!(segment, Segment::Data(_))) {
            self.send_reset(peer);
            return false;
        }
        let Segment::Data(bytes) = segment else {
            sender.output.segments.pop_front();
            receiver.input.has_fin = true;
            wake(&mut receiver.input.reader);
            self.report(peer, SocketEvent::PeerClosed);
            return true;
        };
        let room = receiver.receive_buffer_bytes.saturating_sub(receiver.input.bytes.len());
        let was_full = sender.output.stalled_since.is_some();
        if room == 0 || (was_full && room < receiver.receive_buffer_bytes / WINDOW_UPDATE_DIVISOR) {
            return false;
        }
        let part = bytes.split_to(bytes.len().min(room));
        if bytes.is_empty() {
            sender.output.segments.pop_front();
        }
        sender.output.bytes -= part.len();
        receiver.input.bytes.extend_from_slice(&part);
        wake(&mut receiver.input.reader);
        // The conditions of `sk_stream_write_space`.
        let queued = sender.output.bytes;
        if queued + queued / 2 <= self.options.buffer_bytes && queued < sender.unsent_bytes_max / 2 {
            sender.output.is_blocked = false;
            wake(&mut sender.output.writer);
        }
        if was_lost {
            self.report(id, SocketEvent::Retransmitted(&part));
        }
        true
    }

    fn stall(&mut self, id: EndpointId, now: Instant) {
        let Endpoint { is_broken, user_timeout, ref mut output, .. } = self.endpoints[id];
        if is_broken {
            output.segments.clear();
        } else if output.stalled_since.is_none() {
            output.stalled_since = Some(now);
            self.set_user_timeout(id, user_timeout);
        }
    }

    pub(super) fn set_user_timeout(&mut self, id: EndpointId, time: Option<Duration>) {
        self.endpoints[id].user_timeout = time;
        if let Some(time) = time.filter(|_| self.endpoints[id].output.stalled_since.is_some()) {
            self.schedule(id, time.max(RETRANSMISSION_TIME_MIN), Timer::Transmit);
        }
    }

    fn receive_reset(&mut self, id: EndpointId) {
        let flow = self.endpoints[id].flow;
        if !self.loses_packets(flow.peer, flow.local) && !self.endpoints[id].is_broken {
            let has_fin = self.endpoints[id].input.has_fin;
            self.break_off(id, if has_fin { ErrorKind::BrokenPipe } else { ErrorKind::ConnectionReset });
            self.report(id, SocketEvent::PeerClosed);
        }
    }

    fn probe(&mut self, id: EndpointId, watch: PeerWatch, lost_probes: u32) {
        let Endpoint { peer: Some(peer), is_broken: false, is_dropped: false, ref output, .. } =
            self.endpoints[id]
        else {
            return;
        };
        if lost_probes == watch.probes {
            self.break_off(id, ErrorKind::TimedOut);
        } else if self.is_cut(id) && output.segments.is_empty() {
            self.schedule(id, watch.interval, Timer::KeepAlive { watch, lost_probes: lost_probes + 1 });
        } else {
            if self.endpoints[peer].is_broken {
                self.send_reset(peer);
            }
            self.schedule(id, watch.idle, Timer::KeepAlive { watch, lost_probes: 0 });
        }
    }

    fn break_off(&mut self, id: EndpointId, error: ErrorKind) {
        let endpoint = &mut self.endpoints[id];
        (endpoint.is_broken, endpoint.error) = (true, Some(error));
        endpoint.output.segments.clear();
        wake(&mut endpoint.input.reader);
        wake(&mut endpoint.output.writer);
    }
}

fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}
