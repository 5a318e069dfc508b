//! The task that looks after the long connections of one worker.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ringway_choice::room::RoomVerdict;
use ringway_dispatch::Node;
use ringway_http::edge::handover::{self, Role};
use ringway_table::Version;
use tokio::time::{Instant, sleep};

use super::LongConnection;
use crate::router_core::{RouterCore, RouterWorker};

/// Pause between two rounds. A room is at two servers for about this long.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two looks at the answers of a directory, which change without notice.
const DIRECTORY_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two connections to a server that rooms wait for.
const PROBE_PAUSE: Duration = Duration::from_millis(500);

/// The long connections of a worker.
#[derive(Default)]
pub(crate) struct Follower {
    /// The connections that the task has not seen yet.
    new: RefCell<Vec<Weak<LongConnection>>>,
    is_running: Cell<bool>,
}

/// Everything that can give a key another server, except the time.
#[derive(PartialEq)]
struct Stamp {
    core: *const RouterCore,
    /// For each pool: the version of its map, and the number of its rooms that were ended.
    pools: Vec<(u64, u64)>,
    tables: Vec<Version>,
}

/// The connections to one server that show whether it is up.
#[derive(Default)]
struct Probe {
    up_since: Cell<Option<Instant>>,
    /// `None` while a connection is being opened.
    ended_at: Cell<Option<Instant>>,
}

impl Follower {
    pub(crate) fn add(self: &Rc<Self>, connection: &Rc<LongConnection>, worker: &Weak<RouterWorker>) {
        self.new.borrow_mut().push(Rc::downgrade(connection));
        if !self.is_running.replace(true) {
            tokio::task::spawn_local(Rc::clone(self).run(worker.clone()));
        }
    }

    /// Ends with the last connection. A round without a change looks only at the connections that wait.
    async fn run(self: Rc<Self>, worker: Weak<RouterWorker>) {
        let (mut settled, mut unsettled, mut probes) = (Vec::new(), Vec::new(), BTreeMap::new());
        let (mut seen, mut swept_at, mut replaced_at) = (None, Instant::now(), None);
        while let Some(core) = worker.upgrade().map(|worker| worker.current_core()) {
            // The weak reference keeps another core from getting this address.
            let former = seen.replace((Stamp::of(&core), Rc::downgrade(&core)));
            let mut has_changed = former.as_ref().map(|it| &it.0) != seen.as_ref().map(|it| &it.0);
            if swept_at.elapsed() >= DIRECTORY_PAUSE {
                has_changed |= core.options.tables.values().any(|table| table.source.directory().is_some());
                settled.retain(|connection: &Weak<LongConnection>| connection.strong_count() > 0);
                swept_at = Instant::now();
            }
            let mut due = [self.new.take(), std::mem::take(&mut unsettled)].concat();
            due.extend(settled.drain(..if has_changed { settled.len() } else { 0 }));
            let mut earlier_probes = std::mem::take(&mut probes);
            for connection in due.iter().filter_map(Weak::upgrade) {
                let up_for = |node| Probe::up_for(&core, node, &mut probes, &mut earlier_probes);
                match connection.verdict(&core, up_for) {
                    RoomVerdict::Stay => settled.push(Rc::downgrade(&connection)),
                    RoomVerdict::Wait => unsettled.push(Rc::downgrade(&connection)),
                    RoomVerdict::Move => connection.end(),
                }
            }
            if handover::role() == Role::Replaced {
                let elapsed = replaced_at.get_or_insert_with(Instant::now).elapsed();
                settled
                    .iter()
                    .chain(&unsettled)
                    .filter_map(Weak::upgrade)
                    .for_each(|it| it.leave_old_process(elapsed));
            }
            if settled.is_empty() && unsettled.is_empty() {
                break;
            }
            drop(core);
            sleep(ROUND_PAUSE).await;
        }
        self.is_running.set(false);
    }
}

impl Stamp {
    fn of(core: &Rc<RouterCore>) -> Self {
        let pools = core.dispatcher.pools.iter();
        Self {
            core: Rc::as_ptr(core),
            // A pool that a reload holds has no map yet.
            pools: pools
                .map(|pool| {
                    (
                        pool.with_map_and_health(|_, stamp, _| stamp) * 2 + u64::from(pool.is_ready()),
                        pool.ended_rooms(),
                    )
                })
                .collect(),
            tables: core.options.tables.values().map(|table| table.source.table().version()).collect(),
        }
    }
}

type Probes = BTreeMap<SocketAddr, Rc<Probe>>;

impl Probe {
    /// For how long a server has been taking connections. A probe that no room needs in a round begins anew.
    fn up_for(
        core: &RouterCore,
        node: Rc<Node>,
        probes: &mut Probes,
        earlier: &mut Probes,
    ) -> Option<Duration> {
        // The members' new connections would pass this server.
        if node.is_spared(core.dispatcher.now()) {
            return None;
        }
        let mut is_new = false;
        let probe = probes.entry(node.addr).or_insert_with(|| {
            earlier.remove(&node.addr).unwrap_or_else(|| {
                is_new = true;
                Rc::default()
            })
        });
        if is_new || probe.ended_at.get().is_some_and(|at| at.elapsed() >= PROBE_PAUSE) {
            probe.ended_at.set(None);
            let probe = Rc::clone(probe);
            tokio::task::spawn_local(async move {
                let is_up = node.pool.accepts_connections().await;
                probe.up_since.set(is_up.then(|| probe.up_since.get().unwrap_or_else(Instant::now)));
                probe.ended_at.set(Some(Instant::now()));
            });
        }
        probe.up_since.get().map(|since| since.elapsed())
    }
}
