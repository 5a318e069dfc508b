//! Reads the stored keys of a server, and samples of them for the preview of a move.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_redis_core::{
    Address, Ask, KeyCounts, Preview, Settings, durability, hello, is_forbidden, record,
};
use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};
use tokio::time::Instant;

use super::connection::{Connection, Dialer};

/// Number of keys in the sample of a database, and that one command reads or measures.
pub(super) const SAMPLE_KEYS: usize = 1_000;
/// The most commands to find the keys of one sample.
const SAMPLE_SCANS_MAX: usize = 20;
/// A preview looks for large keys, so its samples are larger. After the time, they have the usual size.
const PREVIEW_KEYS: usize = 10_000;
const PREVIEW_TIME: Duration = Duration::from_secs(1);
/// Returns the dump of the record, or else of a string that it deletes again. A script that has deleted may go on writing
/// on a full server.
const DUMP_SCRIPT: &str = "local dump = redis.call('DUMP', KEYS[2]) if dump then return dump end \
    redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], 'x') dump = redis.call('DUMP', KEYS[1]) \
    redis.call('DEL', KEYS[1]) return dump";
const TRIAL_KEY: &str = "ringway:trial";
/// A harmless form of each command that a move needs, apart from those that a preview uses anyway.
const COMMANDS_OF_MOVE: [&[&str]; 10] = [
    &["CLIENT", "SETNAME", ""],
    &["CLIENT", "LIST", "ID", "1"],
    &["CLIENT", "KILL", "ADDR", "0.0.0.0:0"],
    &["CLIENT", "TRACKING", "OFF"],
    &["EXISTS", TRIAL_KEY],
    &["PTTL", TRIAL_KEY],
    &["TYPE", TRIAL_KEY],
    &["UNLINK", TRIAL_KEY],
    &["PUBLISH", durability::MARKER, ""],
    &["WAIT", "0", "1"],
];

/// Fills a preview with samples, and lets each target try a value of its sources. The error says why keys cannot move.
pub(super) async fn preview(
    preview: &mut Preview,
    settings: &Settings,
    dialer: &Dialer,
) -> Result<(), String> {
    let (servers, began) = (preview.servers.clone(), Instant::now());
    let mut scanners = BTreeMap::new();
    for server in &servers {
        let mut scanner = Scanner::new(server, settings, dialer);
        for (&database, &count) in &server.keys {
            let wanted = if began.elapsed() < PREVIEW_TIME { PREVIEW_KEYS } else { SAMPLE_KEYS };
            let keys = scanner.scan(database, wanted).await?;
            preview.add(server.id.as_str(), (database, count), &scanner.measure(database, keys).await?);
        }
        scanner.try_commands_of_move().await?;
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

pub(super) struct Scanner<'a> {
    server: &'a KeyCounts,
    settings: &'a Settings,
    dialer: &'a Dialer,
    connection: Connection,
}

/// Some keys of a database.
pub(super) struct Page {
    pub(super) keys: Vec<Vec<u8>>,
    /// `None` on the last page.
    pub(super) next_cursor: Option<String>,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(server: &'a KeyCounts, settings: &'a Settings, dialer: &'a Dialer) -> Self {
        Self { server, settings, dialer, connection: Connection::default() }
    }

    /// About `wanted` keys of a database, or all.
    async fn scan(&mut self, database: u8, wanted: usize) -> Result<Vec<Vec<u8>>, String> {
        let mut cursor = "0".to_owned();
        let mut keys = Vec::new();
        for _ in 0..SAMPLE_SCANS_MAX {
            let page = self.page(database, &cursor).await?;
            keys.extend(page.keys);
            match page.next_cursor {
                Some(next) if keys.len() < wanted => cursor = next,
                _ => break,
            }
        }
        Ok(keys)
    }

    /// The keys at a cursor, without the record. The first cursor is `0`.
    pub(super) async fn page(&mut self, database: u8, cursor: &str) -> Result<Page, String> {
        let scan = write::command(["SCAN", cursor, "COUNT", &SAMPLE_KEYS.to_string()]);
        let reply = self.call(database, scan).await.map_err(|problem| self.unreadable(&problem))?;
        let mut items = Reply(&reply).items();
        let next_cursor = items.next().and_then(Reply::text).map(write::echo).filter(|cursor| cursor != "0");
        let names = items.flat_map(Reply::items).filter_map(Reply::text);
        let keys =
            names.filter(|key| (database, *key) != (0, record::KEY.as_bytes())).map(<[u8]>::to_vec).collect();
        Ok(Page { keys, next_cursor })
    }

    /// The error names a command of a move that the server does not have, or does not allow.
    async fn try_commands_of_move(&mut self) -> Result<(), String> {
        let commands = COMMANDS_OF_MOVE.iter().map(|words| write::command(*words)).collect();
        let replies = self.ask(0, commands).await.map_err(|problem| self.unreadable(&problem))?;
        let mut results = COMMANDS_OF_MOVE.iter().zip(&replies);
        let Some((words, _)) = results.find(|(_, reply)| is_forbidden(Reply(reply))) else { return Ok(()) };
        let name_length = if words[0] == "CLIENT" { 2 } else { 1 };
        Err(format!("{} refuses `{}`, which a move needs", self.server.id, words[..name_length].join(" ")))
    }

    /// Opens the connection for [`Self::transfer`].
    pub(super) async fn log_in(&mut self) -> Result<(), String> {
        self.ask(0, Vec::new()).await.map(drop)
    }

    /// Sends commands that may carry values, on the connection of the last replies.
    pub(super) async fn transfer(&mut self, commands: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, String> {
        let ask = Ask { needs_same_connection: true, is_transfer: true, ..self.question(commands) };
        Ok(self.connection.ask(self.dialer, ask).await.map_err(|error| error.message)?.replies)
    }

    fn question(&self, commands: Vec<Vec<u8>>) -> Ask {
        let server = self.server.id.clone();
        let address = Address::Resolved(self.server.endpoint.clone());
        Ask { channel: 0, server, address, commands, needs_same_connection: false, is_transfer: false }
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
        let ask = self.question(commands);
        let mut replies = self.connection.ask(self.dialer, ask).await.map_err(|error| error.message)?.replies;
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
