//! The sources that a list of backends can come from.

use std::fmt;

use ringway_control::backends::Observation;
use tokio::sync::mpsc;

use crate::gossip::{self, GossipOptions};
use crate::kubernetes::{self, KubernetesOptions};
use crate::list::{BackendAddress, ListedBackend};
use crate::listing::{Listing, Reading};
use crate::resolve::{self, ListAdditions};
use crate::resolver::ResolverOptions;
use crate::{
    ConsulOptions, DnsOptions, EtcdOptions, FileOptions, ZooKeeperOptions, consul, dns, etcd, file, zookeeper,
};

/// The source of the list of backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The configuration file or the command line.
    List(Vec<ListedBackend>),
    /// A separate file, which is read again every second.
    File(FileOptions),
    /// DNS records.
    Dns(DnsOptions),
    /// Keys in etcd.
    Etcd(EtcdOptions),
    /// A service in Consul.
    Consul(ConsulOptions),
    /// The children of a node in ZooKeeper.
    ZooKeeper(ZooKeeperOptions),
    /// The servers that companions announce in a gossip group.
    Gossip(GossipOptions),
    /// The pods of a Service in Kubernetes.
    Kubernetes(KubernetesOptions),
}

/// The setting that names the source, for messages.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::List(_) => "backends.list",
            Self::File(_) => "backends.file",
            Self::Dns(_) => "backends.dns",
            Self::Etcd(_) => "backends.etcd",
            Self::Consul(_) => "backends.consul",
            Self::ZooKeeper(_) => "backends.zookeeper",
            Self::Gossip(_) => "backends.gossip",
            Self::Kubernetes(_) => "backends.kubernetes",
        })
    }
}

impl Source {
    /// The setting that names the source if it stands in this section.
    #[must_use]
    pub fn setting_in(&self, section: &str) -> String {
        let setting = self.to_string();
        setting.strip_prefix("backends").map_or_else(|| setting.clone(), |key| format!("{section}{key}"))
    }

    /// The options of a source that reads a gossip group.
    #[must_use]
    pub fn gossip(&self) -> Option<&GossipOptions> {
        if let Self::Gossip(options) = self { Some(options) } else { None }
    }

    /// Whether the source is service discovery, whose list changes without an operator. Announced backends keep their names,
    /// so they do not count.
    #[must_use]
    pub fn is_discovery(&self) -> bool {
        !matches!(self, Self::List(_) | Self::Gossip(_))
    }

    /// Whether the list never changes: it is in the configuration, and has only IP addresses.
    #[must_use]
    pub fn is_fixed(&self) -> bool {
        let is_ip = |backend: &ListedBackend| matches!(backend.address, BackendAddress::Ip(_));
        matches!(self, Self::List(list) if list.iter().all(is_ip))
    }

    /// Sends lists with IP addresses in place of host names, until the receiver is dropped.
    pub async fn run(self, observations: mpsc::Sender<Observation>) {
        self.run_with(ListAdditions::default(), observations).await;
    }

    /// Like [`Self::run`], but applies `additions` to every list.
    pub(crate) async fn run_with(self, additions: ListAdditions, observations: mpsc::Sender<Observation>) {
        let resolver = match &self {
            Self::List(_) | Self::Gossip(_) | Self::Kubernetes(_) => ResolverOptions::default(),
            Self::File(options) => options.resolver.clone(),
            Self::Dns(options) => options.resolver.clone(),
            Self::Etcd(options) => options.resolver.clone(),
            Self::Consul(options) => options.resolver.clone(),
            Self::ZooKeeper(options) => options.resolver.clone(),
        };
        let shared = additions.clone();
        resolve::run(resolver, additions, observations, |readings| self.send_readings(shared, readings))
            .await;
    }

    /// Reads the source until the receiver is dropped.
    async fn send_readings(self, additions: ListAdditions, readings: mpsc::Sender<Reading>) {
        match self {
            Self::List(backends) => {
                if readings.send(Ok(Listing::from(backends))).await.is_ok() {
                    std::future::pending::<()>().await;
                }
            }
            Self::File(options) => file::follow_file(options, readings).await,
            Self::Dns(options) => dns::follow_records(options, readings).await,
            Self::Etcd(options) => etcd::follow_prefix(options, readings).await,
            Self::Consul(options) => consul::follow_service(options, readings).await,
            Self::ZooKeeper(options) => zookeeper::follow_children(options, readings).await,
            Self::Gossip(options) => gossip::follow_group(options, additions.group, readings).await,
            Self::Kubernetes(options) => kubernetes::follow_service(options, additions, readings).await,
        }
    }
}
