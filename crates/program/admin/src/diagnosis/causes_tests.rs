//! The grouping of findings by cause.

use ringway_reason::finding::{Finding, Subject};

use super::*;
use crate::api::Level;

fn finding(code: Code, node: &str, failure: Option<Failure>) -> FindingView {
    let subject = if node.is_empty() { Subject::Pool } else { Subject::Backend(node.to_owned()) };
    let step = failure.map_or_else(|| "mend it".to_owned(), |it| it.step(false));
    (&Finding::problem(code, subject, code.label(), step).with_failure(failure)).into()
}

fn titles(findings: &[FindingView]) -> Vec<String> {
    causes(findings).into_iter().map(|cause| cause.summary.title).collect()
}

#[test]
fn healthy_servers_that_report_a_broken_cluster_are_effects_of_its_cause() {
    let reports = ["r1", "r2"].map(|id| finding(Code::ClusterFault, id, None));
    for cause in
        [finding(Code::BackendUnusable, "r3", Some(Failure::Refused)), finding(Code::ClusterFault, "", None)]
    {
        let findings = [&reports[..], std::slice::from_ref(&cause)].concat();
        let [only] = &causes(&findings)[..] else { panic!("{:?}", titles(&findings)) };
        assert_eq!((&only.summary.code, &only.summary.node), (&cause.code, &cause.node));
    }
}

#[test]
fn errors_that_companions_pass_on_are_effects_of_the_store_that_does_not_serve() {
    let errors = ["b1", "b2"].map(|id| finding(Code::BackendFails, id, Some(Failure::Errors)));
    let findings = [&errors[..], &[finding(Code::StoreWaits, "b4", None)]].concat();
    let [only] = &causes(&findings)[..] else { panic!("{:?}", titles(&findings)) };
    assert_eq!(only.nodes, ["b4"]);
}

#[test]
fn backends_with_the_same_failure_share_one_cause_with_its_effects() {
    let mut findings = vec![finding(Code::HealthIgnored, "", None), finding(Code::Slow, "", None)];
    for node in ["a", "b", "c", "d", "e"] {
        findings.extend(
            [Code::BackendDown, Code::BackendFails].map(|code| finding(code, node, Some(Failure::Expired))),
        );
    }
    let [cause] = &causes(&findings)[..] else { panic!("{:?}", titles(&findings)) };
    assert_eq!(
        cause.summary.to_string(),
        "The certificates of a, b, c and 2 more have expired (backend_down); renew them"
    );
    assert_eq!(cause.effects, ["health_ignored", "backend_fails, and 4 more alike", "slow"]);
    assert_eq!(cause.nodes.len(), 5);
}

#[test]
fn dead_backend_hides_no_independent_trouble() {
    let dead = finding(Code::BackendDown, "a", Some(Failure::Refused));
    for other in [
        finding(Code::RequestsFail, "", Some(Failure::Errors)),
        finding(Code::RequestsFail, "", Some(Failure::Silent)),
        finding(Code::RequestsFail, "", Some(Failure::Refused)).in_pool("other"),
        finding(Code::BackendFails, "b", Some(Failure::Closes)),
        finding(Code::BackendDown, "b", Some(Failure::Expired)),
        finding(Code::QuorumLost, "", None),
        FindingView { code: "of_a_later_version".to_owned(), ..finding(Code::Other, "a", None) },
    ] {
        assert_eq!(titles(&[dead.clone(), other.clone()]).len(), 2, "{other:?}");
    }
}

#[test]
fn backend_that_leads_back_explains_loops_outside_its_pool_and_no_silence_of_others() {
    let own = finding(Code::OwnBackend, "a", Some(Failure::Itself)).in_pool("web");
    let loops = FindingView {
        reason: Some(Reason::Loop.label().to_owned()),
        ..finding(Code::RequestsFail, "", None)
    };
    let errors = finding(Code::RequestsFail, "", Some(Failure::Errors)).in_pool("web");
    assert_eq!(titles(&[loops, errors, own.clone()]), ["a leads back to this proxy"]);
    let silence = finding(Code::RequestsFail, "", Some(Failure::Silent)).in_pool("web");
    assert_eq!(titles(&[silence, own]).len(), 2);
}

#[test]
fn long_queue_explains_its_refusals_and_waits_and_no_other_errors() {
    let (queue, errors) = (finding(Code::LongQueue, "a", None), finding(Code::RequestsFail, "", None));
    let refusals = FindingView { reason: Some(Reason::QueueFull.label().to_owned()), ..errors.clone() };
    assert_eq!(titles(&[refusals, finding(Code::Slow, "", None), queue.clone()]), [queue.title.as_str()]);
    for (code, failure) in [(Code::ClientsGiveUp, None), (Code::BackendFails, Some(Failure::Silent))] {
        assert_eq!(titles(&[finding(code, "a", failure), queue.clone()]), [queue.title.as_str()]);
        assert_eq!(titles(&[finding(code, "b", failure), queue.clone()]).len(), 2);
    }
    assert_eq!(titles(&[errors, queue]).len(), 2);
}

#[test]
fn errors_that_reach_clients_come_before_a_dead_backend_and_have_the_total() {
    let dead = finding(Code::BackendDown, "a", Some(Failure::Refused));
    for failure in [Failure::Errors, Failure::Status("UNIMPLEMENTED")] {
        for (impact, first) in [(Some("all failed".to_owned()), "b"), (None, "a")] {
            let errors =
                FindingView { impact: impact.clone(), ..finding(Code::BackendFails, "b", Some(failure)) };
            let cause = causes(&[dead.clone(), errors]).remove(0);
            assert_eq!((cause.nodes.concat(), cause.effects), (first.to_owned(), Vec::from_iter(impact)));
        }
    }
}

#[test]
fn refusals_with_a_status_code_explain_the_backend_that_rejects_most() {
    for (code, count) in [(Some("UNAUTHENTICATED"), 1), (Some("RESOURCE_EXHAUSTED"), 1), (None, 2)] {
        let refusals = finding(Code::Refusals, "", code.map(Failure::Status));
        assert_eq!(titles(&[finding(Code::BackendRejects, "b", None), refusals]).len(), count);
    }
}

#[test]
fn ended_failures_come_after_those_that_go_on() {
    let findings = [("a", Failure::Ended), ("b", Failure::Errors)]
        .map(|(id, it)| finding(Code::BackendFails, id, Some(it)));
    assert_eq!(titles(&findings), ["b responds with errors", "a had failures, which have ended"]);
    let bypassed = [finding(Code::RequestsFail, "", Some(Failure::Ended)), findings[1].clone()];
    assert_eq!(titles(&bypassed), ["b responds with errors"]);
}

#[test]
fn random_findings_keep_their_codes_and_their_worst_level_and_form_no_cycle() {
    use Code::*;
    let codes = [
        BackendDown,
        HealthIgnored,
        NoQuorum,
        DiskFull,
        RequestsFail,
        RouteFails,
        BackendFails,
        Slow,
        ClientsGiveUp,
        Other,
    ];
    let failures =
        [None, Some(Failure::Refused), Some(Failure::Silent), Some(Failure::Errors), Some(Failure::Ended)];
    let mut seed = 1_u64;
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    for round in 0..5_000 {
        let random = |_| FindingView {
            level: [Level::Problem, Level::Warning][below(2)],
            ..finding(codes[below(codes.len())], ["", "a", "b"][below(3)], failures[below(failures.len())])
        };
        let findings: Vec<_> = (0..=round % 8).map(random).collect();
        let (causes, parents) = (causes(&findings), parents(&Vec::from_iter(findings.iter().map(Part::new))));
        assert_eq!(Some(causes[0].summary.level), findings.iter().map(|it| it.level).min(), "{findings:?}");
        for (at, finding) in findings.iter().enumerate() {
            assert!(causes.iter().any(|cause| cause.codes.contains(&finding.code)), "{findings:?}");
            assert_eq!(
                std::iter::successors(Some(at), |at| parents[*at]).nth(CHAIN_MAX),
                None,
                "{findings:?}"
            );
        }
    }
}

#[test]
fn saturated_workers_explain_silent_backends_and_no_errors() {
    let saturated = finding(Code::WorkersSaturated, "", None);
    for (code, node) in [(Code::BackendFails, "a"), (Code::RequestsFail, ""), (Code::ClientsGiveUp, "a")] {
        let silence = finding(code, node, Some(Failure::Silent));
        assert_eq!(titles(&[silence, saturated.clone()]), [saturated.title.as_str()], "{code:?}");
    }
    assert_eq!(titles(&[finding(Code::BackendFails, "a", Some(Failure::Errors)), saturated]).len(), 2);
}
