//! Whole nodes in virtual time, with instant disks and a perfect network. Tests inject the faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ringway_topology::{Epoch, NodeId, Owner, Partition, StoreId};

use crate::*;

mod bounds;
mod forcing;
mod full_disks;
mod leaving;
mod narrow_links;
mod obstacles;
mod probation;
mod recovery;
mod set_back;
mod takeover;
mod unreadable;

const P: Partition = Partition(7);
/// The latency of a message.
const HOP: Duration = Duration::from_millis(1);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn owner(n: u128) -> Owner {
    Owner { node: NodeId::new(&format!("n{n}")).unwrap(), store: StoreId(n) }
}

/// A disk: the durable state of one store, and its applied payloads.
#[derive(Debug, Default, Clone)]
struct Disk {
    round: u64,
    acceptors: BTreeMap<Partition, Acceptor>,
    logs: BTreeMap<Partition, (Position, Vec<Arc<Entry>>)>,
    states: BTreeMap<Partition, State>,
    staged: BTreeMap<Partition, (CopyTag, State)>,
}

/// The applied state: payloads in order, and results by request.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct State {
    at: Option<Position>,
    payloads: Vec<Vec<u8>>,
    results: BTreeMap<(u128, u64), Vec<u8>>,
}

impl State {
    fn apply(&mut self, entry: &Entry) -> Vec<u8> {
        self.at = Some(entry.position);
        let Op::Write { request, payload } = &entry.op else { return Vec::new() };
        if let Some(known) = request.as_ref().and_then(|id| self.results.get(&(id.router, id.counter))) {
            return known.clone();
        }
        self.payloads.push(payload.to_vec());
        let result = entry.position.seq.to_string().into_bytes();
        if let Some(id) = request {
            self.results.insert((id.router, id.counter), result.clone());
        }
        result
    }
}

impl Disk {
    fn write(&mut self, batch: DiskBatch) -> Written {
        let mut applied = Vec::new();
        for op in batch.ops {
            self.change(op, &mut applied);
        }
        Written { ticket: batch.ticket, applied }
    }

    fn change(&mut self, op: DiskOp, applied: &mut Vec<Applied>) {
        match op {
            DiskOp::Acceptor { partition, state } => {
                self.acceptors.insert(partition, state);
            }
            DiskOp::Round(round) => {
                assert!(round > self.round, "rounds only grow");
                self.round = round;
            }
            DiskOp::Log { partition, keep_through, entries } => {
                let (trimmed, log) = self.logs.entry(partition).or_insert((Position::ZERO, Vec::new()));
                let state = self.states.entry(partition).or_default();
                assert!(state.at.is_none_or(|at| at.seq <= keep_through), "never cuts an applied entry");
                log.retain(|entry| entry.position.seq <= keep_through);
                for entry in entries {
                    let last = log.last().map_or(*trimmed, |last| last.position);
                    assert_eq!(entry.position.seq, last.seq + 1, "gap-free");
                    log.push(entry);
                }
            }
            DiskOp::Apply { partition, entries } => {
                for entry in entries {
                    let state = self.states.entry(partition).or_default();
                    assert_eq!(entry.position.seq, state.at.map_or(0, |at| at.seq) + 1, "in order");
                    let result = Arc::from(state.apply(&entry));
                    applied.push(Applied { partition, seq: entry.position.seq, result });
                }
            }
            DiskOp::Trim { partition, through } => {
                let (trimmed, log) = self.logs.get_mut(&partition).unwrap();
                assert!(self.states[&partition].at.unwrap().seq >= through.seq);
                log.retain(|entry| entry.position.seq > through.seq);
                *trimmed = through;
            }
            DiskOp::Adopt { partition, tag, base } => {
                let (staged_tag, state) = self.staged.remove(&partition).unwrap();
                assert_eq!((staged_tag, state.at), (tag, Some(base)));
                self.states.insert(partition, state);
                self.logs.insert(partition, (base, Vec::new()));
            }
            DiskOp::Drop { partition } => {
                self.logs.remove(&partition);
                self.states.remove(&partition);
                self.staged.remove(&partition);
            }
        }
    }

    fn recovered(&self) -> Recovered {
        let partitions = self.acceptors.iter().map(|(partition, acceptor)| {
            let (trimmed, log) = self.logs.get(partition).cloned().unwrap_or((Position::ZERO, Vec::new()));
            let applied = self.states.get(partition).and_then(|state| state.at).unwrap_or(Position::ZERO);
            RecoveredPartition { partition: *partition, acceptor: acceptor.clone(), trimmed, applied, log }
        });
        Recovered { round: self.round, partitions: partitions.collect() }
    }
}

/// One node: its process, if it runs, and its disk.
struct Machine {
    ownership: Option<Ownership>,
    disk: Disk,
    generation: u64,
    paused: bool,
    disk_stands_still: bool,
    /// How many batches are in flight before the first one completes.
    disk_lag: usize,
    written: VecDeque<Written>,
    replies: BTreeMap<Token, WriteOutcome>,
    events: Vec<Event>,
    imports: Vec<ImportOrder>,
    permit: Option<ReadPermit>,
}

/// A cluster of nodes 1, 2, 3, …
struct World {
    now: Duration,
    timing: Timing,
    machines: BTreeMap<Owner, Machine>,
    wire: VecDeque<(Duration, Envelope)>,
    cut: BTreeSet<Owner>,
    /// Nodes that send but receive nothing.
    deaf: BTreeSet<Owner>,
    tokens: u64,
    desired: Arc<Wishes>,
    imports_run: bool,
}

impl World {
    fn new(nodes: u128) -> Self {
        Self::with_timing(nodes, Timing::default())
    }

    fn with_timing(nodes: u128, timing: Timing) -> Self {
        let mut world = Self {
            now: ms(1_000),
            timing,
            machines: BTreeMap::new(),
            wire: VecDeque::new(),
            cut: BTreeSet::new(),
            deaf: BTreeSet::new(),
            tokens: 0,
            desired: Arc::default(),
            imports_run: true,
        };
        for n in 1..=nodes {
            let machine = Machine {
                ownership: None,
                disk: Disk::default(),
                generation: 0,
                paused: false,
                disk_stands_still: false,
                disk_lag: 0,
                written: VecDeque::new(),
                replies: BTreeMap::new(),
                events: Vec::new(),
                imports: Vec::new(),
                permit: None,
            };
            world.machines.insert(owner(n), machine);
            world.start(n);
        }
        world
    }

    /// A cluster in which nodes 1, 2 and 3 own the partition and node 1 serves it.
    fn serving(nodes: u128) -> Self {
        Self::serving_with(nodes, Timing::default())
    }

    fn serving_with(nodes: u128, timing: Timing) -> Self {
        let mut world = Self::with_timing(nodes, timing);
        world.bootstrap(&[1, 2, 3]);
        world.run(ms(100));
        assert_eq!(world.role(1), Role::Primary);
        world
    }

    fn bootstrap(&mut self, owners: &[u128]) {
        let owners: Arc<[Owner]> = owners.iter().map(|n| owner(*n)).collect();
        let claim = Arc::new(Claim { partition: P, epoch: Epoch(1), owners, end: Position::ZERO });
        let now = self.now;
        for machine in self.machines.values_mut() {
            machine.ownership.as_mut().unwrap().handle_claim(now, claim.clone());
        }
    }

    fn machine(&mut self, n: u128) -> &mut Machine {
        self.machines.get_mut(&owner(n)).unwrap()
    }

    fn node(&mut self, n: u128) -> &mut Ownership {
        self.machine(n).ownership.as_mut().unwrap()
    }

    fn start(&mut self, n: u128) {
        let (now, timing) = (self.now, self.timing.clone());
        let desired = self.desired.clone();
        let machine = self.machine(n);
        machine.generation += 1;
        machine.imports.clear();
        machine.written.clear();
        let options = OwnershipOptions::new(owner(n), machine.generation, 42, timing);
        let mut ownership = Ownership::new(options, machine.disk.recovered(), now);
        ownership.handle_wishes(now, desired);
        machine.ownership = Some(ownership);
    }

    fn crash(&mut self, n: u128) {
        self.machine(n).ownership = None;
    }

    fn set_desired(&mut self, owners: &[u128]) {
        let owners: Arc<[Owner]> = owners.iter().map(|n| owner(*n)).collect();
        let eligible = self.machines.keys().cloned().collect();
        let desired = Wishes { owners: [(P, owners)].into(), eligible, ..Wishes::default() };
        self.desired = Arc::new(desired);
        self.send_desired();
    }

    fn send_desired(&mut self) {
        let (now, desired) = (self.now, self.desired.clone());
        for machine in self.machines.values_mut() {
            if let Some(ownership) = &mut machine.ownership {
                ownership.handle_wishes(now, desired.clone());
            }
        }
    }

    /// Runs for a while.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += HOP;
            self.deliver();
            let names: Vec<Owner> = self.machines.keys().cloned().collect();
            for name in names {
                self.run_machine(&name);
            }
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        for _ in 0..self.wire.len() {
            let (at, envelope) = self.wire.pop_front().unwrap();
            let cut = self.cut.contains(&envelope.from) || self.cut.contains(&envelope.to);
            let cut = cut || self.deaf.contains(&envelope.to);
            let Some(machine) = self.machines.get_mut(&envelope.to) else { continue };
            if machine.paused || at > now {
                self.wire.push_back((at, envelope));
            } else if let (false, Some(ownership)) = (cut, &mut machine.ownership) {
                ownership.handle_message(now, envelope);
            }
        }
    }

    fn run_machine(&mut self, name: &Owner) {
        let now = self.now;
        let machine = self.machines.get_mut(name).unwrap();
        let Some(ownership) = machine.ownership.as_mut().filter(|_| !machine.paused) else { return };
        for _ in 0..20 {
            if ownership.poll_timeout().is_some_and(|at| at <= now) {
                ownership.handle_timeout(now);
            }
            if machine.disk_stands_still {
                break;
            }
            let Some(batch) = ownership.poll_disk() else { break };
            machine.written.push_back(machine.disk.write(batch));
            if machine.written.len() > machine.disk_lag
                && let Some(written) = machine.written.pop_front()
            {
                ownership.handle_written(now, written);
            }
        }
        while let Some(envelope) = ownership.poll_transmit() {
            self.wire.push_back((now + HOP, envelope));
        }
        while let Some(reply) = ownership.poll_reply() {
            let first = machine.replies.insert(reply.token, reply.outcome).is_none();
            assert!(first, "exactly one outcome");
        }
        while let Some(event) = ownership.poll_event() {
            match &event {
                Event::Import(order) => machine.imports.push(order.clone()),
                Event::CancelImport(order) => machine.imports.retain(|running| running != order),
                Event::Alarm { .. } => panic!("two claims of one epoch: {event:?}"),
                _ => {}
            }
            machine.events.push(event);
        }
        if self.imports_run {
            self.import(name);
        }
    }

    /// Copies the source's applied state at once.
    fn import(&mut self, name: &Owner) {
        let orders = std::mem::take(&mut self.machines.get_mut(name).unwrap().imports);
        for order in orders {
            let source = self.machines[&order.tag.source].disk.states.get(&P).cloned().unwrap_or_default();
            let base = source.at.unwrap_or(Position::ZERO);
            let now = self.now;
            let machine = self.machines.get_mut(name).unwrap();
            machine.disk.staged.insert(P, (order.tag.clone(), source));
            let done = CopyProgress::Done { base, bytes: 100 };
            machine.ownership.as_mut().unwrap().handle_copy(now, P, &order.tag, done);
        }
    }

    fn status(&mut self, n: u128) -> PartitionStatus {
        self.node(n).partitions().find(|status| status.partition == P).unwrap()
    }

    fn role(&mut self, n: u128) -> Role {
        self.status(n).role
    }

    fn epoch(&mut self, n: u128) -> Epoch {
        self.node(n).claim(P).map_or(Epoch(0), |claim| claim.epoch)
    }

    fn send(&mut self, n: u128, counter: u64, payload: &str) -> Token {
        self.tokens += 1;
        let token = Token(self.tokens);
        let epoch = self.epoch(n);
        let request = Some(RequestId { router: 1, counter, open: 0 });
        let payload = Arc::from(payload.as_bytes());
        let now = self.now;
        self.node(n).write(now, WriteRequest { partition: P, epoch, request, payload }, token);
        token
    }

    fn outcome(&mut self, n: u128, token: Token) -> Option<WriteOutcome> {
        self.machine(n).replies.get(&token).cloned()
    }

    /// Makes a write that must succeed.
    fn write(&mut self, n: u128, counter: u64, payload: &str) -> Arc<[u8]> {
        let token = self.send(n, counter, payload);
        self.run(ms(20));
        match self.outcome(n, token) {
            Some(WriteOutcome::Applied { result, .. }) => result,
            other => panic!("not applied: {other:?}"),
        }
    }

    fn read(&mut self, n: u128) -> Admission {
        let (now, epoch) = (self.now, self.epoch(n));
        self.node(n).admit_read(now, P, epoch)
    }

    /// How stale an `any` read at this node may be.
    fn any_read(&mut self, n: u128) -> Result<Duration, Admission> {
        let (now, epoch) = (self.now, self.epoch(n));
        self.node(n).admit_any_read(now, P, epoch)
    }

    fn receive(&mut self, from: u128, to: u128, message: Message) {
        let now = self.now;
        self.node(to).handle_message(now, Envelope { from: owner(from), to: owner(to), message });
    }

    fn set_disk_full(&mut self, n: u128, is_full: bool) {
        let now = self.now;
        self.node(n).handle_disk_full(now, is_full);
    }

    /// Whether the node's read permit is valid. Asserts that the state machine agrees.
    fn permitted(&mut self, n: u128) -> bool {
        let (now, epoch) = (self.now, self.epoch(n));
        let machine = self.machine(n);
        let ownership = machine.ownership.as_mut().unwrap();
        if let Some(permit) = std::iter::from_fn(|| ownership.poll_permit()).last() {
            machine.permit = Some(permit);
        }
        let permitted = machine.permit.is_some_and(|permit| permit.epoch == epoch && now < permit.until);
        let admitted = self.node(n).admit_read(now, P, epoch) == Admission::Serve;
        assert_eq!(permitted, admitted, "n{n} at {now:?}: {:?}", self.machine(n).permit);
        permitted
    }

    fn data(&mut self, n: u128) -> Vec<String> {
        let state = self.machine(n).disk.states.get(&P).cloned().unwrap_or_default();
        state.payloads.iter().map(|payload| String::from_utf8_lossy(payload).into_owned()).collect()
    }
}

#[test]
fn a_bootstrapped_partition_serves_writes_and_reads() {
    let mut world = World::serving(3);
    assert_eq!(world.write(1, 1, "a").as_ref(), b"2", "behind the first entry of the epoch");
    assert_eq!(world.read(1), Admission::Serve);
    world.run(ms(100));
    for n in 1..=3 {
        assert_eq!(world.data(n), ["a"], "on n{n}");
    }
    assert!(matches!(world.read(2), Admission::Misdirected(_)));
    assert!(world.any_read(2).unwrap() < ms(200));
    assert_eq!((world.node(1).led(), world.node(2).led(), world.node(2).owned()), (1, 0, 1));
}

#[test]
fn primary_stops_serving_reads_on_lease_expiry_handover_or_a_newer_epoch() {
    let mut world = World::serving(3);
    assert_eq!((world.permitted(1), world.permitted(2)), (true, false));
    world.cut.extend([owner(2), owner(3)]);
    let lost = (0..400).find(|_| {
        world.run(ms(10));
        !world.permitted(1)
    });
    assert!(lost.is_some(), "nobody grants any more");
    world.cut.clear();
    world.run(ms(6_000));
    let primary = (1..=3).find(|n| world.permitted(*n)).expect("somebody serves again");
    assert_eq!((1..=3).filter(|n| world.permitted(*n)).count(), 1);

    // The primary hands over to another owner: fence, proposal, decision.
    let others = (1..=3).filter(|n| *n != primary).map(owner);
    let order: Vec<Owner> = others.chain([owner(primary)]).collect();
    let numbers: Vec<u128> = order.iter().map(|owner| owner.store.0).collect();
    world.set_desired(&numbers);
    let mut gaps = 0;
    while world.node(primary).claim(P).unwrap().primary() == Some(&owner(primary)) {
        world.run(HOP);
        gaps += u32::from((1..=3).filter(|n| world.permitted(*n)).count() == 0);
    }
    assert!(gaps > 0, "fenced, it does not answer");

    // The node learns a higher claim.
    let successor = (1..=3).find(|n| owner(*n) == order[0]).unwrap();
    while !world.permitted(successor) {
        world.run(HOP);
    }
    let (now, epoch) = (world.now, Epoch(world.epoch(successor).0 + 1));
    let end = world.status(successor).last;
    let owners = [&order[1..], &order[..1]].concat().into();
    world.node(successor).handle_claim(now, Arc::new(Claim { partition: P, epoch, owners, end }));
    let ended = world.node(successor).poll_permit().expect("the permit ends before any other output");
    assert_eq!((ended.partition, ended.until), (P, Duration::ZERO));
}

#[test]
fn reordering_owners_changes_the_primary_without_copying() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.set_desired(&[2, 1, 3]);
    world.run(ms(100));
    assert_eq!((world.role(2), world.epoch(2)), (Role::Primary, Epoch(2)));
    assert_eq!(world.role(1), Role::Replica);
    world.write(2, 2, "b");
    world.run(ms(100));
    assert_eq!(world.data(1), ["a", "b"]);
    assert_eq!(world.node(1).stats().copies_begun, 0);
}

#[test]
fn partition_move_copies_the_data_and_deletes_the_old_copy() {
    let mut world = World::serving(4);
    world.write(1, 1, "a");
    world.set_desired(&[4, 1, 2]);
    world.run(ms(200));
    assert_eq!((world.role(4), world.epoch(4)), (Role::Primary, Epoch(2)));
    world.write(4, 2, "b");
    assert_eq!(world.data(4), ["a", "b"]);
    world.run(ms(6_000));
    assert_eq!(world.data(3), Vec::<String>::new(), "the former owner dropped its data");
    let epoch = world.machine(3).disk.acceptors[&P].claim.as_ref().unwrap().epoch;
    assert_eq!(epoch, Epoch(2), "and kept its record");
    assert_eq!(world.node(1).stats().moves_committed, 1);
}

#[test]
fn write_with_a_repeated_request_id_is_applied_once() {
    let mut world = World::serving(3);
    let first = world.send(1, 1, "a");
    let second = world.send(1, 1, "a");
    world.run(ms(50));
    assert!(world.outcome(1, first).is_some());
    assert_eq!(world.outcome(1, first), world.outcome(1, second));
    assert_eq!(world.write(1, 1, "a").as_ref(), b"2", "and later is answered by the store");
    assert_eq!(world.data(1), ["a"]);
}

#[test]
fn returning_owner_catches_up_from_the_log() {
    let mut world = World::serving(3);
    world.crash(3);
    for counter in 1..=20 {
        world.write(1, counter, "x");
    }
    world.start(3);
    world.run(ms(6_000));
    assert_eq!(world.data(3).len(), 20);
    assert_eq!(world.node(1).stats().copies_begun, 0);
}

#[test]
fn owner_missing_truncated_log_entries_catches_up_from_a_full_copy() {
    let mut world = World::serving_with(3, Timing { log_entries_max: 4, ..Timing::default() });
    world.crash(3);
    for counter in 1..=20 {
        world.write(1, counter, "x");
    }
    world.start(3);
    world.run(ms(8_000));
    assert_eq!(world.data(3).len(), 20);
    assert_eq!(world.node(1).stats().copies_begun, 1);
    world.write(1, 21, "y");
    world.run(ms(100));
    assert_eq!(world.data(3).len(), 21, "and follows from there");
}

#[test]
fn replication_log_keeps_entries_for_an_absent_owner_up_to_a_memory_limit() {
    const ENTRY: usize = 65;
    let log_memory_max = 80 * ENTRY;
    for (writes, copies) in [(60, 0), (300, 1)] {
        let mut world = World::serving_with(3, Timing { log_memory_max, ..Timing::default() });
        for counter in 1..=200 {
            world.write(1, counter, "x");
        }
        world.run(ms(500));
        for n in 1..=3 {
            let bytes = world.node(n).node().log_bytes;
            assert!((5 * ENTRY..13 * ENTRY).contains(&bytes), "n{n} keeps an eighth: {bytes}");
        }
        world.crash(3);
        for counter in 201..=200 + writes {
            world.write(1, counter, "x");
        }
        world.run(ms(500));
        let bytes = world.node(1).node().log_bytes;
        assert!(bytes <= 100 * ENTRY, "{bytes}");
        world.start(3);
        world.run(ms(8_000));
        assert_eq!(world.data(3).len(), 200 + writes as usize);
        assert_eq!(world.node(1).stats().copies_begun, copies, "after {writes} missed writes");
    }
}

#[test]
fn stopping_node_hands_over_the_partitions_that_it_leads() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    let eligible = [owner(2), owner(3)].into();
    let desired = Wishes { stopping: true, eligible, ..Wishes::default() };
    let now = world.now;
    world.node(1).handle_wishes(now, Arc::new(desired));
    world.run(ms(200));
    assert_eq!(world.node(1).led(), 0);
    assert_eq!(world.role(2), Role::Primary);
}

#[test]
fn partition_handed_over_by_a_stopping_node_is_returned_to_it_only_after_a_delay() {
    let mut world = World::serving(3);
    // The other nodes still desire node 1 as primary, and regard it as eligible.
    world.set_desired(&[1, 2, 3]);
    let desired = Wishes { stopping: true, eligible: [owner(2), owner(3)].into(), ..Wishes::default() };
    let now = world.now;
    world.node(1).handle_wishes(now, Arc::new(desired));
    for _ in 0..9 {
        world.run(ms(100));
        assert_eq!((world.node(1).led(), world.role(2)), (0, Role::Primary));
    }
    // Node 1 is stopping but has not exited. After a pause the other nodes follow the desired placement and hand the
    // partition back to node 1. Node 1 then hands the partition over again at once.
    world.run(ms(2_000));
    assert!(world.epoch(2) > Epoch(3), "{:?}", world.epoch(2));
}

#[test]
fn returned_timestamp_of_an_earlier_process_is_ignored_by_a_restarted_node() {
    let process = |generation: u64, now: Duration| {
        crate::node::Node::new(OwnershipOptions::new(owner(1), generation, 5, Timing::default()), now)
    };
    let (before, mut after) = (process(8, ms(900)), process(9, ms(100)));
    let (old, own_stamp) = (before.stamp(), after.stamp());
    after.now = ms(2_000);
    assert_eq!((after.unstamp(own_stamp), after.unstamp(old)), (Some(ms(100)), None));
    assert_eq!(after.unstamp(Duration::ZERO), None);
    assert_eq!(before.unstamp(old + ms(1)), None, "the stamp is later than the present time");
}

#[test]
fn replica_sends_claims_and_acknowledgements_only_once_they_are_durable() {
    let mut world = World::new(3);
    for n in 1..=3 {
        world.machine(n).disk_stands_still = true;
    }
    world.bootstrap(&[1, 2, 3]);
    world.run(ms(500));
    assert_eq!(world.status(2).last, Position::ZERO, "a primary says nothing before its claim is durable");
    world.machine(1).disk_stands_still = false;
    world.run(ms(500));
    assert_eq!(world.role(1), Role::TakingOffice, "nobody acknowledges what is not durable");
    world.machine(2).disk_stands_still = false;
    world.run(ms(2_000));
    assert_eq!(world.role(1), Role::Primary);
}

#[test]
fn data_copied_for_a_cancelled_partition_move_is_deleted() {
    let mut world = World::serving(4);
    world.write(1, 1, "a");
    world.imports_run = false;
    world.set_desired(&[1, 2, 4]);
    world.run(ms(100));
    assert_eq!(world.role(4), Role::Joiner);
    world.set_desired(&[1, 2, 3]);
    world.imports_run = true;
    world.import(&owner(4));
    world.run(ms(6_000));
    assert_eq!((world.epoch(1), world.role(1)), (Epoch(1), Role::Primary), "nothing moved");
    assert_eq!(world.data(4), Vec::<String>::new());
    assert!(world.node(4).partitions().next().is_none(), "n4 has nothing to do with it any more");
    world.set_desired(&[4, 1, 2]);
    world.run(ms(3_000));
    assert_eq!(world.role(4), Role::Primary, "and may join again");
}

#[test]
fn primary_with_a_full_disk_refuses_writes_but_serves_reads() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.set_disk_full(1, true);
    let token = world.send(1, 2, "b");
    world.run(ms(50));
    assert_eq!(world.outcome(1, token), Some(WriteOutcome::NotServed(Admission::DiskFull)));
    assert_eq!(world.read(1), Admission::Serve);
    world.set_disk_full(1, false);
    world.write(1, 2, "b");
}

#[test]
fn primary_with_a_full_disk_hands_over_and_leads_again_once_it_has_space() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.set_desired(&[1, 2, 3]);
    world.set_disk_full(1, true);
    let token = world.send(1, 2, "b");
    world.run(ms(300));
    let waits = |outcome| {
        matches!(outcome, Some(WriteOutcome::NotServed(Admission::Wait(_) | Admission::Misdirected(_))))
    };
    assert!(waits(world.outcome(1, token)), "the router can repeat it at the next primary");
    assert_eq!((world.role(1), world.role(2)), (Role::Replica, Role::Primary));
    world.write(2, 2, "b");

    // The placement desires node 1 as primary all the time. Node 1 leads again once its disk is healthy.
    let impaired = Wishes { impaired: [owner(1)].into(), ..(*world.desired).clone() };
    world.desired = Arc::new(impaired);
    world.send_desired();
    world.run(ms(5_000));
    assert_eq!(world.role(2), Role::Primary);
    world.set_disk_full(1, false);
    world.set_desired(&[1, 2, 3]);
    world.run(ms(5_000));
    assert_eq!(world.role(1), Role::Primary);
    assert_eq!(world.data(1).len(), 2, "it has caught up");
}

#[test]
fn partition_move_waits_for_absent_new_owners_but_not_for_absent_current_owners() {
    let mut world = World::serving(4);
    world.write(1, 1, "a");
    let desired = |owners: [u128; 3], eligible: [u128; 3]| Wishes {
        owners: [(P, owners.into_iter().map(owner).collect())].into(),
        eligible: eligible.into_iter().map(owner).collect(),
        ..Wishes::default()
    };
    world.crash(4);
    world.desired = Arc::new(desired([1, 2, 4], [1, 2, 3]));
    world.send_desired();
    world.run(ms(3_000));
    assert_eq!(world.epoch(1), Epoch(1), "a node that is down is given no copy");
    world.start(4);
    world.crash(3);
    world.desired = Arc::new(desired([1, 3, 4], [1, 2, 4]));
    world.send_desired();
    world.run(ms(3_000));
    let now_at = (world.epoch(1), world.role(4));
    assert_eq!(now_at, (Epoch(2), Role::Replica), "n3 stays an owner, and the move does not wait for it");
}

#[test]
fn conflicting_ownership_claim_of_the_same_epoch_is_rejected_with_one_alarm() {
    let mut world = World::serving(3);
    let other =
        Claim { partition: P, epoch: Epoch(1), owners: [owner(2), owner(3)].into(), end: Position::ZERO };
    let other = Arc::new(other);
    let now = world.now;
    let node = world.node(1);
    node.handle_claim(now, other.clone());
    node.handle_claim(now, other);
    assert_eq!(node.stats().alarms, 1);
    assert_eq!(node.claim(P).unwrap().owners.len(), 3, "the first stays");
}

#[test]
fn ownership_message_addressed_to_another_store_id_is_ignored() {
    let mut world = World::serving(3);
    let other_store = Owner { store: StoreId(99), ..owner(2) };
    let message = Message::LeaseAsk { asked_at: ms(1), generation: 1, grantor_generation: 0, seen: 0 };
    let now = world.now;
    world.node(2).handle_message(now, Envelope { from: owner(1), to: other_store, message });
    assert_eq!(world.node(2).poll_transmit(), None);
}

#[test]
fn reported_staleness_of_replica_reads_grows_while_the_replica_is_isolated() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.run(ms(200));
    world.cut.insert(owner(3));
    let cut_at = world.now;
    world.run(ms(1_000));
    let staleness = world.any_read(3).unwrap();
    assert!(staleness >= world.now - cut_at, "{staleness:?}");
}

#[test]
fn replica_reads_stay_fresh_under_continuous_writes() {
    let mut world = World::serving(3);
    world.run(ms(200));
    world.machine(3).disk_lag = 3;
    for counter in 1..=200 {
        world.send(1, counter, "x");
        world.run(ms(2));
    }
    let staleness = world.any_read(3).unwrap();
    assert!(staleness < ms(100), "{staleness:?}");
}

#[test]
fn replica_refuses_reads_until_its_partition_copy_is_installed() {
    let mut world = World::serving_with(3, Timing { log_entries_max: 4, ..Timing::default() });
    world.imports_run = false;
    world.cut.insert(owner(3));
    for counter in 1..=20 {
        world.write(1, counter, "x");
    }
    let is_append_to_joiner =
        |envelope: &Envelope| envelope.to == owner(3) && matches!(envelope.message, Message::Append { .. });
    while !world.wire.iter().any(|(_, envelope)| is_append_to_joiner(envelope)) {
        world.run(HOP);
    }
    let late_append =
        world.wire.iter().rev().map(|(_, envelope)| envelope.clone()).find(is_append_to_joiner).unwrap();
    world.cut.clear();
    while world.machine(3).imports.is_empty() {
        world.run(HOP);
    }
    world.machine(3).disk_stands_still = true;
    world.import(&owner(3));
    assert_eq!(world.status(3).applied, world.status(1).applied, "the copy is adopted");
    // This append was sent before the copy, and its commit position is lower than the copy's. It must not make reads
    // count as fresh, because reads do not see the copy yet.
    let now = world.now;
    world.node(3).handle_message(now, late_append);
    assert!(world.data(3).is_empty());
    assert!(matches!(world.any_read(3), Err(Admission::Wait(_))));
    world.machine(3).disk_stands_still = false;
    world.run(ms(200));
    assert_eq!(world.data(3).len(), 20);
    assert!(world.any_read(3).is_ok());
}

#[test]
fn replica_serves_reads_again_after_a_restart_that_reset_its_clock() {
    let mut world = World::serving(3);
    world.write(1, 1, "a");
    world.run(ms(200));
    // The owner's machine restarts, so its clock is far behind the last stamp that the primary has.
    let earlier = Message::AppendReply {
        partition: P,
        epoch: Epoch(1),
        copy: None,
        result: AppendResult::Stored { through: Position { epoch: Epoch(1), seq: 1 } },
        at: world.now + ms(1_000_000),
    };
    world.receive(3, 1, earlier);
    world.crash(3);
    world.start(3);
    // One heartbeat fetches the new stamp, and the next one returns it.
    world.run(Timing::default().heartbeat_max * 2);
    assert_eq!(world.epoch(3), Epoch(1));
    assert!(world.any_read(3).is_ok());
}

#[test]
fn repeated_request_for_a_partition_copy_does_not_start_a_second_one() {
    let mut world = World::serving(4);
    world.imports_run = false;
    world.set_desired(&[1, 2, 4]);
    world.run(ms(50));
    let tag = world.machine(4).imports[0].tag.clone();
    let claim = world.status(1).claim.unwrap();
    let mut events_after = |message: Message| {
        world.receive(1, 4, message);
        std::iter::from_fn(|| world.node(4).poll_event()).count()
    };
    let order = Message::Copy { claim: claim.clone(), tag: tag.clone() };
    assert_eq!(events_after(order.clone()), 0, "it runs");
    assert_eq!(events_after(Message::Drop { claim, imports: tag.import }), 1, "it is cancelled");
    assert_eq!(events_after(order.clone()), 0, "a report of the first attempt may be in flight");
    let last = std::iter::from_fn(|| world.node(4).poll_transmit()).last().unwrap();
    let state = CopyProgress::Failed { why: "it was given up before".to_owned() };
    assert_eq!(last.message, Message::CopyState { partition: P, tag, state });
}

#[test]
fn absent_owner_gets_a_partition_copy_only_after_it_returns() {
    let mut world = World::serving_with(3, Timing { log_entries_max: 4, ..Timing::default() });
    world.crash(3);
    for counter in 1..=20 {
        world.write(1, counter, "x");
    }
    world.run(ms(30_000));
    assert_eq!(world.node(1).stats().copies_begun, 0, "an owner that is down gets no copy");
    world.start(3);
    world.run(ms(6_000));
    assert_eq!(world.data(3).len(), 20);
}

#[test]
fn replica_state_of_a_partition_takes_at_most_560_bytes_of_memory() {
    let bytes = (size_of::<replica::Replica>(), size_of::<replication::LeaderTerm>());
    assert!(bytes.0 <= 560 && bytes.1 <= 112, "a node has thousands of them: {bytes:?}");
}

#[test]
fn large_queue_frees_its_memory_when_emptied() {
    let mut queue: VecDeque<u64> = (0..100_000).collect();
    while node::take_first(&mut queue).is_some() {}
    assert_eq!(queue.capacity(), 0);
}

#[test]
fn idle_single_node_has_no_timer_wakeups() {
    let mut world = World::new(1);
    world.bootstrap(&[1]);
    world.run(ms(1_000));
    assert_eq!(world.role(1), Role::Primary);
    let before = world.node(1).inputs();
    world.run(ms(20_000));
    assert_eq!(world.node(1).inputs(), before, "no timer wakes it");
    world.write(1, 1, "a");
    assert!(world.node(1).inputs() > before);
}
