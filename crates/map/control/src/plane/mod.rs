//! The control path, top-down: input → gossip → records → placement → map → publish.
//!
//! ```text
//! datagram | stream | timer | command
//!        │ handle_*
//!        ▼
//!     gossip ──events──▶ absorb: health changes · records into the directory · claims · readiness
//!                           │
//!                           ▼ settle, publish
//!        health changed ──▶ same claims, new health ─┐  (at once, at most every HEALTH_GAP)
//!        claims changed ──▶ same nodes, new claims ──┤  (at once, at most every CLAIM_GAP)
//!        records changed ─▶ debounce ─▶ placement ───┤  (quiet 100 ms, at the latest after 250 ms)
//!                                          │         ▼
//!                                          │    poll_publish
//!                                          ▼
//!                derived: the claims of the map      claimed: desired placement, once stable ─▶ poll_wishes
//! ```
//!
//! | file | what it does |
//! |---|---|
//! | `options` | options, commands and all bounds of a plane |
//! | `absorb` | processes the events of gossip |
//! | `terms` | the settings that members compare, and the number of copies |
//! | `settle` | whether this member may serve, and its own records |
//! | `publish` | maps, and the desired placement for the ownership engine |
//! | `search` | looks for nodes that are missing from the group |
//! | `starts` | refuses a data directory that is an older copy |
//! | `departures` | removes drained and evicted nodes from the map |
//! | `companion` | announces an ordinary server, and evicts absent ones |
//! | `keys` | new encryption keys: first to disk, then in use |
//! | `claimed` | `claimed` ownership: forming a cluster, claims and hints, orders of operators |
//!
//! *Invariants.* Health never moves data: only node records, orders and, after `replace_after`, a long absence reach
//! the placement. No map is published before the readiness rules allow this member to serve. It then makes its first
//! complete map, and only afterwards reports itself ready. Equal records give equal digests, whatever the order in
//! which they arrived. A member that does not serve yet neither becomes ready nor publishes records about itself
//! while another process may have its id.

mod absorb;
mod claimed;
mod companion;
mod departures;
mod keys;
mod options;
mod publish;
mod search;
mod settle;
mod starts;
mod terms;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use claimed::Claimed;
use companion::Companion;
use departures::Departures;
use keys::KeyringState;
use options::check;
use ringway_gossip::{Gossip, Identity, State, Transmit};
use ringway_topology::{ClusterSettings, ClusterUuid, Map, NODES_MAX, NodeId, Ownership};
use search::Search;

use crate::debounce::Debounce;
use crate::desired::DesiredPlacementTracker;
use crate::directory::Directory;
use crate::health::HealthBook;
use crate::own::OwnRecords;
use crate::owners::PlacementRunner;
use crate::ownership::{Claim, Wishes};
use crate::readiness::{EarlierProcess, Gate};
use crate::records::{
    BOOTSTRAP_KEY, BootstrapRecord, Impairment, KEYRING_KEY, MemberKind, MultiplexingRecord, NodeRecord,
    PAUSE_KEY, REPLICAS_KEY, Record, is_lasting,
};
use crate::view::{
    BrokenPath, ClusterView, FatalReason, HELD_BACK_SHOWN_MAX, MemberStatus, OverriddenWeight, OwnershipView,
    PlaneEvent, PlaneStats, Readiness,
};

pub use companion::CompanionCommand;
pub(crate) use options::names;
pub use options::{
    CLAIM_GAP, CLAIMED_PARTITIONS_MAX, ClaimHint, Command, DEBOUNCE_MAX_DEFAULT, DEBOUNCE_MIN_DEFAULT,
    DESIRED_STABLE, EVENTS_MAX, HEALTH_GAP, HINT_LIFE, HINTS_MAX, MEMBER_RECORDS_MAX, MemberAddresses,
    ORDERED_STABLE, PlaneError, PlaneOptions, REASSERT_GAP, REPLACE_AFTER_DEFAULT, RESYNC_GAP,
    STAND_IN_AFTER, STRANGER_GAP, SearchRules,
};
pub use search::{ALONE_GAP_MAX, ALONE_GAP_MIN, SEARCH_ADDRESSES_MAX, SEARCH_GAP};

/// The control plane of one member. See the [module](self) for how it works.
#[derive(Debug)]
pub struct Plane {
    /// The settings that members compare when they meet.
    settings: Arc<ClusterSettings>,
    /// The same settings with the number of copies that operators ordered. Maps are made with these.
    effective_settings: Arc<ClusterSettings>,
    configured_replicas: u8,
    /// [`PlaneOptions::adopts_partitions`].
    adopts_partitions: bool,
    gossip: Gossip,
    identity: Identity,
    kind: MemberKind,
    /// The node id, if this member is a node.
    node: Option<NodeId>,
    admin: Option<SocketAddr>,
    version: String,

    directory: Directory,
    own_records: OwnRecords,
    placement_runner: PlacementRunner,
    claimed: Option<Claimed>,
    keys: KeyringState,
    search: Search,
    departures: Departures,
    companion: Companion,

    gate: Gate,
    is_gate_stale: bool,
    gate_due: Option<Duration>,
    /// The address of another process that may have this member's id, while it is being asked.
    contested_at: Option<SocketAddr>,
    synced_with: Vec<Arc<str>>,
    resync_at: Option<Duration>,
    readiness: Readiness,
    /// The problem of this node's disk, if any.
    impairment: Option<Impairment>,
    is_stopping: bool,
    /// Since when this node has owned nothing, after an order to leave.
    owns_nothing_since: Option<Duration>,
    is_drained: bool,
    has_failed: bool,

    rebuild: Debounce,
    health: HealthBook,
    broken_paths: BTreeMap<Arc<str>, BrokenPath>,
    is_health_stale: bool,
    health_not_before: Duration,
    map: Arc<Map>,
    unpublished: Option<Arc<Map>>,
    confirmed_at: Option<Duration>,
    hellos_matched: u64,
    joins_refused: u64,
    gossip_events_dropped: u64,

    events: VecDeque<PlaneEvent>,
    view_changed: bool,
    records_changed: bool,
    stats: PlaneStats,
}

impl Plane {
    /// Makes the plane of a member and publishes its records. Nothing is sent before [`Self::poll_transmit`] is called.
    ///
    /// # Errors
    /// [`PlaneError`]: the options contradict each other. An unreadable restored record is no error: the plane refuses
    /// and counts it like a record from the network.
    pub fn new(options: PlaneOptions, now: Duration) -> Result<Self, PlaneError> {
        check(&options)?;
        let settings = Arc::new(terms::initial_settings(&options));
        let claimed =
            (settings.ownership == Ownership::Claimed).then(|| Claimed::new(&options, settings.partitions));
        let keys = KeyringState::new(&options);
        let search = Search::new(&options, now);
        let departures = Departures::new(&options);
        let remembers_cluster = search::remembers_cluster(&options);
        let PlaneOptions { gossip, identity, keyring, seed, .. } = options;
        let terms = settings.terms().into_bytes();
        let mut gossip =
            Gossip::new(gossip, settings.name.as_str(), terms, identity.clone(), keyring, seed, now);
        gossip.always_seal(KEYRING_KEY);
        // A companion never trusts its own records while another member can give it newer ones.
        let is_companion = options.kind == MemberKind::Node && crate::servers::is_group(&settings);
        let has_started = is_companion || (claimed.is_some() && !options.starts.is_empty());
        let gate = Gate::new(
            options.kind,
            options.bootstrap,
            options.seeds_configured || is_companion,
            EarlierProcess { has_started, remembers_cluster },
            now,
        );
        let mut plane = Self {
            gossip,
            directory: Directory::new(NODES_MAX, MEMBER_RECORDS_MAX),
            own_records: OwnRecords::new(identity.generation),
            placement_runner: PlacementRunner::new(&settings),
            claimed,
            keys,
            search,
            departures,
            companion: Companion::default(),
            gate_due: gate.due(now),
            gate,
            is_gate_stale: true,
            contested_at: None,
            synced_with: Vec::new(),
            resync_at: None,
            readiness: Readiness::NotReady { reason: "starting".to_owned() },
            impairment: None,
            is_stopping: false,
            owns_nothing_since: None,
            is_drained: false,
            has_failed: false,
            rebuild: Debounce::new(options.debounce_min, options.debounce_max),
            health: HealthBook::default(),
            broken_paths: BTreeMap::new(),
            is_health_stale: false,
            health_not_before: Duration::ZERO,
            map: Arc::new(Map::empty(Arc::clone(&settings))),
            unpublished: None,
            confirmed_at: None,
            hellos_matched: 0,
            joins_refused: 0,
            gossip_events_dropped: 0,
            events: VecDeque::new(),
            view_changed: true,
            records_changed: false,
            stats: PlaneStats::default(),
            effective_settings: Arc::clone(&settings),
            configured_replicas: options.settings.replicas,
            adopts_partitions: options.adopts_partitions,
            settings,
            identity,
            kind: options.kind,
            node: options.local.as_ref().map(|record| record.id.clone()),
            admin: options.admin,
            version: options.version,
        };
        plane.restore(now, options.restored);
        if let Some(record) = &options.local {
            plane.publish_record(now, record.key(), record.encode()).map_err(PlaneError::OwnRecord)?;
        }
        if options.multiplexes {
            let record = MultiplexingRecord { generation: plane.identity.generation };
            let key = MultiplexingRecord::key(&plane.identity.id);
            plane.publish_record(now, key, record.encode()).map_err(PlaneError::OwnRecord)?;
        }
        plane.publish_member_record(now).map_err(PlaneError::OwnRecord)?;
        plane.publish_initial_keys(now);
        plane.process_events(now);
        Ok(plane)
    }

    /// Processes one datagram, which may contain any bytes.
    pub fn handle_datagram(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        if self.has_failed {
            return;
        }
        self.gossip.handle_datagram(now, from, bytes);
        self.process_events(now);
    }

    /// Processes one request that came by stream, and returns the reply to write back, if any. The request may contain
    /// any bytes.
    pub fn handle_stream_request(
        &mut self,
        now: Duration,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Option<Vec<u8>> {
        if self.has_failed {
            return None;
        }
        let reply = self.gossip.handle_stream_request(now, from, bytes);
        self.process_events(now);
        // A member that this request has stopped for good sends no reply.
        reply.filter(|_| !self.has_failed)
    }

    /// Processes the reply to a request that this member sent by stream. The reply may contain any bytes.
    pub fn handle_stream_response(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        if self.has_failed {
            return;
        }
        self.gossip.handle_stream_response(now, from, bytes);
        self.process_events(now);
    }

    /// Runs timers that are due. Early calls are harmless. Drain the sockets first: a reply that waits there may save a
    /// member from suspicion.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.has_failed {
            return;
        }
        self.gossip.handle_timeout(now);
        self.process_events(now);
    }

    /// Executes a command of the process.
    pub fn handle_command(&mut self, now: Duration, command: Command) {
        if self.has_failed {
            return;
        }
        match command {
            Command::Join(addresses) => self.gossip.join(now, &addresses),
            Command::Moved(addresses) => self.change_addresses(now, *addresses),
            Command::Seeds(addresses) => self.contact_seeds(now, &addresses),
            Command::Leave => self.gossip.leave(now),
            Command::Announce(claim) => self.announce(now, &claim),
            Command::Hint(hint) => self.follow_hint(now, &hint),
            Command::Order(order) => self.spread_operators_order(now, &order),
            Command::Pause(pause) => self.spread_order(now, PAUSE_KEY.to_owned(), pause.encode()),
            Command::Replicas(order) => self.spread_order(now, REPLICAS_KEY.to_owned(), order.encode()),
            Command::KeyringKept { file, kept } => self.handle_keyring_saved(now, &file, kept),
            Command::Started(nonce) => self.publish_start(now, nonce),
            Command::RefuseStore(owner) => self.refuse_store(now, &owner),
            Command::Impaired(impairment) => {
                self.impairment = impairment;
                self.publish_condition(now);
            }
            Command::Stopping => self.stop(now),
            Command::Companion(command) => self.handle_companion_command(now, command),
        }
        self.process_events(now);
    }

    /// See [`Gossip::set_standby`].
    pub fn set_standby(&mut self, now: Duration, is_standby: bool) {
        self.gossip.set_standby(now, is_standby);
    }

    /// The next packet to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.gossip.poll_transmit()
    }

    /// When [`Self::handle_timeout`] is due; `None` while no timer is set.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        if self.has_failed {
            return None;
        }
        let is_ready = self.readiness.is_ready();
        let rebuild = self.rebuild.due().filter(|_| is_ready);
        let health = self.health_due().filter(|_| is_ready);
        let resync = self.resync_at.filter(|_| !is_ready);
        let gate = self.gate_due.filter(|_| !is_ready);
        let own_records = self.own_records.due().filter(|_| !self.must_not_publish());
        let claimed = self.claimed.as_ref().and_then(|claimed| claimed.due(is_ready));
        let drain = self.drain_due();
        let departures = self.departures.due().filter(|_| is_ready);
        let due = [
            self.gossip.poll_timeout(),
            rebuild,
            health,
            own_records,
            resync,
            gate,
            claimed,
            drain,
            departures,
            self.companion.due,
        ];
        due.into_iter().flatten().chain(self.search.due()).min()
    }

    /// The map to publish, if there is a newer one than the last one returned. Intermediate maps are skipped.
    pub fn poll_publish(&mut self) -> Option<Arc<Map>> {
        let map = self.unpublished.take()?;
        self.stats.maps_published += 1;
        Some(map)
    }

    /// The next claim for this node's ownership engine: the latest one of its partition, from gossip or the bootstrap
    /// record. Claims that the engine announced do not come back. A router gets none.
    ///
    /// *Bound*: one claim per partition waits; a later one replaces it.
    pub fn poll_claim(&mut self) -> Option<Arc<Claim>> {
        self.claimed.as_mut()?.claims.next_for_engine()
    }

    /// Whether [`Self::poll_claim`] would return a claim.
    #[must_use]
    pub fn has_claim(&self) -> bool {
        self.claimed.as_ref().is_some_and(|claimed| claimed.claims.has_claim_for_engine())
    }

    /// Whether this node was ordered to leave and owns nothing any more.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.is_drained
    }

    /// The desired placement for this node's ownership engine, if it changed since the last call. A router gets none.
    pub fn poll_wishes(&mut self) -> Option<Arc<Wishes>> {
        self.claimed.as_mut()?.unpolled_desired.take()
    }

    /// The cluster this member belongs to; `None` before it has formed, and in `derived` ownership.
    #[must_use]
    pub fn formed(&self) -> Option<ClusterUuid> {
        self.claimed.as_ref()?.formation.cluster()
    }

    /// The next event, oldest first.
    pub fn poll_event(&mut self) -> Option<PlaneEvent> {
        if let Some(event) = self.events.pop_front() {
            return Some(event);
        }
        if std::mem::take(&mut self.records_changed) {
            return Some(PlaneEvent::RecordsChanged);
        }
        std::mem::take(&mut self.view_changed).then_some(PlaneEvent::Changed)
    }

    /// Whether this member may serve.
    #[must_use]
    pub fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    /// Whether no other member of the group is known to be alive.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        let is_present = |state| matches!(state, State::Alive | State::Suspect);
        !self.gossip.members().any(|member| *member.id != *self.identity.id && is_present(member.state))
    }

    /// The latest map, published or about to be; empty until this member is ready.
    #[must_use]
    pub fn map(&self) -> &Arc<Map> {
        &self.map
    }

    /// A hash of all living members and all records that this member knows. Members with equal hashes have equal maps,
    /// except for hints that gossip has not confirmed yet.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        self.gossip.state_hash()
    }

    /// The records to keep on disk for the next process, which passes them as [`PlaneOptions::restored`]. With them the
    /// placement survives a restart of the whole cluster, even while a node is still down.
    pub fn lasting_records(&self) -> Vec<(String, u64, Vec<u8>)> {
        let records = self.gossip.records().filter(|record| is_lasting(record.key));
        let bootstrap = self.claimed.as_ref().and_then(|claimed| claimed.formation.record.as_ref());
        let records = records.map(|record| {
            // Gossip may hold another cluster's record, which this member does not follow.
            let own_value = bootstrap.filter(|_| record.key == BOOTSTRAP_KEY).map(BootstrapRecord::encode);
            (record.key.to_owned(), record.version, own_value.unwrap_or_else(|| record.value.to_vec()))
        });
        records.chain(self.remembered_addresses()).collect()
    }

    /// The group as this member sees it, ordered by id.
    ///
    /// *Cost*: an allocation per member, and sorting.
    #[must_use]
    pub fn view(&self, now: Duration) -> ClusterView {
        let members = self.gossip.members().map(|member| {
            let record = self.directory.member(member.id, member.generation);
            MemberStatus {
                id: member.id.to_owned(),
                kind: record.map(|record| record.kind),
                gossip: member.addr,
                admin: record.and_then(|record| record.admin),
                state: member.state,
                generation: member.generation,
                incarnation: member.incarnation,
                ready: record.is_some_and(|record| record.ready),
                version: record.map(|record| record.version.clone()).unwrap_or_default(),
                impairment: NodeId::new(member.id)
                    .ok()
                    .and_then(|id| self.directory.impairment(&id, member.generation)),
                since: member.since,
            }
        });
        let mut members: Vec<MemberStatus> = members.collect();
        members.sort_unstable_by(|one, other| one.id.cmp(&other.id));
        ClusterView {
            members,
            readiness: self.readiness.clone(),
            stats: self.gossip.stats().clone(),
            tree_links: self.gossip.tree_links(),
            plane: self.counters(),
            ownership: self.ownership_view(),
            keyring: self.keyring_view(),
            missing: self.missing(false).into_iter().cloned().collect(),
            broken_paths: self.broken_paths.values().cloned().collect(),
            last_undecrypted: self.gossip.last_undecrypted(),
            confirmed_at: self.confirmed_at,
            isolated_since: self.gossip.isolated_since(),
            taken_at: now,
            backends: None,
            servers: self.announced_servers(),
        }
    }

    fn counters(&self) -> PlaneStats {
        let stats = PlaneStats { records_over_limit: self.directory.rejected(), ..self.stats };
        match self.claimed.as_ref().map(|claimed| &claimed.claims) {
            None => stats,
            Some(claims) => PlaneStats {
                hints_confirmed: claims.hints_confirmed,
                hints_lapsed: claims.hints_lapsed,
                rows_resolved: claims.rows_computed,
                ..stats
            },
        }
    }

    fn ownership_view(&self) -> OwnershipView {
        let view = OwnershipView {
            orders: self.directory.orders().cloned().collect(),
            pause: self.directory.pause().cloned(),
            order_here: self.order_here().cloned(),
            gone_stores: self.directory.gone_stores().collect(),
            stopping: self.is_stopping,
            overridden_weights: self
                .directory
                .nodes()
                .filter_map(|node| self.overridden_weight(node))
                .collect(),
            ..OwnershipView::default()
        };
        let Some(Claimed { formation, claims, desired_placement, replaced, .. }) = &self.claimed else {
            return view;
        };
        let (partitions_claimed, partitions_unclaimed) = claims.claimed();
        OwnershipView {
            formed: formation.cluster(),
            replaced: replaced.iter().cloned().collect(),
            partitions_claimed,
            partitions_unclaimed,
            partitions_held_back: claims.held_back_count(),
            held_back: claims.held_back().take(HELD_BACK_SHOWN_MAX).collect(),
            partitions_hinted: claims.hinted(),
            partitions_to_move: desired_placement
                .as_ref()
                .map_or(0, DesiredPlacementTracker::partitions_to_move),
            ..view
        }
    }

    /// The weight of a node's record and the ordered weight, if an order has replaced it.
    fn overridden_weight(&self, node: &NodeRecord) -> Option<OverriddenWeight> {
        let ordered = self.directory.order(&node.id)?.weight.filter(|weight| *weight != node.weight)?;
        Some(OverriddenWeight { node: node.id.clone(), own: node.weight, ordered })
    }

    /// Processes gossip's events and acts on them, until no new events arise.
    ///
    /// The loop is bounded. Acting can cause new gossip events, but a member becomes ready only once, and corrections
    /// and resynchronisations have minimum intervals.
    fn process_events(&mut self, now: Duration) {
        loop {
            while let Some(event) = self.gossip.poll_event() {
                self.absorb(now, event);
            }
            self.absorb_counters(now);
            if self.has_failed || !self.run_due_work(now) {
                return;
            }
        }
    }

    fn fail(&mut self, reason: FatalReason) {
        self.has_failed = true;
        self.readiness = Readiness::NotReady { reason: reason.to_string() };
        self.view_changed = true;
        self.emit(PlaneEvent::Fatal(reason));
    }

    fn emit(&mut self, event: PlaneEvent) {
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
            self.stats.events_dropped += 1;
        }
        self.events.push_back(event);
    }
}
