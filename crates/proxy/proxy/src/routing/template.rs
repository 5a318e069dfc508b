//! The paths and hosts that routes match.

mod host;
mod path_set;
mod segments;

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

pub use self::host::HostPattern;
pub(crate) use self::path_set::PathSet;
use self::segments::Template;
use crate::routing::pattern::{Pattern, PatternError};
use crate::routing::percent::leniently_decoded;

/// Maximum number of segments in a path template.
pub(crate) const SEGMENTS_MAX: usize = 32;

/// Stands for a client's text in an example of a path.
pub(crate) const ANY_SEGMENT: &str = "ANY";

/// A template of the *raw* path: `/kv/{key}`, `/blobs/{object...}`, `/tenants/{tenant}/**`.
///
/// `{name}` matches one segment, and `:name` means the same. At the end, `{name...}` matches the rest of the path,
/// and `/**` matches anything, even nothing. A named part also matches if it is empty, but an empty part is no key.
/// All other text must equal the path as the client sent it, byte by byte. Only text that clients may percent-encode
/// (`/Körbe`) is compared after decoding.
///
/// [`Self::pattern`] takes a regular expression instead, and [`Self::or`] makes a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathTemplate {
    templates: Vec<Template>,
    patterns: Vec<Pattern>,
    /// A path for each pattern.
    pattern_examples: Vec<String>,
}

/// What a segment of every matching path has, once it is decoded. Its case may differ.
pub(crate) enum RequiredSegment {
    Any,
    Text(Vec<u8>),
    /// The text, which a dot and a suffix may follow.
    TextWithAnySuffix(Vec<u8>),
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
        let template =
            Template::read(text).map_err(|problem| TemplateError { template: text.to_owned(), problem })?;
        Ok(Self { templates: vec![template], patterns: Vec::new(), pattern_examples: Vec::new() })
    }
}

impl PathTemplate {
    /// A regular expression over the raw path. Its named groups are the named parts.
    ///
    /// # Errors
    /// The expression is invalid or too large, or no path matches it.
    pub fn pattern(text: &str, ignores_case: bool) -> Result<Self, PatternError> {
        let problem = if text.starts_with('~') {
            "leave nginx's `~` out, and write `ignore_case: true` for `~*`"
        } else if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            "a pattern sees the path as sent, so write `%20` for a space and `%C3%B6` for `ö`"
        } else {
            let pattern = Pattern::new(text, ignores_case)?;
            if let Some(path) = pattern.shortest_path() {
                return Ok(Self {
                    templates: Vec::new(),
                    patterns: vec![pattern],
                    pattern_examples: vec![path],
                });
            }
            "no path matches: a path begins with `/`, and has no query"
        };
        Err(PatternError(problem.to_owned()))
    }

    /// Matches the paths of both. The named parts come from the first template that matches, or else the first pattern.
    #[must_use]
    pub fn or(mut self, other: Self) -> Self {
        self.templates.extend(other.templates);
        self.patterns.extend(other.patterns);
        self.pattern_examples.extend(other.pattern_examples);
        self
    }

    /// The same template, whose text matches ASCII letters in either case. Patterns stay as they are.
    #[must_use]
    pub fn ignoring_case(mut self) -> Self {
        self.templates.iter_mut().for_each(|template| template.ignores_case = true);
        self
    }

    /// The same template, which matches a path with and without a final `/`.
    #[must_use]
    pub fn ignoring_final_slash(mut self) -> Self {
        self.templates.iter_mut().for_each(Template::ignore_final_slash);
        self
    }

    /// The same template, which also matches a path with a suffix like `.json`, or with a final `/`.
    #[must_use]
    pub fn ignoring_suffix(mut self) -> Self {
        self.templates.iter_mut().for_each(|template| template.ignores_suffix = true);
        self.ignoring_final_slash()
    }

    /// The paths that a guard in a route with this template is for.
    pub(crate) fn for_guard(self) -> Self {
        self.with_decoded_slashes().ignoring_case().ignoring_final_slash()
    }

    /// The same template, which ignores neither case nor a final `/`.
    pub(crate) fn in_one_spelling(mut self) -> Self {
        for template in &mut self.templates {
            template.ignores_case = false;
            template.ignores_final_slash = false;
        }
        self
    }

    /// The same template, which also matches `/` where its text has `%2F`. Many servers read both as one path.
    pub(crate) fn with_decoded_slashes(mut self) -> Self {
        let decoded = Vec::from_iter(self.templates.iter().filter_map(Template::with_decoded_slashes));
        self.templates.extend(decoded);
        self
    }

    /// Whether this is or has a regular expression.
    #[must_use]
    pub fn has_pattern(&self) -> bool {
        !self.patterns.is_empty()
    }

    /// Whether a part of every matching path has this name.
    #[must_use]
    pub fn names(&self, segment: &str) -> bool {
        self.templates.iter().all(|it| it.names(segment))
            && self.patterns.iter().all(|it| it.group_names().any(|name| name == segment))
    }

    /// Whether this name stands for the rest of a path, as in `{name...}`.
    #[must_use]
    pub fn names_rest(&self, name: &str) -> bool {
        self.templates.iter().any(|template| template.names_rest(name))
    }

    /// The names in all entries.
    pub(crate) fn part_names(&self) -> impl Iterator<Item = &str> {
        self.templates
            .iter()
            .flat_map(Template::names_in_order)
            .chain(self.patterns.iter().flat_map(Pattern::group_names))
    }

    /// Whether this template matches every path that `other` matches. Of a pattern, only the fixed prefix is known.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let takes_all = |pattern: &Pattern| {
            let path = format!("/{}{ANY_SEGMENT}", pattern.prefix().trim_start_matches('/'));
            self.templates.iter().any(|own| own.has_open_end() && own.matches(&path))
        };
        other.templates.iter().all(|other| self.templates.iter().any(|own| own.covers(other)))
            && other.patterns.iter().all(|other| takes_all(other) || self.patterns.contains(other))
    }

    /// Whether the template matches the raw path.
    ///
    /// *Cost*: one pass over the path for each entry. Allocates only to compare percent-encoded text.
    #[inline]
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        self.templates.iter().any(|it| it.matches(path)) || self.matching_pattern(path).is_some()
    }

    /// The raw text of the named part, or `Some(None)` if no part has this name. `None` if the path does not match.
    #[inline]
    pub(crate) fn match_capture<'p>(&self, path: &'p str, name: &str) -> Option<Option<&'p str>> {
        let in_template = self.templates.iter().find_map(|it| it.match_capture(path, name));
        in_template.or_else(|| Some(self.matching_pattern(path)?.group(path, name)))
    }

    /// The raw text of a named part, if the path matches.
    #[must_use]
    pub fn capture<'p>(&self, path: &'p str, name: &str) -> Option<&'p str> {
        self.match_capture(path, name).flatten()
    }

    /// The text of the template or pattern that matches a path.
    pub(crate) fn entry_for(&self, path: &str) -> Option<String> {
        let template = self.templates.iter().find(|it| it.matches(path)).map(|it| it.text.clone());
        template.or_else(|| self.matching_pattern(path).map(Pattern::to_string))
    }

    #[inline]
    fn matching_pattern(&self, path: &str) -> Option<&Pattern> {
        self.patterns.iter().find(|it| it.matches(path.as_bytes()))
    }

    /// [`Template::spans`].
    pub(crate) fn spans(&self, path: &str, may_vanish: bool) -> bool {
        self.templates.iter().any(|it| it.spans(path, may_vanish))
    }

    /// [`Template::example`] of each template, and a fixed path for each pattern.
    pub(crate) fn examples<'v>(&self, value: &dyn Fn(&str) -> Option<&'v str>) -> Vec<String> {
        self.templates
            .iter()
            .map(|it| it.example(value))
            .chain(self.pattern_examples.iter().cloned())
            .collect()
    }

    /// The settings of a `match` that give this template, like `path: '/a/**'`.
    pub(crate) fn settings(&self) -> Vec<String> {
        let Some(first) = self.templates.first() else {
            let mut settings = vec![format!("pattern: {}", yaml_texts(&self.patterns))];
            if self.patterns.iter().any(Pattern::ignores_case) {
                settings.push("ignore_case: true".to_owned());
            }
            return settings;
        };
        let mut settings = vec![format!("path: {}", yaml_texts(self.templates.iter().map(|it| &it.text)))];
        for (name, is_set) in [
            ("ignore_case", first.ignores_case),
            ("ignore_final_slash", first.ignores_final_slash),
            ("ignore_suffix", first.ignores_suffix),
        ] {
            if is_set {
                settings.push(format!("{name}: true"));
            }
        }
        settings
    }

    /// For each entry, the segments with which all its paths begin. Of a pattern, only the fixed prefix is known.
    pub(crate) fn required_segments(&self) -> impl Iterator<Item = Vec<RequiredSegment>> {
        let of_pattern = |pattern: &Pattern| {
            let (whole_segments, _) = pattern.prefix().rsplit_once('/').unwrap_or_default();
            let texts = whole_segments.split('/').skip(1).take(SEGMENTS_MAX);
            texts.map(|text| RequiredSegment::Text(leniently_decoded(text.as_bytes()))).collect()
        };
        self.templates.iter().map(Template::required_segments).chain(self.patterns.iter().map(of_pattern))
    }

    /// `false` if no path with this beginning matches.
    pub(crate) fn may_begin_with(&self, beginning: &str) -> bool {
        self.templates.iter().any(|it| it.may_begin_with(beginning))
            || self.patterns.iter().any(|it| it.may_begin_with(beginning.as_bytes()))
    }
}

/// One text in the quotes of YAML, or a list of several.
pub(crate) fn yaml_texts(texts: impl IntoIterator<Item = impl ToString>) -> String {
    let quoted: Vec<_> =
        texts.into_iter().map(|text| format!("'{}'", text.to_string().replace('\'', "''"))).collect();
    match &quoted[..] {
        [one] => one.clone(),
        several => format!("[{}]", several.join(", ")),
    }
}

/// Whether clients send this byte in a path without encoding it (RFC 3986 §3.3).
pub(crate) fn is_literal_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@".contains(&byte)
}

/// The entries of a list are separated by spaces, which no entry has.
impl fmt::Display for PathTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let templates = self.templates.iter().map(|it| it.text.clone());
        f.write_str(
            &templates.chain(self.patterns.iter().map(Pattern::to_string)).collect::<Vec<_>>().join(" "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::segments::PLACEHOLDER_HELP;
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
    fn path_template_covers_a_pattern_below_its_prefix() {
        let covers = |pattern| template("/a/**").covers(&PathTemplate::pattern(pattern, false).unwrap());
        assert_eq!(["^/a/admin", "^/a/.*x$", "^/a", "/a/admin"].map(covers), [true, true, false, false]);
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
