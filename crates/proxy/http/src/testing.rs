//! Divided heads and scripted clients for tests, here and in the crates that use this one. Not a part of the interface.

use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body::Frame;

use crate::body::client::{BodySource, ClientBody};
use crate::body::{Body, BoxError, ClientState, UnparsedHead};
use crate::http1::head::{
    HeadText, HeaderSection, Strictness, field_buffer, fields_of, lines_end_in_crlf, read_fields,
};
use crate::http1::unparsed_head::{FieldLines, FieldSorting, ResponseOpening, is_name};

/// The lines of a request.
#[must_use]
pub fn field_lines(text: &'static str) -> FieldLines {
    FieldLines::new(Bytes::from_static(text.as_bytes()), text.lines().count(), text.contains("host: "))
}

/// The lines without the status line of a response.
#[must_use]
pub fn lines_of(unparsed_head: Option<UnparsedHead>) -> Vec<u8> {
    match unparsed_head {
        Some(UnparsedHead::Tunnel(_)) => panic!("no head leaves HTTP"),
        None => Vec::new(),
        Some(UnparsedHead::Request(lines)) => lines.text().to_vec(),
        Some(UnparsedHead::Answer(opening)) => {
            let (out, _) = opening.into_parts();
            out.strip_prefix(b"HTTP/1.1 200 OK\r\n").unwrap_or_default().to_vec()
        }
    }
}

/// Reads a head as a connection of the router does, or without dividing it. `None` when the head is incomplete or
/// refused.
#[must_use]
pub fn read_head(text: &[u8], is_divided: bool) -> Option<(HeaderMap, Option<UnparsedHead>)> {
    let sorting = match (is_divided, text.starts_with(b"HTTP/")) {
        (false, _) => FieldSorting::Map,
        (true, true) => FieldSorting::Answer { keeps_length: false },
        (true, false) => FieldSorting::Request { names: &[], has_x_forwarded: false },
    };
    read_sorted(text, sorting)
}

pub(crate) fn read_sorted(
    text: &[u8],
    sorting: FieldSorting<'_>,
) -> Option<(HeaderMap, Option<UnparsedHead>)> {
    let mut field_buffer = field_buffer();
    let (mut request, mut response) = (httparse::Request::new(&mut []), httparse::Response::new(&mut []));
    let answer = text.starts_with(b"HTTP/");
    let (status, parsed): (_, &[httparse::Header<'_>]) = if answer {
        let config = httparse::ParserConfig::default();
        let status =
            config.parse_response_with_uninit_headers(&mut response, text, &mut field_buffer).ok()?;
        (status, response.headers)
    } else {
        let status = request.parse_with_uninit_headers(text, &mut field_buffer).ok()?;
        (status, request.headers)
    };
    let httparse::Status::Complete(end) = status else { return None };
    let text = &text[..end];
    let hosts = parsed.iter().filter(|field| is_name(field.name.as_bytes(), b"host")).count();
    if !answer && (hosts > 1 || !lines_end_in_crlf(text, fields_of(parsed))) {
        // The edge refuses such a head before it divides the fields.
        return None;
    }
    let mut head_text = HeadText::new(text);
    let fields = read_fields(&mut head_text, text, fields_of(parsed), 1, sorting, Strictness::Strict);
    let HeaderSection { headers, forwarded, .. } = fields.ok()?;
    let unparsed_head = forwarded.map(|ranges| {
        if answer {
            let mut opening = ResponseOpening::new(StatusCode::OK);
            opening.append_fields(&ranges, text);
            UnparsedHead::Answer(opening)
        } else {
            UnparsedHead::Request(ranges.into_lines(head_text))
        }
    });
    Some((headers.unwrap_or_default(), unparsed_head))
}

/// An empty body whose client has this state.
pub fn body_of_client(state: impl Fn() -> ClientState + 'static) -> Body {
    ClientBody::new(std::rc::Rc::new(ScriptedClient(state)), 0, std::time::Duration::MAX).into()
}

struct ScriptedClient<F>(F);

impl<F: Fn() -> ClientState> BodySource for ScriptedClient<F> {
    fn poll_body(&self, _: u64, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(None)
    }

    fn remaining_size(&self, _: u64) -> Option<http_body::SizeHint> {
        None
    }

    fn awaits_continue(&self, _: u64) -> bool {
        false
    }

    fn abandon(&self, _: u64) {}

    fn count_stall(&self) {}

    fn client_state(&self) -> ClientState {
        self.0()
    }
}
