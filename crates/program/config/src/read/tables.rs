//! `tables:` of a proxy: rows that say in which pool a key lives. Also `table:` of a route, and `pool: "pod-{key}"`.

mod check;

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_proxy::{PoolByKey, PoolPattern, PoolPatternError, Unlisted};
use ringway_table::numbers::SHARDS_MAX;
use ringway_table::{KeyNumber, Lookup, Sharding};
use ringway_table_source::{BearerToken, DirectoryOptions, HttpUrl, SharedSource};
use ringway_topology::ClusterName;

pub(super) use self::check::check;
use super::{client_tls, cluster, pools, sources};
use crate::problem::echo;
use crate::section::{Field, Section};
use crate::settings::{RowSource, TableSettings};

/// Largest number of tables.
const TABLES_MAX: usize = 64;
/// Largest number of pools for keys without a row.
const POOLS_MAX: usize = 1_024;

/// Largest number of members of ringway's store that a table names. A single one that answers is enough.
const STORE_URLS_MAX: usize = 16;
/// The settings that say where the rows are.
const SOURCES: [&str; 4] = ["file", "etcd", "store", "ask"];
/// The settings that only `ask` has.
const DIRECTORY_KEYS: [&str; 5] = ["fresh", "keep", "timeout", "memory", "token"];

const ROWS_BECAUSE: &str = "the rows of the table are there";
const TABLE_LINES: &str = "`NAME: { file: … }` lines";
const KEY_MISSING: &str = "requests whose keys have no row go there";

/// Reads all tables.
pub(super) fn read(root: &Section<'_>) -> BTreeMap<String, TableSettings> {
    let Some(field) = root.field("tables") else { return BTreeMap::new() };
    let entries = field.entries(TABLES_MAX, TABLE_LINES);
    let because = "routes, metrics and the web UI name the table";
    let tables = entries.iter().filter_map(|entry| {
        let name: ClusterName = cluster::name(&entry.name, because)?;
        Some((name.to_string(), table(&entry.value, root)?))
    });
    tables.collect()
}

fn table(field: &Field<'_>, root: &Section<'_>) -> Option<TableSettings> {
    let section =
        field.section(&[&SOURCES[..], &["key", "order", "unlisted", "tls"], &DIRECTORY_KEYS].concat())?;
    let rows = row_source(&section);
    let unlisted = section.field("unlisted").map_or(Some(Unlisted::Refuse), |field| unlisted(&field, root));
    Some(TableSettings { lookup: lookup(&section)?, rows: rows?, unlisted: unlisted? })
}

/// Reads the one setting of [`SOURCES`], and the settings that belong to it.
fn row_source(table: &Section<'_>) -> Option<RowSource> {
    let mut named = SOURCES.into_iter().filter_map(|key| Some((key, table.field(key)?)));
    let Some((key, field)) = named.next() else {
        table.required("file", "a file with `KEY,POOL` lines, or `etcd`, `store` or `ask`", ROWS_BECAUSE);
        return None;
    };
    let foreign: &[&str] = match key {
        "ask" => &["key", "order"],
        "store" => &DIRECTORY_KEYS,
        _ => &[&DIRECTORY_KEYS[..], &["tls"]].concat(),
    };
    let others = named.map(|(other, _)| other);
    for other in others.chain(foreign.iter().copied().filter(|other| table.field(other).is_some())) {
        table
            .refuse(other, format!("stands beside `{key}`"))
            .accepted("one of `file`, `etcd`, `store` and `ask`, with its own settings")
            .because("it would have no effect")
            .remedy("take one of them out");
    }
    match key {
        "file" => Some(RowSource::File(field.path()?.into())),
        "etcd" => etcd(&field).map(RowSource::Shared),
        "store" => store(&field, table).map(RowSource::Shared),
        _ => directory(&field, table).map(RowSource::Directory),
    }
}

fn etcd(field: &Field<'_>) -> Option<SharedSource> {
    let options = sources::etcd_options(field, ROWS_BECAUSE, "every key below it is a row")?;
    if !options.prefix.ends_with('/') {
        field
            .refuse(format!("the prefix `{}` does not end with `/`", echo(&options.prefix)))
            .accepted("a prefix like `/shops/`")
            .because("the proxies register under the prefix with `.proxies/` in place of its last `/`")
            .remedy("add the `/`");
        return None;
    }
    Some(SharedSource::Etcd(options))
}

/// Reads the URL of a value in ringway's store, or a list of its URLs at several members.
fn store(field: &Field<'_>, table: &Section<'_>) -> Option<SharedSource> {
    let accepted = "a URL like `http://10.0.0.1:7101/kv/shops`";
    let read = |field: &Field<'_>| field.parsed::<HttpUrl>(accepted, ROWS_BECAUSE);
    let urls: Vec<HttpUrl> = match field.is_list() {
        true => {
            field.non_empty_items(STORE_URLS_MAX, ROWS_BECAUSE).iter().map(read).collect::<Option<_>>()?
        }
        false => vec![read(field)?],
    };
    let path = &urls.first()?.path;
    if path.ends_with('/') || path.contains(['?', '{']) || urls.iter().any(|url| url.path != *path) {
        field
            .refuse("names no value, or several")
            .accepted(accepted)
            .because("all rows are in one value, and the URLs differ only in the member that is asked")
            .remedy("end each URL with the same key");
        return None;
    }
    let tls = client_tls::read(table, urls.iter().any(|url| url.endpoint.has_tls()));
    Some(SharedSource::Store(urls, tls))
}

fn directory(field: &Field<'_>, table: &Section<'_>) -> Option<DirectoryOptions> {
    const YEAR: Duration = Duration::from_secs(365 * 86_400);

    let accepted = "a URL like `\"http://10.4.0.5:8080/where/{key}\"`";
    let url: HttpUrl = field.parsed(accepted, "the directory responds with the name of the key's pool")?;
    if !url.has_key() {
        field
            .refuse("has no `{key}`")
            .accepted(accepted)
            .because("all keys would get the same response")
            .remedy("write `{key}` where the directory expects the key");
        return None;
    }
    let tls = client_tls::read(table, url.endpoint.has_tls());
    let mut options = DirectoryOptions::new(url, tls);
    let (limits, short) = (&mut options.limits, Duration::from_millis(10));
    table.time("keep", &mut limits.keep, Duration::from_secs(1)..=YEAR, "an older response is not used");
    limits.fresh = limits.fresh.min(limits.keep);
    table.time(
        "fresh",
        &mut limits.fresh,
        short..=limits.keep,
        "an older response is renewed until `keep` is over",
    );
    table.size(
        "memory",
        &mut limits.bytes,
        16 << 20..=64 << 30,
        "the responses for the least used keys are dropped",
    );
    table.time("timeout", &mut options.timeout, short..=Duration::from_secs(60), "new keys wait for so long");
    if let Some((text, _)) = table.text("token") {
        options.token = BearerToken::new(text);
        if options.token.is_none() {
            table
                .refuse("token", "is empty, or has spaces or other characters than ASCII")
                .accepted("one word")
                .because("the directory gets it in the header `Authorization: Bearer`")
                .remedy("write `token: ${DIRECTORY_TOKEN}`, and set this variable to the token alone");
        }
    }
    Some(options)
}

/// Reads `key: { mod: 1024 }`, or `order: bytes`.
fn lookup(table: &Section<'_>) -> Option<Lookup> {
    let because = "a row then has all keys from its own up to the next row's";
    let order = table.choice("order", &[("bytes", Lookup::Order)], because);
    let Some(key) = table.section("key", &["mod", "hash"]) else { return Some(order.unwrap_or_default()) };
    if order.is_some() {
        table
            .refuse("order", "stands beside `key`")
            .accepted("one of the two")
            .because("rows are either ranges of keys, or ranges of numbers")
            .remedy("take one of them out");
        return None;
    }
    let because = "without it, the key itself is the number";
    let number = key.choice("hash", &[("murmur2", KeyNumber::Murmur2)], because).unwrap_or_default();
    let because = "the remainder of the key's number is the shard, and rows name shards";
    key.required("mod", "the number of shards", because)?;
    let mut count = 0_u32;
    key.count("mod", &mut count, 1..=u64::from(SHARDS_MAX), because);
    (count > 0).then_some(Lookup::Shard(Sharding { count, number }))
}

/// Reads `refuse`, the name of a pool, `{ hash: [POOL] }` or `{ table: NAME }`.
fn unlisted(field: &Field<'_>, root: &Section<'_>) -> Option<Unlisted> {
    if !field.is_mapping() {
        return match field.text()? {
            "refuse" => Some(Unlisted::Refuse),
            _ => pools::known_name(field, root, "pool", KEY_MISSING).map(Unlisted::Pool),
        };
    }
    let section = field.section(&["hash", "table"])?;
    match (section.field("hash"), section.field("table")) {
        (Some(hash), None) => {
            let items = hash.non_empty_items(POOLS_MAX, KEY_MISSING);
            let names: Option<Vec<String>> =
                items.iter().map(|item| pools::known_name(item, root, "pool", KEY_MISSING)).collect();
            names.filter(|names| !names.is_empty()).map(Unlisted::Hash)
        }
        (None, Some(table)) => named(&table, root).map(Unlisted::Table),
        _ => {
            field
                .refuse("names no place for keys without a row, or two")
                .accepted("`refuse`, a pool, `{ hash: [POOL, …] }` or `{ table: NAME }`")
                .because(KEY_MISSING)
                .remedy("write one of them");
            None
        }
    }
}

/// Reads the name of a table. `None` if there is no such table.
fn named(field: &Field<'_>, root: &Section<'_>) -> Option<String> {
    pools::known_name(field, root, "table", "its rows say in which pool a key lives")
}

/// Reads `table: NAME` or `pool: "pod-{key}"` of a route. `Some(None)`: the pool does not depend on the key. `None`: the
/// value is wrong.
pub(super) fn of_route(route: &Section<'_>, root: &Section<'_>) -> Option<Option<PoolByKey>> {
    let pool = route.field("pool");
    if let Some(table) = route.field("table") {
        if pool.is_some() {
            route
                .refuse("table", "stands beside `pool`")
                .accepted("one of the two")
                .because("either the key or the route decides which pool gets a request")
                .remedy("take one of them out");
            return None;
        }
        return named(&table, root).map(PoolByKey::Table).map(Some);
    }
    let Some(pool) = pool else { return Some(None) };
    let Some(text) = pool.text().filter(|text| text.contains("{key}")) else { return Some(None) };
    let because = "the key of a request then names the pool, and no pool that does not fit can be reached";
    let pattern: PoolPattern = match text.parse() {
        Ok(pattern) => pattern,
        Err(PoolPatternError) => {
            pool.refuse(format!("`{}` is no pattern for pools", echo(text)))
                .accepted("`{key}` once, with other text beside it, as in `pod-{key}`")
                .because(because)
                .remedy("give the pools a common beginning, or name the pool of each key in a table");
            return None;
        }
    };
    let pools = root.field("pools").filter(Field::is_mapping);
    let pools = pools.map(|pools| pools.entries(POOLS_MAX, "")).unwrap_or_default();
    if !pools.iter().any(|entry| entry.name.text().is_some_and(|name| pattern.fits(name))) {
        pool.refuse(format!("no pool fits `{}`", echo(text)))
            .accepted("a pattern that at least one pool fits")
            .because("every request of the route would get 404")
            .remedy("correct the pattern, or add the pools to `pools`");
        return None;
    }
    Some(Some(PoolByKey::Pattern(pattern)))
}

/// Refuses a key that the proxy makes itself.
pub(super) fn refuse_sticky_cookie(route: &Section<'_>) {
    route
        .refuse("key", "`sticky_cookie` cannot decide about the pool")
        .accepted("a key that clients send, as in `key: { header: X-Customer }`")
        .because("the proxy makes the cookie, so no table and no pool has it")
        .remedy("take `sticky_cookie` out");
}
