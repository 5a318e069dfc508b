//! Suggests the setting that a user meant by an unknown name: a misspelt one, or the name that other proxies use.

/// Longest name that is compared, because the cost of the edit distance is quadratic.
const NAME_CHARS_MAX: usize = 64;

/// Settings that other proxies call differently: the section, the names there, and the path of the setting here. An
/// empty section is the top of a file.
pub(crate) const NAMES_ELSEWHERE: [(&str, &[&str], &str); 30] = [
    ("", &["servers", "server", "nodes", "targets", "clusters", "upstream_servers"], "backends"),
    ("", &["locations", "location", "rules", "paths", "frontend", "frontends"], "routes"),
    ("", &["port", "bind", "address", "listeners", "entrypoints"], "listen.data"),
    ("", &["timeout", "timeouts", "request_timeout"], "upstream.total_timeout"),
    ("", &["retries"], "upstream.retries"),
    ("", &["health", "healthcheck", "health_check", "healthchecks", "health_checks"], "backends.health"),
    ("", &["workers", "threads", "nbthread", "worker_processes"], "edge.workers"),
    ("", &["max_connections", "maxconn", "worker_connections"], "edge.connections_max"),
    ("", &["ssl", "cert", "certs", "certificate", "certificates"], "tls"),
    ("", &["accesslog", "access_logs"], "access_log"),
    ("", &["otel", "otlp", "opentelemetry", "otel_exporter"], "tracing"),
    ("edge", &["maxconn", "worker_connections"], "edge.connections_max"),
    ("edge", &["keepalive_timeout", "keepalive", "keep_alive"], "edge.idle_timeout"),
    ("edge", &["threads", "nbthread", "worker_processes"], "edge.workers"),
    ("upstream", &["timeout", "request_timeout", "response_timeout"], "upstream.total_timeout"),
    ("upstream", &["read_timeout", "proxy_read_timeout"], "upstream.head_timeout"),
    ("upstream", &["maxconn", "max_connections"], "upstream.connections_per_node_max"),
    ("backends", &["servers", "server", "hosts", "addresses", "endpoints", "targets"], "backends.list"),
    ("backends", &["maxconn", "max_conns", "maxqueue"], "backends.queue"),
    ("backends.health", &["uri", "url"], "backends.health.path"),
    ("backends.health", &["status", "expected_statuses", "codes"], "backends.health.statuses"),
    ("backends.health", &["healthy_threshold"], "backends.health.rise"),
    ("backends.health", &["unhealthy_threshold", "retries", "max_fails"], "backends.health.fall"),
    ("routes[]", &["path", "prefix", "uri", "url", "location"], "routes[].match.path"),
    ("routes[]", &["host", "domain", "server_name"], "routes[].match.host"),
    ("routes[]", &["method", "methods"], "routes[].match.method"),
    ("routes[].match", &["uri", "url", "prefix", "location"], "routes[].match.path"),
    ("routes[].match", &["domain", "domains", "server_name"], "routes[].match.host"),
    ("routes[].key", &["uri", "url", "request_uri"], "routes[].key.target"),
    ("routes[].key", &["ip", "source", "source_ip", "client_ip", "remote_addr"], "routes[].key.client"),
];

/// Names of a log level. It is no setting of the file.
const LOG_LEVEL_NAMES: [&str; 6] = ["log_level", "loglevel", "log", "logs", "logging", "verbosity"];

/// The remedy for the unknown setting `name` in `section`, whose settings are `known`.
pub(crate) fn remedy(section: &str, name: &str, known: &[&str]) -> Option<String> {
    let name = normalized(name);
    let section: String = section.chars().filter(|c| !c.is_ascii_digit()).collect();
    if section.is_empty() && LOG_LEVEL_NAMES.contains(&name.as_str()) {
        return Some("set the environment variable `RINGWAY_LOG`, for example to `debug`".to_owned());
    }
    // A storage node's file has no `routes` and no `backends`.
    let is_here = |setting: &str| {
        !section.is_empty() || known.iter().any(|known| setting.split('.').next() == Some(known))
    };
    let elsewhere = NAMES_ELSEWHERE
        .iter()
        .find(|(at, names, setting)| *at == section && names.contains(&name.as_str()) && is_here(setting));
    let Some((.., setting)) = elsewhere else {
        return nearest(&name, known).map(|known| format!("did you mean `{known}`?"));
    };
    let remedy = match setting.rsplit_once('.') {
        Some((parent, setting)) if parent == section => format!("did you mean `{setting}`?"),
        Some((parent, setting)) => {
            let parent = parent.strip_prefix(&section).unwrap_or(parent).trim_start_matches('.');
            format!("did you mean `{setting}` under `{parent}`?")
        }
        None => format!("did you mean `{setting}`?"),
    };
    // `path` alone would match only that one path.
    let is_prefix = *setting == "routes[].match.path" && ["prefix", "location"].contains(&name.as_str());
    Some(remedy + if is_prefix { " `/api/**` matches `/api` and all below it" } else { "" })
}

/// The known name that the user probably meant: the words are the same in another order (`max_connections`), at most a
/// third of the letters differ, or one name is the beginning of the other, and of no other known name.
pub(crate) fn nearest<'n>(name: &str, known: &[&'n str]) -> Option<&'n str> {
    if name.chars().nth(NAME_CHARS_MAX).is_some() {
        return None;
    }
    let name = normalized(name);
    let words = |text: &str| {
        let mut words: Vec<String> = text.split('_').map(str::to_owned).collect();
        words.sort_unstable();
        words
    };
    if let Some(known) = known.iter().find(|known| words(&normalized(known)) == words(&name)) {
        return Some(known);
    }
    // Of two names at the same distance, the plural is more likely: `routes` and not `router` for `route`.
    let is_plural = |known: &str| known.strip_suffix('s') == Some(&name);
    let by_distance = known
        .iter()
        .map(|known| (strsim::levenshtein(&name, &normalized(known)), *known))
        .min_by_key(|(distance, known)| (*distance, !is_plural(known)));
    let is_near =
        |(distance, known): &(usize, &str)| *distance <= known.chars().count().max(name.len()).div_ceil(3);
    let by_prefix = || {
        let is_beginning = |known: &str| {
            (name.len() >= 3 && known.starts_with(&name)) || (known.len() >= 4 && name.starts_with(known))
        };
        let mut candidates = known.iter().filter(|known| is_beginning(known));
        candidates.next().filter(|_| candidates.next().is_none())
    };
    by_distance.filter(is_near).map(|(_, known)| known).or_else(|| by_prefix().copied())
}

fn normalized(name: &str) -> String {
    name.to_ascii_lowercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_setting_gets_a_suggestion_only_if_a_known_name_is_similar() {
        let known = ["connect_timeout", "total_timeout", "retries", "idle_timeout"];
        assert_eq!(nearest("conect_timeout", &known), Some("connect_timeout"));
        assert_eq!(nearest("connect-timeout", &known), Some("connect_timeout"));
        assert_eq!(nearest("Retries", &known), Some("retries"));
        assert_eq!(nearest("retry", &known), Some("retries"));
        assert_eq!(nearest("connect", &known), Some("connect_timeout"));
        assert_eq!(nearest("timeout_total", &known), Some("total_timeout"));
        assert_eq!(nearest("route", &["router", "routes"]), Some("routes"));
        assert_eq!(nearest("healthcheck", &["list", "health"]), Some("health"));
        assert_eq!(nearest("compression", &known), None);
        assert_eq!(nearest(&"x".repeat(100_000), &known), None);
        assert_eq!(nearest("x", &[]), None);
    }
}
