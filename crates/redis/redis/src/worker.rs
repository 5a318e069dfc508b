//! One worker's part of a pool: its view of the servers, and the task that keeps the view current.

use std::cell::{OnceCell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_dispatch::Dispatcher;
use ringway_dispatch::access_log::{AccessLog, WorkerAccessLog};
use ringway_net::counters::ConnectionEnd;
use ringway_net::edge::tasks::Tasks;
use ringway_net::edge::{Accepted, Protocol};
use ringway_net::tls::Alpn;
use ringway_redis_core::tracking::Caches;
use tokio::time::{Instant, sleep};

use crate::client::cache::Cache;
use crate::client::connection;
use crate::client::pipelines::HeldPipelines;
use crate::counters::Counters;
use crate::service::Shared;
use crate::view::View;

/// Pause between two searches for connections that are idle or whose server hangs.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

/// A worker's dispatcher under one set of options.
pub type SharedDispatcher = Rc<dyn Deref<Target = Dispatcher>>;

/// What Redis shares with the other protocols of a worker.
pub struct WorkerParts {
    /// Returns the dispatcher of the newest options.
    pub dispatcher: Box<dyn Fn() -> SharedDispatcher>,
    /// The access log, if there is one.
    pub access_log: Option<AccessLog>,
}

/// Serves the connections of one worker to one pool.
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) tasks: Tasks,
    pub(crate) held_pipelines: Rc<HeldPipelines>,
    pub(crate) caches: RefCell<Caches<Cache>>,
    /// The servers are nodes of a Redis Cluster.
    pub(crate) is_cluster: bool,
    parts: WorkerParts,
    /// Empty until the first client, so that a worker without clients runs no task.
    running: OnceCell<Running>,
}

struct Running {
    view: RefCell<Rc<View>>,
    counters: Rc<Counters>,
}

impl Protocol for Worker {
    const ALPN: Alpn = &[];

    async fn serve(self: Rc<Self>, connection: Accepted) -> ConnectionEnd {
        match connection.open(|first| first != TLS_HANDSHAKE).await {
            Ok(connection) => connection::serve(self, connection).await,
            Err(end) => end,
        }
    }
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, tasks: Tasks, parts: WorkerParts) -> Self {
        let is_cluster = shared.options.borrow().is_cluster;
        let (held_pipelines, caches, running) = Default::default();
        Self { shared, tasks, held_pipelines, caches, is_cluster, parts, running }
    }

    /// The map, the servers and the options of this moment.
    #[inline]
    pub(crate) fn view(self: &Rc<Self>) -> Rc<View> {
        Rc::clone(&self.running().view.borrow())
    }

    pub(crate) fn counters(self: &Rc<Self>) -> Rc<Counters> {
        Rc::clone(&self.running().counters)
    }

    #[inline]
    fn running(self: &Rc<Self>) -> &Running {
        self.running.get_or_init(|| {
            let view = View::new(&self.shared, (self.parts.dispatcher)(), None);
            view.servers.iter().for_each(|server| server.update_replicas(&view));
            let metrics = view.dispatcher().metrics.clone();
            let access_log =
                self.parts.access_log.as_ref().map(|log| Rc::new(WorkerAccessLog::new(log, &metrics)));
            let counters = Counters::new(&self.shared, metrics, access_log);
            self.tasks.spawn(Rc::clone(self).follow());
            self.tasks.spawn(Rc::clone(&self.held_pipelines).release_late());
            Running { view: RefCell::new(view), counters: Rc::new(counters) }
        })
    }

    /// Renews the view when its sources change, and ends connections that are idle or hang.
    async fn follow(self: Rc<Self>) {
        let mut maps = self.view().pool().map_changes.clone();
        let (mut facts, mut options) = (self.shared.facts.subscribe(), self.shared.options.subscribe());
        let mut replicas = self.shared.replicas.subscribe();
        loop {
            let view = View::new(&self.shared, (self.parts.dispatcher)(), Some(&self.view()));
            let previous = self.running().view.replace(Rc::clone(&view));
            if previous.stamp() != view.stamp() {
                view.route_again(&self, &previous);
            }
            // Without a record, keys change their server while all connections stay open.
            if view.stamp().is_none() && !view.has_owners_of(&previous) {
                self.caches.borrow_mut().invalidate_all();
            }
            view.sweep(&self, Instant::now());
            drop((view, previous));
            tokio::select! {
                Ok(()) = maps.changed() => {}
                Ok(()) = facts.changed() => {}
                Ok(()) = options.changed() => {}
                Ok(()) = replicas.changed() => {}
                () = sleep(SWEEP_INTERVAL) => {}
            }
        }
    }
}
