//! Loads one peer for a few seconds, and measures what that cost the peer.

use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::peer::{BenchSetup, Proxy};
use super::process::{InteractiveProcess, Machine, now, sleep};
use super::row::{Load, Row};
use super::variant::Variant;

/// Requests that `h2load` sends for each second of a run. It gets a number of requests and not a time, so that it waits
/// for every answer.
const HTTP2_REQUESTS_PER_SECOND: f64 = 30_000.0;
/// Number of connections of the HTTP/2 row, and number of streams on each of them.
const HTTP2_CONNECTIONS: u32 = 8;
const HTTP2_STREAMS: u32 = 32;
/// Bytes of a small answer's body.
const SMALL: u64 = 128;

/// The result of a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Sample {
    pub(super) requests: f64,
    pub(super) seconds: f64,
    /// Microseconds of processor time per request.
    pub(super) user: f64,
    pub(super) system: f64,
    /// Latency in microseconds; 0 if it was not measured.
    pub(super) p50: f64,
    pub(super) p99: f64,
}

impl Sample {
    /// Processor time per request, in microseconds.
    pub(super) fn cpu(&self) -> f64 {
        self.user + self.system
    }

    /// Requests per second.
    pub(super) fn rate(&self) -> f64 {
        self.requests / self.seconds
    }
}

/// Loads a proxy as a row says. Fails if an answer was wrong or missing.
pub(super) fn run(setup: &BenchSetup<'_>, proxy: &Proxy, row: Row, seconds: f64) -> Result<Sample> {
    match row.load() {
        Load::BenchPeer { .. } | Load::Commands { .. } | Load::Grpc { .. } => {
            run_bench_peer(setup, proxy, row, seconds)
        }
        Load::Http2 => http2(setup.machine, proxy, seconds),
        Load::Checks | Load::NotInRounds => bail!("{} has another load", row.name()),
    }
}

/// The command line of `bench-peer load`.
fn bench_peer_command(
    setup: &BenchSetup<'_>,
    target: std::net::SocketAddr,
    load: Load,
    variant: Variant,
    seconds: f64,
) -> Result<Vec<String>> {
    let (kind, connections, more) = match load {
        Load::BenchPeer { kind, connections, body, rate } => {
            (kind, connections, [("body", Some(body)), ("rate", rate.map(|rate| rate as usize))].to_vec())
        }
        Load::Commands { clients, pipeline } => ("commands", clients, vec![("pipeline", Some(pipeline))]),
        Load::Grpc { kind, connections } => (kind, connections, Vec::new()),
        _ => bail!("not a load of bench-peer"),
    };
    let program = setup.programs.bench_peer.to_string_lossy().into_owned();
    let mut words = vec![program, "load".to_owned(), kind.to_owned()];
    let mut push = |name: &str, value: String| words.extend([format!("--{name}"), value]);
    push("target", target.to_string());
    push("connections", connections.to_string());
    push("seconds", seconds.to_string());
    for (name, value) in more {
        value.inspect(|value| push(name, value.to_string()));
    }
    if let Some(certificate) = variant.certificate() {
        push(
            "certificate",
            setup.machine.dir.join(format!("{certificate}.pem")).to_string_lossy().into_owned(),
        );
    }
    Ok(words)
}

fn run_bench_peer(setup: &BenchSetup<'_>, proxy: &Proxy, row: Row, seconds: f64) -> Result<Sample> {
    let words = bench_peer_command(setup, proxy.address, row.load(), row.variant(), seconds)?;
    let mut load = InteractiveProcess::start(setup.machine, "load", &words)?;
    load.read_reply("ready")?;
    let before = proxy.running.usage();
    load.go()?;
    let result = load.read_reply("result")?;
    let (user, system) = proxy.running.usage().since(&before);
    sample(&result, user, system)
}

/// Loads a backend without a proxy. This measures the latency to which a proxy adds its own. The sample has no
/// processor time.
pub(super) fn direct(setup: &BenchSetup<'_>, row: Row, seconds: f64) -> Result<Sample> {
    let words = bench_peer_command(setup, setup.backends.plain[0], row.load(), Variant::Plain, seconds)?;
    let mut load = InteractiveProcess::start(setup.machine, "load", &words)?;
    load.read_reply("ready")?;
    load.go()?;
    sample(&load.read_reply("result")?, 0.0, 0.0)
}

/// Reads `requests=… seconds=… p50_ns=… p99_ns=…`.
fn sample(result: &str, user: f64, system: f64) -> Result<Sample> {
    let value = |name: &str| -> Result<f64> {
        let words = result.split_whitespace().filter_map(|word| word.split_once('='));
        let (_, value) =
            words.into_iter().find(|(found, _)| *found == name).with_context(|| format!("no {name}"))?;
        value.parse().with_context(|| format!("{name}={value}"))
    };
    let read = || -> Result<Sample> {
        let (requests, seconds) = (value("requests")?, value("seconds")?);
        if requests < 1.0 || seconds <= 0.0 {
            bail!("nothing was done");
        }
        let micros = 1e6 / requests;
        let (p50, p99) = (value("p50_ns")? / 1e3, value("p99_ns")? / 1e3);
        Ok(Sample { requests, seconds, user: user * micros, system: system * micros, p50, p99 })
    };
    read().with_context(|| format!("what the load says: {result:?}"))
}

fn http2(machine: &Machine, proxy: &Proxy, seconds: f64) -> Result<Sample> {
    let requests = (seconds * HTTP2_REQUESTS_PER_SECOND) as u64;
    let keys = machine.dir.join("h2load-keys");
    let lines: String =
        (0..1_000).map(|key| format!("http://{}/kv/a-key-{key:06}\n", proxy.address)).collect();
    std::fs::write(&keys, lines)?;
    let (requests_text, connections) = (requests.to_string(), HTTP2_CONNECTIONS.to_string());
    let (streams, keys) = (HTTP2_STREAMS.to_string(), keys.to_string_lossy().into_owned());
    let words = [
        "h2load",
        "-n",
        &requests_text,
        "-c",
        &connections,
        "-m",
        &streams,
        "-t",
        "1",
        "-N",
        "30s",
        "-i",
        &keys,
    ];
    let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    let before = proxy.running.usage();
    let started = now();
    let output = machine.pinned(machine.load_core, &words).output().context("cannot start h2load")?;
    let seconds = started.elapsed().as_secs_f64();
    let (user, system) = proxy.running.usage().since(&before);
    let text = String::from_utf8_lossy(&output.stdout);
    check_http2(&text, requests).with_context(|| text.trim_end().to_owned())?;
    let micros = 1e6 / requests as f64;
    let [user, system] = [user, system].map(|seconds| seconds * micros);
    Ok(Sample { requests: requests as f64, seconds, user, system, p50: 0.0, p99: 0.0 })
}

/// Fails unless every request was answered with a status of 2xx and the whole body.
fn check_http2(text: &str, requests: u64) -> Result<()> {
    let number = |line: &str, before: &str| -> Option<u64> {
        let line = text.lines().find_map(|found| found.strip_prefix(line))?;
        let words: Vec<&str> = line.split([' ', ',', '(', ')']).filter(|word| !word.is_empty()).collect();
        let at = words.iter().position(|word| *word == before)?;
        words.get(at.checked_sub(1)?)?.parse().ok()
    };
    let succeeded = number("requests:", "succeeded").context("h2load says nothing of requests")?;
    let good = number("status codes:", "2xx").context("h2load says nothing of status codes")?;
    if (succeeded, good) != (requests, requests) {
        bail!("{succeeded} of {requests} requests succeeded, {good} with a status of 2xx");
    }
    let traffic = text
        .lines()
        .find_map(|line| line.strip_prefix("traffic:"))
        .context("h2load says nothing of traffic")?;
    // `12.3MB (12900000) total, …, 1.2MB (1280000) data`
    let data = traffic.split(',').find_map(|part| part.trim().strip_suffix("data")).context("nor of data")?;
    let bytes = data.split(['(', ')']).nth(1).and_then(|bytes| bytes.parse::<u64>().ok());
    if bytes != Some(requests * SMALL) {
        bail!("{bytes:?} bytes of bodies, and not {}", requests * SMALL);
    }
    Ok(())
}

/// Memory per connection, in KiB.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Memory {
    pub(super) connections: usize,
    /// Memory of an open connection that was never used.
    pub(super) open: f64,
    /// Memory of a connection that is idle after a request.
    pub(super) idle: f64,
    pub(super) in_flight: f64,
}

/// Time for a peer's memory to settle before it is read.
const SETTLE: Duration = Duration::from_secs(1);
/// Pause between two reads of the memory while requests are under way.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the memory is read after all requests were sent. The backends delay their answers for longer.
const PEAK_SEARCH_TIME: Duration = Duration::from_secs(6);

/// Measures the memory of thousands of connections: first unused, then after one request on each, then with a request
/// under way on each.
pub(super) fn memory(setup: &BenchSetup<'_>, proxy: &Proxy, connections: usize) -> Result<Memory> {
    // A first load makes the peer allocate what does not depend on the number of connections.
    run_bench_peer(setup, proxy, Row::Small, 1.0)?;
    sleep(SETTLE);
    let empty = proxy.running.resident_kib();
    let hold = Load::BenchPeer { kind: "hold", connections, body: 128, rate: None };
    let words = bench_peer_command(setup, proxy.address, hold, Variant::Plain, 1.0)?;
    let mut load = InteractiveProcess::start(setup.machine, "load", &words)?;
    load.read_reply("open")?;
    sleep(SETTLE);
    let open = proxy.running.resident_kib();
    load.go()?;
    load.read_reply("ready")?;
    sleep(SETTLE);
    let idle = proxy.running.resident_kib();
    load.go()?;
    load.read_reply("sent")?;
    let mut peak = 0;
    let deadline = now() + PEAK_SEARCH_TIME;
    while now() < deadline {
        peak = peak.max(proxy.running.resident_kib());
        sleep(POLL_INTERVAL);
    }
    load.read_reply("result")?;
    let per_connection = |kib: u64| kib.saturating_sub(empty) as f64 / connections as f64;
    Ok(Memory {
        connections,
        open: per_connection(open),
        idle: per_connection(idle),
        in_flight: per_connection(peak),
    })
}

/// Opens 10,000 gRPC streams, 25 on each connection. Returns their number, and their memory in MiB.
pub(super) fn quiet_streams(setup: &BenchSetup<'_>, proxy: &Proxy) -> Result<(String, f64)> {
    run_bench_peer(setup, proxy, Row::Streams, 1.0)?;
    sleep(SETTLE);
    let (empty, quiet) = (proxy.running.resident_kib(), Load::Grpc { kind: "quiet", connections: 400 });
    let words = bench_peer_command(setup, proxy.address, quiet, Variant::Grpc, 1.0)?;
    let mut load = InteractiveProcess::start(setup.machine, "load", &words)?;
    let count = load.read_reply("ready")?;
    sleep(SETTLE);
    Ok((count, proxy.running.resident_kib().saturating_sub(empty) as f64 / 1_024.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_count_latency_and_processor_time_are_read_from_the_load_generator() {
        let read = sample("requests=1000 seconds=2.000000 p50_ns=1500 p99_ns=9000", 0.004, 0.020).unwrap();
        let expected =
            Sample { requests: 1_000.0, seconds: 2.0, user: 4.0, system: 20.0, p50: 1.5, p99: 9.0 };
        assert_eq!(read, expected);
        assert!((read.rate() - 500.0).abs() < 1e-9 && (read.cpu() - 24.0).abs() < 1e-9);
    }

    #[test]
    fn load_generator_result_without_requests_is_refused() {
        for text in [
            "requests=0 seconds=1 p50_ns=0 p99_ns=0",
            "requests=5 seconds=1 p50_ns=1",
            "requests=x seconds=1",
            "",
        ] {
            assert!(sample(text, 1.0, 1.0).is_err(), "{text}");
        }
    }

    const H2LOAD: &str = "\
finished in 1.20s, 8333.33 req/s, 1.5MB/s
requests: 10000 total, 10000 started, 10000 done, 10000 succeeded, 0 failed, 0 errored, 0 timeout
status codes: 10000 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 1.50MB (1570000) total, 100.0KB (102400) headers (space savings 91.03%), 1.22MB (1280000) data
";

    #[test]
    fn incomplete_h2load_result_is_refused() {
        check_http2(H2LOAD, 10_000).unwrap();
        assert!(check_http2(H2LOAD, 10_001).is_err());
        assert!(check_http2(&H2LOAD.replace("10000 2xx, 0 3xx", "9999 2xx, 1 3xx"), 10_000).is_err());
        assert!(check_http2(&H2LOAD.replace("(1280000) data", "(1279872) data"), 10_000).is_err());
        assert!(check_http2("", 10_000).is_err());
    }
}
