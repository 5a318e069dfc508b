mod divided_heads;

use std::time::Duration;

use http::Request;
use ringway_http::fields::ADDED_FIELDS_MAX;
use ringway_http::http1::output_buffer::OutputBuffer;
use ringway_http::upstream::AddedFields as _;
use ringway_testkit::document::NODE_CONTRACT;
use ringway_topology::Partition;

use super::*;
use crate::attempts::headers::{AttemptHeaders, ContractHeaders};
use crate::screening::ids::RequestIds;

fn identity() -> Identity {
    Identity::new("me".into())
}

fn parts(request: http::request::Builder) -> request::Parts {
    request.body(()).unwrap().into_parts().0
}

fn get(headers: &[(&str, &str)]) -> request::Parts {
    let mut request = Request::get("/kv/a").header("host", "h");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    parts(request)
}

fn screen(parts: &mut request::Parts) -> Result<ScreeningResult, Reason> {
    screen_with(parts, &HeaderOptions::default())
}

fn screen_with(parts: &mut request::Parts, options: &HeaderOptions) -> Result<ScreeningResult, Reason> {
    let mut connection = ConnectionInfo::without_network();
    connection.peer = "10.1.2.3:4567".parse().unwrap();
    let findings = HeaderFindings::of(&parts.headers);
    let version = parts.version;
    let trusted = ["10.0.0.0/8".parse().unwrap()];
    let client = Client::of_request(&parts.headers, connection.peer.ip(), &trusted, None);
    let screened = screen_request(parts, &findings, (&connection, &client), &identity(), options, &trusted);
    // Adds `Via` as for a route that takes its key from `Via`. For all other routes, each attempt writes `Via`.
    parts.headers.append(header::VIA, identity().via(version).clone());
    screened
}

/// The fields that a node receives, as it reads them.
fn contract_headers(
    partition: Partition,
    epoch: Epoch,
    request_id: Option<&HeaderValue>,
    reads: ReadConsistency,
) -> HeaderMap {
    let mut text = OutputBuffer::none();
    let contract = Some(ContractHeaders { partition, epoch, request_id, reads, is_detour: false });
    AttemptHeaders { host: None, via: None, generated_id: None, owner: None, trace: None, contract }
        .put(&mut text);
    text.put(b"\r\n");
    let mut field_buffer = [httparse::EMPTY_HEADER; 8];
    let Ok(httparse::Status::Complete((_, fields))) = httparse::parse_headers(&text, &mut field_buffer)
    else {
        panic!("no header section: {text:?}");
    };
    let named = fields.iter().map(|field| {
        let value = HeaderValue::from_bytes(field.value).unwrap();
        (field.name.parse::<HeaderName>().unwrap(), value)
    });
    named.collect()
}

fn names(headers: &HeaderMap) -> Vec<&str> {
    let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    names
}

#[test]
fn hop_by_hop_headers_and_those_named_in_connection_are_dropped() {
    let mut parts = get(&[
        ("connection", "x-drop, keep-alive ,, X-Other"),
        ("connection", "close"),
        ("x-drop", "1"),
        ("x-other", "1"),
        ("keep-alive", "timeout=5"),
        ("proxy-connection", "keep-alive"),
        ("te", "gzip"),
        ("x-keep", "1"),
        ("traceparent", "00-aa-bb-01"),
    ]);
    screen(&mut parts).unwrap();
    assert_eq!(names(&parts.headers), ["host", "traceparent", "via", "x-keep"]);
}

#[test]
fn connection_header_cannot_remove_host_content_length_or_via() {
    let mut parts = get(&[
        ("connection", "ringway-epoch, ringway-partition, via, host, content-length, ringway-request-id"),
        ("content-length", "3"),
    ]);
    screen(&mut parts).unwrap();
    assert_eq!(names(&parts.headers), ["content-length", "host", "via"]);
    let received = contract_headers(
        Partition(7),
        Epoch(3),
        Some(&HeaderValue::from_static("id")),
        ReadConsistency::Primary,
    );
    assert_eq!(names(&received), ["ringway-epoch", "ringway-partition", "ringway-request-id"]);
    assert_eq!(received["ringway-partition"], "7");
    assert_eq!(received["ringway-epoch"], "3");
}

#[test]
fn ringway_headers_of_clients_are_not_forwarded() {
    let mut parts = get(&[
        ("ringway-partition", "1"),
        ("ringway-foo", "2"),
        ("ringway_epoch", "3"),
        ("ringway-explain", "1"),
    ]);
    assert!(screen(&mut parts).unwrap().explain);
    assert_eq!(names(&parts.headers), ["host", "via"]);

    let mut parts = get(&[("ringway-explain", "1")]);
    let mut stranger = ConnectionInfo::without_network();
    stranger.peer = "192.0.2.1:1".parse().unwrap();
    let trusted = ["10.0.0.0/8".parse().unwrap()];
    let findings = HeaderFindings::of(&parts.headers);
    let options = HeaderOptions::default();
    let sender = (&stranger, &Client::of_peer(stranger.peer.ip()));
    let screened = screen_request(&mut parts, &findings, sender, &identity(), &options, &trusted);
    assert!(!screened.unwrap().explain);
}

#[test]
fn ringway_headers_of_node_responses_are_dropped_except_the_staleness_header() {
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    for (name, value) in [
        ("ringway-epoch", "1"),
        ("ringway-claim", "x"),
        ("ringway-staleness", "12"),
        ("connection", "x-a, via"),
        ("x-a", "1"),
        ("etag", "e"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    screen_response(&mut response, &identity(), &HeaderOptions::default(), None);
    assert_eq!(names(response.headers()), ["etag", "ringway-staleness", "via"]);
    assert_eq!(response.headers()["via"], "1.1 me");
    let mut of_backend = Response::new(Body::empty());
    screen_response(
        &mut of_backend,
        &identity(),
        &HeaderOptions { plain_backends: true, ..HeaderOptions::default() },
        None,
    );
    assert!(of_backend.headers().is_empty(), "a client may send these headers back");
    let mut http10 = Response::builder().version(Version::HTTP_10).body(Body::empty()).unwrap();
    screen_response(&mut http10, &identity(), &HeaderOptions::default(), None);
    assert_eq!((&http10.headers()["via"], http10.version()), (&"1.0 me".parse().unwrap(), Version::HTTP_11));
}

#[test]
fn request_with_the_name_of_this_proxy_in_via_is_refused_as_a_loop() {
    for via in ["1.1 me", "1.0 a, 1.1 ME (comment)", "HTTP/2.0 me"] {
        assert_eq!(screen(&mut get(&[("via", via)])), Err(Reason::Loop), "{via}");
    }
    for via in ["1.1 other", "1.1 meme", "me 1.1", ""] {
        let mut parts = get(&[("via", via)]);
        screen(&mut parts).unwrap();
        assert_eq!(parts.headers.get_all("via").iter().count(), 2, "ours comes on top of {via}");
    }
}

#[test]
fn te_trailers_is_forwarded_and_listed_in_connection() {
    let mut parts = get(&[("te", "deflate, trailers"), ("connection", "te")]);
    screen(&mut parts).unwrap();
    assert_eq!(
        (&parts.headers["te"], &parts.headers["connection"]),
        (&"trailers".parse().unwrap(), &"te".parse().unwrap())
    );
}

#[test]
fn request_with_invalid_host_or_framing_headers_is_refused() {
    let host = |request: http::request::Builder| parts(request.header("host", "h"));
    let http2 = |request: http::request::Builder| parts(request.version(Version::HTTP_2));
    let table = [
        (host(Request::connect("h:80")), Reason::ConnectUnsupported),
        (get(&[("host", "again")]), Reason::MalformedRequest),
        (parts(Request::get("/")), Reason::MalformedRequest),
        (get(&[("content-length", "1"), ("content-length", "1")]), Reason::MalformedRequest),
        (
            get(&[("transfer-encoding", "chunked"), ("transfer-encoding", "chunked")]),
            Reason::MalformedRequest,
        ),
        (get(&[("transfer-encoding", "gzip, chunked")]), Reason::MalformedRequest),
        (parts(Request::get("/").header("host", "a b")), Reason::MalformedRequest),
        (parts(Request::get("/").header("host", "a/b")), Reason::MalformedRequest),
        (parts(Request::get("/").header("host", "user@a")), Reason::MalformedRequest),
        (http2(Request::get("http://h/").header("connection", "close")), Reason::MalformedRequest),
        (http2(Request::get("http://h/").header("te", "gzip")), Reason::MalformedRequest),
        (http2(Request::get("http://h/").header("host", "other")), Reason::MalformedRequest),
        (http2(Request::get("http://u@h/")), Reason::MalformedRequest),
    ];
    for (mut parts, reason) in table {
        let request = Request::from_parts(parts.clone(), ());
        assert_eq!(check_head(&request), Err(reason), "who serves refuses the same: {parts:?}");
        assert_eq!(screen(&mut parts), Err(reason), "{parts:?}");
    }
    let mut offer =
        get(&[("connection", "upgrade, http2-settings"), ("upgrade", "h2c"), ("http2-settings", "x")]);
    screen(&mut offer).unwrap();
    assert_eq!(names(&offer.headers), ["host", "via"], "an offer of h2c is ignored");
}

#[test]
fn absolute_target_is_forwarded_in_origin_form_with_its_host() {
    let mut absolute = parts(Request::get("http://real:81/kv/a?b=c").header("host", "other"));
    screen(&mut absolute).unwrap();
    assert_eq!(
        (absolute.uri.to_string().as_str(), &absolute.headers["host"]),
        ("/kv/a?b=c", &"real:81".parse().unwrap())
    );

    // Each attempt writes `Host` from the target, unless a setting needs `Host` earlier.
    let mut http2 = parts(Request::get("http://h/kv/a").version(Version::HTTP_2));
    assert!(screen(&mut http2).unwrap().host_in_target);
    assert_eq!((http2.version, http2.uri.to_string().as_str()), (Version::HTTP_11, "http://h/kv/a"));
    assert_eq!((http2.headers.get("host"), &http2.headers["via"]), (None, &"2.0 me".parse().unwrap()));
    let mut http2 = parts(Request::get("http://h/kv/a").version(Version::HTTP_2));
    let options = HeaderOptions { x_forwarded: true, ..HeaderOptions::default() };
    assert!(!screen_with(&mut http2, &options).unwrap().host_in_target);
    assert_eq!(
        (&http2.headers["host"], &http2.headers["x-forwarded-host"]),
        (&"h".parse().unwrap(), &"h".parse().unwrap())
    );

    let mut old = parts(Request::get("/kv/a").version(Version::HTTP_10));
    screen(&mut old).unwrap();
    assert_eq!(old.headers["host"], "");
}

#[test]
fn x_request_id_of_a_client_is_kept_unless_empty_or_too_long() {
    let long = "x".repeat(REQUEST_ID_BYTES_MAX + 1);
    let mut parts = get(&[("x-request-id", &long)]);
    assert_eq!(HeaderFindings::of(&parts.headers).valid_request_id(&parts.headers), None);
    parts.headers.insert("x-request-id", HeaderValue::from_static(""));
    assert_eq!(HeaderFindings::of(&parts.headers).valid_request_id(&parts.headers), None);
    parts.headers.insert("x-request-id", HeaderValue::from_static("abc"));
    assert_eq!(
        HeaderFindings::of(&parts.headers).valid_request_id(&parts.headers),
        Some(HeaderValue::from_static("abc"))
    );
}

#[test]
fn split_cookies_are_joined_for_http1() {
    let mut parts = parts(
        Request::get("http://h/")
            .version(Version::HTTP_2)
            .header("cookie", "a=1")
            .header("cookie", "b=2; c=3"),
    );
    screen(&mut parts).unwrap();
    let cookies: Vec<_> = parts.headers.get_all("cookie").iter().collect();
    assert_eq!(cookies, ["a=1; b=2; c=3"]);
}

#[test]
fn partition_epoch_and_request_id_headers_for_nodes_match_the_documentation() {
    let (ids, now) = (RequestIds::new(0xab), tokio::time::Instant::now());
    let mut earlier: Vec<_> = (1..17).map(|_| ids.write_id(now)).collect();
    let _open = earlier.split_off(14);
    drop(earlier);
    let id = ids.write_id(now);
    let received = |id: Option<&HeaderValue>, reads| contract_headers(Partition(4_711), Epoch(8), id, reads);
    let within = ReadConsistency::AnyWithin(Duration::from_millis(500));
    for (block, headers) in
        [("write", received(Some(&id.header), ReadConsistency::Primary)), ("read", received(None, within))]
    {
        let shown = NODE_CONTRACT.block(block);
        assert_eq!(shown.len(), headers.len());
        for (name, value) in shown {
            assert_eq!(headers[name.to_lowercase().as_str()], value, "{block}, {name}");
        }
    }
}

#[test]
fn documented_epoch_and_ownership_claim_headers_of_nodes_are_parsed() {
    let shown = |what: &str| HeaderValue::from_static(NODE_CONTRACT.value("answers", what));
    let mut headers = HeaderMap::new();
    headers.insert(RINGWAY_EPOCH, shown("200 Ringway-Epoch"));
    assert_eq!(served_epoch(&headers), Some(Epoch(8)));
    let claim = crate::Claim::parse(&shown("421 Ringway-Claim")).unwrap();
    let owners: Vec<String> = claim.owners.iter().map(ToString::to_string).collect();
    assert_eq!((claim.partition, claim.epoch, owners.len()), (Partition(4_711), Epoch(8), 2));
    assert!(owners[0].starts_with("n1:3f9c"), "primary first: {owners:?}");
}

#[test]
fn max_forwards_header_is_decremented_only_for_trace_and_options() {
    let with = |method: &Method, values: &[&str]| {
        let mut request = Request::builder().method(method).uri("/kv/a").header("host", "h");
        for value in values {
            request = request.header("max-forwards", *value);
        }
        let mut parts = parts(request);
        screen(&mut parts).map(|_| parts.headers.get("max-forwards").cloned())
    };
    let passes = |left: &str| Ok(Some(HeaderValue::from_str(left).unwrap()));
    for method in [Method::TRACE, Method::OPTIONS] {
        assert_eq!(with(&method, &["10"]), passes("9"));
        assert_eq!(with(&method, &[" 1 "]), passes("0"));
        assert_eq!(with(&method, &["00000000000000000000000000000000000000002"]), passes("1"));
        assert_eq!(with(&method, &["99999999999999999999"]), passes("4294967294"), "as far as we count");
        assert_eq!(with(&method, &["0"]), Err(Reason::HopsSpent));
        assert_eq!(with(&method, &[]), Ok(None));
        for bad in [&["x"][..], &[""], &["-1"], &["1.0"], &["1, 2"], &["5", "5"]] {
            assert_eq!(with(&method, bad), Err(Reason::MalformedRequest), "{bad:?}");
        }
    }
    assert_eq!(with(&Method::GET, &["0"]), passes("0"), "of other methods it says nothing");
}

#[test]
fn headers_added_by_the_router_stay_within_their_size_limits() {
    let all = HeaderOptions { forwarded: true, x_forwarded: true, ..HeaderOptions::default() };
    let id = HeaderValue::from_bytes(&[b'i'; REQUEST_ID_BYTES_MAX]).unwrap();
    for request in [
        Request::put("/kv/a").header("host", "h").header("te", "trailers"),
        Request::put("http://h/kv/a").version(Version::HTTP_2).header("te", "trailers"),
    ] {
        let mut parts = parts(request);
        let before = parts.headers.len();
        screen_with(&mut parts, &all).unwrap();
        frame_body(&mut parts.headers, &Method::PUT, true, &Body::empty());
        parts.headers.insert(X_REQUEST_ID, id.clone());
        let received =
            contract_headers(Partition(u32::MAX), Epoch(u64::MAX), Some(&id), ReadConsistency::Any);
        let added = parts.headers.len() - before + received.len();
        assert!(added <= ADDED_FIELDS_MAX, "{added}: {:?} {received:?}", parts.headers);
        let bytes = |headers: &HeaderMap| -> usize {
            headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum()
        };
        assert!(bytes(&parts.headers) + bytes(&received) <= ADDED_BYTES_MAX);
    }
}

#[test]
fn only_headers_used_by_the_routing_options_are_parsed() {
    use crate::options::{RouteMatch, RouteOptions};
    use crate::{KeySource, ReadConsistency};

    let all = ["x-tenant", "cookie", "host", "forwarded"];
    let keyed = |key: KeySource, host: Option<&str>| {
        let matching = RouteMatch { host: host.map(|host| host.parse().unwrap()), ..RouteMatch::default() };
        let route = RouteOptions {
            name: "r".into(),
            matching,
            key,
            part: None,
            reads: ReadConsistency::Primary,
            policy: Default::default(),
        };
        RoutingOptions { routes: vec![route], ..RoutingOptions::default() }
    };
    let adding = |forwarded, x_forwarded| {
        let headers = HeaderOptions { forwarded, x_forwarded, ..HeaderOptions::default() };
        RoutingOptions { headers, ..RoutingOptions::default() }
    };
    let path = || KeySource::Path("key".into());
    for (options, looked_at) in [
        (keyed(path(), None), &all[..0]),
        (keyed(KeySource::Header(HeaderName::from_static("x-tenant")), None), &["x-tenant"]),
        (keyed(KeySource::Cookie("id".into()), None), &["cookie"]),
        (keyed(KeySource::Host, None), &["host"]),
        (keyed(path(), Some("*.example")), &["host"]),
        (adding(true, false), &all[2..]),
        (adding(false, true), &all[2..]),
    ] {
        let wanted = inspected_headers(&options);
        let names: Vec<_> = wanted.names().unwrap().iter().map(HeaderName::as_str).collect();
        let in_order: Vec<_> = all.into_iter().filter(|name| names.contains(name)).collect();
        assert_eq!(in_order, looked_at);
    }
}
