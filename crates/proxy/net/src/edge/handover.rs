//! The listening sockets of a process that can be replaced while it serves.
//!
//! Both processes hold the same sockets for a while, so a connection waits in one queue for either of them. With
//! `SO_REUSEPORT` alone, the kernel would reset the connections in the queues of the old process.
//!
//! Sockets belong to the process, so this state does, too. It has no effect before [`begin`].

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Sockets by name. The names pass between releases, so they must not change.
pub type NamedSockets = BTreeMap<String, Vec<OwnedFd>>;

/// A process's relation to its listening sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The process will not be replaced: it cannot be, or it stops.
    Final,
    /// The process starts, and its predecessor still serves.
    Successor,
    /// The process serves, and can be replaced.
    Owner,
    /// A successor serves, and this process drains.
    Replaced,
}

struct Registry {
    role: Role,
    replaced_at: Option<Instant>,
    /// The predecessor's sockets that no listener has taken.
    inherited: NamedSockets,
    /// Duplicates of the sockets in use.
    offered: NamedSockets,
}

/// Makes this process replaceable. Call this before the first listener opens, with the predecessor's sockets, if any.
pub fn begin(inherited: Option<NamedSockets>) {
    set_role(if inherited.is_some() { Role::Successor } else { Role::Owner });
    registry().inherited = inherited.unwrap_or_default();
}

/// The role of this process.
#[must_use]
pub fn role() -> Role {
    registry().role
}

/// The time since a successor has taken over.
#[must_use]
pub fn replaced_for() -> Option<Duration> {
    registry().replaced_at.map(|at| at.elapsed())
}

/// Whether the sockets, and the files that name them, belong to another process.
#[must_use]
pub fn has_other_owner() -> bool {
    matches!(role(), Role::Successor | Role::Replaced)
}

/// Changes the role, and closes the sockets that the new role does not need. They would keep their ports open.
pub fn set_role(role: Role) {
    let mut registry = registry();
    registry.role = role;
    registry.replaced_at = (role == Role::Replaced).then(Instant::now);
    registry.inherited.clear();
    if role != Role::Owner {
        registry.offered.clear();
    }
}

/// The name of the sockets at a configured address. `listener` tells addresses with port 0 apart.
#[must_use]
pub fn name(listener: &str, address: SocketAddr) -> String {
    if address.port() == 0 { format!("{listener} {address}") } else { address.to_string() }
}

/// Takes the predecessor's sockets with this name.
#[must_use]
pub fn take(name: &str) -> Vec<OwnedFd> {
    registry().inherited.remove(name).unwrap_or_default()
}

/// Keeps a duplicate of a socket for a successor.
///
/// # Errors
/// The process has no free file descriptor.
pub fn offer(name: &str, socket: impl AsFd) -> io::Result<()> {
    let mut registry = registry();
    if registry.role != Role::Final {
        let socket = socket.as_fd().try_clone_to_owned()?;
        registry.offered.entry(name.to_owned()).or_default().push(socket);
    }
    Ok(())
}

/// Takes the predecessor's Unix socket at `path`, or else calls `bind`. Offers the result.
///
/// # Errors
/// Those of `bind` and [`offer`].
pub fn unix_listener<E: From<io::Error>>(
    path: &Path,
    bind: impl FnOnce(&Path) -> Result<UnixListener, E>,
) -> Result<UnixListener, E> {
    let name = format!("unix:{}", path.display());
    let inherited = take(&name).pop().filter(|_| path.exists());
    let listener = inherited.map_or_else(|| bind(path), |socket| Ok(socket.into()))?;
    offer(&name, &listener)?;
    Ok(listener)
}

/// Duplicates of all offered sockets, each with its name.
///
/// # Errors
/// The process has too few free file descriptors.
pub fn offered() -> io::Result<Vec<(String, OwnedFd)>> {
    let registry = registry();
    let all = registry.offered.iter().flat_map(|(name, all)| all.iter().map(move |socket| (name, socket)));
    all.map(|(name, socket)| Ok((name.clone(), socket.try_clone()?))).collect()
}

/// Whether a socket of the predecessor is at `address`, or overlaps it because one of both is a wildcard.
pub(super) fn overlaps_inherited(address: SocketAddr) -> bool {
    registry().inherited.keys().filter_map(|name| name.parse::<SocketAddr>().ok()).any(|old| {
        old == address
            || old.port() == address.port() && (old.ip().is_unspecified() || address.ip().is_unspecified())
    })
}

fn registry() -> MutexGuard<'static, Registry> {
    static REGISTRY: Mutex<Registry> = Mutex::new(Registry {
        role: Role::Final,
        replaced_at: None,
        inherited: BTreeMap::new(),
        offered: BTreeMap::new(),
    });
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}
