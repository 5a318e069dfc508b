//! A table from the text of a file, compared with the table in use.
//!
//! Most files change little. So rows are compared while they are read, and only those that differ take new memory.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::sync::Arc;

use crate::file::read_rows;
use crate::moves::Moves;
use crate::rows::{KeyedRows, REMOVED, Row, Rows, SAME_AS, hash_of};
use crate::{Lookup, Table, TableProblem, Target, Version};

/// How to make a table from a file's text.
#[derive(Debug, Clone, Copy)]
pub struct Load<'t> {
    /// The table in use. Its [`Lookup`] is that of the new one.
    pub previous: &'t Table,
    /// The names of all pools.
    pub pools: &'t BTreeSet<String>,
    /// The version of the new table.
    pub version: Version,
    /// Length of the text, to reserve memory.
    pub bytes: usize,
}

/// How a new table differs from the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadCounts {
    /// Number of rows before.
    pub before: usize,
    /// Number of rows after.
    pub after: usize,
    /// Number of rows that are new, differ, or are gone. For shards and ranges, number of shards or ranges with another
    /// target.
    pub changed: usize,
}

impl LoadCounts {
    /// Whether less than half of the rows are left. Such a file is probably wrong.
    #[must_use]
    pub fn has_lost_most(self) -> bool {
        self.after * 2 < self.before
    }
}

impl Load<'_> {
    /// Reads the text.
    ///
    /// # Errors
    /// The text is no table. The previous one stays in use.
    pub fn read(self, text: impl BufRead) -> Result<(Table, LoadCounts), TableProblem> {
        let knows_all = |target: &Target| missing_pool(target, self.pools).is_none();
        let keyed = self.previous.keyed().filter(|_| self.previous.lookup() == Lookup::Key);
        let keyed = keyed.filter(|_| !self.previous.is_empty());
        let (table, counts) = match keyed {
            Some((base, beside)) if self.previous.targets().iter().all(knows_all) => {
                self.read_changes(text, base, beside)?
            }
            _ => self.read_all(text)?,
        };
        table.check_names()?;
        Ok((table, counts))
    }

    fn read_all(self, text: impl BufRead) -> Result<(Table, LoadCounts), TableProblem> {
        let mut rows = Rows::with_capacity(self.bytes);
        read_rows(text, self.pools, |_, key, target| {
            self.check_pool(&rows, key, target)?;
            rows.add(key.as_bytes(), target)
        })?;
        let table = Table::of_rows(self.previous.lookup(), self.version, rows)?;
        let is_first = self.previous.is_empty();
        let changed =
            if is_first { table.len() } else { Moves::between(self.previous, &table, |_| None).moved() };
        // Fewer rows can have the same shards.
        let has_shards = matches!(table.lookup(), Lookup::Shard(_));
        let before = if has_shards { table.len() } else { self.previous.len() };
        let counts = LoadCounts { before, after: table.len(), changed };
        Ok((table, counts))
    }

    fn check_pool(&self, rows: &Rows, key: &str, target: &str) -> Result<(), TableProblem> {
        if target.starts_with('=') || rows.knows(target) {
            return Ok(());
        }
        // An invalid text is refused when the row is added.
        let Ok(parsed) = target.parse::<Target>() else { return Ok(()) };
        match missing_pool(&parsed, self.pools) {
            None => Ok(()),
            Some(missing) => Err(TableProblem::row(key.as_bytes(), format!("there is no pool `{missing}`"))),
        }
    }

    fn read_changes(
        self,
        text: impl BufRead,
        base: &Arc<KeyedRows>,
        beside: &KeyedRows,
    ) -> Result<(Table, LoadCounts), TableProblem> {
        let mut is_seen = vec![0_u64; base.slots().div_ceil(64)];
        let mut changed_rows = Rows::with_codes_of(beside.rows());
        let mut counts = LoadCounts { before: self.previous.len(), after: 0, changed: 0 };
        let mut kept = 0;
        read_rows(text, self.pools, |_, key, target| {
            self.check_pool(&changed_rows, key, target)?;
            let (key, hash) = (key.as_bytes(), hash_of(key.as_bytes()));
            let row = match target.strip_prefix('=').filter(|other| !other.is_empty()) {
                Some(other) => Row { key, code: SAME_AS, same_as: other.as_bytes() },
                None => {
                    let code =
                        changed_rows.code(target).map_err(|problem| TableProblem::row(key, problem))?;
                    Row { key, code, same_as: &[] }
                }
            };
            let in_base = base.find_slot(hash, key);
            if let Some((slot, _)) = in_base {
                let (word, bit) = (&mut is_seen[slot / 64], 1 << (slot % 64));
                if *word & bit != 0 {
                    return Err(TableProblem::row(key, "the key has two rows; keep one of them"));
                }
                *word |= bit;
            }
            let in_base = in_base.map(|(_, row)| row);
            let before = beside.find(hash, key).or(in_base).filter(|row| row.code != REMOVED);
            kept += usize::from(before.is_some());
            counts.changed += usize::from(before.is_none_or(|before| !before.says_same(&row)));
            counts.after += 1;
            if in_base.is_none_or(|in_base| !in_base.says_same(&row)) {
                changed_rows.add(key, target)?;
            }
            Ok(())
        })?;
        counts.changed += counts.before - kept;
        let gone = base.by_slot().filter(|(slot, _)| is_seen[slot / 64] & (1 << (slot % 64)) == 0);
        gone.for_each(|(_, row)| changed_rows.push(Row { key: row.key, code: REMOVED, same_as: &[] }));
        Ok((self.previous.with_beside(self.version, base, changed_rows)?, counts))
    }
}

/// The first pool of a target that does not exist.
fn missing_pool<'t>(target: &'t Target, pools: &BTreeSet<String>) -> Option<&'t str> {
    let named = match target {
        Target::Pool(name) => vec![name],
        Target::Hold(Some(change)) => vec![&change.from, &change.to],
        Target::Hold(None) | Target::SameAs(_) => vec![],
    };
    named.into_iter().find(|name| !pools.contains(*name)).map(String::as_str)
}

#[cfg(test)]
#[path = "load_tests.rs"]
mod tests;
