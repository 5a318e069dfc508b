//! Opens the listening sockets: for each address one per worker.
//!
//! SO_REUSEPORT lets the workers share a port, but would also let a second process share it unnoticed. The first socket
//! therefore binds and listens *without* the option, which fails if another process listens on the port. Then the
//! option is set on that socket, and the other sockets join. The port is never free in between, so two starting
//! processes cannot race.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};
use thiserror::Error;

use super::handover;

/// Connections that the kernel queues per socket until they are accepted (capped by `net.core.somaxconn`).
pub(super) const LISTEN_BACKLOG: i32 = 4_096;

/// An address cannot be listened on. The message is one line with the address and the listener's purpose.
#[derive(Debug, Error)]
#[error("cannot listen on {addr} for the {purpose} listener: {}", explain(source))]
pub struct BindError {
    /// The address asked for.
    pub addr: SocketAddr,
    /// The listener's purpose.
    pub purpose: &'static str,
    /// The operating system's error.
    pub source: io::Error,
}

fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "another process listens there".to_owned(),
        io::ErrorKind::AddrNotAvailable => "this machine has no such address".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "not permitted (ports below 1024 need CAP_NET_BIND_SERVICE)".to_owned()
        }
        _ => error.to_string(),
    }
}

/// The sockets of a listener.
#[derive(Debug)]
pub(super) struct Listeners {
    /// The bound addresses.
    pub(super) addresses: Vec<SocketAddr>,
    /// For each worker at least one non-blocking socket per address.
    pub(super) sockets: Vec<Vec<TcpListener>>,
}

/// Opens `workers` sockets on each address; port 0 takes one free port for all workers. A listener with a `name` takes
/// part in the [`handover`].
pub(super) fn bind(
    addresses: &[SocketAddr],
    workers: usize,
    purpose: &'static str,
    name: Option<&str>,
) -> Result<Listeners, BindError> {
    let mut bound = Vec::new();
    let mut sockets: Vec<Vec<TcpListener>> = (0..workers).map(|_| Vec::new()).collect();
    // Before the first address takes its sockets, which may overlap a later address.
    let overlaps = Vec::from_iter(addresses.iter().copied().map(handover::overlaps_inherited));
    for (index, &addr) in addresses.iter().enumerate() {
        let bind_error = |source| BindError { addr, purpose, source };
        let only_v6 = has_ipv4_twin(addr, addresses);
        let name = name.map(|name| handover::name(&format!("{name} {index}"), addr));
        let mut group = Vec::from_iter(name.iter().flat_map(|it| handover::take(it)).map(TcpListener::from));
        while group.len() < workers {
            let socket = match group.first() {
                Some(first) => first.local_addr().and_then(|bound| listen_shared(bound, only_v6)),
                None if overlaps[index] => listen_shared(addr, only_v6),
                None => listen_exclusively(addr, only_v6),
            };
            group.push(socket.map_err(bind_error)?);
        }
        bound.extend(group.first().map(TcpListener::local_addr).transpose().map_err(bind_error)?);
        // The kernel gives connections to every socket, also if the predecessor had more workers.
        for (socket, worker) in group.into_iter().zip((0..workers).cycle()) {
            name.iter().try_for_each(|name| handover::offer(name, &socket)).map_err(bind_error)?;
            sockets[worker].push(socket);
        }
    }
    Ok(Listeners { addresses: bound, sockets })
}

/// Whether `addr` is `[::]`, and another address has the same port on IPv4. Then the socket must be for IPv6 only:
/// `[::]` alone stands for all IPv4 addresses, too.
fn has_ipv4_twin(addr: SocketAddr, addresses: &[SocketAddr]) -> bool {
    addr.ip() == Ipv6Addr::UNSPECIFIED
        && addresses.iter().any(|other| other.is_ipv4() && other.port() == addr.port())
}

/// Checks that a listener could start on all of these addresses at this moment.
///
/// # Errors
/// As the start of the listener.
pub fn check_addresses(addresses: &[SocketAddr], purpose: &'static str) -> Result<(), BindError> {
    let new = Vec::from_iter(addresses.iter().copied().filter(|it| !handover::overlaps_inherited(*it)));
    bind(&new, 1, purpose, None).map(drop)
}

/// Opens the first socket. Fails if another process listens on `addr`; allows sharing afterwards.
fn listen_exclusively(addr: SocketAddr, only_v6: bool) -> io::Result<TcpListener> {
    let socket = open(addr, only_v6)?;
    socket.bind(&addr.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    socket.set_reuse_port(true)?;
    Ok(socket.into())
}

/// Opens a further socket on the address of the first one.
fn listen_shared(addr: SocketAddr, only_v6: bool) -> io::Result<TcpListener> {
    let socket = open(addr, only_v6)?;
    socket.set_reuse_port(true)?;
    socket.bind(&addr.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket.into())
}

fn open(addr: SocketAddr, only_v6: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    if only_v6 {
        socket.set_only_v6(true)?;
    }
    // Connections of an earlier process in TIME_WAIT must not block the port. Another listener on the port still does.
    socket.set_reuse_address(true)?;
    // Accepted connections inherit the option.
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    #[test]
    fn all_workers_share_the_port_chosen_for_port_0() {
        let listeners = bind(&[ANY_PORT, ANY_PORT], 3, "data", None).unwrap();
        let [first, second] = listeners.addresses[..] else { panic!("{listeners:?}") };
        assert!(first.port() != 0 && second.port() != 0 && first != second, "{first} {second}");
        assert_eq!(listeners.sockets.len(), 3);
        for sockets in &listeners.sockets {
            let addresses: Vec<_> = sockets.iter().map(|socket| socket.local_addr().unwrap()).collect();
            assert_eq!(addresses, listeners.addresses);
        }
    }

    #[test]
    fn ipv4_and_ipv6_wildcard_addresses_can_share_a_port() {
        let Ok(free) = TcpListener::bind("[::]:0") else { return };
        let port = free.local_addr().unwrap().port();
        drop(free);
        let addresses = ["0.0.0.0", "[::]"].map(|ip| format!("{ip}:{port}").parse().unwrap());
        for addresses in [addresses, [addresses[1], addresses[0]]] {
            let listeners = bind(&addresses, 2, "data", None).unwrap();
            assert_eq!(listeners.addresses, addresses);
        }
    }

    #[test]
    fn port_in_use_is_refused_even_if_its_owner_set_reuse_port() {
        let first = bind(&[ANY_PORT], 2, "data", None).unwrap();
        let addr = first.addresses[0];
        let error = bind(&[ANY_PORT, addr], 2, "admin", None).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("cannot listen on {addr} for the admin listener: another process listens there")
        );
        check_addresses(&[addr], "data").unwrap_err();
        drop(first);
        check_addresses(&[addr], "data").unwrap();
        bind(&[addr], 2, "admin", None).unwrap();
    }

    #[test]
    fn error_for_a_listen_address_of_another_machine_names_the_address() {
        let error = bind(&["192.0.2.1:80".parse().unwrap()], 1, "data", None).unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot listen on 192.0.2.1:80 for the data listener: this machine has no such address"
        );
    }
}
