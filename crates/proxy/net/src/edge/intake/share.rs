//! The new work of one round. This decision reads no clock.

use std::time::Duration;

/// The CPU time of a long round that gives the next one a further request, and a further connection. A small request and a
/// TLS handshake cost far less, so their own work cannot make the rounds longer and longer.
const TIME_PER_REQUEST: Duration = Duration::from_micros(250);
const TIME_PER_CONNECTION: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) requests: u32,
    pub(super) connections: u32,
}

impl Share {
    /// After a round in which the worker has done all that was ready. A pool keeps the connections of two such rounds.
    pub(super) const WHOLE: Self = Self { requests: 64, connections: 8 };
    /// After a full turn that has left work. It is not zero, because long transfers can keep a worker busy for good.
    pub(super) const SMALL: Self = Self { requests: 16, connections: 2 };

    /// Large transfers make rounds long, and must not keep small requests out. So a share grows with the round's CPU time.
    pub(super) fn after_round_of(self, cpu_time: Duration) -> Self {
        Self {
            requests: self.requests.max(cpu_time.div_duration_f64(TIME_PER_REQUEST) as u32),
            connections: self.connections.max(cpu_time.div_duration_f64(TIME_PER_CONNECTION) as u32),
        }
    }

    /// While many clients leave, the worker already has more clients than it can serve.
    pub(super) fn in_flood(self) -> Self {
        Self { connections: (self.connections / Self::WHOLE.connections).max(1), ..self }
    }
}

#[cfg(test)]
mod tests {
    use ringway_base::Rng;

    use super::*;

    /// The share and the CPU time of the hundredth round of a worker that always has more new work.
    fn settled(transfers: Duration, request: Duration, handshake: Duration) -> (Share, Duration) {
        let mut share = Share::SMALL;
        let mut cpu_time = Duration::ZERO;
        for _ in 0..100 {
            cpu_time = transfers + request * share.requests + handshake * share.connections;
            share = Share::SMALL.after_round_of(cpu_time);
        }
        (share, cpu_time)
    }

    #[test]
    fn large_transfers_keep_no_small_requests_out_and_rounds_stay_bounded() {
        for seed in 0..200 {
            let mut rng = Rng::new(seed);
            let transfers = Duration::from_millis(rng.below(500));
            let request = Duration::from_micros(10 + rng.below(100));
            let handshake = Duration::from_micros(rng.below(600));
            let (share, cpu_time) = settled(transfers, request, handshake);
            let per_second = |count: u32| f64::from(count) / cpu_time.as_secs_f64();
            assert!(per_second(share.requests) > 3_500.0, "seed {seed}: {share:?} in {cpu_time:?}");
            assert!(per_second(share.connections) > 300.0, "seed {seed}: {share:?} in {cpu_time:?}");
            assert!(cpu_time < 4 * transfers + Duration::from_millis(4), "seed {seed}: {cpu_time:?}");
        }
    }
}
