//! The headers `traceparent` and `tracestate` (<https://www.w3.org/TR/trace-context/>).

use http::{HeaderMap, HeaderName, HeaderValue};
use ringway_http::http1::unparsed_head::{self, FieldLines};
use ringway_http::random;

use crate::screening::ids::hex;

pub(super) const TRACEPARENT: &str = "traceparent";
pub(super) const TRACESTATE: &str = "tracestate";
/// Trace Context asks to keep this much of a `tracestate`.
const STATE_BYTES_MAX: usize = 512;
const SAMPLED: u8 = 1;
/// The flag of Level 2 for a random trace id. All further flags must be sent as 0.
const RANDOM: u8 = 2;
/// Makes a letter lower case. It turns no other character of a header's name into a letter or a colon.
const LOWER_CASE: u8 = b'a' ^ b'A';

/// The headers of a trace in a request.
#[derive(Default)]
pub(crate) struct TraceHeaders<'h> {
    /// The value of `traceparent`. Empty, and so invalid, if the header is repeated.
    parent: Option<&'h [u8]>,
    has_state: bool,
}

impl<'h> TraceHeaders<'h> {
    /// *Cost*: one pass over the headers.
    #[inline(always)]
    pub(crate) fn find(headers: &'h HeaderMap, lines: Option<&'h FieldLines>) -> Self {
        let mut found = Self::in_lines(lines.map_or(b"", FieldLines::text));
        for (name, value) in headers.iter() {
            match name.as_str() {
                TRACEPARENT => found.add_parent(value.as_bytes()),
                name => found.has_state |= name == TRACESTATE,
            }
        }
        found
    }

    #[inline(always)]
    pub(super) fn in_lines(text: &'h [u8]) -> Self {
        let (mut found, mut next) = (Self::default(), Some(text));
        while let Some(mut rest) = next {
            if let Some(value) = strip_name(rest, b"traceparent:") {
                let end = memchr::memchr(b'\n', value).unwrap_or(value.len());
                found.add_parent(&value[..end]);
                rest = &value[end..];
            }
            found.has_state |= strip_name(rest, b"tracestate:").is_some();
            next = next_line_with_t(rest);
        }
        found
    }

    fn add_parent(&mut self, value: &'h [u8]) {
        self.parent = Some(if self.parent.is_none() { value.trim_ascii() } else { b"" });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parent.is_none() && !self.has_state
    }

    /// `None` if the header is missing or invalid.
    #[inline]
    pub(crate) fn parent(&self) -> Option<TraceParent<'h>> {
        TraceParent::parse(self.parent?)
    }
}

#[inline(always)]
fn strip_name<'l, const N: usize>(line: &'l [u8], name: &[u8; N]) -> Option<&'l [u8]> {
    let (own, rest) = line.split_first_chunk::<N>()?;
    (0..N).all(|at| own[at] | LOWER_CASE == name[at]).then_some(rest)
}

/// The text from the next line that begins with `t`, unless that is too short for a header of a trace. Comparing eight
/// places at once costs less than a search for each line's end.
#[inline(always)]
fn next_line_with_t(mut text: &[u8]) -> Option<&[u8]> {
    let each = |byte| u64::from_le_bytes([byte; 8]);
    loop {
        let block = text.first_chunk::<9>()?;
        let (ends, starts) =
            (u64::from_le_bytes(*block.first_chunk()?), u64::from_le_bytes(*block.last_chunk()?));
        let difference = (ends ^ each(b'\n')) | ((starts | each(LOWER_CASE)) ^ each(b't'));
        // The lowest set bit is in the first byte that is 0.
        match difference.wrapping_sub(each(1)) & !difference & each(0x80) {
            0 => text = &text[8..],
            found => return text.get(found.trailing_zeros() as usize / 8 + 1..),
        }
    }
}

/// Removes `traceparent`. The `tracestate` of another trace must go with it.
#[cold]
pub(super) fn remove_headers(headers: &mut HeaderMap, lines: &mut Option<FieldLines>, keeps_state: bool) {
    let names: &[&str] = if keeps_state { &[TRACEPARENT] } else { &[TRACEPARENT, TRACESTATE] };
    names.iter().for_each(|name| drop(headers.remove(*name)));
    if let Some(lines) = lines {
        *lines = lines.without(|name| names.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes())));
    }
}

/// The members of all `tracestate` headers that fit into [`STATE_BYTES_MAX`]. Invalid ones are left out, because a
/// collector refuses a whole batch for one text that is not UTF-8.
#[cold]
pub(super) fn state(headers: &HeaderMap, lines: Option<&FieldLines>) -> String {
    let values = unparsed_head::values(headers, lines, HeaderName::from_static(TRACESTATE));
    let mut state = String::new();
    for member in values.flat_map(|value| value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii) {
        let separator = if state.is_empty() { "" } else { "," };
        let is_valid = member.contains(&b'=') && member.iter().all(|byte| (b' '..=b'~').contains(byte));
        if is_valid && state.len() + separator.len() + member.len() <= STATE_BYTES_MAX {
            state.push_str(separator);
            state.extend(member.iter().copied().map(char::from));
        }
    }
    state
}

/// Gives the request another `traceparent` of the same trace.
#[cold]
pub(super) fn replace_parent(headers: &mut HeaderMap, lines: &mut Option<FieldLines>, parent: SpanContext) {
    remove_headers(headers, lines, true);
    let line = parent.header_line();
    if let Ok(value) = HeaderValue::from_bytes(line[TRACEPARENT.len() + 1..].trim_ascii()) {
        headers.insert(TRACEPARENT, value);
    }
}

/// A valid `traceparent`. It stays text, because most requests need only its flags.
#[derive(Clone, Copy)]
pub(crate) struct TraceParent<'h> {
    pub(crate) trace_id: &'h [u8; 32],
    span_id: &'h [u8; 16],
    flags: u8,
}

impl<'h> TraceParent<'h> {
    fn parse(text: &'h [u8]) -> Option<Self> {
        let (version, rest) = split_digits::<2>(text)?;
        let (trace_id, rest) = split_digits::<32>(rest.strip_prefix(b"-")?)?;
        let (span_id, rest) = split_digits::<16>(rest.strip_prefix(b"-")?)?;
        let ([_, flags], rest) = split_digits::<2>(rest.strip_prefix(b"-")?)?;
        let flags = char::from(*flags).to_digit(16)? as u8 & (SAMPLED | RANDOM);
        // Later versions may add fields.
        let has_valid_end = rest.is_empty() || (version != b"00" && rest.starts_with(b"-"));
        (has_valid_end && version != b"ff" && *trace_id != [b'0'; 32] && *span_id != [b'0'; 16])
            .then_some(Self { trace_id, span_id, flags })
    }

    pub(super) fn is_sampled(self) -> bool {
        self.flags & SAMPLED != 0
    }

    #[cold]
    pub(super) fn decode(self) -> Option<SpanContext> {
        let trace_id = u128::from_str_radix(str::from_utf8(self.trace_id).ok()?, 16).ok()?;
        let span_id = u64::from_str_radix(str::from_utf8(self.span_id).ok()?, 16).ok()?;
        Some(SpanContext { trace_id, span_id, flags: self.flags })
    }
}

/// Splits off `N` hex digits in lower case. The check has no early exit, so that it compiles to vector instructions.
fn split_digits<const N: usize>(text: &[u8]) -> Option<(&[u8; N], &[u8])> {
    let is_digit = |byte: &u8| byte.is_ascii_digit() | (b'a'..=b'f').contains(byte);
    text.split_first_chunk().filter(|(digits, _)| digits.iter().fold(true, |all, byte| all & is_digit(byte)))
}

/// Identifies a span. No id is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SpanContext {
    pub(super) trace_id: u128,
    pub(super) span_id: u64,
    pub(super) flags: u8,
}

impl SpanContext {
    /// The first span of a sampled trace.
    pub(super) fn root() -> Self {
        let trace_id = u128::from(random::word()) << 64 | u128::from(random::word().max(1));
        Self { trace_id, span_id: random::word().max(1), flags: SAMPLED }
    }

    /// The first span of a trace that is not sampled. Trace Context pads an id of 64 bits with zeros.
    pub(super) fn unsampled(seed: u64) -> Self {
        let span_id = seed.max(1);
        Self { trace_id: span_id.into(), span_id, flags: 0 }
    }

    /// Whether the trace belongs to this share of all traces. The lower half of the id decides, so that proxies with the
    /// same share record the same traces.
    pub(super) fn is_among(self, share: f64) -> bool {
        u128::from(self.trace_id as u64) < (share * 2_f64.powi(64)) as u128
    }

    pub(super) fn with_decision(self, is_sampled: bool) -> Self {
        let flags = if is_sampled { self.flags | SAMPLED } else { self.flags & !SAMPLED };
        Self { flags, ..self }
    }

    /// A further span of this trace.
    pub(super) fn child(self) -> Self {
        Self { span_id: random::word().max(1), ..self }
    }

    #[inline(always)]
    pub(super) fn trace_id_digits(self) -> [u8; 32] {
        let mut digits = [0; 32];
        digits[..16].copy_from_slice(&hex((self.trace_id >> 64) as u64));
        digits[16..].copy_from_slice(&hex(self.trace_id as u64));
        digits
    }

    #[inline(always)]
    pub(super) fn header_line(self) -> [u8; 70] {
        let mut line = *b"traceparent: 00-tttttttttttttttttttttttttttttttt-ssssssssssssssss-0f\r\n";
        line[16..48].copy_from_slice(&self.trace_id_digits());
        line[49..65].copy_from_slice(&hex(self.span_id));
        line[67] = b'0' + self.flags;
        line
    }
}
