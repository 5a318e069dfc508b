//! The main loop. The loop passes lists and results of health checks to the plane ([`BackendPlane`]), which makes all
//! decisions. Then the loop publishes the plane's maps. Nothing else writes the snapshot.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_control::backends::{
    BackendEvent, BackendPlane, BackendPlaneOptions, CheckOrder, HOLD_REMOVED_DEFAULT, Observation,
    OwnerChanges, PendingChange,
};
use ringway_control::{ClusterView, Readiness};
use ringway_member::clock::Clock;
use ringway_reason::failure::BackendError;
use ringway_topology::{ClusterSettings, Map, NodeId, SnapshotCell, ZoneName};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use crate::check::{Check, CheckConnector, Checker, HealthOptions};
use crate::gossip::GroupViews;
use crate::report;
use crate::resolve::{DoubtedHosts, ListAdditions, ListFaults};
use crate::ring_name::RingNamePattern;
use crate::source::Source;
use crate::state_file::StateFile;

/// Largest number of queued observations. A source that sends more must wait.
const OBSERVATIONS_MAX: usize = 4;
/// Largest number of health checks at the same time, because each needs an open file. Further checks wait.
const CHECKS_MAX: usize = 1_024;
/// Largest number of events queued for a slow listener. If there are more, the listener misses the oldest.
const EVENTS_MAX: usize = 1_024;
/// Shortest time between two views. Each view costs an allocation per backend.
const VIEW_GAP: Duration = Duration::from_millis(50);
/// Longest time between two views.
const VIEW_PERIOD: Duration = Duration::from_secs(1);
/// Longest time that a reload waits for the first list of a new source. The reload then reports whether the source
/// works.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings of backends that a reload can change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendSettings {
    /// The source of the list.
    pub source: Source,
    /// The pattern for the ring names of backends whose list entry sets none.
    pub ring_name: Option<RingNamePattern>,
    /// How long a backend that is missing from the list keeps its keys.
    pub hold_removed: Duration,
    /// The health checks. `None`: all backends count as alive.
    pub health: Option<HealthOptions>,
    /// When a changed list changes the owners of keys. [`Self::set_failover`] sets it.
    pub owner_changes: OwnerChanges,
    /// The list's own settings decide about its failover. Otherwise its routes do.
    pub is_failover_stated: bool,
}

impl BackendSettings {
    /// The default settings for a source.
    #[must_use]
    pub fn new(source: Source) -> Self {
        let health = Some(HealthOptions::default());
        let owner_changes = OwnerChanges::AtOnce;
        Self {
            source,
            ring_name: None,
            hold_removed: HOLD_REMOVED_DEFAULT,
            health,
            owner_changes,
            is_failover_stated: true,
        }
    }

    /// Fits the settings to a pool of HTTP backends. Unless other backends can serve a key, the key stays at its owner: also
    /// while that owner's pod terminates, or all other announced backends have left.
    pub fn set_failover(&mut self, has_failover: bool) {
        self.owner_changes = if has_failover { OwnerChanges::AtOnce } else { OwnerChanges::ByCommit };
        match &mut self.source {
            Source::Kubernetes(options) => options.pods.have_data |= !has_failover,
            Source::Gossip(options) => options.may_use_drained = has_failover,
            _ => {}
        }
    }
}

/// The options of [`Backends::start`].
#[derive(Debug, Clone)]
pub struct BackendsOptions {
    /// The settings of the placement.
    pub settings: ClusterSettings,
    /// This router's id.
    pub id: NodeId,
    /// Address of this router's admin listener.
    pub admin: Option<SocketAddr>,
    /// This router's software version.
    pub version: String,
    /// The source of the list, and the health checks.
    pub backends: BackendSettings,
    /// Starts TLS on the connections of health checks.
    pub connector: CheckConnector,
    /// Seed of the jitter. It should differ between processes.
    pub seed: u64,
}

/// Stands between a source and the map. It is called for each new source, with the source's lists and with the channel for
/// the lists that maps are made of.
pub type ListFilter = Arc<dyn Fn(mpsc::Receiver<Observation>, mpsc::Sender<Observation>) + Send + Sync>;

/// What a list can use besides its settings.
#[derive(Clone, Default)]
pub struct ListContext {
    /// All lists pass this filter.
    pub filter: Option<ListFilter>,
    /// The group that [`Source::Gossip`] reads.
    pub group: Option<GroupViews>,
    /// Keeps the committed list.
    pub state: StateFile,
    /// This process has followed the list before, so a list without a known name is no new pool.
    pub has_run_before: bool,
    /// The host names that the filter wants to be looked up soon.
    pub doubted_hosts: DoubtedHosts,
    /// Only the backends of this zone are used, if it has any.
    pub own_zone: Option<ZoneName>,
}

impl std::fmt::Debug for ListContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ListContext").finish_non_exhaustive()
    }
}

/// The backends of a router. A task follows their list and health, and ends when this value is dropped.
#[derive(Debug)]
pub struct Backends {
    snapshot: SnapshotCell,
    views: watch::Receiver<Arc<ClusterView>>,
    readiness: watch::Receiver<Readiness>,
    maps: watch::Receiver<u64>,
    events: broadcast::Sender<BackendEvent>,
    /// The receiver of all events since the start. The first call of [`Self::events_since_start`] takes it.
    first_events: Mutex<Option<broadcast::Receiver<BackendEvent>>>,
    failure: watch::Receiver<Option<String>>,
    reloader: BackendsReloader,
    abort_handle: AbortHandle,
}

impl Backends {
    /// Starts to read the source and to check the backends, on the current tokio runtime. `section` is the one of the
    /// configuration that names the source, such as `backends`.
    #[must_use]
    pub fn start(section: String, options: BackendsOptions, context: ListContext) -> Self {
        let ListContext { filter, group, state, has_run_before, doubted_hosts, own_zone } = context;
        let BackendsOptions { settings, id, admin, version, backends, connector, seed } = options;
        let BackendSettings { source, ring_name, hold_removed, health, owner_changes, .. } = backends.clone();
        let ring = settings.algorithm.ring();
        let plane = BackendPlaneOptions {
            settings,
            id,
            admin,
            version,
            source: source.setting_in(&section),
            is_fixed: source.is_fixed(),
            hold_removed,
            checks: health.as_ref().map(|health| health.rules),
            seed,
        };
        let now = Clock::now();
        let mut plane = BackendPlane::new(plane, now);
        if let Some(zone) = own_zone {
            plane.keep_only_zone(zone);
        }
        plane.set_owner_changes(owner_changes);
        let has_commits = owner_changes != OwnerChanges::AtOnce;
        if has_commits && let Some(list) = state.list(&section) {
            // In a registry, a new backend may only be the first one to start.
            let is_written_list = matches!(source, Source::List(_) | Source::File(_));
            plane.restore(list, is_written_list && !has_run_before && !state.is_inherited());
        }
        let snapshot = SnapshotCell::new(Map::empty(Arc::clone(plane.settings())));
        let (views_sender, views) = watch::channel(Arc::new(plane.view(now)));
        let (readiness_sender, readiness) = watch::channel(plane.readiness());
        let (maps_sender, maps) = watch::channel(0);
        let (events, first_events) = broadcast::channel(EVENTS_MAX);
        let first_events = Mutex::new(Some(first_events));
        let (failure_sender, failure) = watch::channel(None);
        let (changes_sender, changes) = mpsc::channel(1);
        let (commits_sender, commits) = mpsc::channel(1);
        let (settings_sender, settings) = watch::channel(backends);
        let additions = ListAdditions {
            ring_name,
            ring,
            group,
            reports_absent: has_commits,
            doubted_hosts,
            ..ListAdditions::default()
        };
        let driver = Driver {
            plane,
            section,
            health: Arc::new(health.unwrap_or_default()),
            connector,
            checks: JoinSet::new(),
            checkers: BTreeMap::new(),
            observations: follow(source, &additions, filter.as_ref()),
            filter,
            settings: settings_sender,
            additions,
            changes,
            commits,
            state,
            replies: Vec::new(),
            snapshot: snapshot.clone(),
            views: views_sender,
            readiness: readiness_sender,
            maps: maps_sender,
            events: events.clone(),
            viewed_at: now,
            is_view_stale: true,
        };
        // The caller's span may name the list in log lines.
        let driver = tokio::spawn(driver.run().in_current_span());
        let abort_handle = driver.abort_handle();
        tokio::spawn(supervise(driver, failure_sender));
        let reloader = BackendsReloader {
            changes: changes_sender,
            commits: commits_sender,
            settings,
            views: views.clone(),
        };
        Self { snapshot, views, readiness, maps, events, first_events, failure, reloader, abort_handle }
    }

    /// The handle that changes the settings.
    #[must_use]
    pub fn reloader(&self) -> BackendsReloader {
        self.reloader.clone()
    }

    /// The cell with the latest map.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotCell {
        self.snapshot.clone()
    }

    /// The latest state of the backends and this router.
    #[must_use]
    pub fn views(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.views.clone()
    }

    /// Whether a list has been read. The state becomes ready only after the map of that list is published.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.clone()
    }

    /// The number of published maps. It changes after each publication.
    #[must_use]
    pub fn map_changed(&self) -> watch::Receiver<u64> {
        self.maps.clone()
    }

    /// The first call returns all events since the start. Later calls return the same as [`Self::events`].
    #[must_use]
    pub fn events_since_start(&self) -> broadcast::Receiver<BackendEvent> {
        let first = self.first_events.lock().unwrap_or_else(PoisonError::into_inner).take();
        first.unwrap_or_else(|| self.events())
    }

    /// The events that happen after this call.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<BackendEvent> {
        self.events.subscribe()
    }

    /// Waits until the driver panics, and returns the reason.
    pub fn failure(&self) -> impl Future<Output = String> + Send + use<> {
        let mut failure = self.failure.clone();
        async move {
            if let Ok(reason) = failure.wait_for(Option::is_some).await
                && let Some(reason) = reason.clone()
            {
                return reason;
            }
            std::future::pending().await
        }
    }
}

impl Drop for Backends {
    fn drop(&mut self) {
        // The source task ends when the receiver of its observations is dropped.
        self.abort_handle.abort();
    }
}

/// Changes the settings of running [`Backends`], and commits their lists. Clones change the same backends.
#[derive(Debug, Clone)]
pub struct BackendsReloader {
    changes: mpsc::Sender<SettingsChange>,
    commits: mpsc::Sender<CommitOrder>,
    settings: watch::Receiver<BackendSettings>,
    views: watch::Receiver<Arc<ClusterView>>,
}

/// New settings, and the channel for the reply. The reply says whether the new list can be used.
#[derive(Debug)]
struct SettingsChange {
    settings: BackendSettings,
    reply: oneshot::Sender<Result<(), String>>,
}

/// The digest of a layout, and the channel for the reply.
#[derive(Debug)]
struct CommitOrder {
    digest: String,
    reply: oneshot::Sender<Result<(), String>>,
}

impl BackendsReloader {
    /// Applies new settings. Backends that stay in the list keep their health. The last list stays in use until a new
    /// source has given one.
    ///
    /// Returns when the new list is in use or turns out to be unreadable, but after a few seconds at the latest.
    ///
    /// # Errors
    /// The new list cannot be used yet; the message says why. The settings are in force nevertheless, and the source is
    /// read again later.
    pub async fn reload(&self, settings: BackendSettings) -> Result<(), String> {
        let (reply, reply_receiver) = oneshot::channel();
        self.changes.send(SettingsChange { settings, reply }).await.map_err(|_| task_ended())?;
        match timeout(FIRST_LIST_TIMEOUT, reply_receiver).await {
            Ok(reply) => reply.unwrap_or_else(|_| Err(task_ended())),
            Err(_) => Err(format!("no list within {} s", FIRST_LIST_TIMEOUT.as_secs())),
        }
    }

    /// The change that waits for a commit.
    #[must_use]
    pub fn pending_change(&self) -> Option<PendingChange> {
        self.views.borrow().backends.as_ref()?.pending.clone()
    }

    /// When a changed list changes the owners of keys.
    #[must_use]
    pub fn owner_changes(&self) -> OwnerChanges {
        self.settings.borrow().owner_changes
    }

    /// Gives the keys to the owners that the [`PendingChange`] with this digest names. Returns when that
    /// map is published. A repeat succeeds.
    ///
    /// # Errors
    /// Why nothing has changed.
    pub async fn commit(&self, digest: &str) -> Result<(), String> {
        let (reply, reply_receiver) = oneshot::channel();
        self.commits
            .send(CommitOrder { digest: digest.to_owned(), reply })
            .await
            .map_err(|_| task_ended())?;
        reply_receiver.await.map_err(|_| task_ended())?
    }

    /// The settings in use.
    #[must_use]
    pub fn settings(&self) -> BackendSettings {
        self.settings.borrow().clone()
    }
}

fn task_ended() -> String {
    "the task that follows the backends has ended".to_owned()
}

/// Starts to read a source. Reading ends when the receiver is dropped.
fn follow(
    source: Source,
    additions: &ListAdditions,
    filter: Option<&ListFilter>,
) -> mpsc::Receiver<Observation> {
    let (sender, observations) = mpsc::channel(OBSERVATIONS_MAX);
    tokio::spawn(source.run_with(additions.clone(), sender).in_current_span());
    let Some(filter) = filter else { return observations };
    let (sender, filtered) = mpsc::channel(OBSERVATIONS_MAX);
    filter(observations, sender);
    filtered
}

/// Waits for the end of the driver, and reports a panic.
async fn supervise(driver: JoinHandle<()>, failure: watch::Sender<Option<String>>) {
    if driver.await.is_err_and(|error| error.is_panic()) {
        let reason = "the task that follows the backends panicked";
        tracing::error!("{reason}");
        failure.send_replace(Some(reason.to_owned()));
    }
}

/// The state of the main loop.
struct Driver {
    plane: BackendPlane,
    /// The section of the configuration that names the source.
    section: String,
    health: Arc<HealthOptions>,
    connector: CheckConnector,
    checks: JoinSet<(CheckOrder, Box<Checker>, Result<(), BackendError>)>,
    /// The checkers of backends without a check in progress.
    checkers: BTreeMap<NodeId, Box<Checker>>,
    observations: mpsc::Receiver<Observation>,
    filter: Option<ListFilter>,
    /// The settings in use.
    settings: watch::Sender<BackendSettings>,
    /// What the task that reads the source shares with this one.
    additions: ListAdditions,
    changes: mpsc::Receiver<SettingsChange>,
    commits: mpsc::Receiver<CommitOrder>,
    state: StateFile,
    /// The channels for replies to reloads that wait for the first list.
    replies: Vec<oneshot::Sender<Result<(), String>>>,
    snapshot: SnapshotCell,
    views: watch::Sender<Arc<ClusterView>>,
    readiness: watch::Sender<Readiness>,
    maps: watch::Sender<u64>,
    events: broadcast::Sender<BackendEvent>,
    viewed_at: Duration,
    is_view_stale: bool,
}

impl Driver {
    /// Repeats: handles timeouts, starts due checks, publishes the plane's output, and waits for the next input.
    async fn run(mut self) {
        let (mut source_ended, mut group) = (false, self.additions.group.clone());
        loop {
            let now = Clock::now();
            self.plane.handle_timeout(now);
            self.begin_checks(now);
            self.publish_changes(now);
            self.reply_to_reloads(now);
            let pause = self.pause(now);
            let is_announced = self.settings.borrow().source.gossip().is_some();
            tokio::select! {
                Some(()) = async { group.as_mut()?.changed().await.ok() }, if is_announced => self.is_view_stale = true,
                observation = self.observations.recv(), if !source_ended => {
                    source_ended = observation.is_none();
                    let source_failure = || Observation::Failed("the task that reads it has ended".to_owned());
                    self.plane.handle_observation(Clock::now(), observation.unwrap_or_else(source_failure));
                    self.save_committed().await;
                    self.is_view_stale = true;
                }
                Some(change) = self.changes.recv() => {
                    source_ended &= !self.change(Clock::now(), change);
                    self.save_committed().await;
                }
                Some(CommitOrder { digest, reply }) = self.commits.recv() => {
                    // Sending fails if the operator's command has ended.
                    let _ = reply.send(self.commit(&digest).await);
                }
                Some(first) = self.checks.join_next() => {
                    // Results that have arrived together cost one map.
                    for ended in std::iter::successors(Some(first), |_| self.checks.try_join_next()) {
                        // If a check panics, this task must end, too. Otherwise the backend would never be checked again.
                        let (order, mut checker, result) = ended.expect("a check ends");
                        // Another success changes nothing that a view shows.
                        self.is_view_stale |= result.is_err() || self.plane.has_check_problem(&order.id);
                        self.plane.handle_check(Clock::now(), &order, result);
                        checker.used_at = Clock::now();
                        self.checkers.insert(order.id, checker);
                    }
                }
                () = sleep(pause) => {}
            }
        }
    }

    /// Applies new settings. A source or health checks with unchanged settings continue without interruption. Returns
    /// whether reading the source has started again.
    fn change(&mut self, now: Duration, change: SettingsChange) -> bool {
        let SettingsChange { settings, reply } = change;
        let BackendSettings { source, ring_name, hold_removed, health, owner_changes, .. } = settings.clone();
        let previous = self.settings.send_replace(settings);
        self.plane.set_owner_changes(owner_changes);
        self.plane.set_hold_removed(hold_removed);
        if health != previous.health {
            self.checks = JoinSet::new();
            self.checkers.clear();
            self.plane.set_checks(now, health.as_ref().map(|health| health.rules));
            self.health = Arc::new(health.unwrap_or_default());
        }
        let has_other_source = source != previous.source
            || ring_name != previous.ring_name
            || owner_changes != previous.owner_changes;
        if has_other_source {
            self.plane.set_source(now, source.setting_in(&self.section), source.is_fixed());
            // The task of the previous source may still write its own.
            self.additions.faults = ListFaults::default();
            self.additions.ring_name = ring_name;
            self.additions.reports_absent = owner_changes != OwnerChanges::AtOnce;
            self.observations = follow(source, &self.additions, self.filter.as_ref());
        }
        self.replies.push(reply);
        self.is_view_stale = true;
        has_other_source
    }

    /// Writes a changed committed list. The proxy also serves if that fails, as on a read-only machine.
    async fn save_committed(&mut self) {
        if self.state.set_list(&self.section, self.plane.committed()) {
            self.state.save().await;
        }
    }

    /// Writes the list of a commit, and then publishes its map.
    async fn commit(&mut self, digest: &str) -> Result<(), String> {
        if self.state.is_suspended() {
            return Err(
                "a hot restart is under way, and its new process would not know the commit".to_owned()
            );
        }
        let list =
            self.plane.preview_commit(digest).ok_or("no change with this digest waits for a commit")?;
        let is_new = self.state.set_list(&self.section, Some(&list));
        self.state.save().await;
        // Without a file, the next start takes the source's list. An outdated file would take the commit back.
        let has_file = self.state.path().is_some_and(std::path::Path::exists);
        if is_new
            && has_file
            && let Some(problem) = self.state.problem()
        {
            self.state.set_list(&self.section, self.plane.committed());
            return Err(format!("a restart would take the commit back, because {problem}"));
        }
        let now = Clock::now();
        self.plane.commit(now, digest);
        self.publish_changes(now);
        self.publish_view(now);
        Ok(())
    }

    /// Replies to waiting reloads as soon as it is known whether the list can be used. The map must already be
    /// published. This function publishes the view before it replies.
    fn reply_to_reloads(&mut self, now: Duration) {
        if let Some(reading) = self.plane.reading()
            && !self.replies.is_empty()
        {
            self.publish_view(now);
            for reply in self.replies.drain(..) {
                // Sending fails if the reload has timed out.
                let _ = reply.send(reading.clone());
            }
        }
    }

    fn begin_checks(&mut self, now: Duration) {
        while self.checks.len() < CHECKS_MAX
            && let Some(order) = self.plane.poll_check(now)
        {
            let (health, connector) = (Arc::clone(&self.health), self.connector.clone());
            let terms = connector.reuse_terms(&order);
            let may_keep = self.plane.may_keep_connection(&order.id, terms.idle_timeout);
            let mut checker = Checker::resume(self.checkers.remove(&order.id), &order, terms);
            self.checks.spawn(async move {
                let check = Check { health: &health, order: &order, connector: &connector };
                let result = checker.run(now, check, may_keep).await;
                (order, checker, result)
            });
        }
    }

    /// Closes the connections to backends that get no more checks, because they have stopped or left the list.
    fn drop_unused_checkers(&mut self, now: Duration) {
        let unused_max = 2 * (self.health.rules.interval + self.health.timeout);
        self.checkers.retain(|_, checker| now < checker.used_at + unused_max);
    }

    /// Publishes the plane's output. The map comes first, because a listener may use it as soon as this router is
    /// ready.
    fn publish_changes(&mut self, now: Duration) {
        if let Some(map) = self.plane.poll_publish() {
            self.snapshot.publish(map);
            self.maps.send_modify(|count| *count += 1);
        }
        while let Some(event) = self.plane.poll_event() {
            self.is_view_stale = true;
            report::log(&event);
            // Sending fails only when there is no listener.
            let _ = self.events.send(event);
        }
        let since = now.saturating_sub(self.viewed_at);
        let readiness = self.plane.readiness();
        // Health checks read the view, so it must not lag behind the readiness.
        let is_urgent = self.readiness.borrow().is_ready() != readiness.is_ready();
        if is_urgent || since >= VIEW_PERIOD || (self.is_view_stale && since >= VIEW_GAP) {
            self.publish_view(now);
            self.drop_unused_checkers(now);
        }
        self.readiness.send_if_modified(|published| {
            let is_changed = *published != readiness;
            *published = readiness;
            is_changed
        });
    }

    fn publish_view(&mut self, now: Duration) {
        let mut view = self.plane.view(now);
        if let Some(backends) = &mut view.backends {
            let ListFaults { unresolved, unusable, renamed } = &self.additions.faults;
            backends.unresolved = unresolved.get();
            backends.unusable = unusable.get();
            backends.renamed = renamed.get();
        }
        if let (Some(options), Some(group)) = (self.settings.borrow().source.gossip(), &self.additions.group)
        {
            options.complete(&mut view, &group.borrow());
        }
        self.views.send_replace(Arc::new(view));
        (self.viewed_at, self.is_view_stale) = (now, false);
    }

    fn pause(&self, now: Duration) -> Duration {
        let view = if self.is_view_stale { VIEW_GAP } else { VIEW_PERIOD };
        // If the maximum number of checks is running, ignore this timeout: the end of a check wakes this task.
        let due = self.plane.poll_timeout().filter(|_| self.checks.len() < CHECKS_MAX);
        let view = (self.viewed_at + view).saturating_sub(now);
        due.map_or(view, |due| due.saturating_sub(now).min(view))
    }
}

#[cfg(test)]
mod tests;
