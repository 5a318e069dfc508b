//! The client as `allow` and `deny` see it.

use ipnet::IpNet;
use ringway_http::client::Client;

/// What `allow` and `deny` judge. A sample that names no client is tried with both extremes.
#[derive(Clone, Copy)]
pub(crate) enum ClientAddress<'a> {
    Of(&'a Client),
    PassingEveryList,
    PassingNoList,
}

impl ClientAddress<'_> {
    /// Whether the client is in one network of each list of `allow`, and in none of `deny`. An unknown client passes no
    /// `allow`.
    pub(super) fn passes(self, allow: &[Vec<IpNet>], deny: &[IpNet]) -> bool {
        let client = match self {
            Self::Of(client) => client,
            Self::PassingEveryList => return true,
            Self::PassingNoList => return allow.is_empty() && deny.is_empty(),
        };
        let has_client =
            |networks: &[IpNet]| networks.iter().any(|network| network.contains(&client.address));
        !has_client(deny) && allow.iter().all(|list| client.is_known && has_client(list))
    }
}
