use proptest::prelude::*;

use super::*;
use crate::outlier::SPARED_AFTER;

const SECOND: Duration = Duration::from_secs(1);

fn error(key: u64) -> Failure {
    Failure::ErrorStatus { key: Some(key) }
}

fn fail(health: &mut BackendHealth, failure: Failure, now: Duration) -> bool {
    health.record_failure(failure, now, &OutlierOptions::default())
}

/// A backend that is ejected until 1 s.
fn ejected() -> BackendHealth {
    let mut health = BackendHealth::default();
    let ejections = (0..5).filter(|key| fail(&mut health, error(*key), Duration::ZERO)).count();
    assert_eq!(ejections, 1);
    health
}

proptest! {
    /// Each step is a pause, and a request of the failing key or a good request of another one.
    #[test]
    fn error_responses_for_one_key_eject_no_backend(
        failures in 1u32..10,
        steps in prop::collection::vec((0u64..3_000, 0u8..20), 0..200),
    ) {
        let options = OutlierOptions { failures, ..OutlierOptions::default() };
        let mut health = BackendHealth::default();
        let mut now = Duration::ZERO;
        for (pause, kind) in steps {
            now += Duration::from_millis(pause);
            health.begin_attempt(now);
            match kind {
                0 => health.record_success(),
                1..10 => prop_assert!(!health.record_failure(error(7), now, &options)),
                _ => {
                    health.record_good_head();
                    health.record_failure(Failure::BrokenBody { key: Some(7) }, now, &options);
                }
            }
            prop_assert!(health.outlier().is_counting());
        }
    }
}

#[test]
fn failures_that_no_single_key_explains_eject_a_backend() {
    let kinds: [fn(u64) -> Failure; 5] = [
        |number| error(number % 2),
        |number| Failure::BrokenBody { key: Some(number % 2) },
        |_| Failure::ErrorStatus { key: None },
        |_| Failure::Silence(Some(1)),
        |_| Failure::Connection,
    ];
    for kind in kinds {
        let mut health = BackendHealth::default();
        let ejections = [0, 1, 2, 3, 4].map(|number| fail(&mut health, kind(number), SECOND));
        assert_eq!(ejections, [false, false, false, false, true], "{:?}", kind(0));
    }
}

#[test]
fn single_error_of_a_second_key_ejects_no_backend() {
    let mut health = BackendHealth::default();
    let keys = [1; 30].into_iter().chain([2]).chain([1; 30]);
    assert_eq!(keys.filter(|key| fail(&mut health, error(*key), SECOND)).count(), 0);
}

#[test]
fn failing_key_ends_no_ejection_and_lets_the_next_probe_come_soon() {
    let mut health = ejected();
    for now in (3..100).map(Duration::from_secs) {
        assert!(health.begin_attempt(now), "a probe in each second");
        assert!(!fail(&mut health, error(4), now), "the ejection is no new one");
        health.end_probe(now);
        assert!(health.outlier().is_spared(now + SECOND / 2));
    }
    assert!(health.begin_attempt(100 * SECOND));
    health.record_success();
    assert_eq!(health, BackendHealth::default());
}

#[test]
fn errors_for_a_key_that_another_backend_serves_eject_a_backend() {
    for (served_key, expected) in [(7, Some(4)), (8, None)] {
        let mut health = BackendHealth::default();
        let ejection = (0..20).position(|_| {
            let is_ejected = fail(&mut health, error(7), SECOND);
            health.record_success_elsewhere(Some(served_key));
            is_ejected
        });
        assert_eq!(ejection, expected, "key {served_key}");
    }
}

#[test]
fn next_request_probes_if_the_client_of_a_probe_has_left() {
    let mut health = ejected();
    assert!(health.begin_attempt(SPARED_AFTER));
    assert!(!health.begin_attempt(SPARED_AFTER), "one probe at a time");
    health.end_probe(SECOND);
    assert!(health.outlier().is_spared(SPARED_AFTER), "the end of an earlier probe");
    health.end_probe(SPARED_AFTER);
    assert!(!health.outlier().is_spared(SPARED_AFTER));
    assert!(fail(&mut health, Failure::Connection, SPARED_AFTER), "a late result of that probe counts");
}

#[test]
fn after_a_broken_body_only_a_whole_body_is_a_success() {
    let mut health = BackendHealth::default();
    for key in 0..5 {
        health.record_good_head();
        assert_eq!(fail(&mut health, Failure::BrokenBody { key: Some(key) }, Duration::ZERO), key == 4);
    }
    assert!(health.begin_attempt(SPARED_AFTER));
    health.record_good_head();
    assert!(health.outlier().is_spared(SPARED_AFTER));
    health.record_whole_body();
    assert_eq!(health, BackendHealth::default());
}

#[test]
fn silence_names_its_page_until_a_second_page_is_silent() {
    let mut health = BackendHealth::default();
    let silences = [1, 1, 2, 2].map(|page| {
        fail(&mut health, Failure::Silence(Some(page)), SECOND);
        health.silence()
    });
    assert_eq!(silences, [Some(Some(1)), Some(Some(1)), Some(None), Some(None)]);
    fail(&mut health, error(1), SECOND);
    assert_eq!(health.silence(), None);
}

#[test]
fn node_that_looks_dead_is_responding_for_a_second_after_a_response() {
    let mut health = BackendHealth::default();
    health.record_try_though_dead(SECOND, true);
    assert_eq!([SECOND * 3 / 2, SECOND * 2].map(|now| health.is_responding(now)), [true, false]);
    health.record_try_though_dead(SECOND, false);
    assert_eq!(health, BackendHealth::default());
}

#[test]
fn requests_of_one_outage_share_the_time_to_wait() {
    let mut health = BackendHealth::default();
    let patience = [10, 11, 12, 13, 14].map(|now| health.await_return(now * SECOND, 2 * SECOND).as_secs());
    assert_eq!(patience, [2, 1, 0, 0, 0]);
}

#[test]
fn success_or_a_time_without_requests_ends_an_outage() {
    let mut health = BackendHealth::default();
    health.await_return(10 * SECOND, 2 * SECOND);
    health.record_success();
    assert_eq!(health.await_return(11 * SECOND, 2 * SECOND), 2 * SECOND);
    assert_eq!(health.await_return(20 * SECOND, 2 * SECOND), 2 * SECOND);
}
