//! What goes wrong with a machine. A directory or a store is lost only when the pool has got over the last such loss.

use std::time::Duration;

use super::audit::Destruction;
use super::driver::SAVE_TIME_MAX;
use super::world::{PARTITIONS, World, partition_of, store_id};

const OUTAGE_MAX: Duration = Duration::from_secs(2);
const EVICTION_DELAY_MAX: Duration = Duration::from_secs(7);

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Crash,
    Stop,
    StoreDown,
    Cut,
    WritePastCompanion,
    LostDirectory,
    DeadMachine,
    EmptiedStore,
}

impl World {
    /// A run has only some kinds of faults, so that each kind is frequent in some runs.
    pub(super) fn choose_faults(&mut self) {
        use Fault::*;
        let all = [Crash, Stop, StoreDown, Cut, WritePastCompanion, LostDirectory, DeadMachine, EmptiedStore];
        for _ in 0..1 + self.rng.below(8) {
            self.faults.push(all[self.rng.index(all.len())]);
        }
    }

    pub(super) fn strike_any(&mut self) {
        if self.strike_rate > 0.0 {
            let machine = self.any_of(&self.machines_in_use());
            self.strike(machine);
        }
    }

    /// Lets a fault follow a step of a move, which random times would rarely hit.
    pub(super) fn may_strike(&mut self, machine: usize, delay_max: Duration) {
        if self.happens(self.strike_rate) {
            self.within(delay_max, move |world| world.strike(machine));
        }
    }

    fn strike(&mut self, machine: usize) {
        if self.machines[machine].is_off {
            return;
        }
        match self.faults[self.rng.index(self.faults.len())] {
            Fault::Crash => self.crash(machine),
            Fault::Stop => self.stop(machine),
            Fault::StoreDown => {
                self.machines[machine].store.is_down = true;
                self.within(OUTAGE_MAX, move |world| world.machines[machine].store.is_down = false);
            }
            Fault::Cut => {
                let other = self.any_of(&self.machines_in_use());
                let direction = if self.happens(0.5) { (machine, other) } else { (other, machine) };
                self.cuts.insert(direction);
                self.within(OUTAGE_MAX, move |world| _ = world.cuts.remove(&direction));
            }
            Fault::WritePastCompanion => self.plant_in_own_partition(machine),
            Fault::LostDirectory => self.lose_directory(machine),
            Fault::DeadMachine => self.destroy(machine, false),
            Fault::EmptiedStore => self.destroy(machine, true),
        }
    }

    fn crash(&mut self, machine: usize) {
        self.machines[machine].process = None;
        let outage_max = if self.happens(0.5) { OUTAGE_MAX } else { SAVE_TIME_MAX };
        self.within(outage_max, move |world| world.start(machine));
    }

    fn stop(&mut self, machine: usize) {
        let own = &mut self.machines[machine];
        if let Some(process) = &own.process {
            own.directory.has_stopped_cleanly = !process.mover.has_open_writes();
            self.crash(machine);
        }
    }

    fn plant_in_own_partition(&mut self, machine: usize) {
        let key = self.rng.below(PARTITIONS.into()) as u8;
        let ledger = self.machines[machine].directory.ledger.as_ref();
        if ledger.is_some_and(|ledger| ledger.owns(store_id(machine), partition_of(&[key]))) {
            self.plant(machine, key);
        }
    }

    fn lose_directory(&mut self, machine: usize) {
        let is_gone = |store| self.view.1.gone.contains(&store);
        let knows_all_heirs = |machine: &usize| {
            let claims = &self.machines[*machine].directory.claims;
            self.view.1.gone.is_empty()
                || !(claims.is_empty() || claims.values().any(|claim| is_gone(claim.owner)))
        };
        let awaits_eviction = self.audit.destruction.is_some_and(|it| !is_gone(store_id(it.machine)));
        if self.lacks_a_ledger() || awaits_eviction || !self.machines_in_use().iter().all(knows_all_heirs) {
            return;
        }
        let lost = std::mem::take(&mut self.machines[machine].directory);
        let transits = lost.ledger.expect("every machine has a ledger").transits;
        self.audit.forgotten.extend(transits.into_keys().map(|partition| (machine, partition)));
        // A companion without a directory gets the members from another one before it starts.
        self.machines[machine].view = self.view.clone();
        self.crash(machine);
    }

    /// Kills a machine, or empties its store under the running companion. The operator evicts it later.
    fn destroy(&mut self, machine: usize, is_emptied: bool) {
        // No protocol saves a range whose store is emptied between the check of its marker and the switch.
        let switch_time = self.options.hold_step_time + 3 * SAVE_TIME_MAX;
        let is_switching =
            self.audit.last_hold_at.get(&machine).is_some_and(|at| self.now < *at + switch_time);
        let is_last_but_one = self.active_machines().len() <= 2;
        if self.audit.destruction.is_some()
            || self.lacks_a_ledger()
            || is_last_but_one
            || (is_emptied && is_switching)
        {
            return;
        }
        self.audit.destruction = Some(Destruction { machine, at: self.now });
        self.machines[machine].is_drained = true;
        if is_emptied {
            self.machines[machine].store.values.clear();
            self.machines[machine].store.is_emptied = true;
        } else {
            self.switch_off(machine);
        }
        self.within(EVICTION_DELAY_MAX, move |world| {
            world.remove(machine);
            // Companions then disagree about the heirs.
            world.within(Duration::from_millis(100), |world| world.place(0.5));
        });
    }

    fn lacks_a_ledger(&self) -> bool {
        self.machines_in_use().iter().any(|machine| self.machines[*machine].directory.ledger.is_none())
    }
}
