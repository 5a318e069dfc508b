//! What a member does in a group of companions ([`crate::servers`]): it announces its server, and gives the orders that
//! `--leave` and `--evict-after` stand for.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_gossip::State;
use ringway_topology::NodeId;

use super::Plane;
use crate::own::RecordUpdate;
use crate::records::{
    Announcement, GoneStore, MemberKind, ORDER_KEY_PREFIX, Order, OrderPhase, REPORT_KEY_PREFIX, Record,
    SERVER_KEY_PREFIX, ServerRecord, StoreRecord, StoreReport, WEIGHT_KEY_PREFIX,
};
use crate::servers::{self, AnnouncedServer, BY_ABSENCE, BY_LEAVE, BY_RETURN, STORE, Suspension};
use crate::stores::{self, AnnouncedStore, Standing};

/// A member that is cut off finds that out about one other member after the other, in this time for each.
const PROBE_TIME: Duration = Duration::from_secs(2);
/// A member that counts an absence looks at it this often. A longer gap shows that its own process was paused.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
const COUNT_GAP_MAX: Duration = Duration::from_secs(3);
/// The versions of operators' orders are multiples of this, and an automatic order adds 1 to the version that it replaces.
/// So automatic orders never outrank an operator's order that their senders have not seen.
const OPERATORS_VERSION_STEP: u64 = 1 << 32;
/// A replacement repeats the order about its name with such a step, which outranks the automatic orders of the former machine.
const REPLACEMENT_VERSION_STEP: u64 = 1 << 16;
/// An announcement gets the next multiple of this as its version, and a claim or a stop adds 1. So the borrowed
/// settings of a claim never outrank later ones.
const SETTINGS_VERSION_STEP: u64 = 1 << 20;

/// What a member of a group of companions tells its plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompanionCommand {
    /// The [turn](Announcement::name_turn) of this companion's directory, which decides between two processes with its name.
    Rank(u32),
    /// The options of this process. A stored record with the same ones gets its version back.
    Resume(Announcement),
    /// This companion is the first seed. It founds the group unless it meets a ready member in time.
    Found,
    /// The server is about to start at an address that [lists lack](servers::needs_claim). It gets the address, and no
    /// requests yet. The caller has asked [`servers::admit`].
    Claim(Announcement),
    /// The server has passed its check. The caller has asked [`servers::admit`]. A member that is not ready publishes
    /// nothing.
    Announce(Announcement),
    /// Drain the server until the next start.
    Leave,
    /// Undo [`Self::Leave`], because no server is left to take the values. An operator's drain stays.
    Stay,
    /// The server stops, and keeps its keys.
    Stop,
    /// An operator confirms that these servers have [vanished](AnnouncedServer::has_vanished). They are evicted as by
    /// `--evict-after`, whatever [`Suspension`] there is.
    EvictVanished(Vec<NodeId>),
    /// This companion has a store. It must say so before [`Self::Announce`], which otherwise withdraws a former store.
    Store(StoreRecord),
    /// The state of that store.
    Report(StoreReport),
    /// That store is drained and empty, and its companion takes no message any more. The store never returns.
    Retire,
}

#[derive(Debug, Default)]
pub(super) struct Companion {
    /// What this process has announced.
    record: Option<ServerRecord>,
    /// The record only claims an address. Its settings are borrowed from an earlier record.
    is_claim: bool,
    is_leaving: bool,
    has_store: bool,
    /// This companion's record as its directory had it, with its version.
    stored: Option<(u64, ServerRecord)>,
    /// Since when the companions of servers with `evict_after` have been absent, while this member sees a majority.
    absent_since: BTreeMap<NodeId, Duration>,
    counted_at: Duration,
    /// Whether members or records have changed.
    pub(super) is_stale: bool,
    pub(super) due: Option<Duration>,
}

impl Plane {
    /// All announced servers, ascending by name. `None` in a storage cluster.
    pub(super) fn announced_servers(&self) -> Option<Vec<AnnouncedServer>> {
        servers::is_group(&self.settings).then(|| {
            // Gossip needs a minute for its verdicts if no probe succeeds.
            let is_cut_off = self.kind == MemberKind::Router && self.gossip.isolated_since().is_some();
            let server = |record: &ServerRecord| AnnouncedServer {
                record: record.clone(),
                order: self.order_about(&record.server.id),
                companion: self
                    .gossip
                    .member(record.server.id.as_str())
                    .map(|member| member.state)
                    .filter(|state| !is_cut_off || matches!(state, State::Dead | State::Left)),
                has_moved: self
                    .directory
                    .node(&record.server.id)
                    .is_some_and(|it| it.data != record.server.address),
                displaced_by: None,
                store: self.announced_store(&record.server.id),
                multiplexes: self.directory.multiplexes(record.server.id.as_str()),
            };
            let mut all: Vec<_> = self.directory.servers().map(server).collect();
            servers::settle_addresses(&mut all);
            stores::settle_foundings(&mut all);
            all
        })
    }

    fn announced_store(&self, id: &NodeId) -> Option<AnnouncedStore> {
        let record = self.directory.store(id)?.clone();
        let standing = if self.directory.is_gone(record.store) { Standing::Gone } else { Standing::Member };
        let report = self.directory.store_report(id).cloned().unwrap_or_default();
        Some(AnnouncedStore { record, report, standing })
    }

    /// The ordered phase and the committed weight of a server, as one order.
    fn order_about(&self, id: &NodeId) -> Option<Order> {
        let (order, weight) = (self.directory.order_by_name(id), self.directory.server_weight(id));
        let (phase, by) = order.map_or((OrderPhase::Active, ""), |order| (order.phase, &order.by));
        (order.is_some() || weight.is_some()).then(|| Order { weight, ..phase_order(id.clone(), phase, by) })
    }

    pub(super) fn handle_companion_command(&mut self, now: Duration, command: CompanionCommand) {
        match command {
            CompanionCommand::Found => {
                self.gate.found_group(now);
                self.is_gate_stale = true;
            }
            CompanionCommand::Resume(server) => self.resume_server(now, &server),
            CompanionCommand::Rank(name_turn) => self.gossip.set_rank(name_turn),
            CompanionCommand::Claim(server) => self.claim_address(now, &server),
            CompanionCommand::Announce(server) => {
                if self.known_server(&server.id).is_some_and(|known| known.is_replaced_by(&server)) {
                    let order = self.directory.order_by_name(&server.id).cloned();
                    let order = order
                        .unwrap_or_else(|| phase_order(server.id.clone(), OrderPhase::Active, BY_RETURN));
                    self.spread_order_in_steps(now, order.key(), order.encode(), REPLACEMENT_VERSION_STEP);
                }
                if !self.companion.has_store {
                    self.withdraw_store(now, &server.id);
                }
                self.companion.is_claim = false;
                self.take_address(now, server, false);
            }
            CompanionCommand::Leave => {
                self.companion.is_leaving = true;
                let is_active = self.order_here().is_none_or(|order| order.phase == OrderPhase::Active);
                if let Some(id) = self.node.clone().filter(|_| is_active && self.companion.record.is_some()) {
                    self.order_server(now, id, OrderPhase::Leaving, BY_LEAVE);
                }
            }
            CompanionCommand::Stay => (self.companion.is_leaving, self.companion.is_stale) = (false, true),
            CompanionCommand::EvictVanished(ids) => {
                let all = self.announced_servers().unwrap_or_default();
                for server in all.iter().filter(|it| it.has_vanished() && ids.contains(it.id())) {
                    self.evict_server(now, server);
                }
            }
            CompanionCommand::Stop => {
                if let Some(record) = self.companion.record.clone().filter(|record| !record.is_stopped) {
                    self.publish_server(now, ServerRecord { is_stopped: true, ..record });
                }
            }
            // `publish_record` reports a refusal.
            CompanionCommand::Store(record) => {
                self.companion.has_store = true;
                let _ = self.publish_record(now, record.record_key(), record.encode());
            }
            CompanionCommand::Report(report) => {
                let key = format!("{REPORT_KEY_PREFIX}{}", self.identity.id);
                let _ = self.publish_record(now, key, report.encode());
            }
            CompanionCommand::Retire => {
                if let Some(id) = self.node.clone() {
                    self.end_store(now, &id);
                }
            }
        }
    }

    fn withdraw_store(&mut self, now: Duration, id: &NodeId) {
        if let Some(former) = self.directory.store(id).cloned() {
            let record = StoreRecord { store: StoreRecord::WITHDRAWN, ..former };
            // `publish_record` reports a refusal.
            let _ = self.publish_record(now, record.record_key(), record.encode());
        }
    }

    /// An order names no store and can be taken back. The end of a store must last, because its partitions get heirs.
    fn end_store(&mut self, now: Duration, id: &NodeId) {
        if let Some(record) = self.directory.store(id) {
            let gone = GoneStore(record.store);
            self.spread_order(now, gone.key(), gone.encode());
        }
    }

    /// Spreads an operator's order about a node or a server.
    pub(super) fn spread_operators_order(&mut self, now: Duration, order: &Order) {
        if !servers::is_group(&self.settings) {
            return self.spread_order(now, order.key(), order.encode());
        }
        // An order sets a weight or a phase. Its other part would undo a change that this member has not seen.
        if order.weight.is_some() {
            return self.spread_order(now, format!("{WEIGHT_KEY_PREFIX}{}", order.node), order.encode());
        }
        if order.phase == OrderPhase::Evicted {
            self.end_store(now, &order.node);
        }
        let known = self.order_about(&order.node);
        let is_automatic = known.as_ref().is_some_and(servers::ends_with_return);
        if is_automatic || order.phase != known.map_or(OrderPhase::Active, |known| known.phase) {
            let order = phase_order(order.node.clone(), order.phase, &order.by);
            self.spread_order_in_steps(now, order.key(), order.encode(), OPERATORS_VERSION_STEP);
        }
    }

    fn known_server(&self, id: &NodeId) -> Option<&Announcement> {
        self.directory.servers().map(|known| &known.server).find(|known| known.id == *id)
    }

    /// A replacement that never passes its check must neither move keys nor lock the former machine out.
    fn claim_address(&mut self, now: Duration, server: &Announcement) {
        let known = self.known_server(&server.id).unwrap_or(server).clone();
        let name_turn = known.name_turn.min(server.name_turn);
        self.companion.is_claim = true;
        self.take_address(now, Announcement { address: server.address, name_turn, ..known }, true);
    }

    /// Publishes this companion's record again if one of its records was overridden. A claim takes the settings of the newer
    /// record. Returns whether it published.
    pub(super) fn renew_server(&mut self, now: Duration) -> bool {
        let is_due = self.own_records.due().is_some_and(|due| due <= now);
        match self.companion.record.clone().filter(|_| is_due) {
            Some(record) if self.companion.is_claim => self.claim_address(now, &record.server),
            Some(record) => self.publish_server(now, record),
            None => return false,
        }
        true
    }

    fn take_address(&mut self, now: Duration, server: Announcement, is_stopped: bool) {
        let Some(all) = self.announced_servers().filter(|_| self.readiness.is_ready()) else { return };
        let mut address_turn = if is_stopped { 1 } else { 2 };
        for AnnouncedServer { record, displaced_by, .. } in all {
            let (is_other, is_there) =
                (record.server.id != server.id, record.server.address == server.address);
            if is_there {
                // Repeated claims do not add up, and an announcement outranks the claims that it has not heard of.
                let step = if is_stopped { is_other.into() } else { 2 };
                address_turn = record.address_turn.saturating_add(step).max(address_turn);
            }
            // A displaced server must not get the address back when this one moves on.
            if !record.is_stopped && !is_there && displaced_by.as_ref() == Some(&server.id) {
                self.spread_order(now, record.key(), ServerRecord { is_stopped: true, ..record }.encode());
            }
        }
        self.publish_server(now, ServerRecord { server, address_turn, is_stopped });
    }

    fn publish_server(&mut self, now: Duration, record: ServerRecord) {
        let first_version = first_version(&record.server) + 1;
        let known_version = self.gossip.record(&record.key()).map(|known| known.version);
        let stored = self.companion.stored.as_ref().filter(|_| !record.is_stopped);
        let known_version = known_version.max(stored.map(|(version, _)| *version));
        let step = if record.is_stopped { 1 } else { SETTINGS_VERSION_STEP };
        let first_version = first_version.max((known_version.unwrap_or(0) | (step - 1)).saturating_add(1));
        let update =
            self.own_records.publish_from(first_version, record.key(), record.encode(), known_version);
        // `gossip_record` reports a refusal.
        let _ = self.gossip_record(now, update);
        (self.companion.record, self.companion.is_stale) = (Some(record), true);
    }

    /// If a stored record is the drain of this companion's last `--leave`: the order that it has replaced, one version
    /// below. A start must not spread a drain that the group has not heard of, and must not forget that earlier orders
    /// have ended.
    pub(super) fn order_before_own_leave(&self, key: &str, value: &[u8]) -> Option<Vec<u8>> {
        let is_own = key.strip_prefix(ORDER_KEY_PREFIX) == Some(&*self.identity.id);
        let leave = is_own.then(|| Order::decode(value))?.ok().filter(|order| order.by == BY_LEAVE)?;
        Some(phase_order(leave.node, OrderPhase::Active, BY_RETURN).encode())
    }

    /// The version under which a stored record is restored. This companion's own one yields to the group's: the weight
    /// and the address of a start that nobody has heard of must not come into force at the next one.
    pub(super) fn restored_version(&mut self, key: &str, version: u64, value: &[u8]) -> u64 {
        let is_own = key.strip_prefix(SERVER_KEY_PREFIX) == Some(&*self.identity.id);
        let Some(Ok(own)) = is_own.then(|| ServerRecord::decode(value)) else { return version };
        let lowest = first_version(&own.server).max(1);
        self.companion.stored = Some((version, own));
        lowest.min(version)
    }

    /// Settings that this process will announce again must outrank those in older directories meanwhile.
    fn resume_server(&mut self, now: Duration, server: &Announcement) {
        let Some((version, record)) = self.companion.stored.clone().filter(|(_, it)| it.server == *server)
        else {
            return;
        };
        if self.gossip.record(&record.key()).is_none_or(|known| known.version < version) {
            // `gossip_record` reports a refusal.
            let _ =
                self.gossip_record(now, RecordUpdate { key: record.key(), version, value: record.encode() });
        }
    }

    /// Stops this companion if its server was replaced while it was cut off. This must happen before it reasserts its
    /// record, which would lead the proxies back to outdated values.
    pub(super) fn refuse_replaced_server(&mut self) {
        let Some(own) = self.companion.record.as_ref().filter(|_| self.companion.is_stale) else { return };
        let replacement = self.directory.servers().find(|other| own.server.is_replaced_by(&other.server));
        if let Some(there) = replacement.map(|other| other.server.address) {
            self.absorb_conflict(self.identity.id.clone(), own.server.address, there, true);
        }
    }

    /// Gives the orders that are due. Only for a member that is ready.
    pub(super) fn tend_servers(&mut self, now: Duration) {
        let is_due = self.companion.due.take_if(|due| *due <= now).is_some();
        if !(std::mem::take(&mut self.companion.is_stale) || is_due) || self.kind != MemberKind::Node {
            return;
        }
        let Some(all) = self.announced_servers() else { return };
        let is_serving =
            self.companion.record.as_ref().is_some_and(|it| !it.is_stopped) && !self.companion.is_leaving;
        if let Some(order) = self.order_here().filter(|order| is_serving && servers::ends_with_return(order))
        {
            self.order_server(now, order.node.clone(), OrderPhase::Active, BY_RETURN);
        }
        // The directory may have lacked the record of a server that had this address in between.
        let own = self.companion.record.as_ref().filter(|it| !it.is_stopped).map(|it| it.server.clone());
        let find = |id: &NodeId| all.iter().find(|it| it.id() == id);
        let holder = own.as_ref().and_then(|own| find(find(&own.id)?.displaced_by.as_ref()?));
        if let Some(own) = own.filter(|_| holder.is_some_and(|it| !it.has_companion() || it.has_moved)) {
            return self.take_address(now, own, false);
        }
        self.evict_absent_servers(now, &all);
    }

    /// An absence counts only while there is no [`Suspension`].
    fn evict_absent_servers(&mut self, now: Duration, all: &[AnnouncedServer]) {
        let mut before = std::mem::take(&mut self.companion.absent_since);
        if now > std::mem::replace(&mut self.companion.counted_at, now) + COUNT_GAP_MAX {
            before.clear();
        }
        self.companion.due = None;
        let expected = || all.iter().filter(|server| server.is_listed());
        let round_time = PROBE_TIME * expected().count() as u32;
        // A member whose own probes fail may be cut off, and then finds that out more slowly.
        let has_doubt =
            self.gossip.health() > 0 || expected().any(|server| server.companion == Some(State::Suspect));
        for server in all.iter().filter(|server| server.has_vanished()) {
            let Some(evict_after) = server.record.server.evict_after else { continue };
            if Suspension::of(all, server).is_some() {
                continue;
            }
            let since = before.get(server.id()).copied().unwrap_or(now);
            let end = since + evict_after.max(round_time);
            if end > now || has_doubt {
                self.companion.absent_since.insert(server.id().clone(), since);
                self.companion.due = Some(now + COUNT_INTERVAL);
            } else {
                self.evict_server(now, server);
            }
        }
    }

    fn evict_server(&mut self, now: Duration, server: &AnnouncedServer) {
        // An operator's drain must outlast the server's return.
        let is_drained =
            server.order.as_ref().is_some_and(|it| it.phase == OrderPhase::Leaving && it.by != BY_LEAVE);
        let by = if is_drained { "--evict-after, after a drain" } else { BY_ABSENCE };
        self.order_server(now, server.id().clone(), OrderPhase::Evicted, by);
    }

    fn order_server(&mut self, now: Duration, node: NodeId, phase: OrderPhase, by: &str) {
        let order = phase_order(node, phase, by);
        self.spread_order(now, order.key(), order.encode());
    }
}

/// No record of a replaced machine may override that of its replacement, however late it was written.
fn first_version(server: &Announcement) -> u64 {
    u64::from(server.name_turn) << 32
}

fn phase_order(node: NodeId, phase: OrderPhase, by: &str) -> Order {
    Order { node, store: STORE, phase, weight: None, by: by.to_owned() }
}
