//! The loop between sockets, timers and the plane.
//!
//! Each iteration of the loop (a *turn*) sends and publishes everything that the plane has queued, waits for an input,
//! reads everything that has arrived, and only then runs the timers. This order matters: a reply that waits in a socket
//! may save a member from being suspected.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_control::ownership::Wishes;
use ringway_control::servers::is_group;
use ringway_control::{ClaimHint, ClusterView, Command, MemberAddresses, Plane, PlaneEvent, Readiness};
use ringway_gossip::{Keyring, Transmit, Via};
use ringway_topology::{ClusterUuid, SnapshotCell};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tokio::time::sleep;

use crate::bind::{GossipSockets, canonical, for_socket};
use crate::clock::Clock;
use crate::error::Fatal;
use crate::keyring_file::KeyringFileWriter;
use crate::member::Goodbye;
use crate::ownership::{ANNOUNCEMENTS_PER_TURN_MAX, Inbox, KeysRequest};
use crate::record_file::RecordFileWriter;
use crate::report;
use crate::stats::Counters;
use crate::streams::{Incoming, Outcome, Outgoing, StreamError, StreamMemory, StreamRequest, next_finished};

/// Largest number of datagrams that are read before the timers run.
const DATAGRAMS_PER_TURN_MAX: usize = 256;
/// Largest number of datagrams that wait for space in the send buffer. If there are more, the oldest is dropped.
const OUTBOX_MAX: usize = 1_024;
/// Largest number of requests, received over TCP streams, that wait for the driver.
const REQUESTS_WAITING_MAX: usize = 64;
/// Number of consecutive receive errors after which the datagram socket counts as broken.
const RECEIVE_ERRORS_MAX: u32 = 64;
/// Pause after a failure to accept a stream: if file descriptors ran out, none becomes free at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Shortest time between two views, unless the readiness changes or the member must stop.
const VIEW_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Longest time between two views. Views have counters, which grow without any event. The driver never sleeps for
/// longer than this: while the machine is suspended, the runtime's timer stops, but the plane's clock does not.
const VIEW_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The channels and cells that the driver publishes to.
#[derive(Debug)]
pub(crate) struct Outputs {
    pub(crate) snapshot: SnapshotCell,
    pub(crate) view: watch::Sender<Arc<ClusterView>>,
    pub(crate) readiness: watch::Sender<Readiness>,
    pub(crate) map_count: watch::Sender<u64>,
    /// Incremented whenever the seeds' names should be resolved.
    pub(crate) seed_lookups: watch::Sender<u64>,
    pub(crate) desired_placement: watch::Sender<Arc<Wishes>>,
    pub(crate) cluster_uuid: watch::Sender<Option<ClusterUuid>>,
    pub(crate) drained: watch::Sender<bool>,
    pub(crate) keyring: watch::Sender<Keyring>,
}

/// The writers of this member's files.
#[derive(Debug)]
pub(crate) struct FileWriters {
    /// `None` for a member that stores no records.
    pub(crate) records: Option<RecordFileWriter>,
    pub(crate) keyring: KeyringFileWriter,
}

/// A step in the life of a member. The methods of `Member` with these names describe them.
#[derive(Debug)]
pub(crate) enum Transition {
    TakeOver,
    HandOver(Goodbye),
    Shutdown(Goodbye),
}

/// Drives one plane.
#[derive(Debug)]
pub(crate) struct Driver {
    plane: Plane,
    address: SocketAddr,
    /// `None` in standby, while another process reads the sockets.
    sockets: Option<GossipSockets>,
    /// The sockets until [`Transition::TakeOver`].
    standby_sockets: Option<GossipSockets>,
    outputs: Outputs,
    inbox: Inbox,
    record_writer: Option<RecordFileWriter>,
    keyring_writer: KeyringFileWriter,
    counters: Arc<Counters>,

    requests: mpsc::Receiver<StreamRequest>,
    incoming: Incoming,
    outgoing: Outgoing,
    outbox: VecDeque<Transmit>,
    buffer: Box<[u8]>,
    consecutive_receive_errors: u32,
    accept_not_before: Duration,
    keyring_watch: report::KeyringWatch,

    is_view_stale: bool,
    view_published_at: Duration,
    leave_linger: Duration,
    stop_at: Option<Duration>,
}

/// The input that ended the wait of a turn.
enum Input {
    Datagrams,
    Writable,
    Connection(io::Result<(TcpStream, SocketAddr)>),
    IncomingEnded(Result<Result<(), StreamError>, JoinError>),
    Request(StreamRequest),
    OutgoingEnded(Result<Outcome, JoinError>),
    Seeds(Vec<SocketAddr>),
    Moved(Box<MemberAddresses>),
    Transition(Transition),
    Announced,
    ClaimCapacity,
    Hint(ClaimHint),
    Command(Command),
    Keys(KeysRequest),
    Written(Result<io::Result<()>, JoinError>),
    KeyringWritten(Result<io::Result<()>, JoinError>),
    Time,
}

impl Driver {
    pub(crate) fn new(
        plane: Plane,
        sockets: GossipSockets,
        outputs: Outputs,
        inbox: Inbox,
        file_writers: FileWriters,
        counters: Arc<Counters>,
        leave_linger: Duration,
    ) -> Self {
        let memory = StreamMemory::new();
        let (requests_tx, requests) = mpsc::channel(REQUESTS_WAITING_MAX);
        Self {
            plane,
            address: sockets.address,
            sockets: Some(sockets),
            standby_sockets: None,
            outputs,
            inbox,
            record_writer: file_writers.records,
            keyring_writer: file_writers.keyring,
            counters,
            requests,
            incoming: Incoming::new(requests_tx, memory.clone()),
            outgoing: Outgoing::new(memory),
            outbox: VecDeque::new(),
            // The buffer must hold datagrams above gossip's maximum, too. If they were cut to that maximum, they would
            // look valid.
            buffer: vec![0; usize::from(u16::MAX)].into(),
            consecutive_receive_errors: 0,
            accept_not_before: Duration::ZERO,
            keyring_watch: report::KeyringWatch::default(),
            is_view_stale: true,
            view_published_at: Duration::ZERO,
            leave_linger,
            stop_at: None,
        }
    }

    pub(crate) fn stand_by(&mut self, now: Duration) {
        self.plane.set_standby(now, true);
        self.standby_sockets = self.sockets.take();
    }

    /// Runs until the member is stopped or cannot continue.
    pub(crate) async fn run(
        mut self,
        mut seeds: mpsc::Receiver<Vec<SocketAddr>>,
        mut address_updates: mpsc::Receiver<MemberAddresses>,
        mut transitions: mpsc::Receiver<Transition>,
    ) -> Result<(), Fatal> {
        loop {
            let now = Clock::now();
            self.flush(now)?;
            if self.stop_at.is_some_and(|at| at <= now) {
                self.finish(now).await;
                return Ok(());
            }
            let input = self.wait(now, &mut seeds, &mut address_updates, &mut transitions).await;
            let now = Clock::now();
            self.handle_input(now, input);
            self.receive_pending(now)?;
            if self.plane.poll_timeout().is_some_and(|due| due <= now) {
                self.plane.handle_timeout(now);
            }
        }
    }

    /// Waits for the first input. Every branch can be cancelled without losing data.
    async fn wait(
        &mut self,
        now: Duration,
        seeds: &mut mpsc::Receiver<Vec<SocketAddr>>,
        address_updates: &mut mpsc::Receiver<MemberAddresses>,
        transitions: &mut mpsc::Receiver<Transition>,
    ) -> Input {
        let pause = self.next_due(now).saturating_sub(now);
        // If the ownership engine has stopped, its channel is closed, and would end every wait at once.
        let can_send_claims = self.plane.has_claim() && !self.inbox.claims.is_closed();
        let record_write = async {
            match &mut self.record_writer {
                Some(record_writer) => next_finished(&mut record_writer.writes).await,
                None => std::future::pending().await,
            }
        };
        let (udp, tcp) = self.sockets.as_ref().map(|sockets| (&sockets.udp, &sockets.tcp)).unzip();
        tokio::select! {
            // Ignore a socket error here: it appears again when the socket is read.
            Some(_) = async { Some(udp?.readable().await) } => Input::Datagrams,
            Some(_) = async { Some(udp?.writable().await) }, if !self.outbox.is_empty() => Input::Writable,
            Some(it) = async { Some(tcp?.accept().await) }, if self.accept_not_before <= now => Input::Connection(it),
            result = next_finished(&mut self.incoming.tasks) => Input::IncomingEnded(result),
            Some(request) = self.requests.recv() => Input::Request(request),
            result = next_finished(&mut self.outgoing.tasks) => Input::OutgoingEnded(result),
            Some(addresses) = seeds.recv() => Input::Seeds(addresses),
            Some(addresses) = address_updates.recv() => Input::Moved(Box::new(addresses)),
            Some(transition) = transitions.recv() => Input::Transition(transition),
            () = self.inbox.announced.notified() => Input::Announced,
            Some(hint) = self.inbox.hints.recv() => Input::Hint(hint),
            Some(command) = self.inbox.commands.recv() => Input::Command(command),
            _ = self.inbox.claims.reserve(), if can_send_claims => Input::ClaimCapacity,
            Some(request) = self.inbox.keys.recv() => Input::Keys(request),
            result = record_write => Input::Written(result),
            result = next_finished(&mut self.keyring_writer.writes) => Input::KeyringWritten(result),
            () = sleep(pause) => Input::Time,
        }
    }

    fn next_due(&self, now: Duration) -> Duration {
        let view =
            self.view_published_at + if self.is_view_stale { VIEW_INTERVAL_MIN } else { VIEW_INTERVAL_MAX };
        let accept = (self.accept_not_before > now).then_some(self.accept_not_before);
        let write = self.record_writer.as_ref().and_then(RecordFileWriter::due);
        let keys = self.keyring_writer.due();
        let due = [self.plane.poll_timeout(), self.stop_at, accept, write, keys].into_iter().flatten().min();
        due.map_or(view, |due| due.min(view))
    }

    fn handle_input(&mut self, now: Duration, input: Input) {
        match input {
            Input::Datagrams | Input::Writable | Input::ClaimCapacity | Input::Time => {}
            Input::Connection(Ok((stream, from))) => self.incoming.accept(stream, from, &self.counters),
            Input::Connection(Err(error)) => {
                self.counters.accept_errors.add_one();
                self.accept_not_before = now + ACCEPT_PAUSE;
                tracing::debug!(%error, "cannot accept a gossip stream");
            }
            Input::IncomingEnded(result) => self.incoming.handle_finished(result, &self.counters),
            Input::Request(request) => self.handle_request(now, request),
            Input::OutgoingEnded(result) => self.handle_reply(now, result),
            Input::Seeds(mut addresses) => {
                let own = canonical(self.address);
                addresses.retain(|address| *address != own);
                if !addresses.is_empty() {
                    self.plane.handle_command(now, Command::Seeds(addresses));
                }
            }
            Input::Moved(addresses) => self.plane.handle_command(now, Command::Moved(addresses)),
            Input::Announced => {
                for claim in self.inbox.announced.take(ANNOUNCEMENTS_PER_TURN_MAX) {
                    self.plane.handle_command(now, Command::Announce(claim));
                }
            }
            Input::Hint(hint) => self.plane.handle_command(now, Command::Hint(hint)),
            Input::Command(command) => self.plane.handle_command(now, command),
            Input::Keys(KeysRequest { order, force, reply }) => {
                // Sending fails if the requester is gone.
                let _ = reply.send(self.plane.order_keys(now, &order, force));
            }
            Input::Transition(Transition::Shutdown(Goodbye::Leave)) => {
                self.plane.handle_command(now, Command::Leave);
                self.stop_at = Some(now + self.leave_linger);
            }
            Input::Transition(Transition::Shutdown(Goodbye::Vanish)) => self.stop_at = Some(now),
            Input::Transition(Transition::TakeOver) => {
                self.sockets = self.sockets.take().or(self.standby_sockets.take());
                self.plane.set_standby(now, self.sockets.is_none());
            }
            Input::Transition(Transition::HandOver(goodbye)) => {
                if goodbye == Goodbye::Leave {
                    self.plane.handle_command(now, Command::Leave);
                    self.transmit();
                }
                self.sockets = None;
                self.stand_by(now);
            }
            Input::Written(result) => {
                if let Some(record_writer) = &mut self.record_writer {
                    record_writer.handle_finished(now, result, &self.counters);
                }
            }
            Input::KeyringWritten(result) => {
                if let Some((file, outcome)) =
                    self.keyring_writer.handle_finished(now, result, &self.counters)
                {
                    self.plane.handle_command(now, Command::KeyringKept { file, kept: outcome });
                }
            }
        }
    }

    /// Reads everything else that has arrived: datagrams, requests and replies.
    fn receive_pending(&mut self, now: Duration) -> Result<(), Fatal> {
        self.receive(now)?;
        for _ in 0..REQUESTS_WAITING_MAX {
            let Ok(request) = self.requests.try_recv() else { break };
            self.handle_request(now, request);
        }
        while let Some(result) = self.outgoing.tasks.try_join_next() {
            self.handle_reply(now, result);
        }
        Ok(())
    }

    fn receive(&mut self, now: Duration) -> Result<(), Fatal> {
        let Some(sockets) = &self.sockets else { return Ok(()) };
        for _ in 0..DATAGRAMS_PER_TURN_MAX {
            match sockets.udp.try_recv_from(&mut self.buffer) {
                Ok((len, from)) => {
                    self.consecutive_receive_errors = 0;
                    self.plane.handle_datagram(now, canonical(from), &self.buffer[..len]);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    self.counters.receive_errors.add_one();
                    self.consecutive_receive_errors += 1;
                    if self.consecutive_receive_errors >= RECEIVE_ERRORS_MAX {
                        return Err(Fatal::Socket(error.to_string()));
                    }
                }
            }
        }
        Ok(())
    }

    fn handle_request(&mut self, now: Duration, request: StreamRequest) {
        let reply = self.plane.handle_stream_request(now, request.from, &request.bytes);
        // The stream may have timed out in the meantime.
        let _ = request.reply.send(reply);
    }

    fn handle_reply(&mut self, now: Duration, result: Result<Outcome, JoinError>) {
        if let Some((from, bytes)) = self.outgoing.handle_finished(result, &self.counters) {
            self.plane.handle_stream_response(now, from, &bytes);
        }
    }

    /// Sends and publishes everything that the plane has queued. The map and the view must be published before the
    /// readiness, which relies on them. A fatal reason comes last.
    fn flush(&mut self, now: Duration) -> Result<(), Fatal> {
        self.transmit();
        if self.plane.poll_seeds() {
            self.outputs.seed_lookups.send_modify(|lookups| *lookups += 1);
        }
        if let Some(map) = self.plane.poll_publish() {
            // If only claims have changed, log at debug level: one line per moved partition would flood the log, and
            // metrics already count the moves.
            // No request is routed by the map of a group of companions.
            if self.outputs.snapshot.load().nodes() == map.nodes() || is_group(map.settings()) {
                tracing::debug!(digest = %map.digest(), "claims published");
            } else {
                tracing::info!(digest = %map.digest(), nodes = map.nodes().len(), "map published");
            }
            self.outputs.snapshot.publish(map);
            self.outputs.map_count.send_modify(|maps| *maps += 1);
        }
        let changed = *self.outputs.readiness.borrow() != *self.plane.readiness();
        if changed {
            self.publish_view(now, true);
        }
        let readiness = self.plane.readiness();
        self.outputs.readiness.send_if_modified(|published| {
            let changed = published != readiness;
            if changed {
                *published = readiness.clone();
            }
            changed
        });
        self.notify_engine();
        self.write_keyring(now);
        let mut fatal = None;
        while let Some(event) = self.plane.poll_event() {
            report::log(&event);
            match event {
                PlaneEvent::Fatal(reason) => fatal = Some(Fatal::Refused(reason)),
                PlaneEvent::Changed => self.is_view_stale = true,
                PlaneEvent::RecordsChanged => {
                    self.record_writer.iter_mut().for_each(|writer| writer.is_stale = true)
                }
                // Sending fails if there is no receiver.
                event => drop(self.inbox.events.send(event)),
            }
        }
        self.write_records(now);
        self.publish_view(now, fatal.is_some());
        fatal.map_or(Ok(()), Err)
    }

    /// Sends claims and the desired placement to the ownership engine, and publishes the cluster's id and the progress
    /// of a drain. The id must be published before the claims are sent, so that it is also stored first.
    fn notify_engine(&mut self) {
        let cluster_uuid = self.plane.formed();
        self.outputs
            .cluster_uuid
            .send_if_modified(|published| std::mem::replace(published, cluster_uuid) != cluster_uuid);
        while let Ok(permit) = self.inbox.claims.try_reserve() {
            let Some(claim) = self.plane.poll_claim() else { break };
            permit.send(claim);
        }
        if let Some(desired_placement) = self.plane.poll_wishes() {
            self.outputs.desired_placement.send_replace(desired_placement);
        }
        let drained = self.plane.is_drained();
        self.outputs.drained.send_if_modified(|published| std::mem::replace(published, drained) != drained);
    }

    /// Hands a new keyring to the writer of the keyring file, and publishes the keyring in use.
    fn write_keyring(&mut self, now: Duration) {
        if let Some(file) = self.plane.poll_keyring() {
            self.keyring_writer.set_pending(file);
        }
        if self.keyring_writer.due().is_some_and(|due| due <= now) {
            self.keyring_writer.start();
        }
        let keyring = self.plane.keyring();
        self.outputs.keyring.send_if_modified(|published| {
            let changed = published != keyring;
            if changed {
                *published = keyring.clone();
            }
            changed
        });
    }

    fn write_records(&mut self, now: Duration) {
        if let Some(record_writer) = &mut self.record_writer
            && record_writer.due().is_some_and(|due| due <= now)
        {
            record_writer.start(now, self.plane.lasting_records());
        }
    }

    fn publish_view(&mut self, now: Duration, is_forced: bool) {
        let age = now.saturating_sub(self.view_published_at);
        if is_forced || age >= VIEW_INTERVAL_MAX || (self.is_view_stale && age >= VIEW_INTERVAL_MIN) {
            self.is_view_stale = false;
            self.view_published_at = now;
            let view = self.plane.view(now);
            self.keyring_watch.log_dropped(now, &view.stats);
            self.outputs.view.send_replace(Arc::new(view));
        }
    }

    fn transmit(&mut self) {
        while let Some(transmit) = self.plane.poll_transmit() {
            match transmit.via {
                Via::Stream => self.outgoing.send(transmit.to, transmit.bytes, &self.counters),
                Via::Datagram => {
                    if self.outbox.len() >= OUTBOX_MAX {
                        self.outbox.pop_front();
                        self.counters.datagrams_unsent.add_one();
                    }
                    self.outbox.push_back(transmit);
                }
            }
        }
        while let Some((transmit, sockets)) = self.outbox.front().zip(self.sockets.as_ref()) {
            let to = for_socket(self.address, transmit.to);
            match sockets.udp.try_send_to(&transmit.bytes, to) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    self.counters.datagrams_unsent.add_one();
                    tracing::debug!(%to, %error, "cannot send a gossip datagram");
                }
                Ok(_) => {}
            }
            self.outbox.pop_front();
        }
    }

    async fn finish(&mut self, now: Duration) {
        if let Some(record_writer) = &mut self.record_writer {
            record_writer.finish(now, self.plane.lasting_records(), &self.counters).await;
        }
    }
}
