//! The changes that a proxy makes to headers, in both directions (RFC 9110 §7.6).
//!
//! Hop-by-hop fields and `Ringway-*` are removed *before* the router adds its own fields. So
//! `Connection: ringway-epoch` from a client cannot remove a field that the router adds.

use std::rc::Rc;

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, Version, header, request};
use http_body::Body as _;
use ipnet::IpNet;
use ringway_choice::Reason;
use ringway_http::body::{Body, UnparsedHead};
use ringway_http::client::{self, Client, is_trusted};
use ringway_http::edge::ConnectionInfo;
use ringway_http::fields::{self, is_grpc, is_host, is_ringway_field, mark_never_indexed};
use ringway_http::http1::unparsed_head::{FieldLines, InspectedHeaders, MayTunnel};
use ringway_topology::Epoch;

use crate::options::{HeaderOptions, RouteOptions, RoutingOptions};
use crate::policy::RoutePolicy;
use crate::routing::reads::ReadConsistency;
use crate::screening::forwarded;
use crate::screening::ids::TraceId;

/// Maximum number of bytes that a router adds to a request whose host, client address and pseudonym are of usual
/// length.
pub const ADDED_BYTES_MAX: usize = 4 << 10;

/// Maximum length of an `X-Request-Id` that is accepted from a client. A longer id is replaced.
pub(crate) const REQUEST_ID_BYTES_MAX: usize = 256;

pub(crate) const RINGWAY_EPOCH: HeaderName = HeaderName::from_static("ringway-epoch");
pub(crate) const RINGWAY_CLAIM: HeaderName = HeaderName::from_static("ringway-claim");
pub(crate) const RINGWAY_OUTCOME: HeaderName = HeaderName::from_static("ringway-outcome");
pub(crate) const RINGWAY_REQUEST_ID: HeaderName = HeaderName::from_static("ringway-request-id");
pub(crate) const RINGWAY_EXPLAIN: HeaderName = HeaderName::from_static("ringway-explain");
pub(crate) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub(crate) const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");
pub(crate) const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");

const RINGWAY_READS: &str = "ringway-reads";
const STALENESS: &str = "ringway-staleness";

/// The name of this router in `Via` and `Proxy-Status`.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) pseudonym: String,
    via_http10: HeaderValue,
    via_http1: HeaderValue,
    via_http2: HeaderValue,
}

impl Identity {
    /// A pseudonym is a token ([`crate::RoutingOptions::check`]), so it always makes a header value.
    pub(crate) fn new(pseudonym: String) -> Self {
        let via = |version| {
            let text = format!("{version} {pseudonym}");
            HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static("1.1 ringway"))
        };
        Self { via_http10: via("1.0"), via_http1: via("1.1"), via_http2: via("2.0"), pseudonym }
    }

    /// The `Via` value for a message that arrived by this version of HTTP.
    pub(crate) fn via(&self, version: Version) -> &HeaderValue {
        match version {
            Version::HTTP_2 => &self.via_http2,
            Version::HTTP_10 => &self.via_http10,
            _ => &self.via_http1,
        }
    }
}

/// What screening learned from a request's headers before it changed them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ScreeningResult {
    /// A trusted client asks for the routing decision.
    pub(crate) explain: bool,
    /// The client speaks gRPC and reads errors from trailers only.
    pub(crate) grpc: bool,
    /// The client sent `Content-Length`.
    pub(crate) length: bool,
    /// The headers have no `Host`: the target names the host.
    pub(crate) host_in_target: bool,
    /// How fresh the response has to be, if the client says so.
    pub(crate) reads: Option<ReadConsistency>,
}

/// The result of one pass over a header section.
#[derive(Default)]
pub(crate) struct HeaderFindings {
    hosts: u8,
    /// `Host` is among the unparsed lines, and its syntax has been checked.
    has_unparsed_host: bool,
    lengths: u8,
    codings: u8,
    has_connection: bool,
    /// Any other hop-by-hop field.
    has_hop_by_hop: bool,
    has_upgrade: bool,
    te_trailers: bool,
    te_other: bool,
    coding_unknown: bool,
    has_ringway_field: bool,
    explain: bool,
    reads: Option<ReadConsistency>,
    /// `Ringway-Reads` has an unknown value.
    reads_unknown: bool,
    grpc: bool,
    cookies: u8,
    has_via: bool,
    max_forwards: u8,
    request_ids: u8,
}

impl HeaderFindings {
    #[inline]
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let mut findings = Self::default();
        for (name, value) in headers {
            match name.as_str() {
                "host" => findings.hosts = findings.hosts.saturating_add(1),
                "content-length" => findings.lengths = findings.lengths.saturating_add(1),
                "connection" => findings.has_connection = true,
                "keep-alive" | "proxy-connection" => findings.has_hop_by_hop = true,
                "upgrade" => (findings.has_hop_by_hop, findings.has_upgrade) = (true, true),
                "te" => {
                    findings.has_hop_by_hop = true;
                    let trailers = value.as_bytes().trim_ascii().eq_ignore_ascii_case(b"trailers");
                    findings.te_trailers |= trailers || has_token(value, "trailers");
                    findings.te_other |= !trailers;
                }
                "transfer-encoding" => {
                    findings.has_hop_by_hop = true;
                    findings.codings = findings.codings.saturating_add(1);
                    findings.coding_unknown |=
                        !value.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked");
                }
                "content-type" => findings.grpc = is_grpc(value.as_bytes()),
                "via" => findings.has_via = true,
                "max-forwards" => findings.max_forwards = findings.max_forwards.saturating_add(1),
                "x-request-id" => findings.request_ids = findings.request_ids.saturating_add(1),
                "cookie" => findings.cookies = findings.cookies.saturating_add(1),
                other if is_ringway_field(other.as_bytes()) => {
                    findings.has_ringway_field = true;
                    findings.explain |= *name == RINGWAY_EXPLAIN && value.as_bytes() == b"1";
                    if other == RINGWAY_READS {
                        findings.reads = ReadConsistency::from_header(value);
                        findings.reads_unknown |= findings.reads.is_none();
                    }
                }
                _ => {}
            }
        }
        findings
    }

    /// As [`Self::of`], for a head that has some of its fields in `lines`. Of those fields only `Host` matters.
    pub(crate) fn with_lines(headers: &HeaderMap, lines: Option<&FieldLines>) -> Self {
        let mut findings = Self::of(headers);
        if lines.is_some_and(|lines| lines.has_host) {
            findings.hosts = findings.hosts.saturating_add(1);
            findings.has_unparsed_host = true;
        }
        findings
    }

    /// Whether there is an `X-Request-Id` at all.
    pub(crate) fn has_request_id(&self) -> bool {
        self.request_ids > 0
    }

    /// The client's `X-Request-Id`, unless it is empty or longer than [`REQUEST_ID_BYTES_MAX`].
    pub(crate) fn valid_request_id(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let id = if self.request_ids > 0 { headers.get(X_REQUEST_ID) } else { None };
        id.filter(|id| (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())).cloned()
    }

    /// Whether the client's `X-Request-Id` can stay in place: there is exactly one, and no `Connection` field that
    /// could name it.
    pub(crate) fn can_keep_request_id(&self) -> bool {
        self.request_ids == 1 && !self.has_connection
    }

    /// Whether the caller speaks gRPC.
    pub(crate) fn speaks_grpc(&self) -> bool {
        self.grpc
    }

    /// Whether there is a `Ringway-*` field.
    pub(crate) fn has_ringway_field(&self) -> bool {
        self.has_ringway_field
    }

    /// Whether the client offers to change to another protocol.
    pub(crate) fn offers_upgrade(&self) -> bool {
        self.has_upgrade && self.has_connection
    }
}

/// Checks a request's head without changing it, for servers that do not forward requests. Refuses the heads that the
/// router refuses as malformed or unsupported.
///
/// # Errors
/// [`Reason::MalformedRequest`]: respond, and close an HTTP/1.1 connection, because the end of the message is
/// uncertain. [`Reason::ConnectUnsupported`].
///
/// *Cost*: one pass over the headers.
pub fn check_head<B>(request: &Request<B>) -> Result<(), Reason> {
    let headers = request.headers();
    check(request.method(), request.uri(), request.version(), headers, &HeaderFindings::of(headers))
}

/// Checks a request's head, removes what belongs to the client's hop or may not come from a client, and adds the fields
/// that `options` ask for. `AttemptHeaders` has the fields that are added with each attempt.
///
/// *Errors*: the head is malformed or not supported. It may be half changed and must not be forwarded.
///
/// *Cost*: work only for what was found in one pass over the headers.
#[inline(always)]
pub(crate) fn screen_request(
    parts: &mut request::Parts,
    findings: &HeaderFindings,
    (connection, client): (&ConnectionInfo, &Client),
    identity: &Identity,
    options: &HeaderOptions,
    trusted: &[IpNet],
) -> Result<ScreeningResult, Reason> {
    check(&parts.method, &parts.uri, parts.version, &parts.headers, findings)?;
    if findings.reads_unknown && !options.plain_backends {
        return Err(Reason::MalformedRequest);
    }
    if findings.has_via && is_loop(&parts.headers, &identity.pseudonym) {
        return Err(Reason::Loop);
    }
    if findings.max_forwards > 0 && matches!(parts.method, Method::TRACE | Method::OPTIONS) {
        decrement_max_forwards(&mut parts.headers, findings)?;
    }
    strip(&mut parts.headers, findings, |_| false);
    let adds_forwarded = options.forwarded || options.x_forwarded;
    let host_in_target = normalise_target(parts, findings, adds_forwarded)?;
    if findings.te_trailers {
        // `te: trailers` tells the node that trailers reach the client. `TE` is hop-by-hop, so `Connection` must name
        // it.
        parts.headers.insert(header::TE, HeaderValue::from_static("trailers"));
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("te"));
    }
    if findings.cookies > 1 {
        join_cookies(&mut parts.headers);
    }
    if adds_forwarded {
        forwarded::add_origin_fields(&mut parts.headers, (connection, client), options, trusted);
    }
    parts.version = Version::HTTP_11;
    let explain = findings.explain && is_trusted(trusted, connection.peer.ip());
    Ok(ScreeningResult {
        explain,
        grpc: findings.grpc,
        length: findings.lengths > 0,
        host_in_target,
        reads: findings.reads,
    })
}

/// Refuses what must not be forwarded: RFC 9112 §3.2 and §6.3, RFC 9113 §8.2.2 and §8.3.1.
#[inline]
fn check(
    method: &Method,
    uri: &Uri,
    version: Version,
    headers: &HeaderMap,
    findings: &HeaderFindings,
) -> Result<(), Reason> {
    if method == Method::CONNECT {
        return Err(Reason::ConnectUnsupported);
    }
    let http2 = version == Version::HTTP_2;
    if http2
        && (findings.has_connection
            || findings.te_other
            || (findings.has_hop_by_hop && !findings.te_trailers))
    {
        return Err(Reason::MalformedRequest);
    }
    if findings.lengths > 1 || findings.codings > 1 || findings.coding_unknown || findings.hosts > 1 {
        return Err(Reason::MalformedRequest);
    }
    let authority = uri.authority().map(|authority| authority.as_str().as_bytes());
    let host = headers.get(header::HOST).map(|host| host.as_bytes().trim_ascii());
    let has_valid_host = match (authority, host) {
        (None, None) => findings.has_unparsed_host || version == Version::HTTP_10,
        // In HTTP/1.1 the target wins over `Host` (RFC 9112 §3.2.2). In HTTP/2 the two must agree.
        (Some(authority), Some(host)) if http2 && !host.eq_ignore_ascii_case(authority) => false,
        (authority, host) => authority.is_none_or(is_host) && host.is_none_or(is_host),
    };
    let path = uri.path();
    let asterisk = path == "*" && method == Method::OPTIONS;
    if has_valid_host && (path.starts_with('/') || asterisk) { Ok(()) } else { Err(Reason::MalformedRequest) }
}

/// Whether `Via` names this router as an earlier recipient (RFC 9110 §7.6.3).
#[inline(never)]
fn is_loop(headers: &HeaderMap, pseudonym: &str) -> bool {
    headers.get_all(header::VIA).iter().any(|value| {
        value.as_bytes().split(|b| *b == b',').any(|hop| {
            let mut words = hop.split(|b| b.is_ascii_whitespace()).filter(|word| !word.is_empty());
            words.nth(1).is_some_and(|by| by.eq_ignore_ascii_case(pseudonym.as_bytes()))
        })
    })
}

/// Decrements `Max-Forwards`, which limits how far TRACE and OPTIONS go (RFC 9110 §7.6.2). A number too large for `u32`
/// counts as the largest one.
///
/// *Errors*: the value is 0, is not a number, or there are several.
#[cold]
fn decrement_max_forwards(headers: &mut HeaderMap, findings: &HeaderFindings) -> Result<(), Reason> {
    let value = headers.get(header::MAX_FORWARDS).map_or(&b""[..], |value| value.as_bytes().trim_ascii());
    if findings.max_forwards > 1 || value.is_empty() || !value.iter().all(u8::is_ascii_digit) {
        return Err(Reason::MalformedRequest);
    }
    let digit = |number: u32, digit: &u8| number.saturating_mul(10).saturating_add(u32::from(digit - b'0'));
    let hops = value.iter().fold(0, digit).checked_sub(1).ok_or(Reason::HopsSpent)?;
    headers.insert(header::MAX_FORWARDS, hops.into());
    Ok(())
}

/// Removes hop-by-hop fields, all fields that `Connection` names, and `Ringway-*` fields unless `keep` accepts them.
fn strip(headers: &mut HeaderMap, findings: &HeaderFindings, keep: impl Fn(&str) -> bool) {
    if findings.has_connection {
        fields::remove_connection(headers);
    }
    if findings.has_hop_by_hop {
        fields::remove_hop_by_hop(headers);
    }
    if findings.has_ringway_field {
        fields::remove_fields(headers, |name| is_ringway_field(name.as_bytes()) && !keep(name));
    }
}

/// Changes the target to origin-form, and sets `Host` to the one host that the request is for.
///
/// Returns `true` if the target keeps the host because the head has no `Host`. Then `AttemptHeaders` writes `Host`
/// from the target. This is the case for nearly all requests over HTTP/2, and inserting the field into the map costs
/// several times as much.
#[inline(always)]
fn normalise_target(
    parts: &mut request::Parts,
    findings: &HeaderFindings,
    needs_host: bool,
) -> Result<bool, Reason> {
    if let Some(authority) = parts.uri.authority() {
        if findings.hosts == 0 && !needs_host {
            return Ok(true);
        }
        let value = HeaderValue::from_str(authority.as_str()).map_err(|_| Reason::MalformedRequest)?;
        parts.headers.insert(header::HOST, value);
        let path = parts.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        parts.uri = Uri::from(path);
    }
    if findings.hosts == 0 {
        parts.headers.entry(header::HOST).or_insert_with(|| HeaderValue::from_static(""));
    }
    Ok(false)
}

/// HTTP/2 may split the cookies over several fields; HTTP/1.1 allows only one (RFC 9113 §8.2.3).
#[inline(never)]
fn join_cookies(headers: &mut HeaderMap) {
    let crumbs: Vec<_> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    // Bytes of header values, joined by `; `, make a header value.
    if let Ok(joined) = HeaderValue::from_bytes(&crumbs.join(b"; ".as_slice())) {
        headers.insert(header::COOKIE, joined);
    }
}

/// The protocol that a request asks to change to, if it is the only one offered and is allowed. `Upgrade` is an offer:
/// if it is not accepted, the request is served as if it had none (RFC 9110 §7.8).
#[cold]
pub(crate) fn requested_upgrade(request: &request::Parts, allowed: &[String]) -> Option<Rc<str>> {
    // Only the router's own HTTP implementations can turn a connection or a stream into a tunnel.
    request.extensions.get::<MayTunnel>()?;
    let mut offered = request.headers.get_all(header::UPGRADE).iter();
    let (offer, None) = (offered.next()?, offered.next()) else { return None };
    let is_upgrade_named =
        request.headers.get_all(header::CONNECTION).iter().any(|value| has_token(value, "upgrade"));
    let offer = offer.as_bytes().trim_ascii();
    let protocol = allowed.iter().find(|protocol| protocol.as_bytes().eq_ignore_ascii_case(offer))?;
    (is_upgrade_named && request.method == Method::GET).then(|| protocol.as_str().into())
}

/// Adds the fields of an upgrade to a message whose hop-by-hop fields were removed.
#[cold]
pub(crate) fn put_upgrade(headers: &mut HeaderMap, protocol: &str) {
    headers.remove(header::TE);
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.extend(HeaderValue::try_from(protocol).ok().map(|protocol| (header::UPGRADE, protocol)));
}

/// Adds the field that frames a body of a request without `Content-Length`.
#[inline(always)]
pub(crate) fn frame_body(headers: &mut HeaderMap, method: &Method, http2: bool, body: &Body) {
    if body.is_end_stream() {
        // An HTTP/2 stream that ends with its head has an empty body. In HTTP/1.1 such a request needs `Content-Length:
        // 0`. Otherwise servers treat the body as missing (RFC 9110 §8.6).
        if http2 && matches!(*method, Method::PUT | Method::POST | Method::PATCH) {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(0));
        }
    } else if body.size_hint().exact().is_none() {
        headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
}

fn has_token(value: &HeaderValue, expected: &str) -> bool {
    let mut tokens = value.as_bytes().split(|b| *b == b',');
    tokens.any(|token| token.trim_ascii().eq_ignore_ascii_case(expected.as_bytes()))
}

/// The epoch at which a node says that it served the request.
pub(crate) fn served_epoch(headers: &HeaderMap) -> Option<Epoch> {
    headers.get(RINGWAY_EPOCH)?.to_str().ok()?.parse().ok().map(Epoch)
}

/// Removes from a response what belongs to the node's hop or is not for clients. Adds `Via` for storage nodes, and
/// the request's id unless the node sent one.
#[inline(always)]
pub(crate) fn screen_response(
    response: &mut Response<Body>,
    identity: &Identity,
    options: &HeaderOptions,
    request_id: Option<&TraceId>,
) {
    let headers = response.headers_mut();
    let mut id = request_id;
    // Most responses have only unparsed fields.
    if !headers.is_empty() {
        let findings = HeaderFindings::of(headers);
        strip(headers, &findings, |name| name == STALENESS);
        id = id.filter(|_| findings.request_ids == 0);
    }
    // The version is that of the node. A server in which this router is embedded may answer by the version it finds here.
    let via = identity.via(std::mem::replace(response.version_mut(), Version::HTTP_11));
    // A client may send a backend's headers back, as `s3cmd modify` does. Its request would then look like a loop.
    let adds_via = options.via && !options.plain_backends;
    if let Some(UnparsedHead::Answer(opening)) = response.body_mut().unparsed_head_mut() {
        if adds_via {
            opening.put_field("Via", via.as_bytes());
        }
        if let Some(id) = id {
            opening.put_field("X-Request-Id", id.as_bytes());
        }
        return;
    }
    let headers = response.headers_mut();
    if adds_via {
        headers.append(header::VIA, via.clone());
    }
    if let Some(id) = id {
        let mut id = id.to_value();
        mark_never_indexed(&mut id);
        headers.append(X_REQUEST_ID, id);
    } else if let Some(value) = headers.get_mut(X_REQUEST_ID) {
        mark_never_indexed(value);
    }
}

/// Whether trusted proxies may name a request's client, and a setting depends on that client.
pub(crate) fn needs_named_client(options: &RoutingOptions) -> bool {
    let is_needed_by_key =
        |route: &RouteOptions| route.key.sticky_cookie().is_some() || route.key.has_client();
    let is_needed_by_policy = |it: &RoutePolicy| it.front_door.is_some() || it.session_cookie.is_some();
    !options.trusted.is_empty()
        && (options.access_log.is_some()
            || options.front_door.is_some()
            || !options.access_rules.is_empty()
            || options.https_port.is_some()
            || options.headers.forwarded
            || options.headers.x_forwarded
            || options.routes.iter().any(is_needed_by_key)
            || options.policies().any(is_needed_by_policy))
}

/// The fields that these options make the router look at, besides those that every router looks at.
pub(crate) fn inspected_headers(options: &RoutingOptions) -> InspectedHeaders {
    let mut names = Vec::new();
    for route in &options.routes {
        names.extend(route.key.fields());
        names.extend(route.matching.host.as_ref().map(|_| header::HOST));
    }
    for (name, _) in options.policies().flat_map(|policy| &policy.conditions.headers) {
        names.extend([
            name.clone(),
            header::ORIGIN,
            header::ACCESS_CONTROL_REQUEST_METHOD,
            header::ACCESS_CONTROL_REQUEST_HEADERS,
        ]);
    }
    let HeaderOptions { forwarded, x_forwarded, .. } = options.headers;
    let adds_forwarded = forwarded || x_forwarded;
    if adds_forwarded {
        names.extend([header::HOST, header::FORWARDED]);
    }
    let has_session_cookie = |policy: &RoutePolicy| policy.session_cookie.is_some();
    names.extend(options.policies().any(has_session_cookie).then_some(header::COOKIE));
    if needs_named_client(options) {
        names.extend(client::FIELDS.into_iter().chain([client::X_FORWARDED_PROTO]));
        names.extend(options.headers.client_field.clone());
    }
    names.extend(options.access_rules.iter().flat_map(crate::AccessRule::header_names).cloned());
    names.extend(
        crate::routing::front_door::front_doors(options).iter().flatten().flat_map(crate::FrontDoor::fields),
    );
    names.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
    names.dedup();
    InspectedHeaders::by_router(names).with_x_forwarded(adds_forwarded)
}

#[cfg(test)]
mod tests;
