//! The addresses that this member advertises to the others, and their update when a host name resolves to another
//! address.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ringway_control::{MemberAddresses, NodeRecord};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::bind::advertise_ip;
use crate::lookup::lookup;
use crate::seeds::resolve_once;

/// Time between two lookups of the host name.
const LOOKUP_PERIOD: Duration = Duration::from_secs(10);

/// The addresses on which this process listens.
#[derive(Debug, Clone)]
pub(crate) struct Listeners {
    pub(crate) gossip: SocketAddr,
    pub(crate) record: Option<NodeRecord>,
    pub(crate) admin: Option<SocketAddr>,
}

impl Listeners {
    /// The addresses that this member sends to the other members if they reach this machine at `advertised`.
    ///
    /// `advertised` replaces the address of every listener that listens on the same address as gossip, or on all
    /// addresses. A listener on any other address belongs to another network, so its address is advertised unchanged.
    pub(crate) fn addresses_at(&self, advertised: IpAddr) -> MemberAddresses {
        let advertised_address = |listener: SocketAddr| {
            let is_shared = listener.ip().is_unspecified() || listener.ip() == self.gossip.ip();
            SocketAddr::new(if is_shared { advertised } else { listener.ip() }, listener.port())
        };
        let record = self.record.clone();
        MemberAddresses {
            gossip: advertised_address(self.gossip),
            record: record.map(|record| NodeRecord {
                data: advertised_address(record.data),
                peer: record.peer.map(advertised_address),
                ..record
            }),
            admin: self.admin.map(advertised_address),
        }
    }
}

/// The IP address that this member advertises at its start.
///
/// `configured` is an IP address or a host name. The name of a container that is just starting may not resolve yet.
/// That does not prevent the start: the address is then determined as if none were configured, and corrected once the
/// name resolves.
pub(crate) async fn initial_ip(configured: Option<&str>, listen: IpAddr, seeds: &[String]) -> IpAddr {
    if let Some(host) = configured {
        match resolve(host, listen).await {
            Ok(addresses) if !addresses.is_empty() => return addresses[0],
            outcome => {
                let error = outcome.err().unwrap_or_else(|| "it has no address".to_owned());
                tracing::warn!(
                    name = host,
                    error,
                    "listen.advertise does not resolve yet; until it does, this member advertises the address from \
                     which it reaches the other members"
                );
            }
        }
    }
    if !listen.is_unspecified() {
        return listen.to_canonical();
    }
    advertise_ip(listen, &resolve_once(seeds).await).to_canonical()
}

/// Resolves a host name repeatedly. If the host name no longer resolves to the advertised address, sends the new
/// addresses to the driver, which advertises them.
pub(crate) async fn follow_host_name(
    host: String,
    listeners: Listeners,
    mut advertised: IpAddr,
    address_updates: mpsc::Sender<MemberAddresses>,
) {
    if host.parse::<IpAddr>().is_ok() {
        return;
    }
    loop {
        sleep(LOOKUP_PERIOD).await;
        // A failed lookup does not mean that the address has changed.
        let Ok(addresses) = resolve(&host, listeners.gossip.ip()).await else { continue };
        let Some(first) = addresses.first().filter(|_| !addresses.contains(&advertised)) else { continue };
        advertised = *first;
        tracing::info!(name = host, address = %advertised, "listen.advertise resolves to a new address");
        if address_updates.send(listeners.addresses_at(advertised)).await.is_err() {
            return;
        }
    }
}

/// The addresses of a host at which a listener on `listen` can be reached.
async fn resolve(host: &str, listen: IpAddr) -> Result<Vec<IpAddr>, String> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![ip.to_canonical()]);
    }
    let found = lookup(format!("{host}:0")).await.map_err(|error| error.to_string())?;
    let found = found.into_iter().map(|address| address.ip().to_canonical());
    // An IPv4 socket cannot be reached at an IPv6 address, and `localhost` often has both.
    Ok(found.filter(|ip| !ip.is_unspecified() && (listen.is_ipv6() || ip.is_ipv4())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners(gossip: &str, admin: &str) -> Listeners {
        Listeners { gossip: gossip.parse().unwrap(), record: None, admin: Some(admin.parse().unwrap()) }
    }

    #[test]
    fn admin_listener_on_the_gossip_ip_is_advertised_with_the_public_ip_of_gossip() {
        let outer: IpAddr = "203.0.113.7".parse().unwrap();
        let advertised_addresses = |gossip, admin| {
            let MemberAddresses { gossip, admin, .. } = listeners(gossip, admin).addresses_at(outer);
            (gossip.to_string(), admin.unwrap().to_string())
        };
        let both = ("203.0.113.7:7946".to_owned(), "203.0.113.7:8081".to_owned());
        assert_eq!(advertised_addresses("10.0.0.5:7946", "10.0.0.5:8081"), both, "1:1 NAT");
        assert_eq!(advertised_addresses("0.0.0.0:7946", "0.0.0.0:8081"), both);
        let own = "127.0.0.1:8081".to_owned();
        let advertised = advertised_addresses("10.0.0.5:7946", "127.0.0.1:8081");
        assert_eq!(advertised, (both.0, own), "a listener on another network");
    }

    #[tokio::test]
    async fn unresolvable_advertised_name_falls_back_to_the_listen_address() {
        let listen: IpAddr = "127.0.0.9".parse().unwrap();
        let loopback: IpAddr = "127.0.0.1".parse().unwrap();
        assert_eq!(initial_ip(Some("localhost"), listen, &[]).await, loopback);
        assert_eq!(initial_ip(Some("10.0.0.7"), listen, &[]).await, "10.0.0.7".parse::<IpAddr>().unwrap());
        assert_eq!(initial_ip(Some("no name at all"), listen, &[]).await, listen);
        assert_eq!(initial_ip(None, listen, &[]).await, listen);
    }
}
