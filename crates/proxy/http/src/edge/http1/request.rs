//! Parses a request's head. Refuses ambiguous heads, which two parsers could read differently.

use std::mem::MaybeUninit;

use http::{Method, Request, Uri, Version, request};
use percent_encoding::{AsciiSet, utf8_percent_encode};
use ringway_net::edge::is_proxy_header;
use ringway_reason::Reason;

use crate::fields::ADDED_FIELDS_MAX;
use crate::http1::head::{
    FIELDS_MAX, HeadError, HeadFraming, HeadText, HeaderSection, Strictness, fields_of, lines_end_in_crlf,
    read_fields,
};
use crate::http1::unparsed_head::{
    FieldLines, FieldSorting, InspectedHeaders, MayTunnel, RawTarget, is_name,
};

/// Longest request target: the limit of [`Uri`]. Longer ones get 414.
const TARGET_BYTES_MAX: usize = u16::MAX as usize - 1;

/// Maximum number of header fields that are parsed without an allocation: the default limit for clients, plus the
/// fields that a router adds.
const FIELDS_ON_STACK: usize = FIELDS_MAX + ADDED_FIELDS_MAX;

/// How large a head may be.
#[derive(Debug, Clone, Copy)]
pub(in crate::edge) struct HeadBounds {
    /// Maximum size in bytes, including the empty line. Larger heads get 431.
    pub(in crate::edge) bytes_max: usize,
    /// Maximum number of header fields. Heads with more fields get 431.
    pub(in crate::edge) fields_max: usize,
}

/// A valid head.
#[derive(Debug)]
pub(super) struct Http1RequestHead {
    pub(super) parts: request::Parts,
    /// The fields that are not in the header map of `parts`. `None` when the map has all fields.
    pub(super) lines: Option<FieldLines>,
    pub(super) facts: Http1RequestFacts,
    pub(super) extent: BodyExtent,
    /// Number of input bytes that the head takes.
    pub(super) length: usize,
}

/// What the connection must know about a request after the service has taken its head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Http1RequestFacts {
    /// The minor version: 0 or 1.
    pub(super) minor: u8,
    /// The method is `HEAD`: the response has no body.
    pub(super) head_only: bool,
    /// The method is `CONNECT`. A success would turn the connection into a tunnel, which is not supported.
    pub(super) connect: bool,
    /// The client wants to keep the connection open.
    pub(super) persists: bool,
    /// The client waits for `100 Continue` before it sends the body.
    pub(super) awaits_continue: bool,
    /// The client accepts trailers (`TE: trailers`).
    pub(super) accepts_trailers: bool,
}

impl Http1RequestFacts {
    /// The facts for a refused head. The response to it is the connection's last.
    pub(super) const fn unknown(head_only: bool) -> Self {
        Self {
            minor: 1,
            head_only,
            connect: false,
            persists: false,
            awaits_continue: false,
            accepts_trailers: false,
        }
    }
}

/// Where a request's body ends (RFC 9112 §6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyExtent {
    Nothing,
    Length(u64),
    Chunked,
}

/// Why a head is refused: the reason of the error, and the text for its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::edge) struct RequestRefusal {
    pub(in crate::edge) reason: Reason,
    pub(in crate::edge) detail: &'static str,
}

pub(in crate::edge) const fn malformed(detail: &'static str) -> RequestRefusal {
    RequestRefusal { reason: Reason::MalformedRequest, detail }
}

/// At most one empty line may precede a request line.
pub(super) const EXTRA_EMPTY_LINE: RequestRefusal =
    malformed("more than one empty line, or half of one, before the request line");

pub(super) const PROXY_HEADER: RequestRefusal = RequestRefusal {
    reason: Reason::UnexpectedProxyHeader,
    detail: "`edge.proxy_protocol` does not name this peer",
};

pub(in crate::edge) const TOO_LARGE: RequestRefusal = RequestRefusal {
    reason: Reason::HeaderTooLarge,
    detail: "the request's head has too many bytes or too many fields",
};
const TARGET_TOO_LONG: RequestRefusal =
    RequestRefusal { reason: Reason::TargetTooLong, detail: "the request line is too long" };
const VERSION: RequestRefusal = RequestRefusal {
    reason: Reason::VersionUnsupported,
    detail: "the version is not supported: use HTTP/1.0 or HTTP/1.1, or HTTP/2 from a connection's first byte",
};

/// Parses a head at the beginning of `text`, which must not begin with an empty line. `None` when the head is
/// incomplete.
///
/// *Errors*: [`RequestRefusal`]. The rest of the connection's input cannot be interpreted: respond, and close the
/// connection.
///
/// *Cost*: one pass, and one copy of the head. All values are slices of the copy, so that the read buffer is free again
/// immediately. One more allocation when `fields_max` is above [`FIELDS_ON_STACK`].
#[inline]
pub(super) fn parse(
    text: &[u8],
    bounds: HeadBounds,
    inspected: &InspectedHeaders,
) -> Result<Option<Http1RequestHead>, RequestRefusal> {
    if bounds.fields_max <= FIELDS_ON_STACK {
        let mut field_buffer = [const { MaybeUninit::uninit() }; FIELDS_ON_STACK];
        return parse_in(text, bounds, inspected, &mut field_buffer[..bounds.fields_max]);
    }
    let mut field_buffer: Vec<_> = (0..bounds.fields_max).map(|_| MaybeUninit::uninit()).collect();
    parse_in(text, bounds, inspected, &mut field_buffer)
}

#[inline]
fn parse_in<'t>(
    text: &'t [u8],
    bounds: HeadBounds,
    inspected: &InspectedHeaders,
    field_buffer: &mut [MaybeUninit<httparse::Header<'t>>],
) -> Result<Option<Http1RequestHead>, RequestRefusal> {
    let mut parsed = httparse::Request::new(&mut []);
    let length = match parsed.parse_with_uninit_headers(text, field_buffer) {
        Ok(httparse::Status::Complete(length)) if length <= bounds.bytes_max => length,
        Ok(httparse::Status::Partial) if text.len() < bounds.bytes_max => return Ok(None),
        Ok(_) => {
            let has_line_end = text[..text.len().min(bounds.bytes_max)].contains(&b'\n');
            return Err(if has_line_end { TOO_LARGE } else { TARGET_TOO_LONG });
        }
        // Waits for the rest of the line, which decides how the request is refused. So the refusal does not depend on
        // how the bytes are split.
        Err(httparse::Error::Version) if !text.contains(&b'\n') && text.len() < bounds.bytes_max => {
            return Ok(None);
        }
        Err(error) => return Err(refusal_of(error, text)),
    };
    let (Some(method), Some(target), Some(minor)) = (parsed.method, parsed.path, parsed.version) else {
        return Err(malformed("the request line is incomplete"));
    };
    let text = &text[..length];
    let fields: &[httparse::Header<'_>] = parsed.headers;
    if !lines_end_in_crlf(text, fields_of(fields)) {
        return Err(malformed("a line does not end in CRLF"));
    }
    let scanned = ScannedFields::by(fields);
    // An HTTP/1.0 client may omit `Host`. Several hosts are refused in any version (RFC 9112 §3.2).
    if scanned.hosts > 1 || (scanned.hosts == 0 && minor > 0) {
        return Err(malformed("there is not exactly one `Host`"));
    }
    let method = Method::from_bytes(method.as_bytes())
        .map_err(|_| malformed("the method holds an invalid character"))?;
    let mut head = HeadText::new(text);
    let RequestTarget { uri, raw } = read_target(&method, target, &mut head)?;
    let sorting = FieldSorting::of_request(inspected, uri.authority().is_some());
    let fields = read_fields(&mut head, text, fields_of(fields), minor, sorting, Strictness::Strict);
    let HeaderSection { headers, forwarded, framing } = fields.map_err(|error| malformed(detail(error)))?;
    let lines = forwarded.map(|ranges| ranges.into_lines(head));
    let extent = extent(&framing);
    let connect = matches!(method, Method::CONNECT);
    let facts = Http1RequestFacts {
        minor,
        head_only: matches!(method, Method::HEAD),
        connect,
        // The client may send bytes for the tunnel before it sees the refusal.
        persists: framing.persists(minor) && !connect,
        // HTTP/1.0 has no interim responses (RFC 9110 §10.1.1).
        awaits_continue: scanned.expects_continue && minor > 0,
        accepts_trailers: scanned.accepts_trailers && minor > 0,
    };
    let (mut parts, ()) = Request::new(()).into_parts();
    parts.method = method;
    parts.uri = uri;
    parts.version = if minor == 0 { Version::HTTP_10 } else { Version::HTTP_11 };
    if let Some(headers) = headers {
        parts.headers = headers;
    }
    if let Some(raw) = raw {
        parts.extensions.insert(raw);
    }
    if framing.upgrade && minor > 0 && extent == BodyExtent::Nothing {
        parts.extensions.insert(MayTunnel::Connection);
    }
    Ok(Some(Http1RequestHead { parts, lines, facts, extent, length }))
}

fn extent(framing: &HeadFraming) -> BodyExtent {
    match framing.length {
        _ if framing.chunked => BodyExtent::Chunked,
        None | Some(0) => BodyExtent::Nothing,
        Some(length) => BodyExtent::Length(length),
    }
}

#[cold]
fn refusal_of(error: httparse::Error, text: &[u8]) -> RequestRefusal {
    match error {
        _ if is_proxy_header(text) => PROXY_HEADER,
        httparse::Error::TooManyHeaders => TOO_LARGE,
        httparse::Error::Version if names_a_version(text) => VERSION,
        httparse::Error::Version => malformed("the request line does not end in an HTTP version"),
        httparse::Error::Token => malformed("the request line is malformed"),
        httparse::Error::HeaderName => malformed("a field's name is malformed, or its line is folded"),
        httparse::Error::HeaderValue => malformed("a field's value holds a control character"),
        httparse::Error::NewLine => malformed("a line does not end in CRLF"),
        httparse::Error::Status => malformed("the request is malformed"),
    }
}

/// Whether the request line is complete but names an unsupported version: `HTTP/`, a digit, a dot and a digit.
fn names_a_version(text: &[u8]) -> bool {
    let line = text.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
    let mut words = line.split(|byte| *byte == b' ').skip(2);
    let (version, rest) = (words.next().unwrap_or_default(), words.next());
    rest.is_none()
        && matches!(version, [b'H', b'T', b'T', b'P', b'/', major, b'.', minor]
            if major.is_ascii_digit() && minor.is_ascii_digit())
}

pub(in crate::edge) const fn detail(error: HeadError) -> &'static str {
    match error {
        HeadError::Field => "a header field is malformed",
        HeadError::Length => "`Content-Length` is not one decimal number, given once",
        HeadError::Coding => "`Transfer-Encoding` is not exactly one `chunked`",
        HeadError::Ambiguous => "`Transfer-Encoding` stands beside `Content-Length`, or in HTTP/1.0",
    }
}

/// The fields that the connection itself needs. [`read_fields`] reads those of the framing.
#[derive(Debug, Default)]
struct ScannedFields {
    hosts: u32,
    expects_continue: bool,
    accepts_trailers: bool,
}

impl ScannedFields {
    #[inline(always)]
    fn by(fields: &[httparse::Header<'_>]) -> Self {
        let mut scanned = Self::default();
        for field in fields {
            match field.name.len() {
                4 if is_name(field.name.as_bytes(), b"host") => scanned.hosts += 1,
                6 if is_name(field.name.as_bytes(), b"expect") => {
                    scanned.expects_continue |=
                        field.value.trim_ascii().eq_ignore_ascii_case(b"100-continue");
                }
                2 if is_name(field.name.as_bytes(), b"te") => {
                    let mut members = field.value.split(|byte| *byte == b',');
                    scanned.accepts_trailers |=
                        members.any(|member| member.trim_ascii().eq_ignore_ascii_case(b"trailers"));
                }
                _ => {}
            }
        }
        scanned
    }
}

/// A request's target.
pub(in crate::edge) struct RequestTarget {
    pub(in crate::edge) uri: Uri,
    pub(in crate::edge) raw: Option<RawTarget>,
}

/// Characters that some clients fail to percent-encode. [`Uri`] does not accept all of them everywhere. None of them
/// is a delimiter in RFC 3986.
const RAW_CHARACTERS: &AsciiSet = &AsciiSet::EMPTY
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// Reads the target in the form that its method requires (RFC 9112 §3.2).
#[inline(always)]
pub(in crate::edge) fn read_target(
    method: &Method,
    target: &str,
    head: &mut HeadText<'_>,
) -> Result<RequestTarget, RequestRefusal> {
    if target.len() > TARGET_BYTES_MAX {
        return Err(TARGET_TOO_LONG);
    }
    // Clients must not send a fragment. The URI parser would cut it off, and the next server might not.
    if memchr::memchr(b'#', target.as_bytes()).is_some() {
        return Err(malformed("the target holds a `#`"));
    }
    let target_bytes = head.piece(target.as_bytes()).unwrap_or_default();
    let (uri, raw) = match Uri::from_maybe_shared(target_bytes) {
        Ok(uri) => (uri, None),
        Err(_) => (
            encoded(target).ok_or(malformed("the target is not a valid URI"))?,
            head.piece(target.as_bytes()).map(RawTarget),
        ),
    };
    let is_allowed_form = if matches!(*method, Method::CONNECT) {
        uri.scheme().is_none() && uri.authority().is_some() && uri.path_and_query().is_none()
    } else if target == "*" {
        *method == Method::OPTIONS
    } else {
        target.starts_with('/') || (uri.scheme().is_some() && uri.authority().is_some())
    };
    if is_allowed_form {
        Ok(RequestTarget { uri, raw })
    } else {
        Err(malformed("the target's form does not fit the method"))
    }
}

/// The path and query, with the characters percent-encoded that the client left raw.
#[cold]
fn encoded(target: &str) -> Option<Uri> {
    let encoded = target.starts_with('/').then(|| utf8_percent_encode(target, RAW_CHARACTERS).to_string());
    encoded?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: HeadBounds = HeadBounds { bytes_max: 64 << 10, fields_max: FIELDS_MAX };

    fn read(text: &str) -> Result<Option<Http1RequestHead>, RequestRefusal> {
        parse(text.as_bytes(), BOUNDS, &InspectedHeaders::ALL)
    }

    fn complete_head(text: &str) -> Http1RequestHead {
        read(text).unwrap().unwrap_or_else(|| panic!("{text:?} is whole"))
    }

    #[test]
    fn request_head_is_parsed_without_consuming_following_bytes() {
        let text = "PUT /a%2Fb?x=1 HTTP/1.1\r\nHost: h\r\nX-A:  one \r\nContent-Length: 3\r\n\r\nabcGET";
        let Http1RequestHead { parts, facts, extent, length, .. } = complete_head(text);
        assert_eq!(&text[length..], "abcGET");
        assert_eq!((parts.method.as_str(), parts.uri.to_string()), ("PUT", "/a%2Fb?x=1".to_owned()));
        assert_eq!(parts.version, Version::HTTP_11);
        assert_eq!(parts.headers["x-a"], "one");
        assert_eq!((extent, facts.persists, facts.head_only), (BodyExtent::Length(3), true, false));
        for end in 0..length {
            assert!(matches!(read(&text[..end]), Ok(None)), "{:?}", &text[..end]);
        }
    }

    #[test]
    fn keep_alive_is_opt_in_for_http_1_0_and_default_for_http_1_1() {
        for (version, fields, persists) in [
            ("1.1", "", true),
            ("1.1", "connection: close\r\n", false),
            ("1.1", "connection: x, Close\r\nconnection: keep-alive\r\n", false),
            ("1.0", "", false),
            ("1.0", "connection: Keep-Alive\r\n", true),
            ("1.0", "connection: keep-alive, close\r\n", false),
        ] {
            let head = complete_head(&format!("GET / HTTP/{version}\r\nhost: h\r\n{fields}\r\n"));
            assert_eq!(head.facts.persists, persists, "{version} {fields:?}");
        }
        let connect = complete_head("CONNECT h:1 HTTP/1.1\r\nhost: h:1\r\n\r\n");
        assert!(!connect.facts.persists, "the next bytes are for a tunnel");
    }

    #[test]
    fn expect_100_continue_is_ignored_in_http_1_0_requests() {
        let head = |version, length| {
            complete_head(&format!(
                "PUT / HTTP/{version}\r\nhost: h\r\nexpect: 100-Continue\r\ncontent-length: {length}\r\n\r\n"
            ))
        };
        assert!(head("1.1", 1).facts.awaits_continue);
        assert!(head("1.1", 0).facts.awaits_continue);
        assert!(!head("1.0", 1).facts.awaits_continue);
        let other = complete_head("PUT / HTTP/1.1\r\nhost: h\r\nexpect: more\r\ncontent-length: 1\r\n\r\n");
        assert!(!other.facts.awaits_continue);
    }

    #[test]
    fn request_target_form_must_match_the_method() {
        let refused =
            |method, target| read(&format!("{method} {target} HTTP/1.1\r\nhost: h\r\n\r\n")).is_err();
        for (method, target, fits) in [
            ("GET", "/", true),
            ("GET", "/a?b=/c", true),
            ("GET", "http://h/a", true),
            ("GET", "http://h", true),
            ("OPTIONS", "*", true),
            ("CONNECT", "h:1", true),
            ("GET", "*", false),
            ("GET", "h:1", false),
            ("GET", "a/b", false),
            ("GET", "/a#b", false),
            ("GET", "http:///a", false),
            ("CONNECT", "/a", false),
            ("CONNECT", "http://h/", false),
        ] {
            assert_eq!(!refused(method, target), fits, "{method} {target}");
        }
    }

    #[test]
    fn unencoded_characters_in_the_target_are_preserved() {
        for (target, uri) in [
            ("/kv/{\"a\":1}", "/kv/{\"a\":1}"),
            ("/kv/<b>?q=\"1\"|`^", "/kv/%3Cb%3E?q=%221%22%7C%60%5E"),
            ("/kv/<caf\u{e9}>", "/kv/%3Ccaf%C3%A9%3E"),
        ] {
            let head = complete_head(&format!("GET {target} HTTP/1.1\r\nhost: h\r\n\r\n"));
            let raw = head.parts.extensions.get::<RawTarget>().map_or(uri.as_bytes(), |raw| &raw.0);
            assert_eq!((head.parts.uri.to_string().as_str(), raw), (uri, target.as_bytes()));
        }
        for target in ["<b>", "http://h/<b>", "/<b>#c"] {
            assert!(read(&format!("GET {target} HTTP/1.1\r\nhost: h\r\n\r\n")).is_err(), "{target}");
        }
        let latin1 = parse(b"GET /caf\xe9 HTTP/1.1\r\nhost: h\r\n\r\n", BOUNDS, &InspectedHeaders::ALL);
        assert_eq!(latin1.unwrap_err().reason, Reason::MalformedRequest, "not UTF-8");
    }

    #[test]
    fn malformed_request_head_gives_the_matching_error_reason() {
        let reason = |text: &str| read(text).unwrap_err().reason;
        let long = "a".repeat(TARGET_BYTES_MAX);
        assert_eq!(reason(&format!("GET /{long} HTTP/1.1\r\nhost: h\r\n\r\n")), Reason::TargetTooLong);
        assert_eq!(reason(&format!("GET /{long}{long}")), Reason::TargetTooLong);
        assert_eq!(reason(&format!("GET / HTTP/1.1\r\nlong: {long}{long}")), Reason::HeaderTooLarge);
        let many = "a: b\r\n".repeat(FIELDS_MAX);
        assert_eq!(reason(&format!("GET / HTTP/1.1\r\nhost: h\r\n{many}\r\n")), Reason::HeaderTooLarge);
        for (version, expected) in [
            ("HTTP/2.0", Reason::VersionUnsupported),
            ("HTTP/1.2", Reason::VersionUnsupported),
            ("HTTP/0.9", Reason::VersionUnsupported),
            ("HTTP/11", Reason::MalformedRequest),
            ("http/1.1", Reason::MalformedRequest),
            ("HTCPCP/1.0", Reason::MalformedRequest),
        ] {
            assert_eq!(reason(&format!("GET / {version}\r\nhost: h\r\n\r\n")), expected, "{version}");
        }
    }

    #[test]
    fn http_version_is_checked_only_after_the_complete_request_line() {
        for (version, reason) in
            [("HTTP/2.0", Reason::VersionUnsupported), ("HTTX", Reason::MalformedRequest)]
        {
            let text = format!("GET / {version}\r\n");
            for end in 0..text.len() {
                assert!(matches!(read(&text[..end]), Ok(None)), "{:?}", &text[..end]);
            }
            assert_eq!(read(&text).unwrap_err().reason, reason, "{version}");
        }
    }

    #[test]
    fn request_with_more_header_fields_than_the_limit_is_refused() {
        for fields_max in [3, 200] {
            let bounds = HeadBounds { fields_max, ..BOUNDS };
            let head =
                |fields: usize| format!("GET / HTTP/1.1\r\nhost: h\r\n{}\r\n", "a: b\r\n".repeat(fields));
            assert!(
                parse(head(fields_max - 1).as_bytes(), bounds, &InspectedHeaders::ALL).is_ok(),
                "{fields_max}"
            );
            assert_eq!(
                parse(head(fields_max).as_bytes(), bounds, &InspectedHeaders::ALL).unwrap_err(),
                TOO_LARGE,
                "{fields_max}"
            );
        }
    }

    #[test]
    fn bare_lf_in_request_head_is_refused() {
        for text in [
            "GET / HTTP/1.1\nhost: h\r\n\r\n",
            "GET / HTTP/1.1\r\nhost: h\n\r\n",
            "GET / HTTP/1.1\r\nhost: h\r\n\n",
            "GET / HTTP/1.1\r\nhost: h\na: b\r\n\r\n",
            "GET / HTTP/1.1\r\nhost: h\r\na: \n\r\n",
        ] {
            assert_eq!(read(text).unwrap_err().reason, Reason::MalformedRequest, "{text:?}");
        }
    }
}
