//! Compares the sets of requests that two `match` sections fit.

use std::fmt;

use http::{Method, header};

use crate::options::RouteMatch;
use crate::routing::matching::{RouteConditions, ValueCondition};
use crate::routing::pattern::PathSearch;
use crate::routing::template::{PathSet, yaml_texts};

/// Stands for the value of a condition in a printed `match`, because that value may be a secret.
const HIDDEN_VALUE: &str = "[hidden]";

/// The requests that a `match` fits.
pub(super) struct MatchSet<'m> {
    matching: &'m RouteMatch,
    conditions: &'m RouteConditions,
    pub(super) paths: PathSet,
    /// Empty: all.
    methods: Vec<Method>,
}

impl<'m> MatchSet<'m> {
    pub(super) fn new(matching: &'m RouteMatch, conditions: &'m RouteConditions) -> Self {
        let methods = matching.method.iter().chain(&conditions.methods).cloned().collect();
        Self { matching, conditions, paths: PathSet::new(matching.path.as_ref()), methods }
    }

    /// The requests that a guard with this `match` is for. Servers run the handler of `GET` for `HEAD`.
    pub(super) fn of_guard(matching: &'m RouteMatch, conditions: &'m RouteConditions) -> Self {
        let mut set = Self::new(matching, conditions);
        if set.methods.contains(&Method::GET) && !set.methods.contains(&Method::HEAD) {
            set.methods.push(Method::HEAD);
        }
        set
    }

    /// Looks for the path of a request in both sets.
    pub(super) fn common_path(&self, other: &Self) -> PathSearch {
        let hosts = self.matching.host.as_ref().zip(other.matching.host.as_ref());
        // A request can have several lines of `Cookie`, and none of them leaves a doubt about another.
        let headers = self.conditions.headers.iter().filter(|(name, _)| name != header::COOKIE);
        let may_meet = hosts.is_none_or(|(own, other)| own.overlaps(other))
            && lists_overlap(&self.methods, &other.methods)
            && lists_overlap(&self.conditions.ports, &other.conditions.ports)
            && !contradict(headers, &other.conditions.headers)
            && !contradict(&self.conditions.query, &other.conditions.query);
        if may_meet { self.paths.common_path(&other.paths) } else { PathSearch::Missing }
    }

    /// Whether this set is known to have every request of `narrow`.
    pub(super) fn covers(&self, narrow: &Self) -> bool {
        self.covers_conditions(narrow) && (self.matching.path.is_none() || self.paths.covers(&narrow.paths))
    }

    /// Whether an earlier route is an exception to this guard of the route `own`. Each path of a list counts by itself.
    pub(super) fn is_opened_by(&self, earlier: &Self, own: &Self) -> bool {
        let has_part =
            || self.covers_conditions(earlier) && self.paths.has_part_of(&earlier.paths, &own.paths);
        (self.covers(earlier) || has_part()) && !earlier.covers(own)
    }

    /// Whether this set has all methods and ports of `other`.
    pub(super) fn covers_methods_and_ports(&self, other: &Self) -> bool {
        list_covers(&self.methods, &other.methods)
            && list_covers(&self.conditions.ports, &other.conditions.ports)
    }

    fn covers_conditions(&self, narrow: &Self) -> bool {
        let covers_host = match (&self.matching.host, &narrow.matching.host) {
            (Some(wide), Some(narrow)) => wide.covers(narrow),
            (wide, _) => wide.is_none(),
        };
        covers_host
            && self.covers_methods_and_ports(narrow)
            && self.conditions.headers.iter().all(|own| follows(own, &narrow.conditions.headers))
            && self.conditions.query.iter().all(|own| follows(own, &narrow.conditions.query))
    }
}

fn lists_overlap<T: PartialEq>(one: &[T], other: &[T]) -> bool {
    one.is_empty() || other.is_empty() || one.iter().any(|it| other.contains(it))
}

fn list_covers<T: PartialEq>(wide: &[T], narrow: &[T]) -> bool {
    wide.is_empty() || (!narrow.is_empty() && narrow.iter().all(|it| wide.contains(it)))
}

/// Whether two lists have conditions for one name that no single value meets. A request with two values meets the guards
/// of both routes.
fn contradict<'c, N: PartialEq + 'c>(
    one: impl IntoIterator<Item = &'c (N, ValueCondition)>,
    other: &[(N, ValueCondition)],
) -> bool {
    use ValueCondition::{Absent, Equal};

    one.into_iter().any(|(name, own)| {
        other.iter().filter(|(other_name, _)| other_name == name).any(|(_, other)| match (own, other) {
            (Absent, other) | (other, Absent) => *other != Absent,
            (Equal(text), other) | (other, Equal(text)) => !is_met_by(other, text),
            _ => false,
        })
    })
}

/// Whether a condition holds for every request that meets the `known` ones.
fn follows<N: PartialEq>((name, wide): &(N, ValueCondition), known: &[(N, ValueCondition)]) -> bool {
    known.iter().filter(|(known_name, _)| known_name == name).any(|(_, narrow)| match narrow {
        ValueCondition::Equal(text) => is_met_by(wide, text),
        ValueCondition::Matching(_) => wide == narrow || *wide == ValueCondition::Present,
        ValueCondition::Present | ValueCondition::Absent => wide == narrow,
    })
}

fn is_met_by(condition: &ValueCondition, value: &str) -> bool {
    condition.is_met(std::iter::once(value)) == Ok(true)
}

/// The `match` in YAML.
impl fmt::Display for MatchSet<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RouteConditions { ports, headers, query, .. } = self.conditions;
        let mut settings: Vec<String> = self.matching.path.iter().flat_map(|path| path.settings()).collect();
        if let Some(hosts) = &self.matching.host {
            settings.push(format!("host: {}", yaml_texts(hosts.to_string().split(' '))));
        }
        if !self.methods.is_empty() {
            settings.push(format!("method: {}", yaml_texts(&self.methods)));
        }
        if !ports.is_empty() {
            settings.push(format!("port: {ports:?}"));
        }
        settings.extend(conditions_in_yaml("headers", headers));
        settings.extend(conditions_in_yaml("query", query));
        if settings.is_empty() { f.write_str("{}") } else { write!(f, "{{ {} }}", settings.join(", ")) }
    }
}

fn conditions_in_yaml(key: &str, conditions: &[(impl fmt::Display, ValueCondition)]) -> Option<String> {
    let entry = |(name, condition): &(_, ValueCondition)| {
        let value = match condition {
            ValueCondition::Present => "true",
            ValueCondition::Absent => "false",
            ValueCondition::Equal(_) | ValueCondition::Matching(_) => HIDDEN_VALUE,
        };
        format!("{}: {value}", yaml_texts([name]))
    };
    let entries: Vec<_> = conditions.iter().map(entry).collect();
    (!entries.is_empty()).then(|| format!("{key}: {{ {} }}", entries.join(", ")))
}
