//! Tasks that connect the parts of a process: they pass on claims, desired placements, claim hints, keys and the
//! cluster's uuid.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ringway_control::early_crashes::STEADY_AFTER;
use ringway_control::{ClaimHint, Impairment};
use ringway_kv::KvStore;
use ringway_member::{Keyring, Member, MemberHandle, Readiness};
use ringway_node::owner::MemberBridge;
use ringway_node::{EarlyCrashes, Identity, OwnerHandle, Readmission, partition_count};
use ringway_proxy::ClaimHints;
use ringway_topology::{ClusterUuid, SnapshotCell};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::store::Store;

/// Time between two checks whether the store of a `derived` node is full.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connecting tasks. They end when this value is dropped.
pub(super) struct Links {
    tasks: Vec<JoinHandle<()>>,
    failure: watch::Receiver<Option<String>>,
    /// Passes claims and desired placements to the ownership engine, and decided claims to gossip.
    _owner: Option<MemberBridge>,
}

/// Connects the parts of a node. `owner` is the ownership engine, which exists only in `claimed` ownership.
pub(super) fn connect(
    member: &Member,
    store: &Store,
    owner: Option<&OwnerHandle>,
    hints: ClaimHints,
    identity: Arc<Mutex<Identity>>,
    early_crashes: EarlyCrashes,
    readmission: Option<Readmission>,
) -> Links {
    let (failure_sender, failure) = watch::channel(None);
    let formed =
        tokio::spawn(store_cluster_uuid(member.formed(), Arc::clone(&identity), failure_sender.clone()));
    let mut tasks = vec![pass_hints(member, hints), formed];
    if let Store::Plain(store) = store {
        tasks.push(tokio::spawn(report_full_disk(Arc::clone(store), member.handle())));
    }
    if let Some(owner) = owner.cloned() {
        let keyring = member.keyring();
        let snapshot = member.snapshot();
        let (readiness, member) = (member.readiness(), member.handle());
        tasks.push(tokio::spawn(pass_keys(keyring, owner.clone())));
        let start = start_ownership(
            readiness,
            member,
            owner.clone(),
            identity,
            snapshot,
            early_crashes.clone(),
            failure_sender,
        );
        tasks.push(tokio::spawn(async move {
            let may_start = readmission.is_none() || owner.begin_probation().await;
            if may_start && start.await {
                tokio::join!(
                    forget_crashes_when_steady(early_crashes),
                    finish_probation(&owner, readmission)
                );
            }
        }));
    }
    Links { tasks, failure, _owner: owner.and_then(|owner| owner.connect(member)) }
}

/// Passes claims from 421 responses to the member. In `claimed` ownership, every router needs these claims, because
/// they name a new primary earlier than gossip does.
pub(super) fn pass_hints(member: &Member, hints: ClaimHints) -> JoinHandle<()> {
    let member = member.handle();
    tokio::spawn(async move {
        loop {
            let claim = hints.next().await;
            let owners = claim.owners.into();
            member.hint(ClaimHint { partition: claim.partition, epoch: claim.epoch, owners });
        }
    })
}

/// Tells the cluster whether the store is full. In `claimed` ownership, the ownership engine does that.
async fn report_full_disk(store: Arc<KvStore>, member: MemberHandle) {
    let mut is_full = false;
    loop {
        if store.check_full() != is_full {
            is_full = !is_full;
            member.impaired(is_full.then_some(Impairment::DiskFull)).await;
        }
        tokio::time::sleep(FULL_CHECK_INTERVAL).await;
    }
}

/// Gives every new version of the keyring to the ownership engine, which encrypts peer traffic with it.
async fn pass_keys(mut keyring: watch::Receiver<Keyring>, owner: OwnerHandle) {
    while keyring.changed().await.is_ok() {
        owner.set_keyring(&keyring.borrow_and_update());
    }
}

/// Writes the cluster's uuid to the data directory once the cluster has formed.
async fn store_cluster_uuid(
    mut formed: watch::Receiver<Option<ClusterUuid>>,
    identity: Arc<Mutex<Identity>>,
    failure_sender: watch::Sender<Option<String>>,
) {
    loop {
        let cluster = *formed.borrow_and_update();
        if let Some(cluster) = cluster {
            let identity = Arc::clone(&identity);
            let stored = tokio::task::spawn_blocking(move || {
                identity.lock().unwrap_or_else(PoisonError::into_inner).belong_to(cluster)
            });
            if let Ok(Err(error)) = stored.await {
                failure_sender.send_replace(Some(error.to_string()));
            }
        }
        if formed.changed().await.is_err() {
            // Keep `identity`: it holds the lock of the data directory until the links are closed.
            return std::future::pending().await;
        }
    }
}

/// Lets the ownership engine take part once this member is ready.
///
/// This guards against a node that starts from an old copy of its data directory. Every start is recorded on disk and
/// in the cluster before the engine makes its first promise. Before a member becomes ready, it compares its directory
/// with the last start that the cluster remembers. If the directory does not contain that start, the member stops.
///
/// Returns whether the engine takes part.
async fn start_ownership(
    mut readiness: watch::Receiver<Readiness>,
    member: MemberHandle,
    owner: OwnerHandle,
    identity: Arc<Mutex<Identity>>,
    snapshot: SnapshotCell,
    early_crashes: EarlyCrashes,
    failure_sender: watch::Sender<Option<String>>,
) -> bool {
    if readiness.wait_for(Readiness::is_ready).await.is_err() {
        return false;
    }
    let partitions = snapshot.load().settings().partitions;
    let start_mark = tokio::task::spawn_blocking(move || {
        early_crashes.assume_crash();
        let mut identity = identity.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = partition_count::record(identity.data_dir(), partitions) {
            tracing::warn!(%error, "the number of partitions was not stored for `kv dump --dir`");
        }
        identity.mark_start()
    });
    match start_mark.await {
        Ok(Ok(nonce)) => {
            member.started(nonce).await;
            owner.take_part();
            true
        }
        Ok(Err(error)) => {
            failure_sender.send_replace(Some(error.to_string()));
            false
        }
        // The task was cancelled because the process is ending.
        Err(_) => false,
    }
}

async fn forget_crashes_when_steady(early_crashes: EarlyCrashes) {
    tokio::time::sleep(STEADY_AFTER).await;
    let _ = tokio::task::spawn_blocking(move || early_crashes.forget()).await;
}

/// Removes the readmission from the data directory once the store has caught up.
async fn finish_probation(owner: &OwnerHandle, readmission: Option<Readmission>) {
    let Some(readmission) = readmission else { return };
    tracing::warn!(
        "this store is readmitted and on probation: until it has caught up, an election that needs its vote needs \
         every owner of the partition; start all nodes"
    );
    if owner.finish_probation().await {
        tracing::info!("the probation is over: this store has caught up in all its partitions");
        let _ = tokio::task::spawn_blocking(move || readmission.remove()).await;
    }
}

impl Links {
    /// Waits until a write to the data directory fails, which must end the process.
    pub(super) async fn failure(&self) -> anyhow::Error {
        let mut failure = self.failure.clone();
        match failure.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => anyhow::anyhow!(reason),
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}

impl Links {
    /// Ends the tasks. After that, the data directory is unlocked.
    pub(super) async fn close(mut self) {
        for task in self.tasks.drain(..) {
            task.abort();
            // Ignore the error, which only says that the task was aborted.
            let _ = task.await;
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}
