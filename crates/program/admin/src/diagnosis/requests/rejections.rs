//! A pool whose backends respond to many requests with the same 4xx, or begin to redirect them all. No request counts as
//! failed then, and no backend need differ from the others.

use ringway_reason::finding::{Code, Finding, Severity, Subject};

use super::outage::NEARLY_ALL_PERCENT;
use super::{Judge, REQUESTS_MIN, Role, Sample, is_share};
use crate::text;

/// Below a half, so that the finding is steady if every second backend is wrong.
const MANY_PERCENT: u64 = 40;
/// Fewer requests in a wrong form may be chance.
const WRONG_FORMS_MIN: u64 = 20;

impl Judge<'_> {
    /// The finding about the most frequent status that has one. A finding that names a backend says more.
    pub(super) fn rejected_requests(&self) -> Option<Finding> {
        let is_of_one_backend = !self.history.have_successes_stopped && !self.rejecting_servers().is_empty();
        if self.standards.role == Role::Node || is_of_one_backend {
            return None;
        }
        let minute_ago = self.history.minute_ago(self.latest.at)?;
        let findings = self.latest.rejections.keys().filter_map(|status| {
            let in_minute = self.rejections_since(minute_ago, *status);
            Some((in_minute, self.rejected_with(*status, in_minute)?))
        });
        findings.max_by_key(|(in_minute, _)| *in_minute).map(|(_, finding)| finding)
    }

    /// Judges the shortest period that has enough requests, so that the finding begins and ends soon after its cause.
    fn rejected_with(&self, status: u16, in_minute: u64) -> Option<Finding> {
        let is_frequent = in_minute >= REQUESTS_MIN;
        let requests_min = if is_about_form(status) { WRONG_FORMS_MIN } else { REQUESTS_MIN };
        if in_minute == 0 || !(is_frequent || is_about_form(status)) {
            return None;
        }
        // Some services do nothing but redirect.
        let is_redirect = status < 400;
        if is_redirect && !self.history.have_successes_stopped {
            return None;
        }
        let start = self.history.start_of_period(self.latest, requests_min)?;
        let requests = self.latest.all.since(start.all).requests;
        // A worker counts the status a moment before the request.
        let count = self.rejections_since(start, status).min(requests);
        // A burst of one client lies within the period.
        let is_lasting = in_minute > count;
        if !is_share(count, requests, self.percent_min(status, is_lasting)) {
            return None;
        }
        let time = text::seconds(self.latest.at.saturating_sub(start.at).as_secs_f64().round());
        let fault = format!(
            "the backends responded with {status} to {count} of {requests} requests in the last {time}"
        );
        let mut finding = Finding::warning(Code::RequestsRejected, Subject::Pool, fault, remedy(status));
        let are_all_wrong = is_about_form(status)
            && is_share(count, requests, NEARLY_ALL_PERCENT)
            && self.standards.role == Role::ListProxy;
        if is_frequent && !is_redirect && (are_all_wrong || self.history.have_successes_stopped) {
            finding.severity = Severity::Problem;
            finding.clues.is_ongoing_outage = true;
        }
        Some(finding)
    }

    /// A finding ends clearly below the share at which it begins, or it would flap.
    fn percent_min(&self, status: u16, is_lasting: bool) -> u64 {
        // Some logins get two challenges for each success.
        let is_challenge = matches!(status, 401 | 407);
        let percent = if is_lasting && !is_challenge { MANY_PERCENT } else { NEARLY_ALL_PERCENT };
        let has_begun = self.history.others.iter().any(|finding| finding.code == Code::RequestsRejected);
        if has_begun { percent - percent / 4 } else { percent }
    }

    fn rejections_since(&self, start: &Sample, status: u16) -> u64 {
        let count = |sample: &Sample| sample.rejections.get(&status).copied().unwrap_or(0);
        count(self.latest).saturating_sub(count(start))
    }
}

/// Whether the status refuses the form of a request. Any other 4xx is the right response to some clients, such as one whose
/// token has expired, and that client may be alone in a quiet pool.
fn is_about_form(status: u16) -> bool {
    matches!(status, 400 | 405 | 406 | 411 | 413 | 414 | 415 | 426 | 431)
}

fn remedy(status: u16) -> &'static str {
    match status {
        300..400 => {
            "if they redirect to HTTPS in a loop, set `headers.x_forwarded`, and let the backends trust the proxy; if the \
             redirects are meant, write `errors_expected: true` into the route"
        }
        400 => {
            "the backends' logs may say why: the usual causes are headers or cookies above their size limit, a `Host` that they \
             do not know, HTTPS ports in a pool without `upstream.tls`, and a missing client certificate of the proxy"
        }
        401 | 407 => {
            "renew the clients' credentials, or repair what verifies them; check that `front_door` does not remove them"
        }
        403 => {
            "check that the backends allow the proxy's address, the clients' `Host` and the clients' credentials"
        }
        404 | 405 | 410 => {
            "check the ports in the list, the route's `rewrite`, and the clients' `Host` and paths"
        }
        413 | 414 | 431 => "raise the backends' limit on the size of requests, or make the clients send less",
        426 => "make `upstream.tls`, `upstream.protocol` and `upstream.upgrades` agree with the backends",
        429 => {
            "raise the backends' rate limit; if it counts by address, set `headers.x_forwarded`, and let the backends trust \
             the proxy"
        }
        _ => {
            "the access log shows the requests, and the backends' logs may say why; if these responses are meant, write \
             `errors_expected: true` into the route"
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringway_proxy::metrics::TrafficTotals;

    use super::super::RequestHistory;
    use super::super::tests::list_proxy;
    use super::*;

    /// The finding in each of 200 seconds. `statuses_at` returns the responses of a second.
    fn findings(statuses_at: impl Fn(u64) -> Vec<u16>) -> Vec<Option<Finding>> {
        findings_during(200, statuses_at)
    }

    fn findings_during(seconds: u64, statuses_at: impl Fn(u64) -> Vec<u16>) -> Vec<Option<Finding>> {
        let mut history = RequestHistory::default();
        let mut totals = TrafficTotals::default();
        let finding_at = |at| {
            history.add(Duration::from_secs(at), &totals, list_proxy());
            for status in statuses_at(at) {
                totals.requests += 1;
                if status >= 300 {
                    *totals.rejections.entry(status).or_default() += 1;
                }
            }
            history.findings().pop()
        };
        (0..seconds).map(finding_at).collect()
    }

    #[test]
    fn same_4xx_for_many_requests_is_judged_by_its_status_its_share_and_its_rate() {
        let mixed = |good, status| [vec![200; good], vec![status; 100 - good]].concat();
        for (each_second, expected) in [
            (mixed(5, 400), Some(Severity::Problem)),
            (mixed(6, 400), Some(Severity::Warning)),
            (mixed(60, 400), Some(Severity::Warning)),
            (mixed(61, 400), None),
            (mixed(33, 403), Some(Severity::Warning)),
            (mixed(18, 429), Some(Severity::Warning)),
            (mixed(0, 301), None),
            (vec![400], Some(Severity::Warning)),
            (mixed(0, 401), Some(Severity::Problem)),
            (mixed(0, 418), Some(Severity::Problem)),
            (mixed(33, 401), None),
            (vec![401], None),
            ([[400, 403]; 50].concat(), Some(Severity::Problem)),
        ] {
            let found = findings(|_| each_second.clone()).pop().flatten();
            assert_eq!(found.map(|it| it.severity), expected, "{each_second:?}");
        }
    }

    #[test]
    fn status_that_takes_the_place_of_the_successes_is_an_outage_for_as_long_as_it_lasts() {
        for (status, severity) in
            [(301, Severity::Warning), (401, Severity::Problem), (403, Severity::Problem)]
        {
            let found =
                findings_during(2_000, |at| vec![if (100..1_900).contains(&at) { status } else { 200 }; 10]);
            assert!(
                found[125..1_900].iter().all(|it| it.as_ref().is_some_and(|it| it.severity == severity)),
                "{status}"
            );
            assert!(found[..100].iter().chain(&found[1_920..]).all(Option::is_none), "{status}");
        }
    }

    #[test]
    fn flood_of_refused_requests_beside_the_usual_successes_is_no_outage() {
        let found = findings(|at| [vec![200; 10], vec![403; if at < 100 { 0 } else { 1_000 }]].concat());
        assert!(found.iter().flatten().all(Finding::is_warning) && found[199].is_some());
    }

    #[test]
    fn finding_does_not_flap_around_its_share() {
        let found =
            findings(|at| [vec![400; 40], vec![200; if at / 25 % 2 == 0 { 55 } else { 65 }]].concat());
        assert!(found[25..].iter().all(Option::is_some));
    }

    #[test]
    fn rejections_are_named_and_end_within_20_seconds() {
        let found = findings(|at| vec![if (100..150).contains(&at) { 400 } else { 200 }; 10]);
        let times: Vec<_> = (0..200).filter(|at| found[*at].is_some()).collect();
        assert!(matches!(times[..], [100..=120, .., 150..=170]), "{times:?}");
        let text = found[140].as_ref().unwrap().to_string();
        assert!(
            text.starts_with("the backends responded with 400 to 100 of 100 requests in the last 10"),
            "{text}"
        );
        assert!(text.contains("`upstream.tls`"), "{text}");
    }

    #[test]
    fn few_rejections_and_a_short_burst_are_no_finding_and_old_ones_end() {
        let few = findings(|at| vec![400; if at == 5 { 19 } else { 0 }]);
        let burst = findings(|at| if at == 100 { vec![400; 50] } else { vec![200] });
        assert!(few.iter().chain(&burst).all(Option::is_none));
        let old = findings(|at| vec![400; if at == 5 { 20 } else { 0 }]);
        assert!(old[60].is_some() && old[80].is_none());
    }
}
