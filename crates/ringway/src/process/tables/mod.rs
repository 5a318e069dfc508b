//! The tables of a proxy, which say in which pool a key lives. Each is followed beside the workers, which only take over the
//! finished table. [`file`](mod@file) follows files, and [`ringway_table_source`] the other sources.

mod file;
mod in_place;
mod inherited;
mod metrics;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use ringway_admin::TableSet;
use ringway_admin::api::{FindingView, MissingPoolView, TableView};
use ringway_backends::StateFile;
use ringway_config::{RowSource, TableSettings};
use ringway_proxy::{Directory, RoutingOptions, TableOptions, TableSource, Unlisted};
use ringway_table::{LoadCounts, Lookup, RowSummary, Table, Version};
use ringway_table_source::{AskedTable, SharedTable, TableContext, TableRules, TableStatus};
use tokio::runtime::Handle;

use self::file::FileTable;
pub(crate) use self::inherited::InheritedRows;

/// Longest wait for the first rows of new tables. A million rows in a file take less than a second.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait of a proxy that stops for the answers to writes that it has given up.
const STOP_WAIT_MAX: Duration = Duration::from_secs(2);

/// The tables of a proxy.
pub(crate) struct Tables {
    running: Mutex<BTreeMap<String, RunningTable>>,
    /// The predecessor's rows by table, until the first [`Tables::prepare`] has ended.
    inherited: Mutex<BTreeMap<String, InheritedRows>>,
    /// For each table with movable rows: the routes whose requests it has counted since the start. `None` before the first
    /// configuration.
    counted_routes: Mutex<Option<RoutesByTable>>,
    context: TableContext,
    /// Keeps the number of rows of each table for the next start.
    state: StateFile,
}

type RoutesByTable = BTreeMap<String, BTreeSet<String>>;

/// A table and what follows its source. That ends with the last clone.
#[derive(Clone)]
struct RunningTable {
    settings: TableSettings,
    follower: TableFollower,
}

#[derive(Clone)]
enum TableFollower {
    File(FileTable),
    Shared(SharedTable),
    Directory(AskedTable),
}

/// The tables of a configuration that is not in use yet.
pub(super) struct PreparedTables {
    tables: BTreeMap<String, RunningTable>,
    pools: Arc<BTreeSet<String>>,
    /// For each of `tables`, those that routes ask before it.
    tables_before: Vec<Vec<TableSource>>,
    /// For each table with movable rows, the routes that ask it.
    routes: RoutesByTable,
    /// Why tables cannot be used.
    pub(super) problems: Vec<String>,
}

impl PreparedTables {
    /// Puts the tables into the options of the data plane.
    pub(super) fn add_to(&mut self, routing: &mut RoutingOptions) {
        let options = self.tables.iter().map(|(name, table)| {
            let (source, unlisted) = (table.source().clone(), table.settings.unlisted.clone());
            (name.clone(), TableOptions { source, unlisted })
        });
        routing.tables = options.collect();
        self.tables_before = self.tables.keys().map(|name| routing.tables_before(name)).collect();
        for (name, table) in &self.tables {
            if matches!(table.follower, TableFollower::Shared(_)) {
                self.routes.insert(name.clone(), routing.routes_of_table(name));
            }
        }
    }
}

impl Tables {
    /// No tables yet.
    pub(super) fn new(context: TableContext, state: StateFile) -> Self {
        Self {
            running: Mutex::default(),
            inherited: Mutex::default(),
            counted_routes: Mutex::default(),
            context,
            state,
        }
    }

    /// Gives the state the present number of rows and the waiting file of each table. A table without rows in use keeps its last number.
    pub(super) fn record_rows(&self) {
        for (name, table) in self.running().iter() {
            if has_comparable_rows(&table.settings) && table.is_read() {
                self.state.set_table_rows(name, table.rows());
            }
            if let TableFollower::File(file) = &table.follower {
                self.state.set_waiting_file(name, file.status().waiting);
            }
        }
    }

    /// A warning for each table whose first rows wait for a commit.
    pub(super) fn without_rows(&self) -> Vec<String> {
        let running = self.running();
        let waiting = running.iter().filter(|(_, table)| table.awaits_first_commit());
        waiting
            .filter_map(|(name, table)| Some(format!("tables.{name}: {}", table.status().problem?)))
            .collect()
    }

    /// The number of rows that a table's first rows are compared with. A reload compares with the table in use instead.
    fn recorded_rows(&self, name: &str, settings: &TableSettings, in_use: Option<&RunningTable>) -> usize {
        if !has_comparable_rows(settings) || in_use.is_some_and(RunningTable::is_read) {
            return 0;
        }
        self.state.table_rows(name).unwrap_or(0)
    }

    /// The rows of all directories, for a successor. *Cost*: grows with the rows, so call this on a blocking thread.
    pub(super) fn directory_rows(&self) -> BTreeMap<String, InheritedRows> {
        let running = self.running().clone();
        let mut all = BTreeMap::new();
        for (name, table) in running {
            if let (Some(directory), RowSource::Directory(options)) =
                (table.source().directory(), &table.settings.rows)
            {
                all.insert(name, InheritedRows::of(directory, options));
            }
        }
        all
    }

    /// Lets the directories of the first configuration begin with these rows.
    pub(super) fn inherit(&self, rows: BTreeMap<String, InheritedRows>) {
        *self.inherited() = rows;
    }

    /// Reads the tables that are new, and checks that the others fit the pools. Call this on a blocking thread of a runtime.
    /// It takes [`FIRST_READ_TIMEOUT`] at most.
    pub(super) fn prepare(
        &self,
        tables: BTreeMap<String, TableSettings>,
        pools: BTreeSet<String>,
    ) -> PreparedTables {
        let running = self.running().clone();
        let pools = Arc::new(pools);
        let (mut prepared, mut new, mut problems) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (name, settings) in tables {
            let is_same = |table: &&RunningTable| {
                (&table.settings.rows, table.settings.lookup) == (&settings.rows, settings.lookup)
            };
            let follower = match running.get(&name).filter(is_same) {
                Some(table) => {
                    problems.extend(table.missing_pool(&pools).map(|pool| {
                        format!(
                            "tables.{name}: rows name the pool `{pool}`, which is not in the file any more"
                        )
                    }));
                    Ok(table.follower.clone())
                }
                None => self
                    .start(&name, &settings, &pools, running.get(&name))
                    .inspect(|_| new.push(name.clone())),
            };
            match follower {
                Ok(follower) => drop(prepared.insert(name, RunningTable { settings, follower })),
                Err(error) => problems.push(format!("tables.{name}: {error}")),
            }
        }
        self.inherited().clear();
        let first_readings = join_all(new.iter().map(|name| prepared[name].first_reading()));
        // A table that is late has no rows below.
        let _ = Handle::current()
            .block_on(async { tokio::time::timeout(FIRST_READ_TIMEOUT, first_readings).await });
        for name in new {
            let problem = prepared[&name].problem_as_new(running.get(&name));
            problems.extend(problem.map(|problem| format!("tables.{name}: {problem}")));
        }
        PreparedTables {
            tables: prepared,
            pools,
            tables_before: Vec::new(),
            routes: BTreeMap::new(),
            problems,
        }
    }

    fn start(
        &self,
        name: &str,
        settings: &TableSettings,
        pools: &Arc<BTreeSet<String>>,
        in_use: Option<&RunningTable>,
    ) -> anyhow::Result<TableFollower> {
        let recorded_rows = self.recorded_rows(name, settings, in_use);
        let recorded =
            file::RecordedTable { rows: recorded_rows, waiting_file: self.state.waiting_file(name) };
        let name = name.to_owned();
        Ok(match &settings.rows {
            RowSource::File(path) => TableFollower::File(FileTable::start(
                name,
                settings.of_file(path),
                Arc::clone(pools),
                recorded,
            )?),
            RowSource::Directory(options) => {
                TableFollower::Directory(match in_use.map(|table| &table.follower) {
                    Some(TableFollower::Directory(table)) => {
                        table.start_successor(options.clone(), Arc::clone(pools))
                    }
                    _ => {
                        let inherited = self.inherited().remove(&name);
                        let rows = inherited.map(|rows| rows.into_rows(options)).unwrap_or_default();
                        AskedTable::start_with_rows(name, options.clone(), Arc::clone(pools), rows)
                    }
                })
            }
            RowSource::Shared(source) => {
                let context = self.context.clone();
                let rules = rules(settings, pools, recorded_rows);
                TableFollower::Shared(SharedTable::start(
                    name,
                    source.clone(),
                    settings.lookup,
                    rules,
                    context,
                )?)
            }
        })
    }

    /// Uses these tables from now on, and closes all others. The data plane must have their options.
    pub(super) fn set(&self, prepared: PreparedTables) {
        let PreparedTables { tables, pools, tables_before, routes, .. } = prepared;
        let uncounted = self.update_counted_routes(routes);
        tables
            .values()
            .zip(tables_before)
            .for_each(|(table, before)| table.source().set_tables_before(&before));
        for (name, RunningTable { settings, follower }) in &tables {
            match (follower, &settings.rows) {
                (TableFollower::File(table), RowSource::File(path)) => {
                    table.configure(settings.of_file(path), Arc::clone(&pools));
                }
                (TableFollower::Shared(table), _) => {
                    let rules = rules(settings, &pools, self.recorded_rows(name, settings, None));
                    table.configure(TableRules { has_uncounted_requests: uncounted.contains(name), ..rules });
                }
                (TableFollower::Directory(table), _) => table.set_pools(Arc::clone(&pools)),
                (TableFollower::File(_), _) => {}
            }
            if let (Some(in_use), RowSource::Shared(source), TableFollower::Shared(table)) =
                (self.shared(name), &settings.rows, follower)
            {
                in_use.set_successor(source.clone());
                in_use.hand_over(table.clone());
            }
        }
        *self.running() = tables;
        self.record_rows();
    }

    /// Takes the routes of a new configuration. Returns the tables that have not counted all requests of their routes.
    fn update_counted_routes(&self, routes: RoutesByTable) -> BTreeSet<String> {
        let mut counted = self.counted_routes.lock().unwrap_or_else(PoisonError::into_inner);
        let before = counted.take().unwrap_or_else(|| routes.clone());
        let mut after = BTreeMap::new();
        let mut uncounted = BTreeSet::new();
        for (table, asking) in routes {
            let counted_before = before.get(&table).cloned().unwrap_or_default();
            if !asking.is_subset(&counted_before) {
                uncounted.insert(table.clone());
            }
            after.insert(table, &asking & &counted_before);
        }
        *counted = Some(after);
        uncounted
    }

    /// Takes this proxy out of the registries of its tables. The data plane must have ended.
    pub(super) async fn stop(&self) {
        let names: Vec<String> = self.running().keys().cloned().collect();
        let shared: Vec<_> = names.iter().filter_map(|name| self.shared(name)).collect();
        join_all(shared.iter().map(|table| table.stop(STOP_WAIT_MAX))).await;
    }

    fn inherited(&self) -> MutexGuard<'_, BTreeMap<String, InheritedRows>> {
        self.inherited.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, RunningTable>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TableSet for Tables {
    fn table(&self, name: &str) -> Option<Arc<Table>> {
        self.running().get(name).map(|table| table.source().table())
    }

    fn shared(&self, name: &str) -> Option<SharedTable> {
        match &self.running().get(name)?.follower {
            TableFollower::Shared(table) => Some(table.clone()),
            TableFollower::File(_) | TableFollower::Directory(_) => None,
        }
    }

    fn views(&self) -> Vec<TableView> {
        self.running().iter().map(|(name, table)| table.view(name)).collect()
    }

    fn commit<'c>(&'c self, digest: &'c str) -> BoxFuture<'c, Option<Result<(), String>>> {
        Box::pin(async move {
            let (name, _) = digest.rsplit_once('-')?;
            let follower = self.running().get(name)?.follower.clone();
            let result = match follower {
                TableFollower::File(table) => table.commit(digest).await,
                TableFollower::Shared(table) if table.commit(digest.to_owned()).await => Ok(()),
                _ => Err("the table has changed; see `ringway status`".to_owned()),
            };
            self.record_rows();
            self.state.save().await;
            Some(result)
        })
    }

    fn lines(&self, table: &str, rows: &BTreeSet<Vec<u8>>) -> Option<BTreeMap<Vec<u8>, usize>> {
        let table = self.running().get(table).cloned()?;
        let RowSource::File(path) = &table.settings.rows else { return None };
        Some(file::lines(&table.settings.of_file(path), &table.source().table(), rows))
    }
}

fn rules(settings: &TableSettings, pools: &Arc<BTreeSet<String>>, recorded_rows: usize) -> TableRules {
    TableRules {
        pools: Arc::clone(pools),
        refuses_unlisted: settings.unlisted == Unlisted::Refuse,
        recorded_rows,
        has_uncounted_requests: false,
    }
}

/// Whether fewer rows mean lost keys. Fewer rows can have the same shards, and a directory is asked for each key.
fn has_comparable_rows(settings: &TableSettings) -> bool {
    !matches!(settings.lookup, Lookup::Shard(_)) && !matches!(settings.rows, RowSource::Directory(_))
}

impl RunningTable {
    fn source(&self) -> &TableSource {
        match &self.follower {
            TableFollower::File(table) => &table.source,
            TableFollower::Shared(table) => table.source(),
            TableFollower::Directory(table) => table.source(),
        }
    }

    fn status(&self) -> TableStatus {
        match &self.follower {
            TableFollower::File(table) => table.status(),
            TableFollower::Shared(table) => table.status(),
            TableFollower::Directory(table) => table.status(),
        }
    }

    /// Whether rows of a file or of a shared source are in use.
    fn is_read(&self) -> bool {
        self.source().table().version() != Version::default()
    }

    fn awaits_first_commit(&self) -> bool {
        !self.is_read() && self.status().waiting.is_some()
    }

    /// Number of rows in use, or of keys whose pool a directory has named.
    fn rows(&self) -> usize {
        self.source().directory().map_or_else(|| self.source().table().len(), Directory::known_keys)
    }

    async fn first_reading(&self) {
        match &self.follower {
            TableFollower::File(table) => table.first_reading().await,
            TableFollower::Shared(table) => table.first_reading().await,
            TableFollower::Directory(_) => {}
        }
    }

    /// Why this table, which has just been started, cannot replace the one in use.
    fn problem_as_new(&self, in_use: Option<&Self>) -> Option<String> {
        let (after, source) = (self.source().table(), &self.settings.rows);
        // The requests that a table holds would get 503 when it is closed.
        if let Some(TableStatus { problem: None, holds, .. }) = in_use.map(Self::status)
            && let Some(hold) = holds.first()
        {
            return Some(format!("{hold}; reload after that move"));
        }
        if self.source().directory().is_some() {
            return None;
        }
        // Only a table in use can get its commit.
        if in_use.is_none() && self.awaits_first_commit() {
            return None;
        }
        if !self.is_read() {
            return Some(self.status().problem.unwrap_or_else(|| format!("{source} is not read yet")));
        }
        let (before, old_source) = in_use.map(|table| (table.source().table(), &table.settings.rows))?;
        let counts = LoadCounts { before: before.len(), after: after.len(), changed: 0 };
        // Shards have a row for each key in any source.
        let is_comparable = before.lookup() == after.lookup() && !matches!(after.lookup(), Lookup::Shard(_));
        (is_comparable && counts.has_lost_most()).then(|| {
            format!(
                "{source} has {} rows in place of {}; correct it, or write its rows to {old_source} first and confirm \
                 them with `ringway commit`",
                counts.after, counts.before,
            )
        })
    }

    fn missing_pool(&self, pools: &BTreeSet<String>) -> Option<String> {
        let table = self.source().table();
        table.pools().into_iter().find(|pool| !pools.contains(*pool)).map(str::to_owned)
    }

    fn view(&self, name: &str) -> TableView {
        let TableStatus {
            read_at,
            problem,
            missing_pool,
            holds,
            proxies,
            silent_proxies,
            rows_changed,
            waiting,
            ..
        } = self.status();
        let RowSummary { removed, on_hold, first_on_hold } = self.source().summary();
        let source = match &self.settings.rows {
            RowSource::File(path) => {
                std::path::absolute(path).unwrap_or_else(|_| path.clone()).display().to_string()
            }
            other => other.to_string(),
        };
        let next = match (&self.follower, read_at) {
            (TableFollower::File(_), Some(_)) => "the last good file stays in use meanwhile",
            (TableFollower::File(_) | TableFollower::Shared(_), None) if waiting.is_some() => {
                "requests that need the table get 503 meanwhile"
            }
            (TableFollower::File(_), None) => {
                "correct the file; requests that need the table get 503 meanwhile"
            }
            (TableFollower::Shared(_), Some(_)) => "the last good rows stay in use meanwhile",
            (TableFollower::Shared(_), None) => {
                "correct that; requests that need the table get 503 meanwhile"
            }
            (TableFollower::Directory(_), _) => "repair the directory; new keys get 503 meanwhile",
        };
        TableView {
            name: name.to_owned(),
            source,
            is_directory: self.source().directory().is_some(),
            lookup: self.settings.lookup.into(),
            unlisted: self.settings.unlisted.clone().into(),
            rows: self.rows(),
            seconds: read_at.map(|read_at| read_at.elapsed().as_secs_f64()),
            problem: problem.map(|fault| FindingView {
                fault,
                next: Some(next.to_owned()),
                ..FindingView::default()
            }),
            missing_pool: missing_pool.map(|(pool, key)| MissingPoolView { pool, key }),
            rows_on_hold: on_hold,
            first_on_hold,
            rows_changed,
            rows_removed: removed,
            holds,
            proxies,
            silent_proxies,
        }
    }
}
