//! What clients get: the requests that fail, are refused or are given up, of all requests, at each backend and on each route.

mod access_log;
mod loops;
mod outage;
mod overload;
mod queues;
mod recovery;
mod rejections;
mod unseen;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringway_dispatch::PoolProtocol;
use ringway_dispatch::metrics::worker::{FailureCause, LastFailure};
use ringway_dispatch::metrics::{ClassCounts, Handshakes, LostLogLines};
use ringway_proxy::FailureLimits;
use ringway_proxy::metrics::{
    CauseTraffic, EXAMPLE_OF_ABANDONED, EXAMPLE_OF_ERROR, NO_ROUTE, NodeTraffic, TrafficTotals,
};
use ringway_reason::Reason;
use ringway_reason::advice::{Advice, REMOVED_ROW};
use ringway_reason::failure::{Failure, FailureDetail};
use ringway_reason::finding::{Clues, Code, Finding, Severity, Subject};

use crate::api::MinuteView;
use crate::text;

/// Fewer failures may be chance.
const FAILURES_MIN: u64 = 5;
/// With fewer requests in the last minute, the last ten minutes are judged.
const REQUESTS_MIN: u64 = 100;
/// Servers fail alike if none of them fails more than this many times as often as another.
const ALIKE_TIMES_MAX: u64 = 3;
/// For this long after the last failure, failed requests are a problem of a storage cluster.
const CURRENT: Duration = Duration::from_secs(3);

/// Longest clause that fits into a headline, in bytes.
const HEADLINE_CLAUSE_MAX: usize = 72;

const SHARED_CAUSE: &str = "look at what the backends share, such as a database or the network";

const MINUTE: Duration = Duration::from_secs(60);
/// Time between two samples that are kept.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples in ten minutes.
const SAMPLES_MAX: usize = 60;

/// The recent requests, and what was wrong with them at the last look.
#[derive(Debug, Default)]
pub(crate) struct RequestHistory {
    /// Totals of the last ten minutes, oldest first.
    samples: VecDeque<Sample>,
    /// The totals at the last look.
    latest: Sample,
    last_failure_at: Duration,
    last_overload_at: Duration,
    last_saturation_at: Duration,
    /// When each backend was last down, if that was in the time of the samples.
    last_down_at: BTreeMap<String, Duration>,
    /// When an attempt at each backend last failed, if that was in the time of the samples.
    last_failed_at: BTreeMap<String, Duration>,
    /// [`Self::judge_successes`] at the last look.
    have_successes_stopped: bool,
    /// The finding about overloaded nodes.
    overload: Option<Finding>,
    /// The findings about failed requests.
    failures: BTreeMap<Subject, Finding>,
    /// The findings about refused and abandoned requests, and about refused connections.
    others: Vec<Finding>,
}

/// How requests are judged.
#[derive(Clone, Copy)]
pub(crate) struct Standards<'s> {
    pub(crate) limits: FailureLimits,
    pub(crate) protocol: &'s dyn PoolProtocol,
    pub(crate) role: Role,
    /// The routes whose table chooses the pool. Each is a service of its own, whatever the other routes get.
    pub(crate) table_routes: &'s [&'s str],
}

/// What the process is to its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A proxy in front of backends, which say nothing about themselves.
    ListProxy,
    /// A proxy in front of a storage cluster. The nodes report their own faults, and the cluster is whole again as soon as
    /// they say so. So failures are a problem only while they go on.
    ClusterProxy,
    /// A storage node. Proxies repeat most requests that fail here, so failures are a warning.
    Node,
}

/// Failures that began or ended.
#[derive(Debug, PartialEq)]
pub(crate) enum FailureChange {
    Began(Finding),
    Ended(Subject),
}

/// A route, and the label of a cause.
type CauseKey = (String, &'static str);

#[derive(Debug, Clone, Default)]
struct Sample {
    at: Duration,
    all: Counts,
    /// The requests that have neither failed, nor been refused or redirected.
    successes: u64,
    refused_connections: u64,
    /// [`TrafficTotals::saturated`], which is a sum over the workers.
    saturated_sum: Duration,
    /// The same, but between two samples at most their distance.
    saturated: Duration,
    /// The requests and connections that were refused or given up before a worker began them.
    unserved: u64,
    handshakes: Handshakes,
    lost_log_lines: LostLogLines,
    servers: BTreeMap<String, Counts>,
    routes: BTreeMap<String, Counts>,
    causes: BTreeMap<CauseKey, u64>,
    rejections: BTreeMap<u16, u64>,
}

/// Counts since the start of the process, or their difference.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Counts {
    requests: u64,
    /// Requests that were answered with 5xx, or whose response broke off.
    errors: u64,
    /// The part of a server's `errors` whose bodies broke off or stalled.
    incomplete: u64,
    /// A server's responses with 4xx.
    rejections: u64,
    /// A server's responses to requests that have returned to this process.
    loops: u64,
    /// Attempts without a response.
    unanswered: u64,
    /// How often outlier detection has begun to bypass a server.
    ejections: u64,
    /// Requests that were refused because their node was overloaded.
    overload_refusals: u64,
    /// Requests that have waited long in a backend's queue, and those that the queue has refused.
    long_waits: u64,
    queue_refusals: u64,
    /// Requests whose client left. They are no part of `requests`.
    abandoned: u64,
    /// Requests of a pool that were refused for a fault of their own.
    refusals: u64,
    classes: ClassCounts,
}

/// The requests of one subject in the time that is judged.
#[derive(Debug, Clone, Copy)]
struct Recent<'h> {
    counts: Counts,
    /// The totals at the beginning of the time.
    start: &'h Sample,
    /// The time in words.
    time: &'static str,
    /// Whether a request has failed since the last sample.
    has_new_failure: bool,
    /// Whether a client has left in the last minute.
    has_new_abandoned: bool,
}

/// One look at the totals.
struct Judge<'j> {
    history: &'j RequestHistory,
    latest: &'j Sample,
    causes: &'j BTreeMap<CauseKey, CauseTraffic>,
    nodes: &'j BTreeMap<String, NodeTraffic>,
    standards: Standards<'j>,
    /// What clients send.
    unit: &'static str,
}

impl RequestHistory {
    /// Judges the totals at the time `now`, and returns which failures have begun or ended since the last call.
    pub(crate) fn add(
        &mut self,
        now: Duration,
        totals: &TrafficTotals,
        standards: Standards<'_>,
    ) -> Vec<FailureChange> {
        let mut latest = Sample::new(now, totals);
        latest.all.overload_refusals += latest.own_overload_refusals(standards.role);
        if latest.all.failed() > self.latest.all.failed() {
            self.last_failure_at = now;
        }
        for (id, counts) in &latest.servers {
            if counts.failed() > self.latest.servers.get(id).map_or(0, |before| before.failed()) {
                self.last_failed_at.insert(id.clone(), now);
            }
        }
        if latest.all.overload_refusals > self.latest.all.overload_refusals {
            self.last_overload_at = now;
        }
        let saturated = latest.saturated_sum.saturating_sub(self.latest.saturated_sum);
        latest.saturated = self.latest.saturated + saturated.min(now.saturating_sub(self.latest.at));
        if !saturated.is_zero() {
            self.last_saturation_at = now;
        }
        self.have_successes_stopped = standards.role != Role::Node && self.judge_successes(&latest);
        let unit = standards.protocol.traits().unit;
        let judge = Judge {
            history: self,
            latest: &latest,
            causes: &totals.causes,
            nodes: &totals.nodes,
            standards,
            unit,
        };
        let (failures, overload) = (judge.failures(), judge.overloaded_nodes());
        let bypassed = totals
            .nodes
            .iter()
            .filter_map(|(id, node)| judge.bypassed_server(id, node.last_failure.map(|last| last.cause)));
        let bypassed = bypassed.filter(|finding| !failures.contains_key(&finding.subject));
        let of_process = judge.saturated_workers().into_iter().chain(judge.refused_connections());
        self.others = of_process
            .chain(judge.abandoned())
            .chain(judge.refusals())
            .chain(judge.rejected_requests())
            .chain(judge.rejecting_servers())
            .chain(judge.failed_handshakes())
            .chain(unseen::full_connections(totals.full_connections))
            .chain(judge.lost_log_lines())
            .chain(bypassed)
            .chain(totals.nodes.keys().filter_map(|id| judge.long_queue(id)))
            .collect();
        self.overload = overload;
        self.record(latest);
        let before = std::mem::replace(&mut self.failures, failures);
        let ended = before.keys().filter(|subject| !self.failures.contains_key(subject));
        let began = self.failures.values().filter(|finding| !before.contains_key(&finding.subject));
        ended.cloned().map(FailureChange::Ended).chain(began.cloned().map(FailureChange::Began)).collect()
    }

    /// Keeps the totals for the figures of the last minute, and judges nothing.
    pub(crate) fn add_unjudged(&mut self, now: Duration, totals: &TrafficTotals) {
        self.record(Sample::new(now, totals));
    }

    fn record(&mut self, latest: Sample) {
        if self.samples.back().is_none_or(|last| latest.at >= last.at + SAMPLE_INTERVAL) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(latest.clone());
        }
        self.latest = latest;
    }

    /// The present findings. That about all requests is left out if one about a server or a route is as severe, and has
    /// its count. A request that waits for its owner makes no attempt, so no backend counts it.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let specific = self.failures.values().filter(|finding| finding.subject != Subject::Pool);
        let worst = specific.map(|finding| finding.severity).max();
        let is_shown = |finding: &&Finding| {
            finding.subject != Subject::Pool
                || Some(finding.severity) > worst
                || finding.clues.reason.as_deref() == Some(Reason::OwnerDown.label())
        };
        let general = self
            .failures
            .get(&Subject::Pool)
            .filter(|it| !is_shown(it) && it.clues.failure != Some(Failure::Ended));
        let failures = self.failures.values().filter(is_shown).cloned().map(|mut finding| {
            let is_suspect =
                |it: &&Finding| it.clues.suspects.iter().any(|id| finding.subject.backend() == Some(id));
            finding.clues.impact = general.filter(is_suspect).and_then(|it| it.clues.brief.clone());
            finding
        });
        self.overload.iter().cloned().chain(failures).chain(self.others.iter().cloned()).collect()
    }

    /// All requests of the last minute.
    pub(crate) fn minute(&self) -> MinuteView {
        let before = self.minute_ago(self.latest.at).map(|before| before.all).unwrap_or_default();
        self.latest.all.since(before).into()
    }

    /// The requests of the last minute at each server.
    pub(crate) fn servers(&self) -> BTreeMap<String, MinuteView> {
        self.last_minute(|sample| &sample.servers)
    }

    /// The requests of the last minute on each route.
    pub(crate) fn routes(&self) -> BTreeMap<String, MinuteView> {
        let minutes = self.last_minute(|sample| &sample.routes).into_iter();
        minutes.map(|(name, minute)| (name, MinuteView { classes: None, ..minute })).collect()
    }

    fn last_minute(
        &self,
        counts_of: impl Fn(&Sample) -> &BTreeMap<String, Counts>,
    ) -> BTreeMap<String, MinuteView> {
        let before = self.minute_ago(self.latest.at).map(&counts_of);
        let minute = |(name, counts): (&String, &Counts)| {
            let before = before.and_then(|before| before.get(name)).copied().unwrap_or_default();
            (name.clone(), counts.since(before).into())
        };
        counts_of(&self.latest).iter().map(minute).collect()
    }

    /// The sample that is a minute old, or the first one after the start.
    fn minute_ago(&self, now: Duration) -> Option<&Sample> {
        let is_old = |sample: &&Sample| sample.at + MINUTE <= now;
        self.samples.iter().rev().find(is_old).or_else(|| self.samples.front())
    }
}

impl<'j> Judge<'j> {
    fn failures(&self) -> BTreeMap<Subject, Finding> {
        let Some(all) = self.recent(&Subject::Pool) else { return BTreeMap::new() };
        let FailureLimits { percent_max, server_percent_max } = self.standards.limits;
        let is_failing = |subject: &Subject, recent: &Recent<'_>, percent_max: u32| {
            // A finding begins with a failure, and not because successes have left the time that is judged. It ends
            // clearly below its limit, or it would flap.
            let has_begun = self.history.failures.contains_key(subject);
            let percent = if has_begun { percent_max - percent_max / 4 } else { percent_max };
            (recent.has_new_failure || has_begun)
                && is_share(recent.counts.failed(), recent.counts.requests, percent.into())
        };
        let failing = |all: &[(Subject, Recent<'j>)]| -> Vec<(Subject, Recent<'j>)> {
            all.iter()
                .filter(|(subject, recent)| is_failing(subject, recent, server_percent_max))
                .cloned()
                .collect()
        };
        let (servers, mut routes) = (self.servers(), self.each(&self.latest.routes, Subject::Route));
        routes.retain(|(_, recent)| recent.counts.requests > 0);
        let is_general = is_failing(&Subject::Pool, &all, percent_max);
        let are_alike = fail_alike(servers.iter().map(|(_, recent)| recent.counts));
        let failing_servers = if are_alike { Vec::new() } else { failing(&servers) };
        let mut findings: Vec<_> = failing_servers
            .into_iter()
            .map(|(server, recent)| self.failing_server(server, &recent))
            .collect();
        let (of_tables, others): (Vec<_>, Vec<_>) =
            routes.iter().cloned().partition(|(route, _)| self.has_table(route));
        let of_tables: Vec<_> =
            of_tables.into_iter().filter(|(route, recent)| is_failing(route, recent, percent_max)).collect();
        let failing_routes = failing(&others);
        let is_most = |failed: u64| failed * 3 > all.counts.failed() * 2;
        let are_others_fine = of_tables.len() + failing_routes.len() < routes.len();
        // The only busy server has nothing to be compared with, but its routes have.
        let is_alone = servers.iter().filter(|(_, recent)| recent.counts.requests > 0).count() == 1;
        if (findings.is_empty() && !is_general) || (are_others_fine && (findings.is_empty() || is_alone)) {
            findings.extend(failing_routes.into_iter().map(|(route, recent)| Finding {
                severity: if is_general { Severity::Problem } else { Severity::Warning },
                // Servers are not counted by route.
                ..self.failing_requests(route, &recent, &[], are_alike && is_most(recent.counts.failed()))
            }));
        }
        findings.extend(
            of_tables.into_iter().map(|(route, recent)| self.failing_requests(route, &recent, &[], false)),
        );
        findings.extend(is_general.then(|| self.failing_requests(Subject::Pool, &all, &servers, are_alike)));
        if are_alike && !is_general {
            let attempts = servers.iter().map(|(_, recent)| *recent).reduce(|sum, recent| Recent {
                counts: sum.counts.plus(recent.counts),
                has_new_failure: sum.has_new_failure || recent.has_new_failure,
                ..sum
            });
            let failing =
                attempts.filter(|attempts| is_failing(&Subject::Pool, attempts, server_percent_max));
            let failure = suspects(&servers, 0).first().map(|(id, recent)| self.failure_of(id, recent));
            findings.extend(failing.map(|attempts| hidden_failures(&attempts).with_failure(failure)));
        }
        let calm_for = self.latest.at.saturating_sub(self.history.last_failure_at);
        // The streams that replace broken ones count only when they end, so no success outweighs those.
        let are_broken = is_most(servers.iter().map(|(_, recent)| recent.counts.incomplete).sum());
        if are_broken && calm_for >= MINUTE {
            findings.iter_mut().for_each(|finding| finding.severity = Severity::Warning);
        }
        let is_outage = self.standards.role == Role::ListProxy && self.history.are_most_failing(self.latest);
        findings.iter_mut().for_each(|finding| finding.clues.is_ongoing_outage = is_outage);
        findings
            .into_iter()
            .map(|finding| {
                (finding.subject.clone(), self.soften(self.mark_ended(finding), calm_for < CURRENT))
            })
            .collect()
    }

    fn has_table(&self, route: &Subject) -> bool {
        route_of(route).is_some_and(|name| self.standards.table_routes.contains(&name))
    }

    /// See [`Role`].
    fn soften(&self, finding: Finding, is_current: bool) -> Finding {
        match self.standards.role {
            Role::ListProxy => finding,
            Role::ClusterProxy if is_current => finding,
            Role::ClusterProxy | Role::Node => Finding { severity: Severity::Warning, ..finding },
        }
    }

    fn failing_server(&self, server: Subject, recent: &Recent<'_>) -> Finding {
        let Recent { counts, time, .. } = recent;
        let id = server.backend().unwrap_or_default();
        let failure = self.failure_of(id, recent);
        let count = if failure == Failure::Incomplete {
            counts.incomplete
        } else {
            counts.errors.max(counts.unanswered)
        };
        let figure = format!("{count} of {} {} in {time}", counts.requests, self.unit);
        let mut fault = match failure {
            Failure::Silent => format!("{id} does not respond to {figure}"),
            Failure::Errors => format!("{id} responds with errors (5xx) to {figure}"),
            Failure::Invalid | Failure::Incomplete => format!("{} to {figure}", failure.headline(id, false)),
            _ => format!("{}: {figure}", failure.headline(id, false)),
        };
        // The causes are those of the whole pool. Errors of other servers do not explain the silence of this one.
        let is_own = |label: &str| match failure {
            Failure::Silent => label == Reason::Deadline.label(),
            Failure::Errors => self.standards.protocol.traits().supervises_backends(),
            _ => matches!(failure, Failure::Status(_) | Failure::Resets | Failure::Incomplete),
        };
        let cause = self.main_cause(None, recent).filter(|(key, _)| is_own(key.1));
        fault.extend(cause.map(|(key, _)| self.evidence(key)));
        let brief = format!("{id} failed {figure}");
        Finding::problem(Code::BackendFails, server, fault, failure.step(false))
            .with_failure(failure)
            .with_brief(brief)
    }

    /// How most of the failed attempts at a server have failed.
    fn failure_of(&self, id: &str, recent: &Recent<'_>) -> Failure {
        let Counts { errors, incomplete, unanswered, .. } = recent.counts;
        if unanswered > errors {
            return self.last_failure(id).and_then(|detail| detail.failure).unwrap_or(Failure::Silent);
        }
        let status = self.main_cause(None, recent).and_then(|(key, _)| Failure::of_label(key.1));
        if incomplete * 2 > errors { Failure::Incomplete } else { status.unwrap_or(Failure::Errors) }
    }

    fn last_failure(&self, id: &str) -> Option<FailureDetail> {
        match self.nodes.get(id)?.last_failure?.cause {
            FailureCause::Backend(detail) => Some(detail),
            FailureCause::Path => None,
        }
    }

    /// The failure behind the errors with this label. The latest failed attempt with that reason knows more than the label.
    fn failure_behind(&self, label: &str) -> Option<Failure> {
        let details = self.nodes.values().filter_map(|node| match node.last_failure? {
            LastFailure { at, cause: FailureCause::Backend(detail) } if detail.reason.label() == label => {
                Some((at, detail))
            }
            _ => None,
        });
        match details.max_by_key(|(at, _)| *at) {
            Some((_, detail)) => detail.failure,
            None => Failure::of_cause(label),
        }
    }

    /// The finding about all requests, or those of a route. The one of `servers` that has most failures is named.
    fn failing_requests(
        &self,
        subject: Subject,
        recent: &Recent<'_>,
        servers: &[(Subject, Recent<'_>)],
        are_alike: bool,
    ) -> Finding {
        let (failed, route) = (recent.counts.failed(), route_of(&subject));
        let on_route = route.map_or_else(String::new, |name| format!(" on route {name}"));
        let fault = format!(
            "{failed} of {} {}{on_route} failed in {}",
            recent.counts.requests, self.unit, recent.time
        );
        let all: u64 = servers.iter().map(|(_, server)| server.counts.failed()).sum();
        let worst = servers.iter().find(|(_, server)| server.counts.failed() * 3 > all.max(failed) * 2);
        let place = match worst.and_then(|(server, _)| server.backend()) {
            _ if are_alike => ", at all backends alike".to_owned(),
            Some(id) => format!(", most of them at {id}"),
            None => String::new(),
        };
        let main = self.main_cause(route, recent);
        let (cause, remedy) = main.map(|(key, advice)| (self.because(key, advice), advice.remedy)).unwrap_or_else(|| {
            let remedy = match route {
                Some(_) => {
                    "look at what the backends need for these requests, such as a database; if their errors are meant, \
                     write `errors_expected: true` into the route"
                }
                None if are_alike => SHARED_CAUSE,
                None => "the backends have responded with 5xx themselves: see their logs",
            };
            (self.example(EXAMPLE_OF_ERROR, route, recent), remedy)
        });
        let code = if route.is_some() { Code::RouteFails } else { Code::RequestsFail };
        let mut suspects = suspects(servers, failed);
        suspects.retain(|(_, server)| main.is_some() || server.counts.errors > 0);
        let failure = match main {
            None => Some(Failure::Errors),
            // These reasons do not say whether a backend has failed, or how.
            Some((key, _))
                if [Reason::Deadline, Reason::OutcomeUnknown].map(Reason::label).contains(&key.1) =>
            {
                suspects.first().map(|(id, recent)| self.failure_of(id, recent))
            }
            Some((key, _)) => self.failure_behind(key.1),
        };
        let of_suspects = failure.filter(|_| !suspects.is_empty());
        let step = of_suspects.filter(|_| main.is_some() || !are_alike).map(|it| it.step(suspects.len() > 1));
        let evidence = match main {
            None => cause.clone(),
            Some((key, _)) if of_suspects.is_some() => self.evidence(key),
            Some((key, _)) => format!(" ({})", key.1),
        };
        let remedy = step.as_deref().unwrap_or(remedy);
        let clues = Box::new(Clues {
            failure,
            reason: main.map(|(key, _)| key.1.to_owned()),
            because: main.and_then(|(_, advice)| headline_clause(advice)),
            suspects: suspects.iter().map(|(id, _)| (*id).to_owned()).collect(),
            brief: Some(format!("{fault}{evidence}")),
            ..Clues::default()
        });
        Finding { clues, ..Finding::problem(code, subject, format!("{fault}{place}{cause}"), remedy) }
    }

    /// The known cause of most failures. `None`: the servers have made most errors.
    fn main_cause(&self, route: Option<&str>, recent: &Recent<'_>) -> Option<(&'j CauseKey, Advice)> {
        let is_relevant = |(key, cause): &(&CauseKey, &CauseTraffic)| {
            let is_example = [EXAMPLE_OF_ERROR, EXAMPLE_OF_ABANDONED].contains(&key.1);
            !cause.is_refusal && !is_example && route.is_none_or(|route| route == key.0)
        };
        let counts =
            self.causes.iter().filter(is_relevant).map(|(key, _)| (self.count_since(recent.start, key), key));
        let (_, key) = counts.clone().max()?;
        let is_main = counts.map(|(count, _)| count).sum::<u64>() * 2 > recent.counts.failed();
        let advice = self.advice(key).filter(|_| is_main)?;
        Some((key, advice))
    }

    /// For each cause of refusals, the route that has most of them.
    fn refusals(&self) -> Vec<Finding> {
        let mut worst: BTreeMap<&str, (u64, Finding)> = BTreeMap::new();
        for (key, _) in self.causes.iter().filter(|(_, cause)| cause.is_refusal) {
            let Some((count, finding)) = self.refusals_of(key) else { continue };
            if worst.get(key.1).is_none_or(|(most, _)| count > *most) {
                worst.insert(key.1, (count, finding));
            }
        }
        worst.into_values().map(|(_, finding)| finding).collect()
    }

    fn refusals_of(&self, key: &CauseKey) -> Option<(u64, Finding)> {
        let (advice, (route, label)) = (self.advice(key)?, key);
        let (subject, on_route) = match route.as_str() {
            NO_ROUTE => (Subject::Pool, String::new()),
            _ => (Subject::Route(route.clone()), format!(" on route {route}")),
        };
        let Recent { counts: Counts { requests, .. }, start, time, .. } = self.recent(&subject)?;
        let count = self.count_since(start, key);
        let percent_max = if advice.is_never_noise { 0 } else { self.standards.limits.percent_max };
        let is_new = self.count_since(self.history.minute_ago(self.latest.at)?, key) > 0;
        (is_new && is_share(count, requests, percent_max.into())).then(|| {
            let (unit, because) = (self.unit, self.because(key, advice));
            let server = self.main_rejecting_server(start, count).filter(|_| advice.is_of_servers);
            let place = server.map_or_else(String::new, |id| format!(", most of them by {id}"));
            let fault = format!(
                "{count} of {} {unit}{on_route} were refused in {time}{place}{because}",
                requests.max(count)
            );
            // No client can avoid a refusal that a server makes of the proxy.
            let has_replaced_successes = self.history.have_successes_stopped && count >= REQUESTS_MIN;
            let is_outage = has_replaced_successes
                || (*label == REMOVED_ROW && count >= REQUESTS_MIN && count * 2 >= requests)
                || (advice.is_of_servers
                    && is_share(count, requests, self.standards.limits.percent_max.into()));
            let severity = if is_outage { Severity::Problem } else { Severity::Warning };
            let finding =
                Finding::warning(Code::Refusals, Subject::Cause((*label).to_owned()), fault, advice.remedy);
            let clues = Clues {
                failure: Failure::of_label(label),
                because: headline_clause(advice),
                is_ongoing_outage: has_replaced_successes,
                ..Clues::default()
            };
            (count, Finding { severity, clues: Box::new(clues), ..finding })
        })
    }

    /// The server that has made most of `count` refusals since `start`: the others have made too few 4xx for that.
    fn main_rejecting_server(&self, start: &Sample, count: u64) -> Option<&str> {
        let rejections = self.latest.servers.iter().map(|(id, counts)| {
            (counts.since(start.servers.get(id).copied().unwrap_or_default()).rejections, id.as_str())
        });
        let ((most, id), all) = (rejections.clone().max()?, rejections.map(|(count, _)| count).sum::<u64>());
        (most > 0 && (all - most) * 3 < count).then_some(id)
    }

    fn advice(&self, (_, label): &CauseKey) -> Option<Advice> {
        self.standards.protocol.advice(label).or_else(|| Advice::of_cause(label))
    }

    fn because(&self, key: &CauseKey, advice: Advice) -> String {
        format!(", because {}{}", advice.cause, self.evidence(key))
    }

    /// The label of a cause and its example, in brackets.
    fn evidence(&self, key: &CauseKey) -> String {
        let example =
            self.causes.get(key).map(|cause| cause.example.trim()).filter(|example| !example.is_empty());
        let example = example.map_or_else(String::new, |example| format!(": {}", text::printable(example)));
        format!(" ({}{example})", key.1)
    }

    /// The last request with this label on the route that has most of them, as a part of a sentence.
    fn example(&self, label: &str, route: Option<&str>, recent: &Recent<'_>) -> String {
        let relevant =
            self.causes.iter().filter(|((name, own), _)| *own == label && route.is_none_or(|it| it == name));
        match relevant.map(|(key, cause)| (self.count_since(recent.start, key), &cause.example)).max() {
            Some((1.., example)) => format!(" (for example {})", text::printable(example)),
            _ => String::new(),
        }
    }

    fn count_since(&self, start: &Sample, key: &CauseKey) -> u64 {
        let count = |sample: &Sample| sample.causes.get(key).copied().unwrap_or(0);
        count(self.latest).saturating_sub(count(start))
    }

    fn servers(&self) -> Vec<(Subject, Recent<'j>)> {
        match self.standards.role {
            Role::ListProxy => self.each(&self.latest.servers, Subject::Backend),
            Role::ClusterProxy | Role::Node => Vec::new(),
        }
    }

    fn each(
        &self,
        counts: &BTreeMap<String, Counts>,
        subject: fn(String) -> Subject,
    ) -> Vec<(Subject, Recent<'j>)> {
        let subjects = counts.keys().cloned().map(subject);
        subjects.filter_map(|subject| Some((subject.clone(), self.recent(&subject)?))).collect()
    }

    /// The requests of the last minute, or of the last ten if it had few. `None` before the first sample.
    fn recent(&self, subject: &Subject) -> Option<Recent<'j>> {
        let (oldest, last) = (self.history.samples.front()?, self.history.samples.back()?);
        let since = |sample: &Sample| self.latest.counts(subject).since(sample.counts(subject));
        let minute_ago = self.history.minute_ago(self.latest.at)?;
        let minute = since(minute_ago);
        let (start, time) = match minute.requests + minute.abandoned >= REQUESTS_MIN {
            true => (minute_ago, "the last minute"),
            // An idle backend, as in a backup pool, has no successes that would outweigh the failures of its outage.
            false => match subject.backend().and_then(|id| self.history.first_since_recovery(id)) {
                Some(first) => (first, "the time since its recovery"),
                None => (oldest, "the last ten minutes"),
            },
        };
        let (has_new_failure, has_new_abandoned) = (since(last).failed() > 0, minute.abandoned > 0);
        Some(Recent { counts: since(start), start, time, has_new_failure, has_new_abandoned })
    }
}

impl Sample {
    fn new(at: Duration, totals: &TrafficTotals) -> Self {
        let counts =
            |requests, errors, abandoned| Counts { requests, errors, abandoned, ..Counts::default() };
        let routes = totals
            .routes
            .iter()
            .map(|(name, it)| (name.clone(), counts(it.requests, it.failed, it.abandoned)));
        let servers = totals.nodes.iter().map(|(id, node)| {
            let NodeTraffic {
                answers, errors, incomplete, rejections, failures, ejections, abandoned, ..
            } = *node;
            let requests = answers + failures;
            (
                id.clone(),
                Counts {
                    requests,
                    errors,
                    incomplete,
                    rejections,
                    loops: node.loops,
                    unanswered: failures,
                    ejections,
                    overload_refusals: node.overload_refusals,
                    long_waits: node.queue.long_waits,
                    queue_refusals: node.queue.refusals,
                    abandoned,
                    refusals: 0,
                    classes: node.classes,
                },
            )
        });
        let refusals = totals.causes.values().filter(|cause| cause.is_refusal).map(|cause| cause.count);
        let turned_down: u64 = refusals.chain(totals.rejections.values().copied()).sum();
        Self {
            successes: totals.requests.saturating_sub(totals.failed + turned_down),
            at,
            all: Counts {
                overload_refusals: totals.nodes.values().map(|node| node.overload_refusals).sum(),
                refusals: totals.refusals(),
                classes: totals.classes,
                ..counts(totals.requests, totals.failed, totals.abandoned)
            },
            refused_connections: totals.refused_connections,
            saturated_sum: totals.saturated,
            saturated: Duration::ZERO,
            unserved: totals.refused + totals.backlog_departures,
            handshakes: totals.handshakes.clone(),
            lost_log_lines: totals.lost_log_lines.clone(),
            servers: servers.collect(),
            routes: routes.collect(),
            causes: totals.causes.iter().map(|(key, cause)| (key.clone(), cause.count)).collect(),
            rejections: totals.rejections.clone(),
        }
    }

    fn counts(&self, subject: &Subject) -> Counts {
        let counts = match subject {
            Subject::Backend(id) => self.servers.get(id),
            Subject::Route(name) => self.routes.get(name),
            _ => Some(&self.all),
        };
        counts.copied().unwrap_or_default()
    }
}

impl Counts {
    fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: with(self.requests, other.requests),
            errors: with(self.errors, other.errors),
            incomplete: with(self.incomplete, other.incomplete),
            rejections: with(self.rejections, other.rejections),
            loops: with(self.loops, other.loops),
            unanswered: with(self.unanswered, other.unanswered),
            ejections: with(self.ejections, other.ejections),
            overload_refusals: with(self.overload_refusals, other.overload_refusals),
            long_waits: with(self.long_waits, other.long_waits),
            queue_refusals: with(self.queue_refusals, other.queue_refusals),
            abandoned: with(self.abandoned, other.abandoned),
            refusals: with(self.refusals, other.refusals),
            classes: std::array::from_fn(|at| with(self.classes[at], other.classes[at])),
        }
    }

    fn failed(self) -> u64 {
        self.errors + self.unanswered
    }
}

impl From<Counts> for MinuteView {
    fn from(Counts { requests, errors, unanswered, refusals, abandoned, classes, .. }: Counts) -> Self {
        Self { requests, errors, unanswered, refused: refusals, abandoned, classes: Some(classes) }
    }
}

/// All servers fail, but their clients get no errors.
fn hidden_failures(Recent { counts, time, .. }: &Recent<'_>) -> Finding {
    let fault = format!(
        "{} of {} attempts failed in {time}, at all backends alike; clients got the response to a retry, or that of the backup",
        counts.failed(),
        counts.requests
    );
    Finding::problem(Code::RequestsFail, Subject::Pool, fault, SHARED_CAUSE)
}

/// The servers that fail about as often as the worst one. Empty if most of the `failed` requests have reached no server.
fn suspects<'s, 'h>(servers: &'s [(Subject, Recent<'h>)], failed: u64) -> Vec<(&'s str, &'s Recent<'h>)> {
    let counts = || servers.iter().map(|(_, recent)| recent.counts);
    let permille = |counts: Counts| counts.failed() * 1_000 / counts.requests.max(FAILURES_MIN);
    let worst =
        counts().map(permille).max().filter(|_| counts().map(Counts::failed).sum::<u64>() * 2 > failed);
    let failing = servers
        .iter()
        .filter(|(_, it)| worst.is_some_and(|worst| permille(it.counts) * ALIKE_TIMES_MAX >= worst));
    failing.filter_map(|(server, recent)| Some((server.backend()?, recent))).collect()
}

fn headline_clause(advice: Advice) -> Option<String> {
    (advice.cause.len() <= HEADLINE_CLAUSE_MAX).then(|| advice.cause.to_owned())
}

fn route_of(subject: &Subject) -> Option<&str> {
    if let Subject::Route(name) = subject { Some(name) } else { None }
}

/// Whether `part` is no chance, and at least this share of `all`.
fn is_share(part: u64, all: u64, percent: u64) -> bool {
    part >= FAILURES_MIN && part * 100 >= all * percent
}

/// Whether several servers fail, and none much more often than another. Then the cause is not at one of them.
fn fail_alike(servers: impl Iterator<Item = Counts>) -> bool {
    let busy = servers.filter(|counts| counts.requests >= FAILURES_MIN);
    let permille: Vec<u64> = busy.map(|counts| counts.failed() * 1_000 / counts.requests).collect();
    match (permille.iter().min(), permille.iter().max()) {
        (Some(least), Some(most)) => permille.len() > 1 && *least > 0 && *most <= least * ALIKE_TIMES_MAX,
        _ => false,
    }
}

#[cfg(test)]
#[path = "requests_tests.rs"]
mod tests;
