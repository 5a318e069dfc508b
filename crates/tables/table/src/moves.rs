//! The keys whose pool differs between two tables.

use std::collections::{BTreeMap, BTreeSet};

use crate::rows::Key;
use crate::table::{Found, Lookup};
use crate::{Table, Target};

/// What changes from one table to another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moves {
    /// Number of keys, shards or ranges that were compared.
    pub compared: usize,
    /// Number of those with another place, by their places before and after: a pool, `hold`, or nothing if the key is
    /// not listed.
    pub by_place: BTreeMap<(Option<String>, Option<String>), usize>,
}

/// The place of a key in a table: its pool or `hold`.
#[must_use]
pub fn place(found: Option<Found<'_>>) -> Option<&str> {
    found.map(|found| match found.target {
        Target::Pool(name) => name.as_str(),
        _ => "hold",
    })
}

impl Moves {
    /// Compares all keys of both tables. Of ranges, each part whose bounds are in one of the tables counts once.
    /// `unlisted`: the place of a key without a row.
    #[must_use]
    pub fn between(old: &Table, new: &Table, unlisted: impl Fn(&[u8]) -> Option<String>) -> Self {
        let mut moves = Self::default();
        if let (Lookup::Shard(before), Lookup::Shard(after)) = (old.lookup(), new.lookup()) {
            for shard in 0..before.count.max(after.count) {
                // A shard is no key.
                moves.count(place(old.find_shard(shard)), place(new.find_shard(shard)), || None);
            }
            return moves;
        }
        let mut compare =
            |key: &[u8]| moves.count(place(old.find(key)), place(new.find(key)), || unlisted(key));
        if old.lookup() == Lookup::Order || new.lookup() == Lookup::Order {
            let mut bounds: BTreeSet<Key> = BTreeSet::new();
            for table in [old, new] {
                table.each_row(|row| {
                    bounds.insert(row.key.into());
                });
            }
            bounds.iter().for_each(|key| compare(key));
            return moves;
        }
        new.each_row(|row| compare(row.key));
        old.each_row(|row| {
            if new.row(row.key).is_none() {
                compare(row.key);
            }
        });
        moves
    }

    fn count(
        &mut self,
        before: Option<&str>,
        after: Option<&str>,
        unlisted: impl FnOnce() -> Option<String>,
    ) {
        self.compared += 1;
        if before == after {
            return;
        }
        let unlisted = if before.is_none() || after.is_none() { unlisted() } else { None };
        let place = |place: Option<&str>| place.map(str::to_owned).or_else(|| unlisted.clone());
        let places = (place(before), place(after));
        if places.0 != places.1 {
            *self.by_place.entry(places).or_default() += 1;
        }
    }

    /// Number of keys, shards or ranges with another place.
    #[must_use]
    pub fn moved(&self) -> usize {
        self.by_place.values().sum()
    }
}
