//! How each proxy writes the settings of a [`Variant`].

use std::net::SocketAddr;

use super::backends::Backends;
use super::variant::{ACCESS_LOG, Variant};

/// Path of the health checks.
const CHECK_PATH: &str = "/kv/a-check";
/// The name in every certificate.
const NAME: &str = "localhost";
/// Number of networks in the deny list of [`Variant::Site`].
const DENIED_NETWORKS: usize = 100;
/// The rate limit of [`Variant::Site`], in requests per second. No load reaches it.
const RATE_LIMIT: u32 = 1_000_000;
/// The clients that may use the guarded route of [`Variant::GuardedRoutes`].
const OFFICE: &str = "10.0.0.0/8";

/// What the templates of `benches/peers/configs` need to know about a proxy.
pub(super) struct Facts<'a> {
    pub(super) variant: Variant,
    pub(super) backends: &'a Backends,
    /// The directory with the certificates.
    pub(super) dir: &'a str,
}

impl Facts<'_> {
    /// The backends of the proxy.
    pub(super) fn backends(&self) -> &[SocketAddr] {
        match self.variant {
            Variant::Checks => &self.backends.many,
            Variant::TlsBackends => &self.backends.tls,
            Variant::Grpc => &self.backends.grpc,
            Variant::Redis => &self.backends.redis,
            _ => &self.backends.plain,
        }
    }

    /// One text for each backend.
    fn each(&self, separator: &str, text: impl Fn(usize, &SocketAddr) -> String) -> String {
        let texts: Vec<String> =
            self.backends().iter().enumerate().map(|(at, backend)| text(at + 1, backend)).collect();
        texts.join(separator)
    }

    /// The path of the certificate without its extension, which a listener uses or backends have.
    fn certificate(&self) -> String {
        format!("{}/{}", self.dir, self.variant.certificate().unwrap_or("ecdsa"))
    }

    /// The setting for the access log's path, or nothing if the variant has no log.
    fn access_log(&self, setting: impl Fn(String) -> String) -> String {
        if self.variant.has_access_log() {
            setting(format!("{}/{ACCESS_LOG}", self.dir))
        } else {
            String::new()
        }
    }

    /// One line for each route that no request takes. `route` gets the route's prefix, and whether it has the guard.
    fn other_routes(&self, indent: &str, route: impl Fn(&str, bool) -> String) -> String {
        let line = |number: usize| {
            let has_guard = number == 1 && self.variant == Variant::GuardedRoutes;
            format!("{}\n{indent}", route(&format!("/service-{number}/"), has_guard))
        };
        (1..self.variant.routes()).map(line).collect()
    }

    /// The paths and texts of the files to which HAProxy's configuration refers. HAProxy keeps them in trees.
    pub(super) fn lists(&self) -> Vec<(String, String)> {
        let routes = self.other_routes("", |prefix, _| format!("{prefix} nodes"));
        vec![
            (self.route_map(), format!("{routes}/kv/ nodes\n")),
            (self.deny_list(), denied_networks().join("\n") + "\n"),
        ]
    }

    fn route_map(&self) -> String {
        format!("{}/{}.map", self.dir, self.variant.name())
    }

    fn deny_list(&self) -> String {
        format!("{}/denied.list", self.dir)
    }

    /// The values of the template `file` that depend on the variant.
    pub(super) fn values(&self, file: &str) -> Vec<(&'static str, String)> {
        match file {
            "haproxy.cfg" => self.haproxy(),
            "nginx.conf" => self.nginx(),
            "envoy.yaml" | "envoy-redis.yaml" => self.envoy(),
            "twemproxy.yaml" => vec![("SERVERS", self.each("\n    ", |_, address| format!("- {address}:1")))],
            _ => self.ringway(),
        }
    }

    fn haproxy(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let listener = match self.variant {
            Variant::Http2 | Variant::Grpc => "proto h2".to_owned(),
            variant if variant.certificate().is_some() => {
                format!("ssl crt {pair}.both.pem ssl-min-ver TLSv1.3")
            }
            _ => String::new(),
        };
        let server = match self.variant {
            Variant::TlsBackends => {
                format!(" ssl verify required ca-file {pair}.pem sni str({NAME}) verifyhost {NAME}")
            }
            Variant::Grpc => " proto h2".to_owned(),
            Variant::Checks => " check inter 2s".to_owned(),
            _ => String::new(),
        };
        let checks = match self.variant {
            Variant::Checks => format!("option httpchk GET {CHECK_PATH}"),
            _ => String::new(),
        };
        let (global, defaults) = match self.variant {
            Variant::LongBodies => (
                "tune.pipesize 1048576\n    maxpipes 64",
                "option splice-request\n    option splice-response",
            ),
            Variant::TlsLongBodies | Variant::Http2LongBodies => ("tune.bufsize 65536", ""),
            // HAProxy opens no log file. Its stdout is a file here.
            variant if variant.has_access_log() => {
                ("log stdout format raw local0", "log global\n    option httplog")
            }
            _ => ("", ""),
        };
        let balance = if self.variant == Variant::Site { "hash req.cook(session)" } else { "uri" };
        vec![
            ("RULES", self.haproxy_rules().join("\n    ")),
            ("BALANCE", balance.to_owned()),
            ("GLOBAL", global.to_owned()),
            ("DEFAULTS", defaults.to_owned()),
            ("BIND_OPTIONS", listener),
            ("CHECKS", checks),
            ("SERVERS", self.each("\n    ", |number, address| format!("server n{number} {address}{server}"))),
        ]
    }

    fn haproxy_rules(&self) -> Vec<String> {
        let mut rules = Vec::new();
        if self.variant == Variant::Site {
            rules.push("stick-table type ip size 100k expire 10s store http_req_rate(1s)".to_owned());
            rules.push(format!("http-request deny if {{ src -f {} }}", self.deny_list()));
            rules.push("http-request track-sc0 src".to_owned());
            rules.push(format!(
                "http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt {RATE_LIMIT} }}"
            ));
        }
        if self.variant == Variant::GuardedRoutes {
            rules.push(format!(
                "http-request deny if {{ path,url_dec -m beg /service-1/ }} !{{ src {OFFICE} }}"
            ));
        }
        if self.variant.routes() > 1 {
            rules.push(format!("use_backend %[path,map_beg({})]", self.route_map()));
        } else {
            rules.push("default_backend nodes".to_owned());
        }
        rules
    }

    fn nginx(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let (listener, tls) = match self.variant.certificate() {
            Some(_) => (
                "ssl",
                format!("ssl_certificate {pair}.pem; ssl_certificate_key {pair}.key; ssl_protocols TLSv1.3;"),
            ),
            None => ("", String::new()),
        };
        let (scheme, options) = match self.variant {
            Variant::TlsBackends => (
                "https",
                format!(
                    "proxy_ssl_verify on; proxy_ssl_trusted_certificate {pair}.pem; proxy_ssl_name {NAME}; \
                     proxy_ssl_server_name on; proxy_ssl_protocols TLSv1.3;"
                ),
            ),
            Variant::LongBodies | Variant::TlsLongBodies | Variant::Http2LongBodies => (
                "http",
                "proxy_buffering off; proxy_buffer_size 256k; proxy_buffers 4 256k; \
                 proxy_request_buffering off; client_body_buffer_size 256k;"
                    .to_owned(),
            ),
            Variant::Grpc => ("grpc", String::new()),
            _ => ("http", String::new()),
        };
        let [connection, upgrade] =
            if self.variant == Variant::WebSocket { ["upgrade", "websocket"] } else { [""; 2] };
        let other_routes = self.other_routes("        ", |prefix, has_guard| {
            let guard = if has_guard { format!("allow {OFFICE}; deny all; ") } else { String::new() };
            format!("location {prefix} {{ {guard}proxy_pass http://nodes; }}")
        });
        let mut key = "$uri";
        let mut zone = String::new();
        let mut guards = String::new();
        if self.variant == Variant::Site {
            key = "$cookie_session";
            zone = format!("limit_req_zone $binary_remote_addr zone=clients:1m rate={RATE_LIMIT}r/s;");
            guards.extend(denied_networks().iter().map(|network| format!("deny {network}; ")));
            guards.push_str(&format!("limit_req zone=clients burst={RATE_LIMIT} nodelay;"));
        }
        vec![
            ("OTHER_ROUTES", other_routes),
            ("KEY", key.to_owned()),
            ("ZONE", zone),
            ("GUARDS", guards),
            ("HTTP2", if self.variant.is_http2() { "on" } else { "off" }.to_owned()),
            ("LISTEN_OPTIONS", listener.to_owned()),
            ("TLS", tls),
            ("MODULE", if self.variant == Variant::Grpc { "grpc" } else { "proxy" }.to_owned()),
            ("SCHEME", scheme.to_owned()),
            ("PROXY_OPTIONS", options),
            ("ACCESS_LOG", self.access_log(|path| format!("access_log {path} combined buffer=64k;"))),
            ("CONNECTION", connection.to_owned()),
            ("UPGRADE", upgrade.to_owned()),
            ("SERVERS", self.each("\n        ", |_, address| format!("server {address};"))),
        ]
    }

    fn envoy(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let socket = |direction: &str, context: &str| {
            format!(
                "transport_socket: {{ name: envoy.transport_sockets.tls, typed_config: {{ \"@type\": \
                 type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.{direction}TlsContext, {context} }} }}"
            )
        };
        let versions =
            "tls_params: { tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3 }";
        let (protocol, codec) = if self.variant.is_http2() { ("h2", "HTTP2") } else { ("http/1.1", "HTTP1") };
        let (tls, upstream) = match self.variant {
            variant if variant.certificate().is_some() => (
                socket(
                    "Downstream",
                    &format!(
                        "common_tls_context: {{ {versions}, alpn_protocols: [{protocol}], tls_certificates: [{{ \
                         certificate_chain: {{ filename: {pair}.pem }}, private_key: {{ filename: {pair}.key }} }}] }}"
                    ),
                ),
                String::new(),
            ),
            Variant::TlsBackends => (
                String::new(),
                socket(
                    "Upstream",
                    &format!(
                        "sni: {NAME}, common_tls_context: {{ {versions}, validation_context: {{ trusted_ca: {{ filename: \
                         {pair}.pem }} }} }}"
                    ),
                ),
            ),
            Variant::Grpc => (String::new(), "http2_protocol_options: {}".to_owned()),
            _ => (String::new(), String::new()),
        };
        let checks = match self.variant {
            Variant::Checks => format!(
                "health_checks: [{{ timeout: 1s, interval: 2s, no_traffic_interval: 2s, unhealthy_threshold: 3, \
                 healthy_threshold: 2, http_health_check: {{ path: {CHECK_PATH} }} }}]"
            ),
            _ => String::new(),
        };
        let access_log = self.access_log(|path| format!(
                "access_log: [{{ name: file, typed_config: {{ \"@type\": \
                 type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog, path: {path} }} }}]"));
        let upgrades = match self.variant {
            Variant::WebSocket => "upgrade_configs: [{ upgrade_type: websocket }]",
            _ => "",
        };
        let other_routes = self.other_routes(&" ".repeat(24), |prefix, _| {
            format!("- {{ match: {{ prefix: {prefix} }}, route: {{ cluster: nodes }} }}")
        });
        vec![
            ("OTHER_ROUTES", other_routes),
            ("CODEC", codec.to_owned()),
            ("TLS", tls),
            ("UPSTREAM", upstream),
            ("HEALTH_CHECKS", checks),
            ("ACCESS_LOG", access_log),
            ("UPGRADES", upgrades.to_owned()),
            (
                "ENDPOINTS",
                self.each("\n              ", |_, address| {
                    format!(
                        "- endpoint: {{ address: {{ socket_address: {{ address: {}, port_value: {} }} }} }}",
                        address.ip(),
                        address.port()
                    )
                }),
            ),
        ]
    }

    fn ringway(&self) -> Vec<(&'static str, String)> {
        let pair = self.certificate();
        let tls = match self.variant.certificate() {
            Some(_) => format!("tls:\n  - {{ certificate: {pair}.pem, key: {pair}.key }}"),
            None => String::new(),
        };
        let upstream = match self.variant {
            Variant::TlsBackends => format!(", tls: {{ ca: {pair}.pem, name: {NAME} }}"),
            Variant::Grpc => ", protocol: http2".to_owned(),
            _ => String::new(),
        };
        let checks = match self.variant {
            Variant::Checks => format!("health: {{ path: {CHECK_PATH} }}"),
            _ => String::new(),
        };
        let other_routes = self.other_routes("  ", |prefix, has_guard| {
            let guard = if has_guard { format!(", allow: [{OFFICE}]") } else { String::new() };
            format!("- {{ match: {{ path: \"{prefix}{{key}}/**\" }}, key: {{ path: key }}{guard} }}")
        });
        let mut key = "path: key";
        let mut front_door = String::new();
        if self.variant == Variant::Site {
            key = "cookie: session";
            let limit = format!("{{ requests: {RATE_LIMIT}, per: 1s, by: client }}");
            front_door =
                format!("front_door: {{ deny: [{}], rate_limit: [{limit}] }}", denied_networks().join(", "));
        }
        vec![
            ("OTHER_ROUTES", other_routes),
            ("KEY", key.to_owned()),
            ("FRONT_DOOR", front_door),
            ("TLS", tls),
            ("UPSTREAM", upstream),
            ("HEALTH", checks),
            ("ACCESS_LOG", self.access_log(|path| format!("access_log: {{ format: combined, to: {path} }}"))),
            ("SERVERS", self.each(", ", |number, address| format!("b{number}: \"{address}\""))),
        ]
    }
}

/// Networks of the range for benchmarks (RFC 2544). No two are adjacent, so no proxy can merge them.
fn denied_networks() -> Vec<String> {
    (0..DENIED_NETWORKS).map(|number| format!("198.18.{}.0/24", 2 * number)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(variant: Variant, file: &str) -> String {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let backends = Backends {
            plain: [1, 2, 3].map(address),
            tls: [4, 5, 6].map(address),
            redis: [7, 8, 9].map(address),
            grpc: [10, 11, 12].map(address),
            many: (100..200).map(address).collect(),
        };
        let facts = Facts { variant, backends: &backends, dir: "/x" };
        facts.values(file).into_iter().map(|(name, value)| format!("{name}={value}\n")).collect()
    }

    const FILES: [&str; 4] = ["haproxy.cfg", "nginx.conf", "envoy.yaml", "ringway.yaml"];

    #[test]
    fn configuration_of_every_proxy_has_the_backends_of_the_benchmark_variant() {
        for file in FILES {
            for (variant, first, last) in
                [(Variant::Plain, 1, 3), (Variant::TlsBackends, 4, 6), (Variant::Checks, 100, 199)]
            {
                let text = values(variant, file);
                for port in [first, last] {
                    let written = [format!("127.0.0.1:{port}"), format!("port_value: {port} ")];
                    assert!(written.iter().any(|port| text.contains(port)), "{file}: {text}");
                }
                assert_eq!(text.contains("/x/ecdsa.pem"), variant == Variant::TlsBackends, "{file}: {text}");
            }
        }
    }
}
