//! `backends.etcd`: a list of keys in etcd. Servers usually write their own key, with a lease that they keep alive.
//!
//! | option | meaning |
//! |---|---|
//! | `endpoints` | members of the etcd cluster, such as `http://10.0.0.1:2379`; the next one is used after a failure |
//! | `tls` | the certificates for endpoints with `https://` |
//! | `prefix` | the prefix of the keys; end it with `/`, because `/web` also matches `/web-old/1` |
//! | `user`, `password` | the login for clusters with authentication |
//! | `resolver` | the DNS settings for host names in the values |
//!
//! The rest of a key is the backend's id. The value is `HOST:PORT`, or JSON with the settings of a listed backend:
//! `{"address": "10.0.0.1:80", "weight": 2, "zone": "a", "drain": false, "metadata": {"rack": "7"}}`.
//!
//! The requests go to the [JSON gateway](https://etcd.io/docs/latest/dev-guide/api_grpc_gateway/), which every member
//! has. All keys are read first, and then a watch reports every later change. After a minute without a change, the
//! watch ends and all keys are read again, because a silent watch may also mean a lost connection.

use std::fmt;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::endpoint::{ClientTls, Endpoint};
use crate::listing::Reading;
use crate::members::{FollowEnd, Member, follow_members};
use crate::resolver::ResolverOptions;

mod gateway;
mod keys;

pub use gateway::{Gateway, KeyChange, KeyWrite, Watch, WatchMessage, WriteError};
use keys::Keys;

/// Most keys, because no list may have more backends.
const KEYS_MAX: usize = 4_096;
/// Longest silence of a watch.
const WATCH_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Backends under a prefix in etcd.
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdOptions {
    /// Members of the etcd cluster. Must not be empty.
    pub endpoints: Vec<Endpoint>,
    /// The certificates for endpoints with `https://`.
    pub tls: ClientTls,
    /// The prefix of the keys. Must not be empty.
    pub prefix: String,
    /// User and password, for clusters with authentication.
    pub login: Option<(String, String)>,
    /// The DNS settings for addresses that are host names.
    pub resolver: ResolverOptions,
}

/// Omits the password from debug output.
impl fmt::Debug for EtcdOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoints, tls, prefix, login, resolver } = self;
        f.debug_struct("EtcdOptions")
            .field("endpoints", endpoints)
            .field("tls", tls)
            .field("prefix", prefix)
            .field("user", &login.as_ref().map(|(user, _)| user))
            .field("resolver", resolver)
            .finish()
    }
}

/// Reads the list and follows its changes, until the receiver is dropped.
pub(crate) async fn follow_prefix(options: EtcdOptions, readings: mpsc::Sender<Reading>) {
    let EtcdOptions { endpoints, tls, prefix, login, resolver: _ } = options;
    let member = |endpoint| EtcdMember {
        gateway: Gateway::new(endpoint, tls.clone(), login.clone()),
        prefix: prefix.clone(),
    };
    follow_members(endpoints.into_iter().map(member).collect(), readings).await;
}

/// A member of the etcd cluster.
struct EtcdMember {
    gateway: Gateway,
    prefix: String,
}

impl Member for EtcdMember {
    /// Reads all keys and watches them. Returns without an error when all keys must be read again, because the watch was
    /// silent or etcd has ended it.
    async fn follow(
        &mut self,
        readings: &mpsc::Sender<Reading>,
        has_worked: &mut bool,
    ) -> Result<(), FollowEnd> {
        let (pairs, revision) = self.gateway.read(&self.prefix, KEYS_MAX).await?;
        *has_worked = true;
        let mut keys = Keys::new(&self.prefix, pairs);
        readings.send(keys.listing()).await.map_err(|_| FollowEnd::ReceiverGone)?;
        let mut watch = self.gateway.watch(&self.prefix, revision + 1).await?;
        loop {
            match watch.next(WATCH_SILENCE_MAX).await? {
                WatchMessage::Changes(changes, _) => {
                    keys.change(changes);
                    readings.send(keys.listing()).await.map_err(|_| FollowEnd::ReceiverGone)?;
                }
                WatchMessage::Nothing => {}
                WatchMessage::Silence | WatchMessage::End => return Ok(()),
            }
        }
    }
}
