//! The progress of a run, as a terminal shows it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::audit::AuditCounters;
use crate::clock::SECOND;
use crate::engine::Engine;
use crate::histogram::Histogram;

/// Number of recent seconds that the shown latencies cover.
const RECENT: usize = 3;

/// The progress at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct RunProgress {
    /// Time since the first arrival; zero before it, and at most `planned`.
    pub elapsed: Duration,
    /// Length of the whole schedule, warm-up included.
    pub planned: Duration,
    /// Requests that have ended in the last `seconds`.
    pub requests: u64,
    /// Seconds since the last report, or since the one before if that is less than half a second.
    pub seconds: f64,
    /// Number of errors so far, warm-up included.
    pub errors: u64,
    /// Median latency of the last seconds; zero if no request succeeded.
    pub p50: Duration,
    /// 99th percentile of the latency of the last seconds.
    pub p99: Duration,
    /// Number of writes and deletes with an unknown outcome so far.
    pub unknown: u64,
    /// Requests in flight.
    pub in_flight: usize,
    /// Numbers of violations and of undecided windows so far, with an audit.
    pub audit: Option<(u64, u64)>,
}

impl fmt::Display for RunProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |latency: Duration| match latency {
            Duration::ZERO => "-".to_owned(),
            _ => format!("{:.2}", latency.as_secs_f64() * 1e3),
        };
        write!(
            f,
            "{:>5.0} s of {:.0}  {:>7.0}/s  errors {}  p50 {} ms  p99 {} ms  unknown {}  in flight {}",
            self.elapsed.as_secs_f64(),
            self.planned.as_secs_f64(),
            self.requests as f64 / self.seconds.max(1e-3),
            self.errors,
            ms(self.p50),
            ms(self.p99),
            self.unknown,
            self.in_flight,
        )?;
        match self.audit {
            Some((0, 0)) => f.write_str("  audit clean"),
            Some((violated, undecided)) => write!(f, "  AUDIT: {violated} violations, {undecided} undecided"),
            None => Ok(()),
        }
    }
}

/// Computes the progress reports.
#[derive(Debug)]
pub(crate) struct ProgressMeter {
    counters: Option<Arc<AuditCounters>>,
    /// The time and the number of requests at the last report, and at the one before.
    marks: [(u64, u64); 2],
}

impl ProgressMeter {
    pub(crate) fn new(counters: Option<Arc<AuditCounters>>) -> Self {
        Self { counters, marks: [(0, 0); 2] }
    }

    pub(crate) fn tick(&mut self, engine: &Engine) -> RunProgress {
        let stats = engine.stats.borrow();
        let now = engine.clock.now();
        let requests: u64 = stats.phases.values().map(|tally| tally.requests).sum();
        let mut recent = Histogram::default();
        stats.seconds.iter().rev().take(RECENT).for_each(|second| recent.add(&second.tally.latency));
        let elapsed = if stats.begin == 0 { 0 } else { now.saturating_sub(stats.begin) };
        let planned = engine.options.warmup + engine.options.duration;
        // The last report can follow the one before at once, and a rate over milliseconds says nothing.
        let (since, before) = self.marks[usize::from(now < self.marks[0].0 + SECOND / 2)];
        let tick = RunProgress {
            elapsed: Duration::from_nanos(elapsed).min(planned),
            planned,
            requests: requests - before,
            seconds: now.saturating_sub(since) as f64 / 1e9,
            errors: stats.totals().1,
            p50: recent.quantile(0.5),
            p99: recent.quantile(0.99),
            unknown: stats.unknown,
            in_flight: engine.in_flight.get(),
            audit: self.counters.as_ref().map(|counters| {
                (counters.violated.load(Ordering::Relaxed), counters.undecided.load(Ordering::Relaxed))
            }),
        };
        self.marks = [(now, requests), self.marks[0]];
        tick
    }
}
