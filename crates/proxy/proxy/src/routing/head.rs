//! The parts of a request's head that routing reads: its host, its parameters and its cookies.

use http::{HeaderMap, Method, Uri, header};

use crate::routing::percent::form_decoded;

/// The parts of a request's head that routing reads.
#[derive(Debug, Clone, Copy)]
pub struct RoutingHead<'r> {
    /// The method.
    pub method: &'r Method,
    /// The target.
    pub uri: &'r Uri,
    /// The header section.
    pub headers: &'r HeaderMap,
}

/// The raw values of all parameters with this name. The name in the query may be encoded, too.
pub(crate) fn raw_parameters<'q>(query: &'q str, name: &str) -> impl Iterator<Item = &'q [u8]> {
    query.split('&').filter_map(move |pair| {
        let (raw_name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let is_same = raw_name == name
            || form_decoded(raw_name.as_bytes()).is_ok_and(|decoded_name| *decoded_name == *name.as_bytes());
        is_same.then_some(value.as_bytes())
    })
}

/// The value of the first cookie with this name.
pub(crate) fn cookie<'r>(headers: &'r HeaderMap, name: &str) -> Option<&'r [u8]> {
    cookies(headers, name).next()
}

/// The values of all cookies with this name. HTTP/2 may split cookies over several fields (RFC 9113 §8.2.3).
pub(crate) fn cookies<'r>(headers: &'r HeaderMap, name: &str) -> impl Iterator<Item = &'r [u8]> {
    let pairs =
        headers.get_all(header::COOKIE).iter().flat_map(|field| field.as_bytes().split(|b| *b == b';'));
    pairs.filter_map(move |pair| cookie_value(pair, name))
}

/// The value in a `name=value` pair, if the name is this one.
pub(crate) fn cookie_value<'r>(pair: &'r [u8], name: &str) -> Option<&'r [u8]> {
    let value = pair.trim_ascii().strip_prefix(name.as_bytes())?.trim_ascii_start().strip_prefix(b"=")?;
    Some(value.trim_ascii())
}

/// The host that the request is for, without its port: from `:authority` or an absolute target, else from `Host`.
pub(crate) fn host<'r>(head: RoutingHead<'r>) -> Option<&'r str> {
    if let Some(host) = head.uri.host() {
        return Some(host);
    }
    without_port(head.headers.get(header::HOST)?.to_str().ok()?.trim())
}

/// The host in the value of `Host`.
pub(crate) fn without_port(text: &str) -> Option<&str> {
    let name = match text.rfind(':') {
        Some(colon) if !text[colon..].contains(']') => &text[..colon],
        _ => text,
    };
    (!name.is_empty()).then_some(name)
}
