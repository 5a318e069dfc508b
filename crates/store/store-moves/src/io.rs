//! Outputs, results and timers. An output leaves only when the ledger that it was decided on is stored.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringway_base::Rng;
use ringway_topology::Partition;

use crate::ledger::{Claim, Ledger};
use crate::message::{Problem, Response};
use crate::task::{CallId, Listing, Page, Task, TaskId, TaskResult};

/// What the driver must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Sync the journals, and then store the ledger. [`Input::Saved`](crate::Input::Saved) follows. A driver that cannot
    /// store it must end its process.
    Save(Box<Ledger>),
    /// Begin a task.
    Start(TaskId, Task),
    /// Respond to another companion.
    Respond(CallId, Result<Response, Problem>),
    /// Spread these claims by gossip.
    Publish(Vec<(Partition, Claim)>),
    /// Ask again about the requests that wait.
    Wake,
}

#[derive(Debug)]
pub(crate) struct Io {
    pub(crate) now: Duration,
    pub(crate) rng: Rng,
    pub(crate) next_tick_at: Duration,
    /// The result that the present input has brought.
    pub(crate) result: Option<(TaskId, Result<TaskResult, Problem>)>,
    retry_pause: Duration,
    last_task: u64,
    /// Each output, with the version of the ledger that must be stored first.
    outputs: VecDeque<(u64, Output)>,
    version: u64,
    saving_version: Option<u64>,
    saved_version: u64,
    /// The partitions whose last change is not stored yet, with the version of that change.
    unsaved: BTreeMap<Partition, u64>,
}

impl Io {
    pub(crate) fn new(now: Duration, seed: u64, retry_pause: Duration) -> Self {
        Self {
            now,
            rng: Rng::new(seed),
            next_tick_at: now,
            result: None,
            retry_pause,
            last_task: 0,
            outputs: VecDeque::new(),
            version: 0,
            saving_version: None,
            saved_version: 0,
            unsaved: BTreeMap::new(),
        }
    }

    pub(crate) fn push(&mut self, output: Output) {
        self.outputs.push_back((self.version, output));
    }

    pub(crate) fn start(&mut self, task: Task) -> TaskId {
        self.last_task += 1;
        let id = TaskId(self.last_task);
        self.push(Output::Start(id, task));
        id
    }

    /// The result of a task, if the present input has brought it. A result that nothing takes is dropped.
    pub(crate) fn take(&mut self, task: TaskId) -> Option<Result<TaskResult, Problem>> {
        self.result.take_if(|(id, _)| *id == task).map(|(_, result)| result)
    }

    /// Whether a time has come. Otherwise a tick follows at that time.
    pub(crate) fn is_due(&mut self, at: Duration) -> bool {
        if at > self.now {
            self.next_tick_at = self.next_tick_at.min(at);
        }
        at <= self.now
    }

    /// The time for a repeat. The pause varies, so that two companions do not refuse each other again.
    pub(crate) fn retry_at(&mut self) -> Duration {
        self.now + self.retry_pause.mul_f64(0.5 + self.rng.fraction())
    }

    pub(crate) fn note_change(&mut self, partition: Partition) {
        self.version += 1;
        self.unsaved.insert(partition, self.version);
    }

    pub(crate) fn is_saved(&self, partition: Partition) -> bool {
        !self.unsaved.contains_key(&partition)
    }

    pub(crate) fn is_all_saved(&self) -> bool {
        self.unsaved.is_empty()
    }

    pub(crate) fn finish_save(&mut self) {
        self.saved_version = self.saving_version.take().expect("a save is under way");
        self.unsaved.retain(|_, version| *version > self.saved_version);
        self.outputs.push_front((self.saved_version, Output::Wake));
    }

    pub(crate) fn poll_output(&mut self, ledger: &Ledger) -> Option<Output> {
        if self.outputs.front().is_some_and(|(version, _)| *version <= self.saved_version) {
            return self.outputs.pop_front().map(|(_, output)| output);
        }
        if self.version == self.saved_version || self.saving_version.is_some() {
            return None;
        }
        self.saving_version = Some(self.version);
        Some(Output::Save(Box::new(ledger.clone())))
    }
}

/// A task that is repeated after a pause, for as long as it is polled.
#[derive(Debug, Default)]
pub(crate) struct Repeated {
    task: Option<TaskId>,
    pub(crate) next_at: Duration,
}

impl Repeated {
    /// Begins the task when it is due, and returns its result once.
    pub(crate) fn poll(
        &mut self,
        io: &mut Io,
        task: impl FnOnce() -> Task,
    ) -> Option<Result<TaskResult, Problem>> {
        let Some(open) = self.task else {
            if io.is_due(self.next_at) {
                self.task = Some(io.start(task()));
            }
            return None;
        };
        let result = io.take(open)?;
        self.task = None;
        self.next_at = io.retry_at();
        Some(result)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.task.is_some()
    }
}

/// Reads the pages of a listing, one after the other. After a failure it begins anew, because the cursor may have expired.
#[derive(Debug)]
pub(crate) struct Lister {
    pub(crate) listing: Listing,
    page: Repeated,
}

impl Lister {
    pub(crate) fn new(listing: Listing) -> Self {
        Self { listing, page: Repeated::default() }
    }

    /// The next page, once it has come. `has_room`: the caller can take a further page.
    pub(crate) fn poll(&mut self, io: &mut Io, has_room: bool) -> Option<Result<Page, Problem>> {
        if !has_room && !self.page.is_open() {
            return None;
        }
        match self.page.poll(io, || Task::List(self.listing.clone()))? {
            Ok(TaskResult::Page(page)) => {
                self.listing.cursor.clone_from(&page.next);
                self.page.next_at = io.now;
                Some(Ok(page))
            }
            Ok(other) => unreachable!("a listing has ended with {other:?}"),
            Err(problem) => {
                self.listing.cursor = None;
                Some(Err(problem))
            }
        }
    }
}

/// Tasks that must all succeed.
#[derive(Debug)]
pub(crate) struct Checks(Vec<TaskId>);

impl Checks {
    pub(crate) fn start(io: &mut Io, tasks: impl IntoIterator<Item = Task>) -> Self {
        Self(tasks.into_iter().map(|task| io.start(task)).collect())
    }

    /// The first failure, or the success of the last task.
    pub(crate) fn poll(&mut self, io: &mut Io) -> Option<Result<(), Problem>> {
        let (at, result) = self.0.iter().enumerate().find_map(|(at, task)| Some((at, io.take(*task)?)))?;
        self.0.swap_remove(at);
        match result {
            Ok(_) => self.0.is_empty().then_some(Ok(())),
            Err(problem) => Some(Err(problem)),
        }
    }
}
