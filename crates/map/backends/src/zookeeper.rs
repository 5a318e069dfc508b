//! `backends.zookeeper`: the children of a ZooKeeper node. Servers usually create their own child as an ephemeral node,
//! which ends with their session.
//!
//! | option | meaning |
//! |---|---|
//! | `ensemble` | the servers of ZooKeeper, and a common beginning of all paths: `zk-1:2181,zk-2:2181/prod` |
//! | `tls` | the certificates, if the port is ZooKeeper's `secureClientPort` |
//! | `path` | the node whose children are the backends |
//! | `login` | user and password of the scheme `digest`, for nodes with ACLs |
//! | `resolver` | the DNS settings for host names in the nodes |
//!
//! `nodes` turns the children into a list: it knows the formats of Curator and Finagle, too. `session` is the client. It
//! only reads, so a lost session costs nothing: the next one reads all children again.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::endpoint::ClientTls;
use crate::list::BackendAddress;
use crate::listing::Reading;
use crate::members::{FollowEnd, Member, follow_members};
use crate::resolver::ResolverOptions;
use crate::retry::READ_INTERVAL_MIN;

mod nodes;
mod session;

use nodes::NodeData;
use session::Session;

/// The port of a server without one, as in ZooKeeper's own clients.
const PORT_DEFAULT: u16 = 2181;
/// Most children, because no list may have more backends.
const CHILDREN_MAX: usize = 4_096;
/// Longest time between two readings of the names of all children. ZooKeeper reports every change; the reading confirms
/// that the list is still valid.
const READ_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The servers of an ensemble in the form of ZooKeeper's clients: `zk-1:2181,zk-2:2181/prod`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ensemble {
    /// `HOST:PORT` of each server.
    servers: Vec<String>,
    /// The node under which all paths begin ("chroot"): empty, or a path.
    root: String,
}

impl FromStr for Ensemble {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (servers, root) = text.find('/').map_or((text, ""), |start| text.split_at(start));
        let server = |server: &str| {
            let server = server.trim();
            let has_port = server.parse::<BackendAddress>().is_ok();
            let server = if has_port { server.to_owned() } else { format!("{server}:{PORT_DEFAULT}") };
            server.parse::<BackendAddress>().map(|_| server).map_err(str::to_owned)
        };
        let servers = servers.split(',').map(server).collect::<Result<_, _>>()?;
        let root = root.trim_end_matches('/');
        if !root.is_empty() {
            check_path(root)?;
        }
        Ok(Self { servers, root: root.to_owned() })
    }
}

/// Checks the path of a node.
///
/// # Errors
/// ZooKeeper has no such paths; the message says why.
pub fn check_path(path: &str) -> Result<(), &'static str> {
    let Some(names) = path.strip_prefix('/') else { return Err("it does not begin with `/`") };
    if names.is_empty() {
        return Err("it names no node");
    }
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains(char::is_control);
    if names.split('/').all(is_name) { Ok(()) } else { Err("one of its parts is no name of a node") }
}

/// Backends that are the children of a node in ZooKeeper.
#[derive(Clone, PartialEq, Eq)]
pub struct ZooKeeperOptions {
    /// The servers of ZooKeeper.
    pub ensemble: Ensemble,
    /// The certificates, for connections with TLS. `None`: no TLS.
    pub tls: Option<ClientTls>,
    /// The node whose children are the backends.
    pub path: String,
    /// User and password of the scheme `digest`.
    pub login: Option<(String, String)>,
    /// The DNS settings for addresses that are host names.
    pub resolver: ResolverOptions,
}

/// Omits the password from debug output.
impl fmt::Debug for ZooKeeperOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ensemble, tls, path, login, resolver } = self;
        f.debug_struct("ZooKeeperOptions")
            .field("ensemble", ensemble)
            .field("tls", tls)
            .field("path", path)
            .field("user", &login.as_ref().map(|(user, _)| user))
            .field("resolver", resolver)
            .finish()
    }
}

/// Reads the list and follows its changes, until the receiver is dropped.
pub(crate) async fn follow_children(options: ZooKeeperOptions, readings: mpsc::Sender<Reading>) {
    let ZooKeeperOptions { ensemble: Ensemble { servers, root }, tls, path, login, resolver: _ } = options;
    let last_change = Arc::new(AtomicI64::new(0));
    let server = |server| Server {
        server,
        tls: tls.clone(),
        path: format!("{root}{path}"),
        login: login.clone(),
        last_change: Arc::clone(&last_change),
    };
    follow_members(servers.into_iter().map(server).collect(), readings).await;
}

/// A server of the ensemble.
struct Server {
    server: String,
    tls: Option<ClientTls>,
    path: String,
    login: Option<(String, String)>,
    /// The number of the last change that any server has shown.
    last_change: Arc<AtomicI64>,
}

impl Member for Server {
    /// Reads the children and waits for changes, in one session.
    async fn follow(
        &mut self,
        readings: &mpsc::Sender<Reading>,
        has_worked: &mut bool,
    ) -> Result<(), FollowEnd> {
        let (tls, login) = (self.tls.as_ref(), self.login.as_ref());
        let mut session = Session::open(&self.server, tls, login, Arc::clone(&self.last_change)).await?;
        let mut nodes: BTreeMap<String, NodeData> = BTreeMap::new();
        loop {
            let read_at = Instant::now();
            let reading = match session.children(&self.path).await? {
                Some(children) if children.len() > CHILDREN_MAX => {
                    Err(format!("the ZooKeeper node `{}` has more than {CHILDREN_MAX} children", self.path))
                }
                Some(children) => {
                    // ZooKeeper reports no change of an ACL, so unreadable children are asked for again.
                    nodes.retain(|name, data| data.is_ok() && children.contains(name));
                    let new = children.into_iter().filter(|name| !nodes.contains_key(name)).collect();
                    nodes.extend(session.data(&self.path, new).await?);
                    nodes::listing(&self.path, &nodes)
                }
                None => Err(format!(
                    "ZooKeeper has no node `{}`; it appears when the first backend registers itself, unless the path \
                     is wrong",
                    self.path
                )),
            };
            *has_worked = true;
            readings.send(reading).await.map_err(|_| FollowEnd::ReceiverGone)?;
            let changed = session.changed_nodes(read_at + READ_INTERVAL_MAX).await?;
            sleep_until(read_at + READ_INTERVAL_MIN).await;
            for path in changed {
                // The data of this child has changed, or the child is gone.
                if let Some(name) = path.strip_prefix(&self.path).and_then(|rest| rest.strip_prefix('/')) {
                    nodes.remove(name);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zookeeper_connect_string_is_parsed_into_servers_and_root_path() {
        let read =
            |text: &str| text.parse::<Ensemble>().map(|Ensemble { servers, root }| (servers.join(" "), root));
        let servers = |servers: &str, root: &str| Ok((servers.to_owned(), root.to_owned()));
        assert_eq!(read("zk-1:2181,zk-2:2182/prod/eu"), servers("zk-1:2181 zk-2:2182", "/prod/eu"));
        assert_eq!(read("zk-1, [::1]:2181/"), servers("zk-1:2181 [::1]:2181", ""));
        for bad in ["", "zk-1:0", "a b", "zk-1:2181/a//b", "http://zk-1:2181"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn zookeeper_path_must_be_absolute_and_name_a_node() {
        assert_eq!(check_path("/services/web"), Ok(()));
        for bad in ["", "/", "web", "/web/", "/a//b", "/a/../b", "/a\n"] {
            assert!(check_path(bad).is_err(), "{bad:?}");
        }
    }
}
