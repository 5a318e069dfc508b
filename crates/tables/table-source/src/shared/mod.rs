//! A table in a source that all proxies share, and that has compare-and-set.
//!
//! Each table has a thread. On it, [`rows`] follows the table, [`registry`] keeps this proxy's record and reads those of the
//! others, and [`moves`] carries out the orders of operators.

mod moves;
mod registry;
mod rows;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_proxy::TableSource;
use ringway_table::row_move::PoolAnswer;
use ringway_table::{Lookup, Move, Target};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use crate::client::{CurrentMember, LastWrite, Part, RowClient};
use crate::options::SharedSource;
use crate::{TableStatus, spawn_table_thread};
use registry::RegistryState;
use rows::RowsState;

pub use moves::MoveRefusal;

/// Pause between two looks at ringway's store, and the same while a row moves.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
const LOOK_PAUSE_IN_MOVE: Duration = Duration::from_millis(10);
/// Pause after a failure of the source. It is short, because requests for a row on hold wait for its end.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two checks of the member in use.
const MEMBER_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Largest number of idle clients for orders. A client keeps its login and its connection.
const IDLE_CLIENTS_MAX: usize = 4;
/// Longest wait for the open requests of a table that a reload has replaced.
const REPLACED_WAIT_MAX: Duration = Duration::from_secs(900);

/// Says whether this proxy can send requests to a pool.
pub type PoolCheck = Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = PoolAnswer> + Send>> + Send + Sync>;

/// What a table needs of its process.
#[derive(Clone)]
pub struct TableContext {
    /// Names the process in the registry, for people: its host and its process id.
    pub process: String,
    /// Is asked before each move.
    pub check_pool: PoolCheck,
    /// Adds an event with a kind, a subject and a text.
    pub add_event: Arc<dyn Fn(&'static str, String, String) + Send + Sync>,
}

/// The settings of a table that a reload can change.
#[derive(Debug, Clone, Default)]
pub struct TableRules {
    /// The names of all pools.
    pub pools: Arc<BTreeSet<String>>,
    /// Keys without a row are refused, so a table without rows is of no use.
    pub refuses_unlisted: bool,
    /// The number of rows that the table had in an earlier process. A first table with less than half waits for a commit.
    pub recorded_rows: usize,
    /// A route had requests before it asked this table. No hold would wait for them, so moves are refused.
    pub has_uncounted_requests: bool,
}

/// An order to move a row.
#[derive(Debug, Clone)]
pub struct MoveOrder {
    /// The key of the row.
    pub row: String,
    /// The new pool.
    pub to: String,
    /// Identifies the move in later orders, and in events. It has only letters, digits and `-_@:`.
    pub name: String,
    /// How long requests may wait, and how long the proxies have for the question before that.
    pub limit: Duration,
    /// Only ask the proxies.
    pub is_check: bool,
}

/// A move whose row is on hold in all proxies, or that has been checked.
#[derive(Debug, Clone)]
pub struct HeldMove {
    /// What the row says.
    pub change: Move,
    /// Later holds of the table have higher versions. 0 after a check.
    pub version: u64,
    /// The time that is left of the hold.
    pub remaining: Duration,
}

/// A table and its thread. When the last clone is dropped, the table is closed, and the proxy leaves the registry.
#[derive(Debug, Clone)]
pub struct SharedTable {
    source: TableSource,
    status: watch::Receiver<TableStatus>,
    orders: mpsc::UnboundedSender<Order>,
}

enum Order {
    /// Runs on the table's thread.
    Run(Box<dyn FnOnce(Rc<Follower>) + Send>),
    /// Ends the thread. The sender is dropped then.
    Stop(Duration, oneshot::Sender<()>),
}

impl SharedTable {
    /// Starts to follow a table.
    ///
    /// # Errors
    /// The system gives no thread, or no random number.
    pub fn start(
        name: String,
        origin: SharedSource,
        lookup: Lookup,
        rules: TableRules,
        context: TableContext,
    ) -> io::Result<Self> {
        let source = TableSource::movable(lookup);
        let (status_sender, status) = watch::channel(TableStatus::default());
        let (orders, receiver) = mpsc::unbounded_channel();
        // A process id can come again, and a reload can start the same table again.
        let proxy = format!("{}-{:04x}", context.process, random()? as u16);
        let table = source.clone();
        let reporter = status_sender.clone();
        let follow = move || {
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => {
                    return status_sender.send_modify(|status| status.problem = Some(error.to_string()));
                }
            };
            let follower = Follower {
                name,
                registry: RegistryState::new(proxy.clone()),
                proxy,
                origin,
                source: table,
                context,
                rules: RefCell::new(rules),
                status: status_sender,
                started: Instant::now(),
                member: CurrentMember::default(),
                last_write: Rc::default(),
                successor: RefCell::default(),
                idle_clients: RefCell::default(),
                rows: RefCell::default(),
                holds_changed: Notify::new(),
            };
            LocalSet::new().block_on(&runtime, Rc::new(follower).run(receiver));
            // A lookup of a host name may hang.
            runtime.shutdown_background();
        };
        spawn_table_thread(follow, move |problem| reporter.send_modify(|it| it.problem = Some(problem)))?;
        Ok(Self { source, status, orders })
    }

    /// What the workers read.
    #[must_use]
    pub fn source(&self) -> &TableSource {
        &self.source
    }

    /// The state of the table.
    #[must_use]
    pub fn status(&self) -> TableStatus {
        self.status.borrow().clone()
    }

    /// Waits until the first rows are in use, or it is known why they are not.
    pub async fn first_reading(&self) {
        let is_known = |status: &TableStatus| status.read_at.is_some() || status.problem.is_some();
        // The thread has ended only after it has reported a problem.
        let _ = self.status.clone().wait_for(is_known).await;
    }

    /// Applies the settings of a reload.
    pub fn configure(&self, rules: TableRules) {
        self.send(move |follower| {
            follower.rules.replace(rules);
            follower.apply_changes(false);
        });
    }

    /// Names the source that replaces this one. It may be the same with other addresses or another password, and then only it
    /// can take this table's record out of the registry.
    pub fn set_successor(&self, source: SharedSource) {
        self.send(move |follower| {
            follower.successor.replace(Some(source).filter(|source| *source != follower.origin));
        });
    }

    /// Lets the moves of the table that replaces this one wait for this one's open requests, and for the proxies that its
    /// registry lacks.
    pub fn hand_over(&self, successor: Self) {
        if self.orders.same_channel(&successor.orders) {
            return;
        }
        successor.source.inherit_requests(&self.source);
        self.send(move |follower| {
            let known = follower.registry.known.borrow().clone();
            successor.send(move |follower| {
                follower.registry.known.borrow_mut().inherit(&known);
                follower.report_proxies();
            });
        });
    }

    /// Removes the rows whose removal waits under this digest. `false`: no such removal waits.
    pub async fn commit(&self, digest: String) -> bool {
        let commit = async move |follower: Rc<Follower>| {
            let is_waiting = follower.status.borrow().waiting == Some(digest);
            follower.apply_changes(is_waiting);
            Ok(is_waiting)
        };
        self.call(commit).await.unwrap_or(false)
    }

    /// Asks all proxies, puts a row on hold, and returns when no proxy has an open request for it. A repeat of the
    /// order continues its hold.
    ///
    /// # Errors
    /// The move is refused or given up. The row then names its old pool, at the latest after the limit.
    pub async fn hold(&self, order: MoveOrder) -> Result<HeldMove, MoveRefusal> {
        self.call(async move |follower| follower.hold(order).await).await
    }

    /// Ends the hold of the move with this name. `is_switch`: the row names the new pool afterwards. A repeat of an
    /// order that has succeeded succeeds, too.
    ///
    /// # Errors
    /// The row has no such hold, the source does not answer, or the switch would lead to another pool than `to`.
    pub async fn end_hold(
        &self,
        row: String,
        name: String,
        is_switch: bool,
        to: Option<String>,
    ) -> Result<Move, MoveRefusal> {
        self.call(async move |follower| {
            follower.end_hold_by_order(&row, name, is_switch, to.as_deref()).await
        })
        .await
    }

    /// Writes or removes a row without a hold.
    ///
    /// # Errors
    /// The row is on hold for a move, or the source does not answer.
    pub async fn set_row(&self, row: String, target: Option<Target>) -> Result<(), MoveRefusal> {
        self.call(async move |follower| follower.set_row(&row, target).await).await
    }

    /// The gap or overlap of the shards in the source, if it has one and responds.
    pub async fn shard_problem(&self) -> Option<String> {
        self.call(async |follower| Ok(follower.shard_problem().await)).await.ok().flatten()
    }

    /// Removes a proxy that has ended from the registry. Returns whether it was registered.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn forget_proxy(&self, proxy: String) -> Result<bool, MoveRefusal> {
        self.call(async move |follower| follower.forget_proxy(&proxy).await).await
    }

    /// Closes the table, and leaves the registry if all open requests end within `wait_max`.
    pub async fn stop(&self, wait_max: Duration) {
        let (done, is_done) = oneshot::channel();
        let _ = self.orders.send(Order::Stop(wait_max, done));
        let _ = is_done.await;
    }

    fn send(&self, order: impl FnOnce(Rc<Follower>) + Send + 'static) {
        // A thread that has ended needs no orders.
        let _ = self.orders.send(Order::Run(Box::new(order)));
    }

    /// Runs an order on the table's thread. It runs to its end, also if the caller leaves.
    async fn call<T: Send + 'static>(
        &self,
        order: impl AsyncFnOnce(Rc<Follower>) -> Result<T, MoveRefusal> + Send + 'static,
    ) -> Result<T, MoveRefusal> {
        let (reply, result) = oneshot::channel();
        self.send(move |follower| drop(spawn_local(async move { drop(reply.send(order(follower).await)) })));
        result.await.unwrap_or_else(|_| Err(MoveRefusal::table_closed()))
    }
}

/// The state of a table's thread.
struct Follower {
    name: String,
    /// The name of this proxy in the registry.
    proxy: String,
    origin: SharedSource,
    source: TableSource,
    context: TableContext,
    rules: RefCell<TableRules>,
    status: watch::Sender<TableStatus>,
    started: Instant,
    member: CurrentMember,
    last_write: Rc<LastWrite>,
    /// The source of the table that a reload has put in the place of this one.
    successor: RefCell<Option<SharedSource>>,
    idle_clients: RefCell<Vec<(Part, RowClient)>>,
    rows: RefCell<RowsState>,
    registry: RegistryState,
    holds_changed: Notify,
}

impl Follower {
    async fn run(self: Rc<Self>, mut orders: mpsc::UnboundedReceiver<Order>) {
        let take_orders = async {
            let stop = loop {
                match orders.recv().await {
                    Some(Order::Run(order)) => order(Rc::clone(&self)),
                    Some(Order::Stop(wait_max, done)) => break (wait_max, Some(done)),
                    None => break (REPLACED_WAIT_MAX, None),
                }
            };
            self.registry.finish_reports().await;
            stop
        };
        let (wait_max, _done) = tokio::select! {
            stop = take_orders => stop,
            never = self.follow_rows() => match never {},
            never = self.follow_registry() => match never {},
            never = self.check_member() => match never {},
            never = self.check_names() => match never {},
            never = self.keep_record() => match never {},
            never = self.end_expired_holds() => match never {},
        };
        self.leave_registry(wait_max).await;
    }

    fn new_client(&self, part: Part) -> RowClient {
        RowClient::new(&self.origin, part, self.member.clone(), &self.last_write)
    }

    /// A watch at a frozen member reports nothing. A read notices that, and makes all clients use the next member.
    async fn check_member(&self) -> Infallible {
        let mut client = self.new_client(Part::Registry);
        while client.has_several_members() {
            sleep(MEMBER_CHECK_PAUSE).await;
            // `follow_rows` reports a source that fails.
            let _ = client.read(&BTreeSet::new(), &self.proxy).await;
        }
        std::future::pending().await
    }

    /// Lends a client that is idle, or a new one.
    async fn with_client<T>(&self, part: Part, run: impl AsyncFnOnce(&mut RowClient) -> T) -> T {
        let idle = self.idle_clients.borrow().iter().rposition(|(of, _)| *of == part);
        let mut client = match idle {
            Some(at) => self.idle_clients.borrow_mut().remove(at).1,
            None => self.new_client(part),
        };
        let result = run(&mut client).await;
        let mut idle = self.idle_clients.borrow_mut();
        if idle.len() == IDLE_CLIENTS_MAX {
            idle.remove(0);
        }
        idle.push((part, client));
        result
    }

    fn pools(&self) -> Arc<BTreeSet<String>> {
        Arc::clone(&self.rules.borrow().pools)
    }

    fn is_moving(&self) -> bool {
        self.registry.has_recent_question() || !self.rows.borrow().held.is_empty()
    }

    fn look_pause(&self) -> Duration {
        if self.is_moving() { LOOK_PAUSE_IN_MOVE } else { LOOK_PAUSE }
    }
}

fn random() -> io::Result<u64> {
    getrandom::u64().map_err(|error| io::Error::other(format!("no random number: {error}")))
}
