//! The machine of a pool. It stands between the list and the map: the map has the servers of the record, each at the
//! address of its primary, whatever the list says.

mod first_placement;
mod moves;
mod plain_commit;
mod publish;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringway_control::backends::{Backend, ListProblem, Observation, POD_IS_GONE, follow_refused_list};
use ringway_reason::finding::Finding;
use ringway_topology::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::first_placement::FirstPlacement;
pub use self::first_placement::{KeyCheck, KeyCounts, Survey};
use self::moves::Moves;
use self::publish::Published;
use crate::cluster::Cluster;
use crate::facts::{Facts, ServerMemory};
use crate::findings::{self, Usage};
use crate::keeper::{Commit, CommitError, Keeper, Order, Origin, Watchers};
use crate::layout::Layout;
use crate::mover::{MoveOptions, Mover, Preview, Wish};
use crate::probe::{Ask, AskFailure, Channel, Exchange, Io, Tick};
use crate::record::Edition;
use crate::replicas::zones::ListedZones;
use crate::replicas::{ReplicaWatchers, Replicas};
use crate::settings::Settings;
use crate::watcher::{TroubleKind, Watcher};

/// Longest time between two ticks.
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// What the supervisor is told. Only [`Self::Tick`] makes it act, so many inputs cost one round over all servers.
pub enum Input {
    /// Act on all inputs so far, and on the time.
    Tick,
    /// The settings have changed. The placement and the kind of the pool stay.
    Configure(Box<Settings>),
    /// The source of the list has been read.
    List(Observation),
    /// The result of an [`Output::Ask`].
    Replies(Channel, Result<Exchange, AskFailure>),
    /// The result of an [`Output::CheckKeys`]: a description of the misplaced keys, if there are any.
    KeysChecked(Result<Option<String>, String>),
    /// The result of an [`Output::Preview`].
    Previewed(Box<Preview>),
    /// An operator commits the change with this digest, unless that would hide keys. The number returns in
    /// [`Output::Committed`].
    Commit(u64, String),
    /// Like [`Self::Commit`], but the operator gives up the keys that get another server.
    Abandon(u64, String),
    /// Like [`Self::Commit`], but the keys move to their new servers. The result comes when the move has begun.
    Move(u64, String),
    /// Like [`Self::Move`], with options.
    MoveWith(u64, String, MoveOptions),
    /// An operator pauses the move, or resumes it. The number returns in [`Output::Committed`].
    Pause(u64, bool),
    /// A connection has found something else than the facts say, so the servers are inspected soon.
    Doubt,
    /// A client sends `FUNCTION`, so the record must leave the function library.
    FunctionsNeeded,
    /// What clients have done.
    Usage(Usage),
}

/// What the supervisor's driver must do.
pub enum Output {
    /// Send commands to a server or a sentinel.
    Ask(Ask),
    /// Reset the connection of a channel, and drop the open question of a transfer.
    Close(Channel),
    /// Compare all stored keys with a placement.
    CheckKeys(KeyCheck),
    /// Fill this preview with samples of the stored keys.
    Preview(Box<Preview>),
    /// Give the workers new facts, or the reason why no key can be served.
    Facts(Result<Arc<Facts>, String>),
    /// Give the workers the replicas. Leases are renewed some times a second.
    Replicas(Arc<Replicas>),
    /// Show these findings in place of the earlier ones.
    Findings(Vec<Finding>),
    /// Answer an operator's order.
    Committed(u64, Result<(), CommitError>),
}

/// Watches the servers of a pool, and keeps their record.
pub struct Supervisor {
    settings: Settings,
    seed: u64,
    io: Io,
    /// The last valid list, or the primaries of the Redis Cluster that it leads to. Empty before the first one.
    listed: Vec<Backend>,
    listed_zones: ListedZones,
    /// The layout that the list and the settings ask for.
    wanted: Layout,
    /// Why the list cannot be read.
    list_problem: Option<String>,
    cluster: Cluster,
    /// The listed servers and those of the record.
    watchers: Watchers,
    replicas: ReplicaWatchers,
    keeper: Keeper,
    /// The commit under way, with the number of the operator's order. The first placement has none.
    commit: Option<(Commit, Option<u64>)>,
    orders: VecDeque<(u64, Request)>,
    mover: Mover,
    moves: Moves,
    first_placement: FirstPlacement,
    usage: Usage,
    published: Published,
}

/// An operator's order that waits for the one before it.
enum Request {
    /// If it changes owners, it waits for the counts of keys from this tick on.
    Commit(String, Tick),
    Abandon(String),
    Move(String, MoveOptions),
    /// It waits for inspections from this tick on, because another proxy may just have begun or paused the move.
    Pause(bool, Tick),
}

impl Supervisor {
    /// `seed` must be random: the ids of new pools and of commits come from it.
    #[must_use]
    pub fn new(settings: Settings, seed: u64) -> Self {
        Self {
            wanted: Layout::new(&settings.placement, &settings.keys, &[]),
            settings,
            seed,
            io: Io::default(),
            listed: Vec::new(),
            listed_zones: ListedZones::default(),
            list_problem: None,
            cluster: Cluster::default(),
            watchers: BTreeMap::new(),
            replicas: ReplicaWatchers::default(),
            keeper: Keeper::default(),
            commit: None,
            orders: VecDeque::new(),
            mover: Mover::new(seed),
            moves: Moves::default(),
            first_placement: FirstPlacement::default(),
            usage: Usage::default(),
            published: Published::default(),
        }
    }

    /// Takes an input.
    pub fn handle(&mut self, now: Duration, input: Input) {
        self.io.now = now;
        match input {
            Input::Tick => self.tick(),
            Input::Configure(settings) => {
                self.settings = *settings;
                self.wanted = Layout::new(&self.settings.placement, &self.settings.keys, &self.listed);
                self.watchers.values_mut().for_each(Watcher::forget_details);
            }
            Input::List(observation) => self.take_list(observation),
            Input::Replies(channel, result) => _ = self.io.results.insert(channel, result),
            Input::KeysChecked(result) => self.first_placement.take_result(now, result),
            Input::Commit(number, digest) => {
                if self.changes_owners(&digest) {
                    self.watchers.values_mut().for_each(Watcher::inspect_now);
                }
                self.orders.push_back((number, Request::Commit(digest, self.io.tick + 1)));
            }
            Input::Abandon(number, digest) => self.orders.push_back((number, Request::Abandon(digest))),
            Input::Previewed(preview) => self.moves.take_preview(now, preview),
            Input::Move(number, digest) => {
                self.handle(now, Input::MoveWith(number, digest, MoveOptions::default()))
            }
            Input::MoveWith(number, digest, options) => {
                self.moves.expire_preview();
                self.orders.push_back((number, Request::Move(digest, options)));
            }
            Input::Pause(number, is_paused) => {
                self.watchers.values_mut().for_each(Watcher::inspect_now);
                self.orders.push_back((number, Request::Pause(is_paused, self.io.tick + 1)));
            }
            Input::Doubt => self.watchers.values_mut().for_each(Watcher::hurry),
            Input::FunctionsNeeded => self.keeper.needs_functions = true,
            Input::Usage(usage) => self.usage = usage,
        }
    }

    /// Leaves moves to other proxies from the next tick on, because this process ends soon.
    pub fn retire(&mut self) {
        self.mover.is_retired = true;
    }

    /// Whether the end of this process would interrupt a commit or a move.
    #[must_use]
    pub fn is_changing_record(&self) -> bool {
        self.commit.is_some() || self.keeper.moving().is_some_and(|(_, state)| self.mover.has_claimed(state))
    }

    /// The next output. Take all after each tick.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.io.outputs.pop_front()
    }

    /// When the next tick is due, if no input comes before.
    #[must_use]
    pub fn next_tick_at(&self) -> Duration {
        self.io.next_tick_at
    }

    /// The memory of each server whose last inspection has succeeded.
    #[must_use]
    pub fn memory(&self) -> BTreeMap<NodeId, ServerMemory> {
        let reports =
            self.watchers.iter().filter_map(|(id, watcher)| Some((id, watcher.report.as_ref().ok()?)));
        reports.map(|(id, report)| (id.clone(), report.health.memory)).collect()
    }

    /// The listed host names whose servers call themselves replicas. Such a name may lead to the new primary by now.
    #[must_use]
    pub fn doubted_hosts(&self) -> BTreeSet<String> {
        let is_replica = |watcher: &&Watcher| {
            watcher.report.as_ref().is_err_and(|trouble| trouble.kind == TroubleKind::Replica)
        };
        self.watchers.values().filter(is_replica).filter_map(|watcher| watcher.listed.host.clone()).collect()
    }

    /// The servers that the views show while a move serves no key. `None` without a move.
    #[must_use]
    pub fn servers_of_move(&self) -> Option<Vec<Backend>> {
        self.keeper.moving().map(|_| self.listed.clone())
    }

    /// `members` with the present states of their pods, for the views of a pool that refuses all commands. `None` if they
    /// are no pods.
    #[must_use]
    pub fn pods_of(&self, members: &[Backend]) -> Option<Vec<Backend>> {
        (!members.is_empty() && self.listed.iter().any(Backend::is_ephemeral)).then(|| {
            let mut pods: Vec<_> = members.iter().cloned().map(Backend::ephemeral).collect();
            follow_refused_list(&mut pods, &self.listed);
            pods
        })
    }

    fn take_list(&mut self, observation: Observation) {
        self.list_problem = match observation {
            Observation::Failed(problem) => Some(problem),
            Observation::Backends(list) => match ListProblem::check(&list) {
                Err(problem) => Some(problem.to_string()),
                Ok(()) if list.iter().all(|server| server.drain) => {
                    follow_refused_list(&mut self.listed, &list);
                    Some("every server is drained".to_owned())
                }
                Ok(()) if self.settings.is_cluster => {
                    self.listed_zones = ListedZones::of(&list);
                    let seeds = list.into_iter().filter(|seed| seed.unusable_address().is_none()).collect();
                    return (self.cluster.seeds, self.list_problem) = (seeds, None);
                }
                Ok(()) => {
                    self.wanted = Layout::new(&self.settings.placement, &self.settings.keys, &list);
                    self.listed_zones = ListedZones::of(&list);
                    self.listed = list;
                    None
                }
            },
        };
    }

    fn tick(&mut self) {
        self.io.tick += 1;
        self.io.next_tick_at = self.io.now + TICK_INTERVAL_MAX;
        self.watch_servers();
        self.watchers.values_mut().for_each(|watcher| watcher.observe(&mut self.io, &self.settings));
        if self.settings.is_cluster {
            let primaries = self.cluster.follow(&mut self.io, &self.watchers, &self.settings);
            self.listed = primaries.unwrap_or_else(|| std::mem::take(&mut self.listed));
        } else if self.settings.has_record() {
            self.keeper.observe(&self.io, &mut self.watchers, &self.listed);
        }
        if self.watch_servers() {
            // New watchers begin in a tick of their own, before anything is decided without them.
            return self.tick();
        }
        if let Some(edition) = &self.keeper.in_force {
            self.wanted.keep_zones_of(&edition.record.layout);
        }
        self.update_plans();
        self.take_orders();
        if self.settings.has_record() && !self.settings.is_read_only {
            self.change_record();
        }
        self.publish();
        self.io.results.clear();
        self.watchers.values_mut().for_each(|watcher| watcher.act(&mut self.io, &self.settings));
    }

    /// Watches the listed servers and those of the record, and no others. Returns whether a watcher is new or has moved.
    fn watch_servers(&mut self) -> bool {
        let recorded = self.keeper.recorded_servers(&self.watchers, &self.listed);
        let (mut before, mut has_news) = (std::mem::take(&mut self.watchers), false);
        let listed = self.listed.iter().map(|listed| (listed, Origin::List));
        let are_pods = self.listed.iter().any(Backend::is_ephemeral);
        for (server, origin) in listed.chain(recorded.iter().map(|(server, origin)| (server, *origin))) {
            if self.watchers.contains_key(&server.id) {
                continue;
            }
            let known = before.remove(&server.id).filter(|known| match (known.origin, origin) {
                (Origin::List, _) | (Origin::Record, Origin::List) => true,
                _ => (known.origin, known.listed.address) == (origin, server.address),
            });
            has_news |= known.is_none();
            let mut watcher = known.unwrap_or_else(|| Watcher::new(server.clone(), origin));
            if origin == Origin::List && (&watcher.listed, watcher.origin) != (server, origin) {
                (watcher.listed, watcher.origin, has_news) = (server.clone(), origin, true);
            }
            // The address of a pod that only the record names may belong to a foreign pod.
            if are_pods && origin != Origin::List && watcher.listed.stop_reason() != Some(POD_IS_GONE) {
                (watcher.listed, has_news) = (watcher.listed.ephemeral().stopped(POD_IS_GONE), true);
            }
            self.watchers.insert(server.id.clone(), watcher);
        }
        has_news
    }

    fn take_orders(&mut self) {
        while self.commit.is_none()
            && !self.moves.has_wish()
            && self.orders.front().is_some_and(|(_, request)| self.is_informed_for(request))
            && let Some((number, request)) = self.orders.pop_front()
        {
            let refusal = |problem| Err(CommitError::Refused(problem));
            let replacement = match &request {
                Request::Commit(digest, _) | Request::Move(digest, _) => self.refusal_of_replacement(digest),
                Request::Abandon(_) | Request::Pause(..) => None,
            };
            let result = match request {
                _ if replacement.is_some() => replacement.map(refusal),
                Request::Commit(digest, _) if self.changes_owners(&digest) => {
                    self.commit_without_keys(number, &digest).err().map(refusal)
                }
                Request::Commit(digest, _) | Request::Abandon(digest) => match self.read_order(&digest) {
                    Ok(Some(order)) => {
                        self.begin_commit(order, Some(number));
                        None
                    }
                    result => Some(result.map(drop)),
                },
                Request::Move(digest, options) => {
                    self.order_move(number, &digest, options).err().map(refusal)
                }
                Request::Pause(is_paused, _) => {
                    self.order_wish(number, Wish::Paused(is_paused)).err().map(refusal)
                }
            };
            self.io.outputs.extend(result.map(|result| Output::Committed(number, result)));
        }
    }

    /// Whether the inspections and the preview have ended that an order relies on.
    fn is_informed_for(&self, request: &Request) -> bool {
        let mut watchers = self.watchers.values();
        match request {
            Request::Commit(digest, _) if !self.changes_owners(digest) => true,
            Request::Abandon(_) => true,
            Request::Commit(_, tick) => {
                !self.moves.is_previewing() && watchers.all(|it| it.has_reported_since(*tick))
            }
            Request::Move(..) => !self.moves.is_previewing() && watchers.all(|it| it.reported_in.is_some()),
            Request::Pause(_, tick) => watchers.all(|it| it.report.is_err() || it.has_reported_since(*tick)),
        }
    }

    fn change_record(&mut self) {
        if self.commit.is_none() && self.keeper.newest().is_none() {
            self.place_first();
        }
        if let Some((commit, number)) = &mut self.commit
            && let Some(result) = commit.advance(&mut self.io, &mut self.keeper, &mut self.watchers)
        {
            match *number {
                Some(number) => self.io.outputs.push_back(Output::Committed(number, result)),
                None => self.first_placement.take_outcome(self.io.now, self.seed, result),
            }
            self.commit = None;
            self.io.is_due(self.io.now + Duration::from_millis(1));
        }
        self.move_keys();
        let own_change = self.commit.as_ref().map(|(commit, _)| commit.change);
        self.keeper.repair(&mut self.io, &mut self.watchers, own_change);
    }

    fn begin_commit(&mut self, order: Order, number: Option<u64>) {
        self.seed = xxh3_64_with_seed(&self.io.tick.to_le_bytes(), self.seed);
        self.commit = Some((Commit::new(&self.io, order, self.seed, &mut self.watchers), number));
    }

    /// The commit that a digest stands for. `None` if it needs no write, and is done.
    fn read_order(&mut self, digest: &str) -> Result<Option<Order>, CommitError> {
        if self.accept_primary(digest) {
            return Ok(None);
        }
        let (pool, in_force) = (&self.settings.pool, self.keeper.in_force.as_ref());
        if let Some((accepted, _)) = &self.keeper.accepted {
            let mut sources = self.keeper.unfenced_sources(&self.watchers).into_iter();
            if let Some(source) = sources.find(|name| digest == findings::skip_digest(pool, accepted, name)) {
                self.keeper.skip_source(source.to_owned());
                return Ok(None);
            }
        }
        if in_force.is_some_and(|edition| {
            edition
                .record
                .moving
                .as_ref()
                .is_some_and(|state| digest == findings::turn_digest(pool, edition, state))
        }) {
            return Err(CommitError::Refused(
                "keys are moving, so only a commit with `--move` can change the layout".to_owned(),
            ));
        }
        let is_moving = in_force.is_some_and(|edition| edition.record.moving.is_some());
        if self.is_layout_digest(digest) {
            return Ok(Some(Order::Place {
                layout: self.wanted.clone(),
                moving: None,
                replaces: in_force.map(Edition::stamp),
            }));
        }
        if let Some(edition) = in_force.filter(|it| !is_moving && digest == findings::sweep_digest(pool, it))
        {
            return self.sweep_order(edition).map(Some).map_err(CommitError::Refused);
        }
        let is_meant = |watcher: &&Watcher| {
            in_force.is_some_and(|edition| {
                self.keeper.standing(watcher, edition).has_lost_data()
                    && digest == findings::server_digest(pool, edition, watcher)
            })
        };
        let admitted =
            self.watchers.values().find(is_meant).map(|watcher| Order::Admit(watcher.listed.id.clone()));
        admitted
            .map(Some)
            .ok_or_else(|| CommitError::Refused("the servers or the settings have changed".to_owned()))
    }

    /// Whether a digest stands for the layout that the list and the settings ask for, while no keys move.
    fn is_layout_digest(&self, digest: &str) -> bool {
        let in_force = self.keeper.in_force.as_ref();
        self.settings.has_record()
            && !self.listed.is_empty()
            && in_force.is_none_or(|edition| edition.record.moving.is_none())
            && digest == findings::layout_digest(&self.settings.pool, in_force, &self.wanted)
    }

    fn accept_primary(&mut self, digest: &str) -> bool {
        for watcher in self.watchers.values_mut() {
            let mut unused = watcher.primary.unused_primaries().iter().copied();
            if let Some(address) =
                unused.find(|at| digest == findings::primary_digest(&self.settings.pool, watcher, *at))
            {
                watcher.primary.accept(address);
                self.io.is_due(self.io.now + Duration::from_millis(1));
                return true;
            }
        }
        false
    }
}
