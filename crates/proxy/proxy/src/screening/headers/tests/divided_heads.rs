//! A divided head, of which some field lines stay unparsed, has the same meaning as the undivided one: no field is
//! lost or added.

use http::{HeaderMap, Method, Request, Response};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use ringway_http::testing::{lines_of, read_head};

use super::*;
use crate::screening::ids::TraceId;

/// Fields with lower-case names, sorted by name. Fields of one name keep their order.
type FieldList = Vec<(String, String)>;

/// All fields of a head, from the map and from the forwarded lines.
fn all_fields(headers: &HeaderMap, unparsed_head: Option<UnparsedHead>) -> FieldList {
    let text = |value: &[u8]| value.iter().map(|byte| char::from(*byte)).collect::<String>();
    let mut fields: FieldList =
        headers.iter().map(|(name, value)| (name.to_string(), text(value.as_bytes()))).collect();
    let mut field_buffer = [httparse::EMPTY_HEADER; 64];
    let section = [lines_of(unparsed_head), b"\r\n".to_vec()].concat();
    let Ok(httparse::Status::Complete((end, parsed))) = httparse::parse_headers(&section, &mut field_buffer)
    else {
        panic!("no whole lines: {:?}", text(&section));
    };
    assert_eq!(end, section.len());
    fields.extend(parsed.iter().map(|field| (field.name.to_lowercase(), text(field.value))));
    fields.sort_by(|(one, _), (other, _)| one.cmp(other));
    fields
}

/// The fields that are forwarded of a request, and the result of the screening. Or why the request is refused.
fn forwarded(head: &[u8], is_divided: bool) -> Result<(FieldList, ScreeningResult), String> {
    let (headers, unparsed_head) = read_head(head, is_divided).ok_or("refused before")?;
    let (mut parts, ()) = Request::new(()).into_parts();
    (parts.method, parts.uri, parts.headers) = (Method::GET, "/kv/a".parse().unwrap(), headers);
    let lines = match &unparsed_head {
        Some(UnparsedHead::Request(lines)) => Some(lines),
        _ => None,
    };
    let findings = HeaderFindings::with_lines(&parts.headers, lines);
    let grpc = findings.speaks_grpc();
    let options = HeaderOptions::default();
    let trusted = ["0.0.0.0/0".parse().unwrap()];
    let connection = ConnectionInfo::without_network();
    let client = Client::of_request(&parts.headers, connection.peer.ip(), &trusted, None);
    let screened =
        screen_request(&mut parts, &findings, (&connection, &client), &identity(), &options, &trusted)
            .map_err(|reason| format!("{reason}, gRPC: {grpc}"))?;
    Ok((all_fields(&parts.headers, unparsed_head), screened))
}

/// The fields of a response that the client gets.
fn answered(head: &[u8], is_divided: bool) -> Option<FieldList> {
    let (headers, unparsed_head) = read_head(head, is_divided)?;
    let mut response = Response::new(Body::empty().with_unparsed_head(unparsed_head));
    *response.headers_mut() = headers;
    screen_response(&mut response, &identity(), &HeaderOptions::default(), Some(&TraceId::Made([b'm'; 32])));
    let unparsed_head = response.body_mut().unparsed_head_mut().take();
    let mut fields = all_fields(response.headers(), unparsed_head);
    // These fields are written anew from the body, whatever the node sent.
    fields.retain(|(name, _)| name != "content-length" && name != "transfer-encoding");
    Some(fields)
}

#[test]
fn invalid_host_is_refused_in_a_request_head_that_is_only_partly_parsed() {
    for (host, reason) in [
        ("h:1", None),
        ("a b", Some("malformed_request, gRPC: false")),
        ("u@h", Some("malformed_request, gRPC: false")),
    ] {
        let head = format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n");
        let outcome = forwarded(head.as_bytes(), true);
        assert_eq!(outcome.err().as_deref(), reason, "{host}");
    }
    assert!(forwarded(b"GET / HTTP/1.1\r\nx: y\r\n\r\n", true).is_err(), "none is one too few");
}

/// Fields of every kind, with values that make a difference.
const POOL: &[&str] = &[
    "Host: h",
    "host: a b",
    "Connection: close",
    "connection: keep-alive",
    "Connection: x-a, te",
    "Keep-Alive: 5",
    "Proxy-Connection: x",
    "TE: trailers",
    "te: gzip",
    "Transfer-Encoding: chunked",
    "Upgrade: h2c",
    "Upgrade: websocket",
    "Via: 1.0 other",
    "VIA: 1.1 me",
    "X-Request-Id: abc",
    "Ringway-Epoch: 7",
    "RINGWAY-STALENESS: 3",
    "Ringway-: x",
    "ringway_epoch: 7",
    "Ringway-Explain: 1",
    "Content-Type: text/plain",
    "content-type: application/grpc",
    "Expect: 100-continue",
    "Trailer: x-sum",
    "Max-Forwards: 3",
    "Date: d",
    "Cookie: a=1",
    "Cookie: b=2",
    "X-A: 1",
    "x-a: 2",
    "X-Empty:",
    "User-Agent:  spaced \t",
    "Forwarded: for=x",
    "x-forwarded-for: x",
    "Content-Length: 0",
    "X-B: caf\u{e9}",
    "r: 1",
    "Connectio: x",
    "teapot: x",
];

/// Bytes that spoil a head.
const SPOILERS: &[u8] = b"\r\n\0 \t:;,-a0\x7f\xff";

proptest! {
    /// For any fields in any order, spoiled or not, the division does not change which are refused, dropped, added or
    /// forwarded.
    #[test]
    fn header_checks_give_the_same_result_for_partly_and_fully_parsed_heads(
        fields in subsequence(POOL.to_vec(), 0..12).prop_shuffle(),
        spoiled in prop::collection::vec((any::<prop::sample::Index>(), select(SPOILERS), any::<bool>()), 0..3),
    ) {
        let text: String = fields.iter().flat_map(|field| [field, "\r\n"]).collect();
        for (first, answer) in [("GET /kv/a HTTP/1.1", false), ("HTTP/1.1 200 OK", true)] {
            let mut head = format!("{first}\r\n{text}\r\n").into_bytes();
            for (at, byte, insert) in &spoiled {
                // Only bytes behind the first line are changed, because the first line is never divided.
                let at = first.len() + at.index(head.len() - first.len());
                if *insert { head.insert(at, *byte) } else { head[at] = *byte }
            }
            if answer {
                prop_assert_eq!(answered(&head, true), answered(&head, false));
            } else {
                prop_assert_eq!(forwarded(&head, true), forwarded(&head, false));
            }
        }
    }
}
