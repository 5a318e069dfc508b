//! One listed server as the supervisor sees it: which of its addresses is the leader, and what the leader says.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use ringway_backends::{Backend, CheckConnector};
use ringway_control::backends::PARTITIONS_LABEL;
use ringway_resp::cluster::ClusterNode;
use ringway_resp::command::CommandTable;
use ringway_resp::keys::DATABASES;
use ringway_resp::merge::keyspace_line;
use ringway_resp::reply::{Reply, info_field};
use ringway_resp::{Version, write};

use super::Commands;
use super::access::Origin;
use super::cluster::ask_for_nodes;
use super::connection::{Connection, Endpoint, refusal};
use super::primary::PrimaryWatch;
use super::record::{self, Record, StoredRecord};
use crate::options::RedisOptions;
use crate::server::greeting::{REPLICA_PROBLEM, check_hello, hello};

/// Number of keys of each database that are examined before the first placement, and the most commands to find them.
const SAMPLE_KEYS: usize = 1_000;
const SAMPLE_SCANS_MAX: usize = 20;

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
    pub(super) watch: PrimaryWatch,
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
            leader: Endpoint::of(&listed),
            has_leader: false,
            listed,
            origin,
            report: Err("it has not been asked yet".to_owned()),
            has_reported: false,
            commands: None,
            has_record_key: false,
            connection: None,
            watch: PrimaryWatch::Listed,
        }
    }

    /// The addresses that the list, `replicas` or a sentinel names for this server.
    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        [self.listed.address]
            .into_iter()
            .chain(self.has_leader.then_some(self.leader.address))
            .chain(self.watch.addresses())
    }

    /// The only address that may get commands. A server that only the record names must first show its own record: a
    /// newer one may say that the listed servers have left the pool.
    pub(super) fn usable_address(&self) -> Option<SocketAddr> {
        (self.has_leader && (self.origin == Origin::List || self.has_reported)).then_some(self.leader.address)
    }

    /// Closes the connections, so that the next inspection logs in anew.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
        self.watch.disconnect();
    }

    pub(super) async fn inspect(&mut self, options: &Arc<RedisOptions>, connector: &CheckConnector) {
        self.report = match self.connect_to_primary(options, connector).await {
            Ok(()) => self.ask(options).await,
            Err(problem) => Err(problem),
        };
        self.has_reported |= self.report.is_ok();
        if self.report.is_err() {
            self.connection = None;
        }
    }

    async fn connect_to_primary(
        &mut self,
        options: &Arc<RedisOptions>,
        connector: &CheckConnector,
    ) -> Result<(), String> {
        if self.origin == Origin::UnconfirmedRecord && options.sentinels.is_empty() {
            self.has_leader = false;
            return Err(format!(
                "only the record names its address {}, and no listed server is at its recorded address, as after the \
                 restore of a backup elsewhere",
                self.listed.address
            ));
        }
        let in_use = self.report.is_ok().then_some(&self.leader);
        let found = self.watch.find(&self.listed, in_use, options, connector).await;
        self.has_leader = found.is_ok();
        let primary = found.clone().unwrap_or_else(|_| Endpoint::of(&self.listed));
        if std::mem::replace(&mut self.leader, primary) != self.leader {
            self.connection = None;
        }
        found?;
        let greeting = hello(Version::Resp2, options.login.as_ref());
        if let Some(connection) = &mut self.connection
            && let Ok(reply) = connection.send(&greeting).await
            && check_hello(Reply(&reply), options.is_cluster).is_ok()
        {
            return Ok(());
        }
        let greet = async {
            let mut connection = Connection::open(connector, &self.listed.id, &self.leader).await?;
            let reply = connection.send(&greeting).await?;
            check_hello(Reply(&reply), options.is_cluster).map(|()| (connection, reply))
        };
        let (mut connection, reply) =
            greet.await.map_err(|problem| format!("{}: {problem}", self.leader.address))?;
        self.commands = Some(Arc::new(read_commands(&mut connection, Reply(&reply)).await?));
        self.connection = Some(connection);
        Ok(())
    }

    async fn ask(&mut self, options: &RedisOptions) -> Result<Report, String> {
        let connection = self.connection.as_mut().ok_or("it is not connected")?;
        let info = connection.info().await?;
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

async fn read_commands(connection: &mut Connection, hello: Reply<'_>) -> Result<Commands, String> {
    let field = |name| write::echo(hello.field(name).and_then(Reply::text).unwrap_or_default());
    let table = CommandTable::from_reply(Reply(&connection.call(&["COMMAND"]).await?));
    Ok(Commands {
        table: table.ok_or("it names no commands")?,
        server: field("server"),
        version: field("version"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_only_the_record_names_gets_no_commands_before_its_first_report() {
        let address = SocketAddr::from(([10, 0, 0, 1], 6379));
        let (id, weight, metadata) = ("r1".parse().unwrap(), ringway_topology::Weight::ONE, BTreeMap::new());
        let listed = Backend { id, address, host: None, weight, zone: None, drain: false, metadata };
        let usable = |origin, has_reported| {
            let server = WatchedServer::new(listed.clone(), origin);
            WatchedServer { has_leader: true, has_reported, ..server }.usable_address()
        };
        assert_eq!(usable(Origin::Record, false), None);
        assert_eq!([usable(Origin::Record, true), usable(Origin::List, false)], [Some(address); 2]);
    }
}
