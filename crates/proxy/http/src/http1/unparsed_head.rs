//! Header fields that the router does not inspect are forwarded unparsed.
//!
//! Inserting a field into a [`HeaderMap`], writing it out again and dropping it costs some 500 instructions, and most
//! fields are only forwarded. So our own HTTP implementations divide a head. The header map gets the fields that the
//! router reads, replaces or extends. Fields that only concern this hop, such as `Keep-Alive`, are dropped. All other
//! fields are forwarded as one block of text. `FieldSorting` decides about each field.
//!
//! The block travels with the message's [`Body`], where only the router and the edge find it.

use std::ops::Range;
use std::rc::Rc;

use bytes::{BufMut as _, Bytes};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::body::{Body, UnparsedHead};
use crate::fields::{is_grpc, is_host, is_ringway_field, is_x_forwarded_field};
use crate::http1::buffers;
use crate::http1::head::HeadText;
use crate::http1::output_buffer::OutputBuffer;
use crate::upstream::UpstreamBody;

/// A request's path and query as the client wrote them. An extension of requests whose [`http::Uri`] holds a
/// percent-encoded form. A backend of HTTP/1.1 gets these bytes.
#[derive(Debug, Clone)]
pub struct RawTarget(pub Bytes);

/// A request's extension: the target that a backend of HTTP/2 gets in place of the request's own.
#[derive(Debug, Clone)]
pub struct RewrittenTarget(pub http::Uri);

/// A request's extension: what would become a tunnel if the node agrees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MayTunnel {
    /// The connection of an HTTP/1.1 client that offers an upgrade.
    Connection,
    /// The stream of an HTTP/2 client. The client treats any successful response as an open tunnel.
    Stream,
}

impl MayTunnel {
    /// Whether a request was an extended CONNECT (RFC 8441).
    #[must_use]
    pub fn is_stream(extensions: &Extensions) -> bool {
        extensions.get() == Some(&Self::Stream)
    }
}

/// Whole field lines of a request with their line ends, in their original order. They are retained for as long as the
/// request may be sent again.
#[derive(Debug, PartialEq, Eq)]
pub struct FieldLines {
    text: Bytes,
    /// Number of lines. It does not come from the text, so a value that holds a line end makes the two differ.
    count: usize,
    /// The lines include `Host`.
    pub has_host: bool,
}

impl FieldLines {
    /// `count` whole lines with their line ends. `has_host`: they include `Host`.
    pub(crate) fn new(text: Bytes, count: usize, has_host: bool) -> Self {
        Self { text, count, has_host }
    }

    /// A copy without the fields whose names match `is_removed`.
    #[cold]
    #[must_use]
    pub fn without(&self, is_removed: impl Fn(&[u8]) -> bool) -> Self {
        let is_retained =
            |line: &&[u8]| !is_removed(line.split(|byte| *byte == b':').next().unwrap_or_default());
        let lines = || self.text.split_inclusive(|byte| *byte == b'\n');
        let retained: Vec<_> = lines().filter(is_retained).collect();
        let removed_count = lines().count() - retained.len();
        Self {
            text: retained.concat().into(),
            count: self.count.saturating_sub(removed_count),
            has_host: self.has_host,
        }
    }

    /// The names of the fields.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.text
            .split_inclusive(|byte| *byte == b'\n')
            .filter_map(|line| line.split(|byte| *byte == b':').next())
    }

    /// The text of the lines, ready to be sent.
    #[inline]
    #[must_use]
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Number of lines that the text must have.
    pub(crate) fn count(&self) -> usize {
        self.count
    }
}

/// All values of a request's field. The field must be one that `FieldSorting` never splits between the map and the
/// lines.
pub fn values<'r>(
    headers: &'r HeaderMap,
    lines: Option<&'r FieldLines>,
    name: HeaderName,
) -> impl Iterator<Item = &'r [u8]> {
    values_in(headers, lines.map_or(&b""[..], FieldLines::text), name)
}

fn values_in<'m>(
    headers: &'m HeaderMap,
    lines: &'m [u8],
    name: HeaderName,
) -> impl Iterator<Item = &'m [u8]> {
    let in_map = headers.get_all(&name).into_iter().map(HeaderValue::as_bytes);
    let in_lines = lines.split(|byte| *byte == b'\n').filter_map(move |line| {
        let (line_name, value) = line.split_at_checked(name.as_str().len())?;
        let value = value.strip_prefix(b":")?;
        line_name.eq_ignore_ascii_case(name.as_str().as_bytes()).then(|| value.trim_ascii())
    });
    in_map.chain(in_lines)
}

/// All values of a response's field, also of one that is forwarded unparsed.
pub fn response_values(response: &Response<Body>, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    values_in(response.headers(), response_lines(response.body().unparsed_head()), name)
}

/// [`response_values`] for a response as it comes from a backend.
pub fn upstream_values(response: &Response<UpstreamBody>, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    values_in(response.headers(), response_lines(response.body().unparsed_head.as_ref()), name)
}

fn response_lines(head: Option<&UnparsedHead>) -> &[u8] {
    match head {
        Some(UnparsedHead::Answer(opening)) => &opening.text,
        _ => &[],
    }
}

/// The beginning of a response in the form in which it is written: the status line and the forwarded fields. It
/// occupies a pooled buffer. If it is retained for longer than a turn, it must be shrunk (`ResponseOpening::shrink`).
#[derive(Debug)]
pub struct ResponseOpening {
    text: OutputBuffer,
    has_date: bool,
}

impl ResponseOpening {
    /// The beginning of a response without forwarded fields.
    #[inline]
    pub(crate) fn new(status: StatusCode) -> Self {
        let mut text = OutputBuffer::take();
        if status == StatusCode::OK {
            text.put(b"HTTP/1.1 200 OK\r\n");
        } else {
            let reason = status.canonical_reason().unwrap_or_default();
            for piece in ["HTTP/1.1 ", status.as_str(), " ", reason, "\r\n"] {
                text.put(piece.as_bytes());
            }
        }
        Self { text, has_date: false }
    }

    /// Appends the fields in these ranges of `head`.
    #[inline(always)]
    pub(crate) fn append_fields(&mut self, ranges: &ForwardedRanges, head: &[u8]) {
        for range in ranges.all() {
            self.text.put(&head[range]);
        }
        self.has_date |= ranges.has_host_or_date;
    }

    /// Adds a field.
    #[inline(always)]
    pub fn put_field(&mut self, name: &str, value: &[u8]) {
        self.text.put_field(name.as_bytes(), value);
    }

    /// Removes all fields with this name. It must not be `Date`.
    #[cold]
    pub fn remove_field(&mut self, name: &HeaderName) {
        let is_named = |line: &[u8]| {
            line.split(|byte| *byte == b':').next().is_some_and(|own| own.eq_ignore_ascii_case(name.as_ref()))
        };
        let before = std::mem::replace(&mut self.text, OutputBuffer::take());
        before
            .split_inclusive(|byte| *byte == b'\n')
            .filter(|line| !is_named(line))
            .for_each(|line| self.text.put(line));
    }

    /// Moves the text into memory of its own size and gives the buffer back.
    pub(crate) fn shrink(&mut self) {
        self.text.shrink();
    }

    /// The text, to which the caller appends the rest of the head, and whether it has a `Date`.
    pub(crate) fn into_parts(self) -> (OutputBuffer, bool) {
        (self.text, self.has_date)
    }
}

/// The header fields that a service inspects: all fields, unless the service is the router.
///
/// *Cost* of a clone: a reference count of this thread.
#[derive(Debug, Clone)]
pub struct InspectedHeaders {
    /// The fields in addition to those that every router inspects. `None`: all fields.
    names: Option<Rc<[HeaderName]>>,
    /// All `X-Forwarded-*` fields are inspected, too.
    has_x_forwarded: bool,
}

impl InspectedHeaders {
    /// All fields.
    pub const ALL: Self = Self { names: None, has_x_forwarded: true };

    /// The fields that every router inspects, and these.
    #[must_use]
    pub fn by_router(names: Vec<HeaderName>) -> Self {
        Self { names: Some(names.into()), has_x_forwarded: false }
    }

    /// Adds all `X-Forwarded-*` fields if `is_needed`.
    #[must_use]
    pub fn with_x_forwarded(self, is_needed: bool) -> Self {
        Self { has_x_forwarded: self.has_x_forwarded || is_needed, ..self }
    }

    /// The fields in addition to those that every router inspects. `None`: all fields.
    #[must_use]
    pub fn names(&self) -> Option<&[HeaderName]> {
        self.names.as_deref()
    }
}

/// The rule by which the fields of a head are divided.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FieldSorting<'a> {
    /// No division: every field goes into the map.
    Map,
    /// A request. These fields go into the map, in addition to those that every router inspects.
    Request { names: &'a [HeaderName], has_x_forwarded: bool },
    /// A response. `keeps_length`: `Content-Length` gives information that the body does not, as in a response to
    /// `HEAD`.
    Answer { keeps_length: bool },
}

/// The destination of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldPlace {
    Map,
    /// The field is forwarded unparsed. `is_host_or_date`: the field is `Host` of a request or `Date` of a response,
    /// which is added when missing.
    Passed {
        is_host_or_date: bool,
    },
    /// The field is dropped, because it concerned only this hop or is written anew.
    Dropped,
}

impl<'a> FieldSorting<'a> {
    /// The rule for a request. A target in absolute form replaces `Host` (RFC 9112 §3.2.2), so `Host` must then be in
    /// the map.
    pub(crate) fn of_request(inspected: &'a InspectedHeaders, absolute: bool) -> Self {
        match &inspected.names {
            Some(names) if !absolute => Self::Request { names, has_x_forwarded: inspected.has_x_forwarded },
            _ => Self::Map,
        }
    }

    /// The destination of a field. Do not use this for a head that must [stay
    /// whole](crate::http1::head::HeadFraming::is_indivisible).
    ///
    /// *Cost*: some 20 instructions for most names, because their length alone shows that the router does not inspect
    /// them.
    #[inline(always)]
    pub(crate) fn classify(self, name: &[u8], value: &[u8]) -> FieldPlace {
        let (names, has_x_forwarded) = match self {
            Self::Map => return FieldPlace::Map,
            Self::Request { names, has_x_forwarded } => (names, has_x_forwarded),
            Self::Answer { .. } => return self.classify_response_field(name),
        };
        let is_this = |known: &HeaderName| name.eq_ignore_ascii_case(known.as_str().as_bytes());
        let is_inspected = (!names.is_empty() && names.iter().any(is_this))
            || (has_x_forwarded && is_x_forwarded_field(name));
        if is_inspected { FieldPlace::Map } else { classify_request_field(name, value) }
    }

    #[inline(always)]
    fn classify_response_field(self, name: &[u8]) -> FieldPlace {
        match name.len() {
            2 if is_name(name, b"te") => FieldPlace::Map,
            4 if is_name(name, b"date") => FieldPlace::Passed { is_host_or_date: true },
            10 if is_name(name, b"connection") || is_name(name, b"keep-alive") => FieldPlace::Dropped,
            12 if is_name(name, b"x-request-id") => FieldPlace::Map,
            14 if is_name(name, b"content-length") => match self {
                Self::Answer { keeps_length: true } => FieldPlace::Map,
                _ => FieldPlace::Dropped,
            },
            16 if is_name(name, b"proxy-connection") => FieldPlace::Dropped,
            17 if is_name(name, b"transfer-encoding") => FieldPlace::Dropped,
            8.. if is_ringway_field(name) => FieldPlace::Map,
            _ => FieldPlace::Passed { is_host_or_date: false },
        }
    }
}

#[inline(always)]
fn classify_request_field(name: &[u8], value: &[u8]) -> FieldPlace {
    let is_inspected = match name.len() {
        2 => is_name(name, b"te"),
        3 => is_name(name, b"via"),
        4 if is_name(name, b"host") => {
            return if is_host(value) {
                FieldPlace::Passed { is_host_or_date: true }
            } else {
                FieldPlace::Map
            };
        }
        6 => is_name(name, b"expect"),
        7 => is_name(name, b"trailer"),
        10 if is_name(name, b"connection") || is_name(name, b"keep-alive") => return FieldPlace::Dropped,
        12 => {
            is_name(name, b"x-request-id")
                || is_name(name, b"max-forwards")
                || (is_name(name, b"content-type") && is_grpc(value))
        }
        14 => is_name(name, b"content-length"),
        16 if is_name(name, b"proxy-connection") => return FieldPlace::Dropped,
        17 => is_name(name, b"transfer-encoding"),
        _ => false,
    };
    if is_inspected || is_ringway_field(name) {
        FieldPlace::Map
    } else {
        FieldPlace::Passed { is_host_or_date: false }
    }
}

/// Whether a field's name equals `known`, ignoring case. `known` must consist of lower-case letters and hyphens.
///
/// The two cases of a letter differ in one bit. No other character that is valid in a name becomes a letter or hyphen
/// by setting that bit.
///
/// *Cost*: a dozen instructions, because the length is known at compile time.
#[inline(always)]
pub(crate) fn is_name<const N: usize>(name: &[u8], known: &[u8; N]) -> bool {
    const CASE: u8 = b'a' ^ b'A';
    let Ok(name) = <&[u8; N]>::try_from(name) else { return false };
    let mut difference = 0;
    for at in 0..N {
        difference |= (name[at] | CASE) ^ known[at];
    }
    difference == 0
}

/// The ranges of a head whose lines are forwarded, in ascending order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ForwardedRanges {
    /// Adjacent lines are merged into one range, so most heads have only this one.
    last: Range<usize>,
    earlier: Vec<Range<usize>>,
    /// Number of lines.
    count: usize,
    has_host_or_date: bool,
}

impl ForwardedRanges {
    /// Appends a line, which must follow the earlier ones.
    #[inline(always)]
    pub(crate) fn add(&mut self, line: Range<usize>, is_host_or_date: bool) {
        self.has_host_or_date |= is_host_or_date;
        self.count += 1;
        if line.start == self.last.end {
            self.last.end = line.end;
            return;
        }
        let last = std::mem::replace(&mut self.last, line);
        if !last.is_empty() {
            self.earlier.push(last);
        }
    }

    fn all(&self) -> impl Iterator<Item = Range<usize>> {
        self.earlier.iter().chain([&self.last]).cloned()
    }

    /// Copies a request's forwarded lines out of its head.
    ///
    /// *Cost*: no further copy when the lines are adjacent and `head` already has its copy.
    #[inline(always)]
    pub(crate) fn into_lines(self, head: HeadText<'_>) -> FieldLines {
        let (count, has_host) = (self.count, self.has_host_or_date);
        if self.earlier.is_empty() {
            return FieldLines { text: head.into_piece(self.last), count, has_host };
        }
        let bytes = self.all().map(|piece| piece.len()).sum();
        let text = buffers::build(bytes, |text| {
            for range in self.all() {
                text.put_slice(&head.text()[range]);
            }
        });
        FieldLines { text, count, has_host }
    }
}

#[cfg(test)]
mod tests;
