//! gRPC and HTTP/2 to backends.

#![expect(clippy::unwrap_used, reason = "a panic names the line that failed")]

mod calls;
mod faults;
pub(crate) mod peers;
mod rooms;

use tempfile::TempDir;

use self::peers::{Channel, GrpcServer};
use crate::support::plain::{Proxy, with_file};
use crate::support::{Client, eventually, run};

const HTTP2: &str = "upstream: { protocol: http2, connect_timeout: 1m }";
const BY_ROOM: &str = "routes: [{ name: rooms, key: { header: x-room }, without_key: any }]";

fn list(servers: &[GrpcServer]) -> String {
    let entries: Vec<_> = servers.iter().map(|it| format!("{}: '{}'", it.name, it.address)).collect();
    format!("list: {{ {} }}", entries.join(", "))
}

/// A proxy, and a client's connection to it.
struct Front {
    proxy: Proxy,
    channel: Channel,
    _dir: TempDir,
}

impl Front {
    fn of(servers: &[GrpcServer]) -> Self {
        Self::with_file(&format!("backends: {{ failover: true, {} }}\n{HTTP2}\n{BY_ROOM}\n", list(servers)))
    }

    fn with_file(text: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let proxy = with_file(dir.path(), text);
        Self { channel: Channel::open(&proxy.url).unwrap(), proxy, _dir: dir }
    }

    /// The sum of the series whose lines have all these parts.
    fn metric(&self, parts: &[&str]) -> u64 {
        let text = Client::new().get(&format!("{}/metrics", self.proxy.admin)).text();
        let lines = text
            .lines()
            .filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    /// Repeats `act` until `ringway status` says this.
    fn wait_for_status(&self, part: &str, act: impl Fn()) {
        eventually(&format!("status says `{part}`"), || {
            act();
            let output = run(&["status", "--admin", &self.proxy.admin]).stdout;
            Vec::from_iter(String::from_utf8_lossy(&output).split_whitespace())
                .join(" ")
                .contains(part)
                .then_some(())
        });
    }
}
