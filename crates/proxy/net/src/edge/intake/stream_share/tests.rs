//! Seeded clients at a model worker.

use std::collections::VecDeque;
use std::ops::Range;

use ringway_base::Rng;

use super::*;

const SEEDS: u64 = 48;
const LOAD_MS: u64 = 20_000;
/// The time in which the rate and the waits are judged.
const SETTLED_MS: Range<u64> = 8_000..LOAD_MS;

#[derive(Clone, Copy)]
enum Clients {
    /// New requests in percent of the worker's rate. A request without a free stream is dropped.
    Open { percent: u64 },
    /// Clients that wait for each response. They start within this time.
    Waiting { count: u64, start_ms: u64 },
}

#[derive(Default)]
struct Run {
    begun: u64,
    longest_wait_ms: u64,
    limited_ms: Option<Range<u64>>,
}

/// A worker that begins `per_second` streams, in steps of a millisecond. A connection learns the share every 250 ms.
fn run(rng: &mut Rng, per_second: u64, connections: usize, clients: Clients) -> Run {
    let origin = Instant::now();
    let mut share = StreamShare::default();
    let mut backlog = VecDeque::<(u64, usize)>::new();
    let mut waiting = vec![0; connections];
    let mut limits = vec![u32::MAX; connections];
    let mut run = Run::default();
    for ms in 0..LOAD_MS + 5_000 {
        let now = origin + Duration::from_millis(ms);
        if let Some(limit) = limits.get_mut(ms as usize % 250) {
            *limit = share.streams(now).unwrap_or(u32::MAX);
        }
        let arrivals = match clients {
            _ if ms >= LOAD_MS => 0,
            Clients::Open { percent } => (percent * per_second / 100 + rng.below(1_000)) / 1_000,
            Clients::Waiting { count, start_ms } => count.min(count * ms / start_ms) - backlog.len() as u64,
        };
        for _ in 0..arrivals {
            let Some(connection) = (0..connections).find(|at| waiting[*at] < limits[*at]) else { break };
            waiting[connection] += 1;
            backlog.push_back((ms, connection));
        }
        // A worker without a backlog records no round.
        if let Some((since, _)) = backlog.front() {
            let work = Duration::from_millis(ms - since);
            share.record_round(
                WaitingStreams { count: backlog.len() as u32, work, ..Default::default() },
                now,
            );
        }
        for _ in 0..(per_second + rng.below(1_000)) / 1_000 {
            let Some((since, connection)) = backlog.pop_front() else { break };
            waiting[connection] -= 1;
            if SETTLED_MS.contains(&ms) {
                run.begun += 1;
                run.longest_wait_ms = run.longest_wait_ms.max(ms - since);
            }
        }
        if share.streams(now).is_some() {
            run.limited_ms.get_or_insert(ms..ms).end = ms;
        }
    }
    run
}

#[test]
fn flood_is_limited_early_and_served_at_the_workers_rate_and_the_limit_ends_with_it() {
    for seed in 0..SEEDS {
        let mut rng = Rng::new(seed);
        let per_second = 1_000 + rng.below(2_000);
        let connections = 1 + rng.below(100) as usize;
        let clients = Clients::Open { percent: 150 + rng.below(250) };
        let run = run(&mut rng, per_second, connections, clients);
        let percent = run.begun * 100_000 / (SETTLED_MS.end - SETTLED_MS.start) / per_second;
        assert!(percent >= 90, "seed {seed}: {percent} %");
        assert!(run.longest_wait_ms < 1_000, "seed {seed}: {} ms", run.longest_wait_ms);
        let limited = run.limited_ms.unwrap();
        assert!(limited.start < 2_000, "seed {seed}: {limited:?}");
        assert!((LOAD_MS..LOAD_MS + 3_000).contains(&limited.end), "seed {seed}: {limited:?}");
    }
}

#[test]
fn clients_that_wait_for_each_response_are_not_limited_if_they_start_together_or_slowly() {
    for seed in 0..SEEDS {
        let mut rng = Rng::new(seed);
        let per_second = 300 + rng.below(3_000);
        let count = 1 + rng.below(2_000);
        // The slow start adds 0.1 s of work each second.
        for start_ms in [1 + rng.below(600), 1 + count * 10_000 / per_second] {
            let run = run(&mut rng, per_second, 20, Clients::Waiting { count, start_ms });
            assert_eq!(run.limited_ms, None, "seed {seed}: {count} clients within {start_ms} ms");
        }
    }
}

/// The share after each of these rounds, a window apart. 0 stands for no flood.
fn shares<const N: usize>(rounds: [WaitingStreams; N]) -> [u32; N] {
    let mut share = StreamShare::default();
    let mut now = Instant::now();
    rounds.map(|waiting| {
        now += WINDOW;
        share.record_round(waiting, now);
        share.streams(now).unwrap_or(0)
    })
}

#[test]
fn share_follows_the_backlog_once_clients_leave() {
    let round =
        |ms| WaitingStreams { work: Duration::from_millis(ms), do_clients_leave: true, ..Default::default() };
    let rounds = [100, 900, 100, 100, 100, 200, 300, 300, 300, 300].map(round);
    assert_eq!(shares(rounds), [0, 2, 4, 8, 16, 16, 8, 4, 2, 2]);
}

#[test]
fn overflow_counts_as_a_long_backlog_on_a_fast_worker() {
    let round = |have_overflowed| WaitingStreams { have_overflowed, ..Default::default() };
    assert_eq!(shares([false, true, false, false, true].map(round)), [0, 2, 4, 8, 4]);
}
