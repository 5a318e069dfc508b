//! How common servers read a path: nginx reads `//a`, `/%61` and `/b/../a` as `/a`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use http::Uri;
use percent_encoding::percent_decode;
use ringway_choice::Reason;

use crate::routing::percent::leniently_decoded;
use crate::routing::template::{PathTemplate, is_literal_byte};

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

/// The steps of each server, in their order. docs/reference/access-rules.md has the same table.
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
const READINGS_OF_ESCAPES: [&[Step]; 2] = [&[], &[Step::EncodedSlashes]];

/// Letters that become ASCII when their case changes.
const LETTERS_LIKE_ASCII: [(&str, &str); 4] =
    [("%C4%B0", "i"), ("%C4%B1", "i"), ("%C5%BF", "s"), ("%E2%84%AA", "k")];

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
    let has_dot = |at: &str| at.starts_with("2e") || at.starts_with("2E") || at.starts_with(['u', 'U']);
    if !part.contains('.') && !part.split('%').skip(1).any(has_dot) {
        return false;
    }
    let part = narrowed(part);
    has_two_dots(&part) && leniently_decoded(part.as_bytes()).split(is_separator).any(is_parent)
}

/// The paths that servers make of one with the segments `.` or `..`. Empty for any other path.
pub(crate) fn with_resolved_dots(sent: &str) -> BTreeSet<String> {
    if !has_leading_dot(&narrowed(sent)) {
        return BTreeSet::new();
    }
    let resolved = paths(sent).into_iter().filter(|read| read.has_dots && !read.is_loose);
    resolved.map(|read| read.path).collect()
}

/// Whether a segment begins with a dot once the path is decoded.
fn has_leading_dot(path: &str) -> bool {
    let mut last = 0;
    percent_decode(path.as_bytes())
        .any(|byte| is_separator(&std::mem::replace(&mut last, byte)) && byte == b'.')
}

/// Whether a text has `..` once it is decoded.
fn has_two_dots(text: &str) -> bool {
    let mut last = 0;
    percent_decode(text.as_bytes()).any(|byte| std::mem::replace(&mut last, byte) == b'.' && byte == b'.')
}

/// The path as it is sent, and each of its readings.
pub(super) fn readings(sent: &str) -> Vec<ReadPath> {
    let as_sent = ReadPath {
        path: sent.to_owned(),
        has_dots: false,
        has_parent: false,
        has_host: false,
        is_loose: false,
    };
    if is_plain(sent) && is_encoded(sent) {
        return vec![as_sent];
    }
    let mut all = paths(sent);
    all.insert(as_sent);
    all.into_iter().collect()
}

/// A target with another path.
pub(super) fn with_path(uri: &Uri, path: &str) -> Result<Uri, Reason> {
    let origin = uri.authority().map(|at| format!("http://{at}")).unwrap_or_default();
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Uri::try_from([&origin, path, &query].concat()).map_err(|_| Reason::MalformedRequest)
}

impl ReadPath {
    /// Whether the reading still is a path of the template that `sent` matches. A key like `a%2Fb` stays within its
    /// route, although nginx reads two segments.
    pub(super) fn stays_within(&self, own: &PathTemplate, sent: &str) -> bool {
        let has_encoded_slash =
            || narrowed(sent).as_bytes().windows(3).any(|it| it.eq_ignore_ascii_case(b"%2F"));
        let spans = || own.spans(&self.path, has_encoded_slash()) || pattern_spans(own, sent, &self.path);
        own.matches(&self.path) || (!self.has_parent && spans())
    }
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
pub(crate) fn is_plain(path: &str) -> bool {
    !is_ambiguous(path) && !path.ends_with('.') && !path.contains("./")
}

/// Whether a path has no byte that its readings encode. A pattern with `%C3%B6` must also guard a raw `ö`.
pub(crate) fn is_encoded(path: &str) -> bool {
    path.bytes().all(|byte| byte == b'/' || is_literal_byte(byte))
}

fn is_separator(byte: &u8) -> bool {
    b"/\\".contains(byte)
}

/// Jetty 9 and IIS read `%u0061` as `%61`.
fn narrowed(path: &str) -> Cow<'_, str> {
    let has_wide_escape = path.as_bytes().windows(2).any(|pair| matches!(pair, [b'%', b'u' | b'U']));
    if has_wide_escape { path.replace("%u00", "%").replace("%U00", "%").into() } else { path.into() }
}

/// A path as a server reads it, with only those bytes encoded that must be.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadPath {
    pub(super) path: String,
    /// Dot segments were resolved.
    pub(super) has_dots: bool,
    /// One of them was `..`.
    pub(super) has_parent: bool,
    /// The first segment was taken for a host.
    pub(super) has_host: bool,
    /// Few servers read the path so, and usual requests would have no route.
    pub(super) is_loose: bool,
}

pub(super) fn paths(sent: &str) -> BTreeSet<ReadPath> {
    let stays_ambiguous = is_ambiguous(&String::from_utf8_lossy(&leniently_decoded(sent.as_bytes())));
    paths_by(if stays_ambiguous { &READINGS } else { &READINGS_OF_ESCAPES }, sent)
}

fn paths_by(readings: &[&[Step]], sent: &str) -> BTreeSet<ReadPath> {
    let narrowed = Some(narrowed(sent)).filter(|path| path != sent);
    let spellings = std::iter::once(sent).chain(narrowed.as_deref());
    let mut paths = BTreeSet::new();
    for path in spellings {
        paths.extend(readings.iter().map(|steps| read_path(path, steps)));
    }
    let loose = |read: &ReadPath| {
        let mut path = loosely(&read.path);
        // Servers of files read `/a/.` as `/a`.
        let is_slash_made =
            (read.has_dots && !sent.ends_with('/')) || sent.ends_with("%2F") || sent.ends_with("%2f");
        if path.len() > 1 && read.path.ends_with('/') && is_slash_made {
            path.pop();
        }
        (path != read.path).then_some(ReadPath { path, is_loose: true, ..*read })
    };
    paths.extend(paths.iter().filter_map(loose).collect::<Vec<_>>());
    paths
}

/// Windows and Caddy drop the dots and spaces at the end of a name, and ignore case by Unicode. In Python, the pattern
/// of a route can leave a final line feed out.
fn loosely(path: &str) -> String {
    let mut path = Cow::Borrowed(path);
    for (letter, ascii) in LETTERS_LIKE_ASCII {
        if path.contains(letter) {
            path = path.replace(letter, ascii).into();
        }
    }
    let mut loose = String::with_capacity(path.len());
    for mut name in path.strip_suffix("%0A").unwrap_or(&path).split('/').skip(1) {
        while let Some(shorter) = name.strip_suffix('.').or_else(|| name.strip_suffix("%20")) {
            name = shorter;
        }
        loose.push('/');
        loose.push_str(name);
    }
    loose
}

fn read_path(path: &str, steps: &[Step]) -> ReadPath {
    let mut segments: Vec<&str> = path.split('/').skip(1).collect();
    // Without a `;`, this reading is the first one again, and must not be judged twice.
    let is_loose = steps.contains(&Step::Semicolon) && path.contains(';');
    let mut read = ReadPath {
        path: String::with_capacity(path.len()),
        has_dots: false,
        has_parent: false,
        has_host: false,
        is_loose,
    };
    for step in steps {
        segments = match step {
            Step::Parameters => segments.iter().filter_map(|segment| segment.split(';').next()).collect(),
            Step::Semicolon => path.split(';').next().unwrap_or_default().split('/').skip(1).collect(),
            Step::EncodedSlashes => split_at(&segments, "%2F"),
            Step::Backslashes => split_at(&segments, "\\"),
            Step::EncodedBackslashes => split_at(&segments, "%5C"),
            Step::Authority => match segments.iter().position(|segment| !segment.is_empty()) {
                Some(host @ 1..) => {
                    read.has_host = true;
                    segments.split_off(host + 1)
                }
                _ => segments,
            },
            Step::EmptySegments => {
                let last = segments.pop();
                segments.into_iter().filter(|segment| !segment.is_empty()).chain(last).collect()
            }
            Step::Dots => resolve_dots(&segments, &mut read),
        };
    }
    let text = &mut read.path;
    for segment in segments {
        text.push('/');
        percent_decode(segment.as_bytes()).for_each(|byte| push_encoded(text, byte));
    }
    if text.is_empty() {
        text.push('/');
    }
    read
}

/// Splits each segment at an ASCII separator in either case. A search of `str` takes longer to set up than it saves.
fn split_at<'p>(segments: &[&'p str], separator: &str) -> Vec<&'p str> {
    let separator = separator.as_bytes();
    let mut parts = Vec::with_capacity(segments.len() + 1);
    for segment in segments {
        let mut start = 0;
        for (at, window) in segment.as_bytes().windows(separator.len()).enumerate() {
            if window[0] == separator[0] && window.eq_ignore_ascii_case(separator) {
                parts.push(&segment[start..at]);
                start = at + separator.len();
            }
        }
        parts.push(&segment[start..]);
    }
    parts
}

fn push_encoded(text: &mut String, byte: u8) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    if is_literal_byte(byte) {
        text.push(byte.into());
    } else {
        text.push('%');
        text.push(DIGITS[usize::from(byte >> 4)].into());
        text.push(DIGITS[usize::from(byte & 0xF)].into());
    }
}

/// *Source*: RFC 3986 §5.2.4. Notes in `read` which dot segments there were.
fn resolve_dots<'p>(segments: &[&'p str], read: &mut ReadPath) -> Vec<&'p str> {
    let mut kept = Vec::new();
    for (position, segment) in segments.iter().enumerate() {
        match &leniently_decoded(segment.as_bytes())[..] {
            b"." => {}
            b".." => {
                kept.pop();
                read.has_parent = true;
            }
            _ => {
                kept.push(*segment);
                continue;
            }
        }
        read.has_dots = true;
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
    fn path_with_escapes_has_each_reading_once() {
        let all: Vec<_> = paths("/files/a%20b%2Fc.txt").into_iter().map(|read| read.path).collect();
        assert_eq!(all, ["/files/a%20b%2Fc.txt", "/files/a%20b/c.txt"]);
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
        fn parent_segment_is_found_without_building_the_readings(path in r"/(a|/|\.|;|\\|%2[eEfF]|%5c|%u002e){0,8}") {
            let is_found = is_ambiguous(&path) && has_parent_segment(&path);
            prop_assert!(is_found || paths(&path).iter().all(|read| !read.has_parent));
        }

        #[test]
        fn path_that_is_not_ambiguous_has_one_reading(path in r"/[ab/.;\\%2eF:]{0,10}") {
            prop_assert!(is_ambiguous(&path) || READINGS.iter().all(|steps| read_path(&path, steps).path == path));
        }
    }
}
