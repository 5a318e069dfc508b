//! The first commands on a connection to a server: they log in, and check that the server is the right one.

use std::future::poll_fn;
use std::time::Duration;

use ringway_dispatch::Node;
use ringway_net::buffers::PooledBuffer;
use ringway_net::upstream::ConnectionLease;
use ringway_resp::cluster::Redirect;
use ringway_resp::reply::{Reply, ReplyScanner};
use ringway_resp::{Version, write};
use ringway_route::Reason;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::abandoned::{AbandonedConnections, KillCommand};
use super::link::Dialect;
use crate::options::{DEFAULT_USER, Login};
use crate::supervisor::record;
use crate::view::View;

/// Longest time for the replies to the first commands.
const GREETING_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest reply to a first command. The record of 4,096 servers fits.
const REPLY_BYTES_MAX: usize = 4 << 20;
/// What is wrong with a replica.
pub(crate) const REPLICA_PROBLEM: &str = "it is a replica";

/// Why a server cannot be used. It got no command of a client.
#[derive(Debug)]
pub(super) struct Unusable {
    pub(super) reason: Reason,
    pub(super) problem: String,
}

/// What the first commands have told about a connection.
pub(super) struct Greeted {
    /// The id of the connection at the server.
    pub(super) id: Option<i64>,
    /// `None` if the user may not send `CLIENT INFO`.
    pub(super) kill: Option<KillCommand>,
    /// The server has ended the abandoned connections up to this number.
    pub(super) killed_through: u64,
}

/// `HELLO`, which logs in and tells the server's role.
pub(crate) fn hello(version: Version, login: Option<&Login>) -> Vec<u8> {
    let version = version.number().to_string();
    let mut words = vec!["HELLO", &version];
    if let Some(Login { user, password }) = login {
        words.extend(["AUTH", user.as_deref().unwrap_or(DEFAULT_USER), &password.0]);
    }
    write::command(words)
}

/// Why the server that sent this reply to `HELLO` must get no commands. `is_cluster`: it should be a node of a cluster.
pub(crate) fn check_hello(reply: Reply<'_>, is_cluster: bool) -> Result<(), String> {
    check_login(reply, is_cluster)?;
    let is_leader = reply.field("role").and_then(Reply::text) == Some(b"master");
    if is_leader { Ok(()) } else { Err(REPLICA_PROBLEM.to_owned()) }
}

/// [`check_hello`] for a server that may be a replica.
pub(crate) fn check_login(reply: Reply<'_>, is_cluster: bool) -> Result<(), String> {
    let error = reply.text().unwrap_or_default();
    Err(match (reply.field("mode").and_then(Reply::text).unwrap_or_default(), is_cluster) {
        (b"standalone", false) | (b"cluster", true) => return Ok(()),
        (b"standalone", _) => "it is a plain server, and the pool has `redis.cluster: true`".to_owned(),
        (b"cluster", _) => {
            "it is a node of a Redis Cluster, which needs a pool with `redis.cluster: true`".to_owned()
        }
        (b"sentinel", _) => "it is a sentinel, which belongs in `redis.sentinels`".to_owned(),
        _ if error.starts_with(b"NOAUTH") => {
            "it needs a password, and `redis.password` is not set".to_owned()
        }
        _ if error.starts_with(b"WRONGPASS") => "it refuses `redis.user` or `redis.password`".to_owned(),
        // This error repeats the words of the command, and so the password.
        _ if error.starts_with(b"ERR unknown command") => "it is older than Redis 6".to_owned(),
        _ => format!("it answers `{}`", write::echo(error)),
    })
}

/// Opens a connection. With `is_checked`, the server must be a leader with the pool's record, and not busy.
pub(super) async fn connect(
    view: &View,
    node: &Node,
    dialect: Dialect,
    is_checked: bool,
    abandoned: &AbandonedConnections,
) -> Result<(ConnectionLease, Greeted), Unusable> {
    let facts =
        view.keyspace(dialect.database).ok().and_then(|keyspace| keyspace.facts.servers.get(&node.id));
    if facts.is_some_and(|facts| facts.leader != Some(node.addr)) {
        let problem = "it is not known to be the primary; see `ringway status`".to_owned();
        return Err(Unusable { reason: Reason::NoLiveOwner, problem });
    }
    let lease = view.dispatcher().connections.lease(&node.pool).await;
    let mut lease = lease.map_err(|reason| {
        let problem = node.pool.detail(reason).unwrap_or(match reason {
            Reason::UpstreamRefused => "it refuses connections",
            _ => "it cannot be reached",
        });
        Unusable { reason, problem: problem.to_owned() }
    })?;
    lease.leave_pool();
    match timeout(GREETING_TIME_MAX, greet(view, node, &mut lease, dialect, is_checked, abandoned)).await {
        Ok(Ok(greeted)) => Ok((lease, greeted)),
        Ok(Err(problem)) => Err(Unusable { reason: Reason::NoLiveOwner, problem }),
        Err(_) => Err(Unusable { reason: Reason::UpstreamTimeout, problem: "it does not answer".to_owned() }),
    }
}

async fn greet(
    view: &View,
    node: &Node,
    lease: &mut ConnectionLease,
    dialect: Dialect,
    is_checked: bool,
    abandoned: &AbandonedConnections,
) -> Result<Greeted, String> {
    let facts = view.keyspace(dialect.database)?.facts.servers.get(&node.id);
    let expected = facts.and_then(|facts| facts.record.as_ref()).filter(|_| is_checked);
    if expected.is_none() && is_checked && view.options.has_record() {
        return Err("the record of the pool does not name it".to_owned());
    }
    let mut commands = vec![hello(dialect.version, view.options.login.as_ref())];
    let (kills, killed_through) = abandoned.kills(node.addr, 0);
    if is_checked {
        commands.push(write::command(["CLIENT", "INFO"]));
        commands.push(write::command(["CLIENT", "SETNAME", "ringway"]));
        commands.extend(kills.into_iter().map(|kill| kill.0));
        commands.extend(expected.into_iter().flat_map(|_| record::read_commands()));
        // A server that loads its data refuses this command.
        commands.push(write::command(["EXISTS", record::KEY]));
        commands.push(write::command(["SELECT", &dialect.database.to_string()]));
    }
    let replies = exchange(lease, &commands, view.options.is_cluster).await?;
    let replies: Vec<Reply<'_>> = replies.iter().map(|reply| Reply(reply)).collect();
    check_hello(replies[0], view.options.is_cluster)?;
    let is_problem = |reply: &&Reply<'_>| reply.is_server_error() && Redirect::of(**reply).is_none();
    let selected = replies.last().filter(|reply| reply.is_error() && dialect.database != 0);
    if let Some(error) = replies.iter().find(is_problem).or(selected) {
        return Err(format!("it answers `{}`", write::echo(error.text().unwrap_or_default())));
    }
    let has_text = |start: &str| {
        replies.iter().any(|reply| reply.text().is_some_and(|text| text.starts_with(start.as_bytes())))
    };
    if expected.is_some_and(|record| !has_text(&record.first_line)) {
        return Err("it has lost its data, or is another server; see `ringway status`".to_owned());
    }
    if is_checked {
        abandoned.forget(node.addr, killed_through);
    }
    let kill = replies.get(1).copied().and_then(KillCommand::from_client_info);
    Ok(Greeted { id: replies[0].field("id").and_then(Reply::integer), kill, killed_through })
}

async fn exchange(
    lease: &mut ConnectionLease,
    commands: &[Vec<u8>],
    is_cluster: bool,
) -> Result<Vec<Vec<u8>>, String> {
    let broken = |error: std::io::Error| format!("the connection broke: {error}");
    lease.write_all(&commands.concat()).await.map_err(broken)?;
    lease.flush().await.map_err(broken)?;
    let (mut input, mut scanner, mut replies) = (PooledBuffer::none(), ReplyScanner::default(), Vec::new());
    while replies.len() < commands.len() {
        if let Some(length) = scanner.scan(&input).map_err(|error| error.to_string())? {
            replies.push(input.split_to(length).to_vec());
        } else if input.len() > REPLY_BYTES_MAX {
            return Err("its answer does not end".to_owned());
        } else if poll_fn(|cx| lease.poll_receive(cx, &mut input)).await.map_err(broken)? == 0 {
            // A server with too many clients says so, and closes the connection.
            replies.first().map_or(Ok(()), |reply| check_hello(Reply(reply), is_cluster))?;
            return Err("it closes the connection".to_owned());
        }
    }
    Ok(replies)
}
