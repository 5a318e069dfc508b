//! The process of a companion: it carries out the outputs of its mover on the simulated disk, store and network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::clients::ClientRequest;
use super::decisions::{
    CallId, CopyHeader, Input, Ledger, Listing, MoveId, Outcome, Output, Path, Problem, Request, RequestId,
    Start, StoreMover, Task, TaskId, TaskResult,
};
use super::store::page;
use super::world::{World, machine_of, store_id};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const COPY_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const SAVE_TIME_MAX: Duration = Duration::from_millis(100);
const PAGE_MAX: usize = 6;

/// One run of a companion. What is addressed to an earlier run is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessId {
    pub(super) machine: usize,
    run: u64,
}

pub(super) struct Process {
    pub(super) id: ProcessId,
    pub(super) mover: StoreMover,
    pub(super) waiting: Vec<ClientRequest>,
    /// The entries of the journals that a crash loses.
    unsynced: BTreeSet<(MoveId, Path)>,
    open_tasks: BTreeSet<TaskId>,
    /// The calling process and its task, for each request without a response.
    callers: BTreeMap<CallId, (ProcessId, TaskId)>,
    tick_at: Duration,
}

impl World {
    /// Starts a companion, unless it runs or is off for good.
    pub(super) fn start(&mut self, machine: usize) {
        if self.machines[machine].process.is_some() || self.machines[machine].is_off {
            return;
        }
        let id = ProcessId { machine, run: self.next_number() };
        let seed = self.rng.bits();
        let own = &mut self.machines[machine];
        let has_stopped_cleanly = std::mem::take(&mut own.directory.has_stopped_cleanly);
        let start = match own.directory.ledger.clone() {
            Some(ledger) if has_stopped_cleanly => Start::Clean(ledger),
            Some(ledger) => Start::AfterCrash(ledger),
            None => Start::LostDirectory,
        };
        own.process = Some(Process {
            id,
            mover: StoreMover::new(self.now, store_id(machine), start, self.options, seed),
            waiting: Vec::new(),
            unsynced: BTreeSet::new(),
            open_tasks: BTreeSet::new(),
            callers: BTreeMap::new(),
            tick_at: Duration::MAX,
        });
        let view = own.view.1.clone();
        let claims = own.directory.claims.clone().into_iter().collect();
        self.input(id, Input::View(view));
        self.input(id, Input::Claims(claims));
    }

    pub(super) fn running(&self, machine: usize) -> Option<ProcessId> {
        self.machines[machine].process.as_ref().map(|process| process.id)
    }

    pub(super) fn process(&mut self, id: ProcessId) -> Option<&mut Process> {
        self.machines[id.machine].process.as_mut().filter(|process| process.id == id)
    }

    pub(super) fn input(&mut self, id: ProcessId, input: Input) {
        let now = self.now;
        let Some(process) = self.process(id) else { return };
        process.mover.handle(now, input);
        self.take_outputs(id);
    }

    /// Ends a request that the store has got. Returns whether the process still runs, and can respond.
    pub(super) fn end_request<T>(
        &mut self,
        id: ProcessId,
        request: RequestId,
        result: &Result<T, Outcome>,
    ) -> bool {
        let now = self.now;
        let Some(process) = self.process(id) else { return false };
        process.mover.end(
            now,
            request,
            result.as_ref().map_or_else(|outcome| *outcome, |_| Outcome::Settled),
        );
        self.take_outputs(id);
        true
    }

    fn take_outputs(&mut self, id: ProcessId) {
        while let Some(output) = self.process(id).and_then(|process| process.mover.poll_output()) {
            self.carry_out(id, output);
        }
        let now = self.now;
        let Some(process) = self.process(id) else { return };
        let tick_at = process.mover.next_tick_at().max(now);
        if tick_at < process.tick_at {
            process.tick_at = tick_at;
            self.after(tick_at - now, move |world| world.tick(id));
        }
    }

    fn tick(&mut self, id: ProcessId) {
        let now = self.now;
        if let Some(process) = self.process(id).filter(|process| process.tick_at == now) {
            process.tick_at = Duration::MAX;
            self.input(id, Input::Tick);
        }
    }

    fn carry_out(&mut self, id: ProcessId, output: Output) {
        let process = self.process(id).expect("the process runs");
        match output {
            Output::Save(ledger) => {
                let entries = std::mem::take(&mut process.unsynced);
                self.machines[id.machine].directory.journals.extend(entries);
                self.save(id, *ledger);
            }
            Output::Start(task, work) => {
                process.open_tasks.insert(task);
                self.begin(id, task, work);
            }
            Output::Respond(call, response) => {
                let (caller, task) = process.callers.remove(&call).expect("each request gets one response");
                let result = response.map(TaskResult::Response);
                self.send(id.machine, caller.machine, move |world| world.finish(caller, task, result));
            }
            Output::Publish(claims) => {
                for (partition, claim) in claims {
                    let known = self.published.entry(partition).or_insert(claim);
                    if claim.epoch > known.epoch {
                        *known = claim;
                    }
                }
            }
            Output::Wake => {
                for request in std::mem::take(&mut process.waiting) {
                    self.receive(id.machine, request);
                }
            }
        }
    }

    fn save(&mut self, id: ProcessId, ledger: Ledger) {
        self.check_decision(id.machine, &ledger);
        self.may_strike(id.machine, 2 * SAVE_TIME_MAX);
        self.within(SAVE_TIME_MAX, move |world| {
            if world.process(id).is_some() {
                world.check_stored(id.machine, &ledger);
                world.machines[id.machine].directory.ledger = Some(ledger);
                world.input(id, Input::Saved);
            }
        });
    }

    fn begin(&mut self, id: ProcessId, task: TaskId, work: Task) {
        let machine = id.machine;
        let finish = move |world: &mut Self, result: Result<Result<TaskResult, Problem>, Outcome>| {
            world.finish(id, task, result.unwrap_or_else(|_| Err(failure("the store"))));
        };
        if let Task::Delete(path) = &work {
            self.check_destruction(machine, path);
        }
        match work {
            Task::Call(to, request) => self.call(id, task, machine_of(to), request),
            Task::CheckMarker => {
                let check = move |world: &mut Self| match world.machines[machine].store.is_emptied {
                    true => Err(Problem::WrongMarker),
                    false => Ok(TaskResult::Done),
                };
                self.ask_store(machine, check, finish);
            }
            Task::List(listing) => match listing.journal {
                Some(journal) => self.list_journal(id, task, journal, &listing),
                None => {
                    let size = 1 + self.rng.index(PAGE_MAX);
                    let list = move |world: &mut Self| {
                        Ok(TaskResult::Page(page(
                            world.machines[machine].store.values.keys(),
                            &listing,
                            size,
                        )))
                    };
                    self.ask_store(machine, list, finish);
                }
            },
            Task::Copy { target, journal, header, path } => {
                self.process(id).expect("the process runs").unsynced.insert((journal, path.clone()));
                self.copy(id, task, machine_of(target), header, path);
            }
            Task::Delete(path) | Task::SetAside(path) => {
                self.may_strike(machine, SAVE_TIME_MAX);
                let delete = move |world: &mut Self| {
                    world.check_deletion(machine, &path);
                    world.machines[machine].store.set(&path, None);
                    Ok(TaskResult::Done)
                };
                self.ask_store(machine, delete, finish);
            }
        }
    }

    fn call(&mut self, id: ProcessId, task: TaskId, to: usize, request: Request) {
        let mut delay_max = Duration::ZERO;
        match request {
            Request::Verify(Some(_)) => self.audit.note_hold([id.machine, to], self.now),
            Request::Take(..) => {
                self.may_strike(to, SAVE_TIME_MAX);
                self.may_strike(id.machine, Duration::ZERO);
                // The source's next process may then overtake this request.
                if self.strike_rate > 0.0 && self.happens(0.2) {
                    delay_max = CALL_TIMEOUT;
                }
            }
            _ => {}
        }
        self.after(CALL_TIMEOUT, move |world| world.finish(id, task, Err(failure("the companion"))));
        let receive = move |world: &mut Self| {
            let call = CallId(world.next_number());
            let Some(process) = &mut world.machines[to].process else { return };
            process.callers.insert(call, (id, task));
            let receiver = process.id;
            world.input(receiver, Input::Request(call, store_id(id.machine), request));
        };
        self.within(delay_max, move |world| world.send(id.machine, to, receive));
    }

    fn list_journal(&mut self, id: ProcessId, task: TaskId, journal: MoveId, listing: &Listing) {
        self.check_cleanup(id.machine, listing);
        let size = 1 + self.rng.index(PAGE_MAX);
        let own = &self.machines[id.machine];
        let entries = own.directory.journals.union(&own.process.as_ref().expect("the process runs").unsynced);
        let paths = entries.filter(|(of_move, _)| *of_move == journal).map(|(_, path)| path);
        let page = page(paths, listing, size);
        self.within(Duration::from_millis(2), move |world| {
            world.finish(id, task, Ok(TaskResult::Page(page)))
        });
    }

    fn copy(&mut self, id: ProcessId, task: TaskId, target: usize, header: CopyHeader, path: Path) {
        let source = id.machine;
        self.may_strike(source, SAVE_TIME_MAX);
        self.may_strike(target, SAVE_TIME_MAX);
        let read = move |world: &mut Self| (world.machines[source].store.values.get(&path).copied(), path);
        self.ask_store(source, read, move |world, result| {
            let Ok((value, path)) = result else { return world.finish(id, task, Err(failure("the store"))) };
            if world.process(id).is_none() {
                return;
            }
            world.audit.planted.remove(&(source, path.clone()));
            world.after(COPY_TIMEOUT, move |world| world.finish(id, task, Err(failure("the companion"))));
            let respond = move |world: &mut Self, result: Result<(), Problem>| {
                let result = result.map(|()| TaskResult::Copied { bytes: value.map(|_| 1) });
                world.send(target, source, move |world| world.finish(id, task, result));
            };
            world.send(source, target, move |world| {
                world.receive_copy(target, header, (path, value), respond)
            });
        });
    }

    fn receive_copy(
        &mut self,
        machine: usize,
        header: CopyHeader,
        (path, value): (Path, Option<u32>),
        respond: impl FnOnce(&mut Self, Result<(), Problem>) + 'static,
    ) {
        let Some(process) = &mut self.machines[machine].process else { return };
        let id = process.id;
        let request = match process.mover.admit_copy(self.now, header, path.clone()) {
            Ok(request) => request,
            Err(problem) => return respond(self, Err(problem)),
        };
        let write = move |world: &mut Self| world.machines[machine].store.set(&path, value);
        self.ask_store(machine, write, move |world, result| {
            if world.end_request(id, request, &result) {
                respond(world, result.map_err(|_| failure("the store")));
            }
        });
    }

    /// Only the first result of a task counts.
    fn finish(&mut self, id: ProcessId, task: TaskId, result: Result<TaskResult, Problem>) {
        if self.process(id).is_some_and(|process| process.open_tasks.remove(&task)) {
            self.input(id, Input::Finished(task, result));
        }
    }
}

fn failure(of_what: &str) -> Problem {
    Problem::Failed(format!("{of_what} does not respond"))
}
