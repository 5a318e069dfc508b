//! Checks the tables against the routes and pools, and the files of the tables.

use std::collections::{BTreeMap, BTreeSet};

use ringway_proxy::{PoolByKey, RouteOptions, RoutingOptions, Unlisted};

use super::{POOLS_MAX, TABLE_LINES, TABLES_MAX};
use crate::problem::echo;
use crate::section::{Field, Section};
use crate::settings::{RowSource, TableSettings};
use crate::table_file::{RouteKeys, TableFile};

const ROWS: &str = "lines like `shop-812,pod-2`, with pools of this file";

/// Checks that each table is used, and that unlisted keys are not passed on in a circle.
pub(in crate::read) fn check(
    root: &Section<'_>,
    tables: &BTreeMap<String, TableSettings>,
    routing: &RoutingOptions,
) {
    let Some(section) = root.field("tables").filter(|_| !tables.is_empty()) else { return };
    let next = |name: &str| match &tables.get(name)?.unlisted {
        Unlisted::Table(other) => Some(other.as_str()),
        _ => None,
    };
    let of_routes = routing.routes.iter().filter_map(table_of);
    let used: Vec<&str> = of_routes.chain(tables.keys().filter_map(|name| next(name))).collect();
    let pools = root.field("pools").filter(Field::is_mapping);
    let pools = pools.map(|pools| pools.entries(POOLS_MAX, "")).unwrap_or_default();
    if let Some(hold) = pools.iter().find(|pool| pool.name.text() == Some("hold")) {
        hold.name
            .refuse("`hold` cannot be the name of a pool if there are tables")
            .accepted("any other name")
            .because("a row like `shop-812,hold` says that the key has no pool at present")
            .remedy("rename the pool");
    }
    let pools: BTreeSet<String> =
        pools.iter().filter_map(|pool| Some(pool.name.text()?.to_owned())).collect();
    for entry in section.entries(TABLES_MAX, TABLE_LINES) {
        let Some(name) = entry.name.text().filter(|name| tables.contains_key(*name)) else { continue };
        let mut later = std::iter::successors(next(name), |name| next(name)).take(tables.len());
        if later.any(|later| later == name) {
            entry
                .value
                .refuse("the tables for unlisted keys lead in a circle")
                .accepted("a last table that refuses unlisted keys, or names pools for them")
                .because("a key that no table lists would have no end of its search")
                .remedy("change `unlisted` of one of the tables");
            return;
        }
        if let RowSource::File(path) = &tables[name].rows
            && root.reads_tables()
        {
            let reaches_table = |first: &str| {
                std::iter::successors(Some(first), |name| next(name)).take(tables.len()).any(|it| it == name)
            };
            let routes = routing.routes.iter().filter(|route| table_of(route).is_some_and(reaches_table));
            let keys = routes.map(|route| RouteKeys { source: &route.key, is_part: route.part.is_some() });
            check_file(&entry.value, &tables[name].of_file(path), &pools, &keys.collect::<Vec<_>>());
        }
        if !used.contains(&name) {
            entry
                .name
                .warn(format!("no route names the table `{name}`"))
                .accepted("a route with `table:` for each table")
                .because("the table is read, and decides about no request")
                .remedy(format!("write `table: {name}` into a route, or take the table out"));
        }
    }
}

/// The table that a route names.
fn table_of(route: &RouteOptions) -> Option<&str> {
    match &route.policy.pool_by_key {
        Some(PoolByKey::Table(name)) => Some(name),
        _ => None,
    }
}

/// Checks the file of a table that these routes reach.
fn check_file(table: &Field<'_>, settings: &TableFile, pools: &BTreeSet<String>, routes: &[RouteKeys<'_>]) {
    let file = echo(&settings.file.to_string_lossy());
    let is_too_long = settings.is_too_long();
    // Only a warning, because another program may write the file later.
    if !is_too_long && let Err(problem) = settings.open() {
        table
            .warn(format!("`{file}` cannot be read: {problem}"))
            .accepted(ROWS)
            .because("requests get 503 until the table has been read")
            .remedy("check the name and the permissions");
    } else if let Err(problem) = settings.load(pools) {
        table
            .refuse(format!("`{file}`: {problem}"))
            .accepted(ROWS)
            .because(
                "a proxy that starts with the file responds with 503, and a running one keeps its last rows",
            )
            .remedy(match is_too_long {
                true => "remove further columns, or split the table and join the parts with `unlisted`",
                false => "correct the file",
            });
    } else if let Some(doubts) = settings.doubts(pools, routes) {
        let because = "requests that a row does not match are treated as `unlisted` says, without an error";
        for doubt in doubts.listed {
            table
                .warn(format!("`{file}`: line {}: {}", doubt.line, doubt.cause))
                .accepted(ROWS)
                .because(because)
                .remedy(doubt.remedy);
        }
        if doubts.unlisted_count > 0 {
            table
                .warn(format!("`{file}`: further lines with a warning: {}", doubts.unlisted_count))
                .accepted(ROWS)
                .because(because)
                .remedy("correct the lines above, and check again");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::TABLE_BYTES_MAX;

    const BY_HOST: &str = "tables: { t: { file: FILE } }\nroutes: [{ key: { host: true }, table: t }]";

    /// The messages about the file, or its errors.
    fn check(settings: &str, file: &tempfile::NamedTempFile) -> Result<Vec<String>, String> {
        let config = tempfile::NamedTempFile::new().unwrap();
        let settings = settings.replace("FILE", &file.path().to_string_lossy());
        let pools = "pools: { north: [\"127.0.0.1:1\"], south: [\"127.0.0.1:2\"] }";
        std::fs::write(
            config.path(),
            format!("listen: {{ data: \"127.0.0.1:8080\" }}\n{pools}\n{settings}\n"),
        )
        .unwrap();
        let warnings = crate::load(config.path()).map_err(|problems| problems.to_string())?.warnings;
        Ok(warnings
            .iter()
            .filter_map(|warning| Some(warning.message.split_once("`: ")?.1.to_owned()))
            .filter(|it| it.contains("line"))
            .collect())
    }

    fn warnings(settings: &str, rows: &str) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), rows).unwrap();
        check(settings, &file).unwrap()
    }

    #[test]
    fn each_row_that_no_request_can_match_gets_a_warning() {
        let rows = "acme.example north;\ndefault south;\n.globex.example south;\nB.example south;\nH-1 north;\nc =H-1;\n";
        assert_eq!(
            warnings(BY_HOST, rows),
            [
                "line 2: the key `default` is an ordinary key, and no default as in nginx",
                "line 3: the key `.globex.example` is compared as it is, and is no pattern",
                "line 4: no request has the key `B.example`: a host is read in lower case",
            ]
        );
    }

    #[test]
    fn warnings_beyond_ten_are_counted() {
        let found = warnings(BY_HOST, &(0..25).map(|n| format!("H{n},north\n")).collect::<String>());
        assert_eq!((found.len(), found[10].as_str()), (11, "further lines with a warning: 15"));
    }

    #[test]
    fn keys_are_checked_against_all_routes_that_reach_the_table() {
        let tables = "tables: { t: { file: FILE }, first: { file: absent.csv, unlisted: { table: t } } }";
        let by_host = "{ key: { host: true }, table: first }";
        let by_header = "{ match: { path: /a }, key: { header: X-T }, table: t }";
        assert_eq!(warnings(&format!("{tables}\nroutes: [{by_host}]"), "A,north\n").len(), 1);
        assert_eq!(warnings(&format!("{tables}\nroutes: [{by_header}, {by_host}]"), "A,north\n"), [""; 0]);
    }

    #[test]
    fn bounds_and_shards_are_not_checked_as_keys() {
        let ranges = BY_HOST.replace("FILE", "FILE, order: bytes");
        assert_eq!(warnings(&ranges, "A,north\n~,south\n"), [""; 0]);
        let (shards, rows) =
            (BY_HOST.replace("FILE", "FILE, key: { mod: 2 }"), "n,pool,note\n0,north,\n1,south,\n");
        assert_eq!((warnings(&shards, rows).len(), warnings(BY_HOST, rows).len()), (0, 1));
    }

    #[test]
    fn table_file_above_its_size_limit_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(TABLE_BYTES_MAX + 1).unwrap();
        let problem = check(BY_HOST, &file).unwrap_err();
        assert!(
            problem.contains("error") && problem.contains("is longer than 1073741824 bytes"),
            "{problem}"
        );
    }
}
