//! The format of log lines. Pure: bytes in, bytes out. Text from a client cannot leave its field or its line
//! ([`ringway_dispatch::access_log::text`]).

use std::time::Duration;

use http::Version;
use ringway_choice::PickReason;
use ringway_dispatch::access_log::text::{
    push_address, push_common_time, push_decimal, push_hex_escaped, push_ip, push_member, push_number,
    push_padded, push_rfc3339,
};
use ringway_topology::Partition;

use super::line::{LineRecord, ResponseEnd};

/// Marks a target that was cut, in the Common Log Format.
const CUT_MARK: &str = "...";

/// The texts of one record.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecordTexts<'a> {
    /// Empty if the request was not read.
    pub(super) method: &'a [u8],
    pub(super) target: &'a [u8],
    pub(super) referrer: &'a [u8],
    pub(super) user_agent: &'a [u8],
    /// The client that a trusted proxy named. Empty if the peer itself is the client.
    pub(super) client: &'a [u8],
    /// Empty if no route matched.
    pub(super) route: &'a [u8],
    /// Empty if there was no attempt.
    pub(super) node: &'a [u8],
    pub(super) request_id: &'a [u8],
    pub(super) trace_id: &'a [u8],
}

impl<'a> RecordTexts<'a> {
    /// Splits the texts of `record` off the front of `text`.
    pub(super) fn take(record: &LineRecord, text: &mut &'a [u8]) -> Self {
        let mut next = |length: u16| {
            let (head, rest) = text.split_at(usize::from(length).min(text.len()));
            *text = rest;
            head
        };
        let lengths = record.lengths;
        Self {
            method: next(lengths.method),
            target: next(lengths.client_texts.target),
            referrer: next(lengths.client_texts.referrer),
            user_agent: next(lengths.client_texts.user_agent),
            client: next(lengths.client_texts.client.into()),
            route: next(lengths.route),
            node: next(lengths.node),
            request_id: next(lengths.request_id),
            trace_id: next(lengths.trace_id),
        }
    }
}

/// Appends a line of JSON.
pub(super) fn json(out: &mut Vec<u8>, record: &LineRecord, texts: &RecordTexts<'_>) {
    out.extend_from_slice(b"{\"time\":\"");
    push_rfc3339(out, record.times.started_ms);
    out.push(b'"');
    if texts.client.is_empty() {
        push_address(out, "client", record.peer);
    } else {
        push_member(out, "client", Some(texts.client));
        push_address(out, "peer", record.peer);
    }
    push_member(out, "method", non_empty(texts.method));
    push_member(out, "target", non_empty(texts.target));
    if is_cut(record, texts) {
        push_number(out, "target_bytes", Some(record.target_bytes.into()));
    }
    push_member(out, "version", Some(version(record.version).as_bytes()));
    push_number(out, "status", Some(record.status.into()));
    push_number(out, "bytes", Some(record.bytes));
    push_milliseconds(out, "duration_ms", record.times.duration);
    if let Some(code) = record.grpc_status {
        push_member(out, "grpc_status", Some(code.name().as_bytes()));
    }
    push_member(out, "route", non_empty(texts.route));
    push_number(out, "partition", record.partition.map(|Partition(partition)| partition.into()));
    push_number(out, "epoch", record.epoch.map(|epoch| epoch.0));
    push_member(out, "node", non_empty(texts.node));
    push_number(out, "attempts", Some(record.attempts.into()));
    if record.pick_reason == Some(PickReason::Spread) {
        push_member(out, "pick", Some(b"spread"));
    }
    if let micros @ 1.. = record.queued_micros {
        push_milliseconds(out, "queue_ms", Duration::from_micros(micros.into()));
    }
    push_member(out, "reason", record.reason.map(|reason| reason.label().as_bytes()));
    push_member(out, "request_id", non_empty(texts.request_id));
    if !texts.trace_id.is_empty() {
        push_member(out, "trace_id", Some(texts.trace_id));
    }
    push_member(out, "referrer", non_empty(texts.referrer));
    push_member(out, "user_agent", non_empty(texts.user_agent));
    let end = match record.end {
        ResponseEnd::Complete => "complete",
        ResponseEnd::ClientGone => "client_gone",
        ResponseEnd::Broken => "broken",
    };
    push_member(out, "end", Some(end.as_bytes()));
    out.extend_from_slice(b"}\n");
}

/// Appends a line in the Common Log Format, or in the Combined one.
pub(super) fn common(out: &mut Vec<u8>, record: &LineRecord, texts: &RecordTexts<'_>, combined: bool) {
    if texts.client.is_empty() {
        push_ip(out, record.peer.ip());
    } else {
        push_hex_escaped(out, texts.client);
    }
    out.extend_from_slice(b" - - [");
    push_common_time(out, record.times.started_ms);
    out.extend_from_slice(b"] \"");
    if texts.method.is_empty() {
        out.push(b'-');
    } else {
        push_hex_escaped(out, texts.method);
        out.push(b' ');
        push_hex_escaped(out, texts.target);
        if is_cut(record, texts) {
            out.extend_from_slice(CUT_MARK.as_bytes());
        }
        out.push(b' ');
        out.extend_from_slice(version(record.version).as_bytes());
    }
    push_padded::<3>(out, b"\" ", record.status.into());
    out.push(b' ');
    match record.bytes {
        0 => out.push(b'-'),
        bytes => push_decimal(out, bytes),
    }
    if combined {
        for text in [texts.referrer, texts.user_agent] {
            out.extend_from_slice(b" \"");
            push_hex_escaped(out, non_empty(text).unwrap_or(b"-"));
            out.push(b'"');
        }
    }
    out.push(b'\n');
}

fn push_milliseconds(out: &mut Vec<u8>, name: &str, time: Duration) {
    push_number(out, name, Some(time.as_millis() as u64));
    push_padded::<3>(out, b".", time.subsec_micros().into());
}

fn is_cut(record: &LineRecord, texts: &RecordTexts<'_>) -> bool {
    record.target_bytes as usize > texts.target.len()
}

fn non_empty(text: &[u8]) -> Option<&[u8]> {
    (!text.is_empty()).then_some(text)
}

fn version(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2.0",
        _ => "HTTP/1.1",
    }
}

#[cfg(test)]
mod tests {
    use ringway_choice::Reason;
    use ringway_dispatch::access_log::LineTimes;
    use ringway_topology::Epoch;

    use super::super::client_texts::ClientTextLengths;
    use super::super::line::TextLengths;
    use super::*;

    fn record() -> LineRecord {
        LineRecord {
            grpc_status: None,
            // 2024-02-29T23:59:59.007Z
            times: LineTimes { started_ms: 1_709_251_199_007, duration: Duration::from_micros(1_234_567) },
            peer: "[2001:db8::1]:4711".parse().unwrap(),
            version: Version::HTTP_11,
            status: 200,
            bytes: 5,
            partition: Some(Partition(7)),
            epoch: Some(Epoch(3)),
            attempts: 2,
            queued_micros: 0,
            pick_reason: None,
            reason: None,
            end: ResponseEnd::Complete,
            target_bytes: 0,
            lengths: TextLengths {
                method: 0,
                client_texts: ClientTextLengths::default(),
                route: 0,
                node: 0,
                request_id: 0,
                trace_id: 0,
            },
        }
    }

    fn in_json(record: &LineRecord, texts: &RecordTexts<'_>) -> String {
        let mut out = Vec::new();
        json(&mut out, record, texts);
        String::from_utf8(out).unwrap()
    }

    fn in_common(record: &LineRecord, texts: &RecordTexts<'_>) -> String {
        let mut out = Vec::new();
        common(&mut out, record, texts, false);
        String::from_utf8(out).unwrap()
    }

    fn in_combined(record: &LineRecord, texts: &RecordTexts<'_>) -> String {
        let mut out = Vec::new();
        common(&mut out, record, texts, true);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn access_log_line_has_the_fields_of_its_format() {
        let texts = RecordTexts {
            trace_id: b"",
            method: b"GET",
            target: b"/kv/a?b=c",
            referrer: b"http://a.example/",
            user_agent: b"Mozilla/5.0",
            client: b"",
            route: b"kv",
            node: b"n1",
            request_id: b"id",
        };
        assert_eq!(
            in_json(&record(), &texts),
            "{\"time\":\"2024-02-29T23:59:59.007Z\",\"client\":\"[2001:db8::1]:4711\",\"method\":\"GET\",\
             \"target\":\"/kv/a?b=c\",\"version\":\"HTTP/1.1\",\"status\":200,\"bytes\":5,\"duration_ms\":1234.567,\
             \"route\":\"kv\",\"partition\":7,\"epoch\":3,\"node\":\"n1\",\"attempts\":2,\"reason\":null,\
             \"request_id\":\"id\",\"referrer\":\"http://a.example/\",\"user_agent\":\"Mozilla/5.0\",\"end\":\"complete\"}\n"
        );
        assert_eq!(
            in_common(&record(), &texts),
            "2001:db8::1 - - [29/Feb/2024:23:59:59 +0000] \"GET /kv/a?b=c HTTP/1.1\" 200 5\n"
        );
        let behind = RecordTexts { client: b"203.0.113.7", user_agent: b"", ..texts };
        assert_eq!(
            in_combined(&record(), &behind),
            "203.0.113.7 - - [29/Feb/2024:23:59:59 +0000] \"GET /kv/a?b=c HTTP/1.1\" 200 5 \"http://a.example/\" \"-\"\n"
        );
        let line = in_json(&record(), &behind);
        assert!(
            line.contains(",\"client\":\"203.0.113.7\",\"peer\":\"[2001:db8::1]:4711\",\"method\""),
            "{line}"
        );
    }

    #[test]
    fn missing_access_log_value_is_null_in_json_and_a_dash_in_common_log_format() {
        let unread = LineRecord {
            status: 503,
            bytes: 0,
            partition: None,
            epoch: None,
            attempts: 0,
            reason: Some(Reason::Overloaded),
            end: ResponseEnd::ClientGone,
            ..record()
        };
        let line = in_json(&unread, &RecordTexts::default());
        assert!(line.contains("\"method\":null,\"target\":null,\"version\""), "{line}");
        assert!(line.contains("\"route\":null,\"partition\":null,\"epoch\":null,\"node\":null,"), "{line}");
        assert!(
            line.ends_with(
                "\"reason\":\"overloaded\",\"request_id\":null,\"referrer\":null,\"user_agent\":null,\
                 \"end\":\"client_gone\"}\n"
            ),
            "{line}"
        );
        let line = in_common(&unread, &RecordTexts::default());
        assert!(line.ends_with("] \"-\" 503 -\n"), "{line}");
    }

    #[test]
    fn truncated_target_is_marked_in_the_access_log() {
        let cut = LineRecord { target_bytes: 4_000, ..record() };
        let texts = RecordTexts { method: b"GET", target: b"/long", ..RecordTexts::default() };
        let line = in_json(&cut, &texts);
        assert!(line.contains("\"target\":\"/long\",\"target_bytes\":4000,"), "{line}");
        assert!(in_common(&cut, &texts).contains("\"GET /long... HTTP/1.1\""));
    }

    #[test]
    fn access_log_escapes_every_byte_that_could_forge_a_line() {
        let all: Vec<u8> = (0..=255).collect();
        let forged = "\"} {\"time\":\"x\"}\r\n127.0.0.1 - - [x] \"GET / HTTP/1.1\" 200 1\n\\\u{85}\u{2028}\u{2029}\u{7f}é";
        for hostile in [&all[..], forged.as_bytes(), b"\\", b"\"", b"\\\"", b"\n", b"\xff\xfe", b"a\xc3"] {
            let texts = RecordTexts {
                trace_id: b"",
                method: hostile,
                target: hostile,
                referrer: hostile,
                user_agent: hostile,
                route: hostile,
                node: b"n1",
                request_id: hostile,
                client: b"",
            };
            let line = in_json(&record(), &texts);
            let lossy = String::from_utf8_lossy(hostile);
            let parsed: serde_json::Value = serde_json::from_str(&line).unwrap();
            for field in ["method", "target", "route", "request_id", "referrer", "user_agent"] {
                assert_eq!(parsed[field], *lossy, "{line}");
            }
            assert_eq!(parsed["end"], "complete");
            let breaks = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
            assert_eq!(line.chars().filter(|c| breaks(*c)).collect::<String>(), "\n", "{line}");

            let line = in_common(&record(), &texts);
            assert!(line.strip_suffix('\n').unwrap().bytes().all(|b| matches!(b, b' '..=b'~')), "{line}");
            assert_eq!(line.matches('"').count(), 2, "{line}");
            assert_eq!(unescaped(line.split('"').nth(1).unwrap()), line_of(hostile), "{line}");

            let line = in_combined(&record(), &texts);
            assert!(line.strip_suffix('\n').unwrap().bytes().all(|b| matches!(b, b' '..=b'~')), "{line}");
            assert_eq!(line.matches('"').count(), 6, "{line}");
            assert_eq!(unescaped(line.split('"').nth(5).unwrap()), hostile, "{line}");
        }
    }

    /// The request line that `common` should contain, unescaped.
    fn line_of(text: &[u8]) -> Vec<u8> {
        [text, b" ", text, b" HTTP/1.1"].concat()
    }

    /// Decodes the `\xHH` escapes.
    fn unescaped(text: &str) -> Vec<u8> {
        let mut parts = text.split("\\x");
        let mut bytes = parts.next().unwrap().as_bytes().to_vec();
        for part in parts {
            bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
            bytes.extend_from_slice(&part.as_bytes()[2..]);
        }
        bytes
    }
}
