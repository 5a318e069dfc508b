//! The settings of a pool of Redis servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use ringway_backends::BackendAddress;
use ringway_redis_core::link::WhenDown;
use ringway_redis_core::{Address, Login, Password, Settings, Transactions};
use ringway_resp::keys::KeyRules;
use ringway_topology::{ClusterSettings, NodeId, ZoneName};
use subtle::{Choice, ConstantTimeEq as _};

/// The settings of a pool of Redis servers, besides those that every pool has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisOptions {
    /// The addresses for ordinary clients.
    pub listen: Vec<SocketAddr>,
    /// The addresses for clients of a Redis Cluster. Each stands for a server, and takes every key.
    pub cluster_listen: Vec<SocketAddr>,
    /// The addresses that behave like a replica.
    pub read_listen: Vec<SocketAddr>,
    /// Whether clients speak TLS.
    pub has_tls: bool,
    /// The address that clients connect to, if a balancer or a name stands before the proxy.
    pub advertise: Option<BackendAddress>,
    /// The passwords of clients, by user. Empty: clients send no password.
    pub users: BTreeMap<String, Vec<Password>>,
    /// Whether other machines are refused while there are no `users`.
    pub needs_password: bool,
    /// A client's address must be in one network of each of these lists.
    pub allow: Vec<Vec<IpNet>>,
    /// A client in one of these networks is refused.
    pub deny: Vec<IpNet>,
    /// How the proxy logs in at the servers.
    pub login: Option<Login>,
    /// The files from which passwords have come.
    pub password_files: BTreeMap<PasswordSetting, PathBuf>,
    /// How keys get their partitions.
    pub keys: KeyRules,
    /// What becomes of a transaction with keys in several partitions.
    pub transactions: Transactions,
    /// The scripts and functions that run although they may build keys, by their SHA-1 in lower case or their name.
    pub trusted_scripts: BTreeSet<String>,
    /// Whether keys may be lost. Then a change of the list needs no commit, and servers keep no record.
    pub is_cache: bool,
    /// What becomes of the commands for a server that cannot be used.
    pub when_down: WhenDown,
    /// Whether the listed servers are nodes of a Redis Cluster, which names its primaries and places the keys itself.
    pub is_cluster: bool,
    /// Further addresses of a listed server. The one that is the primary gets the commands.
    pub replicas: BTreeMap<NodeId, Vec<BackendAddress>>,
    /// The zones of servers. They prevail over the zones that the servers name.
    pub zones: BTreeMap<BackendAddress, ZoneName>,
    /// The zone of this proxy. Reads at `read_listen` prefer its servers.
    pub own_zone: Option<ZoneName>,
    /// Sentinels that know the primary of each listed server by its name.
    pub sentinels: Vec<BackendAddress>,
    /// How the proxy logs in at the sentinels.
    pub sentinel_login: Option<Login>,
    /// A client with more bytes of unread replies is closed.
    pub unread_bytes_max: usize,
    /// Bytes of requests and replies of all clients. Above this, the client with the most is closed.
    pub clients_bytes_max: usize,
    /// How long commands wait for a server that cannot be used.
    pub hold_time: Duration,
    /// How long the proxy serves its clients after the order to stop.
    pub drain_time: Duration,
}

/// The place of one password among the settings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PasswordSetting {
    /// A user of clients, and the position among its passwords.
    User(String, usize),
    /// The proxy's password at the servers.
    Servers,
    /// The proxy's password at the sentinels.
    Sentinels,
}

impl fmt::Display for PasswordSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name, _) => write!(f, "users.{name}"),
            Self::Servers => f.write_str("password"),
            Self::Sentinels => f.write_str("sentinel_password"),
        }
    }
}

impl Default for RedisOptions {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 6379))],
            cluster_listen: Vec::new(),
            read_listen: Vec::new(),
            has_tls: false,
            needs_password: true,
            allow: Vec::new(),
            deny: Vec::new(),
            advertise: None,
            users: BTreeMap::new(),
            login: None,
            password_files: BTreeMap::new(),
            keys: KeyRules::default(),
            transactions: Transactions::default(),
            trusted_scripts: BTreeSet::new(),
            is_cache: false,
            when_down: WhenDown::Wait,
            is_cluster: false,
            replicas: BTreeMap::new(),
            zones: BTreeMap::new(),
            own_zone: None,
            sentinels: Vec::new(),
            sentinel_login: None,
            unread_bytes_max: 256 << 20,
            clients_bytes_max: 1 << 30,
            hold_time: Duration::from_secs(10),
            drain_time: Duration::from_secs(15),
        }
    }
}

impl RedisOptions {
    /// Whether the servers keep a record of how their keys were placed.
    #[must_use]
    pub fn has_record(&self) -> bool {
        !self.is_cache && !self.is_cluster
    }

    /// All addresses to listen on. Those for ordinary clients come first.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        [self.listen.as_slice(), &self.cluster_listen, &self.read_listen].concat()
    }

    /// What the supervisor needs to know.
    pub(crate) fn settings(&self, pool: &str, placement: ClusterSettings) -> Settings {
        let address = |address: &BackendAddress| match address {
            BackendAddress::Ip(address) => Address::from(*address),
            BackendAddress::Host(host, port) => Address::Host(host.clone(), *port),
        };
        let replicas = self.replicas.iter().map(|(id, all)| (id.clone(), all.iter().map(address).collect()));
        Settings {
            pool: pool.to_owned(),
            placement,
            keys: self.keys.clone(),
            login: self.login.clone(),
            is_cache: self.is_cache,
            when_down: self.when_down,
            is_cluster: self.is_cluster,
            replicas: replicas.collect(),
            sentinels: self.sentinels.iter().map(address).collect(),
            sentinel_login: self.sentinel_login.clone(),
            has_replica_reads: !self.read_listen.is_empty(),
            own_zone: self.own_zone.clone(),
            zones: self.zones.iter().map(|(address, zone)| (address.to_string(), zone.clone())).collect(),
            is_read_only: false,
        }
    }

    /// The error for a client at this address, if it is refused.
    pub(crate) fn refusal(&self, client: IpAddr) -> Option<&'static str> {
        let client = client.to_canonical();
        let has_client = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&client));
        if has_client(&self.deny) || !self.allow.iter().all(|list| has_client(list)) {
            return Some("DENIED ringway: `front_door` does not admit this address");
        }
        let is_unprotected = self.needs_password && self.users.is_empty() && !client.is_loopback();
        is_unprotected.then_some(
            "DENIED ringway: without `redis.users`, only clients on loopback are served; give the pool a user, or write \
             `needs_password: false` in its `redis`",
        )
    }

    /// Checks a client's login in a time that does not tell how much of the password is right.
    pub(crate) fn has_user(&self, user: &str, password: &[u8]) -> bool {
        let passwords = self.users.get(user).into_iter().flatten();
        passwords.fold(Choice::from(0), |fits, known| fits | known.0.as_bytes().ct_eq(password)).into()
    }

    /// The password that a setting has.
    #[must_use]
    pub fn password(&self, setting: &PasswordSetting) -> Option<&Password> {
        match setting {
            PasswordSetting::User(name, position) => self.users.get(name)?.get(*position),
            PasswordSetting::Servers => Some(&self.login.as_ref()?.password),
            PasswordSetting::Sentinels => Some(&self.sentinel_login.as_ref()?.password),
        }
    }

    pub(crate) fn password_mut(&mut self, setting: &PasswordSetting) -> Option<&mut Password> {
        match setting {
            PasswordSetting::User(name, position) => self.users.get_mut(name)?.get_mut(*position),
            PasswordSetting::Servers => Some(&mut self.login.as_mut()?.password),
            PasswordSetting::Sentinels => Some(&mut self.sentinel_login.as_mut()?.password),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_machines_need_a_password_and_every_client_must_pass_the_lists() {
        let admitted = |options: &RedisOptions| {
            ["127.0.0.1", "::1", "::ffff:127.0.0.1", "10.0.0.1", "::ffff:10.0.0.1", "10.0.0.2", "2001:db8::1"]
                .map(|client| u8::from(options.refusal(client.parse().unwrap()).is_none()))
        };
        let mut options = RedisOptions::default();
        assert_eq!(admitted(&options), [1, 1, 1, 0, 0, 0, 0]);
        assert_eq!(admitted(&RedisOptions { needs_password: false, ..options.clone() }), [1; 7]);
        options.users.insert("default".to_owned(), vec![Password("secret".to_owned())]);
        assert_eq!(admitted(&options), [1; 7]);
        options.allow = vec![vec!["10.0.0.0/8".parse().unwrap()]];
        options.deny = vec!["10.0.0.2/32".parse().unwrap()];
        assert_eq!(admitted(&options), [0, 0, 0, 1, 1, 0, 0]);
    }
}
