//! The headers of the node contract (docs/reference/node-contract.md), and the decision where a request is served in derived
//! ownership.

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use ringway_ownership::RequestId;
use ringway_proxy::{Claim, LogPosition, ReadConsistency};
use ringway_topology::map::Location;
use ringway_topology::{Epoch, Map, Owner, Partition};

use crate::problem::NodeRefusal;

/// Router → node: the partition that the router computed for the key.
pub(crate) const RINGWAY_PARTITION: HeaderName = HeaderName::from_static("ringway-partition");
/// Router → node: the epoch of the claim that the router follows. Node → router: the epoch at which the node
/// served.
pub const RINGWAY_EPOCH: HeaderName = HeaderName::from_static("ringway-epoch");
/// Node → router, in a 421: the claim that the node knows.
pub const RINGWAY_CLAIM: HeaderName = HeaderName::from_static("ringway-claim");
/// Router → node, writes: the id of the write. A repeat has the same id.
pub const RINGWAY_REQUEST_ID: HeaderName = HeaderName::from_static("ringway-request-id");
/// Router → node: the router does not reach the primary, and this node has to forward the request to it.
pub(crate) const RINGWAY_FORWARD: HeaderName = HeaderName::from_static("ringway-forward");
/// Router → node, reads: the consistency that the client asks for; `any` lets every owner respond.
pub const RINGWAY_READS: HeaderName = HeaderName::from_static("ringway-reads");
/// Node → router → client, in responses to `any` reads: how stale the value may be, in milliseconds.
pub(crate) const RINGWAY_STALENESS: HeaderName = HeaderName::from_static("ringway-staleness");
/// Router → node, in a client's session: the log position up to which the responding owner must have applied the
/// log.
pub const RINGWAY_AFTER: HeaderName = HeaderName::from_static("ringway-after");
/// Node → router, in responses to `Ringway-After`: a log position. The response reflects no log entry after it.
pub const RINGWAY_POSITION: HeaderName = HeaderName::from_static("ringway-position");
/// Node → router, writes: `unknown` (503) when the write may or may not take effect; `forgotten` (409) when the
/// node no longer remembers requests as old as this id. For any request: `busy` (503).
pub const RINGWAY_OUTCOME: HeaderName = HeaderName::from_static("ringway-outcome");
/// The [`RINGWAY_OUTCOME`] of a 503 for which the node has too many requests.
pub(crate) const OUTCOME_BUSY: http::HeaderValue = http::HeaderValue::from_static("busy");

/// The partition and the epoch that a router adds to every request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RouterHeaders {
    pub(crate) partition: Partition,
    pub(crate) epoch: Epoch,
}

impl RouterHeaders {
    /// Reads both headers; `None` when the request has neither, because it comes directly from a client.
    ///
    /// *Errors*: one header is missing, repeated or not a decimal number.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, NodeRefusal> {
        let partition = numeric_header(headers, &RINGWAY_PARTITION)?;
        let epoch = numeric_header(headers, &RINGWAY_EPOCH)?;
        match (partition, epoch) {
            (None, None) => Ok(None),
            (Some(partition), Some(epoch)) => {
                let partition = u32::try_from(partition).map_err(|_| NodeRefusal::ContractMalformed)?;
                Ok(Some(Self { partition: Partition(partition), epoch: Epoch(epoch) }))
            }
            _ => Err(NodeRefusal::ContractMalformed),
        }
    }
}

fn numeric_header(headers: &HeaderMap, name: &HeaderName) -> Result<Option<u64>, NodeRefusal> {
    let Some(value) = single(headers, name)? else { return Ok(None) };
    let digits = value.to_str().ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
    digits.and_then(|text| text.parse().ok()).map(Some).ok_or(NodeRefusal::ContractMalformed)
}

/// The value of a header that may occur once.
///
/// *Errors*: the header is repeated. Its lines could contradict each other.
fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a HeaderValue>, NodeRefusal> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() { Err(NodeRefusal::ContractMalformed) } else { Ok(first) }
}

/// The consistency that a read asks for.
///
/// *Errors*: the header is repeated or has an unknown value. Ignoring it could give a staler response than the client
/// accepts.
pub(crate) fn requested_consistency(headers: &HeaderMap) -> Result<ReadConsistency, NodeRefusal> {
    let Some(value) = single(headers, &RINGWAY_READS)? else { return Ok(ReadConsistency::Primary) };
    ReadConsistency::from_header(value).ok_or(NodeRefusal::ContractMalformed)
}

/// The newest log position of the partition that the client's session has seen; `None` outside a session.
///
/// *Errors*: the header is repeated or is not a position. Ignoring it could give a response older than what the client
/// has seen.
pub(crate) fn session_position(headers: &HeaderMap) -> Result<Option<LogPosition>, NodeRefusal> {
    let Some(value) = single(headers, &RINGWAY_AFTER)? else { return Ok(None) };
    let position = value.to_str().ok().and_then(|text| text.parse().ok());
    position.map(Some).ok_or(NodeRefusal::ContractMalformed)
}

/// Reads `<router>;n=<counter>;open=<open>`: the fields of [`RequestId`], `router` in hex. `None` when a write has no
/// id.
///
/// *Errors*: the header is repeated or malformed. Such a write is refused, because a repeat of it could not be
/// recognised.
pub(crate) fn request_id(headers: &HeaderMap) -> Result<Option<RequestId>, NodeRefusal> {
    let Some(value) = single(headers, &RINGWAY_REQUEST_ID)? else { return Ok(None) };
    let parsed = value.to_str().ok().and_then(parse_request_id).filter(|id| id.open <= id.counter);
    parsed.map(Some).ok_or(NodeRefusal::ContractMalformed)
}

fn parse_request_id(text: &str) -> Option<RequestId> {
    let mut fields = text.split(';').map(str::trim);
    let hex = fields.next().filter(|hex| hex.len() == 32 && hex.bytes().all(|b| b.is_ascii_hexdigit()))?;
    let router = u128::from_str_radix(hex, 16).ok()?;
    let (mut counter, mut open) = (None, None);
    for field in fields {
        let (name, value) = field.split_once('=')?;
        let number = || value.bytes().all(|b| b.is_ascii_digit()).then(|| value.parse().ok()).flatten();
        match name {
            "n" => counter = Some(number()?),
            "open" => open = Some(number()?),
            _ => {}
        }
    }
    Some(RequestId { router, counter: counter?, open: open? })
}

/// Where a request is served in derived ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoutingDecision {
    /// This node serves the request.
    Serve,
    /// A router sent the request, and this node may not serve it at the router's epoch: 421 with the claim.
    /// Forwarding could loop between two nodes whose maps differ.
    Misdirected,
    /// A client sent the request, and another node is the primary: the request is forwarded, one hop.
    Forward,
}

/// Decides where a request is served, by this node's own map. The router's epoch and partition must match it.
pub(crate) fn admit(
    map: &Map,
    located: &Location,
    me: &Owner,
    method: &Method,
    router_headers: Option<RouterHeaders>,
) -> Result<RoutingDecision, NodeRefusal> {
    match router_headers {
        None if is_primary(map, located, me) => Ok(RoutingDecision::Serve),
        None => Ok(RoutingDecision::Forward),
        Some(router_headers) if router_headers.partition != located.partition => {
            Err(NodeRefusal::PartitionMismatch)
        }
        Some(router_headers) => {
            // Any owner may serve a read. Only the primary accepts writes, because it orders them.
            let is_read = matches!(*method, Method::GET | Method::HEAD);
            let is_allowed = if is_read { is_owner(map, located, me) } else { is_primary(map, located, me) };
            let can_serve = is_allowed && router_headers.epoch == located.epoch;
            Ok(if can_serve { RoutingDecision::Serve } else { RoutingDecision::Misdirected })
        }
    }
}

pub(crate) fn is_primary(map: &Map, located: &Location, me: &Owner) -> bool {
    located
        .owners
        .primary()
        .and_then(|index| map.node(index))
        .is_some_and(|n| n.id == me.node && n.store == me.store)
}

fn is_owner(map: &Map, located: &Location, me: &Owner) -> bool {
    let mut owners = located.owners.as_slice().iter().filter_map(|index| map.node(*index));
    owners.any(|n| n.id == me.node && n.store == me.store)
}

/// The claim of a partition in this node's map.
pub(crate) fn claim(map: &Map, partition: Partition) -> Claim {
    let row = map.owners(partition);
    let owners = row.as_slice().iter().filter_map(|index| map.node(*index));
    let owners = owners.map(|n| Owner { node: n.id.clone(), store: n.store }).collect();
    Claim { partition, epoch: map.epoch(partition), owners }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringway_topology::StoreId;

    use super::*;
    use crate::precondition::Etag;
    use ringway_testkit::document::NODE_CONTRACT;

    fn read(lines: &[(&HeaderName, &str)]) -> Result<Option<RouterHeaders>, NodeRefusal> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, HeaderValue::from_str(value).unwrap());
        }
        RouterHeaders::from_headers(&headers)
    }

    #[test]
    fn partition_and_epoch_headers_are_required_together() {
        let (p, e) = (&RINGWAY_PARTITION, &RINGWAY_EPOCH);
        assert_eq!(read(&[]), Ok(None));
        let router_headers = RouterHeaders { partition: Partition(4_711), epoch: Epoch(8) };
        assert_eq!(read(&[(p, "4711"), (e, "8")]), Ok(Some(router_headers)));
        for bad in [
            vec![(p, "1")],
            vec![(e, "1")],
            vec![(p, ""), (e, "1")],
            vec![(p, "-1"), (e, "1")],
            vec![(p, "+1"), (e, "1")],
            vec![(p, "1x"), (e, "1")],
            vec![(p, "1"), (p, "1"), (e, "1")],
            vec![(p, "4294967296"), (e, "1")],
            vec![(p, "1"), (e, "18446744073709551616")],
        ] {
            assert_eq!(read(&bad), Err(NodeRefusal::ContractMalformed), "{bad:?}");
        }
    }

    #[test]
    fn repeated_consistency_or_session_header_is_refused() {
        for (name, value) in [(RINGWAY_READS, "any"), (RINGWAY_AFTER, "8.301")] {
            let mut headers = HeaderMap::new();
            headers.append(name.clone(), HeaderValue::from_static(value));
            assert!(requested_consistency(&headers).is_ok() && session_position(&headers).is_ok(), "{name}");
            headers.append(name.clone(), HeaderValue::from_static(value));
            assert!(
                requested_consistency(&headers).is_err() || session_position(&headers).is_err(),
                "{name}"
            );
        }
    }

    #[test]
    fn malformed_request_id_is_refused() {
        let read = |lines: &[&str]| {
            let mut headers = HeaderMap::new();
            for line in lines {
                headers.append(RINGWAY_REQUEST_ID, HeaderValue::from_str(line).unwrap());
            }
            request_id(&headers)
        };
        let hex = "000000000000000000000000000000ab";
        assert_eq!(read(&[]), Ok(None));
        let id = RequestId { router: 0xab, counter: 17, open: 15 };
        assert_eq!(read(&[&format!("{hex};n=17;open=15")]), Ok(Some(id)));
        assert_eq!(read(&[&format!("{hex}; n=17; open=15; later=x")]), Ok(Some(id)));
        let good = format!("{hex};n=17;open=15");
        for bad in [
            "",
            hex,
            &format!("{hex};n=17"),
            &format!("{hex};open=17"),
            &format!("{hex};n=1;open=2"),
            &format!("{hex};n=-1;open=0"),
            &format!("{hex};n=+1;open=1"),
            &format!("{hex};n=18446744073709551616;open=1"),
            &format!("{};n=17;open=15", &hex[1..]),
            &format!("{};n=17;open=15", "g".repeat(32)),
        ] {
            assert_eq!(read(&[bad]), Err(NodeRefusal::ContractMalformed), "{bad}");
        }
        assert_eq!(read(&[&good, &good]), Err(NodeRefusal::ContractMalformed), "two ids");
    }

    #[test]
    fn documented_router_headers_give_the_expected_partition_epoch_and_request_id() {
        let read = |block: &str| {
            let mut headers = HeaderMap::new();
            for (name, value) in NODE_CONTRACT.block(block) {
                let name: HeaderName = name.parse().unwrap();
                headers.append(name, HeaderValue::from_str(value).unwrap());
            }
            let router_headers = RouterHeaders::from_headers(&headers).unwrap();
            (router_headers, request_id(&headers).unwrap(), requested_consistency(&headers).unwrap())
        };
        let router_headers = Some(RouterHeaders { partition: Partition(4_711), epoch: Epoch(8) });
        let id = RequestId { router: 0xab, counter: 17, open: 15 };
        assert_eq!(read("write"), (router_headers, Some(id), ReadConsistency::Primary));
        let expected = (router_headers, None, ReadConsistency::AnyWithin(Duration::from_millis(500)));
        assert_eq!(read("read"), expected);
    }

    #[test]
    fn ringway_after_header_is_parsed_as_a_log_position_and_refused_if_malformed() {
        let read = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(RINGWAY_AFTER, HeaderValue::from_static(value));
            session_position(&headers)
        };
        let position = LogPosition { epoch: Epoch(8), seq: 301 };
        assert_eq!(read(NODE_CONTRACT.value("session", "Ringway-After")), Ok(Some(position)));
        assert_eq!(read("newest"), Err(NodeRefusal::ContractMalformed));
        assert_eq!(session_position(&HeaderMap::new()), Ok(None));
    }

    /// The values of `Ringway-Outcome` are compared with real responses in crates/store/node/tests/owners.
    #[test]
    fn response_headers_of_a_node_equal_the_documented_examples() {
        let owner =
            |name: &str, store: u128| Owner { node: name.parse().unwrap(), store: StoreId(store << 112) };
        let claim = Claim {
            partition: Partition(4_711),
            epoch: Epoch(8),
            owners: vec![owner("n1", 0x3f9c), owner("n4", 0x09aa)],
        };
        let etag = Etag { version: 301, checksum: xxhash_rust::xxh3::xxh3_64(b"hello") };
        let claim = claim.to_header();
        let lines = [
            (200, RINGWAY_EPOCH, "8".to_owned()),
            (200, http::header::ETAG, etag.to_string()),
            (200, RINGWAY_STALENESS, "120".to_owned()),
            (200, RINGWAY_POSITION, LogPosition { epoch: Epoch(8), seq: 301 }.to_string()),
            (421, RINGWAY_CLAIM, claim.to_str().unwrap().to_owned()),
            (503, RINGWAY_OUTCOME, "unknown".to_owned()),
            (409, RINGWAY_OUTCOME, "forgotten".to_owned()),
        ];
        let documented = NODE_CONTRACT.block("answers");
        assert_eq!(documented.len(), lines.len());
        for ((what, documented), (status, name, value)) in documented.into_iter().zip(lines) {
            assert_eq!(what.to_lowercase(), format!("{status} {name}"));
            assert_eq!(documented, value, "{what}");
        }
    }
}
