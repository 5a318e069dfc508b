use std::fmt::Write as _;

use super::*;
use crate::numbers::{KeyNumber, Sharding};

fn pools() -> BTreeSet<String> {
    ["north", "south", "lake"].map(str::to_owned).into()
}

fn load(previous: &Table, text: &str) -> Result<(Table, LoadCounts), String> {
    let version = Version(previous.version().0 + 1, 0);
    let load = Load { previous, pools: &pools(), version, bytes: text.len() };
    load.read(text.as_bytes()).map_err(|problem| problem.to_string())
}

fn find(table: &Table, key: &str) -> Option<String> {
    table.find(key.as_bytes()).map(|found| found.target.to_string())
}

const HOTELS: &str = "h-118,north\nwww.inn.example,=h-118\nh-2,south\nh-3,lake\n";

#[test]
fn reloaded_routing_table_shares_the_memory_of_unchanged_rows() {
    let (first, counts) = load(&Table::new(Lookup::Key), HOTELS).unwrap();
    assert_eq!(counts, LoadCounts { before: 0, after: 4, changed: 4 });
    let text = "h-118,lake\nwww.inn.example,=h-118\nh-3,lake\nh-4,south\n";
    let (second, counts) = load(&first, text).unwrap();
    assert_eq!(counts, LoadCounts { before: 4, after: 4, changed: 3 });
    assert!(Arc::ptr_eq(first.keyed().unwrap().0, second.keyed().unwrap().0));
    assert_eq!(find(&second, "www.inn.example").as_deref(), Some("lake"));
    assert_eq!((find(&second, "h-2"), find(&second, "h-4").as_deref()), (None, Some("south")));
    let (third, counts) = load(&second, HOTELS).unwrap();
    assert_eq!(counts, LoadCounts { before: 4, after: 4, changed: 3 });
    assert!(third.keyed().unwrap().1.rows().is_empty(), "the first table is back");
    assert_eq!(find(&third, "h-2").as_deref(), Some("south"));
}

#[test]
fn invalid_row_of_a_table_file_is_refused_with_its_cause() {
    let first = load(&Table::new(Lookup::Key), HOTELS).unwrap().0;
    for previous in [&Table::new(Lookup::Key), &first] {
        for (text, cause) in [
            ("h-118,north\nh-2,east\n", "line 2: `h-2`: there is no pool `east`"),
            ("h-2,hold north east 500 m\n", "no pool `east`"),
            ("h-2,two words\n", "line 1: `h-2`: `two words` is no name of a pool"),
            ("h-2,south\nh-3,lake\nh-2,south\n", "`h-2`: the key has two rows"),
            ("h-9,south\nh-9,lake\n", "`h-9`: the key has two rows"),
            ("a,=b\nb,=a\n", "circle"),
            ("a,=h-2\n", "`h-2`, which has no row"),
            ("a,=\n", "line 1: `a`: `=` needs"),
        ] {
            let problem = load(previous, text).unwrap_err();
            assert!(problem.contains(cause), "{text:?}: {problem}");
        }
    }
}

#[test]
fn reloaded_table_file_is_marked_if_more_than_half_of_its_rows_are_missing() {
    let first = load(&Table::new(Lookup::Key), HOTELS).unwrap().0;
    assert!(!load(&first, "h-2,south\nh-3,lake\n").unwrap().1.has_lost_most());
    assert!(load(&first, "h-2,south\n").unwrap().1.has_lost_most());
    assert!(load(&first, "").unwrap().1.has_lost_most());
    let shards = Table::new(Lookup::Shard(Sharding { count: 8, number: KeyNumber::Decimal }));
    let by_one: String = (0..8).fold(String::new(), |mut text, shard| {
        let _ = writeln!(text, "{shard},north");
        text
    });
    let shards = load(&shards, &by_one).unwrap().0;
    let (_, counts) = load(&shards, "0-5,north\n6-7,south\n").unwrap();
    assert!(!counts.has_lost_most(), "the same shards in fewer rows");
    assert_eq!(counts.changed, 2);
}

#[test]
fn table_row_that_names_a_removed_pool_is_refused_even_if_unchanged() {
    let first = load(&Table::new(Lookup::Key), HOTELS).unwrap().0;
    let pools: BTreeSet<String> = ["north", "south"].map(str::to_owned).into();
    let load = Load { previous: &first, pools: &pools, version: Version(9, 0), bytes: 0 };
    let problem = load.read(HOTELS.as_bytes()).unwrap_err().to_string();
    assert!(problem.contains("line 4: `h-3`: there is no pool `lake`"), "{problem}");
}

#[test]
fn table_comparison_counts_the_keys_moved_between_pools() {
    let old = load(&Table::new(Lookup::Key), HOTELS).unwrap().0;
    let new = load(&old, "h-118,lake\nwww.inn.example,=h-118\nh-2,south\nh-4,hold\n").unwrap().0;
    let moves = Moves::between(&old, &new, |_| None);
    assert_eq!((moves.compared, moves.moved()), (5, 4));
    let place = |name: &str| Some(name.to_owned());
    assert_eq!(moves.by_place[&(place("north"), place("lake"))], 2);
    assert_eq!(moves.by_place[&(place("lake"), None)], 1);
    assert_eq!(moves.by_place[&(None, place("hold"))], 1);
    let ranges = Table::new(Lookup::Order);
    let (old, new) =
        (load(&ranges, "a,north\nm,south\n").unwrap().0, load(&ranges, "a,north\nk,south\n").unwrap().0);
    let moves = Moves::between(&old, &new, |_| None);
    assert_eq!((moves.compared, moves.moved()), (3, 1));
}
