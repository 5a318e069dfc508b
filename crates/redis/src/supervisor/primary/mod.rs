//! Finds the primary among the addresses of one server. The primary changes only forward, and silence is no reason for a
//! change: a former primary acknowledges writes and then loses them.
//!
//! | file | task |
//! |---|---|
//! | `sentinels`, `epochs` | asks all sentinels; decides by their epochs |
//! | `replicas`, `succession` | without sentinels, asks every address; decides by their replication ids |
//! | `probe` | keeps a silent address from delaying the others |

mod epochs;
mod probe;
mod replicas;
mod sentinels;
mod succession;

use std::net::SocketAddr;
use std::sync::Arc;

use ringway_backends::{Backend, CheckConnector};

use self::replicas::ReplicaWatch;
use self::sentinels::SentinelWatch;
use super::connection::Endpoint;
use crate::options::RedisOptions;

/// How the primary of a server is found, and what has been learnt that way.
pub(super) enum PrimaryWatch {
    /// The server has one address.
    Listed,
    Replicas(ReplicaWatch),
    Sentinels(SentinelWatch),
}

impl PrimaryWatch {
    /// Closes the connections, so that the next search logs in anew.
    pub(super) fn disconnect(&mut self) {
        match self {
            Self::Listed => {}
            Self::Replicas(watch) => watch.disconnect(),
            Self::Sentinels(watch) => watch.disconnect(),
        }
    }

    /// The listed address of a server with replicas, and theirs.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.replicas().into_iter().flat_map(ReplicaWatch::addresses)
    }

    fn replicas(&self) -> Option<&ReplicaWatch> {
        if let Self::Replicas(watch) = self { Some(watch) } else { None }
    }

    /// The addresses that call themselves a primary, and get no commands.
    pub(super) fn unused_primaries(&self) -> &[SocketAddr] {
        self.replicas().map_or(&[], |watch| &watch.unused_primaries)
    }

    /// Makes one of [`Self::unused_primaries`] the primary.
    pub(super) fn accept(&mut self, address: SocketAddr) {
        if let Self::Replicas(watch) = self {
            watch.accept(address);
        }
    }

    /// Why the sentinels do not confirm the primary in use.
    pub(super) fn sentinel_problem(&self) -> Option<&str> {
        if let Self::Sentinels(watch) = self { watch.problem.as_deref() } else { None }
    }

    /// The address of the primary, which may be down. `in_use` is the primary that responded last time. It stays when a
    /// reload adds replicas or sentinels, until these prove another one.
    pub(super) async fn find(
        &mut self,
        listed: &Backend,
        in_use: Option<&Endpoint>,
        options: &Arc<RedisOptions>,
        connector: &CheckConnector,
    ) -> Result<Endpoint, String> {
        match (&*self, !options.sentinels.is_empty(), options.replicas.contains_key(&listed.id)) {
            (Self::Sentinels(_), true, _) | (Self::Replicas(_), false, true) => {}
            (_, true, _) => *self = Self::Sentinels(SentinelWatch::default()),
            (_, false, true) => {
                let mut watch = ReplicaWatch::default();
                in_use.into_iter().for_each(|primary| watch.accept(primary.address));
                *self = Self::Replicas(watch);
            }
            (_, false, false) => *self = Self::Listed,
        }
        match self {
            Self::Listed => Ok(Endpoint::of(listed)),
            Self::Replicas(watch) => watch.find(listed, options, connector).await,
            Self::Sentinels(watch) => watch.find(&listed.id, options, connector).await.or_else(|problem| {
                in_use.cloned().ok_or_else(|| format!("the sentinels do not name its primary: {problem}"))
            }),
        }
    }
}
