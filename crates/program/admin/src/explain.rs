//! `/v1/explain`: the owners of a key, and the node that the routing chooses, with the reason.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};
use ringway_choice::{
    Access, Affinity, AffinityCause, BackendStates, Chooser, HealthView, NodeLoads, PickOutcome, PickReason,
    PoolKind,
};
use ringway_dispatch::SharedRamp;
use ringway_proxy::key::{RoutedSample, RoutingHead, SampleClient, SampleVerdict, Unroutable};
use ringway_proxy::{AccessRule, KeySource, Reason, RouteOptions, RoutingOptions, StickySession};
use ringway_topology::{Health, KEY_BYTES_MAX, Map, NodeEntry, NodeIndex, Ownership, Partition};
use serde::Deserialize;

use super::answer::AdminRefusal;
use super::api::{Explanation, OwnerView, RequestExplanation, SampleRequest};
use super::browser::is_json;
use super::{AdminState, pools, tables};
use crate::query::parameters;
use crate::text;

/// The characters to encode: all except the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes a key for URLs and responses.
pub fn percent_encode(key: &[u8]) -> String {
    percent_encoding::percent_encode(key, ENCODED).to_string()
}

/// The query `?key=…&route=…&brief=true`. A plus sign means a plus sign, not a space.
pub(super) struct ExplainQuery<'q> {
    /// The percent-encoded key.
    pub(super) key: Option<&'q str>,
    /// Name of the key's route. `None`: the first route.
    pub(super) route: Option<String>,
    /// A list of keys gets brief explanations.
    pub(super) is_brief: bool,
}

impl<'q> ExplainQuery<'q> {
    pub(super) fn parse(query: Option<&'q str>) -> Self {
        let value = |name: &str| parameters(query).find(|(other, _)| *other == name).map(|(_, value)| value);
        let route = value("route").map(|route| percent_decode_str(route).decode_utf8_lossy().into_owned());
        ExplainQuery { key: value("key"), route, is_brief: value("brief") == Some("true") }
    }

    /// The decoded key.
    ///
    /// # Errors
    /// The key is missing or invalid.
    pub(super) fn key(&self) -> Result<Vec<u8>, String> {
        decode(self.key.ok_or("ask /v1/explain?key=KEY, percent-encoded")?)
    }
}

/// The route of this name.
///
/// # Errors
/// There is no route of this name. The message lists the routes.
pub(super) fn find_route<'r>(name: &str, routes: &'r [RouteOptions]) -> Result<&'r RouteOptions, String> {
    routes.iter().find(|route| route.name == name).ok_or_else(|| {
        let names: Vec<_> = routes.iter().map(|route| route.name.as_str()).collect();
        format!("there is no route `{name}`; there are: {}", names.join(", "))
    })
}

/// The keys in a text body, one percent-encoded key per line.
///
/// # Errors
/// A key is invalid. The message names its line.
pub(super) fn keys_of_lines(body: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let text = std::str::from_utf8(body).map_err(|_| "the body is not percent-encoded text".to_owned())?;
    text.lines()
        .enumerate()
        .map(|(number, line)| decode(line).map_err(|problem| format!("line {}: {problem}", number + 1)))
        .collect()
}

/// The JSON body of a request about one key. Unlike a query, it appears in no log of URLs.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyQuestion {
    /// The key as plain text.
    key: String,
    /// Name of the key's route. `None`: the first route.
    #[serde(default)]
    pub(super) route: Option<String>,
}

impl KeyQuestion {
    /// Parses a body. Returns `None` for a text body, which lists keys one per line.
    pub(super) fn parse(headers: &HeaderMap, body: &[u8]) -> Option<Result<Self, String>> {
        let is_question = is_json(headers) && body.trim_ascii_start().starts_with(b"{");
        is_question.then(|| {
            serde_json::from_slice(body).map_err(|error| {
                format!(r#"the body is invalid: {error}; send JSON like {{"key":"user/7","route":"kv"}}"#)
            })
        })
    }

    /// The key.
    ///
    /// # Errors
    /// The key is too short or too long.
    pub(super) fn key(&self) -> Result<&[u8], String> {
        check_length(self.key.as_bytes()).map(|()| self.key.as_bytes())
    }
}

pub(super) fn decode(encoded: &str) -> Result<Vec<u8>, String> {
    let bytes = encoded.as_bytes();
    let has_bad_escape = bytes.iter().enumerate().any(|(at, &b)| {
        let hex = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_hexdigit);
        b == b'%' && !(hex(at + 1) && hex(at + 2))
    });
    if has_bad_escape {
        return Err(
            "a percent sign is not followed by two hex digits; write the sign itself as %25".to_owned()
        );
    }
    let key: Vec<u8> = percent_decode_str(encoded).collect();
    check_length(&key)?;
    Ok(key)
}

fn check_length(key: &[u8]) -> Result<(), String> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(format!("a key has 1 to {KEY_BYTES_MAX} bytes, this one {}", key.len()));
    }
    Ok(())
}

/// What decides about a node besides the map.
pub(super) struct RoutingState {
    /// Whether dead nodes are left out.
    pub(super) health: HealthView,
    pub(super) kind: PoolKind,
    /// That of a primary read, unless a sample request writes.
    pub(super) access: Access,
    /// Ordinary servers that only fail, so that the next owners get their requests.
    pub(super) spared: BTreeSet<NodeIndex>,
    /// `None` for storage nodes, where the owners come first.
    pub(super) ramp: Option<Arc<SharedRamp>>,
}

/// Requests in flight do not count, because an explanation holds for longer than they take.
impl NodeLoads for RoutingState {
    fn outstanding(&self, _: NodeIndex) -> u32 {
        0
    }

    fn admits(&self, _: NodeIndex, _: Duration) -> bool {
        true
    }

    fn is_spared(&self, node: NodeIndex, _: Duration) -> bool {
        self.spared.contains(&node)
    }
}

impl BackendStates for RoutingState {}

/// Explains to which backend this process would send a request for a key.
pub(super) fn explain(
    map: &Map,
    state: &RoutingState,
    route: Option<&RouteOptions>,
    key: &[u8],
) -> Explanation {
    let hashed = route.map_or(key, |route| route.hashed(key));
    at_hash(map, state, key, hashed, map.locate(hashed).hash)
}

/// Like [`explain`], for a key that has this hash because of the text `hashed`.
pub(super) fn at_hash(map: &Map, state: &RoutingState, key: &[u8], hashed: &[u8], hash: u64) -> Explanation {
    let partition = map.settings().partitions.partition_of(hash);
    let owners = map.owners(partition);
    let (choice, why) = choose(map, partition, state, None);
    let owner = |(position, index): (usize, &NodeIndex)| {
        let node = map.node(*index)?;
        Some(OwnerView {
            id: node.id.to_string(),
            role: if position == 0 { "primary" } else { "replica" }.to_owned(),
            zone: node.zone.to_string(),
            store: node.store.to_string(),
            data: node.data.to_string(),
            ring_name: map.settings().algorithm.ring().map(|ring| {
                let configured_name = map.ring_names().get(&node.id).map(ToString::to_string);
                configured_name
                    .or_else(|| ring.default_name(node.data))
                    .unwrap_or_else(|| node.id.to_string())
            }),
            health: text::health(node.health).to_owned(),
            phase: text::phase(node.phase).to_owned(),
        })
    };
    Explanation {
        key: percent_encode(key),
        hashed: (hashed != key).then(|| percent_encode(hashed)),
        hash: format!("{hash:016x}"),
        hashed_by: map.settings().algorithm.key_hash_name().to_owned(),
        partition: partition.0,
        epoch: map.epoch(partition).0,
        owners: owners.as_slice().iter().enumerate().filter_map(owner).collect(),
        choice: choice.map(|node| node.id.to_string()),
        substitute: substitute(map, choice, owners.as_slice()),
        why,
        moving: None,
        digest: map.digest().to_string(),
        place: None,
    }
}

/// Explains the route of a request, its key and the node that it goes to.
///
/// # Errors
/// The body is invalid, or the proxy would refuse the request. The detail says why.
pub(super) async fn request(
    state: &Arc<AdminState>,
    body: &[u8],
) -> Result<RequestExplanation, AdminRefusal> {
    let bad_request = |problem: String| {
        AdminRefusal::bad_request(
            "bad_request",
            problem,
            "send `{\"method\":\"GET\",\"target\":\"/path\",\"headers\":[]}`",
        )
    };
    let sample: SampleRequest =
        serde_json::from_slice(body).map_err(|error| bad_request(error.to_string()))?;
    let method: Method =
        sample.method.parse().map_err(|_| bad_request(format!("`{}` is no method", sample.method)))?;
    let uri: Uri =
        sample.target.parse().map_err(|error| bad_request(format!("`{}`: {error}", sample.target)))?;
    let mut headers = HeaderMap::new();
    for (name, value) in &sample.headers {
        let field = name.parse::<HeaderName>().ok().zip(HeaderValue::from_str(value).ok());
        let (name, value) = field.ok_or_else(|| bad_request(format!("`{name}: {value}` is no header")))?;
        headers.append(name, value);
    }
    let head = RoutingHead { method: &method, uri: &uri, headers: &headers };
    let options = (state.sources.routing)();
    if state.sources.health_path.as_deref() == Some(uri.path()) {
        return Ok(RequestExplanation {
            route: "none".to_owned(),
            own_status: Some(200),
            own_cause: Some(
                "`edge.health_path` is open to all clients; it gives 503 while the proxy is not ready"
                    .to_owned(),
            ),
            ..RequestExplanation::default()
        });
    }
    let (routed, SampleVerdict { route, own_response, for_some_addresses }) =
        decide(&options, &sample, head)?;
    let RoutedSample { found, place, rewritten, .. } = match (routed, &own_response) {
        (Ok(routed), _) => routed,
        // The guards come first, so a client that they refuse learns nothing about routes and keys.
        (Err(_), Some(own)) if own.status == Reason::AddressDenied.status() => {
            return Ok(RequestExplanation {
                route: route.map_or("none", |at| &options.routes[at].name).to_owned(),
                own_status: Some(own.status),
                own_cause: Some(own.cause.clone()),
                rule: own.rule.clone(),
                ..RequestExplanation::default()
            });
        }
        (Err(unroutable), _) => return Err(refusal(&options.routes, &sample, unroutable)),
    };
    let route = &options.routes[found.route];
    let policy = &route.policy;
    let of_route = RequestExplanation {
        route: route.name.clone(),
        rewritten: rewritten.as_ref().map(ToString::to_string),
        own_status: own_response.as_ref().map(|own| own.status),
        rule: own_response.as_ref().or(for_some_addresses.as_ref()).and_then(|own| own.rule.clone()),
        own_cause: own_response.map(|own| own.cause),
        for_some_addresses: for_some_addresses.map(|own| own.cause),
        backup: policy.backup_pool.clone(),
        diverted_by: match policy.busy {
            Some(_) => Some("busy".to_owned()),
            None if policy.spread.is_some() => Some("spread".to_owned()),
            None => (!policy.retry_statuses.is_empty()).then(|| "retry_on".to_owned()),
        },
        ..RequestExplanation::default()
    };
    if of_route.own_status.is_some() {
        return Ok(of_route);
    }
    let key_from = place.as_ref().map(ToString::to_string);
    if let Some(by_key) = &policy.pool_by_key {
        let mut explained =
            tables::explain_keys(state, &options, route, by_key, vec![found.key.to_vec()]).await?;
        let explanation = explained.pop();
        return Ok(RequestExplanation {
            pool: explanation.as_ref().and_then(|explanation| explanation.place.as_ref()?.pool.clone()),
            key_from,
            explanation,
            ..of_route
        });
    }
    let pool = policy.pool.clone();
    let state = pools::of_route(state, Some(route)).await?;
    let map = &state.sources.snapshot.load();
    let is_read = method.is_safe() || policy.only_reads;
    let access = if is_read { Access::ReadPrimary } else { Access::Write };
    let state = &RoutingState { access, ..state.routing_state(map) };
    if found.key.is_empty() {
        if let Some(cookie) = route.key.sticky_cookie()
            && let Some(session) = StickySession::in_pool(&headers, &cookie.name, pool.as_deref())
        {
            return Ok(RequestExplanation {
                pool,
                key_from: Some(KeySource::Sticky(cookie.clone()).to_string()),
                explanation: Some(explain_session(map, state, route, &session)),
                ..of_route
            });
        }
        return Ok(RequestExplanation { pool, ..of_route });
    }
    Ok(RequestExplanation {
        pool,
        key_from,
        explanation: Some(explain(map, state, Some(route), &found.key)),
        ..of_route
    })
}

/// The route and the key of a sample, and the response of the front door.
type SampleDecision<'r> = (Result<RoutedSample<'r>, Unroutable>, SampleVerdict);

/// Decides about a sample as a worker does.
///
/// # Errors
/// The decision depends on the listener's port, and the sample names none.
fn decide<'r>(
    options: &RoutingOptions,
    sample: &SampleRequest,
    head: RoutingHead<'r>,
) -> Result<SampleDecision<'r>, AdminRefusal> {
    let body = Bytes::from(sample.body.clone().unwrap_or_default());
    let address = sample.client.map(|peer| options.client(head.headers, peer));
    let client = SampleClient { address, has_certificate: sample.certificate };
    let at_port = |port| {
        let routed = options.route_sample((head, body.clone()), address.map(|it| it.address), port);
        (routed, options.judge_sample((head, body.clone()), client, port))
    };
    let in_host = || head.headers.get(header::HOST)?.to_str().ok()?.rsplit_once(':')?.1.parse().ok();
    if let Some(port) = sample.port.or_else(in_host) {
        return Ok(at_port(port));
    }
    let of_routes = options.policies().map(|policy| &policy.conditions);
    let of_rules = options.access_rules.iter().flat_map(AccessRule::all_matches).map(|it| &it.conditions);
    let ports: BTreeSet<u16> = of_routes.chain(of_rules).flat_map(|it| &it.ports).copied().collect();
    let at_other_port = at_port((1..=u16::MAX).find(|port| !ports.contains(port)).unwrap_or_default());
    if let Some(port) = ports.into_iter().find(|port| at_port(*port) != at_other_port) {
        let next = format!("write the listener's port into the URL, like `http://HOST:{port}/…`");
        return Err(AdminRefusal::bad_request(
            "bad_request",
            "the route depends on the port".to_owned(),
            next,
        ));
    }
    Ok(at_other_port)
}

/// Why the proxy would refuse a sample that has no route or no key.
fn refusal(routes: &[RouteOptions], sample: &SampleRequest, (reason, route): Unroutable) -> AdminRefusal {
    let route = route.map(|at| &routes[at]);
    let names: Vec<_> = routes.iter().map(|route| format!("`{}`", route.name)).collect();
    let detail = match reason {
        Reason::NoRoute => format!("no route matches; the routes are {}", names.join(", ")),
        _ => route.and_then(|route| route.key_problem(reason)).unwrap_or_else(|| reason.title().to_owned()),
    };
    let next = match (reason, route) {
        (Reason::KeyMissing, Some(route)) if route.key.has_certificate() => {
            "a sample has no certificate; give the certificate's name as the key: `ringway explain NAME`"
        }
        (Reason::KeyMissing, Some(route)) if route.key.has_body() => {
            "give a body that has the key: `--body JSON` or `--body @FILE`"
        }
        (Reason::KeyMissing, Some(_)) if sample.client.is_none() => {
            "add the part of the request that holds the key; for a client's address, use `--from ADDRESS`"
        }
        _ => "correct the request: the proxy refuses it with the same message",
    };
    AdminRefusal::bad_request(reason.label(), detail, next)
}

/// Explains to which server this process would send a request with a sticky cookie.
fn explain_session(
    map: &Map,
    state: &RoutingState,
    route: &RouteOptions,
    session: &StickySession,
) -> Explanation {
    let key = session.key();
    let mut explanation = explain(map, state, Some(route), key.as_bytes());
    let location = map.locate(key.as_bytes());
    let (choice, why) = choose(map, location.partition, state, Some(session));
    explanation.substitute = substitute(map, choice, location.owners.as_slice());
    explanation.choice = choice.map(|node| node.id.to_string());
    explanation.why = why;
    explanation
}

/// The address of a chosen node that is none of the owners.
fn substitute(map: &Map, choice: Option<&NodeEntry>, owners: &[NodeIndex]) -> Option<String> {
    let (choice, mut owners) = (choice?, owners.iter().filter_map(|owner| map.node(*owner)));
    owners.all(|owner| owner.id != choice.id).then(|| choice.data.to_string())
}

/// The choice for a request's first attempt, and its reason in words.
fn choose<'m>(
    map: &'m Map,
    partition: Partition,
    state: &RoutingState,
    session: Option<&StickySession>,
) -> (Option<&'m NodeEntry>, String) {
    let row = map.owners(partition);
    let owners = row.as_slice();
    let interim =
        state.ramp.as_ref().and_then(|ramp| ramp.interim((map, state.health), partition, session.is_none()));
    let of_cookie = session.and_then(|session| session.preferred_server()?.find(map, owners));
    let mut chooser = Chooser::for_read(state.kind, (map, state.health), partition, state);
    chooser.request.access = state.access;
    chooser.interim = interim.map(|interim| interim.node);
    chooser.affinity = of_cookie.map(|backend| Affinity { backend, cause: AffinityCause::StickyCookie });
    let ignored_note = match state.health {
        HealthView::Trusted => "",
        HealthView::Ignored => {
            "; health is ignored, because so many backends look dead that this process is probably cut off itself"
        }
    };
    match chooser.choose() {
        PickOutcome::Owner { position, node, why } => {
            let time = match (why, interim) {
                (PickReason::Interim, Some(it)) => format!(" in {} s", it.moves_in.as_secs_f64().ceil()),
                _ => String::new(),
            };
            let node = map.node(node);
            let health = node.map_or(Health::Unknown, |node| node.health);
            let spared =
                owners.iter().take(usize::from(position)).filter(|owner| state.spared.contains(owner));
            let spared = spared.filter_map(|owner| Some(map.node(*owner)?.id.as_str()));
            let spared_note = match spared.collect::<Vec<_>>().as_slice() {
                [] => String::new(),
                ids => format!("; all recent requests failed at {}", ids.join(" and ")),
            };
            let is_only_owner = state.kind == PoolKind::BackendsWithoutFailover && owners.len() > 1;
            let owner_note = if is_only_owner { "; without `failover`, no replica gets the key" } else { "" };
            let health = text::health(health);
            (node, format!("{}{time}, {health}{spared_note}{ignored_note}{owner_note}", why.words()))
        }
        PickOutcome::NoOwner => (None, "the partition has no owner: no backend is known yet".to_owned()),
        PickOutcome::NoLiveOwner => {
            let consequence = match map.settings().ownership {
                _ if state.kind == PoolKind::BackendsWithoutFailover => {
                    "without `failover`, requests get 503 unless the first owner returns while they wait"
                }
                Ownership::Derived => {
                    "no other node replaces it in derived ownership; requests get 503 until it is back"
                }
                Ownership::Claimed => "requests wait until another owner is the primary",
            };
            (None, format!("no owner that may be tried is alive; {consequence}"))
        }
    }
}

#[cfg(test)]
mod tests {
    mod idle_proxy;

    use super::*;

    #[test]
    fn key_in_an_explain_request_is_percent_decoded() {
        let key_of = |query: Option<&'static str>| ExplainQuery::parse(query).key();
        assert_eq!(key_of(Some("key=a%2Fb+c")).unwrap(), b"a/b+c");
        assert_eq!(key_of(Some("x=1&key=k")).unwrap(), b"k");
        for bad in
            [None, Some(""), Some("key="), Some("key=%"), Some("key=%4"), Some("key=%zz"), Some("keys=1")]
        {
            assert!(key_of(bad).is_err(), "{bad:?}");
        }
        assert!(decode(&"x".repeat(4_097)).is_err());
        assert_eq!(keys_of_lines(b"a\nb%20c\n").unwrap(), [b"a".to_vec(), b"b c".to_vec()]);
        assert!(keys_of_lines(b"a\n%\n").unwrap_err().starts_with("line 2"));
        assert_eq!(percent_encode("a/b ä~".as_bytes()), "a%2Fb%20%C3%A4~");
    }

    #[test]
    fn explain_endpoint_hashes_only_the_part_of_the_key_that_the_route_selects() {
        let mut routes = vec![RouteOptions::path("/kv/{key}", "key").unwrap()];
        routes[0].part = Some(ringway_proxy::KeyPart::Until(":".to_owned()));
        let settings = ringway_topology::ClusterSettings {
            name: "shop".parse().unwrap(),
            partitions: ringway_topology::PartitionCount::new(1_024).unwrap(),
            replicas: 1,
            hash_seed: 0,
            epsilon_ppm: 50_000,
            algorithm: ringway_topology::Algorithm::Balanced,
            ownership: Ownership::Derived,
        };
        let map = Map::empty(settings.into());
        let route = routes.first();
        let state = RoutingState {
            health: HealthView::of(&map),
            kind: PoolKind::DerivedNodes,
            access: Access::ReadPrimary,
            spared: BTreeSet::new(),
            ramp: None,
        };
        let explain = |key: &[u8]| explain(&map, &state, route, key);
        let (whole, part) = (explain(b"user7"), explain(b"user7:cart"));
        assert_eq!((whole.hashed, part.hashed.as_deref()), (None, Some("user7")));
        assert_eq!(whole.hash, part.hash);
        let find = |query| find_route(&ExplainQuery::parse(Some(query)).route.unwrap(), &routes);
        assert!(find("route=x").unwrap_err().contains("/kv/{key}"));
        assert!(find("route=%2Fkv%2F%7Bkey%7D").is_ok());
    }
}
