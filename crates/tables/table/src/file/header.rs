//! What the names in a header mean, and which texts are pools.

use std::collections::BTreeSet;

use crate::Target;

/// Names of a column of pools.
const POOL_NAMES: [&str; 16] = [
    "backend",
    "cell",
    "cluster",
    "database",
    "db",
    "destination",
    "group",
    "location",
    "node",
    "pod",
    "pool",
    "server",
    "shard",
    "target",
    "upstream",
    "value",
];
/// Words before such a name. Any word would make a header of a row with a misspelled pool like `eu-pool`.
const PREFIXES: [&str; 5] = ["", "assigned", "current", "home", "target"];
/// Words after such a name.
const SUFFIXES: [&str; 7] = ["", "code", "id", "name", "no", "nr", "number"];
/// Names of a first column that are no keys.
pub(super) const SUBJECT_NAMES: [&str; 10] =
    ["account", "client", "company", "firm", "name", "org", "range", "shard", "shop", "user"];
/// Names that suggest a column of keys more than `id` does.
const KEY_NAMES: [&str; 8] = ["customer", "domain", "host", "hostname", "key", "slug", "subdomain", "tenant"];
/// Names of a column of free text, in the singular.
const NOTE_NAMES: [&str; 5] = ["comment", "description", "note", "reason", "remark"];

/// The columns of a file.
#[derive(Clone)]
pub(super) struct Header {
    pub(super) line: usize,
    pub(super) names: Vec<String>,
    /// The column of keys, as an index into `names`.
    pub(super) key: usize,
    /// The column of pools, as an index into `names`.
    pub(super) target: usize,
}

impl Header {
    /// The readings of a line as a header, the most likely one first. Empty if the line is no header.
    pub(super) fn readings(line: usize, names: &[String], pools: &BTreeSet<String>) -> Vec<Self> {
        let is_pool = |name: &String| {
            let name = name.split([';', '#']).next().unwrap_or_default().trim_end();
            pools.contains(name) || name.starts_with('=')
        };
        if names.len() < 2 || names.iter().any(is_pool) {
            return Vec::new();
        }
        let mut columns: Vec<(u8, usize)> =
            names.iter().enumerate().filter_map(|(at, name)| Some((rank(name, at)?, at))).collect();
        columns.sort_unstable();
        match columns[..] {
            // `db,hold` is a row.
            [(_, 0)] if names[1].split([' ', ';']).next() == Some("hold") => columns.clear(),
            [(0, _), ..] => columns.truncate(1),
            _ => {}
        }
        let reading =
            |(_, target)| Self { line, names: names.to_vec(), key: usize::from(target == 0), target };
        columns.into_iter().map(reading).collect()
    }

    /// Whether these names are a header like `tenant,db`, which is also a row if `db` is a pool.
    pub(super) fn is_likely(names: &[String]) -> bool {
        let readings = Self::readings(0, names, &BTreeSet::new());
        readings.first().is_some_and(|header| is_column_name(&names[header.key]))
    }

    /// Whether the last column, and no other, has free text.
    pub(super) fn ends_with_notes(&self) -> bool {
        let is_note = |name: &String| NOTE_NAMES.contains(&name.to_ascii_lowercase().trim_end_matches('s'));
        self.names.iter().position(is_note) == Some(self.names.len() - 1)
    }

    /// The columns with a name, beside those of keys and pools.
    pub(super) fn further_columns(&self) -> impl Iterator<Item = usize> {
        (0..self.names.len())
            .filter(|at| ![self.key, self.target].contains(at) && !is_index_name(&self.names[*at]))
    }
}

/// Whether pandas, R or Polars give this name to the column with the numbers of the rows.
pub(super) fn is_index_name(name: &str) -> bool {
    matches!(name, "" | "index" | "level_0" | "row_nr" | "...1") || name.starts_with("Unnamed: ")
}

/// Whether a name is like `tenant` or `CustomerId`.
pub(super) fn is_key_name(name: &str) -> bool {
    let joined = name.to_ascii_lowercase().replace(['_', '-', ' '], "");
    KEY_NAMES.contains(&joined.strip_suffix("id").unwrap_or(&joined))
}

/// Whether a text is more likely the name of a column than a key.
pub(super) fn is_column_name(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    let is_id = lower == "id" || ["_id", " id", "Id", "ID"].iter().any(|end| name.ends_with(end));
    is_key_name(name) || is_index_name(name) || is_id || SUBJECT_NAMES.contains(&&*lower)
}

/// Whether a text is one of `pools`, an alias or a hold.
pub(super) fn is_target(text: &str, pools: &BTreeSet<String>) -> bool {
    pools.contains(text)
        || (text.starts_with(['=', 'h']) && matches!(text.parse(), Ok(Target::SameAs(_) | Target::Hold(_))))
}

/// Whether a pool could have this name.
pub(super) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// How likely the column at a position has the pools: 0 is certain. `None` if its name does not say so.
fn rank(name: &str, at: usize) -> Option<u8> {
    let name = name.to_ascii_lowercase();
    // A name such as `node` may also be that of the keys, which usually come first.
    let is_first = u8::from(at == 0);
    if POOL_NAMES.contains(&name.as_str()) {
        return Some(if name == "pool" { 0 } else { 1 + is_first });
    }
    let joined = name.replace(['_', '-', ' '], "");
    let stems = PREFIXES.iter().filter_map(|prefix| joined.strip_prefix(prefix));
    let mut stems = stems.flat_map(|rest| SUFFIXES.iter().filter_map(|suffix| rest.strip_suffix(suffix)));
    let stem = stems.find(|stem| POOL_NAMES.contains(stem))?;
    Some(if stem == "pool" { 3 } else { 4 + is_first })
}
