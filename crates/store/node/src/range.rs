//! Range requests (RFC 9110 §14): they resume a broken download and let a media player seek.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::{Body as _, Frame, SizeHint};
use ringway_proxy::{Body, BoxError};
use ringway_topology::Partition;

use crate::front::WorkerContext;
use crate::problem::NodeRefusal;

/// The part of a value that a request asks for.
#[derive(Debug, PartialEq, Eq)]
enum RequestedRange {
    /// The whole value. Also the result for a `Range` that this server does not support, which it may ignore
    /// (§14.2).
    Whole,
    Part(Range<u64>),
    /// The range begins beyond the end of the value: 416.
    Unsatisfiable,
}

impl WorkerContext {
    /// Limits the body of a `GET` response to the requested range.
    pub(crate) fn in_range(
        &self,
        request: &HeaderMap,
        response: Response<Body>,
        partition: Partition,
    ) -> Response<Body> {
        if response.status() != StatusCode::OK || !request.contains_key(header::RANGE) {
            return response;
        }
        // A store may not know the length of a value beforehand. Then the client gets the whole value.
        let Some(bytes) = response.body().size_hint().exact() else { return response };
        match requested_range(request, response.headers().get(header::ETAG), bytes) {
            RequestedRange::Whole => response,
            RequestedRange::Part(range) => partial_response(response, range, bytes),
            RequestedRange::Unsatisfiable => {
                let mut refusal = self.refuse(NodeRefusal::RangeUnsatisfiable.into(), Some(partition));
                refusal.headers_mut().extend(content_range("*", bytes));
                refusal
            }
        }
    }
}

/// Reads `Range` for a value of `bytes` bytes. An `If-Range` with another entity tag means the whole value
/// (§13.1.5).
fn requested_range(request: &HeaderMap, etag: Option<&HeaderValue>, bytes: u64) -> RequestedRange {
    if request.get(header::IF_RANGE).is_some_and(|if_range| Some(if_range) != etag) {
        return RequestedRange::Whole;
    }
    let mut ranges = request.get_all(header::RANGE).iter();
    let range = ranges.next().and_then(|range| range.to_str().ok()).filter(|_| ranges.next().is_none());
    range.and_then(|range| parse_range(range, bytes)).unwrap_or(RequestedRange::Whole)
}

/// Parses the header; `None` when it is malformed, has a unit other than bytes, or names several ranges.
fn parse_range(range: &str, bytes: u64) -> Option<RequestedRange> {
    let (unit, range) = range.split_once('=')?;
    let (first, last) = range.trim().split_once('-').filter(|_| unit.eq_ignore_ascii_case("bytes"))?;
    let number = |text: &str| {
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        // A number beyond `u64` is beyond the end of any value, and so is `u64::MAX`.
        is_number.then(|| text.parse().unwrap_or(u64::MAX))
    };
    let range = match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => first..last.saturating_add(1).min(bytes),
        (Some(first), None) if last.is_empty() => first..bytes,
        (None, Some(last)) if first.is_empty() => bytes.saturating_sub(last)..bytes,
        _ => return None,
    };
    Some(if range.is_empty() { RequestedRange::Unsatisfiable } else { RequestedRange::Part(range) })
}

fn partial_response(response: Response<Body>, range: Range<u64>, bytes: u64) -> Response<Body> {
    let (first, length) = (range.start, range.end - range.start);
    let mut response =
        response.map(|body| Body::boxed(PartialBody { body, bytes_to_skip: first, bytes_left: length }));
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    headers.extend(content_range(&format!("{first}-{}", range.end - 1), bytes));
    response
}

fn content_range(range: &str, bytes: u64) -> Option<(header::HeaderName, HeaderValue)> {
    HeaderValue::try_from(format!("bytes {range}/{bytes}")).ok().map(|value| (header::CONTENT_RANGE, value))
}

/// A part of a body. The bytes before this part are read and discarded.
struct PartialBody {
    body: Body,
    /// Number of bytes still to be discarded before the part begins.
    bytes_to_skip: u64,
    bytes_left: u64,
}

impl http_body::Body for PartialBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        while self.bytes_left > 0 {
            let mut data = match ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()? {
                Some(frame) => frame.into_data().unwrap_or_default(),
                None => return Poll::Ready(None),
            };
            let skip_bytes =
                usize::try_from(self.bytes_to_skip).map_or(data.len(), |skipped| skipped.min(data.len()));
            self.bytes_to_skip -= skip_bytes as u64;
            let _ = data.split_to(skip_bytes);
            data.truncate(usize::try_from(self.bytes_left).unwrap_or(usize::MAX));
            self.bytes_left -= data.len() as u64;
            if !data.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes_left)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    struct Pieces(std::vec::IntoIter<Bytes>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = BoxError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
            Poll::Ready(self.0.next().map(|piece| Ok(Frame::data(piece))))
        }
    }

    #[test]
    fn range_header_selects_part_of_a_value_unless_invalid_or_of_several_ranges() {
        for (range, expected) in [
            ("bytes=0-", RequestedRange::Part(0..10)),
            ("bytes=4-", RequestedRange::Part(4..10)),
            ("Bytes=4-4", RequestedRange::Part(4..5)),
            ("bytes=4-99999999999999999999999", RequestedRange::Part(4..10)),
            ("bytes=-3", RequestedRange::Part(7..10)),
            ("bytes=-30", RequestedRange::Part(0..10)),
            ("bytes=10-", RequestedRange::Unsatisfiable),
            ("bytes=99999999999999999999999-", RequestedRange::Unsatisfiable),
            ("bytes=-0", RequestedRange::Unsatisfiable),
            ("bytes=5-4", RequestedRange::Whole),
            ("bytes=1-2,4-5", RequestedRange::Whole),
            ("bytes=", RequestedRange::Whole),
            ("bytes=-", RequestedRange::Whole),
            ("bytes=+1-2", RequestedRange::Whole),
            ("lines=1-2", RequestedRange::Whole),
            ("", RequestedRange::Whole),
        ] {
            let request = [(header::RANGE, range.parse().unwrap())].into_iter().collect();
            assert_eq!(requested_range(&request, None, 10), expected, "{range}");
        }
        let mut request: HeaderMap =
            [(header::RANGE, HeaderValue::from_static("bytes=4-"))].into_iter().collect();
        let etag = HeaderValue::from_static("\"a\"");
        for (known, expected) in [
            ("\"a\"", RequestedRange::Part(4..10)),
            ("\"b\"", RequestedRange::Whole),
            ("W/\"a\"", RequestedRange::Whole),
            ("Sun, 06 Nov 1994 08:49:37 GMT", RequestedRange::Whole),
        ] {
            request.insert(header::IF_RANGE, known.parse().unwrap());
            assert_eq!(requested_range(&request, Some(&etag), 10), expected, "{known}");
        }
        let range = parse_range("bytes=0-", 0);
        assert_eq!(range, Some(RequestedRange::Unsatisfiable), "an empty value has no first byte");
    }

    #[tokio::test]
    async fn byte_range_is_correct_for_any_split_of_the_body_into_frames() {
        let text = b"0123456789";
        for size in 1..=text.len() {
            for first in 0..text.len() {
                for end in first + 1..=text.len() {
                    let pieces = text.chunks(size).map(Bytes::from_static).collect::<Vec<_>>();
                    let whole = Response::new(Body::boxed(Pieces(pieces.into_iter())));
                    let response = partial_response(whole, first as u64..end as u64, 10);
                    assert_eq!(response.headers()["content-range"], format!("bytes {first}-{}/10", end - 1));
                    assert_eq!(response.headers()["content-length"], (end - first).to_string());
                    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), text[first..end]);
                }
            }
        }
    }
}
