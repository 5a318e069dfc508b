//! The settings that keep requests in a proxy's zone: `router.zone`, and `own_zone` of a pool.

use ringway_control::backends::ZONE_OF_BACKENDS;
use ringway_control::backends::names::zone_name;
use ringway_proxy::RoutingOptions;
use ringway_redis::RedisOptions;
use ringway_topology::ZoneName;

use super::cluster;
use crate::section::{Field, Section};

/// Reads `router.zone`. Its text often comes from a cloud, so it is spelt like the zones that registries name.
pub(super) fn router_zone(field: &Field<'_>) -> Option<ZoneName> {
    let converted = field.text().and_then(zone_name);
    converted.or_else(|| cluster::name(field, "reads prefer the backends of the same zone"))
}

/// Reads whether a pool uses only the backends of the proxy's zone.
pub(super) fn has_own_zone(pool: &Section<'_>, routing: &RoutingOptions) -> bool {
    let mut has_own_zone = false;
    pool.flag("own_zone", &mut has_own_zone, "each zone's proxies then use only the backends of their zone");
    if !has_own_zone {
        return false;
    }
    if pool.has("", "redis") {
        pool.refuse("own_zone", "cannot be used together with `redis`")
            .accepted("`own_zone` in a pool of HTTP caches")
            .because("each key has one server, in whichever zone that is")
            .remedy(
                "take the line out; with `router.zone`, the reads at `redis.read_listen` stay in their zone",
            );
    } else if routing.zone.is_none() {
        pool.refuse("own_zone", "is set, and this proxy has no zone")
            .accepted("`own_zone` in a file with `router.zone`")
            .because("the pool uses the backends of that zone")
            .remedy("write for example `router: { zone: \"${ZONE}\" }` at the top of the file");
    }
    true
}

/// Gives a pool of Redis servers the proxy's zone. `default` is the zone of everything without one.
pub(super) fn fit_redis(options: &mut RedisOptions, routing: &RoutingOptions) {
    options.own_zone = routing.zone.clone().filter(|zone| zone.as_str() != ZONE_OF_BACKENDS);
}

#[cfg(test)]
mod tests {
    use crate::{Config, ProxyConfig, load_str};

    fn load(text: &str) -> Result<ProxyConfig, String> {
        match load_str("f.yaml", text).map_err(|error| error.to_string())?.config {
            Config::Proxy(config) => Ok(*config),
            Config::Kv(_) => panic!("{text}"),
        }
    }

    fn http_pool(router: &str, settings: &str) -> Result<ProxyConfig, String> {
        let pool = format!("{{ list: {{ c1: {{ address: '10.0.0.1:80', zone: a }} }}, {settings} }}");
        load(&format!("{router}\npools: {{ web: {pool} }}\nroutes: [{{ pool: web, key: {{ host: true }} }}]"))
    }

    fn redis_pool(zone: &str, redis: &str) -> Result<ProxyConfig, String> {
        let pool = format!("{{ list: {{ r1: '10.0.0.1:6379' }}, redis: {{ {redis} }} }}");
        load(&format!("router: {{ zone: '{zone}' }}\npools: {{ main: {pool} }}"))
    }

    #[test]
    fn own_zone_needs_a_zone_and_backends_without_data() {
        let zone = "router: { zone: a }";
        assert!(http_pool(zone, "own_zone: true").unwrap().pools["web"].has_own_zone);
        assert!(!http_pool("", "own_zone: false").unwrap().pools["web"].has_own_zone);
        let redis =
            format!("{zone}\npools: {{ main: {{ list: {{ r1: 'a:1' }}, redis: {{}}, own_zone: true }} }}");
        let outside_pools = format!("{zone}\nbackends: {{ list: {{ c1: 'a:1' }}, own_zone: true }}");
        for (result, expected) in [
            (http_pool("", "own_zone: true"), "this proxy has no zone"),
            (load(&redis), "together with `redis`"),
            (load(&outside_pools), "`own_zone` goes into a pool"),
        ] {
            let error = result.unwrap_err();
            assert!(error.contains(expected), "expected {expected:?}, got {error}");
        }
    }

    #[test]
    fn zone_of_a_proxy_is_spelt_like_those_of_registries() {
        let zone = |text| redis_pool(text, "").map(|it| it.router.zone.unwrap().to_string());
        assert_eq!(
            ["eu-west-1a", "AZ1", "eu_west"].map(|it| zone(it).unwrap()),
            ["eu-west-1a", "az1", "eu-west"]
        );
        assert!(zone("").unwrap_err().contains("it is empty"));
    }

    #[test]
    fn redis_pool_of_a_proxy_in_the_default_zone_prefers_no_server() {
        let own_zone = |zone| redis_pool(zone, "").unwrap().pools["main"].redis.clone().unwrap().own_zone;
        assert_eq!(own_zone("a"), "a".parse().ok());
        assert_eq!(own_zone("default"), None);
    }

    #[test]
    fn replica_may_have_a_zone_and_beside_sentinels_must_have_one() {
        let options = |redis: &str| redis_pool("a", redis).map(|it| it.pools["main"].redis.clone().unwrap());
        let zoned = "{ address: '10.0.0.2:6379', zone: b }";
        let listed = options(&format!("replicas: {{ r1: [{zoned}, '10.0.0.3:6379'] }}")).unwrap();
        assert_eq!((listed.replicas.values().flatten().count(), listed.zones.len()), (2, 1));

        let sentinels = "sentinels: ['10.0.0.9:26379']";
        let found = options(&format!("{sentinels}, replicas: {{ r1: [{zoned}] }}")).unwrap();
        assert_eq!((found.replicas.len(), found.zones), (0, listed.zones));
        let error = options(&format!("{sentinels}, replicas: {{ r1: ['10.0.0.3:6379'] }}")).unwrap_err();
        assert!(error.contains("has no effect beside `sentinels`"), "{error}");
    }
}
