//! Measures a table of a million rows, beside HAProxy's `map_str`: `cargo xtask long tables`.
//!
//! Both proxies stand in front of the same server, one after the other, and get the same requests. Meanwhile 1,000 rows
//! change in ten steps: in ten new files for ringway, and by HAProxy's runtime commands.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::processes::{LoggedProcess, new_dir, now, sleep};
use crate::profiles::RELEASE;
use crate::{proxies, run};

const ROWS: usize = 1_000_000;
const POOLS: usize = 120;
const CHANGES: usize = 10;
const ROWS_PER_CHANGE: usize = 100;
/// Time between two changes. A changed file is in use after 3 s at the latest.
const CHANGE_PAUSE: Duration = Duration::from_secs(3);
const REQUEST_PAUSE: Duration = Duration::from_millis(1);
/// Bounds for ringway.
const READY_MAX: Duration = Duration::from_secs(1);
const MEMORY_MAX: u64 = 60 << 20;
const REQUEST_MAX: Duration = Duration::from_millis(5);

const PROXIES: [&str; 2] = ["haproxy", "ringway"];

/// What is measured of one proxy.
#[derive(Debug, Default)]
struct Figures {
    /// Time from the start until the last row is found.
    ready: Duration,
    /// Memory beyond that of a table with ten rows, in bytes.
    memory: u64,
    /// Slowest first request to a pool. ringway starts an idle pool with its first request.
    slowest_first: Duration,
    /// Slowest request while nothing changes, and while rows change.
    slowest: [Duration; 2],
}

/// Prints the figures of both proxies. Fails if ringway exceeds one of its bounds.
pub(crate) fn run() -> Result<()> {
    proxies::haproxy()?;
    run::check("cargo", &["build", "--profile", RELEASE, "--locked", "--package", "ringway"])?;
    let server = start_server()?;
    println!(
        "| {ROWS} rows | ready after | memory | first request to a pool | slowest request | while rows change |\n\
         |---|---|---|---|---|---|"
    );
    let mut of_ringway = Figures::default();
    for proxy in PROXIES {
        let figures = measure(proxy, server)?;
        let Figures { ready, memory, slowest_first: first, slowest: [quiet, changing] } = &figures;
        let memory = memory >> 20;
        println!("| {proxy} | {ready:.1?} | {memory} MiB | {first:.1?} | {quiet:.1?} | {changing:.1?} |");
        of_ringway = figures;
    }
    let Figures { ready, memory, slowest: [_, changing], .. } = of_ringway;
    ensure!(ready < READY_MAX, "the table is ready after {ready:?}, and not within {READY_MAX:?}");
    ensure!(memory < MEMORY_MAX, "the table takes {memory} bytes, and not at most {MEMORY_MAX}");
    ensure!(changing < REQUEST_MAX, "a request took {changing:?}, and not less than {REQUEST_MAX:?}");
    Ok(())
}

fn measure(proxy: &str, server: SocketAddr) -> Result<Figures> {
    let dir = new_dir(&format!("tables-{proxy}"))?;
    let (small, _) = start(proxy, &dir, server, 10)?;
    let few = resident_bytes(small.id())?;
    drop(small);
    let (process, ready) = start(proxy, &dir, server, ROWS)?;
    let memory = resident_bytes(process.id())?.saturating_sub(few);
    let slowest_first = slowest_first_request(proxy)?;
    if proxy == "ringway" {
        // Writing a file takes a core for a while, and that is not the proxy's cost.
        for step in 1..=CHANGES {
            write_to_disk(&dir.join(format!("table-{step}")), &rows(ROWS, step, ','))?;
        }
    }
    let quiet = slowest_request(proxy, || {
        sleep(CHANGE_PAUSE * CHANGES as u32 / 2);
        Ok(())
    })?;
    let changing = slowest_request(proxy, || {
        for step in 1..=CHANGES {
            change(proxy, &dir, step)?;
            sleep(CHANGE_PAUSE);
        }
        Ok(())
    })?;
    Ok(Figures { ready, memory, slowest_first, slowest: [quiet, changing] })
}

/// Writes a file, so that the system has nothing left to write during a measurement.
fn write_to_disk(path: &Path, text: &str) -> Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(text.as_bytes())?;
    Ok(file.sync_all()?)
}

fn host(row: usize) -> String {
    format!("shop-{row:07}.example.com")
}

/// The rows after a number of changes.
fn rows(count: usize, changes: usize, separator: char) -> String {
    (0..count).fold(String::with_capacity(count * 36), |mut text, row| {
        let pool = (row + usize::from(row < changes * ROWS_PER_CHANGE)) % POOLS;
        let _ = writeln!(text, "{}{separator}pod-{pool}", host(row));
        text
    })
}

/// Starts a proxy, and waits until it finds the last row.
fn start(proxy: &str, dir: &Path, server: SocketAddr, count: usize) -> Result<(LoggedProcess, Duration)> {
    let separator = if proxy == "haproxy" { ' ' } else { ',' };
    write_to_disk(&dir.join("table"), &rows(count, 0, separator))?;
    let pools =
        |line: fn(usize, SocketAddr) -> String| (0..POOLS).map(|n| line(n, server)).collect::<String>();
    let address = address(proxy);
    let (config, program, args): (_, _, &[&str]) = if proxy == "haproxy" {
        let backends = pools(|n, server| format!("backend pod-{n}\n  server a {server}\n"));
        let config = format!(
            "global\n  stats socket unix@admin.sock level admin\ndefaults\n  mode http\n  timeout connect 1s\n  timeout client \
             30s\n  timeout server 30s\nfrontend clients\n  bind {address}\n  use_backend %[req.hdr(host),map_str(table)]\n\
             {backends}"
        );
        (config, "haproxy".into(), &["-db", "-f", "config"])
    } else {
        let pools = pools(|n, server| format!("  pod-{n}: [\"{server}\"]\n"));
        let config = format!(
            "listen: {{ data: \"{address}\", admin: \"127.0.0.1:0\" }}\ntables: {{ hosts: {{ file: table }} }}\nroutes: [ {{ \
             key: {{ host: true }}, table: hosts }} ]\npools:\n{pools}"
        );
        (config, run::target_dir().join(RELEASE).join("ringway"), &["proxy", "config"])
    };
    fs::write(dir.join("config"), config)?;
    let started = now();
    let mut process = LoggedProcess::start(dir, proxy, &program, args)?;
    process.wait_until("the last row is found", |_| {
        TcpStream::connect(address).is_ok_and(|mut stream| ask(&mut stream, count - 1).is_ok())
    })?;
    Ok((process, started.elapsed()))
}

fn address(proxy: &str) -> SocketAddr {
    SocketAddr::from(([127, 0, 7, if proxy == "haproxy" { 41 } else { 42 }], 7_101))
}

/// Resident memory of a process, in bytes.
fn resident_bytes(id: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{id}/status"))?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    Ok(kilobytes.context("no VmRSS")?.parse::<u64>()? << 10)
}

/// Changes [`ROWS_PER_CHANGE`] further rows.
fn change(proxy: &str, dir: &Path, step: usize) -> Result<()> {
    if proxy == "ringway" {
        return fs::rename(dir.join(format!("table-{step}")), dir.join("table")).context("the table");
    }
    for row in (step - 1) * ROWS_PER_CHANGE..step * ROWS_PER_CHANGE {
        let mut socket = UnixStream::connect(dir.join("admin.sock"))?;
        writeln!(socket, "set map table {} pod-{}", host(row), (row + 1) % POOLS)?;
        let mut reply = String::new();
        socket.read_to_string(&mut reply)?;
        ensure!(reply.trim().is_empty(), "HAProxy refuses a change: {reply}");
    }
    Ok(())
}

/// Sends one request to each pool, and returns the longest time that one took.
fn slowest_first_request(proxy: &str) -> Result<Duration> {
    let mut stream = TcpStream::connect(address(proxy))?;
    (0..POOLS).try_fold(Duration::ZERO, |slowest, row| {
        let started = now();
        ask(&mut stream, row)?;
        Ok(slowest.max(started.elapsed()))
    })
}

/// The slowest of the requests that are sent while `meanwhile` runs.
fn slowest_request(proxy: &str, meanwhile: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let requests = scope.spawn(|| -> Result<Duration> {
            let mut stream = TcpStream::connect(address(proxy))?;
            stream.set_nodelay(true)?;
            let mut slowest = Duration::ZERO;
            for number in 0_usize.. {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                let started = now();
                ask(&mut stream, number.wrapping_mul(7_919) % ROWS)?;
                slowest = slowest.max(started.elapsed());
                sleep(REQUEST_PAUSE);
            }
            Ok(slowest)
        });
        let result = meanwhile();
        is_over.store(true, Ordering::Relaxed);
        let slowest = requests.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
        result.and(slowest)
    })
}

/// Sends a request for the host in a row, and reads the response, which has no body.
fn ask(stream: &mut TcpStream, row: usize) -> Result<()> {
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {}\r\n\r\n", host(row)).as_bytes())?;
    let mut response = Vec::new();
    let mut buffer = [0; 1_024];
    while !response.ends_with(b"\r\n\r\n") {
        let read = stream.read(&mut buffer)?;
        ensure!(read > 0, "the proxy closed the connection");
        response.extend_from_slice(&buffer[..read]);
    }
    ensure!(response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
    Ok(())
}

/// Starts a server that answers every request.
fn start_server() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                for line in lines {
                    if line.is_empty()
                        && (&stream).write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").is_err()
                    {
                        return;
                    }
                }
            });
        }
    });
    Ok(address)
}
