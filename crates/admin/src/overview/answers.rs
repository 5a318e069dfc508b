//! Whether clients get answers: the share of requests that fail, of all requests, at each ordinary server and on each
//! route.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use ringway_proxy::FailureLimits;
use ringway_proxy::metrics::{NodeTraffic, TrafficTotals};

use crate::api::MinuteView;
use crate::problems::Problem;

/// Fewer failures may be chance.
const FAILURES_MIN: u64 = 5;
/// With fewer requests in the last minute, the last ten minutes are judged.
const REQUESTS_MIN: u64 = 100;
/// Servers fail alike if none of them fails more than this many times as often as another.
const ALIKE_TIMES_MAX: u64 = 3;

const MINUTE: Duration = Duration::from_secs(60);
/// Time between two samples that are kept.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples in ten minutes.
const SAMPLES_MAX: usize = 60;

/// The recent answers, and what was wrong with them at the last look.
#[derive(Debug, Default)]
pub(super) struct AnswerHistory {
    /// Totals of the last ten minutes, oldest first.
    samples: VecDeque<Sample>,
    /// The totals at the last look.
    latest: Sample,
    /// The present faults.
    faults: BTreeMap<Subject, Fault>,
}

/// The requests that fail.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    AllRequests,
    Route(String),
    Server(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AllRequests => f.write_str("all requests"),
            Self::Route(name) => write!(f, "route {name}"),
            Self::Server(id) => f.write_str(id),
        }
    }
}

#[derive(Debug)]
struct Fault {
    problem: Problem,
    /// The fault concerns too few requests to call the state of the proxy faulty.
    is_warning: bool,
}

/// A fault that began or ended.
#[derive(Debug, PartialEq)]
pub(super) enum FaultChange {
    Began(Subject, Problem),
    Ended(Subject),
}

#[derive(Debug, Clone, Default)]
struct Sample {
    at: Duration,
    all: AnswerCounts,
    refused: u64,
    refused_connections: u64,
    servers: BTreeMap<String, AnswerCounts>,
    routes: BTreeMap<String, AnswerCounts>,
}

/// Counts since the start of the process, or their difference.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct AnswerCounts {
    requests: u64,
    /// Requests that were answered with 5xx, or whose answer broke off.
    errors: u64,
    /// Requests without an answer.
    unanswered: u64,
}

impl AnswerCounts {
    fn of_server(traffic: &NodeTraffic) -> Self {
        let NodeTraffic { answers, errors, failures, .. } = traffic;
        Self { requests: answers + failures, errors: *errors, unanswered: *failures }
    }

    fn since(self, earlier: Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(earlier.requests),
            errors: self.errors.saturating_sub(earlier.errors),
            unanswered: self.unanswered.saturating_sub(earlier.unanswered),
        }
    }

    fn failed(self) -> u64 {
        self.errors + self.unanswered
    }

    fn is_above(self, percent_max: u32) -> bool {
        self.failed() >= FAILURES_MIN && self.failed() * 100 >= self.requests * u64::from(percent_max)
    }
}

/// The requests of one subject in the time that is judged.
#[derive(Debug, Clone, Copy)]
struct RecentAnswers {
    counts: AnswerCounts,
    /// The time in words.
    time: &'static str,
    /// Whether a request has failed since the last sample.
    has_new_failure: bool,
}

impl AnswerHistory {
    /// Judges the totals at the time `now`, and returns what has changed since the last call.
    pub(super) fn add(
        &mut self,
        now: Duration,
        totals: &TrafficTotals,
        limits: FailureLimits,
    ) -> Vec<FaultChange> {
        let counts = |requests, errors| AnswerCounts { requests, errors, unanswered: 0 };
        let servers = totals.nodes.iter().map(|(id, traffic)| (id.clone(), AnswerCounts::of_server(traffic)));
        let routes =
            totals.routes.iter().map(|(name, route)| (name.clone(), counts(route.requests, route.failed)));
        let latest = Sample {
            at: now,
            all: counts(totals.requests, totals.failed),
            refused: totals.refused,
            refused_connections: totals.refused_connections,
            servers: servers.collect(),
            routes: routes.collect(),
        };
        let faults = self.judge(&latest, limits);
        if self.samples.back().is_none_or(|last| now >= last.at + SAMPLE_INTERVAL) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(latest.clone());
        }
        self.latest = latest;
        let before = std::mem::replace(&mut self.faults, faults);
        let ended = before.keys().filter(|subject| !self.faults.contains_key(subject));
        let began = self.faults.iter().filter(|(subject, _)| !before.contains_key(subject));
        let began = began.map(|(subject, fault)| FaultChange::Began(subject.clone(), fault.problem.clone()));
        ended.cloned().map(FaultChange::Ended).chain(began).collect()
    }

    /// The present faults: those of servers and routes, or else that of all requests, which names no cause.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let faults = || self.faults.iter().filter(|(_, fault)| !fault.is_warning);
        let has_cause = faults().any(|(subject, _)| *subject != Subject::AllRequests);
        let shown = faults().filter(|(subject, _)| !has_cause || **subject != Subject::AllRequests);
        shown.map(|(_, fault)| fault.problem.clone()).collect()
    }

    /// Faults that concern few of all requests.
    pub(super) fn warnings(&self) -> Vec<Problem> {
        self.faults.values().filter(|fault| fault.is_warning).map(|fault| fault.problem.clone()).collect()
    }

    /// The problem that new connections of clients are closed at once.
    pub(super) fn refused_connections(&self) -> Option<Problem> {
        let count = self.latest.refused_connections - self.minute_ago(self.latest.at)?.refused_connections;
        let fault = "new connections of clients are closed at once: as many are open as `edge.connections_max` or the \
                     limit of open files allows";
        let next = "`ss -tn` on this machine shows which client has them: stop it, or raise the limit";
        (count > 0).then(|| Problem::new(fault, next))
    }

    /// The requests of the last minute at each server.
    pub(super) fn servers(&self) -> BTreeMap<String, MinuteView> {
        self.last_minute(|sample| &sample.servers)
    }

    /// The requests of the last minute on each route.
    pub(super) fn routes(&self) -> BTreeMap<String, MinuteView> {
        self.last_minute(|sample| &sample.routes)
    }

    fn last_minute(
        &self,
        counts_of: impl Fn(&Sample) -> &BTreeMap<String, AnswerCounts>,
    ) -> BTreeMap<String, MinuteView> {
        let before = self.minute_ago(self.latest.at).map(&counts_of);
        let minute = |(name, counts): (&String, &AnswerCounts)| {
            let before = before.and_then(|before| before.get(name)).copied().unwrap_or_default();
            let AnswerCounts { requests, errors, unanswered } = counts.since(before);
            (name.clone(), MinuteView { requests, errors, unanswered })
        };
        counts_of(&self.latest).iter().map(minute).collect()
    }

    /// The sample that is a minute old, or the first one after the start.
    fn minute_ago(&self, now: Duration) -> Option<&Sample> {
        let is_old = |sample: &&Sample| sample.at + MINUTE <= now;
        self.samples.iter().rev().find(is_old).or_else(|| self.samples.front())
    }

    fn judge(&self, latest: &Sample, limits: FailureLimits) -> BTreeMap<Subject, Fault> {
        let mut faults = BTreeMap::new();
        let Some(all) = self.recent(latest, |sample| sample.all) else { return faults };
        let is_faulty = |subject: &Subject, answers: &RecentAnswers, percent_max| {
            // A fault begins with a failure, and not because successes have left the time that is judged.
            let is_present = answers.has_new_failure || self.faults.contains_key(subject);
            is_present && answers.counts.is_above(percent_max)
        };
        let recent_of = |counts_of: fn(&Sample) -> &BTreeMap<String, AnswerCounts>,
                         subject: fn(String) -> Subject| {
            let answers = |name: &str| {
                self.recent(latest, |sample| counts_of(sample).get(name).copied().unwrap_or_default())
            };
            let names = counts_of(latest).keys();
            names.filter_map(|name| Some((subject(name.clone()), answers(name)?))).collect::<Vec<_>>()
        };
        let servers = recent_of(|sample| &sample.servers, Subject::Server);
        let mut routes = recent_of(|sample| &sample.routes, Subject::Route);
        routes.retain(|(_, answers)| answers.counts.requests > 0);
        let is_general = is_faulty(&Subject::AllRequests, &all, limits.percent_max);
        let fail_alike = fail_alike(servers.iter().map(|(_, answers)| answers.counts));
        if fail_alike {
            let failing: Vec<_> = routes
                .iter()
                .filter(|(subject, answers)| is_faulty(subject, answers, limits.server_percent_max))
                .collect();
            if failing.len() < routes.len() {
                faults.extend(failing.into_iter().map(|(subject, answers)| {
                    let fault = Fault { problem: route_fault(subject, answers), is_warning: !is_general };
                    (subject.clone(), fault)
                }));
            }
        } else {
            let failing = servers
                .iter()
                .filter(|(subject, answers)| is_faulty(subject, answers, limits.server_percent_max));
            faults.extend(failing.map(|(subject, answers)| {
                (subject.clone(), Fault { problem: server_fault(subject, answers), is_warning: false })
            }));
        }
        if is_general {
            let refused =
                latest.refused.saturating_sub(self.samples.front().map_or(0, |first| first.refused));
            let problem = general_fault(&all, refused, fail_alike);
            faults.insert(Subject::AllRequests, Fault { problem, is_warning: false });
        }
        faults
    }

    /// The answers of the last minute, or of the last ten if it had few requests. `None` before the first sample.
    fn recent(&self, latest: &Sample, counts_of: impl Fn(&Sample) -> AnswerCounts) -> Option<RecentAnswers> {
        let (oldest, last) = (self.samples.front()?, self.samples.back()?);
        let now = counts_of(latest);
        let minute = now.since(counts_of(self.minute_ago(latest.at)?));
        let (counts, time) = if minute.requests >= REQUESTS_MIN {
            (minute, "the last minute")
        } else {
            (now.since(counts_of(oldest)), "the last ten minutes")
        };
        Some(RecentAnswers { counts, time, has_new_failure: now.since(counts_of(last)).failed() > 0 })
    }
}

/// Whether several servers fail, and none much more often than another. Then the cause is not at one of them.
fn fail_alike(servers: impl Iterator<Item = AnswerCounts>) -> bool {
    let busy = servers.filter(|counts| counts.requests >= FAILURES_MIN);
    let permille: Vec<u64> = busy.map(|counts| counts.failed() * 1_000 / counts.requests).collect();
    match (permille.iter().min(), permille.iter().max()) {
        (Some(least), Some(most)) => permille.len() > 1 && *least > 0 && *most <= least * ALIKE_TIMES_MAX,
        _ => false,
    }
}

fn server_fault(server: &Subject, answers: &RecentAnswers) -> Problem {
    let RecentAnswers { counts: AnswerCounts { requests, errors, unanswered }, time, .. } = answers;
    let (fault, next) = if unanswered > errors {
        (format!("{server} does not answer {unanswered}"), "see whether it hangs, and restart it")
    } else {
        (format!("{server} answers with errors (5xx) to {errors}"), "see its log")
    };
    let next = format!("{next}, or take it out of the list");
    Problem::new(format!("{fault} of {requests} requests in {time}"), next).of_node(&server.to_string())
}

fn route_fault(route: &Subject, answers: &RecentAnswers) -> Problem {
    let RecentAnswers { counts, time, .. } = answers;
    let (failed, requests) = (counts.failed(), counts.requests);
    Problem::new(
        format!("{failed} of {requests} requests on {route} failed in {time}, at all servers alike"),
        "look at what the servers need for these requests, such as a database; if their errors are meant, write \
         `errors_expected: true` into the route",
    )
}

fn general_fault(answers: &RecentAnswers, refused: u64, fail_alike: bool) -> Problem {
    let RecentAnswers { counts, time, .. } = answers;
    let failed = counts.failed();
    let fault = format!("{failed} of {} requests failed in {time}", counts.requests);
    if refused * 2 > failed {
        let next = "add servers, find out why they are slow, or raise the limit";
        return Problem::new(
            format!("{fault}: as many requests are in progress as edge.concurrency_max allows"),
            next,
        );
    }
    if fail_alike {
        let next = "look at what the servers share, such as a database or the network";
        return Problem::new(format!("{fault}, at all servers alike"), next);
    }
    Problem::new(
        fault,
        "the metrics ringway_upstream_answers_total, ringway_requests_total and ringway_errors_total name servers, routes and reasons",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a second with these requests at each server: answered well, with an error, and not answered.
    fn second(
        history: &mut AnswerHistory,
        totals: &mut TrafficTotals,
        at: u64,
        servers: &[(&str, u64, u64, u64)],
    ) -> Vec<FaultChange> {
        for (id, well, errors, unanswered) in servers {
            let server = totals.nodes.entry((*id).to_owned()).or_default();
            server.answers += well + errors;
            server.errors += errors;
            server.failures += unanswered;
            totals.requests += well + errors + unanswered;
            totals.failed += errors + unanswered;
        }
        history.add(Duration::from_secs(at), totals, FailureLimits::default())
    }

    fn faults(history: &AnswerHistory) -> Vec<String> {
        history.problems().into_iter().map(|problem| problem.fault).collect()
    }

    #[test]
    fn failing_server_is_reported_until_it_recovers() {
        let (mut history, mut totals) = (AnswerHistory::default(), TrafficTotals::default());
        let mut changes = Vec::new();
        for at in 0..240 {
            let broken = if (60..120).contains(&at) { ("b", 0, 10, 0) } else { ("b", 10, 0, 0) };
            for change in second(&mut history, &mut totals, at, &[("a", 10, 0, 0), broken]) {
                changes.push((at, change));
            }
            if at == 119 {
                let faults = faults(&history);
                assert!(
                    faults.len() == 1 && faults[0].starts_with("b answers with errors (5xx) to "),
                    "{faults:?}"
                );
            }
        }
        let times: Vec<_> =
            changes.iter().map(|(at, change)| (*at, matches!(change, FaultChange::Ended(_)))).collect();
        assert!(
            times.len() <= 4 && times.last().is_some_and(|(at, ended)| *ended && *at < 200),
            "{changes:?}"
        );
        assert!(faults(&history).is_empty());
    }

    #[test]
    fn fewer_than_five_failed_requests_of_a_server_are_not_reported() {
        let (mut history, mut totals) = (AnswerHistory::default(), TrafficTotals::default());
        for at in 0..60 {
            second(&mut history, &mut totals, at, &[("a", 0, u64::from(at % 15 == 3), 0)]);
        }
        assert!(faults(&history).is_empty(), "four failures");
        second(&mut history, &mut totals, 60, &[("a", 0, 0, 1)]);
        assert_eq!(
            faults(&history),
            ["a answers with errors (5xx) to 4 of 5 requests in the last ten minutes"]
        );
    }

    #[test]
    fn requests_refused_for_the_concurrency_limit_are_reported_with_its_setting() {
        let (mut history, mut totals) = (AnswerHistory::default(), TrafficTotals::default());
        for at in 0..30 {
            (totals.requests, totals.failed) = (totals.requests + 100, totals.failed + 30);
            totals.refused += 30;
            second(&mut history, &mut totals, at, &[("a", 70, 0, 0)]);
        }
        let faults = faults(&history);
        assert!(faults.len() == 1 && faults[0].contains("edge.concurrency_max"), "{faults:?}");
    }

    /// As [`second`], with 10 requests at each of two servers. The given numbers of them fail. They are on the route `api`;
    /// 80 more requests are on `page`.
    fn second_with_routes(
        history: &mut AnswerHistory,
        totals: &mut TrafficTotals,
        at: u64,
        failed: [u64; 2],
    ) {
        let api = totals.routes.entry("api".to_owned()).or_default();
        (api.requests, api.failed) = (api.requests + 20, api.failed + failed.iter().sum::<u64>());
        totals.routes.entry("page".to_owned()).or_default().requests += 80;
        let server = |id, failed| (id, 50 - failed, failed, 0);
        second(history, totals, at, &[server("a", failed[0]), server("b", failed[1])]);
    }

    #[test]
    fn route_that_fails_at_all_servers_is_reported_by_name() {
        let (mut history, mut totals) = (AnswerHistory::default(), TrafficTotals::default());
        (0..120).for_each(|at| second_with_routes(&mut history, &mut totals, at, [10, 9]));
        let faults = faults(&history);
        assert!(faults.len() == 1 && faults[0].contains("on route api"), "{faults:?}");
        assert!(faults[0].ends_with("at all servers alike") && history.warnings().is_empty(), "{faults:?}");
    }

    #[test]
    fn failing_route_with_a_small_share_of_all_requests_gives_only_a_warning() {
        let (mut history, mut totals) = (AnswerHistory::default(), TrafficTotals::default());
        for at in 0..120 {
            totals.routes.entry("page".to_owned()).or_default().requests += 1_000;
            totals.requests += 1_000;
            second_with_routes(&mut history, &mut totals, at, [10, 9]);
        }
        assert_eq!(faults(&history), [""; 0]);
        let warnings = history.warnings();
        assert!(warnings.len() == 1 && warnings[0].fault.contains("on route api"), "{warnings:?}");
    }

    #[test]
    fn failure_of_all_servers_on_all_routes_is_reported_once() {
        let (mut history, mut totals) = (AnswerHistory::default(), TrafficTotals::default());
        for at in 0..120 {
            let api = totals.routes.entry("api".to_owned()).or_default();
            (api.requests, api.failed) = (api.requests + 20, api.failed + 20);
            second(&mut history, &mut totals, at, &[("a", 0, 10, 0), ("b", 0, 10, 0)]);
        }
        let faults = faults(&history);
        assert!(faults.len() == 1 && faults[0].ends_with("at all servers alike"), "{faults:?}");
    }

    #[test]
    fn failed_requests_are_reported_if_their_share_reaches_the_configured_limit() {
        let totals_at =
            |at: u64| TrafficTotals { requests: at * 100, failed: at * 30, ..TrafficTotals::default() };
        for (percent_max, is_faulty) in [(30, true), (31, false), (100, false)] {
            let mut history = AnswerHistory::default();
            let limits = FailureLimits { percent_max, ..FailureLimits::default() };
            (0..30).for_each(|at| _ = history.add(Duration::from_secs(at), &totals_at(at), limits));
            assert_eq!(!faults(&history).is_empty(), is_faulty, "{percent_max}");
        }
    }
}
