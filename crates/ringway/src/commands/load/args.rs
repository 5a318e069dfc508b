//! The flags of `ringway load`, and the settings that they mean.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use ringway_admin::read_tokens;
use ringway_admin::text::parse_duration;
use ringway_load::workload::{Distribution, Mix, Preset, THETA};
use ringway_load::{Body, Experiment, Header, Objectives, Options, OptionsError, Reads, Target, TimedAction};

use crate::exit::Failure;
use crate::log;

/// The size of a value without `--value-bytes`.
const VALUE_BYTES_DEFAULT: usize = 100;
/// The share of reads in a load with writes, without `--read-ratio`.
const READ_RATIO_DEFAULT: f64 = 0.5;
/// The headings of `--help`.
const EXPERIMENT: &str = "Experiment";
const REQUESTS: &str = "Requests";
const LOAD: &str = "Load";
const VERDICT: &str = "Verdict";
const RESULTS: &str = "Results";

/// Arguments of `load`.
#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    /// A YAML file whose settings are these flags, like `rate: 500`. A flag replaces the file's setting. `demo` is
    /// built in: it starts a storage cluster, drains one node and restarts another.
    #[arg(long, help_heading = EXPERIMENT, value_name = "FILE")]
    scenario: Option<PathBuf>,
    /// Ignore this setting of the scenario, such as `setup` or `audit`. Repeatable.
    #[arg(long, help_heading = EXPERIMENT, value_name = "SETTING", requires = "scenario")]
    without: Vec<String>,
    /// Run a shell command at a time of the measurement: `5s='ringway drain n3'`. The report shows what it cost. If it
    /// fails, the run fails. An action may have a `name`, and the limits `p99`, `max_errors` and `steady_within`:
    /// `'5s(p99=50ms, max_errors=0)=ringway drain n3'`. Repeatable.
    #[arg(long, help_heading = EXPERIMENT, value_name = "TIME=COMMAND", value_parser = super::action::parse)]
    at: Vec<TimedAction>,
    /// Run a shell command before the load. A process that it starts with `&` ends with the run. Repeatable.
    #[arg(long, help_heading = EXPERIMENT, value_name = "COMMAND")]
    setup: Vec<String>,

    /// A URL that gets requests: `http[s]://HOST:PORT/PATH`, with `{key}` in its host, path or query. Without a path, it
    /// means `/kv/{key}`; so does `/` with --audit, --preload or writes. Or `redis[s]://[USER@]HOST[:PORT][/DATABASE]`,
    /// with a password in `REDISCLI_AUTH`. Repeatable.
    #[arg(long, help_heading = REQUESTS, value_name = "URL", required_unless_present_any = ["scenario", "compare"])]
    target: Vec<Target>,
    /// A header of every request, like 'X-User: {key}'. No report shows its value. Repeatable.
    #[arg(long, help_heading = REQUESTS, value_name = "NAME: VALUE")]
    header: Vec<String>,
    /// The body of every request, like '{"user": "{key}"}', or `@FILE`. No report shows it.
    #[arg(long, help_heading = REQUESTS, value_name = "TEXT")]
    #[arg(conflicts_with_all = ["audit", "preload", "workload", "read_ratio", "delete_ratio", "value_bytes"])]
    #[arg(conflicts_with_all = ["reads", "sessions"])]
    body: Option<String>,
    /// The method of the requests with --body. Default: POST.
    #[arg(long, help_heading = REQUESTS, value_name = "NAME")]
    method: Option<String>,
    /// Make each key a client, which sends back the cookies that it has received.
    #[arg(long, help_heading = REQUESTS)]
    cookies: bool,
    /// Speak HTTP/2, with TLS or in clear text. --connections then limits the streams; up to 100 share a connection.
    #[arg(long, help_heading = REQUESTS)]
    http2: bool,
    /// The certificate of the authority that has signed the targets' certificates. Default: those of the system.
    #[arg(long, help_heading = REQUESTS, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// A file with your certificate and its private key, for targets that ask for one.
    #[arg(long, help_heading = REQUESTS, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Connect to this address. `Host` and the name in the certificate stay those of the URL.
    #[arg(long, help_heading = REQUESTS, value_name = "HOST[:PORT]")]
    connect_to: Option<String>,
    /// Maximum number of connections, over all targets. Further requests wait for a free one.
    #[arg(long, help_heading = REQUESTS, value_name = "N", default_value_t = 4_096)]
    connections: usize,
    /// Timeout of a request, counted from its scheduled time. Keep it longer than the proxy's, which is 15 s by
    /// default.
    #[arg(long, help_heading = REQUESTS, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    timeout: Duration,
    /// Freshness of reads: `primary`, `confirmed`, `any` or `any;max_lag=MILLISECONDS`. --audit checks it.
    #[arg(long, help_heading = REQUESTS, value_name = "HOW")]
    reads: Option<Reads>,
    /// Make each connection a session: it reads its own writes, and never goes back in time. --audit checks it.
    #[arg(long, help_heading = REQUESTS)]
    sessions: bool,

    /// Requests per second, sent at even intervals even when responses are slow.
    #[arg(long, help_heading = LOAD, value_name = "PER_SECOND", default_value_t = 1_000.0)]
    rate: f64,
    /// Change the rate linearly from --rate to this, during the measurement. The result names the highest rate that held.
    #[arg(long, help_heading = LOAD, value_name = "PER_SECOND")]
    ramp_to: Option<f64>,
    /// Length of the measurement, for example 30s, 500ms or 5m.
    #[arg(long, help_heading = LOAD, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    duration: Duration,
    /// Length of the load before the measurement.
    #[arg(long, help_heading = LOAD, value_name = "TIME", default_value = "0s", value_parser = parse_duration)]
    warmup: Duration,
    /// Number of keys.
    #[arg(long, help_heading = LOAD, value_name = "N", default_value_t = 10_000)]
    keys: u32,
    /// A file with one key in each line (`-`: standard input). These keys are only read, unless a flag asks for writes.
    #[arg(long, help_heading = LOAD, value_name = "FILE", conflicts_with = "keys")]
    keys_file: Option<PathBuf>,
    /// Take each line of --keys-file as it stands. Otherwise percent-encoded keys of a URL are decoded, and a heading and
    /// comments are left out.
    #[arg(long, help_heading = LOAD)]
    literal_keys: bool,
    /// Send the keys of --keys-file line by line, repeats included, to keep the skew of a real log. After the last line,
    /// the file begins again.
    #[arg(long, help_heading = LOAD, conflicts_with_all = ["distribution", "workload"])]
    in_order: bool,
    /// Share of reads, 0 to 1. Requests that are neither reads nor deletes are writes. Default: 0.5 for Redis and for a
    /// path with `{key}`, otherwise 1.
    #[arg(long, help_heading = LOAD, value_name = "SHARE")]
    read_ratio: Option<f64>,
    /// Share of deletes, 0 to 1.
    #[arg(long, help_heading = LOAD, value_name = "SHARE", default_value_t = 0.0)]
    delete_ratio: f64,
    /// Size of every value in bytes. Default: 100.
    #[arg(long, help_heading = LOAD, value_name = "BYTES")]
    value_bytes: Option<usize>,
    /// Seed of the sequence of requests. The same seed repeats the sequence.
    #[arg(long, help_heading = LOAD, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Popularity of the keys: `uniform`, `zipf` (theta 0.99) or `zipf:THETA`.
    #[arg(long, help_heading = LOAD, value_name = "NAME")]
    distribution: Option<Distribution>,
    /// A YCSB core workload instead of the ratios. In E, 1 to 100 reads replace each scan.
    #[arg(long, help_heading = LOAD, value_enum, value_name = "A-F", ignore_case = true)]
    #[arg(conflicts_with_all = ["read_ratio", "delete_ratio"])]
    workload: Option<Ycsb>,
    /// Write every key once before the load.
    #[arg(long, help_heading = LOAD)]
    preload: bool,

    /// Check that the history of every key is linearizable: no write is lost, and no read is stale or made up.
    #[arg(long, help_heading = VERDICT)]
    audit: bool,
    /// Exit with code 1 when a greater share of the requests fails, 0 to 1. Without this and --audit: 0.25.
    #[arg(long, help_heading = VERDICT, value_name = "SHARE")]
    max_error_rate: Option<f64>,
    /// Exit with code 1 when a greater share of the reads finds no value, 0 to 1. Without this, a run fails if it
    /// neither finds nor writes any value.
    #[arg(long, help_heading = VERDICT, value_name = "SHARE")]
    max_miss_rate: Option<f64>,
    /// Exit with code 1 when the 99th percentile of the whole run is above this.
    #[arg(long, help_heading = VERDICT, value_name = "TIME", value_parser = parse_latency)]
    p99: Option<Latency>,

    /// An admin listener whose metrics go into the report. Repeatable; events, backends and moved keys come from the
    /// first one.
    #[arg(long, help_heading = RESULTS, value_name = "URL", value_parser = Target::admin)]
    admin: Vec<Target>,
    /// The response header that names the backend. It shows backends and moved keys behind any proxy.
    #[arg(long, help_heading = RESULTS, value_name = "NAME")]
    server_header: Option<String>,
    /// Write the result to this file as JSON (`-`: standard output; the summary then goes to standard error).
    #[arg(long, help_heading = RESULTS, value_name = "FILE")]
    pub(super) json: Option<OutputTarget>,
    /// Write a report to this file: one self-contained HTML page with plots (`-`: standard output).
    #[arg(long, help_heading = RESULTS, value_name = "FILE")]
    pub(super) report: Option<OutputTarget>,
    /// Send no load, but show the results in 2 to 8 files of --json side by side. --report writes them as one page.
    #[arg(long, help_heading = RESULTS, value_name = "FILE", num_args = 2..)]
    #[arg(conflicts_with_all = ["target", "scenario", "json", "at", "setup"])]
    #[arg(conflicts_with_all = ["audit", "max_error_rate", "max_miss_rate", "p99"])]
    pub(super) compare: Vec<PathBuf>,
    /// With --compare: exit with code 1 when a figure is worse than in the first file by more than this share, like 0.25.
    #[arg(long, help_heading = VERDICT, value_name = "SHARE", requires = "compare", value_parser = parse_share)]
    #[arg(conflicts_with_all = ["target", "scenario"])]
    pub(super) max_regression: Option<f64>,
}

/// The common options about admin listeners.
#[derive(Debug)]
pub(crate) struct AdminAccess {
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) pool: Option<String>,
}

/// The destination of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OutputTarget {
    /// Written as `-`.
    Stdout,
    File(PathBuf),
}

impl From<OsString> for OutputTarget {
    fn from(name: OsString) -> Self {
        if name == "-" { Self::Stdout } else { Self::File(name.into()) }
    }
}

/// A threshold of the latency.
#[derive(Debug, Clone, Copy)]
struct Latency {
    max: Duration,
    /// A number alone is seconds, although reports show milliseconds.
    has_unit: bool,
}

/// The YCSB core workloads.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Ycsb {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Only reads.
    C,
    /// 95 % reads of the latest keys, 5 % inserts.
    D,
    /// 95 % scans, 5 % inserts.
    E,
    /// Half reads, half conditional read-modify-writes.
    F,
}

impl LoadArgs {
    pub(super) fn into_settings(self, access: AdminAccess) -> Result<(Options, Experiment), Failure> {
        if self.method.is_some() && self.body.is_none() {
            return Err(Failure::bad_input("--method needs --body; for an empty body, write --body ''"));
        }
        let targets = self.targets().map_err(Failure::bad_input)?;
        let tls_flag =
            self.ca.as_ref().map(|_| "--ca").or(self.certificate.as_ref().map(|_| "--certificate"));
        if let Some(flag) = tls_flag.filter(|_| !targets.iter().any(Target::uses_tls)) {
            return Err(Failure::bad_input(format!(
                "{flag} is for a target that begins with https:// or rediss://"
            )));
        }
        if let Some(Latency { max, has_unit: false }) = self.p99 {
            let number = max.as_secs_f64();
            log::write_line(format_args!(
                "warning: --p99 {number} means {number} seconds; for milliseconds, write {number}ms"
            ));
        }
        let (mix, distribution) = self.workload(&targets);
        let options = Options {
            targets,
            admins: access.admins(self.admin)?,
            rate: self.rate,
            duration: self.duration,
            warmup: self.warmup,
            keys: self.keys,
            mix,
            distribution,
            value_bytes: self.value_bytes.unwrap_or(VALUE_BYTES_DEFAULT),
            seed: self.seed,
            preload: self.preload,
            connections: self.connections,
            timeout: self.timeout,
            audit: self.audit,
            objectives: Objectives {
                error_rate_max: self.max_error_rate,
                p99_max: self.p99.map(|p99| p99.max),
            },
        };
        let mut experiment = Experiment::default();
        experiment.setup = self.setup;
        experiment.actions = self.at;
        experiment.scenario = self.scenario.filter(|file| !super::scenario::is_demo(file));
        experiment.keys_file = self.keys_file;
        experiment.keys_in_order = self.in_order;
        experiment.literal_keys = self.literal_keys;
        experiment.rate_end = self.ramp_to;
        experiment.server_header = self.server_header;
        experiment.pool = access.pool;
        experiment.miss_rate_max = self.max_miss_rate;
        Ok((options, experiment))
    }

    /// The file of `--body @FILE`.
    pub(super) fn body_file(&self) -> Option<PathBuf> {
        self.body.as_deref()?.strip_prefix('@').map(PathBuf::from)
    }

    /// Whether a flag makes sense only for a store.
    fn is_for_store(&self) -> bool {
        let has_writes = self.read_ratio.is_some_and(|ratio| ratio < 1.0) || self.delete_ratio > 0.0;
        let has_values = self.workload.is_some() || self.value_bytes.is_some() || self.audit || self.preload;
        has_writes || has_values || self.reads.is_some() || self.sessions
    }

    fn targets(&self) -> Result<Vec<Target>, OptionsError> {
        // Headers are parsed here, because the messages of clap would show their values.
        let headers = self.header.iter().map(|text| text.parse()).collect::<Result<Vec<Header>, _>>()?;
        let body = self.body.as_deref().map(|text| Body::read(text, self.method.as_deref())).transpose()?;
        let password = std::env::var("REDISCLI_AUTH").ok().filter(|password| !password.is_empty());
        let configure = |target: &Target| {
            let mut target =
                target.clone().with_redis_password(password.clone()).with_authorities(self.ca.clone());
            target = target.with_certificate(self.certificate.clone());
            target = headers.iter().cloned().fold(target, Target::with_header);
            target = body.iter().cloned().fold(target, Target::with_body);
            target = self.reads.into_iter().fold(target, Target::with_reads);
            type Switch = fn(Target) -> Target;
            let switches: [(bool, Switch); 5] = [
                (!self.is_for_store(), Target::for_reads_only),
                (self.is_for_store() || self.max_miss_rate.is_some(), Target::with_misses),
                (self.sessions, Target::with_sessions),
                (self.cookies, Target::with_cookies),
                (self.http2, Target::with_http2),
            ];
            target =
                switches.into_iter().filter(|(is_on, _)| *is_on).fold(target, |target, (_, set)| set(target));
            self.connect_to.iter().try_fold(target, |target, address| target.with_address(address))
        };
        self.target.iter().map(configure).collect()
    }

    fn workload(&self, targets: &[Target]) -> (Mix, Distribution) {
        let preset = self.workload.map(|workload| match workload {
            Ycsb::A => Preset::A,
            Ycsb::B => Preset::B,
            Ycsb::C => Preset::C,
            Ycsb::D => Preset::D,
            Ycsb::E => Preset::E,
            Ycsb::F => Preset::F,
        });
        // The keys of a file may be real ones, and a key in a header may name a user of any page.
        let writes_by_default = match self.is_for_store() {
            _ if self.body.is_some() => false,
            true if self.keys_file.is_some() => self.audit || self.preload || self.delete_ratio > 0.0,
            true => targets.iter().all(Target::has_key),
            false => self.keys_file.is_none() && targets.iter().all(Target::has_key_in_path),
        };
        let read_ratio = self.read_ratio.unwrap_or(if writes_by_default { READ_RATIO_DEFAULT } else { 1.0 });
        // The distributions that YCSB defines: Zipf, and for workload D the latest inserts.
        let default_distribution = match preset {
            None => Distribution::Uniform,
            Some(Preset::D) => Distribution::Latest(THETA),
            Some(_) => Distribution::Zipf(THETA),
        };
        let mix = preset.map_or(Mix::of(read_ratio, self.delete_ratio), Mix::preset);
        (mix, self.distribution.unwrap_or(default_distribution))
    }
}

impl AdminAccess {
    fn admins(&self, admins: Vec<Target>) -> Result<Vec<Target>, Failure> {
        let tokens = self.token_file.as_deref().filter(|_| !admins.is_empty()).map(read_tokens).transpose();
        let token = tokens.map_err(Failure::bad_input)?.into_iter().flatten().next();
        let header = token.map(|token| format!("Authorization: Bearer {token}").parse::<Header>());
        let header = header.transpose().map_err(Failure::bad_input)?;
        let configure = |admin: Target| {
            let admin = admin.with_authorities(self.ca.clone()).with_certificate(self.certificate.clone());
            header.iter().cloned().fold(admin, Target::with_header)
        };
        Ok(admins.into_iter().map(configure).collect())
    }
}

fn parse_latency(text: &str) -> Result<Latency, String> {
    Ok(Latency { max: parse_duration(text)?, has_unit: text.ends_with(char::is_alphabetic) })
}

fn parse_share(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share: &f64| share.is_finite() && *share >= 0.0);
    share.ok_or_else(|| "write a share, like 0.25 for a quarter".to_owned())
}
