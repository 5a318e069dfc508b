//! A backend as it is listed, with a host name or an IP address.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::str::FromStr;

use ringway_control::backends::Backend;
use ringway_control::backends::SourceFacts;
use ringway_control::backends::names::node_id;
use ringway_member::lookup::refuse_octal;
use ringway_topology::{NodeId, Weight, ZoneName};

/// A backend in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedBackend {
    /// The backend's id, which determines the backend's place in the placement.
    pub id: NodeId,
    /// The address that gets requests.
    pub address: BackendAddress,
    /// The DNS name that resolved to `address`, if `address` is an IP address. Several backends may share the name.
    pub host: Option<String>,
    /// The weight, which sets the backend's share of the keys.
    pub weight: Weight,
    /// The failure zone.
    pub zone: Option<ZoneName>,
    /// Whether the backend's keys go to the other backends.
    pub drain: bool,
    /// Labels, such as the ring name.
    pub metadata: BTreeMap<String, String>,
    /// What the source knows about the backend.
    pub facts: SourceFacts,
}

impl ListedBackend {
    /// A backend of weight 1 in no zone.
    #[must_use]
    pub fn new(id: NodeId, address: BackendAddress) -> Self {
        Self {
            id,
            address,
            host: None,
            weight: Weight::ONE,
            zone: None,
            drain: false,
            metadata: BTreeMap::new(),
            facts: SourceFacts::default(),
        }
    }

    /// A backend that has no name of its own, so its keys belong to its address.
    ///
    /// # Errors
    /// No id can be made of the address.
    pub fn named_by_address(address: BackendAddress) -> Result<Self, String> {
        Ok(Self::new(node_id(&address.to_string())?, address))
    }

    pub(crate) fn backend_at(&self, address: SocketAddr) -> Backend {
        let host = match &self.address {
            BackendAddress::Host(host, _) => Some(host.clone()),
            BackendAddress::Ip(_) => self.host.clone(),
        };
        Backend {
            id: self.id.clone(),
            address,
            host,
            weight: self.weight,
            zone: self.zone.clone(),
            drain: self.drain,
            metadata: self.metadata.clone(),
            facts: self.facts.clone(),
        }
    }
}

impl From<Backend> for ListedBackend {
    fn from(Backend { id, address, host, weight, zone, drain, metadata, facts }: Backend) -> Self {
        Self { id, address: BackendAddress::Ip(address), host, weight, zone, drain, metadata, facts }
    }
}

/// The address of a backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendAddress {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A host name and a port.
    Host(String, u16),
}

impl FromStr for BackendAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 {
                Err("port 0 cannot be connected to")
            } else {
                Ok(Self::Ip(address))
            };
        }
        let (host, port) = text.rsplit_once(':').ok_or("the port is missing")?;
        let port =
            port.parse().ok().filter(|port| *port != 0).ok_or("its port is not a number from 1 to 65535")?;
        let is_valid_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
        let is_name = !host.is_empty() && host.len() <= 253 && host.bytes().all(is_valid_byte);
        refuse_octal(text)?;
        if is_name {
            Ok(Self::Host(host.to_owned(), port))
        } else if host.parse::<Ipv6Addr>().is_ok() {
            Err("an IPv6 address is written in brackets, and its port after them: `[::1]:8080`")
        } else {
            Err("its host is no name and no IP address")
        }
    }
}

impl fmt::Display for BackendAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => write!(f, "{address}"),
            Self::Host(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// The pairs of backends of which the first has the address of the second in the form `[::ffff:10.0.0.1]:80`. Both stay
/// in use, because keys would move without one of them.
pub fn ipv4_twins<'b>(
    backends: impl Iterator<Item = (SocketAddr, &'b NodeId)>,
) -> Vec<(&'b NodeId, &'b NodeId)> {
    let ids: BTreeMap<_, _> = backends.collect();
    let twin = |address: &SocketAddr| {
        let canonical = SocketAddr::new(address.ip().to_canonical(), address.port());
        ids.get(&canonical).filter(|_| canonical.ip() != address.ip())
    };
    ids.iter().filter_map(|(address, id)| Some((*id, *twin(address)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_ip_address_is_refused_only_if_it_would_lead_to_another_host() {
        for (text, is_refused) in [
            ("10.0.0.010:80", true),
            ("010.0.0.1:80", true),
            ("10.000.000.007:80", false),
            ("010.example:80", false),
        ] {
            assert_eq!(text.parse::<BackendAddress>().is_err(), is_refused, "{text}");
        }
    }

    #[test]
    fn backend_address_is_a_host_or_ip_with_a_port() {
        let read = |text: &str| text.parse::<BackendAddress>().map(|address| address.to_string());
        for good in ["127.0.0.1:3001", "[::1]:80", "web-1.example:8080", "localhost:3001", "my_app:80"] {
            assert_eq!(read(good), Ok(good.to_owned()));
        }
        for bad in
            ["web-1", "web-1:", "web-1:0", "127.0.0.1:0", ":80", "http://web:80", "web:99999", "a b:80"]
        {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
