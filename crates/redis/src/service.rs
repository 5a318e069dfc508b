//! A pool of Redis servers, as all threads of the process share it.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use ringway_backends::{CheckConnector, ListFilter};
use ringway_net::edge::{Listener, ListenerOptions};
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, NodeId};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tracing::Instrument as _;

use crate::client::registry::Clients;
use crate::options::RedisOptions;
use crate::server::abandoned::AbandonedConnections;
use crate::supervisor::{Facts, Order, Supervisor};
use crate::worker::{Worker, WorkerParts};

/// A pool of Redis servers. Clones are handles of the same pool.
#[derive(Debug, Clone)]
pub struct Service {
    shared: Arc<Shared>,
    orders: mpsc::UnboundedSender<Order>,
}

/// What the workers and the supervisor of a pool share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) pool: String,
    pub(crate) options: watch::Sender<Arc<RedisOptions>>,
    /// What the supervisor knows of the servers, or why the pool cannot be served.
    pub(crate) facts: watch::Sender<Result<Arc<Facts>, String>>,
    pub(crate) problems: watch::Sender<Vec<ServiceProblem>>,
    /// Makes the supervisor look at the servers at once.
    pub(crate) inspection_wanted: Notify,
    pub(crate) clients: Clients,
    pub(crate) abandoned: AbandonedConnections,
    /// The bound addresses, in the order of [`RedisOptions::addresses`].
    pub(crate) addresses: OnceLock<Vec<SocketAddr>>,
}

/// Something that an operator must know about a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceProblem {
    /// What is wrong.
    pub what: String,
    /// The next step.
    pub next: String,
    /// No command fails because of this.
    pub is_warning: bool,
    /// The digest for [`Service::commit`] that `next` names.
    pub digest: Option<String>,
}

impl Shared {
    pub(crate) fn new(pool: &str, options: RedisOptions) -> Self {
        Self {
            pool: pool.to_owned(),
            options: watch::Sender::new(Arc::new(options)),
            facts: watch::Sender::new(Err("the servers have not been asked yet".to_owned())),
            problems: watch::Sender::default(),
            inspection_wanted: Notify::new(),
            clients: Clients::default(),
            abandoned: AbandonedConnections::default(),
            addresses: OnceLock::new(),
        }
    }
}

impl Service {
    /// Starts the task that watches the servers, on the current runtime. It ends with the last handle. The servers come
    /// through [`Self::list_filter`].
    #[must_use]
    pub fn start(
        pool: &str,
        options: RedisOptions,
        settings: ClusterSettings,
        connector: CheckConnector,
    ) -> Self {
        let shared = Arc::new(Shared::new(pool, options));
        let (orders, receiver) = mpsc::unbounded_channel();
        let supervisor = Supervisor::new(Arc::clone(&shared), settings, connector);
        tokio::spawn(supervisor.run(receiver).instrument(tracing::info_span!("pool", name = pool)));
        Self { shared, orders }
    }

    /// Turns the listed servers into those that keys are placed on, each at the address of its leader.
    #[must_use]
    pub fn list_filter(&self) -> ListFilter {
        let orders = self.orders.clone();
        Arc::new(move |listed, placed| _ = orders.send(Order::Follow(listed, placed)))
    }

    /// The listener of the pool. `parts` takes what Redis shares with other protocols from a worker's service.
    #[must_use]
    pub fn listener<W: 'static>(
        &self,
        options: ListenerOptions,
        parts: impl Fn(&Rc<W>) -> WorkerParts + Send + Sync + 'static,
    ) -> Listener<W> {
        let shared = Arc::clone(&self.shared);
        Listener::new(options, move |worker, service| {
            Worker::new(Arc::clone(&shared), worker.tasks.clone(), parts(service))
        })
    }

    /// Tells the pool which addresses its listener has bound.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        let _ = self.shared.addresses.set(addresses);
    }

    /// The addresses that the listener has bound.
    #[must_use]
    pub fn addresses(&self) -> &[SocketAddr] {
        self.shared.addresses.get().map_or(&[], Vec::as_slice)
    }

    /// Applies new options. The addresses and whether the pool is a cache or a Redis Cluster must stay.
    pub fn configure(&self, options: RedisOptions) {
        self.shared.options.send_replace(Arc::new(options));
        self.shared.inspection_wanted.notify_one();
    }

    /// The options in force.
    #[must_use]
    pub fn options(&self) -> Arc<RedisOptions> {
        Arc::clone(&self.shared.options.borrow())
    }

    /// The rules by which keys are placed: those in the servers' record, or else those of the options.
    #[must_use]
    pub fn key_rules(&self) -> KeyRules {
        let recorded = self.shared.facts.borrow().as_ref().ok().map(|facts| facts.rules.clone());
        recorded.unwrap_or_else(|| self.shared.options.borrow().keys.clone())
    }

    /// What the last look at the servers has found.
    #[must_use]
    pub fn problems(&self) -> Vec<ServiceProblem> {
        self.shared.problems.borrow().clone()
    }

    /// Why no key can be served. `None` if some can.
    #[must_use]
    pub fn why_not_ready(&self) -> Option<String> {
        self.shared.facts.borrow().as_ref().err().cloned()
    }

    /// Why a server gets no commands. `None` if it does, or if that is not known yet.
    #[must_use]
    pub fn why_unusable(&self, id: &NodeId) -> Option<String> {
        self.shared.facts.borrow().as_ref().ok()?.servers.get(id).filter(|server| !server.is_up)?;
        let prefix = format!("{id} ");
        self.problems().iter().find_map(|problem| Some(problem.what.strip_prefix(&prefix)?.to_owned()))
    }

    /// The number of clients, and the bytes that count towards [`RedisOptions::clients_bytes_max`].
    #[must_use]
    pub fn clients(&self) -> (usize, usize) {
        (self.shared.clients.count(), self.shared.clients.bytes())
    }

    /// Makes the change that a problem offers under this digest. Stored keys may not be found afterwards.
    ///
    /// # Errors
    /// No problem has this digest any more, or a server cannot take the new record.
    pub async fn commit(&self, digest: &str) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        let _ = self.orders.send(Order::Commit(digest.to_owned(), reply));
        result.await.map_err(|_| "the task that watches the servers has ended".to_owned())?
    }
}
