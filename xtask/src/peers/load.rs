//! Loads one peer for a few seconds, and measures what that cost the peer.

use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::peer::{BenchSetup, Proxy};
use super::process::{InteractiveProcess, now, sleep};
use super::row::{Load, Row};
use super::variant::Variant;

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
        Load::Http2(load) => load.run(setup.machine, proxy, seconds),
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
    let mut options = vec![("target", target.to_string()), ("seconds", seconds.to_string())];
    let (kind, connections) = match load {
        Load::BenchPeer { kind, connections, body, option } => {
            options.push(("body", body.to_string()));
            options.extend(option.map(|(name, value)| (name, value.to_owned())));
            (kind, connections)
        }
        Load::Commands { clients, pipeline } => {
            options.push(("pipeline", pipeline.to_string()));
            ("commands", clients)
        }
        Load::Grpc { kind, connections } => (kind, connections),
        _ => bail!("not a load of bench-peer"),
    };
    options.push(("connections", connections.to_string()));
    if let Some(certificate) = variant.certificate() {
        let path = setup.machine.dir.join(format!("{certificate}.pem"));
        options.push(("certificate", path.to_string_lossy().into_owned()));
    }
    let program = setup.programs.bench_peer.to_string_lossy().into_owned();
    let mut words = vec![program, "load".to_owned(), kind.to_owned()];
    for (name, value) in options {
        words.extend([format!("--{name}"), value]);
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
    let hold = Load::BenchPeer { kind: "hold", connections, body: 128, option: None };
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
}
