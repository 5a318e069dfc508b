//! Which keys a request can have. The rules follow `KeyLookup` of `ringway-proxy`, and allow a key in case of doubt.

use std::net::IpAddr;

use ringway_proxy::KeySource;

/// The keys that a route looks up in a table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouteKeys<'r> {
    pub(crate) source: &'r KeySource,
    /// Whether only a part of the source's value is looked up.
    pub(crate) is_part: bool,
}

/// The rule that a key breaks, if no request of any of these routes can have the key.
pub(super) fn broken_rule(routes: &[RouteKeys<'_>], key: &str) -> Option<&'static str> {
    of_all(routes.iter().map(|route| of_source(route.source, key, route.is_part)))
}

/// The first rule, if each place has one.
fn of_all(mut rules: impl Iterator<Item = Option<&'static str>>) -> Option<&'static str> {
    let first = rules.next()??;
    rules.all(|rule| rule.is_some()).then_some(first)
}

fn of_source(source: &KeySource, key: &str, is_part: bool) -> Option<&'static str> {
    let is_whole = !is_part;
    let is_padded = is_whole && key.trim_ascii() != key;
    let rule = |is_broken: bool, rule| is_broken.then_some(rule);
    match source {
        KeySource::Host => of_host(key, is_part)
            .or(rule(is_whole && key.ends_with('.'), "a host is read without its final dot")),
        KeySource::Header(_) => rule(is_padded, "a header is read without spaces around it"),
        KeySource::Cookie(_) => rule(key.contains(';'), "a cookie ends at `;`"),
        KeySource::Client => {
            let is_address =
                key.parse().is_ok_and(|address: IpAddr| address.to_canonical().to_string() == key);
            let text = "a client is one IP address in its shortest form, in lower case, without port and prefix length";
            rule(is_whole && !is_address, text)
        }
        KeySource::Target => rule(is_whole && !key.starts_with(['/', '*']), "a target begins with `/`")
            .or(rule(key.contains(' '), "a target has `%20` in place of a space")),
        KeySource::First(sources) => of_all(sources.iter().map(|source| of_source(source, key, is_part))),
        KeySource::Unkeyed => Some("the route reads no key"),
        KeySource::Lower(source) => {
            rule(has_upper_case(key), "the key is read in lower case").or(of_source(source, key, is_part))
        }
        KeySource::Matched(source, _) => of_source(source, key, true),
        KeySource::Joined(sources) => rule(
            is_whole && key.split('/').count() != sources.len(),
            "a joined key has one `/` between two of its values, and no other",
        ),
        KeySource::AsWritten(inner) | KeySource::AsSent(inner) => match (source, &**inner) {
            (_, KeySource::Host) => of_host(key, is_part),
            (KeySource::AsSent(_), KeySource::Path(_) | KeySource::Query(_)) => {
                rule(key.contains(' '), "the key is read as it is sent, so a space is encoded")
            }
            _ => of_source(inner, key, is_part),
        },
        KeySource::Path(_) | KeySource::Query(_) => {
            let is_hex =
                |rest: &str| rest.get(..2).is_some_and(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()));
            rule(key.split('%').skip(1).any(is_hex), "the key is read without its percent-encoding")
        }
        KeySource::Certificate(ringway_proxy::tls::CertificateName::Dns) => {
            rule(has_upper_case(key), "a certificate's DNS name is read in lower case")
        }
        KeySource::Token(_)
        | KeySource::Json(_)
        | KeySource::Conversation
        | KeySource::Certificate(_)
        | KeySource::Sticky(_) => None,
    }
}

fn of_host(key: &str, is_part: bool) -> Option<&'static str> {
    // The colons of an IPv6 address are in brackets.
    let has_port = key.contains(':') && !(key.starts_with('[') && key.ends_with(']'));
    Some(match key {
        _ if key.contains(['/', ' ', '@', '?', '#', ',']) => "a host has no scheme, path, space or comma",
        _ if has_upper_case(key) => "a host is read in lower case",
        _ if !key.is_ascii() => {
            "clients send an international host in Punycode, as in `xn--bcher-kva.example`"
        }
        _ if has_port && !is_part => "a host is read without its port, and an IPv6 address with its brackets",
        _ if key.contains('*') => "a table has no wildcards",
        _ => return None,
    })
}

fn has_upper_case(key: &str) -> bool {
    key.bytes().any(|byte| byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_unmatchable_only_if_its_source_cannot_give_it() {
        use KeySource::{AsWritten, Client, Cookie, First, Host, Joined, Lower, Query, Target, Unkeyed};
        let query = || Query("q".into());
        let hosts = ["WWW.b", "b:80", "h-118:", "[::1]:80", "::1", "b.", "*.b", "http://b", "bü.example"];
        for (source, possible, impossible) in [
            (Host, &["b.example", "[::1]", "10.0.0.1"][..], &hosts[..]),
            (AsWritten(Host.into()), &["b."], &["B"]),
            (Cookie("c".into()), &["A b"], &["a;b"]),
            (Client, &["10.0.0.1", "::1"], &["10.0.0.0/8", "0::1", "::ffff:10.0.0.1", "a"]),
            (Target, &["/a?b"], &["a", "/a b"]),
            (query(), &["100%", "a@b"], &["a%40b"]),
            (Lower(query().into()), &["é", "É"], &["A"]),
            (Joined(vec![Host, query()]), &["a/B"], &["a", "a/b/c"]),
            (First(vec![Host, query()]), &["A"], &[]),
            (First(vec![Host, Unkeyed]), &["a"], &["A"]),
        ] {
            let routes = [RouteKeys { source: &source, is_part: false }];
            for key in possible {
                assert_eq!(broken_rule(&routes, key), None, "{source:?}: {key}");
            }
            for key in impossible {
                assert!(broken_rule(&routes, key).is_some(), "{source:?}: {key}");
            }
        }
        assert_eq!(broken_rule(&[RouteKeys { source: &Target, is_part: true }], "a"), None);
        assert_eq!(broken_rule(&[], "A"), None);
    }
}
