//! Applies [`AdmissionControl`] to the attempts at storage nodes.

use std::cell::{OnceCell, RefCell};
use std::time::Duration;

use ringway_choice::admission::WorkerAdmission;
use ringway_choice::{AdmissionControl, Delivery, Reason, ServiceTimes};
use ringway_net::clock;
use ringway_net::edge::{CpuUse, intake};
use ringway_topology::Partition;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{Dispatcher, Node, Pool};

/// Number of reads that a worker sends to a near node at a time. More would only queue there, and each needs a
/// connection, whose opening costs the node as much as several reads.
const READ_WINDOW: usize = 64;
/// A node is near if it can respond within this time. The window then allows 32,000 reads a second.
const NEAR: Duration = Duration::from_millis(2);
/// This many requests of [`RequestKind::Quorum`] are always admitted. A node commits them in one group.
const QUORUM_FLOOR: u32 = 64;
/// Number of requests of one kind that a worker sends to a node at a time while its own process lacks CPU time. A storage
/// node as the entry would otherwise spend that time on new connections, and leave none for replication.
const SHORTAGE_WINDOW: u32 = 24;

/// Requests of different kinds wait in different places of a node, or differ much in their cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// A read that the node serves alone.
    Read,
    /// A write of up to 4 KiB, or a read that a quorum confirms.
    Quorum,
    /// A write of up to 64 KiB.
    MediumWrite,
    /// A larger write.
    Upload,
}

/// What one worker sends to one node.
#[derive(Debug)]
pub(crate) struct NodeAdmission {
    /// For each [`RequestKind`], made at its first use.
    controls: [OnceCell<Box<RefCell<WorkerAdmission>>>; RequestKind::COUNT],
    read_window: Semaphore,
    shortage_windows: [Semaphore; RequestKind::COUNT],
}

/// Counts an attempt as open at its node until it is dropped.
#[derive(Debug)]
pub struct AdmittedAttempt<'t> {
    control: &'t RefCell<WorkerAdmission>,
    partition: Partition,
    /// The attempt needs a permit of this window before it is sent.
    pub window: Option<&'t Semaphore>,
    /// A long wait for that permit can end in a refusal.
    is_revocable: bool,
}

/// What admission knows of an attempt.
#[derive(Debug, Clone, Copy)]
pub struct AttemptFacts {
    /// What the request costs the node.
    pub kind: RequestKind,
    /// The partition of the request's key.
    pub partition: Partition,
    /// The request has had no earlier attempt.
    pub is_first: bool,
    /// The request has waited for a hold, a queue or a retry.
    pub has_waited: bool,
    /// Whether an earlier copy may have taken effect.
    pub delivery: Delivery,
}

/// Asks whether a storage node may get a request. `None`: admission is turned off.
///
/// # Errors
/// [`Reason::NodeOverloaded`], or [`Reason::Overloaded`] if the requests wait for this process's own CPU time.
#[inline]
pub fn admit<'t>(
    dispatcher: &Dispatcher,
    (pool, target): (&Pool, &'t Node),
    attempt: AttemptFacts,
) -> Result<Option<AdmittedAttempt<'t>>, Reason> {
    if dispatcher.overload_wait.is_zero() {
        return Ok(None);
    }
    let AttemptFacts { kind, partition, .. } = attempt;
    let node = &target.admission;
    let cell = &**node.controls[kind as usize].get_or_init(|| kind.new_control(target));
    let mut control = cell.borrow_mut();
    control.set_wait_max(dispatcher.overload_wait);
    let cpu_use = CpuUse::latest();
    let is_short = cpu_use.is_some_and(CpuUse::is_short);
    control.set_floor(kind.floor(is_short));
    if attempt.is_first {
        // Only a storage node publishes its use of CPU time, which it shares with its own backlog. A proxy that the connections
        // of a flood saturate for a moment must still refuse early.
        let is_delayed = || is_short || (cpu_use.is_some() && intake::delays_arrivals());
        let is_delayed_client = pool.clients.borrow_mut().record_request(is_delayed);
        if is_delayed_client {
            control.record_delayed_client();
        }
    }
    // Only its repeat finds out whether a write was applied.
    let is_refusable = attempt.delivery == Delivery::NotSent;
    if is_refusable && !control.admits(partition, || dispatcher.now()) {
        if is_short || intake::is_saturated() {
            return Err(Reason::Overloaded);
        }
        target.metrics.overload_refusal();
        return Err(Reason::NodeOverloaded);
    }
    control.begin(partition, !attempt.has_waited);
    // A saturated worker reads each response late, so its nodes are no longer near.
    let is_near_read = kind == RequestKind::Read && control.fastest() < NEAR && !intake::is_saturated();
    let window = if is_short && kind != RequestKind::Upload {
        Some(&node.shortage_windows[kind as usize])
    } else {
        is_near_read.then_some(&node.read_window)
    };
    Ok(Some(AdmittedAttempt { control: cell, partition, window, is_revocable: is_refusable && is_short }))
}

impl RequestKind {
    pub(crate) const COUNT: usize = 4;

    /// The kind of a write with a value of this size.
    #[inline]
    #[must_use]
    pub fn of_write(bytes: u64) -> Self {
        match bytes.div_ceil(1 << 10) {
            ..=4 => Self::Quorum,
            5..=64 => Self::MediumWrite,
            _ => Self::Upload,
        }
    }

    /// The number of open requests that is always admitted. `is_short`: this process lacks CPU time.
    #[inline]
    fn floor(self, is_short: bool) -> u32 {
        match self {
            Self::Quorum if is_short => SHORTAGE_WINDOW,
            Self::Quorum => QUORUM_FLOOR,
            _ => 0,
        }
    }

    #[cold]
    fn new_control(self, node: &Node) -> Box<RefCell<WorkerAdmission>> {
        let process = node.shared.admission.get_or_init(Default::default)[self as usize].clone();
        Box::new(WorkerAdmission::new(AdmissionControl::default(), process).into())
    }
}

impl<'t> AdmittedAttempt<'t> {
    /// Waits for a permit of [`Self::window`].
    ///
    /// # Errors
    /// [`Reason::Overloaded`], if an overload has begun while the attempt waited for this process's own CPU time.
    pub async fn wait_for_permit(&self) -> Result<Option<SemaphorePermit<'t>>, Reason> {
        let Some(window) = self.window else { return Ok(None) };
        let since = clock::now();
        let permit = window.acquire().await.ok();
        if self.is_revocable && !self.control.borrow().admits_after(clock::now() - since) {
            return Err(Reason::Overloaded);
        }
        Ok(permit)
    }

    /// Records that the node has served a request that may take `time_max`.
    #[inline]
    pub fn record_service(
        self,
        dispatcher: &Dispatcher,
        pool: &Pool,
        times: ServiceTimes,
        time_max: Duration,
    ) {
        let mut control = self.control.borrow_mut();
        let clients = &mut pool.clients.borrow_mut();
        control.record_service_of(clients, dispatcher.now(), times);
        // A backlog that does not grow is a delay, as long as its requests meet their deadlines.
        if dispatcher.is_nearly_full() || times.wait > time_max / 2 {
            control.record_full();
        }
    }

    /// Records that the node has refused the request at a limit of its own.
    #[cold]
    pub fn record_busy(self, target: &Node) {
        self.control.borrow_mut().record_full();
        target.metrics.overload_refusal();
    }
}

impl Drop for AdmittedAttempt<'_> {
    #[inline]
    fn drop(&mut self) {
        self.control.borrow_mut().end(self.partition);
    }
}

impl Node {
    /// Whether requests of any kind have queued at the node since this time.
    #[must_use]
    pub fn is_backlogged(&self, since: Duration) -> bool {
        self.shared.admission.get().is_some_and(|kinds| kinds.iter().any(|kind| kind.is_backlogged(since)))
    }
}

impl NodeAdmission {
    pub(crate) fn new() -> Self {
        Self {
            controls: Default::default(),
            read_window: Semaphore::new(READ_WINDOW),
            shortage_windows: std::array::from_fn(|_| Semaphore::new(SHORTAGE_WINDOW as usize)),
        }
    }
}
