//! The places for clients' connections. All workers share them, because the kernel spreads connections unevenly.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

/// The open connections of all workers.
#[derive(Debug, Default)]
pub(super) struct ClientPlaces {
    taken: AtomicUsize,
    departed: Mutex<DepartedClients>,
}

/// The connections whose clients have left, and that only finish their work. The oldest has the lowest number.
#[derive(Debug, Default)]
struct DepartedClients {
    next_number: u64,
    wakers: BTreeMap<u64, Waker>,
}

impl ClientPlaces {
    /// Takes a place, also beyond the limit. Returns how many were taken before.
    pub(super) fn take(&self) -> usize {
        self.taken.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn give_back(&self) {
        self.taken.fetch_sub(1, Ordering::Relaxed);
    }

    /// Offers the place of a connection whose client has left. Returns the number of the offer.
    pub(super) fn offer(&self, waker: &Waker) -> u64 {
        let mut departed = self.departed();
        let number = departed.next_number;
        departed.next_number += 1;
        departed.wakers.insert(number, waker.clone());
        number
    }

    pub(super) fn is_offered(&self, number: u64) -> bool {
        self.departed().wakers.contains_key(&number)
    }

    pub(super) fn withdraw_offer(&self, number: u64) {
        self.departed().wakers.remove(&number);
    }

    /// Ends the oldest connection whose client has left. `false` if there is none.
    pub(super) fn accept_offer(&self) -> bool {
        let Some((_, waker)) = self.departed().wakers.pop_first() else { return false };
        waker.wake();
        true
    }

    fn departed(&self) -> MutexGuard<'_, DepartedClients> {
        self.departed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
