//! The path that a backend gets in place of the client's. Bytes are copied as sent: nothing is decoded or encoded.

mod guards;

use http::{Extensions, Uri};
use ringway_choice::Reason;
use ringway_http::http1::unparsed_head::{RawTarget, RewrittenTarget};

pub use self::guards::PassedGuard;
pub(crate) use self::guards::RewriteGuards;
use crate::routing::front_door::{has_parent_segment, has_several_readings, is_plain};
use crate::routing::percent::percent_decoded;
use crate::routing::template::{ANY_SEGMENT, PathTemplate, TemplateError, is_literal_byte};

/// A path like `/v2/{id}/{rest}`, in which `{name}` stands for a named part of the route's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathRewrite {
    from: PathTemplate,
    /// The text before the first name.
    prefix: String,
    /// Each name with the text after it.
    parts: Vec<(String, String)>,
    target_bytes_max: usize,
}

impl PathRewrite {
    /// Reads the rewrite of a route with the path `from`. Path and query of a result may have `target_bytes_max`.
    ///
    /// # Errors
    /// The text is no path, or has a name that `from` lacks.
    pub fn new(
        text: &str,
        from: Option<&PathTemplate>,
        target_bytes_max: usize,
    ) -> Result<Self, TemplateError> {
        let error = |problem| TemplateError { template: text.to_owned(), problem };
        let from = from.map_or_else(|| "/**".parse(), |from| Ok(from.clone()))?;
        let mut pieces = text.split('{');
        let prefix = pieces.next().unwrap_or_default().to_owned();
        let read_part = |piece: &str| {
            let (name, after) = piece.split_once('}').ok_or(error("a `{` has no `}`"))?;
            let name = Some(name.trim_end_matches("...")).filter(|name| from.names(name));
            let name = name.ok_or(error("each `{name}` must be in every path or pattern of `match`"))?;
            Ok((name.to_owned(), after.to_owned()))
        };
        let parts = pieces.map(read_part).collect::<Result<_, _>>()?;
        let rewrite = Self { from, prefix, parts, target_bytes_max };
        rewrite.problem().map_or(Ok(rewrite), |problem| Err(error(problem)))
    }

    fn problem(&self) -> Option<&'static str> {
        let path = self.usual_path();
        let is_reference = |after: &str| {
            let word =
                after.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or_default();
            word.starts_with(|c: char| c.is_ascii_digit()) || word.ends_with("uri") || self.from.names(word)
        };
        let refuses_all_below = |path: String| {
            let below = format!("{}/{ANY_SEGMENT}", path.trim_end_matches('/'));
            self.of_text(if self.from.matches(&below) { &below } else { &path })
                == Err(Reason::RewriteRefused)
        };
        let is_path_byte = |byte| is_literal_byte(byte) || b"/%".contains(&byte);
        Some(if path.split(['$', '\\']).chain(path.split("/:")).any(is_reference) || path.contains('*') {
            "name the part in `match`, as `{rest...}` or `(?<rest>.*)`, and write `{rest}` here"
        } else if escapes(&path) {
            "a rewrite begins with one `/`, and has no `..`"
        } else if path.contains(['?', '#']) {
            "a rewrite changes only the path; the query stays as sent"
        } else if !path.bytes().all(is_path_byte) || percent_decoded(path.as_bytes()).is_err() {
            "write the path percent-encoded, as the backend must get it"
        } else if self.from.examples(&|_| None).into_iter().any(refuses_all_below) {
            "the result must begin with `/`, so write `{name}` alone only if that group begins with `/`"
        } else {
            return None;
        })
    }

    /// Makes every attempt send the rewritten target. The request keeps the client's target for all other uses.
    #[cold]
    pub(crate) fn apply(&self, uri: &Uri, extensions: &mut Extensions) -> Result<(), Reason> {
        let target = self.target(uri)?;
        let sent = extensions.get::<RawTarget>().and_then(|raw| str::from_utf8(&raw.0).ok());
        let sent = sent.and_then(|sent| self.of_text(sent).ok()).unwrap_or_else(|| target.to_string());
        extensions.insert(RawTarget(sent.into()));
        extensions.insert(RewrittenTarget(target));
        Ok(())
    }

    /// The rewritten path with the client's query.
    ///
    /// *Errors*: [`Reason::RewriteRefused`] and [`Reason::TargetTooLong`].
    pub(crate) fn target(&self, sent: &Uri) -> Result<Uri, Reason> {
        let query = sent.query().map(|query| ["?", query]).unwrap_or_default();
        Uri::try_from(self.of_text(&[sent.path(), query[0], query[1]].concat())?)
            .or(Err(Reason::TargetTooLong))
    }

    fn of_text(&self, target: &str) -> Result<String, Reason> {
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        let copies = self.copies(path).ok_or(Reason::RewriteRefused)?;
        let mut result = self.fill(|at| copies[at]);
        if result.is_empty() {
            result.push('/');
        }
        // Some servers would read `//a/b` as a path at the host `a`.
        result.drain(..surplus_slashes(&result));
        if escapes(&result) || copies.into_iter().any(has_parent_segment) {
            return Err(Reason::RewriteRefused);
        }
        Some(result + query).filter(|it| it.len() <= self.target_bytes_max).ok_or(Reason::TargetTooLong)
    }

    /// Whether guards for clients' paths could miss what the backend reads. They read the whole path in each way, while
    /// the backend reads only the copies. Of `/a%2Fb/admin%2Fx`, no reading has `admin` as the second segment.
    pub(crate) fn misleads_guards(&self, path: &str) -> bool {
        if is_plain(path) {
            return false;
        }
        self.copies(path).is_some_and(|copies| {
            has_several_readings(&self.fill(|at| copies[at])) && has_several_readings(&without(path, &copies))
        })
    }

    /// A client's path without the slashes that the rewrite drops from the beginning of its result, if there are some.
    pub(crate) fn without_merged_slashes(&self, path: &str) -> Option<String> {
        if !path.contains("//") {
            return None;
        }
        let copies = self.copies(path)?;
        let surplus = surplus_slashes(&self.fill(|at| copies[at]));
        let start = copies.first()?.as_ptr().addr().checked_sub(path.as_ptr().addr())?;
        let (before, copied) = path.split_at_checked(start)?;
        let count = surplus.min(leading_slashes(copied));
        (count > 0).then(|| [before, &copied[count..]].concat())
    }

    /// `false` if the beginning of the results shows that none is one of these paths.
    pub(crate) fn may_lead_to(&self, paths: &PathTemplate) -> bool {
        if self.parts.is_empty() { paths.matches(&self.prefix) } else { paths.may_begin_with(&self.prefix) }
    }

    /// The text for each of `parts`.
    fn copies<'p>(&self, path: &'p str) -> Option<Vec<&'p str>> {
        self.parts.iter().map(|(name, _)| self.from.capture(path, name)).collect()
    }

    /// A result whose named parts mean nothing to any route.
    fn usual_path(&self) -> String {
        let slash = if self.prefix.is_empty() && !self.parts.is_empty() { "/" } else { "" };
        slash.to_owned() + &self.fill(|_| ANY_SEGMENT)
    }

    /// The path with a text for each position in `parts`.
    fn fill<'t>(&self, text_of: impl Fn(usize) -> &'t str) -> String {
        let parts = self.parts.iter().enumerate();
        parts.fold(self.prefix.clone(), |path, (at, (_, after))| path + text_of(at) + after)
    }
}

fn leading_slashes(path: &str) -> usize {
    path.bytes().take_while(|byte| *byte == b'/').count()
}

fn surplus_slashes(path: &str) -> usize {
    leading_slashes(path).saturating_sub(1)
}

/// Whether some server reads a path as one outside of its prefix, or as one of another host.
fn escapes(path: &str) -> bool {
    path.strip_prefix('/').is_none_or(|rest| rest.starts_with(['/', '\\'])) || has_parent_segment(path)
}

/// The path with plain letters in place of these slices of it.
fn without(path: &str, slices: &[&str]) -> String {
    let is_copied =
        |byte: &u8| slices.iter().any(|it| it.as_bytes().as_ptr_range().contains(&&raw const *byte));
    path.as_bytes().iter().map(|byte| if is_copied(byte) { 'x' } else { char::from(*byte) }).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rewrite(from: &str, to: &str) -> Result<PathRewrite, TemplateError> {
        let from = from.parse().or_else(|_| PathTemplate::pattern(from, false)).unwrap();
        PathRewrite::new(to, Some(&from), 100)
    }

    proptest! {
        #[test]
        fn rewrite_copies_path_and_query_byte_for_byte(
            rest in r"a(a|/|%2[fF]|%20|%zz|;|\+|é|\.b){0,8}(\?[a%20/.?+]{0,6})?",
        ) {
            for from in ["/api/{rest...}", "^/api/(?<rest>.*)"] {
                let target = rewrite(from, "/{rest}").unwrap().target(&format!("/api/{rest}").parse().unwrap());
                prop_assert_eq!(target.unwrap().to_string(), format!("/{rest}"));
            }
        }

        #[test]
        fn parent_segment_in_a_copied_part_is_refused_in_every_spelling(
            rest in r"(a(/|%2[fF]|\\|%5[cC]))?(\.|%2[eE]|%u002e){2}(;x|%20)?((/|%2[fF]|\\|%5[cC])b?)?",
        ) {
            for to in ["/files/{rest}", "/files/v{rest}.txt"] {
                let result = rewrite("/api/{rest...}", to).unwrap().of_text(&format!("/api/{rest}"));
                prop_assert_eq!(result, Err(Reason::RewriteRefused));
            }
        }
    }

    #[test]
    fn rewritten_path_must_not_leave_its_prefix_or_exceed_the_limit() {
        let refused = Err(Reason::RewriteRefused);
        for (from, to, sent, expected) in [
            ("/api/{rest...}", "/{rest}", "/api/", Ok("/")),
            ("^/api(/(?<rest>.*))?$", "/{rest}", "/api?a", Ok("/?a")),
            ("^/api(?<rest>.*)", "{rest}", "/api", Ok("/")),
            ("^/api(?<rest>.*)", "{rest}", "/api/a", Ok("/a")),
            ("^/api(?<rest>.*)", "{rest}", "/apihttp://other.example/", refused),
            ("/{id}/{rest...}", "/{rest}", "/a%40b.c/%c3%bc%2Fd", Ok("/%c3%bc%2Fd")),
            ("/api/{rest...}", "/{rest}", "/api/a..b/...", Ok("/a..b/...")),
            ("/api/{rest...}", "/{rest}", "/api///other.example//a", Ok("/other.example//a")),
            ("/api/{rest...}", "/{rest}", "/api//\\other.example", refused),
            ("/api/{rest...}", "/{rest}", "/api/\\other.example", refused),
            ("/{a}/{b}", "/f/{a}{b}", "/./%2e", refused),
            ("/{id}/{rest...}", "/{rest}", "/a%2Fb/c%20d", Ok("/c%20d")),
            ("/{id}/{rest...}", "/{rest}", "/a%2Fb/c%2Fd", Ok("/c%2Fd")),
            ("/{a}", "/{a}/{a}", &format!("/{}", "x".repeat(50)), Err(Reason::TargetTooLong)),
        ] {
            assert_eq!(rewrite(from, to).unwrap().of_text(sent), expected.map(str::to_owned), "{sent}");
        }
    }

    #[test]
    fn rewrite_in_the_syntax_of_another_proxy_is_refused() {
        for to in [
            "/$1", "/\\1", "/$id", "/v$uri", "/:id", "/**", "{id}", "//a", "/../a", "/a?b", "/a b", "/{x}",
            "/{id",
        ] {
            assert!(rewrite("/{id}", to).is_err(), "{to}");
        }
        assert!(rewrite("^/a/(?<r>.*)", "{r}").is_err());
        assert!(["/$metadata", "/{id}:run", "/a%2F{id...}"].iter().all(|to| rewrite("/{id}", to).is_ok()));
    }
}
