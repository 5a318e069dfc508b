//! Reads samples of the stored keys: to compare them with a placement, and for the preview of a move.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_backends::CheckConnector;
use ringway_redis_core::{Address, Ask, KeyCheck, KeyCounts, Preview, Settings, hello, record};
use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use tokio::time::Instant;

use super::connection::Connection;
use super::first_placement::{Candidate, SampledKey, describe_misplaced};

/// Number of keys of each database that a check examines, and that one command reads or measures.
const SAMPLE_KEYS: usize = 1_000;
/// The most commands to find the keys of one sample.
const SAMPLE_SCANS_MAX: usize = 20;
/// A preview looks for large keys, so its samples are larger. After the time, they are as small as those of a check.
const PREVIEW_KEYS: usize = 10_000;
const PREVIEW_TIME: Duration = Duration::from_secs(1);
/// Returns the dump of the record, or else of a string that it deletes again. A script that has deleted may go on writing
/// on a full server.
const DUMP_SCRIPT: &str = "local dump = redis.call('DUMP', KEYS[2]) if dump then return dump end \
    redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], 'x') dump = redis.call('DUMP', KEYS[1]) \
    redis.call('DEL', KEYS[1]) return dump";
const TRIAL_KEY: &str = "ringway:trial";

/// Describes the keys of a sample that a placement would not find, if there are any.
pub(super) async fn check_keys(
    KeyCheck { placement, rules, members, servers }: KeyCheck,
    settings: &Settings,
    connector: &CheckConnector,
) -> Result<Option<String>, String> {
    let mut sample = Vec::new();
    for server in &servers {
        let mut scanner = Scanner { server, settings, connector, connection: Connection::default() };
        for (&database, &count) in &server.keys {
            let keys = scanner.scan(database, SAMPLE_KEYS).await?;
            let weight = count as f64 / keys.len() as f64;
            sample.extend(keys.into_iter().map(|key| SampledKey {
                server: server.id.clone(),
                database,
                key,
                weight,
            }));
        }
    }
    let placement = Candidate { settings: placement, rules, servers: members };
    let search = tokio::task::spawn_blocking(move || describe_misplaced(&placement, &sample));
    search.await.map_err(|error| error.to_string())
}

/// Fills a preview with samples, and lets each target try a value of its sources. The error says why keys cannot move.
pub(super) async fn preview(
    preview: &mut Preview,
    settings: &Settings,
    connector: &CheckConnector,
) -> Result<(), String> {
    let (servers, began) = (preview.servers.clone(), Instant::now());
    let mut scanners = BTreeMap::new();
    for server in &servers {
        let mut scanner = Scanner { server, settings, connector, connection: Connection::default() };
        for (&database, &count) in &server.keys {
            let wanted = if began.elapsed() < PREVIEW_TIME { PREVIEW_KEYS } else { SAMPLE_KEYS };
            let keys = scanner.scan(database, wanted).await?;
            preview.add(server.id.as_str(), (database, count), &scanner.measure(database, keys).await?);
        }
        scanners.insert(server.id.as_str(), scanner);
    }
    let (mut dumps, mut tried) = (BTreeMap::new(), Vec::new());
    for [source, target] in preview.pairs() {
        if let Some(scanner) = scanners.get_mut(source).filter(|_| !dumps.contains_key(source)) {
            let reply =
                scanner.call(0, write::command(["EVAL", DUMP_SCRIPT, "2", TRIAL_KEY, record::KEY])).await;
            let reply = reply.map_err(|problem| format!("{source} gives no value: {problem}"))?;
            dumps.insert(source, Reply(&reply).text().unwrap_or_default().to_vec());
        }
        let (Some(dump), Some(scanner)) = (dumps.get(source), scanners.get_mut(target)) else { continue };
        if !tried.contains(&(target, dump.clone())) {
            tried.push((target, dump.clone()));
            // A key whose time is over is checked, and not stored.
            let restore = [b"RESTORE".as_slice(), TRIAL_KEY.as_bytes(), b"1", dump, b"REPLACE", b"ABSTTL"];
            let reply = scanner.call(0, write::command(restore)).await;
            reply.map_err(|problem| format!("{target} refuses a value of {source}: {problem}"))?;
        }
    }
    Ok(())
}

struct Scanner<'a> {
    server: &'a KeyCounts,
    settings: &'a Settings,
    connector: &'a CheckConnector,
    connection: Connection,
}

impl Scanner<'_> {
    /// About `wanted` keys of a database, or all.
    async fn scan(&mut self, database: u8, wanted: usize) -> Result<Vec<Vec<u8>>, String> {
        let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
        for _ in 0..SAMPLE_SCANS_MAX {
            let page = self
                .call(database, write::command(["SCAN", &cursor, "COUNT", &SAMPLE_KEYS.to_string()]))
                .await;
            let page = page.map_err(|problem| self.unreadable(&problem))?;
            let mut items = Reply(&page).items();
            cursor = write::echo(items.next().and_then(Reply::text).unwrap_or(b"0"));
            let names = items.flat_map(Reply::items).filter_map(Reply::text);
            keys.extend(
                names.filter(|key| (database, *key) != (0, record::KEY.as_bytes())).map(<[u8]>::to_vec),
            );
            if cursor == "0" || keys.len() >= wanted {
                break;
            }
        }
        Ok(keys)
    }

    /// The keys with their memory. That is 0 if the server does not tell.
    async fn measure(&mut self, database: u8, keys: Vec<Vec<u8>>) -> Result<Vec<(Vec<u8>, u64)>, String> {
        let mut sizes = Vec::new();
        for keys in keys.chunks(SAMPLE_KEYS) {
            let commands = keys.iter().map(|key| write::command([b"MEMORY".as_slice(), b"USAGE", key]));
            let replies =
                self.ask(database, commands.collect()).await.map_err(|problem| self.unreadable(&problem))?;
            sizes.extend(replies.iter().map(|reply| Reply(reply).integer().map_or(0, i64::unsigned_abs)));
        }
        Ok(keys.into_iter().zip(sizes).collect())
    }

    /// The reply to a command, unless it is an error.
    async fn call(&mut self, database: u8, command: Vec<u8>) -> Result<Vec<u8>, String> {
        let reply = self.ask(database, vec![command]).await?.concat();
        refuse_error(&reply).map(|()| reply)
    }

    async fn ask(&mut self, database: u8, own: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, String> {
        let select = write::command(["SELECT", &database.to_string()]);
        let commands =
            [hello(Version::Resp2, self.settings.login.as_ref()), select].into_iter().chain(own).collect();
        let (server, address) = (self.server.id.clone(), Address::Resolved(self.server.endpoint.clone()));
        let ask =
            Ask { channel: 0, server, address, commands, needs_same_connection: false, is_transfer: false };
        let mut replies = self.connection.ask(self.connector, ask).await?.replies;
        refuse_error(&replies[1]).map(|()| replies.split_off(2))
    }

    fn unreadable(&self, problem: &str) -> String {
        format!("the keys of {} cannot be examined: {problem}", self.server.id)
    }
}

fn refuse_error(reply: &[u8]) -> Result<(), String> {
    match Reply(reply) {
        error if error.is_error() => {
            Err(format!("it replies `{}`", write::echo(error.text().unwrap_or_default())))
        }
        _ => Ok(()),
    }
}
