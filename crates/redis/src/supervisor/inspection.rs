//! One listed server as the supervisor sees it: which of its addresses is the leader, and what the leader says.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ringway_backends::{Backend, BackendAddress, CheckConnector};
use ringway_control::backends::PARTITIONS_LABEL;
use ringway_resp::cluster::ClusterNode;
use ringway_resp::command::CommandTable;
use ringway_resp::keys::DATABASES;
use ringway_resp::merge::keyspace_line;
use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};
use ringway_topology::NodeId;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::Commands;
use super::access::Origin;
use super::cluster::ask_for_nodes;
use super::connection::{Connection, Endpoint, refusal};
use super::record::{self, Record, StoredRecord};
use crate::options::RedisOptions;
use crate::server::greeting::{REPLICA_PROBLEM, check_hello, hello};

/// Number of keys of each database that are examined before the first placement, and the most commands to find them.
const SAMPLE_KEYS: usize = 1_000;
const SAMPLE_SCANS_MAX: usize = 20;
/// Longest wait for the address of a replica or a sentinel.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// A server, and the connection to its leader.
pub(super) struct WatchedServer {
    /// The server as it was last listed.
    pub(super) listed: Backend,
    pub(super) origin: Origin,
    /// The address that was last found to be the leader, or else the listed one.
    pub(super) leader: Endpoint,
    /// A leader has been found. The listed address may be a former leader with old data.
    pub(super) has_leader: bool,
    /// The result of the last inspection.
    pub(super) report: Result<Report, String>,
    /// An inspection has succeeded.
    has_reported: bool,
    pub(super) commands: Option<Arc<Commands>>,
    /// The server has no functions, or has its record in a key for another reason.
    pub(super) has_record_key: bool,
    connection: Option<Connection>,
    /// The sentinel that answered last, by its position in the list.
    sentinel: Option<(usize, Connection)>,
    /// Why no sentinel named the leader.
    pub(super) sentinel_problem: Option<String>,
}

/// What a leader has said.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) record: Option<StoredRecord>,
    /// The node of a Redis Cluster answers commands with `CLUSTERDOWN`.
    pub(super) is_cluster_down: bool,
    /// Number of keys in each database that has some.
    pub(super) keys: BTreeMap<u32, u64>,
    /// The server deletes keys that have no time to live when its memory is full.
    pub(super) evicts: bool,
    /// The server refuses writes, because its memory is full.
    pub(super) is_full: bool,
    /// The server has reached `maxclients`.
    pub(super) refuses_clients: bool,
}

impl WatchedServer {
    pub(super) fn new(listed: Backend, origin: Origin) -> Self {
        Self {
            leader: endpoint_of(&listed),
            has_leader: false,
            listed,
            origin,
            report: Err("it has not been asked yet".to_owned()),
            has_reported: false,
            commands: None,
            has_record_key: false,
            connection: None,
            sentinel: None,
            sentinel_problem: None,
        }
    }

    /// The addresses that the list, `replicas` or a sentinel names for this server.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        [self.listed.address].into_iter().chain(self.has_leader.then_some(self.leader.address))
    }

    /// The only address that may get commands. A server that only the record names must first show its own record: a
    /// newer one may say that the listed servers have left the pool.
    pub(super) fn usable_address(&self) -> Option<SocketAddr> {
        (self.has_leader && (self.origin == Origin::List || self.has_reported)).then_some(self.leader.address)
    }

    /// Closes the connections, so that the next inspection logs in anew.
    pub(super) fn disconnect(&mut self) {
        (self.connection, self.sentinel) = (None, None);
    }

    pub(super) async fn inspect(&mut self, options: &RedisOptions, connector: &CheckConnector) {
        self.report = match self.find_leader(options, connector).await {
            Ok(()) => self.ask(options).await,
            Err(problem) => Err(problem),
        };
        self.has_reported |= self.report.is_ok();
        if self.report.is_err() {
            self.connection = None;
        }
    }

    /// Connects to the leader. Sentinels decide which address that is. Without them, the leader stays while it says so.
    async fn find_leader(
        &mut self,
        options: &RedisOptions,
        connector: &CheckConnector,
    ) -> Result<(), String> {
        let id = self.listed.id.clone();
        if self.origin == Origin::UnconfirmedRecord && options.sentinels.is_empty() {
            return Err(format!(
                "only the record names its address {}, and no listed server is at its recorded address, as after the \
                 restore of a backup elsewhere",
                self.listed.address
            ));
        }
        let candidates = match options.sentinels.is_empty() {
            true => {
                let replicas = join_all(options.replicas.get(&id).into_iter().flatten().map(resolve)).await;
                [endpoint_of(&self.listed)].into_iter().chain(replicas.into_iter().flatten()).collect()
            }
            false => {
                let named = self.ask_sentinels(options, connector).await;
                self.sentinel_problem = named.as_ref().err().cloned();
                match named {
                    Ok(leader) => vec![leader],
                    Err(_) if self.has_leader => vec![self.leader.clone()],
                    Err(problem) => {
                        self.sentinel_problem = None;
                        return Err(format!("no sentinel names its leader: {problem}"));
                    }
                }
            }
        };
        let greeting = hello(Version::Resp2, options.login.as_ref());
        if let Some(connection) = self.connection.as_mut().filter(|_| candidates.contains(&self.leader))
            && connection
                .send(&greeting)
                .await
                .is_ok_and(|reply| check_hello(Reply(&reply), options.is_cluster).is_ok())
        {
            return Ok(());
        }
        let was_leader = self.has_leader.then(|| self.leader.clone());
        if !options.replicas.contains_key(&id) {
            (self.leader, self.has_leader) = (candidates[0].clone(), true);
        }
        let greetings: Vec<_> = candidates
            .iter()
            .map(|endpoint| greet(connector, &id, endpoint, &greeting, options.is_cluster))
            .collect();
        let (mut leaders, mut problems) = (Vec::new(), Vec::new());
        for (endpoint, result) in candidates.iter().zip(join_all(greetings).await) {
            match result {
                Ok(leader) => leaders.push(leader),
                Err(problem) => problems.push(format!("{}: {problem}", endpoint.address)),
            }
        }
        if leaders.iter().any(|(endpoint, ..)| Some(endpoint) == was_leader.as_ref()) {
            leaders.retain(|(endpoint, ..)| Some(endpoint) == was_leader.as_ref());
        }
        if let [(one, ..), (other, ..), ..] = leaders.as_slice() {
            return Err(format!("both {} and {} say that they are its leader", one.address, other.address));
        }
        let (leader, mut connection, reply) = leaders.pop().ok_or_else(|| problems.join("; "))?;
        (self.leader, self.has_leader) = (leader, true);
        self.commands = Some(Arc::new(read_commands(&mut connection, Reply(&reply)).await?));
        self.connection = Some(connection);
        Ok(())
    }

    async fn ask_sentinels(
        &mut self,
        options: &RedisOptions,
        connector: &CheckConnector,
    ) -> Result<Endpoint, String> {
        let (first, mut open) =
            self.sentinel.take().map_or((0, None), |(position, open)| (position, Some(open)));
        let mut problems = Vec::new();
        for position in (0..options.sentinels.len()).map(|step| (first + step) % options.sentinels.len()) {
            match ask_sentinel(open.take(), &options.sentinels[position], &self.listed.id, options, connector)
                .await
            {
                Ok((connection, leader)) => {
                    self.sentinel = Some((position, connection));
                    return Ok(leader);
                }
                Err(problem) => problems.push(format!("{}: {problem}", options.sentinels[position])),
            }
        }
        Err(problems.join("; "))
    }

    async fn ask(&mut self, options: &RedisOptions) -> Result<Report, String> {
        let connection = self.connection.as_mut().ok_or("it is not connected")?;
        let info = connection.call(&["INFO"]).await?;
        let info = String::from_utf8_lossy(Reply(&info).text().unwrap_or_default());
        if info_field(&info, "loading") == Some("1") {
            return Err("it is loading its data".to_owned());
        }
        let number = |name| info_field(&info, name).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let (limit, policy) =
            (number("maxmemory"), info_field(&info, "maxmemory_policy").unwrap_or_default());
        let mut report = Report {
            record: None,
            is_cluster_down: false,
            keys: info
                .lines()
                .filter_map(keyspace_line)
                .map(|(database, keys, _)| (database, keys))
                .collect(),
            evicts: limit > 0 && policy.starts_with("allkeys"),
            is_full: limit > 0 && policy == "noeviction" && number("used_memory") > limit,
            refuses_clients: (1..=number("connected_clients") + number("cluster_connections"))
                .contains(&number("maxclients")),
        };
        if options.is_cluster {
            let state = connection.call(&["CLUSTER", "INFO"]).await?;
            let state = String::from_utf8_lossy(Reply(&state).text().unwrap_or_default());
            report.is_cluster_down = info_field(&state, "cluster_state") == Some("fail");
        }
        if options.has_record() {
            let [of_function, of_key] = record::read_commands();
            let (of_function, of_key) =
                (connection.send(&of_function).await?, connection.send(&of_key).await?);
            let (of_function, of_key) = (Reply(&of_function), Reply(&of_key));
            if of_function.is_server_error() || (of_function.is_error() && of_key.is_error()) {
                return Err(refusal("GET", of_key));
            }
            let has_functions =
                !of_function.is_error() || of_function.0.starts_with(b"-ERR Function not found");
            let text = if of_function.is_error() { of_key.text() } else { of_function.text() };
            self.has_record_key = !has_functions || (of_function.is_error() && text.is_some());
            let unreadable = "its record is damaged, or is from a later version of ringway";
            report.record = text.map(|text| StoredRecord::parse(text).ok_or(unreadable)).transpose()?;
        }
        Ok(report)
    }

    /// The nodes of the Redis Cluster, as a leader sees them that has answered the last inspection.
    pub(super) async fn cluster_nodes(&mut self) -> Option<Vec<ClusterNode>> {
        let mut connection = self.connection.take()?;
        let nodes = ask_for_nodes(&mut connection, &self.leader).await.ok()?;
        self.connection = Some(connection);
        Some(nodes)
    }

    /// Whether this is a former leader of a Redis Cluster. Other nodes take seconds to learn that it is a replica now.
    pub(super) fn has_stepped_down(&self) -> bool {
        self.listed.metadata.get(PARTITIONS_LABEL).is_some_and(String::is_empty)
            && self.report.as_ref().is_err_and(|problem| problem.ends_with(REPLICA_PROBLEM))
    }

    /// Writes the server's record. Without `replaces`, only if it has none.
    pub(super) async fn write_record(&mut self, record: &Record, replaces: bool) -> Result<(), String> {
        let server = self.listed.id.to_string();
        let cannot = |problem: String| format!("{server} cannot take the record: {problem}");
        let mut connection =
            self.connection.take().ok_or_else(|| cannot("it is not connected".to_owned()))?;
        let reply = connection
            .send(&record.write_command(&server, self.has_record_key, replaces))
            .await
            .map_err(cannot)?;
        self.connection = Some(connection);
        if Reply(&reply).is_error() || Reply(&reply).text().is_none() {
            return Err(cannot(refusal(
                if self.has_record_key { "SET" } else { "FUNCTION LOAD" },
                Reply(&reply),
            )));
        }
        if let Ok(report) = &mut self.report {
            report.record = Some(StoredRecord { server, record: record.clone() });
        }
        Ok(())
    }

    /// Some keys of each database, with the number of the database.
    pub(super) async fn sample_keys(&mut self) -> Result<Vec<(u8, Vec<u8>)>, String> {
        let databases = self.report.iter().flat_map(|report| report.keys.keys());
        let databases: Vec<u8> = databases
            .filter_map(|number| u8::try_from(*number).ok())
            .filter(|number| *number < DATABASES)
            .collect();
        let mut connection = self.connection.take().ok_or("it is not connected")?;
        let mut sample = Vec::new();
        for database in databases {
            connection.call(&["SELECT", &database.to_string()]).await?;
            let (mut cursor, before) = ("0".to_owned(), sample.len());
            for _ in 0..SAMPLE_SCANS_MAX {
                let reply = connection.call(&["SCAN", &cursor, "COUNT", &SAMPLE_KEYS.to_string()]).await?;
                let mut items = Reply(&reply).items();
                cursor = write::echo(items.next().and_then(Reply::text).unwrap_or(b"0"));
                sample.extend(
                    items.flat_map(Reply::items).filter_map(|key| Some((database, key.text()?.to_vec()))),
                );
                if cursor == "0" || sample.len() - before >= SAMPLE_KEYS {
                    break;
                }
            }
        }
        connection.call(&["SELECT", "0"]).await?;
        self.connection = Some(connection);
        Ok(sample)
    }
}

/// Connects to an address that may be the leader. Returns the address, the connection and the reply to `HELLO`.
async fn greet(
    connector: &CheckConnector,
    id: &NodeId,
    endpoint: &Endpoint,
    hello: &[u8],
    is_cluster: bool,
) -> Result<(Endpoint, Connection, Vec<u8>), String> {
    let mut connection = Connection::open(connector, id, endpoint).await?;
    let reply = connection.send(hello).await?;
    check_hello(Reply(&reply), is_cluster).map(|()| (endpoint.clone(), connection, reply))
}

fn endpoint_of(listed: &Backend) -> Endpoint {
    Endpoint { address: listed.address, host: listed.host.clone() }
}

async fn resolve(address: &BackendAddress) -> Option<Endpoint> {
    match address {
        BackendAddress::Ip(address) => Some(Endpoint { address: *address, host: None }),
        BackendAddress::Host(host, port) => {
            let found = timeout(LOOKUP_TIME_MAX, lookup_host((host.as_str(), *port))).await;
            let address = found.ok()?.ok()?.min()?;
            Some(Endpoint { address, host: Some(host.clone()) })
        }
    }
}

async fn read_commands(connection: &mut Connection, hello: Reply<'_>) -> Result<Commands, String> {
    let field = |name| write::echo(hello.field(name).and_then(Reply::text).unwrap_or_default());
    let table = CommandTable::from_reply(Reply(&connection.call(&["COMMAND"]).await?));
    Ok(Commands {
        table: table.ok_or("it names no commands")?,
        server: field("server"),
        version: field("version"),
    })
}

async fn ask_sentinel(
    open: Option<Connection>,
    sentinel: &BackendAddress,
    id: &NodeId,
    options: &RedisOptions,
    connector: &CheckConnector,
) -> Result<(Connection, Endpoint), String> {
    let mut connection = match open {
        Some(connection) => connection,
        None => {
            let endpoint = resolve(sentinel).await.ok_or("its name does not resolve")?;
            let mut connection = Connection::open(connector, id, &endpoint).await?;
            if Reply(&connection.send(&hello(Version::Resp2, options.sentinel_login.as_ref())).await?)
                .is_error()
            {
                return Err("it refuses the login; see `redis.sentinel_password`".to_owned());
            }
            connection
        }
    };
    let reply = connection.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", id.as_str()]).await?;
    let words: Vec<String> = Reply(&reply)
        .items()
        .filter_map(Reply::text)
        .map(|word| String::from_utf8_lossy(word).into_owned())
        .collect();
    let [host, port] = words.as_slice() else {
        return Err(format!("it watches no leader with the name `{id}`"));
    };
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let leader = resolve(&address.parse()?).await.ok_or("the leader's name does not resolve")?;
    Ok((connection, leader))
}
