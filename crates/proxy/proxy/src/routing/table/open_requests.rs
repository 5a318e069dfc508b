//! The open requests of a table whose rows can be moved. A move waits until the old pool has answered those of its row.
//!
//! A request enters its worker's list *before* it reads the table, and a hold searches the lists *after* it is
//! published. So each request either sees the hold or is found by it.
//!
//! Each list has a lock. Another thread takes it only when a hold begins.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use super::source::SourceState;

/// Number of requests that a hold looks at before it lets the worker go on.
const SEARCH_STEP: usize = 256;
/// A free slot keeps the memory of a key up to this length.
const KEPT_KEY_BYTES_MAX: usize = 256;

/// The requests for one row that were open when its hold began, and still are.
#[derive(Debug, Clone, Default)]
pub struct HeldRow(Arc<[AtomicUsize; 2]>);

impl HeldRow {
    /// Number of requests whose clients wait, and number of writes that were given up and have no answer of their server.
    #[must_use]
    pub fn open_requests(&self) -> (usize, usize) {
        // In this order: a request is counted as abandoned before it ends as waiting.
        let waiting = self.count(false).load(Ordering::SeqCst);
        (waiting, self.count(true).load(Ordering::SeqCst))
    }

    fn count(&self, is_abandoned: bool) -> &AtomicUsize {
        &self.0[usize::from(is_abandoned)]
    }
}

/// The tables that a route asks before another one.
pub(super) type TablesBefore = Vec<Weak<SourceState>>;

/// The lists of all workers that use a table.
#[derive(Default)]
pub(super) struct WorkerLists {
    lists: Mutex<Vec<(Weak<OpenRequests>, TablesBefore)>>,
    /// Those of all routes now. A list has those of its own configuration, which a reload may have replaced.
    tables_before: Mutex<TablesBefore>,
}

impl WorkerLists {
    pub(super) fn add(&self, list: &Arc<OpenRequests>, tables_before: TablesBefore) {
        let mut lists = self.lists.lock().unwrap_or_else(PoisonError::into_inner);
        lists.retain(|(list, _)| list.strong_count() > 0);
        lists.push((Arc::downgrade(list), tables_before));
    }

    pub(super) fn tables_before(&self) -> MutexGuard<'_, TablesBefore> {
        self.tables_before.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lists that a worker or a request still uses.
    pub(super) fn in_use(&self) -> Vec<(Arc<OpenRequests>, TablesBefore)> {
        let lists = self.lists.lock().unwrap_or_else(PoisonError::into_inner);
        lists.iter().filter_map(|(list, before)| Some((list.upgrade()?, before.clone()))).collect()
    }

    pub(super) fn hold(&self, is_chosen: impl Fn(&[u8]) -> bool) -> HeldRow {
        let (row, current) = (HeldRow::default(), self.tables_before().clone());
        for (list, tables_before) in &self.in_use() {
            let count = list.slots().all.len();
            for first in (0..count).step_by(SEARCH_STEP) {
                let mut slots = list.slots();
                let step = slots.all[first..].iter_mut().take(SEARCH_STEP);
                for slot in step.filter(|slot| slot.is_open && !slot.is_overridden(tables_before, &current)) {
                    let main_name = slot.details.as_ref().and_then(|details| details.main_name.as_deref());
                    if is_chosen(&slot.key) || main_name.is_some_and(&is_chosen) {
                        slot.details().hold(&row);
                        slot.waker.take().into_iter().for_each(Waker::wake);
                    }
                }
            }
        }
        row
    }
}

/// The open requests of one worker.
#[derive(Debug, Default)]
pub(super) struct OpenRequests(Mutex<Slots>);

#[derive(Debug, Default)]
struct Slots {
    all: Vec<Slot>,
    /// The first free slot, or the number of slots.
    first_free: usize,
}

#[derive(Debug, Default)]
struct Slot {
    key: Vec<u8>,
    is_open: bool,
    /// Number of the route's tables that have no row for the key.
    tables_passed: usize,
    /// The task of a read, a tunnel or an event stream.
    waker: Option<Waker>,
    /// If this slot is free: the next free one, or the number of slots.
    next_free: usize,
    details: Option<Box<SlotDetails>>,
}

/// What few requests need.
#[derive(Debug, Default)]
struct SlotDetails {
    /// The row that the key was another name of. The name may be gone when a hold begins.
    main_name: Option<Box<[u8]>>,
    /// Number of attempts that were given up, and wait for the server's answer.
    abandoned: usize,
    /// The client has its response, or has left.
    is_client_done: bool,
    /// The holds that wait for this request.
    holds: Vec<HeldRow>,
}

impl Slots {
    #[cold]
    fn add_free_slot(&mut self) {
        self.all.push(Slot { next_free: self.all.len() + 1, ..Slot::default() });
    }
}

impl Slot {
    /// Whether an earlier table has named the request's pool, is still asked, and still has a row for its key.
    fn is_overridden(&self, tables_before: &TablesBefore, current: &TablesBefore) -> bool {
        let is_asked = |table: &&Weak<SourceState>| current.iter().any(|other| other.ptr_eq(table));
        let table = tables_before.get(self.tables_passed).filter(is_asked).and_then(Weak::upgrade);
        table.is_some_and(|table| table.cell.load().find(&self.key).is_some())
    }

    fn details(&mut self) -> &mut SlotDetails {
        self.details.get_or_insert_default()
    }

    /// Ends the client's part of the request, or an attempt that was given up. Returns whether the slot is free now.
    #[cold]
    fn end_part(&mut self, is_abandoned: bool) -> bool {
        let details = self.details();
        match is_abandoned {
            true => details.abandoned -= 1,
            false => details.is_client_done = true,
        }
        for row in &details.holds {
            row.count(is_abandoned).fetch_sub(1, Ordering::SeqCst);
        }
        let is_free = details.is_client_done && details.abandoned == 0;
        if is_free {
            *self = Self::default();
        }
        is_free
    }
}

impl SlotDetails {
    fn hold(&mut self, row: &HeldRow) {
        row.count(true).fetch_add(self.abandoned, Ordering::SeqCst);
        row.count(false).fetch_add(usize::from(!self.is_client_done), Ordering::SeqCst);
        self.holds.push(row.clone());
    }
}

impl OpenRequests {
    /// Adds a request until the result is dropped.
    #[inline]
    pub(super) fn enter(self: &Arc<Self>, key: &[u8]) -> OpenRequest {
        let slots = &mut *self.slots();
        let at = slots.first_free;
        if at >= slots.all.len() {
            slots.add_free_slot();
        }
        let slot = &mut slots.all[at];
        slot.key.clear();
        slot.key.extend_from_slice(key);
        (slot.is_open, slot.tables_passed, slots.first_free) = (true, 0, slot.next_free);
        OpenRequest { list: Arc::clone(self), at: at as u32, is_abandoned: false }
    }

    #[inline]
    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts a request as open until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenRequest {
    list: Arc<OpenRequests>,
    at: u32,
    is_abandoned: bool,
}

impl OpenRequest {
    /// Says that the key of the request is another name of this row.
    pub(super) fn set_main_name(&self, name: &[u8]) {
        self.list.slots().all[self.at as usize].details().main_name = Some(name.into());
    }

    /// Says that one more table has no row for the key. Call this before the next table is read.
    pub(super) fn pass_table(&self) {
        self.list.slots().all[self.at as usize].tables_passed += 1;
    }

    pub(super) fn key(&self) -> Box<[u8]> {
        self.list.slots().all[self.at as usize].key[..].into()
    }

    /// Keeps the request open for an attempt that was given up, until the result is dropped.
    #[cold]
    pub(crate) fn abandon(&self) -> Self {
        let mut slots = self.list.slots();
        let details = slots.all[self.at as usize].details();
        details.abandoned += 1;
        for row in &details.holds {
            row.count(true).fetch_add(1, Ordering::SeqCst);
        }
        Self { list: Arc::clone(&self.list), at: self.at, is_abandoned: true }
    }

    /// Ready when a hold waits for this request.
    pub(crate) fn poll_held(&self, cx: &Context<'_>) -> Poll<()> {
        let slot = &mut self.list.slots().all[self.at as usize];
        if slot.details.as_ref().is_some_and(|details| !details.holds.is_empty()) {
            return Poll::Ready(());
        }
        if !slot.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            slot.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for OpenRequest {
    #[inline]
    fn drop(&mut self) {
        let (slots, at) = (&mut *self.list.slots(), self.at as usize);
        let slot = &mut slots.all[at];
        if !self.is_abandoned {
            slot.waker = None;
        }
        let is_ordinary = slot.details.is_none() && slot.key.capacity() <= KEPT_KEY_BYTES_MAX;
        if is_ordinary || slot.end_part(self.is_abandoned) {
            (slot.is_open, slot.next_free, slots.first_free) = (false, slots.first_free, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use ringway_table::{Load, Lookup, Table, Version};

    use super::*;
    use crate::routing::table::TableSource;

    #[test]
    fn hold_counts_only_requests_of_its_row_that_were_open_when_it_began() {
        let (lists, list) = (WorkerLists::default(), Arc::default());
        lists.add(&list, Vec::new());
        let others: Vec<_> = (0..SEARCH_STEP).map(|_| list.enter(b"other")).collect();
        let (ended, open) = (list.enter(b"baker"), list.enter(b"baker"));
        drop(ended);
        let row = lists.hold(|key| key == b"baker");
        let _later = list.enter(b"baker");
        assert_eq!(row.open_requests(), (1, 0));
        let cx = Context::from_waker(Waker::noop());
        assert!(open.poll_held(&cx).is_ready() && others[0].poll_held(&cx).is_pending());
        drop(open);
        assert_eq!(row.open_requests(), (0, 0));
        assert!(list.enter(b"baker").poll_held(&cx).is_pending(), "a slot forgets the hold");
    }

    #[test]
    fn slots_of_ended_requests_are_used_again_and_long_keys_are_freed() {
        let list = Arc::<OpenRequests>::default();
        for key in [&[0; 4096][..], b"baker", b"miller"] {
            drop([list.enter(key), list.enter(key), list.enter(key)]);
            let slots = list.slots();
            assert_eq!(slots.all.len(), 3);
            assert!(slots.all.iter().all(|slot| !slot.is_open && slot.key.capacity() <= KEPT_KEY_BYTES_MAX));
        }
    }

    #[test]
    fn hold_finds_a_request_that_came_under_another_name_of_its_row() {
        let (lists, list) = (WorkerLists::default(), Arc::default());
        lists.add(&list, Vec::new());
        let request = list.enter(b"baker.example");
        request.set_main_name(b"baker");
        assert_eq!(lists.hold(|key| key == b"baker").open_requests(), (1, 0));
    }

    #[test]
    fn hold_ignores_a_request_only_while_an_earlier_table_has_its_row() {
        let (lists, list) = (WorkerLists::default(), Arc::default());
        let (earlier, pools) = (TableSource::new(Lookup::Key), ["north".to_owned()].into());
        let load =
            Load { previous: &Table::new(Lookup::Key), pools: &pools, version: Version(1, 0), bytes: 0 };
        drop(earlier.publish(load.read(&b"4,north\n"[..]).unwrap().0));
        lists.add(&list, vec![Arc::downgrade(&earlier.0)]);
        let (_exception, of_shard) = (list.enter(b"4"), list.enter(b"8"));
        of_shard.pass_table();
        assert_eq!(lists.hold(|_| true).open_requests(), (2, 0), "no route asks that table any more");
        lists.tables_before().push(Arc::downgrade(&earlier.0));
        assert_eq!(lists.hold(|_| true).open_requests(), (1, 0));
        drop(earlier.publish(Table::new(Lookup::Key)));
        assert_eq!(lists.hold(|_| true).open_requests(), (2, 0));
    }

    #[test]
    fn abandoned_write_counts_for_earlier_and_later_holds_until_it_is_answered() {
        let (lists, list) = (WorkerLists::default(), Arc::default());
        lists.add(&list, Vec::new());
        let request = list.enter(b"baker");
        let earlier = lists.hold(|_| true);
        let abandoned = request.abandon();
        drop(request);
        let later = lists.hold(|_| true);
        assert_eq!([earlier.open_requests(), later.open_requests()], [(0, 1); 2]);
        drop(abandoned);
        assert_eq!([earlier.open_requests(), later.open_requests()], [(0, 0); 2]);
    }
}
