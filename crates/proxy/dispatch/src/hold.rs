//! The capacity for held requests, and the wait for a change of their partition.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_choice::{HoldCapacity, HoldLimits, Reason};
use ringway_net::random::ordered;
use ringway_topology::{Epoch, Health, Map, NodeId, Partition, StoreId};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::dispatcher::Dispatcher;
use crate::metrics::HoldGuard;

/// The process's capacity for held requests. The lock costs little: only requests that have to wait take it.
pub type SharedHoldCapacity = Arc<Mutex<HoldCapacity>>;

/// Holding requests until their partition can be served. Counts are per process.
#[derive(Debug, Clone)]
pub struct HoldOptions {
    /// Longest hold of a request; 0 turns holding off. Range 0 – 10 min; default 10 s (vtgate's).
    pub time: Duration,
    /// Maximum number of requests, and of their bytes, that are held at the same time.
    pub limits: HoldLimits,
}

impl Default for HoldOptions {
    fn default() -> Self {
        Self { time: Duration::from_secs(10), limits: HoldLimits::default() }
    }
}

/// A held request. It takes up capacity until it is dropped, that is during all further attempts.
#[derive(Debug)]
pub struct HeldRequest {
    hold_capacity: SharedHoldCapacity,
    share: Partition,
    bytes: usize,
    /// When the hold began.
    pub since: Instant,
    /// The time at which the hold expires and the request gets an error.
    pub until: Instant,
    /// Number of pauses so far. It determines the length of the next pause.
    pub pauses: u32,
    _guard: HoldGuard,
}

impl HeldRequest {
    /// Admits a request whose buffered body has this many `bytes`. The request needs no pool yet. Of all requests with the
    /// same `share`, half of the room is taken at most.
    ///
    /// # Errors
    /// [`Reason::HoldFull`].
    pub fn enter(dispatcher: &Dispatcher, share: Partition, bytes: usize) -> Result<Self, Reason> {
        let hold_capacity = Arc::clone(&dispatcher.hold_capacity);
        hold_capacity.lock().unwrap_or_else(PoisonError::into_inner).enter(share, bytes)?;
        let since = Instant::now();
        let guard = dispatcher.metrics.hold(bytes as u64);
        let until = since + dispatcher.hold.time;
        Ok(Self { hold_capacity, share, bytes, since, until, pauses: 0, _guard: guard })
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        self.hold_capacity.lock().unwrap_or_else(PoisonError::into_inner).leave(self.share, self.bytes);
    }
}

/// Everything in the map that matters about one partition. A held request waits until this changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionView {
    epoch: Epoch,
    owners: Vec<(NodeId, StoreId, SocketAddr, Health)>,
}

impl PartitionView {
    /// The view of a partition in this map.
    #[must_use]
    pub fn of(map: &Map, partition: Partition) -> Self {
        let owners = map.owners(partition);
        let nodes = owners.as_slice().iter().filter_map(|index| map.node(*index));
        let owners = nodes.map(|n| (n.id.clone(), n.store, n.data, n.health)).collect();
        Self { epoch: map.epoch(partition), owners }
    }
}

/// Why a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WakeReason {
    /// The partition changed.
    Changed,
    /// The node that refused takes connections again.
    Recovered,
    /// The pause is over: time for another attempt.
    Paused,
    /// The time is up.
    Expired,
}

/// Waits until the first of these: a change changes what `view` returns, the node recovers, the pause is over, or
/// `until` is reached.
pub async fn wait_for_change<V: PartialEq>(
    mut map_changes: watch::Receiver<u64>,
    mut view: impl FnMut() -> V,
    recovery_notify: Option<&Notify>,
    pause: Duration,
    until: Instant,
) -> WakeReason {
    // Must come before the call of `view`. Otherwise a change in between would be missed.
    map_changes.mark_unchanged();
    let initial = view();
    let pause_end = Instant::now() + pause;
    let recovery = async {
        match recovery_notify {
            Some(notify) => notify.notified().await,
            None => std::future::pending().await,
        }
    };
    let change = async {
        loop {
            if ordered(map_changes.changed()).await.is_err() {
                // The publisher of maps has ended, so only the timers can end the wait.
                std::future::pending::<()>().await;
            }
            if view() != initial {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = change => WakeReason::Changed,
        () = recovery => WakeReason::Recovered,
        () = tokio::time::sleep_until(until) => WakeReason::Expired,
        () = tokio::time::sleep_until(pause_end) => WakeReason::Paused,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn view(epoch: u64) -> PartitionView {
        PartitionView { epoch: Epoch(epoch), owners: vec![] }
    }

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test(start_paused = true)]
    async fn held_request_wakes_on_a_change_of_its_own_partition_but_not_of_others() {
        let (sender, changed) = watch::channel(0);
        let epoch = Cell::new(1);
        let end = Instant::now() + LONG;
        let waiting = wait_for_change(changed, || view(epoch.get()), None, LONG * 2, end);
        tokio::pin!(waiting);
        sender.send(1).unwrap();
        let soon = tokio::time::timeout(Duration::from_secs(1), waiting.as_mut());
        assert!(soon.await.is_err(), "another partition changed");
        epoch.set(2);
        sender.send(2).unwrap();
        assert_eq!(waiting.await, WakeReason::Changed);
    }

    #[tokio::test(start_paused = true)]
    async fn held_request_wakes_on_node_recovery_or_after_its_pause_or_timeout() {
        let (sender, changed) = watch::channel(0);
        let end = Instant::now() + LONG;
        let notify = Notify::new();
        let waiting = wait_for_change(changed.clone(), || view(1), Some(&notify), LONG * 2, end);
        let (woken, ()) = tokio::join!(waiting, async { notify.notify_waiters() });
        assert_eq!(woken, WakeReason::Recovered);
        assert_eq!(
            wait_for_change(changed.clone(), || view(1), Some(&notify), LONG / 2, end).await,
            WakeReason::Paused
        );
        drop(sender);
        assert_eq!(wait_for_change(changed, || view(1), None, LONG * 2, end).await, WakeReason::Expired);
    }
}
