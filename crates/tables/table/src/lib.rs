//! Tables that say in which pool a key lives. The crate is pure: it opens no file or socket, and reads no clock.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): before step 4. A table chooses the pool,
//! whose map then chooses the backend.
//!
//! | module | what it has |
//! |---|---|
//! | [`target`] | what a row says: a pool, another name of a key, or a hold; and the order of changes |
//! | [`rows`] | a million rows in about 40 MB |
//! | [`table`] | an immutable table: lookups, and the next table after an update |
//! | [`file`](mod@file) | the text of a file: one row a line |
//! | [`load`] | a table from a file's text, compared with the table in use |
//! | [`changes`] | a table from the changed rows of a source such as etcd |
//! | [`history`] | rows that were removed or left on hold |
//! | [`answers`] | the answers of a directory, in bounded memory |
//! | [`numbers`] | keys as numbers: the remainder of a division is the shard |
//! | [`pool_hash`] | a pool for each key by its hash, for keys that no table lists |
//! | [`moves`] | the keys whose pool differs between two tables |
//! | [`row_move`] | the protocol that moves a key to another pool while clients use it |
//! | [`page`] | the rows of a table in parts of bounded size |
//!
//! # Invariants
//! - A [`Table`] never changes once it is published. An update makes a new one, which shares all unchanged rows with the
//!   previous one.
//! - A table never goes back to an older [`Version`].
//! - [`Table::find`] ends after [`NAMES_MAX`] other names, whatever the rows say.

pub mod answers;
pub mod changes;
pub mod file;
pub mod history;
pub mod load;
pub mod moves;
pub mod numbers;
pub mod page;
pub mod pool_hash;
pub mod row_move;
pub mod rows;
pub mod table;
pub mod target;

pub use answers::{AnswerCache, AnswerLimits, DirectoryAnswer};
pub use changes::{RemovedRows, SourceRows, TableChanges};
pub use history::{RowSummary, TableHistory};
pub use load::{Load, LoadCounts};
pub use moves::Moves;
pub use numbers::{KeyNumber, Sharding};
pub use pool_hash::pool_by_hash;
pub use rows::{Key, Rows};
pub use table::{Found, Lookup, Table, TableCell, Update};
pub use target::{Move, Target, TargetError, Version};

/// Longest key of a row, in bytes. Equals `KEY_BYTES_MAX` of `ringway-topology`: no request has a longer key.
pub const KEY_BYTES_MAX: usize = 4_096;
/// Largest number of different targets in a table, without `=KEY`.
pub const TARGETS_MAX: usize = 65_000;
/// Largest number of other names that lead from one to the next until a row names a pool.
pub const NAMES_MAX: usize = 4;

/// Why rows are no table.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TableProblem {
    /// A line of a file is wrong.
    #[error("line {line}: {problem}")]
    Line {
        /// Counted from 1.
        line: usize,
        /// The cause and the remedy.
        problem: String,
    },
    /// The row of a key contradicts another row, or has no place in this table.
    #[error("the row of `{key}`: {problem}")]
    Row {
        /// The row's key.
        key: String,
        /// The cause and the remedy.
        problem: String,
    },
    /// The table as a whole is wrong.
    #[error("{0}")]
    Whole(String),
    /// The update is not newer than the table.
    #[error("version {0} is not newer than the table in use")]
    Outdated(Version),
}

impl TableProblem {
    pub(crate) fn row(key: &[u8], problem: impl Into<String>) -> Self {
        Self::Row { key: shown(key), problem: problem.into() }
    }
}

/// A key as messages show it: at most 80 characters, without control characters.
#[must_use]
pub fn shown(key: &[u8]) -> String {
    const CHARACTERS_MAX: usize = 80;
    let start = &key[..key.len().min(4 * CHARACTERS_MAX)];
    let text = String::from_utf8_lossy(start);
    let mut shown: String = text
        .chars()
        .take(CHARACTERS_MAX)
        .map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c })
        .collect();
    if text.chars().count() > CHARACTERS_MAX || start.len() < key.len() {
        shown.push('…');
    }
    shown
}
