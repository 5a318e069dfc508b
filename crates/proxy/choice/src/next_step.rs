//! What follows an attempt. Only [`next_step`] decides whether a request is sent again.
//!
//! [`verdict()`] has the rules within a pool, and [`repeat`] those between two pools. This module orders them, and adds
//! the request's time.

use std::time::Duration;

use crate::candidates::{PoolHealth, Reach, Repeat, RepeatContext, Setback, repeat};
use crate::reason::Reason;
use crate::verdict::{AttemptOutcome, Verdict, VerdictContext, verdict};

/// The pause before each [`Step::Resend`] in a row.
const RESEND_PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(5), Duration::from_millis(50)];

/// What the backends may have done with a request. It never goes back to `NotSent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The request only reads, or no backend has processed a copy of it.
    NotSent,
    /// A copy of a write may have taken effect.
    MaybeApplied,
}

/// What the status of a response means for the route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StatusRule {
    /// The client gets the response.
    #[default]
    Final,
    /// The status is in `retry_on`.
    Retried,
    /// The backend has not processed the request, because the key lives in another pool.
    WrongPool,
    /// A read that `spread` has sent away opens an event stream, which would miss the writes of its key.
    SpreadStream,
}

/// The facts on which a step depends besides the outcome.
#[derive(Debug, Clone, Copy)]
pub struct RetryFacts {
    /// The request in its pool.
    pub pool: VerdictContext,
    /// Replaces the verdict on the outcome: no owner could be chosen, or a hold has failed.
    pub verdict: Option<Verdict>,
    /// The state after the last attempt.
    pub delivery: Delivery,
    /// The time until the request's deadline.
    pub time_left: Duration,
    /// Applies to [`AttemptOutcome::Answered`].
    pub status: StatusRule,
    /// A second copy does no harm at an ordinary backend (RFC 9110 §9.2.2).
    pub is_idempotent: bool,
    /// The failure is that of an old connection or of one stream, and says little about the backend.
    pub is_connection_fault: bool,
    /// Number of [`Step::Resend`] in a row.
    pub resends: u8,
    /// The retry budget has not denied this retry.
    pub has_budget: bool,
    /// The backends that the request may get.
    pub reach: Reach,
    /// The last backend has the client's session or room.
    pub is_at_session: bool,
    /// A backend that has failed the request is still reachable.
    pub has_reached_backend: bool,
    /// A backend that the request has not reached may be back soon, and the request has not waited for that.
    pub may_await_redial: bool,
    /// Only the key's first owner can serve the request in this pool, and the request has time left to wait for it.
    pub may_await_owner: bool,
    /// The state of the route's other pool, if that has a candidate and has not had the request.
    pub other_pool: Option<PoolHealth>,
    /// A directory has named the pool, and has not been asked again.
    pub has_directory: bool,
    /// The client of a write has closed its side, so the write would not be sent after a hold.
    pub has_writer_closed: bool,
}

/// What happens next to a request. Each [`Reason`] is the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Pass the response on.
    Respond,
    /// Respond with an error.
    Fail(Reason),
    /// Send the request to the same backend after this pause. That is a part of the same attempt.
    Resend(Duration),
    /// Try the next candidate, which needs no retry budget.
    NextOwner(Reason),
    /// The same with a retry from the budget. A session stays at its backend.
    Retry(Reason),
    /// The partition has other owners: try them.
    Follow(Reason),
    /// Wait until the partition changes or a pause is over.
    Hold(Reason),
    /// Try the unreached candidates again, and wait for their connections this time.
    AwaitRedial(Reason),
    /// Hold the request until the only backend that can serve its key is back.
    AwaitOwner(Reason),
    /// Go on in another pool.
    ChangePool(PoolChange, Reason),
    /// Drop the response, and send the read to the backend of its key. No backend has failed.
    UndoSpread,
}

/// How a request finds its next pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolChange {
    /// The route's backup, or its own pool after the backup.
    OtherPool,
    /// Ask the directory again. It may name the same pool.
    AskDirectory,
    /// Wait for the end of the move that has interrupted this read.
    AwaitMove,
}

/// Decides what follows an attempt.
///
/// *Invariants*: no attempt follows the deadline. A write that may have been applied is sent again only if it is
/// idempotent or has a request id, and it never fails with 503.
#[must_use]
pub fn next_step(outcome: AttemptOutcome, facts: &RetryFacts) -> Step {
    let step = match (outcome, resend_pause(outcome, facts)) {
        (AttemptOutcome::Answered, _) => after_response(facts),
        (AttemptOutcome::Superseded, _) if facts.pool.plain && facts.pool.safe && facts.pool.replayable => {
            Step::ChangePool(PoolChange::AwaitMove, Reason::Superseded)
        }
        (_, Some(pause)) => Step::Resend(pause),
        // A backend that keeps refusing streams is alive, so it keeps the writes of its keys.
        (AttemptOutcome::NotSent(cause), _) if facts.is_connection_fault => {
            after_failure(AttemptOutcome::Lost(cause), facts)
        }
        // A write whose first copy may have been applied goes to no second backend.
        (AttemptOutcome::NotSent(_), _) if facts.resends > 0 && facts.delivery == Delivery::MaybeApplied => {
            after_failure(AttemptOutcome::Lost(Reason::UpstreamReset), facts)
        }
        _ => after_failure(outcome, facts),
    };
    match step {
        Step::Fail(reason) => Step::Fail(facts.delivery.error(reason)),
        _ if !facts.time_left.is_zero() => step,
        Step::UndoSpread => Step::Fail(Reason::Deadline),
        _ if outcome == AttemptOutcome::Answered => Step::Respond,
        _ => Step::Fail(Reason::Deadline),
    }
}

fn after_response(facts: &RetryFacts) -> Step {
    let cause = Reason::UpstreamStatus;
    match facts.status {
        // Later requests need the directory's answer, also if this one cannot be sent again.
        StatusRule::WrongPool if facts.has_directory => {
            Step::ChangePool(PoolChange::AskDirectory, Reason::Misdirected)
        }
        StatusRule::Retried => match facts.repeat(Setback::Status) {
            Some(Repeat::SamePool) => Step::Retry(cause),
            Some(Repeat::OtherPool) => Step::ChangePool(PoolChange::OtherPool, cause),
            None => Step::Respond,
        },
        StatusRule::SpreadStream if facts.pool.replayable => Step::UndoSpread,
        StatusRule::SpreadStream | StatusRule::WrongPool | StatusRule::Final => Step::Respond,
    }
}

/// A backend may close an idle connection at any time, so the first resend is allowed even if `upstream.retries` is 0.
/// A read is resent once at each backend, and keeps its retries for the other backends. For a write to a storage node, the
/// verdict decides.
fn resend_pause(outcome: AttemptOutcome, facts: &RetryFacts) -> Option<Duration> {
    let VerdictContext { plain, safe, replayable, retries, retries_max, .. } = facts.pool;
    let is_harmless = match outcome {
        AttemptOutcome::NotSent(_) => true,
        AttemptOutcome::Lost(_) if safe => facts.resends == 0,
        AttemptOutcome::Lost(_) => plain && facts.is_idempotent && retries < retries_max.max(1),
        _ => false,
    };
    let pause = RESEND_PAUSES.get(usize::from(facts.resends)).copied();
    pause.filter(|_| facts.is_connection_fault && replayable && is_harmless)
}

fn after_failure(outcome: AttemptOutcome, facts: &RetryFacts) -> Step {
    // The other pool is better than a second attempt at one backend.
    let stays = facts.pool.others_left || facts.repeat(Setback::NoResponse).is_none();
    match facts.verdict.unwrap_or_else(|| verdict(outcome, &facts.pool)) {
        Verdict::Return => Step::Respond,
        Verdict::Follow { cause } => Step::Follow(cause),
        Verdict::Hold { .. } if facts.has_writer_closed => Step::Fail(Reason::ClientClosed),
        Verdict::Hold { cause } => Step::Hold(cause),
        Verdict::TryNext { cause, from_budget: false } => Step::NextOwner(cause),
        Verdict::TryNext { cause, .. } if facts.has_budget && stays => Step::Retry(cause),
        Verdict::TryNext { cause, .. } | Verdict::Fail(cause) => match outcome {
            // `Overloaded` is this proxy's own limit, so the key stays at its backend.
            AttemptOutcome::NotSent(_) if facts.pool.replayable && cause != Reason::Overloaded => {
                without_candidate(cause, facts)
            }
            AttemptOutcome::Lost(_) if facts.repeat(Setback::NoResponse).is_some() => {
                Step::ChangePool(PoolChange::OtherPool, cause)
            }
            _ => Step::Fail(cause),
        },
    }
}

/// The last chances of a copy that has reached no backend of its pool, best first.
fn without_candidate(cause: Reason, facts: &RetryFacts) -> Step {
    let is_unsent = facts.delivery == Delivery::NotSent;
    let other_pool = facts.repeat(if is_unsent { Setback::NotSent } else { Setback::NoResponse });
    match other_pool.and(facts.other_pool) {
        Some(PoolHealth::Up) => Step::ChangePool(PoolChange::OtherPool, cause),
        // The request has paid for a retry, and has not had it.
        _ if facts.has_reached_backend && facts.verdict.is_none() => Step::NextOwner(cause),
        _ if facts.has_directory && is_unsent => Step::ChangePool(PoolChange::AskDirectory, cause),
        _ if facts.may_await_owner && may_be_restart(cause) => match facts.has_writer_closed {
            true => Step::Fail(Reason::ClientClosed),
            false => Step::AwaitOwner(cause),
        },
        _ if facts.may_await_redial => Step::AwaitRedial(cause),
        Some(PoolHealth::Down) => Step::ChangePool(PoolChange::OtherPool, cause),
        None => Step::Fail(cause),
    }
}

/// Whether a restart of the backend explains why a request was not sent. It explains no wrong certificate or protocol.
fn may_be_restart(cause: Reason) -> bool {
    matches!(
        cause,
        Reason::UpstreamRefused
            | Reason::UpstreamUnreachable
            | Reason::UpstreamConnectTimeout
            | Reason::UpstreamReset
            | Reason::NoLiveOwner
    )
}

impl Step {
    /// The failure because of which a further attempt follows.
    #[must_use]
    pub fn cause(self) -> Option<Reason> {
        match self {
            Self::Respond | Self::Fail(_) | Self::Resend(_) | Self::UndoSpread => None,
            Self::NextOwner(cause) | Self::Retry(cause) | Self::Follow(cause) => Some(cause),
            Self::Hold(cause) | Self::AwaitRedial(cause) | Self::AwaitOwner(cause) => Some(cause),
            Self::ChangePool(_, cause) => Some(cause),
        }
    }
}

impl RetryFacts {
    /// Whether a request that fails would have gone on with its whole body.
    #[must_use]
    pub fn lacks_only_body(mut self, outcome: AttemptOutcome) -> bool {
        self.pool.replayable = true;
        !matches!(next_step(outcome, &self), Step::Fail(_))
    }

    fn repeat(&self, setback: Setback) -> Option<Repeat> {
        let Self { reach, is_idempotent, is_at_session, other_pool, pool, .. } = *self;
        let (has_untried, has_retry) = (pool.others_left, self.has_budget && pool.retries < pool.retries_max);
        let context =
            RepeatContext { reach, is_idempotent, is_at_session, has_untried, has_retry, other_pool };
        repeat(setback, &context).filter(|_| pool.replayable)
    }
}

impl Delivery {
    /// The error for the client. A 503 and a failed connect tell it that its write was not applied.
    #[must_use]
    pub fn error(self, reason: Reason) -> Reason {
        match (self, reason) {
            (Self::NotSent, _) => reason,
            (_, reason) if reason.status() == 503 => Reason::OutcomeUnknown,
            (
                _,
                Reason::UpstreamRefused
                | Reason::UpstreamUnreachable
                | Reason::UpstreamConnectTimeout
                | Reason::UpstreamCertificate
                | Reason::UpstreamTls,
            ) => Reason::UpstreamReset,
            _ => reason,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
