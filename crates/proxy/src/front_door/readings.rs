//! How common servers read a request. Routes compare the path as it is sent, while nginx reads `//a`, `/%61` and
//! `/b/../a` as `/a`. The request is forwarded unchanged, so the guards of every route that a reading reaches must hold.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use http::{Method, StatusCode, Uri};
use ringway_route::Reason;

use crate::key::{self, RoutingHead, Sender};
use crate::percent::leniently_decoded;
use crate::router_core::RouterCore;
use crate::template::is_literal_byte;

/// What a server does to a path besides decoding it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// `;` and the rest of its segment are dropped.
    Parameters,
    /// `;` ends the path.
    Semicolon,
    /// `%2F` separates segments.
    EncodedSlashes,
    /// `\` separates segments.
    Backslashes,
    /// `%5C` separates segments.
    EncodedBackslashes,
    /// `//a/b` is the path `/b` at the host `a`.
    Authority,
    /// `//` is `/`.
    EmptySegments,
    /// `.` and `..` are resolved.
    Dots,
}

/// The steps of each server, in their order. docs/guide/access-rules.md has the same table.
const READINGS: [&[Step]; 14] = {
    use Step::{
        Authority, Backslashes, Dots, EmptySegments, EncodedBackslashes, EncodedSlashes, Parameters,
        Semicolon,
    };
    [
        // Routers that decode each segment.
        &[],
        // WSGI, and so Django.
        &[EncodedSlashes],
        // Flask.
        &[EncodedSlashes, EmptySegments],
        // Rails, and the mounted routers of Express.
        &[EmptySegments],
        // nginx, Go and Caddy.
        &[EncodedSlashes, EmptySegments, Dots],
        // Apache.
        &[EmptySegments, Dots],
        // `new URL` in Node.js, alone and before a server of files.
        &[Backslashes, Authority, Dots],
        &[Backslashes, Authority, Dots, EncodedSlashes, EmptySegments, Dots],
        // `url.parse` in Node.js.
        &[Backslashes],
        // IIS.
        &[EncodedSlashes, Backslashes, EncodedBackslashes, EmptySegments, Dots],
        // Fastify 4.
        &[Semicolon],
        // Spring.
        &[Parameters],
        // Jetty 9.
        &[Parameters, EncodedSlashes, Dots, EmptySegments],
        // Tomcat.
        &[Parameters, EncodedSlashes, EmptySegments, Dots],
    ]
};

/// Letters that become ASCII when their case changes.
const LETTERS_LIKE_ASCII: [(&str, &str); 4] =
    [("%C4%B0", "i"), ("%C4%B1", "i"), ("%C5%BF", "s"), ("%E2%84%AA", "k")];

/// A route that some server's reading of a request reaches.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) route: usize,
    /// The target as that server reads it.
    pub(super) uri: Uri,
    /// The hashed part of the key in that target. Empty if there is none.
    pub(super) key: Vec<u8>,
    /// The path stays within the request's own route, so the headers of that route prevail.
    pub(super) is_within: bool,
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

/// The readings of a request that has this route, except those with the same route and key and without dot segments.
///
/// *Errors*: [`Reason::NoRoute`] if a reading leads to a path of the servers that no route opens.
pub(super) fn others(
    core: &RouterCore,
    head: RoutingHead<'_>,
    (own, own_key): (usize, &[u8]),
    client: &dyn Sender,
) -> Result<Vec<Reading>, Reason> {
    let (routes, host) = (&core.options.routes, key::host(head));
    let decoded_host = host
        .filter(|host| host.contains('%') || host.ends_with(".."))
        .map(|host| leniently_decoded(host.as_bytes()));
    let mut readings: Vec<Reading> = Vec::new();
    let (sent, method) = (head.uri.path(), head.method.as_str());
    let has_one_path = !is_ambiguous(sent) && !sent.ends_with('.') && !sent.contains("./");
    let has_one_method = method != "HEAD" && !method.contains(char::is_lowercase);
    if has_one_path && has_one_method && decoded_host.is_none() {
        return Ok(readings);
    }
    let origins =
        decoded_host.map(|host| format!("http://{}", String::from_utf8_lossy(&host).trim_end_matches('.')));
    let origins = [origins, Some(head.uri.authority().map(|at| format!("http://{at}")).unwrap_or_default())];
    // Flask reads `post` as `POST`. Servers run the handler of `GET` for `HEAD`.
    let upper = Method::from_bytes(method.to_ascii_uppercase().as_bytes()).ok();
    let is_opened_for_head = routes[own].matching.method == Some(Method::HEAD);
    let get = (upper == Some(Method::HEAD) && !is_opened_for_head).then_some(&Method::GET);
    let methods = [Some(head.method), upper.as_ref().filter(|upper| *upper != head.method), get];
    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let lower = sent.to_ascii_lowercase().replace("%u00", "%");
    let (has_encoded_slash, may_have_parent) =
        (lower.contains("%2f"), lower.replace("%2e", ".").contains(".."));
    let has_plain_servers = core.limits[own].has_plain_servers;
    for ReadPath { path, has_dots, is_loose } in &paths(sent) {
        let (template, has_parent) = (routes[own].matching.path.as_ref(), *has_dots && may_have_parent);
        // A key like `a%2Fb` stays within its route, although nginx reads two segments.
        let is_within = template
            .is_none_or(|own| own.matches(path) || (!has_parent && own.spans(path, has_encoded_slash)));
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
                match key::routing_key_from(routes, RoutingHead { method, uri, ..head }, client) {
                    Ok(found) => (Some(found.route), found.hashed().to_vec()),
                    Err((_, route)) => (route, Vec::new()),
                };
            let is_open =
                route.is_some_and(|route| core.has_answer(route) || core.have_same_pool(own, route));
            // An earlier route takes its paths away from the own one.
            let has_left = !is_within || (method == head.method && route.is_some_and(|route| route < own));
            let may_have_other_pool = *has_dots && core.limits[own].by_key.is_some() && key != own_key;
            if has_plain_servers && !is_loose && ((has_left && !is_open) || may_have_other_pool) {
                return Err(Reason::NoRoute);
            }
            let is_other = |route: &usize| *has_dots || (*route, &key[..]) != (own, own_key);
            let Some(route) = route.filter(is_other) else { continue };
            let is_fallback = (is_within || *is_loose)
                && route != own
                && key::is_match(&routes[route], head.method, head.uri, host);
            // A route that responds to all other paths with 404 is the same as no route. Storage nodes split no key.
            let answer = core.front_door(Some(route)).and_then(|door| door.answer.as_ref());
            let is_missing = answer.is_some_and(|answer| answer.status == StatusCode::NOT_FOUND);
            let is_skipped = is_fallback && (is_missing || !has_plain_servers);
            if !is_skipped && !readings.iter().any(|known| (known.route, &known.uri) == (route, uri)) {
                let is_within = is_fallback || (route == own && !has_dots);
                readings.push(Reading { route, uri: uri.clone(), key, is_within });
            }
        }
    }
    Ok(readings)
}

/// A path as a server reads it, with only those bytes encoded that must be.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReadPath {
    path: String,
    /// Dot segments were resolved.
    has_dots: bool,
    /// Few servers read the path so, and usual requests would have no route.
    is_loose: bool,
}

fn paths(sent: &str) -> BTreeSet<ReadPath> {
    // Jetty 9 and IIS read `%u0061` as `%61`.
    let narrowed = Some(sent.replace("%u00", "%").replace("%U00", "%")).filter(|path| path != sent);
    let spellings = std::iter::once(sent).chain(narrowed.as_deref());
    let mut paths: BTreeSet<_> =
        spellings.flat_map(|path| READINGS.iter().map(|steps| read_path(path, steps))).collect();
    let loose = |read: &ReadPath| {
        let mut path = loosely(&read.path);
        // Servers of files read `/a/.` as `/a`.
        let is_slash_made =
            (read.has_dots && !sent.ends_with('/')) || sent.ends_with("%2F") || sent.ends_with("%2f");
        if path.len() > 1 && read.path.ends_with('/') && is_slash_made {
            path.pop();
        }
        (path != read.path).then_some(ReadPath { path, has_dots: read.has_dots, is_loose: true })
    };
    paths.extend(paths.iter().filter_map(loose).collect::<Vec<_>>());
    paths
}

/// Windows and Caddy drop the dots and spaces at the end of a name, and ignore case by Unicode. In Python, the pattern
/// of a route can leave a final line feed out.
fn loosely(path: &str) -> String {
    let path = LETTERS_LIKE_ASCII.iter().fold(path.to_owned(), |path, (from, to)| path.replace(from, to));
    let path = path.strip_suffix("%0A").unwrap_or(&path).replace("%20", " ");
    let names: Vec<&str> = path.split('/').map(|name| name.trim_end_matches(['.', ' '])).collect();
    names.join("/").replace(' ', "%20")
}

fn read_path(path: &str, steps: &[Step]) -> ReadPath {
    let (mut segments, mut has_dots): (Vec<&str>, _) = (path.split('/').skip(1).collect(), false);
    for step in steps {
        let split = |[upper, lower]: [&'static str; 2]| {
            segments
                .iter()
                .flat_map(|segment| segment.split(upper))
                .flat_map(|part| part.split(lower))
                .collect()
        };
        segments = match step {
            Step::Parameters => segments.iter().filter_map(|segment| segment.split(';').next()).collect(),
            Step::Semicolon => path.split(';').next().unwrap_or_default().split('/').skip(1).collect(),
            Step::EncodedSlashes => split(["%2F", "%2f"]),
            Step::Backslashes => split(["\\"; 2]),
            Step::EncodedBackslashes => split(["%5C", "%5c"]),
            Step::Authority => match segments.iter().position(|segment| !segment.is_empty()) {
                Some(host @ 1..) => segments.split_off(host + 1),
                _ => segments,
            },
            Step::EmptySegments => {
                let last = segments.pop();
                segments.into_iter().filter(|segment| !segment.is_empty()).chain(last).collect()
            }
            Step::Dots => resolve_dots(&segments, &mut has_dots),
        };
    }
    let mut text = String::with_capacity(path.len());
    for segment in segments {
        text.push('/');
        for byte in leniently_decoded(segment.as_bytes()) {
            _ = if is_literal_byte(byte) {
                text.write_char(byte.into())
            } else {
                write!(text, "%{byte:02X}")
            };
        }
    }
    ReadPath {
        path: if text.is_empty() { "/".to_owned() } else { text },
        has_dots,
        is_loose: steps.contains(&Step::Semicolon),
    }
}

/// *Source*: RFC 3986 §5.2.4. Sets `has_dots` if there was a dot segment.
fn resolve_dots<'p>(segments: &[&'p str], has_dots: &mut bool) -> Vec<&'p str> {
    let mut kept = Vec::new();
    for (position, segment) in segments.iter().enumerate() {
        match &leniently_decoded(segment.as_bytes())[..] {
            b"." => {}
            b".." => _ = kept.pop(),
            _ => {
                kept.push(*segment);
                continue;
            }
        }
        *has_dots = true;
        kept.extend((position + 1 == segments.len()).then_some(""));
    }
    kept
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn readings(path: &str) -> BTreeSet<String> {
        paths(path).into_iter().map(|read| read.path).collect()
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
            ("/o/a%5Cb\\..\\..\\admin", "/admin"),
            ("//u%5Cv@h/admin", "/admin"),
            ("/a%2Fb/../admin%2Fs", "/admin/s"),
            ("/adm%c4%b0n./log%20in.%20", "/admin/log%20in"),
            ("/f/key.txt%2F.", "/f/key.txt"),
            ("/login%0a", "/login"),
            ("/login;x/y", "/login"),
            ("/open/%u002e%u002E/%u0061", "/a"),
            ("/.%2Fadmin%2F%2F..%2Fs", "/admin/s"),
            ("//", "/"),
        ] {
            assert!(readings(path).contains(reading), "{path} has {:?}", readings(path));
        }
    }

    #[test]
    fn last_segment_without_a_name_keeps_the_slash_before_it() {
        assert!(
            ["/docs/;id=1", "/docs/%20", "/docs/..."].iter().all(|path| !readings(path).contains("/docs"))
        );
    }

    proptest! {
        #[test]
        fn path_that_is_not_ambiguous_has_one_reading(path in r"/[ab/.;\\%2eF:]{0,10}") {
            prop_assert!(is_ambiguous(&path) || READINGS.iter().all(|steps| read_path(&path, steps).path == path));
        }
    }
}
