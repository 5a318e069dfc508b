//! Reads a request's head from its HPACK field block into the form of an HTTP/1.1 head, and refuses it by the same
//! rules.
//!
//! The fields are written as lines, beginning with `:authority` as `Host`. So the code that inspects or forwards
//! requests ([`crate::http1::unparsed_head`]) does not depend on the HTTP version.

use std::cell::RefCell;
use std::ops::Range;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Version, request};
use ringway_reason::Reason;

use super::session::Http2Limits;
use crate::edge::http1::request::{
    HeadBounds, RequestRefusal, RequestTarget, TOO_LARGE, detail, malformed, read_target,
};
use crate::fields::is_control;
use crate::http1::head::{HeadText, HeaderSection, Strictness, read_fields};
use crate::http1::output_buffer::capitalize;
use crate::http1::unparsed_head::{FieldLines, FieldSorting, InspectedHeaders, is_name};
use crate::http2::hpack::{HpackDecoder, HpackError};
use crate::websocket::WEBSOCKET;

/// A valid head.
#[derive(Debug)]
pub(super) struct Http2RequestHead {
    pub(super) parts: request::Parts,
    /// The fields that are not in the header map of `parts`. `None` when the map has all fields.
    pub(super) lines: Option<FieldLines>,
    /// `Content-Length`.
    pub(super) length: Option<u64>,
    /// The client waits for `100 Continue` before it sends the body.
    pub(super) awaits_continue: bool,
    /// The request is an extended CONNECT (RFC 8441). Its fields are those of the equivalent HTTP/1.1 upgrade.
    pub(super) is_connect: bool,
}

/// Why a head was refused, and whether its method is `HEAD`.
#[derive(Debug)]
pub(super) struct HeadRejection {
    pub(super) refusal: RequestRefusal,
    pub(super) head_only: bool,
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// Reusable buffers, which each head is written into.
#[derive(Default)]
struct Scratch {
    strings: Vec<u8>,
    text: Vec<u8>,
    fields: Vec<(Range<usize>, Range<usize>)>,
}

/// Reads a request's field block.
///
/// *Errors*: the outer error ends the connection, because no later block can be decoded. The inner one refuses only
/// this request.
///
/// *Cost*: one copy of all fields, and another of those that are retained.
pub(super) fn read(
    decoder: &mut HpackDecoder,
    block: &[u8],
    limits: &Http2Limits,
    inspected: &InspectedHeaders,
) -> Result<Result<Http2RequestHead, HeadRejection>, HpackError> {
    SCRATCH.with_borrow_mut(|Scratch { strings, text, fields }| {
        text.clear();
        fields.clear();
        let mut builder = HeadBuilder {
            text,
            fields,
            count: 0,
            cookie: None,
            needs_rearranging: false,
            bounds: limits.head,
            websockets: limits.websockets,
            pseudo_headers: PseudoHeaders::default(),
            refusal: None,
        };
        decoder.decode(block, strings, |name, value| builder.field(name, value))?;
        Ok(builder.finish(inspected))
    })
}

/// Reads the trailers of a body. `None` when they are malformed or too large.
///
/// *Errors*: as in [`read`].
pub(super) fn read_trailers(
    decoder: &mut HpackDecoder,
    block: &[u8],
    bounds: HeadBounds,
) -> Result<Option<HeaderMap>, HpackError> {
    let mut trailers = Some(HeaderMap::new());
    let mut bytes = 0;
    decoder.decode(block, &mut Vec::new(), |name, value| {
        if trailers.is_none() {
            return;
        }
        bytes += name.len() + value.len();
        let is_valid = is_field_name(name) && is_field_value(value) && bytes <= bounds.bytes_max;
        let field = HeaderName::from_bytes(name).ok().zip(HeaderValue::from_bytes(value).ok());
        match (&mut trailers, field.filter(|_| is_valid)) {
            (Some(trailers), Some((name, value))) if trailers.len() < bounds.fields_max => {
                trailers.append(name, value);
            }
            _ => trailers = None,
        }
    })?;
    Ok(trailers)
}

/// A head that is being read.
struct HeadBuilder<'s> {
    /// The values of `:path` and `:authority` in the order received, then the field lines.
    text: &'s mut Vec<u8>,
    /// The ranges of the names and values in `text`.
    fields: &'s mut Vec<(Range<usize>, Range<usize>)>,
    /// Number of fields without pseudo-header fields. All `cookie` fields count as one.
    count: usize,
    /// Index of the last `cookie` in `fields`.
    cookie: Option<usize>,
    /// Other fields came between cookies, or the request has a `:protocol`.
    needs_rearranging: bool,
    bounds: HeadBounds,
    /// [`Http2Limits::websockets`].
    websockets: bool,
    pseudo_headers: PseudoHeaders,
    /// The first error. The remaining fields are still decoded to keep the HPACK decoder in step.
    refusal: Option<RequestRefusal>,
}

/// The pseudo-header fields (RFC 9113 §8.3.1), and `Expect`.
#[derive(Default)]
struct PseudoHeaders {
    method: Option<Method>,
    scheme: bool,
    target: Option<Range<usize>>,
    authority: Option<Range<usize>>,
    awaits_continue: bool,
    /// Whether the value of `:protocol` is `websocket`.
    protocol: Option<bool>,
}

impl HeadBuilder<'_> {
    fn field(&mut self, name: &[u8], value: &[u8]) {
        if self.refusal.is_some() {
            return;
        }
        let bytes = self.text.len() + name.len() + value.len() + ": \r\n\r\n".len();
        let pseudo_name = name.strip_prefix(b":");
        let is_further_cookie = self.cookie.is_some() && is_name(name, b"cookie");
        self.count += usize::from(pseudo_name.is_none() && !is_further_cookie);
        let outcome = match pseudo_name {
            _ if bytes > self.bounds.bytes_max || self.count > self.bounds.fields_max => Err(TOO_LARGE),
            _ if !is_field_value(value) => Err(malformed("a field's value holds a forbidden character")),
            Some(name) => self.pseudo_field(name, value),
            None => self.put(name, value),
        };
        self.refusal = outcome.err();
    }

    fn pseudo_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), RequestRefusal> {
        const TWICE: RequestRefusal = malformed("a pseudo-header field is given twice");
        if !self.fields.is_empty() {
            return Err(malformed("a pseudo-header field follows a regular field"));
        }
        let slot = match name {
            b"method" => {
                let method = Method::from_bytes(value)
                    .map_err(|_| malformed("the method holds an invalid character"))?;
                return if self.pseudo_headers.method.replace(method).is_some() {
                    Err(TWICE)
                } else {
                    Ok(())
                };
            }
            b"scheme" => {
                let is_repeated = std::mem::replace(&mut self.pseudo_headers.scheme, true);
                return if is_repeated { Err(TWICE) } else { Ok(()) };
            }
            b"path" => &mut self.pseudo_headers.target,
            b"authority" => &mut self.pseudo_headers.authority,
            b"protocol" if self.websockets => {
                self.needs_rearranging = true;
                let is_known = value.eq_ignore_ascii_case(WEBSOCKET.as_bytes());
                return if self.pseudo_headers.protocol.replace(is_known).is_some() {
                    Err(TWICE)
                } else {
                    Ok(())
                };
            }
            _ => return Err(malformed("a pseudo-header field is unknown or not allowed in a request")),
        };
        let from = self.text.len();
        self.text.extend_from_slice(value);
        if slot.replace(from..self.text.len()).is_some() { Err(TWICE) } else { Ok(()) }
    }

    /// Writes a field as a line.
    fn put(&mut self, name: &[u8], value: &[u8]) -> Result<(), RequestRefusal> {
        if !is_field_name(name) {
            return Err(malformed("a field's name holds a forbidden character"));
        }
        let is_connection_specific = match name.len() {
            2 if is_name(name, b"te") => value != b"trailers",
            4 if is_name(name, b"host") => return self.put_host(value),
            6 if is_name(name, b"expect") => {
                self.pseudo_headers.awaits_continue |= value.eq_ignore_ascii_case(b"100-continue");
                false
            }
            6 if is_name(name, b"cookie") => {
                self.put_cookie(value);
                return Ok(());
            }
            7 => is_name(name, b"upgrade"),
            10 => is_name(name, b"connection") || is_name(name, b"keep-alive"),
            16 => is_name(name, b"proxy-connection"),
            17 => is_name(name, b"transfer-encoding"),
            _ => false,
        };
        if is_connection_specific {
            return Err(malformed("HTTP/2 forbids a connection-specific field of HTTP/1.1"));
        }
        self.put_authority();
        self.put_line(name, value);
        Ok(())
    }

    /// A request may have both `:authority` and `Host`, if they are equal.
    fn put_host(&mut self, value: &[u8]) -> Result<(), RequestRefusal> {
        self.put_authority();
        match self.fields.iter().find(|(name, _)| is_name(&self.text[name.clone()], b"host")) {
            None => self.put_line(b"host", value),
            Some((_, host)) if self.text[host.clone()].eq_ignore_ascii_case(value) => {}
            Some(_) => return Err(malformed("`Host` differs from `:authority`")),
        }
        Ok(())
    }

    /// Browsers send each cookie in its own field. Outside HTTP/2 they must be one field (RFC 9113 §8.2.3).
    fn put_cookie(&mut self, value: &[u8]) {
        self.put_authority();
        let last = self.fields.len().wrapping_sub(1);
        match (self.cookie, self.fields.last_mut()) {
            (Some(at), Some((_, cookie))) if at == last => {
                self.text.truncate(cookie.end);
                self.text.extend_from_slice(b"; ");
                self.text.extend_from_slice(value);
                cookie.end = self.text.len();
                self.text.extend_from_slice(b"\r\n");
            }
            (earlier, _) => {
                self.needs_rearranging |= earlier.is_some();
                self.cookie = Some(self.fields.len());
                self.put_line(b"cookie", value);
            }
        }
    }

    /// Brings the fields into the form that HTTP/1.1 requires.
    #[cold]
    fn rearrange(&mut self) -> Result<(), RequestRefusal> {
        if let Some(is_known) = self.pseudo_headers.protocol {
            self.make_upgrade(is_known)?;
        }
        let cookies = self.fields.iter().filter(|(name, _)| is_name(&self.text[name.clone()], b"cookie"));
        if cookies.count() > 1 {
            self.join_cookies();
        }
        Ok(())
    }

    /// Turns an extended CONNECT into the equivalent HTTP/1.1 `GET` (RFC 8441 §5).
    fn make_upgrade(&mut self, is_known: bool) -> Result<(), RequestRefusal> {
        if self.pseudo_headers.method != Some(Method::CONNECT) {
            return Err(malformed("`:protocol` requires the method CONNECT"));
        }
        if !is_known {
            let detail = "`:protocol` is not `websocket`, the only protocol that is supported over HTTP/2";
            return Err(RequestRefusal { reason: Reason::UpgradeUnsupported, detail });
        }
        self.pseudo_headers.method = Some(Method::GET);
        // The DATA of a tunnel is not a body, so these fields do not apply.
        let text = &*self.text;
        self.fields.retain(|(name, _)| {
            let name = &text[name.clone()];
            !is_name(name, b"content-length") && !is_name(name, b"expect")
        });
        self.put_line(b"connection", b"Upgrade");
        self.put_line(b"upgrade", WEBSOCKET.as_bytes());
        Ok(())
    }

    /// Joins `cookie` fields that were separated by other fields into one last field.
    fn join_cookies(&mut self) {
        let start = self.fields.first().map_or(self.text.len(), |(name, _)| name.start);
        let lines = self.text.split_off(start);
        let mut cookies = Vec::new();
        for (name, value) in std::mem::take(self.fields) {
            let [name, value] = [name, value].map(|range| &lines[range.start - start..range.end - start]);
            if !is_name(name, b"cookie") {
                self.put_line(name, value);
                continue;
            }
            if !cookies.is_empty() {
                cookies.extend_from_slice(b"; ");
            }
            cookies.extend_from_slice(value);
        }
        self.put_line(b"cookie", &cookies);
    }

    /// Writes `:authority` as `Host`, the first field.
    fn put_authority(&mut self) {
        if let (true, Some(authority)) = (self.fields.is_empty(), &self.pseudo_headers.authority) {
            let authority = authority.clone();
            self.text.extend_from_slice(b"Host: ");
            let from = self.text.len();
            self.text.extend_from_within(authority);
            self.fields.push((from - "host: ".len()..from - ": ".len(), from..self.text.len()));
            self.text.extend_from_slice(b"\r\n");
        }
    }

    fn put_line(&mut self, name: &[u8], value: &[u8]) {
        let from = self.text.len();
        self.text.extend_from_slice(name);
        // The line may be forwarded to a node unchanged.
        capitalize(&mut self.text[from..]);
        self.text.extend_from_slice(b": ");
        let value_start = self.text.len();
        self.text.extend_from_slice(value);
        self.fields.push((from..from + name.len(), value_start..self.text.len()));
        self.text.extend_from_slice(b"\r\n");
    }

    fn finish(mut self, inspected: &InspectedHeaders) -> Result<Http2RequestHead, HeadRejection> {
        let head_only = self.pseudo_headers.method == Some(Method::HEAD);
        self.read(inspected).map_err(|refusal| HeadRejection { refusal, head_only })
    }

    fn read(&mut self, inspected: &InspectedHeaders) -> Result<Http2RequestHead, RequestRefusal> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }
        self.put_authority();
        if self.needs_rearranging {
            self.rearrange()?;
        }
        self.text.extend_from_slice(b"\r\n");
        let PseudoHeaders { method, scheme, target, authority, awaits_continue, .. } =
            std::mem::take(&mut self.pseudo_headers);
        let method = method.ok_or(malformed("`:method` is missing"))?;
        let connect = method == Method::CONNECT;
        if connect && (scheme || target.is_some()) || !connect && !scheme {
            return Err(malformed("`:scheme` is missing, or CONNECT has a `:scheme` or `:path`"));
        }
        let target = if connect { authority } else { target };
        let target = target.and_then(|target| str::from_utf8(&self.text[target]).ok());
        let target = target.ok_or(malformed("the target is missing or is not UTF-8"))?;
        if !connect && !target.starts_with('/') && target != "*" {
            return Err(malformed("`:path` does not begin with `/`"));
        }

        let mut head_text = HeadText::new(self.text);
        let RequestTarget { uri, raw } = read_target(&method, target, &mut head_text)?;
        let sorting = FieldSorting::of_request(inspected, connect);
        let fields =
            self.fields.iter().map(|(name, value)| (&self.text[name.clone()], &self.text[value.clone()]));
        let fields = read_fields(&mut head_text, self.text, fields, 1, sorting, Strictness::Strict);
        let HeaderSection { headers, forwarded, framing } =
            fields.map_err(|error| malformed(detail(error)))?;
        let lines = forwarded.map(|ranges| ranges.into_lines(head_text));
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.method = method;
        parts.uri = uri;
        parts.version = Version::HTTP_2;
        parts.headers = headers.unwrap_or_default();
        if let Some(raw) = raw {
            parts.extensions.insert(raw);
        }
        Ok(Http2RequestHead {
            parts,
            lines,
            length: framing.length,
            awaits_continue,
            is_connect: framing.upgrade,
        })
    }
}

/// Bytes that a field's name may have: those of a token without upper-case letters (RFC 9113 §8.2.1).
const NAME_BYTES: [bool; 256] = {
    let mut is_allowed = [false; 256];
    let mut at = 0;
    while at < is_allowed.len() {
        let byte = at as u8;
        is_allowed[at] = byte.is_ascii_lowercase()
            || byte.is_ascii_digit()
            || matches!(byte, b'!' | b'#'..=b'\'' | b'*' | b'+' | b'-' | b'.' | b'^'..=b'`' | b'|' | b'~');
        at += 1;
    }
    is_allowed
};

fn is_field_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| NAME_BYTES[usize::from(*byte)])
}

/// Whether the value of a field or pseudo-header field is valid (RFC 9113 §8.2.1): no control character, and no space
/// around it.
fn is_field_value(value: &[u8]) -> bool {
    let is_space = |byte: Option<&u8>| matches!(byte, Some(b' ' | b'\t'));
    // A fold does not stop early, so the compiler can check many bytes at a time.
    !value.iter().fold(false, |found, byte| found | is_control(*byte))
        && !is_space(value.first())
        && !is_space(value.last())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http1::output_buffer::OutputBuffer;
    use crate::http2::hpack;

    const BOUNDS: HeadBounds = HeadBounds { bytes_max: 16 << 10, fields_max: 20 };
    const LIMITS: Http2Limits =
        Http2Limits { streams_max: 1, head: BOUNDS, websockets: true, isolates_streams: false };
    const GET: [(&str, &str); 4] =
        [(":method", "GET"), (":scheme", "http"), (":authority", "h:1"), (":path", "/kv/a?x=1")];

    fn head(
        fields: &[(&str, &str)],
        inspected: &InspectedHeaders,
    ) -> Result<Http2RequestHead, HeadRejection> {
        let mut block = OutputBuffer::none();
        for (name, value) in fields {
            hpack::put_field(&mut block, name.as_bytes(), value.as_bytes());
        }
        read(&mut HpackDecoder::new(usize::MAX), &block, &LIMITS, inspected).unwrap()
    }

    fn refusal(fields: &[(&str, &str)]) -> RequestRefusal {
        head(fields, &InspectedHeaders::ALL).expect_err(&format!("{fields:?}")).refusal
    }

    #[test]
    fn http2_request_head_is_parsed_like_an_http1_head() {
        let fields =
            [&GET[..], &[("accept", "a"), ("host", "H:1"), ("content-length", "7"), ("x", "")]].concat();
        let whole = head(&fields, &InspectedHeaders::ALL).unwrap();
        assert_eq!((whole.parts.method, whole.parts.uri.to_string()), (Method::GET, "/kv/a?x=1".to_owned()));
        assert_eq!((whole.parts.version, whole.length, whole.lines), (Version::HTTP_2, Some(7), None));
        assert_eq!(whole.parts.headers.len(), 4);
        assert_eq!(whole.parts.headers["host"], "h:1", "`:authority` comes first");
        assert!(!whole.awaits_continue);

        let divided = head(&fields, &InspectedHeaders::by_router(Vec::new())).unwrap();
        let lines = divided.lines.unwrap();
        assert_eq!((lines.text(), lines.has_host), (&b"Host: h:1\r\nAccept: a\r\nX: \r\n"[..], true));
        assert_eq!(divided.parts.headers.len(), 1);
        let only_host = [&GET[..2], &[GET[3], ("host", "h"), ("expect", "100-Continue")]].concat();
        let head = head(&only_host, &InspectedHeaders::ALL).unwrap();
        assert!(head.parts.headers["host"] == "h" && head.awaits_continue);
    }

    #[test]
    fn pseudo_headers_are_required_once_and_before_other_fields() {
        let without = |name: &str| GET.into_iter().filter(|field| field.0 != name).collect::<Vec<_>>();
        for name in [":method", ":scheme", ":path"] {
            assert_eq!(refusal(&without(name)).reason, Reason::MalformedRequest, "{name}");
        }
        for field in GET {
            refusal(&[&GET[..], &[field]].concat());
            refusal(&[&without(field.0)[..], &[("a", "b"), field]].concat());
        }
        let path = |path| [&GET[..3], &[(":path", path)]].concat();
        for bad in ["", "kv/a", "*", "/a b", "/a#b", "http://h/a"] {
            refusal(&path(bad));
        }
        let (connect, authority) = ((":method", "CONNECT"), (":authority", "h:1"));
        assert!(head(&[connect, authority], &InspectedHeaders::ALL).unwrap().parts.uri.authority().is_some());
        refusal(&[connect, authority, (":path", "/")]);
        refusal(&[connect]);
        refusal(&[&GET[..], &[(":protocol", "x")]].concat());
    }

    /// RFC 9113 §8.2.1.
    #[test]
    fn pseudo_header_with_control_character_is_refused() {
        let connect = [&[(":method", "CONNECT"), (":protocol", "websocket")], &GET[1..]].concat();
        for (at, (name, value)) in connect.iter().enumerate() {
            for bad in ["\r\nX-Forwarded-For:10.0.0.1", "\r", "\n", "\0", "\x1f", "\x7f", "\t", " "] {
                let value = format!("{value}{bad}");
                let mut fields = connect.clone();
                fields[at].1 = &value;
                assert_eq!(refusal(&fields).reason, Reason::MalformedRequest, "{name} {value:?}");
            }
        }
        let inside = [&GET[..3], &[(":path", "/a\tb")]].concat();
        assert_eq!(refusal(&inside).reason, Reason::MalformedRequest, "a tab divides a request line");
    }

    /// RFC 8441 §4 and §5.
    #[test]
    fn extended_connect_is_parsed_like_an_http1_upgrade() {
        let connect = [&[(":method", "CONNECT"), (":protocol", "WebSocket")], &GET[1..]].concat();
        let fields =
            [("cookie", "a=1"), ("content-length", "5"), ("expect", "100-continue"), ("cookie", "b=2")];
        let router = InspectedHeaders::by_router(Vec::new());
        let head = head(&[&connect[..], &fields].concat(), &router).unwrap();
        assert!(head.is_connect && head.length.is_none() && !head.parts.headers.contains_key("expect"));
        assert_eq!((head.parts.method, head.parts.uri.to_string()), (Method::GET, "/kv/a?x=1".to_owned()));
        assert_eq!((head.parts.version, head.lines), (Version::HTTP_2, None), "all is in the map");
        for (name, value) in
            [("host", "h:1"), ("connection", "Upgrade"), ("upgrade", "websocket"), ("cookie", "a=1; b=2")]
        {
            let values: Vec<_> = head.parts.headers.get_all(name).iter().collect();
            assert_eq!(values, [value], "{name}");
        }

        let without =
            |name: &str| connect.iter().copied().filter(|field| field.0 != name).collect::<Vec<_>>();
        for name in [":method", ":scheme", ":path"] {
            assert_eq!(refusal(&without(name)).reason, Reason::MalformedRequest, "{name}");
        }
        let twice = [&connect[..1], &connect[..]].concat();
        let to_get = [&GET[..], &connect[1..2]].concat();
        for fields in [twice, [&connect[..2], &connect[1..]].concat(), to_get] {
            assert_eq!(refusal(&fields).reason, Reason::MalformedRequest, "{fields:?}");
        }
        let other = [&[(":protocol", "connect-udp")], &without(":protocol")[..]].concat();
        assert_eq!(refusal(&other).reason, Reason::UpgradeUnsupported);

        let mut block = OutputBuffer::none();
        connect
            .iter()
            .for_each(|(name, value)| hpack::put_field(&mut block, name.as_bytes(), value.as_bytes()));
        let limits = Http2Limits { websockets: false, ..LIMITS };
        let read = read(&mut HpackDecoder::new(usize::MAX), &block, &limits, &InspectedHeaders::ALL).unwrap();
        assert_eq!(read.unwrap_err().refusal.reason, Reason::MalformedRequest, "nobody offered it");
    }

    #[test]
    fn connection_specific_and_malformed_http2_fields_are_refused() {
        for field in [
            ("connection", "close"),
            ("keep-alive", "5"),
            ("proxy-connection", "x"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "x"),
            ("te", "gzip"),
            ("host", "other"),
            ("", "x"),
            ("a b", "x"),
            ("a:", "x"),
            ("a\u{e9}", "x"),
            ("a", "x\r\nb: c"),
            ("a", "x\0"),
            ("a", " x"),
            ("a", "x\t"),
            ("content-length", "+5"),
        ] {
            assert_eq!(refusal(&[&GET[..], &[field]].concat()).reason, Reason::MalformedRequest, "{field:?}");
        }
        assert!(
            head(&[&GET[..], &[("te", "trailers"), ("a", "\u{e9}")]].concat(), &InspectedHeaders::ALL)
                .is_ok()
        );
        // `put_field` writes names in lower case, so this field is encoded by hand.
        let mut block = OutputBuffer::none();
        GET.iter().for_each(|(name, value)| hpack::put_field(&mut block, name.as_bytes(), value.as_bytes()));
        block.put(b"\0\x01A\x01b");
        assert!(
            read(&mut HpackDecoder::new(usize::MAX), &block, &LIMITS, &InspectedHeaders::ALL)
                .unwrap()
                .is_err(),
            "a capital"
        );
    }

    #[test]
    fn http2_request_head_is_limited_in_bytes_and_fields() {
        let long = "v".repeat(BOUNDS.bytes_max - 100);
        assert!(head(&[&GET[..], &[("a", &long)]].concat(), &InspectedHeaders::ALL).is_ok());
        assert_eq!(refusal(&[&GET[..], &[("a", &long), ("b", &long[..100])]].concat()), TOO_LARGE);
        let many = [("a", "b")].repeat(BOUNDS.fields_max + 1);
        assert!(head(&[&GET[..], &many[1..]].concat(), &InspectedHeaders::ALL).is_ok());
        assert_eq!(refusal(&[&GET[..], &many[..]].concat()), TOO_LARGE);
        let to_head = [&[(":method", "HEAD")], &GET[1..], &many[..]].concat();
        assert!(head(&to_head, &InspectedHeaders::ALL).unwrap_err().head_only);
    }

    /// RFC 9113 §8.2.3: browsers send one field per cookie, and HTTP/1.1 allows only one.
    #[test]
    fn split_http2_cookie_fields_are_joined() {
        let cookies: Vec<_> = (0..BOUNDS.fields_max * 3).map(|at| format!("c{at}=v")).collect();
        let fields: Vec<_> = cookies.iter().map(|cookie| ("cookie", cookie.as_str())).collect();
        let whole = head(&[&GET[..], &fields].concat(), &InspectedHeaders::ALL).unwrap();
        assert_eq!(whole.parts.headers.get_all("cookie").iter().collect::<Vec<_>>(), [&cookies.join("; ")]);
        let split =
            [("a", "1"), ("cookie", "x=1"), ("cookie", "y=2"), ("b", "2"), ("cookie", "z=3"), ("c", "3")];
        let divided = head(&[&GET[..], &split].concat(), &InspectedHeaders::by_router(Vec::new())).unwrap();
        assert_eq!(
            str::from_utf8(divided.lines.unwrap().text()).unwrap(),
            "Host: h:1\r\nA: 1\r\nB: 2\r\nC: 3\r\nCookie: x=1; y=2; z=3\r\n"
        );
        let many = [("a", "b")].repeat(BOUNDS.fields_max);
        assert_eq!(
            refusal(&[&GET[..], &many, &[("cookie", "x=1")]].concat()),
            TOO_LARGE,
            "the first one counts"
        );
        let long = "v".repeat(BOUNDS.bytes_max / 3);
        assert_eq!(refusal(&[&GET[..], &[("cookie", &*long); 4]].concat()), TOO_LARGE, "bytes are bounded");
    }

    #[test]
    fn http2_trailers_with_pseudo_headers_or_over_the_limits_are_refused() {
        let trailers = |fields: &[(&str, &str)]| {
            let mut block = OutputBuffer::none();
            fields
                .iter()
                .for_each(|(name, value)| hpack::put_field(&mut block, name.as_bytes(), value.as_bytes()));
            read_trailers(&mut HpackDecoder::new(usize::MAX), &block, BOUNDS).unwrap()
        };
        assert_eq!(trailers(&[("x-sum", "7")]).unwrap()["x-sum"], "7");
        assert_eq!(trailers(&[(":path", "/"), ("x-sum", "7")]), None);
        assert_eq!(trailers(&[("a", "\n")]), None);
        assert_eq!(trailers(&[("a", "b")].repeat(BOUNDS.fields_max + 1)), None);
        assert_eq!(trailers(&[("a", &"b".repeat(BOUNDS.bytes_max))]), None);
    }
}
