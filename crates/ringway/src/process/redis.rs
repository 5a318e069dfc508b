//! The pools of Redis servers in a proxy: their listeners and their metrics. A reload cannot add or remove one.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringway_backends::{Backends, BackendsOptions, CheckConnector, ListContext, ListFilter, Observation};
use ringway_config::PoolSettings;
use ringway_proxy::edge::{EdgeOptions, EdgeWorker, Listener, ListenerOptions};
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_proxy::{Proxy, Router};
use ringway_redis::{RedisOptions, Service, StrayKeys, Survey, WorkerParts};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::VERSION;
use super::check_tls::{self, DataPlane};

/// The pools of Redis servers, by name, each with its settings at the start.
#[derive(Clone, Default)]
pub(crate) struct RedisPools(BTreeMap<String, (Service, PoolSettings)>);

/// Reads the list of a pool once, and looks at its servers. `None` if they are not Redis.
pub(crate) async fn survey(name: &str, pool: &PoolSettings, stray_keys: &StrayKeys) -> Option<Survey> {
    const LIST_TIME_MAX: Duration = Duration::from_secs(10);

    let redis = pool.redis.clone()?;
    let connector =
        check_tls::connector(&DataPlane::default(), Some(name), (pool.tls.clone(), pool.protocol));
    let options = BackendsOptions {
        settings: pool.cluster.clone(),
        id: "check".parse().expect("a valid name"),
        admin: None,
        version: VERSION.to_owned(),
        backends: pool.backends.clone(),
        connector: connector.clone(),
        seed: 0,
    };
    let (sender, mut channels) = mpsc::unbounded_channel();
    let filter: ListFilter = Arc::new(move |listed, placed| _ = sender.send((listed, placed)));
    let context = ListContext { filter: Some(filter), ..ListContext::default() };
    let _backends = Backends::start(format!("pools.{name}"), options, context);
    // The channels stay open, because the driver logs their end as a failure.
    let mut channels = channels.recv().await?;
    let first_list = timeout(LIST_TIME_MAX, channels.0.recv()).await;
    let list = first_list
        .ok()
        .flatten()
        .unwrap_or_else(|| Observation::Failed("its source does not respond".to_owned()));
    Some(ringway_redis::survey(name, redis, pool.cluster.clone(), connector, list, stray_keys).await)
}

impl RedisPools {
    /// Starts to watch the servers of each pool that has `redis`.
    pub(super) fn start(pools: &BTreeMap<String, PoolSettings>, data_plane: &DataPlane) -> Self {
        let start = |(name, pool): (&String, &PoolSettings)| {
            let connector = check_tls::connector(data_plane, Some(name), (pool.tls.clone(), pool.protocol));
            let service = Service::start(name, pool.redis.clone()?, pool.cluster.clone(), connector);
            Some((name.clone(), (service, pool.clone())))
        };
        Self(pools.iter().filter_map(start).collect())
    }

    pub(crate) fn get(&self, pool: &str) -> Option<&Service> {
        self.0.get(pool).map(|(service, _)| service)
    }

    pub(super) fn services(&self) -> impl Iterator<Item = (&String, &Service)> {
        self.0.iter().map(|(name, (service, _))| (name, service))
    }

    /// Lets the health checks of a pool fail for servers that get no commands. Their addresses may be another pool's.
    pub(super) fn checking(&self, pool: &str, connector: CheckConnector) -> CheckConnector {
        let Some(service) = self.get(pool).cloned() else { return connector };
        connector.refusing(move |order| service.why_unusable(&order.id))
    }

    /// Adds to the report of a reload with these pools: the changed passwords, whose files may have changed
    /// while the settings stayed, and a warning if a change waits for a commit.
    pub(super) fn describe_reload(
        &self,
        pools: &BTreeMap<String, PoolSettings>,
        changed: &mut Vec<String>,
        warnings: &mut Vec<String>,
    ) {
        for (name, (service, _)) in &self.0 {
            let Some(new) = pools.get(name).and_then(|pool| pool.redis.as_ref()) else { continue };
            let (old, section) = (service.options(), format!("pools.{name}."));
            let is_of_list = |setting: &String| {
                setting.strip_prefix(&section).is_some_and(|rest| rest.starts_with("list"))
            };
            if new.has_record() && (new.keys != old.keys || changed.iter().any(is_of_list)) {
                warnings.push(format!(
                    "the pool `{name}` takes new addresses at once; changes that give keys another server wait for a commit, \
                     which `ringway status` names"
                ));
            }
            if (&new.users, &new.login, &new.sentinel_login) != (&old.users, &old.login, &old.sentinel_login)
            {
                changed.push(format!("{section}redis: users or passwords"));
            }
        }
    }

    fn with_options(&self) -> impl Iterator<Item = (&String, &Service, &RedisOptions)> {
        self.0.iter().filter_map(|(name, (service, pool))| Some((name, service, pool.redis.as_ref()?)))
    }

    /// A listener for each pool. It shares certificates and PROXY headers with the listener for HTTP.
    pub(super) fn listeners(&self, edge: &EdgeOptions) -> Vec<Listener<EdgeWorker<Router>>> {
        let listener = |(_, service, redis): (&String, &Service, &RedisOptions)| {
            let options = ListenerOptions {
                addresses: redis.addresses(),
                tls: edge.tls.clone().filter(|_| redis.has_tls),
                proxy_protocol: edge.proxy_protocol.clone(),
                proxy_header_timeout: edge.header_timeout,
            };
            service.listener(options, |worker: &Rc<EdgeWorker<Router>>| {
                let router = Rc::clone(&worker.service);
                let access_log = router.access_log().cloned();
                WorkerParts { dispatcher: Box::new(move || Rc::new(router.dispatcher())), access_log }
            })
        };
        self.with_options().map(listener).collect()
    }

    /// Tells each pool the addresses of the listener that [`Self::listeners`] made for it.
    pub(super) fn set_addresses(&self, proxy: &Proxy) {
        for ((name, service, _), addresses) in self.with_options().zip(proxy.other_addrs()) {
            tracing::info!(pool = name, ?addresses, "listening for clients of Redis");
            service.set_addresses(addresses.to_vec());
        }
    }

    /// [`Service::retire`] for all pools.
    pub(super) async fn retire(&self) {
        futures_util::future::join_all(self.0.values().map(|(service, _)| service.retire())).await;
    }

    /// The URLs of each pool's listener.
    pub(super) fn urls(&self) -> BTreeMap<String, Vec<String>> {
        let urls = |(name, service, redis): (&String, &Service, &RedisOptions)| {
            let scheme = if redis.has_tls { "rediss" } else { "redis" };
            (
                name.clone(),
                service.addresses().iter().map(|address| format!("{scheme}://{address}")).collect(),
            )
        };
        self.with_options().map(urls).collect()
    }

    /// Whether these pools differ from the running ones in a way that a reload cannot apply.
    pub(super) fn need_restart(&self, pools: &BTreeMap<String, PoolSettings>) -> bool {
        let fixed = |(name, pool): (&String, &PoolSettings)| {
            let RedisOptions { listen, cluster_listen, read_listen, has_tls, is_cache, is_cluster, .. } =
                pool.redis.clone()?;
            Some((
                name.clone(),
                pool.cluster.clone(),
                listen,
                cluster_listen,
                read_listen,
                has_tls,
                is_cache,
                is_cluster,
            ))
        };
        let running = self.0.iter().map(|(name, (_, pool))| (name, pool));
        !running.filter_map(fixed).eq(pools.iter().filter_map(fixed))
    }

    /// Registers the metrics.
    ///
    /// # Errors
    /// They are already registered.
    pub(super) fn observe(&self, metrics: &Metrics) -> Result<(), RegisterError> {
        ringway_redis::observe(metrics, self.0.values().map(|(service, _)| service.clone()).collect())
    }
}
