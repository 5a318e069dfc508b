//! Fixes the order in which a `watch` channel wakes its receivers.
//!
//! tokio draws that order from a generator that only a build with `tokio_unstable` can seed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

thread_local! {
    /// The wakeups that the network's task has not passed on yet, by rank.
    static WOKEN: RefCell<BTreeMap<u64, Waker>> = const { RefCell::new(BTreeMap::new()) };
}

/// Waits for `wait`. Waits that end together wake their tasks in an order that depends only on the seed.
pub fn ordered<F: Future>(wait: F) -> impl Future<Output = F::Output> {
    // Boxed, so that the feature enlarges no future.
    let mut wait = Box::pin(wait);
    poll_fn(move |cx| {
        let Some(rank) = super::random_word() else { return wait.as_mut().poll(cx) };
        let waker = Waker::from(Arc::new(RankedWaker { rank, task: cx.waker().clone() }));
        wait.as_mut().poll(&mut Context::from_waker(&waker))
    })
}

pub(super) fn wake_in_order() {
    WOKEN.take().into_values().for_each(Waker::wake);
}

struct RankedWaker {
    rank: u64,
    task: Waker,
}

impl Wake for RankedWaker {
    fn wake(self: Arc<Self>) {
        WOKEN.with_borrow_mut(|woken| woken.insert(self.rank, self.task.clone()));
        super::with(|network| network.wake_driver());
    }
}
