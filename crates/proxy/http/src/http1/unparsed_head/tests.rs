use http::header;

use super::*;
use crate::body::UnparsedHead;
use crate::testing::{lines_of, read_sorted};

/// Inspects what every router inspects.
const ROUTER: FieldSorting<'static> = FieldSorting::Request { names: &[], has_x_forwarded: false };

fn divide(head: &str, sorting: FieldSorting<'_>) -> (HeaderMap, Option<UnparsedHead>) {
    read_sorted(head.as_bytes(), sorting).unwrap_or_else(|| panic!("{head:?}"))
}

/// Whether all fields of the message are in the map.
fn is_whole(first: &str, fields: &str, sorting: FieldSorting<'_>) -> bool {
    divide(&format!("{first}\r\n{fields}\r\n"), sorting).1.is_none()
}

#[test]
fn header_fields_that_the_router_does_not_inspect_stay_unparsed() {
    let head = "GET /kv/a HTTP/1.1\r\nHost:  h \r\nUser-Agent: a\r\nTE: trailers\r\nX-A: 1\r\nConnection: Keep-Alive\r\n\
                x-a: 2\r\n\r\n";
    let (headers, unparsed_head) = divide(head, ROUTER);
    assert!(matches!(&unparsed_head, Some(UnparsedHead::Request(lines)) if lines.has_host));
    assert_eq!(lines_of(unparsed_head), b"Host:  h \r\nUser-Agent: a\r\nX-A: 1\r\nx-a: 2\r\n");
    assert_eq!(headers.keys().collect::<Vec<_>>(), ["te"]);

    let sorting =
        FieldSorting::Request { names: &[header::HOST, header::USER_AGENT], has_x_forwarded: false };
    let (headers, unparsed_head) = divide(head, sorting);
    assert!(headers.contains_key("host") && headers.contains_key("user-agent"));
    assert!(matches!(unparsed_head, Some(UnparsedHead::Request(lines)) if !lines.has_host));

    let head = "HTTP/1.1 200 OK\r\nDate: d\r\nContent-Length: 3\r\nETag: e\r\n\r\n";
    for (length_tells, in_map) in [(false, 0), (true, 1)] {
        let (headers, unparsed_head) = divide(head, FieldSorting::Answer { keeps_length: length_tells });
        assert_eq!(headers.len(), in_map);
        assert_eq!(lines_of(unparsed_head), b"Date: d\r\nETag: e\r\n");
    }
}

#[test]
fn head_is_fully_parsed_if_the_connection_header_names_other_fields() {
    let get = "GET / HTTP/1.1";
    for (connection, whole) in [
        ("close", false),
        ("Keep-Alive, ", false),
        ("", false),
        ("te", true),
        ("close, x-a", true),
        ("x-a,close", true),
    ] {
        let fields = format!("host: h\r\nx-a: 1\r\nconnection: {connection}\r\n");
        assert_eq!(is_whole(get, &fields, ROUTER), whole, "{connection:?}");
    }
    assert!(is_whole(get, "host: h\r\nupgrade: x\r\n", ROUTER));
    let response = FieldSorting::Answer { keeps_length: false };
    assert!(is_whole("HTTP/1.1 200 OK", "x-a: 1\nx-b: 2\r\n", response), "a bare LF does not go on");
    assert!(!is_whole("HTTP/1.1 200 OK", "x-a: 1\r\nx-b: 2\r\n", response));
}

#[test]
fn host_header_is_parsed_if_the_request_target_is_absolute() {
    let by_router = InspectedHeaders::by_router(vec![header::COOKIE]);
    for (inspected, absolute, place) in [
        (&by_router, false, FieldPlace::Passed { is_host_or_date: true }),
        (&by_router, true, FieldPlace::Map),
        (&InspectedHeaders::ALL, false, FieldPlace::Map),
    ] {
        let sorting = FieldSorting::of_request(inspected, absolute);
        assert_eq!(sorting.classify(b"Host", b"h"), place, "{inspected:?}");
        assert_eq!(sorting.classify(b"Cookie", b"a=1"), FieldPlace::Map);
    }
}
