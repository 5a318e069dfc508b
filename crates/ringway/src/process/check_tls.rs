//! What health checks take from the data plane, even after a reload: TLS, connection reuse, and the load of a backend.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ringway_backends::{BackendLoad, CheckConnector, CheckOrder, CheckStream, ReuseTerms};
use ringway_proxy::ProxyReloader;
use ringway_proxy::options::UpstreamProtocol;
use ringway_proxy::tls::{HTTP1, UpstreamTls};

/// The running data plane. Empty until it serves requests, because health checks start earlier.
pub(super) type DataPlane = Arc<OnceLock<ProxyReloader>>;

/// Opens the connections of health checks with the TLS settings that the data plane has for the pool at that moment. With
/// no pool, they are those of the servers outside pools. `initial` has the settings until the data plane knows the pool.
pub(super) fn connector(
    data_plane: &DataPlane,
    pool: Option<&str>,
    initial: (Option<UpstreamTls>, UpstreamProtocol),
) -> CheckConnector {
    let (proxy, pool_name) = (Arc::clone(data_plane), pool.map(str::to_owned));
    let load = load_of(Arc::clone(data_plane), pool.map(str::to_owned));
    let (data_plane, pool) = (Arc::clone(data_plane), pool.map(str::to_owned));
    CheckConnector::new(move |order, socket| {
        let routing = data_plane.get().map(ProxyReloader::routing);
        let known = routing.as_ref().and_then(|routing| match &pool {
            Some(name) => routing.pools.get(name).map(|pool| (&pool.tls, pool.multiplexing)),
            None => Some((&routing.upstream.tls, routing.upstream.protocol.multiplexing())),
        });
        let (tls, protocol) = known.unwrap_or((&initial.0, initial.1.multiplexing()));
        let tls =
            tls.as_ref().map(|tls| tls.to_node(order.id.as_str(), order.host.as_deref(), order.address.ip()));
        Box::pin(async move {
            let stream: Box<dyn CheckStream> = match tls {
                Some(tls) => Box::new(tls.speaking(protocol.unwrap_or(HTTP1)).connect(socket).await?),
                None => Box::new(socket),
            };
            Ok(stream)
        })
    })
    .reusing(move |order| reuse_terms(proxy.get()?, pool_name.as_deref(), order.id.as_str()))
    .knowing_loads(load)
}

fn load_of(
    data_plane: DataPlane,
    pool: Option<String>,
) -> impl Fn(&CheckOrder, Duration) -> Option<BackendLoad> {
    move |order, fast_time| {
        let load = data_plane.get()?.backend_load(pool.as_deref(), order.id.as_str(), order.address)?;
        Some(BackendLoad {
            responses: load.activity.good_responses,
            fast_responses: load.activity.durations.count_within(fast_time),
            has_open_requests: load.activity.has_open_requests,
            is_full: load.is_full,
            request_timeout: load.request_timeout,
        })
    }
}

/// Each reload and each renewed certificate replaces the routing options, and so ends the kept connections.
fn reuse_terms(proxy: &ProxyReloader, pool: Option<&str>, backend: &str) -> Option<ReuseTerms> {
    let routing = proxy.routing();
    let (idle_timeout, settings) = (routing.upstream.idle_timeout, Arc::downgrade(&routing));
    let lost_attempts = proxy.lost_attempts(pool, backend);
    (routing.upstream.idle_per_node_max > 0).then_some(ReuseTerms { idle_timeout, settings, lost_attempts })
}
