//! Encodes a request's head for HTTP/2 (RFC 9113 §8.2 and §8.3.1).

use http::{HeaderName, HeaderValue, Method};
use memchr::{memchr, memchr_iter};

use crate::http1::chunked::announced_trailers;
use crate::http1::output_buffer::OutputBuffer;
use crate::http1::unparsed_head::RewrittenTarget;
use crate::http2::hpack;
use crate::upstream::codec::count_control_characters;
use crate::upstream::{AddedFields, NodePool, UpstreamRequest};

/// The body is sent without waiting, so the edge meets `Expect` itself.
const OMITTED_FIELDS: [&str; 6] =
    ["connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade", "expect"];

/// An encoded head.
#[derive(Debug)]
pub struct Http2Head {
    pub(super) block: OutputBuffer,
    pub(super) is_head_request: bool,
    /// The fields that are allowed in the trailers.
    pub(super) announced: Vec<HeaderName>,
}

impl<F: AddedFields> UpstreamRequest<'_, F> {
    /// The head for a backend of HTTP/2. `changed` names a field that gets another value, or is left out. Returns `None` if
    /// a field is invalid.
    #[must_use]
    pub fn http2_head(
        &self,
        node: &NodePool,
        changed: Option<(HeaderName, Option<HeaderValue>)>,
    ) -> Option<Http2Head> {
        let (parts, mut text) = (self.parts, OutputBuffer::take());
        self.lines.inspect(|lines| text.put(lines.text()));
        let line_count = self.lines.map_or(0, |lines| lines.count()) + self.added_fields.put(&mut text);
        // The only control characters are the CR and the LF that end each line.
        if count_control_characters(&text) != 2 * line_count {
            return None;
        }
        let (mut block, mut fields) = (OutputBuffer::take(), OutputBuffer::take());
        let target = parts.extensions.get().map_or(&parts.uri, |RewrittenTarget(target)| target);
        hpack::put_request_line(&mut block, &parts.method, node.is_encrypted(), target);
        let mut add = |name: &[u8], value: &[u8]| {
            let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
            let is_omitted = OMITTED_FIELDS.into_iter().any(is)
                || (is("te") && value != b"trailers")
                || changed.as_ref().is_some_and(|(name, _)| is(name.as_str()));
            if is("host") && value.is_empty() {
                // nginx closes the whole connection over a request without a host.
                hpack::put_authority(&mut block, node.addr().to_string().as_bytes());
            } else if is("host") {
                hpack::put_authority(&mut block, value);
            } else if !is_omitted {
                hpack::put_field(&mut fields, name, value);
            }
        };
        parts.headers.iter().for_each(|(name, value)| add(name.as_ref(), value.as_bytes().trim_ascii()));
        let mut start = 0;
        for end in memchr_iter(b'\n', &text) {
            let line = &text[std::mem::replace(&mut start, end + 1)..end];
            let (name, value) = line.split_at(memchr(b':', line)?);
            add(name, value[1..].trim_ascii());
        }
        block.put(&fields);
        if let Some((name, Some(value))) = changed {
            hpack::put_field(&mut block, name.as_ref(), value.as_bytes());
        }
        Some(Http2Head {
            block,
            is_head_request: parts.method == Method::HEAD,
            announced: announced_trailers(&parts.headers),
        })
    }
}
