//! The store of a node: one type for each kind of ownership, on the same storage engine.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use futures_util::future::BoxFuture;
use ringway_admin::NodeStore;
use ringway_kv::{
    Compacted, DiskSpace, DumpScope, FATAL_EXIT_CODE, KvOptions, KvStore, LiveDump, OpenError,
    ReplicatedStore,
};
use ringway_node::StoreError;
use ringway_topology::{Ownership, Partition, StoreId};
use tokio::sync::oneshot;

use crate::exit::exit_now;

/// An open store. Clones share it.
#[derive(Clone)]
pub(crate) enum Store {
    /// For `derived` ownership: values of any length, with one copy.
    Plain(Arc<KvStore>),
    /// For `claimed` ownership: a log per partition, and the keys and values that result from it.
    Replicated(Arc<ReplicatedStore>),
}

impl Store {
    /// Opens or creates the store in a data directory that this process has locked.
    ///
    /// After a crash this may take minutes. The work is done on a detached thread, so that the process can answer
    /// probes and can be stopped during this time.
    ///
    /// # Errors
    /// The store is damaged or in use, has another id, or belongs to the other kind of ownership.
    pub(super) async fn open(
        ownership: Ownership,
        dir: &Path,
        id: StoreId,
        options: KvOptions,
    ) -> anyhow::Result<Self> {
        let (result_sender, result) = oneshot::channel();
        let dir = dir.to_owned();
        let open = move || {
            // Sending fails if the process stops during the start, because the receiver is then gone.
            let _ = result_sender.send(Self::open_now(ownership, &dir, id, options));
        };
        std::thread::Builder::new().name("kv-open".to_owned()).spawn(open)?;
        Ok(result.await.context("opening the store panicked; the log says where")??)
    }

    fn open_now(
        ownership: Ownership,
        dir: &Path,
        id: StoreId,
        options: KvOptions,
    ) -> Result<Self, OpenError> {
        let on_fatal = Arc::new(|_: &str| exit_now(FATAL_EXIT_CODE));
        Ok(match ownership {
            Ownership::Derived => Self::Plain(Arc::new(KvStore::open_with(dir, id, options, on_fatal)?)),
            Ownership::Claimed => {
                Self::Replicated(Arc::new(ReplicatedStore::open_with(dir, id, options, on_fatal)?))
            }
        })
    }

    /// Commits queued writes and closes the store.
    pub(super) async fn close(&self) {
        match self {
            Self::Plain(store) => store.close().await,
            Self::Replicated(store) => store.close().await,
        }
    }
}

impl NodeStore for Store {
    fn spare_bytes(&self) -> u64 {
        match self {
            Self::Plain(store) => store.spare_bytes(),
            Self::Replicated(store) => store.spare_bytes(),
        }
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        Some(match self {
            Self::Plain(store) => store.disk_space(),
            Self::Replicated(store) => store.disk_space(),
        })
    }

    fn compact(&self) -> BoxFuture<'_, Result<Compacted, StoreError>> {
        match self {
            Self::Plain(store) => Box::pin(store.compact()),
            Self::Replicated(store) => Box::pin(store.compact()),
        }
    }

    fn dump_live<'s>(&'s self, foreign: &'s [Partition]) -> BoxFuture<'s, Result<LiveDump, StoreError>> {
        match self {
            Self::Plain(store) => Box::pin(store.dump_live_without(foreign)),
            Self::Replicated(store) => Box::pin(store.dump_live()),
        }
    }

    fn dump_scope(&self, scope: DumpScope) -> BoxFuture<'_, Result<LiveDump, StoreError>> {
        match self {
            Self::Plain(store) => Box::pin(store.dump_scope(scope)),
            Self::Replicated(store) => Box::pin(store.dump_scope(scope)),
        }
    }
}
