//! `HELLO`, the first command on every connection. It logs in, and tells the server's kind and role.

use std::fmt;

use ringway_resp::reply::Reply;
use ringway_resp::{Version, write};

/// The user of clients that name none.
pub const DEFAULT_USER: &str = "default";
/// What is wrong with a replica.
pub(crate) const REPLICA_PROBLEM: &str = "it is a replica";
/// A server that refuses the present password is offered this many former ones.
const FORMER_PASSWORDS_MAX: usize = 3;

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

/// The proxy's present and former logins at the servers and at the sentinels. A password may reach the proxy before it
/// has reached all servers.
#[derive(Debug, Default)]
pub struct LoginHistory {
    /// The newest login comes first.
    servers: Vec<Login>,
    sentinels: Vec<Login>,
}

impl LoginHistory {
    /// Takes the present logins.
    pub fn follow(&mut self, at_servers: Option<&Login>, at_sentinels: Option<&Login>) {
        for (history, login) in [(&mut self.servers, at_servers), (&mut self.sentinels, at_sentinels)] {
            history.retain(|former| login.is_some_and(|login| former.user == login.user && former != login));
            history.truncate(FORMER_PASSWORDS_MAX);
            if let Some(login) = login {
                history.insert(0, login.clone());
            }
        }
    }

    /// The commands to try in turn after this [`hello`] has got [`is_wrong_password`].
    #[must_use]
    pub fn others(&self, refused: &[u8]) -> Vec<Vec<u8>> {
        let mut others = Vec::new();
        for history in [&self.servers, &self.sentinels] {
            for version in [Version::Resp2, Version::Resp3] {
                let hellos: Vec<_> = history.iter().map(|login| hello(version, Some(login))).collect();
                if hellos.iter().any(|own| own == refused) {
                    others.extend(hellos.into_iter().filter(|own| own != refused));
                }
            }
        }
        others
    }
}

/// Whether a reply to `HELLO` refuses its password.
#[must_use]
pub fn is_wrong_password(reply: &[u8]) -> bool {
    reply.starts_with(b"-WRONGPASS")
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

#[cfg(test)]
mod tests {
    use super::*;

    fn login(user: &str, password: usize) -> Login {
        Login { user: Some(user.to_owned()), password: Password(format!("secret{password}")) }
    }

    #[test]
    fn refused_password_is_followed_by_the_last_three_of_its_user_only() {
        let mut history = LoginHistory::default();
        let sentinels = login("default", 99);
        history.follow(Some(&login("other", 7)), Some(&sentinels));
        let hello_of = |password| hello(Version::Resp3, Some(&login("ringway", password)));
        for password in [1, 1, 2] {
            history.follow(Some(&login("ringway", password)), Some(&sentinels));
        }
        assert_eq!(history.others(&hello_of(2)), [hello_of(1)]);
        for password in [3, 4, 3, 5] {
            history.follow(Some(&login("ringway", password)), Some(&sentinels));
        }
        assert_eq!(history.others(&hello_of(5)), [3, 4, 2].map(hello_of));
        assert!(history.others(&hello(Version::Resp2, Some(&sentinels))).is_empty());
    }
}
