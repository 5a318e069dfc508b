//! The servers that are compared, and what their processes have used.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::debian_unstable::{self, Suite};
use crate::loopback_cluster::{DATA, host, member_file, name, settle};
use crate::processes::{LoggedProcess, metrics, sum_of};
use crate::run;

pub(super) const MEMBERS: usize = 3;
const ETCD_CLIENT_PORT: u16 = 7105;
const ETCD_PEER_PORT: u16 = 7106;
const NGINX_PORT: u16 = 7107;
const BACKEND_PORT: u16 = 7108;
/// The unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Running processes. Dropping this kills them.
pub(super) struct Servers {
    /// The address for clients.
    pub(super) target: String,
    pub(super) processes: Vec<LoggedProcess>,
}

/// Three nodes, and then a proxy. `proxy_settings` are further lines of its file.
pub(super) fn start_ringway(dir: &Path, program: &Path, proxy_settings: &str) -> Result<Servers> {
    let start = |member: usize| {
        let (command, settings) = if member < MEMBERS { ("kv", "") } else { ("proxy", proxy_settings) };
        let file = format!("{}.yaml", name(member));
        fs::write(dir.join(&file), member_file(member, MEMBERS, None) + settings)?;
        LoggedProcess::start(dir, &name(member), program, &[command, &file])
    };
    let processes = (0..=MEMBERS).map(start).collect::<Result<_>>()?;
    settle(program, MEMBERS + 1)?;
    Ok(Servers { target: format!("{}:{DATA}", host(MEMBERS)), processes })
}

/// The requests go to the leader, which saves etcd the forwarding.
pub(super) fn start_etcd(dir: &Path, etcd: &Path) -> Result<Servers> {
    let peer_url = |member| format!("http://{}:{ETCD_PEER_PORT}", host(member));
    let cluster: Vec<_> =
        (0..MEMBERS).map(|member| format!("{}={}", name(member), peer_url(member))).collect();
    let start = |member: usize| {
        let client_url = format!("http://{}:{ETCD_CLIENT_PORT}", host(member));
        let flags = [
            format!("--name={}", name(member)),
            format!("--initial-cluster={}", cluster.join(",")),
            format!("--listen-peer-urls={}", peer_url(member)),
            format!("--initial-advertise-peer-urls={}", peer_url(member)),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--quota-backend-bytes={}", 8_u64 << 30),
            "--log-level=error".to_owned(),
        ];
        LoggedProcess::start(dir, &name(member), etcd, &flags.each_ref().map(String::as_str))
    };
    let mut members: Vec<_> = (0..MEMBERS).map(start).collect::<Result<_>>()?;
    members[0].wait_until("etcd has a leader", |_| etcd_leader().is_some())?;
    let leader = etcd_leader().context("etcd has lost its leader")?;
    Ok(Servers { target: format!("{}:{ETCD_CLIENT_PORT}", host(leader)), processes: members })
}

fn etcd_leader() -> Option<usize> {
    (0..MEMBERS).find(|member| {
        let scrape = metrics((&host(*member), ETCD_CLIENT_PORT)).unwrap_or_default();
        sum_of(&scrape, "etcd_server_is_leader ") > 0.0
    })
}

/// The backends of the row `h1-128` of `cargo xtask peers`, and then nginx in one process.
pub(super) fn start_nginx(dir: &Path, bench_peer: &Path) -> Result<Servers> {
    let backends: Vec<_> = (0..MEMBERS).map(|member| format!("{}:{BACKEND_PORT}", host(member))).collect();
    let backend =
        LoggedProcess::start(dir, "backend", bench_peer, &["backend", "--listen", &backends.join(",")])?;
    let target = format!("{}:{NGINX_PORT}", host(MEMBERS));
    let servers: String = backends.iter().map(|address| format!("server {address}; ")).collect();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|kind| format!("{kind}_temp_path {kind};")).join(" ");
    let settings = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
             access_log off; keepalive_requests 1000000000; {temporary}
             upstream nodes {{ hash $uri consistent; {servers} keepalive 384; keepalive_requests 1000000000; }}
             server {{ listen {target}; location /kv/ {{ proxy_pass http://nodes; }} }}
         }}"
    );
    fs::write(dir.join("nginx.conf"), settings)?;
    let command = debian_unstable::server("nginx", Suite::Sid)?;
    let (loader, words) = command.split_first().context("a command has a program")?;
    let mut words = Vec::from_iter(words.iter().map(String::as_str));
    words.extend(["-p", ".", "-e", "stderr", "-c", "nginx.conf"]);
    let mut nginx = LoggedProcess::start(dir, "nginx", Path::new(loader), &words)?;
    nginx.wait_until("nginx listens", |_| std::net::TcpStream::connect(&target).is_ok())?;
    Ok(Servers { target, processes: vec![backend, nginx] })
}

/// Keeps all threads of these processes on one core.
pub(super) fn pin(processes: &[LoggedProcess], core: usize) -> Result<()> {
    for process in processes {
        let core = core.to_string();
        let id = process.id().to_string();
        run::capture("taskset", &["--all-tasks", "--cpu-list", "--pid", &core, &id])?;
    }
    Ok(())
}

/// The CPU time of these processes so far, in the kernel and outside it.
pub(super) fn cpu_seconds(processes: &[LoggedProcess]) -> Result<f64> {
    let mut ticks = 0.0;
    for process in processes {
        let stat = fs::read_to_string(proc_file(process, "stat"))?;
        let (_, fields) = stat.rsplit_once(')').context("a process has a name")?;
        // `utime` and `stime`, the fields 14 and 15 in proc(5).
        for field in fields.split_whitespace().skip(11).take(2) {
            ticks += field.parse::<f64>()?;
        }
    }
    Ok(ticks / TICKS_PER_SECOND)
}

/// The bytes that these processes have sent to the disk so far, in whole pages.
pub(super) fn written_bytes(processes: &[LoggedProcess]) -> Result<f64> {
    let counts = processes.iter().map(|process| fs::read_to_string(proc_file(process, "io")));
    Ok(sum_of(&counts.collect::<Result<String, _>>()?, "write_bytes: "))
}

fn proc_file(process: &LoggedProcess, file: &str) -> PathBuf {
    format!("/proc/{}/{file}", process.id()).into()
}
