//! The pace at which a server gets the requests of a hold that has ended.
//!
//! All at once, each would open a connection, and the server's queue of connections would overflow.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use ringway_choice::hold::{RELEASE_SLOTS, release_wait_max};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::pool::Pool;

/// Each request waits this long for the other requests of its hold, which may have been held longer.
const GATHER_TIME: Duration = Duration::from_millis(20);

/// The gates of a pool's servers, which all workers share. A gate ends with its last request.
#[derive(Debug, Default)]
pub(crate) struct ReleaseGates(Mutex<HashMap<SocketAddr, Weak<Gate>>>);

#[derive(Debug)]
struct Gate {
    slots: Arc<Semaphore>,
    /// The longest hold among the gate's requests.
    held_max: Mutex<Duration>,
}

/// The turn of a request, until it has a response.
#[derive(Debug)]
pub struct Release {
    _gate: Arc<Gate>,
    _slot: Option<OwnedSemaphorePermit>,
}

impl Pool {
    /// Waits until the server may get a request that was held for this time.
    #[cold]
    pub async fn wait_for_turn(&self, server: SocketAddr, held: Duration, deadline: Instant) -> Release {
        let gate = self.source.release_gates().of(server);
        gate.pass(held, deadline).await
    }
}

impl ReleaseGates {
    fn of(&self, server: SocketAddr) -> Arc<Gate> {
        let mut gates = lock(&self.0);
        gates.get(&server).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slots = Arc::new(Semaphore::new(RELEASE_SLOTS));
            let gate = Arc::new(Gate { slots, held_max: Mutex::default() });
            gates.retain(|_, gate| gate.strong_count() > 0);
            gates.insert(server, Arc::downgrade(&gate));
            gate
        })
    }
}

impl Gate {
    async fn pass(self: Arc<Self>, held: Duration, deadline: Instant) -> Release {
        let begin = Instant::now();
        let held_max = || {
            let mut held_max = lock(&self.held_max);
            *held_max = held.max(*held_max);
            *held_max
        };
        held_max();
        let mut slot = pin!(Arc::clone(&self.slots).acquire_owned());
        let mut result = timeout_at(begin + GATHER_TIME, &mut slot).await;
        if result.is_err() {
            let wait_max = release_wait_max(held, held_max(), deadline.saturating_duration_since(begin));
            result = timeout_at(begin + wait_max, slot).await;
        }
        Release { _slot: result.ok().and_then(Result::ok), _gate: Arc::clone(&self) }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Releases 400 requests of a hold of 3 s to a server that takes `work` for each. Returns the largest number of open
    /// requests, and when each request was sent.
    async fn release_all(work: Duration) -> (usize, Vec<Duration>) {
        let (gates, begin, open) = (ReleaseGates::default(), Instant::now(), Arc::new(AtomicUsize::new(0)));
        let mut requests = tokio::task::JoinSet::new();
        for number in 0..400 {
            let (gate, open) = (gates.of(([127, 0, 0, 1], 80).into()), Arc::clone(&open));
            requests.spawn(async move {
                let held = Duration::from_micros(number * 7_500);
                let _release = gate.pass(held, begin + Duration::from_secs(30)).await;
                let seen = (open.fetch_add(1, Ordering::SeqCst) + 1, begin.elapsed());
                tokio::time::sleep(work).await;
                open.fetch_sub(1, Ordering::SeqCst);
                seen
            });
        }
        let (open, mut sent): (Vec<_>, Vec<_>) = requests.join_all().await.into_iter().unzip();
        sent.sort();
        (open.into_iter().max().unwrap(), sent)
    }

    #[tokio::test(start_paused = true)]
    async fn fast_server_gets_few_held_requests_at_a_time_and_all_of_them_soon() {
        let (open_max, sent) = release_all(Duration::from_millis(10)).await;
        assert!(
            open_max <= RELEASE_SLOTS + 4 && sent[399] < Duration::from_millis(300),
            "{open_max} {:?}",
            sent[399]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn long_polls_in_all_slots_let_the_others_follow_at_half_their_rate() {
        let (_, sent) = release_all(Duration::from_secs(25)).await;
        let in_first_second = sent.iter().filter(|at| at.as_secs() == 0).count();
        assert!(
            in_first_second <= RELEASE_SLOTS + 67 && sent[399] <= Duration::from_secs(6),
            "{in_first_second}"
        );
    }
}
