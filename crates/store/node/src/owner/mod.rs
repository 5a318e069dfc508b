//! A node's part in claimed ownership. Two threads run it: one drives the protocol and exchanges messages with
//! peers, the other one moves copies of partitions.
//!
//! ```text
//! data workers ── writes ────▶ engine ── batches ──▶ store          engine.rs: the thread ringway-owner
//!      ▲▲                        │  ▲                   │
//!       │└────── outcomes ───────┘  └──── completed ────┘
//!       └─ read permits, from a table that the engine writes                   permits.rs
//! peers ──▶ listener ── batches ──▶ engine ── outboxes ──▶ links ──▶ peers       crate::peer: ringway-owner
//! peers ◀── exports ── store; store ◀── imports ◀── peers                        crate::peer: ringway-peers
//! member ── claims, desired placement ──▶ engine ── decided claims ──▶ member    handle.rs
//! ```
//!
//! A node that starts in standby (`stands_by`) sends no messages to its peers, refuses their requests and writes
//! nothing to its store until [`OwnerHandle::take_part`]. It still forwards clients' requests to the owners.
//!
//! Every queue is bounded; docs/reference/node-contract.md says what happens to requests and messages beyond the bounds.

mod compaction;
mod confirmed;
mod disk_watch;
pub(crate) mod engine;
pub(crate) mod entries;
mod handle;
mod links;
mod mailbox;
mod operator_log;
mod permits;
pub(crate) mod stats;
mod unwritten;
mod weakness;

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;
use std::time::Duration;

use ringway_control::Impairment;
use ringway_control::early_crashes::{STEADY_AFTER, must_start_impaired};
use ringway_control::flapping::FlapDamper;
use ringway_control::plane::CLAIMED_PARTITIONS_MAX;
use ringway_member::Keyring;
use ringway_member::clock::Clock;
use ringway_ownership::{Ownership, OwnershipOptions, Recovered, Timing, Wishes};
use ringway_proxy::edge::WorkerFailure;
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_topology::{ClusterName, Owner, Partition, SnapshotCell};
use thiserror::Error;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, broadcast, mpsc, watch};
use tokio::task::JoinError;

use crate::peer::data_port::DataPortChecks;
use crate::peer::import::{IdleConnections, ImportContext, Imports, RateLimiter};
use crate::peer::listener::{EngineInputs, PeerListener};
use crate::peer::mending::mend_found;
use crate::peer::seal::Sealer;
use crate::priority::{lower_thread_priority, run_at_low_priority};
use crate::replica::ReplicaStore;
use crate::store::StoreError;
use disk_watch::DiskWatch;
use engine::{Engine, INBOUND_WAITING_MAX, InputChannels, OutputChannels, REQUESTS_WAITING_MAX, ticks};
use entries::find_unreadable;
use links::Links;
use mailbox::ClaimMailbox;
use permits::{ReadPermitTable, ReadPermitWriter};
use stats::Counters;
use unwritten::UnwrittenBytes;

pub use compaction::CompactionStage;
pub use engine::ForceOutcome;
pub(crate) use engine::ReadCheck;
pub(crate) use handle::OwnerUnavailable;
pub use handle::{MemberBridge, OwnerHandle, PartitionReport};
pub use stats::{Gauges, OwnerStats};

/// The maximum number of events that a slow subscriber may be behind before it misses some.
pub const EVENTS_BEHIND_MAX: usize = 1_024;
/// The `purpose` of both threads of claimed ownership in a [`WorkerFailure`].
const PURPOSE: &str = "ownership";

/// Settings of claimed ownership. The configuration reference documents the [`Default`] values.
#[derive(Debug, Clone)]
pub struct OwnerOptions {
    /// Address of the peer listener (`listen.peer`). Default: a loopback port that the system chooses.
    pub peer_listen: SocketAddr,
    /// Timers and limits of the protocol.
    pub timing: Timing,
    /// The maximum number of copies of more than 64 KiB that this node pulls at once; further ones wait. Range 1 – 64;
    /// default 4.
    pub imports_max: usize,
    /// Total rate of all copies that this node pulls, in bytes per second. Range 64 KiB – 64 GiB; default: no
    /// limit.
    pub import_bytes_per_second: Option<u64>,
    /// How long a write waits for its outcome. After this time the write gets 503 with an unknown outcome, and the
    /// router retries it under the same id. Range 100 ms – 1 min; default 10 s. Keep it below the routers'
    /// `upstream.head_timeout`.
    pub write_timeout: Duration,
    /// The maximum memory, in bytes, for values that are received or written at once. Only bytes that have arrived
    /// count. A quarter is reserved for the first 64 KiB of each value. A value that finds no memory gets 503, after
    /// half of `write_timeout` if it is above 64 KiB. Range: at least the size of the largest value; default 256 MiB.
    pub write_bytes_max: usize,
    /// The maximum total size, in bytes, of the values above 64 KiB whose writes have no response yet. Every owner
    /// keeps these values in memory. Further writes of such values wait for half of `write_timeout`, then they get
    /// 503. Range: at least the size of the largest value; default 16 MiB.
    pub upload_bytes_max: usize,
    /// The disk counts as hung when batches are in flight and the disk has space, but the store has completed none
    /// for this long. The node then fails ([`crate::Node::failure`]), and other owners take over. Only whole seconds
    /// count, and the node notices up to 2 s later. Range 5 s – 10 min; choose it well above the longest fsync.
    /// Default 30 s.
    pub disk_silence_max: Duration,
}

impl Default for OwnerOptions {
    fn default() -> Self {
        Self {
            peer_listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            timing: Timing::default(),
            imports_max: 4,
            import_bytes_per_second: None,
            write_timeout: Duration::from_secs(10),
            write_bytes_max: 256 << 20,
            upload_bytes_max: 16 << 20,
            disk_silence_max: Duration::from_secs(30),
        }
    }
}

/// What claimed ownership needs besides the [`NodeParts`](crate::NodeParts).
#[derive(Debug, Clone)]
pub struct OwnerParts {
    /// The cluster's name. Peers of other clusters are refused.
    pub cluster: ClusterName,
    /// The node's start count: higher than at every earlier start ([`crate::Identity::generation`]).
    pub generation: u64,
    /// The gossip keyring at the start. The keys of peer traffic are derived from it; an empty keyring means no
    /// encryption. Later changes come by [`OwnerHandle::set_keyring`].
    pub keyring: Keyring,
    /// Whether the node starts in standby, until [`OwnerHandle::take_part`]. During standby the node does not know yet
    /// whether its data directory is an older copy. An older copy may lack promises that this store has made, and a
    /// node that acts on such a copy could break these promises.
    pub stands_by: bool,
    /// Number of the node's last processes that crashed soon after their start ([`crate::EarlyCrashes::count`]). After
    /// repeated crashes, the node leads no partition that another owner can lead, until it has run for half a minute.
    pub early_crashes: u32,
}

/// Why claimed ownership did not start. No thread and no listener is left running.
#[derive(Debug, Error)]
pub enum OwnerError {
    /// The peer listener did not start.
    #[error("cannot listen for peers on {addr}: {cause}")]
    Listen {
        /// The configured address.
        addr: SocketAddr,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// The store cannot be read, or is damaged or incomplete.
    #[error("the store cannot be read: {0}")]
    Store(#[from] StoreError),
    /// The operating system refused a thread or an event queue.
    #[error("cannot start a thread of the ownership protocol: {0}")]
    Thread(io::Error),
    /// The operating system returned no random bytes.
    #[error("the operating system gave no random bytes: {0}")]
    Random(getrandom::Error),
    /// A metric of ownership has the name of another metric.
    #[error(transparent)]
    Metrics(#[from] RegisterError),
}

/// The two threads of claimed ownership. Dropping this stops both.
#[derive(Debug)]
pub(crate) struct OwnerThreads {
    pub(crate) handle: OwnerHandle,
    pub(crate) failure: watch::Sender<Option<WorkerFailure>>,
    stop: watch::Sender<bool>,
    /// The runtime of the thread `ringway-peers`.
    runtime: Handle,
    threads: Vec<JoinHandle<()>>,
}

impl OwnerThreads {
    /// Reads the store, binds the peer listener and starts both threads.
    pub(crate) fn start<S: ReplicaStore>(
        options: &OwnerOptions,
        parts: OwnerParts,
        store: Arc<S>,
        me: Owner,
        snapshot: SnapshotCell,
        metrics: &Metrics,
    ) -> Result<Self, OwnerError> {
        let recovered = run_at_low_priority(|| store.recover())?;
        let unreadable = find_unreadable(&recovered);
        let (listener, peer_addr) = listen(options.peer_listen)?;
        let seed = getrandom::u64().map_err(OwnerError::Random)?;
        let peer_runtime = runtime()?;
        let engine_runtime = runtime()?;
        let counters = Arc::new(Counters::default());
        counters.observe(metrics)?;

        let (requests_tx, requests) = mpsc::channel(REQUESTS_WAITING_MAX);
        let (inbound_tx, inbound) = mpsc::channel(INBOUND_WAITING_MAX);
        let (leases_tx, leases) = mpsc::channel(INBOUND_WAITING_MAX);
        let (written_tx, written) = mpsc::unbounded_channel();
        let (copy_updates_tx, copy_updates) = mpsc::unbounded_channel();
        let (desired_placement_tx, desired_placement) = watch::channel(Arc::new(Wishes::default()));
        let (stop_tx, stop) = watch::channel(false);
        let (takes_part_tx, takes_part) = watch::channel(!parts.stands_by);
        let starts_impaired = must_start_impaired(parts.early_crashes);
        let (impaired_tx, impaired) = watch::channel(starts_impaired.then_some(Impairment::CrashLoop));
        if starts_impaired {
            tracing::warn!(
                crashes = parts.early_crashes,
                steady_after = ?STEADY_AFTER,
                "this node crashed again and again soon after its start: other owners lead its partitions until it is \
                 steady; find the cause in the messages before each crash"
            );
        }
        let (failure, _) = watch::channel(None);
        let (claims, decided) = (Arc::new(ClaimMailbox::default()), Arc::new(ClaimMailbox::default()));
        let events = broadcast::Sender::new(EVENTS_BEHIND_MAX);
        // The node may yet adopt another number of partitions than its first map has.
        let read_permits = Arc::new(ReadPermitTable::new(CLAIMED_PARTITIONS_MAX));
        let sealer = Sealer::new(parts.cluster, me.clone(), &parts.keyring);
        let stored = Arc::clone(&store);
        let handle = OwnerHandle {
            requests: requests_tx.clone(),
            read_permits: Arc::clone(&read_permits),
            claims: Arc::clone(&claims),
            decided: Arc::clone(&decided),
            desired_placement: Arc::new(desired_placement_tx),
            events: events.clone(),
            counters: Arc::clone(&counters),
            stats_of: Arc::new(move |partition| stored.partition_stats(partition)),
            peer_addr,
            takes_part: Arc::new(takes_part_tx),
            impaired,
            sealer: sealer.clone(),
            snapshot: snapshot.clone(),
        };

        let runtime = peer_runtime.handle().clone();
        let shared = Arc::new(ImportContext {
            store: Arc::clone(&store),
            sealer: sealer.clone(),
            snapshot: snapshot.clone(),
            counters: Arc::clone(&counters),
            permits: Arc::new(Semaphore::new(options.imports_max.max(1))),
            last_was_large: AtomicBool::default(),
            connections: IdleConnections::default(),
            rate_limiter: options.import_bytes_per_second.map(RateLimiter::new),
            copy_updates: copy_updates_tx,
        });
        let imports = Imports { shared, runtime: runtime.clone(), active: BTreeMap::new() };
        let engine_handle = engine_runtime.handle().clone();
        let data_ports = DataPortChecks::new(snapshot.clone());
        let links = Links::new(sealer.clone(), snapshot, Arc::clone(&counters), engine_handle);
        let peer_listener = PeerListener::new(
            Arc::clone(&store),
            sealer,
            EngineInputs { inbound: inbound_tx, leases: leases_tx, requests: requests_tx },
            data_ports,
            Arc::clone(&counters),
            takes_part.clone(),
            runtime.clone(),
        );
        let inputs = InputChannels {
            requests,
            inbound,
            leases,
            written,
            copy_updates,
            claims,
            desired_placement,
            takes_part,
            stop: stop.clone(),
        };
        let permits = ReadPermitWriter(read_permits);
        let outputs =
            OutputChannels { permits, written: written_tx, decided, events, impaired: impaired_tx, counters };
        let mending = mend_found(Arc::clone(&store), handle.clone());
        let engine_thread = EngineThread {
            ownership: OwnershipOptions {
                is_impaired: starts_impaired,
                ..OwnershipOptions::new(me.clone(), parts.generation, seed, options.timing.clone())
            },
            recovered,
            unreadable,
            me,
            store,
            inputs,
            outputs,
            links,
            imports,
            disk_silence_max: options.disk_silence_max,
        };

        let mut owner = Self { handle, failure, stop: stop_tx, runtime, threads: Vec::new() };
        let accepting = engine_runtime.spawn(serve(peer_listener, listener, stop));
        owner.spawn("ringway-peers", move || {
            lower_thread_priority();
            peer_runtime.spawn(mending);
            match peer_runtime.block_on(accepting) {
                Ok(result) => result,
                // The engine has ended, and reports why.
                Err(error) if error.is_cancelled() => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })?;
        owner.spawn("ringway-owner", move || engine_thread.run(&engine_runtime))?;
        Ok(owner)
    }

    /// Runs a thread. An error or a panic in it becomes the node's failure.
    fn spawn(
        &mut self,
        name: &str,
        run: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), OwnerError> {
        let failure = self.failure.clone();
        let guarded = move || {
            let result = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| Err(message(&*panic)));
            if let Err(cause) = result {
                tracing::error!(%cause, "the ownership protocol of this node has failed: the process must end");
                failure.send_replace(Some(WorkerFailure { worker: 0, purpose: PURPOSE, cause }));
            }
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(guarded);
        self.threads.push(thread.map_err(OwnerError::Thread)?);
        Ok(())
    }

    /// Reports the failure of a data listener's worker as the node's failure.
    pub(crate) fn watch(&self, mut workers: watch::Receiver<Option<WorkerFailure>>) {
        let failure = self.failure.clone();
        self.runtime.spawn(async move {
            if let Ok(worker_failure) = workers.wait_for(Option::is_some).await {
                failure.send_replace(worker_failure.clone());
            }
        });
    }

    /// Stops both threads and waits for them.
    pub(crate) async fn shutdown(mut self) {
        self.stop.send_replace(true);
        let threads = std::mem::take(&mut self.threads);
        // A thread ends within one turn of its loop. A panic has already been reported by the thread itself.
        let result = tokio::task::spawn_blocking(move || threads.into_iter().for_each(|t| drop(t.join())));
        let _ = result.await;
    }
}

impl Drop for OwnerThreads {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

/// Everything that the engine's thread starts with.
struct EngineThread<S> {
    ownership: OwnershipOptions,
    recovered: Recovered,
    /// Log entries that the store cannot apply: the first one of each partition.
    unreadable: Vec<(Partition, u64)>,
    me: Owner,
    store: Arc<S>,
    inputs: InputChannels,
    outputs: OutputChannels,
    links: Links,
    imports: Imports<S>,
    disk_silence_max: Duration,
}

impl<S: ReplicaStore> EngineThread<S> {
    fn run(self, runtime: &Runtime) -> Result<(), String> {
        let Self {
            ownership,
            recovered,
            unreadable,
            me,
            store,
            inputs,
            outputs,
            links,
            imports,
            disk_silence_max,
        } = self;
        let starts_impaired = ownership.is_impaired;
        let mut ownership = Ownership::new(ownership, recovered, Clock::now());
        unreadable.into_iter().for_each(|(partition, seq)| ownership.mark_unreadable(partition, seq));
        let engine = Engine {
            ownership,
            me,
            store,
            inputs,
            outputs,
            links,
            imports,
            pending_imports: Vec::new(),
            pending_writes: BTreeMap::new(),
            pending_confirmations: BTreeMap::new(),
            last_token: 0,
            batches_in_flight: 0,
            ticks_without_disk: 0,
            ticks_without_disk_max: ticks(disk_silence_max),
            is_stopping: false,
            compaction: CompactionStage::Idle,
            is_disk_full: false,
            is_disk_faulty: starts_impaired,
            is_cut_off: false,
            flap_damper: FlapDamper::default(),
            unwritten: UnwrittenBytes::default(),
            disk_watch: DiskWatch::new(starts_impaired),
            next_tick_at: Duration::ZERO,
            cached_gauges: None,
            next_count_at: Duration::ZERO,
            operator_log: operator_log::OperatorLog::default(),
        };
        // The engine runs as a spawned task: a future passed to `block_on` is woken by a system call, even from its
        // own thread.
        let result = runtime.block_on(runtime.spawn(engine.run()));
        match result.map_err(JoinError::try_into_panic) {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(cancelled)) => Err(cancelled.to_string()),
        }
    }
}

async fn serve<S: ReplicaStore>(
    peer_listener: PeerListener<S>,
    listener: TcpListener,
    stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let listener = tokio::net::TcpListener::from_std(listener).map_err(|error| error.to_string())?;
    Arc::new(peer_listener).run(listener, stop).await;
    Ok(())
}

fn listen(addr: SocketAddr) -> Result<(TcpListener, SocketAddr), OwnerError> {
    let refuse = |cause| OwnerError::Listen { addr, cause };
    let listener = TcpListener::bind(addr).map_err(refuse)?;
    listener.set_nonblocking(true).map_err(refuse)?;
    let bound = listener.local_addr().map_err(refuse)?;
    Ok((listener, bound))
}

fn runtime() -> Result<Runtime, OwnerError> {
    Builder::new_current_thread().enable_all().build().map_err(OwnerError::Thread)
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
}
