//! The member table: this member's belief about every member, and the order of probing.

mod index;
mod packed;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ringway_base::Rng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::index::{Index, reserve_one};
use self::packed::{Names, PackedMember};
use crate::MEMBERS_MAX;
use crate::anti_entropy::Sums;
use crate::event::{Identity, MemberView, State};
use crate::suspicion::{SuspectShare, Suspicion};
use crate::wire::{BUCKETS, Update};

/// Largest number of forgotten members whose last evidence is remembered, so that old packets cannot list these members
/// again.
const TOMBSTONES_MAX: usize = 65_536;
/// Hash seed of member ids in a digest. Record keys use another seed.
const MEMBER_DOMAIN: u64 = 1;

/// The index of a member in the table. It is valid while the member is listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slot(u32);

/// The slot of this member itself.
pub(crate) const SELF: Slot = Slot(0);

/// Evidence about a member. The fields are declared in the order in which they are compared: a restart outweighs
/// everything, a refutation outweighs every state of the same generation, and otherwise the later state wins. Evidence
/// only ever grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Evidence {
    pub(crate) generation: u64,
    pub(crate) incarnation: u64,
    pub(crate) state: State,
}

impl From<&Update<'_>> for Evidence {
    fn from(update: &Update<'_>) -> Self {
        Self { generation: update.generation, incarnation: update.incarnation, state: update.state }
    }
}

/// The new belief about a member.
#[derive(Debug)]
pub(crate) struct Belief {
    pub(crate) evidence: Evidence,
    pub(crate) addr: SocketAddr,
    /// The member that suspects this one or declared it dead.
    pub(crate) by: Option<Arc<str>>,
}

/// A member of the table, unpacked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Member<'a> {
    pub(crate) id: &'a str,
    pub(crate) addr: SocketAddr,
    pub(crate) evidence: Evidence,
    /// The time at which the member entered the believed state, to the millisecond.
    pub(crate) since: Duration,
    /// The id of the member that suspects this one or declared it dead; if there is none, the same as `id`.
    pub(crate) by: &'a str,
}

impl<'a> Member<'a> {
    pub(crate) fn state(&self) -> State {
        self.evidence.state
    }

    pub(crate) fn is_live(&self) -> bool {
        is_live(self.evidence.state)
    }

    pub(crate) fn update(&self) -> Update<'a> {
        let Evidence { generation, incarnation, state } = self.evidence;
        let by = if has_accuser(state) { self.by } else { "" };
        Update { id: self.id, generation, incarnation, state, addr: self.addr, by }
    }

    fn view(&self) -> MemberView<'a> {
        let Evidence { generation, incarnation, state } = self.evidence;
        MemberView { id: self.id, addr: self.addr, generation, incarnation, state, since: self.since }
    }

    pub(crate) fn digest_hash(&self) -> u64 {
        digest_hash(self.id, self.evidence)
    }

    pub(crate) fn key_hash(&self) -> u64 {
        key_hash(self.id)
    }
}

fn is_live(state: State) -> bool {
    matches!(state, State::Alive | State::Suspect)
}

/// Whether a member in this state is suspected or was declared dead by another member.
fn has_accuser(state: State) -> bool {
    matches!(state, State::Suspect | State::Dead)
}

/// The hash that a member adds to the digest. Suspects count as alive, because a suspicion soon ends by itself. The
/// hash of dead and departed members is 0: different members forget them at different times, and that difference is not
/// worth a repair.
fn digest_hash(id: &str, evidence: Evidence) -> u64 {
    if !is_live(evidence.state) {
        return 0;
    }
    let seed = evidence.generation.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ evidence.incarnation;
    xxh3_64_with_seed(id.as_bytes(), seed)
}

fn key_hash(id: &str) -> u64 {
    xxh3_64_with_seed(id.as_bytes(), MEMBER_DOMAIN)
}

/// All members known.
///
/// *Cost*: O(log n) to find a member by id, O(n) to list all, O(1) for the rest. On a 64-bit machine a member takes the
/// bytes of its name and 44 more, plus up to an eighth while tables grow, plus about 30 bytes for an IPv6 address.
/// The table is that small because simulations run ten thousand members on one machine, and each of these knows all
/// others.
#[derive(Debug)]
pub(crate) struct Members {
    slots: Vec<PackedMember>,
    names: Names,
    index: Index,
    /// IPv6 addresses, for which a packed member has no space.
    ipv6_addrs: BTreeMap<Slot, Ipv6Addr>,
    /// For each suspect or dead member, the member that suspects it or declared it dead.
    accusers: BTreeMap<Slot, Arc<str>>,
    suspicions: BTreeMap<Slot, Suspicion>,
    free: Vec<Slot>,
    /// The other members that are alive or suspect, in random order. The members before `cursor` have already been
    /// probed in this round.
    live: Vec<Slot>,
    cursor: usize,
    /// The other members that are dead or have left.
    not_live: Vec<Slot>,
    tombstones: BTreeMap<Arc<str>, Evidence>,
    tombstone_order: VecDeque<Arc<str>>,
}

impl Members {
    /// Creates a table that holds only this member, alive.
    pub(crate) fn new(identity: &Identity, now: Duration, sums: &mut Sums) -> Self {
        let mut members = Self {
            slots: Vec::new(),
            names: Names::default(),
            index: Index::default(),
            ipv6_addrs: BTreeMap::new(),
            accusers: BTreeMap::new(),
            suspicions: BTreeMap::new(),
            free: Vec::new(),
            live: Vec::new(),
            cursor: 0,
            not_live: Vec::new(),
            tombstones: BTreeMap::new(),
            tombstone_order: VecDeque::new(),
        };
        let evidence = Evidence { generation: identity.generation, incarnation: 0, state: State::Alive };
        members.put(SELF, &identity.id, Belief { evidence, addr: identity.addr, by: None }, now, sums);
        members
    }

    pub(crate) fn find(&self, id: &str) -> Option<Slot> {
        self.index.with_key(key_hash(id)).find(|slot| self.name(*slot) == id)
    }

    pub(crate) fn at(&self, slot: Slot) -> Option<Member<'_>> {
        let packed = self.slots.get(slot.0 as usize).filter(|packed| !packed.is_vacant())?;
        let (id, evidence) = (self.names.of(packed), packed.evidence());
        let accuser = || self.accusers.get(&slot).map(|by| &**by);
        let by = has_accuser(evidence.state).then(accuser).flatten().unwrap_or(id);
        Some(Member { id, addr: self.addr(slot, packed), evidence, since: packed.since(), by })
    }

    /// The suspicion against a member, if it is suspect.
    pub(crate) fn suspicion(&self, slot: Slot) -> Option<&Suspicion> {
        self.suspicions.get(&slot)
    }

    pub(crate) fn suspicion_mut(&mut self, slot: Slot) -> Option<&mut Suspicion> {
        self.suspicions.get_mut(&slot)
    }

    /// Begins a suspicion. It ends when the belief about the member changes.
    pub(crate) fn suspect(&mut self, slot: Slot, suspicion: Suspicion) {
        self.suspicions.insert(slot, suspicion);
    }

    /// Replaces the accuser that this member names to other members.
    pub(crate) fn set_accuser(&mut self, slot: Slot, by: Arc<str>) {
        self.accusers.insert(slot, by);
    }

    fn name(&self, slot: Slot) -> &str {
        self.slots.get(slot.0 as usize).map_or("", |packed| self.names.of(packed))
    }

    fn addr(&self, slot: Slot, packed: &PackedMember) -> SocketAddr {
        let ipv6 = packed.is_ipv6().then(|| self.ipv6_addrs.get(&slot)).flatten();
        let ip = ipv6.map_or(IpAddr::V4(packed.ip), |ip| IpAddr::V6(*ip));
        SocketAddr::new(ip, packed.port)
    }

    fn set_addr(&mut self, slot: Slot, addr: SocketAddr) {
        let packed = &mut self.slots[slot.0 as usize];
        packed.port = addr.port();
        packed.set_ipv6(addr.is_ipv6());
        match addr.ip() {
            IpAddr::V4(ip) => {
                packed.ip = ip;
                self.ipv6_addrs.remove(&slot);
            }
            IpAddr::V6(ip) => drop(self.ipv6_addrs.insert(slot, ip)),
        }
    }

    /// Fills the vacant slot `slot`, or appends it.
    fn put(&mut self, slot: Slot, id: &str, belief: Belief, now: Duration, sums: &mut Sums) {
        let mut packed = PackedMember::vacant();
        packed.set_evidence(belief.evidence);
        packed.set_since(now);
        self.names.append(&mut packed, id);
        if slot.0 as usize == self.slots.len() {
            reserve_one(&mut self.slots);
            self.slots.push(packed);
        } else {
            self.slots[slot.0 as usize] = packed;
        }
        self.set_addr(slot, belief.addr);
        self.update_accuser(slot, belief.evidence.state, belief.by);
        self.index.insert(key_hash(id), slot);
        sums.change(key_hash(id), 0, digest_hash(id, belief.evidence));
    }

    fn update_accuser(&mut self, slot: Slot, state: State, by: Option<Arc<str>>) {
        match by.filter(|_| has_accuser(state)) {
            Some(by) => drop(self.accusers.insert(slot, by)),
            None => drop(self.accusers.remove(&slot)),
        }
    }

    /// All listed members, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Member<'_>> {
        self.slots().filter_map(|slot| self.at(slot))
    }

    fn slots(&self) -> impl Iterator<Item = Slot> {
        let listed = self.slots.iter().enumerate().filter(|(_, packed)| !packed.is_vacant());
        listed.map(|(index, _)| Slot(index as u32))
    }

    pub(crate) fn views(&self) -> impl Iterator<Item = MemberView<'_>> {
        self.iter().map(|member| member.view())
    }

    pub(crate) fn view(&self, id: &str) -> Option<MemberView<'_>> {
        self.at(self.find(id)?).map(|member| member.view())
    }

    /// The number of listed members, including this one.
    pub(crate) fn count(&self) -> usize {
        self.live.len() + self.not_live.len() + 1
    }

    /// The number of members that are alive or suspect, including this one.
    pub(crate) fn live_count(&self) -> usize {
        self.live.len() + 1
    }

    /// What the share of suspects among the members says about the network. *Cost*: O(1).
    pub(crate) fn suspect_share(&self) -> SuspectShare {
        SuspectShare::of(self.suspicions.len(), self.live_count())
    }

    /// All members with the hashes of their ids, bucket by bucket.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (u64, Slot)> {
        (0..BUCKETS).flat_map(|bucket| self.in_bucket(bucket))
    }

    /// The members in a bucket of the digest, with the hashes of their ids.
    pub(crate) fn in_bucket(&self, bucket: usize) -> impl Iterator<Item = (u64, Slot)> {
        self.index.in_bucket(bucket).map(|slot| (key_hash(self.name(slot)), slot))
    }

    /// The members whose ids have this hash.
    pub(crate) fn with_key(&self, key: u64) -> impl Iterator<Item = Slot> {
        self.index.with_key(key).filter(move |slot| key_hash(self.name(*slot)) == key)
    }

    /// The slot at a random position of the table, whether it is in use or vacant.
    pub(crate) fn any_slot(&self, rng: &mut Rng) -> Slot {
        Slot(rng.index(self.slots.len()) as u32)
    }

    pub(crate) fn live(&self) -> &[Slot] {
        &self.live
    }

    /// Whether this evidence about an unlisted member is no newer than the last evidence before the member was
    /// forgotten.
    pub(crate) fn is_outdated(&self, id: &str, evidence: Evidence) -> bool {
        self.tombstones.get(id).is_some_and(|last| evidence <= *last)
    }

    /// Adds a member. Returns `None` if the table is full.
    pub(crate) fn insert(
        &mut self,
        update: &Update<'_>,
        now: Duration,
        rng: &mut Rng,
        sums: &mut Sums,
    ) -> Option<Slot> {
        if self.count() >= MEMBERS_MAX {
            return None;
        }
        // The id stays in `tombstone_order`. If the member is forgotten again, the id is there twice, and the
        // evidence is dropped when the first of the two is removed.
        self.tombstones.remove(update.id);
        let slot = self.free.pop().unwrap_or(Slot(self.slots.len() as u32));
        let by = (!update.by.is_empty()).then(|| Arc::from(update.by));
        let belief = Belief { evidence: update.into(), addr: update.addr, by };
        self.put(slot, update.id, belief, now, sums);
        self.add_to_list(slot, is_live(update.state), rng);
        Some(slot)
    }

    /// Replaces the belief about a listed member. This ends any suspicion against that member.
    pub(crate) fn set(&mut self, slot: Slot, belief: Belief, now: Duration, rng: &mut Rng, sums: &mut Sums) {
        let Belief { evidence, addr, by } = belief;
        let Some(member) = self.at(slot) else { return };
        let known = member.evidence;
        debug_assert!(evidence > known || slot == SELF, "evidence only grows");
        let (was_live, live) = (member.is_live(), is_live(evidence.state));
        sums.change(member.key_hash(), member.digest_hash(), digest_hash(member.id, evidence));
        let packed = &mut self.slots[slot.0 as usize];
        if evidence.state != known.state || evidence.generation != known.generation {
            packed.set_since(now);
        }
        packed.set_evidence(evidence);
        self.suspicions.remove(&slot);
        self.set_addr(slot, addr);
        self.update_accuser(slot, evidence.state, by);
        if slot != SELF && was_live != live {
            self.remove_from_list(slot, was_live);
            self.add_to_list(slot, live, rng);
        }
    }

    /// Stops listing a dead or departed member, and remembers its last evidence.
    pub(crate) fn forget(&mut self, slot: Slot, sums: &mut Sums) -> Option<Arc<str>> {
        let member = self.at(slot).filter(|member| !member.is_live())?;
        let (id, evidence, key): (Arc<str>, _, _) = (member.id.into(), member.evidence, member.key_hash());
        sums.change(key, member.digest_hash(), 0);
        self.remove_from_list(slot, false);
        self.index.remove(key, slot);
        self.names.forget(&self.slots[slot.0 as usize]);
        self.slots[slot.0 as usize] = PackedMember::vacant();
        if self.names.needs_compaction() {
            self.names.compact(&mut self.slots);
        }
        self.ipv6_addrs.remove(&slot);
        self.accusers.remove(&slot);
        self.free.push(slot);
        if self.tombstones.insert(id.clone(), evidence).is_none() {
            self.tombstone_order.push_back(id.clone());
        }
        while self.tombstone_order.len() > TOMBSTONES_MAX {
            if let Some(oldest) = self.tombstone_order.pop_front() {
                self.tombstones.remove(&oldest);
            }
        }
        Some(id)
    }

    /// The next member to probe. Every member comes once, in random order; then the next round begins in a new order.
    ///
    /// *Source*: SWIM, section 4.3, "round-robin probe target selection". *Cost*: O(1), amortised.
    pub(crate) fn next_probe(&mut self, rng: &mut Rng) -> Option<Slot> {
        if self.cursor >= self.live.len() {
            self.cursor = 0;
            for last in (1..self.live.len()).rev() {
                let other = rng.index(last + 1);
                self.swap_live(last, other);
            }
        }
        let slot = self.live.get(self.cursor).copied()?;
        self.cursor += 1;
        Some(slot)
    }

    /// Draws up to `count` different live members, but never `excluded`.
    pub(crate) fn sample(&self, count: usize, excluded: Option<Slot>, rng: &mut Rng) -> Vec<Slot> {
        self.draw(count, excluded, rng, |_| true)
    }

    /// Like [`sample`](Self::sample), but draws suspects only if too few others were drawn. A message to a suspect may
    /// be lost, and the suspect's silence would prove nothing.
    pub(crate) fn sample_unsuspected_first(
        &self,
        count: usize,
        excluded: Option<Slot>,
        rng: &mut Rng,
    ) -> Vec<Slot> {
        self.draw(count, excluded, rng, |slot| self.suspicion(slot).is_none())
    }

    /// Draws members at random. Members that satisfy `is_better` come first. *Cost*: a bounded number of draws.
    fn draw(
        &self,
        count: usize,
        excluded: Option<Slot>,
        rng: &mut Rng,
        is_better: impl Fn(Slot) -> bool,
    ) -> Vec<Slot> {
        let (mut out, mut others) = (Vec::with_capacity(count), Vec::new());
        if self.live.is_empty() {
            return out;
        }
        // In a small table, walk from a random start. In a large table, draw a new random position each time.
        let is_small = count * 2 >= self.live.len();
        let start = rng.index(self.live.len());
        for step in 0..self.live.len().min(count * SAMPLE_DRAWS) {
            if out.len() == count {
                break;
            }
            let index = if is_small { (start + step) % self.live.len() } else { rng.index(self.live.len()) };
            let slot = self.live[index];
            if Some(slot) == excluded || out.contains(&slot) || others.contains(&slot) {
                continue;
            }
            if is_better(slot) {
                out.push(slot);
            } else {
                others.push(slot);
            }
        }
        let missing = count - out.len();
        out.extend(others.into_iter().take(missing));
        out
    }

    /// Draws a random dead member. Members that have left are not drawn. *Cost*: a bounded number of draws.
    pub(crate) fn sample_dead(&self, rng: &mut Rng) -> Option<Slot> {
        (0..self.not_live.len().min(SAMPLE_DRAWS))
            .map(|_| self.not_live[rng.index(self.not_live.len())])
            .find(|slot| self.at(*slot).is_some_and(|member| member.state() == State::Dead))
    }

    fn list_index(&self, slot: Slot) -> usize {
        self.slots[slot.0 as usize].list_index as usize
    }

    fn set_list_index(&mut self, slot: Slot, index: usize) {
        self.slots[slot.0 as usize].list_index = index as u32;
    }

    fn add_to_list(&mut self, slot: Slot, live: bool, rng: &mut Rng) {
        let list = if live { &mut self.live } else { &mut self.not_live };
        let index = list.len();
        reserve_one(list);
        list.push(slot);
        self.set_list_index(slot, index);
        if live {
            // Insert the member at random among those not yet probed, so that it is probed in this round.
            let other = self.cursor + rng.index(index + 1 - self.cursor.min(index));
            self.swap_live(index, other.min(index));
        }
    }

    fn remove_from_list(&mut self, slot: Slot, live: bool) {
        let list_index = self.list_index(slot);
        if !live {
            self.not_live.swap_remove(list_index);
            if let Some(moved) = self.not_live.get(list_index).copied() {
                self.set_list_index(moved, list_index);
            }
            return;
        }
        let mut gap = list_index;
        if list_index < self.cursor {
            // Fill the gap with the last probed member, so that no unprobed member is skipped.
            self.cursor -= 1;
            self.swap_live(list_index, self.cursor);
            gap = self.cursor;
        }
        let last = self.live.len() - 1;
        self.swap_live(gap, last);
        self.live.pop();
    }

    fn swap_live(&mut self, a: usize, b: usize) {
        self.live.swap(a, b);
        for index in [a, b] {
            self.set_list_index(self.live[index], index);
        }
    }

    /// Panics if the lists contradict each other. For tests. *Cost*: O(n).
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.slots().count(), self.count(), "each member is in one list");
        assert_eq!(self.keys().count(), self.count(), "each member is in the index");
        assert!(self.cursor <= self.live.len());
        for (list, live) in [(&self.live, true), (&self.not_live, false)] {
            for (index, slot) in list.iter().enumerate() {
                let member = self.at(*slot).expect("listed members exist");
                assert_eq!((self.list_index(*slot), member.is_live()), (index, live), "{}", member.id);
                assert_eq!(self.find(member.id), Some(*slot));
                let suspected = self.suspicion(*slot).is_some();
                assert_eq!(suspected, member.state() == State::Suspect, "{}", member.id);
            }
        }
        let in_state = |of: fn(State) -> bool| self.iter().filter(|member| of(member.state())).count();
        assert_eq!(self.suspicions.len(), in_state(|state| state == State::Suspect));
        assert!(self.accusers.len() <= in_state(has_accuser));
        assert_eq!(self.ipv6_addrs.len(), self.iter().filter(|member| member.addr.is_ipv6()).count());
    }

    /// Size of the table on the heap, in bytes, without suspicions and tombstones.
    #[cfg(test)]
    fn heap_bytes(&self) -> usize {
        let lists = self.free.capacity() + self.live.capacity() + self.not_live.capacity();
        self.slots.capacity() * size_of::<PackedMember>()
            + lists * size_of::<Slot>()
            + self.names.heap_bytes()
            + self.index.heap_bytes()
    }
}

/// Number of draws per requested member. After that, a sample may return fewer members.
const SAMPLE_DRAWS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn table(others: usize) -> (Members, Rng, Sums) {
        let (mut rng, mut sums) = (Rng::new(1), Sums::default());
        let addr = "10.0.0.1:1".parse().unwrap();
        let me = Identity { id: "me".into(), generation: 1, addr };
        let mut members = Members::new(&me, Duration::ZERO, &mut sums);
        for i in 0..others {
            let id = format!("m{i}");
            let update = Update { id: &id, generation: 1, incarnation: 0, state: State::Alive, addr, by: "" };
            members.insert(&update, Duration::ZERO, &mut rng, &mut sums).unwrap();
        }
        (members, rng, sums)
    }

    #[test]
    fn swim_4_3_each_member_is_probed_once_a_round_despite_deaths() {
        let (mut members, mut rng, mut sums) = table(50);
        for round in 0..5 {
            let mut probed = Vec::new();
            for step in 0..50 - round {
                let slot = members.next_probe(&mut rng).unwrap();
                assert!(!probed.contains(&slot), "round {round}");
                probed.push(slot);
                if step == 20 {
                    let dying = probed[3];
                    let member = members.at(dying).unwrap();
                    let (mut evidence, addr) = (member.evidence, member.addr);
                    evidence.state = State::Dead;
                    let belief = Belief { evidence, addr, by: None };
                    members.set(dying, belief, Duration::ZERO, &mut rng, &mut sums);
                    members.check_invariants();
                }
            }
        }
    }

    #[test]
    fn member_table_takes_at_most_64_bytes_per_member() {
        // Measure several sizes, because growing tables leave space unused. The names have ten bytes, such as
        // `node-00042`.
        for count in [1_000, 5_000, 10_000, 16_000] {
            let (mut rng, mut sums) = (Rng::new(1), Sums::default());
            let me = Identity { id: "me".into(), generation: 1, addr: "10.0.0.1:1".parse().unwrap() };
            let mut members = Members::new(&me, Duration::ZERO, &mut sums);
            let empty = members.heap_bytes();
            for i in 0..count {
                let id = format!("node-{i:05}");
                let addr = SocketAddr::from(([10, 0, (i >> 8) as u8, i as u8], 7946));
                let update =
                    Update { id: &id, generation: 1, incarnation: 0, state: State::Alive, addr, by: "" };
                members.insert(&update, Duration::ZERO, &mut rng, &mut sums).unwrap();
            }
            let each = (members.heap_bytes() - empty) as f64 / f64::from(count);
            assert!(each <= 64.0, "{each} bytes for each of {count}");
            members.check_invariants();
        }
    }

    #[test]
    fn names_and_addresses_survive_the_removal_of_other_members() {
        let (mut members, mut rng, mut sums) = table(2_000);
        let addr = |i: usize| match i % 2 {
            0 => SocketAddr::from(([10, 1, (i >> 8) as u8, i as u8], 7)),
            _ => SocketAddr::from((Ipv6Addr::from(i as u128 + (1 << 100)), 8)),
        };
        for i in 0..2_000 {
            let slot = members.find(&format!("m{i}")).unwrap();
            let state = if i % 3 == 0 { State::Alive } else { State::Dead };
            let evidence = Evidence { generation: 2, incarnation: i as u64, state };
            let belief = Belief { evidence, addr: addr(i), by: Some("judge".into()) };
            members.set(slot, belief, Duration::from_secs(9), &mut rng, &mut sums);
            let expected = if i % 3 == 0 { format!("m{i}") } else { "judge".into() };
            assert_eq!(members.at(slot).unwrap().by, expected);
            if state == State::Dead {
                members.forget(slot, &mut sums).unwrap();
            }
        }
        members.check_invariants();
        assert!(members.names.heap_bytes() < 8_000, "holes were closed");
        for i in 0..2_000 {
            let found = members.find(&format!("m{i}")).and_then(|slot| members.at(slot));
            let expected = (i % 3 == 0).then(|| (addr(i), Duration::from_secs(9)));
            assert_eq!(found.map(|member| (member.addr, member.since)), expected, "m{i}");
        }
    }

    #[test]
    fn random_member_sample_has_no_duplicates_and_no_excluded_member() {
        let (members, mut rng, _) = table(40);
        for _ in 0..200 {
            let excluded = members.live()[rng.index(40)];
            let sample = members.sample(3, Some(excluded), &mut rng);
            assert_eq!(sample.len(), 3);
            assert!(!sample.contains(&excluded));
            assert!(sample[0] != sample[1] && sample[1] != sample[2] && sample[0] != sample[2]);
        }
        assert_eq!(members.sample(100, None, &mut rng).len(), 40);
    }
}
