//! Whether a backend's address is that of one of the process's own listeners.

use std::net::SocketAddr;

/// Whether a connection to `address` certainly reaches one of these listeners. A listener on all addresses also has those
/// of the machine's network, which are not known here.
#[must_use]
pub fn is_own_address(listeners: &[SocketAddr], address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    listeners.iter().filter(|listener| listener.port() == address.port()).any(|listener| {
        let has_loopback = listener.ip().is_unspecified() && listener.is_ipv4() == ip.is_ipv4();
        listener.ip().to_canonical() == ip || (has_loopback && ip.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_has_the_port_and_the_ip_or_the_loopback_of_a_listener() {
        for (listener, address, expected) in [
            ("10.0.0.1:80", "10.0.0.1:80", true),
            ("10.0.0.1:80", "[::ffff:10.0.0.1]:80", true),
            ("0.0.0.0:80", "127.0.0.2:80", true),
            ("[::]:80", "[::1]:80", true),
            ("10.0.0.1:80", "10.0.0.1:81", false),
            ("10.0.0.1:80", "127.0.0.1:80", false),
            ("127.0.0.1:80", "127.0.0.2:80", false),
            ("0.0.0.0:80", "10.0.0.2:80", false),
            ("0.0.0.0:80", "[::1]:80", false),
        ] {
            let is_own = is_own_address(&[listener.parse().unwrap()], address.parse().unwrap());
            assert_eq!(is_own, expected, "{address} at {listener}");
        }
    }
}
