//! Virtual time, the machines, and the network between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_base::Rng;
use ringway_topology::{Partition, StoreId};

use super::audit::Audit;
use super::decisions::{Claim, Ledger, MoveId, Options, Path, PoolView};
use super::driver::Process;
use super::faults::Fault;
use super::store::Store;

pub(super) const PARTITIONS: u8 = 6;
pub(super) const LATE_WRITE_TIME: Duration = Duration::from_secs(3);
pub(super) const CLEANUP_DELAY: Duration = Duration::from_secs(2);
/// Longest delay of a late message. It outlasts whole moves.
const LATE_MESSAGE_MAX: Duration = Duration::from_secs(8);

type Event = Box<dyn FnOnce(&mut World)>;

pub(super) struct World {
    pub(super) now: Duration,
    pub(super) rng: Rng,
    pub(super) options: Options,
    /// The share of messages and requests to stores that are lost or late.
    pub(super) fault_rate: f64,
    /// The share of a mover's steps that a fault of its machine follows at once.
    pub(super) strike_rate: f64,
    /// The kinds of these faults.
    pub(super) faults: Vec<Fault>,
    /// The share of requests that a store is slow with.
    pub(super) slow_rate: f64,
    pub(super) machines: Vec<Machine>,
    /// The directions in which no message passes.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// The newest view, and the number of its changes.
    pub(super) view: (u64, PoolView),
    /// The newest claims that any companion has published.
    pub(super) published: BTreeMap<Partition, Claim>,
    pub(super) audit: Audit,
    events: BTreeMap<(Duration, u64), Event>,
    last_number: u64,
}

/// A store, its companion and that companion's directory.
#[derive(Default)]
pub(super) struct Machine {
    pub(super) store: Store,
    pub(super) process: Option<Process>,
    pub(super) directory: Directory,
    pub(super) view: (u64, PoolView),
    pub(super) is_drained: bool,
    /// The machine never runs again.
    pub(super) is_off: bool,
}

#[derive(Default)]
pub(super) struct Directory {
    /// `None` after its loss.
    pub(super) ledger: Option<Ledger>,
    pub(super) journals: BTreeSet<(MoveId, Path)>,
    /// The claims that gossip has brought.
    pub(super) claims: BTreeMap<Partition, Claim>,
    pub(super) has_stopped_cleanly: bool,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let options = Options {
            late_write_time: LATE_WRITE_TIME,
            cleanup_delay: CLEANUP_DELAY,
            retry_pause: Duration::from_millis(100 + rng.below(400)),
            stray_pause: Duration::from_secs(1),
            concurrency_max: 1 + rng.index(4),
            range_max: 1 + rng.index(3),
            backlog_max: 16 << rng.below(3),
            ..Options::default()
        };
        Self {
            now: Duration::from_millis(1),
            rng,
            options,
            fault_rate: 0.0,
            strike_rate: 0.0,
            faults: Vec::new(),
            slow_rate: 0.0,
            machines: Vec::new(),
            cuts: BTreeSet::new(),
            view: Default::default(),
            published: BTreeMap::new(),
            audit: Audit::default(),
            events: BTreeMap::new(),
            last_number: 0,
        }
    }

    /// Runs until this time, or the first violation.
    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.audit.violation.is_none()
            && let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end)
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            event(self);
        }
        self.now = end;
    }

    pub(super) fn after(&mut self, delay: Duration, event: impl FnOnce(&mut Self) + 'static) {
        let number = self.next_number();
        self.events.insert((self.now + delay, number), Box::new(event));
    }

    /// Like [`Self::after`], with a random delay up to this one.
    pub(super) fn within(&mut self, delay_max: Duration, event: impl FnOnce(&mut Self) + 'static) {
        let delay = delay_max.mul_f64(self.rng.fraction());
        self.after(delay, event);
    }

    /// Repeats an event for ever, with random pauses up to this one.
    pub(super) fn repeat(&mut self, pause_max: Duration, event: fn(&mut Self)) {
        self.within(pause_max, move |world| {
            event(world);
            world.repeat(pause_max, event);
        });
    }

    /// Sends a message, which may be lost or late.
    pub(super) fn send(&mut self, from: usize, to: usize, arrive: impl FnOnce(&mut Self) + 'static) {
        if self.cuts.contains(&(from, to)) || self.happens(self.fault_rate) {
            return;
        }
        let mut delay_max = Duration::from_millis(5);
        if self.happens(self.fault_rate) {
            delay_max = LATE_MESSAGE_MAX / (1 << self.rng.below(5));
        }
        self.within(delay_max, arrive);
    }

    pub(super) fn happens(&mut self, rate: f64) -> bool {
        self.rng.fraction() < rate
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// The machines that are not off for good.
    pub(super) fn machines_in_use(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|machine| !self.machines[*machine].is_off).collect()
    }

    pub(super) fn any_of(&mut self, machines: &[usize]) -> usize {
        machines[self.rng.index(machines.len())]
    }
}

pub(super) fn store_id(machine: usize) -> StoreId {
    StoreId(machine as u128)
}

pub(super) fn machine_of(store: StoreId) -> usize {
    store.0 as usize
}

pub(super) fn partitions() -> impl Iterator<Item = Partition> {
    (0..PARTITIONS.into()).map(Partition)
}

/// A path has two bytes: its key, and a name under that key.
pub(super) fn partition_of(path: &[u8]) -> Partition {
    Partition((path[0] % PARTITIONS).into())
}
