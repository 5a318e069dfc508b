//! A list of HTTP backends as the protocol of its pool. Without failover, the list offers its changes for a commit.

use ringway_backends::{Backends, BackendsReloader, OwnerChanges, PendingChange};
use ringway_dispatch::protocol::Commit;
use ringway_dispatch::{CommitFailure, PoolProtocol, PoolTraits};
use ringway_proxy::HttpPool;
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_topology::ClusterName;

/// Largest number of missing backends that a next step names.
const MISSING_NAMED_MAX: usize = 4;

/// The protocol of a running list of HTTP backends.
#[derive(Debug)]
pub struct ListProtocol {
    list: BackendsReloader,
    /// The digests of the list begin with this name.
    name: ClusterName,
}

impl ListProtocol {
    /// `name` is that of the list's placement settings.
    pub fn new(backends: &Backends, name: ClusterName) -> Self {
        Self { list: backends.reloader(), name }
    }

    /// The warning about a change that waits.
    pub fn finding(change: &PendingChange) -> Finding {
        let commit = format!("run `ringway commit {}` at every proxy", change.digest);
        let remedy = match change.missing.as_slice() {
            [] => format!(
                "stop the writes to these keys, copy their data to the new owners, and {commit}; or take the change back; \
                 `failover: true` applies changes at once, which suits caches"
            ),
            missing => {
                let named = Vec::from_iter(missing.iter().take(MISSING_NAMED_MAX).map(|id| id.as_str()));
                let more = if missing.len() > named.len() { ", …" } else { "" };
                format!(
                    "list {}{more} again; only if that data is copied or lost for good, {commit}",
                    named.join(", ")
                )
            }
        };
        Finding::warning(Code::ChangePending, Subject::Pool, change.to_string(), remedy)
            .with_digest(change.digest.clone())
    }

    fn has_failover(&self) -> bool {
        self.list.owner_changes() == OwnerChanges::AtOnce
    }
}

impl PoolProtocol for ListProtocol {
    fn traits(&self) -> PoolTraits {
        HttpPool { has_failover: self.has_failover() }.traits()
    }

    fn findings(&self) -> Vec<Finding> {
        self.list.pending_change().iter().map(Self::finding).collect()
    }

    fn commit<'c>(&'c self, digest: &'c str) -> Option<Commit<'c>> {
        let (name, _) = digest.rsplit_once('-')?;
        if self.has_failover() || name != self.name.as_str() {
            return None;
        }
        Some(Box::pin(async move { self.list.commit(digest).await.map_err(CommitFailure::Refused) }))
    }
}
