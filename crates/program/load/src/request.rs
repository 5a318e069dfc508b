//! Writes a request as HTTP/1.1.

use std::borrow::Cow;
use std::io::Write;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::engine::ScheduledRequest;
use crate::options::Reads;
use crate::outcome::Method;
use crate::target::Target;

/// The characters of a key that are encoded in a path or a query.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':').remove(b'@');

/// The parts of a request's head.
#[derive(Debug)]
pub(crate) struct RequestHead<'r> {
    pub(crate) target: &'r Target,
    pub(crate) job: &'r ScheduledRequest,
    /// The name of the key.
    pub(crate) key: &'r str,
    /// The client's last session token.
    pub(crate) token: Option<&'r str>,
    /// The `name=value` of the client's cookies.
    pub(crate) cookies: Vec<&'r str>,
    /// The length of the body, if there is one.
    pub(crate) body_bytes: Option<usize>,
}

impl RequestHead<'_> {
    /// Appends the head. `Host` is its first field.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let Self { target, job, key, .. } = *self;
        out.extend_from_slice(match job.method {
            Method::Read => target.read_method().as_bytes(),
            Method::Write | Method::ConditionalWrite => b"PUT",
            Method::Delete => b"DELETE",
        });
        out.push(b' ');
        target.path.write(&encode(key), out);
        out.extend_from_slice(b" HTTP/1.1\r\nHost: ");
        target.host.write(key, out);
        out.extend_from_slice(b"\r\n");
        self.write_user_headers(out);
        if let Some(reads) = target.reads.filter(|_| job.method == Method::Read) {
            // Before and after the load, the audit needs the current content of a key.
            let reads = if job.is_load() { reads } else { Reads::Primary };
            field(out, "Ringway-Reads", reads.to_string().as_bytes());
        }
        if target.keeps_sessions {
            field(out, "Ringway-Session", self.token.unwrap_or("new").as_bytes());
        }
        match &job.condition {
            Some((_, Some(etag))) => field(out, "If-Match", etag),
            Some((_, None)) => field(out, "If-None-Match", b"*"),
            None => {}
        }
        if let Some(media_type) = target.implied_content_type() {
            field(out, "Content-Type", media_type.as_bytes());
        }
        if let Some(bytes) = self.body_bytes {
            // Writing to a vector cannot fail.
            let _ = write!(out, "Content-Length: {bytes}\r\n");
        }
        out.extend_from_slice(b"\r\n");
    }

    /// A request has one `Cookie` field, so the client's cookies join those of the user.
    fn write_user_headers(&self, out: &mut Vec<u8>) {
        let (mut cookies, mut has_agent) = (self.cookies.as_slice(), false);
        for header in &self.target.headers {
            has_agent |= header.is("user-agent");
            out.extend_from_slice(header.name.as_bytes());
            out.extend_from_slice(b": ");
            header.value.write(self.key, out);
            if header.is("cookie") {
                std::mem::take(&mut cookies).iter().for_each(|cookie| _ = write!(out, "; {cookie}"));
            }
            out.extend_from_slice(b"\r\n");
        }
        if !cookies.is_empty() {
            field(out, "Cookie", cookies.join("; ").as_bytes());
        }
        if !has_agent {
            out.extend_from_slice(b"User-Agent: ringway-load\r\n");
        }
    }
}

/// A key as it stands in a path or a query.
pub(crate) fn encode(key: &str) -> Cow<'_, str> {
    utf8_percent_encode(key, ENCODED).into()
}

fn field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    [name.as_bytes(), b": ", value, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
}
