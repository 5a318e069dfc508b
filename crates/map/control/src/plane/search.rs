//! Searches for nodes that are missing from the gossip group.
//!
//! A node is expected in the group while it has a node record, until it is drained or evicted. Gossip alone finds a
//! node again only if it crashed and comes back at the same address. It does not probe a node that left, and does not
//! know new addresses. So while a node is missing, this member contacts:
//!
//! - the seeds, resolved anew each time, because their names may resolve to other machines by now;
//! - the last gossip addresses of the missing nodes, because the seeds may be gone. A node stores them in its record
//!   file ([`ADDRESS_KEY_PREFIX`]), so they also help after the whole cluster was stopped.
//!
//! How often and how this member contacts them depends on its own state:
//!
//! - A member that is not ready, knows no living member or receives nothing sends a join request: a full exchange by
//!   stream. It repeats the request after [`ALONE_GAP_MIN`]. The pause doubles with each repeat, up to
//!   [`ALONE_GAP_MAX`].
//! - A ready member in a group sends one small datagram to each address where no living member is known. The whole
//!   group does so once in [`SEARCH_GAP`], because it is enough if one member finds the others.
//!
//! A ready member in a group sends nothing while no node is missing. A group of companions always searches for absent
//! seeds, because both sides of a split may have evicted each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ringway_gossip::{MemberView, State};
use ringway_topology::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Plane, PlaneOptions, SearchRules};
use crate::records::{ADDRESS_KEY_PREFIX, BOOTSTRAP_KEY, NodeRecord, OrderPhase, address};
use crate::servers::{AnnouncedServer, ends_with_return};
use crate::view::PlaneEvent;

/// The time in which a whole group searches for missing nodes once, however many members the group has.
pub const SEARCH_GAP: Duration = Duration::from_secs(1);
/// The first pause between two attempts of a member that is alone.
pub const ALONE_GAP_MIN: Duration = Duration::from_millis(250);
/// The longest pause between two attempts of a member that is alone.
pub const ALONE_GAP_MAX: Duration = Duration::from_secs(5);
/// The maximum number of remembered addresses that one attempt contacts, and the maximum number of seed addresses
/// that one attempt contacts while in a group.
pub const SEARCH_ADDRESSES_MAX: usize = 16;

/// The state of the search for missing nodes.
#[derive(Debug)]
pub(super) struct Search {
    rules: SearchRules,
    has_seeds: bool,
    /// The last gossip address of each other node.
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Whether members or node records have changed, so that a node may be missing.
    pub(super) is_stale: bool,
    /// The time of the next attempt; `None` while there is no reason to search.
    due: Option<Duration>,
    /// The next pause, while this member is alone.
    alone_gap: Duration,
    /// Whether the process has to resolve the seeds.
    needs_seeds: bool,
    /// The seed of the jitter.
    seed: u64,
    attempts: u64,
}

impl Search {
    /// The first attempt is due at once: a starting member has to find the others.
    pub(super) fn new(options: &PlaneOptions, now: Duration) -> Self {
        Self {
            rules: options.search,
            has_seeds: options.seeds_configured,
            addresses: BTreeMap::new(),
            is_stale: false,
            due: Some(now),
            alone_gap: ALONE_GAP_MIN,
            needs_seeds: false,
            seed: options.seed,
            attempts: 0,
        }
    }

    pub(super) fn due(&self) -> Option<Duration> {
        self.due
    }

    /// A random time between 0.5 and 1.5 times `gap`, so that members do not search in step.
    fn with_jitter(&self, gap: Duration) -> Duration {
        let random = xxh3_64_with_seed(&self.attempts.to_be_bytes(), self.seed) % 1_001;
        gap * (500 + random as u32) / 1_000
    }
}

/// Whether the restored records come from a member of a formed cluster.
pub(super) fn remembers_cluster(options: &PlaneOptions) -> bool {
    let is_evidence = |key: &str| key == BOOTSTRAP_KEY || key.starts_with(ADDRESS_KEY_PREFIX);
    options.search.cold_start && options.restored.iter().any(|(key, ..)| is_evidence(key))
}

impl Plane {
    /// Whether the process has to resolve the seeds now, and to pass the addresses with
    /// [`Command::Seeds`](super::Command::Seeds).
    pub fn poll_seeds(&mut self) -> bool {
        std::mem::take(&mut self.search.needs_seeds)
    }

    /// Nodes that are missing from the group, ascending. Suspected nodes count as missing if `include_suspects` is set.
    ///
    /// *Cost*: one pass over all members and node records.
    pub(super) fn missing(&self, include_suspects: bool) -> Vec<&NodeId> {
        let members: BTreeMap<&str, State> =
            self.gossip.members().map(|member| (member.id, member.state)).collect();
        let is_missing = |record: &&NodeRecord| {
            let state = members.get(record.id.as_str()).copied();
            let is_present =
                state == Some(State::Alive) || !include_suspects && state == Some(State::Suspect);
            !is_present && !self.is_expected_absent(record, state)
        };
        self.directory.nodes().filter(is_missing).map(|record| &record.id).collect()
    }

    /// Whether an absent node was ordered to leave, and so does not count as missing. A node that crashed during its
    /// drain does count, because it still has to hand over its partitions.
    fn is_expected_absent(&self, record: &NodeRecord, state: Option<State>) -> bool {
        match self.directory.order(&record.id).map(|order| order.phase) {
            Some(OrderPhase::Evicted) => true,
            Some(OrderPhase::Leaving) => state != Some(State::Dead),
            Some(OrderPhase::Active) | None => false,
        }
    }

    /// Whether this member has to join the group (again): it is not ready, receives nothing, or knows no living
    /// member.
    fn is_outside_group(&self) -> bool {
        !self.readiness.is_ready() || self.gossip.isolated_since().is_some() || self.is_alone()
    }

    /// Searches for missing nodes when it is time. Returns whether a join request was sent.
    pub(super) fn search_missing(&mut self, now: Duration) -> bool {
        if std::mem::take(&mut self.search.is_stale) && self.search.due.is_none() {
            // Wait before the first search: a node that has just disappeared is not back yet.
            self.search.due = Some(now + self.group_gap());
        }
        if self.search.due.is_none_or(|due| due > now) {
            return false;
        }
        let is_outside_group = self.is_outside_group();
        // Suspected nodes are searched for, too: such a node may already be back at another address.
        let mut missing: Vec<NodeId> = self.missing(true).into_iter().cloned().collect();
        missing.extend(self.returning_servers(is_outside_group));
        let watches_seeds = self.search.has_seeds && crate::servers::is_group(&self.settings);
        let must_search = match is_outside_group {
            true => self.search.has_seeds || !missing.is_empty(),
            false => self.search.rules.in_company && (watches_seeds || !missing.is_empty()),
        };
        if !must_search {
            self.search.due = None;
            self.search.alone_gap = ALONE_GAP_MIN;
            return false;
        }
        let is_first = self.search.attempts == 0;
        self.search.attempts += 1;
        self.search.needs_seeds = self.search.has_seeds;
        let gap = if is_outside_group {
            let gap = self.search.alone_gap;
            self.search.alone_gap = (gap * 2).min(ALONE_GAP_MAX);
            self.search.with_jitter(gap)
        } else {
            self.search.alone_gap = ALONE_GAP_MIN;
            self.group_gap()
        };
        self.search.due = Some(now + gap);
        self.stats.searches += 1;
        // A starting member contacts its seeds first. Usually one of them answers, which is enough.
        if is_first && self.search.has_seeds {
            return false;
        }
        let last_addresses = self.last_addresses(&missing);
        self.contact_members(now, &last_addresses);
        is_outside_group && !last_addresses.is_empty()
    }

    /// The servers that may have returned, if this member reaches no other companion. The seeds may have left, too.
    fn returning_servers(&self, is_outside_group: bool) -> Vec<NodeId> {
        let all = self
            .announced_servers()
            .filter(|all| is_outside_group || !all.iter().any(AnnouncedServer::has_companion));
        let may_return = |server: &&AnnouncedServer| server.order.iter().any(ends_with_return);
        all.iter().flatten().filter(may_return).map(|server| server.id().clone()).collect()
    }

    fn group_gap(&self) -> Duration {
        let is_alive = |member: &MemberView<'_>| member.state == State::Alive;
        let members = self.gossip.members().filter(is_alive).count();
        // A member that has left does not count itself.
        self.search.with_jitter(SEARCH_GAP * members.max(1) as u32)
    }

    /// The last addresses of the missing nodes. If there are many, each attempt takes the next part of them.
    fn last_addresses(&self, missing: &[NodeId]) -> Vec<SocketAddr> {
        if missing.is_empty() || !self.search.rules.remembered {
            return Vec::new();
        }
        let start = self.search.attempts as usize * SEARCH_ADDRESSES_MAX % missing.len();
        let rotated = missing.iter().cycle().skip(start).take(missing.len());
        rotated.filter_map(|id| self.search.addresses.get(id).copied()).take(SEARCH_ADDRESSES_MAX).collect()
    }

    /// Contacts members at these addresses, to which the seeds resolved.
    pub(super) fn contact_seeds(&mut self, now: Duration, addresses: &[SocketAddr]) {
        if self.is_outside_group() {
            return self.contact_members(now, addresses);
        }
        let start = self.search.attempts as usize % addresses.len().max(1);
        let rotated = addresses.iter().copied().cycle().skip(start).take(addresses.len());
        let batch: Vec<SocketAddr> = rotated.take(SEARCH_ADDRESSES_MAX).collect();
        self.contact_members(now, &batch);
    }

    fn contact_members(&mut self, now: Duration, addresses: &[SocketAddr]) {
        if self.is_outside_group() {
            self.gossip.join(now, addresses);
        } else {
            self.gossip.search_members_at(addresses);
        }
    }
}

// Remembered addresses.
impl Plane {
    /// Records the gossip address of a node.
    pub(super) fn remember_address(&mut self, id: &str) {
        let Some(member) = self.gossip.member(id).filter(|_| *id != *self.identity.id) else { return };
        let Some(record) = NodeId::new(id).ok().and_then(|id| self.directory.node(&id)) else { return };
        let (id, address) = (record.id.clone(), member.addr);
        self.records_changed |= self.search.addresses.insert(id, address) != Some(address);
    }

    /// Restores an address from the record file. Addresses are not gossiped as records.
    pub(super) fn restore_address(&mut self, key: &str, value: &[u8]) {
        match address::decode(key, value) {
            Ok((id, _)) if *id.as_str() == *self.identity.id => {}
            Ok((id, address)) => {
                self.search.addresses.insert(id, address);
            }
            Err(problem) => {
                self.stats.records_refused += 1;
                self.emit(PlaneEvent::RecordRefused { key: key.to_owned(), problem });
            }
        }
    }

    /// The addresses for the record file. Only a member that knew the whole cluster stores them, because its next
    /// process takes stored addresses as proof that the whole cluster was known.
    pub(super) fn remembered_addresses(&self) -> Vec<(String, u64, Vec<u8>)> {
        if !self.readiness.is_ready() && !self.gate.remembers_cluster() {
            return Vec::new();
        }
        let addresses = self.search.addresses.iter().filter(|(id, _)| self.directory.knows_node(id));
        addresses.map(|(id, at)| (address::key(id), 1, address::encode(*at))).collect()
    }
}
