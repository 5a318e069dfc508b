//! Orders about the rows of a table in etcd or in ringway's store: `POST /v1/tables/{name}/{verb}`.
//!
//! All arguments are in the query, and the body is ignored. So a program that can only call fixed URLs can move a key.

use std::time::Duration;

use ringway_table::{KEY_BYTES_MAX, Lookup, Move, Table, Target, shown};
use ringway_table_source::{HeldMove, MoveOrder, MoveRefusal, SharedTable};
use serde::{Deserialize, Serialize};

use super::AdminSources;
use super::answer::AdminRefusal;
use super::explain::decode;
use super::routes::RowVerb;
use crate::query::parameters;
use crate::text::parse_duration;

/// How long requests may wait for a move, unless the order says otherwise.
pub const HOLD_MAX_DEFAULT: &str = "5s";
const HOLD_MIN: Duration = Duration::from_millis(100);
const MOVER_BYTES_MAX: usize = 64;
const NAME_NO_URL: &str = "`ringway explain --request URL` shows the key of a request; name that key";

/// The result of an order about a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowOrderView {
    /// The key of the row. It differs from the key of the order if that is another name, or belongs to a range.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub row: String,
    /// The old pool of the move.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub from: String,
    /// The new pool of the move.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub to: String,
    /// The version of the hold. Later holds of the table have higher ones.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub version: Option<u64>,
    /// The id of the hold. A `switch` or `cancel` with this id as `hold` ends no other hold of the same `mover`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hold: Option<String>,
    /// The time that is left for the copy and the switch.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub remaining_ms: Option<u64>,
    /// Whether the proxy of a `forget` was registered.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub was_registered: Option<bool>,
    /// Why the change of a `set` or `remove` is stored, but not in use; or that a move's key may mean another row.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub warning: Option<String>,
}

/// Carries out an order. `by`: the operator, for the log.
///
/// # Errors
/// An argument is wrong, or the table refuses the order.
pub(super) async fn order(
    sources: &AdminSources,
    name: &str,
    verb: RowVerb,
    query: &str,
    by: &str,
) -> Result<RowOrderView, AdminRefusal> {
    let (table, query) = (shared_table(sources, name)?, OrderQuery::parse(query, verb)?);
    if verb != RowVerb::Check {
        tracing::info!(table = name, order = verb.as_str(), arguments = ?query.0, by, "admin command");
    }
    match verb {
        RowVerb::Check | RowVerb::Hold => {
            let order = move_order(sources, &table, &query, verb == RowVerb::Check)?;
            let (row, key) = (order.row.clone(), query.required("key")?);
            let routed = (sources.routing)().keys_in_table(name, key);
            let warning = check_key(&table.source().table(), key, &row, &routed)?;
            let HeldMove { change, version, remaining } = table.hold(order).await?;
            let remaining_ms = Some(u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX));
            let hold = Some(change.mover.clone());
            Ok(match verb {
                RowVerb::Hold => {
                    RowOrderView { version: Some(version), hold, remaining_ms, warning, ..view(row, change) }
                }
                _ => RowOrderView { warning, ..view(row, change) },
            })
        }
        RowVerb::Switch | RowVerb::Cancel => {
            let row = row_of(&table, query.required("key")?);
            let to = query.get("to").map(str::to_owned);
            let change =
                table.end_hold(row.clone(), query.hold_or_mover()?, verb == RowVerb::Switch, to).await?;
            Ok(view(row, change))
        }
        RowVerb::Set | RowVerb::Remove => {
            let row = query.required("key")?.to_owned();
            let target =
                (verb == RowVerb::Set).then(|| target(sources, query.required("to")?)).transpose()?;
            let to = target.as_ref().map(Target::to_string).unwrap_or_default();
            table.set_row(row.clone(), target).await?;
            let warning = table.shard_problem().await;
            Ok(RowOrderView { row, to, warning, ..RowOrderView::default() })
        }
        RowVerb::Forget => {
            let was_registered = Some(table.forget_proxy(query.required("proxy")?.to_owned()).await?);
            Ok(RowOrderView { was_registered, ..RowOrderView::default() })
        }
    }
}

fn shared_table(sources: &AdminSources, name: &str) -> Result<SharedTable, AdminRefusal> {
    sources.tables.table(name).ok_or_else(|| super::tables::unknown_table(name))?;
    sources.tables.shared(name).ok_or_else(|| {
        AdminRefusal::conflict(
            "table_not_shared",
            format!("the rows of `{name}` are in a file or at a directory, where ringway cannot change them"),
            "keep the table in etcd or in ringway's store; docs/guide/table-sources.md says how",
        )
    })
}

fn move_order(
    sources: &AdminSources,
    table: &SharedTable,
    query: &OrderQuery,
    is_check: bool,
) -> Result<MoveOrder, AdminRefusal> {
    let to = known_pool(sources, query.required("to")?)?;
    let limit = parse_duration(query.get("hold_max").unwrap_or(HOLD_MAX_DEFAULT)).map_err(bad_query)?;
    let hold_time = (sources.routing)().hold.time;
    if !(HOLD_MIN..hold_time).contains(&limit) {
        return Err(AdminRefusal::bad_request(
            "bad_hold_max",
            format!(
                "the hold must last at least {HOLD_MIN:?}, and less than `hold.time`, which is {hold_time:?}"
            ),
            "choose another time, or raise `hold.time` in all proxies: requests that wait for longer get 503",
        ));
    }
    let name = if is_check && query.get("mover").is_none() { "check".to_owned() } else { query.mover()? };
    Ok(MoveOrder { row: row_of(table, query.required("key")?), to, name, limit, is_check })
}

/// The row that decides about a key. Without one, or for the name of a row such as `0-511`, the key itself.
fn row_of(table: &SharedTable, key: &str) -> String {
    let table = table.source().table();
    let is_row = key.contains('-') && table.has_range_named(key.as_bytes());
    let found = table.find(key.as_bytes()).filter(|_| !is_row);
    found.map_or_else(|| key.to_owned(), |found| String::from_utf8_lossy(found.row).into_owned())
}

/// In a table of shards or ranges, nearly every text has a row. So a key in another spelling than the `routed` ones would
/// move other tenants than the operator copies. Returns a warning if the key may be meant as the name of a row, as a URL, or
/// in percent-encoding.
///
/// *Errors*: no request with this key uses `row`.
fn check_key(
    table: &Table,
    key: &str,
    row: &str,
    routed: &[Vec<u8>],
) -> Result<Option<String>, AdminRefusal> {
    if table.lookup() == Lookup::Key || key == row {
        return Ok(None);
    }
    let uses_row = |routed: &Vec<u8>| table.find(routed).is_some_and(|found| found.row == row.as_bytes());
    if let Some(other) = routed.iter().find(|routed| !uses_row(routed)) {
        let other = shown(other);
        let problem = format!(
            "a route reads `{}` as `{other}`, which is not in the row `{row}`",
            shown(key.as_bytes())
        );
        if routed.iter().any(uses_row) {
            return Ok(Some(problem));
        }
        // A request for a URL has its key in some part of the URL, or in a header.
        let next = if is_url(key) { NAME_NO_URL.to_owned() } else { format!("name the key as `{other}`") };
        return Err(AdminRefusal::conflict("key_not_as_routed", problem, next));
    }
    if table.has_range_named(key.as_bytes()) {
        return Ok(Some(format!(
            "`{key}` counts as a key, so the row `{row}` moves, and not the row `{key}`"
        )));
    }
    if is_url(key) && routed.iter().any(|routed| routed.eq_ignore_ascii_case(key.as_bytes())) {
        return Ok(Some(format!("the whole URL counts as a key, so the row `{row}` moves; {NAME_NO_URL}")));
    }
    let decoded = decode(key).ok().filter(|decoded| !uses_row(decoded));
    Ok(decoded.map(|decoded| {
        let decoded = shown(&decoded);
        format!("`{key}` is not decoded, so the row `{row}` moves, and not the row of `{decoded}`")
    }))
}

fn is_url(key: &str) -> bool {
    key.split_once("://").is_some_and(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphabetic()))
}

fn target(sources: &AdminSources, text: &str) -> Result<Target, AdminRefusal> {
    match text.parse() {
        // A source's values are trimmed, so the alias would follow another key.
        Ok(Target::SameAs(_)) if text.trim() != text => Err(bad_query("`to` ends with a space".to_owned())),
        Ok(other @ Target::SameAs(_)) => Ok(other),
        _ => known_pool(sources, text).map(Target::Pool),
    }
}

fn known_pool(sources: &AdminSources, name: &str) -> Result<String, AdminRefusal> {
    let routing = (sources.routing)();
    match routing.pools.contains_key(name) {
        true => Ok(name.to_owned()),
        false => Err(AdminRefusal::not_found(
            "unknown_pool",
            format!("there is no pool `{name}`"),
            "`ringway status` shows the pools; add a new one to the file of each proxy, and run `ringway reload`",
        )),
    }
}

fn view(row: String, Move { from, to, .. }: Move) -> RowOrderView {
    RowOrderView { row, from, to, ..RowOrderView::default() }
}

/// The decoded arguments of an order.
struct OrderQuery(Vec<(&'static str, String)>);

impl OrderQuery {
    fn parse(query: &str, verb: RowVerb) -> Result<Self, AdminRefusal> {
        let names: &[&'static str] = match verb {
            // The three URLs of a move may have the same query.
            RowVerb::Check | RowVerb::Hold => &["key", "to", "mover", "hold_max"],
            RowVerb::Switch | RowVerb::Cancel => &["key", "to", "mover", "hold_max", "hold"],
            RowVerb::Set => &["key", "to"],
            RowVerb::Remove => &["key"],
            RowVerb::Forget => &["proxy"],
        };
        let argument = |(name, value): (&str, &str)| {
            let name = names.iter().find(|known| **known == name);
            let name = name.ok_or_else(|| format!("`{}` takes only {}", verb.as_str(), names.join(", ")))?;
            if value.is_empty() {
                return Err(format!("`{name}` has no value"));
            }
            let text = String::from_utf8(decode(value)?).ok();
            let text = text.filter(|text| text.len() <= KEY_BYTES_MAX && !text.contains(char::is_control));
            Ok((*name, text.ok_or_else(|| format!("`{name}` must be text without control characters"))?))
        };
        let arguments = parameters(Some(query)).map(argument);
        let mut parsed = Self(Vec::new());
        for argument in arguments {
            let (name, value) = argument.map_err(bad_query)?;
            match parsed.get(name) {
                None => parsed.0.push((name, value)),
                Some(first) if first == value => {}
                Some(_) => return Err(bad_query(format!("`{name}` has two values"))),
            }
        }
        Ok(parsed)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_str())
    }

    fn required(&self, name: &str) -> Result<&str, AdminRefusal> {
        self.get(name).ok_or_else(|| bad_query(format!("the query lacks `{name}`")))
    }

    /// The id of one hold, or else the name that all holds of a mover have.
    fn hold_or_mover(&self) -> Result<String, AdminRefusal> {
        let mover = self.mover()?;
        match self.get("hold") {
            None => Ok(mover),
            Some(id) if id.rsplit_once('.').is_some_and(|(name, _)| name == mover) => Ok(id.to_owned()),
            Some(_) => Err(bad_query("`hold` is not the id of a hold of this `mover`".to_owned())),
        }
    }

    fn mover(&self) -> Result<String, AdminRefusal> {
        let name = self.required("mover")?;
        match name.len() <= MOVER_BYTES_MAX && name.chars().all(is_of_mover_name) {
            true => Ok(name.to_owned()),
            false => {
                Err(bad_query(format!("`mover` has at most {MOVER_BYTES_MAX} letters, digits and `-_@:`")))
            }
        }
    }
}

/// Whether the name of a move may have this character.
pub fn is_of_mover_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_@:".contains(character)
}

fn bad_query(detail: String) -> AdminRefusal {
    AdminRefusal::bad_request(
        "bad_query",
        detail,
        "correct the query; docs/guide/moving-tenants.md has the calls",
    )
}

impl From<MoveRefusal> for AdminRefusal {
    fn from(MoveRefusal { reason, detail, next }: MoveRefusal) -> Self {
        Self::conflict(reason, detail, next)
    }
}

#[cfg(test)]
mod tests {
    use ringway_config::{Config, load_str};
    use ringway_proxy::{TableOptions, TableSource, Unlisted};
    use ringway_table::{Rows, Version};

    use super::*;

    /// Checks a key on a route with this `key:`, in a table of the ranges from `0`, `g`, `ga` and `r`.
    fn check(route_key: &str, key: &str) -> Result<Option<String>, String> {
        let text = format!(
            "pools: {{ a: ['10.0.0.1:80'] }}\nroutes: [{{ key: {route_key}, table: t }}]\n\
             tables: {{ t: {{ store: 'http://10.0.0.2/kv/t', order: bytes }} }}\n"
        );
        let Config::Proxy(mut config) = load_str("f.yaml", &text).unwrap().config else { panic!("{text}") };
        let options = TableOptions { source: TableSource::new(Lookup::Order), unlisted: Unlisted::Refuse };
        config.proxy.routing.tables.insert("t".to_owned(), options);
        let mut rows = Rows::default();
        for row in ["0", "g", "ga", "r"] {
            rows.add(row.as_bytes(), "a").unwrap();
        }
        let table = Table::of_rows(Lookup::Order, Version(1, 0), rows).unwrap();
        let row = str::from_utf8(table.find(key.as_bytes()).unwrap().row).unwrap();
        let routed = config.proxy.routing.keys_in_table("t", key);
        check_key(&table, key, row, &routed)
            .map_err(|refusal| format!("{}; {}", refusal.detail, refusal.next))
    }

    #[test]
    fn move_of_a_url_suggests_no_wrong_key() {
        for url in ["http://Shop.example/cart", "https://shop.example:8443/?a=b:c", "http://shop.example"] {
            let refusal = check("{ host: true }", url).unwrap_err();
            assert!(refusal.contains("as `shop.example`") && refusal.ends_with(NAME_NO_URL), "{refusal}");
        }
        assert_eq!(check("{ host: true }", "http://inn.example/"), Ok(None), "the host is in the same row");
        let refusal = check("{ header: X-Shop, lower: true }", "HTTP://shop.example/").unwrap_err();
        assert!(refusal.ends_with(NAME_NO_URL), "{refusal}");
        let warning = check("{ header: X-Shop }", "http://shop.example/").unwrap().unwrap();
        assert!(warning.contains("the whole URL counts as a key"), "{warning}");
        let refusal = check("{ host: true }", "Shop.example/cart").unwrap_err();
        assert!(refusal.ends_with("name the key as `shop.example`"), "{refusal}");
    }

    #[test]
    fn move_of_a_percent_encoded_key_warns_if_the_decoded_key_has_another_row() {
        let warning = check("{ header: X-Shop }", "g%C3%BC").unwrap().unwrap();
        assert!(warning.ends_with("the row `g` moves, and not the row of `gü`"), "{warning}");
        for key in ["s%40a", "g%", "g"] {
            assert_eq!(check("{ header: X-Shop }", key), Ok(None), "{key}");
        }
    }
}
