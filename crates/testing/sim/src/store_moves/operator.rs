//! Gossip, and what an operator does: joins, drains, weights, pauses, evictions, and the removal of stray values.

use std::time::Duration;

use super::clients::{NAMES, client_paths};
use super::decisions::{Input, Ledger, Path, Problem};
use super::world::{Machine, PARTITIONS, World, machine_of, partition_of, partitions, store_id};

const FOUNDERS: usize = 3;
const MACHINES_MAX: usize = 6;
const LATE_VIEW_MAX: Duration = Duration::from_secs(3);

impl World {
    pub(super) fn found_pool(&mut self) {
        let owners = Vec::from_iter(partitions().map(|partition| store_id(partition.0 as usize % FOUNDERS)));
        self.view.1.members = (0..FOUNDERS).map(store_id).collect();
        self.view.1.desired.clone_from(&owners);
        for _ in 0..FOUNDERS {
            self.add_machine(Ledger::founded(&owners));
        }
        for path in client_paths() {
            let owner = machine_of(owners[partition_of(&path).0 as usize]);
            self.machines[owner].store.set(&path, Some(0));
            self.audit.note_write(owner, &path, Some(0));
        }
        (0..FOUNDERS).for_each(|machine| self.start(machine));
    }

    /// Makes one planned change, whether or not the last one has ended.
    pub(super) fn change_pool(&mut self) {
        let active = self.active_machines();
        let machine = self.any_of(&active);
        match self.rng.below(8) {
            0..3 if self.machines.len() < MACHINES_MAX => self.join(),
            3..5 if active.len() > 2 => self.machines[machine].is_drained = true,
            5 => {
                self.view.1.is_paused = true;
                self.within(Duration::from_secs(2), |world| {
                    world.view.1.is_paused = false;
                    world.spread_view();
                });
                return self.spread_view();
            }
            _ => {}
        }
        self.place(0.4);
    }

    /// Takes a machine out of the pool for good.
    pub(super) fn remove(&mut self, machine: usize) {
        self.switch_off(machine);
        self.view.1.members.remove(&store_id(machine));
        self.view.1.gone.insert(store_id(machine));
        self.place(0.0);
    }

    pub(super) fn switch_off(&mut self, machine: usize) {
        self.machines[machine].is_off = true;
        self.machines[machine].process = None;
    }

    pub(super) fn active_machines(&self) -> Vec<usize> {
        self.machines_in_use().into_iter().filter(|machine| !self.machines[*machine].is_drained).collect()
    }

    /// Gives one machine all published claims.
    pub(super) fn gossip(&mut self) {
        let machine = self.any_of(&self.machines_in_use());
        let Some(id) = self.running(machine) else { return };
        self.machines[machine].directory.claims.clone_from(&self.published);
        self.input(id, Input::Claims(self.published.clone().into_iter().collect()));
    }

    /// Removes the stray values that companions name, their unneeded journals, and the drained machines that are empty.
    pub(super) fn tend(&mut self) {
        for machine in self.machines_in_use() {
            let own = &mut self.machines[machine];
            let Some(process) = &own.process else { continue };
            own.directory.journals.retain(|(journal, _)| process.mover.needs_journal(*journal));
            if own.is_drained
                && process.mover.is_empty()
                && process.waiting.is_empty()
                && !own.store.is_emptied
            {
                self.check_empty(machine);
                self.remove(machine);
                continue;
            }
            let stray = process.mover.problems().into_iter().find_map(|(store, problem)| match problem {
                Problem::StrayValue(path) if store == store_id(machine) => Some(path.clone()),
                _ => None,
            });
            if let Some(path) = stray.filter(|path| own.store.values.contains_key(path)) {
                self.check_stray(machine, &path);
                self.machines[machine]
                    .store
                    .values
                    .retain(|other, _| partition_of(other) != partition_of(&path));
                self.audit
                    .planted
                    .retain(|(at, other)| *at != machine || partition_of(other) != partition_of(&path));
            }
        }
    }

    /// Writes a value past the companion.
    pub(super) fn plant(&mut self, machine: usize, key: u8) {
        let path = Path::from([key, NAMES + self.rng.below(200) as u8]);
        if !self.machines[machine].store.values.contains_key(&path) {
            self.machines[machine].store.set(&path, Some(0));
            self.audit.planted.insert((machine, path));
        }
    }

    fn join(&mut self) {
        let machine = self.machines.len();
        self.view.1.members.insert(store_id(machine));
        self.add_machine(Ledger::default());
        if self.happens(0.3) {
            let key = self.rng.below(PARTITIONS.into()) as u8;
            self.plant(machine, key);
        }
        self.start(machine);
    }

    fn add_machine(&mut self, ledger: Ledger) {
        let mut machine = Machine { view: self.view.clone(), ..Machine::default() };
        machine.directory.ledger = Some(ledger);
        machine.directory.has_stopped_cleanly = true;
        self.machines.push(machine);
    }

    /// Gives new desired owners to the partitions of inactive machines, and to this share of the others.
    pub(super) fn place(&mut self, share: f64) {
        let active = self.active_machines();
        for at in 0..self.view.1.desired.len() {
            if !active.contains(&machine_of(self.view.1.desired[at])) || self.happens(share) {
                self.view.1.desired[at] = store_id(self.any_of(&active));
            }
        }
        self.spread_view();
    }

    fn spread_view(&mut self) {
        self.view.0 += 1;
        for machine in self.machines_in_use() {
            let view = self.view.clone();
            let delay_max = if self.happens(0.3) { LATE_VIEW_MAX } else { Duration::from_millis(50) };
            self.within(delay_max, move |world| {
                if view.0 <= world.machines[machine].view.0 {
                    return;
                }
                world.machines[machine].view = view.clone();
                if let Some(id) = world.running(machine) {
                    world.input(id, Input::View(view.1));
                }
            });
        }
    }
}
