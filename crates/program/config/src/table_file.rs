//! Reads the file of a table.

mod doubts;
mod keys;

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::{BufReader, Seek};
use std::path::{Path, PathBuf};

use ringway_proxy::Unlisted;
use ringway_table::file::read_rows;
use ringway_table::{Load, LoadCounts, Lookup, Table, TableProblem, Version, shown};

pub(crate) use self::keys::RouteKeys;
use crate::settings::TableSettings;

/// Largest accepted file, in bytes. Ten million rows take about 300 MB.
pub const TABLE_BYTES_MAX: u64 = 1 << 30;
const BUFFER_BYTES: usize = 1 << 16;

/// A table in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableFile {
    /// The file with the rows.
    pub file: PathBuf,
    /// How the row of a key is found.
    pub lookup: Lookup,
    /// Where keys without a row go.
    pub unlisted: Unlisted,
}

impl TableSettings {
    /// This table with the rows of a file.
    #[must_use]
    pub fn of_file(&self, file: &Path) -> TableFile {
        TableFile { file: file.to_owned(), lookup: self.lookup, unlisted: self.unlisted.clone() }
    }
}

impl TableFile {
    /// Opens the file. Blocks the thread.
    ///
    /// # Errors
    /// The file cannot be read, or is no ordinary file of at most [`TABLE_BYTES_MAX`]. The message names the cause, but
    /// not the path.
    pub fn open(&self) -> Result<(File, Metadata), String> {
        let problem = |error: std::io::Error| error.to_string();
        // Opening a named pipe would block until another process writes to it.
        if !std::fs::metadata(&self.file).map_err(problem)?.is_file() {
            return Err("is not a regular file".to_owned());
        }
        let file = File::open(&self.file).map_err(problem)?;
        let metadata = file.metadata().map_err(problem)?;
        if metadata.len() > TABLE_BYTES_MAX {
            return Err(format!("is longer than {TABLE_BYTES_MAX} bytes"));
        }
        Ok((file, metadata))
    }

    /// Reads a table from its opened file, and compares it with the `previous` one. Blocks the thread.
    ///
    /// # Errors
    /// The file has a wrong line, or names a pool that is not among `pools`. A first table without rows is wrong, too, if
    /// unlisted keys are refused.
    pub fn read(
        &self,
        file: &File,
        bytes: u64,
        previous: &Table,
        pools: &BTreeSet<String>,
    ) -> Result<(Table, LoadCounts), TableProblem> {
        let version = Version(previous.version().0 + 1, 0);
        let load = Load { previous, pools, version, bytes: usize::try_from(bytes).unwrap_or_default() };
        let read = load.read(BufReader::with_capacity(BUFFER_BYTES, file));
        let (table, counts) = read.map_err(|problem| with_line(problem, file, pools))?;
        if table.is_empty() && previous.is_empty() && self.unlisted == Unlisted::Refuse {
            let problem = "the file has no rows; write one line per key, as in `shop-812,pod-2`";
            return Err(TableProblem::Whole(problem.to_owned()));
        }
        Ok((table, counts))
    }

    /// Reads the table once. Blocks the thread.
    ///
    /// # Errors
    /// As [`Self::open`] and [`Self::read`].
    pub fn load(&self, pools: &BTreeSet<String>) -> Result<Table, String> {
        let (file, metadata) = self.open()?;
        let read = self.read(&file, metadata.len(), &Table::new(self.lookup), pools);
        read.map(|(table, _)| table).map_err(|problem| problem.to_string())
    }

    /// Whether the file exists and is longer than [`TABLE_BYTES_MAX`]. Blocks the thread.
    pub(crate) fn is_too_long(&self) -> bool {
        std::fs::metadata(&self.file).is_ok_and(|metadata| metadata.len() > TABLE_BYTES_MAX)
    }
}

/// Adds the line to the problem of a row that was found after all rows had been read.
fn with_line(problem: TableProblem, mut file: &File, pools: &BTreeSet<String>) -> TableProblem {
    let TableProblem::Row { key, problem: cause } = &problem else { return problem };
    if file.rewind().is_err() {
        return problem;
    }
    // If a key has two rows, the second one is wrong.
    let mut last = None;
    let read = read_rows(BufReader::with_capacity(BUFFER_BYTES, file), pools, |line, row, _| {
        if shown(row.as_bytes()) == *key {
            last = Some(line);
        }
        Ok(())
    });
    match last.filter(|_| read.is_ok()) {
        Some(line) => TableProblem::Line { line, problem: format!("`{key}`: {cause}") },
        None => problem,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(file: &tempfile::NamedTempFile, rows: &str) -> TableFile {
        std::fs::write(file.path(), rows).unwrap();
        TableFile { file: file.path().to_owned(), lookup: Lookup::Key, unlisted: Unlisted::Refuse }
    }

    #[test]
    fn problem_in_a_table_file_is_reported_with_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pools = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        for (rows, expected) in [
            ("# hotels\nx,a\ny,a\nx,b\nz,b\n", "line 4: `x`: the key has two rows"),
            ("x,a\ny,=z\nz,=y\n", "line 2: `y`: the names lead in a circle"),
            ("x,a\ny,=z\n", "line 2: `y`: it is another name of `z`, which has no row"),
        ] {
            let problem = settings(&file, rows).load(&pools).unwrap_err();
            assert!(problem.starts_with(expected), "{problem}");
        }
    }
}
