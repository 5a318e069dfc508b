//! The options of a run.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use thiserror::Error;

use crate::value::VALUE_BYTES_MIN;
use crate::workload::{Distribution, Mix};

/// The placeholder for the key in a target's path.
const KEY_PLACEHOLDER: &str = "{key}";
/// The path of a target whose URL has none.
const PATH_DEFAULT: &str = "/kv/{key}";
/// The port of a `redis://` URL that has none.
const REDIS_PORT: u16 = 6379;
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
pub struct OptionsError(String);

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
        let without_key = self.targets.iter().find(|target| !target.has_key());
        if let Some(target) = without_key.filter(|_| self.audit || self.preload || self.mix.reads < 1.0) {
            return refuse(format!(
                "{target} gets reads only, as its path has no {KEY_PLACEHOLDER}; writes and an audit need a path like \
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
        ((self.warmup + self.duration).as_secs_f64() * self.rate).round().max(1.0) as u64
    }

    /// Number of keys that inserts may add: one and a half times the expected number of inserts.
    #[must_use]
    pub fn insert_room(&self) -> u32 {
        if self.mix.inserts == 0.0 {
            return 0;
        }
        let expected = self.arrivals() as f64 * self.mix.inserts * 1.5 + 16.0;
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

/// An HTTP/1.1 server, and the path of a key on it, or a fixed path; or an address that speaks the protocol of Redis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// `host:port`, as sent in the `Host` header.
    pub authority: String,
    before_key: String,
    /// `None`: every request has the path `before_key`.
    after_key: Option<String>,
    /// The requested consistency; `None` sends no header, and the audit then expects `primary`.
    pub(crate) reads: Option<Reads>,
    /// Whether each connection is a client with a session, which sends back its last session token.
    pub(crate) keeps_sessions: bool,
    /// `None` for HTTP.
    pub(crate) redis: Option<RedisSession>,
}

/// How a connection to Redis begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RedisSession {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) database: u16,
}

impl Target {
    fn new(authority: String, before_key: &str, after_key: Option<&str>) -> Self {
        let (before_key, after_key) = (before_key.to_owned(), after_key.map(str::to_owned));
        Self { authority, before_key, after_key, reads: None, keeps_sessions: false, redis: None }
    }

    /// Parses `[USER@]HOST[:PORT][/DATABASE]`.
    fn of_redis(rest: &str) -> Result<Self, OptionsError> {
        let (user, rest) = rest.rsplit_once('@').map_or((None, rest), |(user, rest)| (Some(user), rest));
        if user.is_some_and(|user| user.is_empty() || user.contains(':')) {
            return Err(OptionsError(
                "write `USER@` or nothing before the host; a password goes into REDISCLI_AUTH".to_owned(),
            ));
        }
        let refuse = || OptionsError("write redis://[USER@]HOST[:PORT][/DATABASE]".to_owned());
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = if database.is_empty() { 0 } else { database.parse().map_err(|_| refuse())? };
        let authority = with_port(authority, REDIS_PORT).ok_or_else(refuse)?;
        let redis = Some(RedisSession { user: user.map(str::to_owned), password: None, database });
        Ok(Self { redis, ..Self::new(authority, "", Some("")) })
    }

    /// Whether the target speaks the protocol of Redis.
    #[must_use]
    pub fn is_redis(&self) -> bool {
        self.redis.is_some()
    }

    /// Logs in with this password, if the target speaks the protocol of Redis.
    #[must_use]
    pub fn with_redis_password(self, password: Option<String>) -> Self {
        Self { redis: self.redis.map(|session| RedisSession { password, ..session }), ..self }
    }

    fn check(&self) -> Result<(), OptionsError> {
        let problem = match &self.redis {
            Some(_) if self.reads.is_some() || self.keeps_sessions => "--reads and --sessions are for HTTP",
            Some(RedisSession { user: Some(_), password: None, .. }) => {
                "set REDISCLI_AUTH to the user's password"
            }
            _ => return Ok(()),
        };
        Err(OptionsError(format!("{self}: {problem}")))
    }

    /// Whether the path depends on the key. Only such a target can store values.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.after_key.is_some()
    }

    /// The path of a key. The key must already be percent-encoded.
    #[must_use]
    pub fn path(&self, key: &str) -> String {
        match &self.after_key {
            Some(after_key) => format!("{}{key}{after_key}", self.before_key),
            None => self.before_key.clone(),
        }
    }

    /// Requests reads with this consistency, and audits them accordingly.
    #[must_use]
    pub fn with_reads(self, reads: Reads) -> Self {
        Self { reads: Some(reads), ..self }
    }

    /// Makes each connection a session, and audits it: a session reads its own writes and never an older state than
    /// before.
    #[must_use]
    pub fn with_sessions(self) -> Self {
        Self { keeps_sessions: true, ..self }
    }

    /// Whether any owner may respond to the reads of the load.
    pub(crate) fn reads_any(&self) -> bool {
        matches!(self.reads, Some(Reads::Any(_)))
    }

    /// The path before the key, as prefix for other paths on the same server.
    pub(crate) fn base(&self) -> &str {
        self.before_key.trim_end_matches('/')
    }

    /// An admin listener: a URL without a placeholder for the key.
    pub fn admin(url: &str) -> Result<Self, OptionsError> {
        let (authority, path) = split(url)?;
        Ok(Self::new(authority, &path, None))
    }
}

impl FromStr for Target {
    type Err = OptionsError;

    /// Parses `http://host:port`, optionally with a path. If the path contains `{key}`, each request is for one key.
    /// Also parses `redis://host:port`, optionally with a user and a database.
    fn from_str(url: &str) -> Result<Self, OptionsError> {
        if let Some(rest) = url.strip_prefix("redis://") {
            return Self::of_redis(rest);
        }
        if url.starts_with("rediss://") {
            return Err(OptionsError("the load has no TLS; use redis://".to_owned()));
        }
        let (authority, path) = split(url)?;
        let path = if matches!(path.as_str(), "" | "/") { PATH_DEFAULT.to_owned() } else { path };
        Ok(match path.split_once(KEY_PLACEHOLDER) {
            Some((before, after)) => Self::new(authority, before, Some(after)),
            None => Self::new(authority, &path, None),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.redis {
            Some(session) => write!(f, "redis://{}/{}", self.authority, session.database),
            None => write!(f, "http://{}{}", self.authority, self.path(KEY_PLACEHOLDER)),
        }
    }
}

fn split(url: &str) -> Result<(String, String), OptionsError> {
    let refuse = |why: &str| OptionsError(format!("{url}: {why}"));
    let rest = url.strip_prefix("http://").ok_or_else(|| refuse("only http:// URLs are understood"))?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if authority.contains('@') {
        return Err(refuse("a user name is not accepted"));
    }
    let authority = with_port(authority, 80).ok_or_else(|| refuse("no host and port"))?;
    if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(refuse("the path holds what must be percent-encoded"));
    }
    Ok((authority, path.to_owned()))
}

/// `HOST:PORT`. `None` without a host, or with a port that is no number from 0 to 65535.
fn with_port(authority: &str, default: u16) -> Option<String> {
    let parsed: http::uri::Authority = authority.parse().ok()?;
    let host = Some(parsed.host()).filter(|host| !host.is_empty())?;
    let port = if matches!(authority.strip_prefix(host)?, "" | ":") { default } else { parsed.port_u16()? };
    Some(format!("{host}:{port}"))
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
mod tests {
    use super::*;

    #[test]
    fn target_url_is_parsed_into_authority_and_path() {
        let target: Target = "http://127.0.0.1:8080".parse().unwrap();
        assert_eq!((target.authority.as_str(), target.path("a").as_str()), ("127.0.0.1:8080", "/kv/a"));
        let target: Target = "http://host/x/{key}/y?z".parse().unwrap();
        assert_eq!((target.authority.as_str(), target.path("a").as_str()), ("host:80", "/x/a/y?z"));
        assert_eq!(target.to_string(), "http://host:80/x/{key}/y?z");
        let target: Target = "http://[::1]:8080/{key}".parse().unwrap();
        assert_eq!(target.authority, "[::1]:8080");
        let target: Target = "http://shop/users/7/cart?all".parse().unwrap();
        assert_eq!((target.has_key(), target.path("a").as_str()), (false, "/users/7/cart?all"));
        assert_eq!(target.to_string(), "http://shop:80/users/7/cart?all");
        for wrong in ["https://h", "h:80", "http://", "http://u@h", "http://h/ {key}", "http://h:80800"] {
            assert!(wrong.parse::<Target>().is_err(), "{wrong}");
        }
        assert_eq!(Target::admin("http://h:1/").unwrap().base(), "");
    }

    #[test]
    fn redis_url_has_a_default_port_and_database_and_no_password() {
        let shown = |url: &str| url.parse::<Target>().ok().map(|target| target.to_string());
        assert_eq!(shown("redis://h/").as_deref(), Some("redis://h:6379/0"));
        assert_eq!(shown("redis://tester@[::1]:7000/3").as_deref(), Some("redis://[::1]:7000/3"));
        for wrong in ["redis://", "redis://:secret@h", "redis://@h", "redis://h/{key}", "redis://h:63790x"] {
            assert_eq!(shown(wrong), None, "{wrong}");
        }
    }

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
        let good = Options {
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
        };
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
