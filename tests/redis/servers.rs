//! Starts servers, and proxies in front of them.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::client::RedisClient;
use crate::support::{Client, Process, addr_of, eventually, free_port, ringway, run, run_ok};

/// A server with its own directory. It saves nothing unless it is told to.
pub(crate) struct RedisServer {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
    dir: TempDir,
    is_sentinel: bool,
}

impl RedisServer {
    pub(crate) fn start() -> Self {
        Self::with("")
    }

    /// A server with further lines in its configuration. Lines about `sentinel` make it one.
    pub(crate) fn with(lines: &str) -> Self {
        Self::at(free_port(), lines)
    }

    pub(crate) fn at(port: u16, lines: &str) -> Self {
        let (dir, address) = (tempfile::tempdir().unwrap(), SocketAddr::from(([127, 0, 0, 1], port)));
        let is_sentinel = lines.starts_with("sentinel");
        let storage = if is_sentinel { "" } else { "save \"\"\nrepl-diskless-sync-delay 0\n" };
        let text = format!(
            "bind 127.0.0.1\nport {}\ndir {}\n{storage}{lines}\n",
            address.port(),
            dir.path().display()
        );
        fs::write(dir.path().join("server.conf"), text).unwrap();
        Self { process: spawn(dir.path(), address, is_sentinel), address, dir, is_sentinel }
    }

    pub(crate) fn replica_of(leader: &Self) -> Self {
        let replica = Self::with(&format!("replicaof 127.0.0.1 {}", leader.address.port()));
        eventually("the replica is in step", || {
            leader.client().info("slave0").contains("state=online").then_some(())
        });
        replica
    }

    /// Starts the server again after its end, with what it has saved.
    pub(crate) fn start_again(&mut self) {
        self.process = spawn(self.dir.path(), self.address, self.is_sentinel);
    }

    /// Ends the server, and starts it with a backup of another one.
    pub(crate) fn restore_from(&mut self, other: &Self) {
        assert_eq!(other.client().call("SAVE"), "OK");
        self.process.kill();
        fs::copy(other.dir.path().join("dump.rdb"), self.dir.path().join("dump.rdb")).unwrap();
        self.start_again();
    }

    /// Lets a snapshot fail, after which the server refuses writes.
    pub(crate) fn break_snapshots(&self) {
        fs::create_dir(self.dir.path().join("dump.rdb")).unwrap();
        self.client().call("CONFIG SET save '3600 1'; BGSAVE");
    }

    pub(crate) fn client(&self) -> RedisClient {
        RedisClient::connect(self.address)
    }

    /// Whether the server has functions, which came with Redis 7.
    pub(crate) fn is_modern(&self) -> bool {
        !self.client().info("redis_version").starts_with("6.")
    }
}

fn spawn(dir: &Path, address: SocketAddr, is_sentinel: bool) -> Process {
    let mut command =
        Command::new(std::env::var("RINGWAY_REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned()));
    command.arg(dir.join("server.conf")).args(is_sentinel.then_some("--sentinel"));
    let process = Process::start_without_ready_file(command, dir, "server", &[]);
    eventually("the server accepts connections", || TcpStream::connect(address).ok());
    process
}

pub(crate) fn three_servers() -> [RedisServer; 3] {
    std::array::from_fn(|_| RedisServer::start())
}

/// A file with the pool `main`, whose servers are `r1`, `r2` and so on. `redis` has further settings of the pool's `redis`.
/// `more` has further lines, which are settings of the pool if they are indented by four spaces.
pub(crate) fn config<'s>(
    servers: impl IntoIterator<Item = &'s RedisServer>,
    redis: &str,
    more: &str,
) -> String {
    let list: Vec<String> =
        (1..).zip(servers).map(|(number, server)| format!("r{number}: \"{}\"", server.address)).collect();
    format!(
        "listen: {{ admin: \"127.0.0.1:0\" }}\npools:\n  main:\n    list: {{ {} }}\n    redis: {{ listen: \"127.0.0.1:0\", \
         {redis} }}\n{more}\n",
        list.join(", ")
    )
}

/// Timeouts that a busy machine does not reach.
pub(crate) const PATIENT: &str = "hold: { time: 60s }\nupstream: { total_timeout: 3m, head_timeout: 3m }";
/// Commands for a server that cannot be used fail soon.
pub(crate) const IMPATIENT: &str = "hold: { time: 100ms }";

/// A proxy with one pool of Redis servers.
pub(crate) struct RedisProxy {
    pub(crate) process: Process,
    /// The addresses for clients.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) admin: String,
    pub(crate) dir: TempDir,
}

impl RedisProxy {
    /// Starts a proxy with default settings, and waits until it serves.
    pub(crate) fn in_front_of(servers: &[RedisServer]) -> Self {
        Self::start(&config(servers, "", PATIENT))
    }

    /// Starts a proxy, and waits until it serves.
    pub(crate) fn start(config: &str) -> Self {
        let proxy = Self::start_unready(config);
        proxy.wait_until_serving();
        proxy
    }

    pub(crate) fn start_unready(config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("proxy.yaml"), config).unwrap();
        Self::with_arguments(dir, &["proxy.yaml"])
    }

    pub(crate) fn with_arguments(dir: TempDir, arguments: &[&str]) -> Self {
        let mut command = ringway();
        command.current_dir(dir.path());
        let mut process = Process::start_as(command, dir.path(), "proxy", &[&["proxy"], arguments].concat());
        let ready = process.ready();
        let urls = ready["redis"].as_object().unwrap().values().flat_map(|urls| urls.as_array().unwrap());
        let addresses = urls
            .map(|url| addr_of(&url.as_str().unwrap().replace("rediss", "redis").replace("redis", "http")));
        Self {
            addresses: addresses.collect(),
            admin: ready["admin"].as_str().unwrap().to_owned(),
            process,
            dir,
        }
    }

    pub(crate) fn wait_until_serving(&self) {
        eventually("the proxy serves", || (!self.client().call("PING").contains("not ready")).then_some(()));
    }

    pub(crate) fn client(&self) -> RedisClient {
        RedisClient::connect(self.addresses[0])
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a command of `ringway` at this proxy, and returns its output.
    pub(crate) fn operate(&self, arguments: &[&str]) -> String {
        run_ok(&[arguments, &["--admin", &self.admin]].concat())
    }

    pub(crate) fn reload(&self, config: &str) -> String {
        fs::write(self.file("proxy.yaml"), config).unwrap();
        let output = run(&["reload", "--admin", &self.admin]);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Waits until `ringway status` says this. Returns its output, with single spaces between all words.
    pub(crate) fn wait_for_status(&self, part: &str) -> String {
        let status = || {
            let output = run(&["status", "--admin", &self.admin]).stdout;
            String::from_utf8_lossy(&output).split_whitespace().collect::<Vec<_>>().join(" ")
        };
        eventually(&format!("status says `{part}`"), || Some(status()).filter(|status| status.contains(part)))
            .0
    }

    /// The digest that `ringway status` offers after this text.
    pub(crate) fn offered_digest(&self, part: &str) -> String {
        let status = self.wait_for_status(part);
        let offer = status.split_once(part).unwrap().1.split_once("`ringway commit ").unwrap().1;
        offer.split(['`', ' ']).next().unwrap().to_owned()
    }

    /// Commits the change that `ringway status` offers after this text.
    pub(crate) fn commit_offer(&self, part: &str) {
        self.operate(&["commit", &self.offered_digest(part), "--abandon-keys"]);
    }

    /// Loads a file, and begins the move that `ringway status` then offers.
    pub(crate) fn begin_move(&self, config: &str) {
        self.begin_move_with(config, &[]);
    }

    /// Like [`Self::begin_move`], with further flags.
    pub(crate) fn begin_move_with(&self, config: &str, flags: &[&str]) {
        self.reload(config);
        self.operate(&[&["commit", &self.offered_digest("warning: "), "--move"], flags].concat());
    }

    /// The exit code and the output of `ringway check --servers` for this proxy's file.
    pub(crate) fn check_servers(&self, flags: &[&str]) -> (i32, String) {
        let output =
            run(&[&["check", "--servers", self.file("proxy.yaml").to_str().unwrap()], flags].concat());
        (
            output.status.code().unwrap(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }

    /// Waits until no keys are moving.
    pub(crate) fn finish_move(&self) {
        self.operate(&["status", "--wait"]);
    }

    /// The value of a series, or 0.
    pub(crate) fn metric(&self, series: &str) -> f64 {
        let text = Client::new().get(&format!("{}/metrics", self.admin)).text();
        text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).unwrap_or(0.0)
    }
}

/// The first of the keys `k0`, `k1` and so on that a server has.
pub(crate) fn key_on(server: &RedisServer) -> String {
    let mut client = server.client();
    (0..1_000)
        .map(|number| format!("k{number}"))
        .find(|key| client.call(&format!("EXISTS {key}")) == "1")
        .unwrap()
}
