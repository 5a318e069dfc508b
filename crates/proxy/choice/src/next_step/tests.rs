use ringway_topology::Health;

use super::*;

const REFUSED: AttemptOutcome = AttemptOutcome::NotSent(Reason::UpstreamRefused);
const LOST: AttemptOutcome = AttemptOutcome::Lost(Reason::UpstreamReset);

/// The first attempt of a `POST` at the only backend.
pub(crate) const POST: RetryFacts = RetryFacts {
    pool: VerdictContext {
        safe: false,
        replayable: true,
        request_id: false,
        claimed: false,
        plain: true,
        owner: Health::Alive,
        others_left: false,
        map_changed: false,
        retries: 0,
        retries_max: 1,
        misdirected: 0,
    },
    verdict: None,
    delivery: Delivery::NotSent,
    time_left: Duration::from_secs(1),
    status: StatusRule::Final,
    is_idempotent: false,
    is_connection_fault: false,
    resends: 0,
    has_budget: true,
    reach: Reach::Owners,
    is_at_session: false,
    has_reached_backend: false,
    may_await_redial: false,
    may_await_owner: false,
    other_pool: None,
    has_directory: false,
    has_writer_closed: false,
};

/// Reads a number as a row of choices.
struct Digits(usize);

impl Digits {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        let choice = choices[self.0 % choices.len()];
        self.0 /= choices.len();
        choice
    }

    fn flag(&mut self) -> bool {
        self.pick(&[false, true])
    }
}

/// Every combination of the facts, except for the status and the delivery.
fn all_facts() -> impl Iterator<Item = RetryFacts> {
    (0..).map_while(|number| {
        let mut digits = Digits(number);
        let (safe, is_idempotent) = digits.pick(&[(true, true), (false, true), (false, false)]);
        let (plain, claimed) = digits.pick(&[(true, false), (false, false), (false, true)]);
        let (retries, retries_max) = digits.pick(&[(0, 0), (0, 1), (1, 1)]);
        let (is_connection_fault, resends) = digits.pick(&[(false, 0), (true, 0), (true, 3)]);
        let (may_await_redial, may_await_owner) =
            digits.pick(&[(false, false), (true, false), (false, true)]);
        let facts = RetryFacts {
            pool: VerdictContext {
                safe,
                replayable: digits.flag(),
                request_id: claimed && !safe,
                claimed,
                plain,
                owner: digits.pick(&[Health::Alive, Health::Dead]),
                others_left: digits.flag(),
                retries,
                retries_max,
                ..POST.pool
            },
            time_left: digits.pick(&[Duration::ZERO, POST.time_left]),
            is_idempotent,
            is_connection_fault,
            resends,
            has_budget: digits.flag(),
            reach: digits.pick(&[Reach::AllServers, Reach::Owners]),
            is_at_session: digits.flag(),
            has_reached_backend: digits.flag(),
            may_await_redial,
            may_await_owner,
            other_pool: digits.pick(&[None, Some(PoolHealth::Up), Some(PoolHealth::Down)]),
            has_directory: digits.flag(),
            ..POST
        };
        (digits.0 == 0).then_some(facts)
    })
}

#[test]
fn in_every_state_a_write_is_applied_at_most_once_and_nothing_is_sent_after_the_deadline() {
    use AttemptOutcome::{
        Answered, Behind, Deadline, Forgotten, Misdirected, RequestBody, Superseded, Unknown,
    };
    let processed =
        [Answered, LOST, Superseded, Unknown, Forgotten, Deadline, RequestBody(Reason::ClientClosed)];
    let unprocessed =
        [REFUSED, AttemptOutcome::NotSent(Reason::NoLiveOwner), Behind, Misdirected { newer: true }];
    let mut repeats = 0;
    for facts in all_facts() {
        let may_double = facts.is_idempotent || facts.pool.request_id;
        // Only a write that may double is still under way after a processed copy.
        let later = unprocessed.iter().filter(|_| may_double);
        let cases =
            processed.iter().chain(later).map(|it| (*it, true)).chain(unprocessed.map(|it| (it, false)));
        for (outcome, is_processed) in cases {
            let is_applied = is_processed && !facts.pool.safe;
            let delivery = if is_applied { Delivery::MaybeApplied } else { Delivery::NotSent };
            let facts = RetryFacts { delivery, status: StatusRule::Retried, ..facts };
            let step = next_step(outcome, &facts);
            let is_right = match step {
                Step::Respond => outcome == Answered,
                Step::Fail(reason) => {
                    !is_applied || (reason.status() != 503 && reason != Reason::UpstreamRefused)
                }
                _ if facts.time_left.is_zero() || !facts.pool.replayable => false,
                // Another pool knows no request id, and must not get a second value of a key.
                Step::ChangePool(..) if is_applied => facts.is_idempotent && facts.reach == Reach::AllServers,
                Step::Retry(_) if !facts.has_budget || facts.pool.retries >= facts.pool.retries_max => false,
                _ => !is_applied || may_double,
            };
            assert!(is_right, "{step:?} after {outcome:?} with {facts:?}");
            repeats += usize::from(!matches!(step, Step::Respond | Step::Fail(_)));
        }
    }
    assert!(repeats > 100_000, "{repeats}");
}

#[test]
fn unsent_request_tries_every_other_way_before_it_waits_for_a_redial() {
    let cause = Reason::UpstreamRefused;
    let mut facts = POST;
    let mut step_with = |change: fn(&mut RetryFacts)| {
        change(&mut facts);
        next_step(REFUSED, &facts)
    };
    let backup = Step::ChangePool(PoolChange::OtherPool, cause);
    assert_eq!(step_with(|_| ()), Step::Fail(cause));
    assert_eq!(step_with(|it| it.other_pool = Some(PoolHealth::Down)), backup);
    assert_eq!(step_with(|it| it.may_await_redial = true), Step::AwaitRedial(cause));
    assert_eq!(step_with(|it| it.has_directory = true), Step::ChangePool(PoolChange::AskDirectory, cause));
    assert_eq!(step_with(|it| it.has_reached_backend = true), Step::NextOwner(cause));
    assert_eq!(step_with(|it| it.other_pool = Some(PoolHealth::Up)), backup);
    assert_eq!(step_with(|it| it.pool.others_left = true), Step::NextOwner(cause));
}

#[test]
fn refused_stream_of_a_write_is_resent_three_times_and_moves_no_key() {
    let pool = VerdictContext { others_left: true, ..POST.pool };
    let steps = [0, 1, 2, 3].map(|resends| {
        let facts = RetryFacts { pool, resends, is_connection_fault: true, ..POST };
        next_step(AttemptOutcome::NotSent(Reason::UpstreamProtocol), &facts)
    });
    assert_eq!(steps[..3], RESEND_PAUSES.map(Step::Resend));
    assert_eq!(steps[3], Step::Fail(Reason::UpstreamProtocol));
}

#[test]
fn put_whose_resend_finds_no_connection_goes_to_no_second_backend() {
    let (pool, delivery) = (VerdictContext { others_left: true, ..POST.pool }, Delivery::MaybeApplied);
    let facts = RetryFacts { pool, delivery, resends: 1, is_idempotent: true, ..POST };
    assert_eq!(next_step(REFUSED, &facts), Step::Fail(Reason::UpstreamReset));
}

#[test]
fn read_is_resent_once_at_each_backend_however_many_retries_it_has_used() {
    for retries in [0, 1] {
        let pool = VerdictContext { safe: true, others_left: true, retries, ..POST.pool };
        let read = RetryFacts { pool, is_idempotent: true, is_connection_fault: true, ..POST };
        assert_eq!(next_step(LOST, &read), Step::Resend(Duration::ZERO));
        let cause = Reason::UpstreamReset;
        let after_resend = if retries == 0 { Step::Retry(cause) } else { Step::Fail(cause) };
        assert_eq!(next_step(LOST, &RetryFacts { resends: 1, ..read }), after_resend);
    }
}

#[test]
fn unsent_request_waits_for_its_owner_only_if_a_restart_explains_the_failure() {
    let facts = RetryFacts { may_await_owner: true, ..POST };
    let step = |cause, facts| next_step(AttemptOutcome::NotSent(cause), &facts);
    for cause in [Reason::UpstreamRefused, Reason::UpstreamConnectTimeout, Reason::NoLiveOwner] {
        assert_eq!(step(cause, facts), Step::AwaitOwner(cause));
        assert_eq!(
            step(cause, RetryFacts { has_writer_closed: true, ..facts }),
            Step::Fail(Reason::ClientClosed)
        );
    }
    assert_eq!(step(Reason::UpstreamTls, facts), Step::Fail(Reason::UpstreamTls));
}

#[test]
fn write_is_not_held_after_its_client_has_closed() {
    let verdict = Some(Verdict::Hold { cause: Reason::NoOwner });
    let step = |has_writer_closed| next_step(REFUSED, &RetryFacts { verdict, has_writer_closed, ..POST });
    assert_eq!([false, true].map(step), [Step::Hold(Reason::NoOwner), Step::Fail(Reason::ClientClosed)]);
}

#[test]
fn spread_is_undone_without_a_retry_if_the_read_has_its_body_and_time() {
    for facts in all_facts() {
        let facts = RetryFacts { status: StatusRule::SpreadStream, time_left: POST.time_left, ..facts };
        let step = next_step(AttemptOutcome::Answered, &facts);
        let late_step =
            next_step(AttemptOutcome::Answered, &RetryFacts { time_left: Duration::ZERO, ..facts });
        if facts.pool.replayable {
            assert_eq!((step, late_step), (Step::UndoSpread, Step::Fail(Reason::Deadline)));
        } else {
            assert_eq!((step, late_step), (Step::Respond, Step::Respond));
        }
    }
}
