//! The known differences between hyper and our own server. Each rule here is a line of the tables in docs/internals/http-parsing.md,
//! "Hostile HTTP". A difference that no rule explains is a finding.

use crate::plan::Kind;
use crate::served::{Field, Seen};

/// Whether our own server may refuse, with this detail, a request that hyper served as `next`.
pub fn explains_refusal(detail: &str, bytes: &[u8], next: &Seen) -> bool {
    match detail {
        "more than one empty line, or half of one, before the request line" => begins_blank(bytes),
        "a line does not end in CRLF" => has_bare_lf(bytes),
        // hyper accepts requests with any of these three faults.
        "there is not exactly one `Host`" => next.values("host").count() != 1,
        "`Transfer-Encoding` is not exactly one `chunked`" => {
            next.coding.len() != 1 || !next.coding[0].eq_ignore_ascii_case(b"chunked")
        }
        "the target's form does not fit the method" => {
            next.method == "CONNECT" || !next.target.starts_with('/')
        }
        // hyper corrects requests with the following faults, so only the bytes show the reason.
        "`Content-Length` is not one decimal number, given once" => {
            count(bytes, b"content-length") > 1 || is_dropped_beside_coding(bytes, next)
        }
        "`Transfer-Encoding` stands beside `Content-Length`, or in HTTP/1.0" => {
            is_dropped_beside_coding(bytes, next)
        }
        "the target holds a `#`" => bytes.contains(&b'#'),
        _ => false,
    }
}

/// Whether a request has both a length and a transfer coding. hyper drops such a length, whatever its value.
fn is_dropped_beside_coding(bytes: &[u8], next: &Seen) -> bool {
    next.coding.len() == 1 && count(bytes, b"content-length") > 0
}

/// Whether our own server may break off, for this reason, a body that hyper read whole.
pub fn explains_body(why: &str, bytes: &[u8]) -> bool {
    if why.contains("a chunk's size line is malformed") {
        has_blank_line_end(bytes) || has_control(bytes)
    } else if why.contains("the trailer section is malformed") {
        has_bare_lf(bytes)
    } else if why.contains("the chunk extensions are over the bound") {
        bytes.contains(&b';')
    } else {
        why.contains("the trailer section is over the bound")
    }
}

/// Whether hyper may break off, for this reason, a body that our own server read whole. hyper limits trailers by the
/// number of fields that a head may have, which a listener can lower. Our own server has a separate limit.
pub fn explains_whole_body(hyper_why: &str) -> bool {
    hyper_why.contains("chunk trailers count overflow")
}

/// Whether our own server may end a connection without a refusal after this request, where hyper goes on.
pub fn explains_end(last: Option<&Seen>, end: &str) -> bool {
    // An answer that echoes a broken body ends the connection with that body.
    last.is_some_and(|seen| seen.kind == Kind::Echo && end == "broken" || has_odd_connection(seen))
}

/// Whether our own server may go on after this request, where hyper ends the connection.
pub fn explains_going_on(last: &Seen) -> bool {
    // With any `Expect` hyper assumes that the client waits, and does not read a body that the service does not want.
    let expects = last.kind == Kind::Unread && last.values("expect").next().is_some();
    expects || has_odd_connection(last)
}

/// Whether our own server may serve a request that hyper refuses. hyper uses two lengths as internal marks, so that a
/// body of such a length never ends. It also refuses some characters in a target that the client should have encoded.
pub fn explains_serving(bytes: &[u8]) -> bool {
    if bytes.iter().any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}'))
    {
        return true;
    }
    [&b"18446744073709551615"[..], b"18446744073709551614"].iter().any(|length| count(bytes, length) > 0)
}

/// Whether `Connection` has bytes beyond ASCII. hyper then ignores the field, and our own server uses the members that
/// it knows.
fn has_odd_connection(seen: &Seen) -> bool {
    seen.values("connection").any(|value| !value.is_ascii())
}

/// The trailers without fields that are not allowed there (RFC 9110 §6.5.1). Our own server drops such fields, and
/// hyper passes them on.
pub fn without_misplaced(trailers: &[Field]) -> Vec<Field> {
    const MISPLACED: [&str; 14] = [
        "authorization",
        "cache-control",
        "connection",
        "content-encoding",
        "content-length",
        "content-range",
        "content-type",
        "host",
        "max-forwards",
        "set-cookie",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    ];
    trailers.iter().filter(|(name, _)| !MISPLACED.contains(&name.as_str())).cloned().collect()
}

/// Whether there is an empty line too many, at the beginning or after something that can have been a request.
fn begins_blank(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\n")
        || bytes.starts_with(b"\r\n\r\n")
        || bytes.windows(2).any(|two| matches!(two, b"\n\r" | b"\n\n"))
}

fn has_bare_lf(bytes: &[u8]) -> bool {
    bytes.first() == Some(&b'\n') || bytes.windows(2).any(|two| two[1] == b'\n' && two[0] != b'\r')
}

/// How often a name occurs, in upper or lower case.
fn count(bytes: &[u8], name: &[u8]) -> usize {
    bytes.windows(name.len()).filter(|window| window.eq_ignore_ascii_case(name)).count()
}

/// Whether a line ends in a space or tab, which hyper accepts after a chunk's size.
fn has_blank_line_end(bytes: &[u8]) -> bool {
    bytes.windows(2).any(|two| matches!(two, b" \r" | b"\t\r"))
}

/// Whether there is a control character other than a line's end, which hyper accepts in chunk extensions.
fn has_control(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| byte.is_ascii_control() && !matches!(byte, b'\r' | b'\n' | b'\t'))
}
