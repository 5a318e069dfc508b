//! A worker's tasks and their scheduler.
//!
//! Any thread may wake a task of the runtime, and each wake and each poll pays for that with atomic instructions. A
//! worker's tasks never leave its thread, and nearly all of their wakeups come from that thread. So the worker
//! schedules them itself, inside one task of the runtime. A wakeup from the worker's own thread appends a number to a
//! queue; only wakeups from other threads take a lock.
//!
//! With tokio's `LocalSet` in its place, a small request costs 2 to 5 % more by `cargo xtask instructions`. That set
//! also does not say whether a turn has left work, which the overload control in `intake.rs` needs.
//!
//! A turn begins when the runtime has processed its I/O events. The turn ends when the queue is empty, after
//! `TURN_POLLS_MAX` polls, or when the tasks have used up the runtime's budget for one task.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use tokio::task::coop::has_budget_remaining;

use super::intake::{Intake, RoundEnd};
use crate::clock;
use crate::counters::WorkerCounters;

/// Maximum number of task polls in one turn. After that the runtime checks for new I/O events, expired timers and new
/// connections. The number is enough for the requests and responses of 64 busy connections and their final sends, so
/// that these sends leave together ([`crate::task_yield`]). At some 10 µs per poll a turn takes a few milliseconds at
/// most.
const TURN_POLLS_MAX: u32 = 256;

/// The tasks of one thread. Clones share them. [`Tasks::run`] runs them.
#[derive(Clone)]
pub struct Tasks {
    shared: Rc<TaskSetState>,
}

struct TaskSetState {
    remote_wakes: Arc<RemoteWakes>,
    slots: RefCell<Vec<Rc<TaskSlot>>>,
    free_slots: RefCell<Vec<usize>>,
    intake: Rc<Intake>,
    on_panic: PanicHandler,
}

/// Called with the payload of a task's panic.
type PanicHandler = Box<dyn Fn(&(dyn Any + Send))>;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Memory for one task at a time. Successive tasks of a slot share its waker.
struct TaskSlot {
    /// Taken out while the task is polled.
    task: Cell<Option<Task>>,
    task_waker: Arc<TaskWaker>,
    waker: Waker,
}

/// The waker of a slot's task. A surplus wakeup only costs a poll.
struct TaskWaker {
    number: usize,
    remote_wakes: Arc<RemoteWakes>,
    /// The task is in the run queue. Written only by the tasks' own thread.
    is_queued: AtomicBool,
    /// The task is in [`RemoteWakes::queue`].
    is_woken_remotely: AtomicBool,
}

/// Wakeups from other threads.
#[derive(Default)]
struct RemoteWakes {
    /// Numbers of the woken tasks.
    queue: Mutex<Vec<usize>>,
    /// Set after a number is queued, and before the runner is woken. So most turns need no lock.
    has_queued: AtomicBool,
    /// Wakes the runtime's task that runs the queue.
    runner: Mutex<Option<Waker>>,
}

thread_local! {
    static RUN_QUEUE: RunQueue = const {
        RunQueue {
            owner: Cell::new(0),
            queue: RefCell::new(VecDeque::new()),
            runner: RefCell::new(None),
            is_runner_woken: Cell::new(false),
        }
    };
}

/// The run queue of this thread.
struct RunQueue {
    /// Address of the [`RemoteWakes`] of the tasks in the queue; 0 without tasks.
    owner: Cell<usize>,
    queue: RefCell<VecDeque<usize>>,
    /// Wakes the runtime's task that runs the queue. Unlike [`RemoteWakes::runner`], it needs no lock.
    runner: RefCell<Option<Waker>>,
    /// The runner is running or has been woken.
    is_runner_woken: Cell<bool>,
}

impl RunQueue {
    fn belongs_to(&self, remote_wakes: &Arc<RemoteWakes>) -> bool {
        self.owner.get() == Arc::as_ptr(remote_wakes).addr()
    }

    // A function with a name of its own can be placed by the linker script.
    #[inline(never)]
    fn push(&self, task: &TaskWaker) -> bool {
        if !self.belongs_to(&task.remote_wakes) {
            return false;
        }
        if !task.is_queued.load(Ordering::Relaxed) {
            task.is_queued.store(true, Ordering::Relaxed);
            self.queue.borrow_mut().push_back(task.number);
            if !self.is_runner_woken.replace(true)
                && let Some(runner) = &*self.runner.borrow()
            {
                runner.wake_by_ref();
            }
        }
        true
    }
}

impl Tasks {
    /// An empty set of tasks. The first set of a thread gets the thread's run queue. While that set lives, tasks of any
    /// other set in the thread are woken as if from another thread.
    #[must_use]
    pub fn new(on_panic: impl Fn(&(dyn Any + Send)) + 'static) -> Self {
        Self::with_counters(Arc::default(), Box::new(on_panic))
    }

    pub(super) fn with_counters(counters: Arc<WorkerCounters>, on_panic: PanicHandler) -> Self {
        let remote_wakes: Arc<RemoteWakes> = Arc::default();
        RUN_QUEUE.with(|run_queue| {
            if run_queue.owner.get() == 0 {
                run_queue.owner.set(Arc::as_ptr(&remote_wakes).addr());
            }
        });
        let state = TaskSetState {
            remote_wakes,
            slots: RefCell::default(),
            free_slots: RefCell::default(),
            intake: Rc::new(Intake::new(counters)),
            on_panic,
        };
        Self { shared: Rc::new(state) }
    }

    /// The new work of these tasks.
    #[inline]
    #[must_use]
    pub fn intake(&self) -> &Rc<Intake> {
        &self.shared.intake
    }

    /// Runs a task until it ends. A panic ends only the task that panicked.
    ///
    /// *Cost*: an allocation.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let task: Task = Box::pin(task);
        let slot = self.shared.slot();
        slot.task.set(Some(task));
        slot.task_waker.wake_by_ref();
    }

    /// Drops every task at its current await. Must not be called from one of the tasks.
    pub fn abort(&self) {
        let count = self.shared.slots.borrow().len();
        for number in 0..count {
            let slot = Rc::clone(&self.shared.slots.borrow()[number]);
            if let Some(task) = slot.task.take() {
                self.shared.end(task, number);
            }
        }
    }

    /// Runs all tasks, including those spawned later, for as long as the future is polled. Only one such future may
    /// exist at a time.
    #[must_use]
    pub fn run(&self) -> TaskLoop {
        TaskLoop {
            shared: Rc::clone(&self.shared),
            polls_left: TURN_POLLS_MAX,
            registered: Waker::noop().clone(),
        }
    }
}

impl TaskSetState {
    fn slot(&self) -> Rc<TaskSlot> {
        let mut slots = self.slots.borrow_mut();
        if let Some(number) = self.free_slots.borrow_mut().pop() {
            return Rc::clone(&slots[number]);
        }
        let (number, remote_wakes) = (slots.len(), Arc::clone(&self.remote_wakes));
        let task_waker = Arc::new(TaskWaker {
            number,
            remote_wakes,
            is_queued: AtomicBool::new(false),
            is_woken_remotely: AtomicBool::new(false),
        });
        let slot =
            Rc::new(TaskSlot { task: Cell::new(None), waker: Arc::clone(&task_waker).into(), task_waker });
        slots.push(Rc::clone(&slot));
        slot
    }

    /// Polls a task once.
    #[inline(always)]
    fn poll(&self, number: usize) {
        let slot = Rc::clone(&self.slots.borrow()[number]);
        slot.task_waker.is_queued.store(false, Ordering::Relaxed);
        // A late wakeup: the task has ended. If its slot was reused, the wakeup costs the new task a surplus poll.
        let Some(mut task) = slot.task.take() else { return };
        let polled =
            catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(&mut Context::from_waker(&slot.waker))));
        match polled {
            Ok(Poll::Pending) => slot.task.set(Some(task)),
            Ok(Poll::Ready(())) => self.end(task, number),
            Err(panic) => {
                self.report_panic(&*panic);
                self.end(task, number);
            }
        }
    }

    fn end(&self, task: Task, number: usize) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drop(task))) {
            self.report_panic(&*panic);
        }
        self.free_slots.borrow_mut().push(number);
    }

    /// Reports a panic. The handler may panic itself, for example when the log cannot be written.
    #[cold]
    fn report_panic(&self, panic: &(dyn Any + Send)) {
        let _ = catch_unwind(AssertUnwindSafe(|| (self.on_panic)(panic)));
    }

    /// Moves the tasks that other threads woke into the run queue. Polls them directly when the queue belongs to
    /// another set.
    #[cold]
    fn take_remote_wakes(&self) {
        self.remote_wakes.has_queued.store(false, Ordering::SeqCst);
        let woken =
            std::mem::take(&mut *self.remote_wakes.queue.lock().unwrap_or_else(PoisonError::into_inner));
        for number in woken {
            let slot = Rc::clone(&self.slots.borrow()[number]);
            // Cleared first, so that a later wakeup queues the task again.
            slot.task_waker.is_woken_remotely.swap(false, Ordering::AcqRel);
            if !slot.task_waker.enqueue() {
                self.poll(number);
            }
        }
    }
}

impl Drop for TaskSetState {
    fn drop(&mut self) {
        let _ = RUN_QUEUE.try_with(|run_queue| {
            if run_queue.belongs_to(&self.remote_wakes) {
                run_queue.owner.set(0);
                run_queue.is_runner_woken.set(false);
                run_queue.queue.take();
                run_queue.runner.take();
            }
        });
    }
}

/// The future of [`Tasks::run`].
pub struct TaskLoop {
    shared: Rc<TaskSetState>,
    /// Number of polls left in this turn.
    polls_left: u32,
    /// The waker that both queues have.
    registered: Waker,
}

impl Future for TaskLoop {
    type Output = std::convert::Infallible;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if !self.registered.will_wake(cx.waker()) {
            self.register(cx.waker());
        }
        RUN_QUEUE.with(|run_queue| {
            clock::begin_turn();
            if run_queue.belongs_to(&self.shared.remote_wakes) {
                run_queue.is_runner_woken.set(true);
                if self.shared.remote_wakes.has_queued.load(Ordering::SeqCst) {
                    self.shared.take_remote_wakes();
                }
                self.shared.intake.begin_round();
                self.poll_queue(run_queue, cx);
            } else {
                self.shared.intake.begin_round();
                self.shared.take_remote_wakes();
                self.end_round(cx);
            }
            clock::end_turn();
        });
        Poll::Pending
    }
}

impl TaskLoop {
    #[cold]
    fn register(&mut self, waker: &Waker) {
        self.registered = waker.clone();
        self.shared.intake.set_task_loop(waker);
        let remote_wakes = &self.shared.remote_wakes;
        *remote_wakes.runner.lock().unwrap_or_else(PoisonError::into_inner) = Some(waker.clone());
        RUN_QUEUE.with(|run_queue| {
            if run_queue.belongs_to(remote_wakes) {
                run_queue.runner.replace(Some(waker.clone()));
            }
        });
    }

    fn poll_queue(&mut self, run_queue: &RunQueue, cx: &mut Context<'_>) {
        loop {
            let next = run_queue.queue.borrow_mut().pop_front();
            let Some(number) = next else {
                run_queue.is_runner_woken.set(false);
                self.polls_left = TURN_POLLS_MAX;
                return self.end_round(cx);
            };
            self.shared.poll(number);
            self.polls_left -= 1;
            if self.polls_left == 0 {
                self.shared.intake.end_round(RoundEnd::WorkLeft);
                continue_after_events(cx);
                self.polls_left = TURN_POLLS_MAX;
                return;
            }
            if !has_budget_remaining() {
                // All tasks together have used up the budget that the runtime gives to one of its tasks.
                cx.waker().wake_by_ref();
                return;
            }
        }
    }

    /// Call this when no task is ready.
    #[inline]
    fn end_round(&self, cx: &mut Context<'_>) {
        if self.shared.intake.end_round(RoundEnd::AllDone) {
            continue_after_events(cx);
        }
    }
}

/// Has this task polled again after the runtime has checked for I/O events.
fn continue_after_events(cx: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    #[inline(always)]
    fn wake_by_ref(self: &Arc<Self>) {
        if !self.enqueue() {
            self.wake_remotely();
        }
    }
}

impl TaskWaker {
    #[cold]
    fn wake_remotely(&self) {
        let RemoteWakes { queue, has_queued, runner } = &*self.remote_wakes;
        if !self.is_woken_remotely.swap(true, Ordering::AcqRel) {
            queue.lock().unwrap_or_else(PoisonError::into_inner).push(self.number);
            has_queued.store(true, Ordering::SeqCst);
        }
        let runner = runner.lock().unwrap_or_else(PoisonError::into_inner).clone();
        runner.inspect(Waker::wake_by_ref);
    }

    /// Puts the task into the run queue, unless it is already there. `false` when the calling thread's run queue does
    /// not belong to this set of tasks.
    #[inline(always)]
    fn enqueue(&self) -> bool {
        // A thread that is ending has no run queue.
        RUN_QUEUE.try_with(|run_queue| run_queue.push(self)).unwrap_or(false)
    }
}

/// Stores the task's waker in `slot`, unless an equivalent waker is already there.
#[inline]
pub fn register_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    if !slot.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
        *slot = Some(cx.waker().clone());
    }
}

#[cfg(test)]
mod tests;
