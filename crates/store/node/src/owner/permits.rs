//! Read permits: until when this node may serve reads of a partition. The engine writes them, and the data workers
//! read them without asking the engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ringway_member::clock::Clock;
use ringway_ownership::ReadPermit;
use ringway_topology::{Epoch, Partition};

/// The read permit of every partition, in memory that all threads share.
///
/// *Why checking the table is as good as asking the engine.* By docs/internals/replication.md a read may be served if at some
/// moment after its arrival this node was the serving primary of the requested epoch, neither fenced nor sealed, and
/// held leases of a majority. The engine may give up this right by a fence, a promise, an acceptance, a proposal, or by
/// following a higher claim. It revokes the permit here *before* it sends or writes anything about that, and so before
/// another node can act on it. A permit in this table is therefore valid in the whole cluster as long as its leases
/// last. The leases end by the clock, which [`Self::allows`] reads last. So all conditions held at the moment of that
/// check, however long the process was suspended before or after it.
///
/// The value must be read *after* one successful check (here or by the engine) and *before* another one, both at
/// the same epoch. Without the second check, the process may have been suspended and have lost its right meanwhile.
/// Without the first check, the value may be from before this node became primary, when its copy lagged behind.
#[derive(Debug)]
pub(crate) struct ReadPermitTable {
    slots: Box<[Slot]>,
    /// Whether a request has arrived since the engine last asked. Most reads do not pass the engine.
    has_requests: AtomicBool,
}

/// *Invariant*: `until` belongs to `epoch` or is zero. The writer must set `until` to zero before it changes `epoch`,
/// and must never return to an earlier epoch.
#[derive(Debug, Default)]
struct Slot {
    epoch: AtomicU64,
    /// End of the permit in nanoseconds of this node's clock; zero: no permit.
    until: AtomicU64,
}

impl ReadPermitTable {
    pub(crate) fn new(partitions: u32) -> Self {
        Self {
            slots: (0..partitions).map(|_| Slot::default()).collect(),
            has_requests: AtomicBool::new(false),
        }
    }

    /// Notes a request. Only the first one of a second writes to the memory that the workers share.
    pub(crate) fn note_request(&self) {
        if !self.has_requests.load(Ordering::Relaxed) {
            self.has_requests.store(true, Ordering::Relaxed);
        }
    }

    /// Whether reads of the partition at this epoch may be served at this moment. If the result is false, the caller
    /// must ask the engine, which may have a newer permit and otherwise knows the reason.
    ///
    /// *Cost*: three atomic loads and, if there is a permit, one reading of the clock.
    pub(crate) fn allows(&self, partition: Partition, epoch: Epoch) -> bool {
        let Some(slot) = self.slot(partition) else { return false };
        // The epoch is loaded before and after `until`. If `until` belongs to a later epoch, the second load returns
        // that later epoch. An `until` of an earlier epoch was set to zero before the first load could return the
        // requested epoch.
        let first = slot.epoch.load(Ordering::SeqCst);
        let until = slot.until.load(Ordering::SeqCst);
        let second = slot.epoch.load(Ordering::SeqCst);
        if (first, second) != (epoch.0, epoch.0) || until == 0 {
            return false;
        }
        Clock::now() < Duration::from_nanos(until)
    }

    fn slot(&self, partition: Partition) -> Option<&Slot> {
        self.slots.get(usize::try_from(partition.0).ok()?)
    }

    /// Only one thread may write at a time.
    fn set(&self, permit: ReadPermit) {
        let Some(slot) = self.slot(permit.partition) else { return };
        if slot.epoch.load(Ordering::SeqCst) != permit.epoch.0 {
            slot.until.store(0, Ordering::SeqCst);
            slot.epoch.store(permit.epoch.0, Ordering::SeqCst);
        }
        let until = u64::try_from(permit.until.as_nanos()).unwrap_or(u64::MAX);
        slot.until.store(until, Ordering::SeqCst);
    }
}

/// The only writer of a [`ReadPermitTable`]. Dropping it revokes all permits.
#[derive(Debug)]
pub(crate) struct ReadPermitWriter(pub(crate) Arc<ReadPermitTable>);

impl ReadPermitWriter {
    pub(crate) fn set(&mut self, permit: ReadPermit) {
        self.0.set(permit);
    }

    /// Whether a request has arrived since the last call.
    pub(crate) fn take_requests(&mut self) -> bool {
        self.0.has_requests.swap(false, Ordering::Relaxed)
    }
}

impl Drop for ReadPermitWriter {
    fn drop(&mut self) {
        self.0.slots.iter().for_each(|slot| slot.until.store(0, Ordering::SeqCst));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_permit_ends_on_expiry_revocation_or_engine_shutdown() {
        let table = Arc::new(ReadPermitTable::new(8));
        let mut permits = ReadPermitWriter(Arc::clone(&table));
        let permit =
            |epoch: u64, until: Duration| ReadPermit { partition: Partition(3), epoch: Epoch(epoch), until };
        let allowed =
            || (0..10).filter(|epoch| table.allows(Partition(3), Epoch(*epoch))).collect::<Vec<_>>();
        assert!(allowed().is_empty(), "no permit was set yet");
        let later = Clock::now() + Duration::from_secs(60);
        permits.set(permit(5, later));
        assert_eq!(allowed(), [5]);
        assert!(!table.allows(Partition(2), Epoch(5)) && !table.allows(Partition(8), Epoch(5)));
        permits.set(permit(5, Duration::ZERO));
        assert!(allowed().is_empty(), "revoked");
        permits.set(permit(5, Duration::MAX));
        assert_eq!(allowed(), [5], "an owner alone needs no leases");
        permits.set(permit(6, Clock::now()));
        assert!(allowed().is_empty(), "expired; and the permit of epoch 5 does not carry over");
        permits.set(permit(6, later));
        assert_eq!(allowed(), [6]);
        drop(permits);
        assert!(allowed().is_empty(), "no engine is left to revoke it");
    }

    /// The writer steps through epochs. Only every tenth epoch has a permit that has not expired.
    #[test]
    fn read_permit_is_never_seen_with_the_expiry_time_of_another_epoch() {
        const EPOCHS: u64 = 200_000;
        let table = Arc::new(ReadPermitTable::new(8));
        let later = Clock::now() + Duration::from_secs(600);
        let until = |epoch: u64| if epoch.is_multiple_of(10) { later } else { Duration::from_nanos(1) };
        let reader = {
            let table = Arc::clone(&table);
            std::thread::spawn(move || {
                let mut epoch = 1;
                while epoch < EPOCHS {
                    let now = table.slots[0].epoch.load(Ordering::SeqCst);
                    for requested in [now, now + 1] {
                        assert!(
                            requested.is_multiple_of(10) || !table.allows(Partition(0), Epoch(requested)),
                            "epoch {requested}"
                        );
                    }
                    epoch = now;
                }
            })
        };
        let mut permits = ReadPermitWriter(table);
        for epoch in 1..=EPOCHS {
            permits.set(ReadPermit { partition: Partition(0), epoch: Epoch(epoch), until: until(epoch) });
        }
        reader.join().unwrap();
    }
}
