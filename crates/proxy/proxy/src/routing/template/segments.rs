//! One path template, which is compared segment by segment.

use super::{ANY_SEGMENT, RequiredSegment, SEGMENTS_MAX, is_literal_byte};
use crate::routing::percent::{leniently_decoded, percent_decoded};

/// A suffix begins at one of the first dots of a segment. The bound keeps a segment of dots cheap.
const SUFFIX_DOTS_MAX: usize = 8;

/// A template in the syntax of [`PathTemplate`](super::PathTemplate).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template {
    pub(super) text: String,
    segments: Vec<Segment>,
    end: TemplateEnd,
    pub(super) ignores_case: bool,
    pub(super) ignores_final_slash: bool,
    pub(super) ignores_suffix: bool,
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

/// The supported placeholders, for templates in the syntax of another router.
pub(super) const PLACEHOLDER_HELP: &str = "write `{name}` for one whole segment, `{name...}` at the end for the rest of the path, or `/**` for whatever follows";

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

    fn to_regex(&self) -> String {
        let spellings = |byte: &u8| match byte {
            b'/' | b'%' => format!("%(?i:{byte:02X})"),
            _ => format!(r"(?:\x{byte:02X}|%(?i:{byte:02X}))"),
        };
        match self {
            Self::Named(_) => "[^/]*".to_owned(),
            Self::Literal(text) => {
                text.bytes().map(|byte| format!(r"\x{byte:02X}")).collect::<Vec<_>>().concat()
            }
            Self::Decoded(bytes) => bytes.iter().map(spellings).collect(),
        }
    }

    /// Whether this segment matches every text that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        matches!(self, Self::Named(_)) || self == other
    }
}

impl Template {
    pub(super) fn read(text: &str) -> Result<Self, &'static str> {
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

    /// `None` if the text has no `%2F`.
    pub(super) fn with_decoded_slashes(&self) -> Option<Self> {
        let text = self.text.replace("%2F", "/").replace("%2f", "/");
        if text == self.text {
            return None;
        }
        let mut decoded = Self::read(&text).ok()?;
        decoded.ignores_case = self.ignores_case;
        decoded.ignores_suffix = self.ignores_suffix;
        if self.ignores_final_slash {
            decoded.ignore_final_slash();
        }
        Some(decoded)
    }

    pub(super) fn ignore_final_slash(&mut self) {
        if self.end == TemplateEnd::Nothing && self.segments.len() > 1 {
            self.segments.pop_if(|last| *last == Segment::Literal(String::new()));
        }
        self.ignores_final_slash = true;
    }

    pub(super) fn has_open_end(&self) -> bool {
        self.end != TemplateEnd::Nothing
    }

    pub(super) fn names_in_order(&self) -> impl Iterator<Item = &str> {
        let rest = if let TemplateEnd::Named(name) = &self.end { Some(name.as_str()) } else { None };
        self.segments.iter().filter_map(Segment::name).chain(rest)
    }

    /// Whether a segment, or the rest of the path, has this name.
    pub(super) fn names(&self, segment: &str) -> bool {
        self.names_in_order().any(|name| name == segment)
    }

    pub(super) fn names_rest(&self, name: &str) -> bool {
        matches!(&self.end, TemplateEnd::Named(rest) if rest == name)
    }

    /// Whether this template matches every path that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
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
    pub(super) fn matches(&self, path: &str) -> bool {
        self.match_segments(path, |_, _| {})
    }

    /// The raw text of the named part, or `Some(None)` if no part has this name. `None` if the path does not match.
    #[inline]
    pub(super) fn match_capture<'p>(&self, path: &'p str, name: &str) -> Option<Option<&'p str>> {
        let mut captured = None;
        let is_match = self.match_segments(path, |segment, text| {
            if segment == name {
                captured = Some(text);
            }
        });
        is_match.then_some(captured)
    }

    /// A path that matches. A named part takes the beginning of its `value`.
    pub(super) fn example<'v>(&self, value: &dyn Fn(&str) -> Option<&'v str>) -> String {
        let mut path = String::new();
        for (segment, text) in self.segments.iter().zip(self.text.split('/').skip(1)) {
            let named = |name| value(name).and_then(|it| it.split('/').next()).unwrap_or(ANY_SEGMENT);
            path = path + "/" + segment.name().map_or(text, |name| named(name));
        }
        match &self.end {
            TemplateEnd::Nothing => path,
            TemplateEnd::Anything => format!("{path}/{ANY_SEGMENT}/{ANY_SEGMENT}"),
            TemplateEnd::Named(name) => path + "/" + value(name).unwrap_or(ANY_SEGMENT),
        }
    }

    /// Whether the whole segments of this beginning allow a match.
    pub(super) fn may_begin_with(&self, beginning: &str) -> bool {
        let whole = beginning.rsplit_once('/').unwrap_or_default().0.split('/').skip(1);
        let fits =
            |(segment, text)| self.is_spelling_of(segment, text) || self.has_suffix_after(segment, text);
        self.segments.iter().zip(whole).all(fits)
    }

    /// `true` if the fixed segments show that no path matches both templates.
    pub(super) fn is_apart_from(&self, other: &Self) -> bool {
        let may_have_suffix = self.ignores_suffix || other.ignores_suffix;
        self.segments.iter().zip(&other.segments).any(|pair| match pair {
            (Segment::Literal(own), Segment::Literal(other)) => {
                let has_same_start = own.bytes().zip(other.bytes()).all(|(a, b)| a.eq_ignore_ascii_case(&b));
                !has_same_start || (own.len() != other.len() && !may_have_suffix)
            }
            _ => false,
        })
    }

    /// A regular expression for the same paths, if it ignores case as the template does.
    pub(super) fn to_regex(&self) -> String {
        let mut rest = match (&self.end, self.ignores_final_slash) {
            (TemplateEnd::Nothing, false) => "",
            (TemplateEnd::Nothing, true) => "/?",
            (TemplateEnd::Named(_), false) => "/.*",
            (TemplateEnd::Named(_), true) | (TemplateEnd::Anything, _) => "(?:/.*)?",
        }
        .to_owned();
        let example = self.example(&|_| None);
        for (at, segment) in self.segments.iter().enumerate().rev() {
            if self.ignores_suffix {
                // A suffix ends the path, so the template must allow an end there.
                let until_here = example.split('/').take(at + 2).collect::<Vec<_>>().join("/");
                for end in ["", "/"].into_iter().filter(|end| self.matches(&format!("{until_here}{end}"))) {
                    rest = format!(r"(?:{rest}|\.[^/]*{end})");
                }
            }
            rest = format!("/{}{rest}", segment.to_regex());
        }
        format!("^{rest}$")
    }

    /// The segments with which every path begins that [`Self::match_segments`] accepts. The index of routes and rules
    /// relies on them, so they must allow each spelling that a segment allows.
    pub(super) fn required_segments(&self) -> Vec<RequiredSegment> {
        let required = |segment: &Segment| {
            let text = match segment {
                Segment::Literal(text) => leniently_decoded(text.as_bytes()),
                Segment::Decoded(text) => text.clone(),
                Segment::Named(_) => return RequiredSegment::Any,
            };
            if self.ignores_suffix {
                RequiredSegment::TextWithAnySuffix(text)
            } else {
                RequiredSegment::Text(text)
            }
        };
        self.segments.iter().map(required).collect()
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
    pub(super) fn spans(&self, path: &str, may_vanish: bool) -> bool {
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
