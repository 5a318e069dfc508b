//! Warnings for a route whose keys another proxy hashed before, if `cluster.placement` keeps its ring. These keys stay on
//! their servers only if the route reads them as that proxy did.

use ringway_proxy::KeySource;
use ringway_topology::ProxyRing;

use crate::section::Section;

/// The proxy's name, if it takes its keys from HTTP requests as nginx does.
fn name(ring: ProxyRing) -> Option<&'static str> {
    match ring {
        ProxyRing::Nginx => Some("nginx"),
        ProxyRing::HaProxy => Some("HAProxy"),
        ProxyRing::Ketama | ProxyRing::Envoy => None,
    }
}

/// Warns of a query parameter without a word on how its values are spelled.
pub(super) fn warn_of_encoded_values(key: &Section<'_>, ring: ProxyRing, source: &KeySource) {
    let (Some(proxy), KeySource::Query(parameter)) = (name(ring), source) else { return };
    key.warn("query", format!("encoded values (`%3A`, `+`) get other backends than {proxy} gave them"))
        .accepted("`as: sent` or `as: decoded` beside `query`")
        .because(format!("{proxy} hashes a value as the client sent it, and ringway decodes the value first"))
        .remedy(format!(
            "write `key: {{ query: {parameter}, as: sent }}`, or `as: decoded` if no value is encoded"
        ));
}

/// Warns of requests that were served before, and would get 400.
pub(super) fn warn_of_missing_key(route: &Section<'_>, ring: ProxyRing, key: &KeySource) {
    let Some(proxy) = name(ring) else { return };
    let may_be_absent = |source: &KeySource| match source {
        KeySource::Header(_) | KeySource::Query(_) => true,
        KeySource::AsWritten(source) | KeySource::AsSent(source) => matches!(**source, KeySource::Query(_)),
        _ => false,
    };
    if route.field("without_key").is_some() || !key.places().iter().all(may_be_absent) {
        return;
    }
    route
        .warn("key", format!("requests without {key} get 400"))
        .accepted("`without_key: any` or `without_key: refuse` beside `key`")
        .because(format!("{proxy} spreads such requests over all backends"))
        .remedy("write `without_key: any`, or `without_key: refuse` if every request has the key");
}
