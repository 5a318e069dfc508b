//! How common servers read a request. Routes compare the path as it is sent, while nginx reads `//a`, `/%61` and
//! `/b/../a` as `/a`. The request is forwarded unchanged, so the guards of every route that a reading reaches must hold.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use http::{Method, StatusCode, Uri};
use ringway_route::Reason;

use super::FrontDoor;
use crate::key::{self, KeySearch, RoutingHead, Sender};
use crate::matching::{self, Conditions, Routes};
use crate::options::RouteOptions;
use crate::percent::leniently_decoded;
use crate::rewrite::{GuardBehind, PathRewrite};
use crate::router_core::RouterCore;
use crate::template::{PathTemplate, is_literal_byte};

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

/// All readings of a path that is not [ambiguous](is_ambiguous) once it is decoded, such as `/a%20b%2Fc`. The other
/// steps find nothing to change in such a path.
const READINGS_OF_ESCAPES: [&[Step]; 3] = [&[], &[Step::EncodedSlashes], &[Step::Semicolon]];

/// Letters that become ASCII when their case changes.
const LETTERS_LIKE_ASCII: [(&str, &str); 4] =
    [("%C4%B0", "i"), ("%C4%B1", "i"), ("%C5%BF", "s"), ("%E2%84%AA", "k")];

/// A route that some server's reading of a request reaches.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(super) route: usize,
    /// The target as that server reads it.
    pub(super) uri: Uri,
    /// The hashed part of the key in that target. Empty if there is none.
    pub(super) key: Vec<u8>,
    /// The key is in the body, which has not been read.
    pub(super) awaits_body: bool,
    /// The path stays within the request's own route, so the headers of that route prevail.
    pub(super) is_within: bool,
    /// For a reading of the rewritten path: those guards of the route that apply.
    pub(crate) door: Option<Arc<FrontDoor>>,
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

/// Whether servers disagree about the segments of a path.
pub(crate) fn has_several_readings(path: &str) -> bool {
    !is_plain(path) && paths(path).into_iter().map(|read| read.path).collect::<BTreeSet<_>>().len() > 1
}

/// Whether some server finds a segment `..` in a path, or in a part of one.
pub(crate) fn has_parent_segment(part: &str) -> bool {
    let is_parent =
        |segment: &[u8]| segment.split(|byte| *byte == b';').next().map(<[u8]>::trim_ascii) == Some(b"..");
    part.contains(['.', '%'])
        && leniently_decoded(narrowed(part).as_bytes()).split(is_separator).any(is_parent)
}

/// The readings of a request that has this route, except those with the same route and key and without dot segments.
///
/// *Errors*: [`Reason::NoRoute`] if a reading leads to a path of the servers that no route opens.
pub(super) fn others(
    core: &RouterCore,
    head: RoutingHead<'_>,
    (own, own_key): (usize, &[u8]),
    sender: &Sender<'_>,
) -> Result<Vec<Reading>, Reason> {
    let (routes, host, sent) = (&core.options.routes, key::host(head), head.uri.path());
    let mut readings = match &core.limits[own].rewrite {
        Some(rewrite) => {
            behind_rewrite((core.routes(), own), (rewrite, &core.guards_behind[own]), head, sender)?
        }
        None => Vec::new(),
    };
    // A pattern with `%C3%B6` must also guard a raw `ö`.
    let is_encoded =
        || core.conditions.is_empty() || sent.bytes().all(|it| it == b'/' || is_literal_byte(it));
    let has_one_method = head.method != Method::HEAD && !head.method.as_str().contains(char::is_lowercase);
    if is_plain(sent) && is_encoded() && has_one_method && !host.is_some_and(is_ambiguous_host) {
        return Ok(readings);
    }
    let lower = sent.to_ascii_lowercase().replace("%u00", "%");
    let (has_encoded_slash, may_have_parent) =
        (lower.contains("%2f"), lower.replace("%2e", ".").contains(".."));
    let has_plain_servers = core.limits[own].has_plain_servers;
    for ReadPath { path, has_dots, is_loose } in &paths(sent) {
        let (template, has_parent) = (routes[own].matching.path.as_ref(), *has_dots && may_have_parent);
        // A key like `a%2Fb` stays within its route, although nginx reads two segments.
        let spans = |own: &PathTemplate| own.spans(path, has_encoded_slash) || pattern_spans(own, sent, path);
        let is_within = template.is_none_or(|own| own.matches(path) || (!has_parent && spans(own)));
        for (method, uri) in &request_lines(head, path, &routes[own])? {
            let (route, key, awaits_body) =
                route_of(core.routes(), RoutingHead { method, uri, ..head }, sender)?;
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
            let has_method =
                |it: &Conditions| it.of_policy.fit_request_line(head.method, head.uri) == Ok(true);
            let is_fallback = (is_within || *is_loose)
                && route != own
                && matching::is_match(&routes[route], head.method, head.uri, host)
                && core.conditions.get(route).is_none_or(has_method);
            // A route that responds to all other paths with 404 is the same as no route. Storage nodes split no key.
            let answer = core.front_door(Some(route)).and_then(|door| door.answer.as_ref());
            let is_missing = answer.is_some_and(|answer| answer.status == StatusCode::NOT_FOUND);
            let is_skipped = is_fallback && (is_missing || !has_plain_servers);
            if !is_skipped
                && !readings.iter().any(|it| it.door.is_none() && (it.route, &it.uri) == (route, uri))
            {
                let is_within = is_fallback || (route == own && !has_dots);
                readings.push(Reading { route, uri: uri.clone(), key, awaits_body, is_within, door: None });
            }
        }
    }
    Ok(readings)
}

/// The readings of the rewritten path that reach one of the [guards behind](crate::rewrite::guards_behind) the rewrite.
pub(crate) fn behind_rewrite(
    (routes, own): (Routes<'_>, usize),
    (rewrite, guards): (&PathRewrite, &[GuardBehind]),
    head: RoutingHead<'_>,
    sender: &Sender<'_>,
) -> Result<Vec<Reading>, Reason> {
    let (target, mut readings) = (rewrite.target(head.uri)?, Vec::new());
    let at_backend = LazyCell::new(|| {
        let sent = target.path();
        let read = if is_plain(sent) { [read_path(sent, &[])].into() } else { paths(sent) };
        read.into_iter().map(|read| read.path).chain([sent.to_owned()]).collect::<BTreeSet<_>>()
    });
    for guard in guards {
        for path in at_backend.iter().flat_map(|path| guard.client_paths(path)) {
            for (method, uri) in request_lines(head, &path, &routes.0[own])? {
                let head = RoutingHead { method: &method, uri: &uri, ..head };
                let alone = |at: usize| (&routes.0[at..=at], routes.1.get(at..=at).unwrap_or_default());
                if !guard.exceptions().any(|at| matching::first_match(alone(at), head, sender.port).is_ok())
                    && let (Some(_), key, awaits_body) = route_of(alone(guard.route), head, sender)?
                {
                    let door = Some(Arc::clone(&guard.door));
                    readings.push(Reading {
                        route: guard.route,
                        uri,
                        key,
                        awaits_body,
                        is_within: true,
                        door,
                    });
                }
            }
        }
    }
    Ok(readings)
}

/// The route of a reading, [`Reading::key`] and [`Reading::awaits_body`].
fn route_of(
    routes: Routes<'_>,
    head: RoutingHead<'_>,
    sender: &Sender<'_>,
) -> Result<(Option<usize>, Vec<u8>, bool), Reason> {
    match key::search(routes, head, sender) {
        Ok(KeySearch::Found(found)) => Ok((Some(found.route), found.hashed().to_vec(), false)),
        Ok(KeySearch::InBody { route }) => Ok((Some(route), Vec::new(), true)),
        Err((reason @ Reason::ValueTooLong, _)) => Err(reason),
        Err((_, route)) => Ok((route, Vec::new(), false)),
    }
}

/// The request with another path, in each reading of its method and its host.
fn request_lines(
    head: RoutingHead<'_>,
    path: &str,
    own: &RouteOptions,
) -> Result<Vec<(Method, Uri)>, Reason> {
    let decoded_host =
        key::host(head).filter(|host| is_ambiguous_host(host)).map(|it| leniently_decoded(it.as_bytes()));
    let origins =
        decoded_host.map(|host| format!("http://{}", String::from_utf8_lossy(&host).trim_end_matches('.')));
    let origins = [origins, Some(head.uri.authority().map(|at| format!("http://{at}")).unwrap_or_default())];
    // Flask reads `post` as `POST`. Servers run the handler of `GET` for `HEAD`.
    let upper = Method::from_bytes(head.method.as_str().to_ascii_uppercase().as_bytes()).ok();
    let is_opened_for_head = own.matching.method == Some(Method::HEAD);
    let get = (upper == Some(Method::HEAD) && !is_opened_for_head).then_some(Method::GET);
    let methods = [Some(head.method.clone()), upper.filter(|upper| upper != head.method), get];
    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut lines = Vec::new();
    for origin in origins.iter().flatten() {
        // The query is never left out, because a route may depend on it.
        let uri = Uri::try_from(format!("{origin}{path}{query}"));
        lines.extend(
            methods.iter().flatten().filter_map(|method| Some((method.clone(), uri.as_ref().ok()?.clone()))),
        );
        if uri.is_err() && Uri::try_from(format!("{origin}/")).is_ok() {
            return Err(Reason::MalformedRequest);
        }
    }
    Ok(lines)
}

/// [`PathTemplate::spans`] for a pattern, whose parts are unknown. The reading may differ from the sent path only in its
/// separators. The pattern must not depend on an empty segment or on an encoding, as `^/[^_]` does for `//_a` and `/%5Fa`.
fn pattern_spans(own: &PathTemplate, sent: &str, reading: &str) -> bool {
    let letters = |path: &str| leniently_decoded(path.as_bytes()).into_iter().filter(|it| !is_separator(it));
    own.has_pattern() && letters(sent).eq(letters(reading)) && {
        let path = read_path(sent, &[]).path.replace("%5C", "%2F");
        let segments: Vec<_> =
            path.split('/').map(|it| it.trim_start_matches("%2F").trim_end_matches("%2F")).collect();
        own.matches(&read_path(&segments.join("/"), &[Step::EmptySegments]).path)
    }
}

/// Whether all readings of a path have its segments.
fn is_plain(path: &str) -> bool {
    !is_ambiguous(path) && !path.ends_with('.') && !path.contains("./")
}

fn is_ambiguous_host(host: &str) -> bool {
    host.contains('%') || host.ends_with("..")
}

fn is_separator(byte: &u8) -> bool {
    b"/\\".contains(byte)
}

/// Jetty 9 and IIS read `%u0061` as `%61`.
fn narrowed(path: &str) -> String {
    path.replace("%u00", "%").replace("%U00", "%")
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
    let stays_ambiguous = is_ambiguous(&String::from_utf8_lossy(&leniently_decoded(sent.as_bytes())));
    paths_by(if stays_ambiguous { &READINGS } else { &READINGS_OF_ESCAPES }, sent)
}

fn paths_by(readings: &[&[Step]], sent: &str) -> BTreeSet<ReadPath> {
    let narrowed = Some(narrowed(sent)).filter(|path| path != sent);
    let spellings = std::iter::once(sent).chain(narrowed.as_deref());
    let mut paths: BTreeSet<_> =
        spellings.flat_map(|path| readings.iter().map(|steps| read_path(path, steps))).collect();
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

    #[test]
    fn skipped_steps_change_no_reading_of_any_short_path() {
        const PARTS: [&str; 16] = [
            "", "/", "a", ".", ";", "\\", "%", "%2F", "%2e", "%5c", "%3B", "%20", "%25", "%u002e", "2f",
            "%C4",
        ];
        for number in 0..PARTS.len().pow(3) {
            let middle = [0, 4, 8].map(|shift| PARTS[(number >> shift) % PARTS.len()]).concat();
            for path in [format!("/{middle}"), format!("/a{middle}/b")] {
                assert!(paths(&path) == paths_by(&READINGS, &path), "{path}");
            }
        }
    }

    proptest! {
        #[test]
        fn skipped_steps_change_no_reading(path in r"(/(a|ö|\.|%2[Ffe0]|%0A|%C4%B0|%[2-7][0-9A-F]){1,4}){1,4}/?") {
            prop_assert!(paths(&path) == paths_by(&READINGS, &path));
        }

        #[test]
        fn path_that_is_not_ambiguous_has_one_reading(path in r"/[ab/.;\\%2eF:]{0,10}") {
            prop_assert!(is_ambiguous(&path) || READINGS.iter().all(|steps| read_path(&path, steps).path == path));
        }
    }
}
