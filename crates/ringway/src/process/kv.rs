//! The process of a storage node. It has a data directory, a store, a data listener, a gossip membership and an admin
//! listener. In `claimed` ownership, it also has the ownership engine with its peer listener.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringway_admin::NodeSources;
use ringway_admin::events;
use ringway_admin::{Admin, AdminSources};
use ringway_config::{KvConfig, NodeSettings};
use ringway_control::{Binding, Readiness};
use ringway_kv::{KvStore, ReplicatedStore};
use ringway_member::{Goodbye, Member, MemberOptions, NodeRecord};
use ringway_node::{
    EarlyCrashes, Identity, Node, NodeOptions, NodeParts, OwnerHandle, OwnerOptions, OwnerParts, Readmission,
    partition_count,
};
use ringway_proxy::edge::CpuUse;
use ringway_proxy::metrics::Metrics;
use ringway_proxy::{ClaimHints, ClusterFeed, RouteOptions, RoutingOptions};
use ringway_topology::settings::CONTRACT_VERSION;
use ringway_topology::{Map, NodeId, Owner, Ownership, Phase, SnapshotCell};
use tokio::sync::watch;

use super::binding::bind;
use super::certificates::Certificates;
use super::cpu_wait;
use super::limits;
use super::links::{self, Links};
use super::store::Store;
use super::{Addresses, RunningProcess, VERSION, failure_of, observe, process_metrics, worker_failure};
use crate::log;

/// The file in the data directory in which the node stores the records of all nodes for its next start.
const RECORD_FILE: &str = "records";
/// Time between two log lines about a long hand-over.
const HANDOVER_REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Time between two checks whether a drained node may end.
const LEAVE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A running storage node.
pub(crate) struct RunningNode {
    id: NodeId,
    drain_time: Duration,
    stop_timeout: Duration,
    node: Node,
    scheme: &'static str,
    certificates: Arc<Certificates>,
    store: Store,
    member: Member,
    admin: Admin,
    links: Links,
    early_crashes: EarlyCrashes,
}

/// Starts a node. Requests that arrive before the node is ready wait, and get 503 if that takes too long.
///
/// # Errors
/// The data directory is damaged or belongs to another node, a port is in use, or an option is invalid. In these cases,
/// nothing is left running, and no data was overwritten.
pub(crate) async fn start(mut config: KvConfig) -> anyhow::Result<RunningNode> {
    // Increments the generation on disk. This must happen before anything is sent with the new generation.
    let identity = Identity::open(&config.node.data_dir, &config.cluster.name, &config.node.id)?;
    let me = Owner { node: config.node.id.clone(), store: identity.store() };
    if config.adopts_partitions {
        config.cluster.partitions =
            partition_count::read(identity.data_dir()).unwrap_or(config.cluster.partitions);
    }
    let readmission = Readmission::read(identity.data_dir())?;
    let binding = match config.cluster.ownership {
        Ownership::Claimed => bind_store(&config, &me, &identity)?,
        Ownership::Derived => None,
    };
    let admin = Admin::bind(config.listen.admin, &config.admin).await?;
    config.edge.readiness = Some(admin.readiness(false));
    limits::check_open_files(&config.edge, &config.routing.upstream);
    let ownership = config.cluster.ownership;
    let store = Store::open(ownership, &config.node.data_dir, me.store, config.store.clone()).await?;

    // The node's record contains the data port. So the listener must start before the membership. Both share
    // `snapshot`. `Bridge` later tells the listener when the membership has published a new map there.
    let snapshot = SnapshotCell::new(Map::empty(Arc::new(config.cluster.clone())));
    let hints = ClaimHints::default();
    let (feed, bridge) = Bridge::new(snapshot.clone(), hints.clone());
    let metrics = Metrics::new(VERSION, vec![ringway_node::KEY_PATH.to_owned()])?;
    metrics.show_routes([ringway_node::KEY_PATH]);
    log::register_metrics(&metrics)?;
    process_metrics::observe(&metrics)?;
    let cpu_wait = cpu_wait::observe(&metrics, CpuUse::publish)?;
    let early_crashes = EarlyCrashes::read(identity.data_dir());
    let data = serve(&config, &identity, &early_crashes, &me, &store, feed, &metrics)?;
    let route = RouteOptions { part: config.node.part.clone(), ..RouteOptions::store() };
    let NodeSettings { stop_timeout, replace_after, .. } = config.node;
    let import_bytes_per_second = config.imports.bytes_per_second;
    let drain_time = config.edge.drain_time;
    let scheme = super::scheme(&config.edge);
    let certificates = Certificates::follow(data.tls_renewer(), &metrics)?;
    let hosts = config.admin_hosts.clone();

    let mut options = membership(config, &me, &data, &identity);
    options.binding = binding;
    options.starts.extend(readmission.iter().flat_map(Readmission::refusals));
    options.admin = Some(admin.addr());
    options.snapshot = Some(snapshot);
    let member = Member::start(options).await?;
    bridge.connect(&member);
    let identity = Arc::new(Mutex::new(identity));
    let links =
        links::connect(&member, &store, data.owner(), hints, identity, early_crashes.clone(), readmission);

    let unserved = super::UnservedPartitions::default();
    observe(&metrics, &member, Arc::clone(&unserved))?;
    super::control_metrics::show_nodes(&metrics, member.snapshot(), Vec::new);
    let id = me.node.to_string();
    let routing = Arc::new(RoutingOptions { routes: vec![route], ..RoutingOptions::default() });
    let mut sources = AdminSources::new(id, (&member).into(), Arc::new(move || Arc::clone(&routing)));
    sources.unserved = unserved;
    sources.hosts = hosts;
    sources.cpu_wait = cpu_wait;
    certificates.show_in(&mut sources);
    if let Some(owner) = data.owner() {
        events::follow_owner(owner, sources.events.clone());
    }
    let (owner, store_pages) = (data.owner().cloned(), store.clone());
    sources.store = Some(NodeSources {
        owner,
        import_bytes_per_second,
        replace_after,
        id: me.store,
        store: Arc::new(store_pages),
    });
    let admin = admin.serve(sources, &metrics)?;
    Ok(RunningNode {
        id: me.node,
        drain_time,
        stop_timeout,
        node: data,
        scheme,
        certificates,
        store,
        member,
        admin,
        links,
        early_crashes,
    })
}

/// The store's binding to its bootstrap list. The binding is on disk when this function returns.
fn bind_store(config: &KvConfig, me: &Owner, identity: &Identity) -> anyhow::Result<Option<Binding>> {
    let NodeSettings { zone, weight, bootstrap, data_dir, .. } = &config.node;
    let binding = Binding {
        node: me.node.clone(),
        store: me.store,
        zone: zone.clone(),
        weight: *weight,
        list: Vec::new(),
        contract: CONTRACT_VERSION,
    };
    let has_seeds = !config.gossip.seeds.is_empty();
    bind(data_dir, binding, bootstrap, has_seeds, identity.cluster_uuid().is_some())
}

/// Opens the data listener. In `claimed` ownership, also opens the peer listener and starts the ownership engine behind
/// it.
fn serve(
    config: &KvConfig,
    identity: &Identity,
    early_crashes: &EarlyCrashes,
    me: &Owner,
    store: &Store,
    feed: ClusterFeed,
    metrics: &Metrics,
) -> anyhow::Result<Node> {
    let mut edge = config.edge.clone();
    edge.listen = config.listen.data;
    let options = NodeOptions {
        edge,
        routing: config.routing.clone(),
        part: config.node.part.clone(),
        ready_wait: config.node.ready_wait,
    };
    let (me, metrics) = (me.clone(), metrics.clone());
    match store {
        Store::Plain(store) => {
            Ok(KvStore::start_node(options, NodeParts { store: Arc::clone(store), me, feed, metrics })?)
        }
        Store::Replicated(store) => {
            let owner = owner_options(config);
            let owner_parts = OwnerParts {
                cluster: config.cluster.name.clone(),
                generation: identity.generation(),
                keyring: config.gossip.keyring.clone(),
                // The engine starts on standby. A task of `links::connect` ends the standby once this start is
                // recorded on disk and in the cluster.
                stands_by: true,
                early_crashes: early_crashes.count(),
            };
            let parts = NodeParts { store: Arc::clone(store), me, feed, metrics };
            Ok(ReplicatedStore::start_node(options, owner, parts, owner_parts)?)
        }
    }
}

/// The options of the ownership engine.
fn owner_options(config: &KvConfig) -> OwnerOptions {
    let default = OwnerOptions::default();
    OwnerOptions {
        peer_listen: config.listen.peer.unwrap_or(default.peer_listen),
        timing: config.ownership.clone(),
        imports_max: config.imports.max,
        import_bytes_per_second: config.imports.bytes_per_second,
        ..default
    }
}

/// The options of the membership, with this node's record.
fn membership(config: KvConfig, me: &Owner, data: &Node, identity: &Identity) -> MemberOptions {
    let KvConfig { cluster, adopts_partitions, node, listen, gossip, advertise, .. } = config;
    let record = NodeRecord {
        id: me.node.clone(),
        zone: node.zone,
        weight: node.weight,
        store: me.store,
        data: data.addr(),
        peer: data.owner().map(OwnerHandle::peer_addr),
        phase: Phase::Active,
    };
    let mut options = MemberOptions::node(cluster, record, identity.generation());
    options.adopts_partitions = adopts_partitions;
    options.multiplexes = true;
    options.gossip = gossip.config;
    options.keyring = gossip.keyring;
    options.keyring_file = gossip.keyring_file;
    options.keyring_version = gossip.keyring_version;
    options.seeds = gossip.seeds;
    options.bootstrap = node.bootstrap;
    options.gossip_listen = listen.gossip;
    options.advertise = advertise;
    options.version = VERSION.to_owned();
    options.record_file = Some(node.data_dir.join(RECORD_FILE));
    options.cluster_uuid = identity.cluster_uuid();
    options.starts = identity.starts();
    options.replace_after = node.replace_after;
    options
}

impl RunningNode {
    /// The node's id.
    pub(crate) fn id(&self) -> &NodeId {
        &self.id
    }

    /// Address of the data listener.
    pub(crate) fn data(&self) -> SocketAddr {
        self.node.addr()
    }

    /// Address of the admin listener.
    pub(crate) fn admin(&self) -> SocketAddr {
        self.admin.addresses().admin
    }

    /// Address of the peer listener; `None` in derived ownership.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.node.owner().map(OwnerHandle::peer_addr)
    }

    /// The node's gossip membership.
    pub(crate) fn member(&self) -> &Member {
        &self.member
    }

    /// The gossip address that other members use.
    pub(crate) fn gossip(&self) -> SocketAddr {
        self.member.advertised_addr()
    }

    /// Stops the node without handing over partitions, because the whole cluster stops.
    pub(crate) async fn stop_with_the_cluster(mut self) {
        self.stop_timeout = Duration::ZERO;
        self.stop().await;
    }

    /// Hands the partitions that this node leads to other owners, so that requests for these partitions need not wait
    /// for a failover.
    async fn hand_over(&self) {
        self.member.handle().stopping().await;
        let owner = self.node.owner().filter(|owner| owner.takes_part() && !self.stop_timeout.is_zero());
        let Some(owner) = owner else { return };
        let led = owner.led().await;
        let handing_over = owner.hand_over(self.stop_timeout);
        tokio::pin!(handing_over);
        let left = loop {
            tokio::select! {
                left = &mut handing_over => break left,
                () = tokio::time::sleep(HANDOVER_REPORT_INTERVAL) => {
                    let left = owner.led().await;
                    tracing::info!(
                        partitions = left, of = led, within = ?self.stop_timeout,
                        "handing over partitions: each goes to a live owner that has all data of the partition"
                    );
                }
            }
        };
        if left == 0 {
            tracing::info!(partitions = led, "handed over every partition this node led");
        } else {
            tracing::warn!(
                partitions = left,
                of = led,
                within = ?self.stop_timeout,
                "not every partition could be handed over: the rest waits for a failover"
            );
        }
    }
}

impl RunningProcess for RunningNode {
    fn addresses(&self) -> Addresses {
        let addresses = Addresses::new(
            self.id.as_str(),
            self.scheme,
            self.node.addrs(),
            self.admin.addresses(),
            Some(&self.member),
        );
        Addresses { peer: self.peer(), ..addresses }
    }

    fn readiness(&self) -> watch::Receiver<Readiness> {
        self.member.readiness()
    }

    async fn failure(&self) -> anyhow::Error {
        tokio::select! {
            error = failure_of(&self.member) => error,
            error = worker_failure(self.node.failure()) => error,
            error = self.links.failure() => error,
        }
    }

    fn reopen_files(&self) {
        self.node.reopen_access_log();
        self.certificates.reload();
    }

    /// Waits until the node was drained, owns nothing, and no undecided claim can name it.
    async fn ended(&self) {
        let mut drained = self.member.drained();
        loop {
            if drained.wait_for(|drained| *drained).await.is_err() {
                // The member has stopped. Wait for ever here, because `failure` reports that.
                return std::future::pending().await;
            }
            match self.node.owner() {
                Some(owner) if !owner.may_leave().await => tokio::time::sleep(LEAVE_CHECK_INTERVAL).await,
                _ => return,
            }
        }
    }

    fn stop_time_max(&self) -> Duration {
        self.stop_timeout + self.drain_time
    }

    /// Stops in an order that matters: hand over partitions, finish requests in flight, leave the group, close the
    /// store.
    async fn stop(self) {
        self.admin.drain();
        self.hand_over().await;
        // A node that has failed could hand over nothing, so its end is a crash.
        if self.node.failure().borrow().is_none() {
            self.early_crashes.forget();
        }
        self.node.shutdown(self.drain_time).await;
        self.member.shutdown(Goodbye::Leave).await;
        self.store.close().await;
        self.links.close().await;
    }
}

/// Notifies the data listener of new maps and of changes of readiness. The listener starts before the membership,
/// which is the source of both.
struct Bridge {
    maps: watch::Sender<u64>,
    ready: watch::Sender<bool>,
}

impl Bridge {
    fn new(snapshot: SnapshotCell, hints: ClaimHints) -> (ClusterFeed, Self) {
        let (maps, changed) = watch::channel(0);
        let (ready, is_ready) = watch::channel(false);
        let feed = ClusterFeed { snapshot, changed, ready: Arc::new(move || *is_ready.borrow()), hints };
        (feed, Self { maps, ready })
    }

    /// Passes on every change until the member or the listener has stopped.
    fn connect(self, member: &Member) {
        let (mut maps, mut readiness) = (member.map_changed(), member.readiness());
        tokio::spawn(async move {
            loop {
                self.ready.send_replace(readiness.borrow_and_update().is_ready());
                self.maps.send_replace(*maps.borrow_and_update());
                let changed = tokio::select! {
                    changed = maps.changed() => changed,
                    changed = readiness.changed() => changed,
                };
                if changed.is_err() || (self.maps.is_closed() && self.ready.is_closed()) {
                    return;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use ringway_config::{Config, load_str};

    use super::*;

    #[test]
    fn configuration_file_sets_the_limits_for_partition_imports() {
        let file = |more: &str| {
            let text = format!(
                "cluster: {{ name: shop, replicas: 3, ownership: claimed }}\n\
                 node: {{ id: n1, data_dir: ./d, bootstrap: [n1, n2, n3] }}\n\
                 listen: {{ peer: '127.0.0.1:8082' }}\n{more}"
            );
            match load_str("pace.yaml", &text).unwrap().config {
                Config::Kv(config) => owner_options(&config),
                Config::Proxy(_) => panic!("it has a node"),
            }
        };
        let set = file("ownership: { imports_max: 2, import_bytes_per_second: 1MiB, lease: 3s }\n");
        assert_eq!((set.imports_max, set.import_bytes_per_second), (2, Some(1 << 20)));
        assert_eq!((set.timing.lease, set.peer_listen.port()), (Duration::from_secs(3), 8_082));
        let unset = file("");
        assert_eq!((unset.imports_max, unset.import_bytes_per_second), (4, None));
    }
}
