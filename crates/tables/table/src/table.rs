//! An immutable table, and how it changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

use crate::numbers::{Sharding, rows_of_shards, shard_range};
use crate::rows::{Key, KeyedRows, REMOVED, Row, RowCopy, Rows, SAME_AS, hash_of};
use crate::{NAMES_MAX, TableProblem, Target, Version};

const NO_OTHER_NAME: &str = "a row of shards or of a range of keys cannot be another name; write the pool";

/// Changed rows stand beside a table until there are this many, or an eighth of its rows. Then a new table is made.
const CHANGED_MIN: usize = 4_096;

/// How the row of a key is found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lookup {
    /// Each row has one key.
    #[default]
    Key,
    /// The key gives the number of a shard, and each row has one shard or a range of them.
    Shard(Sharding),
    /// A row has all keys from its own up to the next row's, in the order of their bytes.
    Order,
}

/// What a source reports: the whole table, or changed rows.
#[derive(Debug, Clone)]
pub enum Update {
    /// All rows. Rows that are missing have been removed.
    Whole {
        /// The version of the newest row.
        version: Version,
        /// The rows.
        rows: Rows,
    },
    /// Some rows. A removed row has no target. The last one counts if a key is there twice.
    Rows {
        /// The version of the newest change.
        version: Version,
        /// The changed rows.
        changed: Vec<(Key, Option<Target>)>,
    },
}

/// An immutable table.
#[derive(Debug, Clone)]
pub struct Table {
    lookup: Lookup,
    version: Version,
    len: usize,
    index: Index,
}

#[derive(Debug, Clone)]
enum Index {
    /// `beside` has the rows that differ from `base`, and all targets of `base`.
    Keys { base: Arc<KeyedRows>, beside: Arc<KeyedRows> },
    /// The position of each shard's row.
    Shards { rows: Arc<Rows>, positions: Arc<[usize]> },
    /// The positions of the rows in the order of their keys.
    Order { rows: Arc<Rows>, positions: Arc<[usize]> },
}

/// The row that has a key.
#[derive(Debug, Clone, Copy)]
pub struct Found<'t> {
    /// The key of the row that names the pool, or that is on hold: all names of a key lead to the same row.
    pub row: &'t [u8],
    /// XXH3 of `row`.
    pub row_hash: u64,
    /// Whether the key is another name of `row`.
    pub is_other_name: bool,
    /// The position of `target` in [`Table::targets`].
    pub code: u16,
    /// What the row says. It is not [`Target::SameAs`].
    pub target: &'t Target,
}

impl Table {
    /// A table without rows, older than any other.
    #[must_use]
    pub fn new(lookup: Lookup) -> Self {
        let none = || Arc::new(KeyedRows::default());
        Self {
            lookup,
            version: Version::default(),
            len: 0,
            index: Index::Keys { base: none(), beside: none() },
        }
    }

    /// A table with these rows.
    ///
    /// # Errors
    /// Two rows have the same key, or the rows do not fit `lookup`.
    pub fn of_rows(lookup: Lookup, version: Version, rows: Rows) -> Result<Self, TableProblem> {
        let len = rows.len();
        let refuse_names = |rows: &Rows| match rows.iter().find(|(_, row)| row.code == SAME_AS) {
            Some((_, row)) => Err(TableProblem::row(row.key, NO_OTHER_NAME)),
            None => Ok(()),
        };
        let index = match lookup {
            Lookup::Key => {
                let beside = KeyedRows::new(Rows::with_codes_of(&rows))?;
                Index::Keys { base: Arc::new(KeyedRows::new(rows)?), beside: Arc::new(beside) }
            }
            Lookup::Shard(sharding) => {
                refuse_names(&rows)?;
                let positions = rows_of_shards(&rows, sharding)?.into();
                Index::Shards { rows: Arc::new(rows), positions }
            }
            Lookup::Order => {
                refuse_names(&rows)?;
                let mut positions: Vec<usize> = rows.iter().map(|(at, _)| at).collect();
                let key = |at: usize| rows.row_at(at).0.key;
                positions.sort_unstable_by(|a, b| key(*a).cmp(key(*b)));
                if let Some(twice) = positions.windows(2).find(|pair| key(pair[0]) == key(pair[1])) {
                    return Err(TableProblem::row(key(twice[0]), "the key has two rows; keep one of them"));
                }
                let positions = positions.into();
                Index::Order { rows: Arc::new(rows), positions }
            }
        };
        Ok(Self { lookup, version, len, index })
    }

    /// The table after an update. This table stays as it is.
    ///
    /// # Errors
    /// The update is not newer, or the new rows are no table.
    ///
    /// *Cost*: changed rows cost as much as all rows that have changed since the last whole table.
    pub fn apply(&self, update: Update) -> Result<Self, TableProblem> {
        let (Update::Whole { version, .. } | Update::Rows { version, .. }) = update;
        if version <= self.version {
            return Err(TableProblem::Outdated(version));
        }
        match update {
            Update::Whole { rows, .. } => Self::of_rows(self.lookup, version, rows),
            Update::Rows { changed, .. } => {
                let changed: BTreeMap<Key, Option<Target>> = changed.into_iter().collect();
                match &self.index {
                    Index::Keys { base, beside } if self.lookup == Lookup::Key => {
                        let beside = changed_beside(base, beside, &changed)?;
                        self.with_beside(version, base, beside)
                    }
                    _ => Self::of_rows(self.lookup, version, self.rows_after(&changed)?),
                }
            }
        }
    }

    /// This table with other changed rows, or a new one if there are many.
    pub(crate) fn with_beside(
        &self,
        version: Version,
        base: &Arc<KeyedRows>,
        beside: Rows,
    ) -> Result<Self, TableProblem> {
        let is_long = beside.len() > CHANGED_MIN.max(base.rows().len() / 8);
        // Drops the targets that no row has any more, such as those of past moves.
        let mut copied = Rows::with_codes_of(base.rows());
        let mut copy = RowCopy::new(beside.targets());
        beside.iter().try_for_each(|(_, row)| copy.push(row, &mut copied))?;
        let beside = Arc::new(KeyedRows::new(copied)?);
        let mut len = base.rows().len();
        for (_, row) in beside.rows().iter() {
            match (row.code == REMOVED, base.find(hash_of(row.key), row.key).is_some()) {
                (true, true) => len -= 1,
                (false, false) => len += 1,
                _ => {}
            }
        }
        let table =
            Self { lookup: self.lookup, version, len, index: Index::Keys { base: Arc::clone(base), beside } };
        if !is_long {
            return Ok(table);
        }
        Self::of_rows(self.lookup, version, table.rows_after(&BTreeMap::new())?)
    }

    /// All rows after these changes.
    fn rows_after(&self, changed: &BTreeMap<Key, Option<Target>>) -> Result<Rows, TableProblem> {
        let mut rows = Rows::default();
        let mut copy = RowCopy::new(self.targets());
        let mut result = Ok(());
        self.each_row(|row| {
            if result.is_ok() && (changed.is_empty() || !changed.contains_key(row.key)) {
                result = copy.push(row, &mut rows);
            }
        });
        result?;
        for (key, target) in changed {
            if let Some(target) = target {
                rows.add(key, &target.to_string())?;
            }
        }
        Ok(rows)
    }

    /// The rows whose codes all rows have.
    fn coded_rows(&self) -> &Rows {
        match &self.index {
            Index::Keys { beside, .. } => beside.rows(),
            Index::Shards { rows, .. } | Index::Order { rows, .. } => rows,
        }
    }

    pub(crate) fn keyed(&self) -> Option<(&Arc<KeyedRows>, &KeyedRows)> {
        match &self.index {
            Index::Keys { base, beside } => Some((base, beside)),
            _ => None,
        }
    }

    pub(crate) fn each_row<'t>(&'t self, mut each: impl FnMut(Row<'t>)) {
        match &self.index {
            Index::Keys { base, beside } => {
                for (_, row) in base.rows().iter() {
                    if beside.rows().is_empty() || beside.find(hash_of(row.key), row.key).is_none() {
                        each(row);
                    }
                }
                beside.rows().iter().filter(|(_, row)| row.code != REMOVED).for_each(|(_, row)| each(row));
            }
            Index::Shards { rows, .. } | Index::Order { rows, .. } => {
                rows.iter().for_each(|(_, row)| each(row));
            }
        }
    }

    /// The row that has this key, by way of other names.
    ///
    /// *Cost*: without other names, one hash of the key and one comparison with it. `None` also for other names that lead
    /// to no row, or in a circle.
    #[inline]
    #[must_use]
    pub fn find(&self, key: &[u8]) -> Option<Found<'_>> {
        match &self.index {
            Index::Keys { base, beside } => {
                let (row, row_hash, is_other_name) = find_keyed(base, beside, key)?;
                Some(Found { is_other_name, ..self.found(row, row_hash)? })
            }
            _ => {
                let row = self.find_range(key)?;
                self.found(row, hash_of(row.key))
            }
        }
    }

    /// The [code](Found::code) of a key's row, which is cheaper to find than all of [`Self::find`]. `None` if the key has no
    /// row. A key that is another name gets a code without a target.
    #[inline]
    #[must_use]
    pub fn find_code(&self, key: &[u8]) -> Option<u16> {
        let Index::Keys { base, beside } = &self.index else { return Some(self.find_range(key)?.code) };
        let hash = hash_of(key);
        let code = match beside.find_code(hash, key) {
            Some(code) => code,
            None => base.find_code(hash, key)?,
        };
        (code != REMOVED).then_some(code)
    }

    #[inline]
    fn found<'t>(&'t self, row: Row<'t>, row_hash: u64) -> Option<Found<'t>> {
        let target = self.targets().get(usize::from(row.code))?;
        Some(Found { row: row.key, row_hash, is_other_name: false, code: row.code, target })
    }

    /// Why no table like this one can have this row, whatever its other rows are.
    ///
    /// # Errors
    /// The cause.
    pub fn check_row(&self, row: &[u8], target: &Target) -> Result<(), String> {
        match (self.lookup, target) {
            (Lookup::Key, _) => Ok(()),
            (_, Target::SameAs(_)) => Err(NO_OTHER_NAME.to_owned()),
            (Lookup::Shard(sharding), _) => shard_range(row, sharding.count).map(drop),
            (Lookup::Order, _) => Ok(()),
        }
    }

    /// Whether a row of shards or of a range is written exactly like this, as in `0-511`.
    #[must_use]
    pub fn has_range_named(&self, name: &[u8]) -> bool {
        let found = match self.lookup {
            Lookup::Key => None,
            Lookup::Order => self.find(name),
            Lookup::Shard(sharding) => {
                shard_range(name, sharding.count).ok().and_then(|(first, _)| self.find_shard(first))
            }
        };
        found.is_some_and(|found| found.row == name)
    }

    /// The row of a shard.
    pub(crate) fn find_shard(&self, shard: u32) -> Option<Found<'_>> {
        let Index::Shards { rows, positions } = &self.index else { return None };
        let row = rows.row_at(*positions.get(shard as usize)?).0;
        self.found(row, hash_of(row.key))
    }

    fn find_range(&self, key: &[u8]) -> Option<Row<'_>> {
        match (&self.index, self.lookup) {
            (Index::Shards { rows, positions }, Lookup::Shard(sharding)) => {
                let position = positions.get(sharding.shard(key)? as usize)?;
                Some(rows.row_at(*position).0)
            }
            (Index::Order { rows, positions }, _) => {
                let after = positions.partition_point(|at| rows.row_at(*at).0.key <= key);
                Some(rows.row_at(positions[after.checked_sub(1)?]).0)
            }
            _ => None,
        }
    }

    /// What the row with exactly this key says, for example `=shop-812`. `None` if there is no such row. For shards and
    /// ranges, the row that [`Self::find`] returns.
    #[must_use]
    pub fn row(&self, key: &[u8]) -> Option<(Key, Target)> {
        let row = match &self.index {
            Index::Keys { base, beside } => {
                row_of(base, beside, hash_of(key), key).filter(|row| row.code != REMOVED)?
            }
            _ => self.find_range(key)?,
        };
        Some((row.key.into(), self.target_of(row)?))
    }

    pub(crate) fn target_of(&self, row: Row<'_>) -> Option<Target> {
        self.coded_rows().target_of(row)
    }

    /// The first row that is another name and leads to no pool.
    ///
    /// # Errors
    /// The row, and where it leads.
    ///
    /// *Cost*: a lookup for each row that is another name.
    pub fn check_names(&self) -> Result<(), TableProblem> {
        let Index::Keys { base, beside } = &self.index else { return Ok(()) };
        let mut problem = Ok(());
        self.each_row(|row| {
            if row.code == SAME_AS && problem.is_ok() && find_keyed(base, beside, row.key).is_none() {
                problem = Err(self.broken_name(row));
            }
        });
        problem
    }

    /// Why a row that is another name leads to no pool.
    #[cold]
    fn broken_name(&self, row: Row<'_>) -> TableProblem {
        let mut names = vec![row.key.to_vec()];
        let mut next = row.same_as.to_vec();
        loop {
            let is_circle = names.contains(&next);
            names.push(next.clone());
            let path = names.iter().map(|name| format!("`{}`", crate::shown(name))).collect::<Vec<_>>();
            let path = path.join(" → ");
            if is_circle {
                return TableProblem::row(row.key, format!("the names lead in a circle: {path}"));
            }
            match self.row(&next) {
                None => {
                    let missing = crate::shown(&next);
                    return TableProblem::row(
                        row.key,
                        format!("it is another name of `{missing}`, which has no row"),
                    );
                }
                Some((_, Target::SameAs(other))) if names.len() <= 2 * NAMES_MAX => next = other.into_bytes(),
                Some(_) => {
                    let problem =
                        format!("more than {NAMES_MAX} other names in a row: {path}; name the last one");
                    return TableProblem::row(row.key, problem);
                }
            }
        }
    }

    /// The targets by their codes ([`Found::code`]). Rows need not have all of them.
    #[must_use]
    pub fn targets(&self) -> &[Target] {
        self.coded_rows().targets()
    }

    /// The pools that rows name, sorted.
    ///
    /// *Cost*: one pass over all rows.
    #[must_use]
    pub fn pools(&self) -> Vec<&str> {
        let mut is_used = vec![false; self.targets().len()];
        self.each_row(|row| {
            if let Some(is_used) = is_used.get_mut(usize::from(row.code)) {
                *is_used = true;
            }
        });
        let mut pools = Vec::new();
        for (target, _) in self.targets().iter().zip(is_used).filter(|(_, is_used)| *is_used) {
            match target {
                Target::Pool(name) => pools.push(name.as_str()),
                Target::Hold(Some(change)) => pools.extend([change.from.as_str(), change.to.as_str()]),
                _ => {}
            }
        }
        pools.sort_unstable();
        pools.dedup();
        pools
    }

    /// How rows are found.
    #[must_use]
    pub fn lookup(&self) -> Lookup {
        self.lookup
    }

    /// The version of the newest change.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Bytes in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.index {
            Index::Keys { base, beside } => base.bytes() + beside.bytes(),
            Index::Shards { rows, positions } | Index::Order { rows, positions } => {
                rows.text_bytes() + size_of_val(&**positions)
            }
        }
    }
}

#[inline]
fn row_of<'t>(base: &'t KeyedRows, beside: &'t KeyedRows, hash: u64, key: &[u8]) -> Option<Row<'t>> {
    beside.find(hash, key).or_else(|| base.find(hash, key))
}

/// The row that names the pool of a key, the hash of its key, and whether `key` is another name of it.
#[inline]
fn find_keyed<'t>(base: &'t KeyedRows, beside: &'t KeyedRows, key: &[u8]) -> Option<(Row<'t>, u64, bool)> {
    let mut is_other_name = false;
    let mut hash = hash_of(key);
    let mut row = row_of(base, beside, hash, key)?;
    for _ in 0..NAMES_MAX {
        if row.code != SAME_AS {
            break;
        }
        is_other_name = true;
        hash = hash_of(row.same_as);
        row = row_of(base, beside, hash, row.same_as)?;
    }
    (row.code < REMOVED).then_some((row, hash, is_other_name))
}

/// The rows beside `base` after these changes.
fn changed_beside(
    base: &KeyedRows,
    beside: &KeyedRows,
    changed: &BTreeMap<Key, Option<Target>>,
) -> Result<Rows, TableProblem> {
    let mut rows = Rows::with_codes_of(beside.rows());
    beside
        .rows()
        .iter()
        .filter(|(_, row)| !changed.contains_key(row.key))
        .for_each(|(_, row)| rows.push(row));
    for (key, target) in changed {
        match target {
            Some(target) => rows.add(key, &target.to_string())?,
            None if base.find(hash_of(key), key).is_some() => {
                rows.push(Row { key, code: REMOVED, same_as: &[] });
            }
            None => {}
        }
    }
    Ok(rows)
}

/// Holds the current table for all workers.
#[derive(Debug)]
pub struct TableCell(ArcSwap<Table>);

impl TableCell {
    /// A cell with a first table.
    #[must_use]
    pub fn new(table: Table) -> Self {
        Self(ArcSwap::from_pointee(table))
    }

    /// The current table. A request borrows it for one lookup.
    ///
    /// *Cost*: no memory that other workers write.
    #[inline]
    #[must_use]
    pub fn load(&self) -> Guard<Arc<Table>> {
        self.0.load()
    }

    /// Replaces the table, and returns the previous one. To free a large table takes milliseconds, so the caller keeps it
    /// until no worker has it.
    #[must_use = "a worker would free the previous table"]
    pub fn publish(&self, table: Table) -> Arc<Table> {
        self.0.swap(Arc::new(table))
    }
}

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
