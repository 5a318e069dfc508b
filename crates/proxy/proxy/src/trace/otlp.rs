//! The messages of OTLP's trace service in the encoding of Protocol Buffers. The field numbers are those of
//! `trace_service.proto`, `trace.proto` and `common.proto` in <https://github.com/open-telemetry/opentelemetry-proto>.

use std::collections::BTreeMap;
use std::time::Duration;

use super::context::SpanContext;

/// Longer names and values in a span are cut.
const TEXT_BYTES_MAX: usize = 256;
const USUAL_SPAN_BYTES: usize = 640;

/// The wire types.
const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const DELIMITED: u64 = 2;
const FIXED32: u64 = 5;

/// An encoded span.
#[derive(Debug, Default)]
pub struct Span(pub(crate) Vec<u8>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

impl Span {
    /// `start` counts from 1970.
    pub(super) fn new(
        name: &str,
        kind: SpanKind,
        own: SpanContext,
        parent: Option<u64>,
        start: Duration,
    ) -> Self {
        const KNOWS_PARENT_PLACE: u32 = 0x100;
        const HAS_REMOTE_PARENT: u32 = 0x200;
        let mut out = Vec::with_capacity(USUAL_SPAN_BYTES);
        put_bytes(&mut out, 1, &own.trace_id.to_be_bytes());
        put_bytes(&mut out, 2, &own.span_id.to_be_bytes());
        parent.inspect(|id| put_bytes(&mut out, 4, &id.to_be_bytes()));
        put_bytes(&mut out, 5, cut(name).as_bytes());
        put_head(&mut out, 6, VARINT, kind as u64);
        put_time(&mut out, 7, start);
        let place = if kind == SpanKind::Server && parent.is_some() { HAS_REMOTE_PARENT } else { 0 };
        put_varint(&mut out, 16 << 3 | FIXED32);
        out.extend((u32::from(own.flags) | KNOWS_PARENT_PLACE | place).to_le_bytes());
        Self(out)
    }

    /// Adds the caller's `tracestate`, unless it is empty.
    pub(super) fn trace_state(&mut self, state: &str) {
        if !state.is_empty() {
            put_bytes(&mut self.0, 3, state.as_bytes());
        }
    }

    /// Adds an attribute, unless it is `None`.
    pub(super) fn text<'v>(&mut self, key: &str, value: impl Into<Option<&'v str>>) {
        value.into().inspect(|value| put_text_attribute(&mut self.0, 9, key, cut(value)));
    }

    /// Adds an attribute, unless it is `None`.
    pub(super) fn number(&mut self, key: &str, value: Option<impl Into<u64>>) {
        if let Some(value) = value.map(Into::into) {
            put_attribute_key(&mut self.0, 9, key, 1 + varint_bytes(value));
            put_head(&mut self.0, 3, VARINT, value);
        }
    }

    pub(super) fn end(mut self, time: Duration, error: Option<&str>) -> Self {
        const STATUS_ERROR: [u8; 2] = [3 << 3, 2];
        put_time(&mut self.0, 8, time);
        self.text("error.type", error);
        error.inspect(|_| put_bytes(&mut self.0, 15, &STATUS_ERROR));
        self
    }
}

/// An `ExportTraceServiceRequest`. `resource` has the attributes of the process.
#[must_use]
pub fn export_request(resource: &BTreeMap<String, String>, spans: &[Span]) -> Vec<u8> {
    let [mut attributes, mut scope, mut out] = [const { Vec::new() }; 3];
    resource.iter().for_each(|(key, value)| put_text_attribute(&mut attributes, 1, key, value));
    put_bytes(&mut scope, 1, b"ringway");
    let scope_spans =
        field_bytes(scope.len()) + spans.iter().map(|it| field_bytes(it.0.len())).sum::<usize>();
    let resource_spans = field_bytes(attributes.len()) + field_bytes(scope_spans);
    out.reserve(field_bytes(resource_spans));
    put_head(&mut out, 1, DELIMITED, resource_spans as u64);
    put_bytes(&mut out, 1, &attributes);
    put_head(&mut out, 2, DELIMITED, scope_spans as u64);
    put_bytes(&mut out, 1, &scope);
    spans.iter().for_each(|span| put_bytes(&mut out, 2, &span.0));
    out
}

/// `partial_success.rejected_spans` of an `ExportTraceServiceResponse`; 0 if the response has none.
#[must_use]
pub fn rejected_spans(response: &[u8]) -> u64 {
    let mut counts = fields(response, 1).flat_map(|partial_success| fields(partial_success, 1));
    counts.next().and_then(|mut count| take_varint(&mut count)).unwrap_or(0)
}

/// The encoded values of a field, up to the first malformed byte of the message.
pub(crate) fn fields(mut message: &[u8], field: u64) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || {
        let tag = take_varint(&mut message)?;
        let length = match tag & 7 {
            VARINT => message.iter().position(|byte| *byte < 0x80)? + 1,
            FIXED64 => 8,
            DELIMITED => take_varint(&mut message)?.try_into().ok()?,
            FIXED32 => 4,
            _ => return None,
        };
        Some((tag >> 3, message.split_off(..length)?))
    });
    all.filter_map(move |(number, value)| (number == field).then_some(value))
}

pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let digits = bytes.split_off(..=bytes.iter().position(|byte| *byte < 0x80)?)?;
    Some(digits.iter().rfold(0, |number, digit| number << 7 | u64::from(digit & 0x7f)))
}

/// A collector refuses a whole batch for half a character.
fn cut(text: &str) -> &str {
    ringway_codec::truncate(text, TEXT_BYTES_MAX)
}

fn put_text_attribute(out: &mut Vec<u8>, field: u64, key: &str, value: &str) {
    put_attribute_key(out, field, key, field_bytes(value.len()));
    put_bytes(out, 1, value.as_bytes());
}

/// A `KeyValue` up to the content of its `AnyValue`.
fn put_attribute_key(out: &mut Vec<u8>, field: u64, key: &str, value_bytes: usize) {
    put_head(out, field, DELIMITED, (field_bytes(key.len()) + field_bytes(value_bytes)) as u64);
    put_bytes(out, 1, key.as_bytes());
    put_head(out, 2, DELIMITED, value_bytes as u64);
}

fn put_time(out: &mut Vec<u8>, field: u64, time: Duration) {
    put_varint(out, field << 3 | FIXED64);
    out.extend((time.as_nanos() as u64).to_le_bytes());
}

fn put_bytes(out: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    put_head(out, field, DELIMITED, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// A tag, and then a number or a length.
fn put_head(out: &mut Vec<u8>, field: u64, wire_type: u64, number: u64) {
    put_varint(out, field << 3 | wire_type);
    put_varint(out, number);
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// The size of a delimited field whose number is below 16.
fn field_bytes(content_bytes: usize) -> usize {
    1 + varint_bytes(content_bytes as u64) + content_bytes
}

fn varint_bytes(number: u64) -> usize {
    (number | 1).ilog2() as usize / 7 + 1
}
