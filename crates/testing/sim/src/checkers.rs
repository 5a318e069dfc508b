//! The rules that no run may violate, checked independently of the workload and the faults.
//!
//! Checkers observe which claims engines decide, which entries stores apply, which writes nodes acknowledge and what
//! clients read. They do not know the causes of what they observe, and they change nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ringway_ownership::{Claim, Entry, Op, Position};
use ringway_topology::{Epoch, Owner, Partition};

use crate::history::{Fate, KeyHistory};
use crate::network::ProcessIndex;
use crate::store::{AppliedEntry, Key, Value, Verdict};

texts! {
    /// A rule that a run can violate.
    pub enum Rule, about {
        OneClaim = "two decided claims of one partition and epoch differ",
        /// This includes an acknowledged write that was not applied at the position that the primary reported.
        OneLog = "two stores applied different entries at one place of the log",
        OnceOnly = "one request was evaluated at two places of the log",
        NothingLost = "an acknowledged write is not in the log of a primary that serves",
        NothingStale = "a read did not see what was acknowledged before it began",
        StalerThanSaid = "an `any` read was staler than the node said",
        SessionWentBack = "a client read an older state than its session had seen",
        Linearizable = "no sequential order explains what clients saw of a key",
        DiskContract = "the protocol submitted a change that the contract of its disk forbids",
        Alarm = "the protocol itself detected an inconsistency",
        EveryWriteAnswered = "an accepted write got no response, or got two",
        Convergence = "after the last fault the cluster did not come to rest within the bound",
        Progress = "events repeat without end while virtual time stands still",
        OnePrimary = "two nodes acknowledged writes of one partition at one epoch",
        EpochsGrow = "the epoch of a partition decreased at a member that had not restarted",
        EqualMaps = "two members with the same knowledge have different maps",
        Overflow = "a queue passed its maximum, or something was dropped at a bound",
        FalseDeath = "a healthy member's map shows a node as dead that has also been healthy for a while",
        Untold = "a healthy member's map does not show that a node is dead",
        RoomIsUsed = "a primary with a full disk refused a write while most owners had space",
        Unserved = "a partition was not served for long although one of its owners reached a quorum",
        Overload = "an overloaded cluster served too little, changed a primary, or did not return to full service",
        Assertion = "an assertion in the code failed",
        ElectionStorm = "a recovery took two or more elections for each partition that lacked a primary",
    }
}

/// A member must not consider a node dead when both have been healthy for this long.
pub(crate) const DEATH_GRACE: Duration = Duration::from_secs(5);
/// All healthy members must know that a node is dead when it has been away for this long.
pub(crate) const DEATH_KNOWN_WITHIN: Duration = Duration::from_secs(15);

/// A node whose disk has been full for this long must have handed over its partitions, if other owners have free space.
pub const HANDED_OVER_WITHIN: Duration = Duration::from_secs(5);

/// Which state of a member an epoch comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Follows {
    /// The claim that the member's engine follows.
    Claim,
    /// The map by which the member routes.
    Map,
}

/// The source of an observed epoch. After a restart, a member may follow lower epochs than before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EpochSource {
    /// The member.
    pub index: ProcessIndex,
    /// Number of the member's starts.
    pub generation: u64,
    /// Claim or map.
    pub what: Follows,
}

/// What a member knows, and the map it has computed from that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapObservation {
    /// The member.
    pub index: ProcessIndex,
    /// Hash of all records and living members that the member knows.
    pub state_hash: u64,
    /// Digest of the member's map.
    pub map: u64,
}

/// Longest time until a member's map reflects a change of its knowledge. It covers the longest debounce, the shortest
/// time between two maps that differ in claims only, and the delay of timers.
pub const MAP_LAG_MAX: Duration = Duration::from_secs(1);

/// A violated rule, with time and description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// When, in world time.
    pub at: Duration,
    /// What happened.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:?}: {}", self.rule, self.at, self.what)
    }
}

/// The result of a check. Only the first violation of a run is reported, because later ones may follow from it.
type Checked = Result<(), (Rule, String)>;

/// Everything that was observed in one run.
#[derive(Debug, Default)]
pub struct Checkers {
    claims: BTreeMap<(Partition, Epoch), Arc<Claim>>,
    logs: BTreeMap<Partition, CommittedLog>,
    histories: BTreeMap<(Partition, Key), KeyHistory>,
    acknowledging: BTreeMap<(Partition, Epoch), Owner>,
    /// By member, source and partition: the member's number of starts, and the last epoch since the last start.
    followed: BTreeMap<(ProcessIndex, Follows, Partition), (u64, Epoch)>,
    /// By member: the hash of its knowledge, and the time since which that hash is unchanged.
    known_since: BTreeMap<ProcessIndex, (u64, Duration)>,
    violation: Option<Violation>,
    /// Number of acknowledged writes.
    pub acknowledged: u64,
    /// Number of answered reads.
    pub reads: u64,
}

/// Entries that stores have applied, and therefore consider committed.
#[derive(Debug, Default)]
struct CommittedLog {
    /// By seq.
    entries: BTreeMap<u64, Arc<Entry>>,
    /// Log position at which each request was evaluated, by router and counter.
    evaluated: BTreeMap<(u128, u64), u64>,
    /// When clients received acknowledgements, and the highest acknowledged seq at that time; both ascend.
    acknowledged: Vec<(Duration, u64)>,
}

impl Checkers {
    /// The first violation.
    #[must_use]
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Records a violation. Only the first one is kept.
    pub fn violated(&mut self, at: Duration, rule: Rule, what: impl Into<String>) {
        if self.violation.is_none() {
            self.violation = Some(Violation { rule, at, what: what.into() });
        }
    }

    /// Records that a member considers this claim decided.
    pub fn decided(&mut self, at: Duration, claim: &Arc<Claim>) {
        let known = self.claims.entry((claim.partition, claim.epoch)).or_insert_with(|| claim.clone());
        if known != claim {
            let what = format!("{} and {} are both decided", show_claim(known), show_claim(claim));
            self.violated(at, Rule::OneClaim, what);
        }
    }

    /// The decided claims of a partition, ascending.
    pub(crate) fn claims_of(&self, partition: Partition) -> impl DoubleEndedIterator<Item = &Arc<Claim>> {
        self.claims.range((partition, Epoch(0))..=(partition, Epoch(u64::MAX))).map(|(_, claim)| claim)
    }

    /// Records that a store applied an entry.
    pub fn applied(&mut self, at: Duration, owner: &Owner, application: &AppliedEntry) {
        let log = self.logs.entry(application.partition).or_default();
        if let Err((rule, what)) = log.applied(owner, application) {
            self.violated(at, rule, what);
        }
    }

    /// Checks a write for which a primary reported success: it must have been applied at the reported position.
    pub fn answered(&mut self, at: Duration, partition: Partition, verdict: Verdict, value: Value) {
        let Verdict::Put { version } = verdict else { return };
        let entry = self.logs.get(&partition).and_then(|log| log.entries.get(&version));
        let holds = |entry: &Arc<Entry>| match &entry.op {
            Op::Write { payload, .. } => payload.windows(8).any(|bytes| bytes == value.to_le_bytes()),
            Op::Empty => false,
        };
        if !entry.is_some_and(holds) {
            self.violated(
                at,
                Rule::OneLog,
                format!("value {value} is acknowledged at {version} and was not applied there"),
            );
        }
    }

    /// Records that a node acknowledged a write that it had accepted at this epoch.
    pub fn acknowledges(&mut self, at: Duration, partition: Partition, epoch: Epoch, owner: &Owner) {
        let first = self.acknowledging.entry((partition, epoch)).or_insert_with(|| owner.clone());
        if first != owner {
            let what = format!(
                "{} and {} both acknowledge writes of partition {partition} at e{epoch}",
                show(first),
                show(owner)
            );
            self.violated(at, Rule::OnePrimary, what);
        }
    }

    /// Records that a member follows this epoch of a partition.
    pub fn follows(&mut self, at: Duration, source: EpochSource, partition: Partition, epoch: Epoch) {
        let EpochSource { index, generation, what } = source;
        let before = self.followed.insert((index, what, partition), (generation, epoch));
        if let Some((_, before)) = before.filter(|(then, before)| *then == generation && *before > epoch) {
            let what = format!(
                "the {what:?} of member {index} shows partition {partition} at e{epoch}, and showed it at e{before}"
            );
            self.violated(at, Rule::EpochsGrow, what);
        }
    }

    /// Compares the maps of all ready members. Members whose knowledge has been equal for [`MAP_LAG_MAX`] must have
    /// equal maps.
    pub fn maps(&mut self, at: Duration, observations: &[MapObservation]) {
        let before = std::mem::take(&mut self.known_since);
        let mut settled: BTreeMap<u64, MapObservation> = BTreeMap::new();
        for observation in observations {
            let since = before
                .get(&observation.index)
                .filter(|(state_hash, _)| *state_hash == observation.state_hash);
            let since = since.map_or(at, |(_, since)| *since);
            self.known_since.insert(observation.index, (observation.state_hash, since));
            if at < since + MAP_LAG_MAX {
                continue;
            }
            let other = settled.entry(observation.state_hash).or_insert(*observation);
            if other.map != observation.map {
                let what = format!(
                    "members {} and {} have had the same knowledge for a while, but the maps {:016x} and {:016x}",
                    other.index, observation.index, other.map, observation.map
                );
                self.violated(at, Rule::EqualMaps, what);
            }
        }
    }

    /// Checks a write that a primary refused because of its full disk, although a majority of the owners had free
    /// space. At that time, the disk must not have been full for longer than [`HANDED_OVER_WITHIN`].
    pub(crate) fn refused_for_space(&mut self, now: Duration, full_for: Duration, owners: &str) {
        if full_for > HANDED_OVER_WITHIN {
            let what = format!(
                "the disk of the primary has been full for {full_for:?}, and it still leads {owners}"
            );
            self.violated(now, Rule::RoomIsUsed, what);
        }
    }

    /// Checks whether a member may consider a node dead. `healthy_since`: the time since which both of them have been
    /// healthy.
    pub(crate) fn check_false_death(
        &mut self,
        at: Duration,
        observer: ProcessIndex,
        subject: ProcessIndex,
        healthy_since: Duration,
    ) {
        if at >= healthy_since + DEATH_GRACE {
            let what = format!(
                "member {observer} considers node {subject} dead, and both have been healthy since {:.3} s",
                healthy_since.as_secs_f64()
            );
            self.violated(at, Rule::FalseDeath, what);
        }
    }

    /// Checks a node that has been away since `since`. `unaware`: the healthy members whose maps do not show the node
    /// as dead.
    pub(crate) fn check_death_known(
        &mut self,
        at: Duration,
        subject: ProcessIndex,
        since: Duration,
        unaware: &[ProcessIndex],
    ) {
        if at >= since + DEATH_KNOWN_WITHIN && !unaware.is_empty() {
            let what = format!(
                "node {subject} has been away since {:.3} s, and members {unaware:?} do not know",
                since.as_secs_f64()
            );
            self.violated(at, Rule::Untold, what);
        }
    }

    /// Checks a partition that has not been served since `since`, although one of its owners reaches a majority of them.
    pub(crate) fn check_unserved(
        &mut self,
        at: Duration,
        partition: Partition,
        since: Duration,
        max: Duration,
    ) {
        if at > since + max {
            let newest = self.claims_of(partition).next_back().map(|claim| show_claim(claim));
            let what = format!(
                "partition {partition} has not been served since {:.3} s, under {}",
                since.as_secs_f64(),
                newest.unwrap_or_default()
            );
            self.violated(at, Rule::Unserved, what);
        }
    }

    /// Checks a size against its maximum.
    pub(crate) fn check_bound(&mut self, at: Duration, index: ProcessIndex, what: &str, size: u64, max: u64) {
        if size > max {
            self.violated(at, Rule::Overflow, format!("member {index}: {what}: {size} of at most {max}"));
        }
    }

    /// Records that a client received the acknowledgement of a write at `seq`.
    pub fn acknowledged(&mut self, at: Duration, partition: Partition, seq: u64) {
        self.acknowledged += 1;
        let log = self.logs.entry(partition).or_default();
        let before = log.acknowledged.last().map_or(0, |(_, seq)| *seq);
        log.acknowledged.push((at, seq.max(before)));
    }

    /// The highest seq whose acknowledgement clients had received at a given time.
    #[must_use]
    pub(crate) fn acknowledged_by(&self, partition: Partition, at: Duration) -> u64 {
        let Some(log) = self.logs.get(&partition) else { return 0 };
        let until = log.acknowledged.partition_point(|(heard, _)| *heard <= at);
        until.checked_sub(1).and_then(|last| log.acknowledged.get(last)).map_or(0, |(_, seq)| *seq)
    }

    /// Checks a node that becomes primary at an epoch, with a log that ends at `last`. The log must hold everything
    /// that was acknowledged at this epoch or an earlier one. A node that missed later epochs may become primary of an
    /// outdated epoch: it gets no leases and serves nothing.
    pub fn serves(
        &mut self,
        at: Duration,
        partition: Partition,
        epoch: Epoch,
        owner: &Owner,
        last: Position,
    ) {
        let acknowledged = self.acknowledged_by(partition, at);
        let Some(log) = self.logs.get(&partition) else { return };
        let by_then =
            log.entries.range(..=acknowledged).rev().find(|(_, entry)| entry.position.epoch <= epoch);
        let needed = by_then.map_or(0, |(seq, _)| *seq);
        if last.seq < needed {
            let what = format!(
                "{} serves at e{epoch} with a log up to {}, and {needed} is acknowledged",
                show(owner),
                at_position(last)
            );
            self.violated(at, Rule::NothingLost, what);
        }
    }

    /// Checks a read that began at `began` and returned the state at `seen`.
    pub fn read(
        &mut self,
        at: Duration,
        partition: Partition,
        began: Duration,
        owner: &Owner,
        seen: Position,
    ) {
        self.reads += 1;
        let acknowledged = self.acknowledged_by(partition, began);
        if seen.seq < acknowledged {
            let what = format!(
                "{} answered a read at {}; {acknowledged} was acknowledged before it began",
                show(owner),
                at_position(seen)
            );
            self.violated(at, Rule::NothingStale, what);
        }
    }

    /// Checks an `any` read that returned the state at `seen`. The node reported that state to be at least as new as
    /// `bound`.
    pub fn any_read(
        &mut self,
        at: Duration,
        partition: Partition,
        bound: Duration,
        owner: &Owner,
        seen: Position,
    ) {
        let acknowledged = self.acknowledged_by(partition, bound);
        if seen.seq < acknowledged {
            let what = format!(
                "{} answered an `any` read at {}, said to be as of {bound:?}; {acknowledged} was acknowledged by then",
                show(owner),
                at_position(seen)
            );
            self.violated(at, Rule::StalerThanSaid, what);
        }
    }

    /// Checks a read in a client's session that returned the state at `seen`. `newer`: the state that the session had
    /// read before, if that state is newer.
    pub(crate) fn session_read(
        &mut self,
        at: Duration,
        owner: &Owner,
        seen: Position,
        newer: Option<Position>,
    ) {
        if let Some(newer) = newer {
            let (seen, newer) = (at_position(seen), at_position(newer));
            let what = format!("{} answered at {seen} a session that had seen {newer}", show(owner));
            self.violated(at, Rule::SessionWentBack, what);
        }
    }

    /// The history of a key.
    pub fn history(&mut self, partition: Partition, key: Key) -> &mut KeyHistory {
        self.histories.entry((partition, key)).or_default()
    }

    /// Checks the history of every key.
    pub fn finish(&mut self, at: Duration) {
        let wrong = self.histories.iter().find_map(|((partition, key), history)| {
            let problem = history.check().err()?;
            Some(format!("partition {partition}, key {key}: {problem}"))
        });
        if let Some(what) = wrong {
            self.violated(at, Rule::Linearizable, what);
        }
    }

    /// Records the outcome of a write in the history of its key.
    pub(crate) fn write_ended(&mut self, partition: Partition, key: Key, value: Value, fate: Fate) {
        self.history(partition, key).write_ended(value, fate);
    }
}

impl CommittedLog {
    fn applied(&mut self, owner: &Owner, application: &AppliedEntry) -> Checked {
        let entry = &application.entry;
        let seq = entry.position.seq;
        let known = self.entries.entry(seq).or_insert_with(|| entry.clone());
        if known != entry {
            let what = format!(
                "{} applied {}; applied before: {}",
                show(owner),
                show_entry(entry),
                show_entry(known)
            );
            return Err((Rule::OneLog, what));
        }
        let Op::Write { request: Some(id), .. } = &entry.op else { return Ok(()) };
        if !application.evaluated {
            return Ok(());
        }
        let first = *self.evaluated.entry((id.router, id.counter)).or_insert(seq);
        if first != seq {
            let what = format!(
                "{} evaluated request {} at {seq}; it was evaluated at {first}",
                show(owner),
                id.counter
            );
            return Err((Rule::OnceOnly, what));
        }
        Ok(())
    }
}

/// `n1` for the node's first disk, `n1#2` for its third.
#[must_use]
pub fn show(owner: &Owner) -> String {
    match owner.store.0 >> 64 {
        0 => owner.node.to_string(),
        disk => format!("{}#{disk}", owner.node),
    }
}

/// `3.14`.
#[must_use]
pub(crate) fn at_position(position: Position) -> String {
    format!("{}.{}", position.epoch, position.seq)
}

/// `p0 e3 [n1 n2 n0] end 2.14`.
#[must_use]
pub(crate) fn show_claim(claim: &Claim) -> String {
    let owners: Vec<String> = claim.owners.iter().map(show).collect();
    format!("p{} e{} [{}] end {}", claim.partition, claim.epoch, owners.join(" "), at_position(claim.end))
}

/// `3.14 request 7 of a5`, with the router's id in hexadecimal.
#[must_use]
pub(crate) fn show_entry(entry: &Entry) -> String {
    let what = match &entry.op {
        Op::Empty => "empty".to_owned(),
        Op::Write { request: Some(id), .. } => format!("request {} of {:x}", id.counter, id.router),
        Op::Write { request: None, .. } => "a write".to_owned(),
    };
    format!("{} {what}", at_position(entry.position))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_ownership::RequestId;
    use ringway_topology::{NodeId, StoreId};

    const P: Partition = Partition(0);

    fn owner(n: u8) -> Owner {
        Owner { node: NodeId::new(&format!("n{n}")).unwrap(), store: StoreId(n.into()) }
    }

    fn application(epoch: u64, seq: u64, counter: u64, evaluated: bool) -> AppliedEntry {
        let request = Some(RequestId { router: 1, counter, open: 0 });
        let op = Op::Write { request, payload: Arc::from(counter.to_le_bytes()) };
        let entry = Arc::new(Entry { position: Position { epoch: Epoch(epoch), seq }, op });
        AppliedEntry { partition: P, entry, verdict: Some(Verdict::Put { version: seq }), evaluated }
    }

    fn rule(checkers: &Checkers) -> Option<Rule> {
        checkers.violation().map(|violation| violation.rule)
    }

    #[test]
    fn different_owners_in_one_epoch_are_a_violation() {
        let mut checkers = Checkers::default();
        let claim = |n| {
            Arc::new(Claim {
                partition: P,
                epoch: Epoch(2),
                owners: Arc::new([owner(n)]),
                end: Position::ZERO,
            })
        };
        checkers.decided(Duration::ZERO, &claim(1));
        checkers.decided(Duration::ZERO, &claim(1));
        assert_eq!(rule(&checkers), None);
        checkers.decided(Duration::ZERO, &claim(2));
        assert_eq!(rule(&checkers), Some(Rule::OneClaim));
    }

    #[test]
    fn different_log_entries_at_one_position_are_a_violation() {
        let mut checkers = Checkers::default();
        checkers.applied(Duration::ZERO, &owner(1), &application(1, 1, 1, true));
        checkers.applied(Duration::ZERO, &owner(2), &application(1, 1, 1, true));
        assert_eq!(rule(&checkers), None);
        checkers.applied(Duration::ZERO, &owner(3), &application(2, 1, 1, true));
        assert_eq!(rule(&checkers), Some(Rule::OneLog));
    }

    #[test]
    fn write_request_applied_twice_is_a_violation() {
        let mut checkers = Checkers::default();
        checkers.applied(Duration::ZERO, &owner(1), &application(1, 1, 1, true));
        checkers.applied(Duration::ZERO, &owner(1), &application(1, 2, 1, false));
        assert_eq!(rule(&checkers), None);
        checkers.applied(Duration::ZERO, &owner(2), &application(1, 2, 1, true));
        assert_eq!(rule(&checkers), Some(Rule::OnceOnly));
    }

    #[test]
    fn read_that_misses_an_earlier_acknowledged_write_is_a_violation() {
        let second = Duration::from_secs(1);
        let position = |seq| Position { epoch: Epoch(1), seq };
        let mut checkers = Checkers::default();
        checkers.acknowledged(2 * second, P, 5);
        checkers.acknowledged(3 * second, P, 4);
        assert_eq!(checkers.acknowledged_by(P, second), 0);
        assert_eq!(checkers.acknowledged_by(P, 4 * second), 5);
        checkers.read(4 * second, P, second, &owner(1), position(3));
        assert_eq!(rule(&checkers), None);
        let mut stale = Checkers::default();
        stale.acknowledged(2 * second, P, 5);
        stale.read(4 * second, P, 3 * second, &owner(1), position(4));
        assert_eq!(rule(&stale), Some(Rule::NothingStale));
    }

    #[test]
    fn primary_that_lacks_an_acknowledged_write_is_a_violation() {
        let second = Duration::from_secs(1);
        let position = |seq| Position { epoch: Epoch(1), seq };
        let mut checkers = Checkers::default();
        checkers.acknowledged(2 * second, P, 5);
        checkers.applied(second, &owner(1), &application(1, 5, 1, true));
        checkers.serves(4 * second, P, Epoch(1), &owner(1), position(5));
        checkers.serves(4 * second, P, Epoch(0), &owner(1), position(1));
        assert_eq!(rule(&checkers), None);
        checkers.serves(4 * second, P, Epoch(1), &owner(1), position(4));
        assert_eq!(rule(&checkers), Some(Rule::NothingLost));
    }

    #[test]
    fn acknowledgements_by_two_nodes_in_one_epoch_are_a_violation() {
        let mut checkers = Checkers::default();
        checkers.acknowledges(Duration::ZERO, P, Epoch(1), &owner(1));
        checkers.acknowledges(Duration::ZERO, P, Epoch(1), &owner(1));
        checkers.acknowledges(Duration::ZERO, P, Epoch(2), &owner(2));
        checkers.acknowledges(Duration::ZERO, Partition(1), Epoch(1), &owner(2));
        assert_eq!(rule(&checkers), None);
        checkers.acknowledges(Duration::ZERO, P, Epoch(1), &owner(2));
        assert_eq!(rule(&checkers), Some(Rule::OnePrimary));
    }

    #[test]
    fn decreasing_epoch_is_a_violation_except_after_a_restart() {
        let source = |generation, what| EpochSource { index: 3, generation, what };
        let mut checkers = Checkers::default();
        checkers.follows(Duration::ZERO, source(1, Follows::Map), P, Epoch(5));
        checkers.follows(Duration::ZERO, source(1, Follows::Map), P, Epoch(5));
        checkers.follows(Duration::ZERO, source(1, Follows::Claim), P, Epoch(4));
        checkers.follows(Duration::ZERO, source(1, Follows::Map), Partition(1), Epoch(1));
        checkers.follows(Duration::ZERO, source(2, Follows::Map), P, Epoch(3));
        assert_eq!(rule(&checkers), None);
        checkers.follows(Duration::ZERO, source(2, Follows::Map), P, Epoch(2));
        assert_eq!(rule(&checkers), Some(Rule::EpochsGrow));
    }

    #[test]
    fn different_partition_maps_despite_equal_gossip_state_are_a_violation() {
        let second = Duration::from_secs(1);
        let observation = |index, state_hash, map| MapObservation { index, state_hash, map };
        let mut checkers = Checkers::default();
        checkers.maps(second, &[observation(0, 7, 1), observation(1, 7, 2)]);
        // Member 0 has new knowledge and has not updated its map yet. Then the same happens to member 1.
        checkers.maps(2 * second, &[observation(0, 8, 1), observation(1, 7, 2), observation(2, 8, 3)]);
        checkers.maps(5 * second / 2, &[observation(0, 8, 3), observation(1, 8, 2), observation(2, 8, 3)]);
        checkers.maps(3 * second, &[observation(0, 8, 3), observation(1, 8, 2), observation(2, 8, 3)]);
        assert_eq!(rule(&checkers), None);
        checkers.maps(4 * second, &[observation(0, 8, 3), observation(1, 8, 2), observation(2, 8, 3)]);
        assert_eq!(rule(&checkers), Some(Rule::EqualMaps));
    }

    #[test]
    fn healthy_node_considered_dead_is_a_violation_after_a_grace_period() {
        let healthy_since = Duration::from_secs(10);
        let mut checkers = Checkers::default();
        checkers.check_false_death(
            healthy_since + DEATH_GRACE - Duration::from_nanos(1),
            0,
            1,
            healthy_since,
        );
        assert_eq!(rule(&checkers), None);
        checkers.check_false_death(healthy_since + DEATH_GRACE, 0, 1, healthy_since);
        assert_eq!(rule(&checkers), Some(Rule::FalseDeath));
    }

    #[test]
    fn crashed_node_not_considered_dead_in_time_is_a_violation() {
        let since = Duration::from_secs(10);
        let mut checkers = Checkers::default();
        checkers.check_death_known(since + DEATH_KNOWN_WITHIN, 1, since, &[]);
        checkers.check_death_known(since + DEATH_KNOWN_WITHIN - Duration::from_nanos(1), 1, since, &[0]);
        assert_eq!(rule(&checkers), None);
        checkers.check_death_known(since + DEATH_KNOWN_WITHIN, 1, since, &[0]);
        assert_eq!(rule(&checkers), Some(Rule::Untold));
    }

    #[test]
    fn partition_unserved_for_too_long_is_a_violation() {
        let (since, max) = (Duration::from_secs(10), Duration::from_secs(5));
        let mut checkers = Checkers::default();
        checkers.check_unserved(since + max, P, since, max);
        assert_eq!(rule(&checkers), None);
        checkers.check_unserved(since + max + Duration::from_nanos(1), P, since, max);
        assert_eq!(rule(&checkers), Some(Rule::Unserved));
    }

    #[test]
    fn inbox_above_its_limit_is_a_violation() {
        let mut checkers = Checkers::default();
        checkers.check_bound(Duration::ZERO, 0, "inbox", 8, 8);
        assert_eq!(rule(&checkers), None);
        checkers.check_bound(Duration::ZERO, 0, "inbox", 9, 8);
        assert_eq!(rule(&checkers), Some(Rule::Overflow));
    }

    #[test]
    fn read_staler_than_its_reported_staleness_is_a_violation() {
        let second = Duration::from_secs(1);
        let position = |seq| Position { epoch: Epoch(1), seq };
        let mut checkers = Checkers::default();
        checkers.acknowledged(2 * second, P, 5);
        checkers.any_read(4 * second, P, second, &owner(1), position(0));
        checkers.any_read(4 * second, P, 3 * second, &owner(1), position(5));
        assert_eq!(rule(&checkers), None);
        checkers.any_read(4 * second, P, 3 * second, &owner(1), position(4));
        assert_eq!(rule(&checkers), Some(Rule::StalerThanSaid));
    }

    #[test]
    fn history_that_is_not_linearizable_is_a_violation() {
        let at = Duration::from_millis;
        let mut checkers = Checkers::default();
        checkers.history(P, 0).write_began(1, at(1));
        checkers.write_ended(P, 0, 1, Fate::Acknowledged(at(2)));
        checkers.finish(at(9));
        assert_eq!(rule(&checkers), None);
        checkers.history(P, 0).read(at(3), at(4), None);
        checkers.finish(at(9));
        assert_eq!(rule(&checkers), Some(Rule::Linearizable));
    }

    #[test]
    fn every_checker_rule_has_a_unique_description() {
        let words: std::collections::BTreeSet<&str> = Rule::ALL.into_iter().map(Rule::about).collect();
        assert_eq!(words.len(), Rule::ALL.len());
    }

    #[test]
    fn write_response_without_a_matching_log_entry_is_a_violation() {
        let mut checkers = Checkers::default();
        checkers.applied(Duration::ZERO, &owner(1), &application(1, 1, 77, true));
        checkers.answered(Duration::ZERO, P, Verdict::Put { version: 1 }, 77);
        assert_eq!(rule(&checkers), None);
        checkers.answered(Duration::ZERO, P, Verdict::Put { version: 2 }, 77);
        assert_eq!(rule(&checkers), Some(Rule::OneLog));
    }
}
