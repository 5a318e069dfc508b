//! Rounds, driven by hand.

use std::pin::pin;

use super::*;

fn new_intake() -> Rc<Intake> {
    let intake = Rc::new(Intake::new(Arc::default()));
    while intake.try_begin() {}
    intake
}

fn next_round(intake: &Intake, end: RoundEnd) {
    if intake.end_round(end) {
        intake.begin_round();
    }
}

fn verdict(place: &mut BacklogPlace) -> Option<Verdict> {
    match pin!(place).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(verdict) => Some(verdict),
        Poll::Pending => None,
    }
}

fn count_begun(places: &mut [BacklogPlace]) -> usize {
    places.iter_mut().map(verdict).take_while(|it| *it == Some(Verdict::Begin)).count()
}

/// Accepts what the round allows of `queued` connections, and returns their number.
fn accept(intake: &Intake, queued: usize) -> usize {
    let cx = &mut Context::from_waker(Waker::noop());
    let kernel = |taken: usize| if taken < queued { Poll::Ready(()) } else { Poll::Pending };
    (0..).take_while(|taken| intake.poll_accept(cx, |_| kernel(*taken)).is_ready()).count()
}

#[test]
fn requests_begin_in_their_order_and_fewer_while_accepted_work_is_left() {
    let intake = new_intake();
    let mut places: Vec<_> = (0..100).map(|_| intake.wait()).collect();
    assert_eq!(count_begun(&mut places), 0);
    next_round(&intake, RoundEnd::AllDone);
    assert_eq!(count_begun(&mut places), 64);
    assert!(!intake.try_begin(), "a new request does not overtake");
    next_round(&intake, RoundEnd::WorkLeft);
    assert_eq!(count_begun(&mut places), 80);
    next_round(&intake, RoundEnd::AllDone);
    assert_eq!(count_begun(&mut places), 100);
    assert!(intake.try_begin());
    assert!(!intake.end_round(RoundEnd::AllDone), "an idle worker sleeps");
}

#[test]
fn request_whose_client_has_left_takes_no_part_of_a_round() {
    let intake = new_intake();
    let mut places: Vec<_> = (0..200).map(|_| intake.wait()).collect();
    places.drain(..100);
    next_round(&intake, RoundEnd::AllDone);
    assert_eq!((count_begun(&mut places), intake.counters.backlog_departures.value()), (64, 100));
}

#[tokio::test(start_paused = true)]
async fn old_requests_are_refused_when_many_clients_have_left() {
    let intake = new_intake();
    let leaving: Vec<_> = (0..20).map(|_| intake.wait()).collect();
    tokio::time::advance(Duration::from_millis(1_400)).await;
    let mut old = intake.wait();
    tokio::time::advance(Duration::from_millis(200)).await;
    let mut young = intake.wait();
    tokio::time::advance(Duration::from_millis(400)).await;
    drop(leaving);
    next_round(&intake, RoundEnd::AllDone);
    assert_eq!([verdict(&mut old), verdict(&mut young)], [Some(Verdict::Refuse), Some(Verdict::Begin)]);
}

#[tokio::test(start_paused = true)]
async fn worker_is_saturated_while_connections_keep_waiting_and_these_become_stale() {
    let intake = new_intake();
    let mut states = Vec::new();
    for _ in 0..4 {
        assert_eq!(accept(&intake, 1_000), 8);
        next_round(&intake, RoundEnd::AllDone);
        states.push((is_saturated(), intake.has_client_left(|| true)));
        tokio::time::advance(Duration::from_millis(400)).await;
    }
    assert_eq!(states, [(false, false), (true, false), (true, false), (true, true)]);
    assert_eq!(intake.counters.saturated_micros.value(), 1_200_000);
    assert_eq!(accept(&intake, 3), 3);
    next_round(&intake, RoundEnd::AllDone);
    assert_eq!((is_saturated(), intake.has_client_left(|| true)), (false, false));
}

#[tokio::test(start_paused = true)]
async fn round_accepts_one_connection_while_many_clients_leave_the_accept_queue() {
    let intake = new_intake();
    let mut counts = Vec::new();
    for _ in 0..4 {
        let accepted = accept(&intake, 1_000);
        counts.push(accepted);
        for _ in 0..accepted {
            intake.has_client_left(|| true);
        }
        next_round(&intake, RoundEnd::AllDone);
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    assert_eq!(counts, [8, 8, 8, 1]);
}

#[tokio::test(start_paused = true)]
async fn overflow_limits_streams_and_connections_only_if_streams_fill_a_saturated_worker() {
    for (lasted, requests_max, expected) in [
        (SATURATION_TIME, 1_000, (Some(2), 1)),
        (SATURATION_TIME, 4_000, (None, 8)),
        (Duration::ZERO, 1_000, (None, 8)),
    ] {
        let intake = new_intake();
        let _places: Vec<_> = (0..1_000).map(|_| intake.wait_as_stream()).collect();
        next_round(&intake, RoundEnd::AllDone);
        tokio::time::advance(lasted).await;
        next_round(&intake, RoundEnd::AllDone);
        intake.record_overflow(requests_max);
        next_round(&intake, RoundEnd::AllDone);
        assert_eq!(
            (intake.waiting_streams_max(), accept(&intake, 100)),
            expected,
            "{lasted:?} {requests_max}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn streams_are_limited_when_many_clients_have_left_unless_the_flood_is_of_other_requests() {
    for (streams, expected) in [(1_000, Some(2)), (100, None)] {
        let intake = new_intake();
        let wait = |at| if at < streams { intake.wait_as_stream() } else { intake.wait() };
        let mut places: Vec<_> = (0..1_000).map(wait).collect();
        tokio::time::advance(Duration::from_secs(2)).await;
        places.drain(..20);
        next_round(&intake, RoundEnd::AllDone);
        assert_eq!(intake.waiting_streams_max(), expected, "{streams} streams");
    }
}
