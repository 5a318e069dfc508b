//! Where the workers find the rows of a table.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock, Weak};

use ringway_table::{Lookup, RowSummary, Table, TableCell, TableHistory, Version};
use tokio::sync::watch;

use super::directory::Directory;
use super::open_requests::{HeldRow, WorkerLists};

/// The current table of a source. Clones are handles of the same table.
#[derive(Clone)]
pub struct TableSource(pub(super) Arc<SourceState>);

pub(super) struct SourceState {
    pub(super) cell: TableCell,
    /// The version of the table in `cell`. Held requests wait for it to change.
    pub(super) version: watch::Sender<Version>,
    /// The open requests of all workers, if rows can be moved.
    pub(super) open_requests: Option<WorkerLists>,
    /// Is asked for keys that have no row.
    pub(super) directory: Option<Directory>,
    /// Only requests that are refused read it.
    history: RwLock<TableHistory>,
}

impl TableSource {
    /// A source without rows. Requests get [`Reason::NotReady`](crate::Reason::NotReady) until the first table is
    /// published.
    #[must_use]
    pub fn new(lookup: Lookup) -> Self {
        Self::of(lookup, None, None)
    }

    /// [`Self::new`] for a table whose rows can be moved. The workers keep track of its open requests.
    #[must_use]
    pub fn movable(lookup: Lookup) -> Self {
        Self::of(lookup, Some(WorkerLists::default()), None)
    }

    /// A source without rows that asks a directory for each key.
    #[must_use]
    pub fn of_directory(directory: Directory) -> Self {
        Self::of(Lookup::Key, None, Some(directory))
    }

    fn of(lookup: Lookup, open_requests: Option<WorkerLists>, directory: Option<Directory>) -> Self {
        let (cell, version) = (TableCell::new(Table::new(lookup)), watch::Sender::default());
        Self(Arc::new(SourceState { cell, version, open_requests, directory, history: RwLock::default() }))
    }

    /// The current table.
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.0.cell.load())
    }

    /// The directory that is asked, if there is one.
    #[must_use]
    pub fn directory(&self) -> Option<&Directory> {
        self.0.directory.as_ref()
    }

    /// Replaces the table for all workers, and returns the previous one. See [`TableCell::publish`].
    #[must_use = "a worker would free the previous table"]
    pub fn publish(&self, table: Table) -> Arc<Table> {
        let (version, difference) = (table.version(), table.difference_from(&self.table()));
        self.0.history.write().unwrap_or_else(PoisonError::into_inner).add(difference);
        let previous = self.0.cell.publish(table);
        self.0.version.send_replace(version);
        previous
    }

    /// The rows that were removed, and those that say `hold`.
    #[must_use]
    pub fn summary(&self) -> RowSummary {
        self.history().read().unwrap_or_else(PoisonError::into_inner).summary().clone()
    }

    /// Whether an earlier table had a row for this key.
    #[cold]
    pub(super) fn was_removed(&self, key: &[u8]) -> bool {
        self.history().try_read().is_ok_and(|history| history.was_removed(key))
    }

    fn history(&self) -> &RwLock<TableHistory> {
        self.directory().map_or(&self.0.history, Directory::history)
    }

    /// Counts the open requests whose keys are chosen, and ends their WebSockets and event streams. Call this after the
    /// table with the hold is published: later requests see the hold. The source must be [movable](Self::movable).
    ///
    /// *Cost*: calls `is_chosen` for each open request of the table.
    #[must_use]
    pub fn hold_requests(&self, is_chosen: impl Fn(&[u8]) -> bool) -> HeldRow {
        self.0.open_requests.as_ref().map(|lists| lists.hold(is_chosen)).unwrap_or_default()
    }

    /// Takes [`RoutingOptions::tables_before`](crate::RoutingOptions::tables_before) of the options in use. Holds leave
    /// the requests alone that these tables route.
    pub fn set_tables_before(&self, tables: &[Self]) {
        if let Some(lists) = &self.0.open_requests {
            *lists.tables_before() = tables.iter().map(|table| Arc::downgrade(&table.0)).collect();
        }
    }

    /// Whether a table before this one may send the key to this pool.
    #[must_use]
    pub fn is_bypassed(&self, key: &[u8], pool: &str) -> bool {
        let Some(lists) = &self.0.open_requests else { return false };
        lists.tables_before().iter().filter_map(Weak::upgrade).any(|table| {
            table.cell.load().find(key).is_some_and(|found| found.target.pool().is_none_or(|it| it == pool))
        })
    }

    /// Lets the holds of this table also wait for the open requests of the table that it replaces.
    pub fn inherit_requests(&self, replaced: &Self) {
        if let (Some(lists), Some(inherited)) = (&self.0.open_requests, &replaced.0.open_requests) {
            inherited.in_use().into_iter().for_each(|(list, tables_before)| lists.add(&list, tables_before));
        }
    }
}

impl fmt::Debug for TableSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableSource").field("version", &self.0.cell.load().version()).finish_non_exhaustive()
    }
}
