//! Binds one port for datagrams and streams, and finds the address to advertise.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use socket2::SockRef;
use tokio::net::{TcpListener, UdpSocket};

use crate::error::StartError;

/// Largest number of attempts to find a port that is free for both UDP and TCP.
const PORT_TRIES_MAX: usize = 16;
/// Receive buffer requested from the system, in bytes: enough for a burst of 1,000 full datagrams. The system
/// may grant less.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// The UDP and the TCP socket of a member, on the same port.
#[derive(Debug)]
pub struct GossipSockets {
    pub(crate) udp: UdpSocket,
    pub(crate) tcp: TcpListener,
    pub(crate) address: SocketAddr,
}

impl GossipSockets {
    /// Uses the [`Self::descriptors`] of another process, or else binds `listen`.
    ///
    /// # Errors
    /// [`StartError::Bind`].
    pub fn open(listen: SocketAddr, inherited: Option<[OwnedFd; 2]>) -> Result<Self, StartError> {
        let Some([udp, tcp]) = inherited else { return bind(listen) };
        let sockets = UdpSocket::from_std(udp.into()).and_then(|udp| {
            Ok(Self { address: udp.local_addr()?, udp, tcp: TcpListener::from_std(tcp.into())? })
        });
        sockets.map_err(|source| StartError::Bind { address: listen, protocol: "UDP", source })
    }

    /// Both sockets.
    #[must_use]
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.udp.as_fd(), self.tcp.as_fd()]
    }
}

/// Binds UDP and TCP on one port; port 0 lets the system choose it.
///
/// Neither socket allows another process to share the port. So a second process on this port fails at once, instead of
/// taking half of the packets.
pub(crate) fn bind(listen: SocketAddr) -> Result<GossipSockets, StartError> {
    let mut tries_left = PORT_TRIES_MAX;
    loop {
        tries_left -= 1;
        match bind_once(listen) {
            Err(StartError::Bind { protocol: "TCP", source, .. })
                if listen.port() == 0 && tries_left > 0 && source.kind() == io::ErrorKind::AddrInUse => {}
            outcome => return outcome,
        }
    }
}

fn bind_once(listen: SocketAddr) -> Result<GossipSockets, StartError> {
    let bind_error = |address, protocol| move |source| StartError::Bind { address, protocol, source };
    let udp = std::net::UdpSocket::bind(listen).map_err(bind_error(listen, "UDP"))?;
    let address = udp.local_addr().map_err(bind_error(listen, "UDP"))?;
    // Failure is harmless: without the larger buffer only bursts are lost, and the default size is enough for small
    // groups.
    let _ = SockRef::from(&udp).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    udp.set_nonblocking(true).map_err(bind_error(address, "UDP"))?;
    let udp = UdpSocket::from_std(udp).map_err(bind_error(address, "UDP"))?;

    let tcp = std::net::TcpListener::bind(address).map_err(bind_error(address, "TCP"))?;
    tcp.set_nonblocking(true).map_err(bind_error(address, "TCP"))?;
    let tcp = TcpListener::from_std(tcp).map_err(bind_error(address, "TCP"))?;
    Ok(GossipSockets { udp, tcp, address })
}

/// The address to advertise when none is configured: the listen address if it is a specific address; else the source
/// address that the system uses towards the first reachable seed; else the source address towards other networks; else
/// loopback.
///
/// Sends no packet.
#[must_use]
pub fn advertise_ip(listen: IpAddr, seeds: &[SocketAddr]) -> IpAddr {
    if !listen.is_unspecified() {
        return listen;
    }
    // Addresses reserved for documentation (RFC 5737, RFC 3849). They only serve to make the system choose a route.
    let external_ip: IpAddr = match listen {
        IpAddr::V4(_) => Ipv4Addr::new(192, 0, 2, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    // An IPv4 socket cannot be reached at an IPv6 address, and `localhost` often has both.
    let reachable = seeds.iter().copied().filter(|seed| listen.is_ipv6() || seed.is_ipv4());
    let targets = reachable.chain([SocketAddr::new(external_ip, 9)]);
    targets.filter_map(source_towards).next().unwrap_or(match listen {
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    })
}

/// The source address that the system would use towards `target`.
fn source_towards(target: SocketAddr) -> Option<IpAddr> {
    let unspecified: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = std::net::UdpSocket::bind((unspecified, 0)).ok()?;
    socket.connect(target).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

/// `address` in the form that a socket bound to `local` needs: an IPv6 socket reaches IPv4 hosts at IPv4-mapped
/// addresses.
pub(crate) fn for_socket(local: SocketAddr, address: SocketAddr) -> SocketAddr {
    match (local, address.ip()) {
        (SocketAddr::V6(_), IpAddr::V4(ip)) => SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()),
        _ => address,
    }
}

/// The address of a packet in the form that members exchange: IPv4 stays IPv4, even on an IPv6 socket.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listen_address_is_advertised_as_the_source_ip_towards_a_seed() {
        let any: IpAddr = Ipv4Addr::UNSPECIFIED.into();
        let loopback: IpAddr = Ipv4Addr::LOCALHOST.into();
        assert_eq!(advertise_ip(any, &[SocketAddr::new(loopback, 7946)]), loopback);
        let own: IpAddr = Ipv4Addr::new(10, 1, 2, 3).into();
        assert_eq!(advertise_ip(own, &[SocketAddr::new(loopback, 7946)]), own);
        assert!(!advertise_ip(any, &[]).is_unspecified());
        let both = [SocketAddr::new(Ipv6Addr::LOCALHOST.into(), 7946), SocketAddr::new(loopback, 7946)];
        assert_eq!(advertise_ip(any, &both), loopback, "a seed of the other family shows no way to us");
    }

    #[test]
    fn ipv4_peer_of_an_ipv6_socket_gets_an_ipv4_mapped_address() {
        let v4: SocketAddr = "10.0.0.1:7946".parse().unwrap();
        let v6: SocketAddr = "[::]:7946".parse().unwrap();
        let mapped = for_socket(v6, v4);
        assert_eq!(mapped, "[::ffff:10.0.0.1]:7946".parse().unwrap());
        assert_eq!(canonical(mapped), v4);
        assert_eq!(for_socket(v4, v4), v4);
    }

    #[tokio::test]
    async fn gossip_listens_on_the_same_port_for_udp_and_tcp() {
        let first = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_eq!(first.tcp.local_addr().unwrap(), first.address);
        assert_eq!(first.udp.local_addr().unwrap(), first.address);
    }

    #[tokio::test]
    async fn gossip_bind_error_names_the_protocol_whose_port_is_in_use() {
        let first = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let error = bind(first.address).unwrap_err().to_string();
        let expected = format!("cannot listen for gossip on {} (UDP): Address already in use", first.address);
        assert!(error.starts_with(&expected), "{error}");
        assert!(!error.contains('\n'), "{error}");

        let GossipSockets { udp, tcp: _tcp, address } = first;
        drop(udp);
        let error = bind(address).unwrap_err().to_string();
        assert!(error.contains("(TCP)"), "the port may be taken for streams only: {error}");
    }
}
