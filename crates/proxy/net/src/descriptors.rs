//! Reserves file descriptors, so that client connections cannot use up all of them.
//!
//! Every connection takes one of the file descriptors that the process may have. If clients took the last one, health
//! probes, other members and the store could open none. So new client connections are closed when few descriptors are
//! left, and new connections to nodes when even fewer are left.

use std::cell::Cell;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::time::Instant;

/// Maximum number of descriptors that are reserved for uses other than client connections and connections to nodes for
/// requests.
const RESERVE_MAX: u64 = 1_024;
/// How long a thread uses one reading of the limit, which `prlimit` can change at any time.
const READING_AGE_MAX: Duration = Duration::from_millis(10);

/// The lowest descriptor numbers at which new sockets are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorLimits {
    client_limit: u64,
    node_limit: u64,
}

impl DescriptorLimits {
    /// The limits for the process's current `RLIMIT_NOFILE`.
    pub fn of_process() -> Self {
        Self::of(getrlimit(Resource::Nofile).current)
    }

    /// [`Self::of_process`] without a system call for each connection of a busy worker.
    pub(crate) fn recent() -> Self {
        thread_local!(static READING: Cell<Option<(DescriptorLimits, Instant)>> = const { Cell::new(None) });
        let now = Instant::now();
        let valid = READING.get().filter(|(_, expiry)| now < *expiry);
        let reading = valid.unwrap_or_else(|| (Self::of_process(), now + READING_AGE_MAX));
        READING.set(Some(reading));
        reading.0
    }

    fn of(limit: Option<u64>) -> Self {
        let limit = limit.unwrap_or(u64::MAX);
        let reserve = (limit / 8).min(RESERVE_MAX);
        Self { client_limit: limit - 2 * reserve, node_limit: limit - reserve }
    }

    /// How many pipes the process may have. They take at most a sixteenth of the clients' descriptors.
    pub(crate) fn pipes_max(self) -> u64 {
        self.client_limit / 32
    }

    /// Whether a client's new connection is to be closed.
    pub(crate) fn is_exhausted_for_client(self, socket: &impl AsFd) -> bool {
        number(socket) >= self.client_limit
    }

    /// Whether a new connection to a node is to be closed.
    pub(crate) fn is_exhausted_for_node(self, socket: &impl AsFd) -> bool {
        number(socket) >= self.node_limit
    }

    /// Whether a connection is to be closed after its health check. Clients keep three quarters of their descriptors.
    pub fn is_exhausted_for_idle_check(self, socket: &impl AsFd) -> bool {
        number(socket) >= self.client_limit / 4
    }
}

/// A descriptor's number. At least this many other descriptors are open, because the system assigns the lowest free
/// number.
fn number(socket: &impl AsFd) -> u64 {
    u64::try_from(socket.as_fd().as_raw_fd()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_connections_cannot_use_up_the_file_descriptors_for_nodes() {
        let of = |limit| DescriptorLimits::of(Some(limit));
        assert_eq!(of(1_024), DescriptorLimits { client_limit: 768, node_limit: 896 });
        assert_eq!(
            of(1 << 20),
            DescriptorLimits { client_limit: (1 << 20) - 2_048, node_limit: (1 << 20) - 1_024 }
        );
        assert_eq!(DescriptorLimits::of(None).node_limit, u64::MAX - RESERVE_MAX);

        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = number(&socket);
        let few = DescriptorLimits { client_limit: at, node_limit: at + 1 };
        assert!(few.is_exhausted_for_client(&socket) && !few.is_exhausted_for_node(&socket));
        let for_check =
            |client_limit| DescriptorLimits { client_limit, ..few }.is_exhausted_for_idle_check(&socket);
        assert!(for_check(4 * at) && !for_check(4 * at + 4));
    }
}
