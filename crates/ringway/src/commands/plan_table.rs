//! `ringway plan --table`: which keys another file of a table would move to another pool.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ringway_admin::api::{KeyReadingView, PoolsView, TableRowsView, TableView};
use ringway_admin::client::AdminClient;
use ringway_admin::text::table;
use ringway_config::TableFile;
use ringway_load::{KeyLines, KeysFile};
use ringway_proxy::{PoolByKey, RoutingOptions, TableOptions, TableSource, Unlisted};
use ringway_table::moves::{Moves, place};
use ringway_table::{Lookup, Rows, Table, Version, shown};
use serde::Serialize;

use crate::cli::PlanArgs;
use crate::commands::plan_requests::{RequestLog, RequestMoves};
use crate::commands::{print, print_json};
use crate::exit::Failure;

/// Stands for the place of a key that has no pool.
const UNLISTED: &str = "unlisted";

/// The result, which is the output of `--json`.
#[derive(Debug, Serialize)]
struct TablePlan {
    table: String,
    /// Number of keys, shards or ranges in the table or in the file.
    compared: usize,
    moved: usize,
    moves: Vec<KeyMoves>,
    /// The keys of `--keys` that move.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<KeyMove>,
    /// The lines of `--keys`, and those of them whose key moves.
    #[serde(skip_serializing_if = "Option::is_none")]
    requests: Option<RequestMoves>,
}

/// Keys that move from one pool to another.
#[derive(Debug, Serialize)]
struct KeyMoves {
    from: String,
    to: String,
    count: usize,
}

#[derive(Debug, Serialize)]
struct KeyMove {
    key: String,
    from: String,
    to: String,
}

/// Compares the rows that a proxy uses with a file on this machine.
///
/// # Errors
/// Exit code 2 if a file is wrong or there is no such table, 4 when the admin listener does not answer.
pub(super) async fn run(args: &PlanArgs, new: &str) -> Result<ExitCode, Failure> {
    let log = RequestLog::read(args)?;
    let mut admin = AdminClient::connect(&args.admin.admin).await?;
    let PoolsView { pools, tables, key_readings, .. } = admin.get("/v1/pools").await?;
    let pools: BTreeSet<String> = pools.into_iter().map(|pool| pool.name).collect();
    let (view, file) = find(&tables, new).map_err(Failure::bad_input)?;
    let TableView { name, lookup, .. } = view;
    if view.is_directory {
        return Err(Failure::bad_input(format!("`{name}` asks a directory, so it has no rows to compare")));
    }
    let routes = key_readings.iter().filter(|route| route.table.as_ref() == Some(name));
    let counts = log.map(|log| read_counts(&log, routes)).transpose()?;
    let old = rows_in_use(&mut admin, view).await?;
    let without_rows = without_rows(&mut admin, &tables, view).await?;
    let settings =
        TableFile { file: file.clone(), lookup: lookup.into(), unlisted: view.unlisted.clone().into() };
    let new = settings
        .load(&pools)
        .map_err(|problem| Failure::bad_input(format!("{}: {problem}", file.display())))?;
    let unlisted = |key: &[u8]| {
        let place = without_rows.explain_pool(&PoolByKey::Table(name.clone()), key);
        place.pool.or_else(|| place.target.map(|_| "hold".to_owned()))
    };
    let moves = Moves::between(&old, &new, unlisted);
    let name_of = |place: Option<&str>| place.unwrap_or(UNLISTED).to_owned();
    let mut moved_keys = BTreeMap::new();
    let mut requests = RequestMoves::default();
    for (key, count) in counts.iter().flatten() {
        let place = |table: &Table| {
            let place = place(table.find(key)).map(str::to_owned);
            name_of(place.or_else(|| unlisted(key)).as_deref())
        };
        let from = place(&old);
        let to = place(&new);
        requests.add(*count, from != to);
        if from != to {
            moved_keys.insert(key, (from, to));
        }
    }
    let by_place = moves.by_place.iter().map(|((from, to), count)| KeyMoves {
        from: name_of(from.as_deref()),
        to: name_of(to.as_deref()),
        count: *count,
    });
    let plan = TablePlan {
        table: name.clone(),
        compared: moves.compared,
        moved: moves.moved(),
        moves: by_place.collect(),
        keys: moved_keys.into_iter().map(|(key, (from, to))| KeyMove { key: shown(key), from, to }).collect(),
        requests: counts.is_some().then_some(requests),
    };
    if args.admin.json {
        print_json(&plan)?
    } else {
        print(&plan.render())?
    }
    Ok(ExitCode::SUCCESS)
}

/// The keys of a file, each with the number of its lines. A table's keys are any bytes, so a file that `ringway load`
/// refuses is taken as it is.
fn read_counts<'r>(
    log: &RequestLog<'_>,
    routes: impl Iterator<Item = &'r KeyReadingView>,
) -> Result<BTreeMap<Vec<u8>, u64>, Failure> {
    let bytes = &log.bytes;
    if KeysFile::parse(bytes.clone(), KeyLines::Literal).is_ok() {
        return Ok(log.counts(routes)?.into_iter().map(|(key, count)| (key.into_bytes(), count)).collect());
    }
    let mut counts = BTreeMap::new();
    for key in bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|key| !key.is_empty()) {
        *counts.entry(key.to_vec()).or_default() += 1;
    }
    Ok(counts)
}

/// Gets the rows that the proxy uses.
async fn rows_in_use(admin: &mut AdminClient, view: &TableView) -> Result<Table, Failure> {
    let (mut rows, mut version) = (Rows::default(), None);
    loop {
        let path = format!("/v1/tables/{}/rows?after={}", view.name, rows.len());
        let page: TableRowsView = admin.get(&path).await?;
        if *version.get_or_insert(page.version) != page.version {
            return Err(Failure::refused(format!("the table {} has just changed; try again", view.name)));
        }
        if page.rows.is_empty() {
            break;
        }
        for (key, target) in &page.rows {
            rows.add(key.as_bytes(), target)?;
        }
    }
    let lookup = Lookup::from(&view.lookup);
    if rows.is_empty() {
        return Ok(Table::new(lookup));
    }
    Ok(Table::of_rows(lookup, Version(1, 0), rows)?)
}

/// This table without its rows, and the tables where its unlisted keys are looked up.
async fn without_rows(
    admin: &mut AdminClient,
    tables: &[TableView],
    view: &TableView,
) -> Result<RoutingOptions, Failure> {
    let mut options = RoutingOptions::default();
    let mut next = Some(view);
    while let Some(view) = next.filter(|view| !options.tables.contains_key(&view.name)) {
        let source = TableSource::new((&view.lookup).into());
        let table = if options.tables.is_empty() {
            Table::of_rows(Lookup::Key, Version(1, 0), Rows::default())?
        } else {
            rows_in_use(admin, view).await?
        };
        drop(source.publish(table));
        let unlisted = Unlisted::from(view.unlisted.clone());
        next = match &unlisted {
            Unlisted::Table(other) => tables.iter().find(|table| table.name == *other),
            _ => None,
        };
        options.tables.insert(view.name.clone(), TableOptions { source, unlisted });
    }
    Ok(options)
}

/// The table that `[NAME=]FILE` is about, and the file.
fn find<'t>(tables: &'t [TableView], text: &str) -> Result<(&'t TableView, PathBuf), String> {
    let named = text.split_once('=');
    if let Some((name, file)) = named
        && let Some(table) = tables.iter().find(|table| table.name == name)
    {
        return Ok((table, file.into()));
    }
    let names = || tables.iter().map(|table| table.name.as_str()).collect::<Vec<_>>().join(", ");
    match (tables, named) {
        ([], _) => Err("this proxy has no table; `tables:` in its file adds one".to_owned()),
        // The name of a file may contain `=`.
        ([_], Some((name, _))) if !Path::new(text).exists() => {
            Err(format!("there is no table `{name}`; this proxy has {}", names()))
        }
        ([table], _) => Ok((table, text.into())),
        _ => Err(format!("write --table NAME=FILE with one of the tables {}", names())),
    }
}

impl TablePlan {
    fn render(&self) -> String {
        let Self { table: name, compared, moved, moves, keys, requests } = self;
        let mut out = format!("table {name}: {moved} of {compared} rows change their pool\n");
        if !moves.is_empty() {
            let rows: Vec<_> = moves
                .iter()
                .map(|KeyMoves { from, to, count }| [from.clone(), to.clone(), count.to_string()])
                .collect();
            out.push_str(&format!("\n{}", table(["from", "to", "rows"], &rows)));
        }
        if let Some(requests) = requests {
            out.push_str(&format!("\n{} of the given keys change their pool\n", keys.len()));
            out.push_str(&requests.share_text("change their pool"));
        }
        if !keys.is_empty() {
            let rows: Vec<_> = keys
                .iter()
                .map(|KeyMove { key, from, to }| [key.clone(), from.clone(), to.clone()])
                .collect();
            out.push_str(&format!("\n{}", table(["key", "from", "to"], &rows)));
        }
        out
    }
}
