//! The tables that say in which pool a key lives: what `explain` says of them, and the confirmation of a file that has
//! lost most of its rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringway_proxy::{PoolByKey, PoolExplanation, RouteOptions, RoutingOptions, Unlisted};
use ringway_table::{DirectoryAnswer, KeyNumber, Lookup, Sharding};

use super::answer::AdminRefusal;
use super::api::{Explanation, LookupView, PlaceView, RowView, TableRowsView, UnlistedView};
use super::explain::percent_encode;
use super::{AdminSources, AdminState, CommitView, explain, pools};

/// Size of the rows in one response of `/v1/tables/{name}/rows`.
const ROWS_BYTES_MAX: usize = 8 << 20;

impl From<Lookup> for LookupView {
    fn from(lookup: Lookup) -> Self {
        match lookup {
            Lookup::Key => Self::default(),
            Lookup::Order => Self { order: Some("bytes".to_owned()), ..Self::default() },
            Lookup::Shard(Sharding { count, number }) => Self {
                shards: Some(count),
                hash: (number == KeyNumber::Murmur2).then(|| "murmur2".to_owned()),
                order: None,
            },
        }
    }
}

impl From<Unlisted> for UnlistedView {
    fn from(unlisted: Unlisted) -> Self {
        match unlisted {
            Unlisted::Refuse => Self::Refuse,
            Unlisted::Pool(pool) => Self::Pool(pool),
            Unlisted::Hash(pools) => Self::Hash(pools),
            Unlisted::Table(table) => Self::Table(table),
        }
    }
}

impl From<UnlistedView> for Unlisted {
    fn from(unlisted: UnlistedView) -> Self {
        match unlisted {
            UnlistedView::Refuse => Self::Refuse,
            UnlistedView::Pool(pool) => Self::Pool(pool),
            UnlistedView::Hash(pools) => Self::Hash(pools),
            UnlistedView::Table(table) => Self::Table(table),
        }
    }
}

impl From<&LookupView> for Lookup {
    fn from(LookupView { order, shards, hash }: &LookupView) -> Self {
        let number = if hash.is_some() { KeyNumber::Murmur2 } else { KeyNumber::Decimal };
        match shards {
            Some(count) => Self::Shard(Sharding { count: *count, number }),
            None if order.is_some() => Self::Order,
            None => Self::Key,
        }
    }
}

/// Explains in which pool each key is, and to which of its servers a request goes.
///
/// # Errors
/// A pool is not there any more.
pub(super) async fn explain_keys(
    state: &Arc<AdminState>,
    options: &RoutingOptions,
    route: &RouteOptions,
    by_key: &PoolByKey,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<Explanation>, AdminRefusal> {
    let (mut places, mut has_directory_failed) = (Vec::new(), false);
    for key in keys.iter().map(|key| route.hashed(key)) {
        let mut place = options.explain_pool(by_key, key);
        let table = place.table.as_ref().and_then(|table| options.tables.get(table));
        // A directory that hangs would delay each key of a long list.
        if let Some(directory) = table.and_then(|table| table.source.directory())
            && place.is_unread
            && !has_directory_failed
        {
            has_directory_failed = directory.answer(key).await == DirectoryAnswer::Failed;
            place = options.explain_pool(by_key, key);
        }
        places.push(place);
    }
    let lines = lines(&state.sources, &places).await;
    let mut states = BTreeMap::new();
    let mut explained = Vec::new();
    for (key, place) in keys.iter().zip(places) {
        let pool = place.pool.as_ref().filter(|pool| options.pools.contains_key(*pool));
        let state = match pool {
            None => state,
            Some(pool) => {
                if !states.contains_key(pool) {
                    states.insert(pool.clone(), pools::of_pool(state, pool).await?);
                }
                &states[pool]
            }
        };
        let map = state.sources.snapshot.load();
        let routing_state = state.routing_state(&map);
        // The servers of a pool share the keys by their main names.
        let mut explanation = match place.rows.as_slice() {
            [_, .., (main_name, _)] => Explanation {
                key: percent_encode(key),
                hashed: Some(percent_encode(main_name)),
                ..explain::explain(&map, &routing_state, None, main_name)
            },
            _ => explain::explain(&map, &routing_state, Some(route), key),
        };
        if pool.is_none() {
            (explanation.choice, explanation.substitute, explanation.why) = (None, None, refusal(&place));
        }
        explanation.place = Some(view(place, &lines));
        explained.push(explanation);
    }
    Ok(explained)
}

/// Says of each key that lives in another pool than `asked` that it does.
pub(super) fn note_other_pools(explained: &mut [Explanation], asked: &str) {
    for Explanation { place, why, .. } in explained {
        let pool = place.as_ref().and_then(|place| place.pool.as_deref());
        if pool.is_some_and(|pool| pool != asked) {
            why.push_str(&format!("; the key does not live in the pool `{asked}`"));
        }
    }
}

/// Why a key has no pool.
fn refusal(place: &PoolExplanation) -> String {
    if let Some(pool) = &place.pool {
        return format!("this proxy has no pool `{pool}`; requests get 503");
    }
    match (&place.table, place.target.is_some()) {
        (None, _) => "no pool fits the key; requests get 404".to_owned(),
        (Some(_), true) => "the key is on hold; requests wait, and get 503 after `hold.time`".to_owned(),
        (Some(table), false) if place.is_unread => {
            format!("the table `{table}` has not been read yet, or gives no response; requests get 503")
        }
        (Some(table), false) => format!("the table `{table}` has no row for the key; requests get 404"),
    }
}

/// A part of the rows that a table has in use.
///
/// # Errors
/// There is no such table.
pub(super) async fn rows(
    sources: &AdminSources,
    name: &str,
    after: u64,
) -> Result<TableRowsView, AdminRefusal> {
    let table = sources.tables.table(name).ok_or_else(|| unknown_table(name))?;
    let version = table.version().0;
    let after = usize::try_from(after).unwrap_or(usize::MAX);
    let rows = tokio::task::spawn_blocking(move || table.page(after, ROWS_BYTES_MAX)).await;
    let failed = |error: tokio::task::JoinError| {
        AdminRefusal::conflict("unreadable_table", error.to_string(), "try again")
    };
    Ok(TableRowsView { version, rows: rows.map_err(failed)? })
}

pub(super) fn unknown_table(name: &str) -> AdminRefusal {
    let detail = format!("there is no table `{name}`");
    AdminRefusal::not_found("unknown_table", detail, "`ringway status` shows the tables")
}

type Lines = BTreeMap<String, BTreeMap<Vec<u8>, usize>>;

/// The lines of all rows, by table.
async fn lines(sources: &AdminSources, places: &[PoolExplanation]) -> Lines {
    let mut rows: BTreeMap<String, BTreeSet<Vec<u8>>> = BTreeMap::new();
    for place in places {
        if let Some(table) = &place.table {
            rows.entry(table.clone()).or_default().extend(place.rows.iter().map(|(row, _)| row.clone()));
        }
    }
    rows.retain(|_, rows| !rows.is_empty());
    let tables = Arc::clone(&sources.tables);
    let find = move || {
        rows.into_iter()
            .filter_map(|(table, rows)| Some((table.clone(), tables.lines(&table, &rows)?)))
            .collect()
    };
    // Without the lines, the explanation is still right.
    tokio::task::spawn_blocking(find).await.unwrap_or_default()
}

fn view(place: PoolExplanation, lines: &Lines) -> PlaceView {
    let PoolExplanation { pool, table, rows, is_unread, .. } = place;
    let lines = table.as_ref().and_then(|table| lines.get(table));
    let row = |(key, target): (Vec<u8>, ringway_table::Target)| RowView {
        line: lines.and_then(|lines| lines.get(&key).copied()),
        key: String::from_utf8_lossy(&key).into_owned(),
        target: target.to_string(),
    };
    let has_no_file = lines.is_none() && !rows.is_empty();
    PlaceView { pool, table, rows: rows.into_iter().map(row).collect(), has_no_file, is_unread }
}

/// Uses the source of a table that has less than half of the rows. `None`: the digest names no table.
pub(super) async fn commit(
    sources: &AdminSources,
    digest: &str,
    by: &str,
) -> Option<Result<CommitView, AdminRefusal>> {
    let (result, digest) = (sources.tables.commit(digest).await?, digest.to_owned());
    Some(match result {
        Ok(()) => {
            tracing::info!(digest, by, "admin command: use the shorter table");
            Ok(CommitView { digest, orders: Vec::new(), replicas: None })
        }
        Err(problem) => Err(AdminRefusal::conflict(
            "outdated_table",
            problem,
            "`ringway status` has the digest of a table that waits",
        )),
    })
}
