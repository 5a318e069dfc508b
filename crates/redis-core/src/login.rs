//! `HELLO`, the first command on every connection. It logs in, and tells the server's kind and role.

use std::fmt;

use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};

/// The user of clients that name none.
pub const DEFAULT_USER: &str = "default";
/// What is wrong with a replica.
pub(crate) const REPLICA_PROBLEM: &str = "it is a replica";

/// A user and its password at a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// `None`: the default user.
    pub user: Option<String>,
    /// The user's password.
    pub password: Password,
}

/// A password, which no log shows.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(…)")
    }
}

/// The command that logs in and sets the version of the protocol.
#[must_use]
pub fn hello(version: Version, login: Option<&Login>) -> Vec<u8> {
    let version = version.number().to_string();
    let mut words = vec!["HELLO", &version];
    if let Some(Login { user, password }) = login {
        words.extend(["AUTH", user.as_deref().unwrap_or(DEFAULT_USER), &password.0]);
    }
    write::command(words)
}

/// Whether a reply to `HELLO` is that of a primary.
pub(crate) fn is_primary(hello: Reply<'_>) -> bool {
    hello.field("role").and_then(Reply::text) == Some(b"master")
}

/// Why the server that sent this reply to `HELLO` is of no use. `is_cluster`: it should be a node of a cluster.
pub(crate) fn check_login(hello: Reply<'_>, is_cluster: bool) -> Result<(), String> {
    let error = hello.text().unwrap_or_default();
    Err(match (hello.field("mode").and_then(Reply::text).unwrap_or_default(), is_cluster) {
        (b"standalone", false) | (b"cluster", true) => return Ok(()),
        (b"standalone", _) => {
            "it is a standalone Redis server, and the pool has `redis.cluster: true`".to_owned()
        }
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
        _ => format!("it replies `{}`", write::echo(error)),
    })
}
