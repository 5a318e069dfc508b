//! Patterns that routes match: path templates and host patterns.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

use crate::percent::percent_decoded;

/// A suffix begins at one of the first dots of a segment. The bound keeps a segment of dots cheap.
const SUFFIX_DOTS_MAX: usize = 8;

/// Maximum number of segments in a path template.
pub const SEGMENTS_MAX: usize = 32;

/// A template of the *raw* path: `/kv/{key}`, `/blobs/{object...}`, `/tenants/{tenant}/**`.
///
/// `{name}` matches one segment, and `:name` means the same. At the end, `{name...}` matches the rest of the path,
/// and `/**` matches anything, even nothing. A named part also matches if it is empty, but an empty part is no key.
/// All other text must equal the path as the client sent it, byte by byte. Only text that clients may percent-encode
/// (`/Körbe`) is compared after decoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathTemplate {
    text: String,
    segments: Vec<Segment>,
    end: TemplateEnd,
    ignores_case: bool,
    ignores_final_slash: bool,
    ignores_suffix: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Segment {
    Literal(String),
    /// Text that clients may percent-encode in several ways, in decoded form.
    Decoded(Vec<u8>),
    Named(String),
}

/// What may follow the last segment.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplateEnd {
    Nothing,
    /// `/**`.
    Anything,
    /// `{name...}`.
    Named(String),
}

/// Why a string is not a path template or host pattern.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{template}`: {problem}")]
pub struct TemplateError {
    /// The refused string.
    pub template: String,
    /// What is wrong with it.
    pub problem: &'static str,
}

impl FromStr for PathTemplate {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        Self::read(text).map_err(|problem| TemplateError { template: text.to_owned(), problem })
    }
}

/// The supported placeholders, for templates in the syntax of another router.
const PLACEHOLDER_HELP: &str = "write `{name}` for one whole segment, `{name...}` at the end for the rest of the path, or `/**` for whatever follows";

/// Parses the text between `{` and `}`.
fn parse_name(name: &str) -> Result<String, &'static str> {
    let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
    if !name.is_empty() && name.bytes().all(is_name_byte) {
        return Ok(name.to_owned());
    }
    // `{id:[0-9]+}`, `{*path}`, `{path*}`.
    let has_foreign_syntax = name.contains([':', '*', '.', '=', '<', '?']);
    Err(if has_foreign_syntax {
        PLACEHOLDER_HELP
    } else {
        "a segment's name is made of letters, digits, `_` and `-`"
    })
}

fn parse_segment(segment: &str) -> Result<Segment, &'static str> {
    if let Some(name) = segment.strip_prefix('{').and_then(|s| s.strip_suffix('}')) {
        return parse_name(name).map(Segment::Named);
    }
    if let Some(name) = segment.strip_prefix(':').and_then(|name| parse_name(name).ok()) {
        return Ok(Segment::Named(name));
    }
    if segment.contains(['{', '}', '*', '<', '>']) {
        return Err(PLACEHOLDER_HELP);
    }
    if segment.contains(['?', '#']) {
        return Err("a path ends before `?` and `#`; a key in the query is `key: { query: NAME }`");
    }
    if segment.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("a path holds no space; clients send `%20`, so write that");
    }
    if segment.bytes().all(is_literal_byte) {
        return Ok(Segment::Literal(segment.to_owned()));
    }
    Ok(match percent_decoded(segment.as_bytes()) {
        Ok(decoded) => Segment::Decoded(decoded.into_owned()),
        // A `%` without two hexadecimal digits. Clients send it unchanged.
        Err(_) => Segment::Literal(segment.to_owned()),
    })
}

impl Segment {
    fn name(&self) -> Option<&str> {
        match self {
            Self::Named(name) => Some(name),
            Self::Literal(_) | Self::Decoded(_) => None,
        }
    }

    /// Whether this segment matches every text that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        matches!(self, Self::Named(_)) || self == other
    }
}

impl PathTemplate {
    fn read(text: &str) -> Result<Self, &'static str> {
        let rest = text.strip_prefix('/').ok_or("it does not start with `/`")?;
        let (rest, end) = Self::read_end(rest)?;
        let mut segments = Vec::new();
        if let Some(rest) = rest {
            for segment in rest.split('/') {
                segments.push(parse_segment(segment)?);
            }
        }
        if segments.len() > SEGMENTS_MAX {
            return Err("it has more than 32 segments");
        }
        let template = Self {
            text: text.to_owned(),
            segments,
            end,
            ignores_case: false,
            ignores_final_slash: false,
            ignores_suffix: false,
        };
        let names: Vec<_> = template.names_in_order().collect();
        if (1..names.len()).any(|i| names[..i].contains(&names[i])) {
            return Err("two segments have the same name");
        }
        Ok(template)
    }

    /// Splits `**` or `{name...}` off the end. `None`: there is no segment before it.
    fn read_end(rest: &str) -> Result<(Option<&str>, TemplateEnd), &'static str> {
        let (before, last) = match rest.rsplit_once('/') {
            Some((before, last)) => (Some(before), last),
            None => (None, rest),
        };
        if last == "**" {
            return Ok((before, TemplateEnd::Anything));
        }
        match last.strip_prefix('{').and_then(|last| last.strip_suffix("...}")) {
            Some(name) => Ok((before, TemplateEnd::Named(parse_name(name)?))),
            None => Ok((Some(rest), TemplateEnd::Nothing)),
        }
    }

    /// The same template, whose text matches ASCII letters in either case.
    #[must_use]
    pub fn ignoring_case(self) -> Self {
        Self { ignores_case: true, ..self }
    }

    /// The same template, which matches a path with and without a final `/`.
    #[must_use]
    pub fn ignoring_final_slash(mut self) -> Self {
        if self.end == TemplateEnd::Nothing && self.segments.len() > 1 {
            self.segments.pop_if(|last| *last == Segment::Literal(String::new()));
        }
        Self { ignores_final_slash: true, ..self }
    }

    /// The same template, which also matches a path with a suffix like `.json`, or with a final `/`.
    #[must_use]
    pub fn ignoring_suffix(self) -> Self {
        Self { ignores_suffix: true, ..self.ignoring_final_slash() }
    }

    fn names_in_order(&self) -> impl Iterator<Item = &str> {
        let rest = if let TemplateEnd::Named(name) = &self.end { Some(name.as_str()) } else { None };
        self.segments.iter().filter_map(Segment::name).chain(rest)
    }

    /// Whether a segment, or the rest of the path, has this name.
    #[must_use]
    pub fn names(&self, segment: &str) -> bool {
        self.names_in_order().any(|name| name == segment)
    }

    /// Whether this template matches every path that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let (segments, other_segments) = (&self.segments, &other.segments);
        let covers_segments =
            segments.iter().zip(other_segments).all(|(segment, other)| segment.covers(other));
        let has_more_segments = other_segments.len() > segments.len();
        let covers_end = match (&self.end, &other.end) {
            (TemplateEnd::Nothing, TemplateEnd::Nothing) => segments.len() == other_segments.len(),
            (TemplateEnd::Nothing, _) => false,
            (TemplateEnd::Anything, _) => other_segments.len() >= segments.len(),
            // `/kv/{name...}` matches `/kv/` but not `/kv`, while `/kv/**` matches both.
            (TemplateEnd::Named(_), TemplateEnd::Named(_)) => other_segments.len() >= segments.len(),
            (TemplateEnd::Named(_), _) => has_more_segments,
        };
        let is_as_wide = (self.ignores_case || !other.ignores_case)
            && (self.ignores_final_slash || !other.ignores_final_slash)
            && (self.ignores_suffix || !other.ignores_suffix);
        covers_segments
            && covers_end
            && (is_as_wide || (segments.is_empty() && self.end != TemplateEnd::Nothing))
    }

    /// Whether the template matches the raw path.
    ///
    /// *Cost*: one pass over the path. Allocates only to compare percent-encoded text.
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        self.match_segments(path, |_, _| {})
    }

    /// The raw text of the named part, or `Some(None)` if no part has this name. `None` if the path does not match.
    #[inline]
    pub(crate) fn match_capture<'p>(&self, path: &'p str, name: &str) -> Option<Option<&'p str>> {
        let mut captured = None;
        let is_match = self.match_segments(path, |segment, text| {
            if segment == name {
                captured = Some(text);
            }
        });
        is_match.then_some(captured)
    }

    /// The raw text of a named part, if the path matches.
    #[must_use]
    pub fn capture<'p>(&self, path: &'p str, name: &str) -> Option<&'p str> {
        self.match_capture(path, name).flatten()
    }

    fn match_segments<'p>(&self, path: &'p str, mut on_named: impl FnMut(&str, &'p str)) -> bool {
        let Some(mut rest) = path.strip_prefix('/').map(Some) else { return false };
        for segment in &self.segments {
            let Some(remaining) = rest else { return false };
            // Compares bytes: segments are short, and `str::find` takes longer to set up than it saves.
            let (text, after) = match remaining.bytes().position(|byte| byte == b'/') {
                Some(at) => (&remaining[..at], Some(&remaining[at + 1..])),
                None => (remaining, None),
            };
            match segment {
                Segment::Literal(literal) if literal == text => {}
                // An empty segment matches, too. The route then reports that the key is missing.
                Segment::Named(name) => on_named(name, text),
                Segment::Literal(_) if !self.ignores_case && !self.ignores_suffix => return false,
                _ if self.is_spelling_of(segment, text) => {}
                _ if after.is_none_or(str::is_empty) && self.has_suffix_after(segment, text) => {}
                _ => return false,
            }
            rest = after;
        }
        match (&self.end, rest) {
            (TemplateEnd::Nothing, rest) => {
                rest.is_none_or(|rest| self.ignores_final_slash && rest.is_empty())
            }
            (TemplateEnd::Anything, _) => true,
            (TemplateEnd::Named(name), Some(rest)) => {
                on_named(name, rest);
                true
            }
            (TemplateEnd::Named(name), None) => {
                on_named(name, "");
                self.ignores_final_slash
            }
        }
    }

    /// Whether the template would match if each named segment could take several segments, as after the decoding of `a%2Fb`.
    /// `may_vanish`: or none, as after that of `%2F`.
    #[cold]
    pub(crate) fn spans(&self, path: &str, may_vanish: bool) -> bool {
        let path = path.strip_suffix('/').filter(|_| self.ignores_final_slash).unwrap_or(path);
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        // Whether the segments so far can take this many parts.
        let mut can_take: Vec<bool> = (0..=parts.len()).map(|count| count == 0).collect();
        for segment in &self.segments {
            let fewest = can_take.iter().position(|can| *can).unwrap_or(parts.len());
            let could_take_any = can_take[fewest];
            let takes = |last: usize| match segment {
                Segment::Named(_) => last >= fewest,
                _ => {
                    can_take[last]
                        && (self.is_spelling_of(segment, parts[last])
                            || self.has_suffix_after(segment, parts[last]))
                }
            };
            can_take = std::iter::once(false).chain((0..parts.len()).map(takes)).collect();
            can_take[fewest] |= may_vanish && could_take_any && matches!(segment, Segment::Named(_));
        }
        if self.end == TemplateEnd::Nothing { can_take[parts.len()] } else { can_take.contains(&true) }
    }

    #[cold]
    fn has_suffix_after(&self, segment: &Segment, text: &str) -> bool {
        self.ignores_suffix
            && text
                .match_indices('.')
                .take(SUFFIX_DOTS_MAX)
                .any(|(at, _)| self.is_spelling_of(segment, &text[..at]))
    }

    #[cold]
    fn is_spelling_of(&self, segment: &Segment, text: &str) -> bool {
        let is_same =
            |own: &[u8], text: &[u8]| own == text || (self.ignores_case && own.eq_ignore_ascii_case(text));
        match segment {
            Segment::Literal(literal) => is_same(literal.as_bytes(), text.as_bytes()),
            Segment::Decoded(decoded) => {
                percent_decoded(text.as_bytes()).is_ok_and(|text| is_same(decoded, &text))
            }
            Segment::Named(_) => true,
        }
    }
}

/// Whether clients send this byte in a path without encoding it (RFC 3986 §3.3).
pub(crate) fn is_literal_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@".contains(&byte)
}

impl fmt::Display for PathTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A host name, or `*.suffix` for all names below the suffix. Case and port are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPattern {
    /// Begins with a dot if `is_wildcard` is set.
    name: String,
    is_wildcard: bool,
}

impl FromStr for HostPattern {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        let error = |problem| Err(TemplateError { template: text.to_owned(), problem });
        let (name, is_wildcard) = match text.strip_prefix('*') {
            Some(suffix) if suffix.len() > 1 && suffix.starts_with('.') => (suffix, true),
            Some(_) => return error("a pattern of hosts is `*.` and a name"),
            None => (text, false),
        };
        // `shop.example.` is the same host as `shop.example`.
        let name = name.strip_suffix('.').unwrap_or(name);
        let is_host_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
        let is_ip_literal = name.starts_with('[') && name.ends_with(']');
        if !name.is_ascii() {
            return error("clients send a host with non-ASCII letters in its `xn--` form, so write that");
        }
        if name.is_empty() || !(is_ip_literal || name.bytes().all(is_host_byte)) {
            return error("a host is letters, digits, `-`, `_` and `.`, without a port");
        }
        Ok(Self { name: name.to_ascii_lowercase(), is_wildcard })
    }
}

impl HostPattern {
    /// Whether this pattern matches every host that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (self.is_wildcard, other.is_wildcard) {
            (false, true) => false,
            (true, true) => other.name.ends_with(&self.name),
            _ => self.matches(&other.name),
        }
    }

    /// Whether the pattern matches a host without a port. A final dot is ignored.
    #[must_use]
    pub fn matches(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        if !self.is_wildcard {
            return host.eq_ignore_ascii_case(&self.name);
        }
        let Some(start) = host.len().checked_sub(self.name.len()) else { return false };
        start > 0 && host.is_char_boundary(start) && host[start..].eq_ignore_ascii_case(&self.name)
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_wildcard { "*" } else { "" }, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(text: &str) -> PathTemplate {
        text.parse().unwrap()
    }

    #[test]
    fn path_template_must_match_the_whole_path() {
        let table = [
            ("/kv/{key}", "/kv/a", true),
            ("/kv/{key}", "/kv/a%2Fb", true),
            ("/kv/{key}", "/kv/", true),
            ("/kv/{key}", "/kv", false),
            ("/kv/{key}", "/kv/a/", false),
            ("/kv/{key}", "/kv/a/b", false),
            ("/kv/{key}", "//kv/a", false),
            ("/kv/{key}", "/%6bv/a", false),
            ("/", "/", true),
            ("/", "/a", false),
            ("/**", "/", true),
            ("/**", "/a/b", true),
            ("/t/{id}/**", "/t/7", true),
            ("/t/{id}/**", "/t/7/x/y", true),
            ("/t/{id}/**", "/t//x", true),
            ("/t/{id}/items", "/t/7/items", true),
            ("/t/{id}/items", "/t/7/item", false),
            ("/kv/{key}", "*", false),
        ];
        for (pattern, path, expected) in table {
            assert_eq!(template(pattern).matches(path), expected, "{pattern} {path}");
        }
    }

    #[test]
    fn path_template_can_ignore_case_and_a_final_slash() {
        for pattern in ["/Login/{step}", "/login/{step}/"] {
            let loose = template(pattern).ignoring_case().ignoring_final_slash();
            assert_eq!(["/login/Ab", "/LOGIN/Ab/"].map(|path| loose.capture(path, "step")), [Some("Ab"); 2]);
            assert!(!loose.matches("/login/a//") && !loose.matches("/logins/a"), "{pattern}");
            assert!(!template(pattern).covers(&loose) && template("/**").covers(&loose), "{pattern}");
        }
    }

    #[test]
    fn named_segment_spans_several_segments_and_text_does_not() {
        let files = template("/projects/{id}/files");
        assert!(files.spans("/projects/a/b/files", false) && files.spans("/projects/a/files/files", false));
        assert!(
            !files.spans("/projects/files", false)
                && !files.spans("/projects/a/files/b", false)
                && !files.spans("/a/files", false)
        );
    }

    #[test]
    fn path_template_captures_segments_without_decoding() {
        assert_eq!(template("/kv/{key}").capture("/kv/a%2Fb", "key"), Some("a%2Fb"));
        assert_eq!(template("/t/{id}/{item}").capture("/t/7/x", "id"), Some("7"));
        assert_eq!(template("/t/{id}/{item}").capture("/t/7/x", "item"), Some("x"));
        assert_eq!(template("/kv/{key}").capture("/kv/a/b", "key"), None, "the rest must fit too");
    }

    #[test]
    fn template_segment_with_ellipsis_captures_the_rest_of_the_path() {
        let blobs = template("/blobs/{object...}");
        let table = [
            ("/blobs/a", Some("a")),
            ("/blobs/a/b%2Fc/", Some("a/b%2Fc/")),
            ("/blobs/", Some("")),
            ("/blobs", None),
            ("/blob/a", None),
        ];
        for (path, rest) in table {
            assert_eq!(
                (blobs.capture(path, "object"), blobs.matches(path)),
                (rest, rest.is_some()),
                "{path}"
            );
        }
        assert!(blobs.names("object") && !blobs.names("objects"));
        assert_eq!(template("/{all...}").capture("/a/b", "all"), Some("a/b"));
        let two = template("/{bucket}/{object...}");
        assert_eq!(
            (two.capture("/b/o/p", "bucket"), two.capture("/b/o/p", "object")),
            (Some("b"), Some("o/p"))
        );
    }

    #[test]
    fn path_template_matches_raw_and_percent_encoded_paths() {
        for (pattern, path) in [
            ("/Körbe/{key}", "/K%C3%B6rbe/a"),
            ("/Körbe/{key}", "/K%c3%b6rbe/a"),
            ("/Körbe/{key}", "/Körbe/a"),
            ("/K%C3%B6rbe/{key}", "/K%c3%b6rbe/a"),
            ("/a%20b/{key}", "/a%20b/a"),
            ("/a|b/{key}", "/a%7Cb/a"),
            ("/cart/:key", "/cart/a"),
        ] {
            assert_eq!(template(pattern).capture(path, "key"), Some("a"), "{pattern} {path}");
        }
        assert!(!template("/Körbe/{key}").matches("/Korbe/a"));
        assert!(template("/v1/carts:batch").matches("/v1/carts:batch"), "a colon elsewhere is a colon");
    }

    #[test]
    fn route_pattern_covers_another_if_it_matches_all_its_paths_or_hosts() {
        let table = [
            ("/kv/{key}", "/kv/{id}", true),
            ("/kv/{key}", "/kv/list", true),
            ("/kv/list", "/kv/{key}", false),
            ("/kv/{key}", "/kv/{a}/{b}", false),
            ("/kv/{a}/{b}", "/kv/{key}", false),
            ("/**", "/kv/{key}", true),
            ("/kv/**", "/kv", true),
            ("/kv/{key}", "/kv/**", false),
            ("/kv/{key...}", "/kv/{a}/{b}", true),
            ("/kv/{key...}", "/kv", false),
            ("/kv/{key...}", "/kv/**", false),
            ("/kv/{key...}", "/kv/{rest...}", true),
            ("/Körbe/{key}", "/K%C3%B6rbe/{key}", true),
        ];
        for (wide, narrow, expected) in table {
            assert_eq!(template(wide).covers(&template(narrow)), expected, "{wide} {narrow}");
        }
        let host = |text: &str| text.parse::<HostPattern>().unwrap();
        for (wide, narrow, expected) in [
            ("*.example", "shop.example", true),
            ("*.example", "*.shop.example", true),
            ("*.shop.example", "*.example", false),
            ("shop.example", "*.example", false),
            ("shop.example", "SHOP.example.", true),
            ("*.example", "example", false),
        ] {
            assert_eq!(host(wide).covers(&host(narrow)), expected, "{wide} {narrow}");
        }
    }

    #[test]
    fn malformed_path_templates_are_refused() {
        for bad in ["", "kv", "/kv/{}", "/{a}/{a}", "/{a}/{a...}", "/a?b", "/{a b}", "/a b", "/a/{}..."] {
            assert!(bad.parse::<PathTemplate>().is_err(), "{bad}");
        }
        for other_form in [
            "/kv/{a}b",
            "/a**",
            "/**/b",
            "/{id:[0-9]+}",
            "/{*rest}",
            "/{rest*}",
            "/files/*",
            "/<id>",
            "/{a...}/b",
            "/files/*path",
        ] {
            assert_eq!(
                other_form.parse::<PathTemplate>().unwrap_err().problem,
                PLACEHOLDER_HELP,
                "{other_form}"
            );
        }
    }

    #[test]
    fn wildcard_host_pattern_matches_all_subdomains_but_not_the_domain_itself() {
        let exact: HostPattern = "Shop.Example".parse().unwrap();
        assert!(exact.matches("shop.example") && exact.matches("SHOP.example"));
        assert!(!exact.matches("a.shop.example"));
        let below: HostPattern = "*.example".parse().unwrap();
        assert!(below.matches("a.example") && below.matches("a.b.EXAMPLE"));
        assert!(!below.matches("example") && !below.matches(".example") && !below.matches("xexample"));
        assert!(!below.matches("é.exampl"));
        let dotted: HostPattern = "shop.example.".parse().unwrap();
        assert!(dotted.matches("shop.example"));
        for bad in ["", "*", "*.", "*x", "a:80", "a/b", "köln.example", "."] {
            assert!(bad.parse::<HostPattern>().is_err(), "{bad}");
        }
    }
}
