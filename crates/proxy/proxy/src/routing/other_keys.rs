//! The further keys that a request names: in its dot segments, and in the `Destination` of WebDAV's `COPY` and `MOVE`.
//!
//! The backend applies such a request to these keys. Without failover it must own them, too. Otherwise a written value
//! would not be found again, and a read would miss a stored value.

use http::{HeaderName, Uri};
use ringway_choice::Reason;
use ringway_dispatch::{Node, Pool};
use ringway_http::http1::unparsed_head::{self, FieldLines};

use crate::exchange::RequestFacts;
use crate::metrics::MethodClass;
use crate::router_core::RouterCore;
use crate::routing::front_door;
use crate::routing::head::RoutingHead;
use crate::routing::key::{self, RoutingKey, Sender};
use crate::routing::table::KeyDetails;

/// RFC 4918 §10.3.
const DESTINATION: HeaderName = HeaderName::from_static("destination");

/// A request with its route and its key.
pub(crate) struct KeyedRequest<'a> {
    pub(crate) head: RoutingHead<'a>,
    pub(crate) lines: Option<&'a FieldLines>,
    pub(crate) sender: &'a Sender<'a>,
    pub(crate) key: &'a RoutingKey<'a>,
}

/// Records the request's further keys for [`are_owned_by`]. The check waits for the attempt, because a pool may have no map
/// yet.
///
/// *Errors*: [`Reason::SeveralOwners`] if such a key is in another pool, or a destination has no known owner.
#[cold]
pub(crate) fn note(
    core: &RouterCore,
    request: &KeyedRequest<'_>,
    facts: &mut RequestFacts,
) -> Result<(), Reason> {
    if facts.pool.is_some_and(|pool| core.dispatcher.pools[pool].has_failover) {
        return Ok(());
    }
    let mut targets = without_dot_segments(request.head.uri);
    if facts.method == MethodClass::Other {
        for value in unparsed_head::values(request.head.headers, request.lines, DESTINATION) {
            let destination = destination(core, request, value).map_err(|detail| refuse(facts, detail))?;
            targets.extend(without_dot_segments(&destination));
            targets.push(destination);
        }
    }
    for uri in &targets {
        let Some(other) = key_of(core, request, uri) else { continue };
        let is_own = other.route == request.key.route && other.hashed() == request.key.hashed();
        if is_own || other.key.is_empty() {
            continue;
        }
        match place_of(core, &other) {
            Some((pool, key)) if Some(pool) == facts.pool => {
                facts.other_server.get_or_insert_default().other_keys.push(key);
            }
            _ => {
                return Err(refuse(
                    facts,
                    "its `Destination` or its dot segments name a key outside its pool",
                ));
            }
        }
    }
    Ok(())
}

/// Whether a backend may get a request with these further keys.
pub(crate) fn are_owned_by(keys: &[Box<[u8]>], pool: &Pool, backend: &Node) -> bool {
    let is_owned = |key: &[u8]| {
        pool.with_map(|map| {
            let owner = map.locate(key).owners.primary().and_then(|owner| map.node(owner));
            owner.is_some_and(|owner| owner.id == backend.id)
        })
    };
    pool.has_failover || keys.iter().all(|key| is_owned(key))
}

/// Parses a destination. *Errors*: why the owner of the destination is unknown.
fn destination(core: &RouterCore, request: &KeyedRequest<'_>, value: &[u8]) -> Result<Uri, &'static str> {
    let uri = Uri::try_from(value.trim_ascii()).ok().filter(|uri| uri.path().starts_with('/'));
    let uri = uri.ok_or("its `Destination` is no absolute URL or path")?;
    let source = &core.options.routes[request.key.route].key;
    let is_key_in_path = !request.key.key.is_empty() && (source.has_path() || source.has_target());
    if is_key_in_path && key_of(core, request, &uri).is_none_or(|other| other.key.is_empty()) {
        return Err("its `Destination` has no route or no key");
    }
    Ok(uri)
}

/// The targets that servers make of one with `.` or `..`.
fn without_dot_segments(uri: &Uri) -> Vec<Uri> {
    let with_path = |path: String| {
        let target = match uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path,
        };
        let mut parts = uri.clone().into_parts();
        parts.path_and_query = Some(target.parse().ok()?);
        Uri::from_parts(parts).ok()
    };
    front_door::with_resolved_dots(uri.path()).into_iter().filter_map(with_path).collect()
}

/// The route and the key that the request would have with another target. `None` if no backend would get it.
fn key_of<'a>(core: &RouterCore, request: &KeyedRequest<'a>, uri: &'a Uri) -> Option<RoutingKey<'a>> {
    let head = RoutingHead { uri, ..request.head };
    let key = key::routing_key_from(core.routes(), head, request.sender).ok()?;
    (!core.access.has_answer(key.route)).then_some(key)
}

/// The pool of a key, and the bytes that this pool hashes. `None` if the key has no pool at present.
fn place_of(core: &RouterCore, key: &RoutingKey<'_>) -> Option<(usize, Box<[u8]>)> {
    let mut limits = &core.limits[key.route];
    let mut details = KeyDetails::default();
    if let Some(by_key) = &limits.by_key {
        let places = (&core.tables[..], &core.dispatcher.pools[..]);
        limits = by_key.of_key(key.hashed(), places, &mut None, &mut details).ok()?;
    }
    Some((limits.pool, details.main_name.as_deref().unwrap_or(key.hashed()).into()))
}

fn refuse(facts: &mut RequestFacts, detail: &str) -> Reason {
    facts.detail = Some(detail.into());
    Reason::SeveralOwners
}
