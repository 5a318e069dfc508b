//! Compares the sets of paths that templates and patterns match.

use std::cell::OnceCell;

use super::PathTemplate;
use super::segments::Template;
use crate::routing::pattern::{PathSearch, Pattern};

/// The paths of a [`PathTemplate`]. A template becomes a pattern when its segments leave a comparison open.
pub(crate) struct PathSet {
    entries: Vec<PathEntry>,
}

enum PathEntry {
    /// The pattern is `None` if it would be too large.
    Template(Template, OnceCell<Option<Pattern>>),
    Pattern(Pattern),
}

impl PathSet {
    /// Without a template, the set has all paths.
    pub(crate) fn new(paths: Option<&PathTemplate>) -> Self {
        let templates =
            paths.map_or_else(|| Vec::from_iter(Template::read("/**")), |it| it.templates.clone());
        let templates = templates.into_iter().map(|it| PathEntry::Template(it, OnceCell::new()));
        let patterns = paths.into_iter().flat_map(|it| it.patterns.iter().cloned().map(PathEntry::Pattern));
        Self { entries: templates.chain(patterns).collect() }
    }

    /// Looks for a path in both sets.
    pub(crate) fn common_path(&self, other: &Self) -> PathSearch {
        let mut searches = self.entries.iter().map(|own| own.common_path(other));
        searches.find(|it| *it != PathSearch::Missing).unwrap_or(PathSearch::Missing)
    }

    /// Whether each entry of `other` is known to lie within one entry of this set.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.entries.iter().all(|narrow| self.entries.iter().any(|wide| wide.covers(narrow)))
    }

    /// Whether some entries of `other` lie within this set, and the others have no path of it. Those within must not take a
    /// whole entry of `written`.
    pub(crate) fn has_part_of(&self, other: &Self, written: &Self) -> bool {
        let is_within = |narrow: &PathEntry| {
            self.entries.iter().any(|wide| wide.covers(narrow))
                && !written.entries.iter().any(|it| narrow.covers(it))
        };
        other.entries.iter().any(is_within)
            && other.entries.iter().all(|it| is_within(it) || it.common_path(self) == PathSearch::Missing)
    }

    /// The text of an entry that has no path of `other`.
    pub(crate) fn entry_outside(&self, other: &Self) -> Option<String> {
        self.entries.iter().find(|own| own.common_path(other) == PathSearch::Missing).map(|own| match own {
            PathEntry::Template(template, _) => template.text.clone(),
            PathEntry::Pattern(pattern) => pattern.to_string(),
        })
    }
}

impl PathEntry {
    fn common_path(&self, set: &PathSet) -> PathSearch {
        let search = |other: &Self| match self.pattern().zip(other.pattern()) {
            Some((own, other)) => own.path_in_both(other),
            None => PathSearch::Undecided,
        };
        let mut searches = set.entries.iter().filter(|other| !self.is_apart_from(other)).map(search);
        searches.find(|it| *it != PathSearch::Missing).unwrap_or(PathSearch::Missing)
    }

    fn covers(&self, narrow: &Self) -> bool {
        if let (Self::Template(wide, _), Self::Template(narrow, _)) = (self, narrow)
            && wide.covers(narrow)
        {
            return true;
        }
        let patterns = || self.pattern().zip(narrow.pattern());
        !self.is_apart_from(narrow)
            && patterns().is_some_and(|(wide, narrow)| narrow.path_outside(wide) == PathSearch::Missing)
    }

    /// `true` if the fixed texts show that the entries have no path in common.
    fn is_apart_from(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Template(one, _), Self::Template(other, _)) => one.is_apart_from(other),
            (Self::Template(template, _), Self::Pattern(pattern))
            | (Self::Pattern(pattern), Self::Template(template, _)) => {
                !template.may_begin_with(pattern.prefix())
            }
            (Self::Pattern(one), Self::Pattern(other)) => !one.may_begin_with(other.prefix().as_bytes()),
        }
    }

    fn pattern(&self) -> Option<&Pattern> {
        match self {
            Self::Template(template, pattern) => pattern
                .get_or_init(|| Pattern::new(&template.to_regex(), template.ignores_case).ok())
                .as_ref(),
            Self::Pattern(pattern) => Some(pattern),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn template() -> impl Strategy<Value = PathTemplate> {
        let text = r"(/(a|A|b|a\.b|a%20)){0,2}(/\{x\})?(/a|/|/\*\*|/\{r\.\.\.\})?";
        let of_segments = (text, any::<[bool; 3]>()).prop_filter_map("no path", |(text, flags)| {
            let changes = [
                PathTemplate::ignoring_case,
                PathTemplate::ignoring_final_slash,
                PathTemplate::ignoring_suffix,
            ];
            let chosen = changes.into_iter().zip(flags).filter(|(_, is_set)| *is_set);
            Some(chosen.fold(text.parse().ok()?, |template, (change, _)| change(template)))
        });
        let of_pattern = (r"(\^/)?(a|b|/|\\\.|\[\^/\]\+){1,3}\$?", any::<bool>())
            .prop_filter_map("no path", |(text, ignores_case)| {
                PathTemplate::pattern(&text, ignores_case).ok()
            });
        prop_oneof![2 => of_segments, 1 => of_pattern]
    }

    proptest! {
        #[test]
        fn comparison_of_sets_agrees_with_their_paths(
            one in template(),
            other in template(),
            paths in prop::collection::vec(r"(/(a|A|b|a\.b|b\.a|a%20|)){1,4}", 200),
        ) {
            let [own_set, other_set] = [&one, &other].map(|it| PathSet::new(Some(it)));
            let as_pattern = own_set.entries[0].pattern().unwrap();
            let common = own_set.common_path(&other_set);
            let is_cover = own_set.covers(&other_set);
            if let PathSearch::Found(path) = &common {
                prop_assert!(one.matches(path) && other.matches(path), "{path}");
            }
            if let PathSearch::Found(path) = other_set.entries[0].pattern().unwrap().path_outside(as_pattern) {
                prop_assert!(!is_cover && other.matches(&path) && !one.matches(&path), "{path}");
            }
            for path in paths {
                prop_assert_eq!(as_pattern.matches(path.as_bytes()), one.matches(&path), "{}", path);
                prop_assert!(common != PathSearch::Missing || !(one.matches(&path) && other.matches(&path)), "{path}");
                prop_assert!(!is_cover || one.matches(&path) || !other.matches(&path), "{path}");
            }
        }
    }
}
