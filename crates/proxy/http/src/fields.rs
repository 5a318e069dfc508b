//! What our HTTP implementations need to know about single header fields.

use http::{HeaderMap, HeaderName, HeaderValue, header};

/// Maximum number of fields that a router adds to a request. A server behind routers must accept this many fields
/// beyond the router's own limit. Otherwise it refuses requests that the router accepted.
pub const ADDED_FIELDS_MAX: usize = 16;

/// Whether a byte is a control character that no field value may hold (RFC 9110 §5.5).
pub(crate) const fn is_control(byte: u8) -> bool {
    (byte < b' ' && byte != b'\t') || byte == 0x7f
}

/// Whether a name is one of ringway's own fields, which only routers and nodes may send: `Ringway-*`.
#[must_use]
#[inline(always)]
pub fn is_ringway_field(name: &[u8]) -> bool {
    matches!(name, [b'r' | b'R', ..]) && has_prefix(name, b"ringway-")
}

/// Whether a name is `X-Forwarded-*`, or `X-Forwarded` itself: a proxy says where a request came from.
#[must_use]
pub fn is_x_forwarded_field(name: &[u8]) -> bool {
    has_prefix(name, b"x-forwarded")
}

/// Whether a name begins with `prefix`, which must consist of lower-case letters and hyphens.
///
/// Every sign counts as a hyphen, as in [`is_same_variable`].
///
/// *Cost*: a dozen instructions, because the length is known at compile time.
fn has_prefix<const N: usize>(name: &[u8], prefix: &[u8; N]) -> bool {
    let difference = |(byte, known): (&u8, &u8)| match known {
        b'-' => u8::from(byte.is_ascii_alphanumeric()),
        _ => byte.to_ascii_lowercase() ^ known,
    };
    name.first_chunk::<N>()
        .is_some_and(|first| first.iter().zip(prefix).map(difference).fold(0, |all, one| all | one) == 0)
}

/// Bytes that are allowed in the name of a host.
const HOST_BYTES: [bool; 256] = {
    let mut is_allowed = [false; 256];
    let mut byte = 0;
    while byte < is_allowed.len() {
        let ascii = byte as u8;
        is_allowed[byte] = ascii.is_ascii_graphic()
            && !matches!(ascii, b'/' | b'@' | b'?' | b'#' | b',' | b'\\' | b':' | b'[' | b']');
        byte += 1;
    }
    is_allowed
};

/// Whether a text can be the value of `Host`: a name or an address in brackets, and at most one port (RFC 9110 §7.2).
/// Servers disagree about the host of any other text.
#[must_use]
#[inline]
pub fn is_host(text: &[u8]) -> bool {
    let is_name_byte = |byte: &u8| HOST_BYTES[usize::from(*byte)];
    let Some(end) = text.iter().position(|byte| !is_name_byte(byte)) else { return true };
    let port = match text {
        [b'[', address @ ..] => {
            let length = address.iter().take_while(|byte| **byte == b':' || is_name_byte(byte)).count();
            // Some servers drop the brackets, also around a name. `%` begins a zone.
            let digits = address[..length].split(|byte| *byte == b'%').next().unwrap_or_default();
            let is_ipv6 = digits.contains(&b':')
                && digits.iter().all(|it| it.is_ascii_hexdigit() || b":.".contains(it));
            let Some(port) = address[length..].strip_prefix(b"]").filter(|_| is_ipv6) else { return false };
            port
        }
        _ => &text[end..],
    };
    port.is_empty() || port.strip_prefix(b":").is_some_and(|digits| digits.iter().all(u8::is_ascii_digit))
}

/// Whether some server gives two field names to an application as one variable. CGI, WSGI and PHP write `_` for `-`
/// (RFC 3875 §4.1.18), and some also for `.` and other signs.
#[must_use]
pub fn is_same_variable(one: &[u8], other: &[u8]) -> bool {
    let in_variable = |byte: &u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_uppercase() } else { b'_' };
    one.len() == other.len() && one.iter().map(in_variable).eq(other.iter().map(in_variable))
}

/// Whether a `Content-Type` is that of gRPC.
#[must_use]
pub fn is_grpc(content_type: &[u8]) -> bool {
    content_type.starts_with(b"application/grpc")
}

/// Marks a value that is unlikely to occur again. This crate's own HTTP/1.1 and HTTP/2 ignore the mark.
///
/// The mark is for programs that embed the router behind another implementation of HTTP/2. Such an implementation
/// keeps a marked value out of its dynamic table (RFC 7541 §6.2.3), where the value would only displace useful
/// entries.
pub fn mark_never_indexed(value: &mut HeaderValue) {
    value.set_sensitive(true);
}

/// Removes `Connection` and the fields that it names, except `Host` and `Content-Length`: those belong to the message
/// and not to a hop.
pub fn remove_connection(headers: &mut HeaderMap) {
    let values = headers.get_all(header::CONNECTION);
    let tokens = values.iter().flat_map(|value| value.as_bytes().split(|b| *b == b','));
    let names = tokens.filter_map(|token| HeaderName::from_bytes(token.trim_ascii()).ok());
    let is_of_hop = |name: &HeaderName| *name != header::HOST && *name != header::CONTENT_LENGTH;
    let names: Vec<_> = names.filter(is_of_hop).collect();
    for name in names {
        headers.remove(name);
    }
    headers.remove(header::CONNECTION);
}

/// Removes the fields besides `Connection` that always belong to one hop (RFC 9110 §7.6.1).
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in [header::TE, header::TRANSFER_ENCODING, header::UPGRADE] {
        headers.remove(name);
    }
    headers.remove("keep-alive");
    headers.remove("proxy-connection");
}

/// Removes the fields whose names match `is_removed`.
pub fn remove_fields(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_removed(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_has_at_most_one_port_and_brackets_only_around_an_address() {
        for valid in
            ["", "a.example", "a.example:80", "a:", "[::1]", "[fe80::1%25eth0]:443", "%2Frun%2Fa.sock"]
        {
            assert!(is_host(valid.as_bytes()), "{valid}");
        }
        for invalid in
            ["a:80:80", "a::80", "a:http", "a:80x", "::1", "[::1", "[::1]x", "[::1]:1:2", "a[b]", "a b"]
        {
            assert!(!is_host(invalid.as_bytes()), "{invalid}");
        }
    }
}
