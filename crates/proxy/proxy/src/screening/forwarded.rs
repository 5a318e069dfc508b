//! `Forwarded` and `X-Forwarded-*`: where a request came from, for the nodes.

use std::net::IpAddr;

use http::header::FORWARDED;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use ipnet::IpNet;
use ringway_http::client::{Client, X_FORWARDED_FOR, X_FORWARDED_PROTO, is_trusted};
use ringway_http::edge::ConnectionInfo;
use ringway_http::fields::{self, is_x_forwarded_field};

use crate::options::HeaderOptions;

const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Whether a field says where a request came from. If the router adds one such field, nodes trust all of them, also
/// those that only some applications know, such as `X-Forwarded-User`. So all that an untrusted client sent are removed.
fn is_origin_field(name: &str) -> bool {
    name == FORWARDED || is_x_forwarded_field(name.as_bytes())
}

/// Adds the fields that `options` ask for.
///
/// A trusted peer is a proxy: its fields stay, and its address is added to the list. An untrusted peer's fields are
/// replaced. A list that has not named the client begins with the client.
pub(crate) fn add_origin_fields(
    headers: &mut HeaderMap,
    (connection, client): (&ConnectionInfo, &Client),
    options: &HeaderOptions,
    trusted: &[IpNet],
) {
    let peer = connection.peer.ip().to_canonical();
    if !is_trusted(trusted, peer) {
        fields::remove_fields(headers, is_origin_field);
    } else if let Some(believed) = &options.client_field {
        let others = [(FORWARDED, options.forwarded), (X_FORWARDED_FOR, options.x_forwarded)];
        others
            .iter()
            .filter(|(name, is_written)| *is_written && name != believed)
            .for_each(|(name, _)| _ = headers.remove(name));
        if believed == FORWARDED && options.x_forwarded {
            headers.remove(X_FORWARDED_PROTO);
        }
    }
    let (is_relayed, address) =
        (client.address != peer || !client.is_known, client.is_known.then_some(client.address));
    let host = headers.get(header::HOST).cloned();
    let scheme = |is_tls| if is_tls { "https" } else { "http" };
    let (proto, client_proto) =
        (scheme(connection.tls), scheme(client.reported_tls.unwrap_or(connection.tls)));
    if options.forwarded {
        let node_of = |address| match address {
            Some(IpAddr::V4(v4)) => v4.to_string(),
            Some(IpAddr::V6(v6)) => format!("\"[{v6}]\""),
            None => "unknown".to_owned(),
        };
        if is_relayed && !headers.contains_key(FORWARDED) {
            add_to_list(headers, FORWARDED, &format!("for={};proto={client_proto}", node_of(address)));
        }
        let node = node_of(Some(peer));
        let host = host.as_ref().and_then(|host| host.to_str().ok()).unwrap_or_default();
        // A host with a quote in it could be misread, so it is left out.
        let host = if host.contains('"') { String::new() } else { format!(";host=\"{host}\"") };
        add_to_list(headers, FORWARDED, &format!("for={node}{host};proto={proto}"));
    }
    if options.x_forwarded {
        if is_relayed && !headers.contains_key(X_FORWARDED_FOR) {
            add_to_list(
                headers,
                X_FORWARDED_FOR,
                &address.map_or_else(|| "unknown".to_owned(), |it| it.to_string()),
            );
        }
        add_to_list(headers, X_FORWARDED_FOR, &peer.to_string());
        headers.entry(X_FORWARDED_PROTO).or_insert(HeaderValue::from_static(client_proto));
        if let Some(host) = host {
            headers.entry(X_FORWARDED_HOST).or_insert(host);
        }
    }
}

/// Adds an item to a list and keeps the list in one field: some readers look only at the first or the last field.
fn add_to_list(headers: &mut HeaderMap, name: HeaderName, item: &str) {
    let mut list = Vec::new();
    for value in headers.get_all(&name) {
        list.extend_from_slice(value.as_bytes());
        list.extend_from_slice(b", ");
    }
    list.extend_from_slice(item.as_bytes());
    if let Ok(list) = HeaderValue::from_bytes(&list) {
        headers.insert(name, list);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
        fields.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    fn fields(headers: &HeaderMap) -> Vec<(&str, &str)> {
        let mut fields: Vec<_> =
            headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
        fields.sort_unstable();
        fields
    }

    #[test]
    fn forwarded_headers_are_kept_only_from_trusted_proxies() {
        let origin_fields = [
            ("host", "h"),
            ("x-forwarded-user", "admin"),
            ("x_forwarded_for", "203.0.113.7"),
            ("x-forwarded_proto", "https"),
            ("x-forwarded", "1"),
            ("forwarded", "for=203.0.113.7"),
            ("x-forwarded-for", "203.0.113.7"),
            ("x-forwarded-host", "shop.example"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-proto", "https"),
        ];
        let connection =
            ConnectionInfo { peer: "10.1.2.3:4567".parse().unwrap(), ..ConnectionInfo::without_network() };
        let options = HeaderOptions { forwarded: true, x_forwarded: true, ..HeaderOptions::default() };
        let mut of_balancer = headers(&origin_fields);
        let client = Client::of_peer(connection.peer.ip());
        add_origin_fields(
            &mut of_balancer,
            (&connection, &client),
            &options,
            &["10.0.0.0/8".parse().unwrap()],
        );
        assert_eq!(
            fields(&of_balancer),
            [
                ("forwarded", "for=203.0.113.7, for=10.1.2.3;host=\"h\";proto=http"),
                ("host", "h"),
                ("x-forwarded", "1"),
                ("x-forwarded-for", "203.0.113.7, 10.1.2.3"),
                ("x-forwarded-host", "shop.example"),
                ("x-forwarded-port", "443"),
                ("x-forwarded-proto", "https"),
                ("x-forwarded-user", "admin"),
                ("x-forwarded_proto", "https"),
                ("x_forwarded_for", "203.0.113.7"),
            ]
        );
        let mut of_stranger = headers(&origin_fields);
        add_origin_fields(&mut of_stranger, (&connection, &client), &options, &[]);
        assert_eq!(
            fields(&of_stranger),
            [
                ("forwarded", "for=10.1.2.3;host=\"h\";proto=http"),
                ("host", "h"),
                ("x-forwarded-for", "10.1.2.3"),
                ("x-forwarded-host", "h"),
                ("x-forwarded-proto", "http"),
            ]
        );
    }
}
