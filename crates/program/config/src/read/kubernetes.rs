//! `kubernetes:` of `backends:` or of a pool: the Service whose pods are the servers.

use std::path::PathBuf;

use ringway_backends::{ApiAccess, Endpoint, KubernetesOptions, PodRules, ServicePort, Source};
use ringway_control::backends::BACKENDS_MAX;
use ringway_redis::RedisOptions;

use super::sources::{SOURCE_BECAUSE, URL};
use super::{client_tls, cluster};
use crate::problem::echo;
use crate::section::{Field, Section};

/// Longest name of a Service, a namespace or a port.
const NAME_BYTES_MAX: usize = 63;

pub(super) fn source(field: &Field<'_>) -> Option<Source> {
    let section =
        field.section(&["service", "port", "drain", "namespace", "endpoint", "token_file", "tls"])?;
    let service =
        section.required("service", "the name of a Service", "its pods are the backends").and_then(|field| {
            name(
                &field,
                "write only the name that `kubectl get services` shows; `namespace` and `port` have the rest",
            )
        });
    let port = section.field("port").and_then(|field| port(&field));
    let drained = section.field("drain").map(|field| field.items(BACKENDS_MAX)).unwrap_or_default();
    let drained =
        drained.iter().filter_map(|pod| cluster::name(pod, "it names a pod that gives its keys away"));
    let pods = PodRules { drained: drained.collect(), have_data: false };
    Some(Source::Kubernetes(KubernetesOptions { access: access(&section)?, service: service?, port, pods }))
}

/// The files of the pod's account are not checked, so that `ringway check` works outside the pod.
fn access(section: &Section<'_>) -> Option<ApiAccess> {
    let namespace = section.field("namespace");
    let namespace =
        namespace.and_then(|field| name(&field, "write a name that `kubectl get namespaces` shows"));
    let token_file = section.field("token_file").and_then(|field| field.path().map(PathBuf::from));
    let endpoint: Option<Endpoint> = match section.field("endpoint") {
        Some(field) => Some(field.parsed(URL, SOURCE_BECAUSE)?),
        None => None,
    };
    let has_tls = endpoint.as_ref().map_or_else(|| section.field("tls").is_some(), Endpoint::has_tls);
    Some(ApiAccess { namespace, endpoint, token_file, tls: client_tls::read(section, has_tls) })
}

fn port(field: &Field<'_>) -> Option<ServicePort> {
    if field.text()?.bytes().all(|byte| byte.is_ascii_digit()) {
        let number =
            field.parsed::<std::num::NonZeroU16>("a port from 1 to 65535", "the pods listen there")?;
        return Some(ServicePort::Number(number.get()));
    }
    name(field, "write the port's name in the Service, or the number at which the pods listen")
        .map(ServicePort::Name)
}

/// Reads a DNS label, as Kubernetes requires for these names.
fn name(field: &Field<'_>, remedy: &str) -> Option<String> {
    let text = field.text()?;
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(is_allowed)
        && text.trim_matches('-') == text
    {
        return Some(text.to_owned());
    }
    field
        .refuse(format!("`{}` is no name in Kubernetes", echo(text)))
        .accepted(format!("at most {NAME_BYTES_MAX} lower-case letters, digits and inner hyphens"))
        .because("the proxy would never find a pod")
        .remedy(remedy);
    None
}

/// Adapts the source to a pool of Redis servers.
pub(super) fn fit_redis(pool: &Section<'_>, redis: &RedisOptions, options: &mut KubernetesOptions) {
    options.pods.have_data = true;
    let failovers = [("replicas", redis.replicas.is_empty()), ("sentinels", redis.sentinels.is_empty())];
    for (key, _) in failovers.into_iter().filter(|(_, is_empty)| !is_empty) {
        pool.refuse_in("redis", key, "cannot be used with `kubernetes`")
            .accepted("with another source of servers")
            .because("each pod of the Service is a server with keys of its own, and a failover leads to another pod")
            .remedy("name the primaries in `list`, by host names such as `redis-0.redis:6379`");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, load_str};

    /// The source of a pool with these settings, or the problems.
    fn read(source: &str, more: &str) -> Result<KubernetesOptions, String> {
        let routes = if more.contains("redis") { "" } else { "routes: [{ pool: a, key: { host: true } }]" };
        let more = if more.is_empty() { "failover: true" } else { more };
        let text = format!("pools: {{ a: {{ kubernetes: {{ {source} }}, {more} }} }}\n{routes}\n");
        let Config::Proxy(config) = load_str("f.yaml", &text).map_err(|it| it.to_string())?.config else {
            panic!("the file is a proxy's")
        };
        let Source::Kubernetes(options) = &config.pools["a"].backends.source else {
            panic!("another source")
        };
        Ok(options.clone())
    }

    #[test]
    fn port_is_a_name_or_a_number_with_or_without_quotes() {
        let port = |text| read(&format!("service: a, port: {text}"), "").unwrap().port.unwrap();
        assert_eq!(["80", "'80'"].map(port), [80, 80].map(ServicePort::Number));
        assert_eq!(port("h2c"), ServicePort::Name("h2c".to_owned()));
    }

    #[test]
    fn pods_have_data_without_failover_and_with_redis() {
        let have_data = |more| read("service: a", more).unwrap().pods.have_data;
        assert_eq!(
            ["failover: true", "failover: false", "redis: { listen: '127.0.0.1:1' }"].map(have_data),
            [false, true, true]
        );
    }

    #[test]
    fn settings_that_can_find_no_pod_are_refused() {
        for service in ["cache.prod.svc", "prod/cache", "cache:80", "Cache", "a,b", "-a", &"a".repeat(64)] {
            let message = read(&format!("service: '{service}'"), "").unwrap_err();
            assert!(message.contains("kubectl get services"), "{service}: {message}");
        }
        for (source, more, part) in [
            ("port: 80", "", "service"),
            ("service: a, port: 0", "", "from 1 to 65535"),
            ("service: a, port: 70000", "", "from 1 to 65535"),
            ("service: a, namespace: ../b", "", "kubectl get namespaces"),
            ("service: a, endpoint: 'https://a:443'", "", "tls"),
            (
                "service: a",
                "redis: { listen: '127.0.0.1:1', sentinels: ['a:1'] }",
                "cannot be used with `kubernetes`",
            ),
        ] {
            let message = read(source, more).unwrap_err();
            assert!(message.contains(part), "{source}: {message}");
        }
    }
}
