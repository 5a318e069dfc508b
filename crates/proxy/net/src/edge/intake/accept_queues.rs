//! How long the kernel's accept queues may be, and whether they hold a flood. This decision reads no clock.
//!
//! A long queue is only a delay while its clients stay. But a connection in a queue costs the worker an accept and a close,
//! even if its client has left. A connection that finds the queue full costs nothing, and its client's kernel tries again.
//! So while many clients leave, a queue holds only what the worker serves in a moment.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::edge::listen::LISTEN_BACKLOG;

/// The time in which connections are counted, and the wait that the length of a queue aims at in a flood.
const WINDOW: Duration = Duration::from_millis(250);
/// When the queues have not been empty for this long, a close means that the client has left.
const STALE_TIME: Duration = Duration::from_secs(1);
/// A shorter queue would run empty while a CPU limit holds the worker back.
const LENGTH_MIN: i32 = 128;
/// Fewer departures in a window may be chance, or the checks of a load balancer.
const DEPARTURES_MIN: u32 = 4;
/// The queues hold a flood if there is a departure for this many connections.
const ACCEPTED_PER_DEPARTURE: u32 = 8;
/// How long a flood counts after its last departures.
const FLOOD_TIME: Duration = Duration::from_secs(10);
/// The number of connections from a shortened queue's surplus that a round drops beside its share.
const SURPLUS_PER_ROUND: u32 = 64;

/// What a worker has seen of its accept queues.
#[derive(Debug, Default)]
pub(super) struct AcceptQueues {
    wait: Option<Wait>,
    /// It outlasts an empty queue, because the clients of a flood still repeat their connects.
    flood: Option<Flood>,
}

#[derive(Debug, Clone, Copy)]
struct Flood {
    until: Instant,
    length: i32,
}

/// The time since the queues were last seen empty, if a round has used up its connections.
#[derive(Debug)]
struct Wait {
    since: Instant,
    window: Range<Instant>,
    accepted: u32,
    departures: u32,
    /// At most this many connections are left from before the queues were shortened.
    surplus: u32,
    surplus_of_round: u32,
}

/// Whether a connection whose client has left counts for the share of its round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    Counted,
    /// It does not count, so that a queue reaches its new length soon.
    OfSurplus,
}

impl AcceptQueues {
    /// Records that a round may take no further connection.
    pub(super) fn record_waiting(&mut self, now: Instant) {
        let wait = self.wait.get_or_insert_with(|| Wait {
            since: now,
            window: now..now + WINDOW,
            accepted: 0,
            departures: 0,
            surplus: 0,
            surplus_of_round: 0,
        });
        if now >= wait.window.end {
            self.flood = wait.end_window(now, self.flood);
        }
        wait.surplus_of_round = wait.surplus.min(SURPLUS_PER_ROUND);
    }

    pub(super) fn record_accepted(&mut self) {
        if let Some(wait) = &mut self.wait {
            wait.accepted += 1;
            wait.surplus = wait.surplus.saturating_sub(1);
        }
    }

    /// Records that the client of an accepted connection has left.
    pub(super) fn record_departure(&mut self) -> Departure {
        let Some(wait) = &mut self.wait else { return Departure::Counted };
        wait.departures += 1;
        if wait.surplus_of_round == 0 {
            return Departure::Counted;
        }
        wait.surplus_of_round -= 1;
        Departure::OfSurplus
    }

    pub(super) fn record_empty(&mut self) {
        self.wait = None;
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Whether connections may have waited longer than their clients.
    pub(super) fn is_stale(&self, now: Instant) -> bool {
        self.wait.as_ref().is_some_and(|wait| now >= wait.since + STALE_TIME)
    }

    /// Whether many clients have left the queues lately.
    pub(super) fn is_flooded(&self, now: Instant) -> bool {
        self.has_waiting() && self.flood.is_some_and(|flood| now < flood.until)
    }

    /// The number of connections that each queue may hold. Reads the clock only after a flood.
    pub(super) fn length(&mut self, now: impl FnOnce() -> Instant) -> i32 {
        self.flood.take_if(|flood| now() >= flood.until);
        self.flood.map_or(LISTEN_BACKLOG, |flood| flood.length)
    }
}

impl Wait {
    /// Returns what has become of the flood.
    fn end_window(&mut self, now: Instant, flood: Option<Flood>) -> Option<Flood> {
        let do_clients_leave = self.departures >= DEPARTURES_MIN.max(self.accepted / ACCEPTED_PER_DEPARTURE);
        let until = if do_clients_leave { Some(now + FLOOD_TIME) } else { flood.map(|flood| flood.until) };
        let length = self.short_length(now);
        if do_clients_leave && flood.is_none() {
            self.surplus = (LISTEN_BACKLOG - length).unsigned_abs();
        }
        self.window = now..now + WINDOW;
        self.accepted = 0;
        self.departures = 0;
        until.map(|until| Flood { until, length })
    }

    fn short_length(&self, now: Instant) -> i32 {
        let served = f64::from(self.accepted.saturating_sub(self.departures));
        let length = served * WINDOW.div_duration_f64(now - self.window.start);
        (length as i32).clamp(LENGTH_MIN, LISTEN_BACKLOG)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use ringway_base::Rng;

    use super::*;

    const SEEDS: u64 = 48;
    const STEP: Duration = Duration::from_millis(10);

    /// A kernel's queue, and a worker that accepts at a fixed rate.
    struct Listener {
        queues: AcceptQueues,
        arrival_times: VecDeque<Instant>,
        now: Instant,
        accepts_per_step: u64,
        patience: Duration,
        served: u64,
        /// Connections that have found the queue full.
        dropped: usize,
    }

    impl Listener {
        fn new(accepts_per_step: u64, patience: Duration) -> Self {
            Self {
                queues: AcceptQueues::default(),
                arrival_times: VecDeque::new(),
                now: Instant::now(),
                accepts_per_step,
                patience,
                served: 0,
                dropped: 0,
            }
        }

        fn step(&mut self, arrivals: usize) {
            self.now += STEP;
            let room = (self.length() as usize).saturating_sub(self.arrival_times.len());
            self.arrival_times.extend(std::iter::repeat_n(self.now, room.min(arrivals)));
            self.dropped += arrivals.saturating_sub(room);
            let mut share = self.accepts_per_step;
            while share > 0 {
                let Some(arrived_at) = self.arrival_times.pop_front() else {
                    return self.queues.record_empty();
                };
                self.queues.record_accepted();
                let has_left = self.now > arrived_at + self.patience;
                self.served += u64::from(!has_left);
                let is_noticed = has_left && self.queues.is_stale(self.now);
                if !is_noticed || self.queues.record_departure() == Departure::Counted {
                    share -= 1;
                }
            }
            self.queues.record_waiting(self.now);
        }

        fn length(&mut self) -> i32 {
            self.queues.length(|| self.now)
        }

        fn run(&mut self, steps: u32, arrivals_per_step: u64) {
            for _ in 0..steps {
                self.step(arrivals_per_step as usize);
            }
        }
    }

    #[test]
    fn flood_of_connections_is_served_at_the_workers_rate_and_the_queue_gets_its_length_back() {
        for seed in 0..SEEDS {
            let mut rng = Rng::new(seed);
            let accepts = 2 + rng.below(10);
            let arrivals = accepts * (2 + rng.below(8));
            let mut listener = Listener::new(accepts, Duration::from_millis(1_000 + rng.below(2_000)));
            listener.run(6_000, arrivals);
            let percent = listener.served * 100 / (6_000 * accepts);
            assert!(percent >= 80, "seed {seed}: {percent} %");
            listener.run(1_500, 0);
            assert_eq!(listener.length(), LISTEN_BACKLOG, "seed {seed}");
        }
    }

    #[test]
    fn repeated_connects_after_an_empty_moment_build_no_new_backlog() {
        for seed in 0..SEEDS {
            let mut rng = Rng::new(seed);
            let accepts = 2 + rng.below(10);
            let mut listener = Listener::new(accepts, Duration::from_secs(1));
            listener.run(400, accepts * 8);
            while listener.queues.has_waiting() {
                listener.step(0);
            }
            listener.run(100, accepts * 8);
            listener.run(100, 0);
            assert_eq!(listener.arrival_times.len(), 0, "seed {seed}");
        }
    }

    #[test]
    fn clients_that_connect_after_each_response_keep_their_places_in_the_queue() {
        for seed in 0..SEEDS {
            let mut rng = Rng::new(seed);
            let clients = 1 + rng.index(2_000);
            let mut listener = Listener::new(3 + rng.below(30), Duration::from_secs(10));
            for _ in 0..3_000 {
                listener.step(clients - listener.arrival_times.len());
            }
            assert_eq!(listener.dropped, 0, "seed {seed}");
        }
    }
}
