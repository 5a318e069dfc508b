//! The control plane of a router with a list of backends: observations and check results in, partition maps out.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringway_gossip::{State, Stats};
use ringway_reason::failure::BackendError;
use ringway_topology::{ClusterSettings, Health, Map, NodeEntry, NodeId, ZoneName};

use super::checks::{CheckOrder, CheckRules, Checks};
use super::commits::{Commits, CommittedList, OwnerChanges, PendingChange};
use super::list::{BackendEntry, BackendList, ListChanges, ListProblem};
use super::stand_ins::StandIns;
use super::view::{BackendStatus, BackendsView};
use super::{Backend, Observation, fixed_partitions, ring};
use crate::owners::PlacementRunner;
use crate::records::MemberKind;
use crate::view::{ClusterView, MemberStatus, OwnershipView, PlaneStats, Readiness};

/// The failure zone of backends without one.
pub const ZONE_OF_BACKENDS: &str = "default";

/// The options of a [`BackendPlane`].
#[derive(Debug, Clone)]
pub struct BackendPlaneOptions {
    /// The settings of the placement. Ownership must be `derived`, because ordinary servers cannot take part in moves.
    pub settings: ClusterSettings,
    /// The id of this router.
    pub id: NodeId,
    /// The address of this router's admin listener.
    pub admin: Option<SocketAddr>,
    /// This router's software version.
    pub version: String,
    /// The setting that configures the source, such as `backends.list`. Messages name it.
    pub source: String,
    /// Whether the source reports only once and stays valid: a list in the configuration.
    pub is_fixed: bool,
    /// How long a backend that is missing from the list keeps its keys.
    /// *Range*: 0 – 24 h. *Default*: [`super::HOLD_REMOVED_DEFAULT`].
    pub hold_removed: Duration,
    /// The rules of health checks; `None` disables them.
    pub checks: Option<CheckRules>,
    /// The seed of the jitter.
    pub seed: u64,
}

/// An event of a [`BackendPlane`], for logs and status pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackendEvent {
    /// The first list is in use, so this router may serve.
    Ready,
    /// A backend is listed that was not in use: a new one, or one that was removed earlier.
    Added {
        /// The name of the backend.
        id: NodeId,
        /// The address of the backend.
        address: SocketAddr,
    },
    /// A backend is listed with another address, weight, zone, drain or label.
    Changed {
        /// The name of the backend.
        id: NodeId,
        /// The address of the backend.
        address: SocketAddr,
    },
    /// A backend has disappeared from the list.
    Missing {
        /// The name of the backend.
        id: NodeId,
        /// How long it keeps its keys.
        keeps_keys_for: Duration,
    },
    /// A missing backend is listed again.
    Returned {
        /// The name of the backend.
        id: NodeId,
        /// The address of the backend.
        address: SocketAddr,
    },
    /// A backend lost its keys: it was missing for too long, or another backend has taken over its address or its name
    /// on the ring.
    Removed {
        /// The name of the backend.
        id: NodeId,
    },
    /// The source failed, or its list was rejected. Reported once per reason.
    Unreadable {
        /// The reason.
        problem: String,
    },
    /// The source can be read again.
    ReadAgain,
    /// The first list of a source that replaced another one is in use.
    SourceReplaced {
        /// The setting that configures the new source, such as `backends.list`.
        source: String,
    },
    /// The list differs from the committed one in a new way.
    ChangePending(PendingChange),
    /// The source says that a backend does not run. [`Self::Returned`] ends that.
    Stopped {
        /// The name of the backend.
        id: NodeId,
        /// [`Backend::stop_reason`].
        reason: String,
    },
    /// Health checks of a backend succeed again.
    Up {
        /// The name of the backend.
        id: NodeId,
    },
    /// Health checks of a backend fail.
    Down {
        /// The name of the backend.
        id: NodeId,
        /// The error of the last check.
        problem: String,
    },
}

impl BackendEvent {
    fn backend(&self) -> Option<&NodeId> {
        match self {
            Self::Added { id, .. }
            | Self::Changed { id, .. }
            | Self::Missing { id, .. }
            | Self::Returned { id, .. }
            | Self::Removed { id }
            | Self::Stopped { id, .. }
            | Self::Up { id }
            | Self::Down { id, .. } => Some(id),
            Self::Ready | Self::Unreadable { .. } | Self::ReadAgain | Self::SourceReplaced { .. } => None,
            Self::ChangePending(_) => None,
        }
    }
}

/// The control plane of a router whose backends come from a list. It does no IO: `now` and every input are arguments.
///
/// After each call of a `handle_*` method, call [`Self::poll_publish`], [`Self::poll_event`] and [`Self::poll_check`]
/// until they return `None`.
#[derive(Debug)]
pub struct BackendPlane {
    /// The settings of the maps: the committed ones, if there are any.
    settings: Arc<ClusterSettings>,
    id: NodeId,
    admin: Option<SocketAddr>,
    version: String,
    source: String,
    is_fixed: bool,
    started_at: Duration,

    owner_changes: OwnerChanges,
    commits: Commits,
    list: BackendList,
    checks: Checks,
    placement_runner: PlacementRunner,
    stand_ins: StandIns,
    /// Without stand-ins.
    map: Map,
    is_published: bool,

    read_at: Option<Duration>,
    /// Whether the list in use comes from the previous source.
    is_former_list: bool,
    problem: Option<String>,
    /// Since when the source gives no list that can be used.
    unread_since: Option<Duration>,
    events: VecDeque<BackendEvent>,
    maps_published: u64,
}

impl BackendPlane {
    /// Creates a plane without backends, whose owners change [at once](OwnerChanges::AtOnce).
    #[must_use]
    pub fn new(options: BackendPlaneOptions, now: Duration) -> Self {
        let settings = Arc::new(options.settings);
        Self {
            id: options.id,
            admin: options.admin,
            version: options.version,
            source: options.source,
            is_fixed: options.is_fixed,
            started_at: now,
            owner_changes: OwnerChanges::AtOnce,
            commits: Commits::new(ClusterSettings::clone(&settings)),
            list: BackendList::new(settings.algorithm.ring(), options.hold_removed),
            checks: Checks::new(options.checks, options.seed),
            placement_runner: PlacementRunner::new(&settings),
            stand_ins: StandIns::default(),
            map: Map::empty(Arc::clone(&settings)),
            is_published: true,
            settings,
            read_at: None,
            is_former_list: false,
            problem: None,
            unread_since: None,
            events: VecDeque::new(),
            maps_published: 0,
        }
    }

    /// Uses only the backends of one zone, while the list has one there that is not drained. Their health does not matter.
    /// Call this before the first reading.
    pub fn keep_only_zone(&mut self, zone: ZoneName) {
        self.list.keep_only_zone(zone);
    }

    /// Changes when a changed list changes the owners. If that begins to need a commit, the list in use counts as committed.
    /// The source must report its list again afterwards.
    pub fn set_owner_changes(&mut self, rule: OwnerChanges) {
        let previous = std::mem::replace(&mut self.owner_changes, rule);
        if rule == OwnerChanges::AtOnce {
            self.commits.reset();
        } else if previous == OwnerChanges::AtOnce && self.read_at.is_some() {
            let in_use = self.list.entries().map(|entry| entry.backend.clone()).collect();
            // An error leaves nothing committed, and the source's list is the first one then.
            let _ = self.commits.follow(in_use);
        }
    }

    /// Begins with a list that was committed earlier. Call this before the first reading, and only if owners change by commits.
    pub fn restore(&mut self, list: CommittedList, is_of_earlier_process: bool) {
        self.commits.restore(list, is_of_earlier_process);
        self.follow_settings();
    }

    /// The placement settings of the next map.
    #[must_use]
    pub fn settings(&self) -> &Arc<ClusterSettings> {
        &self.settings
    }

    /// The list to remember. Store it before the next map is published.
    #[must_use]
    pub fn committed(&self) -> Option<&CommittedList> {
        self.commits.committed()
    }

    /// What [`Self::committed`] is after [`Self::commit`]. `None` if the digest names neither the pending layout nor the
    /// committed one.
    #[must_use]
    pub fn preview_commit(&self, digest: &str) -> Option<CommittedList> {
        match self.commits.pending_layout(digest) {
            Some(layout) => Some(self.commits.committed_with(layout.clone())),
            None => self.committed().filter(|committed| committed.layout.digest() == digest).cloned(),
        }
    }

    /// Gives the keys to the owners of the pending layout, if that has this digest.
    pub fn commit(&mut self, now: Duration, digest: &str) {
        let Some(layout) = self.commits.pending_layout(digest).cloned() else { return };
        self.commits.commit(layout);
        match self.use_committed_backends(now, Duration::ZERO) {
            Ok(changes) => self.apply_list_changes(now, changes),
            Err(problem) => self.handle_observation(now, Observation::Failed(problem)),
        }
    }

    /// Processes a reading of the source.
    pub fn handle_observation(&mut self, now: Duration, observation: Observation) {
        let result = match observation {
            Observation::Backends(list) => self.follow_list(now, list),
            Observation::Failed(problem) => Err(problem),
        };
        match result {
            Ok(changes) => {
                let is_first = self.read_at.replace(now).is_none();
                let had_problem = self.problem.take().is_some();
                self.unread_since = None;
                if std::mem::take(&mut self.is_former_list) {
                    let source = self.source.clone();
                    self.events.push_back(BackendEvent::SourceReplaced { source });
                } else if had_problem {
                    self.events.push_back(BackendEvent::ReadAgain);
                }
                self.apply_list_changes(now, changes);
                if is_first {
                    self.events.push_back(BackendEvent::Ready);
                }
            }
            Err(problem) if self.problem.as_ref() == Some(&problem) => {}
            Err(problem) => {
                self.unread_since.get_or_insert(now);
                self.problem = Some(problem.clone());
                self.events.push_back(BackendEvent::Unreadable { problem });
            }
        }
    }

    /// Changes the source. The list in use stays until the new source has returned a list.
    pub fn set_source(&mut self, now: Duration, source: String, is_fixed: bool) {
        if self.is_fixed && !self.is_former_list {
            // A fixed list is read only once, but it was valid until this change. So it counts as read now.
            self.read_at = self.read_at.map(|_| now);
        }
        (self.source, self.is_fixed) = (source, is_fixed);
        self.is_former_list = self.read_at.is_some();
        self.problem = None;
        self.unread_since.get_or_insert(now);
    }

    /// Changes how long missing backends keep their keys, including those that are missing already.
    pub fn set_hold_removed(&mut self, hold_removed: Duration) {
        self.list.set_hold_removed(hold_removed);
    }

    /// Changes the rules of health checks. All backends are checked soon, and keep their present health until new
    /// results contradict it. `None` disables the checks, and every backend counts as alive. Results of earlier
    /// checks are ignored and need not be reported.
    pub fn set_checks(&mut self, now: Duration, rules: Option<CheckRules>) {
        self.is_published &= !self.map.nodes().iter().any(|node| self.checks.is_new(&node.id));
        self.checks.set_rules(now, rules);
        self.update_health();
    }

    /// Processes the result of a health check. An error says why the check failed.
    pub fn handle_check(&mut self, now: Duration, order: &CheckOrder, result: Result<(), BackendError>) {
        let problem = result.as_ref().err().map(BackendError::to_string).unwrap_or_default();
        self.is_published &= !self.checks.is_new(&order.id);
        let Some(health) = self.checks.handle_result(now, order, result) else { return };
        let id = order.id.clone();
        self.events.push_back(match health {
            Health::Alive => BackendEvent::Up { id },
            _ => BackendEvent::Down { id, problem },
        });
        self.update_health();
    }

    /// Whether the last health check of a backend failed.
    #[must_use]
    pub fn has_check_problem(&self, id: &NodeId) -> bool {
        self.checks.get(id).is_some_and(|backend| backend.problem.is_some())
    }

    /// Whether the next check of a backend may use a kept connection: the pool is large, checks are frequent, and the
    /// backend is up and has passed its last check quickly.
    #[must_use]
    pub fn may_keep_connection(&self, id: &NodeId, idle_timeout: Duration) -> bool {
        self.checks.may_keep_connection(id, idle_timeout)
    }

    /// Runs timers that are due. Early calls are harmless.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.removal_due().is_some_and(|due| due <= now) {
            let events = self.list.expire(now);
            self.apply_list_changes(now, ListChanges { events, ..ListChanges::default() });
        }
    }

    /// When [`Self::handle_timeout`] or [`Self::poll_check`] is due; `None` while neither is.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        [self.removal_due(), self.checks.due()].into_iter().flatten().min()
    }

    /// The next health check that is due. Always report its result with [`Self::handle_check`], because the backend is
    /// not checked again before.
    pub fn poll_check(&mut self, now: Duration) -> Option<CheckOrder> {
        self.checks.next_order(now)
    }

    /// The map to publish, if there is a newer one than the last one returned.
    ///
    /// *Cost*: a placement if a backend does not serve.
    pub fn poll_publish(&mut self) -> Option<Arc<Map>> {
        if std::mem::replace(&mut self.is_published, true) {
            return None;
        }
        self.maps_published += 1;
        if self.owner_changes != OwnerChanges::AtOnce {
            return Some(Arc::new(self.map.clone()));
        }
        let serves = |node: &NodeEntry| !node.health.is_down() && !self.checks.is_new(&node.id);
        Some(Arc::new(self.stand_ins.add_to(&self.map, &self.placement_runner, serves)))
    }

    /// The next event, oldest first.
    pub fn poll_event(&mut self) -> Option<BackendEvent> {
        self.events.pop_front()
    }

    /// Whether this router may serve: it may as soon as it has read a list.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        if self.read_at.is_some() {
            return Readiness::Ready;
        }
        let reason = match &self.problem {
            Some(problem) => format!("no backend is known yet; {} cannot be used: {problem}", self.source),
            None => format!("{} has not been read yet", self.source),
        };
        Readiness::NotReady { reason }
    }

    /// Whether the source's list can be used, or the reason why not; `None` while the source has not been read.
    #[must_use]
    pub fn reading(&self) -> Option<Result<(), String>> {
        match &self.problem {
            Some(problem) => Some(Err(problem.clone())),
            None => (self.read_at.is_some() && !self.is_former_list).then_some(Ok(())),
        }
    }

    /// The backends and this router in the form of a cluster, for status pages.
    #[must_use]
    pub fn view(&self, now: Duration) -> ClusterView {
        let mut members: Vec<MemberStatus> =
            self.list.entries().map(|entry| self.backend_member(entry)).collect();
        members.push(self.own_member());
        members.sort_by(|a, b| a.id.cmp(&b.id));
        let backends = self.list.entries().map(|entry| {
            let health = self.checks.get(&entry.backend.id);
            BackendStatus {
                id: entry.backend.id.clone(),
                missing_since: entry.missing_since,
                check_problem: health.and_then(|backend| Some(backend.problem.as_ref()?.to_string())),
                check_failure: health.and_then(|backend| backend.problem.as_ref()?.failure),
                last_check: health.and_then(|backend| backend.last_check),
            }
        });
        ClusterView {
            members,
            readiness: self.readiness(),
            stats: Stats::default(),
            plane: PlaneStats {
                maps_published: self.maps_published,
                placements: self.placement_runner.placements(),
                ..PlaneStats::default()
            },
            ownership: OwnershipView::default(),
            keyring: None,
            missing: Vec::new(),
            broken_paths: Vec::new(),
            last_undecrypted: None,
            tree_links: ringway_gossip::TreeLinks::default(),
            confirmed_at: match self.is_fixed && !self.is_former_list {
                true => self.read_at.map(|_| now),
                false => self.read_at,
            },
            isolated_since: None,
            taken_at: now,
            servers: None,
            backends: Some(BackendsView {
                source: self.source.clone(),
                is_former_list: self.is_former_list,
                problem: self.problem.clone(),
                unresolved: Vec::new(),
                unusable: Vec::new(),
                renamed: Vec::new(),
                read_at: self.read_at,
                backends: backends.collect(),
                own_zone: self.list.own_zone_view(),
                owner_changes: self.owner_changes,
                pending: self.commits.pending().cloned(),
            }),
        }
    }

    /// Uses a list of the source, or the committed backends with that list's addresses.
    fn follow_list(&mut self, now: Duration, list: Vec<Backend>) -> Result<ListChanges, String> {
        let unread_for = self.unread_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        if self.owner_changes == OwnerChanges::AtOnce {
            return self.use_backends(now, list, unread_for);
        }
        ListProblem::check(&list).map_err(|problem| problem.to_string())?;
        let reported = self.commits.pending().cloned();
        self.commits.follow(list)?;
        if let Some(change) = self.commits.pending().filter(|change| reported.as_ref() != Some(change)) {
            self.events.push_back(BackendEvent::ChangePending(change.clone()));
        }
        self.use_committed_backends(now, unread_for)
    }

    /// No other backend may own keys, whatever `hold_removed` says.
    fn use_committed_backends(&mut self, now: Duration, unread_for: Duration) -> Result<ListChanges, String> {
        let backends = self.commits.backends(|id| self.list.get(id));
        let committed: BTreeSet<&NodeId> = backends.iter().map(|backend| &backend.id).collect();
        let removals = self.list.retain(|it| committed.contains(&it.id));
        let mut changes = self.use_backends(now, backends, unread_for)?;
        changes.events.extend(removals);
        Ok(changes)
    }

    fn use_backends(
        &mut self,
        now: Duration,
        backends: Vec<Backend>,
        unread_for: Duration,
    ) -> Result<ListChanges, String> {
        let has_new_settings = self.follow_settings();
        let mut changes =
            self.list.replace(now, backends, unread_for).map_err(|problem| problem.to_string())?;
        changes.has_moved_partitions |= has_new_settings;
        Ok(changes)
    }

    /// Takes over the settings of the committed layout. Returns whether they are new.
    fn follow_settings(&mut self) -> bool {
        if *self.settings == *self.commits.settings() {
            return false;
        }
        self.settings = Arc::new(self.commits.settings().clone());
        self.list.set_ring(self.settings.algorithm.ring());
        self.placement_runner.set_settings(&self.settings);
        self.stand_ins = StandIns::default();
        true
    }

    /// When the next missing backend is removed. While the source fails, no backend is removed, because a failing
    /// source cannot confirm that a backend has gone.
    fn removal_due(&self) -> Option<Duration> {
        if self.problem.is_some() || self.is_former_list { None } else { self.list.due() }
    }

    fn update_health(&mut self) {
        let checks = &self.checks;
        self.publish_if_changed(self.map.with_health(|node| checks.health(&node.id)));
    }

    fn apply_list_changes(&mut self, now: Duration, changes: ListChanges) {
        if changes.events.is_empty() && !changes.has_moved_partitions {
            return;
        }
        self.checks.set_backends(now, self.list.entries().map(|entry| &entry.backend));
        let node = |entry: &BackendEntry| entry.backend.node(self.checks.health(&entry.backend.id));
        let nodes: Vec<NodeEntry> = self.list.entries().map(node).collect();
        let used: BTreeSet<&NodeId> = self.map.nodes().iter().chain(&nodes).map(|node| &node.id).collect();
        let is_of_used = |event: &BackendEvent| event.backend().is_none_or(|id| used.contains(id));
        self.events.extend(changes.events.into_iter().filter(is_of_used));
        let ring_names = ring::ring_names(self.list.entries().map(|entry| &entry.backend));
        let claims = match fixed_partitions::claims(&self.settings, self.list.entries()) {
            Some(claims) => Arc::new(claims),
            None => self.placement_runner.derived(&nodes, &ring_names),
        };
        let host = |entry: &BackendEntry| Some((entry.backend.id.clone(), entry.backend.host.clone()?));
        let hosts = self.list.entries().filter_map(host).collect();
        let map = Map::new(Arc::clone(&self.settings), nodes, claims);
        self.publish_if_changed(map.with_host_names(hosts).with_ring_names(ring_names));
    }

    /// Publishes a map unless it equals the previous one.
    fn publish_if_changed(&mut self, map: Map) {
        let is_unchanged = map.digest() == self.map.digest()
            && map.settings() == self.map.settings()
            && map.nodes() == self.map.nodes()
            && map.host_names() == self.map.host_names()
            && map.ring_names() == self.map.ring_names();
        if !is_unchanged {
            (self.map, self.is_published) = (map, false);
        }
    }

    fn backend_member(&self, entry: &BackendEntry) -> MemberStatus {
        let id = &entry.backend.id;
        let state = match self.checks.health(id) {
            Health::Alive => State::Alive,
            Health::Left => State::Left,
            _ => State::Dead,
        };
        MemberStatus {
            id: id.to_string(),
            kind: Some(MemberKind::Node),
            gossip: entry.backend.address,
            admin: None,
            state,
            generation: 0,
            incarnation: 0,
            ready: state == State::Alive,
            version: String::new(),
            impairment: None,
            since: self.checks.get(id).map_or(self.started_at, |backend| backend.since),
        }
    }

    fn own_member(&self) -> MemberStatus {
        MemberStatus {
            id: self.id.to_string(),
            kind: Some(MemberKind::Router),
            gossip: SocketAddr::from(([0, 0, 0, 0], 0)),
            admin: self.admin,
            state: State::Alive,
            generation: 0,
            incarnation: 0,
            ready: self.read_at.is_some(),
            version: self.version.clone(),
            impairment: None,
            since: self.started_at,
        }
    }
}
