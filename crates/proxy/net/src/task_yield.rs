//! Batches the sends of a worker: in one turn of its loop, tasks first read what has arrived and then send.
//!
//! A send wakes the receiving process. This is cheap while that process is still busy with the previous send, and
//! expensive once it sleeps: the sender pays for the interrupt that wakes an idle core, in a virtual machine by way of
//! the host. This holds on loopback, and likewise for a network card's queue. Several sends in a row wake the receiver
//! once. If the sender receives and works before each send, each send wakes the receiver again.
//!
//! So a task yields once before it sends ([`yield_to_others`]) and goes to the end of the thread's queue. The pending
//! send is part of the task, so cancelling the request cancels the send. A request that is alone in its thread
//! ([`InFlightGuard`]) does not yield.

use std::cell::Cell;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Minimum number of requests in flight in a thread at which tasks yield. With fewer requests there is almost never
/// another task to run first, and the second poll would be wasted.
const REQUESTS_MIN: usize = 2;

thread_local! {
    static REQUESTS: Cell<usize> = const { Cell::new(0) };
    static HAS_YIELDED: Cell<bool> = const { Cell::new(false) };
}

/// Counts a request as in flight in this thread until it is dropped.
#[derive(Debug)]
pub struct InFlightGuard {
    /// Keeps the guard in its thread.
    _thread: PhantomData<*const ()>,
}

impl InFlightGuard {
    /// Counts a request.
    ///
    /// *Cost*: a load and a store.
    #[inline]
    #[must_use = "the request counts as in flight until the guard is dropped"]
    pub fn begin() -> Self {
        REQUESTS.set(REQUESTS.get() + 1);
        Self { _thread: PhantomData }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        REQUESTS.set(REQUESTS.get() - 1);
    }
}

/// Lets the other ready tasks of this thread run first, once. Await it before taking a buffer for the data to send,
/// where there is a choice.
///
/// *Cost*: a load if few requests are in flight, else one more poll of the task.
#[inline]
pub fn yield_to_others() -> YieldToOthers {
    YieldToOthers { has_yielded: false }
}

/// The future of [`yield_to_others`].
#[derive(Debug)]
pub struct YieldToOthers {
    has_yielded: bool,
}

impl Future for YieldToOthers {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_yielded || REQUESTS.get() < REQUESTS_MIN {
            return Poll::Ready(());
        }
        self.has_yielded = true;
        HAS_YIELDED.set(true);
        // The runtime's own yield is not used, because it first polls the system for events. The tasks that these
        // events wake would run before this one.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Resets [`has_yielded`] before the next task is polled.
pub fn begin_poll() {
    HAS_YIELDED.set(false);
}

/// Whether a task has yielded since [`begin_poll`]. Such a task is polled again in any case and need not register its
/// waker elsewhere.
#[must_use]
pub fn has_yielded() -> bool {
    HAS_YIELDED.get()
}

/// Number of requests in flight in this thread, for tests.
#[doc(hidden)]
#[must_use]
pub fn requests_in_flight() -> usize {
    REQUESTS.get()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::poll_fn;
    use std::pin::pin;
    use std::rc::Rc;

    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    /// Runs tasks that each read and send this many times. Returns their steps in order.
    async fn notes_of(tasks: &[(&'static str, usize)]) -> Vec<String> {
        let steps = Rc::new(RefCell::new(Vec::new()));
        let work = async {
            let mut running = Vec::new();
            for (name, times) in tasks.iter().copied() {
                let (request, steps) = (InFlightGuard::begin(), Rc::clone(&steps));
                running.push(spawn_local(async move {
                    let _request = request;
                    for _ in 0..times {
                        steps.borrow_mut().push(format!("{name} reads"));
                        yield_to_others().await;
                        steps.borrow_mut().push(format!("{name} sends"));
                    }
                }));
            }
            for task in running {
                task.await.unwrap();
            }
        };
        LocalSet::new().run_until(work).await;
        assert_eq!(requests_in_flight(), 0);
        steps.take()
    }

    #[tokio::test]
    async fn worker_reads_ready_requests_of_all_connections_before_sending_responses() {
        let steps = notes_of(&[("a", 1), ("b", 1), ("c", 1)]).await;
        assert_eq!(steps, ["a reads", "b reads", "c reads", "a sends", "b sends", "c sends"]);
    }

    #[tokio::test]
    async fn connection_yields_to_other_tasks_before_each_pipelined_response() {
        let steps = notes_of(&[("pipeline", 50), ("other", 2)]).await;
        let other = steps.iter().rposition(|step| step == "other sends").unwrap();
        assert_eq!(other, 8, "they take turns: {steps:?}");
        assert_eq!(steps.len(), 104);
    }

    #[tokio::test]
    async fn single_request_in_flight_does_not_yield_to_other_tasks() {
        let _request = InFlightGuard::begin();
        assert!(poll_fn(|cx| Poll::Ready(pin!(yield_to_others()).poll(cx).is_ready())).await);
        let other = InFlightGuard::begin();
        begin_poll();
        let mut waits = yield_to_others();
        assert!(poll_fn(|cx| Poll::Ready(Pin::new(&mut waits).poll(cx).is_pending())).await);
        assert!(has_yielded());
        drop(other);
        begin_poll();
        waits.await;
        assert!(!has_yielded());
    }
}
