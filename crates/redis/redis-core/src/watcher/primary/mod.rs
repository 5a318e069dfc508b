//! Finds the primary among the addresses of one server. The primary changes only forward, and silence is no reason for a
//! change: a former primary acknowledges writes and then loses them.
//!
//! | file | task |
//! |---|---|
//! | `sentinels`, `epochs` | asks all sentinels; decides by their epochs |
//! | `replicas`, `succession` | without sentinels, asks every address; decides by their replication ids |

mod epochs;
mod replicas;
mod sentinels;
mod succession;

use std::net::SocketAddr;
use std::time::Duration;

use ringway_control::backends::Backend;

use self::replicas::ReplicaWatch;
use self::sentinels::SentinelWatch;
use crate::probe::{Endpoint, Io};
use crate::settings::Settings;

/// Time between the starts of two rounds. It is short, because a former primary loses the writes that it takes.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// How the primary of a server is found, and what has been learnt that way.
pub(crate) enum PrimaryWatch {
    /// The server has one address.
    Listed,
    Replicas(ReplicaWatch),
    Sentinels(SentinelWatch),
}

/// The rhythm in which all addresses are asked. A reply that is late counts in a later round.
#[derive(Default)]
struct Rounds {
    next_at: Duration,
    is_open: bool,
}

impl Rounds {
    /// Whether the open round ends now. The first round waits for every result, and later ones for the next round at most.
    fn ends(&mut self, io: &mut Io, has_all_replies: bool, has_first_results: bool) -> bool {
        let ends = self.is_open && (has_all_replies || (has_first_results && io.is_due(self.next_at)));
        self.is_open &= !ends;
        ends
    }

    fn begins(&mut self, io: &mut Io) -> bool {
        let begins = !self.is_open && io.is_due(self.next_at);
        if begins {
            *self = Self { next_at: io.now + ROUND_INTERVAL, is_open: true };
            io.is_due(self.next_at);
        }
        begins
    }
}

impl PrimaryWatch {
    /// The listed address of a server with replicas, and theirs.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.replicas().into_iter().flat_map(ReplicaWatch::addresses)
    }

    fn replicas(&self) -> Option<&ReplicaWatch> {
        if let Self::Replicas(watch) = self { Some(watch) } else { None }
    }

    /// The addresses that call themselves a primary, and get no commands.
    pub(crate) fn unused_primaries(&self) -> &[SocketAddr] {
        self.replicas().map_or(&[], |watch| &watch.unused_primaries)
    }

    /// Makes one of [`Self::unused_primaries`] the primary.
    pub(crate) fn accept(&mut self, address: SocketAddr) {
        if let Self::Replicas(watch) = self {
            watch.accept(address);
        }
    }

    /// What the last round has seen at an address: its process, and whether that is a primary.
    pub(super) fn sighting(&self, address: SocketAddr) -> Option<(&str, bool)> {
        self.replicas()?.sighting(address)
    }

    /// Why the sentinels do not confirm the primary in use.
    pub(crate) fn sentinel_problem(&self) -> Option<&str> {
        if let Self::Sentinels(watch) = self { watch.problem.as_deref() } else { None }
    }

    /// The address of the primary, which may be down. `None` while there is no news. `in_use` is the primary that has
    /// responded last. It stays when a reload adds replicas or sentinels, until these prove another one.
    pub(super) fn find(
        &mut self,
        io: &mut Io,
        listed: &Backend,
        in_use: Option<&Endpoint>,
        settings: &Settings,
    ) -> Option<Result<Endpoint, String>> {
        match (&*self, !settings.sentinels.is_empty(), settings.replicas.contains_key(&listed.id)) {
            (Self::Sentinels(_), true, _) | (Self::Replicas(_), false, true) => {}
            (_, true, _) => *self = Self::Sentinels(SentinelWatch::default()),
            (_, false, true) => {
                let mut watch = ReplicaWatch::default();
                in_use.into_iter().for_each(|primary| watch.accept(primary.address));
                *self = Self::Replicas(watch);
            }
            // A server that leaves the list loses its `replicas`, and must not return to a former primary.
            (Self::Replicas(watch), false, false) if watch.has_primary_other_than(listed.address) => {}
            (_, false, false) => *self = Self::Listed,
        }
        match self {
            Self::Listed => Some(Ok(Endpoint::of(listed))),
            Self::Replicas(watch) => watch.find(io, listed, settings),
            Self::Sentinels(watch) => Some(watch.find(io, &listed.id, settings)?.or_else(|problem| {
                in_use.cloned().ok_or_else(|| format!("the sentinels do not name its primary: {problem}"))
            })),
        }
    }
}
