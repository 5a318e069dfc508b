//! The [`Ramp`] of a pool, with a clock. All workers share it, so a key moves at one moment for all of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use ringway_choice::HealthView;
use ringway_choice::ramp::{Interim, Ramp};
use ringway_net::random::ordered;
use ringway_topology::{Map, NodeEntry, NodeId, Partition};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::feed::MapFeed;
use crate::rooms::Rooms;

/// The slow starts and the moving rooms of one pool. Reading takes no lock.
#[derive(Debug)]
pub struct SharedRamp {
    is_running: AtomicBool,
    ramp: ArcSwap<Ramp>,
    writer: Mutex<()>,
    /// Set once a task follows the maps.
    follower: OnceLock<()>,
    feed: MapFeed,
    rooms: Arc<Rooms>,
    origin: Instant,
}

impl SharedRamp {
    pub(crate) fn new(feed: MapFeed, rooms: Arc<Rooms>) -> Arc<Self> {
        let (is_running, ramp, writer, follower) = Default::default();
        Arc::new(Self { is_running, ramp, writer, follower, feed, rooms, origin: Instant::now() })
    }

    /// [`Ramp::set_slow_start`]. A task of the current runtime then follows the maps, because workers without requests
    /// would miss an outage.
    pub fn set_slow_start(self: &Arc<Self>, time: Duration) {
        if !time.is_zero()
            && let Ok(runtime) = Handle::try_current()
            && self.follower.set(()).is_ok()
        {
            let (ramp, mut maps) = (Arc::downgrade(self), self.feed.changed.clone());
            runtime.spawn(async move {
                while let (Ok(()), Some(ramp)) = (ordered(maps.changed()).await, ramp.upgrade()) {
                    ramp.refresh();
                }
            });
        }
        self.update(|ramp, now| ramp.set_slow_start(now, time));
    }

    /// [`Ramp::interim`].
    #[must_use]
    pub fn interim(
        &self,
        map: (&Map, HealthView),
        partition: Partition,
        follows_rooms: bool,
    ) -> Option<Interim> {
        self.read(|ramp, now| ramp.interim(now, map, partition, follows_rooms && !self.rooms.is_empty()))?
    }

    /// [`Ramp::percent`] of each warming backend.
    #[must_use]
    pub fn warming(&self, map: &Map) -> BTreeMap<String, u32> {
        let percent = |id: &NodeId| Some((id.to_string(), self.read(|ramp, now| ramp.percent(now, id))??));
        map.nodes().iter().filter_map(|node| percent(&node.id)).collect()
    }

    /// Whether any partition waits for a slow start or for its rooms.
    ///
    /// *Cost*: a load of memory that is rarely written.
    #[inline]
    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn weight(&self, node: &NodeEntry) -> u64 {
        self.read(|ramp, now| ramp.weight(now, node)).unwrap_or(u64::from(node.weight.get()) * 100)
    }

    pub(crate) fn is_warming(&self, node: &NodeEntry) -> bool {
        self.read(|ramp, now| ramp.percent(now, &node.id)).flatten().is_some()
    }

    pub(crate) fn is_awaited(&self, node: &NodeEntry, partition: Partition) -> bool {
        self.read(|ramp, now| ramp.is_awaited(now, &node.id, partition)) == Some(true)
    }

    /// [`Ramp::record_refusal`], unless the warming has only just begun: every request may be refused.
    pub fn record_refusal(&self, id: &NodeId) {
        if self.read(|ramp, now| ramp.percent(now, id)) != Some(Some(0)) {
            self.update(|ramp, now| ramp.record_refusal(now, id));
        }
    }

    /// Follows the newest map. A worker calls this before it routes by a new map.
    #[cold]
    pub(crate) fn refresh(&self) {
        self.update(|_, _| {});
    }

    /// `None` while no partition waits.
    #[inline]
    fn read<T>(&self, read: impl FnOnce(&Ramp, Duration) -> T) -> Option<T> {
        let (ramp, now) = self.is_running().then(|| (self.ramp.load(), self.origin.elapsed()))?;
        if !ramp.is_running(now) {
            self.refresh();
        }
        Some(read(&ramp, now))
    }

    fn update(&self, change: impl FnOnce(&mut Ramp, Duration)) {
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut ramp, now) = (Ramp::clone(&self.ramp.load()), self.origin.elapsed());
        // The map is loaded under the lock, so a late worker cannot bring an older one.
        ramp.follow(now, &self.feed.snapshot.load(), !self.rooms.is_empty());
        change(&mut ramp, now);
        self.is_running.store(ramp.is_running(now), Ordering::Relaxed);
        self.ramp.store(Arc::new(ramp));
    }
}
