//! The invariants. The audit sees every store and directory, and changes none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_linearizability::{Action, Content, KeyState, Op, UNANSWERED};
use ringway_topology::Partition;

use super::clients::{NAMES, client_paths};
use super::decisions::{Ledger, Listing, MoveId, Path, Scope, Transit};
use super::world::{CLEANUP_DELAY, World, machine_of, partition_of, partitions, store_id};

/// A marker that was read this long ago says nothing about the store.
const MARKER_AGE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    /// The history of each path is linearizable. An eviction counts as a deletion.
    Linearizable,
    /// One stored ledger owns a partition, and only its companion serves it. Only an eviction gives it away empty.
    OneOwner,
    /// No store without its marker gives or gets a partition, and no source deletes for such a target.
    Marker,
    /// A source deletes only after its target has had the partition for the cleanup's delay.
    CleanupDelay,
    /// No move deletes a value that it has not copied, or serves one that was in the store before.
    ForeignValues,
    /// No request goes round between companions.
    NoLoop,
    /// Without faults, every request gets its response.
    NoError,
    /// After the last fault, each partition gets to its desired owner, and all moves end.
    Settles,
    /// At the end, each value is at its owner and nowhere else.
    OneCopy,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) invariant: Invariant,
    pub(super) what: String,
}

/// The loss of a store's values.
#[derive(Debug, Clone, Copy)]
pub(super) struct Destruction {
    pub(super) machine: usize,
    pub(super) at: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Audit {
    pub(super) violation: Option<Violation>,
    pub(super) destruction: Option<Destruction>,
    /// The values that were written past a companion, and that no move has read.
    pub(super) planted: BTreeSet<(usize, Path)>,
    /// The partitions whose leftovers only a lost directory has known.
    pub(super) forgotten: BTreeSet<(usize, Partition)>,
    /// When each machine has last been at an end of a hold.
    pub(super) last_hold_at: BTreeMap<usize, Duration>,
    /// The requests of clients without a response, with the time of each.
    pub(super) open_requests: BTreeMap<u64, Duration>,
    /// When a target has stored the claim of each switched partition.
    pub(super) taken_at: BTreeMap<(MoveId, Partition), Duration>,
    /// The switched partitions whose cleanup has begun after the loss of their target.
    last_copies: BTreeSet<(MoveId, Partition)>,
    pub(super) inherited_count: usize,
    /// The operations that a store has carried out.
    history: Vec<(Path, Op)>,
    /// What the last write that a store has applied has left at each path.
    newest: BTreeMap<Path, Option<u32>>,
}

impl Audit {
    pub(super) fn note_operation(&mut self, path: &Path, action: Action, invoked_at: Duration) -> usize {
        self.history.push((path.clone(), Op { action, invoked: nanos(invoked_at), answered: UNANSWERED }));
        self.history.len() - 1
    }

    pub(super) fn note_response(&mut self, request: u64, operations: &[usize], now: Duration) {
        self.open_requests.remove(&request);
        operations.iter().for_each(|at| self.history[*at].1.answered = nanos(now));
    }

    pub(super) fn note_write(&mut self, machine: usize, path: &Path, value: Option<u32>) {
        if self.destruction.is_none_or(|it| it.machine != machine) {
            self.newest.insert(path.clone(), value);
        }
    }

    pub(super) fn note_hold(&mut self, machines: [usize; 2], now: Duration) {
        self.last_hold_at.extend(machines.map(|machine| (machine, now)));
    }

    /// The values of an inherited partition were lost with their store, and the later ones at the eviction.
    fn note_inheritance(&mut self, partition: Partition, destroyed_at: Duration, now: Duration) {
        self.inherited_count += 1;
        let deletion = Op { action: Action::Delete, invoked: nanos(destroyed_at), answered: nanos(now) };
        for path in client_paths().filter(|path| partition_of(path) == partition) {
            self.history.extend([(path.clone(), deletion), (path.clone(), deletion)]);
            self.newest.insert(path, None);
        }
    }
}

impl World {
    pub(super) fn violate(&mut self, invariant: Invariant, what: String) {
        let what = format!("at {:.3} s: {what}", self.now.as_secs_f64());
        self.audit.violation.get_or_insert(Violation { invariant, what });
    }

    pub(super) fn check_admission(&mut self, machine: usize, partition: Partition) {
        if !self.stored_owners(partition).contains(&machine) {
            self.violate(
                Invariant::OneOwner,
                format!("{machine} serves {partition:?} without a stored claim"),
            );
        }
    }

    /// Checks a ledger that a companion is about to store.
    pub(super) fn check_decision(&mut self, machine: usize, ledger: &Ledger) {
        let Some(before) = self.machines[machine].directory.ledger.clone() else { return };
        for (partition, transit) in &ledger.transits {
            let Transit::Given { target, .. } = transit else { continue };
            let is_emptied =
                [machine, machine_of(*target)].iter().any(|it| self.machines[*it].store.is_emptied);
            if is_emptied && before.owns(store_id(machine), *partition) {
                self.violate(Invariant::Marker, format!("{machine} switches {partition:?} without a marker"));
            }
        }
    }

    /// Checks a ledger that has reached the disk.
    pub(super) fn check_stored(&mut self, machine: usize, ledger: &Ledger) {
        let before = self.machines[machine].directory.ledger.clone();
        let me = store_id(machine);
        for partition in partitions().filter(|partition| ledger.owns(me, *partition)) {
            if let Some(other) = self.stored_owners(partition).into_iter().find(|other| *other != machine) {
                self.violate(Invariant::OneOwner, format!("{machine} and {other} own {partition:?}"));
            }
            let Some(before) = before.as_ref().filter(|before| !before.owns(me, partition)) else { continue };
            if self.audit.planted.iter().any(|(at, path)| *at == machine && partition_of(path) == partition) {
                self.violate(
                    Invariant::ForeignValues,
                    format!("{machine} takes {partition:?} with a stray value"),
                );
            }
            match (before.transits.get(&partition), self.audit.destruction) {
                (Some(Transit::Arriving { move_id, .. }), _) => {
                    self.audit.taken_at.insert((*move_id, partition), self.now);
                }
                (_, Some(destruction)) => self.audit.note_inheritance(partition, destruction.at, self.now),
                (_, None) => {
                    self.violate(Invariant::OneOwner, format!("{machine} takes {partition:?} empty"))
                }
            }
        }
    }

    /// Checks the beginning of a cleanup at a source.
    pub(super) fn check_cleanup(&mut self, machine: usize, listing: &Listing) {
        let (Scope::Partitions(partitions), None) = (&listing.scope, &listing.cursor) else { return };
        let ledger = self.machines[machine].directory.ledger.clone().unwrap_or_default();
        for partition in partitions.iter() {
            let Some(&Transit::Taken { target, move_id }) = ledger.transits.get(partition) else { continue };
            let is_lost =
                |it: Destruction| store_id(it.machine) == target && it.at + MARKER_AGE_MAX < self.now;
            let is_last_copy = self.audit.destruction.is_some_and(is_lost);
            if self.view.1.gone.contains(&target) {
                if is_last_copy {
                    self.audit.last_copies.insert((move_id, *partition));
                }
                continue;
            }
            if self
                .audit
                .taken_at
                .get(&(move_id, *partition))
                .is_some_and(|at| self.now < *at + CLEANUP_DELAY)
            {
                self.violate(Invariant::CleanupDelay, format!("{machine} deletes {partition:?} too early"));
            }
            if is_last_copy {
                self.violate(Invariant::Marker, format!("{machine} deletes the last copy of {partition:?}"));
            }
        }
    }

    /// Checks a deletion that keeps no copy.
    pub(super) fn check_destruction(&mut self, machine: usize, path: &Path) {
        let partition = partition_of(path);
        let ledger = self.machines[machine].directory.ledger.as_ref();
        if let Some(&Transit::Taken { move_id, .. }) =
            ledger.and_then(|ledger| ledger.transits.get(&partition))
            && self.audit.last_copies.contains(&(move_id, partition))
        {
            self.violate(Invariant::Marker, format!("{machine} destroys the last copy of {path:?}"));
        }
    }

    pub(super) fn check_deletion(&mut self, machine: usize, path: &Path) {
        if self.audit.planted.contains(&(machine, path.clone())) && !self.machines[machine].store.is_emptied {
            self.violate(
                Invariant::ForeignValues,
                format!("{machine} deletes {path:?}, which it has not copied"),
            );
        }
    }

    /// A value of the clients is stray only if a lost directory has known it.
    pub(super) fn check_stray(&mut self, machine: usize, path: &Path) {
        if path[1] < NAMES && !self.audit.forgotten.contains(&(machine, partition_of(path))) {
            self.violate(Invariant::OneCopy, format!("a move has left {path:?} at {machine}"));
        }
    }

    /// Checks the store of a companion that calls itself empty.
    pub(super) fn check_empty(&mut self, machine: usize) {
        for path in self.machines[machine].store.values.clone().into_keys() {
            self.check_stray(machine, &path);
        }
    }

    pub(super) fn is_settled(&self) -> bool {
        let is_at_rest = |machine: usize| {
            let own = &self.machines[machine];
            !own.is_drained && own.directory.ledger.as_ref().is_some_and(|ledger| ledger.transits.is_empty())
        };
        let is_placed = |partition: Partition| {
            self.stored_owners(partition) == [machine_of(self.view.1.desired[partition.0 as usize])]
        };
        let has_view = |machine: usize| self.machines[machine].view.0 == self.view.0;
        self.machines_in_use().into_iter().all(|it| is_at_rest(it) && has_view(it))
            && partitions().all(is_placed)
    }

    pub(super) fn check_histories(&mut self) {
        for path in client_paths() {
            let operations =
                self.audit.history.iter().filter(|(of_path, _)| *of_path == path).map(|(_, op)| *op);
            let mut operations =
                Vec::from_iter(operations.filter(|op| op.mutates() || op.answered != UNANSWERED));
            operations.sort_by_key(|op| op.invoked);
            let result = KeyState::holding(Content::Value(0)).judge(&operations, false);
            if let Some(offence) = result.offences.first() {
                self.violate(Invariant::Linearizable, format!("{path:?}: {offence}"));
            }
            if result.undecided {
                self.violate(Invariant::Linearizable, format!("{path:?}: the check has given up"));
            }
        }
    }

    pub(super) fn check_values(&mut self) {
        for machine in self.machines_in_use() {
            for path in client_paths() {
                let stored = self.machines[machine].store.values.get(&path).copied();
                let newest = self.audit.newest[&path];
                let is_owner = self.stored_owners(partition_of(&path)).contains(&machine);
                if !is_owner && stored.is_some() {
                    self.check_stray(machine, &path);
                }
                if is_owner && stored != newest {
                    self.violate(
                        Invariant::OneCopy,
                        format!("{machine} has {stored:?} at {path:?}, not {newest:?}"),
                    );
                }
            }
        }
    }

    fn stored_owners(&self, partition: Partition) -> Vec<usize> {
        let owns = |machine: &usize| {
            let ledger = self.machines[*machine].directory.ledger.as_ref();
            ledger.is_some_and(|ledger| ledger.owns(store_id(*machine), partition))
        };
        self.machines_in_use().into_iter().filter(owns).collect()
    }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}
