//! What an attempt's outcome means for the request.

use std::time::Duration;

use ringway_topology::Health;

use crate::pick::PickOutcome;
use crate::reason::Reason;

/// Largest number of repeats that a request gets because its partition has other owners than the one tried. In
/// `claimed` ownership it limits the newer claims that are followed in a row, without a hold between them. In `derived`
/// ownership it limits the repeats after 421 responses.
pub(crate) const MISDIRECTED_REPEATS_MAX: u32 = 3;

/// The outcome of one attempt at one owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The node responded, and none of the other outcomes applies.
    Answered,
    /// The node responded 421, so it has not processed the request.
    Misdirected {
        /// Whether a claim of a higher epoch is known and can be followed.
        newer: bool,
    },
    /// The node responded 425: it has not processed the request, because it does not yet know the claim that the
    /// request names.
    Behind,
    /// The attempt was given up because the partition has a newer claim, so the node that was tried may no longer own
    /// the partition. The request may have been processed.
    Superseded,
    /// The node accepted the write, but cannot tell whether the write took effect.
    Unknown,
    /// The node may have forgotten the outcome of an earlier copy of this write. It did not apply the write again.
    Forgotten,
    /// The request provably did not reach the node.
    NotSent(Reason),
    /// The request was, or may have been, processed, and its response is lost.
    Lost(Reason),
    /// The request's deadline passed.
    Deadline,
    /// The client's body broke off or paused for too long.
    RequestBody(Reason),
}

impl AttemptOutcome {
    /// Whether the node may have processed the request, if it was sent.
    #[must_use]
    pub fn may_be_processed(self) -> bool {
        !matches!(self, Self::NotSent(_) | Self::Misdirected { .. } | Self::Behind | Self::RequestBody(_))
    }
}

/// The facts on which a verdict depends besides the outcome.
#[derive(Debug, Clone, Copy)]
pub struct VerdictContext {
    /// Whether the request only reads: its method is safe (RFC 9110 §9.2.1), or its route says so.
    pub safe: bool,
    /// Whether the request's body, if any, can be sent again from its start.
    pub replayable: bool,
    /// Whether the request carries an id that the node remembers. If so, the node responds to a second copy of a write
    /// without applying it again.
    pub request_id: bool,
    /// Whether the cluster has `claimed` ownership, in which another owner takes over from a dead primary, so that
    /// waiting helps. In `derived` ownership, the router itself sends the requests of a dead owner to the next one.
    pub claimed: bool,
    /// Whether the owners are ordinary servers, which are not nodes of a ringway cluster. A failed
    /// attempt at an ordinary server does not lead to a hold.
    pub plain: bool,
    /// The latest health of the owner that was tried.
    pub owner: Health,
    /// Whether at least one owner has not failed this request yet.
    pub others_left: bool,
    /// Whether the partition's claim or the owner's address has changed since the map that the attempt used.
    pub map_changed: bool,
    /// Number of retries that the request has taken out of the budget so far.
    pub retries: u32,
    /// Largest number of retries that the request may take out of the budget.
    pub retries_max: u32,
    /// In `claimed` ownership: the number of newer claims in a row, including this one. In `derived` ownership: the
    /// number of 421 responses so far, including this one.
    pub misdirected: u32,
}

/// What happens next to the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Pass the response on.
    Return,
    /// The partition has other owners: send the request to them. The first repeat starts at once, later ones start
    /// after [`follow_pause`].
    Follow {
        /// The reason for the repeat.
        cause: Reason,
    },
    /// Try the next owner at once. If no other owner is left, try the same one again after [`retry_pause`].
    TryNext {
        /// The reason for the retry, and the client's error if the budget denies the retry.
        cause: Reason,
        /// Whether the retry needs a permit from the retry budget.
        from_budget: bool,
    },
    /// Wait until the partition changes or a pause is over, then try again.
    Hold {
        /// The reason for the hold, from which the client's error follows if the hold expires.
        cause: Reason,
    },
    /// Respond with an error.
    Fail(Reason),
}

impl Verdict {
    /// Why the client gets no response yet.
    #[must_use]
    pub fn cause(self) -> Option<Reason> {
        match self {
            Self::Return => None,
            Self::Follow { cause } | Self::TryNext { cause, .. } | Self::Hold { cause } => Some(cause),
            Self::Fail(cause) => Some(cause),
        }
    }
}

/// Judges the outcome of an attempt.
///
/// *Invariant*: a request that may have been processed is repeated only with its whole body, and only if its method is
/// safe or its request id makes a second copy harmless. RFC 9110 §9.2.2 forbids proxies to repeat non-idempotent
/// requests. `PUT` and `DELETE` are idempotent, but are not repeated without an id either: the second copy could
/// overwrite another client's write. Repeats after a 421 or a hold take nothing out of the budget.
#[must_use]
pub fn verdict(outcome: AttemptOutcome, context: &VerdictContext) -> Verdict {
    match outcome {
        AttemptOutcome::Answered => Verdict::Return,
        AttemptOutcome::Deadline => Verdict::Fail(Reason::Deadline),
        AttemptOutcome::RequestBody(reason) => Verdict::Fail(reason),
        AttemptOutcome::Forgotten => Verdict::Fail(Reason::OutcomeUnknown),
        AttemptOutcome::Misdirected { .. } if !context.replayable => Verdict::Fail(Reason::Misdirected),
        AttemptOutcome::Misdirected { newer } if context.claimed && newer => {
            follow_newer_claim(Reason::Misdirected, context)
        }
        AttemptOutcome::Misdirected { .. } if context.claimed => {
            next_owner_or_hold(Reason::Misdirected, context)
        }
        AttemptOutcome::Misdirected { newer } => after_misdirected_in_derived(newer, context),
        AttemptOutcome::Behind if !context.replayable => Verdict::Fail(Reason::Behind),
        AttemptOutcome::Behind => next_owner_or_hold(Reason::Behind, context),
        AttemptOutcome::Superseded if can_repeat_safely(context) => {
            follow_newer_claim(Reason::Superseded, context)
        }
        AttemptOutcome::Superseded => after_lost_response(Reason::Superseded, context),
        AttemptOutcome::NotSent(cause) => after_unsent_request(cause, context),
        AttemptOutcome::Unknown => after_lost_response(Reason::OutcomeUnknown, context),
        AttemptOutcome::Lost(cause) => after_lost_response(cause, context),
    }
}

/// Whether a second copy of the request can be sent and does no harm.
fn can_repeat_safely(context: &VerdictContext) -> bool {
    context.replayable && (context.safe || context.request_id)
}

/// Follows a newer claim. The number of newer claims followed in a row is bounded, so that nodes that disagree cannot
/// pass a request back and forth forever.
fn follow_newer_claim(cause: Reason, context: &VerdictContext) -> Verdict {
    if context.misdirected <= MISDIRECTED_REPEATS_MAX {
        Verdict::Follow { cause }
    } else {
        Verdict::Hold { cause }
    }
}

/// The owner did not process the request, and there is no newer claim to follow. If another owner may respond, as to
/// an `any` read, it is tried. Otherwise the request is held.
fn next_owner_or_hold(cause: Reason, context: &VerdictContext) -> Verdict {
    if context.others_left { Verdict::TryNext { cause, from_budget: false } } else { Verdict::Hold { cause } }
}

/// A 421 in `derived` ownership means that the maps of the router and the node differ. Gossip soon makes the maps
/// equal, unless the router and the node have different settings.
fn after_misdirected_in_derived(newer: bool, context: &VerdictContext) -> Verdict {
    let cause = Reason::Misdirected;
    if context.misdirected > MISDIRECTED_REPEATS_MAX {
        Verdict::Fail(cause)
    } else if newer || (context.map_changed && context.misdirected == 1) {
        Verdict::Follow { cause }
    } else {
        Verdict::Hold { cause }
    }
}

fn after_unsent_request(cause: Reason, context: &VerdictContext) -> Verdict {
    if !context.replayable {
        return Verdict::Fail(cause);
    }
    if context.plain {
        // No server has seen the request, so the next server gets no extra load, and no budget is needed.
        let can_try_next = context.others_left && context.retries_max > 0;
        return if can_try_next {
            Verdict::TryNext { cause, from_budget: false }
        } else {
            Verdict::Fail(cause)
        };
    }
    if context.others_left && context.retries < context.retries_max {
        return Verdict::TryNext { cause, from_budget: true };
    }
    let is_owner_unavailable = matches!(context.owner, Health::Dead | Health::Left);
    let cannot_recover =
        is_owner_unavailable && !context.others_left && !context.claimed && !context.map_changed;
    if cannot_recover { Verdict::Fail(Reason::NoLiveOwner) } else { Verdict::Hold { cause } }
}

fn after_lost_response(cause: Reason, context: &VerdictContext) -> Verdict {
    let can_repeat = can_repeat_safely(context);
    let has_retry_left = context.retries < context.retries_max;
    match context.claimed {
        true if can_repeat && context.others_left && has_retry_left => {
            Verdict::TryNext { cause, from_budget: true }
        }
        // The owner comes back or another one takes over, and either of them remembers the request's id.
        true if can_repeat => Verdict::Hold { cause },
        true if !context.safe => Verdict::Fail(Reason::OutcomeUnknown),
        // All requests of a dead owner go to the next owner anyway, so these repeats need no budget.
        false
            if can_repeat
                && context.owner == Health::Dead
                && context.others_left
                && context.retries_max > 0 =>
        {
            Verdict::TryNext { cause, from_budget: false }
        }
        false if can_repeat && has_retry_left => Verdict::TryNext { cause, from_budget: true },
        _ => Verdict::Fail(cause),
    }
}

/// The verdict if [`pick`](crate::pick()) found no owner; `None` if it found one.
///
/// If the partition has no owner, the request is held until a map names one. If all owners are dead, the request is
/// held only in `claimed` ownership, in which another owner takes over.
#[must_use]
pub fn verdict_without_owner(pick: PickOutcome, claimed: bool) -> Option<Verdict> {
    match pick {
        PickOutcome::Owner { .. } => None,
        PickOutcome::NoOwner => Some(Verdict::Hold { cause: Reason::NoOwner }),
        PickOutcome::NoLiveOwner if claimed => Some(Verdict::Hold { cause: Reason::NoLiveOwner }),
        PickOutcome::NoLiveOwner => Some(Verdict::Fail(Reason::NoLiveOwner)),
    }
}

/// The pause before a newer claim is followed. `count` is the number of newer claims in a row, from 1. The pauses are
/// 0, 2 and 22 ms, each shortened by a random part of at most half.
#[must_use]
pub fn follow_pause(count: u32, coin: u64) -> Duration {
    if count <= 1 { Duration::ZERO } else { misdirected_pause(count - 1, coin) }
}

/// The longest wait for a change of the partition after the `count`-th 421 response (from 1) in `derived` ownership: 2,
/// 22 and 250 ms, each shortened by a random part of at most half. Their sum is about the time that a change takes to
/// reach all members.
#[must_use]
pub fn misdirected_pause(count: u32, coin: u64) -> Duration {
    let pause_max_micros: u64 = match count {
        0 | 1 => 2_000,
        2 => 22_000,
        _ => 250_000,
    };
    Duration::from_micros(pause_max_micros / 2 + coin % (pause_max_micros / 2 + 1))
}

/// The pause before a retry at the node whose response was lost: 25 ms (Envoy's base interval), shortened by a random
/// part of at most half.
#[must_use]
pub fn retry_pause(coin: u64) -> Duration {
    const PAUSE_MAX_MICROS: u64 = 25_000;
    Duration::from_micros(PAUSE_MAX_MICROS / 2 + coin % (PAUSE_MAX_MICROS / 2 + 1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The first attempt of a `PUT` whose only owner is alive.
    const PUT: VerdictContext = VerdictContext {
        safe: false,
        replayable: true,
        request_id: false,
        claimed: false,
        plain: false,
        owner: Health::Alive,
        others_left: false,
        map_changed: false,
        retries: 0,
        retries_max: 1,
        misdirected: 0,
    };
    const GET: VerdictContext = VerdictContext { safe: true, ..PUT };
    const REFUSED: AttemptOutcome = AttemptOutcome::NotSent(Reason::UpstreamRefused);
    const RESET: AttemptOutcome = AttemptOutcome::Lost(Reason::UpstreamReset);

    #[test]
    fn request_with_a_refused_connection_is_held_unless_another_owner_can_be_tried() {
        let cause = Reason::UpstreamRefused;
        let others = VerdictContext { others_left: true, ..PUT };
        assert_eq!(verdict(REFUSED, &others), Verdict::TryNext { cause, from_budget: true });
        assert_eq!(verdict(REFUSED, &VerdictContext { retries: 1, ..others }), Verdict::Hold { cause });
        assert_eq!(verdict(REFUSED, &PUT), Verdict::Hold { cause });
        let judged = verdict(REFUSED, &VerdictContext { owner: Health::Suspect, ..PUT });
        assert_eq!(judged, Verdict::Hold { cause });
    }

    #[test]
    fn request_to_an_ordinary_backend_that_refuses_connections_is_never_held() {
        let plain = VerdictContext { plain: true, ..PUT };
        let next = Verdict::TryNext { cause: Reason::UpstreamRefused, from_budget: false };
        assert_eq!(verdict(REFUSED, &VerdictContext { others_left: true, retries: 1, ..plain }), next);
        for last in [plain, VerdictContext { others_left: true, retries_max: 0, ..plain }] {
            assert_eq!(verdict(REFUSED, &last), Verdict::Fail(Reason::UpstreamRefused));
        }
    }

    #[test]
    fn request_to_a_dead_owner_without_replacement_fails_at_once() {
        for owner in [Health::Dead, Health::Left] {
            let dead = VerdictContext { owner, ..PUT };
            assert_eq!(verdict(REFUSED, &dead), Verdict::Fail(Reason::NoLiveOwner));
            let hold = Verdict::Hold { cause: Reason::UpstreamRefused };
            assert_eq!(verdict(REFUSED, &VerdictContext { claimed: true, ..dead }), hold);
            assert_eq!(verdict(REFUSED, &VerdictContext { map_changed: true, ..dead }), hold);
        }
        let judged = verdict_without_owner(PickOutcome::NoLiveOwner, false);
        assert_eq!(judged, Some(Verdict::Fail(Reason::NoLiveOwner)));
        let judged = verdict_without_owner(PickOutcome::NoLiveOwner, true);
        assert_eq!(judged, Some(Verdict::Hold { cause: Reason::NoLiveOwner }));
        let judged = verdict_without_owner(PickOutcome::NoOwner, false);
        assert_eq!(judged, Some(Verdict::Hold { cause: Reason::NoOwner }));
    }

    #[test]
    fn request_with_a_lost_response_is_retried_only_with_safe_method_or_request_id() {
        let retry = Verdict::TryNext { cause: Reason::UpstreamReset, from_budget: true };
        let lost = Verdict::Fail(Reason::UpstreamReset);
        assert_eq!(verdict(RESET, &PUT), lost);
        assert_eq!(verdict(RESET, &GET), retry);
        assert_eq!(verdict(RESET, &VerdictContext { request_id: true, ..PUT }), retry);
        assert_eq!(verdict(RESET, &VerdictContext { replayable: false, ..GET }), lost);
        assert_eq!(verdict(RESET, &VerdictContext { replayable: false, request_id: true, ..PUT }), lost);
        assert_eq!(verdict(RESET, &VerdictContext { retries: 1, ..GET }), lost);
        let dead = VerdictContext { owner: Health::Dead, others_left: true, retries: 1, ..GET };
        let next = Verdict::TryNext { cause: Reason::UpstreamReset, from_budget: false };
        assert_eq!(verdict(RESET, &dead), next);
        assert_eq!(verdict(RESET, &VerdictContext { retries_max: 0, ..dead }), lost);
        assert_eq!(verdict(RESET, &VerdictContext { safe: false, ..dead }), lost);
    }

    #[test]
    fn request_for_an_unreplicated_partition_fails_after_the_fourth_421() {
        let misdirected = AttemptOutcome::Misdirected { newer: false };
        let cause = Reason::Misdirected;
        let first = VerdictContext { misdirected: 1, ..PUT };
        let follow = Verdict::Follow { cause };
        assert_eq!(verdict(misdirected, &first), Verdict::Hold { cause });
        assert_eq!(verdict(misdirected, &VerdictContext { map_changed: true, ..first }), follow);
        assert_eq!(verdict(AttemptOutcome::Misdirected { newer: true }, &first), follow);
        let judged = verdict(misdirected, &VerdictContext { misdirected: 3, map_changed: true, ..PUT });
        assert_eq!(judged, Verdict::Hold { cause });
        assert_eq!(verdict(misdirected, &VerdictContext { misdirected: 4, ..PUT }), Verdict::Fail(cause));
        let judged = verdict(misdirected, &VerdictContext { replayable: false, ..first });
        assert_eq!(judged, Verdict::Fail(cause));
    }

    #[test]
    fn pause_before_a_retry_after_a_421_is_at_most_250_ms() {
        for count in 0..9 {
            for coin in [0, 77, u64::MAX] {
                let pause = misdirected_pause(count, coin);
                assert!(pause >= Duration::from_millis(1) && pause <= Duration::from_millis(250));
            }
        }
    }

    #[test]
    fn a_retry_at_the_same_node_waits_12_to_25_ms() {
        for coin in [0, 1, 12_500, u64::MAX] {
            let pause = retry_pause(coin);
            assert!(pause >= Duration::from_millis(12) && pause <= Duration::from_millis(25), "{pause:?}");
        }
    }

    /// [`PUT`] in `claimed` ownership, where writes carry ids.
    const CLAIMED_PUT: VerdictContext = VerdictContext { request_id: true, claimed: true, ..PUT };
    const CLAIMED_GET: VerdictContext = VerdictContext { claimed: true, ..GET };

    #[test]
    fn request_follows_three_responses_that_name_newer_owners_and_is_then_held() {
        for (newer, cause) in [
            (AttemptOutcome::Misdirected { newer: true }, Reason::Misdirected),
            (AttemptOutcome::Superseded, Reason::Superseded),
        ] {
            for misdirected in 1..=3 {
                let context = VerdictContext { misdirected, ..CLAIMED_PUT };
                assert_eq!(verdict(newer, &context), Verdict::Follow { cause });
            }
            let judged = verdict(newer, &VerdictContext { misdirected: 4, ..CLAIMED_PUT });
            assert_eq!(judged, Verdict::Hold { cause });
        }
        assert_eq!(follow_pause(1, 7), Duration::ZERO, "the first at once");
        assert!((1..=2).contains(&follow_pause(2, 7).as_millis()));
        assert!((11..=22).contains(&follow_pause(3, 7).as_millis()));
    }

    #[test]
    fn request_answered_with_421_or_425_is_held_if_its_partition_is_replicated() {
        for (outcome, cause) in [
            (AttemptOutcome::Misdirected { newer: false }, Reason::Misdirected),
            (AttemptOutcome::Behind, Reason::Behind),
        ] {
            for misdirected in [0, 1, 4, 99] {
                let context = VerdictContext { misdirected, ..CLAIMED_PUT };
                assert_eq!(verdict(outcome, &context), Verdict::Hold { cause });
            }
            let not_replayable = VerdictContext { replayable: false, ..CLAIMED_PUT };
            assert_eq!(verdict(outcome, &not_replayable), Verdict::Fail(cause));
            let any_read = VerdictContext { others_left: true, ..CLAIMED_GET };
            assert_eq!(verdict(outcome, &any_read), Verdict::TryNext { cause, from_budget: false });
        }
    }

    #[test]
    fn write_of_unknown_outcome_is_held_without_using_the_retry_budget() {
        let unknown = Verdict::Fail(Reason::OutcomeUnknown);
        for (outcome, cause) in [
            (RESET, Reason::UpstreamReset),
            (AttemptOutcome::Lost(Reason::UpstreamTimeout), Reason::UpstreamTimeout),
            (AttemptOutcome::Unknown, Reason::OutcomeUnknown),
        ] {
            let no_retries_left = VerdictContext { retries: 1, ..CLAIMED_PUT };
            assert_eq!(verdict(outcome, &no_retries_left), Verdict::Hold { cause });
            assert_eq!(verdict(outcome, &CLAIMED_GET), Verdict::Hold { cause });
            assert_eq!(verdict(outcome, &VerdictContext { replayable: false, ..CLAIMED_PUT }), unknown);
            assert_eq!(verdict(outcome, &VerdictContext { request_id: false, ..CLAIMED_PUT }), unknown);
            let judged = verdict(outcome, &VerdictContext { replayable: false, ..CLAIMED_GET });
            assert_eq!(judged, Verdict::Fail(cause));
        }
        assert_eq!(verdict(AttemptOutcome::Forgotten, &CLAIMED_PUT), unknown);
        let any_read = VerdictContext { others_left: true, ..CLAIMED_GET };
        let next = Verdict::TryNext { cause: Reason::UpstreamReset, from_budget: true };
        assert_eq!(verdict(RESET, &any_read), next);
        let judged = verdict(RESET, &VerdictContext { retries: 1, ..any_read });
        assert_eq!(judged, Verdict::Hold { cause: Reason::UpstreamReset });
    }

    fn reason() -> impl Strategy<Value = Reason> {
        prop::sample::select(Reason::ALL.as_slice())
    }

    fn context() -> impl Strategy<Value = VerdictContext> {
        let health = prop::sample::select(
            [Health::Alive, Health::Suspect, Health::Dead, Health::Left, Health::Unknown].as_slice(),
        );
        (any::<[bool; 7]>(), health, 0u32..4, 0u32..4, 0u32..8).prop_map(
            |(
                [safe, replayable, request_id, claimed, plain, others_left, map_changed],
                owner,
                retries,
                retries_max,
                misdirected,
            )| {
                VerdictContext {
                    safe,
                    replayable,
                    request_id,
                    claimed,
                    plain,
                    owner,
                    others_left,
                    map_changed,
                    retries,
                    retries_max,
                    misdirected,
                }
            },
        )
    }

    fn outcome() -> impl Strategy<Value = AttemptOutcome> {
        prop_oneof![
            any::<bool>().prop_map(|newer| AttemptOutcome::Misdirected { newer }),
            Just(AttemptOutcome::Behind),
            Just(AttemptOutcome::Superseded),
            Just(AttemptOutcome::Unknown),
            Just(AttemptOutcome::Forgotten),
            reason().prop_map(AttemptOutcome::NotSent),
            reason().prop_map(AttemptOutcome::Lost),
        ]
    }

    fn repeats(verdict: Verdict) -> bool {
        matches!(verdict, Verdict::TryNext { .. } | Verdict::Follow { .. } | Verdict::Hold { .. })
    }

    proptest! {
        #[test]
        fn possibly_processed_request_is_retried_only_with_safe_method_or_request_id(cause in reason(), context in context()) {
            for outcome in [AttemptOutcome::Lost(cause), AttemptOutcome::Unknown, AttemptOutcome::Superseded, AttemptOutcome::Forgotten] {
                let is_repeated = repeats(verdict(outcome, &context));
                let can_repeat = context.replayable && (context.safe || context.request_id);
                prop_assert!(!is_repeated || can_repeat, "{:?}", outcome);
            }
        }

        #[test]
        fn request_whose_body_cannot_be_replayed_is_never_retried(outcome in outcome(), context in context()) {
            let context = VerdictContext { replayable: false, ..context };
            prop_assert!(matches!(verdict(outcome, &context), Verdict::Fail(_)), "{:?}", outcome);
        }

        #[test]
        fn error_for_a_possibly_processed_replicated_write_is_outcome_unknown(
            cause in reason(), context in context()
        ) {
            let write = VerdictContext { safe: false, claimed: true, ..context };
            for outcome in [AttemptOutcome::Lost(cause), AttemptOutcome::Unknown, AttemptOutcome::Superseded, AttemptOutcome::Forgotten] {
                if let Verdict::Fail(reason) = verdict(outcome, &write) {
                    prop_assert_eq!(reason, Reason::OutcomeUnknown);
                }
            }
        }

        /// Whatever nodes respond, the number of attempts without a wait is bounded.
        #[test]
        fn number_of_immediate_retries_of_a_request_is_limited(
            // Mostly newer claims: without the bound, nodes that always name one would pass a request round forever.
            outcomes in prop::collection::vec(
                prop_oneof![4 => Just(AttemptOutcome::Misdirected { newer: true }), 1 => outcome()], 60
            ),
            context in context(),
            owners in 1u32..8,
        ) {
            let mut context = VerdictContext { retries: 0, misdirected: 0, ..context };
            let (mut others, mut in_a_row) = (owners - 1, 0);
            for outcome in outcomes {
                // Count as the data plane does: newer claims in `claimed` ownership, every 421 in `derived` ownership.
                let newer = matches!(outcome, AttemptOutcome::Misdirected { newer: true } | AttemptOutcome::Superseded);
                let is_redirected = matches!(outcome, AttemptOutcome::Misdirected { .. } | AttemptOutcome::Superseded);
                context.misdirected += u32::from(if context.claimed { newer } else { is_redirected });
                context.others_left = others > 0;
                match verdict(outcome, &context) {
                    Verdict::Return | Verdict::Fail(_) => break,
                    Verdict::Hold { .. } => {
                        (others, in_a_row) = (owners - 1, 0);
                        context.misdirected = if context.claimed { 0 } else { context.misdirected };
                        continue;
                    }
                    Verdict::TryNext { from_budget, .. } => {
                        context.retries += u32::from(from_budget);
                        others = others.saturating_sub(1);
                    }
                    Verdict::Follow { .. } => others = owners - 1,
                }
                in_a_row += 1;
                let bound = (MISDIRECTED_REPEATS_MAX + 1) * owners + context.retries_max;
                prop_assert!(in_a_row <= bound, "{} attempts without a hold", in_a_row);
            }
        }

        #[test]
        fn request_with_all_retries_used_is_held_before_any_further_retry(outcome in outcome(), context in context()) {
            let context = VerdictContext { retries: 3, retries_max: 3, misdirected: 4, others_left: false, ..context };
            let verdict = verdict(outcome, &context);
            let immediate = matches!(verdict, Verdict::TryNext { .. } | Verdict::Follow { .. });
            prop_assert!(!immediate, "{:?}", outcome);
        }
    }
}
