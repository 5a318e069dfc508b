//! The diagnosis as JSON.

use std::collections::BTreeSet;
use std::fmt;

use ringway_dispatch::{PoolProtocol, PoolTraits};
use ringway_proxy::HttpPool;
use ringway_reason::failure::Failure;
use ringway_reason::finding::{Clues, Code, Finding, Severity, Subject};
use serde::{Deserialize, Serialize};

/// A [`Finding`]. `Display` puts the next step after the fault.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FindingView {
    /// What is wrong.
    pub fault: String,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The node that causes the fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The stable name of the kind of finding, such as `backend_down`.
    pub code: String,
    /// `problem` or `warning`.
    pub level: Level,
    /// A few words for a headline.
    pub title: String,
    /// The pool, in a response that covers several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The route whose requests fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The table that the finding is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// Why requests are refused, such as `unlisted_key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The digest for `ringway commit` that `next` names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// [`Clues::failure`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// [`Clues::reason`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// [`Clues::because`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub because: Option<String>,
    /// [`Clues::brief`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub brief: Option<String>,
    /// [`Clues::impact`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impact: Option<String>,
    /// [`Clues::is_ongoing_outage`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_ongoing_outage: bool,
    /// [`Clues::suspects`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<String>,
}

/// The findings that have one cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CauseView {
    /// The cause and its next step, with the level of the worst finding.
    #[serde(flatten)]
    pub summary: FindingView,
    /// The backends or nodes that have the fault.
    pub nodes: Vec<String>,
    /// What follows from the cause, as clauses with figures.
    pub effects: Vec<String>,
    /// The codes of the findings.
    pub codes: BTreeSet<String>,
}

/// How much attention a finding, a node or a pool needs, from most to least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// `ringway status` fails because of it.
    Problem,
    /// It needs attention before it becomes a problem, or concerns few requests.
    Warning,
    /// A node that is being drained.
    Leaving,
    /// Nothing is wrong.
    #[default]
    Ok,
    /// A pool that is asleep, or a node that has left.
    #[serde(other)]
    Idle,
}

impl FindingView {
    /// Whether `ringway status` fails because of the finding.
    pub fn is_problem(&self) -> bool {
        self.level == Level::Problem
    }

    /// The finding of a pool, for a response that covers several.
    pub fn in_pool(self, pool: &str) -> Self {
        Self { pool: Some(pool.to_owned()), ..self }
    }

    /// Whether both are the same finding, perhaps with other figures.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let (one, two) = (Finding::from(self), Finding::from(other));
        (one.code, one.subject, &self.pool) == (two.code, two.subject, &other.pool)
            && (one.code != Code::Other || self.fault == other.fault)
    }
}

impl From<&Finding> for FindingView {
    fn from(finding: &Finding) -> Self {
        let Finding { code, subject, fault, remedy, digest, clues, .. } = finding.clone();
        let Clues { failure, reason, because, suspects, brief, impact, is_ongoing_outage, headline: _ } =
            *clues;
        let mut view = Self {
            fault,
            next: remedy,
            code: code.label().to_owned(),
            level: if finding.is_warning() { Level::Warning } else { Level::Problem },
            title: finding.headline(),
            digest,
            failure: failure.map(|failure| failure.label().to_owned()),
            reason,
            because,
            brief,
            impact,
            suspects,
            is_ongoing_outage,
            ..Self::default()
        };
        match subject {
            Subject::Backend(name) => view.node = Some(name),
            Subject::Route(name) => view.route = Some(name),
            Subject::Table(name) => view.table = Some(name),
            Subject::Cause(name) => view.cause = Some(name),
            Subject::Pool | Subject::Process => {}
        }
        view
    }
}

impl From<&FindingView> for Finding {
    fn from(view: &FindingView) -> Self {
        let FindingView {
            fault,
            next,
            node,
            route,
            table,
            cause,
            digest,
            reason,
            because,
            brief,
            impact,
            suspects,
            is_ongoing_outage,
            ..
        } = view.clone();
        let failure = view.failure.as_deref().and_then(Failure::of_label);
        let subject = node.map(Subject::Backend).or(route.map(Subject::Route));
        let subject = subject.or(table.map(Subject::Table)).or(cause.map(Subject::Cause));
        let finding = Self {
            code: Code::of_label(&view.code),
            severity: if view.is_problem() { Severity::Problem } else { Severity::Warning },
            subject: subject.unwrap_or(Subject::Pool),
            fault,
            remedy: next,
            clues: Box::new(Clues {
                headline: None,
                failure,
                reason,
                because,
                suspects,
                brief,
                impact,
                is_ongoing_outage,
            }),
            digest,
        };
        let has_own_headline = !view.title.is_empty() && view.title != finding.headline();
        if has_own_headline { finding.with_headline(view.title.clone()) } else { finding }
    }
}

impl fmt::Display for FindingView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pool.iter().try_for_each(|pool| write!(f, "pool {pool}: "))?;
        Finding::from(self).fmt(f)
    }
}

/// The protocol of a pool: see [`PoolTraits`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolView {
    /// The name for people.
    pub name: String,
    /// What clients send, in the plural.
    pub unit: String,
    /// Whether other servers get the keys of a server that is down.
    pub fails_over: bool,
    /// Whether routes lead to the pool. If not, it has a listener of its own.
    pub has_routes: bool,
}

impl ProtocolView {
    /// [`PoolTraits::supervises_backends`].
    pub fn supervises_backends(&self) -> bool {
        !self.has_routes
    }
}

impl From<PoolTraits> for ProtocolView {
    fn from(PoolTraits { name, unit, fails_over, has_routes }: PoolTraits) -> Self {
        Self { name: name.to_owned(), unit: unit.to_owned(), fails_over, has_routes }
    }
}

impl Default for ProtocolView {
    fn default() -> Self {
        HttpPool { has_failover: true }.traits().into()
    }
}
