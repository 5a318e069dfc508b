//! A pool of Redis servers, as all threads of the process share it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use ringway_backends::{CheckConnector, DoubtedHosts, ListFilter};
use ringway_net::counters::ConnectionEnd;
use ringway_net::edge::{Listener, ListenerOptions};
use ringway_reason::failure::{BackendError, Failure};
use ringway_reason::finding::Finding;
use ringway_redis_core::link::AbandonedConnections;
use ringway_redis_core::replicas::Replicas;
use ringway_redis_core::script_uses::{ScriptCall, ScriptUses};
use ringway_redis_core::scripts::{ScriptDigest, Scripts};
use ringway_redis_core::{
    CommitError, Facts, LoginHistory, MoveFacts, MoveOptions, Password, ServerMemory, Usage,
};
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, NodeId};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::client::registry::{ClientEntry, ClientLogin, Clients, PauseScope};
use crate::counters::PoolCommands;
use crate::options::{PasswordSetting, RedisOptions};
use crate::reads::PoolReads;
use crate::supervisor::{Driver, Operation, Order};
use crate::worker::{Worker, WorkerParts};

/// A fault that only the workers see is named for this long after its last occurrence.
const NOTICE_TIME: Duration = Duration::from_secs(30);

/// The server and the address that have last had a fault, and when.
type Sighting = watch::Sender<Option<(NodeId, SocketAddr, Duration)>>;

/// A pool of Redis servers. Clones are handles of the same pool.
#[derive(Debug, Clone)]
pub struct Service {
    pub(crate) shared: Arc<Shared>,
    orders: mpsc::UnboundedSender<Order>,
}

/// What the workers and the supervisor of a pool share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) pool: String,
    pub(crate) options: watch::Sender<Arc<RedisOptions>>,
    /// What the supervisor knows of the servers, or why the pool cannot be served.
    pub(crate) facts: watch::Sender<Result<Arc<Facts>, String>>,
    pub(crate) findings: watch::Sender<Vec<Finding>>,
    pub(crate) moving: watch::Sender<Option<MoveFacts>>,
    pub(crate) memory: watch::Sender<BTreeMap<NodeId, ServerMemory>>,
    pub(crate) doubted_hosts: DoubtedHosts,
    /// Wakes the workers only when a lease begins or ends. They take renewed leases in their next sweep.
    pub(crate) replicas: watch::Sender<Arc<Replicas>>,
    pub(crate) reads: PoolReads,
    /// A server has replied to a client with a cache without tracking its keys.
    pub(crate) untracked_server: Sighting,
    /// A replica has not served a read although it had a lease.
    pub(crate) failing_replica: Sighting,
    /// The origin of the times in the facts.
    pub(crate) started: Instant,
    /// Makes the supervisor look at the servers soon.
    pub(crate) doubt: Notify,
    /// When a client has first sent `FUNCTION` while a record was a function library.
    pub(crate) functions_needed_since: OnceLock<Duration>,
    pub(crate) clients: Clients,
    pub(crate) commands: PoolCommands,
    pub(crate) abandoned: AbandonedConnections,
    scripts: RwLock<Scripts>,
    script_uses: RwLock<Arc<ScriptUses>>,
    logins: Mutex<LoginHistory>,
    /// A server or a sentinel has refused the newest password, and has taken a former one.
    pub(crate) refusing_server: Sighting,
    /// The number of commands that a second server would break, and the name of the first.
    single_server_commands: (AtomicU64, OnceLock<String>),
    /// The digest of the first script that uses data without naming a key.
    pub(crate) keyless_script: OnceLock<String>,
    /// The bound addresses, in the order of [`RedisOptions::addresses`].
    pub(crate) addresses: OnceLock<Vec<SocketAddr>>,
}

impl Shared {
    pub(crate) fn new(pool: &str, options: RedisOptions) -> Self {
        let mut logins = LoginHistory::default();
        logins.follow(options.login.as_ref(), options.sentinel_login.as_ref());
        Self {
            pool: pool.to_owned(),
            options: watch::Sender::new(Arc::new(options)),
            facts: watch::Sender::new(Err("the servers have not been asked yet".to_owned())),
            findings: watch::Sender::default(),
            moving: watch::Sender::default(),
            memory: watch::Sender::default(),
            doubted_hosts: DoubtedHosts::default(),
            replicas: watch::Sender::default(),
            reads: PoolReads::default(),
            untracked_server: watch::Sender::default(),
            failing_replica: watch::Sender::default(),
            started: Instant::now(),
            doubt: Notify::new(),
            functions_needed_since: OnceLock::new(),
            clients: Clients::default(),
            commands: PoolCommands::default(),
            abandoned: AbandonedConnections::default(),
            scripts: RwLock::default(),
            script_uses: RwLock::default(),
            logins: Mutex::new(logins),
            refusing_server: watch::Sender::default(),
            single_server_commands: Default::default(),
            keyless_script: OnceLock::new(),
            addresses: OnceLock::new(),
        }
    }

    /// The time as the facts count it.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// The addresses of the listener, in the order of [`RedisOptions::addresses`].
    pub(crate) fn bound_addresses(&self) -> Vec<SocketAddr> {
        self.addresses.get().cloned().unwrap_or_else(|| self.options.borrow().addresses())
    }

    pub(crate) fn scripts(&self) -> RwLockReadGuard<'_, Scripts> {
        self.scripts.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn remember_script(&self, text: &[u8]) -> ScriptDigest {
        let digest = script_digest(text);
        if self.scripts().has(&digest) {
            return digest;
        }
        self.scripts.write().unwrap_or_else(PoisonError::into_inner).add(digest, text);
        let name = hex_digest(&digest);
        let is_cleared = self.scripts().get(&digest).is_some_and(|script| !script.may_build_keys);
        if is_cleared && self.script_uses().has(&name) {
            self.change_script_uses(|uses| uses.remove(&name));
        }
        digest
    }

    /// Notes the call of a script that may build keys.
    pub(crate) fn note_script_call(&self, call: ScriptCall<'_>) {
        let is_new = self.script_uses().is_new(call);
        if is_new {
            self.change_script_uses(|uses| uses.add(call));
        }
    }

    fn script_uses(&self) -> RwLockReadGuard<'_, Arc<ScriptUses>> {
        self.script_uses.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn change_script_uses(&self, change: impl FnOnce(&mut ScriptUses)) {
        change(Arc::make_mut(&mut self.script_uses.write().unwrap_or_else(PoisonError::into_inner)));
    }

    /// The logins to try after a server has refused this `HELLO`.
    pub(crate) fn other_logins(&self, refused: &[u8]) -> Vec<Vec<u8>> {
        self.logins.lock().unwrap_or_else(PoisonError::into_inner).others(refused)
    }

    /// Replaces the options by what `change` makes of them, unless that is `None`.
    fn change_options(&self, change: impl FnOnce(&RedisOptions) -> Option<RedisOptions>) {
        self.options.send_if_modified(|options| {
            let Some(new) = change(options) else { return false };
            let mut logins = self.logins.lock().unwrap_or_else(PoisonError::into_inner);
            logins.follow(new.login.as_ref(), new.sentinel_login.as_ref());
            *options = Arc::new(new);
            true
        });
    }

    /// Notes a client's login. A worker may have checked the login by options that a reload has replaced.
    pub(crate) fn set_login(&self, client: &ClientEntry, login: ClientLogin) {
        client.details().login = login;
        self.close_if_refused(client);
    }

    /// Closes a client whose address or login the newest options refuse.
    fn close_if_refused(&self, client: &ClientEntry) {
        let options = Arc::clone(&self.options.borrow());
        let is_withdrawn = client.details().login.is_withdrawn(&options);
        if is_withdrawn || options.refusal(client.peer.ip()).is_some() {
            tracing::debug!(peer = %client.peer, "the settings refuse an open connection, which is closed");
            client.close(ConnectionEnd::Finished);
        }
    }

    pub(crate) fn forget_scripts(&self) {
        self.scripts.write().unwrap_or_else(PoisonError::into_inner).flush();
    }

    /// Counts a command that works only because the pool has one server.
    pub(crate) fn count_single_server_command(&self, name: &str) {
        let (count, first) = &self.single_server_commands;
        first.get_or_init(|| name.to_ascii_uppercase());
        count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn usage(&self) -> Usage {
        let (count, first) = &self.single_server_commands;
        let recent = |sighting: &Sighting| {
            let (id, address, at) = sighting.borrow().clone()?;
            (self.now() < at + NOTICE_TIME).then(|| (id.to_string(), address))
        };
        // A replica without a lease has a warning of its own, which names the cause.
        let has_lease = |(_, address): &(String, SocketAddr)| {
            let replicas = self.replicas.borrow();
            let mut leases = replicas.values().flatten().filter_map(|replica| replica.lease.as_ref().ok());
            leases.any(|lease| lease.endpoint.address == *address)
        };
        Usage {
            untracked_server: recent(&self.untracked_server).map(|(name, _)| name),
            failing_replica: recent(&self.failing_replica).filter(has_lease),
            pause: self.clients.current_pause(PauseScope::Readers).map(|pause| pause.has_reads),
            single_server_commands: first.get().map(|name| (count.load(Ordering::Relaxed), name.clone())),
            keyless_script: self.keyless_script.get().cloned(),
            scripts: Arc::clone(&self.script_uses()),
            refusing_server: recent(&self.refusing_server).map(|(name, _)| name),
        }
    }
}

pub(crate) fn script_digest(text: &[u8]) -> ScriptDigest {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref().try_into().unwrap_or_default()
}

pub(crate) fn hex_digest(digest: &ScriptDigest) -> String {
    let digits = digest.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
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
        let supervisor = Driver::new(Arc::clone(&shared), settings, connector, false);
        tokio::spawn(supervisor.run(receiver).instrument(tracing::info_span!("pool", name = pool)));
        Self { shared, orders }
    }

    /// Turns the listed servers into those that keys are placed on, each at the address of its primary.
    #[must_use]
    pub fn list_filter(&self) -> ListFilter {
        let orders = self.orders.clone();
        Arc::new(move |listed, placed| _ = orders.send(Order::Follow(listed, placed)))
    }

    /// The listed host names that may lead to another primary by now.
    #[must_use]
    pub fn doubted_hosts(&self) -> DoubtedHosts {
        self.shared.doubted_hosts.clone()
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
        .named(format!("pools.{}", self.shared.pool))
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

    /// Applies new options, and closes the clients that they refuse. The addresses and whether the pool is a cache or a
    /// Redis Cluster must stay. The proxy keeps its zone.
    pub fn configure(&self, options: RedisOptions) {
        self.shared.change_options(|old| Some(RedisOptions { own_zone: old.own_zone.clone(), ..options }));
        self.shared.clients.all().iter().for_each(|client| self.shared.close_if_refused(client));
    }

    /// Applies the password that a file has now, unless the setting has got another file meanwhile.
    pub fn set_password(&self, setting: &PasswordSetting, file: &Path, password: Password) {
        self.shared.change_options(|options| {
            options.password_files.get(setting).filter(|own| *own == file)?;
            let mut options = options.clone();
            *options.password_mut(setting)? = password;
            Some(options)
        });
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
    pub fn findings(&self) -> Vec<Finding> {
        self.shared.findings.borrow().clone()
    }

    /// Why no key can be served. `None` if some can.
    #[must_use]
    pub fn why_not_ready(&self) -> Option<String> {
        self.shared.facts.borrow().as_ref().err().cloned()
    }

    /// Why a server gets no commands. `None` if it does, or if that is not known yet.
    #[must_use]
    pub fn why_unusable(&self, id: &NodeId) -> Option<BackendError> {
        let facts = self.shared.facts.borrow().clone().ok()?;
        match facts.servers.get(id) {
            Some(server) => Some(BackendError::new(server.failure, server.verdict.obstacle()?.1)),
            // The map follows a commit a moment later.
            None if facts.stamp.is_some() => Some(BackendError::new(Failure::Down, "it has left the pool")),
            // A stopped server gets no health checks.
            None => Some(BackendError::new(Failure::Down, facts.verdict_of_unlisted(false).obstacle()?.1)),
        }
    }

    /// Whether a move runs, and has not given this server any partition yet.
    pub(crate) fn awaits_first_keys(&self, name: &str) -> bool {
        let Ok(facts) = self.shared.facts.borrow().clone() else { return false };
        let Some(owners) = &facts.owners else { return false };
        let position = facts.members.iter().position(|member| member.id.as_str() == name);
        facts.moving.is_some() && !owners.iter().any(|owner| Some(usize::from(*owner)) == position)
    }

    /// The number of clients, and the bytes that count towards [`RedisOptions::clients_bytes_max`].
    #[must_use]
    pub fn clients(&self) -> (usize, usize) {
        (self.shared.clients.count(), self.shared.clients.bytes())
    }

    /// Makes the change that a finding offers under this digest.
    ///
    /// # Errors
    /// No finding has this digest any more, the change would hide keys, a server cannot take the new record, or the change
    /// is not complete in time.
    pub async fn commit(&self, digest: &str) -> Result<(), CommitError> {
        self.operate(Operation::Commit(digest.to_owned())).await
    }

    /// Like [`Self::commit`], but keys that get another server are not found any more.
    ///
    /// # Errors
    /// As [`Self::commit`], apart from hidden keys.
    pub async fn commit_and_abandon(&self, digest: &str) -> Result<(), CommitError> {
        self.operate(Operation::Abandon(digest.to_owned())).await
    }

    /// Like [`Self::commit`], but the keys move to their new servers. Returns when the move has begun.
    ///
    /// # Errors
    /// As [`Self::commit`], or the keys cannot move.
    pub async fn commit_and_move(&self, digest: &str) -> Result<(), CommitError> {
        self.commit_and_move_with(digest, MoveOptions::default()).await
    }

    /// Like [`Self::commit_and_move`], with options.
    ///
    /// # Errors
    /// As [`Self::commit_and_move`].
    pub async fn commit_and_move_with(&self, digest: &str, options: MoveOptions) -> Result<(), CommitError> {
        self.operate(Operation::Move(digest.to_owned(), options)).await
    }

    /// Pauses the move at all proxies, or resumes it.
    ///
    /// # Errors
    /// No keys are moving, or the source does not take the order in time.
    pub async fn pause_move(&self, is_paused: bool) -> Result<(), CommitError> {
        self.operate(Operation::Pause(is_paused)).await
    }

    /// Leaves moves to other proxies. Returns when this process drives no move and no commit.
    pub async fn retire(&self) {
        let (done, is_done) = oneshot::channel();
        let _ = self.orders.send(Order::Retire(done));
        let _ = is_done.await;
    }

    /// How far the move is that is under way.
    #[must_use]
    pub fn moving(&self) -> Option<MoveFacts> {
        self.shared.moving.borrow().clone()
    }

    async fn operate(&self, operation: Operation) -> Result<(), CommitError> {
        let (reply, result) = oneshot::channel();
        let _ = self.orders.send(Order::Operate(operation, reply));
        result
            .await
            .map_err(|_| CommitError::Incomplete("the task that watches the servers has ended".to_owned()))?
    }
}
