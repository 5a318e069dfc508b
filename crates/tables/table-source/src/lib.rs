//! Tables that are not in a file: in etcd, in ringway's store, or at a directory.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): before step 4. It keeps the tables of
//! `ringway-table` up to date.
//!
//! | type | source | start reading in |
//! |---|---|---|
//! | [`SharedTable`] | etcd, or a value in ringway's store. Its rows can be moved | `shared/mod.rs` |
//! | [`AskedTable`] | a directory, which is asked over HTTP for each key | `directory.rs` |
//!
//! This crate has the connections and the clocks. [`ringway_table::row_move`] decides the steps of a move, and
//! [`ringway_table`] what a changed or wrong row means. The workers get the result as a
//! [`TableSource`](ringway_proxy::TableSource).

mod client;
mod directory;
mod doubt_log;
mod options;
mod shared;
mod thread;

pub use directory::AskedTable;
pub use doubt_log::DoubtLog;
pub use options::{BearerToken, DirectoryOptions, HttpUrl, SharedSource};
pub use shared::{HeldMove, MoveOrder, MoveRefusal, PoolCheck, SharedTable, TableContext, TableRules};
pub use thread::spawn_table_thread;

use std::time::Instant;

/// What status pages and metrics show of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableStatus {
    /// When the source last gave rows, or an answer.
    pub read_at: Option<Instant>,
    /// Number of rows that have changed since the start.
    pub rows_changed: u64,
    /// Why the rows in use may differ from those of the source.
    pub problem: Option<String>,
    /// A pool that rows in use name and this proxy lacks, with the key of one such row.
    pub missing_pool: Option<(String, String)>,
    /// Identifies the removal of most rows, which waits for `ringway commit`.
    pub waiting: Option<String>,
    /// The rows that are on hold for a move, in words.
    pub holds: Vec<String>,
    /// The names of the registered proxies.
    pub proxies: Vec<String>,
    /// Those of them that did not respond when a move or a check last asked.
    pub silent_proxies: Vec<String>,
    /// Number of questions to the directory since the start.
    pub questions: u64,
    /// Number of these questions that got no valid answer.
    pub failed_questions: u64,
}
