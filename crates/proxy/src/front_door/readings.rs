//! How common servers read a request. Routes compare the path as it is sent, while nginx reads `//a`, `/%61` and
//! `/b/../a` as `/a`. The request is forwarded unchanged, so the guards of every route that a reading reaches must hold.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

use http::{Method, Uri};
use ringway_route::Reason;

use crate::key::{self, RoutingHead};
use crate::percent::leniently_decoded;
use crate::router_core::RouterCore;
use crate::template::is_literal_byte;

/// What a server does to a path besides decoding it, in the order of these steps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// `;` and the rest of its segment are dropped.
    Parameters,
    /// `%2F` separates segments.
    EncodedSlashes,
    /// `\` separates segments.
    Backslashes,
    /// `//a/b` is the path `/b` at the host `a`.
    Authority,
    /// `//` is `/`.
    EmptySegments,
    /// `.` and `..` are resolved.
    Dots,
}

/// docs/FRONT_DOOR.md has the same table.
const READINGS: [&[Step]; 10] = {
    use Step::{Authority, Backslashes, Dots, EmptySegments, EncodedSlashes, Parameters};
    [
        // Routers that decode each segment.
        &[],
        // WSGI, and so Django.
        &[EncodedSlashes],
        // Flask.
        &[EncodedSlashes, EmptySegments],
        // Rails, and the mounted routers of Express.
        &[EmptySegments],
        // nginx and Go.
        &[EncodedSlashes, EmptySegments, Dots],
        // Apache.
        &[EmptySegments, Dots],
        // `new URL` in Node.js.
        &[Backslashes, Authority, Dots],
        // IIS.
        &[EncodedSlashes, Backslashes, EmptySegments, Dots],
        // Spring.
        &[Parameters],
        // Tomcat and Jetty.
        &[Parameters, EncodedSlashes, EmptySegments, Dots],
    ]
};

/// A route that some server's reading of a request reaches.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) route: usize,
    /// The target as that server reads it.
    pub(super) uri: Uri,
    /// The hashed part of the key in that target. Empty if there is none.
    pub(super) key: Vec<u8>,
}

/// Whether some server may read a path differently.
#[inline]
pub(crate) fn is_ambiguous(path: &str) -> bool {
    let mut last = 0;
    path.bytes().any(|byte| {
        let follows_slash = std::mem::replace(&mut last, byte) == b'/';
        byte <= b'\\'
            && (matches!(byte, b'%' | b';' | b'\\') || (follows_slash && matches!(byte, b'/' | b'.')))
    })
}

/// The readings of a request that has this route, except those with the same route and key.
///
/// *Errors*: [`Reason::NoRoute`] if a reading leads to a path of the servers that no route opens.
pub(super) fn others(
    core: &RouterCore,
    head: RoutingHead<'_>,
    (own, own_key): (usize, &[u8]),
    client: IpAddr,
) -> Result<Vec<Reading>, Reason> {
    let (routes, host) = (&core.options.routes, key::host(head));
    let decoded_host = host
        .filter(|host| host.contains('%') || host.ends_with(".."))
        .map(|host| leniently_decoded(host.as_bytes()));
    let mut readings: Vec<Reading> = Vec::new();
    if !is_ambiguous(head.uri.path()) && decoded_host.is_none() && head.method != Method::HEAD {
        return Ok(readings);
    }
    let paths: BTreeSet<_> = READINGS.iter().map(|steps| read_path(head.uri.path(), steps)).collect();
    let origins =
        decoded_host.map(|host| format!("http://{}", String::from_utf8_lossy(&host).trim_end_matches('.')));
    let origins = [origins, Some(head.uri.authority().map(|at| format!("http://{at}")).unwrap_or_default())];
    // Servers run the handler of `GET` for `HEAD`.
    let methods = [Some(head.method), (head.method == Method::HEAD).then_some(&Method::GET)];
    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let has_plain_servers = core.limits[own].has_plain_servers;
    for (path, has_dots) in &paths {
        let template = routes[own].matching.path.as_ref();
        // A key like `a%2Fb` stays within its route, although nginx reads two segments.
        let is_within = template.is_none_or(|own| own.matches(path) || (!has_dots && own.spans(path)));
        let uris = origins.iter().flatten().filter_map(|origin| {
            Uri::try_from(format!("{origin}{path}{query}"))
                .or_else(|_| Uri::try_from(format!("{origin}{path}")))
                .ok()
        });
        let uris: Vec<Uri> = uris.collect();
        if uris.is_empty() {
            return Err(Reason::MalformedRequest);
        }
        for (uri, method) in uris.iter().flat_map(|uri| methods.iter().flatten().map(move |it| (uri, *it))) {
            let (route, key) =
                match key::routing_key_of(routes, RoutingHead { method, uri, ..head }, &|| Some(client)) {
                    Ok(found) => (Some(found.route), found.hashed().to_vec()),
                    Err((_, route)) => (route, Vec::new()),
                };
            let is_open =
                route.is_some_and(|route| core.has_answer(route) || core.have_same_pool(own, route));
            if has_plain_servers && !is_within && !is_open {
                return Err(Reason::NoRoute);
            }
            let Some(route) = route.filter(|route| (*route, &key[..]) != (own, own_key)) else { continue };
            // A route with `answer` for all other paths is the same as no route. Storage nodes split no key.
            let is_for_other_paths =
                route != own && key::is_match(&routes[route], head.method, head.uri, host);
            let is_skipped =
                is_within && is_for_other_paths && (core.has_answer(route) || !has_plain_servers);
            if !is_skipped && !readings.iter().any(|known| (known.route, &known.key) == (route, &key)) {
                readings.push(Reading { route, uri: uri.clone(), key });
            }
        }
    }
    Ok(readings)
}

/// A path after these steps, with only those bytes encoded that must be. Also whether dot segments were resolved.
fn read_path(path: &str, steps: &[Step]) -> (String, bool) {
    let has = |step| steps.contains(&step);
    let is_separator = |byte: &u8| {
        (*byte == b'/' && has(Step::EncodedSlashes)) || (*byte == b'\\' && has(Step::Backslashes))
    };
    let decode = |raw: &str| {
        let end = raw.find(';').filter(|_| has(Step::Parameters)).unwrap_or(raw.len());
        leniently_decoded(&raw.as_bytes()[..end])
    };
    let decoded: Vec<Vec<u8>> = path.split('/').skip(1).map(decode).collect();
    let segments: Vec<&[u8]> = decoded.iter().flat_map(|segment| segment.split(is_separator)).collect();
    let start = match segments.iter().position(|segment| !segment.is_empty()) {
        Some(host @ 1..) if has(Step::Authority) => host + 1,
        _ => 0,
    };
    let (mut kept, mut has_dots) = (Vec::new(), false);
    for (position, segment) in segments.iter().copied().enumerate().skip(start) {
        let is_dots = has(Step::Dots) && matches!(segment, b"." | b"..");
        has_dots |= is_dots;
        kept.truncate(kept.len().saturating_sub(usize::from(is_dots && segment.len() == 2)));
        if !(is_dots || (has(Step::EmptySegments) && segment.is_empty())) {
            kept.push(segment);
        } else if position + 1 == segments.len() {
            kept.push(b"");
        }
    }
    let mut text = String::with_capacity(path.len());
    for segment in kept {
        text.push('/');
        for byte in segment.iter().copied() {
            _ = if is_literal_byte(byte) {
                text.write_char(byte.into())
            } else {
                write!(text, "%{byte:02X}")
            };
        }
    }
    (if text.is_empty() { "/".to_owned() } else { text }, has_dots)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn readings(path: &str) -> BTreeSet<String> {
        READINGS.iter().map(|steps| read_path(path, steps).0).collect()
    }

    #[test]
    fn path_has_the_reading_of_each_common_server() {
        for (path, reading) in [
            ("/v1/models%3Areload", "/v1/models:reload"),
            ("//%61%2Fb%3F%zz%/", "/a/b%3F%25zz%25/"),
            ("/x/%2e%2E/.././a/.b", "/a/.b"),
            ("/admin/x/..", "/admin/"),
            ("/a//../admin", "/a/admin"),
            ("/a//../admin", "/admin"),
            ("/open/..;/admin;x=1/a", "/admin/a"),
            ("/open\\..%5Cadmin", "/admin"),
            ("//open/admin", "/admin"),
            ("//", "/"),
        ] {
            assert!(readings(path).contains(reading), "{path} has {:?}", readings(path));
        }
    }

    proptest! {
        #[test]
        fn path_that_is_not_ambiguous_has_one_reading(path in r"/[ab/.;\\%2eF:]{0,10}") {
            prop_assert!(is_ambiguous(&path) || readings(&path) == BTreeSet::from([path]));
        }
    }
}
