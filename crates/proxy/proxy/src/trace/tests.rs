//! Headers, encoding and the queue. `serve/tests/spans.rs` has the spans of requests.

use std::time::Duration;

use http::HeaderMap;
use proptest::prelude::*;

use super::otlp::Span;
use super::otlp::{SpanKind, export_request, fields, rejected_spans};
use super::*;

fn parsed(value: &str) -> Option<SpanContext> {
    let headers = HeaderMap::from_iter([("traceparent".parse().unwrap(), value.parse().unwrap())]);
    TraceHeaders::find(&headers, None).parent()?.decode()
}

proptest! {
    #[test]
    fn trace_headers_are_found_at_every_place_among_unparsed_lines(
        others in prop::array::uniform2("((t|x|traceparents|x-traceparent): (traceparent:)?[a-z]{0,17}\r\n){0,3}"),
        parent in "(?i-u:traceparent): ?00-1{32}-2{16}-01 ?\r\n",
        empty in "(?i-u:tracestate|traceparent):\r\n",
    ) {
        let found = |own: &str| {
            let text = others.join(own);
            let found = TraceHeaders::in_lines(text.as_bytes());
            (found.is_empty(), found.parent().is_some())
        };
        let expected = [(true, false), (false, true), (false, false), (false, false)];
        prop_assert_eq!(["", &parent, &parent.repeat(2), &empty].map(found), expected);
    }

    #[test]
    fn traceparent_is_written_with_its_ids_and_known_flags(trace_id in 1u128.., span_id in 1u64.., flags: u8) {
        let ids = format!("00-{trace_id:032x}-{span_id:016x}");
        let line = parsed(&format!("{ids}-{flags:02x}")).unwrap().header_line();
        prop_assert_eq!(str::from_utf8(&line).unwrap(), format!("traceparent: {ids}-0{}\r\n", flags & 3));
    }

    #[test]
    fn traceparent_with_one_wrong_character_is_invalid(at in 0..55usize, wrong in "[A-Zg-z+/:`_ ]") {
        let mut value = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".to_owned();
        value.replace_range(at..=at, &wrong);
        prop_assert_eq!(parsed(&value), None);
    }

    #[test]
    fn attribute_is_cut_between_characters(text in ".{0,200}") {
        let mut span = Span::new("", SpanKind::Server, SpanContext::root(), None, Duration::ZERO);
        span.text("key", text.as_str());
        let request = export_request(&[(text.clone(), text.clone())].into(), &[span]);
        let value = [1, 2, 2, 9, 2, 1].iter().fold(&request[..], |it, field| fields(it, *field).next().unwrap());
        prop_assert!(text.starts_with(str::from_utf8(value).unwrap()));
        prop_assert!((text.len().min(253)..=256).contains(&value.len()));
    }

    #[test]
    fn partial_success_is_read_whatever_follows_it(rest: Vec<u8>) {
        prop_assert_eq!(rejected_spans(&[b"\x0a\x06\x12\x01x\x08\xac\x02", &rest[..]].concat()), 300);
        let _ = rejected_spans(&rest);
    }
}

#[test]
fn only_future_versions_of_traceparent_may_have_more_fields() {
    let is_valid = |(version, trace_id, span_id, end): (&str, u8, u8, &str)| {
        parsed(&format!("{version}-{trace_id:032x}-{span_id:016x}-01{end}")).is_some()
    };
    assert_eq!([("00", 1, 1, " "), ("cc", 1, 1, ""), ("cc", 1, 1, "-More")].map(is_valid), [true; 3]);
    let invalid =
        [("00", 1, 1, "-x"), ("cc", 1, 1, "x"), ("ff", 1, 1, ""), ("00", 0, 1, ""), ("00", 1, 0, "")];
    assert_eq!(invalid.map(is_valid), [false; 5]);
}

#[test]
fn trace_state_joins_its_headers_and_leaves_out_invalid_and_long_members() {
    let long = format!("long={}", "x".repeat(509));
    let values: [&[u8]; 3] = [b"a=1 , ,b=\xff", long.as_bytes(), b"word,c=x y"];
    let name = http::HeaderName::from_static("tracestate");
    let headers = HeaderMap::from_iter(values.map(|it| (name.clone(), HeaderValue::from_bytes(it).unwrap())));
    assert_eq!(context::state(&headers, None), "a=1,c=x y");
}

#[test]
fn full_span_queue_drops_and_counts() {
    let (queue, receiver) = SpanQueue::new();
    (0..QUEUED_SPANS_MAX + 7).for_each(|_| queue.push(Span::default()));
    assert_eq!((receiver.len(), queue.dropped()), (QUEUED_SPANS_MAX, 7));
}
