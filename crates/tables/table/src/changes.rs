//! The changes of a table whose source reports single rows, such as etcd.
//!
//! A file is used whole or not at all. Here a wrong row must not keep other rows from changing, because one of them may
//! end a hold.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::row_move::Registry;
use crate::rows::{Key, KeyedRows, Row, SAME_AS, hash_of};
use crate::{KEY_BYTES_MAX, LoadCounts, Lookup, Move, Rows, Table, TableProblem, Target, Update, Version};

/// Largest number of [`RemovedRows`].
const REMOVED_MAX: usize = 64;

/// All rows of a source at one version.
#[derive(Debug, Default)]
pub struct SourceRows {
    rows: Rows,
    invalid: BTreeMap<Key, String>,
}

impl SourceRows {
    /// Adds a row as the source has it.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        let added = text_of(value).and_then(|text| self.rows.add(key, text).map_err(cause_of));
        if let Err(problem) = added {
            self.invalid.insert(key.into(), problem);
        }
    }
}

/// The hashes of rows that an operator has removed by name. No proxy takes their absence for an accident.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemovedRows(VecDeque<u64>);

impl RemovedRows {
    /// Adds a row, and forgets the oldest one if there are too many.
    pub fn add(&mut self, row: &[u8]) {
        self.0.truncate(REMOVED_MAX - 1);
        self.0.push_front(hash_of(row));
    }

    /// The hashes, newest first.
    pub fn hashes(&self) -> impl Iterator<Item = u64> {
        self.0.iter().copied()
    }
}

impl Extend<u64> for RemovedRows {
    fn extend<I: IntoIterator<Item = u64>>(&mut self, older_hashes: I) {
        self.0.extend(older_hashes);
    }
}

/// How a source differs from the table in use.
#[derive(Debug, Default)]
pub struct TableChanges {
    /// The first rows, until they are a table.
    first: Option<Rows>,
    /// Why the first rows are no table. No change is used until all rows have been read again.
    first_problem: Option<TableProblem>,
    /// Changed rows that are not in use yet. A removed row has no target.
    pending: BTreeMap<Key, Option<Target>>,
    /// Rows whose values are no targets, with the cause. Such a key keeps the row that it has.
    invalid: BTreeMap<Key, String>,
    /// The rows in use that are on hold for a move.
    holds: BTreeMap<Key, Move>,
    /// The hashes of rows that an operator has removed by name.
    ordered_removals: BTreeSet<u64>,
    /// Removed rows wait for a confirmation. They still do when most rows are back.
    is_waiting: bool,
}

impl TableChanges {
    /// Takes note of the rows that proxies have removed by an order. Returns whether [`Self::apply`] may now remove a row
    /// that has waited.
    pub fn set_registry(&mut self, registry: &Registry) -> bool {
        let ordered: BTreeSet<_> = registry.values().flat_map(|record| record.removed.hashes()).collect();
        let has_news = !ordered.is_subset(&self.ordered_removals);
        self.ordered_removals = ordered;
        has_news && !self.pending.is_empty()
    }

    fn is_ordered_removal(&self, key: &[u8], target: Option<&Target>) -> bool {
        target.is_none() && self.ordered_removals.contains(&hash_of(key))
    }

    /// Compares all rows of the source with the table in use.
    ///
    /// # Errors
    /// A key has two rows.
    pub fn set_rows(&mut self, in_use: &Table, source: SourceRows) -> Result<(), TableProblem> {
        let SourceRows { mut rows, invalid } = source;
        self.first_problem = None;
        if in_use.version() == Version::default() {
            // Other proxies may know the pools of these keys, so the keys must not count as unlisted.
            invalid.keys().for_each(|key| drop(rows.add(key, &Target::Hold(None).to_string())));
            (self.first, self.pending, self.invalid) = (Some(rows), BTreeMap::new(), invalid);
            return Ok(());
        }
        let new = KeyedRows::new(rows)?;
        let target_of = |row: Row<'_>| new.rows().target_of(row);
        let mut is_known = vec![false; new.slots()];
        let mut pending = BTreeMap::new();
        in_use.each_row(|old| match new.find_slot(hash_of(old.key), old.key) {
            Some((slot, row)) => {
                is_known[slot] = true;
                let is_same = match old.code {
                    SAME_AS => old.says_same(&row),
                    code => {
                        in_use.targets().get(usize::from(code))
                            == new.rows().targets().get(usize::from(row.code))
                    }
                };
                if !is_same {
                    pending.insert(old.key.into(), target_of(row));
                }
            }
            None if invalid.contains_key(old.key) => {}
            None => drop(pending.insert(old.key.into(), None)),
        });
        let added = new.by_slot().filter(|(slot, _)| !is_known[*slot]);
        pending.extend(added.map(|(_, row)| (row.key.into(), target_of(row))));
        (self.pending, self.invalid) = (pending, invalid);
        Ok(())
    }

    /// Adds the change of one row. `value` is `None` if the row was removed.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.invalid.remove(key);
        let parse = |value| {
            let text = text_of(value)?;
            Rows::default().add(key, text).map_err(cause_of)?;
            text.parse::<Target>().map_err(|error| error.to_string())
        };
        match value.map(parse).transpose() {
            Ok(target) => drop(self.pending.insert(key.into(), target)),
            Err(problem) => drop(self.invalid.insert(key.into(), problem)),
        }
    }

    /// The next table, and the number of its changed rows. If less than half of the rows would be left, removed rows stay
    /// until `is_confirmed`, and [`Self::unconfirmed`] counts them.
    ///
    /// # Errors
    /// The rows are no table, for example because shards have a gap. The changes are kept for the next call.
    pub fn apply(
        &mut self,
        in_use: &Table,
        version: Version,
        is_confirmed: bool,
    ) -> Result<(Table, usize), TableProblem> {
        self.first_problem.clone().map_or(Ok(()), Err)?;
        if let Some(first) = self.first.take() {
            let pending = std::mem::take(&mut self.pending);
            let rows = first.iter().map(|(_, row)| row);
            // Shards and ranges are few. Only they can have gaps that later changes close.
            if !pending.is_empty() || in_use.lookup() != Lookup::Key {
                for row in rows {
                    if self.pending.insert(row.key.into(), first.target_of(row)).is_some() {
                        let problem = TableProblem::row(row.key, "the key has two rows; keep one of them");
                        return Err(self.first_problem.insert(problem).clone());
                    }
                }
                self.pending.extend(pending);
            } else {
                let is_hold = |row: &Row<'_>| {
                    matches!(first.targets().get(usize::from(row.code)), Some(Target::Hold(_)))
                };
                let hold = |row: Row<'_>| Some((row.key.into(), first.target_of(row)?.into_move()?));
                let holds = rows.filter(is_hold).filter_map(hold);
                self.holds = holds.collect();
                let table = Table::of_rows(in_use.lookup(), version, first);
                let table = table.inspect_err(|problem| self.first_problem = Some(problem.clone()))?;
                let changed = table.len();
                return Ok((table, changed));
            }
        }
        let keeps_rows = !is_confirmed && self.unconfirmed(in_use).is_some();
        let waits = |key: &Key, target: &Option<Target>| {
            keeps_rows && target.is_none() && !self.ordered_removals.contains(&hash_of(key))
        };
        let changed = self.pending.iter().filter(|(key, target)| !waits(key, target));
        let changed: Vec<_> = changed.map(|(key, target)| (key.clone(), target.clone())).collect();
        let count = changed.len();
        let table = in_use.apply(Update::Rows { version, changed })?;
        for (key, target) in std::mem::take(&mut self.pending) {
            match target {
                None if waits(&key, &None) => drop(self.pending.insert(key, None)),
                Some(Target::Hold(Some(change))) => drop(self.holds.insert(key, change)),
                _ => drop(self.holds.remove(&key)),
            }
        }
        self.is_waiting = keeps_rows;
        Ok((table, count))
    }

    /// The numbers of rows, if the source has less than half of those in use. Fewer rows can have the same shards, so shards
    /// never wait. Neither does a single row, nor a row that was removed by an order.
    #[must_use]
    pub fn unconfirmed(&self, in_use: &Table) -> Option<LoadCounts> {
        if matches!(in_use.lookup(), Lookup::Shard(_)) {
            return None;
        }
        let is_listed = |key: &Key| in_use.row(key).is_some_and(|(row, _)| row == *key);
        let after = self.pending.iter().fold(in_use.len(), |rows, (key, target)| {
            rows + usize::from(target.is_some()) - usize::from(is_listed(key))
        });
        let ordered = self
            .pending
            .iter()
            .filter(|(key, target)| self.is_ordered_removal(key, target.as_ref()) && is_listed(key));
        let counts =
            LoadCounts { before: in_use.len() - ordered.count(), after, changed: self.pending.len() };
        let is_lost = |(key, target): (&Key, &Option<Target>)| {
            target.is_none() && is_listed(key) && !self.is_ordered_removal(key, None)
        };
        let still_waits = self.is_waiting && self.pending.iter().any(is_lost);
        (still_waits || (counts.has_lost_most() && counts.before - after > 1)).then_some(counts)
    }

    /// The numbers of rows, if the first table would have less than half of those that an earlier process has used. Call this
    /// only before the first table. As in [`Self::unconfirmed`], the loss of a single row does not count.
    #[must_use]
    pub fn unconfirmed_first(&self, recorded_rows: usize) -> Option<LoadCounts> {
        let after = self.unchanged_first_keys().count() + self.pending.values().flatten().count();
        let counts = LoadCounts { before: recorded_rows, after, changed: after };
        (counts.has_lost_most() && recorded_rows - after > 1).then_some(counts)
    }

    /// A hash of the keys of all rows and changes that are not in use. It is the same in all processes.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let keys = self.pending.keys().map(|key| &**key).chain(self.unchanged_first_keys());
        keys.fold(0, |sum: u64, key| sum.wrapping_add(hash_of(key)))
    }

    fn unchanged_first_keys(&self) -> impl Iterator<Item = &[u8]> {
        let keys = self.first.iter().flat_map(|first| first.iter()).map(|(_, row)| row.key);
        keys.filter(|key| !self.pending.contains_key(*key))
    }

    /// The first row of the source whose value is no target.
    #[must_use]
    pub fn invalid_row(&self) -> Option<TableProblem> {
        self.invalid.first_key_value().map(|(key, problem)| TableProblem::row(key, problem))
    }

    /// The rows in use that are on hold for a move.
    #[must_use]
    pub fn holds(&self) -> &BTreeMap<Key, Move> {
        &self.holds
    }
}

/// The text of a value without the line end that `echo` adds.
fn text_of(value: &[u8]) -> Result<&str, String> {
    if value.len() > KEY_BYTES_MAX + 2 {
        return Err(format!("the value has over {KEY_BYTES_MAX} bytes"));
    }
    std::str::from_utf8(value).map(str::trim).map_err(|_| "the value is not UTF-8 text".to_owned())
}

fn cause_of(problem: TableProblem) -> String {
    match problem {
        TableProblem::Row { problem, .. } => problem,
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row_move::ProxyRecord;
    use crate::{KeyNumber, Sharding};

    struct Follower {
        table: Table,
        changes: TableChanges,
    }

    impl Follower {
        fn new(lookup: Lookup, rows: &str) -> Self {
            let mut follower = Self { table: Table::new(lookup), changes: TableChanges::default() };
            follower.read(rows).unwrap();
            follower
        }

        fn read(&mut self, rows: &str) -> Result<usize, TableProblem> {
            let mut source = SourceRows::default();
            for (key, value) in rows.split(';').filter_map(|row| row.split_once(',')) {
                source.add(key.as_bytes(), value.as_bytes());
            }
            self.changes.set_rows(&self.table, source)?;
            self.apply(false)
        }

        fn change(&mut self, key: &str, value: Option<&str>) -> Result<usize, TableProblem> {
            self.changes.add(key.as_bytes(), value.map(str::as_bytes));
            self.apply(false)
        }

        fn apply(&mut self, is_confirmed: bool) -> Result<usize, TableProblem> {
            let version = Version(self.table.version().0 + 1, 0);
            let changed;
            (self.table, changed) = self.changes.apply(&self.table, version, is_confirmed)?;
            Ok(changed)
        }

        fn rows(&self) -> String {
            let mut rows = self.table.page(0, usize::MAX);
            rows.sort();
            rows.iter().map(|(key, target)| format!("{key},{target}")).collect::<Vec<_>>().join(";")
        }
    }

    #[test]
    fn second_reading_of_all_rows_applies_only_the_differences() {
        let mut follower = Follower::new(Lookup::Key, "a,north;b,south\n;c,=a;d,north");
        assert_eq!(follower.read("e,lake;c,=b;b,south;a,north"), Ok(3));
        assert_eq!(follower.rows(), "a,north;b,south;c,=b;e,lake");
    }

    #[test]
    fn invalid_row_keeps_its_last_target_while_other_rows_change() {
        let mut follower = Follower::new(Lookup::Key, "a,north;b,south");
        follower.change("a", Some("no rth")).unwrap();
        follower.change("b", Some("lake")).unwrap();
        assert_eq!(follower.rows(), "a,north;b,lake");
        follower.read("a,no rth;b,south").unwrap();
        assert_eq!(follower.rows(), "a,north;b,south");
        let problem = follower.changes.invalid_row().unwrap().to_string();
        assert_eq!(problem, "the row of `a`: `no rth` is no name of a pool");
        follower.change("a", Some("lake")).unwrap();
        assert_eq!(follower.changes.invalid_row(), None);
    }

    #[test]
    fn key_with_an_invalid_first_row_is_on_hold_and_not_unlisted() {
        assert_eq!(Follower::new(Lookup::Key, "a,no rth;b,south").rows(), "a,hold;b,south");
    }

    #[test]
    fn no_number_of_invalid_rows_makes_a_key_unlisted() {
        for (invalid, value) in [(1_001, ""), (1_400, "no rth"), (3_000, "=")] {
            let rows = |value| {
                let row = |n| format!("{n:04},{}", if n < invalid { value } else { "x" });
                (0..3_000).map(row).collect::<Vec<_>>().join(";")
            };
            assert!(Follower::new(Lookup::Key, &rows(value)).rows() == rows("hold"), "{invalid}");
            let mut follower = Follower::new(Lookup::Key, &rows("x"));
            assert_eq!(follower.read(&rows(value)), Ok(0));
            (1..invalid).for_each(|n| follower.changes.add(format!("{:04}", n - 1).as_bytes(), Some(b"x")));
            assert!(follower.changes.invalid_row().is_some());
        }
    }

    #[test]
    fn first_rows_with_a_duplicate_key_give_no_table_until_they_are_read_again() {
        for lookup in
            [Lookup::Key, Lookup::Order, Lookup::Shard(Sharding { count: 1, number: KeyNumber::Decimal })]
        {
            let mut follower = Follower { table: Table::new(lookup), changes: TableChanges::default() };
            assert!(follower.read("0,north;0,south").is_err(), "{lookup:?}");
            assert!(
                follower.apply(false).is_err(),
                "an empty table would send all keys to the pool for unlisted ones"
            );
            assert_eq!(follower.read("0,north"), Ok(1));
        }
    }

    #[test]
    fn rows_that_an_operator_removes_by_name_need_no_confirmation() {
        let mut follower = Follower::new(Lookup::Key, "a,x");
        assert_eq!(follower.change("a", None), Ok(1));

        let mut follower = Follower::new(Lookup::Key, "a,x;b,x;c,x;d,x;e,x");
        follower.read("e,x").unwrap();
        let mut removed_by_order = |rows: &[&str]| {
            let mut record = ProxyRecord::default();
            rows.iter().for_each(|row| record.removed.add(row.as_bytes()));
            assert!(
                follower
                    .changes
                    .set_registry(&[("p".to_owned(), ProxyRecord::parse(&record.to_string()))].into())
            );
            follower.apply(false).unwrap();
            follower.rows()
        };
        assert_eq!(removed_by_order(&["a"]), "b,x;c,x;d,x;e,x");
        assert_eq!(removed_by_order(&["a", "b", "c", "d"]), "e,x");
    }

    #[test]
    fn first_rows_need_a_confirmation_if_an_earlier_process_has_had_more_than_twice_as_many() {
        let mut changes = TableChanges::default();
        for key in ["a", "b", "c"] {
            changes.add(key.as_bytes(), Some(b"x"));
        }
        let counts = |recorded_rows| changes.unconfirmed_first(recorded_rows).map(|it| (it.before, it.after));
        assert_eq!([0, 3, 6, 7].map(counts), [None, None, None, Some((7, 3))]);
    }

    #[test]
    fn removed_rows_wait_until_the_last_one_is_back() {
        let mut follower = Follower::new(Lookup::Key, "a,x;b,x;c,x;d,x");
        follower.read("a,x").unwrap();
        for row in ["b", "c", "d"] {
            assert!(follower.changes.unconfirmed(&follower.table).is_some());
            follower.change(row, Some("x")).unwrap();
            assert_eq!(follower.rows(), "a,x;b,x;c,x;d,x");
        }
        assert_eq!(follower.change("d", None), Ok(1));
    }

    #[test]
    fn removal_of_most_rows_waits_for_a_confirmation_while_a_hold_can_end() {
        let mut follower = Follower::new(Lookup::Key, "a,hold x y 5 m;b,x;c,x;d,x;e,x");
        assert_eq!(follower.changes.holds().len(), 1);
        follower.read("a,hold x y 5 m").unwrap();
        follower.change("a", Some("y")).unwrap();
        assert_eq!(follower.rows(), "a,y;b,x;c,x;d,x;e,x");
        assert!(follower.changes.holds().is_empty());
        let counts = follower.changes.unconfirmed(&follower.table).unwrap();
        assert_eq!((counts.before, counts.after), (5, 1));
        assert_eq!(follower.apply(true), Ok(4));
        assert_eq!(follower.rows(), "a,y");
    }

    #[test]
    fn split_of_a_shard_range_is_applied_when_it_has_no_gap() {
        let lookup = Lookup::Shard(Sharding { count: 8, number: KeyNumber::Decimal });
        let mut follower = Follower::new(lookup, "0-7,north");
        assert!(follower.change("0-7", None).is_err());
        assert!(follower.change("0-3", Some("north")).is_err());
        assert_eq!(follower.rows(), "0-7,north");
        assert_eq!(follower.change("4-7", Some("south")), Ok(3));
        assert_eq!(follower.rows(), "0-3,north;4-7,south");
    }
}
