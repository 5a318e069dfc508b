//! Connections that the proxy gave up while a server owed replies to writes.
//!
//! The proxy resets such a connection. But the reset may be lost, and the server or a relay may hold bytes that it has not
//! processed yet. An old write could then overwrite a later one. So every other connection to that server sends
//! `CLIENT KILL` ahead of its next command, and the server executes both in this order.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringway_resp::reply::Reply;
use ringway_resp::write;

use crate::facts::ServerFacts;

/// Largest number of remembered connections. Only those to processes that never return stay for long.
const CONNECTIONS_MAX: usize = 4_096;

/// The abandoned connections of all workers of a pool, numbered from 1.
#[derive(Debug, Default)]
pub struct AbandonedConnections {
    last_number: AtomicU64,
    open: Mutex<VecDeque<Abandoned>>,
}

#[derive(Debug)]
struct Abandoned {
    number: u64,
    server: Process,
    kill: KillCommand,
}

/// A server's process, which keeps its connections when it gets another address. A server without a `run_id` is known by
/// its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process(String);

impl Process {
    pub(super) fn of(server: &ServerFacts) -> Self {
        Self(if server.process.is_empty() { server.address.to_string() } else { server.process.clone() })
    }
}

/// The command that ends one connection at its server.
///
/// A server that restarts gives out the same ids again. With the client's address beside the id, the command matches no
/// other client, so it is safe to send at any time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KillCommand(pub(crate) Vec<u8>);

impl KillCommand {
    /// From the connection's reply to `CLIENT INFO`. `None` if the server has refused that command.
    pub(super) fn from_client_info(reply: Reply<'_>) -> Option<Self> {
        Self::from_line(str::from_utf8(reply.text().filter(|_| !reply.is_error())?).ok()?)
    }

    /// From a line of `CLIENT LIST`.
    pub(crate) fn from_line(line: &str) -> Option<Self> {
        let field = |name| line.split_whitespace().find_map(|field| field.strip_prefix(name));
        Some(Self(write::command(["CLIENT", "KILL", "ID", field("id=")?, "ADDR", field("addr=")?])))
    }
}

impl AbandonedConnections {
    /// Call this before the clients of the connection get their errors.
    pub fn add(&self, server: Process, kill: KillCommand) {
        let mut open = self.lock();
        if open.len() == CONNECTIONS_MAX {
            open.pop_front();
        }
        let number = self.last_number.fetch_add(1, Ordering::Release) + 1;
        open.push_back(Abandoned { number, server, kill });
    }

    #[inline]
    pub(super) fn last_number(&self) -> u64 {
        self.last_number.load(Ordering::Acquire)
    }

    /// The commands for a server's connections with a number above `after`, and the last number of all.
    pub(super) fn kills(&self, server: &Process, after: u64) -> (Vec<KillCommand>, u64) {
        let open = self.lock();
        let of_server = open.iter().filter(|one| one.server == *server && one.number > after);
        (of_server.map(|one| one.kill.clone()).collect(), self.last_number())
    }

    /// The server has answered the commands for its connections up to this number.
    pub(super) fn forget(&self, server: &Process, through: u64) {
        self.lock().retain(|one| one.server != *server || one.number > through);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Abandoned>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kill(id: usize) -> KillCommand {
        KillCommand(write::command(["CLIENT", "KILL", "ID", &id.to_string(), "ADDR", "[::1]:5"]))
    }

    #[test]
    fn kill_command_names_id_and_address_in_both_protocol_versions() {
        for reply in ["$31\r\nid=7 addr=[::1]:5 laddr=[::1]:6\r\n", "=21\r\ntxt:id=7 addr=[::1]:5\r\n"] {
            assert_eq!(KillCommand::from_client_info(Reply(reply.as_bytes())), Some(kill(7)), "{reply}");
        }
        assert_eq!(KillCommand::from_client_info(Reply(b"-NOPERM id=7 addr=x\r\n")), None);
    }

    #[test]
    fn connection_is_remembered_until_its_own_server_has_answered_the_kill() {
        let (abandoned, [one, other]) =
            (AbandonedConnections::default(), &["one", "other"].map(|id| Process(id.to_owned())));
        abandoned.add(one.clone(), kill(1));
        abandoned.add(other.clone(), kill(2));
        assert_eq!(abandoned.kills(one, 0), (vec![kill(1)], 2));
        abandoned.add(one.clone(), kill(3));
        assert_eq!(abandoned.kills(one, 2), (vec![kill(3)], 3));
        abandoned.forget(one, 2);
        assert_eq!([one, other].map(|server| abandoned.kills(server, 0).0), [[kill(3)], [kill(2)]]);
        (0..CONNECTIONS_MAX).for_each(|id| abandoned.add(other.clone(), kill(id)));
        assert_eq!(abandoned.kills(one, 0).0, [], "the oldest are dropped at the limit");
    }
}
