//! The JSON types of pools and tables.

use ringway_proxy::KeySource;
use serde::{Deserialize, Serialize};

use super::{
    CauseView, Explanation, FindingView, HistoryView, Level, MinuteView, OverviewNode, ProtocolView,
    RouteView,
};

/// `/v1/pools`: the pools of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PoolsView {
    /// Whether all servers are in pools. Pages about one of several pools then need its name.
    pub only: bool,
    /// The id of the responding process.
    #[serde(default)]
    pub asked: String,
    /// The time at which this response was made, in milliseconds since 1970.
    #[serde(default)]
    pub at_ms: u64,
    /// The start of the responding process, as in `/v1/overview`.
    #[serde(default)]
    pub life: u64,
    /// The findings of the process, of its pools and of its tables, problems first.
    #[serde(default)]
    pub findings: Vec<FindingView>,
    /// The findings, grouped by cause.
    #[serde(default)]
    pub causes: Vec<CauseView>,
    /// All requests of the process in the last minute.
    #[serde(default)]
    pub minute: MinuteView,
    /// All requests of the process in the last ten minutes.
    #[serde(default)]
    pub history: HistoryView,
    /// The routes in the order of the file, each with its requests in all pools.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub routes: Vec<RouteView>,
    /// The pools, by name.
    pub pools: Vec<PoolView>,
    /// The tables that say in which pool a key lives, by name.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub tables: Vec<TableView>,
    /// The processes that hot restarts have replaced, and that still finish requests. The oldest is first.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub old_processes: Vec<OldProcessView>,
    /// The routes that have a key.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub key_readings: Vec<KeyReadingView>,
}

/// A process that a hot restart has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldProcessView {
    /// Its process id.
    pub pid: u32,
    /// Its version.
    pub version: String,
    /// When it was replaced, in milliseconds since 1970.
    pub replaced_at_ms: u64,
    /// When it cuts off its remaining connections, in milliseconds since 1970.
    pub ends_at_ms: u64,
    /// Its `edge.drain_time`, in milliseconds. It has this long once it is told to stop.
    pub drain_ms: u64,
}

/// A table that says in which pool a key lives.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableView {
    /// The table's name.
    pub name: String,
    /// Where its rows are, for people.
    pub source: String,
    /// A directory is asked for each key, so the table needs no first reading.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_directory: bool,
    /// How the row of a key is found.
    #[serde(flatten)]
    pub lookup: LookupView,
    /// Where keys without a row go.
    #[serde(default)]
    pub unlisted: UnlistedView,
    /// Number of rows in use.
    pub rows: usize,
    /// For how long the rows have been in use, in seconds. `None`: no row has been read yet.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub seconds: Option<f64>,
    /// Why the rows in use may differ from those of the source.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub problem: Option<FindingView>,
    /// A pool that rows name and the proxy lacks.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub missing_pool: Option<MissingPoolView>,
    /// The rows that are on hold for a move, in words.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub holds: Vec<String>,
    /// Number of rows that say `hold` and belong to no move.
    #[serde(default)]
    pub rows_on_hold: usize,
    /// The keys of the first of these rows.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub first_on_hold: Vec<String>,
    /// Number of rows that were added, changed or removed since the start, the first rows included.
    #[serde(default)]
    pub rows_changed: u64,
    /// Number of rows that were removed since the start.
    #[serde(default)]
    pub rows_removed: u64,
    /// The proxies that a move waits for.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub proxies: Vec<String>,
    /// Those of them that did not respond when a move or a check last asked.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub silent_proxies: Vec<String>,
}

/// A pool that rows of a table name and the proxy lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingPoolView {
    /// The name in the rows.
    pub pool: String,
    /// The key of one such row.
    pub key: String,
}

/// Where keys without a row go, with the names that the configuration file has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnlistedView {
    /// Nowhere.
    #[default]
    Refuse,
    /// To this pool.
    Pool(String),
    /// To one of these pools.
    Hash(Vec<String>),
    /// To the pool that another table names.
    Table(String),
}

/// `/v1/tables/{name}/rows?after=N`: rows in use.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableRowsView {
    /// Another number after each change of the rows.
    pub version: u64,
    /// The key and the target of each row after the first N. Empty after the last row.
    pub rows: Vec<(String, String)>,
}

/// How the row of a key is found, with the names that the configuration file has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupView {
    /// `bytes`: rows are ranges of keys.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub order: Option<String>,
    /// The number of shards, if rows are ranges of shards.
    #[serde(rename = "mod", skip_serializing_if = "Option::is_none", default)]
    pub shards: Option<u32>,
    /// The hash that makes a number of each key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hash: Option<String>,
}

/// Where a key goes on a route with a table, or with a pool like `pod-{key}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceView {
    /// The pool. `None`: requests for the key are refused, or wait.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pool: Option<String>,
    /// The table that decided.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub table: Option<String>,
    /// The rows that lead from the key to the pool. Empty: the key has no row.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub rows: Vec<RowView>,
    /// The rows are not in a file, so they have no lines.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub has_no_file: bool,
    /// The table has not been read yet, or its directory gives no answer.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_unread: bool,
}

/// A row of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowView {
    /// The key, a range of keys or a range of shards, as text.
    pub key: String,
    /// What the row says: a pool, `=KEY` or `hold`.
    pub target: String,
    /// The row's line in the table's file. `None` if the file has changed and is not in use.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub line: Option<usize>,
}

/// A pool of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolView {
    /// The pool's name.
    pub name: String,
    /// Whether the pool is asleep, because it gets no requests: its servers are not checked.
    pub idle: bool,
    /// Number of servers; `None` if the list is only read when the pool is used.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub servers: Option<usize>,
    /// The servers that fail their health checks.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub down: Vec<String>,
    /// How much attention the pool needs.
    pub level: Level,
    /// The protocol that the pool speaks.
    pub protocol: ProtocolView,
    /// What the protocol says about the state of the pool, besides its findings.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub notes: Vec<String>,
    /// See [`MembersView::zone_traffic`](super::MembersView::zone_traffic).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_traffic: Option<super::ZoneTrafficView>,
    /// Requests that clients got a response to, per second. This and the next four figures cover five seconds.
    pub per_second: f64,
    /// The part of them that failed.
    pub failed_per_second: f64,
    /// The part of them that was refused for a fault of its own.
    pub refused_per_second: f64,
    /// Requests whose client left before the response began, per second.
    pub abandoned_per_second: f64,
    /// The 99th percentile of the response times; `None` without requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99_ms: Option<f64>,
    /// The requests of the last minute.
    pub minute: MinuteView,
    /// The servers, ascending by id. Empty while the pool is asleep.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<OverviewNode>,
    /// The findings of the pool, problems first. The JSON has them in [`PoolsView::findings`].
    #[serde(skip)]
    pub findings: Vec<FindingView>,
}

/// An entry of `/v1/explain/all`: where a key goes on one route, or in a pool with a listener of its own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PoolExplanationView {
    /// The route; `None` for a pool with a listener of its own.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub route: Option<String>,
    /// The pool; `None` for the nodes outside pools, and for a key that has no pool.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pool: Option<String>,
    /// The server of the key.
    pub explanation: Explanation,
}

/// How a route that has a key reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReadingView {
    /// The route's name.
    pub route: String,
    /// The pool that the route names.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pool: Option<String>,
    /// The table that names the pool of each key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub table: Option<String>,
    /// How the route decodes the key.
    pub decoding: KeyDecoding,
}

/// How a route decodes its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyDecoding {
    /// The key is taken as it is sent.
    None,
    /// `%XX` is decoded.
    Percent,
    /// `%XX` is decoded, and a plus is a space.
    Form,
}

impl KeyDecoding {
    /// `None` for a route without a key. Of several sources, the first one counts.
    pub(crate) fn of(source: &KeySource) -> Option<Self> {
        match source {
            KeySource::Unkeyed => None,
            KeySource::Path(_) => Some(Self::Percent),
            KeySource::Query(_) => Some(Self::Form),
            KeySource::AsWritten(inner) => Self::of(inner).map(|it| it.min(Self::Percent)),
            KeySource::Lower(inner) | KeySource::Matched(inner, _) => Self::of(inner),
            KeySource::First(sources) => Self::of(sources.first()?),
            _ => Some(Self::None),
        }
    }
}
