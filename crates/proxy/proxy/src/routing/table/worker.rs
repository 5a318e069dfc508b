//! How a worker finds the pool of a key.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use ringway_choice::Reason;
use ringway_dispatch::Pool;
use ringway_http::clock;
use ringway_table::{DirectoryAnswer, Target, Version, pool_by_hash};

use super::directory::{Directory, PendingAnswer};
use super::open_requests::{OpenRequest, OpenRequests};
use super::{PoolByKey, PoolPattern, TableOptions, TableSource, Unlisted};
use crate::limits::RouteLimits;
use crate::options::{RouteOptions, RoutingOptions};

/// One worker's view of a table.
pub(crate) struct WorkerTable {
    source: TableSource,
    unlisted: WorkerUnlisted,
    pools: RefCell<PoolsByCode>,
    /// The requests of routes that name this table, if it or a table for its unlisted keys has rows that can be moved.
    open_requests: Option<Arc<OpenRequests>>,
}

/// [`Unlisted`] with the positions of pools and tables.
enum WorkerUnlisted {
    Refuse,
    Pool(usize),
    Hash(Vec<(String, usize)>),
    Table(usize),
}

/// The position of each pool that a table's rows name, by [`Found::code`](ringway_table::Found::code).
#[derive(Default)]
struct PoolsByCode {
    version: Version,
    /// Looked up at the first request for each code.
    positions: Vec<Option<usize>>,
}

/// What the short lookup of a key finds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KnownPool {
    At(usize),
    Unlisted,
    /// The whole lookup is needed.
    Unknown,
}

impl WorkerTable {
    /// The tables of a worker, in the order of their names.
    pub(crate) fn of_all(options: &RoutingOptions) -> Vec<Self> {
        // `RoutingOptions::check` refuses unknown names. The first pool has no name.
        let pool =
            |name: &String| options.pools.keys().position(|other| other == name).map_or(0, |at| at + 1);
        let table = |name: &String| options.tables.keys().position(|other| other == name).unwrap_or(0);
        let open_requests = |name: &str| {
            let (mut list, mut tables_before) = (None, Vec::new());
            for (_, table) in options.tables_from(name) {
                if let Some(lists) = &table.source.0.open_requests {
                    lists.add(list.get_or_insert_with(Arc::default), tables_before.clone());
                }
                tables_before.push(Arc::downgrade(&table.source.0));
            }
            list
        };
        let of_table = |(name, TableOptions { source, unlisted }): (&String, &TableOptions)| Self {
            source: source.clone(),
            unlisted: match unlisted {
                Unlisted::Refuse => WorkerUnlisted::Refuse,
                Unlisted::Pool(name) => WorkerUnlisted::Pool(pool(name)),
                Unlisted::Hash(names) => {
                    WorkerUnlisted::Hash(names.iter().map(|name| (name.clone(), pool(name))).collect())
                }
                Unlisted::Table(name) => WorkerUnlisted::Table(table(name)),
            },
            pools: RefCell::default(),
            open_requests: open_requests(name),
        };
        options.tables.iter().map(of_table).collect()
    }

    /// The position of the pool for a key whose row names a pool that an earlier request has looked up.
    #[inline]
    fn find_known(&self, key: &[u8]) -> KnownPool {
        let table = self.source.0.cell.load();
        let Some(code) = table.find_code(key) else {
            let is_final = self.source.0.directory.is_none() && table.version() != Version::default();
            return if is_final { KnownPool::Unlisted } else { KnownPool::Unknown };
        };
        let known = self.pools.borrow();
        match known.positions.get(usize::from(code)) {
            Some(Some(position)) if known.version == table.version() => KnownPool::At(*position),
            _ => KnownPool::Unknown,
        }
    }

    /// The position of the pool that this table names for a key. `None` if the key has no row.
    fn find(&self, key: &[u8], pools: &[Pool], details: &mut KeyDetails) -> Result<Option<usize>, NoPool> {
        let table = self.source.0.cell.load();
        let Some(found) = table.find(key) else {
            if let Some(directory) = &self.source.0.directory {
                return find_in_directory(directory, key, pools, details);
            }
            let is_unread = table.version() == Version::default();
            return if is_unread { Err(NoPool::Refused(Reason::NotReady)) } else { Ok(None) };
        };
        let Target::Pool(name) = found.target else {
            return Err(NoPool::Pending(PendingPool::Row(
                self.source.clone(),
                table.version(),
                found.row_hash,
            )));
        };
        let mut known = self.pools.borrow_mut();
        if known.version != table.version() {
            known.version = table.version();
            known.positions.clear();
        }
        if found.is_other_name {
            details.main_name = Some(found.row.into());
        }
        let code = usize::from(found.code);
        match known.positions.get(code) {
            Some(Some(position)) => Ok(Some(*position)),
            _ => known.add(code, name, pools).map(Some),
        }
    }
}

impl PoolsByCode {
    #[cold]
    fn add(&mut self, code: usize, name: &str, pools: &[Pool]) -> Result<usize, NoPool> {
        let position = position_of(pools, name).ok_or_else(|| NoPool::Missing(name.into()))?;
        if self.positions.len() <= code {
            self.positions.resize(code + 1, None);
        }
        self.positions[code] = Some(position);
        Ok(position)
    }
}

#[inline(never)]
fn find_in_directory(
    directory: &Directory,
    key: &[u8],
    pools: &[Pool],
    details: &mut KeyDetails,
) -> Result<Option<usize>, NoPool> {
    let found = directory.find(key, clock::now(), |answer| pool_of_answer(answer, pools));
    let wait = |pending| NoPool::Pending(PendingPool::Answer(directory.clone(), pending));
    let position = found.map_err(wait)?.map_err(|problem| match problem {
        // A reload has removed the pool.
        NoPool::Missing(_) => directory.doubt(key).map_or(problem, wait),
        _ => problem,
    })?;
    details.is_from_directory = position.is_some();
    Ok(position)
}

/// The position of the pool that a directory names. `None` if it does not know the key.
pub(super) fn pool_of_answer(answer: &DirectoryAnswer, pools: &[Pool]) -> Result<Option<usize>, NoPool> {
    match answer {
        DirectoryAnswer::Pool(name) => {
            position_of(pools, name).map(Some).ok_or_else(|| NoPool::Missing((**name).into()))
        }
        DirectoryAnswer::Unlisted => Ok(None),
        DirectoryAnswer::Failed => Err(NoPool::Refused(Reason::DirectoryFailed)),
    }
}

/// What a lookup finds beside the pool.
#[derive(Default)]
pub(crate) struct KeyDetails {
    /// The key that the request's key is another name of. The servers of the pool share the keys by this name.
    pub(crate) main_name: Option<Box<[u8]>>,
    /// A directory has named the pool.
    pub(crate) is_from_directory: bool,
}

/// Why no pool is found for a key.
pub(crate) enum NoPool {
    /// The client gets this error.
    Refused(Reason),
    /// The key had a row. The client gets the error of any key without one.
    Removed,
    /// The table names this pool, which the process does not have.
    Missing(Box<str>),
    /// The request can wait.
    Pending(PendingPool),
}

/// What a request without a pool waits for.
pub(crate) enum PendingPool {
    /// A table after this version, in which the row with this hash is on hold.
    Row(TableSource, Version, u64),
    /// The answer of a directory.
    Answer(Directory, PendingAnswer),
}

impl NoPool {
    /// The error for the client, and a text for people. The text says how the key begins.
    #[cold]
    pub(crate) fn describe(&self, route: &RouteOptions, whole_key: &[u8]) -> (Reason, Option<Box<str>>) {
        const SHOWN_BYTES_MAX: usize = 64;

        let key = whole_key[..whole_key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
        let (reason, text) = match self {
            Self::Missing(pool) => {
                (Reason::PoolMissing, Some(format!("there is no pool `{pool}` for `{key}`")))
            }
            Self::Refused(reason) => {
                (*reason, route.key_problem(*reason).map(|problem| format!("{problem}: `{key}`")))
            }
            Self::Removed => return Self::Refused(Reason::UnlistedKey).describe(route, whole_key),
            Self::Pending(PendingPool::Row(..)) => {
                (Reason::HoldExpired, Some(format!("the row of `{key}` is on hold")))
            }
            Self::Pending(PendingPool::Answer(..)) => (Reason::DirectoryFailed, None),
        };
        (reason, text.map(Into::into))
    }
}

/// The position of a pool that takes HTTP. All but the first one have names, and are sorted by them.
fn position_of(pools: &[Pool], name: &str) -> Option<usize> {
    let named = pools.get(1..).unwrap_or_default();
    let position = named.binary_search_by(|pool| pool.name.as_deref().cmp(&Some(name))).ok()?;
    (!named[position].has_own_listener()).then_some(position + 1)
}

/// The limits of a route whose pool depends on the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LimitsByKey {
    by_key: WorkerPoolByKey,
    /// By the position of the pool.
    pub(super) limits: Vec<RouteLimits>,
}

/// [`PoolByKey`] with the position of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
enum WorkerPoolByKey {
    Table(usize),
    Pattern(PoolPattern),
}

impl LimitsByKey {
    /// `limits`: the route's limits in each pool.
    pub(crate) fn new(
        by_key: &PoolByKey,
        tables: &BTreeMap<String, TableOptions>,
        limits: impl Iterator<Item = RouteLimits>,
    ) -> Self {
        let by_key = match by_key {
            PoolByKey::Pattern(pattern) => WorkerPoolByKey::Pattern(pattern.clone()),
            PoolByKey::Table(name) => {
                WorkerPoolByKey::Table(tables.keys().position(|other| other == name).unwrap_or(0))
            }
        };
        Self { by_key, limits: limits.collect() }
    }

    /// The route's limits in the pool of this key. If a row of the key can be moved, `open` counts the request from now on.
    #[inline]
    pub(crate) fn of_key(
        &self,
        key: &[u8],
        (tables, pools): (&[WorkerTable], &[Pool]),
        open: &mut Option<OpenRequest>,
        details: &mut KeyDetails,
    ) -> Result<&RouteLimits, NoPool> {
        let mut known = KnownPool::Unknown;
        if let WorkerPoolByKey::Table(table) = self.by_key {
            let table = &tables[table];
            if let Some(list) = &table.open_requests {
                open.get_or_insert_with(|| list.enter(key));
            }
            known = table.find_known(key);
        }
        let position = match known {
            KnownPool::At(position) => position,
            _ => self.find_position(key, known, (tables, pools), open.as_ref(), details)?,
        };
        Ok(&self.limits[position])
    }

    /// The position of a key's pool, if the short lookup in the route's table has not found it.
    #[inline(never)]
    fn find_position(
        &self,
        key: &[u8],
        mut known: KnownPool,
        (tables, pools): (&[WorkerTable], &[Pool]),
        open: Option<&OpenRequest>,
        details: &mut KeyDetails,
    ) -> Result<usize, NoPool> {
        let unlisted = || NoPool::Refused(Reason::UnlistedKey);
        let mut table = match &self.by_key {
            WorkerPoolByKey::Pattern(pattern) => {
                return pattern.pool(key).and_then(|name| position_of(pools, &name)).ok_or_else(unlisted);
            }
            WorkerPoolByKey::Table(table) => &tables[*table],
        };
        let first = table;
        // `RoutingOptions::check` refuses circles.
        let position = loop {
            let found = if known == KnownPool::Unlisted { None } else { table.find(key, pools, details)? };
            match (found, &table.unlisted) {
                (Some(position), _) | (None, &WorkerUnlisted::Pool(position)) => break position,
                (None, WorkerUnlisted::Refuse) => {
                    let was_removed = [first, table].iter().any(|table| table.source.was_removed(key));
                    return Err(if was_removed { NoPool::Removed } else { unlisted() });
                }
                (None, WorkerUnlisted::Hash(choices)) => {
                    break choose_by_hash(choices, key).ok_or_else(unlisted)?;
                }
                (None, WorkerUnlisted::Table(other)) => {
                    open.inspect(|open| open.pass_table());
                    (table, known) = (&tables[*other], KnownPool::Unknown);
                }
            }
        };
        if let (Some(name), Some(open)) = (&details.main_name, open) {
            open.set_main_name(name);
        }
        Ok(position)
    }

    /// The first directory among the route's tables that names a pool for this key.
    pub(super) fn directory<'t>(&self, tables: &'t [WorkerTable], key: &[u8]) -> Option<&'t Directory> {
        let WorkerPoolByKey::Table(first) = self.by_key else { return None };
        let next = |table: &&'t WorkerTable| match table.unlisted {
            WorkerUnlisted::Table(other) => tables.get(other),
            _ => None,
        };
        let all =
            || std::iter::successors(tables.get(first), next).filter_map(|table| table.source.directory());
        let has_pool =
            |directory: &&Directory| matches!(directory.known_answer(key), DirectoryAnswer::Pool(_));
        all().find(has_pool).or_else(|| all().next())
    }
}

fn choose_by_hash(choices: &[(String, usize)], key: &[u8]) -> Option<usize> {
    let name = pool_by_hash(choices.iter().map(|(name, _)| name.as_str()), key)?;
    choices.iter().find(|(choice, _)| choice == name).map(|(_, position)| *position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_an_unlisted_key_shows_the_begin_of_the_key_in_printable_form() {
        let route = RouteOptions::path("/{hotel}", "hotel").unwrap();
        let key = [b"h\n", &[b'x'; 100][..]].concat();
        let shown = NoPool::Refused(Reason::UnlistedKey).describe(&route, &key).1.unwrap();
        assert!(shown.starts_with("the key of the route `/{hotel}` is "), "{shown}");
        assert!(shown.ends_with(&format!("no pool is known for it: `h\\n{}`", "x".repeat(62))), "{shown}");
    }
}
