//! What operators must know about the tables that a source has published: rows that were removed, and rows left on hold.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::rows::{REMOVED, Row, hash_of};
use crate::{Table, Target, shown};

/// Largest number of removed keys that are remembered. The oldest are forgotten.
const REMOVED_KEYS_MAX: usize = 65_536;
/// Largest number of rows on hold that are named.
const HOLDS_NAMED_MAX: usize = 4;

/// The past of a table.
#[derive(Debug, Default)]
pub struct TableHistory {
    summary: RowSummary,
    /// The hashes of removed keys.
    removed: BTreeSet<u64>,
    /// The same, oldest first.
    removal_order: VecDeque<u64>,
}

/// Rows that need attention.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowSummary {
    /// Number of rows that were removed since the first table.
    pub removed: u64,
    /// Number of rows that say `hold` and belong to no move, so that only a change of the row ends the hold.
    pub on_hold: usize,
    /// The keys of the first of these rows, as messages show them.
    pub first_on_hold: Vec<String>,
}

/// How a table differs from the one before it.
#[derive(Debug, Default)]
pub struct TableDifference {
    summary: RowSummary,
    /// The hashes of the first removed keys.
    removed: Vec<u64>,
}

impl TableDifference {
    /// Whether the earlier table has a row that the later one lacks.
    #[must_use]
    pub fn has_removed_rows(&self) -> bool {
        self.summary.removed > 0
    }
}

impl TableHistory {
    /// Adds the next table.
    pub fn add(&mut self, TableDifference { summary, removed }: TableDifference) {
        self.summary = RowSummary { removed: self.summary.removed + summary.removed, ..summary };
        for hash in removed {
            if self.removed.insert(hash) {
                self.removal_order.push_back(hash);
            }
        }
        for oldest in self.removal_order.drain(..self.removed.len().saturating_sub(REMOVED_KEYS_MAX)) {
            self.removed.remove(&oldest);
        }
    }

    /// Notes a key that a directory has known, and knows no longer.
    pub fn add_removed(&mut self, key: &[u8]) {
        let summary = RowSummary { removed: 1, ..RowSummary::default() };
        self.add(TableDifference { summary, removed: vec![hash_of(key)] });
    }

    /// Whether a row for this key was removed lately.
    #[must_use]
    pub fn was_removed(&self, key: &[u8]) -> bool {
        self.removed.contains(&hash_of(key))
    }

    /// The figures of all tables so far.
    #[must_use]
    pub fn summary(&self) -> &RowSummary {
        &self.summary
    }
}

impl Table {
    /// The rows that this table has lost since `previous`, and its rows on hold. Ranges and shards lose no row: a neighbour
    /// takes their keys.
    ///
    /// *Cost*: a pass over the changed rows. A pass over all rows if the table was made anew, or has a row on hold.
    #[must_use]
    pub fn difference_from(&self, previous: &Self) -> TableDifference {
        let mut difference = TableDifference::default();
        let mut check = |row: Row<'_>| {
            if row.code != REMOVED && self.find_code(row.key).is_none() {
                difference.summary.removed += 1;
                if difference.removed.len() < REMOVED_KEYS_MAX {
                    difference.removed.push(hash_of(row.key));
                }
            }
        };
        match (self.keyed(), previous.keyed()) {
            (Some((base, beside)), Some((old_base, old_beside))) if Arc::ptr_eq(base, old_base) => {
                old_beside.rows().iter().for_each(|(_, row)| check(row));
                let changed = beside.rows().iter().map(|(_, row)| (hash_of(row.key), row.key));
                let new = changed.filter(|(hash, key)| old_beside.find(*hash, key).is_none());
                new.filter_map(|(hash, key)| base.find(hash, key)).for_each(check);
            }
            (Some(_), Some(_)) => previous.each_row(check),
            _ => {}
        }
        if let Some(code) = self.targets().iter().position(|target| *target == Target::Hold(None)) {
            let RowSummary { on_hold, first_on_hold, .. } = &mut difference.summary;
            self.each_row(|row| {
                if usize::from(row.code) == code {
                    *on_hold += 1;
                    first_on_hold.extend((*on_hold <= HOLDS_NAMED_MAX).then(|| shown(row.key)));
                }
            });
        }
        difference
    }

    /// The key of the first row that `is_wanted`, as messages show it.
    ///
    /// *Cost*: a pass over all rows.
    #[must_use]
    pub fn find_row(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<String> {
        let mut found = None;
        self.each_row(|row| {
            if found.is_none() && is_wanted(row.key) {
                found = Some(shown(row.key));
            }
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{Lookup, Rows, Update, Version};

    #[test]
    fn removed_rows_and_holds_agree_with_a_model_after_any_changes() {
        let (mut table, mut history) = (Table::new(Lookup::Key), TableHistory::default());
        let (mut model, mut removed, mut removals) = (BTreeMap::new(), BTreeSet::new(), 0);
        for step in 1..400_u64 {
            let random = |salt: u64| hash_of(&(step * 8 + salt).to_le_bytes());
            let (before, version) = (model.clone(), Version(step, 0));
            let mut changed = Vec::new();
            for salt in 0..3 {
                let key = format!("h{}", random(salt) % 30);
                let target =
                    [None, Some("hold"), Some("north"), Some("south")][(random(salt + 3) % 4) as usize];
                changed.push((key.as_bytes().into(), target.map(|target| target.parse().unwrap())));
                match target {
                    Some(target) => model.insert(key, target),
                    None => model.remove(&key),
                };
            }
            let mut rows = Rows::default();
            model.iter().for_each(|(key, target)| rows.add(key.as_bytes(), target).unwrap());
            let update = if step % 9 == 0 {
                Update::Whole { version, rows }
            } else {
                Update::Rows { version, changed }
            };
            let next = table.apply(update).unwrap();
            history.add(next.difference_from(&table));
            table = next;

            for key in before.into_keys().filter(|key| !model.contains_key(key)) {
                removed.insert(key);
                removals += 1;
            }
            let on_hold = model.values().filter(|target| **target == "hold").count();
            let summary = history.summary();
            assert_eq!((summary.removed, summary.on_hold), (removals, on_hold), "step {step}");
            assert!(summary.first_on_hold.iter().all(|key| model[key] == "hold"), "step {step}");
            for key in (0..31).map(|number| format!("h{number}")) {
                assert_eq!(history.was_removed(key.as_bytes()), removed.contains(&key), "step {step}: {key}");
            }
        }
    }

    #[test]
    fn oldest_removed_keys_are_forgotten_at_the_limit() {
        let mut history = TableHistory::default();
        let removed = (0..=REMOVED_KEYS_MAX).map(|number| hash_of(number.to_string().as_bytes())).collect();
        history.add(TableDifference { removed, ..TableDifference::default() });
        assert_eq!((history.was_removed(b"0"), history.was_removed(b"1")), (false, true));
    }
}
