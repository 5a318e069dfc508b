//! The [`FairQueue`] of each backend, which all workers share, and the wait of a request for its place.
//!
//! *Invariant.* A wait is no attempt: it costs no retry, and no backend is blamed for it. A refusal ends the request,
//! because the flood would otherwise move on to the next backend.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use ringway_choice::Reason;
use ringway_choice::queue::{FairQueue, LongestLine, Prospect, QueueOptions, Ticket};
use ringway_topology::Phase;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::{Dispatcher, Node, Pool};

/// A waiting request chooses its backend again after each such pause, and when it gets a place. No single event
/// announces all causes: maps, tables, rooms, ejections, slow starts and clients that have closed.
const RECHECK_PAUSE: Duration = Duration::from_millis(250);
/// Added to the load of a stalled backend, so that requests without a key choose it last.
const STALLED_LOAD: u32 = 1 << 24;
/// For the requests that began before a reload removed the setting.
const NO_LIMIT: QueueOptions = QueueOptions::new(u32::MAX);

/// The queues of a pool. They outlive reloads and changes of the list, so a returning backend keeps its open requests.
#[derive(Debug, Default)]
pub(crate) struct PoolQueues {
    options: Option<QueueOptions>,
    by_address: BTreeMap<SocketAddr, Weak<BackendQueue>>,
}

/// No task is woken under the lock.
#[derive(Debug)]
pub(crate) struct BackendQueue {
    /// A dropped sender is a refusal.
    rule: Mutex<FairQueue<oneshot::Sender<Place>>>,
    /// The result of [`Pool::queue_load`], for readers without the lock.
    load: AtomicU32,
}

/// One of a backend's `open_max` places. Dropping it passes it to the next request.
#[derive(Debug)]
pub struct Place(Arc<BackendQueue>);

/// A request in a line. Dropping it ends the wait, also if the client has left.
pub struct Waiter {
    node: Rc<Node>,
    queue: Arc<BackendQueue>,
    ticket: Ticket,
    place: oneshot::Receiver<Place>,
    since: Instant,
    /// When the request is refused.
    until: Instant,
    /// The longest line when the request arrived.
    longest_line: LongestLine,
    state_at_arrival: BackendState,
    is_refused: bool,
}

/// What a request gets at a backend that has just been full.
pub enum Arrival {
    /// A place has become free meanwhile.
    Place(Place),
    /// A position in the line of the request's key.
    Waiting(Box<Waiter>),
}

/// How a wait in a line ends.
pub enum Turn {
    /// The request may be sent.
    Place(Place),
    /// The request keeps its position if the choice is the same.
    ChooseAgain,
}

/// What makes a backend a worse choice than it was.
#[derive(PartialEq)]
struct BackendState {
    /// Its address, its phase, and whether it is down.
    listing: Option<(SocketAddr, Phase, bool)>,
    is_spared: bool,
}

/// Takes a place at a backend. `None`: the backend is full.
#[must_use]
pub fn try_open(pool: &Pool, node: &Node) -> Option<Place> {
    let queue = pool.queue_of(node);
    queue.change(FairQueue::try_open).then(|| Place(Arc::clone(queue)))
}

/// Puts a request into the line of its key's hash. The request has already `waited` in queues, and has `time_left`.
#[cold]
pub fn arrive(
    dispatcher: &Dispatcher,
    (pool, node): (&Pool, &Rc<Node>),
    key: Option<u64>,
    (waited, time_left): (Duration, Duration),
) -> Arrival {
    let queue = Arc::clone(pool.queue_of(node));
    let cells = node.metrics.queue();
    let key = key.unwrap_or(LongestLine::KEYLESS);
    // A queue takes no more of the worker's places for requests than it leaves to the other backends.
    let must_not_grow = cells.waiting.value() as usize >= dispatcher.free_places(pool);
    let (sender, place) = oneshot::channel();
    let in_line = queue.change(|rule| {
        (!rule.try_open()).then(|| (rule.arrive(key, sender, must_not_grow), rule.longest_line()))
    });
    let Some(((ticket, _refused), longest_line)) = in_line else { return Arrival::Place(Place(queue)) };
    cells.waiting.add(1);
    // In a long line, each request would otherwise be sent too late, and the backend would work for nobody.
    let wait_max = pool.queue_time.saturating_sub(waited).min(time_left / 2);
    let since = Instant::now();
    Arrival::Waiting(Box::new(Waiter {
        node: Rc::clone(node),
        queue,
        ticket,
        place,
        since,
        until: since + wait_max,
        longest_line,
        state_at_arrival: BackendState::of(dispatcher, pool, node),
        is_refused: false,
    }))
}

impl Waiter {
    /// Waits for a place, for `RECHECK_PAUSE` at most.
    ///
    /// *Errors*: the queue has refused the request.
    pub async fn wait(&mut self) -> Result<Turn, Reason> {
        let turn = match timeout_at(self.until.min(Instant::now() + RECHECK_PAUSE), &mut self.place).await {
            Ok(Ok(place)) => Ok(Turn::Place(place)),
            Ok(Err(_)) => Err(Reason::QueueFull),
            Err(_) if Instant::now() >= self.until => Err(Reason::QueueTimeout),
            Err(_) => Ok(Turn::ChooseAgain),
        };
        self.is_refused = turn.is_err();
        if !self.is_refused && self.since.elapsed() >= (self.until - self.since) / 4 {
            self.queue.change(|rule| rule.note_long_wait(self.ticket));
        }
        turn
    }

    /// Whether the backend's listing or its ejection has changed during the wait.
    pub fn has_backend_changed(&self, dispatcher: &Dispatcher, pool: &Pool) -> bool {
        BackendState::of(dispatcher, pool, &self.node) != self.state_at_arrival
    }

    /// Whether the request would have a better [`Prospect`] at another backend.
    pub fn is_better_off_at(&self, pool: &Pool, other: &Node) -> bool {
        let prospect = |queue: &BackendQueue| queue.change(|rule| rule.prospect());
        prospect(pool.queue_of(other)) < prospect(&self.queue)
    }
}

impl BackendState {
    fn of(dispatcher: &Dispatcher, pool: &Pool, node: &Node) -> Self {
        let listing = pool.with_map(|map| {
            map.node_by_id(&node.id).map(|(_, entry)| (entry.data, entry.phase, entry.health.is_down()))
        });
        Self { listing, is_spared: node.is_spared(dispatcher.now()) }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.queue.change(|rule| rule.leave(self.ticket));
        self.node.metrics.queue().end_wait(self.since.elapsed(), self.is_refused, self.longest_line);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.change(FairQueue::finish).into_iter().for_each(|next| self.0.grant(next));
    }
}

impl Pool {
    /// Number of open and waiting requests of all workers at a backend, plus [`STALLED_LOAD`] if it is stalled.
    pub(crate) fn queue_load(&self, node: &Node) -> u32 {
        self.queue_of(node).load.load(Ordering::Relaxed)
    }

    fn queue_of<'n>(&self, node: &'n Node) -> &'n Arc<BackendQueue> {
        node.queue.get_or_init(|| self.source.queues().of(node.addr))
    }
}

impl PoolQueues {
    pub(crate) fn set_options(&mut self, options: Option<QueueOptions>) {
        self.options = options;
        for queue in self.by_address.values().filter_map(Weak::upgrade) {
            let opened = queue.change(|rule| rule.set_options(options.unwrap_or(NO_LIMIT)));
            opened.into_iter().for_each(|next| queue.grant(next));
        }
    }

    pub(crate) fn is_full(&self, address: SocketAddr) -> bool {
        let queue = self.by_address.get(&address).and_then(Weak::upgrade);
        queue.is_some_and(|queue| queue.change(|rule| rule.prospect()) != Prospect::Free)
    }

    fn of(&mut self, address: SocketAddr) -> Arc<BackendQueue> {
        self.by_address.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let rule = Mutex::new(FairQueue::new(self.options.unwrap_or(NO_LIMIT)));
            let queue = Arc::new(BackendQueue { rule, load: AtomicU32::new(0) });
            self.by_address.retain(|_, queue| queue.strong_count() > 0);
            self.by_address.insert(address, Arc::downgrade(&queue));
            queue
        })
    }
}

impl BackendQueue {
    fn change<T>(&self, change: impl FnOnce(&mut FairQueue<oneshot::Sender<Place>>) -> T) -> T {
        let mut rule = self.rule.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut rule);
        let penalty = if rule.prospect() == Prospect::Stalled { STALLED_LOAD } else { 0 };
        self.load.store(rule.load() + penalty, Ordering::Relaxed);
        result
    }

    /// If the request has just left, its place is dropped, and so goes to the next request.
    fn grant(self: &Arc<Self>, request: oneshot::Sender<Place>) {
        drop(request.send(Place(Arc::clone(self))));
    }
}
