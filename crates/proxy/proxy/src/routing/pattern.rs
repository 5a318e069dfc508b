//! Regular expressions that routes match against paths, headers and query parameters.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use regex_automata::dfa::{Automaton as _, StartKind, dense};
use regex_automata::nfa::thompson::backtrack::BoundedBacktracker;
use regex_automata::nfa::thompson::{self, NFA};
use regex_automata::util::primitives::StateID;
use regex_automata::util::{start, syntax};

/// Longest value in which a pattern is searched.
pub(crate) const SEARCHED_BYTES_MAX: usize = 16 << 10;
/// Largest sizes of a pattern: as text, as an NFA, as a DFA, and while the DFA is built.
const TEXT_BYTES_MAX: usize = 4 << 10;
const NFA_BYTES_MAX: usize = 512 << 10;
const DFA_BYTES_MAX: usize = 1 << 20;
const BUILD_BYTES_MAX: usize = 2 << 20;
/// Most pairs of states that a comparison of two patterns visits. One DFA has fewer states.
const SEARCHED_STATES_MAX: usize = DFA_BYTES_MAX / 8;

/// A regular expression over bytes, which may match anywhere in a value. Classes and case are those of ASCII.
///
/// *Cost*: one table lookup for each byte, whatever the pattern.
#[derive(Clone)]
pub struct Pattern(Arc<CompiledPattern>);

struct CompiledPattern {
    text: String,
    ignores_case: bool,
    /// Every matching value begins with these bytes. Most patterns of a long list fail at this comparison.
    prefix: Vec<u8>,
    after_prefix: StateID,
    dfa: dense::DFA<Vec<u32>>,
    /// A DFA knows no groups. This engine visits each pair of state and position at most once.
    groups: BoundedBacktracker,
}

/// The result of a search for a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PathSearch {
    Found(String),
    /// There is no such path.
    Missing,
    /// The search would take too long.
    Undecided,
}

/// A text that is no [`Pattern`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(pub(crate) String);

impl Pattern {
    pub(crate) fn new(text: &str, ignores_case: bool) -> Result<Self, PatternError> {
        fn too_large<E>(_: E) -> PatternError {
            PatternError("it is too large; split it, or write `+` for a count like `{100}`".to_owned())
        }
        if text.len() > TEXT_BYTES_MAX {
            return Err(too_large(()));
        }
        let syntax = syntax::Config::new().unicode(false).utf8(false).case_insensitive(ignores_case);
        // The lines before the last one repeat the pattern.
        let parsed = syntax::parse_with(text, &syntax).map_err(|error| {
            PatternError(error.to_string().rsplit("\nerror: ").next().unwrap_or_default().to_owned())
        })?;
        let config = thompson::Config::new().utf8(false).nfa_size_limit(Some(NFA_BYTES_MAX));
        let nfa = NFA::compiler().configure(config).build_from_hir(&parsed).map_err(too_large)?;
        let config = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .accelerate(false)
            .dfa_size_limit(Some(DFA_BYTES_MAX))
            .determinize_size_limit(Some(BUILD_BYTES_MAX));
        let dfa = dense::Builder::new().configure(config).build_from_nfa(&nfa).map_err(too_large)?;
        let (prefix, after_prefix) =
            literal_prefix(&dfa, dfa.start_state(&start::Config::new()).map_err(too_large)?);
        // This is enough for every value. A search allocates only one bit for each state and byte.
        let config = BoundedBacktracker::config().visited_capacity(nfa.states().len() * SEARCHED_BYTES_MAX);
        let groups =
            BoundedBacktracker::builder().configure(config).build_from_nfa(nfa).map_err(too_large)?;
        let text = text.to_owned();
        Ok(Self(Arc::new(CompiledPattern { text, ignores_case, prefix, after_prefix, dfa, groups })))
    }

    #[inline]
    pub(crate) fn matches(&self, value: &[u8]) -> bool {
        let CompiledPattern { prefix, dfa, .. } = &*self.0;
        value.strip_prefix(&prefix[..]).is_some_and(|rest| {
            self.decide(rest).unwrap_or_else(|state| dfa.is_match_state(dfa.next_eoi_state(state)))
        })
    }

    pub(crate) fn ignores_case(&self) -> bool {
        self.0.ignores_case
    }

    /// The text with which every matching value begins.
    pub(crate) fn prefix(&self) -> &str {
        str::from_utf8(&self.0.prefix).unwrap_or_default()
    }

    /// Whether a value with this beginning can match.
    pub(crate) fn may_begin_with(&self, beginning: &[u8]) -> bool {
        match beginning.strip_prefix(&self.0.prefix[..]) {
            Some(rest) => self.decide(rest).unwrap_or(true),
            None => self.0.prefix.starts_with(beginning),
        }
    }

    /// Whether the bytes after the prefix match. *Errors*: the last state, if the result depends on what follows.
    fn decide(&self, rest: &[u8]) -> Result<bool, StateID> {
        let (dfa, mut state) = (&self.0.dfa, self.0.after_prefix);
        for byte in rest {
            state = dfa.next_state(state, *byte);
            if dfa.is_special_state(state) {
                return Ok(dfa.is_match_state(state));
            }
        }
        Err(state)
    }

    /// A shortest path that matches.
    pub(crate) fn shortest_path(&self) -> Option<String> {
        match self.path_in_both(self) {
            PathSearch::Found(path) => Some(path),
            PathSearch::Missing | PathSearch::Undecided => None,
        }
    }

    /// Looks for a shortest path that matches both patterns.
    pub(crate) fn path_in_both(&self, other: &Self) -> PathSearch {
        self.search_path(other, true)
    }

    /// Looks for a shortest path that matches this pattern, and not the other one.
    pub(crate) fn path_outside(&self, other: &Self) -> PathSearch {
        self.search_path(other, false)
    }

    /// Walks through both DFAs at once, breadth first.
    fn search_path(&self, other: &Self, other_must_match: bool) -> PathSearch {
        let dfas = [&self.0.dfa, &other.0.dfa];
        let [Ok(own_start), Ok(other_start)] = dfas.map(|dfa| dfa.start_state(&start::Config::new())) else {
            return PathSearch::Undecided;
        };
        // A pattern may match anywhere, so a match lasts.
        let step = |states: [StateID; 2], byte: u8| {
            [0, 1].map(|at| match dfas[at].is_match_state(states[at]) {
                true => states[at],
                false => dfas[at].next_state(states[at], byte),
            })
        };
        let is_match = |at: usize, state| {
            dfas[at].is_match_state(state) || dfas[at].is_match_state(dfas[at].next_eoi_state(state))
        };
        let is_hopeless = |[own, other]: [StateID; 2]| {
            dfas[0].is_dead_state(own)
                || if other_must_match { dfas[1].is_dead_state(other) } else { dfas[1].is_match_state(other) }
        };
        // One byte stands for all that neither pattern tells apart from it.
        let mut classes = BTreeSet::new();
        let mut alphabet: Vec<u8> = (b'a'..=b'~').chain(b'!'..b'a').collect();
        alphabet.retain(|byte| {
            !b"?#".contains(byte) && classes.insert(dfas.map(|it| it.byte_classes().get(*byte)))
        });
        let mut open = VecDeque::from([(step([own_start, other_start], b'/'), "/".to_owned())]);
        let mut seen = BTreeSet::new();
        while let Some((states, path)) = open.pop_front() {
            if is_match(0, states[0]) && is_match(1, states[1]) == other_must_match {
                return PathSearch::Found(path);
            }
            for byte in &alphabet {
                let next = step(states, *byte);
                if !is_hopeless(next) && seen.insert(next) {
                    open.push_back((next, format!("{path}{}", char::from(*byte))));
                }
            }
            if seen.len() > SEARCHED_STATES_MAX {
                return PathSearch::Undecided;
            }
        }
        PathSearch::Missing
    }

    pub(crate) fn group_names(&self) -> impl Iterator<Item = &str> {
        self.0.groups.get_nfa().group_info().all_names().filter_map(|(.., name)| name)
    }

    /// The text of a named group in a value that matches. A group that takes no part in the match is empty. `None` if the
    /// group ends inside a character.
    pub(crate) fn group<'v>(&self, value: &'v str, name: &str) -> Option<&'v str> {
        let engine = &self.0.groups;
        let mut captures = engine.create_captures();
        engine.try_captures(&mut engine.create_cache(), value, &mut captures).ok()?;
        value.get(captures.get_group_by_name(name).map_or(0..0, |span| span.range()))
    }
}

/// Follows the DFA while only one byte keeps a match possible.
fn literal_prefix(dfa: &dense::DFA<Vec<u32>>, mut state: StateID) -> (Vec<u8>, StateID) {
    let mut prefix = Vec::new();
    while prefix.len() < TEXT_BYTES_MAX && !dfa.is_match_state(dfa.next_eoi_state(state)) {
        let steps = (0..=u8::MAX).map(|byte| (byte, dfa.next_state(state, byte)));
        let mut steps = steps.filter(|(_, next)| !dfa.is_dead_state(*next));
        let (Some((byte, next)), None) = (steps.next(), steps.next()) else { break };
        if dfa.is_match_state(next) {
            break;
        }
        prefix.push(byte);
        state = next;
    }
    (prefix, state)
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        Self::new(text, false)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        (&self.0.text, self.0.ignores_case) == (&other.0.text, other.0.ignores_case)
    }
}

impl Eq for Pattern {}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pattern").field(&self.0.text).field(&self.0.ignores_case).finish()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pattern_agrees_with_another_engine(
            text in r"\^?(/|a|b\?|\\b|\(a\|/\)){0,3}\(\?<g>(a\+|\[\^/\]\*|\.\*|b)\)\??(/|a|\(/\|\$\)){0,2}\$?",
            values in prop::collection::vec("[/abA]{0,5}", 60),
            ignores_case: bool,
        ) {
            let own = Pattern::new(&text, ignores_case).unwrap();
            let other = regex_lite::RegexBuilder::new(&text).case_insensitive(ignores_case).build().unwrap();
            let path = own.shortest_path();
            prop_assert!(path.iter().all(|path| other.is_match(path)));
            for value in values {
                let expected = other.captures(&value).map(|found| found.name("g").map_or("", |it| it.as_str()));
                prop_assert_eq!(own.matches(value.as_bytes()).then(|| own.group(&value, "g").unwrap()), expected);
                let may_match = (0..=value.len()).all(|end| own.may_begin_with(&value.as_bytes()[..end]));
                prop_assert!(may_match || expected.is_none());
                prop_assert!(path.is_some() || expected.is_none() || !value.starts_with('/'));
            }
        }
    }

    #[test]
    fn invalid_or_huge_pattern_is_refused_with_its_cause() {
        for (text, cause) in [
            ("^/(a", "unclosed group"),
            ("^/(?!a)", "look-around"),
            (r"(a)\1", "backreferences"),
            ("(a{1000}){1000}", "it is too large"),
            ("a.{40}$", "it is too large"),
            (&"a|".repeat(TEXT_BYTES_MAX), "it is too large"),
        ] {
            let error = text.parse::<Pattern>().unwrap_err().0;
            assert!(error.starts_with(cause), "{error}");
        }
    }
}
