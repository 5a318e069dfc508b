use super::*;
use crate::numbers::KeyNumber;

fn rows(all: &[(&str, &str)]) -> Rows {
    let mut rows = Rows::default();
    all.iter().for_each(|(key, target)| rows.add(key.as_bytes(), target).unwrap());
    rows
}

fn table(lookup: Lookup, all: &[(&str, &str)]) -> Result<Table, String> {
    Table::of_rows(lookup, Version(1, 0), rows(all)).map_err(|problem| problem.to_string())
}

fn find(table: &Table, key: &str) -> Option<String> {
    table.find(key.as_bytes()).map(|found| found.target.to_string())
}

fn change(table: &Table, version: u64, changed: &[(&str, Option<&str>)]) -> Result<Table, TableProblem> {
    let changed = changed
        .iter()
        .map(|(key, target)| (key.as_bytes().into(), target.map(|target| target.parse().unwrap())));
    table.apply(Update::Rows { version: Version(version, 0), changed: changed.collect() })
}

#[test]
fn alias_of_a_key_is_routed_like_the_key() {
    let table = table(
        Lookup::Key,
        &[
            ("www.inn.example", "=h-118"),
            ("h-118", "north"),
            ("inn.example", "=www.inn.example"),
            ("h-2", "hold"),
        ],
    )
    .unwrap();
    assert_eq!(table.check_names(), Ok(()));
    for key in ["h-118", "www.inn.example", "inn.example"] {
        assert_eq!(find(&table, key).as_deref(), Some("north"), "{key}");
        assert_eq!(table.find(key.as_bytes()).unwrap().row, b"h-118");
    }
    assert_eq!(find(&table, "h-2").as_deref(), Some("hold"));
    assert_eq!(find(&table, "H-118"), None);
    let after = change(&table, 2, &[("h-118", Some("lake"))]).unwrap();
    assert_eq!(find(&after, "inn.example").as_deref(), Some("lake"));
    assert_eq!(find(&table, "inn.example").as_deref(), Some("north"), "a published table does not change");
    assert_eq!(after.row(b"inn.example").unwrap().1.to_string(), "=www.inn.example");
    assert_eq!(after.pools(), ["lake"]);
}

#[test]
fn circular_or_dangling_aliases_are_refused() {
    let chain = [("a", "=b"), ("b", "=c"), ("c", "=d"), ("d", "=e"), ("e", "=f"), ("f", "p")];
    for (rows, cause) in [
        (&[("a", "=b"), ("b", "=a")][..], "the names lead in a circle: `a` → `b` → `a`"),
        (&[("a", "=a")], "in a circle: `a` → `a`"),
        (&[("a", "=b")], "another name of `b`, which has no row"),
        (&chain, "more than 4 other names"),
    ] {
        let table = table(Lookup::Key, rows).unwrap();
        assert_eq!(find(&table, "a"), None);
        let problem = table.check_names().unwrap_err().to_string();
        assert!(problem.contains(cause), "{rows:?}: {problem}");
    }
    assert_eq!(find(&table(Lookup::Key, &chain).unwrap(), "b").as_deref(), Some("p"));
}

#[test]
fn outdated_update_of_a_table_is_refused() {
    let table = table(Lookup::Key, &[("a", "p")]).unwrap();
    let newer = change(&table, 5, &[("a", Some("hold")), ("b", Some("q"))]).unwrap();
    assert_eq!((newer.len(), newer.version()), (2, Version(5, 0)));
    for version in [4, 5] {
        let problem = change(&newer, version, &[("a", Some("p"))]).unwrap_err();
        assert_eq!(problem, TableProblem::Outdated(Version(version, 0)));
    }
    let whole = Update::Whole { version: Version(4, 0), rows: rows(&[("a", "p")]) };
    assert!(newer.apply(whole).is_err());
}

#[test]
fn unused_targets_are_removed_from_a_routing_table() {
    let mut table = table(Lookup::Key, &[("a", "p"), ("b", "q")]).unwrap();
    for n in 2..100 {
        table = change(&table, n, &[("a", Some(&format!("hold p q 500 mover-{n}")))]).unwrap();
    }
    assert_eq!(table.targets().len(), 3);
}

#[test]
fn key_ranges_of_a_table_are_ordered_by_bytes() {
    let clubs = table(Lookup::Order, &[("e", "s2"), ("a", "s1")]).unwrap();
    for (key, pool) in [
        ("dz", Some("s1")),
        ("a", Some("s1")),
        ("e", Some("s2")),
        ("émile", Some("s2")),
        ("E", None),
        ("", None),
    ] {
        assert_eq!(find(&clubs, key).as_deref(), pool, "{key}");
    }
    assert!(table(Lookup::Order, &[("a", "p"), ("a", "q")]).unwrap_err().contains("two rows"));
    assert!(table(Lookup::Order, &[("a", "=b")]).unwrap_err().contains("cannot be another name"));
    let changed = change(&clubs, 2, &[("c", Some("s3"))]).unwrap();
    assert_eq!(find(&changed, "dz").as_deref(), Some("s3"));
}

#[test]
fn shard_table_maps_each_key_to_the_row_of_its_shard() {
    let lookup = Lookup::Shard(crate::Sharding { count: 1_024, number: KeyNumber::Decimal });
    let shards = table(lookup, &[("0-511", "s1"), ("512-1023", "s2")]).unwrap();
    assert_eq!(find(&shards, "1024").as_deref(), Some("s1"));
    assert_eq!(find(&shards, "615").as_deref(), Some("s2"));
    assert_eq!(find(&shards, "x"), None);
    assert!(change(&shards, 2, &[("0-511", None)]).is_err(), "half of the shards would have no row");
    let changed = change(&shards, 2, &[("0-511", None), ("0-510", Some("s1")), ("511", Some("s3"))]).unwrap();
    assert_eq!(find(&changed, "511").as_deref(), Some("s3"));
}

#[test]
fn list_of_changed_table_rows_stays_short_after_many_updates() {
    let mut all = Rows::default();
    (0..10_000).for_each(|n| all.add(format!("k{n}").as_bytes(), "p").unwrap());
    let mut table = Table::of_rows(Lookup::Key, Version(1, 0), all).unwrap();
    for round in 0..10_u64 {
        let changed = (0..1_000_u64).map(|n| {
            let key = format!("k{}", n + round * 1_000).into_bytes().into_boxed_slice();
            (key, (n % 2 == 0).then(|| Target::Pool("q".into())))
        });
        let update = Update::Rows { version: Version(2 + round, 0), changed: changed.collect() };
        table = table.apply(update).unwrap();
        let beside = table.keyed().unwrap().1.rows().len();
        assert!(beside <= CHANGED_MIN + 1_000, "{beside} rows beside the table");
    }
    assert_eq!(table.len(), 5_000);
    assert_eq!((find(&table, "k9998").as_deref(), find(&table, "k9999")), (Some("q"), None));
}
