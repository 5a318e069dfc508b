//! The source of a proxy's nodes: a gossip group, a list of backends, or neither if all servers are in pools.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_admin::events::EventLog;
use ringway_backends::{Backends, BackendsOptions, BackendsReloader, CheckConnector, ListContext, StateFile};
use ringway_config::{BackendSettings, GossipSettings, ListenAddresses};
use ringway_control::backends::{BackendPlane, BackendPlaneOptions};
use ringway_control::{ClusterView, Readiness};
use ringway_member::clock::{Clock, wall_generation};
use ringway_member::{Goodbye, GossipSockets, Member, MemberHandle, MemberOptions};
use ringway_proxy::edge::handover;
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_proxy::{ClaimHints, ClusterFeed};
use ringway_topology::{ClusterSettings, Map, NodeId, SnapshotCell};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::links::pass_hints;
use super::{ClusterSources, UnservedPartitions, VERSION, control_metrics, failure_of};

/// The cluster that a proxy routes to.
pub(super) enum FollowedCluster {
    /// A gossip group, with the proxy as a member.
    Group { member: Member, hints: JoinHandle<()> },
    /// Ordinary servers from a list.
    Listed(Backends, Option<MemberHandle>),
    /// All servers are in pools.
    PoolsOnly(NoServers),
}

/// The cluster of a proxy whose servers are all in pools: an empty map that never changes.
pub(super) struct NoServers {
    snapshot: SnapshotCell,
    views: watch::Sender<Arc<ClusterView>>,
    readiness: watch::Sender<Readiness>,
    maps: watch::Sender<u64>,
}

impl NoServers {
    fn new(settings: ClusterSettings, me: RouterIdentity) -> Self {
        let now = Clock::now();
        let plane = BackendPlane::new(
            BackendPlaneOptions {
                settings: settings.clone(),
                id: me.id,
                admin: Some(me.admin),
                version: VERSION.to_owned(),
                source: "pools".to_owned(),
                is_fixed: true,
                hold_removed: Duration::ZERO,
                checks: None,
                seed: 0,
            },
            now,
        );
        let view = ClusterView { readiness: Readiness::Ready, backends: None, ..plane.view(now) };
        let (views, _) = watch::channel(Arc::new(view));
        let (readiness, _) = watch::channel(Readiness::Ready);
        let (maps, _) = watch::channel(0);
        Self { snapshot: SnapshotCell::new(Map::empty(Arc::new(settings))), views, readiness, maps }
    }
}

/// The proxy's own id and admin address.
pub(super) struct RouterIdentity {
    pub(super) id: NodeId,
    pub(super) admin: SocketAddr,
}

impl FollowedCluster {
    /// Follows a list of backends. `connector` opens the connections of health checks.
    ///
    /// # Errors
    /// The system provided no random bytes.
    pub(super) fn list(
        settings: ClusterSettings,
        me: RouterIdentity,
        backends: BackendSettings,
        connector: CheckConnector,
        group: Option<&Member>,
        state: StateFile,
    ) -> anyhow::Result<Self> {
        let seed =
            getrandom::u64().map_err(|error| anyhow::anyhow!("no randomness for health checks: {error}"))?;
        let RouterIdentity { id, admin } = me;
        let (admin, version) = (Some(admin), VERSION.to_owned());
        let options = BackendsOptions { settings, id, admin, version, backends, connector, seed };
        let context = ListContext { group: group.map(Member::views), state, ..ListContext::default() };
        Ok(Self::Listed(Backends::start("backends".to_owned(), options, context), group.map(Member::handle)))
    }

    /// Has no servers besides those in pools.
    pub(super) fn pools_only(settings: ClusterSettings, me: RouterIdentity) -> Self {
        Self::PoolsOnly(NoServers::new(settings, me))
    }

    /// The list of servers, if the proxy has one outside its pools.
    pub(super) fn listed(&self) -> Option<&Backends> {
        match self {
            Self::Listed(backends, _) => Some(backends),
            Self::Group { .. } | Self::PoolsOnly(_) => None,
        }
    }

    /// Joins a gossip group.
    ///
    /// # Errors
    /// The gossip port is in use, or an option is refused.
    pub(super) async fn join(
        settings: ClusterSettings,
        adopts_partitions: bool,
        me: RouterIdentity,
        listen: ListenAddresses,
        advertise: Option<String>,
        gossip: GossipSettings,
    ) -> anyhow::Result<(Self, ClaimHints)> {
        let member =
            start_router(settings, adopts_partitions, &me, (listen.gossip, advertise), gossip).await?;
        let hints = ClaimHints::default();
        Ok((Self::Group { hints: pass_hints(&member, hints.clone()), member }, hints))
    }

    /// The map for the data plane, with its changes.
    pub(super) fn feed(&self, hints: ClaimHints) -> ClusterFeed {
        let readiness = self.readiness();
        let (snapshot, changed) = match self {
            Self::Group { member, .. } => (member.snapshot(), member.map_changed()),
            Self::Listed(backends, _) => (backends.snapshot(), backends.map_changed()),
            Self::PoolsOnly(none) => (none.snapshot.clone(), none.maps.subscribe()),
        };
        ClusterFeed { snapshot, changed, ready: Arc::new(move || readiness.borrow().is_ready()), hints }
    }

    pub(super) fn sources(&self) -> ClusterSources {
        match self {
            Self::Group { member, .. } => member.into(),
            Self::Listed(backends, group) => {
                ClusterSources::of_backends(backends, group.clone(), EventLog::default())
            }
            Self::PoolsOnly(none) => ClusterSources {
                snapshot: none.snapshot.clone(),
                views: none.views.subscribe(),
                member: None,
                group: None,
                events: EventLog::default(),
            },
        }
    }

    /// Registers the metrics of the cluster.
    pub(super) fn observe(
        &self,
        metrics: &Metrics,
        unserved: &UnservedPartitions,
    ) -> Result<(), RegisterError> {
        match self {
            Self::Group { member, .. } => control_metrics::observe(metrics, member, Arc::clone(unserved)),
            Self::Listed(backends, _) => {
                control_metrics::observe_backends(metrics, backends.snapshot(), backends.views())
            }
            // The metrics of servers and requests say all about pools.
            Self::PoolsOnly(_) => Ok(()),
        }
    }

    pub(super) fn readiness(&self) -> watch::Receiver<Readiness> {
        match self {
            Self::Group { member, .. } => member.readiness(),
            Self::Listed(backends, _) => backends.readiness(),
            Self::PoolsOnly(none) => none.readiness.subscribe(),
        }
    }

    /// Changes the settings of listed backends; `None` in a gossip group.
    pub(super) fn reloader(&self) -> Option<BackendsReloader> {
        match self {
            Self::Group { .. } | Self::PoolsOnly(_) => None,
            Self::Listed(backends, _) => Some(backends.reloader()),
        }
    }

    /// The proxy's membership; `None` for listed backends.
    pub(super) fn member(&self) -> Option<&Member> {
        match self {
            Self::Group { member, .. } => Some(member),
            Self::Listed(..) | Self::PoolsOnly(_) => None,
        }
    }

    /// Waits until the cluster can no longer be followed, and returns the reason.
    pub(super) async fn failure(&self) -> anyhow::Error {
        match self {
            Self::Group { member, .. } => failure_of(member).await,
            Self::Listed(backends, _) => anyhow::Error::msg(backends.failure().await),
            Self::PoolsOnly(_) => std::future::pending().await,
        }
    }

    /// Leaves the gossip group, or stops reading the list.
    pub(super) async fn leave(self) {
        if let Self::Group { member, hints } = self {
            hints.abort();
            member.shutdown(Goodbye::Leave).await;
        }
    }
}

/// Starts the proxy's member in a storage cluster, or in a group of companions.
///
/// # Errors
/// The gossip port is in use, or an option is refused.
pub(super) async fn start_router(
    settings: ClusterSettings,
    adopts_partitions: bool,
    me: &RouterIdentity,
    (listen, advertise): (SocketAddr, Option<String>),
    gossip: GossipSettings,
) -> anyhow::Result<Member> {
    let mut options = MemberOptions::router(settings, me.id.clone(), wall_generation());
    options.adopts_partitions = adopts_partitions;
    options.gossip = gossip.config;
    options.keyring = gossip.keyring;
    options.keyring_file = gossip.keyring_file;
    options.keyring_version = gossip.keyring_version;
    options.seeds = gossip.seeds;
    options.gossip_listen = listen;
    options.advertise = advertise;
    options.admin = Some(me.admin);
    options.version = VERSION.to_owned();
    let name = format!("gossip {listen}");
    let sockets = GossipSockets::open(listen, handover::take(&name).try_into().ok())?;
    sockets.descriptors().iter().try_for_each(|socket| handover::offer(&name, socket))?;
    Ok(Member::start_on(options, sockets, handover::has_other_owner()).await?)
}
