//! The [`FairQueue`] of each backend, which all workers share, and the wait of a request for its place.
//!
//! *Invariant.* A wait is no attempt: it costs no retry, and no backend is blamed for it. A refusal ends the request,
//! because the flood would otherwise move on to the next backend.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use ringway_route::queue::{FairQueue, LongestLine, Prospect, QueueOptions, Ticket};
use ringway_route::{Access, PoolChange, Reason, TriedOwners, Verdict};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::attempts::choose_again;
use crate::{AttemptTarget, Dispatcher, Exchange, Node, Pool, RoutedRequest, Upload as _, Wait};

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
struct Waiter<'w> {
    node: &'w Node,
    queue: &'w BackendQueue,
    ticket: Ticket,
    place: oneshot::Receiver<Place>,
    since: Instant,
    /// The longest line when the request arrived.
    longest_line: LongestLine,
    is_refused: bool,
}

/// Adds a wait to its request when it is dropped, so that the access log also has the wait of a client that has left.
struct TimedWait<'e, 'r, E: Exchange<'r>> {
    exchange: &'e mut E,
    since: Instant,
    request: PhantomData<&'r ()>,
}

/// Takes a place at the target, unless the request has one from the copy that it resends. `false`: it must [`wait`].
#[inline(never)]
pub(crate) fn try_open(request: &mut RoutedRequest<'_>, target: &AttemptTarget) -> bool {
    let queue = request.pool.queue_of(&target.node);
    if request.place.get_mut().is_none() && queue.change(FairQueue::try_open) {
        request.place.set(Some(Place(Arc::clone(queue))));
    }
    request.place.get_mut().is_some()
}

/// Waits until the request has a place at the target, or belongs elsewhere. Returns the choice for its next attempt.
///
/// *Errors*: the reason for the client.
#[cold]
pub(crate) async fn wait<'r, E: Exchange<'r>>(
    dispatcher: &Dispatcher,
    exchange: &mut E,
    target: &AttemptTarget,
) -> Result<Result<AttemptTarget, Verdict>, Reason> {
    exchange.begin_wait(Wait::Queue(&target.node));
    let end = wait_in_line(dispatcher, exchange, target).await;
    let progress = &mut exchange.request().progress;
    progress.attempt_started = Instant::now();
    if let Some(choice) = end.inspect_err(|_| progress.node = Some(Rc::clone(&target.node)))? {
        return Ok(choice);
    }
    let time_left = exchange.request().time_left();
    exchange.change_pool(PoolChange::AwaitMove, Reason::Superseded).await?;
    exchange.request().limit_time_left(time_left);
    exchange.request().open(dispatcher)?;
    Ok(choose_again(dispatcher, exchange.request()))
}

/// `None`: the key is leaving its pool.
async fn wait_in_line<'r, E: Exchange<'r>>(
    dispatcher: &Dispatcher,
    exchange: &mut E,
    target: &AttemptTarget,
) -> Result<Option<Result<AttemptTarget, Verdict>>, Reason> {
    let client_delay_end = exchange.upload().client_delay_until();
    let is_keyless = exchange.has_new_key() || exchange.request().progress.is_keyless;
    let (request, node) = (exchange.request(), &*target.node);
    let key = if is_keyless { LongestLine::KEYLESS } else { request.progress.hash };
    let Some(mut waiter) = Waiter::arrive(dispatcher, request, node, key) else {
        return Ok(Some(Ok(target.clone())));
    };
    request.extend_deadline(client_delay_end);
    request.progress.has_waited = true;
    let pool = request.pool;
    let waited = Duration::from_micros(request.progress.queued_micros.into());
    // In a long line, each request would otherwise be sent too late, and the backend would work for nobody.
    let until = waiter.since + pool.queue_time.saturating_sub(waited).min(request.time_left() / 2);
    // Each choice for such a request may differ, so it follows only one with a better [`Prospect`].
    let is_choice_random = request.progress.is_keyless || request.access == Access::ReadAny;
    let backend_state = || {
        let listed = pool
            .with_map(|map| map.node_by_id(&node.id).map(|(_, it)| (it.data, it.phase, it.health.is_down())));
        (listed, node.is_spared(dispatcher.now()))
    };
    let prospect = |node: &Node| pool.queue_of(node).change(|rule| rule.prospect());
    let state_at_arrival = backend_state();
    let timed = TimedWait { exchange, since: waiter.since, request: PhantomData };
    loop {
        let place = timeout_at(until.min(Instant::now() + RECHECK_PAUSE), &mut waiter.place).await.ok();
        waiter.is_refused = place.as_ref().map_or(Instant::now() >= until, Result::is_err);
        let place = place.transpose().or(Err(Reason::QueueFull))?;
        if waiter.is_refused {
            return Err(Reason::QueueTimeout);
        }
        if !timed.exchange.confirm_pool()? {
            return Ok(None);
        }
        let request = timed.exchange.request();
        request.tried = TriedOwners::default();
        if waiter.since.elapsed() >= (until - waiter.since) / 4 {
            waiter.queue.change(|rule| rule.note_long_wait(waiter.ticket));
        }
        let choice = if is_choice_random && backend_state() == state_at_arrival {
            let other = place.is_none().then(|| choose_again(dispatcher, request).ok()).flatten();
            Ok(other.filter(|it| prospect(&it.node) < prospect(node)).unwrap_or_else(|| target.clone()))
        } else {
            choose_again(dispatcher, request)
        };
        let is_same_backend = choice.as_ref().is_ok_and(|it| it.node.addr == node.addr);
        if place.is_some() || !is_same_backend {
            request.place.set(place.filter(|_| is_same_backend));
            return Ok(Some(choice));
        }
    }
}

impl<'w> Waiter<'w> {
    /// `None`: a place has just become free, and the request has it.
    fn arrive(
        dispatcher: &Dispatcher,
        request: &mut RoutedRequest<'_>,
        node: &'w Node,
        key: u64,
    ) -> Option<Self> {
        let (queue, cells) = (request.pool.queue_of(node), node.metrics.queue());
        // A queue takes no more of the worker's places for requests than it leaves to the other backends.
        let must_not_grow = cells.waiting.value() as usize >= dispatcher.free_places(request.pool);
        let (sender, place) = oneshot::channel();
        let arrival = queue.change(|rule| {
            (!rule.try_open()).then(|| (rule.arrive(key, sender, must_not_grow), rule.longest_line()))
        });
        let Some(((ticket, _refused), longest_line)) = arrival else {
            request.place.set(Some(Place(Arc::clone(queue))));
            return None;
        };
        cells.waiting.add(1);
        Some(Self { node, queue, ticket, place, since: Instant::now(), longest_line, is_refused: false })
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.queue.change(|rule| rule.leave(self.ticket));
        self.node.metrics.queue().end_wait(self.since.elapsed(), self.is_refused, self.longest_line);
    }
}

impl<'r, E: Exchange<'r>> Drop for TimedWait<'_, 'r, E> {
    fn drop(&mut self) {
        let total = &mut self.exchange.request().progress.queued_micros;
        *total = total.saturating_add(self.since.elapsed().as_micros().try_into().unwrap_or(u32::MAX));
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
