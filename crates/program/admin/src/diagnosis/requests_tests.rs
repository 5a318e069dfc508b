//! The rules about failed, refused and abandoned requests.

use ringway_proxy::HttpPool;

use super::*;

pub(super) fn list_proxy() -> Standards<'static> {
    Standards {
        limits: FailureLimits::default(),
        protocol: &HttpPool { has_failover: true },
        role: Role::ListProxy,
        table_routes: &[],
    }
}

fn last_failure(detail: FailureDetail) -> Option<LastFailure> {
    Some(LastFailure { at: tokio::time::Instant::now(), cause: FailureCause::Backend(detail) })
}

fn warnings_of(history: &RequestHistory) -> Vec<Finding> {
    history.findings().into_iter().filter(Finding::is_warning).collect()
}

fn add_cause(totals: &mut TrafficTotals, route: &str, label: &'static str, count: u64, is_refusal: bool) {
    let cause = totals.causes.entry((route.to_owned(), label)).or_default();
    *cause = CauseTraffic { count: cause.count + count, is_refusal, example: "key `h1`\x1b[2J".to_owned() };
}

/// Adds a second with these requests at each server: answered well, with an error, and not answered.
fn second(
    history: &mut RequestHistory,
    totals: &mut TrafficTotals,
    at: u64,
    servers: &[(&str, u64, u64, u64)],
) -> Vec<FailureChange> {
    for (id, well, errors, unanswered) in servers {
        let server = totals.nodes.entry((*id).to_owned()).or_default();
        server.answers += well + errors;
        server.errors += errors;
        server.failures += unanswered;
        totals.requests += well + errors + unanswered;
        totals.failed += errors + unanswered;
    }
    history.add(Duration::from_secs(at), totals, list_proxy())
}

fn faults(history: &RequestHistory) -> Vec<String> {
    history
        .findings()
        .into_iter()
        .filter(|finding| !finding.is_warning())
        .map(|problem| problem.fault)
        .collect()
}

#[test]
fn failing_server_is_reported_until_it_recovers() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    let mut changes = Vec::new();
    for at in 0..240 {
        let broken = if (60..120).contains(&at) { ("b", 0, 10, 0) } else { ("b", 10, 0, 0) };
        for change in second(&mut history, &mut totals, at, &[("a", 10, 0, 0), broken]) {
            changes.push((at, change));
        }
        if at == 119 {
            let faults = faults(&history);
            assert!(
                faults.len() == 1 && faults[0].starts_with("b responds with errors (5xx) to "),
                "{faults:?}"
            );
        }
    }
    let times: Vec<_> =
        changes.iter().map(|(at, change)| (*at, matches!(change, FailureChange::Ended(_)))).collect();
    assert!(times.len() <= 4 && times.last().is_some_and(|(at, ended)| *ended && *at < 200), "{changes:?}");
    assert!(faults(&history).is_empty());
}

#[test]
fn requests_that_wait_for_their_owner_are_counted_whatever_part_has_made_an_attempt() {
    for attempts in 0..=20 {
        let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
        second(&mut history, &mut totals, 0, &[]);
        totals.requests += 20 - attempts;
        totals.failed += 20 - attempts;
        add_cause(&mut totals, "kv", Reason::OwnerDown.label(), 20, false);
        second(&mut history, &mut totals, 1, &[("a", 0, 0, attempts), ("b", 20, 0, 0)]);
        let faults = faults(&history);
        assert!(faults.iter().any(|fault| fault.starts_with("20 of 40 requests failed")), "{faults:?}");
    }
}

#[test]
fn fewer_than_five_failed_requests_of_a_server_are_not_reported() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..60 {
        second(&mut history, &mut totals, at, &[("a", 0, u64::from(at % 15 == 3), 0)]);
    }
    assert!(faults(&history).is_empty(), "four failures");
    second(&mut history, &mut totals, 60, &[("a", 0, 0, 1)]);
    assert_eq!(faults(&history), ["a responds with errors (5xx) to 4 of 5 requests in the last ten minutes"]);
}

#[test]
fn requests_refused_for_the_concurrency_limit_are_reported_with_its_setting() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..30 {
        (totals.requests, totals.failed) = (totals.requests + 100, totals.failed + 30);
        add_cause(&mut totals, NO_ROUTE, "overloaded", 30, false);
        second(&mut history, &mut totals, at, &[("a", 70, 0, 0)]);
    }
    let faults = faults(&history);
    assert!(faults.len() == 1 && faults[0].contains("edge.concurrency_max"), "{faults:?}");
}

/// As [`second`], with 10 requests at each of two servers. The given numbers of them fail. They are on the route `api`;
/// 80 more requests are on `page`.
fn second_with_routes(history: &mut RequestHistory, totals: &mut TrafficTotals, at: u64, failed: [u64; 2]) {
    let api = totals.routes.entry("api".to_owned()).or_default();
    (api.requests, api.failed) = (api.requests + 20, api.failed + failed.iter().sum::<u64>());
    totals.routes.entry("page".to_owned()).or_default().requests += 80;
    let server = |id, failed| (id, 50 - failed, failed, 0);
    second(history, totals, at, &[server("a", failed[0]), server("b", failed[1])]);
}

#[test]
fn route_that_fails_at_all_servers_is_reported_by_name() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    (0..120).for_each(|at| second_with_routes(&mut history, &mut totals, at, [10, 9]));
    let faults = faults(&history);
    assert!(faults.len() == 1 && faults[0].contains("on route api"), "{faults:?}");
    assert!(faults[0].ends_with("at all backends alike") && warnings_of(&history).is_empty(), "{faults:?}");
}

#[test]
fn failing_route_with_a_small_share_of_all_requests_gives_only_a_warning() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..120 {
        totals.routes.entry("page".to_owned()).or_default().requests += 1_000;
        totals.requests += 1_000;
        second_with_routes(&mut history, &mut totals, at, [10, 9]);
    }
    assert_eq!(faults(&history), [""; 0]);
    let warnings = warnings_of(&history);
    assert!(warnings.len() == 1 && warnings[0].fault.contains("on route api"), "{warnings:?}");
}

#[test]
fn failure_of_all_servers_on_all_routes_is_reported_once() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..120 {
        let api = totals.routes.entry("api".to_owned()).or_default();
        (api.requests, api.failed) = (api.requests + 20, api.failed + 20);
        second(&mut history, &mut totals, at, &[("a", 0, 10, 0), ("b", 0, 10, 0)]);
    }
    let faults = faults(&history);
    assert!(faults.len() == 1 && faults[0].ends_with("at all backends alike"), "{faults:?}");
}

#[test]
fn failed_requests_are_reported_if_their_share_reaches_the_configured_limit() {
    let totals_at =
        |at: u64| TrafficTotals { requests: at * 100, failed: at * 30, ..TrafficTotals::default() };
    for (percent_max, is_faulty) in [(30, true), (31, false), (100, false)] {
        let mut history = RequestHistory::default();
        let limits = FailureLimits { percent_max, ..FailureLimits::default() };
        (0..30).for_each(|at| {
            _ = history.add(Duration::from_secs(at), &totals_at(at), Standards { limits, ..list_proxy() })
        });
        assert_eq!(!faults(&history).is_empty(), is_faulty, "{percent_max}");
    }
}

#[test]
fn every_reason_is_named_with_its_remedy_from_the_configured_share_on() {
    for reason in ringway_reason::Reason::ALL {
        for (errors, is_found) in [(4, false), (5, true)] {
            let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
            let is_refusal = reason.status() < 500;
            for at in 0..30 {
                let failed = if is_refusal { 0 } else { errors };
                let route = totals.routes.entry("site".to_owned()).or_default();
                (route.requests, route.failed) = (route.requests + 100, route.failed + failed);
                (totals.requests, totals.failed) = (route.requests, route.failed);
                add_cause(&mut totals, "site", reason.label(), errors, is_refusal);
                history.add(Duration::from_secs(at), &totals, list_proxy());
            }
            let findings = history.findings();
            assert_eq!(findings.len(), usize::from(is_found), "{reason}: {findings:?}");
            for finding in findings {
                assert_eq!(finding.is_warning(), is_refusal, "{finding}");
                assert_eq!(finding.remedy.as_deref(), Some(reason.advice().remedy), "{finding}");
                assert!(finding.fault.starts_with("145 of 2900 requests"), "{finding}");
                assert!(finding.fault.ends_with(&format!("({reason}: key `h1`\\u{{1b}}[2J)")), "{finding}");
            }
        }
    }
}

#[test]
fn requests_for_removed_rows_are_a_warning_at_any_share_until_a_minute_after_the_last() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    let has_warning = |at: &u64| {
        totals.routes.entry("site".to_owned()).or_default().requests += 10_000;
        add_cause(&mut totals, "site", REMOVED_ROW, u64::from(*at < 100), true);
        second(&mut history, &mut totals, *at, &[("a", 10_000, 0, 0)]);
        !warnings_of(&history).is_empty()
    };
    let warned: Vec<u64> = (0..300).filter(has_warning).collect();
    assert!(warned[0] == 5 && (150..170).contains(&warned[warned.len() - 1]), "{warned:?}");
}

#[test]
fn server_that_clients_stop_waiting_for_is_named() {
    for (hanging, expected) in
        [(&["b"][..], "waiting for b in 290 of 290"), (&["a", "b"], "a response in 580 of 580")]
    {
        let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
        for at in 0..30 {
            for id in hanging {
                totals.nodes.entry((*id).to_owned()).or_default().abandoned += 10;
                totals.abandoned += 10;
            }
            second(&mut history, &mut totals, at, &[("a", if hanging.len() == 1 { 90 } else { 0 }, 0, 0)]);
        }
        let faults = faults(&history);
        assert!(faults.len() == 1 && faults[0].contains(expected), "{faults:?}");
    }
}

#[test]
fn failed_requests_are_a_problem_of_a_storage_cluster_only_while_they_go_on() {
    for (role, expected) in [(Role::ListProxy, 29), (Role::ClusterProxy, 11), (Role::Node, 0)] {
        let mut history = RequestHistory::default();
        let has_problem = |at: &u64| {
            let totals =
                TrafficTotals { requests: at * 100, failed: (*at).min(9) * 100, ..TrafficTotals::default() };
            history.add(Duration::from_secs(*at), &totals, Standards { role, ..list_proxy() });
            !faults(&history).is_empty()
        };
        assert_eq!((0..30).filter(has_problem).count(), expected, "{role:?}");
        assert_eq!(history.findings().len(), 1, "{role:?}");
    }
}

/// The findings after 30 seconds in which each route gets these requests and failures in each second, all at one server.
fn findings_of_routes(routes: &[(&str, u64, u64)], table_routes: &[&str]) -> Vec<(Subject, Severity)> {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..30 {
        for (name, requests, failed) in routes {
            let route = totals.routes.entry((*name).to_owned()).or_default();
            (route.requests, route.failed) = (route.requests + requests, route.failed + failed);
            (totals.requests, totals.failed) = (totals.requests + requests, totals.failed + failed);
            let server = totals.nodes.entry("a".to_owned()).or_default();
            (server.answers, server.errors) = (server.answers + requests, server.errors + failed);
        }
        history.add(Duration::from_secs(at), &totals, Standards { table_routes, ..list_proxy() });
    }
    history.findings().into_iter().map(|finding| (finding.subject, finding.severity)).collect()
}

#[test]
fn failures_on_the_route_of_a_table_are_a_problem_beside_a_busy_route() {
    let routes = [("firms", 10, 1), ("busy", 1000, 0)];
    assert_eq!(findings_of_routes(&routes, &[]), []);
    assert_eq!(
        findings_of_routes(&routes, &["firms"]),
        [(Subject::Route("firms".into()), Severity::Problem)]
    );
}

#[test]
fn failing_route_is_named_if_a_single_server_has_all_requests() {
    let found = findings_of_routes(&[("search", 90, 90), ("home", 10, 0)], &[]);
    assert!(found.contains(&(Subject::Route("search".into()), Severity::Problem)), "{found:?}");
}

/// The findings after 30 seconds in which two servers get 10 attempts a second each, and clients get no errors.
fn findings_of_attempts(change: impl Fn(&str, &mut NodeTraffic)) -> Vec<Finding> {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..30 {
        for id in ["a", "b"] {
            let server = totals.nodes.entry(id.to_owned()).or_default();
            server.answers += 10;
            change(id, server);
        }
        history.add(Duration::from_secs(at), &totals, list_proxy());
    }
    history.findings()
}

#[test]
fn servers_that_all_fail_are_a_problem_although_the_backup_answers() {
    let found = findings_of_attempts(|_, server| server.errors += 10);
    assert!(matches!(&found[..], [it] if it.code == Code::RequestsFail && !it.is_warning()), "{found:?}");
    assert_eq!(findings_of_attempts(|_, server| server.errors += 1), []);
}

#[test]
fn share_that_swings_around_the_limit_makes_one_finding() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    let changes = (0..600).flat_map(|at| {
        let errors = if at / 70 % 2 == 0 { 11 } else { 9 };
        second(&mut history, &mut totals, at, &[("a", 400, 0, 0), ("b", 20 - errors, errors, 0)])
    });
    let changes: Vec<_> = changes.collect();
    assert!(matches!(changes[..], [FailureChange::Began(_)]), "{changes:?}");
}

#[test]
fn errors_of_servers_are_shown_with_a_request() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..30 {
        let cause = totals.causes.entry(("all".to_owned(), EXAMPLE_OF_ERROR)).or_default();
        (cause.count, cause.example) = (cause.count + 4, "500 for POST /cart".to_owned());
        second(&mut history, &mut totals, at, &[("a", 8, 2, 0), ("b", 8, 2, 0)]);
    }
    let faults = faults(&history);
    assert!(matches!(&faults[..], [it] if it.ends_with("(for example 500 for POST /cart)")), "{faults:?}");
}

#[test]
fn server_that_alone_hangs_on_a_part_of_its_requests_is_named() {
    for (of_a, of_b, is_named) in [(1, 0, false), (2, 0, true), (6, 1, true), (5, 1, false)] {
        let found =
            findings_of_attempts(|id, server| server.abandoned += if id == "a" { of_a } else { of_b });
        let named: Vec<_> = found.iter().map(|it| (it.code, it.subject.backend())).collect();
        assert_eq!(
            named,
            Vec::from_iter(is_named.then_some((Code::ClientsGiveUp, Some("a")))),
            "{of_a}, {of_b}"
        );
    }
}

#[test]
fn bypassed_server_is_named_until_it_succeeds() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    let is_named = |at: &u64| {
        let is_probed = (100..300).contains(at) && at.is_multiple_of(30);
        let (well, failed) = (if (100..300).contains(at) { 0 } else { 100 }, u64::from(is_probed));
        let server = totals.nodes.entry("b".to_owned()).or_default();
        server.ejections += failed;
        let detail = FailureDetail { words: Some("wrong certificate"), ..Reason::UpstreamCertificate.into() };
        server.last_failure = last_failure(detail);
        second(&mut history, &mut totals, *at, &[("a", 100, 0, 0), ("b", well, 0, failed)]);
        history
            .findings()
            .iter()
            .any(|it| it.fault.contains("b is bypassed") && it.fault.contains("wrong certificate"))
    };
    let named: Vec<u64> = (0..400).filter(is_named).collect();
    assert!(
        named.contains(&130) && named.contains(&200) && named.iter().all(|at| (120..300).contains(at)),
        "{named:?}"
    );
}

#[test]
fn server_is_named_only_if_it_is_alone_with_its_4xx() {
    for (of_a, of_b) in (0..=10).flat_map(|a| (0..=a).map(move |b| (a, b))) {
        let found =
            findings_of_attempts(|id, server| server.rejections += if id == "a" { of_a } else { of_b });
        let named: Vec<_> = found.iter().map(|it| (it.code, it.subject.backend())).collect();
        let expected = (of_a >= 2 && of_a >= 4 * of_b).then_some((Code::BackendRejects, Some("a")));
        assert_eq!(named, Vec::from_iter(expected), "{of_a} and {of_b} of 10");
    }
}

#[test]
fn server_that_stalls_its_responses_is_not_said_to_answer_with_5xx() {
    let found = findings_of_attempts(|id, server| {
        let stalled = if id == "a" { 10 } else { 0 };
        (server.errors, server.incomplete) = (server.errors + stalled, server.incomplete + stalled);
    });
    assert!(matches!(&found[..], [it] if it.fault.starts_with("a breaks off or stalls")), "{found:?}");
}

#[test]
fn streams_that_broke_a_minute_ago_are_only_a_warning() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    second(&mut history, &mut totals, 0, &[]);
    totals.nodes.entry("a".to_owned()).or_default().incomplete = 30;
    second(&mut history, &mut totals, 1, &[("a", 0, 30, 0)]);
    assert!(faults(&history)[0].starts_with("a breaks off"));
    (2..70).for_each(|at| _ = second(&mut history, &mut totals, at, &[]));
    assert_eq!((faults(&history).len(), warnings_of(&history).len()), (0, 1));
}

#[test]
fn server_that_misses_deadlines_is_reported_with_that_cause() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    totals.nodes.entry("a".to_owned()).or_default().last_failure = last_failure(Reason::Deadline.into());
    (0..3).for_each(|at| _ = second(&mut history, &mut totals, at, &[("a", 1, 0, 9)]));
    assert!(history.findings()[0].to_string().contains("check the clients' deadlines"));
}

#[test]
fn overloaded_nodes_are_the_first_finding_and_a_warning_for_a_minute_afterwards() {
    for (overloaded, advice) in [(&["n1", "n3"][..], "send fewer requests"), (&["n2"], "a key is hot")] {
        let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
        for at in 0..=100 {
            for id in ["n1", "n2", "n3"] {
                let refused = if (10..20).contains(&at) && overloaded.contains(&id) { 100 } else { 0 };
                let node = totals.nodes.entry(id.to_owned()).or_default();
                (node.answers, node.overload_refusals) =
                    (node.answers + 100, node.overload_refusals + refused);
                (totals.requests, totals.failed) = (totals.requests + 100 + refused, totals.failed + refused);
            }
            history.add(
                Duration::from_secs(at),
                &totals,
                Standards { role: Role::ClusterProxy, ..list_proxy() },
            );
            let found = history.findings();
            if let Some(verb) = [(19, "is"), (30, "was")].iter().find_map(|it| (it.0 == at).then_some(it.1)) {
                let (text, names, count) =
                    (found[0].to_string(), overloaded.join(", "), overloaded.len() * 1_000);
                assert!(
                    text.starts_with(&format!("the cluster {verb} overloaded at {names}: {count} of ")),
                    "{text}"
                );
                assert!(text.contains(advice) && found[0].is_warning() == (at == 30), "{found:?}");
            }
            assert!(found.is_empty() || (10..90).contains(&at), "{at}: {found:?}");
        }
    }
}

#[test]
fn refusals_of_full_workers_are_an_overload_of_the_cluster_only_at_a_node() {
    for (role, expected) in [(Role::Node, true), (Role::ClusterProxy, false)] {
        let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
        for at in 0..20 {
            (totals.requests, totals.failed) = (totals.requests + 100, totals.failed + 90);
            add_cause(&mut totals, NO_ROUTE, "overloaded", 90, false);
            history.add(Duration::from_secs(at), &totals, Standards { role, ..list_proxy() });
        }
        let faults = faults(&history);
        assert_eq!(
            faults[0].starts_with("the cluster is overloaded at this node: 1710 of"),
            expected,
            "{faults:?}"
        );
    }
}

#[test]
fn failures_are_marked_as_ended_soon_after_the_last_one_and_never_before() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    let has_ended = |at: &u64| {
        let errors = if *at < 100 { 10 } else { 0 };
        second(&mut history, &mut totals, *at, &[("a", 10, 0, 0), ("b", 10 - errors, errors, 0)]);
        history.findings().iter().any(|it| it.clues.failure == Some(Failure::Ended))
    };
    let first = (0..200).find(has_ended);
    assert!(matches!(first, Some(110..=120)), "{first:?}");
}

#[test]
fn failures_are_an_ongoing_outage_only_while_most_requests_fail() {
    for (errors, expected) in [(10, true), (4, false)] {
        let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
        for at in 0..120 {
            let requests = match at {
                ..50 => [("a", 10, 0, 0)],
                50..100 => [("a", 10 - errors, errors, 0)],
                100.. => [("a", 0, 0, 0)],
            };
            second(&mut history, &mut totals, at, &requests);
            let is_ongoing = history.findings().iter().any(|it| it.clues.is_ongoing_outage);
            match at {
                70..100 => assert_eq!(is_ongoing, expected, "{at}"),
                105.. => assert!(!is_ongoing && !faults(&history).is_empty(), "{at}"),
                _ => {}
            }
        }
    }
}

#[test]
fn refusals_are_a_problem_if_they_have_taken_the_place_of_the_successes() {
    for (successes_before, successes_after, expected) in [(10, 0, 1), (10, 10, 0), (0, 10, 0)] {
        let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
        for at in 0..100 {
            let (successes, refusals) = if at < 50 { (successes_before, 0) } else { (successes_after, 500) };
            totals.requests += successes + refusals;
            add_cause(&mut totals, NO_ROUTE, "no_route", refusals, true);
            history.add(Duration::from_secs(at), &totals, list_proxy());
        }
        assert_eq!(history.findings().len(), 1);
        assert_eq!(faults(&history).len(), expected, "{successes_before}, {successes_after}");
    }
}

#[test]
fn nearly_all_refused_since_the_start_is_a_problem_after_a_minute() {
    // `None`: the proxy refuses the requests itself.
    for (status, is_problem) in [(None, true), (Some(403), true), (Some(404), true), (Some(301), false)] {
        let mut history = RequestHistory::default();
        let mut totals = TrafficTotals::default();
        for at in 0..80 {
            // A monitor succeeds now and then.
            totals.requests += 10 + u64::from(at % 10 == 0);
            match status {
                Some(status) => *totals.rejections.entry(status).or_default() += 10,
                None => add_cause(&mut totals, NO_ROUTE, "no_route", 10, true),
            }
            history.add(Duration::from_secs(at), &totals, list_proxy());
            assert_eq!(faults(&history).len(), usize::from(is_problem && at >= 60), "{status:?} at {at} s");
        }
    }
}

#[test]
fn failures_of_an_outage_have_ended_as_soon_as_no_backend_is_down() {
    for requests_afterwards in [0, 10] {
        let mut history = RequestHistory::default();
        let mut totals = TrafficTotals::default();
        totals.nodes.entry("b".to_owned()).or_default().last_failure =
            last_failure(Reason::UpstreamRefused.into());
        for at in 0..30 {
            let is_down = (3..20).contains(&at);
            let b = if at < 20 { ("b", 0, 0, 10) } else { ("b", requests_afterwards, 0, 0) };
            history.note_down(Duration::from_secs(at), is_down.then_some("b").into_iter());
            second(&mut history, &mut totals, at, &[("a", 10, 0, 0), b]);
            if at > 0 {
                let expected = if at < 20 { Failure::Refused } else { Failure::Ended };
                let findings = history.findings();
                let of_b = findings.iter().find(|it| it.subject.backend() == Some("b"));
                assert_eq!(of_b.and_then(|it| it.clues.failure), Some(expected), "at {at} s: {findings:?}");
            }
        }
    }
}

#[test]
fn idle_backend_is_judged_by_its_requests_since_its_recovery() {
    let (mut history, mut totals) = (RequestHistory::default(), TrafficTotals::default());
    for at in 0..300 {
        let is_down = (20..45).contains(&at);
        let fails = (15..25).contains(&at) || (200..210).contains(&at);
        totals.nodes.entry("b".to_owned()).or_default().ejections += u64::from(at == 22);
        history.note_down(Duration::from_secs(at), is_down.then_some("b").into_iter());
        second(&mut history, &mut totals, at, &[("a", 100, 0, 0), ("b", 0, 0, fails.into())]);
        let is_reported = history.findings().iter().any(|it| it.subject.backend() == Some("b"));
        match at {
            25..45 | 210.. => assert!(is_reported, "{at}"),
            55..200 => assert!(!is_reported, "{at}"),
            _ => {}
        }
    }
}

#[test]
fn saturated_workers_are_a_warning_and_a_problem_while_clients_leave() {
    let mut history = RequestHistory::default();
    let mut totals = TrafficTotals::default();
    let mut severities = Vec::new();
    for at in 0..120 {
        if (10..30).contains(&at) {
            totals.saturated += Duration::from_secs(1);
        }
        if (20..30).contains(&at) {
            totals.backlog_departures += 100;
        }
        second(&mut history, &mut totals, at, &[("a", 10, 0, 0)]);
        let finding = history.findings().into_iter().find(|it| it.code == Code::WorkersSaturated);
        severities.push(finding.map(|it| it.severity));
    }
    let expected = [None, Some(Severity::Warning), Some(Severity::Problem), Some(Severity::Warning), None];
    assert_eq!([11, 15, 25, 40, 110].map(|at| severities[at]), expected);
}

#[test]
fn saturated_time_is_that_of_the_clock_with_any_number_of_workers() {
    for workers in [1, 2, 32] {
        let mut history = RequestHistory::default();
        let mut totals = TrafficTotals::default();
        for at in 0..30 {
            if (10..18).contains(&at) {
                totals.saturated += Duration::from_secs(workers);
            }
            second(&mut history, &mut totals, at, &[("a", 10, 0, 0)]);
        }
        let finding = history.findings().into_iter().find(|it| it.code == Code::WorkersSaturated).unwrap();
        assert!(finding.fault.contains("during 8 s"), "{workers} workers: {}", finding.fault);
    }
}
