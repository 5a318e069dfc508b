//! Ring names: the text that a ring hashes for a server, taken from the other proxy's configuration.

use std::net::SocketAddr;

use thiserror::Error;

use super::points::{nginx_socket_path, number_at_end};
use crate::ids::NodeId;
use crate::membership::Membership;
use crate::settings::ProxyRing;

/// Longest ring name, enough for a host name and a port.
pub const RING_NAME_BYTES_MAX: usize = 260;
/// HAProxy's largest server id.
const HAPROXY_ID_MAX: u32 = i32::MAX as u32;
/// memcached's port, which twemproxy omits from a server's name.
const MEMCACHED_PORT: u16 = 11_211;

/// Why a text cannot be the ring name of a server.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RingNameError {
    /// The text is empty, too long, or has characters that no configuration allows.
    #[error("a ring name is 1 to {RING_NAME_BYTES_MAX} bytes without blanks and control characters")]
    NotAName,
    /// HAProxy hashes numbers only.
    #[error(
        "HAProxy's ring hashes the server's `id`, a number from 1 to {HAPROXY_ID_MAX}; without an `id` it is the \
         server's position in the backend, from 1"
    )]
    NotANumber,
    /// Two servers have the same points, so one of the two would be primary of nothing.
    #[error("{first} and {second} have the same ring name `{name}`: {second} would be primary of nothing")]
    Repeated {
        /// The node that would be the primary for both servers.
        first: NodeId,
        /// The node that would be primary of nothing.
        second: NodeId,
        /// The ring name that the two servers share.
        name: String,
    },
}

impl ProxyRing {
    /// The text that the proxy hashes for a server at this address, unless the proxy's configuration sets another text.
    /// `None` for HAProxy, which hashes a number: the number at the end of the node's id.
    #[must_use]
    pub fn default_name(self, address: SocketAddr) -> Option<String> {
        match self {
            Self::HaProxy => None,
            Self::Ketama if address.port() == MEMCACHED_PORT => Some(address.ip().to_string()),
            Self::Nginx | Self::Ketama | Self::Envoy => Some(address.to_string()),
        }
    }

    /// Checks a configured ring name.
    ///
    /// # Errors
    /// The rule that the name breaks.
    pub fn check_name(self, name: &str) -> Result<(), RingNameError> {
        let is_plain = !name.chars().any(|c| c.is_whitespace() || c.is_control());
        if name.is_empty() || name.len() > RING_NAME_BYTES_MAX || !is_plain {
            return Err(RingNameError::NotAName);
        }
        let is_id = name.bytes().all(|byte| byte.is_ascii_digit())
            && name.parse().is_ok_and(|id| (1..=HAPROXY_ID_MAX).contains(&id));
        if self == Self::HaProxy && !is_id {
            return Err(RingNameError::NotANumber);
        }
        Ok(())
    }

    /// The part of a ring name that is hashed: the number for HAProxy, the path of `unix:/path` for nginx, else all of
    /// it. Servers whose hashed parts are equal have the same points.
    #[must_use]
    pub fn hashed_part(self, name: &str) -> String {
        match self {
            Self::HaProxy => number_at_end(name).to_string(),
            Self::Nginx => nginx_socket_path(name).unwrap_or(name).to_owned(),
            Self::Ketama | Self::Envoy => name.to_owned(),
        }
    }

    /// Checks that all nodes have different points.
    ///
    /// # Errors
    /// Names two nodes that have the same points.
    pub fn check_distinct(self, membership: &Membership) -> Result<(), RingNameError> {
        let hashed = |node| self.hashed_part(membership.ring_name(node));
        let mut names: Vec<(String, &NodeId)> =
            membership.nodes().iter().map(|node| (hashed(node), &node.id)).collect();
        names.sort_unstable();
        match names.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(RingNameError::Repeated {
                first: pair[0].1.clone(),
                second: pair[1].1.clone(),
                name: pair[0].0.clone(),
            }),
            None => Ok(()),
        }
    }
}
