//! Admission by waiting time: whether a storage node gets a further request.
//!
//! A refusal by a node costs it about as much as a read. So the router decides, from the responses that it sees.
//!
//! 1. **Everything is admitted** while some responses are fast, or while the backlog does not grow. A burst, a pause of
//!    the node and the held requests of a failover leave a backlog that shrinks. Clients that wait for each response
//!    leave one that stays. *Source*: CoDel (RFC 8289) also tells a standing queue from a burst by the shortest wait.
//! 2. **Overload begins** when a long backlog keeps growing, or has reached another limit. `growth` has that rule. The
//!    patience of the clients is such a limit for a router that cannot see the growth, because it lacks CPU time.
//! 3. **In overload**, the node gets as many open requests as it serves in a target time (Little's law). All routers aim
//!    at a time, so they need no agreement.
//! 4. **Overload ends** when for a while nothing was refused, and responses have met the target.

mod clients;
mod growth;
mod workers;

use std::time::Duration;

use ringway_topology::Partition;

pub use clients::{RouterClients, WorkerClients};
use growth::{Growth, Observation};
pub use workers::{ProcessAdmission, WorkerAdmission};

/// Default of the `wait_max` from which all other times follow.
pub const WAIT_MAX_DEFAULT: Duration = Duration::from_secs(1);

/// Fewer open requests may be chance, and may leave a node idle.
const OPEN_MIN: u32 = 16;
/// Each router may exceed its limit by this number. That moves the shares of all routers towards equal ones.
const OPEN_EXTRA: u32 = 2;
/// The load has risen if it exceeds the usual one by this factor. The loss of one node of three gives the others 1.5.
const LOAD_RISE: f64 = 1.75;
/// Fewer requests that end without a response may be chance. So may less than one for [`RESPONSES_PER_DEPARTURE`].
const DEPARTURES_MIN: f64 = 4.0;
const RESPONSES_PER_DEPARTURE: f64 = 16.0;
/// Partitions whose numbers differ by a multiple of this count as one.
const PARTITION_SLOTS: usize = 256;

/// A router's requests of one kind at one node. Reads and writes wait in different places, so each kind needs its own.
#[derive(Debug, Clone)]
pub struct AdmissionControl {
    /// [`Self::set_wait_max`].
    wait_max: Duration,
    /// A sixteenth of `wait_max`: the least time of a slow response, and of a [`Round`].
    slow: Duration,
    /// [`Self::with_floor`].
    floor: u32,
    open: u32,
    open_by_partition: [u32; PARTITION_SLOTS],
    round: Round,
    /// [`WorkerClients::of_router`] at the last response. `None`: each request beyond this node's responses counts as a
    /// new client.
    clients: Option<u64>,
    /// The shortest response time so far. It stands for the time without a queue.
    fastest: Duration,
    /// New requests per second, over about twice `wait_max`.
    usual_rate: f64,
    backlog: Backlog,
    overload: Option<Overload>,
}

/// How long a request took that the node has served.
#[derive(Debug, Clone, Copy)]
pub struct ServiceTimes {
    /// The time in which the client was still sending.
    pub upload: Duration,
    /// From then until the response.
    pub wait: Duration,
}

/// The time from one response until the first response that is at least `slow` later. So a silent node ends no round.
/// Only in overload does a round also end after `wait_max`, if requests have ended without a response.
#[derive(Debug, Clone, Copy)]
struct Round {
    began: Duration,
    arrivals: u32,
    responses: u32,
    /// The requests that have ended, with or without a response.
    ends: u32,
    /// [`AdmissionControl::record_delayed_client`].
    has_delayed_clients: bool,
    /// [`AdmissionControl::clients`] at its beginning.
    clients: Option<u64>,
    fastest: Duration,
    upload: Duration,
    is_full: bool,
}

/// The rounds since the last fast response.
#[derive(Debug, Clone, Copy, Default)]
struct Backlog {
    growth: Growth,
    /// The usual rate of new requests before these rounds.
    rate_before: f64,
    /// One of these rounds had delayed clients.
    has_delayed_clients: bool,
    /// Sums in which older rounds weigh less.
    arrivals: f64,
    responses: f64,
    departures: f64,
    seconds: f64,
    upload_seconds: f64,
}

#[derive(Debug, Clone, Copy)]
struct Overload {
    /// The response time that `open_max` aims at.
    target: Duration,
    open_max: u32,
    /// The last refusal, or the last round that has missed the target.
    confirmed_at: Duration,
}

impl Default for AdmissionControl {
    fn default() -> Self {
        Self {
            wait_max: WAIT_MAX_DEFAULT,
            slow: WAIT_MAX_DEFAULT / 16,
            floor: 0,
            open: 0,
            open_by_partition: [0; PARTITION_SLOTS],
            round: Round::new(Duration::ZERO, None),
            clients: None,
            fastest: Duration::MAX,
            usual_rate: 0.0,
            backlog: Backlog::default(),
            overload: None,
        }
    }
}

impl AdmissionControl {
    /// For requests that are so cheap that `floor` of them make no queue. If they wait, they wait for something else, such
    /// as large uploads or a slow disk, and their refusal would not help.
    #[must_use]
    pub fn with_floor(floor: u32) -> Self {
        Self { floor, ..Self::default() }
    }

    /// Sets about how long a request may wait at an overloaded node. It must not be zero.
    #[inline]
    pub fn set_wait_max(&mut self, wait_max: Duration) {
        if wait_max != self.wait_max {
            (self.wait_max, self.slow, self.overload) = (wait_max, wait_max / 16, None);
        }
    }

    /// Whether the node may get a request for this partition. Reads the clock only in overload.
    ///
    /// A partition gets no more places than it leaves free, so a hot one takes half of them at most. *Source*: Choudhury
    /// and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
    #[inline]
    pub fn admits(&mut self, partition: Partition, now: impl FnOnce() -> Duration) -> bool {
        if self.overload.is_none() {
            return true;
        }
        self.admits_in_overload(partition, now())
    }

    #[cold]
    fn admits_in_overload(&mut self, partition: Partition, now: Duration) -> bool {
        // A client that leaves frees its place, but the node still does the work. If all clients leave, no response ends
        // the round, and the limit would stay above the node's rate for ever.
        if now >= self.round.began + self.wait_max && self.round.ends > self.round.responses {
            self.end_round(now);
        }
        let Some(overload) = &mut self.overload else { return true };
        if now > overload.confirmed_at + overload.target + self.wait_max / 4 {
            self.overload = None;
            self.backlog = Backlog::default();
            // The admitted rate was no usual one, so a relapse gets no time to catch up.
            self.usual_rate = 0.0;
        } else if self.open + self.open_by_partition[slot(partition)] >= overload.open_max.max(self.floor) {
            overload.confirmed_at = now;
            return false;
        }
        true
    }

    /// Counts a request as open until [`Self::end`]. `is_new`: the request was neither held nor tried before.
    #[inline]
    pub fn begin(&mut self, partition: Partition, is_new: bool) {
        self.open += 1;
        self.open_by_partition[slot(partition)] += 1;
        self.round.arrivals = self.round.arrivals.saturating_add(is_new.into());
    }

    /// Records that a request has ended, in whatever way.
    #[inline]
    pub fn end(&mut self, partition: Partition) {
        self.open -= 1;
        self.round.ends = self.round.ends.wrapping_add(1);
        self.open_by_partition[slot(partition)] -= 1;
    }

    /// Records that the node has served a request. Refusals and errors do not count, because they skip the queue.
    #[inline]
    pub fn record_service(&mut self, now: Duration, times: ServiceTimes) {
        if now >= self.round.began + self.slow {
            self.end_round(now);
        }
        self.round.responses += 1;
        self.round.fastest = self.round.fastest.min(times.wait);
        self.round.upload += times.upload;
    }

    /// Records that another limit keeps the backlog from growing. Slow responses alone then prove an overload.
    #[inline]
    pub fn record_full(&mut self) {
        self.round.is_full = true;
    }

    /// Records a new client that may have waited for the router's own CPU time. The growth of a backlog with such a
    /// client proves nothing. But slow responses prove an overload when clients leave after that.
    #[cold]
    pub fn record_delayed_client(&mut self) {
        self.round.has_delayed_clients = true;
    }

    /// The shortest response time so far. [`Duration::MAX`] until a round has ended.
    #[inline]
    #[must_use]
    pub fn fastest(&self) -> Duration {
        self.fastest
    }

    /// Whether the node has served requests since this time, and its backlog explains why others have no response yet.
    #[must_use]
    pub fn is_backlogged(&self, since: Duration) -> bool {
        let Round { began, responses, fastest, .. } = self.round;
        responses > 0 && began >= since && (self.overload.is_some() || fastest >= self.wait_max)
    }

    #[cold]
    fn end_round(&mut self, now: Duration) {
        let round = std::mem::replace(&mut self.round, Round::new(now, self.clients));
        self.fastest = self.fastest.min(round.fastest);
        let length = (now - round.began).min(self.wait_max);
        let rate = f64::from(round.arrivals) / (now - round.began).as_secs_f64();
        self.usual_rate += (rate - self.usual_rate) * length.div_duration_f64(2 * self.wait_max);
        if self.overload.is_none() && (round.responses == 0 || round.fastest < self.slow) {
            self.backlog = Backlog { rate_before: self.usual_rate, ..Backlog::default() };
            return;
        }
        self.backlog.add(&round, rate, length, self.wait_max / 2);
        if self.overload.is_none() && self.begins_overload(&round, now) {
            let target = (self.fastest * 2).clamp(self.wait_max / 8, self.wait_max / 2);
            self.overload = Some(Overload { target, open_max: 0, confirmed_at: now });
        }
        if let Some(overload) = &mut self.overload {
            // A router whose requests stand together in the queue sees a rate that is too high, and refuses nothing.
            if round.fastest > overload.target {
                overload.confirmed_at = overload.confirmed_at.max(round.began);
            }
            // If the node needs more than the target without a queue, the limit would shrink for ever.
            if self.backlog.open_for(overload.target) < OPEN_MIN {
                overload.target = (overload.target * 2).min(self.wait_max / 2);
            }
            overload.open_max = self.backlog.open_for(overload.target).saturating_add(OPEN_EXTRA);
        }
    }

    fn begins_overload(&mut self, round: &Round, now: Duration) -> bool {
        let backlog = &mut self.backlog;
        let do_clients_leave = backlog.has_delayed_clients
            && backlog.departures >= DEPARTURES_MIN.max(backlog.responses / RESPONSES_PER_DEPARTURE);
        if (round.is_full || do_clients_leave) && self.open > OPEN_MIN {
            return true;
        }
        if backlog.has_delayed_clients {
            return false;
        }
        let surplus = i64::from(round.arrivals) - i64::from(round.responses);
        let new_clients = match (round.clients, self.clients) {
            (Some(before), Some(after)) => after.saturating_sub(before).cast_signed(),
            _ => surplus,
        };
        let observation = Observation {
            now,
            open: self.open,
            responses: round.responses,
            is_long: self.open > backlog.open_for(self.wait_max / 2).max(OPEN_MIN),
            surplus,
            new_clients,
            has_load_risen: backlog.arrivals > LOAD_RISE * backlog.rate_before * backlog.seconds,
        };
        backlog.growth.goes_on(&observation, self.wait_max)
    }
}

impl Round {
    fn new(began: Duration, clients: Option<u64>) -> Self {
        Self {
            began,
            arrivals: 0,
            responses: 0,
            ends: 0,
            has_delayed_clients: false,
            clients,
            fastest: Duration::MAX,
            upload: Duration::ZERO,
            is_full: false,
        }
    }
}

impl Backlog {
    /// Adds a round with its `rate` of new requests. The sums cover about the time `memory`.
    fn add(&mut self, round: &Round, rate: f64, length: Duration, memory: Duration) {
        let weight = memory.div_duration_f64(memory + length);
        self.arrivals = self.arrivals * weight + rate * length.as_secs_f64();
        self.responses = self.responses * weight + f64::from(round.responses);
        self.departures = self.departures * weight + f64::from(round.ends.saturating_sub(round.responses));
        self.has_delayed_clients |= round.has_delayed_clients;
        self.seconds = self.seconds * weight + length.as_secs_f64();
        self.upload_seconds = self.upload_seconds * weight + round.upload.as_secs_f64();
    }

    /// The number of open requests at which each one waits this long after its upload.
    fn open_for(&self, wait: Duration) -> u32 {
        ((self.responses * wait.as_secs_f64() + self.upload_seconds) / self.seconds) as u32
    }
}

fn slot(partition: Partition) -> usize {
    partition.0 as usize % PARTITION_SLOTS
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod waiting_clients_tests;
