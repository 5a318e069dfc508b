//! Groups findings by their cause. Each finding becomes a part of exactly one cause, which has the level of its worst part.
//! A finding that no rule here names is a cause of its own.

use std::collections::{BTreeMap, BTreeSet};

use ringway_reason::Reason;
use ringway_reason::failure::Failure;
use ringway_reason::finding::Code;

use crate::api::{CauseView, FindingView};

/// Largest number of backends that a headline names.
const NAMED_MAX: usize = 4;
/// Longest chain from an effect to its cause, such as slow, requests fail, no quorum, down.
const CHAIN_MAX: usize = 8;

/// A finding with its labels parsed.
struct Part<'f> {
    view: &'f FindingView,
    code: Code,
    failure: Option<Failure>,
    reason: Option<Reason>,
}

/// The causes of these findings: problems first. Within a level, errors that reach clients come first, because failover
/// hides a dead backend from them. Failures that have ended come last.
pub fn causes(findings: &[FindingView]) -> Vec<CauseView> {
    let parts: Vec<_> = findings.iter().map(Part::new).collect();
    let parents = parents(&parts);
    let mut first_of_kind = BTreeMap::new();
    let mut groups: BTreeMap<usize, (Vec<&Part<'_>>, Vec<&Part<'_>>)> = BTreeMap::new();
    for (at, part) in parts.iter().enumerate() {
        let root = std::iter::successors(Some(at), |at| parents[*at]).take(CHAIN_MAX).last().unwrap_or(at);
        let first = parts[root].kind().map_or(root, |kind| *first_of_kind.entry(kind).or_insert(root));
        let (alike, effects) = groups.entry(first).or_default();
        let is_named = at == first || (at == root && part.view.node.is_some());
        if is_named { alike.push(part) } else { effects.push(part) }
    }
    let mut causes: Vec<_> =
        groups.iter().map(|(first, (alike, effects))| describe(&parts[*first], alike, effects)).collect();
    causes.sort_by_key(|CauseView { summary, .. }| {
        let part = Part::new(summary);
        let reaches_clients =
            part.is_error() && (part.code == Code::RequestsFail || summary.impact.is_some());
        (summary.level, part.has_ended(), !reaches_clients)
    });
    causes
}

/// For each finding, one of its pool that explains it. The index keeps the cost linear if thousands of backends are down.
fn parents(parts: &[Part<'_>]) -> Vec<Option<usize>> {
    let mut index: BTreeMap<_, BTreeMap<_, Vec<usize>>> = BTreeMap::new();
    for (at, Part { view, code, .. }) in parts.iter().enumerate() {
        // Companions forward requests to the owner, so the errors of one store show at the others.
        let node = if *code == Code::StoreWaits { None } else { view.node.as_ref() };
        index.entry(&view.pool).or_default().entry(node).or_default().push(at);
    }
    let cpu_shortage = parts.iter().position(|part| part.code == Code::CpuShortage);
    let own_backend = parts.iter().position(|part| part.code == Code::OwnBackend);
    let parent = |effect: &Part<'_>| {
        if effect.follows_from_cpu_shortage() {
            return cpu_shortage;
        }
        // A request that returns has no route yet, so it belongs to no pool.
        if effect.reason == Some(Reason::Loop) {
            return own_backend;
        }
        let pool = &index[&effect.view.pool];
        let candidates: Vec<_> = match effect.backends() {
            [] => pool.values().collect(),
            // A healthy server reports the state of its whole cluster.
            _ if effect.code == Code::ClusterFault => pool.values().collect(),
            names => names.iter().map(Some).chain([None]).filter_map(|name| pool.get(&name)).collect(),
        };
        candidates.into_iter().flatten().copied().find(|at| parts[*at].explains(effect))
    };
    parts.iter().map(parent).collect()
}

impl<'f> Part<'f> {
    fn new(view: &'f FindingView) -> Self {
        let reason = Reason::ALL.into_iter().find(|it| view.reason.as_deref() == Some(it.label()));
        Self {
            view,
            code: Code::of_label(&view.code),
            failure: view.failure.as_deref().and_then(Failure::of_label),
            reason,
        }
    }

    fn backends(&self) -> &'f [String] {
        self.view.node.as_ref().map_or(&self.view.suspects, std::slice::from_ref)
    }

    /// What the findings of one cause have in common. `None`: the finding shares its cause with no other of its code.
    fn kind(&self) -> Option<impl Ord + use<'f>> {
        let FindingView { pool, failure, reason, node, .. } = self.view;
        let has_plural = node.is_some() && self.code.plural_headline("").is_some();
        (has_plural || failure.is_some() || reason.is_some()).then_some((pool, self.code, failure, reason))
    }

    /// Whether `effect` follows from this finding. If both name backends, they have one in common.
    fn explains(&self, effect: &Self) -> bool {
        use Code::*;
        let is_narrower = self.view.node.is_some() && effect.view.node.is_none();
        match (self.code, effect.code) {
            // A shortage that has ended must not hide a cut link.
            (NodeImpaired, CopiesLag | NoPrimary) if self.follows_from_cpu_shortage() => false,
            (
                BackendDown,
                HealthIgnored | NotChecked | NoQuorum | Unserved | NoPrimary | AdminUnreachable | LongQueue,
            )
            | (BrokenPath | NodeImpaired | DiskFails, CopiesLag | NoPrimary)
            | (QuorumLost | NotReady, Unserved)
            | (QuorumLost, CopiesMissing)
            | (NoQuorum | DiskFull | LogUnreadable, CopiesLag)
            | (MoveStalled, KeysMoving)
            | (WorkersSaturated, ClientsGiveUp | Slow)
            | (OneKey, HotKey)
            | (OneKey | HotKey, HotBackend) => true,
            // The wait has used up the time of these requests.
            (LongQueue, RequestsFail | RouteFails | BackendFails | ClientsGiveUp)
                if effect.is_wait() && effect.backends().len() == 1 =>
            {
                true
            }
            (DiskFull, DiskFull) | (Slow | LongQueue, Slow) | (LongQueue, ClientsGiveUp) => is_narrower,
            (BackendUnusable, ClusterFault) => effect.view.node.is_some(),
            (ClusterFault, ClusterFault) => {
                self.view.is_problem() && self.view.node.is_none() && effect.view.node.is_some()
            }
            (Refusals, BackendRejects) => self.is_error(),
            (RequestsRejected, BackendRejects) => true,
            (BackendDown | NotChecked, RequestsRejected) => self.failure == Some(Failure::CheckMisread),
            (Slow, ClientsGiveUp) => self.view.node.is_some(),
            (ClientsGiveUp, Slow) => effect.view.node.is_none(),
            // Requests stop failing when their backend is bypassed.
            (BackendFails, RequestsFail | RouteFails) => effect.has_ended() && !self.has_ended(),
            (Certificate, HandshakesFail) => self.view.is_problem(),
            (RequestsFail, RouteFails) | (RequestsFail | RouteFails, BackendFails) => {
                self.failure.is_some() && self.failure == effect.failure
            }
            (RequestsFail | RouteFails | BackendFails, Slow | ClientsGiveUp) => {
                self.is_wait()
                    || (self.view.node.is_some() && effect.view.node.is_some() && !self.has_ended())
            }
            (_, RequestsFail | RouteFails | BackendFails | Slow | ClientsGiveUp) => {
                self.explains_traffic(effect)
            }
            _ => false,
        }
    }

    /// Whether this state makes requests fail or wait as `effect` says. A dead backend must not hide the errors of others.
    fn explains_traffic(&self, effect: &Self) -> bool {
        use Code::*;
        let is_error = effect.is_error();
        let is_held =
            matches!(effect.reason, Some(Reason::HoldExpired | Reason::HoldFull | Reason::ClientClosed));
        match (self.code, effect.reason) {
            (PoolMissing, Some(Reason::PoolMissing))
            | (TableUnusable, Some(Reason::DirectoryFailed | Reason::NotReady))
            | (LongQueue, Some(Reason::QueueFull | Reason::QueueTimeout | Reason::ClientClosed))
            | (CpuShortage, Some(Reason::OutcomeUnknown | Reason::Deadline | Reason::Misdirected))
            | (OwnBackend | WorkersSaturated, Some(Reason::Overloaded | Reason::Deadline))
            | (Overloaded, Some(Reason::NodeOverloaded | Reason::Overloaded)) => true,
            (
                _,
                Some(
                    Reason::PoolMissing
                    | Reason::DirectoryFailed
                    | Reason::Overloaded
                    | Reason::Internal
                    | Reason::LayerFailed
                    | Reason::LayerPanicked,
                ),
            ) => false,
            (RowsOnHold | RowMoving, _) => is_held,
            (Paused | Overloaded | NodeImpaired | BrokenPath | CpuShortage | WorkersSaturated, _) => {
                is_held || effect.is_wait()
            }
            (OwnBackend, _) => is_error || effect.has_ended() || effect.backends().len() == 1,
            (DiskFull | StoreWaits, _) => is_error || effect.has_ended(),
            (BackendFull | WritesRefused | SaveFailed | ConnectionsRefused | ClusterFault, _) => {
                self.view.is_problem() && !effect.is_wait()
            }
            (BackendDown | NotChecked, _) => match self.failure {
                Some(Failure::CheckRejected | Failure::CheckMisread) => {
                    matches!(effect.reason, Some(Reason::NoLiveOwner | Reason::OwnerDown))
                }
                _ if effect.backends().len() == 1 || effect.has_ended() => true,
                Some(Failure::Unhealthy) => true,
                Some(Failure::Silent | Failure::Unreachable | Failure::Down) | None => !is_error,
                Some(_) => !is_error && !effect.is_wait(),
            },
            (HealthIgnored, _) => matches!(effect.code, Slow | ClientsGiveUp),
            (
                BackendUnusable | WrongBackend | DataLost | DiskFails | CommitIncomplete | NoQuorum
                | QuorumLost | NoPrimary,
                _,
            )
            | (
                Unserved | NotReady | NotPlaced | ListUnusable | MixedPools | MisplacedKeys | NoActiveBackend,
                _,
            ) => self.view.is_problem(),
            _ => false,
        }
    }

    fn follows_from_cpu_shortage(&self) -> bool {
        self.view.reason.as_deref() == Some(Code::CpuShortage.label())
    }

    fn is_error(&self) -> bool {
        matches!(self.failure, Some(Failure::Errors | Failure::Status(_)))
    }

    fn has_ended(&self) -> bool {
        self.failure == Some(Failure::Ended)
    }

    fn is_wait(&self) -> bool {
        matches!(self.code, Code::Slow | Code::ClientsGiveUp)
            || matches!(self.failure, Some(Failure::Silent | Failure::Unreachable))
    }

    fn brief(&self) -> &'f str {
        self.view.brief.as_ref().unwrap_or(&self.view.fault)
    }
}

/// `first` is one of `alike`, and stands for them.
fn describe(first: &Part<'_>, alike: &[&Part<'_>], effects: &[&Part<'_>]) -> CauseView {
    let nodes: BTreeSet<_> = alike.iter().flat_map(|part| part.backends()).cloned().collect();
    let (nodes, all) = (Vec::from_iter(nodes), || alike.iter().chain(effects));
    let mut summary =
        FindingView { title: title(first, &nodes), brief: None, suspects: Vec::new(), ..first.view.clone() };
    summary.level = all().map(|part| part.view.level).fold(summary.level, Ord::min);
    let quorum = effects.iter().find(|effect| alike.len() > 1 && effect.code == Code::NoQuorum);
    if alike.len() > 1 {
        summary.fault = match quorum {
            Some(quorum) => format!("{}, so {}", summary.title, quorum.brief()),
            None => format!("{} ({})", summary.title, first.brief()),
        };
        (summary.node, summary.next) = (None, shared_step(first, alike));
    } else if first.has_ended() || (first.failure.is_some() && !first.view.suspects.is_empty()) {
        summary.fault = format!("{}: {}", summary.title, first.brief());
    }
    let mut by_code: BTreeMap<Code, (&str, usize)> = BTreeMap::new();
    for effect in effects.iter().filter(|effect| quorum.is_none_or(|it| it.code != effect.code)) {
        by_code.entry(effect.code).and_modify(|(_, more)| *more += 1).or_insert((effect.brief(), 0));
    }
    let figure = |(brief, more): (&str, usize)| match more {
        0 => brief.to_owned(),
        _ => format!("{brief}, and {more} more alike"),
    };
    let impact = all().find_map(|part| part.view.impact.clone());
    let codes = all().map(|part| part.view.code.clone()).collect();
    CauseView { summary, nodes, effects: by_code.into_values().map(figure).chain(impact).collect(), codes }
}

fn title(Part { view, code, failure, .. }: &Part<'_>, nodes: &[String]) -> String {
    let names = match nodes {
        [] if *failure == Some(Failure::Ended) => "clients".to_owned(),
        [] => view
            .route
            .as_ref()
            .map_or_else(|| "backends".to_owned(), |route| format!("backends on route {route}")),
        [only] => only.clone(),
        [others @ .., last] if nodes.len() <= NAMED_MAX => format!("{} and {last}", others.join(", ")),
        _ => format!("{} and {} more", nodes[..NAMED_MAX - 1].join(", "), nodes.len() + 1 - NAMED_MAX),
    };
    match (failure, &view.because) {
        (Some(failure), _) => failure.headline(&names, nodes.len() != 1),
        (None, Some(because)) => format!("{}, because {because}", view.title),
        (None, None) => {
            code.plural_headline(&names).filter(|_| nodes.len() > 1).unwrap_or_else(|| view.title.clone())
        }
    }
}

fn shared_step(first: &Part<'_>, alike: &[&Part<'_>]) -> Option<String> {
    let step = first.view.next.as_ref()?;
    Some(match first.failure {
        Some(failure) if failure.step(false) == *step => failure.step(true),
        _ if alike.iter().all(|part| part.view.next == first.view.next) => format!("for each: {step}"),
        _ => format!("for {}, and likewise for the rest: {step}", first.backends().concat()),
    })
}

#[cfg(test)]
#[path = "causes_tests.rs"]
mod tests;
