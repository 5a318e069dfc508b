//! Finds the status and the end of a short HTTP/1.1 response. Pure.
//!
//! A kept connection of `ringway-client` has a task, two channels and 16 KiB of buffers, which make a check a third
//! more expensive. That client still judges each response that this file cannot read.

use http::{Method, StatusCode};
use httparse::Status::{Complete, Partial};

const HEADERS_MAX: usize = 48;

/// The received part of a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received {
    Partial,
    /// The response is complete, and the connection can take another request.
    Reusable(StatusCode),
    /// The connection can take no other request.
    Last(StatusCode),
}

/// `None`: the bytes are invalid, an interim response, or the 408 with which some servers close an idle connection.
pub(super) fn parse(bytes: &[u8], method: &Method) -> Option<Received> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let Complete(head_length) = head.parse(bytes).ok()? else { return Some(Received::Partial) };
    let status = StatusCode::from_u16(head.code.filter(|code| *code >= 200 && *code != 408)?).ok()?;
    let header = |name| head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name)).map(|it| it.value);
    let closes = header("connection").is_some_and(|value| value.eq_ignore_ascii_case(b"close"));
    let body = &bytes[head_length..];
    let length = match (header("transfer-encoding"), header("content-length")) {
        _ if closes || head.version != Some(1) => return Some(Received::Last(status)),
        _ if method == Method::HEAD || matches!(status.as_u16(), 204 | 304) => 0,
        (Some(b"chunked"), None) => chunked_length(body)?,
        (None, Some(length)) => str::from_utf8(length).ok()?.parse().ok()?,
        _ => return Some(Received::Last(status)),
    };
    Some(match body.len().checked_sub(length) {
        None => Received::Partial,
        Some(0) => Received::Reusable(status),
        Some(_) => Received::Last(status),
    })
}

/// The length of a chunked body without trailers. It is beyond `body` until the last chunk has arrived.
fn chunked_length(body: &[u8]) -> Option<usize> {
    let mut end = 0;
    loop {
        let (line, size) = match httparse::parse_chunk_size(body.get(end..).unwrap_or_default()).ok()? {
            Complete(chunk) => chunk,
            Partial => return Some(usize::MAX),
        };
        end += line + usize::from(u16::try_from(size).ok()?) + "\r\n".len();
        if size == 0 {
            return Some(end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_reusable_only_at_the_last_byte_of_a_response() {
        for (method, rest) in [
            (Method::GET, "Content-Length: 2\r\n\r\nok"),
            (Method::HEAD, "Content-Length: 2\r\n\r\n"),
            (Method::GET, "Transfer-Encoding: chunked\r\n\r\n5;a\r\n0\r\n\r\n\r\n1\r\nk\r\n0\r\n\r\n"),
        ] {
            let bytes = format!("HTTP/1.1 200 OK\r\n{rest}+").into_bytes();
            let mut states = (0..=bytes.len()).rev().map(|end| parse(&bytes[..end], &method).unwrap());
            assert_eq!(states.next(), Some(Received::Last(StatusCode::OK)), "{rest}");
            assert_eq!(states.next(), Some(Received::Reusable(StatusCode::OK)), "{rest}");
            assert!(states.all(|state| state == Received::Partial), "{rest}");
        }
    }
}
