//! [`Member`], the handle of a running member, and its options.

use std::any::Any;
use std::future::pending;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_control::ownership::Wishes;
use ringway_control::plane::{
    DEBOUNCE_MAX_DEFAULT, DEBOUNCE_MIN_DEFAULT, REPLACE_AFTER_DEFAULT, SearchRules,
};
use ringway_control::{
    Binding, ClusterView, MemberKind, NodeRecord, Nonce, Plane, PlaneEvent, PlaneOptions, Readiness,
};
use ringway_gossip::{Config, Identity, Keyring};
use ringway_topology::{ClusterSettings, ClusterUuid, Map, NodeId, SnapshotCell};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle};

use crate::advertise::{self, Listeners};
use crate::bind::{GossipSockets, bind};
use crate::clock::Clock;
use crate::driver::{Driver, FileWriters, Outputs, Transition};
use crate::error::{Fatal, StartError};
use crate::keyring_file::KeyringFileWriter;
use crate::ownership::{ClaimFeed, MemberHandle, create_channels};
use crate::record_file::{self, RecordFileWriter};
use crate::seeds::resolve_on_request;
use crate::stats::{Counters, MemberStats};

/// Shortest time that a departing member keeps running after it has announced its departure, so that the others learn
/// of it.
const LEAVE_LINGER_MIN: Duration = Duration::from_millis(100);

/// The options of a member. [`MemberOptions::node`] and [`MemberOptions::router`] fill in all defaults.
#[derive(Debug, Clone)]
pub struct MemberOptions {
    /// The settings that all members must share.
    pub settings: ClusterSettings,
    /// Whether the number of partitions in `settings` is a default, which yields to the cluster's (`claimed` only).
    pub adopts_partitions: bool,
    /// Gossip's timers and limits.
    pub gossip: Config,
    /// The keys of the gossip group.
    pub keyring: Keyring,
    /// The file that the keys come from. The member replaces it when the cluster's keys change. Without a file, the
    /// member follows such changes as well, but the cluster does not assume that the member has the new keys after a
    /// restart.
    pub keyring_file: Option<PathBuf>,
    /// The version of the cluster's keyring in that file ([`ringway_gossip::KeyringFile`]); 0 if a person wrote the
    /// file.
    pub keyring_version: u64,
    /// This member's id: the id of a node, or any name of the same syntax.
    pub id: NodeId,
    /// The restart count. It must be greater than at every earlier start of this member. A member without a disk uses
    /// [`crate::clock::wall_generation`].
    pub generation: u64,
    /// Whether the member is a node, which can own partitions, or a router.
    pub kind: MemberKind,
    /// The node record that the placement reads; `None` for a router. The advertised IP address replaces every IP
    /// address in it that is unspecified (`0.0.0.0`) or equal to that of `gossip_listen`.
    pub local: Option<NodeRecord>,
    /// The address for operators. Its IP address is replaced under the same conditions as in `local`.
    pub admin: Option<SocketAddr>,
    /// The software version that other members show. Only its first 64 bytes are sent.
    pub version: String,
    /// The nodes from which the cluster forms. Empty for a router, for a single node, and for a node that
    /// joins an existing cluster.
    pub bootstrap: Vec<NodeId>,
    /// Whether this member's data listener speaks HTTP/2, so that routers may multiplex their requests. *Default*: no.
    pub multiplexes: bool,
    /// `host:port` of members to join. Names are resolved again at every attempt. This member's own address
    /// is skipped.
    pub seeds: Vec<String>,
    /// The address for gossip, UDP and TCP. With port 0 the system chooses the port.
    pub gossip_listen: SocketAddr,
    /// The IP address or host name at which other members reach this one. It is advertised for every listener that
    /// listens on the same address as gossip, or on all addresses. A host name is resolved again from time to time.
    /// With `None` the address is determined as in [`crate::advertise_ip`].
    pub advertise: Option<String>,
    /// The file for node records, orders and other lasting records, which this member reads at its next start. `None`
    /// stores nothing.
    pub record_file: Option<PathBuf>,
    /// The cell that the maps are published to; `None` creates one. Set it if a program needs the cell before the
    /// member starts, for example because the system chooses the node's data port.
    pub snapshot: Option<SnapshotCell>,
    /// The bootstrap list that this node's store has accepted and already made durable. `None` for a router, in
    /// `derived` ownership, and for a node that joins an existing cluster. For a single node, the list contains only
    /// that node.
    pub binding: Option<Binding>,
    /// The cluster that this member's data directory belongs to. The member refuses to join any other cluster.
    pub cluster_uuid: Option<ClusterUuid>,
    /// The nonces of all starts that a node's data directory has recorded, in `claimed` ownership. If other members
    /// remember a start that is missing here, the directory is an older copy, and the node is refused ([`Fatal`]).
    pub starts: Vec<Nonce>,
    /// Time that a node may be unreachable before its partitions are copied to other nodes, in `claimed` ownership.
    /// *Range*: 10 s – 24 h. *Default*: 10 min.
    pub replace_after: Duration,
    /// The placement is computed once no record has changed for this time. *Default*: 100 ms.
    pub debounce_min: Duration,
    /// Longest time that further changes can delay the computation of the placement. *Default*: 250 ms.
    pub debounce_max: Duration,
}

impl MemberOptions {
    /// Options for a node that listens for gossip on a loopback port chosen by the system. Without seeds and
    /// bootstrap list it is a cluster of one.
    #[must_use]
    pub fn node(settings: ClusterSettings, local: NodeRecord, generation: u64) -> Self {
        let id = local.id.clone();
        Self { local: Some(local), ..Self::of_kind(MemberKind::Node, settings, id, generation) }
    }

    /// Options for a router that listens for gossip on a loopback port chosen by the system. It needs seeds
    /// to become ready.
    #[must_use]
    pub fn router(settings: ClusterSettings, id: NodeId, generation: u64) -> Self {
        Self::of_kind(MemberKind::Router, settings, id, generation)
    }

    fn of_kind(kind: MemberKind, settings: ClusterSettings, id: NodeId, generation: u64) -> Self {
        Self {
            settings,
            adopts_partitions: false,
            gossip: Config::default(),
            keyring: Keyring::none(),
            keyring_file: None,
            keyring_version: 0,
            id,
            generation,
            kind,
            local: None,
            multiplexes: false,
            admin: None,
            version: String::new(),
            bootstrap: Vec::new(),
            seeds: Vec::new(),
            gossip_listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: None,
            record_file: None,
            snapshot: None,
            binding: None,
            cluster_uuid: None,
            starts: Vec::new(),
            replace_after: REPLACE_AFTER_DEFAULT,
            debounce_min: DEBOUNCE_MIN_DEFAULT,
            debounce_max: DEBOUNCE_MAX_DEFAULT,
        }
    }
}

/// How a member stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goodbye {
    /// Tells the other members first, so that they stop probing this member at once. Its node record stays, and so do
    /// its partitions.
    Leave,
    /// Sends nothing, like a crash.
    Vanish,
}

/// A running member. If it is dropped, it stops as with [`Goodbye::Vanish`], but does not write the record file
/// again.
#[derive(Debug)]
pub struct Member {
    snapshot: SnapshotCell,
    view: watch::Receiver<Arc<ClusterView>>,
    readiness: watch::Receiver<Readiness>,
    map_count: watch::Receiver<u64>,
    desired_placement: watch::Receiver<Arc<Wishes>>,
    cluster_uuid: watch::Receiver<Option<ClusterUuid>>,
    drained: watch::Receiver<bool>,
    keyring: watch::Receiver<Keyring>,
    events: broadcast::Sender<PlaneEvent>,
    /// A subscription that began before the driver started. The first call of `events_since_start` takes it.
    first_events: Mutex<Option<broadcast::Receiver<PlaneEvent>>>,
    handle: MemberHandle,
    /// The claims for the ownership engine. The first call of `claims` takes this feed.
    claims: Mutex<Option<ClaimFeed>>,
    fatal: watch::Receiver<Option<Fatal>>,
    listen: SocketAddr,
    advertised: SocketAddr,
    counters: Arc<Counters>,
    transitions: mpsc::Sender<Transition>,
    tasks: Vec<AbortHandle>,
    supervisor: Option<JoinHandle<()>>,
}

impl Member {
    /// Binds the gossip port and starts the member on the current tokio runtime.
    ///
    /// # Errors
    /// [`StartError`]. In that case, nothing was sent and nothing on disk was changed.
    pub async fn start(options: MemberOptions) -> Result<Self, StartError> {
        Self::start_with(options, None, false).await
    }

    /// [`Self::start`] with open sockets. `is_standby`: another process still is this member, so this one only follows
    /// the group until [`Self::take_over`].
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_on(
        options: MemberOptions,
        sockets: GossipSockets,
        is_standby: bool,
    ) -> Result<Self, StartError> {
        Self::start_with(options, Some((sockets, is_standby)), false).await
    }

    /// `expects_refusal`: the end of the member is no error for the log.
    pub(crate) async fn start_with(
        options: MemberOptions,
        opened: Option<(GossipSockets, bool)>,
        expects_refusal: bool,
    ) -> Result<Self, StartError> {
        let cluster = options.settings.name.clone();
        let read = |path| record_file::read(path, cluster.as_str());
        let restored = options.record_file.as_deref().map(read).transpose()?.unwrap_or_default();
        let (sockets, is_standby) =
            opened.map_or_else(|| bind(options.gossip_listen).map(|it| (it, false)), Ok)?;
        let listen = sockets.address;
        let ip = advertise::initial_ip(options.advertise.as_deref(), listen.ip(), &options.seeds).await;
        let listeners = Listeners { gossip: listen, record: options.local, admin: options.admin };
        let addresses = listeners.addresses_at(ip);
        let advertised = addresses.gossip;
        let seed = getrandom::u64().map_err(|error| StartError::Random(error.to_string()))?;
        let id = options.id.as_str().into();
        let snapshot = options
            .snapshot
            .unwrap_or_else(|| SnapshotCell::new(Map::empty(Arc::new(options.settings.clone()))));
        let leave_linger = LEAVE_LINGER_MIN.max(4 * options.gossip.gossip_interval);
        let plane = PlaneOptions {
            settings: options.settings,
            adopts_partitions: options.adopts_partitions,
            gossip: options.gossip,
            identity: Identity { id, generation: options.generation, addr: advertised },
            keyring: options.keyring,
            keyring_on_disk: options.keyring_file.as_ref().map(|_| options.keyring_version),
            seed,
            kind: options.kind,
            local: addresses.record,
            multiplexes: options.multiplexes,
            admin: addresses.admin,
            version: options.version,
            bootstrap: options.bootstrap,
            seeds_configured: !options.seeds.is_empty(),
            restored,
            binding: options.binding,
            cluster_uuid: options.cluster_uuid,
            starts: options.starts,
            replace_after: options.replace_after,
            search: SearchRules::default(),
            debounce_min: options.debounce_min,
            debounce_max: options.debounce_max,
        };
        let now = Clock::now();
        let plane = Plane::new(plane, now)?;
        tracing::info!(member = %options.id, %listen, %advertised, "gossip listens");

        let counters = Arc::new(Counters::default());
        let (view_tx, view) = watch::channel(Arc::new(plane.view(now)));
        let (readiness_tx, readiness) = watch::channel(plane.readiness().clone());
        let (map_count_tx, map_count) = watch::channel(0);
        let (desired_placement_tx, desired_placement) = watch::channel(Arc::default());
        let (cluster_uuid_tx, cluster_uuid) = watch::channel(plane.formed());
        let (drained_tx, drained) = watch::channel(false);
        let (keyring_tx, keyring) = watch::channel(plane.keyring().clone());
        let (handle, claims, inbox) = create_channels(&counters, view.clone());
        let events = inbox.events.clone();
        let first_events = Mutex::new(Some(events.subscribe()));
        let (fatal_tx, fatal) = watch::channel(None);
        let (seed_lookups_tx, seed_lookups) = watch::channel(0);
        let (seeds_tx, seeds) = mpsc::channel(1);
        let (address_updates_tx, address_updates) = mpsc::channel(1);
        let (transitions_tx, transitions) = mpsc::channel(1);
        let outputs = Outputs {
            snapshot: snapshot.clone(),
            view: view_tx,
            readiness: readiness_tx.clone(),
            map_count: map_count_tx,
            desired_placement: desired_placement_tx,
            cluster_uuid: cluster_uuid_tx,
            drained: drained_tx,
            keyring: keyring_tx,
            seed_lookups: seed_lookups_tx,
        };
        let records = options.record_file.map(|path| RecordFileWriter::new(path, cluster.to_string()));
        let keyring_writer = KeyringFileWriter::new(options.keyring_file, options.id.to_string());
        let file_writers = FileWriters { records, keyring: keyring_writer };
        let mut driver =
            Driver::new(plane, sockets, outputs, inbox, file_writers, Arc::clone(&counters), leave_linger);
        if is_standby {
            driver.stand_by(now);
        }
        let driver = tokio::spawn(driver.run(seeds, address_updates, transitions));
        let resolver =
            tokio::spawn(resolve_on_request(options.seeds, seed_lookups, seeds_tx, Arc::clone(&counters)));
        let mut tasks = vec![driver.abort_handle(), resolver.abort_handle()];
        tasks.extend(options.advertise.map(|host| {
            tokio::spawn(advertise::follow_host_name(host, listeners, ip, address_updates_tx)).abort_handle()
        }));
        let supervisor = tokio::spawn(supervise(driver, fatal_tx, readiness_tx, expects_refusal));
        Ok(Self {
            snapshot,
            view,
            readiness,
            map_count,
            desired_placement,
            cluster_uuid,
            drained,
            keyring,
            events,
            first_events,
            handle,
            claims: Mutex::new(Some(claims)),
            fatal,
            listen,
            advertised,
            counters,
            transitions: transitions_tx,
            tasks,
            supervisor: Some(supervisor),
        })
    }

    /// The cell that the maps are published to. It holds an empty map until this member is ready.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotCell {
        self.snapshot.clone()
    }

    /// The latest view of the group. It is at most a second old, and is updated within milliseconds of a change.
    #[must_use]
    pub fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.borrow())
    }

    /// A receiver that always holds the latest view.
    #[must_use]
    pub fn views(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.clone()
    }

    /// Whether this member may serve. It becomes ready only after its map is published.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.clone()
    }

    /// The number of maps published so far. It is updated after each publication.
    #[must_use]
    pub fn map_changed(&self) -> watch::Receiver<u64> {
        self.map_count.clone()
    }

    /// The claims for this node's ownership engine. Only the first call returns the feed. A router's feed
    /// stays empty.
    #[must_use]
    pub fn claims(&self) -> Option<ClaimFeed> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// The desired placement that this node's ownership engine has to bring about. The receiver always holds
    /// the latest.
    #[must_use]
    pub fn wishes(&self) -> watch::Receiver<Arc<Wishes>> {
        self.desired_placement.clone()
    }

    /// A handle by which other parts of this process send claims, hints and orders to the member.
    #[must_use]
    pub fn handle(&self) -> MemberHandle {
        self.handle.clone()
    }

    /// The id of the cluster that this member belongs to, which must be stored in the data directory. `None` until the
    /// cluster has formed, and always in `derived` ownership.
    #[must_use]
    pub fn formed(&self) -> watch::Receiver<Option<ClusterUuid>> {
        self.cluster_uuid.clone()
    }

    /// Whether this node was ordered to leave and no longer owns any partition. The node may then be shut down with
    /// [`Goodbye::Leave`]. The value returns to `false` if the order is withdrawn.
    #[must_use]
    pub fn drained(&self) -> watch::Receiver<bool> {
        self.drained.clone()
    }

    /// The current keyring: the one that the member started with, until the cluster's keys change.
    #[must_use]
    pub fn keyring(&self) -> watch::Receiver<Keyring> {
        self.keyring.clone()
    }

    /// Events since the start. Only the first call includes the events before the call; later calls do the same as
    /// [`Self::events`].
    #[must_use]
    pub fn events_since_start(&self) -> broadcast::Receiver<PlaneEvent> {
        let first = self.first_events.lock().unwrap_or_else(PoisonError::into_inner).take();
        first.unwrap_or_else(|| self.events())
    }

    /// Events that happen after this call. A receiver that falls too far behind misses the oldest events, and learns
    /// how many it missed.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<PlaneEvent> {
        self.events.subscribe()
    }

    /// The address on which gossip listens, with the port that was chosen.
    #[must_use]
    pub fn gossip_addr(&self) -> SocketAddr {
        self.listen
    }

    /// The address that this member advertised at its start.
    #[must_use]
    pub fn advertised_addr(&self) -> SocketAddr {
        self.advertised
    }

    /// The counters of this crate. The counters of gossip and of the plane are in the [`view`](Self::view).
    #[must_use]
    pub fn stats(&self) -> MemberStats {
        self.counters.snapshot()
    }

    /// Like [`Self::stats`], for a reader that outlives this handle, such as a metrics registry.
    pub fn stats_reader(&self) -> impl Fn() -> MemberStats + Send + Sync + use<> {
        let counters = Arc::clone(&self.counters);
        move || counters.snapshot()
    }

    /// Completes when this member must stop, because the cluster refuses it, its socket failed or its driver panicked.
    /// If two values or addresses conflict, the reason names both. The future never completes if the member is shut
    /// down.
    pub fn fatal(&self) -> impl Future<Output = Fatal> + Send + use<> {
        let mut fatal = self.fatal.clone();
        async move {
            if let Ok(reason) = fatal.wait_for(Option::is_some).await
                && let Some(reason) = reason.clone()
            {
                return reason;
            }
            pending().await
        }
    }

    /// Ends the standby of [`Self::start_on`].
    pub async fn take_over(&self) {
        let _ = self.transitions.send(Transition::TakeOver).await;
    }

    /// Closes the sockets, and only follows the group from then on. Use [`Goodbye::Vanish`] if another process continues
    /// as this member.
    pub async fn hand_over(&self, goodbye: Goodbye) {
        let _ = self.transitions.send(Transition::HandOver(goodbye)).await;
    }

    /// Stops the member. Returns once the sockets are closed and the record file is written.
    pub async fn shutdown(mut self, goodbye: Goodbye) {
        // Sending fails if the driver has already ended.
        let _ = self.transitions.send(Transition::Shutdown(goodbye)).await;
        if let Some(supervisor) = self.supervisor.take() {
            let _ = supervisor.await;
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Waits for the driver to end. Unless the driver was stopped on purpose, publishes the reason for its end.
async fn supervise(
    driver: JoinHandle<Result<(), Fatal>>,
    fatal: watch::Sender<Option<Fatal>>,
    readiness: watch::Sender<Readiness>,
    expects_refusal: bool,
) {
    let reason = match driver.await {
        Ok(Ok(())) => {
            readiness.send_replace(Readiness::NotReady { reason: "stopped".to_owned() });
            return;
        }
        Ok(Err(reason)) => reason,
        Err(error) if error.is_panic() => Fatal::Panicked(panic_message(&*error.into_panic())),
        // The member was dropped.
        Err(_) => return,
    };
    if !expects_refusal {
        tracing::error!(%reason, "this member must stop");
    }
    readiness.send_replace(Readiness::NotReady { reason: reason.to_string() });
    fatal.send_replace(Some(reason));
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn member_reports_a_panic_of_its_membership_task_as_fatal_and_becomes_unready() {
        let driver = tokio::spawn(async { panic!("a bug") });
        let (fatal_tx, fatal) = watch::channel(None);
        let (readiness_tx, readiness) = watch::channel(Readiness::Ready);
        supervise(driver, fatal_tx, readiness_tx, false).await;
        assert_eq!(*fatal.borrow(), Some(Fatal::Panicked("a bug".to_owned())));
        let text = readiness.borrow().to_string();
        assert_eq!(text, "not ready: the membership driver panicked: a bug");
    }
}
