//! Which addresses of a record a proxy may connect to.
//!
//! The list grants access, and the record only places keys. Each backup of a server contains the record, with the
//! addresses of the pool that the backup came from.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Where the address of a watched server comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The list names the address, or has named it since this process started.
    List,
    /// Only the record names the address, and the record describes the listed servers.
    Record,
    /// Only the record names the address, and the record may describe another installation. The address is not used.
    UnconfirmedRecord,
}

/// A function that tells the origin of each address in a record. `recorded` has the record's members. `listed` has each
/// listed server with each address that the list, `replicas` or a sentinel names for it.
pub(super) fn origins(
    recorded: &BTreeMap<String, SocketAddr>,
    listed: &[(&str, SocketAddr)],
) -> impl Fn(&SocketAddr) -> Origin + use<> {
    let listed_addresses: BTreeSet<SocketAddr> = listed.iter().map(|(_, address)| *address).collect();
    let matches = || listed.iter().filter(|(name, address)| recorded.get(*name) == Some(address));
    // A loopback address leads to another server on each machine, so its match proves nothing about other machines.
    let is_loopback = |address: &SocketAddr| address.ip().to_canonical().is_loopback();
    let (has_match, has_remote_match) =
        (matches().next().is_some(), matches().any(|(_, address)| !is_loopback(address)));
    move |address| {
        let is_confirmed =
            listed_addresses.contains(address) || has_remote_match || (has_match && is_loopback(address));
        if is_confirmed { Origin::Record } else { Origin::UnconfirmedRecord }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names of the recorded servers that may be used. Both texts are like `r1=10.0.0.1 r2=10.0.0.2`.
    fn confirmed(recorded: &str, listed: &str) -> String {
        fn parse(text: &str) -> Vec<(&str, SocketAddr)> {
            let pairs = text.split(' ').map(|pair| pair.split_once('=').unwrap());
            pairs.map(|(name, ip)| (name, SocketAddr::new(ip.parse().unwrap(), 6379))).collect()
        }
        let recorded = parse(recorded).into_iter().map(|(name, at)| (name.to_owned(), at)).collect();
        let origin = origins(&recorded, &parse(listed));
        let confirmed = recorded.iter().filter(|(_, address)| origin(address) == Origin::Record);
        confirmed.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn recorded_addresses_need_a_listed_server_with_its_recorded_name_and_address() {
        let recorded = "r1=10.0.0.1 r2=10.0.0.2";
        assert_eq!(confirmed(recorded, "r1=10.0.0.1"), "r1 r2");
        assert_eq!(
            confirmed(recorded, "r1=10.0.9.1 r1=10.0.0.1"),
            "r1 r2",
            "the address of a replica counts"
        );
        assert_eq!(confirmed(recorded, "test=10.0.9.1"), "");
        assert_eq!(confirmed(recorded, "r1=10.0.9.1"), "");
        assert_eq!(confirmed(recorded, "test=10.0.0.1"), "r1", "the list names this address itself");
    }

    #[test]
    fn matching_loopback_address_confirms_no_address_of_another_machine() {
        assert_eq!(confirmed("r1=127.0.0.1 r2=10.0.0.2 r3=127.0.0.3", "r1=127.0.0.1"), "r1 r3");
    }
}
