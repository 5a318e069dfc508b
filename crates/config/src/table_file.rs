//! Reads the file of a table.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{BufReader, Seek};
use std::path::{Path, PathBuf};

use ringway_proxy::Unlisted;
use ringway_table::file::read_rows;
use ringway_table::{Load, LoadCounts, Lookup, Table, TableProblem, Version, shown};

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

    /// The first row that no request can find if each key is a host, with its line. Blocks the thread.
    pub(crate) fn row_without_host(&self, pools: &BTreeSet<String>) -> Option<(String, usize)> {
        let (file, _) = self.open().ok()?;
        let (mut rows, mut named) = (BTreeMap::new(), BTreeSet::new());
        let read = read_rows(BufReader::with_capacity(BUFFER_BYTES, file), pools, |line, key, target| {
            if !may_be_host(key) {
                rows.insert(key.to_owned(), line);
            }
            named.extend(target.strip_prefix('=').filter(|other| !may_be_host(other)).map(str::to_owned));
            Ok(())
        });
        read.ok()?;
        // Hosts can be other names of any key.
        rows.retain(|key, _| !named.contains(key));
        rows.into_iter().min_by_key(|(_, line)| *line)
    }
}

/// Whether a request can have this key if its key is the host: in lower case, without port and final dot.
fn may_be_host(key: &str) -> bool {
    // The colons of an IPv6 address are in brackets.
    let has_port = key.rsplit_once(':').is_some_and(|(host, _)| !host.contains(':') || host.ends_with(']'));
    !has_port && !key.ends_with('.') && !key.starts_with("*.") && !key.bytes().any(|b| b.is_ascii_uppercase())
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

    #[test]
    fn table_key_that_no_host_header_can_match_is_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pools = BTreeSet::from(["a".to_owned()]);
        let found = |rows: &str| settings(&file, rows).row_without_host(&pools);
        for key in ["WWW.b.example", "b.example:80", "h-118:", "[::1]:80", "b.example.", "*.b.example"] {
            assert_eq!(found(&format!("c.example,a\n{key},a\n")), Some((key.to_owned(), 2)));
        }
        assert_eq!(found("b.example,a\n[::1],a\n10.0.0.1,a\nc.example,=H-1\nH-1,a\n"), None);
    }
}
