//! Chooses among the addresses of a host. A host can have several: a machine with two networks, or `localhost`, whose
//! server may listen on `127.0.0.1` or on `::1` only.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ringway_member::lookup::lookup;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::resolver::{Addresses, LookupError, Resolver, has_route};

/// Longest time for a connection. An address that needs longer counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Largest number of addresses of one host that are tried.
const ADDRESSES_MAX: usize = 16;
/// Time after which the next address is tried, too (RFC 8305).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// The addresses of a host that accept connections, in the order of [`Resolver::addresses`]. If the host has only one
/// address, or if none accepts a connection, the result is that of [`Resolver::addresses`].
pub(crate) async fn reachable_addresses(
    resolver: &Resolver,
    host: &str,
    port: u16,
) -> Result<Addresses, LookupError> {
    let Addresses { addresses, ttl } = resolver.addresses(host).await?;
    if addresses.len() == 1 {
        return Ok(Addresses { addresses, ttl });
    }
    let accepting = accepting(&addresses, port).await;
    Ok(Addresses { addresses: if accepting.is_empty() { addresses } else { accepting }, ttl })
}

/// The addresses that accept a connection.
async fn accepting(addresses: &[IpAddr], port: u16) -> Vec<IpAddr> {
    let connect = |address: IpAddr| async move {
        let connection = timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await;
        matches!(connection, Ok(Ok(_))).then_some(address)
    };
    let attempts: Vec<_> =
        addresses.iter().take(ADDRESSES_MAX).map(|address| tokio::spawn(connect(*address))).collect();
    let mut accepting = Vec::new();
    for attempt in attempts {
        accepting.extend(attempt.await.ok().flatten());
    }
    accepting
}

/// The addresses of one family: IPv4, or IPv6 if the host has no IPv4 address or this machine reaches none.
pub(crate) fn one_family(mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    let is_reached = |is_family: fn(&IpAddr) -> bool| {
        addresses.iter().find(|address| is_family(address)).is_some_and(|address| has_route(*address))
    };
    let has_ipv4 = addresses.iter().any(IpAddr::is_ipv4);
    let is_ipv6_only = !has_ipv4 || (!is_reached(IpAddr::is_ipv4) && is_reached(IpAddr::is_ipv6));
    addresses.retain(|address| address.is_ipv6() == is_ipv6_only);
    addresses
}

/// Connects to the first address of `HOST:PORT` that accepts a connection. If an address does not answer soon, the next
/// one is tried at the same time. `connect_timeout` limits the time after the lookup of the name.
pub async fn connect(authority: &str, connect_timeout: Duration) -> io::Result<TcpStream> {
    let addresses = lookup(authority.to_owned()).await?;
    let seconds = connect_timeout.as_secs();
    let no_answer =
        move || io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {seconds} s"));
    timeout(connect_timeout, connect_any(addresses)).await.unwrap_or_else(|_| Err(no_answer()))
}

async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    let mut failure = None;
    let mut untried = addresses.into_iter().take(ADDRESSES_MAX);
    loop {
        let next = untried.next();
        let is_last = next.is_none();
        attempts.extend(next.map(TcpStream::connect));
        let finished = if is_last {
            attempts.join_next().await
        } else {
            // Without an answer in time, the attempt goes on beside the next one.
            let Ok(finished) = timeout(NEXT_ADDRESS_DELAY, attempts.join_next()).await else { continue };
            finished
        };
        match finished {
            Some(Ok(Ok(stream))) => return Ok(stream),
            Some(Ok(Err(error))) => failure = failure.or(Some(error)),
            Some(Err(error)) => failure = failure.or(Some(error.into())),
            None if is_last => {
                return Err(failure.unwrap_or_else(|| io::Error::other("the name has no address")));
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn ips(addresses: &[&str]) -> Vec<IpAddr> {
        addresses.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn address_that_accepts_connections_is_found_among_several() {
        let server = TcpListener::bind("127.0.0.92:0").await.unwrap();
        let port = server.local_addr().unwrap().port();
        let both = ips(&["127.0.0.91", "127.0.0.92"]);
        assert_eq!(accepting(&both, port).await, ips(&["127.0.0.92"]));
        let addresses = both.iter().map(|ip| SocketAddr::new(*ip, port)).collect::<Vec<_>>();
        let stream = connect_any(addresses.clone()).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
        drop(server);
        assert!(accepting(&both, port).await.is_empty());
        assert_eq!(connect_any(addresses).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn ipv6_loopback_is_used_if_only_it_accepts_connections() {
        let Ok(server) = TcpListener::bind("[::1]:0").await else { return };
        let port = server.local_addr().unwrap().port();
        assert_eq!(accepting(&ips(&["127.0.0.1", "::1"]), port).await, ips(&["::1"]));
    }

    #[test]
    fn only_ipv4_addresses_of_a_host_are_used_if_there_is_a_route_to_them() {
        assert_eq!(one_family(ips(&["::1", "127.0.0.1", "127.0.0.2"])), ips(&["127.0.0.1", "127.0.0.2"]));
        assert_eq!(one_family(ips(&["::1"])), ips(&["::1"]));
        // No machine has a route to this address, as to all IPv4 addresses of a machine with only IPv6.
        let has_ipv6 = has_route(ips(&["::1"])[0]);
        let expected = if has_ipv6 { ips(&["::1"]) } else { ips(&["255.255.255.255"]) };
        assert_eq!(one_family(ips(&["255.255.255.255", "::1"])), expected);
    }
}
