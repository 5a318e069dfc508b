//! Tests every check of the audit, and every count of the load, against a small server with one fault.

mod server;

use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use ringway_load::workload::{Distribution, Mix, Preset};
use ringway_load::{
    Body, Experiment, LoadError, Objectives, Options, Reads, Summary, TimedAction, run, run_experiment,
};
use server::{Fault, Server};

/// A short run: 1,000 requests.
fn options(server: &Server) -> Options {
    Options {
        targets: vec![format!("http://{}", server.address).parse().expect("a run ends")],
        admins: Vec::new(),
        rate: 2_000.0,
        duration: Duration::from_millis(500),
        warmup: Duration::ZERO,
        keys: 20,
        mix: Mix::of(0.5, 0.1),
        distribution: Distribution::Uniform,
        value_bytes: 100,
        seed: 1,
        preload: false,
        connections: 64,
        timeout: Duration::from_secs(20),
        audit: true,
        objectives: Objectives::default(),
    }
}

fn load(options: Options) -> Summary {
    let mut summary = run(options, |_| {}, std::future::pending()).expect("a run ends");
    // A busy machine causes this note.
    summary.notes.retain(|note| !note.contains("itself was late"));
    summary
}

fn load_with(fault: Fault) -> Summary {
    load(options(&Server::start(fault)))
}

/// Sends one request at a time. Only a write that was answered before a read began proves that the read is stale. With
/// concurrent requests on a busy machine, all of them may overlap.
fn load_in_sequence(fault: Fault) -> Summary {
    load(Options { connections: 1, ..options(&Server::start(fault)) })
}

#[test]
fn load_run_against_a_correct_server_passes() {
    let summary = load_with(Fault::None);
    assert!(summary.passed, "{}", summary.to_json());
    assert_eq!((summary.requests, summary.errors, summary.unknown), (1_000, 0, 0));
    let audit = summary.audit.unwrap();
    assert_eq!((audit.violated(), audit.undecided, audit.operations), (0, 0, 1_020));
}

fn options_with_body(server: &Server, url: &str, text: &str) -> Options {
    let target: ringway_load::Target = url.parse().expect("the URL is valid");
    let targets = vec![target.with_body(Body::read(text, Some("put")).expect("the body is valid"))];
    Options { targets, audit: false, mix: Mix::of(1.0, 0.0), keys: 1, rate: 10.0, ..options(server) }
}

#[test]
fn body_reaches_the_server_with_its_key_and_is_in_no_report() {
    let server = Server::start(Fault::None);
    let (url, padding) = (format!("http://{}/kv/a", server.address), " ".repeat(1 << 20));
    let options = options_with_body(&server, &url, &format!(r#"["private", "{{key}}"]{padding}"#));
    let summary = load(Options { connections: 4_096, ..options });
    assert_eq!((summary.ok, summary.options.connections), (5, 1_023));
    assert!(!(summary.to_json() + &ringway_load::report::html(&summary)).contains("private"));

    let mut stream = TcpStream::connect(server.address).unwrap();
    stream.write_all(b"GET /kv/a HTTP/1.1\r\n\r\n").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let stored = io::read_to_string(stream).unwrap();
    assert!(stored.ends_with(&format!(r#"["private", "k00000000"]{padding}"#)), "{}", stored.trim_end());
}

#[test]
fn body_that_contradicts_the_options_is_refused() {
    let server = Server::start(Fault::None);
    let with = |scheme, text| options_with_body(&server, &format!("{scheme}://{}", server.address), text);
    for (options, expected) in [
        (Options { audit: true, ..with("http", "{key}") }, "their own values"),
        (Options { mix: Mix::of(0.5, 0.0), ..with("http", "{key}") }, "their own values"),
        (with("redis", "{key}"), "--body is for HTTP"),
        (with("http", "{user: {key}}"), "is no JSON"),
        (with("http", r#"{"user": {key}}"#), "in quotes"),
    ] {
        let error = run(options, |_| {}, std::future::pending()).unwrap_err().to_string();
        assert!(error.contains(expected), "expected `{expected}` in: {error}");
    }
}

#[test]
fn values_stored_before_the_run_are_no_phantom_reads() {
    let server = Server::start(Fault::None);
    assert!(load(options(&server)).passed);
    let summary = load(options(&server));
    assert!(summary.passed, "{}", summary.to_json());
}

#[test]
fn load_run_fails_if_the_server_drops_an_acknowledged_write() {
    let summary = load_in_sequence(Fault::DropsEvery(20));
    assert!(!summary.passed, "{}", summary.to_json());
    let audit = summary.audit.as_ref().unwrap();
    assert!(audit.stale > 0 && audit.violated() > 0, "{}", summary.to_json());
    let violation = &audit.violations[0];
    assert!(violation.history.iter().any(|line| violation.text.starts_with(line)), "{violation:?}");
    // All writes after the 300th request are dropped, so the last acknowledged write of a key is missing at the end.
    let summary = load_in_sequence(Fault::DropsAfter(300));
    assert!(summary.lost.unwrap() > 0, "{}", summary.to_json());
    assert!(summary.failures[0].contains("lost"), "{:?}", summary.failures);
}

#[test]
fn read_of_an_overwritten_value_is_reported_as_stale() {
    let summary = load_in_sequence(Fault::StaleEvery(50));
    assert!(summary.stale.unwrap() > 0 && !summary.passed, "{}", summary.to_json());
    assert_eq!((summary.lost, summary.phantom), (Some(0), Some(0)), "{}", summary.to_json());
}

#[test]
fn replica_read_is_stale_if_older_than_it_reports_or_than_its_session_has_seen() {
    let load = |fault, sessions: bool| {
        let server = Server::start(fault);
        let mut options = Options { connections: 1, mix: Mix::of(0.5, 0.0), ..options(&server) };
        let target = options.targets.remove(0).with_reads(Reads::Any(None));
        options.targets.push(if sessions { target.with_sessions() } else { target });
        load(options)
    };
    for (fault, sessions, is_stale) in [
        (Fault::None, true, false),
        (Fault::StaleEvery(50), false, true),
        (Fault::OldEvery(50), false, false),
        (Fault::OldEvery(50), true, true),
    ] {
        let summary = load(fault, sessions);
        assert_eq!(summary.stale.unwrap() > 0, is_stale, "{fault:?}, {sessions}: {}", summary.to_json());
        assert_eq!(summary.passed, !is_stale, "{fault:?}, {sessions}");
        assert_eq!(summary.audit.unwrap().operations, 1_020, "each read is checked");
    }
}

#[test]
fn damaged_value_or_value_of_another_key_is_a_phantom_read() {
    for fault in [Fault::OtherKeyEvery(50), Fault::DamagesEvery(50)] {
        let summary = load_with(fault);
        assert!(summary.phantom.unwrap() > 0 && !summary.passed, "{fault:?} {}", summary.to_json());
        assert_eq!((summary.lost, summary.stale), (Some(0), Some(0)), "{fault:?} {}", summary.to_json());
    }
}

#[test]
fn value_of_a_rejected_write_is_a_phantom_read() {
    let summary = load_with(Fault::RefusesAndKeepsEvery(40));
    assert!(summary.phantom.unwrap() > 0 && !summary.passed, "{}", summary.to_json());
    assert!(summary.errors_by_kind["400 malformed_request"] > 0);
}

#[test]
fn writes_of_unknown_outcome_are_no_consistency_violations() {
    // Half of these writes took effect. Both outcomes are correct.
    let summary = load_with(Fault::UnknownEvery(20));
    assert!(summary.unknown > 0, "{}", summary.to_json());
    assert!(summary.errors_by_kind["504 outcome_unknown"] > 0);
    assert_eq!(summary.audit.as_ref().map(|audit| audit.passed()), Some(true), "{}", summary.to_json());
}

#[test]
fn broken_connection_gives_an_unknown_outcome_and_a_503_does_not() {
    let summary = load_with(Fault::ResetsEvery(50));
    assert!(summary.errors > 0 && summary.unknown > 0, "{}", summary.to_json());
    assert!(summary.errors_by_kind.keys().all(|kind| kind.starts_with("broken connection: ")));
    assert!(summary.audit.unwrap().passed());
    let summary = load_with(Fault::OverloadedEvery(50));
    assert_eq!(summary.errors_by_kind.keys().collect::<Vec<_>>(), ["503 overloaded"]);
    assert_eq!((summary.errors_by_kind["503 overloaded"], summary.unknown), (summary.errors, 0));
    assert!(summary.audit.unwrap().passed());
}

#[test]
fn load_run_with_keys_unreadable_at_its_end_fails() {
    let summary = load_with(Fault::OverloadedAfter(500));
    assert_eq!((summary.lost, summary.audit.as_ref().map(|audit| audit.unread)), (Some(0), Some(20)));
    assert!(!summary.passed && summary.failures[0].contains("20 keys unreadable"), "{:?}", summary.failures);
}

#[test]
fn server_that_ignores_if_match_headers_fails_the_consistency_check() {
    let updates = |fault| {
        let server = Server::start(fault);
        let mix = Mix::preset(Preset::F);
        load(Options { mix, distribution: Distribution::Zipf(0.9), keys: 5, ..options(&server) })
    };
    let summary = updates(Fault::None);
    assert!(summary.passed, "{}", summary.to_json());
    assert!(summary.by_method["conditional_write"].requests > 0);
    assert!(summary.by_method["read"].requests >= 1_000);
    let summary = updates(Fault::IgnoresConditions);
    assert!(summary.condition.unwrap() > 0 && !summary.passed, "{}", summary.to_json());
}

#[test]
fn latency_is_measured_from_the_scheduled_time_of_a_request() {
    // For 300 ms the server does not respond, at 2,000 requests per second. All requests that were due in this time
    // waited until the stall ended.
    let summary = load_with(Fault::StallsOnce { at: 200, for_ms: 300 });
    assert_eq!(summary.requests, 1_000, "an arrival was skipped");
    assert!(summary.latency_ms.max >= 299.0, "{:?}", summary.latency_ms);
    assert!(summary.latency_ms.p99 >= 250.0, "{:?}", summary.latency_ms);
    // 600 arrivals were due during the stall, and half of them waited for at least half of it: more than a tenth of all
    // requests.
    assert!(summary.latency_ms.p90 >= 100.0, "{:?}", summary.latency_ms);
    assert!(summary.passed, "{}", summary.to_json());
}

#[test]
fn latency_includes_the_wait_for_a_free_connection() {
    let server = Server::start(Fault::StallsOnce { at: 200, for_ms: 300 });
    let summary = load(Options { connections: 1, ..options(&server) });
    assert_eq!((summary.requests, summary.errors), (1_000, 0));
    assert!(summary.latency_ms.p90 >= 100.0, "{:?}", summary.latency_ms);
}

#[test]
fn request_that_times_out_before_it_is_sent_is_known_to_have_failed() {
    let server = Server::start(Fault::StallsOnce { at: 200, for_ms: 300 });
    let timeout = Duration::from_millis(100);
    let summary = load(Options { connections: 1, timeout, ..options(&server) });
    assert_eq!(summary.requests, 1_000);
    assert!(summary.errors_by_kind["timeout before it was sent"] > 0, "{:?}", summary.errors_by_kind);
    assert_eq!(summary.error_p99_ms, Some(100.0));
    assert!(summary.errors_by_kind["timeout"] > 0, "{:?}", summary.errors_by_kind);
    assert!(summary.unknown < summary.errors, "{}", summary.unknown);
    assert!(summary.audit.unwrap().passed());
}

#[test]
fn requests_beyond_the_in_flight_maximum_count_as_errors() {
    let server = Server::start(Fault::StallsOnce { at: 1, for_ms: 300 });
    let summary = load(Options {
        rate: 400_000.0,
        duration: Duration::from_millis(250),
        connections: 1,
        timeout: Duration::from_millis(500),
        audit: false,
        ..options(&server)
    });
    assert_eq!(summary.requests, 100_000);
    assert!(summary.errors_by_kind["overflow"] > 0, "{:?}", summary.errors_by_kind);
    assert!(summary.errors_by_kind["overflow"] <= 100_000 - ringway_load::IN_FLIGHT_MAX as u64);
}

#[test]
fn load_run_fails_if_it_misses_an_objective() {
    let server = Server::start(Fault::OverloadedEvery(50));
    let objectives = |error_rate_max, p99_max| Objectives { error_rate_max, p99_max };
    let load_with_objectives = |objectives| load(Options { objectives, ..options(&server) });
    assert!(load_with_objectives(objectives(Some(0.5), Some(Duration::from_secs(20)))).passed);
    let summary = load_with_objectives(objectives(Some(0.001), None));
    assert!(!summary.passed && summary.failures[0].contains("error rate"), "{:?}", summary.failures);
    let summary = load_with_objectives(objectives(None, Some(Duration::from_nanos(1))));
    assert!(!summary.passed && summary.failures[0].contains("p99"), "{:?}", summary.failures);
}

#[test]
fn requests_that_time_out_fail_the_p99_objective() {
    let server = Server::start(Fault::StallsOnce { at: 200, for_ms: 300 });
    let objectives = Objectives { error_rate_max: Some(1.0), p99_max: Some(Duration::from_secs(600)) };
    let summary =
        load(Options { objectives, timeout: Duration::from_millis(100), audit: false, ..options(&server) });
    assert!(summary.failures.iter().any(|failure| failure.contains("p99")), "{:?}", summary.failures);
}

#[test]
fn pause_of_the_generator_is_reported_as_its_own_lateness() {
    let objectives = Objectives { error_rate_max: None, p99_max: Some(Duration::from_millis(1)) };
    let duration = Duration::from_secs(2);
    let options =
        Options { objectives, duration, rate: 100.0, audit: false, ..options(&Server::start(Fault::None)) };
    // The progress is reported on the generator's thread.
    let pause = |_: &_| ringway_testkit::wait::wait_for(Duration::from_millis(400));
    let summary = run(options, pause, std::future::pending()).expect("a run ends");
    let says_late = |texts: &[String]| texts.concat().contains("generator itself was late");
    assert!(says_late(&summary.notes) && says_late(&summary.failures), "{}", summary.to_json());
    assert!(summary.by_phase["without_lateness"].latency_ms.max < summary.latency_ms.max);
}

#[test]
fn reached_rate_is_never_above_the_requested_one() {
    let summary = load(Options { rate: 4.0, ..options(&Server::start(Fault::None)) });
    assert!(summary.ok == 2 && summary.ok_per_second <= 4.0, "{}", summary.to_json());
}

#[test]
fn second_with_an_error_is_not_part_of_the_quiet_baseline() {
    let server = Server::start(Fault::OverloadedEvery(10));
    let options =
        Options { rate: 100.0, duration: Duration::from_millis(1_200), audit: false, ..options(&server) };
    let mut experiment = Experiment::default();
    experiment.actions.push(TimedAction {
        at: Duration::from_millis(1_100),
        command: "true".to_owned(),
        ..TimedAction::default()
    });
    let summary = run_experiment(options, &experiment, |_| {}, std::future::pending()).expect("a run ends");
    assert_eq!(["quiet", "disturbed"].map(|part| summary.by_phase[part].errors), [0, 12]);
}

#[test]
fn every_ycsb_workload_runs_without_errors() {
    for preset in [Preset::A, Preset::B, Preset::C, Preset::D, Preset::E, Preset::F] {
        let server = Server::start(Fault::None);
        let rate = if preset == Preset::E { 100.0 } else { 1_000.0 };
        let distribution =
            if preset == Preset::D { Distribution::Latest(0.99) } else { Distribution::Zipf(0.99) };
        let duration = Duration::from_millis(300);
        let mix = Mix::preset(preset);
        let options = Options { mix, rate, distribution, duration, preload: true, ..options(&server) };
        let summary = load(options);
        assert!(summary.passed && summary.errors == 0, "{preset:?}: {}", summary.to_json());
        assert_eq!(summary.by_phase["preparation"].errors, 0);
        if preset == Preset::C {
            assert_eq!(summary.absent, 0);
        }
    }
}

#[test]
fn requests_to_an_unreachable_server_are_counted_as_errors() {
    let mut options = options(&Server::start(Fault::None));
    let closed = std::net::SocketAddr::from(([127, 0, 0, 1], ringway_testkit::ports::free_port()));
    options.targets = vec![format!("http://{closed}").parse().unwrap()];
    options.audit = false;
    let summary = load(options.clone());
    assert_eq!(summary.errors_by_kind["connect: refused"], 1_000);
    options.audit = true;
    match run(options, |_| {}, std::future::ready(())) {
        Err(LoadError::Stopped) => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn load_report_contains_events_and_metrics_of_the_cluster() {
    let server = Server::start(Fault::None);
    let admin = ringway_load::Target::admin(&format!("http://{}", server.address)).unwrap();
    let duration = Duration::from_millis(2_500);
    let summary = load(Options { admins: vec![admin], duration, rate: 200.0, ..options(&server) });
    assert!(summary.passed && summary.notes.is_empty(), "{:?}", summary.notes);
    let events: Vec<&str> = summary.events.iter().map(|event| event.subject.as_str()).collect();
    assert_eq!(events, ["n3", "n6"], "told once each, whenever they were heard");
    assert!(summary.partitions_moved.unwrap() >= 1, "{}", summary.to_json());
    let parts =
        ["quiet", "moving", "disturbed"].map(|part| summary.by_phase.get(part).map_or(0, |it| it.requests));
    assert_eq!(parts.iter().sum::<u64>(), summary.requests);
    assert!(summary.series.iter().any(|second| second.held == Some(4.0)));
}

#[test]
fn load_report_notes_that_the_admin_listener_has_no_events_endpoint() {
    let server = Server::start(Fault::NoEvents);
    let admin = ringway_load::Target::admin(&format!("http://{}", server.address)).unwrap();
    let summary = load(Options { admins: vec![admin], ..options(&server) });
    assert!(summary.passed && summary.events.is_empty());
    assert_eq!(summary.notes.len(), 1, "{:?}", summary.notes);
    assert!(summary.notes[0].contains("/v1/events"));
}
