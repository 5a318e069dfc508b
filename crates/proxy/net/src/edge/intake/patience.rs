//! How long a request may wait for its worker. This decision reads no clock.
//!
//! A backlog is only a delay while its clients stay. Clients that wait for each response can keep it long for good, and all
//! of them are served. When many clients leave, the oldest requests are those whose clients leave next, and the worker
//! would serve no one. So it then refuses the requests that have waited for a quarter of these clients' time.

use std::time::Duration;

use tokio::time::Instant;

use crate::upstream::LOSS_DELAY;

/// The limit while clients stay: half of the default of `upstream.total_timeout`.
const WAIT_MAX: Duration = Duration::from_millis(7_500);
/// The time in which departures are counted.
const WINDOW: Duration = Duration::from_millis(250);
/// Fewer departures in a window may be chance.
const DEPARTURES_MIN: u32 = 8;
/// Many clients leave if there is a departure for this many requests that begin.
const BEGUN_PER_DEPARTURE: u32 = 16;
/// How long a shorter limit holds. Refusals do not renew it, because a refused client that waits sends its next request.
const SHORT_LIMIT_TIME: Duration = Duration::from_secs(10);

/// What the backlog has shown of its clients.
#[derive(Debug, Default)]
pub(super) struct Patience {
    window: Window,
    window_ends_at: Option<Instant>,
    short_limit: Option<ShortLimit>,
}

#[derive(Debug, Default)]
struct Window {
    begun: u32,
    departures: u32,
    /// The sum of the waits of the clients that have left.
    waits: Duration,
}

#[derive(Debug, Clone, Copy)]
struct ShortLimit {
    wait_max: Duration,
    until: Instant,
}

impl Patience {
    /// Records that this many requests have begun after a wait.
    pub(super) fn record_begun(&mut self, count: u32) {
        self.window.begun = self.window.begun.saturating_add(count);
    }

    /// Records that a client has left after this wait. A quick one has left for reasons of its own.
    pub(super) fn record_departure(&mut self, wait: Duration) {
        if wait >= LOSS_DELAY {
            self.window.departures += 1;
            self.window.waits += wait;
        }
    }

    /// The longest wait of a request that is still served.
    pub(super) fn wait_max(&mut self, now: Instant) -> Duration {
        if self.window_ends_at.is_none_or(|end| now >= end) {
            self.end_window(now);
        }
        match self.short_limit {
            Some(limit) if now < limit.until => limit.wait_max,
            _ => WAIT_MAX,
        }
    }

    /// Whether many clients have left lately.
    pub(super) fn do_clients_leave(&self, now: Instant) -> bool {
        self.short_limit.is_some_and(|limit| now < limit.until)
    }

    fn end_window(&mut self, now: Instant) {
        let Window { begun, departures, waits } = std::mem::take(&mut self.window);
        let ended_at = self.window_ends_at.replace(now + WINDOW).unwrap_or(now);
        if departures >= DEPARTURES_MIN.max(begun / BEGUN_PER_DEPARTURE) {
            let wait_max = waits / departures / 4;
            self.short_limit = Some(ShortLimit { wait_max, until: ended_at + SHORT_LIMIT_TIME });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use ringway_base::Rng;

    use super::*;

    const SEEDS: u64 = 48;
    /// A request takes this long after it has begun.
    const SERVICE_MS: u64 = 100;

    /// The requests of one millisecond.
    #[derive(Clone, Copy)]
    struct Clients {
        /// New requests, in percent of the worker's rate.
        open_percent: u64,
        /// Clients that send a request after each response or refusal.
        waiting: u64,
        patience_ms: u64,
    }

    #[derive(Default)]
    struct Run {
        /// The times of the responses that clients have received, and of the refusals.
        served: Vec<u64>,
        refused: Vec<u64>,
    }

    /// A worker that begins `per_second` requests, in steps of a millisecond.
    fn run(rng: &mut Rng, per_second: u64, end_ms: u64, clients_at: impl Fn(u64) -> Clients) -> Run {
        let ms = Duration::from_millis;
        let origin = Instant::now();
        let mut patience = Patience::default();
        // When each request has come, and whether its client waits for it before the next one.
        let mut backlog = VecDeque::<(u64, bool)>::new();
        let mut busy_clients = 0;
        let mut run = Run::default();
        for now in 0..end_ms {
            let clients = clients_at(now);
            let arrivals = (clients.open_percent * per_second / 100 + rng.below(1_000)) / 1_000;
            backlog.extend((0..arrivals).map(|_| (now, false)));
            backlog.extend((busy_clients..clients.waiting).map(|_| (now, true)));
            busy_clients = busy_clients.max(clients.waiting);
            let wait_max = patience.wait_max(origin + ms(now));
            let mut places = (per_second + rng.below(1_000)) / 1_000;
            while let Some(&(since, is_waiting)) = backlog.front() {
                let wait = now - since;
                if wait > clients.patience_ms {
                    patience.record_departure(ms(wait));
                } else if ms(wait) > wait_max {
                    run.refused.push(now);
                } else if places > 0 {
                    places -= 1;
                    patience.record_begun(1);
                    run.served.extend((wait + SERVICE_MS <= clients.patience_ms).then_some(now));
                } else {
                    break;
                }
                backlog.pop_front();
                busy_clients -= u64::from(is_waiting);
            }
        }
        run
    }

    #[test]
    fn clients_that_wait_for_each_response_get_no_refusal() {
        for seed in 0..SEEDS {
            let mut rng = Rng::new(seed);
            let per_second = 300 + rng.below(3_000);
            let clients = Clients { open_percent: 0, waiting: 1 + rng.below(2_000), patience_ms: 15_000 };
            let run = run(&mut rng, per_second, 30_000, |_| clients);
            assert_eq!(run.refused.len(), 0, "seed {seed}");
        }
    }

    #[test]
    fn flood_of_clients_that_leave_is_served_at_the_workers_rate_and_refusals_end_with_it() {
        for seed in 0..SEEDS {
            let mut rng = Rng::new(seed);
            let per_second = 300 + rng.below(3_000);
            let percent = 120 + rng.below(300);
            let patience_ms = 1_000 + rng.below(4_000);
            let clients_at = |at| {
                let open_percent = if at < 60_000 { percent } else { 50 };
                Clients { open_percent, waiting: 0, patience_ms }
            };
            let run = run(&mut rng, per_second, 70_000, clients_at);
            let served = run.served.iter().filter(|at| **at < 60_000).count() as u64;
            let served_percent = served * 100 / 60 / per_second;
            assert!(served_percent >= 85, "seed {seed}: {served_percent} %");
            let last_refusal = *run.refused.last().unwrap();
            assert!(last_refusal < 61_000 + patience_ms, "seed {seed}: {last_refusal}");
        }
    }

    #[test]
    fn refusals_of_waiting_clients_end_although_each_brings_a_new_request() {
        let clients_at = |at| Clients {
            open_percent: 0,
            waiting: 2_000,
            patience_ms: if at < 3_000 { 1_000 } else { 15_000 },
        };
        let run = run(&mut Rng::new(0), 1_000, 30_000, clients_at);
        assert!(matches!(run.refused.last(), Some(..14_000)), "{:?}", run.refused.last());
    }
}
