//! Ports for servers that cannot take port 0: their address is needed in advance, or stays across a restart.

use std::net::TcpStream;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Below the ports that the kernel gives to outgoing connections and for port 0.
const PORTS: Range<u16> = 12_000..30_000;

/// A port for TCP and UDP that no other test on this machine gets before this process has ended.
#[must_use]
pub fn free_port() -> u16 {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    let first = std::process::id() as usize * 97;
    let next = |_| PORTS.start + ((first + TRIED.fetch_add(1, Ordering::Relaxed)) % PORTS.len()) as u16;
    PORTS.map(next).find(|port| reserve(*port) && !is_in_use(*port)).expect("a free port")
}

/// Takes a name for the port that the kernel releases with this process. The port itself stays unbound.
fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("ringway-test-port-{port}"));
    name.and_then(|name| UnixDatagram::bind_addr(&name)).map(std::mem::forget).is_ok()
}

/// Whether another program has the port. A trial `bind` would occupy the port while another thread starts a process.
fn is_in_use(port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    let has_port = |line: &str| line.split_whitespace().nth(1).is_some_and(|local| local.ends_with(&suffix));
    let mut tables = ["/proc/net/udp", "/proc/net/udp6"].into_iter().flat_map(std::fs::read_to_string);
    tables.any(|table| table.lines().any(has_port)) || TcpStream::connect(("127.0.0.1", port)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn port_is_reserved_once_and_counts_as_used_when_it_is_bound() {
        let [tcp, udp] = [free_port(), free_port()];
        assert!(tcp != udp && !reserve(tcp) && !is_in_use(tcp));
        let _bound =
            (TcpListener::bind(("127.0.0.1", tcp)).unwrap(), UdpSocket::bind(("127.0.0.1", udp)).unwrap());
        assert!(is_in_use(tcp) && is_in_use(udp));
    }
}
