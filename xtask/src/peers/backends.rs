//! The backends behind every proxy. One process serves all those of HTTP.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};

use super::install::Programs;
use super::process::{Machine, ProcessTree};
use crate::run;
use ringway_testkit::ports::free_port;

/// Number of backends behind every proxy.
pub(super) const BACKENDS: usize = 3;
/// Number of backends for the row of health checks.
pub(super) const MANY: usize = 1_000;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The backends' addresses.
pub(super) struct Backends {
    pub(super) plain: [SocketAddr; BACKENDS],
    pub(super) tls: [SocketAddr; BACKENDS],
    pub(super) redis: [SocketAddr; BACKENDS],
    pub(super) grpc: [SocketAddr; BACKENDS],
    pub(super) many: Vec<SocketAddr>,
}

impl Backends {
    /// Chooses free addresses.
    pub(super) fn choose() -> Self {
        let address = |()| SocketAddr::from(([127, 0, 0, 1], free_port()));
        let port = free_port();
        let many =
            (0..MANY).map(|at| SocketAddr::from(([127, 9, (at / 250) as u8, (at % 250 + 1) as u8], port)));
        let [plain, tls, redis, grpc] = [(); 4].map(|()| [(); BACKENDS].map(address));
        Self { plain, tls, redis, grpc, many: many.collect() }
    }

    /// Starts the process on the core of the load. It needs the certificate `ecdsa`. Fails if it does not start.
    pub(super) fn start(&self, machine: &Machine, programs: &Programs) -> Result<ProcessTree> {
        let list = |addresses: &[SocketAddr]| {
            addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
        };
        let plain = list(&[&self.plain[..], &self.many].concat());
        let words = [
            programs.bench_peer.to_string_lossy().into_owned(),
            "backend".to_owned(),
            "--listen".to_owned(),
            plain,
            "--tls-listen".to_owned(),
            list(&self.tls),
            "--certificate".to_owned(),
            machine.dir.join("ecdsa.pem").to_string_lossy().into_owned(),
            "--key".to_owned(),
            machine.dir.join("ecdsa.key").to_string_lossy().into_owned(),
        ];
        let mut process = ProcessTree::start(machine, "backend", machine.pinned(machine.load_core, &words))?;
        // It opens its listeners in this order.
        process.wait_for("listening", START_TIMEOUT, || TcpStream::connect(self.tls[BACKENDS - 1]).ok())?;
        Ok(process)
    }

    /// Starts the gRPC backends on the core of the load. Fails if they do not start.
    pub(super) fn start_grpc(&self, machine: &Machine, programs: &Programs) -> Result<ProcessTree> {
        let (program, addresses) =
            (programs.bench_peer.to_string_lossy(), self.grpc.map(|it| it.to_string()).join(","));
        let words = [&*program, "grpc-backend", "--listen", &addresses].map(str::to_owned);
        let mut process =
            ProcessTree::start(machine, "grpc-backend", machine.pinned(machine.load_core, &words))?;
        process.wait_for("listening", START_TIMEOUT, || TcpStream::connect(self.grpc[BACKENDS - 1]).ok())?;
        Ok(process)
    }

    /// Starts the servers of Redis on the core of the load. Each gets all keys that the load reads, so that every
    /// placement finds them. Fails if a server does not start.
    pub(super) fn start_redis(&self, machine: &Machine) -> Result<Vec<ProcessTree>> {
        const FILL: &str = "for n = 0, 999 do redis.call('SET', 'key-' .. n, string.rep('v', 64)) end";
        let start = |address: &SocketAddr| {
            let port = address.port().to_string();
            let words = ["redis-server", "--bind", "127.0.0.1", "--port", &port, "--save", ""];
            let command = machine.pinned(machine.load_core, &words.map(str::to_owned));
            let mut process = ProcessTree::start(machine, &format!("redis-{port}"), command)?;
            process.wait_for("listening", START_TIMEOUT, || TcpStream::connect(address).ok())?;
            run::capture("redis-cli", &["-e", "-p", &port, "EVAL", FILL, "0"])?;
            Ok(process)
        };
        self.redis.iter().map(start).collect()
    }

    /// Number of requests that the backends have answered, with earlier calls of this function.
    pub(super) fn answered(&self) -> Result<u64> {
        let mut stream = TcpStream::connect(self.plain[0])?;
        stream.set_read_timeout(Some(START_TIMEOUT))?;
        stream.write_all(b"GET /kv/n HTTP/1.1\r\n\r\n")?;
        let mut answer = [0; 1_024];
        let length = stream.read(&mut answer)?;
        let text = String::from_utf8_lossy(&answer[..length]).into_owned();
        let number = text.split_whitespace().last().and_then(|number| number.parse().ok());
        number.with_context(|| format!("not a number of requests: {text}"))
    }
}
