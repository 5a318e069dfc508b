//! Decides when a pool dials its backend, and how long a request waits for a connection. No sockets and no clock.
//!
//! A backend is *down* from a failed dial during which no other dial has succeeded, until the next success. The
//! successes of all workers count.
//!
//! A new connection needs a request at once, because a silent one blocks a thread of a backend like gunicorn. So a dial is
//! *awaited*: one waiting request is kept for it, and takes no returned connection. Otherwise a pool whose responses are
//! faster than its dials would never grow, and would repeat its handshakes in each burst.

use std::time::Duration;

use ringway_reason::Reason;
use tokio::time::Instant;

/// Maximum number of dials of one worker to one backend at a time. In a burst, most requests get a returned connection
/// before a new one would be open.
pub const CONNECTS_PER_NODE_MAX: usize = 16;
/// After this long without a reply, a packet counts as lost. *Source*: the connection attempt delay of RFC 8305.
pub const LOSS_DELAY: Duration = Duration::from_millis(250);
/// A dial of this age has lost its second SYN, too.
const OVERDUE: Duration = Duration::from_millis(375);
/// An outage below this age may be a restart.
const YOUNG_OUTAGE: Duration = Duration::from_secs(2);
/// The redials end, and the outage is forgotten, when no request has asked for this long.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);
/// Longest pause before a redial. Backends that restart in turn are often up together for only a moment.
const REDIAL_PAUSE_MAX: Duration = Duration::from_millis(32);

/// What a request can do without a connection to this backend. A `Duration` is the time that the request has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// The caller has its own rule for outages, such as a hold. The wait ends when the backend is down.
    OwnRule,
    /// Another backend can serve the request. The wait also ends while a dial is overdue.
    OtherBackend(Duration),
    /// The same at the cost of a session or a room, so the wait is longer unless the backend refuses.
    LoseState(Duration),
    /// The request would fail. It waits for a paused backend, and during a young outage.
    Fail,
}

/// What one worker knows about connecting to one backend.
#[derive(Debug, Default)]
pub(super) struct DialState {
    /// The dials without a result, oldest first.
    open: Vec<Dial>,
    begun: u64,
    /// [`Self::begun`] at the last success.
    begun_at_success: u64,
    /// [`Dial::awaited_for`] of the next dial.
    patience: Option<Duration>,
    outage: Option<Outage>,
}

/// One try to get a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dial {
    id: u64,
    pub(super) starts_at: Instant,
    /// After this time the dial is late, and its request may take a returned connection. `None`: the dial is not awaited.
    pub(super) awaited_for: Option<Duration>,
    /// The backend's kernel has accepted the connection. A handshake may follow.
    is_accepted: bool,
}

#[derive(Debug, Clone, Copy)]
struct Outage {
    reason: Reason,
    /// The last dial was accepted, and its handshake has timed out.
    is_paused: bool,
    since: Instant,
    failed_at: Instant,
    asked_at: Instant,
}

impl DialState {
    #[inline]
    pub(super) fn is_down(&self) -> bool {
        self.outage.is_some()
    }

    /// Why the backend is down. The question keeps the redials going.
    #[inline]
    pub(super) fn ask(&mut self, now: impl FnOnce() -> Instant) -> Option<Reason> {
        let outage = self.outage.as_mut()?;
        outage.asked_at = now();
        Some(outage.reason)
    }

    /// The next dial, if one is due. Requests lack `wanted` connections, and the limit leaves `room` for as many.
    pub(super) fn begin(&mut self, now: Instant, wanted: usize, room: usize, random: u64) -> Option<Dial> {
        self.outage.take_if(|outage| now >= outage.asked_at + FORGOTTEN_AFTER);
        let wanted = if self.outage.is_some() { 1 } else { wanted.min(CONNECTS_PER_NODE_MAX) };
        if self.open.len() >= wanted || self.open.iter().filter(|dial| !dial.is_accepted).count() >= room {
            return None;
        }
        self.begun += 1;
        let pause = self.outage.map_or(Duration::ZERO, |outage| outage.pause(random));
        let (id, awaited_for) = (self.begun, self.patience);
        self.open.push(Dial { id, starts_at: now + pause, awaited_for, is_accepted: false });
        self.open.last().copied()
    }

    pub(super) fn accept(&mut self, dial: Dial) {
        self.open.iter_mut().for_each(|open| open.is_accepted |= open.id == dial.id);
    }

    /// Returns whether the backend was down. A dial that has failed as paused can still succeed.
    pub(super) fn succeed(&mut self, dial: Dial, now: Instant) -> bool {
        self.open.retain(|open| open.id != dial.id);
        let took = now - dial.starts_at;
        self.patience = (took < LOSS_DELAY).then(|| LOSS_DELAY.min(2 * took));
        self.record_success()
    }

    /// Records that a dial of any worker has succeeded. Returns whether the backend was down.
    pub(super) fn record_success(&mut self) -> bool {
        self.begun_at_success = self.begun;
        self.outage.take().is_some()
    }

    pub(super) fn fail(&mut self, dial: Dial, now: Instant, reason: Reason, is_paused: bool) {
        self.open.retain(|open| open.id != dial.id);
        self.stop_awaiting();
        if dial.id > self.begun_at_success {
            let since = self.outage.filter(|it| !it.is_paused).map_or(now, |it| it.since);
            let asked_at = self.outage.map_or(now, |it| it.asked_at);
            self.outage = Some(Outage { reason, is_paused, since, failed_at: now, asked_at });
        }
    }

    pub(super) fn mark_late(&mut self, dial: Dial) {
        self.open.iter_mut().filter(|open| open.id == dial.id).for_each(|open| open.awaited_for = None);
    }

    /// A request with this much time begins to wait. Awaited dials may take at most half of that time.
    pub(super) fn respect_deadline(&mut self, time_left: Duration) {
        let mut waits = self.open.iter().filter_map(|dial| dial.awaited_for).chain(self.patience);
        if waits.any(|wait| wait > time_left / 2) {
            self.stop_awaiting();
        }
    }

    /// No dial is awaited until the next success.
    fn stop_awaiting(&mut self) {
        self.patience = None;
        self.open.iter_mut().for_each(|dial| dial.awaited_for = None);
    }

    /// When a wait for a connection ends that `began` at this time. `None`: not before the next result of a dial.
    pub(super) fn wait_end(&self, fallback: Fallback, began: Instant, timeout: Duration) -> Option<Instant> {
        let after = |timeouts, left: Duration| began + (left / 2).min(timeout * timeouts);
        let once_overdue = |dial: Option<&Dial>, end| Some((dial?.starts_at + OVERDUE).max(end));
        match (self.outage, fallback) {
            (None, Fallback::OtherBackend(left)) => once_overdue(self.open.first(), after(1, left)),
            (None, Fallback::LoseState(left)) => {
                once_overdue(self.open.iter().find(|dial| !dial.is_accepted), after(2, left))
            }
            (None, _) => None,
            (Some(outage), Fallback::LoseState(left)) if outage.is_paused => Some(began + left / 2),
            (Some(outage), Fallback::LoseState(left)) if outage.reason == Reason::UpstreamConnectTimeout => {
                Some(after(2, left).min(outage.since + YOUNG_OUTAGE.max(timeout)))
            }
            (Some(outage), Fallback::Fail) => {
                // A refused redial ends within moments, and the backend may have returned since the last one.
                let needs_redial =
                    outage.failed_at < began && outage.reason != Reason::UpstreamConnectTimeout;
                Some(self.hope_end()?.max(if needs_redial { began + OVERDUE } else { began }))
            }
            (Some(_), _) => Some(began),
        }
    }

    /// From when the backend is not worth a wait. `None` while it is up, or accepts connections.
    pub(super) fn hope_end(&self) -> Option<Instant> {
        let outage =
            self.outage.filter(|it| !it.is_paused && !self.open.iter().any(|dial| dial.is_accepted))?;
        Some(outage.since + if outage.is_mismatch() { Duration::ZERO } else { YOUNG_OUTAGE })
    }

    pub(super) fn open_dials(&self) -> usize {
        self.open.len()
    }

    pub(super) fn awaited_dials(&self) -> usize {
        self.open.iter().filter(|dial| dial.awaited_for.is_some()).count()
    }
}

impl Outage {
    /// Whether the settings of the two sides differ, which no restart explains.
    fn is_mismatch(self) -> bool {
        matches!(self.reason, Reason::UpstreamCertificate | Reason::UpstreamTls | Reason::UpstreamProtocol)
    }

    /// The pause grows with the outage, and differs between workers. A failed handshake costs the backend CPU time.
    fn pause(self, random: u64) -> Duration {
        let pause_max = if self.is_mismatch() { LOSS_DELAY } else { REDIAL_PAUSE_MAX };
        (self.failed_at - self.since).clamp(Duration::from_millis(2), pause_max) * (50 + (random % 51) as u32)
            / 100
    }
}

#[cfg(test)]
mod tests;
