//! The load: sends requests for many keys and checks every answer. A wrong answer ends the run.
//!
//! `ringway load` (crates/program/load) is not used here, because this load has to cost less than the fastest proxy
//! that it measures. So it composes its requests beforehand, needs no runtime, and sorts the measured durations at the
//! end.
//!
//! The process that started it controls it by lines, so that only the load itself is measured. It prints `ready` when
//! its connections have carried some requests, and begins when it reads a line. It prints `result` when every answer
//! has arrived, and closes its connections only at the end of stdin.
//!
//! - `closed`: each connection sends its next request as soon as it has the answer to the last one.
//! - `messages`: the same with messages on WebSockets.
//! - `commands`: the same with a pipeline of `GET`s for Redis. The keys `key-0` to `key-999` must have values of 64 bytes.
//! - `rate`: requests are due at fixed times. Latency counts from the time at which a request was due.
//! - `bursts`: all connections send a request at the same time, `--rate` times a second.
//! - `handshakes`: each request has a connection of its own, with a full TLS handshake.
//! - `connections`: the same without TLS. Each request says `Connection: close`, and the server closes first.
//! - `uploads`: like `closed`, with request bodies of 1 MiB.
//! - `hold`: opens connections. At the next line it sends one request on each, and at the line after that one request
//!   on all of them at once, which the backend delays.

mod connection;
mod heads;
mod threads;

use std::io::{BufRead, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use rustls::ClientConfig;

use crate::arguments::Arguments;
use crate::http::{BLOB, Kind, LARGE, OBJECT, SMALL};
use crate::poll::Poll;
use crate::websocket;

use connection::{Connection, PATIENCE};
use heads::{Style, heads};

/// Number of distinct keys.
const KEYS: usize = 1_000;
/// Requests on each connection before the run.
const WARM_UP: usize = 20;
/// The same for bodies of [`BLOB`] bytes.
const BLOB_WARM_UP: usize = 4;
/// Bytes of the reply to a `GET` of Redis.
const REPLY_BYTES: usize = "$64\r\n".len() + 64 + "\r\n".len();
/// Bytes that one read may return.
const CHUNK: usize = 256 << 10;
const TIMER: usize = usize::MAX;

struct Plan {
    target: SocketAddr,
    connections: usize,
    has_websockets: bool,
    /// Number of commands of Redis that are sent together. `None`: the load is HTTP.
    pipeline: Option<usize>,
    tls: Option<Arc<ClientConfig>>,
    kind: Kind,
    style: Style,
    time: Duration,
    /// Requests per second of `rate`, or bursts per second of `bursts`.
    rate: f64,
}

/// When [`Load::rounds`] ends.
#[derive(Clone, Copy)]
enum Until {
    Time(Duration),
    Requests(u64),
}

/// `bench-peer load KIND ...`
pub(crate) fn run(kind: &str, words: &[&str]) -> Result<()> {
    let known = [
        "target",
        "connections",
        "seconds",
        "rate",
        "body",
        "request",
        "response",
        "pipeline",
        "certificate",
    ];
    let arguments = Arguments::read(words, &known)?;
    let certificate: Option<PathBuf> = arguments.optional("certificate")?;
    let plan = Plan {
        target: arguments.required("target")?,
        has_websockets: kind == "messages",
        pipeline: (kind == "commands").then(|| arguments.required("pipeline")).transpose()?,
        connections: arguments.optional("connections")?.unwrap_or(1),
        tls: certificate.as_deref().map(connection::tls).transpose()?,
        kind: response_kind(&arguments)?,
        style: arguments.optional("request")?.unwrap_or(Style::Plain),
        time: Duration::try_from_secs_f64(arguments.required("seconds")?)?,
        rate: arguments.optional("rate")?.unwrap_or(0.0),
    };
    if plan.connections == 0 {
        bail!("--connections 0: it takes one at least");
    }
    match kind {
        "closed" | "messages" | "commands" => Load::open(&plan)?.closed(),
        "rate" => Load::open(&plan)?.rate(),
        "bursts" => Load::open(&plan)?.bursts(),
        "handshakes" => threads::handshakes(&plan),
        "connections" => threads::connections(&plan),
        "uploads" => threads::uploads(&plan),
        "hold" => hold(&plan),
        _ => bail!("there is no load `{kind}`"),
    }
}

/// The response that `--body` and `--response` ask for.
fn response_kind(arguments: &Arguments) -> Result<Kind> {
    let body = arguments.optional("body")?.unwrap_or(SMALL);
    let response: Option<String> = arguments.optional("response")?;
    match (body, response.as_deref()) {
        (SMALL, None) => Ok(Kind::Small),
        (LARGE, None) => Ok(Kind::Large),
        (OBJECT, None) => Ok(Kind::Object),
        (BLOB, None) => Ok(Kind::Blob),
        (BLOB, Some("chunked")) => Ok(Kind::Chunked),
        (SMALL, Some("closing")) => Ok(Kind::Closing),
        (_, None) => bail!("--body {body}: there are {SMALL}, {LARGE}, {OBJECT} and {BLOB}"),
        (_, Some(other)) => {
            bail!("--response {other}: `chunked` has {BLOB} bytes, and `closing` has {SMALL}")
        }
    }
}

/// One plain request for each of [`KEYS`] keys.
fn requests(kind: Kind) -> Vec<Vec<u8>> {
    heads("GET", kind, Style::Plain, "")
}

/// [`KEYS`] pipelines of `GET`s. Each begins with another key.
fn pipelines(commands: usize) -> Vec<Vec<u8>> {
    let get = |number: usize| {
        let key = format!("key-{}", number % KEYS);
        format!("*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len()).into_bytes()
    };
    (0..KEYS).map(|first| (first..first + commands).flat_map(get).collect()).collect()
}

/// Open connections, and the measured durations.
struct Load<'a> {
    plan: &'a Plan,
    poll: Poll,
    connections: Vec<Connection>,
    /// When the request on each connection was sent, or was due.
    since: Vec<Instant>,
    requests: Vec<Vec<u8>>,
    next: usize,
    times: Vec<Duration>,
    chunk: Vec<u8>,
}

impl<'a> Load<'a> {
    fn open(plan: &'a Plan) -> Result<Self> {
        let mut load = Self {
            plan,
            poll: Poll::new()?,
            connections: Vec::new(),
            since: vec![Instant::now(); plan.connections],
            requests: match plan.pipeline {
                Some(commands) => pipelines(commands),
                None if plan.has_websockets => vec![websocket::message()],
                None => heads("GET", plan.kind, plan.style, ""),
            },
            next: 0,
            times: Vec::new(),
            chunk: vec![0; CHUNK],
        };
        for at in 0..plan.connections {
            let mut connection = Connection::open(plan.target, plan.tls.as_ref(), plan.kind.body_bytes())?;
            if plan.has_websockets {
                let path = format!("/kv/{}-key-{at:06}", plan.kind.letter());
                connection.upgrade(&path, websocket::answer(plan.kind).len())?;
            }
            if let Some(commands) = plan.pipeline {
                connection.expect_bytes(commands * REPLY_BYTES);
            }
            connection.unblock()?;
            load.poll.add(&connection.stream, at)?;
            load.connections.push(connection);
        }
        let warm_up = if plan.kind.body_bytes() == BLOB { BLOB_WARM_UP } else { WARM_UP };
        load.rounds(Until::Requests((plan.connections * warm_up) as u64))?;
        load.times = Vec::new();
        Ok(load)
    }

    fn closed(mut self) -> Result<()> {
        say("ready")?;
        hear()?;
        let started = Instant::now();
        self.rounds(Until::Time(self.plan.time))?;
        let took = started.elapsed();
        result(self.times.repeat(self.plan.pipeline.unwrap_or(1)), took)
    }

    /// Keeps one request under way on every connection until the run ends.
    fn rounds(&mut self, until: Until) -> Result<()> {
        let started = Instant::now();
        let mut sent = 0;
        let mut under_way = 0;
        for at in 0..self.connections.len() {
            if matches!(until, Until::Requests(requests) if sent >= requests) {
                break;
            }
            self.send(at, Instant::now())?;
            sent += 1;
            under_way += 1;
        }
        let mut ready = Vec::new();
        while under_way > 0 {
            self.wait(&mut ready)?;
            for &at in &ready {
                if !self.receive(at)? {
                    continue;
                }
                let now = Instant::now();
                self.times.push(now - self.since[at]);
                let goes_on = match until {
                    Until::Time(time) => now - started < time,
                    Until::Requests(requests) => sent < requests,
                };
                if goes_on {
                    self.send(at, now)?;
                    sent += 1;
                } else {
                    under_way -= 1;
                }
            }
        }
        Ok(())
    }

    fn bursts(mut self) -> Result<()> {
        let gap = Duration::try_from_secs_f64(1.0 / self.plan.rate).context("--rate")?;
        say("ready")?;
        hear()?;
        let started = Instant::now();
        let mut due = Duration::ZERO;
        while due < self.plan.time {
            due += gap;
            std::thread::sleep(due.saturating_sub(started.elapsed()));
            self.rounds(Until::Requests(self.connections.len() as u64))?;
        }
        result(self.times, started.elapsed())
    }

    fn rate(mut self) -> Result<()> {
        let gap = Duration::try_from_secs_f64(1.0 / self.plan.rate).context("--rate")?;
        let count = (self.plan.time.as_secs_f64() * self.plan.rate) as u32;
        let timer = timer(gap)?;
        say("ready")?;
        hear()?;
        self.poll.add(&timer, TIMER)?;
        let started = Instant::now();
        let mut idle: Vec<usize> = (0..self.connections.len()).collect();
        let (mut sent, mut answered) = (0, 0);
        let mut ready = Vec::new();
        while answered < count {
            self.wait(&mut ready)?;
            for &at in &ready {
                if at == TIMER {
                    // The number of expirations does not matter, because the clock tells which requests are due.
                    let _ = rustix::io::read(&timer, &mut [0u8; 8]);
                } else if self.receive(at)? {
                    self.times.push(self.since[at].elapsed());
                    idle.push(at);
                    answered += 1;
                }
            }
            let due = (started.elapsed().as_secs_f64() * self.plan.rate) as u32;
            while sent < due.min(count) {
                let Some(at) = idle.pop() else { break };
                self.send(at, started + gap * sent)?;
                sent += 1;
            }
        }
        result(self.times, started.elapsed())
    }

    fn send(&mut self, at: usize, since: Instant) -> Result<()> {
        self.next = (self.next + 1) % self.requests.len();
        self.since[at] = since;
        self.connections[at].send(&self.requests[self.next])
    }

    fn receive(&mut self, at: usize) -> Result<bool> {
        self.connections[at].receive(&mut self.chunk)
    }

    /// Waits until connections have something to read, and stores their numbers in `ready`.
    fn wait(&mut self, ready: &mut Vec<usize>) -> Result<()> {
        self.poll.wait(Some(PATIENCE), ready)?;
        if ready.is_empty() {
            bail!("no answer for {PATIENCE:?}");
        }
        Ok(())
    }
}

/// A timer that expires every `gap`. epoll's own timeout has a resolution of whole milliseconds.
fn timer(gap: Duration) -> Result<impl std::os::fd::AsFd> {
    let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
    let gap = Timespec::try_from(gap).context("--rate")?;
    let timing = Itimerspec { it_interval: gap, it_value: gap };
    rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &timing)?;
    Ok(timer)
}

/// Opens connections, sends one request on each in turn, and then one on all of them at once.
fn hold(plan: &Plan) -> Result<()> {
    let (warm, waits) = (requests(plan.kind), requests(Kind::Waits));
    let mut chunk = vec![0; CHUNK];
    let mut connections = Vec::new();
    for _ in 0..plan.connections {
        let connection = Connection::open(plan.target, plan.tls.as_ref(), plan.kind.body_bytes())?;
        connections.push(connection);
    }
    say("open")?;
    hear()?;
    for (at, connection) in connections.iter_mut().enumerate() {
        connection.send(&warm[at % KEYS])?;
        connection.wait(&mut chunk)?;
    }
    say("ready")?;
    hear()?;
    let started = Instant::now();
    for (at, connection) in connections.iter_mut().enumerate() {
        connection.send(&waits[at % KEYS])?;
    }
    say("sent")?;
    let mut times = Vec::new();
    for connection in &mut connections {
        connection.wait(&mut chunk)?;
        times.push(started.elapsed());
    }
    result(times, started.elapsed())
}

/// Prints the result, and waits until the connections may close.
fn result(mut times: Vec<Duration>, took: Duration) -> Result<()> {
    times.sort_unstable();
    say(&format!(
        "result requests={} seconds={:.6} p50_ns={} p99_ns={}",
        times.len(),
        took.as_secs_f64(),
        quantile(&times, 500).as_nanos(),
        quantile(&times, 990).as_nanos(),
    ))?;
    hear()
}

/// The duration that this many thousandths of all durations, which are sorted, do not exceed.
fn quantile(times: &[Duration], thousandths: usize) -> Duration {
    let rank = (times.len() * thousandths).div_ceil(1_000);
    times.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

fn say(line: &str) -> Result<()> {
    let mut stdout = std::io::stdout().lock();
    writeln!(stdout, "{line}")?;
    Ok(stdout.flush()?)
}

/// Waits for a line or the end of stdin.
fn hear() -> Result<()> {
    std::io::stdin().lock().read_line(&mut String::new())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_of_sorted_durations_is_exact() {
        let times: Vec<Duration> = (1..=1_000).map(Duration::from_micros).collect();
        for (thousandths, micros) in [(500, 500), (990, 990), (1_000, 1_000)] {
            assert_eq!(quantile(&times, thousandths), Duration::from_micros(micros));
        }
        assert_eq!(quantile(&[], 500), Duration::ZERO);
    }
}
