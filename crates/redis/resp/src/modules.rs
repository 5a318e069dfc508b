//! The commands of modules that use other keys than they declare.
//!
//! *Source*: the replies to `COMMAND INFO` of RedisJSON 2.8, RediSearch 2.10 and Redis 8, beside the commands' manuals.

use crate::action::{Action, ServerCommand, Split};

/// The names under which the modules that this table covers appear in `HELLO`.
const KNOWN_MODULES: [&str; 10] =
    ["bf", "ft", "json", "lua", "rediscompat", "rejson", "search", "searchlight", "timeseries", "vectorset"];

/// Where a command's keys really are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    None,
    /// From the first position to the last one, which counts from the end if it is negative.
    Range(i64, i64),
    /// The first word, and as many words from the third on as the second one says.
    TargetAndSources,
}

/// Whether the keys of all commands of a module are known.
#[must_use]
pub fn is_known(module: &str) -> bool {
    KNOWN_MODULES.iter().any(|known| module.eq_ignore_ascii_case(known))
}

/// The action and the keys of a command, if they differ from what its module may declare. `name` is in lower case.
pub(crate) fn correct(name: &str) -> Option<(Action, Keys)> {
    Some(match name {
        "json.mget" => (Action::Split(Split::GetPath), Keys::Range(1, -2)),
        "json.debug" => (Action::ByKey, Keys::Range(2, 2)),
        "ts.createrule" | "ts.deleterule" => (Action::ByKey, Keys::Range(1, 2)),
        "ts.mget" | "ts.mrange" | "ts.mrevrange" | "ts.queryindex" => (Action::Keyless, Keys::None),
        "cms.merge" | "tdigest.merge" => (Action::ByKey, Keys::TargetAndSources),
        "ft._list" => (Action::Servers(ServerCommand::Indexes), Keys::None),
        "ft.config" | "ft.debug" | "ft._debug" => (Action::Refuse, Keys::None),
        "ft.sugadd" | "ft.sugdel" | "ft.sugget" | "ft.suglen" => (Action::ByKey, Keys::Range(1, 1)),
        "ft.aliasadd" | "ft.aliasupdate" => (Action::Search, Keys::Range(1, 2)),
        "ft.cursor" => (Action::Search, Keys::Range(2, 2)),
        _ if name.starts_with("ft.") => (Action::Search, Keys::Range(1, 1)),
        _ if name.starts_with("_ft.") => (Action::Refuse, Keys::None),
        _ => return None,
    })
}

/// The prefixes of the keys that `FT.CREATE` indexes. Without any, it indexes all keys.
#[must_use]
pub fn index_prefixes(create: crate::request::Request<'_>) -> Vec<&[u8]> {
    let mut options = (2..create.word_count()).take_while(|position| !create.has_word(*position, "SCHEMA"));
    let Some(position) = options.find(|position| create.has_word(*position, "PREFIX")) else {
        return Vec::new();
    };
    let count = crate::parse_integer(create.word(position + 1)).and_then(|count| usize::try_from(count).ok());
    create.words_from(position + 2).take(count.unwrap_or(0)).collect()
}
