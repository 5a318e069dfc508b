//! Recognises a table's file that is written in place, and may be incomplete. A writer can pause for any time.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;

use ringway_table::{LoadCounts, Lookup, Table};

/// The file that was opened last.
pub(super) struct OpenedFile {
    /// Stays open, so that no new file gets its inode number.
    pub(super) file: File,
    metadata: Metadata,
    is_written_in_place: bool,
}

impl OpenedFile {
    pub(super) fn new(file: File, metadata: Metadata, previous: Option<&Self>) -> Self {
        let is_written_in_place = previous.is_some_and(|previous| {
            let before = &previous.metadata;
            let is_same_file = before.dev() == metadata.dev() && before.ino() == metadata.ino();
            let is_modified =
                before.len() != metadata.len() || before.modified().ok() != metadata.modified().ok();
            is_same_file && (is_modified || previous.is_written_in_place)
        });
        Self { file, metadata, is_written_in_place }
    }

    /// Whether `table` may be the beginning of a longer text, and could send keys to wrong pools.
    pub(super) fn may_be_incomplete(&self, table: &Table, previous: &Table, counts: &LoadCounts) -> bool {
        if !self.is_written_in_place || previous.is_empty() || counts.changed == 0 {
            return false;
        }
        // The last range takes the keys of all rows that are yet to be written.
        table.lookup() == Lookup::Order || table.difference_from(previous).has_removed_rows()
    }
}
