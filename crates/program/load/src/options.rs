//! The options of a run.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use thiserror::Error;

use crate::schedule::Schedule;
use crate::target::{KEY_PLACEHOLDER, PATH_DEFAULT, Target};
use crate::value::VALUE_BYTES_MIN;
use crate::workload::{Distribution, Mix};

/// Maximum number of keys of a run. The audit needs a few hundred bytes for each.
pub const KEYS_MAX: u32 = 20_000_000;
/// Maximum number of arrivals per second.
pub const RATE_MAX: f64 = 1_000_000.0;
/// Largest size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 20;
/// Longest run, warm-up included. Every second of it has its own histogram.
pub const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of connections of a run, over all targets.
pub const CONNECTIONS_MAX: usize = 50_000;

/// The options of a run. [`Options::check`] validates them.
#[derive(Debug, Clone)]
pub struct Options {
    /// The targets. Arrivals are distributed among them in turn.
    pub targets: Vec<Target>,
    /// Admin listeners. The first one provides events, and all of them metrics.
    pub admins: Vec<Target>,
    /// Arrivals per second, evenly spaced.
    pub rate: f64,
    /// Length of the measured phase.
    pub duration: Duration,
    /// Length of the warm-up before the measured phase. The warm-up is audited but not measured.
    pub warmup: Duration,
    /// Number of keys that exist from the start.
    pub keys: u32,
    /// Shares of the operations.
    pub mix: Mix,
    /// Which keys are popular.
    pub distribution: Distribution,
    /// Size of every value, in bytes.
    pub value_bytes: usize,
    /// Seed of the operations. The same seed gives the same sequence.
    pub seed: u64,
    /// Whether to write every key once before the load.
    pub preload: bool,
    /// Maximum number of connections, over all targets. Connections are opened as needed. A request for which no
    /// connection is free waits, and keeps its scheduled time.
    pub connections: usize,
    /// Time after which a request fails, counted from its scheduled time.
    pub timeout: Duration,
    /// Whether to record and check the history of every key.
    pub audit: bool,
    /// Limits that the run must meet.
    pub objectives: Objectives,
}

/// Limits that a run must meet besides its audit.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Objectives {
    /// Largest share of failed requests, 0.0 to 1.0.
    pub error_rate_max: Option<f64>,
    /// Largest 99th percentile of the latency in the measured phase.
    pub p99_max: Option<Duration>,
}

/// An invalid option. The text says what was found and what is accepted.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct OptionsError(pub(crate) String);

impl Options {
    /// Checks all options.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), OptionsError> {
        let refuse = |text: String| Err(OptionsError(text));
        if self.targets.is_empty() {
            return refuse("no target; give at least one --target URL".to_owned());
        }
        if !(self.rate > 0.0 && self.rate <= RATE_MAX) {
            return refuse(format!(
                "a rate of {} per second; more than 0 and at most {RATE_MAX} is accepted",
                self.rate
            ));
        }
        if self.duration.is_zero() || self.duration.saturating_add(self.warmup) > DURATION_MAX {
            return refuse(format!(
                "warm-up and duration must be more than 0 and at most {DURATION_MAX:?} together"
            ));
        }
        if self.keys == 0 || self.keys > KEYS_MAX {
            return refuse(format!("{} keys; 1 to {KEYS_MAX} are accepted", self.keys));
        }
        if self.value_bytes > VALUE_BYTES_MAX {
            return refuse(format!(
                "values of {} bytes; at most {VALUE_BYTES_MAX} are accepted",
                self.value_bytes
            ));
        }
        if self.audit && self.value_bytes < VALUE_BYTES_MIN {
            return refuse(format!(
                "values of {} bytes cannot say which write they come from; --audit needs at least {VALUE_BYTES_MIN}",
                self.value_bytes
            ));
        }
        if self.connections < self.targets.len() || self.connections > CONNECTIONS_MAX {
            return refuse(format!(
                "{} connections; {} (one a target) to {CONNECTIONS_MAX} are accepted",
                self.connections,
                self.targets.len()
            ));
        }
        let needs_store = self.audit || self.preload || self.mix.reads < 1.0;
        if needs_store && self.targets.iter().any(|target| target.body.is_some()) {
            return refuse(
                "writes, --audit and --preload send their own values; remove them or --body".to_owned(),
            );
        }
        let without_key = self.targets.iter().find(|target| !target.has_key());
        if let Some(target) = without_key.filter(|_| needs_store) {
            return refuse(format!(
                "{target} gets reads only, as its URL and headers have no {KEY_PLACEHOLDER}; writes and an audit need a path like \
                 {PATH_DEFAULT}"
            ));
        }
        self.targets.iter().try_for_each(Target::check)?;
        if self.timeout.is_zero() {
            return refuse("a timeout of 0: every request would fail".to_owned());
        }
        self.check_shares()
    }

    fn check_shares(&self) -> Result<(), OptionsError> {
        let Mix { reads, deletes, inserts, scans, updates } = self.mix;
        let shares = [reads, deletes, inserts, scans, updates];
        if shares.iter().any(|share| !(0.0..=1.0).contains(share)) || shares.iter().sum::<f64>() > 1.0 + 1e-9
        {
            return Err(OptionsError("ratios must be 0 to 1, and at most 1 together".to_owned()));
        }
        if self.objectives.error_rate_max.is_some_and(|rate| !(0.0..=1.0).contains(&rate)) {
            return Err(OptionsError("the largest allowed error rate must be 0 to 1".to_owned()));
        }
        if let Distribution::Zipf(theta) | Distribution::Latest(theta) = self.distribution
            && !(theta > 0.0 && theta < 1.0)
        {
            return Err(OptionsError(format!("zipf:{theta}; theta must be above 0 and below 1")));
        }
        Ok(())
    }

    /// Number of arrivals in the whole run.
    #[must_use]
    pub fn arrivals(&self) -> u64 {
        Schedule::new(self, None).arrivals()
    }

    /// Number of keys that inserts may add: one and a half times the expected number of inserts.
    pub(crate) fn insert_room_for(&self, arrivals: u64) -> u32 {
        if self.mix.inserts == 0.0 {
            return 0;
        }
        let expected = arrivals as f64 * self.mix.inserts * 1.5 + 16.0;
        (expected as u32).min(KEYS_MAX - self.keys)
    }
}

/// The required consistency of reads (`Ringway-Reads`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reads {
    /// The primary responds.
    Primary,
    /// The primary responds after a majority of the owners has confirmed the read.
    Confirmed,
    /// Any owner that is at most this many milliseconds behind may respond; `None` sets no limit.
    Any(Option<u64>),
}

/// `primary`, `confirmed`, `any` or `any;max_lag=MILLISECONDS`, as in the header.
impl FromStr for Reads {
    type Err = OptionsError;

    fn from_str(text: &str) -> Result<Self, OptionsError> {
        let lag = || text.strip_prefix("any;max_lag=")?.parse().ok();
        match text {
            "primary" => Ok(Self::Primary),
            "confirmed" => Ok(Self::Confirmed),
            "any" => Ok(Self::Any(None)),
            _ => lag().map(|lag| Self::Any(Some(lag))).ok_or_else(|| {
                let accepted = "`primary`, `confirmed`, `any` and `any;max_lag=MILLISECONDS` are understood";
                OptionsError(format!("{text}: {accepted}"))
            }),
        }
    }
}

impl fmt::Display for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Primary => f.write_str("primary"),
            Self::Confirmed => f.write_str("confirmed"),
            Self::Any(None) => f.write_str("any"),
            Self::Any(Some(lag)) => write!(f, "any;max_lag={lag}"),
        }
    }
}

/// `uniform`, `zipf` or `zipf:THETA`.
impl FromStr for Distribution {
    type Err = OptionsError;

    fn from_str(text: &str) -> Result<Self, OptionsError> {
        let (name, theta) = text.split_once(':').map_or((text, None), |(name, theta)| (name, Some(theta)));
        let theta = theta.map_or(Ok(crate::workload::THETA), str::parse);
        match (name, theta) {
            ("uniform", Ok(_)) if text == name => Ok(Self::Uniform),
            ("zipf", Ok(theta)) if theta > 0.0 && theta < 1.0 => Ok(Self::Zipf(theta)),
            _ => Err(OptionsError(format!(
                "{text}: `uniform`, `zipf` and `zipf:THETA` (0 < THETA < 1) are understood"
            ))),
        }
    }
}

#[cfg(test)]
impl Options {
    /// Valid options of a short run.
    pub(crate) fn example() -> Self {
        Self {
            targets: vec!["http://h".parse().unwrap()],
            admins: Vec::new(),
            rate: 10.0,
            duration: Duration::from_secs(1),
            warmup: Duration::ZERO,
            keys: 1,
            mix: Mix::of(0.5, 0.0),
            distribution: Distribution::Uniform,
            value_bytes: 100,
            seed: 1,
            preload: false,
            connections: 1,
            timeout: Duration::from_secs(1),
            audit: true,
            objectives: Objectives::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_distribution_is_uniform_or_zipf() {
        assert_eq!("uniform".parse(), Ok(Distribution::Uniform));
        assert_eq!("zipf".parse(), Ok(Distribution::Zipf(0.99)));
        assert_eq!("zipf:0.5".parse(), Ok(Distribution::Zipf(0.5)));
        for wrong in ["", "zipf:1", "zipf:0", "zipf:x", "uniform:1", "zipf:NaN"] {
            assert!(wrong.parse::<Distribution>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn invalid_load_options_are_rejected() {
        let good = Options::example();
        assert_eq!(good.check(), Ok(()));
        let wrong: [fn(&mut Options); 12] = [
            |o| o.targets.push("http://h/cart".parse().unwrap()),
            |o| o.targets.clear(),
            |o| o.rate = 0.0,
            |o| o.rate = f64::NAN,
            |o| o.duration = Duration::ZERO,
            |o| o.keys = 0,
            |o| o.value_bytes = VALUE_BYTES_MIN - 1,
            |o| o.connections = 0,
            |o| o.timeout = Duration::ZERO,
            |o| o.mix = Mix::of(0.9, 0.2),
            |o| o.objectives.error_rate_max = Some(1.5),
            |o| o.distribution = Distribution::Zipf(1.0),
        ];
        for (index, spoil) in wrong.iter().enumerate() {
            let mut options = good.clone();
            spoil(&mut options);
            assert!(options.check().is_err(), "{index}");
        }
    }
}
