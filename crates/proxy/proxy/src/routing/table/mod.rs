//! Routes whose pool depends on the key: a table says in which pool the key lives, or the key is a part of the pool's
//! name.
//!
//! This file has the options. [`source`] and [`directory`] have what all workers share, and [`worker`] finds the pool of a
//! key. [`waiting`] holds requests that have no pool yet. [`open_requests`] and [`streams`] tell a move when the old pool
//! has answered all requests.

mod directory;
mod open_requests;
mod source;
mod streams;
mod waiting;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use ringway_table::{DirectoryAnswer, Table, Target, Version, pool_by_hash};

use crate::options::{RouteError, RouteOptions, RoutingOptions};

pub use directory::{Directory, DirectoryQuestion, DirectoryRow};
pub use open_requests::HeldRow;
pub(crate) use open_requests::OpenRequest;
pub use source::TableSource;
pub(crate) use streams::{OpenBody, follow_response, keep_open, keep_open_until_end};
pub(crate) use waiting::{
    doubt_failing_pool, find_new_pool, leave_if_moved, poll_interruption, wait_for_pool,
};
pub(crate) use worker::{KeyDetails, LimitsByKey, NoPool, PendingPool, WorkerTable};

/// How the key of a request decides to which pool the request goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolByKey {
    /// By a table of [`RoutingOptions::tables`].
    Table(String),
    /// The key is a part of the pool's name.
    Pattern(PoolPattern),
}

impl PoolByKey {
    /// Whether the requests of some key can go to this pool. A table can name any pool.
    #[must_use]
    pub(crate) fn may_choose(&self, pool: &str) -> bool {
        match self {
            Self::Table(_) => true,
            Self::Pattern(pattern) => pattern.fits(pool),
        }
    }
}

/// The name of a pool with `{key}` in place of the key, as in `pod-{key}`. Clients can reach only pools whose names fit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolPattern {
    before: String,
    after: String,
}

/// A text that is no [`PoolPattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a pattern has `{{key}}` once, and other text beside it, as in `pod-{{key}}`")]
pub struct PoolPatternError;

impl PoolPattern {
    /// The name of the pool for a key. `None` if the key is no text.
    #[must_use]
    pub fn pool(&self, key: &[u8]) -> Option<String> {
        let key = std::str::from_utf8(key).ok()?;
        Some([&self.before, key, &self.after].concat())
    }

    /// Whether there is a key that leads to this pool.
    #[must_use]
    pub fn fits(&self, pool: &str) -> bool {
        let key = pool.strip_prefix(&self.before).and_then(|rest| rest.strip_suffix(&self.after));
        key.is_some_and(|key| !key.is_empty())
    }
}

impl FromStr for PoolPattern {
    type Err = PoolPatternError;

    fn from_str(text: &str) -> Result<Self, PoolPatternError> {
        let (before, after) = text.split_once("{key}").ok_or(PoolPatternError)?;
        // Without other text, clients could reach every pool.
        if (before.is_empty() && after.is_empty()) || after.contains("{key}") {
            return Err(PoolPatternError);
        }
        Ok(Self { before: before.to_owned(), after: after.to_owned() })
    }
}

impl fmt::Display for PoolPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{{key}}{}", self.before, self.after)
    }
}

/// A table that routes can name.
#[derive(Debug, Clone)]
pub struct TableOptions {
    /// Where the rows come from. A reload passes the same value again.
    pub source: TableSource,
    /// Where keys without a row go.
    pub unlisted: Unlisted,
}

/// Where keys go that have no row in a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Unlisted {
    /// Nowhere: the client gets [`Reason::UnlistedKey`](crate::Reason::UnlistedKey).
    #[default]
    Refuse,
    /// To this pool.
    Pool(String),
    /// To one of these pools, by the key's hash ([`pool_by_hash`]).
    Hash(Vec<String>),
    /// To the pool that another table names.
    Table(String),
}

impl RoutingOptions {
    /// Checks that all tables and pools exist that routes and tables name.
    pub(crate) fn check_tables(&self) -> Result<(), RouteError> {
        let check_pool = |place: String, pool: &String| match self.pools.contains_key(pool) {
            true => Ok(()),
            false => Err(RouteError::UnknownPool { route: place, pool: pool.clone() }),
        };
        let check_table = |place: &str, table: &String| match self.tables.contains_key(table) {
            true => Ok(()),
            false => Err(RouteError::UnknownTable { place: place.to_owned(), table: table.clone() }),
        };
        for RouteOptions { name: route, policy, .. } in &self.routes {
            if let Some(PoolByKey::Table(table)) = &policy.pool_by_key {
                check_table(&format!("route `{route}`"), table)?;
            }
        }
        for (name, table) in &self.tables {
            let place = format!("table `{name}`");
            match &table.unlisted {
                Unlisted::Refuse => {}
                Unlisted::Pool(pool) => check_pool(place, pool)?,
                Unlisted::Hash(pools) => pools.iter().try_for_each(|pool| check_pool(place.clone(), pool))?,
                Unlisted::Table(other) => check_table(&place, other)?,
            }
            if self.tables_from(name).count() > self.tables.len() {
                return Err(RouteError::TableCircle(name.clone()));
            }
        }
        Ok(())
    }

    /// A table that a route needs, and that has not been read yet. A directory is not read in advance.
    #[must_use]
    pub fn unread_table(&self) -> Option<&str> {
        let is_unread = |source: &TableSource| {
            source.directory().is_none() && source.table().version() == Version::default()
        };
        self.first_tables()
            .flat_map(|name| self.tables_from(name))
            .find(|(_, table)| is_unread(&table.source))
            .map(|(name, _)| name)
    }

    /// The tables that some route asks before this one.
    #[must_use]
    pub fn tables_before(&self, name: &str) -> Vec<TableSource> {
        let before = self.first_tables().flat_map(|first| {
            let count = self.tables_from(first).position(|(other, _)| other == name);
            self.tables_from(first).take(count.unwrap_or(0))
        });
        before.collect::<BTreeMap<_, _>>().values().map(|table| table.source.clone()).collect()
    }

    /// The names of the routes that ask this table, first or after other tables.
    #[must_use]
    pub fn routes_of_table(&self, name: &str) -> BTreeSet<String> {
        let mut routes = BTreeSet::new();
        for RouteOptions { name: route, policy, .. } in &self.routes {
            if let Some(PoolByKey::Table(first)) = &policy.pool_by_key
                && self.tables_from(first).any(|(other, _)| other == name)
            {
                routes.insert(route.clone());
            }
        }
        routes
    }

    /// What the routes look up in this table for a request with this key: another spelling, or a part of it.
    #[must_use]
    pub fn keys_in_table(&self, name: &str, key: &str) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        for route in &self.routes {
            let by_key = route.policy.pool_by_key.as_ref();
            if let Some(PoolByKey::Table(first)) = by_key
                && self.tables_from(first).any(|(other, _)| other == name)
            {
                let places = route.key.places().iter().filter(|place| !place.accepts_all());
                keys.extend(places.map(|place| route.hashed(place.spelling(key).as_bytes()).to_vec()));
            }
        }
        keys
    }

    /// The tables that routes name.
    fn first_tables(&self) -> impl Iterator<Item = &String> {
        self.policies().filter_map(|policy| match &policy.pool_by_key {
            Some(PoolByKey::Table(name)) => Some(name),
            _ => None,
        })
    }

    /// The table with this name and those that are asked after it. *Bound*: one more than there are tables.
    fn tables_from<'o>(&'o self, name: &'o str) -> impl Iterator<Item = (&'o str, &'o TableOptions)> {
        let mut next = Some(name);
        let tables = std::iter::from_fn(move || {
            let (name, table) = self.tables.get_key_value(next?)?;
            next = if let Unlisted::Table(other) = &table.unlisted { Some(other) } else { None };
            Some((name.as_str(), table))
        });
        tables.take(self.tables.len() + 1)
    }

    /// Explains where a key goes on a route whose pool depends on the key. Does not wait for a directory.
    #[must_use]
    pub fn explain_pool(&self, by_key: &PoolByKey, key: &[u8]) -> PoolExplanation {
        let name = match by_key {
            PoolByKey::Pattern(pattern) => {
                let pool = pattern.pool(key).filter(|pool| self.pools.contains_key(pool));
                return PoolExplanation { pool, ..PoolExplanation::default() };
            }
            PoolByKey::Table(name) => name,
        };
        let mut explanation = PoolExplanation::default();
        for (name, TableOptions { source, unlisted }) in self.tables_from(name) {
            let table = source.table();
            explanation.table = Some(name.to_owned());
            explanation.is_unread = table.version() == Version::default();
            if let Some(found) = table.find(key) {
                explanation.target = Some(found.target.clone());
                explanation.pool = found.target.pool().map(str::to_owned);
                explanation.rows = rows_to(&table, key);
                return explanation;
            }
            if let Some(directory) = source.directory() {
                let answer = directory.known_answer(key);
                explanation.is_unread = answer == DirectoryAnswer::Failed;
                if let DirectoryAnswer::Pool(pool) = answer {
                    explanation.pool = Some(pool.to_string());
                    explanation.rows = vec![(key.to_vec(), Target::Pool(pool.to_string()))];
                    return explanation;
                }
            }
            if explanation.is_unread {
                return explanation;
            }
            explanation.pool = match unlisted {
                Unlisted::Pool(pool) => Some(pool.clone()),
                Unlisted::Hash(pools) => {
                    pool_by_hash(pools.iter().map(String::as_str), key).map(str::to_owned)
                }
                Unlisted::Refuse | Unlisted::Table(_) => None,
            };
        }
        explanation
    }
}

/// The rows that lead from a key to its pool.
fn rows_to(table: &Table, key: &[u8]) -> Vec<(Vec<u8>, Target)> {
    let mut rows = Vec::new();
    let mut next = Some(key.to_vec());
    while let Some((row, target)) = next.take().and_then(|key| table.row(&key)) {
        if let Target::SameAs(other) = &target {
            next = Some(other.clone().into_bytes());
        }
        rows.push((row.into_vec(), target));
        if rows.len() > ringway_table::NAMES_MAX {
            break;
        }
    }
    rows
}

/// Where a key goes, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolExplanation {
    /// The pool. `None`: requests for the key are refused, or wait.
    pub pool: Option<String>,
    /// The table that decided. `None`: the key is a part of the pool's name.
    pub table: Option<String>,
    /// The rows that lead from the key to the pool, first the key's own. Empty if the key has none.
    pub rows: Vec<(Vec<u8>, Target)>,
    /// What the last of these rows says.
    pub target: Option<Target>,
    /// The table has not been read yet, or its directory does not answer.
    pub is_unread: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_name_pattern_matches_only_names_with_its_prefix_and_suffix() {
        let pattern: PoolPattern = "pod-{key}".parse().unwrap();
        assert_eq!(pattern.to_string(), "pod-{key}");
        assert_eq!(pattern.pool(b"7").as_deref(), Some("pod-7"));
        assert_eq!(pattern.pool(b"\xff"), None);
        assert!(pattern.fits("pod-7") && !pattern.fits("pod-") && !pattern.fits("vip"));
        let both: PoolPattern = "a{key}a".parse().unwrap();
        assert!(!both.fits("a") && both.fits("aba"));
        for bad in ["{key}", "pod", "{key}-{key}", ""] {
            assert!(bad.parse::<PoolPattern>().is_err(), "{bad}");
        }
    }
}
