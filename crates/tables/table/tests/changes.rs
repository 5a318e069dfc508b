//! Any changes of a table give the same rows as an ordered map.

use proptest::prelude::*;
use ringway_table::{Lookup, Rows, Table, Target, Update, Version};

fn find(table: &Table, key: &str) -> Option<String> {
    table.find(key.as_bytes()).map(|found| found.target.to_string())
}

proptest! {
    #[test]
    fn routing_table_gives_the_same_results_as_a_map_after_random_updates(
        first in proptest::collection::btree_map("[a-e]{1,3}", "[p-s]", 0..40),
        changes in proptest::collection::vec(
            proptest::collection::vec(("[a-e]{1,3}", proptest::option::of("[p-s]")), 0..20), 0..6),
    ) {
        let mut map = first.clone();
        let mut rows = Rows::default();
        first.iter().for_each(|(key, target)| rows.add(key.as_bytes(), target).unwrap());
        let mut table = Table::of_rows(Lookup::Key, Version(1, 0), rows).unwrap();
        for (version, changed) in (2..).zip(changes) {
            for (key, target) in &changed {
                match target {
                    Some(target) => drop(map.insert(key.clone(), target.clone())),
                    None => drop(map.remove(key)),
                }
            }
            let changed = changed.into_iter().map(|(key, target)| {
                (key.into_bytes().into_boxed_slice(), target.map(Target::Pool))
            });
            let update = Update::Rows { version: Version(version, 0), changed: changed.collect() };
            table = table.apply(update).unwrap();
            prop_assert_eq!(table.len(), map.len());
        }
        for key in first.keys().chain(map.keys()) {
            prop_assert_eq!(find(&table, key), map.get(key).cloned());
        }
    }
}
