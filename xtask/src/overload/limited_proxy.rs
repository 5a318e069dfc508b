//! A proxy with little CPU time in front of a fast backend, beside HAProxy and nginx with the same limit and load.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use super::USUAL_SHARE;
use super::load::{self, CORE_OF_CLIENTS, LIMITED_CORE, Report, highest_of, rising_rates};
use crate::cpu_limit::CpuLimit;
use crate::loopback_cluster::{ADMIN, DATA, host};
use crate::processes::{LoggedProcess, new_dir};
use crate::{proxies, run, tools};

/// The name of this part of the run.
pub(super) const NAME: &str = "limited proxy";
const OVERLOAD_FACTORS: [f64; 3] = [1.5, 2.0, 4.0];
/// The proxies get the CPU time that ringway uses at this rate. The search for the highest rate begins here, too.
const FIRST_RATE: f64 = 1_000.0;
/// That of Docker and Kubernetes.
const CPU_PERIOD: Duration = Duration::from_millis(100);
/// The positions of the loopback addresses.
const BACKEND: usize = 0;
const PROXY: usize = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    Ringway,
    HaProxy,
    Nginx,
}

/// The backend, and what each proxy in front of it needs.
struct Site<'a> {
    dir: PathBuf,
    ringway: &'a Path,
    has_tls: bool,
    _backend: LoggedProcess,
}

/// Measures each row, and returns the problems.
pub(super) fn measure(ringway: &Path) -> Result<Vec<String>> {
    proxies::nginx()?;
    proxies::haproxy()?;
    tools::install_missing(&[("openssl", &["version"], &["openssl"])])?;
    let mut problems = Vec::new();
    for has_tls in [false, true] {
        let name = if has_tls { format!("{NAME} with TLS") } else { NAME.to_owned() };
        println!("{name}");
        let found = measure_rows(&Site::start(ringway, has_tls)?)?;
        problems.extend(found.iter().map(|problem| format!("{name}: {problem}")));
    }
    Ok(problems)
}

fn measure_rows(site: &Site<'_>) -> Result<Vec<String>> {
    let proxy = [site.start_proxy(Program::Ringway)?];
    let cpu_percent =
        load::cpu_percent_during(&proxy, || site.load("no limit", FIRST_RATE, "--duration 4s"))?;
    let limit = CpuLimit::new("overload-proxy", cpu_percent, CPU_PERIOD)?;
    limit.add(&proxy[0])?;
    // Few connections are opened once, so the search finds the rate of requests, and not that of handshakes.
    let search = |rate| site.load("search", rate, "--connections 64 --warmup 1s --duration 3s");
    let highest = highest_of(&rising_rates(FIRST_RATE, search)?);
    println!("  the highest rate is {highest:.0}/s with {cpu_percent} % of a core");
    let mut problems = Vec::new();
    let errors = site.load_after_peak(highest)?.errors;
    if errors > 0.0 {
        problems.push(format!("{errors} requests of the usual load failed 2 s after the overload"));
    }
    drop(proxy);
    for factor in OVERLOAD_FACTORS {
        let served_by = |program: Program| -> Result<f64> {
            let proxy = site.start_proxy(program)?;
            limit.add(&proxy)?;
            Ok(site.load(&format!("{program:?}"), factor * highest, "--duration 20s")?.served)
        };
        let served = served_by(Program::Ringway)?;
        let of_better_peer = served_by(Program::HaProxy)?.max(served_by(Program::Nginx)?);
        println!("  at {factor} times, ringway serves {:.0} % of its highest rate", 100.0 * served / highest);
        if served < of_better_peer {
            problems.push(format!(
                "at {factor} times, {served:.0}/s are served, and {of_better_peer:.0}/s by a peer"
            ));
        }
    }
    Ok(problems)
}

impl<'a> Site<'a> {
    fn start(ringway: &'a Path, has_tls: bool) -> Result<Self> {
        let dir = new_dir("overload/proxy")?;
        make_certificate(&dir)?;
        let server = format!("server {{ listen {}:{DATA} backlog=4096; return 200 hello; }}", host(BACKEND));
        let backend = start_nginx(&dir, "backend", CORE_OF_CLIENTS, &server)?;
        Ok(Self { dir, ringway, has_tls, _backend: listening(backend, BACKEND)? })
    }

    /// Each proxy has one worker, and keeps its connections to the backend.
    fn start_proxy(&self, program: Program) -> Result<LoggedProcess> {
        let listen = format!("{}:{DATA}", host(PROXY));
        let backend = format!("{}:{DATA}", host(BACKEND));
        let with_tls = |text: &'static str| if self.has_tls { text } else { "" };
        let process = match program {
            Program::Ringway => {
                let tls = with_tls("tls: [{ certificate: site.pem, key: site.key }]\n");
                let file = format!(
                    "listen: {{ data: {listen}, admin: {}:{ADMIN} }}\nedge: {{ workers: 1 }}\n{tls}\
                     pools: {{ a: [\"{backend}\"] }}\nroutes: [{{ pool: a }}]\n",
                    host(PROXY)
                );
                start(&self.dir, "ringway", LIMITED_CORE, &[&self.ringway.to_string_lossy(), "proxy"], &file)
            }
            Program::HaProxy => {
                let tls = with_tls(" ssl crt both.pem");
                let file = format!(
                    "global\n nbthread 1\n maxconn 9000\ndefaults\n mode http\n timeout connect 5s\n timeout client 50s\n \
                     timeout server 50s\nlisten site\n bind {listen}{tls}\n server a {backend}\n"
                );
                start(&self.dir, "haproxy", LIMITED_CORE, &["haproxy", "-f"], &file)
            }
            Program::Nginx => {
                let tls = with_tls(" ssl; ssl_certificate site.pem; ssl_certificate_key site.key");
                let servers = format!(
                    "upstream a {{ server {backend}; keepalive 128; }} server {{ listen {listen}{tls}; \
                     location / {{ proxy_pass http://a; proxy_http_version 1.1; proxy_set_header Connection \"\"; }} }}"
                );
                start_nginx(&self.dir, "nginx", LIMITED_CORE, &servers)
            }
        };
        listening(process?, PROXY)
    }

    /// Sends reads whose clients wait for 2 s.
    fn load(&self, what: &str, rate: f64, flags: &str) -> Result<Report> {
        let scheme = if self.has_tls { "https" } else { "http" };
        let target = format!("{scheme}://{}:{DATA}", host(PROXY));
        let certificate = self.dir.join("site.pem").display().to_string();
        let mut flags = Vec::from_iter(flags.split(' ').chain(["--read-ratio", "1", "--timeout", "2s"]));
        if self.has_tls {
            flags.extend(["--ca", &certificate]);
        }
        load::run(self.ringway, what, &target, rate, &flags)
    }

    /// The usual load, from 2 s after a peak of four times the highest rate.
    fn load_after_peak(&self, highest: f64) -> Result<Report> {
        let usual = highest * USUAL_SHARE;
        std::thread::scope(|scope| {
            let peak = scope.spawn(|| self.load("peak", 4.0 * highest - usual, "--duration 5s"));
            let report = self.load("recovery", usual, "--warmup 7s --duration 5s");
            peak.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(report)
        })
    }
}

fn start_nginx(dir: &Path, name: &str, core: &str, servers: &str) -> Result<LoggedProcess> {
    let folders =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path temp;"));
    let file = format!(
        "daemon off; master_process off; pid {name}.pid; error_log stderr crit; events {{ worker_connections 19000; }}\n\
         http {{ access_log off; keepalive_requests 1000000; {} {servers} }}\n",
        folders.join(" ")
    );
    start(dir, name, core, &["nginx", "-e", "stderr", "-p", &dir.to_string_lossy(), "-c"], &file)
}

/// Starts a command on a core. Its last argument is a file with this text.
fn start(dir: &Path, name: &str, core: &str, command: &[&str], text: &str) -> Result<LoggedProcess> {
    let file = format!("{name}.conf");
    fs::write(dir.join(&file), text).with_context(|| file.clone())?;
    let args = [&["--nofile=20000", "taskset", "--cpu-list", core], command, &[&file]].concat();
    LoggedProcess::start(dir, name, Path::new("prlimit"), &args)
}

fn listening(mut process: LoggedProcess, position: usize) -> Result<LoggedProcess> {
    process.wait_until("it listens", |_| TcpStream::connect((host(position), DATA)).is_ok())?;
    Ok(process)
}

fn make_certificate(dir: &Path) -> Result<()> {
    let [certificate, key] = ["site.pem", "site.key"].map(|name| dir.join(name).display().to_string());
    let request = format!(
        "req -x509 -nodes -days 30 -subj /CN=site -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 \
         -addext subjectAltName=IP:{} -addext basicConstraints=critical,CA:FALSE",
        host(PROXY)
    );
    let args = Vec::from_iter(request.split(' ').chain(["-keyout", &key, "-out", &certificate]));
    run::capture("openssl", &args)?;
    // HAProxy wants the certificate and the key in one file.
    fs::write(dir.join("both.pem"), [fs::read(certificate)?, fs::read(key)?].concat()).context("both.pem")
}
