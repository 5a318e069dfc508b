//! Finds the access rules that cannot do what their author has meant.

use super::match_set::MatchSet;
use super::{AccessRule, FrontDoor};
use crate::options::RoutingOptions;
use crate::routing::pattern::PathSearch;
use crate::routing::template::PathTemplate;

/// A flaw of an access rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleFlaw {
    /// An exception, or one of its paths, fits no request of the rule.
    ExceptionOutside {
        /// The position of the exception.
        exception: usize,
        /// That path, if it is the cause.
        path: Option<String>,
    },
    /// An exception fits all requests of the rule.
    ExceptionForAll {
        /// The position of the exception.
        exception: usize,
    },
    /// Another rule applies to all its requests, and no client passes both.
    ShutByOther {
        /// The position of that rule.
        other: usize,
    },
}

/// A rule with the sets of its requests.
struct ComparedRule<'r> {
    rule: &'r AccessRule,
    requests: MatchSet<'r>,
    exceptions: Vec<MatchSet<'r>>,
}

impl RoutingOptions {
    /// The flaws of [`Self::access_rules`], each with the position of its rule.
    #[must_use]
    pub fn rule_flaws(&self) -> Vec<(usize, RuleFlaw)> {
        let rules: Vec<_> = self.access_rules.iter().map(ComparedRule::new).collect();
        let mut flaws = Vec::new();
        for (position, rule) in rules.iter().enumerate() {
            let of_exceptions = (0..rule.exceptions.len()).filter_map(|at| rule.flaw_of_exception(at));
            let other = (0..rules.len()).find(|other| *other != position && rule.is_shut_by(&rules[*other]));
            let all = of_exceptions.chain(other.map(|other| RuleFlaw::ShutByOther { other }));
            flaws.extend(all.map(|flaw| (position, flaw)));
        }
        flaws
    }
}

impl AccessRule {
    /// Its `allow` and `deny`.
    #[must_use]
    pub fn address_lists(&self) -> FrontDoor {
        FrontDoor {
            allow: self.allow.iter().cloned().collect(),
            deny: self.deny.clone(),
            ..FrontDoor::default()
        }
    }
}

impl<'r> ComparedRule<'r> {
    fn new(rule: &'r AccessRule) -> Self {
        Self {
            rule,
            requests: MatchSet::of_guard(&rule.requests.matching, &rule.requests.conditions),
            exceptions: rule
                .exceptions
                .iter()
                .map(|it| MatchSet::new(&it.matching, &it.conditions))
                .collect(),
        }
    }

    fn flaw_of_exception(&self, exception: usize) -> Option<RuleFlaw> {
        let freed = &self.exceptions[exception];
        let path = freed.paths.entry_outside(&self.requests.paths);
        if path.is_some() || freed.common_path(&self.requests) == PathSearch::Missing {
            return Some(RuleFlaw::ExceptionOutside { exception, path });
        }
        // Such a rule would be left with only the other spellings of its paths.
        let mut written = self.rule.requests.clone();
        written.matching.path = written.matching.path.map(PathTemplate::in_one_spelling);
        let is_for_all = freed.covers(&MatchSet::new(&written.matching, &written.conditions));
        is_for_all.then_some(RuleFlaw::ExceptionForAll { exception })
    }

    fn is_shut_by(&self, other: &Self) -> bool {
        self.rule.allow.is_some()
            && other.requests.covers(&self.requests)
            && other.exceptions.iter().all(|freed| freed.common_path(&self.requests) == PathSearch::Missing)
            && self.rule.address_lists().admits_anybody()
            && !self.rule.address_lists().behind(&other.rule.address_lists()).admits_anybody()
    }
}
