//! Troubles that no share of failed requests shows: clients that leave or cannot connect, and servers that reject requests
//! or are bypassed.

use ringway_dispatch::metrics::worker::FailureCause;
use ringway_dispatch::metrics::{HandshakeRefusal, Handshakes};
use ringway_proxy::metrics::EXAMPLE_OF_ABANDONED;
use ringway_reason::advice::PROXY_HEADER_STEP;
use ringway_reason::failure::Failure;
use ringway_reason::finding::{Code, Finding, Severity, Subject};

use super::{Counts, Judge, Recent, Role, is_share};
use crate::text;

/// Share of the requests, in percent, whose clients may leave without a warning. Browsers cancel some.
const ABANDONED_WARNING_PERCENT: u64 = 10;
/// The same for a problem.
const ABANDONED_PROBLEM_PERCENT: u64 = 50;
/// A server has unusually many rejected or abandoned requests if its share is this many times that of the others.
const UNUSUAL_TIMES_MIN: u64 = 4;
/// Fewer events may come from one client.
const UNUSUAL_COUNT_MIN: u64 = 20;
/// A server may reject only a part of its requests, such as the writes.
const REJECTIONS_PERCENT_MIN: u64 = 20;

impl Judge<'_> {
    /// Clients with a short timeout leave before any timeout of the proxy makes their requests fail.
    pub(super) fn abandoned(&self) -> Vec<Finding> {
        let is_above = |Recent { counts, has_new_abandoned, .. }: &Recent<'_>, percent| {
            *has_new_abandoned && is_share(counts.abandoned, counts.requests + counts.abandoned, percent)
        };
        let finding = |(subject, recent): (Subject, Recent<'_>)| {
            let Counts { requests, abandoned, .. } = recent.counts;
            let (whom, remedy) = match subject.backend() {
                Some(id) => (id, "see whether it hangs or is overloaded"),
                None => (
                    "a response",
                    "find out why the backends are slow; if clients end long polls themselves, write \
                     `errors_expected: true` into their route",
                ),
            };
            let (all, unit, time) = (requests + abandoned, self.unit, recent.time);
            let of_route = |name: &&String| {
                let route = Subject::Route((*name).clone());
                self.latest.counts(&route).since(recent.start.counts(&route)).abandoned * 3 > abandoned * 2
            };
            let route = self.latest.routes.keys().find(of_route).filter(|_| self.latest.routes.len() > 1);
            let place = route.map_or_else(String::new, |name| format!(", most of them on route {name}"));
            let example = self.example(EXAMPLE_OF_ABANDONED, None, &recent);
            let brief =
                format!("clients gave up waiting for {whom} in {abandoned} of {all} {unit} in {time}");
            let fault = format!("{brief}{place}{example}, and response times leave these out");
            let finding = match is_above(&recent, ABANDONED_PROBLEM_PERCENT) {
                true => Finding::problem(Code::ClientsGiveUp, subject, fault, remedy),
                false => Finding::warning(Code::ClientsGiveUp, subject, fault, remedy),
            };
            let finding = finding.with_failure(Failure::Silent).with_brief(brief);
            self.soften(finding, self.latest.all.abandoned > self.history.latest.all.abandoned)
        };
        let servers = self.servers();
        let sum = servers.iter().fold(Counts::default(), |sum, (_, recent)| sum.plus(recent.counts));
        // A server may hang on a part of its requests, such as the writes.
        let stands_out = |own: Counts, rest: Counts| {
            rest.requests >= UNUSUAL_COUNT_MIN
                && own.abandoned * (rest.requests + rest.abandoned)
                    >= UNUSUAL_TIMES_MIN * rest.abandoned * (own.requests + own.abandoned)
        };
        let (hanging, others): (Vec<_>, Vec<_>) = servers.into_iter().partition(|(_, recent)| {
            is_above(recent, ABANDONED_PROBLEM_PERCENT)
                || (is_above(recent, ABANDONED_WARNING_PERCENT)
                    && stands_out(recent.counts, sum.since(recent.counts)))
        });
        if !hanging.is_empty()
            && others.iter().any(|(_, recent)| recent.counts.requests > recent.counts.abandoned)
        {
            return hanging.into_iter().map(finding).collect();
        }
        let all = self.recent(&Subject::Pool).filter(|all| is_above(all, ABANDONED_WARNING_PERCENT));
        all.map(|all| finding((Subject::Pool, all))).into_iter().collect()
    }

    /// A 4xx is no failure. But a server that is alone with many of them has a wrong version or configuration, or has lost
    /// its data.
    pub(super) fn rejecting_servers(&self) -> Vec<Finding> {
        let is_judged =
            self.standards.protocol.traits().has_routes && !matches!(self.standards.role, Role::Node);
        let servers = if is_judged { self.each(&self.latest.servers, Subject::Backend) } else { Vec::new() };
        let all = servers.iter().fold(Counts::default(), |sum, (_, recent)| sum.plus(recent.counts));
        let finding = |(server, Recent { counts: own, time, .. }): (Subject, Recent<'_>)| {
            let (others, minute_ago) = (all.since(own), self.history.minute_ago(self.latest.at)?);
            let is_unusual = own.rejections >= UNUSUAL_COUNT_MIN
                && is_share(own.rejections, own.requests, REJECTIONS_PERCENT_MIN)
                && others.requests >= UNUSUAL_COUNT_MIN
                && own.rejections * others.requests >= UNUSUAL_TIMES_MIN * others.rejections * own.requests
                && self.latest.counts(&server).rejections > minute_ago.counts(&server).rejections;
            let fault = format!(
                "{} responded to {} of {} requests with 4xx in {time}, the other backends {} of {}",
                server.backend()?,
                own.rejections,
                own.requests,
                others.rejections,
                others.requests
            );
            let remedy =
                "compare its version, configuration and data with theirs; the access log shows the requests";
            is_unusual.then(|| Finding::warning(Code::BackendRejects, server, fault, remedy))
        };
        servers.into_iter().filter_map(finding).collect()
    }

    /// A server that outlier detection bypasses gets too few attempts for any share to show its failures.
    pub(super) fn bypassed_server(&self, id: &str, last_failure: Option<FailureCause>) -> Option<Finding> {
        let server = Subject::Backend(id.to_owned());
        let now = self.latest.counts(&server);
        let is_of_path = last_failure == Some(FailureCause::Path);
        if !(is_of_path || self.standards.role == Role::ListProxy) || now.ejections == 0 {
            return None;
        }
        let recovered_at = self.history.first_since_recovery(id).map(|sample| sample.at).unwrap_or_default();
        let starts = self.history.samples.iter().filter(|sample| sample.at >= recovered_at);
        let mut periods = starts.map(|sample| now.since(sample.counts(&server)));
        if is_of_path {
            // Small requests pass such a path, also between two bypasses.
            let minute = now.since(self.history.minute_ago(self.latest.at)?.counts(&server));
            periods.find(|period| {
                period.ejections > 0 && (minute.ejections > 0 || minute.requests == minute.failed())
            })?;
            let fault = format!("the network loses requests from here to {id}; other nodes forward them");
            let remedy =
                "compare the MTU along the path: `ping -M do -s 1472 HOST` shows whether large packets pass";
            return Some(Finding::warning(Code::BackendFails, server, fault, remedy));
        }
        let counts = periods.find(|period| period.ejections > 0 && period.requests == period.failed())?;
        let failure = self.failure_of(id, &Recent { counts, ..self.recent(&server)? });
        let brief = format!("{id} is bypassed");
        let why = match last_failure {
            Some(FailureCause::Backend(detail)) if counts.unanswered > 0 => {
                format!(" ({})", detail.words.unwrap_or(detail.reason.label()))
            }
            _ => String::new(),
        };
        let fault = format!(
            "{}{why}, so {brief}; its keys go to other backends where the pool allows that",
            failure.headline(id, false)
        );
        Some(
            Finding::warning(Code::BackendFails, server, fault, failure.step(false))
                .with_failure(failure)
                .with_brief(brief),
        )
    }

    pub(super) fn refused_connections(&self) -> Option<Finding> {
        let before = self.history.minute_ago(self.latest.at)?.refused_connections;
        let fault = "new connections of clients are closed at once: as many are open as `edge.connections_max` or the \
                     limit of open files allows";
        let remedy = "`ss -tn` on this machine shows which client has them: stop it, or raise the limit";
        let finding = Finding::problem(Code::ClientsRefused, Subject::Process, fault, remedy);
        let is_current = self.latest.refused_connections > self.history.latest.refused_connections;
        (self.latest.refused_connections > before).then(|| self.soften(finding, is_current))
    }

    /// Scanners fail some handshakes at every public address. So the failures must outnumber the requests to be a problem.
    pub(super) fn failed_handshakes(&self) -> Option<Finding> {
        let (before, Handshakes { connections, failed, example }) =
            (self.history.minute_ago(self.latest.at)?, &self.latest.handshakes);
        let is_current = *failed > self.history.latest.handshakes.failed;
        let failed = failed.saturating_sub(before.handshakes.failed);
        let connections = connections.saturating_sub(before.handshakes.connections).max(failed);
        if failed < UNUSUAL_COUNT_MIN
            || !is_share(failed, connections, self.standards.limits.percent_max.into())
        {
            return None;
        }
        let example = example.as_ref()?;
        let fault = format!(
            "the TLS handshake failed on {failed} of {connections} new connections in the last minute ({})",
            text::printable(&example.to_string())
        );
        let remedy = match example {
            HandshakeRefusal::ProxyHeader => PROXY_HEADER_STEP,
            HandshakeRefusal::Certificate(_) => {
                "renew the certificates of these clients, or correct `ca` and `crl` in `edge.client_tls`"
            }
            HandshakeRefusal::Other(_) => {
                "see that the clients use TLS, and that the certificate has their host name and its whole chain"
            }
        };
        let is_outage = failed * 2 >= connections && failed >= self.latest.all.since(before.all).requests;
        let severity = if is_outage { Severity::Problem } else { Severity::Warning };
        let finding = Finding::warning(Code::HandshakesFail, Subject::Process, fault, remedy);
        Some(self.soften(Finding { severity, ..finding }, is_current))
    }
}

/// A client queues the requests for which its connection has no stream, so the proxy never sees them.
pub(super) fn full_connections(count: u64) -> Option<Finding> {
    let connections = if count == 1 { "connection has" } else { "connections have" };
    let fault = format!(
        "{count} client {connections} as many streams as `edge.streams_max` allows, so further calls wait in the client"
    );
    let remedy = "raise that limit, or let the client open more connections";
    (count > 0).then(|| Finding::warning(Code::StreamsAtLimit, Subject::Process, fault, remedy))
}
