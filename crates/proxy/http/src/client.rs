//! Determines the client's address and scheme of a request that came through other proxies.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, header};
use ipnet::IpNet;

pub use ringway_net::edge::is_trusted;

/// `X-Forwarded-For`.
pub const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// `X-Forwarded-Proto`.
pub const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The header fields that [`address`] reads.
pub const FIELDS: [HeaderName; 2] = [header::FORWARDED, X_FORWARDED_FOR];
/// Maximum number of proxies in front of this one whose entries are evaluated.
const HOPS_MAX: usize = 32;

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Client {
    /// The client's address, or that of the nearest proxy if the client is not known.
    pub address: IpAddr,
    /// `false`: a trusted proxy has named no valid address for its own client.
    pub is_known: bool,
    /// Whether the client uses TLS, if a trusted proxy says so.
    pub reported_tls: Option<bool>,
}

impl Client {
    /// The peer of a connection, if that is no trusted proxy.
    #[inline]
    #[must_use]
    pub fn of_peer(peer: IpAddr) -> Self {
        Self { address: peer.to_canonical(), is_known: true, reported_tls: None }
    }

    /// The peer, or the client that trusted proxies in front report in `field`. Without `field`, `X-Forwarded-For`
    /// counts, or else `Forwarded` (RFC 7239).
    ///
    /// Every proxy appends the address of its own peer, so the list is read from its end. The first address that is not
    /// that of a trusted proxy is the client's. The client may have forged the entries before it.
    #[must_use]
    pub fn of_request(
        headers: &HeaderMap,
        peer: IpAddr,
        trusted: &[IpNet],
        field: Option<&HeaderName>,
    ) -> Self {
        let mut client = Self::of_peer(peer);
        if !is_trusted(trusted, client.address) {
            return client;
        }
        let usual = if headers.contains_key(X_FORWARDED_FOR) { X_FORWARDED_FOR } else { header::FORWARDED };
        let name = field.unwrap_or(&usual);
        let values = headers.get_all(name).iter().rev();
        for (count, hop) in values.flat_map(|value| split_from_end(value.as_bytes(), b',')).enumerate() {
            let mut node = Some(hop);
            if name == header::FORWARDED {
                node = parameter(hop, "for");
                client.reported_tls = parameter(hop, "proto").and_then(is_tls_scheme).or(client.reported_tls);
            }
            let address = node.and_then(parse_address).filter(|_| count < HOPS_MAX);
            (client.address, client.is_known) = (address.unwrap_or(client.address), address.is_some());
            if !client.is_known || !is_trusted(trusted, client.address) {
                break;
            }
        }
        if field != Some(&header::FORWARDED) {
            // The first proxy has seen the client's scheme.
            let schemes =
                headers.get(X_FORWARDED_PROTO).map(|value| value.as_bytes().split(|byte| *byte == b','));
            let scheme = schemes.and_then(|mut schemes| schemes.next());
            client.reported_tls = client.reported_tls.or(scheme.and_then(is_tls_scheme));
        }
        client
    }
}

/// The address of [`Client::of_request`], without a chosen field.
#[must_use]
pub fn address(headers: &HeaderMap, peer: IpAddr, trusted: &[IpNet]) -> IpAddr {
    Client::of_request(headers, peer, trusted, None).address
}

/// The items of a list that are not empty, the last one first. A separator inside quotes is text. From the end, a quote
/// that a client has left open cannot hide what proxies have appended.
fn split_from_end(list: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(list);
    let items = std::iter::from_fn(move || {
        let (text, mut is_quoted) = (rest?, false);
        let start = (0..text.len()).rfind(|at| {
            is_quoted ^= text[*at] == b'"' && !(is_quoted && text[..*at].ends_with(b"\\"));
            text[*at] == separator && !is_quoted
        });
        rest = start.map(|start| &text[..start]);
        Some(text[start.map_or(0, |start| start + 1)..].trim_ascii())
    });
    items.filter(|item| !item.is_empty())
}

/// The value of a parameter in one element of `Forwarded`.
fn parameter<'e>(element: &'e [u8], name: &str) -> Option<&'e [u8]> {
    split_from_end(element, b';').find_map(|pair| {
        let (own, value) = pair.split_at_checked(name.len())?;
        value.strip_prefix(b"=").filter(|_| own.eq_ignore_ascii_case(name.as_bytes()))
    })
}

fn unquoted(text: &[u8]) -> Option<&str> {
    Some(str::from_utf8(text).ok()?.trim().trim_matches('"'))
}

fn is_tls_scheme(text: &[u8]) -> Option<bool> {
    match unquoted(text)?.to_ascii_lowercase().as_str() {
        "https" | "wss" => Some(true),
        "http" | "ws" => Some(false),
        _ => None,
    }
}

/// An address, with or without brackets, quotes and a port, which may be obfuscated.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = unquoted(text)?;
    let address = match (text.strip_prefix('['), text.split_once(':')) {
        (Some(rest), _) => rest.split_once(']')?.0,
        (None, Some((address, port))) if !port.contains(':') => address,
        (None, _) => text,
    };
    address.parse().ok().map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn client(peer: &str, fields: &[(&HeaderName, &str)]) -> String {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_str(value).unwrap());
        }
        let trusted = ["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()];
        address(&headers, peer.parse().unwrap(), &trusted).to_string()
    }

    #[test]
    fn client_address_is_taken_from_trusted_proxies_only() {
        let xff = &X_FORWARDED_FOR;
        type Row<'a> = (&'a str, &'a [(&'a HeaderName, &'a str)], &'a str);
        let table: [Row<'_>; 12] = [
            ("192.0.2.1", &[], "192.0.2.1"),
            ("192.0.2.1", &[(xff, "198.51.100.7")], "192.0.2.1"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &[(xff, "198.51.100.7")], "198.51.100.7"),
            ("::ffff:10.0.0.1", &[(xff, "198.51.100.7")], "198.51.100.7"),
            ("10.0.0.1", &[(xff, "203.0.113.9, 198.51.100.7, 10.0.0.2")], "198.51.100.7"),
            ("10.0.0.1", &[(xff, "203.0.113.9"), (xff, "198.51.100.7:4711")], "198.51.100.7"),
            ("10.0.0.1", &[(xff, "203.0.113.9, unknown, 10.0.0.2")], "10.0.0.2"),
            ("fd00::1", &[(xff, "[2001:db8::7]:80")], "2001:db8::7"),
            (
                "10.0.0.1",
                &[(&header::FORWARDED, "for=203.0.113.9, proto=http;For=\"[2001:db8::7]\"")],
                "2001:db8::7",
            ),
            ("10.0.0.1", &[(&header::FORWARDED, "for=203.0.113.9, by=10.0.0.1")], "10.0.0.1"),
            ("10.0.0.1", &[(xff, "198.51.100.7"), (&header::FORWARDED, "for=203.0.113.9")], "198.51.100.7"),
        ];
        for (peer, fields, expected) in table {
            assert_eq!(client(peer, fields), expected, "{peer} {fields:?}");
        }
    }

    /// The client behind the trusted proxy 10.0.0.1, as `ADDRESS SCHEME`. `lines` are like `name: value|name: value`.
    fn described(lines: &str, field: Option<&str>) -> String {
        let fields = lines.split('|').map(|line| line.split_once(": ").unwrap());
        let headers = fields.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let (field, trusted) = (field.map(|name| name.parse().unwrap()), ["10.0.0.0/8".parse().unwrap()]);
        let client = Client::of_request(&headers, [10, 0, 0, 1].into(), &trusted, field.as_ref());
        let address = if client.is_known { client.address.to_string() } else { "unknown".to_owned() };
        format!(
            "{address} {}",
            client.reported_tls.map_or("-", |is_tls| if is_tls { "https" } else { "http" })
        )
    }

    #[test]
    fn client_is_found_in_every_valid_spelling_and_is_unknown_otherwise() {
        let many_proxies = format!("x-forwarded-for: {}", "10.0.0.2,".repeat(HOPS_MAX + 1));
        for (lines, expected) in [
            ("x-forwarded-for: 203.0.113.9, ,", "203.0.113.9 -"),
            ("x-forwarded-for: 203.0.113.9|x-forwarded-proto: HTTPS, http", "203.0.113.9 https"),
            ("forwarded: for=\"[2001:db8::1]:_abc\";proto=https", "2001:db8::1 https"),
            ("forwarded: for=\"203.0.113.9:_abc\"", "203.0.113.9 -"),
            ("forwarded: for=203.0.113.9;host=\"a,b\";proto=http", "203.0.113.9 http"),
            ("forwarded: for=203.0.113.9;host=\"a\\\",for=10.0.0.2;for=10.0.0.3\"", "203.0.113.9 -"),
            ("forwarded: for=\"10.0.0.7, for=203.0.113.9", "203.0.113.9 -"),
            ("forwarded: for=10.0.0.7, for=unknown", "unknown -"),
            ("forwarded: for=_hidden", "unknown -"),
            ("forwarded: proto=https", "unknown https"),
            ("x-forwarded-for: 10.0.0.7, nonsense", "unknown -"),
            (&many_proxies, "unknown -"),
        ] {
            assert_eq!(described(lines, None), expected, "{lines}");
        }
    }

    #[test]
    fn chosen_field_is_the_only_one_that_names_the_client() {
        let lines = "x-forwarded-for: 10.0.0.7|x-forwarded-proto: https|forwarded: for=203.0.113.9|x-real-ip: 192.0.2.1";
        let clients = [None, Some("forwarded"), Some("x-real-ip")].map(|field| described(lines, field));
        assert_eq!(clients, ["10.0.0.7 https", "203.0.113.9 -", "192.0.2.1 https"]);
    }
}
