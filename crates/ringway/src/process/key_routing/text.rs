//! The settings as the state file has them. Another text for the same setting would make the next start refuse its file.

use ringway_config::TableSettings;
use ringway_proxy::tls::CertificateName;
use ringway_proxy::{KeyPart, KeySource, RouteMatch, RouteOptions, Unlisted};
use ringway_table::{KeyNumber, Lookup, Sharding};

const KEY: &str = "key: ";
const ROUTE: &str = "match: ";

/// Identifies a route by its `match`, because a route without a name is named after its position.
pub(super) fn route_section(route: &RouteOptions) -> String {
    let RouteMatch { path, host, method } = &route.matching;
    let method = method.as_ref().map(|method| format!("{method} ")).unwrap_or_default();
    let host = host.as_ref().map(ToString::to_string).unwrap_or_default();
    let path = path.as_ref().map_or_else(|| "/**".to_owned(), ToString::to_string);
    format!("{ROUTE}{method}{host}{path}")
}

pub(super) fn is_route_section(section: &str) -> bool {
    section.starts_with(ROUTE)
}

/// One text for each place of the route's key, with the places before it. So a further last place replaces no text.
pub(super) fn of_route(route: &RouteOptions) -> Vec<String> {
    let part = match &route.part {
        None => String::new(),
        Some(KeyPart::Until(end)) => format!(", until {end}"),
        Some(KeyPart::Between(start, end)) => format!(", between {start} and {end}"),
    };
    let sources = route.key.places().iter().filter(|source| **source != KeySource::Unkeyed);
    let places: Vec<_> = sources.map(|source| of_source(source, route)).collect();
    (1..=places.len()).map(|count| format!("{KEY}{}{part}", places[..count].join(" or "))).collect()
}

pub(super) fn is_key(text: &str) -> bool {
    text.starts_with(KEY)
}

/// The lookup, and the place of keys without a row if they have one.
pub(super) fn of_table(table: &TableSettings) -> Vec<String> {
    let lookup = match table.lookup {
        Lookup::Key => "rows: keys".to_owned(),
        Lookup::Order => "rows: ranges of keys".to_owned(),
        Lookup::Shard(Sharding { count, number: KeyNumber::Decimal }) => format!("rows: mod {count}"),
        Lookup::Shard(Sharding { count, number: KeyNumber::Murmur2 }) => format!("rows: murmur2 mod {count}"),
    };
    let unlisted = match &table.unlisted {
        Unlisted::Refuse => return vec![lookup],
        Unlisted::Pool(pool) => pool.clone(),
        Unlisted::Table(other) => format!("table {other}"),
        Unlisted::Hash(pools) => {
            // The order of the pools moves no key.
            let mut pools = pools.clone();
            pools.sort();
            format!("hash [{}]", pools.join(", "))
        }
    };
    vec![lookup, format!("unlisted: {unlisted}")]
}

fn of_source(source: &KeySource, route: &RouteOptions) -> String {
    let of_all = |sources: &[KeySource]| Vec::from_iter(sources.iter().map(|it| of_source(it, route)));
    match source {
        KeySource::Path(name) if route.matching.path.as_ref().is_some_and(|path| path.names_rest(name)) => {
            format!("path {name}...")
        }
        KeySource::Path(name) => format!("path {name}"),
        KeySource::Header(name) => format!("header {name}"),
        KeySource::Query(name) => format!("query {name}"),
        KeySource::Cookie(name) => format!("cookie {name}"),
        KeySource::Sticky(cookie) => format!("sticky_cookie {}", cookie.name),
        KeySource::Token(claim) => format!("token {claim}"),
        KeySource::Json(pointer) => format!("json {pointer}"),
        KeySource::Certificate(CertificateName::Uri) => "certificate uri".to_owned(),
        KeySource::Certificate(CertificateName::Dns) => "certificate dns".to_owned(),
        KeySource::Certificate(CertificateName::CommonName) => "certificate common name".to_owned(),
        KeySource::Host => "host".to_owned(),
        KeySource::Target => "target".to_owned(),
        KeySource::Client => "client".to_owned(),
        KeySource::Conversation => "conversation".to_owned(),
        KeySource::Unkeyed => "none".to_owned(),
        KeySource::First(sources) => format!("({})", of_all(sources).join(" or ")),
        KeySource::Joined(sources) => format!("({})", of_all(sources).join(" and ")),
        KeySource::AsWritten(source) => format!("{} as written", of_source(source, route)),
        KeySource::AsSent(source) => format!("{} as sent", of_source(source, route)),
        KeySource::Lower(source) => format!("{} in lower case", of_source(source, route)),
        KeySource::Matched(source, pattern) => format!("{} by pattern {pattern}", of_source(source, route)),
    }
}
