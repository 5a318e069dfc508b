use ringway_base::Rng;

use super::*;

const MS: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(1);
const REFUSED: Reason = Reason::UpstreamRefused;
const TIMED_OUT: Reason = Reason::UpstreamConnectTimeout;

fn down(now: Instant, reason: Reason, is_paused: bool) -> DialState {
    let mut state = DialState::default();
    let dial = state.begin(now, 1, 9, 0).unwrap();
    state.fail(dial, now, reason, is_paused);
    state
}

fn after_success(now: Instant, took: Duration) -> DialState {
    let mut state = DialState::default();
    let dial = state.begin(now, 1, 9, 0).unwrap();
    state.succeed(dial, now + took);
    state
}

/// The wait in milliseconds, for each fallback in the order of its declaration.
fn waits(state: &DialState, began: Instant, left_millis: u32) -> [Option<u128>; 4] {
    let left = MS * left_millis;
    [Fallback::OwnRule, Fallback::OtherBackend(left), Fallback::LoseState(left), Fallback::Fail]
        .map(|fallback| state.wait_end(fallback, began, TIMEOUT).map(|end| (end - began).as_millis()))
}

#[test]
fn request_fails_over_after_half_of_its_time_but_never_for_one_lost_syn() {
    let (mut state, now) = (DialState::default(), Instant::now());
    assert_eq!(waits(&state, now, 15_000), [None; 4], "a pool at its limit has no dial");
    let dial = state.begin(now, 1, 9, 0).unwrap();
    for (left, wait, of_session) in
        [(10, 375, 375), (500, 375, 375), (1_000, 500, 500), (30_000, 1_000, 2_000)]
    {
        assert_eq!(waits(&state, now, left), [None, Some(wait), Some(of_session), None]);
    }
    assert_eq!(waits(&state, now + OVERDUE, 10), [None, Some(5), Some(5), None]);
    state.accept(dial);
    assert_eq!(waits(&state, now, 15_000), [None, Some(1_000), None, None]);
}

#[test]
fn young_outage_keeps_requests_without_another_backend_and_sessions_unless_it_refuses() {
    let now = Instant::now();
    let mismatch = Reason::UpstreamCertificate;
    for (reason, age, wait) in [
        (REFUSED, 500, 1_500),
        (TIMED_OUT, 500, 1_500),
        (TIMED_OUT, 2_000, 0),
        (REFUSED, 2_000, 375),
        (mismatch, 0, 0),
    ] {
        let of_session = if reason == TIMED_OUT { wait } else { 0 };
        assert_eq!(
            waits(&down(now, reason, false), now + MS * age, 15_000),
            [0, 0, of_session, wait].map(Some)
        );
    }
}

#[test]
fn paused_backend_keeps_its_sessions_and_the_requests_without_another_backend() {
    let now = Instant::now();
    let waits = waits(&down(now, TIMED_OUT, true), now + 3 * YOUNG_OUTAGE, 15_000);
    assert_eq!(waits, [Some(0), Some(0), Some(7_500), None]);
}

#[test]
fn dial_is_awaited_for_twice_the_time_of_the_last_one_unless_that_has_lost_a_packet() {
    let now = Instant::now();
    for (took, expected) in [(1, Some(2)), (40, Some(80)), (200, Some(250)), (250, None), (900, None)] {
        let dial = after_success(now, MS * took).begin(now, 1, 9, 0).unwrap();
        assert_eq!(dial.awaited_for, expected.map(|millis| MS * millis), "after {took} ms");
    }
}

#[test]
fn no_dial_is_awaited_after_a_failure_or_beside_a_short_deadline() {
    let now = Instant::now();
    for (fails, time_left, awaited) in [(false, 40, 3), (false, 39, 0), (true, 40, 0)] {
        let mut state = after_success(now, 10 * MS);
        let [first, _] = [(); 2].map(|()| state.begin(now, 9, 9, 0).unwrap());
        if fails {
            state.fail(first, now, REFUSED, false);
        }
        state.respect_deadline(MS * time_left);
        state.begin(now, 9, 9, 0);
        assert_eq!(state.awaited_dials(), awaited, "fails: {fails}, {time_left} ms left");
    }
}

#[test]
fn redials_pause_at_random_and_end_when_no_request_asks() {
    let counts = [0, 50].map(|random| {
        let start = Instant::now();
        let (mut state, mut now, mut count) = (down(start, REFUSED, false), start, 0);
        while let Some(dial) = state.begin(now, 0, 9, random) {
            assert!((MS..=REDIAL_PAUSE_MAX).contains(&(dial.starts_at - now)));
            (now, count) = (dial.starts_at, count + 1);
            state.fail(dial, now, REFUSED, false);
        }
        assert_eq!(((now - start).as_secs(), state.ask(|| now)), (FORGOTTEN_AFTER.as_secs(), None));
        count
    });
    assert!(counts[1] < counts[0] && counts[0] < 700, "{counts:?}");
}

#[test]
fn in_any_history_dials_are_bounded_and_only_a_failure_without_a_parallel_success_means_down() {
    for seed in 0..300 {
        let mut random = Rng::new(seed);
        let (mut state, mut now, room) =
            (DialState::default(), Instant::now(), [1, 3, 1_024][random.index(3)]);
        // Each dial, and whether another one has succeeded since it began.
        let (mut open, mut is_down) = (Vec::<(Dial, bool)>::new(), false);
        for _ in 0..300 {
            now += MS * [0, 0, 1, 40, 600][random.index(5)];
            let (wanted, before) = (random.index(40), open.len());
            open.extend(std::iter::from_fn(|| state.begin(now, wanted, room, 0)).map(|dial| (dial, false)));
            let expected = if is_down { 1 } else { wanted.min(room).min(CONNECTS_PER_NODE_MAX) };
            assert_eq!(open.len(), before.max(expected), "seed {seed}");
            for _ in 0..random.index(open.len() + 1) {
                let (dial, is_overtaken) = open.swap_remove(random.index(open.len()));
                if random.fraction() < 0.2 {
                    assert_eq!(state.succeed(dial, now), std::mem::take(&mut is_down), "seed {seed}");
                    open.iter_mut().for_each(|(_, is_overtaken)| *is_overtaken = true);
                } else {
                    state.fail(dial, now, REFUSED, false);
                    is_down |= !is_overtaken;
                }
            }
            assert_eq!(state.ask(|| now).is_some(), is_down, "seed {seed}");
        }
    }
}
