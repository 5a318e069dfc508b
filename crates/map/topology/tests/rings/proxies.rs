//! The other proxies, each configured with its consistent hash and listening on a socket in a directory.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use ringway_testkit::process::Process;

use super::WEIGHTS;

/// A running proxy. Dropping this value kills it.
pub(crate) struct Running {
    _process: Process,
    socket: PathBuf,
}

impl Running {
    /// Starts a program of this name with a file `config` in the directory of its socket, and waits until it listens.
    fn start(dir: &Path, program: &str, args: &[&str], config: &str) -> Self {
        fs::write(dir.join("config"), config).unwrap();
        let (mut command, socket) = (Command::new(program), dir.join("socket"));
        command.args(args).current_dir(dir);
        let mut process = Process::start(command, dir, "proxy");
        process.wait_until("it listens", |_| UnixStream::connect(&socket).ok());
        Self { _process: process, socket }
    }

    pub(crate) fn connect(&self) -> UnixStream {
        UnixStream::connect(&self.socket).unwrap()
    }
}

/// One line of configuration per server.
fn per_server(addresses: &[SocketAddr], line: impl Fn(usize, SocketAddr, u32) -> String) -> String {
    let servers = addresses.iter().zip(WEIGHTS).enumerate();
    servers.fold(String::new(), |mut lines, (at, (&address, weight))| {
        let _ = writeln!(lines, "{}", line(at, address, weight));
        lines
    })
}

pub(crate) fn nginx(dir: &Path, addresses: &[SocketAddr]) -> (Running, Vec<String>) {
    let servers = per_server(addresses, |_, address, weight| format!("server {address} weight={weight};"));
    let config = format!(
        "daemon off; master_process off; pid pid; error_log stderr;
         events {{ worker_connections 256; }}
         http {{
           access_log off; keepalive_requests 1000000;
           client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4; scgi_temp_path t5;
           upstream servers {{ hash $http_x_key consistent; {servers} keepalive 8; }}
           server {{
             listen unix:socket;
             location / {{ proxy_pass http://servers; proxy_http_version 1.1; proxy_set_header Connection ''; }}
           }}
         }}"
    );
    let prefix = format!("{}/", dir.display());
    let proxy = Running::start(dir, "nginx", &["-p", &prefix, "-e", "stderr", "-c", "config"], &config);
    (proxy, addresses.iter().map(ToString::to_string).collect())
}

pub(crate) fn haproxy(dir: &Path, addresses: &[SocketAddr]) -> (Running, Vec<String>) {
    // Numbers that differ from the positions and are far apart.
    let id = |at: usize| 1 + at * 300;
    let servers = per_server(addresses, |at, address, weight| {
        format!("  server s{at} {address} id {} weight {weight}", id(at))
    });
    let config = format!(
        "global\n  nbthread 1\n\
         defaults\n  mode http\n  timeout connect 1m\n  timeout client 1m\n  timeout server 1m\n\
         frontend f\n  bind unix@socket\n  default_backend b\n\
         backend b\n  balance hdr(X-Key)\n  hash-type consistent\n  http-reuse always\n{servers}"
    );
    let proxy = Running::start(dir, "haproxy", &["-db", "-f", "config"], &config);
    (proxy, (0..addresses.len()).map(|at| id(at).to_string()).collect())
}

pub(crate) fn twemproxy(dir: &Path, addresses: &[SocketAddr]) -> (Running, Vec<String>) {
    // Every other server has a name. The remaining servers are named by their address.
    let name = |at: usize| if at.is_multiple_of(2) { format!("cache_{at}") } else { String::new() };
    let servers =
        per_server(addresses, |at, address, weight| format!("   - {address}:{weight} {}", name(at)));
    let config = format!(
        "pool:\n  listen: {}\n  redis: true\n  hash: fnv1a_64\n  distribution: ketama\n  servers:\n{servers}",
        dir.join("socket").display()
    );
    // twemproxy always opens a port for statistics, and that port must be configured.
    let free = ringway_testkit::ports::free_port().to_string();
    let args = ["-c", "config", "-o", "log", "-a", "127.0.0.1", "-s", &free];
    let proxy = Running::start(dir, "nutcracker", &args, &config);
    let configured_name = |(at, address): (usize, &SocketAddr)| match name(at) {
        name if name.is_empty() => address.to_string(),
        name => name,
    };
    (proxy, addresses.iter().enumerate().map(configured_name).collect())
}

pub(crate) fn envoy(dir: &Path, addresses: &[SocketAddr]) -> (Running, Vec<String>) {
    const TYPES: &str = "type.googleapis.com/envoy.extensions.filters";
    let servers = per_server(addresses, |_, address, weight| {
        let (ip, port) = (address.ip(), address.port());
        format!(
            "        - {{ load_balancing_weight: {weight}, endpoint: {{ address: \
             {{ socket_address: {{ address: {ip}, port_value: {port} }} }} }} }}"
        )
    });
    let config = format!(
        r#"
static_resources:
  listeners:
  - address: {{ pipe: {{ path: socket }} }}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": {TYPES}.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: http
          http_filters:
          - {{ name: router, typed_config: {{ "@type": {TYPES}.http.router.v3.Router }} }}
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:
              - match: {{ prefix: / }}
                route: {{ cluster: servers, hash_policy: [{{ header: {{ header_name: x-key }} }}] }}
  clusters:
  - name: servers
    lb_policy: RING_HASH
    load_assignment:
      cluster_name: servers
      endpoints:
      - lb_endpoints:
{servers}"#
    );
    fs::write(dir.join("config.yaml"), &config).unwrap();
    let args = ["-c", "config.yaml", "--concurrency", "1", "--disable-hot-restart", "--log-level", "error"];
    let proxy = Running::start(dir, "envoy", &args, &config);
    (proxy, addresses.iter().map(ToString::to_string).collect())
}
