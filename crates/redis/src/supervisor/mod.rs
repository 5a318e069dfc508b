//! The task that watches the servers of a pool. It stands between the list and the map: the map has the servers of the
//! record, each at the address of its leader, whatever the list says.

mod access;
mod cluster;
mod connection;
mod first_placement;
mod inspection;
mod judgement;
mod primary;
pub(crate) mod record;
mod survey;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ringway_backends::{Backend, CheckConnector, Observation};
use ringway_control::backends::ListProblem;
use ringway_resp::command::CommandTable;
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, NodeId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

use self::access::Origin;
use self::cluster::Cluster;
use self::first_placement::{Candidate, SampledKey};
use self::inspection::WatchedServer;
use self::judgement::Standing;
use self::record::{Layout, Record};
pub use self::survey::{Survey, survey};
use crate::options::RedisOptions;
use crate::service::{ServiceProblem, Shared};

/// Pause between two inspections.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest pause. With sentinels or replicas it is taken twice, because a former primary loses the writes that it takes.
const INSPECTION_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Pause between two searches for misplaced keys, while the first placement is refused.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// What the workers need to know of the servers.
#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) commands: Arc<Commands>,
    pub(crate) rules: KeyRules,
    pub(crate) servers: BTreeMap<NodeId, ServerFacts>,
}

/// The commands of the server that has the most, and its name and version.
#[derive(Debug)]
pub(crate) struct Commands {
    pub(crate) table: CommandTable,
    pub(crate) server: String,
    pub(crate) version: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServerFacts {
    pub(crate) is_up: bool,
    /// The only address that may get commands. `None` until a leader has been found.
    pub(crate) leader: Option<SocketAddr>,
    /// `None` in a cache.
    pub(crate) record: Option<ExpectedRecord>,
}

/// The record that a server must have.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ExpectedRecord {
    pub(crate) first_line: String,
    pub(crate) is_key: bool,
    pub(crate) write_command: Vec<u8>,
}

/// What the supervisor is told.
#[derive(Debug)]
pub(crate) enum Order {
    /// Take the listed servers from the first channel, and send those of the map to the second one.
    Follow(mpsc::Receiver<Observation>, mpsc::Sender<Observation>),
    /// Make the change with this digest.
    Commit(String, oneshot::Sender<Result<(), String>>),
}

pub(crate) struct Supervisor {
    shared: Arc<Shared>,
    settings: ClusterSettings,
    connector: CheckConnector,
    options: Arc<RedisOptions>,
    /// The last valid list, or the leaders of the Redis Cluster that it leads to. Empty before the first one.
    listed: Vec<Backend>,
    cluster: Cluster,
    /// Why the list cannot be read.
    list_problem: Option<String>,
    /// The listed servers and those of the record.
    servers: BTreeMap<NodeId, WatchedServer>,
    record: Option<Record>,
    /// Why the first placement of this layout was refused, and when.
    misplaced: Option<(Layout, ServiceProblem, Instant)>,
    /// What was last sent towards the map.
    sent: Vec<Observation>,
}

impl Supervisor {
    pub(crate) fn new(shared: Arc<Shared>, settings: ClusterSettings, connector: CheckConnector) -> Self {
        let options = Arc::clone(&shared.options.borrow());
        let (listed, cluster, list_problem, servers, record, misplaced, sent) = Default::default();
        Self {
            shared,
            settings,
            connector,
            options,
            listed,
            cluster,
            list_problem,
            servers,
            record,
            misplaced,
            sent,
        }
    }

    /// Runs until all senders of `orders` are gone.
    pub(crate) async fn run(mut self, mut orders: mpsc::UnboundedReceiver<Order>) {
        // Closed until the first order.
        let (mut lists, mut placed) = (mpsc::channel(1).1, mpsc::channel(1).0);
        let shared = Arc::clone(&self.shared);
        loop {
            // Commands wait for the successor of a server that is down, and subscribers for its return.
            let is_one_down = self.servers.values().any(|server| server.report.is_err());
            let is_urgent =
                is_one_down || !self.options.sentinels.is_empty() || !self.options.replicas.is_empty();
            let pause = if is_urgent { INSPECTION_INTERVAL_MIN } else { INSPECTION_INTERVAL };
            let mut commit = None;
            tokio::select! {
                order = orders.recv() => match order {
                    Some(Order::Follow(new_lists, new_placed)) => {
                        (lists, placed) = (new_lists, new_placed);
                        self.sent.clear();
                        continue;
                    }
                    Some(Order::Commit(digest, reply)) => commit = Some((digest, reply)),
                    None => return,
                },
                Some(observation) = lists.recv() => self.take_list(observation),
                () = shared.inspection_wanted.notified() => {}
                () = sleep(pause) => {}
            }
            self.inspect().await;
            self.follow_cluster().await;
            let committed = match commit {
                Some((digest, reply)) => Some((reply, self.commit(&digest).await)),
                None => None,
            };
            let refusal = self.follow_record().await.err();
            self.publish(refusal, &placed).await;
            if let Some((reply, result)) = committed {
                let _ = reply.send(result);
            }
            sleep(INSPECTION_INTERVAL_MIN).await;
        }
    }

    fn take_list(&mut self, observation: Observation) {
        self.list_problem = match observation {
            Observation::Failed(problem) => Some(problem),
            Observation::Backends(list) => match ListProblem::check(&list) {
                Err(problem) => Some(problem.to_string()),
                Ok(()) if list.iter().all(|server| server.drain) => {
                    Some("every server is drained".to_owned())
                }
                Ok(()) => {
                    *if self.options.is_cluster { &mut self.cluster.seeds } else { &mut self.listed } = list;
                    None
                }
            },
        };
    }

    /// Asks all servers at the same time.
    async fn inspect(&mut self) {
        let options = Arc::clone(&self.shared.options.borrow());
        if !Arc::ptr_eq(&options, &self.options) {
            self.options = options;
            self.servers.values_mut().for_each(WatchedServer::disconnect);
        }
        self.watch_servers();
        join_all(self.servers.values_mut().map(|server| server.inspect(&self.options, &self.connector)))
            .await;
    }

    /// Takes the leaders of a Redis Cluster as the list.
    async fn follow_cluster(&mut self) {
        if self.cluster.seeds.is_empty() {
            return;
        }
        // A frozen server delays the inspection by seconds, so the lists are read after it.
        let lists = join_all(self.servers.values_mut().map(WatchedServer::cluster_nodes)).await;
        let lists = lists.into_iter().flatten().collect();
        let Some(leaders) = self.cluster.follow(lists, &self.options, &self.connector).await else { return };
        let addresses =
            |list: &[Backend]| -> Vec<_> { list.iter().map(|one| (one.id.clone(), one.address)).collect() };
        let are_others = addresses(&leaders) != addresses(&self.listed);
        self.listed = leaders;
        if are_others {
            self.inspect().await;
        }
        self.servers.retain(|_, server| !server.has_stepped_down());
        self.listed.retain(|leader| self.servers.contains_key(&leader.id));
    }

    /// Watches the listed servers and those of the record, and no others.
    fn watch_servers(&mut self) {
        let mut before = std::mem::take(&mut self.servers);
        for listed in &self.listed {
            let known = before.remove(&listed.id).filter(|server| server.origin != Origin::UnconfirmedRecord);
            let mut server = known.unwrap_or_else(|| WatchedServer::new(listed.clone(), Origin::List));
            (server.listed, server.origin) = (listed.clone(), Origin::List);
            self.servers.insert(listed.id.clone(), server);
        }
        let Some(record) = &self.record else { return };
        let named =
            self.servers.iter().flat_map(|(id, server)| server.addresses().map(|at| (id.as_str(), at)));
        let origins = access::origins(&record.addresses, &named.collect::<Vec<_>>());
        for member in record.members() {
            let origin = origins[member.id.as_str()];
            let known = before.remove(&member.id).filter(|server| {
                server.origin == Origin::List
                    || (server.origin, server.listed.address) == (origin, member.address)
            });
            self.servers
                .entry(member.id.clone())
                .or_insert_with(|| known.unwrap_or_else(|| WatchedServer::new(member, origin)));
        }
    }

    fn wanted_layout(&self) -> Layout {
        Layout::new(&self.settings, &self.options.keys, &self.listed)
    }

    /// Takes the newest record that a server has, or writes the first one. The error says why no key can be served.
    async fn follow_record(&mut self) -> Result<(), ServiceProblem> {
        if !self.options.has_record() || self.listed.is_empty() {
            return Ok(());
        }
        self.find_newest_record().await?;
        let Some(record) = &self.record else {
            self.check_first_placement().await?;
            let next = "the proxy tries again every second".to_owned();
            return self.write_layout().await.map_err(|problem| ServiceProblem::new(problem, next));
        };
        for server in self.servers.values_mut() {
            if Standing::of(server, record) == Standing::Outdated {
                // The server's identity is right, so it is usable also if this fails.
                let _ = server.write_record(record, true).await;
            }
        }
        Ok(())
    }

    /// Takes the newest record, and asks its members until none has a newer one.
    async fn find_newest_record(&mut self) -> Result<(), ServiceProblem> {
        loop {
            let stored = self.servers.iter().filter_map(|(id, server)| {
                Some((id.as_str(), server.report.as_ref().ok()?.record.as_ref()?))
            });
            let newest = judgement::newest(self.record.as_ref(), &stored.collect::<Vec<_>>())?;
            if newest == self.record.as_ref() {
                return Ok(());
            }
            self.record = newest.cloned();
            self.inspect().await;
        }
    }

    fn configured(&self) -> Candidate {
        Candidate {
            settings: self.settings.clone(),
            rules: self.options.keys.clone(),
            servers: self.listed.clone(),
        }
    }

    /// Describes the keys of a sample that a placement would not find, if there are any.
    async fn find_misplaced(&mut self, placement: Candidate) -> Result<Option<String>, ServiceProblem> {
        let mut sample = Vec::new();
        for (id, server) in self.servers.iter_mut().filter(|(_, server)| server.report.is_ok()) {
            let keys = server.sample_keys().await.map_err(|problem| unasked(id, &problem))?;
            let keys = keys.into_iter().filter(|(_, key)| key != record::KEY.as_bytes());
            sample.extend(keys.map(|(database, key)| SampledKey { server: id.clone(), database, key }));
        }
        let search =
            tokio::task::spawn_blocking(move || first_placement::describe_misplaced(&placement, &sample));
        Ok(search.await.unwrap_or_else(|error| Some(error.to_string())))
    }

    /// Checks that all servers answer, and that the settings find the keys that they hold.
    async fn check_first_placement(&mut self) -> Result<(), ServiceProblem> {
        let wanted = self.wanted_layout();
        if let Some((id, problem)) =
            self.servers.iter().find_map(|(id, server)| Some((id, server.report.as_ref().err()?)))
        {
            return Err(unasked(id, problem));
        }
        if let Some((layout, problem, at)) = &self.misplaced
            && *layout == wanted
            && at.elapsed() < SAMPLE_INTERVAL
        {
            return Err(problem.clone());
        }
        let Some(misplaced) = self.find_misplaced(self.configured()).await? else { return Ok(()) };
        let digest = judgement::layout_digest(&self.shared.pool, None, &wanted);
        let problem = ServiceProblem {
            what: format!("the servers hold keys already: {misplaced}"),
            next: format!(
                "set the placement that has put them there, or run `ringway commit {digest}` to go on without these keys"
            ),
            is_warning: false,
            digest: Some(digest),
        };
        self.misplaced = Some((wanted, problem.clone(), Instant::now()));
        Err(problem)
    }

    /// Puts the configured layout into force, by writing the next version of the record to all servers.
    async fn write_layout(&mut self) -> Result<(), String> {
        let layout = self.wanted_layout();
        let (pool, version) = match &self.record {
            Some(record) => (record.pool.clone(), record.version + 1),
            None => (format!("{:016x}", getrandom::u64().map_err(|error| error.to_string())?), 1),
        };
        let is_member = |id: &NodeId| layout.servers.contains_key(id.as_str());
        let addresses = self.servers.iter().filter(|(id, _)| is_member(id));
        let addresses = addresses.map(|(id, server)| (id.to_string(), server.leader.address)).collect();
        let record = Record { pool, version, layout: layout.clone(), addresses };
        for (id, server) in self.servers.iter().filter(|(id, _)| is_member(id)) {
            let was_member =
                self.record.as_ref().is_some_and(|old| old.layout.servers.contains_key(id.as_str()));
            match Standing::of(server, &record) {
                Standing::Outdated | Standing::Current => {}
                Standing::Empty | Standing::Named(_) if !was_member => {}
                _ => {
                    return Err(format!(
                        "{id} has a problem of its own, which comes first; see `ringway status`"
                    ));
                }
            }
        }
        // In the order of names: of two proxies that write a first record, one fails at the first server.
        for (id, server) in &mut self.servers {
            if is_member(id) {
                server.write_record(&record, version > 1).await?;
            } else if Standing::of(server, &record) == Standing::Outdated {
                // The server leaves the pool. If this fails, the newer record of the members still counts.
                let _ = server.write_record(&record, true).await;
            }
        }
        tracing::info!(
            version,
            servers = record.layout.servers.len(),
            "the servers have a new record of the placement"
        );
        self.record = Some(record);
        self.watch_servers();
        Ok(())
    }

    async fn commit(&mut self, digest: &str) -> Result<(), String> {
        for server in self.servers.values_mut() {
            let is_meant = |address: &&SocketAddr| {
                digest == judgement::primary_digest(&self.shared.pool, server, **address)
            };
            if let Some(&address) = server.watch.unused_primaries().iter().find(is_meant) {
                server.watch.accept(address);
                server.inspect(&self.options, &self.connector).await;
                return Ok(());
            }
        }
        // Another proxy may have written a record since the operator has read the digest.
        let _ = self.follow_record().await;
        if digest == judgement::layout_digest(&self.shared.pool, self.record.as_ref(), &self.wanted_layout())
        {
            return self.write_layout().await;
        }
        let record = self.record.as_ref().ok_or("the servers have no record yet")?;
        let is_meant = |server: &&mut WatchedServer| {
            Standing::of(server, record) == Standing::Empty
                && digest == judgement::server_digest(&self.shared.pool, record, server)
        };
        match self.servers.values_mut().find(is_meant) {
            Some(server) => server.write_record(record, false).await,
            None => Err("the servers or the settings have changed".to_owned()),
        }
    }

    /// Tells status pages, the workers and the map what is known. `refusal`: why no key can be served.
    async fn publish(&mut self, refusal: Option<ServiceProblem>, placed: &mpsc::Sender<Observation>) {
        let (pool, record) = (&self.shared.pool, self.record.as_ref());
        let of_layout = refusal.or_else(|| judgement::of_layout(pool, record?, &self.wanted_layout()));
        let of_cluster = self.cluster.problem();
        let refusal = of_layout.as_ref().filter(|problem| !problem.is_warning);
        let facts = match refusal.or(of_cluster.as_ref().filter(|_| self.listed.is_empty())) {
            Some(refusal) => Err(refusal.what.clone()),
            None => self.facts(),
        };
        let observations = match &facts {
            Ok(_) => [Observation::Backends(self.members())]
                .into_iter()
                .chain(self.list_problem.clone().map(Observation::Failed))
                .collect(),
            Err(problem) => vec![Observation::Failed(problem.clone())],
        };
        let of_servers = self.servers.values().flat_map(|server| judgement::of_server(pool, server, record));
        let of_pause = self.shared.clients.current_pause().map(judgement::of_pause);
        self.report(of_layout.into_iter().chain(of_cluster).chain(of_servers).chain(of_pause).collect());
        self.shared.facts.send_if_modified(|published| {
            let is_same = match (&*published, &facts) {
                (Ok(old), Ok(new)) => {
                    Arc::ptr_eq(&old.commands, &new.commands)
                        && (&old.rules, &old.servers) == (&new.rules, &new.servers)
                }
                (old, new) => old.as_ref().err() == new.as_ref().err(),
            };
            *published = facts.map(Arc::new);
            !is_same
        });
        if observations != self.sent
            && (self.list_problem.is_some() || !self.listed.is_empty() || !self.cluster.seeds.is_empty())
        {
            for observation in &observations {
                let _ = placed.send(observation.clone()).await;
            }
            self.sent = observations;
        }
    }

    fn report(&self, problems: Vec<ServiceProblem>) {
        let before = self.shared.problems.send_replace(problems.clone());
        for ServiceProblem { what, next, .. } in problems.iter().filter(|problem| !before.contains(problem)) {
            tracing::warn!("{what}; {next}");
        }
        if problems.is_empty() && !before.is_empty() {
            tracing::info!("all servers can be used, as they are listed");
        }
    }

    /// The servers of the map.
    fn members(&self) -> Vec<Backend> {
        let mut members = self.record.as_ref().map_or_else(|| self.listed.clone(), Record::members);
        for member in &mut members {
            if let Some(server) = self.servers.get(&member.id) {
                (member.address, member.host) = (server.leader.address, server.leader.host.clone());
            }
        }
        members
    }

    fn facts(&self) -> Result<Facts, String> {
        let commands = self.servers.values().filter_map(|server| server.commands.as_ref());
        let Some(commands) = commands.max_by_key(|commands| commands.table.count()) else {
            let of_server = self.servers.values().find_map(|server| server.report.as_ref().err());
            return Err(of_server.or(self.list_problem.as_ref()).cloned().unwrap_or_default());
        };
        let record = self.record.as_ref();
        let of_server = |(id, server): (&NodeId, &WatchedServer)| {
            let is_right =
                |record| matches!(Standing::of(server, record), Standing::Current | Standing::Outdated);
            let expected = record.map(|record| ExpectedRecord {
                first_line: record.first_line(id.as_str()),
                is_key: server.has_record_key,
                write_command: record.write_command(id.as_str(), server.has_record_key, true),
            });
            (
                id.clone(),
                ServerFacts {
                    is_up: server.report.is_ok() && record.is_none_or(is_right),
                    leader: server.usable_address(),
                    record: expected,
                },
            )
        };
        Ok(Facts {
            commands: Arc::clone(commands),
            rules: record.map_or_else(|| self.options.keys.clone(), |record| record.layout.rules()),
            servers: self.servers.iter().map(of_server).collect(),
        })
    }
}

fn unasked(id: &NodeId, problem: &str) -> ServiceProblem {
    let what =
        format!("keys are placed when all servers have answered once, and {id} cannot be used: {problem}");
    ServiceProblem::new(what, "start it, or correct its address or the login".to_owned())
}
