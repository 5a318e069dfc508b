//! What an operator says about a store.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use http::HeaderValue;
use ringway_stores::{Store, StoreKind, StoreOptions};
use ringway_topology::{ClusterName, NodeId};

use crate::key::KeyRule;

/// Longest time without progress of a request that a companion makes itself.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a [`StoreCompanion`](crate::StoreCompanion).
#[derive(Debug, Clone)]
pub struct CompanionOptions {
    /// The announced name.
    pub name: NodeId,
    /// The announced pool.
    pub pool: ClusterName,
    /// Where the companion takes the requests of proxies and of other companions.
    pub listen: SocketAddr,
    /// Where the store takes requests.
    pub store_address: SocketAddr,
    /// The kind of the store.
    pub kind: StoreKind,
    /// The `Authorization` of the companion's own requests, unless the kind signs them.
    pub authorization: Option<HeaderValue>,
    /// Where paths have their key.
    pub key: KeyRule,
    /// The first stores of the pool. They matter only until it is founded.
    pub founders: BTreeSet<NodeId>,
    /// What a founder does with values whose keys belong to other founders. `None`: the founding waits.
    pub strays: Option<StrayAction>,
    /// Time from a switch to the deletion at the former owner.
    pub delete_after: Duration,
    /// The companion's directory, which the caller has locked.
    pub directory: PathBuf,
}

/// An operator's decision about stray values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StrayAction {
    /// Move each one to its owner, unless that has another value.
    Move,
    /// Delete them.
    Delete,
}

impl CompanionOptions {
    /// Whether proxies may multiplex their requests. HTTP/2 loses the case of header names, and clients of S3 take the
    /// names of an object's metadata from them.
    #[must_use]
    pub fn multiplexes(&self) -> bool {
        !matches!(self.kind, StoreKind::S3 { .. })
    }

    pub(crate) fn store(&self, authorization: Option<HeaderValue>) -> Store {
        Store::new(StoreOptions {
            address: self.store_address,
            kind: self.kind.clone(),
            authorization,
            timeout: REQUEST_TIMEOUT,
            directory: self.directory.clone(),
        })
    }
}
