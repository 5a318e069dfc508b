//! The state that the workers and the driver share.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use ringway_control::Founding;
use ringway_store_moves::{CallId, Input, Outcome, Output, Path, Problem, RequestId, Response, StoreMover};
use ringway_stores::{Link, Store};
use ringway_topology::{NodeId, Partition, StoreId};
use tokio::sync::{Notify, RwLock, mpsc, oneshot};
use tokio::time::Instant;

use crate::directory::Directory;
use crate::options::CompanionOptions;
use crate::requests::{PathRules, UploadStep};
use crate::uploads::Uploads;
use crate::wire::Claims;

/// The number of locks that the partitions share.
const TURNS: usize = 64;

pub(crate) struct Shared {
    pub(crate) me: StoreId,
    pub(crate) token: u128,
    pub(crate) options: CompanionOptions,
    pub(crate) rules: PathRules,
    pub(crate) store: Store,
    pub(crate) directory: Directory,
    /// Set once this companion knows claims. It takes part in no move before, so each ledger has its founding.
    pub(crate) founding: OnceLock<Founding>,
    /// Wakes the requests that wait.
    pub(crate) wake: Notify,
    /// The deletion of a container excludes other writes of the companion to its partition.
    turns: [RwLock<()>; TURNS],
    started_at: Instant,
    events: mpsc::UnboundedSender<Event>,
    state: Mutex<State>,
}

/// *Invariant*: no holder of the lock waits for IO.
pub(crate) struct State {
    pub(crate) mover: StoreMover,
    /// The driver wakes at this time.
    pub(crate) tick_at: Duration,
    pub(crate) peers: BTreeMap<StoreId, Peer>,
    /// The claims that other companions can fetch.
    pub(crate) published: Claims,
    /// The requests of other companions that wait for the mover's response.
    pub(crate) calls: BTreeMap<CallId, oneshot::Sender<Result<Response, Problem>>>,
    pub(crate) last_call: u64,
    pub(crate) uploads: Uploads,
    /// A request waits for the end of another one.
    pub(crate) awaits_write: bool,
    pub(crate) survey: Survey,
    pub(crate) served_count: u64,
    pub(crate) forwarded_count: u64,
}

/// Another member of the pool.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub(crate) name: NodeId,
    pub(crate) token: u128,
    /// `None` while it is stopped.
    pub(crate) link: Option<Link>,
    /// By its last report.
    pub(crate) owns_partitions: bool,
}

/// How far a founder is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Survey {
    /// The placement under which this founder moves strays, and takes those of others.
    pub(crate) placement: Option<u64>,
    pub(crate) is_complete: bool,
    pub(crate) problem: Option<String>,
}

/// What the driver has to look at.
pub(crate) enum Event {
    Output(Output),
    /// The mover needs an earlier tick.
    Timer,
    /// This founder has made the first claims.
    Founded(Founding, Claims),
}

/// What a [`Shared`] is made of, besides its mover.
pub(crate) struct Parts {
    pub(crate) me: StoreId,
    pub(crate) token: u128,
    pub(crate) options: CompanionOptions,
    pub(crate) rules: PathRules,
    pub(crate) store: Store,
    pub(crate) directory: Directory,
}

impl Shared {
    /// The mover's time 0 is now. Its outputs are bounded by its own limits.
    pub(crate) fn new(parts: Parts, mover: StoreMover) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let Parts { me, token, options, rules, store, directory } = parts;
        let (events, receiver) = mpsc::unbounded_channel();
        let state = State {
            mover,
            tick_at: Duration::ZERO,
            peers: BTreeMap::new(),
            published: Vec::new(),
            calls: BTreeMap::new(),
            last_call: 0,
            uploads: Uploads::default(),
            awaits_write: false,
            survey: Survey::default(),
            served_count: 0,
            forwarded_count: 0,
        };
        let shared = Self {
            me,
            token,
            options,
            rules,
            store,
            directory,
            founding: OnceLock::new(),
            wake: Notify::new(),
            turns: std::array::from_fn(|_| RwLock::new(())),
            started_at: Instant::now(),
            events,
            state: Mutex::new(state),
        };
        (shared, receiver)
    }

    pub(crate) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// For all that gives the mover no input.
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        // A mover that has failed an assertion must decide nothing more. The panic ends the driver, and so the process.
        self.state.lock().expect("the mover has not failed")
    }

    /// Lets `change` give inputs to the mover, and passes the outputs to the driver in their order.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State, Duration) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state, self.now());
        while let Some(output) = state.mover.poll_output() {
            self.send(Event::Output(output));
        }
        if state.mover.next_tick_at() < state.tick_at {
            state.tick_at = state.mover.next_tick_at();
            self.send(Event::Timer);
        }
        result
    }

    pub(crate) fn input(&self, input: Input) {
        self.change(|state, now| state.mover.handle(now, input));
    }

    pub(crate) fn send(&self, event: Event) {
        // The driver has ended if the companion stops.
        let _ = self.events.send(event);
    }

    pub(crate) fn turn(&self, partition: Partition) -> &RwLock<()> {
        &self.turns[partition.0 as usize % TURNS]
    }
}

/// An admitted request. It ends when this value is dropped, with an unknown outcome unless it was settled.
pub(crate) struct OpenRequest<S: AsRef<Shared>> {
    shared: S,
    id: RequestId,
    outcome: Outcome,
    /// The request belongs to a multipart upload, and has succeeded.
    upload: Option<(Path, UploadStep)>,
}

impl<S: AsRef<Shared>> OpenRequest<S> {
    pub(crate) fn new(shared: S, id: RequestId) -> Self {
        Self { shared, id, outcome: Outcome::Unknown, upload: None }
    }

    /// The store has responded, or has not got the request.
    pub(crate) fn settle(&mut self) {
        self.outcome = Outcome::Settled;
    }

    pub(crate) fn note_upload(&mut self, path: Path, step: UploadStep) {
        self.upload = Some((path, step));
    }
}

impl<S: AsRef<Shared>> Drop for OpenRequest<S> {
    fn drop(&mut self) {
        let shared = self.shared.as_ref();
        shared.change(|state, now| {
            match self.upload.take() {
                Some((path, step)) if self.outcome == Outcome::Settled => {
                    for ended in state.uploads.note(now, path, step, self.id) {
                        state.mover.end(now, ended, Outcome::Settled);
                    }
                }
                _ => state.mover.end(now, self.id, self.outcome),
            }
            if std::mem::take(&mut state.awaits_write) {
                shared.wake.notify_waiters();
            }
        });
    }
}
