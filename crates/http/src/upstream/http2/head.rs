//! Translates a request's head to HTTP/2 (RFC 9113 §8.2 and §8.3.1).

use http::uri::{Authority, Parts, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri, header};
use memchr::memchr;

use crate::http1::buffers;
use crate::http1::output_buffer::OutputBuffer;
use crate::upstream::{AddedFields, UpstreamRequest};

impl<F: AddedFields> UpstreamRequest<'_, F> {
    /// The head for a backend of HTTP/2. `None` if a field is invalid.
    #[must_use]
    pub fn http2_head(&self, is_encrypted: bool) -> Option<Request<()>> {
        let mut text = OutputBuffer::take();
        self.lines.inspect(|lines| text.put(lines.text()));
        let line_count = self.lines.map_or(0, |lines| lines.count()) + self.added_fields.put(&mut text);
        let mut headers = HeaderMap::try_with_capacity(self.parts.headers.len() + line_count).ok()?;
        let mut host = None;
        let mut add = |name: HeaderName, mut value: HeaderValue| {
            match name.as_str() {
                "host" => host = Some(value),
                // The body is sent without waiting, so the edge meets the expectation itself.
                "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade"
                | "expect" => {}
                other => {
                    // Clients share the compression table, so its effects must not reveal their secrets (RFC 7541 §7.1).
                    value.set_sensitive(matches!(other, "authorization" | "cookie" | "x-request-id"));
                    headers.try_append(name, value).ok()?;
                }
            }
            Some(())
        };
        self.parts.headers.iter().try_for_each(|(name, value)| add(name.clone(), value.clone()))?;
        let text = buffers::copy(&text);
        let mut rest = &text[..];
        for _ in 0..line_count {
            let line;
            (line, rest) = rest.split_at(memchr(b'\n', rest)? + 1);
            let (name, value) = line.split_at(memchr(b':', line)?);
            let value = HeaderValue::from_maybe_shared(text.slice_ref(value[1..].trim_ascii()));
            add(HeaderName::from_bytes(name).ok()?, value.ok()?)?;
        }
        if !rest.is_empty() {
            // A value has held a line end.
            return None;
        }
        let mut target = Parts::default();
        target.path_and_query = self.parts.uri.path_and_query().cloned();
        target.authority = host.as_ref().and_then(|host| Authority::try_from(host.as_bytes()).ok());
        match target.authority {
            Some(_) => target.scheme = Some(if is_encrypted { Scheme::HTTPS } else { Scheme::HTTP }),
            None => headers.extend(host.map(|host| (header::HOST, host))),
        }
        let mut request = Request::new(());
        *request.method_mut() = self.parts.method.clone();
        *request.uri_mut() = Uri::from_parts(target).ok()?;
        *request.headers_mut() = headers;
        Some(request)
    }
}
