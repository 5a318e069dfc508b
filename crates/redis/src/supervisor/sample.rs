//! Reads a sample of the stored keys, and compares it with a placement.

use ringway_backends::CheckConnector;
use ringway_redis_core::{Address, Ask, Endpoint, KeyCheck, Settings, hello, record};
use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use ringway_topology::NodeId;

use super::connection::Connection;
use super::first_placement::{Candidate, SampledKey, describe_misplaced};

/// Number of keys of each database that are examined, and the most commands to find them.
const SAMPLE_KEYS: usize = 1_000;
const SAMPLE_SCANS_MAX: usize = 20;

/// Describes the keys of a sample that a placement would not find, if there are any.
pub(super) async fn check_keys(
    KeyCheck { rules, members, servers }: KeyCheck,
    settings: &Settings,
    connector: &CheckConnector,
) -> Result<Option<String>, String> {
    let mut sample = Vec::new();
    for (server, endpoint, databases) in &servers {
        let mut scanner =
            Scanner { server, endpoint, settings, connector, connection: Connection::default() };
        for database in databases.iter().filter_map(|number| u8::try_from(*number).ok()) {
            let keys = scanner.scan(database).await;
            let keys =
                keys.map_err(|problem| format!("the keys of {server} cannot be examined: {problem}"))?;
            let keys = keys.into_iter().filter(|key| key != record::KEY.as_bytes());
            sample.extend(keys.map(|key| SampledKey { server: server.clone(), database, key }));
        }
    }
    let placement = Candidate { settings: settings.placement.clone(), rules, servers: members };
    let search = tokio::task::spawn_blocking(move || describe_misplaced(&placement, &sample));
    search.await.map_err(|error| error.to_string())
}

struct Scanner<'a> {
    server: &'a NodeId,
    endpoint: &'a Endpoint,
    settings: &'a Settings,
    connector: &'a CheckConnector,
    connection: Connection,
}

impl Scanner<'_> {
    async fn scan(&mut self, database: u8) -> Result<Vec<Vec<u8>>, String> {
        let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
        for _ in 0..SAMPLE_SCANS_MAX {
            let commands = vec![
                hello(Version::Resp2, self.settings.login.as_ref()),
                write::command(["SELECT", &database.to_string()]),
                write::command(["SCAN", &cursor, "COUNT", &SAMPLE_KEYS.to_string()]),
            ];
            let (server, address) = (self.server.clone(), Address::Resolved(self.endpoint.clone()));
            let ask = Ask { channel: 0, server, address, commands, needs_same_connection: false };
            let replies = self.connection.ask(self.connector, ask).await?.replies;
            if let Some(error) = replies[1..].iter().map(|reply| Reply(reply)).find(|reply| reply.is_error())
            {
                return Err(format!("it replies `{}`", write::echo(error.text().unwrap_or_default())));
            }
            let mut items = Reply(&replies[2]).items();
            cursor = write::echo(items.next().and_then(Reply::text).unwrap_or(b"0"));
            keys.extend(items.flat_map(Reply::items).filter_map(|key| Some(key.text()?.to_vec())));
            if cursor == "0" || keys.len() >= SAMPLE_KEYS {
                break;
            }
        }
        Ok(keys)
    }
}
