//! Clients. Each request begins at any companion, as if its proxy had any outdated map.

use std::time::Duration;

use ringway_linearizability::{Action, Content};

use super::audit::Invariant;
use super::decisions::{Access, Admission, Path};
use super::world::{PARTITIONS, World, machine_of, partition_of};

/// Number of keys. Some partitions have two.
const KEYS: u8 = PARTITIONS + 2;
/// Number of the paths under a key that clients use.
pub(super) const NAMES: u8 = 2;
/// A request that has not reached a store by then is refused.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct ClientRequest {
    number: u64,
    access: Access,
    paths: Vec<Path>,
    /// What a write leaves at each path.
    value: Option<u32>,
    invoked_at: Duration,
    forwards: usize,
}

pub(super) fn client_paths() -> impl Iterator<Item = Path> {
    (0..KEYS).flat_map(|key| (0..NAMES).map(move |name| Path::from([key, name])))
}

impl World {
    pub(super) fn send_request(&mut self) {
        let key = self.rng.below(KEYS.into()) as u8;
        let path = Path::from([key, self.rng.below(NAMES.into()) as u8]);
        let other = Path::from([key, (path[1] + 1) % NAMES]);
        let (access, paths) = match self.rng.below(20) {
            0..10 => (Access::Read, vec![path]),
            10..17 => (Access::WriteValue(path.clone()), vec![path]),
            17 => (Access::WriteValues(vec![path.clone(), other.clone()]), vec![path, other]),
            18 => (Access::Rename(path.clone(), other.clone()), vec![path, other]),
            _ => (Access::WriteKey([key].into()), client_paths().filter(|path| path[0] == key).collect()),
        };
        let number = self.next_number();
        let value = self.happens(0.7).then_some(number as u32);
        self.audit.open_requests.insert(number, self.now);
        let machine = self.any_of(&self.machines_in_use());
        self.receive(
            machine,
            ClientRequest { number, access, paths, value, invoked_at: self.now, forwards: 0 },
        );
    }

    pub(super) fn receive(&mut self, machine: usize, request: ClientRequest) {
        let Some(process) = &mut self.machines[machine].process else { return };
        if self.now > request.invoked_at + PATIENCE {
            return;
        }
        let id = process.id;
        match process.mover.admit(self.now, partition_of(&request.paths[0]), request.access.clone()) {
            Admission::Wait => process.waiting.push(request),
            Admission::Forward(owner) => self.forward(machine, machine_of(owner), request),
            Admission::Serve(admitted) => {
                self.check_admission(machine, partition_of(&request.paths[0]));
                let number = request.number;
                let apply = move |world: &mut Self| world.apply(machine, &request);
                self.ask_store(machine, apply, move |world, result| {
                    if let (true, Ok(operations)) = (world.end_request(id, admitted, &result), result) {
                        world.audit.note_response(number, &operations, world.now);
                    }
                });
            }
        }
    }

    fn forward(&mut self, from: usize, to: usize, mut request: ClientRequest) {
        request.forwards += 1;
        // A partition may return to a companion while a request follows it, but not this often.
        if request.forwards > 2 * self.machines.len() {
            return self.violate(Invariant::NoLoop, format!("{request:?} goes round"));
        }
        self.send(from, to, move |world| world.receive(to, request));
    }

    /// Returns the positions of the request's operations in the history.
    fn apply(&mut self, machine: usize, request: &ClientRequest) -> Vec<usize> {
        let store = &mut self.machines[machine].store;
        let mut operations = Vec::new();
        for path in &request.paths {
            let action = match (&request.access, request.value) {
                (Access::Read, _) => {
                    Action::Read(store.values.get(path).map_or(Content::Absent, |it| Content::Value(*it)))
                }
                (_, Some(value)) => Action::Write { value, expects: None },
                (_, None) => Action::Delete,
            };
            if request.access != Access::Read {
                store.set(path, request.value);
                self.audit.note_write(machine, path, request.value);
            }
            operations.push(self.audit.note_operation(path, action, request.invoked_at));
        }
        operations
    }
}
