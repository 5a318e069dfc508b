//! The work that the driver does for the mover. Each task ends with one result, at the latest after the driver's timeout.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringway_topology::{Partition, StoreId};

use crate::message::{CopyHeader, MoveId, Request, Response};

/// The path of one value in a store.
pub type Path = Arc<[u8]>;
/// The part of a path that decides its partition, or a longer beginning of the path.
pub type Key = Arc<[u8]>;

/// Names a [`Task`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId(pub(crate) u64);

/// Names a request of another companion. The driver chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// One piece of IO.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Send a request to a companion. The result is [`TaskResult::Response`].
    Call(StoreId, Request),
    /// Read the marker of the own store. A missing or foreign one is [`Problem::WrongMarker`](crate::Problem::WrongMarker).
    CheckMarker,
    /// Read one page. The result is [`TaskResult::Page`].
    List(Listing),
    /// Add the path to the move's journal. Then read it in the own store, and write or delete it at the target. The result is
    /// [`TaskResult::Copied`], once the target's store has responded and the copy is verified.
    Copy {
        /// The companion that gets the copy.
        target: StoreId,
        /// The move whose journal gets the path.
        journal: MoveId,
        /// What the target passes to [`StoreMover::admit_copy`](crate::StoreMover::admit_copy).
        header: CopyHeader,
        /// The path.
        path: Path,
    },
    /// Delete a path in the own store. A path that does not exist is no failure.
    Delete(Path),
    /// Like [`Task::Delete`], but the store keeps a copy that only an operator finds.
    SetAside(Path),
}

/// A listing, and its next page. It has at least each path that exists unchanged from its first page to its last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The move whose journal is listed. `None`: the own store.
    pub journal: Option<MoveId>,
    /// The paths that the pages have.
    pub scope: Scope,
    /// [`Page::next`] of the page before. `None`: the first page.
    pub cursor: Option<Vec<u8>>,
}

/// A part of all paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// The paths in these partitions.
    Partitions(Arc<BTreeSet<Partition>>),
    /// The paths under one key.
    Key(Partition, Key),
}

/// A part of a listing. It may be empty, and must be far shorter than [`Options::backlog_max`](crate::Options::backlog_max).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The paths, each with its partition.
    pub paths: Vec<(Partition, Path)>,
    /// Where the listing goes on. `None`: this is the last page.
    pub next: Option<Vec<u8>>,
}

/// The result of a task that has not failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskResult {
    /// The marker is the store's own, or the path is deleted.
    Done,
    /// The response of another companion.
    Response(Response),
    /// A page of a listing.
    Page(Page),
    /// The target has the path as the own store has had it.
    Copied {
        /// The size of the value. `None`: the path does not exist.
        bytes: Option<u64>,
    },
}
